//! Checks writes against CEL expressions and JSON Schemas. README.md has the configuration.
//!
//! A rule that has no result counts as violated, whatever the reason. So no request passes because it could not be checked.

mod budget;
mod config;
mod deletes;
mod document;
mod expression;
mod json;
mod kubernetes;
mod number;
mod pattern;
mod schema;
mod text;
mod time;
mod variables;
mod write;

use kuorum_plugin_sdk::{
    Failure, FieldError, Plugin,
    admission::{Admission, Code, Op, Request, Verdict},
    host::metrics,
};

use config::{Action, Config, Rule};
use deletes::Deletes;
use text::quote;
use variables::{Operation, keys_of};
use write::Write;

/// The plugin: its compiled rules.
pub struct Rules(Config);

/// The rules with one action that a request violates. Each is listed once.
struct Violations<'a> {
    action: Action,
    found: Vec<Violation<'a>>,
}

struct Violation<'a> {
    rule: &'a str,
    code: Code,
    message: String,
}

/// The part of a request that violates a rule.
enum Subject<'a> {
    Op(&'a Op),
    /// The lease that a put attaches to this key.
    LeaseOn(&'a [u8]),
}

impl Plugin for Rules {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors.clone()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self(config))
    }
}

impl Admission for Rules {
    fn check(&mut self, request: &Request) -> Result<Verdict, Failure> {
        let value_bytes =
            request.ops.iter().map(|op| if let Op::Put(put) = op { put.value_bytes.into() } else { 0_u64 });
        budget::start(request.ops.len(), value_bytes.sum());
        number::take_rounded();
        let deletes = Deletes::of(request);
        // Warnings come last, so that their cost never denies a request.
        if let Some(denial) = self.violations(request, &deletes, Action::Deny).pop() {
            metrics::count("violations", &[("rule", denial.rule)], 1);
            return Ok(Verdict::deny(denial.code, denial.message));
        }
        let warnings = self.violations(request, &deletes, Action::Warn);
        for warning in &warnings {
            metrics::count("violations", &[("rule", warning.rule)], 1);
        }
        let messages: Vec<String> = warnings.into_iter().map(|warning| warning.message).collect();
        Ok(if messages.is_empty() { Verdict::Allow } else { Verdict::Warn(messages.join("; ")) })
    }
}

impl Rules {
    fn violations(&self, request: &Request, deletes: &Deletes, action: Action) -> Vec<Violation<'_>> {
        let mut violations = Violations { action, found: Vec::new() };
        for (index, op) in (0..).zip(&request.ops) {
            budget::operation(|| {
                let write = Write::new(request, index, op);
                write.validate(&self.0.schemas, &mut violations);
                write.evaluate(&self.0.rules, deletes, &mut violations);
            });
        }
        violations.found
    }
}

impl<'a> Violations<'a> {
    /// Whether the rule has to be checked for this operation. One denial is enough.
    fn wants<Check>(&self, rule: &Rule<Check>, op: &Op) -> bool {
        rule.action == self.action
            && (self.action == Action::Warn || self.found.is_empty())
            && rule.matches(op)
            && self.found.iter().all(|violation| !std::ptr::eq(violation.rule, rule.name.as_str()))
    }

    fn add<Check>(&mut self, rule: &'a Rule<Check>, subject: Subject, reason: Option<&str>) {
        let verb = if self.action == Action::Deny { "refuses" } else { "warns of" };
        let what = subject.describe();
        let why = match (rule.message.as_deref(), reason) {
            (Some(message), Some(reason)) => format!("{message} ({reason})"),
            (message, reason) => message.or(reason).unwrap_or_default().into(),
        };
        let message = format!("rule {:?} {verb} {what}: {why}", rule.name);
        self.found.push(Violation { rule: &rule.name, code: rule.code, message });
    }
}

impl Subject<'_> {
    fn describe(&self) -> String {
        let op = match self {
            Self::Op(op) => op,
            Self::LeaseOn(key) => {
                return format!("a put of {} with a lease, whose end would delete the key", quote(key));
            }
        };
        let operation = Operation::of(op).name();
        match keys_of(op).map(|keys| (quote(keys.key), keys.range_end)) {
            None => "a lease grant".into(),
            Some((key, None)) => format!("a {operation} of {key}"),
            Some((key, Some([0]))) => format!("a {operation} of all keys from {key} on"),
            Some((key, Some(end))) => format!("a {operation} of the range from {key} to {}", quote(end)),
        }
    }
}

kuorum_plugin_sdk::export!(Rules: admission);
