//! Runs a backup-target plugin locally, without a member.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use kuorum_backup::backup::{self, CopyForm, Inventory, PluginTarget, RestorePoint, RestoreRequest, Target};
use kuorum_base::logging::Level;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_plugin_host::{Compiler, MemoryKv, PluginHost, describe_component};
use kuorum_policy_file::content::{read, source};

use super::arguments::PluginSetup;
use super::local_host::init_logging;

/// The heading of [`PluginSetup`] in the help of `backup` and `snapshot`.
pub const HEADING: &str = "Backup-target plugin (if DIR is a component)";

pub const NEWEST_BACKUP: RestoreRequest = RestoreRequest { point: RestorePoint::Newest, cluster: None };

pub struct LocalTarget {
    target: PluginTarget,
    _host: PluginHost,
    _scratch: ScratchDir,
}

/// Fails if flags for a plugin were given for `dir`, which is not a component.
pub fn refuse_flags(dir: &Path, setup: &PluginSetup) -> Result<()> {
    if *setup != PluginSetup::default() {
        bail!("{} is not a plugin: leave out --config, --http, --files and the other plugin flags", dir.display());
    }
    Ok(())
}

impl LocalTarget {
    /// Starts the plugin in a file.
    pub fn open(path: &Path, setup: &PluginSetup) -> Result<Self> {
        let grants = setup.local_grants()?;
        let component = read(path)?;
        let in_file = |problem: String| anyhow!("{}: {problem}", path.display());
        let (manifest, _) = describe_component(&component).map_err(in_file)?;
        let scratch = ScratchDir::new()?;
        init_logging(Level::Warn)?;
        let mut host =
            PluginHost::start(&scratch.0, Compiler::own_binary(), Arc::new(MemoryKv::default())).map_err(in_file)?;
        host.set_external(grants.open()?);
        let source = source(&manifest, component, setup.config.text()?, grants.granted, setup.limits.into());
        let prepared = host.prepare(&source).map_err(|problem| in_file(problem.to_string()))?;
        Ok(Self { target: PluginTarget::new(prepared), _host: host, _scratch: scratch })
    }

    pub fn target(&mut self) -> &mut dyn Target {
        &mut self.target
    }

    pub fn list(&mut self) -> Result<Inventory> {
        Ok(backup::inventory_of(&self.target.list()?, None))
    }

    /// Copies the backups that a restore point needs into a directory. Returns their ids.
    pub fn fetch(&mut self, wanted: RestoreRequest, to: &Path, form: CopyForm<'_>) -> Result<Vec<String>> {
        fs::create_dir_all(to).with_context(|| to.display().to_string())?;
        backup::fetch(&mut self.target, wanted, to, form).map_err(anyhow::Error::msg)
    }
}
