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

/// Lists the objects that a directory has in this layout: the newest [`LISTED_MAX`] at most.
pub(crate) fn list(dir: &Path) -> io::Result<Blobs> {
    let mut blobs = Blobs::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some(meta) = entry.file_name().to_str().and_then(parse_file_name) else { continue };
        let bytes = match fs::metadata(entry.path()) {
            Ok(file) => file.len(),
            // A member has deleted the file meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };

        let object = ListedObject { meta: ObjectMeta { size_hint_bytes: bytes, ..meta }, bytes, is_complete: true };
        blobs.insert(object.meta.id.clone(), (object, entry.path()));
        if blobs.len() > LISTED_MAX {
            blobs.pop_first();
        }
    }
    Ok(blobs)
}

/// Returns the first subdirectory, by name, that has backups in this layout. The plugin's setting `folder` makes such a
/// subdirectory. Returns `None` if there is none.
pub(crate) fn folder(dir: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    let has_backups = |path: &PathBuf| list(path).is_ok_and(|blobs| !blobs.is_empty());
    entries.map(|entry| entry.path()).filter(has_backups).min()
}

/// Returns the metadata in a file name, or `None` if the file is not a complete object.
fn parse_file_name(name: &str) -> Option<ObjectMeta> {
    let fields: Vec<&str> = name.split('@').collect();
    let [id, revision, raft_index, cluster, format, base] = fields[..] else { return None };
    let base = if base.is_empty() { None } else { Some(base) };

    // The name of an unfinished upload has a prefix or a suffix, which makes one of the two ids invalid.
    if !is_own_id(id) || !base.is_none_or(is_own_id) {
        return None;
    }

    Some(ObjectMeta {
        id: id.to_owned(),
        base: base.map(str::to_owned),
        revision: revision.parse().ok()?,
        raft_index: raft_index.parse().ok()?,
        cluster: u64::from_str_radix(cluster, 16).ok()?,
        size_hint_bytes: 0,
        format: percent_encoding::percent_decode_str(format).decode_utf8().ok()?.into_owned(),
    })
}
