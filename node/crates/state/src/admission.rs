//! Admission checks. A request that is malformed, too large or over quota is never proposed.
//!
//! Only an [`Admitted`] command can be proposed, and only this module makes one, so the type proves the checks. Their
//! order is etcd's: space, then validity, then size. A write that admission plugins must check waits in between as
//! [`CheckedWrite`], and is admitted with an [`AdmissionStamp`]. This module refuses everything that could make apply
//! fail. Apply repeats the checks, because entries proposed by other members have not passed through here.

pub mod permission;
pub mod space;
pub mod validation;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, ReadSetEntry, TxnRequest, request_op,
};
use kuorum_proto::kuorum::v1::{
    BackupCatalogCommand, LevelCommand, NoticeOutbox, PluginChange, PluginCommand, PluginSetState, QuotaCommand,
    TimelineMark, plugin_command, quota_command,
};
use kuorum_proto::membershippb::ClusterMemberAttrSetRequest;
use kuorum_store::mvcc::StoreSizes;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_wal::EntryKind;
use prost::Message;

use self::space::{DiskUsage, FreeSpace};
use crate::auth::{self, Author};
use crate::cluster::{Level, MemberChange, MemberId, VersionChange};
use crate::command::{self, AdmissionStamp, Command};
use crate::lease::{LeaseId, TTL_SECONDS_MAX};
use crate::policy::epoch::PolicyEpoch;
use crate::policy::plugins::{self, PluginRegistry};
use crate::policy::quota::Quota;
use crate::refusal::Refusal;

/// A command that passed every check, with its admission stamp.
pub struct Admitted(Command, AdmissionStamp);

/// The keys that plugins read during an admission check, with their mod revisions.
pub type ReadSet = Vec<ReadSetEntry>;

/// A write that admission plugins check.
#[derive(Clone, Debug)]
pub enum WriteRequest {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    LeaseGrant {
        grant: LeaseGrantRequest,
        /// The id that the client asked for. 0 if the server chose the id in `grant`.
        requested_id: i64,
    },
    /// A client's revocation. An expiry is never checked.
    LeaseRevoke(LeaseRevokeRequest),
}

/// Calls `visitor` on the operations of both branches of a transaction, in order, descending into nested transactions.
/// Sets `conditional` if any transaction has compares. Plugins and apply number a request's deletes in this order.
pub fn visit_operations<'a>(
    request: &'a TxnRequest,
    conditional: &mut bool,
    visitor: &mut impl FnMut(&'a request_op::Request),
) {
    *conditional |= !request.compare.is_empty();
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(request_op::Request::RequestTxn(txn)) => visit_operations(txn, conditional, visitor),
            Some(other) => visitor(other),
            None => {}
        }
    }
}

/// A well-formed write for which there is space.
pub struct CheckedWrite {
    command: Command,
    cost_bytes: u64,
}

impl Admitted {
    /// Sets the user who requests the command. The default is anonymous.
    pub fn with_author(mut self, author: Author) -> Self {
        self.1.author = author;
        self
    }

    /// Marks a NOSPACE alarm as raised by this quota.
    pub fn with_reached_quota(mut self, quota_bytes: u64) -> Self {
        self.1.reached_quota_bytes = Some(quota_bytes);
        self
    }

    /// Sets the cluster's feature level, which selects the encoding. The default is 0.
    pub fn at_level(mut self, level: Level) -> Self {
        self.1.level = level;
        self
    }

    pub fn request_bytes(&self) -> usize {
        self.0.encoded_len()
    }

    /// The name of the command in metrics.
    pub fn name(&self) -> &'static str {
        self.0.name()
    }

    /// Encodes the Raft entry. The proposer recognises it by `request_id`.
    pub fn into_entry(self, request_id: u64) -> (EntryKind, Bytes) {
        (self.0.kind(), self.0.encode(request_id, self.1))
    }
}

/// This member's request limits, from its flags.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    pub request_bytes_max: usize,
    pub txn_operations_max: usize,
    /// The backend quota, unless a cluster-wide one is set. `None` when the quota is off.
    pub quota_bytes: Option<u64>,
}

