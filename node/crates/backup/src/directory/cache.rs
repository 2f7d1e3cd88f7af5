//! The complete backups of a directory's last listing, so that the next one need not read their metadata again.
//!
//! Each listing reads all names, and so notices at once that a backup is gone. A change of the files inside a backup
//! takes a `stat` to notice. Each listing does that for the newest backups, and for the next group of the others.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{DATA_FILE, DirectoryTarget, META_FILE};
use crate::target::{ListedObject, TargetError};

/// The number of newest backups whose files each listing checks.
const NEWEST_CHECKED: usize = 64;
/// The backups in one group. Groups are larger if there would be more than [`GROUPS_MAX`].
const GROUP_BACKUPS: usize = 128;
const GROUPS_MAX: usize = 32;

/// The complete backups of the last listing. The cache is no larger than a listing.
#[derive(Default)]
pub(crate) struct ListingCache {
    backups: BTreeMap<String, CachedBackup>,
    /// The number of listings so far. It selects the group that is checked next.
    listings: usize,
}

struct CachedBackup {
    object: ListedObject,
    /// The versions of its data file and of its metadata, from before the metadata was read.
    versions: [FileVersion; 2],
}

/// The attributes of a file that change when it is written or replaced.
#[derive(PartialEq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    /// Seconds and nanoseconds.
    ctime: (i64, i64),
}

impl ListingCache {
    /// Lists the directory, and reads the metadata only of the backups that are not cached.
    pub(crate) fn list(&mut self, target: &DirectoryTarget) -> Result<Vec<ListedObject>, TargetError> {
        if self.finds_changed_files(&target.path) {
            // The cause may have hit other backups too.
            self.backups.clear();
        }
        self.listings = self.listings.wrapping_add(1);

        // Only the backups that are still listed return to the cache.
        let mut previous = std::mem::take(&mut self.backups);
        target.list_by(|name| match previous.remove_entry(name) {
            Some((name, cached)) => {
                let object = cached.object.clone();
                self.backups.insert(name, cached);
                Ok(Some(object))
            }
            None => self.read_and_cache(target, name),
        })
    }

    /// Drops a backup from the cache, so that the next listing reads its metadata again.
    pub(crate) fn forget(&mut self, id: &str) {
        self.backups.remove(id);
    }

    /// Reads a directory entry, and caches it if it is a complete backup. Returns `None` if it is not a backup.
    fn read_and_cache(&mut self, target: &DirectoryTarget, name: &str) -> Result<Option<ListedObject>, TargetError> {
        // The versions come first, so that a change during the read is noticed later.
        let versions = file_versions(&target.path.join(name));
        let Some(object) = target.object(name)? else { return Ok(None) };

        if object.is_complete
            && let Some(versions) = versions
        {
            self.backups.insert(name.to_owned(), CachedBackup { object: object.clone(), versions });
        }
        Ok(Some(object))
    }

    /// Checks the files of the newest backups, and of the next group of the others. Returns true if a file has changed.
    fn finds_changed_files(&self, dir: &Path) -> bool {
        let groups = self.backups.len().div_ceil(GROUP_BACKUPS).clamp(1, GROUPS_MAX);
        let due_group = self.listings % groups;
        let first_of_newest = self.backups.len().saturating_sub(NEWEST_CHECKED);

        for (position, (id, cached)) in self.backups.iter().enumerate() {
            // A hash selects the group, since a position would shift as old backups expire.
            let group = crc32c::crc32c(id.as_bytes()) as usize % groups;
            if position < first_of_newest && group != due_group {
                continue;
            }

            let folder = dir.join(id);
            if file_versions(&folder).as_ref() == Some(&cached.versions) {
                continue;
            }
            // The deletion of a whole backup is normal, and the listing notices it.
            let is_deleted = matches!(folder.try_exists(), Ok(false));
            if !is_deleted {
                return true;
            }
        }
        false
    }
}

/// Returns the versions of the two files in a backup's folder, or `None` if `stat` fails for one.
fn file_versions(folder: &Path) -> Option<[FileVersion; 2]> {
    let data = file_version(&folder.join(DATA_FILE))?;
    let meta = file_version(&folder.join(META_FILE))?;
    Some([data, meta])
}

/// Returns the version of a file, or `None` if `stat` fails.
fn file_version(path: &Path) -> Option<FileVersion> {
    let file = fs::metadata(path).ok()?;
    Some(FileVersion { inode: file.ino(), bytes: file.len(), ctime: (file.ctime(), file.ctime_nsec()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::{ObjectMeta, Target as _};

    const COUNT: usize = 3 * GROUP_BACKUPS;

    #[test]
    fn a_listing_reads_no_known_metadata_and_still_finds_each_loss() {
        let dir = tempfile::tempdir().unwrap();
        let path = |number: usize| dir.path().join(format!("{number:03}"));
        let mut target = DirectoryTarget::new(dir.path());
        target.begin(&ObjectMeta { id: "000".into(), ..ObjectMeta::default() }).unwrap().finish([0; 32]).unwrap();
        for number in 1..COUNT {
            fs::create_dir(path(number)).unwrap();
            for file in [DATA_FILE, META_FILE] {
                fs::copy(path(0).join(file), path(number).join(file)).unwrap();
            }
        }
        let mut cache = ListingCache::default();
        assert_eq!(cache.list(&target).unwrap(), target.list().unwrap());

        // Only the cache has this revision.
        cache.backups.values_mut().for_each(|cached| cached.object.meta.revision = 7);
        cache.forget("005");
        fs::remove_dir_all(path(COUNT - 2)).unwrap();
        let listed = cache.list(&target).unwrap();
        let read = Vec::from_iter(listed.iter().filter(|object| object.meta.revision != 7));
        assert_eq!((listed.len(), read.len()), (COUNT - 1, 1));

        let mut incomplete = || cache.list(&target).unwrap().iter().filter(|object| !object.is_complete).count();
        fs::write(path(COUNT - 1).join(META_FILE), "{}").unwrap();
        assert_eq!(incomplete(), 1);
        fs::write(path(1).join(DATA_FILE), "longer").unwrap();
        assert_eq!([incomplete(), incomplete(), incomplete()][2], 2);
    }
}
