//! Extracts the request fields that the audit log shows.
//!
//! They are read from the encoded request. Each nested message with such fields becomes an object that names its parent
//! field. So a transaction shows the keys of all its operations.

use std::collections::{BTreeSet, VecDeque};

use kuorum_base::method::Method;
use kuorum_store::mvcc::key_range::prefix_end;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::http::gateway::request_of;

/// The allowlist of logged fields. A new field may hold a secret, so it is not logged until it is listed here.
const LOGGED_FIELDS: [&str; 26] = [
    "key",
    "prefix",
    "range_end",
    "name",
    "user",
    "role",
    "lease",
    "ID",
    "id",
    "TTL",
    "revision",
    "start_revision",
    "physical",
    "action",
    "alarm",
    "memberID",
    "targetID",
    "target",
    "version",
    "peerURLs",
    "isLearner",
    "permType",
    "no_password",
    "plugin",
    "mode",
    "rev",
];
/// Bytes that are logged of one request: enough for the longest key and range end. Each visited field costs
/// [`FIELD_BYTES`] more. The remainder is left out.
const LOGGED_BYTES_MAX: usize = 64 << 10;
const FIELD_BYTES: usize = 4;

/// The logged fields of one request.
#[derive(Default)]
pub(super) struct RequestSummary {
    objects: Vec<Map<String, Value>>,
    ranges: Vec<RequestedKeys>,
    is_truncated: bool,
    /// Whether a singular message field occurred twice. Protobuf merges them, which can give a range that neither has.
    is_split: bool,
}

/// The requested keys: a single key, or a range.
#[derive(Default, PartialEq, Eq)]
struct RequestedKeys {
    key: Vec<u8>,
    end: Vec<u8>,
}

/// A message that is queued for scanning.
struct NestedMessage<'a> {
    /// The name of its parent field. Empty for the request itself.
    parent: String,
    message: MessageDescriptor,
    bytes: &'a [u8],
}

impl RequestSummary {
    /// Reads an encoded request as far as it is valid. `is_truncated` means that `bytes` is only its beginning.
    pub(super) fn read(method: Method, bytes: &[u8], is_truncated: bool) -> Self {
        let mut request = Self::default();
        let Some(message) = request_of(method) else { return request };
        let mut queue = VecDeque::from([NestedMessage { parent: String::new(), message, bytes }]);
        let mut left = LOGGED_BYTES_MAX;
        while let Some(nested) = queue.pop_front()
            && !request.is_truncated
        {
            request.scan(&nested, &mut queue, &mut left);
        }
        request.is_truncated |= is_truncated;
        let has_prefix =
            matches!(method, Method::KeysChildren | Method::KeysSearch | Method::KeysLog | Method::KeysDiff);
        if has_prefix && request.ranges.is_empty() {
            // The empty prefix is not encoded.
            request.ranges.push(RequestedKeys { key: Vec::new(), end: prefix_end(&[]) });
        }
        request
    }

    /// Extracts the fields of one message, and queues its nested messages.
    fn scan<'a>(&mut self, nested: &NestedMessage<'a>, queue: &mut VecDeque<NestedMessage<'a>>, left: &mut usize) {
        let (mut object, mut range, mut rest) = (Map::new(), RequestedKeys::default(), nested.bytes);
        let mut single_messages = BTreeSet::new();
        while let Some((number, value)) = next_field(&mut rest) {
            let Some(field) = nested.message.get_field(number) else { continue };
            let is_logged = LOGGED_FIELDS.contains(&field.name());
            let text = if let (WireValue::Bytes(text), true) = (value, is_logged) { text } else { &[] };
            let Some(remaining) = left.checked_sub(FIELD_BYTES + text.len()) else {
                self.is_truncated = true;
                break;
            };
            *left = remaining;
            match (field.kind(), value) {
                // The server ignores a field with the wrong wire type.
                (Kind::Bytes | Kind::String, WireValue::Number(_)) | (_, WireValue::Other) => continue,
                (kind, WireValue::Bytes(_)) if kind.wire_type() != WireType::LengthDelimited => continue,
                (Kind::Message(message), WireValue::Bytes(bytes)) => {
                    self.is_split |= !field.is_list() && !single_messages.insert(number);
                    queue.push_back(NestedMessage { parent: field.name().to_owned(), message, bytes });
                }
                (kind, value) if is_logged => put(&mut object, field.name(), json_value(&kind, value), field.is_list()),
                _ => {}
            }
            match field.name() {
                "key" => range.key = text.to_vec(),
                "range_end" => range.end = text.to_vec(),
                "prefix" => (range.key, range.end) = (text.to_vec(), prefix_end(text)),
                // The keys of an election or a lock have its name as their prefix.
                "name" if ["v3electionpb", "v3lockpb"].contains(&nested.message.package_name()) => {
                    (range.key, range.end) = ([text, b"/"].concat(), [text, b"0"].concat());
                }
                _ => {}
            }
        }
        // The remainder is malformed.
        self.is_truncated |= !rest.is_empty();
        if range != RequestedKeys::default() {
            self.ranges.push(range);
        }
        if !object.is_empty() {
            if !nested.parent.is_empty() {
                object.insert("in".to_owned(), nested.parent.as_str().into());
            }
            self.objects.push(object);
        }
    }

    /// Whether the request covers any key with this prefix. True when that is unknown.
    pub(super) fn covers(&self, prefix: &[u8]) -> bool {
        let covers = |RequestedKeys { key, end }: &RequestedKeys| match &end[..] {
            [] => key.starts_with(prefix),
            [0] => key.starts_with(prefix) || key[..] < *prefix,
            end => key.starts_with(prefix) || (key[..] < *prefix && *prefix < *end),
        };
        self.is_truncated || self.is_split || self.ranges.iter().any(covers)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && !self.is_truncated
    }
}

