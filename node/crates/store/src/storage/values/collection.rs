//! Garbage collection of value files. It frees what [`super::liveness`] knows to be dead.
//!
//! A file without live values is deleted. Neighbouring files with [too much garbage](super::choice), and small ones,
//! are replaced by one copy of their live values. A copy is durable before those files are deleted. So a collection
//! needs the space of one copy at a time.
//!
//! The emptiest files go first. If a copy does not fit, its files are copied one by one. If that fails too, holes are
//! punched where their garbage is, which needs no space. Such a file counts with its whole length until it is copied.

use std::fs::{self, File};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::{FallocateFlags, fallocate};

use super::choice::{FileFacts, SupersededBytes, Tolerance, Verdict, choose};
use super::file::TEMPORARY_NAME;
use super::liveness::bytes_of;
use super::{ValueFile, ValueFiles, sync_dir};
use crate::storage::error::StorageError;
use crate::storage::fjall_engine::FjallEngine;

/// A file below the full size divided by this is joined with its neighbours, if they are small too or are copied
/// anyway.
const SMALL_DIVISOR: u64 = 16;
/// No hole is smaller than a block of the file system.
const HOLE_BYTES_MIN: u64 = 4 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub struct CollectionStats {
    pub copied_bytes: u64,
    pub freed_bytes: u64,
    /// The garbage in files whose copy waits for the next collection.
    pub postponed_bytes: u64,
}

struct JudgedFile {
    file: Arc<ValueFile>,
    /// By the count of its garbage.
    live_bytes: u64,
    verdict: Verdict,
}

/// Neighbouring files that one copy replaces.
type Group = Vec<JudgedFile>;

#[derive(Default)]
struct CollectionPlan {
    /// The files without live values.
    empty: Group,
    groups: Vec<Group>,
}

impl FjallEngine {
    /// Frees the known garbage in sealed files. The records that point into them must be durable.
    ///
    /// # Errors
    /// `NoSpace` for the smallest copy that did not fit, or the error of one that failed. All other files are still
    /// collected.
    pub(in crate::storage) fn collect_values(
        &self,
        sealed: ValueFiles,
        superseded: &SupersededBytes,
        tolerance: Tolerance,
    ) -> Result<CollectionStats, StorageError> {
        let file_bytes = self.values.file_bytes;
        let files = judge(sealed, superseded, tolerance, file_bytes);
        let postponed = files.iter().filter(|judged| judged.verdict == Verdict::Postpone);
        let postponed_bytes = postponed.map(|judged| judged.file.counted_garbage_bytes()).sum();
        let mut stats = CollectionStats { postponed_bytes, ..CollectionStats::default() };

        let lacks_values = !self.values.has_all_values.load(Ordering::Relaxed);
        let is_kept = |file: &ValueFile| lacks_values && file.is_corrupt() && file.copy.is_some();
        let CollectionPlan { empty, mut groups } = plan(files, file_bytes, is_kept);
        self.replace_files(empty, None, &mut stats);
        groups.sort_by_key(|group| {
            live_bytes(group) * file_bytes / group.iter().map(|judged| judged.file.bytes()).sum::<u64>().max(1)
        });
        let mut left = Vec::new();
        for group in groups {
            if let Err((group, _)) = self.copy_group(group, &mut stats) {
                left.extend(group);
            }
        }

        left.retain(|judged| judged.verdict == Verdict::Copy);
        left.sort_by_key(|judged| judged.live_bytes);
        // Each file that is copied or gets holes leaves more space for the next.
        let mut outcome = Ok(());
        for judged in left {
            let copied = self.copy_group(vec![judged], &mut stats).or_else(|(group, error)| {
                if self.punch_holes(&group[0].file) { self.copy_group(group, &mut stats) } else { Err((group, error)) }
            });
            outcome = outcome.and(copied.map_err(|(_, error)| error));
        }
        outcome.map(|()| stats)
    }

    /// Replaces neighbouring files by a copy. After a failure they stay in use, and are returned.
    fn copy_group(&self, group: Group, stats: &mut CollectionStats) -> Result<(), (Group, StorageError)> {
        match self.write_durable_copy(&group) {
            Ok(copy) => self.replace_files(group, Some(Arc::new(copy)), stats),
            Err(error) => return Err((group, error)),
        }
        Ok(())
    }

    fn write_durable_copy(&self, group: &[JudgedFile]) -> Result<ValueFile, StorageError> {
        let sources: Vec<_> = group.iter().map(|judged| (&*judged.file, judged.file.live_extents())).collect();
        let needed_bytes = sources.iter().map(|(_, live)| bytes_of(live)).sum::<u64>() + self.limits.spare_bytes;
        self.check()?;
        self.await_free_space(needed_bytes)?;
        let copy = self.values.write_copy(&sources).map_err(|error| {
            // The next start removes it if this fails.
            fs::remove_file(self.values.path.join(TEMPORARY_NAME)).ok();
            error.or_no_space(&self.path, needed_bytes)
        })?;
        // After a failure it is unknown whether a start finds the copy, so no later copy may be made.
        sync_dir(&self.values.path).map_err(|error| self.fail(error))?;
        Ok(copy)
    }

