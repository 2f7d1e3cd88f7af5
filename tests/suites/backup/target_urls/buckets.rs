//! Buckets as people have them: named with a slip, emptied by accident, or filled by a sync tool.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kuorum_tests::eventually;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{kuorum, run_with};
use kuorum_tests::s3::{self, S3};

use super::{LIST_POLL, Target, in_s3, status};
use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::backup::s3_client::bucket;

const FAST_TAIL: &str = "--backup-tail-interval=1s";

/// The paths of the bucket's visible objects.
fn paths(s3: &S3) -> Vec<String> {
    let listing = s3.curl("/backups?list-type=2", &[]);
    let keys = listing.split("<Key>").skip(1).map(|rest| rest.split_once('<').unwrap().0);
    keys.map(|key| format!("/backups/{}", key.replace('%', "%25").replace('@', "%40"))).collect()
}

/// The finished files of a backup directory, by their paths in it.
fn files(dir: &Path) -> Vec<(String, PathBuf)> {
    let mut files = Vec::new();
    for folder in fs::read_dir(dir).unwrap().flatten() {
        for file in fs::read_dir(folder.path()).into_iter().flatten().flatten() {
            files.push((file.path().strip_prefix(dir).unwrap().display().to_string(), file.path()));
        }
    }
    files.retain(|(name, _)| !name.contains(".part"));
    files.sort();
    files
}

async fn back_up(member: &Member, value: &str) {
    member.client().put("k", value).await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);
}

/// Leaves a full backup and an increment, and writes "tail" for a piece. Returns a part of that piece's id.
async fn fill(member: &Member) -> String {
    back_up(member, "full").await;
    back_up(member, "increment").await;
    format!("-r{}-tail-", member.client().put("k", "tail").await.unwrap())
}

