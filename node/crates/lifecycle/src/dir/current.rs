//! Tracks which store in the data directory is in use.
//!
//! A member's first store is `store`. A received Raft snapshot becomes a second store next to it. The file `current`
//! then names that store and its snapshot index. The WAL records the snapshot shortly after; after a crash in between,
//! the next start does so. A start removes the other stores, once it has found that the named one fits the WAL. The
//! file may be stale.

use std::collections::BTreeMap;

use anyhow::Result;
pub use kuorum_member::layout::{FIRST, is_store};
use kuorum_store::storage::StorageError;
use kuorum_wal::{Index, SnapshotMark, Term};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{Marker, MemberDir};
use crate::error::{CorruptionError, FileError};

/// The name of the checksum's field in the file.
const CHECKSUM_FIELD: &str = "crc32c";

/// The content of the file `current`: a store, and the Raft snapshot that it was made from.
#[derive(Serialize, Deserialize)]
struct CurrentFile {
    store: String,
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    /// The checksum of the other fields. Optional on reading.
    #[serde(default)]
    crc32c: Option<u32>,
    /// The fields that a newer build has added.
    #[serde(flatten, skip_serializing)]
    unknown: BTreeMap<String, IgnoredAny>,
}

impl CurrentFile {
    fn checksum(&self) -> u32 {
        let Self { store, index, term, voters, learners, .. } = self;
        crc32c::crc32c(format!("{store} {index} {term} {voters:?} {learners:?}").as_bytes())
    }

    /// Returns whether the file has no unknown field, and its checksum matches or is absent.
    fn is_intact(&self) -> bool {
        self.unknown.is_empty() && self.crc32c.is_none_or(|checksum| checksum == self.checksum())
    }

    /// Returns the name of a field that a newer build has added, if there is one.
    fn newer_field(&self) -> Option<&String> {
        self.unknown.keys().find(|name| !self.is_corrupt_checksum_name(name))
    }

    /// Returns whether an unknown field is the checksum, with one wrong byte in its name.
    fn is_corrupt_checksum_name(&self, name: &str) -> bool {
        if self.crc32c.is_some() || name.len() != CHECKSUM_FIELD.len() {
            return false;
        }
        let wrong_bytes = name.bytes().zip(CHECKSUM_FIELD.bytes()).filter(|(found, expected)| found != expected);
        wrong_bytes.count() == 1
    }
}

pub struct StoreInUse {
    /// The name of its directory.
    pub store: String,
    /// The Raft snapshot that the store was made from, if any.
    pub mark: Option<SnapshotMark>,
}

/// Makes a received Raft snapshot the store in use. Durable when this returns.
pub fn switch(dir: &MemberDir, store: &str, mark: &SnapshotMark) -> Result<(), FileError> {
    let mut content = CurrentFile {
        store: store.to_owned(),
        index: mark.index.get(),
        term: mark.term.get(),
        voters: mark.voters.clone(),
        learners: mark.learners.clone(),
        crc32c: None,
        unknown: BTreeMap::new(),
    };
    content.crc32c = Some(content.checksum());

    let json = serde_json::to_vec(&content).expect("numbers and a name are always JSON");
    dir.write(Marker::Current, json)
}

/// Finds the store in use, and changes nothing.
///
/// # Errors
/// A [`CorruptionError`] if the files do not show which store is in use. Another error if a newer build wrote them.
pub fn read(dir: &MemberDir) -> Result<StoreInUse> {
    let Some(json) = dir.read(Marker::Current)? else {
        // A member that has never received a Raft snapshot has no such file, and at most its first store.
        if !dir.path().join(FIRST).exists() && dir.has_stores()? {
            return Err(corruption(dir, "this file is missing, so it is unknown which store is in use"));
        }
        return Ok(StoreInUse { store: FIRST.to_owned(), mark: None });
    };

    let parsed = serde_json::from_str::<CurrentFile>(&json).ok();
    if let Some(field) = parsed.as_ref().and_then(CurrentFile::newer_field) {
        let what = format!("{} has the field {field:?}", dir.marker_path(Marker::Current).display());
        return Err(StorageError::TooNew { what }.into());
    }
    let Some(content) = parsed.filter(|content| is_store(&content.store) && content.is_intact()) else {
        return Err(corruption(dir, "this file is corrupt, and does not name the store in use"));
    };

    let CurrentFile { store, index, term, voters, learners, .. } = content;
    if !dir.path().join(&store).exists() && dir.has_stores()? {
        let problem = format!("this file names {store} as the store in use, but only other stores exist");
        return Err(corruption(dir, &problem));
    }
    let mark = SnapshotMark { index: Index::new(index), term: Term::new(term), voters, learners };
    Ok(StoreInUse { store, mark: Some(mark) })
}

