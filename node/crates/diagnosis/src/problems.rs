//! Finds the problems in a status. `kuorum status` and the console both show these problems, so they can't disagree.
//!
//! Advice that needs a quorum is given only with one. None discards what may be the only copy of a write.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kuorum_base::clock::date;
use kuorum_base::command::Command;
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{ClusterAlarm, ClusterStatusResponse, MemberReport, MemberStatus, Problem};
use kuorum_state::alarm::LOW_DISKS;

use crate::codes::{CODES, problem};
use crate::quorum::{has_quorum, serves_reads, voters};
use crate::remedies::{QUOTA_PERCENT_MAX, Remedies, mebibytes, quota_percent};
use crate::state_json::state_of;
use crate::{
    backup_lag, backup_problems, certificate_problems, leader_priority, plugin_problems, pods, quorum_loss, standby,
    states,
};

/// etcd refuses proposals on a member that is further behind (maxGapBetweenApplyAndCommitIndex).
const LAG_MAX: u64 = 5_000;
/// A disk hangs if an fsync of the WAL takes this long, or a flush of the store, which writes up to a hundred
/// megabytes.
const WAL_WAIT_MS_MAX: u64 = 2_000;
const FLUSH_WAIT_MS_MAX: u64 = 30_000;
/// An API server waits this long for its watch.
const WATCH_LAG_MS_MAX: u64 = 3_000;
/// One slow fsync decides the p99 of an idle member, so this is a note. From the second value on, elections are at
/// risk.
const FSYNC_NOTE_US: u32 = 100_000;
const FSYNC_WARNING_US: u32 = 500_000;
/// The time after a start within which members dial each other.
const CONNECT_MS_MAX: u64 = 10_000;

/// The problems, the worst first. `endpoint` is the operator's URL of the serving member, or empty. `outsiders` are
/// the states of the operator's endpoints that are no members.
pub(crate) fn find(status: &ClusterStatusResponse, endpoint: &str, outsiders: &[MemberState]) -> Vec<Problem> {
    let mut all = Vec::from_iter(of_quorum(&Remedies { status, endpoint, commits: false }));
    let remedies = &Remedies { status, endpoint, commits: all.is_empty() };
    all.extend(status.alarms.iter().map(|alarm| of_alarm(remedies, alarm)));
    all.extend(status.quota_warning.iter().map(|reason| {
        problem(Warning, "quota-warning", format!("the quota plugin warns: {reason}"), for_quota_plugin(remedies))
    }));
    let mut told = Vec::new();
    for member in &status.members {
        let state = state_of(member);
        let mut problems = match &member.report {
            Some(report) => of_report(remedies, member, report),
            None => Vec::from_iter(of_silent(remedies, member, state.as_ref())),
        };
        problems.extend(state.iter().flat_map(|state| states::of_state(remedies, state)));
        problems.extend(standby::problems(remedies, member, state.as_ref()));
        all.extend(problems.into_iter().map(|problem| Problem { member: member.name.clone(), ..problem }));
        told.extend(state);
    }
    for state in outsiders {
        all.extend(states::of_state(remedies, state).map(|problem| Problem { member: state.name.clone(), ..problem }));
    }
    all.extend(states::of_histories(&[&told[..], outsiders].concat()));
    // The alarm says the same, and names the member.
    if status.alarms.iter().all(|alarm| alarm.alarm != "CORRUPT") {
        all.extend(states::of_revisions(remedies));
    }
    all.extend(of_voters(remedies));
    all.extend(leader_priority::find(remedies));
    all.extend(leader_priority::of_unknown_names(status));
    all.extend(standby::of_initial_members(remedies));
    all.extend(backup_problems::of_cluster(remedies));
    all.extend(backup_lag::problems(remedies));
    all.extend(of_builds(remedies));
    all.sort_by_key(|problem| (Reverse(problem.severity), CODES.iter().position(|(code, _)| *code == problem.code)));
    all
}

