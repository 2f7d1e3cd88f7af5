//! Applies the entries of a corrupt WAL to a salvaged store. All count as committed, as with `--force-new-cluster`.
//!
//! While nothing is lost, each entry has the outcome that it had on the member. After a loss it may not. The replay
//! then goes on, since the later writes were acknowledged too, and notes each outcome that is in doubt.

use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::files::disk_reserve;
use kuorum_proto::etcdserverpb::compare::TargetUnion;
use kuorum_proto::etcdserverpb::{Compare, LeaseGrantRequest, TxnRequest, request_op};
use kuorum_state::admission::visit_operations;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{self, Applier, EntryOrigin, ProposalResult, Reply};
use kuorum_state::auth::{Auth, Author};
use kuorum_state::cluster::{self, Level, Members};
use kuorum_state::command::{AdmissionStamp, Command};
use kuorum_state::lease::{LeaseId, Leases, TTL_SECONDS_MAX};
use kuorum_state::policy::epoch::PolicyEpoch;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{LastApplied, ReadError, Store, StoreWriter};
use kuorum_store::storage::StorageError;
use kuorum_wal::{EntryKind, Index, LogEntry, WalRemains};

use super::SalvageError;
use super::fill::{command_of, puts_of};
use super::settings::{self, LostSettings};

/// The shortest TTL of a lease, with the default election timeout.
const TTL_SECONDS_MIN: i64 = 2;
/// The bytes of entries after which the disk space is checked.
const BATCH_BYTES_MAX: u64 = 1 << 20;

#[derive(Default)]
pub struct WalReplay {
    pub entries: usize,
    /// The replayed entries that this member did not know to be committed.
    pub uncommitted: usize,
    /// The writes that were refused for a user, a lease or a policy that may be lost, and were applied all the same.
    pub unchecked: usize,
    pub doubts: Vec<Doubt>,
    pub gaps: Vec<Gap>,
    /// The last revision that is certain to be the same as on the member. `None` if all are.
    pub exact_through: Option<Revision>,
}

/// Lost entries. Each is counted as one revision, so that no client can have seen a higher revision than the salvage.
pub struct Gap {
    pub entries: RangeInclusive<Index>,
    /// The store's revision before the lost entries.
    pub after: Revision,
}

/// A write that may have had another outcome on the member.
pub struct Doubt {
    pub index: Index,
    /// The store's revision before the write.
    pub after: Revision,
    /// The key whose lost value the write compares. `None` if the write is in doubt because it failed after a loss.
    pub compared: Option<Bytes>,
    /// The keys that either branch writes, each with the end of its range.
    pub written: Vec<(Bytes, Bytes)>,
}

/// The state machine that applies WAL entries to the new store, and the report so far.
pub(super) struct Replay<'a> {
    applier: Applier,
    leases: Leases,
    epoch: PolicyEpoch,
    applied: LastApplied,
    /// The directory of the store.
    dir: &'a Path,
    batch_bytes: u64,
    has_lost_settings: bool,
    report: WalReplay,
}

impl<'a> Replay<'a> {
    /// Loads the state machine from the store of `writer`, which has applied the entries up to `applied`.
    pub(super) fn new(writer: StoreWriter, applied: LastApplied, dir: &'a Path) -> Result<Self, StorageError> {
        let store = writer.store().clone();
        let members = load_members(&store)?;

        let leases = Leases::new(TTL_SECONDS_MIN);
        let alarms = Alarms::default();
        let registry = PluginRegistry::default();
        apply::recover(&store, &leases, &alarms, &registry)?;
        let auth = Auth::default();
        apply::auth::recover(&store, &auth)?;

        let epoch = registry.epoch();
        let applier = Applier::new(writer, leases.clone(), alarms, members, registry).with_auth(&auth, None);
        Ok(Self {
            applier,
            leases,
            epoch,
            applied,
            dir,
            batch_bytes: 0,
            has_lost_settings: false,
            report: WalReplay::default(),
        })
    }

    /// Notes that the store is missing something on which later entries may depend. Later revisions are not exact.
    pub(super) fn expect_other_outcomes(&mut self) {
        self.report.exact_through.get_or_insert(self.applier.revision());
    }

    /// Applies again the earlier entries that changed users, leases or the compacted revision, since their records may
    /// be lost. Then grants the leases that are still missing, and notes them in `lost`.
    pub(super) fn repeat_settings(mut self, wal: &WalRemains, lost: &mut LostSettings) -> Result<Self, SalvageError> {
        wal.visit::<SalvageError>(Index::new(0)..=self.applied.index, &mut |entry| {
            let Some(command) = command_of(&entry) else { return Ok(()) };
            // A command that writes keys must not be repeated, since it would make a new revision.
            if changes_settings(&command) && !self.applier.would_write(&command)? {
                // A refusal is expected: the member refused some of these commands too.
                drop(self.apply_unchecked(command)?);
            }
            Ok(())
        })?;
        self.commit()?;

        let mut writer = self.applier.into_writer();
        lost.leases = settings::add_missing_leases(&mut writer, &self.leases);
        writer.commit(self.applied)?;

        let reloaded = Self::new(writer, self.applied, self.dir)?;
        Ok(Self { has_lost_settings: true, ..reloaded })
    }

