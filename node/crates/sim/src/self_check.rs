//! Verifies that the simulation detects injected bugs, and reaches the situations that its checks are about.
//!
//! These searches take a thousand seeds, so `make sim-test` runs them in the optimized binary. A panic ends that
//! binary, so each search gets a process of its own.

use std::ops::Range;

use kuorum_base::failpoint::{self, Failpoint};

use super::checker::Violation;
use super::plan::RECOVERY_SEEDS;
use super::{World, backups, run, run_world, sites};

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

/// The recovery seeds that may be needed to reach all of [`REACHED`].
const REACH_SEEDS: usize = 1_000;

/// Each failpoint of recovery, and words of the violation that it must cause within so many seeds.
const RECOVERY_FAILPOINTS: [(Failpoint, &str); 7] = [
    (Failpoint::UnprovedDeletion, "the last copy of the acknowledged write"),
    (Failpoint::BootstrapBesideBackups, "bootstraps an empty cluster beside its backups"),
    (Failpoint::LowerRevisionEscapes, "no member reports it"),
    (Failpoint::ReplacementOverLearnerLimit, "can't be added again"),
    (Failpoint::RemovedMemberReturns, "returns by itself"),
    (Failpoint::DroppedMemberVotes, "was dropped without a quorum, and votes"),
    (Failpoint::SecondClusterServes, "serves as a second cluster"),
];
const RECOVERY_FAILPOINT_SEEDS: u64 = 500;

/// The faults, plans and outcomes without which a check of recovery would be vacuous.
const REACHED: [&str; 76] = [
    "a fault destroys the last copy of a write",
    "a fault hits a lone member",
    "a fault hits a majority",
    "a fault hits a minority",
    "a fault hits all",
    "a learner promotes itself",
    "advice: bring back, or else force",
    "advice: force",
    "alarm: a member differs",
    "wait reason: a dropped quorum serves",
    "wait reason: a quorum serves",
    "wait reason: already bootstrapped",
    "wait reason: corrupt",
    "wait reason: dropped",
    "wait reason: forced out",
    "wait reason: fork",
    "wait reason: initial members",
    "wait reason: no leader",
    "wait reason: no disk space",
    "wait reason: other history",
    "wait reason: own backups",
    "wait reason: second cluster",
    "wait reason: unreadable",
    "comparison: the members agree",
    "disposal: delete",
    "disposal: keep",
    "disposal: keep, the cluster lacks writes",
    "dropped: a majority serves on",
    "dropped: it leaves Raft",
    "entry: give up",
    "entry: refuse",
    "entry: repeat",
    "exit: a second cluster",
    "exit: a stop of a cluster that is down",
    "exit: a stop that the quorum can spare",
    "exit: for a rebuild",
    "exit: refused by a peer",
    "exit: the leader contradicts the log",
    "fault: corrupt at run time",
    "fault: corrupt at the start",
    "fault: crash after a step",
    "fault: corrupt value",
    "fault: down, and one is forced",
    "fault: mounted again",
    "fault: no longer desired",
    "fault: not mounted",
    "fault: read errors",
    "fault: removed while it is down",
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
    "plan: leave",
    "plan: refuse",
    "plan: restore",
    "plan: serve",
    "plan: set the data aside",
    "repair: a peer gives the value",
    "replacement: add",
    "replacement: remove",
    "stay: it is needed",
    "stay: the turn is taken",
    "step: add a member",
    "surplus: remove",
    "the ordinary invariants are suspended",
];

/// The same for backups. Each is a fault that a release has had.
const BACKUP_FAILPOINTS: [(Failpoint, &str); 7] = [
    (Failpoint::InferenceAdvisesRestore, "loses the writes after"),
    (Failpoint::FirstBackupWaits, "without a fault, the backups are"),
    (Failpoint::LaggingMemberBeginsBranch, "warns of a second cluster"),
    (Failpoint::NewKeyContinuesChain, "key does not restore"),
    (Failpoint::RehearsalSucceeds, "in place of production"),
    (Failpoint::RemovalWithoutReadBack, "which the retention promises"),
    (Failpoint::RestoreByOneChain, "a restore stops short"),
];
const BACKUP_FAILPOINT_SEEDS: u64 = 500;

const REACHED_BY_BACKUPS: [&str; 28] = [
    "operator: all disks are replaced in turn",
    "status advises a restore that brings writes back",
    "fault: a verification is killed",
    "fault: a verified backup is corrupted",
    "status is right after a day",
    "a call fails",
    "a former target refuses a restore",
    "a removal costs nothing",
    "a removal ends expired points in time",
    "a restore asks for the cluster",
    "a restore passes over a backup",
    "a restore takes production unasked",
    "an answer is lost",
    "an operator follows a refusal's advice",
    "backup now is checked",
    "fault: a clock jumps",
    "fault: a member is cut off",
    "fault: a member is down",
    "fault: a member is rebuilt",
    "fault: an object is corrupt",
    "fault: the target is down",
    "operator: a copy",
    "operator: a forced recovery",
    "operator: a rehearsal",
    "operator: a restore",
    "operator: another key",
    "operator: another target",
    "status is checked",
];

/// The same for repeated recoveries.
const SITE_FAILPOINTS: [(Failpoint, &str); 6] = [
    (Failpoint::LoneVoterServes, "is excluded, and acknowledges writes"),
    (Failpoint::RefusalForgotten, "leaves a healthy quorum"),
    (Failpoint::ForceRepeated, "has dropped members unasked"),
    (Failpoint::ConstantBump, "a watcher misses events"),
    (Failpoint::FormerVoterReturns, "returns unasked"),
    (Failpoint::ForceDecidedAgain, "begins at a lower revision after a crash"),
];
const SITE_FAILPOINT_SEEDS: u64 = 500;

