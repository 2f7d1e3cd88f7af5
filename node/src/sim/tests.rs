//! Runs the simulation, and verifies that it detects injected bugs.

use std::ops::Range;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_base::seed;
use kuorum_state::cluster::Level;

use super::world::recovery::Tally;
use super::*;

/// Seeds that every change of the node has to pass. Unoptimized, each takes half a second. `make sim-test` runs many more.
const SEEDS: u64 = 50;
/// Further seeds, which run with the shipped limits.
const SHIPPED_SEEDS: u64 = 10;

/// The number of changes to the enforced policy.
const ACTIVATIONS: u64 = 1_000;

/// Each failpoint, and the number of seeds within which it must be detected.
const FAILPOINTS: [(Failpoint, u64); 15] = [
    (Failpoint::VoteWithoutFsync, 200),
    (Failpoint::ReusedReadContext, 600),
    (Failpoint::AppliedIndexOutsideBatch, 50),
    (Failpoint::LostTombstone, 50),
    (Failpoint::ProgressBeforeEvent, 20),
    (Failpoint::EarlyLeaseExpiry, 20),
    (Failpoint::GoneBeforeItsKeys, 600),
    (Failpoint::DoubleApply, 20),
    (Failpoint::AckBeforeCommit, 20),
    (Failpoint::PolicyEpochUnchecked, 200),
    (Failpoint::ReadSetUnchecked, 50),
    (Failpoint::ForgottenLimits, 200),
    (Failpoint::SplitConfChange, 20),
    (Failpoint::LonelyElection, 20),
    (Failpoint::UnconfirmedLevel, 300),
];

/// The recovery seeds that every change has to pass, and the most that may be needed to reach all of [`REACHED`].
const RECOVERY_SEEDS: u64 = 50;
const REACH_SEEDS: usize = 1_000;

/// Each failpoint of recovery, and words of the violation that it must cause within so many seeds.
const RECOVERY_FAILPOINTS: [(Failpoint, &str); 4] = [
    (Failpoint::UnprovedDeletion, "the last copy of the acknowledged write"),
    (Failpoint::FoundingBesideBackups, "founds an empty cluster beside its backups"),
    (Failpoint::LowerRevisionEscapes, "no member reports it"),
    (Failpoint::ReplacementOverLearnerLimit, "can't be added again"),
];
const RECOVERY_FAILPOINT_SEEDS: usize = 500;

/// The faults, plans and outcomes without which a check of recovery would be vacuous.
const REACHED: [&str; 66] = [
    "a fault destroys the last copy of a write",
    "a fault hits a lone member",
    "a fault hits a majority",
    "a fault hits a minority",
    "a fault hits all",
    "a learner promotes itself",
    "advice: bring back, or else force",
    "advice: force",
    "alarm: a member differs",
    "blocker: a dropped quorum serves",
    "blocker: a quorum serves",
    "blocker: already bootstrapped",
    "blocker: corrupt",
    "blocker: forced out",
    "blocker: fork",
    "blocker: founders",
    "blocker: no leader",
    "blocker: no room",
    "blocker: other history",
    "blocker: own backups",
    "blocker: unreadable",
    "comparison: the members agree",
    "disposal: delete",
    "disposal: keep",
    "disposal: keep, the cluster lacks writes",
    "entry: give up",
    "entry: refuse",
    "entry: repeat",
    "exit: a stop of a cluster that is down",
    "exit: a stop that the quorum can spare",
    "exit: for a rebuild",
    "exit: refused by a peer",
    "exit: the leader contradicts the log",
    "fault: corrupt at run time",
    "fault: corrupt at the start",
    "fault: crash after a step",
    "fault: damaged value",
    "fault: down, and one is forced",
    "fault: mounted again",
    "fault: not mounted",
    "fault: read errors",
    "fault: rolled back",
    "fault: told to stop",
    "fault: volume lost",
    "healed: an intact quorum, unaided",
    "healed: without an intact quorum",
    "operator: enlarge the disk",
    "operator: rebuild",
    "operator: restore the backup",
    "operator: salvage and restore",
    "plan: agree",
    "plan: finish the rebuild",
    "plan: force",
    "plan: found",
    "plan: found anew",
    "plan: join a restored cluster",
    "plan: refuse",
    "plan: restore",
    "plan: serve",
    "plan: set the data aside",
    "repair: a peer gives the value",
    "replacement: add",
    "replacement: remove",
    "stay: it is needed",
    "stay: the turn is taken",
    "the ordinary invariants are suspended",
];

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

