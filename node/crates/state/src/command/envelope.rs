//! Checks the outermost fields of an entry, without decoding its request.
//!
//! Protobuf drops unknown fields silently, and a member that applied the rest would diverge. So an entry counts as
//! known only if this build knows each outermost field, and everything in the header, where all of Kuorum's additions
//! are. Unknown fields inside a request are allowed: etcd logs those that its clients send, and ignores them.

use bytes::{Buf as _, Bytes};
use kuorum_proto::etcdserverpb::{InternalAuthenticateRequest, RequestHeader};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use super::tags::{header_tag, request_tag};
use super::{DecodeError, PLACEHOLDER, next_delimited, take_delimited};
use crate::auth::token::HASH_PREFIX;
use crate::cluster::Level;

/// Checks that an entry has a command, and nothing that this build does not know. Returns the feature level that the
/// entry sets, if any. Does not recurse, so any thread may call it.
///
/// # Errors
/// `Unknown` for exactly those entries that would stop a member.
pub fn check(payload: &Bytes) -> Result<Option<Level>, DecodeError> {
    let (mut rest, mut has_command, mut level) = (payload.clone(), false, None);
    while rest.has_remaining() {
        let (tag, wire_type) = decode_key(&mut rest)?;
        match tag {
            request_tag::ID => {}
            request_tag::HEADER if wire_type == WireType::LengthDelimited => {
                if let Some(header) = unusual_header(take_delimited(&mut rest)?)? {
                    has_command |= header.plugin.is_some()
                        || header.mark.is_some()
                        || header.quota.is_some()
                        || header.catalog.is_some()
                        || header.outbox.is_some();
                    level = level.max(header.level.map(|command| Level(command.level)));
                }
                continue;
            }
            request_tag::CLUSTER_VERSION_SET if wire_type == WireType::LengthDelimited => {
                has_command |= !take_delimited(&mut rest)?.ends_with(PLACEHOLDER.as_bytes());
                continue;
            }
            _ if is_command(tag) => has_command = true,
            _ if is_etcd_only(tag) => return Err(DecodeError::EtcdOnly),
            _ => return Err(DecodeError::Unknown),
        }
        skip_field(wire_type, tag, &mut rest, DecodeContext::default())?;
    }
    if has_command || level.is_some() { Ok(level) } else { Err(DecodeError::Unknown) }
}

/// Whether this field of an entry holds a request that Kuorum applies.
fn is_command(tag: u32) -> bool {
    matches!(
        tag,
        request_tag::PUT
            | request_tag::DELETE_RANGE
            | request_tag::TXN
            | request_tag::COMPACTION
            | request_tag::LEASE_GRANT
            | request_tag::LEASE_REVOKE
            | request_tag::ALARM
            | request_tag::LEASE_CHECKPOINT
            | request_tag::AUTH_ENABLE
            | request_tag::AUTH_DISABLE
            | request_tag::AUTHENTICATE
            | request_tag::AUTH_USER_ADD
            | request_tag::AUTH_USER_DELETE
            | request_tag::AUTH_USER_CHANGE_PASSWORD
            | request_tag::AUTH_USER_GRANT_ROLE
            | request_tag::AUTH_USER_REVOKE_ROLE
            | request_tag::AUTH_ROLE_ADD
            | request_tag::AUTH_ROLE_DELETE
            | request_tag::AUTH_ROLE_GRANT_PERMISSION
            | request_tag::AUTH_ROLE_REVOKE_PERMISSION
            | request_tag::CLUSTER_MEMBER_ATTR_SET
            | request_tag::DOWNGRADE_INFO_SET
    )
}

/// Whether only etcd logs this field: its v2 API, reads of keys, users and roles, and its test of downgrades.
fn is_etcd_only(tag: u32) -> bool {
    matches!(
        tag,
        request_tag::V2_METHOD
            | request_tag::RANGE
            | request_tag::AUTH_STATUS
            | request_tag::AUTH_USER_GET
            | request_tag::AUTH_USER_LIST
            | request_tag::AUTH_ROLE_LIST
            | request_tag::AUTH_ROLE_GET
            | request_tag::DOWNGRADE_VERSION_TEST
    )
}

/// Whether an entry changes the catalog of backups or the outbox of notices.
/// Such an entry begins with its header, which has nothing else.
pub(crate) fn is_bookkeeping(payload: &Bytes) -> bool {
    let field = |mut bytes: Bytes, tag| next_delimited(&mut bytes).ok().flatten().filter(|field| field.0 == tag);
    field(payload.clone(), request_tag::HEADER).is_some_and(|(_, header)| {
        [header_tag::CATALOG, header_tag::OUTBOX].into_iter().any(|tag| field(header.clone(), tag).is_some())
    })
}

