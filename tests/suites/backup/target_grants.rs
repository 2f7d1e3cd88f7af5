//! The servers and directories that backup target plugins are granted.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::plugin_command::{Printed, ask, kuorum, plugin, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::s3::{S3, write_private};
use kuorum_tests::subject::Subject;
use serde_json::json;

use crate::plugin::{POLL, inspected, load, put};

#[tokio::test]
#[ignore = "slow"]
async fn a_member_says_which_grant_it_can_not_serve() {
    let archive = tempfile::tempdir().unwrap();
    let dirs = format!("--plugin-dirs=archive={}", archive.path().display());
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&dirs]).await;
    let component = golden_path("backup-dir");
    let refused = load(&cluster, 0, &component, &["--files", "backups=other"]);
    let why = "the directory \"backups\" can't be used on this member: it has no directory \"other\"; name it with \
               --plugin-dirs other=PATH";
    assert!(refused.refusal().ends_with(why), "{refused:?}");
    let shown = ask(&cluster.members[0], &["inspect", "backup-dir"]);
    assert!(shown.refusal().contains("there is no plugin"), "{shown:?}");

    load(&cluster, 0, &component, &["--files", "backups=archive"]).json();
    let granted = inspected(&cluster, 0, "backup-dir")["candidate"]["outside"].clone();
    assert_eq!(granted, json!({"http": [], "files": [{"name": "backups", "directory": "archive"}]}));
    let nameless = load(&cluster, 0, &component, &["--files", "other=archive"]);
    assert!(nameless.refusal().ends_with("the plugin asks for no directory \"other\""), "{nameless:?}");
}

/// Has the plugin keep a backup in a bucket, as `kuorum plugin test` does.
fn keep(url: &str, credentials: &std::path::Path, config: &str) -> Printed {
    let component = golden_path("backup-s3");
    let grant = format!("store={url}");
    let words = ["test", component.to_str().unwrap(), "--config-json", config, "--http", &grant];
    plugin(&[&words[..], &["--credentials", "store=s3", "--credentials-file", credentials.to_str().unwrap()]].concat())
}

#[test]
#[ignore = "needs an S3 server"]
fn backups_go_to_a_bucket_and_come_back() {
    let s3 = S3::started();
    s3.make_bucket("backups");
    let kept = keep(&s3.url(), &s3.credentials(), r#"{"bucket": "backups", "prefix": "a/", "part_mib": 5}"#);
    assert!(kept.out.ends_with("the plugin stores, lists, returns and deletes backups correctly\n"), "{kept:?}");

    for (url, credentials, bucket, why) in [
        (s3.url(), s3.credentials_with("wrong"), "backups", "the server refuses with SignatureDoesNotMatch"),
        (s3.url(), s3.credentials(), "other", "the server refuses with NoSuchBucket"),
        (format!("{}/other", s3.url()), s3.credentials(), "backups", "a request that no grant covers"),
    ] {
        let failed = keep(&url, &credentials, &format!(r#"{{"bucket": "{bucket}"}}"#));
        assert_eq!(failed.code, 1, "{failed:?}");
        assert!(failed.err.contains(why) && !failed.err.contains("wrong"), "{failed:?}");
    }
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_lost_cluster_comes_back_from_a_bucket() {
    let s3 = S3::started();
    s3.make_bucket("backups");
    let credentials = s3.credentials();
    let grant = format!("store={}", s3.url());
    let credentials = credentials.to_str().unwrap();
    let component = golden_path("backup-s3");
    let known = ["--config-json", r#"{"bucket": "backups"}"#, "--http", &grant, "--credentials", "store=s3"];

    let flag = format!("--plugin-credentials={credentials}");
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag]).await;
    load(&cluster, 0, &component, &known).json();
    ask(&cluster.members[0], &["activate", "backup-s3"]).json();
    put(&cluster, 0, "first", "1").await.unwrap();
    let endpoint = cluster.members[0].endpoint();
    kuorum(&["backup", "now", "--full", "--endpoints", &endpoint]);
    put(&cluster, 0, "second", "2").await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &endpoint]);
    put(&cluster, 0, "third", "3").await.unwrap();
    let taken = kuorum(&["backup", "now", "--endpoints", &endpoint]).out;
    assert!(taken.starts_with("Backed up revision 4 to the plugin backup-s3 ("), "{taken}");
    drop(cluster);

    let copies = tempfile::tempdir().unwrap();
    let copies = copies.path().to_str().unwrap();
    let words = ["fetch", component.to_str().unwrap(), "--to", copies, "--credentials-file", credentials];
    let fetched = plugin(&[&words[..], &known].concat());
    // The second is a full one if the member had not begun to collect changes before the first.
    assert!(fetched.code == 0 && fetched.out.lines().count() >= 2, "{fetched:?}");
    let verified = kuorum(&["backup", "verify", copies]).out;
    assert!(verified.contains("is intact: 3 keys, revision 4"), "{verified}");

    // The plugin may also stand where a directory does.
    let of_plugin = [&known[..], &["--credentials-file", credentials]].concat();
    let component = component.to_str().unwrap();
    let listed = kuorum(&[&["backup", "list", component], &of_plugin[..]].concat()).out;
    assert!(listed.contains(" full "), "{listed}");
    assert_eq!(kuorum(&[&["backup", "verify", component], &of_plugin[..]].concat()).out, verified);
    let data_dir = format!("--data-dir={copies}/new.etcd");
    let words = ["snapshot", "restore", "--from", component, "--revision", "3", &data_dir, "-w", "json"];
    let restored = kuorum(&[&words[..], &of_plugin].concat()).out;
    assert!(restored.contains("\"revision\":3") && restored.contains("\"totalKey\":2"), "{restored}");
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn locked_backups_stay_and_hinder_no_new_ones() {
    let s3 = S3::started();
    s3.make_bucket("backups");
    let credentials = s3.credentials();
    let grant = format!("store={}", s3.url());
    let config = r#"{"bucket": "backups", "lock": {"mode": "compliance", "days": 1}}"#;
    let known = ["--config-json", config, "--http", &grant, "--credentials", "store=s3"];
    let flag = format!("--plugin-credentials={}", credentials.display());
    // Each backup is old at once, and a new one is due.
    let flags = [flag.as_str(), "--backup-keep=1ms", "--backup-interval=500ms", "--backup-full-interval=2s"];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    load(&cluster, 0, &golden_path("backup-s3"), &known).json();
    ask(&cluster.members[0], &["activate", "backup-s3"]).json();
    // The second verification waits ten times as long as the first one took, which is long on a busy machine.
    let deadline = HangDeadline::after(Duration::from_secs(300));
    let log = || cluster.members[0].log();
    while !(log().contains(" is locked until ") && log().matches("verified backup").count() >= 2) {
        assert!(!deadline.has_passed(), "{}", cluster.members[0].log_tail());
        put(&cluster, 0, "key", "value").await.unwrap();
        tokio::time::sleep(POLL).await;
    }
    assert!(!log().contains("there is no new backup"), "{}", log());
}

/// Answers one request, and then no more.
fn answer_once(answer: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        let length = stream.read(&mut request).unwrap();
        assert!(length > 0);
        stream.write_all(answer).unwrap();
        // A client that gives up closes the connection.
        stream.read_to_end(&mut Vec::new()).ok();
    });
    url
}

