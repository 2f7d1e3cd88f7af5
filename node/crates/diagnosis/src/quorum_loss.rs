//! Words the problem `no-quorum`. [`advise`] decides what is to be done.

use kuorum_base::command::Command;
use kuorum_lifecycle::advice::{Advice, Survivor, advise};
use kuorum_lifecycle::member_state::{MemberState, Phase};
use kuorum_proto::kuorum::v1::Severity::Critical;
use kuorum_proto::kuorum::v1::{MemberStatus, Problem};

use crate::codes::problem;
use crate::quorum::voters;
use crate::remedies::Remedies;
use crate::states::state_of;

/// The bump keeps revisions from being used twice, and the mark makes watchers list again.
const FORCE_FLAGS: &str = "--force-new-cluster --bump-revision=1000000000 --mark-compacted";
const MOUNT: &str =
    "if a volume is only unmounted, stop its member, mount it, and start the member, which loses nothing";

pub(crate) fn describe(remedies: &Remedies<'_>) -> Problem {
    let status = remedies.status;
    let states = Vec::from_iter(status.members.iter().filter_map(state_of));
    let reached = voters(status).filter(|member| member.is_reachable).count();
    let all = voters(status).count();
    let mut text = match status.member_id {
        0 => "no member that answers has a quorum: requests fail".to_owned(),
        _ => format!("this member reaches {reached} of {all} voters, which is no quorum: its requests fail"),
    };
    let empty =
        Vec::from_iter(states.iter().filter(|state| state.phase == Phase::NoData).map(|state| state.name.as_str()));
    match empty[..] {
        [] => {}
        [name] => text += &format!("; {name} runs without data, so starting it does not help"),
        _ => text += &format!("; {} run without data, so starting them does not help", empty.join(", ")),
    }
    let advice = advise(&states);
    let steps = match &advice {
        Advice::Force(survivor) | Advice::BringBack { otherwise: survivor, .. } => steps(remedies, survivor, &states),
        Advice::HasQuorum(_) | Advice::Wait(_) | Advice::ChooseHistory(_) | Advice::Salvage(_) | Advice::Restore => {
            Vec::new()
        }
    };
    Problem { steps, ..problem(Critical, "no-quorum", text, advice_text(remedies, &advice)) }
}

fn advice_text(remedies: &Remedies<'_>, advice: &Advice) -> String {
    let status = remedies.status;
    let ask_all = remedies.at(voters(status), Command::Status);
    let untold =
        Vec::from_iter(voters(status).filter(|voter| voter.state_json.is_empty()).map(|voter| voter.name.clone()));
    match advice {
        Advice::HasQuorum(name) => {
            format!(
                "{name} has a leader with a quorum, so change no member; check the network, and ask all with {ask_all}"
            )
        }
        Advice::Wait(names) => format!(
            "wait for {}: a start or an election takes a moment; if this lasts, check the network between the peer \
             URLs, and the members' logs",
            names.join(", ")
        ),
        Advice::BringBack { absent, otherwise } => format!(
            "{}; only if that data is lost for good, {}",
            bring_back(remedies, absent, &format!("may have later writes than {}", otherwise.name)),
            continue_with(otherwise)
        ),
        Advice::Force(survivor) => format!("{MOUNT}; otherwise {}", continue_with(survivor)),
        Advice::ChooseHistory(survivors) => {
            let side = |survivor: &Survivor| format!("{} at revision {}", survivor.name, survivor.revision);
            format!(
                "the members have data of different histories: {}; keep all data directories, and follow \"Recover \
                 from two histories\" in the manual",
                Vec::from_iter(survivors.iter().map(side)).join(", and ")
            )
        }
        Advice::Salvage(_) | Advice::Restore if !untold.is_empty() => format!(
            "{}; only if that data is lost for good, follow \"Recover from quorum loss\" in the manual",
            bring_back(remedies, &untold, "may have the only intact data")
        ),
        Advice::Salvage(names) => format!(
            "no member that answers can start on its data; {MOUNT}; otherwise keep the data directories of {}, and \
             follow \"Salvage a damaged member\" in the manual",
            names.join(", ")
        ),
        Advice::Restore => format!(
            "no member that answers has data; name all members in --endpoints, and get back those that did not answer, \
             since one with data is newer than any backup; {MOUNT}; only if all data is lost, follow \"Restore the \
             cluster from backups\" in the manual"
        ),
    }
}

/// The advice for voters whose data is unknown. One that is reachable runs a build that does not tell its state.
fn bring_back(remedies: &Remedies<'_>, absent: &[String], claim: &str) -> String {
    let status = remedies.status;
    let is_down =
        |voter: &&MemberStatus| absent.contains(&voter.name) && !voter.is_reachable && voter.state_json.is_empty();
    let start = match Vec::from_iter(voters(status).filter(is_down).map(|voter| voter.name.as_str())).join(", ") {
        down if down.is_empty() => String::new(),
        down => format!("start {down}, or restore the network; "),
    };
    format!(
        "{start}{} told no last index, and {claim}, or serve behind a partition, so change no member \
        before {} has asked them all",
        absent.join(", "),
        remedies.at(voters(status), Command::Status)
    )
}

fn continue_with(Survivor { name, last_term, last_index, .. }: &Survivor) -> String {
    format!(
        "continue with {name}, the best survivor (term {last_term}, last index {last_index}), which loses the writes \
         that it lacks: take these steps of \"Recover from quorum loss\" in the manual"
    )
}

fn steps(remedies: &Remedies<'_>, survivor: &Survivor, states: &[MemberState]) -> Vec<String> {
    let name = &survivor.name;
    let members = &remedies.status.members;
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.id == survivor.member.0);
    let holders = states.iter().filter(|state| state.phase != Phase::NoData).map(|state| state.name.as_str());
    let copy = |path: &String| {
        Command::CopyDir { from: path, to: &format!("{}.before-force", path.trim_end_matches('/')) }.to_string()
    };
    let paths = states.iter().filter(|state| state.name == *name).flat_map(|state| &state.paths);
    let mut steps = vec![
        format!("stop {}, and delete no member's data", Vec::from_iter(holders).join(", ")),
        format!(
            "keep a copy of the data of {name}; on its machine: `{}`",
            Vec::from_iter(paths.map(copy)).join(" && ")
        ),
    ];
    steps.extend(survivor.corrupt.iter().map(|corrupt| {
        format!("save the corrupt data of {corrupt}, which may have later writes: see \"Salvage a damaged member\"")
    }));
    steps.push(format!("start {name} once with its usual flags and `{FORCE_FLAGS}`"));
    steps.push(format!(
        "when {} shows it as the leader, remove these three flags again",
        remedies.at(own.iter().copied(), Command::Status)
    ));
    steps.extend(others.iter().map(|other| {
        let add = Command::MemberAdd { name: &other.name, peer_urls: &other.peer_urls, is_learner: other.is_learner };
        let is_empty = state_of(other).is_some_and(|state| state.phase == Phase::NoData);
        let first = if is_empty { "" } else { "move its data directory and any --wal-dir aside, and keep them; " };
        format!(
            "add {}: {first}with --auto-join it joins by itself once it runs; otherwise run {}, and \
            start it with the settings that this prints",
            other.name,
            remedies.at(own.iter().copied(), add)
        )
    }));
    steps
}
