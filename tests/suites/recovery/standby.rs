//! A standby in a second site, and a leader where the clients are.

mod failover;
mod leader_priority;
mod second_failover;

use std::fs;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, metric_sum, run_with};
use kuorum_tests::relay::{Link, Relay};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::Value;

use crate::cluster::get;

const STANDBY: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(80);
const POLL: Duration = Duration::from_millis(300);

/// Three voters with these flags, and a standby that has caught up.
async fn two_sites(flags: &[&str], standby_flags: &[&str]) -> (Cluster, Relay) {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, flags).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    // The founders raise the feature level once all of them serve.
    let is_founded =
        |status: &Value| ["n1", "n2", "n3"].iter().all(|name| listed(status, name)["level"].as_u64() > Some(0));
    until(&cluster.members[0], is_founded).await;
    let relay = cluster.standby(&[&["--election-timeout=3000"], standby_flags].concat(), ROUND_TRIP);
    cluster.members[STANDBY].start_ready().await;
    until(&cluster.members[0], |status| listed(status, "standby")["standby_lag_ms"].is_u64()).await;
    (cluster, relay)
}

/// Null if the member gives none.
fn status(member: &Member) -> Value {
    serde_json::from_str(&run_with(&[], &["status", "--output=json", "--endpoints", &member.endpoint()]).out)
        .unwrap_or_default()
}

async fn until(member: &Member, is_so: impl Fn(&Value) -> bool) -> Value {
    let mut last;
    eventually!(
        every = POLL,
        {
            last = status(member);
            is_so(&last)
        },
        "{last}"
    );
    last
}

fn find<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    list.as_array().into_iter().flatten().find(|item| item[field] == value).unwrap_or(&Value::Null)
}

fn listed<'a>(status: &'a Value, name: &str) -> &'a Value {
    find(&status["members"], "name", name)
}

fn problem<'a>(status: &'a Value, code: &str) -> &'a Value {
    find(&status["problems"], "code", code)
}

