//! The problems of backups. Their lag is in [`crate::backup_lag`].

use kuorum_base::clock::date;
use kuorum_base::command::{self, BackupAction, Command};
use kuorum_policy::jobs::backup_plan::NO_PLAN;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, LaterWrites, MemberStatus, Problem};

use crate::backup_lag::is_target_unlisted;
use crate::backup_targets;
use crate::codes::problem;
use crate::quorum::voters;
use crate::remedies::Remedies;

const BACKUP_AGE_MS_MAX: u64 = 48 * 3_600_000;

pub(crate) fn of_cluster(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut all = Vec::from_iter(of_earlier_history(remedies).or_else(|| of_backup_age(remedies)));
    all.extend(of_shared_target(remedies.status));
    all.extend(of_different_targets(remedies.status));
    all
}

pub(crate) fn of_member(remedies: &Remedies<'_>, member: &MemberStatus, report: &BackupReport) -> Vec<Problem> {
    let BackupReport { trouble, loss, gaps, held, .. } = report;
    let mut all = Vec::new();
    let backup = |action| remedies.at([member], Command::Backup(action));
    if trouble.ends_with(NO_PLAN) {
        let advice = format!(
            "{} says why; until it is mended, the flags schedule the backups",
            remedies.command(Command::PluginList)
        );
        all.push(problem(Warning, "backup-failed", format!("does not follow the backup schedule: {trouble}"), advice));
    } else if !trouble.is_empty() {
        let advice = format!("check the backup target, then run {}", backup(BackupAction::Now));
        all.push(problem(Warning, "backup-failed", format!("takes no new backup: {trouble}"), advice));
    }
    if !loss.is_empty() {
        let mut advice = format!(
            "check that the target is mounted; {} shows what can still be restored",
            backup(BackupAction::List)
        );
        if remedies.commits {
            advice += &format!("; only if they are gone for good, run {}", backup(BackupAction::AcceptLoss));
        }
        all.push(problem(Warning, "backup-lost", format!("has lost backups: {loss}"), advice));
    }
    all.extend(report.later_writes.map(|later| of_later_writes(remedies, member, later)));
    if *gaps > 0 {
        let text = "lists backups with a gap: some past revisions can't be restored";
        all.push(problem(Note, "backup-gap", text, format!("{} shows which", backup(BackupAction::List))));
    }
    all.extend(of_recipients(remedies.status, report).or_else(|| {
        let advice = format!("{} begins a chain that they open", backup(BackupAction::Full));
        (!report.keys_trouble.is_empty()).then(|| problem(Note, "backup-recipients", &report.keys_trouble, advice))
    }));
    if let Some(newest) = report.corrupt.last() {
        let text =
            format!("has found corrupt backups in its target, {} in all, such as {newest}", report.corrupt.len());
        let advice = "check the target's storage; a restore passes over them, and this note ends when they expire";
        all.push(problem(Note, "backup-corrupt", text, advice));
    }
    all.extend(of_failed_check(report));
    if report.is_in_data_dir {
        let text = "keeps its backups inside its data directory, so both would be lost together";
        let advice = "set --backup-to to a bucket, or to a directory on another disk";
        all.push(problem(Note, "backup-in-data-dir", text, advice));
    }
    if !report.delete_refusal.is_empty() {
        let text = format!("can't delete expired backups: {}", report.delete_refusal);
        let advice = "allow the member to delete in the target, unless they are locked; it tries again within an hour";
        all.push(problem(Note, "backup-undeleted", text, advice));
    }
    if !report.unmarked_target.is_empty() {
        let text = format!(
            "can't mark a former backup target, so a restore from there would give an old state: {}",
            report.unmarked_target
        );
        let [retry, give_up] = [BackupAction::Now, BackupAction::AcceptLoss].map(backup);
        let advice = format!("make it reachable, and run {retry}; if nobody will restore from it, run {give_up}");
        all.push(problem(Note, "backup-unmarked", text, advice));
    }
    if *held > 0 {
        let text = format!("holds {held} backups that an earlier schedule has kept, and the present one would delete");
        all.push(problem(
            Note,
            "backup-held",
            text,
            remedies.with_quorum(format!("to delete them, run {}", backup(BackupAction::AcceptRetention))),
        ));
    }
    all
}

fn of_recipients(status: &ClusterStatusResponse, report: &BackupReport) -> Option<Problem> {
    let own = report.recipients.as_ref()?;
    let all = status.members.iter().filter_map(|member| member.report.as_ref()?.backups.as_ref()?.recipients.as_ref());
    let (severity, text) = match all.flat_map(|keys| keys.split_terminator(',')).find(|key| !own.contains(key)) {
        Some(_) if own.is_empty() => (Warning, "does not encrypt its backups, but another member does".to_owned()),
        Some(key) => (Note, format!("writes backups that the holder of {key} can't read, unlike another member")),
        None if report.lacks_recipients => {
            (Warning, "does not encrypt its backups, but others in its target are encrypted".to_owned())
        }
        None => return None,
    };
    let advice = "give all members the same --backup-recipients; backups that are taken already stay as they are";
    Some(problem(severity, "backup-recipients", text, advice))
}

