//! The policy file of a member that bootstraps a cluster. The member applies it as `apply` would, over a connection to
//! itself.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kuorum_base::{files, warn};
use kuorum_client::block_on;
use kuorum_client::connection::MemberConnection;
use kuorum_client::consent::ConsentFlag;
use kuorum_external::ExternalConfig;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{Plugin, PluginMode, QuotaSize};
use kuorum_state::policy::plugins::TrustedKeys;

use super::plan::{self, ClusterState, Plan, Unnamed};
use super::policies::{self, Policies, WantedPlugin};
use super::rollout::{self, Rollout, RolloutFlags};

/// The time for the initial members to prepare one plugin. All of them compile at once, maybe on one machine.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(120);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

pub struct InitialPolicies(Policies);

impl InitialPolicies {
    /// Reads the file and its components, and checks that this member can run each plugin.
    pub fn read(path: &Path, trusted_keys: &TrustedKeys, external: &ExternalConfig) -> Result<Self> {
        let text = files::named::read_text(path).with_context(|| path.display().to_string())?;
        let policies = block_on(Policies::read(path, &text))?;
        plan::check(&policies, &ClusterState::default(), Unnamed::Remove)?;
        for wanted in &policies.plugins {
            wanted.check_signature(trusted_keys)?;
        }
        policies::check_locally(policies.plugins.iter(), Some(external))?;
        for warning in policies.plugins.iter().flat_map(|wanted| &wanted.warnings) {
            warn!("an initial plugin is missing a grant", problem = warning.as_str());
        }
        Ok(Self(policies))
    }

    /// Returns the plugin that is to store the backups.
    pub fn backup_target(&self) -> Option<&WantedPlugin> {
        let mut enforced = self.0.plugins.iter().filter(|wanted| wanted.mode == PluginMode::Enforce);
        enforced.find(|wanted| wanted.kinds.contains(&PolicyKind::BackupTarget))
    }

    /// Applies the policies through `socket`, and removes what an attempt with another file has left. An error of
    /// `before_step` stops that.
    pub fn apply(&self, socket: UnixStream, before_step: &dyn Fn(&str) -> Result<()>) -> Result<()> {
        block_on(async {
            let mut connection = MemberConnection::over_socket(socket, CALL_TIMEOUT).await?;
            let state = rollout::read_state(&mut connection).await?;
            // The keys that a plugin reads can only be written once the cluster serves.
            let preflight = super::preflight::PreflightFlags { force: true };
            let flags = RolloutFlags {
                preflight,
                consent: ConsentFlag::GIVEN,
                expected_epoch: None,
                allow_missing_members: false,
                wait: PREPARE_TIMEOUT,
            };
            let plan = Plan::of(&self.0, &state, Unnamed::Remove);
            let rollout = Rollout { flags, before_step, on_preview: &|_| () };
            for warning in rollout.run(&mut connection, &self.0, &plan).await?.preview.warnings {
                warn!("an initial policy may not work as intended", problem = warning);
            }
            Ok(())
        })
    }

    /// Names the plugins, and the quota, in which a cluster differs from the file.
    pub fn differences(&self, plugins: Vec<Plugin>, quota_bytes: Option<u64>) -> Vec<String> {
        let state = ClusterState { plugins, quota: QuotaSize { bytes: quota_bytes }, ..ClusterState::default() };
        let plan = Plan::of(&self.0, &state, Unnamed::Remove);
        plan.changed_names().chain(plan.quota.map(|_| "the quota")).map(str::to_owned).collect()
    }
}
