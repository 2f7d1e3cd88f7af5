//! Reads the files of a route, and replays its increments and tail segments onto the full backup.
//!
//! A tail segment has the file format of an increment, so "increment" here means both. The objects of a route may
//! overlap. Entries that the store already has are skipped.

use std::collections::BTreeMap;
use std::fs::File;
use std::{fmt, io};

use bytes::Bytes;
use kuorum_base::files;
use kuorum_base::machine::Machine;
use kuorum_base::parallel::{Next, Threads, Weighed};
use kuorum_base::progress::Progress;
use kuorum_snapshot::encryption::{DecryptionKeys, Plaintext};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_snapshot::{Replay, RestoreError, RestoreSource};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::ReadError;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use crate::block::{Block, UNKNOWN_REVISION};
use crate::decision::reading::{Route, Seam, TimeCut};
use crate::directory::DirectoryTarget;
use crate::encrypted::PlaintextReader;
use crate::history::listing::total_bytes;
use crate::increment::{IncrementReader, MemberHash};
use crate::restore_point::RestorePoint;

/// The most files that are held open, and the part of the process's limit that they may take.
const HELD_FILES_MAX: u64 = 2_048;
const HELD_FILES_DIVISOR: u64 = 2;
/// The bytes of an increment that one system call reads.
const READ_BYTES: usize = 1 << 20;

/// The time at which the SHA-256 of a full backup is verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashTiming {
    /// Before the import. A route can then avoid a corrupt backup.
    First,
    /// During the import. This takes less time, but a corrupt backup fails the restore.
    BesideImport,
}

/// The backups in a directory, with the keys that open them.
pub(crate) struct BackupFiles {
    pub(crate) directory: DirectoryTarget,
    pub(crate) keys: DecryptionKeys,
    pub(crate) hash_timing: HashTiming,
    /// Open files by backup id. They stay readable if a running member or a copy removes them.
    held: BTreeMap<String, File>,
}

impl BackupFiles {
    pub(crate) fn new(directory: DirectoryTarget, keys: DecryptionKeys) -> Self {
        Self { directory, keys, hash_timing: HashTiming::First, held: BTreeMap::new() }
    }

    /// Opens the newest increments of a route now, as many as the limit of open files allows. An open file stays
    /// readable if a running member removes it, and tail segments are removed first.
    pub(crate) fn hold_open(&mut self, route: &[ExistingBackup]) {
        let files_max = match Machine::measure().open_files {
            Some(process_limit) => HELD_FILES_MAX.min(process_limit / HELD_FILES_DIVISOR),
            None => HELD_FILES_MAX,
        };

        for backup in route.iter().skip(1).rev() {
            if self.held.len() as u64 >= files_max {
                break;
            }
            // If the file can't be opened, its check reports that.
            if !self.held.contains_key(&backup.id)
                && let Ok(file) = self.open_file(&backup.id)
            {
                self.held.insert(backup.id.clone(), file);
            }
        }
    }

    /// Returns true if the directory records the backup as completed, or has its data file.
    pub(crate) fn was_completed(&self, id: &str) -> bool {
        self.directory.was_completed(id) || self.directory.file(id).is_ok_and(|file| file.exists())
    }

    /// Opens a full backup, whose SHA-256 is verified before anything is replayed onto it.
    pub(crate) fn open_full(&self, id: &str) -> Result<RestoreSource, RestoreError> {
        let file = self.directory.file(id).map_err(|error| RestoreError::Backups(error.to_string()))?;
        match self.hash_timing {
            HashTiming::First => RestoreSource::open(&file, false, &self.keys),
            HashTiming::BesideImport => RestoreSource::open_for_restore(&file, &self.keys),
        }
    }

    /// Reads an increment or a tail segment to its end, and verifies its checksums.
    pub(crate) fn check_increment(&self, id: &str) -> io::Result<()> {
        let mut increment = self.open_increment(id)?;
        while increment.next_block()?.is_some() {}
        Ok(())
    }

    /// Opens the data file of a backup, or returns another handle to it if it is held open.
    fn open_file(&self, id: &str) -> io::Result<File> {
        if let Some(file) = self.held.get(id) {
            return file.try_clone();
        }
        let path = self.directory.file(id).map_err(io::Error::other)?;
        files::named::open(&path)
    }

