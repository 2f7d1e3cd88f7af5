//! The new or the old value of a key. It is read and parsed once, and only when an evaluation reaches a variable that needs it.
//!
//! The cells are `OnceLock`s because CEL's resolver must be `Sync`. There is only one thread.

use std::sync::OnceLock;

use cel::common::{types::CelNull, value::Val};
use kuorum_plugin_sdk::{
    admission::{Op, PutOp},
    host::{
        kv_read::{self, ReadError},
        request_values,
    },
};

use crate::{
    budget,
    json::{self, CelValue},
    kubernetes,
    variables::keys_of,
};

/// The cost of fetching a byte of a value. At this price a request stays below the 16 MiB that host calls may move.
const READ_FUEL_PER_BYTE: u64 = 200;
const TEXT_FUEL_PER_BYTE: u64 = 10;

/// The result of work that is done at most once. The error is a reason for a denial.
type Lazy<T> = OnceLock<Result<T, String>>;

/// The bytes of a value.
pub(crate) struct Source<'a> {
    op: &'a Op,
    age: Age,
    fetched: Lazy<Option<Vec<u8>>>,
}

#[derive(Clone, Copy)]
pub(crate) enum Age {
    /// The value of the operation at this place in the request.
    New(u32),
    Old,
}

/// The forms of a value. They borrow from its [`Source`].
pub(crate) struct Document<'a> {
    pub(crate) source: &'a Source<'a>,
    text: Lazy<&'a str>,
    json: Lazy<CelValue<'a>>,
    object: Lazy<CelValue<'static>>,
}

impl<'a> Source<'a> {
    pub(crate) fn new(op: &'a Op, age: Age) -> Self {
        Self { op, age, fetched: Lazy::new() }
    }

    /// `None` if the key is absent.
    pub(crate) fn bytes(&self) -> Result<Option<&[u8]>, String> {
        let fetched = match (self.age, self.op) {
            (Age::New(index), Op::Put(put)) => match put.value.as_deref().unwrap_or_default() {
                inline if inline.len() == put.value_bytes as usize => return Ok(Some(inline)),
                _ => once(&self.fetched, || read_new(index, put).map(Some)),
            },
            (Age::New(_), Op::Delete(_) | Op::LeaseGrant(_)) => Err("only a put has a value".into()),
            (Age::Old, op) => once(&self.fetched, || read_old(op)),
        };
        fetched.map(Option::as_deref)
    }

    /// `None` if the key is absent.
    pub(crate) fn length(&self) -> Result<Option<u64>, String> {
        if let (Age::New(_), Op::Put(put)) = (self.age, self.op) {
            return Ok(Some(put.value_bytes.into()));
        }
        Ok(self.bytes()?.map(|bytes| bytes.len() as u64))
    }

    /// Reads the bytes as JSON or as text. An absent key counts as `absent`.
    pub(crate) fn parse<'s, T>(
        &'s self,
        absent: &'s [u8],
        parser: fn(&'s [u8]) -> Result<T, String>,
    ) -> Result<T, String> {
        let bytes = self.bytes()?.unwrap_or(absent);
        parser(bytes).map_err(|why| match (bytes.starts_with(kubernetes::MAGIC), self.age) {
            (true, Age::New(_)) => "the value is Kubernetes protobuf: use `object` in a rule".into(),
            (true, Age::Old) => "the old value is Kubernetes protobuf: use `old_object`".into(),
            (false, _) => self.attribute(why),
        })
    }

    /// Makes a parser's error say which value it is about.
    fn attribute(&self, why: String) -> String {
        match (self.age, why.strip_prefix("the value")) {
            (Age::Old, Some(rest)) => format!("the old value{rest}"),
            _ => why,
        }
    }
}

impl<'a> Document<'a> {
    pub(crate) fn of(source: &'a Source<'a>) -> Self {
        Self { source, text: Lazy::new(), json: Lazy::new(), object: Lazy::new() }
    }

    pub(crate) fn text(&self) -> Result<&'a str, String> {
        once(&self.text, || self.source.parse(b"", decode)).copied()
    }

    pub(crate) fn json(&self) -> Result<&(dyn Val + 'a), String> {
        once(&self.json, || self.source.parse(b"null", json::parse)).map(Box::as_ref)
    }

    pub(crate) fn object(&self) -> Result<&(dyn Val + 'static), String> {
        let object = once(&self.object, || match self.source.bytes()? {
            Some(bytes) => kubernetes::parse(bytes).map_err(|why| self.source.attribute(why)),
            None => Ok(Box::new(CelNull) as CelValue),
        });
        object.map(Box::as_ref)
    }
}

fn once<T>(cell: &Lazy<T>, work: impl FnOnce() -> Result<T, String>) -> Result<&T, String> {
    cell.get_or_init(|| budget::cache(work)).as_ref().map_err(String::clone)
}

fn decode(bytes: &[u8]) -> Result<&str, String> {
    budget::spend(TEXT_FUEL_PER_BYTE * bytes.len() as u64)?;
    str::from_utf8(bytes).map_err(|_| "the value is not UTF-8".into())
}

fn read_old(op: &Op) -> Result<Option<Vec<u8>>, String> {
    let keys =
        keys_of(op).filter(|keys| keys.is_single()).ok_or("a range has no single old value: delete single keys")?;
    budget::call_host()?;
    let found = kv_read::get(keys.key).map_err(|error| match error {
        ReadError::Denied => "this member does not let rules read the old value: it must be upgraded",
        ReadError::TooLarge | ReadError::Budget => "the old values are too many or too large: write fewer keys at once",
        ReadError::Compacted => "the old value was compacted during the check: try again",
    })?;
    let Some(found) = found else { return Ok(None) };
    budget::add_value(found.value.len() as u64);
    budget::hold(found.value.len() as u64)?;
    Ok(Some(found.value))
}

fn read_new(index: u32, put: &PutOp) -> Result<Vec<u8>, String> {
    let (inline, bytes) = (put.value.as_deref().unwrap_or_default(), put.value_bytes as usize);
    budget::spend(READ_FUEL_PER_BYTE * bytes as u64)?;
    budget::hold(bytes as u64)?;
    let mut value = Vec::with_capacity(bytes);
    value.extend_from_slice(inline);
    while let Ok(offset) = u32::try_from(value.len())
        && offset < put.value_bytes
    {
        let part = request_values::read(index, offset, put.value_bytes - offset);
        if part.is_empty() {
            return Err(format!("only {offset} of the value's {bytes} bytes can be read"));
        }
        value.extend_from_slice(&part);
    }
    Ok(value)
}
