//! Writes the live values of neighbouring files into one new file.
//!
//! The values are not verified here. Their checksums are in their pointers, so a read or a scrub still finds
//! corruption.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use kuorum_base::clock::Stopwatch;
use kuorum_base::pacing;

use super::file::{CHUNK_BYTES, CopyIndex, Extent, TEMPORARY_NAME};
use super::liveness::push_extent;
use super::{ValueDir, ValueFile};
use crate::storage::error::{StorageError, io_error};

/// The most bytes of one read. It includes the garbage between live values, so that the OS reads ahead.
const READ_BYTES_MAX: u32 = 256 << 10;
/// A longer stretch of garbage is skipped.
const GAP_BYTES_MAX: u32 = 64 << 10;

/// The file that is being written.
struct CopyWriter {
    path: PathBuf,
    file: File,
    /// The bytes that are not written yet.
    chunk: Vec<u8>,
}

impl ValueDir {
    /// Copies these extents of each file. The copy is synced and has its name, but its directory is not synced.
    pub(super) fn write_copy(&self, sources: &[(&ValueFile, Vec<Extent>)]) -> Result<ValueFile, StorageError> {
        let path = self.path.join(TEMPORARY_NAME);
        let file = self.restore_dir().and_then(|()| File::create(&path)).map_err(io_error(&path))?;
        let mut writer = CopyWriter { path, file, chunk: Vec::new() };
        let mut extents = Vec::new();
        let mut offset: u32 = 0;
        for (file, live) in sources {
            self.copy_extents(file, live, &mut writer)?;
            for extent in live {
                push_extent(&mut extents, Extent { offset, ..*extent });
                offset = offset.checked_add(extent.bytes).expect("a few files are smaller than 4 GiB");
            }
        }

        let (start, end) = (sources[0].0.start, sources[sources.len() - 1].0.addresses().end);
        let generation = self.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let index = CopyIndex { generation, end, extents: extents.into() };
        let encoded = index.encode(start);
        writer.chunk.extend_from_slice(&encoded);
        writer.sync()?;

        let bytes = writer.file.metadata().map_err(io_error(&writer.path))?.len();
        assert_eq!(bytes, u64::from(offset) + encoded.len() as u64, "the copy lacks live values");
        let copy = ValueFile::copied(&self.path, start, bytes, index);
        fs::rename(&writer.path, &copy.path).map_err(io_error(&copy.path))?;
        Ok(copy)
    }

    fn copy_extents(&self, file: &ValueFile, live: &[Extent], writer: &mut CopyWriter) -> Result<(), StorageError> {
        let pieces: Vec<Extent> = live.iter().flat_map(|extent| split(*extent)).collect();
        let mut rest = &pieces[..];
        let mut window = Vec::new();
        while let Some(first) = rest.first() {
            let together;
            (together, rest) = rest.split_at(count_for_one_read(rest));
            let last = together[together.len() - 1];
            window.resize((last.offset + last.bytes - first.offset) as usize, 0);
            let read = self.opened(file).and_then(|opened| opened.read_exact_at(&mut window, first.offset.into()));
            for piece in together {
                let bytes = &mut window[(piece.offset - first.offset) as usize..][..piece.bytes as usize];
                // A bad sector in the garbage must not keep the live values from being copied.
                if read.is_err() {
                    self.read_at(file, bytes, piece.offset.into())?;
                }
                writer.chunk.extend_from_slice(bytes);
            }
            if writer.chunk.len() >= CHUNK_BYTES {
                writer.sync()?;
            }
            pacing::pause_if_due();
        }
        Ok(())
    }
}

impl CopyWriter {
    fn sync(&mut self) -> Result<(), StorageError> {
        let writing = Stopwatch::start();
        self.file.write_all(&self.chunk).and_then(|()| self.file.sync_data()).map_err(io_error(&self.path))?;
        self.chunk.clear();
        pacing::rest_after_write(writing.elapsed());
        Ok(())
    }
}

/// Splits an extent into pieces that each fit one read.
fn split(extent: Extent) -> impl Iterator<Item = Extent> {
    (0..extent.bytes).step_by(READ_BYTES_MAX as usize).map(move |start| Extent {
        address: extent.address + u64::from(start),
        offset: extent.offset + start,
        bytes: READ_BYTES_MAX.min(extent.bytes - start),
    })
}

/// How many of the first pieces lie close enough together for one read.
fn count_for_one_read(pieces: &[Extent]) -> usize {
    let is_near = |pair: &&[Extent]| {
        // The offsets of a corrupt index may be out of order.
        let gap_bytes = pair[1].offset.checked_sub(pair[0].offset + pair[0].bytes);
        gap_bytes.is_some_and(|bytes| bytes <= GAP_BYTES_MAX)
            && pair[1].offset + pair[1].bytes - pieces[0].offset <= READ_BYTES_MAX
    };
    1 + pieces.windows(2).take_while(is_near).count()
}
