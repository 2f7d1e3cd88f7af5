//! Validates the settings and builds a [`Config`].
//!
//! The checks run in etcd's order and use etcd's messages wherever etcd has the check, because people search for those
//! messages.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_base::clock::{self, date, duration};
use kuorum_base::logging::{Level, LogConfig, LogFormat, LogOutput, Rotation};

use super::error::{Result, refused};
use super::flags::FlagEffect;
use super::gates::FeatureGates;
use super::place::Place;
use super::settings::{self, Settings};
use super::url::{self, Scheme, Url};
use super::{
    AutoCompaction, BackupConfig, ClusterConfig, CompactionConfig, Config, DEFAULT_PEER_URL, FollowMode, GrpcConfig,
    HttpConfig, LimitConfig, ListenConfig, MemberConfig, MetricsDetail, PluginConfig, RaftConfig, RestoreConfig,
    RestoreMoment, UpkeepConfig,
};
use super::{audit, auth, bootstrap, discovery, rotation, security};
use crate::age::Recipient;

/// etcd's `maxElectionMs`.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// etcd's default quota, used for 0.
const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;
/// etcd warns above this (`recommendedMaxRequestBytes`).
const REQUEST_BYTES_RECOMMENDED: u64 = 10 * 1024 * 1024;
/// The largest request. It must fit into one frame of the peer protocol, together with other entries.
const REQUEST_BYTES_MAX: u64 = 256 << 20;
/// grpc-go's default when etcd sets none: clients may ping every five minutes.
const KEEPALIVE_TIME_MIN_UNSET: Duration = Duration::from_mins(5);

pub(super) fn validate(settings: &mut Settings) -> Result<Config> {
    let warning_count = settings.warnings.len();
    // Earlier releases closed such a listener.
    for flag in settings.emptied_urls.clone() {
        if settings.is_changed(flag.name) {
            let fields = vec![("flag-name", flag.name.to_owned()), ("urls", url::join(&settings.urls(flag.name)))];
            settings.warn("an empty value of a repeated flag keeps the earlier URLs, as in etcd", fields);
        }
    }
    let error = match config(settings) {
        Err(error) if !settings.emptied_urls.is_empty() => error,
        validated => return validated,
    };
    // Earlier releases read an empty value as the default. A command line that is valid only in that way must still
    // start.
    settings.warnings.truncate(warning_count);
    for flag in std::mem::take(&mut settings.emptied_urls) {
        settings.put(flag, settings::default(flag));
        let fields = vec![("flag-name", flag.name.to_owned()), ("error", error.to_string())];
        settings.warn(
            "an empty value resets a repeated flag to its default, because its earlier URLs are not valid here",
            fields,
        );
    }
    config(settings).map_err(|_| error)
}

fn config(settings: &mut Settings) -> Result<Config> {
    refuse_proxy(settings)?;
    warn_of_no_effect(settings);
    let log = log_config(settings)?;
    let listen = listen(settings)?;
    let cluster = cluster(settings)?;
    let raft = raft(settings)?;
    if settings.is_set("listen-client-urls") && !settings.is_set("advertise-client-urls") && !settings.from_file {
        return Err(refused("--advertise-client-urls is required when --listen-client-urls is set explicitly"));
    }
    let compaction = compaction(settings)?;
    let gates = gates(settings)?;
    let maintenance = maintenance(settings)?;
    let auth = auth::auth(settings)?;
    let audit = audit::audit(settings)?;
    let member = member(settings)?;
    warn_of_likely_mistakes(settings, &member, &compaction);
    let tls = security::security(settings, &member.data_dir, &listen)?;
    Ok(Config {
        member,
        cluster,
        listen,
        raft,
        limits: limits(settings),
        grpc: grpc(settings),
        http: http(settings),
        compaction,
        upkeep: maintenance,
        auth,
        audit,
        tls,
        plugins: plugins(settings)?,
        backup: backup(settings)?,
        restore: restore(settings)?,
        predecessor: None,
        gates,
        log,
    })
}

