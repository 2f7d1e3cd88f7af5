//! The entries since the last backup, on this member's disk.
//!
//! Clients compact history every few minutes, and the Raft log is truncated. So the entries of an increment are
//! collected as they are applied, in segment files. A backup copies the entries and then releases them.
//!
//! Every member that could take backups has a spool, so that it can take over from a failed member. Each releases the
//! entries that it finds in any member's backup.
//!
//! A run is a sequence of entries without a gap. A gap arises when the disk is too full, when a Raft snapshot is
//! installed, and when the spool overflows. The run before a gap stays until it is backed up, and a full backup
//! follows.
//!
//! The spool is synced each second. Entries that a crash cuts off are applied again, or read from the WAL.

mod heads;

use std::collections::VecDeque;
use std::io::{self, BufReader, Write};

pub(crate) use heads::{Bookmark, SpoolSlice};
use kuorum_policy::jobs::backup_plan::SPOOL_BYTES_MAX;
use kuorum_state::apply::tap::is_plugin_state;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

pub(crate) use crate::block::checksum;
use crate::block::{self, Block, UNKNOWN_REVISION};
use crate::local_files::LocalPath;

/// The size at which a new segment is started.
const SEGMENT_BYTES: u64 = 16 << 20;
const SUFFIX: &str = "spool";
/// The file of [`kuorum_wal::RefusedEntries`]. A release that does not maintain it takes it for a torn segment, and
/// removes it.
pub(crate) const REFUSED_FILE: &str = "refused.spool";

pub(crate) struct Spool {
    dir: LocalPath,
    bytes_max: u64,
    /// Oldest first. All but the last are complete.
    segments: VecDeque<SpoolSegment>,
    /// The last segment. `None` until the next block.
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
    /// The checksum of that entry, if the spool had it. Requests have random ids, so it tells branches apart.
    pub(crate) tail: Option<u32>,
    /// Like `changed`, without the states of plugins.
    pub(crate) written: Index,
}

#[derive(Clone)]
struct SpoolSegment {
    path: LocalPath,
    /// The point before the first block.
    start: SpoolEnd,
    end: SpoolEnd,
    bytes: u64,
    is_synced: bool,
}

/// The place of a checksum. Reading it may take a whole segment, so that is done without the lock.
pub(crate) struct ChecksumAt {
    segment: SpoolSegment,
    index: Index,
}

/// Entries without a gap, in closed segments.
pub(crate) struct SpoolRun {
    /// Each file, with the length of its complete blocks.
    files: Vec<(LocalPath, u64)>,
    after: Index,
    pub(crate) end: SpoolEnd,
}

impl Spool {
    pub(crate) fn new(dir: LocalPath) -> Self {
        let (segments, none) = (VecDeque::new(), Index::new(0));
        let bytes_max = SPOOL_BYTES_MAX;
        Self { dir, bytes_max, segments, file: None, number: 0, is_loaded: false, skipped: none, backed_up: none }
    }

    /// Lets the spool grow to the size of a full backup. Its first increment needs all entries since it began,
    /// and its minimum rate keeps those below its size. With a fixed bound, each full backup of a large store could
    /// cause the next.
    ///
    /// It grows so only into half of the space that it and `available_bytes` are together.
    pub(crate) fn fit_store(&mut self, store_bytes: u64, available_bytes: u64) {
        let share_bytes = available_bytes.saturating_add(self.bytes_after(Index::new(0))) / 2;
        self.bytes_max = SPOOL_BYTES_MAX.max(store_bytes.min(share_bytes));
    }

    /// Loads the segments on disk. Call it first.
    pub(crate) fn load(&mut self) -> io::Result<()> {
        self.is_loaded = true;
        let mut paths = Vec::new();
        for file in self.dir.list()? {
            let number = file.path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            if let Some(number) = number.filter(|_| file.path.extension().is_some_and(|suffix| suffix == SUFFIX)) {
                self.number = self.number.max(number);
                paths.push(file);
            }
        }
        paths.sort_by(|one, other| one.path.cmp(&other.path));
        paths.into_iter().try_for_each(|path| self.load_segment(path))
    }

    /// Adds a segment found on disk, truncating it at the first corrupt block.
    fn load_segment(&mut self, path: LocalPath) -> io::Result<()> {
        let mut reader = BufReader::new(path.open()?);
        let mut segment: Option<SpoolSegment> = None;
        while let Ok(Some(encoded)) = Block::read_bytes(&mut reader) {
            let length = encoded.len() as u64;
            let Ok(block) = Block::decode(encoded) else { break };
            let follows = match &segment {
                Some(segment) => block.after == segment.end.through,
                None => block.after >= self.end().through,
            };
            if !follows {
                break;
            }
            segment.get_or_insert_with(|| self.segment_after(block.after, path.clone())).add(&block, length);
        }
        let Some(segment) = segment else { return path.remove() };
        path.files.truncate(&path.path, segment.bytes)?;
        self.segments.push_back(segment);
        Ok(())
    }

