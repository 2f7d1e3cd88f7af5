use rand::prelude::*;

use super::*;

const DAY_MS: u64 = 24 * HOUR_MS;

/// A target and one member's hold. Backups are named by the hour in which they were taken.
#[derive(Default)]
struct Site {
    hold: DeletionHold,
    backups: Vec<ExistingBackup>,
    now_ms: u64,
    schedule: u64,
    is_clock_distrusted: bool,
    saved: SavedHold,
    /// The monotonic time of the last save.
    saved_ms: u64,
    is_disk_full: bool,
}

fn id_of(hour: u64) -> String {
    format!("{hour:06}")
}

fn days(range: std::ops::Range<u64>) -> Vec<u64> {
    range.map(|day| 24 * day).collect()
}

impl Site {
    /// A site with these full backups, whose schedule has already made a plan.
    fn with(hours: &[u64]) -> Self {
        let mut site = Self { schedule: 1, ..Self::default() };
        for hour in hours {
            site.take(*hour, None);
        }
        site.ask(&[]);
        site
    }

    fn take(&mut self, hour: u64, base: Option<u64>) {
        let (id, base, taken_ms) = (id_of(hour), base.map(id_of), hour * HOUR_MS);
        let revision = hour.cast_signed();
        self.backups.push(ExistingBackup {
            id,
            base,
            revision,
            index: 0,
            branch: 0,
            taken_ms,
            bytes: 1,
            is_verified: true,
        });
        self.backups.sort_by(|one, other| one.id.cmp(&other.id));
    }

    /// Reviews a plan, and deletes what is allowed.
    fn ask(&mut self, hours: &[u64]) -> Verdict {
        let ids: Vec<String> = hours.iter().map(|hour| id_of(*hour)).collect();
        let Self { schedule, is_clock_distrusted, .. } = *self;
        let request = Request { backups: &self.backups, ids: &ids, schedule, is_clock_distrusted };
        let verdict = self.hold.review(self.now_ms, request);
        self.backups.retain(|backup| !verdict.allowed.contains(&backup.id));
        if let Some(saved) = self.hold.take_unsaved().filter(|_| !self.is_disk_full) {
            self.saved = saved.clone();
            self.saved_ms = self.now_ms;
        }
        verdict
    }

    /// Lets time pass, and returns the number of backups that the next plan deletes.
    fn deletes_after(&mut self, passed_ms: u64, hours: &[u64]) -> usize {
        self.now_ms += passed_ms;
        self.ask(hours).allowed.len()
    }

    fn restart(&mut self, down_ms: u64) {
        let text = serde_json::to_string(&self.saved).unwrap();
        self.hold = DeletionHold::resume(serde_json::from_str(&text).unwrap(), self.now_ms - self.saved_ms + down_ms);
        self.now_ms = 0;
        self.saved_ms = 0;
    }
}

#[track_caller]
fn check(existing: &[u64], deleted: &[u64], is_mass: bool) {
    let verdict = Site::with(existing).ask(deleted);
    assert_eq!(verdict.mass.map(|mass| mass.full_backups), is_mass.then_some(deleted.len()));
    assert_eq!(verdict.allowed.len(), if is_mass { 0 } else { deleted.len() });
}

#[test]
fn routine_pruning_proceeds() {
    check(&days(0..8), &[0], false);
    check(&days(0..8), &days(0..2), false);
    // One daily backup, and two monthly ones.
    check(&days(0..2), &[0], false);
    check(&[0, 31 * 24, 59 * 24], &[0], false);
    // A monthly, a weekly and a daily backup.
    check(&[0, 720, 1_440, 1_608, 1_776, 1_800, 1_824], &[0, 1_440, 1_776], false);
    // The oldest day has four full backups.
    check(&[0, 6, 12, 18, 24, 30, 36, 42, 48], &[0, 6, 12, 18], false);
}

#[test]
fn several_full_backups_wait() {
    check(&days(0..7), &days(0..6), true);
    check(&days(0..30), &days(10..13), true);
    check(&days(0..30), &[0, 72, 144, 216, 288], true);
    check(&[0, 1, 2, 3, 4, 5, 6], &[0, 1, 2], true);
    check(&[0, 1, 2], &[0, 1], true);
}

#[test]
fn most_of_the_span_waits() {
    check(&[0, 720, 744, 768], &[0], true);
    check(&[0, 48], &[0], true);
}

#[test]
fn the_increments_of_several_days_wait() {
    for (increment_hour, is_mass) in [(23, true), (1, false)] {
        let mut site = Site::with(&days(0..4));
        let increments: Vec<u64> = days(0..3).iter().map(|full| full + increment_hour).collect();
        for hour in &increments {
            site.take(*hour, Some(hour - increment_hour));
        }
        assert_eq!(site.ask(&increments).mass.map(|mass| (mass.backups, mass.full_backups)), is_mass.then_some((3, 0)));
    }
}

