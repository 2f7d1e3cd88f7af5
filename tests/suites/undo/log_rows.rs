//! The command of a row of `kuorum keys log` undoes exactly that row, from the live history and from backups.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::Printed;
use kuorum_tests::random::{self, Random};
use kuorum_tests::{files, kv};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Pairs, Shell, compact, content, delete, keys_in, pairs, put, replace_all, report, revision, start};

/// The rounds of the seeded test.
const ROUNDS_VARIABLE: &str = "KUORUM_UNDO_ROUNDS";

/// A member that takes backups.
pub(super) struct Scene {
    member: Member,
    pub(super) client: Client,
    pub(super) shell: Shell,
    backups: TempDir,
}

impl Scene {
    pub(super) async fn start() -> Self {
        let backups = tempfile::tempdir().unwrap();
        let (member, client, shell) = start(&[&format!("--backup-dir={}", backups.path().display())]).await;
        let scene = Self { member, client, shell, backups };
        scene.back_up("").await;
        scene
    }

    pub(super) async fn back_up(&self, flags: &str) {
        let printed =
            self.shell.run(&format!("kuorum backup now {flags} --endpoints {}", self.member.endpoint())).await;
        assert_eq!(printed.code, 0, "{printed:?}");
    }

    /// The rows of the live history and then, by the command that it prints, those of the backups.
    pub(super) async fn rows(&self, flags: &str) -> Vec<Value> {
        let live = self.shell.keys(&format!("log {flags} --limit 1000 -o json")).await.json();
        let mut rows = live["entries"].as_array().unwrap().clone();
        if let Some(earlier) = live["earlier_command"].as_str() {
            assert!(earlier.contains(&format!("--from {}", self.backups.path().display())), "{earlier}");
            rows.extend(self.shell.run(earlier).await.json()["entries"].as_array().unwrap().clone());
        }
        rows
    }
}

async fn undo(shell: &Shell, row: &Value, flags: &str) -> Printed {
    shell.run(&format!("{} {flags} --yes -o json", row["command"].as_str().unwrap())).await
}

/// Puts keys with a lease, and ends it.
async fn expire(client: &Client, keys: impl IntoIterator<Item = String>) {
    let lease = client.lease.clone().lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    client.commit(keys.into_iter().map(|key| Request::RequestPut(PutRequest { lease, ..kv::put(key, "held") }))).await;
    client.lease.clone().lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
}

/// A history with a mistake below `/app/db/`, and the traffic around it.
struct Story<'a> {
    client: &'a Client,
    random: Random,
    jobs: u64,
}

impl Story<'_> {
    /// Steady puts, cleanups in other directories, and expiries, also beside the mistake's keys.
    async fn traffic(&mut self, writes_max: u64) {
        for _ in 0..self.random.below(writes_max + 1) {
            self.jobs += 1;
            let (job, count) = (self.jobs, self.random.between(1, 60));
            match self.random.below(4) {
                0 => {
                    let dir = self.random.pick(&["/app/old", "/tmp", "/tokens"]);
                    self.client.commit((0..count).map(|number| put(format!("{dir}/{job}-{number}"), "old"))).await;
                    self.client.commit([delete(format!("{dir}/{job}-"), format!("{dir}/{job}."))]).await;
                }
                1 => {
                    let dir = self.random.pick(&["/app/db", "/locks"]);
                    expire(self.client, (0..count).map(|number| format!("{dir}/lock{number}"))).await;
                }
                _ => {
                    _ = self
                        .client
                        .commit([put(*self.random.pick(&["/app/beat/a", "/nodes/n1"]), job.to_string())])
                        .await
                }
            }
        }
    }

    /// Deletes or overwrites the keys, at once or in a loop. Returns whether it has deleted them.
    async fn mistake(&mut self, keys: &[Bytes]) -> bool {
        let (is_delete, batch) = (!self.random.one_in(3), *self.random.pick(&[1, 7, 100]));
        for part in keys.chunks(batch) {
            let write = |key: &Bytes| if is_delete { delete(key.clone(), "") } else { put(key.clone(), "bad") };
            self.client.commit(part.iter().map(write)).await;
            self.traffic(1).await;
        }
        is_delete
    }
}

