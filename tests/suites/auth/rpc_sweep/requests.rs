//! Makes requests with boundary values, from the descriptors alone.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

pub(super) const LEASE: i64 = 66;
pub(super) const SECRET_LEASE: i64 = 77;
const NUMBERS: [i64; 10] = [0, 1, -1, 2, SECRET_LEASE, (1 << 31) - 1, 1 << 31, 1 << 32, i64::MAX, i64::MIN];
const TEXTS: [&[u8]; 9] = [b"", b"\0", b"\xff", b"/", b"/s/", b"/s/k", b"/s0", b"/w/k", b"/a/`'\"\\\n%s{}\xc3"];
/// Around the longest key, and above 16 bits.
const LENGTHS: [usize; 3] = [30_720, 30_721, 70_000];
const LIST_LENGTHS: [usize; 3] = [0, 2, 129];
const DEPTH_MAX: usize = 3;

pub(super) struct Requests<'a> {
    /// The key, prefix and lock name of an ordinary request.
    pub(super) key: &'a str,
    /// A field for a URL only ever names this one, which is the test's own.
    pub(super) url: &'a str,
}

impl Requests<'_> {
    /// A request that mostly succeeds, so that one odd field gets as far as it can.
    pub(super) fn ordinary(&self, message: &MessageDescriptor) -> DynamicMessage {
        let mut request = DynamicMessage::new(message.clone());
        for field in message.fields() {
            let value = match (field.name(), field.kind()) {
                ("leader" | "perm" | "success" | "request_put" | "create_request", Kind::Message(inner)) => {
                    Value::Message(self.ordinary(&inner))
                }
                ("key" | "prefix" | "name" | "value", Kind::Bytes) => text(&field, self.key.as_bytes()),
                ("name", Kind::String) if message.name().starts_with("Plugin") => text(&field, b"guard"),
                ("name" | "user" | "role" | "password", Kind::String) => text(&field, b"bob"),
                ("ID" | "lease", Kind::Int64) => Value::I64(LEASE),
                ("TTL", Kind::Int64) => Value::I64(7_200),
                ("isLearner" | "keys" | "in_values", Kind::Bool) => Value::Bool(true),
                _ if is_url(&field) => text(&field, self.url.as_bytes()),
                _ => continue,
            };
            request.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
        }
        request
    }

    /// The ordinary request with each boundary value in each field.
    pub(super) fn odd(&self, message: &MessageDescriptor, depth: usize) -> Vec<DynamicMessage> {
        let ordinary = self.ordinary(message);
        let mut requests = Vec::new();
        // A voter that never starts would cost the quorum, as it should.
        for field in message.fields().filter(|field| field.name() != "isLearner") {
            let mut values = self.values(&field, depth);
            if field.is_list() {
                let lists = LIST_LENGTHS.map(|length| vec![values[0].clone(); length]);
                values = values.into_iter().map(|value| vec![value]).chain(lists).map(Value::List).collect();
            }
            for value in values {
                let mut request = ordinary.clone();
                request.set_field(&field, value);
                requests.push(request);
            }
        }
        requests
    }

    fn values(&self, field: &FieldDescriptor, depth: usize) -> Vec<Value> {
        let narrow = |number: i64| i32::try_from(number << 32 >> 32).unwrap();
        match field.kind() {
            Kind::Message(inner) => {
                let odd = if depth < DEPTH_MAX { self.odd(&inner, depth + 1) } else { Vec::new() };
                [self.ordinary(&inner), DynamicMessage::new(inner)].into_iter().chain(odd).map(Value::Message).collect()
            }
            _ if is_url(field) => ["/", "/%", "/?a#b"].map(|path| Value::String(format!("{}{path}", self.url))).into(),
            Kind::String | Kind::Bytes => {
                let long = LENGTHS.map(|length| [b"/a/", &*vec![b'x'; length - 3]].concat());
                TEXTS.into_iter().chain(long.iter().map(Vec::as_slice)).map(|bytes| text(field, bytes)).collect()
            }
            Kind::Bool => [false, true].map(Value::Bool).into(),
            Kind::Enum(_) => [0, 1, 2, 3, 4, 5, -1, i32::MAX].map(Value::EnumNumber).into(),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => NUMBERS.map(Value::I64).into(),
            Kind::Uint64 | Kind::Fixed64 => NUMBERS.map(|number| Value::U64(number.cast_unsigned())).into(),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => NUMBERS.map(|number| Value::I32(narrow(number))).into(),
            Kind::Uint32 | Kind::Fixed32 => NUMBERS.map(|number| Value::U32(narrow(number).cast_unsigned())).into(),
            Kind::Double | Kind::Float => panic!("{} needs boundary values", field.full_name()),
        }
    }
}

fn is_url(field: &FieldDescriptor) -> bool {
    field.kind() == Kind::String && field.name().to_lowercase().contains("url")
}

fn text(field: &FieldDescriptor, bytes: &[u8]) -> Value {
    match field.kind() {
        Kind::String => Value::String(String::from_utf8_lossy(bytes).into_owned()),
        _ => Value::Bytes(Bytes::copy_from_slice(bytes)),
    }
}
