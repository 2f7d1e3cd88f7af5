//! Finds the likely mistakes among deletes that are close in time. The revision before an unrelated earlier delete
//! would lack the keys that were put in between.
//!
//! Every list here has the newest writes first.

use std::ops::Range;

use kuorum_proto::kuorum::v1::LogEntry;

use super::{PAUSE_SECONDS_MAX, Piece, SPIKE_FACTOR, SPIKES_MAX, STEADY_SECONDS, extend, pause, seconds};

/// A revision that deletes this many keys is a bulk delete.
const BULK_KEYS: u64 = 4;
/// This many bulk deletes in quick succession are one script.
const SCRIPT_REVISIONS: usize = 3;
/// This many deletes in a rhythm are a loop.
const LOOP_KEYS: usize = 12;
/// A gap breaks the rhythm if it is this many times the median gap. A pause must also last `BREAK_MS`.
const BREAK_FACTOR: u64 = 8;
const BREAK_MS: u64 = 2_000;
/// How often the deletes beside a bulk delete are searched for smaller ones.
const DEPTH_MAX: usize = 2;

/// The burst that the user most likely wants to undo: the newest that deleted many keys quickly, else the newest of the
/// large ones.
pub fn likely_mistake(entries: &[LogEntry]) -> Option<&LogEntry> {
    let largest = entries.iter().map(|entry| entry.deleted).max()?;
    let is_large = |entry: &&LogEntry| entry.deleted * SPIKE_FACTOR > largest;
    entries.iter().find(|entry| is_sudden(entry)).or_else(|| entries.iter().find(is_large))
}

fn is_sudden(burst: &LogEntry) -> bool {
    burst.deleted >= (LOOP_KEYS as u64).max(SPIKE_FACTOR.saturating_mul(seconds(burst)))
}

/// The sum of the deletes that lead up to a burst, if they may be the start of the same mistake: an uneven script spans
/// several.
pub fn earlier_part(entries: &[LogEntry], burst: &LogEntry) -> Option<LogEntry> {
    let (mut newer, mut sum, mut found) = (burst, None, None);
    for older in entries.iter().filter(|older| older.deleted > 0 && older.last_revision < burst.first_revision) {
        let is_steady = seconds(older) > STEADY_SECONDS && !is_sudden(older);
        if is_steady || pause(newer, older) > PAUSE_SECONDS_MAX {
            break;
        }
        match &mut sum {
            Some(sum) => extend(sum, older),
            None => sum = Some(older.clone()),
        }
        if older.deleted >= BULK_KEYS {
            found.clone_from(&sum);
        }
        newer = older;
    }
    found
}

/// Whether one revision deleted far more than the whole other burst.
pub(super) fn dwarfs(bulk: &LogEntry, other: &LogEntry) -> bool {
    bulk.first_revision == bulk.last_revision && bulk.deleted >= BULK_KEYS.max(SPIKE_FACTOR * other.deleted)
}

/// Moves the ends of groups out of short streaks of deletes, so that no loop is cut at the turn of a second. A streak
/// goes to the side that has more of its keys. The ends are ascending, and stay so.
pub(super) fn keep_streaks_whole(deletes: &[Piece], ends: &mut [usize]) {
    let keys = |part: &[Piece]| part.iter().map(|piece| piece.entry.deleted).sum::<u64>();
    let mut from = 0;
    for streak in deletes.chunk_by(|newer, older| older.entry.last_ms > 0 && ms_between(newer, older) < 1_000) {
        let to = from + streak.len();
        let is_short = pause(&streak[0].entry, &streak[streak.len() - 1].entry) < STEADY_SECONDS;
        if is_short && streak.len() >= SCRIPT_REVISIONS {
            for end in ends.iter_mut().filter(|end| (from + 1..to).contains(*end)) {
                *end = if keys(&deletes[from..*end]) >= keys(&deletes[*end..to]) { to } else { from };
            }
        }
        from = to;
    }
}

