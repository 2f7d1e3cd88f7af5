//! Restores the files of fjall whose content is known: its lock, its format version and its empty journal.
//!
//! Without `version`, fjall would begin a new database in the directory. Without a journal, it would hide all records.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use kuorum_base::warn;

use super::corruption::LOCK;
use super::error::{StorageError, corrupt_file, io_error};
use super::values::VALUES_DIR;
use super::{journal, sync_dir};

const VERSION: &str = "version";
const VERSION_CONTENT: &[u8] = b"FJL\x03";
const FIRST_JOURNAL: &str = "0.jnl";

/// The manifests must have been verified. They show that the directory has a whole store in this format.
///
/// # Errors
/// `CorruptFile` for a file whose content is not known. Nothing is changed then.
pub(super) fn restore(store: &Path) -> Result<(), StorageError> {
    let mut lost: Vec<(&str, &[u8])> = Vec::new();
    let version = store.join(VERSION);
    let content = match fs::read(&version) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(io_error(&version))?,
    };
    match &content[..] {
        VERSION_CONTENT => {}
        [b'F', b'J', b'L', _] => return Err(corrupt_file(&version, 3, "it names another format")),
        _ => lost.push((VERSION, VERSION_CONTENT)),
    }
    if journal::journals(store)?.is_empty() {
        // No release that writes journals can open a store with value files.
        if !store.join(VALUES_DIR).is_dir() {
            return Err(corrupt_file(&store.join(FIRST_JOURNAL), 0, "the journal is missing"));
        }
        lost.push((FIRST_JOURNAL, b""));
    }
    if !fs::exists(store.join(LOCK)).map_err(io_error(store))? {
        lost.push((LOCK, b""));
    }
    for (name, content) in lost {
        let path = store.join(name);
        warn!("restored a missing or corrupt file of the store; it held no data", path = path.clone());
        let written = File::create(&path).and_then(|mut file| file.write_all(content).and_then(|()| file.sync_all()));
        written.map_err(io_error(&path)).and_then(|()| sync_dir(store))?;
    }
    Ok(())
}
