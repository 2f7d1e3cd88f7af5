//! The problems of a standby, and the steps back to the first site after a failover. `quorum_loss` has the failover.
//!
//! A *standby* is a learner in a second site that is never promoted by itself. In a *failover* it is forced to go on
//! alone. The members that this drops are its *former* members, and those run in the *first site*.

use kuorum_base::command::{self, Command};
use kuorum_lifecycle::advice::{self, Survivor, label};
use kuorum_lifecycle::dir::Marker;
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, Problem};
use kuorum_state::cluster::{Feature, Member};

use crate::codes::{ProblemCode, problem};
use crate::quorum::voters;
use crate::remedies::{IN_FILE, Remedies, check_disk_advice, initial_cluster_entries};
use crate::state_json::state_of;

/// A standby across an ocean lags by half a second.
const LAG_MS_MAX: u64 = 10_000;
/// Backups count as growing for this long. A standby without a leader lists them every five seconds.
const GROWTH_MS_MAX: u64 = 30_000;

/// Returns the problems of one member as a present or former standby, without the member's name.
pub(crate) fn find(remedies: &Remedies<'_>, member: &MemberStatus, state: Option<&MemberState>) -> Vec<Problem> {
    let mut problems = Vec::new();
    // Without a quorum, the problem `no-quorum` has the lag, and no remedy here would work.
    if !remedies.commits_writes {
        return problems;
    }

    problems.extend(find_lag(member));
    if let Some(state) = state {
        problems.extend(find_failover(remedies, member, state));
        problems.extend(find_live_first_site(state));
        if state.standby.is_some() {
            problems.extend(find_ineffective_flag(remedies, member, state));
        }
    }
    problems
}

/// Returns a note if the cluster has a standby, and voters whose flags would bootstrap a new cluster on an empty disk.
/// Voters that return without their data can't know of a failover.
pub(crate) fn find_bootstrap_risk(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let has_standby = status.members.iter().any(|member| member.is_standby);
    if !has_standby || !remedies.commits_writes {
        return None;
    }

    let initial_members = voters(status).filter(|voter| state_of(voter).is_some_and(|state| state.may_bootstrap));
    let names = initial_members.map(|voter| voter.name.as_str()).collect::<Vec<_>>().join(", ");
    if names.is_empty() {
        return None;
    }

    let text = format!("if the first site loses its data, {names} may bootstrap a second cluster beside the standby");
    let advice = "set --initial-cluster-state=existing on those members; this note ends at their next start";
    let found = problem(Note, ProblemCode::MayBootstrap, &text, advice);
    Some(found.summary("voters could bootstrap a second cluster", &[&text], advice))
}

/// Returns the state of the survivor of a lost quorum, or `None` if the survivor is not a standby.
pub(crate) fn state_if_standby(status: &ClusterStatusResponse, survivor: &Survivor) -> Option<MemberState> {
    let member = status.members.iter().find(|member| member.id == survivor.member.0)?;
    state_of(member).filter(advice::is_standby)
}

/// Says that the first site is alive. Returns `None` unless the standby has recently seen that site's backups grow.
pub(crate) fn sign_of_life(state: &MemberState) -> Option<String> {
    let ago_ms = state.other_side_backed_up_ms?;
    if ago_ms > GROWTH_MS_MAX {
        return None;
    }

    let seconds = ago_ms.div_ceil(1_000);
    Some(format!("the first site is alive: its backups still grow, and had new writes {seconds} s ago"))
}

/// Returns a split brain if the first site still takes writes after a failover to this member.
fn find_live_first_site(state: &MemberState) -> Option<Problem> {
    if state.failed_over_from.is_empty() {
        return None;
    }

    let sign = sign_of_life(state)?;
    let text = format!("has taken over, but {sign}, so both sides take writes");
    let advice = "stop the former voters or their clients, or restore the network, which stops those voters; they keep \
        their data, and the warning backup-ahead says how to put their writes back";
    let fix = "stop the former voters or their clients; the voters keep their data";
    let found = problem(Critical, ProblemCode::SplitBrain, text, advice);
    Some(found.summary("split brain: both sites take writes", &[&sign], fix))
}

/// Returns a warning if the member is a standby that lags too far, or has never caught up.
fn find_lag(member: &MemberStatus) -> Option<Problem> {
    if !member.is_standby {
        return None;
    }

    let text = match member.standby_lag_ms {
        Some(lag_ms) if lag_ms >= LAG_MS_MAX => {
            format!("is a standby that lags by {} s: a failover may lose the writes of that time", lag_ms / 1_000)
        }
        None if member.report.as_ref().is_some_and(|report| report.uptime_ms >= LAG_MS_MAX) => {
            "is a standby that has not caught up yet, so it can't take over".to_owned()
        }
        Some(_) | None => return None,
    };
    let peer_urls = member.peer_urls.join(",");
    let fix = format!("if this lasts, check that the network to {peer_urls} is fast enough for the writes");
    let advice = format!("the standby may be catching up after a start; {fix}, and {}", check_disk_advice(member));
    let found = problem(Warning, ProblemCode::StandbyLag, &text, advice);
    Some(found.summary("the standby lags", &[&format!("the member {text}")], fix))
}

