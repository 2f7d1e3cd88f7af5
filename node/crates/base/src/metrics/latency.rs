//! Latency histograms for the hot path of every request.
//!
//! The recorder's histograms keep each sample until it is folded, which costs memory and another clock read. Here a
//! sample is two atomic additions. A series appears with its first sample, as in etcd.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::registrar::doubled;

/// The most buckets of a histogram, not counting `+Inf`.
const BUCKETS_MAX: usize = 20;
/// The most series of a histogram. There are some 30 operations, and each succeeds or fails.
const SERIES_MAX: usize = 64;

/// The request latencies of this member.
pub struct Latencies {
    /// Ranges that are read from the store.
    pub ranges: LatencyHistogram,
    /// Client requests, including the wait for other members.
    pub requests: LatencyHistogram,
    /// The apply of committed requests.
    pub applies: LatencyHistogram,
}

/// A latency histogram by operation and outcome. The first bucket's bound is `first_us`, and each next bound is
/// doubled.
pub struct LatencyHistogram {
    name: &'static str,
    help: &'static str,
    /// Writes the labels of an operation and its success, sorted by name.
    labels: fn(&str, bool) -> String,
    first_us: u32,
    buckets: usize,
    /// Each slot is claimed by the first pair of operation and outcome that reaches it.
    series: [OnceLock<LatencySeries>; SERIES_MAX],
}

struct LatencySeries {
    operation: &'static str,
    succeeded: bool,
    buckets: [AtomicU64; BUCKETS_MAX + 1],
    sum_ns: AtomicU64,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = |name, help, labels: fn(&str, bool) -> String, first_us, buckets| {
            let series = [const { OnceLock::new() }; SERIES_MAX];
            LatencyHistogram { name, help, labels, first_us, buckets, series }
        };
        Self {
            ranges: histogram(
                "etcd_server_range_duration_seconds",
                "Time a range read took in the store.",
                |_, success| format!("success=\"{success}\""),
                100,
                20,
            ),
            requests: histogram(
                "etcd_server_request_duration_seconds",
                "Time from a request to its response.",
                |kind, success| format!("success=\"{success}\",type=\"{kind}\""),
                1_000,
                14,
            ),
            applies: histogram(
                "etcd_server_apply_duration_seconds",
                "Time to apply a committed request.",
                |op, success| format!("op=\"{op}\",success=\"{success}\",version=\"v3\""),
                100,
                20,
            ),
        }
    }
}

impl Latencies {
    /// Appends the series in Prometheus' text format.
    pub(super) fn append(&self, text: &mut String) {
        [&self.ranges, &self.requests, &self.applies].into_iter().for_each(|histogram| histogram.append(text));
    }
}

impl LatencyHistogram {
    /// Records one operation. `operation` is its name in etcd's metrics.
    pub fn record(&self, operation: &'static str, succeeded: bool, took: Duration) {
        let new = || LatencySeries {
            operation,
            succeeded,
            buckets: [const { AtomicU64::new(0) }; BUCKETS_MAX + 1],
            sum_ns: AtomicU64::new(0),
        };
        let mut slots = self.series.iter().map(|slot| slot.get_or_init(new));
        let slot = slots.find(|series| series.operation == operation && series.succeeded == succeeded);
        let Some(series) = slot else { return };
        let took_ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        series.buckets[self.bucket(took_ns)].fetch_add(1, Ordering::Relaxed);
        series.sum_ns.fetch_add(took_ns, Ordering::Relaxed);
    }

    /// The first bucket whose bound is not below the latency.
    fn bucket(&self, took_ns: u64) -> usize {
        let firsts = took_ns.saturating_sub(1) / (u64::from(self.first_us) * 1_000);
        let doublings = u64::BITS - firsts.leading_zeros();
        self.buckets.min(doublings as usize)
    }

    fn append(&self, text: &mut String) {
        let Self { name, help, labels, .. } = self;
        let mut series = self.series.iter().filter_map(OnceLock::get).peekable();
        if series.peek().is_none() {
            return;
        }
        let mut write = |line: std::fmt::Arguments<'_>| text.write_fmt(line).expect("a String takes any text");
        write(format_args!("# HELP {name} {help}\n# TYPE {name} histogram\n"));
        for LatencySeries { operation, succeeded, buckets, sum_ns } in series {
            let labels = labels(operation, *succeeded);
            let mut count = 0;
            for (step, bucket) in (0..).zip(&buckets[..self.buckets]) {
                count += bucket.load(Ordering::Relaxed);
                let bound = doubled(f64::from(self.first_us) / 1e6, step);
                write(format_args!("{name}_bucket{{{labels},le=\"{bound}\"}} {count}\n"));
            }
            count += buckets[self.buckets].load(Ordering::Relaxed);
            let sum = Duration::from_nanos(sum_ns.load(Ordering::Relaxed)).as_secs_f64();
            write(format_args!("{name}_bucket{{{labels},le=\"+Inf\"}} {count}\n"));
            write(format_args!("{name}_sum{{{labels}}} {sum}\n{name}_count{{{labels}}} {count}\n"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let latencies = Latencies::default();
        let mut text = String::new();
        latencies.append(&mut text);
        assert_eq!(text, "", "etcd shows no series without a sample");
        for took_us in [0, 1_000, 1_001, 8_192_000, 8_192_001] {
            latencies.requests.record("Put", true, Duration::from_micros(took_us));
        }
        latencies.requests.record("Put", false, Duration::from_secs(7));
        latencies.ranges.record("", true, Duration::from_micros(150));
        latencies.append(&mut text);
        let put = "etcd_server_request_duration_seconds_bucket{success=\"true\",type=\"Put\",le=";
        for line in [
            "# TYPE etcd_server_request_duration_seconds histogram".to_owned(),
            format!("{put}\"0.001\"}} 2"),
            format!("{put}\"0.002\"}} 3"),
            format!("{put}\"8.192\"}} 4"),
            format!("{put}\"+Inf\"}} 5"),
            "etcd_server_request_duration_seconds_count{success=\"false\",type=\"Put\"} 1".to_owned(),
            "etcd_server_request_duration_seconds_sum{success=\"false\",type=\"Put\"} 7".to_owned(),
            "etcd_server_range_duration_seconds_bucket{success=\"true\",le=\"0.0001\"} 0".to_owned(),
            "etcd_server_range_duration_seconds_bucket{success=\"true\",le=\"0.0002\"} 1".to_owned(),
            "etcd_server_range_duration_seconds_bucket{success=\"true\",le=\"52.4288\"} 1".to_owned(),
        ] {
            assert!(text.lines().any(|shown| shown == line), "no line {line} in:\n{text}");
        }
    }
}
