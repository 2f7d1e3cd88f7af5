//! Volumes that are mounted over, unmounted, missing, or on the wrong machine. A member changes no byte of one that is
//! not its own, and serves no empty or old store beside the real one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_with};
use kuorum_tests::random::{self, Random};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually, files, kv};

use crate::cluster::get;
use crate::cluster::second_cluster::wipe;
use crate::recovery::only_copy::status;

const ENDED_WITHIN: Duration = Duration::from_secs(60);
/// A lone member need not wait for its election, and flushes its store after a few writes.
const BUSY: [&str; 4] =
    ["--heartbeat-interval=20", "--election-timeout=200", "--snapshot-count=20", "--snapshot-catchup-entries=5"];
const EVENTS: [Event; 4] = [Event::MountOver, Event::Unmount, Event::Rename, Event::Swap];
/// The directories that an event hits, below a member's home. The last is a `--wal-dir`.
const TARGETS: [&str; 4] = ["data", "data/member", "data/member/wal", "wal"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    MountOver,
    Unmount,
    Rename,
    Swap,
}

/// The name that a member uses, the other volume, and the place of its own directory while that lacks the name.
struct Paths {
    name: PathBuf,
    other: PathBuf,
    away: PathBuf,
}

impl Event {
    fn prepare(self, Paths { name, other, away }: &Paths) {
        if self == Self::Unmount {
            swap(name, away, other);
            run("mount", "--bind", &[away, name]);
        }
    }

    fn happen(self, Paths { name, other, away }: &Paths) {
        match self {
            Self::MountOver => run("mount", "--bind", &[other, name]),
            Self::Unmount => run("umount", "--lazy", &[name]),
            Self::Rename => fs::rename(name, away).unwrap(),
            Self::Swap => swap(name, away, other),
        }
    }

    fn undo(self, Paths { name, other, away }: &Paths) {
        match self {
            Self::MountOver => run("umount", "--lazy", &[name]),
            Self::Rename => {
                assert!(!name.exists(), "the member has made the directory again");
                fs::rename(away, name).unwrap();
            }
            Self::Unmount | Self::Swap => swap(name, other, away),
        }
    }
}

fn run(program: &str, flag: &str, paths: &[&PathBuf]) {
    assert!(Command::new(program).arg(flag).args(paths).status().unwrap().success(), "{program} {paths:?}");
}

fn ask(member: &Member, words: &[&str]) -> Printed {
    run_with(&[], &[words, &["--endpoints", &member.endpoint()]].concat())
}

/// Moves the directory `name` to `to`, and `from` into its place.
fn swap(name: &Path, to: &Path, from: &Path) {
    fs::rename(name, to).unwrap();
    fs::rename(from, name).unwrap();
}

/// Puts keys until the member is gone, with compactions and defragmentations. Returns those that were acknowledged.
async fn write_until_gone(endpoint: &str, prefix: &str, seed: u64) -> Vec<(String, Vec<u8>)> {
    let (mut client, mut random, mut acknowledged) = (Client::new(endpoint), Random::new(seed), Vec::new());
    loop {
        let (key, bytes) = (format!("{prefix}{}", acknowledged.len()), *random.pick(&[10, 500, 3_000]));
        let value = random.bytes(bytes);
        let Ok(put) = client.kv.put(kv::put(key.clone(), value.clone())).await else { return acknowledged };
        acknowledged.push((key, value));
        if random.one_in(30) {
            let revision = put.into_inner().header.unwrap().revision;
            client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.ok();
            client.maintenance.defragment(pb::DefragmentRequest {}).await.ok();
        }
    }
}