/// The reason why no write commits, if there is one.
fn of_quorum(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let named = |is_so: &dyn Fn(&MemberStatus) -> bool| {
        Vec::from_iter(voters(status).filter(|voter| is_so(voter)).map(|voter| voter.name.as_str()))
    };
    let all = voters(status).count();
    let silent = named(&|member| !member.is_reachable);
    if !has_quorum(status) {
        return Some(quorum_loss::describe(remedies));
    }
    // A member whose WAL takes no entry still answers heartbeats, so reads go on while no write commits.
    let hung = named(&|member| member.report.as_ref().is_some_and(|report| report.wal_wait_ms >= WAL_WAIT_MS_MAX));
    let full = named(&|member| {
        member.report.as_ref().is_some_and(|report| report.is_wal_blocked && report.wal_wait_ms < WAL_WAIT_MS_MAX)
    });
    if hung.len() + full.len() > 0 && all - silent.len() - hung.len() - full.len() <= all / 2 {
        let causes = [("the disk hangs on", hung), ("the disk is full on", full), ("no answer comes from", silent)];
        let causes = causes
            .iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(cause, names)| format!("{cause} {}", names.join(", ")));
        let text = format!("no write commits: {}", causes.collect::<Vec<_>>().join(", and "));
        return Some(problem(
            Critical,
            "stalled",
            text,
            "get those disks to work again, and writes resume by themselves",
        ));
    }
    let advice =
        "an election takes seconds; if this lasts, check the network between the members, and their disks and CPUs";
    if !status.members.iter().any(|member| member.is_leader) && !serves_reads(status) {
        return Some(problem(Critical, "no-leader", "the cluster has no leader: requests fail", advice));
    }
    // Followers name a dead leader until their election timeout.
    (status.members.iter().any(|member| member.report.is_some()) && !serves_reads(status))
        .then(|| problem(Critical, "stalled", "no member serves a linearizable read within a second", advice))
}

fn of_voters(remedies: &Remedies<'_>) -> Option<Problem> {
    let count = voters(remedies.status).count();
    if count == 0 || count % 2 == 1 || !remedies.commits {
        return None;
    }
    if count > 2 {
        // The steps back to the first site lead through this.
        let states = Vec::from_iter(remedies.status.members.iter().filter_map(state_of));
        if states.iter().any(|state| !state.failed_over_from.is_empty()) {
            return None;
        }
        let text = format!("the cluster has {count} voters, and tolerates no more failures than with {}", count - 1);
        let advice = "unless a member is being replaced, add or remove a voter; a member in a second site needs \
            --standby, or --auto-join makes it a voter: see \"Add a standby\" in the manual";
        return Some(problem(Warning, "even-voters", text, advice));
    }
    let is_next = |member: &&MemberStatus| member.is_learner && !member.is_standby && member.is_reachable;
    let advice = match remedies.status.members.iter().find(is_next) {
        Some(learner) => format!(
            "once {} has caught up, run {}, unless --auto-join promotes it",
            learner.name,
            remedies.command(Command::MemberPromote { id: learner.id })
        ),
        None if remedies.status.members.iter().filter_map(state_of).any(|state| state.pod.is_some()) => {
            "unless the cluster is being scaled, see with `kubectl get pods` which pod is not ready".to_owned()
        }
        None => "add a third: start it with --auto-join, or follow \"Add a member\" in the manual".to_owned(),
    };
    Some(problem(Warning, "two-voters", "the cluster has two voters, so it stops if either fails", advice))
}

fn for_quota_plugin(remedies: &Remedies<'_>) -> String {
    let shown = format!("{} has the plugin's reason", remedies.command(Command::QuotaShow));
    let is_mostly_history = |report: &&MemberReport| report.history_bytes > Some(report.in_use_bytes / 2);
    remedies.with_quorum(match remedies.fullest().filter(is_mostly_history) {
        Some(report) => format!("{shown}; most of the store is history, so {}", remedies.compact(report)),
        None => format!(
            "{shown}; delete keys that {} shows, or change the plugin's thresholds",
            remedies.command(Command::Top)
        ),
    })
}

