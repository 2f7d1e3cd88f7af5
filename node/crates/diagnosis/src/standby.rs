//! The problems of a standby, and the steps back to the first site after a failover. `quorum_loss` has the failover.

use kuorum_base::command::{self, Command};
use kuorum_lifecycle::advice::label;
use kuorum_lifecycle::dir::Marker;
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{MemberStatus, Problem};
use kuorum_state::cluster::{Feature, Member};

use crate::codes::problem;
use crate::quorum::voters;
use crate::remedies::{IN_FILE, Remedies};
use crate::state_json::state_of;

/// A standby across an ocean lags by half a second.
const LAG_MS_MAX: u64 = 10_000;
/// Backups count as growing for this long. A standby without a leader lists them every five seconds.
const GROWTH_MS_MAX: u64 = 30_000;

/// The problems of one member, without its name.
pub(crate) fn problems(remedies: &Remedies<'_>, member: &MemberStatus, state: Option<&MemberState>) -> Vec<Problem> {
    // Without a quorum, the problem `no-quorum` has the lag, and no remedy here would work.
    if !remedies.commits {
        return Vec::new();
    }
    let mut all = Vec::from_iter(of_lag(member));
    if let Some(state) = state {
        all.extend(of_failover(remedies, member, state));
        all.extend(of_live_site(state));
        all.extend(state.standby.and_then(|_| of_flag(remedies, member, state)));
    }
    all
}

/// Voters that return without their data can't know of a failover.
pub(crate) fn of_initial_members(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    status.members.iter().find(|member| member.is_standby && remedies.commits)?;
    let initial_members = voters(status).filter(|voter| state_of(voter).is_some_and(|state| state.may_bootstrap));
    let names = Vec::from_iter(initial_members.map(|voter| voter.name.as_str())).join(", ");
    let text = format!("if the first site loses its data, {names} may found a second cluster beside the standby");
    let advice = "set --initial-cluster-state=existing on them; this note ends at their next start";
    (!names.is_empty()).then(|| problem(Note, "may-found", text, advice))
}

/// Says that the first site is alive, if its backups show that.
pub(crate) fn sign_of_life(state: &MemberState) -> Option<String> {
    let seconds = state.other_side_backed_up_ms.filter(|ago_ms| *ago_ms <= GROWTH_MS_MAX)?.div_ceil(1_000);
    Some(format!("the first site is alive: its backups still grow, and had new writes {seconds} s ago"))
}

fn of_live_site(state: &MemberState) -> Option<Problem> {
    let sign = sign_of_life(state).filter(|_| !state.failed_over_from.is_empty())?;
    let advice = "stop the former voters or their clients, or restore the network, which stops those voters; they keep \
        their data, and the warning backup-ahead says how to put their writes back";
    Some(problem(Critical, "split-brain", format!("has taken over, but {sign}, so both sides take writes"), advice))
}

fn of_lag(member: &MemberStatus) -> Option<Problem> {
    let text = match member.standby_lag_ms {
        _ if !member.is_standby => return None,
        Some(lag_ms @ LAG_MS_MAX..) => {
            format!("is a standby that lags by {} s: a failover may lose the writes of that time", lag_ms / 1_000)
        }
        None if member.report.as_ref()?.uptime_ms >= LAG_MS_MAX => {
            "is a standby that has not caught up yet, so it can't take over".to_owned()
        }
        Some(_) | None => return None,
    };
    let advice = format!(
        "it may be catching up after a start; if this lasts, check that the network to {} carries the writes, and {}",
        member.peer_urls.join(","),
        Remedies::check_disk(member)
    );
    Some(problem(Warning, "standby-lag", text, advice))
}

/// Says what `--standby` does not do on this member.
fn of_flag(remedies: &Remedies<'_>, member: &MemberStatus, state: &MemberState) -> Option<Problem> {
    if !member.is_learner {
        let advice = "if it is to vote, remove that flag, and restart it; to make it a standby, stop it, run `kuorum \
            member rebuild` with its usual flags, and start it";
        let voter = problem(Warning, "standby-votes", "runs with --standby, but is a voter", advice);
        return state.failed_over_from.is_empty().then_some(voter);
    }
    let level = Feature::Standbys.level().0;
    // A standby that has just joined has not applied the level yet.
    remedies.status.members.iter().all(|member| member.level < level).then(|| {
        let text = format!(
            "stays a learner, but --standby is not fully in force below feature level {level}: it counts against \
             --max-learners, --desired-members must list it, and after a failover the former voters may take writes"
        );
        let advice = format!("{} shows the next step", remedies.command(Command::UpgradeStatus));
        problem(Note, "standby-level", text, advice)
    })
}

/// Has only the steps that are left.
fn of_failover(remedies: &Remedies<'_>, member: &MemberStatus, state: &MemberState) -> Option<Problem> {
    let mut former = Vec::from_iter(state.failed_over_from.iter().filter(|former| former.has_started()));
    former.retain(|former| !former.is_learner || former.is_standby());
    former.sort_by_key(|former| (former.is_standby(), &former.name));
    if former.is_empty() {
        return None;
    }
    let (status, name) = (remedies.status, &member.name);
    let is_back = |former: &&&Member| status.members.iter().any(|now| now.name == former.name);
    let all = former.iter().map(|former| (&former.name, &former.peer_urls)).chain([(name, &member.peer_urls)]);
    let list = Vec::from_iter(all.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))));
    let joining =
        format!("--auto-join {} --initial-cluster-state=existing", command::flag("initial-cluster", &list.join(",")));
    let rebuild = |name: &str, flags: &str| {
        format!(
            "stop {name}; on its machine, run `kuorum member rebuild` with its usual flags and `{flags}`{IN_FILE}, \
             which sets its data aside; start it with the same flags"
        )
    };
    let absent = former.iter().filter(|former| !is_back(former));
    let mut steps = Vec::from_iter(absent.map(|former| rebuild(&former.name, &joining)));

    former.retain(|former| !former.is_standby());
    let names = Vec::from_iter(former.iter().map(|former| label(former))).join(", ");
    let urls = Vec::from_iter(former.iter().filter_map(|former| former.client_urls.first()));
    let ask = remedies.at([member], Command::Status);
    steps.push(format!(
        "wait until {ask} shows {names} as followers or leader; it names any writes that only their former data has"
    ));
    steps.push(format!("give the clients the endpoints of {names} again"));
    steps.push(format!("run `{}`, which ends {name}", Command::MemberRemove { id: member.id }.at(&urls)));
    steps.push(rebuild(name, "--standby"));

    let alone = if voters(status).count() == 1 { ", and is the only voter" } else { "" };
    let text = format!("has taken over from {names} as their standby{alone}");
    let file = format!("{}/member/{}", state.paths.first()?.trim_end_matches('/'), Marker::FailedOver.name());
    let advice = format!(
        "if the cluster is to stay here, add voters, list {name} in any --desired-members, remove --standby, and \
         delete {file}; otherwise, once the first site is reliable again, take these steps of \"Come back\" in \
         the manual without a pause, since two voters stop if either fails"
    );
    Some(Problem { steps, ..problem(Note, "failed-over", text, advice) })
}
