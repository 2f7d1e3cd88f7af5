//! The problems of backups. Their lag is in [`crate::backup_lag`].
//!
//! The *target* is the directory, bucket or plugin that stores the backups. The *recipients* are the public age keys
//! for which backups are encrypted. An *earlier history* is that of a cluster that used the target before this one was
//! bootstrapped.

use kuorum_base::clock::date;
use kuorum_base::command::{self, BackupAction, Command, PluginAction};
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::member_state::BackupReach;
use kuorum_policy::jobs::backup_plan::is_schedule_failure;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, LaterWrites, MemberStatus, Problem};

use crate::backup_lag::is_target_unlisted;
use crate::backup_targets::{self, report_of};
use crate::codes::{ProblemCode, problem};
use crate::quorum::{member_serves_reads, voters};
use crate::remedies::Remedies;
use crate::state_json::state_of;

const BACKUP_AGE_MS_MAX: u64 = 48 * 3_600_000;

/// Returns the cluster's history ID. Below the feature level that records it, that is the id of a member's backups.
pub fn history_id(status: &ClusterStatusResponse) -> Option<u64> {
    if let Some(record) = &status.history {
        return Some(record.id);
    }
    status.members.iter().find_map(|member| match state_of(member)?.backup_reach()? {
        BackupReach::Until(end) => Some(end.history),
        BackupReach::Unknown => None,
    })
}

/// Returns the problems of backups that concern the whole cluster.
pub(crate) fn find_for_cluster(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    // The advice for a missing or old backup is to take one. That must wait until an earlier history is dealt with.
    problems.extend(find_earlier_history(remedies).or_else(|| find_missing_or_old_backup(remedies)));
    problems.extend(find_mass_deletion(remedies));
    problems.extend(find_shared_target(remedies));
    problems.extend(find_different_targets(remedies.status));
    problems
}

/// Returns the problems in one member's report on its backups, without the member's name.
pub(crate) fn find_for_member(remedies: &Remedies<'_>, member: &MemberStatus, report: &BackupReport) -> Vec<Problem> {
    let backups = MemberBackups { remedies, member, report };
    let findings = [
        backups.find_failure(),
        backups.find_loss(),
        backups.find_later_writes(),
        backups.find_gap(),
        backups.find_missing_recipient().or_else(|| backups.find_changed_recipients()),
        backups.find_corruption(),
        backups.find_failed_verification(),
        backups.find_target_in_data_dir(),
        backups.find_refused_deletion(),
        backups.find_unmarked_target(),
        backups.find_held_backups(),
        backups.find_target_warnings(),
    ];
    findings.into_iter().flatten().collect()
}

/// One member's report on its backups. Each `find_` method returns `None` if the member does not have that problem.
struct MemberBackups<'a> {
    remedies: &'a Remedies<'a>,
    member: &'a MemberStatus,
    report: &'a BackupReport,
}

