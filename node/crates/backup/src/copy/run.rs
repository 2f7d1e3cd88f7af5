//! One run of a copy: checks doubtful copies of earlier runs, copies what the plan says, and then deletes.
//!
//! This module has the order of the steps, and the copying. The other steps are in [`checks`], [`reports`] and
//! [`deletion`]. A run marks each object that it finds unusable as incomplete in its listing, so that the next plan
//! does without it.

mod checks;
mod deletion;
mod reports;

use std::collections::BTreeSet;

use kuorum_base::clock::unix_ms;
use kuorum_policy::backup_id::BackupId;

use super::place::Side;
use super::plan::{self, CopyPlan, Situation, has_complete};
use super::transfer::{READING, READING_BACK, Transfer, TransferError};
use super::{CopiedBackup, CopyReport, CopySettings, Findings, RunError, is_backup};
use crate::history::Branches;
use crate::history::moves::moves;
use crate::history::segments::SegmentId;
use crate::marker::MarkerId;
use crate::target::{ListedObject, TargetError, find};

/// The objects that a destination may refuse before a run stops writing. One refusal may be about that object alone.
const REFUSALS_MAX: usize = 3;

/// The error that ends a run early. The report has the reason, unless the copy was asked to stop.
pub(super) struct Ended;

/// The state of one run.
pub(super) struct Run<'a, 'b> {
    pub(super) source: Side<'b>,
    pub(super) destination: Side<'b>,
    pub(super) settings: CopySettings,
    pub(super) transfer: Transfer<'a>,
    pub(super) findings: &'a mut Findings,
    pub(super) report: &'a mut CopyReport,
}

/// The outcome of an attempt to copy one object.
#[derive(PartialEq, Eq)]
enum Outcome {
    Copied,
    /// The source can't provide the object, so the plan changes.
    Unavailable,
    /// The destination did not store the object intact.
    Refused,
}

/// The use that a restore makes of an object. It decides whether a run fails without that object.
enum Role {
    /// A backup or a tail segment.
    Data,
    /// The marker which says that the newer backups are in another target.
    Redirection,
    /// Any other marker. A restore gives the same result without it.
    Record,
}

impl Run<'_, '_> {
    /// Does all steps of the run, and records their results in the report.
    pub(super) fn execute(&mut self) -> Result<(), Ended> {
        self.report_moves()?;
        self.exclude_faulty_originals();
        self.check_doubtful_copies()?;
        self.copy_all()?;
        self.fill_or_report_holes()?;

        let plan = self.plan();
        self.report.held = plan.held;
        self.report_destination_ahead(&plan.ahead)?;
        self.report_orphans(&plan.orphans)?;

        if !self.check_and_repair(&plan.staying)? {
            self.report.held += plan.expired.iter().filter(|id| is_backup(id)).count();
            self.report.warnings.push(
                "nothing is deleted at the destination, because its newest backups may be corrupt: check them with \
                 `kuorum backup verify`"
                    .to_owned(),
            );
            return Ok(());
        }

        self.delete_expired(&plan.expired)?;
        self.remove_covered_segments(&plan.covered)
    }

    /// Returns the plan for the listings as they are now.
    fn plan(&self) -> CopyPlan {
        plan::plan(&Situation {
            source: &self.source.objects,
            destination: &self.destination.objects,
            new: &self.transfer.new,
            keep_ms: self.settings.keep_ms,
            clock_ms: unix_ms(),
        })
    }

    /// Marks the originals that are known to be faulty as incomplete. Reports the source's backups that have lost a
    /// file, unless the destination has a complete copy.
    fn exclude_faulty_originals(&mut self) {
        let mut suspects = Vec::new();
        for object in &mut self.source.objects {
            let id = &object.meta.id;
            let is_incomplete_backup = !object.is_complete && BackupId::parse(id).is_some();
            if self.findings.faulty_originals.contains(id) {
                object.is_complete = false;
            } else if is_incomplete_backup && !has_complete(&self.destination.objects, id) {
                suspects.push(id.clone());
            }
        }

        // The other suspects are unfinished uploads.
        for id in suspects {
            if self.source.has_incomplete_folder(&id) {
                self.report_damage(
                    &id,
                    "is incomplete in the source, so it is not copied: one of its files is missing or truncated",
                    "That does not stop the copy of other backups. Check the source's storage; `kuorum backup list` \
                     shows which points in time can still be restored",
                );
            }
        }
    }