    /// Applies all WAL entries after the applied index, and returns the report. A value that begins with `placeholder`
    /// is lost. Leases that the entries revoke are removed from `lost`.
    pub(super) fn run(
        mut self,
        wal: &WalRemains,
        placeholder: Option<&[u8]>,
        lost: Option<&mut LostSettings>,
    ) -> Result<WalReplay, SalvageError> {
        for run in wal.runs() {
            if *run.start() > self.applied.index.next() {
                self = self.skip_to(*run.start())?;
            }
            wal.visit::<SalvageError>(self.applied.index.next()..=*run.end(), &mut |entry| {
                if entry.index > wal.commit {
                    self.report.uncommitted += 1;
                }
                self.apply(entry, placeholder)
            })?;
        }
        if wal.reached > self.applied.index {
            self.record_gap_through(wal.reached);
        }
        self.commit()?;

        if let Some(lost) = lost {
            lost.leases.retain(|id| self.leases.exists(*id));
        }

        let mut writer = self.applier.into_writer();
        settings::clear_corrupt_alarm(&mut writer)?;
        writer.commit(self.applied)?;
        Ok(self.report)
    }

    /// Skips the lost entries before `next`, and raises the revision by one for each of them.
    fn skip_to(mut self, next: Index) -> Result<Self, SalvageError> {
        self.commit()?;
        self.expect_other_outcomes();
        let last_lost = LastApplied { index: next - 1, ..self.applied };
        self.record_gap_through(last_lost.index);

        let mut writer = self.applier.into_writer();
        writer.skip_revisions(last_lost.index.since(self.applied.index));
        writer.commit(last_lost)?;

        // The lost entries may have changed settings too.
        let reloaded = Self::new(writer, last_lost, self.dir)?;
        Ok(Self { has_lost_settings: true, report: self.report, ..reloaded })
    }

    /// Reports the entries after the applied index, up to `last_lost`, as lost.
    fn record_gap_through(&mut self, last_lost: Index) {
        let entries = self.applied.index.next()..=last_lost;
        self.report.gaps.push(Gap { entries, after: self.applier.revision() });
    }

    /// Applies one WAL entry, and reports a doubt if a loss may have changed its outcome. Commits when the batch is
    /// full.
    fn apply(&mut self, entry: LogEntry, placeholder: Option<&[u8]>) -> Result<(), SalvageError> {
        let index = entry.index;
        let revision_before = self.applier.revision();

        // The command is needed here only once something is lost.
        let has_losses = self.has_lost_settings || self.report.exact_through.is_some() || placeholder.is_some();
        let command = if has_losses { command_of(&entry) } else { None };
        let mut compared = None;
        if let Some(Command::Txn(txn)) = &command
            && let Some(placeholder) = placeholder
        {
            compared = self.compared_placeholder(txn, placeholder)?;
        }

        self.report.entries += 1;
        self.batch_bytes += entry.data.len() as u64;
        self.applied = LastApplied { index, term: entry.term };
        let mut outcome = self.applier.apply(entry, EntryOrigin::Remote)?;

        // The member may have had the user, lease or policy that is missing here, and have acknowledged the write.
        if let Some(command) = &command
            && self.has_lost_settings
            && matches!(outcome, Err(Refusal::Auth(_) | Refusal::StalePolicy | Refusal::LeaseNotFound))
        {
            self.grant_leases_of(command)?;
            outcome = self.apply_unchecked(command.clone())?;
            if outcome.is_ok() && writes_keys(command) {
                self.report.unchecked += 1;
            }
        }

        let has_failed = outcome.is_err() || matches!(&outcome, Ok(Reply::Txn(response)) if !response.succeeded);
        let has_failed_after_loss = has_failed && self.report.exact_through.is_some();
        if (compared.is_some() || has_failed_after_loss)
            && let Some(command) = &command
        {
            let written = written_by(command);
            if !written.is_empty() {
                self.report.exact_through.get_or_insert(revision_before);
                self.report.doubts.push(Doubt { index, after: revision_before, compared, written });
            }
        }

        if self.applier.is_batch_full() || self.batch_bytes >= BATCH_BYTES_MAX {
            self.commit()?;
        }
        Ok(())
    }

