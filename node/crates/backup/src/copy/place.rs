//! One side of a copy: a directory or a plugin, and its listing during one run.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use crate::directory::DirectoryTarget;
use crate::marker::Markers;
use crate::plugin_target::folders;
use crate::target::{ListedObject, Target, TargetError, find};

/// The file in a destination that a copy locks. Its name is not a valid id, so no listing has it.
const LOCK_FILE: &str = ".copy.lock";

/// The source or the destination of a copy.
pub enum CopyLocation<'a> {
    Directory(&'a Path),
    Plugin(&'a mut dyn Target),
}

/// A location that is open for one run.
enum Storage<'a> {
    Directory(DirectoryTarget),
    Plugin(&'a mut dyn Target),
}

/// The source or the destination during one run, with the listing that the run keeps up to date.
pub(super) struct Side<'a> {
    storage: Storage<'a>,
    /// The listing, sorted by id. Each id occurs once.
    pub(super) objects: Vec<ListedObject>,
    /// The markers of the last listing.
    markers: Markers,
}

/// The reason why a destination directory was not locked. Each variant has that directory.
#[derive(Debug)]
pub(super) enum LockError {
    NoDirectory(PathBuf),
    Open(PathBuf, io::Error),
    HeldByAnotherCopy(PathBuf),
    Lock(PathBuf, io::Error),
}

impl CopyLocation<'_> {
    /// Returns true if both locations are one directory, also under different paths.
    pub fn is_same_directory(&self, other: &CopyLocation<'_>) -> bool {
        let Some(own) = self.device_and_inode() else { return false };
        other.device_and_inode() == Some(own)
    }

    /// Returns the identity of a directory. Returns `None` for a plugin, and for a path that can't be read.
    fn device_and_inode(&self) -> Option<(u64, u64)> {
        let Self::Directory(path) = self else { return None };
        let dir = fs::metadata(path).ok()?;
        Some((dir.dev(), dir.ino()))
    }

    /// Keeps other copies out of a directory until the returned file is dropped. Returns `None` for a plugin, which
    /// needs no lock: two copies store the same bytes under one name.
    pub(super) fn lock(&self) -> Result<Option<File>, LockError> {
        let Self::Directory(dir) = *self else { return Ok(None) };

        let file = match OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(LOCK_FILE)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(LockError::NoDirectory(dir.to_owned()));
            }
            Err(error) => return Err(LockError::Open(dir.to_owned(), error)),
        };

        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Err(LockError::HeldByAnotherCopy(dir.to_owned())),
            Err(TryLockError::Error(error)) => Err(LockError::Lock(dir.to_owned(), error)),
        }
    }

    /// Opens and lists this location as the source. A directory may also have backups in the layout of plugins.
    pub(super) fn open_source(&mut self) -> Result<Side<'_>, TargetError> {
        let storage = match self {
            Self::Directory(path) => Storage::Directory(DirectoryTarget::for_reading(path)?),
            Self::Plugin(target) => Storage::Plugin(&mut **target),
        };
        Side::open(storage)
    }

    /// Opens and lists this location as the destination.
    pub(super) fn open_destination(&mut self) -> Result<Side<'_>, TargetError> {
        let storage = match self {
            Self::Directory(path) => Storage::Directory(DirectoryTarget::new(path)),
            Self::Plugin(target) => Storage::Plugin(&mut **target),
        };
        Side::open(storage)
    }
}

impl<'a> Side<'a> {
    /// Makes a side with its first listing.
    fn open(storage: Storage<'a>) -> Result<Self, TargetError> {
        let mut side = Self { storage, objects: Vec::new(), markers: Markers::default() };
        side.objects = side.list()?;
        Ok(side)
    }

    /// Returns the target that stores this side's objects.
    pub(super) fn target(&mut self) -> &mut dyn Target {
        match &mut self.storage {
            Storage::Directory(directory) => directory,
            Storage::Plugin(target) => &mut **target,
        }
    }

    /// Returns a new listing, sorted by id and with each id once. It updates the markers, but not `self.objects`.
    pub(super) fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        let mut objects = self.target().list()?;
        if let Storage::Directory(directory) = &self.storage {
            // Backups in the layout of plugins were listed when the directory was opened, and may be deleted by now.
            objects.retain(|object| !object.is_complete || !is_file_gone(directory, &object.meta.id));
        }

        // A complete object comes first, so that the remains of an upload with the same id do not hide it.
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id).then(other.is_complete.cmp(&one.is_complete)));
        objects.dedup_by(|later, earlier| later.meta.id == earlier.meta.id);

        self.markers = Markers::of(&objects);
        Ok(objects)
    }

    /// Adds an object to the listing, or replaces the one with its id.
    pub(super) fn add_to_listing(&mut self, object: ListedObject) {
        match self.objects.binary_search_by(|listed| listed.meta.id.cmp(&object.meta.id)) {
            Ok(position) => self.objects[position] = object,
            Err(position) => self.objects.insert(position, object),
        }
    }

    /// Takes an object out of the listing. The target is not changed.
    pub(super) fn remove_from_listing(&mut self, id: &str) {
        if let Ok(position) = self.objects.binary_search_by(|listed| listed.meta.id.as_str().cmp(id)) {
            self.objects.remove(position);
        }
    }

    /// Lists an object as incomplete, so that no plan relies on it.
    pub(super) fn mark_incomplete(&mut self, object: &ListedObject) {
        self.add_to_listing(ListedObject { is_complete: false, ..object.clone() });
    }

    /// Returns true if an object's folder was finished, and is incomplete now: a file is missing or truncated. In a
    /// layout without folders, that looks like an unfinished upload, and the result is false.
    pub(super) fn has_incomplete_folder(&self, id: &str) -> bool {
        let Storage::Directory(directory) = &self.storage else {
            return find(&self.objects, id).is_some_and(folders::is_incomplete);
        };

        // Read the folder again, since a member may have finished the backup after the listing.
        let Ok(Some(object)) = directory.object(id) else { return false };
        !object.is_complete && directory.was_completed(id)
    }

    /// Returns the SHA-256 in a backup's folder, or else its leading digits in a marker, in hex. Returns `None` if
    /// neither has it.
    pub(super) fn recorded_hash(&self, id: &str) -> Option<String> {
        let in_folder = match &self.storage {
            Storage::Directory(directory) => directory.recorded_hash(id),
            Storage::Plugin(plugin) => plugin.recorded_hash(id),
        };
        in_folder.or_else(|| self.markers.sha256(id).map(str::to_owned))
    }
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoDirectory(dir) => write!(f, "{} does not exist: mount its disk, or create it", dir.display()),
            Self::Open(dir, error) => write!(f, "the destination {} can't be written: {error}", dir.display()),
            Self::HeldByAnotherCopy(dir) => {
                write!(f, "another copy writes to {}: wait until that command has ended", dir.display())
            }
            Self::Lock(dir, error) => write!(f, "the destination {} can't be locked: {error}", dir.display()),
        }
    }
}

/// Returns true if the data file of an object is known not to exist. An I/O error gives false.
fn is_file_gone(directory: &DirectoryTarget, id: &str) -> bool {
    let Ok(file) = directory.file(id) else { return false };
    matches!(file.try_exists(), Ok(false))
}
