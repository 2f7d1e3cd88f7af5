//! Registers metrics with the recorder, with name, help and buckets. Only this file configures the exporter.

use std::sync::Arc;

use ::metrics::{Counter, Gauge, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};
use parking_lot::Mutex;

use super::per_worker::PerWorkerCounter;
use super::{CustomMetricKind, CustomSeries};
use crate::logging::escaped;

/// Histograms with the upper bound of their first bucket, and the number of buckets. Each next bound is doubled. All
/// come from a running etcd 3.7.3.
const DOUBLING: [(&str, f64, i32); 13] = [
    ("etcd_disk_backend_commit_duration_seconds", 0.001, 14),
    ("etcd_disk_wal_fsync_duration_seconds", 0.001, 14),
    ("etcd_disk_wal_write_duration_seconds", 0.001, 14),
    ("etcd_network_peer_round_trip_time_seconds", 0.0001, 16),
    ("etcd_mvcc_hash_duration_seconds", 0.01, 15),
    ("etcd_mvcc_hash_rev_duration_seconds", 0.01, 15),
    ("etcd_disk_backend_snapshot_duration_seconds", 0.01, 17),
    ("etcd_network_snapshot_send_total_duration_seconds", 0.1, 10),
    ("etcd_network_snapshot_receive_total_duration_seconds", 0.1, 10),
    ("etcd_disk_backend_defrag_duration_seconds", 0.1, 13),
    ("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", 1.0, 13),
    ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", 100.0, 14),
    ("etcd_debugging_lease_ttl_total", 1.0, 24),
];

/// Prometheus' default bounds, which etcd's per-method latency uses.
const HANDLING_SECONDS: (&str, [f64; 11]) =
    ("grpc_server_handling_seconds", [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);

/// The buckets for plugin calls. They range from one microsecond, the order of a warm call, to half a second.
const PLUGIN_SECONDS: (&str, f64, i32) = ("plugin_call_duration_seconds", 0.000_001, 20);
/// The buckets for custom histograms of plugins, in microseconds.
const PLUGIN_CUSTOM: (&str, f64, i32) = ("plugin_user_", 1.0, 24);

/// Builds the recorder with the buckets of every histogram.
pub(super) fn recorder() -> PrometheusRecorder {
    let set = |builder: PrometheusBuilder, matcher, bounds: &[f64]| {
        builder.set_buckets_for_metric(matcher, bounds).expect("the bounds are not empty")
    };
    let mut builder = set(PrometheusBuilder::new(), Matcher::Full(HANDLING_SECONDS.0.to_owned()), &HANDLING_SECONDS.1);
    for (name, first, count) in DOUBLING {
        let bounds: Vec<f64> = (0..count).map(|step| doubled(first, step)).collect();
        builder = set(builder, Matcher::Full(name.to_owned()), &bounds);
    }
    let unrounded = |first: f64, count| (0..count).map(|step| first * 2_f64.powi(step)).collect::<Vec<_>>();
    let (name, first, count) = PLUGIN_SECONDS;
    builder = set(builder, Matcher::Full(name.to_owned()), &unrounded(first, count));
    let (prefix, first, count) = PLUGIN_CUSTOM;
    set(builder, Matcher::Prefix(prefix.to_owned()), &unrounded(first, count)).build_recorder()
}

/// Computes `first * 2^step` and rounds away the float noise, so that 0.0001 doubles to 0.0008.
pub(super) fn doubled(first: f64, step: i32) -> f64 {
    format!("{:.4}", first * 2_f64.powi(step)).parse().expect("a formatted float is a float")
}

/// The name and the help text of a metric.
pub(super) type Described = (&'static str, &'static str);

const METADATA: Metadata<'static> = Metadata::new("kuorum", Level::INFO, None);

pub(super) struct Registrar {
    recorder: PrometheusRecorder,
    // A lock, since I/O workers register counters while a scrape folds them.
    per_worker: Mutex<Vec<Arc<PerWorkerCounter>>>,
}

impl Registrar {
    pub(super) fn new(recorder: PrometheusRecorder) -> Self {
        Self { recorder, per_worker: Mutex::default() }
    }

    /// Makes a counter cheap for many I/O workers at once. It is never freed.
    pub(super) fn per_worker(&self, total: Counter) -> Counter {
        let counter = Arc::new(PerWorkerCounter::new(total));
        self.per_worker.lock().push(Arc::clone(&counter));
        Counter::from_arc(counter)
    }

    pub(super) fn fold_counters(&self) {
        self.per_worker.lock().iter().for_each(|counter| counter.fold());
    }

    pub(super) fn counter(&self, name: &'static str, help: &'static str) -> Counter {
        self.labelled_counter((name, help), [])
    }

    pub(super) fn gauge(&self, name: &'static str, help: &'static str) -> Gauge {
        self.recorder.describe_gauge(name.into(), None, help.into());
        let gauge = self.recorder.register_gauge(&Key::from_static_name(name), &METADATA);
        gauge.set(0.0);
        gauge
    }

    pub(super) fn histogram(&self, name: &'static str, help: &'static str) -> Histogram {
        self.labelled_histogram(name, help, [("", ""); 0])
    }

    pub(super) fn per_worker_counter(&self, name: &'static str, help: &'static str) -> Counter {
        self.per_worker(self.counter(name, help))
    }

    pub(super) fn labelled_counter<const N: usize>(
        &self,
        (name, help): Described,
        labels: [(&str, &str); N],
    ) -> Counter {
        self.recorder.describe_counter(name.into(), None, help.into());
        self.recorder.register_counter(&key(name, labels), &METADATA)
    }

    pub(super) fn labelled_gauge<const N: usize>(
        &self,
        name: &'static str,
        help: &'static str,
        labels: [(&str, &str); N],
    ) -> Gauge {
        self.recorder.describe_gauge(name.into(), None, help.into());
        self.recorder.register_gauge(&key(name, labels), &METADATA)
    }

    pub(super) fn labelled_histogram<const N: usize>(
        &self,
        name: &'static str,
        help: &'static str,
        labels: [(&str, &str); N],
    ) -> Histogram {
        self.recorder.describe_histogram(name.into(), None, help.into());
        self.recorder.register_histogram(&key(name, labels), &METADATA)
    }

    pub(super) fn custom(&self, kind: CustomMetricKind, name: String, labels: &[(String, String)]) -> CustomSeries {
        let key = Key::from_parts(name, sorted(labels.iter().map(|(label, value)| (label.as_str(), value.as_str()))));
        match kind {
            CustomMetricKind::Counter => CustomSeries::Counter(self.recorder.register_counter(&key, &METADATA)),
            CustomMetricKind::Gauge => CustomSeries::Gauge(self.recorder.register_gauge(&key, &METADATA)),
            CustomMetricKind::Histogram => CustomSeries::Histogram(self.recorder.register_histogram(&key, &METADATA)),
        }
    }
}

fn key<const N: usize>(name: &'static str, labels: [(&str, &str); N]) -> Key {
    Key::from_parts(name, sorted(labels.into_iter()))
}

/// Sorts labels by name as etcd does, since scripts match whole lines. Clients and plugins choose some of the values.
fn sorted<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<Label> {
    let label = |(name, value): (&str, &str)| Label::new(name.to_owned(), escaped(value).into_owned());
    let mut labels: Vec<Label> = labels.map(label).collect();
    labels.sort_by(|one, other| one.key().cmp(other.key()));
    labels
}
