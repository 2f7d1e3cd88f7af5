//! The seeds from 3,000,000: clusters back up to a target that fails, and operators restore them.
//!
//! The members run the server's own backup, tail and collect threads, with their spool, formats and encryption. A
//! restore chooses its route as the server does. Raft and the store are a model here, since the other seeds simulate
//! those, and backups take minutes where they take milliseconds.
//!
//! A run has a storm and then a calm, in ticks of a second. A slow call to the target lets the ticks go on, so other
//! members act in the middle of a step. An idle `day` follows.
//!
//! - `cluster` is the model, and `process` a member's environment on it. `disk` has its local files.
//! - `bucket` is the target. `faults` has the bad days, and `restore` the operator's restore.
//! - `checks` and `advice` have the rules.

mod advice;
mod bucket;
mod checks;
mod cluster;
mod day;
mod disk;
mod faults;
mod process;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Arguments, Write as _};
use std::ops::Range;
use std::sync::Arc;

use kuorum_state::policy::backup::BuiltinBackupSchedule;
use parking_lot::{Mutex, MutexGuard};

use self::bucket::{Bucket, View};
use self::cluster::{Cluster, Content};
use self::process::{Process, Seat};
use self::restore::Keyring;
use crate::random::Random;

pub(super) const SEEDS: Range<u64> = 3_000_000..4_000_000;

const TICK_MS: u64 = 1_000;
const STORM_MS: u64 = 240_000;
/// The calm outlasts the longest backoff that a storm leads to, and the turns of all members after it.
const CALM_MS: u64 = 330_000;
/// The wall clock at the start of a run.
const EPOCH_MS: u64 = 1_800_000_000_000;
/// The most slow calls that run inside each other.
const DEPTH_MAX: usize = 2;

/// The parameters that a seed draws.
#[derive(Clone, Copy, Debug)]
struct Params {
    members: usize,
    schedule: BuiltinBackupSchedule,
    tail_interval_ms: Option<u64>,
    /// The chance of a write in a tick of the storm, of a fault in a tick, and of one in a call to the target.
    write_permille: u64,
    fault_permille: u64,
    call_fault_permille: u64,
    corrupts_objects: bool,
    jumps_clocks: bool,
    encrypts: bool,
    /// False if the members lack the disk space to verify a backup.
    verifies: bool,
    /// The chance that the OOM killer ends a verification.
    kill_permille: u64,
    replicates_catalog: bool,
    /// The time from which the clusters have history records: 0, or that of an upgrade. `None` for never.
    history_from_ms: Option<u64>,
}

/// All that is simulated, besides the processes.
struct State {
    params: Params,
    random: Random,
    now_ms: u64,
    clusters: Vec<Cluster>,
    /// The cluster that the clients use.
    production: usize,
    /// The target, and the one that an operator may change to.
    buckets: [Bucket; 2],
    /// The revision of each content that a cluster has had. Bumps give one content several.
    contents: BTreeSet<Content>,
    keyring: Keyring,
    /// The members whose disks an operator has yet to replace, one after the other.
    disks_to_replace: Vec<Seat>,
    /// The sum of the times in which a clock was wrong.
    wrong_clock_ms: u64,
    depth: usize,
    violation: Option<String>,
    trace: Option<String>,
    tally: BTreeMap<&'static str, u64>,
}

struct World {
    // Locks, since the server's parts must be `Send`. One thread runs all, and none is held across a call into them.
    state: Mutex<State>,
    processes: Mutex<Vec<Arc<Process>>>,
}

/// How a run ended.
pub(super) struct BackupRun {
    pub(super) violation: Option<String>,
    pub(super) trace: String,
    /// The faults and outcomes that it has reached.
    pub(super) tally: BTreeMap<&'static str, u64>,
}

