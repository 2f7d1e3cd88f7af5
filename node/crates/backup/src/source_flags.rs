//! The flags with which a command reads the backups behind a loaded plugin. `kuorum keys` and the console print them.
//! The words in capitals are placeholders.

use kuorum_external::NoticeFormat;
use kuorum_proto::kuorum::v1::{PluginLimits, PluginRevision};

const BUILTIN: &str = "builtin:";

/// Returns the value of `--from` for a loaded plugin: the source of a built-in plugin, or else the file that
/// `kuorum plugin export` writes.
pub fn component(name: &str, source: &str) -> String {
    if source.starts_with(BUILTIN) { source.to_owned() } else { format!("{name}.wasm") }
}

/// Returns the flags that run a loaded plugin locally, each with its value. They contain no secret.
pub fn plugin_flags(name: &str, revision: PluginRevision) -> Vec<(&'static str, String)> {
    let PluginRevision { source, config, outside, limits, .. } = revision;

    // `kuorum plugin export NAME --config-out NAME.json` writes both files.
    let mut flags = vec![("--from", component(name, &source))];
    if let Some(flag) = config_flag(name, &source, &config) {
        flags.push(flag);
    }

    let outside = outside.unwrap_or_default();
    let mut needs_credentials = false;
    for grant in &outside.http {
        // Reading needs no receiver of notices, and the path of one may be a secret.
        if NoticeFormat::of(grant).is_some() {
            continue;
        }
        flags.push(("--http", format!("{}={}", grant.name, grant.url)));
        if !grant.credentials.is_empty() {
            flags.push(("--credentials", format!("{}={}", grant.name, grant.credentials)));
            needs_credentials = true;
        }
    }
    if needs_credentials {
        flags.push(("--credentials-file", "FILE".to_owned()));
    }
    for grant in &outside.files {
        flags.push(("--files", format!("{}=DIR", grant.name)));
    }

    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    for (flag, limit) in [("--fuel", fuel), ("--memory-bytes", memory_bytes), ("--deadline-ms", deadline_ms)] {
        if limit > 0 {
            flags.push((flag, limit.to_string()));
        }
    }
    flags
}

/// Returns the flag that passes a plugin's configuration, or `None` if the configuration is empty.
fn config_flag(name: &str, source: &str, config: &str) -> Option<(&'static str, String)> {
    // Members accept only JSON, so a text that does not parse is empty.
    let config: serde_json::Value = serde_json::from_str(config).ok()?;
    if config.as_object().is_some_and(serde_json::Map::is_empty) {
        return None;
    }

    // The configuration of a built-in plugin has no field for a secret. That of another plugin may have one.
    if source.starts_with(BUILTIN) {
        Some(("--config-json", config.to_string()))
    } else {
        Some(("--config", format!("{name}.json")))
    }
}
