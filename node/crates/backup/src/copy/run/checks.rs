//! Reads back the copies of earlier runs, and replaces the corrupt ones.

use std::collections::BTreeSet;

use kuorum_policy::backup_id::BackupId;

use super::{Ended, Outcome, Run};
use crate::copy::Notice;
use crate::copy::plan::has_complete;
use crate::copy::transfer::{READING, READING_BACK, TransferError};
use crate::history::segments::SegmentId;
use crate::target::{ListedObject, find};

impl Run<'_, '_> {
    /// Compares a copy with its original if it may never have been read back, or if the two are listed differently.
    pub(super) fn check_doubtful_copies(&mut self) -> Result<(), Ended> {
        // The destination still lists the copies that earlier runs found corrupt as complete.
        self.findings.corrupt_copies.retain(|id| has_complete(&self.destination.objects, id));
        for copy in &mut self.destination.objects {
            if self.findings.corrupt_copies.contains(&copy.meta.id) {
                copy.is_complete = false;
            }
        }

        let mut doubtful = Vec::new();
        for copy in self.destination.objects.iter().filter(|copy| copy.is_complete) {
            let id = &copy.meta.id;
            let Some(original) = self.complete_original(id) else { continue };

            let is_unchecked = self.findings.unchecked_copy.as_ref() == Some(id);
            let is_doubtful = is_unchecked || !have_same_metadata(original, copy);
            if is_doubtful && has_backup_or_segment_id(id) {
                doubtful.push((original.clone(), copy.clone()));
            }
        }

        for (original, copy) in &doubtful {
            self.compare_with_original(original, copy)?;
        }
        self.findings.unchecked_copy = None;
        Ok(())
    }

    /// Reads back the copies with these ids, and replaces the corrupt ones from the source. Returns true if all are
    /// intact afterwards. Skips the copies that this run has made, or that are known to be intact.
    pub(super) fn check_and_repair(&mut self, ids: &[String]) -> Result<bool, Ended> {
        self.findings.intact_copies.retain(|id| has_complete(&self.destination.objects, id));
        let just_copied: BTreeSet<String> = self.report.copied.iter().map(|backup| backup.id.clone()).collect();

        let mut are_all_intact = true;
        for id in ids {
            if just_copied.contains(id) || self.findings.intact_copies.contains(id) {
                continue;
            }
            let Some(copy) = find(&self.destination.objects, id).cloned() else { continue };
            if self.findings.reported.contains(&Notice::Difference(id.clone())) {
                return Ok(false);
            }

            if !self.check_and_repair_one(&copy)? {
                are_all_intact = false;
            }
        }
        Ok(are_all_intact)
    }

    /// Reads back one copy, and replaces it from the source if it is corrupt. Returns true if it is intact afterwards.
    fn check_and_repair_one(&mut self, copy: &ListedObject) -> Result<bool, Ended> {
        let id = &copy.meta.id;
        // Without a secret key or a stored hash, only the original shows a changed byte.
        let needs_original = copy.is_encrypted() && self.destination.recorded_hash(id).is_none();
        let original = self.complete_original(id).cloned();

        let is_intact = match &original {
            Some(original) if needs_original => self.compare_with_original(original, copy)?,
            _ => self.read_back(copy)?.is_some(),
        };
        if is_intact {
            self.findings.intact_copies.insert(id.clone());
        }

        if let Some(original) = original
            && self.findings.corrupt_copies.contains(id)
        {
            return Ok(self.copy_one(&original)? == Outcome::Copied);
        }
        Ok(is_intact)
    }

    /// Reads a copy and its original. Returns true if the copy is intact and equals the original. Reports any fault.
    pub(super) fn compare_with_original(
        &mut self,
        original: &ListedObject,
        copy: &ListedObject,
    ) -> Result<bool, Ended> {
        let Some(copy_hash) = self.read_back(copy)? else { return Ok(false) };
        let original_hash = match self.transfer.read(&mut self.source, original, READING) {
            Ok(hash) => hash,
            Err(error) => {
                self.handle_source_failure(original, error)?;
                return Ok(false);
            }
        };
        if original_hash == copy_hash && have_same_metadata(original, copy) {
            return Ok(true);
        }

        // Both have passed their checks, so either may be the corrupt one.
        self.findings.reported.insert(Notice::Difference(copy.meta.id.clone()));
        self.report_damage(
            &copy.meta.id,
            "differs from its copy at the destination, and both are kept",
            "Run `kuorum backup verify` on the source and on the destination, and delete the backup that fails",
        );
        Ok(false)
    }

    /// Reads a copy and returns its SHA-256. Returns `None` if the copy is corrupt, and marks it as incomplete.
    fn read_back(&mut self, copy: &ListedObject) -> Result<Option<[u8; 32]>, Ended> {
        let id = &copy.meta.id;
        let reason = match self.transfer.read(&mut self.destination, copy, READING_BACK) {
            Ok(hash) => return Ok(Some(hash)),
            Err(TransferError::Corrupt(reason)) => reason,
            Err(error) => return Err(self.end_after_read_back(id, &error)),
        };

        let can_be_replaced = has_complete(&self.source.objects, id);
        let remedy = if can_be_replaced { ", and will be copied again" } else { "" };
        self.report.warnings.push(format!("the copy of {id} is corrupt at the destination{remedy}: {reason}"));

        self.destination.mark_incomplete(copy);
        self.findings.corrupt_copies.insert(id.clone());
        Ok(None)
    }

    /// Returns the source's object with this id, or `None` if that is missing or incomplete.
    fn complete_original(&self, id: &str) -> Option<&ListedObject> {
        find(&self.source.objects, id).filter(|original| original.is_complete)
    }
}

/// Returns true if two listings say the same about an object. The size hint does not count, since not all targets store
/// it.
fn have_same_metadata(one: &ListedObject, other: &ListedObject) -> bool {
    one.bytes == other.bytes
        && one.meta.base == other.meta.base
        && one.meta.format == other.meta.format
        && one.meta.revision == other.meta.revision
        && one.meta.raft_index == other.meta.raft_index
        && one.meta.cluster == other.meta.cluster
}

/// Returns true if `id` names a backup, a verification marker or a tail segment.
fn has_backup_or_segment_id(id: &str) -> bool {
    BackupId::parse(id).is_some() || SegmentId::parse(id).is_some()
}
