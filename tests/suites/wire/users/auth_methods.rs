//! Every user makes every call again, authenticated another way: by a JWT, by a client certificate, or over the JSON gateway.

use std::process::Command;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kuorum_tests::block_on;
use kuorum_tests::certificates::{Authority, Holder, Secured};
use kuorum_tests::http1::Answer;
use kuorum_tests::login::{Call, enable, told};
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use serde_json::json;
use tonic::transport::Channel;

use super::{FLAGS, Pair, compare_all, fill};

const USERS: [&str; 5] = ["roleless", "reader", "writer", "both", "root"];

/// The path of each method, as far as the calls have it.
const PATHS: [(&str, &str); 34] = [
    ("Range", "kv/range"),
    ("Put", "kv/put"),
    ("DeleteRange", "kv/deleterange"),
    ("Txn", "kv/txn"),
    ("Compact", "kv/compaction"),
    ("LeaseGrant", "lease/grant"),
    ("LeaseRevoke", "lease/revoke"),
    ("LeaseTimeToLive", "lease/timetolive"),
    ("LeaseLeases", "lease/leases"),
    ("MemberList", "cluster/member/list"),
    ("MemberRemove", "cluster/member/remove"),
    ("MemberPromote", "cluster/member/promote"),
    ("MemberUpdate", "cluster/member/update"),
    ("Status", "maintenance/status"),
    ("Alarm", "maintenance/alarm"),
    ("Defragment", "maintenance/defragment"),
    ("Hash", "maintenance/hash"),
    ("HashKV", "maintenance/hashkv"),
    ("MoveLeader", "maintenance/transfer-leadership"),
    ("AuthEnable", "auth/enable"),
    ("AuthDisable", "auth/disable"),
    ("AuthStatus", "auth/status"),
    ("UserAdd", "auth/user/add"),
    ("UserGet", "auth/user/get"),
    ("UserList", "auth/user/list"),
    ("UserDelete", "auth/user/delete"),
    ("UserChangePassword", "auth/user/changepw"),
    ("UserGrantRole", "auth/user/grant"),
    ("UserRevokeRole", "auth/user/revoke"),
    ("RoleAdd", "auth/role/add"),
    ("RoleGet", "auth/role/get"),
    ("RoleList", "auth/role/list"),
    ("RoleDelete", "auth/role/delete"),
    ("RoleGrantPermission", "auth/role/grant"),
];

#[tokio::test]
#[ignore = "needs etcd"]
async fn users_with_signed_tokens_may_do_the_same() {
    let key = crate::wire::own_directory("keys").join("secret.txt");
    let tokens = format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}", key.display());
    let mut pair = Pair::started(&["--bcrypt-cost=4", &tokens]).await;
    fill(&pair).await;
    pair.done(&enable(), "nobody").await;
    compare_all(&USERS, async |call, asker, number| {
        // A change by root invalidates all tokens.
        if number == 0 || asker == "root" {
            pair.log_in(asker).await;
        }
        pair.told(call, asker).await
    })
    .await;
}

#[test]
#[ignore = "needs etcd"]
fn users_with_certificates_may_do_the_same() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let secured = Secured::by(&authority);
    let members = [Subject::kuorum(), Subject::etcd()].map(|subject| {
        let mut member = Member::new(&subject, &FLAGS);
        member.secured = Some(secured.clone());
        member.start();
        block_on(member.ready());
        member
    });
    block_on(async {
        let channels = |client| {
            let secured = Secured { client, ..secured.clone() };
            members.each_ref().map(|member| secured.channel(&member.endpoint()))
        };
        let pair = Pair { channels: channels(secured.client.clone()), tokens: Default::default(), members: Vec::new() };
        fill(&pair).await;
        pair.done(&enable(), "nobody").await;
        // Over the gateway a certificate is no login. One without a name does no harm there.
        let nameless = Secured { client: authority.sign("", Holder::Client), ..secured.clone() };
        let [ours, etcds] = members.each_ref().map(|member| put_in_json(member, &nameless));
        assert_eq!((&ours["message"], ours["code"].as_i64()), (&etcds["message"], Some(3)));
        let askers = [&["stranger"][..], &USERS].concat();
        let known: Vec<(&str, [Channel; 2])> =
            askers.iter().map(|asker| (*asker, channels(authority.sign(asker, Holder::Client)))).collect();
        compare_all(&askers, async |call, asker, _| {
            let (_, [ours, etcds]) = known.iter().find(|(name, _)| *name == asker).unwrap();
            tokio::join!(told(ours, call, None), told(etcds, call, None)).into()
        })
        .await;
    });
}

