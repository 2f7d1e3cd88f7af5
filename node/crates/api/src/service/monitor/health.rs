//! What a member remembers between two assessments of the cluster: the last one, and what it last heard of each member.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::machine::Machine;
use kuorum_base::metrics;
use kuorum_diagnosis::{OpenProblem, ProblemChange, ProblemCode, open_problems, reported_problems, state_of};
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::{
    ClusterStatusRequest, ClusterStatusResponse, LoadPoint, MemberStatus, PeerLatency, Problem, ProblemGroup,
    RefusedHandshake, Severity,
};
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use super::events::EventLog;
use super::hour_load::HourLoad;
use super::leadership::LeaderPriority;

pub struct Monitor {
    pub events: EventLog,
    /// See the fields of `MemberReport`.
    pub(crate) auto_compaction: String,
    pub(super) rebuild_flags: Vec<String>,
    pub(super) skips_fsync: bool,
    pub(super) machine: Machine,
    pub leader_priority: LeaderPriority,
    // A lock, since a background job writes it and any I/O worker may report it.
    pub(super) credentials_refusal: Mutex<Option<String>>,
    // A lock, for the same reason.
    pub(super) refused_handshakes: Mutex<Vec<RefusedHandshake>>,
    // A lock, since any I/O worker may assess.
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    health: Option<Health>,
    problems: BTreeSet<OpenProblem>,
    members: HashMap<u64, LastSeen>,
}

/// The result of an assessment.
#[derive(Clone)]
pub(super) struct Health {
    pub(super) severity: Severity,
    /// The worst problem, if it is a warning or worse.
    pub(super) problem: Option<Problem>,
    /// The same for the causes.
    pub(super) group: Option<ProblemGroup>,
}

#[derive(Default)]
struct LastSeen {
    listed_ms: Option<u64>,
    seen_ms: u64,
    /// The time on this member's clock at which that one, a standby, was last known to be current.
    current_at_ms: Option<u64>,
    load: Vec<LoadPoint>,
    load_reported_ms: u64,
    hour_load: HourLoad,
    /// `None` unless that member has answered the last call.
    round_trip: Option<Duration>,
    probe_result: ProbeResult,
}

/// The answer at the peer URL of a member that is not connected.
#[derive(Clone, PartialEq, Eq, Default)]
pub enum ProbeResult {
    #[default]
    Nothing,
    Etcd,
    Member(Box<MemberState>),
}

impl Monitor {
    pub fn new(events: EventLog, auto_compaction: String, rebuild_flags: Vec<String>) -> Self {
        // A problem that outlasts a restart does not begin again.
        let memory = Mutex::new(Memory { problems: events.open_problems(), ..Memory::default() });
        Self {
            events,
            auto_compaction,
            rebuild_flags,
            skips_fsync: false,
            machine: Machine::measure(),
            leader_priority: LeaderPriority::default(),
            credentials_refusal: Mutex::default(),
            refused_handshakes: Mutex::default(),
            memory,
        }
    }

    /// For a member that runs with `--unsafe-no-fsync`.
    pub fn without_fsync(self) -> Self {
        Self { skips_fsync: true, ..self }
    }

    pub fn with_leader_priority(self, leader_priority: LeaderPriority) -> Self {
        Self { leader_priority, ..self }
    }

    /// Records why the credentials file can't be reloaded, or that it can.
    pub fn set_credentials_refusal(&self, refusal: Option<String>) {
        *self.credentials_refusal.lock() = refusal;
    }

    /// Records the connected peers with which a new TLS handshake fails. Returns what was recorded before.
    pub fn set_refused_handshakes(&self, refused: Vec<RefusedHandshake>) -> Vec<RefusedHandshake> {
        std::mem::replace(&mut self.refused_handshakes.lock(), refused)
    }

    /// The time since this member first assessed the other one.
    pub(super) fn known_for_ms(&self, member: u64) -> u64 {
        let listed_ms = self.memory.lock().members.get(&member).and_then(|last| last.listed_ms);
        listed_ms.map_or(0, |listed_ms| unix_ms().saturating_sub(listed_ms))
    }

