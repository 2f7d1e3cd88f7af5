//! A policy has filled the store, and is corrected under NOSPACE.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;

use crate::docs::cookbook::recipe;
use crate::plugin::{load_script, put};

const SHORTER: [&str; 5] = ["configure", "keep-week", "--config-json", r#"{"history": "1m"}"#, "--accept-loss"];

/// Starts a member that keeps a week of history, and writes until its quota is reached.
async fn filled(flags: &[&str]) -> Cluster {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&["--quota-backend-bytes=4000000"], flags].concat()).await;
    load_script(&cluster, 0, recipe("keep-week"), &[]).json();
    ask(&cluster.members[0], &["activate", "keep-week"]).json();
    let mut random = Random::new(1);
    eventually!(put(&cluster, 0, "key", random.bytes(100_000)).await.is_err(), "the quota is never reached");
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_store_accepts_a_configuration_a_rollback_and_a_script() {
    let cluster = filled(&[]).await;
    let member = &cluster.members[0];
    let current = || ask(member, &["inspect", "keep-week"]).json()["plugin"]["current"]["revision"].clone();

    ask(member, &SHORTER).json();
    assert_eq!(current(), 2);
    ask(member, &["rollback", "keep-week"]).json();
    assert_eq!(current(), 1);
    load_script(&cluster, 0, &format!("{}// {}", recipe("keep-week"), "x".repeat(100_000)), &[]).json();
    ask(member, &["activate", "keep-week"]).json();
    assert_eq!(current(), 3);

    let large = ask(member, &["load", "builtin:compaction-load-aware"]);
    assert!(large.refusal().contains("a component of up to 262144 bytes"), "{large:?}");
    assert!(put(&cluster, 0, "key", "value").await.is_err(), "NOSPACE has ended");
}

#[tokio::test]
#[ignore = "slow"]
async fn below_its_feature_level_the_correction_asks_to_finalize() {
    let cluster = filled(&["--max-feature-level=12"]).await;
    let refused = ask(&cluster.members[0], &SHORTER);
    assert!(refused.code != 0 && format!("{refused:?}").contains("kuorum upgrade finalize"), "{refused:?}");
}
