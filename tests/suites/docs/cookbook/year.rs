//! Recipes and templates over up to 400 simulated days, with outages, manual backups and both changes of the clock.
//!
//! Times are minutes since Thursday, 2026-01-01T00:00:00Z. The calendar here is independent of the host's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kuorum_tests::plugin_command::plugin;
use serde_json::Value;

use super::recipe;
use crate::plugin::workbench::{Workbench, events};

const START_MS: u64 = 1_767_225_600_000;
const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;
const DAYS: u64 = 400;
/// The days that include both changes of the clock.
const CLOCK_DAYS: u64 = 300;
const BERLIN_SUMMER: Range<u64> = 87 * DAY + HOUR..297 * DAY + HOUR;
const MONTH_STARTS: [u64; 13] = [31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365, 396];
/// The phases repeat at this interval. A policy that ignores the calendar is simulated for one cycle.
const CYCLE_DAYS: u64 = 100;
const CYCLE: u64 = CYCLE_DAYS * DAY;
const CLUSTER_DOWN: Range<u64> = 50 * DAY + 6 * HOUR..53 * DAY + 6 * HOUR;
const TARGET_DOWN: Range<u64> = 70 * DAY + 6 * HOUR..72 * DAY + 6 * HOUR;
const WATCHER_STALLED: Range<u64> = 10 * DAY..11 * DAY;
const BURST: Range<u64> = 20 * DAY..20 * DAY + 6 * HOUR;
/// The time between two writes, rounded up. The age of the history is no more exact.
const WRITE_INTERVAL: u64 = 2;
/// The longest time until a missed backup is made up.
const CATCH_UP: u64 = 15;

fn manual_backups() -> impl Iterator<Item = u64> {
    (0..7).map(|number| 30 * DAY + 12 * HOUR + 5 + 5 * number)
}

fn in_each_cycle(at: u64, days: u64) -> impl Iterator<Item = u64> {
    (0..days * DAY / CYCLE).map(move |cycle| cycle * CYCLE + at)
}

fn is_down(at: u64) -> bool {
    [CLUSTER_DOWN, TARGET_DOWN].iter().any(|outage| outage.contains(&(at % CYCLE)))
}

fn simulate(bench: &Workbench, file: &str, days: u64, words: &[&str]) -> Value {
    let phase = |Range { start, end }, setting: &str| {
        format!("[[phase]]\nfrom = '{start}m'\nfor = '{}m'\nevery = '{CYCLE}m'\n{setting}\n", end - start)
    };
    let mut load = "writes_per_second = 0.01\nvalue_size = 100\nnew_keys_per_day = 0\n".to_owned();
    load += &phase(CLUSTER_DOWN, "cluster_down = true");
    load += &phase(TARGET_DOWN, "target_down = true");
    load += &phase(WATCHER_STALLED, "watcher_stalled = true");
    load += &phase(BURST, "writes_per_second = 100");
    load.extend(manual_backups().map(|at| phase(at..at + 1, "manual_backup = 'full'")));
    bench.simulate(file, &load, &[&[format!("--for={days}d").as_str()], words].concat()).json()
}

fn of_recipe(bench: &Workbench, name: &str, days: u64) -> Value {
    simulate(bench, &bench.save("recipe.js", recipe(name)), days, &[])
}

fn of_template(bench: &Workbench, kind: &str, days: u64, words: &[&str]) -> Value {
    plugin(&["new", "policy", "--lang=js", "--kind", kind, "--path", &bench.path(kind), "--output=json"]).json();
    simulate(bench, &format!("{}/policy.js", bench.path(kind)), days, words)
}

fn minute(time_ms: &Value) -> u64 {
    time_ms.as_u64().map_or(u64::MAX, |ms| (ms - START_MS) / 60_000)
}

fn times(report: &Value, what: &str) -> Vec<u64> {
    events(report, what).map(|event| minute(&event["at_ms"])).collect()
}

