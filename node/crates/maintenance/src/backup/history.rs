//! Point-in-time restore: finds the backups in a target, checks them, and replays a chain up to a restore point.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::path::Path;

use kuorum_base::progress::Progress;
use kuorum_base::{files, warn};
use kuorum_config::RestoreMoment;
use kuorum_state::policy::backup::{Existing, chain};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::block::{Block, UNKNOWN_REVISION};
use super::directory::Directory;
use super::increment::{Increment, Witness};
use super::inventory::{Inventory, Item};
use super::name::{Kind, Name};
use super::origin;
use super::sealed::PlaintextDownload;
use super::stream::{Sink, Source};
use super::taking::Failure;
use super::target::{Download, Meta, Object, Target, TargetError};
use crate::encryption::{Keys, Plaintext};
use crate::snapshot::{Incoming, Replay, Unfit};

/// The point in a store's history to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// The end of the newest backup.
    Newest,
    Revision(Revision),
    /// Unix time in milliseconds.
    Time(u64),
}

/// A restore point, and the cluster that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    pub moment: Moment,
    /// A cluster id or a history id. With `None`, the backups must leave no doubt.
    pub cluster: Option<u64>,
}

impl From<RestoreMoment> for Moment {
    fn from(moment: RestoreMoment) -> Moment {
        match moment {
            RestoreMoment::Newest => Moment::Newest,
            RestoreMoment::Revision(revision) => Moment::Revision(Revision(revision)),
            RestoreMoment::Time(at_ms) => Moment::Time(at_ms),
        }
    }
}

/// The complete backups in a target's listing, sorted by id. `cluster` selects one cluster or one history.
pub(crate) fn existing(objects: &[Object], cluster: Option<u64>) -> Vec<Existing> {
    let proven: BTreeSet<&str> = proofs(objects).map(|(_, base)| base).collect();
    let backup = |object: &Object| {
        let meta = &object.meta;
        let name = Name::parse(&meta.id)?;
        let is_backup = match name.kind {
            Kind::Full => meta.base.is_none(),
            Kind::Increment => meta.base.is_some(),
            Kind::Proof => false,
        };
        is_backup.then(|| Existing {
            id: meta.id.clone(),
            base: meta.base.clone(),
            revision: name.revision.0,
            index: meta.raft_index,
            history: 0,
            taken_ms: name.taken_ms,
            bytes: object.bytes,
            is_verified: proven.contains(meta.id.as_str()),
        })
    };
    let mut whole: Vec<&Object> = objects.iter().filter(|object| object.is_complete).collect();
    whole.sort_by_key(|object| &object.meta.id);
    let (mut all, metas): (Vec<Existing>, Vec<&Meta>) =
        whole.into_iter().filter_map(|object| Some((backup(object)?, &object.meta))).unzip();
    origin::assign(&mut all, &metas);
    let is_named =
        |(backup, meta): &(Existing, &Meta)| cluster.is_none_or(|id| id == meta.cluster || id == backup.history);
    let mut existing: Vec<Existing> = all.into_iter().zip(metas).filter(is_named).map(|(backup, _)| backup).collect();
    // Verifying a backup restores its whole chain, so its bases count as verified.
    let mut verified: BTreeSet<String> = BTreeSet::new();
    for backup in existing.iter().rev().filter(|backup| backup.is_verified) {
        if !verified.contains(&backup.id) {
            let chain = chain(&existing, &backup.id).unwrap_or_default();
            verified.extend(chain.into_iter().map(|backup| backup.id.clone()));
        }
    }
    existing.iter_mut().for_each(|backup| backup.is_verified = verified.contains(&backup.id));
    existing
}

/// The verification markers, each as its own id and the id of the verified backup.
pub(super) fn proofs(objects: &[Object]) -> impl Iterator<Item = (&str, &str)> {
    let whole = objects.iter().filter(|object| object.is_complete);
    whole.filter_map(|object| {
        let is_proof = Name::parse(&object.meta.id)?.kind == Kind::Proof;
        Some((object.meta.id.as_str(), object.meta.base.as_deref()?)).filter(|_| is_proof)
    })
}

