//! Garbage collection of value files. The caller marks, and this module sweeps.
//!
//! A file without live values is deleted. Neighbouring files with too much garbage, and small ones, are replaced by one
//! copy of their live values. A copy is durable before those files are deleted. So a collection needs the space of one
//! copy at a time.
//!
//! The emptiest files go first. If a copy does not fit, its files are copied one by one. If that fails too, holes are
//! punched where their garbage is, which needs no space. Such a file counts with its whole length until it is copied.

use std::fs::{self, File};
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::{FallocateFlags, fallocate};

use super::file::{CHUNK_BYTES, CopyIndex, Extent, TEMPORARY_NAME};
use super::postponing::{FileFacts, SupersededBytes, postponed};
use super::{Pointer, ValueFile, ValueFiles, sync_dir};
use crate::storage::error::{StorageError, io_error};
use crate::storage::fjall_engine::FjallEngine;

/// A file below the full size divided by this is joined with its neighbours, if they are small too or are copied
/// anyway.
const SMALL_DIVISOR: u64 = 16;
/// A defragmentation leaves a file alone unless its garbage exceeds its size divided by this.
const PERCENT_DIVISOR: u64 = 100;
/// No hole is smaller than a block of the file system.
const HOLE_BYTES_MIN: u64 = 4 << 10;

/// How much garbage may stay in a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tolerance {
    /// More than half, if the next compaction frees most of the rest. See [`super::postponing`].
    HalfOfAll,
    /// Half of it. So a copy frees more than it writes, unless it joins small files.
    Half,
    /// One part in a hundred.
    Percent,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct CollectionStats {
    pub copied_bytes: u64,
    pub freed_bytes: u64,
}

/// A file with its live values.
struct MarkedFile {
    file: Arc<ValueFile>,
    live: Vec<Extent>,
    live_bytes: u64,
    is_wasteful: bool,
    /// Whether its copy waits for the next collection.
    is_postponed: bool,
    /// Whether a live pointer between the previous file and the end of this one has no value.
    follows_lost_values: bool,
}

/// Neighbouring files that one copy replaces.
type Group = Vec<MarkedFile>;

impl FjallEngine {
    /// Frees the garbage in sealed files. `live` has the pointers of all live versions, by address.
    ///
    /// # Errors
    /// `NoSpace` for the smallest copy that did not fit, or the error of one that failed. All other files are still
    /// collected.
    pub(in crate::storage) fn collect_values(
        &self,
        sealed: ValueFiles,
        live: &[Pointer],
        superseded: &SupersededBytes,
        tolerance: Tolerance,
    ) -> Result<CollectionStats, StorageError> {
        assert!(live.is_sorted(), "the live pointers are not in the order of their addresses");
        // Values that were written since the seal are no concern of this collection.
        let now = self.sources().value_files.clone();
        let newer =
            now.0.iter().find(|file| !sealed.0.iter().any(|sealed| Arc::ptr_eq(sealed, file))).map(|file| file.start);
        let live = &live[..live.partition_point(|pointer| newer.is_none_or(|newer| pointer.address < newer))];
        drop(now);
        let mut stats = CollectionStats::default();
        let file_bytes = self.values.file_bytes;
        let (empty, mut groups): (Vec<_>, Vec<_>) =
            plan(sealed, live, superseded, tolerance, file_bytes).into_iter().partition(|group| live_bytes(group) == 0);
        self.replace_files(empty.into_iter().flatten().collect(), None, &mut stats);
        groups.sort_by_key(|group| {
            live_bytes(group) * file_bytes / group.iter().map(|marked| marked.file.bytes()).sum::<u64>().max(1)
        });
        let mut left = Vec::new();
        for group in groups {
            left.extend(self.copy_group(group, &mut stats).err().into_iter().flat_map(|(group, _)| group));
        }
        left.retain(|marked| marked.is_wasteful);
        left.sort_by_key(|marked| marked.live_bytes);
        // Each file that is copied or gets holes leaves more space for the next.
        let mut outcome = Ok(());
        for marked in left {
            let copied = self.copy_group(vec![marked], &mut stats).or_else(|(group, error)| {
                if self.punch_holes(&group[0]) { self.copy_group(group, &mut stats) } else { Err((group, error)) }
            });
            outcome = outcome.and(copied.map_err(|(_, error)| error));
        }
        outcome.map(|()| stats)
    }