fn plugins(settings: &Settings) -> Result<PluginConfig> {
    let list = |flag| settings.list(flag).into_iter().filter(|entry| !entry.is_empty());
    check_has_key("plugin-trusted-keys", &settings.list("plugin-trusted-keys").join(","))?;
    let mut directories = BTreeMap::new();
    for entry in list("plugin-dirs") {
        let named = entry.split_once('=').filter(|(name, path)| !name.is_empty() && !path.is_empty());
        let (name, path) =
            named.ok_or_else(|| refused(format!("--plugin-dirs has the entry {entry:?}: write NAME=PATH,...")))?;
        if directories.insert(name.to_owned(), PathBuf::from(path)).is_some() {
            return Err(refused(format!("--plugin-dirs names {name:?} twice")));
        }
    }
    Ok(PluginConfig {
        trusted_keys: list("plugin-trusted-keys").map(PathBuf::from).collect(),
        credentials: settings.path("plugin-credentials"),
        directories,
        initial_policies: settings.path("initial-policies"),
    })
}

/// Refuses a list of keys that has only commas, since an empty list would silently disable the protection.
fn check_has_key(flag: &str, list: &str) -> Result<()> {
    if list.contains(',') && list.split(',').all(|key| key.trim().is_empty()) {
        return Err(refused(format!("--{flag} has commas but no key; name one, or leave the flag out")));
    }
    Ok(())
}

fn refuse_proxy(settings: &Settings) -> Result<()> {
    if settings.text("discovery-fallback") == "proxy" {
        return Err(refused("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\""));
    }
    Ok(())
}

/// Warns of each set flag that has no effect. The messages of the first two are etcd's.
fn warn_of_no_effect(settings: &mut Settings) {
    for flag in settings.set_flags().collect::<Vec<_>>() {
        let message = match (flag.name, flag.effect) {
            ("max-snapshots", _) => "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
            ("v2-deprecation", _) => {
                "--v2-deprecation is deprecated and scheduled for removal in v3.8. \
                 The default value is enforced, ignoring user input."
            }
            (_, FlagEffect::NoEffect(_)) => "flag has no effect",
            (_, FlagEffect::Works) => continue,
        };
        let mut fields = vec![("flag-name", flag.name.to_owned())];
        if let FlagEffect::NoEffect(why) = flag.effect {
            fields.push(("reason", why.to_owned()));
        }
        settings.warn(message, fields);
    }
}

fn log_config(settings: &mut Settings) -> Result<LogConfig> {
    match settings.text("logger") {
        "zap" => {}
        "capnslog" => return Err(refused("--logger=capnslog is removed in v3.5")),
        other => return Err(refused(format!("unknown logger option {other:?}"))),
    }
    let outputs = log_outputs(settings)?;
    let format = match settings.text("log-format") {
        "json" | "" => LogFormat::Json,
        "console" => LogFormat::Console,
        other => return Err(refused(format!("unknown log format: {other}, supported values json, console"))),
    };
    let level = settings.text("log-level");
    let level =
        Level::parse(&level.to_ascii_lowercase()).ok_or_else(|| refused(format!("unrecognized level: {level:?}")))?;
    Ok(LogConfig { level, format, outputs })
}

fn log_outputs(settings: &mut Settings) -> Result<Vec<LogOutput>> {
    let mut names = settings.list("log-outputs");
    if names.is_empty() {
        names.push("default".to_owned());
    }
    names.sort();
    names.dedup();
    if names.len() > 1 && names.iter().any(|name| name == "default") {
        return Err(refused("multi logoutput for \"default\" is not supported yet"));
    }
    let rotation = rotation::rotation(settings)?;
    let outputs: Vec<LogOutput> = names.iter().map(|name| log_output(name, rotation)).collect();
    let files = outputs.iter().filter(|output| matches!(output, LogOutput::Rotated(..))).count();
    if rotation.is_some() && ((outputs.len() == 1 && files == 0) || files > 1) {
        return Err(refused("--log-outputs requires a single file path when --log-rotate-config-json is defined"));
    }
    // zap's rule: one /dev/null among the outputs silences them all.
    Ok(if names.iter().any(|name| name == "/dev/null") { Vec::new() } else { outputs })
}

