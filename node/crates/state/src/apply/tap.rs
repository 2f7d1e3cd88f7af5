//! Passes applied entries to incremental backups.
//!
//! Apply appends to a buffer, and the backup collector drains it several times a second. So a batch costs apply one
//! almost uncontended lock and no wakeup. Apply never waits for the collector. If the collector is too slow, only index
//! ranges are buffered, and it reads the entries from the WAL. [`RefusedEntries`] tells it which of those to skip.
//!
//! Point-in-time restore needs the time of each entry. So entries are grouped into runs, each with its apply time. On a
//! busy machine the collector may be seconds late without shifting those times.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kuorum_base::bounds::PLUGIN_STATE_BYTES_MAX;
use kuorum_base::clock::unix_ms;
use kuorum_proto::kuorum::v1::plugin_command::Change;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{EntryKind, Index, LogEntry, RefusedEntries};
use parking_lot::Mutex;

use crate::apply::ProposalResult;
use crate::command::{Command, envelope};

/// Bytes of entries that may be buffered.
const BUFFER_BYTES_MAX: usize = 16 << 20;
/// The longest time between the first and the last batch of a run. This is also the precision of point-in-time restore.
const RUN_MS: u64 = 50;
/// Runs that may be buffered: an hour's worth. Past that the last run grows.
const RUNS_MAX: usize = 72_000;

/// A run: the entries of consecutive batches that were applied at about the same time.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct AppliedRun {
    /// The entry before the first batch.
    pub after: Index,
    /// The last entry of the last batch.
    pub through: Index,
    /// The store's revision after the last batch.
    pub revision: Revision,
    /// When the last batch was applied, in Unix milliseconds.
    pub at_ms: u64,
    /// Index and payload of each entry that took effect. Refused entries and Raft's own are omitted.
    pub entries: Vec<(Index, Bytes)>,
    /// True if `entries` is left empty and must be read from the WAL.
    pub is_in_wal: bool,
}

/// The buffer of applied entries. Cheap to clone.
#[derive(Clone, Default)]
pub struct BackupTap(Arc<TapState>);

#[derive(Default)]
struct TapState {
    is_open: AtomicBool,
    // A lock, because apply appends and the collector drains. It is held for one append or one swap.
    buffer: Mutex<RunBuffer>,
    refused: RefusedEntries,
}

#[derive(Default)]
struct RunBuffer {
    /// Each run starts where the previous one ends, unless a Raft snapshot was installed between them.
    runs: Vec<AppliedRun>,
    /// When the last run began.
    run_start_ms: u64,
    bytes: usize,
}

/// The batch that is being applied.
pub struct TapBatch {
    /// `None` while the tap is closed.
    applied: Option<AppliedRun>,
    /// The entry that is being applied.
    entry: Option<(Index, Bytes)>,
    has_refusals: bool,
}

/// Whether an entry belongs in a backup, provided that it is not refused. All builds of a cluster must agree on this,
/// since members know their own backups by the last entry. So a login of a lower feature level stays in.
pub fn is_command(entry: &LogEntry) -> bool {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return false;
    }
    // Each backup changes the catalog, and may end a notice. Neither must call for the next backup.
    !envelope::is_bookkeeping(&entry.data) && !envelope::is_hashed_login(&entry.data)
}

/// Whether an entry only stores a plugin's state.
pub fn is_plugin_state(data: &Bytes) -> bool {
    // This spares the decoding of large transactions.
    if data.len() > 2 * PLUGIN_STATE_BYTES_MAX {
        return false;
    }
    let Ok((_, Command::Plugin(command))) = Command::decode(EntryKind::Normal, data.clone()) else { return false };
    matches!(command.change, Some(Change::SetState(_)))
}

impl BackupTap {
    /// Makes an open tap for a store applied up to `through`. The first run covers what the previous process applied.
    pub fn new(refused: RefusedEntries, through: Index, revision: Revision) -> Self {
        let (after, at_ms) = (refused.after(), unix_ms());
        let first = AppliedRun { after, through, revision, at_ms, entries: Vec::new(), is_in_wal: true };
        let buffer = Mutex::new(RunBuffer { runs: vec![first], ..RunBuffer::default() });
        Self(Arc::new(TapState { is_open: AtomicBool::new(true), buffer, refused }))
    }

