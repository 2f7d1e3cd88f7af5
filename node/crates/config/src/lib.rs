//! Configuration: what the operator said, checked once, as plain data.
//!
//! [`parse`] reads etcd's three sources in etcd's order: command line flags, `ETCD_*` variables for what
//! the command line left open, or one YAML file that replaces both. All of them fill the same [`Settings`], keyed
//! by the rows of the one table in `flags`; `validate` turns those into a [`Config`] or a [`ConfigError`].
//!
//! Invariant: a `Config` that exists is one this release can serve. What etcd has and this release has not
//! (logging to the journal, say) is refused by name and never silently accepted; what is accepted without effect is
//! reported as a [`Warning`].
//!
//! Called by `main` alone. Nothing here binds a port, resolves a name or writes a file; only `file` reads one.

pub mod age;
mod arguments;
mod audit;
mod auth;
mod bootstrap;
mod discovery;
mod earlier;
mod environment;
mod error;
mod file;
mod flags;
mod gates;
mod number;
mod rotation;
mod security;
mod settings;
mod url;
mod usage;
mod validate;
mod yaml;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use audit::{AuditConfig, AuditRule};
pub use bootstrap::discovered_cluster;
pub use discovery::{Discovery, DnsConfig, RegistryConfig};
pub use error::ConfigError;
pub use gates::FeatureGates;
pub use number::switch;
pub use security::{CertificateFiles, SecurityConfig, SelfSigned, TlsConfig};
pub use url::{Scheme, Url};

use kuorum_base::trace::{self, LogConfig};

use crate::age::Recipient;

/// The etcd release whose surface this server offers. `--version`, `/version` and snapshots name it.
pub const ETCD_VERSION: &str = "3.7.3";
/// The default of `--initial-advertise-peer-urls`.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The command on the command line.
#[derive(Debug)]
pub enum Command {
    Serve(Box<Config>, Vec<Warning>),
    /// Print [`version_text`] and leave with exit code 0.
    PrintVersion,
    /// Print the text and leave with exit code 0.
    PrintHelp(String),
}

/// Something accepted that the operator should know about: logged once at start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    pub message: String,
    pub fields: Vec<(&'static str, String)>,
}

impl Warning {
    pub fn log(&self) {
        if trace::is_enabled(trace::Level::Warn) {
            let fields: Vec<_> = self.fields.iter().map(|(name, value)| trace::Field::new(name, value)).collect();
            let caller = trace::Caller { file: file!(), line: line!() };
            trace::write(trace::Level::Warn, caller, &self.message, &fields);
        }
    }
}

/// Everything the server needs to know to start, grouped by who reads it.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub member: MemberConfig,
    pub cluster: ClusterConfig,
    pub listen: ListenConfig,
    pub raft: RaftConfig,
    pub limits: LimitConfig,
    pub grpc: GrpcConfig,
    pub http: HttpConfig,
    pub compaction: CompactionConfig,
    pub upkeep: UpkeepConfig,
    pub auth: AuthConfig,
    /// `None` when calls are not noted (the default).
    pub audit: Option<AuditConfig>,
    pub tls: TlsConfig,
    pub plugins: PluginConfig,
    pub backup: BackupConfig,
    /// The source of a new data directory, if it is not to be empty.
    pub restore: Option<RestoreConfig>,
    /// The etcd in whose place this member runs. The server finds it in the data directory.
    pub predecessor: Option<Predecessor>,
    pub gates: FeatureGates,
    pub log: LogConfig,
}

/// Who this member is and where it keeps its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    pub name: String,
    /// `${name}.etcd` when the operator named none.
    pub data_dir: PathBuf,
    /// The directory of the Raft log, when it is not `<data_dir>/member/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Without it a kill of the machine loses acknowledged writes.
    pub fsync: bool,
    /// Take the data of the other members where this one's is damaged.
    pub rebuild_if_damaged: bool,
}

