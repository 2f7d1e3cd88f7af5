//! Backups to a target that hangs, refuses or breaks off a transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kuorum_tests::client::Client;
use kuorum_tests::clock::{POLL, now};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{kuorum, metric_sum, run_with};
use kuorum_tests::s3::{self, S3};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::cluster::get;
use crate::restore::snapshots::{restore_flags, words};
use crate::storage::store_transfers::status;

/// An S3 server that holds back the full backups of one member.
struct HeldBucket {
    server: S3,
    /// While it is set, the next member that uploads a full backup takes it, and waits for `is_released`.
    holds_next: Arc<AtomicBool>,
    is_released: Arc<AtomicBool>,
    /// While it is set, the connection of each full backup is closed.
    refuses: Arc<AtomicBool>,
}

impl HeldBucket {
    fn new() -> Self {
        let server = S3::started();
        server.curl("/backups", &["-X", "PUT"]);
        Self { server, holds_next: Arc::default(), is_released: Arc::default(), refuses: Arc::default() }
    }

    fn give_to(&self, member: &mut Member) {
        let (holds_next, is_released) = (Arc::clone(&self.holds_next), Arc::clone(&self.is_released));
        let (is_held, refuses) = (AtomicBool::new(false), Arc::clone(&self.refuses));
        let relay = self.server.relay(move |line| {
            // The name of an increment or a marker ends with that of its base.
            if !line.starts_with("PUT ") || !line.contains("-full") || line.contains("-incr") || line.contains("-proof")
            {
                return true;
            }
            is_held.fetch_or(holds_next.swap(false, Ordering::Relaxed), Ordering::Relaxed);
            while is_held.load(Ordering::Relaxed) && !is_released.load(Ordering::Relaxed) {
                std::thread::sleep(POLL);
            }
            !refuses.load(Ordering::Relaxed)
        });
        back_up_to(&relay, member);
    }

    /// Restores the newest state, and returns the value of `last`.
    async fn restored_value(&self) -> String {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        let mut flags = restore_flags(&member, member.home());
        flags[2] = format!("--from=s3://backups?endpoint={}", self.server.url());
        let printed = run_with(&s3::VARIABLES, &words(&flags));
        assert_eq!(printed.code, 0, "{printed:?}");
        get(&mut member.start_ready().await, "last", false).await.unwrap()
    }
}

fn back_up_to(url: &str, member: &mut Member) {
    member.flags.extend([format!("--backup-to=s3://backups?endpoint={url}"), "--backup-tail-interval=0s".to_owned()]);
    let variables = s3::VARIABLES.iter().map(|(name, value)| format!("{name}={value}").into());
    member.wrapper = std::iter::once("env".into()).chain(variables).collect();
}

fn is_download(request_line: &str) -> bool {
    request_line.starts_with("GET /backups/") && !request_line.contains("list-type")
}

fn put_steadily(client: Client) {
    tokio::spawn(async move {
        while client.put("last", "value").await.is_ok() {
            tokio::time::sleep(POLL).await;
        }
    });
}

fn has_backed_up(member: &Member) -> bool {
    member.log().contains("backed up")
}

fn increments(member: &Member) -> usize {
    member.log().lines().filter(|line| line.contains("backed up") && line.contains("-incr")).count()
}

