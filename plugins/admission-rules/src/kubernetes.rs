//! The kind, API version and metadata of a Kubernetes object.
//!
//! ```text
//! protobuf --decode--> JSON --select the fields of OBJECT--> CEL value
//! ```
//!
//! Both encodings share the last step, so they give the same result. Empty fields are absent, as in Kubernetes' JSON.

use std::collections::HashMap;

use chrono::{DateTime, SubsecRound};
use kuorum_plugin_sdk::kubernetes::{ENCRYPTED, Reader, decode, is_empty};
pub(crate) use kuorum_plugin_sdk::kubernetes::{MAGIC, OBJECT, Shape};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

use crate::{
    budget,
    json::{self, CelValue, Tree},
    text::brief,
    time::Time,
};

/// The cost of finding the end of a protobuf field.
const FIELD_FUEL: u64 = 500;
/// The cost of building one field or element, and of skipping or copying text.
const NODE_FUEL: u64 = 2_500;
const NODE_BYTES: u64 = 200;
const FUEL_PER_BYTE: u64 = 40;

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
    decode::<Metered>(value).and_then(|object| select(object, OBJECT, "object")).map_err(|error| match error {
        Error::TooExpensive => budget::Exceeded.into(),
        Error::Invalid(why) => format!("the value is no Kubernetes object: {why}"),
    })
}

struct Metered;

impl Reader for Metered {
    type Error = Error;

    fn json(text: &[u8]) -> Result<Value, Error> {
        decode_json(text)
    }

    fn timestamp(seconds: i64) -> Result<String, Error> {
        Ok(Time::timestamp(DateTime::from_timestamp(seconds, 0))?.to_string())
    }

    fn pay_field() -> Result<(), Error> {
        Ok(budget::spend(FIELD_FUEL)?)
    }

    fn pay_value(text_bytes: usize) -> Result<(), Error> {
        Ok(pay(text_bytes)?)
    }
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
        [("apiVersion", head.api_version.into()), ("kind", head.kind.into()), ("metadata", metadata)];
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

fn pay(text_bytes: usize) -> Result<(), budget::Exceeded> {
    budget::spend(NODE_FUEL + FUEL_PER_BYTE * text_bytes as u64)?;
    budget::hold(NODE_BYTES + 3 * text_bytes as u64)
}
