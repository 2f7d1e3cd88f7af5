//! The apply thread: batches of committed entries in, responses and watch events out. An idle sole voter applies on its
//! raft thread instead, see [`ApplyQueue::try_apply`].
//!
//! A batch ends before an entry that needs corrupt data. The [`CorruptionHandler`] then decides whether it is repeated
//! or refused.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kuorum_base::clock::Stopwatch;
use kuorum_base::inbox::Inbox;
use kuorum_base::{fatal, info, metrics, warn};
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::apply::tap::BackupTap;
use kuorum_state::apply::{Applier, CompactionQueue, EntryOrigin, ProposalResult, Reply};
use kuorum_state::cluster::Feature;
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::WatchFeed;
use kuorum_store::mvcc::{LastApplied, ReplayNeeds, Store, StoreWriter};
use kuorum_store::storage::StorageError;
use kuorum_wal::{Index, LogEntry};
use parking_lot::Mutex;

use crate::consensus::effects::CommittedEntry;
use crate::consensus::event::RaftEvent;
use crate::consensus::handle::SharedStatus;
use crate::consensus::pending::{ResultBatch, Waiter};

/// Entries applied in one batch of the store. Large enough to amortise the batch's fixed cost, and small enough that
/// the first response of a long backlog does not wait for the last.
const BATCH_ENTRIES_MAX: usize = 1_024;
/// The store is measured after a batch of this size. Its values may be compressed, and the quota counts bytes on disk.
const MEASURED_BYTES_MIN: u64 = 16 << 10;
/// How long the thread sleeps when idle. Work wakes it, so this is only a bound.
const IDLE_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum ApplyTask {
    /// Committed entries, in index order.
    Apply(Vec<CommittedEntry>),
    /// Replaces the store with the received Raft snapshot at this index.
    Install(Index),
    /// Reads to release, each once its read index is applied.
    Read(Vec<(Index, Waiter)>),
    /// Finishes the earlier tasks, then ends the thread.
    Stop,
}

/// The store of an installed Raft snapshot.
pub struct InstalledStore {
    pub store: Store,
    pub writer: StoreWriter,
    pub applied: LastApplied,
    /// Switches readers to this store.
    pub switch_readers: Box<dyn FnOnce()>,
}

/// The decisions about corruption, which depend on the other members. Each call may block.
pub trait CorruptionHandler: Send {
    /// The entry that an earlier process has promised not to apply by itself.
    fn given_up(&self) -> Option<Index>;

    /// Decides about an entry whose data can't be read. All entries before it are committed. There is no error for the
    /// entry of [`CorruptionHandler::given_up`] until that has been tried.
    fn resolve(&mut self, index: Index, error: Option<&StorageError>) -> Resolution;

    /// Reports that this entry is committed. If it was refused, the store must be durable on return.
    fn finish(&mut self, index: Index);

    /// Reports a committed batch whose replay would need values of value files, before it is acknowledged. The batch
    /// ends at `index`.
    fn protect_replay(&mut self, needs: ReplayNeeds, index: Index);