/// Copies these backups into a directory. Reads no more than the listed size, so that a faulty target can't fill the disk.
pub(super) fn copy(
    target: &mut dyn Target,
    objects: &[Object],
    backups: &[&Existing],
    dir: &Path,
) -> Result<(), Failure> {
    let mut copies = Directory::new(dir);
    let progress = &RefCell::new(Progress::new("downloading", total_bytes(backups.iter().copied())));
    let mut copied_bytes = 0;
    for backup in backups {
        let object = objects.iter().find(|object| object.meta.id == backup.id);
        let Object { meta, bytes, .. } = object.ok_or_else(|| Failure::new(format!("backup {} is gone", backup.id)))?;
        let mut source = Source::new(target.open(&backup.id)?);
        let show = move |bytes| {
            progress.borrow_mut().set(copied_bytes + bytes);
            true
        };
        let mut sink = Sink::new(copies.begin(meta)?, &show);
        let copied = io::copy(&mut source.by_ref().take(*bytes), &mut sink)?;
        if copied != *bytes || source.read(&mut [0])? != 0 {
            sink.abort();
            return Err(Failure::new(format!("backup {} does not have its listed size of {bytes} bytes", backup.id)));
        }
        sink.finish()?;
        copied_bytes += copied;
    }
    Ok(())
}

fn total_bytes<'a>(backups: impl IntoIterator<Item = &'a Existing>) -> u64 {
    backups.into_iter().map(|backup| backup.bytes).fold(0, u64::saturating_add)
}

/// The inventory of a plugin's listing. An incomplete backup counts as unfinished, unless others build on it.
pub fn listed(objects: &[Object], cluster: Option<u64>) -> Inventory {
    Inventory::new(objects, cluster, &|_| false)
}

/// Downloads the backups needed for a restore point into a directory. Returns their ids. The error is a message for the user.
pub fn fetch(target: &mut dyn Target, wanted: Wanted, dir: &Path) -> Result<Vec<String>, String> {
    let objects = target.list().map_err(|error| error.to_string())?;
    let inventory = listed(&objects, wanted.cluster);
    let route = route_to(&inventory, wanted)?;
    copy(target, &objects, &route, dir).map_err(|failure| failure.to_string())?;
    Ok(route.iter().map(|backup| backup.id.clone()).collect())
}

/// The backups in a directory. `cluster` leaves out those of other clusters.
pub fn inventory(dir: &Path, cluster: Option<u64>) -> Result<Inventory, TargetError> {
    let mut directory = Directory::new(dir);
    let mut objects = directory.list()?;
    let ids = objects.iter().filter(|object| !object.is_complete).map(|object| object.meta.id.clone());
    let damaged: BTreeSet<String> = ids.filter(|id| directory.was_whole(id)).collect();
    if !damaged.is_empty() {
        // A member may have finished one of them since the first listing.
        objects = directory.list()?;
    }
    Ok(Inventory::new(&objects, cluster, &|id| damaged.contains(id)))
}

/// Opens the backups in a directory for a restore to the wanted point.
///
/// # Errors
/// Says which backup is unusable, or which restore points exist.
pub fn open(dir: &Path, wanted: Wanted, keys: Keys) -> Result<Incoming, Unfit> {
    let inventory = inventory(dir, wanted.cluster).map_err(unreadable)?;
    let route = route_to(&inventory, wanted).map_err(Unfit::Backups)?;
    let last = route[route.len() - 1];
    let is_partial = wanted.moment == Moment::Revision(Revision(last.revision)) && inventory.goes_on_behind(last);
    open_route(Directory::new(dir), &route, (wanted.moment, is_partial), keys).map_err(|error| {
        match error.is_damage() {
            true => Unfit::Backups(format!("backup {}: {error}; {}", route[0].id, inventory.before(route[0]))),
            false => error,
        }
    })
}

