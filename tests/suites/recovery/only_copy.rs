//! The majority is wrong, or one member is forced. Kuorum must keep the only copy of acknowledged writes, and say where it is.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};

use crate::cluster::auto_join::settles;
use crate::cluster::get;
use crate::cluster::second_cluster::wipe;
use crate::storage::corrupt_members::rebuild;

const ENDED_WITHIN: Duration = Duration::from_secs(60);
const FORCE: &str = "--force-new-cluster";

pub(crate) fn status(member: &Member) -> String {
    run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out
}

pub(crate) fn copy_of(member: &Member) -> PathBuf {
    member.data_dir().join("member/set-aside-1")
}

/// The value of a key in the snapshot that salvage makes of a data directory.
pub(crate) async fn salvaged(data_dir: &Path, key: &str) -> String {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("salvaged.db").display().to_string();
    let printed = run_with(&[], &["snapshot", "salvage", "--data-dir", data_dir.to_str().unwrap(), &file]);
    assert!(Path::new(&file).exists(), "{}{}", printed.out, printed.err);
    let restored = Member::started(&Subject::kuorum(), &[&format!("--restore-from={file}")]).await;
    get(&mut restored.client(), key, false).await.unwrap()
}

/// Forces a member that misses the quorum of the others, since its flags name no peer, and it remembers none.
pub(crate) async fn force_beside_the_others(member: &mut Member) {
    member.kill();
    fs::remove_file(member.data_dir().join("member/peers")).unwrap();
    member.flags.retain(|flag| !flag.starts_with("--initial-cluster="));
    // It exists after a refusal.
    fs::remove_file(member.data_dir().join("member/force-flag")).ok();
    member.flags.push(FORCE.to_owned());
    member.start_ready().await;
}

async fn remove(cluster: &Cluster, through: usize, id: u64) {
    let mut client = cluster.client(through);
    eventually!(client.cluster.member_remove(pb::MemberRemoveRequest { id }).await.is_ok(), "it is not removed");
}

