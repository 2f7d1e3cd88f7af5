//! The spool: the Raft entries since the last backup, on this member's disk.
//!
//! Clients compact history every few minutes, and the Raft log is truncated. So the entries of an increment are
//! collected as they are applied, as [blocks](crate::block) in segment files. A backup copies the entries and then
//! releases them. A *change* is an entry that a block holds: one that a restore must replay.
//!
//! Every member that could take backups has a spool, so that it can take over from a failed member. Each releases the
//! entries that it finds in any member's backup.
//!
//! A run is a sequence of entries without a gap. A gap arises when the disk is too full, when a Raft snapshot is
//! installed, and when the spool overflows. The run before a gap stays until it is backed up, and a full backup
//! follows.
//!
//! The spool is synced each second. Entries that are lost in a crash are applied again, or read from the WAL.

mod heads;

use std::collections::VecDeque;
use std::io::{self, BufReader, Write};

pub(crate) use heads::{Bookmark, SpoolSlice};
use kuorum_policy::jobs::backup_plan::SPOOL_BYTES_MAX;
use kuorum_state::apply::tap::is_plugin_state;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use crate::block::{self, Block, UNKNOWN_REVISION, checksum};
use crate::local_files::LocalPath;

/// The size at which a new segment is started.
const SEGMENT_BYTES: u64 = 16 << 20;
const SUFFIX: &str = "spool";
/// The file of [`kuorum_wal::RefusedEntries`]. A release that does not maintain it takes it for a torn segment, and
/// removes it.
pub(crate) const REFUSED_FILE: &str = "refused.spool";

/// The segment files of the spool, and the range of entries in each.
pub(crate) struct Spool {
    dir: LocalPath,
    bytes_max: u64,
    /// Oldest first. All but the last are complete.
    segments: VecDeque<SpoolSegment>,
    /// The open file of the last segment. With `None`, the next block starts a new segment.
    file: Option<Box<dyn Write + Send>>,
    /// The number in the name of the last segment. Names sort as the segments do.
    number: u64,
    /// False until [`Spool::load`] has run. Nothing is added before.
    pub(crate) is_loaded: bool,
    /// The last entry that was skipped.
    skipped: Index,
    /// The last entry that the newest backup has.
    backed_up: Index,
}

/// The point up to which entries were collected.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct SpoolEnd {
    /// The last entry that is covered. 0 where there is none yet.
    pub(crate) through: Index,
    pub(crate) revision: Revision,
    pub(crate) at_ms: u64,
    /// The last entry that changed anything, or may have.
    pub(crate) changed: Index,
    /// The checksum of that entry, if the spool had it. Requests have random ids, so it distinguishes branches.
    pub(crate) last_checksum: Option<u32>,
    /// The last entry that changed anything other than a plugin's state, or may have.
    pub(crate) written: Index,
}

/// One file of the spool. Its blocks follow each other without a gap.
#[derive(Clone)]
struct SpoolSegment {
    path: LocalPath,
    /// The point before the first block.
    start: SpoolEnd,
    end: SpoolEnd,
    bytes: u64,
    is_synced: bool,
}

/// The location of an entry's checksum. Reading the checksum may scan a whole segment, so that is done without the
/// spool's lock.
pub(crate) struct ChecksumAt {
    segment: SpoolSegment,
    index: Index,
}

/// Entries without a gap, in closed segments.
pub(crate) struct SpoolRun {
    /// Each file, with the length of its complete blocks.
    files: Vec<(LocalPath, u64)>,
    /// The entry before the run.
    after: Index,
    pub(crate) end: SpoolEnd,
}

impl Spool {
    /// Makes an empty spool. [`Spool::load`] finds the segments in `dir`.
    pub(crate) fn new(dir: LocalPath) -> Self {
        Self {
            dir,
            bytes_max: SPOOL_BYTES_MAX,
            segments: VecDeque::new(),
            file: None,
            number: 0,
            is_loaded: false,
            skipped: Index::new(0),
            backed_up: Index::new(0),
        }
    }

