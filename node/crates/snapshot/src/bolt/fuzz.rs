//! Fuzzes the reader of bbolt files. The input is a file.

use std::fs::File;
use std::io::Write as _;

use rustix::fs::{MemfdFlags, memfd_create};

use super::format::{BoltHeader, PAGE_HEADER_BYTES, u32_at, u64_at};
use super::*;

pub fn seeds() -> Vec<Vec<u8>> {
    // One leaf; leaves below a branch; a record that is longer than a page.
    [(3, 10), (12, 500), (1, 5_000)].into_iter().map(|(records, value_bytes)| written(records, value_bytes)).collect()
}

fn written(records: u8, value_bytes: usize) -> Vec<u8> {
    let value = vec![0; value_bytes];
    let size = RecordSize::of(&[0; 4], &value);
    let mut plan = FileLayout::default();
    plan.bucket("key");
    (0..records).for_each(|_| plan.record(size));
    let mut writer = BoltWriter::new(plan, Vec::new()).expect("writing to memory can't fail");
    writer.bucket("key").expect("the plan has it");
    (0..records).for_each(|number| writer.record(size, &[number; 4], &value).expect("the plan has it"));
    writer.finish().expect("the plan is fulfilled")
}

pub fn check(input: &[u8]) -> bool {
    let mut checksummed = input.to_vec();
    if let Some(head) = checksummed.get_mut(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + BoltHeader::BYTES) {
        let (page_bytes, root, pages) = (u32_at(head, 8), u64_at(head, 16), u64_at(head, 40));
        head.copy_from_slice(&BoltHeader { page_bytes, root, pages, transaction: u64::MAX }.encode());
    }
    drop(read(&checksummed));
    read(input).is_ok()
}

fn read(bytes: &[u8]) -> Result<(), BoltReadError> {
    let mut file = File::from(memfd_create("bbolt", MemfdFlags::CLOEXEC).expect("Linux has files in memory"));
    file.write_all(bytes).expect("writing to memory can't fail");
    let reader = BoltReader::open(file)?;
    let root = reader.root()?;
    for name in root.buckets() {
        let Some(bucket) = root.bucket(&name?)? else { continue };
        read_bucket(&bucket, bytes.len())?;
        if let Some(name) = bucket.buckets().next() {
            bucket.bucket(&name?)?.map_or(Ok(()), |inner| read_bucket(&inner, bytes.len()))?;
        }
    }
    Ok(())
}

/// Keys must ascend, and the records must take no more bytes than the file has.
fn read_bucket(bucket: &BoltBucket<'_>, file_bytes: usize) -> Result<(), BoltReadError> {
    let (mut bytes, mut last) = (0, None);
    for record in bucket.records() {
        let BoltRecord { key, value, .. } = record?;
        bytes += key.len() + value.len();
        assert!(bytes <= file_bytes, "{bytes} bytes were read of {file_bytes}");
        bucket.get(&key)?;
        assert!(last.replace(key.clone()).is_none_or(|last| last < key), "keys fall");
    }
    bucket.last().map(drop)
}
