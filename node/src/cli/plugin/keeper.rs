//! A plugin that keeps backups, asked on this machine. No member is needed.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use kuorum_base::trace::{self, Level, LogConfig, LogFormat, LogOutput};
use kuorum_maintenance::backup::{self, Inventory, PluginTarget, Target as _, Wanted};
use kuorum_plugin_host::{Compiler, Host, Keys, describe_component};

use super::arguments::{self, Action, Authoring, Parsed, Test};
use super::load::read;
use super::trial::{Scratch, source};

/// Flags that say how the plugin is set up, as for `kuorum plugin fetch`.
pub(in crate::cli) const FLAGS: [&str; 9] = [
    "config",
    "config-json",
    "http",
    "credentials",
    "credentials-file",
    "files",
    "fuel",
    "memory-bytes",
    "deadline-ms",
];

pub(in crate::cli) const USAGE: &str = "
A component that keeps backups can stand in the place of DIR, such as backup-s3.wasm. Its configuration, servers and directories
are named as for kuorum plugin fetch: --config, --config-json, --http, --credentials, --credentials-file, --files. So are
its limits: --fuel, --memory-bytes, --deadline-ms.
";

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

impl Keeper {
    /// Starts the plugin in a file. `flags` are among [`FLAGS`].
    pub(in crate::cli) fn open(component: &Path, flags: &[(String, OsString)]) -> anyhow::Result<Keeper> {
        let words = flags.iter().map(|(name, value)| {
            let mut word = OsString::from(format!("--{name}="));
            word.push(value);
            word
        });
        let words = ["test".into(), component.into()].into_iter().chain(words);
        let Parsed::Request(request) = arguments::parse(words).map_err(anyhow::Error::msg)? else {
            bail!("no plugin is named");
        };
        match &request.action {
            Action::Author(Authoring::Test(from)) => Keeper::new(from),
            _ => unreachable!("the first word asks for a test"),
        }
    }

    pub(super) fn new(from: &Test) -> anyhow::Result<Keeper> {
        let component = read(&from.component)?;
        let told = |problem: String| anyhow!("{}: {problem}", from.component.display());
        let (manifest, _) = describe_component(&component).map_err(told)?;
        let scratch = Scratch::new()?;
        trace::init(&LogConfig { level: Level::Warn, format: LogFormat::Console, outputs: vec![LogOutput::Stderr] })?;
        let mut host = Host::start(&scratch.0, Compiler::own(), Arc::new(Keys::default())).map_err(told)?;
        host.set_outside(from.lent.outside()?);
        let source = source(&manifest, component, from.config.text()?, (from.lent.granted.clone(), from.limits));
        let prepared = host.prepare(&source).map_err(|problem| told(problem.to_string()))?;
        Ok(Keeper { target: PluginTarget::new(prepared), _host: host, _scratch: scratch })
    }

    /// Lists the backups that the plugin keeps.
    pub(in crate::cli) fn list(&mut self) -> anyhow::Result<Inventory> {
        Ok(backup::listed(&self.target.list()?, None))
    }

    /// Copies the backups that lead to a moment into a directory. Returns their ids.
    pub(in crate::cli) fn fetch(&mut self, wanted: Wanted, to: &Path) -> anyhow::Result<Vec<String>> {
        fs::create_dir_all(to).with_context(|| to.display().to_string())?;
        backup::fetch(&mut self.target, wanted, to).map_err(anyhow::Error::msg)
    }
}
