//! The dashboard for Grafana and the rules for Prometheus ask for metrics that members really have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::{ask, metrics};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::{Subject, workspace};
use serde_json::{Value, json};

use crate::plugin::{POLL, component, load, put};

/// A compaction plugin.
const KEEPER: &str = "compaction-load-aware";
/// Its configuration, with which it plans each second.
const KEPT: &str = r#"{"keep":{"minutes":0,"revisions":100},"check_seconds":1}"#;
const PLANNED_WITHIN: Duration = Duration::from_secs(60);
/// Labels that Prometheus gives to the series of a target.
const OF_PROMETHEUS: [&str; 4] = ["job", "instance", "cluster", "pod"];

/// The metrics of a scrape, each with its labels and their values.
fn on_page(page: &str) -> BTreeMap<&str, BTreeSet<(&str, &str)>> {
    let mut metrics: BTreeMap<&str, BTreeSet<(&str, &str)>> = BTreeMap::new();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let Some((series, _)) = line.rsplit_once(' ') else { continue };
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let pairs = labels.trim_end_matches('}').split("\",").filter_map(|pair| pair.split_once("=\""));
        metrics.entry(name).or_default().extend(pairs.map(|(label, value)| (label, value.trim_end_matches('"'))));
    }
    metrics
}

/// The names in a query: metrics, and labels with the value that they must have, if there is one.
#[derive(Default, Debug, PartialEq)]
struct Names<'a> {
    metrics: BTreeSet<&'a str>,
    labels: BTreeSet<(&'a str, Option<&'a str>)>,
}

fn names_of(query: &str) -> Names<'_> {
    let mut names = Names::default();
    let mut rest = query;
    while let Some(start) = rest.find(|letter: char| letter.is_alphabetic() || "{[".contains(letter)) {
        let opened = rest.as_bytes()[start];
        let from = &rest[start..];
        if opened == b'[' {
            rest = from.split_once(']').expect("a span has an end").1;
        } else if opened == b'{' {
            let (matchers, behind) = from[1..].split_once('}').expect("matchers have an end");
            for matcher in matchers.split(',') {
                let (label, value) = matcher.split_once(['=', '!']).expect("a matcher compares");
                let exact = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
                names.labels.insert((label, exact.filter(|value| !value.starts_with('$'))));
            }
            rest = behind;
        } else {
            let end =
                from.find(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter)).unwrap_or(from.len());
            let (word, behind) = from.split_at(end);
            if ["by", "without", "ignoring", "on"].contains(&word) {
                let (list, behind) = behind.trim_start()[1..].split_once(')').expect("a list has an end");
                names.labels.extend(list.split(", ").map(|label| (label, None)));
                rest = behind;
                continue;
            }
            let is_function = ["(", "by ", "without "].iter().any(|next| behind.trim_start().starts_with(next));
            if !is_function && word != "and" && word != "or" {
                names.metrics.insert(word);
            }
            rest = behind;
        }
    }
    names
}

/// The first metric or label that a query names and that the scrape lacks.
fn missing(target: &Value, known: &BTreeMap<&str, BTreeSet<(&str, &str)>>) -> Option<String> {
    let query = target["expr"].as_str().unwrap();
    let mut names = names_of(query);
    assert!(!names.metrics.is_empty(), "{query}");
    let legend = target["legendFormat"].as_str().unwrap();
    names.labels.extend(legend.split("{{").skip(1).map(|label| (label.split_once("}}").unwrap().0, None)));
    if let Some(metric) = names.metrics.iter().find(|metric| !known.contains_key(*metric)) {
        return Some(format!("{metric} is not on the page: {query}"));
    }
    let mut labels = names.labels.iter().filter(|(label, _)| !OF_PROMETHEUS.contains(label));
    let (label, value) = labels.find(|(label, value)| {
        let mut pairs = names.metrics.iter().flat_map(|metric| &known[metric]);
        !pairs.any(|pair| pair.0 == *label && value.is_none_or(|value| pair.1 == value))
    })?;
    Some(format!("no metric has the label {label} {value:?}: {query}"))
}

