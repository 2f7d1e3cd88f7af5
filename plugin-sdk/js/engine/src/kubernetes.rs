//! `op.kubernetes()`: the fields that admission-rules sees of an object. Absent maps and lists are empty.

use kuorum_plugin_sdk::kubernetes::{ENCRYPTED, OBJECT, Reader, Shape, decode, is_empty};
use rquickjs::{Ctx, Exception, IntoJs as _, Object, Result, Value};
use serde_json::{Value as Json, json};

use crate::inputs::{define, record};

struct Unmetered;

impl Reader for Unmetered {
    type Error = String;

    /// Skips `spec` and the like without building them.
    fn json(text: &[u8]) -> std::result::Result<Json, String> {
        #[derive(serde::Deserialize, Default)]
        #[serde(rename_all = "camelCase", default)]
        struct Head {
            api_version: Json,
            kind: Json,
            metadata: Json,
        }
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err("it is neither protobuf nor a JSON object".into());
        }
        let head: Head = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        Ok(json!({ "apiVersion": head.api_version, "kind": head.kind, "metadata": head.metadata }))
    }

    fn timestamp(seconds: i64) -> std::result::Result<String, String> {
        let at = chrono::DateTime::from_timestamp(seconds, 0).ok_or("a timestamp is out of range")?;
        Ok(format!("{}T{}Z", at.date_naive(), at.time()))
    }
}

pub(crate) fn object<'js>(js: &Ctx<'js>, value: &[u8]) -> Result<Value<'js>> {
    if value.starts_with(ENCRYPTED) {
        return Err(Exception::throw_type(
            js,
            "the value is encrypted by the API server, so no script can read the object",
        ));
    }
    select(js, &decode::<Unmetered>(value).map_err(|why| invalid(js, &why))?, OBJECT, "object")
}

fn invalid(js: &Ctx<'_>, why: &str) -> rquickjs::Error {
    Exception::throw_type(js, &format!("the value is no Kubernetes object: {why}"))
}

fn select<'js>(js: &Ctx<'js>, value: &Json, shape: Shape, name: &str) -> Result<Value<'js>> {
    match (shape, value) {
        (Shape::Record(fields), Json::Object(_)) => {
            let object = record(js)?;
            for &(name, _, shape) in fields {
                let is_there = matches!(shape, Shape::Strings | Shape::List(_)) || !is_empty(&value[name], shape);
                define(&object, name, is_there.then(|| select(js, &value[name], shape, name)).transpose()?)?;
            }
            object.into_js(js)
        }
        (Shape::Strings, Json::Object(_) | Json::Null) => {
            let map = Object::new_proto(js.clone(), None)?;
            for (key, member) in value.as_object().into_iter().flatten() {
                define(&map, key, select(js, member, Shape::String, name)?)?;
            }
            map.into_js(js)
        }
        (Shape::List(shape), Json::Array(_) | Json::Null) => {
            let items = value.as_array().into_iter().flatten().map(|item| select(js, item, *shape, name));
            items.collect::<Result<Vec<_>>>()?.into_js(js)
        }
        (Shape::String | Shape::Timestamp, Json::String(text)) => text.as_str().into_js(js),
        (Shape::String, Json::Null) => "".into_js(js),
        (Shape::Counter | Shape::Integer, number) if number.is_i64() => number.as_f64().into_js(js),
        (Shape::Bool, Json::Bool(is_so)) => is_so.into_js(js),
        _ => Err(invalid(js, &format!("{name} has the wrong type"))),
    }
}