#[tokio::test]
async fn the_rows_of_a_hidden_mistake_restore_its_keys_and_no_other() {
    let seed = random::seed("the_rows_of_a_hidden_mistake_restore_its_keys_and_no_other");
    for round in 0..random::count(ROUNDS_VARIABLE, 6_u64) {
        let scene = Scene::start().await;
        let mut story = Story { client: &scene.client, random: Random::new(seed.wrapping_add(round)), jobs: 0 };
        let keys =
            Vec::from_iter((0..story.random.between(1, 40)).map(|number| Bytes::from(format!("/app/db/k{number}"))));
        scene.client.commit(keys.iter().map(|key| put(key.clone(), "good"))).await;
        story.traffic(12).await;
        if round % 3 == 0 {
            compact(&scene.client).await;
        }
        let before = revision(&scene.client).await;
        let is_delete = story.mistake(&keys).await;
        let after = revision(&scene.client).await;
        story.traffic(12).await;
        if round % 3 == 2 {
            scene.back_up("--full").await;
        }
        if round % 3 != 0 {
            compact(&scene.client).await;
        }
        story.traffic(6).await;
        scene.back_up("").await;

        let mut expected = content(&scene.client).await;
        expected.extend(keys.iter().map(|key| (key.clone(), Bytes::from("good"))));
        let rows = scene.rows("--all").await;
        let is_mistake = |row: &&Value| {
            (before + 1..=after).contains(&row["last_revision"].as_i64().unwrap())
                && row["common_prefix"].as_str().unwrap().starts_with("/app/db/")
                && row[if is_delete { "deleted" } else { "changed" }] != 0
                && row["leased"] == false
        };
        let mut written = 0;
        for row in rows.iter().filter(is_mistake) {
            let done = undo(&scene.shell, row, "").await.json();
            written += done["written"].as_object().unwrap().values().map(|count| count.as_u64().unwrap()).sum::<u64>();
        }
        assert_eq!(
            (content(&scene.client).await, written),
            (expected, keys.len() as u64),
            "seed {seed}, round {round}: {rows:#?}"
        );
    }
}

#[tokio::test]
async fn a_key_gets_its_value_from_just_before_and_is_a_conflict_if_it_has_changed_again() {
    for is_compacted in [false, true] {
        let scene = Scene::start().await;
        let Scene { client, shell, .. } = &scene;
        let before = replace_all(client, &pairs("/a/", "again=1 late=1 plain=1 put=1 revoked=1 twice=1")).await;
        client.commit(["again", "plain", "revoked", "twice"].map(|name| delete(format!("/a/{name}"), ""))).await;
        client.commit(["late", "put", "twice"].map(|name| put(format!("/a/{name}"), "2"))).await;
        let through = client.commit(["late", "twice"].map(|name| delete(format!("/a/{name}"), ""))).await;
        client.commit(["again", "revoked"].map(|name| put(format!("/a/{name}"), "3"))).await;
        client.commit([delete("/a/revoked", "")]).await;
        let mut command =
            shell.line(&format!("restore --prefix /a/ --deletes --revision {before} --through {through}"));
        if is_compacted {
            client.commit([put("/z", "")]).await;
            compact(client).await;
            client.commit([delete("/z", "")]).await;
            scene.back_up("").await;
            command = shell.run(&command).await.refusal().trim_end().rsplit_once(": ").unwrap().1.to_owned();
        }
        let row = json!({ "command": command });
        let printed = undo(shell, &row, "").await;
        assert_eq!((printed.code, keys_in(&report(&printed)["conflicts"])), (1, vec!["/a/again"]));
        assert!(printed.err.contains("has deleted them again: /a/revoked"), "{printed:?}");
        assert_eq!(content(client).await, pairs("/a/", "again=3 late=2 plain=1 put=2 revoked=1 twice=1"));
        assert!(printed.err.contains("also written in between") && printed.err.contains(": /a/twice."), "{printed:?}");
        let done = undo(shell, &row, "--overwrite").await.json();
        assert_eq!(content(client).await, pairs("/a/", "again=1 late=2 plain=1 put=2 revoked=1 twice=1"));
        shell.run(done["reverse"].as_str().unwrap()).await.json();
        assert_eq!(content(client).await, pairs("/a/", "again=3 late=2 plain=1 put=2 revoked=1 twice=1"));
    }
}

