//! Snapshots, restores, imports and rebuilds are killed at random moments. The next try must work, and nothing may be lost.
//!
//! Each is first done once without a kill, to see how long it takes. `KUORUM_INTERRUPTIONS` says how often it is then killed.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kuorum_proto::etcdserverpb::{self as pb, request_op::Request};
use kuorum_tests::clock::Stopwatch;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::save;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::Subject;

use crate::restore::snapshots::{done, kuorum, restore_flags, words};

/// Does some work once. Returns random times that are shorter than it took.
async fn moments_of(work: impl AsyncFnOnce()) -> Vec<Duration> {
    let mut random = Random::new(seed("interrupted"));
    let begun = Stopwatch::start();
    work().await;
    let took_us = begun.elapsed_us();
    (0..count("KUORUM_INTERRUPTIONS", 3)).map(|_| Duration::from_micros(random.below(took_us))).collect()
}

fn begin(arguments: &[&str]) -> Child {
    Command::new(Subject::kuorum().binary).args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

async fn kill_after(moment: Duration, mut command: Child) {
    tokio::time::sleep(moment).await;
    command.kill().unwrap();
    command.wait().unwrap();
}

async fn kill_while_it_starts(moment: Duration, member: &mut Member) {
    member.start();
    tokio::time::sleep(moment).await;
    member.kill();
}

/// Writes some megabytes. Returns their [`hash`].
async fn fill(member: &Member) -> (i64, u32) {
    let client = member.client();
    for round in 0..30 {
        let put = |number| Request::RequestPut(kv::put(format!("{}/{number}", round % 20), vec![round; 1_000]));
        client.commit((0..100).map(put)).await;
    }
    hash(member).await
}

/// The newest revision, and the hash of the history.
async fn hash(member: &Member) -> (i64, u32) {
    let mut client = member.client();
    client.kv.range(kv::get("a")).await.unwrap();
    let answer = client.hash_kv(0).await;
    (answer.hash_revision, answer.hash)
}

async fn start(member: &mut Member) -> (i64, u32) {
    member.start_ready().await;
    hash(member).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_is_whole_or_not_there() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let expected = fill(&member).await;
    let file = member.home().join("saved.db");
    let endpoint = member.endpoint();
    let save = ["snapshot", "save", file.to_str().unwrap(), "--endpoints", &endpoint];
    let verify = || done(kuorum(&["snapshot", "verify", file.to_str().unwrap()]));
    for (round, moment) in moments_of(async || drop(done(kuorum(&save)))).await.into_iter().enumerate() {
        std::fs::remove_file(&file).unwrap();
        let mut saving = begin(&save);
        if round % 2 == 0 {
            tokio::time::sleep(moment).await;
            member.kill();
            saving.wait().unwrap();
            assert_eq!(start(&mut member).await, expected);
        } else {
            kill_after(moment, saving).await;
        }
        if !file.exists() {
            done(kuorum(&save));
        }
        verify();
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_restore_is_done_again() {
    let source = Member::started(&Subject::kuorum(), &[]).await;
    let expected = fill(&source).await;
    let file = save(&source.endpoint(), source.home(), "saved.db");
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let flags = restore_flags(&member, &file);
    for moment in moments_of(async || drop(done(kuorum(&words(&flags))))).await {
        std::fs::remove_dir_all(member.data_dir()).unwrap();
        kill_after(moment, begin(&words(&flags))).await;
        // The retry is refused if the first attempt completed. The member must start either way.
        let again = kuorum(&words(&flags));
        assert!(again.success || again.stderr.contains("not empty"), "{again:?}");
        assert_eq!(start(&mut member).await, expected);
        member.kill();
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_data_of_an_etcd_is_taken_at_the_next_start() {
    let mut in_place = Member::started(&Subject::etcd(), &[]).await;
    let expected = fill(&in_place).await;
    in_place.kill();
    in_place.subject = Subject::kuorum();
    let from = format!("--restore-from={}", in_place.data_dir().display());
    let mut elsewhere = Member::new(&Subject::kuorum(), &[&from]);
    for moment in moments_of(async || assert_eq!(start(&mut elsewhere).await, expected)).await {
        elsewhere.kill();
        std::fs::remove_dir_all(elsewhere.data_dir().join("member")).unwrap();
        kill_while_it_starts(moment, &mut elsewhere).await;
        assert_eq!(start(&mut elsewhere).await, expected);
    }
    let member_dir = in_place.data_dir().join("member");
    let used = in_place.home().join("used");
    for moment in moments_of(async || assert_eq!(start(&mut in_place).await, expected)).await {
        in_place.kill();
        std::fs::rename(&member_dir, &used).unwrap();
        std::fs::rename(used.join("before-takeover"), &member_dir).unwrap();
        std::fs::remove_dir_all(&used).unwrap();
        kill_while_it_starts(moment, &mut in_place).await;
        assert_eq!(start(&mut in_place).await, expected);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rebuild_goes_on() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let expected = fill(&cluster.members[0]).await;
    let number = cluster.follower().await;
    let member = &mut cluster.members[number];
    let flags = member.arguments();
    let rebuild: Vec<&str> =
        ["member", "rebuild"].into_iter().chain(flags.iter().flat_map(|flag| flag.to_str())).collect();
    member.kill();
    // The first one may wait for a cluster that has only just begun.
    done(kuorum(&rebuild));
    let of_start = moments_of(async || assert_eq!(start(member).await, expected)).await;
    member.kill();
    let of_command = moments_of(async || drop(done(kuorum(&rebuild)))).await;
    start(member).await;
    for (in_command, in_start) in of_command.into_iter().zip(of_start) {
        member.kill();
        kill_after(in_command, begin(&rebuild)).await;
        done(kuorum(&rebuild));
        kill_while_it_starts(in_start, member).await;
        assert_eq!(start(member).await, expected);
        let listed = member.client().cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
        assert_eq!(listed.unwrap().into_inner().members.len(), 3);
    }
}
