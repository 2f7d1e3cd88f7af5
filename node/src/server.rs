//! Assembles a member: opens its data directory, starts its threads, and stops them in reverse order.
//!
//! `kuorum_lifecycle` decides how the member gets its data, opens it, heals it, and decides when the member may leave.
//!
//! - `follow` keeps a copy of a running etcd until it takes its place. `inherited_quota` keeps the headroom that etcd
//!   had.
//! - `bootstrap` completes a new cluster, and `initial_policies` gives it its plugins.
//! - `restore_target` runs the plugin that `--restore-from` names. `restart` starts a member anew in the same
//!   process. `failed_start` keeps a pod up to report why its member can't start.
//! - `handles` holds the handles that the threads share. `saved_logins` keeps tokens across a restart.
//! - `store` and `raft` start the apply, watch, disk, raft and WAL threads, and the peer connections.
//! - `background`, `backups` and `plugins` start the background jobs.
//! - `api` starts the listeners and the I/O workers. `signals` handles OS signals and systemd.

mod api;
mod background;
mod backup_survey;
mod backups;
mod bootstrap;
mod failed_start;
mod follow;
mod handles;
mod inherited_quota;
mod initial_policies;
mod logins;
mod monitoring;
mod peer_handshakes;
mod plugins;
mod raft;
mod restart;
mod restore_target;
mod saved_logins;
mod signals;
mod store;
mod trusted_keys;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Result;
use backup_survey::BootstrapSurvey;
use crossbeam_channel::Sender;
pub use failed_start::report_refused_flags;
use handles::SharedHandles;
use kuorum_api::audit::AuditLog;
use kuorum_api::rpc;
use kuorum_api::service::Node;
use kuorum_api::service::monitor::leadership::LeaderPriority;
use kuorum_base::clock::throttle;
use kuorum_base::files::ballast;
use kuorum_base::machine::{self, Machine};
use kuorum_base::progress::{self, LineOutput};
use kuorum_base::{error, info, metrics, warn};
use kuorum_config::{self as config, Config, MetricsDetail, Options, Url};
use kuorum_lifecycle::dir::{DirLock, MemberDir};
use kuorum_lifecycle::error::Removed;
use kuorum_lifecycle::force_request;
use kuorum_lifecycle::membership::REMOVAL_TEXT;
use kuorum_lifecycle::open::DataDir;
use kuorum_lifecycle::peers::http::new_runtime;
pub(crate) use kuorum_lifecycle::recovery;
use kuorum_lifecycle::review::Review;
use kuorum_lifecycle::running::{departure, reconcile, standby};
use kuorum_lifecycle::start::{self, Opened, StartParts};
use kuorum_member::flags::{level_max, ttl_seconds_min, url_texts};
use kuorum_member::member_state::{SharedMemberState, StartFailure};
use kuorum_net::tls::MemberTls;
use kuorum_state::watch::WatchLimits;
use kuorum_store::mvcc::MvccLimits;
use restore_target::RestoreTarget;

/// Like [`run_with_options`], with the default options.
pub fn run(config: Config) -> Result<()> {
    run_with_options(config, &Options::default())
}

/// Serves until SIGTERM or SIGINT, or until the member is removed from its cluster.
///
/// # Errors
/// One sentence that says what prevents the start, where, and what to do. Nothing on disk changes before the listeners
/// are bound and the data directory is verified to be this member's. A member in a pod of the Helm chart reports such
/// an error on its URLs instead, and tries again.
pub fn run_with_options(config: Config, options: &Options) -> Result<()> {
    prepare_process(options);
    let earlier_failure = failed_start::report_earlier(&config, options)?;

    serve(&config, options, earlier_failure.clone()).or_else(|error| {
        restart::wait_if_under_way();
        if !error.is::<Removed>() {
            failed_start::retry_in_pod(&config, options, &error, earlier_failure.as_ref());
        }
        let Removed(reason) = error.downcast()?;
        warn!(REMOVAL_TEXT, reason = reason);
        signals::report_ready();
        Ok(())
    })
}

