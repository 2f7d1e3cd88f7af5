//! Ranks prefixes, callers and methods by their share of the sample, and adds up the rankings of several members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::method::Method;
use kuorum_proto::kuorum::v1::{
    CallCounts, CallerName, ErrorCount, LaggingWatcher, LeaseHolder, TopCaller, TopMethod, TopPrefix, TopRequest,
    TopResponse,
};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::{KeyRanges, KeySet as _};
use kuorum_store::mvcc::tree::level_end;

use super::{Activity, CallOutcome, KeyUse, Reservoir, Sample, WINDOW_MS_MAX};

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
    pub(in crate::service) holders: Vec<LeaseHolder>,
    pub(in crate::service) watchers: Vec<LaggingWatcher>,
}

impl Activity {
    pub(in crate::service) fn window(&self, request: &TopRequest, now_ms: u64) -> SampleWindow {
        let window_ms = Some(u64::from(request.window_s) * 1_000).filter(|ms| (1..WINDOW_MS_MAX).contains(ms));
        let reservoirs = self.reservoirs(now_ms.saturating_sub(window_ms.unwrap_or(WINDOW_MS_MAX)));
        let span_ms = reservoirs.last().map_or(0, |oldest| now_ms.saturating_sub(oldest.began_ms));
        SampleWindow { reservoirs, span_ms, holders: Vec::new(), watchers: Vec::new() }
    }
}

/// The rows before they are ranked.
#[derive(Default)]
struct Sums {
    total: CallCounts,
    prefixes: HashMap<(Bytes, bool), CallCounts>,
    callers: HashMap<CallerName, CallCounts>,
    methods: BTreeMap<String, MethodCounts>,
    holders: HashMap<CallerName, LeaseHolder>,
    watchers: Vec<LaggingWatcher>,
}

#[derive(Default)]
struct MethodCounts {
    calls: u64,
    /// By gRPC code.
    errors: BTreeMap<String, u64>,
}

impl SampleWindow {
    pub(in crate::service) fn rank(self, request: &TopRequest, viewer: Option<&Viewer>) -> TopResponse {
        let mut sums = Sums::default();
        for reservoir in &self.reservoirs {
            let weight = reservoir.calls * PARTS / (reservoir.samples.len() as u64).max(1);
            reservoir.samples.iter().for_each(|sample| sums.add_sample(sample, weight, request, viewer));
        }
        sums.round();
        if viewer.is_none() && request.prefix.is_empty() {
            sums.methods.values_mut().for_each(|counts| counts.errors.clear());
            for ((method, code), count) in self.reservoirs.iter().flat_map(|reservoir| &reservoir.errors) {
                sums.add_method(method_name(*method), 0, [((*code).to_owned(), *count)]);
            }
        }
        let is_own = |caller: &Option<CallerName>| {
            viewer.is_none_or(|viewer| caller.as_ref().is_some_and(|caller| caller.user == viewer.user))
        };
        for holder in self.holders.into_iter().filter(|holder| is_own(&holder.caller) && request.prefix.is_empty()) {
            // Others may have attached keys that the viewer may not read.
            sums.add_holder(LeaseHolder { keys: if viewer.is_none() { holder.keys } else { 0 }, ..holder });
        }
        let is_below = |watcher: &LaggingWatcher| {
            watcher.key.starts_with(&request.prefix) || (watcher.is_range && request.prefix.starts_with(&watcher.key))
        };
        sums.watchers =
            self.watchers.into_iter().filter(|watcher| is_own(&watcher.caller) && is_below(watcher)).collect();
        sums.ranked(self.span_ms, MEMBER_ROWS_MAX)
    }
}

