//! The service `kuorum.v1.Keys`: lists a level of the tree, searches, and reads a key's history.
//!
//! A range read is refused unless the caller may read all of it. These calls instead leave out what the caller may not read.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_base::budget::BudgetUse;
use kuorum_base::metrics;
use kuorum_proto::kuorum::v1::{
    Child, ChildrenRequest, ChildrenResponse, HistoryRequest, HistoryResponse, SearchMatch, SearchRequest,
    SearchResponse,
};
use kuorum_state::auth::AuthError;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink};
use kuorum_store::mvcc::tree::{Subtree, TreeChild};
use kuorum_store::mvcc::{ReadBudget, Store};
use memchr::memmem::Finder;
use tokio::time::Instant;

use super::authorization::{self, Authorization};
use super::caller::Caller;
use super::encoded::EncodedResponse;
use super::reads::run_with_budget;
use super::{Node, Result, refusal_of};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;
/// A page ends once its keys have this many bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;
const TEXT_BYTES_MAX: usize = 1_024;
/// Bytes of a value that an excerpt shows on each side of the match.
const CONTEXT_BYTES: usize = 48;
/// A search responds after this time, with what it has found.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(250);
/// A search reads this much in one step, which takes about a millisecond. It can be canceled between two steps.
const STEP_KEYS_MAX: usize = 2_048;
const STEP_BYTES_MAX: usize = 512 << 10;
/// The pause after a step during which clients wrote. It leaves them the CPU and the disk.
const STEP_PAUSE: Duration = Duration::from_millis(1);

pub(crate) async fn children(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: ChildrenRequest,
) -> Result<EncodedResponse> {
    if request.largest && !request.start.is_empty() {
        return Err(Refusal::Invalid("the largest children have only one page; leave out `start`".to_owned()));
    }
    if !request.serializable {
        node.consensus.read_barrier().await?;
    }
    let (permit, visible) = visible_below(&node, &caller, &request.prefix, &request.start).await?;
    let (store, budget) = (node.store.get(), node.budget.clone());
    let list = move || EncodedResponse::of(&list_level(&store, &request, &visible), &budget);
    let response = run_with_budget(&node, BudgetUse::LargeResponse, &caller, node.request_timeout, list).await?;
    permit.confirm(&node).map(|()| response)
}

fn list_level(store: &Store, request: &ChildrenRequest, visible: &KeyRanges) -> ChildrenResponse {
    let (tree, limit) = (Subtree { prefix: &request.prefix, visible }, limit_of(request.limit));
    let usage = store.subtree_usage(tree);
    let mut response = ChildrenResponse { keys: usage.keys, bytes: usage.bytes, ..ChildrenResponse::default() };
    let children: Box<dyn Iterator<Item = TreeChild>> = if request.largest {
        let (largest, missed_bytes_max) = store.largest_children(tree, limit);
        response.missed_bytes_max = missed_bytes_max;
        Box::new(largest.into_iter())
    } else {
        let first = store.child_from(tree, &request.start);
        Box::new(std::iter::successors(first, |last| store.child_from(tree, &last.end())))
    };
    let mut bytes = 0;
    for TreeChild { name, usage, state } in children {
        if response.children.len() == limit || bytes >= PAGE_BYTES_MAX {
            match request.largest {
                true => response.missed_bytes_max = response.missed_bytes_max.max(usage.bytes),
                false => response.next = name.into(),
            }
            break;
        }
        bytes += name.len();
        let (mod_revision, lease) = state.map_or((0, 0), |state| (state.modified.main.0, state.lease));
        let (name, is_prefix) = (name.into(), state.is_none());
        response.children.push(Child { name, is_prefix, keys: usage.keys, bytes: usage.bytes, mod_revision, lease });
    }
    response
}

