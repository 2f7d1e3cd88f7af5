//! Calls the plugins of one kind periodically: which ones, how often, and what happens while none answers.
//!
//! Each kind is a scheduled job that acts only on the leader. The first enforced plugin by name decides. Other enforced
//! plugins are not called, since independent decisions would conflict. Plugins in shadow mode are called, and their
//! answers are only logged and counted.
//!
//! ```text
//!   the enforced plugin answers ----------> its answer is executed
//!   it fails or is quarantined -----------> nothing happens, until `plan::falls_back` lets the flags take over
//!   it is being prepared -----------------> nothing happens for now
//! ```
//!
//! A [`PeriodicPolicy`] holds what differs between the kinds: the input, and what is done with the answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_plugin_host::{CallCost, Ctx, PluginFailure, PluginState, PolicyKind, PreparedPlugin, with_cpu_ms};
use kuorum_proto::kuorum::v1::StoredPluginState;
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::policy::clock_jump::ClockReading;
use kuorum_state::policy::plan::{self, ScheduleFallback};
use kuorum_wal::Term;

use super::plugin_state::{self, CommitError};
use super::{JobContext, blocking};
use crate::loaded_plugins::tail::PlanLine;
use crate::loaded_plugins::{ActivePlugin, Enforcement, Readiness, ScheduleKey, call_context};

/// How often a job checks which plugins are due. It equals the shortest interval that a plugin may choose.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time before an unchanged condition is logged again.
const LOG_REPEAT_MS: u64 = 600_000;

/// One kind of periodic plugin: its input, and what is done with its answers.
pub(super) trait PeriodicPolicy: 'static {
    const KIND: PolicyKind;
    /// The part of the input that all plugins of one poll share.
    type Stats: Send + Sync + 'static;
    type Answer: Send + 'static;

    /// Called at each poll on the leader, before any plugin is called.
    fn begin(&mut self, is_new_term: bool);

    /// Returns whether the plugins are due now, whatever pause they have asked for. Called once after each `begin`.
    fn is_due_early(&mut self) -> bool {
        false
    }

    /// Queries the members. Called once in each poll in which a plugin is due.
    async fn collect_stats(&self) -> Self::Stats;

    /// Calls a plugin. Runs on a blocking thread, since a plugin may compute or read the store for seconds.
    fn call(
        context: &JobContext,
        call: &PeriodicCall<Self::Stats>,
        state: &mut PluginState,
    ) -> Result<Self::Answer, PluginFailure>;

    /// Adds to a new state the part of its answer that must outlive this leader.
    fn add_pending(&mut self, _: &PeriodicCall<Self::Stats>, _: &Self::Answer, _: &mut StoredPluginState) {}

    /// Counts and logs an answer, and executes it if the plugin is enforced. `cpu_ms` is what the call took. Returns
    /// the pause before the next call, in milliseconds.
    async fn execute(&mut self, call: &PeriodicCall<Self::Stats>, answer: Self::Answer, cpu_ms: u64) -> u64;

    /// Returns the main inputs of a call, for the plugin's history.
    fn inputs_text(context: &JobContext, call: &PeriodicCall<Self::Stats>) -> String;

    /// Counts a call that gave no answer.
    fn count_failed(active: &ActivePlugin);
}

pub(super) struct PeriodicCall<S> {
    pub(super) active: Arc<ActivePlugin>,
    pub(super) prepared: PreparedPlugin,
    pub(super) ctx: Ctx,
    /// The clocks when the call began. `ctx` has the same wall-clock time.
    pub(super) began: ClockReading,
    pub(super) stats: Arc<S>,
}

impl<S> PeriodicCall<S> {
    /// Reports this call to `plugin tail` and to the plugin's history.
    pub(super) fn broadcast<P: PeriodicPolicy<Stats = S>>(
        &self,
        context: &JobContext,
        outcome: Result<(String, CallCost), String>,
        pause_ms: u64,
    ) {
        let (inputs, pause_ms) = (P::inputs_text(context, self), plan::on_grid_ms(pause_ms, unix_ms()));
        context.loaded_plugins.broadcaster().send_plan(P::KIND, &self.active, PlanLine { inputs, outcome, pause_ms });
    }
}

/// Polls the plugins of one kind until the future is dropped. Records in `fallback` whether the native default applies.
pub(super) async fn run(context: Arc<JobContext>, fallback: ScheduleFallback, policy: impl PeriodicPolicy) {
    let (term, due_ms, logged) = (Term::new(0), BTreeMap::new(), LogDeduplicator::default());
    let mut poller = PluginPoller {
        context,
        fallback,
        policy,
        term,
        due_ms,
        epoch: 0,
        shadow_states: BTreeMap::new(),
        logged,
        failing: None,
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        poller.poll().await;
    }
}