    fn segment_after(&self, after: Index, path: LocalPath) -> SpoolSegment {
        let end = self.end();
        let start = if end.through == after {
            end
        } else {
            SpoolEnd { through: after, changed: after, written: after, tail: None, ..end }
        };
        SpoolSegment { path, start, end: start, bytes: 0, is_synced: false }
    }

    pub(crate) fn end(&self) -> SpoolEnd {
        self.segments.back().map_or_else(SpoolEnd::default, |last| last.end)
    }

    /// The end of each segment, oldest first.
    pub(crate) fn segment_ends(&self) -> Vec<SpoolEnd> {
        self.segments.iter().map(|segment| segment.end).collect()
    }

    /// Keeps this many segments. The others are forgotten even if their files can't be removed.
    pub(crate) fn truncate(&mut self, count: usize) -> io::Result<()> {
        self.file = None;
        let dropped = self.segments.split_off(count);
        dropped.iter().rev().try_for_each(|segment| segment.path.remove())?;
        self.dir.sync()
    }

    /// The last entry that was added or skipped.
    pub(crate) fn seen_through(&self) -> Index {
        self.end().through.max(self.skipped)
    }

    /// Whether entries were skipped since the last one that was added.
    pub(crate) fn ends_in_gap(&self) -> bool {
        self.skipped > self.end().through
    }

    /// Records that the entries up to this index are lost to the spool.
    pub(crate) fn skip_through(&mut self, index: Index) {
        self.skipped = index;
    }

    /// The size of the segments with entries after this index.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        self.segments.iter().filter(|segment| segment.end.through > index).map(|segment| segment.bytes).sum()
    }

    /// The segments from the one that reaches this entry up to the next gap.
    fn segments_from(&self, index: Index) -> impl Iterator<Item = &SpoolSegment> {
        let reaches = |segment: &SpoolSegment| (segment.start.through..=segment.end.through).contains(&index);
        let first = self.segments.iter().position(reaches).unwrap_or(self.segments.len());
        let mut through = None;
        self.segments.range(first..).take_while(move |segment| {
            through.replace(segment.end.through).is_none_or(|through| through == segment.start.through)
        })
    }

    /// The end of the run that continues from this index. `None` if there is none.
    pub(crate) fn end_after(&self, index: Index) -> Option<SpoolEnd> {
        self.segments_from(index).last().map(|last| last.end)
    }

    /// Whether the spool has all entries after this index.
    pub(crate) fn has_all_after(&self, index: Index) -> bool {
        self.end_after(index).is_some_and(|end| end.through == self.seen_through())
    }

    /// The last entry that changed anything, or may have.
    pub(crate) fn last_change(&self) -> Index {
        if self.ends_in_gap() { self.skipped } else { self.end().changed }
    }

    /// Like [`Spool::last_change`], without the states of plugins.
    pub(crate) fn last_write(&self) -> Index {
        if self.ends_in_gap() { self.skipped } else { self.end().written }
    }

    /// Locates the checksum of the last change up to this entry, see [`SpoolEnd::tail`].
    pub(crate) fn checksum_at(&self, index: Index) -> Option<ChecksumAt> {
        self.segments_from(index).next().map(|segment| ChecksumAt { segment: segment.clone(), index })
    }

    /// Adds entries that were just applied.
    ///
    /// # Errors
    /// When the write fails. Entries added earlier stay.
    pub(crate) fn add(&mut self, mut block: Block) -> io::Result<()> {
        let end = self.end().through;
        if block.through <= end {
            // Applied again after a restart.
            return Ok(());
        }
        block.after = block.after.max(end);
        block.entries.retain(|(index, _)| *index > end);
        if block.after > end {
            self.file = None;
        }
        self.enforce_limit()?;
        self.write(&block).inspect_err(|_| {
            self.file = None;
            if let Some(empty) = self.segments.pop_back_if(|last| last.bytes == 0) {
                // If this fails, the next start removes the empty segment.
                empty.path.remove().ok();
            }
        })
    }

    /// Enforces the size bound. Segments that are backed up go first. Then a gap is cut after three quarters of the
    /// bound: the entries before it continue the last backup, and the newest ones will continue the next.
    fn enforce_limit(&mut self) -> io::Result<()> {
        while self.segments.len() > 1 && self.bytes_after(Index::new(0)) > self.bytes_max {
            let mut bytes = 0;
            let victim = self.segments.iter().position(|segment| {
                bytes += segment.bytes;
                segment.end.through <= self.backed_up || bytes > self.bytes_max / 4 * 3
            });
            self.remove(victim.unwrap_or(0).min(self.segments.len() - 2))?;
        }
        Ok(())
    }

    fn write(&mut self, block: &Block) -> io::Result<()> {
        if self.file.is_none() {
            self.number = block.after.get().max(self.number + 1);
            let path = self.dir.join(format!("{:020}.{SUFFIX}", self.number));
            let new = path.files.create(&path.path)?;
            self.segments.push_back(self.segment_after(block.after, path));
            self.file = Some(new);
        }
        let (file, segment) = self.file.as_mut().zip(self.segments.back_mut()).expect("the last segment is open");
        let encoded = block.encode();
        file.write_all(&encoded)?;
        segment.add(block, encoded.len() as u64);
        if segment.bytes >= SEGMENT_BYTES {
            self.file = None;
        }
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

    /// The run that continues from this index. Closes the last segment, so that it can be read without the lock.
    pub(crate) fn run_after(&mut self, after: Index) -> Option<SpoolRun> {
        self.file = None;
        let later = self.segments_from(after).filter(|segment| segment.end.through > after);
        let files = later.map(|segment| (segment.path.clone(), segment.bytes)).collect();
        Some(SpoolRun { files, after, end: self.end_after(after)? })
    }

    /// Removes the segments without an entry after `index`. The last one stays, since it says where the spool ends.
    /// `backed_up` is the last entry of the newest backup.
    pub(crate) fn release(&mut self, index: Index, backed_up: Index) -> io::Result<()> {
        self.backed_up = backed_up;
        while self.segments.len() > 1 && self.segments[0].end.through <= index {
            self.remove(0)?;
        }
        Ok(())
    }

    fn remove(&mut self, position: usize) -> io::Result<()> {
        self.segments[position].path.remove()?;
        self.segments.remove(position);
        Ok(())
    }

    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.file = None;
        (0..self.segments.len()).try_for_each(|_| self.remove(0))
    }
}