pub(crate) async fn history(node: Arc<Node>, caller: Arc<Caller>, request: HistoryRequest) -> Result<EncodedResponse> {
    let HistoryRequest { key, revision, limit } = request;
    check_length(&key)?;
    if key.is_empty() {
        return Err(Refusal::EmptyKey);
    }
    node.consensus.read_barrier().await?;
    let permit = authorization::permit_read(&node, &caller, &key, &[]).await?;
    let (store, budget) = (node.store.get(), node.budget.clone());
    let read = move || {
        let through = (revision > 0).then_some(Revision(revision));
        let versions = store.versions(&key, through, limit_of(limit)).map_err(refusal_of)?;
        let (next_revision, compact_revision) = (versions.next.map_or(0, |next| next.0), versions.compacted.0.max(0));
        Ok(EncodedResponse::of(&HistoryResponse { events: versions.events, next_revision, compact_revision }, &budget))
    };
    let response = run_with_budget(&node, BudgetUse::LargeResponse, &caller, node.request_timeout, read).await?;
    permit.confirm(&node).and(response)
}

pub(crate) async fn search(node: Arc<Node>, caller: Arc<Caller>, request: SearchRequest) -> Result<SearchResponse> {
    if !(1..=TEXT_BYTES_MAX).contains(&request.text.len()) {
        return Err(Refusal::Invalid(format!("the text to search for must have from 1 to {TEXT_BYTES_MAX} bytes")));
    }
    node.consensus.read_barrier().await?;
    let (permit, visible) = visible_below(&node, &caller, &request.prefix, &request.start).await?;
    node.wait_for_budget(BudgetUse::LargeResponse).await?;
    let deadline = Instant::now() + SEARCH_TIME_MAX;
    let mut search = Search::new(request, visible);
    loop {
        let (store, puts) = (node.store.get(), metrics::get().recent.puts());
        search = node.pools.long.run(caller.peer, move || search.step(&store).map(|()| search)).await??;
        if search.found.next.is_empty() || search.is_full() || Instant::now() >= deadline {
            return permit.confirm(&node).map(|()| search.found);
        }
        if metrics::get().recent.puts() != puts {
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }
}

/// The keys that the caller may read, as of a read barrier.
///
/// # Errors
/// `Denied` if none of them has the prefix.
async fn visible_below(
    node: &Node,
    caller: &Caller,
    prefix: &[u8],
    start: &[u8],
) -> Result<(Authorization, KeyRanges)> {
    check_length(prefix)?;
    if !start.is_empty() && !start.starts_with(prefix) {
        return Err(Refusal::Invalid("`start` is not below the prefix; pass `next` of the previous page".to_owned()));
    }
    let permit = authorization::permit_browsing(node, caller).await?;
    let (permit, visible) =
        node.pools.medium.run(caller.peer, || permit.readable().map(|keys| (permit, keys))).await??;
    let is_visible = visible.within(KeyRange::from_wire(prefix, &prefix_end(prefix))).next().is_some();
    if is_visible { Ok((permit, visible)) } else { Err(AuthError::Denied.into()) }
}

pub(super) fn check_length(key: &[u8]) -> Result<()> {
    if key.len() > KEY_BYTES_MAX { Err(Refusal::KeyTooLarge) } else { Ok(()) }
}

fn limit_of(requested: u32) -> usize {
    if requested == 0 { LIMIT_DEFAULT } else { LIMIT_MAX.min(requested as usize) }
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

    /// Searches the next keys of one visible range.
    fn step(&mut self, store: &Store) -> Result<()> {
        if self.found.keys == 0 {
            self.found.keys =
                store.subtree_usage(Subtree { prefix: &self.request.prefix, visible: &self.visible }).keys;
        }
        let (from, end) = (std::mem::take(&mut self.found.next), prefix_end(&self.request.prefix));
        let mut ranges = self.visible.within(KeyRange::from_wire(&from, &end));
        let Some(range) = ranges.next() else { return Ok(()) };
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
        Ok(())
    }
}

/// A span as the `key` and `range_end` of a request.
pub(super) fn wire_range(range: KeyRange<'_>) -> (Bytes, Bytes) {
    let end = if let KeyRange::Span(_, end) = range { end } else { &[0] };
    (Bytes::copy_from_slice(range.start().max(&[0])), Bytes::copy_from_slice(end))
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