/// The chain to restore. Warns if it picks one of several clusters. The error is a message for the user.
fn route_to(inventory: &Inventory, wanted: Wanted) -> Result<Vec<&Existing>, String> {
    if let Some(cluster) = wanted.cluster.filter(|_| inventory.items.is_empty()) {
        return Err(format!("no backup is of cluster {cluster:x}: `kuorum backup list` shows the clusters"));
    }
    let (route, mut names) = (inventory.route(wanted.moment)?, inventory.names());
    if let Some(chosen) = names.remove(&route[0].history).filter(|_| !names.is_empty()) {
        warn!(
            "there are backups of several clusters; name another one by --cluster if this is not the one that you mean",
            restored = format!("{chosen:x}"),
            others = names.values().map(|name| format!("{name:x}")).collect::<Vec<_>>().join(" ")
        );
    }
    Ok(route)
}

/// Opens the backups in a directory for a restore to the end of backup `id`.
///
/// # Errors
/// When that backup or one of its bases is unusable.
pub fn open_one(dir: &Path, id: &str, keys: Keys) -> Result<Incoming, Unfit> {
    let directory = Directory::new(dir);
    let existing = with_bases(&directory, id).map_err(unreadable)?;
    let route = chain(&existing, id).ok_or_else(|| Unfit::Backups(format!("a part of backup {id} is missing")))?;
    open_route(directory, &route, (Moment::Newest, false), keys)
}

/// A backup and all its bases. Avoids listing the directory, which may hold very many backups.
fn with_bases(directory: &Directory, id: &str) -> Result<Vec<Existing>, TargetError> {
    let (mut objects, mut next) = (Vec::new(), Some(id.to_owned()));
    while let Some(id) = next {
        let Some(object) = directory.object(&id)? else { break };
        next = object.meta.base.clone().filter(|base| *base < id);
        objects.push(object);
    }
    Ok(existing(&objects, None))
}

fn unreadable(error: impl ToString) -> Unfit {
    Unfit::Backups(error.to_string())
}

/// `is_partial` is true if the chain ends at the wanted revision although the history continues.
fn open_route(
    directory: Directory,
    route: &[&Existing],
    (moment, is_partial): (Moment, bool),
    keys: Keys,
) -> Result<Incoming, Unfit> {
    let incoming = Incoming::open(&directory.file(&route[0].id).map_err(unreadable)?, false, &keys)?;
    let mut way = Way { moment, reached: incoming.index()?, last: None };
    let route: Vec<Existing> = route.iter().copied().cloned().collect();
    let follow = move |replay: &mut Replay| {
        (replay.at_ms, replay.is_partial) = (Some(route[0].taken_ms), is_partial);
        let mut progress = Progress::new("replaying incremental backups", total_bytes(&route[1..]));
        for (base, backup) in route.iter().zip(&route[1..]) {
            let wrong = |wrong| Unfit::Increment { id: backup.id.clone(), wrong };
            match way.follow(backup, &|| opened(&directory, &backup.id, &keys), replay) {
                Ok(true) => replay.at_ms = Some(backup.taken_ms),
                Ok(false) => break,
                // The earlier backups reach the revision. Corruption in a later one must not prevent the restore.
                Err(Stop::Unreadable(_)) if moment == Moment::Revision(Revision(base.revision)) => {
                    replay.is_partial = true;
                    break;
                }
                Err(Stop::Unreadable(error)) => {
                    return Err(wrong(format!("{error}; the nearest revision before it is {}", base.revision)));
                }
                Err(Stop::Wrong(text)) => return Err(wrong(text)),
                Err(Stop::Storage(error)) => return Err(error.into()),
            }
            progress.add(backup.bytes);
        }
        way.check_end(replay)
    };
    Ok(incoming.followed_by(Box::new(follow)))
}

/// Reads all backups in a directory and verifies their checksums. Returns them, and a message for each corrupt or missing one.
///
/// # Errors
/// When the directory can't be read.
pub fn check(dir: &Path, keys: &Keys) -> Result<(Inventory, Vec<String>), Unfit> {
    let (directory, inventory) = (Directory::new(dir), inventory(dir, None).map_err(unreadable)?);
    let fault = |Item { backup, fault, .. }: &Item| match fault {
        Some(fault) => Some(format!("backup {fault}")),
        None => Some(format!("backup {}: {}", backup.id, check_one(&directory, backup, keys).err()?)),
    };
    let faults = inventory.items.iter().filter_map(fault).collect();
    Ok((inventory, faults))
}

