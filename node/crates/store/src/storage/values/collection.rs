//! Garbage collection of value files. The caller marks, and this module sweeps.
//!
//! A file without live values is deleted. Neighbouring files with too much garbage, and small ones, are replaced by one copy of
//! their live values. A copy is durable before those files are deleted. So a collection needs the space of one copy at a time.

use std::fs::{self, File};
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kuorum_base::files::disk_reserve;

use super::file::{CopyIndex, Extent, TEMPORARY_NAME};
use super::{FILE_BYTES, Pointer, ValueFile, ValueFiles, sync_dir};
use crate::storage::error::{StorageError, io_error};
use crate::storage::fjall_engine::FjallEngine;

/// A smaller file is joined with its neighbours, if they are small too or are copied anyway.
const SMALL_BYTES: u64 = FILE_BYTES / 16;
/// The bytes of a copy that are written and synced at a time. WAL syncs may wait for that.
const CHUNK_BYTES: usize = 2 << 20;

/// How much garbage may stay in a file.
#[derive(Clone, Copy)]
pub(crate) enum Tolerance {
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
}

impl FjallEngine {
    /// Frees the garbage in sealed files. `live` has the pointers of all live versions, by address.
    ///
    /// # Errors
    /// `MissingValue` if one of them is in no file. `NoSpace` if a copy did not fit: files without live values are still deleted.
    pub(in crate::storage) fn collect_values(
        &self,
        sealed: ValueFiles,
        mut live: &[Pointer],
        tolerance: Tolerance,
    ) -> Result<CollectionStats, StorageError> {
        // Each file is let go after its turn, so that it can be deleted.
        let files = sealed.0.to_vec();
        drop(sealed);
        let (mut stats, mut group, mut outcome) = (CollectionStats::default(), Vec::new(), Ok(()));
        for file in files {
            let pointers;
            (pointers, live) = live.split_at(live.partition_point(|pointer| pointer.address < file.addresses().end));
            let marked = self.mark(file, pointers, tolerance)?;
            if marked.live.is_empty() {
                self.replace_files(vec![marked.file], None, &mut stats);
                continue;
            }
            let joins = marked.is_wasteful || marked.live_bytes < SMALL_BYTES;
            group.extend(joins.then_some(marked));
            if !joins || group.iter().map(|marked| marked.live_bytes).sum::<u64>() >= FILE_BYTES {
                outcome = outcome.and(self.copy_group(std::mem::take(&mut group), &mut stats));
            }
        }
        outcome.and(self.copy_group(group, &mut stats)).map(|()| stats)
    }

    fn mark(
        &self,
        file: Arc<ValueFile>,
        pointers: &[Pointer],
        tolerance: Tolerance,
    ) -> Result<MarkedFile, StorageError> {
        let (mut live, mut live_bytes) = (Vec::new(), 0);
        for &pointer in pointers {
            let Some(offset) = file.offset_of(pointer).and_then(|offset| u32::try_from(offset).ok()) else {
                self.values.saw_corruption.store(true, Ordering::Relaxed);
                return Err(self.values.missing(pointer));
            };
            push_extent(&mut live, Extent { address: pointer.address, offset, bytes: pointer.stored_bytes });
            live_bytes += u64::from(pointer.stored_bytes);
        }
        let divisor = match tolerance {
            Tolerance::Half => 2,
            Tolerance::Percent => 100,
        };
        let is_wasteful = file.value_bytes().saturating_sub(live_bytes) > file.value_bytes() / divisor;
        Ok(MarkedFile { file, live, live_bytes, is_wasteful })
    }

    /// Replaces neighbouring files by a copy, unless nothing is gained.
    fn copy_group(&self, group: Vec<MarkedFile>, stats: &mut CollectionStats) -> Result<(), StorageError> {
        if matches!(&group[..], [] | [MarkedFile { is_wasteful: false, .. }]) {
            return Ok(());
        }
        self.check()?;
        // Half of the reserve for writes may go into this, since it frees more than it takes.
        let live_bytes: u64 = group.iter().map(|marked| marked.live_bytes).sum();
        self.check_free_space(live_bytes + disk_reserve::reserved_bytes() / 2)?;
        let copy = self.write_copy(&group).inspect_err(|_| {
            // The next start removes it if this fails.
            fs::remove_file(self.values.path.join(TEMPORARY_NAME)).ok();
        })?;
        // After a failure it is unknown whether a start finds the copy, so no later copy may be made.
        sync_dir(&self.values.path).map_err(|error| self.fail(error))?;
        self.replace_files(group.into_iter().map(|marked| marked.file).collect(), Some(Arc::new(copy)), stats);
        Ok(())
    }

    /// The values are not verified here. Their checksums are in their pointers, so a read or a scrub still finds corruption.
    fn write_copy(&self, group: &[MarkedFile]) -> Result<ValueFile, StorageError> {
        let temporary = self.values.path.join(TEMPORARY_NAME);
        let mut out = File::create(&temporary).map_err(io_error(&temporary))?;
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
        let generation = self.values.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let index = CopyIndex { generation, end, extents: extents.into() };
        let encoded = index.encode(start);
        write(&[&chunk[..filled], &encoded].concat())?;
        let copy = ValueFile::copied(&self.values.path, start, u64::from(offset) + encoded.len() as u64, index);
        fs::rename(&temporary, &copy.path).map_err(io_error(&copy.path))?;
        Ok(copy)
    }

    fn replace_files(&self, old: Vec<Arc<ValueFile>>, copy: Option<Arc<ValueFile>>, stats: &mut CollectionStats) {
        let copied_bytes = copy.as_ref().map_or(0, |copy| copy.bytes());
        stats.copied_bytes += copied_bytes;
        stats.freed_bytes += old.iter().map(|file| file.bytes()).sum::<u64>().saturating_sub(copied_bytes);
        self.publish(|sources| sources.value_files = sources.value_files.replaced(&old, copy));
        self.values.retired.lock().extend(old);
        self.values.delete_retired();
    }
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
