//! Fuzzes the payloads of peer frames that carry a Raft snapshot.

use kuorum_store::storage::fuzz as values;
use kuorum_wal::{Index, SnapshotMark, Term};

use super::payload::{self, SnapshotHeader};
use crate::transport::frame::FrameKind;

pub fn payloads() -> Vec<(FrameKind, Vec<u8>)> {
    let (mut first, mut records, mut end) = (Vec::new(), Vec::new(), Vec::new());
    let mark = SnapshotMark { index: Index::new(9), term: Term::new(2), voters: vec![1, 2], learners: vec![3] };
    SnapshotHeader { term: Term::new(3), mark }.encode(&mut first);
    payload::encode_size(4_096, &mut records);
    payload::encode_end(1, 2, &mut end);
    vec![
        (FrameKind::Head, first),
        (FrameKind::Values, values::payload()),
        (FrameKind::Rows, records),
        (FrameKind::End, end),
    ]
}

/// Every decoded payload encodes to the same bytes.
pub fn check(kind: FrameKind, payload: &[u8]) -> bool {
    let mut again = Vec::new();
    let decoded = match kind {
        FrameKind::Values => return values::check(payload),
        FrameKind::Head => SnapshotHeader::decode(payload).map(|head| head.encode(&mut again)),
        FrameKind::Rows => payload::decode_records(payload).map(|(keyspace, records)| {
            payload::decode_size(keyspace, &records);
            payload::encode_keyspace(keyspace, &mut again);
            records.iter().for_each(|record| payload::encode_record(record, &mut again));
        }),
        _ => payload::decode_end(payload).map(|(records, sum)| payload::encode_end(records, sum, &mut again)),
    };
    assert!(decoded.is_err() || again == payload, "{kind:?} changed on its way");
    decoded.is_ok()
}