impl MemberConfig {
    /// The directory of the Raft log.
    pub fn wal_dir(&self) -> PathBuf {
        match &self.wal_dir {
            Some(dir) => dir.clone(),
            None => self.data_dir.join("member").join("wal"),
        }
    }
}

/// The cluster at its first start, and the rules of membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Member name -> sorted peer URLs. This member alone while `discovery` is to find the others.
    pub initial: BTreeMap<String, Vec<Url>>,
    /// Why this member can't begin if its URLs in `initial` lead elsewhere than `advertise_peer_urls`. Different names may lead to
    /// the same place.
    pub elsewhere: Option<String>,
    /// Why no member can begin with `initial`. One that has data needs no list.
    pub unfit: Option<String>,
    pub discovery: Option<Discovery>,
    pub token: String,
    /// Sorted and without duplicates, as every list of URLs here.
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// Whether a member without data is to join a running cluster. Of no meaning to one that has data.
    pub joins_existing: bool,
    /// Forget every other member of an existing data directory and go on alone.
    pub force_new: bool,
    pub strict_reconfig_check: bool,
    pub learners_max: usize,
}

/// Where the server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenConfig {
    pub peer: Vec<Url>,
    /// gRPC, and HTTP too unless `client_http` names its own.
    pub client: Vec<Url>,
    pub client_http: Vec<Url>,
    /// `/metrics` and health endpoints only.
    pub metrics: Vec<Url>,
}

/// Timing of elections and the length of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// `election_timeout / heartbeat_interval`, at least 5.
    pub election_ticks: usize,
    pub initial_election_tick_advance: bool,
    pub pre_vote: bool,
    /// Applied entries between two truncations of the log.
    pub snapshot_entries: u64,
    /// Entries kept behind a truncation for slow followers.
    pub catch_up_entries: u64,
}

/// Bounds on what clients may ask for and store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitConfig {
    /// `None` when the operator switched the quota off with a negative number.
    pub quota_bytes: Option<u64>,
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// Bytes that may wait for clients to read them. `None` when the memory of the machine decides.
    pub client_buffer_bytes_max: Option<usize>,
}

/// HTTP/2 settings of client connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcConfig {
    pub concurrent_streams_max: u32,
    /// A client that pings more often than this is sent away.
    pub keepalive_time_min: Duration,
    /// `None` when the operator switched server pings off with 0.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
}

/// The HTTP/1.1 side of client connections, and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpConfig {
    /// Origins for cross-origin requests; `*` stands for all.
    pub cors: BTreeSet<String>,
    /// Acceptable `Host` headers; `*` or an empty name stands for all.
    pub host_whitelist: BTreeSet<String>,
    /// Whether `/v3/*` serves calls in JSON.
    pub gateway: bool,
    /// Whether `/debug/pprof/` is served.
    pub profiles: bool,
    pub metrics: MetricsDetail,
}

/// `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsDetail {
    Basic,
    /// Adds the histograms of gRPC handling time.
    Extensive,
}

/// `--auto-compaction-*` and the pace of a compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionConfig {
    pub auto: AutoCompaction,
    /// Revisions removed between two pauses.
    pub batch_revisions_max: usize,
    pub pause: Duration,
}

/// The part of the history that stays when nobody compacts by hand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    /// Keep what is younger than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// Timers of the upkeep and the thresholds of its warnings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpkeepConfig {
    pub watch_progress_interval: Duration,
    /// `None` when members are not compared periodically (the default).
    pub corrupt_check_interval: Option<Duration>,
    pub compact_hash_check_interval: Duration,
    pub slow_apply: Duration,
    pub slow_unary_request: Duration,
}

/// How users log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthConfig {
    pub tokens: TokenConfig,
    /// 4 to 31.
    pub bcrypt_cost: u32,
    /// Whether a client without a token is the user whose name its certificate has.
    pub names_by_certificate: bool,
}

