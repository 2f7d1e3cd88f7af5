//! Finds the problems in a status. `kuorum status` and the console both show these problems, so they can't disagree.
//!
//! This module has the problems of the cluster as a whole, and calls the modules for all others.
//!
//! Advice that needs a quorum is given only with one. No advice discards what may be the only copy of a write.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kuorum_base::command::Command;
use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, Problem};

use crate::codes::{ProblemCode, on_member, problem};
use crate::disk_problems::WAL_WAIT_MS_MAX;
use crate::quorum::{any_member_serves_reads, has_quorum, voters};
use crate::remedies::{Remedies, and_peer_certificates};
use crate::state_json::{state_of, states_of};
use crate::{
    alarm_problems, backup_lag, backup_problems, desired_members, leader_priority, member_problems, quorum_loss,
    restore_problems, standby, states,
};

/// Returns all problems of a status, the worst first.
///
/// `endpoint` is the operator's URL of the serving member, or empty. `outsiders` are the states of those of the
/// operator's endpoints that are not members.
pub(crate) fn find(status: &ClusterStatusResponse, endpoint: &str, outsiders: &[MemberState]) -> Vec<Problem> {
    // All other advice depends on whether writes commit, so that is decided first.
    let outage = find_write_outage(&Remedies { status, endpoint, commits_writes: false });
    let remedies = &Remedies { status, endpoint, commits_writes: outage.is_none() };

    let mut problems = Vec::new();
    problems.extend(outage);
    problems.extend(alarm_problems::find(remedies));

    let mut all_states = Vec::new();
    for member in &status.members {
        let state = state_of(member);
        for found in member_problems::find(remedies, member, state.as_ref()) {
            problems.push(on_member(&member.name, found));
        }
        all_states.extend(state);
    }
    for state in outsiders {
        for found in states::find(remedies, state) {
            problems.push(on_member(&state.name, found));
        }
    }

    all_states.extend_from_slice(outsiders);
    problems.extend(states::find_split_histories(&all_states));
    // The alarm CORRUPT says the same, and names the member.
    if !alarm_problems::has_corrupt_alarm(status) {
        problems.extend(states::find_diverged_revisions(remedies));
    }

    problems.extend(desired_members::find(remedies.status));
    problems.extend(find_even_voters(remedies));
    problems.extend(leader_priority::find(remedies));
    problems.extend(leader_priority::find_unknown_name(status));
    problems.extend(standby::find_bootstrap_risk(remedies));
    problems.extend(backup_problems::find_for_cluster(remedies));
    problems.extend(backup_lag::find(remedies));
    problems.extend(restore_problems::find(remedies));
    problems.extend(find_unfinished_upgrade(remedies));

    problems.sort_by_key(|problem| (Reverse(problem.severity), ProblemCode::of(problem)));
    problems
}

/// Returns the reason why no write commits, or `None` if writes do commit.
fn find_write_outage(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    if !has_quorum(status) {
        return Some(quorum_loss::describe(remedies));
    }
    // A member whose WAL takes no entry still answers heartbeats, so reads go on while no write commits.
    if let Some(stall) = find_disk_stall(status) {
        return Some(stall);
    }
    if any_member_serves_reads(status) {
        return None;
    }

    let advice =
        "an election takes seconds; if this lasts, check the network between the members, and their disks and CPUs";
    let certificates = and_peer_certificates(status);
    let fix = format!("wait for the election; if this lasts, check the network between the members{certificates}");
    if !status.members.iter().any(|member| member.is_leader) {
        let found = problem(Critical, ProblemCode::NoLeader, "the cluster has no leader: requests fail", advice);
        let fact = "a majority of the voters answers, but has not elected one";
        return Some(found.summary("the cluster has no leader, and requests fail", &[fact], fix));
    }
    // Followers name a dead leader until their election timeout.
    if status.members.iter().any(|member| member.report.is_some()) {
        let text = "no member serves a linearizable read within a second";
        let found = problem(Critical, ProblemCode::Stalled, text, advice);
        return Some(found.summary("the leader does not respond, and requests time out", &[text], fix));
    }
    None
}

