//! Fuzzes the decoder of commands. The input is the payload of a log entry.

use kuorum_proto::etcdserverpb::{AuthRoleAddRequest, AuthUserGrantRoleRequest};
use kuorum_proto::kuorum::v1::{PluginChunk, plugin_command};

use super::*;
use crate::cluster::MemberId;

pub fn seeds() -> Vec<Vec<u8>> {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    let put = PutRequest { key: "key".into(), value: "value".into(), lease: 7, ..PutRequest::default() };
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
    let op = |request| RequestOp { request: Some(request) };
    let inner = TxnRequest {
        compare: vec![Compare { key: "key".into(), ..Compare::default() }],
        success: vec![op(RequestPut(put.clone())), op(RequestDeleteRange(delete.clone()))],
        failure: vec![op(RequestRange(RangeRequest { key: "key".into(), limit: 1, ..RangeRequest::default() }))],
    };
    let chunk = PluginChunk { number: 3, data: "bytes".into(), ..PluginChunk::default() };
    let commands = [
        Command::Put(put),
        Command::DeleteRange(delete),
        Command::Txn(TxnRequest { failure: vec![op(RequestTxn(inner.clone()))], ..inner }),
        Command::Compact(CompactionRequest { revision: 5, physical: true }),
        Command::LeaseGrant(LeaseGrantRequest { ttl: 60, id: 7 }),
        Command::Plugin(Box::new(PluginCommand { change: Some(plugin_command::Change::Chunk(chunk)), note: None })),
        Command::Mark(TimelineMark::default()),
        Command::Membership(MemberChange::Add {
            id: MemberId(7),
            peer_urls: vec!["http://a:1".into()],
            is_learner: true,
            learners_max: 1,
        }),
    ];
    let none = InternalRaftRequest::default;
    let requests = [
        InternalRaftRequest { auth_role_add: Some(AuthRoleAddRequest { name: "role".into() }.into()), ..none() },
        InternalRaftRequest {
            auth_user_grant_role: Some(AuthUserGrantRoleRequest { user: "user".into(), role: "role".into() }.into()),
            ..none()
        },
        InternalRaftRequest {
            cluster_version_set: Some(ClusterVersionSetRequest { ver: "3.7.0".into() }.into()),
            ..none()
        },
    ];
    let stamp = || AdmissionStamp { epoch: 3, ..AdmissionStamp::default() };
    let commands = commands.into_iter().map(|command| command.encode(9, stamp()).to_vec());
    commands.chain(requests.iter().map(Message::encode_to_vec)).collect()
}

/// A command survives a round trip. Our transaction decoder agrees with prost up to prost's depth limit.
pub fn check(input: &[u8]) -> bool {
    let payload = Bytes::copy_from_slice(input);
    request_id(&payload);
    is_txn_too_large(&payload, 3, 3);
    if let Ok(txn) = TxnRequest::decode(payload.clone()) {
        assert_eq!(decode_txn(payload.clone()), Ok(txn));
    }
    // The leader refuses forwarded entries by this check, so that none stops a member.
    let is_unknown = envelope::check(&payload) == Err(DecodeError::Unknown);
    assert_eq!(Command::decode(EntryKind::Normal, payload.clone()) == Err(DecodeError::Unknown), is_unknown);
    let mut is_accepted = false;
    for kind in [EntryKind::Normal, EntryKind::ConfChange] {
        let Ok((_, command)) = Command::decode(kind, payload.clone()) else { continue };
        let encode = |command: Command| command.encode(9, AdmissionStamp::default());
        let encoded = encode(command);
        assert_eq!(Command::decode(kind, encoded.clone()).map(|(_, again)| encode(again)), Ok(encoded));
        is_accepted = true;
    }
    is_accepted
}
