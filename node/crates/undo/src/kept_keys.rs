//! The new keys that the undo of a row has kept.
//!
//! A job deletes keys, and then imports stale ones. The undo of the import keeps them, since it deletes nothing. For
//! the undo of the delete, they would then look like somebody's later writes. So an undo records the versions that it
//! keeps, and the undo of an earlier delete may replace exactly those.
//!
//! A file has a hash of 8 bytes for each version. It is beside the records of [`super::resume`], and expires like them.
//! Without it, the keys are conflicts.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use kuorum_base::files;
use kuorum_client::output;
use kuorum_client::scratch_dir::has_expired;
use kuorum_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::resume::{self, key_hash};

const EXTENSION: &str = "kept";
/// The most versions that are remembered. Their hashes then take 18 MiB.
const VERSIONS_MAX: usize = 1_000_000;

/// A set of kept key versions, by their hashes.
#[derive(Default)]
pub(super) struct KeptKeys(HashSet<u64>);

impl KeptKeys {
    /// Reads the key versions that this user's undos have kept in a cluster. Expired and unreadable files are skipped.
    pub(super) fn read(cluster_id: u64) -> Self {
        let mut kept = Self::default();
        for path in resume::files() {
            if !is_of_cluster(&path, cluster_id) || has_expired(&path).unwrap_or(true) {
                continue;
            }
            let free_slots = VERSIONS_MAX - kept.0.len();
            kept.0.extend(resume::read_hashes(&path).into_iter().take(free_slots));
        }
        kept
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if exactly this version of the key was kept.
    pub(super) fn contains(&self, live: &KeyValue) -> bool {
        !self.is_empty() && self.0.contains(&version_hash(live))
    }

    /// Adds a version of a key, unless the set is full.
    pub(super) fn add(&mut self, live: &KeyValue) {
        if self.0.len() < VERSIONS_MAX {
            self.0.insert(version_hash(live));
        }
    }

    /// Saves this set as the record of an undo, in place of its earlier record. `identity` names the keys and the span
    /// of the undo. A failure only causes a warning.
    pub(super) fn save(&self, cluster_id: u64, identity: &str) {
        let name = format!("{cluster_id:x}-{:016x}.{EXTENSION}", key_hash(identity.as_bytes()));
        let path = resume::dir().map(|dir| dir.join(name));

        // An empty set is written only to replace an earlier record.
        if self.is_empty() && !path.as_deref().is_some_and(Path::exists) {
            return;
        }

        if let Err(error) = self.write(path) {
            output::warn(&[format!(
                "the list of new keys that this undo kept can't be saved in the cache directory ({error}). If you \
                 undo an earlier delete of these keys, they are conflicts, and need --overwrite"
            )]);
        }
    }

    /// Writes the hashes to `path`, atomically. Fails if `path` is `None`, which means that there is no cache
    /// directory.
    fn write(&self, path: Option<PathBuf>) -> io::Result<()> {
        let path = resume::create_parent_dir(path)?;
        let bytes = resume::encode_hashes(self.0.iter().copied());
        files::replace(&path, &path.with_extension("tmp"), &bytes, false)?;
        Ok(())
    }
}

/// Returns true if `path` names a file of kept keys of this cluster.
fn is_of_cluster(path: &Path, cluster_id: u64) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with(&format!("{cluster_id:x}-")) && name.ends_with(EXTENSION)
}

/// Returns a hash of the key, the value and the revisions of a version, so any later write changes it.
fn version_hash(version: &KeyValue) -> u64 {
    key_hash(&version.encode_to_vec())
}
