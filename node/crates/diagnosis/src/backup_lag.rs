//! The backup lag, and the problems that follow from it.
//!
//! The lag, or *unsaved age*, is the age of the oldest write that no backup has. The *tail* keeps it short: it copies
//! the newest writes to the backup target between two backups.

use kuorum_base::command::{BackupAction, Command};
use kuorum_member::member_state::BackupReach;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::Severity::{Note, Warning};
use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, MemberStatus, PolicyStatus, Problem};

use crate::backup_targets::{informed_reports, report_of};
use crate::codes::{ProblemCode, on_member, problem};
use crate::quorum::member_serves_reads;
use crate::remedies::{Remedies, has_kind};
use crate::state_json::state_of;

/// The next step for a backup target that does not work.
pub(crate) const CHECK_TARGET: &str = "check that the backup target is mounted or reachable, and writable";

/// Returns the age of the oldest write that no backup has, from the ages that the members report. 0 means that all
/// writes are backed up, and `None` that no member reports an age.
pub fn unsaved_age_ms(status: &ClusterStatusResponse) -> Option<u64> {
    // A member that is cut off does not know the newest writes, so it counts only if all members are cut off.
    let has_current_member =
        backup_reports(status).any(|(member, report)| report.unsaved_age_ms.is_some() && member_serves_reads(member));

    let informed = informed_reports(&status.members);
    let mut candidates_ms = Vec::new();
    let mut indexes_and_ages = Vec::new();
    for (member, report) in backup_reports(status) {
        let Some(age_ms) = report.unsaved_age_ms else { continue };
        if has_current_member && !member_serves_reads(member) {
            continue;
        }
        if !informed.iter().any(|informed| std::ptr::eq(*informed, report)) {
            continue;
        }
        match report.saved_index {
            Some(saved_index) => indexes_and_ages.push((saved_index, age_ms)),
            // An older build does not report which backup it knows. It may know a newer one than the others.
            None => candidates_ms.push(age_ms),
        }
    }

    // Only the members that know the newest backup count. Of their ages the greatest is right, because a member that
    // has caught up dates the writes too late.
    if let Some((saved_index, age_ms)) = indexes_and_ages.into_iter().max() {
        // Only a known backup gives 0. A member that has just started reports 0 before it has looked for a backup.
        let knows_backup = saved_index > 0;
        candidates_ms.push(if knows_backup { age_ms } else { age_ms.max(1) });
    }
    candidates_ms.into_iter().min()
}

/// Returns true if members have a backup target, and none has listed it yet. The target may then have any backups.
pub fn is_target_unlisted(status: &ClusterStatusResponse) -> bool {
    has_any_target(status) && backup_reports(status).all(|(member, _)| has_not_listed(member))
}

fn has_not_listed(member: &MemberStatus) -> bool {
    state_of(member).is_some_and(|state| state.backup_reach() == Some(BackupReach::Unknown))
}

/// Returns the problems of the tail, of members without a target, and of too much lag.
pub(crate) fn find(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut problems = find_tail_failures(remedies);
    problems.extend(find_missing_targets(remedies.status));
    problems.extend(find_missing_tail_flags(remedies.status));
    problems.extend(find_excess_lag(remedies));
    problems
}

/// Returns a warning for each member that reports a failure of the tail.
fn find_tail_failures(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (member, report) in backup_reports(remedies.status) {
        if report.tail_trouble.is_empty() {
            continue;
        }

        let text = format!("has a problem with the backup tail: {}", report.tail_trouble);
        let list = remedies.command_at([member], Command::Backup(BackupAction::List));
        let advice = format!("check the backup target; {list} shows how far the backups reach");
        let found = problem(Warning, ProblemCode::BackupTail, text, advice);
        let found = found.summary("the newest writes do not reach the backups", &[&report.tail_trouble], CHECK_TARGET);
        problems.push(on_member(&member.name, found));
    }
    problems
}

