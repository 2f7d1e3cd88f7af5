//! Warns of admission rules that a member would never ask, in a manifest or in a configuration.
//!
//! Only the plugin knows what its configuration means. So this goes by convention: an object with a text `prefix` is a
//! rule, and the words "put" and "delete" in its lists name operations. A text `expression` is CEL, as in
//! admission-rules.

use kuorum_client::output::{self, key_text};
use kuorum_plugin_host::{Manifest, ManifestKey, MatchRule, OpKind, PluginScope};
use serde_json::{Map, Value};

/// The most warnings that are printed. A large configuration may repeat one mistake in every rule.
const WARNINGS_MAX: usize = 16;
const PLAIN_DELETES: &str = "`etcdctl del` and deletes by Kubernetes";
/// The variables of CEL rules that only puts have.
const PUT_VARIABLES: [&str; 5] = ["value", "value_text", "value_bytes", "lease", "object"];

/// Adds each such rule of a component to the warning of the command. `config` is JSON, or empty.
pub fn warn(component: &[u8], manifest: &Manifest, config: &str) {
    let counts_deletes = PluginScope::of(component).is_ok_and(|scope| scope.counts_deletes());
    let mut warnings = manifest_warnings(manifest, counts_deletes);
    if manifest.admission.is_some() {
        // An empty configuration has no rules, and a malformed one was refused before.
        add_config_warnings(manifest, "", &serde_json::from_str(config).unwrap_or_default(), &mut warnings);
    }
    for warning in warnings.iter().take(WARNINGS_MAX) {
        output::warn_later(warning.clone());
    }
    if warnings.len() > WARNINGS_MAX {
        output::warn_later(format!("{} more rules are never asked", warnings.len() - WARNINGS_MAX));
    }
}

fn manifest_warnings(manifest: &Manifest, counts_deletes: bool) -> Vec<String> {
    let rules = manifest.rules();
    let mut warnings = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        // Of two equal rules, the later one is redundant.
        let hides = |at: usize| includes(&rules[at], rule) && (at < index || !includes(rule, &rules[at]));
        let is_plain =
            |other: &MatchRule| other.selects(OpKind::PlainDelete) && prefix_of(rule).starts_with(prefix_of(other));
        if let Some(other) = (0..rules.len()).find(|at| hides(*at)) {
            warnings.push(format!(
                "the manifest: admission.match[{index}] has no effect, because admission.match[{other}] matches all \
                 that it does: remove it, or narrow the other"
            ));
        } else if rule.selects(OpKind::Delete) && !rules.iter().any(is_plain) {
            warnings.push(format!(
                "the manifest: admission.match[{index}] is never asked about {PLAIN_DELETES}: add \"plain-delete\" to \
                 its ops"
            ));
        }
    }
    if counts_deletes && !rules.iter().any(|rule| rule.selects(OpKind::Delete)) {
        let text = "the manifest: the plugin counts deleted keys, and is never asked about a delete: add \
                    \"plain-delete\" to a rule";
        warnings.push(text.to_owned());
    }
    warnings
}

/// Returns whether one rule matches every operation that another does.
fn includes(wide: &MatchRule, narrow: &MatchRule) -> bool {
    prefix_of(narrow).starts_with(prefix_of(wide)) && narrow.ops.iter().all(|kind| wide.selects(*kind))
}

fn prefix_of(rule: &MatchRule) -> &[u8] {
    rule.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0)
}