fn log_output(name: &str, rotation: Option<Rotation>) -> LogOutput {
    let path = PathBuf::from(name.strip_prefix("file://").unwrap_or(name));
    match (name, rotation) {
        ("default" | "stderr", _) => LogOutput::Stderr,
        ("stdout", _) => LogOutput::Stdout,
        ("systemd/journal", _) => LogOutput::Journal,
        (_, Some(rotation)) => LogOutput::Rotated(path, rotation),
        (_, None) => LogOutput::File(path),
    }
}

fn listen(settings: &Settings) -> Result<ListenConfig> {
    let urls = |name: &str| -> Result<Vec<Url>> {
        let urls = settings.urls(name);
        for url in &urls {
            let is_file = matches!(url.scheme(), Scheme::Unix | Scheme::Unixs);
            if url.socket_address().is_none() && !is_file {
                return Err(refused(format!("expected IP in URL for binding ({url})")));
            }
        }
        Ok(urls)
    };
    Ok(ListenConfig {
        peer: urls("listen-peer-urls")?,
        client: urls("listen-client-urls")?,
        client_http: urls("listen-client-http-urls")?,
        metrics: urls("listen-metrics-urls")?,
    })
}

fn cluster(settings: &mut Settings) -> Result<ClusterConfig> {
    // The peer URLs must match --initial-cluster, so they are derived only if that flag is derived from the name.
    let is_derived = !settings.is_set("initial-cluster") && settings.text("name") != "default";
    let advertise_peer_urls = match is_derived {
        true => advertised(settings, "initial-advertise-peer-urls", "listen-peer-urls"),
        false => settings.urls("initial-advertise-peer-urls"),
    };
    let advertise_client_urls = advertised(settings, "advertise-client-urls", "listen-client-urls");
    if let Some(url) = without_host(&advertise_peer_urls) {
        return Err(refused(format!(
            "--initial-advertise-peer-urls {:?} must be \"host:port\" (unexpected empty host ({url}))",
            url::join(&advertise_peer_urls)
        )));
    }
    if let Some(url) = without_host(&advertise_client_urls) {
        return Err(refused(format!(
            "--advertise-client-urls {:?} must be in the format \"host:port\", \"unix:/path/to/socket\" or \
             \"unixs:/path/to/socket\" (unexpected empty host ({url}))",
            url::join(&advertise_client_urls)
        )));
    }
    discovery::check_sources(settings)?;
    // Only a member without data uses these settings, so only that one is refused for them, as in etcd.
    let (discovery, unfit) = match discovery::discovery(settings) {
        Ok(discovery) => (discovery, None),
        Err(error) => (None, Some(error.to_string())),
    };
    let token = match settings.text("discovery-token") {
        "" => settings.text("initial-cluster-token").to_owned(),
        token => token.to_owned(),
    };
    let mut cluster = ClusterConfig {
        initial: [(settings.text("name").to_owned(), advertise_peer_urls.clone())].into(),
        elsewhere: None,
        unfit,
        discovery,
        token,
        advertise_peer_urls,
        advertise_client_urls,
        // A standby never bootstraps an empty cluster.
        joins_existing: settings.text("initial-cluster-state") == "existing"
            || (settings.bool("standby") && settings.text("restore-from").is_empty()),
        force_new: settings.bool("force-new-cluster"),
        strict_reconfig_check: settings.bool("strict-reconfig-check"),
        learners_max: usize::try_from(settings.signed("max-learners")).unwrap_or(0),
    };
    if cluster.discovery.is_none() && cluster.unfit.is_none() {
        bootstrap::set_initial_members(settings, &mut cluster);
    }
    Ok(cluster)
}

/// The defaults of the flags that advertise URLs.
const DEFAULT_URLS: [&str; 2] = [DEFAULT_PEER_URL, "http://localhost:2379"];

