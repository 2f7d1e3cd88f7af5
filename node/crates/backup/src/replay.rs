//! Reads the files of a route, and replays its increments and pieces onto the full backup.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use bytes::Bytes;
use kuorum_base::files;
use kuorum_base::machine::Machine;
use kuorum_base::parallel::{Next, Threads, Weighed};
use kuorum_base::progress::Progress;
use kuorum_snapshot::encryption::{DecryptionKeys, Plaintext};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_snapshot::{Replay, RestoreError, RestoreSource};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use crate::block::{Block, UNKNOWN_REVISION};
use crate::decision::reading::{RestorePoint, Route, Seam, TimeCut};
use crate::directory::DirectoryTarget;
use crate::encrypted::PlaintextReader;
use crate::history::listing::total_bytes;
use crate::increment::{IncrementReader, MemberHash};

/// The most files that are held open, and the part of the process's limit that they may take.
const HELD_FILES_MAX: u64 = 2_048;
const HELD_FILES_DIVISOR: u64 = 2;
/// The bytes of an increment that one system call reads.
const READ_BYTES: usize = 1 << 20;

/// The moment at which the SHA-256 of a full backup is verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashTiming {
    /// A route can then avoid a corrupt backup.
    First,
    /// This takes less time, but a corrupt backup fails the restore.
    BesideImport,
}

/// The backups in a directory, with the keys that open them.
pub(crate) struct BackupFiles {
    pub(crate) directory: DirectoryTarget,
    pub(crate) keys: DecryptionKeys,
    pub(crate) hash_timing: HashTiming,
    /// These stay readable if a running member or a copy removes them.
    held: BTreeMap<String, File>,
}

impl BackupFiles {
    pub(crate) fn new(directory: DirectoryTarget, keys: DecryptionKeys) -> Self {
        Self { directory, keys, hash_timing: HashTiming::First, held: BTreeMap::new() }
    }

    /// Opens the last objects of a route now, since pieces are the first to be removed. The check reports an error.
    pub(crate) fn hold(&mut self, route: &[ExistingBackup]) {
        let room =
            Machine::measure().open_files.map_or(HELD_FILES_MAX, |max| HELD_FILES_MAX.min(max / HELD_FILES_DIVISOR));
        for backup in route.iter().skip(1).rev() {
            if (self.held.len() as u64) < room && !self.held.contains_key(&backup.id) {
                let file = self.open_file(&backup.id).ok();
                self.held.extend(file.map(|file| (backup.id.clone(), file)));
            }
        }
    }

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

    /// Reads an increment or a piece, and verifies its checksums.
    pub(crate) fn check_increment(&self, id: &str) -> io::Result<()> {
        let mut increment = self.open_increment(id)?;
        while increment.next_block()?.is_some() {}
        Ok(())
    }

    fn open_file(&self, id: &str) -> io::Result<File> {
        match self.held.get(id) {
            Some(file) => file.try_clone(),
            None => files::named::open(&self.directory.file(id).map_err(io::Error::other)?),
        }
    }