    /// Copies all objects of the plan. Plans again whenever the source can't provide one.
    fn copy_all(&mut self) -> Result<(), Ended> {
        let mut refused: BTreeSet<String> = BTreeSet::new();
        // The loop ends, because each repetition has one complete object less in the source's listing.
        'plan: loop {
            let plan = self.plan();
            let mut objects = plan.copy;
            if self.settings.copies_tail {
                objects.extend(plan.segments);
            }

            for object in &objects {
                let id = &object.meta.id;
                let base = object.meta.base.as_deref();
                let has_base = base.is_none_or(|base| has_complete(&self.destination.objects, base));
                if !has_base || refused.contains(id) || refused.len() == REFUSALS_MAX {
                    continue;
                }

                match self.copy_one(object)? {
                    Outcome::Copied => {}
                    Outcome::Unavailable => continue 'plan,
                    Outcome::Refused => {
                        refused.insert(id.clone());
                    }
                }
            }
            return Ok(());
        }
    }

    /// Copies one object and reads it back. A copy that comes back changed is deleted.
    fn copy_one(&mut self, object: &ListedObject) -> Result<Outcome, Ended> {
        let id = &object.meta.id;
        let written_hash = match self.transfer.write(&mut self.source, &mut self.destination, object) {
            Ok(hash) => hash,
            Err(TransferError::Refused(error)) => return self.handle_refusal(object, &error),
            Err(error) => {
                self.handle_source_failure(object, error)?;
                return Ok(Outcome::Unavailable);
            }
        };
        self.findings.corrupt_copies.remove(id);

        // If this run ends before the copy is read back, the next run does that.
        self.findings.unchecked_copy = Some(id.clone());
        let corruption = match self.transfer.read(&mut self.destination, object, READING_BACK) {
            Ok(stored_hash) if stored_hash == written_hash => None,
            Ok(_) => Some("its SHA-256 differs from the original's".to_owned()),
            Err(TransferError::Corrupt(reason)) => Some(reason.to_string()),
            Err(error) => return Err(self.end_after_read_back(id, &error)),
        };
        if let Some(reason) = corruption {
            self.delete_corrupt_new_copy(id, &reason)?;
            self.findings.unchecked_copy = None;
            return Ok(Outcome::Refused);
        }
        self.findings.unchecked_copy = None;

        self.destination.add_to_listing(object.clone());
        if is_backup(id) {
            self.report.copied.push(CopiedBackup { id: id.clone(), bytes: object.bytes });
        }
        if SegmentId::parse(id).is_some() {
            self.report.copied_segments += 1;
        }
        Ok(Outcome::Copied)
    }

    /// Reports that the destination refused an object, unless the destination has that object after all.
    fn handle_refusal(&mut self, object: &ListedObject, error: &TargetError) -> Result<Outcome, Ended> {
        let id = &object.meta.id;

        // Another copy may have stored the object first, or only the answer to this upload was lost.
        let had_unusable_copy = find(&self.destination.objects, id).is_some();
        if !had_unusable_copy && self.transfer.read(&mut self.destination, object, READING_BACK).is_ok() {
            self.destination.add_to_listing(object.clone());
            self.compare_with_original(object, object)?;
            return Ok(Outcome::Copied);
        }

        self.report.failures.push(format!("{id} can't be written to the destination: {error}"));
        Ok(Outcome::Refused)
    }

    /// Marks an original that could not be read as incomplete, and reports the error. Reports nothing if the source has
    /// deleted the object meanwhile.
    fn handle_source_failure(&mut self, object: &ListedObject, error: TransferError) -> Result<(), Ended> {
        let id = &object.meta.id;
        self.source.mark_incomplete(object);
        self.transfer.new.remove(id);

        // The source may have deleted other objects too.
        let listed = self.list_source()?;
        self.source.objects.retain(|object| find(&listed, &object.meta.id).is_some());

        let was_deleted = !has_complete(&listed, id);
        match error {
            TransferError::Stopped => return Err(Ended),
            _ if was_deleted => {}
            TransferError::Corrupt(reason) => {
                let step = "Check the source's storage; `kuorum backup verify` shows which backups are intact";
                self.report_damage(id, &format!("is corrupt in the source: {reason}"), step);
            }
            TransferError::Unreadable(error) | TransferError::Refused(error) => {
                let message = format!("{id} can't be read from the source: {error}");
                match self.role_of(id) {
                    Role::Data | Role::Redirection => self.report.failures.push(message),
                    Role::Record => self.report.warnings.push(format!("the marker {message}. No restore needs it")),
                }
                self.findings.unreadable_originals.insert(id.clone());
            }
        }
        Ok(())
    }

    /// Returns a new listing of the source. The listing of the run stays as it is.
    fn list_source(&mut self) -> Result<Vec<ListedObject>, Ended> {
        self.announce(READING)?;
        match self.source.list() {
            Ok(listed) => Ok(listed),
            Err(error) => Err(self.end_with_failure(RunError::ListSource(error).to_string())),
        }
    }

    /// Announces the next call to a target. Ends the run if the copy is to stop.
    fn announce(&self, call: &'static str) -> Result<(), Ended> {
        self.transfer.announce(call).map_err(|_| Ended)
    }

    /// Returns the role of the source's object with this id.
    fn role_of(&self, id: &str) -> Role {
        let Some(marker) = MarkerId::parse(id) else { return Role::Data };

        // The marker of a move stops counting when the target has caught up.
        let branches = Branches::of(&self.source.objects, None);
        let is_redirection = moves(&self.source.objects, &branches).iter().any(|moved| moved.marker == marker);
        if is_redirection { Role::Redirection } else { Role::Record }
    }

    /// Reports a damaged original, and remembers not to read it again. `finding` is the message after the id. `step` is
    /// the advice for a backup or a tail segment. A marker gets other advice, since `backup verify` does not check it.
    fn report_damage(&mut self, id: &str, finding: &str, step: &str) {
        match self.role_of(id) {
            Role::Data => self.report_fault(id, &format!("{finding}. {step}")),
            Role::Redirection => self.report_fault(
                id,
                &format!(
                    "{finding}. Without that marker, the destination does not show that its backups are outdated: copy \
                     from the target that has replaced the source"
                ),
            ),
            Role::Record => {
                self.findings.faulty_originals.insert(id.to_owned());
                self.report.warnings.push(format!(
                    "the marker {id} {finding}. No restore needs it: check the source's storage, and delete the marker \
                     there"
                ));
            }
        }
    }

    /// Reports a faulty original, and remembers not to read it again. `predicate` is the message after the id.
    fn report_fault(&mut self, id: &str, predicate: &str) {
        self.findings.faulty_originals.insert(id.to_owned());
        self.report.faults.push(format!("{id} {predicate}"));
    }

    /// Adds a failure to the report, and returns the error that ends the run.
    fn end_with_failure(&mut self, failure: String) -> Ended {
        self.report.failures.push(failure);
        Ended
    }

    /// Reports that a copy could not be read back, unless the run was asked to stop. Returns the error that ends the
    /// run.
    fn end_after_read_back(&mut self, id: &str, error: &TransferError) -> Ended {
        if matches!(error, TransferError::Stopped) {
            return Ended;
        }
        self.end_with_failure(format!("the copy of {id} can't be read back from the destination: {error}"))
    }
}
