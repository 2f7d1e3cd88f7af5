//! The table of all server flags: those of etcd 3.7.3, with their effect here, and Kuorum's own.
//!
//! The command line, the `ETCD_*` variables, the config file, the usage text and `docs/reference/flags.md` all come
//! from this table. A `Works` flag is honoured. A `NoEffect` flag is accepted with a warning, because it configures
//! something that this server does not need.
//!
//! Not in the table: `--discovery` and `--discovery-proxy`, which etcd's own usage lists and its parser refuses.

/// A server flag. Its environment variable and its YAML key follow from its name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: FlagKind,
    /// In command-line syntax.
    pub(super) default: &'static str,
    pub(super) effect: FlagEffect,
    pub(super) about: &'static str,
}

impl Flag {
    /// Whether the value names files that the member reads.
    pub(super) fn names_input_file(&self) -> bool {
        const WITHOUT_SUFFIX: [&str; 10] = [
            "desired-members",
            "discovery-cacert",
            "discovery-cert",
            "discovery-key",
            "initial-policies",
            "plugin-credentials",
            "plugin-trusted-keys",
            "restore-from",
            "restore-identity",
            "restore-settings",
        ];
        self.name.ends_with("-file") || WITHOUT_SUFFIX.contains(&self.name)
    }
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagKind {
    Text,
    Bool,
    Unsigned,
    Unsigned32,
    Signed,
    Duration,
    Urls,
    /// `*` or URLs.
    Origins,
    /// Comma separated.
    List,
    OneOf(&'static [&'static str]),
    /// A comma-separated subset of these values.
    SomeOf(&'static [&'static str]),
    Gates,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagEffect {
    Works,
    /// Accepted without effect, for this reason.
    NoEffect(&'static str),
}

/// The flags of one heading of the usage text.
pub(super) struct FlagGroup {
    pub(super) title: &'static str,
    pub(super) flags: &'static [Flag],
}

/// Flags that etcd has removed but still ignores with a warning.
pub(super) const REMOVED: [&str; 15] = [
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
    "test.coverprofile",
    "test.outputdir",
];

/// Flags for Kuorum's own tests. They have no variable and no YAML key, and neither the usage text nor the reference
/// has them.
#[rustfmt::skip]
const HIDDEN: &[Flag] = &[
    works("test-small-limits", Bool, "false", "Shrink the limits of write batches and watch turns, so that a test \
        reaches them."),
    works("test-normal-priority", Bool, "false", "Run background work at normal priority, so that other tests do not \
        starve it."),
];

/// All flags but the hidden ones.
pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().chain(HIDDEN).find(|flag| flag.name == name)
}

const NO_BBOLT: &str = "the storage engine has no bbolt backend";
const NO_SNAPSHOT_FILES: &str = "old snapshot and WAL files are removed as soon as they are not needed";
const FIXED_PEER_TIMEOUT: &str = "a peer connection is closed after five seconds of silence";
const NO_TRACING: &str = "no traces are sent; --audit-log and --warning-unary-request-duration report single calls";
const NO_SOCKET_OPTIONS: &str = "listeners always set SO_REUSEADDR and never SO_REUSEPORT";

const fn works(name: &'static str, kind: FlagKind, default: &'static str, about: &'static str) -> Flag {
    Flag { name, kind, default, effect: FlagEffect::Works, about }
}

/// A flag of etcd that is accepted without effect. `about` says what it does in etcd.
const fn no_effect(
    name: &'static str,
    kind: FlagKind,
    default: &'static str,
    about: &'static str,
    why: &'static str,
) -> Flag {
    Flag { name, kind, default, effect: FlagEffect::NoEffect(why), about }
}

use FlagKind::{Bool, Duration, Gates, List, OneOf, Origins, Signed, SomeOf, Text, Unsigned, Unsigned32, Urls};

