//! Reads the content of a revision: its component, its configuration and its signature.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use kuorum_base::files;
use kuorum_client::{flag_values, output};
use kuorum_plugin_host::{Manifest, PluginSource, RequestedLimits, Urgency};
use kuorum_proto::kuorum::v1::{PluginLimits, PluginOutside};
use kuorum_state::policy::plugins::{CONFIG_BYTES_MAX, PluginChangeError, SIGNATURE_BYTES, check_json};

use super::registry::{self, Reference};
use super::{builtin, wildcard};

/// The next step for an inline configuration that is not JSON. It is often YAML, a file name, or lost its quotes.
const INLINE_ADVICE: &str = r#"write a JSON object, quoted for the shell, as in '{"key": "value"}'"#;

#[derive(Clone, Debug)]
pub enum ComponentLocation {
    /// A path, or `builtin:NAME`.
    File(PathBuf),
    Registry(Reference),
}

impl fmt::Display for ComponentLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Registry(reference) => reference.fmt(f),
        }
    }
}

#[derive(Args, Clone, Default, PartialEq, Debug)]
pub struct ConfigFlags {
    /// A file with the plugin's configuration (default: {}; `load` keeps the present one).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The plugin's configuration, inline.
    #[arg(long, value_name = "TEXT", conflicts_with = "config")]
    pub config_json: Option<String>,
}

impl ConfigFlags {
    /// Returns the JSON that the plugin is given, which is `{}` without either flag.
    ///
    /// # Errors
    /// An empty configuration is refused. It is usually the output of a step that failed, and it would switch off a
    /// plugin's rules.
    pub fn text(&self) -> Result<String> {
        let text = match (&self.config, &self.config_json) {
            (Some(path), _) => files::text::read(path).with_context(|| format!("configuration {}", path.display()))?,
            (None, Some(text)) => text.clone(),
            (None, None) => return Ok("{}".to_owned()),
        };
        if text.chars().all(|character| character.is_whitespace() || character == '\u{feff}') {
            let path = self.config.as_ref().map(|path| format!(" {}", path.display())).unwrap_or_default();
            bail!("the configuration{path} is empty: write {{}} if that is meant");
        }
        if text.len() > CONFIG_BYTES_MAX {
            bail!(PluginChangeError::ConfigTooLarge);
        }
        check_json(&text).map_err(|problem| match &self.config {
            Some(path) => anyhow!("{}: {problem}", path.display()),
            None => anyhow!("{problem}; {INLINE_ADVICE}"),
        })?;
        wildcard::check_config("", &serde_json::from_str(&text).unwrap_or_default());
        Ok(text)
    }
}

pub fn location(text: &str) -> Result<ComponentLocation, String> {
    let reference = Reference::parse(text).transpose()?;
    match reference {
        Some(reference) => Ok(ComponentLocation::Registry(reference)),
        None => Ok(ComponentLocation::File(flag_values::file_name(text.into())?)),
    }
}

/// Reads a component. Also returns its source: `builtin:NAME`, a reference by digest, or nothing for a file.
pub async fn fetch(location: &ComponentLocation) -> Result<(Bytes, String)> {
    match location {
        ComponentLocation::File(path) if builtin::is_named(path) => Ok((read(path)?, location.to_string())),
        ComponentLocation::File(path) => Ok((read(path)?, String::new())),
        ComponentLocation::Registry(reference) => {
            let (component, pinned) = registry::pull(reference).await?;
            output::say(&format!("pulled {reference} as {pinned}"));
            Ok((component, pinned.to_string()))
        }
    }
}

/// Reads the component in a file, or the one that `builtin:NAME` names.
pub fn read(path: &Path) -> Result<Bytes> {
    if builtin::is_named(path) {
        return builtin::find(&path.to_string_lossy())?.component();
    }
    let component = match (fs::read(path), builtin::namesake(path)) {
        (Err(error), Some(namesake)) => bail!(
            "component {}: {error}; for the built-in plugin, write {}{}",
            path.display(),
            builtin::SCHEME,
            namesake.name()
        ),
        (read, _) => read.with_context(|| format!("component {}", path.display()))?,
    };
    if component.is_empty() {
        bail!("component {} is empty", path.display());
    }
    Ok(component.into())
}

pub fn read_signature(path: &Path) -> Result<Bytes> {
    let named = || format!("signature {}", path.display());
    let signature = fs::read(path).with_context(named)?;
    if signature.len() != SIGNATURE_BYTES {
        bail!("{}: {}", named(), PluginChangeError::BadSignature(signature.len()));
    }
    Ok(signature.into())
}

/// Returns the plugin to prepare, with read access to all prefixes that it requests.
pub fn source(
    manifest: &Manifest,
    component: Bytes,
    config: String,
    external: PluginOutside,
    limits: PluginLimits,
) -> PluginSource {
    PluginSource {
        name: manifest.name.clone(),
        number: 1,
        component,
        config: if config.is_empty() { "{}".to_owned() } else { config },
        grants: manifest.kv_read.iter().map(|prefix| prefix.0.clone()).collect(),
        external,
        limits: RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms),
        urgency: Urgency::Now,
    }
}
