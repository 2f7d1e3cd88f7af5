//! The commands in log entries, encoded as etcd's `InternalRaftRequest`.
//!
//! The field numbers are etcd's, so that etcd's tools can read our log. Kuorum's additions (policy epoch, read set,
//! plugin, quota and level changes, timeline marks) use numbers from 2000 up in the request header. Decoding never
//! trusts its input. Nested transactions are the one recursive part of the interface, so this module decodes them with
//! a bound of its own.

pub mod envelope;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod tags;

use std::fmt;

use bytes::{Buf, Bytes};
use kuorum_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, ReadSetEntry, RequestHeader, RequestOp,
    TxnRequest, request_op,
};
use kuorum_proto::kuorum::v1::{
    BackupCatalogCommand, DeleteBound, LeaseTtl, LevelCommand, NoticeOutbox, PluginCommand, QuotaCommand, TimelineMark,
};
use kuorum_proto::membershippb::{ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use kuorum_wal::EntryKind;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, check_wire_type, decode_key, decode_varint, skip_field};

use self::tags::{op_tag, request_tag, txn_tag};
use crate::auth::{self, Author};
use crate::cluster::{Feature, Level, MemberChange, VersionChange};

/// How deep transactions may nest on the wire. The default `max-txn-ops` admits far less, because each level costs at
/// least one operation. A stack of [`TXN_STACK_BYTES`] holds far more.
pub(crate) const TXN_DEPTH_MAX: usize = 1_024;
/// The stack of every thread that decodes, checks, applies or answers transactions, because all of that recurses. The
/// deepest transaction needed between 4 and 6 MiB in a build without optimisation, and a thread gets only 2 MiB by
/// default. Only the touched part takes memory.
pub const TXN_STACK_BYTES: usize = 16 << 20;

/// The first byte of an entry with a request id, which is field 1 of `InternalRaftRequest`, a varint. prost writes
/// fields in the order of their numbers.
const ID_KEY: u8 = 1 << 3;
/// The "cluster version" that an entry sets whose command is in the header. The WAL reader of etcd's robustness tests
/// panics at an entry without a request, and skips this one. Builds of level 0 can't parse it, so they refuse a backup
/// that has it.
const PLACEHOLDER: &str = "kuorum";

/// The state on which a command's admission depends. Apply refuses the command if any of it has changed.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct AdmissionStamp {
    /// The policy epoch. 0 if no policy was ever active, and for commands that no plugin checks.
    pub epoch: u64,
    /// The keys that plugins read, with their mod revisions at that time.
    pub read_set: Vec<ReadSetEntry>,
    /// The most that plugins let the command's deletes remove. Empty below feature level 2.
    pub delete_bounds: Vec<DeleteBound>,
    /// For a client's lease revocation: the [digest](crate::lease::keys_digest) of the keys that plugins saw, or 0 for
    /// any keys.
    pub lease_keys: Option<u64>,
    /// The leases that plugins asked about. Empty below feature level 7.
    pub lease_ttls: Vec<LeaseTtl>,
    /// For a NOSPACE alarm: the quota that the member has reached. Not logged below feature level 9.
    pub reached_quota_bytes: Option<u64>,
    /// The requesting user.
    pub author: Author,
    /// The cluster's feature level at the proposer. It selects the encoding, and is not logged.
    pub level: Level,
}

#[cfg(test)]
impl AdmissionStamp {
    /// A stamp with this epoch and an empty read set.
    pub(crate) fn with_epoch(epoch: u64) -> Self {
        Self { epoch, ..Self::default() }
    }
}

/// A change to the replicated state.
#[derive(Clone, PartialEq, Debug)]
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    LeaseCheckpoint(LeaseCheckpointRequest),
    Alarm(AlarmRequest),
    /// Publishes a member's name and client URLs. Each member proposes it at startup.
    MemberAttributes(ClusterMemberAttrSetRequest),
    /// Sets the cluster version or the downgrade target.
    Version(VersionChange),
    /// An RBAC change or a login. It is rare, and boxed like the next variant.
    Auth(Box<auth::change::AuthChange>),
    /// A change of the plugins. It is rare, and boxed so that the other variants stay small.
    Plugin(Box<PluginCommand>),
    /// A timeline mark: the leader's record of which revision was current at which time.
    Mark(TimelineMark),
    /// A quota change, or a quota plugin's decision. Boxed like plugin changes.
    Quota(Box<QuotaCommand>),
    /// A change of the backups that should exist.
    Catalog(Box<BackupCatalogCommand>),
    Outbox(Box<NoticeOutbox>),
    /// Raises the feature level.
    Level(Box<LevelCommand>),
    /// A membership change. Its entry is a ConfChange, because Raft must see it.
    Membership(MemberChange),
}

