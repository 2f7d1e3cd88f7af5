//! Calls the plugins of one kind periodically: which ones, how often, and what happens while none answers.
//!
//! Each kind is a scheduled job that acts only on the leader. The first enforced plugin by name decides. Other enforced
//! plugins are not called, since independent decisions would conflict. Plugins in shadow mode are called, and their answers
//! are only logged and counted.
//!
//! ```text
//!   the enforced plugin answers ----------> its answer is executed
//!   it fails or is quarantined -----------> the native default is the fallback
//!   it is being prepared -----------------> nothing happens for now
//! ```
//!
//! A [`Subject`] holds what differs between the kinds: the input, and what is done with the answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::warn;
use kuorum_plugin_host::{Ctx, Failure, Kind, Prepared, with_cpu_ms};
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::policy::plan::{self, StandIn};
use kuorum_wal::Term;

use super::scheduler::{JobContext, blocking};
use crate::roster::{self, Asked, Readiness, Weight};

/// How often a job checks which plugins are due. It equals the shortest interval that a plugin may choose.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The time before an unchanged condition is logged again.
const SAY_AGAIN_MS: u64 = 600_000;

/// One kind of periodic plugin: its input, and what is done with its answers.
pub(super) trait Subject: 'static {
    const KIND: Kind;
    /// The part of the input that all plugins of one poll share.
    type Stats: Send + Sync + 'static;
    type Answer: Send + 'static;

    /// Called at each poll on the leader, before any plugin is called.
    fn begin(&mut self, is_new_term: bool);

    /// Queries the members. Called once in each poll in which a plugin is due.
    async fn collect_stats(&self) -> Self::Stats;

    /// Calls a plugin. Runs on a blocking thread, since a plugin may compute or read the store for seconds.
    fn call(context: &JobContext, call: &PeriodicCall<Self::Stats>) -> Result<Self::Answer, Failure>;

    /// Counts and logs an answer, and executes it if the plugin is enforced. Returns the delay that the plugin requests
    /// before its next call, in milliseconds.
    async fn execute(&mut self, call: &PeriodicCall<Self::Stats>, answer: Self::Answer) -> u32;

    /// Counts a call that gave no answer.
    fn count_failed(asked: &Asked);
}

/// One call to a plugin.
pub(super) struct PeriodicCall<S> {
    pub(super) asked: Arc<Asked>,
    pub(super) prepared: Prepared,
    pub(super) ctx: Ctx,
    pub(super) stats: Arc<S>,
}

/// Polls the plugins of one kind until the future is dropped. Records in `stand_in` whether the native default applies.
pub(super) async fn run(context: Arc<JobContext>, stand_in: StandIn, subject: impl Subject) {
    let (term, due_ms, said) = (Term::new(0), BTreeMap::new(), Said::default());
    let mut asking = Asking { context, stand_in, subject, term, due_ms, epoch: 0, said };
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        asking.look().await;
    }
}

struct Asking<S> {
    context: Arc<JobContext>,
    stand_in: StandIn,
    subject: S,
    /// The last term in which this member led.
    term: Term,
    /// When to call each plugin again; absent before its first call. A plugin whose mode changed counts as a new one.
    due_ms: BTreeMap<Key, u64>,
    /// The policy epoch at the last poll. A plugin may have been switched off and on again since.
    epoch: u64,
    /// For each plugin that should decide but does not, the reason that was logged last.
    said: Said,
}

/// A plugin's name, its revision, and whether it is enforced.
type Key = (String, u64, bool);

