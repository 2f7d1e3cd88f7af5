//! Finds out why a learner may not vote yet, and shows that as progress.

use std::fmt;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::progress::Progress;
use kuorum_client::output;
use kuorum_net::channel::AuthChannel;
use kuorum_proto::etcdserverpb::Member;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, CopyProgress, Plugin, PluginListRequest, PluginMode};

use super::cluster::{CallError, Cluster, LearnerStatus};
use super::plan::View;

/// The entries by which a learner may trail and count as caught up. Under load it always trails a little.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// How often a wait is mentioned again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Why a learner can't vote yet. As text, it follows the learner's name.
pub(super) enum NotReadyReason {
    Start,
    Response,
    /// With the Raft snapshot that is on its way to it.
    Data(Option<CopyProgress>),
    Entries(u64),
    Plugin(String),
    Preparation {
        plugin: String,
        failure: String,
    },
}

impl fmt::Display for NotReadyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => write!(f, "has not started, or is not reachable at its peer URL: see its log"),
            Self::Response => write!(f, "has started, but does not respond at its peer URL"),
            Self::Data(_) => write!(f, "is catching up"),
            Self::Entries(entries) => write!(f, "is {entries} Raft entries behind the leader"),
            Self::Plugin(plugin) => write!(f, "is preparing the plugin {plugin}"),
            Self::Preparation { plugin, failure } => write!(f, "can't prepare the plugin {plugin} ({failure})"),
        }
    }
}

/// Returns `None` if the learner is ready, as far as that shows from here. The leader checks again at the promotion.
pub(super) async fn not_ready(
    cluster: &mut Cluster,
    learner: &Member,
    view: &View,
) -> Result<Option<NotReadyReason>, CallError> {
    match (learner.name.is_empty(), view.responds(learner)) {
        (true, false) => return Ok(Some(NotReadyReason::Start)),
        (true, true) => return Ok(Some(NotReadyReason::Data(transfer_to(cluster, learner).await))),
        (false, false) => return Ok(Some(NotReadyReason::Response)),
        (false, true) => {}
    }
    // The leader is content with 90% of all entries ever written, which can leave millions.
    match cluster.learner_status(learner).await {
        LearnerStatus::Starting => return Ok(Some(NotReadyReason::Data(transfer_to(cluster, learner).await))),
        LearnerStatus::Applied(index) if view.commit_index.saturating_sub(index) > LAG_ENTRIES_MAX => {
            return Ok(Some(NotReadyReason::Entries(view.commit_index - index)));
        }
        LearnerStatus::Applied(_) | LearnerStatus::Unreachable => {}
    }
    let list = async |service: AuthChannel| {
        let mut client = PluginsClient::new(service).max_decoding_message_size(usize::MAX);
        client.list(PluginListRequest { serializable: true }).await
    };
    Ok(cluster.voter.call(list).await?.plugins.iter().find_map(|plugin| unprepared(plugin, learner.id)))
}

/// Returns the progress of the Raft snapshot that the learner receives. Returns `None` if there is none, or if the
/// leader does not report it. Only the display depends on it.
async fn transfer_to(cluster: &mut Cluster, learner: &Member) -> Option<CopyProgress> {
    let status = async |service: AuthChannel| {
        MonitorClient::new(service).status(ClusterStatusRequest { skips_listing: true, ..Default::default() }).await
    };
    let reports = cluster.voter.call(status).await.ok()?.members.into_iter().filter_map(|member| member.report);
    reports.flat_map(|report| report.copies).find(|copy| copy.receiver == learner.id)
}

/// Returns why the learner is not ready for this plugin. `None` if it has prepared the plugin, or that is not enforced.
fn unprepared(plugin: &Plugin, learner: u64) -> Option<NotReadyReason> {
    let enforced = plugin.current.as_ref().filter(|revision| revision.mode() == PluginMode::Enforce)?;
    match enforced.acks.iter().find(|ack| ack.member_id == learner) {
        None => Some(NotReadyReason::Plugin(plugin.name.clone())),
        Some(ack) if ack.failure.is_empty() => None,
        Some(ack) => Some(NotReadyReason::Preparation { plugin: plugin.name.clone(), failure: ack.failure.clone() }),
    }
}

/// Shows a wait when its reason changes, and now and then.
#[derive(Default)]
pub(super) struct WaitProgress {
    shown: Option<ShownWait>,
    bytes: Option<Progress>,
}

#[derive(Clone, Copy)]
struct ShownWait {
    reason: Discriminant<NotReadyReason>,
    since: Stopwatch,
}

impl WaitProgress {
    pub(super) fn show(&mut self, name: &str, not_ready: &NotReadyReason) {
        let is_due = self.shown.is_none_or(|ShownWait { reason, since }| {
            reason != discriminant(not_ready) || (self.bytes.is_none() && since.elapsed() >= REMINDER_INTERVAL)
        });
        if is_due {
            *self = Self {
                shown: Some(ShownWait { reason: discriminant(not_ready), since: Stopwatch::start() }),
                bytes: None,
            };
            output::say(&format!("waiting: {name} {not_ready}"));
        }
        match not_ready {
            NotReadyReason::Data(Some(copy)) => {
                self.bytes.get_or_insert_with(|| Progress::new("catching up", copy.total_bytes)).set(copy.done_bytes);
            }
            // A transfer that failed begins anew.
            _ => self.clear(),
        }
    }

    /// Clears the bar, so that a line can be printed.
    pub(super) fn clear(&mut self) {
        self.bytes = None;
    }
}