/// Splits revisions with deletes around bulk deletes and loops. No part is empty.
pub(super) fn split(deletes: &[Piece]) -> Vec<&[Piece]> {
    let mut parts = Vec::new();
    split_into(&mut parts, deletes, DEPTH_MAX);
    parts
}

fn split_into<'a>(parts: &mut Vec<&'a [Piece]>, deletes: &'a [Piece], depth: usize) {
    if deletes.is_empty() {
        return;
    }
    let bulks = if depth == 0 { Vec::new() } else { bulks_of(deletes) };
    if bulks.is_empty() {
        return parts.extend(split_at_loops(deletes));
    }
    let mut from = 0;
    for bulk in bulks {
        split_into(parts, &deletes[from..bulk.start], depth - 1);
        from = bulk.end;
        parts.push(&deletes[bulk]);
    }
    split_into(parts, &deletes[from..], depth - 1);
}

/// The largest bulk deletes, and the scripts of them. There are none if they are so many that they are ordinary
/// traffic.
fn bulks_of(deletes: &[Piece]) -> Vec<Range<usize>> {
    let keys = |at: usize| deletes[at].entry.deleted;
    let gap_seconds = |newer: usize, older: usize| pause(&deletes[newer].entry, &deletes[older].entry);
    let has_puts = |newer: usize, older: usize| puts_between(&deletes[newer], &deletes[older]) > 0;
    let mut bulks = Vec::from_iter((0..deletes.len()).filter(|at| keys(*at) >= BULK_KEYS));
    // A lease that expires during a loop must not cut the loop in two.
    let mut from = 0;
    for streak in deletes.chunk_by(|newer, older| pause(&newer.entry, &older.entry) <= 1) {
        let inner = from + 1..from + streak.len() - 1;
        let singles = streak.iter().filter(|piece| piece.entry.deleted == 1).count();
        if singles >= LOOP_KEYS {
            bulks.retain(|at| !inner.contains(at) || keys(*at) * 2 > singles as u64);
        }
        from += streak.len();
    }
    let largest = bulks.iter().map(|at| keys(*at)).max().unwrap_or(0);
    // A script may delete prefixes of any size. Without puts, its first revision loses nothing.
    let is_script = bulks.len() >= SCRIPT_REVISIONS
        && bulks.windows(2).all(|pair| gap_seconds(pair[0], pair[1]) <= 1 && !has_puts(pair[0], pair[1]));
    bulks.retain(|at| is_script || keys(*at) * SPIKE_FACTOR > largest);
    let mut found: Vec<Range<usize>> = Vec::new();
    for quick in bulks.chunk_by(|newer, older| gap_seconds(*newer, *older) <= 1) {
        for (index, &at) in quick.iter().enumerate() {
            let continues = |newer: usize| {
                (index > 0 && quick.len() >= SCRIPT_REVISIONS)
                    || (!has_puts(newer, at) && gap_seconds(newer, at) <= PAUSE_SECONDS_MAX)
            };
            match found.last_mut() {
                Some(newer) if continues(newer.end - 1) => newer.end = at + 1,
                Some(_) | None => found.push(at..at + 1),
            }
        }
    }
    // The last batch of a script is smaller.
    let mut taken = 0;
    for bulk in &mut found {
        if bulk.len() > 1 && bulk.start > taken && gap_seconds(bulk.start - 1, bulk.start) <= 1 {
            bulk.start -= 1;
        }
        taken = bulk.end;
    }
    if found.len() > SPIKES_MAX { Vec::new() } else { found }
}

