//! A drill provokes problems of `kuorum status` on real members. It sees the status name them and nothing else, under one
//! headline, sees their alerts fire, follows the remedy to the letter, and sees health return. `tests/suites/tidy` demands one for each code above a note.

mod random;
mod site;
mod tls;
mod unrelated;

use std::fs;
use std::time::Duration;

use futures::future::{FutureExt as _, LocalBoxFuture, join_all};
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::network::{Condition, Network};
use kuorum_tests::plugin_command::metrics;
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::ports::free_ports;
use kuorum_tests::random::Random;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, files};
use serde_json::{Value, json};

use self::site::{Site, commands_in};
use crate::cluster::Watching;
use crate::cluster::closed_peer_port::{close_port, open_port};
use crate::cluster::moved_peer_urls::move_peer_url;
use crate::monitoring::waiting_members;
use crate::plugin::simulate::ShortenedClock;
use crate::storage::{corrupt_members, value_repair};

/// The drills of `make test-all`. The variable KUORUM_DRILLS names others, or `all`.
const QUICK: &str = "quorum,hung-disks,history,watcher,connections,backups,backup-ahead,forced-behind,shared-target,\
    mass-deletion,stale-watchers,restored-plugins,plaintext,closed-port,unreadable,reload,ca-rotation,missing,\
    three-faults";

#[test]
#[ignore = "needs etcd"]
fn each_problem_is_named_reaches_the_pager_and_ends_with_its_remedy() {
    let drills: [(_, LocalBoxFuture<'_, ()>); _] = [
        ("quorum", quorum().boxed_local()),
        ("hung-disks", hung_disks().boxed_local()),
        ("history", history().boxed_local()),
        ("watcher", watcher().boxed_local()),
        ("connections", leaked_connections().boxed_local()),
        ("backups", backups().boxed_local()),
        ("mass-deletion", mass_deletion().boxed_local()),
        ("backup-ahead", backup_ahead(&[]).boxed_local()),
        ("forced-behind", backup_ahead(&["--force-new-cluster"]).boxed_local()),
        ("shared-target", shared_target().boxed_local()),
        ("stale-watchers", stale_watchers().boxed_local()),
        ("restored-plugins", restored_plugins().boxed_local()),
        ("plaintext", plaintext().boxed_local()),
        ("lost-member", lost_member().boxed_local()),
        ("closed-port", closed_port().boxed_local()),
        ("moved", moved().boxed_local()),
        ("waiting", waiting_member().boxed_local()),
        ("two-voters", two_voters().boxed_local()),
        ("missing", missing_members().boxed_local()),
        ("standby", standby().boxed_local()),
        ("stranger", stranger().boxed_local()),
        ("revisions", revisions().boxed_local()),
        ("set-aside", set_aside().boxed_local()),
        ("election", election().boxed_local()),
        ("lag", lag().boxed_local()),
        ("slow-disk", slow_disk().boxed_local()),
        ("no-fsync", no_fsync().boxed_local()),
        ("full-disk", full_disk().boxed_local()),
        ("quota", quota().boxed_local()),
        ("quota-plugin", quota_plugin().boxed_local()),
        ("plugin", plugin().boxed_local()),
        ("divergence", divergence().boxed_local()),
        ("damage", corrupt_value().boxed_local()),
        ("certificates", tls::expiry().boxed_local()),
        ("reload", tls::failed_reload().boxed_local()),
        ("ca-rotation", tls::missed_machine().boxed_local()),
        ("etcd", forgotten_etcd().boxed_local()),
        ("old-backup", old_backup().boxed_local()),
        ("unreadable", unreadable_backup().boxed_local()),
        ("backup-tail", backup_tail().boxed_local()),
        ("three-faults", unrelated::three_faults().boxed_local()),
    ];
    let wanted = std::env::var("KUORUM_DRILLS").unwrap_or_else(|_| QUICK.to_owned());
    let drills =
        drills.into_iter().filter(|(name, _)| wanted.split(',').any(|choice| choice == "all" || choice == *name));
    let count = drills.inspect(|(name, _)| eprintln!("drill {name}")).map(|(_, drill)| block_on(drill)).count();
    assert!(wanted == "all" || count == wanted.split(',').count(), "KUORUM_DRILLS={wanted} names an unknown drill");
}

/// A put of a value that does not compress.
fn put_of(key: &str, bytes: usize, seed: u64) -> pb::PutRequest {
    let mut random = Random::new(seed);
    let value = random.bytes(bytes).into();
    pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() }
}

