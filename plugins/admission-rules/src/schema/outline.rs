//! Records which subschemas apply to which parts of a value. That bounds the cost of a validation before boon starts it.
//!
//! boon cannot be stopped, and a recursive schema with alternatives costs time exponential in the depth of a value. The outline
//! assumes that every alternative is tried. It refuses references that it cannot follow, and keywords that boon does not know.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::{draft::Draft, place};
use crate::{
    budget::{self, Exceeded},
    pattern::{MatchCost, Pattern},
};

/// Subschemas within subschemas, in the schema's text. boon's check against the metaschema is recursive.
const NESTING_MAX: usize = 32;
/// boon's compile time is quadratic in their number. These take half of the fuel of an instance's start.
const SUBSCHEMAS_MAX: usize = 2_000;
/// Subschemas that are applied within each other, references included.
const DEPTH_MAX: usize = 320;
/// The cost of applying one subschema. Its error may be kept, with a copy of the path to the value.
const VISIT_FUEL: u64 = 3_000;
const VISIT_BYTES: u64 = 100;
const LEVEL_FUEL: u64 = 60;
const LEVEL_BYTES: u64 = 12;
/// The cost of comparing or hashing one element, or of looking up one name.
const ELEMENT_FUEL: u64 = 500;
const FUEL_PER_BYTE: u64 = 30;
const FORMAT_FUEL_PER_BYTE: u64 = 300;

const ASSERTIONS: &str = "type const enum required dependentRequired minimum maximum exclusiveMinimum exclusiveMaximum \
    minLength maxLength minItems maxItems minContains maxContains minProperties maxProperties";
const ANNOTATIONS: &str = "$comment title description default examples deprecated readOnly writeOnly contentEncoding \
    contentMediaType example externalDocs";
/// Left out are those that need Unicode tables, or whose cost is not linear.
const FORMATS: &str = "date time date-time duration email hostname ipv4 ipv6 uri uri-reference uuid json-pointer";
/// OpenAPI's formats, which only describe.
const OPENAPI_FORMATS: &str = "int32 int64 float double byte binary password int-or-string";

/// The subschemas, the root first.
pub(super) struct Outline(Vec<Subschema>);

/// The numbers are indexes into the [`Outline`].
#[derive(Default)]
struct Subschema {
    /// The cost of the assertions, apart from the size of the value.
    fuel: u64,
    /// Applied to the value itself.
    in_place: Vec<usize>,
    properties: BTreeMap<String, usize>,
    /// Applied to the members that `properties` lacks.
    other_members: Vec<usize>,
    all_members: Vec<usize>,
    names: Vec<usize>,
    name_patterns: Vec<MatchCost>,
    first_items: Vec<usize>,
    all_items: Vec<usize>,
    pattern: Option<MatchCost>,
    has_format: bool,
    has_unique_items: bool,
}

#[derive(Clone, Copy, Default)]
struct Depth {
    subschemas: usize,
    levels: u64,
}

impl Outline {
    /// Also returns the sorted pointers of all subschemas.
    pub(super) fn of(schema: &Value) -> Result<(Self, Vec<String>), String> {
        let mut reader = Reader { draft: Draft::of(schema), ..Reader::default() };
        reader.subschema(schema, String::new(), 0)?;
        let Reader { mut subschemas, indexes, references, .. } = reader;
        for (from, pointer, target) in references {
            let to =
                percent_decode_str(&target[1..]).decode_utf8().ok().and_then(|decoded| indexes.get(decoded.as_ref()));
            subschemas[from]
                .in_place
                .push(*to.ok_or_else(|| format!("{}: {target} is no subschema", place(&pointer)))?);
        }
        let outline = Self(subschemas);
        budget::start(0, 0);
        for (pointer, &index) in &indexes {
            let visited = budget::scope(|| outline.visit(index, &Value::Null, Depth::default()));
            visited.map_err(|_| format!("{}: its references form a loop, or are too many", place(pointer)))?;
        }
        Ok((outline, indexes.into_keys().collect()))
    }

    /// Pays for the validation of a value.
    pub(super) fn pay(&self, value: &Value) -> Result<(), Exceeded> {
        self.visit(0, value, Depth::default())
    }

