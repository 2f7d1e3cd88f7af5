//! The `collect` thread: copies applied entries into the spool.
//!
//! Most entries come from the tap. After a burst the tap has only their indexes, and after a crash the store may be
//! ahead of the spool. Such entries are read from the WAL, except those that apply refused. So the WAL retains every
//! entry that is not yet durable in the spool, up to the WAL's size limit.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;
use kuorum_state::admission::Admitter;
use kuorum_state::apply::tap::{AppliedRun, BackupTap, is_command};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{Index, Position, Reader};
use parking_lot::Mutex;

use crate::block::{Block, UNKNOWN_REVISION};
use crate::spool::Spool;
use crate::tail::{AgeMeter, TailHandle};

/// How often the thread polls the tap.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Polls between two syncs of the spool: one second.
const POLLS_PER_SYNC: u32 = 20;
/// Syncs for which the spool keeps its entries on a nearly full disk: one minute, in which a backup can save them.
const LOW_DISK_SYNCS_MAX: u32 = 60;
/// The least free space above the reserve that a large spool leaves to the WAL and the store, in bytes.
const SPARE_BYTES_MIN: u64 = 192 << 20;
/// The size at which a block of entries from the WAL ends.
const BLOCK_BYTES: usize = 4 << 20;

/// Moves entries from the apply thread into the spool. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Collector {
    pub(crate) tap: BackupTap,
    pub(crate) wal: Reader,
    pub(crate) admitter: Admitter,
    pub(crate) store: CurrentStore,
    // A lock, since the backup and tail threads read what the collect thread writes. They read no segment under the
    // lock.
    pub(crate) spool: Arc<Mutex<Spool>>,
    pub(crate) tail: TailHandle,
}

impl Collector {
    /// Starts the thread. It ends when the stop channel closes.
    pub(crate) fn start(&self, stop: Receiver<()>) -> io::Result<JoinHandle<()>> {
        let collector = self.clone();
        std::thread::Builder::new().name("collect".into()).spawn(move || collector.run(&stop))
    }

    fn run(&self, stop: &Receiver<()>) {
        let (mut low_disk_syncs, mut has_failed, mut age) = (0, false, AgeMeter::default());
        for poll in (0..POLLS_PER_SYNC).cycle() {
            if stop.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.collect();
            age.update(&self.spool, &self.tail);
            if poll > 0 {
                continue;
            }
            low_disk_syncs = if self.has_free_space(&self.spool.lock()) { 0 } else { low_disk_syncs + 1 };
            let outcome = match low_disk_syncs == LOW_DISK_SYNCS_MAX {
                true => self.spool.lock().clear(),
                false => self.sync(),
            };
            if let (Err(error), false) = (&outcome, has_failed) {
                warn!("collected changes are not durable: a crash may leave a gap", error = error.to_string());
            }
            has_failed = outcome.is_err();
        }
    }

    /// Spools the entries applied since the last call.
    pub(crate) fn collect(&self) {
        // Lock first, so that two collecting threads add their batches in order.
        let mut spool = self.spool.lock();
        let batches = if spool.is_loaded { self.tap.take() } else { Vec::new() };
        let Some(last) = batches.last().map(|last| last.through) else { return };
        let available_bytes = match self.admitter.disk_free_bytes() {
            // Free space is not measured yet.
            0 => u64::MAX,
            free_bytes => free_bytes.saturating_sub(disk_reserve::reserved_bytes()),
        };
        spool.fit_store(self.store.get().in_use_bytes(), available_bytes);
        let outcome = match self.has_free_space(&spool) {
            true => add(&mut spool, batches, &self.tap, &self.wal),
            false => Err(io::Error::other("the disk of the data directory is nearly full")),
        };
        if let Err(error) = outcome {
            if !spool.ends_in_gap() {
                warn!("changes are not collected; the next backup will be a full one", error = error.to_string());
            }
            spool.skip_through(last);
        }
    }

