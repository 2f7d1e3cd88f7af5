//! A schedule deletes many backups by mistake, or only some increments.

use std::path::Path;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, run_with};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use super::retention::{backups, files, take_full};
use crate::plugin::simulate::ShortenedClock;
use crate::plugin::workbench::{Workbench, events};
use crate::plugin::{POLL, load_script, put, script};

const HOUR_S: u64 = 3_600;

/// Keeps as many full backups as a key says, and only one if that key is missing.
const COUNTED: &str = "/* kuorum\nname = 'counted'\nkind = 'backup-schedule'\nkv_read = ['/keep']\n*/
export function planBackup({ existing }) {
  const count = Number(kuorum.get('/keep')?.value ?? 1);
  const fulls = existing.filter((it) => !it.base);
  const kept = fulls.slice(-count);
  const isOld = (it) => (it.base ? it.revision <= kept[0].revision : !kept.includes(it));
  return { action: 'none', delete: existing.filter(isOld).map((it) => it.id), nextCallInMs: 1000 };
}";

fn full_count(dir: &Path) -> usize {
    files(dir).iter().filter(|name| name.ends_with("-full")).count()
}

fn warns(member: &Member) -> bool {
    let status = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]);
    let status: Value = serde_json::from_str(&status.out).unwrap();
    status["problems"].as_array().unwrap().iter().any(|problem| problem["code"] == "backup-deletion")
}

fn due_ms(cluster: &Cluster) -> Option<u64> {
    backups(&cluster.members[0], &["list"])["massDeletionMs"].as_u64()
}

async fn delete_key(cluster: &Cluster) {
    let request = pb::DeleteRangeRequest { key: "/keep".into(), ..pb::DeleteRangeRequest::default() };
    cluster.client(0).kv.delete_range(request).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_mass_deletion_waits_for_a_day_across_a_restart_and_stops_when_its_cause_does() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", dir.path().display())]);
    let clock = ShortenedClock::from_now(&mut cluster.members[0]);
    cluster.start().await;
    put(&cluster, 0, "/keep", "5").await.unwrap();
    load_script(&cluster, 0, COUNTED, &["--kv-read=/keep"]).json();
    ask(&cluster.members[0], &["activate", "counted"]).json();

    // Routine pruning does not wait.
    let oldest = take_full(&cluster, 0).await;
    for _ in 0..5 {
        take_full(&cluster, 0).await;
        eventually!(every = POLL, full_count(dir.path()) <= 5, "timeout until a backup is pruned");
    }
    assert!(!files(dir.path()).contains(&oldest) && !warns(&cluster.members[0]));

    delete_key(&cluster).await;
    eventually!(every = POLL, warns(&cluster.members[0]), "timeout until the warning");
    put(&cluster, 0, "/keep", "5").await.unwrap();
    eventually!(every = POLL, !warns(&cluster.members[0]), "timeout until the warning ends");

    // The second mistake gets a whole day too.
    clock.jump_by(25 * HOUR_S);
    delete_key(&cluster).await;
    eventually!(every = POLL, warns(&cluster.members[0]), "timeout until the second warning");
    let first_due_ms = due_ms(&cluster).unwrap();
    let record = || std::fs::read(cluster.members[0].data_dir().join("member/backup/held")).unwrap();
    let before = record();
    clock.jump_by(20 * HOUR_S);
    eventually!(every = POLL, record() != before, "timeout until the waiting time is saved");
    cluster.members[0].kill();
    cluster.start().await;
    eventually!(every = POLL, warns(&cluster.members[0]), "timeout until the warning returns");
    assert!(due_ms(&cluster).unwrap() < first_due_ms + HOUR_S * 1_000, "the day has begun anew");

    // In a long downtime, the mistake could have been corrected and repeated.
    cluster.members[0].kill();
    clock.jump_by(2 * HOUR_S);
    cluster.start().await;
    eventually!(every = POLL, warns(&cluster.members[0]), "timeout until the warning returns again");
    assert!(due_ms(&cluster).unwrap() > first_due_ms + 21 * HOUR_S * 1_000, "the earlier day has continued");
    assert_eq!(full_count(dir.path()), 5);

    clock.jump_by(25 * HOUR_S);
    eventually!(every = POLL, full_count(dir.path()) == 1, "timeout until the deletion");
    eventually!(every = POLL, !warns(&cluster.members[0]), "timeout until the last warning ends");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_day_of_a_mass_deletion_does_not_pass_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(&Subject::kuorum(), 2, &[&format!("--backup-dir={}", dir.path().display())]);
    let clocks = Vec::from_iter(cluster.members.iter_mut().map(ShortenedClock::from_now));
    cluster.start().await;
    put(&cluster, 0, "/keep", "9").await.unwrap();
    load_script(&cluster, 0, COUNTED, &["--kv-read=/keep"]).json();
    ask(&cluster.members[0], &["activate", "counted"]).json();
    for _ in 0..4 {
        take_full(&cluster, 0).await;
    }
    delete_key(&cluster).await;
    // The list would also show a deletion that only the other member holds yet.
    let is_held = || cluster.members[0].log().contains("waits for a day") && due_ms(&cluster).is_some();
    eventually!(every = POLL, is_held(), "timeout until the deletion is held");
    let (first_due_ms, count) = (due_ms(&cluster).unwrap(), full_count(dir.path()));

    cluster.members[1].kill();
    eventually!(every = POLL, cluster.client(0).status().await.leader == 0, "timeout until the leader is lost");
    for clock in &clocks {
        clock.jump_by(25 * HOUR_S);
    }
    let is_put_off = || due_ms(&cluster).is_some_and(|due_ms| due_ms > first_due_ms + 24 * HOUR_S * 1_000);
    eventually!(every = POLL, is_put_off(), "the deletion is not put off: {}", cluster.members[0].log_tail());

    cluster.members[1].start_ready().await;
    take_full(&cluster, 0).await;
    eventually!(every = POLL, warns(&cluster.members[0]), "timeout until the warning with a quorum");
    assert!(full_count(dir.path()) > count);
}

