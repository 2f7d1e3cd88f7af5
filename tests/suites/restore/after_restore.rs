//! A restored or migrated cluster needs no further step: its feature level, its backup schedule, and its warnings.

use std::path::{Path, PathBuf};

use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::{etcdctl, save};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, backup, run_with};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files};
use serde_json::Value;

use crate::backup::retention::{backups, files as names_in, take_full};
use crate::plugin::{FAR_DEADLINE, POLL, load_script, prepared, put, script, slot, stands};
use crate::restore::plugins_and_quota::{restore, restore_with_etcdutl};

/// Makes a member speak and write what the release before feature level 12 does.
const AS_EARLIER_RELEASE: &str = "--max-feature-level=11";
/// A schedule that takes no backups itself, and deletes all but the newest.
const KEEPS_ONE: &str = "planBackup() {
    return { ...kuorum.backups({ full: 'daily', keep: '1 last' }), action: 'none', nextCallInMs: 1000 };
}";
const STALE_WATCHERS_IN_LOG: &str = "the cluster was restored without --notify-clients";

/// Returns the codes of the problems in `kuorum status`, except for notes and for those that a busy machine causes.
fn warnings(member: &Member) -> Vec<String> {
    // A warning makes the exit code 1.
    let printed = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]);
    let status: Value = serde_json::from_str(&printed.out).unwrap_or_else(|_| panic!("{printed:?}"));
    let problems = status["problems"].as_array().unwrap().iter();
    let warnings = problems.filter(|problem| problem["severity"] != "note" && !is_caused_by_load(problem));
    warnings.map(|problem| problem["code"].as_str().unwrap().to_owned()).collect()
}

pub(crate) fn has_warning(member: &Member, code: &str) -> bool {
    warnings(member).iter().any(|found| found == code)
}

/// Returns true for a problem in `kuorum status` that a busy test machine may cause.
pub(super) fn is_caused_by_load(problem: &Value) -> bool {
    problem["code"] == "slow-disk" || problem["code"] == "member-stalled"
}

fn upgrade(member: &Member, command: &str) -> Value {
    run_with(&[], &["upgrade", command, "--endpoints", &member.endpoint(), "--output=json"]).json()
}

/// Starts two of three members, and waits until both have the highest feature level.
async fn start_two_and_await_highest_level(cluster: &mut Cluster) {
    cluster.members[..2].iter_mut().for_each(Member::start);
    for member in &mut cluster.members[..2] {
        member.ready().await;
        await_highest_level(member).await;
    }
}

async fn await_highest_level(member: &Member) {
    // The cluster's own `level_max` is null while a member is missing.
    let is_highest = |status: Value| {
        let members = status["members"].as_array().unwrap();
        members.iter().any(|member| member["level_max"] == status["level"])
    };
    eventually!(every = POLL, is_highest(upgrade(member, "status")), "{}", upgrade(member, "status"));
}

