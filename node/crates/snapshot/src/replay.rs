//! Replays Raft entries on a store that was restored from a snapshot.
//!
//! Only the entries change the store. No lease expires by itself, since no time passes: the entry that revoked it in
//! the source cluster revokes it here too.
//!
//! The entries may write many times what the store ever held. So compacted history is removed from the disk on the way.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kuorum_base::files::disk_reserve;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{self, Applier, EntryOrigin};
use kuorum_state::auth::Auth;
use kuorum_state::auth::change::AuthChange;
use kuorum_state::cluster::{Level, Members};
use kuorum_state::command::Command;
use kuorum_state::lease::Leases;
use kuorum_state::policy::epoch::PolicyEpoch;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{KvHash, LastApplied, ReadError, Store, StoreWriter};
use kuorum_store::storage::StorageError;
use kuorum_wal::{EntryKind, Index, LogEntry};

use super::dating::{DatedRevisions, Dating, TimeEvent};
use super::policy::CarriedPolicy;

/// Compacted history is removed once the store has grown by its size divided by this, and by [`GROWTH_BYTES_MIN`].
const GROWTH_DIVISOR: u64 = 4;
const GROWTH_BYTES_MIN: u64 = 4 << 20;

/// A reader of the history is called after this many different times at the latest.
const TIMES_MAX: usize = 65_536;

/// Reads the history of a store during a replay, before a compaction takes it. It gets the store, and the times of the
/// revisions since its last call, ascending.
pub type HistoryReader = Box<dyn FnMut(&Store, &[DatedRevisions]) -> io::Result<()>>;

/// Applies Raft entries to a restored store, and collects what the restore reports about them.
pub struct Replay {
    store: Store,
    /// A directory on the store's disk.
    dir: PathBuf,
    /// The store's size after the last removal of compacted history.
    reclaimed_at_bytes: u64,
    /// True if an entry has compacted history since the last removal.
    has_garbage: bool,
    applier: Applier,
    epoch: PolicyEpoch,
    /// The plugins and the quota, kept apart from the applier so that they refuse nothing. `None` if they are not
    /// restored.
    policy: Option<CarriedPolicy>,
    /// The applied index and term of the new store, in its own Raft log.
    applied: LastApplied,
    /// The newest revision at which the store's hash matched its source's. 0 for none.
    pub verified_revision: Revision,
    /// The Unix time of the state reached, if backups record it.
    pub at_ms: Option<u64>,
    /// True if the backups may be missing some of what happened at the revision that was asked for.
    pub is_partial: bool,
    /// For each backup that the restore has skipped, a text that says what is wrong with it.
    pub passed_over: Vec<String>,
    /// The last entry that changed users, leases or alarms since the last new revision.
    pub(crate) last_non_kv_change: Option<Index>,
    pub(crate) last_hash: Option<KvHash>,
    pub(crate) history_reader: Option<HistoryReader>,
    /// The times that `history_reader` has not got yet.
    dating: Option<Dating>,
    /// The event of the last entry, until that entry gets its time.
    time_event: Option<TimeEvent>,
}

impl Replay {
    /// Loads the leases, alarms and users of the store, to apply entries to it. `ttl_seconds_min` is the minimum lease
    /// TTL of the new cluster.
    pub(crate) fn new(
        store: &Store,
        writer: StoreWriter,
        dir: &Path,
        policy: Option<CarriedPolicy>,
        applied: LastApplied,
        ttl_seconds_min: i64,
    ) -> Result<Self, StorageError> {
        let leases = Leases::new(ttl_seconds_min);
        let alarms = Alarms::default();
        let registry = PluginRegistry::default();
        apply::recover(store, &leases, &alarms, &registry)?;
        let auth = Auth::default();
        apply::auth::recover(store, &auth)?;

        let epoch = registry.epoch();
        let applier = Applier::new(writer, leases, alarms, Members::new(Vec::new()), registry);
        Ok(Self {
            store: store.clone(),
            dir: dir.to_owned(),
            reclaimed_at_bytes: store.sizes().allocated_bytes,
            has_garbage: false,
            applier: applier.with_auth(&auth, None),
            epoch,
            policy,
            applied,
            verified_revision: Revision(0),
            at_ms: None,
            is_partial: false,
            passed_over: Vec::new(),
            last_non_kv_change: None,
            last_hash: None,
            history_reader: None,
            dating: None,
            time_event: None,
        })
    }

