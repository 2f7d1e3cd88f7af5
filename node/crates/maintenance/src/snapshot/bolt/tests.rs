//! Writes files and reads them back. The submodules test against a real etcd, and with corrupt files.

mod damage;
mod etcd;
mod mutation;

use std::io::Write as _;

use proptest::prelude::*;

use super::draft::{Content, Draft};
use super::format::{BUCKET_BYTES, HEADER_PAGES, Header, Kind, PAGE_HEAD_BYTES};
use super::page::Page;
use super::plan::PAGE_BYTES;
use super::{Bucket, Hashed, Plan, ReadError, Reader, Room, WriteError, Writer};

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Writes a file with these buckets.
fn written(buckets: &[(&str, Rows)]) -> Vec<u8> {
    let mut plan = Plan::default();
    for (name, rows) in buckets {
        plan.bucket(name);
        rows.iter().for_each(|(key, value)| plan.row(Room::of(key, value)));
    }
    let bytes = plan.file_bytes();
    let mut writer = Writer::new(plan, Vec::new()).unwrap();
    for (name, rows) in buckets {
        writer.bucket(name).unwrap();
        rows.iter().for_each(|(key, value)| writer.row(Room::of(key, value), key, value).unwrap());
    }
    let file = writer.finish().unwrap();
    assert_eq!(file.len() as u64, bytes);
    file
}

fn opened(bytes: &[u8]) -> Reader {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    Reader::open(file).unwrap()
}

fn rows_of(bucket: &Bucket<'_>) -> Rows {
    bucket.rows().map(|row| row.unwrap()).map(|row| (row.key.to_vec(), row.value.to_vec())).collect()
}

fn bucket<'a>(reader: &'a Reader, name: &str) -> Bucket<'a> {
    reader.root().unwrap().bucket(name.as_bytes()).unwrap().unwrap()
}

/// Checks bbolt's rules for a file (`Tx.Check`, `node.rebalance`). No page may be referenced twice, and no branch may have a
/// single child. Returns the number of free pages.
fn free_pages(reader: &Reader, pages: u64) -> u64 {
    fn visit(reader: &Reader, page: &Page, seen: &mut [bool]) {
        for id in page.pages() {
            assert!(!std::mem::replace(&mut seen[usize::try_from(id).unwrap()], true), "page {id} is referenced twice");
        }
        assert!(page.kind == Kind::Leaf || page.count() > 1, "page {} has a single child", page.id);
        for index in 0..page.count() {
            if page.kind == Kind::Branch {
                let child = reader.page(page.child(index), page.id).unwrap();
                assert_eq!(page.key(index), child.key(0));
                visit(reader, &child, seen);
            }
        }
    }
    let mut seen = vec![false; usize::try_from(pages).unwrap()];
    seen[..2].fill(true);
    let root = reader.root().unwrap();
    visit(reader, &root.root, &mut seen);
    for name in root.buckets() {
        visit(reader, &root.bucket(&name.unwrap()).unwrap().unwrap().root, &mut seen);
    }
    seen.iter().filter(|seen| !**seen).count() as u64
}

fn check(buckets: &[(&str, Rows)]) {
    let file = written(buckets);
    let reader = opened(&file);
    let names: Vec<_> = reader.root().unwrap().buckets().map(|name| name.unwrap()).collect();
    let mut expected: Vec<_> = buckets.iter().map(|(name, _)| name.as_bytes()).collect();
    expected.sort_unstable();
    assert_eq!(names, expected);
    for (name, rows) in buckets {
        let bucket = bucket(&reader, name);
        assert!(rows_of(&bucket) == *rows, "bucket {name} came back changed");
        for (key, value) in rows.iter().step_by(rows.len() / 10 + 1) {
            assert!(bucket.get(key).unwrap().unwrap() == value, "a value of {name} came back changed");
            assert_eq!(bucket.get(&[key.as_slice(), b"\0"].concat()).unwrap(), None);
        }
    }
    free_pages(&reader, (file.len() / PAGE_BYTES) as u64);
}

/// Makes common lengths, and lengths around those that fill a page.
fn lengths() -> impl Strategy<Value = usize> {
    let around_pages = (1_usize..6, 0_usize..80).prop_map(|(pages, less)| pages * PAGE_BYTES - less);
    prop_oneof![4 => 0_usize..400, 1 => 400_usize..9_000, 1 => around_pages, 1 => Just(PAGE_BYTES / 2 - 20)]
}

fn rows(count: impl Into<prop::collection::SizeRange>) -> impl Strategy<Value = Rows> {
    let row = (lengths(), lengths(), any::<u8>());
    prop::collection::vec(row, count).prop_map(|rows| {
        let numbered = rows.into_iter().enumerate();
        numbered.map(|(number, (key, value, fill))| (key_of(number, key), vec![fill; value])).collect()
    })
}