    /// Applies a command as root and with the current policy epoch, so that neither check can refuse it.
    fn apply_unchecked(&mut self, command: Command) -> Result<ProposalResult, StorageError> {
        let stamp = AdmissionStamp {
            epoch: self.epoch.get(),
            level: self.applier.level(),
            author: Author::cluster(),
            ..AdmissionStamp::default()
        };
        let data = command.encode(0, stamp);
        let LastApplied { index, term } = self.applied;
        self.applier.apply(LogEntry { term, index, kind: EntryKind::Normal, data }, EntryOrigin::Remote)
    }

    /// Grants, with the longest TTL, each lease that a put of `command` uses and that does not exist.
    fn grant_leases_of(&mut self, command: &Command) -> Result<(), StorageError> {
        for put in puts_of(command).puts {
            if put.lease != 0 && !self.leases.exists(LeaseId(put.lease)) {
                let grant = Command::LeaseGrant(LeaseGrantRequest { id: put.lease, ttl: TTL_SECONDS_MAX });
                // If an alarm refuses the grant, it refuses the put too, and that is noted.
                drop(self.apply_unchecked(grant)?);
            }
        }
        Ok(())
    }

    /// Returns the first key whose value `txn` compares and whose value is lost. `None` means that there is none.
    fn compared_placeholder(&mut self, txn: &TxnRequest, placeholder: &[u8]) -> Result<Option<Bytes>, SalvageError> {
        for (query, _) in value_compares(txn) {
            // The read must see the entries of the open batch.
            self.commit()?;
            let kvs = match self.applier.store().range(&query) {
                Err(ReadError::Storage(error)) => return Err(error.into()),
                read => read.expect("a read of the current revision without a budget is not refused").kvs,
            };
            if let Some(lost) = kvs.into_iter().find(|kv| kv.value.starts_with(placeholder)) {
                return Ok(Some(lost.key));
            }
        }
        Ok(None)
    }

    /// Commits the open batch to the new store. Fails first if the disk has no space for it.
    fn commit(&mut self) -> Result<(), SalvageError> {
        let bytes = std::mem::take(&mut self.batch_bytes);
        disk_reserve::check(self.dir, bytes).map_err(SalvageError::io(self.dir))?;
        self.applier.store().check_commit_space(bytes)?;

        Ok(self.applier.commit(self.applied).map(drop)?)
    }
}

/// Loads the member list of a store, with the members' versions and the feature level.
fn load_members(store: &Store) -> Result<Members, StorageError> {
    const CORRUPT: StorageError = StorageError::CorruptRecord { what: "the list of members" };
    let members_record = store.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
    let removed_record = store.sys_get(cluster::REMOVED_KEY)?;
    let versions_record = store.sys_get(cluster::VERSIONS_KEY)?;

    let members = Members::from_records(&members_record, removed_record.as_deref()).map_err(|_| CORRUPT)?;
    members.recover_versions(versions_record.as_deref()).map_err(|_| CORRUPT)?;
    members.set_level(Level::of_store(store)?);
    Ok(members)
}

fn changes_settings(command: &Command) -> bool {
    matches!(command, Command::Auth(_) | Command::LeaseGrant(_) | Command::LeaseRevoke(_) | Command::Compact(_))
}

fn writes_keys(command: &Command) -> bool {
    matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_))
}

/// Returns the value compares of a transaction, at any depth. Each is the range that it reads, and the value that it
/// compares with.
pub(super) fn value_compares(txn: &TxnRequest) -> Vec<(RangeQuery, Bytes)> {
    let mut compares = Vec::new();
    for Compare { key, range_end, target_union, .. } in &txn.compare {
        if let Some(TargetUnion::Value(value)) = target_union {
            let query = RangeQuery { key: key.clone(), range_end: range_end.clone(), ..RangeQuery::default() };
            compares.push((query, value.clone()));
        }
    }

    for operation in txn.success.iter().chain(&txn.failure) {
        if let Some(request_op::Request::RequestTxn(nested)) = &operation.request {
            compares.extend(value_compares(nested));
        }
    }
    compares
}

/// Returns the keys that any branch of a command puts or deletes, sorted. Each comes with the end of its range, which
/// is empty for a single key.
fn written_by(command: &Command) -> Vec<(Bytes, Bytes)> {
    let mut written: Vec<_> = puts_of(command).puts.into_iter().map(|put| (put.key.clone(), Bytes::new())).collect();
    if let Command::DeleteRange(delete) = command {
        written.push((delete.key.clone(), delete.range_end.clone()));
    } else if let Command::Txn(txn) = command {
        visit_operations(txn, &mut false, &mut |request| {
            if let request_op::Request::RequestDeleteRange(delete) = request {
                written.push((delete.key.clone(), delete.range_end.clone()));
            }
        });
    }

    written.sort();
    written.dedup();
    written
}