/// A stopped member whose store has tables and value files.
async fn used_member(is_wal_apart: bool, value: &str) -> Member {
    let mut member = Member::new(&Subject::kuorum(), &BUSY);
    member.flags.extend(is_wal_apart.then(|| format!("--wal-dir={}", member.home().join("wal").display())));
    let client = member.start_ready().await;
    for number in 0..50 {
        client.put(&format!("k{number}"), &value.repeat(1 + number * 20)).await.unwrap();
    }
    client.put("k", value).await.unwrap();
    assert!(member.stop().success());
    member
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_member_whose_directory_loses_its_name_exits_and_changes_nothing_in_the_other_volume() {
    let mut random = Random::new(random::seed("volumes"));
    let mut members = [used_member(false, "own").await, used_member(true, "own").await];
    let stranger = used_member(false, "other").await;
    let others = TARGETS.map(|target| stranger.home().join(if target == "wal" { "data/member/wal" } else { target }));
    let mut acknowledged = [Vec::new(), Vec::new()];
    for round in 0..random::count("KUORUM_MOUNT_ROUNDS", EVENTS.len() * TARGETS.len()) {
        let (event, target) = (EVENTS[round % EVENTS.len()], round / EVENTS.len() % TARGETS.len());
        let number = usize::from(TARGETS[target] == "wal");
        let (member, case) = (&mut members[number], format!("round {round}: {event:?} of {}", TARGETS[target]));
        let (name, away) = (member.home().join(TARGETS[target]), member.home().join("away"));
        let paths = Paths { name, other: others[target].clone(), away };
        let before = files::contents(&paths.other);
        event.prepare(&paths);
        fs::remove_file(member.log_path()).unwrap();
        member.start_ready().await;
        let (endpoint, seed) = (member.endpoint(), random.number());
        let writer = std::thread::spawn(move || block_on(write_until_gone(&endpoint, &format!("r{round}/"), seed)));
        tokio::time::sleep(Duration::from_millis(random.below(500))).await;
        event.happen(&paths);
        // A stop rescues files, and flushes.
        if random.one_in(2) {
            member.signal("TERM");
        }
        let ended = member.exited_within(ENDED_WITHIN).unwrap_or_else(|| panic!("{case}: it goes on"));
        let log = member.log();
        assert!(!ended.success() && log.contains("has lost its name") && !log.contains("/proc/self"), "{case}: {log}");
        acknowledged[number].extend(writer.join().unwrap());
        event.undo(&paths);
        assert!(files::contents(&paths.other) == before, "{case}: the other volume has changed");
    }
    for (member, acknowledged) in members.iter_mut().zip(acknowledged) {
        let mut client = member.start_ready().await;
        assert_eq!(get(&mut client, "k", false).await.unwrap(), "own");
        for (key, value) in acknowledged {
            let found = client.kv.range(kv::get(key.clone())).await.unwrap().into_inner().kvs;
            assert!(found.first().is_some_and(|found| found.value == value), "{key} is lost");
        }
    }
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn no_backup_goes_below_the_mount_point_of_a_volume_that_was_unmounted() {
    let mut member = Member::new(&Subject::kuorum(), &BUSY);
    let [name, volume] = ["backups", "volume"].map(|dir| member.home().join(dir));
    let _disk = SmallDisk::mount(volume.clone(), 512);
    fs::create_dir(&name).unwrap();
    run("mount", "--bind", &[&volume, &name]);
    member.flags.push(format!("--backup-dir={}", name.display()));
    let client = member.start_ready().await;
    assert_eq!(ask(&member, &["backup", "now"]).code, 0);
    // Between its steps, the member does not keep the volume busy.
    eventually!(Command::new("umount").arg(&name).status().unwrap().success(), "the volume stays busy");
    client.put("k", "v").await.unwrap();
    let refused = ask(&member, &["backup", "now"]);
    assert!(refused.code != 0 && refused.err.contains("nothing is written there"), "{}", refused.err);
    assert!(status(&member).contains("nothing is written there") && files::below(&name).is_empty());
    run("mount", "--bind", &[&volume, &name]);
    assert_eq!(ask(&member, &["backup", "now"]).code, 0);
    member.kill();
    run("umount", "--lazy", &[&name]);
}

/// An earlier release did that to a volume that was mounted over its empty directory.
#[tokio::test]
#[ignore = "slow"]
async fn a_start_deletes_no_table_for_the_manifests_of_another_founding() {
    let mut member = used_member(false, "real").await;
    let (data, real) = (member.data_dir().to_owned(), member.home().join("real"));
    for _ in 0..3 {
        member.start_ready().await.put("k", "real").await.unwrap();
        member.stop();
    }
    fs::rename(&data, &real).unwrap();
    member.start_ready().await.put("k", "stray").await.unwrap();
    member.stop();
    let keyspaces = |dir: &Path| dir.join("member/store/keyspaces");
    files::copy(&keyspaces(&data).join("."), &keyspaces(&real));
    swap(&data, &member.home().join("stray"), &real);
    let before = files::contents(&data.join("member/store"));
    member.start();
    assert!(!member.exited_within(ENDED_WITHIN).expect("it is refused").success());
    assert!(member.log().contains("come from two starts of this member"), "{}", member.log_tail());
    assert!(files::contents(&data.join("member/store")) == before, "the start has changed the store");
}

#[tokio::test]
#[ignore = "slow"]
async fn one_boot_on_the_wrong_machine_does_not_spoil_a_volume() {
    let mut home = used_member(false, "at home").await;
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let wrong = &mut cluster.members[0];
    wrong.kill();
    wrong.set_data_dir(home.data_dir().to_owned());
    wrong.start();
    wrong.wait_for_log("counts on this machine");
    wrong.kill();
    // With the flags of kubeadm's first member, it has to be called.
    wrong.flags.retain(|flag| !flag.starts_with("--initial-cluster="));
    fs::remove_file(wrong.log_path()).unwrap();
    wrong.start();
    assert!(!wrong.exited_within(ENDED_WITHIN).expect("it exits").success());
    assert!(wrong.log().contains("attach its own volume"), "{}", wrong.log_tail());
    assert_eq!(get(&mut home.start_ready().await, "k", false).await.unwrap(), "at home");
}

#[tokio::test]
#[ignore = "slow"]
async fn members_without_volumes_found_nothing_beside_a_survivor_of_another_token() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--initial-cluster-token=second"]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    for member in &mut cluster.members[1..] {
        member.kill();
        fs::rename(member.data_dir(), member.home().join("volume")).unwrap();
        member.flags.retain(|flag| !flag.starts_with("--initial-cluster-token"));
        member.start();
    }
    for member in &mut cluster.members[1..] {
        member.wait_for_log("A bootstrap here would make a second cluster");
        swap(member.data_dir(), &member.home().join("hidden"), &member.home().join("volume"));
    }
    for member in &mut cluster.members[1..] {
        assert_eq!(get(&mut member.ready().await, "k", false).await.unwrap(), "v");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_that_was_left_in_the_flags_does_not_serve_the_old_state_again() {
    let mut member = Member::started(&Subject::kuorum(), &BUSY).await;
    let [file, backups, hidden] = ["old.db", "backups", "hidden"].map(|name| member.home().join(name));
    member.client().put("k", "old").await.unwrap();
    assert_eq!(ask(&member, &["snapshot", "save", file.to_str().unwrap()]).code, 0);
    wipe(&mut member);
    fs::create_dir(&backups).unwrap();
    member.flags.extend([format!("--restore-from={}", file.display()), format!("--backup-dir={}", backups.display())]);
    member.start_ready().await.put("k", "new").await.unwrap();
    assert_eq!(ask(&member, &["backup", "now"]).code, 0);
    wipe(&mut member);
    member.start();
    member.wait_for_log("--restore-from would bring back an old state");
    assert!(status(&member).contains("would bring back an old state"), "{}", status(&member));

    // Another bump gives another cluster id.
    wipe(&mut member);
    member.flags.extend(["--bump-revision=1000", "--mark-compacted"].map(str::to_owned));
    member.start();
    member.wait_for_log("--restore-from would bring back an old state");
    member.flags.truncate(member.flags.len() - 2);

    // The backups are out of reach at the start, and come back later.
    wipe(&mut member);
    fs::rename(&backups, &hidden).unwrap();
    let client = member.start_ready().await;
    for _ in 0..5 {
        client.put("k", "stray").await.unwrap();
    }
    fs::rename(&hidden, &backups).unwrap();
    ask(&member, &["backup", "list"]);
    eventually!(status(&member).contains("backups of an earlier history"), "{}", status(&member));

    wipe(&mut member);
    member.flags.push("--initial-cluster-token=on-purpose".to_owned());
    assert_eq!(get(&mut member.start_ready().await, "k", false).await.unwrap(), "old");
}
