//! Tests from the operator's side: arguments, variables and files in, a `Config` or a message out.
//!
//! Texts marked as etcd's were printed by etcd 3.7.3 for the same input.

mod reference;
mod sources;
mod yaml;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use super::flags::{self, FlagEffect};
use super::*;

fn run(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Command, ConfigError> {
    let environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    parse(arguments.iter().map(OsString::from), environment)
}

/// Config and the messages of its warnings.
fn served(arguments: &[&str], environment: &[(&str, &str)]) -> (Config, Vec<String>) {
    match run(arguments, environment) {
        Ok(Command::Serve(config, warnings)) => {
            (*config, warnings.into_iter().map(|warning| warning.message).collect())
        }
        other => panic!("{arguments:?} gave {other:?}"),
    }
}

/// The configuration that these arguments make.
fn config(arguments: &[&str]) -> Config {
    served(arguments, &[]).0
}

fn refused(arguments: &[&str], environment: &[(&str, &str)]) -> (u8, String) {
    let error = run(arguments, environment).expect_err("a refusal");
    (error.exit_code(), error.to_string())
}

fn in_file(yaml: &str) -> Result<Command, ConfigError> {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(yaml.as_bytes()).expect("written");
    let path = file.path().to_str().expect("UTF-8").to_owned();
    run(&["--config-file", &path], &[])
}

fn served_from_file(yaml: &str) -> (Config, Vec<Warning>) {
    match in_file(yaml) {
        Ok(Command::Serve(config, warnings)) => (*config, warnings),
        other => panic!("{yaml:?} gave {other:?}"),
    }
}

#[test]
fn an_empty_source_of_a_restore_gets_a_warning() {
    assert_eq!(served(&["--restore-from="], &[]).1, ["--restore-from is empty, so nothing is restored"]);
    // The chart ends a restore this way.
    assert_eq!(served(&[], &[("ETCD_RESTORE_FROM", "")]).1, [""; 0]);
}

#[test]
fn no_flag_at_all_is_etcds_defaults() {
    let config = config(&[]);
    let url = |text| vec![Url::parse(text).expect("a URL")];
    assert_eq!(config.member.name, "default");
    assert_eq!(config.member.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.member.wal_dir(), PathBuf::from("default.etcd/member/wal"));
    assert!(config.member.fsync);
    assert_eq!(config.listen.client, url("http://localhost:2379"));
    assert_eq!(config.listen.peer, url("http://localhost:2380"));
    assert_eq!(socket_addresses(&config.listen.client)[0].to_string(), "127.0.0.1:2379");
    assert_eq!(config.cluster.initial["default"], url("http://localhost:2380"));
    assert_eq!(config.cluster.token, "etcd-cluster");
    assert_eq!(config.cluster.learners_max, 1);
    assert_eq!((config.raft.election_ticks, config.raft.snapshot_entries), (10, 10_000));
    assert_eq!(config.limits.quota_bytes, Some(2 << 30));
    assert_eq!((config.limits.request_bytes_max, config.limits.txn_ops_max), (1_572_864, 128));
    assert_eq!(config.grpc.concurrent_streams_max, u32::MAX);
    assert_eq!(config.grpc.keepalive_interval, Some(Duration::from_hours(2)));
    assert_eq!(config.compaction.auto, AutoCompaction::Off);
    assert_eq!(config.compaction.batch_revisions_max, 1_000);
    assert_eq!(config.upkeep.watch_progress_interval, Duration::from_mins(10));
    assert_eq!(config.upkeep.corrupt_check_interval, None);
    assert_eq!(config.gates, FeatureGates::default());
    assert_eq!(config.log.level, kuorum_base::logging::Level::Info);
}

#[test]
fn flags_are_written_as_in_go() {
    for arguments in [&["-name=a"][..], &["--name=a"], &["-name", "a"], &["--name", "a"], &["--name=b", "--name=a"]] {
        assert_eq!(config(arguments).member.name, "a", "{arguments:?}");
    }
    assert!(!config(&["--pre-vote=false"]).raft.pre_vote);
    assert!(!config(&["--pre-vote=F"]).raft.pre_vote);
    assert!(config(&["--force-new-cluster"]).cluster.force_new);
    assert_eq!(config(&["--initial-cluster-token=a=b"]).cluster.token, "a=b");
    assert_eq!(config(&["--max-txn-ops=0x10", "--"]).limits.txn_ops_max, 16);
    assert_eq!(config(&["--snapshot-count=3", "--snapshot-count=5"]).raft.snapshot_entries, 5);
}

#[test]
fn legacy_yaml_keys_are_read() {
    let (config, warnings) = served_from_file(
        "experimental-initial-corrupt-check: on\nexperimental-snapshot-catch-up-entries: \
         77\nexperimental-txn-mode-write-with-shared-buffer:\n\
         feature-gates: CompactHashCheck=false\npre-vote: no\n",
    );
    assert!(config.gates.initial_corrupt_check && !config.gates.compact_hash_check && !config.raft.pre_vote);
    assert_eq!((config.raft.catch_up_entries, warnings.len()), (77, 0));
    // A file with both legacy and current keys. The current ones win.
    let (config, warnings) = served_from_file(
        "experimental-snapshot-catch-up-entries: 77\nsnapshot-catchup-entries: 78\nexperimental-initial-corrupt-check: \
         false\n\
         feature-gates: CompactHashCheck=true,InitialCorruptCheck=true\nexperimental-compact-hash-check-enabled: \
         false\n",
    );
    assert!(config.gates.initial_corrupt_check && config.gates.compact_hash_check);
    assert_eq!((config.raft.catch_up_entries, warnings.len()), (78, 0));
    // Helm writes large numbers as floats. The last of two equal keys wins.
    let (config, warnings) =
        served_from_file("snapshot-count: 5\nquota-backend-bytes: 8.589934592e+09\nsnapshot-count: 7\n");
    assert_eq!((config.raft.snapshot_entries, warnings.len()), (7, 1));
    assert_eq!(config.limits.quota_bytes, Some(8 << 30));
}

#[test]
fn legacy_flags_are_accepted() {
    // As kubeadm writes them for etcd 3.5.
    let config = config(&[
        "--experimental-initial-corrupt-check=true",
        "--experimental-compact-hash-check-enabled=false",
        "--experimental-watch-progress-notify-interval=5s",
    ]);
    assert!(config.gates.initial_corrupt_check && !config.gates.compact_hash_check);
    assert_eq!(config.upkeep.watch_progress_interval, Duration::from_secs(5));
}

/// The messages are etcd's; it exits with 2 after each.
const SYNTAX_ERRORS: &[(&[&str], &str)] = &[
    (&["--foo"], "flag provided but not defined: -foo"),
    (&["-foo=3"], "flag provided but not defined: -foo"),
    (&["--cluster-active-size=3", "--foo"], "flag provided but not defined: -foo"),
    (&["--discovery=http://x"], "flag provided but not defined: -discovery"),
    (&["--discovery-proxy=http://x"], "flag provided but not defined: -discovery-proxy"),
    (&["--name"], "flag needs an argument: -name"),
    (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for -pre-vote: parse error"),
    (&["--snapshot-count=abc"], "invalid value \"abc\" for flag -snapshot-count: parse error"),
    (&["--snapshot-count=-1"], "invalid value \"-1\" for flag -snapshot-count: parse error"),
    (
        &["--snapshot-count=99999999999999999999999"],
        "invalid value \"99999999999999999999999\" for flag -snapshot-count: value out of range",
    ),
    (&["--max-learners=x"], "invalid value \"x\" for flag -max-learners: parse error"),
    (
        &["--max-concurrent-streams=99999999999"],
        "invalid value \"99999999999\" for flag -max-concurrent-streams: \
         strconv.ParseUint: parsing \"99999999999\": value out of range",
    ),
    (
        &["--max-concurrent-streams=abc"],
        "invalid value \"abc\" for flag -max-concurrent-streams: \
         strconv.ParseUint: parsing \"abc\": invalid syntax",
    ),
    (&["--corrupt-check-time=5"], "invalid value \"5\" for flag -corrupt-check-time: parse error"),
    (&["--quota-backend-bytes=1e9"], "invalid value \"1e9\" for flag -quota-backend-bytes: parse error"),
    (&["---x"], "bad flag syntax: ---x"),
    (&["--=x"], "bad flag syntax: --=x"),
    (&["--initial-cluster-state=foo"], "invalid value \"foo\" for flag -initial-cluster-state: invalid value"),
    (&["--v2-deprecation=not-yet"], "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\""),
    (&["--discovery-fallback=x"], "invalid value \"x\" for flag -discovery-fallback: invalid value"),
    (
        &["--listen-client-urls=foo"],
        "invalid value \"foo\" for flag -listen-client-urls: \
         URL scheme must be http, https, unix, or unixs: foo",
    ),
    (
        &["--feature-gates=Foo=true"],
        "invalid value \"Foo=true\" for flag -feature-gates: unrecognized feature gate: Foo",
    ),
];

#[test]
fn syntax_errors_have_gos_messages() {
    for (arguments, expected) in SYNTAX_ERRORS {
        assert_eq!(refused(arguments, &[]), (2, (*expected).to_owned()), "{arguments:?}");
    }
    let lines = run(&["--foo"], &[]).expect_err("a refusal").lines();
    assert_eq!(lines[1], "Usage:");
}

const PEERS: &str = "--initial-advertise-peer-urls=http://127.0.0.1:2398";

/// The messages are etcd's; it exits with 1 after each.
const INVALID_VALUES: &[(&[&str], &str)] = &[
    (&["extra"], "\"extra\" is not a valid flag"),
    (&["--", "foo"], "\"foo\" is not a valid flag"),
    (&["--pre-vote", "false"], "\"false\" is not a valid flag"),
    (&["--listen-client-urls=http://example.com:2379"], "expected IP in URL for binding (http://example.com:2379)"),
    (
        &["--listen-client-urls=http://127.0.0.1:2399"],
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    (&["--listen-client-urls="], "--advertise-client-urls is required when --listen-client-urls is set explicitly"),
    (
        &["--advertise-client-urls=http://:2379"],
        "--advertise-client-urls \"http://:2379\" must be in the format \"host:port\", \
         \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host (http://:2379))",
    ),
    (
        &["--initial-advertise-peer-urls=http://:2380"],
        "--initial-advertise-peer-urls \"http://:2380\" must be \"host:port\" (unexpected empty host (http://:2380))",
    ),
    (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
    (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
    (
        &["--election-timeout=400"],
        "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    ),
    (&["--election-timeout=60000"], "--election-timeout[60000ms] is too long, and should be set less than 50000ms"),
    (&["--auto-compaction-mode=foo"], "unknown auto-compaction-mode \"foo\""),
    (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
    (&["--auto-compaction-retention=foo"], "error parsing CompactionRetention: time: invalid duration \"foo\""),
    (&["--auto-compaction-retention=-1"], "error parsing CompactionRetention: time: missing unit in duration \"-1\""),
    (&["--compact-hash-check-time=0s"], "--compact-hash-check-time must be >0 (set to 0s)"),
    (&["--logger=capnslog"], "--logger=capnslog is removed in v3.5"),
    (&["--logger=foo"], "unknown logger option \"foo\""),
    (&["--log-outputs=default,stderr"], "multi logoutput for \"default\" is not supported yet"),
    (&["--log-format=xml"], "unknown log format: xml, supported values json, console"),
    (&["--log-level=foo"], "unrecognized level: \"foo\""),
    (&["--enable-log-rotation"], "--log-outputs requires a single file path when --log-rotate-config-json is defined"),
    (
        &["--feature-gates=LeaseCheckpointPersist=true"],
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
    ),
    (&["--tls-min-version=foo"], "unexpected TLS version \"foo\" (must be one of: TLS1.2, TLS1.3)"),
    (
        &["--discovery-fallback=proxy"],
        "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
    ),
    (&["--auth-token=foo"], "--auth-token is \"foo\": auth: invalid auth options"),
    (
        &["--auth-token=jwt,pub-key=a"],
        "--auth-token is \"jwt,pub-key=a\": auth: invalid auth options: it needs sign-method=, such as RS256",
    ),
    (
        &["--auth-token=simple,a"],
        "--auth-token is \"simple,a\": auth: invalid auth options: \"a\" is not name=value, or comes twice",
    ),
];

#[test]
fn a_member_that_moved_starts_with_its_old_cluster_and_no_new_one_does() {
    let unfit = |initial| {
        let cluster = config(&[initial, PEERS]).cluster;
        cluster.elsewhere.or(cluster.unfit)
    };
    assert_eq!(unfit("--initial-cluster=default=http://127.0.0.1:2398"), None);
    for (initial, expected) in [
        (
            "--initial-cluster=default=http://127.0.0.1:2397",
            "--initial-cluster has default=http://127.0.0.1:2397 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:2398 \
             (resolved urls: \"http://127.0.0.1:2398\" != \"http://127.0.0.1:2397\")",
        ),
        (
            "--initial-cluster=default=http://127.0.0.1:2398,default=http://127.0.0.1:2396",
            "--initial-cluster has default=http://127.0.0.1:2396 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:2398 \
             (len([\"http://127.0.0.1:2398\"]) != len([\"http://127.0.0.1:2396\" \"http://127.0.0.1:2398\"]))",
        ),
        (
            "--initial-cluster=",
            "couldn't find local name \"default\" in the initial cluster configuration; --initial-cluster lists no \
             member: add this member to it, or correct --name",
        ),
        (
            "--initial-cluster=default=http://127.0.0.1:2398,b=http://127.0.0.1:2398",
            "initial cluster b=http://127.0.0.1:2398,default=http://127.0.0.1:2398 has duplicate url",
        ),
    ] {
        assert_eq!(unfit(initial).as_deref(), Some(expected));
    }
    for name in ["abc", ""] {
        let flags = [&format!("--name={name}"), "--initial-cluster=default=http://127.0.0.1:2398", PEERS];
        let expected = format!(
            "couldn't find local name {name:?} in the initial cluster configuration; --initial-cluster lists \
             \"default\": add this member to it, or correct --name"
        );
        assert_eq!(config(&flags).cluster.unfit, Some(expected));
    }
    // A joining member's URLs are already known to the cluster.
    let joins = ["--initial-cluster=default=http://127.0.0.1:2397", "--initial-cluster-state=existing", PEERS];
    let joins = config(&joins).cluster;
    assert_eq!((joins.elsewhere, joins.unfit), (None, None));
}

#[test]
fn invalid_values_are_refused_with_etcds_messages() {
    for (arguments, expected) in INVALID_VALUES {
        assert_eq!(refused(arguments, &[]), (1, (*expected).to_owned()), "{arguments:?}");
    }
}

#[test]
fn unsupported_values_are_refused() {
    for (arguments, expected) in [
        (
            &["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"][..],
            "error parsing CompactionRetention: \"1h\" is not a number of revisions",
        ),
        (&["gateway"], "etcd's gateway is not available in this release; run the one that comes with etcd"),
    ] {
        assert_eq!(refused(arguments, &[]), (1, expected.to_owned()), "{arguments:?}");
    }
}

#[test]
fn flags_without_effect_are_accepted_with_a_warning() {
    for flag in flags::all().filter(|flag| matches!(flag.effect, FlagEffect::NoEffect(_))) {
        let (_, warnings) = served(&[&format!("--{}={}", flag.name, flag.default)], &[]);
        assert_eq!(warnings.len(), 1, "--{}: {warnings:?}", flag.name);
    }
    let (_, warnings) = served(&["--vv", "--max-snapshots=3"], &[]);
    assert_eq!(
        warnings,
        [
            "flag is no longer supported - ignoring",
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."
        ]
    );
}

#[test]
fn certificates_that_no_url_asks_for_are_warned_of() {
    let (_, warnings) = served(&["--client-cert-auth", "--trusted-ca-file=ca.pem"], &[]);
    // The message is etcd's.
    let expected = "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL";
    assert_eq!(warnings, [expected]);
}

#[test]
fn certificate_rules_without_a_tls_listener_have_no_effect() {
    let (_, warnings) = served(&["--client-crl-file=a", "--peer-cert-allowed-cn=a"], &[]);
    assert_eq!(warnings, ["flag has no effect"; 2]);
    let made = ["--peer-auto-tls", "--peer-client-cert-auth", "--listen-peer-urls=https://127.0.0.1:1"];
    let (config, warnings) = served(&[&made[..], &["--peer-trusted-ca-file=a"]].concat(), &[]);
    assert_eq!(warnings, ["flag has no effect"; 2]);
    assert_eq!(config.tls.peers.authorities, None);
}

#[test]
fn variables_set_flags_that_the_command_line_does_not() {
    let (config, warnings) = served(
        &["--snapshot-count=7"],
        &[("ETCD_NAME", "n1"), ("ETCD_PRE_VOTE", "false"), ("ETCD_WAL_DIR", ""), ("PATH", "/bin")],
    );
    assert_eq!((config.member.name.as_str(), config.raft.pre_vote), ("n1", false));
    assert_eq!(config.raft.snapshot_entries, 7);
    assert_eq!(config.member.data_dir, PathBuf::from("n1.etcd"));
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn the_command_line_wins_over_variables() {
    let (config, warnings) = served(&["--name=cmd"], &[("ETCD_NAME", "env")]);
    assert_eq!(config.member.name, "cmd");
    assert_eq!(warnings, ["environment variable is shadowed by corresponding command-line flag"]);
}

#[test]
fn unknown_variables_only_warn() {
    let known = [("ETCD_VERSION", "3"), ("ETCD_UNSUPPORTED_ARCH", "arm64"), ("ETCD_VERIFY", "all"), ("ETCD_FOO", "1")];
    match run(&[], &known) {
        Ok(Command::Serve(_, warnings)) => {
            assert_eq!(warnings.len(), 1);
            assert_eq!(warnings[0].message, "unrecognized environment variable");
            assert_eq!(warnings[0].fields, [("environment-variable", "ETCD_FOO".to_owned())]);
        }
        other => panic!("{other:?}"),
    }
}

/// The messages are etcd's; it exits with 1, not 2, when a variable is at fault.
#[test]
fn invalid_variables_are_refused_with_etcds_messages() {
    assert_eq!(
        refused(&[], &[("ETCD_SNAPSHOT_COUNT", "x")]),
        (1, "invalid value \"x\" for ETCD_SNAPSHOT_COUNT: parse error".to_owned())
    );
    assert_eq!(
        refused(&[], &[("ETCD_LISTEN_CLIENT_URLS", "foo")]),
        (
            1,
            "invalid value \"foo\" for ETCD_LISTEN_CLIENT_URLS: URL scheme must be http, https, unix, or unixs: foo"
                .to_owned()
        )
    );
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(b"data-dir: from-file\nwatch-progress-notify-interval: 5000000000\n").expect("written");
    let path = file.path().to_str().expect("UTF-8");
    let variables = [("ETCD_NAME", "env"), ("ETCD_FOO", "1"), ("ETCD_CONFIG_FILE", path)];
    for arguments in [&["--snapshot-count=3"][..], &["--snapshot-count=3", "--config-file", path]] {
        let (config, warnings) = served(arguments, &variables);
        assert_eq!(config.member.name, "default");
        assert_eq!(config.member.data_dir, PathBuf::from("from-file"));
        assert_eq!(config.raft.snapshot_entries, 10_000);
        assert_eq!(config.upkeep.watch_progress_interval, Duration::from_secs(5));
        assert_eq!(warnings, ["flags and variables are ignored with a config file"]);
    }
}

#[test]
fn a_file_is_read_as_etcd_reads_it() {
    let (config, warnings) = served_from_file(
        "Name: n1\nlisten-client-urls: http://127.0.0.1:2399,http://127.0.0.1:2398\nlog-outputs: [stdout, stderr]\n\
         auto-compaction-retention: '10m'\ncorrupt-check-time: 0\nfeature-gates: CompactHashCheck=true\n\
         advertise-client-urls: ''\nclient-transport-security:\n  cert-file: ''\n  client-cert-auth: false\n\
         discovery:\ndiscovery-fallback: proxy\nenable-pprof: true\nv2-deprecation: not-yet\nno-such-key: 1\n",
    );
    assert_eq!(config.member.name, "n1");
    assert_eq!(config.listen.client.len(), 2);
    assert_eq!(config.cluster.advertise_client_urls[0].text(), "http://localhost:2379");
    assert_eq!(config.cluster.initial["n1"][0].text(), "http://localhost:2380");
    assert_eq!(config.compaction.auto, AutoCompaction::Periodic(Duration::from_mins(10)));
    assert!(config.gates.compact_hash_check);
    assert_eq!(config.log.outputs.len(), 2);
    let unknown: Vec<_> = warnings.iter().filter(|warning| warning.message.contains("unknown key")).collect();
    assert_eq!(unknown.len(), 1);
    assert_eq!(unknown[0].fields[0], ("key", "no-such-key".to_owned()));
    assert_eq!(served_from_file("# name: n1").1[0].message, "the config file is empty, so all defaults apply");
}

#[test]
fn a_wrong_file_is_refused_with_its_key() {
    for (yaml, expected) in [
        ("snapshot-count: abc", "snapshot-count is the string \"abc\", must be a number"),
        ("snapshot-count: -1", "snapshot-count is -1, must be a whole number that is not negative"),
        ("name: 5", "name is 5, must be a string; put it in quotes"),
        ("corrupt-check-time: often", "is the string \"often\", must be a duration such as 10m, or whole nanoseconds"),
        (
            "log-outputs: stderr",
            "log-outputs is the string \"stderr\", must be a YAML list of strings, for example [stderr]",
        ),
        ("pre-vote: 'true'", "pre-vote is the string \"true\", must be true or false"),
        ("[1, 2]", "holds a list instead of keys; write one `flag-name: value` a line"),
        ("a: b: c", "is not YAML: mapping values are not allowed in this context"),
        ("peer-transport-security: foo", "peer-transport-security is the string \"foo\", must be a section of keys"),
        // From here on, the start of each message is etcd's.
        (
            "listen-client-urls: foo",
            "unexpected error setting up listen-client-urls: URL scheme must be http, https, unix, or unixs: foo",
        ),
        ("feature-gates: Foo=true", "unrecognized feature gate: Foo"),
        ("initial-cluster-state: foo", "unexpected clusterState \"foo\""),
        ("client-transport-security:\n  cert-file: a", "--cert-file is set without --key-file"),
        ("discovery-config:\n  token: x", "both --discovery-token and --discovery-endpoints must be set"),
    ] {
        let error = in_file(yaml).expect_err(yaml);
        assert_eq!(error.exit_code(), 1);
        assert!(error.to_string().contains(expected), "{yaml:?} gave {error}");
        assert_eq!(error.lines().len(), 1, "{error}");
    }
    let (code, expected) = refused(&["--config-file=/nonexistent"], &[]);
    assert_eq!(code, 1);
    assert_eq!(
        expected,
        "config file /nonexistent cannot be read: no such file or directory; name a readable YAML file"
    );
}

#[test]
fn retention_is_read_as_etcd_reads_it() {
    let auto = |mode, retention: &str| {
        config(&[&format!("--auto-compaction-mode={mode}"), &format!("--auto-compaction-retention={retention}")])
            .compaction
            .auto
    };
    assert_eq!(auto("periodic", "2"), AutoCompaction::Periodic(Duration::from_hours(2)));
    assert_eq!(auto("periodic", "10m"), AutoCompaction::Periodic(Duration::from_mins(10)));
    assert_eq!(auto("periodic", "0"), AutoCompaction::Off);
    assert_eq!(auto("periodic", ""), AutoCompaction::Off);
    assert_eq!(auto("revision", "1000"), AutoCompaction::Revision(1000));
}

#[test]
fn limits_follow_their_flags() {
    assert_eq!(config(&["--quota-backend-bytes=-1"]).limits.quota_bytes, None);
    assert_eq!(config(&["--quota-backend-bytes=4096"]).limits.quota_bytes, Some(4096));
    assert_eq!(config(&["--grpc-keepalive-interval=0s"]).grpc.keepalive_interval, None);
    assert_eq!(config(&["--compaction-batch-limit=0"]).compaction.batch_revisions_max, 1_000);
    assert!(!config(&["--unsafe-no-fsync"]).member.fsync);
    let (config, warnings) = served(&["--bcrypt-cost=100"], &[]);
    assert_eq!(config.auth.bcrypt_cost, 10);
    assert!(warnings.contains(&"use default bcrypt cost instead of the invalid given cost".to_owned()));
}

#[test]
fn tokens_follow_their_flags() {
    let tokens = |flags: &[&str]| config(flags).auth.tokens;
    let seconds = Duration::from_secs;
    assert_eq!(tokens(&[]), TokenConfig::Simple { ttl: seconds(300) });
    assert_eq!(tokens(&["--auth-token-ttl=7"]), TokenConfig::Simple { ttl: seconds(7) });
    assert_eq!(tokens(&["--auth-token="]), TokenConfig::None);
    let jwt = TokenConfig::Jwt {
        method: "RS256".to_owned(),
        public_key: Some("a.pub".into()),
        private_key: None,
        ttl: seconds(600),
    };
    assert_eq!(tokens(&["--auth-token=jwt,pub-key=a.pub,sign-method=RS256,ttl=10m"]), jwt);
}

#[test]
fn a_name_alone_describes_its_own_cluster() {
    let config = config(&["--name=n1", "--initial-advertise-peer-urls=http://10.0.0.1:2380"]);
    assert_eq!(config.cluster.initial.len(), 1);
    assert_eq!(config.cluster.initial["n1"][0].text(), "http://10.0.0.1:2380");
    let same_host =
        ["--initial-cluster=default=http://127.0.0.1:2380", "--initial-advertise-peer-urls=http://localhost:2380"];
    assert_eq!(served(&same_host, &[]).0.cluster.initial.len(), 1);
}

#[test]
fn version_and_help_print_their_texts() {
    assert!(matches!(run(&["--version"], &[]), Ok(Command::PrintVersion)));
    assert!(matches!(run(&["--version", "--listen-peer-urls=ftp://a:1"], &[]), Err(ConfigError::Usage(_))));
    assert!(version_text("a").starts_with("etcd Version: 3.7.3\nKuorum Version: "));
    for help in ["-h", "--help", "--help=false"] {
        assert!(matches!(run(&[help], &[]), Ok(Command::PrintHelp(_))));
    }
}

#[test]
fn the_client_buffer_limit_is_unset_by_default() {
    let bytes = |config: Config| config.limits.client_buffer_bytes_max;
    assert_eq!(bytes(config(&[])), None);
    assert_eq!(bytes(config(&["--max-client-buffer-bytes=1000000"])), Some(1_000_000));
    assert_eq!(bytes(served(&[], &[("ETCD_MAX_CLIENT_BUFFER_BYTES", "5")]).0), Some(5));
}

#[test]
fn keys_of_plugins_are_named_by_file() {
    let config = config(&["--plugin-trusted-keys=a.pem,b.pem"]);
    assert_eq!(config.plugins.trusted_keys, ["a.pem", "b.pem"].map(std::path::PathBuf::from));
    // A script has expanded "$A,$B" with both variables unset.
    for flag in ["--plugin-trusted-keys=,", "--backup-recipients= ,"] {
        assert!(refused(&[flag], &[]).1.contains("has commas but no key"), "{flag}");
    }
    let (config, _) = served(&[], &[("ETCD_PLUGIN_TRUSTED_KEYS", "c.pem")]);
    assert_eq!(config.plugins.trusted_keys, [std::path::PathBuf::from("c.pem")]);
}

#[test]
fn directories_of_plugins_have_names() {
    let plugins = config(&["--plugin-dirs=a=/mnt/a,b=b=c", "--plugin-credentials=c.toml"]).plugins;
    let expected =
        [("a", "/mnt/a"), ("b", "b=c")].map(|(name, path)| (name.to_owned(), std::path::PathBuf::from(path)));
    assert_eq!(plugins.directories, expected.into());
    assert_eq!(plugins.credentials, Some("c.toml".into()));
    for wrong in ["/mnt/a", "a=", "=a", "a=b,a=c"] {
        assert!(run(&[&format!("--plugin-dirs={wrong}")], &[]).is_err(), "{wrong}");
    }
}

#[test]
fn a_snapshot_is_restored_with_or_without_a_bump() {
    let restore = |flags: &[&str]| config(flags).restore.unwrap();
    let plain = restore(&["--restore-from=a.db"]);
    assert_eq!((plain.file.to_str(), plain.bump_revision, plain.skip_hash_check), (Some("a.db"), 0, false));
    let flags = ["--restore-from=a.db", "--skip-hash-check", "--bump-revision=9", "--mark-compacted"];
    let bumped = restore(&flags);
    assert_eq!((bumped.bump_revision, bumped.skip_hash_check), (9, true));
    for flags in [&flags[..3], &flags[1..], &["--restore-from=a.db", "--initial-cluster-state=existing"]] {
        assert!(run(flags, &[]).is_err(), "{flags:?}");
    }
}

#[test]
fn a_priority_is_a_number_or_an_entry_of_a_list() {
    let priority = |text: &str| {
        let flags = ["--name=b".into(), format!("--leader-priority={text}").into()];
        crate::parse_with_options(flags.into_iter(), std::iter::empty())
            .map(|(_, options)| options.leader_priority)
            .ok()
    };
    assert_eq!(["7", "a=1, b=2", "a=1", ""].map(priority), [7, 2, 0, 0].map(Some));
    assert!(
        in_file("leader-priority: 10").unwrap_err().to_string().contains("--leader-priority is not supported here")
    );
    assert_eq!(["-1", "high", "1.5", "a=x,b=1", "b=1,b=2", "=1", "a=1,2", "4294967296"].map(priority), [None; 8]);
}

#[test]
fn a_restore_point_is_a_revision_or_a_time() {
    let moment = |flags: &[&str]| config(&[&["--restore-from=dir"], flags].concat()).restore.unwrap().moment;
    assert_eq!(moment(&[]), RestoreMoment::Newest);
    assert_eq!(moment(&["--restore-revision=7"]), RestoreMoment::Revision(7));
    assert_eq!(moment(&["--restore-time=1970-01-01T00:00:01Z"]), RestoreMoment::Time(1_000));
    for flags in [
        &["--restore-revision=7", "--restore-from=dir", "--restore-time=10m ago"][..],
        &["--restore-from=dir", "--restore-time=noon"],
        &["--restore-revision=7"],
        &["--backup-interval=0s"],
        &["--backup-recipients=age1"],
        &["--restore-identity=key.txt"],
        &["--restore-from=dir", "--restore-cluster=mine"],
    ] {
        assert!(run(flags, &[]).is_err(), "{flags:?}");
    }
}

#[test]
fn every_flag_is_once_in_the_table_and_in_the_usage() {
    // etcd 3.7.3's usage lists 113; two of them its parser does not know. --config-file and --version come on top.
    // Of our own there are --client-cert-allowed-cn, --max-client-buffer-bytes, three --plugin-..., the two of the
    // audit log, --rebuild-if-damaged, --restore-from and the ten that go with it, --max-feature-level,
    // --initial-policies, --enable-console, the two --follow-..., --auto-join, --desired-members, --standby,
    // --leader-priority, and seven for backups.
    assert_eq!(flags::all().count(), 148);
    let names: BTreeSet<&str> = flags::all().map(|flag| flag.name).collect();
    assert_eq!(names.len(), 148);
    let usage = usage::full();
    for flag in flags::all() {
        assert!(usage.contains(&format!("\n  --{} '{}'\n    ", flag.name, flag.default)), "--{}", flag.name);
        settings::default(flag);
        let reason = match flag.effect {
            FlagEffect::Works => flag.about,
            FlagEffect::NoEffect(reason) => reason,
        };
        assert!(!reason.is_empty(), "--{}", flag.name);
    }
    assert!(usage.contains("StopGRPCServiceOnDefrag=true|false (ALPHA - default=false)"));
}

#[test]
fn the_log_goes_to_the_journal_and_to_files_that_are_rotated() {
    use kuorum_base::logging::{LogOutput, Rotation};
    let flags =
        |rules| ["--log-outputs=systemd/journal,a.log", "--enable-log-rotation", "--log-rotation-config-json", rules];
    let rotation = Rotation { bytes_max: 100 << 20, age_ms_max: Some(172_800_000), files_max: None, compresses: true };
    let outputs = config(&flags(r#"{"MaxAge": 2, "compress": true}"#)).log.outputs;
    assert_eq!(outputs, [LogOutput::Rotated("a.log".into(), rotation), LogOutput::Journal]);
    assert!(refused(&flags(r#"{"maxsize": true}"#), &[]).1.starts_with("invalid log rotation config"));
}

const SECURE: [&str; 4] = [
    "--cert-file=c.pem",
    "--key-file=k.pem",
    "--listen-client-urls=https://127.0.0.1:2379",
    "--advertise-client-urls=https://a:2379",
];

#[test]
fn certificates_are_named_by_file() {
    let of = |more: &[&str]| config(&[&SECURE[..], more].concat()).tls;
    let tls = of(&["--trusted-ca-file=ca.pem", "--client-cert-auth", "--client-cert-allowed-hostname=a,b"]);
    let own = CertificateFiles { certificate: "c.pem".into(), key: "k.pem".into() };
    assert_eq!((tls.clients.own, tls.clients.authorities), (Some(own), Some("ca.pem".into())));
    assert_eq!(tls.clients.hosts, ["a", "b"]);
    assert_eq!((tls.peers.own, tls.peers.checks_address), (None, true));
    assert!(!of(&["--peer-skip-client-san-verification"]).peers.checks_address);
    let versions_off = |more: &[&str]| {
        let peers = of(more).peers;
        (peers.is_tls12_off, peers.is_tls13_off)
    };
    assert_eq!(versions_off(&[]), (false, false));
    assert_eq!(versions_off(&["--tls-min-version=TLS1.3"]), (true, false));
    assert_eq!(versions_off(&["--tls-max-version=TLS1.2"]), (false, true));
    let suites =
        "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA,TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305";
    assert_eq!(of(&[suites]).clients.suites, [0xcca8]);
    let (made, _) = served(&["--auto-tls", SECURE[2], SECURE[3], "--name=n1"], &[]);
    let expected = SelfSigned { dir: "n1.etcd/fixtures/client".into(), hosts: vec!["127.0.0.1".to_owned()], years: 1 };
    assert_eq!(made.tls.clients.self_signed, Some(expected));
}

#[test]
fn incomplete_tls_settings_are_refused() {
    for (flags, expected) in [
        (
            &SECURE[2..],
            "client TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:2379",
        ),
        (&SECURE[1..], "--key-file is set without --cert-file"),
        (&["--listen-metrics-urls=https://127.0.0.1:1"], "must be provided for metrics secure url https://127.0.0.1:1"),
        (
            &[SECURE[0], SECURE[1], SECURE[2], SECURE[3], "--client-cert-auth"],
            "--client-cert-auth is set without a CA to verify certificates with",
        ),
        (
            &["--peer-cert-file=c", "--peer-key-file=k", "--listen-peer-urls=https://127.0.0.1:1", "--peer-crl-file=a"],
            "name the CA file with --peer-trusted-ca-file",
        ),
        (
            &["--peer-trusted-ca-file=a", "--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"],
            "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive",
        ),
        (&["--auto-tls", "--self-signed-cert-validity=0"], "set it to 1 year or more"),
        (&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "min version (TLS1.3) is greater than max"),
        (&["--tls-min-version=TLS1.3", "--cipher-suites=a"], "cannot be configured when only TLS1.3 is enabled"),
        (&["--cipher-suites=a"], "unexpected TLS cipher suite \"a\""),
        (&["--cipher-suites=TLS_RSA_WITH_RC4_128_SHA"], "names no supported cipher suite: name one of TLS_ECDHE_"),
    ] {
        let (code, actual) = refused(flags, &[]);
        assert!(code == 1 && actual.contains(expected), "{flags:?}: {actual}");
    }
}

#[test]
fn following_is_asked_for_beside_the_config_file_of_etcd() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    writeln!(file, "name: a").unwrap();
    let path = file.path().to_str().unwrap();
    let (config, warnings) = served(&["--config-file", path, "--follow-etcd"], &[("ETCD_FOLLOW_ONLY", "true")]);
    assert_eq!((&*config.member.name, config.member.follow_etcd), ("a", Some(FollowMode::FollowOnly)));
    assert!(!warnings.iter().any(|warning| warning.contains("ignored")), "{warnings:?}");
    assert_eq!(served(&["--config-file", path], &[]).0.member.follow_etcd, None);
    assert!(run(&["--follow-only"], &[]).is_err());
}

#[test]
fn settings_that_are_seldom_meant_get_a_warning() {
    for flag in ["--unsafe-no-fsync", "--auto-compaction-mode=revision", "--auto-compaction-retention=10000"] {
        let Ok(Command::Serve(_, warnings)) = crate::parse([flag.into()].into_iter(), std::iter::empty()) else {
            panic!("{flag}")
        };
        assert!(warnings.iter().any(|warning| warning.message.contains(flag.split('=').next().unwrap())), "{flag}");
    }
}

#[test]
fn small_limits_take_a_hidden_flag_and_get_one_warning() {
    let check = |arguments: &[&str]| {
        let parsed = parse_with_options(arguments.iter().map(OsString::from), std::iter::empty());
        let Ok((Command::Serve(_, warnings), options)) = parsed else { panic!("{arguments:?}") };
        let warnings = warnings.iter().filter(|warning| warning.message.contains("--test-small-limits")).count();
        (options.test_small_limits, warnings)
    };
    assert_eq!([check(&[]), check(&["--test-small-limits"])], [(false, 0), (true, 1)]);
    assert!(!usage::full().contains("test-small-limits"));
}

#[test]
fn normal_priority_takes_a_hidden_flag_and_gets_no_warning() {
    let check = |arguments: &[&str]| {
        let parsed = parse_with_options(arguments.iter().map(OsString::from), std::iter::empty());
        let Ok((Command::Serve(_, warnings), options)) = parsed else { panic!("{arguments:?}") };
        (options.test_normal_priority, warnings.len())
    };
    let (is_default, warnings) = check(&[]);
    assert!(!is_default);
    assert_eq!(check(&["--test-normal-priority"]), (true, warnings));
    assert!(!usage::full().contains("test-normal-priority"));
}
