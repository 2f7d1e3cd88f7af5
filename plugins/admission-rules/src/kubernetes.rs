//! The kind, API version and metadata of a Kubernetes object.
//!
//! ```text
//! protobuf --decode--> JSON --select the fields of OBJECT--> CEL value
//! ```
//!
//! Both encodings share the last step, so they give the same result. Empty fields are absent, as in Kubernetes' JSON.

mod protobuf;

use std::collections::HashMap;

use chrono::SubsecRound;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

use crate::{
    budget,
    json::{self, CelValue, Tree},
    text::brief,
    time::Time,
};

/// The beginning of a value that the API server stores as protobuf.
pub(crate) const MAGIC: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The cost of building one field or element, and of skipping or copying text.
const NODE_FUEL: u64 = 2_500;
const NODE_BYTES: u64 = 200;
const FUEL_PER_BYTE: u64 = 40;

/// The type of a part of an object.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Shape {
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
pub(crate) type Field = (&'static str, u64, Shape);

pub(crate) const OBJECT: Shape = Shape::Record(&[API_VERSION, KIND, METADATA]);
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

/// The reason why a value gives no object.
enum Error {
    TooExpensive,
    Invalid(String),
}

impl From<budget::Exceeded> for Error {
    fn from(_: budget::Exceeded) -> Self {
        Self::TooExpensive
    }
}

impl From<&str> for Error {
    fn from(why: &str) -> Self {
        Self::Invalid(why.into())
    }
}

/// The error is a reason for a denial.
pub(crate) fn parse(value: &[u8]) -> Result<CelValue<'static>, String> {
    if value.starts_with(ENCRYPTED) {
        return Err("the value is encrypted by the API server, so no rule can read the object".into());
    }
    object(value).map_err(|error| match error {
        Error::TooExpensive => budget::Exceeded.into(),
        Error::Invalid(why) => format!("the value is no Kubernetes object: {why}"),
    })
}

fn object(value: &[u8]) -> Result<CelValue<'static>, Error> {
    let mut object = value.strip_prefix(MAGIC).map_or_else(|| decode_json(value), protobuf::decode)?;
    if [API_VERSION, KIND].iter().any(|(name, ..)| object[name].as_str().is_none_or(str::is_empty)) {
        return Err("it has no kind or no apiVersion".into());
    }
    if object["metadata"].is_null() {
        object["metadata"] = serde_json::json!({});
    }
    select(object, OBJECT, "object")
}

/// Skips `spec` and the like without building them.
fn decode_json(text: &[u8]) -> Result<Value, Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Head<'a> {
        api_version: Option<String>,
        kind: Option<String>,
        #[serde(borrow)]
        metadata: Option<&'a RawValue>,
    }
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err("it is neither protobuf nor a JSON object".into());
    }
    pay(text.len())?;
    let head: Head = serde_json::from_slice(text).map_err(|error| Error::Invalid(brief(error)))?;
    let metadata = json::parse(head.metadata.map_or("null", RawValue::get).as_bytes()).map_err(Error::Invalid)?;
    let members: [(_, Value); 3] =
        [(API_VERSION.0, head.api_version.into()), (KIND.0, head.kind.into()), (METADATA.0, metadata)];
    Ok(members.into_iter().collect())
}

fn select(value: Value, shape: Shape, name: &str) -> Result<CelValue<'static>, Error> {
    pay(0)?;
    let mut selected = HashMap::new();
    Ok(match (shape, value) {
        (Shape::Record(fields), Value::Object(mut members)) => {
            for &(name, _, shape) in fields {
                if let Some(member) = members.remove(name).filter(|member| !is_empty(member, shape)) {
                    CelValue::insert(&mut selected, name.into(), select(member, shape, name)?);
                }
            }
            Tree::object(selected)
        }
        (Shape::Strings, Value::Object(members)) => {
            for (key, member) in members {
                CelValue::insert(&mut selected, key.into(), select(member, Shape::String, name)?);
            }
            Tree::object(selected)
        }
        (Shape::List(shape), Value::Array(items)) => {
            Tree::array(items.into_iter().map(|item| select(item, *shape, name)).collect::<Result<_, _>>()?)
        }
        (Shape::String, Value::String(text)) => Tree::string(text.into()),
        (Shape::String, Value::Null) => Tree::string("".into()),
        (Shape::Counter | Shape::Integer, number) if number.is_i64() => Tree::scalar(number),
        (Shape::Bool, boolean @ Value::Bool(_)) => Tree::scalar(boolean),
        // Kubernetes keeps whole seconds.
        (Shape::Timestamp, Value::String(text)) if let Ok(Time::Timestamp(at)) = Time::parse_timestamp(&text) => {
            Box::new(Time::Timestamp(at.trunc_subsecs(0)))
        }
        _ => return Err(Error::Invalid(format!("`{name}` has the wrong type"))),
    })
}

fn is_empty(value: &Value, shape: Shape) -> bool {
    match (shape, value) {
        (Shape::String, Value::String(text)) => text.is_empty(),
        (Shape::Strings, Value::Object(members)) => members.is_empty(),
        (Shape::List(_), Value::Array(items)) => items.is_empty(),
        (Shape::Counter, Value::Number(_)) => *value == 0,
        _ => value.is_null(),
    }
}

fn pay(text_bytes: usize) -> Result<(), budget::Exceeded> {
    budget::spend(NODE_FUEL + FUEL_PER_BYTE * text_bytes as u64)?;
    budget::hold(NODE_BYTES + 3 * text_bytes as u64)
}
