//! Finds blocks in the spool by their headers alone, without the spool's lock. The last segment stays open meanwhile.

use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;

use kuorum_wal::Index;

use super::{Spool, SpoolSegment};
use crate::block::{self, Block, BlockHead, UNKNOWN_REVISION, checksum};
use crate::local_files::{LocalPath, ReadSeek};

/// The segments with the entries after an index, each with the length that it had when the view was made.
pub(crate) struct SpoolView {
    files: Vec<Extent>,
    after: Index,
}

/// A range of bytes in one file. It consists of whole blocks.
#[derive(Clone)]
struct Extent {
    file: LocalPath,
    start: u64,
    end: u64,
}

/// The position up to which the last search has skipped blocks. The next search begins there.
#[derive(Clone, Default)]
pub(crate) struct Bookmark {
    path: PathBuf,
    offset: u64,
    /// The last entry before `offset`.
    through: Index,
}

/// Consecutive blocks, for one upload.
pub(crate) struct SpoolSlice {
    extents: Vec<Extent>,
    /// The header of the last block. Its revision is known.
    pub(crate) last: BlockHead,
    /// The checksum of the last change in the slice.
    pub(crate) checksum: u32,
    /// True if the slice ends at its size limit, so that more blocks may follow.
    pub(crate) is_cut: bool,
}

impl Spool {
    /// Returns a view of all segments with entries after this index, including those after a gap.
    pub(crate) fn view_all_after(&self, after: Index) -> SpoolView {
        SpoolView::of(self.segments.iter(), after)
    }

    /// Returns a view of the segments that continue from this index, up to the next gap.
    pub(crate) fn view_run_after(&self, after: Index) -> SpoolView {
        SpoolView::of(self.segments_from(after), after)
    }
}

impl SpoolView {
    /// Makes a view of those `segments` that have entries after the index `after`.
    fn of<'a>(segments: impl Iterator<Item = &'a SpoolSegment>, after: Index) -> Self {
        let later = segments.filter(|segment| segment.end.through > after);
        let files = later.map(|segment| Extent { file: segment.path.clone(), start: 0, end: segment.bytes });
        Self { files: files.collect(), after }
    }

    /// Returns the Unix time of the first block that has a change, in milliseconds. Returns `None` if no block has one.
    pub(crate) fn first_change_ms(&self, bookmark: &mut Bookmark) -> io::Result<Option<u64>> {
        let mut first_ms = None;
        self.visit(bookmark, &mut |_, _, head| {
            if !head.has_entries() {
                return ControlFlow::Continue(());
            }
            first_ms = Some(head.at_ms);
            ControlFlow::Break(())
        })?;
        Ok(first_ms)
    }

    /// Returns the first blocks of the view, until they reach `bytes_max`.
    ///
    /// A slice must have a change, and must end in a block with a known revision. It grows beyond `bytes_max` until
    /// both hold. Returns `None` if the view ends before that.
    pub(crate) fn slice(&self, bookmark: &mut Bookmark, bytes_max: u64) -> io::Result<Option<SpoolSlice>> {
        let mut extents: Vec<Extent> = Vec::new();
        let mut bytes = 0;
        // The header of the latest block, if a slice may end there.
        let mut valid_end: Option<BlockHead> = None;
        // The latest block that has entries.
        let mut last_change: Option<Extent> = None;

        let is_cut = self.visit(bookmark, &mut |file, start, head| {
            let block = Extent { file: file.clone(), start, end: start + head.bytes };
            match extents.last_mut() {
                Some(extent) if extent.file.path == file.path => extent.end = block.end,
                _ => extents.push(block.clone()),
            }
            bytes += head.bytes;

            if head.has_entries() {
                last_change = Some(block);
            }
            valid_end = if head.revision == UNKNOWN_REVISION { None } else { Some(head) };

            let is_full = bytes >= bytes_max && valid_end.is_some() && last_change.is_some();
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        let Some(last) = valid_end else { return Ok(None) };
        let Some(last_change) = last_change else { return Ok(None) };
        let checksum = last_change.read_last_checksum()?;
        Ok(Some(SpoolSlice { extents, last, checksum, is_cut }))
    }

    /// Calls the visitor with the file, offset and header of each block that ends after the view's index. Returns true
    /// if the visitor stopped the scan. Moves the bookmark past the earlier blocks.
    fn visit(
        &self,
        bookmark: &mut Bookmark,
        visitor: &mut dyn FnMut(&LocalPath, u64, BlockHead) -> ControlFlow<()>,
    ) -> io::Result<bool> {
        for extent in &self.files {
            let path = &extent.file.path;
            let can_resume = bookmark.path == *path && bookmark.through <= self.after;
            let mut offset = if can_resume { bookmark.offset } else { 0 };
            let mut reader = Extent { start: offset, ..extent.clone() }.open()?;

            while offset < extent.end {
                let head = BlockHead::read_and_skip(&mut reader)?;
                if head.through <= self.after {
                    *bookmark = Bookmark { path: path.clone(), offset: offset + head.bytes, through: head.through };
                } else if visitor(&extent.file, offset, head).is_break() {
                    return Ok(true);
                }
                offset += head.bytes;
            }
        }
        Ok(false)
    }
}

impl SpoolSlice {
    /// Returns the size of the encoded blocks.
    pub(crate) fn bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.end - extent.start).sum()
    }

    /// Copies the encoded blocks to `out`. Fails at the first block whose checksum is wrong.
    pub(crate) fn copy_to(&self, out: &mut dyn Write) -> io::Result<()> {
        for extent in &self.extents {
            let mut reader = extent.open()?.take(extent.end - extent.start);
            while reader.limit() > 0 {
                let encoded = Block::read_bytes(&mut reader)?.ok_or_else(block::corrupt)?;
                out.write_all(&encoded)?;
            }
        }
        Ok(())
    }
}