    /// Starts buffering entries.
    pub fn open(&self) {
        self.0.is_open.store(true, Ordering::Release);
    }

    /// Drops the buffer and stops buffering.
    pub fn close(&self) {
        // This comes first: the list of refusals on disk must not outlive their recording.
        self.0.refused.close();
        self.0.is_open.store(false, Ordering::Release);
        *self.0.buffer.lock() = RunBuffer::default();
    }

    pub fn is_open(&self) -> bool {
        self.0.is_open.load(Ordering::Acquire)
    }

    pub fn refused(&self) -> &RefusedEntries {
        &self.0.refused
    }

    /// Drains the buffer, oldest run first.
    pub fn take(&self) -> Vec<AppliedRun> {
        std::mem::take(&mut *self.0.buffer.lock()).runs
    }

    /// Records that the store was replaced by one that is applied up to `at`.
    pub fn restart_at(&self, at: Index, revision: Revision) {
        self.add(self.begin(at), at, revision);
    }

    /// Begins a batch that follows the entry `after`.
    pub fn begin(&self, after: Index) -> TapBatch {
        let applied = self.is_open().then(|| AppliedRun { after, ..AppliedRun::default() });
        TapBatch { applied, entry: None, has_refusals: false }
    }

    /// Adds a committed batch.
    pub fn add(&self, batch: TapBatch, through: Index, revision: Revision) {
        let Some(mut applied) = batch.applied else { return };
        (applied.through, applied.revision, applied.at_ms) = (through, revision, unix_ms());
        let mut buffer = self.0.buffer.lock();
        if self.is_open() {
            buffer.add(applied);
        }
    }

    /// Buffers the batch's current entry if it took effect, or else records its refusal.
    pub fn finish_entry(&self, batch: &mut TapBatch, result: &ProposalResult) {
        let (Some(applied), Some((index, data))) = (&mut batch.applied, batch.entry.take()) else { return };
        if result.is_ok() {
            applied.entries.push((index, data));
        } else {
            self.0.refused.add(index);
            batch.has_refusals = true;
        }
    }

    /// Makes the refusals of a batch durable. Call it before the store commits the batch.
    pub fn sync(&self, batch: &TapBatch) {
        if batch.has_refusals {
            self.0.refused.sync();
        }
    }
}

impl RunBuffer {
    fn add(&mut self, mut next: AppliedRun) {
        self.bytes += next.entries.iter().map(|(_, data)| data.len()).sum::<usize>();
        if self.bytes > BUFFER_BYTES_MAX {
            (next.entries, next.is_in_wal) = (Vec::new(), true);
        }
        // The wall clock may be set back, which also begins a new run.
        let joins =
            (self.run_start_ms..self.run_start_ms + RUN_MS).contains(&next.at_ms) || self.runs.len() >= RUNS_MAX;
        match self.runs.last_mut() {
            Some(last) if joins && last.through == next.after => {
                last.entries.extend(next.entries);
                (last.through, last.revision, last.at_ms) = (next.through, next.revision, next.at_ms);
                if last.is_in_wal || next.is_in_wal {
                    (last.entries, last.is_in_wal) = (Vec::new(), true);
                }
            }
            Some(_) | None => {
                self.run_start_ms = next.at_ms;
                self.runs.push(next);
            }
        }
    }
}

