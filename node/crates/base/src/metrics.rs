//! The metrics of this process. They have etcd's names, so that dashboards and alerts for etcd work unchanged.
//!
//! This module owns every metric's name, help text and buckets. Names and buckets are those of a running etcd 3.7.3.
//! Metrics are registered before the first request, so that each shows its zero. The counting code holds a handle and
//! pays one atomic addition. Values that another module owns (revision, sizes, leader) are not duplicated: the HTTP
//! handler sets them on each scrape. No metric is a placeholder.
//!
//! Counters cover the whole process, which is one member. Only this module and its children use the metrics crates.
//! A test generates `docs/reference/metrics.md` from them.

mod backup;
mod failing;
mod group;
mod latency;
mod method;
mod peer;
mod per_worker;
mod plugin;
mod process;
mod registrar;
mod window;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use ::metrics::Counter;
pub use backup::BackupMetrics;
pub use failing::FailingPlugin;
pub use group::{
    ClientBufferMetrics, ClientLimitMetrics, ClientMetrics, DiskMetrics, HealthMetrics, LeaseMetrics, MvccMetrics,
    RepairMetrics, ServerMetrics, WatchLagMetrics, WatchMetrics,
};
use latency::Latencies;
pub use method::{CODES, MethodCounts};
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
pub use peer::{PeerMetrics, TransferDirection, TransferMetrics};
pub use plugin::{
    CallMetrics, CustomMetricKind, CustomSeries, PlanMetrics, PluginMetrics, PolicyMetrics, VerdictCounters,
};
pub use process::threads::ThreadSample;
pub use process::{cpu_time_of, own_cpu_time, resident_bytes};
pub use window::{LatencyWindow, WINDOW_SLICE};

use self::registrar::Registrar;

/// All metric handles, grouped by the component that updates them.
pub struct Metrics {
    pub server: ServerMetrics,
    pub mvcc: MvccMetrics,
    pub lease: LeaseMetrics,
    pub watch: WatchMetrics,
    pub disk: DiskMetrics,
    pub client: ClientMetrics,
    pub health: HealthMetrics,
    pub methods: MethodCounts,
    pub latencies: Latencies,
    /// The alarms that scrapes have exported so far. A lock, since scrapes may run concurrently.
    alarms: Mutex<BTreeSet<(String, &'static str)>>,
    // A lock, since any I/O worker may assess the cluster.
    failing: Mutex<BTreeSet<FailingPlugin>>,
    /// The desired members that were last exported as missing.
    missing_members: Mutex<BTreeSet<String>>,
    client_buffer: OnceLock<ClientBufferMetrics>,
    client_limits: OnceLock<ClientLimitMetrics>,
    watch_lag: OnceLock<WatchLagMetrics>,
    repairs: OnceLock<RepairMetrics>,
    audit_lines_lost: OnceLock<Counter>,
    policies: OnceLock<PolicyMetrics>,
    backups: OnceLock<BackupMetrics>,
    plugin_labels: plugin::PluginLabels,
    pub recent: RecentLoad,
    custom_metrics: plugin::CustomMetrics,
    registrar: Registrar,
    handle: PrometheusHandle,
}

const CLUSTER_VERSION_HELP: &str = "1 for the current cluster version, 0 for previous ones.";

/// Constants of this process. Each is exported as a label of a gauge that is always 1, or as a gauge's value.
pub struct ServerIdentity<'a> {
    /// The version that clients see.
    pub server_version: &'a str,
    pub cluster_version: &'a str,
    /// The member's id in hexadecimal.
    pub server_id: &'a str,
    pub quota_bytes: i64,
}

/// Recent load statistics, which are input for policies.
#[derive(Default)]
pub struct RecentLoad {
    /// The latencies of writes by this member's clients, from the proposal to the response.
    pub writes: LatencyWindow,
    pub fsyncs: LatencyWindow,
    /// The values that were repaired since the start.
    pub repaired_values: AtomicU64,
    writes_per_s: AtomicU32,
    growth_bytes_per_s: AtomicI64,
    puts: AtomicU64,
}