/// The admission checks that every request passes.
#[derive(Clone)]
pub struct Admitter {
    limits: RequestLimits,
    disk_usage: DiskUsage,
    free_space: FreeSpace,
    epoch: PolicyEpoch,
    quota: Quota,
}

impl Admitter {
    pub fn new(limits: RequestLimits, disk_usage: DiskUsage, free_space: FreeSpace, registry: &PluginRegistry) -> Self {
        Self { limits, disk_usage, free_space, epoch: registry.epoch(), quota: registry.quota().clone() }
    }

    /// Checks the space for a write, then validates it. See [`Admitter::read_only_txn`] for a transaction that only
    /// reads.
    ///
    /// # Errors
    /// `NoSpace` if the store would exceed its quota, `DiskFull` if its disk is nearly full, or else the validation
    /// error.
    pub fn check(&self, write: WriteRequest) -> Result<CheckedWrite, Refusal> {
        let cost_bytes = match &write {
            WriteRequest::Put(put) => space::put_cost(put),
            WriteRequest::DeleteRange(_) | WriteRequest::LeaseRevoke(_) => 0,
            WriteRequest::Txn(txn) => space::txn_cost(txn),
            WriteRequest::LeaseGrant { .. } => space::LEASE_COST,
        };
        self.check_space(cost_bytes)?;
        let command = match write {
            WriteRequest::Put(put) => {
                validation::check_put(&put)?;
                Command::Put(put)
            }
            WriteRequest::DeleteRange(delete) => {
                validation::check_delete(&delete)?;
                Command::DeleteRange(delete)
            }
            WriteRequest::Txn(txn) => {
                validation::check_txn(&txn, self.limits.txn_operations_max)?;
                Command::Txn(txn)
            }
            WriteRequest::LeaseGrant { grant, .. } => {
                assert!(grant.id != 0, "the service chooses an id for a grant that names none");
                if grant.ttl > TTL_SECONDS_MAX {
                    return Err(Refusal::LeaseTtlTooLarge);
                }
                Command::LeaseGrant(grant)
            }
            WriteRequest::LeaseRevoke(revoke) => Command::LeaseRevoke(revoke),
        };
        self.check_size(&command)?;
        Ok(CheckedWrite { command, cost_bytes })
    }

    /// A stamp with the current policy epoch and an empty read set. Take it before calling plugins, so that a policy
    /// change during the call forces another check.
    pub fn stamp(&self) -> AdmissionStamp {
        AdmissionStamp { epoch: self.epoch.get(), ..AdmissionStamp::default() }
    }

    /// Admits a write that the plugins allowed. Its cost is counted here, once, however often the check was retried.
    ///
    /// # Errors
    /// Returns `NoSpace` or `DiskFull`.
    pub fn admit(&self, checked: CheckedWrite, stamp: AdmissionStamp) -> Result<Admitted, Refusal> {
        let CheckedWrite { command, cost_bytes } = checked;
        // Other writes may have taken the space meanwhile: plugin calls can take seconds.
        self.check_space(cost_bytes)?;
        self.free_space.reserve(cost_bytes);
        Ok(Admitted(command, stamp))
    }

    /// Checks and admits a write without calling plugins.
    #[cfg(any(test, feature = "testing"))]
    pub fn admit_without_plugins(&self, write: WriteRequest) -> Result<Admitted, Refusal> {
        self.admit(self.check(write)?, self.stamp())
    }

    /// Checks and admits a delete without calling plugins.
    #[cfg(any(test, feature = "testing"))]
    pub fn delete_range(&self, request: DeleteRangeRequest) -> Result<Admitted, Refusal> {
        self.admit_without_plugins(WriteRequest::DeleteRange(request))
    }

    /// Validates a read-only transaction, which is never proposed.
    pub fn read_only_txn(&self, request: &TxnRequest) -> Result<(), Refusal> {
        validation::check_txn(request, self.limits.txn_operations_max)
    }