#[test]
fn a_weekly_backup_may_lose_its_increments_while_two_others_go() {
    let mut site = Site::with(&[0, 168, 336, 360, 384, 408]);
    site.take(359, Some(336));
    assert_eq!(site.ask(&[0, 359, 360]).allowed.len(), 3);
}

#[test]
fn the_prunings_of_two_days_do_not_add_up_across_an_absence() {
    let mut site = Site::with(&days(0..3));
    assert_eq!(site.deletes_after(0, &[0]), 1);
    site.hold.pause();
    site.take(72, None);
    assert_eq!(site.deletes_after(DAY_MS, &[24]), 1);
}

#[test]
fn deletions_one_after_another_add_up() {
    for pause_ms in [1_000, HOUR_MS] {
        let mut site = Site::with(&days(0..10));
        assert_eq!([0, 24, 48].map(|hour| site.deletes_after(pause_ms, &[hour])), [1, 1, 0]);
        // Consent covers only the backup that the warning has named.
        site.hold.accept();
        assert_eq!([48, 72].map(|hour| site.deletes_after(pause_ms, &[hour])), [1, 0]);
    }

    // Hourly backups expire while an idle store gets no new one.
    let mut site = Site::with(&Vec::from_iter(0..24));
    assert!((0..12).all(|hour| site.deletes_after(HOUR_MS, &[hour]) == 1));

    // Each new full backup pushes out a day.
    let mut site = Site::with(&days(0..7));
    let mut replace = |day: u64| {
        site.take(145 + day, None);
        site.deletes_after(HOUR_MS, &[24 * day])
    };
    assert_eq!([0, 1, 2, 3].map(&mut replace), [1, 1, 1, 0]);
}

#[test]
fn a_mass_deletion_proceeds_after_a_day_or_with_consent() {
    let (mut site, old) = (Site::with(&days(0..7)), days(0..6));
    assert_eq!(site.ask(&old).mass, Some(MassDeletion { backups: 6, full_backups: 6, left_ms: DAY_MS }));
    assert_eq!([DAY_MS - 1, 1].map(|passed_ms| site.deletes_after(passed_ms, &old)), [0, 6]);

    let mut site = Site::with(&days(0..7));
    site.ask(&old);
    site.hold.accept();
    assert_eq!(site.deletes_after(0, &old), 6);
}

#[test]
fn consent_covers_only_what_was_asked_for() {
    let mut site = Site::with(&days(0..10));
    site.ask(&days(0..3));
    site.hold.accept();
    assert_eq!(site.ask(&days(0..9)).allowed, [0, 24, 48].map(id_of));
}

#[test]
fn pruning_during_a_hold_ends_with_it_and_a_second_mass_deletion_has_its_own_day() {
    let mut site = Site::with(&days(0..20));
    site.ask(&days(0..3));
    assert_eq!(site.deletes_after(HOUR_MS, &days(0..4)), 0);
    assert_eq!(site.deletes_after(HOUR_MS, &days(0..10)), 0);
    assert_eq!(site.deletes_after(22 * HOUR_MS, &days(0..10)), 4);
    assert_eq!(site.deletes_after(2 * HOUR_MS, &days(4..10)), 6);
}

#[test]
fn a_mistake_gets_a_whole_day_however_often_it_is_made() {
    let (mut site, old) = (Site::with(&days(0..7)), days(0..6));
    for _ in 0..5 {
        assert_eq!([2 * DAY_MS, DAY_MS - 1].map(|passed_ms| site.deletes_after(passed_ms, &old)), [0, 0]);
        assert_eq!(site.ask(&[]), Verdict::default());
    }
}

#[test]
fn the_time_without_a_plan_does_not_count() {
    let (mut site, old) = (Site::with(&days(0..7)), days(0..6));
    site.ask(&old);
    site.deletes_after(HOUR_MS, &old);
    for (pause_ms, left_ms) in [(HOUR_MS, 23 * HOUR_MS), (2 * DAY_MS, DAY_MS)] {
        site.hold.pause();
        site.now_ms += pause_ms;
        assert_eq!(site.ask(&old).mass.map(|mass| mass.left_ms), Some(left_ms));
    }
}

