//! A plugin that decides when to back up, and backups of a cluster with plugins.

use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::plugin_command::{ask, kuorum};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;

use crate::plugin::{POLL, load, put};

/// The time for the backup thread to call a plugin that was just activated.
const ASKED_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_in_force_decides_when_to_back_up() {
    let home = tempfile::tempdir().unwrap();
    let flag = format!("--backup-dir={}", home.path().display());
    // The native schedule would take a backup at once, and an increment every tenth of a second.
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag, "--backup-interval=100ms"]).await;
    let file = golden_path("tiny-backup-schedule");
    let config = ["--name", "tiny-backup-schedule", "--config-json", r#"{"hours":1,"keep":3}"#];
    load(&cluster, 0, &file, &config).json();
    ask(&cluster.members[0], &["activate", "tiny-backup-schedule"]).json();
    eventually!(cluster.members[0].log().contains("a plugin plans backups"), "{}", cluster.members[0].log_tail());
    // Backups that were taken before are still verified, which leaves note files.
    let is_backup = |name: &str| name.ends_with("-full") || name.ends_with("-increment");
    let backups = || {
        let entries = std::fs::read_dir(home.path()).unwrap();
        entries.filter(|entry| is_backup(&entry.as_ref().unwrap().file_name().to_string_lossy())).count()
    };
    eventually!(backups() > 0, "there is no first backup");
    let before = backups();
    for _ in 0..20 {
        put(&cluster, 0, "key", "value").await.unwrap();
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    // Perhaps one that was under way, and with a full one the end of those before it.
    assert!(backups() <= before + 2, "{before} backups, and then {}", backups());
    assert!(ask(&cluster.members[0], &["off", "tiny-backup-schedule"]).err.contains("older than --backup-keep"));

    // So it was the plugin that held them back.
    eventually!(put(&cluster, 0, "key", "value").await.is_ok() && backups() > before + 3, "the flags take no backups");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_with_a_plugin_for_backups_goes_on_after_a_restart() {
    let archive = tempfile::tempdir().unwrap();
    let flag = format!("--plugin-dirs=archive={}", archive.path().display());
    let mut cluster = Cluster::started(&Subject::kuorum().with_own_compilation(), 1, &[&flag]).await;
    load(&cluster, 0, &golden_path("backup-dir"), &["--files", "backups=archive"]).json();
    ask(&cluster.members[0], &["activate", "backup-dir"]).json();
    put(&cluster, 0, "key", "1").await.unwrap();
    let endpoint = cluster.members[0].endpoint();
    kuorum(&["backup", "now", "--full", "--endpoints", &endpoint]);
    let restart_without_compiled_code = async |cluster: &mut Cluster| {
        cluster.members[0].kill();
        std::fs::remove_dir_all(cluster.members[0].data_dir().join("member/plugins")).unwrap();
        cluster.start().await;
    };
    restart_without_compiled_code(&mut cluster).await;
    put(&cluster, 0, "key", "2").await.unwrap();
    let taken = kuorum(&["backup", "now", "-o", "json", "--endpoints", &endpoint]).json();
    assert!(taken["id"].as_str().unwrap().ends_with("-increment"), "{taken}");

    restart_without_compiled_code(&mut cluster).await;
    let listed = kuorum(&["backup", "list", "-o", "json", "--endpoints", &endpoint]).json();
    let says_why = listed["trouble"].as_str().is_some_and(|trouble| trouble.contains("has not listed its target yet"));
    assert!(says_why || listed["backups"][0].is_object(), "{listed}");
}

#[tokio::test]
#[ignore = "slow"]
async fn decisions_about_the_quota_hinder_no_restore() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_str().unwrap();
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&format!("--backup-dir={dir}")]).await;
    let endpoint = cluster.members[0].endpoint();
    kuorum(&["backup", "now", "--full", "--endpoints", &endpoint]);
    let config = r#"{"limits":[{"prefix":"a/","max_keys":1}]}"#;
    load(&cluster, 0, &golden_path("quota-forecast"), &["--config-json", config]).json();
    ask(&cluster.members[0], &["activate", "quota-forecast"]).json();
    // Each write is admitted under a policy, and the plugin's decision refuses the last one.
    let deadline = HangDeadline::after(ASKED_WITHIN);
    let mut written = 0;
    while put(&cluster, 0, &format!("a/{written}"), "value").await.is_ok() {
        assert!(!deadline.has_passed(), "there is no limit after {written} writes");
        written += 1;
        tokio::time::sleep(POLL).await;
    }
    kuorum(&["backup", "now", "--endpoints", &endpoint]);
    let verified = kuorum(&["backup", "verify", dir]).out;
    assert!(verified.contains(&format!("is intact: {written} keys")), "{verified}");
}
