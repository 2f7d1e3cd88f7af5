//! Registers metrics with the recorder, with name, help and buckets. Only this file configures the exporter.

use ::metrics::{Counter, Gauge, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};

use crate::logging::escaped;

/// The upper bounds of histogram buckets. The first is `first`, and each next one doubles it. All come from a running
/// etcd 3.7.3.
struct Buckets {
    first: f64,
    count: i32,
    names: &'static [&'static str],
}

const DOUBLING: &[Buckets] = &[
    Buckets {
        first: 0.001,
        count: 14,
        names: &[
            "etcd_disk_backend_commit_duration_seconds",
            "etcd_disk_wal_fsync_duration_seconds",
            "etcd_disk_wal_write_duration_seconds",
        ],
    },
    Buckets { first: 0.0001, count: 16, names: &["etcd_network_peer_round_trip_time_seconds"] },
    Buckets {
        first: 0.01,
        count: 15,
        names: &["etcd_mvcc_hash_duration_seconds", "etcd_mvcc_hash_rev_duration_seconds"],
    },
    Buckets { first: 0.01, count: 17, names: &["etcd_disk_backend_snapshot_duration_seconds"] },
    Buckets {
        first: 0.1,
        count: 10,
        names: &[
            "etcd_network_snapshot_send_total_duration_seconds",
            "etcd_network_snapshot_receive_total_duration_seconds",
        ],
    },
    Buckets { first: 0.1, count: 13, names: &["etcd_disk_backend_defrag_duration_seconds"] },
    Buckets { first: 1.0, count: 13, names: &["etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds"] },
    Buckets { first: 100.0, count: 14, names: &["etcd_debugging_mvcc_db_compaction_total_duration_milliseconds"] },
    Buckets { first: 1.0, count: 24, names: &["etcd_debugging_lease_ttl_total"] },
];

/// Prometheus' default bounds, which etcd's per-method latency uses.
const HANDLING_SECONDS: (&str, [f64; 11]) =
    ("grpc_server_handling_seconds", [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);

/// The buckets for plugin calls. They range from one microsecond, the order of a warm call, to half a second.
const PLUGIN_SECONDS: Buckets = Buckets { first: 0.000_001, count: 20, names: &["plugin_call_duration_seconds"] };
/// The buckets for custom histograms of plugins, in microseconds.
const PLUGIN_USER: (&str, f64, i32) = ("plugin_user_", 1.0, 24);

/// Builds the recorder with the buckets of every histogram.
pub(super) fn recorder() -> PrometheusRecorder {
    let set = |builder: PrometheusBuilder, name: &str, bounds: &[f64]| {
        builder.set_buckets_for_metric(Matcher::Full(name.to_owned()), bounds).expect("the bounds are not empty")
    };
    let mut builder = set(PrometheusBuilder::new(), HANDLING_SECONDS.0, &HANDLING_SECONDS.1);
    for group in DOUBLING {
        let bounds: Vec<f64> = (0..group.count).map(|step| doubled(group.first, step)).collect();
        for name in group.names {
            builder = set(builder, name, &bounds);
        }
    }
    let bounds: Vec<f64> = (0..PLUGIN_SECONDS.count).map(|step| PLUGIN_SECONDS.first * 2_f64.powi(step)).collect();
    for name in PLUGIN_SECONDS.names {
        builder = set(builder, name, &bounds);
    }
    let (prefix, first, count) = PLUGIN_USER;
    let bounds: Vec<f64> = (0..count).map(|step| first * 2_f64.powi(step)).collect();
    builder =
        builder.set_buckets_for_metric(Matcher::Prefix(prefix.to_owned()), &bounds).expect("the bounds are not empty");
    builder.build_recorder()
}

/// Computes `first * 2^step` and rounds away the float noise, so that 0.0001 doubles to 0.0008.
pub(super) fn doubled(first: f64, step: i32) -> f64 {
    format!("{:.4}", first * 2_f64.powi(step)).parse().expect("a formatted float is a float")
}

const METADATA: Metadata<'static> = Metadata::new("kuorum", Level::INFO, None);

pub(super) struct Registrar {
    recorder: PrometheusRecorder,
}

impl Registrar {
    pub(super) fn new(recorder: PrometheusRecorder) -> Self {
        Self { recorder }
    }

    pub(super) fn counter(&self, name: &'static str, help: &'static str) -> Counter {
        self.describe_counter(name, help);
        self.recorder.register_counter(&Key::from_static_name(name), &METADATA)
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

    pub(super) fn describe_counter(&self, name: &'static str, help: &'static str) {
        self.recorder.describe_counter(name.into(), None, help.into());
    }

    pub(super) fn labelled_counter<const N: usize>(&self, name: &'static str, labels: [(&str, &str); N]) -> Counter {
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

    pub(super) fn user_counter(&self, name: String, labels: Vec<(String, String)>) -> Counter {
        self.recorder.register_counter(&user_key(name, labels), &METADATA)
    }

    pub(super) fn user_gauge(&self, name: String, labels: Vec<(String, String)>) -> Gauge {
        self.recorder.register_gauge(&user_key(name, labels), &METADATA)
    }

    pub(super) fn user_histogram(&self, name: String, labels: Vec<(String, String)>) -> Histogram {
        self.recorder.register_histogram(&user_key(name, labels), &METADATA)
    }

    /// Registers an info gauge: its value is always 1, and its label carries the information.
    pub(super) fn info_gauge(&self, name: &'static str, help: &'static str, [label, value]: [&str; 2]) {
        self.labelled_gauge(name, help, [(label, value)]).set(1.0);
    }
}

fn key<const N: usize>(name: &'static str, labels: [(&str, &str); N]) -> Key {
    Key::from_parts(name, sorted(labels.into_iter()))
}

fn user_key(name: String, labels: Vec<(String, String)>) -> Key {
    Key::from_parts(name, sorted(labels.iter().map(|(label, value)| (label.as_str(), value.as_str()))))
}

/// Sorts labels by name as etcd does, since scripts match whole lines. Clients and plugins choose some of the values.
fn sorted<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<Label> {
    let label = |(name, value): (&str, &str)| Label::new(name.to_owned(), escaped(value).into_owned());
    let mut labels: Vec<Label> = labels.map(label).collect();
    labels.sort_by(|one, other| one.key().cmp(other.key()));
    labels
}
