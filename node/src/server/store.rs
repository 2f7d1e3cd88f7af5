//! Starts the threads that own the store: apply writes it, watch publishes the changes, disk compacts and defragments
//! it.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use kuorum_api::rpc;
use kuorum_base::{fatal, info, warn};
use kuorum_config::{Config, Options};
use kuorum_lifecycle::dir::{Marker, MemberDir, current};
use kuorum_lifecycle::disposal;
use kuorum_lifecycle::divergence::UNKNOWN_MEMBER;
use kuorum_lifecycle::error::FileError;
use kuorum_lifecycle::running::entries::UnreadableEntries;
use kuorum_lifecycle::running::fetch::fetch;
use kuorum_maintenance::background::{DiskHandle, disk};
use kuorum_raft::apply_thread;
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_raft::consensus::pending::ResultBatch;
use kuorum_raft::snapshot_transfer;
use kuorum_state::apply::{Applier, CompactionQueue};
use kuorum_state::watch::{self, WatchHub, WatchLimits};
use kuorum_store::mvcc::{CurrentStore, LastApplied, MvccLimits, Store, StoreWriter};
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::handles::SharedHandles;
use super::{join, millis};

/// How long shutdown waits for running disk work, such as a compaction. Interrupted work resumes at the next start.
const DISK_STOP_GRACE: Duration = Duration::from_millis(500);
const DISK_STOP_POLL: Duration = Duration::from_millis(5);
/// How often, and how many times, a replaced store is checked for readers before it is removed.
const OLD_STORE_POLL: Duration = Duration::from_millis(100);
const OLD_STORE_POLLS_MAX: u32 = 300;
/// The bytes of changes that may be queued for the watch thread.
const WATCH_FEED_BYTES_MAX: usize = 64 << 20;
/// The bytes of recent changes that are cached for watchers that lag slightly. That is 1,600 pods with their previous
/// values.
const WATCH_RECENT_BYTES_MAX: usize = 48 << 20;
/// The bytes that may be buffered for one watch stream. For a client that reads fast, this grows to 8 MiB.
const WATCH_STREAM_BYTES_MAX: usize = 256 << 10;