    /// Replaces neighbouring files by a copy. After a failure they stay in use, and are returned.
    fn copy_group(&self, group: Group, stats: &mut CollectionStats) -> Result<(), (Group, StorageError)> {
        let needed_bytes = live_bytes(&group) + self.limits.spare_bytes;
        let copy = self.check().and_then(|()| self.await_free_space(needed_bytes)).and_then(|()| {
            let copy = self.write_copy(&group).map_err(|error| {
                // The next start removes it if this fails.
                fs::remove_file(self.values.path.join(TEMPORARY_NAME)).ok();
                error.or_no_space(&self.path, needed_bytes)
            })?;
            // After a failure it is unknown whether a start finds the copy, so no later copy may be made.
            sync_dir(&self.values.path).map(|()| copy).map_err(|error| self.fail(error))
        });
        match copy {
            Ok(copy) => self.replace_files(group, Some(Arc::new(copy)), stats),
            Err(error) => return Err((group, error)),
        }
        Ok(())
    }

    /// Frees the blocks that hold only garbage. Returns false if an older view may still read them, or the file system
    /// can't.
    fn punch_holes(&self, marked: &MarkedFile) -> bool {
        // Older views keep their own list of files. Without them, only the new list and `marked` have this one.
        self.publish(|sources| sources.value_files = sources.value_files.replaced(&[], None));
        if marked.file.is_corrupt() || !self.await_release(|| Arc::strong_count(&marked.file) == 2) {
            return false;
        }
        let Ok(opened) = File::options().write(true).open(&marked.file.path) else { return false };
        let starts = marked.live.iter().map(|extent| u64::from(extent.offset)).chain([marked.file.value_bytes()]);
        let ends = marked.live.iter().map(|extent| u64::from(extent.offset) + u64::from(extent.bytes));
        let mut holes = [0].into_iter().chain(ends).zip(starts).filter(|(from, to)| from + HOLE_BYTES_MIN <= *to);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        holes.all(|(from, to)| fallocate(&opened, flags, from, to - from).is_ok()) && opened.sync_data().is_ok()
    }

    /// The values are not verified here. Their checksums are in their pointers, so a read or a scrub still finds
    /// corruption.
    fn write_copy(&self, group: &[MarkedFile]) -> Result<ValueFile, StorageError> {
        let temporary = self.values.path.join(TEMPORARY_NAME);
        let mut out =
            self.values.restore_dir().and_then(|()| File::create(&temporary)).map_err(io_error(&temporary))?;
        let mut write =
            |bytes: &[u8]| out.write_all(bytes).and_then(|()| out.sync_data()).map_err(io_error(&temporary));
        let (mut chunk, mut filled, mut extents, mut offset) = (vec![0; CHUNK_BYTES], 0, Vec::new(), 0);
        for (file, extent) in group.iter().flat_map(|marked| marked.live.iter().map(|extent| (&marked.file, extent))) {
            let mut copied = 0;
            while copied < extent.bytes as usize {
                let bytes = (extent.bytes as usize - copied).min(CHUNK_BYTES - filled);
                self.values.read_at(
                    file,
                    &mut chunk[filled..filled + bytes],
                    u64::from(extent.offset) + copied as u64,
                )?;
                (copied, filled) = (copied + bytes, (filled + bytes) % CHUNK_BYTES);
                if filled == 0 {
                    write(&chunk)?;
                }
            }
            push_extent(&mut extents, Extent { offset, ..*extent });
            offset = offset.checked_add(extent.bytes).expect("a few files are smaller than 4 GiB");
        }
        let (start, end) = (group[0].file.start, group[group.len() - 1].file.addresses().end);
        assert_eq!(u64::from(offset), live_bytes(group), "the copy lacks live values");
        let generation = self.values.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let index = CopyIndex { generation, end, extents: extents.into() };
        let encoded = index.encode(start);
        write(&[&chunk[..filled], &encoded].concat())?;
        let copy = ValueFile::copied(&self.values.path, start, u64::from(offset) + encoded.len() as u64, index);
        fs::rename(&temporary, &copy.path).map_err(io_error(&copy.path))?;
        Ok(copy)
    }

