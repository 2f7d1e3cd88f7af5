//! A plain directory as a backup target.
//!
//! ```text
//! DIR/ID/backup          the bytes
//! DIR/ID/meta.json       the metadata
//! DIR/ID.part/           a backup that was never finished, or one that is being removed
//! ```
//!
//! A backup is renamed into place once all of it is on disk, so a complete backup never lacks a part. If the disk loses
//! a part later, the backup is listed as incomplete. Everything else in the directory is left alone.

pub(crate) mod cache;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use kuorum_base::files::unsynced::WriteBehind;
use kuorum_base::files::{self, disk_reserve, removal};
use serde::{Deserialize, Serialize};

use crate::blobs::{self, Blobs};
use crate::target::{
    Download, LISTED_MAX, ListedObject, ObjectMeta, Target, TargetError, Upload, UploadReceipt, check_id,
};
use crate::{ignore_not_found, is_own_id};

pub(crate) const DATA_FILE: &str = "backup";
pub(crate) const META_FILE: &str = "meta.json";
const PART_SUFFIX: &str = ".part";
/// The largest `meta.json` that is read. A normal one has a few hundred bytes.
pub(crate) const META_BYTES_MAX: u64 = 16 << 10;

pub(crate) struct DirectoryTarget {
    path: PathBuf,
    /// Empty on a member, which must not delete the backups of a plugin.
    blobs: Blobs,
}

/// The content of `meta.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct MetaFile {
    base: Option<String>,
    revision: i64,
    raft_index: u64,
    cluster: String,
    format: String,
    bytes: u64,
    pub(crate) sha256: String,
    /// The CRC-32C of this JSON with a 0 here.
    crc: u32,
}

impl MetaFile {
    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings always serialize")
    }

    /// Parses `meta.json`. `None` if it is corrupt.
    pub(crate) fn read(text: &[u8]) -> Option<Self> {
        let mut meta_file: Self = serde_json::from_slice(text).ok()?;
        let crc = std::mem::take(&mut meta_file.crc);
        (crc32c::crc32c(&meta_file.to_json()) == crc).then_some(meta_file)
    }

    /// The backup that it describes, whose data file has `bytes`. `None` if it is corrupt.
    pub(crate) fn into_object(self, id: &str, bytes: u64) -> Option<ListedObject> {
        let Self { base, revision, raft_index, cluster, format, bytes: written, .. } = self;
        let cluster = u64::from_str_radix(&cluster, 16).ok()?;
        let meta =
            ObjectMeta { id: id.to_owned(), base, revision, raft_index, cluster, size_hint_bytes: written, format };
        Some(ListedObject { meta, bytes, is_complete: bytes == written })
    }
}

