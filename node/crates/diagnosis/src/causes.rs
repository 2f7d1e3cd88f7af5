//! Which problems follow from which. The groups of the status, the events and the alerts' inhibition rules all come
//! from the one table here.
//!
//! A *cause* is the problem whose remedy comes first, and usually ends the other too. For an outage that is the outage
//! itself, since its advice covers all members that take part in it.

#[cfg(test)]
mod tests;

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::jobs::backup_plan::is_schedule_failure;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem};

use self::Reach::{Cluster, Member};
use crate::alarm_problems::has_only_disk_alarm;
use crate::backup_targets::report_of;
use crate::codes::ProblemCode::{self, *};
use crate::remedies::has_kind;

/// Where a cause has its consequences.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reach {
    /// On any member.
    Cluster,
    /// Only on the member that has the cause.
    Member,
}

/// Each cause with its consequences. No problem follows from itself, however indirectly.
const CAUSES: &[(ProblemCode, Reach, &[ProblemCode])] = &[
    // The advice to start, rebuild or replace a member is wrong until one side is chosen.
    (SplitBrain, Cluster, &[Diverged, MemberUnreachable, MemberWaiting, PeerBlocked, BackupShared, BackupAhead]),
    (SplitBrain, Cluster, &[MemberMissing]),
    (NoQuorum, Cluster, &[MemberUnreachable, MemberWaiting, MemberStalled, RunsEtcd, PeerUrl, PeerBlocked]),
    (NoQuorum, Cluster, &[NoLeader, Lag, BackupBehind]),
    (NoLeader, Cluster, &[MemberUnreachable, MemberStalled, Lag, BackupBehind]),
    (Stalled, Cluster, &[DiskFull, DiskHung, SlowDisk, MemberUnreachable, MemberStalled, Lag, BackupBehind]),
    (DiskFull, Cluster, &[AlarmNoSpace]),
    (DiskFull, Member, &[MemberStalled, Lag]),
    (AlarmNoSpace, Cluster, &[Quota, QuotaWarning]),
    (Quota, Cluster, &[QuotaWarning]),
    (AlarmCorrupt, Member, &[MemberWaiting, MemberStalled, Lag]),
    (DataCorrupt, Member, &[MemberStalled, Lag]),
    (CertificateExpired, Member, &[CertificateRefused, MemberUnreachable, PeerBlocked]),
    (CertificateRefused, Member, &[MemberUnreachable, PeerBlocked]),
    (MemberWaiting, Member, &[MemberUnreachable, MemberMissing, MemberStalled, PeerBlocked, Lag, StandbyLag]),
    (PeerUrl, Member, &[MemberUnreachable, PeerBlocked]),
    (MemberUnreachable, Member, &[MemberStalled, PeerBlocked, Lag, StandbyLag, LeaderPriority]),
    (DiskHung, Member, &[MemberStalled, Lag, WatchLag, StandbyLag, LeaderPriority]),
    (SlowDisk, Member, &[MemberStalled, Lag, StandbyLag]),
    (MemberStalled, Member, &[MemberMissing, Lag, StandbyLag, LeaderPriority]),
    // A learner is promoted once it has caught up.
    (Lag, Member, &[MemberMissing]),
    (MemberMissing, Cluster, &[TwoVoters, EvenVoters]),
    (StandbyVotes, Cluster, &[EvenVoters]),
    // A member that still reads its target has lost its backups for another reason.
    (BackupFailed, Member, &[BackupLost]),
    (BackupFailed, Cluster, &[BackupTail, BackupBehind, BackupOld, BackupUnverified, Plugin]),
    (BackupFailed, Cluster, &[NoBackupYet, BackupGap, BackupUndeleted]),
    (BackupLost, Cluster, &[BackupTail, BackupBehind, BackupOld, BackupUnverified, NoBackupYet, BackupGap]),
    (BackupTail, Cluster, &[BackupBehind]),
    (BackupBehind, Cluster, &[BackupOld]),
    (PluginOff, Cluster, &[NoticesPaused, BackupTail, NoBackups]),
];

/// Returns where `consequence` can follow from `cause`, or `None` if it never does.
fn reach(cause: ProblemCode, consequence: ProblemCode) -> Option<Reach> {
    let row = CAUSES.iter().find(|(code, _, consequences)| *code == cause && consequences.contains(&consequence))?;
    Some(row.1)
}

/// Returns true if the codes and the members of two problems allow that one follows from the other.
pub(crate) fn may_follow(cause: (ProblemCode, &str), consequence: (ProblemCode, &str)) -> bool {
    match reach(cause.0, consequence.0) {
        Some(Cluster) => true,
        Some(Member) => cause.1 == consequence.1,
        None => false,
    }
}

/// Returns true if, in this status, `consequence` follows from `cause`. A problem never hides behind a milder one.
pub(crate) fn follows(status: &ClusterStatusResponse, cause: &Problem, consequence: &Problem) -> bool {
    let (Some(cause_code), Some(code)) = (ProblemCode::of(cause), ProblemCode::of(consequence)) else { return false };
    if consequence.severity > cause.severity || !may_follow((cause_code, &cause.member), (code, &consequence.member)) {
        return false;
    }

    // These codes each stand for several situations, and only some of those are related.
    match (cause_code, code) {
        (DiskFull, AlarmNoSpace) => has_only_disk_alarm(status),
        (AlarmNoSpace, _) => !has_only_disk_alarm(status),
        (BackupFailed, Plugin) if has_schedule_failure(status, &cause.member) => {
            is_plugin_of_kind(status, &consequence.plugin, PolicyKind::BackupSchedule)
        }
        (BackupFailed, Plugin) => is_plugin_of_kind(status, &consequence.plugin, PolicyKind::BackupTarget),
        (BackupFailed, _) => !has_schedule_failure(status, &cause.member),
        (PluginOff, BackupTail) => status.members.iter().all(|member| report_of(member).is_none()),
        _ => true,
    }
}

/// Returns true if this member's backups fail because of the schedule plugin, and not because of the target.
fn has_schedule_failure(status: &ClusterStatusResponse, name: &str) -> bool {
    let member = status.members.iter().find(|member| member.name == name);
    member.and_then(report_of).is_some_and(|report| is_schedule_failure(&report.trouble))
}

fn is_plugin_of_kind(status: &ClusterStatusResponse, name: &str, kind: PolicyKind) -> bool {
    status.policies.iter().any(|policy| policy.name == name && has_kind(policy, kind))
}
