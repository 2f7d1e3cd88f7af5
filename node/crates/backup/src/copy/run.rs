//! One run of a copy: settles doubts about earlier copies, copies what the plan says, and then deletes.

use std::collections::BTreeSet;

use kuorum_base::clock::unix_ms;
use kuorum_policy::backup_id::{BackupId, BackupKind};

use super::place::Side;
use super::plan::{self, CopyPlan, Lead, Situation, has};
use super::reach::{Hole, Loss, Reach};
use super::transfer::{READING, READING_BACK, Transfer, TransferError};
use super::{CopiedBackup, CopyReport, CopySettings, Findings, Notice};
use crate::decision::moving;
use crate::gap::describe_end;
use crate::history::Branches;
use crate::inventory::Inventory;
use crate::successor;
use crate::tail::segments::SegmentId;
use crate::target::{ListedObject, TargetError, find};

/// The objects that a destination may refuse before a run stops writing. One refusal may be about that object alone.
const REFUSALS_MAX: usize = 3;
/// The pieces that are removed with a look-up for each. For more, one listing is cheaper.
const LOOK_UPS_MAX: usize = 3;

/// Ends a run early. The report has the reason, unless the copy was told to stop.
pub(super) struct Ended;

pub(super) struct Run<'a, 'b> {
    pub(super) source: Side<'b>,
    pub(super) destination: Side<'b>,
    pub(super) settings: CopySettings,
    pub(super) transfer: Transfer<'a>,
    pub(super) findings: &'a mut Findings,
    pub(super) report: &'a mut CopyReport,
}

/// The outcome of one object.
enum Outcome {
    Copied,
    /// The source can't provide it, so the plan changes.
    Unavailable,
    Refused,
}

impl Run<'_, '_> {
    pub(super) fn execute(&mut self) -> Result<(), Ended> {
        self.report_moves()?;
        self.leave_out_corrupt();
        self.settle_doubts()?;
        self.copy_all()?;
        self.settle_holes()?;
        let plan = self.plan();
        self.report.held = plan.held;
        self.report_leads(&plan.leads)?;
        self.report_orphans(&plan.orphans)?;
        if !self.are_sound(&plan.staying)? {
            self.report.held += plan.expired.iter().filter(|id| is_backup(id)).count();
            self.report.warnings.push("nothing is deleted, since the chain that is to stay may be corrupt".to_owned());
            return Ok(());
        }
        self.delete_expired(&plan.expired)?;
        self.remove_segments(&plan.covered)
    }

    /// Reports how far a restore of the destination gets, and the chains there that no run can mend.
    pub(super) fn report_destination(&mut self) {
        let is_corrupt = |id: &str| self.findings.bad_copies.contains(id) || self.destination.is_corrupt(id);
        let inventory = Inventory::new(&self.destination.objects, None, &is_corrupt);
        let reach = Reach::new(&self.source.objects, &self.destination.objects);
        self.report.newest = reach.newest(&inventory);
        for Loss { id, text, dependents, is_own } in reach.losses(&inventory) {
            let is_told = self.findings.corrupt.contains(&id) || self.findings.unreadable.contains(&id);
            if !is_told && self.findings.told.insert(Notice::Loss(id)) {
                let messages = if is_own { &mut self.report.faults } else { &mut self.report.warnings };
                messages.push(format!(
                    "{text} at the destination, and the source does not have it: bring it back, or delete what is \
                     left of it and the backups that need it ({dependents})"
                ));
            }
        }
    }

    /// Warns of the clusters that no longer back up to the source.
    fn report_moves(&mut self) -> Result<(), Ended> {
        let mut moves = moving::moves(&self.source.objects, &Branches::of(&self.source.objects, None));
        moves.retain(|moved| self.findings.told.insert(Notice::Move(moved.marker.to_string())));
        if moves.is_empty() {
            return Ok(());
        }
        self.transfer.announce(READING).map_err(|_| Ended)?;
        successor::read_places(self.source.target(), &mut moves);
        for moved in moves {
            self.report.warnings.push(format!("the source was replaced: {moved}: copy from there"));
        }
        Ok(())
    }