impl DirectoryTarget {
    /// The directory need not exist until it is used.
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), blobs: Blobs::new() }
    }

    /// Opens a directory to read it. It may also have backups in [the layout of plugins](blobs).
    pub(crate) fn for_reading(path: &Path) -> Result<Self, TargetError> {
        Ok(Self { path: path.to_owned(), blobs: blobs::list(path).map_err(io_error(path))? })
    }

    /// Whether this backup was ever completed. The disk may have lost a part of it since.
    pub(crate) fn was_completed(&self, id: &str) -> bool {
        self.path_of(id).is_ok_and(|final_path| final_path.exists())
    }

    /// The data file of a complete backup.
    pub(crate) fn file(&self, id: &str) -> Result<PathBuf, TargetError> {
        match self.blobs.get(id) {
            Some((_, file)) => Ok(file.clone()),
            None => Ok(self.path_of(id)?.join(DATA_FILE)),
        }
    }

    pub(crate) fn download(&self, id: &str) -> Result<Box<dyn Download>, TargetError> {
        let data = self.file(id)?;
        let file = files::named::open(&data).map_err(io_error(&data))?;
        Ok(Box::new(DirectoryDownload { file, path: data }))
    }

    fn path_of(&self, id: &str) -> Result<PathBuf, TargetError> {
        check_id(id)?;
        if id.ends_with(PART_SUFFIX) {
            return Err(TargetError::Permanent(format!("{id} names a backup that was never finished")));
        }
        Ok(self.path.join(id))
    }

    fn sync(&self) -> Result<(), TargetError> {
        File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(io_error(&self.path))
    }

    /// The newest `max` names in the directory. Names that are no backup ids are dropped first.
    fn names(&self, max: usize) -> Result<BTreeSet<(bool, String)>, TargetError> {
        let mut names: BTreeSet<_> = self.blobs.keys().map(|id| (true, id.clone())).collect();
        for entry in fs::read_dir(&self.path).map_err(io_error(&self.path))? {
            let Ok(name) = entry.map_err(io_error(&self.path))?.file_name().into_string() else { continue };
            names.insert((is_own_id(name.strip_suffix(PART_SUFFIX).unwrap_or(&name)), name));
            if names.len() > max {
                names.pop_first();
            }
        }
        Ok(names)
    }

    /// Lists the directory. `read` gives the [`object`](Self::object) for a name.
    fn list_by(
        &self,
        mut read: impl FnMut(&str) -> Result<Option<ListedObject>, TargetError>,
    ) -> Result<Vec<ListedObject>, TargetError> {
        let mut objects = Vec::new();
        for (is_known, name) in self.names(LISTED_MAX)? {
            match read(&name) {
                // An unrelated entry that this process may not read.
                Err(_) if !is_known => {}
                found => objects.extend(found?),
            }
        }
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        Ok(objects)
    }

    /// Reads a directory entry by name: a backup's id, with `.part` if it is unfinished. `None` if it is no backup.
    pub(crate) fn object(&self, name: &str) -> Result<Option<ListedObject>, TargetError> {
        if let Some((object, _)) = self.blobs.get(name) {
            return Ok(Some(object.clone()));
        }
        let (id, is_complete) = name.strip_suffix(PART_SUFFIX).map_or((name, true), |id| (id, false));
        if check_id(id).is_err() {
            return Ok(None);
        }
        let dir = self.path.join(name);
        // Other errors must not pass for a missing file, or backups that are only unreachable would be deleted.
        let bytes = match fs::metadata(dir.join(DATA_FILE)) {
            Ok(file) => file.len(),
            Err(error) if is_missing(&error) => 0,
            Err(error) => return Err(io_error(&dir)(error)),
        };
        let unknown = || ObjectMeta { id: id.to_owned(), size_hint_bytes: bytes, ..ObjectMeta::default() };
        if !is_complete {
            return Ok(Some(ListedObject { meta: unknown(), bytes, is_complete }));
        }
        let mut text = Vec::new();
        let file = files::named::open(&dir.join(META_FILE));
        match file.and_then(|file| file.take(META_BYTES_MAX).read_to_end(&mut text)) {
            Ok(_) => {}
            // The disk has lost this backup's metadata.
            Err(error) if is_missing(&error) && is_own_id(id) && dir.is_dir() => {}
            // An unrelated directory, or a backup that is being removed.
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(io_error(&dir)(error)),
        }
        let described = MetaFile::read(&text).and_then(|meta_file| meta_file.into_object(id, bytes));
        Ok(Some(described.unwrap_or_else(|| ListedObject { meta: unknown(), bytes, is_complete: false })))
    }
}

impl Target for DirectoryTarget {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        let final_path = self.path_of(&meta.id)?;
        if final_path.exists() {
            return Err(TargetError::Permanent(format!("{} exists already", final_path.display())));
        }
        let free_bytes = disk_reserve::available_bytes(&self.path);
        if meta.size_hint_bytes > free_bytes {
            let (needed_mib, free_mib) = (meta.size_hint_bytes.div_ceil(1 << 20), free_bytes >> 20);
            let text = format!("No space left for a backup of {needed_mib} MiB: {free_mib} MiB can be used");
            return Err(io_error(&self.path)(io::Error::new(io::ErrorKind::StorageFull, text)));
        }
        let part = part_path(&final_path);
        // Other users must not read the files, since they hold all keys and values.
        DirBuilder::new().mode(0o700).create(&part).map_err(io_error(&part))?;
        let data = part.join(DATA_FILE);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&data).map_err(|error| {
            // An empty directory would block the next attempt.
            fs::remove_dir(&part).ok();
            io_error(&data)(error)
        })?;
        Ok(Box::new(DirectoryUpload {
            directory: self,
            final_path,
            part,
            file,
            bytes: 0,
            write_behind: WriteBehind::default(),
            meta: meta.clone(),
        }))
    }

    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        self.list_by(|name| self.object(name))
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        self.download(id)
    }

    /// The SHA-256 that `meta.json` has for a backup, in hex. The layout of plugins stores none.
    fn recorded_hash(&self, id: &str) -> Option<String> {
        let dir = self.path_of(id).ok().filter(|_| !self.blobs.contains_key(id))?;
        let mut text = Vec::new();
        files::named::open(&dir.join(META_FILE)).ok()?.take(META_BYTES_MAX).read_to_end(&mut text).ok()?;
        Some(MetaFile::read(&text)?.sha256)
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        let final_path = self.path_of(id)?;
        let part = part_path(&final_path);
        if final_path.exists() {
            remove_all(&part)?;
            fs::rename(&final_path, &part).map_err(io_error(&final_path))?;
            self.sync()?;
        }
        // Unlink the files without truncating them, so that a copy in progress still reads the whole backup.
        ignore_not_found(fs::remove_dir_all(&part)).map_err(io_error(&part))
    }
}