#[rustfmt::skip]
const MEMBER: &[Flag] = &[
    works("name", Text, "default", "Name of this member."),
    works("data-dir", Text, "", "Directory of this member's data; ${name}.etcd when empty."),
    works("wal-dir", Text, "", "Directory of the WAL, to keep it apart from the data; member/wal in the data directory \
        when empty."),
    works("snapshot-count", Unsigned, "10000", "Applied entries between two truncations of the Raft log."),
    works("heartbeat-interval", Unsigned, "100", "Milliseconds between heartbeats."),
    works("election-timeout", Unsigned, "1000", "Milliseconds without a leader before an election; at least 5 \
        heartbeats, at most 50000."),
    works("initial-election-tick-advance", Bool, "true", "Start the first election soon after the start, not a whole \
        election timeout later."),
    works("listen-peer-urls", Urls, "http://localhost:2380", "URLs to listen on for peers. They also serve /members \
        and /version."),
    works("listen-client-urls", Urls, "http://localhost:2379", "URLs to listen on for clients: gRPC, and HTTP unless \
        --listen-client-http-urls is set."),
    works("listen-client-http-urls", Urls, "", "URLs to listen on for HTTP clients only; --listen-client-urls then \
        serve only gRPC."),
    no_effect("max-snapshots", Unsigned, "5", "Snapshot files to keep.", NO_SNAPSHOT_FILES),
    no_effect("max-wals", Unsigned, "5", "WAL files to keep.", NO_SNAPSHOT_FILES),
    no_effect("memory-mlock", Bool, "false", "Lock the database in memory.", "memory is not locked"),
    works("quota-backend-bytes", Signed, "0", "Space quota: the size of the store at which writes are refused. 0 means \
        2 GiB, a negative number no quota."),
    no_effect("backend-bbolt-freelist-type", Text, "map", "Type of bbolt's freelist.", NO_BBOLT),
    no_effect("backend-batch-interval", Duration, "0s", "Maximum time between two bbolt commits.", NO_BBOLT),
    no_effect("backend-batch-limit", Signed, "0", "Maximum operations between two bbolt commits.", NO_BBOLT),
    works("max-txn-ops", Unsigned, "128", "Maximum number of operations in a transaction."),
    works("max-request-bytes", Unsigned, "1572864", "Maximum size of a request in bytes; at most 256 MiB."),
    works("max-concurrent-streams", Unsigned32, "4294967295", "Maximum number of concurrent HTTP/2 streams on a client \
        connection."),
    no_effect("grpc-keepalive-min-time", Duration, "5s", "Minimum interval of a client's keepalive \
        pings.", "every ping is answered, however often it comes"),
    works("grpc-keepalive-interval", Duration, "2h0m0s", "Interval of keepalive pings to clients; 0 disables them."),
    works("grpc-keepalive-timeout", Duration, "20s", "Timeout for a client's response to a keepalive ping; 0 disables \
        the pings."),
    no_effect("socket-reuse-port", Bool, "false", "Set SO_REUSEPORT on listeners.", NO_SOCKET_OPTIONS),
    no_effect("socket-reuse-address", Bool, "false", "Set SO_REUSEADDR on listeners.", NO_SOCKET_OPTIONS),
    works("enable-grpc-gateway", Bool, "true", "Serve the JSON gateway to the gRPC API under /v3/."),
    no_effect("raft-read-timeout", Duration, "5s", "Read timeout of peer connections.", FIXED_PEER_TIMEOUT),
    no_effect("raft-write-timeout", Duration, "5s", "Write timeout of peer connections.", FIXED_PEER_TIMEOUT),
    works("feature-gates", Gates, "", "Feature gates for alpha and beta behaviour, as comma-separated Name=true|false. \
        Repeated flags are merged."),
];

