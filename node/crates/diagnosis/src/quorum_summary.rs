//! The summary of the problem `no-quorum`. The module `quorum_loss` has its full advice, and defines the terms.
//!
//! The fix is always the way that loses no write. The recovery that may lose some is the *last resort*.

use kuorum_lifecycle::advice::{Advice, Comparison, Survivor};
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus};

use crate::quorum::voters;
use crate::remedies::and_peer_certificates;
use crate::states::first_sentence;
use crate::{pods, standby};

pub const NO_QUORUM_HEADLINE: &str = "the cluster has no quorum, and requests fail";
const MOUNT: &str = "if a data volume is only unmounted, stop its member, mount it, and start the member";

/// Says which voters are missing from the quorum, and why.
pub(crate) fn missing_voters_fact(status: &ClusterStatusResponse, states: &[MemberState]) -> String {
    let in_phase = |phase| Vec::from_iter(states.iter().filter(|state| state.phase == phase).map(|state| &*state.name));
    let kinds = [
        ("no answer from", voter_names(status, is_silent)),
        ("etcd still runs on", voter_names(status, |voter| voter.runs_etcd)),
        ("running without data:", in_phase(Phase::NoData)),
        ("corrupt data on", in_phase(Phase::Corrupt)),
        ("dropped from the cluster:", in_phase(Phase::Excluded)),
        ("still starting:", in_phase(Phase::Starting)),
    ];

    let voter_count = voters(status).count();
    let mut fact = format!("a quorum needs {} of {voter_count} voters", voter_count / 2 + 1);
    for (kind, names) in kinds {
        if !names.is_empty() {
            fact += &format!("; {kind} {}", names.join(", "));
        }
    }
    fact
}

fn is_silent(voter: &MemberStatus) -> bool {
    !voter.is_reachable && !voter.runs_etcd && voter.state_json.is_empty()
}

fn voter_names(status: &ClusterStatusResponse, is_chosen: impl Fn(&MemberStatus) -> bool) -> Vec<&str> {
    voters(status).filter(|voter| is_chosen(voter)).map(|voter| voter.name.as_str()).collect()
}

/// Returns the headline and the facts.
pub(crate) fn situation(
    status: &ClusterStatusResponse,
    advice: &Advice,
    states: &[MemberState],
) -> (&'static str, [String; 2]) {
    let deciding_fact = deciding_fact(status, advice, states);
    // If every voter has answered without data, the reason why they wait is all that matters.
    if *advice == Advice::Restore && !states.is_empty() && !voters(status).any(|voter| voter.state_json.is_empty()) {
        return ("no member at these endpoints has data, and requests fail", [deciding_fact, String::new()]);
    }
    (NO_QUORUM_HEADLINE, [missing_voters_fact(status, states), deciding_fact])
}

/// Returns the fact that the choice of the next step depends on, or an empty text if there is none.
fn deciding_fact(status: &ClusterStatusResponse, advice: &Advice, states: &[MemberState]) -> String {
    match advice {
        Advice::HasQuorum(name) => format!("{name} still has a leader with a quorum"),
        Advice::Moved(_) => "the members run at other peer URLs than the member list has".to_owned(),
        Advice::ChooseHistory(_) => "the members have data of different histories".to_owned(),
        Advice::Force(survivor) | Advice::BringBack { otherwise: survivor, .. } => {
            let standby = standby::state_if_standby(status, survivor);
            standby.and_then(|state| standby::sign_of_life(&state)).unwrap_or_default()
        }
        Advice::Wait(_) | Advice::Salvage(_) | Advice::Restore => {
            let waits = states.iter().find_map(|state| Some((&state.name, state.wait_report.as_ref()?)));
            waits.map(|(name, wait)| format!("{name}: {}", wait.reason)).unwrap_or_default()
        }
    }
}

