//! Detects corruption in the store's files that fjall would silently ignore.
//!
//! Before fjall opens the store, [`check_before_open`] reads its journals and its manifests (the lists of tables). Tables have a
//! checksum for each block, so fjall never serves a corrupt block. [`check_table`] scrubs a whole table, to find corruption
//! before a client needs the data.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::fjall_engine::{KEYSPACE_DIRS, KEYSPACES_DIR};
use super::journal::{self, FlushedSeqnos, JournalTail, TrimmedJournal};
use super::{StorageError, journal_trim};

/// The directory of the keyspace `sys`, which holds the applied index.
const SYS_DIR: &str = KEYSPACE_DIRS[3];
/// The file that fjall locks while the store is open.
const LOCK: &str = "lock";
/// A process that is exiting may still hold the lock.
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(10);
/// The file that names the current manifest: its number u64, its checksum u128, a byte for the kind of checksum.
const CURRENT: &str = "current";
const CURRENT_BYTES: usize = 8 + 16 + 1;

/// Bytes of a table read at a time.
const CHUNK_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;
/// A block begins with "LSM" 3, its kind u8, the checksum u128 and the length u32 of its data, the length before compression
/// u32, and four bytes of a checksum over all that.
const BLOCK_MAGIC: &[u8] = b"LSM\x03";
const BLOCK_HEADER_BYTES: usize = 4 + 1 + 16 + 4 + 4 + 4;

const CHECKSUM_MISMATCH: &str = "checksum mismatch";

/// Checks everything but the tables, and prepares the journals for fjall.
///
/// # Errors
/// `CorruptFile`, with the file and the offset.
pub(super) fn check_before_open(store: &Path) -> Result<(), StorageError> {
    // No file may change while another process has the store open.
    if let Ok(lock) = File::open(store.join(LOCK)) {
        let is_held = |_| {
            let is_held = matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock));
            if is_held {
                std::thread::sleep(LOCK_PAUSE);
            }
            is_held
        };
        if (0..LOCK_TRIES).all(is_held) {
            return Err(StorageError::Open { path: store.to_owned(), source: Box::new(fjall::Error::Locked) });
        }
        lock.unlock().ok();
    }
    for keyspace in KEYSPACE_DIRS {
        check_manifest(&store.join(KEYSPACES_DIR).join(keyspace))?;
    }
    let (journals, mut flushed) = (journals(store).map_err(failed(store))?, journal_trim::flushed(store));
    let mut newest_batch = 0;
    for (at, (_, path)) in journals.iter().enumerate() {
        let (is_newest, mut unflushed) = (at + 1 == journals.len(), TrimmedJournal::new(flushed));
        match journal::read(path, &mut newest_batch, &mut unflushed).map_err(failed(path))? {
            JournalTail::Empty => {}
            JournalTail::OutOfOrder { offset } => return Err(corrupt_file(path, offset, "a batch is out of order")),
            // An older journal was synced before the next one began, so no crash has torn it.
            JournalTail::Torn { offset } | JournalTail::Hole { offset, .. } if !is_newest => {
                return Err(corrupt_file(path, offset, "a batch can't be read"));
            }
            // fjall syncs the journal before a flush, so the journal was once intact up to the flushed batch.
            JournalTail::Hole { offset, next } if is_flushed(store, next)? => {
                return Err(corrupt_file(path, offset, "a batch can't be read, and later ones are in the tables"));
            }
            // A power cut tears a journal like this. The WAL has the entries that follow.
            JournalTail::Torn { offset } | JournalTail::Hole { offset, .. } => truncate(path, offset)?,
        }
        if journal_trim::replace(path, &unflushed).map_err(failed(path))? {
            continue;
        }
        if is_newest {
            rewrite_in_place(path).map_err(failed(path))?;
        } else if unflushed.trimmed().is_some() {
            // A record must not stay in this journal while its removal is dropped from a later one.
            flushed = FlushedSeqnos::default();
        }
    }
    // The previous process may have ended right after it replaced a journal.
    File::open(store).and_then(|dir| dir.sync_all()).map_err(failed(store))
}

/// Truncates the newest journal's torn tail. fjall does too, but misses a batch that has its trailer and lost part of a value.
fn truncate(journal: &Path, offset: u64) -> Result<(), StorageError> {
    let file = File::options().write(true).open(journal).map_err(failed(journal))?;
    file.set_len(offset).and_then(|()| file.sync_all()).map_err(failed(journal))
}

/// Rewrites the newest journal in place. The previous process may have ended because an fsync failed. The OS then treats the
/// cached pages as clean, and the WAL would release entries that the journal only seems to hold. After the rewrite, the next
/// fsync covers the whole journal, and the WAL waits for that fsync.
fn rewrite_in_place(journal: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(journal)?;
    let (mut chunk, mut at) = (vec![0; CHUNK_BYTES], 0);
    loop {
        let read = file.read_at(&mut chunk, at)?;
        if read == 0 {
            return Ok(());
        }
        for page in chunk[..read].chunks(PAGE_BYTES) {
            // Skips the file's holes. They have no disk blocks yet, and the disk may be full.
            if page.iter().any(|byte| *byte != 0) {
                file.write_all_at(page, at)?;
            }
            at += page.len() as u64;
        }
    }
}

/// The journals, oldest first.
fn journals(store: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(".jnl"));
        if let Some(number) = name.and_then(|name| name.parse().ok()) {
            journals.push((number, path));
        }
    }
    journals.sort();
    Ok(journals)
}

