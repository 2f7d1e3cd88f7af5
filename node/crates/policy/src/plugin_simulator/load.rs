//! The load of a simulation: a base rate, a pattern that repeats, and phases that override both.

use kuorum_state::policy::backup::BuiltinBackupSchedule;
use kuorum_state::policy::compaction::AutoCompactionMode;

const DAY_MS: f64 = 86_400_000.0;
/// The write latency that plugins see outside of a phase that sets one.
const P99_WRITE_US: u32 = 2_000;

pub struct Load {
    /// The start, in Unix milliseconds.
    pub start_ms: u64,
    pub writes_per_s: f64,
    pub value_bytes: u64,
    /// The keys at the start.
    pub keys: u64,
    /// The number of writes a day that create a key. The others replace a value.
    pub new_keys_per_day: u64,
    /// The prefix of all keys.
    pub prefix: Vec<u8>,
    /// The quota, or 0 for none.
    pub quota_bytes: u64,
    pub members: u64,
    /// The native schedules. They apply without a plugin of their kind, and as its fallback.
    pub auto_compaction: AutoCompactionMode,
    pub backup_schedule: BuiltinBackupSchedule,
    pub pattern: Option<Pattern>,
    /// Where phases overlap, the later one wins.
    pub phases: Vec<Phase>,
}

/// Factors on the write rate, for equal parts of a period that repeats.
pub struct Pattern {
    /// A Unix time at which a period begins.
    origin_ms: u64,
    period_ms: u64,
    /// For each part, the sum of the factors before it. The last is the sum of all.
    sums: Vec<f64>,
}

/// A time in which the load differs. `None` leaves a setting as it is.
#[derive(Clone, Default, Debug)]
pub struct Phase {
    /// The time since the start.
    pub from_ms: u64,
    pub for_ms: u64,
    /// The interval at which it repeats. Not 0.
    pub every_ms: Option<u64>,
    /// A rate that replaces the base rate and the pattern.
    pub writes_per_s: Option<f64>,
    pub value_bytes: Option<u64>,
    pub new_keys_per_day: Option<u64>,
    pub p99_write_us: Option<u32>,
    pub clock_offset_ms: Option<i64>,
    pub has_stalled_watcher: bool,
    pub is_target_down: bool,
    pub is_member_down: bool,
    pub is_cluster_down: bool,
    /// An operator takes it as the phase begins.
    pub manual_backup: Option<ManualBackup>,
}

#[derive(Clone, Copy, Debug, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ManualBackup {
    Full,
    Incremental,
}

/// The settings of all phases that are under way.
pub(super) struct Conditions {
    /// When the next phase begins or ends.
    pub(super) until_ms: u64,
    writes_per_s: Option<f64>,
    value_bytes: u64,
    new_keys_per_day: u64,
    pub(super) p99_write_us: u32,
    pub(super) clock_offset_ms: i64,
    pub(super) has_stalled_watcher: bool,
    pub(super) is_target_down: bool,
    pub(super) is_member_down: bool,
    pub(super) is_cluster_down: bool,
    pub(super) manual_backup: Option<ManualBackup>,
}

/// The writes that clients attempt in some time.
pub(super) struct Demand {
    pub(super) writes: f64,
    pub(super) new_keys: f64,
    pub(super) value_bytes: u64,
}

