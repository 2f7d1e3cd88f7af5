//! Finds out which members share a backup target, and whose report on a target counts.

use kuorum_proto::kuorum::v1::{BackupReport, MemberStatus};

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
/// left out if another member with the same target knows of more corrupt backups.
pub(crate) fn informed_reports(members: &[MemberStatus]) -> Vec<&BackupReport> {
    let reports: Vec<_> = members.iter().filter_map(report_of).collect();

    let mut informed = Vec::new();
    for &report in &reports {
        let mut with_same_target = reports.iter().filter(|other| share_target(report, other));
        let is_outdated = with_same_target.any(|other| other.corrupt.len() > report.corrupt.len());
        if !is_outdated {
            informed.push(report);
        }
    }
    informed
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
    use kuorum_proto::kuorum::v1::{BackupTarget, MemberReport};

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
    fn a_member_that_has_not_heard_of_corruption_vouches_for_nothing() {
        let members = [member("/a", None, 0), member("/a", Some(1), 1), member("/b", Some(2), 0)];
        assert_eq!(Vec::from_iter(informed_reports(&members).iter().map(|report| report.catalog)), [Some(1), Some(2)]);
    }
}