fn add_config_warnings(manifest: &Manifest, path: &str, config: &Value, warnings: &mut Vec<String>) {
    match config {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                add_config_warnings(manifest, &format!("{path}[{index}]"), item, warnings);
            }
        }
        Value::Object(fields) => {
            if let Some(problem) = problem_of_rule(manifest, fields).or_else(|| skipped_deletes(fields)) {
                let rule = if path.is_empty() { "its rule" } else { path };
                warnings.push(format!("the configuration: {rule} is never asked about {problem}"));
            }
            for (name, value) in fields {
                let is_about_deletes =
                    path.is_empty() && name.contains("delete") && !matches!(value, Value::Null | Value::Bool(false));
                if is_about_deletes && let Some(problem) = missing(manifest, OpKind::PlainDelete, b"") {
                    warnings.push(format!("the configuration: {name} is never asked about {problem}"));
                }
                add_config_warnings(manifest, format!("{path}.{name}").trim_start_matches('.'), value, warnings);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Says what the rule in an object of the configuration misses, and what to do.
fn problem_of_rule(manifest: &Manifest, fields: &Map<String, Value>) -> Option<String> {
    let prefix = ManifestKey::parse(fields.get("prefix")?.as_str()?).ok()?.0;
    let mut matched = manifest.rules().iter().filter_map(|rule| rule.prefix.as_ref());
    if !matched.any(|known| overlap(&known.0, &prefix)) {
        // The prefix may be one that the plugin reads or monitors.
        let is_used = manifest.kv_read.iter().chain(manifest.quota_prefixes()).any(|known| overlap(&known.0, &prefix));
        let keys = key_text(&prefix);
        return (!is_used).then(|| format!("any key: the manifest matches none under \"{keys}\"; add a rule to it"));
    }
    // Lists of users and roles hold any words.
    let lists = fields.iter().filter(|(name, _)| !name.contains("user") && !name.contains("role"));
    let mut words = lists.filter_map(|(_, value)| value.as_array()).flatten().filter_map(Value::as_str);
    words.find_map(|word| match word {
        "put" => missing(manifest, OpKind::Put, &prefix),
        "delete" | "plain-delete" => missing(manifest, OpKind::PlainDelete, &prefix),
        _ => None,
    })
}

/// Finds a CEL rule about who may write, which a variable of puts keeps from deletes.
fn skipped_deletes(fields: &Map<String, Value>) -> Option<String> {
    let variables = variables(fields.get("expression")?.as_str()?);
    let of_puts = PUT_VARIABLES.iter().find(|name| variables.contains(name))?;
    let is_explicit = fields.get("operations").is_some_and(Value::is_array) || variables.contains(&"operation");
    let names_caller = ["user", "roles", "cert_cn"].iter().any(|name| variables.contains(name));
    (names_caller && !is_explicit).then(|| {
        format!(
            "deletes, since it uses `{of_puts}`: add a rule for deletes, and give this one \"operations\": [\"put\"]"
        )
    })
}

/// Returns whether a configuration has a rule about users or roles.
pub(crate) fn names_users(config: &Value) -> bool {
    let is_about_users = |(name, value): (&String, &Value)| {
        let is_list = name.ends_with("users") || name.ends_with("roles");
        match value {
            Value::String(text) if name == "expression" => {
                variables(text).iter().any(|name| matches!(*name, "user" | "roles"))
            }
            Value::Array(items) if is_list => !items.is_empty(),
            Value::Object(fields) if is_list => !fields.is_empty(),
            // A JSON Schema describes values.
            other => name != "schema" && names_users(other),
        }
    };
    config.as_array().is_some_and(|items| items.iter().any(names_users))
        || config.as_object().is_some_and(|fields| fields.iter().any(is_about_users))
}

/// Returns the names in a CEL expression, without fields, comments and the content of strings.
fn variables(expression: &str) -> Vec<&str> {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut names = Vec::new();
    let mut rest = expression.trim_start();
    let mut last = "";
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '\'' | '"' => string_length(rest, last),
            '/' if rest.starts_with("//") => rest.find('\n'),
            '.' if rest.starts_with(".?") => Some(2),
            _ if is_word(first) => rest.find(|letter| !is_word(letter)),
            _ => Some(first.len_utf8()),
        };
        let (token, after) = rest.split_at(length.unwrap_or(rest.len()));
        names.extend((is_word(first) && !last.starts_with('.')).then_some(token));
        (last, rest) = (token, after.trim_start());
    }
    names
}

/// Returns the length of the string literal that `text` begins with. `prefix` is the token before it.
fn string_length(text: &str, prefix: &str) -> Option<usize> {
    let quote = ["'''", "\"\"\"", "'", "\""].into_iter().find(|quote| text.starts_with(quote))?.as_bytes();
    let is_raw = ["r", "br"].iter().any(|raw| prefix.eq_ignore_ascii_case(raw));
    let mut rest = &text.as_bytes()[quote.len()..];
    while !rest.starts_with(quote) {
        rest = rest.get(if !is_raw && rest.starts_with(b"\\") { 2 } else { 1 }..)?;
    }
    Some(text.len() - rest.len() + quote.len())
}

