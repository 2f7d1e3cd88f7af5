//! The `collect` thread: copies applied entries into the spool.
//!
//! Most entries come from the tap. After a burst the tap has only their indexes, and after a crash the store may be
//! ahead of the spool. Such entries are read from the WAL, except those that apply refused. So the WAL retains every
//! entry that is not yet durable in the spool, up to the WAL's size limit.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;
use kuorum_state::admission::Admitter;
use kuorum_state::apply::tap::{AppliedRun, BackupTap, is_command};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::{Index, LogEntry, LogError, Position, Reader};
use parking_lot::Mutex;

use crate::block::{Block, UNKNOWN_REVISION};
use crate::spool::Spool;
use crate::tail::AgeMeter;
use crate::tail_handle::TailHandle;

/// How often the thread polls the tap.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The same on a member without backups, whose tap is closed.
const CLOSED_POLL_INTERVAL: Duration = Duration::from_millis(500);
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

    /// Collects entries and updates the backup lag at each poll, until the stop channel closes. Syncs the spool once a
    /// second. Clears the spool after the disk has been nearly full for a minute.
    fn run(&self, stop: &Receiver<()>) {
        let mut age_meter = AgeMeter::default();
        let mut low_disk_syncs = 0;
        let mut has_failed = false;

        for poll in (0..POLLS_PER_SYNC).cycle() {
            let interval = if self.tap.is_open() { POLL_INTERVAL } else { CLOSED_POLL_INTERVAL };
            if stop.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            self.collect();
            age_meter.update(&self.spool, &self.tail);

            let is_sync_due = poll == 0;
            if !is_sync_due {
                continue;
            }

            if self.has_free_space(&self.spool.lock()) {
                low_disk_syncs = 0;
            } else {
                low_disk_syncs += 1;
            }
            let outcome = if low_disk_syncs == LOW_DISK_SYNCS_MAX { self.spool.lock().clear() } else { self.sync() };

            // Only the first failure in a row is logged.
            if !has_failed && let Err(error) = &outcome {
                warn!(
                    "the changes that were collected for backups can't be synced to disk, so a crash may leave a gap \
                     in the backups: check this member's disk",
                    error = error.to_string()
                );
            }
            has_failed = outcome.is_err();
        }
    }

    /// Adds the entries that were applied since the last call to the spool. If the disk is nearly full or the write
    /// fails, they are skipped, which leaves a gap.
    pub(crate) fn collect(&self) {
        // Lock first, so that two collecting threads add their batches in order.
        let mut spool = self.spool.lock();
        if !spool.is_loaded {
            return;
        }
        let batches = self.tap.take();
        let Some(last_index) = batches.last().map(|last| last.through) else { return };

        let available_bytes = match self.admitter.disk_free_bytes() {
            // Free space is not measured yet.
            0 => u64::MAX,
            free_bytes => free_bytes.saturating_sub(disk_reserve::reserved_bytes()),
        };
        spool.fit_store(self.store.get().in_use_bytes(), available_bytes);

        let outcome = if self.has_free_space(&spool) {
            add_batches(&mut spool, batches, &self.tap, &self.wal)
        } else {
            Err(io::Error::other("the disk of the data directory is nearly full"))
        };
        if let Err(error) = outcome {
            // Only the beginning of a gap is logged.
            if !spool.ends_in_gap() {
                warn!(
                    "changes can't be collected for incremental backups, so the next backup will be a full one: check \
                     this member's disk",
                    error = error.to_string()
                );
            }
            spool.skip_through(last_index);
        }
    }

    /// Makes the spool durable, and lets the WAL release the entries that the spool has added or skipped.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut spool = self.spool.lock();
        let through = spool.seen_through();
        if !self.tap.is_open() || through == Index::new(0) {
            return Ok(());
        }

        // The entries are released even if the sync fails. A crash may then leave a gap in the backups.
        let synced = spool.sync();
        self.wal.retain_after(Some(through));
        let dropped = self.tap.refused().drop_through(through);
        synced.and(dropped)
    }

    /// Closes the tap and clears the spool. Nothing is collected until the tap is opened again.
    pub(crate) fn close(&self) -> io::Result<()> {
        self.tail.clear_target();
        let mut spool = self.spool.lock();
        self.tap.close();
        self.wal.retain_after(None);
        spool.clear()
    }

    /// Returns true if the disk has space for the spool to grow.
    ///
    /// The spool may take half of the space above the reserve. It may take more, if enough stays free for a copy of the
    /// store.
    fn has_free_space(&self, spool: &Spool) -> bool {
        let free_bytes = self.admitter.disk_free_bytes();
        // Free space is not measured yet.
        if free_bytes == 0 {
            return true;
        }

        let (store_bytes, _) = self.admitter.space();
        let store_copy_bytes = SPARE_BYTES_MIN.max(store_bytes + store_bytes / 8);
        let spare_bytes = spool.total_bytes().min(store_copy_bytes);
        free_bytes > disk_reserve::reserved_bytes() + spare_bytes
    }
}