/// The parts and callbacks that only these threads need.
pub(super) struct StoreStartParts {
    pub(super) watch_limits: WatchLimits,
    /// The name of the store's directory.
    pub(super) name: String,
    pub(super) writer: StoreWriter,
    pub(super) applied: LastApplied,
    pub(super) members_changed: Box<dyn Fn() + Send>,
    pub(super) plugins_changed: Box<dyn Fn() + Send>,
    /// Requests of the raft thread to make the store durable.
    pub(super) durability: Receiver<()>,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

pub(super) struct RunningStore {
    pub(super) hub: WatchHub,
    pub(super) disk_handle: DiskHandle,
    pub(super) apply_queue: apply_thread::ApplyQueue,
    apply: JoinHandle<()>,
    watch: watch::WatchThread,
    disk: JoinHandle<()>,
    store: CurrentStore,
}

pub(super) fn limits(options: &Options) -> (MvccLimits, WatchLimits) {
    match options.test_small_limits {
        true => (MvccLimits::SMALL, WatchLimits::SMALL),
        false => (MvccLimits::SHIPPED, WatchLimits::SHIPPED),
    }
}

pub(super) fn start(config: &Config, handles: &SharedHandles, parts: StoreStartParts) -> anyhow::Result<RunningStore> {
    let (state, links) = (&handles.state, &handles.links);
    let local = Arc::clone(&handles.local);
    state.store.set_value_source(Arc::new(move |corrupt| fetch(&local, corrupt)));
    let store = state.store.get();
    let compactions = CompactionQueue::new(store.compacted());
    let options = watch_options(config, handles, parts.watch_limits);
    let (hub, feed, watch) = watch::start(store, handles.header_fields.clone(), options, handles.started)?;
    let applier = Applier::new(
        parts.writer,
        state.leases.clone(),
        state.alarms.clone(),
        state.members.clone(),
        state.plugins.clone(),
    );
    let applier = applier.with_auth(&state.auth, state.logins.tokens().cloned());
    let (apply_queue, apply) = apply_thread::start(apply_thread::ApplyParts {
        applier,
        delivery: ResultBatch::new(links.reply_router.clone()),
        shared: links.shared.clone(),
        feed,
        tap: handles.tap.clone(),
        compactions: compactions.clone(),
        applied: parts.applied,
        raft: links.inbox.clone(),
        members_changed: parts.members_changed,
        plugins_changed: parts.plugins_changed,
        install: install(MemberDir::of(config), parts.name, handles),
        corruption: Some(Box::new(UnreadableEntries::new(&handles.local, links.inbox.clone(), parts.stop.clone())?)),
        sizes: handles.space.sizes.clone(),
        slow_after: config.upkeep.slow_apply,
    })?;
    let (disk_handle, jobs, reports) = DiskHandle::with_queue();
    let disk = disk::start(disk::DiskParts {
        store: state.store.clone(),
        sizes: handles.space.sizes.clone(),
        admitter: handles.space.admitter.clone(),
        consensus: links.handle.clone(),
        members: state.members.clone(),
        own_id: handles.header_fields.member_id,
        jobs,
        compactions,
        durability: parts.durability,
        snapshot_entries: config.raft.snapshot_entries,
        stop: parts.stop,
        reports,
        compaction_pause: config.compaction.pause,
    })?;
    Ok(RunningStore { hub, disk_handle, apply_queue, apply, watch, disk, store: state.store.clone() })
}

impl RunningStore {
    /// Stops the apply thread, then its consumers, and syncs the store.
    #[expect(clippy::disallowed_methods, reason = "the clock seam: how long the stop has taken")]
    pub(super) fn stop(self) -> anyhow::Result<()> {
        self.apply_queue.push(apply_thread::ApplyTask::Stop);
        join(self.apply);
        self.watch.stop();
        let begun = Instant::now();
        while !self.disk.is_finished() && begun.elapsed() < DISK_STOP_GRACE {
            std::thread::sleep(DISK_STOP_POLL);
        }
        match self.store.get().persist() {
            // The checkpoint thread has logged it. The next start replays the WAL.
            Err(StorageError::NoSpace { .. }) => Ok(()),
            persisted => Ok(persisted?),
        }
    }
}

fn watch_options(config: &Config, handles: &SharedHandles, limits: WatchLimits) -> watch::WatchOptions {
    watch::WatchOptions {
        fragment_bytes: config.limits.request_bytes_max + rpc::MESSAGE_OVERHEAD_BYTES,
        progress_interval_ms: millis(config.upkeep.watch_progress_interval),
        feed_bytes_max: WATCH_FEED_BYTES_MAX,
        recent_bytes_max: WATCH_RECENT_BYTES_MAX,
        stream_bytes_max: WATCH_STREAM_BYTES_MAX,
        budget: handles.budget.clone(),
        limits,
    }
}

/// Returns the callback that replaces the store with a received Raft snapshot. The old store is removed once it has no
/// readers.
fn install(
    member_dir: MemberDir,
    mut name: String,
    handles: &SharedHandles,
) -> Box<dyn FnMut(Index) -> apply_thread::InstalledStore + Send> {
    let (current, consensus) = (handles.state.store.clone(), handles.links.handle.clone());
    let snapshots = handles.links.snapshot_receiver.clone();
    Box::new(move |index| {
        let Some(received) = snapshots.take(index) else {
            fatal!("the received Raft snapshot is missing; a restart requests it again");
        };
        let snapshot_transfer::ReceivedSnapshot { mark, name: new_name, store, writer, applied } = received;
        if disposal::is_contradicted(&current.get(), &store) {
            let leader = consensus.status().leader.unwrap_or(UNKNOWN_MEMBER);
            record_conflict(&member_dir, &current.get(), LogConflict::Fork(leader));
            drop((store, writer));
            // The next start tries again.
            member_dir.retire_store(&new_name).ok();
            fatal!(
                "the leader's Raft snapshot lacks writes of this member, as after a rollback of the others; the member \
                 keeps its data and exits: start it again, and run `kuorum status`"
            );
        }
        if let Err(error) = current::switch(&member_dir, &new_name, &mark) {
            fatal!(
                "member/current can't be written; a restart requests the Raft snapshot again",
                error = error.to_string()
            );
        }
        let old_name = std::mem::replace(&mut name, new_name);
        let (current, member_dir, new_store) = (current.clone(), member_dir.clone(), store.clone());
        let switch_readers = Box::new(move || remove_later(member_dir, old_name, current.replace(new_store), current));
        apply_thread::InstalledStore { store, writer, applied, switch_readers }
    })
}

/// Prepares the exit for a conflict. A member that waits replays no WAL, and the operator chooses a side by its store's
/// revision.
pub(super) fn record_conflict(member_dir: &MemberDir, store: &Store, conflict: LogConflict) {
    member_dir.mark_conflict(conflict);
    if let Err(error) = store.persist() {
        warn!("the store is not flushed, so this member will report an older revision", error = error.to_string());
    }
}

/// Has a store set aside, and not removed, once a Raft snapshot has replaced it.
fn keep(member_dir: &MemberDir, name: &str, store: &Store) -> Result<(), FileError> {
    // Its newest writes are only in the WAL, which the snapshot replaces too.
    if let Err(error) = store.persist() {
        warn!("the store that is set aside may lack its newest writes", error = error.to_string());
    }
    member_dir.write(Marker::Diverged, name)
}

/// Removes a replaced store, after a grace period for its readers.
fn remove_later(member_dir: MemberDir, name: String, store: Store, current: CurrentStore) {
    let remove = move || {
        if disposal::has_other_keys(&store, &current.get())
            && let Err(error) = keep(&member_dir, &name, &store)
        {
            fatal!(
                "a replaced store has writes that the cluster lacks; copy it before the next start",
                store = name,
                error = error.to_string()
            );
        }
        for _ in 0..OLD_STORE_POLLS_MAX {
            std::thread::sleep(OLD_STORE_POLL);
            if store.is_last_handle() {
                break;
            }
        }
        drop(store);
        // Anything that can't be removed here is removed at the next start.
        if let Err(error) = member_dir.retire_store(&name) {
            info!("the rest of the replaced store is removed at the next start", error = error.to_string());
        }
    };
    // If no thread can be started, the store stays until the next start.
    std::thread::Builder::new().name("old-store".into()).spawn(remove).ok();
}
