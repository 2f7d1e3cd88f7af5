//! Warns about prefixes such as `/config/*`. A `*` is a literal character, so such a prefix matches next to nothing.

use kuorum_client::usage::warn_of_wildcard;
use kuorum_plugin_host::Manifest;
use serde_json::Value;

pub fn check_manifest(manifest: &Manifest) {
    let rules = manifest.admission.iter().flat_map(|admission| &admission.rules);
    let prefixes =
        rules.filter_map(|rule| rule.prefix.as_ref()).chain(&manifest.kv_read).chain(manifest.quota_prefixes());
    prefixes.for_each(|prefix| warn_of_wildcard("the manifest", &prefix.0));
}

/// Checks the strings whose field name contains "prefix", or that look like `/a/*`.
pub(crate) fn check_config(name: &str, config: &Value) {
    match config {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| check_config(name, value)),
        Value::Array(items) => items.iter().for_each(|item| check_config(name, item)),
        Value::String(text) if name.contains("prefix") || (text.starts_with('/') && text.ends_with("/*")) => {
            warn_of_wildcard("the configuration", text.as_bytes())
        }
        _ => {}
    }
}