impl MemberBackups<'_> {
    /// Returns a `kuorum backup` command for this member, in backticks.
    fn command(&self, action: BackupAction) -> String {
        self.remedies.command_at([self.member], Command::Backup(action))
    }

    /// Finds that the member can't take backups, or that the plugin for the backup schedule fails.
    fn find_failure(&self) -> Option<Problem> {
        let cause = &self.report.trouble;
        if cause.is_empty() {
            return None;
        }

        if is_schedule_failure(cause) {
            let text = format!("does not follow the backup schedule: {cause}");
            let list = self.remedies.command(Command::PluginList);
            let advice = format!("{list} says why; until the plugin works again, the flags schedule the backups");
            let found = problem(Warning, ProblemCode::BackupFailed, text, advice);
            return Some(found.summary("the backup schedule plugin fails", &[cause], format!("see why with {list}")));
        }

        let backup_now = self.command(BackupAction::Now);
        let advice = format!("check the backup target, then run {backup_now}");
        let found = problem(Warning, ProblemCode::BackupFailed, format!("takes no new backup: {cause}"), advice);
        Some(found.summary(
            "backups fail",
            &[cause],
            format!("mount or repair the backup target, then run {backup_now}"),
        ))
    }

    /// Finds that backups have disappeared from the target.
    fn find_loss(&self) -> Option<Problem> {
        let loss = &self.report.loss;
        if loss.is_empty() {
            return None;
        }

        let list = self.command(BackupAction::List);
        let mut advice = format!("check that the target is mounted; {list} shows what can still be restored");
        if self.remedies.commits_writes {
            let accept = self.command(BackupAction::AcceptLoss);
            advice += &format!("; only if the backups are gone for good, run {accept}");
        }
        let fix = format!("check that the target is mounted; {list} shows what is left");
        let found = problem(Warning, ProblemCode::BackupLost, format!("has lost backups: {loss}"), advice);
        Some(found.summary("backups are missing from the target", &[loss], fix))
    }

    /// Finds that the backups have writes that the cluster does not have.
    fn find_later_writes(&self) -> Option<Problem> {
        let LaterWrites { revision, branch } = self.report.later_writes?;
        let text = format!(
            "is missing writes that the backups have, up to revision {revision}: the cluster was forced, rolled \
             back or restored from an older state, or a copy of the cluster wrote to the same target"
        );
        let advice = format!(
            "to list those writes and put them back, follow \"backup-ahead\" in the manual with --cluster={branch:x}; \
             once you need none of them, run {}",
            self.command(BackupAction::AcceptLoss)
        );
        let fact = format!("they reach revision {revision}; the cluster was forced, rolled back, restored or copied");
        let fix = format!("put those writes back: follow \"backup-ahead\" in the manual with --cluster={branch:x}");
        let found = problem(Warning, ProblemCode::BackupAhead, text, advice);
        Some(found.summary("the backups have writes that the cluster lacks", &[&fact], fix))
    }

    /// Finds that some revisions between the oldest and the newest backup can't be restored.
    fn find_gap(&self) -> Option<Problem> {
        if self.report.gaps == 0 {
            return None;
        }

        let text = "lists backups with a gap: some past revisions can't be restored";
        let advice = format!("{} shows which revisions", self.command(BackupAction::List));
        let found = problem(Note, ProblemCode::BackupGap, text, &advice);
        Some(found.summary("the backups have a gap", &["some past revisions can't be restored"], advice))
    }

    /// Finds that the member does not encrypt its backups for a key that another member uses, or not at all although
    /// other backups are encrypted.
    fn find_missing_recipient(&self) -> Option<Problem> {
        // An older build does not report its recipients.
        let own_keys = self.report.recipients.as_ref()?;
        let key_lists = self.remedies.status.members.iter().filter_map(|member| report_of(member)?.recipients.as_ref());
        let missing_key = key_lists.flat_map(|keys| keys.split_terminator(',')).find(|key| !own_keys.contains(key));

        let (severity, text) = match missing_key {
            Some(_) if own_keys.is_empty() => {
                (Warning, "does not encrypt its backups, but another member does".to_owned())
            }
            Some(key) => (Note, format!("writes backups that the holder of {key} can't read, unlike another member")),
            None if self.report.lacks_recipients => {
                (Warning, "does not encrypt its backups, but others in its target are encrypted".to_owned())
            }
            None => return None,
        };
        let advice = "give all members the same --backup-recipients; existing backups stay as they are";
        let headline = if severity == Warning { "backups are not encrypted" } else { "backups lack a recipient" };
        let fix = "give all members the same --backup-recipients";
        let found = problem(severity, ProblemCode::BackupRecipients, &text, advice);
        Some(found.summary(headline, &[&format!("the member {text}")], fix))
    }

    /// Finds that the present recipients can't decrypt the backups that a restore would need.
    fn find_changed_recipients(&self) -> Option<Problem> {
        let text = &self.report.keys_trouble;
        if text.is_empty() {
            return None;
        }

        let full = self.command(BackupAction::Full);
        let advice = format!("run {full}, which takes a full backup that the present keys can decrypt");
        let found = problem(Note, ProblemCode::BackupRecipients, text, advice);
        Some(found.summary("the present keys may not open the backups", &[text], format!("run {full}")))
    }

    /// Finds corrupt backups in the target.
    fn find_corruption(&self) -> Option<Problem> {
        let newest = self.report.corrupt.last()?;
        let count = self.report.corrupt.len();
        let text = format!("has found corrupt backups in its target, {count} in all, such as {newest}");
        let advice = "check the target's storage; a restore skips those backups, and this note ends when they expire";
        let fact = format!("{count} in all, such as {newest}; a restore skips them");
        let found = problem(Note, ProblemCode::BackupCorrupt, text, advice);
        Some(found.summary("some backups are corrupt", &[&fact], "check the storage of the backup target"))
    }

    /// Finds that the newest backups could not be verified, which does not prove them corrupt.
    fn find_failed_verification(&self) -> Option<Problem> {
        let cause = &self.report.download_failure;
        if cause.is_empty() {
            return None;
        }

        if self.report.is_unreadable {
            let text =
                format!("has been unable to read the newest backups for an hour, so a restore may fail: {cause}");
            let advice = "check the target, and the member's permission to read it";
            let found = problem(Warning, ProblemCode::BackupUnverified, text, advice);
            return Some(found.summary("backups can't be read, so a restore may fail", &[cause], advice));
        }

        let text = format!("could not verify the newest backups, but they are not proven corrupt: {cause}");
        let advice = "backups go on, and the member tries again; `kuorum backup verify` checks them from any machine";
        let found = problem(Note, ProblemCode::BackupUnverified, text, advice);
        Some(found.summary("the newest backups could not be verified", &[cause], "wait for the member's next attempt"))
    }

    /// Finds that the target is a directory inside the member's data directory.
    fn find_target_in_data_dir(&self) -> Option<Problem> {
        if !self.report.is_in_data_dir {
            return None;
        }

        let text = "keeps its backups inside its data directory, so both would be lost together";
        let advice = "set --backup-to to a bucket, or to a directory on another disk";
        let found = problem(Note, ProblemCode::BackupInDataDir, text, advice);
        Some(found.summary("the backups are inside the data directory", &[], advice))
    }

    /// Finds that the target refuses to delete expired backups.
    fn find_refused_deletion(&self) -> Option<Problem> {
        let cause = &self.report.delete_refusal;
        if cause.is_empty() {
            return None;
        }

        let advice = "unless the backups are locked on purpose, allow the member to delete in the target; the member \
            tries again within an hour";
        let fix = "unless the backups are locked on purpose, allow the member to delete in the target";
        let found =
            problem(Note, ProblemCode::BackupUndeleted, format!("can't delete expired backups: {cause}"), advice);
        Some(found.summary("expired backups can't be deleted", &[cause], fix))
    }

    /// Finds that a former target could not be marked as replaced.
    fn find_unmarked_target(&self) -> Option<Problem> {
        let cause = &self.report.unmarked_target;
        if cause.is_empty() {
            return None;
        }

        let text = format!(
            "can't mark a former backup target as replaced, so a restore from there would give an old state: {cause}"
        );
        let retry = self.command(BackupAction::Now);
        let give_up = self.command(BackupAction::AcceptLoss);
        let advice =
            format!("make that target reachable, and run {retry}; if nobody will restore from it, run {give_up}");
        let fix = format!("make that target reachable, and run {retry}");
        let found = problem(Note, ProblemCode::BackupUnmarked, text, advice);
        Some(found.summary("a former backup target is not marked as replaced", &[cause], fix))
    }

    /// Finds that the target's plugin works, but has logged a warning, such as a lock that it can't confirm.
    fn find_target_warnings(&self) -> Option<Problem> {
        if self.report.target_warnings.is_empty() {
            return None;
        }

        let warnings = self.report.target_warnings.join("; ");
        let text = format!("has a warning from its backup target: {warnings}");
        let advice = "the member's log has the details; this note ends a day after the last warning";
        let found = problem(Note, ProblemCode::Plugin, text, advice);
        Some(found.summary("the backup target has logged a warning", &[&warnings], advice))
    }

    /// Finds backups that stay for a while after a change of the schedule. A mass deletion is a problem of its own.
    fn find_held_backups(&self) -> Option<Problem> {
        let in_mass_deletion = self.report.mass_deletion.as_ref().map_or(0, |mass| mass.backups);
        let count = self.report.held.saturating_sub(in_mass_deletion);
        if count == 0 {
            return None;
        }

        let text = format!("holds {count} backups that an earlier schedule kept, and the present one would delete");
        let advice = format!("to delete them now, run {}", self.command(BackupAction::AcceptRetention));
        let fact = format!("the present schedule would delete {count} of them");
        let found = problem(Note, ProblemCode::BackupHeld, text, self.remedies.if_writes_commit(advice));
        Some(found.summary("backups of the earlier schedule are held", &[&fact], "wait; they expire by themselves"))
    }
}

