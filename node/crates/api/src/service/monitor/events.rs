//! What happened when. Each member keeps its own list, which needs neither a quorum nor a disk that works.
//!
//! A member finds the events by comparing its state ten times a second. So the WAL replay of a start repeats none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::clock::unix_ms;
use kuorum_base::metrics;
use kuorum_diagnosis::{OpenProblem, PluginChangeText, ProblemChange};
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_proto::kuorum::v1::{ClusterEvent, Plugin, PluginChange};
use kuorum_state::cluster::{Member, MemberId};
use parking_lot::Mutex;

use super::{cluster_alarm, label};
use crate::service::Node;

/// The events that are kept of each kind. So frequent compactions push out no election.
const EVENTS_PER_KIND_MAX: usize = 32;
const TEXT_CHARS_MAX: usize = 300;
const POLL: Duration = Duration::from_millis(100);

/// Cheap to clone.
#[derive(Clone)]
pub struct EventLog {
    // A lock, since I/O workers record events, and another thread saves them.
    events: Arc<Mutex<Vec<ClusterEvent>>>,
    changed: Sender<()>,
}

impl EventLog {
    /// Continues a saved list. The receiver is notified of changes.
    pub fn new(saved: Vec<ClusterEvent>) -> (Self, Receiver<()>) {
        let (changed, changes) = crossbeam_channel::bounded(1);
        (Self { events: Arc::new(Mutex::new(saved)), changed }, changes)
    }

    pub fn record(&self, kind: &str, text: String) {
        let mut events = self.events.lock();
        // After a restart, the member finds the leader that it knew before.
        if kind == "election" && events.iter().rfind(|event| event.kind == kind).is_some_and(|last| last.text == text) {
            return;
        }
        events.push(ClusterEvent {
            at_ms: unix_ms(),
            kind: kind.to_owned(),
            text: text.chars().take(TEXT_CHARS_MAX).collect(),
            ..ClusterEvent::default()
        });
        let surplus = events.iter().filter(|event| event.kind == kind).count().saturating_sub(EVENTS_PER_KIND_MAX);
        events.extract_if(.., |event| event.kind == kind).take(surplus).for_each(drop);
        // A full channel already says that there are changes.
        self.changed.try_send(()).ok();
    }

    /// The oldest first.
    pub fn list(&self) -> Vec<ClusterEvent> {
        self.events.lock().clone()
    }

    /// The problems that have begun and not ended.
    pub(super) fn open_problems(&self) -> BTreeSet<OpenProblem> {
        let events = self.events.lock();
        let mut open = BTreeSet::new();
        for change in
            events.iter().filter(|event| event.kind == "problem").filter_map(|event| ProblemChange::parse(&event.text))
        {
            let problem = OpenProblem { code: change.code.to_owned(), member: change.member.to_owned() };
            if change.has_begun {
                open.insert(problem);
            } else {
                open.remove(&problem);
            }
        }
        open
    }
}