fn check_one(directory: &Directory, backup: &Existing, keys: &Keys) -> Result<(), Unfit> {
    if backup.base.is_none() {
        return Incoming::open(&directory.file(&backup.id).map_err(unreadable)?, false, keys).map(drop);
    }
    let mut increment =
        Increment::open(opened(directory, &backup.id, keys).map_err(unreadable)?).map_err(unreadable)?;
    while increment.next_block().map_err(unreadable)?.is_some() {}
    Ok(())
}

/// Opens a complete backup, decrypting it if needed.
fn opened(directory: &Directory, id: &str, keys: &Keys) -> io::Result<Box<dyn Download>> {
    let file = files::named::open(&directory.file(id).map_err(io::Error::other)?)?;
    Ok(Box::new(PlaintextDownload { plaintext: Plaintext::open(file, keys)?, offset: 0 }))
}

/// The progress of a restore through a chain.
struct Way {
    moment: Moment,
    /// The last entry that is in the store.
    reached: Index,
    /// The last entry before the wanted time, once it is known.
    last: Option<Index>,
}

/// The reason why an increment was not replayed.
enum Stop {
    /// The file is corrupt, or can't be opened.
    Unreadable(io::Error),
    /// The increment does not match the state before it.
    Wrong(String),
    /// The new store failed.
    Storage(StorageError),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Stop {
        Stop::Unreadable(error)
    }
}

impl From<StorageError> for Stop {
    fn from(error: StorageError) -> Stop {
        Stop::Storage(error)
    }
}

impl Way {
    /// Replays an increment up to the restore point. Returns true if it replayed all entries.
    fn follow(
        &mut self,
        backup: &Existing,
        open: &dyn Fn() -> io::Result<Box<dyn Download>>,
        replay: &mut Replay,
    ) -> Result<bool, Stop> {
        if let Moment::Time(at_ms) = self.moment
            && at_ms < backup.taken_ms
        {
            self.last = Some(last_until(Increment::open(open()?)?, at_ms, backup.taken_ms)?);
        }
        let mut increment = Increment::open(open()?)?;
        let mut witness = increment.head.witness;
        Way::compare(&mut witness, replay)?;
        while self.last.is_none_or(|last| self.reached < last) {
            let Some(block) = increment.next_block()? else { return Ok(true) };
            if !self.carry_out(block, &mut witness, replay)? {
                break;
            }
        }
        Ok(false)
    }

    /// Replays a block, stopping before the first write past the wanted revision. Returns true if it replayed all entries.
    fn carry_out(&mut self, block: Block, witness: &mut Option<Witness>, replay: &mut Replay) -> Result<bool, Stop> {
        let Block { after, through, revision, at_ms, entries } = block;
        if after > self.reached {
            let reached = self.reached;
            return Err(Stop::Wrong(format!("it starts after entry {after}, but its base ends with entry {reached}")));
        }
        for (index, data) in entries.into_iter().filter(|(index, _)| *index > self.reached) {
            if self.moment == Moment::Revision(replay.revision()) && replay.would_write(&data)? {
                return Ok(false);
            }
            if !replay.apply(index, data)? {
                return Err(Stop::Wrong(format!("entry {index} was applied by the member, but is refused on replay")));
            }
            replay.at_ms = Some(at_ms);
            Way::compare(witness, replay)?;
        }
        if through >= self.reached && revision != UNKNOWN_REVISION && revision != replay.revision() {
            let here = replay.revision();
            return Err(Stop::Wrong(format!("entry {through} led to revision {revision}, but to {here} on replay")));
        }
        self.reached = self.reached.max(through);
        Ok(true)
    }

