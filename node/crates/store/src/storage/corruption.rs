//! Detects corruption in the store's files that fjall would silently ignore.
//!
//! Before fjall opens the store, [`check_before_open`] reads its manifests (the lists of tables). Tables have a
//! checksum for each block, so fjall never serves a corrupt block. [`check_table`] scrubs a whole table, to find
//! corruption before a client needs the data.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::error::{StorageError, corrupt_file, io_error, retry_read};
use super::table_contents::{self, ListedTable};
use super::trees::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};

/// The file that fjall locks while the store is open.
pub(super) const LOCK: &str = "lock";
/// A process that is exiting may still hold the lock.
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(10);
/// The file that names the current manifest: its number u64, its checksum u128, a byte for the kind of checksum.
const CURRENT: &str = "current";
const CURRENT_BYTES: usize = 8 + 16 + 1;

/// Bytes of a table read at a time.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// A block begins with "LSM" 3, its kind u8, the checksum u128 and the length u32 of its data, the length before
/// compression u32, and four bytes of a checksum over all that.
const BLOCK_MAGIC: &[u8] = b"LSM\x03";
const BLOCK_HEADER_BYTES: usize = 4 + 1 + 16 + 4 + 4 + 4;

const CHECKSUM_MISMATCH: &str = "checksum mismatch";

/// Returns whether any process has this store open, on any host. The probe is a shared lock, because NFS grants an
/// exclusive one only on a file that is open for writing.
pub fn is_open(store: &Path) -> bool {
    let Ok(lock) = File::open(store.join(LOCK)) else { return false };
    matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock))
}

/// Checks that no other process has the store open, and verifies the manifests and the ends of their tables.
///
/// # Errors
/// `CorruptFile`, with the file and the offset.
pub(super) fn check_before_open(store: &Path) -> Result<(), StorageError> {
    // No file may change while another process has the store open.
    let mut tries = 0;
    while is_open(store) {
        tries += 1;
        if tries == LOCK_TRIES {
            return Err(StorageError::Open { path: store.to_owned(), source: Box::new(fjall::Error::Locked) });
        }
        std::thread::sleep(LOCK_PAUSE);
    }
    check_listed(store, |path, _| table_contents::check(path))
}

/// Replaces an error of fjall, which names no file, by that of the first corrupt table. That reads all tables.
pub(super) fn name_table(store: &Path, error: StorageError) -> StorageError {
    if !matches!(error, StorageError::Open { .. } | StorageError::Engine { .. }) || !error.is_corruption() {
        return error;
    }
    let named = check_listed(store, |path, checksum| check_table(path, checksum, &mut |_| ()));
    named.err().filter(StorageError::is_corruption).unwrap_or(error)
}

/// Verifies the manifests, and calls `check` with the path and the checksum of each table in them.
fn check_listed(store: &Path, check: impl Fn(&Path, u128) -> Result<(), StorageError>) -> Result<(), StorageError> {
    let keyspaces = KEYSPACE_DIRS.map(|keyspace| store.join(KEYSPACES_DIR).join(keyspace));
    for keyspace in keyspaces {
        check_keyspace(&keyspace, &check)?;
        // The last process may have ended before it synced `current`. fjall deletes the tables that the manifest does
        // not list.
        super::sync_dir(&keyspace)?;
    }
    Ok(())
}

/// Verifies fjall's own keyspace, which lists the others. It is small, and an open store neither reads nor changes it.
pub(super) fn check_meta_keyspace(store: &Path) -> Result<(), StorageError> {
    check_keyspace(&meta_keyspace(store), |path, _| table_contents::check(path))
}

pub(super) fn meta_keyspace(store: &Path) -> PathBuf {
    store.join(KEYSPACES_DIR).join(KEYSPACE_DIRS[0])
}

fn check_keyspace(
    keyspace: &Path,
    check: impl Fn(&Path, u128) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    for ListedTable { id, checksum, .. } in read_manifest(keyspace)? {
        check(&keyspace.join(TABLES_DIR).join(id.to_string()), checksum)?;
    }
    Ok(())
}

