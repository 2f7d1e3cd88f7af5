//! The advice for members in the pods of a StatefulSet. It needs no shell in the image, and deletes no volume.
//!
//! A lost quorum has one procedure here: the best survivor is forced, even if the backups have later writes. A restore
//! would need empty volumes, and `backup-ahead` puts those writes back.

use kuorum_base::command::{Command, PodName};
use kuorum_lifecycle::advice::{self, Advice, Comparison, Survivor, label};
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_member::pod::{Pod, are_siblings};

const GUIDE: &str = "\"Run with Helm\"";
pub(crate) const TWO_HISTORIES: &str = "stop the clients, decide which side is right, and follow \"Two histories\" in \
    \"The Helm chart\", which keeps the data of both";

/// The survivor's state and pod, if it runs in one.
pub(crate) fn of_survivor<'a>(survivor: &Survivor, states: &'a [MemberState]) -> Option<(&'a MemberState, &'a Pod)> {
    let state = states.iter().find(|state| state.name == survivor.name)?;
    Some((state, state.pod.as_ref()?))
}

/// The advice for a lost quorum. `None` where that for machines holds.
pub(crate) fn quorum_advice(advice: &Advice, states: &[MemberState]) -> Option<String> {
    match advice {
        Advice::Force(survivor) => {
            of_survivor(survivor, states)?;
            Some(format!(
                "if a pod has got the wrong volume, give it its own, which loses nothing; otherwise {}",
                continue_with(survivor)
            ))
        }
        Advice::BringBack { absent, otherwise } => {
            let (_, pod) = of_survivor(otherwise, states)?;
            let first = absent.iter().find(|name| are_siblings(name, &otherwise.name))?;
            Some(format!(
                "first get {} back, which loses nothing: they may have later writes than {}, or serve behind a \
                 partition; `{}` says why that pod is down, and after a scale-down, set replicas back; only if their \
                 volumes are lost for good, {}",
                absent.join(", "),
                otherwise.name,
                Command::DescribePod(pod.named(first)),
                continue_with(otherwise)
            ))
        }
        Advice::Restore if states.iter().any(|state| state.pod.is_some()) => Some(format!(
            "no member that answers has data; in a new cluster, mend what the pods wait for; otherwise get back all \
             pods, with the replicas that the cluster last had, since their volumes are newer than any backup; those \
             that a scale-down has left are not; only if all volumes are lost, follow \"Restore the chart's \
             backups\" in {GUIDE}"
        )),
        Advice::HasQuorum(_) | Advice::Wait(_) | Advice::ChooseHistory(_) | Advice::Salvage(_) | Advice::Restore => {
            None
        }
    }
}

fn continue_with(Survivor { name, revision, backups, .. }: &Survivor) -> String {
    let remark = match backups {
        Comparison::Ahead(end) => format!(
            " (the backups have some of those, up to revision {}; afterwards, the warning backup-ahead says how to put \
             them back)",
            end.revision
        ),
        Comparison::NotAhead => " (the backups have none of those)".to_owned(),
        Comparison::Unknown | Comparison::EmptyTarget => {
            " (the backups may have some; afterwards, the warning backup-ahead says so)".to_owned()
        }
        Comparison::NoBackups => String::new(),
    };
    format!(
        "continue with {name}, the best survivor (revision {revision}), which loses the writes that it \
         lacks{remark}: take these steps of \"Recover from a lost quorum\" in {GUIDE}"
    )
}

/// The steps that let the survivor with this state go on alone.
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

    let has_data = |state: &&MemberState| !matches!(state.phase, Phase::NoData | Phase::Corrupt);
    for other in states.iter().filter(has_data).filter(|state| state.name != *name) {
        let Some(pod) = &other.pod else { continue };
        steps.push(rejoin(pod.named(&other.name)));
    }

    let members = own.data.iter().flat_map(|data| &data.members);
    let absent = Vec::from_iter(members.filter(|member| !states.iter().any(|state| state.is_of(member))).map(label));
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

/// The advice for a pod that a forced start has dropped, or that runs beside another side. `None` for any other member.
pub(crate) fn for_conflict(state: &MemberState) -> Option<String> {
    let pod = state.pod.as_ref()?.named(&state.name);
    if state.wait_report.as_ref()?.is_dropped {
        return Some(format!(
            "{}; but if this side is the right one, see \"Two histories\" in \"The Helm chart\"",
            rejoin(pod)
        ));
    }
    state.is_in_conflict().then(|| TWO_HISTORIES.to_owned())
}

/// The step for a pod whose member a forced start has dropped.
fn rejoin(pod: PodName<'_>) -> String {
    format!(
        "run `{}`; {} sets its data aside, and joins the forced member",
        pod.exec(Command::MemberRebuild { flags: &[] }),
        pod.name
    )
}

/// The advice for a member that does not answer. `None` unless a sibling of it says that it runs in a pod.
pub(crate) fn for_unreachable(name: &str, states: impl Iterator<Item = MemberState>) -> Option<String> {
    let pod = states.filter(|state| are_siblings(&state.name, name)).find_map(|state| state.pod)?;
    Some(format!(
        "after a scale-down, wait: the leader removes it within two minutes; otherwise see `{}` and `{}`; if its \
         volume is gone, see \"Replace a lost volume\" in {GUIDE}",
        Command::DescribePod(pod.named(name)),
        Command::PodLogs(pod.named(name))
    ))
}

/// The advice for data that a pod has set aside at this path. The snapshot goes to /tmp, which ends with the pod.
pub(crate) fn for_copy(pod: PodName<'_>, path: &str) -> String {
    let file = "/tmp/set-aside.db";
    format!(
        "`{}` turns it into a snapshot, and `{}` lists the keys that differ; see \"Data that was set aside\" in \"The \
         Helm chart\"",
        pod.exec(Command::Salvage { file, data_dir: path, wal_dir: None }),
        pod.exec(Command::KeysDiff { from: file })
    )
}
