//! Detects that the data directory was rolled back, while the spool or the backup state stayed at a later time.
//!
//! An archive that is unpacked over a directory leaves the later files in place. An archive of a running member may
//! have an older WAL than spool. Raft then reuses the indexes of the undone entries, so the spool must not keep those.

use std::io;

use kuorum_base::warn;
use kuorum_wal::{Index, Position, Reader};

use crate::block::checksum;
use crate::spool::{Spool, SpoolEnd};
use crate::state::BackupState;

/// The number of newest segments that are compared with the WAL. The WAL is scanned from the first of them on.
const COMPARED_SEGMENTS_MAX: usize = 8;

/// The WAL, and its last index before this process appended to it.
pub(crate) struct WalAtStart<'a> {
    pub(crate) reader: &'a Reader,
    pub(crate) end: Index,
}

/// Removes the entries that a rollback has undone from the loaded spool, and forgets the backups that have them. Does
/// nothing if there was no rollback.
///
/// The only member of a cluster then begins a new branch. Any other member may get the same entries again from its
/// peers, so the backups in the target decide, see `runner::branch`.
pub(crate) fn forget_undone(
    spool: &mut Spool,
    state: &mut BackupState,
    wal: &WalAtStart<'_>,
    member_count: usize,
) -> io::Result<()> {
    let ends = spool.segment_ends();
    let intact_count = count_intact_segments(&ends, wal);
    let is_spool_intact = intact_count == ends.len();
    let kept_through = ends[..intact_count].last().map_or(Index::new(0), |end| end.through);

    let intact_through = if is_spool_intact { wal.end } else { kept_through };
    if is_spool_intact && !state.has_backup_after(intact_through) {
        return Ok(());
    }
    warn!(
        "the data directory was rolled back: changes that were collected for backups are not in its WAL",
        "wal-index" = wal.end.get(),
        "collected-index" = spool.end().through.get()
    );

    // The state is saved first, because the spool is the evidence of the rollback. The spool is truncated even if the
    // state can't be saved.
    let forked = if member_count == 1 { state.require_fork() } else { Ok(()) };
    let forgotten = state.forget_backups_after(intact_through);

    assert!(kept_through <= wal.end, "the spool would keep entry {kept_through}, but the WAL ends at {}", wal.end);
    let truncated = spool.truncate(intact_count);
    truncated.and(forked).and(forgotten)
}

/// Returns the number of leading spool segments that the WAL does not contradict. `ends` has the end of each segment.
///
/// Only the last change of a segment is compared. Requests have random ids, so if it matches, all before it match.
fn count_intact_segments(ends: &[SpoolEnd], wal: &WalAtStart<'_>) -> usize {
    // A segment that ends beyond the WAL has undone entries.
    let within_count = ends.iter().take_while(|end| end.through <= wal.end).count();
    let first_compared = within_count.saturating_sub(COMPARED_SEGMENTS_MAX);
    let compared = &ends[first_compared..within_count];
    let Some(located) = LocatedEntries::of_last_changes(compared, wal.reader) else { return within_count };

    for (offset, end) in compared.iter().enumerate() {
        if let Some(in_wal) = located.checksum_at(end.changed)
            && let Some(in_spool) = end.last_checksum
            && in_spool != in_wal
        {
            return first_compared + offset;
        }
    }
    within_count
}

/// The positions of consecutive entries in the WAL.
struct LocatedEntries<'a> {
    reader: &'a Reader,
    /// The index of the entry at `positions[0]`.
    first: Index,
    positions: Vec<Position>,
}

impl<'a> LocatedEntries<'a> {
    /// Locates the last change of each spool segment, as far as the WAL still has them. Returns `None` if it has none.
    fn of_last_changes(ends: &[SpoolEnd], reader: &'a Reader) -> Option<Self> {
        let last = ends.last()?.changed;

        // The WAL may have released the older entries.
        for end in ends {
            if let Ok(positions) = reader.locate(end.changed, last) {
                return Some(Self { reader, first: end.changed, positions });
            }
        }
        None
    }

    /// Returns the checksum of an entry. Returns `None` if the entry was not located, or can't be read.
    fn checksum_at(&self, index: Index) -> Option<u32> {
        let offset = index.get().checked_sub(self.first.get())?;
        let position = self.positions.get(usize::try_from(offset).ok()?)?;
        let entry = self.reader.read(*position).ok()?;
        Some(checksum(&(entry.index, entry.data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::Block;
    use crate::block::tests::block;
    use crate::collector::tests::{append, log};
    use crate::spool::tests::opened;
    use crate::state::BackupRef;

    /// Starts with a spool of the segments 2-3, 4-5 and 6-7, a backup up to `backed_up`, and a WAL that has the same
    /// entries up to `same` and others up to `end`. Returns the spool's end, whether the backup is still known, and
    /// whether a new branch begins.
    fn check(backed_up: u64, same: u64, end: u64, member_count: usize) -> (u64, bool, bool) {
        let (dir, mut log) = (tempfile::tempdir().unwrap(), log());
        let (mut spool, mut state) =
            (opened(dir.path()), BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path())));
        for after in [1, 3, 5] {
            let entries = (after + 1..=after + 2).map(|index| (Index::new(index), vec![1].into())).collect();
            spool.add(Block { entries, ..block(after, after + 2, "") }).unwrap();
            spool.run_after(Index::new(after));
        }
        state.finish(BackupRef { id: "a".into(), raft_index: backed_up }, true).unwrap();
        append(&mut log, 1..=same, 1, 1);
        append(&mut log, same + 1..=end, 2, 1);
        let wal = WalAtStart { reader: &log.reader(), end: Index::new(end) };
        forget_undone(&mut spool, &mut state, &wal, member_count).unwrap();
        let state = BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path()));
        (opened(dir.path()).end().through.get(), state.last_taken().is_some(), state.must_fork())
    }

    #[test]
    fn a_restart_keeps_all() {
        assert_eq!([check(7, 7, 7, 1), check(7, 7, 9, 1)], [(7, true, false); 2]);
    }

    #[test]
    fn entries_beyond_the_wal_or_different_from_it_are_dropped() {
        assert_eq!(check(3, 6, 6, 1), (5, true, true));
        assert_eq!(check(5, 4, 9, 1), (3, false, true));
        assert_eq!(check(5, 2, 2, 3), (0, false, false));
        assert_eq!(check(9, 7, 7, 1), (7, false, true), "only the state is from a later time");
    }
}
