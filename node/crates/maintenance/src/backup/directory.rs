//! A plain directory as a backup target.
//!
//! ```text
//! DIR/ID/backup          the bytes
//! DIR/ID/meta.json       the metadata
//! DIR/ID.part/           a backup that was never finished, or one that is being removed
//! ```
//!
//! A backup is renamed into place once all of it is on disk, so a complete backup never lacks a part. If the disk loses a
//! part later, the backup is listed as incomplete. Everything else in the directory is left alone.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use kuorum_base::files::unsynced::Unsynced;
use kuorum_base::files::{self, removal, room};
use serde::{Deserialize, Serialize};

use super::name::Name;
use super::target::{Download, LISTED_MAX, Meta, Object, Stored, Target, TargetError, Upload, check_id};

const DATA: &str = "backup";
const META: &str = "meta.json";
const PART: &str = ".part";
/// The largest `meta.json` that is read. A normal one has a few hundred bytes.
const META_BYTES_MAX: u64 = 16 << 10;

pub(crate) struct Directory {
    path: PathBuf,
}

/// The content of `meta.json`.
#[derive(Serialize, Deserialize)]
struct Facts {
    base: Option<String>,
    revision: i64,
    raft_index: u64,
    cluster: String,
    format: String,
    bytes: u64,
    sha256: String,
    /// The CRC-32C of this JSON with a 0 here.
    crc: u32,
}

impl Facts {
    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings always serialize")
    }

    /// Parses `meta.json`. `None` if it is corrupt.
    fn read(text: &[u8]) -> Option<Facts> {
        let mut facts: Facts = serde_json::from_slice(text).ok()?;
        let crc = std::mem::take(&mut facts.crc);
        (crc32c::crc32c(&facts.to_json()) == crc).then_some(facts)
    }
}

impl Directory {
    /// The directory need not exist until it is used.
    pub(crate) fn new(path: &Path) -> Directory {
        Directory { path: path.to_owned() }
    }

    /// Whether this backup was ever completed. The disk may have lost a part of it since.
    pub(crate) fn was_whole(&self, id: &str) -> bool {
        self.place(id).is_ok_and(|place| place.exists())
    }

    /// The data file of a complete backup.
    pub(crate) fn file(&self, id: &str) -> Result<PathBuf, TargetError> {
        Ok(self.place(id)?.join(DATA))
    }

    fn place(&self, id: &str) -> Result<PathBuf, TargetError> {
        check_id(id)?;
        if id.ends_with(PART) {
            return Err(TargetError::Permanent(format!("{id} names a backup that was never finished")));
        }
        Ok(self.path.join(id))
    }

    fn sync(&self) -> Result<(), TargetError> {
        File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(failed(&self.path))
    }

    /// The newest `max` names in the directory. Names that are no backup ids are dropped first.
    fn names(&self, max: usize) -> Result<BTreeSet<(bool, String)>, TargetError> {
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(&self.path).map_err(failed(&self.path))? {
            let Ok(name) = entry.map_err(failed(&self.path))?.file_name().into_string() else { continue };
            names.insert((Name::parse(name.strip_suffix(PART).unwrap_or(&name)).is_some(), name));
            if names.len() > max {
                names.pop_first();
            }
        }
        Ok(names)
    }

    /// Reads a directory entry by name: a backup's id, with `.part` if it is unfinished. `None` if it is no backup.
    pub(super) fn object(&self, name: &str) -> Result<Option<Object>, TargetError> {
        let (id, is_complete) = name.strip_suffix(PART).map_or((name, true), |id| (id, false));
        if check_id(id).is_err() {
            return Ok(None);
        }
        let dir = self.path.join(name);
        // Other errors must not pass for a missing file, or backups that are only unreachable would be deleted.
        let bytes = match fs::metadata(dir.join(DATA)) {
            Ok(file) => file.len(),
            Err(error) if is_missing(&error) => 0,
            Err(error) => return Err(failed(&dir)(error)),
        };
        let unknown = || Meta {
            id: id.to_owned(),
            base: None,
            revision: 0,
            raft_index: 0,
            cluster: 0,
            size_hint_bytes: bytes,
            format: String::new(),
        };
        if !is_complete {
            return Ok(Some(Object { meta: unknown(), bytes, is_complete }));
        }
        let mut text = Vec::new();
        let file = files::named::open(&dir.join(META));
        match file.and_then(|file| file.take(META_BYTES_MAX).read_to_end(&mut text)) {
            Ok(_) => {}
            // The disk has lost this backup's metadata.
            Err(error) if is_missing(&error) && Name::parse(id).is_some() && dir.is_dir() => {}
            // An unrelated directory, or a backup that is being removed.
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(failed(&dir)(error)),
        }
        let facts = Facts::read(&text).and_then(|facts| Some((u64::from_str_radix(&facts.cluster, 16).ok()?, facts)));
        let Some((cluster, facts)) = facts else {
            return Ok(Some(Object { meta: unknown(), bytes, is_complete: false }));
        };
        let Facts { base, revision, raft_index, format, bytes: written, .. } = facts;
        let meta = Meta { id: id.to_owned(), base, revision, raft_index, cluster, size_hint_bytes: written, format };
        Ok(Some(Object { meta, bytes, is_complete: bytes == written }))
    }
}

