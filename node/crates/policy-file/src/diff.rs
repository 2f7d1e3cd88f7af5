//! Shows a plan, as lines and as JSON.

use std::collections::BTreeSet;

use kuorum_base::hex;
use kuorum_client::{output, units};
use kuorum_proto::kuorum::v1::{Plugin, PluginLimits, PluginLoad, PluginMode, PluginRevision, QuotaSize};
use serde_json::{Map, Value, json};

use super::guard_rules;
use super::plan::{self, Plan, PluginPlan, Unnamed};

/// A field whose value changes. `None` means that it is absent.
#[derive(PartialEq, Debug)]
pub struct FieldChange {
    /// A path, such as `config.protected[0].prefix`.
    field: String,
    before: Option<Value>,
    after: Option<Value>,
}

impl FieldChange {
    pub fn line(&self) -> String {
        match (&self.before, &self.after) {
            (Some(before), Some(after)) => format!("    ~ {}: {before} -> {after}", self.field),
            (None, Some(after)) => format!("    + {}: {after}", self.field),
            (before, None) => format!("    - {}: {}", self.field, before.as_ref().unwrap_or(&Value::Null)),
        }
    }

    pub fn json(self) -> Value {
        let sides = [("field", Some(self.field.into())), ("before", self.before), ("after", self.after)];
        Value::Object(sides.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect())
    }
}

/// Returns the differences between two revisions.
pub fn between(before: &PluginLoad, after: &PluginLoad) -> Vec<FieldChange> {
    let [before, after] = [before, after].map(|content| fields(content.clone(), PluginMode::Off));
    let mut changes = Vec::new();
    compare("", Some(&before), Some(&after), &mut changes);
    changes
}

/// Returns the differences that may weaken a policy, in words. Only the plugin knows what its configuration means, so
/// that is all but a new grant or limit. Even a new rule may be an exception. A raised limit is left out, and
/// so are the fields of a built-in guard's configuration that are provably no weaker.
pub(crate) fn weakening_fields(before: &PluginLoad, after: &PluginLoad) -> Vec<String> {
    let describe = |FieldChange { field, before, after }| match (before, after) {
        _ if field == "signature" => None,
        (None, _) if !field.starts_with("config") => None,
        (None, _) => Some(format!("{field} is added")),
        (Some(old), Some(new)) if field.starts_with("limits.") && new.as_u64() > old.as_u64() => None,
        (Some(_), Some(_)) => Some(format!("{field} changes")),
        (Some(_), None) => Some(format!("{field} is removed")),
    };
    let not_weakened = guard_rules::fields_not_weakened(before, after);
    let may_weaken = |change: &FieldChange| {
        let top_field = change.field.strip_prefix("config.").and_then(|path| path.split(['.', '[']).next());
        top_field.is_none_or(|field| !not_weakened.contains(&field))
    };
    between(before, after).into_iter().filter(may_weaken).filter_map(describe).collect()
}

struct PluginDiff<'a> {
    name: &'a str,
    action: Action,
    changes: Vec<FieldChange>,
}

#[derive(Clone, Copy)]
enum Action {
    Create,
    Update,
    Unchanged,
    Remove,
    /// The file does not name the plugin, and it stays.
    Unnamed,
}

impl Action {
    /// Returns the sign and the words for people, and the name in JSON.
    fn texts(self) -> (char, &'static str, &'static str) {
        match self {
            Self::Create => ('+', "new", "create"),
            Self::Update => ('~', "changed", "update"),
            Self::Unchanged => ('=', "unchanged", "unchanged"),
            Self::Remove => ('-', "switched off and removed", "remove"),
            Self::Unnamed => ('?', "not in the file; it stays, unless you add --prune", "unnamed"),
        }
    }
}

pub fn lines(plan: &Plan<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for PluginDiff { name, action, changes } in plugins(plan) {
        let (sign, words, _) = action.texts();
        lines.push(format!("{sign} {name}: {words}"));
        lines.extend(changes.iter().map(|change| match (&change.before, action) {
            (Some(before), Action::Unnamed) => format!("      {}: {before}", change.field),
            _ => change.line(),
        }));
    }
    lines.extend(plan.quota.map(|size| format!("~ quota: {} -> {}", quota_text(plan.state.quota), quota_text(size))));
    lines
}

pub fn json(plan: &Plan<'_>) -> Value {
    let plugin = |PluginDiff { name, action, changes }| {
        let changes = changes.into_iter().filter(|_| !matches!(action, Action::Unnamed));
        json!({
            "name": name,
            "action": action.texts().2,
            "changes": changes.map(FieldChange::json).collect::<Vec<_>>()
        })
    };
    json!({
        "changed": !plan.is_empty(),
        "plugins": plugins(plan).into_iter().map(plugin).collect::<Vec<_>>(),
        "quota": plan.quota.map(|size| json!({ "before": plan.state.quota.bytes, "after": size.bytes })),
        "warnings": plan.warnings,
    })
}

/// Returns the number of plugins that change, and the quota if it does.
pub fn count(plan: &Plan<'_>) -> String {
    match plan.changed_names().count() + usize::from(plan.quota.is_some()) {
        1 => "1 change".to_owned(),
        count => format!("{count} changes"),
    }
}

pub fn quota_text(size: QuotaSize) -> String {
    size.bytes.map_or_else(|| "each member's --quota-backend-bytes".to_owned(), units::size_text)
}

