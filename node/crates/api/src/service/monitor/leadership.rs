//! Carries out `--leader-priority`: gives the members' reports to [`kuorum_member::leadership`], and transfers
//! leadership when that says so.

use kuorum_base::clock::now_ms;
use kuorum_base::{info, metrics, warn};
use kuorum_diagnosis::state_of;
use kuorum_member::leadership::{Choice, Decision, Delay, Fitness, Preference, View, Voter};
use kuorum_member::member_state::Leadership;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, ReportRequest};
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use super::super::Node;

/// A transferee gets the entries that it lacks before writes go on. It takes this many in a few milliseconds.
const BEHIND_ENTRIES_MAX: u64 = 1_000;
/// A leader with a slower disk would be at risk of losing leadership at once.
const DISK_WAIT_MS_MAX: u64 = 500;
const FLUSH_WAIT_MS_MAX: u64 = 30_000;

#[derive(Default)]
pub struct LeaderPriority {
    priority: u32,
    named: Vec<String>,
    // A lock, since any I/O worker may report, and the main thread asks for the successor.
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    preference: Preference,
    delay: Option<Delay>,
    successor: Option<MemberId>,
}

/// This member's state before it asked the others.
pub(super) struct Asked {
    now_ms: u64,
    raft: RaftStatus,
}

impl Asked {
    pub(super) fn now(node: &Node) -> Self {
        Self { now_ms: now_ms(node.started), raft: node.consensus.status() }
    }
}

impl LeaderPriority {
    pub fn new(priority: u32, named: Vec<String>) -> Self {
        Self { priority, named, memory: Mutex::default() }
    }

    /// The voter that should lead when this member steps down. `None` leaves the choice to Raft.
    pub fn successor(&self) -> Option<MemberId> {
        self.memory.lock().successor
    }
}

pub(super) fn own(node: &Node) -> Leadership {
    let LeaderPriority { priority, named, memory } = &node.monitor.leader_priority;
    let memory = memory.lock();
    Leadership {
        priority: *priority,
        named: named.clone(),
        transfers: memory.preference.transfers(now_ms(node.started)),
        delay: memory.delay.filter(|_| node.consensus.status().is_leader),
    }
}

/// Notifies a voter that an operator is about to make it the leader, so that it does not undo that. An older build
/// follows no priorities, and a member that does not answer will not lead.
pub(crate) async fn announce_choice(node: &Node, chosen: MemberId) {
    if let Some(member) = node.members.get(chosen) {
        let request = ReportRequest { chosen_in_term: node.consensus.status().term.get(), ..ReportRequest::default() };
        super::ask(node, member, &request).await;
    }
}

pub(super) fn record_choice(node: &Node, term: u64) {
    let voters = node.members.list().into_iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
    node.monitor.leader_priority.memory.lock().preference.choose(Choice { term, at_ms: now_ms(node.started), voters });
}

/// Takes the next decision, from a status that was gathered since `asked`.
pub(super) async fn follow(node: &Node, asked: Asked, status: &ClusterStatusResponse) {
    let Decision::Transfer(to) = decide(node, &asked, status) else { return };
    let name = status.members.iter().find(|member| member.id == to.0).map_or("", |member| &member.name);
    metrics::get().count_priority_transfer();
    match node.consensus.transfer(to).await {
        Ok(()) => {
            info!("transferred leadership to a member with a higher priority", name = name);
            node.monitor.events.record("member", format!("{name} was given leadership for its priority"));
        }
        Err(refusal) => {
            warn!("a member with a higher priority did not take leadership", name = name, error = refusal.to_string());
        }
    }
}

