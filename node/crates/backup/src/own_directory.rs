//! The directory of `--backup-dir`, as a member uses it: it writes only into the one that it has opened.
//!
//! A backup volume may come and go while the member runs, and must not be kept busy. So the directory is open only for
//! one step, and its identity is remembered in between. Another directory under that name is listed, which reports the
//! loss. Nothing is written or deleted there until [`may_adopt`] allows it, or an operator does.
//!
//! The *name* is the path that the operator gave. To *adopt* a directory is to accept it as the one to write into.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::command::{BackupAction, Command};
use kuorum_base::files::pinned::{DirId, OpenDir};
use kuorum_base::info;
use parking_lot::Mutex;

use crate::directory::cache::ListingCache;
use crate::directory::{DirectoryTarget, open_error};
use crate::target::{Download, ListedObject, ObjectMeta, Target, TargetError, Upload, UploadReceipt};

/// The name of the directory, and the identity of the one that this member writes into. Cheap to clone.
#[derive(Clone)]
pub struct BackupDir {
    name: PathBuf,
    cluster: u64,
    /// `None` until the first listing.
    // A lock, since the backup thread and the uploader of the tail both write.
    adopted: Arc<Mutex<Option<DirId>>>,
    /// The last listing, and the identity of the directory that was listed.
    // A lock, since any thread with a target may list. It is not held during I/O.
    cache: Arc<Mutex<Option<(DirId, ListingCache)>>>,
}

/// Another directory that has appeared under the name.
#[derive(Clone, Copy, Debug)]
struct Newcomer {
    is_on_same_volume: bool,
    has_own_backups: bool,
    has_any_backups: bool,
}

/// The backup directory as a target, for one step of the backup thread or the uploader.
pub(crate) struct OwnDirectory {
    dir: BackupDir,
    opened: Option<Opened>,
}

/// An open directory, and a target that reaches it whatever happens to its name.
struct Opened {
    dir: OpenDir,
    target: DirectoryTarget,
}

/// An upload that fails if its directory has lost its name by the end.
struct OwnUpload<'a> {
    upload: Box<dyn Upload + 'a>,
    dir: &'a OpenDir,
    name: &'a Path,
}

/// Returns true if the new directory is the real volume that has come back, or was made anew on the same volume.
/// Anything else may be an empty mount point on the root disk, or another cluster's volume.
fn may_adopt(found: Newcomer) -> bool {
    found.has_own_backups || (found.is_on_same_volume && !found.has_any_backups)
}

impl BackupDir {
    /// Names the backup directory of the cluster with this id. The first listing adopts the directory.
    pub fn new(name: &Path, cluster: u64) -> Self {
        Self { name: name.to_owned(), cluster, adopted: Arc::default(), cache: Arc::default() }
    }

    /// Returns the path that the operator gave.
    pub(crate) fn name(&self) -> &Path {
        &self.name
    }

    /// Returns a target for one step. The target opens the directory at its first use.
    pub(crate) fn target(&self) -> OwnDirectory {
        OwnDirectory { dir: self.clone(), opened: None }
    }

    /// Records an operator's decision: the next listing adopts whichever directory it finds.
    pub(crate) fn forget(&self) {
        *self.adopted.lock() = None;
    }

    /// Returns true if this member writes into the directory with this identity.
    fn is_adopted(&self, id: DirId) -> bool {
        *self.adopted.lock() == Some(id)
    }

    /// Adopts the directory that was just listed, if none is adopted yet or if [`may_adopt`] allows it.
    fn adopt_if_allowed(&self, id: DirId, objects: &[ListedObject]) {
        let mut adopted = self.adopted.lock();
        let Some(former) = *adopted else {
            *adopted = Some(id);
            return;
        };
        if former == id {
            return;
        }

        let found = Newcomer {
            is_on_same_volume: former.device == id.device,
            has_own_backups: objects.iter().any(|object| object.meta.cluster == self.cluster),
            has_any_backups: !objects.is_empty(),
        };
        if may_adopt(found) {
            info!("the backup directory was remounted or replaced, and backups continue there", path = self.name);
            *adopted = Some(id);
        }
    }

    /// Takes the cached listing of the directory with this identity. Returns an empty cache if there is none.
    fn take_cache(&self, id: DirId) -> ListingCache {
        match self.cache.lock().take() {
            Some((cached_id, cache)) if cached_id == id => cache,
            _ => ListingCache::default(),
        }
    }
}

impl Opened {
    /// Opens the directory that has this name now.
    fn open(name: &Path) -> Result<Self, TargetError> {
        let if_missing = "a member does not create its backup directory: mount that volume, or else create the \
                          directory on the member's machine";
        let dir = OpenDir::open(name).map_err(|error| open_error(name, error, if_missing))?;
        Ok(Self { target: DirectoryTarget::new(&dir.path()), dir })
    }
}

impl OwnDirectory {
    /// Returns the directory that has the name now, adopted or not. Opens it unless it is open already.
    fn open_dir(&mut self) -> Result<(&mut Opened, &BackupDir), TargetError> {
        // A directory that has lost its name during this step is no longer the target.
        self.opened.take_if(|opened| opened.dir.displaced().is_some());

        let opened = match self.opened.take() {
            Some(opened) => opened,
            None => Opened::open(&self.dir.name)?,
        };
        Ok((self.opened.insert(opened), &self.dir))
    }

