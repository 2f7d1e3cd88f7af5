//! Groups revisions into bursts, the rows of `Keys/Log`. It reads no clock and no store.
//!
//! Revisions that deleted a key are grouped apart from the others, so steady puts neither hide nor split a burst of
//! deletes. Within each kind:
//! 1. The revisions of one second form a *slice*.
//! 2. Slices with only short pauses between them form a *run*. If there are many runs, longer pauses are bridged in the
//!    older ones.
//! 3. A long run is steady traffic. Its *spikes*, which write far more than its median slice, are bursts of their own.
//! 4. A bulk delete or a loop of deletes is set apart from the smaller deletes around it.
//!
//! Every list here has the newest writes first.

mod mistakes;

use std::cmp::Reverse;
use std::ops::Range;

use kuorum_proto::kuorum::v1::{LogEntry, LogRequest};

pub use self::mistakes::{earlier_part, likely_mistake};
use super::PAGE_BYTES_MAX;

/// A longer pause ends a run. It is above the interval of the replicated marks, which alone date what came before a
/// restart.
const PAUSE_SECONDS_MAX: u64 = 15;
/// The most runs of one kind in a page, and how many of the newest are never widened.
const RUNS_MAX: usize = 32;
const RUNS_KEPT: usize = 8;
/// A run that lasts this long is steady traffic.
const STEADY_SECONDS: u64 = 30;
/// A spike writes this many times as much as steady traffic.
const SPIKE_FACTOR: u64 = 4;
/// Only the largest spikes of a run are bursts of their own.
const SPIKES_MAX: usize = 8;
/// A page ends at this many revisions with deletes, or seconds of steady puts.
const PIECES_MAX: usize = 32_768;
/// Where no times are known, this many revisions stand for a second.
const UNDATED_REVISIONS_PER_SECOND: u64 = 10;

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

/// One revision with deletes, or the revisions of one second that have no delete between them.
struct Piece {
    entry: LogEntry,
    /// The puts of the page from this piece on.
    puts_since: u64,
}

/// Collects the revisions of one page.
pub(super) struct LogPage {
    limit: usize,
    is_deletes_only: bool,
    pieces: Vec<Piece>,
    puts: u64,
    bytes: usize,
    /// The newest revision that did not fit.
    cut: Option<i64>,
}

impl LogPage {
    pub(super) fn new(limit: usize, is_deletes_only: bool) -> Self {
        Self { limit, is_deletes_only, pieces: Vec::new(), puts: 0, bytes: 0, cut: None }
    }

    pub(super) fn is_full(&self) -> bool {
        self.cut.is_some()
    }

    /// Adds the next older revision, unless the page is full. Puts separate deletes even where they are not reported.
    pub(super) fn push(&mut self, revision: LogEntry) {
        if self.pieces.len() == PIECES_MAX || self.bytes >= PAGE_BYTES_MAX {
            self.cut.get_or_insert(revision.last_revision);
            return;
        }
        self.puts += revision.created + revision.changed;
        if !has_deletes(&revision) {
            if self.is_deletes_only {
                return;
            }
            if let Some(Piece { entry, .. }) = self.pieces.last_mut()
                && !has_deletes(entry)
                && Second::last(entry) == Second::last(&revision)
            {
                return extend(entry, &revision);
            }
        }
        self.bytes += revision.common_prefix.len();
        self.pieces.push(Piece { entry: revision, puts_since: self.puts });
    }

    /// The bursts, by their last revision. Also the revision at which the next page begins, if not all fitted.
    pub(super) fn finish(self) -> (Vec<LogEntry>, Option<i64>) {
        let (deletes, puts): (Vec<Piece>, Vec<Piece>) =
            self.pieces.into_iter().partition(|piece| has_deletes(&piece.entry));
        let mut bursts = group_by_time(&puts);
        bursts.extend(group_by_time(&deletes).into_iter().flat_map(mistakes::split));
        bursts.sort_by_key(|burst| Reverse(burst[0].entry.last_revision));
        let cut = bursts.get(self.limit).map(|left_out| left_out[0].entry.last_revision);
        let is_kept = |piece: &Piece| cut.is_none_or(|cut| piece.entry.last_revision > cut);
        let entries = bursts.into_iter().filter_map(|burst| sum(&burst[..burst.partition_point(is_kept)]));
        (entries.collect(), cut.or(self.cut))
    }
}