#[tokio::test]
async fn a_request_that_puts_and_deletes_is_one_row_and_is_undone_whole() {
    let (_member, client, shell) = start(&[]).await;
    let old = pairs("/a/", "changed=1 renamed=1 same=1");
    replace_all(&client, &old).await;
    client.commit([delete("/a/renamed", ""), put("/a/new", "1"), put("/a/changed", "2")]).await;
    let mistaken = content(&client).await;
    let log = shell.keys("log --prefix /a/ -o json").await.json();
    assert_eq!(log["command"], log["entries"][0]["command"], "the largest delete");
    let done = undo(&shell, &log["entries"][0], "--delete-new").await.json();
    assert_eq!(content(&client).await, old);
    // Without the journal, the reverse reads the span again.
    fs::remove_dir_all(shell.path("cache")).unwrap();
    shell.run(done["reverse"].as_str().unwrap()).await.json();
    assert_eq!(content(&client).await, mistaken);
}

#[tokio::test]
async fn a_row_keeps_new_keys_and_a_plan_lists_its_deletes_first() {
    let (_member, client, shell) = start(&[]).await;
    let orders = |value| (0..30).map(move |number| put(format!("/a/{number}"), value));
    client.commit(orders("good")).await;
    client.commit([put("/a/new", "good")].into_iter().chain(orders("bad"))).await;
    let log = shell.keys("log --prefix /a/ -o json").await.json();
    let command = log["entries"][0]["command"].as_str().unwrap();

    let asked = shell.run(&format!("{command} --delete-new")).await;
    // The commands that release 0.4.0 has printed do the same as then.
    let unasked = shell.run(&command.replace("--keep-new", "")).await;
    for plan in [&asked, &unasked] {
        assert_eq!(plan.out.lines().nth(1), Some("  delete     /a/new"), "{plan:?}");
    }
    assert!(unasked.err.contains("this deletes 1 key") && !asked.err.contains("warning"), "{unasked:?} {asked:?}");

    let done = shell.run(&format!("{command} --yes")).await;
    assert!(done.code == 0 && done.out.contains("Kept: 1 key") && done.out.contains("add --delete-new"), "{done:?}");
    assert_eq!(Vec::from_iter(content(&client).await.into_values()), ["good"; 31]);
}

#[tokio::test]
async fn after_a_restart_the_range_of_a_row_has_its_true_time() {
    let mut scene = Scene::start().await;
    replace_all(&scene.client, &pairs("/a/", "1=v 2=v")).await;
    scene.back_up("").await;
    let before_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
    scene.client.commit([delete("/a/", "/a0")]).await;
    scene.member.kill();
    let after_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();

    // An error of a second would count as certain.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    scene.member.start_ready().await;
    scene.back_up("").await;

    let has_true_time = |log: &Value| {
        let [earliest_ms, latest_ms] = ["earliest_time", "first_time"].map(|name| unix_ms_of(&log["entries"][0][name]));
        earliest_ms <= after_ms && before_ms <= latest_ms
    };
    for keys in ["--all", "/a/1"] {
        let log = scene.shell.keys(&format!("log {keys} --deletes -o json")).await.json();
        assert!(has_true_time(&log) && log["entries"][0]["uncertain"] == true, "{log}");
    }
    let table = scene.shell.keys("log --all --deletes").await.out;
    assert!(table.contains("Z (uncertain)"), "{table}");

    let from = scene.backups.path().display();
    let log = scene.shell.keys(&format!("log --all --deletes --from {from} -o json")).await.json();
    assert!(has_true_time(&log), "{log}");
}

/// 0 for `null`.
fn unix_ms_of(time: &Value) -> u128 {
    let Some(time) = time.as_str() else { return 0 };
    let printed = std::process::Command::new("date").args(["-d", time, "+%s%3N"]).output().unwrap();
    String::from_utf8(printed.stdout).unwrap().trim().parse().unwrap()
}

