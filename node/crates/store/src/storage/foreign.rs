//! Finds files in the store's directory that fjall did not put there.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use kuorum_base::files::is_leftover_of_deletion;
use kuorum_base::warn;

use super::StorageError;
use super::error::io_error;
use super::trees::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};

/// Refuses foreign entries among the journals, the keyspace directories and their tables. On opening, fjall would panic
/// on them, report corruption, or delete them. Other files are ignored, and so are those of
/// [`move_leftovers_aside`].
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
            let is_from_macos = name == ".DS_Store" || name.starts_with("._");
            kind.is_file() && (name.parse::<u64>().is_ok() || is_from_macos || is_leftover_of_deletion(name))
        })?;
    }
    Ok(())
}

/// Moves the deleted tables that a network file system has left behind into the store's own directory, where fjall
/// ignores them. No other process may have the store open.
pub(super) fn move_leftovers_aside(store: &Path) -> Result<(), StorageError> {
    for keyspace in KEYSPACE_DIRS {
        let tables = store.join(KEYSPACES_DIR).join(keyspace).join(TABLES_DIR);
        for entry in fs::read_dir(tables).into_iter().flatten().flatten() {
            if !is_leftover_of_deletion(entry.file_name()) {
                continue;
            }

            let aside = store.join(entry.file_name()).with_added_extension(keyspace);
            match fs::rename(entry.path(), &aside) {
                Ok(()) => {
                    warn!("moved aside a deleted table that the file system had left; you can remove it", path = aside)
                }
                // Its last reader has just closed it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(io_error(&entry.path())(error)),
            }
        }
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
