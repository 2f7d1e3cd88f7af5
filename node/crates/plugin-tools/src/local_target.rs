//! Runs a backup-target plugin locally, without a member.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use kuorum_backup::{FlagStyle, Inventory, PluginTarget, RestorePoint, RestoreRequest, Target};
use kuorum_base::logging::Level;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::UsageError;
use kuorum_config::place::Place;
use kuorum_plugin_host::{Compiler, MemoryKv, PluginHost, describe_component};
use kuorum_plugin_host::{PluginSource, RequestedLimits};
use kuorum_policy_file::builtin;
use kuorum_policy_file::content::ConfigFlags;
use kuorum_policy_file::content::{read, source};
use kuorum_policy_file::url_target::UrlTarget;
use kuorum_proto::kuorum::v1::{PluginLimits, PluginOutside};
use kuorum_state::policy::plugins::TrustedKeys;

use super::arguments::PluginSetup;
use super::local_host::init_logging;

/// The heading of [`PluginSetup`] in the help of `backup` and `snapshot`.
pub const HEADING: &str = "Backup-target plugin (if a component is named without a URL)";

pub struct LocalTarget {
    target: PluginTarget,
    _host: PluginHost,
    _scratch: ScratchDir,
}

/// The use that a command makes of a target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It also sees [deleted backups](builtin::for_reading).
    Read,
    Write,
}

/// Checks a place that a command names. A `file://` URL becomes a path.
pub fn checked_place(place: &Path) -> Result<PathBuf, UsageError> {
    Place::parse(place).map(Place::into_path).map_err(UsageError)
}

/// Fails if flags for a plugin were given for `dir`, which is not a component.
pub fn refuse_flags(dir: &Path, setup: &PluginSetup) -> Result<()> {
    if *setup != PluginSetup::default() {
        bail!("{} is not a plugin: leave out --config, --http, --files and the other plugin flags", dir.display());
    }
    Ok(())
}

impl LocalTarget {
    /// Starts the plugin in a file, or the one that a URL stands for, to read it.
    pub fn open(path: &Path, setup: &PluginSetup) -> Result<Self> {
        Self::open_for(Access::Read, path, setup)
    }

    pub fn open_for(access: Access, path: &Path, setup: &PluginSetup) -> Result<Self> {
        let grants = setup.local_grants()?;
        let in_file = |problem: &dyn std::error::Error| anyhow!("{}: {problem}", path.display());
        let limits: PluginLimits = setup.limits.into();
        let (source, external) = match UrlTarget::of(path, &grants.open()?, &TrustedKeys::default())? {
            Some(_) if setup.config != ConfigFlags::default() || grants.granted != PluginOutside::default() => {
                bail!(
                    "the URL {} has all settings of the target: leave out --config, --http, --credentials and --files",
                    path.display()
                );
            }
            Some(UrlTarget { source, external }) => {
                let limits = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
                (PluginSource { limits, ..source }, external)
            }
            None => {
                let component = read(path)?;
                let (manifest, _) = describe_component(&component).map_err(|error| in_file(&error))?;
                (source(&manifest, component, setup.config.text()?, grants.granted.clone(), limits), grants.open()?)
            }
        };
        let source = if access == Access::Read { builtin::for_reading(source)? } else { source };
        let scratch = ScratchDir::new()?;
        init_logging(Level::Warn)?;
        let mut host = PluginHost::start(&scratch.0, Compiler::own_binary(), Arc::new(MemoryKv::default()))
            .map_err(|error| in_file(&error))?;
        host.set_external(external);
        let prepared = host.prepare(&source).map_err(|error| in_file(&error))?;
        Ok(Self { target: PluginTarget::new(prepared), _host: host, _scratch: scratch })
    }

    pub fn target(&mut self) -> &mut dyn Target {
        &mut self.target
    }

    pub fn list(&mut self) -> Result<Inventory> {
        let objects = self.target.list()?;
        Ok(kuorum_backup::inventory_in(&mut self.target, &objects, None))
    }

    /// Copies the backups that the newest state needs into a directory. Returns their ids.
    pub fn fetch(&mut self, to: &Path) -> Result<Vec<String>> {
        fs::create_dir_all(to).with_context(|| to.display().to_string())?;
        let wanted = RestoreRequest { point: RestorePoint::Newest, cluster: None, flag_style: FlagStyle::Restore };
        kuorum_backup::fetch(&mut self.target, wanted, to).map_err(anyhow::Error::msg)
    }
}