fn in_berlin(at: u64) -> u64 {
    at + if BERLIN_SUMMER.contains(&at) { 2 * HOUR } else { HOUR }
}

/// Asserts that the history is never shorter than `kept`, and mostly not much longer.
#[track_caller]
fn keeps_history(report: &Value, kept: u64) {
    let samples = report["series"].as_array().unwrap().iter().filter(|sample| minute(&sample["at_ms"]) > kept + DAY);
    let mut ages = Vec::from_iter(samples.map(|sample| sample["history_ms_min"].as_u64().unwrap() / 60_000));
    ages.sort_unstable();
    let least = ages[0];
    let median = ages[ages.len() / 2];
    assert!(
        least + WRITE_INTERVAL >= kept && median < kept + kept / 10 + HOUR,
        "{least} and {median} minutes, for {kept}"
    );
}

#[test]
#[ignore = "slow"]
fn compaction_keeps_its_promises() {
    let bench = Workbench::new();
    keeps_history(&of_recipe(&bench, "keep-week", CYCLE_DAYS), 7 * DAY);

    let report = of_recipe(&bench, "off-hours", CLOCK_DAYS);
    keeps_history(&report, DAY);
    let local = times(&report, "compaction").into_iter().map(in_berlin);
    let on_weekdays = BTreeSet::from_iter(local.filter(|at| (at / DAY + 3) % 7 < 5).map(|at| at % DAY / HOUR));
    assert_eq!(on_weekdays, (0..8).chain(18..24).collect());

    let report = of_recipe(&bench, "spare-watchers", CYCLE_DAYS);
    keeps_history(&report, HOUR);
    assert_eq!(["watcher-cancelled", "notice", "notice-ended"].map(|what| times(&report, what).len()), [0, 1, 1]);

    let report = of_recipe(&bench, "defragment", 2 * CYCLE_DAYS);
    keeps_history(&report, DAY);
    let days = BTreeSet::from_iter(times(&report, "defragmentation").iter().map(|at| at / DAY));
    assert!(
        in_each_cycle(BURST.end, 2 * CYCLE_DAYS).all(|end| days.contains(&(end / DAY + 1))) && days.len() < 9,
        "{days:?}"
    );

    let report = of_template(&bench, "compaction", CYCLE_DAYS, &["--writes-per-second=100"]);
    let kept = |sample: &Value| sample["revision"].as_i64().unwrap() - sample["compact_revision"].as_i64().unwrap();
    assert!(report["series"].as_array().unwrap().iter().skip(1).map(kept).all(|kept| (10_000..20_000).contains(&kept)));
}

#[test]
#[ignore = "slow"]
fn the_daily_compaction_is_not_repeated_after_an_outage() {
    let bench = Workbench::new();
    let load = "writes_per_second = 1\n[[phase]]\nfrom = '5h'\nfor = '1h'\ncluster_down = true";
    let report = bench.simulate(&bench.save("recipe.js", recipe("once-a-day")), load, &["--for=3d"]).json();
    let hours = times(&report, "compaction").into_iter().map(|at| at / HOUR);
    assert_eq!(Vec::from_iter(hours), [0, 24, 48]);
}

#[test]
#[ignore = "slow"]
fn the_forecast_tells_growth_from_the_sawtooth_of_compaction() {
    let bench = Workbench::new();
    let file = bench.save("recipe.js", recipe("forecast"));
    // Each hour, the use rises from a third of the quota to over two thirds.
    let sawtooth = "writes_per_second = 100\nvalue_size = 1000\nauto_compaction_retention = '1h'\nquota = '1GiB'";
    let steady = bench.simulate(&file, &format!("{sawtooth}\nnew_keys_per_day = 0"), &["--for=1d"]).json();
    assert_eq!(times(&steady, "auto-compaction").len(), 23);
    assert_eq!(times(&steady, "notice").len(), 0);

    // These keys would fill the quota after about 29 hours.
    let growing = bench.simulate(&file, &format!("{sawtooth}\nnew_keys_per_day = 250000"), &["--for=1d"]).json();
    assert_eq!(times(&growing, "notice"), [7 * HOUR]);
    assert_eq!(times(&growing, "notice-ended").len(), 0);
}

