//! Metrics of each plugin, and the custom series that plugins define. They appear with the plugin. Their names are
//! Kuorum's own, because etcd has no plugins.

use std::collections::{BTreeMap, BTreeSet};

use ::metrics::{Counter, Gauge, Histogram};
use parking_lot::Mutex;

use super::registrar::{Described, Registrar};

const CALLS: Described = ("plugin_calls_total", "Calls to the plugin.");
const VERDICTS: Described = ("plugin_verdicts_total", "The plugin's verdicts on requests.");
const SHADOW_DIFFERS: Described =
    ("plugin_shadow_differs_total", "Verdicts in shadow mode that differ from the request's real outcome.");
const UNCHECKED: Described = (
    "plugin_unjudged_requests_total",
    "Requests that the plugin should have checked but did not. The label outcome is passed or refused for a request \
     on which an enforced plugin failed, and spared for a call in shadow mode that a busy member skipped.",
);
const TRAPS: Described = ("plugin_traps_total", "Calls that trapped, including those that ran out of fuel or time.");
const TIMEOUTS: Described = ("plugin_timeouts_total", "Calls that ran out of fuel or time.");
const FAILURES: Described = ("plugin_failures_total", "Calls in which the plugin returned an error.");
const LINES_DROPPED: Described =
    ("plugin_log_lines_dropped_total", "Log lines of the plugin that the rate limit dropped.");
const PLANS: Described = ("plugin_plans_total", "The plugin's compaction plans, by outcome.");
const DEFRAGMENTS: Described = ("plugin_defragments_total", "Defragmentations of members that the plugin requested.");
pub(super) const QUOTA_DECISIONS: Described =
    ("plugin_quota_decisions_total", "The plugin's quota decisions, by the alarm that it chose.");
const SERIES_REFUSED: Described =
    ("plugin_user_series_refused_total", "Refused updates of the plugin's custom metrics.");

/// The most plugin names that get their own series. The bound covers the life of the process, because a series can't be
/// removed.
const NAMES_MAX: usize = 256;
/// The label that all further plugins share. It is not a valid plugin name.
const OTHERS: &str = "(others)";
/// The most custom metric names, over all plugins and the life of the process.
const CUSTOM_NAMES_MAX: usize = 1024;
/// The most custom series under these names.
const CUSTOM_SERIES_MAX: usize = 8192;

/// Metrics that cover all plugins.
pub struct PolicyMetrics {
    /// The policy epoch of this member. Set by the scrape.
    pub epoch: Gauge,
    pub stale_epochs: Counter,
    pub stale_reads: Counter,
    pub rechecks_exhausted: Counter,
    pub over_limits: Counter,
    /// The alarm of the quota plugin: 0 for none, 1 for a warning, 2 for NOSPACE. Set by the scrape.
    pub quota_alarm: Gauge,
}

impl PolicyMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        let help = "Admission checks repeated because the policy epoch or the read set changed before apply.";
        let rechecked = |cause| r.labelled_counter(("plugin_judged_again_total", help), [("cause", cause)]);
        Self {
            epoch: r.gauge("plugin_policy_epoch", "The policy epoch that is active on this member."),
            stale_epochs: rechecked("policy-epoch"),
            stale_reads: rechecked("read-set"),
            rechecks_exhausted: r.counter(
                "plugin_judged_in_vain_total",
                "Writes refused because every admission check was stale by the time of apply.",
            ),
            over_limits: r.counter(
                "plugin_over_limit_total",
                "Writes of this member's clients that were refused for exceeding a prefix limit.",
            ),
            quota_alarm: r.gauge(
                "plugin_quota_alarm",
                "The alarm of the quota plugin: 0 for none, 1 for a warning, 2 for NOSPACE.",
            ),
        }
    }
}

/// Metrics of compaction planning. All revisions of a plugin share the series.
pub struct PlanMetrics {
    pub enforced: PlanCounters,
    pub shadow: PlanCounters,
    pub defragmented: Counter,
    pub not_defragmented: Counter,
}

pub struct PlanCounters {
    pub compacted: Counter,
    /// A safety limit shortened or stopped the plan.
    pub clamped: Counter,
    pub nothing: Counter,
    /// The plugin returned no plan, so the native schedule applied.
    pub failed: Counter,
}

