//! Writes files and reads them back. The submodules test against a real etcd, and with corrupt files.

mod corruption;
mod etcd;
mod mutation;

use std::io::Write as _;

use proptest::prelude::*;

use super::draft::{EntryContent, PageBuilder};
use super::format::{BUCKET_BYTES, BoltHeader, HEADER_PAGES, PAGE_HEADER_BYTES, PageKind};
use super::page::BoltPage;
use super::plan::PAGE_BYTES;
use super::{BoltBucket, BoltReadError, BoltReader, BoltWriteError, BoltWriter, FileLayout, HashingWriter, RecordSize};

type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// Writes a file with these buckets.
fn written(buckets: &[(&str, Records)]) -> Vec<u8> {
    let mut plan = FileLayout::default();
    for (name, records) in buckets {
        plan.bucket(name);
        records.iter().for_each(|(key, value)| plan.record(RecordSize::of(key, value)));
    }
    let bytes = plan.file_bytes();
    let mut writer = BoltWriter::new(plan, Vec::new()).unwrap();
    for (name, records) in buckets {
        writer.bucket(name).unwrap();
        records.iter().for_each(|(key, value)| writer.record(RecordSize::of(key, value), key, value).unwrap());
    }
    let file = writer.finish().unwrap();
    assert_eq!(file.len() as u64, bytes);
    file
}

fn opened(bytes: &[u8]) -> BoltReader {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    BoltReader::open(file).unwrap()
}

fn records_of(bucket: &BoltBucket<'_>) -> Records {
    bucket.records().map(|record| record.unwrap()).map(|record| (record.key.to_vec(), record.value.to_vec())).collect()
}

fn bucket<'a>(reader: &'a BoltReader, name: &str) -> BoltBucket<'a> {
    reader.root().unwrap().bucket(name.as_bytes()).unwrap().unwrap()
}

