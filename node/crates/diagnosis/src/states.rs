//! The problems that follow from the members' states: waits, data that was set aside, and histories that differ.
//!
//! An *outsider* is an endpoint of the operator whose state belongs to no listed member, or to another history.

use std::path::Path;

use kuorum_base::command::Command;
use kuorum_lifecycle::advice::are_split;
use kuorum_member::member_state::{Coverage, MemberState, Phase, SetAsideCopy};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{AppliedRevision, ClusterStatusResponse, MemberStatus, Problem};

use crate::codes::{ProblemCode, problem};
use crate::pods;
use crate::quorum::voters;
use crate::remedies::Remedies;
use crate::state_json::state_of;

const TWO_HISTORIES: &str = "follow \"Recover from two histories\" in the manual";
const SPLIT_BRAIN: &str = "split brain: members have different histories";

/// Copies the leader priority and the standby's lag from a member's state into its status, if it has reported a state.
pub(crate) fn copy_settings_from_state(member: &mut MemberStatus) {
    let Some(state) = state_of(member) else { return };

    member.leader_priority = state.leadership.map_or(0, |leadership| leadership.priority);
    // A voter is not a standby, even if it runs with --standby.
    if member.is_learner
        && let Some(standby) = state.standby
    {
        member.is_standby = true;
        member.standby_lag_ms = standby.lag_ms;
    }
}

/// Adds to the status the states that a client got directly from its endpoints. Returns the states of outsiders.
pub(crate) fn merge(status: &mut ClusterStatusResponse, states: &[MemberState]) -> Vec<MemberState> {
    let mut outsiders = Vec::new();
    for state in states {
        let Some(member) = status.members.iter_mut().find(|member| is_state_of(state, member)) else {
            outsiders.push(state.clone());
            continue;
        };

        // The member list shows the ID of a member that has not published its name yet.
        if member.name == format!("{:x}", member.id) {
            member.name.clone_from(&state.name);
        }

        let known = state_of(member);
        if known.as_ref().is_some_and(|known| are_split(known, state)) {
            outsiders.push(state.clone());
        } else if is_better_state(state, known, member) {
            member.state_json = state.to_json();
        }
    }
    outsiders
}

/// Returns true if a state has the member's ID, its name, or one of its peer URLs.
fn is_state_of(state: &MemberState, member: &MemberStatus) -> bool {
    let has_same_id = state.data.as_ref().is_some_and(|data| data.member.0 == member.id);
    has_same_id || member.name == state.name || state.has_url_of(&member.peer_urls)
}

/// Returns true if the state that a client got should replace the one that the serving member has for this member.
fn is_better_state(from_client: &MemberState, known: Option<MemberState>, member: &MemberStatus) -> bool {
    let has_report = member.report.is_some();
    match known {
        // A report is newer. And the serving member may know findings that a caller without a login does not get.
        Some(known) => !has_report && known.without_findings() != *from_client,
        // A member that has sent a report takes part in Raft, so a state with another phase is out of date.
        None => !has_report || matches!(from_client.phase, Phase::NoLeader | Phase::Running),
    }
}

/// Returns the problems in one member's state, without the member's name.
pub(crate) fn find(remedies: &Remedies<'_>, state: &MemberState) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(find_wait(state));
    problems.extend(find_leftover_force(remedies, state));
    for copy in &state.set_aside {
        problems.push(describe_set_aside_copy(remedies, state, copy));
    }
    problems
}

/// Returns a note if `--force-new-cluster` is still set from an earlier forced start.
fn find_leftover_force(remedies: &Remedies<'_>, state: &MemberState) -> Option<Problem> {
    if !state.has_leftover_force {
        return None;
    }

    let remove = Command::RemoveFile { path: state.force_flag_file.as_ref()? };
    let text = "ignored --force-new-cluster, because an earlier start already used that flag; no member was dropped";
    let force_again = format!("stop it, run `{remove}` on its machine, and start it with");
    let advice = if remedies.commits_writes && voters(remedies.status).count() == 2 {
        "remove that flag and --notify-clients; with two voters, a start with that flag may drop the other voter if it \
         is down"
            .to_owned()
    } else if remedies.commits_writes {
        format!(
            "remove that flag and --notify-clients; only to force the member a second time, {force_again} both flags"
        )
    } else {
        format!(
            "if the other members are lost, and this one is to continue alone, {force_again} --force-new-cluster \
             --notify-clients; otherwise remove those flags"
        )
    };
    let fact = "an earlier start already used that flag, so no member was dropped";
    let found = problem(Note, ProblemCode::LeftoverForce, text, advice);
    Some(found.summary("--force-new-cluster was ignored", &[fact], "remove that flag and --notify-clients"))
}

