//! The leader's job that posts the notices of enforced plugins. [`dispatch`] decides what to post, and [`body`] words
//! it.
//!
//! ```text
//!   last answers of the plugins --> outbox --> one thread for each receiver that has something to get
//!                                     |
//!                                     +--> Raft, for the next leader
//! ```
//!
//! Nothing waits for a receiver, and a post does not wait for Raft. A leader that dies right after a post may be
//! followed by one that repeats it.

mod body;
mod dispatch;

use std::sync::Arc;

use crossbeam_channel::{Receiver, TryRecvError};
use kuorum_base::clock::unix_ms;
use kuorum_base::{debug, info, warn};
use kuorum_external::ExternalConfig;
use kuorum_plugin_host::{DELIVERY, PolicyKind};
use kuorum_proto::kuorum::v1::{OutgoingNotice, PluginHttpGrant, PluginNotice, PluginStanding};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::Feature;
use kuorum_wal::Term;

use self::dispatch::{Batch, Dispatch, Source};
use super::JobContext;
use super::compaction_plan::MemberRpcs;
use super::periodic_plugins::POLL_INTERVAL;
use crate::loaded_plugins::ActivePlugin;

/// The notice that the host raises for a plugin that fails, and so can raise none.
const FAILURE_NOTICE: &str = "KuorumPolicyFails";

struct Notifier {
    context: Arc<JobContext>,
    external: ExternalConfig,
    cluster_id: u64,
    term: Term,
    dispatch: Dispatch,
    posts: Vec<Post>,
}

/// A thread that posts a batch. It reports each notice, and ends at the first failure.
struct Post {
    receiver: PluginHttpGrant,
    outcomes: Receiver<Result<OutgoingNotice, String>>,
}

/// Runs the job until the future is dropped.
pub async fn run(context: Arc<JobContext>, rpcs: Arc<impl MemberRpcs>, external: ExternalConfig, cluster_id: u64) {
    let mut notifier = Notifier {
        context,
        external,
        cluster_id,
        term: Term::new(0),
        dispatch: Dispatch::default(),
        posts: Vec::new(),
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        notifier.poll(&rpcs).await;
    }
}

impl Notifier {
    async fn poll(&mut self, rpcs: &Arc<impl MemberRpcs>) {
        let (status, table) = (self.context.consensus.status(), self.context.loaded_plugins.table());
        for prepared in table.all().filter_map(|active| active.prepared()) {
            if !status.is_settled || !prepared.receivers().any(|receiver| self.dispatch.is_failing(receiver)) {
                prepared.history().end_failure(DELIVERY);
            }
        }
        if !status.is_settled || self.context.members.level().require(Feature::Notices).is_err() {
            return;
        }
        if std::mem::replace(&mut self.term, status.term) != status.term {
            self.dispatch = Dispatch::resume(self.context.registry.outbox().get());
        }
        let mut sources = Vec::new();
        for kind in PolicyKind::ALL.into_iter().filter(|kind| kind.is_periodic()) {
            // Until its manifest is read, any plugin counts as being of every kind.
            match table.decider(kind) {
                Some(decider) if !decider.is_known() => return,
                Some(decider) => sources.push(self.source(kind, decider, rpcs).await),
                None => {}
            }
        }
        self.collect_outcomes();
        self.dispatch.follow(&sources, unix_ms());
        self.replicate();
        for batch in self.dispatch.due(self.context.now_ms()) {
            if self.posts.iter().all(|post| post.receiver != batch.receiver) {
                self.begin_post(batch);
            }
        }
    }

    async fn source(&self, kind: PolicyKind, active: &ActivePlugin, rpcs: &Arc<impl MemberRpcs>) -> Source {
        let mut receivers = active.prepared().map(|prepared| Vec::from_iter(prepared.receivers().cloned()));
        if self.context.registry.are_notices_paused(&active.name) {
            receivers = Some(Vec::new());
        }
        let mut statuses = match kind {
            _ if receivers.as_ref().is_none_or(Vec::is_empty) => Vec::new(),
            // Every member with a target calls a schedule, and the leader may have none.
            PolicyKind::BackupSchedule => rpcs.standings().await,
            _ => vec![active.status()],
        };
        statuses.retain(|status| status.name == active.name && status.revision == active.revision);
        let (notices, is_complete) = notices_of(&active.name, kind, &statuses);
        Source { plugin: active.name.clone(), kind: kind.as_str(), receivers, notices, is_complete }
    }

