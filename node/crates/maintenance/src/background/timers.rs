//! The clock thread. Ten times a second it expires leases, proposes what is due, dates new revisions, and checks for
//! stuck commits. It never waits for a disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::{error, fatal, info, metrics, warn};
use kuorum_plugin_host::PolicyKind;
use kuorum_policy::loaded_plugins::LoadedPlugins;
use kuorum_proto::etcdserverpb::{CompactionRequest, LeaseRevokeRequest};
use kuorum_proto::kuorum::v1::CompactionOverride;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::auth::Author;
use kuorum_state::auth::token::SimpleTokens;
use kuorum_state::cluster::{Members, VersionChange};
use kuorum_state::lease::Leases;
use kuorum_state::policy::compaction::CompactionSchedule;
use kuorum_state::policy::plan::{ChangeRate, HistoryKeeper, ScheduleFallback};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_state::policy::timeline::{MarkScheduler, Observation, Replication, Timeline};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_wal::{Index, Term};

/// The tick interval. A lease expires at most this late, which is a twentieth of the shortest TTL.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// A longer gap between two ticks means that the process or the machine was suspended. Load alone does not delay a tick
/// that much.
const SUSPENDED_MS: u64 = 1_000;
/// A store commit that takes longer is logged (see fjall#257 for a commit that hangs forever).
const STUCK_COMMIT_MS: u64 = 10_000;
/// A commit that takes longer ends the process. When an engine worker fails, writers wait forever, and only a restart
/// helps. The limit is twice the time after which a flush counts as hung.
const STUCK_COMMIT_STOP_MS: u64 = 120_000;
/// The probe file that is written to test whether the disk responds.
const DISK_PROBE_NAME: &str = "disk-test";

/// The most by which leases are extended while apply lags.
const EXTENDED_MS_MAX: u64 = 300_000;
/// How long a proposed compaction may take to be applied.
const COMPACTION_TIMEOUT_MS: u64 = 10_000;
/// How often the leader checks whether the cluster version has to change (etcd: monitorVersionInterval).
const VERSION_CHECK_MS: u64 = 4_000;
/// How often the write rate is sampled. It is part of the plugins' input.
const RATE_SAMPLE_MS: u64 = 1_000;
#[expect(clippy::cast_possible_truncation, reason = "ten seconds")]
const SLICE_MS: u64 = metrics::WINDOW_SLICE.as_millis() as u64;

pub struct TimerParts {
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub admitter: Admitter,
    pub leases: Leases,
    /// The tokens of logged-in users. `None` if members keep no tokens.
    pub tokens: Option<SimpleTokens>,
    pub sizes: DiskUsage,
    pub schedule: CompactionSchedule,
    /// Shows whether a compaction plugin is enforced. If so, `schedule` applies only near the quota, or when
    /// `fallback` signals it.
    pub loaded_plugins: LoadedPlugins,
    pub fallback: ScheduleFallback,
    pub registry: PluginRegistry,
    pub members: Members,
    /// The directory `member`, on the store's disk.
    pub member_dir: PathBuf,
    /// The origin of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes.
pub fn start(parts: TimerParts) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("clock".into()).spawn(move || {
        let (commit, marker, rates) = (CommitWatchdog::default(), MarkScheduler::default(), RateSampler::new());
        let (disk_responds, last_tick_ms) = (Arc::new(AtomicBool::new(true)), now_ms(parts.started));
        let apply_lag = ApplyLag { since_ms: last_tick_ms, ..ApplyLag::default() };
        let (compacting, followed_term) = (None, None);
        ClockThread { parts, commit, disk_responds, marker, rates, compacting, last_tick_ms, apply_lag, followed_term }
            .run();
    })
}