/// Returns the error for a problem with the file `current`.
fn corruption(dir: &MemberDir, problem: &str) -> anyhow::Error {
    let path = dir.marker_path(Marker::Current);
    anyhow::Error::new(CorruptionError(format!("{}: {problem}", path.display())))
}

/// Returns whether a directory entry is the file `current`, a store, or a store's index checkpoint.
pub(crate) fn is_known(name: &str) -> bool {
    name.strip_suffix(".tmp").unwrap_or(name) == Marker::Current.name()
        || is_store(name)
        || store_of_checkpoint(name).is_some()
}

/// Returns the store to which an index checkpoint belongs: `store-1f` for `index-1f`. Returns `None` for other names.
pub(super) fn store_of_checkpoint(name: &str) -> Option<String> {
    let checkpoint = name.strip_suffix(".tmp").unwrap_or(name);
    let suffix = checkpoint.strip_prefix("index")?;
    let store = format!("store{suffix}");
    if is_store(&store) { Some(store) } else { None }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_store_named_last_is_in_use_and_the_others_are_removed() {
        let home = tempfile::tempdir().unwrap();
        let dir = MemberDir::within(home.path());
        dir.make().unwrap();
        for store in ["store", "store-a", "store-1f", "storeroom"] {
            fs::create_dir(dir.path().join(store)).unwrap();
        }
        for file in ["index", "index-a", "lock"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        let mark = SnapshotMark { index: Index::new(31), term: Term::new(2), voters: vec![1], learners: vec![2] };
        switch(&dir, "store-1f", &mark).unwrap();
        let found = read(&dir).unwrap();
        assert_eq!((found.store.as_str(), found.mark), ("store-1f", Some(mark.clone())));
        dir.retire_other_stores(&found.store).unwrap();
        let mut left: Vec<String> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["current", "lock", "store-1f", "storeroom"]);

        switch(&dir, "store-a", &mark).unwrap();
        assert!(read(&dir).is_err(), "the file is stale");
        fs::write(dir.path().join("current"), "{").unwrap();
        assert!(read(&dir).is_err());
        fs::remove_file(dir.path().join("current")).unwrap();
        assert!(read(&dir).is_err(), "the only store may be the one in use");
        fs::create_dir(dir.path().join("store")).unwrap();
        let found = read(&dir).unwrap();
        assert_eq!((found.store.as_str(), found.mark), ("store", None));
    }

    #[test]
    fn a_field_of_a_newer_build_is_no_corruption() {
        let home = tempfile::tempdir().unwrap();
        let dir = MemberDir::within(home.path());
        dir.make().unwrap();
        switch(&dir, "store-1f", &SnapshotMark::default()).unwrap();
        let written = fs::read_to_string(dir.path().join("current")).unwrap();
        let refusal = |from, to| {
            fs::write(dir.path().join("current"), written.replace(from, to)).unwrap();
            read(&dir).err().unwrap()
        };
        let newer = refusal("{", r#"{"engine":{"format":2},"#);
        assert!(!newer.is::<CorruptionError>() && newer.to_string().contains(r#"has the field "engine", which"#));
        assert!(refusal("crc32c", "crc32b").is::<CorruptionError>() && refusal("term", "terl").is::<CorruptionError>());
    }

    #[test]
    fn only_names_of_stores_and_their_checkpoints_are_known() {
        for name in ["store", "store-1f", "index", "index-1f", "current"] {
            assert!(is_known(name), "{name}");
        }
        for name in ["storeroom", "store-x", "index-", "wal"] {
            assert!(!is_known(name), "{name}");
        }
    }
}