    fn plan(&self) -> CopyPlan {
        let (source, destination, new) = (&self.source.objects[..], &self.destination.objects[..], &self.transfer.new);
        plan::plan(&Situation { source, destination, new, keep_ms: self.settings.keep_ms, clock_ms: unix_ms() })
    }

    /// Leaves out the source's objects that are known to be corrupt, and reports those that have lost a part.
    fn leave_out_corrupt(&mut self) {
        let mut corrupt = Vec::new();
        for object in &mut self.source.objects {
            let id = &object.meta.id;
            if self.findings.corrupt.contains(id) {
                object.is_complete = false;
            } else if !object.is_complete && BackupId::parse(id).is_some() && !has(&self.destination.objects, id) {
                corrupt.push(id.clone());
            }
        }
        corrupt.retain(|id| self.source.is_corrupt(id));
        corrupt.iter().for_each(|id| self.fault(id, "is damaged in the source: a file of it is missing or cut short"));
    }

    /// Compares the copies that were never read back, or that are not listed like their originals.
    fn settle_doubts(&mut self) -> Result<(), Ended> {
        self.findings.bad_copies.retain(|id| has(&self.destination.objects, id));
        for copy in &mut self.destination.objects {
            copy.is_complete &= !self.findings.bad_copies.contains(&copy.meta.id);
        }
        let doubtful = |copy: &ListedObject| {
            let original = find(&self.source.objects, &copy.meta.id)
                .filter(|original| original.is_complete && copy.is_complete)?;
            let is_doubtful = !is_alike(original, copy) || self.findings.unverified.as_ref() == Some(&copy.meta.id);
            (is_doubtful && is_ours(&copy.meta.id)).then(|| (original.clone(), copy.clone()))
        };
        let pairs: Vec<(ListedObject, ListedObject)> = self.destination.objects.iter().filter_map(doubtful).collect();
        pairs.iter().try_for_each(|(original, copy)| self.compare(original, copy).map(drop))?;
        self.findings.unverified = None;
        Ok(())
    }

    /// Returns the SHA-256 of a copy. A corrupt one has none, and is listed as incomplete from then on.
    fn read_back(&mut self, copy: &ListedObject) -> Result<Option<[u8; 32]>, Ended> {
        let id = &copy.meta.id;
        match self.transfer.read(&mut self.destination, copy, READING_BACK) {
            Ok(hash) => Ok(Some(hash)),
            Err(TransferError::Corrupt(reason)) => {
                let remedy = if has(&self.source.objects, id) { ", and is made again" } else { "" };
                self.report.warnings.push(format!("the copy of {id} is corrupt{remedy}: {reason}"));
                self.destination.set_incomplete(copy);
                self.findings.bad_copies.insert(id.clone());
                Ok(None)
            }
            Err(error) => Err(self.end(&format!("the copy of {id} can't be read"), error)),
        }
    }

    /// Returns whether a copy is sound and equals its original.
    fn compare(&mut self, original: &ListedObject, copy: &ListedObject) -> Result<bool, Ended> {
        let Some(hash) = self.read_back(copy)? else { return Ok(false) };
        match self.transfer.read(&mut self.source, original, READING) {
            Ok(expected) if expected == hash && is_alike(original, copy) => return Ok(true),
            Ok(_) => {
                self.findings.told.insert(Notice::Difference(copy.meta.id.clone()));
                self.fault(&copy.meta.id, "differs from its copy, which stays: verify both, and delete the bad one");
            }
            Err(error) => self.source_failed(original, error)?,
        }
        Ok(false)
    }

