//! Runs a few seeds of each kind. The long searches are in `self_check`.

use kuorum_base::seed;
use kuorum_state::cluster::Level;

use super::*;

/// Seeds that every change of the node has to pass. Unoptimized, each takes half a second. `make sim-test` runs many
/// more.
const SEEDS: u64 = 10;
/// Further seeds, with the shipped limits, with faults of volumes, and with backups.
const SHIPPED_SEEDS: u64 = 4;
const RECOVERY_SEEDS: u64 = 10;
const BACKUP_SEEDS: u64 = 10;
/// These have no real Raft, and take milliseconds.
const SITE_SEEDS: u64 = 50;

fn check(seed: u64) {
    let Outcome { violation, .. } = run(seed, false);
    assert_eq!(violation, None, "replay it with `sim --seed {seed}`");
}

#[test]
fn the_even_seeds_pass() {
    seed::range(0..SEEDS).filter(|seed| seed.is_multiple_of(2)).for_each(check);
}

#[test]
fn the_odd_seeds_pass() {
    seed::range(0..SEEDS).filter(|seed| !seed.is_multiple_of(2)).for_each(check);
}

#[test]
fn with_the_shipped_limits_the_seeds_pass() {
    seed::among(plan::SHIPPED_LIMITS_SEEDS, SHIPPED_SEEDS).for_each(check);
}

/// Guards against an operator who never gets through, which would leave the rules of levels untested.
#[test]
#[ignore = "slow"]
fn some_runs_with_mixed_builds_are_finalized_and_some_are_not() {
    let level = |run: u64| {
        let mut world = World::new(run * plan::MIXED_EVERY, false);
        assert_eq!(run_world(&mut world).violation, None, "run {run}");
        world.level()
    };
    let mut unseen = vec![Level(0), Level::MAX];
    let are_all_seen = (0..30).map(level).any(|reached| {
        unseen.retain(|wanted| *wanted != reached);
        unseen.is_empty()
    });
    assert!(are_all_seen, "no run ends at the levels {unseen:?}");
}

/// Without the offers such a run would not converge.
#[test]
fn some_runs_converge_with_a_member_that_nobody_can_dial() {
    let ends_closed = |run: u64| {
        let mut world = World::new(run * plan::CLOSED_PORTS_EVERY - 1, false);
        assert_eq!(run_world(&mut world).violation, None, "run {run}");
        world.ids().len() > 1 && world.ids().into_iter().any(|id| world.network.firewall.is_closed(id))
    };
    assert!((1..30).any(ends_closed));
}

#[test]
fn the_recovery_seeds_pass() {
    seed::among(plan::RECOVERY_SEEDS, RECOVERY_SEEDS).for_each(check);
}

#[test]
fn the_seeds_of_repeated_recoveries_pass() {
    seed::among(sites::SEEDS, SITE_SEEDS).for_each(check);
}

#[test]
fn the_backup_seeds_pass() {
    seed::among(backups::SEEDS, BACKUP_SEEDS).for_each(check);
}

#[test]
#[ignore = "slow"]
fn a_seed_replays_to_the_byte() {
    for seed in [8, 9, plan::RECOVERY_SEEDS.start + 1, backups::SEEDS.start] {
        let first = run(seed, true).trace;
        let second = run(seed, true).trace;
        assert!(first.lines().count() > 100, "{} lines", first.lines().count());
        assert!(first == second, "seed {seed} runs in two ways");
    }
}