struct ClockThread {
    parts: TimerParts,
    commit: CommitWatchdog,
    /// False after a commit was found stuck, until a probe write to the disk has returned.
    disk_responds: Arc<AtomicBool>,
    marker: MarkScheduler,
    rates: RateSampler,
    /// The last proposed compaction.
    compacting: Option<ProposedCompaction>,
    last_tick_ms: u64,
    apply_lag: ApplyLag,
    /// The term at the last tick, if it had a leader and the process has not been suspended since.
    followed_term: Option<Term>,
}

struct ProposedCompaction {
    revision: Revision,
    /// If it is not applied by then, the proposal counts as lost.
    deadline_ms: u64,
}

/// Tracks apply lag through one committed entry that may not be applied yet. Lease renewals wait for that entry.
#[derive(Default)]
struct ApplyLag {
    index: Index,
    /// When the wait began, excluding the time by which leases were extended.
    since_ms: u64,
    /// Whether leases were extended.
    is_late: bool,
    /// The total extension since renewals last got through in time.
    extended_ms: u64,
}

/// The effect of apply lag on leases, at one tick.
struct LeaseDelay {
    /// By how much to extend them.
    extend_ms: u64,
    renewals_get_through: bool,
}

/// The rates that plugins receive, and the due times of the slower periodic tasks.
struct RateSampler {
    writes: ChangeRate,
    growth: ChangeRate,
    sample_due_ms: u64,
    slice_due_ms: u64,
    version_due_ms: u64,
}

/// The store's running commit, as last seen.
#[derive(Default)]
struct CommitWatchdog {
    sequence: u64,
    since_ms: u64,
    reported: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CommitProgress {
    Normal,
    /// The commit takes long. Reported once for each commit.
    Stuck,
    /// The commit will never finish.
    Hung,
}

impl ClockThread {
    fn run(mut self) {
        self.mark_locally();
        while self.wait_for_tick() {
            let now_ms = now_ms(self.parts.started);
            if self.renewals_get_through(now_ms) {
                expire_leases(&self.parts.consensus, &self.parts.leases, &self.parts.admitter, now_ms);
            }
            checkpoint_leases(&self.parts.consensus, &self.parts.leases, now_ms);
            if let Some(tokens) = &self.parts.tokens {
                tokens.sweep(now_ms);
            }
            self.compact(now_ms);
            self.update_cluster_version(now_ms);
            self.mark_locally();
            let current = self.parts.store.get().revision();
            let timeline = self.parts.registry.timeline();
            mark_timeline(&self.parts.consensus, timeline, &mut self.marker, current, now_ms, unix_ms);
            self.rates.sample(now_ms, &self.parts.store.get());
            self.parts.store.get().release_views(now_ms);
            self.parts.sizes.set_store_sizes(self.parts.store.get().sizes());
            self.check_commit(now_ms);
        }
    }

    /// Waits for the next tick. Returns false when the node stops.
    fn wait_for_tick(&mut self) -> bool {
        if self.parts.stop.recv_timeout(TICK_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return false;
        }
        let now_ms = now_ms(self.parts.started);
        let waited_ms = now_ms - std::mem::replace(&mut self.last_tick_ms, now_ms);
        if waited_ms > SUSPENDED_MS {
            warn!("this process was suspended; leases are extended by that time", "for-ms" = waited_ms);
            self.parts.leases.extend(waited_ms);
            (self.apply_lag.since_ms, self.followed_term) = (now_ms, None);
            self.commit.since_ms = (self.commit.since_ms + waited_ms).min(now_ms);
        }
        true
    }

    /// Whether lease renewals get through. They wait until all earlier entries are applied, and one large deletion may
    /// take longer than a TTL.
    fn renewals_get_through(&mut self, now_ms: u64) -> bool {
        let status = self.parts.consensus.status();
        let LeaseDelay { extend_ms, renewals_get_through } =
            self.apply_lag.update(status.applied, status.committed, now_ms);
        if extend_ms > 0 {
            // Extend at once, so that delayed renewals still find their leases.
            self.parts.leases.extend(extend_ms);
        }
        renewals_get_through
    }