    pub fn revision(&self) -> Revision {
        self.applier.revision()
    }

    pub fn compacted(&self) -> Revision {
        self.applier.compacted()
    }

    /// Returns true if an entry would make a new revision. An entry that can't be decoded makes none.
    pub fn would_write(&mut self, data: &Bytes) -> Result<bool, StorageError> {
        match Command::decode(EntryKind::Normal, data.clone()) {
            Ok((_, command)) => self.applier.would_write(&command),
            Err(_) => Ok(false),
        }
    }

    /// Applies an entry. Returns false if it is refused.
    pub fn apply(&mut self, index: Index, data: Bytes) -> Result<bool, StorageError> {
        if let Ok((header, command)) = Command::decode(EntryKind::Normal, data.clone()) {
            self.time_event = TimeEvent::of(&command);
            if matches!(command, Command::Plugin(_) | Command::Quota(_)) {
                self.change_policy(command)?;
                return Ok(true);
            }
            // The members of a new cluster do not follow from those of the old one.
            if matches!(command, Command::MemberAttributes(_)) {
                return Ok(true);
            }
            // A new cluster gets a feature level of its own.
            if let Command::Level(change) = &command {
                Level(change.level).check_known(format_args!("Raft entry {index}"))?;
                return Ok(true);
            }

            // The reader must see the history before a compaction removes it.
            if matches!(command, Command::Compact(_)) {
                self.read_history()?;
            }
            // The entry passed admission under the policies of its time.
            self.epoch.set(header.policy_epoch);
            if is_non_kv_change(&command) {
                self.last_non_kv_change = Some(index);
            }
        }

        let revision_before = self.revision();
        let entry = LogEntry { term: self.applied.term, index, kind: EntryKind::Normal, data };
        let outcome = self.applier.apply(entry, EntryOrigin::Remote)?;
        if self.revision() > revision_before {
            self.last_non_kv_change = None;
        }

        self.commit_if_due()?;
        Ok(outcome.is_ok())
    }

    /// Commits after a compaction, or when the batch is full. After a compaction, also frees disk space if the store
    /// has grown enough.
    fn commit_if_due(&mut self) -> Result<(), StorageError> {
        let has_compacted = !self.applier.take_compactions().is_empty();
        if self.applier.is_batch_full() || has_compacted {
            self.commit()?;
        }
        if !has_compacted {
            return Ok(());
        }

        self.has_garbage = true;
        let growth_bytes = GROWTH_BYTES_MIN.max(self.reclaimed_at_bytes / GROWTH_DIVISOR);
        if self.store.sizes().allocated_bytes >= self.reclaimed_at_bytes + growth_bytes {
            self.reclaim()?;
        }
        Ok(())
    }

    /// Notes the time of the entry that was applied last. The store was at the revision `before` until then.
    pub fn set_time(&mut self, before: Revision, at_ms: u64) -> Result<(), StorageError> {
        let previous_ms = self.at_ms.replace(at_ms);
        if self.history_reader.is_none() {
            return Ok(());
        }

        let dating = self.dating.get_or_insert_with(|| Dating::new(previous_ms.unwrap_or(0)));
        if let Some(event) = self.time_event.take() {
            dating.add_event(event, at_ms);
        }
        if self.applier.revision() > before {
            dating.add_write(before.next(), at_ms);
        }

        if dating.records.len() >= TIMES_MAX {
            self.read_history()?;
        }
        Ok(())
    }