/// Verifies a manifest, and returns its tables. fjall ignores its checksum, and deletes a keyspace whose manifest is
/// missing.
pub(super) fn read_manifest(keyspace: &Path) -> Result<Vec<ListedTable>, StorageError> {
    let path = keyspace.join(CURRENT);
    let current = match fs::read(&path) {
        Ok(current) => current,
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(corrupt_file(&path, 0, "it is missing")),
        Err(error) => return Err(io_error(&path)(error)),
    };
    let Ok(current) = <[u8; CURRENT_BYTES]>::try_from(current) else {
        return Err(corrupt_file(&path, 0, "it has the wrong length"));
    };
    let (number, rest) = current.split_first_chunk().expect("it is longer than a number");
    let manifest = keyspace.join(format!("v{}", u64::from_le_bytes(*number)));
    match fs::read(&manifest) {
        Ok(bytes) if xxh3_128(&bytes).to_le_bytes() == rest[..16] => {
            table_contents::listed_tables(&bytes).ok_or_else(|| corrupt_file(&manifest, 0, "it is malformed"))
        }
        Ok(_) => Err(corrupt_file(&manifest, 0, "it does not match the checksum in `current` beside it")),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(corrupt_file(&manifest, 0, "it is missing, and `current` beside it names it"))
        }
        Err(error) => Err(io_error(&manifest)(error)),
    }
}

/// The number of the manifest that a keyspace's directory names as current.
pub(super) fn manifest_number(keyspace: &Path) -> Option<u64> {
    fs::read(keyspace.join(CURRENT)).ok()?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Verifies a table's checksum, and calls `pause` with the bytes read since the last call.
///
/// # Errors
/// `CorruptFile`, with the offset of the corrupt block. Also if the disk cannot read the table.
pub(super) fn check_table(path: &Path, checksum: u128, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
    let file = retry_read(path, 0, || File::open(path))?;
    let mut hash = Xxh3Default::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    loop {
        let read = retry_read(path, offset, || file.read_at(&mut chunk, offset))?;
        if read == 0 {
            break;
        }
        hash.update(&chunk[..read]);
        offset += read as u64;
        pause(read);
    }
    if hash.digest128() == checksum {
        return Ok(());
    }
    let offset = first_corrupt_block(&retry_read(path, 0, || fs::read(path))?);
    Err(corrupt_file(path, offset as u64, CHECKSUM_MISMATCH))
}

/// Reads a part of a table again, from the offset at which the disk has failed.
pub(super) fn probe_table(path: &Path, offset: u64) -> Result<(), StorageError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    retry_read(path, offset, || File::open(path)?.read_at(&mut chunk, offset)).map(drop)
}

/// The offset of the first corrupt block, or the end of the blocks when all are intact.
fn first_corrupt_block(table: &[u8]) -> usize {
    let mut offset = 0;
    while let Some(end) = intact_block(&table[offset..]) {
        offset += end;
    }
    offset
}

