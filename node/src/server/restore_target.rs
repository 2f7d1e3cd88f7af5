//! Runs the backup-target plugin that `--restore-from` names, for as long as its backups are downloaded.
//!
//! Without a URL, the plugin's configuration and grants come from its entry in a policy file, and its credentials from
//! `--plugin-credentials`.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use kuorum_backup::{FlagStyle, PluginTarget};
use kuorum_client::block_on;
use kuorum_config::{Config, Options, RestoreConfig};
use kuorum_lifecycle::restore;
use kuorum_policy_file::policies::{PreflightHost, WantedPlugin};
use kuorum_policy_file::url_target::UrlTarget;
use kuorum_snapshot::RestoreSource;

use super::plugins::PluginSettings;

pub(super) struct RestoreTarget<'a> {
    config: &'a Config,
    /// The policy file with the plugin's entry.
    file: Option<&'a Path>,
    plugins: &'a PluginSettings,
}

impl<'a> RestoreTarget<'a> {
    /// Reads nothing, so a member that has data needs neither the file nor the target.
    pub(super) fn new(config: &'a Config, options: &'a Options, plugins: &'a PluginSettings) -> Self {
        Self {
            config,
            file: options.restore_settings.as_deref().or(config.plugins.initial_policies.as_deref()),
            plugins,
        }
    }

    /// Like [`restore::download`]. Blocks.
    pub(super) fn download(&self, from: &RestoreConfig, dir: &Path) -> Result<RestoreSource> {
        let PluginSettings { external, trusted_keys, .. } = self.plugins;
        if let Some(target) = UrlTarget::of(&from.file, external, trusted_keys)? {
            let mut host = PreflightHost::within(dir, external)?;
            return restore::download(
                &mut PluginTarget::new(host.prepare_url(&target)?),
                self.config,
                from,
                dir,
                FlagStyle::Restore,
            );
        }
        let file = self.file.context(
            "a plugin needs its configuration and grants: name a policy file that has them, by --restore-settings \
             or --initial-policies",
        )?;
        let wanted = block_on(WantedPlugin::of_component(file, &from.file))?;
        wanted.check_signature(&self.plugins.trusted_keys)?;
        // Only the data volume may be writable, and the next start removes this directory after a kill.
        let host = PreflightHost::within(dir, &self.plugins.external)?;
        let prepared = host.prepare(&wanted)?.map_err(|error| anyhow!("{}: {error}", wanted.place))?;
        restore::download(&mut PluginTarget::new(prepared), self.config, from, dir, FlagStyle::Restore)
    }
}