fn value(target: &Target<'_>, flags: &[&str]) -> String {
    let printed = target.run(&[&["keys", "get", "k", "--from", "URL"], flags].concat());
    printed.out.lines().last().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lock_that_may_not_be_read_is_a_note() {
    let bucket = bucket();
    let server = Mock::start(move |asked| match asked.method == "HEAD" || asked.target.contains("?retention") {
        true => Reply::new(403, ""),
        false => bucket(asked),
    });
    let url = format!("s3://backups/prod?endpoint={}&region=r&lock.mode=governance&lock.days=1", server.url());
    let target = Target { url, variables: &s3::VARIABLES };
    let member = target.member(&["--backup-to", &target.url]).await;

    // The member takes its first backup by itself. An increment would fail here, since it must read the chain's locks.
    let is_note = |problem: &serde_json::Value| {
        problem["severity"] == "note" && problem["text"].as_str().unwrap().contains("s3:GetObjectRetention")
    };
    let has_note = || status(&member)["problems"].as_array().unwrap().iter().any(is_note);
    kuorum_tests::eventually!(has_note(), "{}", status(&member));
}

#[test]
fn a_wrong_value_is_refused_in_one_line_before_anything_starts() {
    let home = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", home.path().join("data").display());
    for (url, advice) in [
        ("s3://backups?SERVER&lock.mode=legal&lock.days=1", "write governance or compliance"),
        ("s3://backups?SERVER&lock.mode=GOVERNANCE", "needs lock.days"),
        ("s3://backups?SERVER&lock.days=7", "needs lock.mode"),
        ("s3://backups?SERVER&lock.days=7d", "from 1 to 36500"),
        ("s3://backups?SERVER&lock.days=7&lock.mode=compliance&checksums=False", "remove checksums=false"),
        ("s3://backups?SERVER&encryption.mode=aes256&encryption.kms_key_id=a", "remove one of them"),
        ("s3://backups?SERVER&part_mib=64", "from 5 to 16"),
        ("s3://backups?SERVER&virtual_host=yes", "true or false"),
        ("s3://backups?SERVER&region=eu%0Awest", "such as eu-central-1"),
        ("s3://Backups?SERVER", "no capitals"),
        ("s3://backups?SERVER/backups/", "remove /backups from the endpoint"),
        ("azure://a/backups?SERVER/a/backups", "remove /backups from the endpoint"),
        ("azure://a/backups?SERVER&block_mib=0", "from 1 to 16"),
        ("plugin://builtin:backup-dir?backups=/nowhere&fodler=a", "fodler"),
    ] {
        let url = &url.replace("SERVER", "endpoint=http://127.0.0.1:1");
        // A member that takes the URL fails for its missing key, and does not run for ever.
        let start = ["--backup-to", url, &data_dir, "--auth-token=jwt,sign-method=RS256,priv-key=/nowhere"];
        let refused = run_with(&s3::VARIABLES, &start);
        assert!(refused.code != 0 && refused.err.contains(advice), "{url}: {refused:?}");
        let is_log = |line: &str| line.starts_with('{');
        assert_eq!(refused.err.lines().filter(|line| !is_log(line)).count(), 1, "{url}: {refused:?}");
    }
}

#[test]
#[ignore = "needs an S3 server"]
fn the_plugin_takes_the_limits_and_spellings_that_pass_the_check() {
    let s3 = S3::started();
    let target = in_s3(&s3);
    for parameters in [
        "lock.mode=Compliance&lock.days=36500&part_mib=16&encryption.kms_key_id=123&checksums=TRUE",
        "lock.mode=GOVERNANCE&lock.days=01&part_mib=5&encryption.mode=aes256&abort_unfinished_hours=0",
    ] {
        target.run(&["backup", "list", &format!("{}&{parameters}", target.url)]);
    }
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn locked_backups_return_from_behind_delete_markers_and_the_cluster_goes_on() {
    let s3 = S3::started();
    let mut target = in_s3(&s3);
    target.url += "&lock.mode=COMPLIANCE&lock.days=1";
    let mut member = target.member(&["--backup-to", &target.url, FAST_TAIL]).await;
    let piece = fill(&member).await;
    eventually!(every = LIST_POLL, paths(&s3).iter().any(|path| path.contains(&piece)), "{}", member.log_tail());
    drop(member);
    for path in paths(&s3) {
        s3.curl(&path, &["-X", "DELETE"]);
    }

    assert!(target.run(&["backup", "verify", "URL"]).err.contains("behind their delete markers"));
    assert_eq!(value(&target, &[]), "tail");

    member = target.member(&["--backup-to", &target.url, "--restore-from", &target.url]).await;
    back_up(&member, "later").await;
    drop(member);
    assert_eq!(value(&target, &[]), "later");
    assert_eq!(value(&target, &["--revision=2"]), "full");
}

/// Fills a directory with backups, and returns the killed member.
async fn fill_directory(target: &Target<'_>, dir: &Path, flags: &[&str]) -> Member {
    let to_dir = format!("--backup-to={}", dir.display());
    let mut member = target.member(&[&[&to_dir, FAST_TAIL], flags].concat()).await;
    let piece = fill(&member).await;
    eventually!(files(dir).iter().any(|(name, _)| name.contains(&piece)), "{}", member.log_tail());
    member.kill();
    member.flags.retain(|flag| *flag != to_dir);
    member
}

fn upload(s3: &S3, files: &[(String, PathBuf)]) {
    for (name, file) in files {
        s3.curl(&format!("/backups/prod/{name}"), &["--upload-file", file.to_str().unwrap()]);
    }
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_directory_that_was_copied_into_a_bucket_restores_once_it_is_whole() {
    let s3 = S3::started();
    let target = in_s3(&s3);
    let [dir, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, SECRET_KEY).unwrap();
    let identity = &format!("--identity={}", key.path().display());
    fill_directory(&target, dir.path(), &["--backup-recipients", PUBLIC_KEY]).await;

    let is_late = |name: &str| name.contains("-r4-") && name.ends_with("/meta.json");
    let (late, early): (Vec<_>, Vec<_>) = files(dir.path()).into_iter().partition(|(name, _)| is_late(name));
    upload(&s3, &early);
    let verify = ["backup", "verify", &target.url, identity];
    for command in [verify, ["backup", "copy", &target.url, second.path().to_str().unwrap()]] {
        let refused = run_with(target.variables, &command);
        assert_eq!(refused.code, 1, "{refused:?}");
    }

    upload(&s3, &late);
    assert!(target.run(&verify).out.contains("revision 4"));
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_member_goes_on_with_a_copied_directory_and_expires_it() {
    let s3 = S3::started();
    let mut target = in_s3(&s3);
    let dir = tempfile::tempdir().unwrap();
    let mut member = fill_directory(&target, dir.path(), &[]).await;
    upload(&s3, &files(dir.path()));

    let reads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&reads);
    let relay = s3.relay(move |line| {
        if line.starts_with("GET") && line.contains("/meta.json") {
            seen.lock().unwrap().push(line.to_owned());
        }
        true
    });
    target.url = target.url.replace(&s3.url(), &relay);
    member.flags.extend(["--backup-to", &target.url, "--backup-keep=1s", "--backup-interval=1s"].map(str::to_owned));
    member.start_ready().await;
    back_up(&member, "later").await;
    let now = ["backup", "now", "--full", "--accept-retention", "--endpoints", &member.endpoint()];
    kuorum(&now);
    let has_folders = || paths(&s3).iter().any(|path| path.ends_with("/backup"));
    eventually!(every = LIST_POLL, !has_folders(), "{:?} {}", paths(&s3), member.log_tail());
    drop(member);

    let reads = reads.lock().unwrap().clone();
    assert!(reads.len() < 2 * BTreeSet::from_iter(&reads).len(), "each listing reads them: {reads:?}");
    assert_eq!(value(&target, &[]), "later");
}