    /// Reports the error that ends the process.
    fn fail(&mut self, error: &StorageError);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resolution {
    Repeat,
    Refuse,
    /// The member stops, and its next start meets the entry again.
    Stop,
}

/// Says why an entry waits, given the error of [`CorruptionHandler::resolve`].
pub fn cause_of(error: Option<&StorageError>) -> String {
    error.map_or_else(
        || "this member failed to apply the entry before its last restart".to_owned(),
        StorageError::to_string,
    )
}

/// Everything the apply thread works with.
pub struct ApplyParts {
    pub applier: Applier,
    pub delivery: ResultBatch,
    pub shared: Arc<SharedStatus>,
    pub feed: WatchFeed,
    /// Passes applied entries to backups.
    pub tap: BackupTap,
    /// The queue for physical compaction.
    pub compactions: CompactionQueue,
    pub applied: LastApplied,
    /// The raft thread's inbox. It gets each ConfChange once the store has committed it.
    pub raft: Arc<Inbox<RaftEvent>>,
    /// Called before the raft thread gets a ConfChange, to update the peer connections.
    pub members_changed: Box<dyn Fn() + Send>,
    /// Called once plugin changes are committed to the store.
    pub plugins_changed: Box<dyn Fn() + Send>,
    /// Durably replaces the store with the received Raft snapshot at this index.
    pub install: Box<dyn FnMut(Index) -> InstalledStore + Send>,
    /// Without a handler, corruption ends the process.
    pub corruption: Option<Box<dyn CorruptionHandler>>,
    /// Gets the bytes that each batch adds, so that the quota holds between two measurements of the disk.
    pub sizes: DiskUsage,
    /// How long a batch may take before a warning is logged (etcd: --warning-apply-duration).
    pub slow_after: Duration,
}

/// Starts the apply thread, which ends after [`ApplyTask::Stop`].
pub fn start(parts: ApplyParts) -> std::io::Result<(ApplyQueue, JoinHandle<()>)> {
    let queue = ApplyQueue::new(parts);
    let builder = std::thread::Builder::new().name("apply".into()).stack_size(TXN_STACK_BYTES);
    let thread = builder.spawn({
        let queue = queue.clone();
        move || queue.run()
    })?;
    Ok((queue, thread))
}

/// The task queue of the apply thread.
// A lock rather than an owner: an idle sole voter applies a single entry on the raft thread. That saves one of the two
// wakeups that a lone client's put waits for. The lock holder drains the inbox first or finds it empty, so entries stay
// in order.
#[derive(Clone)]
pub struct ApplyQueue {
    inbox: Arc<Inbox<ApplyTask>>,
    apply_loop: Arc<Mutex<ApplyLoop>>,
}

impl ApplyQueue {
    /// Makes a queue that [`ApplyQueue::run_turn`] drains, on the apply thread or in the simulation.
    pub fn new(parts: ApplyParts) -> Self {
        parts.shared.set_level(parts.applier.level());
        let given_up = parts.corruption.as_ref().and_then(|handler| handler.given_up());
        let unreadable = given_up.map(|index| UnreadableEntry { index, error: None, resolution: None });
        let apply_loop = ApplyLoop { parts, reads: Vec::new(), unreadable, stopped_at: VecDeque::new() };
        Self { inbox: Arc::new(Inbox::new()), apply_loop: Arc::new(Mutex::new(apply_loop)) }
    }

    pub fn push(&self, task: ApplyTask) {
        self.inbox.push(task);
    }

    /// Applies on the calling thread. Returns the entries instead if apply is busy, has queued tasks, or would have to
    /// wait. Only the one thread that pushes may call this, and it needs a stack of [`TXN_STACK_BYTES`].
    pub(crate) fn try_apply(&self, committed: Vec<CommittedEntry>) -> Result<(), Vec<CommittedEntry>> {
        match self.apply_loop.try_lock() {
            Some(mut apply_loop) if self.inbox.is_empty() && apply_loop.unreadable.is_none() => {
                let mut entries = committed.into();
                apply_loop.apply_readable(&mut entries);
                if entries.is_empty() { Ok(()) } else { Err(entries.into()) }
            }
            Some(_) | None => Err(committed),
        }
    }

    fn run(&self) {
        let mut tasks = Vec::new();
        loop {
            self.inbox.wait(IDLE_WAIT);
            if self.run_turn(&mut tasks) {
                return;
            }
        }
    }

