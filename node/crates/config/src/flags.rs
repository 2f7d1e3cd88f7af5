//! The one table of flags: what etcd 3.7.3 takes, what becomes of it here, and what is ours alone.
//!
//! The command line, the `ETCD_*` variables, the config file and the usage text all come from
//! these rows. A row's tier is a promise: `Works` is honoured, and `NoEffect` is accepted with a warning because it asks for
//! something this server does not need.
//!
//! Not in the table: `--discovery` and `--discovery-proxy`, which etcd's own usage lists and its parser refuses.

/// A flag, its variable and its key in the config file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// In the form the command line takes.
    pub(super) default: &'static str,
    pub(super) tier: Tier,
    pub(super) about: &'static str,
}

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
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
    /// A comma separated choice.
    SomeOf(&'static [&'static str]),
    Gates,
}

/// The effect of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Works,
    /// With the reason why nothing follows from it.
    NoEffect(&'static str),
}

/// The flags of one heading of the usage text.
pub(super) struct Group {
    pub(super) title: &'static str,
    pub(super) flags: &'static [Flag],
}

/// Flags of releases long gone, which etcd still swallows with a warning.
pub(super) const HISTORIC: [&str; 15] = [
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

pub(super) fn is_historic(name: &str) -> bool {
    HISTORIC.contains(&name)
}

pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

const NO_BBOLT: &str = "the storage engine has no bbolt backend";
const NO_SNAPSHOT_FILES: &str = "old snapshot and log files are removed as soon as they are not needed";
const NO_PEERS: &str = "a connection to another member ends once it was silent for five seconds";
const NO_TRACING: &str = "no traces are sent; --audit-log and --warning-unary-request-duration tell of single calls";
const NO_SOCKET_OPTIONS: &str = "listeners always set SO_REUSEADDR and never SO_REUSEPORT";

const fn works(name: &'static str, kind: Kind, default: &'static str, about: &'static str) -> Flag {
    Flag { name, kind, default, tier: Tier::Works, about }
}

/// A flag that changes nothing, with the reason in place of a description.
const fn idle(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag { name, kind, default, tier: Tier::NoEffect(why), about: "Accepted for etcd's sake" }
}

use Kind::{Bool, Duration, Gates, List, OneOf, Origins, Signed, SomeOf, Text, Unsigned, Unsigned32, Urls};

#[rustfmt::skip]
const MEMBER: &[Flag] = &[
    works("name", Text, "default", "Name of this member."),
    works("data-dir", Text, "", "Directory of this member's data; ${name}.etcd when empty."),
    works("wal-dir", Text, "", "Directory of the Raft log, when it is to be apart from the data."),
    works("snapshot-count", Unsigned, "10000", "Applied entries after which the Raft log is cut."),
    works("heartbeat-interval", Unsigned, "100", "Milliseconds between heartbeats."),
    works("election-timeout", Unsigned, "1000", "Milliseconds without a leader before an election; at least 5 heartbeats, at most 50000."),
    works("initial-election-tick-advance", Bool, "true", "Let the first election come soon after the start, not a whole election timeout later."),
    works("listen-peer-urls", Urls, "http://localhost:2380", "URLs to listen on for other members, which also find /members and /version there."),
    works("listen-client-urls", Urls, "http://localhost:2379", "URLs to listen on for clients: gRPC, and HTTP unless --listen-client-http-urls is set."),
    works("listen-client-http-urls", Urls, "", "URLs to listen on for HTTP clients alone; gRPC URLs then serve no HTTP."),
    idle("max-snapshots", Unsigned, "5", NO_SNAPSHOT_FILES),
    idle("max-wals", Unsigned, "5", NO_SNAPSHOT_FILES),
    idle("memory-mlock", Bool, "false", "memory is not locked"),
    works("quota-backend-bytes", Signed, "0", "Size of the store at which writes are refused: 0 stands for 2 GiB, a negative number for none."),
    idle("backend-bbolt-freelist-type", Text, "map", NO_BBOLT),
    idle("backend-batch-interval", Duration, "0s", NO_BBOLT),
    idle("backend-batch-limit", Signed, "0", NO_BBOLT),
    works("max-txn-ops", Unsigned, "128", "Operations a transaction may hold."),
    works("max-request-bytes", Unsigned, "1572864", "Bytes a request may have."),
    works("max-concurrent-streams", Unsigned32, "4294967295", "Streams a client may have open at a time."),
    idle("grpc-keepalive-min-time", Duration, "5s", "every ping is answered, however often it comes"),
    works("grpc-keepalive-interval", Duration, "2h0m0s", "Time between pings to a client; 0 for none."),
    works("grpc-keepalive-timeout", Duration, "20s", "Time a client has to answer a ping."),
    idle("socket-reuse-port", Bool, "false", NO_SOCKET_OPTIONS),
    idle("socket-reuse-address", Bool, "false", NO_SOCKET_OPTIONS),
    works("enable-grpc-gateway", Bool, "true", "Serve gRPC calls in JSON under /v3/ as well."),
    idle("raft-read-timeout", Duration, "5s", NO_PEERS),
    idle("raft-write-timeout", Duration, "5s", NO_PEERS),
    works("feature-gates", Gates, "", "Switches for alpha and beta behaviour, Name=true|false, comma separated:"),
];

#[rustfmt::skip]
const CLUSTERING: &[Flag] = &[
    works("initial-advertise-peer-urls", Urls, "http://localhost:2380", "This member's peer URLs as other members see them."),
    works("initial-cluster", Text, "default=http://localhost:2380", "Name and peer URLs of every member at the first start."),
    works("initial-cluster-state", OneOf(&["new", "existing"]), "new", "'new' at the first start of a cluster, 'existing' at that of a member which joins a running one."),
    works("initial-cluster-token", Text, "etcd-cluster", "Keeps clusters apart that were started from the same description."),
    works("advertise-client-urls", Urls, "http://localhost:2379", "This member's client URLs as clients see them; required with --listen-client-urls."),
    works("discovery-token", Text, "", "Token under which the members of a new cluster find each other at another cluster."),
    works("discovery-endpoints", List, "", "Endpoints of that other cluster, the discovery service."),
    works("discovery-dial-timeout", Duration, "2s", "Time to connect to the discovery service."),
    works("discovery-request-timeout", Duration, "5s", "Time for a request to the discovery service."),
    works("discovery-keepalive-time", Duration, "2s", "Time between pings to the discovery service."),
    works("discovery-keepalive-timeout", Duration, "6s", "Time the discovery service has to answer a ping."),
    works("discovery-insecure-transport", Bool, "true", "Talk to the discovery service without TLS."),
    works("discovery-insecure-skip-tls-verify", Bool, "false", "Do not check the discovery service's certificate."),
    works("discovery-cert", Text, "", "Client certificate for the discovery service."),
    works("discovery-key", Text, "", "Key of that certificate."),
    works("discovery-cacert", Text, "", "Authority that signed the discovery service's certificate."),
    works("discovery-user", Text, "", "User, or user:password, at the discovery service."),
    works("discovery-password", Text, "", "Password at the discovery service."),
    idle("discovery-fallback", OneOf(&["exit", "proxy"]), "exit", "there is no v2 proxy"),
    works("discovery-srv", Text, "", "DNS domain whose SRV records name the members of a new cluster, in place of --initial-cluster."),
    works("discovery-srv-name", Text, "", "What follows etcd-server- in the name of the SRV service."),
    works("strict-reconfig-check", Bool, "true", "Refuse changes of the members that would cost the quorum."),
    works("pre-vote", Bool, "true", "Ask before disturbing a working leader with an election."),
    works("auto-compaction-retention", Text, "0", "History to keep: a duration, hours without a unit, or a number of revisions; 0 switches it off."),
    works("auto-compaction-mode", Text, "periodic", "How to read the retention: periodic or revision."),
    idle("v2-deprecation", SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", "there is no v2 store"),
];

#[rustfmt::skip]
const SECURITY: &[Flag] = &[
    works("cert-file", Text, "", "Certificate for clients, with those between it and its authority (PEM). Read again when it changes, as all files here."),
    works("key-file", Text, "", "Key of the certificate for clients."),
    works("client-cert-auth", Bool, "false", "Demand a certificate of every client; needs --trusted-ca-file, which demands one by itself."),
    idle("client-cert-file", Text, "", "this member never calls clients"),
    idle("client-key-file", Text, "", "this member never calls clients"),
    works("client-crl-file", Text, "", "List of revoked client certificates (DER or PEM)."),
    works("client-cert-allowed-cn", List, "", "Common names, of which a client certificate has to carry one. In etcd, the configuration file alone has it."),
    works("client-cert-allowed-hostname", List, "", "Host names and addresses, of which a client certificate has to carry one."),
    works("trusted-ca-file", Text, "", "Authorities that sign client certificates. Clients without one are refused."),
    works("auto-tls", Bool, "false", "Make a certificate for clients, if none is given."),
    works("peer-cert-file", Text, "", "Certificate for members."),
    works("peer-key-file", Text, "", "Key of the certificate for members."),
    works("peer-client-cert-auth", Bool, "false", "Demand a certificate of every member; needs --peer-trusted-ca-file, which demands one by itself."),
    works("peer-client-cert-file", Text, "", "Certificate to show where this member calls another, if not that of --peer-cert-file."),
    works("peer-client-key-file", Text, "", "Key of that certificate."),
    works("peer-trusted-ca-file", Text, "", "Authorities that sign the certificates of members; those of the system if empty."),
    works("peer-cert-allowed-cn", List, "", "Common names, of which a member's certificate has to carry one."),
    works("peer-cert-allowed-hostname", List, "", "Host names and addresses, of which a member's certificate has to carry one."),
    works("peer-auto-tls", Bool, "false", "Make a certificate for members, if none is given. Members then believe each other's."),
    works("self-signed-cert-validity", Unsigned, "1", "Years for which certificates made by this member are valid."),
    works("peer-crl-file", Text, "", "List of revoked member certificates (DER or PEM)."),
    works("cipher-suites", List, "", "Cipher suites of TLS 1.2 to offer; all that are safe if empty."),
    works("cors", Origins, "*", "Origins of web pages that may send requests, as SCHEME://HOST:PORT; * for all. Others are refused."),
    works("host-whitelist", List, "*", "Host names accepted in HTTP requests; * or nothing for all."),
    works("tls-min-version", Text, "TLS1.2", "Oldest TLS version to speak."),
    works("tls-max-version", Text, "", "Newest TLS version to speak."),
    works("peer-skip-client-san-verification", Bool, "false", "Let members in whose certificates name other hosts than the one they call from."),
];

#[rustfmt::skip]
const AUTH: &[Flag] = &[
    works("auth-token", Text, "simple", "Kind of the tokens that users log in for: simple, or jwt,sign-method=...,priv-key=...,pub-key=...,ttl=10m."),
    works("bcrypt-cost", Unsigned, "10", "Cost of hashing a password, from 4 to 31; one more takes twice as long."),
    works("auth-token-ttl", Unsigned, "300", "Seconds after which a simple token ends that nobody uses."),
];

#[rustfmt::skip]
const MONITORING: &[Flag] = &[
    works("enable-pprof", Bool, "false", "Show what each thread does, at /debug/pprof/ on the client URLs."),
    works("metrics", Text, "basic", "Detail of the metrics: basic, or extensive for histograms of gRPC handling time."),
    works("listen-metrics-urls", Urls, "", "URLs to listen on for /metrics and health endpoints."),
];

#[rustfmt::skip]
const LOGGING: &[Flag] = &[
    works("logger", Text, "zap", "Form of the log lines; zap is the only one."),
    works("log-outputs", List, "default", "Where the log goes: default, stderr, stdout, systemd/journal or file paths, comma separated."),
    works("log-level", Text, "info", "Least level to log: debug, info, warn, error, panic or fatal."),
    works("log-format", Text, "json", "json or console."),
    works("enable-log-rotation", Bool, "false", "Begin a new log file when the one of --log-outputs is full."),
    works("log-rotation-config-json", Text, r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, "MiB of a log file; days and number of old files that are kept (0 for all); whether they are compressed."),
    works("warning-unary-request-duration", Duration, "300ms", "Requests that take longer are logged."),
];

#[rustfmt::skip]
const TRACING: &[Flag] = &[
    idle("enable-distributed-tracing", Bool, "false", NO_TRACING),
    idle("distributed-tracing-address", Text, "localhost:4317", NO_TRACING),
    idle("distributed-tracing-service-name", Text, "etcd", NO_TRACING),
    idle("distributed-tracing-instance-id", Text, "", NO_TRACING),
    idle("distributed-tracing-sampling-rate", Signed, "0", NO_TRACING),
];

#[rustfmt::skip]
const FEATURES: &[Flag] = &[
    works("corrupt-check-time", Duration, "0s", "Time between two comparisons of all data with the other members'; 0 for none."),
    works("compact-hash-check-time", Duration, "1m0s", "Time between two comparisons of the hashes that compactions leave, while the gate CompactHashCheck is on."),
    works("compaction-batch-limit", Signed, "1000", "Revisions removed between two pauses of a compaction."),
    works("watch-progress-notify-interval", Duration, "10m0s", "Time between two progress notifications on a quiet watch."),
    works("warning-apply-duration", Duration, "100ms", "Entries that take longer to apply are logged."),
    idle("bootstrap-defrag-threshold-megabytes", Unsigned, "0", NO_BBOLT),
    works("max-learners", Signed, "1", "Learners that the cluster may have at a time."),
    works("compaction-sleep-interval", Duration, "10ms", "Pause between two batches of a compaction."),
    idle("downgrade-check-time", Duration, "5s", "no member runs an older release, so a downgrade never ends by itself"),
    works("snapshot-catchup-entries", Unsigned, "5000", "Entries kept in the Raft log for slow followers."),
];

#[rustfmt::skip]
const UNSAFE: &[Flag] = &[
    works("force-new-cluster", Bool, "false", "Forget all other members and go on as a cluster of one."),
    works("unsafe-no-fsync", Bool, "false", "Never flush to disk; a crash of the machine loses data."),
];

#[rustfmt::skip]
const GENERAL: &[Flag] = &[
    works("config-file", Text, "", "YAML file that replaces all flags and variables; a duration without a unit is nanoseconds there."),
    works("version", Bool, "false", "Print the version and exit."),
];

/// Flags that etcd does not have, here and below.
#[rustfmt::skip]
const MEMORY: &[Flag] = &[
    works("max-client-buffer-bytes", Unsigned, "0", "Bytes of answers and watch events that may wait for clients to read them, all together; 0 stands for a quarter of the memory that the machine or the container has. Large answers beyond it wait for room or are refused."),
];

/// Flags for damage, which etcd leaves to the operator.
#[rustfmt::skip]
const DAMAGE: &[Flag] = &[
    works("rebuild-if-damaged", Bool, "false", "Take the data of the other members, under a new member id, when a start finds this member's damaged. Without it the start is refused, and `kuorum member rebuild` does the same."),
];

/// Flags for backups, which etcd leaves to other programs.
#[rustfmt::skip]
const BACKUP: &[Flag] = &[
    works("backup-dir", Text, "", "Directory for backups, such as a mounted disk of another machine. Members may share one."),
    works("backup-recipients", Text, "", "Public keys of the tool age, with commas between them. Backups are encrypted for them, and only the holders of the secret keys can read them."),
    works("backup-full-interval", Duration, "24h0m0s", "Time between two full backups."),
    works("backup-interval", Duration, "10m0s", "Time between two backups of what has changed since the last one."),
    works("backup-keep", Duration, "120h0m0s", "Time for which every moment can be restored. Older backups are deleted."),
];

/// Flags for work that etcd leaves to a tool before the first start.
#[rustfmt::skip]
const RESTORE: &[Flag] = &[
    works("restore-from", Text, "", "Snapshot file, directory of backups, or data directory of a stopped etcd, that a new cluster begins with; a data directory in use stays as it is. Each member takes the same file and --initial-cluster."),
    works("restore-revision", Unsigned, "0", "Revision to restore from a directory of backups; 0 stands for the newest."),
    works("restore-time", Text, "", "Time to restore from a directory of backups, such as 2026-12-19T18:20:00Z or '10m ago'."),
    works("restore-cluster", Text, "", "Cluster whose backups are meant, in hexadecimal, where several use one directory."),
    works("restore-identity", Text, "", "File with the secret key of the tool age, for backups that are encrypted."),
    works("skip-hash-check", Bool, "false", "Take a snapshot without a hash at its end, such as a copied database."),
    works("bump-revision", Unsigned, "0", "Revisions to leave out after the restored ones; needs --mark-compacted."),
    works("mark-compacted", Bool, "false", "Count all restored revisions as compacted, so that clients notice; goes with --bump-revision."),
];

/// Flags for those who have to know who did what.
#[rustfmt::skip]
const AUDIT: &[Flag] = &[
    works("audit-log", Text, "", "File in which each call is noted, with its user and outcome; stdout for the standard output. SIGHUP opens the file anew."),
    works("audit-rules", List, "", "Which calls are noted, if not all: rules behind commas, each of conditions with & between them: call=Put&user=alice&prefix=/a/&verdict=refused&one-in=100."),
];

#[rustfmt::skip]
const PLUGINS: &[Flag] = &[
    works("plugin-credentials", Text, "", "File with the credentials that this member adds to requests of plugins (TOML). Only its owner may change it. A change counts at once."),
    works("plugin-dirs", List, "", "Directories that plugins can be granted, as NAME=PATH, comma separated."),
    works("plugin-trusted-keys", List, "", "Files with Ed25519 public keys (PEM), comma separated. If any is named, this member takes only plugins that one of the keys has signed."),
];

/// In the order of etcd's usage text, and behind them our own.
pub(super) const GROUPS: [Group; 16] = [
    Group { title: "General", flags: GENERAL },
    Group { title: "Member", flags: MEMBER },
    Group { title: "Clustering", flags: CLUSTERING },
    Group { title: "Security", flags: SECURITY },
    Group { title: "Auth", flags: AUTH },
    Group { title: "Profiling and Monitoring", flags: MONITORING },
    Group { title: "Logging", flags: LOGGING },
    Group { title: "Distributed tracing", flags: TRACING },
    Group { title: "Features", flags: FEATURES },
    Group { title: "Unsafe feature", flags: UNSAFE },
    Group { title: "Memory", flags: MEMORY },
    Group { title: "Damage", flags: DAMAGE },
    Group { title: "Backup", flags: BACKUP },
    Group { title: "Restore", flags: RESTORE },
    Group { title: "Audit", flags: AUDIT },
    Group { title: "Plugins", flags: PLUGINS },
];