/// The URLs to advertise. If the member listens on 0.0.0.0 and the flag has its default, the machine's own address is
/// advertised, as in etcd.
fn advertised(settings: &Settings, flag: &str, listen_flag: &str) -> Vec<Url> {
    let urls = settings.urls(flag);
    let first = settings.urls(listen_flag).into_iter().next();
    match (&urls[..], first) {
        ([url], Some(listen_url)) if DEFAULT_URLS.contains(&url.text()) && listen_url.host() == "0.0.0.0" => {
            let routable =
                default_route_address().and_then(|ip| Url::parse(&format!("http://{ip}:{}", listen_url.port())).ok());
            routable.map_or(urls, |routable| vec![routable])
        }
        _ => urls,
    }
}

/// The source address of this machine's default route.
fn default_route_address() -> Option<Ipv4Addr> {
    // Nothing is sent. Connecting only makes the OS look up the route to a documentation address.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(ip),
        _ => None,
    }
}

fn without_host(urls: &[Url]) -> Option<&Url> {
    urls.iter().find(|url| matches!(url.scheme(), Scheme::Http | Scheme::Https) && url.host().is_empty())
}

fn raft(settings: &Settings) -> Result<RaftConfig> {
    let heartbeat = settings.unsigned("heartbeat-interval");
    let election = settings.unsigned("election-timeout");
    let reason = if heartbeat == 0 {
        format!("--heartbeat-interval must be >0 (set to {heartbeat}ms)")
    } else if election == 0 {
        format!("--election-timeout must be >0 (set to {election}ms)")
    } else if heartbeat.saturating_mul(5) > election {
        format!("--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]")
    } else if election > ELECTION_TIMEOUT_MS_MAX {
        format!("--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms")
    } else {
        String::new()
    };
    if !reason.is_empty() {
        return Err(refused(reason));
    }
    let or_default = |name: &str, default: u64| match settings.unsigned(name) {
        0 => default,
        count => count,
    };
    Ok(RaftConfig {
        heartbeat_interval: Duration::from_millis(heartbeat),
        election_timeout: Duration::from_millis(election),
        election_ticks: usize::try_from(election / heartbeat).expect("an election has at most 50000 ticks"),
        initial_election_tick_advance: settings.bool("initial-election-tick-advance"),
        pre_vote: settings.bool("pre-vote"),
        // 0 means etcd's defaults, which are also the flags' defaults.
        snapshot_entries: or_default("snapshot-count", 10_000),
        catch_up_entries: or_default("snapshot-catchup-entries", 5_000),
    })
}

/// Warns of settings that etcd accepts, and that are seldom meant.
fn warn_of_likely_mistakes(settings: &mut Settings, member: &MemberConfig, compaction: &CompactionConfig) {
    if !member.fsync {
        settings.warn("with --unsafe-no-fsync, a crash of the machine loses acknowledged writes", Vec::new());
    }
    if settings.bool("test-small-limits") {
        settings.warn("--test-small-limits is only for tests: it slows down writes and watches", Vec::new());
    }
    if settings.is_set("restore-from") && settings.text("restore-from").is_empty() {
        settings.warn("--restore-from is empty, so nothing is restored", Vec::new());
    }
    if settings.bool("notify-clients")
        && !settings.bool("force-new-cluster")
        && settings.text("restore-from").is_empty()
    {
        settings
            .warn("--notify-clients does nothing without --restore-from or --force-new-cluster: remove it", Vec::new());
    }
    let message = match compaction.auto {
        AutoCompaction::Off if settings.text("auto-compaction-mode") == "revision" => {
            "--auto-compaction-mode compacts nothing without --auto-compaction-retention"
        }
        AutoCompaction::Periodic(retention) if retention >= Duration::from_hours(1_000) => {
            "--auto-compaction-retention keeps 1,000 hours or more; to count revisions, add \
             --auto-compaction-mode=revision"
        }
        AutoCompaction::Off | AutoCompaction::Periodic(_) | AutoCompaction::Revision(_) => return,
    };
    settings.warn(message, Vec::new());
}

fn compaction(settings: &Settings) -> Result<CompactionConfig> {
    Ok(CompactionConfig {
        auto: auto_compaction(settings.text("auto-compaction-mode"), settings.text("auto-compaction-retention"))?,
        // etcd uses its defaults for 0 and less.
        batch_revisions_max: match usize::try_from(settings.signed("compaction-batch-limit")) {
            Ok(0) | Err(_) => 1_000,
            Ok(limit) => limit,
        },
        pause: settings.positive("compaction-sleep-interval").unwrap_or(Duration::from_millis(10)),
    })
}

