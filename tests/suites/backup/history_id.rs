//! A cluster knows which backups are its own, and acts on what its target shows of other clusters.

use std::fs;
use std::path::Path;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{self, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use serde_json::Value;

use crate::backup::histories::{problem, status};
use crate::backup::restore_points::{POLL, Target, list, now, put};
use crate::cluster::auto_join::settles;
use crate::restore::snapshots::{done, kuorum};

/// With these flags a new member gets a Raft snapshot, and so never sees the entries of earlier members.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
const FORCE: &str = "--force-new-cluster";

fn history_id(member: &Member) -> String {
    status(member)["history_id"].as_str().unwrap().to_owned()
}

/// Returns the history IDs in a listing, oldest first.
fn histories(listing: &Value) -> Vec<&str> {
    listing["clusters"].as_array().unwrap().iter().map(|cluster| cluster["history"].as_str().unwrap()).collect()
}

fn restore_from(source: &Path) -> String {
    format!("--restore-from={}", source.display())
}

fn wipe(member: &mut Member) {
    member.kill();
    fs::remove_dir_all(member.data_dir()).ok();
}

async fn value(member: &Member) -> String {
    let found = member.client().kv.range(kv::get("key")).await.unwrap().into_inner();
    String::from_utf8(found.kvs[0].value.to_vec()).unwrap()
}

/// Waits until `status` says that the backups of this history have writes that the member lacks.
async fn check_reports_writes_of(member: &Member, history_id: &str) {
    eventually!(every = POLL, problem(member, "backup-ahead").is_some(), "{}", member.log_tail());
    let reported = problem(member, "backup-ahead").unwrap();
    assert!(reported["advice"].as_str().unwrap().contains(history_id), "{reported}");
}

async fn put_new(member: &Member) {
    put(member, "new").await;
}

/// Backs up the value `old`, and then a change. Returns the wiped member, and a copy of the target without the change.
async fn member_with_old_copy(target: &Target, change: impl AsyncFn(&Member)) -> (Member, Target) {
    let mut member = target.member().await;
    put(&member, "old").await;
    now(&member, &[]);
    member.stop();
    let copy = Target::new();
    fs::remove_dir(&copy.dir).unwrap();
    files::copy(&target.dir, &copy.dir);

    member.restart().await;
    change(&member).await;
    now(&member, &[]);
    wipe(&mut member);
    (member, copy)
}

#[tokio::test]
#[ignore = "slow"]
async fn the_id_outlasts_all_disks() {
    let target = Target::new();
    let flags = [&[target.flag.as_str(), "--auto-join"][..], &SHORT_LOG].concat();
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &flags).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    now(&cluster.members[0], &[]);
    let id = history_id(&cluster.members[0]);

    for number in 0..3 {
        for _ in 0..12 {
            put(&cluster.members[number], "old").await;
        }
        wipe(&mut cluster.members[number]);
        cluster.members[number].start();
        settles(&cluster, 3).await;
    }

    put(&cluster.members[0], "new").await;
    for member in &cluster.members {
        now(member, &[]);
        assert_eq!((history_id(member), problem(member, "earlier-history")), (id.clone(), None));
    }
    assert_eq!(histories(&target.list()), [&id]);
    assert!(kuorum(&["backup", "list", target.dir.to_str().unwrap()]).stderr.contains(&id));
    assert_eq!(target.value(&[]).await, "new");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_and_a_forced_start_renew_the_id_that_every_command_prints() {
    let target = Target::new();
    let mut member = target.member().await;
    let usual = member.flags.clone();
    let mut ids = Vec::new();
    for recovery in [restore_from(&target.dir), FORCE.to_owned(), FORCE.to_owned()] {
        put(&member, &ids.len().to_string()).await;
        now(&member, &[]);
        ids.push(history_id(&member));

        if recovery.starts_with("--restore-from") {
            wipe(&mut member);
        }
        member.flags = [&usual[..], &[recovery]].concat();
        member.restart().await;
    }

    assert_eq!(history_id(&member), ids[2], "a flag that is left behind keeps the ID");
    assert_eq!(histories(&target.list()), ids);
    assert_eq!(histories(&list(&member)).last().unwrap(), &ids[2]);
    let printed_status = kuorum(&["status", "--verbose", "--endpoints", &member.endpoint()]).stdout;
    assert!(printed_status.contains(&ids[2]), "{printed_status}");
    let printed_list = done(kuorum(&["backup", "list", target.dir.to_str().unwrap()]));
    for (number, id) in ids.iter().enumerate() {
        assert!(printed_list.contains(id), "{printed_list}");
        assert_eq!(target.value(&["--restore-cluster", id]).await, number.to_string());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_is_finalized_continues_the_chain_of_its_backups() {
    let target = Target::new();
    let mut member = Member::started(&Subject::kuorum(), &[&target.flag, "--max-feature-level=11"]).await;
    put(&member, "before").await;
    now(&member, &[]);
    let before = target.list();

    member.flags.pop();
    member.restart().await;
    done(kuorum(&["upgrade", "finalize", "--endpoints", &member.endpoint()]));
    member.wait_for_log("recorded the history ID");
    put(&member, "after").await;
    assert!(now(&member, &[]).contains("(incremental, "), "{}", member.log_tail());
    assert_eq!(histories(&before), [history_id(&member)]);
    assert_eq!(histories(&target.list()), histories(&before));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_from_an_old_copy_stops_until_the_operator_chooses() {
    let target = Target::new();
    let (mut member, copy) = member_with_old_copy(&target, put_new).await;
    member.flags.push(restore_from(&copy.dir));
    member.start();
    member.wait_for_log("--backup-to has later writes than --restore-from");
    assert!(member.log().contains("add --restore-revision=2"), "{}", member.log_tail());
    assert!(!member.data_dir().join("member/store").exists());

    member.flags.push("--restore-revision=2".to_owned());
    member.restart().await;
    assert_eq!(value(&member).await, "old");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_was_restored_offline_from_an_old_copy_reports_the_later_writes() {
    let target = Target::new();
    let (mut member, copy) = member_with_old_copy(&target, put_new).await;
    done(copy.restore(&member, &["--notify-clients"]));
    member.restart().await;
    eventually!(every = POLL, problem(&member, "backup-ahead").is_some(), "{}", member.log_tail());
    let reported = problem(&member, "backup-ahead").unwrap();
    assert!(reported["text"].as_str().unwrap().contains("up to revision 3"), "{reported}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_later_change_of_users_stops_a_restore_too() {
    let target = Target::new();
    let (mut member, copy) = member_with_old_copy(&target, async |member| {
        make_all(&member.client().channel, &[login::add_user("later", "")], None).await;
    })
    .await;
    member.flags.push(restore_from(&copy.dir));
    member.start();
    member.wait_for_log("--backup-to has later writes than --restore-from");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_that_is_restored_on_new_machines_reports_the_later_writes() {
    let target = Target::new();
    let mut member = target.member().await;
    put(&member, "old").await;
    let file = target.home.path().join("old.db");
    done(kuorum(&["snapshot", "save", file.to_str().unwrap(), "--endpoints", &member.endpoint()]));
    put(&member, "new").await;
    now(&member, &[]);
    let lost_id = history_id(&member);
    member.kill();

    let restored = Member::started(&Subject::kuorum(), &[&target.flag, &restore_from(&file)]).await;
    check_reports_writes_of(&restored, &lost_id).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_forced_member_reports_the_writes_of_one_that_was_forced_before_it() {
    let target = Target::new();
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[&target.flag]).await;
    put(&cluster.members[0], "shared").await;
    cluster.members.iter().for_each(|member| drop(now(member, &[])));
    cluster.kill();
    let [first, second] = &mut cluster.members[..] else { unreachable!() };

    first.flags.push(FORCE.to_owned());
    first.restart().await;
    put(first, "only here").await;
    now(first, &[]);
    let lost_id = history_id(first);
    first.kill();

    second.flags.push(FORCE.to_owned());
    second.restart().await;
    check_reports_writes_of(second, &lost_id).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn two_clusters_on_one_target_are_a_warning_until_one_is_chosen() {
    let target = Target::new();
    let member = target.member().await;
    put(&member, "real").await;
    now(&member, &[]);
    let mut rehearsal = Member::started(&Subject::kuorum(), &[&target.flag, &restore_from(&target.dir)]).await;
    for (writer, value) in [(&rehearsal, "rehearsed"), (&member, "real again"), (&rehearsal, "rehearsed again")] {
        put(writer, value).await;
        now(writer, &[]);
    }
    for cluster in [&member, &rehearsal] {
        list(cluster);
        assert_eq!(problem(cluster, "backup-shared").unwrap()["severity"], "warning");
    }

    rehearsal.kill();
    done(kuorum(&["backup", "accept-history", "--endpoints", &member.endpoint()]));
    assert_eq!(problem(&member, "backup-shared"), None);
    assert_eq!(target.value(&[]).await, "real again");
}

#[tokio::test]
#[ignore = "slow"]
async fn members_that_restore_different_states_of_a_live_target_form_one_cluster() {
    let target = Target::new();
    let source = target.member().await;
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[&restore_from(&target.dir), "--notify-clients"]);
    put(&source, "first").await;
    now(&source, &[]);
    cluster.members[0].start();
    cluster.members[0].wait_for_log("restored snapshot");

    put(&source, "later").await;
    now(&source, &[]);
    cluster.members[1..].iter_mut().for_each(Member::start);
    for member in &mut cluster.members {
        member.ready().await;
        assert_eq!(value(member).await, "first");
    }
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_scale_up_sets_aside_the_volumes_of_the_parent() {
    let target = Target::new();
    let file = target.home.path().join("members");
    let flags = [&target.flag, "--auto-join", &format!("--desired-members={}", file.display())];
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &flags);
    let entries = Vec::from_iter(cluster.members.iter().map(|member| format!("{}={}", member.name, member.peer_url())));
    let desire = |count: usize| fs::write(&file, entries[..count].join("\n")).unwrap();
    desire(3);
    cluster.start().await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;

    // One surplus member learns of its removal, and the other does not.
    cluster.members[2].kill();
    desire(1);
    cluster.members[1].stop();
    settles(&cluster, 1).await;
    now(&cluster.members[0], &[]);
    cluster.kill();

    let first = &mut cluster.members[0];
    wipe(first);
    first.flags.extend([restore_from(&target.dir), format!("--initial-cluster={}", entries[0])]);
    first.start_ready().await;

    desire(3);
    cluster.members[1..].iter_mut().for_each(Member::start);
    settles(&cluster, 3).await;
    for member in &cluster.members[1..] {
        assert!(member.data_dir().join("member/set-aside-1").exists(), "{}", member.log_tail());
    }
}
