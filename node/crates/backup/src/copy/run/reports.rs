//! Reports what the two listings show: moved clusters, holes in a tail, lost backups, and a destination that is ahead.
//!
//! A listing is not a snapshot: members write and delete while it is made. So a second listing must confirm a fault in
//! the source. A process reports each finding once, until it forgets its findings.

use std::collections::BTreeSet;

use super::{Ended, Run};
use crate::copy::Notice;
use crate::copy::plan::{DestinationAhead, has_complete};
use crate::copy::reach::{Hole, Loss, Reach};
use crate::copy::transfer::READING;
use crate::gap::describe_end;
use crate::history::Branches;
use crate::inventory::Inventory;
use crate::successor;
use crate::target::{ListedObject, find};

impl Run<'_, '_> {
    /// Reports how far a restore of the destination gets, and the chains there that no run can repair.
    pub(in crate::copy) fn report_destination(&mut self) {
        let was_completed =
            |id: &str| self.findings.corrupt_copies.contains(id) || self.destination.has_incomplete_folder(id);
        let inventory = Inventory::new(&self.destination.objects, None, &was_completed);
        let reach = Reach::new(&self.source.objects, &self.destination.objects);
        self.report.newest = reach.newest(&inventory);

        for Loss { id, text, dependents, affects_source_branch } in reach.losses(&inventory) {
            if self.findings.has_reported_original(&id) {
                continue;
            }
            let is_first_report = self.findings.reported.insert(Notice::Loss(id));
            if !is_first_report {
                continue;
            }

            let message = format!(
                "{text} at the destination, and the source does not have it: put that backup back from another copy, \
                 or delete its files and the incremental backups that need it ({dependents} in all)"
            );
            if affects_source_branch {
                self.report.faults.push(message);
            } else {
                self.report.warnings.push(message);
            }
        }
    }

    /// Warns of the clusters that no longer back up to the source.
    pub(super) fn report_moves(&mut self) -> Result<(), Ended> {
        let branches = Branches::of(&self.source.objects, None);
        let mut unreported = Vec::new();
        for moved in crate::history::moves::moves(&self.source.objects, &branches) {
            let is_first_report = self.findings.reported.insert(Notice::Move(moved.marker.to_string()));
            if is_first_report {
                unreported.push(moved);
            }
        }
        if unreported.is_empty() {
            return Ok(());
        }

        self.announce(READING)?;
        successor::read_places(self.source.target(), &mut unreported);
        for moved in unreported {
            self.report.warnings.push(format!("the source was replaced: {moved}: use that target as the source"));
        }
        Ok(())
    }

    /// If a tail has a hole, lists the source again and copies what is new. That may bring the missing tail segment, or
    /// a backup that covers it. Reports the holes that remain.
    pub(super) fn fill_or_report_holes(&mut self) -> Result<(), Ended> {
        let suspected: BTreeSet<String> = self.unreported_holes().into_iter().map(|hole| hole.end.id).collect();
        if suspected.is_empty() {
            return Ok(());
        }

        self.source.objects = self.list_source()?;
        self.exclude_faulty_originals();
        // A second attempt would repeat the failures.
        if self.report.failures.is_empty() {
            self.copy_all()?;
        }

        for Hole { end, revision, is_in_source } in self.unreported_holes() {
            if !suspected.contains(&end.id) {
                continue;
            }

            let message = format!(
                "the tail has a hole after {}: a tail segment is missing or corrupt. The later writes, up to revision \
                 {revision}, can't be restored until the next backup. A running member takes one within a minute: \
                 copy again then",
                describe_end(&end)
            );
            if is_in_source {
                self.report.faults.push(message);
            } else {
                self.report.warnings.push(message);
            }
            self.findings.reported.insert(Notice::Hole(end.id));
        }
        Ok(())
    }

    /// Returns the holes in the tails that were not reported yet. Returns none if the tail is not copied.
    fn unreported_holes(&self) -> Vec<Hole> {
        if !self.settings.copies_tail {
            return Vec::new();
        }

        let was_completed =
            |id: &str| self.findings.faulty_originals.contains(id) || self.source.has_incomplete_folder(id);
        let mut holes = Reach::new(&self.source.objects, &self.destination.objects).holes(&was_completed);
        holes.retain(|hole| !self.findings.reported.contains(&Notice::Hole(hole.end.id.clone())));
        holes
    }

    /// Warns of each branch in which the destination has newer backups than the source.
    pub(super) fn report_destination_ahead(&mut self, branches: &[DestinationAhead]) -> Result<(), Ended> {
        for DestinationAhead { newest, source_revision, left_out } in branches {
            let notice = Notice::DestinationAhead(newest.branch);
            if self.findings.reported.contains(&notice) {
                continue;
            }
            // Another copy may have been faster, with a backup that the source got after its first listing.
            let listed = self.list_source()?;
            if find(&listed, &newest.id).is_some() {
                continue;
            }

            self.findings.reported.insert(notice);
            self.report.warnings.push(format!(
                "the destination is ahead of the source, with revision {} against {source_revision}: are the two \
                 swapped? The first argument is the source. No backup of that history is deleted, and backups older \
                 than the destination's oldest are not copied ({} in all)",
                newest.revision,
                left_out.len()
            ));
        }
        Ok(())
    }

    /// Reports the backups that the source has lost. `orphans` are the increments and markers that name them as a base.
    pub(super) fn report_orphans(&mut self, orphans: &[ListedObject]) -> Result<(), Ended> {
        let mut unreported = Vec::new();
        for orphan in orphans {
            if let Some(base) = &orphan.meta.base
                && !self.findings.has_reported_original(base)
            {
                unreported.push((&orphan.meta.id, base));
            }
        }
        if unreported.is_empty() {
            return Ok(());
        }

        let listed = self.list_source()?;
        for (orphan, base) in unreported {
            if has_complete(&listed, orphan) && !has_complete(&listed, base) {
                self.report_fault(
                    base,
                    &format!("is missing in the source, so {orphan}, which needs it, is not copied"),
                );
            }
        }
        Ok(())
    }
}