fn of_alarm(remedies: &Remedies<'_>, alarm: &ClusterAlarm) -> Problem {
    let member = remedies.status.members.iter().find(|member| member.id == alarm.member_id);
    // etcdctl disarms all alarms at once, and a corrupt member would then serve its data.
    let disarm = match remedies.status.alarms.iter().any(|alarm| alarm.alarm == "CORRUPT") {
        true => "disarm it only after the alarm CORRUPT is cleared".to_owned(),
        false => format!("run {}", remedies.command(Command::AlarmDisarm)),
    };
    let (code, effect, advice) = match alarm.alarm.as_str() {
        "NOSPACE" if alarm.member_id == 0 => {
            ("alarm-nospace", "a quota plugin has stopped puts".to_owned(), for_quota_plugin(remedies))
        }
        "NOSPACE" if alarm.member_id == LOW_DISKS => {
            let lacking = remedies.status.members.iter().filter_map(|member| {
                let bytes = member.report.as_ref()?.disk_lacking_bytes;
                (bytes > 0).then(|| format!(" {} lacks {} MiB;", member.name, bytes.div_ceil(1 << 20)))
            });
            let advice = format!(
                "free disk space, or follow \"Recover from a full disk\" in the manual;{} the alarm then clears itself",
                String::from_iter(lacking)
            );
            ("alarm-nospace", "puts are refused, since disks are nearly full".to_owned(), advice)
        }
        "NOSPACE" => {
            let history = remedies.fullest().map_or(String::new(), |report| format!("; {}", remedies.history(report)));
            let advice = match remedies.free_quota() {
                Some(free) => format!("{free}; then {disarm}, unless it has ended"),
                None => format!("the store is below its quota, so {disarm}"),
            };
            ("alarm-nospace", format!("puts are refused{history}"), remedies.with_quorum(advice))
        }
        "CORRUPT" => {
            let manual = "start the members that are down, and follow \"Clear a CORRUPT alarm\" in the manual";
            let advice = member.and_then(|member| remedies.rebuild(member)).unwrap_or_else(|| manual.to_owned());
            ("alarm-corrupt", "the members' data differ, and writes are refused".to_owned(), advice)
        }
        _ => ("alarm", "health checks fail".to_owned(), remedies.with_quorum(disarm)),
    };
    let text = format!("the alarm {} is raised: {effect}", alarm.alarm);
    Problem {
        member: member.map(|member| member.name.clone()).unwrap_or_default(),
        ..problem(Critical, code, text, advice)
    }
}

/// `None` if the member's state says why it has no report.
fn of_silent(remedies: &Remedies<'_>, member: &MemberStatus, state: Option<&MemberState>) -> Option<Problem> {
    if member.has_reports {
        let advice = "it may be overloaded; check its CPU, its memory and its log";
        return Some(problem(
            Warning,
            "member-stalled",
            "has not sent its report in time, so its state is unknown",
            advice,
        ));
    }
    if member.is_reachable {
        let text = "runs an older build, so its lag, disk, certificates and plugins are not checked";
        let advice = format!("upgrade it; {} shows the next step", remedies.command(Command::UpgradeStatus));
        return Some(problem(Note, "old-build", text, advice));
    }
    let urls = member.peer_urls.join(",");
    if member.runs_etcd {
        let text = format!("still runs etcd at {urls}: it gets no writes, and its clients' watches hang");
        return Some(problem(Warning, "runs-etcd", text, "stop etcd there, and start Kuorum with the same flags"));
    }
    match state.map(|state| state.phase) {
        Some(_) if state.is_some_and(|state| state.wait_report.is_some()) => None,
        None => Some(problem(Warning, "member-unreachable", "does not answer", for_unreachable(remedies, member))),
        // Without a serving member, nobody has tried to reach it.
        Some(Phase::NoLeader | Phase::Running) => (remedies.status.member_id != 0).then(|| {
            let advice = format!("check the network to {urls}, and its log");
            problem(Warning, "member-unreachable", "runs, but does not answer its peer", advice)
        }),
        Some(Phase::Starting | Phase::NoData | Phase::Corrupt | Phase::Excluded) => None,
    }
}

