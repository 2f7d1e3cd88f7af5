//! The server's configuration, validated once and kept as plain data.
//!
//! [`parse`] reads etcd's three sources in etcd's order: command-line flags, then `ETCD_*` variables for the flags that
//! are still unset, or one YAML file that replaces both. All of them fill the same [`Settings`], keyed by the table in
//! `flags`. `validate` turns the settings into a [`Config`] or a [`ConfigError`].
//!
//! Invariant: this release can serve every `Config`. An unsupported feature of etcd is refused by name. A flag that is
//! accepted without effect is reported as a [`Warning`].
//!
//! Knows nothing of the running server. Nothing here listens on a port, resolves a name or writes a file.

pub mod age;
mod arguments;
mod audit;
mod auth;
mod bootstrap;
mod discovery;
mod environment;
mod error;
mod file;
mod flags;
mod gates;
mod legacy;
mod number;
pub mod place;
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

pub use arguments::value_advice;
pub use audit::{AuditConfig, AuditRule};
pub use bootstrap::{discovered_cluster, member_list};
pub use discovery::{Discovery, DnsConfig, RegistryConfig};
pub use error::ConfigError;
pub use gates::FeatureGates;
pub use legacy::dropped_flag_advice;
pub use number::boolean;
pub use security::{CertificateFiles, SecurityConfig, SelfSigned, TlsConfig};
pub use url::{Scheme, Url};

use kuorum_base::logging::{self, LogConfig};

use crate::age::Recipient;
use crate::arguments::ParsedArguments;

/// The etcd release whose API this server implements. `--version`, `/version` and snapshots name it.
pub const ETCD_VERSION: &str = "3.7.3";
/// The default of `--initial-advertise-peer-urls`.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The action that the command line asks for.
#[derive(Debug)]
pub enum Command {
    Serve(Box<Config>, Vec<Warning>),
    /// Print [`version_text`] and exit with code 0.
    PrintVersion,
    /// Print the text and exit with code 0.
    PrintHelp(String),
}

/// A problem with an accepted setting. It is logged once at the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    pub message: String,
    pub fields: Vec<(&'static str, String)>,
}

impl Warning {
    pub fn log(&self) {
        if logging::is_enabled(logging::Level::Warn) {
            let fields: Vec<_> = self.fields.iter().map(|(name, value)| logging::Field::new(name, value)).collect();
            let caller = logging::Caller { file: file!(), line: line!() };
            logging::write(logging::Level::Warn, caller, &self.message, &fields);
        }
    }
}

/// The server's configuration, grouped by the component that reads it.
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
    /// `None` without an audit log (the default).
    pub audit: Option<AuditConfig>,
    pub tls: TlsConfig,
    pub plugins: PluginConfig,
    pub backup: BackupConfig,
    /// The snapshot or backup that a new data directory is restored from, if any.
    pub restore: Option<RestoreConfig>,
    /// The files of the etcd member that this member takes over. The server detects them in the data directory.
    pub predecessor: Option<Predecessor>,
    pub gates: FeatureGates,
    pub log: LogConfig,
}

/// `--notify-clients` raises the revision by a multiple of this. At 1,000 writes a second, that many take 11 days.
pub const NOTIFY_BUMP: u64 = 1_000_000_000;

