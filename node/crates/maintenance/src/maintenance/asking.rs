//! Asks the plugins of one kind what to do: which of them, when again, and who stands in while none answers.
//!
//! Each kind has a thread of its own, since a call may take seconds and what follows from it minutes. Nothing waits for
//! these threads. They work on the leader alone. The first enforced plugin by name decides. The others are not asked,
//! since two that decide without knowing of each other make no policy. Plugins in shadow are asked too, and their
//! answers are logged and counted.
//!
//! ```text
//!   enforced plugin answers ----> its answer is followed
//!   fails, rests, is broken ----> the native default stands in
//!   is being prepared ----------> nothing, for a while
//! ```
//!
//! A [`Subject`] is what differs between the kinds: the question, and what becomes of the answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::clock::{now_ms, rest};
use kuorum_base::warn;
use kuorum_plugin_host::{Ctx, Failure, Kind, Prepared, with_cpu_ms};
use kuorum_raft::consensus::Handle;
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::plan::{self, StandIn};
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::Term;

use crate::roster::{self, Asked, Readiness, Roster, Weight};

/// How often a thread checks which plugins are due. It equals the shortest pause that a plugin may choose.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The time before an unchanged condition is logged again.
const SAY_AGAIN_MS: u64 = 600_000;

/// One kind of question, and what becomes of the answers.
pub(super) trait Subject: Send + 'static {
    const KIND: Kind;
    type Answer;

    /// Called at each look of the leader, before any plugin is asked.
    fn begin(&mut self, is_new_term: bool);

    /// Asks a plugin.
    fn ask(&mut self, asked: &Asked, prepared: &Prepared, ctx: Ctx) -> Result<Self::Answer, Failure>;

    /// Counts and logs an answer, and carries it out if the plugin is enforced. Returns the pause that the plugin asks
    /// for before its next call, in milliseconds.
    fn follow(&mut self, asked: &Asked, prepared: &Prepared, answer: &Self::Answer, ctx: &Ctx) -> u32;

    /// Counts a plugin that gave no answer.
    fn count_failed(&self, asked: &Asked);
}

/// Everything that such a thread works with, for all kinds.
pub(super) struct Parts {
    pub(super) store: CurrentStore,
    pub(super) consensus: Handle,
    pub(super) member: MemberId,
    pub(super) registry: Registry,
    pub(super) roster: Roster,
    /// Set by this thread: whether the native default stands in.
    pub(super) stand_in: StandIn,
    /// The start of monotonic time in this process.
    pub(super) started: Instant,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

/// Starts a thread. It ends when the stop channel closes, after the call under way.
pub(super) fn start(name: &str, parts: Parts, subject: impl Subject) -> std::io::Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || {
        rest::be_nice(rest::NICENESS);
        Asking { parts, subject, term: Term::new(0), due_ms: BTreeMap::new(), epoch: 0, said: Said::default() }.run()
    })
}

struct Asking<S> {
    parts: Parts,
    subject: S,
    /// The last term in which this member led.
    term: Term,
    /// When to ask each plugin again. Missing before its first time. A plugin whose mode changed counts as a new one.
    due_ms: BTreeMap<Key, u64>,
    /// The policy epoch at the last look. A plugin may have been switched off and on again since.
    epoch: u64,
    /// The last logged reason why a plugin that should decide does not, for each plugin.
    said: Said,
}

/// Name, revision, and whether it is enforced.
type Key = (String, u64, bool);

impl<S: Subject> Asking<S> {
    fn run(mut self) {
        while self.parts.stop.recv_timeout(LOOK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.look();
        }
    }

    fn now_ms(&self) -> u64 {
        now_ms(self.parts.started)
    }

