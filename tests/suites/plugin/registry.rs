//! Plugins from a registry of container images.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use kuorum_tests::cluster::Cluster;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::plugin_command::{Printed, ask, plugin, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::{Subject, oracle};
use serde_json::json;

use crate::plugin::inspected;
use crate::plugin::workbench::{Workbench, answers};

/// A running `tests/tools/oracle/registry`. It ends when dropped.
struct Registry {
    _child: KillOnDrop,
    address: String,
}

impl Registry {
    fn start(words: &[&str]) -> Registry {
        let mut child = Command::new(oracle("registry"))
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the oracle's programs run on this machine");
        let mut address = String::new();
        let out = child.stdout.take().expect("it is a pipe");
        BufReader::new(out).read_line(&mut address).expect("the registry tells its address");
        Registry { _child: KillOnDrop(child), address: address.trim().to_owned() }
    }

    fn reference(&self, image: &str) -> String {
        format!("oci://{}/{image}", self.address)
    }
}

/// Pushes with the logins that Docker keeps in a directory.
fn push_as(docker: &Path, words: &[&str]) -> Printed {
    run_with(&[("DOCKER_CONFIG", docker.to_str().unwrap())], words)
}

#[tokio::test]
#[ignore = "needs Go"]
async fn a_pushed_plugin_is_loaded_by_its_tag_and_pinned_to_its_digest() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let member = &cluster.members[0];
    let registry = Registry::start(&[]);
    let path = golden_path("tiny-admission");
    let file = path.to_str().unwrap();
    let tag = registry.reference("acme/tiny:1");
    let pushed = plugin(&["push", file, &tag, "--output", "json"]).json();
    let pinned = pushed["pinned"].as_str().unwrap();
    assert!(pinned.starts_with(&registry.reference("acme/tiny@sha256:")), "{pinned}");
    assert_eq!(plugin(&["push", file, &tag, "--output", "json"]).json(), pushed, "the digest depends on the time");

    let config = ["--config-json", r#"{"value_bytes_max": 5}"#];
    let loaded = ask(member, &[&["load", &tag], &config[..]].concat());
    assert!(loaded.err.contains(&format!("pulled {tag} as {pinned}")), "{loaded:?}");
    assert_eq!(loaded.json()["source"], pinned);
    // The cluster remembers where it came from, also after the tag has moved on.
    assert_eq!(inspected(&cluster, 2, "tiny-admission")["candidate"]["source"], pinned);
    let other = golden_path("admission-guard");
    plugin(&["push", other.to_str().unwrap(), &tag]);
    assert_eq!(ask(member, &[&["load", pinned], &config[..]].concat()).json()["was_there"], true);
    let both = pinned.replace("tiny@", "tiny:1@");
    assert_eq!(ask(member, &[&["load", &both], &config[..]].concat()).json()["source"], pinned);
    assert_eq!(ask(member, &["load", &tag]).json()["name"], "admission-guard");

    let unknown = ask(member, &["load", &registry.reference("acme/tiny:2")]);
    assert!(unknown.refusal().contains("the registry answers 404"), "{unknown:?}");
    let away = ask(member, &["load", "oci://localhost:1/a:1"]);
    assert!(away.refusal().contains("localhost:1: can't connect"), "{away:?}");
}

#[test]
#[ignore = "needs Go"]
fn a_pushed_plugin_is_tested_and_simulated_like_its_file() {
    let registry = Registry::start(&[]);
    let path = golden_path("tiny-compaction");
    let (file, tag) = (path.to_str().unwrap(), registry.reference("tiny:1"));
    plugin(&["push", file, &tag, "--output", "json"]).json();

    let bench = Workbench::new();
    let config = r#"--config-json={"revisions": 10}"#;
    let [pulled, local] = [&tag, file].map(|component| bench.run(&["test", component, config]));
    assert!(pulled.err.contains(&format!("pulled {tag} as ")), "{pulled:?}");
    assert_eq!(answers(&pulled), answers(&local));
    assert_eq!(bench.run(&["simulate", &tag, config, "--for=1h"]).json()["plugin"], "tiny-compaction");
    let unknown = bench.run(&["test", &registry.reference("tiny:2")]);
    assert!(unknown.refusal().contains("the registry answers 404"), "{unknown:?}");
}

#[test]
#[ignore = "needs Go"]
fn a_registry_gets_the_login_that_docker_keeps() {
    let registry = Registry::start(&["ann:secret"]);
    let docker = tempfile::tempdir().unwrap();
    let path = golden_path("tiny-admission");
    let tag = registry.reference("tiny:1");
    let words = ["plugin", "push", path.to_str().unwrap(), &tag];
    let unknown = push_as(docker.path(), &words);
    assert!(unknown.refusal().contains("returned no login token: 401"), "{unknown:?}");
    // "ann:secret", as `docker login` writes it.
    let logins = json!({"auths": {(registry.address.as_str()): {"auth": "YW5uOnNlY3JldA=="}}, "credsStore": ""});
    std::fs::write(docker.path().join("config.json"), format!("\u{feff}{logins}\r\n")).unwrap();
    let known = push_as(docker.path(), &words);
    assert_eq!((known.code, known.err.as_str()), (0, ""), "{known:?}");
}

#[test]
fn an_upload_follows_redirects_and_keeps_the_login_to_the_registry() {
    let storage = Mock::start(|asked| match asked.method.as_str() {
        "POST" => Reply::new(202, "").with("location", "1?state=a"),
        _ if asked.target.starts_with("/uploads/") => Reply::new(308, "").with("location", "/blob"),
        _ => Reply::new(201, ""),
    });
    let uploads = format!("{}/uploads/", storage.url());
    let registry = Mock::start(move |asked| match (asked.header("authorization"), asked.method.as_str()) {
        ("", _) => Reply::new(401, "").with("www-authenticate", "Basic"),
        (_, "HEAD") => Reply::new(404, ""),
        (_, "POST") => Reply::new(307, "").with("location", &uploads),
        _ => Reply::new(201, ""),
    });
    let docker = tempfile::tempdir().unwrap();
    let logins = json!({"auths": {(registry.address.as_str()): {"auth": "YTpi"}}});
    std::fs::write(docker.path().join("config.json"), logins.to_string()).unwrap();
    let path = golden_path("tiny-admission");
    let tag = format!("oci://{}/tiny:1", registry.address);
    let pushed = push_as(docker.path(), &["plugin", "push", path.to_str().unwrap(), &tag]);
    assert_eq!(pushed.code, 0, "{pushed:?}");

    let stored = storage.asked();
    assert!(stored[4].target.starts_with("/uploads/1?state=a&digest=sha256:"), "{}", stored[4].target);
    assert!(stored[5].target == "/blob" && stored[5].body == std::fs::read(&path).unwrap());
    assert!(stored.iter().all(|asked| asked.header("authorization").is_empty()));
    assert!(stored.iter().chain(&registry.asked()).all(|asked| asked.header("user-agent").starts_with("kuorum/")));
}
