//! Parses a value within the [budget], for CEL or for a schema.
//!
//! A repeated member name is refused. Parsers disagree on which one counts, so a rule might check another than a reader uses.

use std::{borrow::Cow, cell::Cell, collections::HashMap, fmt, marker::PhantomData};

use cel::common::{
    types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt},
    value::Val,
};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::{
    budget,
    number::{self, Number},
    text,
};

/// Nested arrays and objects. All code that walks a value is recursive.
const DEPTH_MAX: usize = 100;
/// The cost of an element or of a member's name, with its share of a growing container. Text comes on top.
const NODE_FUEL: u64 = 1_000;
const NODE_BYTES: u64 = 56;
const FUEL_PER_BYTE: u64 = 60;

/// A value as CEL sees it. Its strings borrow from the JSON text.
pub(crate) type CelValue<'v> = Box<dyn Val + 'v>;

/// A representation of JSON values.
pub(crate) trait Tree<'v>: Sized {
    type Members: Default;
    /// The memory of an object with one member.
    const OBJECT_BYTES: u64;

    /// Null, a boolean or a number.
    fn scalar(scalar: Value) -> Self;
    fn string(text: Cow<'v, str>) -> Self;
    fn array(elements: Vec<Self>) -> Self;
    fn object(members: Self::Members) -> Self;
    /// Returns whether the name is new.
    fn insert(members: &mut Self::Members, name: Cow<'v, str>, member: Self) -> bool;
}

/// The error is a reason for a denial.
pub(crate) fn parse<'v, T: Tree<'v>>(json: &'v [u8]) -> Result<T, String> {
    budget::spend(FUEL_PER_BYTE * json.len() as u64)?;
    budget::hold(2 * json.len() as u64)?;
    let mut reader = serde_json::Deserializer::from_slice(json);
    let numerals = Numerals { rest: Cell::new(json), passed: Cell::new(0) };
    let tree = Node { depth: 0, numerals: &numerals, tree: PhantomData }.deserialize(&mut reader);
    tree.and_then(|tree| reader.end().map(|()| tree)).map_err(|error| match error.is_data() {
        true => error.to_string(),
        false => format!("the value is not JSON: {error}"),
    })
}

/// Finds the text of a number, which serde does not give out. Only a large double needs it.
struct Numerals<'v> {
    rest: Cell<&'v [u8]>,
    /// The count of numbers in `rest` that the parser has read.
    passed: Cell<usize>,
}

impl<'v> Numerals<'v> {
    fn pass(&self) {
        self.passed.update(|count| count + 1);
    }

    /// The text of the number that the parser read last.
    fn last(&self) -> Result<&'v [u8], budget::Exceeded> {
        let bytes = self.rest.get().len();
        let text = (0..self.passed.take()).fold(&[][..], |_, _| self.take());
        budget::spend(FUEL_PER_BYTE * (bytes - self.rest.get().len()) as u64).map(|()| text)
    }

    fn take(&self) -> &'v [u8] {
        let (mut rest, mut is_in_string) = (self.rest.get(), false);
        while let [first, tail @ ..] = rest
            && (is_in_string || !first.is_ascii_digit())
        {
            is_in_string ^= *first == b'"';
            rest = if *first == b'\\' { tail.get(1..).unwrap_or_default() } else { tail };
        }
        let length =
            rest.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')).count();
        self.rest.set(&rest[length..]);
        &rest[..length]
    }
}

struct Node<'n, 'v, T> {
    depth: usize,
    numerals: &'n Numerals<'v>,
    tree: PhantomData<T>,
}

impl<T> Node<'_, '_, T> {
    fn child<E: Error>(&self) -> Result<Self, E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(format_args!("the value is nested more than {DEPTH_MAX} deep")));
        }
        Ok(Self { depth: self.depth + 1, numerals: self.numerals, tree: PhantomData })
    }
}

fn pay<E: Error>(bytes: u64) -> Result<(), E> {
    budget::spend(NODE_FUEL).and_then(|()| budget::hold(bytes)).map_err(E::custom)
}

impl<'v, T: Tree<'v>> DeserializeSeed<'v> for Node<'_, 'v, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'v>>(self, reader: D) -> Result<T, D::Error> {
        pay(NODE_BYTES)?;
        reader.deserialize_any(self)
    }
}

