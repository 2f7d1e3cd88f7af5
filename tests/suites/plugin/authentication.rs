//! Plugins with authentication enabled: they see the caller's name, and only root may change them.

use std::process::Command;

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{Call, add_role, add_user, enable, grant_permission, grant_role, log_in, make_all, told};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, on_terminal, quota, run_with};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::json;

use crate::plugin::{load, put};

#[tokio::test]
#[ignore = "slow"]
async fn policies_are_told_who_asks_and_with_which_roles() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--bcrypt-cost=4"]).await;
    let config = json!({"protected": [
        {"prefix": "p/", "refuse": ["put"], "except_users": ["ann"], "except_roles": ["operator"]},
    ]});
    load(&cluster, 0, &golden_path("admission-guard"), &["--config-json", &config.to_string()]).json();
    ask(&cluster.members[0], &["activate", "admission-guard"]).json();
    let channel = cluster.client(0).channel;
    let mut setup =
        vec![add_user("root", "root"), grant_role("root", "root"), add_role("writer"), add_role("operator")];
    setup.push(grant_permission("writer", Type::Write, "\0", "\0"));
    for name in ["ann", "bob", "cid"] {
        setup.extend([add_user(name, name), grant_role(name, "writer")]);
    }
    setup.extend([grant_role("cid", "operator"), enable()]);
    for call in setup {
        let answer = told(&channel, &call, None).await;
        assert!(answer.starts_with("ok"), "{answer}");
    }
    let put = kv::put("p/1", "");
    let put = Call::new("/etcdserverpb.KV/Put", &put);
    for (name, passes) in [("ann", true), ("bob", false), ("cid", true), ("root", false)] {
        let token = log_in(&channel, name, name).await.unwrap();
        let answer = told(&channel, &put, Some(&token)).await;
        assert_eq!(answer.starts_with("ok"), passes, "{name}: {answer}");
        assert_eq!(answer.contains("is protected"), !passes, "{name}: {answer}");
    }

    let run = |words: &[&str], user: Option<&str>| {
        let mut command = Command::new(Subject::kuorum().binary);
        command.arg("plugin").args(words).args(["--endpoints", &cluster.members[0].endpoint()]);
        command.envs(user.map(|user| ("KUORUM_USER", user)));
        let output = command.output().expect("the binary runs");
        let printed = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&printed).into_owned())
    };
    assert!(run(&["list"], Some("root:root")).0);
    assert!(run(&["off", "admission-guard"], Some("root:root")).0);
    let listed = run(&["list"], Some("root:root")).1;
    assert!(listed.contains("off by root, 20"), "{listed}");
    let recording = cluster.members[0].home().join("traffic");
    let record = ["record", "--for", "1s", "--out", recording.to_str().unwrap()];
    for (user, is_root) in [("ann:ann", false), ("root:root", true)] {
        let (success, error) = run(&record, Some(user));
        assert_eq!((success, recording.exists()), (is_root, is_root), "{error}");
    }
    for (user, says) in [
        (None, "user name is empty"),
        (Some("ann:ann"), "permission denied"),
        (Some("root:x"), "user root can't log in"),
        (Some("root"), "is not NAME:PASSWORD"),
    ] {
        let (success, error) = run(&["list"], user);
        assert!(!success && error.contains(says), "{user:?}: {error}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_limit_tells_the_usage_only_to_those_who_may_read_all_below_it() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--bcrypt-cost=4"]).await;
    put(&cluster, 0, "p/other", "12345").await.unwrap();
    let config = json!({"limits": [{"prefix": "p/", "max_bytes": 20}], "check_seconds": 1});
    load(&cluster, 0, &golden_path("quota-forecast"), &["--config-json", &config.to_string()]).json();
    ask(&cluster.members[0], &["activate", "quota-forecast"]).json();
    eventually!(
        !quota(&cluster.members[0], &["show"]).json()["decision"].is_null(),
        "the limit never comes into force"
    );
    let channel = cluster.client(0).channel;
    let users = [
        ("root", Type::Read, ("x", ""), true),
        ("all", Type::Readwrite, ("p/", "p0"), true),
        ("own", Type::Readwrite, ("p/own", ""), false),
        ("blind", Type::Write, ("p/", "p0"), false),
    ];
    for (name, kind, (key, range_end), _) in users {
        let permission = grant_permission(name, kind, key, range_end);
        let setup = [add_user(name, name), add_role(name), permission, grant_role(name, name)];
        make_all(&channel, &setup, None).await;
    }
    make_all(&channel, &[enable()], None).await;
    let put = kv::put("p/own", "12345");
    let operation = kv::op(pb::request_op::Request::RequestPut(put.clone()));
    let txn = pb::TxnRequest { success: vec![operation], ..Default::default() };
    for (name, _, _, sees) in users {
        let token = log_in(&channel, name, name).await.unwrap();
        let usage = if sees {
            "keys and values take 12, and this request would make it 22"
        } else {
            "this request would exceed it"
        };
        for call in [Call::new("/etcdserverpb.KV/Put", &put), Call::new("/etcdserverpb.KV/Txn", &txn)] {
            let expected = format!("ResourceExhausted: kuorum: the limit below \"p/\" is 20 bytes: {usage}");
            assert_eq!(told(&channel, &call, Some(&token)).await, expected, "{name}");
        }
    }
}

async fn member_with_root() -> Member {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let setup = [add_user("root", "secret"), grant_role("root", "root"), enable()];
    make_all(&member.client().channel, &setup, None).await;
    member
}

#[tokio::test]
async fn a_command_takes_its_variables_from_a_file_with_crlf() {
    let member = member_with_root().await;
    let endpoints = format!("{}\r", member.endpoint());
    let variables = [("KUORUM_ENDPOINTS", &*endpoints), ("KUORUM_USER", "root:secret\r"), ("KUORUM_CACERT", "\r")];
    let listed = run_with(&variables, &["plugin", "list"]);
    assert_eq!(listed.code, 0, "{listed:?}");
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn the_terminal_is_asked_for_a_password_that_standard_input_does_not_hold() {
    let member = member_with_root().await;
    std::fs::write(member.home().join("policies.toml"), "quota = \"1GiB\"\n").unwrap();
    let plugin = format!("\"$KUORUM\" plugin --user root --endpoints {}", member.endpoint());
    for line in [
        format!("cat policies.toml | {plugin} apply -f - --dry-run"),
        format!("{plugin} apply -f - --dry-run <policies.toml"),
        format!("true | {plugin} list"),
    ] {
        let screen = on_terminal(&member, &line, "secret\n");
        assert!(screen.code == 0 && screen.out.contains("Password: "), "{line}: {screen:?}");
    }
}
