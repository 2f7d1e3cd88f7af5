//! Backup targets of any size and kind, and their health.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::plugin_command::{ask, backup, kuorum, plugin};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::random::count;
use kuorum_tests::subject::Subject;
use kuorum_tests::webdav::WebDav;
use kuorum_tests::{block_on, eventually};
use serde_json::json;

use crate::backup::s3_client::{CONFIG, bucket};
use crate::plugin::{POLL, inspected, load, put};

const WEBDAV: &str = "builtin:backup-webdav";

/// `make webdav-test` runs this with 1 GB.
#[test]
#[ignore = "needs rclone"]
fn a_lost_cluster_comes_back_from_a_webdav_server() {
    let megabytes: usize = count("KUORUM_WEBDAV_MB", 6);
    let server = WebDav::started();
    let credentials = server.credentials();
    let grant = format!("store={}/backups", server.url());
    let known = ["--config-json", r#"{"folder": "a"}"#, "--http", &grant, "--credentials", "store=dav"];
    block_on(async {
        let flag = format!("--plugin-credentials={}", credentials.display());
        let cluster = Cluster::started(&Subject::kuorum(), 1, &[&flag, "--quota-backend-bytes=8589934592"]).await;
        for key in 0..megabytes {
            put(&cluster, 0, &key.to_string(), vec![key.to_le_bytes()[0]; 1_000_000]).await.unwrap();
        }
        load(&cluster, 0, WEBDAV.as_ref(), &known).json();
        ask(&cluster.members[0], &["activate", "backup-webdav"]).json();
        let memory_bytes =
            inspected(&cluster, 0, "backup-webdav")["current"]["here"]["limits"]["memory_bytes"].as_u64();
        assert!(memory_bytes.unwrap() < 64 << 20);
        put(&cluster, 0, "last", "1").await.unwrap();
        kuorum(&["backup", "now", "--endpoints", &cluster.members[0].endpoint()]);
    });
    let files = std::fs::read_dir(server.files().join("backups/a")).unwrap();
    let largest = files.map(|file| file.unwrap().metadata().unwrap().len()).max().unwrap();
    assert!(largest > megabytes as u64 * 1_000_000, "{largest}");

    let home = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}/new.etcd", home.path().display());
    let words = ["snapshot", "restore", "--from", WEBDAV, &data_dir, "-w", "json", "--credentials-file"];
    let restored = kuorum(&[&words[..], &[credentials.to_str().unwrap()], &known].concat()).out;
    assert!(restored.contains(&format!("\"totalKey\":{}", megabytes + 1)), "{restored}");
    eprintln!("a backup of {largest} bytes went to the server and came back");
}

#[test]
#[ignore = "slow"]
fn a_target_that_takes_only_small_backups_passes_with_a_warning() {
    let bucket = bucket();
    let s3 = Mock::start(move |asked| if asked.method == "POST" { Reply::new(403, "") } else { bucket(asked) });
    let component = golden_path("backup-s3");
    let grant = format!("--http=store={}", s3.url());
    let words = ["test", component.to_str().unwrap(), "--config-json", CONFIG, &grant, "--output=json"];
    let tested = plugin(&words).json();
    assert_eq!((&tested["passed"], &tested["large_backup"]["passed"]), (&json!(true), &json!(false)), "{tested}");
    assert!(tested["warnings"][0].as_str().unwrap().starts_with("the plugin stores backups of only about"), "{tested}");
    assert_eq!(plugin(&[&words[..], &["--backup-bytes=40000000"]].concat()).code, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn every_member_shows_a_failed_backup_until_one_succeeds() {
    let archive = tempfile::tempdir().unwrap();
    let flag = format!("--plugin-dirs=archive={}", archive.path().display());
    let cluster = Cluster::started(&Subject::kuorum(), 2, &[&flag]).await;
    // A file is in the way of the plugin's folder.
    std::fs::write(archive.path().join("a"), "").unwrap();
    let known = ["--files", "backups=archive", "--config-json", r#"{"folder": "a"}"#];
    load(&cluster, 0, &golden_path("backup-dir"), &known).json();
    ask(&cluster.members[0], &["activate", "backup-dir"]).json();
    let [first, second] = [0, 1].map(|member| cluster.members[member].endpoint());
    assert_eq!(backup(&["now", "--endpoints", &first]).code, 1);
    let failures = |asked| inspected(&cluster, asked, "backup-dir")["backup_failures"].as_array().cloned().unwrap();
    let id = json!(format!("{:x}", cluster.ids().await[0]));
    // A new cluster takes a moment to reach its feature level.
    eventually!(every = POLL, failures(1).iter().any(|failure| failure["id"] == id), "{:?}", failures(1));
    let listed = plugin(&["list", "--endpoints", &second]).out;
    assert!(listed.contains("backups failing since 20"), "{listed}");

    std::fs::remove_file(archive.path().join("a")).unwrap();
    kuorum(&["backup", "now", "--endpoints", &second]);
    assert!(failures(0).is_empty(), "{:?}", failures(0));
}

#[test]
#[ignore = "slow"]
fn a_listing_that_ends_after_ten_objects_fails_the_test() {
    let bucket = bucket();
    let s3 = Mock::start(move |asked| {
        let reply = bucket(asked);
        let text = String::from_utf8_lossy(&reply.body).into_owned();
        match text.match_indices("<Contents>").nth(10) {
            Some((end, _)) => Reply { body: format!("{}</ListBucketResult>", &text[..end]).into(), ..reply },
            None => reply,
        }
    });
    let component = golden_path("backup-s3");
    let grant = format!("--http=store={}", s3.url());
    let tested = plugin(&["test", component.to_str().unwrap(), "--config-json", CONFIG, &grant, "--backup-bytes=100"]);
    assert!(tested.code == 1 && tested.err.contains("the plugin lists only 10 of 101 backups"), "{tested:?}");
    let count = |method| s3.asked().iter().filter(|asked| asked.method == method).count();
    assert_eq!(count("PUT"), count("DELETE"));
}