#[tokio::test]
#[ignore = "slow"]
async fn real_data_outlives_a_cluster_that_was_founded_while_no_volume_was_mounted() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    cluster.client(0).put_for_sure(kv::put("precious", "real")).await;
    let id = cluster.id(0).await;
    cluster.kill();
    let disk = cluster.members[0].home().join("disk");
    fs::rename(cluster.members[0].data_dir(), &disk).unwrap();
    cluster.members[1..].iter_mut().for_each(wipe);
    cluster.start().await;
    assert_eq!(cluster.id(0).await, id, "both foundings have etcd's ids");
    cluster.client(1).put_for_sure(kv::put("k", "v")).await;
    cluster.aligned().await;

    wipe(&mut cluster.members[0]);
    fs::rename(&disk, cluster.members[0].data_dir()).unwrap();
    cluster.members[0].start();
    cluster.members[0].wait_for_log("is of another history");
    eventually!(status(&cluster.members[1]).contains("another history"), "the empty side passes for healthy");
    assert!(cluster.members.iter_mut().all(Member::is_running));

    // A removal by the wrong cluster counts for nothing.
    cluster.members[0].kill();
    remove(&cluster, 1, id).await;
    fs::remove_file(cluster.members[0].log_path()).unwrap();
    cluster.members[0].start();
    cluster.members[0].wait_for_log("is of another history");
    assert!(!copy_of(&cluster.members[0]).exists());

    // The operator insists.
    cluster.members[0].kill();
    rebuild(&cluster.members[0]);
    cluster.members[0].start();
    settles(&cluster, 3).await;
    let copy = copy_of(&cluster.members[0]);
    eventually!(status(&cluster.members[1]).contains(copy.to_str().unwrap()), "the copy is not named");
    cluster.members[0].wait_for_log("the former data is kept");
    assert_eq!(salvaged(&copy, "precious").await, "real");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_one_member_that_was_not_rolled_back_keeps_its_writes() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.aligned().await;
    cluster.kill();
    for member in &cluster.members[1..] {
        assert!(
            Command::new("cp")
                .arg("-a")
                .arg(member.data_dir())
                .arg(member.home().join("old"))
                .status()
                .unwrap()
                .success()
        );
    }
    cluster.start().await;
    cluster.client(0).put_for_sure(kv::put("precious", "real")).await;
    cluster.aligned().await;
    cluster.kill();
    for member in &mut cluster.members[1..] {
        wipe(member);
        fs::rename(member.home().join("old"), member.data_dir()).unwrap();
        member.start();
    }
    cluster.members[1].ready().await;
    for _ in 0..20 {
        cluster.client(1).put_for_sure(kv::put("later", "v")).await;
    }
    // As after the alarm CORRUPT, which names the minority.
    fs::write(cluster.members[0].data_dir().join("member/damaged"), "it differs").unwrap();
    cluster.members[0].start();
    settles(&cluster, 3).await;
    cluster.members[0].wait_for_log("the former data is kept");
    eventually!(status(&cluster.members[1]).contains("critical"), "{}", status(&cluster.members[1]));
    assert_eq!(salvaged(&copy_of(&cluster.members[0]), "precious").await, "real");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_that_the_cluster_has_all_of_is_deleted() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.aligned().await;
    cluster.members[0].kill();
    fs::write(cluster.members[0].data_dir().join("member/damaged"), "rot").unwrap();
    cluster.members[0].start();
    cluster.members[0].wait_for_log("set the former data aside");
    cluster.members[0].wait_for_log("deleted the former data");
    assert!(!copy_of(&cluster.members[0]).exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_forced_member_is_refused_beside_a_quorum_and_stops_none_that_it_has_missed() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    cluster.members[0].kill();
    cluster.client(1).put_for_sure(kv::put("precious", "real")).await;
    cluster.members[0].flags.push(FORCE.to_owned());
    cluster.members[0].start();
    assert!(!cluster.members[0].exited_within(ENDED_WITHIN).expect("it is refused").success());
    assert!(cluster.members[0].log().contains("the cluster has a quorum"), "{}", cluster.members[0].log_tail());

    force_beside_the_others(&mut cluster.members[0]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    for member in &mut cluster.members[1..] {
        member.wait_for_log("this member's data differs from that of its peers");
        assert_eq!(get(&mut member.ready().await, "precious", false).await.unwrap(), "real");
    }
    eventually!(status(&cluster.members[1]).contains("--force-new-cluster"), "the split brain is not reported");
    eventually!(status(&cluster.members[0]).contains("both sides take writes"), "the forced side passes for healthy");
    assert!(status(&cluster.members[0]).contains("critical"));

    // The majority has served since it learned of the drop, so a restart does not end it.
    cluster.members[1].restart().await;

    // The printed remedy, for the forced side.
    cluster.members[1..].iter_mut().for_each(Member::kill);
    rebuild(&cluster.members[1]);
    cluster.members[1].start();
    settles(&cluster, 2).await;
    eventually!(!status(&cluster.members[0]).contains("both sides take writes"), "the report stays");
    assert_eq!(salvaged(&copy_of(&cluster.members[1]), "precious").await, "real");
}

#[tokio::test]
#[ignore = "slow"]
async fn dropped_members_that_return_stay_out_of_raft_until_one_is_forced() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    cluster.client(1).put_for_sure(kv::put("k", "v")).await;
    cluster.aligned().await;
    cluster.kill();
    let (survivor, dropped) = cluster.members.split_first_mut().unwrap();
    survivor.flags.push(FORCE.to_owned());
    survivor.start_ready().await;
    // In the second round they have only their own records.
    for _ in 0..2 {
        for member in dropped.iter_mut() {
            member.kill();
            fs::remove_file(member.log_path()).unwrap();
            member.start();
            member.wait_for_log("so it stays out of Raft");
        }
        for member in dropped.iter() {
            assert!(status(member).contains("stays out of Raft"), "{}", status(member));
            assert!(!member.log().contains("ready to serve client requests") && !copy_of(member).exists());
        }
        survivor.kill();
    }
    dropped[0].flags.push(FORCE.to_owned());
    assert_eq!(get(&mut dropped[0].restart().await, "k", false).await.unwrap(), "v");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dropped_member_is_rebuilt_as_advised_while_the_other_one_runs() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.kill();
    cluster.members[0].flags.push(FORCE.to_owned());
    cluster.members[0].start_ready().await;
    for member in &mut cluster.members[1..] {
        member.start();
        member.wait_for_log("so it stays out of Raft");
    }
    cluster.members[1].kill();
    rebuild(&cluster.members[1]);
    cluster.members[1].start();
    settles(&cluster, 2).await;
}

