//! `kuorum backup copy`, and members that restore from a plugin at their first start.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, backup, kuorum, run_with};
use kuorum_tests::process::{KillOnDrop, signal};
use kuorum_tests::subject::{Subject, isolated, workspace};
use kuorum_tests::{eventually, files, guide, kv};
use serde_json::Value;

use crate::plugin::{POLL, put};

const PLUGIN: &str = "builtin:backup-dir";

/// A member that backs up to `first`, and an empty directory `second`.
struct Places {
    cluster: Cluster,
    home: tempfile::TempDir,
}

impl Places {
    async fn started() -> Places {
        let home = tempfile::tempdir().unwrap();
        ["first", "second"].iter().for_each(|name| fs::create_dir(home.path().join(name)).unwrap());
        let flag = format!("--backup-dir={}/first", home.path().display());
        Places { cluster: Cluster::started(&Subject::kuorum(), 1, &[&flag]).await, home }
    }

    fn path(&self, name: &str) -> String {
        self.home.path().join(name).display().to_string()
    }

    /// Writes a value, and takes a backup. Returns its id, and the revision.
    async fn back_up(&self, value: &'static str, flags: &[&str]) -> (String, i64) {
        let revision = put(&self.cluster, 0, "key", value).await.unwrap();
        let endpoint = self.cluster.members[0].endpoint();
        let taken = backup(&[&["now", "-o", "json", "--endpoints", &endpoint], flags].concat()).json();
        (taken["id"].as_str().unwrap().to_owned(), revision)
    }

    fn file(&self, place: &str, id: &str) -> PathBuf {
        Path::new(&self.path(place)).join(id)
    }

    fn is_copied(&self, place: &str, id: &str) -> bool {
        let contents = |place| Vec::from_iter(files::contents(&self.file(place, id)).into_values());
        self.file(place, id).exists() && contents(place) == contents("first")
    }
}

#[tokio::test]
async fn a_copy_names_what_is_wrong_and_passes_on_no_deletion() {
    let mut places = Places::started().await;
    let first = places.path("first");
    let second = places.path("second");
    let (corrupt, _) = places.back_up("a", &["--full"]).await;
    let (full, _) = places.back_up("b", &["--full"]).await;
    let (increment, revision) = places.back_up("c", &[]).await;
    places.cluster.kill();
    assert!(backup(&["copy", &first, &format!("{first}/.")]).refusal().ends_with("name two places"));
    assert!(backup(&["copy", &first, &places.path("unmounted")]).refusal().contains("mount its disk"));
    assert!(backup(&["copy", &first, &second, "--to-files", "a=b"]).refusal().contains("is not a plugin"));

    let file = places.file("first", &corrupt).join("backup");
    let mut bytes = fs::read(&file).unwrap();
    bytes[5_000] ^= 1;
    fs::write(&file, bytes).unwrap();
    // A killed copy leaves this behind.
    fs::create_dir(places.file("second", &format!("{full}.part"))).unwrap();
    let printed = backup(&["copy", &first, &second, "-o", "json"]);
    assert!(printed.code == 1 && printed.err.contains(&format!("{corrupt} is corrupt in the source")), "{printed:?}");
    assert_eq!(serde_json::from_str::<Value>(&printed.out).unwrap()["newest"]["revision"], revision);
    assert_eq!([&corrupt, &full, &increment].map(|id| places.is_copied("second", id)), [false, true, true]);

    let copies = files::contents(Path::new(&second));
    fs::remove_dir_all(&first).unwrap();
    fs::create_dir(&first).unwrap();
    assert!(backup(&["copy", &first, &second, "--keep", "1ms"]).refusal().contains("the source has no backup"));
    assert_eq!(files::contents(Path::new(&second)), copies);
    kuorum(&["backup", "verify", &second]);
}

#[tokio::test]
async fn a_marker_that_has_lost_a_file_does_not_fail_a_copy() {
    let mut places = Places::started().await;
    let [first, second] = ["first", "second"].map(|name| places.path(name));
    let (full, _) = places.back_up("a", &["--full"]).await;
    let is_verified =
        || backup(&["list", "-o", "json", &first]).json()["backups"].to_string().contains(r#""verified":true"#);
    eventually!(every = POLL, is_verified(), "{}", places.cluster.members[0].log_tail());
    places.cluster.kill();
    for entry in fs::read_dir(&first).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.to_str().unwrap().ends_with("-proof") {
            fs::remove_file(entry.join("backup")).unwrap();
        }
    }

    let printed = kuorum(&["backup", "copy", &first, &second]);
    assert!(printed.err.contains("No restore needs it"), "{printed:?}");
    assert!(places.is_copied("second", &full));
}

