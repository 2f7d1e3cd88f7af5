//! `Keys/Diff`: the keys below a prefix that differ from an earlier revision.

use std::sync::Arc;

use kuorum_proto::kuorum::v1::key_difference::Kind;
use kuorum_proto::kuorum::v1::{DiffRequest, DiffResponse, KeyDifference};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::change_log::KeyChange;
use kuorum_store::mvcc::difference::{Difference, RevisionPair};
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::revision::Revision;

use super::steps::{self, ScanProgress, SteppedScan};
use super::{PAGE_BYTES_MAX, limit_of, visible_below};
use crate::service::caller::Caller;
use crate::service::{Node, Result, refusal_of};

pub(crate) async fn diff(node: Arc<Node>, caller: Arc<Caller>, request: DiffRequest) -> Result<DiffResponse> {
    let DiffRequest { prefix, revision, start, limit } = request;
    if revision <= 0 {
        return Err(Refusal::Invalid("`revision` is the revision to compare with, and must be positive".to_owned()));
    }
    node.consensus.read_barrier().await?;
    let (permit, visible) = visible_below(&node, &caller, &prefix, &start).await?;
    let scan = DiffScan {
        end: prefix_end(&prefix),
        visible,
        revisions: RevisionPair { earlier: Revision(revision), later: node.store.get().revision() },
        limit: limit_of(limit),
        listed_bytes: 0,
        found: DiffResponse { next: start.max(prefix), ..DiffResponse::default() },
    };
    let scan = steps::run(&node, &caller, scan).await;
    permit.confirm(&node).and(scan).map(|scan| scan.found)
}

/// It continues at `found.next`.
struct DiffScan {
    end: Vec<u8>,
    visible: KeyRanges,
    revisions: RevisionPair,
    limit: usize,
    listed_bytes: usize,
    found: DiffResponse,
}

impl SteppedScan for DiffScan {
    /// Compares the next keys of one visible range.
    fn step(&mut self, store: &Store) -> Result<ScanProgress> {
        let from = std::mem::take(&mut self.found.next);
        let mut ranges = self.visible.within(KeyRange::from_wire(&from, &self.end));
        let Some(range) = ranges.next() else { return Ok(ScanProgress::Done) };
        let differences = store.differences(range, self.revisions).map_err(refusal_of)?;
        let next = differences.next.or_else(move || Some(ranges.next()?.start().to_vec()));
        self.found.next = next.unwrap_or_default().into();
        differences.keys.into_iter().for_each(|difference| self.add(difference));
        Ok(if self.found.next.is_empty() { ScanProgress::Done } else { ScanProgress::Resumable })
    }
}

impl DiffScan {
    fn add(&mut self, Difference { key, change, is_leased }: Difference) {
        let (kind, count) = match change {
            KeyChange::Created => (Kind::Created, &mut self.found.created),
            KeyChange::Changed => (Kind::Changed, &mut self.found.changed),
            KeyChange::Deleted => (Kind::Deleted, &mut self.found.deleted),
        };
        *count += 1;
        self.found.leased += u64::from(is_leased);
        if self.found.keys.len() < self.limit && self.listed_bytes < PAGE_BYTES_MAX {
            self.listed_bytes += key.len();
            self.found.keys.push(KeyDifference { key: key.into(), kind: kind.into(), is_leased });
        }
    }
}