impl TapBatch {
    /// Remembers an entry before it is applied.
    pub fn begin_entry(&mut self, entry: &LogEntry) {
        let is_buffered = self.applied.is_some() && is_command(entry);
        self.entry = is_buffered.then(|| (entry.index, entry.data.clone()));
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::InternalAuthenticateRequest;
    use kuorum_wal::Term;

    use super::*;
    use crate::apply::Reply;
    use crate::auth::change::AuthChange;
    use crate::auth::token;
    use crate::cluster::Level;
    use crate::command::{AdmissionStamp, Command};
    use crate::refusal::Refusal;

    fn applied(tap: &BackupTap, indexes: std::ops::RangeInclusive<u64>, bytes: usize) {
        let mut batch = tap.begin(Index::new(*indexes.start()) - 1);
        for index in indexes.clone() {
            let data = vec![0; bytes].into();
            batch.begin_entry(&LogEntry {
                term: Term::new(1),
                index: Index::new(index),
                kind: EntryKind::Normal,
                data,
            });
            tap.finish_entry(&mut batch, &if index % 2 == 0 { Ok(Reply::Empty) } else { Err(Refusal::NoSpace) });
        }
        tap.add(batch, Index::new(*indexes.end()), Revision(indexes.end().cast_signed()));
    }

    fn taken(tap: &BackupTap) -> (u64, u64, Vec<u64>) {
        let runs = tap.take();
        let ends =
            runs.first().zip(runs.last()).map_or((0, 0), |(first, last)| (first.after.get(), last.through.get()));
        let entries = runs.into_iter().flat_map(|run| run.entries).map(|(index, _)| index.get());
        (ends.0, ends.1, entries.collect())
    }

    #[test]
    fn applied_entries_are_buffered_until_taken() {
        let tap = BackupTap::default();
        applied(&tap, 1..=4, 1);
        assert_eq!(taken(&tap), (0, 0, vec![]), "the tap is closed");
        tap.open();
        applied(&tap, 5..=8, 1);
        applied(&tap, 9..=10, 1);
        assert_eq!(taken(&tap), (4, 10, vec![6, 8, 10]));
        applied(&tap, 11..=12, 1);
        tap.restart_at(Index::new(20), Revision(20));
        let ends: Vec<_> = tap.take().iter().map(|run| (run.after.get(), run.through.get())).collect();
        assert_eq!(ends, [(10, 12), (20, 20)], "the gap shows, and what came before it stays");
        applied(&tap, 21..=22, 1);
        assert_eq!(taken(&tap), (20, 22, vec![22]));
        tap.close();
        assert_eq!(taken(&tap), (0, 0, vec![]));
    }

    #[test]
    fn too_much_is_left_to_the_wal() {
        let tap = BackupTap::default();
        tap.open();
        applied(&tap, 1..=6, BUFFER_BYTES_MAX / 2);
        applied(&tap, 7..=8, 1);
        let runs = tap.take();
        assert!(runs.iter().all(|run| run.is_in_wal && run.entries.is_empty()), "{runs:?}");
        assert_eq!((runs[0].after.get(), runs[runs.len() - 1].through.get()), (0, 8));
        assert_eq!(tap.refused().between(Index::new(1), Index::new(6)), Some([3, 5].map(Index::new).into()));
        applied(&tap, 9..=10, 1);
        assert_eq!(taken(&tap), (8, 10, vec![10]));
    }

    /// The collector may be seconds late, and still learns when entries were applied.
    #[test]
    fn entries_keep_their_times() {
        let mut buffer = RunBuffer::default();
        for (through, at_ms) in [(1, 1_000), (2, 1_049), (3, 1_050), (4, 4_000), (5, 3_990)] {
            let (after, through, revision) = (Index::new(through - 1), Index::new(through), Revision::default());
            buffer.add(AppliedRun { after, through, revision, at_ms, ..AppliedRun::default() });
        }
        let runs: Vec<_> = buffer.runs.iter().map(|run| (run.through.get(), run.at_ms)).collect();
        assert_eq!(runs, [(2, 1_049), (3, 1_050), (4, 4_000), (5, 3_990)]);
    }

    #[test]
    fn a_login_is_left_out_only_where_no_older_build_takes_it() {
        for (level, is_taken) in [(Level(8), true), (Level(9), false)] {
            let simple_token = token::for_entry("abc", level);
            let login = AuthChange::Authenticate(InternalAuthenticateRequest { simple_token, ..Default::default() });
            let data = Command::Auth(Box::new(login)).encode(1, AdmissionStamp::with_epoch(1));
            let entry = LogEntry { term: Term::new(1), index: Index::new(1), kind: EntryKind::Normal, data };
            assert_eq!(is_command(&entry), is_taken);
        }
    }
}