/// Adds up the rankings of the named members.
pub(in crate::service) fn merge(request: &TopRequest, members: Vec<(String, TopResponse)>) -> TopResponse {
    let (mut sums, span_ms) = (Sums::default(), members.iter().map(|(_, top)| top.span_ms).max().unwrap_or(0));
    let leases = members.iter().map(|(_, top)| top.leases).max().unwrap_or(0);
    for (member, top) in members {
        add(&mut sums.total, top.total.unwrap_or_default());
        for TopPrefix { name, is_prefix, counts } in top.prefixes {
            add(sums.prefixes.entry((name, is_prefix)).or_default(), counts.unwrap_or_default());
        }
        for TopCaller { caller, counts } in top.callers {
            add(sums.callers.entry(caller.unwrap_or_default()).or_default(), counts.unwrap_or_default());
        }
        for TopMethod { method, calls, errors } in top.methods {
            sums.add_method(method, calls, errors.into_iter().map(|error| (error.code, error.count)));
        }
        top.lease_holders.into_iter().for_each(|holder| sums.add_holder(holder));
        sums.watchers
            .extend(top.watchers.into_iter().map(|watcher| LaggingWatcher { member: member.clone(), ..watcher }));
    }
    let limit = if request.limit == 0 { ROWS_DEFAULT } else { ROWS_MAX.min(request.limit as usize) };
    TopResponse { leases, ..sums.ranked(span_ms, limit) }
}

impl Sums {
    fn add_sample(&mut self, sample: &Sample, weight: u64, request: &TopRequest, viewer: Option<&Viewer>) {
        let is_shown = |key: &&KeyUse| {
            let range = KeyRange::from_wire(&key.key, &key.range_end);
            key.key.starts_with(&request.prefix) && viewer.is_none_or(|viewer| viewer.readable.covers(range))
        };
        let is_own = viewer.is_none_or(|viewer| viewer.user == sample.caller.user);
        let keys: Vec<&KeyUse> =
            sample.keys.iter().filter(|key| is_shown(key) || (is_own && request.prefix.is_empty())).collect();
        if keys.is_empty() && !(is_own && request.prefix.is_empty()) {
            return;
        }
        // A weight would show the viewer the other keys of somebody else's call.
        let counts_of = |keys: &[&KeyUse]| {
            counts_of(sample, keys, weight, |key| if is_own { key.weighted_bytes } else { key.bytes })
        };
        let (counts, mut rows) = (counts_of(&keys), BTreeMap::<_, Vec<_>>::new());
        add(&mut self.total, counts);
        for key in keys.into_iter().filter(is_shown) {
            rows_of(key, request).into_iter().for_each(|row| rows.entry(row).or_default().push(key));
        }
        rows.into_iter().for_each(|(row, keys)| add(self.prefixes.entry(row).or_default(), counts_of(&keys)));
        if !is_own {
            return;
        }
        add(self.callers.entry(sample.caller.clone()).or_default(), counts);
        let error = sample.error();
        self.add_method(method_name(sample.method), weight, error.map(|code| (code.to_owned(), weight)));
        let [grants, renewals] =
            [Method::LeaseGrant, Method::LeaseKeepAlive].map(|method| weight * u64::from(method == sample.method));
        if grants + renewals > 0 && error.is_none() {
            self.add_holder(LeaseHolder { caller: Some(sample.caller.clone()), grants, renewals, leases: 0, keys: 0 });
        }
    }

    fn add_method(&mut self, method: String, calls: u64, errors: impl IntoIterator<Item = (String, u64)>) {
        let sum = self.methods.entry(method).or_default();
        sum.calls += calls;
        errors.into_iter().for_each(|(code, count)| *sum.errors.entry(code).or_default() += count);
    }

    fn add_holder(&mut self, more: LeaseHolder) {
        let sum = self.holders.entry(more.caller.clone().unwrap_or_default()).or_default();
        (sum.caller, sum.leases, sum.keys) = (more.caller, sum.leases + more.leases, sum.keys + more.keys);
        (sum.grants, sum.renewals) = (sum.grants + more.grants, sum.renewals + more.renewals);
    }

    /// Turns [`PARTS`] into whole calls.
    fn round(&mut self) {
        let rows = self.prefixes.values_mut().chain(self.callers.values_mut()).chain([&mut self.total]);
        let rows = rows.flat_map(|CallCounts { calls, reads, writes, written_bytes, errors }| {
            [calls, reads, writes, written_bytes, errors]
        });
        let methods =
            self.methods.values_mut().flat_map(|MethodCounts { calls, errors }| errors.values_mut().chain([calls]));
        let holders = self.holders.values_mut().flat_map(|holder| [&mut holder.grants, &mut holder.renewals]);
        rows.chain(methods).chain(holders).for_each(|parts| *parts = (*parts + PARTS / 2) / PARTS);
    }

