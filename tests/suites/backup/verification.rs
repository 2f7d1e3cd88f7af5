//! Checks of backups, by the members and by `kuorum backup verify`.

use std::fs;
use std::path::{Path, PathBuf};

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, kuorum, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use kuorum_tests::webdav::{self, WebDav};
use kuorum_tests::{eventually, files};
use serde_json::Value;

use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::plugin::simulate::ShortenedClock;
use crate::plugin::{load, put};

const HOUR_S: u64 = 3_600;

/// Holds a verification back while the file `hold` exists, and says so by the file `held`. Kills its process while the
/// file `kill` exists. That process waits for its standard input, so it can't end before the signal.
const INTERFERENCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <string.h>
#include <unistd.h>
int posix_spawnp(pid_t *child, char *file, void *actions, void *attributes, char **words, char **variables) {
    __typeof__(&posix_spawnp) real = dlsym(RTLD_NEXT, "posix_spawnp");
    int verifies = words[1] && !strcmp(words[1], "backup");
    while (verifies && !access("HOME/hold", F_OK)) {
        close(creat("HOME/held", 0600));
        usleep(10000);
    }
    int failed = real(child, file, actions, attributes, words, variables);
    if (verifies && !failed && !access("HOME/kill", F_OK)) kill(*child, SIGKILL);
    return failed;
}"#;

/// A member that backs up into a directory, with one of the files of [`INTERFERENCE`].
async fn disturbed_by(file: &str) -> (Cluster, ShortenedClock) {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let member = &mut cluster.members[0];
    let home = member.home().to_owned();
    fs::write(home.join(file), "").unwrap();
    fs::create_dir(home.join("backups")).unwrap();
    member.flags.push(format!("--backup-dir={}", home.join("backups").display()));

    let clock = ShortenedClock::of(member);
    let library = files::compile_library(&home, &INTERFERENCE.replace("HOME", home.to_str().unwrap()));
    member.wrapper[1].push(format!(":{}", library.display()));
    cluster.start().await;
    (cluster, clock)
}

fn status(member: &Member) -> Value {
    let printed = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]);
    serde_json::from_str(&printed.out).unwrap_or_default()
}

fn has_problem(member: &Member, code: &str) -> bool {
    status(member)["problems"].as_array().is_some_and(|all| all.iter().any(|problem| problem["code"] == code))
}

