//! Tracks which store in the data directory is in use.
//!
//! A member's first store is `store`. A received Raft snapshot becomes a second store next to it. The file `current` then names
//! that store and its snapshot index. The WAL records the snapshot a moment later; after a crash in between, the next start
//! does so. A start removes the other stores, once it has found that the named one fits the WAL. The file may be stale.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result};
use kuorum_base::files::{self, ballast};
use kuorum_store::storage::StorageError;
use kuorum_wal::{Index, SnapshotMark, Term};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::corruption::CorruptionError;
use super::replace_file;

const FILE: &str = "current";
const TEMPORARY: &str = "current.tmp";
/// The name of a member's first store.
pub(super) const FIRST: &str = "store";
/// Two markers that are named like index checkpoints of no store, because builds of every level remove those at a start. The
/// first is left by a restore. The second (see `founding`) is kept by builds that have feature levels.
pub(super) const NEVER_STARTED: &str = "index-0";
pub(super) const FOUNDER: &str = "index-00";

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

    fn is_intact(&self) -> bool {
        self.unknown.is_empty() && self.crc32c.is_none_or(|checksum| checksum == self.checksum())
    }

    /// A field of a newer build. The checksum's name with one wrong byte is corruption instead.
    fn newer_field(&self) -> Option<&String> {
        let differences = |name: &str| name.bytes().zip("crc32c".bytes()).filter(|(one, other)| one != other).count();
        let is_garbled = |name: &str| self.crc32c.is_none() && name.len() == "crc32c".len() && differences(name) == 1;
        self.unknown.keys().find(|name| !is_garbled(name))
    }
}

pub(super) struct StoreInUse {
    /// The name of its directory.
    pub(super) store: String,
    /// The Raft snapshot that the store was made from, if any.
    pub(super) mark: Option<SnapshotMark>,
}

/// Makes a received Raft snapshot the store in use. Durable when this returns.
pub(super) fn switch(member_dir: &Path, store: &str, mark: &SnapshotMark) -> io::Result<()> {
    let (index, term) = (mark.index.get(), mark.term.get());
    let (voters, learners) = (mark.voters.clone(), mark.learners.clone());
    let mut content =
        CurrentFile { store: store.to_owned(), index, term, voters, learners, crc32c: None, unknown: BTreeMap::new() };
    content.crc32c = Some(content.checksum());
    let content = serde_json::to_vec(&content)?;
    ballast::retry_if_full(files::is_no_space, || replace_file(member_dir, FILE, TEMPORARY, &content))
}