impl SpoolSegment {
    fn add(&mut self, block: &Block, bytes: u64) {
        (self.end, self.bytes, self.is_synced) = (self.end.with(block), self.bytes + bytes, false);
    }
}

impl ChecksumAt {
    pub(crate) fn read(self) -> Option<u32> {
        let Self { segment, index } = self;
        if segment.end.changed <= index {
            return segment.end.tail;
        }
        let mut tail = segment.start.tail;
        let visited = visit(&segment.path, segment.bytes, &mut |_, block| {
            tail = block.entries.iter().rfind(|(at, _)| *at <= index).map(checksum).or(tail);
            Ok(())
        });
        visited.ok().and(tail)
    }
}

impl SpoolEnd {
    fn with(self, block: &Block) -> Self {
        let last = block.entries.last();
        let last_write = block.entries.iter().rfind(|(_, data)| !is_plugin_state(data));
        Self {
            through: block.through,
            revision: self.revision.max(block.revision),
            at_ms: block.at_ms,
            changed: last.map_or(self.changed, |(index, _)| *index),
            tail: last.map(checksum).or(self.tail),
            written: last_write.map_or(self.written, |(index, _)| *index),
        }
    }
}

/// Receives each block, both encoded and decoded.
type BlockVisitor<'a> = &'a mut dyn FnMut(&[u8], &Block) -> io::Result<()>;

impl SpoolRun {
    /// The size of the run's blocks. Its files may be far larger.
    pub(crate) fn bytes(&self) -> io::Result<u64> {
        let mut total = 0;
        self.visit(&mut |bytes, _| {
            total += bytes.len() as u64;
            Ok(())
        })?;
        Ok(total)
    }

    /// Calls the visitor for each block of the run.
    pub(crate) fn visit(&self, visitor: BlockVisitor<'_>) -> io::Result<()> {
        let mut within = |bytes: &[u8], block: &Block| {
            let is_within = block.through > self.after && block.through <= self.end.through;
            if is_within { visitor(bytes, block) } else { Ok(()) }
        };
        self.files.iter().try_for_each(|(path, bytes)| visit(path, *bytes, &mut within))
    }

    /// Ends the run with the first block that reaches this entry.
    pub(crate) fn until(self, index: Index) -> io::Result<Self> {
        let mut end = SpoolEnd::default();
        let mut is_reached = false;
        self.visit(&mut |_, block| {
            if !is_reached {
                end = end.with(block);
                is_reached = block.through >= index && block.revision != UNKNOWN_REVISION;
            }
            Ok(())
        })?;
        Ok(if is_reached { Self { end, ..self } } else { self })
    }
}

/// Calls the visitor for each block in the first `length` bytes of a file.
fn visit(path: &LocalPath, length: u64, visitor: BlockVisitor<'_>) -> io::Result<()> {
    let (mut reader, mut read) = (BufReader::new(path.open()?), 0);
    while read < length {
        let bytes = Block::read_bytes(&mut reader)?.ok_or_else(block::corrupt)?;
        read += bytes.len() as u64;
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
    fn the_tail_depends_on_the_entries_and_not_on_the_blocks() {
        let tails = |blocks: &[Block]| {
            let dir = tempfile::tempdir().unwrap();
            let mut spool = opened(dir.path());
            blocks.iter().for_each(|block| spool.add(block.clone()).unwrap());
            [3, 4, 5, 6, 7].map(|index| spool.checksum_at(Index::new(index))?.read())
        };
        let one = tails(&[block(3, 6, "a")]);
        assert_eq!(one.map(|tail| tail.is_some()), [false, true, true, true, false]);
        assert_eq!(tails(&[block(3, 4, "a"), block(4, 6, "a")]), one);
        let forked = tails(&[block(3, 5, "a"), block(5, 6, "b")]);
        assert!(forked[2] == one[2] && forked[3] != one[3]);
    }
}
