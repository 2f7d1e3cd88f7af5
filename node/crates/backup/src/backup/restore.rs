//! Point-in-time restore: finds the backups in a target, checks them, and replays a chain up to a restore point.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::parallel::{Next, Threads, Weighed};
use kuorum_base::progress::Progress;
use kuorum_base::{files, warn};
use kuorum_config::RestoreMoment;
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::{ExistingBackup, chain};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::block::{Block, UNKNOWN_REVISION};
use super::directory::DirectoryTarget;
use super::encrypted::PlaintextDownload;
use super::history::origin;
use super::increment::{IncrementReader, MemberHash};
use super::inventory::{Inventory, InventoryItem};
use super::tail::pieces::PieceId;
use super::target::{Download, ListedObject, ObjectMeta, Target, TargetError};
use crate::encryption::{self, DecryptionKeys, Plaintext};
use crate::snapshot::{Replay, RestoreError, RestoreSource};

/// The point in a store's history to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestorePoint {
    /// The end of the newest backup.
    Newest,
    Revision(Revision),
    /// Unix time in milliseconds.
    Time(u64),
}

/// A restore point, and the cluster that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct RestoreRequest {
    pub point: RestorePoint,
    /// A cluster id or a branch id. With `None`, the backups must leave no doubt.
    pub cluster: Option<u64>,
}

impl From<RestoreMoment> for RestorePoint {
    fn from(point: RestoreMoment) -> Self {
        match point {
            RestoreMoment::Newest => Self::Newest,
            RestoreMoment::Revision(revision) => Self::Revision(Revision(revision)),
            RestoreMoment::Time(at_ms) => Self::Time(at_ms),
        }
    }
}

/// The complete backups in a target's listing, sorted by id. `cluster` selects one cluster or one branch.
pub(crate) fn complete_backups(objects: &[ListedObject], cluster: Option<u64>) -> Vec<ExistingBackup> {
    let marked: BTreeSet<&str> = markers(objects).map(|(_, base)| base).collect();
    let backup = |object: &ListedObject| {
        let meta = &object.meta;
        let name = BackupId::parse(&meta.id)?;
        let is_backup = match name.kind {
            BackupKind::Full => meta.base.is_none(),
            BackupKind::Increment => meta.base.is_some(),
            BackupKind::Marker => false,
        };
        is_backup.then(|| ExistingBackup {
            id: meta.id.clone(),
            base: meta.base.clone(),
            revision: name.revision.0,
            index: meta.raft_index,
            branch: 0,
            taken_ms: name.taken_ms,
            bytes: object.bytes,
            is_verified: marked.contains(meta.id.as_str()),
        })
    };
    let mut complete: Vec<&ListedObject> = objects.iter().filter(|object| object.is_complete).collect();
    complete.sort_by_key(|object| &object.meta.id);
    let (mut all, metas): (Vec<ExistingBackup>, Vec<&ObjectMeta>) =
        complete.into_iter().filter_map(|object| Some((backup(object)?, &object.meta))).unzip();
    origin::assign(&mut all, &metas);
    let is_named = |(backup, meta): &(ExistingBackup, &ObjectMeta)| {
        cluster.is_none_or(|id| id == meta.cluster || id == backup.branch)
    };
    let mut complete_backups: Vec<ExistingBackup> =
        all.into_iter().zip(metas).filter(is_named).map(|(backup, _)| backup).collect();
    // Verifying a backup restores its whole chain, so its bases count as verified.
    let mut verified: BTreeSet<String> = BTreeSet::new();
    for backup in complete_backups.iter().rev().filter(|backup| backup.is_verified) {
        if !verified.contains(&backup.id) {
            let chain = chain(&complete_backups, &backup.id).unwrap_or_default();
            verified.extend(chain.into_iter().map(|backup| backup.id.clone()));
        }
    }
    complete_backups.iter_mut().for_each(|backup| backup.is_verified = verified.contains(&backup.id));
    complete_backups
}