/// The reason why an entry's bytes are no command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DecodeError {
    /// The bytes are no protobuf message of the expected shape. Every build refuses the entry alike.
    Malformed(String),
    /// A read, or a request of the v2 API. etcd logs those, and they change nothing here.
    EtcdOnly,
    /// This build does not know the command, or a part of it. A newer one may apply it, so the member must stop.
    Unknown,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(what) => write!(f, "malformed command: {what}"),
            Self::EtcdOnly => write!(f, "a request that only etcd logs"),
            Self::Unknown => write!(f, "a command this version does not know"),
        }
    }
}

impl std::error::Error for DecodeError {}

impl From<prost::DecodeError> for DecodeError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl Command {
    /// Encodes the Raft entry. The proposer recognises it by `request_id`. 0 for none.
    pub fn encode(self, request_id: u64, stamp: AdmissionStamp) -> Bytes {
        let level = stamp.level;
        let mut header = RequestHeader {
            username: stamp.author.user,
            auth_revision: stamp.author.revision,
            policy_epoch: stamp.epoch,
            read_set: stamp.read_set,
            delete_bounds: stamp.delete_bounds,
            lease_keys: stamp.lease_keys,
            lease_ttls: stamp.lease_ttls,
            reached_quota_bytes: stamp.reached_quota_bytes.filter(|_| level.require(Feature::QuotaAlarms).is_ok()),
            ..RequestHeader::default()
        };
        let mut request = InternalRaftRequest { id: request_id, ..InternalRaftRequest::default() };
        let has_placeholder = match self {
            Self::Plugin(_) | Self::Mark(_) | Self::Quota(_) => level.require(Feature::PlaceholderRequest).is_ok(),
            // A build of level 0 gets this entry only if it is refused, and skips it.
            Self::Level(_) | Self::Catalog(_) | Self::Outbox(_) => true,
            _ => false,
        };
        if has_placeholder {
            request.cluster_version_set = Some(Box::new(ClusterVersionSetRequest { ver: PLACEHOLDER.to_owned() }));
        }
        match self {
            Self::Put(put) => request.put = Some(put),
            Self::DeleteRange(delete) => request.delete_range = Some(delete),
            Self::Txn(txn) => request.txn = Some(txn),
            Self::Compact(compaction) => request.compaction = Some(compaction),
            Self::LeaseGrant(grant) => request.lease_grant = Some(grant),
            Self::LeaseRevoke(revoke) => request.lease_revoke = Some(revoke),
            Self::LeaseCheckpoint(checkpoint) => request.lease_checkpoint = Some(checkpoint),
            Self::Alarm(alarm) => request.alarm = Some(alarm),
            Self::MemberAttributes(set) => request.cluster_member_attr_set = Some(attributes_at(level, set)),
            Self::Version(VersionChange::Cluster(version)) => {
                request.cluster_version_set = Some(Box::new(ClusterVersionSetRequest { ver: version.to_string() }));
            }
            Self::Version(VersionChange::Downgrade(target)) => {
                let ver = target.map(|target| target.to_string()).unwrap_or_default();
                request.downgrade_info_set = Some(Box::new(DowngradeInfoSetRequest { enabled: target.is_some(), ver }));
            }
            Self::Auth(change) => change.put_into(&mut request),
            Self::Plugin(change) => header.plugin = Some(change),
            Self::Mark(mark) => header.mark = Some(mark),
            Self::Quota(change) => header.quota = Some(change),
            Self::Catalog(change) => header.catalog = Some(change),
            Self::Outbox(outbox) => header.outbox = Some(outbox),
            Self::Level(change) => header.level = Some(change),
            Self::Membership(change) => return change.encode(request_id),
        }
        request.header = (header != RequestHeader::default()).then_some(header);
        request.encode_to_vec().into()
    }

