//! Metrics of each plugin, and the series that plugins make themselves. They appear with the plugin. Their names are
//! Kuorum's own, because etcd has no plugins.

use std::collections::{BTreeMap, BTreeSet};

use ::metrics::{Counter, Gauge, Histogram};
use parking_lot::Mutex;

use super::registrar::Registrar;

const CALLS: &str = "plugin_calls_total";
const VERDICTS: &str = "plugin_verdicts_total";
const SHADOW_DIFFERS: &str = "plugin_shadow_differs_total";
const UNJUDGED: &str = "plugin_unjudged_requests_total";
const TRAPS: &str = "plugin_traps_total";
const TIMEOUTS: &str = "plugin_timeouts_total";
const FAILURES: &str = "plugin_failures_total";
const LINES_DROPPED: &str = "plugin_log_lines_dropped_total";
const PLANS: &str = "plugin_plans_total";
const DEFRAGMENTS: &str = "plugin_defragments_total";
pub(super) const QUOTA_DECISIONS: &str = "plugin_quota_decisions_total";
const SERIES_REFUSED: &str = "plugin_user_series_refused_total";

/// How many plugin names get series of their own. The bound holds while the process runs, because a series can't be
/// removed.
const NAMES_MAX: usize = 256;
/// The name that all other plugins share. No plugin can have it.
const OTHERS: &str = "(others)";
/// How many metric names plugins may make, over all plugins and while the process runs.
const USER_NAMES_MAX: usize = 1024;
/// How many series plugins may make under these names.
const USER_SERIES_MAX: usize = 8192;

/// Metrics of all plugins together.
pub struct Policies {
    /// The policy epoch of this member. Set by the scrape.
    pub epoch: Gauge,
    pub stale_epochs: Counter,
    pub stale_reads: Counter,
    pub judged_in_vain: Counter,
    pub over_limits: Counter,
    /// The alarm of the plugin of quota: 0 for none, 1 for a warning, 2 for NOSPACE. Set by the scrape.
    pub quota_alarm: Gauge,
}

impl Policies {
    pub(super) fn register(r: &Registrar) -> Policies {
        const JUDGED_AGAIN: &str = "plugin_judged_again_total";
        r.describe_counter(
            JUDGED_AGAIN,
            "Writes judged again, since what they were judged by had changed when applied.",
        );
        let judged_again = |cause| r.labelled_counter(JUDGED_AGAIN, [("cause", cause)]);
        Policies {
            epoch: r.gauge("plugin_policy_epoch", "The policy epoch that is in force on this member."),
            stale_epochs: judged_again("policy-epoch"),
            stale_reads: judged_again("read-set"),
            judged_in_vain: r.counter(
                "plugin_judged_in_vain_total",
                "Writes refused, since what they were judged by had changed each time when applied.",
            ),
            over_limits: r.counter(
                "plugin_over_limit_total",
                "Writes of this member's clients refused, since they would go beyond a limit on a prefix.",
            ),
            quota_alarm: r.gauge(
                "plugin_quota_alarm",
                "The alarm of the plugin of quota: 0 for none, 1 for a warning, 2 for NOSPACE.",
            ),
        }
    }
}

/// Metrics of compaction planning. All plugins of one name share the series.
pub struct Plans {
    /// Results of plans that were followed.
    pub enforced: Outcomes,
    /// Results of plans in shadow mode.
    pub shadow: Outcomes,
    pub defragmented: Counter,
    pub not_defragmented: Counter,
}

/// Plans by their result.
pub struct Outcomes {
    pub compacted: Counter,
    /// A guard rail cut the plan short or stopped it.
    pub clamped: Counter,
    pub nothing: Counter,
    /// The plugin gave no plan, so the native schedule applied.
    pub failed: Counter,
}

impl Plans {
    pub(super) fn register(r: &Registrar, plugin: &str) -> Plans {
        let outcomes = |mode| {
            let of = |outcome| r.labelled_counter(PLANS, [("plugin", plugin), ("mode", mode), ("outcome", outcome)]);
            Outcomes {
                compacted: of("compacted"),
                clamped: of("clamped"),
                nothing: of("nothing"),
                failed: of("failed"),
            }
        };
        let defragments = |outcome| r.labelled_counter(DEFRAGMENTS, [("plugin", plugin), ("outcome", outcome)]);
        Plans {
            enforced: outcomes("enforce"),
            shadow: outcomes("shadow"),
            defragmented: defragments("done"),
            not_defragmented: defragments("failed"),
        }
    }
}