pub(super) fn run(seed: u64, traces: bool) -> BackupRun {
    let world = Arc::new(World { state: Mutex::new(State::new(seed, traces)), processes: Mutex::default() });
    world.found(None);
    while world.is_running_before(STORM_MS) {
        world.tick();
    }
    world.end_storm();
    while world.is_running_before(STORM_MS + CALM_MS) {
        world.tick();
    }
    world.check_end(View::Knowable);
    world.spend_day();
    // A process refers to the world.
    world.processes.lock().clear();
    let mut state = world.state();
    let trace = state.trace.take().unwrap_or_default();
    BackupRun { violation: state.violation.take(), trace, tally: std::mem::take(&mut state.tally) }
}

impl Params {
    fn draw(random: &mut Random) -> Self {
        let replicates_catalog = random.permille(850);
        let history_from_ms = random.pick(&[Some(0), Some(0), Some(0), Some(STORM_MS / 2), None]);
        Self {
            members: random.pick(&[1, 1, 3, 3, 3, 5]),
            schedule: BuiltinBackupSchedule {
                full_interval_ms: random.pick(&[70_000, 150_000, 86_400_000]),
                increment_interval_ms: random.pick(&[20_000, 30_000, 45_000]),
                keep_ms: random.pick(&[60_000, 150_000, 86_400_000]),
            },
            tail_interval_ms: random.pick(&[None, Some(2_000), Some(5_000), Some(5_000), Some(5_000)]),
            write_permille: random.pick(&[15, 150, 600]),
            fault_permille: random.pick(&[5, 20, 50]),
            call_fault_permille: random.pick(&[0, 0, 20, 80]),
            corrupts_objects: random.permille(600),
            jumps_clocks: random.permille(300),
            encrypts: random.permille(350),
            verifies: random.permille(500),
            kill_permille: random.pick(&[0, 0, 300, 1_000]),
            replicates_catalog,
            history_from_ms: history_from_ms.filter(|_| replicates_catalog),
        }
    }
}

impl State {
    fn new(seed: u64, traces: bool) -> Self {
        let mut random = Random::new(seed);
        let params = Params::draw(&mut random);
        Self {
            params,
            random,
            now_ms: 0,
            clusters: Vec::new(),
            production: 0,
            buckets: Default::default(),
            contents: BTreeSet::new(),
            keyring: Keyring::new(),
            disks_to_replace: Vec::new(),
            wrong_clock_ms: 0,
            depth: 0,
            violation: None,
            trace: traces.then(|| format!("{params:?}\n")),
            tally: BTreeMap::new(),
        }
    }

    fn is_stormy(&self) -> bool {
        self.now_ms < STORM_MS
    }

    fn log(&mut self, line: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            writeln!(trace, "{:>7} {line}", self.now_ms).expect("a string takes any text");
        }
    }

    /// Records that a run has reached a fault or an outcome.
    fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
        self.log(format_args!("{what}"));
    }

    fn violate(&mut self, text: String) {
        self.log(format_args!("VIOLATION {text}"));
        self.violation.get_or_insert(text);
    }
}

impl World {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn is_running_before(&self, end_ms: u64) -> bool {
        let state = self.state();
        state.violation.is_none() && state.now_ms < end_ms
    }

    fn running(&self) -> Vec<Arc<Process>> {
        self.processes.lock().clone()
    }

    /// One second. A thread that is in a slow call sits it out.
    fn tick(self: &Arc<Self>) {
        self.state().advance();
        let processes = self.running();
        processes.iter().for_each(|process| process.collect());
        self.check_status(&processes);
        self.check_advice(&processes);
        self.check_no_second_cluster(&processes);
        for process in &processes {
            process.hear(&processes);
            process.step();
        }
        self.have_bad_day();
    }

    /// Lets time pass in a slow call.
    fn wait(self: &Arc<Self>, ticks: u64) {
        self.state().depth += 1;
        (0..ticks).for_each(|_| self.tick());
        self.state().depth -= 1;
    }
}