/// The settings that [`Config`] has no field for. Programs build that struct, so it can't gain any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// True if the member joins, rejoins and leaves its cluster without an operator.
    pub auto_join: bool,
    /// A file that lists the members which the cluster should keep. It needs `auto_join`.
    pub desired_members: Option<PathBuf>,
    /// True if the member stays a learner.
    pub is_standby: bool,
    /// Leadership moves to the healthy voter with the highest priority.
    pub leader_priority: u32,
    /// The members that `--leader-priority` names, if it is a list.
    pub prioritized: Vec<String>,
    /// How much `--force-new-cluster` raises the revision. Above 0, all earlier revisions count as compacted.
    pub force_bump_revision: u64,
    /// True if a bump grows until it passes all revisions of earlier recoveries: `--notify-clients` without
    /// `--bump-revision`.
    pub has_automatic_bump: bool,
    /// The value of `--backup-to`. A directory is in [`BackupConfig::dir`] too.
    pub backup_to: Option<String>,
    /// How often the newest writes are uploaded between backups. `None` leaves them to the next backup.
    pub backup_tail_interval: Option<Duration>,
    /// The policy file with the entry of the plugin that `--restore-from` names. `None` stands for
    /// `--initial-policies`.
    pub restore_settings: Option<PathBuf>,
    /// True if write batches and watch turns have small limits. Only for Kuorum's own tests.
    #[doc(hidden)]
    pub test_small_limits: bool,
    /// True if background work runs at normal priority. Only for Kuorum's own tests.
    #[doc(hidden)]
    pub test_normal_priority: bool,
}

/// This member's name and directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    pub name: String,
    /// `${name}.etcd` when the operator named none.
    pub data_dir: PathBuf,
    /// The directory of the WAL, when it is not `<data_dir>/member/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Without fsync, a crash of the machine loses acknowledged writes.
    pub fsync: bool,
    /// Fetch the data from the other members if this member's is corrupt.
    pub rebuild_if_damaged: bool,
    /// The highest feature level that this member accepts. `None` stands for the highest that the build knows.
    pub feature_level_max: Option<u32>,
    /// Follow an etcd that runs in the data directory. `None` refuses to start there.
    pub follow_etcd: Option<FollowMode>,
}

/// The action of a process that follows an etcd, when that etcd stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowMode {
    TakeOver,
    /// The member waits for etcd to start again.
    FollowOnly,
}

impl MemberConfig {
    /// The directory of the WAL.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }
}

/// The bootstrap of the cluster, and the rules for membership changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Member name -> sorted peer URLs. Only this member if `discovery` is to find the others, or if the list can't be
    /// parsed.
    pub initial: BTreeMap<String, Vec<Url>>,
    /// The bootstrap error if this member's URLs in `initial` differ from `advertise_peer_urls`. It does not apply if
    /// the host names resolve to the same addresses.
    pub elsewhere: Option<String>,
    /// The bootstrap error if `--initial-cluster` or the discovery settings are invalid. It does not apply to a member
    /// that has data.
    pub unfit: Option<String>,
    pub discovery: Option<Discovery>,
    pub token: String,
    /// Sorted and without duplicates, like every list of URLs here.
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// True if a member without data joins a running cluster. Ignored if the member has data.
    pub joins_existing: bool,
    /// Remove all other members from an existing data directory and continue as a single-member cluster.
    pub force_new: bool,
    pub strict_reconfig_check: bool,
    pub learners_max: usize,
}

impl ClusterConfig {
    /// Returns true if nobody has chosen a token for this cluster.
    pub fn has_default_token(&self) -> bool {
        self.token == "etcd-cluster"
    }
}

/// Where the server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenConfig {
    pub peer: Vec<Url>,
    /// gRPC, and also HTTP unless `client_http` is set.
    pub client: Vec<Url>,
    pub client_http: Vec<Url>,
    /// `/metrics` and health endpoints only.
    pub metrics: Vec<Url>,
}

/// Election timing and the length of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// `election_timeout / heartbeat_interval`, at least 5.
    pub election_ticks: usize,
    pub initial_election_tick_advance: bool,
    pub pre_vote: bool,
    /// Applied entries between two truncations of the Raft log.
    pub snapshot_entries: u64,
    /// Entries kept after a truncation for slow followers.
    pub catch_up_entries: u64,
}

/// Limits on what clients may request and store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitConfig {
    /// `None` when the operator disabled the quota with a negative number.
    pub quota_bytes: Option<u64>,
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// The memory budget for responses buffered for clients. `None` derives it from the machine's memory.
    pub client_buffer_bytes_max: Option<usize>,
}