fn for_unreachable(remedies: &Remedies<'_>, member: &MemberStatus) -> String {
    let told = remedies.status.members.iter().filter_map(state_of);
    if let Some(advice) = pods::for_unreachable(&member.name, told) {
        return advice;
    }
    let mut advice = format!("start it, or check the network to {}", member.peer_urls.join(","));
    if member.seen_ms > 0 {
        advice += &format!(", where it last answered at {}", date::text(member.seen_ms));
    }
    if member.is_standby {
        advice += "; if the cluster has failed over to it, stop these members, whose writes it will never have";
    }
    let reaches =
        |other: &&MemberStatus| other.report.as_ref().is_some_and(|report| report.connected.contains(&member.id));
    if let Some(other) =
        remedies.status.members.iter().filter(|other| other.id != remedies.status.member_id).find(reaches)
    {
        advice += &format!("; {} is still connected to it", other.name);
    } else if remedies.commits {
        advice += &format!(
            "; if its data is lost or corrupt, start it with --auto-join, or first run kuorum member rebuild with its \
             usual flags; only if its machine is lost for good, {} it with {}",
            if member.is_learner { "remove" } else { "replace" },
            remedies.replace(member)
        );
    }
    advice
}

fn for_corruption(status: &ClusterStatusResponse) -> String {
    let last_resort = "keep the data directory, and follow \"Recover from a lost value\" in the manual for a value, or \
        \"Salvage a damaged member\" for a table";
    let is_corrupt = |member: &MemberStatus| member.report.as_ref().is_some_and(|report| !report.corruption.is_empty());
    match &status.members[..] {
        [_] => format!("nobody else has the data, so {last_resort}"),
        all if all.iter().all(is_corrupt) => {
            format!("every member has corrupt data, so rebuild none; unless they repair each other, {last_resort}")
        }
        all if all.iter().all(|member| member.is_reachable) => format!(
            "wait while it repairs its values from the others, or exits for a rebuild, which --auto-join or kuorum \
            member rebuild does; if it makes no progress and no member has a good copy, {last_resort}"
        ),
        _ => format!(
            "start the members that are down; it then repairs its values, or exits for a rebuild, which --auto-join or \
            kuorum member rebuild does; if no member has a good copy, {last_resort}"
        ),
    }
}

fn of_report(remedies: &Remedies<'_>, member: &MemberStatus, report: &MemberReport) -> Vec<Problem> {
    let status = remedies.status;
    let mut all = of_disk(member, report);
    all.extend(plugin_problems::of_held_history(member, report));
    all.extend(plugin_problems::of_override(report));
    if report.leader == member.id {
        all.extend(plugin_problems::of_leader(remedies, report));
    }
    let check_disk = Remedies::check_disk(member);
    let is_stuck = report.wal_wait_ms >= WAL_WAIT_MS_MAX || report.is_wal_blocked;
    // If no member serves, that is one problem of the cluster.
    if !report.serves_reads && serves_reads(status) {
        let text = if report.leader == 0 { "knows no leader" } else { "serves no linearizable read within a second" };
        let reports = status.members.iter().filter_map(|other| other.report.as_ref());
        let advice = if is_stuck {
            "mend its disk".to_owned()
        } else if reports.flat_map(|other| &other.copies).any(|copy| copy.receiver == member.id) {
            "wait until it has received the leader's store; if that keeps beginning anew, the leader's log says why"
                .to_owned()
        } else {
            format!("check its network to the leader, and {check_disk}")
        };
        all.push(problem(Warning, "member-stalled", text, advice));
    }
    let has_dialled = |other: &&MemberStatus| {
        other.report.as_ref().is_some_and(|theirs| theirs.uptime_ms.min(report.uptime_ms) >= CONNECT_MS_MAX)
    };
    for other in status.members.iter().filter(has_dialled).filter(|other| report.unconnected.contains(&other.id)) {
        let advice = format!("check its network to {}", other.peer_urls.join(","));
        all.push(problem(Warning, "member-unreachable", format!("does not reach {}, which runs", other.name), advice));
    }
    all.extend(of_blocked_port(status, member));
    if member.lag > LAG_MAX && !member.is_standby {
        let advice = format!("it may be catching up after a start; if this lasts, check its network, and {check_disk}");
        all.push(problem(Warning, "lag", format!("is {} entries behind", member.lag), advice));
    }
    if !report.corruption.is_empty() {
        let advice = for_corruption(status);
        all.push(problem(Critical, "data-corrupt", format!("has corrupt data: {}", report.corruption), advice));
    }
    // The alarm for the quota has the same figures and the same remedy.
    let is_raised =
        status.alarms.iter().any(|alarm| alarm.alarm == "NOSPACE" && ![0, LOW_DISKS].contains(&alarm.member_id));
    if let (percent @ QUOTA_PERCENT_MAX.., false) = (quota_percent(report, report.db_bytes), is_raised) {
        let text = format!("has used {percent}% of its quota: {}", remedies.history(report));
        all.push(problem(Warning, "quota", text, remedies.with_quorum(remedies.free_quota().unwrap_or_default())));
    }
    all.extend(of_watchers(remedies, member, report));
    all.extend(certificate_problems::find(&report.certificates, status.now_ms));
    all.extend(plugin_problems::find(remedies, report));
    all.extend(report.backups.iter().flat_map(|backups| backup_problems::of_member(remedies, member, backups)));
    all
}

