//! Tells a mass deletion of backups from routine pruning.
//!
//! Routine pruning drops the oldest chain of each retention tier: a daily one, and on some days also a weekly and a
//! monthly one. A mass deletion takes several chains in a row, or most of the time that the backups reach back.
//!
//! ```text
//!   routine    x  .  .  x . . x......        . stays
//!   mass       .  .  .  . . . xxx....        x is deleted
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::HOUR_MS;
use crate::policy::backup::ExistingBackup;

/// This many chains are several, unless each is of another retention tier.
const SEVERAL: usize = 3;
/// The tiers that can end at once: daily, weekly, monthly and yearly.
const TIERS_MAX: usize = 4;
/// Among the backups of one day, cuts within this time happen at once, unless a full backup is taken between them.
const AT_ONCE_MS: u64 = HOUR_MS / 6;
/// Full backups within this time are of one day. Daily ones are further apart, even if one is late.
const SAME_DAY_MS: u64 = 47 * HOUR_MS / 2;
/// A chain that keeps its full backup counts if it loses increments that cover this time.
const INCREMENTS_MS_MIN: u64 = 12 * HOUR_MS;
/// The share of the span that counts as most of it. A schedule that keeps two backups prunes about half.
const SPAN_PERCENT_MAX: u64 = 60;
/// A shorter part of the span may always go. A schedule that keeps one daily backup prunes a day.
const SPAN_MS_MIN: u64 = 36 * HOUR_MS;
/// The time over which cuts add up. It is below a day, so that it has only one daily pruning.
const WINDOW_MS: u64 = 12 * HOUR_MS;
/// The recent cuts that are remembered. A full backup in each minute makes 720 in the window.
const RECENT_MAX: usize = 4_096;

/// The backups that can be restored, by the id of their full backup. Each chain is sorted by id.
pub(super) struct Chains<'a>(BTreeMap<&'a str, Vec<&'a ExistingBackup>>);

/// The backups that one chain would lose: its last increments, or everything.
pub(super) struct Cut<'a> {
    /// The id of the oldest of them.
    pub(super) id: &'a str,
    pub(super) ids: Vec<&'a str>,
    pub(super) has_full: bool,
    /// The time of the chain's full backup.
    chain_ms: u64,
    /// False if the chain loses only a short time.
    counts: bool,
}

/// The recent cuts that were no mass deletion. A schedule that deletes one chain after another makes a mass deletion too.
#[derive(Default)]
pub(super) struct RecentCuts(VecDeque<RecentCut>);

struct RecentCut {
    at_ms: u64,
    chain_ms: u64,
    has_full: bool,
    shortens_span: bool,
    /// The time of the newest full backup when the cut was requested.
    newest_full_ms: u64,
}

impl<'a> Chains<'a> {
    /// Groups backups, which are sorted by id, so that each comes after its base.
    pub(super) fn of(backups: &'a [ExistingBackup]) -> Self {
        let mut full_of: BTreeMap<&str, &str> = BTreeMap::new();
        let mut chains: BTreeMap<&str, Vec<&ExistingBackup>> = BTreeMap::new();
        for backup in backups {
            let full = match &backup.base {
                None => Some(backup.id.as_str()),
                Some(base) => full_of.get(base.as_str()).copied(),
            };
            // An increment without its base restores nothing, so its deletion loses nothing.
            let Some(full) = full else { continue };
            full_of.insert(&backup.id, full);
            chains.entry(full).or_default().push(backup);
        }
        Self(chains)
    }

    /// Returns what each chain would lose if these backups were deleted.
    pub(super) fn cuts(&self, ids: &[String]) -> Vec<Cut<'a>> {
        let requested: BTreeSet<&str> = ids.iter().map(String::as_str).collect();
        let mut cuts = Vec::new();
        for chain in self.0.values() {
            let (lost, kept): (Vec<&ExistingBackup>, Vec<&ExistingBackup>) =
                chain.iter().partition(|backup| requested.contains(backup.id.as_str()));
            let (Some(first), Some(last)) = (lost.first(), lost.last()) else { continue };

            let has_full = first.base.is_none();
            let lost_ms = last.taken_ms.saturating_sub(kept.last().unwrap_or(first).taken_ms);
            cuts.push(Cut {
                id: &first.id,
                ids: lost.iter().map(|backup| backup.id.as_str()).collect(),
                has_full,
                chain_ms: chain[0].taken_ms,
                counts: has_full || lost_ms >= INCREMENTS_MS_MIN,
            });
        }
        cuts
    }

    /// Returns the times of the full backups that these cuts leave, in ascending order.
    fn staying_ms(&self, cuts: &[Cut<'_>]) -> Vec<u64> {
        let cut_ids: BTreeSet<&str> = cuts.iter().map(|cut| cut.id).collect();
        let staying = self.0.iter().filter(|(full, _)| !cut_ids.contains(*full));
        let mut times_ms: Vec<u64> = staying.map(|(_, chain)| chain[0].taken_ms).collect();
        times_ms.sort_unstable();
        times_ms
    }

    fn newest_full_ms(&self) -> u64 {
        self.0.values().map(|chain| chain[0].taken_ms).max().unwrap_or(0)
    }

    fn newest_ms(&self) -> u64 {
        self.0.values().flatten().map(|backup| backup.taken_ms).max().unwrap_or(0)
    }
}

