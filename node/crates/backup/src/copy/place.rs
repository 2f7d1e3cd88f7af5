//! One side of a copy: a directory or a plugin, and its listing during one run.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::directory::DirectoryTarget;
use crate::marker::Markers;
use crate::plugin_target::folders;
use crate::target::{ListedObject, Target, TargetError, find};

/// The file in a destination that a copy locks. It is no valid id, so no listing has it.
const LOCK_FILE: &str = ".copy.lock";

pub enum CopyLocation<'a> {
    Directory(&'a Path),
    Plugin(&'a mut dyn Target),
}

enum Storage<'a> {
    Directory(DirectoryTarget),
    Plugin(&'a mut dyn Target),
}

pub(super) struct Side<'a> {
    storage: Storage<'a>,
    /// Sorted by id. Each id occurs once.
    pub(super) objects: Vec<ListedObject>,
    /// Those of the last listing.
    markers: Markers,
}

impl CopyLocation<'_> {
    /// Whether both are one directory, under whatever paths.
    pub fn is_same_directory(&self, other: &CopyLocation<'_>) -> bool {
        let identity = |place: &CopyLocation<'_>| match place {
            CopyLocation::Directory(path) => fs::metadata(path).ok().map(|dir| (dir.dev(), dir.ino())),
            CopyLocation::Plugin(_) => None,
        };
        identity(self).is_some_and(|one| identity(other) == Some(one))
    }

    /// Keeps other copies out of a directory for one run. A plugin needs no lock, since two copies store the same bytes
    /// under one name.
    pub(super) fn lock(&self) -> Result<Option<File>, String> {
        let Self::Directory(dir) = self else { return Ok(None) };
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(LOCK_FILE));
        let file = file.map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => format!("{} does not exist: mount its disk, or create it", dir.display()),
            _ => format!("{}: {error}", dir.display()),
        })?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Err(format!("another copy writes to {}: wait for it", dir.display())),
            Err(TryLockError::Error(error)) => Err(format!("{} can't be locked: {error}", dir.display())),
        }
    }

    /// Opens a directory with the backups that a plugin has put there, too.
    pub(super) fn open_source(&mut self) -> Result<Side<'_>, TargetError> {
        Side::listed(match self {
            Self::Directory(path) => Storage::Directory(DirectoryTarget::for_reading(path)?),
            Self::Plugin(target) => Storage::Plugin(&mut **target),
        })
    }

    pub(super) fn open_destination(&mut self) -> Result<Side<'_>, TargetError> {
        Side::listed(match self {
            Self::Directory(path) => Storage::Directory(DirectoryTarget::new(path)),
            Self::Plugin(target) => Storage::Plugin(&mut **target),
        })
    }
}

impl<'a> Side<'a> {
    fn listed(storage: Storage<'a>) -> Result<Self, TargetError> {
        let mut side = Self { storage, objects: Vec::new(), markers: Markers::default() };
        side.objects = side.list()?;
        Ok(side)
    }

    pub(super) fn target(&mut self) -> &mut dyn Target {
        match &mut self.storage {
            Storage::Directory(directory) => directory,
            Storage::Plugin(target) => &mut **target,
        }
    }

    /// A new listing. The remains of an upload do not hide a complete object with the same id.
    pub(super) fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        let mut objects = self.target().list()?;
        if let Storage::Directory(directory) = &self.storage {
            // The names of a plugin's files were read when the directory was opened.
            let is_gone = |object: &ListedObject| {
                object.is_complete
                    && directory.file(&object.meta.id).is_ok_and(|file| matches!(file.try_exists(), Ok(false)))
            };
            objects.retain(|object| !is_gone(object));
        }
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id).then(other.is_complete.cmp(&one.is_complete)));
        objects.dedup_by(|later, earlier| later.meta.id == earlier.meta.id);
        self.markers = Markers::of(&objects);
        Ok(objects)
    }

    /// Adds an object to the listing, or replaces it.
    pub(super) fn set(&mut self, object: ListedObject) {
        match self.objects.binary_search_by(|listed| listed.meta.id.cmp(&object.meta.id)) {
            Ok(position) => self.objects[position] = object,
            Err(position) => self.objects.insert(position, object),
        }
    }

    /// Takes an object out of the listing.
    pub(super) fn unset(&mut self, id: &str) {
        if let Ok(position) = self.objects.binary_search_by(|listed| listed.meta.id.as_str().cmp(id)) {
            self.objects.remove(position);
        }
    }

    /// Lists an object as one that can't be used.
    pub(super) fn set_incomplete(&mut self, object: &ListedObject) {
        self.set(ListedObject { is_complete: false, ..object.clone() });
    }

    /// Whether this backup's folder has lost a part. Other layouts do not tell that from an unfinished upload.
    pub(super) fn is_corrupt(&self, id: &str) -> bool {
        let Storage::Directory(directory) = &self.storage else {
            return find(&self.objects, id).is_some_and(folders::is_corrupt);
        };
        // A member may have finished the backup since the listing.
        directory.object(id).is_ok_and(|found| found.is_some_and(|found| !found.is_complete))
            && directory.was_completed(id)
    }

    /// The SHA-256 in a backup's folder, or else its leading digits in a marker.
    pub(super) fn recorded_hash(&self, id: &str) -> Option<String> {
        let in_folder = match &self.storage {
            Storage::Directory(directory) => directory.recorded_hash(id),
            Storage::Plugin(plugin) => plugin.recorded_hash(id),
        };
        in_folder.or_else(|| self.markers.sha256(id).map(str::to_owned))
    }
}