/// Finds the store in use, and changes nothing.
pub(super) fn read(member_dir: &Path) -> Result<StoreInUse> {
    let path = member_dir.join(FILE);
    let corrupt = |problem: &str| anyhow::Error::new(CorruptionError(format!("{}: {problem}", path.display())));
    let current = match fs::read(&path) {
        Ok(bytes) => {
            let read = serde_json::from_slice::<CurrentFile>(&bytes).ok();
            if let Some(field) = read.as_ref().and_then(CurrentFile::newer_field) {
                return Err(StorageError::TooNew { what: format!("{} has the field {field:?}", path.display()) }.into());
            }
            let Some(content) = read.filter(|content| is_store(&content.store) && content.is_intact()) else {
                return Err(corrupt("does not name the store in use"));
            };
            let CurrentFile { store, index, term, voters, learners, .. } = content;
            if !member_dir.join(&store).exists() && has_stores(member_dir)? {
                return Err(corrupt(&format!("names {store}, which is not there; another store is")));
            }
            let (index, term) = (Index::new(index), Term::new(term));
            StoreInUse { store, mark: Some(SnapshotMark { index, term, voters, learners }) }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let is_intact = member_dir.join(FIRST).exists() || !has_stores(member_dir)?;
            if !is_intact {
                return Err(corrupt("lost, and with it which store is in use"));
            }
            StoreInUse { store: FIRST.to_owned(), mark: None }
        }
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    Ok(current)
}

/// The directory's store, if it has only one. That needs no file `current`.
pub(super) fn only(member_dir: &Path) -> Option<StoreInUse> {
    let names = fs::read_dir(member_dir).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let [store] = names.filter(|name| is_store(name)).collect::<Vec<_>>().try_into().ok()?;
    Some(StoreInUse { store, mark: None })
}

/// Whether a name is that of a store's directory.
pub(super) fn is_store(name: &str) -> bool {
    name == FIRST || name.strip_prefix("store-").is_some_and(|index| u64::from_str_radix(index, 16).is_ok())
}

/// Whether a directory entry belongs to a store.
pub(super) fn is_known(name: &str) -> bool {
    [FILE, TEMPORARY].contains(&name) || is_store(name) || store_of_checkpoint(name).is_some()
}

/// The store to which an index checkpoint belongs.
fn store_of_checkpoint(name: &str) -> Option<String> {
    let checkpoint = name.strip_suffix(".tmp").unwrap_or(name);
    checkpoint.strip_prefix("index").map(|rest| format!("store{rest}")).filter(|store| is_store(store))
}

/// Whether the directory has any store, in use or not.
pub(super) fn has_stores(member_dir: &Path) -> io::Result<bool> {
    if !member_dir.is_dir() {
        return Ok(false);
    }
    let mut entries = fs::read_dir(member_dir)?;
    Ok(entries.any(|entry| entry.is_ok_and(|entry| entry.file_name().to_str().is_some_and(is_store))))
}

/// Removes all stores but this one.
pub(super) fn remove_others(member_dir: &Path, current: &str) -> io::Result<()> {
    for entry in fs::read_dir(member_dir)? {
        let entry = entry?;
        let Some(name) = entry.file_name().to_str().map(str::to_owned) else { continue };
        if is_store(&name) && name != current {
            fs::remove_dir_all(entry.path())?;
        }
        // A checkpoint that was being written when its store was removed outlives that store.
        if name != FOUNDER && store_of_checkpoint(&name).is_some_and(|store| store != current) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_named_last_is_in_use_and_the_others_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        for store in ["store", "store-a", "store-1f", "storeroom"] {
            fs::create_dir(dir.path().join(store)).unwrap();
        }
        for file in ["index", "index-a", "lock"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        let mark = SnapshotMark { index: Index::new(31), term: Term::new(2), voters: vec![1], learners: vec![2] };
        switch(dir.path(), "store-1f", &mark).unwrap();
        let found = read(dir.path()).unwrap();
        assert_eq!((found.store.as_str(), found.mark), ("store-1f", Some(mark.clone())));
        remove_others(dir.path(), &found.store).unwrap();
        let mut left: Vec<String> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["current", "lock", "store-1f", "storeroom"]);

        switch(dir.path(), "store-a", &mark).unwrap();
        assert!(read(dir.path()).is_err(), "the file is stale");
        fs::write(dir.path().join("current"), "{").unwrap();
        assert!(read(dir.path()).is_err());
        fs::remove_file(dir.path().join("current")).unwrap();
        assert!(read(dir.path()).is_err(), "the only store may be the one in use");
        assert_eq!(only(dir.path()).unwrap().store, "store-1f");
        fs::create_dir(dir.path().join("store")).unwrap();
        let found = read(dir.path()).unwrap();
        assert_eq!((found.store.as_str(), found.mark), ("store", None));
    }

    #[test]
    fn a_field_of_a_newer_build_is_no_corruption() {
        let dir = tempfile::tempdir().unwrap();
        switch(dir.path(), "store-1f", &SnapshotMark::default()).unwrap();
        let written = fs::read_to_string(dir.path().join(FILE)).unwrap();
        let refusal = |from, to| {
            fs::write(dir.path().join(FILE), written.replace(from, to)).unwrap();
            read(dir.path()).err().unwrap()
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
