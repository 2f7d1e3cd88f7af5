//! The advice for members in the pods of a StatefulSet. It needs no shell in the image, and deletes no volume.
//!
//! A lost quorum has one procedure here: the best survivor is forced, even if the backups have later writes. A restore
//! would need empty volumes, and `backup-ahead` puts those writes back.

use kuorum_base::command::{Command, PodName};
use kuorum_lifecycle::advice::{self, Advice, Comparison, Survivor, label};
use kuorum_member::member_state::{MemberState, Phase, StartFailure};
use kuorum_member::pod::{Pod, are_siblings};
use kuorum_proto::kuorum::v1::Problem;
use kuorum_proto::kuorum::v1::Severity::Warning;

use crate::codes::{ProblemCode, problem};
use crate::remedies::NOT_IN_BACKUPS;

const GUIDE: &str = "\"Run with Helm\"";
pub(crate) const TWO_HISTORIES: &str = "stop the clients, decide which side is right, and follow \"Two histories\" in \
    \"Run with Helm\", which keeps the data of both";

pub(crate) const CORRECT_VALUE: &str = "remove that cause; for a wrong value, see \"Correct a bad value\" in \"Run with \
    Helm\"";

/// Returns the problem of a pod whose member can't start.
pub(crate) fn describe_start_failure(failure: &StartFailure) -> Problem {
    let retry = if failure.is_final { "" } else { "; the member tries again by itself" };
    let text = format!("can't start: {}", failure.reason);
    let found = problem(Warning, ProblemCode::MemberWaiting, text, format!("{CORRECT_VALUE}{retry}"));
    found.summary("the start fails", &[&failure.reason], CORRECT_VALUE)
}

/// Names the first of these members that can't start, and its reason.
pub(crate) fn start_failure_fact(states: &[MemberState]) -> Option<String> {
    states
        .iter()
        .find_map(|state| Some(format!("{} can't start: {}", state.name, state.start_failure.as_ref()?.reason)))
}

/// Returns the state and the pod of the survivor of a lost quorum, or `None` if it does not run in a pod.
pub(crate) fn survivor_pod<'a>(survivor: &Survivor, states: &'a [MemberState]) -> Option<(&'a MemberState, &'a Pod)> {
    let state = states.iter().find(|state| state.name == survivor.name)?;
    Some((state, state.pod.as_ref()?))
}

/// Words the advice for a lost quorum. Returns `None` if the members do not run in pods, or if the advice for machines
/// holds for pods too.
pub(crate) fn quorum_advice(advice: &Advice, states: &[MemberState]) -> Option<String> {
    match advice {
        Advice::Force(survivor) if survivor_pod(survivor, states).is_some() => Some(format!(
            "if a pod has got the wrong volume, give it its own. That loses nothing. Otherwise {}",
            survivor_advice(survivor)
        )),
        Advice::BringBack { absent, otherwise: survivor } => {
            let (_, pod) = survivor_pod(survivor, states)?;
            let absent_pod = absent.iter().find(|name| are_siblings(name, &survivor.name))?;
            let describe = Command::DescribePod(pod.named(absent_pod));
            Some(format!(
                "first get {} back. That loses nothing. They may have later writes than {}, or serve behind a \
                 partition. `{describe}` says why that pod is down. After a scale-down, set replicas back. Only if \
                 their volumes are lost for good, {}",
                absent.join(", "),
                survivor.name,
                survivor_advice(survivor)
            ))
        }
        Advice::Restore if states.iter().any(|state| state.pod.is_some()) => Some(format!(
            "no member that answers has data. In a new cluster, fix what the pods wait for. Otherwise start all pods, \
             with the replicas that the cluster last had, since their volumes are newer than any backup (a volume that \
             a scale-down left behind is not). Only if all volumes are lost, follow \"Restore the chart's backups\" in \
             {GUIDE}"
        )),
        Advice::Force(_)
        | Advice::Moved(_)
        | Advice::HasQuorum(_)
        | Advice::Wait(_)
        | Advice::ChooseHistory(_)
        | Advice::Salvage(_)
        | Advice::Restore => None,
    }
}

/// Advises to go on with the survivor alone, and says whether the backups have the writes that this loses.
fn survivor_advice(Survivor { name, revision, backups, .. }: &Survivor) -> String {
    let remark = match backups {
        Comparison::Ahead(end) => format!(
            " (the backups have some of those writes, up to revision {}; afterwards, the warning backup-ahead says how \
             to put them back)",
            end.revision
        ),
        Comparison::NotAhead => NOT_IN_BACKUPS.to_owned(),
        Comparison::Unknown | Comparison::EmptyTarget => {
            " (the backups may have some of those writes; afterwards, the warning backup-ahead says so)".to_owned()
        }
        Comparison::NoBackups => String::new(),
    };
    format!(
        "continue with {name}, the best survivor (revision {revision}). That loses any writes that {name} does not \
         have{remark}. To continue with {name}, take these steps of \"Recover from a lost quorum\" in {GUIDE}"
    )
}