/// Whether a member acknowledges a put within two seconds.
async fn commits(site: &Site, member: usize) -> bool {
    let put = async { site.cluster.client(member).kv.put(put_of("key", 8, 0)).await };
    matches!(tokio::time::timeout(Duration::from_secs(2), put).await, Ok(Ok(_)))
}

fn says(value: &Value, words: &str) {
    assert!(value.to_string().contains(words), "no {words:?} in {value}");
}

fn isolate(network: &Network, member: usize, condition: Condition) {
    for other in (0..3).filter(|other| *other != member) {
        network.set(member, other, condition);
        network.set(other, member, condition);
    }
}

async fn quorum() {
    let (cluster, mut network) = Cluster::in_network(&Subject::kuorum(), 3, &["--election-timeout=3000"]);
    let mut site = Site::of(cluster).start().await;
    network.introduce(site.cluster.ids().await);
    isolate(&network, 0, Condition::Cut);
    assert_eq!(site.sees(&["member-unreachable"]).await["member"], "n1");
    site.run("kuorum quota set 3GiB");
    network.heal();
    site.recovers().await;
    site.cluster.members[1..].iter_mut().for_each(|member| member.kill());
    let problem = site.sees(&["no-quorum", "member-unreachable"]).await;
    let printed = site.follows(&problem);
    assert!(printed.contains("cannot connect to") && !printed.contains("replace"), "{printed}");
    site.run("kuorum top && kuorum plugin list && kuorum quota show && kuorum upgrade status");
    site.cluster.members[1..].iter_mut().for_each(|member| member.start());
    let events = &site.recovers().await["events"];
    ["after a crash or a kill", "leads in term", "no-quorum began on n1", "the quota was set"]
        .iter()
        .for_each(|text| says(events, text));
}

async fn lost_member() {
    let mut site = Site::started(3, &[]).await;
    site.cluster.members[2].kill();
    let problem = site.sees(&["member-unreachable"]).await;
    let mut lost = site.cluster.members.remove(2);
    fs::remove_dir_all(lost.data_dir()).unwrap();
    lost.flags.push("--initial-cluster-state=existing".into());
    std::thread::scope(|scope| {
        let command = scope.spawn(|| site.follows(&problem));
        while !command.is_finished() && !site.status().to_string().contains(r#""is_learner":true"#) {}
        lost.start();
    });
    says(&site.recovers().await["events"], "was removed");
}

async fn closed_port() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    close_port(&mut cluster.members[2]);
    let mut site = Site::of(cluster).start().await;
    let problem = site.sees(&["peer-blocked"]).await;
    assert_eq!(problem["member"], "n3");
    says(&problem["advice"], &site.cluster.members[2].advertised_peer_url());
    site.cluster.members[2].kill();
    open_port(&mut site.cluster.members[2]);
    site.cluster.members[2].start();
    site.recovers().await;
}

async fn moved() {
    let mut site = Site::started(1, &[]).await;
    move_peer_url(&mut site.cluster.members[0]);
    let mut site = site.start().await;
    let problem = site.sees(&["peer-url"]).await;
    site.follows(&problem);
    site.recovers().await;
}

async fn waiting_member() {
    let mut site = Site::started(3, &["--auto-join"]).await;
    waiting_members::mislead(&mut site.cluster.members[2]);
    assert_eq!(site.sees(&["member-waiting"]).await["member"], "n3");
    site.cluster.members[2].kill();
    site.cluster.members[2].flags.pop();
    site.cluster.members[2].start();
    site.recovers().await;
}

