//! Decides which deletions of backups wait for a day, so that an operator can stop a mistake.
//!
//! ```text
//!   routine ----------------------------------------------------------------> deleted
//!   a mass deletion, or the    --> waits --+-- a day passes, or consent ----> deleted
//!   result of a new schedule               +-- it is no longer requested ---> kept
//! ```
//!
//! [`mass`] tells a mass deletion from routine pruning, whatever has caused it. Each member reviews its own plans, and
//! so does the simulator. The day is measured in the time that the member has been running, since a member that is down
//! warns nobody, and the wall clock may be wrong. A member that has seen no plan for over an hour begins the day anew,
//! because the mistake may have been corrected and repeated meanwhile. Nothing here does I/O.

mod mass;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::mass::{Chains, Cut, RecentCuts};
use super::backup::ExistingBackup;

const HOUR_MS: u64 = 3_600_000;
/// How long a deletion waits.
pub const HOLD_MS: u64 = 24 * HOUR_MS;
/// The waiting time that a restart may lose.
const SAVE_INTERVAL_MS: u64 = HOUR_MS / 6;
/// The longest time without a plan after which a day continues. It covers a reboot or an upgrade.
const ABSENCE_MS_MAX: u64 = HOUR_MS;

/// Identifies the flags as a schedule.
pub const FLAGS: u64 = 0;

/// The deletions that one schedule has asked for.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// All backups, sorted by id.
    pub backups: &'a [ExistingBackup],
    /// The backups to delete. Each chain loses only its end, or everything.
    pub ids: &'a [String],
    /// Identifies the plugin and its configuration, or is [`FLAGS`].
    pub schedule: u64,
    /// True if the schedule has used a wall clock that may be ahead. Routine pruning then pauses.
    pub is_clock_distrusted: bool,
}

/// The outcome of a review.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The backups that may be deleted now, in the order of the request.
    pub allowed: Vec<String>,
    /// The number of backups that wait.
    pub held: usize,
    /// The part of them that is a mass deletion.
    pub mass: Option<MassDeletion>,
}

/// A mass deletion that waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MassDeletion {
    pub backups: usize,
    /// The full backups among them.
    pub full_backups: usize,
    /// The time until the first of them is deleted.
    pub left_ms: u64,
}

/// The part of a hold that outlasts a restart.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedHold {
    /// The running time of all processes so far. The other times are on this clock.
    running_ms: u64,
    schedule: u64,
    /// The time of that schedule's first plan.
    schedule_since_ms: u64,
    /// By the id of the oldest backup that a chain would lose. There is at most one for each backup.
    waits: BTreeMap<String, Wait>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Wait {
    /// The time from which its day counts.
    since_ms: u64,
    is_mass: bool,
}

/// One member's deletions that wait, and those that it has allowed lately.
#[derive(Default)]
pub struct DeletionHold {
    state: SavedHold,
    /// The state as it was last saved.
    saved: SavedHold,
    /// False until the schedule of the earlier plans is known.
    knows_schedule: bool,
    /// The monotonic time of the last review.
    reviewed_ms: u64,
    /// Present while the member sees no plan. Holds the part of that time that lies before this process.
    absence_ms: Option<u64>,
    /// The cuts that are allowed, and are not carried out yet.
    allowed: BTreeMap<String, Allowance>,
    recent: RecentCuts,
}

/// Why a cut is allowed.
#[derive(Clone, Copy)]
enum Allowance {
    Routine,
    /// It has waited, or an operator has accepted it.
    Confirmed,
}

impl DeletionHold {
    /// Resumes from what an earlier process has saved, `age_ms` ago.
    pub fn resume(saved: SavedHold, age_ms: u64) -> Self {
        Self { state: saved.clone(), saved, knows_schedule: true, absence_ms: Some(age_ms), ..Self::default() }
    }

    /// Decides which of the requested backups may be deleted now. `now_ms` is the monotonic time.
    ///
    /// Call it for each plan, since a plan without a deletion stops that deletion.
    pub fn review(&mut self, now_ms: u64, request: Request<'_>) -> Verdict {
        self.advance(now_ms);

        let is_new_schedule = !self.knows_schedule || self.state.schedule != request.schedule;
        if is_new_schedule {
            // Each schedule gets a whole day, and no consent carries over.
            self.knows_schedule = true;
            self.state.schedule = request.schedule;
            self.state.schedule_since_ms = self.state.running_ms;
            self.state.waits.clear();
            self.allowed.clear();
            self.recent = RecentCuts::default();
        }
        // This runs every second, and usually nothing is to be deleted.
        if request.ids.is_empty() && self.state.waits.is_empty() {
            self.allowed.clear();
            return Verdict::default();
        }

        let chains = Chains::of(request.backups);
        let cuts = chains.cuts(request.ids);
        let requested: BTreeSet<&str> = cuts.iter().map(|cut| cut.id).collect();
        self.allowed.retain(|id, _| requested.contains(id.as_str()));
        self.state.waits.retain(|id, _| requested.contains(id.as_str()));

        let running_ms = self.state.running_ms;
        self.release(|wait| running_ms.saturating_sub(wait.since_ms) >= HOLD_MS);
        self.decide_new(now_ms, &chains, &cuts, is_new_schedule);
        self.verdict(request, &cuts)
    }

