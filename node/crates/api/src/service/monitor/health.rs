//! What a member remembers between two assessments of the cluster: the last one, and what it last heard of each member.

use std::collections::{BTreeSet, HashMap};

use kuorum_base::clock::unix_ms;
use kuorum_base::metrics;
use kuorum_lifecycle::member_state::MemberState;
use kuorum_proto::kuorum::v1::{
    ClusterStatusRequest, ClusterStatusResponse, LoadPoint, MemberStatus, Problem, Severity,
};
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use super::codes::CODES;
use super::events::EventLog;
use super::quorum;
use super::reporting::ProblemChange;

pub struct Monitor {
    pub events: EventLog,
    /// See the fields of `MemberReport`.
    pub(super) auto_compaction: String,
    pub(super) rebuild_flags: Vec<String>,
    pub(super) skips_fsync: bool,
    // A lock, since any I/O worker may assess.
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    health: Option<Health>,
    /// The code and the member of each exported problem that is a warning or worse. A problem of the cluster has this
    /// member's name.
    problems: BTreeSet<(String, String)>,
    members: HashMap<u64, LastSeen>,
}

/// The result of an assessment.
#[derive(Clone)]
pub(super) struct Health {
    pub(super) severity: Severity,
    /// The worst problem, if it is a warning or worse.
    pub(super) problem: Option<Problem>,
}

#[derive(Default)]
struct LastSeen {
    seen_ms: u64,
    load: Vec<LoadPoint>,
    load_reported_ms: u64,
    sighting: Sighting,
}

/// The answer at the peer URL of a member that is not connected.
#[derive(Clone, PartialEq, Eq, Default)]
pub enum Sighting {
    #[default]
    Nothing,
    Etcd,
    Member(Box<MemberState>),
}

impl Monitor {
    pub fn new(events: EventLog, auto_compaction: String, rebuild_flags: Vec<String>) -> Self {
        // A problem that outlasts a restart does not begin again.
        let memory = Mutex::new(Memory { problems: events.open_problems(), ..Memory::default() });
        Self { events, auto_compaction, rebuild_flags, skips_fsync: false, memory }
    }

    /// For a member that runs with `--unsafe-no-fsync`.
    pub fn without_fsync(self) -> Self {
        Self { skips_fsync: true, ..self }
    }

    /// Returns what was noted before.
    pub fn note(&self, member: MemberId, sighting: Sighting) -> Sighting {
        std::mem::replace(&mut self.memory.lock().members.entry(member.0).or_default().sighting, sighting)
    }

    /// `None` before the first assessment.
    pub(super) fn health(&self) -> Option<Health> {
        self.memory.lock().health.clone()
    }

    /// Remembers the members that have answered, and adds to the others what is remembered.
    pub(super) fn recall(&self, members: &mut [MemberStatus], request: &ClusterStatusRequest) {
        let (known, now_ms) = (&mut self.memory.lock().members, unix_ms());
        known.retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in members {
            let last = known.entry(member.id).or_default();
            last.seen_ms = if member.is_reachable { now_ms } else { last.seen_ms };
            member.seen_ms = last.seen_ms;
            match &last.sighting {
                Sighting::Etcd if !member.is_reachable => member.runs_etcd = true,
                Sighting::Member(state) if !member.is_reachable => member.state_json = state.to_json(),
                Sighting::Nothing | Sighting::Etcd | Sighting::Member(_) => {}
            }
            let aged = |point: &LoadPoint| LoadPoint {
                age_ms: point.age_ms + now_ms.saturating_sub(last.load_reported_ms),
                ..*point
            };
            match &member.report {
                _ if !request.with_load => {}
                Some(report) => {
                    last.load.clone_from(&report.load);
                    last.load_reported_ms = now_ms;
                }
                None => member.last_load = last.load.iter().map(aged).collect(),
            }
        }
    }

    /// Turns an assessment into metrics and events. A member speaks for itself and for the cluster. It speaks for a
    /// member that can't, unless it may be the one that is cut off.
    pub(super) fn publish(&self, status: &ClusterStatusResponse) {
        let own = status.members.iter().find(|member| member.id == status.member_id).map_or("", |own| &own.name);
        let is_silent = |name: &str| status.members.iter().any(|member| member.name == name && member.report.is_none());
        let exported = status.problems.iter().filter(|problem| {
            problem.member.is_empty()
                || problem.member == own
                || (is_silent(problem.member.as_str()) && quorum::has_quorum(status))
        });
        let (exported, mut memory) = (Vec::from_iter(exported), self.memory.lock());
        export(&exported);
        let is_bad = |problem: &&Problem| problem.severity() >= Severity::Warning;
        // Alarms have events of their own.
        let bad = exported.into_iter().filter(is_bad).filter(|problem| !problem.code.starts_with("alarm"));
        let name = |problem: &Problem| if problem.member.is_empty() { own.to_owned() } else { problem.member.clone() };
        let mut now: BTreeSet<_> = bad.map(|problem| (problem.code.clone(), name(problem))).collect();
        // These are only left out for a worse problem, and have not ended.
        let is_hidden = |(code, member): &&(String, String)| {
            (member != own && is_silent(member) && !quorum::has_quorum(status))
                || (code == "quota" && status.alarms.iter().any(|alarm| alarm.alarm == "NOSPACE"))
        };
        now.extend(memory.problems.iter().filter(is_hidden).cloned());
        for problem @ (code, member) in now.symmetric_difference(&memory.problems) {
            self.events.record("problem", ProblemChange { code, member, has_begun: now.contains(problem) }.to_string());
        }
        memory.problems = now;
        memory.health =
            Some(Health { severity: status.health(), problem: status.problems.first().filter(is_bad).cloned() });
    }
}

pub(super) fn export(problems: &[&Problem]) {
    for (code, _) in CODES {
        let severities = problems.iter().filter(|problem| problem.code == *code).map(|problem| problem.severity);
        metrics::get().set_problem(code, severities.max().unwrap_or(0));
    }
}