impl<'v, T: Tree<'v>> Visitor<'v> for Node<'_, 'v, T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<T, E> {
        Ok(T::scalar(Value::Null))
    }

    fn visit_bool<E>(self, boolean: bool) -> Result<T, E> {
        Ok(T::scalar(boolean.into()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<T, E> {
        self.numerals.pass();
        Ok(T::scalar(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<T, E> {
        self.numerals.pass();
        Ok(T::scalar(number.into()))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<T, E> {
        self.numerals.pass();
        if Number::Double(number).is_large() {
            self.numerals.last().and_then(|text| number::record(number, text)).map_err(E::custom)?;
        }
        Ok(T::scalar(number.into()))
    }

    fn visit_borrowed_str<E>(self, text: &'v str) -> Result<T, E> {
        Ok(T::string(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<T, E> {
        Ok(T::string(Cow::Owned(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'v>>(self, mut reader: A) -> Result<T, A::Error> {
        pay(NODE_BYTES)?;
        let mut elements = Vec::new();
        while let Some(element) = reader.next_element_seed(self.child()?)? {
            elements.push(element);
        }
        Ok(T::array(elements))
    }

    fn visit_map<A: MapAccess<'v>>(self, mut reader: A) -> Result<T, A::Error> {
        pay(T::OBJECT_BYTES)?;
        let mut members = T::Members::default();
        while let Some(Name(name)) = reader.next_key()? {
            pay(NODE_BYTES)?;
            let member = reader.next_value_seed(self.child()?)?;
            if !T::insert(&mut members, name.clone(), member) {
                return Err(A::Error::custom(format_args!("the value repeats {}", text::quote(name.as_bytes()))));
            }
        }
        Ok(T::object(members))
    }
}

#[derive(serde::Deserialize)]
struct Name<'v>(#[serde(borrow)] Cow<'v, str>);

impl<'v> Tree<'v> for Value {
    type Members = Map<String, Value>;
    const OBJECT_BYTES: u64 = 400;

    /// Turns `-0` and large doubles into integers where that is exact. boon's `uniqueItems` is right for those.
    fn scalar(scalar: Value) -> Self {
        let double =
            Number::of_json(&scalar).filter(|number| scalar.is_f64() && (number.is_large() || number.double() == 0.0));
        double
            .and_then(|number| serde_json::Number::from_i128(number.exact().ok()?.integer()))
            .map_or(scalar, Self::Number)
    }

    fn string(text: Cow<'v, str>) -> Self {
        text.into()
    }

    fn array(elements: Vec<Self>) -> Self {
        Self::Array(elements)
    }

    fn object(members: Self::Members) -> Self {
        Self::Object(members)
    }

    fn insert(members: &mut Self::Members, name: Cow<'v, str>, member: Self) -> bool {
        members.insert(name.into_owned(), member).is_none()
    }
}

impl<'v> Tree<'v> for CelValue<'v> {
    type Members = HashMap<CelMapKey<'v>, Self>;
    const OBJECT_BYTES: u64 = 120;

    /// An integer is an `int` where it fits, so that `value.replicas + 1` needs no conversion.
    fn scalar(scalar: Value) -> Self {
        let int = scalar.as_i64().map(|int| Box::new(CelInt::from(int)) as Self);
        int.or_else(|| Some(Box::new(CelUInt::from(scalar.as_u64()?))))
            .or_else(|| Some(Box::new(CelDouble::from(scalar.as_f64()?))))
            .or_else(|| Some(Box::new(CelBool::from(scalar.as_bool()?))))
            .unwrap_or_else(|| Box::new(CelNull))
    }

    fn string(text: Cow<'v, str>) -> Self {
        Box::new(CelString::from(text))
    }

    fn array(elements: Vec<Self>) -> Self {
        Box::new(CelList::from(elements))
    }

    fn object(members: Self::Members) -> Self {
        Box::new(CelMap::from(members))
    }

    fn insert(members: &mut Self::Members, name: Cow<'v, str>, member: Self) -> bool {
        members.insert(CelMapKey::String(name.into()), member).is_none()
    }
}
