//! The age of the oldest write that no backup has, and the problems that follow from it.

use kuorum_base::command::{BackupAction, Command};
use kuorum_member::member_state::BackupReach;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::Severity::{Note, Warning};
use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, MemberStatus, PolicyStatus, Problem};

use crate::codes::problem;
use crate::remedies::Remedies;
use crate::state_json::state_of;

/// The age by the members that know of the newest backup. Of those the greatest counts, since a member that has caught
/// up dates the writes too late. A member that is cut off does not know the newest writes, so it counts only if all
/// are.
pub fn unsaved_age_ms(status: &ClusterStatusResponse) -> Option<u64> {
    let is_current = |member: &MemberStatus| member.report.as_ref().is_some_and(|report| report.serves_reads);
    let aged = || reports(status).filter(|(_, report)| report.unsaved_age_ms.is_some());
    let has_current = aged().any(|(member, _)| is_current(member));
    let counted = || aged().filter(|(member, _)| is_current(member) || !has_current).map(|(_, report)| report);
    let best = counted().filter_map(|report| report.saved_index.zip(report.unsaved_age_ms)).max();
    // An older build does not tell what it knows. It may know more.
    let of_older = counted().filter(|report| report.saved_index.is_none()).filter_map(|report| report.unsaved_age_ms);
    // Only a known backup gives 0. A member that has just started reports that age before it has looked for one.
    let best = best.map(|(saved_index, age_ms)| if saved_index == 0 { age_ms.max(1) } else { age_ms });
    of_older.chain(best).min()
}

/// Whether members have a backup target, and none has listed it yet. The target may then have any backups.
pub fn is_target_unlisted(status: &ClusterStatusResponse) -> bool {
    let is_unlisted = |member| state_of(member).is_some_and(|state| state.backup_reach() == Some(BackupReach::Unknown));
    reports(status).next().is_some() && reports(status).all(|(member, _)| is_unlisted(member))
}

pub(crate) fn problems(remedies: &Remedies<'_>) -> Vec<Problem> {
    let status = remedies.status;
    let troubled = reports(status).filter(|(_, report)| !report.tail_trouble.is_empty());
    let mut all = Vec::from_iter(troubled.map(|(member, report)| {
        let text = format!("has trouble with the tail of the backups: {}", report.tail_trouble);
        let list = remedies.at([member], Command::Backup(BackupAction::List));
        let advice = format!("check the backup target; {list} shows how far the backups reach");
        Problem { member: member.name.clone(), ..problem(Warning, "backup-tail", text, advice) }
    }));
    all.extend(of_missing_targets(status));
    let has_tail = |member: &MemberStatus| member.report.as_ref().is_some_and(|report| report.has_backup_tail);
    if status.members.iter().any(has_tail) {
        all.extend(reports(status).filter(|(member, _)| !has_tail(member)).map(|(member, _)| {
            let text = "lacks --backup-tail-interval, so it can't take over the tail of the backups";
            Problem { member: member.name.clone(), ..problem(Note, "backup-tail", text, "give every member the flag") }
        }));
    }
    let limit_ms = reports(status).filter_map(|(_, report)| report.unsaved_age_limit_ms).min();
    if let Some(age_ms) = status.unsaved_age_ms.filter(|age_ms| limit_ms.is_some_and(|limit_ms| *age_ms > limit_ms)) {
        let text = format!("the backups are behind: none has the writes of the last {} s", age_ms / 1_000);
        let now = remedies.at(reports(status).map(|(member, _)| member), Command::Backup(BackupAction::Now));
        all.push(problem(Warning, "backup-behind", text, format!("check the backup target, then run {now}")));
    }
    all
}

/// Names the members that need a target: they have a tail, or others have a target. Backups would end once only such
/// members are left.
fn of_missing_targets(status: &ClusterStatusResponse) -> Vec<Problem> {
    let has_backups = reports(status).next().is_some();
    let of_member = |member: &MemberStatus| {
        let report = member.report.as_ref().filter(|report| report.backups.is_none())?;
        let found = if report.has_backup_tail {
            let advice =
                "start the member with --backup-to, or activate a backup-target plugin, which a restore leaves off";
            problem(Warning, "backup-tail", "has --backup-tail-interval, but no backup target", advice)
        } else if has_backups {
            let advice = "start it with the other members' flags and credentials for backups";
            problem(Note, "backup-partial", "has no backup target, so it can't take over the backups", advice)
        } else {
            return None;
        };
        Some(Problem { member: member.name.clone(), ..found })
    };
    status.members.iter().filter_map(of_member).collect()
}

