//! Backups by one URL. The flags are read from the manual.

mod buckets;

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kuorum_proto::etcdserverpb::RangeRequest;
use kuorum_tests::azurite::{self, Azurite};
use kuorum_tests::client::Client;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, kuorum, run_with};
use kuorum_tests::s3::{self, S3};
use kuorum_tests::subject::{Subject, workspace};
use kuorum_tests::webdav::{self, WebDav};
use kuorum_tests::{eventually, guide, kv};
use serde_json::Value;

use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};
use crate::plugin::{POLL, load};

const EXAMPLE_URL: &str = "s3://my-backups/prod";
const LOSS_MAX: Duration = Duration::from_secs(10);
/// Longer than the loss may be, so that the first backup alone would fail the test.
const WRITING: Duration = Duration::from_secs(12);
/// The revisions that `--notify-clients` adds.
const NOTIFY_BUMP: i64 = 1_000_000_000;
/// Each listing starts a process, which compiles a plugin.
const LIST_POLL: Duration = Duration::from_millis(500);

/// The time of each acknowledged put, by its revision.
type Acknowledged = Arc<Mutex<BTreeMap<i64, Duration>>>;

pub(super) struct Target<'a> {
    pub(super) url: String,
    pub(super) variables: &'a [(&'a str, &'a str)],
}

impl Target<'_> {
    /// The flags of the member's command in a section of the manual.
    fn flags_in(&self, heading: &str) -> Vec<String> {
        let page = fs::read_to_string(workspace().join("node/docs/backup-and-restore.md")).unwrap();
        let flags = guide::section(&page, heading).lines().find_map(|line| line.trim().strip_prefix("kuorum --"));
        let flags = format!("--{}", flags.unwrap()).replace(EXAMPLE_URL, &self.url).replace("age1...", PUBLIC_KEY);
        flags.split(' ').map(str::to_owned).collect()
    }

    fn give_variables(&self, member: &mut Member) {
        let variables = self.variables.iter().map(|(name, value)| format!("{name}={value}").into());
        member.wrapper = std::iter::once("env".into()).chain(variables).collect();
    }

    /// Runs a command, in which `URL` stands for the target.
    pub(super) fn run(&self, words: &[&str]) -> Printed {
        let words = Vec::from_iter(words.iter().map(|word| if *word == "URL" { &self.url } else { *word }));
        let printed = run_with(self.variables, &words);
        assert_eq!(printed.code, 0, "{words:?}: {printed:?}");
        printed
    }

    pub(super) async fn member(&self, flags: &[&str]) -> Member {
        let mut member = Member::new(&Subject::kuorum(), flags);
        self.give_variables(&mut member);
        member.start_ready().await;
        member
    }
}

fn status(member: &Member) -> Value {
    let printed = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]);
    serde_json::from_str(&printed.out).unwrap_or_default()
}

