//! A restore finds the newest state after bad days in the target, and never takes one cluster for another.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, kuorum, run_with};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use tempfile::TempDir;

use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::backup::histories::status;

/// Nobody has its secret key.
const LOST_KEY: &str = "age1pyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyysjzgfpyyscxl7ka";

struct Target(TempDir);

impl Target {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &str {
        self.0.path().to_str().unwrap()
    }

    async fn member(&self, flags: &[&str]) -> Member {
        Member::started(&Subject::kuorum(), &[&["--backup-to", self.path()], flags].concat()).await
    }

    /// The files of the backups of one kind, the oldest first.
    fn files(&self, kind: &str) -> Vec<PathBuf> {
        let dirs = fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut files = Vec::from_iter(dirs.filter(|dir| dir.to_str().unwrap().ends_with(kind)));
        files.sort();
        files.into_iter().map(|dir| dir.join("backup")).collect()
    }

    fn corrupt_newest(&self, kind: &str) {
        let file = self.files(kind).pop().unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(file, bytes).unwrap();
    }

    fn restore(&self, flags: &[&str]) -> Printed {
        let home = tempfile::tempdir().unwrap();
        let data_dir = format!("--data-dir={}", home.path().join("data").display());
        let words = ["snapshot", "restore", "--restore-from", self.path(), &data_dir, "--write-out=json"];
        run_with(&[], &[&words, flags].concat())
    }
}

/// Returns the revision of the write.
async fn write_and_back_up(member: &Member, flags: &[&str]) -> i64 {
    let revision = member.client().put("k", "v").await.unwrap();
    kuorum(&[&["backup", "now", "--endpoints", &member.endpoint()], flags].concat());
    revision
}

#[tokio::test]
async fn a_corrupt_backup_is_passed_over_unless_that_loses_writes() {
    let target = Target::new();
    let mut member = target.member(&["--backup-tail-interval=0"]).await;
    write_and_back_up(&member, &[]).await;
    write_and_back_up(&member, &[]).await;
    write_and_back_up(&member, &["--full"]).await;
    let newest = write_and_back_up(&member, &[]).await;
    member.kill();

    target.corrupt_newest("-full");
    let restored = target.restore(&[]).json();
    assert_eq!(restored["revision"], newest);
    assert!(restored["passedOver"][0].as_str().unwrap().contains("-full can't be read"), "{restored}");
    assert_eq!(run_with(&[], &["backup", "verify", target.path()]).code, 1);

    target.corrupt_newest("-increment");
    let advice = format!("add --restore-revision {}", newest - 1);
    assert!(target.restore(&[]).refusal().ends_with(&advice), "{:?}", target.restore(&[]));
    assert_eq!(target.restore(&[&format!("--restore-revision={}", newest - 1)]).json()["revision"], newest - 1);

    member.start_ready().await;
    let mended = write_and_back_up(&member, &["--full"]).await;
    member.kill();
    assert_eq!(target.restore(&[]).json()["revision"], mended);
}

/// After a quorum loss, `kuorum status` advises to add the offered flag to the start that restores the backups.
#[tokio::test]
async fn a_member_starts_from_the_revision_that_a_failed_verification_offers() {
    let target = Target::new();
    let mut member = target.member(&["--backup-tail-interval=0"]).await;
    let cluster_id = member.client().status().await.header.unwrap().cluster_id;
    write_and_back_up(&member, &[]).await;
    let intact = write_and_back_up(&member, &[]).await;
    write_and_back_up(&member, &[]).await;
    member.kill();
    target.corrupt_newest("-increment");

    let cluster = format!("--restore-cluster={cluster_id:x}");
    let failed = run_with(&[], &["backup", "verify", target.path(), &cluster]);
    assert_eq!(failed.code, 1, "{failed:?}");
    let mut offer = failed.err.split([' ', ';', '\n']).skip_while(|word| *word != "--restore-revision");
    let (flag, revision) = offer.next().zip(offer.next()).expect(&failed.err);

    let source = format!("--restore-from={}", target.path());
    let restored = Member::started(&Subject::kuorum(), &[&source, &cluster, flag, revision]).await;
    let found = restored.client().kv.range(kv::get("k")).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].mod_revision, intact);
}

