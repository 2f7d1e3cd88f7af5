//! A rollback, a forced member and a new founding each begin a new history of backups. A restore takes the right one, or asks.

use std::path::Path;
use std::process::Command;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files};
use serde_json::Value;

use crate::backup::restore_points::{POLL, Target, list, live, now, put};
use crate::restore::snapshots::{done, kuorum};

/// Copies the files of one directory over those of another, as `tar` does.
fn overlay(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().unwrap().success());
}

pub(crate) fn status(member: &Member) -> Value {
    serde_json::from_str(&kuorum(&["status", "--output=json", "--endpoints", &member.endpoint()]).stdout).unwrap()
}

pub(super) fn problem(member: &Member, code: &str) -> Option<Value> {
    status(member)["problems"].as_array().unwrap().iter().find(|problem| problem["code"] == code).cloned()
}

/// Has a member whose history was undone write a little and back up. All commands must then agree on that backup.
async fn check_new_history(target: &Target, member: &Member) {
    let revision = put(member, "new").await;
    assert!(now(member, &[]).starts_with(&format!("Backed up revision {revision} ")), "{}", member.log_tail());
    let all = target.list();
    let own = list(member);
    let all = all["backups"].as_array().unwrap();
    assert_ne!(all[0]["history"], all[all.len() - 1]["history"], "{all:?}");
    let own = own["backups"].as_array().unwrap();
    assert_eq!((&own[0]["kind"], &own[own.len() - 1]["revision"]), (&"full".into(), &revision.into()), "{own:?}");
    let verified = done(kuorum(&["backup", "verify", target.dir.to_str().unwrap()]));
    assert!(verified.contains(&format!("revision {revision},")), "{verified}");
    assert_eq!(target.value(&[]).await, "new");
    assert_eq!(problem(member, "earlier-history"), None);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_directory_with_a_later_spool_than_wal_begins_a_new_history() {
    for is_unpacked_over in [false, true] {
        let target = Target::new();
        let mut member = target.member().await;
        live(&member, "packed", 2).await;
        member.stop();
        let archive = target.home.path().join("archive");
        files::copy(member.data_dir(), &archive);
        member.restart().await;
        live(&member, "undone", 9).await;
        member.stop();
        let [packed, later] = [archive.as_path(), member.data_dir()].map(|dir| dir.join("member/backup"));
        if is_unpacked_over {
            overlay(&packed, &later);
        }
        // An archive of a running member gets this directory from a later time, too.
        overlay(&later, &packed);
        member.set_data_dir(archive);
        member.restart().await;
        check_new_history(&target, &member).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_forced_member_begins_a_new_history_even_if_it_has_all_entries() {
    let target = Target::new();
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[&target.flag]).await;
    live(&cluster.members[0], "old", 2).await;
    cluster.kill();
    let survivor = &mut cluster.members[0];
    let flags = survivor.flags.clone();
    for forcing in ["--force-new-cluster", "--force-new-cluster --bump-revision=1000 --mark-compacted"] {
        survivor.flags.extend(forcing.split(' ').map(str::to_owned));
        survivor.restart().await;
        check_new_history(&target, survivor).await;
        survivor.flags.clone_from(&flags);
    }
    survivor.restart().await;
    put(survivor, "later").await;
    assert!(now(survivor, &[]).contains("(incremental, "), "{}", survivor.log_tail());
    assert_eq!(target.value(&[]).await, "later");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_cluster_beside_its_own_backups_is_reported_and_never_restored_unasked() {
    let target = Target::new();
    let mut member = target.member().await;
    live(&member, "first", 2).await;
    member.kill();
    done(target.restore(&member, &[]));
    member.restart().await;
    let real = live(&member, "restored", 2).await;
    assert_eq!((problem(&member, "earlier-history"), target.value(&[]).await.as_str()), (None, "restored"));

    member.kill();
    let before = files::contents(&target.dir);
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags.push("--backup-keep=1s".into());
    member.restart().await;
    let revision = live(&member, "founded", 7).await;
    assert!(revision > real);
    member.restart().await;
    eventually!(every = POLL, problem(&member, "earlier-history").is_some(), "{}", member.log_tail());
    let reported = problem(&member, "earlier-history").unwrap();
    let text = reported["text"].as_str().unwrap();
    let advice = reported["advice"].as_str().unwrap();
    assert!([revision, real].iter().all(|revision| text.contains(&format!("revision {revision},"))), "{text}");
    assert!(reported["severity"] == "critical" && !advice.contains("backup now"), "{reported}");
    // Clients have seen the revisions of the new cluster, which are higher than the restored one.
    assert!(advice.contains("--notify-clients"), "{advice}");
    let refused = target.restore(&Member::new(&Subject::kuorum(), &[]), &[]);
    assert!(!refused.success && refused.stderr.contains("Choose one: --cluster"), "{refused:?}");
    let history = advice.split_once("--restore-cluster=").unwrap().1.split_once(';').unwrap().0;
    assert_eq!(target.value(&["--cluster", history]).await, "restored");

    done(kuorum(&["backup", "accept-history", "--endpoints", &member.endpoint()]));
    assert_eq!((problem(&member, "earlier-history"), target.value(&[]).await.as_str()), (None, "founded"));
    member.kill();
    let after = files::contents(&target.dir);
    let is_unfinished = |path: &Path| path.to_string_lossy().contains(".part");
    assert!(before.iter().all(|(path, content)| is_unfinished(path) || after.get(path) == Some(content)));
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_cluster_names_the_backups_since_a_restore_whose_token_was_removed() {
    check_finds_backups_without_token(EarlierBackups::Kept).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_cluster_names_the_backups_since_a_restore_into_an_empty_target() {
    check_finds_backups_without_token(EarlierBackups::Lost).await;
}

#[derive(PartialEq)]
enum EarlierBackups {
    Kept,
    Lost,
}

/// Restores a member with a new token. It then loses its volume, and starts with its usual flags.
async fn check_finds_backups_without_token(earlier: EarlierBackups) {
    let target = Target::new();
    let mut member = target.member().await;
    let usual_flags = member.flags.clone();
    live(&member, "before", 2).await;
    let snapshot = target.home.path().join("snapshot.db");
    done(kuorum(&["snapshot", "save", snapshot.to_str().unwrap(), "--endpoints", &member.endpoint()]));

    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    if earlier == EarlierBackups::Lost {
        std::fs::remove_dir_all(&target.dir).unwrap();
        std::fs::create_dir(&target.dir).unwrap();
    }
    member.flags.extend([format!("--restore-from={}", snapshot.display()), "--initial-cluster-token=second".into()]);
    member.restart().await;
    let newest = live(&member, "since", 2).await;

    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags.clone_from(&usual_flags);
    member.flags.push("--auto-join".into());
    member.start();
    member.wait_for_log(&format!(" has revision {newest} from "));

    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags = usual_flags;
    member.restart().await;
    eventually!(every = POLL, problem(&member, "earlier-history").is_some(), "{}", member.log_tail());
    let reported = problem(&member, "earlier-history").unwrap();
    let advice = reported["advice"].as_str().unwrap();
    let history = advice.split_once("--restore-cluster=").unwrap().1.split_once(';').unwrap().0;
    assert_eq!(target.value(&["--cluster", history]).await, "since");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restart_with_another_token_takes_one_full_backup_by_which_an_empty_member_finds_all() {
    let target = Target::new();
    let mut member = target.member().await;
    let usual_flags = member.flags.clone();
    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    std::fs::remove_dir_all(&target.dir).unwrap();
    std::fs::create_dir(&target.dir).unwrap();
    member.flags.push("--initial-cluster-token=second".into());
    member.restart().await;
    live(&member, "second", 2).await;
    let full_backups = |member: &Member| {
        list(member)["backups"].as_array().unwrap().iter().filter(|backup| backup["kind"] == "full").count()
    };
    let before = full_backups(&member);

    member.stop();
    member.flags = usual_flags;
    member.restart().await;
    eventually!(every = POLL, full_backups(&member) > before, "{}", member.log_tail());
    member.stop();
    member.restart().await;
    let newest = live(&member, "usual", 2).await;
    assert_eq!(full_backups(&member), before + 1);

    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags.push("--auto-join".into());
    member.start();
    member.wait_for_log(&format!(" has revision {newest} from "));
}

/// Has a member with `--auto-join` lose its volume. It must wait, and name the place of its backups.
async fn check_waits_beside_its_backups(member: &mut Member, place: &str) {
    put(member, "real").await;
    // A plugin may not be ready yet.
    eventually!(every = POLL, kuorum(&["backup", "now", "--endpoints", &member.endpoint()]).success, "no backup");
    member.kill();
    std::fs::remove_dir_all(member.data_dir()).unwrap();
    member.start();
    member.wait_for_log(&format!("this cluster has backups: {place} has revision 2 from "));
    assert!(!member.data_dir().join("member/store").exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn auto_join_founds_no_cluster_beside_its_backups_in_a_directory() {
    let target = Target::new();
    let mut member = Member::started(&Subject::kuorum(), &[&target.flag, "--auto-join"]).await;
    check_waits_beside_its_backups(&mut member, &format!("the directory {}", target.dir.display())).await;
    member.flags.push("--initial-cluster-token=second".into());
    member.restart().await;
    assert_eq!(put(&member, "new").await, 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn auto_join_founds_no_cluster_beside_its_backups_behind_an_initial_plugin() {
    let target = Target::new();
    let file = target.home.path().join("policies.toml");
    let component = golden_path("backup-dir");
    let policies =
        format!("[plugins.backup-dir]\ncomponent = {component:?}\nmode = 'enforce'\nfiles.backups = 'archive'\n");
    std::fs::write(&file, policies).unwrap();
    let flags =
        [format!("--initial-policies={}", file.display()), format!("--plugin-dirs=archive={}", target.dir.display())];
    let mut member = Member::started(&Subject::kuorum(), &[&flags[0], &flags[1], "--auto-join"]).await;
    check_waits_beside_its_backups(&mut member, "the plugin backup-dir").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn another_cluster_in_the_same_place_is_no_earlier_history() {
    let target = Target::new();
    live(&target.member().await, "other", 2).await;
    let member = target.member().await;
    live(&member, "own", 3).await;
    assert_eq!(problem(&member, "earlier-history"), None);
    let refused = target.restore(&Member::new(&Subject::kuorum(), &[]), &[]);
    assert!(refused.stderr.contains("several clusters"), "{refused:?}");
}