    pub(crate) fn kind(&self) -> EntryKind {
        match self {
            Self::Membership(_) => EntryKind::ConfChange,
            _ => EntryKind::Normal,
        }
    }

    /// The name that etcd's metrics have for the command. Kuorum's own commands have names of their own.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Put(_) => "Put",
            Self::DeleteRange(_) => "DeleteRange",
            Self::Txn(_) => "Txn",
            Self::Compact(_) => "Compaction",
            Self::LeaseGrant(_) => "LeaseGrant",
            Self::LeaseRevoke(_) => "LeaseRevoke",
            Self::LeaseCheckpoint(_) => "LeaseCheckpoint",
            Self::Alarm(_) => "Alarm",
            Self::MemberAttributes(_) => "ClusterMemberAttrSet",
            Self::Version(VersionChange::Cluster(_)) => "ClusterVersionSet",
            Self::Version(VersionChange::Downgrade(_)) => "DowngradeInfoSet",
            Self::Auth(change) => change.name(),
            Self::Plugin(_) => "Plugin",
            Self::Mark(_) => "TimelineMark",
            Self::Quota(_) => "Quota",
            Self::Catalog(_) => "BackupCatalog",
            Self::Outbox(_) => "NoticeOutbox",
            Self::Level(_) => "FeatureLevel",
            Self::Membership(_) => "Membership",
        }
    }

    /// Decodes a log entry. The keys and values are slices of `payload`.
    pub fn decode(kind: EntryKind, payload: Bytes) -> Result<(RequestHeader, Self), DecodeError> {
        match kind {
            EntryKind::Normal => Self::decode_normal(payload),
            EntryKind::ConfChange => match MemberChange::decode(&payload) {
                Ok(change) => Ok((RequestHeader::default(), Self::Membership(change))),
                Err(error) => Err(DecodeError::Malformed(error.to_string())),
            },
            EntryKind::ConfChangeV2 => Err(DecodeError::Unknown),
        }
    }

    fn decode_normal(payload: Bytes) -> Result<(RequestHeader, Self), DecodeError> {
        envelope::check(&payload)?;
        if let Some((header, txn)) = sole_txn(&payload)? {
            return Ok((header, Self::Txn(txn)));
        }
        let mut request = InternalRaftRequest::decode(payload)?;
        let mut header = request.header.take().unwrap_or_default();
        let no_version = |_| DecodeError::Malformed("the cluster version is not a valid version".to_owned());
        let command = if let Some(put) = request.put {
            Self::Put(put)
        } else if let Some(txn) = request.txn {
            Self::Txn(txn)
        } else if let Some(delete) = request.delete_range {
            Self::DeleteRange(delete)
        } else if let Some(compaction) = request.compaction {
            Self::Compact(compaction)
        } else if let Some(grant) = request.lease_grant {
            Self::LeaseGrant(grant)
        } else if let Some(revoke) = request.lease_revoke {
            Self::LeaseRevoke(revoke)
        } else if let Some(checkpoint) = request.lease_checkpoint {
            Self::LeaseCheckpoint(checkpoint)
        } else if let Some(alarm) = request.alarm {
            Self::Alarm(alarm)
        } else if let Some(attributes) = request.cluster_member_attr_set {
            Self::MemberAttributes(attributes)
        } else if let Some(request) = request.cluster_version_set.take().filter(|set| set.ver != PLACEHOLDER) {
            Self::Version(VersionChange::from_cluster(&request).map_err(no_version)?)
        } else if let Some(request) = request.downgrade_info_set {
            Self::Version(VersionChange::from_downgrade(&request).map_err(no_version)?)
        } else if let Some(change) = auth::change::AuthChange::take_from(&mut request) {
            Self::Auth(Box::new(change))
        } else if let Some(change) = header.plugin.take() {
            Self::Plugin(change)
        } else if let Some(mark) = header.mark.take() {
            Self::Mark(mark)
        } else if let Some(change) = header.quota.take() {
            Self::Quota(change)
        } else if let Some(outbox) = header.outbox.take() {
            Self::Outbox(outbox)
        } else if let Some(change) = header.catalog.take() {
            Self::Catalog(change)
        } else if let Some(change) = header.level.take() {
            Self::Level(change)
        } else {
            return Err(DecodeError::Malformed("a placeholder without a command".to_owned()));
        };
        Ok((header, command))
    }
}

