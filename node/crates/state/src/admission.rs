//! Admission checks. A request that is malformed, too large or over quota is never proposed.
//!
//! Only an [`Admitted`] command can be proposed, and only this module makes one, so the type proves the checks. Their order is
//! etcd's: space, then validity, then size. A write that admission plugins must check waits in between as [`Checked`], and is
//! admitted with a [`Judgement`]. This module refuses everything that could make apply fail. Apply repeats the checks, because
//! entries proposed by other members have not passed through here.

pub mod permission;
pub mod shape;
pub mod space;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, ReadSetEntry, TxnRequest,
};
use kuorum_proto::kuorum::v1::{
    PluginChange, PluginCommand, QuotaCommand, TimelineMark, plugin_command, quota_command,
};
use kuorum_proto::membershippb::ClusterMemberAttrSetRequest;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_wal::EntryKind;
use prost::Message;

use crate::auth::{self, Author};
use crate::cluster::{Change, VersionChange};
use crate::command::{self, Command, Judgement};
use crate::lease::{LeaseId, TTL_SECONDS_MAX};
use crate::policy::epoch::Epoch;
use crate::policy::plugins::Registry;
use crate::policy::quota::Quota;
use crate::refusal::Refusal;

/// The largest ordinary write: etcd's default request limit.
const USUAL_BYTES_MAX: usize = 3 << 19;

/// A command that passed every check, with its admission stamp.
pub struct Admitted(Command, Judgement);

/// The keys that plugins read during an admission check, with their mod revisions.
pub type ReadSet = Vec<ReadSetEntry>;

/// A write that admission plugins check.
#[derive(Clone, Debug)]
pub enum Write {
    Put(PutRequest),
    Txn(TxnRequest),
    LeaseGrant {
        grant: LeaseGrantRequest,
        /// The id that the client asked for. 0 if the server chose the id in `grant`.
        asked_id: i64,
    },
}

/// A well-formed write for which there is space.
pub struct Checked {
    command: Command,
    cost_bytes: u64,
}

impl Admitted {
    /// Sets the user who requests the command. The default is anonymous.
    pub fn by(mut self, author: Author) -> Admitted {
        self.1.author = author;
        self
    }

    /// The size of the request that was admitted.
    pub fn request_bytes(&self) -> usize {
        self.0.encoded_len()
    }

    /// The name of the command in metrics.
    pub fn name(&self) -> &'static str {
        self.0.name()
    }

    /// Encodes the Raft entry. `number` is the request id, by which the proposer recognises it.
    pub fn into_entry(self, number: u64) -> (EntryKind, Bytes) {
        (self.0.kind(), self.0.encode(number, self.1))
    }
}

/// This member's request limits, from its flags.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub request_bytes_max: usize,
    pub txn_operations_max: usize,
    /// The backend quota, unless a cluster-wide one is set. `None` when the quota is off.
    pub quota_bytes: Option<u64>,
}

/// The admission checks that every request passes.
#[derive(Clone)]
pub struct Gate {
    limits: Limits,
    sizes: space::Sizes,
    room: space::Room,
    epoch: Epoch,
    quota: Quota,
}

impl Gate {
    pub fn new(limits: Limits, sizes: space::Sizes, room: space::Room, registry: &Registry) -> Gate {
        Gate { limits, sizes, room, epoch: registry.epoch(), quota: registry.quota().clone() }
    }

    /// Checks the space for a write, then validates it. See [`Gate::read_only_txn`] for a transaction that only reads.
    ///
    /// # Errors
    /// `NoSpace` if the store would exceed its quota, `DiskFull` if its disk is nearly full, or else the validation error.
    pub fn check(&self, write: Write) -> Result<Checked, Refusal> {
        let cost_bytes = match &write {
            Write::Put(put) => space::put_cost(put),
            Write::Txn(txn) => space::txn_cost(txn),
            Write::LeaseGrant { .. } => space::LEASE_COST,
        };
        self.check_space(cost_bytes)?;
        let command = match write {
            Write::Put(put) => {
                shape::check_put(&put)?;
                Command::Put(put)
            }
            Write::Txn(txn) => {
                shape::check_txn(&txn, self.limits.txn_operations_max)?;
                Command::Txn(txn)
            }
            Write::LeaseGrant { grant, .. } => {
                assert!(grant.id != 0, "the service chooses an id for a grant that names none");
                if grant.ttl > TTL_SECONDS_MAX {
                    return Err(Refusal::LeaseTtlTooLarge);
                }
                Command::LeaseGrant(grant)
            }
        };
        self.check_size(&command)?;
        Ok(Checked { command, cost_bytes })
    }

    /// A stamp with the current policy epoch and an empty read set. Take it before calling plugins, so that a policy change
    /// during the call forces another check.
    pub fn judgement(&self) -> Judgement {
        Judgement { epoch: self.epoch.get(), ..Judgement::default() }
    }

