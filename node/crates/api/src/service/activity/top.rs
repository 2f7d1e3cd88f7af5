//! Ranks prefixes and callers by their share of the sample, and adds up the rankings of several members.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{CallCounts, CallerName, TopCaller, TopPrefix, TopRequest, TopResponse};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::{KeyRanges, KeySet as _};
use kuorum_store::mvcc::tree::level_end;

use super::{Activity, KeyUse, Reservoir, Sample, WINDOW_MS_MAX};

const DEPTH_DEFAULT: u32 = 2;
const DEPTH_MAX: u32 = 8;
const ROWS_DEFAULT: usize = 10;
const ROWS_MAX: usize = 100;
/// Rows that each member reports. A row that no member ranks this high can't be among the busiest of a few members.
const MEMBER_ROWS_MAX: usize = 4 * ROWS_MAX;
/// Counts are summed in these parts of a call, since a sample stands for a fraction of calls.
const PARTS: u64 = 1_024;

/// A user who is not root, as callers are named, and the keys that the user may read.
pub(in crate::service) struct Viewer {
    pub(in crate::service) user: String,
    pub(in crate::service) readable: KeyRanges,
}

/// A copy of the sample, so that it can be ranked on another thread.
pub(in crate::service) struct SampleWindow {
    reservoirs: Vec<Arc<Reservoir>>,
    span_ms: u64,
}

impl Activity {
    pub(in crate::service) fn window(&self, request: &TopRequest, now_ms: u64) -> SampleWindow {
        let window_ms = Some(u64::from(request.window_s) * 1_000).filter(|ms| (1..WINDOW_MS_MAX).contains(ms));
        let reservoirs = self.reservoirs(now_ms.saturating_sub(window_ms.unwrap_or(WINDOW_MS_MAX)));
        let span_ms = reservoirs.last().map_or(0, |oldest| now_ms.saturating_sub(oldest.began_ms));
        SampleWindow { reservoirs, span_ms }
    }
}

impl SampleWindow {
    pub(in crate::service) fn rank(&self, request: &TopRequest, viewer: Option<&Viewer>) -> TopResponse {
        let (mut prefixes, mut callers, mut total) = (HashMap::new(), HashMap::new(), CallCounts::default());
        let is_shown = |key: &&KeyUse| {
            let range = KeyRange::from_wire(&key.key, &key.range_end);
            key.key.starts_with(&request.prefix) && viewer.is_none_or(|viewer| viewer.readable.covers(range))
        };
        for reservoir in &self.reservoirs {
            let weight = reservoir.calls * PARTS / (reservoir.samples.len() as u64).max(1);
            for sample in &reservoir.samples {
                let counts = counts_of(sample, weight);
                let keys: Vec<&KeyUse> = sample.keys.iter().filter(is_shown).collect();
                let is_own = viewer.is_none_or(|viewer| viewer.user == sample.caller.user);
                if keys.is_empty() && !(is_own && request.prefix.is_empty()) {
                    continue;
                }
                add(&mut total, counts);
                if is_own {
                    add(callers.entry(sample.caller.clone()).or_default(), counts);
                }
                for row in keys.into_iter().flat_map(|key| rows_of(key, request)).collect::<BTreeSet<_>>() {
                    add(prefixes.entry(row).or_default(), counts);
                }
            }
        }
        prefixes.values_mut().chain(callers.values_mut()).chain([&mut total]).for_each(to_whole_calls);
        let top = TopResponse { total: Some(total), span_ms: self.span_ms, ..TopResponse::default() };
        with_rows(top, prefixes, callers, MEMBER_ROWS_MAX)
    }
}

/// Adds up the members' rankings.
pub(in crate::service) fn merge(request: &TopRequest, members: Vec<TopResponse>) -> TopResponse {
    let (mut prefixes, mut callers, mut total) = (HashMap::new(), HashMap::new(), CallCounts::default());
    let span_ms = members.iter().map(|top| top.span_ms).max().unwrap_or(0);
    for top in members {
        add(&mut total, top.total.unwrap_or_default());
        for TopPrefix { name, is_prefix, counts } in top.prefixes {
            add(prefixes.entry((name, is_prefix)).or_default(), counts.unwrap_or_default());
        }
        for TopCaller { caller, counts } in top.callers {
            add(callers.entry(caller.unwrap_or_default()).or_default(), counts.unwrap_or_default());
        }
    }
    let limit = if request.limit == 0 { ROWS_DEFAULT } else { ROWS_MAX.min(request.limit as usize) };
    with_rows(TopResponse { total: Some(total), span_ms, ..TopResponse::default() }, prefixes, callers, limit)
}

fn with_rows(
    top: TopResponse,
    prefixes: HashMap<(Bytes, bool), CallCounts>,
    callers: HashMap<CallerName, CallCounts>,
    limit: usize,
) -> TopResponse {
    let prefixes = busiest(prefixes, limit, Ord::cmp);
    let callers = busiest(callers, limit, |a, b| {
        (&a.user, &a.certificate, &a.address).cmp(&(&b.user, &b.certificate, &b.address))
    });
    TopResponse {
        prefixes: prefixes.map(|((name, is_prefix), counts)| TopPrefix { name, is_prefix, counts }).collect(),
        callers: callers.map(|(caller, counts)| TopCaller { caller: Some(caller), counts }).collect(),
        ..top
    }
}

