//! The backups of the cluster. Each build must continue those of the other, and this build must restore them.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::run_with;
use serde_json::Value;
use tempfile::TempDir;

pub(crate) struct Backups(TempDir);

impl Backups {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory can be made"))
    }

    /// Returns the members' flag, in the form that every release knows.
    pub(crate) fn flag(&self) -> String {
        format!("--backup-dir={}", self.path())
    }

    /// Backs up a new write, and checks that the target has one history, whose restore reaches that write. Returns the
    /// ids of the full backups.
    pub(crate) async fn check(&self, cluster: &mut Cluster, stage: &str) -> Vec<String> {
        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        client.put_for_sure(kv::put("backed-up", stage.to_owned())).await;
        let revision = client.status().await.header.expect("a response has a header").revision;
        run(&["backup", "now", "--endpoints", &cluster.members[leader].endpoint()]);

        let verified = run(&["backup", "verify", self.path()]);
        assert_eq!(verified["revision"], revision, "{verified}");
        let listed = run(&["backup", "list", self.path()]);
        assert_eq!(listed["clusters"].as_array().map(Vec::len), Some(1), "{listed}");

        let fulls = listed["backups"].as_array().into_iter().flatten().filter(|backup| backup["kind"] == "full");
        let ids = Vec::from_iter(fulls.map(|full| full["id"].to_string()));
        eprintln!("backups {stage}: one history, with {} chains, restores revision {revision}", ids.len());
        ids
    }

    fn path(&self) -> &str {
        self.0.path().to_str().expect("the path is text")
    }
}

fn run(words: &[&str]) -> Value {
    run_with(&[], &[words, &["--output", "json"]].concat()).json()
}
