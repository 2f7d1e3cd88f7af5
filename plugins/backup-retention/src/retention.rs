//! Decides which backups are kept.
//!
//! Each rule counts only periods that have a backup, and the present time plays no part. So neither a gap nor a jump of the
//! clock ages the backups.

use std::collections::BTreeMap;

use kuorum_plugin_sdk::backup_schedule::Backup;
use time::OffsetDateTime;

use crate::config::Config;

pub(crate) const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The number of the interval in which a time lies, and the time until the next. Days begin at midnight UTC, weeks on Monday.
pub(crate) fn slot(unix_ms: u64, interval_ms: u64) -> (u64, u64) {
    // The epoch began on a Thursday.
    let since_monday_ms = unix_ms.saturating_add(3 * DAY_MS);
    (since_monday_ms / interval_ms, interval_ms - since_monday_ms % interval_ms)
}

fn month(unix_ms: u64) -> u64 {
    let date = OffsetDateTime::from_unix_timestamp((unix_ms / 1_000).cast_signed()).map(OffsetDateTime::date);
    date.map_or(u64::MAX, |date| u64::from(date.year().unsigned_abs()) * 12 + u64::from(u8::from(date.month())))
}

/// The backups, each after its base.
pub(crate) struct Chains<'a>(Vec<Link<'a>>);

struct Link<'a> {
    backup: &'a Backup,
    /// The position of its base.
    base: Option<usize>,
    /// The position of the full backup of its chain. `None` if a base is missing, so that it can't be restored.
    full: Option<usize>,
}

impl<'a> Chains<'a> {
    pub(crate) fn of(existing: &'a [Backup]) -> Self {
        let mut backups: Vec<&Backup> = existing.iter().collect();
        // An id sorts after that of its base, whatever the clock said.
        backups.sort_by(|one, other| one.id.cmp(&other.id));
        let mut links: Vec<Link<'a>> = Vec::with_capacity(backups.len());
        for backup in backups {
            let base =
                backup.base.as_ref().and_then(|base| links.binary_search_by(|link| link.backup.id.cmp(base)).ok());
            let full = if backup.base.is_none() { Some(links.len()) } else { base.and_then(|base| links[base].full) };
            links.push(Link { backup, base, full });
        }
        Self(links)
    }

    /// The newest full backup, and the last backup of its chain.
    pub(crate) fn newest(&self) -> Option<(&'a Backup, &'a Backup)> {
        self.newest_positions().map(|(full, tip)| (self.0[full].backup, self.0[tip].backup))
    }

    fn newest_positions(&self) -> Option<(usize, usize)> {
        let full = self.newest_of(|link| link.backup.base.is_none())?;
        Some((full, self.newest_of(|link| link.full == Some(full))?))
    }

    /// Goes by revision, since a clock may have been wrong.
    fn newest_of(&self, is_wanted: impl Fn(&Link<'_>) -> bool) -> Option<usize> {
        (0..self.0.len())
            .filter(|position| is_wanted(&self.0[*position]))
            .max_by_key(|position| self.0[*position].backup.revision)
    }

    /// The ids of the backups that no rule keeps, increments before their bases.
    pub(crate) fn expired(&self, config: &Config) -> Vec<String> {
        let hourly = self.picks(config.hourly, |ms| slot(ms, HOUR_MS).0);
        let daily = self.picks(config.daily, |ms| slot(ms, DAY_MS).0);
        let weekly = self.picks(config.weekly, |ms| slot(ms, 7 * DAY_MS).0);
        let monthly = self.picks(config.monthly, month);
        let tip = self.newest_positions().map(|(_, tip)| tip);
        let verified = self.newest_of(|link| link.backup.verified && link.full.is_some());
        let mut is_kept = vec![false; self.0.len()];
        for position in [&hourly, &daily, &weekly, &monthly].into_iter().flatten().copied().chain(tip).chain(verified) {
            is_kept[position] = true;
        }
        for (position, link) in self.0.iter().enumerate().rev() {
            if let Some(base) = link.base.filter(|_| is_kept[position]) {
                is_kept[base] = true;
            }
        }
        let oldest_kept = is_kept.iter().position(|is_kept| *is_kept).unwrap_or(0);
        let oldest_hourly = hourly.iter().copied().min().unwrap_or(usize::MAX);
        let hour_of = |link: &Link<'_>| slot(link.backup.taken_ms, HOUR_MS).0;
        let first_hour = hourly.iter().map(|position| hour_of(&self.0[*position])).min().unwrap_or(u64::MAX);
        let has_increments = config.incremental_interval_minutes > 0;
        for (position, link) in self.0.iter().enumerate() {
            let is_recent = position > oldest_hourly || hour_of(link) >= first_hour;
            is_kept[position] |= match link.full {
                // Within the hourly rule every chain is kept to its end, so that every moment can be restored.
                Some(_) => is_recent && link.base.map_or(has_increments, |base| is_kept[base]),
                // The missing base may come back, for example from an operator's copy.
                None => position >= oldest_kept,
            };
        }
        let expired = self.0.iter().zip(is_kept).rev().filter(|(_, is_kept)| !is_kept);
        expired.map(|(link, _)| link.backup.id.clone()).collect()
    }

    /// One backup for each of the last `count` periods that have one: the newest full backup, or else the newest increment.
    fn picks(&self, count: u32, period: impl Fn(u64) -> u64) -> Vec<usize> {
        let mut best = BTreeMap::new();
        for (position, Link { backup, .. }) in self.0.iter().enumerate().filter(|(_, link)| link.full.is_some()) {
            let rank = (backup.base.is_none(), backup.revision, position);
            let best = best.entry(period(backup.taken_ms)).or_insert(rank);
            *best = rank.max(*best);
        }
        best.into_values().rev().take(count as usize).map(|(.., position)| position).collect()
    }
}