/// Only the others know that they can't dial a member.
fn of_blocked_port(status: &ClusterStatusResponse, member: &MemberStatus) -> Option<Problem> {
    let failures = Vec::from_iter(status.members.iter().filter_map(|caller| {
        let blocked = caller.report.as_ref()?.blocked_peers.iter().find(|blocked| blocked.id == member.id)?;
        Some((caller.name.as_str(), &blocked.error))
    }));
    let error = failures.first()?.1;
    let callers = Vec::from_iter(failures.iter().map(|(name, _)| *name)).join(", ");
    let effect = match member.is_leader {
        true => "while it leads, no member can join by --auto-join (etcdctl move-leader helps)",
        false => "hash comparisons leave it out",
    };
    let text = format!("can't be dialled by {callers} ({error}): it serves, but {effect}");
    let advice = format!(
        "let {callers} reach {}: check the firewall, DNS, and that member's --listen-peer-urls and peer certificate; \
         if it has moved, change its peer URL; until then, see the risks under \"A member that can only call out\" in \
         the manual",
        member.peer_urls.join(",")
    );
    Some(problem(Warning, "peer-blocked", text, advice))
}

fn of_disk(member: &MemberStatus, report: &MemberReport) -> Vec<Problem> {
    let mut all = Vec::new();
    let waits = [
        ("an fsync of the WAL", report.wal_wait_ms, WAL_WAIT_MS_MAX),
        ("a flush of the store", report.flush_wait_ms, FLUSH_WAIT_MS_MAX),
    ];
    if let Some((what, wait_ms, _)) = waits.into_iter().find(|(_, wait_ms, max)| wait_ms >= max) {
        let text = format!("has a disk that hangs: {what} has been running for {} s", wait_ms / 1_000);
        all.push(problem(
            Warning,
            "disk-hung",
            text,
            "check that volume and the kernel's log; a restart would wait for the disk too",
        ));
    } else if report.fsync_p99_us >= FSYNC_NOTE_US {
        let severity = if report.fsync_p99_us >= FSYNC_WARNING_US { Warning } else { Note };
        let text =
            format!("has a slow disk: the p99 of fsyncs was {} ms in the last minute", report.fsync_p99_us / 1_000);
        all.push(problem(
            severity,
            "slow-disk",
            text,
            format!("{}, and give the WAL a disk of its own", Remedies::check_disk(member)),
        ));
    }
    if report.skips_fsync() {
        let text = "runs with --unsafe-no-fsync: a crash of its machine loses acknowledged writes";
        let advice = "unless the data is disposable, remove that flag or ETCD_UNSAFE_NO_FSYNC, and restart the member";
        all.push(problem(Warning, "no-fsync", text, advice));
    }
    if report.is_disk_full {
        let text = format!("refuses writes: its disk has {} left", mebibytes(report.disk_free_bytes));
        let advice = match report.disk_lacking_bytes.div_ceil(1 << 20) {
            0 => "free space on that disk, or enlarge it".to_owned(),
            // The reserve of a small disk grows with its size.
            mib => format!("free at least {mib} MiB on that disk, or enlarge it by {} MiB", 2 * mib),
        };
        all.push(problem(Critical, "disk-full", text, advice));
    }
    all
}