fn key_of(number: usize, length: usize) -> Vec<u8> {
    let mut key = format!("{number:08}").into_bytes();
    key.resize(key.len().max(length), b'k');
    key
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn what_was_written_is_read(first in rows(0..300), second in rows(0..5)) {
        check(&[("second", second), ("empty", Vec::new()), ("first", first)]);
    }

    #[test]
    fn rooms_may_be_too_large_and_rows_missing(rows in rows(1..300), extra in 0_usize..30, missing in 1_usize..5) {
        let room = |key: &[u8], value: &[u8]| Room { key: key.len(), value: value.len() + extra };
        let mut plan = Plan::default();
        plan.bucket("a");
        rows.iter().for_each(|(key, value)| plan.row(room(key, value)));
        let bytes = plan.file_bytes();
        let mut writer = Writer::new(plan, Vec::new()).unwrap();
        writer.bucket("a").unwrap();
        let mut kept = Rows::new();
        for (number, (key, value)) in rows.into_iter().enumerate() {
            if number / 20 % missing == 0 {
                writer.row(room(&key, &value), &key, &value).unwrap();
                kept.push((key, value));
            } else {
                writer.skip(room(&key, &value)).unwrap();
            }
        }
        let file = writer.finish().unwrap();
        prop_assert_eq!(file.len() as u64, bytes);
        let reader = opened(&file);
        prop_assert!(rows_of(&bucket(&reader, "a")) == kept);
        free_pages(&reader, (file.len() / PAGE_BYTES) as u64);
    }
}

#[test]
fn every_count_of_children_makes_a_tree_without_free_pages() {
    // The longest keys give a branch three children, the least number. etcd's revisions give it 120.
    for (key_bytes, counts) in [(1_300, 1..200), (18, 1..200), (18, 14_390..14_410)] {
        for count in counts {
            let rows: Rows = (0..count).map(|number| (key_of(number, key_bytes), vec![7; 4_000])).collect();
            let file = written(&[("a", rows)]);
            let reader = opened(&file);
            assert_eq!(free_pages(&reader, (file.len() / PAGE_BYTES) as u64), 0, "{count} rows, keys of {key_bytes}");
        }
    }
}

#[test]
fn a_file_of_nothing_is_read() {
    check(&[]);
}

#[test]
fn a_million_rows_are_read() {
    let rows = (0..1_000_000_usize).map(|number| (key_of(number, 17), vec![b'v'; number % 50])).collect();
    check(&[("key", rows)]);
}

#[test]
fn many_buckets_need_a_longer_list() {
    let names: Vec<String> = (0..200).map(|number| format!("bucket {number}")).collect();
    let buckets: Vec<(&str, Rows)> =
        names.iter().map(|name| (name.as_str(), vec![(b"a".to_vec(), Vec::new())])).collect();
    check(&buckets);
}

#[test]
fn large_rows_waste_little() {
    for value_bytes in [100, 600, 1_000, 1_400, 2_050, 3_000, 4_096, 5_000, 9_000, 30_000] {
        let rows: Rows = (0..1_000).map(|number| (key_of(number, 17), vec![1; value_bytes])).collect();
        let content = rows.len() * (16 + 17 + value_bytes);
        let leaves = written(&[("key", rows)]).len() - 5 * PAGE_BYTES;
        assert!(leaves * 100 < content * 113, "{content} bytes in rows of {value_bytes} take {leaves}");
    }
}

#[test]
fn a_hash_behind_the_file_is_checked() {
    let file = written(&[("a", vec![(b"key".to_vec(), b"value".to_vec())])]);
    assert!(!opened(&file).check_hash().unwrap());
    let mut hashed = Hashed::new(Vec::new());
    hashed.write_all(&file).unwrap();
    let (mut file, hash) = hashed.finish();
    file.extend_from_slice(&hash);
    assert!(opened(&file).check_hash().unwrap());
    file[8_192] ^= 1;
    let refused = opened(&file).check_hash().unwrap_err();
    assert_eq!(refused.to_string(), "the file is corrupt: it does not match the SHA-256 at its end");
}

#[test]
fn content_that_differs_from_the_plan_is_refused() {
    let planned = || {
        let mut plan = Plan::default();
        plan.bucket("a");
        plan.row(Room { key: 1, value: 1 });
        plan.bucket("b");
        Writer::new(plan, Vec::new()).unwrap()
    };
    let refusal = |done: Result<(), WriteError>| done.unwrap_err().to_string();
    let room = Room { key: 1, value: 1 };

    let mut writer = planned();
    assert_eq!(refusal(writer.bucket("b")), "writing a snapshot: bucket b is not the next one planned");
    let mut writer = planned();
    writer.bucket("a").unwrap();
    writer.row(room, b"b", b"").unwrap();
    assert!(
        refusal(writer.row(room, b"b", b""))
            .ends_with("bucket a: record b of 1 and 0 bytes does not come after the one before it")
    );
    assert!(refusal(writer.row(room, b"cc", b"")).ends_with("was planned with 1 and 1 bytes"));
    assert!(refusal(writer.row(room, b"", b"")).ends_with("is of a size that bbolt does not take"));
    assert!(refusal(writer.finish().map(drop)).contains("1 of 2 buckets"));
    let mut writer = planned();
    writer.bucket("a").unwrap();
    for key in 0..=255 {
        writer.row(Room { key: 1, value: 4_000 }, &[key], &[0; 4_000]).unwrap();
    }
    writer.bucket("b").unwrap();
    assert!(refusal(writer.finish().map(drop)).ends_with("2 of 2 buckets take 262 pages, where 4 were planned"));
}