/// Splits where a loop begins or ends: at a gap that has puts, and is far longer or has far more of them than the
/// others.
fn split_at_loops(deletes: &[Piece]) -> Vec<&[Piece]> {
    if deletes.len() <= LOOP_KEYS {
        return vec![deletes];
    }
    let median = |measure: fn(&Piece, &Piece) -> u64| {
        let mut gaps = Vec::from_iter(deletes.windows(2).map(|pair| measure(&pair[0], &pair[1])));
        *gaps.select_nth_unstable(deletes.len() / 2 - 1).1
    };
    let long_ms = BREAK_MS.max(BREAK_FACTOR * median(ms_between));
    let many_puts = (deletes.len() as u64 / 2).max(BREAK_FACTOR * (median(puts_between) + 1));
    let streaks = Vec::from_iter(deletes.chunk_by(|newer, older| {
        let puts = puts_between(newer, older);
        puts == 0 || (puts < many_puts && ms_between(newer, older) < long_ms)
    }));
    let (mut parts, mut rest) = (Vec::new(), deletes);
    for group in streaks.chunk_by(|newer, older| newer.len() < LOOP_KEYS && older.len() < LOOP_KEYS) {
        let (part, older) = rest.split_at(group.iter().map(|streak| streak.len()).sum());
        parts.push(part);
        rest = older;
    }
    if parts.len() > 2 * SPIKES_MAX + 1 { vec![deletes] } else { parts }
}

fn puts_between(newer: &Piece, older: &Piece) -> u64 {
    older.puts_since - newer.puts_since
}