/// Returns a problem if the target has backups of an earlier history. Members that share a target all see the same
/// one, so only the first member's is reported.
fn find_earlier_history(remedies: &Remedies<'_>) -> Option<Problem> {
    let mut members = remedies.status.members.iter();
    let member = members.find(|member| report_of(member).is_some_and(|report| report.earlier_history.is_some()))?;
    let earlier = report_of(member)?.earlier_history.as_ref()?;
    let revision = member.report.as_ref()?.revision;
    let history = earlier.history;
    let accept = remedies.command_at([member], Command::Backup(BackupAction::AcceptHistory));

    // A restore discards the cluster's writes, so it is advised only if the cluster can't have those in the backups.
    let is_behind = member_serves_reads(member) && revision < earlier.revision;
    if !earlier.is_proven && !is_behind && !is_enabled(Failpoint::InferenceAdvisesRestore) {
        let text = format!(
            "the target has backups of the history {history:x}, up to revision {}, and the cluster can't tell whether \
             it has their writes",
            earlier.revision
        );
        let advice = format!(
            "keep the cluster running, and compare its keys with those backups, as \"earlier-history\" in the manual \
             shows; if nothing is missing, run {accept}"
        );
        let fact = format!("the backups of the history {history:x} reach revision {}", earlier.revision);
        let fix = "compare them with the cluster's keys: follow \"earlier-history\" in the manual";
        let found = problem(Warning, ProblemCode::EarlierHistory, text, advice);
        return Some(found.summary("the target has backups that may be of another cluster", &[&fact], fix));
    }

    let text = format!(
        "the cluster was bootstrapped again and is at revision {revision}, but its backups of an earlier history reach \
         revision {}, from {}",
        earlier.revision,
        date::text(earlier.taken_ms)
    );

    let target = earlier.target.clone().unwrap_or_default();
    let flags = if target.plugin.is_empty() {
        format!("{} --restore-cluster={history:x}", command::flag("restore-from", &target.directory))
    } else {
        format!(
            "--restore-cluster={history:x}, with the component of the plugin {} in --restore-from, and with its policy \
             file in --restore-settings",
            target.plugin
        )
    };
    let advice = format!(
        "stop the clients; if the members' disks are just not mounted, stop the members, mount the disks, and start \
         the members; to restore the backups, stop all members, move their data directories away, add \
         --notify-clients to their flags, and start them with {flags}; only if the new cluster is intended, run \
         {accept}"
    );
    let fact = format!("the cluster is at revision {revision}, but its backups reach revision {}", earlier.revision);
    let fix = "stop the clients, and mount the members' data volumes; if those are lost, restore the backups";
    let found = problem(Critical, ProblemCode::EarlierHistory, text, advice);
    Some(found.summary("the cluster started empty, and its data is only in the backups", &[&fact], fix))
}

