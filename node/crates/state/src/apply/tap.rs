//! Entries that were carried out, for whoever backs them up.
//!
//! Apply adds to what waits here, and the owner of the backup takes all of it some times a second. So a batch costs
//! apply a lock that is hardly ever held, and wakes nobody. Apply never waits for the other side. If that is too slow, only the
//! numbers of the entries wait, and it reads them from the WAL. [`Refused`] tells it which of those to leave out.
//!
//! A moment can be restored by its time. So entries of different times wait in pieces of their own, each with its time. On a
//! busy machine the other side may come seconds later, and that changes no time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kuorum_base::clock::unix_ms;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{EntryKind, Index, LogEntry, Refused};
use parking_lot::Mutex;

use crate::apply::Answer;

/// Bytes of entries that may wait.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The longest time between the first batch of a piece and the last. This is also how exactly a moment can be restored by its
/// time.
const PIECE_MS: u64 = 50;
/// Pieces that may wait: those of an hour. Past that the last one grows.
const PIECES_MAX: usize = 72_000;

/// The entries of some batches, one after the other. None of them was applied long before the others.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Applied {
    /// The entry before the first batch.
    pub after: Index,
    /// The last entry of the last batch.
    pub through: Index,
    /// The store's revision after the last batch.
    pub revision: Revision,
    /// When the last batch was applied, in milliseconds since 1970.
    pub at_ms: u64,
    /// Index and content of each entry that was carried out. Refused ones are missing, and so are those of raft.
    pub entries: Vec<(Index, Bytes)>,
    /// True if `entries` is left empty, and they have to be read from the WAL.
    pub is_in_wal: bool,
}

/// The place where entries wait. Cheap to clone.
#[derive(Clone, Default)]
pub struct Tap(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_open: AtomicBool,
    // A lock, since apply adds and another thread takes. It is held to append to a list, or to take it.
    waiting: Mutex<Waiting>,
    refused: Refused,
}

#[derive(Default)]
struct Waiting {
    /// Each goes on where the one before ends, unless another store was installed.
    pieces: Vec<Applied>,
    /// When the last piece was begun.
    begun_ms: u64,
    bytes: usize,
}

/// The batch that is being applied.
pub(super) struct Batch {
    /// `None` while nobody wants the entries.
    applied: Option<Applied>,
    /// The entry under way.
    entry: Option<(Index, Bytes)>,
    has_refusals: bool,
}

/// Whether backups have a use for an entry, if it is carried out.
pub fn is_command(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Normal && !entry.data.is_empty()
}

impl Tap {
    /// Makes an open tap for a store that stands at this entry. The first piece has what the process before applied.
    pub fn new(refused: Refused, through: Index, revision: Revision) -> Tap {
        let (after, at_ms) = (refused.after(), unix_ms());
        let first = Applied { after, through, revision, at_ms, entries: Vec::new(), is_in_wal: true };
        let waiting = Mutex::new(Waiting { pieces: vec![first], ..Waiting::default() });
        Tap(Arc::new(Shared { is_open: AtomicBool::new(true), waiting, refused }))
    }

    /// Keeps entries from now on.
    pub fn open(&self) {
        self.0.is_open.store(true, Ordering::Release);
    }

    /// Drops what waits, and keeps no more.
    pub fn close(&self) {
        // First: a list on disk must not outlast the noting of refusals.
        self.0.refused.close();
        self.0.is_open.store(false, Ordering::Release);
        *self.0.waiting.lock() = Waiting::default();
    }

    pub fn is_open(&self) -> bool {
        self.0.is_open.load(Ordering::Acquire)
    }

    pub fn refused(&self) -> &Refused {
        &self.0.refused
    }

    /// Takes all that waits, the oldest first.
    pub fn take(&self) -> Vec<Applied> {
        std::mem::take(&mut *self.0.waiting.lock()).pieces
    }

    /// Another store took the place of the one before, and stands at this entry.
    pub(super) fn begin_anew(&self, at: Index, revision: Revision) {
        self.add(self.begin(at), at, revision);
    }

    /// Begins a batch behind the entry `after`.
    pub(super) fn begin(&self, after: Index) -> Batch {
        Batch {
            applied: self.is_open().then(|| Applied { after, ..Applied::default() }),
            entry: None,
            has_refusals: false,
        }
    }

    /// Adds a batch that is committed.
    pub(super) fn add(&self, batch: Batch, through: Index, revision: Revision) {
        let Some(mut applied) = batch.applied else { return };
        (applied.through, applied.revision, applied.at_ms) = (through, revision, unix_ms());
        let mut waiting = self.0.waiting.lock();
        if self.is_open() {
            waiting.add(applied);
        }
    }

    /// Keeps the entry that the batch saw last if it was carried out, and notes it otherwise.
    pub(super) fn keep(&self, batch: &mut Batch, answer: &Answer) {
        let (Some(applied), Some((index, data))) = (&mut batch.applied, batch.entry.take()) else { return };
        if answer.is_ok() {
            applied.entries.push((index, data));
        } else {
            self.0.refused.add(index);
            batch.has_refusals = true;
        }
    }