fn plugins<'a>(plan: &Plan<'a>) -> Vec<PluginDiff<'a>> {
    let action = if plan.unnamed == Unnamed::Remove { Action::Remove } else { Action::Unnamed };
    let other = |plugin: &&'a Plugin| {
        let before = plan::leading_revision(plugin).map(|revision| output::mode_text(revision.mode()).into());
        PluginDiff {
            name: &plugin.name,
            action,
            changes: vec![FieldChange { field: "mode".into(), before, after: None }],
        }
    };
    plan.plugins.iter().map(named).chain(plan.others.iter().map(other)).collect()
}

fn named<'a>(plan: &PluginPlan<'a>) -> PluginDiff<'a> {
    let name = plan.name();
    let mut changes = Vec::new();
    if plan.is_unchanged() {
        return PluginDiff { name, action: Action::Unchanged, changes };
    }
    let leading = plan.found.and_then(plan::leading_revision);
    let before = leading.map(|revision| fields(plan::content_of(name, revision), revision.mode()));
    let after = fields(plan.wanted.content.clone(), plan.wanted.mode);
    compare("", before.as_ref(), Some(&after), &mut changes);
    let is_leading = |candidate: &PluginRevision| leading.is_some_and(|leading| leading.number == candidate.number);
    let candidate = plan.found.and_then(|found| found.candidate.as_ref()).filter(|candidate| !is_leading(candidate));
    if let Some(candidate) = candidate.filter(|candidate| Some(*candidate) != plan.target) {
        let text = |mode| Value::from(format!("revision {}, {}", candidate.number, output::mode_text(mode)));
        let after = plan.stray_candidate().is_none().then(|| text(PluginMode::Off));
        changes.push(FieldChange { field: "candidate".into(), before: Some(text(candidate.mode())), after });
    }
    changes.retain(|change| change.before != change.after);
    PluginDiff { name, action: if leading.is_some() { Action::Update } else { Action::Create }, changes }
}

/// Returns a revision with the keys of the file. Whatever is not set is left out.
fn fields(content: PluginLoad, mode: PluginMode) -> Value {
    let PluginLoad { sha256, config, kv_read, limits, signature, outside, .. } = plan::normalized(content);
    let mut fields = json!({
        "mode": output::mode_text(mode),
        "component": format!("sha256:{}", hex(&sha256)),
        "config": plan::config_value(&config),
    });
    if !kv_read.is_empty() {
        fields["kv_read"] = output::keys(&kv_read).into();
    }
    if !signature.is_empty() {
        fields["signature"] = hex(&signature).into();
    }
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    let limits = [("fuel", fuel), ("memory_bytes", memory_bytes), ("deadline_ms", deadline_ms)];
    for (name, limit) in limits.into_iter().filter(|(_, limit)| *limit != 0) {
        fields["limits"][name] = limit.into();
    }
    let outside = outside.unwrap_or_default();
    for grant in outside.http {
        fields["http"][&grant.name] = grant.url.into();
        if !grant.credentials.is_empty() {
            fields["credentials"][&grant.name] = grant.credentials.into();
        }
    }
    for grant in outside.files {
        fields["files"][&grant.name] = grant.directory.into();
    }
    fields
}

/// Collects the differences. It descends into objects, and into arrays that both sides have.
fn compare(path: &str, before: Option<&Value>, after: Option<&Value>, changes: &mut Vec<FieldChange>) {
    let is_object = |side: Option<&Value>| side.is_none_or(Value::is_object);
    let objects = [before, after].into_iter().flatten().filter_map(Value::as_object);
    let keys: BTreeSet<&String> = objects.flat_map(Map::keys).collect();
    match (before, after) {
        _ if before == after => {}
        _ if is_object(before) && is_object(after) && !keys.is_empty() => {
            for key in keys {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                compare(&path, before.and_then(|side| side.get(key)), after.and_then(|side| side.get(key)), changes);
            }
        }
        (Some(Value::Array(before)), Some(Value::Array(after))) => compare_items(path, before, after, changes),
        _ => changes.push(FieldChange { field: path.to_owned(), before: before.cloned(), after: after.cloned() }),
    }
}

/// Skips the items that both arrays end with, so that one inserted item is one change.
fn compare_items(path: &str, before: &[Value], after: &[Value], changes: &mut Vec<FieldChange>) {
    let same = before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
    let before = &before[..before.len() - same];
    let after = &after[..after.len() - same];
    for index in 0..before.len().max(after.len()) {
        compare(&format!("{path}[{index}]"), before.get(index), after.get(index), changes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_that_differ_are_listed() {
        let before = json!({ "same": 1, "gone": null, "list": ["a", "c"], "rules": [{ "max": 1, "prefix": "/" }] });
        let after = json!({ "same": 1, "new": {}, "list": ["a", "b", "c"], "rules": [{ "max": 2, "prefix": "/" }] });
        let mut changes = Vec::new();
        compare("config", Some(&before), Some(&after), &mut changes);
        let change = |field: &str, before, after| FieldChange { field: field.into(), before, after };
        let expected = [
            change("config.gone", Some(Value::Null), None),
            change("config.list[1]", None, Some("b".into())),
            change("config.new", None, Some(json!({}))),
            change("config.rules[0].max", Some(1.into()), Some(2.into())),
        ];
        assert_eq!(changes, expected);
    }
}
