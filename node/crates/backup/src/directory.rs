//! A plain directory as a backup target.
//!
//! ```text
//! DIR/ID/backup          the bytes
//! DIR/ID/meta.json       the metadata
//! DIR/ID.part/           a backup that was never finished, or one that is being removed
//! ```
//!
//! A backup is renamed into place once all of it is on disk, so a complete backup always has both files. If a file
//! is later missing or truncated, the backup is listed as incomplete. Everything else in the directory is left alone.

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

/// A directory that stores each backup in a folder of its own.
pub(crate) struct DirectoryTarget {
    path: PathBuf,
    /// The backups in the layout of plugins. Empty on a member, which must not delete those.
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
    /// Describes a backup that was just written, and sets the checksum.
    fn new(meta: ObjectMeta, bytes: u64, sha256: &[u8; 32]) -> Self {
        let mut meta_file = Self {
            base: meta.base,
            revision: meta.revision,
            raft_index: meta.raft_index,
            cluster: format!("{:x}", meta.cluster),
            format: meta.format,
            bytes,
            sha256: kuorum_base::hex(sha256),
            crc: 0,
        };
        meta_file.crc = crc32c::crc32c(&meta_file.to_json());
        meta_file
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings always serialize")
    }

    /// Parses the content of `meta.json`. Returns `None` if it is corrupt.
    pub(crate) fn read(text: &[u8]) -> Option<Self> {
        let mut meta_file: Self = serde_json::from_slice(text).ok()?;

        let stored_crc = meta_file.crc;
        meta_file.crc = 0;
        let actual_crc = crc32c::crc32c(&meta_file.to_json());
        if actual_crc == stored_crc { Some(meta_file) } else { None }
    }

    /// Returns the listing entry of the backup that this file describes. The backup is incomplete unless `data_bytes`,
    /// the size of its data file, is the recorded size. Returns `None` if the metadata is corrupt.
    pub(crate) fn into_object(self, id: &str, data_bytes: u64) -> Option<ListedObject> {
        let meta = ObjectMeta {
            id: id.to_owned(),
            base: self.base,
            revision: self.revision,
            raft_index: self.raft_index,
            cluster: u64::from_str_radix(&self.cluster, 16).ok()?,
            size_hint_bytes: self.bytes,
            format: self.format,
        };
        Some(ListedObject { meta, bytes: data_bytes, is_complete: data_bytes == self.bytes })
    }
}