/// Returns one warning if any member has seen another cluster write to its target.
fn find_shared_target(remedies: &Remedies<'_>) -> Option<Problem> {
    let members = &remedies.status.members;
    // The problem `backup-ahead` has the same cause, and its remedy ends both.
    if members.iter().filter_map(report_of).any(|report| report.later_writes.is_some()) {
        return None;
    }
    let (member, own_id) = members.iter().find_map(|member| Some((member, report_of(member)?.shared_as?)))?;

    let text = "another cluster has written to the backup target at the same time: clients may be using both, and a \
        restore can't choose between them";
    let accept = remedies.command_at([member], Command::Backup(BackupAction::AcceptHistory));
    let advice = format!(
        "stop the cluster that should not run, or give it a --backup-to of its own; if this cluster is the one to \
         keep, then run {accept}. Until then, a restore of this cluster needs --restore-cluster={own_id:x}"
    );
    let fact = "clients may be using both, and a restore can't choose between them";
    let fix = format!("stop the cluster that should not run; if you keep this one, run {accept}");
    let found = problem(Warning, ProblemCode::BackupShared, text, advice);
    Some(found.summary("another cluster writes to the same backup target", &[fact], fix))
}

/// Returns a warning if a mass deletion of backups waits. Members that share a target all hold the same one, so only
/// the one that is due first is reported.
fn find_mass_deletion(remedies: &Remedies<'_>) -> Option<Problem> {
    let members = remedies.status.members.iter();
    let held = members.filter_map(|member| Some((member, report_of(member)?.mass_deletion.as_ref()?)));
    let (member, mass) = held.min_by_key(|(_, mass)| mass.at_ms)?;

    let schedule = if mass.plugin.is_empty() { "--backup-keep" } else { &mass.plugin };
    let at = date::text(mass.at_ms);
    let fact = format!("{schedule} will delete {} backups ({} full) at {at}", mass.backups, mass.full_backups);
    let text = format!("{fact}; a mass deletion waits for a day, so that you can stop it");

    let plugin_command = |action| remedies.command(Command::Plugin { action, name: &mass.plugin });
    let stop = if mass.plugin.is_empty() {
        "activate the backup schedule that has kept them, or raise --backup-keep".to_owned()
    } else if mass.can_roll_back {
        let rollback = plugin_command(PluginAction::Rollback);
        format!("correct the plugin or the keys that it reads, or undo its last change with {rollback}")
    } else {
        let inspect = plugin_command(PluginAction::Inspect);
        format!("correct the plugin or the keys that it reads ({inspect} shows its last plan)")
    };
    let accept = remedies.command_at([member], Command::Backup(BackupAction::AcceptRetention));
    let advice = format!("to keep the backups, {stop}; to delete them now, run {accept}");
    let found = problem(Warning, ProblemCode::BackupDeletion, text, advice);
    Some(found.summary("the schedule is about to delete many backups", &[&fact], format!("to keep them, {stop}")))
}

