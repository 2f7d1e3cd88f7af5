//! Warns about prefixes such as `/config/*`. A `*` is a literal character, so such a prefix matches next to nothing.

use kuorum_plugin_host::Manifest;
use serde_json::Value;

use crate::client::output;

pub(crate) fn check(origin: &str, prefix: &[u8]) {
    if prefix.contains(&b'*') {
        let text = String::from_utf8_lossy(prefix);
        let meant = text.split('*').next().unwrap_or_default();
        output::say(&format!(
            "warning: {origin}: * is no wildcard in {text:?}; the prefix of all such keys is {meant:?}"
        ));
    }
}

pub(crate) fn check_manifest(manifest: &Manifest) {
    let rules = manifest.admission.iter().flat_map(|admission| &admission.rules);
    let prefixes =
        rules.filter_map(|rule| rule.prefix.as_ref()).chain(&manifest.kv_read).chain(manifest.quota_prefixes());
    prefixes.for_each(|prefix| check("the manifest", &prefix.0));
}

/// Checks the strings whose field name contains "prefix", or that look like `/a/*`.
pub(crate) fn check_config(name: &str, config: &Value) {
    match config {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| check_config(name, value)),
        Value::Array(items) => items.iter().for_each(|item| check_config(name, item)),
        Value::String(text) if name.contains("prefix") || (text.starts_with('/') && text.ends_with("/*")) => {
            check("the configuration", text.as_bytes())
        }
        _ => {}
    }
}
