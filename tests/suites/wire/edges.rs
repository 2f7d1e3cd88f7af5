//! Runs the hand-picked scripts under `edges/`. Each file shows one behaviour, and its name is the claim.

use std::collections::BTreeMap;
use std::time::Duration;

use kuorum_tests::lockstep::Pair;
use kuorum_tests::script::{Script, scripts_in};
use kuorum_tests::subject::Subject;

use crate::wire::own_directory;

/// The silence after which a script's watchers have no more events.
const QUIET: Duration = Duration::from_millis(150);

/// Runs every script of a directory. Scripts with the same flags share one pair of servers.
async fn replay(directory: &str) {
    let subject = Subject::kuorum();
    let mut shared: BTreeMap<Vec<String>, Vec<Script>> = BTreeMap::new();
    let mut failures = Vec::new();
    for script in scripts_in(&own_directory(directory)) {
        if script.subject_only {
            failures.extend(alone(&subject, &script).await);
        } else {
            shared.entry(script.flags.clone()).or_default().push(script);
        }
    }
    for (flags, scripts) in shared {
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut pair = Pair::started(&subject, &flags).await;
        pair.quiet = QUIET;
        for script in &scripts {
            if let Err(difference) = pair.run(script).await {
                failures.push(difference.to_string());
                // The state after a difference must not make the next script fail too.
                pair = Pair::started(&subject, &flags).await;
                pair.quiet = QUIET;
            }
        }
    }
    assert!(failures.is_empty(), "{} scripts of {directory} fail:\n{}", failures.len(), failures.join("\n"));
}

/// Runs a script that kills etcd. Kuorum must survive it and answer as the script says.
async fn alone(subject: &Subject, script: &Script) -> Option<String> {
    if subject.is_etcd {
        eprintln!("{}: not run, it kills etcd", script.name);
        return None;
    }
    let flags: Vec<&str> = script.flags.iter().map(String::as_str).collect();
    let mut pair = Pair::subject_only(subject, &flags).await;
    let difference = pair.run(script).await.err()?;
    Some(difference.to_string())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn key_value_edges_are_answered_as_by_etcd() {
    replay("edges/kv").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn txn_edges_are_answered_as_by_etcd() {
    replay("edges/txn").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn watch_edges_are_answered_as_by_etcd() {
    replay("edges/watch").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn lease_edges_are_answered_as_by_etcd() {
    replay("edges/lease").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn maintenance_edges_are_answered_as_by_etcd() {
    replay("edges/maintenance").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn cluster_edges_are_answered_as_by_etcd() {
    replay("edges/cluster").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn shrunk_cases_of_earlier_differences_stay_fixed() {
    replay("cases").await;
}
