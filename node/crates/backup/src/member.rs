//! Implements [`Environment`] for a real server.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError};
use kuorum_base::copy::pace::{self, Steps};
use kuorum_base::files::disk_reserve;
use kuorum_policy::jobs::backup_plan::POLL_INTERVAL;
use kuorum_proto::kuorum::v1::{BackupCatalog, BackupCatalogCommand};
use kuorum_raft::consensus;
use kuorum_snapshot::PreparedSnapshot;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::fault::Fault;
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Feature, Members};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_wal::Index;

use crate::cluster_view::{Peer, RaftView};
use crate::collector::Collector;
use crate::context::BackupSettings;
use crate::environment::{ChainToVerify, Environment};
use crate::fetch::{self, CopyForm};
use crate::increment::MemberHash;
use crate::selection::{BackupTargets, ChosenTarget, TargetChoice, TargetLabel};
use crate::status::BackupHandle;
use crate::target::Target;
use crate::verification::{self, VerifyOutput, WORK_DIR, remove_work_dir};
use crate::writer::BackupError;
use crate::writer::snapshot::Snapshot;

/// How long a backup waits for a read index, or for a change of the catalog.
const RAFT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an increment waits for the entries up to the revision that it was hashed at.
const COLLECT_POLL: Duration = Duration::from_millis(20);
const COLLECT_POLLS_MAX: u32 = 250;

/// The parts of the server that the backup threads need.
pub struct BackupParts {
    pub settings: BackupSettings,
    pub store: CurrentStore,
    pub consensus: consensus::RaftHandle,
    pub members: Members,
    pub targets: BackupTargets,
    pub registry: PluginRegistry,
    pub handle: BackupHandle,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

pub(crate) struct Member {
    pub(crate) store: CurrentStore,
    pub(crate) consensus: consensus::RaftHandle,
    pub(crate) members: Members,
    pub(crate) targets: BackupTargets,
    pub(crate) registry: PluginRegistry,
    pub(crate) stop: Receiver<()>,
    pub(crate) collector: Collector,
    /// This member's directory for the backup state and temporary files.
    pub(crate) dir: PathBuf,
}

/// A prepared snapshot. `store` is the store that it reads, and `current` shows whether that was replaced since.
struct StoreSnapshot {
    prepared: PreparedSnapshot,
    store: Store,
    current: CurrentStore,
}

impl Environment for Member {
    fn random(&self) -> u64 {
        rand::random()
    }

    fn is_stopping(&self) -> bool {
        self.stop.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn run_beside(&self, steps: &Steps, work: &mut (dyn FnMut() + Send), meanwhile: &mut dyn FnMut()) {
        let was_spawned = std::thread::scope(|scope| {
            // Nothing is sent. The channel closes when the work ends, or if its thread can't be spawned.
            let (running, ended) = crossbeam_channel::bounded::<()>(0);
            let spawned = std::thread::Builder::new().name("backup-work".into()).spawn_scoped(scope, || {
                let _running = running;
                pace::run(Some(steps), &mut *work);
            });

            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                meanwhile();
            }
            spawned.is_ok()
        });

        if !was_spawned {
            pace::run(Some(steps), work);
        }
    }

    fn raft(&self) -> RaftView {
        let status = self.consensus.status();
        RaftView { committed: status.committed, applied: status.applied, leader: status.leader }
    }

    fn read_index(&self) -> Result<(), Refusal> {
        self.consensus.read_index_and_wait(RAFT_TIMEOUT).map(drop)
    }

    fn members(&self) -> Vec<Peer> {
        let members = self.members.list().into_iter();
        members.map(|member| Peer { id: member.id, is_learner: member.is_learner, data_dir: member.data_dir }).collect()
    }

    fn member_names(&self) -> Vec<String> {
        self.members.list().into_iter().map(|member| member.name).collect()
    }

    fn is_bootstrapped(&self) -> bool {
        self.members.is_bootstrapped()
    }

    fn policy_epoch(&self) -> u64 {
        self.registry.epoch().get()
    }

    fn catalog(&self) -> Option<Arc<BackupCatalog>> {
        let is_replicated = self.members.level().require(Feature::BackupCatalog).is_ok();
        if is_replicated { Some(self.registry.catalog().get()) } else { None }
    }

    fn may_record_history(&self) -> bool {
        self.members.level().require(Feature::HistoryRecord).is_ok()
    }

    fn change_catalog(&self, command: BackupCatalogCommand) -> Result<(), Refusal> {
        self.consensus.propose_and_wait(Admitter::catalog(command), RAFT_TIMEOUT).map(drop)
    }

    fn target(&self) -> TargetChoice {
        self.targets.choose()
    }

    fn flag_target(&self) -> Option<TargetLabel> {
        self.targets.flag_label()
    }

    fn reopen_target(&self, label: &TargetLabel) -> Option<Box<dyn Target>> {
        self.targets.reopen(label)
    }

    fn start_collecting(&self) {
        self.collector.tap.open();
    }

