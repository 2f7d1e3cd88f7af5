//! `kuorum backup copy`, and members that restore from a plugin at their first start.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{backup, kuorum};
use kuorum_tests::process::{KillOnDrop, signal};
use kuorum_tests::subject::{Subject, isolated};
use kuorum_tests::{eventually, files, kv};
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
