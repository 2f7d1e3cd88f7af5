//! Compares two backup schedules on generated backups. This module only calculates.

use std::collections::BTreeSet;

use kuorum_state::policy::backup::{BackupAction, BackupPlan, ExistingBackup, deletable};
use kuorum_store::mvcc::revision::Revision;

use super::Side;
use crate::backup_id::{BackupId, BackupKind};
use crate::jobs::forecast::{DAY_MS, HOUR_MS, MINUTE_MS, WEEK_MS};

/// Series of backups at regular times: the period, and the number of periods. A retention rule counts only the periods
/// that have a backup, so each needs a series as dense as itself.
const SERIES: [(u64, u64); 4] = [(HOUR_MS, 800), (DAY_MS, 800), (WEEK_MS, 400), (30 * DAY_MS, 400)];
/// The two densest series are compared again after these days, which fall on other days of the week and in other
/// months. On one date, a weekly rule may happen to keep the backup that a shorter daily rule gives up.
const LATER_DAYS: [u64; 2] = [37, 74];
/// The backups in a row whose pauses are measured. A daily schedule may skip the weekend.
const PAUSES: usize = 8;
/// A longer pause counts as this long.
const PAUSE_MINUTES_MAX: u64 = 1 << 17;

/// Returns a schedule's plan for these backups at a Unix time, or `None` if it gives no answer.
pub(super) trait Plans: FnMut(Side, &[ExistingBackup], u64) -> Option<BackupPlan> {}

impl<F: FnMut(Side, &[ExistingBackup], u64) -> Option<BackupPlan>> Plans for F {}

/// Returns true if the new schedule takes backups at least as often as the old one, and deletes none that it keeps.
pub(super) fn keeps_as_much(
    existing: &[ExistingBackup],
    now_ms: u64,
    mut plan: impl FnMut(Side, &[ExistingBackup], u64) -> Option<BackupPlan>,
) -> bool {
    compare(existing, now_ms, &mut plan).unwrap_or(false)
}

fn compare(existing: &[ExistingBackup], now_ms: u64, plan: &mut impl Plans) -> Option<bool> {
    if !kept(Side::New, existing, now_ms, plan)?.is_superset(&kept(Side::Old, existing, now_ms, plan)?) {
        return Some(false);
    }
    let mut trials = Vec::from(SERIES.map(|shape| (now_ms, shape)));
    for days in LATER_DAYS {
        trials.push((now_ms + days * DAY_MS, SERIES[0]));
        trials.push((now_ms + days * DAY_MS, SERIES[1]));
    }
    for (at_ms, (period_ms, periods)) in trials {
        let backups = series(at_ms, period_ms, periods, 1)?;
        let old = kept(Side::Old, &backups, at_ms, plan)?;
        // If the old schedule keeps the whole series, the end of its retention is unknown.
        if old.len() == backups.len() || !kept(Side::New, &backups, at_ms, plan)?.is_superset(&old) {
            return Some(false);
        }
    }

    let mut is_more_frequent = false;
    for kind in [BackupKind::Full, BackupKind::Increment] {
        let old = longest_pause(Side::Old, kind, now_ms, plan)?;
        let new = longest_pause(Side::New, kind, now_ms, plan)?;
        if new > old {
            return Some(false);
        }
        is_more_frequent |= new < old;
    }
    if !is_more_frequent {
        return Some(true);
    }

    // A rule such as "the last 24" reaches less far back if backups are more frequent.
    let hours = |times: BTreeSet<u64>| BTreeSet::from_iter(times.into_iter().map(|taken_ms| taken_ms / HOUR_MS));
    let (period_ms, periods) = SERIES[0];
    let old = kept(Side::Old, &series(now_ms, period_ms, periods, 1)?, now_ms, plan)?;
    let new = kept(Side::New, &series(now_ms, period_ms, periods, 2)?, now_ms, plan)?;
    Some(hours(new).is_superset(&hours(old)))
}

/// Returns the times of the backups that a schedule keeps.
fn kept(side: Side, backups: &[ExistingBackup], now_ms: u64, plan: &mut impl Plans) -> Option<BTreeSet<u64>> {
    let deleted = BTreeSet::from_iter(deletable(backups, &plan(side, backups, now_ms)?.delete));
    Some(backups.iter().filter(|backup| !deleted.contains(&backup.id)).map(|backup| backup.taken_ms).collect())
}