    /// Makes the refusals of a batch durable. To be called before the store commits it.
    pub(super) fn sync(&self, batch: &Batch) {
        if batch.has_refusals {
            self.0.refused.sync();
        }
    }
}

impl Waiting {
    fn add(&mut self, mut next: Applied) {
        self.bytes += next.entries.iter().map(|(_, data)| data.len()).sum::<usize>();
        if self.bytes > WAITING_BYTES_MAX {
            (next.entries, next.is_in_wal) = (Vec::new(), true);
        }
        // The machine's clock may be set back. Then a piece is begun as well.
        let joins = (self.begun_ms..self.begun_ms + PIECE_MS).contains(&next.at_ms) || self.pieces.len() >= PIECES_MAX;
        match self.pieces.last_mut() {
            Some(last) if joins && last.through == next.after => {
                last.entries.extend(next.entries);
                (last.through, last.revision, last.at_ms) = (next.through, next.revision, next.at_ms);
                if last.is_in_wal || next.is_in_wal {
                    (last.entries, last.is_in_wal) = (Vec::new(), true);
                }
            }
            Some(_) | None => {
                self.begun_ms = next.at_ms;
                self.pieces.push(next);
            }
        }
    }
}

impl Batch {
    /// Looks at an entry before it is carried out.
    pub(super) fn see(&mut self, entry: &LogEntry) {
        let is_kept = self.applied.is_some() && is_command(entry);
        self.entry = is_kept.then(|| (entry.index, entry.data.clone()));
    }
}

#[cfg(test)]
mod tests {
    use kuorum_wal::Term;

    use super::*;
    use crate::apply::Reply;
    use crate::refusal::Refusal;

    fn applied(tap: &Tap, indexes: std::ops::RangeInclusive<u64>, bytes: usize) {
        let mut batch = tap.begin(Index::new(*indexes.start()) - 1);
        for index in indexes.clone() {
            let data = vec![0; bytes].into();
            batch.see(&LogEntry { term: Term::new(1), index: Index::new(index), kind: EntryKind::Normal, data });
            tap.keep(&mut batch, &if index % 2 == 0 { Ok(Reply::Empty) } else { Err(Refusal::NoSpace) });
        }
        tap.add(batch, Index::new(*indexes.end()), Revision(indexes.end().cast_signed()));
    }

    fn taken(tap: &Tap) -> (u64, u64, Vec<u64>) {
        let pieces = tap.take();
        let ends =
            pieces.first().zip(pieces.last()).map_or((0, 0), |(first, last)| (first.after.get(), last.through.get()));
        let entries = pieces.into_iter().flat_map(|piece| piece.entries).map(|(index, _)| index.get());
        (ends.0, ends.1, entries.collect())
    }

    #[test]
    fn carried_out_entries_wait_until_they_are_taken() {
        let tap = Tap::default();
        applied(&tap, 1..=4, 1);
        assert_eq!(taken(&tap), (0, 0, vec![]), "nobody wants them");
        tap.open();
        applied(&tap, 5..=8, 1);
        applied(&tap, 9..=10, 1);
        assert_eq!(taken(&tap), (4, 10, vec![6, 8, 10]));
        applied(&tap, 11..=12, 1);
        tap.begin_anew(Index::new(20), Revision(20));
        let ends: Vec<_> = tap.take().iter().map(|piece| (piece.after.get(), piece.through.get())).collect();
        assert_eq!(ends, [(10, 12), (20, 20)], "the gap shows, and what came before it stays");
        applied(&tap, 21..=22, 1);
        assert_eq!(taken(&tap), (20, 22, vec![22]));
        tap.close();
        assert_eq!(taken(&tap), (0, 0, vec![]));
    }

    #[test]
    fn too_much_is_left_to_the_wal() {
        let tap = Tap::default();
        tap.open();
        applied(&tap, 1..=6, WAITING_BYTES_MAX / 2);
        applied(&tap, 7..=8, 1);
        let pieces = tap.take();
        assert!(pieces.iter().all(|piece| piece.is_in_wal && piece.entries.is_empty()), "{pieces:?}");
        assert_eq!((pieces[0].after.get(), pieces[pieces.len() - 1].through.get()), (0, 8));
        assert_eq!(tap.refused().between(Index::new(1), Index::new(6)), Some([3, 5].map(Index::new).into()));
        applied(&tap, 9..=10, 1);
        assert_eq!(taken(&tap), (8, 10, vec![10]));
    }

    /// The other side may be seconds late, and still learns when entries were applied.
    #[test]
    fn entries_keep_their_times() {
        let mut waiting = Waiting::default();
        for (through, at_ms) in [(1, 1_000), (2, 1_049), (3, 1_050), (4, 4_000), (5, 3_990)] {
            let (after, through, revision) = (Index::new(through - 1), Index::new(through), Revision::default());
            waiting.add(Applied { after, through, revision, at_ms, ..Applied::default() });
        }
        let pieces: Vec<_> = waiting.pieces.iter().map(|piece| (piece.through.get(), piece.at_ms)).collect();
        assert_eq!(pieces, [(2, 1_049), (3, 1_050), (4, 4_000), (5, 3_990)]);
    }
}
