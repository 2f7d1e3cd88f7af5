//! Streaming conversion of protobuf to JSON.
//!
//! A response may be larger than memory, so no tree is built. Each scalar is written as soon as it is complete, and a
//! nested message is opened without waiting for its end. At most one value is buffered, and the request size limit
//! bounds it.
//!
//! The input is this node's own responses. It relies on two properties of prost's encoding: the values of a repeated
//! field are adjacent, and default values are omitted.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Bytes of the longest varint.
const VARINT_BYTES_MAX: usize = 10;

/// The bytes do not match the descriptor. This is a bug in the node.
#[derive(Debug)]
pub struct MalformedMessage;

/// Writes one message.
pub struct JsonWriter {
    /// The stack of open messages.
    levels: Vec<OpenMessage>,
    /// How many bytes of the message were read.
    at: usize,
    /// Input that is buffered but not parsed yet.
    left: Vec<u8>,
}

struct OpenMessage {
    message: MessageDescriptor,
    /// Its end offset in the outermost message.
    end: usize,
    /// The repeated field whose array is open.
    list: Option<u32>,
    is_empty: bool,
}

impl JsonWriter {
    /// `bytes`: the length of the message.
    pub(crate) fn new(message: MessageDescriptor, bytes: usize, out: &mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { levels: vec![OpenMessage::new(message, bytes)], at: 0, left: Vec::new() }
    }

    /// How many bytes of the message are still to come.
    pub(crate) fn missing_bytes(&self) -> usize {
        self.levels.first().map_or(0, |outermost| outermost.end - self.at - self.left.len())
    }

    /// The buffered bytes of an incomplete value.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.left.len()
    }

    /// Accepts more of the message, and writes the values that are complete.
    pub(crate) fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), MalformedMessage> {
        let mut left = std::mem::take(&mut self.left);
        left.extend_from_slice(bytes);
        let mut rest = &left[..];
        loop {
            self.close_ended(out)?;
            let before = rest.len();
            if self.levels.is_empty() || !self.write_field(&mut rest, out)? {
                break;
            }
            self.at += before - rest.len();
        }
        let read = left.len() - rest.len();
        left.drain(..read);
        self.left = left;
        if self.is_done() == (self.missing_bytes() == 0) { Ok(()) } else { Err(MalformedMessage) }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.levels.is_empty()
    }

    /// Closes the messages that end here.
    fn close_ended(&mut self, out: &mut Vec<u8>) -> Result<(), MalformedMessage> {
        while let Some(level) = self.levels.last()
            && level.end <= self.at
        {
            if level.end < self.at {
                return Err(MalformedMessage);
            }
            out.extend_from_slice(if level.list.is_some() { b"]}" } else { b"}" });
            self.levels.pop();
        }
        Ok(())
    }

    /// Writes the next field, or opens its nested message. Returns false if more input is needed.
    fn write_field(&mut self, rest: &mut &[u8], out: &mut Vec<u8>) -> Result<bool, MalformedMessage> {
        let (mut ahead, level) = (*rest, self.levels.last_mut().ok_or(MalformedMessage)?);
        let Some(key) = varint(&mut ahead)? else { return Ok(false) };
        let number = u32::try_from(key >> 3).map_err(|_| MalformedMessage)?;
        let field = level.message.get_field(number).ok_or(MalformedMessage)?;
        let wire_type = key & 7;
        if wire_type == WireType::SixtyFourBit as u64 && field.kind() == Kind::Fixed64 {
            let Some((value, after)) = ahead.split_first_chunk() else { return Ok(false) };
            level.begin(&field, out);
            put_number(&Kind::Uint64, u64::from_le_bytes(*value), out);
            *rest = after;
            return Ok(true);
        }

        let Some(value) = varint(&mut ahead)? else { return Ok(false) };
        if wire_type == WireType::Varint as u64 {
            level.begin(&field, out);
            put_number(&field.kind(), value, out);
        } else if wire_type == WireType::LengthDelimited as u64 {
            let length = usize::try_from(value).map_err(|_| MalformedMessage)?;
            if let Kind::Message(message) = field.kind() {
                level.begin(&field, out);
                out.push(b'{');
                let start = self.at + rest.len() - ahead.len();
                self.levels.push(OpenMessage::new(message, start.checked_add(length).ok_or(MalformedMessage)?));
            } else {
                let Some((mut value, after)) = ahead.split_at_checked(length) else { return Ok(false) };
                if let Kind::Uint64 | Kind::Uint32 | Kind::Int64 | Kind::Int32 | Kind::Bool | Kind::Enum(_) =
                    field.kind()
                {
                    // A packed list.
                    while !value.is_empty() {
                        level.begin(&field, out);
                        put_number(&field.kind(), varint(&mut value)?.ok_or(MalformedMessage)?, out);
                    }
                } else {
                    level.begin(&field, out);
                    put_bytes(&field.kind(), value, out)?;
                }
                ahead = after;
            }
        } else {
            return Err(MalformedMessage);
        }
        *rest = ahead;
        Ok(true)
    }
}

