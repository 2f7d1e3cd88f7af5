//! Compactions and defragmentations, with plugins that decide them and without.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Tail, ask, plugin};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::plugin::simulate::ShortenedClock;
use crate::plugin::{load, load_script, script};

const KEEPS: &str = "compaction-load-aware";
/// A native schedule that would leave next to nothing.
const NATIVE: [&str; 2] = ["--auto-compaction-mode=periodic", "--auto-compaction-retention=1s"];
/// No plugin can have the last minute compacted. The marks of the timeline are some seconds apart.
pub(super) const OLD_WITHIN: Duration = Duration::from_secs(100);
const DONE_WITHIN: Duration = Duration::from_secs(60);
/// A few polls of the native schedule, and of the thread that calls plugins.
const A_WHILE: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(100);
const VALUE_BYTES: usize = 1_600;
const VALUES: usize = 12_800;
const KEYS: usize = 64;

/// The clocks of all members, which save a test the wait for old history.
pub(super) struct Clocks(Vec<ShortenedClock>);

impl Clocks {
    /// Starts a cluster with such clocks.
    pub(super) async fn with_cluster(members: usize, flags: &[&str]) -> (Cluster, Clocks) {
        let mut cluster = Cluster::new(&Subject::kuorum(), members, flags);
        let clocks = Clocks(cluster.members.iter_mut().map(ShortenedClock::from_now).collect());
        cluster.start().await;
        (cluster, clocks)
    }

    pub(super) fn jump_by(&self, seconds: u64) {
        self.0.iter().for_each(|clock| clock.jump_by(seconds));
    }

    /// Makes the history so far older than a minute. The first jump makes a mark of the timeline due, and the second
    /// ages it. If the mark comes too late for that, it ages in real time, within [`OLD_WITHIN`].
    pub(super) async fn age_history(&self) {
        self.jump_by(11);
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.jump_by(70);
    }
}

pub(super) async fn write(cluster: &Cluster, asked: usize, count: usize) -> i64 {
    let client = cluster.client(asked);
    let mut revision = 0;
    for number in 0..count {
        revision = client.put(&format!("k{}", number % 7), "").await.expect("a cluster with a quorum takes writes");
    }
    revision
}

/// The compacted revision of a member. -1 before the first compaction.
pub(super) async fn compacted(cluster: &Cluster, asked: usize) -> i64 {
    cluster.client(asked).hash_kv(0).await.compact_revision
}

pub(super) async fn is_compacted_to(cluster: &Cluster, asked: usize, revision: i64, timeout: Duration) {
    let mut deadline = HangDeadline::after(timeout);
    loop {
        let now = compacted(cluster, asked).await;
        if now == revision {
            return;
        }
        assert!(now < revision, "compacted to {now}, past {revision}");
        deadline.observe(now);
        assert!(!deadline.has_passed(), "compacted to {now}, never to {revision}");
        tokio::time::sleep(POLL).await;
    }
}

pub(super) async fn stays_compacted_to(cluster: &Cluster, asked: usize, revision: i64) {
    tokio::time::sleep(A_WHILE).await;
    assert_eq!(compacted(cluster, asked).await, revision);
}

/// Checks that nothing is compacted but revision 1, that of a new store. The native schedule may have taken it before
/// the plugin was there.
async fn keeps_everything(cluster: &Cluster, asked: usize) {
    tokio::time::sleep(A_WHILE).await;
    let now = compacted(cluster, asked).await;
    assert!(now <= 1, "compacted to {now}");
}

fn says(cluster: &Cluster, words: &str) -> bool {
    cluster.members.iter().any(|member| member.log().contains(words))
}