/// Returns the step that completes a migration, or `None` if no voter still runs etcd.
pub(crate) fn migration_fix(status: &ClusterStatusResponse) -> Option<String> {
    let running_etcd = voter_names(status, |voter| voter.runs_etcd);
    if running_etcd.is_empty() {
        return None;
    }
    Some(format!("stop etcd on {}, and start Kuorum there with the same flags", running_etcd.join(", ")))
}

/// Returns the next step, which loses no write.
pub(crate) fn fix(status: &ClusterStatusResponse, advice: &Advice, states: &[MemberState]) -> String {
    let silent = voter_names(status, is_silent);
    match advice {
        Advice::HasQuorum(name) => format!("check the network to {name}, and change no member"),
        Advice::Wait(_) => {
            let certificates = and_peer_certificates(status);
            format!("wait for the election; if this lasts, check the network between the peer URLs{certificates}")
        }
        Advice::Moved(_) => "if you can, start the members at their listed addresses again".to_owned(),
        Advice::ChooseHistory(_) => {
            "keep all data directories, and follow \"Recover from two histories\" in the manual".to_owned()
        }
        Advice::BringBack { .. } if states.iter().any(MemberState::only_reports_failure) => {
            pods::CORRECT_VALUE.to_owned()
        }
        Advice::BringBack { absent, .. } if silent.is_empty() => {
            format!("change no member yet, and wait for {}", absent.join(", "))
        }
        Advice::BringBack { .. } | Advice::Salvage(_) | Advice::Restore if !silent.is_empty() => {
            let start = format!("start {}, or restore the network", silent.join(", "));
            pods::unreachable_fix(silent[0], states).unwrap_or(start)
        }
        Advice::Restore => {
            let wait = states.iter().find_map(|state| state.wait_report.as_ref());
            wait.map_or(MOUNT, |wait| first_sentence(&wait.remedy)).to_owned()
        }
        Advice::Force(survivor) if pods::survivor_pod(survivor, states).is_some() => {
            "if a pod has got the wrong volume, give it its own".to_owned()
        }
        Advice::Salvage(_) => format!("{MOUNT}; otherwise follow \"Salvage a damaged member\" in the manual"),
        Advice::Force(_) | Advice::BringBack { .. } => MOUNT.to_owned(),
    }
}

/// Says when to take the numbered steps, and what they lose. Returns an empty text for advice without steps.
pub(crate) fn last_resort(status: &ClusterStatusResponse, advice: &Advice, states: &[MemberState]) -> String {
    let (condition, survivor) = match advice {
        Advice::Moved(Survivor { name, .. }) => {
            return format!(
                "to keep the new addresses, put them into the flags, and continue with {name}; no write is lost"
            );
        }
        Advice::BringBack { absent, otherwise } => {
            let verb = if absent.len() == 1 { "is" } else { "are" };
            (format!("only if {} {verb} lost for good, and not just cut off", absent.join(", ")), otherwise)
        }
        Advice::Force(survivor) => ("only if the other members' data is lost".to_owned(), survivor),
        Advice::HasQuorum(_) | Advice::Wait(_) | Advice::ChooseHistory(_) | Advice::Salvage(_) | Advice::Restore => {
            return String::new();
        }
    };

    let Survivor { name, revision, backups, .. } = survivor;
    let is_standby = standby::state_if_standby(status, survivor).is_some();
    let is_always_forced = is_standby || pods::survivor_pod(survivor, states).is_some();
    let remark = match backups {
        Comparison::Ahead(end) if !is_always_forced => {
            return format!(
                "{condition}, restore the backups, which may lose the writes after revision {}",
                end.revision
            );
        }
        Comparison::Ahead(end) => format!("; the backups have those up to revision {}", end.revision),
        Comparison::Unknown => "; the backups are not listed yet, and may have some".to_owned(),
        Comparison::EmptyTarget => "; first check that the backup target is mounted, since it is empty".to_owned(),
        Comparison::NoBackups | Comparison::NotAhead => String::new(),
    };
    let action = if is_standby { "fail over to" } else { "continue with" };
    format!("{condition}, {action} {name}, which may lose the writes after revision {revision}{remark}")
}