/// Whether a table of `sys` holds this batch or a later one.
fn is_flushed(store: &Path, batch: u64) -> Result<bool, StorageError> {
    let path = store.join(KEYSPACES_DIR).join(SYS_DIR);
    let flushed =
        journal_trim::flushed_in(&path).map_err(|error| StorageError::Open { path, source: Box::new(error.into()) })?;
    Ok(flushed.is_some_and(|flushed| flushed >= batch))
}

/// Verifies a manifest. fjall ignores its checksum, and deletes a keyspace whose manifest is missing.
fn check_manifest(keyspace: &Path) -> Result<(), StorageError> {
    let path = keyspace.join(CURRENT);
    let current = match fs::read(&path) {
        Ok(current) => current,
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(corrupt_file(&path, 0, "it is missing")),
        Err(error) => return Err(failed(&path)(error)),
    };
    let Ok(current) = <[u8; CURRENT_BYTES]>::try_from(current) else {
        return Err(corrupt_file(&path, 0, "it has the wrong length"));
    };
    let (number, rest) = current.split_first_chunk().expect("it is longer than a number");
    let manifest = keyspace.join(format!("v{}", u64::from_le_bytes(*number)));
    match fs::read(&manifest) {
        Ok(bytes) if xxh3_128(&bytes).to_le_bytes() == rest[..16] => Ok(()),
        Ok(_) => Err(corrupt_file(&manifest, 0, CHECKSUM_MISMATCH)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(corrupt_file(&path, 0, "it names a missing manifest")),
        Err(error) => Err(failed(&manifest)(error)),
    }
}

/// Verifies a table's checksum, and calls `pause` with the bytes read since the last call.
///
/// # Errors
/// `CorruptFile`, with the offset of the corrupt block.
pub(super) fn check_table(path: &Path, checksum: u128, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
    let mut file = File::open(path).map_err(failed(path))?;
    let mut hash = Xxh3Default::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = file.read(&mut chunk).map_err(failed(path))?;
        if read == 0 {
            break;
        }
        hash.update(&chunk[..read]);
        pause(read);
    }
    if hash.digest128() == checksum {
        return Ok(());
    }
    let offset = first_corrupt_block(&fs::read(path).map_err(failed(path))?);
    Err(corrupt_file(path, offset as u64, CHECKSUM_MISMATCH))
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

fn corrupt_file(path: &Path, offset: u64, what: &'static str) -> StorageError {
    StorageError::CorruptFile { path: path.to_owned(), offset, what }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    let path = path.to_owned();
    move |source| StorageError::Io { path, source }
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

    /// The trailer of a batch in a journal.
    const END_BYTES: usize = 13;
    const COMMITS: u32 = 400;
    const FLIPS: usize = 120;

    fn value(number: u32) -> Vec<u8> {
        format!("{number:>200}").into_bytes()
    }

    /// Makes a store with records in tables, in the journal, and in both.
    fn fill(path: &Path) {
        let storage = Storage::open(path, CompactionFloor::new().filters()).unwrap();
        for number in 1..=COMMITS {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, number.to_be_bytes().to_vec(), value(number));
            batch.put(Keyspace::Rev, number.to_be_bytes().to_vec(), value(number));
            batch.put(Keyspace::Sys, "last", number.to_be_bytes().to_vec());
            batch.commit().unwrap();
            if number == COMMITS / 2 {
                storage.rewrite(u64::MAX).unwrap();
            }
        }
        storage.persist().unwrap();
    }

    /// Opens the store and reads all of it. An error means that corruption was detected.
    fn read_all(path: &Path) -> Result<(), StorageError> {
        let storage = Storage::open(path, CompactionFloor::new().filters())?;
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
    fn a_batch_that_lost_a_page_in_a_power_cut_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        for (key, value) in [("a", vec![1; 10]), ("b", vec![7; 20_000])] {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, key, value);
            batch.commit().unwrap();
        }
        storage.persist().unwrap();
        drop(storage);
        let journal = journals(&path).unwrap().pop().unwrap().1;
        let mut bytes = fs::read(&journal).unwrap();
        let lost = bytes.windows(64).position(|bytes| bytes == [7; 64]).unwrap() + 5_000;
        bytes[lost..lost + 4_096].fill(0);
        fs::write(&journal, bytes).unwrap();
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        let get = |key: &[u8]| storage.get(Keyspace::Kv, key).unwrap().map(|value| value.len());
        assert_eq!((get(b"a"), get(b"b")), (Some(10), None));
    }

    #[test]
    fn a_value_that_looks_like_a_batch_is_no_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        let put = |key: &'static str, value: Vec<u8>| {
            let mut batch = storage.batch();
            batch.put(Keyspace::Sys, key, value);
            batch.commit().unwrap();
            storage.persist().unwrap();
            fs::read(&journals(&path).unwrap().pop().unwrap().1).unwrap()
        };
        let journal = put("a", vec![1; 100]);
        let used = journal.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        // The first batch is in a table then.
        storage.rewrite(u64::MAX).unwrap();
        let mut journal = put("b", [&[7; 20_000][..], &journal[..used], &[7; 20_000]].concat());
        drop(storage);
        // The end of the last batch never reached the disk.
        let used = journal.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        journal[used - END_BYTES..].fill(0);
        fs::write(journals(&path).unwrap().pop().unwrap().1, journal).unwrap();
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        assert_eq!(storage.get(Keyspace::Sys, b"b").unwrap(), None);
    }

    #[test]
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
        let mut random = StdRng::seed_from_u64(1);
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
    fn a_corrupt_table_is_reported_with_its_block_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        for number in 1..=COMMITS {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, number.to_be_bytes().to_vec(), value(number));
            batch.commit().unwrap();
        }
        storage.rewrite(u64::MAX).unwrap();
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