#[tokio::test]
async fn a_new_key_alone_opens_the_newest_state() {
    let (target, key) = (Target::new(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&key, SECRET_KEY).unwrap();
    let mut member = target.member(&["--backup-tail-interval=100ms", "--backup-recipients", LOST_KEY]).await;
    write_and_back_up(&member, &[]).await;
    member.kill();
    *member.flags.last_mut().unwrap() = PUBLIC_KEY.to_owned();
    let newest = member.start_ready().await.put("k", "new").await.unwrap();
    let restore = || target.restore(&["--restore-identity", key.path().to_str().unwrap()]);
    eventually!(restore().out.contains(&format!("\"revision\":{newest}")), "{:?}", restore());
    member.kill();
    let refused = run_with(&[], &["backup", "verify", target.path(), "--identity", key.path().to_str().unwrap()]);
    assert!(refused.err.contains("add the age secret key") && !refused.err.contains("delete"), "{refused:?}");
}

#[tokio::test]
async fn status_names_a_backup_that_has_failed_a_verification() {
    let target = Target::new();
    let member = target.member(&["--backup-tail-interval=0"]).await;
    let status = || run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out;
    member.wait_for_log("verified backup");
    let file = target.files("-full").pop().unwrap();
    target.corrupt_newest("-full");
    // A verification is followed by a pause.
    eventually!(
        every = Duration::from_millis(500),
        {
            write_and_back_up(&member, &[]).await;
            target.files("-full").len() > 1
        },
        "{}",
        member.log_tail()
    );
    let id = file.parent().unwrap().file_name().unwrap().to_str().unwrap();
    eventually!(status().contains(&format!("1 in all, such as {id}")), "{}", status());
}

#[tokio::test]
async fn a_rehearsal_in_the_same_target_is_never_restored_in_place_of_production() {
    let target = Target::new();
    let mut production = target.member(&["--backup-tail-interval=100ms"]).await;
    write_and_back_up(&production, &[]).await;
    let mut rehearsal = target.member(&["--restore-from", target.path(), "--notify-clients"]).await;
    write_and_back_up(&rehearsal, &[]).await;
    let header = production.client().kv.put(kv::put("k", "real")).await.unwrap().into_inner().header.unwrap();
    let named = format!("--restore-cluster={:x}", header.cluster_id);
    eventually!(
        target.restore(&[&named]).out.contains(&format!("\"revision\":{}", header.revision)),
        "{}",
        production.log_tail()
    );
    let history_id = status(&production)["history_id"].as_str().unwrap().to_owned();
    production.kill();
    write_and_back_up(&rehearsal, &[]).await;
    rehearsal.kill();

    let refused = target.restore(&[]);
    assert!(refused.refusal().contains("Choose one: --restore-cluster"), "{refused:?}");
    assert!(refused.refusal().contains(&history_id), "{refused:?}");
}

#[tokio::test]
async fn a_lost_first_backup_for_a_new_key_is_replaced_without_a_write() {
    let (target, key) = (Target::new(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&key, SECRET_KEY).unwrap();
    let mut member = target.member(&["--backup-tail-interval=0", &format!("--backup-recipients={LOST_KEY}")]).await;
    write_and_back_up(&member, &[]).await;
    member.client().put("k", "for the last increment of the old chain").await.unwrap();
    *member.flags.last_mut().unwrap() = format!("--backup-recipients={PUBLIC_KEY}");
    member.restart().await;
    let opens = || target.restore(&[&format!("--restore-identity={}", key.path().display())]).code == 0;
    eventually!(opens(), "{}", member.log_tail());
    // The listing makes the member record that its recipients have a chain.
    kuorum(&["backup", "list", "--endpoints", &member.endpoint()]);

    member.kill();
    fs::remove_dir_all(target.files("-full").pop().unwrap().parent().unwrap()).unwrap();
    assert!(!opens());
    member.start_ready().await;
    eventually!(opens(), "{}", member.log_tail());
}

#[tokio::test]
async fn turning_encryption_on_or_off_loses_nothing_in_silence() {
    let (target, key) = (Target::new(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&key, SECRET_KEY).unwrap();
    let identity = format!("--restore-identity={}", key.path().display());
    let mut member = target.member(&[]).await;
    write_and_back_up(&member, &[]).await;
    member.kill();
    let verify = || run_with(&[], &["backup", "verify", target.path(), "--identity", key.path().to_str().unwrap()]);
    assert!(verify().err.contains("does not test the key"), "{:?}", verify());
    let next = Target::new();
    let restored = next.member(&[&format!("--restore-from={}", target.path()), &identity]).await;
    restored.wait_for_log("new backups are not encrypted");
    member.flags.push(format!("--backup-recipients={LOST_KEY}"));
    member.start_ready().await;
    write_and_back_up(&member, &[]).await;
    member.kill();
    let refused = target.restore(&[&identity]);
    let (_, offer) = refused.err.split_once("Only if that key is gone for good").expect(&refused.err);
    assert!(offer.contains("--restore-revision"), "{refused:?}");
    let failed = verify();
    assert!(failed.code == 1 && !failed.out.contains("intact"), "{failed:?}");
}