/// HTTP/2 settings of client connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcConfig {
    pub concurrent_streams_max: u32,
    /// etcd's minimum interval of client pings. Kuorum answers every ping.
    pub keepalive_time_min: Duration,
    /// `None` when the operator disabled server pings with 0.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
}

/// The HTTP/1.1 side of client connections, and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpConfig {
    /// Allowed origins of cross-origin requests; `*` allows all.
    pub cors: BTreeSet<String>,
    /// Allowed `Host` headers; `*` or an empty name allows all.
    pub host_whitelist: BTreeSet<String>,
    /// True if the JSON gateway at `/v3/*` is served.
    pub gateway: bool,
    /// True if `/debug/pprof/` is served.
    pub profiles: bool,
    /// True if `/console/` is served.
    pub console: bool,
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

/// The history that auto compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    /// Keep what is younger than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// The intervals of background jobs, and the thresholds for slow-request warnings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpkeepConfig {
    pub watch_progress_interval: Duration,
    /// `None` when the periodic corruption check is disabled (the default).
    pub corrupt_check_interval: Option<Duration>,
    pub compact_hash_check_interval: Duration,
    pub slow_apply: Duration,
    pub slow_unary_request: Duration,
}

/// Authentication settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthConfig {
    pub tokens: TokenConfig,
    /// 4 to 31.
    pub bcrypt_cost: u32,
    /// True if a client without a token is authenticated by its certificate's common name.
    pub names_by_certificate: bool,
}

/// The type of auth token that a login returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenConfig {
    /// Password login is disabled; users authenticate only by certificate.
    None,
    /// A random string that every member knows.
    Simple { ttl: Duration },
    /// A signed JWT. Whether the keys fit the method is checked when they are loaded.
    Jwt { method: String, public_key: Option<PathBuf>, private_key: Option<PathBuf>, ttl: Duration },
}

/// The keys, credentials and directories for this member's plugins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginConfig {
    /// Files of public keys, one of which must have signed a plugin. Empty: no signature is required.
    pub trusted_keys: Vec<PathBuf>,
    /// A file with the credentials for the servers that plugins are granted.
    pub credentials: Option<PathBuf>,
    /// The directories that plugins can be granted, by name.
    pub directories: BTreeMap<String, PathBuf>,
    /// The policy file that a new cluster begins with.
    pub initial_policies: Option<PathBuf>,
}

/// The target and the schedule of this member's backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupConfig {
    /// `None` unless this member backs up into a directory.
    pub dir: Option<PathBuf>,
    /// The public keys that backups are encrypted for. Without one they are not encrypted.
    pub recipients: Vec<Recipient>,
    pub full_interval: Duration,
    pub interval: Duration,
    pub keep: Duration,
}

/// The directories of a stopped etcd member that is being migrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Predecessor {
    pub snap_dir: PathBuf,
    pub wal_dir: PathBuf,
}

/// The snapshot or backup that a new cluster is restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreConfig {
    /// A file, a directory of backups, a backup-target plugin, or a URL.
    pub file: PathBuf,
    pub moment: RestoreMoment,
    /// The id of the cluster to restore, if the directory has backups of several.
    pub cluster: Option<u64>,
    pub skip_hash_check: bool,
    /// The age identity file, for encrypted backups.
    pub identity: Option<PathBuf>,
    /// Revisions to skip. All earlier ones are marked compacted, so that no client mistakes an old revision for a new
    /// one.
    pub bump_revision: u64,
    /// True if the plugins and the quota are left out.
    pub without_policy: bool,
}

/// The point in time to restore from a backup directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreMoment {
    Newest,
    Revision(i64),
    /// Unix milliseconds.
    Time(u64),
}

