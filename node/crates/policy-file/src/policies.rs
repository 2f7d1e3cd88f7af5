//! The content of a policy file with all that it refers to, and the checks of it that need no cluster.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Error, Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::files;
use kuorum_client::code_cache::CodeCacheDir;
use kuorum_client::output;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_config::place::{Place, Service};
use kuorum_external::ExternalConfig;
use kuorum_plugin_host::{
    Compiler, Manifest, MemoryKv, PluginHost, PluginScope, PluginSource, PolicyKind, PrepareError, PreparedPlugin,
    RequestedLimits,
};
use kuorum_proto::kuorum::v1::{PluginLoad, PluginMode, PluginOutside, QuotaSize};
use kuorum_state::policy::plugins::{COMPONENT_BYTES_MAX, PluginChangeError, TrustedKeys, check_load};
use sha2::{Digest as _, Sha256};

use super::builtin;
use super::content::{self, ComponentLocation, ConfigFlags};
use super::file::{self, EntryConfig, PluginEntry};
use super::url_target::UrlTarget;
use super::{unmatched, wildcard};

/// A cache directory that can't exist. The host then compiles without a cache.
const NO_CACHE: &str = "/dev/null/cache";

/// The state that a cluster is to have.
#[derive(Default)]
pub struct Policies {
    pub plugins: Vec<WantedPlugin>,
    /// The wanted quota. `None` leaves the quota as it is.
    pub quota: Option<QuotaSize>,
    /// Why the file may be truncated, if there is a sign of that.
    pub doubt: Option<String>,
}

#[derive(Default)]
pub struct WantedPlugin {
    /// The start of each error about this plugin.
    pub place: String,
    pub content: PluginLoad,
    pub mode: PluginMode,
    /// The component's bytes. `None` if the cluster is known to have it.
    pub component: Option<Bytes>,
    pub kinds: Vec<PolicyKind>,
    /// Whether the file gives a configuration, even an empty one.
    pub has_config: bool,
    pub warnings: Vec<String>,
}

impl Policies {
    /// Parses the text of the file at `path`, fetches the components, and checks each against its manifest.
    pub async fn read(path: &Path, text: &str) -> Result<Self> {
        let file = file::parse(path, text)?;
        let mut plugins = Vec::new();
        for entry in file.plugins {
            let place = entry.place.clone();
            plugins.push(WantedPlugin::read(entry).await.context(place)?);
        }
        Ok(Self { plugins, quota: file.quota, doubt: file.doubt })
    }

    pub fn get(&self, name: &str) -> Option<&WantedPlugin> {
        self.plugins.iter().find(|wanted| wanted.content.name == name)
    }
}

impl WantedPlugin {
    /// Reads the backup target in a policy file that has this component. Of several, it takes the enforced one.
    pub async fn of_component(path: &Path, component: &Path) -> Result<Self> {
        let text = files::named::read_text(path);
        let wanted = content::read(component)?;
        let mut entries = file::parse(path, &text.with_context(|| path.display().to_string())?)?.plugins;
        entries.retain(|entry| match &entry.component {
            ComponentLocation::File(file) => content::read(file).is_ok_and(|found| found == wanted),
            ComponentLocation::Registry(_) => false,
        });
        if entries.iter().any(|entry| entry.mode == PluginMode::Enforce) {
            entries.retain(|entry| entry.mode == PluginMode::Enforce);
        }
        let entry = match <[PluginEntry; 1]>::try_from(entries) {
            Ok([entry]) => entry,
            Err(entries) => bail!(
                "{} has {} plugins with this component: use --restore-settings with a policy file that has exactly \
                 one",
                path.display(),
                entries.len()
            ),
        };
        let place = entry.place.clone();
        let plugin = Self::read(entry).await.context(place)?;
        if !plugin.kinds.contains(&PolicyKind::BackupTarget) {
            bail!("{}: the plugin is not a backup target", plugin.place);
        }
        Ok(plugin)
    }