struct PluginPoller<S> {
    context: Arc<JobContext>,
    fallback: ScheduleFallback,
    policy: S,
    /// The last term in which this member led.
    term: Term,
    /// When to call each plugin again; absent before its first call. A plugin whose mode changed counts as a new one.
    due_ms: BTreeMap<ScheduleKey, u64>,
    /// The states of the plugins in shadow mode, once they differ from the stored ones.
    shadow_states: BTreeMap<ScheduleKey, PluginState>,
    /// The policy epoch at the last poll. A plugin may have been switched off and on again since.
    epoch: u64,
    /// For each plugin that should decide but does not, the reason that was logged last.
    logged: LogDeduplicator,
    failing: Option<Failing>,
}

/// The enforced plugin, while it gives no answer in this term.
struct Failing {
    plugin: ScheduleKey,
    since_ms: u64,
}

impl<S: PeriodicPolicy> PluginPoller<S> {
    async fn poll(&mut self) {
        let status = self.context.consensus.status();
        if !status.is_settled {
            self.context.loaded_plugins.table().of(S::KIND).iter().for_each(|active| active.suspend(S::KIND));
            self.fallback.end();
            return;
        }
        let is_new_term = status.term != self.term;
        if is_new_term {
            (self.term, self.failing) = (status.term, None);
            self.due_ms.clear();
            self.shadow_states.clear();
            self.logged = LogDeduplicator::default();
        }
        let epoch = self.context.registry.epoch().get();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.due_ms.clear();
        }
        self.policy.begin(is_new_term);
        if self.policy.is_due_early() {
            self.due_ms.clear();
        }
        let table = self.context.loaded_plugins.table();
        let mut enforced = table.in_mode(S::KIND, Enforcement::Enforced);
        let decider = enforced.next();
        self.failing.take_if(|failing| decider.is_none_or(|decider| decider.schedule_key() != failing.plugin));
        self.update_fallback();
        for other in enforced {
            other.suspend(S::KIND);
            let reason =
                format!("only the first enforced {} plugin by name decides, and that is another one", S::KIND.as_str());
            self.log_reason(&other.name, &reason);
        }
        // Executing an answer may take minutes, so plugins in shadow mode are called first.
        let candidates: Vec<&Arc<ActivePlugin>> = table.in_mode(S::KIND, Enforcement::Shadow).chain(decider).collect();
        self.due_ms.retain(|key, _| candidates.iter().any(|active| active.schedule_key() == *key));
        self.shadow_states.retain(|key, _| candidates.iter().any(|active| active.schedule_key() == *key));
        let mut stats = None;
        for active in candidates {
            self.call_if_due(active, &status, &mut stats).await;
        }
    }

    /// Calls a plugin if it is due, and handles its answer.
    async fn call_if_due(&mut self, active: &Arc<ActivePlugin>, raft: &RaftStatus, stats: &mut Option<Arc<S::Stats>>) {
        let prepared = match active.readiness() {
            Readiness::Ready(prepared) => prepared.clone(),
            Readiness::Failed(failure) | Readiness::Retrying(failure) => {
                if self.record_failure(active, failure) {
                    S::count_failed(active);
                }
                return;
            }
            // The plugin will soon be ready or fail. Until then nothing is decided.
            Readiness::Preparing => return,
        };
        let key = active.schedule_key();
        if self.due_ms.get(&key).is_some_and(|due_ms| self.context.now_ms() < *due_ms) {
            return;
        }
        let context = Arc::clone(&self.context);
        let began = context.read_clocks();
        let mut ctx = call_context(&context.store.get(), raft, context.member, &context.registry, rand::random());
        ctx.now_ms = began.clock_ms;
        let stats = match stats {
            Some(stats) => stats,
            none => none.insert(Arc::new(self.policy.collect_stats().await)),
        };
        let call = PeriodicCall { active: Arc::clone(active), prepared, ctx, began, stats: Arc::clone(stats) };

        let stored = context.registry.stored_state(&active.name, active.revision, S::KIND.as_str());
        let mut state = self.shadow_states.remove(&key).unwrap_or_else(|| PluginState(stored.json.clone()));
        let ((mut outcome, cpu_ms), call, state) =
            blocking(move || (with_cpu_ms(|| S::call(&context, &call, &mut state)), call, state)).await;
        let is_changed = state.0 != stored.json;
        if is_changed && !active.is_enforced() {
            self.shadow_states.insert(key.clone(), state);
        } else if is_changed && let Ok(answer) = &outcome {
            let mut record = plugin_state::next_record(stored, active.revision, state);
            self.policy.add_pending(&call, answer, &mut record);
            match self.commit(active, record).await {
                Ok(()) => {}
                // The plugin stays due.
                Err(CommitError::Conflict) => return,
                Err(CommitError::Failed(failure)) => outcome = Err(failure),
            }
        }

        let next_ms = match outcome {
            Ok(answer) => {
                self.logged.forget(&active.name);
                if active.is_enforced() {
                    self.failing = None;
                    self.fallback.end();
                }
                self.policy.execute(&call, answer, cpu_ms).await
            }
            Err(failure) => {
                let reason = failure.to_string();
                self.record_failure(active, &reason);
                S::count_failed(active);
                let pause_ms = retry_ms(&failure, cpu_ms);
                call.broadcast::<S>(&self.context, Err(reason), pause_ms);
                pause_ms
            }
        };
        self.due_ms.insert(key, self.context.now_ms() + plan::on_grid_ms(next_ms, unix_ms()));
    }

    async fn commit(&self, active: &Arc<ActivePlugin>, record: StoredPluginState) -> Result<(), CommitError> {
        let (context, active) = (Arc::clone(&self.context), Arc::clone(active));
        blocking(move || plugin_state::commit(&context.consensus, &context.members, (&active, S::KIND), record)).await
    }

    fn update_fallback(&self) {
        let ((db_bytes, quota_bytes), now_ms) = (self.context.admitter.space(), self.context.now_ms());
        let is_due = |failing: &&Failing| plan::falls_back(now_ms - failing.since_ms, db_bytes, quota_bytes);
        let Some(Failing { plugin: (name, ..), .. }) = self.failing.as_ref().filter(is_due) else {
            return self.fallback.end();
        };
        if S::KIND == PolicyKind::Compaction && !self.fallback.is_active(self.term) {
            warn!(
                "a plugin keeps failing, so --auto-compaction-retention applies, if that is set",
                plugin = name.as_str(),
                "db-bytes" = db_bytes
            );
        }
        self.fallback.begin(self.term);
    }

    /// Records that a plugin gave no answer. Returns whether the reason is new.
    fn record_failure(&mut self, active: &ActivePlugin, reason: &str) -> bool {
        if active.is_enforced() {
            self.failing
                .get_or_insert_with(|| Failing { plugin: active.schedule_key(), since_ms: self.context.now_ms() });
        }
        self.log_reason(&active.name, reason)
    }

    /// Logs why a plugin does not decide, unless that is a repetition. Returns whether it logged.
    fn log_reason(&mut self, plugin: &str, reason: &str) -> bool {
        let is_new = self.logged.is_new(self.context.now_ms(), plugin, reason);
        if is_new {
            warn!("a plugin does not decide", kind = S::KIND.as_str(), plugin = plugin, reason = reason);
        }
        is_new
    }
}