    /// Compares the store's hash with the member's, if both are at the same revision and compacted revision.
    fn compare(witness: &mut Option<Witness>, replay: &mut Replay) -> Result<(), Stop> {
        let here = (replay.revision(), replay.compacted());
        let Some(seen) = witness.take_if(|seen| (seen.revision, seen.compacted) == here) else { return Ok(()) };
        let hash = replay.hash().map_err(|error| Stop::Wrong(error.to_string()))?;
        if hash.hash != seen.hash {
            return Err(Stop::Wrong(format!("at revision {} the member had a different hash", seen.revision)));
        }
        replay.proven = seen.revision;
        Ok(())
    }

    fn check_end(&self, replay: &Replay) -> Result<(), Unfit> {
        match self.moment {
            Moment::Revision(revision) if replay.revision() != revision => {
                Err(Unfit::Backups(format!("the backups lead to revision {}, not to {revision}", replay.revision())))
            }
            _ => Ok(()),
        }
    }
}

/// Finds the last entry of an increment that was applied by `at_ms`. A block dated later than its increment was applied while
/// the clock was ahead, so it takes the time of the next block.
fn last_until(mut increment: Increment<'_>, at_ms: u64, taken_ms: u64) -> io::Result<Index> {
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
    use super::super::target::Upload;
    use super::*;

    pub(in crate::backup) fn object(id: &str, base: Option<&str>) -> Object {
        let meta = Meta {
            id: id.to_owned(),
            base: base.map(str::to_owned),
            revision: 0,
            raft_index: 0,
            cluster: 7,
            size_hint_bytes: 0,
            format: String::new(),
        };
        Object { meta, bytes: 1, is_complete: true }
    }

    pub(in crate::backup) fn name(minute: u64, revision: i64, kind: Kind) -> String {
        Name { taken_ms: minute * 60_000, revision: Revision(revision), kind }.to_string()
    }

    #[test]
    fn what_a_verified_backup_goes_on_from_is_verified_too() {
        let full = [name(10, 100, Kind::Full), name(30, 300, Kind::Full)];
        let increment = [name(20, 200, Kind::Increment), name(31, 310, Kind::Increment)];
        let objects = [
            object("notes", None),
            object(&full[0], None),
            object(&increment[0], Some(&full[0])),
            object(&full[1], None),
            object(&increment[1], Some(&increment[0])),
            object(&name(40, 200, Kind::Proof), Some(&increment[0])),
        ];
        let backups = existing(&objects, Some(7));
        assert_eq!(backups.iter().map(|backup| backup.is_verified).collect::<Vec<_>>(), [true, true, false, false]);
        assert_eq!(existing(&objects, Some(8)), []);
    }

    #[test]
    fn a_backup_is_found_without_a_look_at_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = Directory::new(dir.path());
        let ids = [name(10, 100, Kind::Full), name(20, 200, Kind::Increment), name(30, 300, Kind::Full)];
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

    /// A target that returns these bytes, whatever its listing says.
    struct Liar(&'static [u8]);

    impl Target for Liar {
        fn begin(&mut self, _: &Meta) -> Result<Box<dyn Upload + '_>, TargetError> {
            unreachable!("nothing is written there")
        }

        fn list(&mut self) -> Result<Vec<Object>, TargetError> {
            unreachable!("the list is known")
        }

        fn open(&mut self, _: &str) -> Result<Box<dyn Download + '_>, TargetError> {
            Ok(Box::new(self.0))
        }

        fn remove(&mut self, _: &str) -> Result<(), TargetError> {
            unreachable!("nothing is removed")
        }
    }

    #[test]
    fn no_more_is_copied_than_the_list_names() {
        let id = name(10, 100, Kind::Full);
        let objects = [object(&id, None)];
        let existing = existing(&objects, None);
        for (bytes, is_fine) in [(&b""[..], false), (b"1", true), (b"12", false), (&[7; 1 << 20], false)] {
            let dir = tempfile::tempdir().unwrap();
            let copied = copy(&mut Liar(bytes), &objects, &[&existing[0]], dir.path());
            assert_eq!(copied.is_ok(), is_fine, "{} bytes: {copied:?}", bytes.len());
            assert_eq!(Directory::new(dir.path()).list().unwrap().len(), usize::from(is_fine));
        }
    }
}