#[tokio::test]
async fn a_lost_increment_is_named_and_no_row_is_undone_in_part() {
    let scene = Scene::start().await;
    let Scene { client, shell, backups, .. } = &scene;
    let before = replace_all(client, &pairs("/a/", "1=v 2=v")).await;
    client.commit([delete("/a/1", "")]).await;
    let through = client.commit([delete("/a/2", "")]).await;
    client.commit([put("/z", "")]).await;
    client.kv.clone().compact(CompactionRequest { revision: through - 1, physical: true }).await.unwrap();
    scene.back_up("--full").await;
    let copy = tempfile::tempdir().unwrap();
    for backup in fs::read_dir(backups.path()).unwrap().map(|entry| entry.unwrap().path()) {
        if backup.to_str().unwrap().ends_with("-full") {
            files::copy(&backup, copy.path());
        }
    }
    let from = format!("--from {}", copy.path().display());
    let log = shell.keys(&format!("log --prefix /a/ --deletes {from} -o json")).await.json();
    assert_eq!((log["entries"].as_array().unwrap().len(), &log["entries"][0]["common_prefix"]), (1, &json!("/a/2")));
    assert!(log["warnings"].to_string().contains(&format!("lack revisions 2 to {}", through - 1)), "{log}");
    let refused =
        shell.keys(&format!("restore --prefix /a/ --revision {before} --through {through} {from} --yes")).await;
    assert!(
        refused.code == 1 && refused.err.contains(&format!("does not have the writes of revision {}", before + 1)),
        "{refused:?}"
    );
    undo(shell, &log["entries"][0], "").await.json();
    assert_eq!(content(client).await, pairs("/", "a/2=v z="));
}

#[tokio::test]
async fn the_log_goes_around_a_corrupt_full_backup() {
    let scene = Scene::start().await;
    let Scene { client, shell, backups, .. } = &scene;
    replace_all(client, &pairs("/a/", "1=needle")).await;
    scene.back_up("").await;
    scene.back_up("--full").await;
    client.commit([delete("/a/1", "")]).await;
    scene.back_up("").await;
    let copy = tempfile::tempdir().unwrap();
    files::copy(&backups.path().join("."), copy.path());
    let mut damaged = 0;
    for file in files::below(copy.path()).into_iter().filter(|file| file.to_str().unwrap().contains("-full/")) {
        let mut bytes = fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(6).position(|window| window == b"needle") {
            (bytes[at], damaged) = (b'N', damaged + 1);
            fs::write(&file, bytes).unwrap();
        }
    }
    assert_eq!(damaged, 1);
    let log = shell.keys(&format!("log --all --deletes --from {} -o json", copy.path().display())).await.json();
    assert!(log["warnings"].to_string().contains("other backups are read instead"), "{log}");
    undo(shell, &log["entries"][0], "").await.json();
    assert_eq!(content(client).await, pairs("/a/", "1=needle"));
}

#[tokio::test]
async fn the_plan_sums_up_by_prefix_and_outlasts_a_compaction() {
    let (_member, client, shell) = start(&[]).await;
    let mut all = Pairs::from_iter((0..100).map(|number| (format!("/orders/{number}").into(), "v".into())));
    all.extend(pairs("/tokens/", "stolen=v"));
    client.commit(all.iter().map(|(key, value)| put(key.clone(), value.clone()))).await;
    let through = client.commit([delete("/", "0")]).await;
    let line = shell.line(&format!("restore --all --revision {} --through {through}", through - 1));
    let plan = shell.run(&line).await.out;
    assert!(
        plan.contains("\n  /orders/*: create 100\n  /tokens/stolen: create 1\n") && plan.contains("add --work-dir"),
        "{plan}"
    );

    client.kv.clone().compact(CompactionRequest { revision: 1, physical: true }).await.unwrap();
    let plan = shell.wait(shell.start(&line)).await.out;
    assert!(plan.contains("a copy stays in"), "{plan}");
    shell.assert_private_scratch();
    compact(&client).await;
    assert_eq!(shell.run(plan.lines().last().unwrap().trim()).await.code, 0);
    assert_eq!(content(&client).await, all);
}

