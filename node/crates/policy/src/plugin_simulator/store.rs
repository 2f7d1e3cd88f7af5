//! The model of the store: counters in place of keys.
//!
//! Each write is one revision and one version. A replaced version is garbage until it is compacted. A member's database
//! is as large as the data in use has been since its last defragmentation, because freed space is written again.
//! Nothing is compressed.

use std::collections::VecDeque;

use kuorum_plugin_host::quota::Alarm;
use kuorum_proto::kuorum::v1::{QuotaAlarm, QuotaDecision};
use kuorum_store::mvcc::revision::Revision;

use super::load::{Demand, Load};
use crate::jobs::quota::raised_alarm;

/// The length of a key, and what the store adds to a version for its revisions and lease.
const KEY_BYTES: u64 = 32;
const OVERHEAD_BYTES: u64 = 32;
/// The free disk space that plugins see.
pub(super) const DISK_FREE_BYTES: u64 = 1 << 40;
/// Points of the uncompacted history. Past the bound every second one is dropped.
const POINTS_MAX: usize = 1 << 16;
/// The bound on every counter, far from an overflow.
const COUNT_MAX: f64 = 1e17;
/// The tolerance for rounding errors in sums of fractions.
const EPSILON: f64 = 1e-6;

pub(super) struct StoreModel {
    revision: u64,
    pub(super) compacted: Revision,
    /// When the compacted revision was written.
    pub(super) compacted_at_ms: u64,
    /// The fractions of a write and of a refusal that are left over from the last step.
    carried: f64,
    carried_refusals: f64,
    keys: f64,
    /// The bytes of live keys and values.
    live_bytes: f64,
    /// Totals since the start: all versions, the replaced ones, and the compacted ones.
    pub(super) written_bytes: f64,
    garbage_bytes: f64,
    freed_bytes: f64,
    /// The size of each member's database.
    db_bytes: Vec<u64>,
    /// Oldest first. The first is not after the compacted revision, and the last is the present.
    points: VecDeque<Point>,
    point_interval_ms: u64,
    /// The lowest revision that a stalled watcher needs.
    pub(super) watcher: Option<i64>,
    is_watcher_stalled: bool,
    pub(super) decision: QuotaDecision,
    /// Whether the quota was reached. Only an operator disarms that alarm.
    is_over_quota: bool,
    pub(super) refused_writes: u64,
    /// Why writes are refused at present.
    refusal: Option<&'static str>,
}

#[derive(Clone, Copy)]
struct Point {
    at_ms: u64,
    revision: u64,
    garbage_bytes: f64,
}

