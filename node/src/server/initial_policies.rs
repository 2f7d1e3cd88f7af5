//! Applies `--initial-policies` once, before a new cluster serves its first client.
//!
//! ```text
//! member/initial-policies    exists from the member's first start until the cluster has its policies
//! ```
//!
//! A member accepts clients only after it has published its name through Raft, and an initial member with the marker
//! does not publish before the policies are in force. So a published name is the replicated record that the bootstrap
//! is over, and that operators may have changed the policies since. Until there is one, the leader applies the file,
//! and the others wait. Applying is idempotent, so a crash or a new leader only repeats it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_api::rpc::ClientOpener;
use kuorum_api::service::Node;
use kuorum_base::clock::Stopwatch;
use kuorum_base::{info, metrics, warn};
use kuorum_config::{Config, MetricsDetail};
use kuorum_lifecycle::dir::{Marker, MemberDir};
use kuorum_member::takeover_layout::LEGACY_DIR;
use kuorum_policy_file::initial::InitialPolicies;
use kuorum_snapshot::DATABASE_FILE;
use kuorum_state::cluster::Member;
use kuorum_state::refusal::Refusal;

use super::plugins::PluginSettings;
use super::{bootstrap, new_runtime};

/// Failed attempts of a leader that reaches all initial members. After that many, the member exits.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
/// How often an initial member logs what it waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Reads and checks the file if this start bootstraps a cluster. It writes nothing to the data directory.
pub(super) fn read(config: &Config, settings: &PluginSettings) -> Result<Option<InitialPolicies>> {
    let Some(path) = &config.plugins.initial_policies else { return Ok(None) };
    let data_dir = &config.member.data_dir;
    let flag = path.display().to_string();
    let member_dir = MemberDir::of(config);
    // Opening the data directory reports what can't be read.
    let has_data = member_dir.has_stores().unwrap_or(true)
        || member_dir.has_wal().unwrap_or(true)
        || data_dir.join(LEGACY_DIR).exists()
        || [Marker::Rebuilding, Marker::Corrupt, Marker::GivenUp].into_iter().any(|marker| member_dir.has(marker));
    let is_restored = member_dir.has(Marker::NeverStarted) || (config.restore.is_some() && !has_data);
    if is_restored || member_dir.path().join("snap").join(DATABASE_FILE).exists() {
        warn!(
            "--initial-policies is ignored after a restore or a takeover; use `kuorum plugin apply`",
            "initial-policies" = flag
        );
    } else if !has_data && !config.cluster.joins_existing {
        // The plugin host counts, and the first count would register the default set.
        metrics::register(config.http.metrics == MetricsDetail::Extensive);
        return read_file(path, settings).map(Some);
    } else if !member_dir.has(Marker::InitialPolicies) {
        info!("the cluster exists already; --initial-policies is ignored", "initial-policies" = flag);
    }
    Ok(None)
}

fn read_file(path: &Path, settings: &PluginSettings) -> Result<InitialPolicies> {
    InitialPolicies::read(path, &settings.trusted_keys, &settings.external).context("--initial-policies")
}

/// The policies of a cluster that may not have them yet.
pub(super) struct PendingPolicies {
    member_dir: MemberDir,
    path: PathBuf,
    settings: PluginSettings,
    /// `None` after a restart. The file is then read only if it is still needed.
    policies: Option<InitialPolicies>,
}

impl PendingPolicies {
    /// Looks for the marker in an open data directory.
    pub(super) fn find(
        config: &Config,
        settings: &PluginSettings,
        policies: Option<InitialPolicies>,
    ) -> Result<Option<Self>> {
        let member_dir = MemberDir::of(config);
        if !member_dir.has(Marker::InitialPolicies) {
            return Ok(None);
        }
        match config.plugins.initial_policies.clone().filter(|_| config.restore.is_none()) {
            Some(path) => Ok(Some(Self { member_dir, path, settings: settings.clone(), policies })),
            None => {
                warn!(
                    "an earlier start has not completed --initial-policies, and this one does not; check `kuorum \
                     plugin list`"
                );
                Ok(member_dir.remove(Marker::InitialPolicies).map(|()| None)?)
            }
        }
    }

