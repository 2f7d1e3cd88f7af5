//! Plans backups from a schedule and a retention.
//!
//! A slot is served once a backup is dated at or after it. The target is the only state, so each member comes to the same plan,
//! also after a restart.

use std::ops::Range;

use super::chains::{Backup, Between, Chains, KeepRule, Period};
use super::schedule::Schedule;
use super::zone::{DAY_MS, HOUR_MS};
use super::{Due, Outcome};

/// The longest pause between two calls. A jump of the clock is not noticed meanwhile.
const PAUSE_MS_MAX: u32 = 15 * 60_000;
/// The shortest pause that the host grants.
const PAUSE_MS_MIN: u32 = 1_000;

pub struct BackupRules {
    full: Schedule,
    incremental: Option<Schedule>,
    keep: Vec<KeepRule>,
}

impl BackupRules {
    /// An empty `incremental` means no increments. Without a zone, it has that of `full`.
    pub fn parse(full: &str, incremental: &str, keep: &str) -> Result<Self, String> {
        let (full, has_zone) = (Schedule::parse(full)?, incremental.contains(" in "));
        let mut incremental = (!incremental.is_empty()).then(|| Schedule::parse(incremental)).transpose()?;
        if let Some(incremental) = incremental.as_mut().filter(|_| !has_zone) {
            incremental.zone = full.zone.clone();
        }
        let mut keep = parse_keep(keep).ok_or_else(|| {
            format!(
                "'{keep:.80}' does not say what to keep: write it as '7 daily, 4 weekly, 12 monthly', with numbers from 1 on, \
                 and each of last, hourly, daily, weekly, monthly and yearly at most once"
            )
        })?;
        let finest = keep.iter().map(|rule| rule.period).filter(|period| *period != Period::Backup).min();
        for rule in &mut keep {
            let Some(period_ms) = length_ms(rule.period) else {
                rule.between = Between::Everything;
                continue;
            };
            // Otherwise an increment after midnight would push out a day before its full backup is taken.
            rule.counts_increments = incremental.is_some() && period_ms < full.interval_ms();
            if Some(rule.period) == finest {
                // If a period has one slot, its further full backups are an operator's. With increments, each covers a time.
                let needs_all = period_ms <= full.interval_ms() || incremental.is_some();
                rule.between = if needs_all { Between::Everything } else { Between::Increments };
            }
        }
        Ok(Self { full, incremental, keep })
    }

    /// Says so if each backup deletes the one before it, because the finest period has several slots and keeps one.
    pub fn warning(&self) -> Option<&'static str> {
        self.keep.iter().all(|rule| rule.between != Between::Everything).then_some(
            "the schedule takes several backups in each period of keep, so a new one deletes the one before it, a manual one too: \
             add a rule for recent backups, such as '4 last'",
        )
    }

    pub fn plan(&self, now_ms: u64, writes_since_last: u64, existing: &[Backup<'_>]) -> Outcome {
        let chains = Chains::of(existing);
        let incremental = self.incremental.as_ref().map_or(0..u64::MAX, |schedule| schedule.slot(now_ms));
        let slots = Slots { full: self.full.slot(now_ms), incremental };
        slots.plan(now_ms, writes_since_last, &chains, chains.expired(&self.keep, &self.full.zone))
    }
}

/// The times from the last slot to the next. Without increments, theirs is all time.
pub struct Slots {
    pub full: Range<u64>,
    pub incremental: Range<u64>,
}

impl Slots {
    pub fn plan(&self, now_ms: u64, writes_since_last: u64, chains: &Chains<'_>, delete: Vec<String>) -> Outcome {
        let (due, reason) = match chains.newest() {
            None => (Due::Full, "there is no full backup"),
            // The rules count only periods that have a backup, so an idle store gets its full backups too.
            Some((full, _)) if full.taken_ms < self.full.start => (Due::Full, "a full backup is due"),
            Some((_, tip)) if tip.taken_ms >= self.incremental.start => (Due::None, "no backup is due"),
            Some(_) if writes_since_last == 0 => (Due::None, "nothing was written since the last backup"),
            Some(_) => (Due::Incremental, "an increment is due"),
        };
        let reason = format!("{reason}; backups kept: {}", chains.backup_count() - delete.len());
        let pause_ms = self.full.end.min(self.incremental.end) - now_ms;
        let next_call_in_ms = u32::try_from(pause_ms).unwrap_or(u32::MAX).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        Outcome { due, delete, next_call_in_ms, reason }
    }
}

fn parse_keep(text: &str) -> Option<Vec<KeepRule>> {
    let mut rules: Vec<KeepRule> = Vec::new();
    for part in text.split(',') {
        let (count, period) = part.trim().split_once(' ')?;
        let period = match period.trim().to_ascii_lowercase().as_str() {
            "last" => Period::Backup,
            "hourly" => Period::Hour,
            "daily" => Period::Day,
            "weekly" => Period::Week,
            "monthly" => Period::Month,
            "yearly" => Period::Year,
            _ => return None,
        };
        let count = count.parse().ok().filter(|count| *count > 0 && rules.iter().all(|rule| rule.period != period))?;
        rules.push(KeepRule { period, count, counts_increments: false, between: Between::Nothing });
    }
    Some(rules)
}

fn length_ms(period: Period) -> Option<u64> {
    match period {
        Period::Backup => None,
        Period::Hour => Some(HOUR_MS),
        Period::Day => Some(DAY_MS),
        Period::Week => Some(7 * DAY_MS),
        Period::Month => Some(31 * DAY_MS),
        Period::Year => Some(366 * DAY_MS),
    }
}