#[expect(clippy::disallowed_methods, reason = "the clock seam: monotonic time of the process starts here")]
fn serve(config: &Config, options: &Options, earlier_failure: Option<StartFailure>) -> Result<()> {
    let started = Instant::now();
    metrics::calibrate_clock();
    let plugins = plugins::PluginSettings::read(config, options)?;
    let logins = logins::from_config(&config.auth.tokens)?;
    let security = load_tls(config)?;
    let member_state = SharedMemberState::new(config, options);
    member_state.update(|state| state.start_failure = earlier_failure);
    // A running etcd has the ports.
    let listeners = (!follow::is_needed(config)?).then(|| api::bind(&config.listen, &security)).transpose()?;
    let listeners = listeners.map(|bound| bound.telling(&member_state)).transpose()?;
    let audit = config.audit.as_ref().map(AuditLog::start).transpose()?;
    let mut signals = signals::watch(audit.clone())?;
    log_startup(config);
    reconcile::publish_desired(options, &member_state)?;
    let policies = match initial_policies::read(config, &plugins) {
        // A member that joins needs no such file. An initial member reads it again.
        Err(error) if options.auto_join => {
            warn!(
                "--initial-policies is not valid; this member can join a cluster, but can't bootstrap a new one",
                error = format!("{error:#}")
            );
            None
        }
        read => read?,
    };
    progress::show(Some(LineOutput::Log));
    release_ballast(config);
    let (mvcc_limits, watch_limits) = store::limits(options);
    let open = |listeners: &rpc::BoundListeners| {
        let survey = BootstrapSurvey::new(config, &plugins, policies.as_ref());
        open(config, options, mvcc_limits, listeners, &member_state, &survey, &plugins)
    };
    let (listeners, Opened { location, data }) = match listeners {
        Some(listeners) => {
            let opened = open(&listeners)?;
            security.save_self_signed()?;
            (listeners, opened)
        }
        None => follow::run(config, mvcc_limits, &security, &mut signals, &open)?,
    };
    member_state.update(|state| {
        state.data = Some(data.summary());
        state.restore_claim = data.dir.restore_claim(data.identity.cluster_id);
    });
    progress::show(None);
    let config = &location.config;
    let data_dir_id = data.id;
    start_metrics(config, &data);
    let handles = SharedHandles::new(config, &data, security, logins, member_state, started);
    let handles = handles.map_err(|error| start::mark_if_corrupt(config, error))?;
    MemberDir::watch_names(config, handles.state.store.clone())?;
    let policies = initial_policies::PendingPolicies::find(config, &plugins, policies)?;
    let parts = MemberParts { data, watch_limits, plugin_settings: plugins, options };
    let member = RunningMember::start(config, &handles, parts)?;
    let parts = api::ApiStartParts { listeners, audit, data_dir_id, policies };
    let api_server = api::start(config, &handles, &member.node, parts)?;
    start_healing(config, options, &handles)?;
    if let Some(signal) = signals.wait(&handles.links.removed) {
        info!("received signal; shutting down", signal = signal);
        if options.auto_join {
            let record = |text| member.node.monitor.events.record("member", text);
            reconcile::wait_until_spare(&handles.local, || signals.take().is_some(), record);
        }
        raft::transfer_leadership(&member.node);
    } else {
        // systemd takes an exit before this for a failure, and would start the member again.
        signals::report_ready();
        raft::wait_until_not_leader(&member.node, 2 * config.raft.election_timeout);
    }
    background::exit_if_store_lacks_space(Arc::clone(&member.node));
    api_server.stop();
    kuorum_maintenance::background::scrub::rescue_deleted_files(&member.node.store.get(), &handles.wal);
    member.stop()?;
    MemberDir::exit_if_displaced(config, &handles.state.store);
    info!("stopped");
    kuorum_base::logging::flush();
    // Everything is on disk. Closing the storage engine in order would only delay the exit.
    std::process::exit(0)
}

/// Sets what must hold before any thread starts.
fn prepare_process(options: &Options) {
    abort_on_panic();
    machine::raise_open_files_max();
    if options.test_normal_priority {
        throttle::keep_normal_priority();
    }
}

/// Makes room for the small files of a start. The ballast of a member that still runs is left alone.
fn release_ballast(config: &Config) {
    let member_dir = MemberDir::of(config);
    for dir in [member_dir.path(), member_dir.wal_dir()] {
        if ballast::is_too_full_for_start(dir) && member_dir.check_is_unused().is_ok() {
            ballast::release_for_start(dir);
        }
    }
}