/// etcd's `parseCompactionRetention`, except that revision mode refuses a duration.
fn auto_compaction(mode: &str, retention: &str) -> Result<AutoCompaction> {
    let is_periodic = match mode {
        "periodic" => true,
        "revision" => false,
        "" => return Err(refused("undefined auto-compaction-mode")),
        _ => return Err(refused(format!("unknown auto-compaction-mode {mode:?}"))),
    };
    let retention = if retention.is_empty() { "0" } else { retention };
    let count = retention.parse::<i64>().ok().filter(|count| *count >= 0);
    let invalid = |reason: String| refused(format!("error parsing CompactionRetention: {reason}"));
    match (count, is_periodic) {
        (Some(0), _) => Ok(AutoCompaction::Off),
        (Some(count), false) => Ok(AutoCompaction::Revision(count)),
        (Some(hours), true) => match hours.checked_mul(3_600_000_000_000) {
            Some(nanoseconds) => Ok(AutoCompaction::Periodic(Duration::from_nanos(nanoseconds.unsigned_abs()))),
            None => Err(invalid(format!("{hours} hours are too many"))),
        },
        (None, _) => {
            let nanoseconds = duration::parse(retention).map_err(|reason| invalid(format!("time: {reason}")))?;
            match (u64::try_from(nanoseconds), is_periodic) {
                (_, false) => Err(invalid(format!("{retention:?} is not a number of revisions"))),
                (Err(_), true) => Err(invalid(format!("{retention:?} is negative"))),
                (Ok(0), true) => Ok(AutoCompaction::Off),
                (Ok(nanoseconds), true) => Ok(AutoCompaction::Periodic(Duration::from_nanos(nanoseconds))),
            }
        }
    }
}

fn gates(settings: &mut Settings) -> Result<FeatureGates> {
    let gates = settings.gates();
    if gates.lease_checkpoint || !gates.lease_checkpoint_persist {
        return Ok(gates);
    }
    let message = "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint";
    if settings.gate_sources <= 1 {
        return Err(refused(message));
    }
    // Earlier releases read only one of the sources, and may have started. The gate has no effect anyway.
    settings.warn(message, Vec::new());
    Ok(FeatureGates { lease_checkpoint_persist: false, ..gates })
}

fn maintenance(settings: &Settings) -> Result<UpkeepConfig> {
    let hash_check = settings.duration("compact-hash-check-time");
    if hash_check <= 0 {
        let text = duration::text(hash_check);
        return Err(refused(format!("--compact-hash-check-time must be >0 (set to {text})")));
    }
    Ok(UpkeepConfig {
        // etcd uses its default for 0 here and for slow requests, but not for slow applies.
        watch_progress_interval: settings.positive("watch-progress-notify-interval").unwrap_or(Duration::from_mins(10)),
        corrupt_check_interval: settings.positive("corrupt-check-time"),
        compact_hash_check_interval: Duration::from_nanos(hash_check.unsigned_abs()),
        slow_apply: settings.positive("warning-apply-duration").unwrap_or(Duration::ZERO),
        slow_unary_request: settings.positive("warning-unary-request-duration").unwrap_or(Duration::from_millis(300)),
    })
}

fn backup(settings: &Settings) -> Result<BackupConfig> {
    let interval = |name: &str| settings.positive(name).ok_or_else(|| refused(format!("--{name} must be more than 0")));
    check_has_key("backup-recipients", settings.text("backup-recipients"))?;
    let recipients = settings.text("backup-recipients").split(',').map(str::trim).filter(|text| !text.is_empty());
    let recipients = recipients.map(Recipient::parse).collect::<Result<_, _>>();
    Ok(BackupConfig {
        dir: backup_dir(settings)?,
        recipients: recipients.map_err(|reason| refused(format!("--backup-recipients: {reason}")))?,
        full_interval: interval("backup-full-interval")?,
        interval: interval("backup-interval")?,
        keep: interval("backup-keep")?,
    })
}