    /// Sets the spool's size limit to the size of the store, but at most to half of the disk space that the spool could
    /// use. The limit is never below [`SPOOL_BYTES_MAX`].
    ///
    /// The first increment after a full backup needs all entries since that backup began. The backup's minimum rate
    /// keeps them below the size of the store. With a fixed limit, each full backup of a large store could overflow the
    /// spool, and so cause the next.
    pub(crate) fn fit_store(&mut self, store_bytes: u64, available_bytes: u64) {
        let usable_bytes = available_bytes.saturating_add(self.total_bytes());
        let wanted_bytes = store_bytes.min(usable_bytes / 2);
        self.bytes_max = wanted_bytes.max(SPOOL_BYTES_MAX);
    }

    /// Loads the segments on disk, in their order. Call it before anything is added.
    pub(crate) fn load(&mut self) -> io::Result<()> {
        self.is_loaded = true;

        let mut files = Vec::new();
        for file in self.dir.list()? {
            if let Some(number) = segment_number(&file) {
                self.number = self.number.max(number);
                files.push(file);
            }
        }
        files.sort_by(|one, other| one.path.cmp(&other.path));

        for file in files {
            self.load_segment(file)?;
        }
        Ok(())
    }

    /// Adds a segment that was found on disk. Truncates the file at the first block that is unreadable or out of
    /// order. Removes a file that has no usable block.
    fn load_segment(&mut self, file: LocalPath) -> io::Result<()> {
        // Other files in the directory, such as the list of refused entries, must not be truncated or removed.
        assert!(segment_number(&file).is_some(), "{} is not a spool segment", file.path.display());

        let mut reader = BufReader::new(file.open()?);
        let mut segment: Option<SpoolSegment> = None;
        while let Ok(Some(encoded)) = Block::read_bytes(&mut reader) {
            let block_bytes = encoded.len() as u64;
            let Ok(block) = Block::decode(encoded) else { break };

            // A gap is possible only between two segments.
            let is_in_order = match &segment {
                Some(segment) => block.after == segment.end.through,
                None => block.after >= self.end().through,
            };
            if !is_in_order {
                break;
            }

            let segment = segment.get_or_insert_with(|| self.segment_after(block.after, file.clone()));
            segment.add(&block, block_bytes);
        }

        let Some(segment) = segment else { return file.remove() };
        assert!(
            segment.bytes > 0,
            "the blocks of {} through entry {} have no size",
            file.path.display(),
            segment.end.through
        );
        file.files.truncate(&file.path, segment.bytes)?;
        self.segments.push_back(segment);
        Ok(())
    }

    /// Returns an empty segment for the entries after the index `after`, to follow the last segment.
    fn segment_after(&self, after: Index, path: LocalPath) -> SpoolSegment {
        let end = self.end();
        let start = if end.through == after {
            end
        } else {
            // The entries in the gap are unknown, so the last of them counts as a change.
            SpoolEnd { through: after, changed: after, written: after, last_checksum: None, ..end }
        };
        SpoolSegment { path, start, end: start, bytes: 0, is_synced: false }
    }

    /// Returns the end of the last segment. All its numbers are 0 if the spool is empty.
    pub(crate) fn end(&self) -> SpoolEnd {
        self.segments.back().map_or_else(SpoolEnd::default, |last| last.end)
    }

    /// Returns the end of each segment, oldest first.
    pub(crate) fn segment_ends(&self) -> Vec<SpoolEnd> {
        self.segments.iter().map(|segment| segment.end).collect()
    }

    /// Keeps the oldest `count` segments, and removes the others. Those are forgotten even if their files can't be
    /// removed.
    pub(crate) fn truncate(&mut self, count: usize) -> io::Result<()> {
        assert!(count <= self.segments.len(), "can't keep {count} of {} spool segments", self.segments.len());

        self.file = None;
        let dropped = self.segments.split_off(count);
        for segment in dropped.iter().rev() {
            segment.path.remove()?;
        }
        self.dir.sync()
    }

    /// Returns the last entry that was added or skipped.
    pub(crate) fn seen_through(&self) -> Index {
        self.end().through.max(self.skipped)
    }

    /// Returns true if entries were skipped since the last one that was added.
    pub(crate) fn ends_in_gap(&self) -> bool {
        self.skipped > self.end().through
    }

    /// Records that the entries up to this index were not collected. They become a gap.
    pub(crate) fn skip_through(&mut self, index: Index) {
        self.skipped = index;
    }