    /// Admits a write that the plugins allowed. Its cost is counted here, once, however often the check was retried.
    ///
    /// # Errors
    /// Returns `NoSpace` or `DiskFull`.
    pub fn admit(&self, checked: Checked, judgement: Judgement) -> Result<Admitted, Refusal> {
        let Checked { command, cost_bytes } = checked;
        // Other writes may have taken the space meanwhile: plugin calls can take seconds.
        self.check_space(cost_bytes)?;
        self.room.take(cost_bytes);
        Ok(Admitted(command, judgement))
    }

    /// Checks and admits a write without calling plugins.
    #[cfg(any(test, feature = "testing"))]
    pub fn admit_unasked(&self, write: Write) -> Result<Admitted, Refusal> {
        self.admit(self.check(write)?, self.judgement())
    }

    pub fn delete_range(&self, request: DeleteRangeRequest) -> Result<Admitted, Refusal> {
        shape::check_delete(&request)?;
        self.plain(Command::DeleteRange(request))
    }

    /// Validates a read-only transaction, which is never proposed.
    pub fn read_only_txn(&self, request: &TxnRequest) -> Result<(), Refusal> {
        shape::check_txn(request, self.limits.txn_operations_max)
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
            let mended = kuorum_proto::mended::<TxnRequest>(&bytes).ok_or(error)?;
            command::decode_txn(mended)
        });
        decoded.map_err(|error| Refusal::Internal(error.to_string()))
    }

    pub fn compact(&self, request: CompactionRequest) -> Result<Admitted, Refusal> {
        self.plain(Command::Compact(request))
    }

    pub fn lease_revoke(&self, request: LeaseRevokeRequest) -> Result<Admitted, Refusal> {
        self.plain(Command::LeaseRevoke(request))
    }

    /// Makes checkpoints of leases. The leader makes them itself, so there is nothing to check.
    pub fn lease_checkpoints(remaining: Vec<(LeaseId, i64)>) -> Admitted {
        let checkpoint = |(id, remaining_ttl): (LeaseId, i64)| LeaseCheckpoint { id: id.0, remaining_ttl };
        let checkpoints = remaining.into_iter().map(checkpoint).collect();
        Admitted(Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }), Judgement::default())
    }

    /// Clears the checkpoints of leases that are about to be renewed.
    pub fn leases_renewed(ids: impl IntoIterator<Item = LeaseId>) -> Admitted {
        Gate::lease_checkpoints(ids.into_iter().map(|id| (id, 0)).collect())
    }

    /// Checks an alarm request. Refuses an unknown action, which crashes etcd 3.7.
    pub fn alarm(&self, request: AlarmRequest) -> Result<Admitted, Refusal> {
        shape::check_alarm(&request)?;
        self.plain(Command::Alarm(request))
    }

    /// Admits an RBAC change or a login. Apply validates it against the users and roles as of its entry.
    pub fn users(&self, change: auth::change::Change) -> Result<Admitted, Refusal> {
        self.plain(Command::Auth(Box::new(change)))
    }

    /// Admits a plugin change, which no plugin checks. Apply validates it against the plugins as of its entry. `note` names the
    /// operator who requests it, and is `None` if a member does.
    ///
    /// # Errors
    /// Returns `NoSpace` when a chunk of a component would make the store exceed its quota.
    pub fn plugin(&self, change: plugin_command::Change, note: Option<PluginChange>) -> Result<Admitted, Refusal> {
        if let plugin_command::Change::Chunk(chunk) = &change {
            let cost_bytes = chunk.data.len() as u64;
            self.check_space(cost_bytes)?;
            self.room.take(cost_bytes);
        }
        // Changes of plugins have their own bounds. --max-request-bytes is for clients' keys and values.
        let command = PluginCommand { change: Some(change), note };
        Ok(Admitted(Command::Plugin(Box::new(command)), Judgement::default()))
    }

    /// Admits a timeline mark. The leader makes it itself, so there is nothing to check.
    pub fn mark(mark: TimelineMark) -> Admitted {
        Admitted(Command::Mark(mark), Judgement::default())
    }

    /// Admits a quota change. No plugin checks it, and it adds almost nothing to the store. Apply validates it.
    pub fn quota(change: quota_command::Change) -> Admitted {
        Admitted(Command::Quota(Box::new(QuotaCommand { change: Some(change) })), Judgement::default())
    }

    /// Admits a membership change. Apply validates it against the members as of its entry. The caller must validate its URLs.
    pub fn membership(change: Change) -> Admitted {
        Admitted(Command::Membership(change), Judgement::default())
    }

    /// Admits a change of the cluster version or of the downgrade target. The caller must validate it.
    pub fn version(change: VersionChange) -> Admitted {
        Admitted(Command::Version(change), Judgement::default())
    }

    /// Admits the attributes that a member publishes at startup. They come from no client, so there is nothing to check.
    pub fn member_attributes(request: ClusterMemberAttrSetRequest) -> Admitted {
        Admitted(Command::MemberAttributes(request), Judgement::default())
    }

    /// Checks a read and turns it into a query for the store.
    pub fn range(&self, request: RangeRequest) -> Result<RangeQuery, Refusal> {
        shape::range_query(request)
    }

    /// The last known size of the store and its quota, in bytes. A quota of 0 means none.
    pub fn space(&self) -> (u64, u64) {
        (self.sizes.allocated_bytes(), self.quota_bytes().unwrap_or(0))
    }

    /// The size of the store past which writes are refused. `None` when the quota is off.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.quota.size_bytes().or(self.limits.quota_bytes)
    }

    /// The last known free space of the store's disk, in bytes.
    pub fn disk_free_bytes(&self) -> u64 {
        self.sizes.disk_free_bytes()
    }

    /// Whether the WAL can take an alarm entry at all.
    pub fn can_raise_alarms(&self) -> bool {
        !self.room.log_waits()
    }

    /// Whether this member's disk lacks space for the largest ordinary write.
    pub fn lacks_room(&self) -> bool {
        !self.room.fits(self.limits.request_bytes_max.min(USUAL_BYTES_MAX) as u64)
    }

    /// Whether this member's store has reached the quota.
    pub fn is_over_quota(&self) -> bool {
        self.quota_bytes().is_some_and(|quota| self.sizes.allocated_bytes() >= quota)
    }

    /// Whether to query the other members' free space now. True once per disk measurement.
    pub fn may_ask_for_room(&self) -> bool {
        self.room.may_ask()
    }

    fn check_space(&self, cost_bytes: u64) -> Result<(), Refusal> {
        if cost_bytes == 0 {
            return Ok(());
        }
        if !self.room.fits(cost_bytes) {
            return Err(Refusal::DiskFull);
        }
        match self.quota_bytes() {
            Some(quota) if self.sizes.allocated_bytes() + cost_bytes >= quota => Err(Refusal::NoSpace),
            _ => Ok(()),
        }
    }

    /// Admits a command that no plugin checks and that adds nothing to the store.
    fn plain(&self, command: Command) -> Result<Admitted, Refusal> {
        self.check_size(&command)?;
        Ok(Admitted(command, Judgement::default()))
    }

    fn check_size(&self, command: &Command) -> Result<(), Refusal> {
        match command.encoded_len() > self.limits.request_bytes_max {
            true => Err(Refusal::RequestTooLarge),
            false => Ok(()),
        }
    }
}

