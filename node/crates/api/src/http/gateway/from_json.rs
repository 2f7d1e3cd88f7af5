//! JSON to protobuf, as etcd's gateway reads it.
//!
//! Field names may be in snake case or camel case, numbers may be quoted, and bytes may use either base64 alphabet.
//! Unknown fields and enum names are ignored. Error texts are those of Go's `protojson`, with line and column.
//! serde_json parses the syntax and limits the depth.
//!
//! It also takes what etcd took before 3.6: `null` as the body, bytes as an array of numbers, line breaks in padded
//! base64, spaces around a quoted number, and a field that is given twice.

use std::cell::{Cell, RefCell};
use std::fmt;

use base64::Engine as _;
use base64::alphabet::{self, Alphabet};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserialize as _;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Digits of the longest accepted integer.
const DIGITS_MAX: i64 = 20;

/// Decoders for the standard and the URL-safe alphabet, each without and with padding. Trailing bits may be set.
static BASE64: [[GeneralPurpose; 2]; 2] = {
    const fn reader(alphabet: &Alphabet, padding: DecodePaddingMode) -> GeneralPurpose {
        let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
        GeneralPurpose::new(alphabet, config.with_decode_padding_mode(padding))
    }
    const fn readers(alphabet: &Alphabet) -> [GeneralPurpose; 2] {
        [reader(alphabet, DecodePaddingMode::RequireNone), reader(alphabet, DecodePaddingMode::RequireCanonical)]
    }
    [readers(&alphabet::STANDARD), readers(&alphabet::URL_SAFE)]
};

/// Decodes base64 of either alphabet. Line breaks are ignored. Padding is expected only if the length is a multiple of
/// four.
fn from_base64(encoded: &str) -> Option<Vec<u8>> {
    let encoded = encoded.replace(['\r', '\n'], "");
    let readers = &BASE64[usize::from(encoded.contains(['-', '_']))];
    readers[usize::from(encoded.len().is_multiple_of(4))].decode(encoded).ok()
}

/// Encodes the first JSON value of `body` as protobuf. A body without a value gives an empty message.
///
/// # Errors
/// The error text for the client, when the body is not JSON or does not fit the message.
pub(crate) fn encode(message: &MessageDescriptor, body: &[u8]) -> Result<Vec<u8>, String> {
    let first = serde_json::Deserializer::from_slice(body).into_iter::<&RawValue>().next();
    let text = match first {
        None => return Ok(Vec::new()),
        Some(Ok(value)) if value.get() == "null" => return Ok(Vec::new()),
        Some(Ok(value)) => value.get(),
        Some(Err(error)) if error.is_eof() => return Err("unexpected EOF".to_owned()),
        Some(Err(error)) => return Err(error.to_string()),
    };
    let text = JsonInput { all: text, at: Cell::new(0), error_text: RefCell::default() };
    let mut out = Vec::new();
    let object = ObjectSeed { text: &text, message, out: &mut out };
    match object.deserialize(&mut serde_json::Deserializer::from_str(text.all)) {
        Ok(()) => Ok(out),
        Err(error) => Err(text.error_text.take().unwrap_or_else(|| error.to_string())),
    }
}

/// The JSON input and the position in it.
struct JsonInput<'a> {
    all: &'a str,
    /// The end offset of the last token.
    at: Cell<usize>,
    /// The error text. A serde error would append its own position to it.
    error_text: RefCell<Option<String>>,
}

impl<'a> JsonInput<'a> {
    /// The input from the next value on. Skips whitespace, separators and closing brackets.
    fn rest(&self) -> &'a str {
        self.all[self.at.get()..].trim_start_matches([' ', '\t', '\r', '\n', ',', ':', '}', ']'])
    }

    /// Consumes this opening bracket if the next value begins with it.
    fn enters(&self, character: char) -> bool {
        let rest = self.rest();
        let enters = rest.starts_with(character);
        if enters {
            self.at.set(self.all.len() - rest.len() + 1);
        }
        enters
    }

    /// Takes the next value as raw text.
    fn take<'de, D: Deserializer<'de>>(&self, json: D) -> Result<JsonToken<'de>, D::Error> {
        let start = self.all.len() - self.rest().len();
        let text = <&RawValue>::deserialize(json)?.get();
        self.at.set(start + text.len());
        Ok(JsonToken { text, start })
    }

    fn refuse<T, E: Error>(&self, kind: &str, token: &JsonToken, problem: &str) -> Result<T, E> {
        let before = &self.all[..token.start];
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
        *self.error_text.borrow_mut() = Some(format!("proto: {kind}(line {line}:{column}): {problem}"));
        Err(E::custom("refused"))
    }

    /// Refuses the next value, where an object or an array was expected.
    fn refuse_next<'de, T, D: Deserializer<'de>>(&self, json: D) -> Result<T, D::Error> {
        let token = self.take(json)?;
        self.refuse("syntax error ", &token, &format!("unexpected token {}", token.quoted()))
    }
}