/// Adds applied batches to the spool. Entries that are in neither the tap nor the WAL leave a gap.
///
/// # Errors
/// When the spool can't be written.
fn add_batches(spool: &mut Spool, batches: Vec<AppliedRun>, tap: &BackupTap, wal: &Reader) -> io::Result<()> {
    let last = batches.iter().rfind(|batch| batch.is_in_wal).map_or(Index::new(0), |batch| batch.through);
    let mut source = WalSource { tap, reader: wal, last, first: Index::new(0), positions: Vec::new() };

    for AppliedRun { after, through, revision, at_ms, entries, is_in_wal } in batches {
        let spool_end = spool.end().through;
        let follows_gap = after > spool_end && spool_end > Index::new(0);
        if follows_gap {
            warn!(
                "this member did not collect some Raft entries, so its incremental backups can't include them",
                "after-index" = spool_end.get(),
                "before-index" = after.next().get()
            );
        }

        let block = Block { after, through, revision, at_ms, entries };
        if !is_in_wal {
            spool.add(block)?;
            continue;
        }

        match source.copy_to_spool(spool, block.clone()) {
            Ok(()) => {}
            Err(WalCopyError::Spool(error)) => return Err(error),
            Err(WalCopyError::Unavailable(reason)) => {
                warn!(
                    "some Raft entries can't be read from the WAL, so this member's incremental backups can't \
                     include them",
                    index = through.get(),
                    reason = reason.to_string()
                );
                // An empty block marks the end of the gap.
                spool.add(Block { after: through, ..block })?;
            }
        }
    }
    Ok(())
}

/// The reason why entries were not copied from the WAL to the spool.
enum WalCopyError {
    /// The entries can't be read. They become a gap.
    Unavailable(Unavailable),
    /// The spool can't be written.
    Spool(io::Error),
}

/// The reason why the WAL can't supply entries.
enum Unavailable {
    /// The list of refused entries does not reach back so far.
    RefusalsUnknown,
    NoEntry(Index),
    Read(LogError),
}

impl From<Unavailable> for WalCopyError {
    fn from(reason: Unavailable) -> Self {
        Self::Unavailable(reason)
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RefusalsUnknown => f.write_str("this member has no record of which of these entries it refused"),
            Self::NoEntry(index) => write!(f, "the WAL has no entry {index}"),
            Self::Read(error) => error.fmt(f),
        }
    }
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
    /// Copies the entries in the range of `template` from the WAL to the spool, except those that apply refused.
    /// `template` is a block without entries. A large range is split into blocks of about [`BLOCK_BYTES`].
    fn copy_to_spool(&mut self, spool: &mut Spool, template: Block) -> Result<(), WalCopyError> {
        let after = template.after.max(spool.end().through);
        let through = template.through;
        if after >= through {
            return spool.add(template).map_err(WalCopyError::Spool);
        }

        let refused = self.tap.refused().between(after, through).ok_or(Unavailable::RefusalsUnknown)?;
        // After a failure, each batch searches again: the WAL may have a later batch even if an earlier one is gone.
        if self.positions.is_empty() {
            self.positions = self.reader.locate(after.next(), self.last).map_err(Unavailable::Read)?;
            self.first = after.next();
        }

        let mut block = Block { after, ..template.clone() };
        let mut block_bytes = 0;
        for index in (after.get() + 1..=through.get()).map(Index::new) {
            let entry = match self.read_entry(index) {
                Ok(entry) => entry,
                Err(reason) => {
                    self.positions.clear();
                    return Err(reason.into());
                }
            };
            if is_command(&entry) && !refused.contains(&index) {
                block_bytes += entry.data.len();
                block.entries.push((index, entry.data));
            }

            if block_bytes >= BLOCK_BYTES && index < through {
                // The revision is known only at the end of the whole range.
                let full_block = Block { through: index, revision: UNKNOWN_REVISION, ..block };
                spool.add(full_block).map_err(WalCopyError::Spool)?;
                block = Block { after: index, ..template.clone() };
                block_bytes = 0;
            }
        }
        spool.add(block).map_err(WalCopyError::Spool)
    }

    /// Reads one of the entries that were located in the WAL.
    fn read_entry(&self, index: Index) -> Result<LogEntry, Unavailable> {
        let offset = usize::try_from(index.since(self.first)).ok();
        let position = offset.and_then(|offset| self.positions.get(offset)).ok_or(Unavailable::NoEntry(index))?;
        self.reader.read(*position).map_err(Unavailable::Read)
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
        add_batches(&mut spool, vec![in_wal(1, 6), in_wal(6, 7)], &tap, &log.reader()).unwrap();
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
    fn the_wal_keeps_entries_that_are_not_spooled_and_released_ones_are_a_gap() {
        for (kept, expected) in [(Some(Index::new(2)), (2..=20).collect()), (None, vec![2])] {
            let (dir, tap, mut log) = (tempfile::tempdir().unwrap(), BackupTap::default(), log());
            let mut spool = opened(dir.path());
            append(&mut log, 1..=20, 1, 2_000);
            add_batches(&mut spool, vec![in_wal(1, 2)], &tap, &log.reader()).unwrap();
            log.reader().retain_after(kept);
            let mark = SnapshotMark { index: Index::new(18), term: Term::new(1), ..SnapshotMark::default() };
            log.mark_snapshot(&mark).unwrap();
            log.release_to(mark.index).unwrap();
            add_batches(&mut spool, vec![in_wal(2, 19), in_wal(19, 20)], &tap, &log.reader()).unwrap();
            assert_eq!((indexes(&mut spool, 1), indexes(&mut spool, 19).last()), (expected, Some(&20)));
        }
    }
}
