//! Checks the keywords that boon would get wrong, because it compares numbers as doubles.
//!
//! A custom format is boon's only hook. So these keywords are taken out of their subschema, and a format checks them in their
//! place, also under `not` or `oneOf`. A format is a function without state: each has a slot in a thread-local table.

use std::{cell::RefCell, cmp::Ordering, error::Error, rc::Rc};

use boon::{Compiler, Format};
use serde_json::{Map, Value, json};

use super::{
    draft::Draft,
    outline::{is_enforced_format, pay_for_hash},
};
use crate::{
    budget,
    number::{self, INEXACT, Number, Rounded, all_equal, any_equal},
    text::brief,
};

/// The beginning of the names of these formats.
pub(super) const FORMAT: &str = "exact-";
/// The cost of sorting or recording one large number.
const NUMBER_FUEL: u64 = 3_000;
const MESSAGE_FUEL_PER_BYTE: u64 = 150;

macro_rules! slots {
    ($($slot:literal)*) => { &[$(Format { name: concat!("exact-", $slot), func: |value| check($slot, value) }),*] };
}

/// Subschemas with equal keywords share a slot. The last is for all that find none free, and refuses large numbers.
const SLOTS: &[Format] = slots!(
    0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32
    33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50 51 52 53 54 55 56 57 58 59 60 61 62 63 64
);

thread_local! {
    static TABLE: RefCell<Rc<Vec<Keywords>>> = RefCell::default();
    /// The reason why a keyword had no result. As a mere failure of the format, `not` would turn it into a pass.
    static UNDECIDED: RefCell<Option<String>> = const { RefCell::new(None) };
}

type Keywords = Map<String, Value>;

/// The keywords that were taken out of a schema.
pub(super) struct Numbers {
    table: Rc<Vec<Keywords>>,
    rounded: Rounded,
}

impl Numbers {
    /// Rewrites the subschemas at `pointers`. The schema must be the last JSON that was parsed.
    pub(super) fn extract(schema: &mut Value, pointers: &[String], compiler: &mut Compiler) -> Self {
        let (draft, mut table) = (Draft::of(schema), Vec::new());
        for pointer in pointers {
            let Some(Value::Object(subschema)) = schema.pointer_mut(pointer) else { continue };
            let inexact = subschema.iter().filter(|(keyword, _)| is_inexact(keyword, subschema, draft));
            let keywords: Keywords = inexact.map(|(keyword, argument)| (keyword.clone(), argument.clone())).collect();
            if keywords.is_empty() {
                continue;
            }
            let slot = table.iter().position(|known| *known == keywords).unwrap_or(table.len());
            if slot + 1 < SLOTS.len() {
                subschema.retain(|keyword, _| keyword == "uniqueItems" || !keywords.contains_key(keyword));
                table.resize(table.len().max(slot + 1), keywords);
            }
            compiler.register_format(SLOTS[slot]);
            add_format(subschema, SLOTS[slot].name);
        }
        Self { table: table.into(), rounded: number::take_rounded() }
    }

    /// Runs boon with these keywords in the table.
    pub(super) fn during(&self, validation: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        budget::spend(NUMBER_FUEL * self.rounded.len() as u64)?;
        number::add_rounded(&self.rounded);
        TABLE.set(Rc::clone(&self.table));
        let result = validation();
        UNDECIDED.take().map_or(result, Err)
    }
}

/// False for a keyword with an invalid argument, which boon reports.
fn is_inexact(keyword: &str, subschema: &Keywords, draft: Draft) -> bool {
    let is_large = |keyword| subschema.get(keyword).and_then(Number::of_json).is_some_and(Number::is_large);
    let argument = &subschema[keyword];
    match keyword {
        "exclusiveMinimum" if draft == Draft::V4 => argument.is_boolean() && is_large("minimum"),
        "exclusiveMaximum" if draft == Draft::V4 => argument.is_boolean() && is_large("maximum"),
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" => is_large(keyword),
        "multipleOf" => argument.as_f64().is_some_and(|factor| factor > 0.0),
        "const" => !large_numbers(argument).is_empty(),
        "enum" => argument.is_array() && !large_numbers(argument).is_empty(),
        "uniqueItems" => *argument == true,
        _ => false,
    }
}

