//! Fuzzes the reader of bbolt files. The input is a file.

use std::fs::File;
use std::io::Write as _;

use rustix::fs::{MemfdFlags, memfd_create};

use super::format::{BoltHeader, PAGE_HEADER_BYTES, u32_at, u64_at};
use super::*;

/// Returns valid files for the fuzzer to start from.
pub fn seeds() -> Vec<Vec<u8>> {
    // One leaf; leaves below a branch; a record that is longer than a page.
    vec![write_file(3, 10), write_file(12, 500), write_file(1, 5_000)]
}

/// Writes a file with one bucket of this many records.
fn write_file(records: u8, value_bytes: usize) -> Vec<u8> {
    let value = vec![0; value_bytes];
    let size = RecordSize::of(&[0; 4], &value);
    let mut plan = FileLayout::default();
    plan.bucket("key");
    for _ in 0..records {
        plan.record(size);
    }

    let mut writer = BoltWriter::new(plan, Vec::new()).expect("writing to memory can't fail");
    writer.bucket("key").expect("the plan has it");
    for number in 0..records {
        writer.record(size, &[number; 4], &value).expect("the plan has it");
    }
    writer.finish().expect("the plan is fulfilled")
}

/// Reads the input as a file, which must not panic. Returns true if the file is valid.
pub fn check(input: &[u8]) -> bool {
    // A mutated header rarely has a valid checksum, so a copy with a correct one is read too.
    let mut checksummed = input.to_vec();
    if let Some(head) = checksummed.get_mut(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + BoltHeader::BYTES) {
        let header = BoltHeader {
            page_bytes: u32_at(head, 8),
            root: u64_at(head, 16),
            pages: u64_at(head, 40),
            transaction: u64::MAX,
        };
        head.copy_from_slice(&header.encode());
    }
    drop(read(&checksummed));

    read(input).is_ok()
}

/// Reads each bucket of a file, and the first bucket inside each.
fn read(bytes: &[u8]) -> Result<(), BoltReadError> {
    let mut file = File::from(memfd_create("bbolt", MemfdFlags::CLOEXEC).expect("Linux has files in memory"));
    file.write_all(bytes).expect("writing to memory can't fail");
    let reader = BoltReader::open(file)?;
    let root = reader.root()?;
    for name in root.buckets() {
        let Some(bucket) = root.bucket(&name?)? else { continue };
        read_bucket(&bucket, bytes.len())?;
        if let Some(name) = bucket.buckets().next()
            && let Some(inner) = bucket.bucket(&name?)?
        {
            read_bucket(&inner, bytes.len())?;
        }
    }
    Ok(())
}

/// Reads a bucket. Asserts that its keys ascend, and that its records take no more bytes than the file has.
fn read_bucket(bucket: &BoltBucket<'_>, file_bytes: usize) -> Result<(), BoltReadError> {
    let mut bytes = 0;
    let mut last = None;
    for record in bucket.records() {
        let BoltRecord { key, value, .. } = record?;
        bytes += key.len() + value.len();
        assert!(bytes <= file_bytes, "{bytes} bytes were read of {file_bytes}");
        bucket.get(&key)?;
        assert!(last.replace(key.clone()).is_none_or(|last| last < key), "the keys do not ascend");
    }
    bucket.last().map(drop)
}
