//! `make upgrade-test` takes three members from the previous release to this build and back, with a plugin in force.
//!
//! The members are first replaced one by one under [`load`]. Then each build catches up by a Raft snapshot of the
//! other. At last the members [`finalize`] the upgrade, if this build has a higher feature level. The [`backups`] stay
//! one history throughout. A broken promise ends the program with a panic.

mod backups;
mod finalize;
mod load;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use futures::StreamExt as _;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::{Cluster, FORGOTTEN_AFTER};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::random::{Random, seed};
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually, kv};

use backups::Backups;
use load::Load;

const MEMBERS: usize = 3;
/// The usual election timeout, and a Raft log that is long enough for a restart but not for [`MISSED_WRITES`].
const FLAGS: [&str; 3] = ["--election-timeout=1000", "--snapshot-count=200", "--snapshot-catchup-entries=500"];
const MISSED_WRITES: usize = 1_000;
/// The number of large values, and of medium values.
const FILED_VALUES: usize = 100;
const WRITES_AT_ONCE: usize = 16;
/// The longest pause of writes while members are replaced.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The time of load between two replacements.
const SETTLING: Duration = Duration::from_secs(2);
/// A step that is not done within this time hangs.
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// The plugin, and the longest value that it allows.
const GUARD: (&str, usize) = ("c-guard", 1_024);

fn main() -> ExitCode {
    let Some(binary) = std::env::args_os().nth(1).map(PathBuf::from).filter(|binary| binary.is_file()) else {
        eprintln!("usage: upgrade BINARY_OF_THE_PREVIOUS_RELEASE");
        return ExitCode::from(2);
    };
    let previous = Subject::other("previous", binary);
    let pause = block_on(upgrade(&previous, &Subject::kuorum()));
    eprintln!("upgrade: writes paused for {:.3} s; the limit is {} s", pause.as_secs_f64(), PAUSE_MAX.as_secs_f64());
    if pause <= PAUSE_MAX { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the longest pause of writes during the rolls.
async fn upgrade(previous: &Subject, current: &Subject) -> Duration {
    let seed = seed("upgrade");
    let backups = Backups::new();
    let mut cluster = Cluster::started(previous, MEMBERS, &[&FLAGS[..], &[&backups.flag()]].concat()).await;
    // Each Raft snapshot then has values from value files. A medium value goes there only if it looks random.
    let mut random = Random::new(seed);
    for number in 0..FILED_VALUES {
        cluster.client(0).put_for_sure(put(format!("large/{number}"), 15_000)).await;
        cluster.client(0).put_for_sure(kv::put(format!("medium/{number}"), random.bytes(1_000))).await;
    }
    ask(&cluster.members[0], &["load", &golden_path(GUARD.0).to_string_lossy()]).json();
    ask(&cluster.members[0], &["activate", GUARD.0]).json();

    let old_chains = backups.check(&mut cluster, "before the upgrade").await;
    let forth = roll(&mut cluster, current, "forth", seed).await;
    assert_eq!(backups.check(&mut cluster, "after the upgrade").await, old_chains, "the chain does not continue");
    catch_up(&mut cluster, previous).await;
    let back = roll(&mut cluster, previous, "back", seed).await;
    backups.check(&mut cluster, "after the rollback").await;
    catch_up(&mut cluster, current).await;
    let again = roll(&mut cluster, current, "forth-again", seed).await;

    if finalize::is_due(&cluster) {
        let chains = backups.check(&mut cluster, "before finalizing").await;
        finalize::with_kills(&mut cluster).await;
        assert_eq!(backups.check(&mut cluster, "after finalizing").await, chains, "the chain does not continue");
        finalize::keeps_out(&mut cluster, previous).await;
    } else {
        eprintln!("finalize: not tested, because this build has no level above that of the previous release");
    }
    forth.max(back).max(again)
}

/// Replaces the members one by one under load, the leader last. Returns the longest pause of writes.
async fn roll(cluster: &mut Cluster, build: &Subject, name: &'static str, seed: u64) -> Duration {
    let load = Load::start(cluster, name, seed).await;
    let leader = cluster.leader().await;
    for step in 1..=MEMBERS {
        tokio::time::sleep(SETTLING).await;
        let member = &mut cluster.members[(leader + step) % MEMBERS];
        stop(member).await;
        start(member, build).await;
    }
    tokio::time::sleep(SETTLING).await;
    load.check(cluster).await
}

/// Lets a follower fall behind the Raft log, and catch up as the `other` build. Then it returns to the build of the
/// leader, which must open what the other build has received.
async fn catch_up(cluster: &mut Cluster, other: &Subject) {
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let client = cluster.client(leader);
    let own = cluster.members[leader].subject.clone();
    stop(&mut cluster.members[follower]).await;
    tokio::time::sleep(FORGOTTEN_AFTER).await;
    let writes = (0..MISSED_WRITES).map(|number| client.put_for_sure(put(format!("missed/{number}"), 100)));
    futures::stream::iter(writes).for_each_concurrent(WRITES_AT_ONCE, |write| write).await;
    // The log is cut after the next checkpoint.
    tokio::time::sleep(FORGOTTEN_AFTER).await;

    let snapshots = |member: &Member| member.log().matches("applied snapshot").count();
    let before = snapshots(&cluster.members[follower]);
    start(&mut cluster.members[follower], other).await;
    cluster.aligned().await;
    assert!(snapshots(&cluster.members[follower]) > before, "{} needed no Raft snapshot", other.name);
    stop(&mut cluster.members[follower]).await;
    start(&mut cluster.members[follower], &own).await;
    cluster.aligned().await;
    eprintln!("catch-up: {} took a Raft snapshot from {}", other.name, own.name);
}

/// Stops a member as a service manager does. The clients go on meanwhile.
async fn stop(member: &mut Member) {
    member.signal("TERM");
    eventually!(every = POLL, member.exited_within(Duration::ZERO).is_some(), "{} does not stop", member.name);
}

async fn start(member: &mut Member, build: &Subject) {
    member.subject = build.clone();
    member.start();
    serves(member).await;
}

/// Waits until a member takes a write, and checks that it enforces the plugin.
async fn serves(member: &mut Member) {
    let mut client = member.ready().await;
    client.put_for_sure(put("guarded".to_owned(), GUARD.1)).await;
    let refused = client.kv.put(put("guarded".to_owned(), GUARD.1 + 1)).await.expect_err("the plugin is in force");
    assert_eq!(refused.message(), format!("a value is longer than {} bytes", GUARD.1), "{}", member.name);
}

fn put(key: String, value_bytes: usize) -> pb::PutRequest {
    kv::put(key, vec![b'v'; value_bytes])
}