    /// Opens an increment or a tail segment, decrypts it if necessary, and reads its header.
    fn open_increment(&self, id: &str) -> io::Result<IncrementReader<'static>> {
        let plaintext = Plaintext::open(self.open_file(id)?, &self.keys)?;
        let reader = io::BufReader::with_capacity(READ_BYTES, PlaintextReader { plaintext, offset: 0 });
        IncrementReader::open(Box::new(reader))
    }

    /// Returns a restore source that imports the full backup, and then replays the rest of the route up to `point`.
    /// Nothing is replayed until that source is restored.
    pub(crate) fn replay(
        self,
        full: RestoreSource,
        route: Route,
        point: RestorePoint,
    ) -> Result<RestoreSource, RestoreError> {
        let Route { chain, passed_over, is_partial, time_cut, seam } = route;
        let time_cut = match time_cut {
            Some(cut) => Some(self.find_last_entry(&chain, cut)?),
            None => None,
        };
        let reached = full.index()?;
        let mut cursor = ChainReplay { point, reached, time_cut, seam, last_wanted: None, last_change: None };

        Ok(full.followed_by(Box::new(move |replay: &mut Replay| {
            replay.at_ms = Some(chain[0].taken_ms);
            replay.is_partial = is_partial;
            replay.passed_over = passed_over;

            self.replay_increments(&chain, &mut cursor, replay)?;
            cursor.check_end(replay)
        })))
    }

    /// Replays the increments of a chain on this thread, while another thread reads and checks them ahead.
    fn replay_increments(
        &self,
        chain: &[ExistingBackup],
        cursor: &mut ChainReplay,
        replay: &mut Replay,
    ) -> Result<(), RestoreError> {
        Threads::of_cores().read_ahead_with(
            "restore-read",
            || {
                let mut reader = ChainReader { files: self, remaining: chain[1..].iter(), open: None };
                move || reader.next_part()
            },
            |next_part| cursor.replay_chain(chain, next_part, replay),
        )
    }

    /// Finds the last entry to replay in a restore to a time. Reads the time of each block in the objects that are not
    /// replayed whole, and returns `cut` with the result.
    fn find_last_entry(&self, chain: &[ExistingBackup], mut cut: TimeCut) -> Result<TimeCut, RestoreError> {
        for backup in &chain[cut.whole..] {
            if let Err(error) = self.add_block_times(&backup.id, &mut cut) {
                return Err(RestoreError::Increment { id: backup.id.clone(), fault: Fault::of_read(&error) });
            }
        }
        Ok(cut)
    }

    /// Passes the last index and the time of each block of an increment to `cut`.
    fn add_block_times(&self, id: &str, cut: &mut TimeCut) -> io::Result<()> {
        let mut increment = self.open_increment(id)?;
        while let Some(block) = increment.next_block()? {
            cut.add_block(block.through.get(), block.at_ms);
        }
        Ok(())
    }
}

/// Reads, decrypts and checks the increments of a chain, ahead of their replay.
struct ChainReader<'a> {
    files: &'a BackupFiles,
    /// The increments that are not opened yet.
    remaining: std::slice::Iter<'a, ExistingBackup>,
    open: Option<IncrementReader<'static>>,
}

/// The parts of an increment, in their order.
enum IncrementPart {
    Begin {
        member_hash: Option<MemberHash>,
    },
    Block(Block),
    /// The file's SHA-256 is verified.
    End,
}

impl Weighed for IncrementPart {
    fn weight_bytes(&self) -> usize {
        let Self::Block(block) = self else { return 0 };
        block.entries.iter().map(|(_, data)| size_of::<(Index, Bytes)>() + data.len()).sum()
    }
}

impl ChainReader<'_> {
    /// Returns the next part of the open increment, or begins the next increment. Returns `None` after the last one.
    fn next_part(&mut self) -> io::Result<Option<IncrementPart>> {
        if let Some(increment) = &mut self.open {
            if let Some(block) = increment.next_block()? {
                return Ok(Some(IncrementPart::Block(block)));
            }
            self.open = None;
            return Ok(Some(IncrementPart::End));
        }

        let Some(backup) = self.remaining.next() else { return Ok(None) };
        let increment = self.files.open_increment(&backup.id)?;
        let member_hash = increment.header.member_hash;
        self.open = Some(increment);
        Ok(Some(IncrementPart::Begin { member_hash }))
    }
}