fn decide(node: &Node, asked: &Asked, status: &ClusterStatusResponse) -> Decision {
    let raft = node.consensus.status();
    let voters = status.members.iter().filter(|member| !member.is_learner);
    let voter = |member: &MemberStatus| Voter {
        id: MemberId(member.id),
        name: member.name.clone(),
        priority: member.leader_priority,
        fitness: fitness(member, status, asked.raft.committed.get()),
        uptime_ms: member.report.as_ref().map_or(0, |report| report.uptime_ms),
    };
    let own = node.header_fields.member_id;
    // Without its own report, this member would count as one of priority 0.
    let has_reported = status.members.iter().any(|member| member.id == own.0 && member.report.is_some());
    let leads = has_reported && asked.raft.is_leader && raft.is_leader && asked.raft.term == raft.term;
    let view = View {
        now_ms: asked.now_ms,
        leads_in: leads.then_some(raft.term.get()),
        leader: raft.leader,
        own,
        voters: voters.map(voter).collect(),
    };
    let told = Vec::from_iter(status.members.iter().filter_map(|member| state_of(member)?.leadership));

    let mut memory = node.monitor.leader_priority.memory.lock();
    told.iter().for_each(|told| memory.preference.learn(&told.transfers, now_ms(node.started)));
    let decision = memory.preference.decide(&view);
    memory.delay = if let Decision::Wait(delay) = decision { Some(delay) } else { None };
    memory.successor = memory.preference.successor(&view);
    decision
}

/// `committed` is the leader's commit index before it asked.
fn fitness(member: &MemberStatus, status: &ClusterStatusResponse, committed: u64) -> Fitness {
    let Some(report) = &member.report else { return Fitness::Unfit };
    let has_sound_disk = !report.is_disk_full
        && report.disk_lacking_bytes == 0
        && !report.is_wal_blocked
        && report.wal_wait_ms.max(u64::from(report.fsync_p99_us) / 1_000) < DISK_WAIT_MS_MAX
        && report.flush_wait_ms < FLUSH_WAIT_MS_MAX;
    // Under that alarm an operator chooses the leader, whose data the others get.
    let is_whole = report.corruption.is_empty()
        && report.refusing_plugins.is_empty()
        && status.alarms.iter().all(|alarm| alarm.alarm != "CORRUPT");
    let is_cut_from = |other: &MemberStatus| {
        let mut blocked = other.report.iter().flat_map(|theirs| &theirs.blocked_peers);
        (other.is_reachable && report.unconnected.contains(&other.id)) || blocked.any(|peer| peer.id == member.id)
    };
    let is_connected = !status.members.iter().filter(|other| !other.is_learner).any(is_cut_from);
    let stays = !report.is_stopping && !report.is_leaving;
    if !(report.serves_reads && has_sound_disk && is_whole && is_connected && stays) {
        return Fitness::Unfit;
    }
    if report.applied_when_asked + BEHIND_ENTRIES_MAX < committed { Fitness::Behind } else { Fitness::CaughtUp }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::MemberReport;

    use super::*;

    fn check(change: fn(&mut MemberReport)) -> Fitness {
        let mut report = MemberReport { serves_reads: true, applied_when_asked: 5_000, ..MemberReport::default() };
        change(&mut report);
        let member = |id, is_learner| MemberStatus { id, is_learner, is_reachable: true, ..MemberStatus::default() };
        let members =
            vec![MemberStatus { report: Some(report), ..member(1, false) }, member(2, false), member(3, true)];
        let status = ClusterStatusResponse { members, ..ClusterStatusResponse::default() };
        fitness(&status.members[0], &status, 5_000)
    }

    #[test]
    fn trouble_with_the_disk_the_data_or_a_voter_comes_before_the_priority() {
        assert_eq!(check(|report| report.unconnected = vec![3]), Fitness::CaughtUp);
        assert_eq!(check(|report| report.applied_when_asked = 3_999), Fitness::Behind);
        let troubles: [fn(&mut MemberReport); 8] = [
            |report| report.serves_reads = false,
            |report| report.is_disk_full = true,
            |report| report.disk_lacking_bytes = 1,
            |report| report.wal_wait_ms = 500,
            |report| report.fsync_p99_us = 500_000,
            |report| report.corruption = "a table".to_owned(),
            |report| report.is_stopping = true,
            |report| report.unconnected = vec![2],
        ];
        assert_eq!(troubles.map(check), [Fitness::Unfit; 8]);
    }
}
