//! A running member: the server's backup threads, and the model as their environment.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use kuorum_backup::stepped::{
    BackupError, BackupThread, Block, ChainToVerify, ChosenTarget, Clock, CollectThread, Environment, MemberHash, Peer,
    RaftView, Snapshot, SteppedSpool, TailThread, TargetChoice, TargetLabel, Threads, VerifyOutput,
};
use kuorum_backup::{BackupHandle, BackupSettings, ForcePoint, Target};
use kuorum_base::copy::pace::Steps;
use kuorum_proto::kuorum::v1::{BackupCatalog, BackupCatalogCommand};
use kuorum_snapshot::fault::Fault;
use kuorum_state::policy::catalog::Catalog;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;
use parking_lot::Mutex;
use prost::Message as _;

use super::bucket::{Connection, Object};
use super::cluster::{Cluster, Content, Entry};
use super::disk::MountedDisk;
use super::{State, World, restore};

/// The longest full backup, verification or read-back. It outlasts a turn.
const LONG_WORK_TICKS_MAX: u64 = 45;

/// Which member of which cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Seat {
    pub(super) cluster: usize,
    pub(super) member: usize,
}

/// The process as its threads see it.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) world: Arc<World>,
    pub(super) seat: Seat,
    pub(super) is_alive: Arc<AtomicBool>,
    /// The bucket that it has begun to list last.
    pub(super) listed_bucket: Arc<AtomicUsize>,
    /// The time of its last listing.
    pub(super) listed_ms: Arc<AtomicU64>,
    pub(super) is_verifying: Arc<AtomicBool>,
    spool: Arc<SteppedSpool>,
    started_ms: u64,
}

pub(super) struct Process {
    pub(super) host: Host,
    pub(super) handle: BackupHandle,
    /// Each is locked while that thread runs.
    pub(super) backup: Mutex<BackupThread>,
    tail: Mutex<Option<TailThread>>,
    collect: Mutex<CollectThread>,
}

struct StoreCopy {
    content: Content,
    index: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Plain,
    Forced,
}

impl World {
    pub(super) fn start(self: &Arc<Self>, seat: Seat, start: Start) {
        let mut state = self.state();
        let (params, started_ms) = (state.params, state.now_ms);
        state.log(format_args!("{seat:?} starts"));
        let member = &mut state.clusters[seat.cluster].members[seat.member];
        (member.is_up, member.down_until_ms) = (true, None);
        let cluster = &state.clusters[seat.cluster];
        let member = &cluster.members[seat.member];
        let settings = BackupSettings {
            cluster_id: cluster.id,
            member_id: member.id,
            recipients: Vec::from_iter(member.key.map(|key| state.keyring.recipient(key))),
            schedule: params.schedule,
            tail_interval_ms: params.tail_interval_ms,
            restored_from: None,
            founding: member.founding,
            known_directories: member.known_directories.clone(),
            has_restore_flag: false,
            initial_members: state.initial_members().into(),
            may_bootstrap: true,
            wal_end: Index::new(member.applied),
        };
        let forced_at = ForcePoint { index: member.applied, bumped: None, directories: vec![member.data_dir] };
        let is_alive = Arc::new(AtomicBool::new(true));
        let disk = MountedDisk { disk: member.disk.clone(), is_alive: Arc::clone(&is_alive) };
        let listed_bucket = Arc::new(AtomicUsize::new(cluster.bucket));
        drop(state);
        let spool = Arc::new(SteppedSpool::new(Arc::new(disk)));
        if start == Start::Forced {
            spool.record_force(forced_at).expect("the disk of a new process works");
        }
        let host = Host {
            world: Arc::clone(self),
            seat,
            is_alive,
            listed_bucket,
            listed_ms: Arc::default(),
            is_verifying: Arc::default(),
            spool: Arc::clone(&spool),
            started_ms,
        };
        let Threads { handle, backup, tail, collect } =
            spool.start(settings, Arc::new(host.clone()), Arc::new(host.clone()));
        let process = Process { host, handle, backup: backup.into(), tail: tail.into(), collect: collect.into() };
        process.collect();
        self.processes.lock().push(Arc::new(process));
    }

    pub(super) fn process_at(&self, seat: Seat) -> Option<Arc<Process>> {
        self.running().into_iter().find(|process| process.host.seat == seat)
    }

    /// Kills a member, if it runs.
    pub(super) fn kill(&self, seat: Seat) {
        for process in self.processes.lock().extract_if(.., |process| process.host.seat == seat) {
            process.host.is_alive.store(false, Ordering::Relaxed);
        }
        let mut state = self.state();
        state.clusters[seat.cluster].members[seat.member].is_up = false;
        state.clusters[seat.cluster].is_spared = false;
        state.log(format_args!("{seat:?} ends"));
    }
}

impl Process {
    pub(super) fn collect(&self) {
        self.collect.lock().step();
    }

