//! Decodes the kind, API version and metadata of a Kubernetes object, from protobuf or JSON.
//!
//! This is no stable interface. admission-rules and the script engine share it, so rules and scripts see the same fields.

mod protobuf;

use serde_json::Value;

/// The beginning of a value that the API server stores as protobuf.
pub const MAGIC: &[u8] = b"k8s\0";
pub const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The type of a part of an object.
#[derive(Clone, Copy, PartialEq)]
pub enum Shape {
    Record(&'static [Field]),
    List(&'static Shape),
    /// A map from strings to strings.
    Strings,
    String,
    /// An integer that is absent if it is 0.
    Counter,
    Integer,
    Bool,
    Timestamp,
}

/// A field's name in JSON, its number in protobuf, and its type.
pub type Field = (&'static str, u64, Shape);

pub const OBJECT: Shape = Shape::Record(&[API_VERSION, KIND, METADATA]);
/// Protobuf has these two in the envelope's `TypeMeta`.
const API_VERSION: Field = ("apiVersion", 1, Shape::String);
const KIND: Field = ("kind", 2, Shape::String);
const METADATA: Field = ("metadata", 1, Shape::Record(OBJECT_META));
const OBJECT_META: &[Field] = &[
    ("name", 1, Shape::String),
    ("generateName", 2, Shape::String),
    ("namespace", 3, Shape::String),
    ("uid", 5, Shape::String),
    ("generation", 7, Shape::Counter),
    ("creationTimestamp", 8, Shape::Timestamp),
    ("deletionTimestamp", 9, Shape::Timestamp),
    ("deletionGracePeriodSeconds", 10, Shape::Integer),
    ("labels", 11, Shape::Strings),
    ("annotations", 12, Shape::Strings),
    ("ownerReferences", 13, Shape::List(&Shape::Record(OWNER_REFERENCE))),
    ("finalizers", 14, Shape::List(&Shape::String)),
];
const OWNER_REFERENCE: &[Field] = &[
    ("kind", 1, Shape::String),
    ("name", 3, Shape::String),
    ("uid", 4, Shape::String),
    ("apiVersion", 5, Shape::String),
    ("controller", 6, Shape::Bool),
    ("blockOwnerDeletion", 7, Shape::Bool),
];

/// The parts of decoding that differ between its users.
pub trait Reader {
    type Error: for<'a> From<&'a str>;

    /// Reads an object in JSON. It needs only `apiVersion`, `kind` and `metadata`.
    fn json(text: &[u8]) -> Result<Value, Self::Error>;

    /// Formats a Unix time as in RFC 3339.
    fn timestamp(seconds: i64) -> Result<String, Self::Error>;

    /// Called before a protobuf field is read.
    fn pay_field() -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called before a value with this much text is built.
    fn pay_value(_text_bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// The result may have more fields than [`OBJECT`], empty ones, and ones of a wrong type.
pub fn decode<R: Reader>(value: &[u8]) -> Result<Value, R::Error> {
    let mut object = value.strip_prefix(MAGIC).map_or_else(|| R::json(value), protobuf::decode::<R>)?;
    if [API_VERSION, KIND].iter().any(|(name, ..)| object[name].as_str().is_none_or(str::is_empty)) {
        return Err("it has no kind or no apiVersion".into());
    }
    if object["metadata"].is_null() {
        object["metadata"] = serde_json::json!({});
    }
    Ok(object)
}

/// Whether a field counts as absent, as in Kubernetes' JSON.
pub fn is_empty(value: &Value, shape: Shape) -> bool {
    match (shape, value) {
        (Shape::String, Value::String(text)) => text.is_empty(),
        (Shape::Strings, Value::Object(members)) => members.is_empty(),
        (Shape::List(_), Value::Array(items)) => items.is_empty(),
        (Shape::Counter, Value::Number(_)) => *value == 0,
        _ => value.is_null(),
    }
}
