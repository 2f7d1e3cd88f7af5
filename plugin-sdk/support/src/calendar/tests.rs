use std::iter::successors;

use super::Due;
use super::backup_rules::BackupRules;
use super::chains::Backup;
use super::schedule::{Schedule, Window};
use super::zone::{DAY_MS, HOUR_MS};

/// Reads a minute of 2026 in UTC.
fn at(text: &str) -> u64 {
    format!("2026-{text}:00Z").parse::<jiff::Timestamp>().unwrap().as_millisecond().unsigned_abs()
}

#[test]
fn slots_follow_the_local_clock() {
    for (text, expected) in [
        ("daily at 02:00 in Europe/Berlin", "03-28T01:00 03-29T01:00 03-30T00:00"),
        ("daily at 02:30 in Europe/Berlin", "10-24T00:30 10-25T00:30 10-26T01:30"),
        ("hourly in Europe/Berlin", "10-25T00:00 10-25T01:00 10-25T02:00"),
        ("every 6 hours in Asia/Kolkata", "01-01T00:30 01-01T06:30"),
        ("Fri-Mon at 18:00, 6:00", "01-05T06:00 01-05T18:00 01-09T06:00"),
        ("monthly at 02:00 in America/New_York", "03-01T07:00 04-01T06:00 05-01T06:00"),
        ("weekly", "01-05T00:00 01-12T00:00"),
        ("every 15 minutes", "01-01T23:45 01-02T00:00"),
    ] {
        let schedule = Schedule::parse(text).unwrap();
        for pair in Vec::from_iter(expected.split(' ').map(at)).windows(2) {
            assert_eq!(
                [schedule.slot(pair[0]), schedule.slot(pair[1] - 1)],
                [pair[0]..pair[1], pair[0]..pair[1]],
                "{text}"
            );
        }
    }
}

#[test]
fn each_day_has_one_slot_wherever_the_clock_changes() {
    for zone in ["Europe/Berlin", "America/Santiago", "America/Nuuk", "America/Havana", "Australia/Lord_Howe"] {
        for time in ["00:00", "02:15", "23:30"] {
            let schedule = Schedule::parse(&format!("daily at {time} in {zone}")).unwrap();
            let slots = successors(Some(schedule.slot(at("01-01T00:00"))), |slot| Some(schedule.slot(slot.end)));
            for slot in slots.take(400) {
                assert!((slot.end - slot.start).abs_diff(DAY_MS) <= HOUR_MS, "{zone} {time} {slot:?}");
                assert_eq!(schedule.slot(slot.start + HOUR_MS * 3 / 4), slot);
            }
        }
    }
}

#[test]
fn a_window_belongs_to_the_day_on_which_it_opens() {
    for (text, inside, outside) in [
        ("Mon-Fri 08:00-18:00 in Europe/Berlin", "01-05T07:00 07-01T15:59", "01-05T06:59 07-01T16:00 01-04T12:00"),
        ("Fri 22:00-06:00", "01-02T22:00 01-03T05:59", "01-02T05:00 01-03T06:00 01-03T23:00"),
        ("Fri 16:00-Mon 06:00", "01-02T16:00 01-03T12:00 01-05T05:59", "01-02T15:59 01-05T06:00 01-07T17:00"),
        ("Mon 12:00-Mon 06:00", "01-05T12:00 01-08T07:00 01-05T05:59", "01-05T06:00 01-05T11:59"),
        ("Sat 20:00-Sun 24:00 in Europe/Berlin", "03-28T19:00 03-29T21:59", "03-28T18:59 03-29T22:00"),
        ("Sat, Sun", "01-03T00:00 01-04T23:59", "01-05T00:00"),
    ] {
        let window = Window::parse(text).unwrap();
        assert!(inside.split(' ').all(|time| window.contains(at(time))), "{text}");
        assert!(!outside.split(' ').any(|time| window.contains(at(time))), "{text}");
    }
}

#[test]
fn nothing_is_guessed() {
    let schedules =
        ["", "daily at 24:00", "daily at 2", "every 0 minutes", "every 5 hours", "every 0 hours", "0 2 * * *"];
    for text in schedules.into_iter().chain(["daily in Berlin", "daily at 02:00 Europe/Berlin", "daily in Etc/Unknown"])
    {
        assert!(Schedule::parse(text).is_err(), "{text}");
    }
    for text in
        ["", "08:00", "08:00-08:00", "Mo-Fr", "Mon 08:00-18:60", "Fri 16:00-Fri 16:00", "Fri,Sat 16:00-Mon 06:00"]
    {
        assert!(Window::parse(text).is_err(), "{text}");
    }
    for keep in ["", "7", "0 daily", "7 days", "7 daily 4 weekly", "7 daily, 3 daily", "-1 daily"] {
        assert!(BackupRules::parse("daily", "", keep).is_err(), "{keep}");
    }
}

/// Plans for backups that are named by their times. One with a `+` builds on the one before it.
#[track_caller]
fn check([full, incremental, keep]: [&str; 3], ids: &str, now: &str, due: Due, deleted: &str) {
    let mut existing: Vec<Backup<'_>> = Vec::new();
    for (id, revision) in ids.split(' ').zip(1..) {
        let base = existing.last().filter(|_| id.ends_with('+')).map(|base| base.id);
        existing.push(Backup { id, base, revision, taken_ms: at(id.trim_end_matches('+')), verified: true });
    }
    let outcome = BackupRules::parse(full, incremental, keep).unwrap().plan(at(now), 1, &existing);
    assert_eq!((outcome.due, outcome.delete.join(" ").as_str()), (due, deleted));
}

#[test]
fn manual_backups_and_increments_push_out_no_day() {
    let ids = "01-01T02:00 01-02T02:00 01-02T09:00 01-02T10:00+ 01-03T02:00 01-03T09:00 01-04T01:00+";
    check(["daily at 02:00", "", "2 daily"], ids, "01-04T01:59", Due::None, "01-01T02:00");
    check(["daily at 02:00", "hourly", "2 daily"], ids, "01-04T02:00", Due::Full, "01-01T02:00");
    check(["daily at 02:00", "", "2 daily"], ids, "12-24T01:00", Due::Full, "01-01T02:00");
    check(
        ["daily at 02:00", "every 30 minutes", "3 last"],
        ids,
        "01-04T01:30",
        Due::Incremental,
        "01-02T02:00 01-01T02:00",
    );
}

#[test]
fn frequent_backups_are_thinned_by_local_days() {
    let ids = "01-01T22:00 01-01T23:00 01-02T00:00";
    check(["hourly in Europe/Berlin", "", "2 daily"], ids, "01-02T00:10", Due::None, "01-01T23:00");
    check(["hourly", "", "2 daily"], ids, "01-02T00:10", Due::None, "01-01T22:00");
}
