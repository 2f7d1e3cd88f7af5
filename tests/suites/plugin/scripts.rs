//! Policy scripts on a member: like any plugin, without state, and strict about what they return.

use std::fs;
use std::os::unix::fs::{DirEntryExt as _, PermissionsExt as _};
use std::time::UNIX_EPOCH;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{ask, plugin, run_with};
use kuorum_tests::plugin_file::{KEY, PluginFile};
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use crate::docs::cookbook::recipe;
use crate::plugin::languages::fixture;
use crate::plugin::{load, load_script, put};

#[tokio::test]
#[ignore = "slow"]
async fn a_script_is_signed_exported_and_rolled_back_and_keeps_no_state() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let path = |name: &str| cluster.members[0].home().join(name).display().to_string();
    let [keys, script, signature, exported] = ["keys.pem", "policy.js", "policy.sig", "exported.js"].map(path);
    fs::write(&keys, KEY.public_pem).unwrap();
    cluster.members[0].flags.push(format!("--plugin-trusted-keys={keys}"));
    cluster.start().await;
    let member = &cluster.members[0];
    let source = fs::read_to_string(fixture("probe.js")).unwrap();
    let loaded = |text: &str, signed: &str| {
        fs::write(&script, text).unwrap();
        fs::write(&signature, PluginFile::of(signed.into()).signed_by(&KEY)).unwrap();
        let config = r#"--config-json={"large": 9007199254740993, "limits": {"mxa": 1}}"#;
        ask(member, &["load", &script, "--signature", &signature, config, "--kv-read=/limits/", "--timeout=10m"])
    };
    let refusal = async |key: &str| put(&cluster, 0, key, "v").await.unwrap_err().message().to_owned();
    let other = source.replace("${++calls}", "other");
    assert!(loaded(&other, &source).err.contains("sign this exact file"));
    for (from, to, why) in [
        ("let calls = 0", "let calls = ", "probe.js:7"),
        ("function check", "function chekc", "needs: export function check"),
        ("let calls", "export const defaults = { small: 1 }; let calls", "has large, which is none of: small"),
        (
            "let calls",
            "export const defaults = { large: 1, limits: { max: 1 } }; let calls",
            "has mxa, which is none of: max",
        ),
    ] {
        let printed = loaded(&source.replace(from, to), &source.replace(from, to));
        assert!(printed.code == 1 && printed.err.contains(why), "{printed:?}");
    }
    for text in [&source, &other] {
        loaded(text, text).json();
        ask(member, &["activate", "probe"]).json();
    }
    assert!(refusal("/state").await.contains("other 1"));
    ask(member, &["rollback", "probe"]).json();
    for _ in 0..50 {
        assert!(refusal("/state").await.ends_with("1 1 true true"));
    }
    for end in ["throw 1", "for (;;);", "recurse(0)", "for (;;) kept.set(kept.size, new Uint8Array(1 << 24))"] {
        let code = format!("calls = 7; Object.prototype.seen = 7; kept.clear(); delete kuorum.get; {end}");
        put(&cluster, 0, "/eval", code).await.unwrap_err();
        assert!(refusal("/state").await.ends_with("1 1 true true"), "after {end}");
    }
    let delete = pb::DeleteRangeRequest { key: "/range".into(), range_end: "/s".into(), prev_kv: false };
    put(&cluster, 0, "/range/a", "v").await.unwrap();
    let refused = cluster.client(0).kv.delete_range(delete).await.unwrap_err();
    assert!(refused.message().ends_with("1 keys, 9007199254740993"), "{refused}");
    ask(member, &["export", "probe", "--out", &exported]).json();
    assert_eq!(fs::read_to_string(exported).unwrap(), source);
    assert_eq!(member.log().matches("compiled a plugin").count(), 1);
}