impl OpenMessage {
    fn new(message: MessageDescriptor, end: usize) -> Self {
        Self { message, end, list: None, is_empty: true }
    }

    /// Writes what precedes a value: its name, or a comma within an array.
    fn begin(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) {
        if self.list == Some(field.number()) {
            return out.push(b',');
        }
        if self.list.take().is_some() {
            out.push(b']');
        }
        if !std::mem::replace(&mut self.is_empty, false) {
            out.push(b',');
        }
        out.push(b'"');
        out.extend_from_slice(field.name().as_bytes());
        out.extend_from_slice(b"\":");
        if field.is_list() {
            self.list = Some(field.number());
            out.push(b'[');
        }
    }
}

/// `None` if more input is needed.
fn varint(bytes: &mut &[u8]) -> Result<Option<u64>, MalformedMessage> {
    let is_whole = bytes.iter().take(VARINT_BYTES_MAX).any(|byte| byte & 0x80 == 0);
    if !is_whole {
        return if bytes.len() < VARINT_BYTES_MAX { Ok(None) } else { Err(MalformedMessage) };
    }
    decode_varint(bytes).map(Some).map_err(|_| MalformedMessage)
}

/// 64-bit integers are quoted, since many JSON parsers read numbers as floats.
#[expect(clippy::cast_possible_truncation, reason = "protobuf sends small numbers in 64 bits")]
fn put_number(kind: &Kind, value: u64, out: &mut Vec<u8>) {
    let text = match kind {
        Kind::Bool => (value != 0).to_string(),
        Kind::Int64 => format!("\"{}\"", value.cast_signed()),
        Kind::Uint64 => format!("\"{value}\""),
        Kind::Uint32 => (value as u32).to_string(),
        Kind::Enum(values) => match values.get_value(value as i32) {
            Some(value) => format!("\"{}\"", value.name()),
            None => (value as i32).to_string(),
        },
        _ => (value as i32).to_string(),
    };
    out.extend_from_slice(text.as_bytes());
}

fn put_bytes(kind: &Kind, value: &[u8], out: &mut Vec<u8>) -> Result<(), MalformedMessage> {
    match kind {
        Kind::Bytes => {
            out.push(b'"');
            let start = out.len();
            out.resize(start + value.len().div_ceil(3) * 4, 0);
            STANDARD.encode_slice(value, &mut out[start..]).map_err(|_| MalformedMessage)?;
            out.push(b'"');
            Ok(())
        }
        Kind::String => {
            let text = std::str::from_utf8(value).map_err(|_| MalformedMessage)?;
            serde_json::to_writer(out, text).map_err(|_| MalformedMessage)
        }
        _ => Err(MalformedMessage),
    }
}