impl RecentLoad {
    /// Counts an applied write that needs space.
    pub fn add_put(&self) {
        self.puts.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of applied writes that needed space.
    pub fn puts(&self) -> u64 {
        self.puts.load(Ordering::Relaxed)
    }

    pub fn set_writes_per_s(&self, mean: u32) {
        self.writes_per_s.store(mean, Ordering::Relaxed);
    }

    /// The cluster's writes per second, as this member applied them.
    pub fn writes_per_s(&self) -> u32 {
        self.writes_per_s.load(Ordering::Relaxed)
    }

    pub fn set_growth_bytes_per_s(&self, mean: i64) {
        self.growth_bytes_per_s.store(mean, Ordering::Relaxed);
    }

    /// The growth rate of this member's data in use, as a ten-minute mean.
    pub fn growth_bytes_per_s(&self) -> i64 {
        self.growth_bytes_per_s.load(Ordering::Relaxed)
    }

    /// Begins a new slice in both windows. One thread must call this every [`WINDOW_SLICE`].
    pub fn advance(&self) {
        self.writes.advance();
        self.fsyncs.advance();
    }
}

static METRICS: OnceLock<Metrics> = OnceLock::new();

/// The metrics of this process. Registers the basic set if [`start`] was not called.
pub fn get() -> &'static Metrics {
    METRICS.get_or_init(|| Metrics::new(false))
}

/// Calibrates the metrics library's clock in the background. That happens once, and may take 0.2 s.
pub fn calibrate_clock() {
    // If no thread can be spawned, `start` calibrates it.
    std::thread::Builder::new().spawn(|| drop(registrar::recorder())).ok();
}

/// Registers the metrics. `extensive` adds a latency histogram for each method, like etcd's `--metrics=extensive`. Call
/// it before anything is counted.
pub fn register(extensive: bool) -> &'static Metrics {
    METRICS.get_or_init(|| Metrics::new(extensive))
}

/// Registers the metrics, and sets the constants of this process.
pub fn start(extensive: bool, identity: &ServerIdentity<'_>) {
    register(extensive).set_identity(identity);
}

impl Metrics {
    fn new(extensive: bool) -> Self {
        let recorder = registrar::recorder();
        let handle = recorder.handle();
        let registrar = Registrar::new(recorder);
        Self {
            server: ServerMetrics::register(&registrar),
            mvcc: MvccMetrics::register(&registrar),
            lease: LeaseMetrics::register(&registrar),
            watch: WatchMetrics::register(&registrar),
            disk: DiskMetrics::register(&registrar),
            client: ClientMetrics::register(&registrar),
            health: HealthMetrics::register(&registrar),
            methods: MethodCounts::register(&registrar, extensive),
            latencies: Latencies::default(),
            alarms: Mutex::default(),
            failing: Mutex::default(),
            missing_members: Mutex::default(),
            client_buffer: OnceLock::new(),
            client_limits: OnceLock::new(),
            watch_lag: OnceLock::new(),
            repairs: OnceLock::new(),
            audit_lines_lost: OnceLock::new(),
            policies: OnceLock::new(),
            backups: OnceLock::new(),
            plugin_labels: plugin::PluginLabels::default(),
            recent: RecentLoad::default(),
            custom_metrics: plugin::CustomMetrics::default(),
            registrar,
            handle,
        }
    }

    fn set_identity(&self, identity: &ServerIdentity<'_>) {
        let ServerIdentity { server_version, cluster_version, server_id, quota_bytes } = *identity;
        let r = &self.registrar;
        // The value of these gauges is always 1, and their label carries the information.
        let info = |name, help, label| r.labelled_gauge(name, help, [label]).set(1.0);
        info("etcd_server_version", "The version this member runs; always 1.", ("server_version", server_version));
        info("etcd_cluster_version", CLUSTER_VERSION_HELP, ("cluster_version", cluster_version));
        info("etcd_server_id", "The id of this member in hexadecimal; always 1.", ("server_id", server_id));
        r.labelled_gauge(peer::KNOWN.0, peer::KNOWN.1, [("Local", server_id), ("Remote", server_id)]).set(1.0);
        #[expect(clippy::cast_precision_loss, reason = "a gauge is a float; quotas beyond 2^53 bytes don't occur")]
        self.server.quota_backend_bytes.set(quota_bytes as f64);
    }