#[rustfmt::skip]
const CLUSTERING: &[Flag] = &[
    works("initial-advertise-peer-urls", Urls, "http://localhost:2380", "Peer URLs that this member advertises to the \
        cluster."),
    works("initial-cluster", Text, "default=http://localhost:2380", "Initial members for the bootstrap, as \
        comma-separated NAME=PEER_URL. A member that already has data starts whatever this flag says."),
    works("initial-cluster-state", OneOf(&["new", "existing"]), "new", "'new' to bootstrap a cluster, 'existing' to \
        join a running one."),
    works("initial-cluster-token", Text, "etcd-cluster", "Token that distinguishes clusters bootstrapped with the same \
        initial members."),
    works("advertise-client-urls", Urls, "http://localhost:2379", "Client URLs that this member advertises; required \
        with --listen-client-urls."),
    works("discovery-token", Text, "", "Token under which the members of a new cluster register at the discovery \
        service."),
    works("discovery-endpoints", List, "", "Endpoints of the discovery service, which is another etcd or Kuorum \
        cluster."),
    works("discovery-dial-timeout", Duration, "2s", "Timeout for connecting to the discovery service."),
    works("discovery-request-timeout", Duration, "5s", "Timeout for a request to the discovery service."),
    works("discovery-keepalive-time", Duration, "2s", "Interval of keepalive pings to the discovery service."),
    works("discovery-keepalive-timeout", Duration, "6s", "Timeout for the discovery service's response to a keepalive \
        ping."),
    works("discovery-insecure-transport", Bool, "true", "Connect to the discovery service without TLS, unless another \
        discovery flag configures TLS."),
    works("discovery-insecure-skip-tls-verify", Bool, "false", "Do not verify the discovery service's certificate."),
    works("discovery-cert", Text, "", "Client certificate for the discovery service."),
    works("discovery-key", Text, "", "Private key for --discovery-cert."),
    works("discovery-cacert", Text, "", "CA file to verify the discovery service's certificate with."),
    works("discovery-user", Text, "", "User, or user:password, at the discovery service."),
    works("discovery-password", Text, "", "Password at the discovery service."),
    no_effect("discovery-fallback", OneOf(&["exit", "proxy"]), "exit", "Action when v2 discovery fails; proxy is \
        refused.", "there is no v2 proxy"),
    works("discovery-srv", Text, "", "DNS domain whose SRV records name the members of a new cluster, in place of \
        --initial-cluster."),
    works("discovery-srv-name", Text, "", "Suffix of the SRV service name, after etcd-server- or etcd-server-ssl-."),
    works("strict-reconfig-check", Bool, "true", "Refuse membership changes that would lose the quorum."),
    works("pre-vote", Bool, "true", "Run Raft's pre-vote before an election, so that a rejoining member does not \
        disrupt the leader."),
    works("auto-compaction-retention", Text, "0", "History that auto compaction keeps: a duration, hours without a \
        unit, or a number of revisions; 0 disables it."),
    works("auto-compaction-mode", Text, "periodic", "Unit of --auto-compaction-retention: periodic for time, revision \
        for revisions."),
    no_effect(
        "v2-deprecation",
        SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
        "write-only",
        "Deprecation stage of the v2 store.",
        "there is no v2 store"
    ),
];

