//! Starts the time-driven background jobs: the clock and space threads, and the scheduler with its jobs.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use kuorum_api::service::Node;
use kuorum_base::clock::now_ms;
use kuorum_base::{logging, warn};
use kuorum_config::{AutoCompaction, Config};
use kuorum_external::ExternalConfig;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_lifecycle::running::comparison::{self, CheckIntervals};
use kuorum_maintenance::background::scheduler::{self, Scheduler};
use kuorum_maintenance::background::{space, timers};
use kuorum_policy::jobs::{client_compactions, compaction_plan, notices, quota};
use kuorum_state::policy::compaction::{AutoCompactionMode, CompactionSchedule};

use super::handles::SharedHandles;
use super::{join, millis};

/// How long a stop waits for one commit of the store on a low disk.
const STOP_COMMIT_WAIT: Duration = Duration::from_secs(2);

pub(super) struct BackgroundThreads {
    clock: JoinHandle<()>,
    scheduler: Scheduler,
}

/// Starts the threads. The clock and space threads end once `stop` is closed. `durability` requests that the store be
/// made durable.
pub(super) fn start(
    config: &Config,
    handles: &SharedHandles,
    node: &Arc<Node>,
    external: ExternalConfig,
    durability: Sender<()>,
    stop: &Receiver<()>,
) -> std::io::Result<BackgroundThreads> {
    let (state, space) = (&handles.state, &handles.space);
    space::start(space::SpaceParts {
        store: state.store.clone(),
        consensus: handles.links.handle.clone(),
        wal: handles.wal.clone(),
        durability,
        dirs: [handles.member_dir.clone(), MemberDir::of(config).wal_dir().to_owned()],
        sizes: space.sizes.clone(),
        free_space: space.free_space.clone(),
        started: handles.started,
        stop: stop.clone(),
    })?;
    let clock = timers::start(timers::TimerParts {
        store: state.store.clone(),
        consensus: handles.links.handle.clone(),
        admitter: space.admitter.clone(),
        leases: state.leases.clone(),
        tokens: state.logins.tokens().cloned(),
        sizes: space.sizes.clone(),
        schedule: CompactionSchedule::new(mode(config.compaction.auto), now_ms(handles.started)),
        fallback: handles.fallback.clone(),
        loaded_plugins: handles.loaded_plugins.clone(),
        registry: state.plugins.clone(),
        members: state.members.clone(),
        member_dir: handles.member_dir.clone(),
        started: handles.started,
        stop: stop.clone(),
    })?;
    Ok(BackgroundThreads { clock, scheduler: start_scheduler(config, handles, Arc::clone(node), external)? })
}

fn start_scheduler(
    config: &Config,
    handles: &SharedHandles,
    node: Arc<Node>,
    external: ExternalConfig,
) -> std::io::Result<Scheduler> {
    let (fallback, cluster_id) = (handles.fallback.clone(), handles.header_fields.cluster_id.0);
    let context = Arc::new(node.job_context());
    let credentials = handles.tls.peers.clone();
    let compactions = config.gates.compact_hash_check.then_some(config.upkeep.compact_hash_check_interval);
    let intervals = CheckIntervals { compactions, full: config.upkeep.corrupt_check_interval };
    scheduler::start(async move || {
        tokio::join!(
            client_compactions::run(Arc::clone(&context), Arc::clone(&node)),
            compaction_plan::run(Arc::clone(&context), Arc::clone(&node), fallback),
            quota::run(Arc::clone(&context), Arc::clone(&node)),
            notices::run(Arc::clone(&context), Arc::clone(&node), external.clone(), cluster_id),
            super::monitoring::check_credentials(&node, external),
            super::monitoring::probe_peers(&node),
            super::peer_handshakes::run(&node),
            comparison::run(Arc::clone(&node.own.lifecycle), credentials, intervals),
        );
    })
}

impl BackgroundThreads {
    /// Cancels the scheduled jobs, whose work the next leader takes up, and waits for the clock thread.
    pub(super) fn stop(self) {
        drop(self.scheduler);
        join(self.clock);
    }
}

/// Ends a stopping process whose store waits for free disk space, which it might do forever. The next start replays the
/// WAL.
pub(super) fn exit_if_store_lacks_space(node: Arc<Node>) {
    let watch = move || {
        loop {
            let commit = node.store.get().running_commit();
            std::thread::sleep(STOP_COMMIT_WAIT);
            if commit.is_some() && commit == node.store.get().running_commit() && node.admitter.is_disk_low() {
                warn!("stopped while the store waits for free disk space; acknowledged writes are in the WAL");
                logging::flush();
                std::process::exit(0);
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("stop-timeout".into()).spawn(watch) {
        warn!("a thread can't be started; on a full disk the stop may hang", error = error.to_string());
    }
}

pub(super) fn mode(auto: AutoCompaction) -> AutoCompactionMode {
    match auto {
        AutoCompaction::Off => AutoCompactionMode::Off,
        AutoCompaction::Periodic(retention) => AutoCompactionMode::Periodic { retention_ms: millis(retention) },
        AutoCompaction::Revision(retention) => AutoCompactionMode::Revision { retention },
    }
}
