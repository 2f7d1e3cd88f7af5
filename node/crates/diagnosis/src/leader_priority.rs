//! Says why the voter with the highest `--leader-priority` does not lead. The leader tells its reason.

use kuorum_base::command::Command;
use kuorum_member::leadership::{Cause, TRANSFERS_MAX, WINDOW_MS};
use kuorum_proto::kuorum::v1::Severity::Note;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem};

use crate::codes::problem;
use crate::quorum::voters;
use crate::remedies::Remedies;
use crate::state_json::state_of;

pub(crate) fn find(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let leader = voters(status).find(|voter| voter.is_leader && voter.is_reachable && remedies.commits)?;
    voters(status).find(|voter| voter.leader_priority > 0)?;
    let is_old = |member| state_of(member).is_some_and(|state| state.leadership.is_none());
    let old = Vec::from_iter(voters(status).filter(|voter| voter.report.is_some() && is_old(voter)));
    let delay = state_of(leader).and_then(|state| state.leadership?.delay);
    let Some(delay) = delay else {
        let names = Vec::from_iter(old.iter().map(|voter| voter.name.as_str())).join(", ");
        let text = format!(
            "--leader-priority is not fully in force, because of the older build on {names}: such a leader follows no \
             priorities, and they may undo a move-leader from it"
        );
        let advice = format!("{} shows the next step", remedies.command(Command::UpgradeStatus));
        return (!old.is_empty()).then(|| problem(Note, "leader-priority", text, advice));
    };
    let preferred = voters(status).find(|voter| voter.id == delay.preferred.0)?;
    let move_now = remedies.at([leader], Command::MoveLeader { id: preferred.id });
    let or_move = format!("wait, or run {move_now}");
    let (reason, advice) = match delay.cause {
        Cause::MovedByHand => ("leadership was moved by hand".to_owned(), format!("to end that, run {move_now}")),
        Cause::Unfit => (
            "it is not fit to lead".to_owned(),
            "check that it serves, reaches all voters, and has a sound disk with free space".to_owned(),
        ),
        Cause::Behind => ("it lags, so writes would pause".to_owned(), or_move),
        Cause::Probation { left_ms, transfers: 0 | 1 } => {
            (format!("it has to stay healthy for {} s more", left_ms.div_ceil(1_000)), or_move)
        }
        Cause::Probation { left_ms, transfers } => (
            format!(
                "it has not kept leadership after {transfers} recent transfers, and has to stay healthy for {} s more",
                left_ms.div_ceil(1_000)
            ),
            format!("find the cause in its log; then {or_move}"),
        ),
        Cause::Limit { left_ms } => (
            format!(
                "leadership has moved {TRANSFERS_MAX} times in {} minutes, and stays for {} s more",
                WINDOW_MS / 60_000,
                left_ms.div_ceil(1_000)
            ),
            or_move,
        ),
        Cause::Unknown => ("the leader has a reason that this build does not know".to_owned(), or_move),
    };
    let text = format!("has the highest --leader-priority, but {} leads: {reason}", leader.name);
    Some(Problem { member: preferred.name.clone(), ..problem(Note, "leader-priority", text, advice) })
}

/// Finds a typo in a list of priorities.
pub(crate) fn of_unknown_names(status: &ClusterStatusResponse) -> Option<Problem> {
    let states = Vec::from_iter(status.members.iter().filter_map(state_of));
    let former = states.iter().flat_map(|state| &state.failed_over_from).map(|former| &former.name);
    let known = Vec::from_iter(status.members.iter().map(|member| &member.name).chain(former));
    let mut named = states.iter().filter_map(|state| state.leadership.as_ref()).flat_map(|told| &told.named);
    let text = format!("--leader-priority names {:?}, which is no member", named.find(|name| !known.contains(name))?);
    Some(problem(Note, "leader-priority", text, "unless that member has yet to start, correct the flag"))
}