struct JsonToken<'a> {
    text: &'a str,
    start: usize,
}

impl JsonToken<'_> {
    /// The token as an error shows it. For an object or an array, that is the opening bracket.
    fn quoted(&self) -> &str {
        if self.text.starts_with(['{', '[']) { &self.text[..1] } else { self.text }
    }
}

/// Reads an object into the fields of a message.
struct ObjectSeed<'a, 'o> {
    text: &'a JsonInput<'a>,
    message: &'a MessageDescriptor,
    out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for ObjectSeed<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        if self.text.enters('{') { json.deserialize_map(self) } else { self.text.refuse_next(json) }
    }
}

impl<'de> Visitor<'de> for ObjectSeed<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let ObjectSeed { text, message, out } = self;
        let mut given: Vec<GivenField> = Vec::new();
        while let Some(name) = map.next_key_seed(RawSeed(text))? {
            let field_name: String = serde_json::from_str(name.text).map_err(A::Error::custom)?;
            let field = message.get_field_by_json_name(&field_name).or_else(|| message.get_field_by_name(&field_name));
            let Some(field) = field else {
                map.next_value_seed(RawSeed(text))?;
                continue;
            };
            // Of a field that is given twice, the camel case counts, and otherwise the last.
            let is_camel_case = field_name == field.json_name();
            if !is_camel_case && given.iter().any(|other| other.field == field && other.is_camel_case) {
                map.next_value_seed(RawSeed(text))?;
                continue;
            }
            given.retain(|other| other.field != field);
            if text.rest().starts_with('n') {
                map.next_value_seed(RawSeed(text))?;
                continue;
            }
            if let Some(oneof) = field.containing_oneof()
                && given.iter().any(|other| other.field.containing_oneof().as_ref() == Some(&oneof))
            {
                let problem = format!("error parsing {}, oneof {} is already set", name.text, oneof.full_name());
                return text.refuse("", &name, &problem);
            }
            let mut encoded = Vec::new();
            map.next_value_seed(FieldSeed { text, field: &field, out: &mut encoded })?;
            given.push(GivenField { field, is_camel_case, encoded });
        }
        for field in given {
            out.extend_from_slice(&field.encoded);
        }
        Ok(())
    }
}

/// A field of an object, which a later one of the same name may replace.
struct GivenField {
    field: FieldDescriptor,
    is_camel_case: bool,
    encoded: Vec<u8>,
}

/// Takes a name or a value as raw text.
struct RawSeed<'a>(&'a JsonInput<'a>);

impl<'de> DeserializeSeed<'de> for RawSeed<'_> {
    type Value = JsonToken<'de>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<JsonToken<'de>, D::Error> {
        self.0.take(json)
    }
}

/// Reads the value of a field, or the list of its values.
struct FieldSeed<'a, 'o> {
    text: &'a JsonInput<'a>,
    field: &'a FieldDescriptor,
    out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for FieldSeed<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let FieldSeed { text, field, out } = self;
        if !field.is_list() {
            return ValueSeed { text, field, out }.deserialize(json);
        }
        if text.enters('[') { json.deserialize_seq(FieldSeed { text, field, out }) } else { text.refuse_next(json) }
    }
}

impl<'de> Visitor<'de> for FieldSeed<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let FieldSeed { text, field, out } = self;
        while list.next_element_seed(ValueSeed { text, field, out: &mut *out })?.is_some() {}
        Ok(())
    }
}