/// Decodes the payload's header and transaction if it holds nothing else. prost would stop at a smaller depth.
fn sole_txn(payload: &Bytes) -> Result<Option<(RequestHeader, TxnRequest)>, DecodeError> {
    let mut rest = payload.clone();
    take_request_id(&mut rest)?;
    if !rest.has_remaining() {
        return Ok(None);
    }
    let (tag, wire_type) = decode_key(&mut rest)?;
    if tag != request_tag::TXN || wire_type != WireType::LengthDelimited {
        return Ok(None);
    }
    let body = take_delimited(&mut rest)?;
    let mut header = RequestHeader::default();
    // In an entry with a transaction, the header is the last field.
    if rest.has_remaining() {
        let (tag, wire_type) = decode_key(&mut rest)?;
        if tag != request_tag::HEADER || wire_type != WireType::LengthDelimited {
            return Ok(None);
        }
        header = RequestHeader::decode(take_delimited(&mut rest)?)?;
        if rest.has_remaining() {
            return Ok(None);
        }
    }
    decode_txn(body).map(|txn| Some((header, txn)))
}

/// The request id in a payload, if it has one.
pub fn request_id(payload: &Bytes) -> Option<u64> {
    take_request_id(&mut payload.clone()).ok().flatten()
}

/// Removes the request id from the front of a payload.
fn take_request_id(payload: &mut Bytes) -> Result<Option<u64>, DecodeError> {
    if payload.first() != Some(&ID_KEY) {
        return Ok(None);
    }
    payload.advance(1);
    Ok(Some(decode_varint(payload)?))
}

/// Decodes a transaction nested up to [`TXN_DEPTH_MAX`] deep.
///
/// prost stops at a hundred nested messages, which is fifty nested transactions. etcd accepts a hundred and
/// twenty-seven.
///
/// # Errors
/// Returns `Malformed` when the bytes are no transaction or nest deeper.
pub(crate) fn decode_txn(bytes: Bytes) -> Result<TxnRequest, DecodeError> {
    decode_txn_at(bytes, 1)
}

fn decode_txn_at(bytes: Bytes, depth: usize) -> Result<TxnRequest, DecodeError> {
    let mut txn = TxnRequest::default();
    merge_txn(&mut txn, bytes, depth)?;
    Ok(txn)
}

fn merge_txn(txn: &mut TxnRequest, mut bytes: Bytes, depth: usize) -> Result<(), DecodeError> {
    if depth > TXN_DEPTH_MAX {
        return Err(DecodeError::Malformed(format!("transactions nest more than {TXN_DEPTH_MAX} deep")));
    }
    while bytes.has_remaining() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        match tag {
            txn_tag::COMPARE | txn_tag::SUCCESS | txn_tag::FAILURE => {
                check_wire_type(WireType::LengthDelimited, wire_type)?;
                let field = take_delimited(&mut bytes)?;
                match tag {
                    txn_tag::COMPARE => txn.compare.push(Compare::decode(field)?),
                    txn_tag::SUCCESS => txn.success.push(decode_op(field, depth)?),
                    _ => txn.failure.push(decode_op(field, depth)?),
                }
            }
            _ => skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?,
        }
    }
    Ok(())
}

fn decode_op(mut bytes: Bytes, depth: usize) -> Result<RequestOp, DecodeError> {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    let mut request = None;
    while bytes.has_remaining() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        if !matches!(tag, op_tag::RANGE | op_tag::PUT | op_tag::DELETE_RANGE | op_tag::TXN) {
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
            continue;
        }
        check_wire_type(WireType::LengthDelimited, wire_type)?;
        let field = take_delimited(&mut bytes)?;
        // Follows the rule of a oneof. A message of the same field is merged, and another field replaces it.
        match (tag, &mut request) {
            (op_tag::RANGE, Some(RequestRange(range))) => range.merge(field)?,
            (op_tag::PUT, Some(RequestPut(put))) => put.merge(field)?,
            (op_tag::DELETE_RANGE, Some(RequestDeleteRange(delete))) => delete.merge(field)?,
            (op_tag::TXN, Some(RequestTxn(txn))) => merge_txn(txn, field, depth + 1)?,
            (op_tag::RANGE, request) => *request = Some(RequestRange(RangeRequest::decode(field)?)),
            (op_tag::PUT, request) => *request = Some(RequestPut(PutRequest::decode(field)?)),
            (op_tag::DELETE_RANGE, request) => *request = Some(RequestDeleteRange(DeleteRangeRequest::decode(field)?)),
            (_, request) => *request = Some(RequestTxn(decode_txn_at(field, depth + 1)?)),
        }
    }
    Ok(RequestOp { request })
}