struct DirectoryUpload<'a> {
    directory: &'a DirectoryTarget,
    final_path: PathBuf,
    part: PathBuf,
    file: File,
    bytes: u64,
    write_behind: WriteBehind,
    meta: ObjectMeta,
}

impl Upload for DirectoryUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        // If the backup disk is not mounted, these writes go to the store's disk.
        disk_reserve::check(&self.part, chunk.len() as u64).map_err(io_error(&self.part))?;
        self.file.write_all(chunk).map_err(io_error(&self.part))?;
        self.bytes += chunk.len() as u64;
        self.write_behind.add(chunk.len() as u64, &self.file).map_err(io_error(&self.part))
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let DirectoryUpload { directory, final_path, part, file, bytes, meta, .. } = *self;
        let ObjectMeta { base, revision, raft_index, cluster, format, .. } = meta;
        let sha256 = kuorum_base::hex(&sha256);
        let cluster = format!("{cluster:x}");
        let mut meta_file = MetaFile { base, revision, raft_index, cluster, format, bytes, sha256, crc: 0 };
        meta_file.crc = crc32c::crc32c(&meta_file.to_json());
        let text = meta_file.to_json();
        let write_all = || {
            file.sync_all()?;
            // SMB refuses to rename a directory while a file in it is open.
            drop(file);
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(part.join(META_FILE))?;
            file.write_all(&text)?;
            file.sync_all()?;
            drop(file);
            File::open(&part)?.sync_all()?;
            fs::rename(&part, &final_path)
        };
        // Best effort, as in `abort`.
        write_all().inspect_err(|_| drop(remove_all(&part))).map_err(io_error(&part))?;
        directory.sync()?;
        Ok(UploadReceipt { bytes, location: final_path.display().to_string() })
    }

    fn abort(self: Box<Self>) {
        // Best effort. A leftover is listed as incomplete, and removed later.
        remove_all(&self.part).ok();
    }
}

struct DirectoryDownload {
    file: File,
    path: PathBuf,
}

impl Download for DirectoryDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        let mut chunk = vec![0; max];
        let length = self.file.read(&mut chunk).map_err(io_error(&self.path))?;
        chunk.truncate(length);
        Ok(chunk)
    }
}

/// Whether there is no such file. A file in place of a directory, or a pipe in place of a file, is not ours and counts
/// as missing.
fn is_missing(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidInput)
}

fn part_path(final_path: &Path) -> PathBuf {
    let mut part = final_path.as_os_str().to_owned();
    part.push(PART_SUFFIX);
    part.into()
}

/// Removes an unfinished backup.
fn remove_all(part: &Path) -> Result<(), TargetError> {
    ignore_not_found(removal::remove_dir_all(part)).map_err(io_error(part))
}