impl Target for Directory {
    fn begin(&mut self, meta: &Meta) -> Result<Box<dyn Upload + '_>, TargetError> {
        let place = self.place(&meta.id)?;
        if place.exists() {
            return Err(TargetError::Permanent(format!("{} exists already", place.display())));
        }
        let part = part_of(&place);
        // Other users must not read the files, since they hold all keys and values.
        DirBuilder::new().mode(0o700).create(&part).map_err(failed(&part))?;
        let data = part.join(DATA);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&data).map_err(|error| {
            // An empty directory would block the next attempt.
            fs::remove_dir(&part).ok();
            failed(&data)(error)
        })?;
        Ok(Box::new(Writing {
            directory: self,
            place,
            part,
            file,
            unsynced: Unsynced::default(),
            bytes: 0,
            meta: meta.clone(),
        }))
    }

    fn list(&mut self) -> Result<Vec<Object>, TargetError> {
        let mut objects = Vec::new();
        for (is_known, name) in self.names(LISTED_MAX)? {
            match self.object(&name) {
                // An unrelated entry that this process may not read.
                Err(_) if !is_known => {}
                found => objects.extend(found?),
            }
        }
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        Ok(objects)
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        let data = self.file(id)?;
        let file = files::named::open(&data).map_err(failed(&data))?;
        Ok(Box::new(Reading { file, path: data }))
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        let place = self.place(id)?;
        let part = part_of(&place);
        if place.exists() {
            remove_all(&part)?;
            fs::rename(&place, &part).map_err(failed(&place))?;
            self.sync()?;
        }
        // Unlink the files without truncating them, so that a copy in progress still reads the whole backup.
        removed(&part, fs::remove_dir_all(&part))
    }
}

/// A backup that is being written.
struct Writing<'a> {
    directory: &'a Directory,
    place: PathBuf,
    part: PathBuf,
    file: File,
    unsynced: Unsynced,
    bytes: u64,
    meta: Meta,
}

impl Upload for Writing<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        // If the backup disk is not mounted, these writes go to the store's disk.
        room::check(&self.part, chunk.len() as u64).map_err(failed(&self.part))?;
        self.unsynced.write(chunk, &self.file).map_err(failed(&self.part))?;
        self.bytes += chunk.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<Stored, TargetError> {
        let Writing { directory, place, part, file, bytes, meta, .. } = *self;
        let Meta { base, revision, raft_index, cluster, format, .. } = meta;
        let sha256 = sha256.iter().map(|byte| format!("{byte:02x}")).collect();
        let cluster = format!("{cluster:x}");
        let mut facts = Facts { base, revision, raft_index, cluster, format, bytes, sha256, crc: 0 };
        facts.crc = crc32c::crc32c(&facts.to_json());
        let text = facts.to_json();
        let write_all = || {
            file.sync_all()?;
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(part.join(META))?;
            file.write_all(&text)?;
            file.sync_all()?;
            File::open(&part)?.sync_all()?;
            fs::rename(&part, &place)
        };
        write_all().map_err(failed(&part))?;
        directory.sync()?;
        Ok(Stored { bytes, location: place.display().to_string() })
    }

    fn abort(self: Box<Self>) {
        // Best effort. A leftover is listed as incomplete, and removed later.
        remove_all(&self.part).ok();
    }
}

struct Reading {
    file: File,
    path: PathBuf,
}

impl Download for Reading {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        let mut chunk = vec![0; max];
        let length = self.file.read(&mut chunk).map_err(failed(&self.path))?;
        chunk.truncate(length);
        Ok(chunk)
    }
}

/// Whether there is no such file. A file in place of a directory, or a pipe in place of a file, is not ours and counts as
/// missing.
fn is_missing(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidInput)
}

fn part_of(place: &Path) -> PathBuf {
    let mut part = place.as_os_str().to_owned();
    part.push(PART);
    part.into()
}

/// Removes an unfinished backup.
fn remove_all(part: &Path) -> Result<(), TargetError> {
    removed(part, removal::remove_dir_all(part))
}

