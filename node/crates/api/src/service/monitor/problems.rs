//! Judges a cluster's status. `kuorum status` and the console both show these problems, so they can't disagree.
//!
//! Thresholds are those of the alert rules in `docs/grafana`, where there is one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kuorum_base::clock::date;
use kuorum_proto::kuorum::v1::Severity::{self, Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{
    BackupReport, CertificateStatus, ClusterAlarm, ClusterStatusResponse, MemberReport, MemberStatus, PluginHealth,
    PluginMode, Problem,
};

/// etcd refuses proposals on a member that is further behind (maxGapBetweenApplyAndCommitIndex).
const LAG_MAX: u64 = 5_000;
const QUOTA_PERCENT_MAX: u64 = 80;
/// One slow fsync decides the p99 of an idle member, so this is a note. From the second value on, elections are at risk.
const FSYNC_NOTE_US: u32 = 100_000;
const FSYNC_WARNING_US: u32 = 500_000;
const CERTIFICATE_DAYS_MIN: i64 = 30;
const BACKUP_AGE_MS_MAX: u64 = 48 * 3_600_000;

const FREE_SPACE: &str = "delete keys, run `etcdctl compact --physical REVISION` with the current revision and \
    `etcdctl defrag --cluster`, or raise the quota with `kuorum quota set`; `kuorum top` shows what is large";

/// The problems, the worst first.
pub(super) fn find(status: &ClusterStatusResponse) -> Vec<Problem> {
    let mut all = Vec::from_iter(of_quorum(&status.members));
    all.extend(status.alarms.iter().map(|alarm| of_alarm(status, alarm)));
    all.extend(status.quota_warning.iter().map(|reason| {
        problem(Warning, "quota-warning", format!("the quota plugin warns: {reason}"), "see `kuorum quota show`")
    }));
    for member in &status.members {
        let problems = match &member.report {
            Some(report) => of_report(status, member, report),
            None => vec![of_silent(member)],
        };
        all.extend(problems.into_iter().map(|problem| Problem { member: member.name.clone(), ..problem }));
    }
    all.extend(of_backup_age(status));
    all.extend(of_builds(&status.members));
    all.sort_by_key(|problem| Reverse(problem.severity));
    all
}

fn problem(severity: Severity, code: &str, text: impl Into<String>, advice: impl Into<String>) -> Problem {
    let (code, member) = (code.to_owned(), String::new());
    Problem { severity: severity.into(), code, member, text: text.into(), advice: advice.into() }
}

fn of_quorum(members: &[MemberStatus]) -> Option<Problem> {
    let voters = || members.iter().filter(|member| !member.is_learner);
    let (all, reachable) = (voters().count(), voters().filter(|member| member.is_reachable).count());
    if reachable <= all / 2 {
        let text = format!("this member reaches {reachable} of {all} voters, which is no quorum: its requests fail");
        let advice = "start the other members or restore the network; if they are lost for good, follow \"Disaster \
            recovery\" in the manual";
        return Some(problem(Critical, "no-quorum", text, advice));
    }
    let advice = "an election takes seconds; if this lasts, check the network, and each disk with `kuorum check disk`";
    if !members.iter().any(|member| member.is_leader) {
        return Some(problem(Critical, "no-leader", "the cluster has no leader: requests fail", advice));
    }
    // Followers name a dead leader until their election timeout.
    let mut reports = members.iter().filter_map(|member| member.report.as_ref()).peekable();
    (reports.peek().is_some() && reports.all(|report| !report.serves_reads))
        .then(|| problem(Critical, "stalled", "no member serves a linearizable read within a second", advice))
}

fn of_alarm(status: &ClusterStatusResponse, alarm: &ClusterAlarm) -> Problem {
    let (code, effect, advice) = match alarm.alarm.as_str() {
        "NOSPACE" if alarm.member_id == 0 => {
            ("alarm-nospace", "a quota plugin has stopped puts", format!("see `kuorum quota show`, and {FREE_SPACE}"))
        }
        "NOSPACE" if alarm.member_id == kuorum_state::alarm::LOW_DISKS => {
            let advice = "free space on the disks that are nearly full, or follow \"Recover from a full disk\" in the manual; \
                the alarm then clears itself";
            ("alarm-nospace", "puts are refused, since disks are nearly full", advice.to_owned())
        }
        "NOSPACE" => ("alarm-nospace", "puts are refused", format!("{FREE_SPACE}; then run `etcdctl alarm disarm`")),
        "CORRUPT" => {
            let advice = "stop the member, run `kuorum member rebuild` with its flags, and start it; if the alarm names no \
                member, follow \"Disaster recovery\" in the manual";
            ("alarm-corrupt", "the members' data differ, and writes are refused", advice.to_owned())
        }
        _ => ("alarm", "health checks fail", "run `etcdctl alarm disarm`".to_owned()),
    };
    let member = status.members.iter().find(|member| member.id == alarm.member_id).map(|member| member.name.clone());
    let text = format!("the alarm {} is raised: {effect}", alarm.alarm);
    Problem { member: member.unwrap_or_default(), ..problem(Critical, code, text, advice) }
}

fn of_silent(member: &MemberStatus) -> Problem {
    if member.has_reports {
        let advice = "it may be overloaded; check its CPU, its memory and its log";
        return problem(Warning, "member-stalled", "has not sent its report in time", advice);
    }
    if member.is_reachable {
        let text = "runs an older build, so its lag, disk, certificates and plugins are not checked";
        return problem(Note, "old-build", text, "upgrade it; `kuorum upgrade status` shows the next step");
    }
    let advice = "start it, or check the network to its peer URL; if it is lost, run `kuorum member replace`";
    problem(Warning, "member-unreachable", "does not answer", advice)
}

fn of_report(status: &ClusterStatusResponse, member: &MemberStatus, report: &MemberReport) -> Vec<Problem> {
    let mut all = Vec::new();
    let check_disk = "run `kuorum check disk` on its data directory";
    // If no member serves, that is one problem of the cluster.
    if !report.serves_reads && status.members.iter().flat_map(|other| &other.report).any(|other| other.serves_reads) {
        let text = if report.leader == 0 { "knows no leader" } else { "serves no linearizable read within a second" };
        all.push(problem(
            Warning,
            "member-stalled",
            text,
            format!("check its network to the leader, and {check_disk}"),
        ));
    }
    if member.lag > LAG_MAX {
        let advice = format!("it may be catching up after a start; if this lasts, check its network, and {check_disk}");
        all.push(problem(Warning, "lag", format!("is {} entries behind", member.lag), advice));
    }
    if !report.corruption.is_empty() {
        let advice = match status.members.len() {
            1 => {
                "nobody else has the data: overwrite or delete the keys of damaged values and run `etcdctl compact`; \
                for a corrupt table, stop it and run `kuorum snapshot salvage`, or restore a backup"
            }
            _ => {
                "start the members that are down; it then repairs its values, or exits for `kuorum member rebuild`; if no \
                member has a good copy, follow \"Disaster recovery\" in the manual"
            }
        };
        all.push(problem(Critical, "data-corrupt", format!("has corrupt data: {}", report.corruption), advice));
    }
    if report.is_disk_full {
        let text = format!("refuses writes: its disk has {} MiB left", report.disk_free_bytes >> 20);
        all.push(problem(Critical, "disk-full", text, "free space on that disk, or enlarge it"));
    }
    let percent = report.db_bytes.saturating_mul(100).checked_div(report.quota_bytes).unwrap_or(0);
    if percent >= QUOTA_PERCENT_MAX {
        all.push(problem(Warning, "quota", format!("has used {percent}% of its quota"), FREE_SPACE));
    }
    if report.fsync_p99_us >= FSYNC_NOTE_US {
        let severity = if report.fsync_p99_us >= FSYNC_WARNING_US { Warning } else { Note };
        let text =
            format!("has a slow disk: the p99 of fsyncs was {} ms in the last minute", report.fsync_p99_us / 1_000);
        all.push(problem(severity, "slow-disk", text, format!("{check_disk}, and give the WAL a disk of its own")));
    }
    all.extend(report.certificates.iter().filter_map(|certificate| of_certificate(certificate, status.now_ms)));
    all.extend(of_plugins(status, report));
    all.extend(report.backups.iter().flat_map(of_backups));
    all
}

fn of_certificate(certificate: &CertificateStatus, now_ms: u64) -> Option<Problem> {
    let CertificateStatus { role, file, subject, not_after_s } = certificate;
    let left_s = not_after_s.saturating_sub((now_ms / 1_000).cast_signed());
    let end = date::text(u64::try_from(*not_after_s).unwrap_or(0).saturating_mul(1_000));
    let (severity, code, when) = match left_s / 86_400 {
        _ if left_s < 0 => (Critical, "certificate-expired", format!("expired at {end}: new connections fail")),
        0 => (Warning, "certificate-ending", format!("expires within a day, at {end}")),
        days @ ..CERTIFICATE_DAYS_MIN => {
            (Warning, "certificate-ending", format!("expires within {} days, at {end}", days + 1))
        }
        _ => return None,
    };
    let advice = match file.as_str() {
        "" => "delete the generated certificate in `fixtures` of its data directory, and restart it".to_owned(),
        file => format!("replace {file}; the member reloads it without a restart"),
    };
    Some(problem(severity, code, format!("its {role} ({subject}) {when}"), advice))
}

fn of_plugins<'a>(status: &'a ClusterStatusResponse, report: &'a MemberReport) -> impl Iterator<Item = Problem> {
    status.policies.iter().filter_map(|policy| {
        let (name, revision) = (&policy.name, policy.revision);
        let standing = report.standings.iter().find(|it| it.name == *name && it.revision == revision)?;
        let state = match standing.health() {
            PluginHealth::Ok => return None,
            PluginHealth::Preparing => "is still being prepared",
            PluginHealth::Failed => "could not be prepared",
            PluginHealth::Quarantined | PluginHealth::Tried => "is quarantined after repeated failures",
        };
        let (severity, effect) = match policy.mode() {
            PluginMode::Enforce if report.refusing_plugins.contains(name) => {
                (Critical, ", so the writes that it checks fail")
            }
            PluginMode::Enforce => (Warning, ""),
            PluginMode::Shadow | PluginMode::Off => (Note, ""),
        };
        let advice = format!("see `kuorum plugin inspect {name}`, then fix it, roll it back or turn it off");
        Some(problem(severity, "plugin", format!("revision {revision} of the plugin {name} {state}{effect}"), advice))
    })
}

