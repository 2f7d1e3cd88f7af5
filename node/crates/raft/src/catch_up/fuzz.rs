//! Fuzzes the payloads of peer frames that carry a Raft snapshot.

use kuorum_wal::{Index, SnapshotMark, Term};

use super::head::{self, Head};
use crate::transport::frame::Kind;

pub fn payloads() -> Vec<(Kind, Vec<u8>)> {
    let (mut first, mut rows, mut end) = (Vec::new(), Vec::new(), Vec::new());
    let mark = SnapshotMark { index: Index::new(9), term: Term::new(2), voters: vec![1, 2], learners: vec![3] };
    Head { term: Term::new(3), mark }.encode(&mut first);
    head::encode_size(4_096, &mut rows);
    head::encode_end(1, 2, &mut end);
    vec![(Kind::Head, first), (Kind::Rows, rows), (Kind::End, end)]
}

/// Every decoded payload encodes to the same bytes.
pub fn check(kind: Kind, payload: &[u8]) -> bool {
    let mut again = Vec::new();
    let decoded = match kind {
        Kind::Head => Head::decode(payload).map(|head| head.encode(&mut again)),
        Kind::Rows => head::decode_rows(payload).map(|(space, rows)| {
            head::decode_size(space, &rows);
            head::encode_space(space, &mut again);
            rows.iter().for_each(|row| head::encode_row(row, &mut again));
        }),
        _ => head::decode_end(payload).map(|(rows, sum)| head::encode_end(rows, sum, &mut again)),
    };
    assert!(decoded.is_err() || again == payload, "{kind:?} changed on its way");
    decoded.is_ok()
}
