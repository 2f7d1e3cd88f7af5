//! A plugin host on the author's machine, for `bench` and `replay`.

use std::sync::Arc;

use anyhow::anyhow;
use kuorum_base::trace::{self, Level, LogConfig, LogFormat, LogOutput};
use kuorum_plugin_host::{Compiler, Host, Keys, Prepared, describe_component};
use kuorum_proto::kuorum::v1::PluginOutside;

use super::arguments::Tried;
use super::load::read;
use super::trial::{Scratch, source};

pub(super) struct LocalHost {
    host: Host,
    _scratch: Scratch,
}

impl LocalHost {
    /// Starts a host whose plugins can read these keys. Their own log lines are not shown.
    pub(super) fn start(stored: Keys) -> anyhow::Result<LocalHost> {
        trace::init(&LogConfig { level: Level::Error, format: LogFormat::Console, outputs: vec![LogOutput::Stderr] })?;
        let scratch = Scratch::new()?;
        let host = Host::start(&scratch.0, Compiler::own(), Arc::new(stored)).map_err(anyhow::Error::msg)?;
        Ok(LocalHost { host, _scratch: scratch })
    }

    /// Prepares the plugin in a file, and lets it read all prefixes that it requests.
    pub(super) fn prepare_file(&self, tried: &Tried) -> anyhow::Result<Prepared> {
        let shown = tried.component.display();
        let component = read(&tried.component)?;
        let (manifest, _) = describe_component(&component).map_err(|problem| anyhow!("{shown}: {problem}"))?;
        let source =
            source(&manifest, component, tried.config.text()?, (PluginOutside::default(), tried.limits.into()));
        self.host.prepare(&source).map_err(|problem| anyhow!("{shown}: {problem}"))
    }
}