/// Returns a problem for each member that has no target, although it has a tail or other members have a target.
/// Backups would end once only such members are left.
fn find_missing_targets(status: &ClusterStatusResponse) -> Vec<Problem> {
    let mut problems = Vec::new();
    for member in &status.members {
        let Some(report) = &member.report else { continue };
        if report.backups.is_some() {
            continue;
        }

        if report.has_backup_tail {
            let text = "has --backup-tail-interval, but no backup target";
            let advice =
                "start the member with --backup-to, or activate a backup-target plugin (a restore turns that off)";
            let found = problem(Warning, ProblemCode::BackupTail, text, advice);
            let found = found.summary("--backup-tail-interval has no backup target", &[], advice);
            problems.push(on_member(&member.name, found));
        } else if has_any_target(status) {
            let text = "has no backup target, so it can't take over the backups";
            let advice = "start it with the other members' flags and credentials for backups";
            let found = problem(Note, ProblemCode::BackupPartial, text, advice);
            problems.push(on_member(&member.name, found.summary("no backup target is set", &[], advice)));
        }
    }
    problems
}

/// Returns a note for each member that has a target but no tail, if another member has a tail.
fn find_missing_tail_flags(status: &ClusterStatusResponse) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !status.members.iter().any(has_tail) {
        return problems;
    }

    for (member, _) in backup_reports(status) {
        if !has_tail(member) {
            let text = "runs without --backup-tail-interval, so it can't take over the backup tail";
            let advice = "start every member with --backup-tail-interval";
            let found = problem(Note, ProblemCode::BackupTail, text, advice);
            problems.push(on_member(&member.name, found.summary("the backup tail is off", &[], advice)));
        }
    }
    problems
}

fn has_tail(member: &MemberStatus) -> bool {
    member.report.as_ref().is_some_and(|report| report.has_backup_tail)
}

/// Returns a warning if the lag is above the lowest limit that any member reports.
fn find_excess_lag(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let age_ms = status.unsaved_age_ms?;
    let limit_ms = backup_reports(status).filter_map(|(_, report)| report.unsaved_age_limit_ms).min()?;
    if age_ms <= limit_ms {
        return None;
    }

    let headline = "the backups are behind";
    let fact = format!("no backup has the writes of the last {} s", age_ms / 1_000);
    let members_with_target = backup_reports(status).map(|(member, _)| member);
    let backup_now = remedies.command_at(members_with_target, Command::Backup(BackupAction::Now));
    let advice = format!("check the backup target, then run {backup_now}");
    let found = problem(Warning, ProblemCode::BackupBehind, format!("{headline}: {fact}"), &advice);
    Some(found.summary(headline, &[&fact], advice))
}

/// Rewords the note `no-backups` if a backup-target plugin is loaded but off, as a restore leaves it.
pub(crate) fn name_target_that_is_off(problems: &mut [Problem], policies_off: &[PolicyStatus]) {
    let Some(target) = policies_off.iter().find(|policy| has_kind(policy, PolicyKind::BackupTarget)) else { return };

    for note in problems {
        if ProblemCode::of(note) == Some(ProblemCode::NoBackups) {
            note.text += &format!(", since its backup target {} is off", target.name);
            note.advice = "activate that plugin, unless this cluster is a test restore".to_owned();
            note.facts = vec![format!("its backup target, the plugin {}, is off", target.name)];
            note.fix.clone_from(&note.advice);
        }
    }
}

fn has_any_target(status: &ClusterStatusResponse) -> bool {
    backup_reports(status).next().is_some()
}

/// Returns the members that have a backup target, each with its report on the backups.
fn backup_reports(status: &ClusterStatusResponse) -> impl Iterator<Item = (&MemberStatus, &BackupReport)> {
    status.members.iter().filter_map(|member| Some((member, report_of(member)?)))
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
        name_target_that_is_off(&mut problems, &[off("guard", "admission"), off("s3", "backup-target")]);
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
            let problems = find_missing_targets(&ClusterStatusResponse { members, ..Default::default() });
            Vec::from_iter(problems.into_iter().map(|problem| problem.member))
        };
        let unreachable = MemberStatus::default();
        assert_eq!(named(vec![member("a", Some(BackupReport::default())), member("b", None), unreachable]), ["b"]);
        assert!(named(vec![member("a", None), member("b", None)]).is_empty());
    }
}
