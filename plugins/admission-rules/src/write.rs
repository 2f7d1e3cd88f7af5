//! Checks one operation of a request. Its value is read and parsed once, and only if a matching rule needs it.

use std::{borrow::Cow, cell::OnceCell};

use kuorum_plugin_sdk::{
    admission::{Op, PutOp, Request},
    host::request_values,
};
use serde_json::Value;

use crate::{
    Violations, budget,
    config::Rule,
    deletes::Deletes,
    expression::Expression,
    json::{self, CelValue},
    schema::Schema,
    variables::{Operation, Variable, Variables, keys_of},
};

/// The cost of fetching a byte of a value. At this price a request stays below the 16 MiB that host calls may move.
const READ_FUEL_PER_BYTE: u64 = 200;

pub(crate) struct Write<'a> {
    request: &'a Request,
    /// The operation's place in the request.
    index: u32,
    op: &'a Op,
    value: OnceCell<Result<Cow<'a, [u8]>, String>>,
}

impl<'a> Write<'a> {
    pub(crate) fn new(request: &'a Request, index: u32, op: &'a Op) -> Self {
        Self { request, index, op, value: OnceCell::new() }
    }

    pub(crate) fn validate<'r>(&self, schemas: &'r [Rule<Schema>], violations: &mut Violations<'r>) {
        if !schemas.iter().any(|rule| violations.wants(rule, self.op)) {
            return;
        }
        let bytes = self.value();
        budget::scope(|| {
            let value = bytes.and_then(json::parse::<Value>);
            for rule in schemas {
                if violations.wants(rule, self.op)
                    && let Err(reason) = budget::scope(|| rule.check.validate(value.as_ref()?))
                {
                    violations.add(rule, self.op, Some(&reason));
                }
            }
        });
    }

    pub(crate) fn evaluate<'r>(
        &self,
        rules: &'r [Rule<Expression>],
        deletes: &Deletes,
        violations: &mut Violations<'r>,
    ) {
        let key = keys_of(self.op).filter(|keys| keys.is_single()).map(|keys| String::from_utf8_lossy(keys.key));
        let (value, text) = (OnceCell::new(), OnceCell::new());
        for rule in rules {
            if !violations.wants(rule, self.op) {
                continue;
            }
            let needs = |variable: Variable| rule.check.uses(variable) && variable.exists_in(Operation::of(self.op));
            let parse = || self.value().and_then(json::parse::<CelValue>);
            let decode = || str::from_utf8(self.value()?).map_err(|_| "the value is not UTF-8".to_string());
            let counts = needs(Variable::DeletedKeys) || needs(Variable::DeletedBytes);
            let deleted = counts.then(|| deletes.sum(rule));
            let variables = Variables {
                request: self.request,
                op: self.op,
                key: key.as_deref(),
                value: needs(Variable::Value).then(|| value.get_or_init(parse).as_ref()),
                value_text: needs(Variable::ValueText).then(|| text.get_or_init(decode).as_ref().copied()),
                deleted: deleted.as_ref().map(|deleted| deleted.as_ref().copied()),
            };
            match budget::scope(|| rule.check.evaluate(&variables)) {
                Ok(true) => {}
                Ok(false) => violations.add(rule, self.op, None),
                Err(reason) => violations.add(rule, self.op, Some(&reason)),
            }
        }
    }

    fn value(&self) -> Result<&[u8], String> {
        let value = self.value.get_or_init(|| match self.op {
            Op::Put(put) => read_value(self.index, put),
            Op::Delete(_) | Op::LeaseGrant(_) => Err("only a put has a value".into()),
        });
        value.as_deref().map_err(String::clone)
    }
}

fn read_value(index: u32, put: &PutOp) -> Result<Cow<'_, [u8]>, String> {
    let (inline, bytes) = (put.value.as_deref().unwrap_or_default(), put.value_bytes as usize);
    if inline.len() == bytes {
        return Ok(Cow::Borrowed(inline));
    }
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
    Ok(Cow::Owned(value))
}