    fn stop_collecting(&self) -> io::Result<()> {
        self.collector.close()
    }

    fn collect(&self) {
        self.collector.collect();
    }

    fn await_collected(&self, revision: Revision) {
        self.collect();
        for _ in 0..COLLECT_POLLS_MAX {
            if self.collector.spool.lock().end().revision >= revision {
                return;
            }
            std::thread::sleep(COLLECT_POLL);
        }
    }

    fn revision(&self) -> Revision {
        self.store.get().revision()
    }

    fn store_bytes(&self) -> u64 {
        self.store.get().in_use_bytes()
    }

    fn hash(&self, steps: &Steps) -> Option<MemberHash> {
        pace::run(Some(steps), || reproducible_hash(&self.store.get(), 0))
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>, BackupError> {
        let store = self.store.get();
        let prepared = PreparedSnapshot::read(&store, &self.dir, &|| !self.is_stopping())?;
        Ok(Box::new(StoreSnapshot { prepared, store, current: self.store.clone() }))
    }

    fn lacks_space(&self, chosen: &ChosenTarget, chain_bytes: u64) -> Option<u64> {
        let restored_bytes = self.store.get().in_use_disk_bytes().min(chain_bytes);
        // A chain that is not in a directory is downloaded first. The download is compressed, and takes about as much
        // disk space as the restored store.
        let needed_bytes = if chosen.dir.is_some() { restored_bytes } else { 2 * restored_bytes };

        let available_bytes = disk_reserve::available_bytes(&self.dir);
        if needed_bytes > available_bytes { Some(needed_bytes) } else { None }
    }

    fn restore(&self, chosen: &mut ChosenTarget, chain: ChainToVerify<'_>) -> Result<VerifyOutput, Fault> {
        let work_dir = self.dir.join(WORK_DIR);
        remove_work_dir(&work_dir).map_err(Fault::could_not_check)?;
        std::fs::create_dir_all(&work_dir).map_err(Fault::could_not_check)?;

        let restored = restore_in(&work_dir, chosen, chain);
        remove_work_dir(&work_dir).map_err(Fault::could_not_check)?;
        restored
    }
}

impl Snapshot for StoreSnapshot {
    fn revision(&self) -> Revision {
        self.prepared.revision
    }

    fn index(&self) -> Index {
        self.prepared.applied.index
    }

    fn file_bytes(&self) -> u64 {
        self.prepared.file_bytes()
    }

    fn hash(&self) -> Option<MemberHash> {
        reproducible_hash(&self.store, self.prepared.revision.0)
    }

    fn write(self: Box<Self>, out: &mut dyn Write) -> Result<(), BackupError> {
        let Self { prepared, store, current } = *self;
        match prepared.write(out) {
            Ok(_) => Ok(()),
            Err(error) if current.get() == store => Err(BackupError::Snapshot(error)),
            // The value files of a replaced store are deleted, which looks like corruption.
            Err(error) => Err(BackupError::StoreReplaced(error)),
        }
    }
}

/// Restores a chain into `work_dir`, in a child process.
fn restore_in(work_dir: &Path, chosen: &mut ChosenTarget, chain: ChainToVerify<'_>) -> Result<VerifyOutput, Fault> {
    let ChainToVerify { backups, objects, keys } = chain;
    let newest = backups.last().ok_or_else(|| Fault::could_not_check("the newest backup is gone"))?;
    if let Some(dir) = &chosen.dir {
        return verification::restore(dir.name(), &newest.id, work_dir, keys);
    }

    // The child process gets a directory, so the chain is downloaded and decrypted first.
    let copies = work_dir.join("copies");
    std::fs::create_dir_all(&copies).map_err(Fault::could_not_check)?;
    let keys = DecryptionKeys::of_files(keys);
    fetch::copy(&mut *chosen.target, objects, backups, &copies, CopyForm::Compressed(&keys))?;

    verification::restore(&copies, &newest.id, work_dir, "")
}

/// Returns the store's HashKV at `revision`, where 0 means the current revision. `None` if a compaction prevents a hash
/// that a restored store can reproduce.
fn reproducible_hash(store: &Store, revision: i64) -> Option<MemberHash> {
    let mut hash = hash_since_compaction(store, revision);
    if hash.is_none() && revision == store.revision().0 {
        // At the compacted revision, the store returns a hash from before the compaction, unless it is asked for the
        // current revision.
        hash = hash_since_compaction(store, 0);
    }

    // A write may have raised the current revision meanwhile.
    hash.filter(|hash| revision <= 0 || hash.revision.0 == revision)
}

/// Returns the store's HashKV at `revision`. `None` if hashing fails, or if the hash predates the last compaction.
fn hash_since_compaction(store: &Store, revision: i64) -> Option<MemberHash> {
    let hash = store.hash_once(revision).ok()??;
    if hash.compact_revision != store.compacted().0 {
        return None;
    }
    Some(MemberHash {
        revision: Revision(hash.hash_revision),
        compacted: Revision(hash.compact_revision),
        hash: hash.hash,
    })
}
