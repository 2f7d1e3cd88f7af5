//! The parameters that a seed draws before the run begins: cluster size, load and fault rates.

use kuorum_state::watch::WatchLimits;
use kuorum_store::mvcc::MvccLimits;

use crate::random::Random;

/// The Raft tick interval.
pub(super) const TICK_MS: u64 = 100;
pub(super) const ELECTION_TICKS: u64 = 10;
/// How long a healed cluster may take until all members agree and serve.
pub(super) const CALM_MS: u64 = 25_000;
/// The shortest time for which the healed cluster is observed.
pub(super) const CALM_MIN_MS: u64 = 3_000;
/// How long clients and faults are active.
const STORM_MS: u64 = 20_000;
const RECOVERY_STORM_MS: u64 = 14_000;

/// The operator's pauses, and how many steps in a thousand concern the plugin: in normal runs, and in runs that focus
/// on policies.
const OPERATOR: ((u64, u64), u64) = ((100_000, 2_000_000), 500);
const OPERATOR_OF_POLICIES: ((u64, u64), u64) = ((10_000, 200_000), 950);

/// Every seed that is a multiple of this mixes builds.
pub(super) const MIXED_EVERY: u64 = 3;

/// In every seed that is one below a multiple of this, nobody can dial some members.
pub(super) const CLOSED_PORTS_EVERY: u64 = 5;

/// The seeds in which volumes fail, and the members recover.
pub(super) const RECOVERY_SEEDS: std::ops::Range<u64> = 1_000_000..2_000_000;

/// The seeds that run with the shipped limits. All others have the small ones, which a short run reaches.
pub(super) const SHIPPED_LIMITS_SEEDS: std::ops::Range<u64> = 2_000_000..3_000_000;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(super) struct RunParams {
    pub(super) members: u64,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    pub(super) keys: u64,
    pub(super) storm_ms: u64,
    /// Longest pause of a client between two requests.
    pub(super) think_ms: u64,
    /// Frames that are lost, duplicated, and slow, per thousand.
    pub(super) loss_permille: u64,
    pub(super) twice_permille: u64,
    pub(super) slow_permille: u64,
    /// Mean time between two faults.
    pub(super) fault_ms: u64,
    pub(super) pre_vote: bool,
    /// Whether members are added and removed.
    pub(super) changes_members: bool,
    /// Whether this is a run of `world::recovery`.
    pub(super) recovers: bool,
    /// Whether members run builds of different feature levels, and the level is raised. Otherwise it stays 0.
    pub(super) mixes_builds: bool,
    /// Whether peer ports are closed and opened. The first member's is closed from the start.
    pub(super) closes_ports: bool,
    /// Shortest and longest pause of the operator between two steps, in microseconds.
    pub(super) operator_us: (u64, u64),
    /// How many operator steps in a thousand concern the plugin.
    pub(super) plugins_permille: u64,
    pub(super) snapshot_entries: u64,
    pub(super) catch_up_entries: u64,
    pub(super) segment_bytes: u64,
    pub(super) recent_bytes: usize,
    pub(super) stream_bytes: usize,
    /// How often the store is made durable.
    pub(super) persist_ms: u64,
    /// The interval of lease checkpoints; 0 disables them.
    pub(super) checkpoint_ms: u64,
    /// The memory for entries that followers lack. Beyond it they are read from the WAL.
    pub(super) lacked_bytes: u64,
    pub(super) mvcc_limits: MvccLimits,
    pub(super) watch_limits: WatchLimits,
}

impl RunParams {
    pub(super) fn draw(seed: u64, random: &mut Random) -> Self {
        let (operator_us, plugins_permille) = random.pick(&[OPERATOR, OPERATOR, OPERATOR_OF_POLICIES]);
        let (mvcc_limits, watch_limits) = match SHIPPED_LIMITS_SEEDS.contains(&seed) {
            true => (MvccLimits::SHIPPED, WatchLimits::SHIPPED),
            false => (MvccLimits::SMALL, WatchLimits::SMALL),
        };
        let plan = Self {
            members: random.pick(&[1, 3, 3, 3, 5, 4]),
            clients: random.pick(&[2, 3, 5]),
            watchers: random.pick(&[1, 2, 3]),
            keys: random.pick(&[2, 5, 12]),
            storm_ms: STORM_MS,
            think_ms: random.pick(&[20, 80, 250]),
            loss_permille: random.pick(&[0, 5, 20, 80]),
            twice_permille: random.pick(&[0, 5, 50]),
            slow_permille: random.pick(&[0, 10, 60]),
            fault_ms: random.pick(&[1_000, 2_500, 6_000]),
            pre_vote: random.permille(700),
            changes_members: random.permille(500),
            recovers: false,
            mixes_builds: seed.is_multiple_of(MIXED_EVERY),
            closes_ports: seed % CLOSED_PORTS_EVERY == CLOSED_PORTS_EVERY - 1,
            operator_us,
            plugins_permille,
            snapshot_entries: random.pick(&[20, 60, 200]),
            catch_up_entries: random.pick(&[0, 10, 50]),
            segment_bytes: random.pick(&[2_048, 8_192, 32_768]),
            recent_bytes: random.pick(&[0, 2_000, 1 << 20]),
            stream_bytes: random.pick(&[0, 600, 1 << 20]),
            persist_ms: random.pick(&[300, 1_500, 5_000]),
            checkpoint_ms: random.pick(&[0, 1_000]),
            lacked_bytes: random.pick(&[0, 20_000, 1 << 20]),
            mvcc_limits,
            watch_limits,
        };
        if RECOVERY_SEEDS.contains(&seed) { plan.for_recovery(random) } else { plan }
    }

    /// Healing takes many seconds, so the load is light. Only recovery changes the members.
    fn for_recovery(self, random: &mut Random) -> Self {
        Self {
            members: random.pick(&[1, 3, 3, 3, 3, 5, 5]),
            clients: 1,
            watchers: 1,
            storm_ms: RECOVERY_STORM_MS,
            think_ms: 500,
            fault_ms: random.pick(&[2_500, 6_000, 20_000]),
            changes_members: false,
            recovers: true,
            mixes_builds: false,
            ..self
        }
    }

    /// Makes the operator only activate plugin revisions, many times a second.
    pub(super) fn focus_on_policies(&mut self) {
        self.changes_members = false;
        self.operator_us = (5_000, 60_000);
        self.plugins_permille = 1_000;
    }
}