    /// Checks the signature, as a member with these keys does.
    pub fn check_signature(&self, trusted_keys: &TrustedKeys) -> Result<()> {
        let signed = trusted_keys.check(self.component.as_deref().unwrap_or_default(), &self.content.signature);
        signed.map_err(|problem| anyhow!("{}: {problem}", self.place))
    }

    async fn read(entry: PluginEntry) -> Result<Self> {
        let PluginEntry { name, place, component: location, mode, config, kv_read, outside, limits, signature } = entry;
        let (component, source) = content::fetch(&location).await?;
        if component.len() as u64 > COMPONENT_BYTES_MAX {
            bail!(PluginChangeError::BadComponentSize(component.len() as u64));
        }
        let in_component = |problem| Error::msg(problem).context(location.to_string());
        let manifest = Manifest::of_file(&component).map_err(in_component)?;
        let requested = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
        manifest.allow(&kv_read, &requested).map_err(Error::msg)?;
        manifest.allow_external(&outside).map_err(Error::msg)?;
        wildcard::check_manifest(&manifest);
        kv_read.iter().for_each(|prefix| kuorum_client::usage::warn_of_wildcard("kv_read", prefix));
        let scope = PluginScope::of(&component).map_err(in_component)?;
        let kinds = Vec::from_iter(PolicyKind::ALL.into_iter().filter(|kind| scope.declares(*kind)));
        let has_config = config.is_some();
        let warnings = missing_grants(&manifest, &kinds, &kv_read, &outside);
        let content = PluginLoad {
            name,
            sha256: Bytes::copy_from_slice(&Sha256::digest(&component)),
            config: match config {
                Some(EntryConfig::Json(text)) => ConfigFlags { config: None, config_json: Some(text) }.text()?,
                Some(EntryConfig::File(path)) => ConfigFlags { config: Some(path), config_json: None }.text()?,
                None => "{}".to_owned(),
            },
            kv_read,
            limits: Some(limits),
            signature: signature.as_deref().map(content::read_signature).transpose()?.unwrap_or_default(),
            source,
            outside: (outside != PluginOutside::default()).then_some(outside),
        };
        check_load(&content).map_err(Error::msg)?;
        unmatched::warn(&component, &manifest, &content.config);
        Ok(Self { place, content, mode, component: Some(component), kinds, has_config, warnings })
    }
}

fn missing_grants(
    manifest: &Manifest,
    kinds: &[PolicyKind],
    kv_read: &[Bytes],
    outside: &PluginOutside,
) -> Vec<String> {
    let prefixes: Vec<Bytes> = manifest.not_granted(kv_read).into_iter().map(Bytes::copy_from_slice).collect();
    let name = &manifest.name;
    let external = manifest.external_not_granted(outside);
    let mut warnings = Vec::new();
    if !prefixes.is_empty() {
        warnings.push(format!(
            "{name} asks to read prefixes that are not granted (add kv_read): {}",
            output::prefixes_text(&prefixes)
        ));
    }
    if !external.is_empty() && kinds.contains(&PolicyKind::BackupTarget) {
        let mut grants = Vec::new();
        for wanted in &external {
            if manifest.server_names().any(|server| server == *wanted) {
                grants.push(format!("http.{wanted} = \"URL\""));
            } else {
                grants.push(format!("files.{wanted} = \"NAME\" (a name from the members' --plugin-dirs)"));
            }
        }
        warnings.push(format!(
            "{name} asks for servers or directories that are not granted, so it can't reach them: {}. Add to its entry \
             in the policy file: {}",
            external.join(" "),
            grants.join(", ")
        ));
    }
    warnings
}

/// A plugin host outside a member. Its plugins run for as long as it lives.
pub struct PreflightHost {
    host: PluginHost,
    resolves_grants: bool,
    _cache: Option<CodeCacheDir>,
}

impl PreflightHost {
    /// Starts a host. Grants of servers and directories are resolved only with a member's `external`.
    pub fn start(external: Option<&ExternalConfig>) -> Result<Self> {
        // A container may have no writable directory for temporary files.
        Self::with_cache(ScratchDir::new().ok().map(CodeCacheDir::Temporary), external)
    }

