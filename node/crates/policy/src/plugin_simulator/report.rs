//! The result of a simulation: events, their totals, and series over time. It is also the JSON output.
//!
//! Times are Unix milliseconds by the true clock, even while a phase sets the members' clocks wrong.

use std::collections::BTreeMap;

use kuorum_plugin_host::quota::Alarm;
use serde::Serialize;

/// The memory for events. Later ones are only counted.
const EVENT_BYTES_MAX: usize = 64 << 20;
/// The backups that a run may take.
const BACKUPS_MAX: usize = 200_000;
/// The length of the series. Over 30 days, a sample covers an hour.
const SAMPLES_MAX: u64 = 720;
/// Samples begin finer by 2 to this power, so that a run that ends early has enough of them.
const ZOOM_MAX: u32 = 12;

#[derive(Serialize, Default)]
pub struct Report {
    pub start_ms: u64,
    pub end_ms: u64,
    /// False if the run reached a bound before the end of the period.
    pub complete: bool,
    /// Whether the plugin's memory changes its answers, so that each call needed a new instance.
    pub keeps_state: bool,
    /// The last state of each kind that has returned one.
    pub states: BTreeMap<&'static str, serde_json::Value>,
    /// The calls that changed a state. On a cluster, each is a Raft entry.
    pub state_changes: u64,
    pub calls: u64,
    /// The calls that were not made, because the plugin had failed many times in a row.
    pub assumed_failures: u64,
    pub writes: u64,
    pub refused_writes: u64,
    /// In the order of their first events.
    pub totals: Vec<Tally>,
    pub events_left_out: u64,
    pub events: Vec<Event>,
    pub series: Vec<Sample>,
    /// Every backup that was taken, in order.
    pub backups: Vec<SimulatedBackup>,
    #[serde(skip)]
    event_bytes: usize,
    #[serde(skip)]
    duration_ms: u64,
    #[serde(skip)]
    zoom: u32,
    /// The end of the interval of the last sample.
    #[serde(skip)]
    sample_until_ms: u64,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    #[default]
    Compaction,
    /// A compaction by the native schedule.
    AutoCompaction,
    Defragmentation,
    WatcherCancelled,
    Alarm,
    Limits,
    WritesRefused,
    FullBackup,
    IncrementalBackup,
    BackupDeleted,
    BackupFailed,
    HeldBack,
    /// A call without an answer.
    Failure,
    Quarantine,
    Recovery,
    /// A notice begins or changes.
    Notice,
    NoticeEnded,
}

#[derive(Serialize, Clone, Debug, Default)]
pub struct Event {
    pub at_ms: u64,
    pub what: EventKind,
    /// The guard rail, the alarm or the kind of failure.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub cause: &'static str,
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
}

/// All events of one kind and cause.
#[derive(Serialize)]
pub struct Tally {
    pub count: u64,
    pub first: Event,
    pub last_ms: u64,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "kebab-case")]
pub enum AlarmLevel {
    None,
    Warn,
    Nospace,
}

/// The greatest values in an interval that ends at `at_ms`.
#[derive(Serialize, Clone, Copy, Debug)]
pub struct Sample {
    pub at_ms: u64,
    pub revision: i64,
    pub compact_revision: i64,
    pub writes_per_s: u32,
    /// The age of the oldest revision that can be read.
    pub history_ms: u64,
    /// The least such age in the interval.
    pub history_ms_min: u64,
    pub db_bytes: u64,
    pub in_use_bytes: u64,
    pub alarm: AlarmLevel,
    /// The number of backups.
    pub restore_points: u64,
    pub backup_bytes: u64,
    pub oldest_restore_point_age_ms: u64,
    /// Without a backup, the time since the start.
    pub newest_restore_point_age_ms: u64,
}

#[derive(Serialize, Clone, Debug)]
pub struct SimulatedBackup {
    pub id: String,
    pub base: Option<String>,
    pub revision: i64,
    pub bytes: u64,
    /// Whether it was verified when it was taken.
    pub verified: bool,
    /// The earliest point in time that it restores. An increment restores every point in time since its base.
    pub covers_from_ms: u64,
    pub taken_ms: u64,
    pub deleted_ms: Option<u64>,
}

