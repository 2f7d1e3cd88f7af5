//! Splits requests by their times.
//!
//! 1. The requests of one second form a *slice*.
//! 2. Slices without a pause between them form a *run*. If there are many runs, longer pauses are bridged in the older
//!    ones.
//! 3. A long run is steady traffic. Its *spikes*, which write far more than its median slice, are set apart.

use std::cmp::Reverse;
use std::ops::Range;

use kuorum_proto::kuorum::v1::LogEntry;

use super::{sum, writes};

/// Slices that are further apart end a run. So a pause of two seconds always does, and one of a second never.
const PAUSE_SECONDS_MAX: u64 = 1;
/// The most runs, and how many of the newest are never widened.
const RUNS_MAX: usize = 32;
const RUNS_KEPT: usize = 4;
/// The same for expiries, which nobody can undo. They must leave room for the other rows.
const LEASED_RUNS_MAX: usize = 4;
const LEASED_RUNS_KEPT: usize = 1;
/// A run that lasts this long is steady traffic.
const STEADY_SECONDS: u64 = 30;
/// A spike writes this many times as much as steady traffic.
const SPIKE_FACTOR: u64 = 4;
/// Only the largest spikes of a run are set apart.
const SPIKES_MAX: usize = 8;
/// Where no times are known, this many revisions stand for a second.
const UNDATED_REVISIONS_PER_SECOND: u64 = 100;

/// The place of a revision in time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Second {
    Dated(u64),
    Undated(u64),
}

impl Second {
    fn of(revision: i64, at_ms: u64) -> Self {
        match at_ms {
            0 => Self::Undated(revision.unsigned_abs() / UNDATED_REVISIONS_PER_SECOND),
            _ => Self::Dated(at_ms / 1_000),
        }
    }

    fn first(entry: &LogEntry) -> Self {
        Self::of(entry.first_revision, entry.first_ms)
    }

    fn last(entry: &LogEntry) -> Self {
        Self::of(entry.last_revision, entry.last_ms)
    }

    fn distance(self, other: Self) -> u64 {
        match (self, other) {
            (Self::Dated(one), Self::Dated(other)) | (Self::Undated(one), Self::Undated(other)) => one.abs_diff(other),
            (Self::Dated(_), Self::Undated(_)) | (Self::Undated(_), Self::Dated(_)) => u64::MAX,
        }
    }
}

/// No part is empty.
pub(super) fn split<'p, 'a>(requests: &'p [&'a LogEntry]) -> Vec<&'p [&'a LogEntry]> {
    let of_seconds = requests.chunk_by(|newer, older| Second::last(newer) == Second::last(older));
    let slices = Vec::from_iter(of_seconds.filter_map(sum));
    let slices = Vec::from_iter(&slices);
    let mut from = 0;
    let requests_of = |burst: &[&LogEntry]| {
        let first = burst[burst.len() - 1].first_revision;
        let end = requests.partition_point(|request| request.first_revision >= first);
        &requests[std::mem::replace(&mut from, end)..end]
    };
    bursts_of(&slices).into_iter().map(requests_of).collect()
}

/// Whether a burst may continue at an earlier revision, which has this time or 0.
pub fn may_reach(burst: &LogEntry, revision: i64, at_ms: u64) -> bool {
    Second::first(burst).distance(Second::of(revision, at_ms)) <= PAUSE_SECONDS_MAX
}

/// Whether no pause lies between two bursts, and neither is a spike beside the other.
pub(super) fn continues(newer: &LogEntry, older: &LogEntry) -> bool {
    let seconds = |entry: &LogEntry| Second::first(entry).distance(Second::last(entry)).saturating_add(1);
    let is_spike_in = |spike: &LogEntry, steady: &LogEntry| {
        seconds(steady) > STEADY_SECONDS
            && is_spike(writes(spike) / seconds(spike), writes(steady).div_ceil(seconds(steady)))
    };
    pause(newer, older) <= PAUSE_SECONDS_MAX && !is_spike_in(newer, older) && !is_spike_in(older, newer)
}

/// Splits slices into bursts.
fn bursts_of<'a>(slices: &'a [&'a LogEntry]) -> Vec<&'a [&'a LogEntry]> {
    let runs_of =
        |slices: &'a [&'a LogEntry], seconds: u64| slices.chunk_by(move |newer, older| pause(newer, older) <= seconds);
    let mut seconds = PAUSE_SECONDS_MAX;
    let mut runs = Vec::from_iter(runs_of(slices, seconds));
    let (runs_max, runs_kept) =
        if slices[0].is_leased { (LEASED_RUNS_MAX, LEASED_RUNS_KEPT) } else { (RUNS_MAX, RUNS_KEPT) };
    while runs.len() > runs_max {
        seconds = seconds.saturating_mul(2);
        runs.truncate(runs_kept);
        let kept: usize = runs.iter().map(|run| run.len()).sum();
        runs.extend(runs_of(&slices[kept..], seconds));
    }
    let mut bursts = Vec::new();
    for run in runs {
        let mut from = 0;
        for spike in spikes_of(run) {
            bursts.extend([&run[from..spike.start], &run[spike.clone()]]);
            from = spike.end;
        }
        bursts.push(&run[from..]);
    }
    bursts.retain(|burst| !burst.is_empty());
    bursts
}

/// The largest spikes of a run, in its order. They do not overlap.
fn spikes_of(run: &[&LogEntry]) -> Vec<Range<usize>> {
    if Second::last(run[0]).distance(Second::first(run[run.len() - 1])) < STEADY_SECONDS {
        return Vec::new();
    }
    let mut counts = Vec::from_iter(run.iter().map(|slice| writes(slice)));
    let median = *counts.select_nth_unstable((run.len() - 1) / 2).1;
    let is_near = |newer: usize, older: usize| pause(run[newer], run[older]) <= PAUSE_SECONDS_MAX;
    let mut spikes: Vec<Range<usize>> = Vec::new();
    for at in (0..run.len()).filter(|at| is_spike(writes(run[*at]), median)) {
        // A loop begins and ends within a second, so a few of its writes may be in the adjacent slices.
        let is_loop = run[at].first_revision < run[at].last_revision;
        let start = at - usize::from(is_loop && at > 0 && is_near(at - 1, at));
        let end = at + 1 + usize::from(is_loop && at + 1 < run.len() && is_near(at, at + 1));
        match spikes.last_mut() {
            Some(newer) if start < newer.end || is_near(newer.end - 1, start) => newer.end = end,
            _ => spikes.push(start..end),
        }
    }
    spikes.sort_by_cached_key(|spike| Reverse(run[spike.clone()].iter().map(|slice| writes(slice)).sum::<u64>()));
    spikes.truncate(SPIKES_MAX);
    spikes.sort_by_key(|spike| spike.start);
    spikes
}

/// The added 1 keeps the noise of slow traffic from counting.
fn is_spike(writes: u64, steady_writes: u64) -> bool {
    writes >= SPIKE_FACTOR * (steady_writes + 1)
}

fn pause(newer: &LogEntry, older: &LogEntry) -> u64 {
    Second::first(newer).distance(Second::last(older))
}