/// Whether an entry is a login of feature level 9 or higher.
pub(crate) fn is_hashed_login(payload: &Bytes) -> bool {
    let mut rest = &payload[..];
    while let Ok((tag, wire_type)) = decode_key(&mut rest) {
        if tag == request_tag::AUTHENTICATE {
            let login = InternalAuthenticateRequest::decode_length_delimited(rest);
            return login.is_ok_and(|login| login.simple_token.starts_with(HASH_PREFIX));
        }
        let precedes_command = matches!(tag, request_tag::ID | request_tag::HEADER);
        if !precedes_command || skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}

/// Decodes a header that has more than the user, the policy epoch and the read set. Few writes of clients have.
fn unusual_header(bytes: Bytes) -> Result<Option<RequestHeader>, DecodeError> {
    let mut rest = &bytes[..];
    while rest.has_remaining() {
        let (tag, wire_type) = decode_key(&mut rest)?;
        if !matches!(
            tag,
            header_tag::ID
                | header_tag::USERNAME
                | header_tag::AUTH_REVISION
                | header_tag::POLICY_EPOCH
                | header_tag::READ_SET
        ) {
            let header = RequestHeader::decode(bytes.clone())?;
            // Members encode in the shortest way, so missing bytes are those of unknown fields, at any depth.
            return if header.encoded_len() < bytes.len() { Err(DecodeError::Unknown) } else { Ok(Some(header)) };
        }
        skip_field(wire_type, tag, &mut rest, DecodeContext::default())?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::{InternalRaftRequest, PutRequest};
    use kuorum_proto::kuorum::v1::{LevelCommand, TimelineMark};
    use kuorum_wal::EntryKind;
    use prost::encoding::bytes::encode;

    use super::super::{AdmissionStamp, Command};
    use super::*;

    fn field(tag: u32, content: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(tag, &content.to_vec(), &mut bytes);
        bytes
    }

    fn decoded(fields: &[Vec<u8>]) -> Result<&'static str, DecodeError> {
        Command::decode(EntryKind::Normal, fields.concat().into()).map(|(_, command)| command.name())
    }

    #[test]
    fn anything_unknown_outside_a_request_makes_the_entry_unknown() {
        let put = field(4, &PutRequest { key: "k".into(), ..PutRequest::default() }.encode_to_vec());
        let placeholder = field(request_tag::CLUSTER_VERSION_SET, &field(1, PLACEHOLDER.as_bytes()));
        for fields in [
            vec![field(12, b"")],
            vec![put.clone(), field(5000, b"")],
            vec![put.clone(), field(request_tag::HEADER, &field(2999, b""))],
            vec![field(6, b""), field(request_tag::HEADER, &field(2999, b""))],
            vec![field(request_tag::HEADER, &field(2999, b"")), placeholder.clone()],
            // A new kind of plugin change, and a new field in a known one.
            vec![field(request_tag::HEADER, &field(2003, &field(99, b"")))],
            vec![field(request_tag::HEADER, &field(2003, &field(6, &field(9, b"new"))))],
            vec![field(request_tag::HEADER, &field(2, b"root"))],
            vec![placeholder],
        ] {
            assert_eq!(decoded(&fields), Err(DecodeError::Unknown), "{fields:?}");
        }
        assert_eq!(decoded(&[field(4, &field(99, b"of a client")), field(request_tag::HEADER, &[8, 7])]), Ok("Put"));
    }

    #[test]
    fn the_entries_that_only_etcd_writes_are_told_apart() {
        for tag in [3, 1013, 1102, 1106, 1107, 1202, 9900] {
            assert_eq!(decoded(&[field(tag, b""), field(request_tag::HEADER, &[8, 7])]), Err(DecodeError::EtcdOnly));
        }
        let v2 = [vec![8, 7], field(2, b"PUT"), field(3, b"/0/version"), field(4, b"3.4.0"), vec![0x28, 0, 0x60, 0]];
        assert_eq!(decoded(&v2), Err(DecodeError::EtcdOnly));
    }

    #[test]
    fn from_level_1_no_entry_is_a_header_alone() {
        let mark = Command::Mark(TimelineMark { revision: 7, at_ms: 1 });
        let raise = Command::Level(Box::new(LevelCommand { level: 1, confirmed: vec![7] }));
        let commands = [mark, Command::Plugin(Box::default()), Command::Quota(Box::default()), raise.clone()];
        for (command, level) in commands.iter().flat_map(|command| [(command, Level(0)), (command, Level(1))]) {
            let entry = command.clone().encode(3, AdmissionStamp { level, ..AdmissionStamp::default() });
            let has_request = InternalRaftRequest::decode(entry.clone()).unwrap().cluster_version_set.is_some();
            assert_eq!(has_request, level == Level(1) || *command == raise, "{command:?} at level {level}");
            assert_eq!(check(&entry), Ok((*command == raise).then_some(Level(1))));
            assert_eq!(Command::decode(EntryKind::Normal, entry).unwrap().1, *command);
        }
    }
}