async fn two_voters() {
    let mut site = Site::started(2, &[]).await;
    says(&site.sees(&["two-voters"]).await, "--auto-join");
    let third = site.cluster.joining(&Subject::kuorum(), &["--auto-join"]);
    site.cluster.members[third].start();
    site.recovers().await;
}

async fn missing_members() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("members");
    let flags = ["--auto-join", &format!("--desired-members={}", file.display())];
    let desire = |members: &[Member]| {
        let entries = members.iter().map(|member| format!("{}={}\n", member.name, member.peer_url()));
        fs::write(&file, String::from_iter(entries)).unwrap();
    };
    let cluster = Cluster::new(&Subject::kuorum(), 1, &flags);
    desire(&cluster.members);
    let mut site = Site::of(cluster).start().await;

    fs::write(&file, "n1").unwrap();
    says(&site.sees(&["reload-failed"]).await, "--desired-members");

    for _ in 0..2 {
        site.cluster.joining(&Subject::kuorum(), &flags);
    }
    desire(&site.cluster.members);
    let problem = site.sees(&["member-missing"]).await;
    assert_eq!(problem["member"], "n2");
    says(&problem["advice"], &site.cluster.members[1].peer_url());
    let is_exported = || metrics(&site.cluster.members[0]).contains(r#"kuorum_member_missing{member="n3"} 1"#);
    kuorum_tests::eventually!(is_exported(), "the metric does not name the member");
    site.cluster.members[1..].iter_mut().for_each(Member::start);
    says(&site.recovers().await["events"], "member-missing began on n3");
}

async fn standby() {
    let mut site = Site::started(4, &["--auto-join"]).await;
    says(&site.sees(&["even-voters"]).await, "--standby");
    site.cluster.members[3].kill();
    site.cluster.members[3].flags.push("--standby".to_owned());
    site.cluster.members[3].start_ready().await;
    says(&site.sees(&["standby-votes", "even-voters"]).await, "kuorum member rebuild");
    site.cluster.members[3].kill();
    let flags = site.cluster.members[3].arguments();
    site.run(&format!("kuorum member rebuild {}", flags.join(std::ffi::OsStr::new(" ")).display()));
    site.cluster.members[3].start_ready().await;
    site.recovers().await;
    // A standby that has never told its lag is only unreachable.
    kuorum_tests::eventually!(site.status()["members"][3]["standby_lag_ms"].is_u64(), "{}", site.status());
    site.cluster.members[3].kill();
    site.sees(&["standby-lag", "member-unreachable"]).await;
    site.cluster.members[3].start();
    site.recovers().await;
}

/// Another cluster answers at the peer URL of a member.
async fn stranger() {
    let mut site = Site::started(3, &[]).await;
    site.cluster.members[2].kill();
    let mut stranger = Member::new(&Subject::kuorum(), &[]);
    // Under the member's own URL it would take itself for that member, and exit.
    (stranger.advertised_peer_port, stranger.peer_port) = (Some(stranger.peer_port), site.cluster.members[2].peer_port);
    stranger.start();
    says(&site.sees(&["split-brain", "member-unreachable"]).await, "both sides take writes");
    stranger.kill();
    site.cluster.members[2].start();
    site.recovers().await;
}

async fn revisions() {
    let (mut cluster, _home) = corrupt_members::one_differs(&[waiting_members::NO_HASH_CHECK]).await;
    cluster.kill();
    cluster.members.iter_mut().for_each(|member| member.flags.retain(|flag| !flag.starts_with("--restore-from")));
    let mut site = Site::of(cluster).long_after_the_restore().start().await;
    waiting_members::write_only_on_the_odd_one(&site.cluster).await;
    let problem = site.sees(&["diverged"]).await;
    site.follows(&problem);
    let odd = &mut site.cluster.members[2];
    odd.kill();
    fs::rename(odd.data_dir(), odd.home().join("kept")).unwrap();
    odd.flags.push("--auto-join".to_owned());
    odd.start();
    site.recovers().await;
}

