//! `metrics`: a plugin's own series, exported as `plugin_user_<name>` with the plugin's name as a label.

use std::collections::HashMap;

use kuorum_base::metrics::{self, CustomMetricKind, CustomSeries};
use parking_lot::Mutex;

use super::bytes_of;
use crate::bindings::kuorum::policy::metrics::Host;
use crate::instance::HostState;

/// Series of one plugin. Further ones are refused, and that is counted.
const SERIES_MAX: usize = 64;
const LABELS_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 128;

type Labels = Vec<(String, String)>;
type SeriesKey = (String, Labels);

/// The series of one plugin.
// A lock, since several threads call the same plugin. It is held for one lookup among at most 64 series.
#[derive(Default)]
pub(crate) struct UserMetrics(Mutex<HashMap<SeriesKey, CustomSeries>>);

impl UserMetrics {
    /// Updates a series, creating it if the limit allows. Returns false if the series is refused.
    fn record(&self, kind: CustomMetricKind, plugin: &str, key: SeriesKey, update: impl FnOnce(&CustomSeries)) -> bool {
        let mut table = self.0.lock();
        if let Some(series) = table.get(&key) {
            update(series);
            return series.kind() == kind;
        }
        let (name, labels) = &key;
        if table.len() >= SERIES_MAX || !is_series(name) || !are_labels(labels) {
            return false;
        }
        let labels = [("plugin".to_owned(), plugin.to_owned())].into_iter().chain(labels.iter().cloned()).collect();
        let Some(series) = metrics::get().custom_series(kind, name, labels) else {
            return false;
        };
        update(&series);
        table.insert(key, series);
        true
    }
}

fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && !text.as_bytes()[0].is_ascii_digit()
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

/// Returns whether a series name is valid. The excluded suffixes are those of a histogram's own series.
fn is_series(name: &str) -> bool {
    is_name(name) && !["_bucket", "_count", "_sum"].iter().any(|suffix| name.ends_with(suffix))
}

/// Returns whether these labels are valid. One invalid or duplicate label would make the whole `/metrics` response
/// unparsable.
fn are_labels(labels: &Labels) -> bool {
    let is_label = |(name, value): &(String, String)| {
        is_name(name)
            && !name.starts_with("__")
            && !["plugin", "le", "quantile"].contains(&name.as_str())
            && value.len() <= LABEL_BYTES_MAX
    };
    let is_first = |at: usize| labels[..at].iter().all(|(name, _)| *name != labels[at].0);
    labels.len() <= LABELS_MAX && labels.iter().all(is_label) && (0..labels.len()).all(is_first)
}

impl HostState {
    fn record(
        &mut self,
        kind: CustomMetricKind,
        name: String,
        labels: Labels,
        update: impl FnOnce(&CustomSeries),
    ) -> wasmtime::Result<()> {
        self.count_host_call(name.len() + bytes_of(&labels))?;
        let plugin = &self.plugin;
        if !self.is_preflight && !plugin.user_metrics.record(kind, &plugin.name, (name, labels), update) {
            plugin.counts.series_refused.increment(1);
        }
        Ok(())
    }
}

impl Host for HostState {
    fn count(&mut self, name: String, labels: Labels, by: u64) -> wasmtime::Result<()> {
        self.record(CustomMetricKind::Counter, name, labels, |series| {
            if let CustomSeries::Counter(counter) = series {
                counter.increment(by);
            }
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "a gauge is shown as a float")]
    fn gauge(&mut self, name: String, labels: Labels, value: i64) -> wasmtime::Result<()> {
        self.record(CustomMetricKind::Gauge, name, labels, |series| {
            if let CustomSeries::Gauge(gauge) = series {
                gauge.set(value as f64);
            }
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "a histogram counts floats")]
    fn observe_us(&mut self, name: String, labels: Labels, value: u64) -> wasmtime::Result<()> {
        self.record(CustomMetricKind::Histogram, name, labels, |series| {
            if let CustomSeries::Histogram(histogram) = series {
                histogram.record(value as f64);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_limited_and_their_names_validated() {
        let table = UserMetrics::default();
        let record = |name: &str, labels: Labels| {
            table.record(CustomMetricKind::Counter, "series-test", (name.to_owned(), labels), |_| ())
        };
        let label = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
        assert!(!record("Series", Vec::new()));
        assert!(!record("", Vec::new()));
        for name in ["series_count", "series_sum", "series_bucket"] {
            assert!(!record(name, Vec::new()));
        }
        for name in ["plugin", "le", "quantile", "__name__", "Label", ""] {
            assert!(!record("series", label(name, "other")));
        }
        assert!(!record("series", [label("x", "1"), label("x", "2")].concat()));
        assert!(!record("series", label("x", &"v".repeat(LABEL_BYTES_MAX + 1))));
        for number in 0..SERIES_MAX {
            assert!(record("series", label("x", &number.to_string())));
        }
        assert!(record("series", label("x", "0")));
        assert!(!record("series", label("x", "64")));
    }
}