    /// Runs all queued tasks. Returns whether one was [`ApplyTask::Stop`]. `tasks` is empty before and after.
    pub fn run_turn(&self, tasks: &mut Vec<ApplyTask>) -> bool {
        let mut apply_loop = self.apply_loop.lock();
        self.inbox.take(tasks, Duration::ZERO);
        let mut entries = Vec::new();
        let mut stop = false;
        for task in tasks.drain(..) {
            match task {
                ApplyTask::Apply(committed) => entries.extend(committed),
                ApplyTask::Read(reads) => apply_loop.reads.extend(reads),
                ApplyTask::Install(index) => {
                    apply_loop.apply(std::mem::take(&mut entries));
                    apply_loop.install(index);
                }
                ApplyTask::Stop => stop = true,
            }
        }
        apply_loop.apply(entries);
        stop
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    /// Takes back a [`Resolution::Stop`], so that the next turn asks the handler again. The simulation's handler can't
    /// block.
    #[cfg(any(test, feature = "testing"))]
    pub fn resume(&self) {
        if let Some(unreadable) = &mut self.apply_loop.lock().unreadable {
            unreadable.resolution = None;
        }
    }
}

struct ApplyLoop {
    parts: ApplyParts,
    /// Reads whose read index is not applied yet. Bounded by the requests that may wait on the I/O workers.
    reads: Vec<(Index, Waiter)>,
    unreadable: Option<UnreadableEntry>,
    /// The entries from a [`Resolution::Stop`] on. The raft thread bounds the unapplied entries.
    stopped_at: VecDeque<CommittedEntry>,
}

/// An entry whose data can't be read.
struct UnreadableEntry {
    index: Index,
    error: Option<StorageError>,
    /// `None` until the handler has decided.
    resolution: Option<Resolution>,
}

impl ApplyLoop {
    fn apply(&mut self, committed: Vec<CommittedEntry>) {
        let mut entries = VecDeque::from(committed);
        if !self.stopped_at.is_empty() {
            self.stopped_at.append(&mut entries);
            entries = std::mem::take(&mut self.stopped_at);
        }
        self.apply_readable(&mut entries);
        while !entries.is_empty()
            && let (Some(unreadable), Some(handler)) = (&mut self.unreadable, &mut self.parts.corruption)
            && unreadable.resolution.is_none()
        {
            unreadable.resolution = Some(handler.resolve(unreadable.index, unreadable.error.as_ref()));
            self.apply_readable(&mut entries);
        }
        if !entries.is_empty() {
            self.stopped_at = entries;
        }
    }

    /// Whether the next entry has to wait for a resolution, or for the next start.
    fn is_blocked(&self) -> bool {
        self.unreadable.as_ref().is_some_and(|unreadable| {
            unreadable.index == self.parts.applied.index.next()
                && matches!(unreadable.resolution, None | Some(Resolution::Stop))
        })
    }