    /// Decodes a transaction from the wire. Refuses one that nests deeper than the operations limit allows, without
    /// decoding it.
    pub fn decode_txn(&self, bytes: Bytes) -> Result<TxnRequest, Refusal> {
        // Each level needs at least one operation to hold the next level.
        let operations_max = self.limits.txn_operations_max;
        let depth_max = (operations_max + 1).min(command::TXN_DEPTH_MAX);
        if command::is_txn_too_large(&bytes, depth_max, operations_max) {
            return Err(Refusal::TooManyOperations);
        }
        let decoded = command::decode_txn(bytes.clone()).or_else(|error| {
            let repaired = kuorum_proto::mended::<TxnRequest>(&bytes).ok_or(error)?;
            command::decode_txn(repaired)
        });
        decoded.map_err(|error| Refusal::Internal(error.to_string()))
    }

    pub fn compact(&self, request: CompactionRequest) -> Result<Admitted, Refusal> {
        self.admit_plain(Command::Compact(request))
    }

    pub fn lease_revoke(&self, request: LeaseRevokeRequest) -> Result<Admitted, Refusal> {
        self.admit_plain(Command::LeaseRevoke(request))
    }

    /// Makes checkpoints of leases. The leader makes them itself, so there is nothing to check.
    pub fn lease_checkpoints(remaining: Vec<(LeaseId, i64)>) -> Admitted {
        let checkpoint = |(id, remaining_ttl): (LeaseId, i64)| LeaseCheckpoint { id: id.0, remaining_ttl };
        let checkpoints = remaining.into_iter().map(checkpoint).collect();
        Admitted(Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }), AdmissionStamp::default())
    }

    /// Clears the checkpoints of leases that are about to be renewed.
    pub fn clear_checkpoints(ids: impl IntoIterator<Item = LeaseId>) -> Admitted {
        Self::lease_checkpoints(ids.into_iter().map(|id| (id, 0)).collect())
    }

    /// Checks an alarm request. Refuses an unknown action, which crashes etcd 3.7.
    pub fn alarm(&self, request: AlarmRequest) -> Result<Admitted, Refusal> {
        validation::check_alarm(&request)?;
        self.admit_plain(Command::Alarm(request))
    }

    /// Admits an RBAC change or a login. Apply validates it against the users and roles as of its entry.
    pub fn auth_change(&self, change: auth::change::AuthChange) -> Result<Admitted, Refusal> {
        self.admit_plain(Command::Auth(Box::new(change)))
    }

    /// Admits a plugin change, which no plugin checks. Apply validates it against the plugins as of its entry. `note`
    /// names the operator who requests it, and is `None` if a member does.
    ///
    /// # Errors
    /// Returns `NoSpace` when a chunk of a large component would make the store exceed its quota.
    pub fn plugin(&self, change: plugin_command::Change, note: Option<PluginChange>) -> Result<Admitted, Refusal> {
        if let plugin_command::Change::Chunk(chunk) = &change {
            let cost_bytes = chunk.data.len() as u64;
            if !plugins::is_small(chunk.component_bytes) {
                self.check_space(cost_bytes)?;
            }
            self.free_space.reserve(cost_bytes);
        }
        // Changes of plugins have their own bounds. --max-request-bytes is for clients' keys and values.
        let command = PluginCommand { change: Some(change), note };
        Ok(Admitted(Command::Plugin(Box::new(command)), AdmissionStamp::default()))
    }

    /// Admits a plugin's state. It is small, and a quota plugin needs it most when the store is full.
    pub fn plugin_state(set_state: PluginSetState) -> Admitted {
        let command = PluginCommand { change: Some(plugin_command::Change::SetState(set_state)), note: None };
        Admitted(Command::Plugin(Box::new(command)), AdmissionStamp::default())
    }

    /// Admits a timeline mark. The leader makes it itself, so there is nothing to check.
    pub fn timeline_mark(mark: TimelineMark) -> Admitted {
        Admitted(Command::Mark(mark), AdmissionStamp::default())
    }

    /// Admits a quota change. No plugin checks it, and it adds almost nothing to the store. Apply validates it.
    pub fn quota(change: quota_command::Change) -> Admitted {
        Admitted(Command::Quota(Box::new(QuotaCommand { change: Some(change) })), AdmissionStamp::default())
    }

    /// Admits the leader's record of notices. It must pass on a full store, which they may be about.
    pub fn outbox(outbox: NoticeOutbox) -> Admitted {
        Admitted(Command::Outbox(Box::new(outbox)), AdmissionStamp::default())
    }

    /// Admits a change of the catalog of backups. A member makes it itself, so there is nothing to check.
    pub fn catalog(command: BackupCatalogCommand) -> Admitted {
        Admitted(Command::Catalog(Box::new(command)), AdmissionStamp::default())
    }

    /// Admits a membership change. Apply validates it against the members as of its entry. The caller must validate its
    /// URLs.
    pub fn membership(change: MemberChange) -> Admitted {
        Admitted(Command::Membership(change), AdmissionStamp::default())
    }

    /// Admits a change of the cluster version or of the downgrade target. The caller must validate it.
    pub fn version(change: VersionChange) -> Admitted {
        Admitted(Command::Version(change), AdmissionStamp::default())
    }

    /// Admits a higher feature level, for which these members have raised their fences. Apply checks that there is no
    /// other.
    pub fn level(level: Level, confirmed: impl IntoIterator<Item = MemberId>) -> Admitted {
        let command = LevelCommand { level: level.0, confirmed: confirmed.into_iter().map(|id| id.0).collect() };
        Admitted(Command::Level(Box::new(command)), AdmissionStamp::default())
    }

    /// Admits the attributes that a member publishes at startup. They come from no client, so there is nothing to
    /// check.
    pub fn member_attributes(request: ClusterMemberAttrSetRequest) -> Admitted {
        Admitted(Command::MemberAttributes(request), AdmissionStamp::default())
    }

    /// Checks a read and turns it into a query for the store.
    pub fn range(&self, request: RangeRequest) -> Result<RangeQuery, Refusal> {
        validation::range_query(request)
    }

    /// The last known size of the store as the quota counts it, and the quota, in bytes. A quota of 0 means none.
    pub fn space(&self) -> (u64, u64) {
        (self.disk_usage.counted_bytes(), self.quota_bytes().unwrap_or(0))
    }

    /// Replaces the last known size of the store.
    pub fn set_store_sizes(&self, sizes: StoreSizes) {
        self.disk_usage.set_store_sizes(sizes);
    }

    /// The size of the store past which writes are refused. `None` when the quota is off.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.quota.effective_bytes(self.limits.quota_bytes)
    }

    /// The quota from this member's flag, which applies while no cluster-wide one is set. `None` when it is off.
    pub fn flag_quota_bytes(&self) -> Option<u64> {
        self.limits.quota_bytes
    }

    /// The last known free space of the store's disk, in bytes.
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk_usage.disk_free_bytes()
    }

    /// Like [`Admitter::disk_free_bytes`], with the ballast.
    pub fn disk_unused_bytes(&self) -> u64 {
        self.disk_usage.disk_unused_bytes()
    }

    /// Whether the WAL can take an alarm entry at all.
    pub fn can_raise_alarms(&self) -> bool {
        !self.free_space.is_wal_blocked()
    }

    pub fn free_space(&self) -> &FreeSpace {
        &self.free_space
    }

    /// Whether this member's disk lacks space for the largest ordinary write.
    pub fn is_disk_full(&self) -> bool {
        !self.free_space.has_space_for(space::ORDINARY_WRITE_BYTES_MAX.min(self.limits.request_bytes_max as u64))
    }

    /// Whether this member's disk is full, or would soon be again. The alarm for low disks lasts while it is.
    pub fn is_disk_low(&self) -> bool {
        self.free_space.is_low()
    }

    /// Whether this member's store has reached the quota.
    pub fn is_over_quota(&self) -> bool {
        self.quota_bytes().is_some_and(|quota| self.disk_usage.counted_bytes() >= quota)
    }

    /// Whether to query the other members' free space now. True once per disk measurement.
    pub fn may_query_peers(&self) -> bool {
        self.free_space.may_query_peers()
    }

    fn check_space(&self, cost_bytes: u64) -> Result<(), Refusal> {
        if cost_bytes == 0 {
            return Ok(());
        }
        // The quota comes first. Its alarm must outlast that of a low disk.
        match self.quota_bytes() {
            Some(quota) if self.disk_usage.counted_bytes() + cost_bytes >= quota => Err(Refusal::NoSpace),
            _ if !self.free_space.fits(cost_bytes) => Err(Refusal::DiskFull),
            _ => Ok(()),
        }
    }

    /// Admits a command that no plugin checks and that adds nothing to the store.
    fn admit_plain(&self, command: Command) -> Result<Admitted, Refusal> {
        self.check_size(&command)?;
        Ok(Admitted(command, AdmissionStamp::default()))
    }

    fn check_size(&self, command: &Command) -> Result<(), Refusal> {
        if command.encoded_len() > self.limits.request_bytes_max { Err(Refusal::RequestTooLarge) } else { Ok(()) }
    }
}