fn sum(pieces: &[Piece]) -> Option<LogEntry> {
    let (newest, older) = pieces.split_first()?;
    let mut entry = newest.entry.clone();
    older.iter().for_each(|piece| extend(&mut entry, &piece.entry));
    Some(entry)
}

/// Splits the pieces of one kind at pauses and spikes.
fn group_by_time(pieces: &[Piece]) -> Vec<&[Piece]> {
    let of_seconds = pieces.chunk_by(|newer, older| Second::last(&newer.entry) == Second::last(&older.entry));
    let slices = Vec::from_iter(of_seconds.filter_map(sum));
    let slices = Vec::from_iter(&slices);
    let end_of = |burst: &[&LogEntry]| {
        let first = burst[burst.len() - 1].first_revision;
        pieces.partition_point(|piece| piece.entry.first_revision >= first)
    };
    let mut ends = Vec::from_iter(bursts_of(&slices).into_iter().map(end_of));
    if pieces.first().is_some_and(|piece| has_deletes(&piece.entry)) {
        mistakes::keep_streaks_whole(pieces, &mut ends);
    }
    let mut from = 0;
    let groups = ends.into_iter().map(|end| &pieces[std::mem::replace(&mut from, end)..end]);
    groups.filter(|group| !group.is_empty()).collect()
}

/// The request for the writes within a burst of deletes. A put among them is missing from the revision before the
/// burst. One revision needs none, since it can't put a key and delete it.
pub fn inside(burst: &LogEntry) -> Option<LogRequest> {
    (burst.first_revision < burst.last_revision).then(|| LogRequest {
        prefix: burst.common_prefix.clone(),
        revision: burst.last_revision - 1,
        after_revision: burst.first_revision - 1,
        ..LogRequest::default()
    })
}

/// The last revision of the newest entry that has a put.
pub fn last_put(entries: &[LogEntry]) -> Option<i64> {
    entries.iter().find(|entry| entry.created + entry.changed > 0).map(|entry| entry.last_revision)
}

/// Adds the entries of a page to those of the pages before it. Joins the bursts that the end of the last page has cut.
pub fn append_page(entries: &mut Vec<LogEntry>, mut page: Vec<LogEntry>) {
    for kind in [true, false] {
        let newer = entries.iter_mut().rfind(|entry| has_deletes(entry) == kind);
        let older = page.iter().position(|entry| has_deletes(entry) == kind);
        if let Some((newer, older)) = newer.zip(older)
            && is_one_burst(newer, &page[older])
        {
            extend(newer, &page.remove(older));
        }
    }
    entries.append(&mut page);
}

/// Whether a burst may continue at an earlier revision, which has this time or 0.
pub fn may_reach(burst: &LogEntry, revision: i64, at_ms: u64) -> bool {
    Second::first(burst).distance(Second::of(revision, at_ms)) <= PAUSE_SECONDS_MAX
}

fn seconds(entry: &LogEntry) -> u64 {
    Second::first(entry).distance(Second::last(entry)).saturating_add(1)
}

/// The console has a copy of this rule, in `views/undo.js`.
fn is_one_burst(newer: &LogEntry, older: &LogEntry) -> bool {
    let is_spike_in = |spike: &LogEntry, steady: &LogEntry| {
        seconds(steady) > STEADY_SECONDS
            && is_spike(writes(spike) / seconds(spike), writes(steady).div_ceil(seconds(steady)))
    };
    let stands_out = |one: &LogEntry, other: &LogEntry| is_spike_in(one, other) || mistakes::dwarfs(one, other);
    may_reach(newer, older.last_revision, older.last_ms) && !stands_out(newer, older) && !stands_out(older, newer)
}