/// The operator forces a member that lacks a write.
async fn set_aside() {
    let mut site = Site::started(3, &["--auto-join"]).await;
    site.cluster.members[0].kill();
    site.cluster.client(1).put_for_sure(put_of("only there", 8, 0)).await;
    site.cluster.kill();
    site.cluster.members[0].flags.push("--force-new-cluster".to_owned());
    site.cluster.members[0].start_ready().await;
    for member in &mut site.cluster.members[1..] {
        corrupt_members::rebuild(member);
        member.start_ready().await;
    }
    let problem = site.sees(&["set-aside"]).await;
    site.follows(&problem);
    for member in site.status()["members"].as_array().unwrap() {
        let copies = member["set_aside"].as_array().unwrap().iter();
        copies.for_each(|copy| fs::remove_dir_all(copy["path"].as_str().unwrap()).unwrap());
    }
    site.recovers().await;
}

/// A long election timeout leaves the time to look.
async fn election() {
    let flags = ["--election-timeout=25000", "--heartbeat-interval=1000", "--initial-election-tick-advance=false"];
    let mut site = Site::started(2, &flags).await;
    let leader = site.cluster.leader().await;
    site.cluster.members[leader].kill();
    site.sees(&["no-quorum", "member-unreachable"]).await;
    site.cluster.members[leader].start();
    site.sees(&["no-leader"]).await;
    site.sees(&["two-voters"]).await;
    assert!(commits(&site, 0).await);
}

async fn hung_disks() {
    let mut site = Site::started(1, &[]).await;
    site.set(0, "hang", true);
    assert!(!commits(&site, 0).await);
    says(&site.sees(&["stalled", "disk-hung"]).await, "the disk hangs on n1");
    site.set(0, "hang", false);
    site.recovers().await;
}

async fn lag() {
    let mut site = Site::started(3, &[]).await;
    let leader = site.cluster.leader().await;
    let follower = site.cluster.follower().await;
    site.set(follower, "hang", true);
    let client = site.cluster.client(leader);
    for _ in 0..60 {
        join_all((0..100).map(|seed| client.put_for_sure(put_of("key", 8, seed)))).await;
    }
    let problem = site.sees(&["lag", "member-stalled", "disk-hung"]).await;
    site.follows(&problem);
    site.set(follower, "hang", false);
    site.recovers().await;
}

async fn slow_disk() {
    let mut site = Site::started(1, &[]).await;
    site.set(0, "slow", true);
    site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
    let problem = site.sees(&["slow-disk"]).await;
    site.follows(&problem);
    site.set(0, "slow", false);
    site.recovers_fully().await;
}

async fn full_disk() {
    let home = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(home.path().join("disk"), 400);
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    cluster.members[0].set_data_dir(disk.path().join("data"));
    let mut site = Site::of(cluster).start().await;
    disk.fill(20 << 20);
    while commits(&site, 0).await {}
    let problem = site.sees(&["disk-full", "alarm-nospace"]).await;
    let mebibytes: u64 = problem["advice"].as_str().unwrap().rsplit(' ').find_map(|word| word.parse().ok()).unwrap();
    disk.resize(400 + mebibytes);
    site.recovers().await;
}

async fn history() {
    let mut site = Site::started(1, &["--quota-backend-bytes=8000000"]).await;
    let mut client = site.cluster.client(0);
    let mut seeds = 0..;
    while client.kv.put(put_of("hot", 300_000, seeds.next().unwrap())).await.is_ok() {}
    let problem = site.sees(&["alarm-nospace"]).await;
    says(&problem, "nothing has ever compacted it");
    site.follows(&problem);
    site.recovers().await;

    // The same again, with only the next step of each status.
    while client.kv.put(put_of("hot", 300_000, seeds.next().unwrap())).await.is_ok() {}
    site.sees(&["alarm-nospace"]).await;
    assert!(site.takes_next_step("alarm-nospace"));
    site.recovers().await;

    client.maintenance.alarm(pb::AlarmRequest { action: 1, member_id: 1, alarm: 7 }).await.unwrap();
    let problem = site.sees(&["alarm"]).await;
    site.follows(&problem);
    site.cluster.members[0].stop();
    let events = &site.start().await.recovers().await["events"];
    ["NOSPACE was raised for n1", "NOSPACE was cleared", "compacted to revision", "n1 was stopped"]
        .iter()
        .for_each(|text| says(events, text));
}

