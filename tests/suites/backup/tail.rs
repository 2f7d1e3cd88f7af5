//! The tail of the backups: a cluster that is lost comes back with all but its last seconds, or the restore says what is missing.

use std::fs;
use std::path::PathBuf;

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files};
use serde_json::{Value, json};

use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::backup::restore_points::{POLL, Target, list, now, put};
use crate::restore::snapshots::{done, kuorum};

const TAIL: &str = "--backup-tail-interval=100ms";

async fn member_of(target: &Target, flags: &[&str]) -> Member {
    let member = Member::started(&Subject::kuorum(), &[&[target.flag.as_str(), TAIL], flags].concat()).await;
    now(&member, &[]);
    member
}

/// The complete pieces in a directory, the oldest first.
fn pieces(target: &Target) -> Vec<PathBuf> {
    let paths = fs::read_dir(&target.dir).unwrap().map(|entry| entry.unwrap().path());
    let mut pieces =
        Vec::from_iter(paths.filter(|path| path.to_str().unwrap().contains("-tail-") && path.extension().is_none()));
    pieces.sort();
    pieces
}

/// Puts `key`, and waits for the piece that has it. Returns the revision.
async fn put_in_tail(member: &Member, target: &Target, value: &str) -> i64 {
    // Another history may have a piece at the same revision.
    let before = pieces(target);
    let revision = put(member, value).await;
    let has_it =
        |piece: &PathBuf| !before.contains(piece) && piece.to_str().unwrap().contains(&format!("-r{revision}-tail-"));
    eventually!(pieces(target).iter().any(has_it), "{}", member.log_tail());
    revision
}