#[test]
fn only_the_first_deletion_of_a_new_schedule_waits() {
    let mut site = Site::with(&days(0..8));
    site.schedule = 2;
    assert_eq!(site.ask(&[0]), Verdict { held: 1, ..Verdict::default() });
    assert_eq!(site.deletes_after(HOUR_MS, &[0, 24]), 1);
    assert_eq!(site.deletes_after(23 * HOUR_MS, &[0]), 1);

    // A member that has no record does not know who has kept the backups.
    site.hold = DeletionHold::default();
    assert_eq!(site.deletes_after(0, &[48]), 0);
}

#[test]
fn the_flags_delete_nothing_for_a_day_after_a_plugin() {
    let mut site = Site::with(&days(0..8));
    site.schedule = FLAGS;
    site.ask(&[]);
    assert_eq!([HOUR_MS, 22 * HOUR_MS, HOUR_MS].map(|passed_ms| site.deletes_after(passed_ms, &[0])), [0, 0, 1]);
    assert_eq!(site.deletes_after(HOUR_MS, &[24]), 1);
}

#[test]
fn a_distrusted_clock_pauses_routine_pruning_and_no_hold() {
    let hours = |count| Vec::from_iter(0..count);
    let mut site = Site { is_clock_distrusted: true, ..Site::with(&hours(20)) };
    for expired in 1..5 {
        site.now_ms += HOUR_MS;
        assert_eq!(site.ask(&hours(expired)), Verdict::default());
    }
    assert_eq!(site.ask(&hours(9)).held, 5);
    site.hold.accept();
    assert_eq!(site.deletes_after(0, &hours(9)), 5);
    site.is_clock_distrusted = false;
    assert_eq!(site.deletes_after(0, &hours(4)), 4);
}

#[test]
fn a_restart_continues_the_day() {
    let (mut site, old) = (Site::with(&days(0..7)), days(0..6));
    site.ask(&old);
    site.deletes_after(20 * HOUR_MS, &old);
    site.restart(HOUR_MS / 2);
    assert_eq!(site.ask(&old).mass.map(|mass| mass.left_ms), Some(4 * HOUR_MS));
    assert_eq!(site.deletes_after(4 * HOUR_MS, &old), 6);
}

#[test]
fn a_mistake_that_a_member_may_have_missed_the_end_of_gets_a_whole_day() {
    let absences: [fn(&mut Site); 3] = [
        |site| site.restart(2 * HOUR_MS),
        // The member starts at once, but finds no quorum.
        |site| {
            site.restart(0);
            site.now_ms += 2 * HOUR_MS;
        },
        // The member sees the correction, but can't save it.
        |site| {
            site.is_disk_full = true;
            site.deletes_after(2 * HOUR_MS, &[]);
            site.restart(0);
        },
    ];
    for absence in absences {
        let (mut site, old) = (Site::with(&days(0..7)), days(0..6));
        site.ask(&old);
        site.deletes_after(23 * HOUR_MS, &old);
        absence(&mut site);
        assert_eq!([0, DAY_MS - 1, 1].map(|passed_ms| site.deletes_after(passed_ms, &old)), [0, 0, 6]);
    }
}

/// A daily schedule keeps a number of backups that changes at random, on a member that restarts.
#[test]
fn no_history_of_mistakes_deletes_three_days_without_a_days_warning() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut site = Site::with(&days(0..20));
        let mut keep = 20;
        // The hour of the first warning, for each backup that has had one.
        let mut warned: BTreeMap<u64, u64> = BTreeMap::new();
        let mut changed_hour = 0;
        for hour in 480..1_000 {
            if hour % 24 == 0 {
                site.take(hour, None);
            }
            if random.random_ratio(1, 50) {
                keep = random.random_range(1..20);
                changed_hour = hour;
                site.schedule += random.random_range(0..2);
            }
            if random.random_ratio(1, 100) {
                site.restart(random.random_range(0..2) * DAY_MS);
                changed_hour = hour;
            }

            site.now_ms += HOUR_MS;
            let expired = site.backups.iter().rev().skip(keep);
            let expired: Vec<u64> = expired.map(|backup| backup.taken_ms / HOUR_MS).collect();
            let verdict = site.ask(&expired);

            let allowed = verdict.allowed.iter().map(|id| id.parse::<u64>().unwrap());
            let has_waited = allowed.clone().any(|taken| warned.get(&taken).is_some_and(|since| hour - since >= 23));
            assert!(allowed.count() < 3 || has_waited, "seed {seed}, hour {hour}: {verdict:?}");
            if verdict.mass.is_some() {
                for taken in &expired {
                    warned.entry(*taken).or_insert(hour);
                }
            }
            // The next pruning may add up with the change for twelve hours, and then waits for a day.
            let is_settled = hour - changed_hour > 37;
            assert!(!is_settled || site.backups.len() <= keep, "seed {seed}, hour {hour}: the hold does not end");
        }
    }
}