fn of_failed_check(report: &BackupReport) -> Option<Problem> {
    let cause = &report.download_failure;
    if cause.is_empty() {
        return None;
    }
    if report.is_unreadable {
        let text = format!("has been unable to read the newest backups for an hour, so a restore may fail: {cause}");
        let advice = "check the target, and the member's permission to read it";
        return Some(problem(Warning, "backup-unverified", text, advice));
    }
    let text = format!("could not verify the newest backups, which may well be intact: {cause}");
    let advice = "backups go on, and the member tries again; `kuorum backup verify` checks them from any machine";
    Some(problem(Note, "backup-unverified", text, advice))
}

fn of_later_writes(remedies: &Remedies<'_>, member: &MemberStatus, later: LaterWrites) -> Problem {
    let LaterWrites { revision, branch } = later;
    let text = format!(
        "lacks writes that the backups have, up to revision {revision}: it was forced or rolled back, or a copy of it \
         has run"
    );
    let advice = format!(
        "to list those writes and put them back, follow \"backup-ahead\" in the manual with --cluster={branch:x}; once \
         nothing of them is needed, run {}",
        remedies.at([member], Command::Backup(BackupAction::AcceptLoss))
    );
    problem(Warning, "backup-ahead", text, advice)
}

/// Members that share a target all see the same earlier history, so it is reported once.
fn of_earlier_history(remedies: &Remedies<'_>) -> Option<Problem> {
    let (member, report, earlier) = remedies.status.members.iter().find_map(|member| {
        let report = member.report.as_ref()?;
        Some((member, report, report.backups.as_ref()?.earlier_history.as_ref()?))
    })?;
    let text = format!(
        "the cluster was founded anew and is at revision {}, but its backups of an earlier history reach revision {}, \
         from {}",
        report.revision,
        earlier.revision,
        date::text(earlier.taken_ms)
    );
    let target = earlier.target.clone().unwrap_or_default();
    let history = earlier.history;
    let restore = match target.plugin.as_str() {
        "" => format!(
            "start them with {} --restore-cluster={history:x}",
            command::flag("restore-from", &target.directory)
        ),
        plugin => format!(
            "start them with --restore-cluster={history:x}, with the component of the plugin {plugin} in \
             --restore-from, and with its policy file in --restore-settings"
        ),
    };
    let advice = format!(
        "stop the clients; if the members' disks are only not mounted, stop the members, mount the disks, and start \
         the members; to restore the backups, stop all members, move their data directories away, add \
         --notify-clients to their flags, and {restore}; only if the new cluster is intended, run {}",
        remedies.at([member], Command::Backup(BackupAction::AcceptHistory))
    );
    Some(problem(Critical, "earlier-history", text, advice))
}

/// Like an earlier history, it is reported once.
fn of_shared_target(status: &ClusterStatusResponse) -> Option<Problem> {
    let name = status.members.iter().find_map(|member| member.report.as_ref()?.backups.as_ref()?.shared_as)?;
    let text = "another cluster has written to the backup target at the same time, so a restore will not choose one";
    let advice = format!(
        "to restore this cluster, add --restore-cluster={name:x}; give the other one, such as a rehearsal, a \
         --backup-to of its own; if it is the other site, check with `kuorum status` there that only one serves"
    );
    Some(problem(Note, "backup-shared", text, advice))
}

fn of_different_targets(status: &ClusterStatusResponse) -> Option<Problem> {
    let targets = backup_targets::distinct(&status.members);
    if targets.len() < 2 {
        return None;
    }
    let uses = targets.iter().map(|target| format!("{} on {}", target.name, target.members.join(" and ")));
    let text = format!("the members back up to different targets: {}", Vec::from_iter(uses).join(", "));
    let advice = "give all members the same --backup-to, a bucket or a shared directory; a restore reads one target, \
                  and that gets no backups while its members are down";
    Some(problem(Note, "backup-targets-differ", text, advice))
}

fn of_backup_age(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    let reports = || status.members.iter().filter_map(|member| member.report.as_ref());
    if reports().all(|report| report.backups.is_none()) {
        let advice = "start the members with --backup-to and a URL such as s3://BUCKET/PREFIX, or a directory";
        let is_known = reports().count() == status.members.len();
        return is_known.then(|| problem(Note, "no-backups", "the cluster takes no backups", advice));
    }
    let takers = voters(status).filter(|member| member.report.as_ref().is_some_and(|report| report.backups.is_some()));
    let now = remedies.at(takers, Command::Backup(BackupAction::Now));
    let Some(last) = &status.last_backup else {
        if is_target_unlisted(status) {
            let text = "no member has listed the backup target yet, so its backups are unknown";
            return Some(problem(Note, "no-backup-yet", text, "wait a few seconds; if this lasts, check the target"));
        }
        return Some(problem(Note, "no-backup-yet", "there is no backup yet", format!("run {now}")));
    };
    let has_changed = reports().any(|report| report.revision > last.revision);
    (has_changed && status.now_ms.saturating_sub(last.taken_ms) > BACKUP_AGE_MS_MAX).then(|| {
        let text = format!("the last backup is from {}, and keys have changed since", date::text(last.taken_ms));
        problem(Warning, "backup-old", text, format!("run {now}, and check the schedule"))
    })
}
