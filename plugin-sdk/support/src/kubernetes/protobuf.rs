//! Decodes Kubernetes' envelope `runtime.Unknown`, and the metadata of the object in it, to JSON.
//!
//! A repeated singular field or map key is refused, as in JSON. The API server never writes one.

use serde_json::{Map, Value, json};

use super::{API_VERSION, Field, KIND, METADATA, Reader, Shape};

const MALFORMED: &str = "its protobuf is malformed";

#[derive(Clone, Copy)]
enum Wire<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Fixed,
}

pub(super) fn decode<R: Reader>(envelope: &[u8]) -> Result<Value, R::Error> {
    let [type_meta, raw, encoding, content_type] = first_fields::<R, _>(envelope)?;
    let mut object = match (encoding, content_type) {
        (b"", b"" | b"application/vnd.kubernetes.protobuf") => record::<R>(raw, &[METADATA])?.into(),
        (b"", b"application/json") => R::json(raw)?,
        _ => return Err("its encoding is not supported".into()),
    };
    record::<R>(type_meta, &[API_VERSION, KIND])?.into_iter().for_each(|(name, member)| object[name] = member);
    Ok(object)
}

fn record<R: Reader>(mut message: &[u8], fields: &[Field]) -> Result<Map<String, Value>, R::Error> {
    let mut members = Map::new();
    while let Some((number, wire)) = next_field::<R>(&mut message)? {
        let Some(&(name, _, shape)) = fields.iter().find(|field| field.1 == number) else { continue };
        let member = value::<R>(wire, shape)?;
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
fn value<R: Reader>(wire: Wire, shape: Shape) -> Result<Value, R::Error> {
    R::pay_value(0)?;
    let text = |bytes: &[u8]| R::pay_value(bytes.len()).map(|()| String::from_utf8_lossy(bytes).into_owned());
    Ok(match (shape, wire) {
        (Shape::Record(fields), Wire::Bytes(message)) => record::<R>(message, fields)?.into(),
        (Shape::List(element), _) => vec![value::<R>(wire, *element)?].into(),
        (Shape::Strings, Wire::Bytes(entry)) => {
            let [key, member] = first_fields::<R, _>(entry)?;
            json!({text(key)?: text(member)?})
        }
        (Shape::String, Wire::Bytes(bytes)) => text(bytes)?.into(),
        (Shape::Counter | Shape::Integer, Wire::Varint(number)) => number.cast_signed().into(),
        (Shape::Bool, Wire::Varint(number)) => (number != 0).into(),
        (Shape::Timestamp, Wire::Bytes([])) => Value::Null,
        (Shape::Timestamp, Wire::Bytes(message)) => {
            let seconds =
                record::<R>(message, &[("seconds", 1, Shape::Integer)])?.get("seconds").and_then(Value::as_i64);
            R::timestamp(seconds.unwrap_or(0))?.into()
        }
        _ => return Err(MALFORMED.into()),
    })
}

/// The bytes of the fields 1 to `N`. An absent field is empty.
fn first_fields<R: Reader, const N: usize>(mut message: &[u8]) -> Result<[&[u8]; N], R::Error> {
    let mut found = [None; N];
    while let Some((number, wire)) = next_field::<R>(&mut message)? {
        match (usize::try_from(number - 1).ok().and_then(|at| found.get_mut(at)), wire) {
            (None, _) => {}
            (Some(place @ None), Wire::Bytes(bytes)) => *place = Some(bytes),
            _ => return Err(MALFORMED.into()),
        }
    }
    Ok(found.map(Option::unwrap_or_default))
}

fn next_field<'a, R: Reader>(message: &mut &'a [u8]) -> Result<Option<(u64, Wire<'a>)>, R::Error> {
    if message.is_empty() {
        return Ok(None);
    }
    R::pay_field()?;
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
