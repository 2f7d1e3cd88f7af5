//! The catalog of backups: what a schedule has kept stays, and what vanishes is reported.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup, kuorum, metrics, run_with};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::plugin::{POLL, put};

pub(crate) fn backups(member: &Member, words: &[&str]) -> Value {
    backup(&[words, &["--endpoints", &member.endpoint(), "--output", "json"]].concat()).json()
}

/// Takes a full backup of a new revision. Returns its id.
pub(crate) async fn take_full(cluster: &Cluster, asked: usize) -> String {
    put(cluster, asked, "key", "value").await.unwrap();
    backups(&cluster.members[asked], &["now", "--full"])["id"].as_str().unwrap().to_owned()
}

pub(crate) fn files(dir: &Path) -> BTreeSet<String> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn what_a_schedule_has_kept_outlasts_it_and_a_restart_and_goes_when_the_operator_agrees() {
    for level in ["--max-feature-level=3", "--max-feature-level=4"] {
        let dir = tempfile::tempdir().unwrap();
        let flags = [&format!("--backup-dir={}", dir.path().display()), "--backup-keep=1s", level];
        let mut cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
        ask(&cluster.members[0], &["load", "builtin:backup-retention"]).json();
        ask(&cluster.members[0], &["activate", "backup-retention"]).json();
        let old = take_full(&cluster, 0).await;
        take_full(&cluster, 0).await;
        let said = ask(&cluster.members[0], &["shadow", "backup-retention", "--revision=1"]).err;
        assert!(said.contains("backups that backup-retention has kept stay"), "{said}");
        cluster.members[0].kill();
        cluster.start().await;
        take_full(&cluster, 0).await;
        let member = &cluster.members[0];
        eventually!(
            every = POLL,
            backups(member, &["list"])["held"].as_u64() > Some(2),
            "timeout until backups are held"
        );
        assert!(files(dir.path()).contains(&old));
        assert!(backups(member, &["now", "--accept-retention"])["released"].as_u64() > Some(2));
        eventually!(every = POLL, !files(dir.path()).contains(&old), "timeout until the old backup is deleted");
        assert_eq!(backups(member, &["list"])["targetLost"], false);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_old_backup_is_missed_even_by_a_member_that_never_saw_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&format!("--plugin-dirs=archive={path}")]).await;
    ask(&cluster.members[0], &["load", "builtin:backup-dir", "--files=backups=archive"]).json();
    ask(&cluster.members[0], &["activate", "backup-dir"]).json();
    let absent = cluster.follower().await;
    let taker = (absent + 1) % 3;
    cluster.members[absent].kill();
    let old = take_full(&cluster, taker).await;
    let new = take_full(&cluster, taker).await;

    // The commands read the plugin's layout without the plugin.
    assert!(
        kuorum(&["backup", "list", path, "--output=json"]).out.contains(&old)
            && kuorum(&["backup", "verify", path]).out.contains("revision")
    );
    let restored = cluster.members[taker].home().join("restored");
    kuorum(&["snapshot", "restore", "--from", path, "--data-dir", restored.to_str().unwrap()]);

    for name in files(dir.path()).iter().filter(|name| name.contains(&old) && !name.contains(&new)) {
        std::fs::remove_file(dir.path().join(name)).unwrap();
    }
    cluster.members[absent].start_ready().await;
    let member = &cluster.members[absent];
    let reports = |lost: u8| metrics(member).contains(&format!("\nkuorum_backup_target_lost {lost}\n"));
    eventually!(every = POLL, reports(1), "timeout until the loss is reported");

    // A new revision of the target keeps its grant, and the report.
    ask(member, &["load", "builtin:backup-dir", "--deadline-ms=9000"]).json();
    ask(member, &["activate", "backup-dir"]).json();
    take_full(&cluster, absent).await;
    let endpoints = format!("--endpoints={}", member.endpoint());
    assert!(kuorum(&["plugin", "list", &endpoints]).out.contains("backups lost"));
    assert!(run_with(&[], &["status", "--verbose", &endpoints]).out.contains("has lost backups"));
    backups(&cluster.members[taker], &["now", "--accept-loss"]);
    eventually!(every = POLL, reports(0), "timeout until the report ends on all members");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_loss_outlasts_a_change_of_the_target_and_its_acceptance_releases_nothing() {
    let home = tempfile::tempdir().unwrap();
    let [dir, archive, away] = ["dir", "archive", "away"].map(|name| home.path().join(name));
    [&dir, &archive].into_iter().for_each(|path| std::fs::create_dir(path).unwrap());
    let flags = [format!("--backup-dir={}", dir.display()), format!("--plugin-dirs=archive={}", archive.display())];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flags[0], &flags[1], "--backup-keep=1s"]).await;
    let member = &cluster.members[0];
    let run =
        |lines: &[&str]| lines.iter().for_each(|line| drop(ask(member, &line.split(' ').collect::<Vec<_>>()).json()));
    run(&["load builtin:backup-retention", "activate backup-retention"]);
    let old = take_full(&cluster, 0).await;
    run(&["load builtin:backup-dir --files=backups=archive", "activate backup-dir"]);
    take_full(&cluster, 0).await;
    std::fs::rename(&dir, &away).and_then(|()| std::fs::create_dir(&dir)).unwrap();
    run(&["off backup-dir", "off backup-retention"]);
    eventually!(every = POLL, backups(member, &["list"])["targetLost"] == true, "timeout until the loss is reported");
    backups(member, &["now", "--accept-loss"]);
    take_full(&cluster, 0).await;
    std::fs::rename(away.join(&old), dir.join(&old)).unwrap();
    eventually!(every = POLL, backups(member, &["list"])["held"] == 1, "timeout until the old backup is held");
    assert!(files(&dir).contains(&old));
}