impl Command {
    /// The size of the request in the entry. This is close to etcd's measure, because the entry's own framing takes
    /// only a few bytes.
    fn encoded_len(&self) -> usize {
        match self {
            Self::Put(request) => request.encoded_len(),
            Self::DeleteRange(request) => request.encoded_len(),
            Self::Txn(request) => request.encoded_len(),
            Self::Compact(request) => request.encoded_len(),
            Self::LeaseGrant(request) => request.encoded_len(),
            Self::LeaseRevoke(request) => request.encoded_len(),
            Self::LeaseCheckpoint(request) => request.encoded_len(),
            Self::Alarm(request) => request.encoded_len(),
            Self::MemberAttributes(request) => request.encoded_len(),
            Self::Version(change) => size_of_val(change),
            Self::Auth(change) => change.encoded_len(),
            Self::Plugin(change) => change.encoded_len(),
            Self::Mark(mark) => mark.encoded_len(),
            Self::Quota(change) => change.encoded_len(),
            Self::Catalog(change) => change.encoded_len(),
            Self::Outbox(outbox) => outbox.encoded_len(),
            Self::Level(change) => change.encoded_len(),
            Self::Membership(change) => change.encode(0).len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retried_put_reserves_its_space_once() {
        let limits = RequestLimits { request_bytes_max: 1 << 20, txn_operations_max: 128, quota_bytes: None };
        let free_space = space::FreeSpace::default();
        free_space.update(20_000, 0);
        let admitter = Admitter::new(limits, space::DiskUsage::default(), free_space, &PluginRegistry::default());
        let put = PutRequest { key: "k".into(), value: vec![0; 4_000].into(), ..PutRequest::default() };
        let put = WriteRequest::Put(put);
        for _ in 0..100 {
            assert!(admitter.check(put.clone()).is_ok(), "a check alone reserves no space");
        }
        assert!(admitter.admit_without_plugins(put.clone()).is_ok());
        // Three times the cost of two puts is more than the free space.
        assert_eq!(admitter.check(put).err(), Some(Refusal::DiskFull));
    }

    #[test]
    fn a_disk_stays_low_for_a_while_after_it_takes_writes_again() {
        const RESERVE_BYTES: u64 = 192 << 20;
        let limits = RequestLimits { request_bytes_max: 3 << 19, txn_operations_max: 128, quota_bytes: None };
        let free_space = FreeSpace::default();
        let admitter = Admitter::new(limits, DiskUsage::default(), free_space.clone(), &PluginRegistry::default());
        let state = |spare_mib: u64| {
            free_space.update(RESERVE_BYTES + (spare_mib << 20), RESERVE_BYTES);
            // A burst of writes is slowed down, and raises no alarm.
            free_space.reserve(1 << 30);
            (admitter.is_disk_full(), admitter.is_disk_low())
        };
        assert_eq!([4, 5, 23, 24].map(state), [(true, true), (false, true), (false, true), (false, false)]);
    }

    #[test]
    fn garbage_does_not_stop_writes_below_nine_tenths_of_the_quota() {
        let limits = RequestLimits { request_bytes_max: 1 << 20, txn_operations_max: 128, quota_bytes: Some(10_000) };
        let sizes = space::DiskUsage::default();
        let admitter = Admitter::new(limits, sizes.clone(), space::FreeSpace::default(), &PluginRegistry::default());
        let put = WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        sizes.set_store_sizes(StoreSizes { allocated_bytes: 10_000, in_use_bytes: 9_500, kept_delete_bytes: 0 });
        assert_eq!(admitter.check(put.clone()).err(), Some(Refusal::NoSpace));
        sizes.set_store_sizes(StoreSizes { allocated_bytes: 12_000, in_use_bytes: 9_000, kept_delete_bytes: 0 });
        assert!(admitter.check(put).is_ok());
    }
}