/// Live keys fill the store, so a compaction would not help.
async fn quota() {
    let mut site = Site::started(3, &["--quota-backend-bytes=20000000"]).await;
    for seed in 0..57 {
        site.cluster.client(0).put_for_sure(put_of(&seed.to_string(), 300_000, seed)).await;
    }
    let problem = site.sees(&["quota"]).await;
    says(&problem, "kuorum quota set");
    site.follows(&problem);
    site.recovers().await;
}

async fn quota_plugin() {
    let mut site = Site::started(1, &["--quota-backend-bytes=20000000"]).await;
    let file = golden_path("quota-forecast");
    let config = json!({ "warn": { "quota_percent": 40 }, "check_seconds": 1 });
    site.run(&format!(
        "kuorum plugin load '{}' --config-json '{config}' && kuorum plugin activate quota-forecast",
        file.display()
    ));
    for seed in 0..35 {
        site.cluster.client(0).put_for_sure(put_of("hot", 300_000, seed)).await;
    }
    let problem = site.sees(&["quota-warning"]).await;
    site.follows(&problem);
    says(&site.recovers().await["events"], "the plugin quota-forecast: activate");
}

async fn plugin() {
    let mut site = Site::started(1, &[]).await;
    let file = site.cluster.members[0].home().join("guard.wasm");
    let manifest =
        json!({ "name": "guard", "version": "1", "admission": { "match": [{ "ops": ["put"], "prefix": "" }] } });
    fs::write(&file, PluginFile::golden("c-guard").with_manifest(&manifest).bytes()).unwrap();
    site.run(&format!("kuorum plugin load '{}' --fuel 1 && kuorum plugin activate guard --force", file.display()));
    assert!(!join_all((0..6).map(|_| commits(&site, 0))).await.contains(&true));
    let problem = site.sees(&["plugin"]).await;
    site.follows(&problem);
    site.recovers().await;
}

async fn leaked_connections() {
    let mut site = Site::of(Cluster::new(&Subject::kuorum(), 1, &[]));
    site.cluster.members[0].wrapper.extend(["prlimit", "--nofile=400:400"].map(Into::into));
    let mut site = site.start().await;
    let mut leaked = Vec::new();
    for _ in 0..200 {
        let client = site.cluster.client(0);
        client.put("key", "value").await.unwrap();
        leaked.push(client);
    }
    let problem = site.sees(&["connections"]).await;
    says(&problem, "restart the program at 127.0.0.1");
    drop(leaked);
    site.recovers().await;
}

async fn watcher() {
    let mut site = Site::started(1, &[]).await;
    let mut watching = Watching::open(&mut site.cluster.client(0), "hot", 1).await;
    let mut client = site.cluster.client(0);
    for seed in 0..16 {
        client.put_for_sure(put_of("hot", 1 << 20, seed)).await;
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap();
    }
    let problem = site.sees(&["watch-lag"]).await;
    says(&problem, "its client at 127.0.0.1");
    site.follows(&problem);
    let top: Value = serde_json::from_str(&site.run("kuorum top --output=json")).unwrap();
    assert_eq!(
        (&top["lagging_watchers"][0]["key"], &top["lease_holders"][0]["leases"]),
        (&json!("hot"), &json!(16)),
        "{top}"
    );
    for revision in 2..18 {
        assert_eq!(watching.next_revision().await, revision);
    }
    site.recovers().await;
}