/// Names puts or plain deletes, with what to do, if the manifest matches none under the prefix.
fn missing(manifest: &Manifest, kind: OpKind, prefix: &[u8]) -> Option<String> {
    let is_matched = manifest.rules().iter().any(|rule| rule.selects(kind) && overlap(prefix_of(rule), prefix));
    let (operations, word) = if kind == OpKind::Put { ("puts", "put") } else { (PLAIN_DELETES, "plain-delete") };
    (!is_matched).then(|| format!("{operations}: the manifest needs \"{word}\" for these keys"))
}

/// Returns whether a key can begin with both prefixes.
fn overlap(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn manifest(rules: &str) -> Manifest {
        let text = format!("name = 'a'\nversion = '1'\nkv_read = ['/limits/']\nadmission.match = [{rules}]");
        Manifest::parse_toml(&text).unwrap().0
    }

    #[track_caller]
    fn check(warnings: &[String], expected: &[&str]) {
        assert_eq!(warnings.len(), expected.len(), "{warnings:#?}");
        assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)), "{warnings:#?}");
    }

    #[test]
    fn rules_of_a_manifest_that_miss_deletes_or_add_nothing_are_named() {
        let warnings = |rules: &str| manifest_warnings(&manifest(rules), false);
        check(&warnings("{ops = ['put', 'delete'], prefix = ''}"), &["match[0] is never asked about `etcdctl del`"]);
        check(&warnings("{ops = ['put', 'delete'], prefix = '/a'}, {ops = ['plain-delete'], prefix = '/'}"), &[]);
        check(&warnings("{ops = ['put'], prefix = '/a'}, {ops = ['put'], prefix = '/'}"), &["match[0] has no effect"]);
        check(&warnings("{ops = ['lease-grant']}, {ops = ['lease-grant']}"), &["match[1] has no effect"]);
        check(&manifest_warnings(&manifest("{ops = ['put'], prefix = ''}"), true), &["the plugin counts deleted keys"]);
    }

    #[test]
    fn rules_of_a_configuration_outside_the_manifest_are_named() {
        let config = json!({
            "lookup": {"prefix": "/limits/"},
            "protected": [
                {"prefix": "/a/b/", "refuse": ["delete"]},
                {"prefix": "/b/", "refuse": ["put"]},
                {"prefix": "", "refuse": ["put"], "except_roles": ["delete"]},
            ],
            "range_deletes": {"allowed_within": []},
        });
        let warnings = |rules: &str| {
            let mut warnings = Vec::new();
            add_config_warnings(&manifest(rules), "", &config, &mut warnings);
            warnings
        };
        let expected = [
            "protected[0] is never asked about `etcdctl del`",
            "protected[1] is never asked about any key",
            "range_deletes is never asked about `etcdctl del`",
        ];
        check(&warnings("{ops = ['put', 'delete'], prefix = '/a/'}"), &expected);
        check(&warnings("{ops = ['put', 'plain-delete'], prefix = '/'}"), &[]);
        check(&warnings("{ops = ['plain-delete'], prefix = '/'}"), &["[1] is never asked about puts", "[2] is never"]);
    }

    #[test]
    fn only_variables_make_a_rule_one_about_the_caller() {
        let check = |expression: &str| {
            let rule = serde_json::json!({ "expression": expression });
            (names_users(&rule), skipped_deletes(rule.as_object().unwrap()).is_some())
        };
        assert_eq!(check("user == 'ann' && value_bytes <= 1000"), (true, true));
        assert_eq!(check(r"value_text != r'\' && 'a' in roles"), (true, true));
        assert_eq!(check("user == 'value' // value"), (true, false));
        assert_eq!(check("user == 'ann' && (operation == 'delete' || lease == 0)"), (true, false));
        assert_eq!(check(r"value.user == 'it\'s user' && value.?roles.hasValue() && 'open"), (false, false));
    }
}