/// Adds to the note `no-backups` that a target is loaded. `off` are the plugins that are off, as a restore leaves a
/// target.
pub(crate) fn name_idle_target(problems: &mut [Problem], off: &[PolicyStatus]) {
    let target = off.iter().find(|policy| policy.kinds.iter().any(|kind| kind == PolicyKind::BackupTarget.as_str()));
    if let Some((note, target)) = problems.iter_mut().find(|problem| problem.code == "no-backups").zip(target) {
        note.text = format!("{}, since its backup target {} is off", note.text, target.name);
        note.advice = "activate that plugin, unless this cluster is a test restore".to_owned();
    }
}

fn reports(status: &ClusterStatusResponse) -> impl Iterator<Item = (&MemberStatus, &BackupReport)> {
    status.members.iter().filter_map(|member| Some((member, member.report.as_ref()?.backups.as_ref()?)))
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::MemberState;
    use kuorum_proto::kuorum::v1::MemberReport;

    use super::*;

    #[test]
    fn a_target_that_is_off_is_named() {
        let off =
            |name: &str, kind: &str| PolicyStatus { name: name.into(), kinds: vec![kind.into()], ..Default::default() };
        let mut problems = [Problem { code: "no-backups".into(), text: "none".into(), ..Problem::default() }];
        name_idle_target(&mut problems, &[off("guard", "admission"), off("s3", "backup-target")]);
        assert_eq!(problems[0].text, "none, since its backup target s3 is off");
    }

    #[test]
    fn neither_a_stale_listing_nor_a_member_that_is_cut_off_decides_the_age() {
        let member = |serves_reads, unsaved_age_ms| {
            let backups = Some(BackupReport { unsaved_age_ms, ..BackupReport::default() });
            MemberStatus {
                report: Some(MemberReport { serves_reads, backups, ..Default::default() }),
                ..Default::default()
            }
        };
        let age = |members: &[MemberStatus]| {
            unsaved_age_ms(&ClusterStatusResponse { members: members.to_vec(), ..Default::default() })
        };
        let all = [member(true, None), member(false, Some(0)), member(true, Some(90)), member(true, Some(40))];
        assert_eq!([1, 2, 3, 4].map(|count| age(&all[..count])), [None, Some(0), Some(90), Some(40)]);
    }

    #[test]
    fn a_member_that_has_caught_up_does_not_hide_the_age() {
        let member = |(saved_index, age_ms)| {
            let backups =
                BackupReport { saved_index: Some(saved_index), unsaved_age_ms: Some(age_ms), ..Default::default() };
            let report = MemberReport { serves_reads: true, backups: Some(backups), ..Default::default() };
            MemberStatus { report: Some(report), ..Default::default() }
        };
        let members = [(3, 900), (7, 1), (7, 40), (0, 2)].map(member).into();
        assert_eq!(unsaved_age_ms(&ClusterStatusResponse { members, ..Default::default() }), Some(40));
    }

    #[test]
    fn nothing_counts_as_backed_up_before_a_listing() {
        let member = |reach| {
            let backups = BackupReport { saved_index: Some(0), unsaved_age_ms: Some(0), ..Default::default() };
            let report = Some(MemberReport { backups: Some(backups), ..Default::default() });
            let state_json = serde_json::to_string(&MemberState { backups: reach, ..Default::default() }).unwrap();
            MemberStatus { report, state_json, ..Default::default() }
        };
        let mut status = ClusterStatusResponse::default();
        assert!(!is_target_unlisted(&status));
        status.members = vec![member(Some(BackupReach::Unknown)), MemberStatus::default()];
        assert_eq!((unsaved_age_ms(&status), is_target_unlisted(&status)), (Some(1), true));
        status.members.push(member(None));
        assert_eq!((unsaved_age_ms(&status), is_target_unlisted(&status)), (Some(1), false));
    }

    #[test]
    fn a_member_without_a_target_is_named_if_another_has_one() {
        let member = |name: &str, backups| MemberStatus {
            name: name.into(),
            report: Some(MemberReport { backups, ..Default::default() }),
            ..Default::default()
        };
        let named = |members: Vec<MemberStatus>| {
            let problems = of_missing_targets(&ClusterStatusResponse { members, ..Default::default() });
            Vec::from_iter(problems.into_iter().map(|problem| problem.member))
        };
        let unreachable = MemberStatus::default();
        assert_eq!(named(vec![member("a", Some(BackupReport::default())), member("b", None), unreachable]), ["b"]);
        assert!(named(vec![member("a", None), member("b", None)]).is_empty());
    }
}