    /// Reports to the timeline which revision this member has now, and whether it may have got it late.
    fn mark_locally(&mut self) {
        let status = self.parts.consensus.status();
        let followed_term = std::mem::replace(&mut self.followed_term, status.leader.map(|_| status.term));
        let is_steady = followed_term.is_some() && followed_term == self.followed_term && !self.apply_lag.is_late;
        let replication = match (is_steady, status.is_settled) {
            (true, true) => Replication::Leading,
            (true, false) => Replication::Following,
            (false, _) => Replication::Interrupted,
        };
        let store = self.parts.store.get();
        let (compacted, revision) = (store.compacted(), store.revision());
        let (unix_ms, monotonic_ms) = (unix_ms(), now_ms(self.parts.started));
        self.parts.registry.timeline().observe(Observation { revision, compacted, unix_ms, monotonic_ms, replication });
    }

    fn compact(&mut self, now_ms: u64) {
        if let Some(proposed) = self.compacting.take_if(|proposed| now_ms >= proposed.deadline_ms)
            && self.parts.store.get().compacted() < proposed.revision
        {
            // The proposal was lost, for example in a leader change.
            self.parts.schedule.postpone();
        }
        let Some(revision) = self.parts.schedule.due(now_ms, self.parts.store.get().revision()) else { return };
        if revision <= self.parts.store.get().compacted() {
            return;
        }
        let status = self.parts.consensus.status();
        let (db_bytes, quota_bytes) = self.parts.admitter.space();
        let keeper = self.history_keeper(status.term);
        if !status.is_settled || !keeper.lets_flags_compact(db_bytes, quota_bytes) {
            self.parts.schedule.postpone();
            return;
        }
        if matches!(keeper, HistoryKeeper::Plugin | HistoryKeeper::FormerPlugin) {
            warn!("the quota is near, so the history that a plugin has kept is compacted", "db-bytes" = db_bytes);
            self.record_override(revision);
        }
        info!("starting auto compaction", revision = revision.0);
        let compact = self.parts.admitter.compact(CompactionRequest { revision: revision.0, physical: false });
        self.compacting = Some(ProposedCompaction { revision, deadline_ms: now_ms + COMPACTION_TIMEOUT_MS });
        if let Err(refusal) = compact.and_then(|command| self.parts.consensus.propose_in_term(command, status.term)) {
            self.parts.schedule.postpone();
            warn!("auto compaction is postponed", revision = revision.0, error = refusal.to_string());
        }
    }

    /// Reports in `status` that the flags compact history which a plugin has kept.
    fn record_override(&self, to: Revision) {
        let TimerParts { loaded_plugins, registry, store, .. } = &self.parts;
        let decider = loaded_plugins.table().decider(PolicyKind::Compaction).map(|decider| decider.name.clone());
        if let Some(plugin) = decider.or_else(|| registry.history_held_for(store.get().compacted())) {
            let compaction = CompactionOverride { plugin, revision: to.0, at_ms: unix_ms(), client: String::new() };
            loaded_plugins.overrides().record(compaction);
        }
    }

    fn history_keeper(&self, term: Term) -> HistoryKeeper {
        // The table is read first. An entry that takes a plugin out of it holds the history before it lets readers in.
        match self.parts.loaded_plugins.table().decider(PolicyKind::Compaction) {
            Some(_) if self.parts.fallback.is_active(term) => HistoryKeeper::FailedPlugin,
            Some(_) => HistoryKeeper::Plugin,
            None => match self.parts.registry.history_held_for(self.parts.store.get().compacted()) {
                Some(_) => HistoryKeeper::FormerPlugin,
                None => HistoryKeeper::Nobody,
            },
        }
    }

    /// Proposes a new cluster version if this member leads and the members' versions call for it.
    fn update_cluster_version(&mut self, now_ms: u64) {
        if now_ms < self.rates.version_due_ms {
            return;
        }
        self.rates.version_due_ms = now_ms + VERSION_CHECK_MS;
        let status = self.parts.consensus.status();
        if let Some(version) = self.parts.members.versions().due().filter(|_| status.is_settled) {
            // If the proposal is refused or lost, the next check repeats it.
            self.parts.consensus.propose_in_term(Admitter::version(VersionChange::Cluster(version)), status.term).ok();
        }
    }

