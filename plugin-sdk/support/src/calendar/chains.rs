//! Decides which backups are kept.
//!
//! Each rule counts only periods that have a backup, and the present time plays no part. So neither a gap nor a jump of the
//! clock ages the backups.

use std::collections::BTreeMap;

use super::zone::{DAY_MS, HOUR_MS, Zone};

pub struct Backup<'a> {
    pub id: &'a str,
    pub base: Option<&'a str>,
    pub revision: i64,
    pub taken_ms: u64,
    pub verified: bool,
}

/// Keeps one backup for each of the last `count` periods that have one: the newest full backup, or else the newest increment.
pub struct KeepRule {
    pub period: Period,
    pub count: u32,
    /// Whether a period that has only increments counts.
    pub counts_increments: bool,
    pub between: Between,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Period {
    /// Each backup is a period of its own.
    Backup,
    Hour,
    Day,
    /// From Monday on.
    Week,
    Month,
    Year,
}

/// The other backups that a rule keeps, from its oldest period on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Between {
    Nothing,
    /// Each kept chain, to its end.
    Increments,
    Everything,
}

impl Period {
    fn number(self, zone: &Zone, unix_ms: u64) -> u64 {
        let offset_ms = || i64::from(zone.offset_s((unix_ms / 1_000).cast_signed())) * 1_000;
        let day = || unix_ms.saturating_add_signed(offset_ms()) / DAY_MS;
        let month = || {
            let local = zone.local(unix_ms);
            u64::from(local.year().unsigned_abs()) * 12 + u64::from(local.month().unsigned_abs()) - 1
        };
        match self {
            Self::Backup => unix_ms,
            Self::Hour => unix_ms / HOUR_MS,
            Self::Day => day(),
            // The epoch began on a Thursday.
            Self::Week => (day() + 3) / 7,
            Self::Month => month(),
            Self::Year => month() / 12,
        }
    }
}

/// The backups, each after its base.
pub struct Chains<'a>(Vec<Link<'a>>);

struct Link<'a> {
    backup: &'a Backup<'a>,
    /// The position of its base.
    base: Option<usize>,
    /// The position of the full backup of its chain. `None` if a base is missing, so that it can't be restored.
    full: Option<usize>,
}

impl<'a> Chains<'a> {
    pub fn of(existing: &'a [Backup<'a>]) -> Self {
        let mut backups: Vec<&Backup> = existing.iter().collect();
        // An id sorts after that of its base, whatever the clock said.
        backups.sort_by(|one, other| one.id.cmp(other.id));
        let mut links: Vec<Link<'a>> = Vec::with_capacity(backups.len());
        for backup in backups {
            let base = backup.base.and_then(|base| links.binary_search_by(|link| link.backup.id.cmp(base)).ok());
            let full = if backup.base.is_none() { Some(links.len()) } else { base.and_then(|base| links[base].full) };
            links.push(Link { backup, base, full });
        }
        Self(links)
    }

    pub(super) fn backup_count(&self) -> usize {
        self.0.len()
    }

    /// The newest full backup, and the last backup of its chain.
    pub fn newest(&self) -> Option<(&'a Backup<'a>, &'a Backup<'a>)> {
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
    pub fn expired(&self, rules: &[KeepRule], zone: &Zone) -> Vec<String> {
        let picks = Vec::from_iter(rules.iter().map(|rule| self.picks(rule, zone)));
        let tip = self.newest_positions().map(|(_, tip)| tip);
        let verified = self.newest_of(|link| link.backup.verified && link.full.is_some());
        let mut is_kept = vec![false; self.0.len()];
        for position in picks.iter().flatten().copied().chain(tip).chain(verified) {
            is_kept[position] = true;
        }
        for (position, link) in self.0.iter().enumerate().rev() {
            if let Some(base) = link.base.filter(|_| is_kept[position]) {
                is_kept[base] = true;
            }
        }
        let oldest_kept = is_kept.iter().position(|is_kept| *is_kept).unwrap_or(0);
        for (rule, picks) in rules.iter().zip(&picks).filter(|(rule, _)| rule.between != Between::Nothing) {
            let oldest = picks.iter().copied().min().unwrap_or(usize::MAX);
            let period_of = |link: &Link<'_>| rule.period.number(zone, link.backup.taken_ms);
            let first_period = picks.iter().map(|position| period_of(&self.0[*position])).min().unwrap_or(u64::MAX);
            for (position, link) in self.0.iter().enumerate().filter(|(_, link)| link.full.is_some()) {
                let is_recent = position > oldest || period_of(link) >= first_period;
                is_kept[position] |=
                    is_recent && link.base.map_or(rule.between == Between::Everything, |base| is_kept[base]);
            }
        }
        for (position, link) in self.0.iter().enumerate().skip(oldest_kept) {
            // The missing base may come back, for example from an operator's copy.
            is_kept[position] |= link.full.is_none();
        }
        let expired = self.0.iter().zip(is_kept).rev().filter(|(_, is_kept)| !is_kept);
        expired.map(|(link, _)| link.backup.id.to_owned()).collect()
    }

    fn picks(&self, rule: &KeepRule, zone: &Zone) -> Vec<usize> {
        let counts = |link: &Link<'_>| link.full.is_some() && (rule.counts_increments || link.base.is_none());
        let mut best = BTreeMap::new();
        for (position, Link { backup, .. }) in self.0.iter().enumerate().filter(|(_, link)| counts(link)) {
            let rank = (backup.base.is_none(), backup.revision, position);
            let best = best.entry(rule.period.number(zone, backup.taken_ms)).or_insert(rank);
            *best = rank.max(*best);
        }
        best.into_values().rev().take(rule.count as usize).map(|(.., position)| position).collect()
    }
}