/// Whether a transaction is too wide or too deep. Uses no recursion, and allocates nothing for the excess. `parts_max`
/// bounds the compares, and the operations of each branch. A malformed part ends the search.
pub(crate) fn is_txn_too_large(bytes: &Bytes, depth_max: usize, parts_max: usize) -> bool {
    let mut open = vec![(bytes.clone(), 1)];
    while let Some((mut txn, depth)) = open.pop() {
        if depth > depth_max {
            return true;
        }
        let mut parts = [0; 3];
        while let Ok(Some((tag, field))) = next_delimited(&mut txn) {
            if let Some(parts) = parts.get_mut((tag as usize).wrapping_sub(1)) {
                *parts += 1;
                if *parts > parts_max {
                    return true;
                }
            }
            if !matches!(tag, txn_tag::SUCCESS | txn_tag::FAILURE) {
                continue;
            }
            let mut op = field;
            while let Ok(Some((tag, nested))) = next_delimited(&mut op) {
                if tag == op_tag::TXN {
                    open.push((nested, depth + 1));
                }
            }
        }
    }
    false
}

/// Returns the next length-delimited field. Skips other fields.
fn next_delimited(bytes: &mut Bytes) -> Result<Option<(u32, Bytes)>, DecodeError> {
    while bytes.has_remaining() {
        let (tag, wire_type) = decode_key(bytes)?;
        if wire_type == WireType::LengthDelimited {
            return Ok(Some((tag, take_delimited(bytes)?)));
        }
        skip_field(wire_type, tag, bytes, DecodeContext::default())?;
    }
    Ok(None)
}

fn take_delimited(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = decode_varint(bytes)?;
    match usize::try_from(length) {
        Ok(length) if length <= bytes.len() => Ok(bytes.split_to(length)),
        _ => Err(DecodeError::Malformed(format!("a field declares {length} bytes, but only {} are left", bytes.len()))),
    }
}

