//! Detects that the data directory was rolled back, while the spool or the backup state stayed at a later time.
//!
//! An archive that is unpacked over a directory leaves the later files in place. An archive of a running member may
//! have an older WAL than spool. Raft then reuses the indexes of the undone entries, so the spool must not keep those.

use std::io;

use kuorum_base::warn;
use kuorum_wal::{Index, Reader};

use crate::spool::{Spool, SpoolEnd, checksum};
use crate::state::BackupState;

/// The newest segments that are compared with the WAL. That reads the WAL from the first of them on.
const COMPARED_SEGMENTS_MAX: usize = 8;

/// The WAL, and its last index before this process appended to it.
pub(crate) struct WalAtStart<'a> {
    pub(crate) reader: &'a Reader,
    pub(crate) end: Index,
}

/// Drops all that the loaded spool and the state say of undone entries. A lone member then begins a new branch. Any
/// other member may get the same entries again, so the backups decide, see `runner::branch`.
pub(crate) fn forget_undone(
    spool: &mut Spool,
    state: &mut BackupState,
    wal: &WalAtStart<'_>,
    member_count: usize,
) -> io::Result<()> {
    let ends = spool.segment_ends();
    let intact = intact_segments(&ends, wal);
    let intact_through = match intact == ends.len() {
        true => wal.end,
        false => ends[..intact].last().map_or(Index::new(0), |end| end.through),
    };
    if intact == ends.len() && !state.has_backup_after(intact_through) {
        return Ok(());
    }
    warn!(
        "the data directory was rolled back: changes that were collected for backups are not in its WAL",
        "wal-index" = wal.end.get(),
        "collected-index" = spool.end().through.get()
    );
    // The state comes first, since the spool is the evidence. The spool is cut even if the state can't be saved.
    let forked = if member_count == 1 { state.require_fork() } else { Ok(()) };
    let forgotten = state.forget_backups_after(intact_through);
    spool.truncate(intact).and(forked).and(forgotten)
}

/// The number of leading segments that the WAL does not contradict. Requests have random ids, so a segment's last
/// change stands for all before it.
fn intact_segments(ends: &[SpoolEnd], wal: &WalAtStart<'_>) -> usize {
    let within = ends.iter().take_while(|end| end.through <= wal.end).count();
    let Some(last) = ends[..within].last() else { return 0 };
    let compared = within.saturating_sub(COMPARED_SEGMENTS_MAX)..within;
    // The WAL may have released the older entries.
    let located = compared.clone().find_map(|number| {
        let first = ends[number].changed;
        Some((first, wal.reader.locate(first, last.changed).ok()?))
    });
    let Some((first, positions)) = located else { return within };
    let tail_in_wal = |end: &SpoolEnd| {
        let position = positions.get(usize::try_from(end.changed.get().checked_sub(first.get())?).ok()?)?;
        let entry = wal.reader.read(*position).ok()?;
        Some(checksum(&(entry.index, entry.data)))
    };
    let differs = |end: &SpoolEnd| end.tail.zip(tail_in_wal(end)).is_some_and(|(spooled, logged)| spooled != logged);
    compared.into_iter().find(|number| differs(&ends[*number])).unwrap_or(within)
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