/// Adds the path to an I/O error. All are transient: the disk may get free space, or be mounted again.
fn io_error(path: &Path) -> impl Fn(io::Error) -> TargetError {
    move |error| TargetError::Transient { text: format!("{}: {error}", path.display()), retry_ms: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(id: &str) -> ObjectMeta {
        ObjectMeta {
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
    fn a_backup_is_complete_once_it_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("notes.txt"), "not a backup").unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        let mut target = DirectoryTarget::new(dir.path());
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
        assert_eq!(target.list().unwrap(), [ListedObject { meta: meta("one"), bytes: 4, is_complete: true }]);
        assert_eq!(["one", "two"].map(|id| target.recorded_hash(id)), [Some("01".repeat(32)), None]);
        assert!(target.begin(&meta("one")).is_err());
        let mut download = target.open("one").unwrap();
        assert_eq!([3, 3, 3].map(|max| download.read(max).unwrap()), [&b"tex"[..], b"t", b""]);
        drop(download);
        // Truncated by another process.
        fs::write(dir.path().join("one").join(DATA_FILE), "te").unwrap();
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
        let mut target = DirectoryTarget::new(dir.path());
        let ids = [1, 2, 3].map(|day| format!("2026120{day}T000000000Z-r{day}-full"));
        for id in &ids {
            target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        }
        assert_eq!(target.list().unwrap().len(), 3);
        let names: Vec<String> = target.names(2).unwrap().into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ids[1..]);
    }

    #[test]
    fn a_corrupt_backup_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = DirectoryTarget::new(dir.path());
        for id in ["one", "two"] {
            target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        }
        let meta_file = dir.path().join("one").join(META_FILE);
        let intact = fs::read(&meta_file).unwrap();
        for final_path in 0..intact.len() * 8 {
            let mut flipped = intact.clone();
            flipped[final_path / 8] ^= 1 << (final_path % 8);
            fs::write(&meta_file, flipped).unwrap();
            let complete: Vec<bool> = target.list().unwrap().iter().map(|object| object.is_complete).collect();
            assert_eq!(complete, [false, true], "bit {final_path}");
        }
        assert!(target.was_completed("one") && !target.was_completed("three"));
    }

    #[test]
    fn an_unreachable_backup_is_not_listed_as_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = DirectoryTarget::new(dir.path());
        let id = "20261219T182000123Z-r4711-full";
        target.begin(&meta(id)).unwrap().finish([1; 32]).unwrap();
        let data = dir.path().join(id).join(DATA_FILE);
        fs::remove_file(&data).unwrap();
        // A symlink loop stands in for a failing network disk: `stat` returns an error.
        std::os::unix::fs::symlink(&data, &data).unwrap();
        assert!(target.list().unwrap_err().to_string().contains(id));
        // Unrelated entries may be unreadable.
        fs::remove_dir_all(dir.path().join(id)).unwrap();
        let foreign = dir.path().join("postgres").join(DATA_FILE);
        fs::create_dir(dir.path().join("postgres")).unwrap();
        std::os::unix::fs::symlink(&foreign, &foreign).unwrap();
        assert_eq!(target.list().unwrap(), []);
    }

    #[test]
    fn a_pipe_in_the_directory_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("one")).unwrap();
        let pipe = dir.path().join("one").join(META_FILE);
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0).unwrap();
        assert_eq!(DirectoryTarget::new(dir.path()).list().unwrap(), []);
    }

    #[test]
    fn no_name_leaves_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = DirectoryTarget::new(dir.path());
        for id in ["", ".", "..", "../a", "a/b", "/a", "a\0", ".hidden", "a.part", &"a".repeat(200)] {
            assert!(target.begin(&meta(id)).is_err(), "{id:?}");
            assert!(target.open(id).is_err() && target.remove(id).is_err(), "{id:?}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_directory_that_is_gone_is_named() {
        let error = DirectoryTarget::new(Path::new("/nowhere/at/all")).list().unwrap_err();
        assert!(error.to_string().starts_with("/nowhere/at/all: "), "{error}");
    }

    #[test]
    fn a_backup_without_metadata_is_listed_as_corrupt() {
        use kuorum_policy::backup_id::{BackupId, BackupKind};
        use kuorum_store::mvcc::revision::Revision;
        let dir = tempfile::tempdir().unwrap();
        let id = BackupId { taken_ms: 1_000, revision: Revision(4), kind: BackupKind::Full }.to_string();
        let mut target = DirectoryTarget::new(dir.path());
        target.begin(&meta(&id)).unwrap().finish([1; 32]).unwrap();
        fs::remove_file(dir.path().join(&id).join(META_FILE)).unwrap();
        assert!(matches!(&target.list().unwrap()[..], [only] if !only.is_complete) && target.was_completed(&id));
    }
}