impl DirectoryTarget {
    /// Makes the target for a directory, which need not exist until it is used.
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), blobs: Blobs::new() }
    }

    /// Opens a directory to read it. It may also have backups in [the layout of plugins](blobs).
    pub(crate) fn for_reading(path: &Path) -> Result<Self, TargetError> {
        let blobs = blobs::list(path)
            .map_err(|error| open_error(path, error, "check the path, and that its volume is mounted"))?;
        Ok(Self { path: path.to_owned(), blobs })
    }

    /// Returns true if this backup was ever completed. One of its files may be missing or truncated by now.
    pub(crate) fn was_completed(&self, id: &str) -> bool {
        self.folder_of(id).is_ok_and(|folder| folder.exists())
    }

    /// Returns the path of a complete backup's data file, which may not exist. Fails if the id is not valid.
    pub(crate) fn file(&self, id: &str) -> Result<PathBuf, TargetError> {
        match self.blobs.get(id) {
            Some((_, file)) => Ok(file.clone()),
            None => Ok(self.folder_of(id)?.join(DATA_FILE)),
        }
    }

    /// Opens the data file of a backup. Unlike that of [`Target::open`], the download does not borrow the target.
    pub(crate) fn download(&self, id: &str) -> Result<Box<dyn Download>, TargetError> {
        let path = self.file(id)?;
        let file = files::named::open(&path).map_err(io_error(&path))?;
        Ok(Box::new(DirectoryDownload { file, path }))
    }

    /// Returns the folder that a backup has once it is complete. Fails if the id is not valid.
    fn folder_of(&self, id: &str) -> Result<PathBuf, TargetError> {
        check_id(id)?;
        if id.ends_with(PART_SUFFIX) {
            return Err(TargetError::Permanent(format!("{id} names a backup that was never finished")));
        }
        Ok(self.path.join(id))
    }

    /// Makes the renames in the directory durable.
    fn sync(&self) -> Result<(), TargetError> {
        let dir = File::open(&self.path).map_err(io_error(&self.path))?;
        dir.sync_all().map_err(io_error(&self.path))
    }

    /// Returns at most `max` names in the directory. Each comes after a flag that is true for the id of a backup, a
    /// marker or a tail segment. If there are more, the other names are dropped first, and then the oldest ids.
    fn newest_names(&self, max: usize) -> Result<BTreeSet<(bool, String)>, TargetError> {
        let mut names: BTreeSet<_> = self.blobs.keys().map(|id| (true, id.clone())).collect();
        for entry in fs::read_dir(&self.path).map_err(io_error(&self.path))? {
            let entry = entry.map_err(io_error(&self.path))?;
            let Ok(name) = entry.file_name().into_string() else { continue };

            let id = name.strip_suffix(PART_SUFFIX).unwrap_or(&name);
            names.insert((is_own_id(id), name));
            if names.len() > max {
                names.pop_first();
            }
        }
        Ok(names)
    }

    /// Lists the directory, sorted by id. `read_entry` returns the [`object`](Self::object) for a name.
    fn list_by(
        &self,
        mut read_entry: impl FnMut(&str) -> Result<Option<ListedObject>, TargetError>,
    ) -> Result<Vec<ListedObject>, TargetError> {
        let mut objects = Vec::new();
        for (is_own, name) in self.newest_names(LISTED_MAX)? {
            match read_entry(&name) {
                Ok(Some(object)) => objects.push(object),
                Err(error) if is_own => return Err(error),
                // The entry is unrelated, and this process may have no permission to read it.
                Ok(None) | Err(_) => {}
            }
        }

        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        Ok(objects)
    }

    /// Reads the directory entry with this name: a backup's id, with `.part` if the backup is unfinished. Returns
    /// `None` if the entry is not a backup.
    pub(crate) fn object(&self, name: &str) -> Result<Option<ListedObject>, TargetError> {
        if let Some((object, _)) = self.blobs.get(name) {
            return Ok(Some(object.clone()));
        }
        let id = name.strip_suffix(PART_SUFFIX).unwrap_or(name);
        if check_id(id).is_err() {
            return Ok(None);
        }

        let folder = self.path.join(name);
        let data_bytes = match fs::metadata(folder.join(DATA_FILE)) {
            Ok(file) => file.len(),
            Err(error) if is_missing(&error) => 0,
            // This must not pass for a missing file, or backups that are only unreachable would be deleted.
            Err(error) => return Err(io_error(&folder)(error)),
        };
        if name.ends_with(PART_SUFFIX) {
            return Ok(Some(without_metadata(id, data_bytes)));
        }

        let text = match read_meta_file(&folder) {
            Ok(text) => text,
            // The disk has lost this backup's metadata.
            Err(error) if is_missing(&error) && is_own_id(id) && folder.is_dir() => {
                return Ok(Some(without_metadata(id, data_bytes)));
            }
            // This is an unrelated directory, or a backup that is being removed.
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(io_error(&folder)(error)),
        };
        let described = MetaFile::read(&text).and_then(|meta_file| meta_file.into_object(id, data_bytes));
        Ok(Some(described.unwrap_or_else(|| without_metadata(id, data_bytes))))
    }

    /// Fails if the disk has too little free space for a backup of this size.
    fn check_disk_space(&self, needed_bytes: u64) -> Result<(), TargetError> {
        let free_bytes = disk_reserve::available_bytes(&self.path);
        if needed_bytes <= free_bytes {
            return Ok(());
        }

        let needed_mib = needed_bytes.div_ceil(1 << 20);
        let free_mib = free_bytes >> 20;
        let text = format!("No space left for a backup of {needed_mib} MiB: {free_mib} MiB can be used");
        Err(io_error(&self.path)(io::Error::new(io::ErrorKind::StorageFull, text)))
    }

    /// Deletes the folder of an unfinished backup. A folder that is gone already is not an error.
    fn remove_unfinished(&self, part: &Path) -> Result<(), TargetError> {
        self.assert_is_own_part(part);
        ignore_not_found(removal::remove_dir_all(part)).map_err(io_error(part))
    }

    /// Panics unless `part` is an `ID.part` entry of this directory. Nothing else is ever deleted with its content.
    fn assert_is_own_part(&self, part: &Path) {
        let is_entry = part.parent() == Some(self.path.as_path());
        let has_suffix = part.as_os_str().as_encoded_bytes().ends_with(PART_SUFFIX.as_bytes());
        assert!(
            is_entry && has_suffix,
            "{} would be deleted, but it is not a {PART_SUFFIX} folder in {}",
            part.display(),
            self.path.display()
        );
    }
}

impl Target for DirectoryTarget {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        let final_path = self.folder_of(&meta.id)?;
        if final_path.exists() {
            return Err(TargetError::Permanent(format!("{} exists already", final_path.display())));
        }
        self.check_disk_space(meta.size_hint_bytes)?;

        // Other users must not read the files, since they hold all keys and values.
        let part = part_path(&final_path);
        DirBuilder::new().mode(0o700).create(&part).map_err(io_error(&part))?;
        let data_path = part.join(DATA_FILE);
        let file = match create_private_file(&data_path) {
            Ok(file) => file,
            Err(error) => {
                // An empty directory would block the next attempt.
                fs::remove_dir(&part).ok();
                return Err(io_error(&data_path)(error));
            }
        };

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