/// The verification markers, each as its own id and the id of the verified backup.
pub(super) fn markers(objects: &[ListedObject]) -> impl Iterator<Item = (&str, &str)> {
    let complete = objects.iter().filter(|object| object.is_complete);
    complete.filter_map(|object| {
        let is_marker = BackupId::parse(&object.meta.id)?.kind == BackupKind::Marker;
        Some((object.meta.id.as_str(), object.meta.base.as_deref()?)).filter(|_| is_marker)
    })
}

pub(super) fn total_bytes<'a>(backups: impl IntoIterator<Item = &'a ExistingBackup>) -> u64 {
    backups.into_iter().map(|backup| backup.bytes).fold(0, u64::saturating_add)
}

/// The inventory of a plugin's listing. An incomplete backup counts as unfinished, unless others build on it.
pub fn inventory_of(objects: &[ListedObject], cluster: Option<u64>) -> Inventory {
    Inventory::new(objects, cluster, &|_| false)
}

/// The backups in a directory. `cluster` leaves out those of other clusters.
pub fn inventory(dir: &Path, cluster: Option<u64>) -> Result<Inventory, TargetError> {
    let mut directory = DirectoryTarget::for_reading(dir)?;
    let mut objects = directory.list()?;
    if objects.is_empty()
        && let Some(folder) = super::blobs::folder(dir)
    {
        let text = format!("a plugin keeps its backups in a folder, such as {}: name that one", folder.display());
        return Err(TargetError::Permanent(text));
    }
    let ids = objects.iter().filter(|object| !object.is_complete).map(|object| object.meta.id.clone());
    let corrupt: BTreeSet<String> = ids.filter(|id| directory.was_completed(id)).collect();
    if !corrupt.is_empty() {
        // A member may have finished one of them since the first listing.
        objects = directory.list()?;
    }
    Ok(Inventory::new(&objects, cluster, &|id| corrupt.contains(id)))
}

/// Opens the backups in a directory for a restore to the wanted point.
///
/// # Errors
/// Says which backup is unusable, or which restore points exist.
pub fn open(dir: &Path, request: RestoreRequest, keys: DecryptionKeys) -> Result<RestoreSource, RestoreError> {
    let inventory = inventory(dir, request.cluster).map_err(unreadable)?;
    let chain = chain_to(&inventory, request).map_err(RestoreError::Backups)?;
    open_chosen(dir, &inventory, &chain, request.point, keys)
}

/// Like [`open`], for a chain that the caller has chosen from an inventory. `dir` has at least that chain.
///
/// # Errors
/// Says which backup is unusable.
pub fn open_chosen(
    dir: &Path,
    inventory: &Inventory,
    chain: &[&ExistingBackup],
    point: RestorePoint,
    keys: DecryptionKeys,
) -> Result<RestoreSource, RestoreError> {
    let last = chain[chain.len() - 1];
    let is_partial = point == RestorePoint::Revision(Revision(last.revision)) && inventory.continues_after(last);
    let source = open_chain(DirectoryTarget::for_reading(dir).map_err(unreadable)?, chain, point, is_partial, keys);
    source.map_err(|error| match error.is_corruption() {
        true => RestoreError::Backups(format!("backup {}: {error}; {}", chain[0].id, inventory.hint_before(chain[0]))),
        false => error,
    })
}

/// The chain to restore. Warns if it picks one of several clusters. The error is a message for the user.
pub(super) fn chain_to(inventory: &Inventory, request: RestoreRequest) -> Result<Vec<&ExistingBackup>, String> {
    if let Some(cluster) = request.cluster.filter(|_| inventory.items.is_empty()) {
        return Err(format!("no backup is of cluster {cluster:x}: `kuorum backup list` shows the clusters"));
    }
    let chain = inventory.chain_to(request.point)?;
    let mut names = inventory.cluster_names();
    if let Some(chosen) = names.remove(&chain[0].branch).filter(|_| !names.is_empty()) {
        warn!(
            "there are backups of several clusters; name another one by --cluster, or on a member by \
             --restore-cluster, if this is not the one that you mean",
            restored = format!("{chosen:x}"),
            others = names.values().map(|name| format!("{name:x}")).collect::<Vec<_>>().join(" ")
        );
    }
    Ok(chain)
}