async fn divergence() {
    let (mut cluster, _home) = corrupt_members::one_differs(&["--corrupt-check-time=1s"]).await;
    for member in &mut cluster.members {
        member.kill();
        member.flags.retain(|flag| !flag.starts_with("--restore-from"));
    }
    let mut site = Site::of(cluster).long_after_the_restore();
    site.cluster.members.iter_mut().for_each(|member| member.start());
    let problem = site.sees(&["alarm-corrupt"]).await;
    assert_eq!(problem["member"], "n3");
    site.cluster.members[2].kill();
    site.follows(&problem);
    site.cluster.members[2].start();
    site.recovers().await;
}

async fn corrupt_value() {
    let mut site = Site::of(Cluster::new(&Subject::kuorum(), 3, &[]));
    value_repair::fill(&mut site.cluster, 3, 8_000).await;
    for member in &mut site.cluster.members[..2] {
        value_repair::flip(&value_repair::place(member, 1));
        member.start();
    }
    says(&site.sees_causes(2, &["data-corrupt", "member-unreachable"]).await, "start the members that are down");
    site.cluster.members[2].start();
    site.recovers().await;
    says(&site.status()["events"], "has repaired corrupt values");
}

async fn no_fsync() {
    let mut site = Site::started(1, &["--unsafe-no-fsync"]).await;
    says(&site.sees(&["no-fsync"]).await, "--unsafe-no-fsync");
    site.cluster.members[0].kill();
    site.cluster.members[0].flags.retain(|flag| flag != "--unsafe-no-fsync");
    site.cluster.members[0].start_ready().await;
    site.recovers().await;
}

async fn forgotten_etcd() {
    let mut site = Site::of(Cluster::new(&Subject::etcd(), 3, &[])).start().await;
    site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
    let switch = |members: &mut [Member]| {
        members.iter_mut().for_each(|member| member.kill());
        for member in members {
            member.subject = Subject::kuorum();
            member.start();
        }
    };
    switch(&mut site.cluster.members[..2]);
    assert_eq!(site.sees(&["runs-etcd"]).await["member"], "n3");
    switch(&mut site.cluster.members[2..]);
    site.recovers().await;
}

async fn backups() {
    let target = tempfile::tempdir().unwrap();
    let [dir, away] = ["backups", "away"].map(|name| target.path().join(name));
    fs::create_dir(&dir).unwrap();
    let mut site = Site::started(1, &[&format!("--backup-dir={}", dir.display())]).await;
    site.run("kuorum backup now");
    fs::rename(&dir, &away).and_then(|()| fs::write(&dir, "")).unwrap();
    site.run("! kuorum backup now --full");
    let problem = site.sees(&["backup-failed"]).await;
    fs::remove_file(&dir).and_then(|()| fs::rename(&away, &dir)).unwrap();
    site.follows(&problem);
    site.recovers().await;
    fs::rename(&dir, &away).and_then(|()| fs::create_dir(&dir)).unwrap();
    site.run("kuorum backup now --full");
    let problem = site.sees(&["backup-lost"]).await;
    site.follows(&problem);
    site.recovers().await;
    site.run("kuorum backup now");
    site.cluster.kill();
    fs::remove_dir_all(site.cluster.members[0].data_dir()).unwrap();
    let mut site = site.start().await;
    let problem = site.sees(&["earlier-history"]).await;
    site.follows(&problem);
    site.recovers().await;
}