/// Returns a problem if the member waits instead of serving, or is in conflict with a peer.
fn find_wait(state: &MemberState) -> Option<Problem> {
    if let Some(failure) = &state.start_failure {
        return Some(pods::describe_start_failure(failure));
    }

    let (situation, headline) = match state.phase {
        Phase::NoData => ("runs without data, and waits to join", "running without data, and waiting to join"),
        Phase::Corrupt => ("runs with corrupt data, and waits", "not serving, because of corrupt data"),
        Phase::Excluded => {
            ("runs with data that its peers do not accept, and waits", "not serving, because peers refuse the data")
        }
        Phase::Starting => ("is starting", "still starting"),
        Phase::NoLeader | Phase::Running if state.wait_report.is_some() => {
            ("is in conflict with a peer", "in conflict with a peer")
        }
        Phase::NoLeader | Phase::Running => return None,
    };
    let Some(wait) = &state.wait_report else {
        let advice = "keep the member's data directory; its log says what it waits for";
        return Some(problem(Warning, ProblemCode::MemberWaiting, situation, advice).summary(headline, &[], advice));
    };

    let advice = pods::conflict_advice(state).unwrap_or_else(|| wait.remedy.clone());
    let fix = first_sentence(&advice).to_owned();
    // After a failover, clients that still have the old endpoints write to the other side of the conflict.
    let serves_after_failover = state.phase == Phase::Running && !state.failed_over_from.is_empty();
    if wait.is_split_brain || serves_after_failover {
        let found = problem(Critical, ProblemCode::SplitBrain, &wait.reason, advice);
        return Some(found.summary(SPLIT_BRAIN, &[&wait.reason], fix));
    }
    let found = problem(Warning, ProblemCode::MemberWaiting, format!("{situation}: {}", wait.reason), advice);
    Some(found.summary(headline, &[&wait.reason], fix))
}

/// Returns the first sentence of a waiting member's remedy, which is the step that loses least.
pub(crate) fn first_sentence(remedy: &str) -> &str {
    for (position, _) in remedy.match_indices(". ") {
        let sentence = &remedy[..position];
        let is_inside_command = sentence.matches('`').count() % 2 == 1;
        if !is_inside_command {
            return sentence;
        }
    }
    remedy
}

/// Returns the problem for former data that a member has set aside. It is the more severe, the surer it is that the
/// copy has writes that the cluster does not have.
fn describe_set_aside_copy(remedies: &Remedies<'_>, state: &MemberState, copy: &SetAsideCopy) -> Problem {
    let SetAsideCopy { path, reason, revision, coverage } = copy;
    let (severity, verdict) = match coverage {
        Coverage::Pending => (Note, "the copy is not compared with the cluster's data yet".to_owned()),
        Coverage::Complete => (Note, "the cluster has every write that is readable in the copy".to_owned()),
        Coverage::Unproved(why) => (Warning, format!("the copy may have writes that the cluster does not have: {why}")),
        Coverage::Lacking(what) => (Critical, format!("the copy has writes that the cluster does not have: {what}")),
    };
    let revision = match revision {
        Some(revision) => revision.to_string(),
        None => "an unknown revision".to_owned(),
    };
    let text = format!("has set aside its former data, at {revision}, in {path} ({reason}); {verdict}");

    let headline = match coverage {
        Coverage::Pending | Coverage::Complete => "former data was set aside",
        Coverage::Unproved(_) => "the cluster may lack writes of set-aside data",
        Coverage::Lacking(_) => "the cluster lacks writes of set-aside data",
    };
    // The headline has the verdict, so the fact has only its reason.
    let finding = match coverage {
        Coverage::Pending | Coverage::Complete => &verdict,
        Coverage::Unproved(reason) | Coverage::Lacking(reason) => reason,
    };
    let facts: &[&str] = &[&format!("its data from before a rebuild is in {path}"), finding];

    if let Some(pod) = &state.pod {
        let advice = pods::set_aside_advice(pod.named(&state.name), path);
        return problem(severity, ProblemCode::SetAside, text, &advice).summary(headline, facts, advice);
    }

    let dir_name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    let file = &format!("./{}-{dir_name}.db", state.name.replace('/', "-"));
    let salvage = Command::Salvage { file, data_dir: path, wal_dir: None };
    let diff = remedies.command(Command::KeysDiff { from: file });
    let salvage_then_diff = format!("`{salvage}` and {diff}");
    let advice = format!(
        "on the member's machine, `{salvage}` turns the copy into a snapshot, and {diff} lists the keys that differ; \
         see \"Recover data that was set aside\" in the manual; once you need nothing from the copy, delete that \
         directory, which ends this report"
    );
    let fix = match coverage {
        Coverage::Pending => "wait for the comparison".to_owned(),
        Coverage::Complete => "delete that directory once you need nothing from it".to_owned(),
        Coverage::Unproved(_) | Coverage::Lacking(_) => {
            format!("on the member's machine, list those writes with {salvage_then_diff}")
        }
    };
    problem(severity, ProblemCode::SetAside, text, advice).summary(headline, facts, fix)
}