/// Loads a guard that counts the keys of each delete, which needs a feature level above 0.
fn load_guard(member: &Member, flags: &[&str]) -> Printed {
    let load = ["load", "builtin:admission-guard", r#"--config-json={"delete_keys_max": 2}"#];
    ask(member, &[&load[..], &FAR_DEADLINE, flags].concat())
}

/// Checks that the guard refuses a delete of three keys, and admits a delete of two.
async fn assert_guard_counts_deletes(cluster: &Cluster) {
    for key in ["/app/a/1", "/app/a/2", "/app/b/1"] {
        put(cluster, 0, key, "value").await.unwrap();
    }
    let delete = |prefix| etcdctl(&cluster.members[0].endpoint(), &["del", "--prefix", prefix]);
    let refused = delete("/app/");
    assert!(refused.stderr.contains("at most 2 may be deleted"), "{refused:?}");
    let admitted = delete("/app/a/");
    assert_eq!(admitted.stdout, "2\n", "{admitted:?}");
}

/// Writes a key, and saves a snapshot in the member's home.
async fn snapshot_of(member: &Member) -> PathBuf {
    member.client().put("key", "value").await.unwrap();
    save(&member.endpoint(), member.home(), "saved.db")
}

fn restore_from(source: &Path) -> String {
    format!("--restore-from={}", source.display())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn two_of_three_restored_members_reach_the_highest_level() {
    let source = Member::started(&Subject::kuorum(), &[]).await;
    load_guard(&source, &[]).json();
    ask(&source, &["activate", "admission-guard"]).json();
    let snapshot = snapshot_of(&source).await;

    let by_flag = Cluster::new(&Subject::kuorum(), 3, &[&restore_from(&snapshot)]);
    let by_etcdutl = Cluster::new(&Subject::kuorum(), 3, &[]);
    for member in &by_etcdutl.members {
        restore_with_etcdutl(member, &snapshot, &[]);
    }
    for mut cluster in [by_flag, by_etcdutl] {
        start_two_and_await_highest_level(&mut cluster).await;
        assert_guard_counts_deletes(&cluster).await;

        cluster.members[2].start_ready().await;
        await_highest_level(&cluster.members[2]).await;
        cluster.aligned().await;
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn two_of_three_members_that_take_over_from_etcd_reach_the_highest_level() {
    let mut cluster = Cluster::started(&Subject::etcd(), 3, &[]).await;
    put(&cluster, 0, "key", "value").await.unwrap();
    cluster.aligned().await;
    for member in &mut cluster.members {
        member.kill();
        member.subject = Subject::kuorum();
    }

    start_two_and_await_highest_level(&mut cluster).await;
    let loaded = load_guard(&cluster.members[0], &["--wait=1"]);
    assert!(loaded.err.contains("is not ready on every member"), "{loaded:?}");
    prepared(&cluster, 0, "admission-guard", "candidate", 2).await;
    ask(&cluster.members[0], &["activate", "admission-guard", "--allow-missing-members"]).json();
    assert_guard_counts_deletes(&cluster).await;

    cluster.members[2].start_ready().await;
    await_highest_level(&cluster.members[2]).await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_cluster_that_an_earlier_release_has_restored_or_taken_over_waits_for_finalize() {
    let mut taken_over = Member::started(&Subject::etcd(), &[]).await;
    let snapshot = snapshot_of(&taken_over).await;
    taken_over.kill();
    taken_over.subject = Subject::kuorum();
    let restored = Member::new(&Subject::kuorum(), &[&restore_from(&snapshot)]);

    for member in &mut [taken_over, restored] {
        member.flags.push(AS_EARLIER_RELEASE.to_owned());
        member.start_ready().await;
        await_highest_level(member).await;

        member.flags.clear();
        member.restart().await.put("key", "upgraded").await.unwrap();
        assert_eq!(upgrade(member, "status")["can_finalize"], true);
        assert_eq!(upgrade(member, "finalize")["previous_level"], 11);
    }
}

/// Enforces the schedule [`KEEPS_ONE`] and takes a full backup. Returns its id.
async fn back_up_with_schedule(cluster: &Cluster) -> String {
    load_script(cluster, 0, &script("backup-schedule", KEEPS_ONE), &[]).json();
    ask(&cluster.members[0], &["activate", "own"]).json();
    take_full(cluster, 0).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restored_schedule_stays_on_and_deletes_only_the_backups_of_the_new_cluster() {
    let target = tempfile::tempdir().unwrap();
    let backup_to = format!("--backup-to={}", target.path().display());
    let parent = Cluster::started(&Subject::kuorum(), 1, &[&backup_to]).await;
    let of_parent = back_up_with_schedule(&parent).await;
    drop(parent);

    let flags = [&backup_to, &restore_from(target.path()), "--notify-clients"];
    let child = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    assert_eq!(slot(&prepared(&child, 0, "own", "current", 1).await, "current"), stands(1, "enforce"));
    let older = take_full(&child, 0).await;
    let newer = take_full(&child, 0).await;

    // The flags would keep it for five days. If they have taken a backup before the plugin was ready, its first
    // deletions are held.
    let is_deleted = || {
        backups(&child.members[0], &["now", "--accept-retention"]);
        !names_in(target.path()).contains(&older)
    };
    eventually!(every = POLL, is_deleted(), "{}", backups(&child.members[0], &["list"]));
    let kept = names_in(target.path());
    assert!(kept.contains(&of_parent) && kept.contains(&newer), "{kept:?}");
    eventually!(every = POLL, warnings(&child.members[0]).is_empty(), "{:?}", warnings(&child.members[0]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rehearsal_writes_nothing_to_the_target_of_production_and_plugin_off_ends_its_warning() {
    let target = tempfile::tempdir().unwrap();
    let plugin_dirs = format!("--plugin-dirs=archive={}", target.path().display());
    let production = Cluster::started(&Subject::kuorum(), 1, &[&plugin_dirs]).await;
    ask(&production.members[0], &["load", "builtin:backup-dir", "--files=backups=archive"]).json();
    ask(&production.members[0], &["activate", "backup-dir"]).json();
    back_up_with_schedule(&production).await;
    drop(production);
    let before = files::contents(target.path());

    let mut rehearsal = Cluster::started(&Subject::kuorum(), 1, &[&plugin_dirs, &restore_from(target.path())]).await;
    assert_eq!(slot(&prepared(&rehearsal, 0, "own", "current", 1).await, "current"), stands(1, "enforce"));
    assert_eq!(slot(&prepared(&rehearsal, 0, "backup-dir", "current", 1).await, "current"), stands(1, "off"));
    put(&rehearsal, 0, "key", "rehearsed").await.unwrap();
    let member = &mut rehearsal.members[0];
    let refused = backup(&["now", "--endpoints", &member.endpoint()]);
    assert_ne!(refused.code, 0, "{refused:?}");

    member.restart().await;
    assert!(has_warning(member, "plugin-off"));
    ask(member, &["off", "backup-dir"]).json();
    assert!(!has_warning(member, "plugin-off"));

    member.stop();
    assert!(files::contents(target.path()) == before, "the rehearsal has changed the target");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_restore_warns_of_stale_watchers_unless_it_notifies_clients() {
    let source = Member::started(&Subject::kuorum(), &[]).await;
    let snapshot = snapshot_of(&source).await;

    let cases: [(&[&str], &[&str], bool); 2] =
        [(&[], &[], true), (&["--notify-clients"], &["--bump-revision=1000", "--mark-compacted"], false)];
    for (flags, etcdutl_flags, warns) in cases {
        let by_flag = Member::new(&Subject::kuorum(), &[&[restore_from(&snapshot).as_str()], flags].concat());
        let by_command = Member::new(&Subject::kuorum(), &[]);
        let printed = restore(&by_command, &snapshot, flags);
        assert_eq!(printed.err.contains("restore again with --notify-clients"), warns, "{printed:?}");
        let by_etcdutl = Member::new(&Subject::kuorum(), &[]);
        restore_with_etcdutl(&by_etcdutl, &snapshot, etcdutl_flags);

        for (route, mut member) in [("flag", by_flag), ("command", by_command), ("etcdutl", by_etcdutl)] {
            member.start_ready().await;
            // The warning in `status` comes with the history ID.
            member.wait_for_log("recorded the history ID");
            assert_eq!(has_warning(&member, "stale-watchers"), warns, "by {route}, with {flags:?}");
            assert_eq!(member.log().contains(STALE_WATCHERS_IN_LOG), warns, "by {route}, with {flags:?}");
        }
    }
}