/// The length of the block that these bytes begin with, if it is intact.
fn intact_block(bytes: &[u8]) -> Option<usize> {
    let (header, data) = bytes.split_at_checked(BLOCK_HEADER_BYTES)?;
    let length = usize::try_from(u32::from_le_bytes(header[21..25].try_into().ok()?)).ok()?;
    let is_intact = header.starts_with(BLOCK_MAGIC) && xxh3_128(data.get(..length)?).to_le_bytes() == header[5..21];
    is_intact.then_some(BLOCK_HEADER_BYTES + length)
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Keyspace, Storage};

    const COMMITS: u32 = 400;
    const FLIPS: usize = 120;

    fn value(number: u32) -> Vec<u8> {
        format!("{number:>200}").into_bytes()
    }

    /// Makes a store with tables in two levels.
    fn fill(path: &Path) {
        let storage = Storage::open_small(path, CompactionFloor::new().filters()).unwrap();
        for number in 1..=COMMITS {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, number.to_be_bytes(), value(number));
            batch.put(Keyspace::Rev, number.to_be_bytes(), value(number));
            batch.put(Keyspace::Sys, "last", number.to_be_bytes());
            batch.commit().unwrap();
            if number == COMMITS / 2 {
                storage.rewrite().unwrap();
            }
        }
        storage.persist().unwrap();
    }

    /// Opens the store and reads all of it. An error means that corruption was detected.
    fn read_all(path: &Path) -> Result<(), StorageError> {
        let storage = Storage::open_small(path, CompactionFloor::new().filters())?;
        let view = storage.view();
        let last =
            view.get(Keyspace::Sys, b"last")?.map_or(0, |record| u32::from_be_bytes(record[..].try_into().unwrap()));
        for keyspace in [Keyspace::Kv, Keyspace::Rev] {
            let mut expected = 1_u32;
            for record in view.scan(keyspace, (Bound::Unbounded, Bound::Unbounded)) {
                let (key, found) = record?;
                assert_eq!((&key[..], &found[..]), (&expected.to_be_bytes()[..], &value(expected)[..]), "WRONG record");
                expected += 1;
            }
            assert!(expected > last, "WRONG end: records up to {} of {last}", expected - 1);
        }
        Ok(())
    }

    fn files(dir: &Path, found: &mut Vec<PathBuf>) {
        let mut entries: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        entries.sort();
        for path in entries {
            match path.is_dir() {
                true => files(&path, found),
                false => found.push(path),
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_flipped_byte_is_found_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        fill(&path);
        let mut all = Vec::new();
        files(&path, &mut all);
        let originals: Vec<(PathBuf, Vec<u8>)> = all
            .into_iter()
            .map(|file| (file.strip_prefix(&path).unwrap().to_owned(), fs::read(file).unwrap()))
            .collect();
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        let mut refused = 0;
        for _ in 0..FLIPS {
            fs::remove_dir_all(&path).unwrap();
            let flipped = random.random_range(0..originals.len());
            let (name, original) = &originals[flipped];
            let used = original.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
            let at = random.random_range(0..used);
            for (file, bytes) in &originals {
                let file = path.join(file);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                let mut bytes = bytes.clone();
                if file.ends_with(name) && !bytes.is_empty() {
                    bytes[at] ^= 1 << random.random_range(0..8);
                }
                fs::write(file, bytes).unwrap();
            }
            // fjall panics on some corruption. The server then exits with an error message.
            let read = catch_unwind(AssertUnwindSafe(|| read_all(&path)));
            match read {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    assert!(error.is_corruption(), "{} at {at}: {error}", name.display());
                    refused += 1;
                }
                Err(panic) => {
                    let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                    assert!(!text.contains("WRONG"), "{} at {at}: {text}", name.display());
                    refused += 1;
                }
            }
        }
        assert!(refused > FLIPS / 4, "{refused} of {FLIPS} were found");
    }

    #[test]
    fn a_table_with_a_bad_end_is_named_unless_it_is_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        fill(&path);
        let unfinished = path.join("keyspaces/1/tables/999999");
        fs::write(&unfinished, "torn").unwrap();
        read_all(&path).unwrap();
        assert!(!unfinished.exists());
        let keyspace = path.join("keyspaces/1");
        let manifest = fs::read(keyspace.join(format!("v{}", manifest_number(&keyspace).unwrap()))).unwrap();
        let table = keyspace.join(format!("tables/{}", table_contents::listed_tables(&manifest).unwrap()[0].id));
        let original = fs::read(&table).unwrap();
        let assert_named = |corruption: &str| match read_all(&path) {
            Err(StorageError::CorruptFile { path, .. }) if path == table => {}
            other => panic!("{corruption}: {other:?}"),
        };
        for length in [0, 20, original.len() / 2, original.len() - 1] {
            fs::write(&table, &original[..length]).unwrap();
            assert_named(&format!("cut to {length}"));
        }
        fs::remove_file(&table).unwrap();
        assert_named("deleted");
        let contents = original.windows(4).rposition(|magic| magic == b"TOC!").unwrap();
        for at in contents..original.len() - 8 {
            let mut bytes = original.clone();
            bytes[at] ^= 0x80;
            fs::write(&table, bytes).unwrap();
            assert_named(&format!("flipped at {at}"));
        }
        // Nothing reads the last eight bytes.
        fs::write(&table, [&original[..original.len() - 8], &[0xff; 8]].concat()).unwrap();
        read_all(&path).unwrap();
    }

    #[test]
    fn a_corrupt_table_is_reported_with_its_block_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let storage = Storage::open_small(&path, CompactionFloor::new().filters()).unwrap();
        for number in 1..=COMMITS {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, number.to_be_bytes(), value(number));
            batch.commit().unwrap();
        }
        storage.rewrite().unwrap();
        storage.check_tables(&mut |_| ()).unwrap();
        let mut tables = Vec::new();
        files(&path.join("keyspaces/1/tables"), &mut tables);
        let mut bytes = fs::read(&tables[0]).unwrap();
        let second = intact_block(&bytes).expect("a table begins with a block");
        bytes[second + BLOCK_HEADER_BYTES + 5] ^= 1;
        fs::write(&tables[0], bytes).unwrap();
        let error = storage.check_tables(&mut |_| ()).unwrap_err();
        assert!(error.to_string().contains(&format!("offset {second}")), "{error}");
    }
}