    fn check_commit(&mut self, now_ms: u64) {
        // A commit may wait for free disk space for any time. A restart would not help it, so it is only reported.
        let is_disk_low = self.parts.admitter.is_disk_low();
        let disk_responds = self.disk_responds.load(Ordering::Acquire) && !(is_disk_low && self.commit.reported);
        let progress = self.commit.check(self.parts.store.get().running_commit(), disk_responds, now_ms);
        let (sequence, waited_ms) = (self.commit.sequence, now_ms - self.commit.since_ms);
        match progress {
            CommitProgress::Normal => {}
            CommitProgress::Stuck if is_disk_low => error!(
                "a commit of the store waits and the disk is nearly full; this member falls behind until it has free \
                 space",
                "waited-ms" = waited_ms
            ),
            CommitProgress::Stuck => {
                error!("a commit of the store is stuck", sequence = sequence, "waited-ms" = waited_ms);
                self.disk_responds = probe_disk(&self.parts.member_dir);
            }
            CommitProgress::Hung => fatal!(
                "a commit of the store hangs and the member stops: look for errors of the disk, then start it again; \
                 acknowledged writes are in the WAL",
                sequence = sequence,
                "waited-ms" = waited_ms
            ),
        }
    }
}

impl ApplyLag {
    /// Updates the state from the applied and the commit index.
    fn update(&mut self, applied: Index, committed: Index, now_ms: u64) -> LeaseDelay {
        let waited_ms = now_ms - self.since_ms;
        let is_slow = self.is_late || waited_ms > SUSPENDED_MS;
        // The leases of a dead holder must expire eventually, even if apply always lags.
        let extend_ms = if is_slow && self.extended_ms < EXTENDED_MS_MAX { waited_ms } else { 0 };
        if extend_ms > 0 {
            self.extended_ms += extend_ms;
            (self.since_ms, self.is_late) = (now_ms, true);
        }
        if applied < self.index {
            return LeaseDelay {
                extend_ms,
                renewals_get_through: !self.is_late || self.extended_ms >= EXTENDED_MS_MAX,
            };
        }
        let extended_ms = if is_slow { self.extended_ms } else { 0 };
        *self = Self { index: committed, since_ms: now_ms, is_late: false, extended_ms };
        LeaseDelay { extend_ms, renewals_get_through: true }
    }
}

impl RateSampler {
    fn new() -> Self {
        let (writes, growth) = (ChangeRate::of_writes(), ChangeRate::of_growth());
        Self { writes, growth, sample_due_ms: 0, slice_due_ms: 0, version_due_ms: 0 }
    }

