//! Applies committed entries to the state machine, identically on every member.
//!
//! Apply is deterministic: no await, no clock, no randomness. The effect of an entry depends only on the entries before
//! it. A refusal is deterministic too: the client gets it, and the entry counts as applied. A storage error is not, so
//! the process stops: it no longer knows what its store holds. An entry that only a newer build knows stops it too. An
//! entry reads all that it needs before it changes anything, so one that meets corruption can be repeated, see
//! [`Applier::is_repeatable`].
//!
//! The apply thread takes all committed entries, applies them as one batch, commits the batch to the store together
//! with its applied index, publishes the events to the watchers, and then responds.

mod alarms;
pub mod auth;
mod compactions;
mod compare;
mod deferred;
mod delete_bounds;
pub mod plugin;
mod quota;
pub mod tap;
mod txn;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_base::{info, metrics, warn};
use kuorum_proto::etcdserverpb::{
    AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest,
    PutResponse, ReadSetEntry, RequestHeader, ResponseHeader, TxnResponse,
};
use kuorum_proto::kuorum::v1::{LevelCommand, TimelineMark};
use kuorum_proto::membershippb::ClusterMemberAttrSetRequest;
use kuorum_store::mvcc::query::BadRevision;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CommittedBatch, LastApplied, ReplayNeeds, Store, StoreWriter};
use kuorum_store::storage::{StorageError, ValueThreshold};
use kuorum_wal::{EntryKind, Index, LogEntry};

use crate::RecordChange;
use crate::admission::{space, validation};
use crate::alarm::{self, Alarms};
use crate::auth::Auth;
use crate::cluster::{
    self, Feature, LEVEL_KEY, Level, Member, MemberChange, MemberId, Members, Reconfiguration, VERSIONS_KEY,
    VersionChange,
};
use crate::command::{Command, DecodeError};
use crate::fingerprint::{self, LogFingerprint};
use crate::lease::{LeaseId, Leases, TTL_SECONDS_MAX, keys_digest};
use crate::policy::plugins::{self, PluginRegistry};
use crate::policy::{self, epoch, timeline};
use crate::refusal::Refusal;
use auth::author_of;
use deferred::ResponseReads;

pub use compactions::CompactionQueue;
pub use compare::needs_whole_value;
pub use deferred::{DeferredReply, EntryOrigin};
pub use txn::read_only as read_only_txn;

/// The key of the record in the store's `sys` keyspace that has the index of the last entry that was refused for
/// corruption.
const UNREADABLE_KEY: &[u8] = b"unreadable";

pub type ProposalResult = Result<Reply, Refusal>;

/// The response to an applied entry. Headers carry only the revision; the API layer fills in the rest.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// No payload: the response to a read barrier or to an internal entry.
    Empty,
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    Alarm(AlarmResponse),
    /// The members after a membership change.
    Members(Vec<Member>),
    /// An RBAC change was applied. A login returns its index, which is a part of its token.
    Auth(Option<Index>),
    /// The outcome of a plugin change, and the active policy epoch after it.
    Plugin(plugins::ChangeOutcome, u64),
    /// A response with deferred reads, which must run before it is complete.
    Deferred(Box<DeferredReply>),
}

/// Why an entry had no effect.
#[derive(Debug)]
enum ApplyError {
    /// Every member refuses the entry in the same way.
    Refused(Refusal),
    /// This member's store failed. If it continued, its state would diverge.
    Fatal(StorageError),
    /// The entry needs data that this member can't read. Nothing has changed.
    Unreadable(StorageError),
}

impl ApplyError {
    /// Classifies the failure of a read that precedes all changes of its entry.
    fn before_changes(self) -> Self {
        match self {
            Self::Fatal(error) if error.is_corruption() || error.is_unreadable() => Self::Unreadable(error),
            Self::Refused(_) | Self::Fatal(_) | Self::Unreadable(_) => self,
        }
    }
}

impl From<Refusal> for ApplyError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<BadRevision> for ApplyError {
    fn from(bad: BadRevision) -> Self {
        Self::Refused(bad.into())
    }
}

impl From<StorageError> for ApplyError {
    fn from(error: StorageError) -> Self {
        Self::Fatal(error)
    }
}