/// The only member is rolled back to a copy of its directory, which lacks a write that a backup has. It starts
/// once with `flags`.
async fn backup_ahead(flags: &[&str]) {
    let target = tempfile::tempdir().unwrap();
    let [dir, copy] = ["backups", "copy"].map(|name| target.path().join(name));
    fs::create_dir(&dir).unwrap();
    let mut site = Site::started(1, &[&format!("--backup-dir={}", dir.display())]).await;
    site.run("kuorum backup now");
    site.cluster.kill();
    let data_dir = site.cluster.members[0].data_dir().to_owned();
    site.run(&format!("cp -a {} {}", data_dir.display(), copy.display()));
    let mut site = site.start().await;
    for key in ["later", "last"] {
        site.cluster.client(0).put(key, "write").await.unwrap();
    }
    site.run("kuorum backup now");
    site.cluster.kill();
    fs::remove_dir_all(&data_dir).and_then(|()| fs::rename(&copy, &data_dir)).unwrap();
    let own_flags = site.cluster.members[0].flags.clone();
    site.cluster.members[0].flags.extend(flags.iter().map(ToString::to_string));
    let mut site = site.start().await;
    site.sees(&["backup-ahead"]).await;
    site.cluster.kill();
    site.cluster.members[0].flags = own_flags;
    let mut site = site.start().await;
    let problem = site.sees(&["backup-ahead"]).await;
    assert!(site.run("kuorum status --verbose").contains(&format!("see: {}\n", problem["runbook"].as_str().unwrap())));
    let (_, rest) = problem["advice"].as_str().unwrap().split_once("--cluster=").unwrap();
    let source = format!("--all --from {} --cluster {}", dir.display(), rest.split(';').next().unwrap());
    assert!(site.run(&format!("kuorum keys diff {source}")).contains("last"));
    site.run(&format!("kuorum keys restore {source} --other-cluster --yes"));
    assert!(site.run("kuorum keys get last").contains("write"));
    site.follows(&problem);
    site.recovers().await;
}

/// A rehearsal runs with production's target.
async fn shared_target() {
    let target = tempfile::tempdir().unwrap();
    let [backup_to, restore_from] =
        ["backup-to", "restore-from"].map(|flag| format!("--{flag}={}", target.path().display()));
    let mut site = Site::started(1, &[&backup_to]).await;
    site.cluster.client(0).put("key", "real").await.unwrap();
    site.run("kuorum backup now");
    let mut rehearsal = Site::started(1, &[&backup_to, &restore_from, "--notify-clients"]).await;
    rehearsal.run("kuorum backup now");
    rehearsal.cluster.kill();
    let problem = site.sees(&["backup-shared"]).await;
    site.follows(&problem);
    site.recovers().await;
}

/// Replaces the data of the only member by a snapshot of it.
async fn restore_snapshot(mut site: Site, flags: &[&str]) -> Site {
    site.cluster.client(0).put("key", "value").await.unwrap();
    site.run("kuorum snapshot save saved.db");
    let member = &mut site.cluster.members[0];
    member.kill();
    fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags.push(format!("--restore-from={}", member.home().join("saved.db").display()));
    member.flags.extend(flags.iter().map(ToString::to_string));
    site.start().await
}

async fn stale_watchers() {
    let mut site = restore_snapshot(Site::started(1, &[]).await, &[]).await;
    says(&site.sees(&["stale-watchers"]).await, "restart those clients");
    site.set(0, "later", true);
    site.recovers().await;
}

async fn restored_plugins() {
    let target = tempfile::tempdir().unwrap();
    let site = Site::started(1, &[&format!("--plugin-dirs=archive={}", target.path().display())]).await;
    let webhook = format!("--http webhook=http://127.0.0.1:{}", free_ports().0);
    let forecast = format!("{webhook} --config-json '{}'", json!({ "warn": { "quota_percent": 80 } }));
    for (name, grant) in [("backup-dir", "--files backups=archive"), ("quota-forecast", &forecast)] {
        site.run(&format!("kuorum plugin load builtin:{name} {grant} && kuorum plugin activate {name}"));
    }
    let mut site = restore_snapshot(site, &["--notify-clients"]).await;
    let paused = site.sees(&["notices-paused", "plugin-off"]).await;
    site.follows(&paused);
    let off = site.sees(&["plugin-off"]).await;
    site.follows(&off);
    site.recovers().await;
}