    /// Frees the blocks that hold only garbage. Returns false if an older view may still read them, or the file system
    /// can't.
    fn punch_holes(&self, file: &Arc<ValueFile>) -> bool {
        // Older views keep their own list of files. Without them, only the new list and the caller have this one.
        self.publish(|sources| sources.value_files = sources.value_files.replaced(&[], None));
        if file.is_corrupt() || !self.await_release(|| Arc::strong_count(file) == 2) {
            return false;
        }
        let Ok(opened) = File::options().write(true).open(&file.path) else { return false };
        let live = file.live_extents();
        let starts = live.iter().map(|extent| u64::from(extent.offset)).chain([file.value_bytes()]);
        let ends = live.iter().map(|extent| u64::from(extent.offset) + u64::from(extent.bytes));
        let mut holes = [0].into_iter().chain(ends).zip(starts).filter(|(from, to)| from + HOLE_BYTES_MIN <= *to);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        holes.all(|(from, to)| fallocate(&opened, flags, from, to - from).is_ok()) && opened.sync_data().is_ok()
    }

    fn replace_files(&self, old: Group, copy: Option<Arc<ValueFile>>, stats: &mut CollectionStats) {
        let old: Vec<_> = old.into_iter().map(|judged| judged.file).collect();
        let is_empty = |file: &Arc<ValueFile>| file.live_extents().is_empty();
        assert!(copy.is_some() || old.iter().all(is_empty), "a value file with live values is deleted");
        if old.is_empty() {
            return;
        }
        let copied_bytes = copy.as_ref().map_or(0, |copy| copy.bytes());
        stats.copied_bytes += copied_bytes;
        stats.freed_bytes += old.iter().map(|file| file.bytes()).sum::<u64>().saturating_sub(copied_bytes);
        self.publish(|sources| sources.value_files = sources.value_files.replaced(&old, copy));
        self.values.retired.lock().extend(old);
        self.values.delete_retired();
        self.expect_free_space();
    }
}

/// Consumes the list, since holes are punched only into files that no other list has.
fn judge(sealed: ValueFiles, superseded: &SupersededBytes, tolerance: Tolerance, file_bytes: u64) -> Vec<JudgedFile> {
    let mut facts = Vec::new();
    for file in sealed.0.iter() {
        let garbage_bytes = file.counted_garbage_bytes();
        facts.push(FileFacts {
            live_bytes: file.value_bytes() - garbage_bytes,
            superseded_bytes: superseded.in_file_at(file.start),
            garbage_bytes,
            is_corrupt: file.is_corrupt(),
        });
    }
    let verdicts = choose(&facts, tolerance, file_bytes);
    let mut files = Vec::new();
    for ((file, facts), verdict) in sealed.0.iter().zip(facts).zip(verdicts) {
        files.push(JudgedFile { file: Arc::clone(file), live_bytes: facts.live_bytes, verdict });
    }
    files
}

/// Groups the files that are to be copied. `is_kept` names those that may hold the only bytes of a value which their
/// index has lost.
fn plan(files: Vec<JudgedFile>, file_bytes: u64, is_kept: impl Fn(&ValueFile) -> bool) -> CollectionPlan {
    let mut plan = CollectionPlan::default();
    let mut group = Group::new();
    for judged in files {
        // A copy across the addresses of a lost file would delete that file, should somebody put it back.
        if judged.file.follows_lost_values() {
            plan.close(&mut group);
        }
        let is_small = judged.live_bytes < file_bytes / SMALL_DIVISOR;
        if is_kept(&judged.file) {
            plan.close(&mut group);
        } else if is_small && judged.file.live_extents().is_empty() {
            plan.empty.push(judged);
        } else if judged.verdict == Verdict::Copy || (judged.verdict == Verdict::Keep && is_small) {
            group.push(judged);
            if live_bytes(&group) >= file_bytes {
                plan.close(&mut group);
            }
        } else {
            plan.close(&mut group);
        }
    }
    plan.close(&mut group);
    plan
}

impl CollectionPlan {
    /// Ends a group. A small file alone is not worth a copy.
    fn close(&mut self, group: &mut Group) {
        let group = std::mem::take(group);
        if !matches!(&group[..], [] | [JudgedFile { verdict: Verdict::Keep, .. }]) {
            self.groups.push(group);
        }
    }
}

fn live_bytes(group: &[JudgedFile]) -> u64 {
    group.iter().map(|judged| judged.live_bytes).sum()
}