/// The replicated state and the rules that change it.
pub struct Applier {
    writer: StoreWriter,
    leases: Leases,
    alarms: Alarms,
    members: Members,
    auth_state: auth::AuthApplyState,
    /// The plugins, the policy epoch, the timeline and the quota.
    registry: PluginRegistry,
    /// Whether plugins changed since the flag was last taken.
    plugins_changed: bool,
    /// Applied compactions, in order, that are not yet handed to the thread that compacts the disk.
    compacted: Vec<Revision>,
    /// The last ConfChange's effect on the Raft configuration, until it is taken.
    reconfiguration: Option<Reconfiguration>,
    /// The entry applied last.
    applied: LastApplied,
    /// The name of that entry's command, until it is taken. `None` if it has none.
    command: Option<&'static str>,
    is_repeatable: bool,
    /// The values in value files on which the open batch depends. Only a member without peers collects them.
    replay_needs: ReplayNeeds,
    /// `None` until [`Applier::sample`] has read it.
    fingerprint: Option<LogFingerprint>,
}

impl Applier {
    /// Makes an applier over the recovered state.
    pub fn new(
        mut writer: StoreWriter,
        leases: Leases,
        alarms: Alarms,
        members: Members,
        registry: PluginRegistry,
    ) -> Self {
        if !is_enabled(Failpoint::ForgottenLimits) {
            writer.set_limits(registry.quota().limits());
        }
        Self {
            writer,
            leases,
            alarms,
            members,
            auth_state: auth::AuthApplyState { writer: Auth::default().writer(), tokens: None },
            registry,
            plugins_changed: false,
            compacted: Vec::new(),
            reconfiguration: None,
            applied: LastApplied::default(),
            command: None,
            is_repeatable: false,
            replay_needs: ReplayNeeds::default(),
            fingerprint: None,
        }
    }

    pub fn store(&self) -> &Store {
        self.writer.store()
    }

    /// Gives the writer back. The open batch must have been committed.
    pub fn into_writer(self) -> StoreWriter {
        self.writer
    }

    /// Whether plugins changed since the last call.
    pub fn take_plugins_changed(&mut self) -> bool {
        std::mem::take(&mut self.plugins_changed)
    }