/// Returns the pause after a call that failed and took `cpu_ms`, in milliseconds.
pub(crate) fn retry_ms(failure: &PluginFailure, cpu_ms: u64) -> u64 {
    let retry_ms = match failure {
        PluginFailure::Transient { retry_ms, .. } => plan::next_call_ms(*retry_ms),
        // Calls to other plugins release memory soon.
        PluginFailure::OutOfMemory { .. } => plan::next_call_ms(0),
        _ => plan::RETRY_MS,
    };
    retry_ms.max(plan::throttle_ms(cpu_ms))
}

/// The last message logged about each plugin, so that it is not repeated at every poll. Cleared in each new term.
#[derive(Default)]
pub(super) struct LogDeduplicator(BTreeMap<String, (String, u64)>);

impl LogDeduplicator {
    pub(super) fn is_new(&mut self, now_ms: u64, plugin: &str, message: &str) -> bool {
        let is_repeated = |(logged, at_ms): &(String, u64)| logged == message && now_ms < at_ms + LOG_REPEAT_MS;
        if self.0.get(plugin).is_some_and(is_repeated) {
            return false;
        }
        self.0.insert(plugin.to_owned(), (message.to_owned(), now_ms));
        true
    }

    fn forget(&mut self, plugin: &str) {
        self.0.remove(plugin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_message_is_logged_once() {
        let mut logged = LogDeduplicator::default();
        assert!(logged.is_new(0, "p", "quarantined"));
        assert!(!logged.is_new(1_000, "p", "quarantined"));
        assert!(logged.is_new(2_000, "q", "quarantined"));
        assert!(logged.is_new(2_000, "p", "it trapped"));
        assert!(logged.is_new(2_000 + LOG_REPEAT_MS, "p", "it trapped"));
        logged.forget("p");
        assert!(logged.is_new(2_001 + LOG_REPEAT_MS, "p", "it trapped"));
    }
}
