//! Decodes Kubernetes' envelope `runtime.Unknown`, and the metadata of the object in it, to JSON.
//!
//! A repeated singular field or map key is refused, as in JSON. The API server never writes one.

use chrono::DateTime;
use serde_json::{Map, Value, json};

use super::{API_VERSION, Error, Field, KIND, METADATA, Shape, decode_json, pay};
use crate::{budget, time::Time};

const MALFORMED: &str = "its protobuf is malformed";
/// The cost of finding a field's end.
const FIELD_FUEL: u64 = 500;

#[derive(Clone, Copy)]
enum Wire<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Fixed,
}

pub(super) fn decode(envelope: &[u8]) -> Result<Value, Error> {
    let [type_meta, raw, encoding, content_type] = first_fields(envelope)?;
    let mut object = match (encoding, content_type) {
        (b"", b"" | b"application/vnd.kubernetes.protobuf") => record(raw, &[METADATA])?.into(),
        (b"", b"application/json") => decode_json(raw)?,
        _ => return Err("its encoding is not supported".into()),
    };
    record(type_meta, &[API_VERSION, KIND])?.into_iter().for_each(|(name, member)| object[name] = member);
    Ok(object)
}

fn record(mut message: &[u8], fields: &[Field]) -> Result<Map<String, Value>, Error> {
    let mut members = Map::new();
    while let Some((number, wire)) = next_field(&mut message)? {
        let Some(&(name, _, shape)) = fields.iter().find(|field| field.1 == number) else { continue };
        let member = value(wire, shape)?;
        match (members.get_mut(name), member, shape) {
            (None, member, _) => drop(members.insert(name.into(), member)),
            (Some(Value::Array(items)), Value::Array(more), _) => items.extend(more),
            (Some(Value::Object(entries)), Value::Object(more), Shape::Strings)
                if more.keys().all(|key| !entries.contains_key(key)) =>
            {
                entries.extend(more)
            }
            _ => return Err(MALFORMED.into()),
        }
    }
    Ok(members)
}

/// Decodes one occurrence of a field. A list or a map gets one element.
fn value(wire: Wire, shape: Shape) -> Result<Value, Error> {
    pay(0)?;
    let text = |bytes: &[u8]| pay(bytes.len()).map(|()| String::from_utf8_lossy(bytes).into_owned());
    Ok(match (shape, wire) {
        (Shape::Record(fields), Wire::Bytes(message)) => record(message, fields)?.into(),
        (Shape::List(element), _) => vec![value(wire, *element)?].into(),
        (Shape::Strings, Wire::Bytes(entry)) => {
            let [key, member] = first_fields(entry)?;
            json!({text(key)?: text(member)?})
        }
        (Shape::String, Wire::Bytes(bytes)) => text(bytes)?.into(),
        (Shape::Counter | Shape::Integer, Wire::Varint(number)) => number.cast_signed().into(),
        (Shape::Bool, Wire::Varint(number)) => (number != 0).into(),
        (Shape::Timestamp, Wire::Bytes([])) => Value::Null,
        (Shape::Timestamp, Wire::Bytes(message)) => {
            let seconds = record(message, &[("seconds", 1, Shape::Integer)])?.get("seconds").and_then(Value::as_i64);
            Time::timestamp(DateTime::from_timestamp(seconds.unwrap_or(0), 0))?.to_string().into()
        }
        _ => return Err(MALFORMED.into()),
    })
}

/// The bytes of the fields 1 to `N`. An absent field is empty.
fn first_fields<const N: usize>(mut message: &[u8]) -> Result<[&[u8]; N], Error> {
    let mut found = [None; N];
    while let Some((number, wire)) = next_field(&mut message)? {
        match (usize::try_from(number - 1).ok().and_then(|at| found.get_mut(at)), wire) {
            (None, _) => {}
            (Some(place @ None), Wire::Bytes(bytes)) => *place = Some(bytes),
            _ => return Err(MALFORMED.into()),
        }
    }
    Ok(found.map(Option::unwrap_or_default))
}

fn next_field<'a>(message: &mut &'a [u8]) -> Result<Option<(u64, Wire<'a>)>, Error> {
    if message.is_empty() {
        return Ok(None);
    }
    budget::spend(FIELD_FUEL)?;
    let tag = varint(message).filter(|tag| (8..=u32::MAX.into()).contains(tag)).ok_or(MALFORMED)?;
    let wire = match tag & 7 {
        0 => varint(message).map(Wire::Varint),
        1 => message.split_off(..8).map(|_| Wire::Fixed),
        2 => varint(message).and_then(|length| message.split_off(..usize::try_from(length).ok()?)).map(Wire::Bytes),
        5 => message.split_off(..4).map(|_| Wire::Fixed),
        _ => None,
    };
    Ok(Some((tag >> 3, wire.ok_or(MALFORMED)?)))
}

fn varint(message: &mut &[u8]) -> Option<u64> {
    let last = message.iter().take(10).position(|byte| *byte < 0x80)?;
    Some(message.split_off(..=last)?.iter().rfold(0, |number, byte| (number << 7) | u64::from(byte & 0x7f)))
}