#[rustfmt::skip]
const SECURITY: &[Flag] = &[
    works("cert-file", Text, "", "Server certificate for client connections, followed by its intermediate CAs (PEM). \
        All TLS files are reloaded when they change."),
    works("key-file", Text, "", "Private key for --cert-file."),
    works("client-cert-auth", Bool, "false", "Authenticate clients by their certificate's common name (mTLS). Needs \
        --trusted-ca-file. That flag makes a client certificate mandatory even without this one."),
    no_effect("client-cert-file", Text, "", "Certificate for the member's own connections to its client \
        URLs.", "this member never connects to clients"),
    no_effect("client-key-file", Text, "", "Private key for --client-cert-file.", "this member never connects to \
        clients"),
    works("client-crl-file", Text, "", "Certificate revocation list (CRL) for client certificates (DER or PEM)."),
    works("client-cert-allowed-cn", List, "", "Allowed common names of client certificates. etcd has this setting only \
        in its config file."),
    works("client-cert-allowed-hostname", List, "", "Allowed host names and IP addresses; a client certificate needs \
        one as a SAN."),
    works("trusted-ca-file", Text, "", "CA file for client certificates. Clients without a valid certificate are \
        refused."),
    works("auto-tls", Bool, "false", "Generate a self-signed certificate for client connections if none is given."),
    works("peer-cert-file", Text, "", "Certificate for peer connections, followed by its intermediate CAs (PEM)."),
    works("peer-key-file", Text, "", "Private key for --peer-cert-file."),
    works("peer-client-cert-auth", Bool, "false", "Require a certificate from every peer (mTLS). Needs \
        --peer-trusted-ca-file. That flag makes a peer certificate mandatory even without this one."),
    works("peer-client-cert-file", Text, "", "Client certificate for outgoing peer connections; --peer-cert-file when \
        empty."),
    works("peer-client-key-file", Text, "", "Private key for --peer-client-cert-file."),
    works("peer-trusted-ca-file", Text, "", "CA file for peer certificates; the OS's CAs when empty."),
    works("peer-cert-allowed-cn", List, "", "Allowed common names of peer certificates."),
    works("peer-cert-allowed-hostname", List, "", "Allowed host names and IP addresses; a peer certificate needs one \
        as a SAN."),
    works("peer-auto-tls", Bool, "false", "Generate a self-signed certificate for peer connections if none is given. \
        Peer certificates are then not verified."),
    works("self-signed-cert-validity", Unsigned, "1", "Validity of self-signed certificates, in years."),
    works("peer-crl-file", Text, "", "Certificate revocation list (CRL) for peer certificates (DER or PEM)."),
    works("cipher-suites", List, "", "TLS 1.2 cipher suites to offer; all secure ones when empty."),
    works("cors", Origins, "*", "Allowed origins of cross-origin (CORS) requests, as SCHEME://HOST:PORT; * for all. \
        Others are refused."),
    works("host-whitelist", List, "*", "Allowed Host headers of HTTP requests; * or empty for all."),
    works("tls-min-version", Text, "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3."),
    works("tls-max-version", Text, "", "Maximum TLS version: TLS1.2 or TLS1.3; TLS1.3 when empty."),
    works("peer-skip-client-san-verification", Bool, "false", "Do not check a peer's source address against the SANs \
        of its certificate."),
];

#[rustfmt::skip]
const AUTH: &[Flag] = &[
    works("auth-token", Text, "simple", "Type of auth tokens: simple, or \
        jwt,sign-method=...,priv-key=...,pub-key=...,ttl=10m."),
    works("bcrypt-cost", Unsigned, "10", "bcrypt cost of password hashes, from 4 to 31; each step doubles the time."),
    works("auth-token-ttl", Unsigned, "300", "Seconds after which an unused simple token expires."),
];

#[rustfmt::skip]
const MONITORING: &[Flag] = &[
    works("enable-console", Bool, "false", "Serve Kuorum's web console at /console/ on the client URLs. Its users have \
        the rights that they have through the API."),
    works("enable-pprof", Bool, "false", "Serve CPU and I/O statistics of each thread at /debug/pprof/ on the client \
        URLs."),
    works("metrics", Text, "basic", "Detail of the metrics: basic, or extensive for histograms of gRPC handling time."),
    works("listen-metrics-urls", Urls, "", "URLs to listen on for /metrics and health endpoints."),
];