    /// The request counter for this request type and API version. Clients choose the version, so the caller must bound
    /// the number of versions.
    pub fn client_requests(&self, kind: &'static str, version: &str) -> Counter {
        let labels = [("type", kind), ("client_api_version", version)];
        let requests = ("etcd_server_client_requests_total", "Requests by the API version the client states.");
        self.registrar.per_worker(self.registrar.labelled_counter(requests, labels))
    }

    /// Records a change of the cluster version.
    pub fn set_cluster_version(&self, before: &str, after: &str) {
        for (version, value) in [(before, 0.0), (after, 1.0)] {
            let label = [("cluster_version", version)];
            self.registrar.labelled_gauge("etcd_cluster_version", CLUSTER_VERSION_HELP, label).set(value);
        }
    }

    /// Exports the build that this member runs.
    pub fn set_build(&self, version: &str, commit: &str) {
        let help = "The version and the commit of this member's build of Kuorum; always 1.";
        self.registrar.labelled_gauge("kuorum_build_info", help, [("version", version), ("commit", commit)]).set(1.0);
    }

    pub fn set_feature_levels(&self, level: u32, level_max: u32) {
        let set = |name, help, value: u32| self.registrar.labelled_gauge(name, help, []).set(value);
        set("kuorum_feature_level", "The feature level of the cluster, as this member has applied it.", level);
        set("kuorum_feature_level_max", "The highest feature level that this member accepts.", level_max);
    }

    pub fn set_etcd_size_estimate(&self, bytes: f64) {
        let help = "Estimated size of the same data in etcd.";
        self.registrar.labelled_gauge("kuorum_etcd_db_size_estimate_bytes", help, []).set(bytes);
    }

    pub fn set_problem(&self, code: &str, severity: i32) {
        let help =
            "The severity of each problem of `kuorum status` on this member: 0 none, 1 note, 2 warning, 3 critical.";
        self.registrar.labelled_gauge("kuorum_problem", help, [("code", code)]).set(severity);
    }

    pub fn set_standby_lag(&self, seconds: f64) {
        let help = "The lag of the standby that is furthest behind, as far as this member knows. 0 without a standby.";
        self.registrar.labelled_gauge("kuorum_standby_lag_seconds", help, []).set(seconds);
    }

    pub fn count_priority_transfer(&self) {
        let help = "Leadership transfers that this member began because of --leader-priority.";
        self.registrar.labelled_counter(("kuorum_leader_priority_transfers_total", help), []).increment(1);
    }

    pub fn set_disk(&self, free_bytes: f64, wal_wait_seconds: f64) {
        self.registrar
            .labelled_gauge("kuorum_disk_free_bytes", "Free space on the disk of the store.", [])
            .set(free_bytes);
        let help = "The age of the oldest unfinished write or fsync of the WAL.";
        self.registrar.labelled_gauge("kuorum_disk_oldest_fsync_seconds", help, []).set(wal_wait_seconds);
    }

    pub fn set_certificate_expiry(&self, role: &str, unix_seconds: f64) {
        let name = "kuorum_certificate_expiry_timestamp_seconds";
        let help = "Unix time, in seconds, of the earliest expiry among the certificates with this role.";
        self.registrar.labelled_gauge(name, help, [("role", role)]).set(unix_seconds);
    }

    /// The series of a peer. Both ids are in hexadecimal. Each call returns the same series.
    pub fn peer(&self, local: &str, remote: &str) -> PeerMetrics {
        PeerMetrics::register(&self.registrar, local, remote)
    }

    /// The series of Raft snapshot transfers to or from a peer. The first call registers them for good.
    pub fn transfers(&self, direction: TransferDirection, remote: &str) -> TransferMetrics {
        TransferMetrics::register(&self.registrar, direction, remote)
    }

    /// Counts a learner promotion that this leader refused. The set of reasons is small.
    pub fn count_learner_refused(&self, reason: &str) {
        let name = "etcd_server_learner_promote_failures";
        let help = "Learner promotions that this member refused as the leader.";
        self.registrar.labelled_counter((name, help), [("Reason", reason)]).increment(1);
    }

    pub fn set_feature_gate(&self, name: &str, stage: &str, is_on: bool) {
        let help = "1 if the feature gate is enabled, else 0.";
        let gauge =
            self.registrar.labelled_gauge("etcd_server_feature_enabled", help, [("name", name), ("stage", stage)]);
        gauge.set(if is_on { 1.0 } else { 0.0 });
    }