    /// Reads back the copies that this run has not made, and replaces the corrupt ones. Returns whether all are sound
    /// then.
    fn are_sound(&mut self, ids: &[String]) -> Result<bool, Ended> {
        self.findings.sound.retain(|id| has(&self.destination.objects, id));
        let fresh: BTreeSet<String> = self.report.copied.iter().map(|backup| backup.id.clone()).collect();
        let mut are_sound = true;
        for id in ids.iter().filter(|id| !fresh.contains(*id)) {
            let copy = find(&self.destination.objects, id).filter(|_| !self.findings.sound.contains(id));
            let Some(copy) = copy.cloned() else { continue };
            if self.findings.told.contains(&Notice::Difference(id.clone())) {
                return Ok(false);
            }
            // Without a secret key or a stored hash, only the original shows a changed byte.
            let needs_original = copy.is_encrypted() && self.destination.recorded_hash(id).is_none();
            let original = find(&self.source.objects, id).filter(|original| original.is_complete).cloned();
            let is_sound = match &original {
                Some(original) if needs_original => self.compare(original, &copy)?,
                _ => self.read_back(&copy)?.is_some(),
            };
            self.findings.sound.extend(is_sound.then(|| id.clone()));
            are_sound &= match original.filter(|_| self.findings.bad_copies.contains(id)) {
                Some(original) => matches!(self.copy_one(&original)?, Outcome::Copied),
                None => is_sound,
            };
        }
        Ok(are_sound)
    }