    /// Returns the open directory and its name. Fails unless this member may write and delete in that directory.
    fn open_to_write(&mut self) -> Result<(&mut Opened, &Path), TargetError> {
        let (opened, dir) = self.open_dir()?;
        let id = opened.dir.id();

        // A remount, or a network file system, may have renumbered the same directory.
        if !dir.is_adopted(id) {
            let objects = opened.target.list().map_err(error_with_name(&opened.dir, &dir.name))?;
            dir.adopt_if_allowed(id, &objects);
        }

        if !dir.is_adopted(id) {
            return Err(transient(format!(
                "{} was mounted over, unmounted or replaced, so nothing is written there: put the directory with the \
                 backups back, or run `{}` to use this one",
                dir.name.display(),
                Command::Backup(BackupAction::AcceptLoss)
            )));
        }
        Ok((opened, &dir.name))
    }
}

impl Target for OwnDirectory {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        let (Opened { dir, target }, name) = self.open_to_write()?;
        let upload = target.begin(meta).map_err(error_with_name(dir, name))?;
        Ok(Box::new(OwnUpload { upload, dir, name }))
    }

    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        let (Opened { dir, target }, backup_dir) = self.open_dir()?;

        let mut cache = backup_dir.take_cache(dir.id());
        let objects = cache.list(target).map_err(error_with_name(dir, &backup_dir.name))?;
        *backup_dir.cache.lock() = Some((dir.id(), cache));

        backup_dir.adopt_if_allowed(dir.id(), &objects);
        Ok(objects)
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        // Bit rot changes no timestamp. So when a backup is read, the next listing reads its metadata again too.
        if let Some((_, cache)) = &mut *self.dir.cache.lock() {
            cache.forget(id);
        }
        DirectoryTarget::new(&self.dir.name).download(id)
    }

    fn recorded_hash(&self, id: &str) -> Option<String> {
        DirectoryTarget::new(&self.dir.name).recorded_hash(id)
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        let (Opened { dir, target }, name) = self.open_to_write()?;
        target.remove(id).map_err(error_with_name(dir, name))
    }
}

impl Upload for OwnUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.upload.write(chunk).map_err(error_with_name(self.dir, self.name))
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let Self { upload, dir, name } = *self;
        let receipt = upload.finish(sha256).map_err(error_with_name(dir, name))?;

        // The backup is complete, but a restore would not find it under the name.
        if let Some(displaced) = dir.displaced() {
            return Err(transient(format!("{displaced} while a backup was written")));
        }
        Ok(UploadReceipt { location: text_with_name(&receipt.location, dir, name), ..receipt })
    }

    fn abort(self: Box<Self>) {
        self.upload.abort();
    }
}

/// Replaces the internal path of an open directory in `text` by the name that the operator knows.
fn text_with_name(text: &str, dir: &OpenDir, name: &Path) -> String {
    let internal_path = dir.path();
    let name = name.to_string_lossy();
    text.replace(&*internal_path.to_string_lossy(), name.trim_end_matches('/'))
}

/// Returns a function that applies [`text_with_name`] to the text of an error.
fn error_with_name<'a>(dir: &'a OpenDir, name: &'a Path) -> impl Fn(TargetError) -> TargetError + 'a {
    move |error| match error {
        TargetError::Transient { text, retry_ms } => {
            TargetError::Transient { text: text_with_name(&text, dir, name), retry_ms }
        }
        TargetError::Permanent(text) => TargetError::Permanent(text_with_name(&text, dir, name)),
    }
}

/// Returns an error after which the caller may try again at any time.
fn transient(text: String) -> TargetError {
    TargetError::Transient { text, retry_ms: 0 }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const OWN: u64 = 7;

    fn meta(id: &str, cluster: u64) -> ObjectMeta {
        ObjectMeta { id: id.to_owned(), cluster, ..ObjectMeta::default() }
    }

    fn write(target: &mut dyn Target, id: &str, cluster: u64) -> Result<UploadReceipt, TargetError> {
        target.begin(&meta(id, cluster))?.finish([0; 32])
    }

    #[test]
    fn only_the_returning_volume_or_an_empty_directory_on_the_same_one_is_adopted() {
        let foreign = Newcomer { is_on_same_volume: true, has_own_backups: false, has_any_backups: true };
        let empty = Newcomer { has_any_backups: false, ..foreign };
        assert!(may_adopt(empty) && may_adopt(Newcomer { has_own_backups: true, is_on_same_volume: false, ..foreign }));
        assert!(!may_adopt(foreign) && !may_adopt(Newcomer { is_on_same_volume: false, ..empty }));
    }

    #[test]
    fn nothing_changes_in_another_clusters_directory_until_an_operator_says_so() {
        let home = tempfile::tempdir().unwrap();
        let [name, other, moved] = ["backups", "other", "moved"].map(|name| home.path().join(name));
        [&name, &other].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        write(&mut DirectoryTarget::new(&other), "theirs", OWN + 1).unwrap();
        let dir = BackupDir::new(&name, OWN);
        let mut target = dir.target();
        target.list().unwrap();
        assert_eq!(write(&mut target, "first", OWN).unwrap().location, name.join("first").display().to_string());

        let upload = target.begin(&meta("second", OWN)).unwrap();
        fs::rename(&name, &moved).unwrap();
        fs::rename(&other, &name).unwrap();
        assert!(upload.finish([0; 32]).is_err() && moved.join("second").exists());
        assert_eq!(target.list().unwrap().len(), 1);
        let refusal = write(&mut target, "third", OWN).unwrap_err().to_string();
        assert!(refusal.contains("--accept-loss") && target.remove("theirs").is_err(), "{refusal}");
        assert_eq!(fs::read_dir(&name).unwrap().count(), 1);

        dir.forget();
        target.list().unwrap();
        write(&mut target, "third", OWN).unwrap();
    }
}