    fn replace_files(&self, old: Group, copy: Option<Arc<ValueFile>>, stats: &mut CollectionStats) {
        assert!(copy.is_some() || live_bytes(&old) == 0, "a value file with live values is deleted");
        let old: Vec<_> = old.into_iter().map(|marked| marked.file).collect();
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

/// Marks the files, and groups those that are to be copied. A file without live values is a group of its own.
fn plan(
    sealed: ValueFiles,
    mut live: &[Pointer],
    superseded: &SupersededBytes,
    tolerance: Tolerance,
    file_bytes: u64,
) -> Vec<Group> {
    let mut files = Vec::new();
    for file in sealed.0.iter() {
        let pointers;
        (pointers, live) = live.split_at(live.partition_point(|pointer| pointer.address < file.addresses().end));
        files.push(mark(file, pointers, tolerance));
    }
    let lacks_values = !live.is_empty() || files.iter().any(|marked| marked.follows_lost_values);
    if tolerance == Tolerance::HalfOfAll {
        postpone(&mut files, superseded);
    }

    let (mut groups, mut group) = (Vec::new(), Group::new());
    let mut close = |group: &mut Group| {
        let group = std::mem::take(group);
        groups.extend((!matches!(&group[..], [] | [MarkedFile { is_wasteful: false, .. }])).then_some(group));
    };
    let mut empty = Vec::new();
    for marked in files {
        // A copy across the addresses of a lost file would delete that file, should somebody put it back.
        if marked.follows_lost_values {
            close(&mut group);
        }
        if lacks_values && marked.file.is_corrupt() && marked.file.copy.is_some() {
            // It may hold the only bytes of a value that its index has lost.
            close(&mut group);
        } else if marked.live.is_empty() {
            empty.push(vec![marked]);
        } else {
            let is_small = marked.live_bytes < file_bytes / SMALL_DIVISOR;
            let joins = (marked.is_wasteful || is_small) && !marked.is_postponed;
            group.extend(joins.then_some(marked));
            if !joins || live_bytes(&group) >= file_bytes {
                close(&mut group);
            }
        }
    }
    close(&mut group);
    groups.into_iter().chain(empty).collect()
}

fn postpone(files: &mut [MarkedFile], superseded: &SupersededBytes) {
    let facts = |marked: &MarkedFile| FileFacts {
        live_bytes: marked.live_bytes,
        // A corrupt file must be replaced at once.
        superseded_bytes: if marked.file.is_corrupt() { 0 } else { superseded.in_file_at(marked.file.start) },
        garbage_bytes: marked.file.value_bytes().saturating_sub(marked.live_bytes),
        is_due: marked.is_wasteful,
    };
    for position in postponed(&Vec::from_iter(files.iter().map(facts))) {
        files[position].is_postponed = true;
    }
}

/// Finds the live values of a file. Pointers to values that it lacks are skipped: a read or a scrub reports those.
fn mark(file: &Arc<ValueFile>, pointers: &[Pointer], tolerance: Tolerance) -> MarkedFile {
    let mut live = Vec::new();
    let mut follows_lost_values = false;
    for &pointer in pointers {
        match file.offset_of(pointer).and_then(|offset| u32::try_from(offset).ok()) {
            Some(offset) => {
                push_extent(&mut live, Extent { address: pointer.address, offset, bytes: pointer.stored_bytes });
            }
            None => follows_lost_values = true,
        }
    }
    let live_bytes = live.iter().map(|extent| u64::from(extent.bytes)).sum();
    let garbage_bytes = file.value_bytes().saturating_sub(live_bytes);
    let exceeds = |divisor| garbage_bytes > file.value_bytes() / divisor;
    file.garbage_bytes.store(if exceeds(PERCENT_DIVISOR) { garbage_bytes } else { 0 }, Ordering::Relaxed);
    let divisor = match tolerance {
        Tolerance::HalfOfAll | Tolerance::Half => 2,
        Tolerance::Percent => PERCENT_DIVISOR,
    };
    let is_wasteful = exceeds(divisor) || file.is_corrupt();
    MarkedFile { file: Arc::clone(file), live, live_bytes, is_wasteful, is_postponed: false, follows_lost_values }
}

fn live_bytes(group: &[MarkedFile]) -> u64 {
    group.iter().map(|marked| marked.live_bytes).sum()
}

/// Adds an extent, or lengthens the last one if the new one continues it.
fn push_extent(extents: &mut Vec<Extent>, next: Extent) {
    match extents.last_mut() {
        Some(last)
            if last.address + u64::from(last.bytes) == next.address && last.offset + last.bytes == next.offset =>
        {
            last.bytes += next.bytes;
        }
        Some(_) | None => extents.push(next),
    }
}