/// Opens the backups in a directory for a restore to the end of the backup or piece `id`.
///
/// # Errors
/// When that backup or one of its bases is unusable.
pub fn open_one(dir: &Path, id: &str, keys: DecryptionKeys) -> Result<RestoreSource, RestoreError> {
    let directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let missing = || RestoreError::Backups(format!("a part of backup {id} is missing"));
    if PieceId::parse(id).is_some() {
        // A piece names no base, so only a listing finds its chain.
        let inventory = inventory(dir, None).map_err(unreadable)?;
        let chain = inventory.chain_to_piece(id).ok_or_else(missing)?;
        return open_chain(directory, &chain, RestorePoint::Newest, false, keys);
    }
    let complete_backups = with_bases(&directory, id).map_err(unreadable)?;
    let chain = chain(&complete_backups, id).ok_or_else(missing)?;
    open_chain(directory, &chain, RestorePoint::Newest, false, keys)
}

/// A backup and all its bases. Avoids listing the directory, which may hold very many backups.
fn with_bases(directory: &DirectoryTarget, id: &str) -> Result<Vec<ExistingBackup>, TargetError> {
    let mut objects = Vec::new();
    let mut next = Some(id.to_owned());
    while let Some(id) = next {
        let Some(object) = directory.object(&id)? else { break };
        next = object.meta.base.clone().filter(|base| *base < id);
        objects.push(object);
    }
    Ok(complete_backups(&objects, None))
}

fn unreadable(error: impl ToString) -> RestoreError {
    RestoreError::Backups(error.to_string())
}

/// `is_partial` is true if the chain ends at the wanted revision although the branch continues.
fn open_chain(
    directory: DirectoryTarget,
    chain: &[&ExistingBackup],
    point: RestorePoint,
    is_partial: bool,
    keys: DecryptionKeys,
) -> Result<RestoreSource, RestoreError> {
    let source = RestoreSource::open(&directory.file(&chain[0].id).map_err(unreadable)?, false, &keys)?;
    let mut cursor = ChainReplay { point, reached: source.index()?, last: None, last_change: None };
    let chain: Vec<ExistingBackup> = chain.iter().copied().cloned().collect();
    let follow = move |replay: &mut Replay| {
        replay.at_ms = Some(chain[0].taken_ms);
        replay.is_partial = is_partial;
        let start = || {
            let mut reader =
                ChainReader { directory: &directory, keys: &keys, point, left: chain[1..].iter(), open: None };
            move || reader.next()
        };
        Threads::of_cores().read_ahead_with("restore-read", start, |next| cursor.replay_chain(&chain, next, replay))?;
        cursor.check_end(replay)
    };
    Ok(source.followed_by(Box::new(follow)))
}

/// A backup that [`check`] can't read.
#[derive(PartialEq, Eq, Debug)]
pub struct BackupFault {
    pub text: String,
    /// Whether its key is lacking. The backup may then be sound.
    pub lacks_key: bool,
}

impl BackupFault {
    pub fn new(text: impl ToString) -> Self {
        Self { text: text.to_string(), lacks_key: false }
    }

    fn named(self, noun: &str, id: &str) -> Self {
        Self { text: format!("{noun} {id}: {}", self.text), ..self }
    }
}