/// The token of a user who has logged in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenConfig {
    /// Nobody can log in; users are known by their certificates alone.
    None,
    /// A random word that every member knows.
    Simple { ttl: Duration },
    /// A signed token. Which keys a method needs is looked at when they are read.
    Jwt { method: String, public_key: Option<PathBuf>, private_key: Option<PathBuf>, ttl: Duration },
}

/// Which plugins this member takes, and what it has for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginConfig {
    /// Files of public keys, of which one has to have signed a plugin. Empty: no signature is demanded.
    pub trusted_keys: Vec<PathBuf>,
    /// A file with the credentials for the servers that plugins are granted.
    pub credentials: Option<PathBuf>,
    /// The directories that plugins can be granted, by name.
    pub directories: BTreeMap<String, PathBuf>,
}

/// Where this member's backups go, and when it takes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupConfig {
    /// `None` when this member takes no backups.
    pub dir: Option<PathBuf>,
    /// The public keys that backups are encrypted for. Without one they are not encrypted.
    pub recipients: Vec<Recipient>,
    pub full_interval: Duration,
    pub interval: Duration,
    pub keep: Duration,
}

/// Where an etcd that has stopped left its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Predecessor {
    pub snap_dir: PathBuf,
    pub wal_dir: PathBuf,
}

/// A snapshot that a new cluster begins with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreConfig {
    /// A file, or a directory of backups.
    pub file: PathBuf,
    pub moment: RestoreMoment,
    /// The cluster whose backups are meant, where there are those of several.
    pub cluster: Option<u64>,
    pub skip_hash_check: bool,
    /// The file with the secret key, for backups that are encrypted.
    pub identity: Option<PathBuf>,
    /// Revisions that are left out, all before counting as compacted, so that no client takes an old revision for a new one.
    pub bump_revision: u64,
}

/// A moment among the backups of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreMoment {
    Newest,
    Revision(i64),
    /// Milliseconds since 1970.
    Time(u64),
}

/// Reads the command line (without the program's name), the environment and, if one is named, the config file.
pub fn parse(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<Command, ConfigError> {
    let mut settings = match arguments::read(arguments)? {
        arguments::Read::Version => return Ok(Command::PrintVersion),
        arguments::Read::Help => return Ok(Command::PrintHelp(usage::full())),
        arguments::Read::Settings(settings) => settings,
    };
    let environment: BTreeMap<String, String> = environment.collect();
    let file = match settings.text("config-file") {
        "" => environment.get("ETCD_CONFIG_FILE").cloned().unwrap_or_default(),
        path => path.to_owned(),
    };
    if file.is_empty() {
        environment::fill(&mut settings, &environment)?;
    } else {
        let flags = settings.set().map(|(flag, _)| flag.name).filter(|name| *name != "config-file");
        let ignored: Vec<String> =
            flags.map(|name| format!("--{name}")).chain(environment::of_flags(&environment)).collect();
        settings = file::read(&file)?;
        if !ignored.is_empty() {
            settings.warn("flags and variables are ignored beside a config file", vec![("ignored", ignored.join(" "))]);
        }
    }
    let config = validate::validate(&mut settings)?;
    Ok(Command::Serve(Box::new(config), settings.warnings))
}

/// The text that `--version` prints. The first line is etcd's, because clients and test suites look for it.
pub fn version_text() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nKuorum Version: {}\nGit SHA: {}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n",
        env!("CARGO_PKG_VERSION"),
        option_env!("KUORUM_GIT_SHA").unwrap_or("Not provided"),
        std::env::consts::OS,
        go_architecture(),
    )
}

/// Go's name of the processor, which is what etcd prints.
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The addresses to bind for a list of listen URLs, without asking a name server.
pub fn socket_addresses(urls: &[Url]) -> Vec<SocketAddr> {
    urls.iter().filter_map(Url::socket_address).collect()
}
