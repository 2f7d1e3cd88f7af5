//! Fuzzes recovery. The input is the one segment of a WAL.

use std::sync::Arc;

use super::record::{self, Encoder, RecordKind};
use super::*;

const OPTIONS: LogOptions = LogOptions { segment_bytes: 1_024, unsafe_no_fsync: false };
const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

pub fn seeds() -> Vec<Vec<u8>> {
    let disk = MemDisk::new();
    let metadata = Metadata { node_id: 1, cluster_id: 2, data_dir: 3 };
    let mut log = Log::create(Arc::new(disk.clone()), metadata, OPTIONS).expect("memory takes a log");
    let mut seeds = Vec::new();
    // The second append replaces an entry of the first.
    for (term, indexes, commit) in [(1, 1..4, 2), (2, 3..6, 5), (2, 6..7, 6)] {
        let (term, commit) = (Term::new(term), Index::new(commit));
        let entry = |index| LogEntry { term, index: Index::new(index), kind: EntryKind::Normal, data: "entry".into() };
        let entries: Vec<LogEntry> = indexes.map(entry).collect();
        log.append(&entries, Some(&HardState { term, vote: 1, commit }), true).expect("memory takes entries");
        seeds.extend(disk.contents(SEGMENT));
        let mark = SnapshotMark { index: commit, term, voters: vec![1, 2], learners: vec![3] };
        log.mark_snapshot(&mark).expect("memory takes a mark");
    }
    seeds
}

pub fn check(input: &[u8]) -> bool {
    check_segment(with_checksums(input));
    check_segment(input.to_vec())
}

/// A refused segment stays unchanged. An accepted one has no gap, and reads the same after its tail was truncated.
fn check_segment(segment: Vec<u8>) -> bool {
    let disk = MemDisk::new();
    disk.replace(SEGMENT, segment.clone());
    let Ok((log, recovered)) = Log::open(Arc::new(disk.clone()), OPTIONS) else {
        assert_eq!(disk.contents(SEGMENT), Some(segment), "a refused segment was changed");
        return false;
    };
    let mut last = recovered.snapshot.index;
    for (entry, position) in recovered.entries.iter().zip(&recovered.positions) {
        assert_eq!(Some(entry.index.get()), last.get().checked_add(1), "a hole");
        assert_eq!(log.reader().read(*position).ok().as_ref(), Some(entry));
        last = entry.index;
    }
    let again = Log::read(&disk).expect("a log that was opened opens again");
    assert_eq!((again.entries, again.hard_state, again.torn_tail), (recovered.entries, recovered.hard_state, None));
    true
}

/// Re-encodes the well-formed records at the front, with valid checksums.
fn with_checksums(mut input: &[u8]) -> Vec<u8> {
    let mut encoder = Encoder::default();
    while let Some(layout) = record::frame_layout(input).filter(|layout| layout.end <= input.len()) {
        let data = &input[layout.data_start..layout.data_end];
        encoder.frame(layout.kind, (layout.kind != RecordKind::Crc).then_some((data, &[])));
        input = &input[layout.end..];
    }
    [&encoder.buffer, input].concat()
}