/// Reloads the files from the outset: a corrected certificate may be what ends the wait for other members.
fn load_tls(config: &Config) -> Result<MemberTls> {
    let security = MemberTls::load(&config.tls)?;
    security.clone().start_reloading()?;
    Ok(security)
}

/// Opens the data directory, after any wait for other members.
fn open(
    config: &Config,
    options: &Options,
    limits: MvccLimits,
    listeners: &rpc::BoundListeners,
    state: &SharedMemberState,
    survey: &BootstrapSurvey<'_>,
    plugins: &plugins::PluginSettings,
) -> Result<Opened> {
    let parts = StartParts {
        config,
        options,
        limits,
        state,
        survey_backups: &|restored| survey.run(restored),
        highest_backed_up: &|| survey.highest_revision(),
        download: &|from, dir| RestoreTarget::new(config, options, plugins).download(from, dir),
        while_unavailable: &|startup_responder, work| listeners.while_unavailable(state, startup_responder, work),
    };
    let forced = start::run_if_requested(&parts)?;
    if options.auto_join {
        let own = config.clone();
        force_request::watch(config, move || restart::in_place(&own))?;
    }
    forced.map_or_else(|| start::run(&parts), Ok)
}

/// Starts the threads that notice and mend what is wrong with this member. They run until the process ends.
fn start_healing(config: &Config, options: &Options, handles: &SharedHandles) -> Result<()> {
    let state = &handles.state;
    let links = &handles.links;
    links.membership.clone().start(config, options)?;
    departure::start_scrub(&handles.local, handles.wal.clone())?;
    let review = Review {
        dir: MemberDir::of(config),
        store: state.store.clone(),
        consensus: links.handle.clone(),
        alarms: state.alarms.clone(),
        membership: links.membership.clone(),
        state: handles.member_state.clone(),
    };
    review.start()?;
    if options.is_standby {
        standby::start(config, &handles.local, handles.member_state.clone())?;
    }
    if options.auto_join {
        reconcile::start(options, &handles.local, handles.member_state.clone())?;
    }
    Ok(())
}

fn log_machine() {
    let Machine { cores, memory_bytes, open_files } = Machine::measure();
    info!(
        "measured the machine",
        cores = cores as u64,
        "memory-bytes" = memory_bytes,
        "open-files" = open_files.unwrap_or(u64::MAX),
        "io-workers" = u64::from(machine::parallelism())
    );
}

/// Logs etcd's startup line, with the effective configuration.
fn log_startup(config: &Config) {
    let joined = |urls: &[Url]| url_texts(urls).join(",");
    let cluster = &config.cluster;
    let members = cluster.initial.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    info!(
        "starting an etcd server",
        "etcd-version" = config::ETCD_VERSION,
        "kuorum-version" = crate::VERSION,
        "git-sha" = crate::COMMIT,
        "max-feature-level" = u64::from(level_max(config).0),
        name = config.member.name,
        "data-dir" = config.member.data_dir.display().to_string(),
        "wal-dir" = config.member.wal_dir().display().to_string(),
        "heartbeat-interval" = config.raft.heartbeat_interval,
        "election-timeout" = config.raft.election_timeout,
        "pre-vote" = config.raft.pre_vote,
        "snapshot-count" = config.raft.snapshot_entries,
        "snapshot-catchup-entries" = config.raft.catch_up_entries,
        "initial-advertise-peer-urls" = joined(&cluster.advertise_peer_urls),
        "listen-peer-urls" = joined(&config.listen.peer),
        "advertise-client-urls" = joined(&cluster.advertise_client_urls),
        "listen-client-urls" = joined(&config.listen.client),
        "initial-cluster" = members.collect::<Vec<_>>().join(","),
        "initial-cluster-state" = if cluster.joins_existing { "existing" } else { "new" },
        "initial-cluster-token" = cluster.token,
        // The only supported value, whatever the flag says.
        "v2-deprecation" = "write-only",
        "max-request-bytes" = config.limits.request_bytes_max,
        "max-client-buffer-bytes" = handles::client_buffer_bytes_max(&config.limits)
    );
    log_machine();
}

