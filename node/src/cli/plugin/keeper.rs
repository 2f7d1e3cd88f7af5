//! Runs a backup-target plugin locally, without a member.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use kuorum_base::trace::{self, Level, LogConfig, LogFormat, LogOutput};
use kuorum_maintenance::backup::{self, Inventory, PluginTarget, Target as _, Wanted};
use kuorum_plugin_host::{Compiler, Host, Keys, describe_component};

use super::arguments::PluginSetup;
use super::load::read;
use super::trial::{Scratch, source};

/// The heading of [`PluginSetup`] in the help of `backup` and `snapshot`.
pub(in crate::cli) const HEADING: &str = "Backup-target plugin (if DIR is a component)";

/// The first bytes of a component.
const MAGIC: &[u8; 4] = b"\0asm";

pub(in crate::cli) struct Keeper {
    target: PluginTarget,
    _host: Host,
    _scratch: Scratch,
}

/// Whether a path names a component.
pub(in crate::cli) fn is_component(path: &Path) -> bool {
    let mut magic = [0; MAGIC.len()];
    path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok() && magic == *MAGIC
}

/// Fails if flags for a plugin were given for `dir`, which is not a component.
pub(in crate::cli) fn refuse_flags(dir: &Path, setup: &PluginSetup) -> anyhow::Result<()> {
    if *setup != PluginSetup::default() {
        bail!("{} is not a plugin: leave out --config, --http, --files and the other plugin flags", dir.display());
    }
    Ok(())
}

impl Keeper {
    /// Starts the plugin in a file.
    pub(in crate::cli) fn open(path: &Path, setup: &PluginSetup) -> anyhow::Result<Keeper> {
        let (lent, component) = (setup.lent()?, read(path)?);
        let told = |problem: String| anyhow!("{}: {problem}", path.display());
        let (manifest, _) = describe_component(&component).map_err(told)?;
        let scratch = Scratch::new()?;
        trace::init(&LogConfig { level: Level::Warn, format: LogFormat::Console, outputs: vec![LogOutput::Stderr] })?;
        let mut host = Host::start(&scratch.0, Compiler::own(), Arc::new(Keys::default())).map_err(told)?;
        host.set_outside(lent.outside()?);
        let source = source(&manifest, component, setup.config.text()?, (lent.granted, setup.limits.into()));
        let prepared = host.prepare(&source).map_err(|problem| told(problem.to_string()))?;
        Ok(Keeper { target: PluginTarget::new(prepared), _host: host, _scratch: scratch })
    }

    /// Lists the backups that the plugin stores.
    pub(in crate::cli) fn list(&mut self) -> anyhow::Result<Inventory> {
        Ok(backup::listed(&self.target.list()?, None))
    }

    /// Copies the backups that a restore point needs into a directory. Returns their ids.
    pub(in crate::cli) fn fetch(&mut self, wanted: Wanted, to: &Path) -> anyhow::Result<Vec<String>> {
        fs::create_dir_all(to).with_context(|| to.display().to_string())?;
        backup::fetch(&mut self.target, wanted, to).map_err(anyhow::Error::msg)
    }
}
