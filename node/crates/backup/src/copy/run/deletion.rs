//! Deletes objects at the destination: expired backups, tail segments that a backup covers, and corrupt new copies.

use std::collections::BTreeSet;

use super::{Ended, Run};
use crate::copy::is_backup;
use crate::copy::plan::has_complete;
use crate::copy::transfer::{DELETING, READING_BACK};
use crate::history::segments::SegmentId;
use crate::is_own_id;
use crate::target::{TargetError, find};

/// The most tail segments that are removed with a look-up for each. For more, one listing is cheaper.
const LOOK_UPS_MAX: usize = 3;

impl Run<'_, '_> {
    /// Deletes expired objects in the given order, which has each before its base. If the destination refuses one for
    /// good, as with Object Lock, its bases stay too. A transient failure ends the run.
    pub(super) fn delete_expired(&mut self, ids: &[String]) -> Result<(), Ended> {
        let mut needed_bases = BTreeSet::new();
        let mut first_refusal = None;
        for id in ids {
            assert!(self.settings.keep_ms.is_some(), "{id} would be deleted as expired, but there is no retention");
            assert!(is_own_id(id), "{id} would be deleted, but it is not a backup, a marker or a tail segment");
            if needed_bases.contains(id) {
                needed_bases.extend(self.base_of_copy(id));
                continue;
            }

            self.announce(DELETING)?;
            if let Err(error) = self.delete_copy(id) {
                let text = format!("{id} has expired, but can't be deleted at the destination: {error}");
                if matches!(error, TargetError::Transient { .. }) {
                    return Err(self.end_with_failure(text));
                }
                first_refusal.get_or_insert(text);
                needed_bases.extend(self.base_of_copy(id));
            } else if is_backup(id) {
                self.report.deleted.push(id.clone());
                // The chain that stays is read back again before the next deletion.
                self.findings.intact_copies.clear();
            }
        }

        self.report.warnings.extend(first_refusal);
        Ok(())
    }

    /// Removes tail segments that a backup covers, the oldest first. Stops with a warning at the first failure: if one
    /// is locked, the later ones are too.
    pub(super) fn remove_covered_segments(&mut self, ids: &[String]) -> Result<(), Ended> {
        let is_listing_cheaper = ids.len() > LOOK_UPS_MAX.max(self.report.pages as usize);
        if is_listing_cheaper {
            self.announce(READING_BACK)?;
            self.destination.target().expect_removals();
        }

        for id in ids {
            assert!(SegmentId::parse(id).is_some(), "{id} would be removed, but it is not a tail segment");
            assert!(!has_complete(&self.source.objects, id), "{id} would be removed, but the source still has it");

            self.announce(DELETING)?;
            if let Err(error) = self.delete_copy(id) {
                self.report.warnings.push(format!(
                    "tail segment {id} is no longer needed, but can't be removed at the destination: {error}"
                ));
                break;
            }
            self.report.removed_segments += 1;
        }
        Ok(())
    }

    /// Deletes a copy that this run has just written and then read back corrupt, and reports the failure. Ends the run
    /// if the copy can't be deleted.
    pub(super) fn delete_corrupt_new_copy(&mut self, id: &str, reason: &str) -> Result<(), Ended> {
        // A new copy is listed as complete only after it was read back.
        let is_accepted = has_complete(&self.destination.objects, id);
        assert!(!is_accepted, "the copy of {id} would be deleted as corrupt, but it is listed as complete");

        let corruption = format!("the destination returned corrupt data for the new copy of {id} ({reason})");
        if let Err(error) = self.destination.target().remove(id) {
            return Err(self.end_with_failure(format!("{corruption}, and that copy can't be removed: {error}")));
        }
        self.report.failures.push(format!("{corruption}, so that copy is removed"));
        Ok(())
    }

    /// Deletes an object at the destination, and takes it out of the listing.
    fn delete_copy(&mut self, id: &str) -> Result<(), TargetError> {
        self.destination.target().remove(id)?;
        self.destination.remove_from_listing(id);
        Ok(())
    }

    /// Returns the id of the backup that an object at the destination builds on, or `None` if it has no base.
    fn base_of_copy(&self, id: &str) -> Option<String> {
        find(&self.destination.objects, id)?.meta.base.clone()
    }
}