/// Returns a problem if hanging or full disks leave no majority of voters that can write to their WAL.
fn find_disk_stall(status: &ClusterStatusResponse) -> Option<Problem> {
    let mut hanging = Vec::new();
    let mut full = Vec::new();
    let mut unreachable = Vec::new();
    for voter in voters(status) {
        let name = voter.name.as_str();
        if !voter.is_reachable {
            unreachable.push(name);
        }
        match &voter.report {
            Some(report) if report.wal_wait_ms >= WAL_WAIT_MS_MAX => hanging.push(name),
            Some(report) if report.is_wal_blocked => full.push(name),
            Some(_) | None => {}
        }
    }
    if hanging.is_empty() && full.is_empty() {
        return None;
    }

    let voter_count = voters(status).count();
    let working_count = voter_count - unreachable.len() - hanging.len() - full.len();
    if working_count > voter_count / 2 {
        return None;
    }

    let mut causes = Vec::new();
    for (cause, names) in
        [("the disk hangs on", hanging), ("the disk is full on", full), ("no answer comes from", unreachable)]
    {
        if !names.is_empty() {
            causes.push(format!("{cause} {}", names.join(", ")));
        }
    }
    let causes = causes.join(", and ");
    let advice = "repair those disks, or free space on them; writes then resume by themselves";
    let found = problem(Critical, ProblemCode::Stalled, format!("no write commits: {causes}"), advice);
    Some(found.summary("too many disks hang or are full, and no write commits", &[&causes], advice))
}

/// Returns a warning if the number of voters is even, since the last voter then adds no fault tolerance.
fn find_even_voters(remedies: &Remedies<'_>) -> Option<Problem> {
    let count = voters(remedies.status).count();
    if count == 0 || count % 2 == 1 || !remedies.commits_writes {
        return None;
    }
    if count == 2 {
        let text = "the cluster has two voters, so it stops if either fails";
        let advice = third_voter_advice(remedies);
        return Some(problem(Warning, ProblemCode::TwoVoters, text, &advice).summary(text, &[], advice));
    }

    // After a failover, the steps back to the first site pass through an even number of voters.
    let has_failed_over = states_of(remedies.status).iter().any(|state| !state.failed_over_from.is_empty());
    if has_failed_over {
        return None;
    }

    let text = format!("the cluster has {count} voters, and tolerates no more failures than with {}", count - 1);
    let rebuild = Command::MemberRebuild { flags: &[] };
    let advice = format!(
        "unless a member is being replaced, add or remove a voter. If a voter in a second site should not vote, make \
         it a standby while all other voters run: stop it, run `{rebuild}` with its usual flags and --standby, and \
         start it with the same flags. A restart with --standby alone leaves it a voter"
    );
    let fix = "add or remove a voter, unless a member is being replaced";
    let found = problem(Warning, ProblemCode::EvenVoters, &text, advice);
    Some(found.summary("the number of voters is even", &[&text], fix))
}

/// Says how a cluster of two voters gets its third.
fn third_voter_advice(remedies: &Remedies<'_>) -> String {
    let mut members = remedies.status.members.iter();
    if let Some(learner) = members.find(|member| member.is_learner && !member.is_standby && member.is_reachable) {
        let promote = remedies.command(Command::MemberPromote { id: learner.id });
        return format!("once {} has caught up, run {promote}, unless --auto-join promotes it", learner.name);
    }

    let runs_in_pods = states_of(remedies.status).iter().any(|state| state.pod.is_some());
    if runs_in_pods {
        return "unless the cluster is being scaled, see with `kubectl get pods` which pod is not ready".to_owned();
    }
    "add a third voter: start it with --auto-join, or follow \"Add a member\" in the manual".to_owned()
}

/// Returns a note if the members run different builds, or if all could use a higher feature level.
fn find_unfinished_upgrade(remedies: &Remedies<'_>) -> Option<Problem> {
    let members = &remedies.status.members;
    let mut builds = BTreeSet::new();
    for member in members {
        if has_known_build(member) {
            builds.insert((&member.version, &member.commit));
        }
    }

    let (headline, effect) = if builds.len() > 1 {
        ("the members run different builds", "")
    } else if members.iter().all(|member| has_known_build(member) && member.level < member.level_max) {
        ("the upgrade is not finalized", ", so the features of the new build are still off")
    } else {
        return None;
    };
    let advice = remedies.next_upgrade_step();
    Some(problem(Note, ProblemCode::Upgrade, format!("{headline}{effect}"), &advice).summary(headline, &[], advice))
}

