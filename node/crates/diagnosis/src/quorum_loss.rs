//! Words the problem `no-quorum`. [`advise`] decides what is to be done, and [`recovery_steps`] words the steps.
//!
//! The *survivor* is the member with the most recent Raft log among those that answered. To *force* it is to start it
//! with `--force-new-cluster`, which drops all other members.

use kuorum_base::clock::date;
use kuorum_base::command::Command;
use kuorum_lifecycle::advice::{Advice, Comparison, Survivor, advise};
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_proto::kuorum::v1::Severity::Critical;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem};

use crate::codes::{ProblemCode, problem};
use crate::quorum::voters;
use crate::quorum_summary::{self, NO_QUORUM_HEADLINE};
use crate::remedies::{NOT_IN_BACKUPS, Remedies};
use crate::state_json::states_of;
use crate::states::first_sentence;
use crate::{pods, recovery_steps, standby};

const EMPTY_TARGET: &str =
    " (the backup target has no backups of this cluster: if it had some, mount or repair it first, and ask again)";
/// The advice for an unmounted volume. Its first word is left out: "if" opens an advice, and "If" a later sentence.
const MOUNT: &str = "a volume is only unmounted, stop its member, mount it, and start the member. That loses nothing";

/// Returns the problem `no-quorum`, with the advice and the steps that lose the fewest writes.
pub(crate) fn describe(remedies: &Remedies<'_>) -> Problem {
    let states = states_of(remedies.status);
    let mut text = situation_text(remedies.status, &states);
    let missing_voters = quorum_summary::missing_voters_fact(remedies.status, &states);
    if let Some(fix) = quorum_summary::migration_fix(remedies.status) {
        let advice = format!("{fix}; force no member, since etcd may still serve, and have later writes");
        let found = problem(Critical, ProblemCode::NoQuorum, text, advice);
        return found.summary(NO_QUORUM_HEADLINE, &[&missing_voters], fix);
    }
    if let Some(advice) = blocked_restore_advice(&states) {
        let facts = [missing_voters.as_str(), "a restore waits, because an old member still runs"];
        let found = problem(Critical, ProblemCode::NoQuorum, text, &advice);
        return found.summary(NO_QUORUM_HEADLINE, &facts, first_sentence(&advice));
    }

    let advice = advise(&states);
    // The problem of a member that can't start is folded into this one, so its reason must be among the facts.
    let start_failure = pods::start_failure_fact(&states);
    // No member offers any data, so only a start can end the outage.
    if matches!(advice, Advice::Restore | Advice::Wait(_))
        && states.iter().all(|state| state.data.is_none())
        && let Some(failure) = &start_failure
    {
        let found = problem(Critical, ProblemCode::NoQuorum, format!("{text}; {failure}"), pods::CORRECT_VALUE);
        return found.summary(NO_QUORUM_HEADLINE, &[failure], pods::CORRECT_VALUE);
    }
    if matches!(advice, Advice::Moved(_)) {
        text += &format!("; the members can't find each other, since {}", stale_urls_text(&states));
    }

    let mut steps = Vec::new();
    if let Advice::Force(survivor) | Advice::Moved(survivor) | Advice::BringBack { otherwise: survivor, .. } = &advice {
        if is_forced_member_missing(&states) {
            let advice = format!(
                "force none of these members. Another member was already forced, as in a failover, and may have later \
                 writes than {}. Run `kuorum status` with that member's endpoint. Only if its data is lost too, follow \
                 \"Recover from quorum loss\" or \"Undo a failover\" in the manual",
                survivor.name
            );
            let facts = [missing_voters.as_str(), "another member was already forced, and may have later writes"];
            let fix = "force none of these members; run `kuorum status` with the forced member's endpoint";
            return problem(Critical, ProblemCode::NoQuorum, text, advice).summary(NO_QUORUM_HEADLINE, &facts, fix);
        }
        steps = recovery_steps::describe(remedies, survivor, &states);
    }

    let (headline, [first_fact, second_fact]) = quorum_summary::situation(remedies.status, &advice, &states);
    let first_fact = start_failure.unwrap_or(first_fact);
    let fix = quorum_summary::fix(remedies.status, &advice, &states);
    let steps_title = quorum_summary::last_resort(remedies.status, &advice, &states);

    let advice = failover_advice(remedies, &advice)
        .or_else(|| pods::quorum_advice(&advice, &states))
        .unwrap_or_else(|| machine_advice(remedies, &advice));
    let found = problem(Critical, ProblemCode::NoQuorum, text, advice);
    Problem { steps, steps_title, ..found.summary(headline, &[&first_fact, &second_fact], fix) }
}