    /// Makes the spool durable, and lets the WAL release what the spool has.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut spool = self.spool.lock();
        let through = spool.seen_through();
        if !self.tap.is_open() || through == Index::new(0) {
            return Ok(());
        }
        let synced = spool.sync();
        self.wal.retain_after(Some(through));
        synced.and(self.tap.refused().drop_through(through))
    }

    /// Collects nothing until the tap is opened again, and drops what was collected.
    pub(crate) fn close(&self) -> io::Result<()> {
        self.tail.clear_target();
        let mut spool = self.spool.lock();
        self.tap.close();
        self.wal.retain_after(None);
        spool.clear()
    }

    /// The spool may take half of the space above the reserve, and more if that leaves enough for a copy of the store.
    fn has_free_space(&self, spool: &Spool) -> bool {
        let (free_bytes, (store_bytes, _)) = (self.admitter.disk_free_bytes(), self.admitter.space());
        let spare_bytes = spool.bytes_after(Index::new(0)).min(SPARE_BYTES_MIN.max(store_bytes + store_bytes / 8));
        // 0 until free space is first measured.
        free_bytes == 0 || free_bytes > disk_reserve::reserved_bytes() + spare_bytes
    }
}

/// Adds applied batches to the spool. Entries that are in neither the tap nor the WAL leave a gap.
///
/// # Errors
/// When the spool can't be written.
fn add(spool: &mut Spool, batches: Vec<AppliedRun>, tap: &BackupTap, wal: &Reader) -> io::Result<()> {
    let last = batches.iter().rfind(|batch| batch.is_in_wal).map_or(Index::new(0), |batch| batch.through);
    let mut source = WalSource { tap, reader: wal, last, first: Index::new(0), positions: Vec::new() };
    for AppliedRun { after, through, revision, at_ms, entries, is_in_wal } in batches {
        let (block, end) = (Block { after, through, revision, at_ms, entries }, spool.end().through);
        if after > end && end > Index::new(0) {
            let (after, before) = (end.get(), after.next().get());
            warn!("this member lacks changes for backups", "after-index" = after, "before-index" = before);
        }
        if !is_in_wal {
            spool.add(block)?;
        } else if let Err(reason) = source.fill(spool, block.clone())? {
            warn!("entries for backups can't be read from the WAL", index = through.get(), reason = reason);
            spool.add(Block { after: through, ..block })?;
        }
    }
    Ok(())
}

/// The WAL as a source of entries.
struct WalSource<'a> {
    tap: &'a BackupTap,
    reader: &'a Reader,
    /// The last entry that will be read. One scan of the WAL locates all entries up to it.
    last: Index,
    /// The index of the entry at `positions[0]`.
    first: Index,
    positions: Vec<Position>,
}