    fn ranked(self, span_ms: u64, limit: usize) -> TopResponse {
        let name = |caller: &CallerName| (caller.user.clone(), caller.certificate.clone(), caller.address.clone());
        let prefixes = busiest(self.prefixes, limit, Ord::cmp);
        let callers = busiest(self.callers, limit, |a, b| name(a).cmp(&name(b)));
        let methods = self.methods.into_iter().map(|(method, MethodCounts { calls, errors })| {
            let calls = calls.max(errors.values().sum());
            TopMethod {
                method,
                calls,
                errors: errors.into_iter().map(|(code, count)| ErrorCount { code, count }).collect(),
            }
        });
        let held = |holder: &LeaseHolder| {
            (holder.leases, holder.grants + holder.renewals, Reverse(holder.caller.as_ref().map(name)))
        };
        TopResponse {
            prefixes: prefixes.map(|((name, is_prefix), counts)| TopPrefix { name, is_prefix, counts }).collect(),
            callers: callers.map(|(caller, counts)| TopCaller { caller: Some(caller), counts }).collect(),
            methods: greatest(methods.collect(), limit, |method| (!method.errors.is_empty(), method.calls)),
            lease_holders: greatest(self.holders.into_values().collect(), limit, held),
            watchers: greatest(self.watchers, limit, |watcher| watcher.lag_ms),
            total: Some(self.total),
            span_ms,
            ..TopResponse::default()
        }
    }
}

fn greatest<T, K: Ord>(mut rows: Vec<T>, limit: usize, key: impl Fn(&T) -> K) -> Vec<T> {
    rows.sort_by_cached_key(|row| Reverse(key(row)));
    rows.truncate(limit);
    rows
}

fn method_name(method: Method) -> String {
    format!("{}/{}", method.service().rsplit('.').next().unwrap_or_default(), method.name())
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

/// Counts a call for some of its keys. A write in the branch that a transaction did not take counts as a read.
fn counts_of(sample: &Sample, keys: &[&KeyUse], weight: u64, bytes_of: impl Fn(&KeyUse) -> u64) -> CallCounts {
    let calls = CallCounts { calls: weight, ..CallCounts::default() };
    let has_succeeded = match sample.outcome.get() {
        None | Some(CallOutcome::Succeeded) => true,
        Some(CallOutcome::ComparesFailed) => false,
        Some(CallOutcome::Error(_)) => return CallCounts { errors: weight, ..calls },
    };
    let written = keys.iter().filter(|key| key.write.is_some() && key.is_on_failure != has_succeeded);
    match written.map(|key| bytes_of(key)).reduce(u64::saturating_add) {
        Some(bytes) => CallCounts { writes: weight, written_bytes: weight * bytes, ..calls },
        None if keys.is_empty() => calls,
        None => CallCounts { reads: weight, ..calls },
    }
}

fn add(sum: &mut CallCounts, more: CallCounts) {
    sum.calls += more.calls;
    sum.reads += more.reads;
    sum.writes += more.writes;
    sum.written_bytes += more.written_bytes;
    sum.errors += more.errors;
}

#[cfg(test)]
mod tests {
    use super::super::{RESERVOIR_MS, SAMPLES_MAX, shortened};
    use super::*;

    fn put(activity: &Activity, user: &str, key: String) {
        if let Some(slot) = activity.next_slot() {
            let caller = CallerName { user: user.to_owned(), ..CallerName::default() };
            let keys = shortened(&[KeyUse { key: key.into(), write: Some("put"), ..KeyUse::default() }]);
            activity.keep(
                slot,
                Arc::new(Sample { caller, method: Method::Put, keys, outcome: CallOutcome::Succeeded.into() }),
            );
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
        let top = merge(&request, vec![(String::new(), window.rank(&request, None))]);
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