fn taken(member: &Member, kind: &str) -> usize {
    member.log().matches(&format!(r#""msg":"backed up","kind":"{kind}""#)).count()
}

/// Changes a byte near the end of a file.
fn corrupt(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let position = bytes.len() - 40;
    bytes[position] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// The oldest full backup below a directory.
fn first_full(dir: &Path) -> PathBuf {
    let is_full = |file: &PathBuf| {
        let path = file.to_str().unwrap();
        path.contains("-full") && ["-proof", "-increment", "-tail", "meta.json"].iter().all(|part| !path.contains(part))
    };
    files::below(dir).into_iter().filter(is_full).min().unwrap()
}

fn verify(words: &[&str]) -> Printed {
    run_with(&webdav::VARIABLES, &[&["backup", "verify"], words].concat())
}

/// The exit code and the verdict.
fn verdict(words: &[&str]) -> String {
    let printed = verify(&[words, &["--output=json"]].concat());
    let output: Value = serde_json::from_str(&printed.out).unwrap();
    format!("{} {}", printed.code, output["verdict"].as_str().unwrap())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_killed_verification_ends_no_chain_and_is_repeated() {
    let (cluster, clock) = disturbed_by("kill").await;
    let member = &cluster.members[0];
    eventually!(has_problem(member, "backup-unverified"), "{}", member.log_tail());
    assert!(!has_problem(member, "backup-failed") && status(member)["last_verified_backup"].is_null());
    put(&cluster, 0, "key", "value").await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);

    fs::remove_file(member.home().join("kill")).unwrap();
    clock.jump_to(HOUR_S);
    eventually!(status(member)["last_verified_backup"]["revision"] == 2, "{}", member.log_tail());
    eventually!(!has_problem(member, "backup-unverified"), "the note stays");
    assert_eq!(taken(member, "full"), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_asks_for_a_full_backup_during_a_verification_gets_just_that() {
    let (cluster, clock) = disturbed_by("hold").await;
    let member = &cluster.members[0];
    eventually!(member.home().join("held").exists(), "{}", member.log_tail());
    load(&cluster, 0, &golden_path("tiny-backup-schedule"), &["--config-json", r#"{"hours":1,"keep":3}"#]).json();
    ask(member, &["activate", "tiny-backup-schedule"]).json();
    put(&cluster, 0, "key", "value").await.unwrap();
    clock.jump_to(HOUR_S * 3 / 2);
    member.wait_for_log(r#""action":"full""#);

    fs::remove_file(member.home().join("hold")).unwrap();
    eventually!(taken(member, "full") + taken(member, "increment") > 1, "{}", member.log_tail());
    assert_eq!(taken(member, "increment"), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_encrypted_chain_is_read_daily_after_its_writer_is_gone() {
    let server = WebDav::started();
    let url = format!("webdav+{}/prod", server.url());
    let flags = [format!("--backup-to={url}"), format!("--backup-recipients={PUBLIC_KEY}")];
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[&flags[0], &flags[1], "--backup-full-interval=240h"]);
    let clocks = Vec::from_iter(cluster.members.iter_mut().map(ShortenedClock::of));
    for member in &mut cluster.members {
        member.wrapper.extend(webdav::VARIABLES.map(|(name, value)| format!("{name}={value}").into()));
    }
    cluster.start().await;
    let verifier = |cluster: &Cluster| cluster.members.iter().position(|it| it.log().contains("verified backup"));
    eventually!(verifier(&cluster).is_some(), "{}", cluster.members[0].log_tail());
    let writer = verifier(&cluster).unwrap();
    let verified = status(&cluster.members[writer]);
    cluster.members[writer].kill();
    cluster.leader().await;

    // On a slow machine, two members may have taken a first backup.
    let is_full =
        |file: &PathBuf| file.to_str().unwrap().contains("-full@") && fs::metadata(file).unwrap().len() > 4_096;
    files::below(&server.files()).into_iter().filter(is_full).for_each(|file| corrupt(&file));
    for clock in &clocks {
        clock.jump_to(24 * HOUR_S);
    }
    let survivor = &cluster.members[(writer + 1) % 3];
    eventually!(has_problem(survivor, "backup-corrupt"), "{}", survivor.log_tail());
    assert_ne!(status(survivor)["last_verified_backup"], verified["last_verified_backup"]);
    eventually!(status(survivor)["last_verified_backup"].is_object(), "no new chain: {}", survivor.log_tail());
    assert!(status(survivor)["backups_last_read_ms"].as_u64() > verified["backups_last_read_ms"].as_u64());

    let key = survivor.home().join("key.txt");
    fs::write(&key, SECRET_KEY).unwrap();
    let printed = verify(&[&url, "--identity", key.to_str().unwrap()]);
    assert!(printed.err.contains("the newest state restores, but other backups do not"), "{printed:?}");
    assert!(run_with(&webdav::VARIABLES, &["backup", "list", &url]).err.contains("-full is corrupt"));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_command_gives_one_of_four_verdicts() {
    let home = tempfile::tempdir().unwrap();
    let [dir, key, absent] = ["backups", "key.txt", "absent"].map(|name| home.path().join(name).display().to_string());
    fs::create_dir(&dir).unwrap();
    fs::write(&key, SECRET_KEY).unwrap();
    let flags = [format!("--backup-to={dir}"), format!("--backup-recipients={PUBLIC_KEY}")];
    let mut member = Member::started(&Subject::kuorum(), &[&flags[0], &flags[1]]).await;
    member.wait_for_log("verified backup");
    kuorum(&["backup", "now", "--full", "--endpoints", &member.endpoint()]);
    member.stop();

    let with_key = [dir.as_str(), "--identity", &key];
    assert!(verify(&with_key).out.lines().last().unwrap().contains(" is intact: "));
    assert_eq!(verdict(&with_key), "0 intact");
    assert_eq!(verdict(&[&dir]), "1 key-missing");
    assert_eq!(verdict(&[&dir, "--identity", &key, "--work-dir", &key]), "1 could-not-check");
    assert_ne!(verify(&[&absent]).code, 0);

    // With another key share, the age header looks like one for another key.
    let first = first_full(Path::new(&dir));
    let mut bytes = fs::read(&first).unwrap();
    bytes[40] = if bytes[40] == b'A' { b'B' } else { b'A' };
    fs::write(&first, bytes).unwrap();
    assert_eq!(verdict(&with_key), "1 corrupt");
    let printed = verify(&with_key);
    assert!(!printed.out.contains("intact") && !printed.err.contains("backup now"), "{printed:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn status_notes_different_targets_and_backups_inside_the_data_directory() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster =
        Cluster::started(&Subject::kuorum(), 3, &[&format!("--backup-to={}", shared.path().display())]).await;
    let moved = &mut cluster.members[0];
    kuorum(&["backup", "now", "--endpoints", &moved.endpoint()]);
    assert!(!has_problem(moved, "backup-in-data-dir"));
    eventually!(!has_problem(moved, "backup-targets-differ"), "{}", status(moved));

    let inside = moved.data_dir().join("backups");
    fs::create_dir(&inside).unwrap();
    moved.flags.retain(|flag| !flag.starts_with("--backup-to"));
    moved.flags.push(format!("--backup-to={}", inside.display()));
    moved.restart().await;
    kuorum(&["backup", "now", "--endpoints", &moved.endpoint()]);
    for code in ["backup-targets-differ", "backup-in-data-dir"] {
        eventually!(has_problem(moved, code), "{}", status(moved));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_tells_that_the_newest_backup_is_lost() {
    let [source, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = [&source, &copy].map(|dir| dir.path().to_str().unwrap());
    // An increment right after a verification may stay unverified. Then the next one is verified.
    let flags = [&format!("--backup-dir={from}"), "--backup-interval=1s"];
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    kuorum(&["backup", "now", "--endpoints", &cluster.members[0].endpoint()]);
    let revision = put(&cluster, 0, "key", "value").await.unwrap();
    eventually!(status(&cluster.members[0])["last_verified_backup"]["revision"] == revision, "it is not verified");
    cluster.kill();

    for entry in fs::read_dir(source.path()).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().ends_with(&format!("-r{revision}-increment")) {
            fs::remove_dir_all(entry.path()).unwrap();
        }
    }
    let printed = run_with(&[], &["backup", "copy", from, to]);
    assert!(printed.code == 1 && printed.err.contains("is missing in the source"), "{printed:?}");
}