fn removed(part: &Path, outcome: io::Result<()>) -> Result<(), TargetError> {
    match outcome {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(part)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Adds the path to an I/O error. All are transient: the disk may get free space, or be mounted again.
fn failed(path: &Path) -> impl Fn(io::Error) -> TargetError {
    move |error| TargetError::Transient { text: format!("{}: {error}", path.display()), retry_ms: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(id: &str) -> Meta {
        Meta {
            id: id.to_owned(),
            base: Some("before".into()),
            revision: 7,
            raft_index: 9,
            cluster: 0xabc,
            size_hint_bytes: 4,
            format: "text".into(),
        }
    }

    #[test]
    fn a_backup_is_whole_once_it_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("notes.txt"), "not a backup").unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        let mut target = Directory::new(dir.path());
        let mut upload = target.begin(&meta("one")).unwrap();
        upload.write(b"te").unwrap();
        // A process that was killed leaves this behind.
        drop(upload);
        let listed = target.list().unwrap();
        assert_eq!((listed.len(), listed[0].is_complete, listed[0].bytes), (1, false, 2));
        assert!(target.begin(&meta("one")).is_err() && target.open("one").is_err());
        target.remove("one").unwrap();
        let mut upload = target.begin(&meta("one")).unwrap();
        upload.write(b"te").unwrap();
        upload.write(b"xt").unwrap();
        let stored = upload.finish([1; 32]).unwrap();
        assert_eq!(stored.bytes, 4);
        assert_eq!(target.list().unwrap(), [Object { meta: meta("one"), bytes: 4, is_complete: true }]);
        assert!(target.begin(&meta("one")).is_err());
        let mut download = target.open("one").unwrap();
        assert_eq!([3, 3, 3].map(|max| download.read(max).unwrap()), [&b"tex"[..], b"t", b""]);
        drop(download);
        // Truncated by another process.
        fs::write(dir.path().join("one").join(DATA), "te").unwrap();
        assert!(!target.list().unwrap()[0].is_complete);
        target.remove("one").unwrap();
        target.remove("one").unwrap();
        assert_eq!(target.list().unwrap(), []);
        assert!(dir.path().join("notes.txt").exists() && dir.path().join("lost+found").exists());
    }

    #[test]
    fn no_number_of_entries_hides_the_newest_backups() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..=20_000 {
            fs::write(dir.path().join(format!("note{number}")), "").unwrap();
        }
        let mut target = Directory::new(dir.path());
        let ids = [1, 2, 3].map(|day| format!("2026120{day}T000000000Z-r{day}-full"));
        for id in &ids {
            target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        }
        assert_eq!(target.list().unwrap().len(), 3);
        let names: Vec<String> = target.names(2).unwrap().into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ids[1..]);
    }

    #[test]
    fn damage_to_one_backup_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = Directory::new(dir.path());
        for id in ["one", "two"] {
            target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        }
        let facts = dir.path().join("one").join(META);
        let whole = fs::read(&facts).unwrap();
        for place in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[place / 8] ^= 1 << (place % 8);
            fs::write(&facts, flipped).unwrap();
            let complete: Vec<bool> = target.list().unwrap().iter().map(|object| object.is_complete).collect();
            assert_eq!(complete, [false, true], "bit {place}");
        }
        assert!(target.was_whole("one") && !target.was_whole("three"));
    }

    #[test]
    fn a_backup_out_of_reach_is_not_taken_for_an_unfinished_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = Directory::new(dir.path());
        let id = "20261219T182000123Z-r4711-full";
        target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        let data = dir.path().join(id).join(DATA);
        fs::remove_file(&data).unwrap();
        // A symlink loop stands in for a failing network disk: `stat` returns an error.
        std::os::unix::fs::symlink(&data, &data).unwrap();
        assert!(target.list().unwrap_err().to_string().contains(id));
        // Unrelated entries may be unreadable.
        fs::remove_dir_all(dir.path().join(id)).unwrap();
        let foreign = dir.path().join("postgres").join(DATA);
        fs::create_dir(dir.path().join("postgres")).unwrap();
        std::os::unix::fs::symlink(&foreign, &foreign).unwrap();
        assert_eq!(target.list().unwrap(), []);
    }

    #[test]
    fn a_pipe_in_the_directory_keeps_nobody_waiting() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("one")).unwrap();
        let pipe = dir.path().join("one").join(META);
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0).unwrap();
        assert_eq!(Directory::new(dir.path()).list().unwrap(), []);
    }

    #[test]
    fn no_name_leaves_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = Directory::new(dir.path());
        for id in ["", ".", "..", "../a", "a/b", "/a", "a\0", ".hidden", "a.part", &"a".repeat(200)] {
            assert!(target.begin(&meta(id)).is_err(), "{id:?}");
            assert!(target.open(id).is_err() && target.remove(id).is_err(), "{id:?}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_directory_that_is_gone_is_named() {
        let error = Directory::new(Path::new("/nowhere/at/all")).list().unwrap_err();
        assert!(error.to_string().starts_with("/nowhere/at/all: "), "{error}");
    }

    #[test]
    fn a_backup_that_lost_its_facts_is_listed_as_damaged() {
        use crate::backup::name::Kind;
        use kuorum_store::mvcc::revision::Revision;
        let dir = tempfile::tempdir().unwrap();
        let id = Name { taken_ms: 1_000, revision: Revision(4), kind: Kind::Full }.to_string();
        let mut target = Directory::new(dir.path());
        target.begin(&meta(&id)).unwrap().finish([1; 32]).unwrap();
        fs::remove_file(dir.path().join(&id).join(META)).unwrap();
        assert!(matches!(&target.list().unwrap()[..], [only] if !only.is_complete) && target.was_whole(&id));
    }
}
