//! The plugins that this binary carries.
//!
//! `make builtins` compiles them into `node/builtin`, so building Kuorum needs no compiler for Wasm. They have no
//! privileges: `load` uploads one like any file, and an upgrade of the binary changes no loaded plugin.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use flate2::read::GzDecoder;
use kuorum_base::command::Command;
use kuorum_base::error_text::PluginRefusal;
use kuorum_base::hex;
use kuorum_embedded::{BUILTINS, BuiltinFiles};
use kuorum_plugin_host::{PluginSource, PolicyKind, describe_component};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub const SCHEME: &str = "builtin:";

#[derive(Clone, Copy)]
pub struct Builtin(&'static BuiltinFiles);

pub fn all() -> impl Iterator<Item = Builtin> {
    BUILTINS.iter().map(Builtin)
}

/// Returns whether a path is `builtin:NAME`. A file with such a name is written as `./builtin:NAME`.
pub fn is_named(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(SCHEME.as_bytes())
}

/// Finds a plugin by `NAME` or `builtin:NAME`.
pub fn find(name: &str) -> Result<Builtin> {
    let name = name.strip_prefix(SCHEME).unwrap_or(name);
    all().find(|builtin| builtin.name() == name).with_context(|| {
        let known: Vec<&str> = all().map(|builtin| builtin.name()).collect();
        format!("no built-in plugin is named {name:?}; there are {}", known.join(", "))
    })
}

/// Returns a remark for an unreadable file that has the name of a built-in plugin. Otherwise empty.
pub fn hint(path: &Path) -> String {
    namesake(path).map(|builtin| format!(" (the built-in plugin is {SCHEME}{})", builtin.name())).unwrap_or_default()
}

/// Returns the built-in plugin that has the name of a file.
pub(crate) fn namesake(path: &Path) -> Option<Builtin> {
    find(path.to_str()?.trim_end_matches(".wasm")).ok()
}

/// Adds the way to sign a built-in plugin to a member's refusal of an unsigned one.
pub fn explain_unsigned(error: anyhow::Error, source: &str) -> anyhow::Error {
    if !source.starts_with(SCHEME) || PluginRefusal::classify(&error.to_string()) != PluginRefusal::Unsigned {
        return error;
    }
    let export = Command::PluginExport { plugin: source, config_out: None };
    anyhow!("{error}: `{export}` writes the file to sign, and --signature takes its signature")
}

/// Configures a backup target that is only read. This binary's backup-s3 then looks behind delete markers too.
pub fn for_reading(mut source: PluginSource) -> Result<PluginSource> {
    // The plugin itself reports a configuration that is no object.
    if source.component == find("backup-s3")?.component()?
        && let Ok(Value::Object(mut config)) = serde_json::from_str(&source.config)
    {
        config.entry("read_deleted").or_insert(true.into());
        source.config = Value::from(config).to_string();
    }
    Ok(source)
}

impl Builtin {
    pub fn name(&self) -> &'static str {
        self.0.name
    }

    pub fn readme(&self) -> &'static str {
        self.0.readme
    }

    pub fn component(&self) -> Result<Bytes> {
        let mut component = Vec::new();
        let read = GzDecoder::new(self.0.compressed).read_to_end(&mut component);
        read.with_context(|| format!("{SCHEME}{} is corrupt in this binary: install Kuorum again", self.0.name))?;
        Ok(component.into())
    }

    /// Returns the plugin as a row of the table, and as JSON.
    pub fn describe(&self) -> Result<(Vec<String>, Value)> {
        let component = self.component()?;
        let source = format!("{SCHEME}{}", self.0.name);
        let (manifest, kinds) = describe_component(&component).map_err(|problem| anyhow!("{source}: {problem}"))?;
        let kinds: Vec<&str> = kinds.into_iter().map(PolicyKind::as_str).collect();
        let value = json!({
            "name": manifest.name,
            "source": source,
            "version": manifest.version,
            "kinds": kinds,
            "description": manifest.description,
            "bytes": component.len(),
            "sha256": hex(&Sha256::digest(&component)),
        });
        Ok((vec![source, kinds.join(" "), manifest.description], value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::read;

    #[test]
    fn each_plugin_has_its_name_and_the_recorded_bytes() {
        assert!(BUILTINS.len() >= 5);
        for builtin in all() {
            let record = format!("{}/../../builtin/{}.json", env!("CARGO_MANIFEST_DIR"), builtin.name());
            let record: Value = serde_json::from_slice(&std::fs::read(record).unwrap()).unwrap();
            let (_, described) = builtin.describe().unwrap();
            assert_eq!((&described["name"], &described["sha256"]), (&json!(builtin.name()), &record["sha256"]));
            assert!(builtin.readme().contains(builtin.name()));
        }
    }

    #[test]
    fn a_wrong_name_leads_to_the_right_one() {
        let refusal = |path: &str| format!("{:#}", read(Path::new(path)).unwrap_err());
        assert!(read(Path::new("builtin:backup-s3")).unwrap().starts_with(b"\0asm"));
        for unknown in ["builtin:s3", "builtin:", "builtin:../backup-s3"] {
            assert!(refusal(unknown).contains("; there are admission-guard, "), "{}", refusal(unknown));
        }
        for file in ["backup-s3", "backup-s3.wasm"] {
            let refusal = refusal(file);
            assert!(refusal.starts_with(&format!("component {file}: No such file")), "{refusal}");
            assert!(refusal.ends_with("; for the built-in plugin, write builtin:backup-s3"), "{refusal}");
        }
        assert!(refusal("./builtin:backup-s3").starts_with("component ./builtin:backup-s3: No such file"));
    }
}