/// Reads all backups in a directory and verifies their checksums. Returns them, and a fault for each corrupt or missing
/// one.
///
/// # Errors
/// When the directory can't be read.
pub fn check(dir: &Path, keys: &DecryptionKeys) -> Result<(Inventory, Vec<BackupFault>), RestoreError> {
    let inventory = inventory(dir, None).map_err(unreadable)?;
    let directory = DirectoryTarget::for_reading(dir).map_err(unreadable)?;
    let fault_of =
        |noun, backup: &ExistingBackup| Some(check_one(&directory, backup, keys).err()?.named(noun, &backup.id));
    let fault = |InventoryItem { backup, fault, .. }: &InventoryItem| match fault {
        Some(fault) => Some(BackupFault::new(format!("backup {fault}"))),
        None => fault_of("backup", backup),
    };
    let mut faults: Vec<BackupFault> = inventory.items.iter().filter_map(fault).collect();
    for tail in &inventory.tails {
        faults.extend(tail.pieces.iter().filter_map(|piece| fault_of("piece", piece)));
        faults.extend(tail.hole.map(|_| BackupFault::new(format!("the piece after {} is lost", tail.end().id))));
    }
    Ok((inventory, faults))
}

fn check_one(directory: &DirectoryTarget, backup: &ExistingBackup, keys: &DecryptionKeys) -> Result<(), BackupFault> {
    if backup.base.is_none() {
        let file = directory.file(&backup.id).map_err(BackupFault::new)?;
        return RestoreSource::open(&file, false, keys).map(drop).map_err(|error| BackupFault {
            text: error.to_string(),
            lacks_key: matches!(&error, RestoreError::Open(cause) if encryption::lacks_key(cause)),
        });
    }
    let download = open_download(directory, &backup.id, keys)
        .map_err(|error| BackupFault { text: error.to_string(), lacks_key: encryption::lacks_key(&error) })?;
    let mut increment = IncrementReader::open(download).map_err(BackupFault::new)?;
    while increment.next_block().map_err(BackupFault::new)?.is_some() {}
    Ok(())
}

/// Opens a complete backup, decrypting it if needed.
fn open_download(directory: &DirectoryTarget, id: &str, keys: &DecryptionKeys) -> io::Result<Box<dyn Download>> {
    let file = files::named::open(&directory.file(id).map_err(io::Error::other)?)?;
    Ok(Box::new(PlaintextDownload { plaintext: Plaintext::open(file, keys)?, offset: 0 }))
}

/// Reads, decrypts and checks the increments of a chain, ahead of their replay.
struct ChainReader<'a> {
    directory: &'a DirectoryTarget,
    keys: &'a DecryptionKeys,
    point: RestorePoint,
    left: std::slice::Iter<'a, ExistingBackup>,
    open: Option<IncrementReader<'static>>,
}

/// The parts of an increment, in their order.
enum IncrementPart {
    Begin {
        member_hash: Option<MemberHash>,
        /// The last entry before the wanted time, if the increment was taken after that time.
        last: Option<Index>,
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
        let open = || IncrementReader::open(open_download(self.directory, &backup.id, self.keys)?);
        let last = match self.point {
            RestorePoint::Time(at_ms) if at_ms < backup.taken_ms => Some(last_until(open()?, at_ms, backup.taken_ms)?),
            RestorePoint::Time(_) | RestorePoint::Revision(_) | RestorePoint::Newest => None,
        };
        let increment = open()?;
        let member_hash = increment.header.member_hash;
        self.open = Some(increment);
        Ok(Some(IncrementPart::Begin { member_hash, last }))
    }
}