    fn copy_all(&mut self) -> Result<(), Ended> {
        let mut refused: BTreeSet<String> = BTreeSet::new();
        // Each repetition has taken an object out of the source's listing.
        'plan: loop {
            let CopyPlan { copy, segments, .. } = self.plan();
            let segments = if self.settings.copies_tail { segments } else { Vec::new() };
            for object in copy.iter().chain(&segments) {
                let has_base = object.meta.base.as_ref().is_none_or(|base| has(&self.destination.objects, base));
                if !has_base || refused.contains(&object.meta.id) || refused.len() == REFUSALS_MAX {
                    continue;
                }
                match self.copy_one(object)? {
                    Outcome::Copied => {}
                    Outcome::Unavailable => continue 'plan,
                    Outcome::Refused => drop(refused.insert(object.meta.id.clone())),
                }
            }
            return Ok(());
        }
    }

    fn copy_one(&mut self, object: &ListedObject) -> Result<Outcome, Ended> {
        let id = &object.meta.id;
        let hash = match self.transfer.write(&mut self.source, &mut self.destination, object) {
            Ok(hash) => hash,
            Err(TransferError::Refused(reason)) => return self.after_refusal(object, &reason),
            Err(error) => return self.source_failed(object, error).map(|()| Outcome::Unavailable),
        };
        self.findings.bad_copies.remove(id);
        self.findings.unverified = Some(id.clone());
        let reason = match self.transfer.read(&mut self.destination, object, READING_BACK) {
            Ok(stored) if stored == hash => None,
            Ok(_) => Some("it has another SHA-256".to_owned()),
            Err(TransferError::Corrupt(reason)) => Some(reason),
            Err(error) => return Err(self.end(&format!("the copy of {id} can't be read back"), error)),
        };
        if let Some(reason) = reason {
            let what = format!("the destination has corrupted {id} ({reason})");
            let removed = self.destination.target().remove(id);
            removed.map_err(|error| self.fail(format!("{what}, and that copy can't be removed: {error}")))?;
            self.report.failures.push(format!("{what}; that copy is removed"));
            self.findings.unverified = None;
            return Ok(Outcome::Refused);
        }
        self.findings.unverified = None;
        self.destination.set(object.clone());
        if is_backup(id) {
            self.report.copied.push(CopiedBackup { id: id.clone(), bytes: object.bytes });
        }
        self.report.copied_segments += usize::from(SegmentId::parse(id).is_some());
        Ok(Outcome::Copied)
    }

    /// Another copy may have stored the object first, or only the answer to this one was lost.
    fn after_refusal(&mut self, object: &ListedObject, reason: &str) -> Result<Outcome, Ended> {
        let was_corrupt = find(&self.destination.objects, &object.meta.id).is_some();
        if !was_corrupt && self.transfer.read(&mut self.destination, object, READING_BACK).is_ok() {
            self.destination.set(object.clone());
            self.compare(object, object)?;
            return Ok(Outcome::Copied);
        }
        self.report.failures.push(format!("the destination has not taken {}: {reason}", object.meta.id));
        Ok(Outcome::Refused)
    }

    /// Takes an object out of the source's listing. It is no failure if the source has deleted it meanwhile.
    fn source_failed(&mut self, object: &ListedObject, error: TransferError) -> Result<(), Ended> {
        let id = &object.meta.id;
        self.source.set_incomplete(object);
        self.transfer.new.remove(id);
        let listed = self.list_source()?;
        self.source.objects.retain(|object| find(&listed, &object.meta.id).is_some());
        match error {
            TransferError::Stopped => return Err(Ended),
            _ if !has(&listed, id) => {}
            TransferError::Corrupt(reason) => self.fault(id, &format!("is corrupt in the source: {reason}")),
            TransferError::Unreadable(reason) | TransferError::Refused(reason) => {
                self.report.failures.push(format!("{id} can't be read from the source: {reason}"));
                self.findings.unreadable.insert(id.clone());
            }
        }
        Ok(())
    }

    /// Reports the holes in the tails. A second listing must agree: it may have the piece, or a backup that covers it.
    fn settle_holes(&mut self) -> Result<(), Ended> {
        let suspected: BTreeSet<String> = self.untold_holes().into_iter().map(|hole| hole.end.id).collect();
        if suspected.is_empty() {
            return Ok(());
        }
        self.source.objects = self.list_source()?;
        self.leave_out_corrupt();
        // A second attempt would repeat the failures.
        if self.report.failures.is_empty() {
            self.copy_all()?;
        }
        let holes = self.untold_holes().into_iter().filter(|hole| suspected.contains(&hole.end.id));
        for Hole { end, revision, is_in_source } in holes {
            let messages = if is_in_source { &mut self.report.faults } else { &mut self.report.warnings };
            messages.push(format!(
                "the tail has a hole after {}, so its writes up to revision {revision} can't be restored until a \
                 backup covers them: a running member takes one within a minute",
                describe_end(&end)
            ));
            self.findings.told.insert(Notice::Hole(end.id));
        }
        Ok(())
    }

    fn untold_holes(&self) -> Vec<Hole> {
        if !self.settings.copies_tail {
            return Vec::new();
        }
        let is_corrupt = |id: &str| self.findings.corrupt.contains(id) || self.source.is_corrupt(id);
        let mut holes = Reach::new(&self.source.objects, &self.destination.objects).holes(&is_corrupt);
        holes.retain(|hole| !self.findings.told.contains(&Notice::Hole(hole.end.id.clone())));
        holes
    }

    /// Warns of a destination that is ahead. Another copy may have been faster, so a second listing must agree.
    fn report_leads(&mut self, leads: &[Lead]) -> Result<(), Ended> {
        for Lead { newest, source_revision, left_out } in leads {
            let notice = Notice::Lead(newest.branch);
            if self.findings.told.contains(&notice) || find(&self.list_source()?, &newest.id).is_some() {
                continue;
            }
            self.findings.told.insert(notice);
            self.report.warnings.push(format!(
                "the destination is ahead of the source, with revision {} against {source_revision}: are the two \
                 swapped? Nothing of that history is deleted, and backups from before the destination's oldest are \
                 left out ({})",
                newest.revision,
                left_out.len()
            ));
        }
        Ok(())
    }

    /// Reports the chains that have lost a backup. A listing is no snapshot, so a second one must agree.
    fn report_orphans(&mut self, orphans: &[ListedObject]) -> Result<(), Ended> {
        let is_told = |id: &str| self.findings.corrupt.contains(id) || self.findings.unreadable.contains(id);
        let with_bases =
            orphans.iter().filter_map(|orphan| Some((orphan.meta.id.as_str(), orphan.meta.base.as_deref()?)));
        let untold: Vec<(&str, &str)> = with_bases.filter(|(_, base)| !is_told(base)).collect();
        if untold.is_empty() {
            return Ok(());
        }
        let listed = self.list_source()?;
        for (id, base) in untold.into_iter().filter(|(id, base)| has(&listed, id) && !has(&listed, base)) {
            self.fault(base, &format!("is missing in the source, and {id} needs it"));
        }
        Ok(())
    }

    /// Deletes objects in the given order. If the destination retains one, as with Object Lock, its bases stay too.
    fn delete_expired(&mut self, ids: &[String]) -> Result<(), Ended> {
        let (mut retained, mut refusal) = (BTreeSet::new(), None);
        for id in ids {
            if !retained.contains(id) {
                let Err(error) = self.remove(id)? else {
                    if is_backup(id) {
                        self.report.deleted.push(id.clone());
                        self.findings.sound.clear();
                    }
                    continue;
                };
                let text = format!("{id} has expired, and can't be deleted: {error}");
                if matches!(error, TargetError::Transient { .. }) {
                    return Err(self.fail(text));
                }
                refusal.get_or_insert(text);
            }
            retained.extend(find(&self.destination.objects, id).and_then(|object| object.meta.base.clone()));
        }
        self.report.warnings.extend(refusal);
        Ok(())
    }

    /// Removes pieces, the oldest first. If one is locked, the later ones are too.
    fn remove_segments(&mut self, ids: &[String]) -> Result<(), Ended> {
        if ids.len() > LOOK_UPS_MAX.max(self.report.pages as usize) {
            self.transfer.announce(READING_BACK).map_err(|_| Ended)?;
            self.destination.target().expect_removals();
        }
        for id in ids {
            if let Err(error) = self.remove(id)? {
                self.report.warnings.push(format!("a backup covers {id}, but it can't be removed: {error}"));
                break;
            }
            self.report.removed_segments += 1;
        }
        Ok(())
    }

    fn remove(&mut self, id: &str) -> Result<Result<(), TargetError>, Ended> {
        self.transfer.announce("deleting at the destination").map_err(|_| Ended)?;
        Ok(self.destination.target().remove(id).inspect(|()| self.destination.unset(id)))
    }

    fn list_source(&mut self) -> Result<Vec<ListedObject>, Ended> {
        self.transfer.announce(READING).map_err(|_| Ended)?;
        let listed = self.source.list();
        listed.map_err(|error| self.fail(format!("the source can't be listed: {error}")))
    }

    fn fault(&mut self, id: &str, text: &str) {
        self.findings.corrupt.insert(id.to_owned());
        self.report.faults.push(format!("{id} {text}"));
    }

    fn fail(&mut self, text: String) -> Ended {
        self.report.failures.push(text);
        Ended
    }

    fn end(&mut self, what: &str, error: TransferError) -> Ended {
        match error {
            TransferError::Corrupt(reason) | TransferError::Unreadable(reason) | TransferError::Refused(reason) => {
                self.fail(format!("{what}: {reason}"))
            }
            TransferError::Stopped => Ended,
        }
    }
}

/// Whether two listings say the same about an object. Targets differ in whether they store the size hint.
fn is_alike(one: &ListedObject, other: &ListedObject) -> bool {
    let (left, right) = (&one.meta, &other.meta);
    one.bytes == other.bytes
        && (&left.base, &left.format) == (&right.base, &right.format)
        && (left.revision, left.raft_index, left.cluster) == (right.revision, right.raft_index, right.cluster)
}

pub(super) fn is_backup(id: &str) -> bool {
    BackupId::parse(id).is_some_and(|name| name.kind != BackupKind::Marker)
}

fn is_ours(id: &str) -> bool {
    BackupId::parse(id).is_some() || SegmentId::parse(id).is_some()
}