#[test]
#[ignore = "slow"]
fn a_simulation_holds_a_mass_deletion_too() {
    let code = "planBackup({ ctx }) { return kuorum.backups({ full: 'daily at 02:00', keep: ctx.nowMs < 1768046400000n ? \
        '7 daily' : '2 daily' }); }";
    let bench = Workbench::new();
    let report = bench.simulate(&bench.save("own.js", script("backup-schedule", code)), "", &["--for=13d"]).json();
    let held_ms = events(&report, "held-back").next().unwrap()["at_ms"].as_u64().unwrap();
    let mut deleted_ms = events(&report, "backup-deleted").map(|event| event["at_ms"].as_u64().unwrap());
    assert_eq!(held_ms, 1_768_046_400_000);
    let waited_ms = deleted_ms.find(|at_ms| *at_ms >= held_ms).unwrap() - held_ms;
    assert_eq!(waited_ms / 60_000, 24 * 60);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_backup_stays_verified_when_its_increments_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[&format!("--backup-dir={}", dir.path().display())]);
    let clock = ShortenedClock::from_now(&mut cluster.members[0]);
    cluster.start().await;
    let member = &cluster.members[0];
    let code = "planBackup({ existing }) { return { action: 'none', nextCallInMs: 1000, \
        delete: existing.filter((it) => it.base).map((it) => it.id) }; }";
    load_script(&cluster, 0, &script("backup-schedule", code), &[]).json();
    ask(member, &["activate", "own"]).json();
    let is_verified = |id: &str| {
        let listed = backups(member, &["list"]);
        listed["backups"].as_array().unwrap().iter().any(|backup| backup["id"] == id && backup["verified"] == true)
    };

    let full = take_full(&cluster, 0).await;
    eventually!(every = POLL, is_verified(&full), "timeout until the full backup is verified");
    // An increment that is taken in the pause after a verification gets no hash to be verified with.
    clock.jump_by(HOUR_S);
    put(&cluster, 0, "key", "later").await.unwrap();
    let increment = backups(member, &["now"])["id"].as_str().unwrap().to_owned();
    eventually!(every = POLL, is_verified(&increment), "timeout until the increment is verified");
    let next = take_full(&cluster, 0).await;
    eventually!(every = POLL, is_verified(&next), "timeout until the next full backup is verified");
    backups(member, &["now", "--accept-retention"]);
    eventually!(every = POLL, !files(dir.path()).contains(&increment), "timeout until the increment is deleted");
    assert!(is_verified(&full));
}
