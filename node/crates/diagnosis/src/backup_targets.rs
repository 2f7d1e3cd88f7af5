//! Finds out which members share a backup target, and whose report on a target counts.

use kuorum_proto::kuorum::v1::{BackupReport, MemberStatus};

/// The members answer a request for the status within about this time of each other.
const ANSWER_SKEW_MS: u64 = 2_000;

/// A backup target, with the names of the members that use it.
pub(crate) struct Target<'a> {
    pub(crate) name: String,
    pub(crate) members: Vec<&'a str>,
    /// The report of the first of those members.
    report: &'a BackupReport,
}

/// Returns the voters' backup targets, each once. A standby takes no backups, and may have a target at its
/// own site.
pub(crate) fn distinct_targets(members: &[MemberStatus]) -> Vec<Target<'_>> {
    let mut targets: Vec<Target<'_>> = Vec::new();
    for member in members.iter().filter(|member| !member.is_learner) {
        let Some(report) = report_of(member) else { continue };
        let Some(name) = name_of(report) else { continue };

        match targets.iter_mut().find(|target| share_target(target.report, report)) {
            Some(target) => target.members.push(&member.name),
            None => targets.push(Target { name, members: vec![&member.name], report }),
        }
    }
    targets
}

/// Returns the reports that can be trusted on which backups are verified.
///
/// A member learns of corruption only at its next listing, and a member of an older build never does. So a report is
/// left out if another member with the same target knows of more corrupt backups, or of a later loss.
pub(crate) fn informed_reports(members: &[MemberStatus]) -> Vec<&BackupReport> {
    let reports: Vec<_> = members.iter().filter_map(report_of).collect();

    let mut informed = Vec::new();
    for &report in &reports {
        let mut with_same_target = reports.iter().filter(|other| share_target(report, other));
        let is_outdated = with_same_target.any(|other| other.corrupt.len() > report.corrupt.len());
        if !is_outdated && !predates_loss(members, report) {
            informed.push(report);
        }
    }
    informed
}

/// Returns true if another member has found backups missing from the same target since this report's last listing. A
/// later listing counts again, because the disk may be missing on that member's machine only.
pub(crate) fn predates_loss(members: &[MemberStatus], report: &BackupReport) -> bool {
    let Some(listing_age_ms) = report.listing_age_ms.filter(|_| report.loss.is_empty()) else { return false };
    let with_same_target = members.iter().filter_map(report_of).filter(|other| share_target(report, other));
    let mut loss_ages_ms = with_same_target.filter_map(|other| other.loss_age_ms);
    loss_ages_ms.any(|loss_age_ms| loss_age_ms.saturating_add(ANSWER_SKEW_MS) < listing_age_ms)
}

/// Returns a member's report on its backups. `None` means that the member has no backup target, or sent no report.
pub(crate) fn report_of(member: &MemberStatus) -> Option<&BackupReport> {
    member.report.as_ref()?.backups.as_ref()
}

/// Returns true if two members use the same target: they see the same last backup, or the same catalog.
///
/// Names count last. One path may be a local directory on each machine, and one directory may have several paths.
fn share_target(one: &BackupReport, other: &BackupReport) -> bool {
    if let (Some(one), Some(other)) = (&one.last, &other.last)
        && one.id == other.id
    {
        return true;
    }

    match (one.catalog, other.catalog) {
        (Some(one), Some(other)) => one == other,
        _ => name_of(one) == name_of(other),
    }
}

/// Names the target in a report, for a message. Returns `None` if the report does not say which target it is.
fn name_of(report: &BackupReport) -> Option<String> {
    let target = report.target.as_ref()?;
    if target.plugin.is_empty() {
        return Some(target.directory.clone());
    }
    Some(format!("the target of the plugin {}", target.plugin))
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{Backup, BackupTarget, MemberReport};
    use kuorum_state::cluster::{ClusterId, MemberId};

    use super::*;

    fn member(directory: &str, catalog: Option<u64>, corrupt: usize) -> MemberStatus {
        let target = Some(BackupTarget { directory: directory.to_owned(), ..BackupTarget::default() });
        let corrupt = vec![String::new(); corrupt];
        let backups = Some(BackupReport { target, catalog, corrupt, ..BackupReport::default() });
        MemberStatus { report: Some(MemberReport { backups, ..MemberReport::default() }), ..MemberStatus::default() }
    }

    #[test]
    fn the_catalog_distinguishes_targets_and_else_the_name() {
        let count = |path, catalog| distinct_targets(&[member("/a", Some(1), 0), member(path, catalog, 0)]).len();
        assert_eq!([count("/a", Some(2)), count("/b", Some(1)), count("/a", None), count("/b", None)], [2, 1, 1, 2]);
    }

    #[test]
    fn a_listing_from_before_a_loss_vouches_for_nothing() {
        let with = |catalog, change: &dyn Fn(&mut BackupReport)| {
            let mut member = member("/a", Some(catalog), 0);
            change(member.report.as_mut().unwrap().backups.as_mut().unwrap());
            member
        };
        let listed = |catalog, age_ms| {
            with(catalog, &|report| {
                let backup = Backup { id: "b".to_owned(), ..Backup::default() };
                (report.last, report.last_verified) = (Some(backup.clone()), Some(backup));
                (report.listing_age_ms, report.read_ms) = (Some(age_ms), Some(1));
                (report.saved_index, report.unsaved_age_ms) = (Some(9), Some(0));
            })
        };
        let lost = with(1, &|report| {
            (report.loss, report.loss_age_ms) = ("gone".to_owned(), Some(10_000));
            (report.saved_index, report.unsaved_age_ms) = (Some(0), Some(10_000));
        });
        let claims = |other| {
            let status = crate::assess(crate::Observation {
                now_ms: 0,
                cluster_id: ClusterId(1),
                member_id: MemberId(1),
                leader: None,
                committed: 0,
                members: vec![lost.clone(), other],
                alarms: Vec::new(),
                quota_warning: None,
                policies: Vec::new(),
                switched_off: Vec::new(),
                history: None,
                endpoint: String::new(),
            });
            let backups = [status.last_backup, status.last_verified_backup];
            (backups.map(|backup| backup.is_some()), status.backups_read_ms, status.unsaved_age_ms)
        };
        assert_eq!(claims(listed(1, 30_000)), ([false; 2], None, Some(10_000)));
        assert_eq!(claims(listed(1, 5_000)), ([true; 2], Some(1), Some(0)), "only one machine lacks the disk");
        assert_eq!(claims(listed(2, 30_000)), ([true; 2], Some(1), Some(0)), "it is another target");
    }

    #[test]
    fn a_member_that_has_not_heard_of_corruption_vouches_for_nothing() {
        let members = [member("/a", None, 0), member("/a", Some(1), 1), member("/b", Some(2), 0)];
        assert_eq!(Vec::from_iter(informed_reports(&members).iter().map(|report| report.catalog)), [Some(1), Some(2)]);
    }
}
