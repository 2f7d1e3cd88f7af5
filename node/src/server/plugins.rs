//! Starts the plugin preparation thread, and reads the plugins' settings.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use crossbeam_channel::{Receiver, Sender};
use kuorum_config::{Config, Options, PluginConfig};
use kuorum_external::ExternalConfig;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_policy::jobs::preparation;
use kuorum_policy::loaded_plugins::reader::StoreKvReader;
use kuorum_policy_file::policies;
use kuorum_policy_file::url_target::UrlTarget;
use kuorum_state::policy::plugins::TrustedKeys;
use tokio::sync::watch;

use super::handles::SharedHandles;
use super::trusted_keys;

/// The name of the plugin of `--backup-to` in logs and metrics. The cluster may have the same plugin under its own
/// name.
const OWN_TARGET_NAME: &str = "backup-to";

/// The content of the files that the plugin flags name, read at startup.
#[derive(Clone)]
pub(super) struct PluginSettings {
    pub(super) trusted_keys: TrustedKeys,
    pub(super) external: ExternalConfig,
    /// The URL of `--backup-to`, and the plugin that it stands for.
    pub(super) own_target: Option<(String, UrlTarget)>,
}

impl PluginSettings {
    pub(super) fn read(config: &Config, options: &Options) -> anyhow::Result<Self> {
        let PluginConfig { trusted_keys, credentials, directories, .. } = &config.plugins;
        let mut external =
            ExternalConfig::open(credentials.as_deref(), directories.clone()).map_err(anyhow::Error::msg)?;
        // A later step of the start reports a directory that can't be read.
        if MemberDir::of(config).has_wal().unwrap_or(false) {
            external = external.tolerating_metadata_outage();
        }

        let trusted_keys = trusted_keys::read(trusted_keys)?;
        let url = options.backup_to.clone().unwrap_or_default();
        let mut target = UrlTarget::of(Path::new(&url), &external, &trusted_keys).context("--backup-to")?;
        if let Some(target) = &mut target {
            policies::try_out_url(&url, target).context("--backup-to")?;
            target.source.name = OWN_TARGET_NAME.to_owned();
        }
        Ok(Self { trusted_keys, external, own_target: target.map(|target| (url, target)) })
    }
}

/// Notifies of each change to the plugins, and of each plugin that becomes ready on this member.
pub(super) struct PluginChanges {
    requests: Arc<watch::Sender<()>>,
    wake: Sender<()>,
    woken: Receiver<()>,
}

impl PluginChanges {
    pub(super) fn new() -> Self {
        let (wake, woken) = crossbeam_channel::bounded(1);
        Self { requests: Arc::new(watch::Sender::new(())), wake, woken }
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

/// Starts the prepare thread, which ends once `stop` is closed. Shutdown does not wait for it: a preparation may take
/// long, and a missing acknowledgement is sent after the next start.
pub(super) fn start(
    handles: &SharedHandles,
    changes: PluginChanges,
    settings: PluginSettings,
    stop: Receiver<()>,
) -> std::io::Result<()> {
    let PluginChanges { requests, woken, .. } = changes;
    let parts = preparation::PreparerParts {
        store: handles.state.store.clone(),
        consensus: handles.links.handle.clone(),
        admitter: handles.space.admitter.clone(),
        member: handles.header_fields.member_id,
        build: format!("{}+{}", crate::VERSION, crate::COMMIT),
        registry: handles.state.plugins.clone(),
        loaded_plugins: handles.loaded_plugins.clone(),
        trusted_keys: settings.trusted_keys,
        cache_dir: handles.member_dir.join(kuorum_lifecycle::dir::PLUGINS),
        reader: Arc::new(StoreKvReader(handles.state.store.clone())),
        external: settings.external,
        own_target: settings.own_target.map(|(_, target)| (target.source, target.external)),
        on_update: Box::new(move || requests.send_replace(())),
        changed: woken,
        stop,
    };
    preparation::start(parts).map(|_| ())
}