    /// Starts a member's host, which keeps its compiled code in `dir`.
    pub fn within(dir: &Path, external: &ExternalConfig) -> Result<Self> {
        Self::with_cache(Some(CodeCacheDir::Temporary(ScratchDir::within(dir)?)), Some(external))
    }

    fn with_cache(cache: Option<CodeCacheDir>, external: Option<&ExternalConfig>) -> Result<Self> {
        let cache_dir = cache.as_ref().map_or(Path::new(NO_CACHE), CodeCacheDir::path);
        let host = PluginHost::start(cache_dir, Compiler::own_binary(), Arc::new(MemoryKv::default()));
        let mut host = host.map_err(Error::msg)?;
        host.set_external(external.cloned().unwrap_or_default());
        Ok(Self { host, resolves_grants: external.is_some(), _cache: cache })
    }

    /// Compiles and configures the plugin behind a URL, to read its backups.
    pub fn prepare_url(&mut self, target: &UrlTarget) -> Result<PreparedPlugin> {
        self.host.set_external(target.external.clone());
        self.host.prepare(&builtin::for_reading(target.source.clone())?).map_err(|error| anyhow!("{error}"))
    }

    /// Compiles and configures a plugin, as a member would. A backup target can only be read. The outer
    /// error is about its file.
    pub fn prepare(&self, wanted: &WantedPlugin) -> Result<Result<PreparedPlugin, PrepareError>> {
        let WantedPlugin { place, content, component, .. } = wanted;
        let component = component.clone().with_context(|| format!("{place}: only the cluster has the component"))?;
        let manifest = Manifest::of_file(&component).map_err(Error::msg).with_context(|| place.clone())?;
        let granted = content.outside.clone().filter(|_| self.resolves_grants).unwrap_or_default();
        let limits = content.limits.unwrap_or_default();
        let source = content::source(&manifest, component, content.config.clone(), granted, limits);
        Ok(self.host.prepare(&builtin::for_reading(source)?))
    }
}

/// Lets the plugin of a URL `plugin://builtin:NAME` check its configuration, which takes a compilation. A component of
/// the user's may take a minute to compile, and [`UrlTarget::of`] has checked all other URLs.
pub fn try_out_url(url: &str, target: &UrlTarget) -> Result<()> {
    let Ok(Place::Url(url)) = Place::parse(Path::new(url)) else { return Ok(()) };
    if !matches!(&url.service, Service::Plugin { component } if builtin::is_named(component)) {
        return Ok(());
    }
    let source = PluginSource { external: PluginOutside::default(), ..target.source.clone() };
    match PreflightHost::start(None)?.host.prepare(&source) {
        Err(error @ PrepareError::Config(_)) => bail!("{url}: {error}"),
        // The member prepares it again, and reports any other failure.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Checks plugins on a [`PreflightHost`]. A member passes its `external`. A command passes none, and uses the user's
/// cache of compiled code, since the script engine takes seconds to compile.
pub fn check_locally<'a>(
    plugins: impl Iterator<Item = &'a WantedPlugin>,
    external: Option<&ExternalConfig>,
) -> Result<()> {
    let plugins: Vec<_> = plugins.filter(|wanted| wanted.component.is_some()).collect();
    if plugins.is_empty() {
        return Ok(());
    }
    let host = match external {
        Some(_) => PreflightHost::start(external)?,
        None => PreflightHost::with_cache(CodeCacheDir::open().ok(), None)?,
    };
    for wanted in plugins {
        let place = &wanted.place;
        match host.prepare(wanted)? {
            Ok(_) => {}
            Err(error) if error.is_transient() && !matches!(error, PrepareError::Grant(_)) => {
                output::warn_later(format!("{place}: only the members can check its configuration: {error}"));
            }
            Err(error) => bail!("{place}: {error}"),
        }
    }
    Ok(())
}