/// Leaves out the attribute that older builds would not store.
fn attributes_at(level: Level, mut set: ClusterMemberAttrSetRequest) -> ClusterMemberAttrSetRequest {
    if let (Some(attributes), Err(_)) = (&mut set.member_attributes, level.require(Feature::Standbys)) {
        attributes.is_standby = None;
    }
    set
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{PluginChunk, plugin_command};

    use super::*;

    fn nested(depth: usize) -> TxnRequest {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let mut txn = TxnRequest {
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            ..TxnRequest::default()
        };
        for _ in 1..depth {
            let request = Some(request_op::Request::RequestTxn(txn));
            txn = TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() };
        }
        txn
    }

    #[test]
    fn deep_transactions_survive_the_log() {
        for depth in [1, 2, 49, 50, 51, 127, 300] {
            for epoch in [0, 3] {
                let command = Command::Txn(nested(depth));
                let (header, decoded) =
                    Command::decode(EntryKind::Normal, command.clone().encode(9, AdmissionStamp::with_epoch(epoch)))
                        .unwrap();
                assert_eq!((header.policy_epoch, decoded), (epoch, command), "nested {depth} deep");
            }
        }
    }

    #[test]
    fn an_operation_that_comes_twice_is_merged() {
        let put = |key: &'static str, value: &'static str| PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        let field = |(tag, message): &(u8, Vec<u8>)| {
            let length = u8::try_from(message.len()).unwrap();
            [&[tag << 3 | 2, length], &message[..]].concat()
        };
        // Encodes a transaction with one operation, which has these fields.
        let txn = |ops: &[(u8, Vec<u8>)]| field(&(2, ops.iter().flat_map(field).collect()));
        let range = RangeRequest { key: "r".into(), ..RangeRequest::default() };
        let twice = txn(&[(2, put("k", "").encode_to_vec()), (2, put("", "v").encode_to_vec())]);
        let others =
            [(2, put("x", "y").encode_to_vec()), (1, range.encode_to_vec()), (2, put("k", "v").encode_to_vec())];
        let merged = RequestOp { request: Some(request_op::Request::RequestPut(put("k", "v"))) };
        for bytes in [twice.clone(), txn(&others)] {
            let decoded = decode_txn(bytes.clone().into()).unwrap();
            assert_eq!(decoded.success, std::slice::from_ref(&merged));
            // prost gives the same result within its depth.
            assert_eq!(TxnRequest::decode(&bytes[..]), Ok(decoded));
        }
        let nested = decode_txn(txn(&[(4, twice.clone()), (4, twice)]).into()).unwrap();
        let inner = TxnRequest { success: vec![merged.clone(), merged], ..TxnRequest::default() };
        assert_eq!(nested.success, [RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }]);
    }

    #[test]
    fn depth_is_found_without_decoding() {
        let is_deeper = |bytes: Vec<u8>, depth| is_txn_too_large(&bytes.into(), depth, 1);
        assert!(!is_deeper(nested(1).encode_to_vec(), 1));
        assert!(is_deeper(nested(300).encode_to_vec(), 299) && !is_deeper(nested(300).encode_to_vec(), 300));
        assert!(!is_deeper(vec![0x12, 0xff], 1));
        // Compares, then operations of both branches.
        for tag in [0x0a, 0x12, 0x1a] {
            let parts = |count| Bytes::from([tag, 0].repeat(count));
            assert!(is_txn_too_large(&parts(9), 1, 8) && !is_txn_too_large(&parts(8), 1, 8));
        }
    }

    #[test]
    fn a_command_with_an_epoch_keeps_it() {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let (header, command) =
            Command::decode(EntryKind::Normal, Command::Put(put.clone()).encode(0, AdmissionStamp::with_epoch(7)))
                .unwrap();
        assert_eq!((header.policy_epoch, command), (7, Command::Put(put)));
    }

    #[test]
    fn a_change_of_plugins_survives_the_log() {
        let chunk = PluginChunk { number: 3, data: "bytes".into(), ..PluginChunk::default() };
        let change = PluginCommand { change: Some(plugin_command::Change::Chunk(chunk)), note: None };
        let encoded = Command::Plugin(Box::new(change.clone())).encode(5, AdmissionStamp::default());
        assert_eq!(request_id(&encoded), Some(5));
        let (_, command) = Command::decode(EntryKind::Normal, encoded).unwrap();
        assert_eq!(command, Command::Plugin(Box::new(change)));
    }

    #[test]
    fn a_mark_survives_the_log() {
        let mark = Command::Mark(TimelineMark { revision: 7, at_ms: 1_700_000_000_000 });
        let (header, command) =
            Command::decode(EntryKind::Normal, mark.clone().encode(0, AdmissionStamp::default())).unwrap();
        assert_eq!((header, command), (RequestHeader::default(), mark));
    }

    proptest::proptest! {
        /// The fuzz target of commands. Decoding any bytes must end, and a decoded command must encode again.
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            for kind in [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2] {
                if let Ok((_, command)) = Command::decode(kind, bytes.clone()) {
                    drop(command.encode(0, AdmissionStamp::default()));
                }
            }
        }

        #[test]
        fn mutated_commands_are_decoded_or_refused(
            at: proptest::sample::Index, byte: u8, cut: proptest::sample::Index
        ) {
            let mut bytes = Command::Txn(nested(9)).encode(0, AdmissionStamp::with_epoch(5)).to_vec();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            bytes.truncate(cut.index(bytes.len()) + 1);
            drop(Command::decode(EntryKind::Normal, bytes.clone().into()));
            is_txn_too_large(&bytes.into(), 1_000, 1_000);
        }
    }

    #[test]
    fn no_bytes_make_the_decoder_panic() {
        let seed = Command::Txn(nested(3)).encode(u64::MAX, AdmissionStamp::default());
        for at in 0..seed.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut bytes = seed.to_vec();
                bytes[at] ^= flip;
                drop(Command::decode(EntryKind::Normal, bytes.clone().into()));
                is_txn_too_large(&bytes.into(), 1_000, 1_000);
            }
        }
        assert_eq!(Command::decode(EntryKind::Normal, Bytes::new()), Err(DecodeError::Unknown));
    }
}