    /// Returns the SHA-256 that `meta.json` has for a backup, in hex. Returns `None` if that file is unusable.
    fn recorded_hash(&self, id: &str) -> Option<String> {
        // The layout of plugins stores no hash.
        if self.blobs.contains_key(id) {
            return None;
        }

        let folder = self.folder_of(id).ok()?;
        let text = read_meta_file(&folder).ok()?;
        Some(MetaFile::read(&text)?.sha256)
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        let final_path = self.folder_of(id)?;
        let part = part_path(&final_path);

        // Rename first, so that a crash leaves an unfinished backup, and not one that seems to have lost a file.
        if final_path.exists() {
            self.remove_unfinished(&part)?;
            fs::rename(&final_path, &part).map_err(io_error(&final_path))?;
            self.sync()?;
        }

        // Unlink the files without truncating them, so that a copy in progress still reads the whole backup.
        self.assert_is_own_part(&part);
        ignore_not_found(fs::remove_dir_all(&part)).map_err(io_error(&part))
    }
}

/// A backup that is being written into the folder `part`, which is renamed to `final_path` at the end.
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
        let chunk_bytes = chunk.len() as u64;
        // If the backup disk is not mounted, these writes go to the store's disk.
        disk_reserve::check(&self.part, chunk_bytes).map_err(io_error(&self.part))?;

        self.file.write_all(chunk).map_err(io_error(&self.part))?;
        self.bytes += chunk_bytes;
        self.write_behind.add(chunk_bytes, &self.file).map_err(io_error(&self.part))
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let DirectoryUpload { directory, final_path, part, file, bytes, meta, .. } = *self;
        let meta_file = MetaFile::new(meta, bytes, &sha256);

        if let Err(error) = sync_and_rename(file, &meta_file, &part, &final_path) {
            // Best effort, as in `abort`.
            directory.remove_unfinished(&part).ok();
            return Err(io_error(&part)(error));
        }
        directory.sync()?;
        Ok(UploadReceipt { bytes, location: final_path.display().to_string() })
    }

    fn abort(self: Box<Self>) {
        // Best effort. A leftover is listed as incomplete, and removed later.
        self.directory.remove_unfinished(&self.part).ok();
    }
}

/// Writes `meta.json` into the folder `part`, syncs both files and the folder, and renames the folder to `final_path`.
fn sync_and_rename(data_file: File, meta_file: &MetaFile, part: &Path, final_path: &Path) -> io::Result<()> {
    data_file.sync_all()?;
    // SMB refuses to rename a directory while a file in it is open.
    drop(data_file);

    let mut file = create_private_file(&part.join(META_FILE))?;
    file.write_all(&meta_file.to_json())?;
    file.sync_all()?;
    drop(file);

    File::open(part)?.sync_all()?;
    fs::rename(part, final_path)
}

/// The open data file of a backup.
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

/// Returns the listing entry of an incomplete backup of which only the id and the size are known.
pub(crate) fn without_metadata(id: &str, bytes: u64) -> ListedObject {
    let meta = ObjectMeta { id: id.to_owned(), size_hint_bytes: bytes, ..ObjectMeta::default() };
    ListedObject { meta, bytes, is_complete: false }
}

/// Reads the `meta.json` in a backup's folder, up to [`META_BYTES_MAX`].
fn read_meta_file(folder: &Path) -> io::Result<Vec<u8>> {
    let file = files::named::open(&folder.join(META_FILE))?;
    let mut text = Vec::new();
    file.take(META_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

/// Creates a file that only its owner can read and write. Fails if the file exists.
fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Returns true if an error means that there is no such file. A file in place of a directory, or a pipe in place of a
/// file, is not ours and counts as missing.
fn is_missing(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidInput)
}

/// Returns the path that a backup's folder has while the backup is written or removed.
fn part_path(final_path: &Path) -> PathBuf {
    let mut part = final_path.as_os_str().to_owned();
    part.push(PART_SUFFIX);
    part.into()
}

/// Returns a function that adds the path to an I/O error. All such errors are transient: the disk may get free space,
/// or be mounted again.
fn io_error(path: &Path) -> impl Fn(io::Error) -> TargetError {
    move |error| TargetError::Transient { text: format!("{}: {error}", path.display()), retry_ms: 0 }
}

/// Returns the error for a backup directory that can't be opened. `if_missing` is the advice if it does not exist.
pub(crate) fn open_error(path: &Path, error: io::Error, if_missing: &str) -> TargetError {
    if error.kind() != io::ErrorKind::NotFound {
        return io_error(path)(error);
    }
    TargetError::Transient { text: format!("{}: {error}; {if_missing}", path.display()), retry_ms: 0 }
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
        let names: Vec<String> = target.newest_names(2).unwrap().into_iter().map(|(_, name)| name).collect();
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
        for bit in 0..intact.len() * 8 {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&meta_file, flipped).unwrap();
            let complete: Vec<bool> = target.list().unwrap().iter().map(|object| object.is_complete).collect();
            assert_eq!(complete, [false, true], "bit {bit}");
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
    fn a_backup_without_metadata_is_listed_as_incomplete() {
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