#[test]
#[ignore = "slow"]
fn a_result_that_is_no_verdict_allows_nothing() {
    let cases = [
        ("false", "and is false"),
        ("({})", "deny must be"),
        ("({ denny: 'x' })", "has the field denny"),
        ("(async () => {})()", "leave out async"),
        ("void (async () => { throw 1; })()", "leave out async"),
        ("void (async () => { await 1; })()", "leave out async"),
        ("({ warn: 'a\\ud800' })", "warn: a"),
        ("try { JSON.parse('['.repeat(9000)) } catch { ({ warn: 'deep' }) }", "warn: deep"),
        ("op.value", "op.text()"),
        ("kuorum.count('a', 2 ** 53)", "a safe integer"),
        ("({ warn: 'cheap' })", "warn: cheap"),
        ("({ warn: `${Date.now() == request.ctx.nowMs} ${Math.random()}` })", "warn: true 0.88331"),
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    let questions = cases.map(|(code, _)| json!({ "ops": [{ "put": { "key": "/eval", "value": code } }] }));
    fs::write(&file, json!({ "admission": questions }).to_string()).unwrap();
    let printed = plugin(&[
        "test",
        fixture("probe.js").to_str().unwrap(),
        "--questions",
        file.path().to_str().unwrap(),
        "--output=json",
    ]);
    let answers = &serde_json::from_str::<Value>(&printed.out).unwrap()["questions"];
    for (number, (_, words)) in cases.into_iter().enumerate() {
        assert!(answers[number]["answer"].as_str().unwrap().contains(words), "{}", answers[number]);
    }
    let cheap = answers.as_array().unwrap().iter().find(|answer| answer["answer"] == "warn: cheap").unwrap();
    assert!(cheap["fuel"].as_u64().unwrap() < 100_000, "a call pays for the whole heap: {cheap}");
}

#[tokio::test]
async fn a_script_needs_its_feature_level() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=3"]).await;
    let printed = load_script(&cluster, 0, front_page_script(), &[]);
    assert!(printed.code == 1 && printed.err.contains("a script, or a plugin that uses WASI"), "{printed:?}");
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=4"]).await;
    for script in [recipe("keep-week"), &recipe("nightly").replace("strict = true", "")] {
        let printed = load_script(&cluster, 0, script, &[]);
        assert!(printed.code == 1 && printed.err.contains("needs feature level 5"), "{printed:?}");
    }
}

#[tokio::test]
async fn the_script_of_the_front_page_loads_into_a_running_member_and_refuses_a_put() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let script = cluster.members[0].home().join("replicas.js");
    fs::write(&script, front_page_script()).unwrap();
    put(&cluster, 0, "/apps/web", "300").await.unwrap();
    load(&cluster, 0, &script, &["--timeout=15m"]).json();
    ask(&cluster.members[0], &["activate", "replicas"]).json();
    put(&cluster, 0, "/apps/web", "3").await.unwrap();
    for value in [b"300".to_vec(), vec![b'3'; 1 << 20], vec![0xff], Vec::new()] {
        let refused = put(&cluster, 0, "/apps/web", value).await.unwrap_err();
        assert_eq!(refused.message(), "/apps/web needs 1 to 9 replicas");
    }
}

#[test]
#[ignore = "slow"]
fn test_and_simulate_compile_the_engine_once_for_all_scripts() {
    let home = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir().unwrap();
    let path = |name: &str| home.path().join(name).display().to_string();
    // A compilation replaces the file, which then has another inode.
    let cached_after = |words: &[&str]| {
        let printed = run_with(&[("XDG_CACHE_HOME", &path("cache"))], &[&["plugin"], words].concat());
        assert_eq!(printed.code, 0, "{printed:?}");
        Vec::from_iter(fs::read_dir(path("cache/kuorum/code")).unwrap().map(|entry| entry.unwrap().ino()))
    };
    fs::write(path("replicas.js"), front_page_script()).unwrap();
    let first = cached_after(&["test", &path("replicas.js")]);
    assert_eq!(first.len(), 1);
    plugin(&["new", "other", "--lang=js", "--kind=compaction", "--path", &path("other"), "--output=json"]).json();
    let engine = fs::read_dir(path("cache/kuorum/code")).unwrap().next().unwrap().unwrap().path();
    for command in ["test", "simulate"] {
        fs::File::open(&engine).unwrap().set_modified(UNIX_EPOCH).unwrap();
        assert_eq!(cached_after(&[command, &path("other/other.js")]), first, "{command} compiled the engine");
        assert_ne!(fs::metadata(&engine).unwrap().modified().unwrap(), UNIX_EPOCH, "{command} did not use the cache");
    }
}

pub(crate) fn front_page_script() -> &'static str {
    let (_, rest) = include_str!("../../../README.md").split_once("```js\n").expect("there is a policy");
    rest.split_once("```").expect("its block ends").0
}
