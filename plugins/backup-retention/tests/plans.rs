//! When backups are taken, and which are kept.

use backup_retention::Retention;
use kuorum_plugin_sdk::{
    Ctx,
    backup_schedule::{Action, Backup, BackupSchedule, Input, Plan},
    testing,
};

const HOUR_MS: u64 = 3_600_000;
/// Thursday, 2026-01-01T00:00:00Z.
const START_MS: u64 = 1_767_225_600_000;

fn id(hour: u64) -> String {
    format!("{hour:06}")
}

/// A backup at this hour after the start, on the backup of another hour.
fn backup(hour: u64, base: Option<u64>) -> Backup {
    let (revision, taken_ms) = (hour.cast_signed(), START_MS + hour * HOUR_MS);
    Backup { id: id(hour), base: base.map(id), revision, taken_ms, bytes: 1, verified: false }
}

fn plan(config: &str, hour: u64, existing: &[Backup], writes_since_last: u64) -> Plan {
    let ctx = Ctx { now_ms: START_MS + hour * HOUR_MS, ..Ctx::default() };
    let input = Input { ctx, existing: existing.to_vec(), writes_since_last, ..Input::default() };
    testing::plugin::<Retention>(config).plan_backup(&input).expect("plans have no way to fail")
}

/// Follows the plans in these hours. Returns the backups that are left.
fn follow(config: &str, hours: impl Iterator<Item = u64>) -> Vec<Backup> {
    let mut existing: Vec<Backup> = Vec::new();
    for hour in hours {
        match plan(config, hour, &existing, 1).action {
            Action::Full => existing.push(backup(hour, None)),
            Action::Incremental(base) => existing.push(Backup { base: Some(base), ..backup(hour, None) }),
            Action::None => {}
        }
        let delete = plan(config, hour, &existing, 0).delete;
        existing.retain(|backup| !delete.contains(&backup.id));
        let has = |id: &String| existing.iter().any(|backup| backup.id == *id);
        assert!(existing.iter().filter_map(|backup| backup.base.as_ref()).all(has), "a base is gone at {hour}");
    }
    existing
}

fn days_of_full_backups(existing: &[Backup]) -> Vec<i64> {
    existing.iter().filter(|backup| backup.base.is_none()).map(|backup| backup.revision / 24).collect()
}

#[test]
fn the_defaults_keep_hours_days_weeks_and_months() {
    // Up to Thursday, April 9, at 05:00.
    let existing = follow("{}", 0..=98 * 24 + 5);
    // January 31, February 28, two Sundays, March 31, and the last seven days, which include a Sunday.
    assert_eq!(days_of_full_backups(&existing), [30, 58, 80, 87, 89, 92, 93, 94, 95, 96, 97, 98]);
    let increments: Vec<i64> =
        existing.iter().filter(|backup| backup.base.is_some()).map(|backup| backup.revision - 97 * 24).collect();
    assert_eq!(increments, (1..=29).filter(|hour| *hour != 24).collect::<Vec<_>>());
}

#[test]
fn a_day_without_a_full_backup_keeps_its_last_increment_with_its_bases() {
    let config = r#"{"full_interval_minutes": 10080, "hourly": 0, "daily": 2, "weekly": 0, "monthly": 0}"#;
    // Day 4 is a Monday.
    assert_eq!(follow(config, 0..=4 * 24).len(), 97);
    assert_eq!(days_of_full_backups(&follow(config, 0..=5 * 24)), [4]);
}

#[test]
fn a_gap_or_a_clock_that_jumps_ahead_ages_nothing() {
    let config = r#"{"incremental_interval_minutes": 0, "hourly": 0, "daily": 3, "weekly": 0, "monthly": 0}"#;
    let existing = follow(config, (0..5 * 24).chain(900 * 24..901 * 24));
    assert_eq!(days_of_full_backups(&existing), [3, 4, 900]);
}

#[test]
fn the_newest_backup_stays_after_the_clock_was_set_back() {
    let config = r#"{"hourly": 1, "daily": 0, "weekly": 0, "monthly": 0}"#;
    let existing = [Backup { revision: 99, ..backup(1, None) }, backup(2, None), backup(3, None)];
    let plan = plan(config, 3, &existing, 1);
    assert_eq!((plan.action, plan.delete), (Action::Incremental(id(1)), vec![id(2)]));
}

#[test]
fn several_full_backups_in_a_recent_hour_stay_unless_increments_are_off() {
    let at = |minute: u64| Backup { taken_ms: START_MS + minute * 60_000, ..backup(minute, None) };
    let existing = [at(0), at(20), at(40), at(60), at(80)];
    assert_eq!(plan("{}", 1, &existing, 0).delete, [""; 0]);
    assert_eq!(plan(r#"{"hourly": 1}"#, 1, &existing, 0).delete, [id(40), id(20), id(0)]);
    assert_eq!(plan(r#"{"incremental_interval_minutes": 0}"#, 1, &existing, 0).delete, [id(60), id(20), id(0)]);
}

#[test]
fn an_increment_builds_on_the_newest_chain_and_needs_a_write() {
    // The end of the first chain is dated after the second full backup.
    let end = Backup { id: id(24) + "b", ..backup(24, Some(0)) };
    let existing = [backup(0, None), backup(24, None), end];
    assert_eq!(plan("{}", 24, &existing, 1).action, Action::None);
    assert_eq!(plan("{}", 25, &existing, 1).action, Action::Incremental(id(24)));
    assert_eq!(plan("{}", 25, &existing, 0).action, Action::None);
    assert_eq!(plan("{}", 48, &existing, 0).action, Action::Full);
}

#[test]
fn a_backup_without_its_base_displaces_no_other() {
    let config = r#"{"hourly": 2, "daily": 0, "weekly": 0, "monthly": 0}"#;
    let existing = [backup(1, Some(0)), backup(2, None), backup(3, None), backup(5, Some(4))];
    assert_eq!(plan(config, 5, &existing, 0).delete, [id(1)]);
    assert_eq!(plan(config, 5, &existing[..1], 0).action, Action::Full);
}

#[test]
fn mistakes_are_refused() {
    for config in [
        r#"{"full_interval_minutes": 0}"#,
        r#"{"hourly": 0, "daily": 0, "weekly": 0, "monthly": 0}"#,
        r#"{"full_interval_minutes": 43200, "incremental_interval_minutes": 1}"#,
        r#"{"dayly": 7}"#,
    ] {
        assert_eq!(testing::config_errors::<Retention>(config).len(), 1, "{config}");
    }
}