fn of_backups(BackupReport { trouble, loss, gaps, held, .. }: &BackupReport) -> Vec<Problem> {
    let mut all = Vec::new();
    if !trouble.is_empty() {
        let advice = "check the backup target, then run `kuorum backup now`";
        all.push(problem(Warning, "backup-failed", format!("takes no new backup: {trouble}"), advice));
    }
    if !loss.is_empty() {
        let advice = "check that the target is mounted; `kuorum backup list` shows what can still be restored";
        all.push(problem(Warning, "backup-lost", format!("has lost backups: {loss}"), advice));
    }
    if *gaps > 0 {
        let text = "lists backups with a gap: some past revisions can't be restored";
        all.push(problem(Note, "backup-gap", text, "`kuorum backup list` shows which"));
    }
    if *held > 0 {
        let text = format!("holds {held} backups that an earlier schedule has kept, and the present one would delete");
        all.push(problem(Note, "backup-held", text, "to delete them, run `kuorum backup now --accept-retention`"));
    }
    all
}

fn of_backup_age(status: &ClusterStatusResponse) -> Option<Problem> {
    let reports = || status.members.iter().filter_map(|member| member.report.as_ref());
    if reports().all(|report| report.backups.is_none()) {
        let advice = "start the members with --backup-dir, or activate a plugin such as backup-s3";
        let is_known = reports().count() == status.members.len();
        return is_known.then(|| problem(Note, "no-backups", "the cluster takes no backups", advice));
    }
    let Some(last) = &status.last_backup else {
        return Some(problem(Note, "no-backup-yet", "there is no backup yet", "run `kuorum backup now`"));
    };
    let has_changed = reports().any(|report| report.revision > last.revision);
    (has_changed && status.now_ms.saturating_sub(last.taken_ms) > BACKUP_AGE_MS_MAX).then(|| {
        let text = format!("the last backup is from {}, and keys have changed since", date::text(last.taken_ms));
        problem(Warning, "backup-old", text, "run `kuorum backup now`, and check the schedule")
    })
}