/// The answer to a put over the gateway.
fn put_in_json(member: &Member, secured: &Secured) -> serde_json::Value {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--data", r#"{"key": "Zm9v"}"#, &format!("https://{}/v3/kv/put", member.endpoint())]);
    curl.arg("--cacert").arg(&secured.authorities);
    curl.arg("--cert").arg(&secured.client.certificate).arg("--key").arg(&secured.client.key);
    let done = curl.output().expect("curl is installed");
    serde_json::from_slice(&done.stdout).unwrap_or_else(|error| panic!("{error}: {done:?}"))
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn users_may_do_the_same_over_the_gateway() {
    let mut pair = Pair::started(&FLAGS).await;
    fill(&pair).await;
    pair.done(&enable(), "nobody").await;
    let askers = [&["nobody", "forger"][..], &USERS].concat();
    compare_all(&askers, async |call, asker, number| {
        if number % 64 == 0 && USERS.contains(&asker) {
            pair.log_in(asker).await;
        }
        let method = call.method.rsplit('/').next().unwrap_or_default();
        let Some((_, path)) = PATHS.iter().find(|(known, _)| *known == method) else { return Default::default() };
        let body = in_json(call).to_string();
        [0, 1].map(|number| {
            let token =
                if asker == "forger" { Some("x.1") } else { pair.tokens[number].get(asker).map(String::as_str) };
            let header = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
            let port = pair.members[number].client_port;
            shown(method, Answer::ask(port, "POST", &format!("/v3/{path}"), &header, body.as_bytes()))
        })
    })
    .await;
}

/// The comparable part of an answer.
fn shown(method: &str, answer: Answer) -> String {
    let status = answer.status;
    let mut body: serde_json::Value = serde_json::from_str(&answer.text()).expect("a body is JSON");
    if status != 200 {
        return format!("{status}: {} {}", body["code"], body["message"]);
    }
    if ["Status", "MemberList", "Hash"].contains(&method) {
        return "ok".to_owned();
    }
    let fields = body.as_object_mut().expect("an answer is an object");
    // Ids and time that passes.
    fields.retain(|name, _| !["header", "TTL"].contains(&name.as_str()));
    if let Some(serde_json::Value::Array(keys)) = fields.get_mut("keys") {
        keys.sort_by_key(ToString::to_string);
    }
    format!("ok {body}")
}

static DESCRIPTIONS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(kuorum_proto::DESCRIPTORS).expect("the build wrote the descriptions"));

fn in_json(call: &Call) -> serde_json::Value {
    let (service, method) = call.method.trim_start_matches('/').split_once('/').expect("a path has two parts");
    let service = DESCRIPTIONS.get_service_by_name(service).expect("the service is described");
    let method = service.methods().find(|known| known.name() == method).expect("the method is described");
    let message = DynamicMessage::decode(method.input(), call.message.clone()).expect("a call is its message");
    json_of(&Value::Message(message))
}

fn json_of(value: &Value) -> serde_json::Value {
    match value {
        Value::Bool(value) => json!(value),
        Value::I32(value) | Value::EnumNumber(value) => json!(value),
        Value::I64(value) => json!(value.to_string()),
        Value::U64(value) => json!(value.to_string()),
        Value::String(value) => json!(value),
        Value::Bytes(value) => json!(BASE64_STANDARD.encode(value)),
        Value::List(values) => values.iter().map(json_of).collect(),
        Value::Message(message) => {
            message.fields().map(|(field, value)| (field.name().to_owned(), json_of(value))).collect()
        }
        other => panic!("no request has {other:?}"),
    }
}