#[rustfmt::skip]
const LOGGING: &[Flag] = &[
    works("logger", Text, "zap", "Logger whose line format is used; zap is the only one."),
    works("log-outputs", List, "default", "Destinations of log lines: default, stderr, stdout, systemd/journal or file \
        paths, comma separated."),
    works("log-level", Text, "info", "Minimum level to log: debug, info, warn, error, panic or fatal."),
    works("log-format", Text, "json", "Format of log lines: json or console."),
    works("enable-log-rotation", Bool, "false", "Rotate the log file of --log-outputs when it is full."),
    works(
        "log-rotation-config-json",
        Text,
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        "Log rotation: MiB per file (maxsize), days (maxage) and number (maxbackups) of old files to keep, 0 for all, \
         and gzip (compress). File names are always in UTC."
    ),
    works("warning-unary-request-duration", Duration, "300ms", "Unary requests that take longer are logged as slow."),
];

#[rustfmt::skip]
const TRACING: &[Flag] = &[
    no_effect("enable-distributed-tracing", Bool, "false", "Send OpenTelemetry traces.", NO_TRACING),
    no_effect("distributed-tracing-address", Text, "localhost:4317", "Address of the trace collector.", NO_TRACING),
    no_effect("distributed-tracing-service-name", Text, "etcd", "Service name in traces.", NO_TRACING),
    no_effect("distributed-tracing-instance-id", Text, "", "Instance id in traces.", NO_TRACING),
    no_effect("distributed-tracing-sampling-rate", Signed, "0", "Spans to sample per million.", NO_TRACING),
];

#[rustfmt::skip]
const FEATURES: &[Flag] = &[
    works("corrupt-check-time", Duration, "0s", "Interval of the corruption check, which compares the members' hashes \
        of all data; 0 disables it."),
    works("compact-hash-check-time", Duration, "1m0s", "Interval of the check that compares the members' revisions and \
        compaction hashes, with the gate CompactHashCheck."),
    works("compaction-batch-limit", Signed, "1000", "Maximum number of revisions removed in one batch of a \
        compaction."),
    works("watch-progress-notify-interval", Duration, "10m0s", "Interval of progress notifications on an idle watch."),
    works("warning-apply-duration", Duration, "100ms", "Entries that take longer to apply are logged as slow."),
    no_effect("bootstrap-defrag-threshold-megabytes", Unsigned, "0", "Reclaimable MB from which the database is \
        defragmented at the start.", NO_BBOLT),
    works("max-learners", Signed, "1", "Maximum number of learners in the cluster."),
    works("compaction-sleep-interval", Duration, "10ms", "Pause between two batches of a compaction."),
    no_effect("downgrade-check-time", Duration, "5s", "Interval of the check whether a downgrade is \
        complete.", "no member ever runs the older etcd version, so a downgrade never ends by itself"),
    works("snapshot-catchup-entries", Unsigned, "5000", "Entries kept in the Raft log for slow followers."),
];

#[rustfmt::skip]
const UNSAFE: &[Flag] = &[
    works("force-new-cluster", Bool, "false", "Remove all other members and continue as a single-member cluster. \
        Refused while the others have a quorum."),
    works("unsafe-no-fsync", Bool, "false", "Never fsync; a crash of the machine loses data."),
];

#[rustfmt::skip]
const GENERAL: &[Flag] = &[
    works("config-file", Text, "", "YAML file that replaces all flags and environment variables. A duration without a \
        unit is nanoseconds there."),
    works("version", Bool, "false", "Print the version and exit."),
];

/// This group and the following ones are Kuorum's own.
#[rustfmt::skip]
const MEMORY: &[Flag] = &[
    works("max-client-buffer-bytes", Unsigned, "0", "Memory budget in bytes for responses and watch events that are \
        buffered for all clients; 0 means a quarter of the machine's or the container's memory. Large responses beyond \
        it wait or are refused."),
];

/// Recovery from corruption, which etcd leaves to the operator.
#[rustfmt::skip]
const CORRUPTION: &[Flag] = &[
    works("rebuild-if-damaged", Bool, "false", "If this member's data is corrupt at the start, rejoin under a new \
        member id and fetch the data from the other members. Without this flag the start is refused; `kuorum member \
        rebuild` does the same by hand."),
];