impl Load {
    pub(super) fn conditions(&self, now_ms: u64) -> Conditions {
        let mut now = Conditions {
            until_ms: u64::MAX,
            writes_per_s: None,
            value_bytes: self.value_bytes,
            new_keys_per_day: self.new_keys_per_day,
            p99_write_us: P99_WRITE_US,
            clock_offset_ms: 0,
            has_stalled_watcher: false,
            is_target_down: false,
            is_member_down: false,
            is_cluster_down: false,
            manual_backup: None,
        };
        for phase in &self.phases {
            let (is_active, until_ms) = phase.at(now_ms);
            now.until_ms = now.until_ms.min(until_ms);
            if is_active {
                now.writes_per_s = phase.writes_per_s.or(now.writes_per_s);
                now.value_bytes = phase.value_bytes.unwrap_or(now.value_bytes);
                now.new_keys_per_day = phase.new_keys_per_day.unwrap_or(now.new_keys_per_day);
                now.p99_write_us = phase.p99_write_us.unwrap_or(now.p99_write_us);
                now.clock_offset_ms = phase.clock_offset_ms.unwrap_or(now.clock_offset_ms);
                now.has_stalled_watcher |= phase.has_stalled_watcher;
                now.is_target_down |= phase.is_target_down;
                now.is_member_down |= phase.is_member_down;
                now.is_cluster_down |= phase.is_cluster_down;
                let is_beginning = (now_ms - phase.from_ms).is_multiple_of(phase.every_ms.unwrap_or(u64::MAX));
                now.manual_backup = phase.manual_backup.filter(|_| is_beginning).or(now.manual_backup);
            }
        }
        if now.is_cluster_down {
            now.writes_per_s = Some(0.0);
        }
        now
    }

    /// Returns the writes between two times, between which the conditions do not change.
    pub(super) fn demand(&self, conditions: &Conditions, from_ms: u64, to_ms: u64) -> Demand {
        let passed_ms = (to_ms - from_ms) as f64;
        let weighted_ms = match (&self.pattern, conditions.writes_per_s) {
            (Some(pattern), None) => pattern.weighted_ms(self.start_ms + from_ms, to_ms - from_ms),
            (None, _) | (_, Some(_)) => passed_ms,
        };
        let writes = conditions.writes_per_s.unwrap_or(self.writes_per_s) * weighted_ms / 1_000.0;
        let new_keys = (conditions.new_keys_per_day as f64 * passed_ms / DAY_MS).min(writes);
        Demand { writes, new_keys, value_bytes: conditions.value_bytes }
    }
}

impl Pattern {
    /// # Panics
    /// Without factors, or if the period is 0.
    pub fn new(origin_ms: u64, period_ms: u64, factors: &[f64]) -> Self {
        assert!(!factors.is_empty() && period_ms > 0, "a pattern has a length");
        let mut sums = vec![0.0];
        for factor in factors {
            sums.push(sums[sums.len() - 1] + factor);
        }
        Self { origin_ms, period_ms, sums }
    }

    /// Returns the integral of the factor over a time that begins at a Unix time.
    fn weighted_ms(&self, unix_ms: u64, for_ms: u64) -> f64 {
        let parts = self.sums.len() as u64 - 1;
        let up_to = |ms: u64| {
            let scaled = ms % self.period_ms * parts;
            let part = usize::try_from(scaled / self.period_ms).expect("a part is an index");
            let within = (self.sums[part + 1] - self.sums[part]) * (scaled % self.period_ms) as f64;
            let before = (ms / self.period_ms) as f64 * self.sums[self.sums.len() - 1] + self.sums[part];
            (before * self.period_ms as f64 + within) / parts as f64
        };
        let from_ms = (unix_ms + self.period_ms - self.origin_ms % self.period_ms) % self.period_ms;
        (up_to(from_ms + for_ms) - up_to(from_ms)).max(0.0)
    }
}

impl Phase {
    /// Returns whether the phase is under way, and when that changes next.
    fn at(&self, now_ms: u64) -> (bool, u64) {
        let Some(since_ms) = now_ms.checked_sub(self.from_ms) else { return (false, self.from_ms) };
        let began_ms = now_ms - self.every_ms.map_or(since_ms, |every_ms| since_ms % every_ms);
        let end_ms = began_ms.saturating_add(self.for_ms);
        match now_ms < end_ms {
            true => (true, end_ms),
            false => (false, self.every_ms.map_or(u64::MAX, |every_ms| began_ms + every_ms)),
        }
    }
}
