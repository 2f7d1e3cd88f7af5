//! The problems that follow from what members say of themselves: waits, data that was set aside, and histories that
//! differ.

use std::path::Path;

use kuorum_base::command::Command;
use kuorum_lifecycle::advice::are_split;
use kuorum_member::member_state::{Coverage, MemberState, Phase, SetAsideCopy, WaitReport};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{AppliedRevision, ClusterStatusResponse, MemberStatus, Problem};

use crate::codes::problem;
use crate::pods;
use crate::remedies::Remedies;
use crate::state_json::state_of;

const TWO_HISTORIES: &str = "follow \"Recover from two histories\" in the manual";

/// Sets the fields that follow from the member's state, if it has told one.
pub(crate) fn read_settings(member: &mut MemberStatus) {
    let Some(state) = state_of(member) else { return };
    member.leader_priority = state.leadership.map_or(0, |leadership| leadership.priority);
    if let Some(standby) = state.standby.filter(|_| member.is_learner) {
        (member.is_standby, member.standby_lag_ms) = (true, standby.lag_ms);
    }
}

/// Adds the states that a client has got from the members. Returns those that belong to no listed member.
pub(crate) fn merge(status: &mut ClusterStatusResponse, told: &[MemberState]) -> Vec<MemberState> {
    let mut outsiders = Vec::new();
    for state in told {
        let id = state.data.as_ref().map(|data| data.member.0);
        let is_named = |member: &MemberStatus| member.name == state.name || state.has_url_of(&member.peer_urls);
        let Some(member) = status.members.iter_mut().find(|member| Some(member.id) == id || is_named(member)) else {
            outsiders.push(state.clone());
            continue;
        };
        if member.name == format!("{:x}", member.id) {
            member.name.clone_from(&state.name);
        }
        let is_in_raft = matches!(state.phase, Phase::NoLeader | Phase::Running);
        match state_of(member) {
            Some(known) if are_split(&known, state) => outsiders.push(state.clone()),
            // A report is newer, and the serving member may know findings that a caller without a login is not told.
            Some(known) if member.report.is_some() || known.clone().without_findings() == *state => {}
            None if member.report.is_some() && !is_in_raft => {}
            Some(_) | None => member.state_json = state.to_json(),
        }
    }
    outsiders
}

/// The problems of one member, without its name.
pub(crate) fn of_state(remedies: &Remedies<'_>, state: &MemberState) -> impl Iterator<Item = Problem> {
    of_wait(state)
        .into_iter()
        .chain(of_leftover_force(state))
        .chain(state.set_aside.iter().map(|copy| of_copy(remedies, state, copy)))
}

fn of_leftover_force(state: &MemberState) -> Option<Problem> {
    let file = state.force_flag_file.as_ref().filter(|_| state.has_leftover_force)?;
    let text = "was started with a --force-new-cluster that had acted before, and so has dropped no member";
    let advice = format!(
        "remove that flag and --notify-clients; only to force it a second time, stop it, run `{}` on its machine, and \
         start it with both",
        Command::RemoveFile { path: file }
    );
    Some(problem(Note, "leftover-force", text, advice))
}

fn of_wait(state: &MemberState) -> Option<Problem> {
    let text = match state.phase {
        Phase::NoData => "runs without data, and waits to join",
        Phase::Corrupt => "runs with corrupt data, and waits",
        Phase::Excluded => "runs with data that its peers do not accept, and waits",
        Phase::Starting => "is starting",
        Phase::NoLeader | Phase::Running if state.wait_report.is_some() => "is in conflict with a peer",
        Phase::NoLeader | Phase::Running => return None,
    };
    let found = match &state.wait_report {
        Some(WaitReport { reason, remedy, is_split_brain: true, .. }) => {
            problem(Critical, "split-brain", reason, remedy)
        }
        // Clients that still have the old endpoints write to that cluster.
        Some(WaitReport { reason, remedy, .. })
            if state.phase == Phase::Running && !state.failed_over_from.is_empty() =>
        {
            problem(Critical, "split-brain", reason, remedy)
        }
        Some(WaitReport { reason, remedy, .. }) => {
            problem(Warning, "member-waiting", format!("{text}: {reason}"), remedy)
        }
        None => problem(Warning, "member-waiting", text, "keep its data directory; its log says what it waits for"),
    };
    Some(Problem { advice: pods::for_conflict(state).unwrap_or(found.advice), ..found })
}

