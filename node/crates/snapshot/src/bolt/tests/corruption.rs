//! Truncated, foreign, corrupt and crafted files. Each gives one error, in bounded time and memory.

use std::fs::File;

use super::*;

/// The key, the value and the kind of an entry.
type Entry<'a> = (&'a str, Vec<u8>, EntryContent);

fn page(kind: PageKind, id: u64, entries: &[Entry<'_>]) -> Vec<u8> {
    let (mut draft, mut out) = (PageBuilder::default(), Vec::new());
    entries.iter().for_each(|(key, value, content)| draft.add(key.as_bytes(), value, *content));
    draft.encode_into(kind, id, &mut out);
    out
}

fn value(key: &str) -> Entry<'_> {
    (key, b"value".to_vec(), EntryContent::Value)
}

fn bucket_at(name: &str, root: u64) -> Entry<'_> {
    (name, [root, 0].map(u64::to_le_bytes).concat(), EntryContent::Bucket)
}

fn child(key: &str, page: u64) -> Entry<'_> {
    (key, Vec::new(), EntryContent::Child(page))
}

/// Makes a file of these pages. The first one is the list of buckets and has number 2.
fn assembled(page_bytes: u32, pages: &[(PageKind, Vec<Entry<'_>>)]) -> Vec<u8> {
    let count = HEADER_PAGES + pages.len() as u64;
    let mut file = Vec::new();
    for transaction in [6, 7] {
        file.extend_from_slice(&[0; PAGE_HEADER_BYTES]);
        file.extend_from_slice(&BoltHeader { page_bytes, root: HEADER_PAGES, pages: count, transaction }.encode());
        file.resize(file.len().next_multiple_of(page_bytes as usize), 0);
    }
    for (id, (kind, entries)) in (HEADER_PAGES..).zip(pages) {
        file.extend_from_slice(&page(*kind, id, entries));
        file.resize(file.len().next_multiple_of(page_bytes as usize), 0);
    }
    file
}

/// Reads everything, including nested buckets. Returns the number of records.
fn read_all(file: File) -> Result<u64, BoltReadError> {
    fn read(bucket: &BoltBucket<'_>) -> Result<u64, BoltReadError> {
        let mut count = 0;
        for row in bucket.records() {
            row?;
            count += 1;
        }
        for name in bucket.buckets() {
            count += read(&bucket.bucket(&name?)?.expect("it was listed"))?;
        }
        Ok(count)
    }
    read(&BoltReader::open(file)?.root()?)
}

fn refusal(bytes: &[u8]) -> String {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    read_all(file).expect_err("the file is corrupt").to_string()
}

#[test]
fn other_page_sizes_and_inline_and_nested_buckets_are_read() {
    for page_bytes in [1_024, 4_096, 16_384, 65_536] {
        let inside = [vec![0; BUCKET_BYTES], page(PageKind::Leaf, 0, &[value("a"), value("b")])].concat();
        let file = assembled(
            page_bytes,
            &[
                (PageKind::Leaf, vec![bucket_at("far", 3), ("near", inside, EntryContent::Bucket), value("row")]),
                (PageKind::Branch, vec![child("a", 4), child("m", 5)]),
                (PageKind::Leaf, vec![value("a"), bucket_at("b", 6)]),
                (PageKind::Leaf, vec![value("n")]),
                (PageKind::Leaf, vec![value("deep")]),
            ],
        );
        let reader = opened(&file);
        let keys = |bucket: &BoltBucket<'_>| records_of(bucket).into_iter().map(|row| row.0).collect::<Vec<_>>();
        assert_eq!(keys(&reader.root().unwrap()), [b"row"]);
        assert_eq!(keys(&bucket(&reader, "near")), [b"a", b"b"]);
        let far = bucket(&reader, "far");
        assert_eq!(keys(&far), [b"a", b"n"]);
        assert_eq!(keys(&far.bucket(b"b").unwrap().unwrap()), [b"deep"]);
        assert_eq!(far.get(b"b").unwrap(), None);
        assert_eq!(far.get(b"n").unwrap().unwrap(), "value");
        assert!(far.bucket(b"a").unwrap().is_none());
    }
}

#[test]
fn the_newer_header_counts_if_it_is_valid() {
    let content = |root| vec![(PageKind::Leaf, vec![value("a")]), (PageKind::Leaf, vec![value(root)])];
    let keys = |file: &[u8]| records_of(&opened(file).root().unwrap()).remove(0).0;
    let header = |root, transaction| BoltHeader { page_bytes: 16_384, root, pages: 4, transaction }.encode();
    let mut file = assembled(16_384, &content("b"));
    let header_range =
        |page: usize| page * 16_384 + PAGE_HEADER_BYTES..page * 16_384 + PAGE_HEADER_BYTES + BoltHeader::BYTES;
    file[header_range(0)].copy_from_slice(&header(3, 8));
    assert_eq!(keys(&file), b"b");
    file[header_range(1)].copy_from_slice(&header(2, 9));
    assert_eq!(keys(&file), b"a");
    file[header_range(1).start + 50] ^= 1;
    assert_eq!(keys(&file), b"b");
    file[header_range(1)].copy_from_slice(&header(2, 9));
    file[..100].fill(0);
    assert_eq!(keys(&file), b"a");
}

#[test]
fn files_that_are_no_database_of_this_kind_are_refused() {
    assert_eq!(refusal(b""), "the file is not an etcd snapshot or bbolt database");
    assert_eq!(refusal(&[b'x'; 10_000]), "the file is not an etcd snapshot or bbolt database");
    let file = written(&[("a", vec![(b"key".to_vec(), vec![1; 9_000])])]);
    assert_eq!(refusal(&file[..file.len() - 1]), "the file is truncated: it has 24575 of 24576 bytes");
    let with = |at: usize, byte| {
        let mut file = file.clone();
        [at, at + PAGE_BYTES].into_iter().for_each(|at| file[at + PAGE_HEADER_BYTES] = byte);
        refusal(&file)
    };
    assert_eq!(with(4, 3), "the file has version 3 of bbolt's format, and only 2 is known");
    assert_eq!(with(40, 3), "the file has a corrupt header: its checksum is wrong");
}

#[test]
fn pages_that_contradict_themselves_are_refused() {
    let rows: Records = (0..100).map(|number| (key_of(number, 10), vec![1; 100])).collect();
    let file = written(&[("a", rows)]);
    let with = |at: usize, bytes: &[u8]| {
        let mut file = file.clone();
        file[2 * PAGE_BYTES + at..][..bytes.len()].copy_from_slice(bytes);
        refusal(&file)
    };
    assert_eq!(with(0, &[9]), "the file is corrupt: page 2 says it is page 9");
    assert_eq!(with(8, &[4]), "the file is corrupt: page 2 has type 4, which is not a leaf or a branch");
    assert_eq!(
        with(10, &900_u16.to_le_bytes()),
        "the file is corrupt: page 2 says it has 900 entries, which do not fit"
    );
    assert_eq!(with(12, &[9]), "the file is corrupt: page 2 says it has 9 overflow pages, which is too many");
    assert_eq!(
        with(12, &[255; 4]),
        "the file is corrupt: page 2 says it has 4294967295 overflow pages, which is too many"
    );
    assert_eq!(with(20, &[0; 4]), "the file is corrupt: page 2 says its entry 0 takes bytes 16 to 126");
    assert_eq!(with(28, &[255; 4]), "the file is corrupt: page 2 says its entry 0 takes bytes 528 to 4294967833");
    assert_eq!(with(24, &[0]), "the file is corrupt: page 2 has no key in entry 0");
    assert_eq!(with(528, b"9"), "the file is corrupt: page 2 has keys 0 and 1 in the wrong order");
}

#[test]
fn pages_that_lead_in_circles_are_refused() {
    let list = || (PageKind::Leaf, vec![bucket_at("a", 3)]);
    let file = |pages: Vec<(PageKind, Vec<Entry<'_>>)>| refusal(&assembled(4_096, &[vec![list()], pages].concat()));
    assert_eq!(file(vec![]), "the file is corrupt: page 2 points to page 3, but the file has 3 pages");
    assert_eq!(
        file(vec![(PageKind::Branch, vec![child("a", 3)])]),
        "the file is corrupt: page 3 points to page 3, which is referenced twice"
    );
    assert_eq!(
        file(vec![(PageKind::Branch, vec![child("a", 4), child("b", 4)]), (PageKind::Leaf, vec![])]),
        "the file is corrupt: page 3 points to page 4, which is referenced twice"
    );
    assert_eq!(
        file(vec![(PageKind::Branch, vec![child("b", 4)]), (PageKind::Leaf, vec![value("a")])]),
        "the file is corrupt: page 4 has key 0 out of order with other pages"
    );
    assert_eq!(
        file(vec![(PageKind::Leaf, vec![bucket_at("b", 3)])]),
        "the file is corrupt: page 3 has a bucket b inside too many others"
    );
    let chain = (4..40).map(|page| (PageKind::Branch, vec![child("a", page)])).collect();
    assert_eq!(file(chain), "the file is corrupt: page 22 lies below 20 branches, which is too deep");
}
