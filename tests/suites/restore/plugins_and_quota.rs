//! Plugins and the quota in snapshots and backups, and what a restore makes of them.

use std::path::Path;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::{etcdctl, etcdutl, save};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, kuorum, quota, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use crate::plugin::{component, inspected, load, prepared, put, slot, stands};
use crate::restore::after_restore::has_warning;

/// The flags of a restore for a member that has not started.
fn flags_of(member: &Member) -> Vec<String> {
    let name = &member.name;
    let url = member.peer_url();
    let dir = member.data_dir().display();
    let cluster = member.flags.iter().find(|flag| flag.starts_with("--initial-cluster=")).cloned();
    let cluster = cluster.unwrap_or_else(|| format!("--initial-cluster={name}={url}"));
    vec![format!("--name={name}"), format!("--data-dir={dir}"), format!("--initial-advertise-peer-urls={url}"), cluster]
}

pub(super) fn restore(member: &Member, source: &Path, words: &[&str]) -> Printed {
    let flags = flags_of(member);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    run_with(&[], &[&["snapshot", "restore", source.to_str().unwrap(), "-w", "json"], &flags[..], words].concat())
}

pub(super) fn restore_with_etcdutl(member: &Member, file: &Path, words: &[&str]) {
    let flags = flags_of(member);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let command = ["snapshot", "restore", file.to_str().unwrap()];
    let restored = etcdutl(member.home(), &[&command, &flags[..], words].concat());
    assert!(restored.success, "{restored:?}");
}

/// The policy that a restore into a scratch directory reports.
fn policy_of(source: &Path, words: &[&str]) -> Value {
    restore(&Member::new(&Subject::kuorum(), &[]), source, words).json()["policy"].clone()
}

/// Puts `guard` in force, and sets a quota.
fn set_policy(cluster: &Cluster) {
    load(cluster, 0, &component(cluster, "1", 600 << 10), &["--kv-read", "/a/"]).json();
    ask(&cluster.members[0], &["activate", "guard"]).json();
    quota(&cluster.members[0], &["set", "3GiB"]).json();
}

/// The first request to each member is checked, and the quota holds.
async fn assert_in_force(cluster: &Cluster) {
    for (number, member) in cluster.members.iter().enumerate() {
        let refusal = put(cluster, number, "/guarded/a", vec![0; 2_000]).await.unwrap_err();
        assert_eq!(refusal.message(), "a value is longer than 1024 bytes");
        assert_eq!(quota(member, &["show"]).json()["quota_bytes"], 3_u64 << 30);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn backups_bring_back_the_policy_of_their_moment_and_leave_their_target_alone() {
    let archive = tempfile::tempdir().unwrap();
    let flag = format!("--plugin-dirs=archive={}", archive.path().display());
    let source = Cluster::started(&Subject::kuorum(), 1, &[&flag]).await;
    load(&source, 0, &golden_path("backup-dir"), &["--files", "backups=archive"]).json();
    ask(&source.members[0], &["activate", "backup-dir"]).json();
    let endpoint = source.members[0].endpoint();
    kuorum(&["backup", "now", "--full", "--endpoints", &endpoint]);
    put(&source, 0, "key", "1").await.unwrap();
    set_policy(&source);
    load(&source, 0, &component(&source, "2", 0), &[]).json();
    ask(&source.members[0], &["shadow", "guard"]).json();
    kuorum(&["backup", "now", "--endpoints", &endpoint]);
    let before = inspected(&source, 0, "guard");
    drop(source);

    let target = golden_path("backup-dir");
    let files = format!("--files=backups={}", archive.path().display());
    let early = policy_of(&target, &[&files, "--revision", "1"]);
    assert_eq!((early["plugins"].as_array().unwrap().len(), &early["quotaBytes"]), (1, &Value::Null));
    assert_eq!(policy_of(&target, &[&files, "--without-policy"])["plugins"], json!([]));
    let backups = || kuorum(&["backup", "list", target.to_str().unwrap(), &files]).out;
    let listed = backups();
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[&flag]);
    for member in &cluster.members {
        let restored = restore(member, &target, &[&files]);
        assert_eq!(restored.json()["policy"]["plugins"][0]["command"], "kuorum plugin activate backup-dir");
        assert!(restored.err.contains("To turn it on: kuorum plugin activate backup-dir\n"), "{restored:?}");
    }
    cluster.start().await;
    assert_in_force(&cluster).await;
    let after = prepared(&cluster, 0, "guard", "candidate", 3).await;
    assert_eq!((slot(&after, "current"), slot(&after, "candidate")), (stands(1, "enforce"), stands(2, "shadow")));
    assert_eq!(after["current"]["identity"], before["current"]["identity"]);
    let off = prepared(&cluster, 0, "backup-dir", "current", 3).await;
    assert_eq!((slot(&off, "current"), backups()), (stands(1, "off"), listed));
    ask(&cluster.members[0], &["activate", "backup-dir"]).json();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_policy_passes_through_etcdutl_and_is_stale_once_etcd_has_written() {
    let source = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    set_policy(&source);
    put(&source, 0, "key", "1").await.unwrap();
    let file = save(&source.members[0].endpoint(), source.members[0].home(), "saved.db");
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    restore_with_etcdutl(&cluster.members[0], &file, &[]);
    cluster.start().await;
    assert_in_force(&cluster).await;

    let mut etcd = Member::new(&Subject::etcd(), &[]);
    restore_with_etcdutl(&etcd, &file, &[]);
    etcd.start_ready().await;
    assert!(etcdctl(&etcd.endpoint(), &["put", "key", "2"]).success);
    let mut from_etcd = Member::new(&Subject::kuorum(), &[]);
    let stale = restore(&from_etcd, &save(&etcd.endpoint(), etcd.home(), "saved.db"), &[]).json()["policy"].take();
    assert_eq!((&stale["state"], &stale["plugins"][0]["mode"]), (&json!("stale"), &json!("off")));
    assert_eq!(stale["quotaCommand"], "kuorum quota set 3221225472");
    from_etcd.start_ready().await;
    assert!(has_warning(&from_etcd, "plugin-off"));
    etcd.kill();
    etcd.subject = Subject::kuorum();
    etcd.start_ready().await;
    assert_eq!(ask(&etcd, &["list"]).json()["plugins"], json!([]));
    assert!(etcd.log().contains("they are not restored, because etcd has run since"), "{}", etcd.log_tail());

    let mut bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(4).position(|window| window == b"\0asm").unwrap();
    bytes[at + 100] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let corrupt = restore(&Member::new(&Subject::kuorum(), &[]), &file, &["--skip-hash-check"]);
    assert!(corrupt.err.contains("fails its hash check"), "{corrupt:?}");
    assert!(corrupt.code != 0 && corrupt.err.lines().last().unwrap().contains("are corrupt"), "{corrupt:?}");
    assert!(corrupt.err.contains("--restore-without-policy"), "{corrupt:?}");
    assert_eq!(policy_of(&file, &["--skip-hash-check", "--without-policy"])["state"], "skipped");
}