#[derive(Clone)]
pub struct SelfCheck(Search);

#[derive(Clone)]
enum Search {
    /// A violation in these seeds must have these words. Any change to the server changes which seed that is.
    Bug {
        failpoint: Failpoint,
        seeds: Range<u64>,
        words: &'static str,
    },
    Activations,
    Reach,
    BackupReach,
}

impl SelfCheck {
    pub fn all() -> Vec<Self> {
        let first = RECOVERY_SEEDS.start;
        let plain = FAILPOINTS.map(|(failpoint, count)| Search::Bug { failpoint, seeds: 0..count, words: "" });
        let of_recovery = RECOVERY_FAILPOINTS.map(|(failpoint, words)| Search::Bug {
            failpoint,
            seeds: first..first + RECOVERY_FAILPOINT_SEEDS,
            words,
        });
        let seeds = backups::SEEDS.start..backups::SEEDS.start + BACKUP_FAILPOINT_SEEDS;
        let of_backups =
            BACKUP_FAILPOINTS.map(|(failpoint, words)| Search::Bug { failpoint, seeds: seeds.clone(), words });
        let seeds = sites::SEEDS.start..sites::SEEDS.start + SITE_FAILPOINT_SEEDS;
        let of_sites = SITE_FAILPOINTS.map(|(failpoint, words)| Search::Bug { failpoint, seeds: seeds.clone(), words });
        let searches = [Search::Reach, Search::Activations, Search::BackupReach].into_iter();
        searches.chain(of_recovery).chain(plain).chain(of_backups).chain(of_sites).map(Self).collect()
    }

    pub fn name(&self) -> String {
        match &self.0 {
            Search::Bug { failpoint, .. } => format!("{failpoint:?}"),
            Search::Activations => "Activations".to_owned(),
            Search::Reach => "Reach".to_owned(),
            Search::BackupReach => "BackupReach".to_owned(),
        }
    }

    /// Whether it searches for this violation, which may be the message of a panic.
    pub fn expects(&self, violation: &str) -> bool {
        matches!(&self.0, Search::Bug { words, .. } if violation.contains(words))
    }

    /// Returns what it has found.
    ///
    /// # Errors
    /// What it has missed, or an unexpected violation.
    pub fn run(&self) -> Result<String, String> {
        match &self.0 {
            Search::Bug { failpoint, seeds, words } => find_bug(*failpoint, seeds.clone(), words),
            Search::Activations => activate_policies(),
            Search::Reach => reach_all(),
            Search::BackupReach => reach_all_of_backups(),
        }
    }
}

/// The bug may break other rules first. Such a seed must keep them without it.
fn find_bug(bug: Failpoint, seeds: Range<u64>, words: &str) -> Result<String, String> {
    for seed in seeds.clone() {
        failpoint::set(Some(bug));
        let violation = run(seed, false).violation;
        failpoint::set(None);
        let Some(violation) = violation.map(|violation| format!("seed {seed}: {violation}")) else { continue };
        if violation.contains(words) {
            return Ok(violation);
        }
        if let Some(violation) = run(seed, false).violation {
            return Err(format!("seed {seed}, without the bug: {violation}"));
        }
    }
    Err(format!("the seeds {seeds:?} do not find it"))
}

/// Policies are activated and rolled back while leaders die, links fail and disks lose power. `KUORUM_SEED` is the
/// first seed.
fn activate_policies() -> Result<String, String> {
    let text = std::env::var("KUORUM_SEED").unwrap_or_else(|_| "0".to_owned());
    let first: u64 = text.parse().map_err(|_| format!("KUORUM_SEED={text} is not a u64"))?;
    let mut activations = 0;
    for seed in first..first.saturating_add(ACTIVATIONS) {
        let mut world = World::new(seed, false);
        world.focus_on_policies();
        keep_rules(seed, &mut world)?;
        activations += world.policy_epoch();
        if activations >= ACTIVATIONS {
            return Ok(format!("{activations} in the seeds {first}..={seed}"));
        }
    }
    Err(format!("{activations} in {ACTIVATIONS} seeds from {first}: the operator gets nothing done"))
}

fn reach_all() -> Result<String, String> {
    let mut missed = REACHED.to_vec();
    for seed in RECOVERY_SEEDS.take(REACH_SEEDS) {
        let mut world = World::new(seed, false);
        keep_rules(seed, &mut world)?;
        missed.retain(|what| !world.recovery.tally.contains_key(what));
        if missed.is_empty() {
            return Ok(format!("every fault, plan and outcome by seed {seed}"));
        }
    }
    Err(format!("{REACH_SEEDS} seeds never reach {missed:?}"))
}

fn reach_all_of_backups() -> Result<String, String> {
    let mut missed = REACHED_BY_BACKUPS.to_vec();
    for seed in backups::SEEDS.take(REACH_SEEDS) {
        let run = backups::run(seed, false);
        run.violation.map_or(Ok(()), |violation| Err(format!("seed {seed}: {violation}")))?;
        missed.retain(|what| !run.tally.contains_key(what));
        if missed.is_empty() {
            return Ok(format!("every fault and outcome by seed {seed}"));
        }
    }
    Err(format!("{REACH_SEEDS} seeds never reach {missed:?}"))
}

fn keep_rules(seed: u64, world: &mut World) -> Result<(), Violation> {
    run_world(world).violation.map_or(Ok(()), |violation| Err(format!("seed {seed}: {violation}")))
}