    fn open_increment(&self, id: &str) -> io::Result<IncrementReader<'static>> {
        let plaintext = Plaintext::open(self.open_file(id)?, &self.keys)?;
        let reader = io::BufReader::with_capacity(READ_BYTES, PlaintextReader { plaintext, offset: 0 });
        IncrementReader::open(Box::new(reader))
    }

    /// Lets the rest of a route follow its full backup.
    pub(crate) fn replay(
        self,
        full: RestoreSource,
        route: Route,
        point: RestorePoint,
    ) -> Result<RestoreSource, RestoreError> {
        let Route { chain, passed_over, is_partial, time_cut, seam } = route;
        let time_cut = time_cut.map(|cut| self.find_last_entry(&chain, cut)).transpose()?;
        let mut cursor = ChainReplay { point, reached: full.index()?, time_cut, seam, last: None, last_change: None };
        let follow = move |replay: &mut Replay| {
            replay.at_ms = Some(chain[0].taken_ms);
            replay.is_partial = is_partial;
            replay.passed_over = passed_over;
            let start = || {
                let mut reader = ChainReader { files: &self, left: chain[1..].iter(), open: None };
                move || reader.next()
            };
            let threads = Threads::of_cores();
            threads.read_ahead_with("restore-read", start, |next| cursor.replay_chain(&chain, next, replay))?;
            cursor.check_end(replay)
        };
        Ok(full.followed_by(Box::new(follow)))
    }

    fn find_last_entry(&self, chain: &[ExistingBackup], mut cut: TimeCut) -> Result<TimeCut, RestoreError> {
        for backup in &chain[cut.whole..] {
            let unreadable =
                |error: io::Error| RestoreError::Increment { id: backup.id.clone(), fault: Fault::of_read(&error) };
            let mut increment = self.open_increment(&backup.id).map_err(unreadable)?;
            while let Some(block) = increment.next_block().map_err(unreadable)? {
                cut.add_block(block.through.get(), block.at_ms);
            }
        }
        Ok(cut)
    }
}

/// Reads, decrypts and checks the increments of a chain, ahead of their replay.
struct ChainReader<'a> {
    files: &'a BackupFiles,
    left: std::slice::Iter<'a, ExistingBackup>,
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
        block.entries.iter().map(|entry| size_of_val(entry) + entry.1.len()).sum()
    }
}

impl ChainReader<'_> {
    fn next(&mut self) -> io::Result<Option<IncrementPart>> {
        if let Some(increment) = &mut self.open {
            let block = increment.next_block()?;
            self.open.take_if(|_| block.is_none());
            return Ok(Some(block.map_or(IncrementPart::End, IncrementPart::Block)));
        }
        let Some(backup) = self.left.next() else { return Ok(None) };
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
    last: Option<Index>,
    /// The last entry that was replayed. The next piece may have it too, and must agree.
    last_change: Option<(Index, Bytes)>,
}

/// The reason why an increment was not replayed.
enum ReplayError {
    /// The file is corrupt, or can't be opened.
    Unreadable(io::Error),
    /// The increment does not match the state before it.
    Mismatch(String),
    /// The hash of the new store could not be computed.
    Unhashed(String),
    /// The new store failed.
    Storage(StorageError),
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
    /// Replays the increments of a chain up to the restore point. `next` returns their parts.
    fn replay_chain(
        &mut self,
        chain: &[ExistingBackup],
        next: &mut Next<'_, IncrementPart, io::Error>,
        replay: &mut Replay,
    ) -> Result<(), RestoreError> {
        let mut progress = Progress::new("replaying incremental backups", total_bytes(&chain[1..]));
        for (count, (base, backup)) in (1..).zip(chain.iter().zip(&chain[1..])) {
            self.last = self.time_cut.filter(|cut| count >= cut.whole).map(|cut| Index::new(cut.last_index));
            let unusable = |kind, text| RestoreError::Increment { id: backup.id.clone(), fault: Fault { kind, text } };
            match self.replay_increment(next, replay) {
                Ok(true) => replay.at_ms = Some(backup.taken_ms),
                Ok(false) => break,
                Err(ReplayError::Unreadable(error)) => {
                    let text = format!("{error}; the nearest revision before it is {}", base.revision);
                    return Err(unusable(FaultKind::of_read(&error), text));
                }
                Err(ReplayError::Mismatch(text)) => return Err(unusable(FaultKind::Corrupt, text)),
                Err(ReplayError::Unhashed(text)) => return Err(unusable(FaultKind::CouldNotCheck, text)),
                Err(ReplayError::Storage(error)) => return Err(error.into()),
            }
            progress.add(backup.bytes);
        }
        Ok(())
    }

