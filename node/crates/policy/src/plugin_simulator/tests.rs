//! The models of the load and the store. `tests/suites/plugin/simulate.rs` runs plugins, and compares with a real
//! member.

use kuorum_proto::kuorum::v1::PrefixLimit;
use kuorum_state::policy::backup::BuiltinBackupSchedule;
use kuorum_state::policy::compaction::AutoCompactionMode;

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// Returns one write a second, each of 1,000 bytes in the store.
fn load() -> Load {
    Load {
        start_ms: 24 * HOUR_MS,
        writes_per_s: 1.0,
        value_bytes: 936,
        keys: 10,
        new_keys_per_day: 0,
        prefix: b"/a/".to_vec(),
        quota_bytes: 0,
        members: 1,
        auto_compaction: AutoCompactionMode::Off,
        backup_schedule: BuiltinBackupSchedule { full_interval_ms: 1, increment_interval_ms: 1, keep_ms: 1 },
        pattern: None,
        phases: Vec::new(),
    }
}

/// Advances in steps that fit neither seconds nor phases.
fn run_until(cluster: &mut Cluster<'_>, until_ms: u64) {
    while cluster.now_ms < until_ms {
        cluster.advance((cluster.now_ms + 7_300).min(cluster.conditions.until_ms).min(until_ms));
    }
}

#[test]
fn patterns_and_phases_shape_the_writes() {
    let idle = Phase {
        from_ms: HOUR_MS,
        for_ms: HOUR_MS,
        every_ms: Some(12 * HOUR_MS),
        writes_per_s: Some(0.0),
        ..Phase::default()
    };
    let load = Load { pattern: Some(Pattern::new(0, 24 * HOUR_MS, &[0.5, 2.0])), phases: vec![idle], ..load() };
    let mut cluster = Cluster::new(&load, 48 * HOUR_MS);
    let writes = [1, 2, 12, 24, 25].map(|hours| {
        run_until(&mut cluster, hours * HOUR_MS);
        cluster.store.revision().0 - 1
    });
    assert_eq!(writes, [1_800, 1_800, 19_800, 99_000, 100_800]);
}

#[test]
fn a_compaction_frees_replaced_versions_and_a_defragmentation_their_space() {
    let load = load();
    let mut cluster = Cluster::new(&load, HOUR_MS);
    run_until(&mut cluster, 73_000);
    cluster.store.watcher = Some(20);
    assert_eq!(cluster.compact(EventKind::Compaction, Revision(74), ""), 73_000);
    let store = &mut cluster.store;
    assert_eq!((store.in_use_bytes(), store.db_bytes(0), store.compacted_at_ms), (10_000, 83_000, 73_000));
    assert_eq!((store.defragment(0), store.db_bytes(0)), (73_000, 10_000));
    assert_eq!(cluster.report.events[1].what, EventKind::WatcherCancelled);
}

#[test]
fn the_quota_and_a_prefix_limit_refuse_writes() {
    let full = Load { quota_bytes: 110_000, ..load() };
    let mut cluster = Cluster::new(&full, HOUR_MS);
    run_until(&mut cluster, HOUR_MS);
    assert_eq!((cluster.store.revision().0, cluster.store.refused_writes), (101, 3_500));
    assert_eq!((AlarmLevel::from(cluster.store.alarm()), cluster.report.events.len()), (AlarmLevel::Nospace, 1));

    let growing = Load { new_keys_per_day: 2_400, ..load() };
    let mut cluster = Cluster::new(&growing, HOUR_MS);
    let limit =
        |prefix: &'static str, keys| PrefixLimit { prefix: prefix.into(), max_keys: Some(keys), max_bytes: None };
    cluster.store.decision.limits = vec![limit("/", 40), limit("/b/", 0)];
    run_until(&mut cluster, HOUR_MS);
    assert_eq!((cluster.store.keys(), cluster.store.refused_writes), (40, 70));
}