/// Parses the command line and the environment. Unlike [`parse_with_options`], refuses the flags that set [`Options`].
pub fn parse(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<Command, ConfigError> {
    match parse_with_options(arguments, environment)? {
        // A `Config` alone can only ask for a fixed bump.
        (command, options)
            if options == Options { has_automatic_bump: options.has_automatic_bump, ..Options::default() } =>
        {
            Ok(command)
        }
        (_, options) if options.test_small_limits => {
            Err(error::refused("--test-small-limits is not supported here: leave it out"))
        }
        (_, options) if options.test_normal_priority => {
            Err(error::refused("--test-normal-priority is not supported here: leave it out"))
        }
        (_, options) if options.backup_to.is_some() => {
            Err(error::refused("--backup-to is not supported here: leave it out"))
        }
        (_, options) if options.force_bump_revision > 0 => {
            Err(error::refused("--bump-revision with --force-new-cluster is not supported here: leave it out"))
        }
        (_, options) if options.is_standby => Err(error::refused("--standby is not supported here: leave it out")),
        (_, options) if options.leader_priority > 0 || !options.prioritized.is_empty() => {
            Err(error::refused("--leader-priority is not supported here: leave it out"))
        }
        _ => Err(error::refused("--auto-join is not supported here: leave it out")),
    }
}

/// Parses the command line (without the program's name), the environment and, if one is named, the config file.
pub fn parse_with_options(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<(Command, Options), ConfigError> {
    let mut settings = match arguments::read(arguments)? {
        ParsedArguments::Version => return Ok((Command::PrintVersion, Options::default())),
        ParsedArguments::Help => return Ok((Command::PrintHelp(usage::full()), Options::default())),
        ParsedArguments::Settings(settings) => *settings,
    };
    let environment = environment::collect(&mut settings, environment);
    let file = match settings.text("config-file") {
        "" => environment.get("ETCD_CONFIG_FILE").cloned().unwrap_or_default(),
        path => path.to_owned(),
    };
    if file.is_empty() {
        environment::fill(&mut settings, &environment)?;
    } else {
        // The file is that of the running etcd, so it can't ask for a takeover.
        let is_kept =
            |variable: &str| flags::TAKEOVER.iter().any(|flag| environment::variable_name(flag.name) == variable);
        let (kept, environment) = environment.into_iter().partition(|(variable, _)| is_kept(variable));
        environment::fill(&mut settings, &kept)?;
        let flags = settings.set_flags().map(|flag| flag.name);
        let flags = flags.filter(|name| *name != "config-file" && !is_kept(&environment::variable_name(name)));
        let has_legacy_gates = !settings.gate_overrides.is_empty() && !settings.is_set("feature-gates");
        let flags = flags.chain(has_legacy_gates.then_some("feature-gates"));
        let ignored: Vec<String> =
            flags.map(|name| format!("--{name}")).chain(environment::flag_variables(&environment)).collect();
        let given = std::mem::replace(&mut settings, file::read(&file)?);
        for flag in flags::TAKEOVER.iter().filter(|flag| given.is_set(flag.name)) {
            settings.put(flag, settings::FlagValue::Bool(given.bool(flag.name)));
        }
        if !ignored.is_empty() {
            settings.warn("flags and variables are ignored with a config file", vec![("ignored", ignored.join(" "))]);
        }
    }
    let config = validate::validate(&mut settings)?;
    let options = bootstrap::options(&settings, &config)?;
    Ok((Command::Serve(Box::new(config), settings.warnings), options))
}

/// The server's help with every flag and its default. [`Command::PrintHelp`] has the same text.
pub fn all_flags_text() -> String {
    usage::full()
}

/// The server's help with only the flags that a newcomer needs.
pub fn common_flags_text() -> String {
    usage::common()
}

/// The text that `--version` prints. The first line is etcd's, because clients and test suites look for it.
pub fn version_text(commit: &str) -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nKuorum Version: {}\nGit SHA: {commit}\nGo Version: none (Rust)\nGo OS/Arch: \
         {}/{}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        go_architecture(),
    )
}

/// Go's name of the CPU architecture, which is what etcd prints.
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The addresses to bind for a list of listen URLs, without a DNS lookup.
pub fn socket_addresses(urls: &[Url]) -> Vec<SocketAddr> {
    urls.iter().filter_map(Url::socket_address).collect()
}
