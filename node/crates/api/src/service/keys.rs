//! The service `kuorum.v1.Keys`: lists a level of the tree, searches, and looks into the history.
//!
//! A range read is refused unless the caller may read all of it. These calls instead leave out what the caller may not
//! read.

mod children;
mod diff;
mod history;
mod log;
mod point_in_time;
mod search;
mod steps;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_state::auth::AuthError;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};
use kuorum_store::mvcc::key_ranges::KeyRanges;

pub(crate) use self::children::children;
pub(crate) use self::diff::diff;
pub(crate) use self::history::history;
pub(crate) use self::log::log;
pub(crate) use self::point_in_time::point_in_time;
pub(crate) use self::search::search;
use super::authorization::{self, Authorization};
use super::caller::Caller;
use super::thread_pool::JobOwner;
use super::{Node, Result};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;
/// A page ends once its keys have this many bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;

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
        node.pools.medium.run(JobOwner::of(node, caller), || permit.readable().map(|keys| (permit, keys))).await??;
    let is_visible = visible.within(KeyRange::from_wire(prefix, &prefix_end(prefix))).next().is_some();
    if is_visible { Ok((permit, visible)) } else { Err(AuthError::Denied.into()) }
}

pub(super) fn check_length(key: &[u8]) -> Result<()> {
    if key.len() > KEY_BYTES_MAX { Err(Refusal::KeyTooLarge) } else { Ok(()) }
}

fn limit_of(requested: u32) -> usize {
    if requested == 0 { LIMIT_DEFAULT } else { LIMIT_MAX.min(requested as usize) }
}

/// A span as the `key` and `range_end` of a request.
pub(super) fn wire_range(range: KeyRange<'_>) -> (Bytes, Bytes) {
    let end = if let KeyRange::Span(_, end) = range { end } else { &[0] };
    (Bytes::copy_from_slice(range.start().max(&[0])), Bytes::copy_from_slice(end))
}
