//! Notices tables that another program deletes or cuts while the store is open. A deleted one is written again from its
//! descriptor.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use kuorum_base::warn;
use lsm_tree::{AbstractTree as _, AnyTree, Table};

use super::corruption::{CHUNK_BYTES, check_table};
use super::error::{StorageError, io_error};
use super::tables::{self, OpenTables};
use super::trees::TABLES_DIR;
use super::{sync_dir, table_contents};

/// The name of a restored table until it is verified and synced. fjall ignores it beside the manifests.
const RESTORED_NAME: &str = "restored.new";

/// Verifies the end of each table, and keeps it open.
///
/// # Errors
/// `CorruptFile` for the first table that is cut, or deleted and not restored. Read errors are left to the scrub.
pub(super) fn rescue_deleted(tree: &AnyTree) -> Result<(), StorageError> {
    let (open, mut outcome) = (OpenTables::of(tree), Ok(()));
    for table in tables::in_use(tree) {
        match (table_contents::check(&table.path), open.get(&table)) {
            (Ok(()), None) => File::open(&*table.path).into_iter().for_each(|file| open.insert(&table, Arc::new(file))),
            (Err(error), opened) if error.is_corruption() => {
                let deleted = opened.filter(|_| matches!(table.path.try_exists(), Ok(false)));
                match deleted.map(|deleted| restore(&tree.tree_config().path, &table, &deleted)) {
                    Some(Ok(())) => open.close(&table),
                    Some(Err(_)) | None => outcome = outcome.and(Err(error)),
                }
            }
            (Ok(()), Some(_)) | (Err(_), _) => {}
        }
    }
    outcome
}

fn restore(keyspace: &Path, table: &Table, deleted: &File) -> Result<(), StorageError> {
    let (temporary, dir) = (keyspace.join(RESTORED_NAME), keyspace.join(TABLES_DIR));
    let restored = copy(deleted, &temporary)
        .map_err(io_error(&temporary))
        .and_then(|()| check_table(&temporary, table.checksum().into_u128(), &mut |_| ()))
        .and_then(|()| {
            fs::create_dir_all(&dir).and_then(|()| fs::rename(&temporary, &*table.path)).map_err(io_error(&dir))
        });
    if restored.is_err() {
        // Frees the space. If that fails too, the next attempt overwrites the file.
        fs::remove_file(&temporary).ok();
        return restored;
    }
    warn!("another program has deleted a table; it is restored", path = table.path.to_path_buf());
    sync_dir(&dir).and_then(|()| sync_dir(keyspace))
}

fn copy(from: &File, to: &Path) -> std::io::Result<()> {
    let (out, mut chunk, mut offset) = (File::create(to)?, vec![0; CHUNK_BYTES], 0);
    loop {
        let read = from.read_at(&mut chunk, offset)?;
        if read == 0 {
            return out.sync_data();
        }
        out.write_all_at(&chunk[..read], offset)?;
        offset += read as u64;
    }
}