/// Returns a note if the voters do not all use the same target.
fn find_different_targets(status: &ClusterStatusResponse) -> Option<Problem> {
    let targets = backup_targets::distinct_targets(&status.members);
    if targets.len() < 2 {
        return None;
    }

    let uses: Vec<_> =
        targets.iter().map(|target| format!("{} on {}", target.name, target.members.join(" and "))).collect();
    let text = format!("the members back up to different targets: {}", uses.join(", "));
    let advice = "give all members the same --backup-to, a bucket or a shared directory; a restore reads only one \
        target, and a target gets no backups while its members are down";
    let fix = "give all members the same --backup-to, a bucket or a shared directory";
    let found = problem(Note, ProblemCode::BackupTargetsDiffer, text, advice);
    Some(found.summary("the members back up to different targets", &[&uses.join(", ")], fix))
}

/// Returns a problem if backups are off, if there is no backup yet, or if the last one is too old.
fn find_missing_or_old_backup(remedies: &Remedies<'_>) -> Option<Problem> {
    let status = remedies.status;
    if status.members.iter().all(|member| report_of(member).is_none()) {
        // A member without a report may still take backups.
        if status.members.iter().any(|member| member.report.is_none()) {
            return None;
        }
        let advice = "start the members with --backup-to and a URL such as s3://BUCKET/PREFIX, or a directory";
        let text = "the cluster takes no backups";
        return Some(problem(Note, ProblemCode::NoBackups, text, advice).summary(text, &[], advice));
    }

    let voters_with_target = voters(status).filter(|voter| report_of(voter).is_some());
    let backup_now = remedies.command_at(voters_with_target, Command::Backup(BackupAction::Now));
    let Some(last) = &status.last_backup else {
        // There have been backups, and `backup-lost` says what to do.
        if status.members.iter().filter_map(report_of).any(|report| !report.loss.is_empty()) {
            return None;
        }
        if is_target_unlisted(status) {
            let text = "no member has listed the backup target yet, so its backups are unknown";
            let advice = "wait a few seconds; if this lasts, check the target";
            let found = problem(Note, ProblemCode::NoBackupYet, text, advice);
            return Some(found.summary("no member has listed the backup target yet", &[], advice));
        }
        let text = "there is no backup yet";
        let advice = format!("run {backup_now}");
        return Some(problem(Note, ProblemCode::NoBackupYet, text, &advice).summary(text, &[], advice));
    };

    let mut reports = status.members.iter().filter_map(|member| member.report.as_ref());
    let have_keys_changed = reports.any(|report| report.revision > last.revision);
    let age_ms = status.now_ms.saturating_sub(last.taken_ms);
    if !have_keys_changed || age_ms <= BACKUP_AGE_MS_MAX {
        return None;
    }

    let text = format!("the last backup is from {}, and keys have changed since", date::text(last.taken_ms));
    let found = problem(Warning, ProblemCode::BackupOld, &text, format!("run {backup_now}, and check the schedule"));
    Some(found.summary("the last backup is over two days old", &[&text], format!("run {backup_now}")))
}