impl Serialize for RequestSummary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let marker = self.is_truncated.then(|| Map::from_iter([("is_cut".to_owned(), true.into())]));
        serializer.collect_seq(self.objects.iter().chain(&marker))
    }
}

#[derive(Clone, Copy)]
enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// Any other wire type. The API uses none, but a client must not be able to hide later fields behind one.
    Other,
}

/// Takes the next field. `None` at the end, or at malformed bytes.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, WireValue<'a>)> {
    let (number, kind) = decode_key(bytes).ok()?;
    let field = match kind {
        WireType::Varint => WireValue::Number(decode_varint(bytes).ok()?),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
            let (value, rest) = bytes.split_at_checked(length)?;
            *bytes = rest;
            WireValue::Bytes(value)
        }
        other => {
            skip_field(other, number, bytes, DecodeContext::default()).ok()?;
            WireValue::Other
        }
    };
    Some((number, field))
}

fn json_value(kind: &Kind, value: WireValue<'_>) -> Value {
    match (kind, value) {
        (Kind::Bool, WireValue::Number(number)) => (number != 0).into(),
        (Kind::Uint64, WireValue::Number(number)) => number.into(),
        (Kind::Enum(names), WireValue::Number(number)) => {
            let name = i32::try_from(number).ok().and_then(|number| names.get_value(number));
            name.map_or_else(|| number.into(), |name| name.name().into())
        }
        (_, WireValue::Number(number)) => number.cast_signed().into(),
        (_, WireValue::Other) => Value::Null,
        (_, WireValue::Bytes(bytes)) => match std::str::from_utf8(bytes) {
            Ok(text) => text.into(),
            Err(_) => bytes.escape_ascii().to_string().into(),
        },
    }
}

