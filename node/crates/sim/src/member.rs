//! One simulated member: a disk and a store that outlive its processes, and the running process, if any.
//!
//! A start follows `lifecycle::recovery`: it recovers the WAL, opens the store, reloads leases and alarms, and starts
//! the Raft driver. A crash keeps what was synced and a random part of the rest.

use std::sync::Arc;

use kuorum_lifecycle::recovery;
use kuorum_raft::consensus::driver::DriverOptions;
use kuorum_raft::consensus::promise::Promise;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::apply;
use kuorum_state::cluster::{
    BOOTSTRAP_TERM, ClusterId, Fence, Level, Member as Listed, MemberId, MemberIdentity, Members,
};
use kuorum_state::lease::{self, Leases};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::{LastApplied, Store};
use kuorum_store::storage::StorageError;
use kuorum_store::storage::memory::MemoryEngine;
use kuorum_wal::{Disk, HardState, Index, Log, LogError, LogOptions, MemDisk, Metadata, Recovered, Term};

use crate::checker::Violation;
use crate::plan::{ELECTION_TICKS, RunParams, TICK_MS};
use crate::process::{Process, RecoveredParts};
use crate::random::Random;
use crate::snapshots::{self, StoreSlot};
use crate::unreadable::SharedGate;

pub(super) const CLUSTER: ClusterId = ClusterId(0x5151);

/// How many starts in a thousand first test a copy of the WAL with a flipped bit.
const CORRUPTION_PERMILLE: u64 = 300;

/// A member's WAL and store. A clone names the same files.
#[derive(Clone)]
pub(super) struct MemberFiles {
    pub(super) disk: MemDisk,
    pub(super) directory: StoreSlot,
    pub(super) gate: SharedGate,
}

pub(super) struct SimMember {
    pub(super) id: u64,
    pub(super) files: MemberFiles,
    /// The fence on its disk, and the highest feature level of its build.
    pub(super) fence: Fence,
    /// The number of starts so far.
    pub(super) boots: u64,
    pub(super) process: Option<Process>,
    promised: DurableClaims,
    /// Removed from the cluster, and gone for good.
    pub(super) is_gone: bool,
}

/// The state that this member's messages have claimed to be durable.
#[derive(Default)]
struct DurableClaims {
    /// The last vote, its own included.
    vote: Option<Vote>,
    /// The last acknowledged append.
    holds: Option<Append>,
}

/// Ordered by its term first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Vote {
    term: Term,
    to: u64,
}

#[derive(Clone, Copy)]
struct Append {
    term: Term,
    index: Index,
}

/// One process of a member. Each start has a new boot number.
#[derive(Clone, Copy)]
pub(super) struct ProcessId {
    pub(super) member: u64,
    pub(super) boot: u64,
}

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProcessEnd {
    /// The process is killed. Everything that it wrote survives.
    Killed,
    /// The power fails. Only synced data is sure to survive.
    PowerLost,
    /// A graceful shutdown.
    Stopped,
}

impl MemberFiles {
    /// Creates an initial member, whose WAL begins with the bootstrap entries, or a joining one if `initial_members` is
    /// empty. The store gets the member's ids.
    pub(super) fn new(id: u64, initial_members: &[u64], plan: &RunParams) -> Self {
        let files = Self::without_wal(MemoryEngine::default());
        let mut log = files.create_wal(id, plan);
        let listed: Vec<Listed> = initial_members.iter().map(|id| listed(*id)).collect();
        let mut applied = LastApplied::default();
        if !listed.is_empty() {
            recovery::bootstrap_wal(&mut log, &listed).expect("a new disk takes a write");
            applied = LastApplied { index: Index::new(listed.len() as u64), term: BOOTSTRAP_TERM };
        }
        let (store, mut writer, _) =
            snapshots::open(&files.directory, plan.mvcc_limits).expect("a new store is intact");
        let bootstrapped = recovery::bootstrap_store(&store, &mut writer, identity(id), listed, applied);
        bootstrapped.expect("a store in memory never fails");
        files
    }

    /// Creates an initial member with the records of another cluster's store. Its WAL begins after them.
    pub(super) fn restored(id: u64, initial_members: &[u64], records: MemoryEngine, plan: &RunParams) -> Self {
        let files = Self::without_wal(records);
        let (store, mut writer, applied) =
            snapshots::open(&files.directory, plan.mvcc_limits).expect("a backup is intact");
        writer.sys_remove(alarm::RECORD_KEY);
        writer.sys_remove(kuorum_state::fingerprint::RECORD_KEY);
        let listed = initial_members.iter().map(|id| listed(*id)).collect();
        let members = recovery::bootstrap_store(&store, &mut writer, identity(id), listed, applied);
        let mark = members.expect("a store in memory never fails").snapshot_mark(applied.index, applied.term);
        let hard_state = HardState { term: applied.term, vote: 0, commit: applied.index };
        files.create_wal(id, plan).restart_at(&mark, Some(&hard_state)).expect("a new disk takes a write");
        files
    }

    pub(super) fn without_wal(records: MemoryEngine) -> Self {
        Self { disk: MemDisk::new(), directory: StoreSlot::of(records), gate: SharedGate::default() }
    }

