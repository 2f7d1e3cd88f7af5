//! The first site was alive after all, and the operator tries again, goes back, or leaves flags behind.

use std::fs;
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::relay::{Link, Relay};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, hang, kv};

use super::failover::{check_stay_out, check_watch_ends, fail_over, shell, spans};
use super::{POLL, listed, problem, status, until};
use crate::cluster::get;

const FORCE: [&str; 2] = ["--force-new-cluster", "--notify-clients"];

/// One voter, which needs nobody for its quorum, and its standby.
struct Pair {
    voter: Member,
    standby: Member,
    to_voter: Relay,
    to_standby: Relay,
}

impl Pair {
    async fn started(flags: &[&str]) -> Pair {
        let mut cluster = Cluster::new(&Subject::kuorum(), 1, flags);
        let voter = &mut cluster.members[0];
        let to_voter = Relay::before(voter, Duration::ZERO);
        voter.flags.push(format!("--initial-cluster=n1={}", voter.advertised_peer_url()));
        // Otherwise `status` at the standby would ask the voter across a cut link.
        voter.flags.push(format!("--advertise-client-urls={}", voter.advertised_peer_url()));
        voter.start_ready().await.put_for_sure(kv::put("k", "v")).await;
        let to_standby = cluster.standby(flags, Duration::ZERO);
        let (mut standby, voter) = (cluster.members.remove(1), cluster.members.remove(0));
        standby.start_ready().await;
        until(&voter, |status| listed(status, "standby")["standby_lag_ms"].is_u64()).await;
        Pair { voter, standby, to_voter, to_standby }
    }

    fn set(&self, link: Link) {
        self.to_voter.set(link);
        self.to_standby.set(link);
    }

    async fn fail_over(&mut self) {
        self.set(Link::Cut);
        fail_over(&mut self.standby).await;
    }
}

fn add_force(member: &mut Member) {
    member.kill();
    member.flags.extend(FORCE.map(str::to_owned));
}

/// The last line of a start that fails.
async fn refusal(member: &mut Member) -> String {
    member.kill();
    member.start();
    eventually!(!member.is_running(), "{}", member.log_tail());
    assert_eq!(member.exit_status().unwrap().code(), Some(1));
    member.log().lines().last().unwrap().to_owned()
}

async fn waits_as_excluded(member: &Member) {
    until(member, |status| problem(status, "member-waiting").to_string().contains("stays out of Raft")).await;
}

async fn put(member: &Member, value: &str) -> i64 {
    member.client().put_for_sure(kv::put("k", value.to_owned())).await;
    member.client().kv.range(kv::get("k")).await.unwrap().into_inner().header.unwrap().revision
}