    fn replicate(&self) {
        if *self.dispatch.outbox() != self.context.registry.outbox().get()
            && let Err(refusal) =
                self.context.consensus.propose_in_term(Admitter::outbox(self.dispatch.outbox().clone()), self.term)
        {
            debug!("storing the outbox of notices failed; retrying", error = refusal.to_string());
        }
    }

    fn begin_post(&mut self, Batch { receiver, notices }: Batch) {
        let (report, outcomes) = crossbeam_channel::bounded(notices.len());
        let (external, grant, cluster_id) = (self.external.clone(), receiver.clone(), self.cluster_id);
        let post = move || {
            for notice in notices {
                let outcome = external.post_notice(&grant, body::of(&notice, cluster_id, unix_ms()).to_string());
                let has_failed = outcome.is_err();
                let outcome = outcome.map(|()| notice).map_err(|error| error.to_string());
                if report.send(outcome).is_err() || has_failed {
                    return;
                }
            }
        };
        match std::thread::Builder::new().name("notice".into()).spawn(post) {
            Ok(_) => self.posts.push(Post { receiver, outcomes }),
            Err(error) => self.record_failure(&receiver, &error.to_string()),
        }
    }

    fn collect_outcomes(&mut self) {
        for post in std::mem::take(&mut self.posts) {
            loop {
                match post.outcomes.try_recv() {
                    Ok(Ok(posted)) => self.record_delivery(&posted),
                    Ok(Err(problem)) => self.record_failure(&post.receiver, &problem),
                    Err(TryRecvError::Empty) => break self.posts.push(post),
                    Err(TryRecvError::Disconnected) => break,
                }
            }
        }
    }

    fn record_delivery(&mut self, posted: &OutgoingNotice) {
        if let Some(notice) = posted.notice.as_ref().filter(|_| !posted.is_delivered) {
            let message = if posted.ended_ms == 0 { "posted a notice" } else { "posted the end of a notice" };
            info!(message, plugin = posted.plugin.as_str(), name = notice.name.as_str(), text = notice.text.as_str());
        }
        self.dispatch.delivered(posted, self.context.now_ms());
    }

    fn record_failure(&mut self, receiver: &PluginHttpGrant, problem: &str) {
        let will_retry = self.dispatch.failed(receiver, self.context.now_ms());
        let problem = if will_retry {
            problem.to_owned()
        } else {
            format!("{problem}; no more retries until there is a new notice")
        };
        warn!("a notice can't be posted", error = problem.as_str());
        for prepared in self
            .context
            .loaded_plugins
            .table()
            .all()
            .filter(|active| active.is_enforced())
            .filter_map(|active| active.prepared())
        {
            if prepared.receivers().any(|own| own == receiver) {
                prepared.history().record_failure(DELIVERY, problem.clone());
            }
        }
    }
}

/// Returns the notices of a plugin, and whether they are all. They are not before its first answer, and while it fails.
fn notices_of(plugin: &str, kind: PolicyKind, statuses: &[PluginStanding]) -> (Vec<PluginNotice>, bool) {
    let answers = statuses.iter().flat_map(|status| &status.notices).filter(|raised| raised.kind == kind.as_str());
    let best = answers.max_by_key(|raised| (raised.newest_backup_ms, raised.notices.len()));
    let mut notices = best.map(|raised| raised.notices.clone()).unwrap_or_default();
    let mut failures = statuses.iter().flat_map(|status| &status.call_failures);
    // A schedule may fail on one member, and answer on the others.
    let failure = failures.find(|failure| failure.is_ongoing && failure.kind == kind.as_str());
    notices.extend(failure.map(|failure| PluginNotice {
        name: FAILURE_NOTICE.to_owned(),
        severity: "warning".to_owned(),
        text: format!("the plugin {plugin} fails: {}", failure.text),
    }));
    (notices, best.is_some() && failure.is_none())
}