/// A schedule is changed to keep a single backup.
async fn mass_deletion() {
    let target = tempfile::tempdir().unwrap();
    let mut site = Site::started(1, &[&format!("--backup-dir={}", target.path().display())]).await;
    let enforce = |hours: u32| {
        let config = json!({ "hourly": hours, "daily": 1, "weekly": 0, "monthly": 0 });
        format!(
            "kuorum plugin load builtin:backup-retention --config-json '{config}' && kuorum plugin activate backup-retention"
        )
    };
    site.run(&enforce(24));
    for _ in 0..4 {
        site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
        site.run("kuorum backup now --full");
    }
    site.run(&enforce(0));
    let problem = site.sees(&["backup-deletion"]).await;
    let commands = commands_in(&problem["advice"]);
    let [stop, accept] = commands[..] else { panic!("{problem}") };
    site.run(stop);
    site.recovers().await;
    site.run(&enforce(0));
    site.sees(&["backup-deletion"]).await;
    let count = || fs::read_dir(target.path()).unwrap().count();
    let before = count();
    site.run(accept);
    site.recovers().await;
    assert!(count() < before);
}

/// A member is restarted without the recipients of its backups.
async fn plaintext() {
    let target = tempfile::tempdir().unwrap();
    let recipients = "--backup-recipients=age1pyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyyscxl7ka";
    let mut site = Site::started(1, &[&format!("--backup-to={}", target.path().display()), recipients]).await;
    site.run("kuorum backup now");
    site.cluster.kill();
    site.cluster.members[0].flags.retain(|flag| flag != recipients);
    let mut site = site.start().await;
    site.sees(&["backup-recipients"]).await;
    site.cluster.kill();
    site.cluster.members[0].flags.push(recipients.to_owned());
    site.start().await.recovers().await;
}

async fn backup_tail() {
    let target = tempfile::tempdir().unwrap();
    let [dir, away] = ["backups", "away"].map(|name| target.path().join(name));
    fs::create_dir(&dir).unwrap();
    let mut site = Site::started(1, &[&format!("--backup-dir={}", dir.display()), "--backup-tail-interval=1s"]).await;
    site.run("kuorum backup now");
    fs::rename(&dir, &away).and_then(|()| fs::write(&dir, "")).unwrap();
    site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
    site.run("! kuorum backup now");
    let problem = site.sees(&["backup-behind", "backup-failed", "backup-tail"]).await;
    fs::remove_file(&dir).and_then(|()| fs::rename(&away, &dir)).unwrap();
    site.follows(&problem);
    site.recovers().await;
}

async fn old_backup() {
    let target = tempfile::tempdir().unwrap();
    let dir = format!("--backup-dir={}", target.path().display());
    let mut site = Site::started(1, &[&dir, "--backup-interval=100h", "--backup-full-interval=100h"]).await;
    site.run("kuorum backup now");
    site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
    site.set(0, "later", true);
    let problem = site.sees(&["backup-old"]).await;
    site.follows(&problem);
    site.recovers().await;
}

/// The disk of the backups fails to open them, from the daily read on.
async fn unreadable_backup() {
    const HOUR_S: u64 = 3_600;
    const BAD_DISK: &str = r#"
        #include <errno.h>
        #include <string.h>
        #include <unistd.h>
        int open(const char *path, int flags, ...);
        int open64(const char *path, int flags, int mode) {
            if (strstr(path, "-full/backup") && !access("HOME/unreadable", F_OK)) return errno = EIO, -1;
            return open(path, flags, mode);
        }"#;
    let target = tempfile::tempdir().unwrap();
    let mut site =
        Site::of(Cluster::new(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", target.path().display())]));
    let member = &mut site.cluster.members[0];
    let clock = ShortenedClock::of(member);
    let library = files::compile_library(member.home(), &BAD_DISK.replace("HOME", member.home().to_str().unwrap()));
    member.wrapper[1].push(format!(":{}", library.display()));
    let mut site = site.start().await;
    site.cluster.members[0].wait_for_log("verified backup");

    site.set(0, "unreadable", true);
    clock.jump_to(23 * HOUR_S);
    site.cluster.members[0].wait_for_log("its download failed");
    clock.jump_to(25 * HOUR_S);
    site.sees(&["backup-unverified"]).await;
    site.set(0, "unreadable", false);
    clock.jump_to(26 * HOUR_S);
    site.recovers().await;
}