/// Waits until the cluster refuses to promote the standby.
async fn is_recorded(cluster: &Cluster) {
    let request = pb::MemberPromoteRequest { id: cluster.id(STANDBY).await };
    let mut refusal;
    eventually!(
        every = POLL,
        {
            refusal = cluster.client(0).cluster.member_promote(request).await.unwrap_err();
            refusal.message().contains("is a standby")
        },
        "{refusal}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standby_stays_a_learner_and_heals_as_one() {
    let (mut cluster, _relay) = two_sites(&[], &[]).await;
    is_recorded(&cluster).await;
    let first_id = cluster.id(STANDBY).await;

    cluster.members[STANDBY].kill();
    let lags = until(&cluster.members[0], |status| problem(status, "standby-lag")["severity"] == "warning").await;
    assert!(listed(&lags, "standby")["standby_lag_ms"].as_u64() >= Some(10_000), "{lags}");
    eventually!(every = POLL, metric_sum(&cluster.members[0], "kuorum_standby_lag_seconds") >= 10.0, "no lag");

    fs::remove_dir_all(cluster.members[STANDBY].data_dir()).unwrap();
    let mut client = cluster.members[STANDBY].start_ready().await;
    let healed = until(&cluster.members[0], |status| {
        listed(status, "standby")["role"] == "standby" && problem(status, "standby-lag").is_null()
    })
    .await;
    assert!(problem(&healed, "even-voters").is_null() && cluster.id(STANDBY).await != first_id, "{healed}");
    assert_eq!(get(&mut client, "k", true).await.unwrap(), "v");

    // Without the flag it is a learner like any other, which --auto-join promotes.
    cluster.members[STANDBY].flags.retain(|flag| flag != "--standby");
    cluster.members[STANDBY].restart().await;
    until(&cluster.members[0], |status| problem(status, "even-voters")["severity"] == "warning").await;
    cluster.members[STANDBY].flags.push("--standby".to_owned());
    cluster.members[STANDBY].restart().await;
    until(&cluster.members[0], |status| problem(status, "standby-votes")["member"] == "standby").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standby_that_is_down_keeps_no_voter_from_starting_or_being_replaced() {
    let (mut cluster, _relay) = two_sites(&[], &[]).await;
    is_recorded(&cluster).await;
    cluster.kill();
    cluster.members[..2].iter_mut().for_each(Member::start);
    cluster.members[0].ready().await.put_for_sure(kv::put("k", "later")).await;
    cluster.members[0].wait_for_log("whether the cluster has failed over");

    let with = format!("new={}", Member::new(&Subject::kuorum(), &[]).peer_url());
    let endpoint = cluster.members[0].endpoint();
    let replace =
        || run_with(&[], &["member", "replace", "n3", "--with", &with, "--timeout=5s", "--endpoints", &endpoint]);
    let mut printed;
    eventually!(
        {
            printed = replace();
            printed.out.contains("--initial-cluster-state")
        },
        "{printed:?}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_load_does_not_wait_for_the_standby() {
    let (mut cluster, _relay) = two_sites(&[], &[]).await;
    is_recorded(&cluster).await;
    cluster.members[STANDBY].kill();
    let loaded = ask(&cluster.members[0], &["load", "builtin:admission-guard"]);
    assert_eq!(loaded.code, 0, "{loaded:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standby_over_its_quota_stops_no_writes() {
    let (cluster, _relay) = two_sites(&[], &["--quota-backend-bytes=100000"]).await;
    let client = cluster.client(0);
    let mut random = kuorum_tests::random::Random::new(1);
    eventually!(
        every = POLL,
        {
            client.put_for_sure(kv::put("large", random.bytes(100_000))).await;
            listed(&status(&cluster.members[0]), "standby")["db_bytes"].as_u64() > Some(1_000_000)
        },
        "the standby's store does not grow"
    );
    // A member looks at its quota once a second.
    for _ in 0..10 {
        client.put_for_sure(kv::put("k", "more")).await;
        tokio::time::sleep(POLL).await;
    }
    let status = until(&cluster.members[0], |status| problem(status, "quota")["member"] == "standby").await;
    assert_eq!(status["alarms"], serde_json::json!([]));
}

#[tokio::test]
#[ignore = "slow"]
async fn below_its_feature_level_the_status_says_what_a_standby_lacks() {
    let (mut cluster, _relay) = two_sites(&["--max-feature-level=5"], &[]).await;
    until(&cluster.members[0], |status| problem(status, "standby-level")["member"] == "standby").await;
    for member in &mut cluster.members[..STANDBY] {
        member.flags.retain(|flag| flag != "--max-feature-level=5");
        member.restart().await;
    }
    let endpoint = cluster.members[0].endpoint();
    eventually!(
        every = POLL,
        run_with(&[], &["upgrade", "finalize", "--endpoints", &endpoint]).code == 0,
        "not finalized"
    );
    until(&cluster.members[0], |status| status.to_string().contains("is now a standby")).await;
    is_recorded(&cluster).await;
    assert!(problem(&status(&cluster.members[0]), "standby-level").is_null());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_transfer_to_the_standby_delays_no_rebuild() {
    let flags = [&crate::cluster::snapshot_transfer::SHORT_LOG[..2], &["--auto-join"]].concat();
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &flags).await;
    let mut random = kuorum_tests::random::Random::new(1);
    // The slow link takes over five minutes for these.
    for number in 0..220 {
        cluster.client(0).put_for_sure(kv::put(format!("k{number}"), random.bytes(100_000))).await;
    }
    let relay = cluster.standby(&[], Duration::ZERO);
    relay.set(Link::Slow);
    cluster.members[STANDBY].start();
    let leader = cluster.leader().await;
    let name = cluster.members[leader].name.clone();
    let sends = |status: &Value| listed(status, &name)["copies"][0].is_object();
    until(&cluster.members[leader], sends).await;

    let voter = &mut cluster.members[(leader + 1) % STANDBY];
    voter.kill();
    fs::remove_dir_all(voter.data_dir()).unwrap();
    assert_eq!(
        voter
            .start_ready()
            .await
            .kv
            .range(pb::RangeRequest { serializable: true, ..kv::get("k0") })
            .await
            .unwrap()
            .into_inner()
            .count,
        1
    );
    assert!(!cluster.members[STANDBY].log().contains("ready to serve"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standby_that_starts_before_the_last_founder_does_not_keep_the_level_at_0() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--strict-reconfig-check=false"]);
    let _relay = cluster.standby(&[], Duration::ZERO);
    for number in [0, 1, STANDBY] {
        cluster.members[number].start();
    }
    cluster.members[0].ready().await.put_for_sure(kv::put("k", "v")).await;
    // The standby asks to join in this time.
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.members[2].start();
    cluster.members[STANDBY].ready().await;
    is_recorded(&cluster).await;
}

#[tokio::test]
async fn a_standby_founds_no_cluster() {
    let mut alone = Member::new(&Subject::kuorum(), &["--standby", "--auto-join"]);
    alone.start();
    eventually!(alone.exit_status().is_some_and(|status| !status.success()), "{}", alone.log_tail());
    assert!(alone.log().contains("or it has --standby"), "{}", alone.log_tail());

    let mut cluster = Cluster::new(&Subject::kuorum(), 2, &["--auto-join"]);
    cluster.members[1].flags.push("--standby".to_owned());
    cluster.members.iter_mut().for_each(Member::start);
    cluster.members[0].wait_for_log("leave a standby out of the initial members' --initial-cluster");
}