impl PlanMetrics {
    pub(super) fn register(r: &Registrar, plugin: &str) -> Self {
        let outcomes = |mode| {
            let of = |outcome| r.labelled_counter(PLANS, [("plugin", plugin), ("mode", mode), ("outcome", outcome)]);
            let [compacted, clamped, nothing, failed] = ["compacted", "clamped", "nothing", "failed"].map(of);
            PlanCounters { compacted, clamped, nothing, failed }
        };
        let defragments = |outcome| r.labelled_counter(DEFRAGMENTS, [("plugin", plugin), ("outcome", outcome)]);
        Self {
            enforced: outcomes("enforce"),
            shadow: outcomes("shadow"),
            defragmented: defragments("done"),
            not_defragmented: defragments("failed"),
        }
    }
}

/// Metrics of the calls to one plugin.
#[derive(Clone)]
pub struct PluginMetrics {
    pub admissions: Counter,
    pub admission_seconds: Histogram,
    pub compactions: CallMetrics,
    pub quotas: CallMetrics,
    pub backup_calls: Counter,
    pub backup_schedules: Counter,
    pub backup_schedule_seconds: Histogram,
    pub enforced: VerdictCounters,
    pub shadow: VerdictCounters,
    /// Verdicts in shadow mode that differ from the real result of the request.
    pub shadow_differs: Counter,
    /// Requests that the plugin failed to check and that were admitted.
    pub passed_unchecked: Counter,
    /// Requests that the plugin failed to check and that were refused.
    pub refused_unchecked: Counter,
    /// Requests that skipped the plugin in shadow mode, because the member was busy.
    pub shadow_skipped: Counter,
    pub traps: Counter,
    pub out_of_fuel: Counter,
    pub out_of_time: Counter,
    pub failures: Counter,
    /// Set when the status is read, because several revisions of the plugin share it.
    pub quarantined: Gauge,
    pub lines_dropped: Counter,
    pub series_refused: Counter,
}

/// The number and the latency of one kind of plugin call.
#[derive(Clone)]
pub struct CallMetrics {
    pub count: Counter,
    pub seconds: Histogram,
}

#[derive(Clone)]
pub struct VerdictCounters {
    pub allow: Counter,
    pub warn: Counter,
    pub deny: Counter,
}