/// Returns a split brain for the first two members whose data can never be merged, or `None` if there are no such two.
pub(crate) fn find_split_histories(states: &[MemberState]) -> Option<Problem> {
    for (position, one) in states.iter().enumerate() {
        for other in &states[position + 1..] {
            if are_split(one, other) {
                return describe_split(one, other);
            }
        }
    }
    None
}

/// Returns the split brain between two members, or `None` if one of them has no data.
fn describe_split(one: &MemberState, other: &MemberState) -> Option<Problem> {
    let both_run = one.phase == Phase::Running && other.phase == Phase::Running;
    let effect =
        if both_run { "both sides take writes" } else { "either may have the only copy of acknowledged writes" };
    let sides = format!("{} and {}", describe_side(one)?, describe_side(other)?);

    let advice = if one.pod.is_some() && other.pod.is_some() { pods::TWO_HISTORIES } else { &split_brain_advice() };
    let found =
        problem(Critical, ProblemCode::SplitBrain, format!("{sides} have different histories: {effect}"), advice);
    Some(found.summary(SPLIT_BRAIN, &[&sides, effect], advice))
}

/// Names a member with its cluster ID and revision. Returns `None` if it has no data.
fn describe_side(state: &MemberState) -> Option<String> {
    let data = state.data.as_ref()?;
    Some(format!("{} (cluster {}) at revision {}", state.name, data.history.cluster, data.revision))
}

/// Compares a status with the `other` status, which `url` serves. Returns a split brain if that one has the same
/// cluster ID, but a leader that is not a member here.
pub fn split_brain_with(status: &ClusterStatusResponse, url: &str, other: &ClusterStatusResponse) -> Option<Problem> {
    let other_leader = other.members.iter().find(|member| member.is_leader && member.is_reachable)?;
    let is_member_here = status.members.iter().any(|member| member.id == other_leader.id);
    if other.cluster_id != status.cluster_id || is_member_here {
        return None;
    }

    let text = format!("{url} has the same cluster ID, but other members and another leader: both sides take writes");
    let advice = split_brain_advice();
    Some(problem(Critical, ProblemCode::SplitBrain, &text, &advice).summary(SPLIT_BRAIN, &[&text], advice))
}

fn split_brain_advice() -> String {
    format!("keep the data of both sides, stop the clients, and {TWO_HISTORIES}")
}

/// Returns a problem if a member has applied at least as many Raft entries as another, but has a lower revision. The
/// same entries always give the same revision, so the data of the two differ.
pub(crate) fn find_diverged_revisions(remedies: &Remedies<'_>) -> Option<Problem> {
    let mut positions = Vec::new();
    for member in &remedies.status.members {
        if let Some(applied) = member.report.as_ref().and_then(|report| report.applied_revision) {
            positions.push(AppliedPosition { member, applied });
        }
    }

    for one in &positions {
        for other in &positions {
            if one.applied.index >= other.applied.index && one.applied.revision < other.applied.revision {
                let headline = "the members' data differ";
                let fact = format!("{}, but {}", one.describe(), other.describe());
                let advice = format!(
                    "each member may have acknowledged writes that the other does not have, so stop the clients, save \
                     both with {} and {}, and {TWO_HISTORIES}",
                    one.save_command(remedies),
                    other.save_command(remedies)
                );
                let found = problem(Critical, ProblemCode::Diverged, format!("{headline}: {fact}"), advice);
                return Some(found.summary(headline, &[&fact], format!("stop the clients, and {TWO_HISTORIES}")));
            }
        }
    }
    None
}

/// A member, with its last applied Raft entry and the revision after that entry.
struct AppliedPosition<'a> {
    member: &'a MemberStatus,
    applied: AppliedRevision,
}

impl AppliedPosition<'_> {
    fn describe(&self) -> String {
        let AppliedRevision { index, revision } = self.applied;
        format!("{} has revision {revision} after Raft entry {index}", self.member.name)
    }

    /// Returns the command that saves a snapshot of this member.
    fn save_command(&self, remedies: &Remedies<'_>) -> String {
        let file = format!("./member-{:x}.db", self.member.id);
        remedies.command_at([self.member], Command::SnapshotSave { file: &file })
    }
}