fn of_builds(members: &[MemberStatus]) -> Option<Problem> {
    let known = || members.iter().filter(|member| !member.version.is_empty());
    let builds: BTreeSet<_> = known().map(|member| (&member.version, &member.commit)).collect();
    let text = match builds.len() {
        2.. => "the members run different builds",
        _ if known().count() == members.len() && known().all(|member| member.level < member.level_max) => {
            "the upgrade is not finalized"
        }
        _ => return None,
    };
    Some(problem(Note, "upgrade", text, "`kuorum upgrade status` shows the next step"))
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{Backup, PluginStanding, PolicyStatus};

    use super::*;

    const DAY_S: i64 = 86_400;
    const NOW_S: i64 = 1_000 * DAY_S;

    /// The problems of a healthy cluster of three after a change, as severity, code and member.
    fn check(change: impl FnOnce(&mut ClusterStatusResponse)) -> String {
        let report = MemberReport {
            leader: 1,
            serves_reads: true,
            quota_bytes: 100,
            backups: Some(Default::default()),
            ..Default::default()
        };
        let member = |id: u64| MemberStatus {
            id,
            name: format!("n{id}"),
            is_reachable: true,
            is_leader: id == 1,
            version: "1".to_owned(),
            report: Some(report.clone()),
            ..MemberStatus::default()
        };
        let (members, now_ms) = ([1, 2, 3].map(member).to_vec(), NOW_S.cast_unsigned() * 1_000);
        let last_backup = Some(Backup::default());
        let mut status = ClusterStatusResponse { members, now_ms, last_backup, ..Default::default() };
        change(&mut status);
        let problems = find(&status);
        assert!(problems.iter().all(|problem| !problem.advice.is_empty()));
        let line = |it: &Problem| format!("{:?} {} {}", it.severity(), it.code, it.member).trim().to_owned();
        problems.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    fn second(status: &mut ClusterStatusResponse) -> &mut MemberReport {
        status.members[1].report.as_mut().unwrap()
    }

    fn stop(status: &mut ClusterStatusResponse, number: usize) {
        status.members[number] = MemberStatus { name: format!("n{}", number + 1), ..MemberStatus::default() };
    }

    #[test]
    fn each_fault_is_one_problem_with_advice() {
        assert_eq!(check(|_| {}), "");
        assert_eq!(check(|status| stop(status, 1)), "Warning member-unreachable n2");
        assert_eq!(check(|status| stop(status, 0)), "Critical no-leader, Warning member-unreachable n1");
        assert!(check(|status| [1, 2].into_iter().for_each(|it| stop(status, it))).starts_with("Critical no-quorum"));
        assert_eq!(check(|status| status.members[1].report = None), "Note old-build n2");
        assert_eq!(check(|status| status.members[1].lag = 5_001), "Warning lag n2");
        assert_eq!(check(|status| status.members[1].commit = "a".into()), "Note upgrade");
        assert_eq!(check(|status| second(status).serves_reads = false), "Warning member-stalled n2");
        let stall = |member: &mut MemberStatus| member.report.as_mut().unwrap().serves_reads = false;
        assert_eq!(check(|status| status.members.iter_mut().for_each(stall)), "Critical stalled");
        assert_eq!(check(|status| second(status).db_bytes = 80), "Warning quota n2");
        assert_eq!(check(|status| second(status).is_disk_full = true), "Critical disk-full n2");
        assert_eq!(check(|status| second(status).fsync_p99_us = 600_000), "Warning slow-disk n2");
        assert_eq!(check(|status| second(status).revision = 9), "Warning backup-old");
        let failed = Some(BackupReport { trouble: "no space".into(), ..BackupReport::default() });
        assert_eq!(check(|status| second(status).backups = failed), "Warning backup-failed n2");
        let alarm = ClusterAlarm { alarm: "NOSPACE".into(), member_id: 3 };
        assert_eq!(check(|status| status.alarms.push(alarm)), "Critical alarm-nospace n3");
        let quarantined = |refusing: &[String]| {
            check(|status| {
                status.policies.push(PolicyStatus { mode: PluginMode::Enforce.into(), ..PolicyStatus::default() });
                let health = PluginHealth::Quarantined.into();
                second(status).standings.push(PluginStanding { health, ..PluginStanding::default() });
                second(status).refusing_plugins = refusing.to_vec();
            })
        };
        assert_eq!([quarantined(&[]), quarantined(&[String::new()])], ["Warning plugin n2", "Critical plugin n2"]);
    }

    #[test]
    fn a_certificate_is_a_problem_in_its_last_thirty_days() {
        let ending = |not_after_s| {
            check(|status| second(status).certificates.push(CertificateStatus { not_after_s, ..Default::default() }))
        };
        assert_eq!(ending(NOW_S + 30 * DAY_S), "");
        assert_eq!(ending(NOW_S + 30 * DAY_S - 1), "Warning certificate-ending n2");
        assert_eq!(ending(NOW_S - 1), "Critical certificate-expired n2");
    }
}