    /// Applies entries until one is blocked.
    fn apply_readable(&mut self, entries: &mut VecDeque<CommittedEntry>) {
        while !entries.is_empty() && !self.is_blocked() {
            self.parts.shared.begin_apply();
            self.apply_batch(entries);
            // Responds after each batch, so that no request waits for later batches.
            self.release_reads();
            self.parts.delivery.send();
        }
        self.release_reads();
        self.parts.delivery.send();
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the clock seam of apply: how long a batch took, for metrics and log"
    )]
    fn apply_batch(&mut self, waiting: &mut VecDeque<CommittedEntry>) {
        let begun = Instant::now();
        let mut stopwatch = Stopwatch::start();
        let (mut entries, mut bytes) = (0, 0);
        let level_before = self.parts.applier.level();
        let mut results = Vec::with_capacity(waiting.len().min(BATCH_ENTRIES_MAX));
        let mut reconfigured = Vec::new();
        let mut tapped = self.parts.tap.begin(self.parts.applied.index);
        while let Some(CommittedEntry { entry, waiter }) = waiting.pop_front() {
            let (index, applied) = (entry.index, self.parts.applied.index);
            assert!(index == applied.next(), "entry {index} applied after {applied}");
            let origin = if matches!(waiter, Waiter::None) { EntryOrigin::Remote } else { EntryOrigin::Local };
            let Some(result) = self.apply_entry(&entry, origin) else {
                waiting.push_front(CommittedEntry { entry, waiter });
                break;
            };
            entries += 1;
            bytes += entry.data.len() as u64;
            self.parts.applied = LastApplied { index, term: entry.term };
            self.parts.applier.sample(&entry);
            tapped.begin_entry(&entry);
            self.parts.tap.finish_entry(&mut tapped, &result);
            self.record_metrics(&result, &mut stopwatch);
            match self.parts.applier.take_reconfiguration() {
                Some(reconfiguration) => {
                    reconfigured.push(RaftEvent::Reconfigured { index, reconfiguration, waiter, result });
                }
                // The response to a nested transaction may be far larger than its entry, and a replay has many.
                None if matches!(waiter, Waiter::None) => results.push((waiter, Ok(Reply::Empty))),
                None => results.push((waiter, result)),
            }
            let was_unreadable = self.unreadable.as_ref().is_some_and(|unreadable| unreadable.index == index);
            if entries == BATCH_ENTRIES_MAX || was_unreadable || self.parts.applier.is_batch_full() {
                break;
            }
        }
        let applied = begun.elapsed();
        self.parts.tap.sync(&tapped);
        // Before the commit, or a measurement in between would count this batch twice.
        self.parts.sizes.add_counted_bytes(bytes);
        let needs = self.parts.applier.take_replay_needs();
        let committed = self.parts.applier.commit(self.parts.applied);
        let committed = committed.unwrap_or_else(|error| self.exit_on(&error));
        if bytes >= MEASURED_BYTES_MIN {
            self.parts.sizes.set_store_sizes(self.parts.applier.store().sizes());
        }
        // A failed attempt has nothing to protect, and a flush would meet the same read error.
        if entries > 0 {
            self.finish_unreadable(needs);
        }
        if self.parts.applier.level() != level_before {
            self.begin_value_files();
        }
        self.parts.tap.add(tapped, self.parts.applied.index, self.parts.applier.revision());
        let took = begun.elapsed();
        metrics::get().disk.backend_commit_seconds.record((took - applied).as_secs_f64());
        let slow_after = self.parts.slow_after;
        if took > slow_after {
            metrics::get().server.slow_applies.increment(1);
            warn!("apply request took too long", took = took, "expected-duration" = slow_after, entries = entries);
        }
        assert!(
            results.len() + reconfigured.len() == entries,
            "{entries} entries up to {} have {} answers and {} ConfChanges",
            self.parts.applied.index,
            results.len(),
            reconfigured.len()
        );
        // Watchers get a change before its writer does, because etcd notifies inside the write.
        self.parts.feed.publish(committed);
        self.announce(reconfigured);
        for (waiter, result) in results {
            self.parts.delivery.add(waiter, result);
        }
    }

    /// Begins the value files as soon as the level allows them, so that a new cluster has no large values to convert.
    fn begin_value_files(&self) {
        if self.parts.applier.level().require(Feature::ValueFiles).is_ok() {
            // After a failure the disk thread tries again, and reports it.
            self.parts.applier.store().begin_value_files().ok();
        }
    }

    /// Applies or refuses one entry. `None` if it has to wait for a resolution.
    fn apply_entry(&mut self, entry: &LogEntry, origin: EntryOrigin) -> Option<ProposalResult> {
        let (index, term) = (entry.index, entry.term);
        if let Some(unreadable) = self.unreadable.as_ref().filter(|unreadable| unreadable.index == index) {
            match unreadable.resolution? {
                Resolution::Repeat => {}
                Resolution::Refuse => {
                    let entry = LastApplied { index, term };
                    return Some(Err(self
                        .parts
                        .applier
                        .refuse_unreadable(entry, &cause_of(unreadable.error.as_ref()))));
                }
                Resolution::Stop => return None,
            }
        }
        match self.parts.applier.apply(entry.clone(), origin) {
            Ok(result) => Some(result),
            Err(error) if self.parts.applier.is_repeatable() && self.parts.corruption.is_some() => {
                self.unreadable = Some(UnreadableEntry { index, error: Some(error), resolution: None });
                None
            }
            Err(error) => self.exit_on(&error),
        }
    }

    /// Notifies the handler of a committed batch that had the unreadable entry, or one that might become so.
    fn finish_unreadable(&mut self, needs: ReplayNeeds) {
        let applied = self.parts.applied.index;
        if !needs.is_empty()
            && let Some(handler) = &mut self.parts.corruption
        {
            handler.protect_replay(needs, applied);
        }
        if let Some(unreadable) = self.unreadable.take_if(|unreadable| unreadable.index <= applied)
            && let Some(handler) = &mut self.parts.corruption
        {
            handler.finish(unreadable.index);
        }
    }