async fn rebuild(member: &mut Member) {
    member.kill();
    let flags = Vec::from_iter(member.arguments().into_iter().map(|flag| flag.into_string().unwrap()));
    let words = Vec::from_iter(["member", "rebuild"].into_iter().chain(flags.iter().map(String::as_str)));
    let printed = run_with(&[], &words);
    assert_eq!(printed.code, 0, "{printed:?}");
    member.start_ready().await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_lone_voter_that_only_the_standby_can_dial_closes_its_connections() {
    let mut pair = Pair::started(&[]).await;
    let mut watch = pair.voter.client().open_watch(kv::watch("a", "z")).await;
    pair.fail_over().await;
    put(&pair.voter, "unaware").await;

    pair.to_voter.set(Link::Up);
    while let Ok(Some(_)) = hang::timeout(Duration::from_secs(60), watch.message()).await.unwrap() {}
    waits_as_excluded(&pair.voter).await;
    check_stay_out(std::slice::from_ref(&pair.voter)).await;

    pair.set(Link::Cut);
    pair.voter.kill();
    pair.voter.start();
    waits_as_excluded(&pair.voter).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_refusal_lasts_until_the_operator_acts_again() {
    let mut pair = Pair::started(&[]).await;
    add_force(&mut pair.standby);
    assert!(refusal(&mut pair.standby).await.contains("quorum"));

    pair.set(Link::Cut);
    refusal(&mut pair.standby).await;
    let refused = refusal(&mut pair.standby).await;
    assert!(refused.contains("stays refused"), "{refused}");

    assert!(shell(&pair.standby, spans(&refused)[0]).success);
    pair.to_standby.set(Link::Up);
    assert!(refusal(&mut pair.standby).await.contains("still connects to this member"));
    put(&pair.voter, "still serves").await;

    assert!(shell(&pair.standby, spans(&refused)[0]).success);
    pair.voter.kill();
    pair.standby.restart().await;
    assert!(put(&pair.standby, "forced").await > 1_000_000_000);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_failover_is_undone_and_done_again_with_new_revisions() {
    let mut pair = Pair::started(&[]).await;
    pair.fail_over().await;
    pair.to_standby.set(Link::Up);
    check_stay_out(std::slice::from_ref(&pair.voter)).await;
    put(&pair.standby, "second").await;
    let seen = put(&pair.standby, "site").await;

    pair.standby.kill();
    add_force(&mut pair.voter);
    pair.voter.start_ready().await;
    check_watch_ends(&pair.voter, seen).await;
    let seen = put(&pair.voter, "first site").await;

    pair.set(Link::Up);
    pair.standby.start();
    check_stay_out(std::slice::from_ref(&pair.standby)).await;
    rebuild(&mut pair.standby).await;

    // The voter still has its flags. They drop nobody, and bump nothing.
    pair.voter.restart().await;
    until(&pair.voter, |status| {
        problem(status, "leftover-force")["member"] == "n1" && listed(status, "standby")["standby_lag_ms"].is_u64()
    })
    .await;
    assert!(put(&pair.voter, "again").await < seen + 1_000);

    pair.fail_over().await;
    check_watch_ends(&pair.standby, put(&pair.voter, "unaware").await).await;
    pair.set(Link::Up);
    waits_as_excluded(&pair.voter).await;
    put(&pair.standby, "second site").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_that_has_never_heard_of_the_failover_undoes_it() {
    let mut pair = Pair::started(&[]).await;
    // Neither store has the other member yet.
    add_force(&mut pair.voter);
    add_force(&mut pair.standby);
    pair.standby.start_ready().await;
    let found = until(&pair.standby, |status| problem(status, "failed-over").is_object()).await;
    assert!(listed(&found, "standby")["level"].as_u64() > Some(0), "{found}");
    let seen = put(&pair.standby, "second site").await;
    pair.standby.kill();

    pair.voter.start_ready().await;
    check_watch_ends(&pair.voter, seen).await;
    pair.standby.start();
    check_stay_out(std::slice::from_ref(&pair.standby)).await;
    put(&pair.voter, "first site").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_failover_from_the_kept_copy_learns_of_the_first_from_a_former_voter() {
    let mut pair = Pair::started(&[]).await;
    pair.voter.kill();
    add_force(&mut pair.standby);
    let kept = pair.standby.home().join("kept");
    assert!(shell(&pair.standby, &format!("cp -a {} {}", pair.standby.data_dir().display(), kept.display())).success);
    pair.standby.start_ready().await;
    let seen = put(&pair.standby, "first attempt").await;
    pair.voter.start();
    check_stay_out(std::slice::from_ref(&pair.voter)).await;

    pair.standby.kill();
    pair.standby.set_data_dir(kept);
    pair.standby.start_ready().await;
    check_watch_ends(&pair.standby, seen).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_former_voter_without_data_waits_for_its_rebuild() {
    let mut pair = Pair::started(&[]).await;
    pair.voter.kill();
    fail_over(&mut pair.standby).await;
    let found = until(&pair.standby, |status| problem(status, "failed-over").is_object()).await;
    let step = problem(&found, "failed-over")["steps"][0].as_str().unwrap();

    fs::remove_dir_all(pair.voter.data_dir()).unwrap();
    pair.voter.flags.extend(spans(step)[1].split(' ').map(str::to_owned));
    pair.voter.start();
    pair.voter.wait_for_log("no former voter joins by itself");
    assert!(listed(&status(&pair.standby), "n1").is_null());

    rebuild(&mut pair.voter).await;
    assert_eq!(get(&mut pair.voter.client(), "k", true).await.unwrap(), "v");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn growing_backups_show_that_the_first_site_is_alive() {
    let backups = tempfile::tempdir().unwrap();
    let mut pair = Pair::started(&["--backup-to", backups.path().to_str().unwrap()]).await;
    let is_told = async |pair: &Pair, code: &str| {
        put(&pair.voter, "later").await;
        problem(&status(&pair.standby), code).to_string().contains("the first site is alive")
    };
    pair.set(Link::Cut);
    eventually!(every = POLL, is_told(&pair, "no-quorum").await, "{}", status(&pair.standby));

    pair.fail_over().await;
    eventually!(every = POLL, is_told(&pair, "split-brain").await, "{}", status(&pair.standby));
    until(&pair.standby, |status| problem(status, "backup-ahead").is_object()).await;
    pair.set(Link::Up);
    check_stay_out(std::slice::from_ref(&pair.voter)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rehearsal_with_a_copy_stops_nobody() {
    let mut pair = Pair::started(&[]).await;
    pair.standby.kill();
    let mut copy = Member::new(&Subject::kuorum(), &[&FORCE[..], &["--standby"]].concat());
    copy.name.clone_from(&pair.standby.name);
    let script = format!("cp -aT {} {}", pair.standby.data_dir().display(), copy.data_dir().display());
    assert!(shell(&copy, &script).success);
    pair.standby.start_ready().await;

    copy.start_ready().await;
    let seen = put(&copy, "rehearsed").await;
    copy.restart().await;
    assert!(put(&copy, "again").await < seen + 1_000, "the flags have bumped twice");
    assert!(problem(&until(&copy, |status| status.is_object()).await, "failed-over").is_null());
    put(&pair.voter, "real").await;
    assert!(!pair.voter.log().contains("stays out of Raft"));
}
