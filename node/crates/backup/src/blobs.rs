//! Reads a directory in the layout of the plugin backup-dir: one file for each backup, with the metadata in its name.
//!
//! ```text
//! DIR/ID@REVISION@RAFT_INDEX@CLUSTER@FORMAT@BASE
//! ```
//!
//! The SDK's `Blobs` writes these names, so a copy of a bucket or of a WebDAV folder has them too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::is_own_id;
use crate::target::{LISTED_MAX, ListedObject, ObjectMeta};

/// Backups with their files, by id.
pub(crate) type Blobs = BTreeMap<String, (ListedObject, PathBuf)>;

pub(crate) fn list(dir: &Path) -> io::Result<Blobs> {
    let mut blobs = Blobs::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some(meta) = entry.file_name().to_str().and_then(meta_of) else { continue };
        let bytes = match fs::metadata(entry.path()) {
            // A member has deleted it meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?.len(),
        };
        let object = ListedObject { meta: ObjectMeta { size_hint_bytes: bytes, ..meta }, bytes, is_complete: true };
        blobs.insert(object.meta.id.clone(), (object, entry.path()));
        if blobs.len() > LISTED_MAX {
            blobs.pop_first();
        }
    }
    Ok(blobs)
}

/// A subdirectory that has backups, as the plugin's setting `folder` makes it.
pub(crate) fn folder(dir: &Path) -> Option<PathBuf> {
    let paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    paths.filter(|path| list(path).is_ok_and(|blobs| !blobs.is_empty())).min()
}

/// Parses a name. That of an unfinished upload has a prefix or a suffix, which spoils one of the ids.
fn meta_of(name: &str) -> Option<ObjectMeta> {
    let [id, revision, raft_index, cluster, format, base] = name.split('@').collect::<Vec<_>>()[..] else {
        return None;
    };
    let checked = |id: &str| is_own_id(id).then(|| id.to_owned());
    Some(ObjectMeta {
        id: checked(id)?,
        base: if base.is_empty() { None } else { Some(checked(base)?) },
        revision: revision.parse().ok()?,
        raft_index: raft_index.parse().ok()?,
        cluster: u64::from_str_radix(cluster, 16).ok()?,
        size_hint_bytes: 0,
        format: percent_encoding::percent_decode_str(format).decode_utf8().ok()?.into_owned(),
    })
}