impl PluginMetrics {
    pub(super) fn register(r: &Registrar, plugin: &str) -> Self {
        let with = |name, label, value| r.labelled_counter(name, [("plugin", plugin), (label, value)]);
        let seconds = |kind| {
            let help = "Latency of calls to the plugin.";
            r.labelled_histogram("plugin_call_duration_seconds", help, [("plugin", plugin), ("kind", kind)])
        };
        let calls = |kind| CallMetrics { count: with(CALLS, "kind", kind), seconds: seconds(kind) };
        let verdicts = |mode| {
            let of = |verdict| r.labelled_counter(VERDICTS, [("plugin", plugin), ("mode", mode), ("verdict", verdict)]);
            VerdictCounters { allow: of("allow"), warn: of("warn"), deny: of("deny") }
        };
        let labels = [("plugin", plugin)];
        let help = "1 while the plugin is quarantined for its failures, else 0.";
        let quarantined = r.labelled_gauge("plugin_quarantined", help, labels);
        Self {
            admissions: with(CALLS, "kind", "admission"),
            admission_seconds: seconds("admission"),
            compactions: calls("compaction"),
            quotas: calls("quota"),
            backup_calls: with(CALLS, "kind", "backup-target"),
            backup_schedules: with(CALLS, "kind", "backup-schedule"),
            backup_schedule_seconds: seconds("backup-schedule"),
            enforced: verdicts("enforce"),
            shadow: verdicts("shadow"),
            shadow_differs: r.labelled_counter(SHADOW_DIFFERS, labels),
            passed_unchecked: with(UNCHECKED, "outcome", "passed"),
            refused_unchecked: with(UNCHECKED, "outcome", "refused"),
            shadow_skipped: with(UNCHECKED, "outcome", "spared"),
            traps: r.labelled_counter(TRAPS, labels),
            out_of_fuel: with(TIMEOUTS, "budget", "fuel"),
            out_of_time: with(TIMEOUTS, "budget", "time"),
            failures: r.labelled_counter(FAILURES, labels),
            quarantined,
            lines_dropped: r.labelled_counter(LINES_DROPPED, labels),
            series_refused: r.labelled_counter(SERIES_REFUSED, labels),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CustomMetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// A custom series that a plugin defines.
pub enum CustomSeries {
    Counter(Counter),
    Gauge(Gauge),
    Histogram(Histogram),
}

impl CustomSeries {
    pub fn kind(&self) -> CustomMetricKind {
        match self {
            Self::Counter(_) => CustomMetricKind::Counter,
            Self::Gauge(_) => CustomMetricKind::Gauge,
            Self::Histogram(_) => CustomMetricKind::Histogram,
        }
    }
}

/// The names of the plugins that have their own series.
// A lock, because several threads prepare plugins. It is held only for a lookup.
#[derive(Default)]
pub(super) struct PluginLabels(Mutex<BTreeSet<String>>);

impl PluginLabels {
    /// The label of the plugin's series.
    pub(super) fn label<'a>(&self, plugin: &'a str) -> &'a str {
        let mut names = self.0.lock();
        if names.contains(plugin) {
            return plugin;
        }
        if names.len() >= NAMES_MAX {
            return OTHERS;
        }
        names.insert(plugin.to_owned());
        plugin
    }
}

/// The custom metric names that plugins have defined. One name can have only one type.
// A lock, because any thread may call a plugin that defines a new series. It is held only for a lookup.
#[derive(Default)]
pub(super) struct CustomMetrics(Mutex<CustomMetricTable>);

#[derive(Default)]
struct CustomMetricTable {
    names: BTreeMap<String, CustomMetricKind>,
    /// All series by name and labels. The series of a removed plugin stay, and it gets them back if it returns.
    series: BTreeSet<(String, Vec<(String, String)>)>,
}

impl CustomMetrics {
    /// Registers a series. `None` if the name has another type already, or if there are too many names or series.
    pub(super) fn series(
        &self,
        r: &Registrar,
        kind: CustomMetricKind,
        name: &str,
        labels: Vec<(String, String)>,
    ) -> Option<CustomSeries> {
        let mut table = self.0.lock();
        match table.names.get(name) {
            Some(known) if *known != kind => return None,
            None if table.names.len() >= CUSTOM_NAMES_MAX => return None,
            _ => {}
        }
        let series = (name.to_owned(), labels);
        if table.series.len() >= CUSTOM_SERIES_MAX && !table.series.contains(&series) {
            return None;
        }
        let labels = series.1.clone();
        table.series.insert(series);
        table.names.insert(name.to_owned(), kind);
        Some(r.custom(kind, format!("plugin_user_{name}"), &labels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::registrar;

    #[test]
    fn a_name_keeps_its_kind_and_the_number_of_names_is_bounded() {
        let (names, r) = (CustomMetrics::default(), Registrar::new(registrar::recorder()));
        let series = |kind, name: &str| names.series(&r, kind, name, Vec::new());
        assert!(series(CustomMetricKind::Counter, "a").is_some());
        assert!(series(CustomMetricKind::Counter, "a").is_some());
        assert!(series(CustomMetricKind::Gauge, "a").is_none());
        for number in 1..CUSTOM_NAMES_MAX {
            assert!(series(CustomMetricKind::Gauge, &format!("n{number}")).is_some());
        }
        assert!(series(CustomMetricKind::Gauge, "one_more").is_none());
    }

    #[test]
    fn the_number_of_series_is_bounded_and_existing_ones_stay() {
        let (names, r) = (CustomMetrics::default(), Registrar::new(registrar::recorder()));
        let series = |number: usize| {
            let labels = vec![("number".to_owned(), number.to_string())];
            names.series(&r, CustomMetricKind::Counter, "a", labels)
        };
        assert!((0..CUSTOM_SERIES_MAX).all(|number| series(number).is_some()));
        assert!(series(CUSTOM_SERIES_MAX).is_none());
        assert!(series(0).is_some());
    }

    #[test]
    fn plugins_beyond_the_limit_share_their_series() {
        let names = PluginLabels::default();
        for number in 0..NAMES_MAX {
            let name = format!("n{number}");
            assert_eq!(names.label(&name), name);
        }
        assert_eq!(names.label("one-more"), OTHERS);
        assert_eq!(names.label("n0"), "n0");
    }
}