impl Report {
    pub(super) fn new(start_ms: u64, duration_ms: u64) -> Self {
        Self { start_ms, duration_ms, zoom: ZOOM_MAX, ..Self::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.backups.len() >= BACKUPS_MAX
    }

    /// Counts an event. `event` is called only if the event is kept.
    pub(super) fn record(&mut self, at_ms: u64, what: EventKind, cause: &'static str, event: impl FnOnce() -> Event) {
        let event = || Event { at_ms, what, cause, ..event() };
        let has_space = self.event_bytes < EVENT_BYTES_MAX;
        let event = match self.totals.iter_mut().find(|tally| (tally.first.what, tally.first.cause) == (what, cause)) {
            Some(tally) => {
                (tally.count, tally.last_ms) = (tally.count + 1, at_ms);
                has_space.then(event)
            }
            None => {
                let first = event();
                self.totals.push(Tally { count: 1, first: first.clone(), last_ms: at_ms });
                has_space.then_some(first)
            }
        };
        let Some(event) = event else { return self.events_left_out += 1 };
        self.event_bytes += size_of::<Event>() + event.text.len() + event.backup.as_ref().map_or(0, String::len);
        self.events.push(event);
    }

    pub(super) fn sample(&mut self, sample: Sample) {
        if let Some(last) = self.series.last_mut().filter(|_| sample.at_ms <= self.sample_until_ms) {
            return last.merge(sample);
        }
        let passed_ms = sample.at_ms - self.start_ms;
        while self.zoom > 0 && passed_ms > self.duration_ms >> self.zoom {
            self.zoom -= 1;
            for earlier in std::mem::take(&mut self.series) {
                self.add_sample(earlier);
            }
        }
        self.add_sample(sample);
    }

    fn add_sample(&mut self, sample: Sample) {
        match self.series.last_mut() {
            Some(last) if sample.at_ms <= self.sample_until_ms => last.merge(sample),
            Some(_) | None => {
                let (samples, duration_ms) = (u128::from(SAMPLES_MAX << self.zoom), u128::from(self.duration_ms));
                let number = (u128::from(sample.at_ms - self.start_ms) * samples).div_ceil(duration_ms).max(1);
                let until_ms = u64::try_from(number * duration_ms / samples).expect("it is within the period");
                self.sample_until_ms = self.start_ms + until_ms;
                self.series.push(sample);
            }
        }
    }
}

impl Event {
    pub(super) fn saying(text: String) -> Self {
        Self { text, ..Self::default() }
    }

    /// Returns an event with the plugin's reason, if there is one.
    pub(super) fn because(text: String, reason: &str) -> Self {
        Self::saying(if reason.is_empty() { text } else { format!("{text}: {reason}") })
    }
}

impl Sample {
    fn merge(&mut self, later: Self) {
        *self = Self {
            writes_per_s: self.writes_per_s.max(later.writes_per_s),
            history_ms: self.history_ms.max(later.history_ms),
            history_ms_min: self.history_ms_min.min(later.history_ms_min),
            db_bytes: self.db_bytes.max(later.db_bytes),
            in_use_bytes: self.in_use_bytes.max(later.in_use_bytes),
            alarm: self.alarm.max(later.alarm),
            restore_points: self.restore_points.max(later.restore_points),
            backup_bytes: self.backup_bytes.max(later.backup_bytes),
            oldest_restore_point_age_ms: self.oldest_restore_point_age_ms.max(later.oldest_restore_point_age_ms),
            newest_restore_point_age_ms: self.newest_restore_point_age_ms.max(later.newest_restore_point_age_ms),
            ..later
        };
    }
}

impl From<Alarm> for AlarmLevel {
    fn from(alarm: Alarm) -> Self {
        match alarm {
            Alarm::None => Self::None,
            Alarm::Warn => Self::Warn,
            Alarm::Nospace => Self::Nospace,
        }
    }
}