    /// Reports to the other threads what a committed batch has changed.
    fn announce(&mut self, reconfigured: Vec<RaftEvent>) {
        if !reconfigured.is_empty() {
            (self.parts.members_changed)();
        }
        if self.parts.applier.take_plugins_changed() {
            (self.parts.plugins_changed)();
        }
        for event in reconfigured {
            self.parts.raft.push(event);
        }
        self.parts.shared.set_level(self.parts.applier.level());
        self.parts.shared.set_applied(self.parts.applied.index);
        for revision in self.parts.applier.take_compactions() {
            self.parts.compactions.push(revision);
        }
    }

    /// Records the metrics of the entry that was just applied.
    fn record_metrics(&mut self, result: &ProposalResult, stopwatch: &mut Stopwatch) {
        let Some(command) = self.parts.applier.take_command() else { return };
        // A read of a compacted revision counts as a success, as in etcd.
        let succeeded = matches!(result, Ok(_) | Err(Refusal::Compacted));
        metrics::get().latencies.applies.record(command, succeeded, stopwatch.lap());
    }

    /// Installs the received Raft snapshot at `index`.
    fn install(&mut self, index: Index) {
        metrics::get().server.snapshot_applies.set(1.0);
        let InstalledStore { store, writer, applied, switch_readers } = (self.parts.install)(index);
        let before = self.parts.applied.index;
        assert!(
            applied.index == index && index > before,
            "a Raft snapshot at index {} was installed for index {index}, over a store at index {before}",
            applied.index
        );
        let replaced = self.parts.applier.replace(&store, writer, switch_readers);
        replaced.unwrap_or_else(|error| self.exit_on(&error));
        self.parts.applied = applied;
        self.stopped_at.clear();
        // The sender may not have compacted physically yet. The disk thread finds out.
        self.parts.compactions.push(store.compacted());
        self.parts.sizes.set_store_sizes(store.sizes());
        info!("applied snapshot", "snapshot-index" = applied.index.get(), revision = store.revision().0);
        self.parts.tap.restart_at(applied.index, store.revision());
        self.parts.feed.replace_store(store);
        (self.parts.members_changed)();
        (self.parts.plugins_changed)();
        self.parts.shared.set_level(self.parts.applier.level());
        self.parts.shared.set_applied(applied.index);
        self.parts.raft.push(RaftEvent::SnapshotInstalled { index });
        metrics::get().server.snapshot_applies.set(0.0);
        self.release_reads();
    }

    fn release_reads(&mut self) {
        let applied = self.parts.applied.index;
        for (_, waiter) in self.reads.extract_if(.., |(index, _)| *index <= applied) {
            self.parts.delivery.add(waiter, Ok(Reply::Empty));
        }
    }

