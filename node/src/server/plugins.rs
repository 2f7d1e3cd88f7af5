//! Starts the plugin preparation thread, and reads the plugins' settings.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use kuorum_config::PluginConfig;
use kuorum_maintenance::maintenance::preparation;
use kuorum_maintenance::roster::reader::Reader;
use kuorum_plugin_host::Outside;
use kuorum_state::policy::plugins::TrustedKeys;
use tokio::sync::watch;

use super::base::Base;
use super::trusted_keys;

/// The content of the files that the plugin flags name, read at startup.
pub(super) struct Rules {
    pub(super) trusted_keys: TrustedKeys,
    outside: Outside,
}

impl Rules {
    pub(super) fn read(config: &PluginConfig) -> anyhow::Result<Rules> {
        let PluginConfig { trusted_keys, credentials, directories } = config;
        let outside = Outside::open(credentials.as_deref(), directories.clone()).map_err(anyhow::Error::msg)?;
        Ok(Rules { trusted_keys: trusted_keys::read(trusted_keys)?, outside })
    }
}

/// Notifies of each change to the plugins, and of each plugin that becomes ready on this member.
pub(super) struct News {
    requests: Arc<watch::Sender<()>>,
    wake: Sender<()>,
    woken: Receiver<()>,
}

impl News {
    pub(super) fn new() -> News {
        let (wake, woken) = crossbeam_channel::bounded(1);
        News { requests: Arc::new(watch::Sender::new(())), wake, woken }
    }

    /// Subscribes requests that wait for a plugin.
    pub(super) fn listen(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    /// Returns the callback for plugin changes. It wakes waiting requests and the prepare thread.
    pub(super) fn changed(&self) -> Box<dyn Fn() + Send> {
        let (requests, wake) = (Arc::clone(&self.requests), self.wake.clone());
        Box::new(move || {
            requests.send_replace(());
            // A full channel means that a wakeup is already pending.
            wake.try_send(()).ok();
        })
    }
}

/// Starts the prepare thread, which ends once `stop` is closed. Shutdown does not wait for it: a preparation may take long, and
/// a missing acknowledgement is sent after the next start.
pub(super) fn start(base: &Base, news: News, rules: Rules, stop: Receiver<()>) -> std::io::Result<()> {
    let News { requests, woken, .. } = news;
    let parts = preparation::Parts {
        store: base.state.store.clone(),
        consensus: base.links.handle.clone(),
        gate: base.space.gate.clone(),
        member: base.facts.member_id,
        registry: base.state.plugins.clone(),
        roster: base.roster.clone(),
        trusted_keys: rules.trusted_keys,
        cache_dir: base.member_dir.join("plugins"),
        reader: Arc::new(Reader(base.state.store.clone())),
        outside: rules.outside,
        readied: Box::new(move || requests.send_replace(())),
        changed: woken,
        stop,
    };
    preparation::start(parts).map(|_| ())
}