#[test]
#[ignore = "slow"]
fn a_clock_that_is_ahead_for_hours_costs_no_history() {
    let bench = Workbench::new();
    let load = "writes_per_second = 0.01\n[[phase]]\nfrom = '10d'\nfor = '3h'\nclock_ahead = '8d'";
    let report = bench.simulate(&bench.save("recipe.js", recipe("keep-week")), load, &["--for=14d"]).json();
    keeps_history(&report, 7 * DAY);
    assert!(events(&report, "held-back").any(|event| event["text"].as_str().unwrap().contains("clock has jumped")));
}

/// Asserts one full backup at 02:00 of each day, one at the start, one after each outage, the manual ones, and no other.
#[track_caller]
fn backs_up_at_two(report: &Value, days: u64, local: fn(u64) -> u64) {
    let repeated = |at| in_each_cycle(at, days);
    let slots = (0..days).filter_map(|day| (day * DAY..day * DAY + DAY).find(|at| local(*at) % DAY >= 2 * HOUR));
    let exact = slots.filter(|at| !is_down(*at)).chain([0]).chain(manual_backups().flat_map(repeated));
    let made_up = [CLUSTER_DOWN.end, TARGET_DOWN.end].into_iter().flat_map(repeated);
    let mut expected = Vec::from_iter(exact.map(|at| at..=at).chain(made_up.map(|at| at..=at + CATCH_UP)));
    expected.sort_by_key(|times| *times.start());
    let taken = times(report, "full-backup");
    assert_eq!(expected.iter().zip(&taken).find(|(times, at)| !times.contains(at)), None);
    assert_eq!(taken.len(), expected.len());
}

/// The times from the taking to the deletion of the full backups, or of the increments.
fn lives(report: &Value, is_full: bool) -> Vec<Range<u64>> {
    let backups = report["backups"].as_array().unwrap().iter().filter(|backup| backup["base"].is_null() == is_full);
    backups.map(|backup| minute(&backup["taken_ms"])..minute(&backup["deleted_ms"])).collect()
}

/// Asserts each evening that exactly the full backups of these rules exist.
#[track_caller]
fn keeps_backups(report: &Value, days: u64, [daily, weekly, monthly]: [usize; 3]) {
    assert_eq!(events(report, "held-back").find(|event| event["text"].to_string().contains("mass deletion")), None);
    let lives = lives(report, true);
    for now in (0..days).map(|day| day * DAY + 20 * HOUR) {
        let taken = lives.iter().map(|life| life.start).filter(|at| *at <= now);
        let newest = |count, period: fn(u64) -> u64| {
            BTreeMap::from_iter(taken.clone().map(|at| (period(at / DAY), at))).into_values().rev().take(count)
        };
        let first_day = newest(daily, |day| day).min().unwrap() / DAY;
        let mut expected = BTreeSet::from_iter(taken.clone().filter(|at| at / DAY >= first_day));
        expected.extend(newest(weekly, |day| (day + 3) / 7));
        expected.extend(newest(monthly, |day| MONTH_STARTS.partition_point(|start| *start <= day) as u64));
        let kept = BTreeSet::from_iter(lives.iter().filter(|life| life.contains(&now)).map(|life| life.start));
        assert_eq!(kept, expected, "on day {}", now / DAY);
    }
}