    fn visit(&self, index: usize, value: &Value, depth: Depth) -> Result<(), Exceeded> {
        if depth.subschemas == DEPTH_MAX {
            return Err(Exceeded);
        }
        let subschema = &self.0[index];
        budget::spend(VISIT_FUEL + subschema.fuel + LEVEL_FUEL * depth.subschemas as u64)?;
        budget::hold(VISIT_BYTES + LEVEL_BYTES * depth.levels)?;
        let here = Depth { subschemas: depth.subschemas + 1, ..depth };
        let below = Depth { levels: depth.levels + 1, ..here };
        subschema.in_place.iter().try_for_each(|index| self.visit(*index, value, here))?;
        match value {
            Value::String(text) => {
                let fuel_per_byte = if subschema.has_format { FORMAT_FUEL_PER_BYTE } else { FUEL_PER_BYTE };
                budget::spend(text.len() as u64 * fuel_per_byte)?;
                subschema.pattern.map_or(Ok(()), |pattern| pattern.pay(text))
            }
            Value::Array(items) => items.iter().enumerate().try_for_each(|(at, item)| {
                if subschema.has_unique_items { pay_for_hash(item) } else { budget::spend(ELEMENT_FUEL) }?;
                let mut applied = subschema.first_items.get(at).into_iter().chain(&subschema.all_items);
                applied.try_for_each(|index| self.visit(*index, item, below))
            }),
            Value::Object(members) => {
                members.iter().try_for_each(|(name, member)| self.visit_member(subschema, name, member, below))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
        }
    }

    fn visit_member(&self, subschema: &Subschema, name: &str, member: &Value, depth: Depth) -> Result<(), Exceeded> {
        budget::spend(2 * ELEMENT_FUEL + FUEL_PER_BYTE * name.len() as u64)?;
        subschema.name_patterns.iter().try_for_each(|pattern| pattern.pay(name))?;
        subschema.names.iter().try_for_each(|index| self.visit(*index, &name.into(), depth))?;
        let own = subschema.properties.get(name).map_or(&subschema.other_members[..], std::slice::from_ref);
        own.iter().chain(&subschema.all_members).try_for_each(|index| self.visit(*index, member, depth))
    }
}

pub(super) fn pay_for_hash(value: &Value) -> Result<(), Exceeded> {
    budget::spend(3 * ELEMENT_FUEL + FUEL_PER_BYTE * value.as_str().map_or(0, str::len) as u64)?;
    match value {
        Value::Array(items) => items.iter().try_for_each(pay_for_hash),
        Value::Object(members) => members.values().try_for_each(pay_for_hash),
        _ => Ok(()),
    }
}

/// Reads a schema's text. It skips keywords of the wrong type, which boon reports.
#[derive(Default)]
struct Reader<'a> {
    draft: Draft,
    subschemas: Vec<Subschema>,
    /// By JSON pointer.
    indexes: BTreeMap<String, usize>,
    /// The subschema, the place and the target of each `$ref`.
    references: Vec<(usize, String, &'a str)>,
}

impl<'a> Reader<'a> {
    fn subschema(&mut self, schema: &'a Value, pointer: String, nesting: usize) -> Result<usize, String> {
        if nesting > NESTING_MAX {
            return Err(format!("subschemas are nested more than {NESTING_MAX} deep: move some to $defs"));
        }
        let index = self.subschemas.len();
        if index == SUBSCHEMAS_MAX {
            return Err(format!("there are more than {SUBSCHEMAS_MAX} subschemas: share some through $defs"));
        }
        self.subschemas.push(Subschema::default());
        let mut subschema = Subschema::default();
        for (keyword, argument) in schema.as_object().into_iter().flatten() {
            let pointer = child(&pointer, keyword);
            let refuse = |why: String| format!("{}: {why}", place(&pointer));
            match (keyword.as_str(), argument.as_str()) {
                ("$ref", Some(target)) if target.starts_with('#') => {
                    self.references.push((index, pointer.clone(), target))
                }
                ("$ref", _) => return Err(refuse("only references within the schema work, such as #/$defs/a".into())),
                ("$schema" | "$id" | "id", _) if nesting == 0 => {}
                _ if self.applicator(&mut subschema, (keyword, argument), &pointer, nesting + 1)? => {}
                _ => assertion(&mut subschema, keyword, argument).map_err(refuse)?,
            }
            if let Some(siblings) = schema.as_object().filter(|_| constrains(keyword)) {
                self.draft.check(keyword, siblings).map_err(|why| format!("{}: {why}", place(&pointer)))?;
            }
        }
        self.subschemas[index] = subschema;
        self.indexes.insert(pointer, index);
        Ok(index)
    }