    /// Asks the members that it reaches how far they are with the tail and their backups.
    pub(super) fn hear(&self, all: &[Arc<Self>]) {
        let Host { seat, .. } = self.host;
        let state = self.host.world.state();
        let cluster = &state.clusters[seat.cluster];
        let is_reachable = |member: usize| state.now_ms >= cluster.members[member].cut_off_until_ms;
        let answers = all.iter().filter(|other| {
            let Seat { cluster, member } = other.host.seat;
            cluster == seat.cluster && (member == seat.member || is_reachable(member) && is_reachable(seat.member))
        });
        let others = answers.clone().filter(|other| other.host.seat != seat);
        let work = Vec::from_iter(others.map(|other| other.handle.work(cluster.members[other.host.seat.member].id.0)));
        let answers = Vec::from_iter(answers.filter_map(|other| other.handle.tail.progress()));
        let leader = cluster.leader(state.now_ms).filter(|_| is_reachable(seat.member));
        drop(state);
        self.handle.tail.hear(&answers, leader);
        self.handle.hear(&work, true);
    }

    pub(super) fn step(&self) {
        if let Some(mut tail) = self.tail.try_lock().filter(|_| self.host.is_alive()) {
            tail.iter_mut().for_each(TailThread::step);
        }
        if let Some(mut backup) = self.backup.try_lock().filter(|_| self.host.is_alive()) {
            backup.step();
        }
    }

    /// The last act of a member that is told to stop.
    pub(super) fn finish(&self) {
        if let Some(tail) = self.tail.try_lock().as_mut().and_then(|tail| tail.as_mut()) {
            tail.finish();
        }
    }
}

impl Host {
    pub(super) fn is_alive(&self) -> bool {
        self.is_alive.load(Ordering::Relaxed)
    }

    /// The time since which it has applied each entry as soon as that was committed.
    pub(super) fn connected_since_ms(&self, state: &State) -> u64 {
        self.started_ms.max(state.clusters[self.seat.cluster].members[self.seat.member].cut_off_until_ms)
    }

    /// Reads the cluster, with this member's applied index and the time.
    fn read<T>(&self, read: impl FnOnce(&Cluster, u64, u64) -> T) -> T {
        let state = self.world.state();
        let cluster = &state.clusters[self.seat.cluster];
        read(cluster, cluster.members[self.seat.member].applied, state.now_ms)
    }

    fn store(&self) -> StoreCopy {
        self.read(|cluster, index, _| StoreCopy { content: cluster.entry(index).content, index })
    }

    fn is_current(&self) -> bool {
        self.is_alive() && self.read(|cluster, _, now_ms| cluster.is_current(self.seat.member, now_ms))
    }
}

impl Clock for Host {
    fn now_ms(&self) -> u64 {
        self.world.state().now_ms - self.started_ms
    }

    fn unix_ms(&self) -> u64 {
        self.read(|cluster, _, now_ms| cluster.members[self.seat.member].unix_ms(now_ms))
    }
}

impl Environment for Host {
    fn random(&self) -> u64 {
        self.world.state().random.next()
    }

    fn is_stopping(&self) -> bool {
        !self.is_alive()
    }

    /// The work may take long, and may hang. Its outcome may be in the target before the backup thread learns of it.
    fn run_beside(&self, steps: &Steps, work: &mut (dyn FnMut() + Send), meanwhile: &mut dyn FnMut()) {
        let hangs = self.world.state().random.permille(300);
        let mut take_time = || {
            let ticks = self.world.draw_wait(60, LONG_WORK_TICKS_MAX);
            let mut state = self.world.state();
            let cluster = &state.clusters[self.seat.cluster];
            // No write can be backed up until the first backup has ended.
            let is_own = |object: &Object| object.cluster == self.seat.cluster;
            let is_first =
                !state.buckets[cluster.bucket].objects.values().any(|object| is_own(object) && !object.is_full());
            state.clusters[self.seat.cluster].is_spared &= ticks == 0 || !is_first;
            drop(state);
            for _ in 0..ticks {
                self.world.wait(1);
                if !hangs {
                    steps.add();
                }
                if self.is_alive() {
                    self.world.state().count("a member looks for increments during long work");
                    meanwhile();
                }
            }
        };
        take_time();
        work();
        take_time();
    }

    fn raft(&self) -> RaftView {
        let lags = self.read(|cluster, _, now_ms| now_ms < cluster.members[self.seat.member].lags_until_ms);
        let knows_leader = self.is_current() || (self.is_alive() && lags);
        self.read(|cluster, applied, now_ms| RaftView {
            committed: Index::new(applied),
            applied: Index::new(applied),
            leader: cluster.leader(now_ms).filter(|_| knows_leader),
        })
    }

    fn read_index(&self) -> Result<(), Refusal> {
        if !self.is_current() {
            return Err(Refusal::NoLeader);
        }
        let state = &mut *self.world.state();
        state.clusters[self.seat.cluster].replicate(state.now_ms);
        Ok(())
    }

    fn members(&self) -> Vec<Peer> {
        self.read(|cluster, _, _| {
            let members = cluster.members.iter();
            members.map(|member| Peer { id: member.id, is_learner: false, data_dir: member.data_dir }).collect()
        })
    }

    fn member_names(&self) -> Vec<String> {
        self.members().iter().map(|member| member.id.to_string()).collect()
    }

