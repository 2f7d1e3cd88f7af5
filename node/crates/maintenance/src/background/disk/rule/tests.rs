//! Runs the rule on a model of a store.

use kuorum_store::storage::UnscannedHistory;
use rand::prelude::*;

use super::*;

const GIB: u64 = 1 << 30;
const VERSION_BYTES: u64 = 1_000;

/// A store whose writes go either to tables or to value files.
#[derive(Clone, Copy, Debug)]
struct Model {
    has_value_files: bool,
    live_bytes: u64,
    garbage: Garbage,
    quota_bytes: Option<u64>,
    disk_bytes: u64,
    /// The bytes that scans have read, and that merges have written.
    work_bytes: u64,
}

impl Model {
    fn new(live_bytes: u64) -> Self {
        let garbage = Garbage { unscanned: Some(UnscannedHistory::default()), ..Garbage::default() };
        Self { has_value_files: false, live_bytes, garbage, quota_bytes: None, disk_bytes: u64::MAX, work_bytes: 0 }
    }

    fn facts(&self, load: Load) -> Facts {
        let allocated_bytes = self.live_bytes + self.garbage.table_bytes + self.garbage.value_bytes;
        let live_table_bytes = if self.has_value_files { 0 } else { self.live_bytes };
        Facts {
            sizes: StoreSizes { allocated_bytes, in_use_bytes: self.live_bytes, kept_delete_bytes: 0 },
            garbage: Garbage { live_table_bytes, ..self.garbage },
            versions: self.live_bytes / VERSION_BYTES,
            quota_bytes: self.quota_bytes,
            disk_spare_bytes: self.disk_bytes.saturating_sub(allocated_bytes),
            load,
        }
    }

    fn compact(&mut self, bytes: u64) {
        self.live_bytes -= bytes;
        let unscanned = self.garbage.unscanned.as_mut().unwrap();
        unscanned.changes += bytes.div_ceil(VERSION_BYTES);
        if self.has_value_files {
            self.garbage.value_bytes += bytes;
            self.garbage.new_value_bytes += bytes;
        } else {
            unscanned.bytes += bytes;
            self.garbage.table_bytes += bytes;
        }
    }

    /// Takes the due steps, and returns them. Each frees as little as it may.
    fn reclaim(&mut self, load: Load) -> Vec<Step> {
        let mut steps = Vec::new();
        while let Some(&step) = due_steps(&self.facts(load)).first() {
            steps.push(step);
            assert!(steps.len() <= 3, "{steps:?} do not end for {self:?}");
            match step {
                Step::Measure => {
                    self.garbage.unscanned = Some(UnscannedHistory::default());
                    self.garbage.has_new_scan = self.has_value_files;
                    self.work_bytes += self.live_bytes;
                }
                Step::FreeValues(tolerance) => {
                    let bytes_max = if let Tolerance::AtMost(bytes) = tolerance { bytes } else { u64::MAX };
                    self.garbage.value_bytes = self.garbage.value_bytes.min(bytes_max).min(self.live_bytes);
                    (self.garbage.new_value_bytes, self.garbage.has_new_scan) = (0, false);
                }
                Step::MergeTables => {
                    (self.garbage.table_bytes, self.garbage.removals) = (0, 0);
                    self.work_bytes += self.live_bytes;
                }
            }
        }
        steps
    }
}

#[test]
fn whatever_its_past_a_store_keeps_little_garbage_and_takes_writes_up_to_nine_tenths_of_its_quota() {
    let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
    for _ in 0..300 {
        let limit_bytes = (16 << 20) << random.random_range(0..12);
        let mut model = Model { has_value_files: random.random(), ..Model::new(0) };
        if random.random() {
            model.quota_bytes = Some(limit_bytes);
        } else {
            model.disk_bytes = limit_bytes;
        }
        let (share, mut compacted_bytes) = (random.random_range(1..200), 0);
        for _ in 0..300 {
            model.live_bytes += random.random_range(0..=(limit_bytes / 10 * 9 - model.live_bytes) / share);
            let load = *[Load::Idle, Load::OwnTurn, Load::OtherTurn].choose(&mut random).unwrap();
            assert!(model.facts(load).sizes.counted_bytes() < limit_bytes, "{model:?}");
            if random.random() {
                let bytes = random.random_range(0..=model.live_bytes / share);
                model.compact(bytes);
                compacted_bytes += bytes;
            }
            model.reclaim(load);
            assert!(model.facts(load).sizes.allocated_bytes < limit_bytes, "{model:?}");
            if load == Load::Idle {
                assert!(model.garbage.table_bytes <= model.live_bytes.max(MUCH_BYTES), "{model:?}");
            }
        }
        // A scan follows at most a sixteenth of the last tenth, and a merge a sixteenth of the store.
        let is_large = limit_bytes >= 4 * GIB;
        assert!(!is_large || model.work_bytes <= 200 * compacted_bytes + 10 * limit_bytes, "{model:?}");
    }
}

#[test]
fn garbage_that_was_harmless_is_freed_when_the_store_grows_toward_its_quota() {
    let mut model = Model { has_value_files: true, quota_bytes: Some(2 * GIB), ..Model::new(GIB / 2) };
    model.compact(GIB / 5);
    assert_eq!(model.reclaim(Load::Idle), [Step::FreeValues(Tolerance::Routine)]);
    model.live_bytes = GIB;
    assert_eq!(model.reclaim(Load::Idle), []);
    model.live_bytes = GIB * 3 / 2;
    assert_eq!(model.reclaim(Load::OtherTurn), [Step::Measure, Step::FreeValues(Tolerance::AtMost(GIB / 12))]);
}

#[test]
fn many_lsm_tombstones_are_merged_away_however_little_space_they_take() {
    let steps = |removals, load| {
        let mut model = Model::new(GIB);
        model.garbage.removals = removals;
        model.reclaim(load)
    };
    assert_eq!(steps(1_000_000, Load::Idle), []);
    assert_eq!(steps(3_000_000, Load::OtherTurn), []);
    assert_eq!([steps(1_100_000, Load::Idle), steps(3_000_000, Load::OwnTurn)], [[Step::MergeTables]; 2]);
}

#[test]
fn values_that_are_counted_need_few_scans() {
    let mut model = Model { has_value_files: true, ..Model::new(2 * GIB) };
    for _ in 0..100 {
        model.live_bytes += GIB / 5;
        model.compact(GIB / 5);
        assert!(model.reclaim(Load::OwnTurn).contains(&Step::FreeValues(Tolerance::Routine)));
    }
    assert_eq!(model.work_bytes, 2 * model.live_bytes);
}

#[test]
fn one_member_at_a_time_has_its_turn() {
    for unix_ms in (0..20_000).step_by(700) {
        let turns = (0..3).filter(|rank| turn(*rank, 3, unix_ms) == Load::OwnTurn);
        assert_eq!(Vec::from_iter(turns), [unix_ms / TURN_MS % 3]);
        assert_eq!(turn(0, 1, unix_ms), Load::OwnTurn);
    }
}