/// Says how many voters are reachable, and names the members that run without data.
fn situation_text(status: &ClusterStatusResponse, states: &[MemberState]) -> String {
    let mut text = if status.member_id == 0 {
        "no member that answers has a quorum: requests fail".to_owned()
    } else {
        let reachable_count = voters(status).filter(|voter| voter.is_reachable).count();
        let voter_count = voters(status).count();
        format!("this member reaches {reachable_count} of {voter_count} voters, which is no quorum: its requests fail")
    };

    let without_data = states.iter().filter(|state| state.phase == Phase::NoData);
    let names: Vec<_> = without_data.map(|state| state.name.as_str()).collect();
    match names[..] {
        [] => {}
        [name] => text += &format!("; {name} runs without data, so starting it does not help"),
        _ => text += &format!("; {} run without data, so starting them does not help", names.join(", ")),
    }
    text
}

/// Names the listed peer URLs of the members that have moved.
fn stale_urls_text(states: &[MemberState]) -> String {
    let mut entries = Vec::new();
    for state in states {
        if let Some(mismatch) = &state.peer_url_mismatch {
            entries.push(format!("{} at {}", state.name, mismatch.listed.join(",")));
        }
    }
    format!("the member list still has {}", entries.join(", "))
}

/// Advises to stop the old members for which a restore waits. Returns `None` if no restore waits. It also does so in
/// pods, which keep `--restore-from` long after their restore.
fn blocked_restore_advice(states: &[MemberState]) -> Option<String> {
    let mut restoring = Vec::new();
    let mut old = Vec::new();
    for state in states {
        if state.is_restore_blocked && state.phase == Phase::NoData && state.pod.is_none() {
            restoring.push(state.name.as_str());
        } else if state.phase == Phase::NoLeader {
            old.push(state.name.as_str());
        }
    }
    if restoring.is_empty() {
        return None;
    }

    let restoring = restoring.join(", ");
    let old = match old[..] {
        [] => format!("the old member that the log of {restoring} names"),
        [name] => format!("the old member {name}"),
        _ => format!("the old members {}", old.join(", ")),
    };
    Some(format!(
        "to restore, stop {old}. The restore on {restoring} then continues by itself. Move the old data away, keep it, \
         and start all members with the same flags for the restore. If --restore-from is only left from an earlier \
         restore, remove it from {restoring} first, restart there, and ask for the status again"
    ))
}

/// Returns true if a member knows that a forced start has dropped it, but no member of the forced cluster has answered.
fn is_forced_member_missing(states: &[MemberState]) -> bool {
    for state in states {
        let is_dropped = state.wait_report.as_ref().is_some_and(|wait| wait.is_dropped);
        if is_dropped && let Some(dropped) = &state.data {
            // A member of the forced cluster lists the dropped member as removed.
            let mut summaries = states.iter().filter_map(|other| other.data.as_ref());
            if !summaries.any(|data| data.history.removed.contains(&dropped.member)) {
                return true;
            }
        }
    }
    false
}

/// Advises a failover, and says which writes it would lose. Returns `None` unless the survivor is a standby.
fn failover_advice(remedies: &Remedies<'_>, advice: &Advice) -> Option<String> {
    let (mut lossless_way, survivor) = match advice {
        Advice::Force(survivor) => (format!("if {MOUNT}"), survivor),
        Advice::BringBack { absent, otherwise } => {
            let start_absent = format!(
                "if you can, start {} or restore the network. That loses nothing. The voters may still serve behind a \
                 partition",
                absent.join(", ")
            );
            (start_absent, otherwise)
        }
        Advice::Moved(_)
        | Advice::HasQuorum(_)
        | Advice::Wait(_)
        | Advice::ChooseHistory(_)
        | Advice::Salvage(_)
        | Advice::Restore => return None,
    };

    let state = standby::state_if_standby(remedies.status, survivor)?;
    if let Some(sign) = standby::sign_of_life(&state) {
        lossless_way = format!("{sign}. Restore the network if you can. That loses nothing");
    }

    let Survivor { name, revision, backups, .. } = survivor;
    let progress = state.standby?;
    let loss = match (progress.current_at_ms, progress.lag_ms) {
        (Some(at_ms), Some(lag_ms)) => format!(
            "it has revision {revision}, and every write that was acknowledged before {}, by its clock {} s ago. \
             Later writes may be lost",
            date::exact(at_ms),
            lag_ms.div_ceil(1_000)
        ),
        _ => format!("it has never caught up, so all writes after revision {revision} may be lost"),
    };
    let remark = match backups {
        Comparison::Ahead(end) => &format!(
            " (the backups have some of those writes, up to revision {}; after the failover, the warning backup-ahead \
             says how to put them back)",
            end.revision
        ),
        Comparison::NoBackups => "",
        Comparison::NotAhead => NOT_IN_BACKUPS,
        Comparison::Unknown => " (the backups may have some of those writes, but are not listed yet)",
        Comparison::EmptyTarget => EMPTY_TARGET,
    };
    Some(format!(
        "{lossless_way}. Otherwise fail over to the standby {name}: {loss}{remark}. To fail over, take these steps of \
         \"Fail over\" in the manual"
    ))
}

