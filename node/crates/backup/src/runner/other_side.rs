//! Watches the backups of the members that this one can't reach, or has dropped. If those grow, that side is alive.

use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::history::Branches;
use crate::state::Fork;

/// A forced member lists often for this long after its start, and after each sign of the other side.
const ALERT_MS: u64 = 120_000;

#[derive(Default)]
pub(super) struct OtherSide {
    is_cut_off: bool,
    /// The watched branch, and its revision at the last listing.
    seen: Option<(u64, i64)>,
    grown_at_ms: Option<u64>,
}

impl BackupRunner {
    /// Brings the next listing forward while others may write backups that this member lacks. An operator who recovers
    /// from it must know how far those reach.
    pub(super) fn look_out_for_other_side(&mut self) {
        let env = &self.deps.env;
        let is_learner = env.members().iter().any(|peer| peer.id == self.deps.settings.member_id && peer.is_learner);
        // A learner never campaigns, so it names its last leader for ever.
        self.other_side.is_cut_off = env.raft().leader.is_none() || (is_learner && env.read_index().is_err());
        let quiet_ms = self.now_ms() - self.other_side.grown_at_ms.unwrap_or(0);
        if self.other_side.is_cut_off || (self.state.forced_fork().is_some() && quiet_ms < ALERT_MS) {
            self.listing.repeat_soon();
        }
    }

    /// Call it after each listing. `all` has the backups of every branch with this cluster's id.
    pub(super) fn compare_other_side(&mut self, branches: &Branches, all: &[ExistingBackup]) -> std::io::Result<()> {
        let fork = self.state.forced_fork().cloned();
        let watched = match &fork {
            Some(fork) => Some(fork.parent),
            None => self.other_side.is_cut_off.then_some(self.listing.branch),
        };
        let seen = watched.and_then(|id| branches.get(id)).map(|branch| (branch.id, branch.newest.revision));
        let before = std::mem::replace(&mut self.other_side.seen, seen);
        let Some((branch, revision)) = seen else { return Ok(()) };

        if before.is_some_and(|(same, earlier)| same == branch && earlier < revision) {
            self.other_side.grown_at_ms = Some(self.now_ms());
            self.deps.handle.update(|status| status.other_side_grown_at_ms = self.other_side.grown_at_ms);
        }
        if let Some(fork) = fork.filter(|fork| fork.seen_revision < revision) {
            self.record_later_writes(all, branch, |end| end.get() > fork.point.index)?;
            self.state.set_forced_fork(Fork { seen_revision: revision, ..fork })?;
        }
        Ok(())
    }
}