#[test]
#[ignore = "slow"]
fn a_server_that_hangs_or_sends_its_callers_elsewhere_fails_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let credentials = dir.path().join("credentials.toml");
    for (answer, seconds, why) in [
        (&b""[..], 1, "the server does not answer in time"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx", 1, "the server does not answer in time"),
        (
            b"HTTP/1.1 307 Moved\r\nLocation: http://127.0.0.1:1/x\r\nContent-Length: 0\r\n\r\n",
            60,
            "the server sends its callers elsewhere (http://127.0.0.1:1/x), which is not granted",
        ),
    ] {
        let url = answer_once(answer);
        let text = format!("[s3]\nserver = \"{url}\"\nbearer = \"s3cret\"\ntimeout_seconds = {seconds}\n");
        write_private(&credentials, &text);
        let failed = keep(&url, &credentials, r#"{"bucket": "backups"}"#);
        assert_eq!(failed.code, 1, "{failed:?}");
        assert!(failed.err.contains(why) && !failed.err.contains("s3cret"), "{failed:?}");
    }
}

/// Answers the requests of a connection as a bucket would that takes everything and stays empty.
fn forget_all(stream: &TcpStream) -> std::io::Result<()> {
    let mut requests = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    while requests.read_line(&mut line)? > 0 {
        if let Some(number) = line.to_lowercase().strip_prefix("content-length:") {
            length = number.trim().parse().unwrap();
        } else if line == "\r\n" {
            requests.read_exact(&mut vec![0; std::mem::take(&mut length)])?;
            let body = "<ListBucketResult></ListBucketResult>";
            let head = "HTTP/1.1 200 OK\r\nDate: Fri, 25 Dec 2026 05:00:00 GMT";
            write!(requests.get_mut(), "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        }
        line.clear();
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_on_demand_fails_if_the_server_only_says_that_it_has_it() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || forget_all(&stream));
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let credentials = dir.path().join("credentials.toml");
    write_private(&credentials, &format!("[s3]\nserver = \"{url}\"\nbearer = \"s3cret\"\n"));
    let flag = format!("--plugin-credentials={}", credentials.display());
    let grant = format!("store={url}");
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag]).await;
    let known = ["--config-json", r#"{"bucket": "backups"}"#, "--http", &grant, "--credentials", "store=s3"];
    load(&cluster, 0, &golden_path("backup-s3"), &known).json();
    ask(&cluster.members[0], &["activate", "backup-s3"]).json();
    let words = ["backup", "now", "--endpoints", &cluster.members[0].endpoint()];
    let failed = run_with(&[], &words);
    assert!(failed.code != 0 && failed.err.contains("but does not list it"), "{failed:?}");
}
