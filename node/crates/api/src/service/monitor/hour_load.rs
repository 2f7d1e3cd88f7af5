//! The load of one member over the last hour, as the serving member has collected it from that member's reports.
//!
//! A report reaches back five minutes. Since the others keep the hour, it still shows what led to a member's crash.

use std::collections::BTreeMap;

use kuorum_proto::kuorum::v1::LoadPoint;

/// The time that one point covers.
const SLOT_MS: u64 = 30_000;
const SLOTS_MAX: u64 = 120;

#[derive(Default)]
pub(super) struct HourLoad {
    /// By the Unix time divided by [`SLOT_MS`].
    slots: BTreeMap<u64, Slot>,
}

struct Slot {
    /// The Unix time of the last point in it.
    end_ms: u64,
    load: LoadPoint,
}

impl HourLoad {
    /// Adds the points of a report that has just arrived, the oldest first. Reports may overlap.
    pub(super) fn add(&mut self, points: &[LoadPoint], now_ms: u64) {
        let time_of = |point: &LoadPoint| now_ms.saturating_sub(point.age_ms);
        for same_slot in points.chunk_by(|one, next| time_of(one) / SLOT_MS == time_of(next) / SLOT_MS) {
            let load = same_slot.iter().copied().reduce(merged).expect("a chunk has a point");
            let end_ms = time_of(&load);

            // A report has only a part of its first and its last slot, so the report that covers most of a slot counts.
            let number = end_ms / SLOT_MS;
            if self.slots.get(&number).is_none_or(|known| known.load.span_ms <= load.span_ms) {
                self.slots.insert(number, Slot { end_ms, load });
            }
        }
        self.slots.retain(|number, _| is_recent(*number, now_ms));
    }

    /// The oldest first.
    pub(super) fn points(&self, now_ms: u64) -> Vec<LoadPoint> {
        let recent = self.slots.iter().filter(|(number, _)| is_recent(**number, now_ms));
        recent.map(|(_, slot)| LoadPoint { age_ms: now_ms.saturating_sub(slot.end_ms), ..slot.load }).collect()
    }
}

/// Returns true for the slots of the last hour. After the clock was set back, slots may lie in the future.
fn is_recent(number: u64, now_ms: u64) -> bool {
    (now_ms / SLOT_MS).checked_sub(number).is_some_and(|age| age < SLOTS_MAX)
}

/// Adds up the counts, and keeps the worse of the other figures, so that a short peak stays visible.
fn merged(earlier: LoadPoint, later: LoadPoint) -> LoadPoint {
    LoadPoint {
        age_ms: later.age_ms,
        span_ms: earlier.span_ms.saturating_add(later.span_ms),
        calls: earlier.calls.saturating_add(later.calls),
        errors: earlier.errors.saturating_add(later.errors),
        cpu_ms: earlier.cpu_ms.into_iter().chain(later.cpu_ms).reduce(u64::saturating_add),
        write_p99_us: earlier.write_p99_us.max(later.write_p99_us),
        fsync_p99_us: earlier.fsync_p99_us.max(later.fsync_p99_us),
        db_bytes: earlier.db_bytes.max(later.db_bytes),
        resident_bytes: earlier.resident_bytes.max(later.resident_bytes),
        disk_free_bytes: earlier.disk_free_bytes.into_iter().chain(later.disk_free_bytes).min(),
        connections: earlier.connections.max(later.connections),
        peer_round_trip_us: earlier.peer_round_trip_us.max(later.peer_round_trip_us),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Adds a report every five seconds of a member's run. It gets a call each second, and its memory grows.
    fn run(hour: &mut HourLoad, start_ms: u64, end_ms: u64) {
        for now_ms in (start_ms..=end_ms).step_by(5_000) {
            let times_ms = (start_ms + 2_000..=now_ms).step_by(2_000).filter(|at_ms| now_ms - at_ms < 300_000);
            let point = |at_ms: u64| LoadPoint {
                age_ms: now_ms - at_ms,
                span_ms: 2_000,
                calls: 2,
                resident_bytes: Some(at_ms - start_ms),
                ..LoadPoint::default()
            };
            hour.add(&Vec::from_iter(times_ms.map(point)), now_ms);
        }
    }

    #[test]
    fn overlapping_reports_count_each_call_once_for_an_hour() {
        let mut hour = HourLoad::default();
        run(&mut hour, 0, 2 * HOUR_MS);
        let points = hour.points(2 * HOUR_MS);
        assert_eq!((points.len(), hour.slots.len()), (120, 120));
        assert_eq!((points[0].age_ms, points[119].age_ms), (HOUR_MS - 58_000, 0));
        assert!(points[..119].iter().all(|point| (point.calls, point.span_ms) == (30, 30_000)), "{points:?}");
        assert_eq!(hour.points(3 * HOUR_MS), []);
    }

    #[test]
    fn the_peak_before_a_crash_outlasts_the_restart() {
        let mut hour = HourLoad::default();
        run(&mut hour, 0, 620_000);
        run(&mut hour, 625_000, 1_200_000);
        let peak = hour.points(1_200_000).into_iter().max_by_key(|point| point.resident_bytes).unwrap();
        assert_eq!((peak.resident_bytes, peak.age_ms), (Some(620_000), 580_000));
    }

    #[test]
    fn a_clock_that_is_set_back_leaves_no_point_in_the_future() {
        let mut hour = HourLoad::default();
        run(&mut hour, HOUR_MS, HOUR_MS + 60_000);
        run(&mut hour, 0, 20_000);
        assert_eq!(hour.slots.len(), 1);
    }
}