fn add_format(subschema: &mut Keywords, name: &str) {
    if !subschema.get("format").and_then(Value::as_str).is_some_and(is_enforced_format) {
        subschema.insert("format".into(), name.into());
    } else if let Value::Array(all) = subschema.entry("allOf").or_insert(json!([])) {
        all.push(json!({"format": name}));
    }
}

fn check(slot: usize, value: &Value) -> Result<(), Box<dyn Error>> {
    let found = TABLE.with_borrow(|table| match table.get(slot) {
        Some(keywords) => {
            keywords.keys().find_map(|keyword| violation(keyword, keywords, value).transpose()).transpose()
        }
        None => {
            // The outline has not paid for a walk through the value.
            pay_for_hash(value)?;
            if large_numbers(value).is_empty() { Ok(None) } else { Err(INEXACT.into()) }
        }
    });
    match found {
        Ok(None) => Ok(()),
        Ok(Some(violation)) => Err(violation.into()),
        Err(why) => {
            UNDECIDED.set(Some(why));
            Ok(())
        }
    }
}

/// Says how a value violates a keyword. The error says why that is unknown.
fn violation(keyword: &str, keywords: &Keywords, value: &Value) -> Result<Option<String>, String> {
    let argument = &keywords[keyword];
    let is_exclusive = |name| keyword == name || keywords.get(name) == Some(&Value::Bool(true));
    let (holds, demand) = match (keyword, Number::of_json(value).zip(Number::of_json(argument))) {
        ("uniqueItems", _) if value.is_array() => return check_ties(value).map(|()| None),
        ("const", _) => (equal(value, argument)?, ""),
        ("enum", _) => {
            (any_equal(argument.as_array().into_iter().flatten().map(|allowed| equal(value, allowed)))?, "one of ")
        }
        (_, None) => return Ok(None),
        ("multipleOf", Some((number, factor))) => (number.is_multiple_of(factor)?, "a multipleOf "),
        (_, Some((number, bound))) => {
            let order = number.compare(bound)?.ok_or(INEXACT)?;
            match keyword {
                "minimum" | "exclusiveMinimum" if is_exclusive("exclusiveMinimum") => (order.is_gt(), ">"),
                "minimum" => (order.is_ge(), ">="),
                _ if is_exclusive("exclusiveMaximum") => (order.is_lt(), "<"),
                _ => (order.is_le(), "<="),
            }
        }
    };
    if holds {
        return Ok(None);
    }
    let message = brief(format_args!("must be {demand}{argument}"));
    budget::spend(MESSAGE_FUEL_PER_BYTE * message.len() as u64)?;
    budget::hold(message.capacity() as u64)?;
    Ok(Some(message))
}

fn equal(a: &Value, b: &Value) -> Result<bool, &'static str> {
    if let Some((a, b)) = Number::of_json(a).zip(Number::of_json(b)) {
        return Ok(a.compare(b)? == Some(Ordering::Equal));
    }
    Ok(match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && all_equal(a.iter().zip(b).map(|(a, b)| equal(a, b)))?
        }
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && all_equal(a.iter().map(|(name, a)| b.get(name).map_or(Ok(false), |b| equal(a, b))))?
        }
        _ => a == b,
    })
}

/// Refuses a list in which boon might take two different numbers for equal. It tells 64-bit integers apart.
fn check_ties(list: &Value) -> Result<(), String> {
    let mut numbers = large_numbers(list);
    budget::spend(NUMBER_FUEL * numbers.len() as u64)?;
    numbers.sort_unstable_by_key(|number| number.double().to_bits());
    for pair in numbers.windows(2).filter(|pair| pair.iter().any(|number| matches!(number, Number::Double(_)))) {
        if pair[0].double() == pair[1].double() && pair[0].compare(pair[1])? != Some(Ordering::Equal) {
            return Err(INEXACT.into());
        }
    }
    Ok(())
}

fn large_numbers(value: &Value) -> Vec<Number> {
    fn collect(value: &Value, found: &mut Vec<Number>) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| collect(item, found)),
            Value::Object(members) => members.values().for_each(|member| collect(member, found)),
            _ => found.extend(Number::of_json(value).filter(|number| number.is_large())),
        }
    }
    let mut found = Vec::new();
    collect(value, &mut found);
    found
}