    /// Ends the process. Memory may be ahead of the store, and only a restart reconciles them.
    fn exit_on(&mut self, error: &StorageError) -> ! {
        if let Some(handler) = &mut self.parts.corruption {
            handler.fail(error);
        }
        if matches!(error, StorageError::TooNew { .. }) {
            fatal!("the data needs a newer build; the member stops, and its data is intact", error = error.to_string());
        }
        fatal!("the store failed; the member stops so that nothing is lost", error = error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crossbeam_channel::{Receiver, bounded};
    use kuorum_base::budget::Budget;
    use kuorum_proto::etcdserverpb::{CompactionRequest, PutRequest};
    use kuorum_state::alarm::Alarms;
    use kuorum_state::cluster::{ClusterId, HeaderFields, MemberId, Members};
    use kuorum_state::command::Command;
    use kuorum_state::lease::Leases;
    use kuorum_state::policy::plugins::PluginRegistry;
    use kuorum_state::watch;
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::revision::Revision;
    use kuorum_store::mvcc::{self, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_wal::{EntryKind, LogEntry, Term};

    use super::*;
    use crate::consensus::pending::Mailboxes;

    fn waiter() -> (Waiter, Receiver<ProposalResult>) {
        let (sender, receiver) = bounded(1);
        (Waiter::Thread(sender), receiver)
    }

    fn committed(index: u64, command: Command, waiter: Waiter) -> CommittedEntry {
        let entry = LogEntry {
            term: Term::new(1),
            index: Index::new(index),
            kind: EntryKind::Normal,
            data: command.encode(0, kuorum_state::command::AdmissionStamp::default()),
        };
        CommittedEntry { entry, waiter }
    }

    fn put(key: &str) -> Command {
        Command::Put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() })
    }

    fn compact(revision: i64) -> Command {
        Command::Compact(CompactionRequest { revision, physical: false })
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the watch thread wants to know when the process started")]
    fn answers_come_after_the_commit_and_reads_after_their_index() {
        let directory = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&directory.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::small(directory.path().join("index"), 3);
        let (store, writer, applied) = mvcc::open(storage, floor, options).unwrap();
        let header_fields = Arc::new(HeaderFields::new(ClusterId(1), MemberId(1)));
        let options = watch::WatchOptions {
            fragment_bytes: 1 << 20,
            progress_interval_ms: 1_000,
            feed_bytes_max: 1 << 20,
            recent_bytes_max: 1 << 20,
            stream_bytes_max: 1 << 20,
            budget: Budget::new(1 << 20),
            limits: watch::WatchLimits::SMALL,
        };
        let (_hub, feed, watching) = watch::start(store.clone(), header_fields, options, Instant::now()).unwrap();
        let shared = Arc::new(SharedStatus::new(Index::new(0), 0));
        let compactions = CompactionQueue::new(store.compacted());
        let to_compact = compactions.due().clone();
        assert_eq!(to_compact.recv().unwrap(), Revision(-1));
        let parts = ApplyParts {
            applier: Applier::new(
                writer,
                Leases::new(1),
                Alarms::default(),
                Members::new(Vec::new()),
                PluginRegistry::default(),
            ),
            delivery: ResultBatch::new(Mailboxes::new(0)),
            shared: Arc::clone(&shared),
            feed,
            tap: BackupTap::default(),
            compactions,
            applied,
            raft: Arc::new(Inbox::new()),
            members_changed: Box::new(|| ()),
            plugins_changed: Box::new(|| ()),
            install: Box::new(|_| unreachable!("nothing arrives here")),
            corruption: None,
            sizes: DiskUsage::default(),
            slow_after: Duration::MAX,
        };
        let (queue, thread) = start(parts).unwrap();

        let (early, early_read) = waiter();
        let (late, late_read) = waiter();
        queue.push(ApplyTask::Read(vec![(Index::new(0), early), (Index::new(3), late)]));
        assert_eq!(early_read.recv().unwrap(), Ok(Reply::Empty));
        let (refused, refusal) = waiter();
        queue.push(ApplyTask::Apply(vec![committed(1, put("a"), Waiter::None), committed(2, compact(99), refused)]));
        assert_eq!(refusal.recv().unwrap(), Err(Refusal::FutureRevision));
        assert_eq!((shared.applied(), store.revision()), (Index::new(2), Revision(2)));
        assert!(late_read.is_empty(), "read before its index is applied");
        queue.push(ApplyTask::Apply(vec![committed(3, compact(2), Waiter::None)]));
        assert_eq!(late_read.recv().unwrap(), Ok(Reply::Empty));
        assert_eq!(to_compact.recv().unwrap(), Revision(2));

        // Applies on this thread, unless apply is busy.
        let here = vec![committed(4, put("here"), Waiter::None)];
        let here = {
            let _under_way = queue.apply_loop.lock();
            queue.try_apply(here).unwrap_err()
        };
        queue.try_apply(here).unwrap();
        assert_eq!(shared.applied(), Index::new(4));

        // The entries before the stop are applied first, in more than one batch.
        let count = 2 * BATCH_ENTRIES_MAX as u64 + 1;
        queue.push(ApplyTask::Apply((5..5 + count).map(|index| committed(index, put("b"), Waiter::None)).collect()));
        queue.push(ApplyTask::Stop);
        thread.join().unwrap();
        assert_eq!(shared.applied(), Index::new(4 + count));
        assert_eq!(store.revision(), Revision(3 + i64::try_from(count).unwrap()));
        watching.stop();
    }
}