impl Command {
    /// The size of the request in the entry. This is close to etcd's measure, because the entry's own framing takes
    /// only a few bytes.
    fn encoded_len(&self) -> usize {
        match self {
            Command::Put(request) => request.encoded_len(),
            Command::DeleteRange(request) => request.encoded_len(),
            Command::Txn(request) => request.encoded_len(),
            Command::Compact(request) => request.encoded_len(),
            Command::LeaseGrant(request) => request.encoded_len(),
            Command::LeaseRevoke(request) => request.encoded_len(),
            Command::LeaseCheckpoint(request) => request.encoded_len(),
            Command::Alarm(request) => request.encoded_len(),
            Command::MemberAttributes(request) => request.encoded_len(),
            Command::Version(change) => size_of_val(change),
            Command::Auth(change) => change.encoded_len(),
            Command::Plugin(change) => change.encoded_len(),
            Command::Mark(mark) => mark.encoded_len(),
            Command::Quota(change) => change.encoded_len(),
            Command::Membership(change) => change.encode(0).len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_that_is_judged_again_and_again_takes_its_room_once() {
        let limits = Limits { request_bytes_max: 1 << 20, txn_operations_max: 128, quota_bytes: None };
        let room = space::Room::default();
        room.look(20_000, 0);
        let gate = Gate::new(limits, space::Sizes::default(), room, &Registry::default());
        let put = PutRequest { key: "k".into(), value: vec![0; 4_000].into(), ..PutRequest::default() };
        let put = Write::Put(put);
        for _ in 0..100 {
            assert!(gate.check(put.clone()).is_ok(), "a check alone reserves no space");
        }
        assert!(gate.admit_unasked(put.clone()).is_ok());
        // Three times the cost of two puts is more than the free space.
        assert_eq!(gate.check(put).err(), Some(Refusal::DiskFull));
    }

    #[test]
    fn what_a_defragmentation_frees_can_be_written_at_once() {
        let limits = Limits { request_bytes_max: 1 << 20, txn_operations_max: 128, quota_bytes: Some(10_000) };
        let sizes = space::Sizes::default();
        let gate = Gate::new(limits, sizes.clone(), space::Room::default(), &Registry::default());
        let put = Write::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        sizes.set_allocated_bytes(10_000);
        assert_eq!(gate.check(put.clone()).err(), Some(Refusal::NoSpace));
        sizes.set_superfluous_bytes(5_000);
        assert!(gate.check(put).is_ok());
    }
}