/// The progress of a restore through a chain.
struct ChainReplay {
    point: RestorePoint,
    /// The last entry that is in the store.
    reached: Index,
    time_cut: Option<TimeCut>,
    seam: Option<Seam>,
    /// The last entry before the wanted time, once the replay is past the objects that it takes whole.
    last_wanted: Option<Index>,
    /// The last entry that was replayed. The next increment may have it too, and must agree.
    last_change: Option<(Index, Bytes)>,
}

/// The reason why an increment was not replayed.
enum ReplayError {
    /// The file is corrupt, or can't be opened.
    Unreadable(io::Error),
    /// The increment does not match the state before it.
    Mismatch(Mismatch),
    /// The hash of the new store could not be computed.
    Unhashed(ReadError),
    /// The new store failed.
    Storage(StorageError),
}

/// The way in which an increment contradicts the state that it is replayed onto.
enum Mismatch {
    /// The increment overlaps the full backup, and has other entries there.
    OtherRaftLog,
    /// The entries after `reached`, up to `after`, are in no object.
    Gap { reached: Index, after: Index },
    /// The increment overlaps the one before, and has another entry at this index.
    OtherEntry(Index),
    /// The state machine refuses this entry.
    Refused(Index),
    /// The store has another revision after the entry `index` than the member had.
    Revision { index: Index, on_member: Revision, on_replay: Revision },
    /// The store has another hash at this revision than the member had.
    Hash(Revision),
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherRaftLog => f.write_str(
                "its Raft entries differ from those in the full backup, because a copy of a member also wrote to this \
                 target: restore an earlier revision",
            ),
            Self::Gap { reached, after } => write!(
                f,
                "Raft entries are missing: this backup starts after entry {after}, but the backup before it ends with \
                 entry {reached}"
            ),
            Self::OtherEntry(index) => write!(
                f,
                "Raft entry {index} differs between this backup and the backup before it: restore an earlier revision"
            ),
            Self::Refused(index) => write!(f, "entry {index} was applied by the member, but is refused on replay"),
            Self::Revision { index, on_member, on_replay } => write!(
                f,
                "Raft entry {index} led to revision {on_member} on the member that took the backup, but leads to \
                 revision {on_replay} in the restored store"
            ),
            Self::Hash(revision) => write!(
                f,
                "at revision {revision}, the restored store has a different hash than the member that took the backup"
            ),
        }
    }
}

impl ReplayError {
    /// Converts this failure to replay `backup` into the error of the restore. `base` precedes it in the route.
    fn into_restore_error(self, backup: &ExistingBackup, base: &ExistingBackup) -> RestoreError {
        let fault = match self {
            Self::Unreadable(error) => {
                let text = format!("{error}; the nearest revision before this backup is {}", base.revision);
                Fault { kind: FaultKind::of_read(&error), text }
            }
            Self::Mismatch(mismatch) => Fault::corrupt(mismatch),
            Self::Unhashed(error) => Fault::could_not_check(error),
            Self::Storage(error) => return error.into(),
        };
        RestoreError::Increment { id: backup.id.clone(), fault }
    }
}

impl From<Mismatch> for ReplayError {
    fn from(mismatch: Mismatch) -> Self {
        Self::Mismatch(mismatch)
    }
}

impl From<io::Error> for ReplayError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

impl From<StorageError> for ReplayError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl ChainReplay {
    /// Replays the increments of a chain up to the restore point. `chain` begins with the full backup, which is in the
    /// store already. `next_part` returns the parts of the increments.
    fn replay_chain(
        &mut self,
        chain: &[ExistingBackup],
        next_part: &mut Next<'_, IncrementPart, io::Error>,
        replay: &mut Replay,
    ) -> Result<(), RestoreError> {
        let mut progress = Progress::new("replaying incremental backups", total_bytes(&chain[1..]));

        for (position, backup) in chain.iter().enumerate().skip(1) {
            // In a restore to a time, the first objects are replayed whole, and the others up to the last wanted entry.
            if let Some(cut) = self.time_cut
                && position >= cut.whole
            {
                self.last_wanted = Some(Index::new(cut.last_index));
            }

            let base = &chain[position - 1];
            let is_whole =
                self.replay_increment(next_part, replay).map_err(|error| error.into_restore_error(backup, base))?;
            if !is_whole {
                break;
            }
            replay.at_ms = Some(backup.taken_ms);
            progress.add(backup.bytes);
        }
        Ok(())
    }