    /// Reads a keyword that has subschemas. Returns false for any other.
    fn applicator(
        &mut self,
        subschema: &mut Subschema,
        (keyword, argument): (&str, &'a Value),
        pointer: &str,
        nesting: usize,
    ) -> Result<bool, String> {
        let mut read = |schema: &'a Value, pointer: String| self.subschema(schema, pointer, nesting);
        let (list, members) = (argument.as_array().into_iter().flatten(), argument.as_object().into_iter().flatten());
        match keyword {
            "not" | "if" | "then" | "else" => subschema.in_place.push(read(argument, pointer.into())?),
            "additionalProperties" | "unevaluatedProperties" => {
                subschema.other_members.push(read(argument, pointer.into())?);
            }
            "propertyNames" => subschema.names.push(read(argument, pointer.into())?),
            "items" | "additionalItems" | "unevaluatedItems" | "contains" if !argument.is_array() => {
                subschema.all_items.push(read(argument, pointer.into())?);
            }
            "allOf" | "anyOf" | "oneOf" | "items" | "prefixItems" => {
                let applied =
                    if keyword.ends_with("Of") { &mut subschema.in_place } else { &mut subschema.first_items };
                for (at, schema) in list.enumerate() {
                    applied.push(read(schema, format!("{pointer}/{at}"))?);
                }
            }
            "properties" | "patternProperties" | "dependencies" | "dependentSchemas" | "$defs" | "definitions" => {
                for (name, schema) in members {
                    let index = read(schema, child(pointer, name))?;
                    match keyword {
                        "properties" => drop(subschema.properties.insert(name.clone(), index)),
                        "patternProperties" => {
                            let pattern = Pattern::compile(name).map_err(|why| format!("{}: {why}", place(pointer)))?;
                            subschema.name_patterns.push(pattern.cost);
                            subschema.all_members.push(index);
                        }
                        "dependencies" | "dependentSchemas" => subschema.in_place.push(index),
                        _ => {}
                    }
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn assertion(subschema: &mut Subschema, keyword: &str, argument: &Value) -> Result<(), String> {
    match (keyword, argument.as_str().unwrap_or_default()) {
        ("pattern", source) => subschema.pattern = Some(Pattern::compile(source)?.cost),
        ("uniqueItems", _) => subschema.has_unique_items = true,
        ("format", name) if is_enforced_format(name) => subschema.has_format = true,
        ("format", name) if has(OPENAPI_FORMATS, name) => {}
        ("format", _) => return Err(format!("unknown format: there are {}", FORMATS.replace(' ', ", "))),
        // Fractions are doubles, so 19.99 would be no multiple of 0.01.
        ("multipleOf", _) if argument.as_f64().is_some_and(|factor| (factor * 1024.0).fract() != 0.0) => {
            return Err("decimal fractions cannot be checked exactly".into());
        }
        ("multipleOf", _) => {}
        ("nullable", _) => return Err(r#"this is OpenAPI: add "null" to the type instead"#.into()),
        _ if has(ASSERTIONS, keyword) => subschema.fuel += FUEL_PER_BYTE * argument.to_string().len() as u64,
        _ if has(ANNOTATIONS, keyword) || keyword.starts_with("x-") => {}
        _ if keyword.starts_with('$') => return Err("this keyword is not supported here".into()),
        _ => return Err("unknown keyword: correct it, or begin it with x- to have it ignored".into()),
    }
    Ok(())
}

pub(super) fn is_enforced_format(name: &str) -> bool {
    has(FORMATS, name)
}

fn constrains(keyword: &str) -> bool {
    !(keyword.starts_with('$')
        || keyword.starts_with("x-")
        || has(ANNOTATIONS, keyword)
        || has("id definitions", keyword))
}

fn has(words: &str, word: &str) -> bool {
    words.split(' ').any(|known| known == word)
}

pub(super) fn child(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"))
}