    /// Returns what was noted before.
    pub fn note(&self, member: MemberId, probe_result: ProbeResult) -> ProbeResult {
        std::mem::replace(&mut self.memory.lock().members.entry(member.0).or_default().probe_result, probe_result)
    }

    /// Records the duration of a call to a peer, or that the peer has not answered.
    pub(super) fn note_round_trip(&self, peer: MemberId, round_trip: Option<Duration>) {
        self.memory.lock().members.entry(peer.0).or_default().round_trip = round_trip;
    }

    /// The last round trip to each peer that answers.
    pub(crate) fn peer_latencies(&self) -> Vec<PeerLatency> {
        let mut latencies = Vec::new();
        for (id, last) in &self.memory.lock().members {
            if let Some(round_trip) = last.round_trip {
                let round_trip_us = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX);
                latencies.push(PeerLatency { id: *id, round_trip_us });
            }
        }
        latencies.sort_by_key(|latency| latency.id);
        latencies
    }

    /// `None` before the first assessment.
    pub(super) fn health(&self) -> Option<Health> {
        self.memory.lock().health.clone()
    }

    /// Remembers the members that have answered, and adds to the others what is remembered.
    pub(super) fn recall(&self, members: &mut [MemberStatus], request: &ClusterStatusRequest) {
        let known = &mut self.memory.lock().members;
        let now_ms = unix_ms();
        known.retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in members {
            let last = known.entry(member.id).or_default();
            last.seen_ms = if member.is_reachable { now_ms } else { last.seen_ms };
            member.seen_ms = last.seen_ms;
            match &last.probe_result {
                ProbeResult::Etcd if !member.is_reachable => member.runs_etcd = true,
                ProbeResult::Member(state) if !member.is_reachable => member.state_json = state.to_json(),
                ProbeResult::Nothing | ProbeResult::Etcd | ProbeResult::Member(_) => {}
            }
            last.listed_ms.get_or_insert(now_ms);
            match state_of(member).and_then(|state| state.standby).filter(|_| member.is_learner) {
                Some(standby) => last.current_at_ms = standby.lag_ms.map(|lag_ms| now_ms.saturating_sub(lag_ms)),
                None if member.is_standby => {
                    member.standby_lag_ms = last.current_at_ms.map(|at_ms| now_ms.saturating_sub(at_ms));
                }
                None => {}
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
                    last.hour_load.add(&report.load, now_ms);
                }
                None => member.last_load = last.load.iter().map(aged).collect(),
            }
            if request.with_hour_load {
                member.hour_load = last.hour_load.points(now_ms);
            }
        }
    }

    /// Turns an assessment into metrics and events.
    pub(super) fn publish(&self, status: &ClusterStatusResponse) {
        // Held throughout, so that concurrent assessments do not mix their metrics or repeat an event.
        let mut memory = self.memory.lock();
        export(&reported_problems(status));
        let open = open_problems(status, &memory.problems);
        self.record_changes(&memory.problems, &open);
        memory.problems = open;
        memory.health = Some(Health::of(status));
    }

    /// Records an event for each problem that has begun or ended.
    fn record_changes(&self, before: &BTreeSet<OpenProblem>, now: &BTreeSet<OpenProblem>) {
        for problem in now.symmetric_difference(before) {
            let change =
                ProblemChange { code: &problem.code, member: &problem.member, has_begun: now.contains(problem) };
            self.events.record("problem", change.to_string());
        }
    }
}

impl Health {
    fn of(status: &ClusterStatusResponse) -> Self {
        let worst = status.problems.first().filter(|problem| problem.severity() >= Severity::Warning);
        let group = status.groups.first().filter(|group| group.severity() >= Severity::Warning);
        Self { severity: status.health(), problem: worst.cloned(), group: group.cloned() }
    }
}

pub(super) fn export(problems: &[&Problem]) {
    for code in ProblemCode::ALL {
        let code = code.as_str();
        let severities = problems.iter().filter(|problem| problem.code == code).map(|problem| problem.severity);
        metrics::get().set_problem(code, severities.max().unwrap_or(0));
    }

    let missing = problems.iter().filter(|problem| ProblemCode::of(problem) == Some(ProblemCode::MemberMissing));
    metrics::get().set_missing_members(missing.map(|problem| problem.member.clone()).collect());
}
