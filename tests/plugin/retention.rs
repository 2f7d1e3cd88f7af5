//! The catalog of backups: what a schedule has kept stays, and what vanishes is reported.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup, metrics, run_with};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::outside::kuorum;
use crate::{POLL, PREPARED_WITHIN, block_on, put};

pub(super) fn backups(member: &Member, words: &[&str]) -> Value {
    backup(&[words, &["--endpoints", &member.endpoint(), "--output", "json"]].concat()).json()
}

/// Takes a full backup of a new revision. Returns its id.
pub(super) async fn take_full(cluster: &Cluster, asked: usize) -> String {
    put(cluster, asked, "key", "value").await.unwrap();
    backups(&cluster.members[asked], &["now", "--full"])["id"].as_str().unwrap().to_owned()
}

pub(super) fn files(dir: &Path) -> BTreeSet<String> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Deadline::after(PREPARED_WITHIN);
    while !is_so() {
        assert!(!deadline.has_passed(), "never: {what}");
        tokio::time::sleep(POLL).await;
    }
}

#[test]
fn what_a_schedule_has_kept_outlasts_it_and_a_restart_until_the_operator_agrees() {
    block_on(async {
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
            until("backups are held", || backups(member, &["list"])["held"].as_u64() > Some(2)).await;
            assert!(files(dir.path()).contains(&old));
            assert!(backups(member, &["now", "--accept-retention"])["released"].as_u64() > Some(2));
            until("the old backup is deleted", || !files(dir.path()).contains(&old)).await;
            assert_eq!(backups(member, &["list"])["targetLost"], false);
        }
    });
}

#[test]
fn an_old_backup_is_missed_even_by_a_member_that_never_saw_it() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&format!("--plugin-dirs=archive={path}")]).await;
        ask(&cluster.members[0], &["load", "builtin:backup-dir", "--files=backups=archive"]).json();
        ask(&cluster.members[0], &["activate", "backup-dir"]).json();
        let absent = cluster.follower().await;
        let taker = (absent + 1) % 3;
        cluster.members[absent].kill();
        let (old, new) = (take_full(&cluster, taker).await, take_full(&cluster, taker).await);

        // The commands read the plugin's layout without the plugin.
        assert!(
            kuorum(&["backup", "list", path]).contains(&old)
                && kuorum(&["backup", "verify", path]).contains("revision")
        );
        let restored = cluster.members[taker].home().join("restored");
        kuorum(&["snapshot", "restore", "--from", path, "--data-dir", restored.to_str().unwrap()]);

        for name in files(dir.path()).iter().filter(|name| name.contains(&old) && !name.contains(&new)) {
            std::fs::remove_file(dir.path().join(name)).unwrap();
        }
        cluster.members[absent].start();
        cluster.members[absent].ready().await;
        let member = &cluster.members[absent];
        let reports = |lost: u8| metrics(member).contains(&format!("\nkuorum_backup_target_lost {lost}\n"));
        until("the loss is reported", || reports(1)).await;

        // A new revision of the target keeps its grant, and the report.
        ask(member, &["load", "builtin:backup-dir", "--deadline-ms=9000"]).json();
        ask(member, &["activate", "backup-dir"]).json();
        take_full(&cluster, absent).await;
        let endpoints = format!("--endpoints={}", member.endpoint());
        assert!(kuorum(&["plugin", "list", &endpoints]).contains("backups lost"));
        assert!(run_with(&[], &["status", &endpoints]).out.contains("has lost backups"));
        backups(&cluster.members[taker], &["now", "--accept-loss"]);
        until("the report ends on all members", || reports(0)).await;
    });
}

#[test]
fn a_loss_outlasts_a_change_of_the_target_and_its_acceptance_releases_nothing() {
    block_on(async {
        let home = tempfile::tempdir().unwrap();
        let [dir, archive, away] = ["dir", "archive", "away"].map(|name| home.path().join(name));
        [&dir, &archive].into_iter().for_each(|path| std::fs::create_dir(path).unwrap());
        let flags = [format!("--backup-dir={}", dir.display()), format!("--plugin-dirs=archive={}", archive.display())];
        let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flags[0], &flags[1], "--backup-keep=1s"]).await;
        let member = &cluster.members[0];
        let run = |lines: &[&str]| {
            lines.iter().for_each(|line| drop(ask(member, &line.split(' ').collect::<Vec<_>>()).json()))
        };
        run(&["load builtin:backup-retention", "activate backup-retention"]);
        let old = take_full(&cluster, 0).await;
        run(&["load builtin:backup-dir --files=backups=archive", "activate backup-dir"]);
        take_full(&cluster, 0).await;
        std::fs::rename(&dir, &away).and_then(|()| std::fs::create_dir(&dir)).unwrap();
        run(&["off backup-dir", "off backup-retention"]);
        until("the loss is reported", || backups(member, &["list"])["targetLost"] == true).await;
        backups(member, &["now", "--accept-loss"]);
        take_full(&cluster, 0).await;
        std::fs::rename(away.join(&old), dir.join(&old)).unwrap();
        until("the old backup is held", || backups(member, &["list"])["held"] == 1).await;
        assert!(files(&dir).contains(&old));
    });
}