/// Metrics of the plugin host.
#[derive(Clone)]
pub struct Plugin {
    pub admissions: Counter,
    pub admission_seconds: Histogram,
    pub compactions: Calls,
    pub quotas: Calls,
    pub backup_calls: Counter,
    pub backup_schedules: Counter,
    pub backup_schedule_seconds: Histogram,
    pub enforced: Verdicts,
    pub shadow: Verdicts,
    /// Verdicts in shadow mode that differ from the real result of the request.
    pub shadow_differs: Counter,
    /// Requests that the plugin should have judged but could not. They passed.
    pub passed_unjudged: Counter,
    /// Requests that the plugin should have judged but could not. They were refused.
    pub refused_unjudged: Counter,
    /// Requests that skipped the plugin in shadow mode, because the member was busy.
    pub shadow_spared: Counter,
    pub traps: Counter,
    pub out_of_fuel: Counter,
    pub out_of_time: Counter,
    pub failures: Counter,
    /// Set when somebody reads it, because several revisions of the plugin share it.
    pub quarantined: Gauge,
    pub lines_dropped: Counter,
    pub series_refused: Counter,
}

/// Questions of one kind, and the time that the answers took.
#[derive(Clone)]
pub struct Calls {
    pub count: Counter,
    pub seconds: Histogram,
}

/// Verdicts by their kind.
#[derive(Clone)]
pub struct Verdicts {
    pub allow: Counter,
    pub warn: Counter,
    pub deny: Counter,
}

impl Plugin {
    pub(super) fn describe(r: &Registrar) {
        r.describe_counter(CALLS, "How often the plugin was asked.");
        r.describe_counter(VERDICTS, "What the plugin said of requests.");
        r.describe_counter(SHADOW_DIFFERS, "Verdicts in shadow unlike what became of the request.");
        r.describe_counter(UNJUDGED, "Requests that the plugin was to be asked about and did not judge.");
        r.describe_counter(TRAPS, "Calls that the plugin did not survive, those that ran out of a budget among them.");
        r.describe_counter(TIMEOUTS, "Calls that ran out of fuel or of time.");
        r.describe_counter(FAILURES, "Calls that the plugin answered with a failure.");
        r.describe_counter(PLANS, "What the plugin planned to compact, by what became of it.");
        r.describe_counter(DEFRAGMENTS, "Members that the plugin had defragmented.");
        r.describe_counter(QUOTA_DECISIONS, "What the plugin decided about the quota, by its alarm.");
        r.describe_counter(LINES_DROPPED, "Log lines of the plugin beyond what it may write in a second.");
        r.describe_counter(SERIES_REFUSED, "Calls for a metric that the plugin may not have.");
    }