impl<S: Subject> Asking<S> {
    async fn look(&mut self) {
        let status = self.context.consensus.status();
        if !status.is_settled {
            self.stand_in.end();
            return;
        }
        let is_new_term = status.term != self.term;
        if is_new_term {
            self.term = status.term;
            self.due_ms.clear();
            self.said = Said::default();
        }
        let epoch = self.context.registry.epoch().get();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.due_ms.clear();
        }
        self.subject.begin(is_new_term);
        let table = self.context.roster.table();
        let of_weight = |weight| table.of(S::KIND).iter().filter(move |asked| asked.weight == weight);
        let mut enforced = of_weight(Weight::Enforced);
        let decider = enforced.next();
        if decider.is_none() {
            self.stand_in.end();
        }
        for other in enforced {
            let why = format!("another plugin of {} comes before it and decides alone", S::KIND.as_str());
            self.log_reason(&other.name, &why);
        }
        // Executing an answer may take minutes, so plugins in shadow mode are called first.
        let now: Vec<&Arc<Asked>> = of_weight(Weight::Shadow).chain(decider).collect();
        self.due_ms.retain(|key, _| now.iter().any(|asked| key_of(asked) == *key));
        let mut stats = None;
        for asked in now {
            self.attend(asked, &status, &mut stats).await;
        }
    }

    /// Calls a plugin if it is due, and handles its answer.
    async fn attend(&mut self, asked: &Arc<Asked>, status: &RaftStatus, stats: &mut Option<Arc<S::Stats>>) {
        let prepared = match asked.readiness() {
            Readiness::Ready(prepared) => prepared.clone(),
            Readiness::Failed(failure) | Readiness::Hindered(failure) => {
                if self.fall_back(asked, failure) {
                    S::count_failed(asked);
                }
                return;
            }
            // The plugin will soon be ready or fail. Until then nothing is decided, and the fallback is off.
            Readiness::Preparing => {
                if asked.weight == Weight::Enforced {
                    self.stand_in.end();
                }
                return;
            }
        };
        let key = key_of(asked);
        if self.due_ms.get(&key).is_some_and(|due_ms| self.context.now_ms() < *due_ms) {
            return;
        }
        let context = Arc::clone(&self.context);
        let ctx = roster::context(&context.store.get(), status, context.member, &context.registry, rand::random());
        let stats = match stats {
            Some(stats) => stats,
            none => none.insert(Arc::new(self.subject.collect_stats().await)),
        };
        let call = PeriodicCall { asked: Arc::clone(asked), prepared, ctx, stats: Arc::clone(stats) };
        let ((outcome, worked_ms), call) = blocking(move || (with_cpu_ms(|| S::call(&context, &call)), call)).await;
        let next_ms = match outcome {
            Ok(answer) => {
                self.said.forget(&asked.name);
                if asked.weight == Weight::Enforced {
                    self.stand_in.end();
                }
                plan::next_call_ms(self.subject.execute(&call, answer).await)
            }
            Err(failure) => {
                let why = failure.to_string();
                self.context.roster.broadcaster().send_plan(S::KIND, asked, Err(&why));
                self.fall_back(asked, &why);
                S::count_failed(asked);
                match failure {
                    Failure::Transient { retry_ms, .. } => plan::next_call_ms(retry_ms),
                    // Calls to other plugins release memory soon.
                    Failure::OutOfMemory { .. } => plan::next_call_ms(0),
                    _ => plan::RETRY_MS,
                }
            }
        };
        self.due_ms.insert(key, self.context.now_ms() + next_ms.max(plan::rest_ms(worked_ms)));
    }

    /// Records that a plugin gave no answer. If it is enforced, the native default applies. Returns whether the reason is new.
    fn fall_back(&mut self, asked: &Asked, why: &str) -> bool {
        if asked.weight == Weight::Enforced {
            self.stand_in.begin(self.term);
        }
        self.log_reason(&asked.name, why)
    }

    /// Logs why a plugin does not decide, unless that is a repetition. Returns whether it logged.
    fn log_reason(&mut self, plugin: &str, why: &str) -> bool {
        let is_news = self.said.is_news(self.context.now_ms(), plugin, why);
        if is_news {
            warn!("a plugin does not decide", kind = S::KIND.as_str(), plugin = plugin, reason = why);
        }
        is_news
    }
}

fn key_of(asked: &Asked) -> Key {
    (asked.name.clone(), asked.revision, asked.weight == Weight::Enforced)
}

/// The last message logged about each plugin, so that it is not repeated at every poll. Cleared in each new term.
#[derive(Default)]
pub(super) struct Said(BTreeMap<String, (String, u64)>);

impl Said {
    pub(super) fn is_news(&mut self, now_ms: u64, plugin: &str, what: &str) -> bool {
        let is_known = |(said, at_ms): &(String, u64)| said == what && now_ms < at_ms + SAY_AGAIN_MS;
        if self.0.get(plugin).is_some_and(is_known) {
            return false;
        }
        self.0.insert(plugin.to_owned(), (what.to_owned(), now_ms));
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
    fn what_holds_on_is_said_once() {
        let mut said = Said::default();
        assert!(said.is_news(0, "p", "quarantined"));
        assert!(!said.is_news(1_000, "p", "quarantined"));
        assert!(said.is_news(2_000, "q", "quarantined"));
        assert!(said.is_news(2_000, "p", "it trapped"));
        assert!(said.is_news(2_000 + SAY_AGAIN_MS, "p", "it trapped"));
        said.forget("p");
        assert!(said.is_news(2_001 + SAY_AGAIN_MS, "p", "it trapped"));
    }
}