/// Aborts the process on any panic, since the thread's invariants no longer hold.
fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        restart::wait_if_under_way();
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        let what = panic.payload_as_str().unwrap_or("no message");
        start::exit_if_opening(what);
        error!("the server panicked; the process aborts", what = what, place = location);
        kuorum_base::logging::flush();
        std::process::abort();
    }));
}

/// The running threads of a member, below the API layer.
struct RunningMember {
    node: Arc<Node>,
    store: store::RunningStore,
    raft: raft::RunningRaft,
    backups: kuorum_backup::BackupThreads,
    background: background::BackgroundThreads,
    events: JoinHandle<()>,
    logins: Option<JoinHandle<()>>,
    /// Dropping it stops the periodic threads.
    stop: Sender<()>,
    /// Held until everything else has stopped.
    _lock: DirLock,
}

/// The data and settings that a member's threads start with.
struct MemberParts<'a> {
    data: DataDir,
    watch_limits: WatchLimits,
    plugin_settings: plugins::PluginSettings,
    options: &'a Options,
}

impl RunningMember {
    fn start(
        config: &Config,
        handles: &SharedHandles,
        MemberParts { data, watch_limits, plugin_settings, options }: MemberParts<'_>,
    ) -> Result<Self> {
        if let Some((url, target)) = &plugin_settings.own_target {
            handles.loaded_plugins.set_own_target(url.clone(), &target.source);
        }
        let (stop, stopped) = crossbeam_channel::bounded(0);
        let logins = saved_logins::start(handles, data.id, stopped.clone())?;
        let (durability, sync_requested) = crossbeam_channel::bounded(1);
        let members_changed = raft::members_changed(config, handles);
        let plugin_changes = plugins::PluginChanges::new();
        let parts = store::StoreStartParts {
            watch_limits,
            name: data.store_name,
            writer: data.writer,
            applied: data.applied,
            members_changed,
            plugins_changed: plugin_changes.changed(),
            durability: sync_requested,
            stop: stopped.clone(),
        };
        let store = store::start(config, handles, parts)?;
        let parts = raft::RaftStartParts {
            log: data.log,
            recovered: data.recovered,
            applied: data.applied,
            apply: store.apply_queue.clone(),
            durability: durability.clone(),
        };
        let raft = raft::start(config, handles, parts)?;
        let (monitor, events) = monitoring::start(config, &handles.member_dir, stopped.clone())?;
        let node = Arc::new(api::node(
            config,
            options,
            handles,
            &store,
            monitor.with_leader_priority(LeaderPriority::new(options.leader_priority, options.prioritized.clone())),
            plugin_settings.trusted_keys.clone(),
            plugin_changes.listen(),
        )?);
        let background =
            background::start(config, handles, &node, plugin_settings.external.clone(), durability, &stopped)?;
        let backups = backups::start(config, options, handles, &stopped)?;
        plugins::start(handles, plugin_changes, plugin_settings, stopped)?;
        Ok(Self { node, store, raft, backups, background, events, logins, stop, _lock: data.lock })
    }

    /// Stops in reverse order: the jobs that propose, then Raft and the WAL, then the store.
    fn stop(self) -> Result<()> {
        drop(self.stop);
        self.background.stop();
        self.raft.stop();
        self.store.stop()?;
        self.backups.finish();
        join(self.events);
        self.logins.into_iter().for_each(join);
        Ok(())
    }
}

fn start_metrics(config: &Config, data: &DataDir) {
    let quota_bytes = config.limits.quota_bytes.map_or(0, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
    let identity = metrics::ServerIdentity {
        server_version: config::ETCD_VERSION,
        cluster_version: &data.members.versions().cluster.short(),
        server_id: &data.identity.member_id.to_string(),
        quota_bytes,
    };
    metrics::start(config.http.metrics == MetricsDetail::Extensive, &identity);
    metrics::get().set_build(crate::VERSION, crate::COMMIT);
    for (name, stage, is_on) in config.gates.list() {
        metrics::get().set_feature_gate(name, stage, is_on);
    }
}

fn exit_without_thread(error: &std::io::Error) -> ! {
    restart::wait_if_under_way();
    kuorum_base::fatal!("a thread can't be started", error = error.to_string())
}

fn join(thread: JoinHandle<()>) {
    thread.join().expect("a thread of the node ends the process rather than panic");
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