    /// Exports 1 for each raised alarm and 0 for each cleared one. Member ids are in hexadecimal.
    pub fn set_alarms(&self, raised: BTreeSet<(String, &'static str)>) {
        let mut exported = self.alarms.lock();
        let ended = exported.difference(&raised).map(|alarm| (alarm, 0.0));
        for ((member, alarm), value) in ended.chain(raised.iter().map(|alarm| (alarm, 1.0))) {
            let labels = [("server_id", member.as_str()), ("alarm_type", alarm)];
            let help = "1 while the alarm is raised for the member, else 0.";
            self.registrar.labelled_gauge("etcd_debugging_server_alarms", help, labels).set(value);
        }
        exported.extend(raised);
    }

    /// Exports 1 for each of these desired members, and 0 for each that is no longer missing.
    pub fn set_missing_members(&self, missing: BTreeSet<String>) {
        let mut exported = self.missing_members.lock();
        for name in exported.union(&missing) {
            let help = "1 while this member of --desired-members is missing from the cluster, or has no vote, else 0.";
            let gauge = self.registrar.labelled_gauge("kuorum_member_missing", help, [("member", name.as_str())]);
            gauge.set(if missing.contains(name) { 1.0 } else { 0.0 });
        }
        *exported = missing;
    }

    pub fn set_failing_plugins(&self, failing: BTreeSet<FailingPlugin>) {
        *self.failing.lock() = failing;
    }

    /// The counter of calls missing from the audit log. The first call registers it.
    pub fn audit_lines_lost(&self) -> &Counter {
        let help = "Calls missing from the audit log because it could not be written in time.";
        self.audit_lines_lost.get_or_init(|| self.registrar.counter("kuorum_audit_lines_lost_total", help))
    }

    /// The series of the bytes buffered for clients. They have Kuorum's own names and appear with the first call.
    pub fn client_buffer(&self) -> &ClientBufferMetrics {
        self.client_buffer.get_or_init(|| ClientBufferMetrics::register(&self.registrar))
    }

    pub fn client_limits(&self) -> &ClientLimitMetrics {
        self.client_limits.get_or_init(|| ClientLimitMetrics::register(&self.registrar))
    }

    /// The counter of the requests that the limit with this name has refused.
    pub fn limit_refusals(&self, limit: &'static str) -> Counter {
        let refusals = ("kuorum_limit_refusals_total", "Requests that a limit has refused, by the name of the limit.");
        self.registrar.labelled_counter(refusals, [("limit", limit)])
    }

    pub fn watch_lag(&self) -> &WatchLagMetrics {
        self.watch_lag.get_or_init(|| WatchLagMetrics::register(&self.registrar))
    }

    pub fn repairs(&self) -> &RepairMetrics {
        self.repairs.get_or_init(|| RepairMetrics::register(&self.registrar))
    }

    /// The series that cover all plugins. They appear with the first call, so a cluster without plugins has none.
    pub fn policies(&self) -> &PolicyMetrics {
        self.policies.get_or_init(|| PolicyMetrics::register(&self.registrar))
    }

    /// The series of backups. They appear with the first call.
    pub fn backups(&self) -> &BackupMetrics {
        self.backups.get_or_init(|| BackupMetrics::register(&self.registrar))
    }

    /// The series of one plugin. The first call registers them for good, and each call returns the same series.
    pub fn plugin(&self, name: &str) -> PluginMetrics {
        PluginMetrics::register(&self.registrar, self.plugin_labels.label(name))
    }

    /// The series of one compaction plugin. Each call returns the same series.
    pub fn plans(&self, plugin: &str) -> PlanMetrics {
        PlanMetrics::register(&self.registrar, self.plugin_labels.label(plugin))
    }

    /// Counts a decision of a quota plugin, or its failure to decide.
    pub fn count_quota_decision(&self, plugin: &str, mode: &'static str, outcome: &'static str) {
        let labels = [("plugin", self.plugin_labels.label(plugin)), ("mode", mode), ("outcome", outcome)];
        self.registrar.labelled_counter(plugin::QUOTA_DECISIONS, labels).increment(1);
    }

    /// A custom series of a plugin, exported as `plugin_user_<name>`. `None` if it is refused. The caller must bound
    /// the number of series per plugin.
    pub fn custom_series(
        &self,
        kind: CustomMetricKind,
        name: &str,
        labels: Vec<(String, String)>,
    ) -> Option<CustomSeries> {
        self.custom_metrics.series(&self.registrar, kind, name, labels)
    }

    /// Counts one run of a health check. Its series appear with the first run, as in etcd, because a zero before that
    /// would look like a failed check.
    pub fn count_health_check(&self, endpoint: &str, check: &str, passed: bool) {
        let help = "1 if the check passed when it last ran, else 0.";
        let latest =
            self.registrar.labelled_gauge("etcd_server_healthcheck", help, [("type", endpoint), ("name", check)]);
        latest.set(if passed { 1.0 } else { 0.0 });
        let labels = [("type", endpoint), ("name", check), ("status", if passed { "success" } else { "error" })];
        let help = "Health checks by endpoint, check and outcome.";
        self.registrar.labelled_counter(("etcd_server_healthchecks_total", help), labels).increment(1);
    }

    /// Renders all metrics, including the process metrics, in Prometheus' text format.
    pub fn render(&self) -> String {
        self.registrar.fold_counters();
        let mut text = self.handle.render();
        self.latencies.append(&mut text);
        failing::append(&mut text, &self.failing.lock());
        process::append(&mut text);
        text
    }

    /// Folds recorded histogram samples into their buckets. Samples accumulate until a scrape or this call, so one I/O
    /// worker calls it every few seconds.
    pub fn fold_samples(&self) {
        self.handle.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    mod reference;

    use super::*;

    /// Series that etcd's own dashboards and alerts read. They must exist before anything has happened.
    const ALWAYS_EXPORTED: &[&str] = &[
        "etcd_server_has_leader 0",
        "etcd_server_leader_changes_seen_total 0",
        "etcd_server_proposals_failed_total 0",
        "etcd_server_proposals_pending 0",
        "etcd_server_proposals_committed_total 0",
        "etcd_server_proposals_applied_total 0",
        "etcd_server_quota_backend_bytes 0",
        "etcd_mvcc_db_total_size_in_bytes 0",
        "etcd_mvcc_db_total_size_in_use_in_bytes 0",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 0",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 0",
        "etcd_disk_backend_commit_duration_seconds_bucket{le=\"+Inf\"} 0",
        "etcd_network_client_grpc_received_bytes_total 0",
        "etcd_network_client_grpc_sent_bytes_total 0",
        "etcd_mvcc_put_total 0",
        "etcd_mvcc_delete_total 0",
        "etcd_debugging_mvcc_keys_total 0",
        "etcd_server_is_learner 0",
    ];

    #[test]
    fn everything_is_exported_as_zero_before_the_first_request() {
        let text = Metrics::new(false).render();
        for line in ALWAYS_EXPORTED {
            assert!(text.lines().any(|exported| exported == *line), "no line {line} in:\n{text}");
        }
        for name in ["process_resident_memory_bytes", "process_cpu_seconds_total", "os_fd_used", "os_fd_limit"] {
            assert!(text.lines().any(|exported| exported.starts_with(name)), "no {name} in:\n{text}");
        }
    }

    #[test]
    fn every_method_has_every_code_and_latency_only_if_extensive() {
        let basic = Metrics::new(false).render();
        let watch = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
                     grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0";
        assert!(basic.lines().any(|line| line == watch), "no line {watch} in:\n{basic}");
        let handled = basic.lines().filter(|line| line.starts_with("grpc_server_handled_total{"));
        assert_eq!(handled.count(), crate::method::Method::ALL.len() * method::CODES.len());
        assert!(!basic.contains("grpc_server_handling_seconds"));
        assert!(Metrics::new(true).render().contains("grpc_server_handling_seconds_bucket"));
    }

    #[test]
    fn no_metric_carries_a_name_that_etcd_does_not_have() {
        const ETCD: &str = include_str!("metrics/etcd-3.7.3-names.txt");
        let text = Metrics::new(true).render();
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        for (name, kind) in types.filter_map(|line| line.split_once(' ')) {
            let expected = format!("{name} {kind}");
            assert!(ETCD.lines().any(|known| known == expected), "etcd has no {expected}");
        }
    }
}
