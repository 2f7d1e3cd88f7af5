//! Groups requests into bursts, the rows of `Keys/Log`. It reads no clock.
//!
//! **A burst is exact**: it has all writes of its kind below its common prefix, from its first revision to its last. So
//! these three name it to `kuorum keys restore`. That holds because requests are only ever split by kind, by prefixes
//! that do not overlap, or between two revisions:
//! 1. Deletes, puts and deletes of keys with a lease are set apart, and then the directories of each: see `keys`.
//! 2. Each part is split at pauses and spikes: see `time`.
//! 3. Requests that write far more keys than those around them are set apart, and so are creates from later changes.
//! 4. The parts from 2 and 3 are split by their keys again.
//!
//! No rule says which burst is a mistake. Every list here has the newest writes first.

mod keys;
#[cfg(test)]
mod tests;
mod time;

use std::cmp::Reverse;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::LogEntry;

pub use self::keys::{directory, shared_bytes};
pub use self::time::may_reach;
use crate::mvcc::Store;
use crate::mvcc::change_log::KeyChange;
use crate::mvcc::revision::Revision;
use crate::storage::StorageError;

/// The log shows whole seconds. A time that may be off by more is uncertain.
pub const CERTAIN_MS_MAX: u64 = 1_000;
/// The most bytes of a page of bursts.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The most requests that are grouped at once, and the most bytes of their prefixes.
const REQUESTS_MAX: usize = 65_536;
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// A request is large if it writes this many keys, and no other writes this many times as much.
const LARGE_FACTOR: u64 = 4;
/// The most parts that a split by size makes. Beyond that, large requests are ordinary traffic.
const SIZE_PARTS_MAX: usize = 17;

/// Some of the requests, each the writes of one revision.
type Part<'a> = Vec<&'a LogEntry>;

/// The writes that an entry has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    Deletes,
    Puts,
    Both,
    /// Deletes of keys with a lease.
    Leased,
}

impl Kind {
    pub fn of(entry: &LogEntry) -> Self {
        match (entry.deleted, entry.created + entry.changed) {
            _ if entry.is_leased => Self::Leased,
            (_, 0) => Self::Deletes,
            (0, _) => Self::Puts,
            (_, _) => Self::Both,
        }
    }

    fn overlaps(self, other: Self) -> bool {
        self == other || ([self, other].contains(&Self::Both) && ![self, other].contains(&Self::Leased))
    }
}

/// A write of one key.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    pub revision: Revision,
    pub key: &'a [u8],
    pub change: KeyChange,
}

impl Write<'_> {
    /// Counts the write in the entry of its revision, which it begins if that is `None`.
    pub fn count(self, request: &mut Option<LogEntry>, store: &Store) -> Result<(), StorageError> {
        let entry = request.get_or_insert_with(|| LogEntry {
            first_revision: self.revision.0,
            last_revision: self.revision.0,
            common_prefix: Bytes::copy_from_slice(self.key),
            is_leased: true,
            ..LogEntry::default()
        });
        assert_eq!(entry.last_revision, self.revision.0, "an entry has the writes of one revision");
        shorten_prefix(entry, self.key);
        match self.change {
            KeyChange::Created => entry.created += 1,
            KeyChange::Changed => entry.changed += 1,
            KeyChange::Deleted => entry.deleted += 1,
        }
        entry.is_leased =
            entry.is_leased && self.change == KeyChange::Deleted && store.had_lease(self.key, self.revision)?;
        Ok(())
    }
}

/// Collects requests, in any order, to group them at once.
#[derive(Default)]
pub struct LogPage {
    requests: Vec<LogEntry>,
    bytes: usize,
}

impl LogPage {
    pub fn is_full(&self) -> bool {
        self.requests.len() >= REQUESTS_MAX || self.bytes >= REQUEST_BYTES_MAX
    }

    pub fn push(&mut self, request: LogEntry) {
        self.bytes += request.common_prefix.len();
        self.requests.push(request);
    }

    /// The requests, without grouping.
    pub fn requests(mut self) -> Vec<LogEntry> {
        self.requests.sort_by_key(|request| Reverse(request.last_revision));
        self.requests
    }

    /// All bursts, by their last revision.
    pub fn bursts(self) -> Vec<LogEntry> {
        self.first_bursts(usize::MAX, usize::MAX).0
    }

    /// The newest bursts. Also the revision at which the next page begins, if not all fitted.
    pub fn finish(self, limit: usize) -> (Vec<LogEntry>, Option<i64>) {
        self.first_bursts(limit, PAGE_BYTES_MAX)
    }

    fn first_bursts(self, limit: usize, bytes_max: usize) -> (Vec<LogEntry>, Option<i64>) {
        let requests = self.requests();
        let mut bursts = split(requests.iter().collect());
        bursts.sort_by_key(|burst| Reverse(burst[0].last_revision));
        let mut bytes = 0;
        let is_over = |(number, burst): &(usize, &Part<'_>)| {
            let is_over = *number >= limit || bytes >= bytes_max;
            bytes += burst[0].common_prefix.len();
            is_over
        };
        let cut = bursts.iter().enumerate().find(is_over).map(|(_, left_out)| left_out[0].last_revision);
        let is_kept = |request: &&LogEntry| cut.is_none_or(|cut| request.last_revision > cut);
        (bursts.iter().filter_map(|burst| sum(&burst[..burst.partition_point(is_kept)])).collect(), cut)
    }
}