    /// Blocks until the cluster has its policies. Returns false if the member stops first.
    ///
    /// # Errors
    /// If the policies can't be applied. The member must not serve clients then.
    pub(super) fn complete(mut self, node: &Node, opener: &ClientOpener) -> Result<bool> {
        let mut failures = 0;
        let mut logged = Stopwatch::start();
        loop {
            let waits_for = match progress(node) {
                Progress::Stopped => return Ok(false),
                Progress::Bootstrapped => break self.compare(node),
                Progress::Waiting(what) => what,
                Progress::Due => {
                    let Err(error) = self.apply(node, opener)? else { break };
                    warn!(
                        "the initial policies are not applied yet, so no clients are served; the member retries by \
                         itself, and exits if it keeps failing while it leads and reaches all initial members",
                        error = format!("{error:#}")
                    );
                    std::thread::sleep(RETRY_DELAY);
                    // A lost leadership or initial member is no fault of the file.
                    failures += u32::from(matches!(progress(node), Progress::Due));
                    if failures == ATTEMPTS_MAX {
                        return Err(error);
                    }
                    continue;
                }
            };
            if logged.elapsed() >= LOG_INTERVAL {
                warn!("clients are not served until the initial policies are in force", "waiting-for" = waits_for);
                logged = Stopwatch::start();
            }
            std::thread::sleep(POLL);
        }
        Ok(self.member_dir.remove(Marker::InitialPolicies).map(|()| true)?)
    }

    /// Makes one attempt. The inner error is one that another attempt may not have.
    fn apply(&mut self, node: &Node, opener: &ClientOpener) -> Result<Result<()>> {
        let policies = match &mut self.policies {
            Some(policies) => policies,
            none => none.insert(read_file(&self.path, &self.settings)?),
        };
        let runtime = new_runtime()?;
        if !bootstrap::try_raise_level(node, &runtime) {
            return Ok(Err(anyhow::anyhow!(
                "the cluster's feature level, which the policies need, could not be raised: check that all members of \
                 --initial-cluster run the same version of Kuorum, and reach each other"
            )));
        }
        let before_step = |step: &str| {
            if !matches!(progress(node), Progress::Due) {
                bail!(
                    "the leader changed, or an initial member is unreachable: if this repeats, check that all members \
                     of --initial-cluster run and reach each other"
                );
            }
            info!("applying the initial policies", step = step);
            Ok(())
        };
        let applied = policies.apply(runtime.block_on(opener.connect_in_process())?, &before_step);
        Ok(applied.inspect(|()| info!("the initial policies are in force", path = self.path.display().to_string())))
    }

    /// Logs whether another member has bootstrapped the cluster with the policies of this member's file.
    fn compare(&self, node: &Node) {
        let Some(policies) = &self.policies else {
            return info!("the cluster is bootstrapped already; --initial-policies is ignored");
        };
        let differences = policies.differences(node.plugins.list(), node.plugins.quota().size_bytes());
        let path = self.path.display().to_string();
        if differences.is_empty() {
            return info!("the initial policies are in force", path = path);
        }
        warn!(
            "the cluster differs from --initial-policies: an initial member had another file or none, or the policies \
             were changed since; `kuorum plugin apply --dry-run` shows the diff",
            path = path,
            differences = differences.join(", ")
        );
    }
}

enum Progress {
    /// A member has been ready for clients.
    Bootstrapped,
    /// This member leads, and reaches all initial members.
    Due,
    Waiting(String),
    Stopped,
}

fn progress(node: &Node) -> Progress {
    match node.consensus.read_index_and_wait(node.request_timeout) {
        Ok(()) => {}
        Err(Refusal::Stopped) => return Progress::Stopped,
        Err(_) => return Progress::Waiting("a leader".to_owned()),
    }
    if node.members.is_bootstrapped() {
        return Progress::Bootstrapped;
    }
    let members = node.members.list();
    let is_missing = |member: &&Member| {
        member.id != node.header_fields.member_id && node.peers.transport.knows_levels(member.id).is_none()
    };
    let missing: Vec<String> = members.iter().filter(is_missing).map(|member| member.peer_urls.join(",")).collect();
    match (missing.is_empty(), node.consensus.status().is_leader) {
        (false, _) => Progress::Waiting(format!("the initial members at {}", missing.join(" and "))),
        (true, false) => Progress::Waiting("the leader to apply them".to_owned()),
        (true, true) => Progress::Due,
    }
}