    /// Takes the metric label of the last entry's command, if it had one.
    pub fn take_command(&mut self) -> Option<&'static str> {
        self.command.take()
    }

    /// Takes the last entry's effect on the Raft configuration, if it was a ConfChange.
    pub fn take_reconfiguration(&mut self) -> Option<Reconfiguration> {
        self.reconfiguration.take()
    }

    /// Switches to another store, and reloads leases, alarms, policies, users and members from it.
    ///
    /// # Errors
    /// When its records can't be read, which is fatal.
    pub fn replace(
        &mut self,
        store: &Store,
        writer: StoreWriter,
        switch_readers: impl FnOnce(),
    ) -> Result<(), StorageError> {
        let level = Level::of_store(store)?;
        (self.writer, self.fingerprint) = (writer, None);
        recover(store, &self.leases, &self.alarms, &self.registry)?;
        self.writer.set_limits(self.registry.quota().limits());
        self.auth_state.replace(store, switch_readers)?;
        let record = store.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
        let removed = store.sys_get(cluster::REMOVED_KEY)?;
        let versions = store.sys_get(VERSIONS_KEY)?;
        let members = Members::from_records(&record, removed.as_deref())
            .and_then(|members| members.recover_versions(versions.as_deref()).map(|()| members));
        let members = members.map_err(|_| StorageError::CorruptRecord { what: "the list of members" })?;
        members.set_level(level);
        self.members.replace(&members);
        Ok(())
    }

    /// Commits the open batch and makes it visible.
    pub fn commit(&mut self, applied: LastApplied) -> Result<CommittedBatch, StorageError> {
        self.auth_state.writer.begin_commit();
        let committed = self.writer.commit(applied)?;
        self.auth_state.writer.end_commit();
        self.replay_needs = ReplayNeeds::default();
        self.writer.set_value_threshold(self.value_threshold());
        Ok(committed)
    }

    /// A lone member keeps medium values in its tables. It has no peer that could repair one in a value file, so a
    /// request that compares such a value could cost a second sync.
    fn value_threshold(&self) -> ValueThreshold {
        let is_allowed = self.level().require(Feature::MediumValues).is_ok();
        if is_allowed && self.members.count() > 1 { ValueThreshold::Medium } else { ValueThreshold::Large }
    }

    /// Writes the open batch to the store ahead of its commit, for checks that read it from there.
    fn commit_early(&mut self) -> Result<(), StorageError> {
        self.auth_state.writer.begin_commit();
        self.writer.commit_early(self.applied)
    }

    /// The revision, including the open batch.
    pub fn revision(&self) -> Revision {
        self.writer.revision()
    }

    /// The feature level, including the open batch.
    pub fn level(&self) -> Level {
        self.members.level()
    }

    /// Takes the revisions that were compacted since the last call.
    pub fn take_compactions(&mut self) -> Vec<Revision> {
        std::mem::take(&mut self.compacted)
    }

    /// The compacted revision, including the open batch. -1 before the first compaction.
    pub fn compacted(&self) -> Revision {
        self.writer.compacted()
    }

    /// Whether the open batch must be committed before the next entry.
    pub fn is_batch_full(&self) -> bool {
        self.writer.is_batch_full()
    }

    /// Whether a command would make a new revision, unless it is refused. A point-in-time restore uses this to stop
    /// before one.
    pub fn would_write(&mut self, command: &Command) -> Result<bool, StorageError> {
        match command {
            Command::Put(_) => Ok(true),
            Command::DeleteRange(request) => txn::would_delete(&self.writer.txn(), request),
            Command::LeaseRevoke(request) => Ok(self.leases.has_keys(LeaseId(request.id))),
            Command::Txn(request) => {
                if compare::has_range_compare(request) {
                    self.commit_early()?;
                }
                txn::would_write(&self.writer.txn(), request).or_else(|failure| match failure {
                    ApplyError::Refused(_) => Ok(false),
                    ApplyError::Fatal(error) | ApplyError::Unreadable(error) => Err(error),
                })
            }
            Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Auth(_)
            | Command::Plugin(_)
            | Command::Catalog(_)
            | Command::Outbox(_)
            | Command::Mark(_)
            | Command::Quota(_)
            | Command::Level(_)
            | Command::Membership(_) => Ok(false),
        }
    }

    /// Applies one entry as part of the open batch. `origin` affects only the data returned in the response, never the
    /// state change or a refusal.
    ///
    /// # Errors
    /// A failure of the store, or `TooNew` for an entry that this build does not know. Both are fatal, unless
    /// [`Applier::is_repeatable`].
    pub fn apply(&mut self, entry: LogEntry, origin: EntryOrigin) -> Result<ProposalResult, StorageError> {
        let applied = LastApplied { index: entry.index, term: entry.term };
        let (revision, epoch) = (self.writer.revision(), self.registry.epoch().get());
        self.is_repeatable = false;
        let result = self.apply_entry(entry, origin)?;
        let (index, new_revision, new_epoch) = (applied.index, self.writer.revision(), self.registry.epoch().get());
        let is_valid = new_revision == revision || new_revision == revision.next();
        assert!(is_valid, "entry {index} moved the revision from {} to {}", revision.0, new_revision.0);
        let is_valid = new_epoch == epoch || new_epoch == epoch + 1;
        assert!(is_valid, "entry {index} moved the policy epoch from {epoch} to {new_epoch}");
        self.applied = applied;
        Ok(result)
    }

    /// Adds an applied entry to the store's [`LogFingerprint`]. Only a member does so: a restored store begins another
    /// Raft log.
    pub fn sample(&mut self, entry: &LogEntry) {
        if self.fingerprint.is_none() {
            // After a read error the next entry tries again.
            self.fingerprint = LogFingerprint::of_store(self.writer.store()).ok();
        }
        if let Some(known) = &mut self.fingerprint
            && known.add(entry)
        {
            self.writer.sys_put(fingerprint::RECORD_KEY, known.to_bytes());
        }
    }

    /// Whether the last entry failed for data that can't be read, and changed nothing. It may be applied again, or be
    /// refused.
    pub fn is_repeatable(&self) -> bool {
        self.is_repeatable
    }

    /// Takes the values that a replay of the open batch would need. The commit forgets them.
    pub fn take_replay_needs(&mut self) -> ReplayNeeds {
        std::mem::take(&mut self.replay_needs)
    }

    /// Refuses an entry whose data no member can read. A replay might decide otherwise, so the batch must end here, and
    /// be durable before a later entry is applied.
    pub fn refuse_unreadable(&mut self, entry: LastApplied, cause: &str) -> Refusal {
        self.writer.sys_put(UNREADABLE_KEY, entry.index.get().to_be_bytes().to_vec());
        self.applied = entry;
        Refusal::unreadable(cause)
    }

    fn apply_entry(&mut self, entry: LogEntry, origin: EntryOrigin) -> Result<ProposalResult, StorageError> {
        match entry.kind {
            EntryKind::Normal if entry.data.is_empty() => return Ok(Ok(Reply::Empty)),
            EntryKind::Normal => {}
            // Raft must be notified of every ConfChange, even a refused one.
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => self.reconfiguration = Some(Reconfiguration::None),
        }
        let (index, entry_bytes) = (entry.index, entry.data.len());
        let (header, command) = match Command::decode(entry.kind, entry.data) {
            Ok(decoded) => decoded,
            Err(DecodeError::Unknown) => {
                return Err(StorageError::TooNew { what: format!("Raft entry {index} has a command or a field") });
            }
            Err(error @ DecodeError::EtcdOnly) => return Ok(Err(Refusal::Internal(error.to_string()))),
            Err(error @ DecodeError::Malformed(_)) => {
                let error = error.to_string();
                warn!("skipped a Raft entry that is not a valid command", index = index.get(), error = error.clone());
                return Ok(Err(Refusal::Internal(error)));
            }
        };
        self.command = Some(command.name());
        if let Err(refusal) = self.check(&command, &header) {
            return Ok(Err(refusal));
        }
        if self.exceeds_delete_bounds(&command, &header.delete_bounds)? {
            return Ok(Err(Refusal::StaleReads));
        }
        let result = match command {
            Command::Auth(change) => self.apply_auth_change(*change, &author_of(header), index),
            Command::Level(change) => self.raise_level(&change, index),
            Command::Alarm(request) => self.alarm(&request, header.reached_quota_bytes),
            command => self.execute(command, entry_bytes, ResponseReads::new(origin)),
        };
        match result {
            Ok(reply) => Ok(Ok(reply)),
            Err(ApplyError::Refused(refusal)) => Ok(Err(refusal)),
            Err(ApplyError::Fatal(error)) => Err(error),
            Err(ApplyError::Unreadable(error)) => {
                self.is_repeatable = true;
                Err(error)
            }
        }
    }

    fn execute(&mut self, command: Command, entry_bytes: usize, mut reads: ResponseReads) -> Result<Reply, ApplyError> {
        match command {
            Command::Put(request) => self.put(request, entry_bytes, reads),
            Command::DeleteRange(request) => self.delete_range(&request, reads),
            Command::Txn(request) => {
                // A peer's entry has not passed this member's admission, so the validation is repeated.
                validation::check_txn(&request, usize::MAX)?;
                if compare::has_range_compare(&request) || (self.writer.has_limits() && quota::deletes_ranges(&request))
                {
                    self.commit_early()?;
                }
                metrics::get().mvcc.txns.increment(1);
                let mut txn = self.writer.txn().with_buffer_bytes(entry_bytes);
                let needs = (self.members.count() == 1).then_some(&mut self.replay_needs);
                let response = txn::execute(&mut txn, &self.leases, request, &mut reads, needs)?;
                let reply = reads.finish(&mut txn, Reply::Txn(response));
                txn.finish();
                Ok(reply)
            }
            Command::Compact(request) => self.compact(&request),
            Command::LeaseGrant(request) => self.lease_grant(&request),
            Command::LeaseRevoke(request) => self.lease_revoke(&request),
            Command::LeaseCheckpoint(request) => Ok(self.lease_checkpoint(&request)),
            Command::MemberAttributes(request) => self.member_attributes(request),
            Command::Version(change) => Ok(self.version(change)),
            Command::Auth(_) | Command::Level(_) | Command::Alarm(_) => {
                unreachable!("the caller applies commands that need their index or header")
            }
            Command::Plugin(change) => self.plugin(&change),
            Command::Mark(mark) => Ok(self.mark(mark)),
            Command::Catalog(change) => {
                let record = self.registry.catalog().change(*change).ok_or(Refusal::StaleReads)?;
                self.writer.sys_put(policy::catalog::RECORD_KEY, record);
                Ok(Reply::Empty)
            }
            Command::Outbox(outbox) => {
                self.writer.sys_put(policy::outbox::RECORD_KEY, self.registry.outbox().replace(*outbox));
                Ok(Reply::Empty)
            }
            Command::Quota(change) => self.quota(*change),
            Command::Membership(change) => self.membership(&change),
        }
    }

    /// Refuses a command that an alarm forbids, whose admission stamp is stale, or that its author may not run. Refuses
    /// clients' writes when revisions are nearly exhausted.
    fn check(&mut self, command: &Command, header: &RequestHeader) -> Result<(), Refusal> {
        self.check_alarms(command)?;
        let is_write = matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_));
        if is_write && self.writer.revision() >= Revision::LAST_FOR_WRITES {
            return Err(Refusal::NoRevisions);
        }
        self.check_stamp(command, header)?;
        Ok(self.authorize(command, header)?)
    }

    /// Refuses a write whose admission stamp is stale: the policy epoch has changed, or a key that a plugin read.
    fn check_stamp(&mut self, command: &Command, header: &RequestHeader) -> Result<(), Refusal> {
        let is_stamped = match command {
            Command::Put(_) | Command::Txn(_) | Command::LeaseGrant(_) => true,
            Command::DeleteRange(_) => self.level().require(Feature::CheckedDeletes).is_ok(),
            // An expiry has no stamp.
            Command::LeaseRevoke(_) => header.lease_keys.is_some(),
            Command::Compact(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Auth(_)
            | Command::Plugin(_)
            | Command::Catalog(_)
            | Command::Outbox(_)
            | Command::Mark(_)
            | Command::Quota(_)
            | Command::Level(_)
            | Command::Membership(_) => false,
        };
        if !is_stamped {
            return Ok(());
        }
        if header.policy_epoch != self.registry.epoch().get() && !is_enabled(Failpoint::PolicyEpochUnchecked) {
            return Err(Refusal::StalePolicy);
        }
        if let (Command::LeaseRevoke(request), Some(digest @ 1..)) = (command, header.lease_keys)
            && self.leases.keys(LeaseId(request.id)).is_some_and(|keys| keys_digest(&keys) != digest)
        {
            return Err(Refusal::StaleReads);
        }
        if !header.lease_ttls.iter().all(|seen| self.leases.still_has(seen)) {
            return Err(Refusal::StaleReads);
        }
        if header.read_set.is_empty() || is_enabled(Failpoint::ReadSetUnchecked) {
            return Ok(());
        }
        let txn = self.writer.txn();
        let has_changed = |read: &ReadSetEntry| {
            let modified = txn.state(&read.key).map_or(0, |state| state.modified.main.0);
            modified != read.mod_revision
        };
        if header.read_set.iter().any(has_changed) { Err(Refusal::StaleReads) } else { Ok(()) }
    }

    /// Refuses the commands that raised alarms forbid. NOSPACE forbids whatever needs space, CORRUPT all that concerns
    /// keys.
    fn check_alarms(&self, command: &Command) -> Result<(), Refusal> {
        if self.alarms.corrupt()
            && !matches!(
                command,
                Command::Alarm(_)
                    | Command::Auth(_)
                    | Command::LeaseCheckpoint(_)
                    | Command::MemberAttributes(_)
                    | Command::Version(_)
                    | Command::Level(_)
                    | Command::Membership(_)
            )
        {
            return Err(Refusal::Corrupt);
        }
        let needs_space = match command {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            Command::Txn(request) => space::txn_cost(request) > 0,
            Command::Plugin(change) => plugin::needs_space(change, self.members.level()),
            Command::DeleteRange(_)
            | Command::Compact(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Auth(_)
            | Command::Catalog(_)
            | Command::Outbox(_)
            | Command::Mark(_)
            | Command::Quota(_)
            | Command::Level(_)
            | Command::Membership(_) => false,
        };
        if needs_space && self.alarms.no_space() { Err(Refusal::NoSpace) } else { Ok(()) }
    }

    fn put(
        &mut self,
        mut request: PutRequest,
        entry_bytes: usize,
        mut reads: ResponseReads,
    ) -> Result<Reply, ApplyError> {
        validation::check_put(&request)?;
        let mut txn = self.writer.txn().with_buffer_bytes(entry_bytes);
        txn::check_put(&txn, &self.leases, &request)?;
        txn::check_put_limits(&txn, &request)?;
        let needs = (request.ignore_value && self.members.count() == 1).then_some(&mut self.replay_needs);
        txn::read_kept_value(&txn, &mut request, needs)?;
        let response = txn::put(&mut txn, &self.leases, request, &mut reads)?;
        let reply = reads.finish(&mut txn, Reply::Put(response));
        txn.finish();
        Ok(reply)
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest, mut reads: ResponseReads) -> Result<Reply, ApplyError> {
        validation::check_delete(request)?;
        let mut txn = self.writer.txn();
        let response = txn::delete_range(&mut txn, &self.leases, request, &mut reads);
        let reply = reads.finish(&mut txn, Reply::DeleteRange(response));
        txn.finish();
        Ok(reply)
    }

    fn compact(&mut self, request: &CompactionRequest) -> Result<Reply, ApplyError> {
        self.writer.compact(Revision(request.revision))?;
        self.compacted.push(Revision(request.revision));
        Ok(Reply::Compact(CompactionResponse { header: self.header() }))
    }

    fn lease_grant(&mut self, request: &LeaseGrantRequest) -> Result<Reply, ApplyError> {
        if request.id == 0 {
            return Err(Refusal::LeaseNotFound.into());
        }
        // etcd checks the TTL in apply too, so a log taken over from etcd may hold grants that must be refused.
        if request.ttl > TTL_SECONDS_MAX {
            return Err(Refusal::LeaseTtlTooLarge.into());
        }
        let (ttl, record) = self.leases.grant(LeaseId(request.id), request.ttl)?;
        let metrics = &metrics::get().lease;
        metrics.granted.increment(1);
        #[expect(clippy::cast_precision_loss, reason = "the sample of a histogram is a float")]
        metrics.ttl_seconds.record(ttl as f64);
        self.save_record((record.name, record.value));
        Ok(Reply::LeaseGrant(LeaseGrantResponse { header: self.header(), id: request.id, ttl, error: String::new() }))
    }

    fn lease_revoke(&mut self, request: &LeaseRevokeRequest) -> Result<Reply, ApplyError> {
        let (keys, record) = self.leases.revoke(LeaseId(request.id))?;
        metrics::get().lease.revoked.increment(1);
        let mut txn = self.writer.txn();
        for key in keys {
            // The lease and its key set are gone, so there is nothing to detach.
            txn.delete_range(&key, &[]);
        }
        txn.finish();
        self.save_record((record.name, record.value));
        Ok(Reply::LeaseRevoke(LeaseRevokeResponse { header: self.header() }))
    }

    fn lease_checkpoint(&mut self, request: &LeaseCheckpointRequest) -> Reply {
        for checkpoint in &request.checkpoints {
            // A lease that was revoked meanwhile needs no checkpoint.
            if let Some(record) = self.leases.checkpoint(LeaseId(checkpoint.id), checkpoint.remaining_ttl) {
                self.save_record((record.name, record.value));
            }
        }
        Reply::Empty
    }

    fn mark(&mut self, mark: TimelineMark) -> Reply {
        let (revision, compacted) = (self.writer.revision(), self.writer.compacted());
        if let Some(record) = self.registry.timeline().add(mark, revision, compacted) {
            self.writer.sys_put(timeline::RECORD_KEY, record);
        }
        Reply::Empty
    }

    fn member_attributes(&mut self, request: ClusterMemberAttrSetRequest) -> Result<Reply, ApplyError> {
        let id = MemberId(request.member_id);
        let mut member = self.members.get(id).ok_or(Refusal::MemberNotFound)?;
        let attributes = request.member_attributes.unwrap_or_default();
        member.name = attributes.name;
        member.client_urls = attributes.client_urls;
        if let Some(is_standby) = attributes.is_standby.filter(|_| self.level().require(Feature::Standbys).is_ok()) {
            member.has_standby_flag = is_standby;
        }
        if member.data_dir == 0 {
            member.data_dir = attributes.data_dir;
        }
        self.members.put(member);
        self.save_members();
        Ok(Reply::Empty)
    }

    fn version(&mut self, change: VersionChange) -> Reply {
        let before = self.members.versions().cluster;
        let record = self.members.change_version(change);
        self.writer.sys_put(VERSIONS_KEY, record);
        let after = self.members.versions().cluster;
        if after != before {
            info!("updated cluster version", from = before.short(), to = after.short());
            metrics::get().set_cluster_version(&before.short(), &after.short());
        }
        Reply::Empty
    }

    fn raise_level(&mut self, command: &LevelCommand, index: Index) -> Result<Reply, ApplyError> {
        let (before, level) = (self.level(), Level(command.level));
        if level <= before {
            return Ok(Reply::Empty);
        }
        // The refusal comes first: a member that has not confirmed may not know the level, and must go on.
        cluster::check_confirmed(command, &self.members.list()).map_err(Refusal::from)?;
        level.check_known(format_args!("Raft entry {index}"))?;
        self.writer.sys_put(LEVEL_KEY, level.to_record());
        self.members.set_level(level);
        // The acknowledgements of plugins depend on the level.
        self.plugins_changed = true;
        info!("raised the feature level", from = u64::from(before.0), to = u64::from(level.0));
        Ok(Reply::Empty)
    }

    fn membership(&mut self, change: &MemberChange) -> Result<Reply, ApplyError> {
        if let MemberChange::Promote(id) = change
            && self.members.is_learner(*id)
            && !self.registry.is_prepared(*id)
        {
            return Err(Refusal::LearnerNotPrepared.into());
        }
        self.reconfiguration = Some(self.members.change(change).map_err(Refusal::from)?);
        self.save_members();
        Ok(Reply::Members(self.members.list()))
    }

    fn save_members(&mut self) {
        for (name, record) in self.members.to_records() {
            self.writer.sys_put(name, record);
        }
    }

    /// Writes or removes a record of the `sys` keyspace in the open batch.
    pub fn save_record(&mut self, (name, value): RecordChange) {
        match value {
            Some(value) => self.writer.sys_put(&name, value),
            None => self.writer.sys_remove(&name),
        }
    }

    fn header(&self) -> Option<ResponseHeader> {
        header(self.writer.revision())
    }
}

/// Reloads leases and their keys, alarms, plugins, the policy epoch, the timeline and the quota from the store.
pub fn recover(store: &Store, leases: &Leases, alarms: &Alarms, registry: &PluginRegistry) -> Result<(), StorageError> {
    let check = |is_valid: bool, what| if is_valid { Ok(()) } else { Err(StorageError::CorruptRecord { what }) };
    let record = |key: &[u8]| store.sys_get(key).map(Option::unwrap_or_default);
    leases.clear();
    for (name, value) in store.sys_scan(Leases::record_prefix())? {
        check(leases.recover_record(&name, &value), "a lease record")?;
    }
    store.leased_keys(&mut |lease, key| leases.reattach(&bytes::Bytes::copy_from_slice(key), 0, lease));
    check(alarms.recover(&record(alarm::RECORD_KEY)?), "the alarm record")?;
    let reached_quotas = store.sys_get(alarm::reached_quota::RECORD_KEY)?;
    check(alarms.reached_quotas.recover(reached_quotas.as_deref()), "the record of reached quotas")?;
    registry.replace(plugin::read(store)?);
    check(registry.timeline().recover(&record(timeline::RECORD_KEY)?), "the timeline record")?;
    check(registry.quota().recover(&record(policy::quota::RECORD_KEY)?), "the quota record")?;
    check(registry.catalog().recover(&record(policy::catalog::RECORD_KEY)?), "the catalog of backups")?;
    check(registry.outbox().recover(&record(policy::outbox::RECORD_KEY)?), "the outbox of notices")?;
    check(registry.epoch().recover(store.sys_get(epoch::RECORD_KEY)?.as_deref()), "the policy epoch record")
}

/// The last entry that was refused because no member could read its data.
pub fn last_unreadable(store: &Store) -> Result<Option<Index>, StorageError> {
    let Some(record) = store.sys_get(UNREADABLE_KEY)? else { return Ok(None) };
    let index = record[..].try_into().map_err(|_| StorageError::CorruptRecord { what: "the last unreadable entry" })?;
    Ok(Some(Index::new(u64::from_be_bytes(index))))
}

fn header(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision.0, ..ResponseHeader::default() })
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, InitialState, MvccOptions};
    use kuorum_store::storage::{Keyspace, Storage};
    use kuorum_wal::Term;

    use super::*;
    use crate::command::AdmissionStamp;

    /// An applier of the members 1 and 2, over a store without keys at this revision.
    pub(super) fn applier_at(revision: Revision, dir: &tempfile::TempDir) -> (Store, Applier) {
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (applied, none) = (LastApplied::default(), Revision(-1));
        let state = InitialState { applied, revision, compacted: none, removed: none, written_bytes: 0 };
        let mut batch = storage.batch();
        for (name, record) in state.to_records() {
            batch.put(Keyspace::Sys, bytes::Bytes::from_static(name), record);
        }
        batch.commit().unwrap();
        let (store, writer, _) = mvcc::open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
        let members = Members::new([1, 2].map(|id| Member::unstarted(MemberId(id), Vec::new(), id == 2)).into());
        (store, Applier::new(writer, Leases::new(1), Alarms::default(), members, PluginRegistry::default()))
    }

    pub(super) fn apply(applier: &mut Applier, data: bytes::Bytes) -> Result<ProposalResult, StorageError> {
        let entry = LogEntry { term: Term::new(1), index: Index::new(1), kind: EntryKind::Normal, data };
        applier.apply(entry, EntryOrigin::Local)
    }

    fn apply_at_revision(revision: Revision, command: Command) -> ProposalResult {
        let dir = tempfile::tempdir().unwrap();
        apply(&mut applier_at(revision, &dir).1, command.encode(0, AdmissionStamp::default())).unwrap()
    }

    pub(super) fn level_entry(level: u32, confirmed: &[u64]) -> bytes::Bytes {
        let command = LevelCommand { level, confirmed: confirmed.to_vec() };
        Command::Level(Box::new(command)).encode(0, AdmissionStamp::default())
    }

    #[test]
    fn medium_values_go_to_files_only_at_their_level_and_with_a_peer() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, mut applier) = applier_at(Revision(1), &dir);
        let level = Feature::MediumValues.level().0;
        apply(&mut applier, level_entry(level - 1, &[1, 2])).unwrap().unwrap();
        assert_eq!(applier.value_threshold(), ValueThreshold::Large);
        apply(&mut applier, level_entry(level, &[1, 2])).unwrap().unwrap();
        assert_eq!(applier.value_threshold(), ValueThreshold::Medium);
        assert!(applier.members.keep_only(MemberId(1)));
        assert_eq!(applier.value_threshold(), ValueThreshold::Large);
    }

    #[test]
    fn the_level_rises_only_if_every_member_has_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut applier) = applier_at(Revision(1), &dir);
        for level in [1, Level::MAX.0 + 1] {
            let refusal = cluster::LevelError::Unconfirmed(MemberId(2)).into();
            assert_eq!(apply(&mut applier, level_entry(level, &[1, 3])).unwrap(), Err(refusal));
        }
        assert_eq!(applier.level(), Level(0));
        for level in [1, 1, 0] {
            assert_eq!(apply(&mut applier, level_entry(level, &[1, 2, 3])).unwrap(), Ok(Reply::Empty));
        }
        applier.commit(applier.applied).unwrap();
        assert_eq!((applier.level(), Level::of_store(&store).unwrap()), (Level(1), Level(1)));
    }

    #[test]
    fn what_a_newer_build_wrote_is_fatal_and_no_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut applier) = applier_at(Revision(1), &dir);
        applier.writer.sys_put(LEVEL_KEY, Level(99).to_record());
        applier.commit(LastApplied::default()).unwrap();
        for (error, found) in [
            (apply(&mut applier, vec![12 << 3, 0].into()).unwrap_err(), "Raft entry 1 has a command or a field"),
            (apply(&mut applier, level_entry(99, &[1, 2])).unwrap_err(), "Raft entry 1 needs feature level 99"),
            (Level::of_store(&store).unwrap_err(), "the store needs feature level 99"),
        ] {
            assert_eq!(
                error.to_string(),
                format!("{found}, which this build of Kuorum does not know: run a newer build")
            );
            assert!(!error.is_corruption() && !error.is_unreadable());
        }
    }

    #[test]
    fn writes_end_long_before_the_revisions_do() {
        let put = || Command::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
        let last = Revision::LAST_FOR_WRITES;
        assert!(apply_at_revision(Revision(last.0 - 1), put()).is_ok());
        assert_eq!(apply_at_revision(last, put()), Err(Refusal::NoRevisions));
        assert!(apply_at_revision(last, Command::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).is_ok());
    }
}