    /// Returns the size of the segments that have entries after this index.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        self.segments.iter().filter(|segment| segment.end.through > index).map(|segment| segment.bytes).sum()
    }

    /// Returns the size of the spool on disk.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes_after(Index::new(0))
    }

    /// Returns the segments from the first one that touches this index up to the next gap. Returns none if the index
    /// is in a gap or outside the spool.
    fn segments_from(&self, index: Index) -> impl Iterator<Item = &SpoolSegment> {
        let segments = &self.segments;
        let Some(first) = segments.iter().position(|segment| segment.touches(index)) else {
            return segments.range(0..0);
        };

        let mut last = first;
        while segments.get(last + 1).is_some_and(|next| next.start.through == segments[last].end.through) {
            last += 1;
        }
        segments.range(first..=last)
    }

    /// Returns the end of the run that continues from this index. Returns `None` if there is no such run.
    pub(crate) fn end_after(&self, index: Index) -> Option<SpoolEnd> {
        self.segments_from(index).last().map(|last| last.end)
    }

    /// Returns true if the spool has all entries after this index, without a gap.
    pub(crate) fn has_all_after(&self, index: Index) -> bool {
        self.end_after(index).is_some_and(|end| end.through == self.seen_through())
    }

    /// Returns the last entry that changed anything. A skipped entry counts as a change.
    pub(crate) fn last_change(&self) -> Index {
        if self.ends_in_gap() { self.skipped } else { self.end().changed }
    }

    /// Returns the last entry that changed anything other than a plugin's state. A skipped entry counts as such.
    pub(crate) fn last_write(&self) -> Index {
        if self.ends_in_gap() { self.skipped } else { self.end().written }
    }

    /// Locates the checksum of the last change up to this index, see [`SpoolEnd::last_checksum`]. Returns `None` if
    /// the index is in a gap or outside the spool.
    pub(crate) fn checksum_at(&self, index: Index) -> Option<ChecksumAt> {
        let segment = self.segments_from(index).next()?;
        Some(ChecksumAt { segment: segment.clone(), index })
    }

    /// Appends a block of entries that were just applied. Entries that the spool already has are left out.
    ///
    /// # Errors
    /// When the write fails. Entries added earlier stay.
    pub(crate) fn add(&mut self, mut block: Block) -> io::Result<()> {
        // After a restart, some entries are applied again.
        let end = self.end().through;
        if block.through <= end {
            return Ok(());
        }
        block.after = block.after.max(end);
        block.entries.retain(|(index, _)| *index > end);

        // The entries after a gap begin a new segment.
        if block.after > end {
            self.file = None;
        }
        self.enforce_limit()?;

        if let Err(error) = self.write(&block) {
            self.close_after_failed_write();
            return Err(error);
        }
        Ok(())
    }

    /// Closes the last segment, which may end in a partial block. Removes the segment if it has no whole block.
    fn close_after_failed_write(&mut self) {
        self.file = None;
        let Some(empty) = self.segments.pop_back_if(|last| last.bytes == 0) else { return };

        assert_eq!(empty.start, empty.end, "the empty spool segment {} has entries", empty.path.path.display());
        // If this fails, the next start removes the empty segment.
        empty.path.remove().ok();
    }

    /// Removes segments until the spool is within its size limit. The last segment always stays.
    fn enforce_limit(&mut self) -> io::Result<()> {
        while self.segments.len() > 1 && self.total_bytes() > self.bytes_max {
            let second_last = self.segments.len() - 2;
            let position = self.segment_to_evict().min(second_last);
            self.remove(position)?;
        }
        Ok(())
    }

    /// Returns the position of the segment that a full spool gives up first.
    ///
    /// Segments that are backed up go first. Then a gap is made after three quarters of the size limit. The entries
    /// before the gap continue the last backup, and the newest entries will continue the next one.
    fn segment_to_evict(&self) -> usize {
        let kept_bytes_max = self.bytes_max / 4 * 3;
        let mut bytes = 0;
        for (position, segment) in self.segments.iter().enumerate() {
            bytes += segment.bytes;
            let is_backed_up = segment.end.through <= self.backed_up;
            if is_backed_up || bytes > kept_bytes_max {
                return position;
            }
        }
        0
    }

    /// Appends a block to the last segment, or to a new one if that is closed. Closes a segment that is full.
    fn write(&mut self, block: &Block) -> io::Result<()> {
        if self.file.is_none() {
            self.start_segment(block.after)?;
        }
        let file = self.file.as_mut().expect("the last segment is open");
        let segment = self.segments.back_mut().expect("the open file belongs to the last segment");

        let encoded = block.encode();
        file.write_all(&encoded)?;
        segment.add(block, encoded.len() as u64);

        if segment.bytes >= SEGMENT_BYTES {
            self.file = None;
        }
        Ok(())
    }

    /// Creates and opens a segment for the entries after this index.
    fn start_segment(&mut self, after: Index) -> io::Result<()> {
        // The number always rises, so the new file replaces no older one.
        self.number = after.get().max(self.number + 1);
        let path = self.dir.join(format!("{:020}.{SUFFIX}", self.number));
        let file = path.files.create(&path.path)?;

        self.segments.push_back(self.segment_after(after, path));
        self.file = Some(file);
        Ok(())
    }

    /// Makes all entries durable.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if self.segments.iter().all(|segment| segment.is_synced) {
            return Ok(());
        }
        for segment in self.segments.iter_mut().filter(|segment| !segment.is_synced) {
            segment.path.sync()?;
            segment.is_synced = true;
        }
        self.dir.sync()
    }

    /// Returns the run that continues from this index, or `None` if there is none. Closes the last segment, so that the
    /// run can be read without the spool's lock.
    pub(crate) fn run_after(&mut self, after: Index) -> Option<SpoolRun> {
        self.file = None;
        let end = self.end_after(after)?;

        let later = self.segments_from(after).filter(|segment| segment.end.through > after);
        let files = later.map(|segment| (segment.path.clone(), segment.bytes)).collect();
        Some(SpoolRun { files, after, end })
    }

    /// Removes the segments that have no entry after `keep_after`. The last segment stays, because it records where the
    /// spool ends. `backed_up` is the last entry of the newest backup.
    pub(crate) fn release(&mut self, keep_after: Index, backed_up: Index) -> io::Result<()> {
        self.backed_up = backed_up;
        while self.segments.len() > 1 && self.segments[0].end.through <= keep_after {
            let next_start = self.segments[1].start.through;
            let released_end = self.segments[0].end.through;
            assert!(
                released_end <= next_start,
                "the oldest spool segment ends at entry {released_end}, but the next starts after entry {next_start}"
            );
            self.remove(0)?;
        }
        Ok(())
    }

    /// Removes a closed segment and its file. The segment stays known if the file can't be removed.
    fn remove(&mut self, position: usize) -> io::Result<()> {
        let segment = &self.segments[position];
        let is_open = self.file.is_some() && position == self.segments.len() - 1;
        assert!(!is_open, "the spool segment {} is still being written", segment.path.path.display());

        segment.path.remove()?;
        self.segments.remove(position);
        Ok(())
    }

    /// Removes all segments, oldest first.
    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.file = None;
        while !self.segments.is_empty() {
            self.remove(0)?;
        }
        Ok(())
    }
}