/// Checks bbolt's rules for a file (`Tx.Check`, `node.rebalance`). No page may be referenced twice, and no branch may
/// have a single child. Returns the number of free pages.
fn free_pages(reader: &BoltReader, pages: u64) -> u64 {
    fn visit(reader: &BoltReader, page: &BoltPage, seen: &mut [bool]) {
        for id in page.pages() {
            assert!(!std::mem::replace(&mut seen[usize::try_from(id).unwrap()], true), "page {id} is referenced twice");
        }
        assert!(page.kind == PageKind::Leaf || page.count() > 1, "page {} has a single child", page.id);
        for index in 0..page.count() {
            if page.kind == PageKind::Branch {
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

fn check(buckets: &[(&str, Records)]) {
    let file = written(buckets);
    let reader = opened(&file);
    let names: Vec<_> = reader.root().unwrap().buckets().map(|name| name.unwrap()).collect();
    let mut expected: Vec<_> = buckets.iter().map(|(name, _)| name.as_bytes()).collect();
    expected.sort_unstable();
    assert_eq!(names, expected);
    for (name, records) in buckets {
        let bucket = bucket(&reader, name);
        assert!(records_of(&bucket) == *records, "bucket {name} came back changed");
        for (key, value) in records.iter().step_by(records.len() / 10 + 1) {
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

fn records(count: impl Into<prop::collection::SizeRange>) -> impl Strategy<Value = Records> {
    let record = (lengths(), lengths(), any::<u8>());
    prop::collection::vec(record, count).prop_map(|records| {
        let numbered = records.into_iter().enumerate();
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
    #[ignore = "slow"]
    fn what_was_written_is_read(first in records(0..300), second in records(0..5)) {
        check(&[("second", second), ("empty", Vec::new()), ("first", first)]);
    }

    #[test]
    #[ignore = "slow"]
    fn sizes_may_be_too_large_and_records_missing(
        records in records(1..300), extra in 0_usize..30, missing in 1_usize..5
    ) {
        let size = |key: &[u8], value: &[u8]| RecordSize { key: key.len(), value: value.len() + extra };
        let mut plan = FileLayout::default();
        plan.bucket("a");
        records.iter().for_each(|(key, value)| plan.record(size(key, value)));
        let bytes = plan.file_bytes();
        let mut writer = BoltWriter::new(plan, Vec::new()).unwrap();
        writer.bucket("a").unwrap();
        let mut kept = Records::new();
        for (number, (key, value)) in records.into_iter().enumerate() {
            if number / 20 % missing == 0 {
                writer.record(size(&key, &value), &key, &value).unwrap();
                kept.push((key, value));
            } else {
                writer.skip(size(&key, &value)).unwrap();
            }
        }
        let file = writer.finish().unwrap();
        prop_assert_eq!(file.len() as u64, bytes);
        let reader = opened(&file);
        prop_assert!(records_of(&bucket(&reader, "a")) == kept);
        free_pages(&reader, (file.len() / PAGE_BYTES) as u64);
    }
}

#[test]
#[ignore = "slow"]
fn every_count_of_children_makes_a_tree_without_free_pages() {
    // The longest keys give a branch three children, the least number. etcd's revisions give it 120.
    for (key_bytes, counts) in [(1_300, 1..200), (18, 1..200), (18, 14_390..14_410)] {
        for count in counts {
            let records: Records = (0..count).map(|number| (key_of(number, key_bytes), vec![7; 4_000])).collect();
            let file = written(&[("a", records)]);
            let reader = opened(&file);
            assert_eq!(free_pages(&reader, (file.len() / PAGE_BYTES) as u64), 0, "{count} rows, keys of {key_bytes}");
        }
    }
}

#[test]
fn an_empty_file_is_read() {
    check(&[]);
}

#[test]
#[ignore = "slow"]
fn a_million_records_are_read() {
    let records = (0..1_000_000_usize).map(|number| (key_of(number, 17), vec![b'v'; number % 50])).collect();
    check(&[("key", records)]);
}

#[test]
fn many_buckets_need_a_longer_list() {
    let names: Vec<String> = (0..200).map(|number| format!("bucket {number}")).collect();
    let buckets: Vec<(&str, Records)> =
        names.iter().map(|name| (name.as_str(), vec![(b"a".to_vec(), Vec::new())])).collect();
    check(&buckets);
}

#[test]
fn large_records_waste_little() {
    for value_bytes in [100, 600, 1_000, 1_400, 2_050, 3_000, 4_096, 5_000, 9_000, 30_000] {
        let records: Records = (0..1_000).map(|number| (key_of(number, 17), vec![1; value_bytes])).collect();
        let content = records.len() * (16 + 17 + value_bytes);
        let leaves = written(&[("key", records)]).len() - 5 * PAGE_BYTES;
        assert!(leaves * 100 < content * 113, "{content} bytes in rows of {value_bytes} take {leaves}");
    }
}

#[test]
fn the_trailing_hash_is_checked() {
    let file = written(&[("a", vec![(b"key".to_vec(), b"value".to_vec())])]);
    assert!(!opened(&file).check_hash().unwrap());
    let mut hashed = HashingWriter::new(Vec::new());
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
        let mut plan = FileLayout::default();
        plan.bucket("a");
        plan.record(RecordSize { key: 1, value: 1 });
        plan.bucket("b");
        BoltWriter::new(plan, Vec::new()).unwrap()
    };
    let advice = ". The snapshot was not completed, because of damaged data or a bug in Kuorum: keep the data \
                  directory, use another member or a backup, and report this error";
    let refusal =
        |done: Result<(), BoltWriteError>| done.unwrap_err().to_string().strip_suffix(advice).unwrap().to_owned();
    let size = RecordSize { key: 1, value: 1 };

    let mut writer = planned();
    assert_eq!(refusal(writer.bucket("b")), "writing a snapshot: bucket b is not the next one planned");
    let mut writer = planned();
    writer.bucket("a").unwrap();
    writer.record(size, b"b", b"").unwrap();
    assert!(
        refusal(writer.record(size, b"b", b""))
            .ends_with("bucket a: record b (key of 1 bytes, value of 0 bytes) is not in ascending key order")
    );
    assert!(refusal(writer.record(size, b"cc", b"")).ends_with("was planned with 1 and 1 bytes"));
    assert!(refusal(writer.record(size, b"", b"")).ends_with("has a size that bbolt does not allow"));
    assert!(refusal(writer.finish().map(drop)).contains("1 of 2 buckets"));
    let mut writer = planned();
    writer.bucket("a").unwrap();
    for key in 0..=255 {
        writer.record(RecordSize { key: 1, value: 4_000 }, &[key], &[0; 4_000]).unwrap();
    }
    writer.bucket("b").unwrap();
    assert!(refusal(writer.finish().map(drop)).ends_with("2 of 2 buckets take 262 pages, where 4 were planned"));
}

#[test]
fn chunks_in_either_direction_give_each_record_once() {
    use super::Direction::{Ascending, Descending};
    let all: Records = (0..3_000_u32).map(|number| ((2 * number).to_be_bytes().to_vec(), vec![1; 300])).collect();
    let reader = opened(&written(&[("empty", Vec::new()), ("key", all.clone())]));
    let read = |name, from: u32, direction| {
        let mut from = from.to_be_bytes().to_vec();
        let mut found = Records::new();
        loop {
            let chunk = bucket(&reader, name).chunk(&from, direction, 5_000).unwrap();
            assert!(chunk.records.len() < 20);
            found.extend(chunk.records.iter().map(|record| (record.key.to_vec(), record.value.to_vec())));
            if chunk.is_last {
                return found;
            }
            from = found.last().unwrap().0.clone();
        }
    };
    for from in [0, 1, 26, 2_999, 3_000, 5_998, 7_000] {
        let key = u32::to_be_bytes(from).to_vec();
        let after = all.iter().filter(|(own, _)| *own > key);
        let before = all.iter().filter(|(own, _)| *own < key);
        assert!(read("key", from, Ascending).iter().eq(after), "after {from}");
        assert!(read("key", from, Descending).iter().eq(before.rev()), "before {from}");
    }
    assert!(read("empty", 5, Ascending).is_empty() && read("empty", 5, Descending).is_empty());
}
