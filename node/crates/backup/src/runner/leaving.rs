//! Puts a [marker](crate::decision::moving) into each target that this member has left.
//!
//! Every member does so, since each may have a directory of its own. The backup state has the targets that still lack
//! one. A failure there never fails a backup.

use std::io;
use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::{info, warn};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::BackupRunner;
use crate::context::Context;
use crate::decision::moving::{self, Departure, Marking, SuccessorEnd};
use crate::history::Branches;
use crate::marker::{Marker, MarkerId, MarkerKind};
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
    /// One for each unmarked target of the backup state.
    former: Vec<FormerTarget>,
}

#[derive(Default)]
struct FormerTarget {
    used: UsedTarget,
    handle: Option<Box<dyn Target>>,
    /// The newest object of the present target, when that was last found not to be ahead.
    compared_with: Option<String>,
    failures: u32,
    failure: Option<String>,
    retry_at_ms: u64,
}

impl BackupRunner {
    /// Records which target is in use. Call it after each listing.
    pub(super) fn follow_target(&mut self, chosen: &ChosenTarget) -> io::Result<()> {
        let catalog = self.listing.newest.as_ref().map(|_| self.record.target.id);
        // An older build, or another member, may have used the flag's target.
        let of_flag = self.deps.env.flag_target().map(|label| UsedTarget { label, catalog: None });
        let has_changed = self.state.use_target(UsedTarget { label: chosen.label.clone(), catalog }, of_flag)?;

        let Leaving { present, former } = &mut self.leaving;
        former.retain(|former| self.state.unmarked().contains(&former.used));
        for used in self.state.unmarked() {
            if former.iter().all(|former| former.used != *used) {
                let handle = present.take_if(|(label, _)| *label == used.label).map(|(_, handle)| handle);
                former.push(FormerTarget { used: used.clone(), handle, ..FormerTarget::default() });
            }
        }
        if has_changed {
            for former in former {
                former.compared_with = None;
            }
        }
        *present = chosen.target.another().map(|handle| (chosen.label.clone(), handle));
        Ok(())
    }

    /// Whether this cluster has returned to a marked target, and a backup would end the marker.
    pub(super) fn has_returned(&self, branches: &Branches) -> bool {
        let moves = moving::moves(&self.listing.objects, branches);
        let own = moves.iter().find(|moved| moved.end.branch == self.listing.branch);
        own.is_some_and(|moved| moved.end.index <= self.deps.env.raft().applied.get())
    }

    /// Makes one attempt that is due, and publishes the failures.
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
            // A listing during the attempt has added it again.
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

    /// Starts the attempts anew, since an operator may have mended a target.
    pub(super) fn retry_marking(&mut self) {
        for former in &mut self.leaving.former {
            former.failures = 0;
            former.retry_at_ms = 0;
        }
    }

    /// Gives up the targets that have failed, with an operator's consent.
    pub(super) fn give_up_marking(&mut self) -> io::Result<()> {
        for former in self.leaving.former.extract_if(.., |former| former.failure.is_some()) {
            self.state.forget_unmarked(&former.used)?;
        }
        self.deps.handle.update(|status| status.unmarked_target = None);
        Ok(())
    }

    fn newest_object(&self) -> Option<ExistingBackup> {
        let backup = self.listing.newest.as_ref()?;
        match self.listing.segments.last(self.listing.branch) {
            Some(segment) if !segment.is_covered_by(backup) => Some(segment.as_increment_of(&backup.id)),
            Some(_) | None => Some(backup.clone()),
        }
    }

    /// Returns whether the target needs no further attempt.
    fn try_marking(&mut self, former: &mut FormerTarget, present: &TargetLabel, newest: &ExistingBackup) -> bool {
        let deps = Arc::clone(&self.deps);
        let label = former.used.label.clone();
        let has_same_backups = former.used.catalog == Some(self.record.target.id);
        if label.identity.is_none() && deps.env.flag_target().as_ref() != Some(&label) {
            // This may be a copy of a member, whose flag was changed to keep it away from the real backups.
            if !has_same_backups {
                let message = "the flags no longer name the former backup target, so it gets no marker: a restore \
                               from there gives an old state";
                warn!(message, former = label.place);
            }
            return true;
        }

        let started_ms = self.now_ms();
        match self.beside_increments(&Steps::default(), || former.mark(&deps, present, newest)) {
            Ok(Marking::Write { .. }) => {
                info!("marked the former backup target", former = label.place, target = present.place.as_str());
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
    fn is_due(&self, newest: &ExistingBackup, now_ms: u64) -> bool {
        self.failures < ATTEMPTS_MAX && now_ms >= self.retry_at_ms && self.compared_with.as_ref() != Some(&newest.id)
    }

    fn mark(&mut self, deps: &Context, present: &TargetLabel, newest: &ExistingBackup) -> Result<Marking, BackupError> {
        let mut reopened = deps.env.reopen_target(&self.used.label);
        let Some(target) = reopened.as_mut().or(self.handle.as_mut()) else {
            return Err(BackupError::new("its plugin is removed, or is not ready on this member"));
        };
        let mut objects = target.list()?;
        if objects.is_empty() && self.used.catalog.is_some() {
            return Err(BackupError::new("it lists none of its backups, and may not be mounted"));
        }
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));

        let marking = Departure { objects: &objects, newest, is_after_change: self.compared_with.is_some() }.decide();
        if let Marking::Write { base } = &marking {
            let id = MarkerId { at_ms: deps.unix_ms(), revision: Revision(newest.revision), kind: MarkerKind::Moved };
            let marker = Marker { id, base: base.clone(), sha256: None, successor: Some(SuccessorEnd::at(newest)) };
            let goes_on = || !deps.env.is_stopping();
            let mut writer = BackupWriter::new(&mut **target, deps.settings.cluster_id.0, &[], &goes_on);
            writer.marker(&marker, &successor::content(&present.place))?;
        }
        Ok(marking)
    }

    fn record_failure(&mut self, error: &BackupError, started_ms: u64, now_ms: u64) {
        let pause_ms = (PAUSE_MS_MIN << self.failures).max((now_ms - started_ms) * TIME_DIVISOR);
        self.retry_at_ms = now_ms + pause_ms.min(PAUSE_MS_MAX);
        self.failures += 1;
        let place = self.used.label.place.as_str();
        if self.failure.is_none() || self.failures == ATTEMPTS_MAX {
            warn!(
                "the former backup target can't be marked, so a restore from there gives an old state",
                former = place,
                error = error.to_string(),
                "attempts-left" = u64::from(ATTEMPTS_MAX - self.failures)
            );
        }
        self.failure = Some(format!("{place}: {error}"));
    }
}