impl SpoolSegment {
    /// Records that a block of this size was appended to the file.
    fn add(&mut self, block: &Block, bytes: u64) {
        self.end = self.end.advanced_by(block);
        self.bytes += bytes;
        self.is_synced = false;
    }

    /// Returns true if the segment covers this entry, or starts right after it.
    fn touches(&self, index: Index) -> bool {
        self.start.through <= index && index <= self.end.through
    }
}

impl ChecksumAt {
    /// Returns the checksum of the last change up to the index. Returns `None` if that change is unknown, or if the
    /// segment can't be read.
    pub(crate) fn read(self) -> Option<u32> {
        let Self { segment, index } = self;
        if segment.end.changed <= index {
            return segment.end.last_checksum;
        }

        let mut last_checksum = segment.start.last_checksum;
        let scanned = visit_file(&segment.path, segment.bytes, &mut |_, block| {
            if let Some(entry) = block.entries.iter().rfind(|(entry_index, _)| *entry_index <= index) {
                last_checksum = Some(checksum(entry));
            }
            Ok(())
        });
        if scanned.is_ok() { last_checksum } else { None }
    }
}

impl SpoolEnd {
    /// Returns the end of the spool after `block` is appended at this point.
    fn advanced_by(self, block: &Block) -> Self {
        let mut end = self;
        end.through = block.through;
        // The block's revision may be unknown, which is 0.
        end.revision = self.revision.max(block.revision);
        end.at_ms = block.at_ms;

        if let Some(entry @ (index, _)) = block.entries.last() {
            end.changed = *index;
            end.last_checksum = Some(checksum(entry));
        }
        if let Some((index, _)) = block.entries.iter().rfind(|(_, data)| !is_plugin_state(data)) {
            end.written = *index;
        }
        end
    }
}

