//! The rule that no advice of `status` loses an acknowledged write.
//!
//! One advice about backups discards writes: to move the data directories away, and restore an earlier history. The
//! check follows it in thought. It must bring back a write that the cluster does not have.

use std::sync::Arc;

use kuorum_backup::EarlierBackups;
use kuorum_diagnosis::{Observation, ProblemCode, assess};
use kuorum_proto::kuorum::v1::{BackupReport, EarlierHistory, MemberReport, MemberStatus, Severity};

use super::bucket::View;
use super::process::{Process, Seat};
use super::restore::Attempt;
use super::{EPOCH_MS, State, World};

impl World {
    /// Checks what each member of the production cluster advises.
    pub(super) fn check_advice(&self, processes: &[Arc<Process>]) {
        for process in processes {
            let Some(earlier) = process.handle.status().earlier_history else { continue };
            let seat = process.host.seat;
            let mut state = self.state();
            if seat.cluster == state.production && state.advises_restore(seat, earlier) {
                state.check_advised_restore(seat, earlier.end.branch);
            }
        }
    }
}

impl State {
    /// Returns true if `status` tells the operator to replace the cluster by the backups that a member reports.
    fn advises_restore(&self, seat: Seat, EarlierBackups { end, is_proven }: EarlierBackups) -> bool {
        let cluster = &self.clusters[seat.cluster];
        let member = &cluster.members[seat.member];
        let earlier = EarlierHistory {
            revision: end.revision,
            taken_ms: end.taken_ms,
            history: end.branch,
            target: None,
            is_proven,
        };
        let report = MemberReport {
            revision: cluster.entry(member.applied).content.revision,
            serves_reads: cluster.is_current(seat.member, self.now_ms) && member.applied == cluster.committed(),
            backups: Some(BackupReport { earlier_history: Some(earlier), ..BackupReport::default() }),
            ..MemberReport::default()
        };

        let status = assess(Observation {
            now_ms: EPOCH_MS + self.now_ms,
            cluster_id: cluster.id,
            member_id: member.id,
            leader: cluster.leader(self.now_ms),
            committed: cluster.committed(),
            members: vec![MemberStatus { id: member.id.0, report: Some(report), ..MemberStatus::default() }],
            alarms: Vec::new(),
            quota_warning: None,
            policies: Vec::new(),
            switched_off: Vec::new(),
            history: None,
            endpoint: String::new(),
        });
        let problem = status.problems.iter().find(|problem| problem.code == ProblemCode::EarlierHistory.as_str());
        problem.is_some_and(|problem| problem.severity() == Severity::Critical)
    }

    fn check_advised_restore(&mut self, seat: Seat, branch: u64) {
        let attempt = Attempt::newest(self.clusters[seat.cluster].bucket, View::Intact, Some(branch));
        let Ok(restored) = self.restore_as_advised(attempt) else { return };

        let cluster = &self.clusters[seat.cluster];
        let has_all_writes = cluster.log.iter().any(|entry| entry.content == restored.content);
        let loses_writes = cluster.last().content != restored.content;
        // Only a history record shows which cluster was first, once the first backups are lost.
        let is_rehearsal = restored.cluster > seat.cluster && self.params.history_from_ms == Some(0);
        if (has_all_writes || is_rehearsal) && loses_writes {
            let revision = restored.content.revision;
            return self.violate(format!("the advice of {seat:?} loses the writes after revision {revision}"));
        }
        self.count("status advises a restore that brings writes back");
    }
}