    fn is_bootstrapped(&self) -> bool {
        true
    }

    fn policy_epoch(&self) -> u64 {
        0
    }

    fn catalog(&self) -> Option<Arc<BackupCatalog>> {
        let is_replicated = self.world.state().params.replicates_catalog;
        is_replicated.then(|| self.read(|cluster, applied, _| Arc::clone(&cluster.entry(applied).catalog)))
    }

    fn may_record_history(&self) -> bool {
        let state = self.world.state();
        state.params.history_from_ms.is_some_and(|from_ms| state.now_ms >= from_ms)
    }

    fn change_catalog(&self, command: BackupCatalogCommand) -> Result<(), Refusal> {
        self.read_index()?;
        let state = &mut *self.world.state();
        let cluster = &mut state.clusters[self.seat.cluster];
        let catalog = Catalog::default();
        assert!(catalog.recover(&cluster.last().catalog.encode_to_vec()), "a catalog decodes");
        catalog.change(command).ok_or(Refusal::StaleReads)?;
        cluster.commit(Entry { change: None, catalog: catalog.get(), ..cluster.last().clone() }, state.now_ms);
        Ok(())
    }

    fn target(&self) -> TargetChoice {
        let bucket = self.read(|cluster, _, _| cluster.bucket);
        let target = Box::new(Connection { host: self.clone(), bucket, last_opened: None });
        let name = format!("bucket {bucket}");
        let label = TargetLabel { place: name.clone(), settings: bucket as u64, identity: Some(Vec::new()) };
        TargetChoice::Ready(ChosenTarget { target, dir: None, name, settings: label.settings, plugin: None, label })
    }

    fn flag_target(&self) -> Option<TargetLabel> {
        None
    }

    fn reopen_target(&self, label: &TargetLabel) -> Option<Box<dyn Target>> {
        // The checks go by the listings of the present target.
        let host = Self { listed_bucket: Arc::default(), listed_ms: Arc::default(), ..self.clone() };
        Some(Box::new(Connection { host, bucket: usize::try_from(label.settings).ok()?, last_opened: None }))
    }

    fn start_collecting(&self) {}

    fn stop_collecting(&self) -> io::Result<()> {
        unreachable!("each member has a target")
    }

    fn collect(&self) {
        let (seen, at_ms) = (self.spool.seen_through().get(), self.unix_ms());
        let block = self.read(|cluster, through, _| {
            let after = seen.max(cluster.members[self.seat.member].snapshot_index);
            let entry =
                |index| Some((Index::new(index), Bytes::from(cluster.entry(index).change?.to_le_bytes().to_vec())));
            (through > seen).then(|| Block {
                after: Index::new(after),
                through: Index::new(through),
                revision: Revision(cluster.entry(through).content.revision),
                at_ms,
                entries: (after + 1..=through).filter_map(entry).collect(),
            })
        });
        block.into_iter().for_each(|block| self.spool.add(block));
    }

    fn await_collected(&self, _: Revision) {
        self.collect();
    }

    fn revision(&self) -> Revision {
        self.store().revision()
    }

    fn store_bytes(&self) -> u64 {
        0
    }

    fn hash(&self, _: &Steps) -> Option<MemberHash> {
        self.store().hash()
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>, BackupError> {
        let store = self.store();
        // Clients write on while the store is read.
        self.world.maybe_wait(300, 3);
        Ok(Box::new(store))
    }

    fn lacks_space(&self, _: &ChosenTarget, chain_bytes: u64) -> Option<u64> {
        (!self.world.state().params.verifies).then_some(chain_bytes)
    }

    fn restore(&self, chosen: &mut ChosenTarget, chain: ChainToVerify<'_>) -> Result<VerifyOutput, Fault> {
        if self.world.state().kills_verification() {
            return Err(Fault::could_not_check("signal: 9"));
        }
        self.is_verifying.store(true, Ordering::Relaxed);
        let restored = restore::for_member(&mut *chosen.target, chain);
        self.is_verifying.store(false, Ordering::Relaxed);
        let content = restored?;
        let id = chain.backups[chain.backups.len() - 1].id.clone();
        // A restored store has the revision of the hash, or a later one.
        Ok(VerifyOutput { id, revision: content.revision, compacted: -1, hash: 0, verified_revision: content.revision })
    }
}

impl Snapshot for StoreCopy {
    fn revision(&self) -> Revision {
        Revision(self.content.revision)
    }

    fn index(&self) -> Index {
        Index::new(self.index)
    }

    fn file_bytes(&self) -> u64 {
        size_of::<Content>() as u64
    }

    /// The checks compare the content of each restore, so the hash need not tell.
    fn hash(&self) -> Option<MemberHash> {
        Some(MemberHash { revision: self.revision(), compacted: Revision(-1), hash: 0 })
    }

    fn write(self: Box<Self>, out: &mut dyn Write) -> Result<(), BackupError> {
        let Content { digest, revision } = self.content;
        Ok(out.write_all(&[digest.to_le_bytes(), revision.to_le_bytes()].concat())?)
    }
}