/// Returns a problem if a member's `--standby` has no effect because it is a voter, or only part of its effect because
/// the feature level is too low.
fn find_ineffective_flag(remedies: &Remedies<'_>, member: &MemberStatus, state: &MemberState) -> Option<Problem> {
    if !member.is_learner {
        // A failover makes the standby a voter. The note `failed-over` says what to do with the flag.
        if !state.failed_over_from.is_empty() {
            return None;
        }
        let advice = "if the member is to vote, remove that flag, and restart it; to make it a standby, stop it, run \
            `kuorum member rebuild` with its usual flags, and start it";
        let fact = "it runs with --standby, but that flag does not demote a voter, so writes may wait for it";
        let fix = "stop it, run `kuorum member rebuild` with its usual flags, and start it";
        let found = problem(Warning, ProblemCode::StandbyVotes, "runs with --standby, but is a voter", advice);
        return Some(found.summary("the standby is still a voter", &[fact], fix));
    }

    // Any member's level counts, because a standby that has just joined has not applied the level yet.
    let level = Feature::Standbys.level().0;
    if remedies.status.members.iter().any(|member| member.level >= level) {
        return None;
    }

    let text = format!(
        "stays a learner, but --standby is not fully in force below feature level {level}: the member counts against \
         --max-learners, --desired-members must list it, and after a failover the former voters may take writes"
    );
    let advice = remedies.next_upgrade_step();
    let found = problem(Note, ProblemCode::StandbyLevel, text, &advice);
    Some(found.summary("--standby is not fully in force", &[&format!("it needs feature level {level}")], advice))
}

/// Returns a note if the cluster has failed over to this member, with the remaining steps back to the first site.
fn find_failover(remedies: &Remedies<'_>, member: &MemberStatus, state: &MemberState) -> Option<Problem> {
    let former_members = members_to_bring_back(state);
    if former_members.is_empty() {
        return None;
    }

    let name = &member.name;
    let former_voters: Vec<_> = former_members.iter().filter(|former| !former.is_standby()).collect();
    let voter_names = former_voters.iter().map(|voter| label(voter)).collect::<Vec<_>>().join(", ");
    let voter_urls: Vec<_> = former_voters.iter().filter_map(|voter| voter.client_urls.first()).collect();

    let mut steps = rejoin_steps(remedies.status, member, &former_members);
    let show_status = remedies.command_at([member], Command::Status);
    steps.push(format!(
        "wait until {show_status} shows {voter_names} as followers or leader; it names any writes that only their \
         former data has"
    ));
    steps.push(format!("give the clients the endpoints of {voter_names} again"));
    let remove = Command::MemberRemove { id: member.id }.at(&voter_urls);
    steps.push(format!("run `{remove}`, which removes and stops {name}"));
    steps.push(rebuild_step(name, "--standby"));

    let mut text = format!("has taken over from {voter_names} as their standby");
    if voters(remedies.status).count() == 1 {
        text += ", and is the only voter";
    }

    let data_dir = state.paths.first()?.trim_end_matches('/');
    let marker_file = format!("{data_dir}/member/{}", Marker::FailedOver.name());
    let advice = format!(
        "if the cluster is to stay here, add voters, list {name} in any --desired-members, remove --standby, and \
         delete {marker_file}; otherwise, once the first site is reliable again, take these steps of \"Come back\" in \
         the manual without a pause, since two voters stop if either fails"
    );
    let fix = "bring the first site back once it is reliable again, or add voters here";
    let found = problem(Note, ProblemCode::FailedOver, &text, advice);
    let found = found.summary("the cluster has failed over to its standby", &[&format!("{name} {text}")], fix);
    let steps_title = "to come back to the first site, take the steps without a pause".to_owned();
    Some(Problem { steps, steps_title, ..found })
}

/// Returns the voters and then the standbys that a failover has dropped, each sorted by name. Plain learners and
/// members that never started are left out.
fn members_to_bring_back(state: &MemberState) -> Vec<&Member> {
    let mut members = Vec::new();
    for former in &state.failed_over_from {
        let is_plain_learner = former.is_learner && !former.is_standby();
        if former.has_started() && !is_plain_learner {
            members.push(former);
        }
    }
    members.sort_by_key(|former| (former.is_standby(), &former.name));
    members
}

/// Returns a step for each former member that has not joined the forced standby yet.
fn rejoin_steps(status: &ClusterStatusResponse, standby: &MemberStatus, former_members: &[&Member]) -> Vec<String> {
    let mut entries = Vec::new();
    for former in former_members {
        entries.extend(initial_cluster_entries(&former.name, &former.peer_urls));
    }
    entries.extend(initial_cluster_entries(&standby.name, &standby.peer_urls));
    let initial_cluster = command::flag("initial-cluster", &entries.join(","));
    let join_flags = format!("--auto-join {initial_cluster} --initial-cluster-state=existing");

    let mut steps = Vec::new();
    for former in former_members {
        let is_back = status.members.iter().any(|member| member.name == former.name);
        if !is_back {
            steps.push(rebuild_step(&former.name, &join_flags));
        }
    }
    steps
}

/// Words the step that rebuilds the member with this name, and starts it with these additional flags.
fn rebuild_step(name: &str, flags: &str) -> String {
    format!(
        "stop {name}; on its machine, run `kuorum member rebuild` with its usual flags and `{flags}`{IN_FILE}, which \
         sets its data aside; start it with the same flags"
    )
}