impl StoreModel {
    pub(super) fn new(load: &Load) -> Self {
        Self {
            revision: 1,
            compacted: Revision(-1),
            compacted_at_ms: 0,
            carried: 0.0,
            carried_refusals: 0.0,
            keys: load.keys as f64,
            live_bytes: load.keys as f64 * (KEY_BYTES + load.value_bytes) as f64,
            written_bytes: 0.0,
            garbage_bytes: 0.0,
            freed_bytes: 0.0,
            db_bytes: (0..load.members).map(|_| 0).collect(),
            points: [Point { at_ms: 0, revision: 1, garbage_bytes: 0.0 }; 2].into(),
            point_interval_ms: 1_000,
            watcher: None,
            is_watcher_stalled: false,
            decision: QuotaDecision::default(),
            is_over_quota: false,
            refused_writes: 0,
            refusal: None,
        }
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision.cast_signed())
    }

    pub(super) fn keys(&self) -> u64 {
        whole(self.keys)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        whole(self.live_bytes)
    }

    pub(super) fn in_use_bytes(&self) -> u64 {
        whole(self.live_bytes + self.keys * OVERHEAD_BYTES as f64 + self.garbage_bytes - self.freed_bytes)
    }

    /// Returns the size of the database of the member at this position.
    pub(super) fn db_bytes(&self, position: usize) -> u64 {
        self.db_bytes[position]
    }

    pub(super) fn alarm(&self) -> Alarm {
        raised_alarm(&self.decision, self.is_over_quota || self.decision.alarm() == QuotaAlarm::Nospace)
    }

    /// Applies the writes that are not refused. Returns the reason if a refusal begins.
    pub(super) fn write(&mut self, load: &Load, demand: &Demand, now_ms: u64) -> Option<&'static str> {
        let wanted = (self.carried + demand.writes + EPSILON).floor();
        self.carried += demand.writes - wanted;
        let new_keys = if demand.writes > 0.0 { wanted * demand.new_keys / demand.writes } else { 0.0 };
        // The first write to an empty store creates a key.
        let new_keys = new_keys.max((1.0 - self.keys).min(wanted));
        let pair_bytes = (KEY_BYTES + demand.value_bytes) as f64;
        let (writes, new_keys, refusal) = self.admit(load, wanted, new_keys, pair_bytes);
        let written_bytes = writes * (pair_bytes + OVERHEAD_BYTES as f64);
        let resized = (writes - new_keys).clamp(0.0, self.keys) * (pair_bytes - self.live_bytes / self.keys.max(1.0));
        let grown_bytes = new_keys * pair_bytes + resized;
        (self.keys, self.live_bytes) = (self.keys + new_keys, self.live_bytes + grown_bytes);
        self.garbage_bytes += (written_bytes - grown_bytes - new_keys * OVERHEAD_BYTES as f64).max(0.0);
        self.written_bytes += written_bytes;
        self.revision += whole(writes);
        self.refused_writes += whole(wanted - writes);
        let in_use_bytes = self.in_use_bytes();
        self.db_bytes.iter_mut().for_each(|bytes| *bytes = in_use_bytes.max(*bytes));
        self.add_point(now_ms);
        if wanted == 0.0 {
            return None;
        }
        let before = std::mem::replace(&mut self.refusal, refusal);
        refusal.filter(|_| refusal != before)
    }

    /// Returns the writes and the new keys that pass the alarms, the prefix limits and the quota, and why others do
    /// not.
    fn admit(&mut self, load: &Load, writes: f64, new_keys: f64, pair_bytes: f64) -> (f64, f64, Option<&'static str>) {
        const OVER_QUOTA: &str = "the quota is reached, and NOSPACE stays until an operator disarms it";
        if self.is_over_quota {
            return (0.0, 0.0, Some(OVER_QUOTA));
        }
        if self.decision.alarm() == QuotaAlarm::Nospace {
            return (0.0, 0.0, Some("the plugin has raised NOSPACE"));
        }
        let limits = self.decision.limits.iter().filter(|limit| load.prefix.starts_with(&limit.prefix));
        let fitting = limits.fold(new_keys, |fitting, limit| {
            let by_keys = limit.max_keys.map_or(fitting, |keys| keys as f64 - self.keys);
            let by_bytes = limit.max_bytes.map_or(fitting, |bytes| (bytes as f64 - self.live_bytes) / pair_bytes);
            fitting.min(by_keys).min(by_bytes).max(0.0)
        });
        let refusal = (fitting < new_keys).then_some("a prefix limit is reached, so no key is added");
        // Refusals are whole writes, and the rest of one is carried to the next step.
        let refused = (self.carried_refusals + new_keys - fitting + EPSILON).floor().min(writes);
        self.carried_refusals += new_keys - fitting - refused;
        let writes = writes - refused;
        let free_bytes = load.quota_bytes.saturating_sub(self.in_use_bytes()) as f64;
        let writes_max = (free_bytes / (pair_bytes + OVERHEAD_BYTES as f64)).floor();
        self.is_over_quota = load.quota_bytes > 0 && writes > writes_max;
        if self.is_over_quota {
            (writes_max, fitting * writes_max / writes, Some(OVER_QUOTA))
        } else {
            (writes, fitting, refusal)
        }
    }

    fn add_point(&mut self, at_ms: u64) {
        let point = Point { at_ms, revision: self.revision, garbage_bytes: self.garbage_bytes };
        let last = self.points.len() - 1;
        if self.points[last].at_ms - self.points[last - 1].at_ms < self.point_interval_ms {
            self.points.pop_back();
        }
        self.points.push_back(point);
        if self.points.len() > POINTS_MAX {
            // The length is odd, so the first and the last stay.
            self.points = self.points.iter().step_by(2).copied().collect();
            self.point_interval_ms = (at_ms - self.points[0].at_ms) / self.points.len() as u64;
        }
    }

    /// Compacts to a revision that exists and is not compacted. Returns the bytes that this frees.
    pub(super) fn compact(&mut self, to: Revision) -> u64 {
        let revision = to.0.unsigned_abs();
        let reaching = self.points.partition_point(|point| point.revision < revision).max(1);
        self.points.drain(..reaching - 1);
        let (before, after) = (self.points[0], self.points[1]);
        let share = (revision - before.revision) as f64 / (after.revision - before.revision).max(1) as f64;
        let freed_bytes = before.garbage_bytes + share * (after.garbage_bytes - before.garbage_bytes);
        self.compacted = to;
        self.compacted_at_ms = before.at_ms + whole(share * (after.at_ms - before.at_ms) as f64);
        whole(freed_bytes - std::mem::replace(&mut self.freed_bytes, freed_bytes))
    }

    /// Defragments the member at this position. Returns the bytes that this frees.
    pub(super) fn defragment(&mut self, position: usize) -> u64 {
        let in_use_bytes = self.in_use_bytes();
        std::mem::replace(&mut self.db_bytes[position], in_use_bytes).saturating_sub(in_use_bytes)
    }

    /// Lets a watcher stop reading, or catch up.
    pub(super) fn set_watcher(&mut self, is_stalled: bool) {
        if std::mem::replace(&mut self.is_watcher_stalled, is_stalled) != is_stalled {
            self.watcher = is_stalled.then_some(self.revision().0 + 1);
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "it is bounded, and the fraction is meant to go")]
pub(super) fn whole(number: f64) -> u64 {
    (number + EPSILON).min(COUNT_MAX) as u64
}
