//! What a plugin has decided and logged, on all members.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::plugin_command::{ask, backup};
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::docs::cookbook::recipe;
use crate::plugin::{load_script, put};

fn history(cluster: &Cluster, asked: usize, name: &str) -> Vec<Value> {
    ask(&cluster.members[asked], &["inspect", name]).json()["history"].as_array().unwrap().clone()
}

#[tokio::test]
#[ignore = "slow"]
async fn any_member_shows_the_past_of_all_and_says_what_is_missing() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let logging = recipe("protect").replace("  if (", "  console.log('asked');\n  if (").replace("!== 0n", "=== 0n");
    let greedy = recipe("keep-week").replace("input.revisionAgo(config.history)", "input.ctx.revision");
    for (name, script) in [("protect", logging), ("keep-week", greedy)] {
        load_script(&cluster, 0, &script, &[]).json();
        ask(&cluster.members[0], &["activate", name]).json();
    }
    let leader = cluster.leader().await;
    let [one, other] = [1, 2].map(|offset| (leader + offset) % 3);
    eventually!(!history(&cluster, one, "keep-week").is_empty(), "a follower shows no plan");
    let plan = history(&cluster, one, "keep-week").remove(0);
    assert!(plan["inputs"].as_str().unwrap().starts_with("revision 1, compacted to 0"), "{plan}");
    assert!(plan["next_call_ms"].as_i64().unwrap() - plan["unix_ms"].as_i64().unwrap() > 3_500_000, "{plan}");

    for _ in 0..3 {
        put(&cluster, other, "/prod/a", "v").await.unwrap_err();
    }
    let mut tail = Command::new(Subject::kuorum().binary);
    tail.args(["plugin", "tail", "protect", "--since=1h", "--endpoints", &cluster.members[one].endpoint()]);
    let mut tail = KillOnDrop(tail.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(tail.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let past = Vec::from_iter(lines.by_ref().take(2)).join("\n");
    assert!(
        past.contains("enforce info asked [") && past.contains("put /prod/a deny") && past.contains(" times since "),
        "{past}"
    );
    put(&cluster, one, "/prod/b", "v").await.unwrap_err();
    assert!(lines.any(|line| line.contains("put /prod/b deny")));

    cluster.members[other].kill();
    let gaps = ask(&cluster.members[one], &["inspect", "protect"]).json()["history_gaps"].to_string();
    assert!(gaps.contains("does not answer, so its lines are missing"), "{gaps}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_compaction_plugin_sees_the_verified_backup() {
    let target = tempfile::tempdir().unwrap();
    let cluster =
        Cluster::started(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", target.path().display())]).await;
    let revision = put(&cluster, 0, "k", "v").await.unwrap();
    backup(&["now", "--full", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();
    put(&cluster, 0, "k", "v").await.unwrap();
    let script = recipe("after-backup")
        .replace("input.revisionAgo('1h')", "input.ctx.revision")
        .replace("kuorum.ms('10m')", "1000");
    load_script(&cluster, 0, &script, &[]).json();
    ask(&cluster.members[0], &["activate", "after-backup"]).json();
    let is_seen = |line: &Value| {
        let text = line["text"].as_str().unwrap();
        text.starts_with(&format!("compact to {revision}"))
            && line["inputs"].as_str().unwrap().ends_with(&format!("verified backup at {revision}"))
    };
    eventually!(history(&cluster, 0, "after-backup").iter().any(is_seen), "{:?}", history(&cluster, 0, "after-backup"));
}
