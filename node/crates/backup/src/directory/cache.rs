//! The complete backups of a directory's last listing, so that the next one need not read their metadata again.
//!
//! Each listing reads all names, and so notices at once that a backup is gone. A change of the files inside a backup
//! takes a `stat` to notice. Each listing does that for the newest backups, and for the next part of the others.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{DATA_FILE, DirectoryTarget, META_FILE};
use crate::target::{ListedObject, TargetError};

const NEWEST_CHECKED: usize = 64;
/// The backups in one part. Parts are larger if there would be more than [`PARTS_MAX`].
const PART_BACKUPS: usize = 128;
const PARTS_MAX: usize = 32;

/// It is no larger than a listing.
#[derive(Default)]
pub(crate) struct ListingCache {
    backups: BTreeMap<String, CachedBackup>,
    listings: usize,
}

struct CachedBackup {
    object: ListedObject,
    version: [FileVersion; 2],
}

#[derive(PartialEq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    ctime: (i64, i64),
}

impl ListingCache {
    pub(crate) fn list(&mut self, target: &DirectoryTarget) -> Result<Vec<ListedObject>, TargetError> {
        if self.has_changed(&target.path) {
            // The cause may have hit other backups too.
            self.backups.clear();
        }
        self.listings = self.listings.wrapping_add(1);

        let mut before = std::mem::take(&mut self.backups);
        target.list_by(|name| {
            if let Some((name, cached)) = before.remove_entry(name) {
                let object = cached.object.clone();
                self.backups.insert(name, cached);
                return Ok(Some(object));
            }
            // The version comes first, so that a change during the read is noticed later.
            let version = version_of(&target.path.join(name));
            let Some(object) = target.object(name)? else { return Ok(None) };
            if let Some(version) = version.filter(|_| object.is_complete) {
                self.backups.insert(name.to_owned(), CachedBackup { object: object.clone(), version });
            }
            Ok(Some(object))
        })
    }

    pub(crate) fn forget(&mut self, id: &str) {
        self.backups.remove(id);
    }

    /// Whether the files have changed in one of the backups whose turn it is.
    fn has_changed(&self, dir: &Path) -> bool {
        let parts = self.backups.len().div_ceil(PART_BACKUPS).clamp(1, PARTS_MAX);
        let first_new = self.backups.len().saturating_sub(NEWEST_CHECKED);
        for (position, (id, cached)) in self.backups.iter().enumerate() {
            // A position would shift as old backups expire.
            let part = crc32c::crc32c(id.as_bytes()) as usize % parts;
            if position < first_new && part != self.listings % parts {
                continue;
            }
            let path = dir.join(id);
            if version_of(&path).as_ref() != Some(&cached.version) && !matches!(path.try_exists(), Ok(false)) {
                return true;
            }
        }
        false
    }
}

fn version_of(backup: &Path) -> Option<[FileVersion; 2]> {
    let of_file = |name| {
        let file = fs::metadata(backup.join(name)).ok()?;
        Some(FileVersion { inode: file.ino(), bytes: file.len(), ctime: (file.ctime(), file.ctime_nsec()) })
    };
    Some([of_file(DATA_FILE)?, of_file(META_FILE)?])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::{ObjectMeta, Target as _};

    const COUNT: usize = 3 * PART_BACKUPS;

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