    fn sample(&mut self, now_ms: u64, store: &Store) {
        let recent = &metrics::get().recent;
        if now_ms >= self.sample_due_ms {
            self.sample_due_ms = now_ms + RATE_SAMPLE_MS;
            let writes = self.writes.sample(now_ms, store.revision().0).clamp(0, u32::MAX.into());
            recent.set_writes_per_s(u32::try_from(writes).expect("clamped"));
            let in_use = i64::try_from(store.in_use_disk_bytes()).unwrap_or(i64::MAX);
            recent.set_growth_bytes_per_s(self.growth.sample(now_ms, in_use));
        }
        if now_ms >= self.slice_due_ms {
            self.slice_due_ms = now_ms + SLICE_MS;
            recent.advance();
        }
    }
}

impl CommitWatchdog {
    /// Classifies the running commit, if any. While the disk does not respond, a commit never counts as hung: the
    /// engine is not at fault, and a restart would wait for the disk too.
    fn check(&mut self, running: Option<u64>, disk_responds: bool, now_ms: u64) -> CommitProgress {
        if running != Some(self.sequence) {
            *self = Self { sequence: running.unwrap_or(0), since_ms: now_ms, reported: false };
            return CommitProgress::Normal;
        }
        if !disk_responds {
            self.since_ms = self.since_ms.max(now_ms.saturating_sub(STUCK_COMMIT_MS));
        }
        let waited_ms = now_ms - self.since_ms;
        if waited_ms > STUCK_COMMIT_STOP_MS {
            return CommitProgress::Hung;
        }
        if waited_ms > STUCK_COMMIT_MS && !self.reported {
            self.reported = true;
            return CommitProgress::Stuck;
        }
        CommitProgress::Normal
    }
}

/// Writes a probe file on its own thread. The returned flag becomes true when the write returns, even with an error.
fn probe_disk(dir: &Path) -> Arc<AtomicBool> {
    let responds = Arc::new(AtomicBool::new(false));
    let (path, responded) = (dir.join(DISK_PROBE_NAME), Arc::clone(&responds));
    let probe = move || {
        let written = std::fs::File::create(&path).and_then(|file| file.sync_all());
        drop(written.and_then(|()| std::fs::remove_file(&path)));
        responded.store(true, Ordering::Release);
    };
    if std::thread::Builder::new().name("disk-test".into()).spawn(probe).is_err() {
        responds.store(true, Ordering::Release);
    }
    responds
}

/// Proposes to revoke expired leases, if this member leads. A new leader first applies everything that earlier
/// leaders committed, since a renewal may be among it.
pub fn expire_leases(consensus: &RaftHandle, leases: &Leases, admitter: &Admitter, now_ms: u64) {
    let status = consensus.status();
    if !status.is_settled {
        return;
    }
    for id in leases.expire(now_ms, status.term) {
        metrics::get().lease.expired.increment(1);
        let revoke = admitter
            .lease_revoke(LeaseRevokeRequest { id: id.0 })
            .map(|command| command.with_author(Author::cluster()));
        // If overload refuses the proposal, `expire` returns the lease again.
        if let Err(refusal) = revoke.and_then(|command| consensus.propose_in_term(command, status.term)) {
            warn!("an expired lease is not revoked yet", id = id.0, error = refusal.to_string());
        }
    }
}

/// Proposes checkpoints of the remaining TTL of long leases, so that the next leader knows it.
pub fn checkpoint_leases(consensus: &RaftHandle, leases: &Leases, now_ms: u64) {
    let status = consensus.status();
    if !status.is_settled {
        return;
    }
    let due = leases.checkpoints_due(now_ms, status.term);
    // If the proposal is refused or lost, the next checkpoint replaces it.
    if !due.is_empty() {
        consensus.propose_in_term(Admitter::lease_checkpoints(due), status.term).ok();
    }
}

/// Proposes a timeline mark when one is due, if this member leads. `now_ms` is monotonic time, `unix_ms` wall-clock
/// time.
pub fn mark_timeline(
    consensus: &RaftHandle,
    timeline: &Timeline,
    marker: &mut MarkScheduler,
    current: Revision,
    now_ms: u64,
    unix_ms: impl FnOnce() -> u64,
) {
    let status = consensus.status();
    if !status.is_settled {
        return;
    }
    // If the proposal is refused or lost, the next mark replaces it.
    if let Some(mark) = marker.due(timeline, current, now_ms, unix_ms) {
        consensus.propose_in_term(Admitter::timeline_mark(mark), status.term).ok();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kuorum_base::inbox::Inbox;
    use kuorum_raft::consensus::driver::DriverStatus;
    use kuorum_raft::consensus::handle::SharedStatus;
    use kuorum_state::admission::RequestLimits;
    use kuorum_state::admission::space::FreeSpace;
    use kuorum_state::cluster::MemberId;
    use kuorum_state::lease::LeaseId;

    use super::*;

    #[test]
    fn a_new_leader_starts_no_lease_before_it_has_applied_what_others_committed() {
        let shared = Arc::new(SharedStatus::new(Index::new(0), 0));
        let consensus = RaftHandle::new(Arc::new(Inbox::new()), Arc::clone(&shared));
        let limits = RequestLimits { request_bytes_max: 1, txn_operations_max: 1, quota_bytes: None };
        let admitter = Admitter::new(limits, DiskUsage::default(), FreeSpace::default(), &PluginRegistry::default());
        let leads = |is_settled| DriverStatus {
            leader: Some(MemberId(1)),
            term: Term::new(2),
            committed: Index::new(9),
            is_leader: true,
            is_settled,
            ..DriverStatus::default()
        };
        let (id, leases) = (LeaseId(7), Leases::with_checkpoints(2, 60_000));
        leases.grant(id, 25).unwrap();
        leases.checkpoint(id, 3);

        shared.publish(leads(false));
        expire_leases(&consensus, &leases, &admitter, 0);
        checkpoint_leases(&consensus, &leases, 0);
        // The last entry of the Raft log: a renewal cleared the checkpoint.
        leases.checkpoint(id, 0);
        shared.publish(leads(true));
        expire_leases(&consensus, &leases, &admitter, 100);
        expire_leases(&consensus, &leases, &admitter, 3_100);
        assert_eq!(leases.time_to_live(id, 3_100, Term::new(2)).unwrap().remaining_ttl_seconds, 21);
    }

    #[test]
    fn abandoned_leases_expire_even_if_apply_always_lags() {
        let (mut apply_lag, mut extended_ms) = (ApplyLag::default(), 0);
        // Each entry is applied two seconds after it was committed, for an hour.
        for now_ms in (0..3_600_000_u64).step_by(100) {
            let index = |ms: u64| Index::new(ms / 100);
            extended_ms += apply_lag.update(index(now_ms.saturating_sub(2_000)), index(now_ms), now_ms).extend_ms;
        }
        assert!((EXTENDED_MS_MAX..EXTENDED_MS_MAX + 3_000).contains(&extended_ms), "{extended_ms}");
    }

    #[test]
    fn a_hung_commit_is_logged_once_and_ends_the_process_later() {
        let mut commit = CommitWatchdog::default();
        let mut look = |running, now_ms| commit.check(running, true, now_ms);
        assert_eq!(look(Some(1), 0), CommitProgress::Normal);
        assert_eq!(look(Some(2), 60_000), CommitProgress::Normal, "another one");
        assert_eq!(look(None, 65_000), CommitProgress::Normal);
        assert_eq!(look(Some(3), 70_000), CommitProgress::Normal);
        assert_eq!(look(Some(3), 70_000 + STUCK_COMMIT_MS), CommitProgress::Normal);
        assert_eq!(look(Some(3), 70_001 + STUCK_COMMIT_MS), CommitProgress::Stuck);
        assert_eq!(look(Some(3), 70_000 + STUCK_COMMIT_STOP_MS), CommitProgress::Normal);
        assert_eq!(look(Some(3), 70_001 + STUCK_COMMIT_STOP_MS), CommitProgress::Hung);
    }

    #[test]
    fn a_commit_that_waits_for_the_disk_does_not_end_the_process() {
        let mut commit = CommitWatchdog::default();
        assert_eq!(commit.check(Some(1), true, 0), CommitProgress::Normal);
        assert_eq!(commit.check(Some(1), true, STUCK_COMMIT_MS + 1), CommitProgress::Stuck);
        let back_ms = 10 * STUCK_COMMIT_STOP_MS;
        for now_ms in (STUCK_COMMIT_MS + 2..=back_ms).step_by(1_000) {
            assert_eq!(commit.check(Some(1), false, now_ms), CommitProgress::Normal);
        }
        // The disk responds again, and the commit gets its full timeout.
        assert_eq!(commit.check(Some(1), true, back_ms), CommitProgress::Normal);
        assert_eq!(commit.check(Some(1), true, back_ms + STUCK_COMMIT_STOP_MS), CommitProgress::Hung);
    }
}