#[test]
#[ignore = "slow"]
fn schedules_keep_their_promises() {
    let bench = Workbench::new();
    let report = of_template(&bench, "backup-schedule", CYCLE_DAYS, &[]);
    backs_up_at_two(&report, CYCLE_DAYS, |at| at);
    keeps_backups(&report, CYCLE_DAYS, [7, 0, 0]);

    let report = of_recipe(&bench, "nightly", DAYS);
    backs_up_at_two(&report, DAYS, in_berlin);
    keeps_backups(&report, DAYS, [7, 4, 12]);

    let config = r#"--config-json={"full_schedule": "daily at 02:00 in Europe/Berlin"}"#;
    backs_up_at_two(&simulate(&bench, "builtin:backup-retention", CLOCK_DAYS, &[config]), CLOCK_DAYS, in_berlin);

    let report = of_recipe(&bench, "hourly", CLOCK_DAYS);
    backs_up_at_two(&report, CLOCK_DAYS, in_berlin);
    let all = [lives(&report, true), lives(&report, false)].concat();
    let hours = BTreeSet::from_iter(all.iter().map(|life| life.start / HOUR));
    assert_eq!((0..CLOCK_DAYS * 24).find(|hour| !is_down(hour * HOUR) && !hours.contains(hour)), None);
    keeps_backups(&report, CLOCK_DAYS, [4, 0, 0]);
    let backups = report["backups"].as_array().unwrap();
    let deleted = BTreeMap::from_iter(backups.iter().map(|backup| (backup["id"].as_str(), &backup["deleted_ms"])));
    assert_eq!(
        backups
            .iter()
            .find(|backup| deleted.get(&backup["base"].as_str()).is_some_and(|at| **at != backup["deleted_ms"])),
        None
    );
    let notices = times(&report, "notice");
    assert_eq!(notices.iter().filter(|at| TARGET_DOWN.contains(&(*at % CYCLE))).count(), 3, "{notices:?}");
    assert!(notices.len() <= 7 && times(&report, "notice-ended").len() == notices.len(), "{notices:?}");
}

#[test]
#[ignore = "slow"]
fn scripts_without_the_helpers_get_what_they_ask_for() {
    let bench = Workbench::new();
    let run = |kind: &str, code: &str, load: &str| {
        let file =
            bench.save("own.js", format!("/* kuorum\nname = 'own'\nkind = '{kind}'\n*/\nexport function {code}"));
        bench.simulate(&file, load, &["--for=4d"])
    };
    let at_two = "planBackup() { return { action: new Date().toISOString().includes('T02:00') ? 'full' : 'none' }; }";
    let report = run("backup-schedule", at_two, "").json();
    assert_eq!(times(&report, "full-backup"), [0, 1, 2, 3].map(|day| day * DAY + 2 * HOUR));
    assert_eq!(times(&report, "incremental-backup").len(), 3, "the default load leaves room for increments");
    let outage = "[[phase]]\nfrom = '25h'\nfor = '2h'\ntarget_down = true";
    let hours = times(&run("backup-schedule", at_two, outage).json(), "full-backup").into_iter().map(|at| at / HOUR);
    assert_eq!(Vec::from_iter(hours), [2, 27, 50, 74]);

    let on_newest = "planBackup({ ctx, existing }) {
        const [newest, full] = [existing.at(-1), existing.findLast((backup) => !backup.base)];
        if (!full || ctx.nowMs - full.takenMs > 86_400_000n) return { action: 'full' };
        return ctx.nowMs - newest.takenMs > 3_600_000n ? { action: 'incremental', base: newest.id } : { action: 'none' };
    }";
    assert_eq!(times(&run("backup-schedule", on_newest, "").json(), "full-backup").len(), 4);

    let throws = "planCompaction({ ctx }) { return { compactTo: ctx.revision - 1 }; }";
    for (quota, hours) in [("0", 72..74), ("'2GiB'", 20..24)] {
        let printed = run("compaction", throws, &format!("auto_compaction_retention = '1h'\nquota = {quota}"));
        let first = times(&serde_json::from_str(&printed.out).unwrap(), "auto-compaction")[0] / HOUR;
        assert!(printed.code == 1 && hours.contains(&first), "after {first} hours: {}", printed.err);
    }
}