    /// Replays the next increment. Returns true if it was replayed to its end, and false if the restore point came
    /// first.
    fn replay_increment(
        &mut self,
        next_part: &mut Next<'_, IncrementPart, io::Error>,
        replay: &mut Replay,
    ) -> Result<bool, ReplayError> {
        let Some(IncrementPart::Begin { mut member_hash }) = next_part()? else {
            unreachable!("the increment before was read to its end")
        };
        // The member's hash may be from the revision at which the increment begins.
        Self::compare_hash(&mut member_hash, replay)?;

        while self.last_wanted.is_none_or(|last| self.reached < last) {
            let block = match next_part()? {
                Some(IncrementPart::Block(block)) => block,
                Some(IncrementPart::End) => return Ok(true),
                Some(IncrementPart::Begin { .. }) | None => unreachable!("an increment has an end, or an error"),
            };
            let is_whole = self.replay_block(block, &mut member_hash, replay)?;
            if !is_whole {
                break;
            }
        }
        Ok(false)
    }

    /// Applies the entries of a block that the store does not have yet. Returns true if it applied all of them, and
    /// false if the restore point came first.
    fn replay_block(
        &mut self,
        block: Block,
        member_hash: &mut Option<MemberHash>,
        replay: &mut Replay,
    ) -> Result<bool, ReplayError> {
        self.check_continues(&block)?;

        let Block { through, revision, at_ms, entries, .. } = block;
        for (index, data) in entries {
            if index <= self.reached {
                continue;
            }
            // The last wanted entry may be known from a tail segment, and lie inside a larger block of a member that
            // has caught up.
            if self.last_wanted.is_some_and(|last| index > last) {
                return Ok(false);
            }
            // At the wanted revision, entries are still applied until one would make a new revision.
            let revision_before = replay.revision();
            let is_at_wanted_revision = self.point.last_revision().is_some_and(|last| last <= revision_before);
            if is_at_wanted_revision && replay.would_write(&data)? {
                return Ok(false);
            }

            self.last_change = Some((index, data.clone()));
            let is_applied = replay.apply(index, data)?;
            if !is_applied {
                return Err(Mismatch::Refused(index).into());
            }
            replay.set_time(revision_before, at_ms)?;
            Self::compare_hash(member_hash, replay)?;
        }

        // The store must have the block's revision now, unless it was already past the block.
        let is_comparable = through >= self.reached && revision != UNKNOWN_REVISION;
        if is_comparable && revision != replay.revision() {
            return Err(Mismatch::Revision { index: through, on_member: revision, on_replay: replay.revision() }.into());
        }
        self.reached = self.reached.max(through);
        Ok(true)
    }

    /// Checks that a block continues the entries in the store: it leaves no gap, and agrees where it overlaps them.
    fn check_continues(&mut self, block: &Block) -> Result<(), Mismatch> {
        if let Some(seam) = &mut self.seam
            && !seam.accepts(block)
        {
            return Err(Mismatch::OtherRaftLog);
        }
        if block.after > self.reached {
            return Err(Mismatch::Gap { reached: self.reached, after: block.after });
        }

        if let Some(last_change @ (last_index, _)) = &self.last_change {
            let covers_last_change = block.after < *last_index && *last_index <= block.through;
            if covers_last_change && !block.entries.contains(last_change) {
                return Err(Mismatch::OtherEntry(*last_index));
            }
        }
        Ok(())
    }

    /// Compares the store's hash with the member's, if both are at the same revision and compacted revision. Then sets
    /// `member_hash` to `None`, so that the store is hashed only once.
    fn compare_hash(member_hash: &mut Option<MemberHash>, replay: &mut Replay) -> Result<(), ReplayError> {
        let Some(expected) = *member_hash else { return Ok(()) };
        if expected.revision != replay.revision() || expected.compacted != replay.compacted() {
            return Ok(());
        }
        *member_hash = None;

        let restored = replay.hash().map_err(ReplayError::Unhashed)?;
        if restored.hash != expected.hash {
            return Err(Mismatch::Hash(expected.revision).into());
        }
        replay.verified_revision = expected.revision;
        Ok(())
    }

    /// Fails if a revision was requested, and the finished replay has left the store at another one.
    fn check_end(&self, replay: &Replay) -> Result<(), RestoreError> {
        let RestorePoint::Revision(wanted) = self.point else { return Ok(()) };
        let reached = replay.revision();
        if reached == wanted {
            return Ok(());
        }

        Err(RestoreError::Backups(format!(
            "the backups lead to revision {reached}, not to the requested revision {wanted}"
        )))
    }
}