async fn reads_at(cluster: &Cluster, asked: usize, revision: i64) -> bool {
    let range = pb::RangeRequest { key: "k1".into(), revision, ..pb::RangeRequest::default() };
    cluster.client(asked).kv.range(range).await.is_ok()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_decides_what_is_compacted_under_one_leader_and_the_next() {
    let (mut cluster, clocks) = Clocks::with_cluster(3, &NATIVE).await;
    let leader = cluster.leader().await;
    let keeps_20 = r#"{"keep":{"minutes":0,"revisions":20},"check_seconds":1}"#;
    load(&cluster, leader, &golden_path(KEEPS), &["--name", KEEPS, "--config-json", keeps_20]).json();
    ask(&cluster.members[leader], &["activate", KEEPS]).json();
    load(
        &cluster,
        leader,
        &golden_path("tiny-compaction"),
        &["--name", "tiny-compaction", "--config-json", r#"{"revisions":5}"#],
    )
    .json();
    ask(&cluster.members[leader], &["shadow", "tiny-compaction"]).json();

    // Neither the native schedule nor the plugin takes what was written just now.
    write(&cluster, leader, 100).await;
    keeps_everything(&cluster, leader).await;

    // The next leader goes on by the same timeline. It compacts nothing by the native schedule before the plugin
    // was called.
    cluster.members[leader].kill();
    let next = cluster.leader().await;
    let revision = write(&cluster, next, 50).await;
    keeps_everything(&cluster, next).await;
    clocks.age_history().await;
    is_compacted_to(&cluster, next, revision - 20, OLD_WITHIN).await;
    assert!(reads_at(&cluster, next, revision - 20).await && !reads_at(&cluster, next, revision - 21).await);
    stays_compacted_to(&cluster, next, revision - 20).await;
    eventually!(says(&cluster, "a plugin in shadow would plan"), "the plugin in shadow is asked too");
    eventually!(says(&cluster, "the history of the last minute"), "the guard rail is told");

    // If two plugins are enforced, the first by name decides. Once it is off, the other one does, after the hold.
    cluster.members[leader].start_ready().await;
    ask(&cluster.members[next], &["activate", "tiny-compaction"]).json();
    let listed = plugin(&["list", "--endpoints", &cluster.members[next].endpoint()]);
    assert!(listed.out.contains("tiny-compaction has no effect"), "{listed:?}");
    stays_compacted_to(&cluster, next, revision - 20).await;
    eventually!(
        says(&cluster, "only the first enforced compaction plugin by name decides"),
        "the second plugin is never called"
    );
    ask(&cluster.members[next], &["off", KEEPS]).json();
    stays_compacted_to(&cluster, next, revision - 20).await;
    ask(&cluster.members[next], &["off", KEEPS, "--accept-loss"]).json();
    // If a mark fell among the writes, the plan reaches into the last minute, and the plugin plans again later.
    is_compacted_to(&cluster, next, revision - 5, OLD_WITHIN).await;
    stays_compacted_to(&cluster, next, revision - 5).await;

    ask(&cluster.members[next], &["off", "tiny-compaction", "--accept-loss"]).json();
    is_compacted_to(&cluster, next, revision, DONE_WITHIN).await;
    cluster.aligned().await;
}

/// Writes values that no compression makes smaller. All but the last of each key are history. They are too small for
/// value files, whose space a compaction frees by itself.
async fn fill(cluster: &Cluster, asked: usize) -> i64 {
    let mut random = Random::new(1);
    let client = cluster.client(asked);
    let mut revision = 0;
    let mut put = |key: usize| {
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.number().to_be_bytes()).collect();
        pb::request_op::Request::RequestPut(kv::put(key.to_string(), value))
    };
    for _ in 0..VALUES / KEYS {
        revision = client.commit((0..KEYS).map(&mut put)).await;
    }
    revision
}

/// Bytes that a member's store takes, and those of them that are in use.
async fn sizes(cluster: &Cluster, asked: usize) -> (i64, i64) {
    let status = cluster.client(asked).status().await;
    (status.db_size, status.db_size_in_use)
}

/// The times at which members finished defragmenting, as each has logged it. `None` for one that has not done it.
fn defragmented_at(cluster: &Cluster) -> Vec<Option<String>> {
    let done = |member: &Member| {
        let log = member.log();
        let line = log.lines().find(|line| line.contains("finished defragmenting"))?;
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        Some(line["ts"].as_str().unwrap().to_owned())
    };
    cluster.members.iter().map(done).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn members_are_defragmented_one_after_the_other_and_the_leader_last() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let revision = fill(&cluster, 0).await;
    let compact = pb::CompactionRequest { revision, physical: true };
    cluster.client(0).kv.compact(compact).await.unwrap();
    for asked in 0..3 {
        let mut deadline = HangDeadline::after(DONE_WITHIN);
        loop {
            let (allocated, in_use) = sizes(&cluster, asked).await;
            if in_use < allocated / 2 {
                break;
            }
            deadline.observe(-i128::from(in_use));
            assert!(!deadline.has_passed(), "{in_use} bytes of {allocated} stay in use");
            tokio::time::sleep(POLL).await;
        }
    }

    let leader = cluster.leader().await;
    let config = r#"{"keep":{"minutes":60,"revisions":1000},"defragment_free_percent":50,"check_seconds":1}"#;
    let member = &cluster.members[leader];
    load(&cluster, leader, &golden_path(KEEPS), &["--name", KEEPS, "--config-json", config]).json();
    let tail = Tail::of(member, KEEPS);
    let plans = |what: &str| {
        let deadline = HangDeadline::after(DONE_WITHIN);
        let mut last = serde_json::Value::Null;
        loop {
            assert!(!deadline.has_passed(), "no plan to {what}: {last}");
            let Some(line) = tail.next_within(DONE_WITHIN) else { continue };
            last = line.clone();
            assert_eq!((&line["what"], &line["kind"]), (&"plan".into(), &"compaction".into()), "{line}");
            if line["text"].as_str().unwrap().starts_with(&format!("compact nothing; {what}")) {
                return line;
            }
        }
    };
    ask(member, &["shadow", KEEPS]).json();
    assert_eq!(plans("defragment 3 members")["mode"], "shadow");
    assert_eq!(plans("defragment 3 members")["mode"], "shadow");
    assert_eq!(defragmented_at(&cluster), [None, None, None], "a plugin in shadow has nothing done");

    ask(member, &["activate", KEEPS]).json();
    assert_eq!(plans("defragment 0 members")["mode"], "enforce");
    let done = defragmented_at(&cluster);
    assert!(done.iter().all(Option::is_some) && done.iter().max() == Some(&done[leader]), "{leader}: {done:?}");
    for asked in 0..3 {
        let (allocated, _) = sizes(&cluster, asked).await;
        assert!(allocated < (VALUES * VALUE_BYTES / 2) as i64, "{allocated} bytes");
    }
    cluster.aligned().await;
}

/// Both clocks move on while a process is suspended, so that is no reason to distrust the time of day.
#[tokio::test]
#[ignore = "slow"]
async fn a_suspension_during_a_call_is_not_taken_for_a_jump_of_the_clock() {
    let (cluster, clocks) = Clocks::with_cluster(1, &[]).await;
    let member = &cluster.members[0];
    let code = "planCompaction({ ctx }) {
        console.log('call begins');
        for (let turn = 0; turn < 500_000; turn++);
        console.log('call ends');
        return { compactTo: ctx.revision, nextCallInMs: 1000 };
    }";
    load_script(&cluster, 0, &script("compaction", code), &[]).json();
    ask(member, &["activate", "own"]).json();
    let revision = write(&cluster, 0, 5).await;

    let calls = || ["call begins", "call ends"].map(|text| member.log().matches(text).count());
    eventually!(every = Duration::from_millis(5), matches!(calls(), [begun, ended] if begun > ended), "no call");
    clocks.jump_by(2 * 3_600);
    clocks.age_history().await;
    eventually!(says(&cluster, "jumped ahead") || compacted(&cluster, 0).await == revision, "no compaction");
    assert!(!says(&cluster, "jumped ahead"), "{}", member.log_tail());
}
