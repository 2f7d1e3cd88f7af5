//! A plugin host on the author's machine, and the components that it runs.

use std::sync::Arc;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use kuorum_base::logging::{self, Level, LogConfig, LogFormat, LogOutput};
use kuorum_client::block_on;
use kuorum_client::code_cache::CodeCacheDir;
use kuorum_plugin_host::{Compiler, MemoryKv, PluginHost, PreparedPlugin, describe_component};
use kuorum_policy_file::content::{ComponentLocation, fetch, source};
use kuorum_proto::kuorum::v1::PluginOutside;

use super::arguments::LocalPlugin;

pub(super) struct LocalHost {
    host: PluginHost,
    _cache: CodeCacheDir,
}

impl LocalHost {
    /// Starts a host whose plugins can read these keys. Their own log lines are not shown.
    pub(super) fn start(stored: MemoryKv) -> Result<Self> {
        init_logging(Level::Error)?;
        let cache = CodeCacheDir::open()?;
        let host =
            PluginHost::start(cache.path(), Compiler::own_binary(), Arc::new(stored)).map_err(anyhow::Error::msg)?;
        Ok(Self { host, _cache: cache })
    }

    /// Prepares a plugin, and lets it read all prefixes that it requests.
    pub(super) fn prepare(&self, plugin: &LocalPlugin) -> Result<PreparedPlugin> {
        let shown = &plugin.component;
        let component = read_component(&plugin.component)?;
        let (manifest, _) = describe_component(&component).map_err(|problem| anyhow!("{shown}: {problem}"))?;
        let source =
            source(&manifest, component, plugin.config.text()?, PluginOutside::default(), plugin.limits.into());
        self.host.prepare(&source).map_err(|problem| anyhow!("{shown}: {problem}"))
    }
}

/// Reads a component from any place that `load` takes. For commands that have no async runtime.
pub(super) fn read_component(location: &ComponentLocation) -> Result<Bytes> {
    let (component, _source) = block_on(fetch(location))?;
    Ok(component)
}

/// Sends log lines of this level and above to standard error.
pub(super) fn init_logging(level: Level) -> Result<()> {
    logging::init(&LogConfig { level, format: LogFormat::Console, outputs: vec![LogOutput::Stderr] })
}
