//! Policy scripts on a member: like any plugin, without state, and strict about what they return.

use std::fs;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{ask, plugin};
use kuorum_tests::plugin_file::{KEY, PluginFile};
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use crate::languages::fixture;
use crate::{load, put};

#[tokio::test]
async fn a_script_is_signed_exported_and_rolled_back_and_keeps_no_state() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let path = |name: &str| cluster.members[0].home().join(name).display().to_string();
    let [keys, script, signature, exported] = ["keys.pem", "policy.js", "policy.sig", "exported.js"].map(path);
    fs::write(&keys, KEY.public_pem).unwrap();
    cluster.members[0].flags.push(format!("--plugin-trusted-keys={keys}"));
    cluster.start().await;
    let (member, source) = (&cluster.members[0], fs::read_to_string(fixture("probe.js")).unwrap());
    let loaded = |text: &str, signed: &str| {
        fs::write(&script, text).unwrap();
        fs::write(&signature, PluginFile::of(signed.into()).signed_by(&KEY)).unwrap();
        let config = r#"--config-json={"large": 9007199254740993, "limits": {"mxa": 1}}"#;
        ask(member, &["load", &script, "--signature", &signature, config, "--kv-read=/limits/", "--timeout=10m"])
    };
    let refusal = async |key: &str| put(&cluster, 0, key, "v").await.unwrap_err().message().to_owned();
    let other = source.replace("${++calls}", "other");
    assert!(loaded(&other, &source).err.contains("or of another file"));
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
    let delete = pb::DeleteRangeRequest { key: "/range".into(), range_end: "/s".into(), prev_kv: false };
    put(&cluster, 0, "/range/a", "v").await.unwrap();
    let refused = cluster.client(0).kv.delete_range(delete).await.unwrap_err();
    assert!(refused.message().ends_with("1 keys, 9007199254740993"), "{refused}");
    ask(member, &["export", "probe", "--out", &exported]).json();
    assert_eq!(fs::read_to_string(exported).unwrap(), source);
    assert_eq!(member.log().matches("compiled a plugin").count(), 1);
}

#[test]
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
}

#[tokio::test]
async fn a_script_needs_its_feature_level() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--max-feature-level=3"]).await;
    let printed = load(&cluster, 0, &fixture("probe.js"), &[]);
    assert!(printed.code == 1 && printed.err.contains("a script, or a plugin that uses WASI"), "{printed:?}");
}