fn of_watchers(remedies: &Remedies<'_>, member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    if report.watch_lag_ms >= WATCH_LAG_MS_MAX {
        let text = format!("takes {} s to prepare the events for its watchers", report.watch_lag_ms / 1_000);
        return Some(problem(
            Warning,
            "watch-lag",
            text,
            format!("check its CPU, and {}", Remedies::check_disk(member)),
        ));
    }
    let watcher = report.slowest_watcher.as_ref().filter(|watcher| watcher.lag_ms >= WATCH_LAG_MS_MAX)?;
    let address = &watcher.caller.as_ref()?.address;
    let cause = if watcher.is_stalled { "does not read, or too slowly" } else { "is catching up" };
    let seconds = watcher.lag_ms / 1_000;
    let revisions = watcher.revisions;
    let port = watcher.port;
    let text = format!(
        "has a watcher that is {seconds} s and {revisions} revisions behind: its client at {address}, port {port}, \
         {cause}"
    );
    let advice =
        format!("if this lasts, restart that client; {} lists the watchers that lag", remedies.command(Command::Top));
    Some(problem(Warning, "watch-lag", text, advice))
}

fn of_builds(remedies: &Remedies<'_>) -> Option<Problem> {
    let members = &remedies.status.members;
    let known = || members.iter().filter(|member| !member.version.is_empty());
    let builds: BTreeSet<_> = known().map(|member| (&member.version, &member.commit)).collect();
    let text = match builds.len() {
        2.. => "the members run different builds",
        _ if known().count() == members.len() && known().all(|member| member.level < member.level_max) => {
            "the upgrade is not finalized"
        }
        _ => return None,
    };
    Some(problem(Note, "upgrade", text, format!("{} shows the next step", remedies.command(Command::UpgradeStatus))))
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::{Coverage, SetAsideCopy};
    use kuorum_proto::kuorum::v1::{AppliedRevision, Backup, BackupReport, PluginStanding, PolicyStatus};
    use kuorum_proto::kuorum::v1::{PluginHealth, PluginMode};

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
        let members = [1, 2, 3].map(member).to_vec();
        let now_ms = NOW_S.cast_unsigned() * 1_000;
        let last_backup = Some(Backup::default());
        let mut status = ClusterStatusResponse { members, now_ms, last_backup, ..Default::default() };
        change(&mut status);
        let problems = find(&status, "", &[]);
        assert!(problems.iter().all(|problem| !problem.advice.is_empty()));
        let line = |problem: &Problem| {
            format!("{:?} {} {}", problem.severity(), problem.code, problem.member).trim().to_owned()
        };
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
        assert_eq!(check(|status| status.members[1].report = None), "Note old-build n2");
        assert_eq!(check(|status| status.members[1].lag = 5_001), "Warning lag n2");
        assert_eq!(check(|status| status.members[1].commit = "a".into()), "Note upgrade");
        assert_eq!(check(|status| second(status).serves_reads = false), "Warning member-stalled n2");
        let stall = |member: &mut MemberStatus| member.report.as_mut().unwrap().serves_reads = false;
        assert_eq!(check(|status| status.members.iter_mut().for_each(stall)), "Critical stalled");
        assert_eq!(check(|status| second(status).db_bytes = 80), "Warning quota n2");
        assert_eq!(check(|status| second(status).is_disk_full = true), "Critical disk-full n2");
        assert_eq!(check(|status| second(status).fsync_p99_us = 600_000), "Warning slow-disk n2");
        let blocked = kuorum_proto::kuorum::v1::BlockedPeer { id: 3, error: "timed out".to_owned() };
        assert_eq!(check(|status| second(status).blocked_peers.push(blocked.clone())), "Warning peer-blocked n3");
        assert_eq!(check(|status| second(status).skips_fsync = Some(true)), "Warning no-fsync n2");
        assert_eq!(
            check(|status| second(status).certificates.push(Default::default())),
            "Critical certificate-expired n2"
        );
        assert_eq!(check(|status| second(status).revision = 9), "Warning backup-old");
        let cut = |status: &mut ClusterStatusResponse| {
            status.members.iter_mut().for_each(|member| member.report.as_mut().unwrap().uptime_ms = CONNECT_MS_MAX);
            second(status).unconnected.push(3);
        };
        assert_eq!(check(cut), "Warning member-unreachable n2");
        let failed = Some(BackupReport { trouble: "no space".into(), ..BackupReport::default() });
        assert_eq!(check(|status| second(status).backups = failed), "Warning backup-failed n2");
        let with_backups = |report| check(|status| second(status).backups = Some(report));
        let unchecked = BackupReport { download_failure: "signal: 9".into(), ..BackupReport::default() };
        assert_eq!(with_backups(unchecked.clone()), "Note backup-unverified n2");
        assert_eq!(with_backups(BackupReport { is_unreadable: true, ..unchecked }), "Warning backup-unverified n2");
        let with_keys = |keys: Option<&str>| {
            check(|status| {
                for (member, keys) in status.members.iter_mut().zip([Some("a,b"), keys, Some("b,a")]) {
                    member.report.as_mut().unwrap().backups.get_or_insert_default().recipients = keys.map(Into::into);
                }
            })
        };
        assert_eq!([Some(""), Some("a")].map(with_keys), ["Warning backup-recipients n2", "Note backup-recipients n2"]);
        assert_eq!([None, Some("a,b")].map(with_keys), [""; 2]);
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
    fn corruption_asks_to_start_members_only_if_some_are_down() {
        check(|status| {
            second(status).corruption = "damaged values".into();
            assert!(for_corruption(status).starts_with("wait while it repairs its values"));
            stop(status, 2);
            assert!(for_corruption(status).starts_with("start the members that are down"));
        });
    }

    #[test]
    fn the_cluster_is_critical_exactly_when_no_write_commits() {
        let first = |stopped: &[usize], hung: &[usize], serves_reads| {
            let problems = check(|status| {
                status
                    .members
                    .iter_mut()
                    .for_each(|member| member.report.as_mut().unwrap().serves_reads = serves_reads);
                hung.iter().for_each(|number| status.members[*number].report.as_mut().unwrap().wal_wait_ms = 9_000);
                stopped.iter().for_each(|number| stop(status, *number));
                let problems = find(status, "", &[]);
                assert!(
                    problems[0].severity() < Critical
                        || problems.iter().all(|problem| !problem.advice.contains("replace"))
                );
            });
            problems.split(',').next().unwrap().to_owned()
        };
        assert_eq!(first(&[0], &[], false), "Critical no-leader");
        assert_eq!(first(&[1, 2], &[], false), "Critical no-quorum");
        assert_eq!(first(&[1, 2], &[], true), "Warning member-unreachable n2");
        assert_eq!(first(&[], &[1], true), "Warning disk-hung n2");
        assert_eq!([first(&[], &[1, 2], true), first(&[1], &[2], true)], ["Critical stalled"; 2]);
    }

    #[test]
    fn a_member_that_waits_is_not_called_down() {
        let in_phase = |phase| {
            check(|status| {
                stop(status, 1);
                status.members[1].state_json = MemberState { phase, ..MemberState::default() }.to_json();
            })
        };
        assert_eq!([Phase::NoData, Phase::Corrupt, Phase::Excluded].map(in_phase), ["Warning member-waiting n2"; 3]);
        assert_eq!(check(|status| status.members[1].is_learner = true), "Warning two-voters");
    }

    #[test]
    fn a_copy_is_as_severe_as_what_the_cluster_may_lack() {
        let with_copy = |coverage| {
            let copy = SetAsideCopy { path: "/a".into(), reason: String::new(), revision: None, coverage };
            let state = MemberState { phase: Phase::Running, set_aside: vec![copy], ..MemberState::default() };
            check(|status| status.members[1].state_json = state.to_json())
        };
        assert_eq!(
            [Coverage::Pending, Coverage::Unproved(String::new()), Coverage::Lacking(String::new())].map(with_copy),
            ["Note set-aside n2", "Warning set-aside n2", "Critical set-aside n2"]
        );
    }

    #[test]
    fn as_many_entries_with_a_lower_revision_prove_a_divergence() {
        let beside_revision_7_at_entry_9 = |(index, revision)| {
            check(|status| {
                status.members[0].report.as_mut().unwrap().applied_revision =
                    Some(AppliedRevision { index: 9, revision: 7 });
                second(status).applied_revision = Some(AppliedRevision { index, revision });
            })
        };
        assert_eq!([(9, 7), (8, 6), (8, 7), (12, 9)].map(beside_revision_7_at_entry_9), [""; 4]);
        assert_eq!([(9, 6), (9, 8), (12, 6), (8, 8)].map(beside_revision_7_at_entry_9), ["Critical diverged"; 4]);
    }
}