fn busiest<K: Eq + Hash>(
    rows: HashMap<K, CallCounts>,
    limit: usize,
    by_name: impl Fn(&K, &K) -> std::cmp::Ordering,
) -> impl Iterator<Item = (K, Option<CallCounts>)> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_unstable_by(|(a, of_a), (b, of_b)| of_b.calls.cmp(&of_a.calls).then_with(|| by_name(a, b)));
    rows.into_iter().take(limit).map(|(name, counts)| (name, Some(counts)))
}

/// The rows that a key counts for, and whether each is a prefix.
fn rows_of(used: &KeyUse, request: &TopRequest) -> Vec<(Bytes, bool)> {
    let depth = if request.depth == 0 { DEPTH_DEFAULT } else { request.depth.min(DEPTH_MAX) };
    let ends = std::iter::successors(level_end(&used.key, request.prefix.len()), |end| level_end(&used.key, *end));
    let rows: Vec<_> = ends.take(depth as usize).map(|end| (used.key.slice(..end), true)).collect();
    let is_range = !used.range_end.is_empty();
    // A range of all keys begins at a zero byte.
    let name = if is_range && used.key == [0][..] { Bytes::new() } else { used.key.clone() };
    if rows.is_empty() { vec![(name, is_range)] } else { rows }
}

fn counts_of(sample: &Sample, weight: u64) -> CallCounts {
    let calls = CallCounts { calls: weight, ..CallCounts::default() };
    match sample.keys.first().map(|key| key.write) {
        None => calls,
        Some(None) => CallCounts { reads: weight, ..calls },
        Some(Some(_)) => CallCounts { writes: weight, written_bytes: weight * sample.request_bytes as u64, ..calls },
    }
}

fn add(sum: &mut CallCounts, more: CallCounts) {
    sum.calls += more.calls;
    sum.reads += more.reads;
    sum.writes += more.writes;
    sum.written_bytes += more.written_bytes;
}

fn to_whole_calls(CallCounts { calls, reads, writes, written_bytes }: &mut CallCounts) {
    [calls, reads, writes, written_bytes].into_iter().for_each(|parts| *parts = (*parts + PARTS / 2) / PARTS);
}

#[cfg(test)]
mod tests {
    use super::super::{RESERVOIR_MS, SAMPLES_MAX, shortened};
    use super::*;

    fn put(activity: &Activity, user: &str, key: String) {
        if let Some(slot) = activity.next_slot() {
            let caller = CallerName { user: user.to_owned(), ..CallerName::default() };
            let keys = shortened(&[KeyUse { key: key.into(), range_end: Bytes::new(), write: Some("put") }]);
            activity.keep(slot, Sample { caller, keys, request_bytes: 10 });
        }
    }

    fn rows(top: &TopResponse) -> Vec<(String, u64)> {
        let prefixes = top.prefixes.iter().map(|row| (row.name.escape_ascii().to_string(), row.counts));
        let callers = top.callers.iter().map(|row| (row.caller.clone().unwrap().user, row.counts));
        prefixes.chain(callers).map(|(name, counts)| (name, counts.unwrap().calls)).collect()
    }

    #[test]
    fn a_bounded_sample_finds_the_busiest_among_many_and_forgets_old_calls() {
        let (activity, request) = (Activity::default(), TopRequest { limit: 2, ..TopRequest::default() });
        for number in 0..400_000_u64 {
            let is_hot = number % 4 == 0;
            let user = if is_hot { "ann".to_owned() } else { number.to_string() };
            put(&activity, &user, if is_hot { format!("/hot/{number}/a") } else { format!("/{number}/a") });
            activity.advance(number / 4);
        }
        let window = activity.window(&request, 100_000);
        assert!(window.reservoirs.iter().all(|reservoir| reservoir.samples.len() <= SAMPLES_MAX));
        let top = merge(&request, vec![window.rank(&request, None)]);
        let rows = rows(&top);
        assert_eq!((rows[0].0.as_str(), rows[2].0.as_str(), top.total.unwrap().calls), ("/hot/", "ann", 400_000));
        assert!((80_000..120_000).contains(&rows[0].1), "{rows:?}");
        let later = 100_000 + WINDOW_MS_MAX + RESERVOIR_MS;
        activity.advance(later);
        assert_eq!(activity.window(&request, later).rank(&request, None).total.unwrap().calls, 0);
    }

    #[test]
    fn a_limited_user_sees_readable_keys_and_no_other_caller() {
        let (activity, request) = (Activity::default(), TopRequest::default());
        let long = format!("/c/{}", "x".repeat(200));
        for (user, key) in [("ann", "/a/x/1"), ("bob", "/a/x/2"), ("bob", "/a/y/1"), ("bob", "/b"), ("bob", &long)] {
            put(&activity, user, key.to_owned());
        }
        let mut readable = KeyRanges::default();
        readable.insert(KeyRange::Span(b"/a/x/", b"/a/x0"));
        readable.insert(KeyRange::One(&long.as_bytes()[..128]));
        let top = activity.window(&request, 0).rank(&request, Some(&Viewer { user: "ann".to_owned(), readable }));
        assert_eq!(rows(&top), [("/a/", 2), ("/a/x/", 2), ("ann", 1)].map(|(name, calls)| (name.to_owned(), calls)));
        assert_eq!(top.total.unwrap().calls, 2);
    }
}