#[tokio::test]
#[ignore = "slow"]
async fn increments_go_on_while_a_full_backup_hangs() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &["--backup-interval=1s"]));
    bucket.give_to(&mut member);
    let client = member.start_ready().await;
    client.put("last", "before").await.unwrap();
    eventually!(has_backed_up(&member), "no first backup: {}", member.log_tail());
    bucket.holds_next.store(true, Ordering::Relaxed);
    let endpoint = member.endpoint();
    let command = std::thread::spawn(move || run_with(&[], &["backup", "now", "--full", "--endpoints", &endpoint]));
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins");
    for value in ["one", "two"] {
        let before = increments(&member);
        client.put("last", value).await.unwrap();
        eventually!(increments(&member) > before, "no increment: {}", member.log_tail());
    }
    client.put("last", "asked").await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);
    let report: Value = serde_json::from_str(&status(&member, "json")).unwrap();
    let copy = &report["members"][0]["copies"][0];
    assert!(copy["kind"] == "full-backup" && copy["total_bytes"].as_u64() > Some(0), "{report}");
    assert_eq!(bucket.restored_value().await, "asked");

    let before = increments(&member);
    bucket.is_released.store(true, Ordering::Relaxed);
    let printed = command.join().unwrap();
    assert_eq!(printed.code, 0, "{printed:?}");
    eventually!(increments(&member) > before, "the new chain does not catch up: {}", member.log_tail());
    assert_eq!(bucket.restored_value().await, "asked");
    assert_eq!(metric_sum(&member, "kuorum_backup_gaps_total"), 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn another_member_takes_over_from_one_that_makes_no_progress() {
    let (bucket, mut cluster) = (HeldBucket::new(), Cluster::new(&Subject::kuorum(), 3, &[]));
    cluster.members.iter_mut().for_each(|member| bucket.give_to(member));
    bucket.holds_next.store(true, Ordering::Relaxed);
    cluster.start().await;
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins");
    eventually!(cluster.members.iter().any(has_backed_up), "nobody takes over");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_increment_does_not_hide_that_full_backups_fail() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &["--backup-full-interval=2s"]));
    member.flags.push("--backup-interval=1s".to_owned());
    bucket.give_to(&mut member);
    let client = member.start_ready().await;
    eventually!(has_backed_up(&member), "no first backup: {}", member.log_tail());
    bucket.refuses.store(true, Ordering::Relaxed);
    // With steady writes, the full backup stays due.
    put_steadily(client);
    eventually!(member.log().contains("there is no new backup"), "no full backup fails: {}", member.log_tail());
    bucket.holds_next.store(true, Ordering::Relaxed);
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins: {}", member.log_tail());
    bucket.refuses.store(false, Ordering::Relaxed);
    let resumptions = || member.log().matches("backups have resumed").count();
    let (resumed, before) = (resumptions(), increments(&member));
    eventually!(increments(&member) > before + 1, "no increment: {}", member.log_tail());
    assert_eq!(resumptions(), resumed, "{}", member.log_tail());
    bucket.is_released.store(true, Ordering::Relaxed);
    eventually!(resumptions() > resumed, "the problem stays: {}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn old_backups_go_although_an_increment_interrupts_each_read_back() {
    let flags = ["--backup-interval=1s", "--backup-full-interval=2s", "--backup-keep=1s"];
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &flags));
    let uploads = AtomicUsize::new(0);
    let relay = bucket.server.relay(move |line| {
        uploads.fetch_add(usize::from(line.starts_with("PUT ") && line.contains("-incr")), Ordering::Relaxed);
        if is_download(line) {
            // No increment follows while the backup thread itself reads.
            let (wanted, deadline) = (uploads.load(Ordering::Relaxed) + 2, now() + Duration::from_secs(5));
            while uploads.load(Ordering::Relaxed) < wanted && now() < deadline {
                std::thread::sleep(POLL);
            }
        }
        true
    });
    back_up_to(&relay, &mut member);
    put_steadily(member.start_ready().await);
    eventually!(member.log().contains("deleted old backups"), "all backups stay: {}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_download_that_breaks_off_ends_no_chain() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &[]));
    let is_down = Arc::new(AtomicBool::new(true));
    let fails = Arc::clone(&is_down);
    back_up_to(&bucket.server.relay(move |line| !is_download(line) || !fails.load(Ordering::Relaxed)), &mut member);
    member.start_ready().await;
    eventually!(member.log().contains("its download failed"), "nobody is told: {}", member.log_tail());
    eventually!(status(&member, "json").contains("backup-unverified"), "{}", status(&member, "table"));
    is_down.store(false, Ordering::Relaxed);
    eventually!(member.log().contains("verified backup"), "it is not repeated: {}", member.log_tail());
    eventually!(!status(&member, "json").contains("backup-unverified"), "the note stays");
    assert_eq!(member.log().matches("backed up").count(), 1, "{}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn status_tells_of_backups_that_the_target_does_not_delete() {
    let flags = ["--backup-interval=1s", "--backup-full-interval=2s", "--backup-keep=1s"];
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &flags));
    back_up_to(&bucket.server.relay(|line| !line.starts_with("DELETE ")), &mut member);
    put_steadily(member.start_ready().await);
    eventually!(member.log().contains("old backups can't be deleted"), "none expires: {}", member.log_tail());
    eventually!(status(&member, "json").contains("backup-undeleted"), "{}", status(&member, "table"));
}