fn of_copy(
    remedies: &Remedies<'_>,
    state: &MemberState,
    SetAsideCopy { path, reason, revision, coverage }: &SetAsideCopy,
) -> Problem {
    let (severity, verdict) = match coverage {
        Coverage::Pending => (Note, "it is not compared with the cluster's data yet".to_owned()),
        Coverage::Complete => (Note, "the cluster has all that can be read of it".to_owned()),
        Coverage::Unproved(why) => (Warning, format!("it may have writes that the cluster lacks: {why}")),
        Coverage::Lacking(what) => (Critical, format!("it has writes that the cluster lacks: {what}")),
    };
    let revision = revision.map_or("an unknown revision".to_owned(), |revision| revision.to_string());
    let text = format!("has set aside its former data, at {revision}, in {path} ({reason}); {verdict}");
    let copy = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    let file = &format!("./{}-{copy}.db", state.name.replace('/', "-"));
    if let Some(pod) = &state.pod {
        return problem(severity, "set-aside", text, pods::for_copy(pod.named(&state.name), path));
    }
    let advice = format!(
        "on its machine, `{}` turns it into a snapshot, and {} lists the keys that differ; see \"Recover data that was \
         set aside\" in the manual; once nothing of it is needed, delete that directory, which ends this report",
        Command::Salvage { file, data_dir: path, wal_dir: None },
        remedies.command(Command::KeysDiff { from: file })
    );
    problem(severity, "set-aside", text, advice)
}

/// Finds two members whose data can never be merged.
pub(crate) fn of_histories(states: &[MemberState]) -> Option<Problem> {
    let mut pairs =
        states.iter().enumerate().flat_map(|(at, one)| states[at + 1..].iter().map(move |other| (one, other)));
    let (one, other) = pairs.find(|(one, other)| are_split(one, other))?;
    let side = |state: &MemberState| {
        let (cluster, revision) = state.data.as_ref().map(|data| (data.history.cluster, data.revision))?;
        Some(format!("{} (cluster {cluster}) at revision {revision}", state.name))
    };
    let effect = match (one.phase, other.phase) {
        (Phase::Running, Phase::Running) => "both sides take writes",
        _ => "either may have the only copy of acknowledged writes",
    };
    let text = format!("{} and {} have different histories: {effect}", side(one)?, side(other)?);
    if one.pod.is_some() && other.pod.is_some() {
        return Some(problem(Critical, "split-brain", text, pods::TWO_HISTORIES));
    }
    Some(split_brain(text))
}

/// Finds a split brain in the `other` status, which `url` serves: the same cluster ID, but a leader that is no member.
pub fn split_brain_with(status: &ClusterStatusResponse, url: &str, other: &ClusterStatusResponse) -> Option<Problem> {
    let leader = other.members.iter().find(|member| member.is_leader && member.is_reachable)?.id;
    if other.cluster_id != status.cluster_id || status.members.iter().any(|member| member.id == leader) {
        return None;
    }
    let text = format!("{url} has the same cluster ID, but other members and another leader: both sides take writes");
    Some(split_brain(text))
}

fn split_brain(text: String) -> Problem {
    let advice = format!("keep the data of both sides, stop the clients, and {TWO_HISTORIES}");
    problem(Critical, "split-brain", text, advice)
}

/// Finds a member that has applied as many entries as another, and has a lower revision.
pub(crate) fn of_revisions(remedies: &Remedies<'_>) -> Option<Problem> {
    let members = &remedies.status.members;
    let known = || members.iter().filter_map(|member| Some((member, member.report.as_ref()?.applied_revision?)));
    let mut pairs = known().flat_map(|one| known().map(move |other| [one, other]));
    let pair = pairs.find(|[(_, one), (_, other)]| one.index >= other.index && one.revision < other.revision)?;
    let [one, other] = pair.map(|(member, AppliedRevision { index, revision })| {
        format!("{} has revision {revision} after Raft entry {index}", member.name)
    });
    let [save_one, save_other] = pair.map(|(member, _)| {
        remedies.at([member], Command::SnapshotSave { file: &format!("./member-{:x}.db", member.id) })
    });
    let advice = format!(
        "either may have acknowledged writes that the other lacks, so stop the clients, save both with {save_one} and \
        {save_other}, and {TWO_HISTORIES}"
    );
    Some(problem(Critical, "diverged", format!("the members' data differ: {one}, but {other}"), advice))
}