/// Slows down the start of threads, and stretches the time in which Linux refuses them because of an `exec`.
const SLOW_EXEC: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

static _Atomic int is_in_exec;

int execvp(const char *file, char *const arguments[]) {
    is_in_exec = 1;
    close(creat(getenv("HAS_RESTARTED"), 0600));
    sleep(1);
    unsetenv("LD_PRELOAD");
    int (*next)(const char *, char *const[]) = dlsym(RTLD_NEXT, "execvp");
    return next(file, arguments);
}

int pthread_create(void *thread, const void *attributes, void *start, void *argument) {
    if (gettid() == getpid()) usleep(100000);
    if (is_in_exec) return EAGAIN;
    int (*next)(void *, const void *, void *, void *) = dlsym(RTLD_NEXT, "pthread_create");
    return next(thread, attributes, start, argument);
}
"#;

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_excluded_while_it_starts_its_threads_waits_with_its_data() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.kill();
    cluster.members[0].flags.push(FORCE.to_owned());
    cluster.members[0].start_ready().await;

    let dropped = &mut cluster.members[1];
    let has_restarted = dropped.home().join("has-restarted");
    dropped.preload(&files::compile_library(dropped.home(), SLOW_EXEC), "HAS_RESTARTED", &has_restarted);
    dropped.start();
    eventually!(
        !dropped.is_running() || dropped.log().contains("so it stays out of Raft"),
        "the member is not excluded"
    );
    assert!(dropped.is_running(), "{}", dropped.log_tail());
    assert!(has_restarted.exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_was_restored_alone_reports_the_quorum_of_its_former_peers() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let restored = &mut cluster.members[0];
    let file = restored.home().join("saved.db").display().to_string();
    assert_eq!(run_with(&[], &["snapshot", "save", &file, "--endpoints", &restored.endpoint()]).code, 0);
    wipe(restored);
    restored.flags = vec![format!("--restore-from={file}")];
    restored.start_ready().await;
    eventually!(status(&cluster.members[0]).contains("both sides take writes"), "the restored side passes for healthy");
    cluster.members[1..].iter_mut().for_each(Member::kill);
    eventually!(!status(&cluster.members[0]).contains("critical"), "the report stays");
}

#[tokio::test]
async fn a_forced_member_applies_its_wal_and_then_raises_the_revision() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    for value in ["1", "2", "3"] {
        member.client().put("k", value).await.unwrap();
    }
    member.kill();
    member.flags.extend([FORCE, "--bump-revision=1000", "--mark-compacted"].map(str::to_owned));
    for is_forced in [true, false] {
        let mut client = member.start_ready().await;
        let read = |revision| pb::RangeRequest { key: "k".into(), revision, ..pb::RangeRequest::default() };
        let found = client.kv.range(read(0)).await.unwrap().into_inner();
        assert_eq!((&found.kvs[0].value[..], found.kvs[0].mod_revision), (&b"3"[..], 4));
        assert_eq!(found.header.unwrap().revision, if is_forced { 1_004 } else { 1_005 });
        assert!(client.kv.range(read(4)).await.unwrap_err().message().contains("compacted"));
        client.put("other", "v").await.unwrap();
        member.kill();
        member.flags.clear();
    }
}

