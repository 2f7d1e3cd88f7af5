//! The flags with which a command reads the backups behind a loaded plugin. `kuorum keys` and the console print them.
//! The words in capitals are placeholders.

use kuorum_external::NoticeFormat;
use kuorum_proto::kuorum::v1::{PluginLimits, PluginRevision};

const BUILTIN: &str = "builtin:";

/// The name of a built-in plugin, or else the file that `kuorum plugin export` writes.
pub fn component(name: &str, source: &str) -> String {
    if source.starts_with(BUILTIN) { source.to_owned() } else { format!("{name}.wasm") }
}

/// The flags that run a loaded plugin locally, each with its value.
pub fn plugin_flags(name: &str, revision: PluginRevision) -> Vec<(&'static str, String)> {
    let PluginRevision { source, config, outside, limits, .. } = revision;
    let is_builtin = source.starts_with(BUILTIN);
    // `kuorum plugin export NAME --config-out NAME.json` writes both files.
    let mut flags = vec![("--from", component(name, &source))];
    // The configuration of a built-in plugin has no field for a secret. That of another plugin may have one.
    match serde_json::from_str::<serde_json::Value>(&config) {
        Ok(config) if config.as_object().is_some_and(serde_json::Map::is_empty) => {}
        Ok(config) if is_builtin => flags.push(("--config-json", config.to_string())),
        Ok(_) => flags.push(("--config", format!("{name}.json"))),
        // Members accept only JSON, so it is empty.
        Err(_) => {}
    }
    let outside = outside.unwrap_or_default();
    let mut needs_credentials = false;
    // Reading needs no receiver of notices, and the path of one may be a secret.
    for grant in outside.http.iter().filter(|grant| NoticeFormat::of(grant).is_none()) {
        flags.push(("--http", format!("{}={}", grant.name, grant.url)));
        if !grant.credentials.is_empty() {
            flags.push(("--credentials", format!("{}={}", grant.name, grant.credentials)));
            needs_credentials = true;
        }
    }
    flags.extend(needs_credentials.then(|| ("--credentials-file", "FILE".to_owned())));
    flags.extend(outside.files.iter().map(|grant| ("--files", format!("{}=DIR", grant.name))));
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    let limits = [("--fuel", fuel), ("--memory-bytes", memory_bytes), ("--deadline-ms", deadline_ms)];
    flags.extend(limits.into_iter().filter(|(_, limit)| *limit > 0).map(|(flag, limit)| (flag, limit.to_string())));
    flags
}
