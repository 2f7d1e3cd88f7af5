//! Several faults at once, none of which follows from another.

use std::fs;

use super::put_of;
use super::site::Site;

/// Each unrelated fault adds one headline, and three fit a terminal.
pub(super) async fn three_faults() {
    let target = tempfile::tempdir().unwrap();
    let [dir, away] = ["backups", "away"].map(|name| target.path().join(name));
    fs::create_dir(&dir).unwrap();
    let mut site =
        Site::started(3, &[&format!("--backup-to={}", dir.display()), "--quota-backend-bytes=4000000"]).await;
    site.run("kuorum backup now");

    site.cluster.members[2].kill();
    site.sees(&["member-unreachable"]).await;
    let mut seeds = 0..;
    site.cluster.client(0).put_for_sure(put_of("key", 8, 0)).await;
    while !site.status()["alarms"][0].is_object() {
        let seed = seeds.next().unwrap();
        site.cluster.client(0).kv.put(put_of(&seed.to_string(), 500_000, seed)).await.ok();
    }
    site.sees_causes(2, &["alarm-nospace", "member-unreachable"]).await;
    fs::rename(&dir, &away).unwrap();
    site.run("! kuorum backup now --full");
    site.sees_causes(3, &["alarm-nospace", "member-unreachable", "backup-failed"]).await;

    // The machine's own disk may be slow, which would be a fourth fault.
    let printed = site.run("kuorum status");
    let lines = Vec::from_iter(printed.split("\n\n").filter(|part| !part.contains("the disk is slow")));
    let screen = lines.join("\n\n");
    assert!(screen.lines().count() <= 24 && screen.lines().all(|line| line.chars().count() <= 100), "{printed}");
    assert!(printed.contains("critical: the store is full, and writes are refused (member"), "{printed}");
    assert!(printed.contains("\n  fix: kuorum quota set ") && printed.matches("--endpoints").count() <= 1, "{printed}");

    assert!(site.takes_next_step("alarm-nospace"));
    site.sees_causes(2, &["member-unreachable", "backup-failed"]).await;
    fs::rename(&away, &dir).unwrap();
    // The member's own retry may come first.
    site.takes_next_step("backup-failed");
    site.cluster.members[2].start();
    site.recovers().await;
}