    /// An independent copy of what is durable.
    pub(super) fn copy(&self) -> Self {
        let gate = SharedGate::default();
        gate.lock().given_up = self.gate.lock().given_up;
        Self { disk: self.disk.copy(), directory: self.directory.copy(), gate }
    }

    /// Drops all that is not synced.
    pub(super) fn lose_power(&self) {
        self.disk.crash(0);
        self.directory.records().crash(0);
    }

    pub(super) fn open_wal(&self, plan: &RunParams) -> Result<(Log, Recovered), LogError> {
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        recovery::open_wal(&disk, log_options(plan), self.directory.mark().as_ref())
    }

    /// Reads what is durable, and changes nothing. `None` without a WAL.
    pub(super) fn read_wal(&self) -> Option<Recovered> {
        Log::read(&self.disk.copy()).ok()
    }

    fn create_wal(&self, id: u64, plan: &RunParams) -> Log {
        let metadata = Metadata { node_id: id, cluster_id: CLUSTER.0, data_dir: id };
        Log::create(Arc::new(self.disk.clone()), metadata, log_options(plan)).expect("a new disk accepts a WAL")
    }
}

impl SimMember {
    pub(super) fn new(id: u64, files: MemberFiles) -> Self {
        let fence = Fence::in_memory(Level::MAX);
        let promised = DurableClaims::default();
        Self { id, files, fence, boots: 0, process: None, promised, is_gone: false }
    }

    /// The process that runs, or that ran last.
    pub(super) fn process_id(&self) -> ProcessId {
        ProcessId { member: self.id, boot: self.boots }
    }

    /// Selects the files for the next start. Other files than the last ones have promised nothing.
    pub(super) fn mount(&mut self, files: MemberFiles) {
        if !files.directory.is_same(&self.files.directory) {
            self.promised = DurableClaims::default();
        }
        files.disk.set_capacity(None);
        (self.files, self.is_gone) = (files, false);
    }

    /// Selects the build for the next start, unless that build refuses the fence.
    pub(super) fn use_build(&mut self, level_max: Level) {
        let marked = self.fence.marked();
        self.fence = Fence::new(marked, if marked > level_max { Level::MAX } else { level_max }, |_| Ok(()));
    }

    /// Starts a process from the disk's content.
    ///
    /// # Errors
    /// If the recovered state violates an invariant.
    pub(super) fn start(&mut self, plan: &RunParams, now_ms: u64, random: &mut Random) -> Result<(), Violation> {
        self.boots += 1;
        if random.permille(CORRUPTION_PERMILLE) {
            self.check_corruption(random)?;
        }
        let open = || self.files.open_wal(plan);
        let opened = open().or_else(|error| {
            // A start on a full disk reports that, and the operator frees some space.
            if error.is_no_space() {
                self.free_disk();
                return open();
            }
            Err(error)
        });
        let (log, recovered) = opened.map_err(|error| format!("m{}: the WAL does not open: {error}", self.id))?;
        self.check_promises(&recovered)?;
        let unopened = |error: StorageError| format!("m{}: the store does not open: {error}", self.id);
        let (store, writer, applied) = snapshots::open(&self.files.directory, plan.mvcc_limits).map_err(unopened)?;
        let (members, leases, alarms, registry) = reload_state(&store, plan)?;
        if members.was_removed(MemberId(self.id)) {
            self.is_gone = true;
            return Ok(());
        }
        let options = driver_options(self.id, plan, applied.index, random);
        let mut driver = recovery::driver(recovered, &members, options).map_err(|error| error.to_string())?;
        driver.set_retained_bytes_max(plan.lacked_bytes);
        let MemberFiles { directory, gate, .. } = self.files.clone();
        let fence = self.fence.clone();
        let core = RecoveredParts {
            id: self.id,
            log,
            store,
            directory,
            gate,
            leases,
            alarms,
            registry,
            members,
            fence,
            applied,
        };
        self.process = Some(Process::new(core, writer, driver, plan, now_ms));
        Ok(())
    }

    /// Ends the process.
    pub(super) fn end(&mut self, how: ProcessEnd, random: &mut Random) {
        let Some(mut process) = self.process.take() else { return };
        if how == ProcessEnd::Stopped {
            process.stop();
        } else {
            process.interrupt_write(&self.files.disk, random);
        }
        drop(process);
        let bytes = self.files.disk.unsynced_bytes();
        let batches = self.files.directory.records().unsynced_batches();
        let (bytes_kept, batches_kept) = match how {
            ProcessEnd::Killed | ProcessEnd::Stopped => (bytes, batches),
            ProcessEnd::PowerLost => (some(random, bytes), some(random, batches)),
        };
        self.files.disk.crash(bytes_kept);
        self.files.directory.records().crash(batches_kept);
    }

    /// Fills the disk until only `free_bytes` are left.
    pub(super) fn fill_disk(&self, free_bytes: u64) {
        self.files.disk.set_capacity(Some(self.files.disk.used_bytes() + free_bytes));
    }

    pub(super) fn free_disk(&self) {
        self.files.disk.set_capacity(None);
    }

