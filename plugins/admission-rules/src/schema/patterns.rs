//! Rewrites a schema's patterns in the syntax of the regex crate, which is how boon reads them.

use std::mem;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use super::outline::child;
use crate::pattern::{self, Dialect};

/// The bytes that are percent-encoded in a `$ref`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');

/// Takes the sorted pointers of all subschemas. Those within `patternProperties` are stale afterwards.
pub(super) fn rewrite(schema: &mut Value, pointers: &[String]) -> Result<(), String> {
    let mut moves = Vec::new();
    for pointer in pointers.iter().rev() {
        let Some(subschema) = schema.pointer_mut(pointer) else { continue };
        if let Some(Value::String(source)) = subschema.get_mut("pattern") {
            *source = pattern::translate(source, Dialect::Schema)?;
        }
        let Some(Value::Object(members)) = subschema.get_mut("patternProperties") else { continue };
        let parent = child(pointer, "patternProperties");
        let mut renamed = Vec::new();
        for (source, member) in mem::take(members) {
            let mut name = pattern::translate(&source, Dialect::Schema)?;
            // Two spellings of one pattern each keep their subschema.
            while members.contains_key(&name) {
                name += "(?:)";
            }
            renamed.push((child(&parent, &source), child(&parent, &name)));
            members.insert(name, member);
        }
        moves.push(renamed);
    }
    for pointer in pointers {
        if let Some(Value::String(target)) = schema.pointer_mut(&child(&follow(pointer, &moves), "$ref"))
            && !moves.is_empty()
        {
            let moved = follow(&percent_decode_str(&target[1..]).decode_utf8_lossy(), &moves);
            *target = format!("#{}", utf8_percent_encode(&moved, ESCAPED));
        }
    }
    Ok(())
}

/// The new pointer of a subschema. `moves` has the old and new pointers in each `patternProperties`, the innermost first.
fn follow(pointer: &str, moves: &[Vec<(String, String)>]) -> String {
    moves.iter().fold(pointer.to_owned(), |pointer, renamed| {
        let moved = renamed.iter().find_map(|(old, new)| {
            let below = pointer.strip_prefix(old).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
            Some(format!("{new}{below}"))
        });
        moved.unwrap_or(pointer)
    })
}