fn status(member: &Member) -> Value {
    serde_json::from_str(&kuorum(&["status", "--output=json", "--endpoints", &member.endpoint()]).stdout).unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_has_the_writes_since_the_last_backup() {
    let target = Target::new();
    let mut member = member_of(&target, &[&format!("--backup-recipients={PUBLIC_KEY}")]).await;
    let first = put_in_tail(&member, &target, "first secret").await.to_string();
    let time = target.list()["tails"][0]["taken"].as_str().unwrap().to_owned();
    let last = put_in_tail(&member, &target, "last secret").await;
    eventually!(every = POLL, status(&member)["unsaved_age_ms"] == 0, "{}", member.log_tail());
    // An idle store uploads nothing.
    let count = pieces(&target).len();
    tokio::time::sleep(10 * POLL).await;
    assert_eq!(pieces(&target).len(), count);
    assert_eq!(metric_sum(&member, "kuorum_backup_unsaved_age_limit_seconds").to_string(), "15.1");
    eventually!(every = POLL, list(&member)["tails"][0]["revision"] == last, "{}", member.log_tail());
    assert_eq!([list(&member), target.list()].map(|listed| listed["backups"][0]["encrypted"] == true), [true; 2]);
    member.kill();

    assert!(files::contents(&target.dir).values().all(|bytes| !bytes.windows(6).any(|window| window == b"secret")));
    let key = target.home.path().join("key.txt");
    fs::write(&key, SECRET_KEY).unwrap();
    let identity = format!("--identity={}", key.display());
    assert_eq!(target.value(&[&identity]).await, "last secret");
    assert_eq!(target.value(&[&identity, "--revision", &first]).await, "first secret");
    assert_eq!(target.value(&[&identity, "--time", &time]).await, "first secret");
    let verify = ["backup", "verify", &identity, target.dir.to_str().unwrap()];
    assert!(done(kuorum(&verify)).contains(&format!("revision {last},")));
    let listed = kuorum(&["backup", "list", target.dir.to_str().unwrap()]);
    assert!(listed.stdout.contains("ENCRYPTED") && listed.stderr.contains(&format!("reaches revision {last} at")));

    let file = pieces(&target).pop().unwrap().join("backup");
    let mut bytes = fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&file, bytes).unwrap();
    assert!(kuorum(&verify).stderr.contains("-tail-"));
    let refused = target.restore(&member, &[&identity]);
    assert!(
        !refused.success && refused.stderr.contains(&format!("before that, add --revision {first}")),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_lost_piece_is_named_by_a_restore_and_replaced_by_a_member() {
    let target = Target::new();
    let mut member = member_of(&target, &[]).await;
    let whole = put_in_tail(&member, &target, "whole").await.to_string();
    put_in_tail(&member, &target, "lost").await;
    let lost = pieces(&target).pop().unwrap();
    put_in_tail(&member, &target, "stranded").await;
    member.kill();
    fs::remove_dir_all(lost).unwrap();
    let refused = target.restore(&Member::new(&Subject::kuorum(), &[]), &[]);
    assert!(!refused.success && refused.stderr.trim().ends_with(&format!("add --revision {whole}")), "{refused:?}");
    let verified = kuorum(&["backup", "verify", target.dir.to_str().unwrap()]);
    assert!(!verified.success && !verified.stderr.contains("-tail-"), "{verified:?}");
    assert_eq!(target.value(&["--revision", &whole]).await, "whole");

    member.start_ready().await;
    eventually!(every = POLL, target.list()["trouble"].is_null(), "{}", member.log_tail());
    assert!(status(&member)["problems"].to_string().contains(&format!("lost the tail segment after revision {whole}")));
    assert_eq!(target.value(&[]).await, "stranded");

    // Nothing in the target shows that the last piece is gone. The member that uploaded it knows.
    let last = put_in_tail(&member, &target, "last").await;
    eventually!(every = POLL, status(&member)["unsaved_age_ms"] == 0, "{}", member.log_tail());
    fs::remove_dir_all(pieces(&target).pop().unwrap()).unwrap();
    eventually!(
        every = POLL,
        list(&member)["backups"].as_array().unwrap().last().unwrap()["revision"] == last,
        "{}",
        member.log_tail()
    );
}

#[tokio::test]
async fn verify_names_the_end_of_the_tail_as_list_does() {
    let target = Target::new();
    let mut member = member_of(&target, &[]).await;
    put_in_tail(&member, &target, "last").await;
    member.kill();

    let listed = target.list();
    let last_backup = listed["backups"].as_array().unwrap().last().unwrap();
    let [backup, tail] = [last_backup, &listed["tails"][0]].map(|end| end["taken"].as_str().unwrap());
    let verified = done(kuorum(&["backup", "verify", target.dir.to_str().unwrap()]));
    assert!(verified.contains(&format!("Backup of {backup} with the tail up to {tail} is intact")), "{verified}");
}

#[tokio::test]
async fn revisions_that_only_the_tail_has_are_a_gap_once_a_segment_is_lost() {
    let target = Target::new();
    let mut member = member_of(&target, &[]).await;
    let first = put_in_tail(&member, &target, "first").await;
    let second = put_in_tail(&member, &target, "second").await;
    put_in_tail(&member, &target, "third").await;
    member.stop();
    // Like a rebuilt member, it now lacks the entries since the last backup.
    fs::remove_dir_all(member.data_dir().join("member/backup/spool")).unwrap();
    member.start_ready().await;
    now(&member, &["--full"]);

    assert_eq!([&list(&member)["gaps"], &target.list()["gaps"]], [&json!([]); 2]);
    assert!(!status(&member)["problems"].to_string().contains("backup-gap"));
    assert!(!member.log().contains("there is a gap"), "{}", member.log_tail());
    assert_eq!(target.value(&["--revision", &second.to_string()]).await, "second");

    member.stop();
    let mut needed = pieces(&target);
    needed.retain(|piece| piece.to_str().unwrap().contains(&format!("-r{second}-tail-")));
    for piece in &needed {
        let mut bytes = fs::read(piece.join("backup")).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(piece.join("backup"), bytes).unwrap();
    }
    let verified = kuorum(&["backup", "verify", target.dir.to_str().unwrap()]);
    assert!(!verified.success && verified.stderr.contains(&format!("-r{second}-tail-")), "{verified:?}");

    needed.iter().for_each(|piece| fs::remove_dir_all(piece).unwrap());
    member.start_ready().await;
    eventually!(every = POLL, member.log().contains("there is a gap"), "{}", member.log_tail());
    assert_eq!(list(&member)["gaps"][0]["from"]["revision"], first);
    assert_eq!(list(&member)["gaps"], target.list()["gaps"]);
}

#[tokio::test]
async fn a_member_that_stops_uploads_its_last_writes() {
    let target = Target::new();
    let mut member = Member::started(&Subject::kuorum(), &[&target.flag, "--backup-tail-interval=1h"]).await;
    now(&member, &[]);
    put(&member, "first").await;
    eventually!(!pieces(&target).is_empty(), "{}", member.log_tail());
    put(&member, "last").await;
    member.stop();
    // A slow disk may take longer than the member waits.
    assert!(target.value(&[]).await == "last" || member.log().contains(r#"may be in no backup","reason":"timeout"#));
}

#[tokio::test]
async fn a_missing_disk_gets_no_piece_and_is_no_backup_after_a_restart() {
    let target = Target::new();
    let mut member = member_of(&target, &[]).await;
    put_in_tail(&member, &target, "saved").await;
    eventually!(every = POLL, status(&member)["unsaved_age_ms"] == 0, "{}", member.log_tail());
    fs::rename(&target.dir, target.home.path().join("away")).and_then(|()| fs::create_dir(&target.dir)).unwrap();
    put(&member, "unsaved").await;
    // A listing may come first, and find the loss.
    let is_noticed = |log: String| log.contains("is missing from") || log.contains("has lost backups");
    eventually!(is_noticed(member.log()), "{}", member.log_tail());
    member.kill();
    assert_eq!(pieces(&target).is_empty(), target.list()["tails"] == json!([]), "a piece continues no backup");

    fs::remove_dir_all(&target.dir).and_then(|()| fs::write(&target.dir, "")).unwrap();
    member.start_ready().await;
    eventually!(every = POLL, status(&member)["unsaved_age_ms"].as_u64() > Some(1_000), "{}", member.log_tail());
    let shown = kuorum(&["status", "--verbose", "--endpoints", &member.endpoint()]).stdout;
    for fact in ["last backup:", "last verified backup:", "backup lag:"] {
        assert!(shown.lines().any(|line| line.starts_with(fact) && line.ends_with(" unknown")), "{fact}\n{shown}");
    }
    assert!(shown.contains("no member has listed the backup target yet"), "{shown}");
}

#[tokio::test]
async fn a_tail_without_a_target_is_a_problem() {
    let member = Member::started(&Subject::kuorum(), &[TAIL]).await;
    assert!(status(&member)["problems"].to_string().contains("has --backup-tail-interval, but no backup target"));
}

#[tokio::test]
async fn pieces_go_once_an_increment_has_their_writes() {
    let target = Target::new();
    let mut member = member_of(&target, &["--backup-interval=2s"]).await;
    // After a long outage, the retention clock is far behind.
    member.stop();
    let notes = files::below(member.data_dir()).into_iter().find(|path| path.ends_with("notes.json")).unwrap();
    let mut state: Value = serde_json::from_slice(&fs::read(&notes).unwrap()).unwrap();
    state["ageing_ms"] = json!(1);
    fs::write(notes, state.to_string()).unwrap();
    member.start_ready().await;
    eventually!(every = POLL, put(&member, "value").await > 0 && !pieces(&target).is_empty(), "{}", member.log_tail());
    eventually!(every = POLL, pieces(&target).is_empty(), "{}", member.log_tail());
    assert_eq!(target.list()["tails"], json!([]));
    assert_eq!(target.value(&[]).await, "value");
}

#[tokio::test]
async fn a_rollback_that_undoes_only_pieces_begins_a_new_history() {
    let target = Target::new();
    let mut member = member_of(&target, &[]).await;
    member.stop();
    let copy = target.home.path().join("copy");
    files::copy(member.data_dir(), &copy);
    member.start_ready().await;
    for _ in 0..5 {
        put_in_tail(&member, &target, "undone").await;
    }
    member.kill();
    let old = target.list()["backups"][0]["history"].clone();
    member.set_data_dir(copy);
    member.start_ready().await;
    put(&member, "new").await;
    now(&member, &[]);
    put_in_tail(&member, &target, "newer").await;
    member.kill();
    let new = target.list()["backups"].as_array().unwrap().last().unwrap()["history"].clone();
    assert_ne!(new, old);
    assert_eq!(target.value(&["--cluster", new.as_str().unwrap()]).await, "newer");
    assert_eq!(target.value(&["--cluster", old.as_str().unwrap()]).await, "undone");
}