impl WalSource<'_> {
    /// Fills an empty block from the WAL and adds it to the spool. The inner error says why the WAL can't supply the
    /// entries.
    fn fill(&mut self, spool: &mut Spool, template: Block) -> io::Result<Result<(), String>> {
        let (after, through) = (template.after.max(spool.end().through), template.through);
        if after >= through {
            return spool.add(template).map(Ok);
        }
        let Some(refused) = self.tap.refused().between(after, through) else {
            return Ok(Err("the list of refused entries does not cover them".to_owned()));
        };
        if self.positions.is_empty() {
            // The WAL may have a later batch even if it lacks this one.
            match self.reader.locate(after.next(), self.last) {
                Ok(positions) => (self.first, self.positions) = (after.next(), positions),
                Err(error) => return Ok(Err(error.to_string())),
            }
        }
        let (mut block, mut bytes) = (Block { after, ..template.clone() }, 0);
        for index in (after.get() + 1..=through.get()).map(Index::new) {
            let position =
                usize::try_from(index.since(self.first)).ok().and_then(|position| self.positions.get(position));
            let entry = match position.map(|position| self.reader.read(*position)) {
                Some(Ok(entry)) => entry,
                missing => {
                    self.positions.clear();
                    let error = missing.and_then(Result::err).map(|error| error.to_string());
                    return Ok(Err(error.unwrap_or_else(|| format!("the WAL has no entry {index}"))));
                }
            };
            if is_command(&entry) && !refused.contains(&index) {
                bytes += entry.data.len();
                block.entries.push((index, entry.data));
            }
            if bytes >= BLOCK_BYTES && index < through {
                let part = std::mem::replace(&mut block, Block { after: index, ..template.clone() });
                spool.add(Block { through: index, revision: UNKNOWN_REVISION, ..part })?;
                bytes = 0;
            }
        }
        spool.add(block).map(Ok)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use kuorum_store::mvcc::revision::Revision;
    use kuorum_wal::{EntryKind, Log, LogEntry, LogOptions, MemDisk, Metadata, SnapshotMark, Term};

    use super::super::spool::tests::{indexes, opened};
    use super::*;

    pub(crate) fn log() -> Log {
        let metadata = Metadata { node_id: 1, cluster_id: 1, data_dir: 1 };
        let options = LogOptions { segment_bytes: 4_096, unsafe_no_fsync: false };
        Log::create(Arc::new(MemDisk::default()), metadata, options).unwrap()
    }

    pub(crate) fn append(log: &mut Log, indexes: std::ops::RangeInclusive<u64>, term: u8, bytes: usize) {
        for index in indexes.map(Index::new) {
            let (data, term) = (vec![term; bytes].into(), Term::new(term.into()));
            log.append(&[LogEntry { term, index, kind: EntryKind::Normal, data }], None, true).unwrap();
        }
    }

    fn in_wal(after: u64, through: u64) -> AppliedRun {
        let (after, through, revision) = (Index::new(after), Index::new(through), Revision(through.cast_signed()));
        AppliedRun { after, through, revision, is_in_wal: true, ..AppliedRun::default() }
    }

    #[test]
    fn entries_come_from_the_wal_without_refused_and_replaced_ones() {
        let (dir, tap, mut log) = (tempfile::tempdir().unwrap(), BackupTap::default(), log());
        let mut spool = opened(dir.path());
        append(&mut log, 1..=6, 1, BLOCK_BYTES / 2);
        append(&mut log, 4..=8, 2, BLOCK_BYTES / 2);
        tap.refused().add(Index::new(5));
        add(&mut spool, vec![in_wal(1, 6), in_wal(6, 7)], &tap, &log.reader()).unwrap();
        let run = spool.run_after(Index::new(1)).unwrap();
        let mut found = Vec::new();
        run.visit(&mut |_, block| {
            found.extend(block.entries.iter().map(|(index, data)| (index.get(), data[0])));
            Ok(())
        })
        .unwrap();
        assert_eq!((found, run.end.revision.0), (vec![(2, 1), (3, 1), (4, 2), (6, 2), (7, 2)], 7));
    }

    #[test]
    fn the_wal_keeps_what_the_spool_lacks_and_what_it_released_is_a_gap() {
        for (kept, expected) in [(Some(Index::new(2)), (2..=20).collect()), (None, vec![2])] {
            let (dir, tap, mut log) = (tempfile::tempdir().unwrap(), BackupTap::default(), log());
            let mut spool = opened(dir.path());
            append(&mut log, 1..=20, 1, 2_000);
            add(&mut spool, vec![in_wal(1, 2)], &tap, &log.reader()).unwrap();
            log.reader().retain_after(kept);
            let mark = SnapshotMark { index: Index::new(18), term: Term::new(1), ..SnapshotMark::default() };
            log.mark_snapshot(&mark).unwrap();
            log.release_to(mark.index).unwrap();
            add(&mut spool, vec![in_wal(2, 19), in_wal(19, 20)], &tap, &log.reader()).unwrap();
            assert_eq!((indexes(&mut spool, 1), indexes(&mut spool, 19).last()), (expected, Some(&20)));
        }
    }
}