/// Returns the steps that force the survivor, and let the other pods join it. `own` and `pod` are the survivor's.
pub(crate) fn quorum_steps(own: &MemberState, pod: &Pod, states: &[MemberState]) -> Vec<String> {
    let name = &own.name;
    let mut steps = vec![format!(
        "run `{}`; {name} keeps all its keys, and the clients' watches end with \"compacted\"",
        pod.named(name).exec(Command::MemberForceNewCluster)
    )];
    // The forced standby prints the way back itself.
    if advice::is_standby(own) {
        return steps;
    }

    // A pod without usable data joins by itself. One with data needs a rebuild.
    for other in states {
        let has_data = !matches!(other.phase, Phase::NoData | Phase::Corrupt);
        if has_data
            && other.name != *name
            && let Some(other_pod) = &other.pod
        {
            steps.push(rejoin_step(other_pod.named(&other.name)));
        }
    }

    let mut absent = Vec::new();
    if let Some(data) = &own.data {
        for member in &data.members {
            let has_answered = states.iter().any(|state| state.is_of(member));
            if !has_answered {
                absent.push(label(member));
            }
        }
    }
    if !absent.is_empty() {
        steps.push(format!(
            "get the pods of {} to start; for one whose volume is gone, see \"Replace a lost volume\" in {GUIDE}",
            absent.join(", ")
        ));
    }

    steps.push(format!(
        "pods without data join by themselves; run `{}` until it shows all as followers, or says what is left to do",
        pod.named(name).exec(Command::Status)
    ));
    steps
}

/// Says what to do about a pod that a forced start has dropped, or whose history conflicts with that of a peer. Returns
/// `None` for any other member.
pub(crate) fn conflict_advice(state: &MemberState) -> Option<String> {
    let pod = state.pod.as_ref()?.named(&state.name);
    if state.wait_report.as_ref()?.is_dropped {
        return Some(format!(
            "{}; but if this side is the right one, see \"Two histories\" in \"Run with Helm\"",
            rejoin_step(pod)
        ));
    }
    if state.is_in_conflict() {
        return Some(TWO_HISTORIES.to_owned());
    }
    None
}

/// Words the step for a pod whose member a forced start has dropped.
fn rejoin_step(pod: PodName<'_>) -> String {
    format!(
        "run `{}`; {} sets its data aside, and joins the forced member",
        pod.exec(Command::MemberRebuild { flags: &[] }),
        pod.name
    )
}

/// Says what to do about a member that does not answer. Returns `None` unless it runs in a pod, which the state of
/// another member of its StatefulSet shows.
pub(crate) fn unreachable_advice(name: &str, states: &[MemberState]) -> Option<String> {
    let pod = sibling_pod(name, states)?;
    Some(format!(
        "after a scale-down, wait: the leader removes it within two minutes; otherwise see `{}` and `{}`; if its \
         volume is gone, see \"Replace a lost volume\" in {GUIDE}",
        Command::DescribePod(pod.named(name)),
        Command::PodLogs(pod.named(name))
    ))
}

/// Returns the next step for a member that does not answer, or `None` unless it runs in a pod.
pub(crate) fn unreachable_fix(name: &str, states: &[MemberState]) -> Option<String> {
    let describe = Command::DescribePod(sibling_pod(name, states)?.named(name));
    Some(format!("see why the pod is down with `{describe}`"))
}

/// Returns the pod of any member of the StatefulSet to which this name belongs.
fn sibling_pod<'a>(name: &str, states: &'a [MemberState]) -> Option<&'a Pod> {
    let mut siblings = states.iter().filter(|state| are_siblings(&state.name, name));
    siblings.find_map(|state| state.pod.as_ref())
}

/// Says how to inspect the data that a pod has set aside at this path.
pub(crate) fn set_aside_advice(pod: PodName<'_>, path: &str) -> String {
    // A file in /tmp disappears with the pod.
    let file = "/tmp/set-aside.db";
    format!(
        "`{}` turns the copy into a snapshot, and `{}` lists the keys that differ; see \"Data that was set aside\" in \
         \"Run with Helm\"",
        pod.exec(Command::Salvage { file, data_dir: path, wal_dir: None }),
        pod.exec(Command::KeysDiff { from: file })
    )
}