/// Reads one value of a field.
struct ValueSeed<'a, 'o> {
    text: &'a JsonInput<'a>,
    field: &'a FieldDescriptor,
    out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let ValueSeed { text, field, out } = self;
        if let Kind::Message(message) = field.kind() {
            let mut inner = Vec::new();
            ObjectSeed { text, message: &message, out: &mut inner }.deserialize(json)?;
            put_delimited(field, &inner, out);
            return Ok(());
        }
        let token = text.take(json)?;
        if put_scalar(field, token.text, out).is_some() {
            return Ok(());
        }
        let (kind, name) = (kind_name(&field.kind()), field.json_name());
        text.refuse("", &token, &format!("invalid value for {kind} field {name}: {}", token.quoted()))
    }
}

fn put_delimited(field: &FieldDescriptor, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(field.number(), WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Appends a scalar value. `None` when the text does not fit the field.
fn put_scalar(field: &FieldDescriptor, text: &str, out: &mut Vec<u8>) -> Option<()> {
    let number = match field.kind() {
        Kind::String => {
            put_delimited(field, string(text)?.as_bytes(), out);
            return Some(());
        }
        Kind::Bytes => {
            put_delimited(field, &bytes(text)?, out);
            return Some(());
        }
        Kind::Enum(values) if text.starts_with('"') => match values.get_value_by_name(&string(text)?) {
            Some(value) => i128::from(value.number()),
            None => return Some(()),
        },
        Kind::Enum(_) => within(integer(text)?, i32::MIN, i32::MAX)?,
        Kind::Bool => i128::from(serde_json::from_str::<bool>(text).ok()?),
        Kind::Int32 => within(number(text)?, i32::MIN, i32::MAX)?,
        Kind::Int64 => within(number(text)?, i64::MIN, i64::MAX)?,
        Kind::Uint32 => within(number(text)?, u32::MIN, u32::MAX)?,
        Kind::Uint64 => within(number(text)?, u64::MIN, u64::MAX)?,
        // etcd's messages use no other kinds, which a test checks.
        _ => return None,
    };
    encode_key(field.number(), WireType::Varint, out);
    // A negative number is sent as its two's complement.
    encode_varint(number.rem_euclid(1 << 64).try_into().ok()?, out);
    Some(())
}

fn string(text: &str) -> Option<String> {
    serde_json::from_str(text).ok()
}

fn bytes(text: &str) -> Option<Vec<u8>> {
    if text.starts_with('[') { serde_json::from_str(text).ok() } else { from_base64(&string(text)?) }
}

fn within<T: Into<i128>>(number: i128, least: T, greatest: T) -> Option<i128> {
    (least.into()..=greatest.into()).contains(&number).then_some(number)
}

/// Parses an integer, quoted or not.
fn number(text: &str) -> Option<i128> {
    if text.starts_with('"') { integer(string(text)?.trim_ascii()) } else { integer(text) }
}

/// Parses a JSON number with an integer value, in any notation: `1.50e1` is 15.
fn integer(text: &str) -> Option<i128> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    // Quoted text is not validated yet.
    if !digits.starts_with(|first: char| first.is_ascii_digit()) || serde_json::from_str::<&RawValue>(text).is_err() {
        return None;
    }
    let (digits, exponent) = digits.split_once(['e', 'E']).unwrap_or((digits, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits = format!("{whole}{fraction}");
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return Some(0);
    }
    let zeros = exponent.parse::<i64>().ok()?.checked_sub(i64::try_from(fraction.len()).ok()?)?;
    let significant = digits.trim_end_matches('0');
    let zeros = zeros.checked_add(i64::try_from(digits.len() - significant.len()).ok()?)?;
    if !(0..=DIGITS_MAX).contains(&zeros) || i64::try_from(significant.len()).ok()? + zeros > DIGITS_MAX {
        return None;
    }
    let number = significant.parse::<i128>().ok()? * 10_i128.pow(u32::try_from(zeros).ok()?);
    Some(if text.starts_with('-') { -number } else { number })
}

/// The name of a kind in error texts.
fn kind_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Bool => "bool",
        Kind::Bytes => "bytes",
        Kind::Enum(_) => "enum",
        Kind::Int32 => "int32",
        Kind::Int64 => "int64",
        Kind::String => "string",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use kuorum_base::method::Method;
    use kuorum_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op};
    use prost::Message;

    use super::*;
    use crate::http::gateway::messages_of;

    fn check<M: Message + Default + PartialEq + fmt::Debug>(method: Method, json: &str, expected: &M) {
        let bytes = encode(&messages_of(method).0, json.as_bytes()).unwrap();
        assert_eq!(M::decode(&bytes[..]).as_ref(), Ok(expected), "{json}");
    }

    #[test]
    fn both_spellings_of_names_and_numbers_are_read() {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 15, ..RangeRequest::default() };
        for json in [
            r#"{"key":"YQ==","range_end":"Yg==","limit":15}"#,
            r#"{"rangeEnd":"Yg","key":"YQ","limit":"15","sort_order":null}"#,
            r#" {"other":[{"}":"{"}],"key":"YQ==","rangeEnd":"Yg==","limit":1.50e1,"sort_order":"SIDEWAYS"} {"#,
        ] {
            check(Method::Range, json, &range);
        }
        let [least, greatest] = [i64::MIN, i64::MAX].map(|lease| PutRequest { lease, ..PutRequest::default() });
        check(Method::Put, r#"{"lease":-9223372036854775808}"#, &least);
        check(Method::Put, r#"{"lease":"9223372036854775807"}"#, &greatest);
        check(
            Method::Put,
            r#"{"value":"-_8"}"#,
            &PutRequest { value: vec![0xfb, 0xff].into(), ..PutRequest::default() },
        );
        check(Method::Put, "", &PutRequest::default());
    }

    #[test]
    fn what_older_gateways_took_is_read() {
        // Seen on etcd 3.4.23.
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 1, ..RangeRequest::default() };
        for json in [
            r#"{"key":"YQ==\n","range_end":[98],"limit":" 1"}"#,
            r#"{"key":"eg==","rangeEnd":"Yg==","range_end":"eg==","key":"YQ==","limit":1}"#,
        ] {
            check(Method::Range, json, &range);
        }
        check(Method::Range, "null", &RangeRequest::default());
        check(Method::Txn, r#"{"success":[{}],"success":[]}"#, &TxnRequest::default());
    }

    #[test]
    fn nested_messages_and_lists_are_read() {
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let op = |request| RequestOp { request: Some(request) };
        let success = vec![op(request_op::Request::RequestRange(range))];
        let inner = TxnRequest { success, ..TxnRequest::default() };
        let failure = vec![op(request_op::Request::RequestTxn(inner))];
        let json = r#"{"failure":[{"requestTxn":{"success":[{"request_range":{"key":"YQ=="}}]}}]}"#;
        check(Method::Txn, json, &TxnRequest { failure, ..TxnRequest::default() });
        let create = WatchCreateRequest { filters: vec![0, 1], ..WatchCreateRequest::default() };
        let request = kuorum_proto::etcdserverpb::WatchRequest {
            request_union: Some(kuorum_proto::etcdserverpb::watch_request::RequestUnion::CreateRequest(create)),
        };
        check(Method::Watch, r#"{"create_request":{"filters":["NOPUT","NODELETE","NOTHING"]}}"#, &request);
    }

    #[test]
    fn errors_give_line_and_column_as_in_etcd() {
        // Seen on etcd 3.7.3.
        for (json, error_text) in [
            (r#"{"key":5}"#, "proto: (line 1:8): invalid value for bytes field key: 5"),
            (r#"{"key":"YQ==","limit":"x"}"#, r#"proto: (line 1:23): invalid value for int64 field limit: "x""#),
            (r#"{"key":["YQ=="]}"#, "proto: (line 1:8): invalid value for bytes field key: ["),
            ("[]", "proto: syntax error (line 1:1): unexpected token ["),
            ("{", "unexpected EOF"),
        ] {
            assert_eq!(encode(&messages_of(Method::Range).0, json.as_bytes()), Err(error_text.to_owned()));
        }
    }

    #[test]
    fn integers_are_read_in_any_notation() {
        for (text, number) in [("0", 0), ("-0.0", 0), ("10", 10), ("1e2", 100), ("1200e-2", 12), ("-1.5E1", -15)] {
            assert_eq!(integer(text), Some(number), "{text}");
        }
        for text in ["", "x", "+1", "01", "1.5", "1e-1", "1e99999999999999999999", "1e30", "1 2", "0x1", "-", "1."] {
            assert_eq!(integer(text), None, "{text}");
        }
    }

    #[test]
    fn nesting_depth_is_limited() {
        let nested = |depth| format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
        let read = |depth| encode(&messages_of(Method::Txn).0, nested(depth).as_bytes());
        assert!(read(42).is_ok());
        assert!(read(43).unwrap_err().starts_with("recursion limit exceeded"));
        assert!(read(100_000).is_err());
    }
}
