//! `Keys/Search`: finds a text in the keys below a prefix, or in their values.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{SearchMatch, SearchRequest, SearchResponse};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink};
use kuorum_store::mvcc::tree::Subtree;
use kuorum_store::mvcc::{ReadBudget, Store};
use memchr::memmem::Finder;

use super::steps::{self, ScanProgress, SteppedScan};
use super::{PAGE_BYTES_MAX, limit_of, visible_below, wire_range};
use crate::service::caller::Caller;
use crate::service::{Node, Result, refusal_of};

const TEXT_BYTES_MAX: usize = 1_024;
/// Bytes of a value that an excerpt shows on each side of the match.
const CONTEXT_BYTES: usize = 48;
/// A search reads this much in one step, which takes about a millisecond.
const STEP_KEYS_MAX: usize = 2_048;
const STEP_BYTES_MAX: usize = 512 << 10;

pub(crate) async fn search(node: Arc<Node>, caller: Arc<Caller>, request: SearchRequest) -> Result<SearchResponse> {
    if !(1..=TEXT_BYTES_MAX).contains(&request.text.len()) {
        return Err(Refusal::Invalid(format!("the text to search for must have from 1 to {TEXT_BYTES_MAX} bytes")));
    }
    node.consensus.read_barrier().await?;
    let (permit, visible) = visible_below(&node, &caller, &request.prefix, &request.start).await?;
    let search = steps::run(&node, &caller, Search::new(request, visible)).await?;
    permit.confirm(&node).map(|()| search.found)
}

/// One call's part of a search. It continues at `found.next`.
struct Search {
    request: SearchRequest,
    visible: KeyRanges,
    finder: Finder<'static>,
    found: SearchResponse,
}

/// The keys of one step.
struct SearchStep<'a> {
    search: &'a Search,
    matches: Vec<SearchMatch>,
    keys: usize,
    bytes: usize,
    /// The last key that was searched, once the step is full.
    last: Option<Vec<u8>>,
    lower_case: Vec<u8>,
}

impl Search {
    fn new(request: SearchRequest, visible: KeyRanges) -> Self {
        let text = if request.ignore_case { request.text.to_ascii_lowercase() } else { request.text.to_vec() };
        let found = SearchResponse { next: request.start.clone().max(request.prefix.clone()), ..Default::default() };
        Self { request, visible, finder: Finder::new(&text).into_owned(), found }
    }

    fn is_full(&self) -> bool {
        let bytes: usize = self.found.matches.iter().map(|found| found.key.len() + found.excerpt.len()).sum();
        self.found.matches.len() >= limit_of(self.request.limit) || bytes >= PAGE_BYTES_MAX
    }
}

impl SteppedScan for Search {
    /// Searches the next keys of one visible range.
    fn step(&mut self, store: &Store) -> Result<ScanProgress> {
        if self.found.keys == 0 {
            self.found.keys =
                store.subtree_usage(Subtree { prefix: &self.request.prefix, visible: &self.visible }).keys;
        }
        let (from, end) = (std::mem::take(&mut self.found.next), prefix_end(&self.request.prefix));
        let mut ranges = self.visible.within(KeyRange::from_wire(&from, &end));
        let Some(range) = ranges.next() else { return Ok(ScanProgress::Done) };
        let (key, range_end) = wire_range(range);
        let keys_only = !self.request.in_values;
        let query = RangeQuery { key, range_end, keys_only, limit: STEP_KEYS_MAX as i64, ..RangeQuery::default() };
        let mut step = SearchStep::new(self);
        store.visit_uncounted(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut step).map_err(refusal_of)?;
        let SearchStep { matches, keys, last, .. } = step;
        let after_last = last.map(|last| [&last[..], &[0]].concat());
        self.found.next = after_last.or_else(|| Some(ranges.next()?.start().to_vec())).unwrap_or_default().into();
        self.found.matches.extend(matches);
        self.found.searched_keys += keys as u64;
        Ok(if self.found.next.is_empty() || self.is_full() { ScanProgress::Done } else { ScanProgress::Resumable })
    }
}

impl<'a> SearchStep<'a> {
    fn new(search: &'a Search) -> Self {
        Self { search, matches: Vec::new(), keys: 0, bytes: 0, last: None, lower_case: Vec::new() }
    }

    fn find(&mut self, text: &[u8]) -> Option<usize> {
        if !self.search.request.ignore_case {
            return self.search.finder.find(text);
        }
        self.lower_case.clear();
        self.lower_case.extend(text.iter().map(u8::to_ascii_lowercase));
        self.search.finder.find(&self.lower_case)
    }
}

impl RangeSink for SearchStep<'_> {
    fn restart(&mut self) {
        *self = Self::new(self.search);
    }

    fn push(&mut self, KeyValueRef { key, value, modified, .. }: KeyValueRef<'_>) -> ControlFlow<()> {
        let Search { request, found, .. } = self.search;
        let excerpt = self.find(value).map(|at| {
            &value[at.saturating_sub(CONTEXT_BYTES)..value.len().min(at + request.text.len() + CONTEXT_BYTES)]
        });
        if excerpt.is_some() || self.find(key).is_some() {
            let [key, excerpt] = [key, excerpt.unwrap_or_default()].map(Bytes::copy_from_slice);
            self.matches.push(SearchMatch { key, mod_revision: modified.0, excerpt });
        }
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + key.len() + value.len());
        let has_room = found.matches.len() + self.matches.len() < limit_of(request.limit);
        if has_room && self.keys < STEP_KEYS_MAX && self.bytes < STEP_BYTES_MAX {
            return ControlFlow::Continue(());
        }
        self.last = Some(key.to_vec());
        ControlFlow::Break(())
    }
}