/// The progress of a restore through a chain.
struct ChainReplay {
    point: RestorePoint,
    /// The last entry that is in the store.
    reached: Index,
    /// The last entry before the wanted time, once it is known.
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
        for (base, backup) in chain.iter().zip(&chain[1..]) {
            let reason = |reason| RestoreError::Increment { id: backup.id.clone(), reason };
            match self.replay_increment(next, replay) {
                Ok(true) => replay.at_ms = Some(backup.taken_ms),
                Ok(false) => break,
                // The earlier backups reach the revision. Corruption in a later one must not prevent the restore.
                Err(ReplayError::Unreadable(_)) if self.point == RestorePoint::Revision(Revision(base.revision)) => {
                    replay.is_partial = true;
                    break;
                }
                Err(ReplayError::Unreadable(error)) => {
                    return Err(reason(format!("{error}; the nearest revision before it is {}", base.revision)));
                }
                Err(ReplayError::Mismatch(text)) => return Err(reason(text)),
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
        let Some(IncrementPart::Begin { mut member_hash, last }) = next()? else {
            unreachable!("the increment before was read to its end")
        };
        self.last = last.or(self.last);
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
            if self.point == RestorePoint::Revision(replay.revision()) && replay.would_write(&data)? {
                return Ok(false);
            }
            self.last_change = Some((index, data.clone()));
            if !replay.apply(index, data)? {
                let text = format!("entry {index} was applied by the member, but is refused on replay");
                return Err(ReplayError::Mismatch(text));
            }
            replay.at_ms = Some(at_ms);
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
        let hash = replay.hash().map_err(|error| ReplayError::Mismatch(error.to_string()))?;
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

/// Finds the last entry of an increment that was applied by `at_ms`. A block dated later than its increment was applied
/// while the clock was ahead, so it takes the time of the next block.
fn last_until(mut increment: IncrementReader<'_>, at_ms: u64, taken_ms: u64) -> io::Result<Index> {
    let mut last = Index::new(0);
    while let Some(block) = increment.next_block()? {
        if block.at_ms <= at_ms {
            last = block.through;
        } else if block.at_ms <= taken_ms {
            break;
        }
    }
    Ok(last)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::backup) fn object(id: &str, base: Option<&str>) -> ListedObject {
        let meta = ObjectMeta {
            id: id.to_owned(),
            base: base.map(str::to_owned),
            revision: 0,
            raft_index: 0,
            cluster: 7,
            size_hint_bytes: 0,
            format: String::new(),
        };
        ListedObject { meta, bytes: 1, is_complete: true }
    }

    pub(in crate::backup) fn name(minute: u64, revision: i64, kind: BackupKind) -> String {
        BackupId { taken_ms: minute * 60_000, revision: Revision(revision), kind }.to_string()
    }

    #[test]
    fn the_bases_of_a_verified_backup_are_verified_too() {
        let full = [name(10, 100, BackupKind::Full), name(30, 300, BackupKind::Full)];
        let increment = [name(20, 200, BackupKind::Increment), name(31, 310, BackupKind::Increment)];
        let objects = [
            object("notes", None),
            object(&full[0], None),
            object(&increment[0], Some(&full[0])),
            object(&full[1], None),
            object(&increment[1], Some(&increment[0])),
            object(&name(40, 200, BackupKind::Marker), Some(&increment[0])),
        ];
        let backups = complete_backups(&objects, Some(7));
        assert_eq!(backups.iter().map(|backup| backup.is_verified).collect::<Vec<_>>(), [true, true, false, false]);
        assert_eq!(complete_backups(&objects, Some(8)), []);
    }

    #[test]
    fn a_backup_is_found_without_listing_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = DirectoryTarget::new(dir.path());
        let ids =
            [name(10, 100, BackupKind::Full), name(20, 200, BackupKind::Increment), name(30, 300, BackupKind::Full)];
        for (id, base) in [(&ids[0], None), (&ids[1], Some(ids[0].as_str())), (&ids[2], None)] {
            directory.begin(&object(id, base).meta).unwrap().finish([0; 32]).unwrap();
        }
        // Reading this backup returns an error.
        let data = directory.file(&ids[2]).unwrap();
        std::fs::remove_file(&data).unwrap();
        std::os::unix::fs::symlink(&data, &data).unwrap();
        assert!(directory.list().is_err());
        let found = with_bases(&directory, &ids[1]).unwrap();
        assert_eq!(found.iter().map(|backup| &backup.id).collect::<Vec<_>>(), [&ids[0], &ids[1]]);
    }
}