    /// Shows the history so far to its reader, if there is one.
    pub(crate) fn read_history(&mut self) -> Result<(), StorageError> {
        let Some(mut reader) = self.history_reader.take() else { return Ok(()) };
        self.commit()?;

        let times = self.dating.as_mut().map(|dating| std::mem::take(&mut dating.records));
        let read = reader(&self.store, &times.unwrap_or_default());
        self.history_reader = Some(reader);
        read.map_err(|source| StorageError::Io { path: self.dir.clone(), source })
    }

    /// Repeats a change of the plugins or the quota, and writes its chunks to the store. Does nothing if the policy is
    /// not restored.
    fn change_policy(&mut self, command: Command) -> Result<(), StorageError> {
        let Some(policy) = &mut self.policy else { return Ok(()) };
        if let Command::Quota(change) = command {
            policy.replay_quota(*change);
        } else if let Command::Plugin(change) = command {
            let chunks = policy.replay_plugin(*change);
            if !chunks.is_empty() {
                for chunk in chunks {
                    self.applier.save_record(chunk);
                }
                self.commit()?;
            }
        }
        Ok(())
    }

    /// Commits the open batch. Fails if the disk is full, or has only its reserve left.
    fn commit(&mut self) -> Result<(), StorageError> {
        // On a full disk a commit waits for space, and here nothing would free any.
        self.store.check_commit_space(0)?;
        self.applier.commit(self.applied)?;
        disk_reserve::check(&self.dir, 1).map_err(|source| StorageError::Io { path: self.dir.clone(), source })
    }

    /// Frees the disk space of compacted history, as far as the disk has space for that work.
    fn reclaim(&mut self) -> Result<(), StorageError> {
        let store = &self.store;
        // A compaction keeps the changes that no index checkpoint covers.
        ignore_full_disk(store.checkpoint_index())?;
        ignore_full_disk(store.compact_physically(store.compacted(), &mut || {}).and_then(|_| store.defragment()))?;

        self.reclaimed_at_bytes = store.sizes().allocated_bytes;
        self.has_garbage = false;
        Ok(())
    }

    /// Commits, and returns HashKV as of the last entry.
    pub fn hash(&mut self) -> Result<KvHash, ReadError> {
        self.applier.commit(self.applied)?;
        let hash = current_hash(&self.store, self.last_hash)?;
        self.last_hash = Some(hash);
        Ok(hash)
    }

    /// Commits, and gives back the writer and the policy.
    pub(crate) fn finish(mut self) -> Result<(StoreWriter, Option<CarriedPolicy>), StorageError> {
        self.commit()?;
        // The member must not begin above its quota.
        if self.has_garbage && self.store.sizes().allocated_bytes > self.reclaimed_at_bytes {
            self.reclaim()?;
        }
        Ok((self.applier.into_writer(), self.policy))
    }
}

/// Returns true if a command may change users, leases or alarms. HashKV does not cover those.
fn is_non_kv_change(command: &Command) -> bool {
    match command {
        Command::Auth(change) => !matches!(**change, AuthChange::Authenticate(_)),
        Command::Alarm(request) => request.action() != AlarmAction::Get,
        command => matches!(command, Command::LeaseGrant(_) | Command::LeaseRevoke(_)),
    }
}

/// Treats a full disk as success, for work that only frees space.
fn ignore_full_disk(result: Result<(), StorageError>) -> Result<(), StorageError> {
    match result {
        Err(StorageError::NoSpace { .. }) => Ok(()),
        other => other,
    }
}

/// Returns the store's HashKV. That takes a scan, unless the history has not changed since the `last` hash.
pub(crate) fn current_hash(store: &Store, last: Option<KvHash>) -> Result<KvHash, ReadError> {
    if let Some(last) = last
        && last.revision == store.revision()
        && last.compact_revision == store.compacted().0
    {
        return Ok(last);
    }
    store.hash(0)
}