    pub(super) fn register(r: &Registrar, plugin: &str) -> Plugin {
        let with = |name, label, value| r.labelled_counter(name, [("plugin", plugin), (label, value)]);
        let seconds = |kind| {
            let help = "Time that the plugin took to answer.";
            r.labelled_histogram("plugin_call_duration_seconds", help, [("plugin", plugin), ("kind", kind)])
        };
        let calls = |kind| Calls { count: with(CALLS, "kind", kind), seconds: seconds(kind) };
        let verdicts = |mode| {
            let of = |verdict| r.labelled_counter(VERDICTS, [("plugin", plugin), ("mode", mode), ("verdict", verdict)]);
            Verdicts { allow: of("allow"), warn: of("warn"), deny: of("deny") }
        };
        let of = [("plugin", plugin)];
        let quarantined =
            r.labelled_gauge("plugin_quarantined", "1 while the plugin is not asked for its failures.", of);
        Plugin {
            admissions: with(CALLS, "kind", "admission"),
            admission_seconds: seconds("admission"),
            compactions: calls("compaction"),
            quotas: calls("quota"),
            backup_calls: with(CALLS, "kind", "backup-target"),
            backup_schedules: with(CALLS, "kind", "backup-schedule"),
            backup_schedule_seconds: seconds("backup-schedule"),
            enforced: verdicts("enforce"),
            shadow: verdicts("shadow"),
            shadow_differs: r.labelled_counter(SHADOW_DIFFERS, of),
            passed_unjudged: with(UNJUDGED, "outcome", "passed"),
            refused_unjudged: with(UNJUDGED, "outcome", "refused"),
            shadow_spared: with(UNJUDGED, "outcome", "spared"),
            traps: r.labelled_counter(TRAPS, of),
            out_of_fuel: with(TIMEOUTS, "budget", "fuel"),
            out_of_time: with(TIMEOUTS, "budget", "time"),
            failures: r.labelled_counter(FAILURES, of),
            quarantined,
            lines_dropped: r.labelled_counter(LINES_DROPPED, of),
            series_refused: r.labelled_counter(SERIES_REFUSED, of),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserKind {
    Counter,
    Gauge,
    Histogram,
}

/// A series that a plugin makes itself.
pub enum UserSeries {
    Counter(Counter),
    Gauge(Gauge),
    Histogram(Histogram),
}

impl UserSeries {
    pub fn kind(&self) -> UserKind {
        match self {
            UserSeries::Counter(_) => UserKind::Counter,
            UserSeries::Gauge(_) => UserKind::Gauge,
            UserSeries::Histogram(_) => UserKind::Histogram,
        }
    }
}

/// The names of plugins that have series of their own.
// A lock, because several threads prepare plugins. It is held only for a look at the table.
#[derive(Default)]
pub(super) struct Names(Mutex<BTreeSet<String>>);

impl Names {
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

/// The metric names that plugins have made. One name can have only one kind.
// A lock, because any thread may call a plugin that makes a new series. It is held only for a look at the table.
#[derive(Default)]
pub(super) struct UserNames(Mutex<User>);

#[derive(Default)]
struct User {
    names: BTreeMap<String, UserKind>,
    /// All series by name and labels. The series of a removed plugin stay, and it gets them back if it returns.
    series: BTreeSet<(String, Vec<(String, String)>)>,
}

impl UserNames {
    /// Makes a series. `None` if the name has another kind already, or if there are too many names or series.
    pub(super) fn series(
        &self,
        r: &Registrar,
        kind: UserKind,
        name: &str,
        labels: Vec<(String, String)>,
    ) -> Option<UserSeries> {
        let mut user = self.0.lock();
        match user.names.get(name) {
            Some(known) if *known != kind => return None,
            None if user.names.len() >= USER_NAMES_MAX => return None,
            _ => {}
        }
        let series = (name.to_owned(), labels);
        if user.series.len() >= USER_SERIES_MAX && !user.series.contains(&series) {
            return None;
        }
        let labels = series.1.clone();
        user.series.insert(series);
        user.names.insert(name.to_owned(), kind);
        let shown = format!("plugin_user_{name}");
        Some(match kind {
            UserKind::Counter => UserSeries::Counter(r.user_counter(shown, labels)),
            UserKind::Gauge => UserSeries::Gauge(r.user_gauge(shown, labels)),
            UserKind::Histogram => UserSeries::Histogram(r.user_histogram(shown, labels)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::registrar;

    #[test]
    fn a_name_keeps_its_kind_and_the_number_of_names_is_bounded() {
        let (names, r) = (UserNames::default(), Registrar::new(registrar::recorder()));
        let series = |kind, name: &str| names.series(&r, kind, name, Vec::new());
        assert!(series(UserKind::Counter, "a").is_some());
        assert!(series(UserKind::Counter, "a").is_some());
        assert!(series(UserKind::Gauge, "a").is_none());
        for number in 1..USER_NAMES_MAX {
            assert!(series(UserKind::Gauge, &format!("n{number}")).is_some());
        }
        assert!(series(UserKind::Gauge, "one_more").is_none());
    }

    #[test]
    fn the_number_of_series_is_bounded_and_those_that_are_there_stay() {
        let (names, r) = (UserNames::default(), Registrar::new(registrar::recorder()));
        let series = |number: usize| {
            let labels = vec![("number".to_owned(), number.to_string())];
            names.series(&r, UserKind::Counter, "a", labels)
        };
        assert!((0..USER_SERIES_MAX).all(|number| series(number).is_some()));
        assert!(series(USER_SERIES_MAX).is_none());
        assert!(series(0).is_some());
    }

    #[test]
    fn plugins_beyond_the_most_share_their_series() {
        let names = Names::default();
        for number in 0..NAMES_MAX {
            let name = format!("n{number}");
            assert_eq!(names.label(&name), name);
        }
        assert_eq!(names.label("one-more"), OTHERS);
        assert_eq!(names.label("n0"), "n0");
    }
}