/// Membership without an operator.
#[rustfmt::skip]
const AUTO_JOIN: &[Flag] = &[
    works("auto-join", Bool, "false", "If this member has no usable data, it joins the other members of \
        --initial-cluster as a learner, and then becomes a voter. It bootstraps or restores a cluster only if all \
        of them report that they have no data either. After SIGTERM, it keeps serving while the quorum needs it."),
    works("desired-members", Text, "", "With --auto-join, a file that lists the members that should stay, in the \
        format of --initial-cluster. The leader reads it every second. It removes a member that the file does not \
        list, once that member is down or is shutting down. `kuorum status` warns of a listed member that is missing."),
];

/// A cluster in more than one place.
#[rustfmt::skip]
const SITES: &[Flag] = &[
    works("standby", Bool, "false", "Keep this member a learner, as a copy in a second site. It joins a running \
        cluster, and never bootstraps one. If the voters are lost, `kuorum status` on it prints the steps to fail \
        over."),
    works("leader-priority", Text, "0", "Leadership moves to the healthy voter with the highest number. To give all \
        members the same flags, write NAME=NUMBER,... A member that is not named has 0."),
];

/// Upgrades between builds of Kuorum.
#[rustfmt::skip]
const UPGRADE: &[Flag] = &[
    works("max-feature-level", Text, "", "The highest feature level that this member accepts; by default the highest \
        that the build knows. To be able to roll a new cluster back to an older build, start its members with that \
        build's level."),
];

/// The warm takeover from a running etcd.
#[rustfmt::skip]
pub(super) const TAKEOVER: &[Flag] = &[
    works("follow-etcd", Bool, "false", "Keep a copy of the etcd member that runs in --data-dir, and take its place as \
        soon as it stops. Also pass the flags that the etcd member runs with. Has no effect once the data is \
        Kuorum's."),
    works("follow-only", Bool, "false", "With --follow-etcd, only follow etcd and compare the data, also across its \
        restarts. Never take its place."),
];

/// Backups, which etcd leaves to other programs.
#[rustfmt::skip]
const BACKUP: &[Flag] = &[
    works("backup-to", Text, "", "Where backups go: s3://BUCKET/PREFIX, azure://ACCOUNT/CONTAINER/PREFIX, \
        webdav://HOST/PATH, plugin://COMPONENT, or a directory. The credentials come from the environment. Give all \
        members the same value."),
    works("backup-dir", Text, "", "Directory for backups. Unlike with --backup-to, --backup-tail-interval is 0 by \
        default."),
    works("backup-recipients", Text, "", "Public age keys, comma separated. Backups are encrypted so that only the \
        holders of the secret keys can read them."),
    works("backup-full-interval", Duration, "24h0m0s", "Interval of full backups."),
    works("backup-interval", Duration, "10m0s", "Interval of incremental backups."),
    works("backup-tail-interval", Duration, "0s", "Interval at which the newest writes are uploaded between backups, \
        by default 5s with --backup-to. It bounds the writes that are lost if all members are lost. 0 turns these \
        uploads off."),
    works("backup-keep", Duration, "120h0m0s", "Retention: how far back a point-in-time restore is possible. Older \
        backups are deleted."),
];