#[tokio::test]
async fn a_plan_from_the_kept_copy_says_what_the_compaction_has_taken() {
    let (_member, client, shell) = start(&["--auto-compaction-retention=24h"]).await;
    let before = replace_all(&client, &pairs("/a/", "1=good 2=good")).await;
    let through = client.commit([put("/a/1", "bad"), delete("/a/2", "")]).await;
    let line = shell.line(&format!("restore --prefix /a/ --revision {before} --through {through} -o json"));
    let first = shell.wait(shell.start(&line)).await.json();
    for request in [put("/a/2", "issued"), delete("/a/2", ""), put("/z", "")] {
        client.commit([request]).await;
    }
    compact(&client).await;
    let again = shell.wait(shell.start(&line)).await.json();
    assert!(again["warnings"].to_string().contains("deleted since may be created again"), "{again}");
    let done = shell.run(first["command"].as_str().unwrap()).await.json();
    assert!(done["warnings"].to_string().contains("only backups can reverse"), "{done}");
}

#[tokio::test]
async fn the_last_copy_of_an_object_that_was_left_out_stays() {
    let (_member, client, shell) = start(&["--auto-compaction-retention=24h"]).await;
    let object = |metadata| json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata }).to_string();
    let marked = object(json!({ "uid": "2", "deletionTimestamp": "2026-12-19T18:20:00Z" }));
    let puts = [put("/registry/secrets/a/1", object(json!({ "uid": "1" }))), put("/registry/secrets/a/2", marked)];
    let before = client.commit(puts).await;
    client.commit([delete("/registry/", "/registry0")]).await;
    let plan = shell.wait(shell.start(&shell.line(&format!("restore --all --revision {before} -o json")))).await.json();
    compact(&client).await;
    let failed = shell.wait(shell.start(plan["command"].as_str().unwrap())).await;
    assert!(failed.code == 1 && failed.err.contains("A copy of the past keys stays"), "{failed:?}");
    shell.assert_private_scratch();
}

#[tokio::test]
async fn a_key_that_a_row_has_given_a_lease_is_named() {
    let (_member, client, shell) = start(&[]).await;
    let before = replace_all(&client, &pairs("/a/", "1=good")).await;
    let lease = client.lease.clone().lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    let through = client.commit([Request::RequestPut(PutRequest { lease, ..kv::put("/a/1", "bad") })]).await;
    let plan = shell.keys(&format!("restore --all --revision {before} --through {through}")).await;
    assert!(plan.err.contains("are not restored, because they have a lease now: /a/1"), "{plan:?}");
}

#[tokio::test]
async fn a_restore_that_may_not_fit_the_quota_needs_a_flag() {
    let (_member, client, shell) = start(&["--quota-backend-bytes=8388608"]).await;
    let mut random = Random::new(1);
    for number in 0..50 {
        client.commit([put(format!("/a/{number}"), random.bytes(100_000))]).await;
    }
    let before = client.commit([delete("/a/", "/a0")]).await - 1;
    let line = shell.line(&format!("restore --prefix /a/ --revision {before} -o json"));
    let plan = shell.wait(shell.start(&line)).await.json();
    assert!(plan["over_quota"] == true && plan["warnings"].to_string().contains("add --over-quota"), "{plan}");
    let command = plan["command"].as_str().unwrap();
    let refused = shell.wait(shell.start(command)).await;
    assert!(refused.code == 1 && refused.err.contains("nothing was written"), "{refused:?}");
    assert!(refused.err.contains("removes the history that other restores and --reverse need"), "{refused:?}");
    assert_eq!(content(&client).await, Pairs::new());

    // The remedy takes the history, and the plan's copy stands in for it.
    compact(&client).await;
    client.maintenance.clone().defragment(DefragmentRequest {}).await.unwrap();
    shell.run(&format!("{command} --over-quota")).await.json();
    assert_eq!(content(&client).await.len(), 50);
}