fn backup_dir(settings: &Settings) -> Result<Option<PathBuf>> {
    let (dir, text) = (settings.path("backup-dir"), settings.text("backup-to"));
    if text.is_empty() {
        return Ok(dir);
    }
    if dir.is_some() {
        return Err(refused("--backup-to and --backup-dir both name a target: leave out --backup-dir"));
    }
    match Place::parse_destination(text).map_err(|reason| refused(format!("--backup-to: {reason}")))? {
        Place::Directory(dir) => Ok(Some(dir)),
        Place::Url(_) => Ok(None),
    }
}

/// The revisions that a restore or `--force-new-cluster` skips.
pub(super) fn bump_revision(settings: &Settings) -> Result<u64> {
    let bump_revision = settings.unsigned("bump-revision");
    if settings.bool("notify-clients") {
        return Ok(if bump_revision > 0 { bump_revision } else { crate::NOTIFY_BUMP });
    }
    if (bump_revision > 0) != settings.bool("mark-compacted") {
        return Err(refused("--mark-compacted required if --bump-revision > 0, and refused otherwise"));
    }
    Ok(bump_revision)
}

fn restore_point(settings: &Settings) -> Result<RestoreMoment> {
    let (revision, time) = (settings.unsigned("restore-revision"), settings.text("restore-time"));
    match (i64::try_from(revision), time) {
        (Ok(0), "") => Ok(RestoreMoment::Newest),
        (Ok(revision), "") => Ok(RestoreMoment::Revision(revision)),
        (Ok(0), time) => date::parse(time, clock::unix_ms())
            .map(RestoreMoment::Time)
            .map_err(|why| refused(format!("--restore-time: {time:?} {why}"))),
        _ => Err(refused("--restore-revision and --restore-time both name a point in time: leave one of them out")),
    }
}

/// The flags that need `--restore-from`.
const RESTORE_OPTIONS: [&str; 7] = [
    "restore-settings",
    "restore-without-policy",
    "restore-revision",
    "restore-time",
    "restore-cluster",
    "restore-identity",
    "skip-hash-check",
];

fn restore(settings: &Settings) -> Result<Option<RestoreConfig>> {
    let bump_revision = bump_revision(settings)?;
    let file = settings.text("restore-from");
    if file.is_empty() {
        if settings.is_set("bump-revision") && !settings.bool("force-new-cluster") {
            return Err(refused("--bump-revision needs --restore-from or --force-new-cluster"));
        }
        let dependent = RESTORE_OPTIONS.into_iter().find(|name| settings.is_set(name));
        return dependent.map_or(Ok(None), |name| Err(refused(format!("--{name} needs --restore-from"))));
    }
    if settings.text("initial-cluster-state") == "existing" {
        return Err(refused(
            "--restore-from makes a new cluster, and --initial-cluster-state is \"existing\": to restore, give all \
             members --initial-cluster-state=new and the same --initial-cluster, which names them all; to join a \
             running cluster, leave out --restore-from",
        ));
    }
    let cluster = match settings.text("restore-cluster") {
        "" => None,
        text => Some(u64::from_str_radix(text, 16).map_err(|_| {
            refused(format!("--restore-cluster: {text:?} is not a cluster id, such as cdf818194e3a8c32"))
        })?),
    };
    let place = Place::parse(Path::new(file)).map_err(|reason| refused(format!("--restore-from: {reason}")))?;
    if matches!(place, Place::Url(_)) && settings.path("restore-settings").is_some() {
        return Err(refused("--restore-settings has no effect with a URL in --restore-from: leave it out"));
    }
    Ok(Some(RestoreConfig {
        file: place.into_path(),
        moment: restore_point(settings)?,
        cluster,
        skip_hash_check: settings.bool("skip-hash-check"),
        identity: settings.path("restore-identity"),
        bump_revision,
        without_policy: settings.bool("restore-without-policy"),
    }))
}

