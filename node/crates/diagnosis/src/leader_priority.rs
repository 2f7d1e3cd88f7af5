//! Says why the voter with the highest `--leader-priority` does not lead. The leader reports the reason in its state.

use kuorum_base::command::Command;
use kuorum_member::leadership::{Cause, TRANSFERS_MAX, WINDOW_MS};
use kuorum_proto::kuorum::v1::Severity::Note;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem};

use crate::codes::{ProblemCode, on_member, problem};
use crate::quorum::voters;
use crate::remedies::Remedies;
use crate::state_json::{state_of, states_of};

/// Returns a note if the leader delays its transfer to the preferred voter, or if older builds ignore the priorities.
pub(crate) fn find(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let has_priorities = voters(status).any(|voter| voter.leader_priority > 0);
    if !remedies.commits_writes || !has_priorities {
        return None;
    }

    let leader = voters(status).find(|voter| voter.is_leader && voter.is_reachable)?;
    let Some(delay) = state_of(leader).and_then(|state| state.leadership?.delay) else {
        return find_older_builds(remedies);
    };

    let preferred = voters(status).find(|voter| voter.id == delay.preferred.0)?;
    let move_leader = remedies.command_at([leader], Command::MoveLeader { id: preferred.id });
    let reason = delay_reason(&delay.cause, &preferred.name);
    let text = format!("has the highest --leader-priority, but {} leads: {reason}", leader.name);
    let advice = match delay.cause {
        Cause::MovedByHand => format!("to move leadership back, run {move_leader}"),
        Cause::Unfit => "check that it serves, reaches all voters, and has a working disk with free space".to_owned(),
        Cause::Probation { transfers: 2.., .. } => {
            format!("find the cause in its log; then wait, or run {move_leader}")
        }
        Cause::Behind | Cause::Probation { .. } | Cause::Limit { .. } | Cause::Unknown => {
            format!("wait, or run {move_leader}")
        }
    };
    let found = problem(Note, ProblemCode::LeaderPriority, text, &advice);
    Some(on_member(&preferred.name, found.summary("the preferred leader does not lead", &[&reason], advice)))
}

/// Says why the leader has not transferred leadership to the voter named `preferred` yet.
fn delay_reason(cause: &Cause, preferred: &str) -> String {
    match *cause {
        Cause::MovedByHand => "leadership was moved by hand".to_owned(),
        Cause::Unfit => format!("{preferred} is not healthy enough to lead"),
        Cause::Behind => format!("{preferred} lags, so a leadership transfer would pause writes"),
        Cause::Probation { left_ms, transfers: 0 | 1 } => {
            format!("{preferred} has to stay healthy for {} s more", left_ms.div_ceil(1_000))
        }
        Cause::Probation { left_ms, transfers } => format!(
            "{preferred} has not kept leadership after {transfers} recent transfers, and has to stay healthy for {} s \
             more",
            left_ms.div_ceil(1_000)
        ),
        Cause::Limit { left_ms } => format!(
            "leadership has moved {TRANSFERS_MAX} times in {} minutes, and stays for {} s more",
            WINDOW_MS / 60_000,
            left_ms.div_ceil(1_000)
        ),
        Cause::Unknown => "the leader has a reason that this build does not know".to_owned(),
    }
}

/// Returns a note that names the running voters whose build does not know `--leader-priority`, if there are any.
fn find_older_builds(remedies: &Remedies<'_>) -> Option<Problem> {
    let mut names = Vec::new();
    for voter in voters(remedies.status) {
        if voter.report.is_some() && state_of(voter).is_some_and(|state| state.leadership.is_none()) {
            names.push(voter.name.as_str());
        }
    }
    if names.is_empty() {
        return None;
    }

    let text = format!(
        "--leader-priority is not fully in force, because of the older build on {}: a leader with that build ignores \
         the priorities, and the priorities may undo a move-leader that it was given",
        names.join(", ")
    );
    let advice = remedies.next_upgrade_step();
    let fact = format!("the older build on {} ignores it", names.join(", "));
    let found = problem(Note, ProblemCode::LeaderPriority, text, &advice);
    Some(found.summary("--leader-priority is not fully in force", &[&fact], advice))
}

/// Returns a note for the first name in `--leader-priority` that belongs to no member, which is likely a typo.
pub(crate) fn find_unknown_name(status: &ClusterStatusResponse) -> Option<Problem> {
    let states = states_of(status);
    let mut known_names: Vec<_> = status.members.iter().map(|member| &member.name).collect();
    // The members that a failover has dropped are expected back.
    for state in &states {
        known_names.extend(state.failed_over_from.iter().map(|former| &former.name));
    }

    for state in &states {
        let Some(leadership) = &state.leadership else { continue };
        if let Some(name) = leadership.named.iter().find(|name| !known_names.contains(name)) {
            let text = format!("--leader-priority names {name:?}, which is not a member");
            let advice = "unless that member has yet to start, correct the flag";
            let found = problem(Note, ProblemCode::LeaderPriority, &text, advice);
            return Some(found.summary("--leader-priority names an unknown member", &[&text], advice));
        }
    }
    None
}