#[cfg(test)]
mod tests {
    use kuorum_base::method::Method;
    use kuorum_proto::etcdserverpb::{
        AlarmMember, AlarmResponse, AlarmType, RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op,
    };
    use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, MemberReport, MemberStatus};
    use kuorum_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::*;
    use crate::http::console;
    use crate::http::gateway::{ROUTES, messages_of};

    /// Writes a message that comes in chunks of any size.
    fn check(method: Method, message: &impl Message, expected: &str) {
        let bytes = message.encode_to_vec();
        for step in 1..=bytes.len() + 1 {
            let mut out = Vec::new();
            let mut writer = JsonWriter::new(messages_of(method).1, bytes.len(), &mut out);
            writer.push(&[], &mut out).unwrap();
            for chunk in bytes.chunks(step) {
                writer.push(chunk, &mut out).unwrap();
            }
            assert!(writer.is_done());
            assert_eq!(String::from_utf8(out).unwrap(), expected, "in chunks of {step}");
        }
    }

    #[test]
    fn responses_match_etcds_json() {
        check(Method::Range, &RangeResponse::default(), "{}");
        let header = ResponseHeader { cluster_id: u64::MAX, revision: -2, ..ResponseHeader::default() };
        let kv = |key: &'static str| KeyValue { key: key.into(), mod_revision: 2, ..KeyValue::default() };
        let range = RangeResponse { header: Some(header), kvs: vec![kv("a"), kv(""), kv("bc")], more: true, count: 3 };
        let shown = concat!(
            r#"{"header":{"cluster_id":"18446744073709551615","revision":"-2"},"#,
            r#""kvs":[{"key":"YQ==","mod_revision":"2"},{"mod_revision":"2"},{"key":"YmM=","mod_revision":"2"}],"#,
            r#""more":true,"count":"3"}"#
        );
        check(Method::Range, &range, shown);
        let empty = ResponseOp { response: Some(response_op::Response::ResponsePut(Default::default())) };
        let whole = ResponseOp { response: Some(response_op::Response::ResponseRange(range)) };
        let txn = TxnResponse { header: None, succeeded: true, responses: vec![empty, whole] };
        let shown =
            format!(r#"{{"succeeded":true,"responses":[{{"response_put":{{}}}},{{"response_range":{shown}}}]}}"#);
        check(Method::Txn, &txn, &shown);
        let alarm = |alarm| AlarmMember { member_id: 1, alarm };
        let alarms = vec![alarm(AlarmType::Nospace.into()), alarm(77)];
        let shown = r#"{"alarms":[{"memberID":"1","alarm":"NOSPACE"},{"memberID":"1","alarm":77}]}"#;
        check(Method::Alarm, &AlarmResponse { header: None, alarms }, shown);
    }

    #[test]
    fn a_fixed64_is_written_like_any_large_number() {
        let backups = Some(BackupReport { shared_as: Some(u64::MAX - 1), ..BackupReport::default() });
        let report = Some(MemberReport { backups, ..MemberReport::default() });
        let members = vec![MemberStatus { report, ..MemberStatus::default() }];
        let shown = r#"{"members":[{"report":{"backups":{"shared_as":"18446744073709551614"}}}]}"#;
        check(Method::MonitorStatus, &ClusterStatusResponse { members, ..ClusterStatusResponse::default() }, shown);
    }

    #[test]
    fn malformed_bytes_are_refused() {
        for bytes in
            [&b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"[..], b"\x7a\x01a", b"\x0a\x05a", b"\x12\x02\x0a\x05"]
        {
            let mut out = Vec::new();
            let mut writer = JsonWriter::new(messages_of(Method::Range).1, bytes.len(), &mut out);
            assert!(writer.push(bytes, &mut out).is_err(), "{bytes:x?}");
        }
    }

    #[test]
    fn no_routed_message_has_a_field_that_is_not_known_here() {
        let is_known = |field: &FieldDescriptor| {
            use Kind::*;
            matches!(field.kind(), Bool | Bytes | Enum(_) | Int32 | Int64 | String | Uint32 | Uint64 | Message(_))
        };
        check_fields(ROUTES.iter().flat_map(|(_, method)| <[_; 2]>::from(messages_of(*method))).collect(), is_known);

        // A fixed64 is only written, and never parsed.
        let responses = console::METHODS.map(|method| messages_of(method).1).to_vec();
        check_fields(responses, |field| is_known(field) || (field.kind() == Kind::Fixed64 && !field.is_list()));
    }

    /// Checks the fields of these messages, and of all that they contain.
    fn check_fields(mut waiting: Vec<MessageDescriptor>, is_known: impl Fn(&FieldDescriptor) -> bool) {
        let mut seen = Vec::new();
        while let Some(message) = waiting.pop() {
            if seen.contains(&message) {
                continue;
            }
            for field in message.fields() {
                assert!(is_known(&field) && !field.is_map(), "{}", field.full_name());
                if let Kind::Message(inner) = field.kind() {
                    waiting.push(inner);
                }
            }
            seen.push(message);
        }
    }
}