/// Each put makes a new key, so that a store at revision N has N - 1 keys.
async fn write(client: Client, clock: Deadline, acknowledged: Acknowledged) {
    for number in 0..u64::MAX {
        if let Ok(revision) = client.put(&format!("k{number}"), "v").await {
            acknowledged.lock().unwrap().insert(revision, clock.elapsed());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Wipes three members under writes, and brings them back. `identity` has the flag for the secret key, if any.
pub(super) async fn lose_and_restore(target: &Target<'_>, heading: &str, identity: &[&str]) {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    for member in &mut cluster.members {
        target.give_variables(member);
        member.flags.extend(target.flags_in(heading));
    }
    cluster.start().await;
    let (clock, acknowledged) = (Deadline::after(Duration::ZERO), Acknowledged::default());
    let writer = tokio::spawn(write(cluster.client(0), clock, Arc::clone(&acknowledged)));
    tokio::time::sleep(WRITING).await;
    // Only a slow machine has to wait here.
    let (mut ended, mut report);
    eventually!(
        {
            (ended, report) = (clock.elapsed(), status(&cluster.members[0]));
            report["unsaved_age_ms"].as_u64().is_some_and(|age_ms| age_ms < 8_000)
        },
        "{report}"
    );
    cluster.kill();
    writer.abort();
    assert_eq!(report["backup_targets"][0]["target"], target.url);

    for member in &mut cluster.members {
        fs::remove_dir_all(member.data_dir()).unwrap();
        member.flags.extend(target.flags_in("## Restore a cluster"));
        member.flags.extend(identity.iter().map(ToString::to_string));
    }
    cluster.start().await;
    let all = RangeRequest { count_only: true, ..kv::range("k", "l") };
    let revision = cluster.client(2).kv.range(all).await.unwrap().into_inner().count + 1;
    let first_lost = acknowledged.lock().unwrap().range(revision + 1..).next().map_or(ended, |(_, at)| *at);
    let loss = ended.saturating_sub(first_lost);
    eprintln!("restored revision {revision}, and lost {loss:.1?}");
    assert!(revision > 1 && loss <= LOSS_MAX);

    // The first backup of the restored cluster comes first, so that it can't have the later write.
    let reaches = |kind: &str, revision: i64| {
        let listed = target.run(&["backup", "list", "URL", "--output=json"]).json();
        listed[kind].as_array().unwrap().iter().any(|end| end["revision"].as_i64().unwrap() >= revision)
    };
    eventually!(every = LIST_POLL, reaches("backups", NOTIFY_BUMP), "{}", status(&cluster.members[0]));
    let later = cluster.client(1).put("later", "write").await.unwrap();
    assert!(later > NOTIFY_BUMP, "clients are not notified");
    let is_backed_up = || reaches("tails", later) || reaches("backups", later);
    eventually!(every = LIST_POLL, is_backed_up(), "{}", status(&cluster.members[0]));
    cluster.kill();
    target.run(&[&["backup", "verify", "URL"], identity].concat());
}

pub(super) fn in_s3(s3: &S3) -> Target<'static> {
    s3.make_bucket("backups");
    Target { url: format!("s3://backups/prod?endpoint={}", s3.url()), variables: &s3::VARIABLES }
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_wiped_cluster_returns_from_encrypted_backups_as_the_manual_says() {
    let (s3, key) = (S3::started(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&key, SECRET_KEY).unwrap();
    let target = in_s3(&s3);
    lose_and_restore(&target, "## Encrypt backups", &["--restore-identity", key.path().to_str().unwrap()]).await;
    assert_eq!(run_with(target.variables, &["backup", "verify", &target.url]).code, 1, "they need no key");
}

#[tokio::test]
#[ignore = "needs Azurite"]
async fn a_wiped_cluster_returns_from_azure_as_the_manual_says() {
    let azurite = Azurite::started();
    let target = Target { url: azurite.backup_url("prod"), variables: &[("AZURE_STORAGE_KEY", azurite::KEY)] };
    lose_and_restore(&target, "## Enable backups", &[]).await;
    let sas = azurite::sas("rl", azurite::FAR_EXPIRY);
    Target { variables: &[("AZURE_STORAGE_SAS_TOKEN", &sas)], ..target }.run(&["backup", "verify", "URL"]);
}

async fn check_every_command(target: &Target<'_>) {
    let member = target.member(&["--backup-to", &target.url]).await;
    member.client().put("k", "saved").await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);
    drop(member);
    assert!(target.run(&["backup", "list", "URL"]).out.contains(" full "));
    target.run(&["backup", "verify", "URL"]);
    assert_eq!(target.run(&["keys", "get", "k", "--from", "URL"]).out.trim(), "k\nsaved");
    let home = tempfile::tempdir().unwrap();
    let (copy, data_dir) = (format!("file://{}", home.path().display()), home.path().join("restored"));
    target.run(&["backup", "copy", "URL", &copy]);
    assert_eq!(kuorum(&["keys", "get", "k", "--from", &copy]).out.trim(), "k\nsaved");
    let restore = ["snapshot", "restore", "--restore-from", "URL", "--restore-revision=2", "--notify-clients"];
    let restored = target.run(&[&restore[..], &["-w", "json", "--data-dir", data_dir.to_str().unwrap()]].concat());
    assert_eq!(restored.json()["revision"], 1_000_000_002);
    let rehearsal = target.member(&["--restore-from", &target.url]).await;
    assert_eq!(rehearsal.client().kv.range(kv::range("k", "")).await.unwrap().into_inner().kvs[0].value, "saved");
}

#[tokio::test]
#[ignore = "needs a WebDAV server"]
async fn every_command_takes_the_url_of_webdav() {
    let server = WebDav::started();
    let url = format!("webdav+{}/backups", server.url());
    check_every_command(&Target { url, variables: &webdav::VARIABLES }).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_command_takes_the_url_of_a_component() {
    let home = tempfile::tempdir().unwrap();
    let component = home.path().join("mine.wasm");
    kuorum(&["plugin", "export", "builtin:backup-dir", "--out", component.to_str().unwrap()]);
    let url = format!("plugin://{}?backups={}&folder=prod", component.display(), home.path().display());
    check_every_command(&Target { url, variables: &[] }).await;
    assert!(home.path().join("prod").is_dir());
}

#[tokio::test]
#[ignore = "slow"]
async fn status_says_which_target_is_in_force_and_each_gets_a_backup_at_once() {
    let (own, archive) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let own_path = own.path().to_str().unwrap();
    let flags = ["--backup-to", own_path, &format!("--plugin-dirs=archive={}", archive.path().display())];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    let member = &cluster.members[0];
    let line = || run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out;
    let has_backup = |dir: &std::path::Path| run_with(&[], &["backup", "verify", dir.to_str().unwrap()]).code == 0;
    eventually!(has_backup(own.path()), "{}", member.log_tail());
    assert!(line().contains(&format!("{own_path} (named by --backup-to)")), "{}", line());

    load(&cluster, 0, "builtin:backup-dir".as_ref(), &["--files", "backups=archive"]).json();
    ask(member, &["activate", "backup-dir"]).json();
    eventually!(has_backup(archive.path()), "{}", member.log_tail());
    let reason = format!("the plugin backup-dir (it is enforced, and overrides --backup-to {own_path})");
    assert!(line().contains(&reason), "{}", line());
}

#[test]
fn a_url_with_a_secret_is_refused_everywhere_and_never_printed() {
    let home = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", home.path().join("data").display());
    for url in ["s3://id:hunter2@bucket/prod", "azure://a/b?sig=hunter2", "webdav://me:hunter2@127.0.0.1:1/dav"] {
        for words in [
            &["--backup-to", url, &data_dir][..],
            &["--restore-from", url, &data_dir],
            &["snapshot", "restore", "--restore-from", url, &data_dir],
            &["backup", "list", url],
            &["backup", "verify", url],
            &["backup", "copy", home.path().to_str().unwrap(), url],
            &["keys", "get", "k", "--from", url],
        ] {
            let Printed { code, out, err } = run_with(&[], words);
            assert!(code != 0 && err.contains("a user or a secret"), "{words:?}: {err}");
            assert!(!format!("{out}{err}").contains("hunter2"), "{words:?}: {err}");
        }
    }
    let refused = run_with(&[], &["--backup-to=s3://bucket?endpoint=http://127.0.0.1:1", &data_dir]);
    assert!(refused.code != 0 && refused.err.contains("set AWS_ACCESS_KEY_ID"), "{refused:?}");
}

#[test]
#[ignore = "needs an S3 server"]
fn the_list_of_a_mistyped_prefix_says_that_it_is_empty() {
    let s3 = S3::started();
    let target = in_s3(&s3);
    let listed = target.run(&["backup", "list", "URL"]);
    assert!(listed.err.contains("There is no backup in that place"), "{listed:?}");
    assert_eq!(target.run(&["backup", "list", "URL", "-o", "json"]).json()["backups"], Value::Array(Vec::new()));
}
