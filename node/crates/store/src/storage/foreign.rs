//! Finds files in the store's directory that fjall did not put there.

use std::fs;
use std::path::Path;

use super::StorageError;
use super::trees::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};

/// Refuses foreign entries among the journals, the keyspace directories and their tables. On opening, fjall would panic
/// on them, report corruption, or delete them. Other files are ignored.
pub(super) fn refuse(store: &Path) -> Result<(), StorageError> {
    let is_journal = |name: &str| name.strip_suffix(".jnl").is_some_and(|number| number.parse::<u64>().is_ok());
    refuse_unless(store, |name, kind| {
        let extension = Path::new(name).extension();
        !extension.is_some_and(|extension| extension.eq_ignore_ascii_case("jnl"))
            || (is_journal(name) && kind.is_file())
    })?;
    let keyspaces = store.join(KEYSPACES_DIR);
    refuse_unless(&keyspaces, |name, kind| kind.is_file() || KEYSPACE_DIRS.contains(&name))?;
    for keyspace in KEYSPACE_DIRS {
        refuse_unless(&keyspaces.join(keyspace).join(TABLES_DIR), |name, kind| {
            kind.is_file() && (name.parse::<u64>().is_ok() || name == ".DS_Store" || name.starts_with("._"))
        })?;
    }
    Ok(())
}

/// Fails on the first entry of a directory that does not belong there. A missing directory is left to fjall.
fn refuse_unless(dir: &Path, belongs: impl Fn(&str, fs::FileType) -> bool) -> Result<(), StorageError> {
    let failed = |source| StorageError::Io { path: dir.to_owned(), source };
    if !dir.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let kind = entry.file_type().map_err(failed)?;
        if !entry.file_name().to_str().is_some_and(|name| belongs(name, kind)) {
            return Err(StorageError::ForeignFile { path: entry.path() });
        }
    }
    Ok(())
}