/// A cluster of three whose backups move from the directory `old` to `new`, as the manual says.
struct Move {
    cluster: Cluster,
    home: tempfile::TempDir,
    /// The steps of "Move the backups", with the two directories in place of its URLs.
    steps: Vec<String>,
}

impl Move {
    async fn started() -> Move {
        let home = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| home.path().join(name).display().to_string());
        fs::create_dir(&old).and_then(|()| fs::create_dir(&new)).unwrap();

        let page = fs::read_to_string(workspace().join("node/docs/backup-copies.md")).unwrap();
        let section = guide::section(&page, "## Move the backups");
        let section = section.replace("s3://my-backups/prod", &old).replace("s3://new-backups/prod", &new);
        let step = |number: u32| {
            let (_, rest) = section.split_once(&format!("\n{number}. ")).unwrap();
            rest.split_once(&format!("\n{}. ", number + 1)).unwrap().0.to_owned()
        };

        let flags = ["--backup-tail-interval=100ms", &format!("--backup-to={old}")];
        let cluster = Cluster::started(&Subject::kuorum(), 3, &flags).await;
        Move { cluster, home, steps: Vec::from_iter((1..=3).map(step)) }
    }

    fn run(&self, words: &[&str]) -> Printed {
        run_with(&[("KUORUM_ENDPOINTS", &self.cluster.members[2].endpoint())], words)
    }

    /// Runs the commands of a step, and checks that those for backups succeed.
    fn follow(&self, number: usize) {
        let commands =
            Vec::from_iter(self.steps[number - 1].lines().filter_map(|line| line.trim().strip_prefix("kuorum ")));
        assert!(!commands.is_empty(), "step {number} has no command");
        for command in commands {
            let printed = self.run(&Vec::from_iter(command.split(' ')));
            assert!(printed.code == 0 || command == "status", "{command}: {printed:?}");
        }
    }

    /// Writes a value, and waits until the directory `place` can restore it.
    async fn write(&self, place: &str) {
        let mut client = self.cluster.client(2);
        client.put_for_sure(kv::put("key", "value")).await;
        let revision = client.kv.range(kv::get("key")).await.unwrap().into_inner().header.unwrap().revision;

        let dir = self.home.path().join(place);
        let has_revision = || {
            let listed = backup(&["list", "-o", "json", dir.to_str().unwrap()]).json();
            let mut ends = ["backups", "tails"].into_iter().flat_map(|field| listed[field].as_array().unwrap());
            ends.any(|end| end["revision"] == revision)
        };
        eventually!(every = POLL, has_revision(), "{place} lacks revision {revision}");
    }

    /// Follows the second step, with a write after each restart.
    async fn restart_members(&mut self) {
        let flag = self.steps[1].split('`').nth(1).unwrap().replace(' ', "=");
        for number in 0..3 {
            let member = &mut self.cluster.members[number];
            member.stop();
            member.flags.retain(|flag| !flag.starts_with("--backup-to="));
            member.flags.push(flag.clone());
            member.start_ready().await;
            self.write("new").await;
        }
    }

    /// Waits until no member reports a problem with its backups, and checks that no tail segment was ever missed.
    async fn check_is_healthy(&self) {
        let has_problem = || self.run(&["status"]).out.contains("troubleshooting.md#backup-");
        eventually!(every = POLL, !has_problem(), "{:?}", self.run(&["status"]));
        for member in &self.cluster.members {
            assert!(!member.log().contains("has lost a segment"), "{}", member.log_tail());
        }
    }
}