/// Splits the slices of one kind into bursts.
fn bursts_of<'a>(slices: &'a [&'a LogEntry]) -> Vec<&'a [&'a LogEntry]> {
    let runs_of =
        |slices: &'a [&'a LogEntry], seconds: u64| slices.chunk_by(move |newer, older| pause(newer, older) <= seconds);
    let mut seconds = PAUSE_SECONDS_MAX;
    let mut runs = Vec::from_iter(runs_of(slices, seconds));
    while runs.len() > RUNS_MAX {
        seconds = seconds.saturating_mul(2);
        runs.truncate(RUNS_KEPT);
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

fn has_deletes(entry: &LogEntry) -> bool {
    entry.deleted > 0
}

fn writes(entry: &LogEntry) -> u64 {
    entry.created + entry.changed + entry.deleted
}

fn extend(entry: &mut LogEntry, older: &LogEntry) {
    (entry.first_revision, entry.first_ms) = (older.first_revision, older.first_ms);
    entry.created += older.created;
    entry.changed += older.changed;
    entry.deleted += older.deleted;
    shorten_prefix(entry, &older.common_prefix);
}

/// Shortens the entry's common prefix to one that `key` has too.
pub(super) fn shorten_prefix(entry: &mut LogEntry, key: &[u8]) {
    let shared = entry.common_prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
    entry.common_prefix.truncate(shared);
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    const START_MS: u64 = 1_000_000;

    /// A request: its time, its key or prefix, and how many keys it deleted. 0 stands for a put.
    #[derive(Clone, Copy)]
    struct Write(u64, &'static str, u64);

    fn every(step_ms: usize, span: Range<u64>, key: &'static str, deleted: u64) -> Vec<Write> {
        span.step_by(step_ms).map(|at_ms| Write(at_ms, key, deleted)).collect()
    }

    /// One entry for each write, the newest first.
    fn revisions(mut writes: Vec<Write>) -> Vec<LogEntry> {
        writes.sort_by_key(|write| write.0);
        let entry = |(revision, Write(at_ms, key, deleted))| LogEntry {
            first_revision: revision,
            last_revision: revision,
            first_ms: START_MS + at_ms,
            last_ms: START_MS + at_ms,
            created: 0,
            changed: u64::from(deleted == 0),
            deleted,
            common_prefix: key.into(),
        };
        let mut entries = Vec::from_iter((2..).zip(writes).map(entry));
        entries.reverse();
        entries
    }

    /// Reads all pages, each of which scans at most `scanned` revisions.
    pub(super) fn log(mut revisions: &[LogEntry], limit: usize, scanned: usize) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        while !revisions.is_empty() {
            let mut page = LogPage::new(limit, false);
            revisions.iter().take(scanned).for_each(|revision| page.push(revision.clone()));
            let (found, cut) = page.finish();
            assert!((1..=limit).contains(&found.len()));
            let read = cut.map_or(scanned, |cut| revisions.partition_point(|revision| revision.last_revision > cut));
            revisions = &revisions[read.min(revisions.len())..];
            append_page(&mut entries, found);
        }
        entries
    }

    fn rows(revisions: &[LogEntry], scanned: usize) -> Vec<String> {
        let row = |entry: &LogEntry| {
            let [first, last] = [entry.first_ms, entry.last_ms].map(|at_ms| at_ms.saturating_sub(START_MS) / 1_000);
            format!("{first}-{last}s ~{} -{} {}", entry.changed, entry.deleted, entry.common_prefix.escape_ascii())
        };
        log(revisions, 100, scanned).iter().map(row).collect()
    }

    #[test]
    fn deletes_amid_steady_puts_are_one_burst_each() {
        let puts = every(100, 0..600_000, "/a/x", 0);
        let all = revisions([puts, every(50, 200_010..230_000, "/a/k", 1), vec![Write(400_010, "/a/", 900)]].concat());
        for scanned in [usize::MAX, 700] {
            let expected = ["0-599s ~6000 -0 /a/x", "400-400s ~0 -900 /a/", "200-229s ~0 -600 /a/k"];
            assert_eq!(rows(&all, scanned), expected);
        }
    }

    #[test]
    fn a_spike_stands_out_of_steady_deletes() {
        let mistakes = [every(20, 100_950..103_000, "/a/k", 1), vec![Write(200_500, "/a/", 900)]].concat();
        let all = revisions([every(2_000, 1_000..300_000, "/a/q", 1), mistakes].concat());
        let expected = [
            "201-299s ~0 -50 /a/q",
            "200-200s ~0 -900 /a/",
            "105-199s ~0 -48 /a/q",
            "100-103s ~0 -105 /a/",
            "1-99s ~0 -50 /a/q",
        ];
        assert_eq!(rows(&all, usize::MAX), expected);
    }

    #[test]
    fn slow_steady_writes_make_few_rows_and_hide_no_spike() {
        let week_ms = 7 * 24 * 3_600_000;
        let all = revisions([every(300_000, 0..week_ms, "/a/q", 1), vec![Write(1_000_000, "/a/", 50)]].concat());
        let found = rows(&all, usize::MAX);
        assert_eq!(found.len(), RUNS_KEPT + 3);
        assert_eq!([&found[0], &found[RUNS_KEPT + 1]], ["604500-604500s ~0 -1 /a/q", "1000-1000s ~0 -50 /a/"]);
        let periodic = [every(1_000, 0..3_600_000, "/a/q", 0), every(60_000, 0..3_600_000, "/a/", 1)].concat();
        assert_eq!(rows(&revisions(periodic), usize::MAX).len(), 1 + RUNS_KEPT + 1);
    }

    #[test]
    fn revisions_without_times_are_grouped_by_their_distance() {
        let mut all = revisions([every(1, 0..1_000, "p", 0), vec![Write(100, "a", 5), Write(900, "b", 7)]].concat());
        all[10..].iter_mut().for_each(|entry| (entry.first_ms, entry.last_ms) = (0, 0));
        assert_eq!(rows(&all, usize::MAX), ["0-0s ~10 -0 p", "0-0s ~990 -0 p", "0-0s ~0 -7 b", "0-0s ~0 -5 a"]);
    }

    #[test]
    fn every_write_is_in_exactly_one_burst_however_the_pages_are_cut() {
        for seed in kuorum_base::seed::range(0..60) {
            let (mut random, mut at_ms) = (StdRng::seed_from_u64(seed), 0);
            let mut write = |_| {
                at_ms += [0, 30, 30, 400, 400, 3_000, 3_000, 40_000].choose(&mut random).unwrap();
                Write(
                    at_ms,
                    ["ab", "ac", "b"].choose(&mut random).unwrap(),
                    *[0, 0, 1, 1, 1, 60].choose(&mut random).unwrap(),
                )
            };
            let all = revisions((0..400).map(&mut write).collect());
            let entries = log(&all, *[1, 2, 3, 100].choose(&mut random).unwrap(), random.random_range(1..500));
            assert!(entries.is_sorted_by_key(|entry| Reverse(entry.last_revision)), "seed {seed}");
            assert_eq!(entries.iter().map(writes).sum::<u64>(), all.iter().map(writes).sum::<u64>(), "seed {seed}");
            for entry in &entries {
                let span = entry.first_revision..=entry.last_revision;
                let mut own = all
                    .iter()
                    .filter(|part| span.contains(&part.last_revision) && has_deletes(part) == has_deletes(entry));
                let mut expected = own.next().unwrap().clone();
                own.for_each(|older| extend(&mut expected, older));
                assert_eq!(*entry, expected, "seed {seed}");
            }
        }
    }
}
