//! A policy that replaces another: the week that its preview shows, and the history that is held.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, backup, kuorum, on_terminal, quota, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use super::status;
use crate::docs::cookbook::recipe;
use crate::plugin::compaction::{Clocks, OLD_WITHIN, is_compacted_to, stays_compacted_to, write};
use crate::plugin::simulate::ShortenedClock;
use crate::plugin::{load_script, put, script};

const COMPACTS_TO: &str = "planCompaction({ last }, { to }) {
    return { compactTo: to, nextCallInMs: 1000, reason: `to ${to}, last ${last?.to}` };
}";

async fn enforcing(kind: &str, code: &str, config: &Value, flags: &[&str]) -> Cluster {
    let cluster = Cluster::started(&Subject::kuorum(), 1, flags).await;
    write_and_enforce(&cluster, kind, code, config).await;
    cluster
}

/// Starts a member whose history is old enough for the compaction plugin that it enforces.
async fn compacting(code: &str, config: &Value, flags: &[&str]) -> Cluster {
    let (cluster, clocks) = Clocks::with_cluster(1, flags).await;
    write_and_enforce(&cluster, "compaction", code, config).await;
    clocks.age_history().await;
    cluster
}

async fn write_and_enforce(cluster: &Cluster, kind: &str, code: &str, config: &Value) {
    write(cluster, 0, 99).await;
    load_script(cluster, 0, &script(kind, code), &["--config-json", &config.to_string()]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
}

fn configure(member: &Member, config: &Value, words: &[&str]) -> Value {
    ask(member, &[&["configure", "own", "--config-json", &config.to_string()], words].concat()).json()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_typo_costs_no_history_until_the_printed_command_is_run_or_the_quota_is_near() {
    let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=95"];
    let mut cluster = compacting(COMPACTS_TO, &json!({ "to": 10 }), &flags).await;
    // The replaced flags keep more than the plugin.
    is_compacted_to(&cluster, 0, 5, OLD_WITHIN).await;
    stays_compacted_to(&cluster, 0, 5).await;
    configure(&cluster.members[0], &json!({ "to": 10 }), &["--accept-loss"]);
    is_compacted_to(&cluster, 0, 10, OLD_WITHIN).await;

    let history = |cluster: &Cluster| ask(&cluster.members[0], &["inspect", "own"]).out;
    eventually!(history(&cluster).contains("to 10, last 10"), "it never sees its compaction");
    let typo = configure(&cluster.members[0], &json!({ "to": 90 }), &[]);
    assert!(typo["warnings"][0].as_str().unwrap().contains("is held for an hour"), "{typo}");
    eventually!(history(&cluster).contains("to 90, last undefined"), "it sees the compaction of another revision");
    ask(&cluster.members[0], &["rollback", "own"]).json();

    // After two more changes, the first revision is no longer loaded.
    configure(&cluster.members[0], &json!({ "to": 80 }), &[]);
    let second = configure(&cluster.members[0], &json!({ "to": 70 }), &[]);
    assert!(second["warnings"][0].as_str().unwrap().ends_with(r#"was {"to":10}"#), "{second}");
    let unrelated = cluster.members[0].home().join("policies.toml");
    std::fs::write(&unrelated, "quota = '3GiB'").unwrap();
    ask(&cluster.members[0], &["apply", "-f", unrelated.to_str().unwrap(), "--accept-loss"]).json();
    configure(&cluster.members[0], &json!({ "to": 70 }), &["--accept-loss", "--dry-run"]);
    cluster.members[0].restart().await;
    eventually!(history(&cluster).contains("would keep is held for an hour"), "the plan is not held back");
    stays_compacted_to(&cluster, 0, 10).await;

    let told = status(&cluster.members[0]);
    let command = told.split_once("to end the hold now, run `kuorum ").unwrap().1.split('`').next().unwrap();
    kuorum(&Vec::from_iter(command.split(' ')));
    is_compacted_to(&cluster, 0, 70, OLD_WITHIN).await;
    assert!(!status(&cluster.members[0]).contains("history-held"));

    configure(&cluster.members[0], &json!({ "to": 75 }), &[]);
    put(&cluster, 0, "k", Random::new(1).bytes(1_200_000)).await.unwrap();
    eventually!(cluster.client(0).status().await.db_size > 1_200_000, "the size is not measured");
    quota(&cluster.members[0], &["set", &cluster.client(0).status().await.db_size.to_string()]).json();
    is_compacted_to(&cluster, 0, 75, OLD_WITHIN).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_longer_retention_draws_no_warning_and_a_shorter_one_draws_one() {
    let directory = tempfile::tempdir().unwrap();
    let target = format!("--backup-dir={}", directory.path().display());
    let flags = ["--auto-compaction-retention=1h", "--backup-interval=1h", "--backup-keep=12h", &target];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    let member = &cluster.members[0];
    backup(&["now", "--endpoints", &member.endpoint(), "--output=json"]).json();
    let warnings = |printed: Printed| {
        assert_eq!(printed.code, 0, "{printed:?}");
        printed.err.matches("warning: ").count()
    };
    let configure = |name: &str, config: &str| warnings(ask(member, &["configure", name, "--config-json", config]));

    assert_eq!(warnings(load_script(&cluster, 0, recipe("keep-week"), &[])), 0);
    assert_eq!(warnings(ask(member, &["activate", "keep-week"])), 0);
    // The leader compares the policies before it reports the first plan.
    eventually!(ask(member, &["inspect", "keep-week"]).out.contains("compact nothing"), "it is never called");
    assert!(!status(member).contains("history-held"));
    assert_eq!(configure("keep-week", r#"{"history": "6d"}"#), 1);
    eventually!(status(member).contains("history-held"), "nobody is told");
    // This is longer than the last retention, but shorter than the one that is still held.
    assert_eq!(configure("keep-week", r#"{"history": "150h"}"#), 1);

    assert_eq!(warnings(ask(member, &["load", "builtin:backup-retention"])), 0);
    assert_eq!(warnings(ask(member, &["activate", "backup-retention"])), 0);
    assert_eq!(configure("backup-retention", r#"{"daily": 14, "incremental_interval_minutes": 25}"#), 0);
    assert_eq!(configure("backup-retention", r#"{"daily": 13, "incremental_interval_minutes": 25}"#), 1);
    assert_eq!(configure("backup-retention", r#"{"daily": 13, "incremental_interval_minutes": 30}"#), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_typo_that_reaches_the_state_is_held_and_rolled_back() {
    let code = "planCompaction({ state }, { to }) {
        return { compactTo: state?.to, state: { to }, nextCallInMs: 1000, reason: `noted ${state?.to}` };
    }";
    let cluster = compacting(code, &json!({ "to": 10 }), &[]).await;
    is_compacted_to(&cluster, 0, 10, OLD_WITHIN).await;
    configure(&cluster.members[0], &json!({ "to": 90 }), &[]);
    eventually!(ask(&cluster.members[0], &["inspect", "own"]).out.contains("noted 90"), "it never sees the typo");
    stays_compacted_to(&cluster, 0, 10).await;
    let back = ask(&cluster.members[0], &["rollback", "own"]).json();
    assert_eq!(back["plugin"]["states"][0]["state"], json!({ "to": 10 }));
    stays_compacted_to(&cluster, 0, 10).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hold_ends_after_an_hour() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let clock = ShortenedClock::of(&mut cluster.members[0]);
    cluster.start().await;
    write(&cluster, 0, 99).await;
    load_script(&cluster, 0, &script("compaction", COMPACTS_TO), &[r#"--config-json={"to": 10}"#]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
    configure(&cluster.members[0], &json!({ "to": 90 }), &[]);

    clock.jump_to(3_000);
    is_compacted_to(&cluster, 0, 10, OLD_WITHIN).await;
    stays_compacted_to(&cluster, 0, 10).await;
    clock.jump_to(5_400);
    is_compacted_to(&cluster, 0, 90, OLD_WITHIN).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_cannot_hold_says_so_and_a_client_that_defeats_the_plugin_is_named() {
    let cluster = enforcing("compaction", COMPACTS_TO, &json!({ "to": 10 }), &["--max-feature-level=9"]).await;
    let warnings = configure(&cluster.members[0], &json!({ "to": 20 }), &[])["warnings"].to_string();
    assert!(warnings.contains("may compact at once") && warnings.contains("needs feature level 10"), "{warnings}");

    cluster.client(0).kv.compact(pb::CompactionRequest { revision: 21, physical: false }).await.unwrap();
    eventually!(status(&cluster.members[0]).contains("--etcd-compaction-interval=0"), "nobody is told");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_preview_names_the_next_compaction_of_both_policies() {
    let code =
        "planCompaction({ ctx }, { to }) { return { compactTo: ctx.nowMs % 1800000n === 0n ? to : undefined }; }";
    let cluster = enforcing("compaction", code, &json!({ "to": 10 }), &[]).await;
    let preview = configure(&cluster.members[0], &json!({ "to": 90 }), &["--dry-run"]);
    let plan = &preview["first_plans"][0];
    assert_eq!([&plan["before"]["compact_to"], &plan["after"]["compact_to"]], [10, 90], "{plan}");
    assert_eq!(plan["after"]["compact_at_ms"].as_u64().unwrap() % 1_800_000, 0);
    assert!(!preview.to_string().contains("may weaken"), "{preview}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_preview_warns_of_a_retention_that_outgrows_the_quota() {
    let code =
        "planCompaction(input, { keep }) { return { compactTo: input.revisionAgo(keep), nextCallInMs: 10000 }; }";
    let cluster = enforcing("compaction", code, &json!({ "keep": "1m" }), &[]).await;
    let member = &cluster.members[0];
    let mut random = Random::new(1);
    for _ in 0..10 {
        let (key, value) = ("k".into(), random.bytes(100_000).into());
        cluster.client(0).kv.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }

    let week = configure(member, &json!({ "keep": "7d" }), &["--dry-run"]);
    let overflow = &week["first_plans"][0]["after"]["overflow"];
    assert!(overflow["bytes_per_s"].as_u64().unwrap() > 0, "{week}");
    assert!(week["warnings"].to_string().contains("would reach the quota of"), "{week}");
    let minutes = configure(member, &json!({ "keep": "2m" }), &["--dry-run"]);
    assert!(!minutes.to_string().contains("would reach"), "{minutes}");
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn a_plugin_that_stops_all_writes_is_enforced_only_after_a_warning_and_a_question() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    put(&cluster, 0, "k", "v").await.unwrap();
    let guard = "/* kuorum\nname = 'own'\nkind = 'admission'\nadmission.match = [{ ops = ['put'], prefix = '' }]\n*/\n\
        export function check() { return { deny: 'closed' }; }";
    let alarm = script("quota", "evaluate() { return { alarm: 'nospace', limits: [] }; }");

    for (text, warning) in [(guard, "own allowed no put"), (alarm.as_str(), "own raises the alarm NOSPACE")] {
        assert!(!load_script(&cluster, 0, text, &[]).err.contains(warning), "a load stops nothing");
        let line = format!("\"$KUORUM\" plugin activate own --endpoints {}", member.endpoint());
        let declined = on_terminal(member, &line, "n\n");
        assert!(declined.code == 1 && declined.out.contains(warning) && declined.out.contains("[y/N]"), "{declined:?}");
        put(&cluster, 0, "k", "v").await.unwrap();

        let activated = ask(member, &["activate", "own"]);
        assert!(activated.code == 0 && activated.err.contains(warning), "{activated:?}");
        let refused = run_with(&[], &["keys", "put", "k", "v", "--endpoints", &member.endpoint()]);
        assert!(refused.refusal().starts_with("kuorum keys put: refused: "), "{refused:?}");
        ask(member, &["off", "own"]).json();
        ask(member, &["remove", "own"]).json();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_preview_names_each_limit_that_is_exceeded() {
    let code = "evaluate(_, { limits }) { return { alarm: 'none', limits }; }";
    let cluster = enforcing("quota", code, &json!({ "limits": [{ "prefix": "k", "maxKeys": 50 }] }), &[]).await;
    let limits =
        json!([{ "prefix": "k", "maxKeys": 5 }, { "prefix": "k1", "maxBytes": 1 }, { "prefix": "x", "maxKeys": 1 }]);
    let preview = configure(&cluster.members[0], &json!({ "limits": limits }), &["--dry-run"]);
    assert_eq!(preview["first_plans"][0]["before"]["text"], "own would raise no alarm, and limit \"k\" to 50 keys");
    let [keys, bytes]: [String; 2] = serde_json::from_value(preview["warnings"].clone()).unwrap();
    assert!(
        keys.contains("\"k\" has 7 keys already, and a limit of 5") && bytes.contains("\"k1\" has 2 "),
        "{preview}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn the_preview_names_the_backups_that_later_ones_push_out() {
    let directory = tempfile::tempdir().unwrap();
    let cluster =
        Cluster::started(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", directory.path().display())]).await;
    backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();
    let code = "planBackup() { return kuorum.backups({ full: 'hourly', keep: '2 last' }); }";
    let preview = load_script(&cluster, 0, &script("backup-schedule", code), &["--dry-run"]).json();
    let plan = &preview["first_plans"][0];
    assert!(plan["delete"] == json!([]) && plan["after"]["delete"][0].is_string(), "{plan}");
    assert!(preview["warnings"].to_string().contains("own replaces --backup-interval"), "{preview}");
    assert!(!preview["warnings"].to_string().contains("deletes only full backups"), "{preview}");

    let code = "planBackup({ existing }) {
        return { action: 'full', delete: existing.filter((it) => !it.base).slice(0, -2).map((it) => it.id) };
    }";
    let preview = load_script(&cluster, 0, &script("backup-schedule", code), &["--dry-run"]).json();
    assert!(preview["warnings"].to_string().contains("deletes only full backups"), "{preview}");
}
