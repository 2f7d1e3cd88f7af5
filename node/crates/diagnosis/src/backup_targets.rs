//! Finds out which members share a backup target, and whose report on a target counts.

use kuorum_proto::kuorum::v1::{BackupReport, MemberStatus};

pub(crate) struct Target<'a> {
    pub(crate) name: String,
    pub(crate) members: Vec<&'a str>,
    report: &'a BackupReport,
}

/// The targets of the voters. A standby takes no backups, and may have a target at its own site.
pub(crate) fn distinct(members: &[MemberStatus]) -> Vec<Target<'_>> {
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

/// The reports that may say what is verified. A member hears of corruption only at its next listing, and one of an
/// older build never does.
pub(crate) fn informed(members: &[MemberStatus]) -> Vec<&BackupReport> {
    let reports = || members.iter().filter_map(report_of);
    let knows_less = |report: &BackupReport| {
        reports().any(|other| other.corrupt.len() > report.corrupt.len() && share_target(report, other))
    };
    reports().filter(|report| !knows_less(report)).collect()
}

pub(crate) fn report_of(member: &MemberStatus) -> Option<&BackupReport> {
    member.report.as_ref()?.backups.as_ref()
}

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

fn name_of(report: &BackupReport) -> Option<String> {
    let target = report.target.as_ref()?;
    if target.plugin.is_empty() {
        return Some(target.directory.clone());
    }
    Some(format!("that of the plugin {}", target.plugin))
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
    fn the_catalog_tells_targets_apart_and_else_the_name() {
        let count = |path, catalog| distinct(&[member("/a", Some(1), 0), member(path, catalog, 0)]).len();
        assert_eq!([count("/a", Some(2)), count("/b", Some(1)), count("/a", None), count("/b", None)], [2, 1, 1, 2]);
    }

    #[test]
    fn a_member_that_has_not_heard_of_corruption_vouches_for_nothing() {
        let members = [member("/a", None, 0), member("/a", Some(1), 1), member("/b", Some(2), 0)];
        assert_eq!(Vec::from_iter(informed(&members).iter().map(|report| report.catalog)), [Some(1), Some(2)]);
    }
}