#[tokio::test]
#[ignore = "slow"]
async fn every_metric_and_label_that_is_asked_for_is_there() {
    let read = |name| std::fs::read_to_string(workspace().join("node/docs/grafana").join(name)).unwrap();
    let dashboard: Value = serde_json::from_str(&read("kuorum.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let rules = read("alerts.yaml");
    let (_, alerts) = rules.split_once("- alert: ").unwrap();
    let conditions = alerts.lines().filter_map(|line| line.trim().strip_prefix("expr: "));
    let conditions: Vec<Value> = conditions.map(|expr| json!({ "expr": expr, "legendFormat": "" })).collect();
    assert!(conditions.len() > 7, "there are {} rules", conditions.len());
    let mut targets: Vec<&Value> = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten().collect();
    assert!(targets.len() > 30, "the dashboard has {} queries", targets.len());
    for query in targets.iter().map(|target| target["expr"].as_str().unwrap()) {
        let of_one_cluster = query.matches(r#"{job="$job",cluster="$cluster","#).count();
        assert!(of_one_cluster >= names_of(query).metrics.len(), "it mixes clusters: {query}");
    }
    targets.extend(&conditions);
    let home = tempfile::tempdir().unwrap();
    let backups = format!("--backup-dir={}", home.path().display());
    let cluster = Cluster::started(&Subject::kuorum(), 3, &["--metrics=extensive", &backups]).await;
    let guard = component(&cluster, "one", 0);
    load(&cluster, 0, &guard, &[]).json();
    load(&cluster, 0, &golden_path(KEEPER), &["--config-json", KEPT]).json();
    load(&cluster, 0, &golden_path("probe"), &["--config-json", r#"{"trigger": "/bad/", "act": "trap"}"#]).json();
    for plugin in ["guard", "probe", KEEPER] {
        ask(&cluster.members[0], &["activate", plugin]).json();
    }
    put(&cluster, 0, "/guarded/a", "v").await.unwrap();
    cluster.client(0).kv.range(kv::get("/guarded/a")).await.unwrap();
    // Some come only with the first plan, which the leader alone makes.
    let deadline = HangDeadline::after(PLANNED_WITHIN);
    loop {
        // A plugin counts as failing only for two minutes.
        put(&cluster, 0, "/bad/a", "v").await.unwrap_err();
        let pages: String = cluster.members.iter().map(metrics).collect();
        let mut known = on_page(&pages);
        // The recording rules tell Kuorum from etcd by these.
        assert!(known.contains_key("kuorum_problem") && !known.contains_key("go_info"));
        // Prometheus makes these.
        known.extend(["up", "kuorum:serving", "kuorum:target"].map(|name| (name, BTreeSet::new())));
        // It has a series only for a missing member, and the drill `missing` sees that.
        known.insert("kuorum_member_missing", BTreeSet::from([("member", "n3")]));
        let Some(missing) = targets.iter().find_map(|target| missing(target, &known)) else { return };
        assert!(!deadline.has_passed(), "{missing}");
        tokio::time::sleep(POLL).await;
    }
}

#[test]
fn names_in_queries_are_seen() {
    let names =
        names_of(r#"quantile(0.99, sum by (le, a) (rate(b_bucket{job="$job",c=~"$c",d="e",f!="g"}[$__x]))) / h"#);
    assert_eq!(names.metrics, BTreeSet::from(["b_bucket", "h"]));
    let labels = [("a", None), ("c", None), ("d", Some("e")), ("f", None), ("job", None), ("le", None)];
    assert_eq!(names.labels, BTreeSet::from(labels));
    let page = on_page("# HELP a b\na{b=\"c\",d=\"e f\"} 1\ng 2\n");
    assert_eq!(page["a"], BTreeSet::from([("b", "c"), ("d", "e f")]));
    assert!(page["g"].is_empty());
}