fn has_known_build(member: &MemberStatus) -> bool {
    !member.version.is_empty()
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::{Coverage, Phase, SetAsideCopy};
    use kuorum_proto::kuorum::v1::{AppliedRevision, Backup, BackupReport, PluginStanding, PolicyStatus};
    use kuorum_proto::kuorum::v1::{ClusterAlarm, MemberReport, PluginHealth, PluginMode};

    use super::*;
    use crate::member_problems::{CONNECT_MS_MAX, corruption_advice};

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
        for problem in &problems {
            assert!([&problem.advice, &problem.headline, &problem.fix].iter().all(|text| !text.is_empty()));
        }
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
    fn with_peer_tls_the_advice_to_check_the_network_names_the_certificates_too() {
        for (url, is_named) in [("https://a:2380", true), ("http://a:2380", false)] {
            let mut fixes = Vec::new();
            check(|status| {
                status.members[0].peer_urls = vec![url.to_owned()];
                status.members[0].report.as_mut().unwrap().uptime_ms = CONNECT_MS_MAX;
                let report = second(status);
                report.uptime_ms = CONNECT_MS_MAX;
                report.unconnected = vec![1];
                report.serves_reads = false;
                report.blocked_peers.push(kuorum_proto::kuorum::v1::BlockedPeer { id: 3, error: "reset".to_owned() });
                fixes.extend(find(status, "", &[]).into_iter().map(|problem| problem.fix));
            });
            assert_eq!(fixes.len(), 3, "{fixes:?}");
            assert!(fixes.iter().all(|fix| fix.contains("peer certificate") == is_named), "{fixes:?}");
        }
    }

    #[test]
    fn a_plugin_whose_history_fills_the_quota_is_to_get_a_shorter_retention() {
        check(|status| {
            status.alarms.push(ClusterAlarm { alarm: "NOSPACE".into(), member_id: 2 });
            let report = second(status);
            (report.db_bytes, report.in_use_bytes, report.history_bytes) = (100, 100, Some(90));
            let advice = |status: &ClusterStatusResponse| find(status, "", &[]).remove(0).advice;
            assert!(!advice(status).contains("retention"), "{}", advice(status));

            let (name, kinds) = ("week".to_owned(), vec!["compaction".to_owned()]);
            status.policies.push(PolicyStatus { name, kinds, mode: PluginMode::Enforce.into(), ..Default::default() });
            assert!(advice(status).contains("`kuorum plugin configure week --config=week.json"), "{}", advice(status));
        });
    }

    #[test]
    fn corruption_asks_to_start_members_only_if_some_are_down() {
        check(|status| {
            second(status).corruption = "corrupt values".into();
            assert!(corruption_advice(status).starts_with("wait while the member repairs its values"));
            stop(status, 2);
            assert!(corruption_advice(status).starts_with("start the members that are down"));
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
    fn no_member_is_forced_while_others_still_run_etcd() {
        check(|status| {
            status.members[0].report.as_mut().unwrap().serves_reads = false;
            for number in [1, 2] {
                stop(status, number);
                status.members[number].runs_etcd = true;
            }
            let lost = find(status, "", &[]).remove(0);
            assert_eq!(lost.fix, "stop etcd on n2, n3, and start Kuorum there with the same flags");
            assert!(lost.steps.is_empty() && lost.advice.contains("force no member"), "{lost:?}");
        });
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
    fn a_pod_that_its_peers_cannot_dial_is_reported_once_dns_has_had_its_time() {
        let after = |uptime_ms| {
            check(|status| {
                let pod = Some(kuorum_member::pod::Pod::default());
                status.members[2].state_json =
                    MemberState { phase: Phase::Running, pod, ..Default::default() }.to_json();
                status.members[2].report.as_mut().unwrap().uptime_ms = uptime_ms;
                second(status)
                    .blocked_peers
                    .push(kuorum_proto::kuorum::v1::BlockedPeer { id: 3, ..Default::default() });
            })
        };
        assert_eq!([30_000, 90_000].map(after), ["", "Warning peer-blocked n3"]);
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
