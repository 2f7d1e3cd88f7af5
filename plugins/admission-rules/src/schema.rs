//! JSON Schemas.

mod draft;
mod numbers;
mod outline;
mod patterns;

use std::cmp::Ordering;

use boon::{CompileError, Compiler, ErrorKind, InstanceToken, SchemaIndex, Schemas, ValidationError};
use serde_json::Value;

use crate::{budget, json, number, text::brief};
use numbers::Numbers;
use outline::Outline;

/// boon names every schema by a URL.
const URL: &str = "kuorum:///schema";

/// A schema that is known to be valid.
pub(crate) struct Schema {
    compiled: Schemas,
    root: SchemaIndex,
    outline: Outline,
    numbers: Numbers,
}

impl Schema {
    /// The error begins with a place in the schema.
    pub(crate) fn compile(text: &str) -> Result<Self, String> {
        // A configuration is far smaller than the largest request.
        budget::start(0, u64::from(u32::MAX));
        number::take_rounded();
        let mut schema: Value = json::parse(text.as_bytes())?;
        let (outline, pointers) = Outline::of(&schema)?;
        let (mut compiler, mut compiled) = (Compiler::new(), Schemas::new());
        let numbers = Numbers::extract(&mut schema, &pointers, &mut compiler);
        patterns::rewrite(&mut schema, &pointers)?;
        compiler.enable_format_assertions();
        let explain = |error| match error {
            CompileError::ValidationError { src, .. } => describe(&src),
            error => format!("{error:#}").replace(URL, ""),
        };
        compiler.add_resource(URL, schema).map_err(explain)?;
        let root = compiler.compile(URL, &mut compiled).map_err(explain)?;
        Ok(Self { compiled, root, outline, numbers })
    }

    /// The error has the place in the value, and what is wrong there.
    pub(crate) fn validate(&self, value: &Value) -> Result<(), String> {
        self.outline.pay(value)?;
        self.numbers.during(|| self.compiled.validate(value, self.root).map_err(|error| describe(&error)))
    }
}

/// The first cause of an error, by its place.
fn describe(error: &ValidationError) -> String {
    let error = first_cause(error);
    match (&error.kind, error.causes.first()) {
        (ErrorKind::AnyOf | ErrorKind::OneOf(None), Some(first)) => {
            format!("{}; for the first, {}", describe_one(error), describe_one(first_cause(first)))
        }
        _ => describe_one(error),
    }
}

fn first_cause<'a, 's, 'v>(mut error: &'a ValidationError<'s, 'v>) -> &'a ValidationError<'s, 'v> {
    use ErrorKind::{AllOf, Group, Reference, Schema};
    while let Schema { .. } | Group | Reference { .. } | AllOf = error.kind
        && let Some(first) = error.causes.iter().min_by(|a, b| compare_places(a, b))
    {
        error = first;
    }
    error
}

fn describe_one(error: &ValidationError) -> String {
    let what = match &error.kind {
        // boon's text has the string, which may be a secret. Warnings go to the log.
        ErrorKind::Pattern { want, .. } => brief(format_args!("does not match the pattern {want}")),
        ErrorKind::Format { want, err, .. } if want.starts_with(numbers::FORMAT) => err.to_string(),
        ErrorKind::Format { want, .. } => format!("is not a valid {want}"),
        ErrorKind::AnyOf | ErrorKind::OneOf(None) => "matches none of the alternatives".into(),
        ErrorKind::FalseSchema => "is not allowed".into(),
        ErrorKind::AdditionalProperties { got } if got.len() > 1 => {
            brief(ErrorKind::AdditionalProperties { got: got[..1].to_vec() })
        }
        kind => brief(kind),
    };
    format!("{}: {what}", place(&brief(&error.instance_location)))
}

fn compare_places(a: &ValidationError, b: &ValidationError) -> Ordering {
    fn order<'a>(token: &'a InstanceToken) -> (usize, &'a str) {
        match token {
            InstanceToken::Item(at) => (*at, ""),
            InstanceToken::Prop(name) => (0, name),
        }
    }
    a.instance_location.tokens.iter().map(order).cmp(b.instance_location.tokens.iter().map(order))
}

/// Names the place of a JSON pointer.
fn place(pointer: &str) -> String {
    format!("at {}", if pointer.is_empty() { "the top level" } else { pointer })
}