#[tokio::test]
async fn the_retry_of_a_forced_start_with_a_corrupt_record_must_raise_the_revision() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    member.client().put("k", "v").await.unwrap();
    member.kill();
    fs::write(member.data_dir().join("member/forcing"), r#"{"intent":{"role":"#).unwrap();

    member.flags.push(FORCE.to_owned());
    member.start();
    assert!(!member.exited_within(ENDED_WITHIN).expect("the start is refused").success());
    assert!(member.log().contains("start with both --force-new-cluster and --notify-clients"), "{}", member.log_tail());

    member.flags.push("--notify-clients".to_owned());
    let found = member.start_ready().await.kv.range(kv::get("k")).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].value, "v");
    assert!(found.header.unwrap().revision > 1_000_000_000);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_start_of_etcd_by_mistake_leaves_the_member_usable() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    member.client().put("k", "v").await.unwrap();
    // The second round has the directory of an earlier release, which does not keep etcd out.
    for is_guarded in [true, false] {
        member.stop();
        let snap = member.data_dir().join("member/snap");
        if !is_guarded {
            fs::remove_file(&snap).unwrap();
        }
        member.subject = Subject::etcd();
        member.start();
        assert!(!member.exited_within(ENDED_WITHIN).expect("etcd fails").success());
        assert_eq!(snap.is_file(), is_guarded);
        member.subject = Subject::kuorum();
        assert_eq!(get(&mut member.start_ready().await, "k", false).await.unwrap(), "v");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_heals_after_one_boot_without_its_wal_volume() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--auto-join"]);
    let wal_dir = cluster.members[0].home().join("wal");
    let disk = cluster.members[0].home().join("disk");
    cluster.members[0].flags.push(format!("--wal-dir={}", wal_dir.display()));
    cluster.start().await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.members[0].kill();
    fs::rename(&wal_dir, &disk).unwrap();
    cluster.members[0].start();
    settles(&cluster, 3).await;
    cluster.members[0].stop();
    fs::remove_dir_all(&wal_dir).unwrap();
    fs::rename(&disk, &wal_dir).unwrap();
    cluster.members[0].start();
    settles(&cluster, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_forgotten_wal_dir_is_no_reason_for_a_rebuild() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--auto-join"]);
    let flag = format!("--wal-dir={}", cluster.members[0].home().join("wal").display());
    cluster.members[0].flags.push(flag.clone());
    cluster.start().await;
    let id = cluster.id(0).await;
    let member = &mut cluster.members[0];
    member.kill();
    member.flags.retain(|other| *other != flag);
    let flags = member.arguments();
    let command =
        Vec::from_iter(["member", "rebuild"].into_iter().chain(flags.iter().map(|flag| flag.to_str().unwrap())));
    assert!(run_with(&[], &command).refusal().contains(&flag));
    member.start();
    assert!(!member.exited_within(ENDED_WITHIN).expect("it is refused").success());
    assert!(member.log().contains(&format!("pass {flag}")), "{}", member.log_tail());
    member.flags.push(flag);
    member.start_ready().await;
    assert_eq!(cluster.id(0).await, id);
}

#[tokio::test]
async fn a_wal_may_move_and_the_copy_that_it_leaves_is_refused() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    member.stop();
    let moved = member.home().join("moved");
    files::copy(&member.data_dir().join("member/wal"), &moved);
    member.flags.push(format!("--wal-dir={}", moved.display()));
    member.start_ready().await.put("k", "v").await.unwrap();
    member.kill();
    let flag = member.flags.pop().unwrap();
    let file = member.home().join("salvaged.db").display().to_string();
    let dir = member.data_dir().to_str().unwrap();
    assert!(run_with(&[], &["snapshot", "salvage", &file, "--data-dir", dir]).refusal().contains(&flag));
    member.start();
    assert!(!member.exited_within(ENDED_WITHIN).expect("it is refused").success());
    assert!(member.log().contains(&format!("pass {flag}")), "{}", member.log_tail());
    member.flags.push(flag);
    assert_eq!(get(&mut member.start_ready().await, "k", false).await.unwrap(), "v");
}
