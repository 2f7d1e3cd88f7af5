//! Generates `docs/reference/metrics.md` from a scrape in which every metric is registered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::metrics::{Metrics, ServerIdentity, TransferDirection};

const HEAD: &str = "# Metrics reference

<!-- Generated from node/crates/base/src/metrics. To update: UPDATE_GOLDENFILES=1 cargo test -p kuorum-base reference \
-->

A member serves these Prometheus metrics at `/metrics` on its client URLs and on `--listen-metrics-urls`. Names that \
begin with
`kuorum_` or `plugin_` are Kuorum's own. All others have etcd's names, types and buckets, so etcd's dashboards and \
alerts can read them.

Most series exist from the start. Those of a peer, a plugin, backups, alarms, health checks, request latencies and \
rare failures
appear on first use. A histogram has the usual `_bucket`, `_sum` and `_count` series.

Plugins can also define counters, gauges and histograms of their own, which are exported as `plugin_user_NAME`.
";

/// The sections of the page. A metric belongs to the first one that has a prefix of its name.
const SECTIONS: [(&str, &[&str]); 11] = [
    ("Health", &["kuorum_problem", "kuorum_certificate_", "kuorum_standby_", "kuorum_leader_", "kuorum_member_"]),
    ("Server and Raft", &["etcd_server_", "etcd_cluster_", "etcd_debugging_server_", "etcd_debugging_auth_"]),
    ("Store, watches and leases", &["etcd_mvcc_", "etcd_debugging_mvcc_", "etcd_debugging_lease_", "kuorum_etcd_"]),
    ("Disk and WAL", &["etcd_disk_", "kuorum_disk_"]),
    (
        "Clients and gRPC",
        &["grpc_", "etcd_network_client_", "kuorum_client_", "kuorum_limit_", "kuorum_request_", "kuorum_watch_"],
    ),
    ("Peers", &["etcd_network_"]),
    ("Build and feature level", &["kuorum_build_", "kuorum_feature_"]),
    ("Backups", &["kuorum_backup_"]),
    ("Audit log", &["kuorum_audit_"]),
    ("Plugins", &["plugin_"]),
    ("Process", &["process_", "os_"]),
];

/// Renders the metrics after using each one that is registered on first use.
fn full_scrape() -> String {
    let metrics = Metrics::new(true);
    metrics.set_identity(&ServerIdentity { server_version: "a", cluster_version: "a", server_id: "a", quota_bytes: 0 });
    let _handles = (
        (
            metrics.client_requests("a", "a"),
            metrics.client_buffer(),
            metrics.client_limits(),
            metrics.limit_refusals("a"),
            metrics.watch_lag(),
            metrics.audit_lines_lost(),
            metrics.backups(),
        ),
        (
            metrics.peer("a", "b"),
            metrics.transfers(TransferDirection::Outgoing, "b"),
            metrics.transfers(TransferDirection::Incoming, "b"),
        ),
        (metrics.policies(), metrics.plugin("a"), metrics.plans("a"), metrics.repairs()),
    );
    metrics.count_learner_refused("a");
    metrics.set_standby_lag(0.0);
    metrics.count_priority_transfer();
    metrics.set_problem("a", 0);
    metrics.set_missing_members(["a".to_owned()].into());
    metrics.set_failing_plugins(
        [crate::metrics::FailingPlugin { plugin: "a".into(), kind: "a".into(), error: "a".into() }].into(),
    );
    metrics.set_disk(0.0, 0.0);
    metrics.set_certificate_expiry("a", 0.0);
    metrics.set_build("a", "a");
    metrics.set_feature_levels(0, 0);
    metrics.set_etcd_size_estimate(0.0);
    metrics.count_quota_decision("a", "a", "a");
    metrics.count_health_check("a", "a", true);
    metrics.set_feature_gate("a", "a", true);
    metrics.set_alarms([("a".to_owned(), "a")].into());
    for histogram in [&metrics.latencies.ranges, &metrics.latencies.requests, &metrics.latencies.applies] {
        histogram.record("a", true, std::time::Duration::ZERO);
    }
    metrics.render()
}

fn page(scrape: &str) -> String {
    let comments = |start| -> BTreeMap<&str, &str> {
        scrape.lines().filter_map(|line| line.strip_prefix::<&str>(start)?.split_once(' ')).collect()
    };
    let (mut types, helps) = (comments("# TYPE "), comments("# HELP "));
    let mut page = HEAD.to_owned();
    for (title, prefixes) in SECTIONS {
        page += &format!("\n## {title}\n\n| Name | Type | Labels | Help |\n|---|---|---|---|\n");
        for (name, kind) in types.extract_if(.., |name, _| prefixes.iter().any(|prefix| name.starts_with(prefix))) {
            let start = format!("{name}{}{{", if kind == "histogram" { "_count" } else { "" });
            let pairs = scrape.lines().filter_map(|line| line.strip_prefix(&start)).flat_map(|rest| rest.split(','));
            let labels: BTreeSet<_> = pairs.filter_map(|pair| Some(format!("`{}`", pair.split_once('=')?.0))).collect();
            let help = helps.get(name).unwrap_or_else(|| panic!("{name} has no help"));
            page += &format!("| `{name}` | {kind} | {} | {help} |\n", Vec::from_iter(labels).join(", "));
        }
    }
    assert!(types.is_empty(), "no section has {types:?}");
    page
}

#[test]
fn the_metrics_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    let page = page(&full_scrape());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        fs::write(path, &page).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == page, "{path} is stale: run this test with UPDATE_GOLDENFILES=1");
}

/// The source of a module and of its children, without tests.
fn source(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let children = fs::read_dir(file.with_extension("")).into_iter().flatten().map(|entry| entry.unwrap().path());
    let children = children.filter(|path| path.extension().is_some_and(|ending| ending == "rs"));
    children.fold(text.split("#[cfg(test)]\nmod tests").next().unwrap().to_owned(), |all, path| all + &source(&path))
}

/// Catches a metric that `full_scrape` forgets. Only this module can register metrics, and it spells their names in
/// full.
#[test]
fn every_snake_case_literal_of_the_source_is_in_the_scrape() {
    let scrape = full_scrape();
    let is_name_character = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let exported: BTreeSet<&str> = scrape.split(|c| !is_name_character(c)).collect();
    let source = source(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/metrics.rs"));
    let names: Vec<&str> =
        source.split('"').filter(|text| text.contains('_') && text.chars().all(is_name_character)).collect();
    assert!(names.len() > 100, "only {} names were found", names.len());
    for name in names.into_iter().filter(|name| *name != "plugin_user_") {
        assert!(exported.contains(name), "{name} would be missing from the page: use it in full_scrape");
    }
}