    /// Replays an increment up to the restore point. Returns true if it replayed all entries.
    fn replay_increment(
        &mut self,
        next: &mut Next<'_, IncrementPart, io::Error>,
        replay: &mut Replay,
    ) -> Result<bool, ReplayError> {
        let Some(IncrementPart::Begin { mut member_hash }) = next()? else {
            unreachable!("the increment before was read to its end")
        };
        Self::compare_hash(&mut member_hash, replay)?;
        while self.last.is_none_or(|last| self.reached < last) {
            let block = match next()? {
                Some(IncrementPart::Block(block)) => block,
                Some(IncrementPart::End) => return Ok(true),
                Some(IncrementPart::Begin { .. }) | None => unreachable!("an increment has an end, or an error"),
            };
            if !self.replay_block(block, &mut member_hash, replay)? {
                break;
            }
        }
        Ok(false)
    }

    /// Replays a block, stopping before the first write past the wanted revision. Returns true if it replayed all
    /// entries.
    fn replay_block(
        &mut self,
        block: Block,
        member_hash: &mut Option<MemberHash>,
        replay: &mut Replay,
    ) -> Result<bool, ReplayError> {
        if self.seam.as_mut().is_some_and(|seam| !seam.accepts(&block)) {
            let text = "it differs from the full backup, so a copy of a member has written to this target too; name an \
                        earlier revision";
            return Err(ReplayError::Mismatch(text.to_owned()));
        }
        let Block { after, through, revision, at_ms, entries } = block;
        if after > self.reached {
            let text = format!("it starts after entry {after}, but its base ends with entry {}", self.reached);
            return Err(ReplayError::Mismatch(text));
        }
        if let Some((last, replayed)) = self.last_change.as_ref().filter(|(last, _)| after < *last && *last <= through)
            && !entries.iter().any(|(index, data)| index == last && data == replayed)
        {
            return Err(ReplayError::Mismatch(format!("it differs from its base at entry {last}")));
        }
        for (index, data) in entries.into_iter().filter(|(index, _)| *index > self.reached) {
            // The last entry may be known from a piece, and lie within a block of a member that has caught up.
            let is_late = self.last.is_some_and(|last| index > last);
            let before = replay.revision();
            if is_late || self.point.last_revision().is_some_and(|last| last <= before) && replay.would_write(&data)? {
                return Ok(false);
            }
            self.last_change = Some((index, data.clone()));
            if !replay.apply(index, data)? {
                let text = format!("entry {index} was applied by the member, but is refused on replay");
                return Err(ReplayError::Mismatch(text));
            }
            replay.set_time(before, at_ms)?;
            Self::compare_hash(member_hash, replay)?;
        }
        if through >= self.reached && revision != UNKNOWN_REVISION && revision != replay.revision() {
            let text = format!("entry {through} led to revision {revision}, but to {} on replay", replay.revision());
            return Err(ReplayError::Mismatch(text));
        }
        self.reached = self.reached.max(through);
        Ok(true)
    }

    /// Compares the store's hash with the member's, if both are at the same revision and compacted revision.
    fn compare_hash(member_hash: &mut Option<MemberHash>, replay: &mut Replay) -> Result<(), ReplayError> {
        let position = (replay.revision(), replay.compacted());
        let Some(expected) = member_hash.take_if(|expected| (expected.revision, expected.compacted) == position) else {
            return Ok(());
        };
        let hash = replay.hash().map_err(|error| ReplayError::Unhashed(error.to_string()))?;
        if hash.hash != expected.hash {
            let text = format!("at revision {} the member had a different hash", expected.revision);
            return Err(ReplayError::Mismatch(text));
        }
        replay.verified_revision = expected.revision;
        Ok(())
    }

    fn check_end(&self, replay: &Replay) -> Result<(), RestoreError> {
        match self.point {
            RestorePoint::Revision(revision) if replay.revision() != revision => Err(RestoreError::Backups(format!(
                "the backups lead to revision {}, not to {revision}",
                replay.revision()
            ))),
            _ => Ok(()),
        }
    }
}