    /// Allows all that the last plan has asked for.
    pub fn accept(&mut self) {
        self.release(|_| true);
    }

    /// Stops the clock until the next review. Call it while there is no plan to review, as when the plugin fails: the
    /// schedule has neither confirmed its deletions then, nor given them up.
    pub fn pause(&mut self) {
        self.absence_ms.get_or_insert(0);
    }

    /// Returns the state if it is to be saved now, and counts it as saved.
    pub fn take_unsaved(&mut self) -> Option<&SavedHold> {
        let SavedHold { schedule, running_ms, waits, .. } = &self.state;
        let has_changed = *schedule != self.saved.schedule || *waits != self.saved.waits;
        let has_waited = !waits.is_empty() && *running_ms >= self.saved.running_ms + SAVE_INTERVAL_MS;
        if !has_changed && !has_waited {
            return None;
        }
        self.saved.clone_from(&self.state);
        Some(&self.saved)
    }

    /// Counts the time since the last review, unless the member has seen no plan in it.
    fn advance(&mut self, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.reviewed_ms);
        self.reviewed_ms = now_ms;
        match self.absence_ms.take() {
            None => self.state.running_ms = self.state.running_ms.saturating_add(passed_ms),
            Some(earlier_ms) if earlier_ms.saturating_add(passed_ms) > ABSENCE_MS_MAX => {
                for wait in self.state.waits.values_mut() {
                    wait.since_ms = self.state.running_ms;
                }
            }
            Some(_) => {}
        }
    }

    /// Allows the waiting cuts for which `is_due` holds.
    fn release(&mut self, is_due: impl Fn(&Wait) -> bool) {
        for (id, _) in self.state.waits.extract_if(.., |_, wait| is_due(wait)) {
            self.allowed.insert(id, Allowance::Confirmed);
            // The operator was warned, so later deletions are measured against the span that is left.
            self.recent.forget_span();
        }
    }

    /// Decides on the cuts that the previous plan did not have. Recent cuts age by `now_ms` and not by the running
    /// time, so that the prunings of two days do not add up if the member has seen no plan between them.
    fn decide_new(&mut self, now_ms: u64, chains: &Chains<'_>, cuts: &[Cut<'_>], is_new_schedule: bool) {
        let running_ms = self.state.running_ms;
        let is_decided = |id: &str| self.allowed.contains_key(id) || self.state.waits.contains_key(id);
        let new: Vec<&Cut<'_>> = cuts.iter().filter(|cut| !is_decided(cut.id)).collect();
        if new.is_empty() {
            return;
        }

        // Routine pruning waits for a mass deletion, since its schedule is in doubt. It does not prolong the wait.
        let mass_wait = self.state.waits.values().filter(|wait| wait.is_mass).max_by_key(|wait| wait.since_ms).copied();
        // A plugin that is switched off for a while must not lose the backups that the flags let expire meanwhile.
        let changed_ms = self.state.schedule_since_ms;
        let is_plugin_just_off = self.state.schedule == FLAGS && running_ms.saturating_sub(changed_ms) < HOLD_MS;
        let wait = if self.recent.is_mass(now_ms, chains, cuts, &new) {
            Some(Wait { since_ms: running_ms, is_mass: true })
        } else if mass_wait.is_some() {
            mass_wait
        } else if is_new_schedule || is_plugin_just_off {
            Some(Wait { since_ms: changed_ms, is_mass: false })
        } else {
            None
        };

        for cut in new {
            if wait.is_none_or(|wait| !wait.is_mass) {
                self.recent.add(now_ms, chains, cut);
            }
            if let Some(wait) = wait {
                self.state.waits.insert(cut.id.to_owned(), wait);
            } else {
                self.allowed.insert(cut.id.to_owned(), Allowance::Routine);
            }
        }
    }

    fn verdict(&self, request: Request<'_>, cuts: &[Cut<'_>]) -> Verdict {
        let mut staying: BTreeSet<&str> = BTreeSet::new();
        let mut held = 0;
        let mut mass: Option<MassDeletion> = None;
        for cut in cuts {
            match self.allowed.get(cut.id) {
                Some(Allowance::Routine) if request.is_clock_distrusted => {
                    staying.extend(&cut.ids);
                    continue;
                }
                Some(Allowance::Routine | Allowance::Confirmed) => continue,
                None => staying.extend(&cut.ids),
            }
            held += cut.ids.len();

            let Wait { since_ms, is_mass } = *self.state.waits.get(cut.id).expect("a cut is allowed, or it waits");
            if is_mass {
                let left_ms = HOLD_MS.saturating_sub(self.state.running_ms.saturating_sub(since_ms));
                let mass = mass.get_or_insert(MassDeletion { backups: 0, full_backups: 0, left_ms });
                mass.backups += cut.ids.len();
                mass.full_backups += usize::from(cut.has_full);
                mass.left_ms = mass.left_ms.min(left_ms);
            }
        }

        let allowed = request.ids.iter().filter(|id| !staying.contains(id.as_str())).cloned().collect();
        Verdict { allowed, held, mass }
    }
}