/// 0 if it is unknown.
fn ms_between(newer: &Piece, older: &Piece) -> u64 {
    if older.entry.last_ms == 0 { 0 } else { newer.entry.first_ms.saturating_sub(older.entry.last_ms) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use rand::prelude::*;

    use super::super::tests::log;
    use super::super::{inside, last_put, shorten_prefix};
    use super::*;

    /// A store. The value of a key is the revision that put it.
    #[derive(Default)]
    struct History {
        now_ms: u64,
        keys: BTreeMap<String, i64>,
        /// The oldest first.
        revisions: Vec<LogEntry>,
        /// The deleted keys: when each was last put, and when it was deleted.
        lifetimes: Vec<Range<i64>>,
    }

    impl History {
        fn revision(&self) -> i64 {
            i64::try_from(self.revisions.len()).unwrap()
        }

        fn write(&mut self, keys: &[String], is_delete: bool) {
            let (revision, count, at_ms) = (self.revision() + 1, keys.len() as u64, 1_000_000 + self.now_ms);
            let mut entry = LogEntry {
                first_revision: revision,
                last_revision: revision,
                first_ms: at_ms,
                last_ms: at_ms,
                created: 0,
                changed: if is_delete { 0 } else { count },
                deleted: if is_delete { count } else { 0 },
                common_prefix: Bytes::from(keys[0].clone()),
            };
            for key in keys {
                shorten_prefix(&mut entry, key.as_bytes());
                match is_delete {
                    true => self.lifetimes.push(self.keys.remove(key).unwrap()..revision),
                    false => drop(self.keys.insert(key.clone(), revision)),
                }
            }
            self.revisions.push(entry);
        }

        /// A few small deletes and puts, at any distance.
        fn traffic(&mut self, random: &mut StdRng, keys: &[String]) {
            for _ in 0..random.random_range(0..4) {
                self.now_ms += [0, 100, 3_000, 12_000, 40_000].choose(random).unwrap();
                let temporary = Vec::from_iter((0..random.random_range(1..4)).map(|number| format!("/y/tmp{number}")));
                self.write(&temporary, false);
                self.write(&temporary, true);
                if !keys.is_empty() && random.random() {
                    self.write(&[keys.choose(random).unwrap().clone()], false);
                }
            }
        }

        /// Puts keys amid traffic, and deletes them in batches. Returns the revisions before and after.
        fn mistake(&mut self, random: &mut StdRng, batch: usize, is_busy: bool) -> Range<i64> {
            let keys = Vec::from_iter((0..random.random_range(60..200)).map(|number| format!("/y/k{number}")));
            self.traffic(random, &[]);
            self.write(&keys, false);
            self.traffic(random, &keys);
            // Without a pause, nothing tells a small delete from the start of a loop.
            self.now_ms += if batch == 1 && !is_busy { 3_000 } else { *[0, 500, 3_000].choose(random).unwrap() };
            self.write(&keys[..1], false);
            let before = self.revision();
            for part in keys.chunks(batch) {
                if is_busy && self.revision() > before && random.random_ratio(1, 4) {
                    self.write(&keys[keys.len() - 1..], false);
                }
                if is_busy && batch == 1 && self.revision() > before && random.random_ratio(1, 100) {
                    let leased =
                        Vec::from_iter((0..random.random_range(1..60)).map(|number| format!("/y/lock{number}")));
                    self.write(&leased, false);
                    self.write(&leased, true);
                }
                self.write(part, true);
                self.now_ms += 20;
            }
            before..self.revision()
        }

        fn rows(&self, scanned: usize) -> Vec<LogEntry> {
            log(&Vec::from_iter(self.revisions.iter().rev().cloned()), 1_000, scanned)
        }

        fn is_warned_of(&self, burst: &LogEntry) -> bool {
            inside(burst).is_some_and(|request| {
                let span = request.after_revision + 1..=request.revision;
                let found = self.revisions.iter().rev().filter(|entry| {
                    span.contains(&entry.last_revision) && entry.common_prefix.starts_with(&request.prefix)
                });
                last_put(&Vec::from_iter(found.cloned())).is_some()
            })
        }

        /// Whether a revision has the last value of each key that the mistake deleted.
        fn undoes(&self, revision: i64, mistake: &Range<i64>) -> bool {
            let mut deleted = self.lifetimes.iter().filter(|lifetime| mistake.contains(&(lifetime.end - 1)));
            deleted.all(|lifetime| lifetime.contains(&revision))
        }
    }

    #[test]
    fn the_named_revision_returns_every_key_of_a_mistake_or_there_is_a_warning() {
        for seed in kuorum_base::seed::range(0..150) {
            let (random, mut history) = (&mut StdRng::seed_from_u64(seed), History::default());
            let (batch, is_busy) = (*[1, 16, usize::MAX].choose(random).unwrap(), random.random());
            let mistake = history.mistake(random, batch, is_busy);
            history.traffic(random, &[]);
            let rows = history.rows(usize::MAX);
            let burst = likely_mistake(&rows).unwrap();
            let named = burst.first_revision - 1;
            let earliest = earlier_part(&rows, burst).map_or(named, |part| part.first_revision - 1);
            let is_warned = history.is_warned_of(burst) || earliest < named;
            assert!(history.undoes(named, &mistake) || is_warned, "seed {seed}: {rows:?}");
            assert!(earliest <= mistake.start, "seed {seed}: {rows:?}");
            if batch > 1 || !is_busy {
                assert_eq!(named, mistake.start, "seed {seed}: {rows:?}");
            }
            if batch == usize::MAX {
                assert!(!history.is_warned_of(burst), "seed {seed}");
            }
        }
    }

    #[test]
    fn two_mistakes_in_a_row_have_a_row_each() {
        for seed in kuorum_base::seed::range(0..100) {
            let (random, mut history) = (&mut StdRng::seed_from_u64(seed), History::default());
            let mistakes = [(); 2].map(|()| {
                let batch = *[1, usize::MAX].choose(random).unwrap();
                history.mistake(random, batch, false)
            });
            let rows = history.rows(usize::MAX);
            assert_eq!(likely_mistake(&rows).unwrap().first_revision - 1, mistakes[1].start, "seed {seed}: {rows:?}");
            let has_row = rows.iter().any(|row| row.deleted > 0 && row.first_revision - 1 == mistakes[0].start);
            assert!(has_row, "seed {seed}: {rows:?}");
        }
    }

    #[test]
    fn the_end_of_a_page_joins_no_small_delete_to_a_bulk_delete() {
        let mut history = History::default();
        for keys in [vec!["tmp".to_owned()], Vec::from_iter((0..200).map(|number| number.to_string()))] {
            history.write(&keys, false);
            history.write(&keys, true);
        }
        for scanned in 1..=4 {
            assert_eq!(likely_mistake(&history.rows(scanned)).unwrap().first_revision, 4);
        }
    }
}