/// Words the advice for members that run on machines, and not in pods.
fn machine_advice(remedies: &Remedies<'_>, advice: &Advice) -> String {
    let status = remedies.status;
    let without_state = voters(status).filter(|voter| voter.state_json.is_empty());
    let unknown_voters: Vec<_> = without_state.map(|voter| voter.name.clone()).collect();

    match advice {
        Advice::HasQuorum(name) => format!(
            "change no member, since {name} has a leader with a quorum. Check the network, and ask all members with {}",
            remedies.command_at(voters(status), Command::Status)
        ),
        Advice::Wait(names) => format!(
            "wait for {}: a start or an election takes a few seconds. If this lasts, check the network between the \
             peer URLs, and the members' logs",
            names.join(", ")
        ),
        Advice::Moved(Survivor { name, .. }) => format!(
            "if you can, start the members at their listed addresses again. Otherwise continue with {name}, which has \
             every acknowledged write. Give each member its new address in its usual flags, and take these steps of \
             \"Move a whole cluster\" in the manual"
        ),
        Advice::BringBack { absent, otherwise } => {
            let reason = format!("may have later writes than {}", otherwise.name);
            bring_back_advice(remedies, absent, &reason, &survivor_advice(otherwise))
        }
        Advice::Force(survivor) => format!("if {MOUNT}. Otherwise {}", survivor_advice(survivor)),
        Advice::ChooseHistory(survivors) => {
            let sides: Vec<_> =
                survivors.iter().map(|side| format!("{} at revision {}", side.name, side.revision)).collect();
            format!(
                "keep all data directories. The members have data of different histories: {}. Follow \"Recover \
                 from two histories\" in the manual",
                sides.join(", and ")
            )
        }
        Advice::Salvage(_) | Advice::Restore if !unknown_voters.is_empty() => {
            let last_resort = "follow \"Recover from quorum loss\" in the manual";
            bring_back_advice(remedies, &unknown_voters, "may have the only intact data", last_resort)
        }
        Advice::Salvage(names) => format!(
            "if {MOUNT}. Otherwise keep the data directories of {}, since no member that answers can start on its \
             data. Then follow \"Salvage a damaged member\" in the manual",
            names.join(", ")
        ),
        Advice::Restore => format!(
            "name all members in --endpoints, and start those that did not answer. No member that answers has data, \
             but any data on the others is newer than the backups. If {MOUNT}. Only if all data is lost, follow \
             \"Restore a cluster\" in the manual"
        ),
    }
}

/// Advises to get back the voters named in `absent`, whose data is unknown. `reason` says what they may have, and
/// `last_resort` what to do if their data is lost.
fn bring_back_advice(remedies: &Remedies<'_>, absent: &[String], reason: &str, last_resort: &str) -> String {
    let status = remedies.status;

    // A voter that is reachable needs no start. It runs a build that does not report its state.
    let mut down = Vec::new();
    for voter in voters(status) {
        if absent.contains(&voter.name) && !voter.is_reachable && voter.state_json.is_empty() {
            down.push(voter.name.as_str());
        }
    }
    let first_step = if down.is_empty() {
        "change no member yet".to_owned()
    } else {
        format!("start {}, or restore the network", down.join(", "))
    };

    // The operator may have named only one endpoint. Members behind a partition answer only if they are named too.
    let ask_all = remedies.command_at(voters(status), Command::Status);
    let names = absent.join(", ");
    format!(
        "{first_step}. {names} {reason}, or may still serve behind a partition. Before you change any member, ask all \
         members with {ask_all}. Only if the data of {names} is lost for good, {last_resort}"
    )
}

/// Advises to go on with the survivor alone, or to restore the backups if those have later writes.
fn survivor_advice(Survivor { name, last_term, last_index, revision, backups, .. }: &Survivor) -> String {
    let survivor = format!("{name}, the best survivor (term {last_term}, last index {last_index})");
    let remark = match backups {
        Comparison::Ahead(end) => {
            return format!(
                "restore the backups, which loses least. They reach revision {}, and have writes that {survivor}, \
                 does not have at revision {revision}. To restore the backups, take these steps",
                end.revision
            );
        }
        Comparison::NoBackups => "",
        Comparison::NotAhead => NOT_IN_BACKUPS,
        Comparison::Unknown => {
            " (the backups may have some of those writes, but are not listed yet: ask again, or check their target)"
        }
        Comparison::EmptyTarget => EMPTY_TARGET,
    };
    format!(
        "continue with {survivor}. That loses any writes that {name} does not have{remark}. To continue with {name}, \
         take these steps of \"Recover from quorum loss\" in the manual"
    )
}