fn put(object: &mut Map<String, Value>, name: &str, value: Value, is_list: bool) {
    match object.get_mut(name) {
        Some(Value::Array(list)) => list.push(value),
        _ => drop(object.insert(name.to_owned(), if is_list { vec![value].into() } else { value })),
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb as pb;
    use kuorum_proto::kuorum::v1::SearchRequest;
    use prost::Message;

    use super::*;

    fn check(method: Method, message: &impl Message, expected: &str) {
        let request = RequestSummary::read(method, &message.encode_to_vec(), false);
        assert_eq!(serde_json::to_string(&request).unwrap(), expected);
    }

    #[test]
    fn keys_and_names_are_shown_and_nothing_secret() {
        let put = pb::PutRequest { key: "a\\\"".into(), value: "secret".into(), lease: 7, ..Default::default() };
        check(Method::Put, &put, r#"[{"key":"a\\\"","lease":7}]"#);
        let delete = pb::DeleteRangeRequest { key: vec![0xff].into(), range_end: vec![0].into(), prev_kv: true };
        check(Method::DeleteRange, &delete, r#"[{"key":"\\xff","range_end":"\u0000"}]"#);
        let user = pb::AuthUserAddRequest {
            name: "alice".to_owned(),
            password: "secret".to_owned(),
            hashed_password: "secret".to_owned(),
            options: None,
        };
        check(Method::UserAdd, &user, r#"[{"name":"alice"}]"#);
        let compare = pb::Compare {
            key: "c".into(),
            target_union: Some(pb::compare::TargetUnion::Value("secret".into())),
            ..Default::default()
        };
        let operation = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![operation], failure: Vec::new() };
        let json_value = r#"[{"in":"compare","key":"c"},{"in":"request_put","key":"a\\\"","lease":7}]"#;
        check(Method::Txn, &txn, json_value);
        let member = pb::MemberAddRequest {
            peer_ur_ls: vec!["http://a:1".to_owned(), "http://b:1".to_owned()],
            is_learner: true,
        };
        check(Method::MemberAdd, &member, r#"[{"isLearner":true,"peerURLs":["http://a:1","http://b:1"]}]"#);
    }

    #[test]
    fn elections_and_locks_touch_what_lies_below_their_name() {
        let leader = kuorum_proto::v3electionpb::LeaderRequest { name: "secret".into() };
        let covers =
            |prefix: &[u8]| RequestSummary::read(Method::Leader, &leader.encode_to_vec(), false).covers(prefix);
        assert!(covers(b"secret/") && covers(b"sec") && !covers(b"other"));
    }

    #[test]
    fn unknown_fields_hide_no_keys() {
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
        // A fixed64, a fixed32 and a group.
        for unknown in [&b"\xa1\x06\0\0\0\0\0\0\0\0"[..], b"\xa5\x06\0\0\0\0", b"\xa3\x06\xa4\x06"] {
            let request = RequestSummary::read(Method::Range, &[unknown, &range].concat(), false);
            assert_eq!(serde_json::to_string(&request).unwrap(), r#"[{"key":"a"}]"#);
        }
    }

    #[test]
    fn a_range_touches_a_prefix_that_it_holds_in_part() {
        let covers = |key: &'static str, range_end: &'static str| {
            let range = pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            RequestSummary::read(Method::Range, &range.encode_to_vec(), false).covers(b"b/")
        };
        let asked =
            [("b/1", ""), ("b/", "b0"), ("a", "c"), ("a", "\0"), ("b/5", "b/6"), ("b", ""), ("a", "b/"), ("b0", "c")];
        assert_eq!(asked.map(|(key, end)| covers(key, end)), [true, true, true, true, true, false, false, false]);
    }

    #[test]
    fn a_search_covers_the_keys_below_its_prefix_and_its_text_is_not_logged() {
        let read = |prefix: &'static str| {
            let search = SearchRequest { prefix: prefix.into(), text: "secret".into(), ..SearchRequest::default() };
            RequestSummary::read(Method::KeysSearch, &search.encode_to_vec(), false)
        };
        assert_eq!(["", "b", "b/x", "c"].map(|prefix| read(prefix).covers(b"b/")), [true, true, true, false]);
        assert_eq!(serde_json::to_string(&read("b")).unwrap(), r#"[{"prefix":"b"}]"#);
        for method in [Method::KeysLog, Method::KeysDiff] {
            assert!(RequestSummary::read(method, &[], false).covers(b"b/"), "the empty prefix");
        }
    }

    #[test]
    fn long_requests_are_truncated_and_malformed_ones_do_no_harm() {
        let names = vec!["http://a:1".to_owned(); 10_000];
        let long = pb::MemberAddRequest { peer_ur_ls: names, is_learner: false }.encode_to_vec();
        let request = RequestSummary::read(Method::MemberAdd, &long, false);
        assert!(request.is_truncated && serde_json::to_string(&request).unwrap().len() < 3 * LOGGED_BYTES_MAX);
        for length in 0..64 {
            drop(RequestSummary::read(Method::MemberAdd, &long[..length], false));
        }
    }

    #[test]
    fn every_method_has_a_request_that_can_be_shown() {
        let missing = Method::ALL.into_iter().filter(|method| request_of(*method).is_none());
        assert!(missing.into_iter().all(|method| method.service() == "grpc.health.v1.Health"));
    }

    #[test]
    fn odd_messages_hide_no_keys() {
        // The range from "x" to "z", merged with a second message that makes it begin at "a".
        let split = b"\x12\x0d\x0a\x06\x0a\x01x\x12\x01z\x0a\x03\x0a\x01a";
        assert!(RequestSummary::read(Method::Txn, split, false).covers(b"secret"));
        // The key again, as a varint.
        let request = RequestSummary::read(Method::Range, b"\x0a\x06secret\x08\x01", false);
        assert!(request.covers(b"secret"));
        assert_eq!(serde_json::to_string(&request).unwrap(), r#"[{"key":"secret"}]"#);
    }
}