/// Returns the most minutes that a schedule lets pass after a full backup, until it takes another full backup or, for
/// [`BackupKind::Increment`], any backup.
fn longest_pause(side: Side, kind: BackupKind, now_ms: u64, plan: &mut impl Plans) -> Option<u64> {
    let mut taken_ms = now_ms - now_ms % MINUTE_MS;
    let mut longest = 0;
    for _ in 0..PAUSES {
        let backups = [backup(taken_ms, None)];
        // A bisection. The backup is not due after `early` minutes, and is due after `late`.
        let (mut early, mut late) = (0, PAUSE_MINUTES_MAX);
        while late - early > 1 {
            let minutes = early.midpoint(late);
            let is_due = match plan(side, &backups, taken_ms + minutes * MINUTE_MS)?.action {
                BackupAction::Full => true,
                BackupAction::Increment(_) => kind == BackupKind::Increment,
                BackupAction::Nothing => false,
            };
            if is_due {
                late = minutes;
            } else {
                early = minutes;
            }
        }
        if late == PAUSE_MINUTES_MAX {
            // The schedule is not seen to take backups, so it is not comparable.
            return None;
        }
        longest = longest.max(late);
        taken_ms += late * MINUTE_MS;
    }
    Some(longest)
}

/// Generates chains of a full backup and an increment, the oldest first. Returns `None` if they would begin before 1970.
fn series(now_ms: u64, period_ms: u64, periods: u64, chains_per_period: u64) -> Option<Vec<ExistingBackup>> {
    let first_ms = (now_ms - now_ms % HOUR_MS).checked_sub(periods * period_ms)?;
    let mut backups = Vec::new();
    for period in 0..periods {
        for chain in 0..chains_per_period {
            let full = backup(first_ms + period * period_ms + 2 * chain * MINUTE_MS, None);
            let increment = backup(full.taken_ms + MINUTE_MS, Some(full.id.clone()));
            backups.extend([full, increment]);
        }
    }
    Some(backups)
}

fn backup(taken_ms: u64, base: Option<String>) -> ExistingBackup {
    let kind = if base.is_some() { BackupKind::Increment } else { BackupKind::Full };
    let index = taken_ms / MINUTE_MS;
    let revision = index.cast_signed();
    let id = BackupId { taken_ms, revision: Revision(revision), kind }.to_string();
    ExistingBackup { id, base, revision, index, branch: 0, taken_ms, bytes: 1, is_verified: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy)]
    struct Schedule {
        full_ms: u64,
        increment_ms: u64,
        keep_ms: u64,
        keep_last: usize,
    }

    const DAILY: Schedule = Schedule { full_ms: DAY_MS, increment_ms: HOUR_MS, keep_ms: WEEK_MS, keep_last: 0 };

    fn keeps(old: Schedule, new: Schedule) -> bool {
        keeps_as_much(&[], 20_000 * DAY_MS + 1, |side, backups, now_ms| {
            let schedule = if matches!(side, Side::Old) { old } else { new };
            let last_ms = backups.last().map_or(0, |last| last.taken_ms);
            let action = if now_ms / schedule.full_ms > last_ms / schedule.full_ms {
                BackupAction::Full
            } else if now_ms / schedule.increment_ms > last_ms / schedule.increment_ms {
                BackupAction::Increment(String::new())
            } else {
                BackupAction::Nothing
            };
            let older = backups.iter().rev().skip(schedule.keep_last);
            let expired = older.filter(|backup| backup.taken_ms + schedule.keep_ms < now_ms);
            let delete = expired.map(|backup| backup.id.clone()).collect();
            Some(BackupPlan { action, delete, next_call_in_ms: 0, reason: String::new() })
        })
    }

    #[test]
    fn a_longer_retention_or_a_shorter_interval_keeps_as_much_and_its_reversal_does_not() {
        for safer in [
            Schedule { keep_ms: WEEK_MS + HOUR_MS, ..DAILY },
            Schedule { keep_ms: 900 * DAY_MS, ..DAILY },
            Schedule { full_ms: 7 * HOUR_MS, ..DAILY },
            Schedule { increment_ms: 25 * MINUTE_MS, ..DAILY },
        ] {
            assert!(keeps(DAILY, safer) && !keeps(safer, DAILY));
        }
    }

    #[test]
    fn more_frequent_backups_use_up_a_fixed_number_sooner() {
        let last = Schedule { keep_ms: 0, keep_last: 48, ..DAILY };
        assert!(keeps(last, Schedule { keep_last: 50, ..last }));
        assert!(!keeps(last, Schedule { increment_ms: 30 * MINUTE_MS, ..last }));
    }

    #[test]
    fn a_retention_beyond_the_generated_backups_is_unknown() {
        let years = |count: u64| Schedule { keep_ms: count * 365 * DAY_MS, ..DAILY };
        assert!(!keeps(years(50), years(40)));
    }
}
