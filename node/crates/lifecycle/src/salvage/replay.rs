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
use kuorum_store::mvcc::{LastApplied, ReadError, StoreWriter};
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
    /// The entries among them that this member did not know to be committed.
    pub uncommitted: usize,
    /// The writes that were refused for a user, a lease or a policy that may be lost, and were applied all the same.
    pub unchecked: usize,
    pub doubts: Vec<Doubt>,
    pub gaps: Vec<Gap>,
    /// The last revision that is the member's own for sure. `None` if all are.
    pub exact_through: Option<Revision>,
}

/// Lost entries. Each is taken to have made a revision, so that no client has seen a later one.
pub struct Gap {
    pub entries: RangeInclusive<Index>,
    /// The store's revision before them.
    pub after: Revision,
}

/// A write that may have had another outcome on the member.
pub struct Doubt {
    pub index: Index,
    /// The store's revision before it.
    pub after: Revision,
    /// The key whose lost value it compares. `None` if it has failed after other losses.
    pub compared: Option<Bytes>,
    /// The keys that either branch writes, each with the end of its range.
    pub written: Vec<(Bytes, Bytes)>,
}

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
    pub(super) fn new(writer: StoreWriter, applied: LastApplied, dir: &'a Path) -> Result<Self, StorageError> {
        let (store, auth) = (writer.store().clone(), Auth::default());
        let (leases, alarms, registry) = (Leases::new(TTL_SECONDS_MIN), Alarms::default(), PluginRegistry::default());
        let [members, removed, versions] =
            [cluster::MEMBERS_KEY, cluster::REMOVED_KEY, cluster::VERSIONS_KEY].map(|name| store.sys_get(name));
        let (members, removed, versions) = (members?.unwrap_or_default(), removed?, versions?);
        let members = Members::from_records(&members, removed.as_deref())
            .and_then(|members| members.recover_versions(versions.as_deref()).map(|()| members))
            .map_err(|_| StorageError::CorruptRecord { what: "the list of members" })?;
        members.set_level(Level::of_store(&store)?);
        apply::recover(&store, &leases, &alarms, &registry)?;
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

    /// Declares that the store lacks something on which later entries may depend.
    pub(super) fn expect_other_outcomes(&mut self) {
        self.report.exact_through.get_or_insert(self.applier.revision());
    }

    /// Repeats the changes of users and leases that the store has applied, since it may have lost their records.
    pub(super) fn repeat_settings(mut self, wal: &WalRemains, lost: &mut LostSettings) -> Result<Self, SalvageError> {
        wal.visit::<SalvageError>(Index::new(0)..=self.applied.index, &mut |entry| {
            let is_setting = |command: &Command| {
                matches!(
                    command,
                    Command::Auth(_) | Command::LeaseGrant(_) | Command::LeaseRevoke(_) | Command::Compact(_)
                )
            };
            if let Some(command) = command_of(&entry).filter(is_setting)
                && !self.applier.would_write(&command)?
            {
                // The member has refused some of them too.
                drop(self.apply_unchecked(command)?);
            }
            Ok(())
        })?;
        self.commit()?;
        let mut writer = self.applier.into_writer();
        lost.leases = settings::add_named_leases(&mut writer, &self.leases);
        writer.commit(self.applied)?;
        Ok(Self { has_lost_settings: true, ..Self::new(writer, self.applied, self.dir)? })
    }

    /// Applies all later entries. A value that begins with `placeholder` is lost.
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
                self.report.uncommitted += usize::from(entry.index > wal.commit);
                self.apply(entry, placeholder)
            })?;
        }
        if wal.reached > self.applied.index {
            self.report
                .gaps
                .push(Gap { entries: self.applied.index.next()..=wal.reached, after: self.applier.revision() });
        }
        self.commit()?;
        lost.into_iter().for_each(|lost| lost.leases.retain(|id| self.leases.exists(*id)));
        let mut writer = self.applier.into_writer();
        settings::clear_corrupt_alarm(&mut writer)?;
        writer.commit(self.applied)?;
        Ok(self.report)
    }

    fn skip_to(mut self, next: Index) -> Result<Self, SalvageError> {
        self.commit()?;
        self.expect_other_outcomes();
        let applied = LastApplied { index: next - 1, ..self.applied };
        self.report
            .gaps
            .push(Gap { entries: self.applied.index.next()..=applied.index, after: self.applier.revision() });
        let mut writer = self.applier.into_writer();
        writer.skip_revisions(applied.index.since(self.applied.index));
        writer.commit(applied)?;
        Ok(Self { has_lost_settings: true, report: self.report, ..Self::new(writer, applied, self.dir)? })
    }

    fn apply(&mut self, entry: LogEntry, placeholder: Option<&[u8]>) -> Result<(), SalvageError> {
        let (index, after) = (entry.index, self.applier.revision());
        let may_differ = self.has_lost_settings || self.report.exact_through.is_some();
        let is_write =
            |command: &Command| matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_));
        let command = (may_differ || placeholder.is_some()).then(|| command_of(&entry)).flatten();
        let mut compared = None;
        if let (Some(Command::Txn(txn)), Some(placeholder)) = (&command, placeholder) {
            compared = self.compared_placeholder(txn, placeholder)?;
        }
        self.report.entries += 1;
        self.batch_bytes += entry.data.len() as u64;
        self.applied = LastApplied { index, term: entry.term };
        let mut outcome = self.applier.apply(entry, EntryOrigin::Remote)?;
        if let Some(command) = &command
            && self.has_lost_settings
            && matches!(outcome, Err(Refusal::Auth(_) | Refusal::StalePolicy | Refusal::LeaseNotFound))
        {
            self.grant_leases_of(command)?;
            outcome = self.apply_unchecked(command.clone())?;
            self.report.unchecked += usize::from(outcome.is_ok() && is_write(command));
        }
        let has_failed = outcome.is_err() || matches!(&outcome, Ok(Reply::Txn(response)) if !response.succeeded);
        if compared.is_some() || (has_failed && self.report.exact_through.is_some()) {
            let written = command.filter(is_write).map(|command| written_by(&command)).unwrap_or_default();
            if !written.is_empty() {
                self.report.exact_through.get_or_insert(after);
                self.report.doubts.push(Doubt { index, after, compared, written });
            }
        }
        if self.applier.is_batch_full() || self.batch_bytes >= BATCH_BYTES_MAX {
            self.commit()?;
        }
        Ok(())
    }

    /// Applies a command as root, and under the policy in force.
    fn apply_unchecked(&mut self, command: Command) -> Result<ProposalResult, StorageError> {
        let (epoch, level) = (self.epoch.get(), self.applier.level());
        let data =
            command.encode(0, AdmissionStamp { epoch, level, author: Author::cluster(), ..AdmissionStamp::default() });
        let LastApplied { index, term } = self.applied;
        self.applier.apply(LogEntry { term, index, kind: EntryKind::Normal, data }, EntryOrigin::Remote)
    }

    fn grant_leases_of(&mut self, command: &Command) -> Result<(), StorageError> {
        for put in puts_of(command).puts {
            if put.lease != 0 && !self.leases.exists(LeaseId(put.lease)) {
                // If an alarm refuses the grant, it refuses the put too, and that is noted.
                drop(
                    self.apply_unchecked(Command::LeaseGrant(LeaseGrantRequest {
                        id: put.lease,
                        ttl: TTL_SECONDS_MAX,
                    }))?,
                );
            }
        }
        Ok(())
    }

    /// A key whose lost value a transaction compares.
    fn compared_placeholder(&mut self, txn: &TxnRequest, placeholder: &[u8]) -> Result<Option<Bytes>, SalvageError> {
        for (query, _) in value_compares(txn) {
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

    fn commit(&mut self) -> Result<(), SalvageError> {
        let bytes = std::mem::take(&mut self.batch_bytes);
        disk_reserve::check(self.dir, bytes).map_err(SalvageError::io(self.dir))?;
        self.applier.store().check_commit_space(bytes)?;
        Ok(self.applier.commit(self.applied).map(drop)?)
    }
}

/// The compares of values in a transaction, at any depth: the keys that each reads, and the value that it has.
pub(super) fn value_compares(txn: &TxnRequest) -> Vec<(RangeQuery, Bytes)> {
    let own = txn.compare.iter().filter_map(|Compare { key, range_end, target_union, .. }| match target_union {
        Some(TargetUnion::Value(value)) => Some((
            RangeQuery { key: key.clone(), range_end: range_end.clone(), ..RangeQuery::default() },
            value.clone(),
        )),
        Some(_) | None => None,
    });
    let nested = txn.success.iter().chain(&txn.failure).flat_map(|operation| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => value_compares(nested),
        Some(_) | None => Vec::new(),
    });
    own.chain(nested).collect()
}

/// The keys that any branch of a command writes, each with the end of its range.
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
