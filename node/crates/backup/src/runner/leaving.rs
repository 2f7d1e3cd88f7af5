//! Puts a [marker](crate::decision::moving) into each target that this member has left. The marker names the new
//! target, so that nobody restores an old state by mistake.
//!
//! Every member does so, since each may have a directory of its own. The backup state lists the former targets that
//! still need a marker. A failure in a former target never fails a backup.

use std::io;
use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::{info, warn};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::BackupRunner;
use crate::context::Context;
use crate::decision::moving::{Departure, Marking};
use crate::history::Branches;
use crate::marker::{Marker, MarkerId, MarkerKind, SuccessorEnd};
use crate::selection::{ChosenTarget, TargetLabel};
use crate::state::UsedTarget;
use crate::successor;
use crate::target::Target;
use crate::writer::{BackupError, BackupWriter};

/// The pause after a failure doubles between these bounds. The attempts then last about a day.
const PAUSE_MS_MIN: u64 = 2_000;
const PAUSE_MS_MAX: u64 = 3_600_000;
const ATTEMPTS_MAX: u32 = 36;
/// A target that hangs takes at most one part in this many of the thread's time.
const TIME_DIVISOR: u64 = 4;

#[derive(Default)]
pub(super) struct Leaving {
    /// A handle to the present target. It outlasts the removal of its plugin.
    present: Option<(TargetLabel, Box<dyn Target>)>,
    /// The attempts to mark each former target that the backup state lists.
    former: Vec<FormerTarget>,
}

#[derive(Default)]
struct FormerTarget {
    used: UsedTarget,
    handle: Option<Box<dyn Target>>,
    /// The id of the present target's newest object, when that object was last found not to be ahead of this target.
    compared_with: Option<String>,
    failures: u32,
    failure: Option<String>,
    retry_at_ms: u64,
}

impl BackupRunner {
    /// Records which target is in use, and which former targets need a marker. Call it after each listing.
    pub(super) fn follow_target(&mut self, chosen: &ChosenTarget) -> io::Result<()> {
        let catalog = if self.listing.newest.is_some() { Some(self.record.target.id) } else { None };
        // An older build, or another member, may have used the flag's target.
        let flag_target = self.deps.env.flag_target().map(|label| UsedTarget { label, catalog: None });
        let has_changed = self.state.use_target(UsedTarget { label: chosen.label.clone(), catalog }, flag_target)?;

        let leaving = &mut self.leaving;
        leaving.former.retain(|former| self.state.unmarked().contains(&former.used));
        for used in self.state.unmarked() {
            if leaving.former.iter().any(|former| former.used == *used) {
                continue;
            }
            // The target that was just left keeps its handle, since its plugin may be removed by now.
            let just_left = leaving.present.take_if(|(label, _)| *label == used.label);
            let handle = just_left.map(|(_, handle)| handle);
            leaving.former.push(FormerTarget { used: used.clone(), handle, ..FormerTarget::default() });
        }

        if has_changed {
            for former in &mut leaving.former {
                former.compared_with = None;
            }
        }
        leaving.present = chosen.target.another().map(|handle| (chosen.label.clone(), handle));
        Ok(())
    }

    /// Returns true if this cluster has returned to a target that it had marked as left, and a backup would now cancel
    /// that marker.
    pub(super) fn has_returned_to_target(&self, branches: &Branches) -> bool {
        let moves = crate::history::moves::moves(&self.listing.objects, branches);
        let own = moves.iter().find(|moved| moved.end.branch == self.listing.branch);
        own.is_some_and(|moved| moved.end.index <= self.deps.env.raft().applied.get())
    }

    /// Tries to record in one previously configured target that its backups are outdated, if an attempt is due.
    /// Publishes the first failure among the former targets.
    pub(super) fn mark_former_target(&mut self, chosen: &ChosenTarget) -> io::Result<()> {
        if !self.tailing.is_listed(chosen.settings) {
            return Ok(());
        }
        // The target may have got its first backup since the listing.
        self.follow_target(chosen)?;
        let now_ms = self.now_ms();
        if !self.leaving.former.is_empty()
            && let Some(newest) = self.newest_object()
            && let Some(due) = self.leaving.former.iter().position(|former| former.is_due(&newest, now_ms))
        {
            let mut former = self.leaving.former.remove(due);
            let is_settled = self.try_marking(&mut former, &chosen.label, &newest);
            // A listing during the attempt may have added the target again.
            self.leaving.former.retain(|other| other.used != former.used);
            if is_settled {
                self.state.forget_unmarked(&former.used)?;
            } else {
                self.leaving.former.push(former);
            }
        }

        let failure = self.leaving.former.iter().find_map(|former| former.failure.clone());
        self.deps.handle.update(|status| status.unmarked_target = failure);
        Ok(())
    }

    /// Restarts the attempts to mark former targets, since an operator may have repaired one.
    pub(super) fn retry_marking(&mut self) {
        for former in &mut self.leaving.former {
            former.failures = 0;
            former.retry_at_ms = 0;
        }
    }