    fn look(&mut self) {
        let status = self.parts.consensus.status();
        if !status.is_settled {
            self.parts.stand_in.end();
            return;
        }
        let is_new_term = status.term != self.term;
        if is_new_term {
            self.term = status.term;
            self.due_ms.clear();
            self.said = Said::default();
        }
        let epoch = self.parts.registry.epoch().get();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.due_ms.clear();
        }
        self.subject.begin(is_new_term);
        let table = self.parts.roster.table();
        let of_weight = |weight| table.of(S::KIND).iter().filter(move |asked| asked.weight == weight);
        let mut enforced = of_weight(Weight::Enforced);
        let decider = enforced.next();
        if decider.is_none() {
            self.parts.stand_in.end();
        }
        for other in enforced {
            let why = format!("another plugin of {} comes before it and decides alone", S::KIND.as_str());
            self.log_reason(&other.name, &why);
        }
        // An answer that is followed may take minutes. Plugins in shadow come first, so that they need not wait for it.
        let now: Vec<&Arc<Asked>> = of_weight(Weight::Shadow).chain(decider).collect();
        self.due_ms.retain(|key, _| now.iter().any(|asked| key_of(asked) == *key));
        for asked in now {
            self.attend(asked, &status);
        }
    }

    /// Asks a plugin if it is due, and follows its answer.
    fn attend(&mut self, asked: &Asked, status: &RaftStatus) {
        let prepared = match asked.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(failure) | Readiness::Hindered(failure) => {
                if self.fall_back(asked, failure) {
                    self.subject.count_failed(asked);
                }
                return;
            }
            // The plugin will be ready or fail soon. Until then nothing is decided, and nobody stands in any longer.
            Readiness::Preparing => {
                if asked.weight == Weight::Enforced {
                    self.parts.stand_in.end();
                }
                return;
            }
        };
        let key = key_of(asked);
        if self.due_ms.get(&key).is_some_and(|due_ms| self.now_ms() < *due_ms) {
            return;
        }
        let Parts { store, member, registry, .. } = &self.parts;
        let ctx = roster::context(&store.get(), status, *member, registry, rand::random());
        let (outcome, worked_ms) = with_cpu_ms(|| self.subject.ask(asked, prepared, ctx));
        let next_ms = match outcome {
            Ok(answer) => {
                self.said.forget(&asked.name);
                if asked.weight == Weight::Enforced {
                    self.parts.stand_in.end();
                }
                plan::next_call_ms(self.subject.follow(asked, prepared, &answer, &ctx))
            }
            Err(failure) => {
                let why = failure.to_string();
                self.parts.roster.broadcaster().send_plan(S::KIND, asked, Err(&why));
                self.fall_back(asked, &why);
                self.subject.count_failed(asked);
                match failure {
                    Failure::Transient { retry_ms, .. } => plan::next_call_ms(retry_ms),
                    // Calls of other plugins give some back soon.
                    Failure::OutOfMemory { .. } => plan::next_call_ms(0),
                    _ => plan::RETRY_MS,
                }
            }
        };
        self.due_ms.insert(key, self.now_ms() + next_ms.max(plan::rest_ms(worked_ms)));
    }

    /// Notes that a plugin has no answer. If it is enforced, the native default stands in. Returns whether the reason is
    /// news.
    fn fall_back(&mut self, asked: &Asked, why: &str) -> bool {
        if asked.weight == Weight::Enforced {
            self.parts.stand_in.begin(self.term);
        }
        self.log_reason(&asked.name, why)
    }

    /// Logs why a plugin does not decide, if that is news. Returns whether it was.
    fn log_reason(&mut self, plugin: &str, why: &str) -> bool {
        let is_news = self.said.is_news(self.now_ms(), plugin, why);
        if is_news {
            warn!("a plugin does not decide", kind = S::KIND.as_str(), plugin = plugin, reason = why);
        }
        is_news
    }
}

fn key_of(asked: &Asked) -> Key {
    (asked.name.clone(), asked.revision, asked.weight == Weight::Enforced)
}

/// The last sentence that was logged about each plugin, so that it is not repeated at every look. Holds only plugins
/// that were in force since this member leads.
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
        assert!(said.is_news(0, "p", "it rests"));
        assert!(!said.is_news(1_000, "p", "it rests"));
        assert!(said.is_news(2_000, "q", "it rests"));
        assert!(said.is_news(2_000, "p", "it trapped"));
        assert!(said.is_news(2_000 + SAY_AGAIN_MS, "p", "it trapped"));
        said.forget("p");
        assert!(said.is_news(2_001 + SAY_AGAIN_MS, "p", "it trapped"));
    }
}