impl Extent {
    /// Opens the file at the start of the extent. The reader does not stop at the extent's end.
    fn open(&self) -> io::Result<BufReader<Box<dyn ReadSeek>>> {
        let mut file = self.file.open()?;
        file.seek(SeekFrom::Start(self.start))?;
        Ok(BufReader::new(file))
    }

    /// Reads the extent's first block, and returns the checksum of its last entry. The block must have entries.
    fn read_last_checksum(&self) -> io::Result<u32> {
        let encoded = Block::read_bytes(&mut self.open()?)?.ok_or_else(block::corrupt)?;
        let block = Block::decode(encoded)?;
        let last_entry = block.entries.last().ok_or_else(block::corrupt)?;
        Ok(checksum(last_entry))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::opened;
    use super::*;
    use crate::block::tests::block;

    #[test]
    fn slices_follow_each_other_across_segments_and_stop_at_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = opened(dir.path());
        let unknown = Block { revision: UNKNOWN_REVISION, ..block(3, 4, "a") };
        let empty = Block { entries: Vec::new(), ..block(5, 6, "a") };
        let blocks = [block(1, 3, "a"), unknown, block(4, 5, "a"), empty, block(6, 7, "a"), block(9, 10, "a")];
        for block in &blocks {
            spool.add(block.clone()).unwrap();
            spool.file.take_if(|_| block.through.get() == 4);
        }
        let bookmark = &mut Bookmark::default();
        let mut slice = |after, bytes_max| {
            let slice = spool.view_run_after(Index::new(after)).slice(bookmark, bytes_max).unwrap()?;
            let mut bytes = Vec::new();
            slice.copy_to(&mut bytes).unwrap();
            assert_eq!(bytes.len() as u64, slice.bytes());
            assert_eq!(Some(slice.checksum), spool.checksum_at(slice.last.through).and_then(|at| at.read()));
            Some((bytes, slice.is_cut))
        };
        let encoded = |blocks: &[Block]| blocks.iter().flat_map(Block::encode).collect::<Vec<u8>>();
        assert_eq!(slice(2, 1), Some((encoded(&blocks[..1]), true)));
        assert_eq!(slice(3, 1), Some((encoded(&blocks[1..3]), true)));
        assert_eq!(slice(5, 1), Some((encoded(&blocks[3..5]), true)));
        assert_eq!(slice(7, 1), None);
        assert_eq!(slice(1, u64::MAX), Some((encoded(&blocks[..5]), false)));
        let mut first_ms = |after| spool.view_all_after(Index::new(after)).first_change_ms(bookmark).unwrap();
        assert_eq!([1, 5, 7, 10].map(&mut first_ms), [Some(3_000), Some(7_000), Some(10_000), None]);
    }
}
