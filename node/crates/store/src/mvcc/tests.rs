//! Tests of a store whose directory other programs have changed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::mvcc::large_values::tests::{KEYS, TestStore, Values, files, open, read};
use crate::storage::StorageError;

/// Copies the content of a directory into another, as unpacking an archive does.
fn unpack(from: &Path, over: &Path) {
    assert!(Command::new("cp").arg("-r").arg(from.join(".")).arg(over).status().unwrap().success());
}

/// Closes the store, copies its directory, and opens it again.
fn pack(test: TestStore) -> (TestStore, tempfile::TempDir, Values) {
    let archive = tempfile::tempdir().unwrap();
    let values = test.values.clone();
    (test.reopen(|dir| unpack(dir, archive.path())), archive, values)
}

/// Unpacks an archive over a store, which must then have the packed values, also after more writes and a restart.
#[track_caller]
fn assert_served_whole(used: TestStore, archive: &Path, packed: &Values) {
    let mut test = used.reopen(|dir| unpack(archive, dir));
    test.values = packed.clone();
    assert!(read(&test.store).unwrap() == *packed);
    test.churn(20);
    let test = test.reopen(|_| ());
    assert!(!test.store.0.storage.has_overlaps() && read(&test.store).unwrap() == test.values);
}

fn below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { below(&path) } else { vec![path] }).collect()
}

#[test]
fn an_older_archive_is_served_whole_over_later_copies() {
    for (before, after) in [(0, 300), (300, 300), (150, 1_500), (300, 10)] {
        let mut test = TestStore::new(true);
        test.churn(before);
        let (mut test, archive, packed) = pack(test);
        test.churn(after);
        test.store.defragment().unwrap();
        test.store.checkpoint_index().unwrap();
        assert_served_whole(test, archive.path(), &packed);
    }
}

#[test]
fn an_archive_of_another_history_is_served_whole() {
    for (packed_puts, used_puts) in [(0, 300), (300, 0), (400, 300)] {
        let mut test = TestStore::new(true);
        test.churn(packed_puts);
        (0..KEYS / 2).for_each(|key| test.put(key));
        let (_, archive, packed) = pack(test);
        // Other keys, and files that begin at other addresses.
        let mut used = TestStore::new(true).reopen(|_| ());
        used.put(KEYS);
        let mut used = used.reopen(|_| ());
        used.put(KEYS + 1);
        used.store.checkpoint_index().unwrap();
        used.churn(used_puts);
        assert_served_whole(used, archive.path(), &packed);
    }
}

#[test]
fn overlapping_value_files_that_are_both_needed_are_refused_and_kept() {
    let (mut test, archive, _) = pack(TestStore::new(true));
    test.churn(300);
    let (later, _) = test.close();
    let mut packed = files(archive.path());
    packed.sort();
    // The first copy has some values of this file, and lacks others of the next one.
    fs::remove_file(&packed[0].0).unwrap();
    for (path, _) in files(later.path()).into_iter().filter(|(path, _)| path.to_string_lossy().contains("copy-")) {
        fs::copy(&path, archive.path().join("store/values").join(path.file_name().unwrap())).unwrap();
    }
    let before = files(archive.path());
    let error = open(archive.path()).err().expect("the store opens");
    assert!(error.is_corruption() && error.to_string().contains("mixed copy"), "{error}");
    assert_eq!(files(archive.path()), before);
}