fn split(requests: Part<'_>) -> Vec<Part<'_>> {
    let mut bursts = Vec::new();
    for part in keys::split(requests) {
        // The second round finds large requests beside a far larger one.
        let sized = time::split(&part).into_iter().flat_map(split_by_size).flat_map(split_by_size);
        let parts = Vec::from_iter(sized.flat_map(split_after_creates));
        match parts[..] {
            [_] => bursts.push(part.clone()),
            _ => bursts.extend(parts.into_iter().map(<[_]>::to_vec).flat_map(keys::split)),
        }
    }
    bursts
}

/// Also sets apart the requests that both put and delete, since they keep the other kinds together.
fn split_by_size<'p, 'a>(part: &'p [&'a LogEntry]) -> Vec<&'p [&'a LogEntry]> {
    let largest = part.iter().map(|request| writes(request)).max().unwrap_or(0);
    let is_large = |request: &LogEntry| writes(request) >= LARGE_FACTOR && writes(request) * LARGE_FACTOR > largest;
    let chunks = |has_trait: &dyn Fn(&LogEntry) -> bool| {
        let chunks = Vec::from_iter(part.chunk_by(|newer, older| has_trait(newer) == has_trait(older)));
        (2..=SIZE_PARTS_MAX).contains(&chunks.len()).then_some(chunks)
    };
    chunks(&is_large).or_else(|| chunks(&|request| Kind::of(request) == Kind::Both)).unwrap_or_else(|| vec![part])
}

/// Splits where keys that were created begin to be changed. One burst for both would be undone by deleting them.
fn split_after_creates<'p, 'a>(part: &'p [&'a LogEntry]) -> Vec<&'p [&'a LogEntry]> {
    let only_creates = |request: &LogEntry| request.created == writes(request);
    match part.iter().rposition(|request| !only_creates(request)) {
        Some(oldest) if oldest + 1 < part.len() && part[oldest].changed > 0 => {
            vec![&part[..=oldest], &part[oldest + 1..]]
        }
        Some(_) | None => vec![part],
    }
}

/// Adds the bursts of a page to those of the newer pages. Joins those that the end of a page has cut, if they stay
/// exact.
pub fn append_page(entries: &mut Vec<LogEntry>, page: Vec<LogEntry>) {
    let Some(newest) = page.first() else { return };
    let is_open = |at: &usize| may_reach(&entries[*at], newest.last_revision, newest.last_ms);
    let (mut open, mut older) = (Vec::from_iter((0..entries.len()).filter(is_open)), entries.len());
    entries.extend(page);
    while older < entries.len() {
        match open.iter().find_map(|newer| Some((*newer, joined(entries, *newer, older)?))) {
            Some((newer, whole)) => {
                entries.remove(older);
                entries[newer] = whole;
                open.retain(|other| *other != newer);
            }
            None => older += 1,
        }
    }
    entries.sort_by_key(|entry| Reverse(entry.last_revision));
}

fn joined(entries: &[LogEntry], newer: usize, older: usize) -> Option<LogEntry> {
    let (one, other) = (&entries[newer], &entries[older]);
    let dwarfs = |large: &LogEntry, small: &LogEntry| {
        large.first_revision == large.last_revision && writes(large) >= LARGE_FACTOR * writes(small)
    };
    let is_alike = Kind::of(one) == Kind::of(other)
        && time::continues(one, other)
        && directory(&one.common_prefix) == directory(&other.common_prefix)
        && !dwarfs(one, other)
        && !dwarfs(other, one)
        && (one.changed == 0 || other.created < writes(other));
    let whole = is_alike.then(|| sum(&[one, other])).flatten()?;
    let mut rest = entries.iter().enumerate().filter(|(at, _)| ![newer, older].contains(at));
    rest.all(|(_, entry)| !overlap(&whole, entry)).then_some(whole)
}

/// Whether the command of one burst could reach a write of the other.
fn overlap(one: &LogEntry, other: &LogEntry) -> bool {
    one.first_revision <= other.last_revision
        && other.first_revision <= one.last_revision
        && Kind::of(one).overlaps(Kind::of(other))
        && (one.common_prefix.starts_with(&other.common_prefix) || other.common_prefix.starts_with(&one.common_prefix))
}

fn sum(requests: &[&LogEntry]) -> Option<LogEntry> {
    let (newest, older) = requests.split_first()?;
    let mut entry = LogEntry::clone(newest);
    for older in older {
        (entry.first_revision, entry.first_ms) = (older.first_revision, older.first_ms);
        entry.uncertainty_ms = older.uncertainty_ms;
        entry.created += older.created;
        entry.changed += older.changed;
        entry.deleted += older.deleted;
        shorten_prefix(&mut entry, &older.common_prefix);
    }
    Some(entry)
}

fn writes(entry: &LogEntry) -> u64 {
    entry.created + entry.changed + entry.deleted
}

/// Shortens the entry's common prefix to one that `key` has too.
fn shorten_prefix(entry: &mut LogEntry, key: &[u8]) {
    entry.common_prefix.truncate(shared_bytes(&entry.common_prefix, key));
}
