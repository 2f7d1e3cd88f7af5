//! Watches the backups of the other side: the members that this member can't reach, or has dropped by a forced start.
//! If those backups grow, the other side is alive.

use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::history::Branches;
use crate::state::Fork;

/// A forced member lists often for this long after its start, and after each sign of the other side.
const ALERT_MS: u64 = 120_000;

#[derive(Default)]
pub(super) struct OtherSide {
    /// True if this member has no contact with a leader.
    is_cut_off: bool,
    /// The watched branch, and its revision at the last listing.
    seen: Option<(u64, i64)>,
    /// When a listing last showed that the watched branch had grown.
    grown_at_ms: Option<u64>,
}

impl BackupRunner {
    /// Brings the next listing forward while other members may back up writes that this member does not have. An
    /// operator who recovers from this member must know how far those backups reach.
    pub(super) fn look_out_for_other_side(&mut self) {
        let env = &self.deps.env;
        let is_learner = env.members().iter().any(|peer| peer.id == self.deps.settings.member_id && peer.is_learner);
        // A learner never campaigns, so it names its last leader for ever.
        self.other_side.is_cut_off = env.raft().leader.is_none() || (is_learner && env.read_index().is_err());

        let quiet_ms = self.now_ms() - self.other_side.grown_at_ms.unwrap_or(0);
        let is_alert_after_force = self.state.forced_fork().is_some() && quiet_ms < ALERT_MS;
        if self.other_side.is_cut_off || is_alert_after_force {
            self.listing.repeat_soon();
        }
    }

    /// Records whether the other side's backups have grown since the last listing. Call it after each listing. `all`
    /// has the backups of every branch with this cluster's id.
    pub(super) fn compare_other_side(&mut self, branches: &Branches, all: &[ExistingBackup]) -> std::io::Result<()> {
        let fork = self.state.forced_fork().cloned();
        let watched = match &fork {
            Some(fork) => branches.get(fork.parent),
            None if self.other_side.is_cut_off => branches.get(self.listing.branch),
            None => None,
        };
        let Some(watched) = watched else {
            self.other_side.seen = None;
            return Ok(());
        };

        let revision = watched.newest.revision;
        let previous = self.other_side.seen.replace((watched.id, revision));
        if let Some((previous_branch, previous_revision)) = previous
            && previous_branch == watched.id
            && previous_revision < revision
        {
            self.other_side.grown_at_ms = Some(self.now_ms());
            self.deps.handle.update(|status| status.other_side_grown_at_ms = self.other_side.grown_at_ms);
        }

        if let Some(fork) = fork
            && fork.seen_revision < revision
        {
            self.record_later_writes(all, watched.id, |end| end.get() > fork.point.index)?;
            self.state.set_forced_fork(Fork { seen_revision: revision, ..fork })?;
        }
        Ok(())
    }
}