/// Restore at the first start, which etcd leaves to etcdutl.
#[rustfmt::skip]
const RESTORE: &[Flag] = &[
    works("restore-from", Text, "", "Backups to bootstrap a new cluster from, named as in --backup-to. It also takes \
        a snapshot file, the data directory of a stopped etcd, or a backup-target plugin such as builtin:backup-s3. \
        Ignored if this member already has data. Give each member the same source and --initial-cluster."),
    works("restore-settings", Text, "", "Policy file with the configuration and grants of a plugin that \
        --restore-from names without a URL. The default is the file of --initial-policies."),
    works("restore-revision", Unsigned, "0", "Revision to restore from backups; 0 means the newest."),
    works("restore-time", Text, "", "Point in time to restore from backups, such as 2026-12-19T18:20:00Z or '10m \
        ago'."),
    works("restore-cluster", Text, "", "History ID of the cluster to restore, as `kuorum backup list` shows it, if \
        several clusters share the backup target."),
    works("restore-identity", Text, "", "Identity file with the secret age key, for encrypted backups."),
    works("restore-without-policy", Bool, "false", "Restore the data alone, without the plugins and the quota."),
    works("skip-hash-check", Bool, "false", "Accept a snapshot without an integrity hash, such as a copied database \
        file."),
    works("notify-clients", Bool, "false", "Make clients notice a restore or --force-new-cluster: their watches end, \
        and they list again. The revision rises above those of all earlier recoveries."),
    works("bump-revision", Unsigned, "0", "Amount to raise the revision by, with --restore-from or \
        --force-new-cluster; needs --mark-compacted."),
    works("mark-compacted", Bool, "false", "Mark all earlier revisions as compacted, so that clients notice the \
        restore or the forced cluster; needs --bump-revision."),
];

/// The audit log, which records who did what.
#[rustfmt::skip]
const AUDIT: &[Flag] = &[
    works("audit-log", Text, "", "File that logs each call with its user and outcome; stdout for the standard output. \
        SIGHUP reopens the file."),
    works("audit-rules", List, "", "Calls to log; all when empty. Rules are comma separated, and each joins conditions \
        with &: call=Put&user=alice&prefix=/a/&verdict=refused&one-in=100."),
];

#[rustfmt::skip]
const PLUGINS: &[Flag] = &[
    works("initial-policies", Text, "", "Policy file to apply once, when a new cluster is bootstrapped, before \
        clients are served. Give every initial member the same file. Ignored by a member that has data, joins, \
        restores or takes over."),
    works("plugin-credentials", Text, "", "TOML file with the credentials that this member adds to plugins' requests. \
        Only its owner may have write access. Changes apply at once."),
    works("plugin-dirs", List, "", "Directories that plugins can be granted, as NAME=PATH, comma separated."),
    works("plugin-trusted-keys", List, "", "Files with Ed25519 public keys (PEM), comma separated. If set, this member \
        accepts only plugins signed by one of the keys."),
];

/// etcd's groups in the order of its usage text, then Kuorum's own.
pub(super) const GROUPS: [FlagGroup; 20] = [
    FlagGroup { title: "General", flags: GENERAL },
    FlagGroup { title: "Member", flags: MEMBER },
    FlagGroup { title: "Clustering", flags: CLUSTERING },
    FlagGroup { title: "Security", flags: SECURITY },
    FlagGroup { title: "Auth", flags: AUTH },
    FlagGroup { title: "Profiling and Monitoring", flags: MONITORING },
    FlagGroup { title: "Logging", flags: LOGGING },
    FlagGroup { title: "Distributed tracing", flags: TRACING },
    FlagGroup { title: "Features", flags: FEATURES },
    FlagGroup { title: "Unsafe feature", flags: UNSAFE },
    FlagGroup { title: "Memory", flags: MEMORY },
    FlagGroup { title: "Corruption", flags: CORRUPTION },
    FlagGroup { title: "Automatic membership", flags: AUTO_JOIN },
    FlagGroup { title: "Sites", flags: SITES },
    FlagGroup { title: "Upgrade", flags: UPGRADE },
    FlagGroup { title: "Takeover", flags: TAKEOVER },
    FlagGroup { title: "Backup", flags: BACKUP },
    FlagGroup { title: "Restore", flags: RESTORE },
    FlagGroup { title: "Audit", flags: AUDIT },
    FlagGroup { title: "Plugins", flags: PLUGINS },
];