    /// Forgets the former targets that could not be marked as outdated. Call it only with an operator's consent.
    pub(super) fn give_up_marking(&mut self) -> io::Result<()> {
        for former in self.leaving.former.extract_if(.., |former| former.failure.is_some()) {
            self.state.forget_unmarked(&former.used)?;
        }
        self.deps.handle.update(|status| status.unmarked_target = None);
        Ok(())
    }

    /// Returns the last tail segment, as an increment, if it reaches past the newest backup. Otherwise returns that
    /// backup. `None` if there is no backup.
    fn newest_object(&self) -> Option<ExistingBackup> {
        let backup = self.listing.newest.as_ref()?;
        match self.listing.segments.last(self.listing.branch) {
            Some(segment) if !segment.is_covered_by(backup) => Some(segment.as_increment_of(&backup.id)),
            Some(_) | None => Some(backup.clone()),
        }
    }

    /// Tries once to write the marker into a former target. Returns true if that target needs no further attempt.
    fn try_marking(&mut self, former: &mut FormerTarget, present: &TargetLabel, newest: &ExistingBackup) -> bool {
        let deps = Arc::clone(&self.deps);
        let label = former.used.label.clone();
        let has_same_backups = former.used.catalog == Some(self.record.target.id);

        if label.identity.is_none() && deps.env.flag_target().as_ref() != Some(&label) {
            // This may be a copy of a member, whose flag was changed to keep it away from the real backups.
            if !has_same_backups {
                warn!(
                    "the flags no longer name the former backup target, so it can't be marked as outdated: restore \
                     only from the present target",
                    former = label.place
                );
            }
            return true;
        }

        let started_ms = self.now_ms();
        match self.beside_increments(&Steps::default(), || former.mark(&deps, present, newest)) {
            Ok(Marking::Write { .. }) => {
                info!(
                    "marked the former backup target as outdated",
                    former = label.place,
                    target = present.place.as_str()
                );
                true
            }
            Ok(Marking::Needless) => true,
            Ok(Marking::Wait) => {
                former.compared_with = Some(newest.id.clone());
                former.failure = None;
                false
            }
            // Only the access to the place has changed, and the former credentials may be revoked.
            Err(_) if has_same_backups && label.place == present.place => true,
            Err(error) => {
                former.record_failure(&error, started_ms, self.now_ms());
                false
            }
        }
    }
}

impl FormerTarget {
    /// Returns true if an attempt to mark this target is due. `newest` is the present target's newest object.
    fn is_due(&self, newest: &ExistingBackup, now_ms: u64) -> bool {
        let is_already_compared = self.compared_with.as_ref() == Some(&newest.id);
        self.failures < ATTEMPTS_MAX && now_ms >= self.retry_at_ms && !is_already_compared
    }

    /// Lists this former target, decides whether it needs a marker now, and writes the marker if so. Returns the
    /// decision.
    fn mark(&mut self, deps: &Context, present: &TargetLabel, newest: &ExistingBackup) -> Result<Marking, BackupError> {
        let mut reopened = deps.env.reopen_target(&self.used.label);
        let Some(target) = reopened.as_mut().or(self.handle.as_mut()) else {
            return Err(BackupError::new("the target's plugin is removed, or is not ready on this member"));
        };

        let mut objects = target.list()?;
        if objects.is_empty() && self.used.catalog.is_some() {
            return Err(BackupError::new("the target is empty, but had backups: check that it is mounted"));
        }
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));

        let marking = Departure { objects: &objects, newest, is_after_change: self.compared_with.is_some() }.decide();
        if let Marking::Write { base } = &marking {
            let id = MarkerId { at_ms: deps.unix_ms(), revision: Revision(newest.revision), kind: MarkerKind::Moved };
            let marker = Marker { id, base: base.clone(), sha256: None, successor: Some(SuccessorEnd::at(newest)) };
            let should_continue = || !deps.env.is_stopping();
            let mut writer = BackupWriter::new(&mut **target, deps.settings.cluster_id.0, &[], &should_continue);
            writer.marker(&marker, &successor::content(&present.place))?;
        }
        Ok(marking)
    }

    /// Schedules the next attempt after a failure. Logs only the first failure and the last.
    fn record_failure(&mut self, error: &BackupError, started_ms: u64, now_ms: u64) {
        let backoff_ms = PAUSE_MS_MIN << self.failures;
        let took_ms = now_ms - started_ms;
        let pause_ms = backoff_ms.max(took_ms * TIME_DIVISOR).min(PAUSE_MS_MAX);
        self.retry_at_ms = now_ms + pause_ms;
        self.failures += 1;

        let place = self.used.label.place.as_str();
        if self.failure.is_none() || self.failures == ATTEMPTS_MAX {
            warn!(
                "the former backup target can't be marked as outdated, so a restore from there gives old data without \
                 a warning: make that target reachable",
                former = place,
                error = error.to_string(),
                "attempts-left" = u64::from(ATTEMPTS_MAX - self.failures)
            );
        }
        self.failure = Some(format!("{place}: {error}"));
    }
}
