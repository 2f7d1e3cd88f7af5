//! Proves that a change of a built-in guard's configuration allows no write that was refused before.
//!
//! The types mirror `plugins/admission-guard/src/config.rs`. Nothing is proven of a configuration with other fields.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_plugin_host::ManifestKey;
use kuorum_proto::kuorum::v1::PluginLoad;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{builtin, plan};

const GUARD: &str = "builtin:admission-guard";
const RULES: &str = "builtin:admission-rules";

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct Rules {
    range_deletes: Option<RangeDeletes>,
    delete_keys_max: Option<u64>,
    protected: Vec<Protected>,
    value_bytes_max: Vec<ValueBytesMax>,
    rates: Option<Rates>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RangeDeletes {
    allowed_within: Vec<ManifestKey>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Protected {
    prefix: ManifestKey,
    refuse: BTreeSet<Operation>,
    #[serde(default)]
    except_users: BTreeSet<String>,
    #[serde(default)]
    except_roles: BTreeSet<String>,
}

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Put,
    Delete,
    Lease,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ValueBytesMax {
    prefix: ManifestKey,
    bytes: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rates {
    above_space_percent: u8,
    #[serde(default)]
    users: BTreeMap<String, Rate>,
    each_user: Option<Rate>,
    #[serde(default)]
    prefixes: Vec<Rate>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rate {
    /// `None` for the rate of a user.
    prefix: Option<ManifestKey>,
    puts_per_s: u32,
    burst: u32,
}

/// Returns the top-level fields of the configuration that are at least as strict as before. Empty unless both revisions
/// have the same component, and that is a built-in guard.
pub(crate) fn fields_not_weakened(before: &PluginLoad, after: &PluginLoad) -> Vec<&'static str> {
    if before.sha256 != after.sha256 || before.config == after.config {
        return Vec::new();
    }
    if is_builtin(after, RULES) {
        let [old, new] = [before, after].map(|content| plan::config_value(&content.config));
        return ["rules", "schemas"].into_iter().filter(|field| keeps_checks(&old[field], &new[field])).collect();
    }
    if !is_builtin(after, GUARD) {
        return Vec::new();
    }
    let [Ok(old), Ok(new)] = [before, after].map(|content| serde_json::from_str::<Rules>(&content.config)) else {
        return Vec::new();
    };
    let fields = [
        ("range_deletes", keeps_range_deletes(&old, &new)),
        ("delete_keys_max", keeps_limit(old.delete_keys_max, new.delete_keys_max)),
        ("protected", keeps_protected(&old, &new)),
        ("value_bytes_max", keeps_value_sizes(&old, &new)),
        ("rates", keeps_rates(&old, &new)),
    ];
    fields.into_iter().filter(|(_, is_kept)| *is_kept).map(|(field, _)| field).collect()
}

/// The source names the guard of any release. The hash finds this binary's guard if it was loaded from a file.
fn is_builtin(content: &PluginLoad, source: &str) -> bool {
    if content.source == source {
        return true;
    }
    let component = builtin::find(source).and_then(|guard| guard.component());
    component.is_ok_and(|component| Sha256::digest(component)[..] == content.sha256[..])
}

/// Compares two lists of admission-rules. A write must pass every entry, so an added one can't weaken another. An entry
/// that only warns refuses nothing.
fn keeps_checks(old: &Value, new: &Value) -> bool {
    let denying = |list: &Value| {
        let entries = list.as_array().into_iter().flatten().filter(|entry| entry["action"] != "warn");
        let meaning = |entry: &Value| ["prefix", "operations", "expression", "schema"].map(|key| entry[key].clone());
        Vec::from_iter(entries.map(meaning))
    };
    let new = denying(new);
    denying(old).iter().all(|entry| new.contains(entry))
}

/// `None` means no limit.
fn keeps_limit<T: Ord>(old: Option<T>, new: Option<T>) -> bool {
    old.is_none_or(|old| new.is_some_and(|new| new <= old))
}

fn keeps_range_deletes(old: &Rules, new: &Rules) -> bool {
    let Some(old) = &old.range_deletes else { return true };
    let Some(new) = &new.range_deletes else { return false };
    new.allowed_within.iter().all(|inner| old.allowed_within.iter().any(|outer| inner.0.starts_with(&outer.0)))
}

/// Any matching rule refuses a write, and an exception belongs to its own rule. So an added rule can't weaken another.
fn keeps_protected(old: &Rules, new: &Rules) -> bool {
    let covers = |new: &Protected, old: &Protected| {
        old.prefix.0.starts_with(&new.prefix.0)
            && new.refuse.is_superset(&old.refuse)
            && new.except_users.is_subset(&old.except_users)
            && new.except_roles.is_subset(&old.except_roles)
    };
    old.protected.iter().all(|old| new.protected.iter().any(|new| covers(new, old)))
}

/// The longest matching prefix decides, so an added rule may be an exception. A key has the limits of the longest
/// prefix that either side names, so only those prefixes need a comparison.
fn keeps_value_sizes(old: &Rules, new: &Rules) -> bool {
    let limit = |rules: &Rules, key: &[u8]| {
        let matching = rules.value_bytes_max.iter().filter(|rule| key.starts_with(&rule.prefix.0));
        // Of two rules for one prefix, the guard takes the first.
        matching.min_by_key(|rule| std::cmp::Reverse(rule.prefix.0.len())).map(|rule| rule.bytes)
    };
    let mut rules = old.value_bytes_max.iter().chain(&new.value_bytes_max);
    rules.all(|rule| keeps_limit(limit(old, &rule.prefix.0), limit(new, &rule.prefix.0)))
}

fn keeps_rates(old: &Rules, new: &Rules) -> bool {
    let Some(old) = &old.rates else { return true };
    let Some(new) = &new.rates else { return false };
    let mut users = old.users.keys().chain(new.users.keys());
    let keeps_prefix = |old: &Rate| new.prefixes.iter().any(|new| keeps_rate(Some(old), Some(new)));
    new.above_space_percent <= old.above_space_percent
        && keeps_rate(old.each_user.as_ref(), new.each_user.as_ref())
        && users.all(|user| keeps_rate(old.of_user(user), new.of_user(user)))
        && old.prefixes.iter().all(keeps_prefix)
}

/// A smaller burst is not always stricter, since a transaction costs at most one burst.
fn keeps_rate(old: Option<&Rate>, new: Option<&Rate>) -> bool {
    let Some(old) = old else { return true };
    new.is_some_and(|new| new.prefix == old.prefix && new.burst == old.burst && new.puts_per_s <= old.puts_per_s)
}

impl Rates {
    fn of_user(&self, user: &str) -> Option<&Rate> {
        self.users.get(user).or(self.each_user.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::PluginLimits;
    use serde_json::json;

    use super::*;
    use crate::diff::weakening_fields;

    fn guard(config: &Value) -> PluginLoad {
        PluginLoad { source: GUARD.to_owned(), config: config.to_string(), ..PluginLoad::default() }
    }

    fn warns(field: &str, before: &Value, after: &Value) -> bool {
        let config = |value: &Value| if value.is_null() { json!({}) } else { json!({ field: value }) };
        !weakening_fields(&guard(&config(before)), &guard(&config(after))).is_empty()
    }

    #[test]
    fn a_stricter_rule_draws_no_warning_and_its_reversal_does() {
        let rule = |prefix: &str| json!({ "prefix": prefix, "refuse": ["delete"] });
        let excepting = json!({ "prefix": "/a/", "refuse": ["delete"], "except_roles": ["admin"] });
        let size = |prefix: &str, bytes: u32| json!({ "prefix": prefix, "bytes": bytes });
        let rate = |puts_per_s: u32| json!({ "puts_per_s": puts_per_s, "burst": 9 });
        let rates = |users: Value| json!({ "above_space_percent": 80, "each_user": rate(5), "users": users });
        for (field, weak, strict) in [
            ("protected", Value::Null, json!([rule("/a/")])),
            ("protected", json!([rule("/a/"), rule("/b/")]), json!([rule("/c/"), rule("/b/"), rule("/a/")])),
            ("protected", json!([rule("/a/b/")]), json!([rule("hex:2f612f")])),
            ("protected", json!([rule("/a/")]), json!([{ "prefix": "/a/", "refuse": ["put", "delete"] }])),
            ("protected", json!([excepting]), json!([rule("/a/")])),
            ("delete_keys_max", Value::Null, json!(9)),
            ("delete_keys_max", json!(9), json!(8)),
            ("range_deletes", Value::Null, json!({ "allowed_within": ["/a/"] })),
            ("range_deletes", json!({ "allowed_within": ["/a/", "/b/"] }), json!({ "allowed_within": ["/a/b/"] })),
            ("value_bytes_max", json!([size("", 9)]), json!([size("", 9), size("/a/", 8)])),
            ("value_bytes_max", json!([size("", 9), size("/a/", 10)]), json!([size("", 9)])),
            ("value_bytes_max", json!([size("", 9), size("", 8)]), json!([size("", 8), size("", 9)])),
            ("rates", Value::Null, rates(json!({}))),
            ("rates", rates(json!({})), rates(json!({ "batch": rate(4) }))),
            ("rates", rates(json!({ "batch": rate(6) })), rates(json!({}))),
        ] {
            assert!(!warns(field, &weak, &strict), "{weak} to {strict}");
            assert!(warns(field, &strict, &weak), "{strict} to {weak}");
        }
    }

    #[test]
    fn an_added_expression_or_a_raised_limit_draws_no_warning_and_its_reversal_does() {
        let rules = |rules: Value| PluginLoad { source: RULES.to_owned(), ..guard(&json!({ "rules": rules })) };
        let rule = |expression: &str, action: &str| json!({ "expression": expression, "action": action });
        let fuel = |fuel| PluginLoad { limits: Some(PluginLimits { fuel, ..Default::default() }), ..guard(&json!({})) };
        for (weak, strict) in [
            (rules(json!([rule("a", "deny")])), rules(json!([rule("b", "deny"), { "expression": "a", "name": "x" }]))),
            (rules(json!([rule("a", "warn")])), rules(json!([rule("a", "deny")]))),
            (fuel(1), fuel(2)),
        ] {
            assert!(weakening_fields(&weak, &strict).is_empty(), "{weak:?}");
            assert!(!weakening_fields(&strict, &weak).is_empty(), "{strict:?}");
        }
    }

    #[test]
    fn only_the_fields_that_may_weaken_are_named() {
        let before = guard(&json!({ "delete_keys_max": 1 }));
        let after = guard(&json!({ "delete_keys_max": 2, "protected": [{ "prefix": "/", "refuse": ["put"] }] }));
        assert_eq!(weakening_fields(&before, &after), ["config.delete_keys_max changes"]);
    }

    #[test]
    fn nothing_is_proven_of_another_component() {
        let [before, after] = [json!({}), json!({ "delete_keys_max": 1 })].map(|config| guard(&config));
        let of_file = |sha256: &[u8], content: &PluginLoad| PluginLoad {
            source: String::new(),
            sha256: sha256.to_vec().into(),
            ..content.clone()
        };
        let own = Sha256::digest(builtin::find(GUARD).unwrap().component().unwrap());
        assert!(weakening_fields(&of_file(&own, &before), &of_file(&own, &after)).is_empty());
        assert_eq!(weakening_fields(&of_file(b"other", &before), &of_file(b"other", &after)).len(), 1);
        assert_eq!(weakening_fields(&of_file(b"other", &before), &after).len(), 2);
    }
}
