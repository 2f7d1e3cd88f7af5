//! Checks one operation of a request.

use kuorum_plugin_sdk::{
    admission::{DeleteOp, Op, Request},
    host::delete_impact::Impact,
};
use serde_json::Value;

use crate::{
    Subject, Violations, budget,
    config::Rule,
    deletes::Deletes,
    document::{Age, Document, Source},
    expression::Expression,
    json,
    schema::Schema,
    variables::{Operation, Variable, Variables, keys_of},
};

pub(crate) struct Write<'a> {
    request: &'a Request,
    op: &'a Op,
    new: Source<'a>,
    old: Source<'a>,
}

impl<'a> Write<'a> {
    pub(crate) fn new(request: &'a Request, index: u32, op: &'a Op) -> Self {
        Self { request, op, new: Source::new(op, Age::New(index)), old: Source::new(op, Age::Old) }
    }

    pub(crate) fn validate<'r>(&self, schemas: &'r [Rule<Schema>], violations: &mut Violations<'r>) {
        if !schemas.iter().any(|rule| violations.wants(rule, self.op)) {
            return;
        }
        budget::scope(|| {
            let value = self.new.parse(b"", json::parse::<Value>);
            for rule in schemas {
                if violations.wants(rule, self.op)
                    && let Err(reason) = budget::scope(|| rule.check.validate(value.as_ref()?))
                {
                    violations.add(rule, Subject::Op(self.op), Some(&reason));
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
        let (new, old) = (Document::of(&self.new), Document::of(&self.old));
        let mut variables =
            Variables { request: self.request, op: self.op, key: key.as_deref(), new: &new, old: &old, deleted: None };
        for rule in rules {
            if violations.wants(rule, self.op) {
                let needs = |count: Variable| rule.check.uses(count) && count.exists_in(Operation::of(self.op));
                let counts = needs(Variable::DeletedKeys) || needs(Variable::DeletedBytes);
                variables.deleted = counts.then(|| deletes.sum(rule));
                apply(rule, &variables, Subject::Op(self.op), violations);
            }
        }
        // Nothing checks a lease's expiry. So the client must be allowed to delete what it puts under one.
        if let Op::Put(put) = self.op
            && put.lease != 0
        {
            let delete = Op::Delete(DeleteOp { key: put.key.clone(), range_end: None });
            let impact = Impact { keys: 1, bytes: put.key.len() as u64 + u64::from(put.value_bytes) };
            let variables = Variables { op: &delete, old: &new, deleted: Some(Ok(impact)), ..variables };
            for rule in rules {
                if violations.wants(rule, &delete) {
                    apply(rule, &variables, Subject::LeaseOn(&put.key), violations);
                }
            }
        }
    }
}

fn apply<'r>(rule: &'r Rule<Expression>, variables: &Variables, subject: Subject, violations: &mut Violations<'r>) {
    match budget::scope(|| rule.check.evaluate(variables)) {
        Ok(true) => {}
        Ok(false) => violations.add(rule, subject, None),
        Err(reason) => violations.add(rule, subject, Some(&reason)),
    }
}