/// Receives each block, both encoded and decoded.
type BlockVisitor<'a> = &'a mut dyn FnMut(&[u8], &Block) -> io::Result<()>;

impl SpoolRun {
    /// Reads the run, and returns the size of its blocks. Its files may be far larger.
    pub(crate) fn bytes(&self) -> io::Result<u64> {
        let mut total = 0;
        self.visit(&mut |bytes, _| {
            total += bytes.len() as u64;
            Ok(())
        })?;
        Ok(total)
    }

    /// Calls the visitor for each block of the run. The first block may begin with entries from before the run.
    pub(crate) fn visit(&self, visitor: BlockVisitor<'_>) -> io::Result<()> {
        for (path, length) in &self.files {
            visit_file(path, *length, &mut |bytes, block| {
                let is_in_run = block.through > self.after && block.through <= self.end.through;
                if is_in_run { visitor(bytes, block) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    /// Shortens the run, so that it ends with the first block that reaches this index and has a known revision. Returns
    /// the whole run if there is no such block.
    pub(crate) fn until(self, index: Index) -> io::Result<Self> {
        let mut end = SpoolEnd::default();
        let mut is_reached = false;
        self.visit(&mut |_, block| {
            if !is_reached {
                end = end.advanced_by(block);
                is_reached = block.through >= index && block.revision != UNKNOWN_REVISION;
            }
            Ok(())
        })?;

        Ok(if is_reached { Self { end, ..self } } else { self })
    }
}

/// Returns the number in the name of a segment file, or `None` for any other file.
fn segment_number(file: &LocalPath) -> Option<u64> {
    if file.path.extension()? != SUFFIX {
        return None;
    }
    file.path.file_stem()?.to_str()?.parse().ok()
}

/// Calls the visitor for each block in the first `length` bytes of a file. Fails if a block is corrupt or missing.
fn visit_file(path: &LocalPath, length: u64, visitor: BlockVisitor<'_>) -> io::Result<()> {
    let mut reader = BufReader::new(path.open()?);
    let mut offset = 0;
    while offset < length {
        let bytes = Block::read_bytes(&mut reader)?.ok_or_else(block::corrupt)?;
        offset += bytes.len() as u64;

        let block = Block::decode(bytes.clone())?;
        visitor(&bytes, &block)?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::path::Path;

    use super::super::block::tests::block;
    use super::*;

    pub(crate) fn opened(dir: &Path) -> Spool {
        let mut spool = Spool::new(LocalPath::on_disk(dir));
        spool.load().unwrap();
        spool
    }

    /// The indexes in the run that continues from `after`.
    pub(crate) fn indexes(spool: &mut Spool, after: u64) -> Vec<u64> {
        let mut indexes = Vec::new();
        let read = spool.run_after(Index::new(after)).unwrap().visit(&mut |_, block| {
            indexes.extend(block.entries.iter().map(|(index, _)| index.get()));
            Ok(())
        });
        read.unwrap();
        indexes
    }

    fn has_all<const N: usize>(spool: &Spool, indexes: [u64; N]) -> [bool; N] {
        indexes.map(|index| spool.has_all_after(Index::new(index)))
    }

    #[test]
    fn entries_are_there_until_a_backup_has_them() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = opened(dir.path());
        assert_eq!(has_all(&spool, [0]), [false]);
        spool.add(block(3, 5, "a")).unwrap();
        spool.add(block(5, 7, "a")).unwrap();
        assert_eq!(has_all(&spool, [2, 3, 7, 8]), [false, true, true, false]);
        assert_eq!(indexes(&mut spool, 4), [4, 5, 6, 7]);
        let until = spool.run_after(Index::new(3)).unwrap().until(Index::new(4)).unwrap().end;
        assert_eq!((until.through.get(), until.revision.0, until.at_ms), (5, 5, 5_000));
        spool.add(block(7, 9, "a")).unwrap();
        assert_eq!(indexes(&mut spool, 7), [8, 9]);
        spool.release(Index::new(9), Index::new(9)).unwrap();
        assert_eq!(has_all(&opened(dir.path()), [6, 7, 9]), [false, true, true]);
        spool.skip_through(Index::new(10));
        assert_eq!((has_all(&spool, [7]), indexes(&mut spool, 7)), ([false], vec![8, 9]));
    }

    #[test]
    fn a_restart_resumes_and_keeps_the_run_before_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = opened(dir.path());
        spool.add(block(3, 5, "a")).unwrap();
        indexes(&mut spool, 3);
        spool.add(block(5, 7, "a")).unwrap();
        let end = spool.end();
        let mut spool = opened(dir.path());
        assert_eq!(spool.end(), end);
        // The store was a little behind, so some entries are applied again.
        spool.add(block(4, 6, "a")).unwrap();
        spool.add(block(6, 9, "a")).unwrap();
        assert_eq!(indexes(&mut spool, 3), [4, 5, 6, 7, 8, 9]);
        // Torn by a power cut.
        let last = dir.path().join(format!("{:020}.{SUFFIX}", 7));
        let whole = fs::read(&last).unwrap();
        fs::write(&last, &whole[..whole.len() - 1]).unwrap();
        opened(dir.path()).add(block(9, 11, "a")).unwrap();
        let mut spool = opened(dir.path());
        assert_eq!(has_all(&spool, [3, 7, 9]), [false, false, true]);
        assert_eq!((indexes(&mut spool, 3), indexes(&mut spool, 9)), (vec![4, 5, 6, 7], vec![10, 11]));
    }

    #[test]
    fn overflow_leaves_a_gap_between_the_oldest_and_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool { bytes_max: 8 * block(1, 2, "a").encode().len() as u64, ..opened(dir.path()) };
        spool.release(Index::new(0), Index::new(3)).unwrap();
        for after in 1..20 {
            spool.add(block(after, after + 1, "a")).unwrap();
            spool.run_after(Index::new(after));
        }
        assert_eq!((indexes(&mut spool, 3), indexes(&mut spool, 17)), (vec![4, 5, 6, 7, 8, 9], vec![18, 19, 20]));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 9);
    }

    #[test]
    fn the_spool_of_a_large_store_holds_as_much_as_the_store() {
        let has_all_of_3_gib = |store_bytes: u64, disk_bytes: u64| {
            let dir = tempfile::tempdir().unwrap();
            let mut spool = opened(dir.path());
            for after in 1..=12 {
                spool.fit_store(store_bytes, disk_bytes - spool.bytes_after(Index::new(0)));
                spool.add(block(after, after + 1, "a")).unwrap();
                spool.run_after(Index::new(after));
                spool.segments.back_mut().unwrap().bytes = 256 << 20;
            }
            spool.has_all_after(Index::new(1))
        };
        assert_eq!([0, 2 << 30, 3 << 30].map(|bytes| has_all_of_3_gib(bytes, 6 << 30)), [false, false, true]);
        assert!(!has_all_of_3_gib(3 << 30, 5 << 30));
    }

    #[test]
    fn the_last_checksum_depends_on_the_entries_and_not_on_the_blocks() {
        let checksums = |blocks: &[Block]| {
            let dir = tempfile::tempdir().unwrap();
            let mut spool = opened(dir.path());
            blocks.iter().for_each(|block| spool.add(block.clone()).unwrap());
            [3, 4, 5, 6, 7].map(|index| spool.checksum_at(Index::new(index))?.read())
        };
        let one = checksums(&[block(3, 6, "a")]);
        assert_eq!(one.map(|checksum| checksum.is_some()), [false, true, true, true, false]);
        assert_eq!(checksums(&[block(3, 4, "a"), block(4, 6, "a")]), one);
        let forked = checksums(&[block(3, 5, "a"), block(5, 6, "b")]);
        assert!(forked[2] == one[2] && forked[3] != one[3]);
    }
}