fn member(settings: &Settings) -> Result<MemberConfig> {
    let name = settings.text("name");
    let level = |text: &str| {
        text.parse().map_err(|_| refused(format!("--max-feature-level: {text:?} is not a level, such as 0 or 1")))
    };
    let feature_level_max = Some(settings.text("max-feature-level")).filter(|text| !text.is_empty()).map(level);
    let follow_etcd = match (settings.bool("follow-etcd"), settings.bool("follow-only")) {
        (false, true) => return Err(refused("--follow-only needs --follow-etcd")),
        (false, false) => None,
        (true, false) => Some(FollowMode::TakeOver),
        (true, true) => Some(FollowMode::FollowOnly),
    };
    Ok(MemberConfig {
        name: name.to_owned(),
        data_dir: settings.path("data-dir").unwrap_or_else(|| default_data_dir(name)),
        wal_dir: settings.path("wal-dir"),
        fsync: !settings.bool("unsafe-no-fsync"),
        rebuild_if_damaged: settings.bool("rebuild-if-damaged"),
        feature_level_max: feature_level_max.transpose()?,
        follow_etcd,
    })
}

pub(super) fn default_data_dir(member_name: &str) -> PathBuf {
    format!("{member_name}.etcd").into()
}

fn limits(settings: &mut Settings) -> LimitConfig {
    let requested_bytes = settings.unsigned("max-request-bytes");
    let request_bytes = requested_bytes.min(REQUEST_BYTES_MAX);
    let mut warn = |message: &str, fields: [(&'static str, u64); 2]| {
        settings.warn(message, fields.map(|(name, bytes)| (name, bytes.to_string())).to_vec());
    };
    if request_bytes < requested_bytes {
        let fields = [("asked", requested_bytes), ("max-request-bytes", request_bytes)];
        warn("--max-request-bytes is more than the peer protocol allows", fields);
    }
    if request_bytes > REQUEST_BYTES_RECOMMENDED {
        let fields = [("max-request-bytes", request_bytes), ("recommended-request-bytes", REQUEST_BYTES_RECOMMENDED)];
        warn("exceeded recommended request limit", fields);
    }
    LimitConfig {
        quota_bytes: match u64::try_from(settings.signed("quota-backend-bytes")) {
            Ok(0) => Some(QUOTA_BYTES_DEFAULT),
            Ok(bytes) => Some(bytes),
            Err(_) => None,
        },
        request_bytes_max: usize::try_from(request_bytes).unwrap_or(usize::MAX),
        txn_ops_max: usize::try_from(settings.unsigned("max-txn-ops")).unwrap_or(usize::MAX),
        client_buffer_bytes_max: match settings.unsigned("max-client-buffer-bytes") {
            0 => None,
            bytes => Some(usize::try_from(bytes).unwrap_or(usize::MAX)),
        },
    }
}

fn grpc(settings: &Settings) -> GrpcConfig {
    let timeout = settings.positive("grpc-keepalive-timeout");
    GrpcConfig {
        // As in etcd, 0 means unlimited.
        concurrent_streams_max: match settings.unsigned("max-concurrent-streams") {
            0 => u32::MAX,
            limit => u32::try_from(limit).expect("the flag and the file take 32-bit numbers only"),
        },
        keepalive_time_min: settings.positive("grpc-keepalive-min-time").unwrap_or(KEEPALIVE_TIME_MIN_UNSET),
        // As in etcd, pings need both an interval and a timeout.
        keepalive_interval: timeout.and(settings.positive("grpc-keepalive-interval")),
        keepalive_timeout: timeout.unwrap_or(Duration::from_secs(20)),
    }
}

fn http(settings: &mut Settings) -> HttpConfig {
    let metrics = match settings.text("metrics") {
        "extensive" => MetricsDetail::Extensive,
        "basic" => MetricsDetail::Basic,
        other => {
            let fields = vec![("metrics", other.to_owned())];
            settings.warn("unknown value of --metrics; using basic", fields);
            MetricsDetail::Basic
        }
    };
    HttpConfig {
        cors: settings.list("cors").into_iter().collect(),
        host_whitelist: settings.list("host-whitelist").into_iter().collect(),
        gateway: settings.bool("enable-grpc-gateway"),
        profiles: settings.bool("enable-pprof"),
        console: settings.bool("enable-console"),
        metrics,
    }
}