#[test]
#[ignore = "slow"]
fn each_lost_file_of_the_engine_is_harmless_or_named() {
    let mut test = TestStore::new(true);
    test.churn(50);
    test.store.checkpoint_index().unwrap();
    test.put(0);
    let (original, values) = test.close();
    let is_value_file = |path: &PathBuf| files(original.path()).iter().any(|(file, _)| file == path);
    for source in below(original.path()).into_iter().filter(|path| !is_value_file(path)) {
        let name = source.strip_prefix(original.path()).unwrap();
        let bytes = fs::read(&source).unwrap();
        let flipped =
            |at: usize| bytes.iter().enumerate().map(|(offset, byte)| byte ^ u8::from(offset == at)).collect();
        let cut = |length: usize| bytes[..length].to_vec();
        for content in
            [None, Some(cut(0)), Some(cut(bytes.len() / 2)), Some(flipped(0)), Some(flipped(bytes.len() / 2))]
        {
            let dir = tempfile::tempdir().unwrap();
            unpack(original.path(), dir.path());
            let path = dir.path().join(name);
            content.as_ref().map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)).unwrap();
            let scrubbed = open(dir.path()).and_then(|(store, _)| store.scrub(&mut |_| ()).map(|()| store));
            let what = format!("{} with {:?} bytes", name.display(), content.map(|content| content.len()));
            match scrubbed {
                Ok(store) => assert!(read(&store).unwrap() == values, "{what}"),
                // Nothing says whether `current` or its manifest is wrong.
                Err(StorageError::CorruptFile { path: named, .. }) if name.ends_with("current") => {
                    assert_eq!(named.parent(), path.parent(), "{what}");
                }
                Err(StorageError::CorruptFile { path: named, .. }) => {
                    assert!(named == path && name.starts_with("store/keyspaces"), "{what}: {}", named.display());
                }
                Err(error) => panic!("{what}: {error}"),
            }
        }
    }
}

#[test]
fn tables_that_are_deleted_from_an_open_store_are_written_again_and_a_cut_one_is_named() {
    let test = TestStore::new(false).reopen(|_| ());
    test.store.rewrite(crate::storage::Tolerance::HALF).unwrap();
    test.store.rescue_deleted_tables().unwrap();
    let dir = test.dir.path().join("store/keyspaces/1/tables");
    fs::remove_dir_all(&dir).unwrap();
    test.store.rescue_deleted_tables().unwrap();

    let table = below(&dir).remove(0);
    let bytes = fs::read(&table).unwrap();
    fs::write(&table, &bytes[..bytes.len() / 2]).unwrap();
    let found = test.store.rescue_deleted_tables().unwrap_err();
    assert!(matches!(&found, StorageError::CorruptFile { path, .. } if *path == table), "{found}");
    assert!(test.store.scrub_again(&found, &mut |_| ()).is_err());
    fs::write(&table, bytes).unwrap();
    test.store.scrub_again(&found, &mut |_| ()).unwrap();
    let test = test.reopen(|_| ());
    assert!(read(&test.store).unwrap() == test.values);
}

#[test]
fn each_file_of_the_meta_keyspace_that_the_next_start_needs_is_missed_at_once() {
    let test = TestStore::new(false).reopen(|_| ());
    let dir = test.dir.path().join("store/keyspaces/0");
    for file in below(&dir.join("tables")).into_iter().chain([dir.join("current")]) {
        let bytes = fs::read(&file).unwrap();
        fs::remove_file(&file).unwrap();
        let found = test.store.rescue_deleted_tables().unwrap_err();
        assert!(test.store.scrub_again(&found, &mut |_| ()).is_err());
        fs::write(&file, bytes).unwrap();
        test.store.scrub_again(&found, &mut |_| ()).unwrap();
    }
}

#[test]
fn a_copy_whose_index_is_unreadable_at_the_start_is_used_once_it_can_be_read() {
    let mut test = TestStore::new(true);
    test.churn(300);
    let (path, _) =
        files(test.dir.path()).into_iter().find(|(path, _)| path.to_string_lossy().contains("copy-")).unwrap();
    let bytes = fs::read(&path).unwrap();
    let test = test.reopen(|_| fs::write(&path, "").unwrap());
    assert!(read(&test.store).is_err());
    fs::write(&path, bytes).unwrap();
    test.store.repair_values(&mut || ()).unwrap();
    assert!(test.store.corrupt_values().is_empty() && read(&test.store).unwrap() == test.values);
}

#[test]
fn a_value_file_that_is_cut_in_an_open_store_asks_for_one_scrub() {
    let test = TestStore::new(true);
    fs::write(&files(test.dir.path())[0].0, "").unwrap();
    assert_eq!([(); 2].map(|()| test.store.take_corruption_flag()), [true, false]);
}