impl RecentCuts {
    /// Remembers a cut that is requested now.
    pub(super) fn add(&mut self, now_ms: u64, chains: &Chains<'_>, cut: &Cut<'_>) {
        self.0.retain(|recent| now_ms - recent.at_ms < WINDOW_MS);
        if cut.counts && self.0.len() < RECENT_MAX {
            let Cut { chain_ms, has_full, .. } = *cut;
            let newest_full_ms = chains.newest_full_ms();
            self.0.push_back(RecentCut { at_ms: now_ms, chain_ms, has_full, shortens_span: has_full, newest_full_ms });
        }
    }

    /// Makes the span begin with the oldest backup that is left.
    pub(super) fn forget_span(&mut self) {
        for recent in &mut self.0 {
            recent.shortens_span = false;
        }
    }

    /// Returns true if the `new` cuts make a mass deletion, together with the recent ones. `all` are the cuts of the
    /// plan, including those that were decided before.
    pub(super) fn is_mass(&self, now_ms: u64, chains: &Chains<'_>, all: &[Cut<'_>], new: &[&Cut<'_>]) -> bool {
        let staying_ms = chains.staying_ms(all);
        let newest_full_ms = chains.newest_full_ms();
        // Hourly backups expire one after another while an idle store gets no new one. They add up only if each day
        // counts once.
        let at_once_ms = if keeps_days(&staying_ms) { WINDOW_MS } else { AT_ONCE_MS };

        // A weekly backup loses its increments when the daily one beside it goes, so the two kinds do not add up.
        for has_full in [true, false] {
            let of_kind = new.iter().filter(|cut| cut.counts && cut.has_full == has_full);
            let mut cut_ms: BTreeSet<u64> = of_kind.map(|cut| cut.chain_ms).collect();
            if cut_ms.is_empty() {
                continue;
            }
            for recent in self.0.iter().filter(|recent| recent.has_full == has_full) {
                if now_ms - recent.at_ms < at_once_ms && recent.newest_full_ms == newest_full_ms {
                    cut_ms.insert(recent.chain_ms);
                }
            }
            if are_several(&cut_ms, &staying_ms) {
                return true;
            }
        }

        let Some(mut oldest_ms) = new.iter().filter(|cut| cut.has_full).map(|cut| cut.chain_ms).min() else {
            return false;
        };
        for recent in self.0.iter().filter(|recent| recent.shortens_span && now_ms - recent.at_ms < WINDOW_MS) {
            oldest_ms = oldest_ms.min(recent.chain_ms);
        }
        is_most_of_span(oldest_ms, &staying_ms, chains.newest_ms())
    }
}

/// Returns true if the full backups of these times, in ascending order, are of more than one day.
fn keeps_days(staying_ms: &[u64]) -> bool {
    staying_ms.first().zip(staying_ms.last()).is_some_and(|(oldest_ms, newest_ms)| newest_ms - oldest_ms >= SAME_DAY_MS)
}

/// Returns true if the chains of these times are more than routine pruning cuts at once.
fn are_several(cut_ms: &BTreeSet<u64>, staying_ms: &[u64]) -> bool {
    // A schedule that keeps several days prunes a day at a time, however many full backups that day has.
    let keeps_days = keeps_days(staying_ms);
    let mut counted_ms: Vec<u64> = Vec::new();
    for &time_ms in cut_ms {
        let is_same_day = keeps_days && counted_ms.last().is_some_and(|first_ms| time_ms - first_ms < SAME_DAY_MS);
        if !is_same_day {
            counted_ms.push(time_ms);
        }
    }

    // Chains of different tiers have others between them. A chain that keeps its full backup is no such other.
    let is_intact_between = |older_ms: u64, newer_ms: u64| {
        let later = &staying_ms[staying_ms.partition_point(|time_ms| *time_ms <= older_ms)..];
        later.iter().take_while(|time_ms| **time_ms < newer_ms).any(|time_ms| !cut_ms.contains(time_ms))
    };
    let are_apart = counted_ms.windows(2).all(|pair| is_intact_between(pair[0], pair[1]));
    let are_tiers = counted_ms.len() <= TIERS_MAX && are_apart;

    let outnumbers_rest = counted_ms.len() > staying_ms.len().max(1);
    outnumbers_rest || (counted_ms.len() >= SEVERAL && !are_tiers)
}

/// Returns true if the oldest restore point would move forward by most of its distance from the newest.
fn is_most_of_span(oldest_ms: u64, staying_ms: &[u64], newest_ms: u64) -> bool {
    let Some(next_oldest_ms) = staying_ms.first() else { return false };
    let lost_ms = next_oldest_ms.saturating_sub(oldest_ms);
    let span_ms = newest_ms.saturating_sub(oldest_ms);
    lost_ms > SPAN_MS_MIN && lost_ms > span_ms / 100 * SPAN_PERCENT_MAX
}
