//! Assembles a member: opens its data directory, starts its threads, and stops them in reverse order.
//!
//! - `damage`, `data_dir`, `current` and `recovery` open the WAL and the store, and handle corruption.
//! - `discovery`, `join` and `hashes` query other members before this one serves.
//! - `restore`, `predecessor`, `move_in` and `rebuild` make the data directory from a snapshot, etcd's files, or other members.
//! - `base` holds the handles that the threads share.
//! - `store` and `raft` start the apply, watch, disk, raft and WAL threads, and the peer connections.
//! - `upkeep`, `backups` and `plugins` start the background jobs.
//! - `front` starts the listeners and the I/O workers. `signals` handles OS signals and systemd.

mod backups;
mod base;
mod current;
mod damage;
mod data_dir;
mod discovery;
mod front;
mod hashes;
mod join;
mod logins;
mod move_in;
mod plugins;
mod predecessor;
mod raft;
mod rebuild;
pub(crate) mod recovery;
mod restore;
mod signals;
mod store;
mod trusted_keys;
mod upkeep;

use std::fs::File;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam_channel::Sender;
use kuorum_api::audit::Audit;
use kuorum_api::rpc;
use kuorum_api::service::Node;
use kuorum_base::progress::{self, Lines};
use kuorum_base::{error, files, info, metrics};
use kuorum_config::{self as config, Config, MetricsDetail};
use kuorum_net::tls::Security;
use tokio::sync::Notify;

use base::Base;
use data_dir::DataDir;
pub(crate) use rebuild::rebuild;
pub(crate) use restore::{Source, check_is_new, into_new_dir, make_new_dir, open_snapshot};

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// One sentence that says what prevents the start, where, and what to do. Nothing on disk changes before the listeners are
/// bound and the data directory is verified to be this member's.
#[expect(clippy::disallowed_methods, reason = "the clock seam: monotonic time of the process starts here")]
pub fn run(config: Config) -> anyhow::Result<()> {
    let config = &config;
    end_on_panic();
    let started = Instant::now();
    files::raise_limit();
    metrics::prepare();
    let plugins = plugins::Rules::read(&config.plugins)?;
    let logins = logins::of(&config.auth.tokens)?;
    let security = Security::load(&config.tls).map_err(anyhow::Error::msg)?;
    let of_peers = security.peers.clone();
    let listeners = rpc::bind(&config.listen, &security)?;
    let audit = config.audit.as_ref().map(Audit::start).transpose().map_err(anyhow::Error::msg)?;
    let signals = signals::watch(audit.clone())?;
    say_what_starts(config);
    progress::show(Some(Lines::Log));
    let (place, data) = damage::open(config)?;
    progress::show(None);
    let config = &place.config;
    security.keep().map_err(anyhow::Error::msg)?;
    let data_dir = data.number;
    start_metrics(config, &data);
    let base = Base::new(config, &data, (of_peers, logins), started);
    let base = base.map_err(|error| damage::noted(config, error))?;
    let member = Running::start(config, &base, data, plugins)?;
    let front = front::start(config, &base, &member.node, front::Parts { listeners, audit, data_dir })?;
    damage::watch_for(config, &member.node)?;
    if let Some(signal) = signals.wait(&member.departed) {
        info!("received signal; shutting down", signal = signal);
        raft::hand_over(&member.node);
    } else {
        raft::leave(&member.node, 2 * config.raft.election_timeout);
    }
    front.stop();
    member.stop()?;
    info!("stopped");
    kuorum_base::trace::flush();
    // Everything is on disk. Closing the storage engine in order would only delay the exit.
    std::process::exit(0)
}

/// Logs etcd's startup line, with the effective configuration.
fn say_what_starts(config: &Config) {
    let joined = |urls: &[config::Url]| urls.iter().map(config::Url::text).collect::<Vec<_>>().join(",");
    let cluster = &config.cluster;
    let members = cluster.initial.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    info!(
        "starting an etcd server",
        "etcd-version" = config::ETCD_VERSION,
        "kuorum-version" = env!("CARGO_PKG_VERSION"),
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
        "max-client-buffer-bytes" = base::client_buffer_bytes_max(&config.limits)
    );
}

/// Aborts the process on any panic, since the thread's invariants no longer hold.
fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let what = panic.payload_as_str().unwrap_or("no message");
        damage::end_if_opening(what);
        error!("the server panicked; the process aborts", what = what, place = place);
        kuorum_base::trace::flush();
        std::process::abort();
    }));
}

/// The running threads of a member, below the API layer.
struct Running {
    node: Arc<Node>,
    store: store::Running,
    raft: raft::Running,
    backups: kuorum_maintenance::backup::Running,
    upkeep: upkeep::Running,
    /// Notified when this member is removed from the cluster.
    departed: Arc<Notify>,
    /// Dropping it stops the periodic threads.
    stop: Sender<()>,
    /// Held until everything else has stopped.
    _lock: File,
}

impl Running {
    fn start(config: &Config, base: &Base, data: DataDir, rules: plugins::Rules) -> anyhow::Result<Running> {
        let (stop, stopped) = crossbeam_channel::bounded(0);
        let (durability, durability_wanted) = crossbeam_channel::bounded(1);
        let (members_changed, departed) = raft::members_changed(base);
        let news = plugins::News::new();
        let parts = store::Parts {
            name: data.store_name,
            writer: data.writer,
            applied: data.applied,
            members_changed,
            plugins_changed: news.changed(),
            durability: durability_wanted,
            stop: stopped.clone(),
        };
        let store = store::start(config, base, parts)?;
        let parts = raft::Parts {
            log: data.log,
            recovered: data.recovered,
            applied: data.applied,
            apply: store.apply_queue.clone(),
            durability,
        };
        let raft = raft::start(config, base, parts)?;
        let node = Arc::new(front::node(config, base, &store, rules.trusted_keys.clone(), news.listen())?);
        let upkeep = upkeep::start(config, base, &node, &stopped)?;
        let backups = backups::start(config, base, &stopped)?;
        plugins::start(base, news, rules, stopped)?;
        Ok(Running { node, store, raft, backups, upkeep, departed, stop, _lock: data.lock })
    }

    /// Stops in reverse order: the jobs that propose, then Raft and the WAL, then the store.
    fn stop(self) -> anyhow::Result<()> {
        drop(self.stop);
        self.upkeep.stop();
        self.raft.stop();
        self.store.stop()?;
        self.backups.finish();
        Ok(())
    }
}

fn start_metrics(config: &Config, data: &DataDir) {
    let quota_bytes = config.limits.quota_bytes.map_or(0, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
    let identity = metrics::Identity {
        server_version: config::ETCD_VERSION,
        cluster_version: &data.members.versions().cluster.short(),
        server_id: &data.identity.member_id.to_string(),
        quota_bytes,
    };
    metrics::start(config.http.metrics == MetricsDetail::Extensive, &identity);
    for (name, stage, is_on) in config.gates.list() {
        metrics::get().show_feature(name, stage, is_on);
    }
}

fn join(thread: JoinHandle<()>) {
    thread.join().expect("a thread of the node ends the process rather than panic");
}

#[cfg(test)]
mod tests {
    use kuorum_config::{Command, Config};

    /// Parses these command-line arguments.
    pub(super) fn config(arguments: &[&str]) -> Config {
        match kuorum_config::parse(arguments.iter().map(Into::into), std::iter::empty()) {
            Ok(Command::Serve(config, _)) => *config,
            other => panic!("{arguments:?} gave {other:?}"),
        }
    }
}