/// By kind and subject.
type Facts = BTreeMap<(&'static str, String), Fact>;

struct Fact {
    /// The event when the fact is new or has changed.
    text: String,
    /// The event when it ends.
    end: Option<String>,
}

pub(super) async fn observe(node: &Node, opened: impl Future<Output = ()>) {
    opened.await;
    let mut known = facts(node);
    let mut seen = None;
    known.retain(|(kind, _), _| !matches!(*kind, "election" | "repair"));
    loop {
        let state = Some((node.consensus.status(), repaired_values()));
        if std::mem::replace(&mut seen, state) != state {
            let mut before = std::mem::replace(&mut known, facts(node));
            for (key @ (kind, _), fact) in &known {
                if before.remove(key).is_none_or(|old| old.text != fact.text) {
                    node.monitor.events.record(kind, fact.text.clone());
                }
            }
            // A leader that is out of sight for a while is not elected again.
            known.extend(before.remove_entry(&("election", String::new())));
            let ended = before.into_iter().filter_map(|((kind, _), fact)| Some((kind, fact.end?)));
            ended.for_each(|(kind, text)| node.monitor.events.record(kind, text));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn repaired_values() -> u64 {
    metrics::get().recent.repaired_values.load(Ordering::Relaxed)
}

fn facts(node: &Node) -> Facts {
    let mut facts = Facts::new();
    let raft = node.consensus.status();
    let mut add =
        |kind, subject: &dyn ToString, text, end| drop(facts.insert((kind, subject.to_string()), Fact { text, end }));
    let name = |id: MemberId| node.members.get(id).as_ref().map(label);
    if let Some(leader) = raft.leader.and_then(name) {
        add("election", &"", format!("{leader} leads in term {}", raft.term), None);
    }
    for alarm in node.alarms.list(AlarmType::None.into()).iter().map(cluster_alarm) {
        let subject = name(MemberId(alarm.member_id)).map_or(String::new(), |name| format!(" for {name}"));
        let [raised, cleared] =
            ["raised", "cleared"].map(|verb| format!("the alarm {} was {verb}{subject}", alarm.alarm));
        add("alarm", &format!("{} {}", alarm.alarm, alarm.member_id), raised, Some(cleared));
    }
    for member in node.members.list() {
        let role = match member {
            Member { is_learner: true, has_standby_flag: true, .. } => "standby",
            Member { is_learner: true, .. } => "learner",
            _ => "voter",
        };
        let urls = member.peer_urls.join(",");
        let removed = format!("the member {} at {urls} was removed", member.id);
        add("member", &member.id, format!("the member {} is now a {role} at {urls}", member.id), Some(removed));
    }
    add("member", &"", format!("the feature level was raised to {}", node.members.level().0), None);
    add("compaction", &"", format!("the history was compacted to revision {}", node.store.get().compacted().0), None);
    if let (count @ 1.., Some(own)) = (repaired_values(), name(node.header_fields.member_id)) {
        add("repair", &"", format!("{own} has repaired corrupt values: {count} since its start"), None);
    }
    if let Some(bytes) = node.plugins.quota().size_bytes() {
        add("policy", &"", format!("the quota was set to {bytes} bytes"), Some("the quota was reset".to_owned()));
    }
    node.plugins.visit(&mut |Plugin { name, changes, .. }| {
        add("policy", name, format!("the plugin {name} was added"), Some(format!("the plugin {name} was removed")));
        for PluginChange { change, revision, user, remote, at_ms } in changes {
            let revision = (*revision > 0).then_some(*revision);
            let caller = if user.is_empty() { remote } else { user };
            let text = PluginChangeText { plugin: name, change, revision, caller }.to_string();
            add("policy", &format!("{name} {at_ms} {change}"), text, None);
        }
    });
    facts
}

#[cfg(test)]
mod tests {
    use kuorum_diagnosis::merge_events;

    use super::*;

    #[test]
    fn a_frequent_kind_pushes_out_only_its_own() {
        let (log, _) = EventLog::new(Vec::new());
        log.record("election", "first".into());
        (0..1_000).for_each(|number| log.record("compaction", number.to_string()));
        let texts: Vec<_> = log.list().into_iter().map(|event| event.text).collect();
        assert_eq!((texts.len(), &*texts[0], &*texts[EVENTS_PER_KIND_MAX]), (EVENTS_PER_KIND_MAX + 1, "first", "999"));
    }

    #[test]
    fn a_restart_repeats_no_election() {
        let (log, _) = EventLog::new(Vec::new());
        ["a leads in term 2", "b leads in term 3"].into_iter().for_each(|text| log.record("election", text.into()));
        let (restarted, _) = EventLog::new(log.list());
        restarted.record("election", "b leads in term 3".into());
        assert_eq!(restarted.list(), log.list());
        let of_older_build = [log.list(), log.list()].concat();
        assert_eq!(merge_events([of_older_build, log.list()].into_iter()).len(), 2);
    }
}
