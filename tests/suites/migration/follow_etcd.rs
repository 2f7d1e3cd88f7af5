//! Warm takeover: `kuorum --follow-etcd` runs beside a real etcd member, and takes its place when that stops.
//!
//! `make takeover-test` runs the first test with a large store and a limit on the pause.

mod site;

use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::login::{self, Call};
use kuorum_tests::member::Member;
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::Subject;
use kuorum_tests::traffic::{Traffic, operations};
use kuorum_tests::{eventually, files, kv};
use pb::request_op::Request;

use self::site::{BEGINS_AGAIN, Content, DONE_WITHIN, Site, TOOK_OVER, follower_of, logs};
use crate::cluster::get;
use crate::start::member_directory::go_back_to_etcd;

/// The size of the values that fill a store. Ten make a txn.
const VALUE_BYTES: usize = 10_000;
const FREQUENTLY: Duration = Duration::from_millis(300);
/// More entries than an etcd leader sends to a member that does not answer, which is 512.
const ENTRIES_PAST_THE_WINDOW: usize = 800;

#[tokio::test]
#[ignore = "needs etcd"]
async fn three_members_under_load_become_kuorum() {
    let megabytes: u64 = count("KUORUM_TAKEOVER_MB", 1);
    let pause_max = Duration::from_millis(count("KUORUM_TAKEOVER_PAUSE_MS", 60_000));
    let home = tempfile::tempdir().unwrap();
    let mut etcd = Cluster::secured(&Subject::etcd(), 3, &Secured::by(&Authority::new(home.path(), "ca")));
    for member in &mut etcd.members {
        // The election timeout is etcd's default, since it may be part of the pause.
        let flags = ["--election-timeout=1000", "--bcrypt-cost=4", "--quota-backend-bytes=68719476736"];
        member.flags.extend(flags.map(str::to_owned));
    }
    let mut site = Site::of(etcd).await;
    site.timeout += Duration::from_secs(megabytes);
    let ids = site.etcd.ids().await;
    let client = site.etcd.client(0);
    fill(&client, megabytes).await;
    enable_users(&client).await;
    add_tenant(&client, "early").await;
    // Each compaction of etcd reads the whole store.
    let traffic = Traffic::new(
        site.etcd.members.iter().map(Member::client).collect(),
        Some(FREQUENTLY + Duration::from_millis(20 * megabytes)),
    )
    .await;
    let mut switched = now();
    let scenario = async {
        let started = now();
        site.follow_all().await;
        add_tenant(&client, "late").await;
        for number in 0..3 {
            site.reports(number, |status| status.state == "ready" && status.hashes == "agree").await;
            check_no_copy_was_wrong(&site.kuorum.members[number]);
        }
        eprintln!("{megabytes} MB: all followers are ready and agree after {:.1?}", now() - started);
        traffic.goes_on().await;
        let leader = site.etcd.leader().await;
        switched = now();
        for number in [1, 2, 3].map(|after| (leader + after) % 3) {
            site.stop_etcd(number, "TERM").await;
            assert!(site.takes_over(number).await, "the takeover of member {number} is cold");
            traffic.goes_on().await;
        }
        for member in &mut site.kuorum.members {
            member.ready().await;
        }
    };
    traffic.during(scenario).await;
    let pause = traffic.longest_pause_since(switched);
    eprintln!("{megabytes} MB: the longest pause of acknowledged writes is {pause:.3?}");
    assert_eq!(site.kuorum.ids().await, ids);
    for number in 0..3 {
        check_tenant(&site.kuorum.client(number), "early").await;
        check_tenant(&site.kuorum.client(number), "late").await;
    }
    site.kuorum.aligned().await;
    assert!(pause <= pause_max, "writes paused for {pause:?}, and the limit is {pause_max:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_closed_peer_port_and_a_placeholder_are_reported_before_the_takeover_and_cost_no_member() {
    let mut etcd = Cluster::new(&Subject::etcd(), 3, &[]);
    crate::cluster::closed_peer_port::close_port(&mut etcd.members[2]);
    let mut site = Site::of(etcd).await;
    site.kuorum.members[1].flags.push("--initial-cluster=placeholder".to_owned());
    site.follow_all().await;
    site.kuorum.members[1].wait_for_log("the initial cluster is invalid");
    let status = site.reports(0, |status| status.unreachable_peers.len() == 1).await;
    let error = status.unreachable_peers[0]["error"].as_str().unwrap();
    assert!(error.contains(&site.etcd.members[2].advertised_peer_url()), "{status:?}");
    site.kuorum.members[0].wait_for_log("open its port, before the takeover");
    // The copy may be older than the name that the member has published. It is then named by its ID.
    let obstacle = "no: it can't reach the peer URL of ";
    eventually!(site.status(0, "table").await.out.contains(obstacle), "{:?}", site.status(0, "table").await);
    let shown = site.status(0, "table").await;
    assert!(shown.code == 1 && shown.out.contains(" of 3 followers on this machine"), "{shown:?}");
    site.switch_warm().await;
}

/// Checks that a follower has begun again only because a compaction overtook its copy.
fn check_no_copy_was_wrong(follower: &Member) {
    for line in follower.log().lines().filter(|line| line.contains(BEGINS_AGAIN)) {
        assert!(line.contains("compacted"), "{line}");
    }
}

/// Writes values that do not compress.
async fn fill(client: &Client, megabytes: u64) {
    let mut random = Random::new(megabytes);
    let noise: Bytes = random.bytes(VALUE_BYTES * 80).into();
    let write = async |number: u64| {
        let puts = noise.chunks(VALUE_BYTES).cycle().skip(usize::try_from(number % 8).unwrap() * 10).zip(0..10);
        let puts = puts.map(|(value, part)| {
            let key = format!("fill/{number:07}/{part}").into();
            let value = noise.slice_ref(value);
            Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
        });
        let txn = pb::TxnRequest { success: operations(puts), ..Default::default() };
        let deadline = HangDeadline::after(DONE_WITHIN);
        while let Err(refused) = client.kv.clone().txn(txn.clone()).await {
            assert!(!deadline.has_passed(), "etcd takes no write: {refused}");
        }
    };
    futures::stream::iter(0..megabytes * 10).for_each_concurrent(8, write).await;
}

/// Enables authentication. The certificate of the test's clients names the user `client`, who gets the role `root`.
async fn enable_users(client: &Client) {
    let admins = ["root", "client"].map(|name| [login::add_user(name, "secret"), login::grant_role(name, "root")]);
    let calls = [vec![login::add_role("root")], admins.concat(), vec![login::enable()]].concat();
    login::make_all(&client.channel, &calls, None).await;
}

/// Adds a user who may write only the key with their name.
async fn add_tenant(client: &Client, name: &str) {
    let permission = login::grant_permission(name, Type::Readwrite, name, "");
    let calls = [login::add_user(name, "secret"), login::add_role(name), permission, login::grant_role(name, name)];
    login::make_all(&client.channel, &calls, None).await;
    check_tenant(client, name).await;
}

/// Checks a user's permissions. etcd has the refused put in its WAL, where a follower must refuse it too.
async fn check_tenant(client: &Client, name: &str) {
    let token = login::log_in(&client.channel, name, "secret").await.unwrap();
    for (key, expected) in [(name, "ok"), ("forbidden", "PermissionDenied")] {
        let put = kv::put(key.to_owned(), "");
        let answer = login::told(&client.channel, &Call::new("/etcdserverpb.KV/Put", &put), Some(&token)).await;
        assert!(answer.starts_with(expected), "{name} puts {key}: {answer}");
    }
    assert_eq!(client.kv.clone().range(kv::get("forbidden")).await.unwrap().into_inner().count, 0);
}

/// Writes some keys, of which some have been written before.
async fn write_some(client: &mut Client, value: &str) {
    for number in 0..20 {
        client.put(&format!("key/{}", number % 7), value).await.unwrap();
        client.put(&format!("{value}/{number}"), value).await.unwrap();
    }
}

/// The last segment of a WAL, and its records without the preallocated zeros behind them.
fn tail(dir: &Path) -> (File, Vec<u8>) {
    let file = File::options().read(true).write(true).open(files::segments(dir).pop().unwrap()).unwrap();
    let mut end = 0;
    loop {
        // Seven bytes have the length of a record, which is padded to a multiple of eight.
        let mut length = [0; 8];
        file.read_exact_at(&mut length[..7], end).unwrap();
        match u64::from_le_bytes(length) {
            0 => break,
            length => end += 8 + length.next_multiple_of(8),
        }
    }
    let mut records = vec![0; usize::try_from(end).unwrap()];
    file.read_exact_at(&mut records, 0).unwrap();
    (file, records)
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_copy_that_is_made_amid_deletes_and_compactions_agrees() {
    let mut site = Site::lone(&["--backend-batch-interval=5ms"]).await;
    fill(&site.etcd.client(0), 5).await;
    let traffic = Traffic::new(site.etcd.members.iter().map(Member::client).collect(), Some(FREQUENTLY)).await;
    let scenario = async {
        traffic.compacts().await;
        site.follow(0).await;
        let status = site.reports(0, |status| status.hashes == "agree").await;
        assert!(status.hash_revision > 1, "{status:?}");
        check_no_copy_was_wrong(&site.kuorum.members[0]);
        traffic.compacts().await;
        site.etcd.members[0].kill();
        assert!(site.takes_over(0).await);
    };
    traffic.during(scenario).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_killed_follower_begins_again() {
    let mut random = Random::new(seed("killed follower"));
    let mut site = Site::lone(&[]).await;
    let mut client = site.etcd.client(0);
    for round in 0..3 {
        site.kuorum.members[0].start();
        write_some(&mut client, &round.to_string()).await;
        tokio::time::sleep(Duration::from_millis(random.below(300))).await;
        site.kuorum.members[0].kill();
    }
    site.follow(0).await;
    write_some(&mut client, "last").await;
    let content = Content::now(&mut client).await;
    site.switch_warm().await;
    site.serves(&content).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_stale_copy_of_a_killed_follower_is_never_served() {
    for keeps_the_flag in [true, false] {
        let mut site = Site::lone(&[]).await;
        let mut client = site.etcd.client(0);
        write_some(&mut client, "copied").await;
        site.follow(0).await;
        site.kuorum.members[0].kill();
        write_some(&mut client, "missed").await;
        let content = Content::now(&mut client).await;
        site.etcd.members[0].kill();
        site.kuorum.members[0].flags.retain(|flag| keeps_the_flag || flag != "--follow-etcd");
        site.kuorum.members[0].start();
        site.serves(&content).await;
    }
}

/// Suspends the follower until etcd has purged a segment that the follower has not opened.
async fn purge_unread_segment(site: &mut Site, value: &str) {
    let wal = site.path(0, "wal");
    let mut client = site.etcd.client(0);
    site.kuorum.members[0].signal("STOP");
    // The branch that is not taken fills the WAL, and leaves the store small.
    let large = kv::put("large", vec![1; 1_400_000]);
    let filler = pb::TxnRequest { failure: operations([Request::RequestPut(large)]), ..Default::default() };
    let mut seen = vec![files::segments(&wal).pop().unwrap()];
    while seen.len() < 3 {
        client.kv.txn(filler.clone()).await.unwrap();
        client.put("between", value).await.unwrap();
        seen.extend(files::segments(&wal).pop());
        seen.dedup();
    }
    write_some(&mut client, value).await;
    // etcd purges when it starts, and then only every 30 seconds.
    site.etcd.members[0].kill();
    site.etcd.start().await;
    eventually!(!seen[1].exists(), "timeout until etcd purges the segment");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_follower_behind_a_purged_segment_skips_nothing() {
    let mut site = Site::lone(&["--max-wals=1", "--snapshot-count=10"]).await;
    site.follow(0).await;
    purge_unread_segment(&mut site, "first").await;
    site.kuorum.members[0].signal("CONT");
    logs(&mut site.kuorum.members[0], BEGINS_AGAIN, DONE_WITHIN).await;
    assert!(site.catches_up(0).await.restarts > 0);

    // This time etcd is gone before the follower can copy again.
    purge_unread_segment(&mut site, "second").await;
    let content = Content::now(&mut site.etcd.client(0)).await;
    site.etcd.members[0].kill();
    site.kuorum.members[0].signal("CONT");
    assert!(!site.takes_over(0).await, "a copy with a gap is used");
    site.serves(&content).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_follower_begins_again_when_etcd_receives_a_raft_snapshot() {
    let flags = ["--snapshot-count=50", "--snapshot-catchup-entries=10"];
    let mut site = Site::of(Cluster::new(&Subject::etcd(), 3, &flags)).await;
    site.follow_all().await;
    let leader = site.etcd.leader().await;
    let behind = site.etcd.follower().await;
    let mut client = site.etcd.client(leader);
    site.etcd.members[behind].signal("STOP");
    for number in 0..ENTRIES_PAST_THE_WINDOW {
        client.put(&format!("key/{}", number % 50), &number.to_string()).await.unwrap();
    }
    site.etcd.members[behind].signal("CONT");
    logs(&mut site.etcd.members[behind], "applied snapshot", DONE_WITHIN).await;
    logs(&mut site.kuorum.members[behind], BEGINS_AGAIN, DONE_WITHIN).await;
    site.catches_up(behind).await;
    let content = Content::now(&mut client).await;
    site.switch_warm().await;
    site.serves(&content).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_torn_tail_is_left_out() {
    let mut site = Site::lone(&[]).await;
    let mut client = site.etcd.client(0);
    site.follow(0).await;
    write_some(&mut client, "whole").await;
    let content = Content::now(&mut client).await;
    site.etcd.members[0].signal("STOP");
    // The start of an entry of 4096 bytes, whose other sectors were never written.
    let torn = [&4_096_u64.to_le_bytes()[..], &[0x08, 0x02, 0x10, 0x01, 0x1a, 0xf9, 0x1f], &[0x55; 100]].concat();
    let (segment, records) = tail(&site.path(0, "wal"));
    segment.write_all_at(&torn, records.len() as u64).unwrap();
    assert_eq!(site.looks_again(0).await.restarts, 0);
    site.switch_warm().await;
    site.serves(&content).await;
}

/// Lets a leader append an entry that no other member gets, and sends it a signal. The others then commit another entry
/// at that index. Returns the old leader's number.
async fn strand_an_entry(signal: &str) -> (Site, usize) {
    let mut site = Site::of(Cluster::new(&Subject::etcd(), 3, &[])).await;
    let leader = site.etcd.leader().await;
    let others = [1, 2].map(|after| (leader + after) % 3);
    let mut client = site.etcd.client(leader);
    write_some(&mut client, "committed").await;
    site.follow(leader).await;
    for number in others {
        site.etcd.members[number].kill();
    }
    let wal = site.path(leader, "wal");
    let is_in_wal = || tail(&wal).1.windows(8).any(|bytes| bytes == b"stranded");
    tokio::select! {
        answer = client.put("stranded", "1") => panic!("a put without a quorum ends with {answer:?}"),
        () = async { eventually!(is_in_wal(), "the entry never reaches the WAL") } => {}
    }
    site.looks_again(leader).await;
    site.etcd.members[leader].signal(signal);
    for number in others {
        site.etcd.members[number].flags.push("--election-timeout=1000".to_owned());
        site.etcd.members[number].start();
    }
    let client = site.etcd.members[others[0]].ready().await;
    client.put_for_sure(kv::put("kept", "1")).await;
    (site, leader)
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_entry_that_etcd_overwrites_is_never_applied() {
    let (mut site, old_leader) = strand_an_entry("STOP").await;
    site.etcd.members[old_leader].signal("CONT");
    site.follow_all().await;
    site.etcd.aligned_by_status().await;
    assert_eq!(site.catches_up(old_leader).await.restarts, 0);
    let content = Content::now(&mut site.etcd.client(old_leader)).await;
    site.switch_warm().await;
    site.serves(&content).await;
    assert_eq!(get(&mut site.kuorum.client(old_leader), "stranded", false).await.unwrap(), "");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_uncommitted_entry_is_overwritten_after_the_takeover() {
    let (mut site, old_leader) = strand_an_entry("KILL").await;
    let others = [1, 2].map(|after| (old_leader + after) % 3);
    let content = Content::now(&mut site.etcd.client(others[0])).await;
    for number in others {
        site.follow(number).await;
    }
    site.switch_warm().await;
    site.serves(&content).await;
    assert_eq!(get(&mut site.kuorum.client(old_leader), "stranded", false).await.unwrap(), "");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn defragmenting_etcd_is_not_taken_for_its_end() {
    let mut site = Site::lone(&[]).await;
    let mut client = site.etcd.client(0);
    // The first rounds meet the follower while it copies.
    site.kuorum.members[0].start();
    for round in 0..10 {
        write_some(&mut client, &round.to_string()).await;
        client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
        if round == 4 {
            site.catches_up(0).await;
        }
    }
    site.catches_up(0).await;
    let content = Content::now(&mut client).await;
    site.switch_warm().await;
    site.serves(&content).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn follow_only_outlasts_restarts_of_etcd_and_leaves_no_files() {
    let mut site = Site::lone(&[]).await;
    let member_dir = site.path(0, "");
    site.kuorum.members[0].flags.push("--follow-only".to_owned());
    site.follow(0).await;
    for signal in ["TERM", "KILL"] {
        write_some(&mut site.etcd.client(0), signal).await;
        site.stop_etcd(0, signal).await;
        site.looks_again(0).await;
        let etcd = &site.etcd.members[0];
        for port in [etcd.client_port, etcd.peer_port] {
            assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "the follower listens on port {port}");
        }
        site.etcd.start().await;
        assert_eq!(site.catches_up(0).await.restarts, 0);
    }
    site.kuorum.members[0].stop();
    let mut left: Vec<_> = fs::read_dir(member_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["snap", "wal"]);
    write_some(&mut site.etcd.client(0), "alone").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_files_of_etcd_are_unchanged_and_lead_back() {
    for has_wal_dir in [false, true] {
        let mut etcd = Site::lone_etcd(&[]);
        let wal_dir = has_wal_dir.then(|| etcd.members[0].home().join("wal"));
        etcd.members[0].flags.extend(wal_dir.iter().map(|dir| format!("--wal-dir={}", dir.display())));
        let mut site = Site::of(etcd).await;
        write_some(&mut site.etcd.client(0), "of etcd").await;
        let content = Content::now(&mut site.etcd.client(0)).await;
        // A suspended etcd keeps its locks, and changes nothing itself.
        site.etcd.members[0].signal("STOP");
        let dirs = [site.path(0, "snap"), wal_dir.clone().unwrap_or_else(|| site.path(0, "wal"))];
        let before = dirs.each_ref().map(|dir| files::contents(dir));
        site.follow(0).await;
        site.switch_warm().await;
        site.serves(&content).await;

        // The same flags start the member again.
        site.kuorum.members[0].kill();
        site.kuorum.members[0].start();
        site.serves(&content).await;
        let log = site.kuorum.members[0].log();
        assert!(log.matches(TOOK_OVER).count() == 1 && !log.contains("it is left alone"));
        site.kuorum.members[0].kill();
        let kept_wal = wal_dir.as_ref().map_or(site.path(0, "before-takeover/wal"), |dir| dir.join("before-takeover"));
        let kept = [site.path(0, "before-takeover/snap"), kept_wal];
        assert!(kept.map(|dir| files::contents(&dir)) == before, "a file of etcd's has changed");

        go_back_to_etcd(site.etcd.members[0].data_dir(), wal_dir.as_deref());
        site.etcd.start().await;
        assert_eq!(Content::now(&mut site.etcd.client(0)).await, content);
    }
}

fn refuses(mut follower: Member, words: &str) {
    follower.start();
    let status = follower.exited_within(DONE_WITHIN).expect("it does not start");
    let log = follower.log();
    assert!(!status.success() && log.lines().last().is_some_and(|line| line.contains(words)), "no {words:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_follower_that_is_started_wrongly_says_so_and_harms_nothing() {
    refuses(Member::new(&Subject::kuorum(), &["--follow-etcd"]), "--follow-etcd");
    let mut site = Site::lone(&[]).await;
    write_some(&mut site.etcd.client(0), "before").await;
    // The name in the database counts once etcd has recorded a storage version, some seconds after its first start.
    let mut client = site.etcd.client(0);
    eventually!(client.status().await.storage_version.as_str() >= "3.6", "etcd records no storage version");
    // etcd reports the version before it has committed it. A defragmentation commits.
    client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    let mut misnamed = follower_of(&site.etcd.members[0]);
    misnamed.name = "other".to_owned();
    misnamed.flags.push(format!("--initial-cluster=other={}", misnamed.peer_url()));
    refuses(misnamed, "--name");
    site.follow(0).await;
    refuses(follower_of(&site.etcd.members[0]), "another");
    assert_eq!(site.catches_up(0).await.restarts, 0);
    let content = Content::now(&mut site.etcd.client(0)).await;
    site.switch_warm().await;
    site.serves(&content).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_follower_warns_of_clients_as_soon_as_etcd_has_authentication() {
    let mut site = Site::lone(&["--bcrypt-cost=4"]).await;
    assert!(site.status(0, "table").await.refusal().contains("or etcd"));
    assert!(site.follow(0).await.client_warnings.is_empty());
    eventually!(site.status(0, "json").await.code == 0, "{:?}", site.status(0, "json").await);
    let shown = site.status(0, "json").await.json();
    let (follower, member) = (&shown["etcd_followers"][0], &shown["etcd_members"][0]);
    assert!(
        follower["is_ready"] == true && follower["revision"] == 1 && follower["member_id"] == member["id"],
        "{shown}"
    );

    let setup = [login::add_user("root", "root"), login::grant_role("root", "root"), login::enable()];
    login::make_all(&site.etcd.client(0).channel, &setup, None).await;
    let status = site.reports(0, |status| !status.client_warnings.is_empty()).await;
    assert_eq!(Vec::from_iter(status.client_warnings.iter().map(|warning| &warning["code"])), ["tokens-end"]);
    site.kuorum.members[0].wait_for_log("clients may fail after the takeover");

    // etcd now lists its members only after a login, but the follower needs none.
    let warning = "warning: clients may fail after the takeover: tokens-end";
    eventually!(site.status(0, "table").await.out.contains(warning), "{:?}", site.status(0, "table").await);
}