    /// Flips a bit in a copy of the WAL, as a failing disk does. Recovery must either refuse that WAL or read the same
    /// content as from the intact one.
    fn check_corruption(&self, random: &mut Random) -> Result<(), Violation> {
        let files: Vec<(String, usize)> =
            self.files.disk.settled().into_iter().filter(|(_, bytes)| *bytes > 0).collect();
        if files.is_empty() {
            return Ok(());
        }
        let (name, bytes) = &files[random.index(files.len())];
        let at = random.index(*bytes);
        let bit = random.below(8);
        let corrupt = self.files.disk.copy();
        let mut contents = corrupt.contents(name).expect("a file that was just listed");
        contents[at] ^= 1 << bit;
        corrupt.replace(name, contents);
        let expected =
            Log::read(&self.files.disk.copy()).map_err(|error| format!("m{}: no WAL to read: {error}", self.id))?;
        match Log::read(&corrupt) {
            Ok(read) if (&read.entries, read.hard_state) != (&expected.entries, expected.hard_state) => {
                let id = self.id;
                let ends = |log: &Recovered| log.entries.last().map(|entry| entry.index);
                Err(format!(
                    "m{id}: bit {bit} of byte {at} in {name} flipped, and the WAL is read up to {:?} of {:?}, {:?} of \
                     {:?}",
                    ends(&read),
                    ends(&expected),
                    read.hard_state,
                    expected.hard_state
                ))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Records what this member's messages claim to be durable.
    pub(super) fn promise(&mut self, promise: Promise) {
        match promise {
            Promise::Vote { term, to } => self.promised.vote = self.promised.vote.max(Some(Vote { term, to })),
            Promise::Holds { term, index } => {
                let before = self
                    .promised
                    .holds
                    .filter(|before| before.term == term)
                    .map_or(Index::new(0), |before| before.index);
                self.promised.holds = Some(Append { term, index: before.max(index) });
            }
        }
    }

    fn check_promises(&self, recovered: &Recovered) -> Result<(), Violation> {
        let HardState { term, vote, .. } = recovered.hard_state;
        let id = self.id;
        if let Some(Vote { term: promised, to }) = self.promised.vote
            && (term < promised || (term == promised && vote != to))
        {
            return Err(format!(
                "m{id} voted for m{to} in term {promised}, and after a crash its WAL says term {term}, vote {vote}"
            ));
        }
        let last = recovered.entries.last().map_or(recovered.snapshot.index, |entry| entry.index);
        let last_term = recovered.entries.last().map_or(recovered.snapshot.term, |entry| entry.term);
        match self.promised.holds {
            // A later leader may replace uncommitted entries by fewer of its own.
            Some(Append { term: promised, index }) if term < promised || (last < index && last_term <= promised) => {
                Err(format!(
                    "m{id} acknowledged entry {index} in term {promised}, and after a crash its WAL ends at {last} in \
                     term {term}"
                ))
            }
            _ => Ok(()),
        }
    }
}

/// An initial member's entry in the member list.
pub(super) fn listed(id: u64) -> Listed {
    Listed::unstarted(MemberId(id), peer_urls(id), false)
}

pub(super) fn peer_urls(id: u64) -> Vec<String> {
    vec![format!("http://m{id}:2380")]
}

/// Draws 0, `count`, or a number in between.
fn some(random: &mut Random, count: usize) -> usize {
    match random.below(3) {
        0 => 0,
        1 => count,
        _ => random.index(count + 1),
    }
}

fn log_options(plan: &RunParams) -> LogOptions {
    LogOptions { segment_bytes: plan.segment_bytes, unsafe_no_fsync: false }
}

pub(super) fn identity(id: u64) -> MemberIdentity {
    MemberIdentity { cluster_id: CLUSTER, member_id: MemberId(id) }
}

/// Reloads members, leases, alarms and plugins from the store.
fn reload_state(store: &Store, plan: &RunParams) -> Result<(Members, Leases, Alarms, PluginRegistry), Violation> {
    let members = recovery::members(store).map_err(|error| error.to_string())?;
    let ttl_seconds_min = lease::ttl_seconds_min(ELECTION_TICKS, TICK_MS);
    let leases = match plan.checkpoint_ms {
        0 => Leases::new(ttl_seconds_min),
        interval_ms => Leases::with_checkpoints(ttl_seconds_min, interval_ms),
    };
    let alarms = Alarms::default();
    let registry = PluginRegistry::default();
    apply::recover(store, &leases, &alarms, &registry).map_err(|error| error.to_string())?;
    Ok((members, leases, alarms, registry))
}

fn driver_options(member_id: u64, plan: &RunParams, applied: Index, random: &mut Random) -> DriverOptions {
    DriverOptions {
        member_id: MemberId(member_id),
        tick_ms: TICK_MS,
        election_ticks: ELECTION_TICKS,
        pre_vote: plan.pre_vote,
        early_first_election: true,
        snapshot_entries: plan.snapshot_entries,
        catch_up_entries: plan.catch_up_entries,
        applied,
        boot_nonce: random.next(),
        seed: random.next(),
        started_unix_ms: 0,
    }
}