#[tokio::test]
async fn the_backups_move_as_the_manual_says() {
    let mut moving = Move::started().await;
    moving.write("old").await;
    moving.follow(1);
    moving.write("old").await;
    moving.restart_members().await;
    moving.follow(3);
    moving.check_is_healthy().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_second_copy_of_a_move_brings_the_backup_that_the_first_has_missed() {
    let mut moving = Move::started().await;
    moving.write("old").await;
    moving.follow(1);
    moving.write("old").await;
    assert_eq!(moving.run(&["backup", "now"]).code, 0);
    moving.restart_members().await;
    assert_eq!(moving.run(&["backup", "now"]).code, 0);
    moving.follow(3);
    // A status may use a listing that is 30 seconds old.
    moving.run(&["backup", "list"]);
    moving.check_is_healthy().await;
}

/// Corrupts the copy of a base, and replaces it as `backup verify` says. `flags` are those of a plugin.
async fn check_remedy(places: &mut Places, second: &str, flags: &[&str]) {
    let (full, _) = places.back_up("a", &["--full"]).await;
    places.back_up("b", &[]).await;
    places.back_up("c", &[]).await;
    places.cluster.kill();
    let first = places.path("first");
    let copy = [&["copy", &first, second], flags].concat();
    let verify = [&["verify", second], flags].concat();
    assert_eq!(backup(&copy).code, 0);
    let mut entries = fs::read_dir(places.path("second")).unwrap().map(|entry| entry.unwrap());
    let entry = entries.find(|entry| entry.file_name().to_str().unwrap().starts_with(&full)).unwrap().path();
    let file = if entry.is_dir() { entry.join("backup") } else { entry.clone() };
    let mut bytes = fs::read(&file).unwrap();
    bytes[5_000] ^= 1;
    fs::write(&file, bytes).unwrap();
    let said = backup(&verify).err;
    assert!(
        said.contains(&format!("{second}: "))
            && said.contains(&format!("backup {full}"))
            && said.contains("`kuorum backup copy` again"),
        "{said}"
    );

    if entry.is_dir() { fs::remove_dir_all(&entry) } else { fs::remove_file(&entry) }.unwrap();
    let said = backup(&verify).err;
    assert_eq!(said.lines().last().unwrap().matches("is missing").count(), 1, "{said}");
    for words in [copy, verify] {
        let printed = backup(&words);
        assert_eq!(printed.code, 0, "{printed:?}");
    }
}

#[tokio::test]
async fn a_corrupt_copy_in_a_directory_is_replaced_as_verify_says() {
    let mut places = Places::started().await;
    let second = places.path("second");
    check_remedy(&mut places, &second, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_corrupt_copy_in_a_plugin_is_replaced_as_verify_says() {
    let mut places = Places::started().await;
    let files = format!("--files=backups={}", places.path("second"));
    check_remedy(&mut places, PLUGIN, &[&files]).await;
}

#[tokio::test]
async fn a_copy_that_follows_outlasts_a_missing_destination_and_ends_at_sigterm() {
    let places = Places::started().await;
    let (full, _) = places.back_up("a", &[]).await;
    let late = places.path("late");
    let log = places.path("log");
    let mut command = isolated(Subject::kuorum().binary);
    command.args(["backup", "copy", &places.path("first"), &late, "--follow", "--interval=20ms"]);
    let mut copy = KillOnDrop(command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let said = || fs::read_to_string(&log).unwrap();
    eventually!(every = POLL, said().matches("the next run is in").count() >= 2, "{}", said());
    fs::create_dir(&late).unwrap();
    let (increment, _) = places.back_up("b", &[]).await;
    eventually!(every = POLL, places.is_copied("late", &full) && places.is_copied("late", &increment), "{}", said());
    signal(copy.0.id(), "TERM");
    assert!(copy.0.wait().unwrap().success(), "{}", said());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_restores_from_the_plugin_that_its_backups_were_copied_to() {
    let mut places = Places::started().await;
    let (_, revision) = places.back_up("a", &[]).await;
    places.back_up("b", &[]).await;
    places.cluster.kill();
    let second = places.path("second");
    let settings = places.path("second.toml");
    kuorum(&["backup", "copy", &places.path("first"), PLUGIN, "--files", &format!("backups={second}")]);

    let flags = [format!("--restore-revision={revision}"), format!("--plugin-dirs=archive={second}")];
    let mut member = Member::new(&Subject::kuorum(), &["--restore-from", PLUGIN, &flags[0], &flags[1]]);
    member.start();
    member.wait_for_log("by --restore-settings or --initial-policies");
    member.kill();

    let entry = format!("[plugins.second]\ncomponent = \"{PLUGIN}\"\nmode = \"off\"\nfiles.backups = \"archive\"\n");
    fs::write(&settings, entry).unwrap();
    // A killed download leaves this behind.
    let download = member.data_dir().join("member/download");
    fs::create_dir_all(download.join("backup.part")).unwrap();
    fs::write(download.with_file_name("restoring"), "7").unwrap();
    let restoring = std::mem::take(&mut member.flags);
    member.start();
    member.wait_for_log("a restore into this directory was interrupted");
    member.kill();

    member.flags = [restoring, vec![format!("--restore-settings={settings}")]].concat();
    let mut client = member.start_ready().await;
    assert_eq!(client.kv.range(kv::get("key")).await.unwrap().into_inner().kvs[0].value, "a");
    assert!(!download.exists());

    fs::remove_file(&settings).unwrap();
    let mut client = member.restart().await;
    assert_eq!(client.kv.range(kv::get("key")).await.unwrap().into_inner().kvs[0].value, "a");
}
