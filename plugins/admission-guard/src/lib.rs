//! Refuses accidental writes, and rate-limits writers when space runs low. README.md has the configuration.

mod config;
mod rates;

use kuorum_plugin_sdk::{
    Failure, FieldError, KeyRange, Plugin,
    admission::{Admission, Code, Op, PutOp, Request, Verdict},
    host::{
        delete_impact::{self, Impact},
        metrics,
    },
};

use config::{Config, Operation, Protected};
use rates::Buckets;

/// Characters of a key that a message quotes. Keys may be long, and a message is truncated at 1 KiB.
const KEY_CHARS_MAX: usize = 200;
/// More single deletes than this may be a part of a large lease, whose other keys only the host can count.
const UNCOUNTED_KEYS_MAX: u64 = 1_023;
/// The range of `etcdctl del "" --prefix`.
const ALL_KEYS: KeyRange<'static> = KeyRange { key: &[0], range_end: Some(&[0]) };

/// The plugin: its rules, and the rates as this instance has counted them.
pub struct Guard {
    config: Config,
    buckets: Buckets,
}

/// An objection to a write.
struct Objection {
    reason: &'static str,
    code: Code,
    message: String,
}

impl Plugin for Guard {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors()
    }

    fn new(mut config: Config) -> Result<Self, Failure> {
        // The longest matching prefix sets a value's limit, so it sorts first.
        config.value_bytes_max.sort_by_key(|rule| std::cmp::Reverse(rule.prefix.0.len()));
        let buckets = Buckets::new(config.rates.take());
        Ok(Self { config, buckets })
    }
}

impl Admission for Guard {
    fn check(&mut self, request: &Request) -> Result<Verdict, Failure> {
        let refused = request.ops.iter().find_map(|op| self.refuse_op(request, op));
        let refused = refused.or_else(|| self.refuse_count(request));
        let Some(objection) = refused.or_else(|| self.refuse_rate(request)) else { return Ok(Verdict::Allow) };
        metrics::count("refusals", &[("reason", objection.reason)], 1);
        Ok(Verdict::deny(objection.code, objection.message))
    }
}

impl Guard {
    fn refuse_op(&self, request: &Request, op: &Op) -> Option<Objection> {
        match op {
            Op::Put(put) => {
                let range = KeyRange { key: &put.key, range_end: None };
                let refuse = |operation| self.refuse_protected(request, operation, range);
                let refuse_lease = || if put.lease == 0 { None } else { refuse(Operation::Lease) };
                refuse(Operation::Put).or_else(refuse_lease).or_else(|| self.refuse_value(put))
            }
            Op::Delete(delete) => {
                let range = KeyRange { key: &delete.key, range_end: delete.range_end.as_deref() };
                self.refuse_range(range).or_else(|| self.refuse_protected(request, Operation::Delete, range))
            }
            Op::LeaseGrant(_) => None,
        }
    }

    fn refuse_range(&self, range: KeyRange) -> Option<Objection> {
        let rule = self.config.range_deletes.as_ref()?;
        if range.is_single() || rule.allowed_within.iter().any(|prefix| prefix.covers(range)) {
            return None;
        }
        let message = if range == ALL_KEYS {
            "a delete of all keys is refused: range_deletes forbids it".to_owned()
        } else {
            format!("the range from {} on is wider than range_deletes allows", quote(range.key))
        };
        Some(Objection { reason: "range-delete", code: Code::PermissionDenied, message })
    }

    fn refuse_count(&self, request: &Request) -> Option<Objection> {
        let keys_max = self.config.delete_keys_max?;
        let at_most = |op: &Op| match op {
            Op::Delete(delete) if delete.range_end.is_some() => u64::MAX,
            Op::Delete(_) => 1,
            Op::Put(_) | Op::LeaseGrant(_) => 0,
        };
        // A few single keys are within the limit whatever the store holds, so apply need not count them again.
        if request.ops.iter().map(at_most).fold(0, u64::saturating_add) <= keys_max.min(UNCOUNTED_KEYS_MAX) {
            return None;
        }
        let keys = delete_impact::of_all(Impact::up_to_keys(keys_max)).keys;
        if keys <= keys_max {
            return None;
        }
        let message = format!("the request would delete {keys} keys, and at most {keys_max} may be deleted at once");
        Some(Objection { reason: "delete-size", code: Code::PermissionDenied, message })
    }

    fn refuse_protected(&self, request: &Request, operation: Operation, range: KeyRange) -> Option<Objection> {
        // A lease deletes its keys when it expires, and no plugin is asked then.
        let is_refused =
            |named: &Operation| *named == operation || (*named, operation) == (Operation::Delete, Operation::Lease);
        let applies = |rule: &&Protected| {
            rule.refuse.iter().any(is_refused)
                && rule.prefix.overlaps(range)
                && !rule.excepts(&request.user, &request.roles)
        };
        let rule = self.config.protected.iter().find(applies)?;
        let keys = if range == ALL_KEYS { "of all keys".to_owned() } else { format!("at {}", quote(range.key)) };
        let message = format!("a {operation} {keys} is refused: {} is protected", quote(&rule.prefix.0));
        Some(Objection { reason: "protected", code: Code::PermissionDenied, message })
    }

    fn refuse_value(&self, put: &PutOp) -> Option<Objection> {
        let rule = self.config.value_bytes_max.iter().find(|rule| rule.prefix.contains(&put.key))?;
        if put.value_bytes <= rule.bytes {
            return None;
        }
        let key = quote(&put.key);
        let message = format!("the value of {key} has {} bytes, and {} are allowed", put.value_bytes, rule.bytes);
        Some(Objection { reason: "value-size", code: Code::InvalidArgument, message })
    }

    fn refuse_rate(&mut self, request: &Request) -> Option<Objection> {
        let exhausted = self.buckets.take(request)?;
        let message = format!("too many puts a second {exhausted} while space is short");
        Some(Objection { reason: "rate", code: Code::ResourceExhausted, message })
    }
}

fn quote(key: &[u8]) -> String {
    let text = String::from_utf8_lossy(key);
    let mut quoted: String = text.chars().take(KEY_CHARS_MAX).flat_map(char::escape_debug).collect();
    if text.chars().nth(KEY_CHARS_MAX).is_some() {
        quoted.push('…');
    }
    format!("\"{quoted}\"")
}

kuorum_plugin_sdk::export!(Guard: admission);