/// Policies are activated and rolled back while leaders die, links fail and disks lose power.
#[test]
#[ignore = "slow"]
fn a_thousand_activations_keep_every_rule() {
    let (first, mut activations, mut seeds) = (seed::one(0), 0, 0);
    while activations < ACTIVATIONS {
        let (Outcome { violation, .. }, epochs) = run_policies(first + seeds);
        assert_eq!(violation, None, "seed {} of policies", first + seeds);
        activations += epochs;
        seeds += 1;
        assert!(seeds < ACTIVATIONS, "{activations} activations in {seeds} seeds: the operator gets nothing done");
    }
    println!("{activations} changes of what is enforced in {seeds} seeds");
}

/// Guards against an operator who never gets through, which would leave the rules of levels untested.
#[test]
fn some_runs_with_mixed_builds_are_finalized_and_some_are_not() {
    let level = |run: u64| {
        let mut world = World::new(run * plan::MIXED_EVERY, false);
        assert_eq!(run_world(&mut world).violation, None, "run {run}");
        world.level()
    };
    for wanted in [Level(0), Level::MAX] {
        assert!((0..30).any(|run| level(run) == wanted), "no run ends at level {wanted}");
    }
}

/// Runs recovery seeds, and adds up what has happened in them.
fn check_recovery(seeds: Range<u64>) -> Tally {
    let (mut tally, mut violations) = (Tally::new(), Vec::new());
    for seed in seeds {
        let mut world = World::new(seed, false);
        violations.extend(run_world(&mut world).violation.map(|violation| format!("seed {seed}: {violation}")));
        world.recovery.tally.iter().for_each(|(what, count)| *tally.entry(*what).or_default() += count);
    }
    assert!(violations.is_empty(), "replay them with `sim --seed`:\n{}", violations.join("\n"));
    tally
}

#[test]
fn the_recovery_seeds_pass() {
    println!("{:#?}", check_recovery(seed::among(plan::RECOVERY_SEEDS, RECOVERY_SEEDS)));
}

#[test]
#[ignore = "slow"]
fn recovery_runs_reach_every_fault_plan_and_outcome() {
    let (mut missed, mut seeds) = (REACHED.to_vec(), plan::RECOVERY_SEEDS.take(REACH_SEEDS));
    while let Some(seed) = seeds.next().filter(|_| !missed.is_empty()) {
        let tally = check_recovery(seed..seed + 1);
        missed.retain(|what| !tally.contains_key(what));
    }
    assert!(missed.is_empty(), "{REACH_SEEDS} seeds never reach {missed:?}");
}

#[test]
#[ignore = "slow"]
fn each_recovery_failpoint_is_detected() {
    for (fault, words) in RECOVERY_FAILPOINTS {
        failpoint::set(Some(fault));
        let mut seeds = plan::RECOVERY_SEEDS.take(RECOVERY_FAILPOINT_SEEDS);
        let found = seeds.find_map(|seed| run(seed, false).violation.map(|violation| (seed, violation)));
        failpoint::set(None);
        println!("{fault:?}: {found:?}");
        assert!(found.as_ref().is_some_and(|(_, violation)| violation.contains(words)), "{fault:?}: {found:?}");
    }
}

#[test]
fn a_seed_replays_to_the_byte() {
    for seed in [8, 9, plan::RECOVERY_SEEDS.start + 1] {
        let (first, second) = (run(seed, true).trace, run(seed, true).trace);
        assert!(first.lines().count() > 500, "{} lines", first.lines().count());
        assert!(first == second, "seed {seed} runs in two ways");
    }
}

#[test]
#[ignore = "slow"]
fn each_failpoint_is_detected() {
    for (fault, seeds) in FAILPOINTS {
        failpoint::set(Some(fault));
        // A range, not a fixed seed: any change to the server changes which seeds find the bug.
        let found = (0..seeds).find_map(|seed| run(seed, false).violation.map(|violation| (seed, violation)));
        failpoint::set(None);
        println!("{fault:?}: {found:?}");
        assert!(found.is_some(), "{fault:?} is not found in {seeds} seeds");
    }
}
