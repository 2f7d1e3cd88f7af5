//! Users, roles and tokens, compared with a real etcd: every call as every user, and random histories on both servers.

mod auth_methods;
mod streams;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kuorum_proto::authpb::permission::Type::{self, Read, Readwrite, Write};
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::PluginListRequest;
use kuorum_tests::clock::Deadline;
use kuorum_tests::kv;
use kuorum_tests::login::{
    Call, add_role, add_user, enable, grant_permission, grant_role, log_in, log_in_when_ready, told,
};
use kuorum_tests::member::Member;
use kuorum_tests::random::{Random, seed};
use kuorum_tests::subject::Subject;
use pb::request_op::Request as Op;
use tonic::transport::Channel;

/// Cheap password hashes, and tokens that expire while a test waits.
const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--auth-token-ttl=10"];
/// etcd checks for expired tokens once a second.
const TOKEN_ENDS: Duration = Duration::from_secs(12);

/// The ranges that a role permits: one key, a range, a prefix, all keys from one on.
const GRANTED: [(&str, &str); 4] = [("k", ""), ("r", "s"), ("p/", "p0"), ("x", "\0")];
/// The ranges that calls ask for: the same, parts of them, more than them, and what lies beside them.
const ASKED: [(&str, &str); 15] = [
    ("k", ""),
    ("k", "k\0"),
    ("k", "l"),
    ("j", ""),
    ("r", "s"),
    ("ra", "rb"),
    ("r", "t"),
    ("q", "s"),
    ("s", ""),
    ("p/a", ""),
    ("p/", "p0"),
    ("x", "\0"),
    ("z", ""),
    ("w", "\0"),
    ("\0", "\0"),
];

/// Both servers, and who has logged in there.
struct Pair {
    members: Vec<Member>,
    channels: [Channel; 2],
    tokens: [BTreeMap<String, String>; 2],
}

impl Pair {
    async fn started(flags: &[&str]) -> Pair {
        let subjects = [Subject::kuorum(), Subject::etcd()];
        let members = join_all(subjects.iter().map(|subject| Member::started(subject, flags))).await;
        let channels = [0, 1].map(|number| kuorum_tests::client::Client::new(&members[number].endpoint()).channel);
        Pair { members, channels, tokens: Default::default() }
    }

    async fn log_in(&mut self, name: &str) {
        for (channel, tokens) in self.channels.iter().zip(&mut self.tokens) {
            let token = log_in_when_ready(channel, name, &password(name)).await;
            tokens.insert(name.to_owned(), token);
        }
    }

    /// Makes a call on both, in the name of somebody who has logged in, with another token, or without any. Returns both
    /// answers.
    async fn told(&self, call: &Call, asker: &str) -> [String; 2] {
        let token = |number: usize| match asker {
            "nobody" => None,
            "forger" => Some("abcdefghijklmnop.12"),
            name => Some(self.tokens[number].get(name).map_or("", String::as_str)),
        };
        let [ours, etcds] = &self.channels;
        tokio::join!(told(ours, call, token(0)), told(etcds, call, token(1))).into()
    }

    /// Makes a call like [`Pair::told`], where both must succeed.
    async fn done(&self, call: &Call, asker: &str) {
        for answer in self.told(call, asker).await {
            assert!(answer.starts_with("ok"), "{call:?}: {answer}");
        }
    }
}

fn password(name: &str) -> String {
    format!("{name}'s password")
}

/// Root, and a user of the same name for each role, who may read, write, or do both.
async fn fill(pair: &Pair) {
    for name in ["root", "reader", "writer", "both", "late"] {
        pair.done(&add_user(name, &password(name)), "nobody").await;
        pair.done(&add_role(name), "nobody").await;
        pair.done(&grant_role(name, name), "nobody").await;
    }
    pair.done(&add_user("roleless", &password("roleless")), "nobody").await;
    pair.done(&add_user("certified", ""), "nobody").await;
    for (role, kind) in [("reader", Read), ("writer", Write), ("both", Readwrite), ("late", Readwrite)] {
        for (key, range_end) in GRANTED {
            pair.done(&grant_permission(role, kind, key, range_end), "nobody").await;
        }
    }
    for (id, key) in [(11, "k"), (12, "secret"), (13, "x")] {
        pair.done(&Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 5_000, id }), "nobody")
            .await;
        let put = pb::PutRequest { lease: id, ..kv::put(key, "1") };
        pair.done(&Call::new("/etcdserverpb.KV/Put", &put), "nobody").await;
    }
}

fn txn(compare: Vec<pb::Compare>, operations: Vec<Op>) -> pb::TxnRequest {
    let success = operations.into_iter().map(kv::op).collect();
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

/// Everything that can be asked of a range of keys.
fn calls_with_keys(key: &'static str, range_end: &'static str) -> Vec<Call> {
    let range = kv::range(key, range_end);
    let delete = |prev_kv| pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv };
    let put = |prev_kv, lease| pb::PutRequest { lease, prev_kv, ..kv::put(key, "2") };
    let compare = pb::Compare { key: key.into(), range_end: range_end.into(), ..pb::Compare::default() };
    let nested = |operation| txn(Vec::new(), vec![Op::RequestTxn(txn(Vec::new(), vec![operation]))]);
    let watch = kv::create_watch(kv::watch(key, range_end));
    let mut calls = vec![
        Call::new("/etcdserverpb.KV/Range", &range),
        Call::new("/etcdserverpb.KV/RangeStream", &range),
        Call::new("/etcdserverpb.Watch/Watch", &watch),
        Call::new("/etcdserverpb.KV/Txn", &txn(Vec::new(), vec![Op::RequestRange(range.clone())])),
        Call::new("/etcdserverpb.KV/Txn", &nested(Op::RequestRange(range))),
        Call::new("/etcdserverpb.KV/Txn", &txn(vec![compare], Vec::new())),
        Call::new("/etcdserverpb.KV/DeleteRange", &delete(false)),
        Call::new("/etcdserverpb.KV/DeleteRange", &delete(true)),
        Call::new("/etcdserverpb.KV/Txn", &nested(Op::RequestDeleteRange(delete(true)))),
    ];
    if range_end.is_empty() {
        calls.extend([(false, 0), (true, 0), (false, 11), (false, 12), (false, 13)].into_iter().flat_map(
            |(prev, lease)| {
                [
                    Call::new("/etcdserverpb.KV/Put", &put(prev, lease)),
                    Call::new("/etcdserverpb.KV/Txn", &nested(Op::RequestPut(put(prev, lease)))),
                ]
            },
        ));
    }
    calls
}

/// Everything else, with what would end the test last.
fn other_calls() -> Vec<Call> {
    let user = |name: &str| pb::AuthUserGetRequest { name: name.to_owned() };
    let role = |role: &str| pb::AuthRoleGetRequest { role: role.to_owned() };
    let alarm = |action, alarm| pb::AlarmRequest { action, member_id: 7, alarm };
    let mut calls = Vec::new();
    for id in [11, 12, 13, 14] {
        calls.push(Call::new("/etcdserverpb.Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys: false }));
        calls.push(Call::new("/etcdserverpb.Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys: true }));
        calls.push(Call::new("/etcdserverpb.Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id }));
    }
    for name in ["root", "reader", "writer", "both", "missing"] {
        calls.push(Call::new("/etcdserverpb.Auth/UserGet", &user(name)));
        calls.push(Call::new("/etcdserverpb.Auth/RoleGet", &role(name)));
    }
    let password = pb::AuthUserChangePasswordRequest {
        name: "roleless".to_owned(),
        password: password("roleless"),
        ..pb::AuthUserChangePasswordRequest::default()
    };
    let revoke_role = pb::AuthUserRevokeRoleRequest { name: "new".to_owned(), role: "new".to_owned() };
    let revoke = pb::AuthRoleRevokePermissionRequest { role: "new".to_owned(), key: "a".into(), range_end: "".into() };
    calls.extend([
        Call::new("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}),
        Call::new("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}),
        Call::new("/etcdserverpb.Auth/RoleList", &pb::AuthRoleListRequest {}),
        add_user("new", "new"),
        add_role("new"),
        grant_role("new", "new"),
        grant_permission("new", Read, "a", ""),
        grant_permission("new", Read, "b", "a"),
        Call::new("/etcdserverpb.Auth/RoleRevokePermission", &revoke),
        Call::new("/etcdserverpb.Auth/UserRevokeRole", &revoke_role),
        Call::new("/etcdserverpb.Auth/UserChangePassword", &password),
        Call::new("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "new".to_owned() }),
        Call::new("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "root".to_owned() }),
        Call::new("/etcdserverpb.Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: "new".to_owned() }),
        Call::new("/etcdserverpb.Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: "root".to_owned() }),
        Call::new("/etcdserverpb.Lease/LeaseLeases", &pb::LeaseLeasesRequest {}),
        Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 5_000, id: 20 }),
        Call::new("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 20 }),
        Call::new("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default()),
        Call::new("/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id: 1 }),
        Call::new("/etcdserverpb.Cluster/MemberPromote", &pb::MemberPromoteRequest { id: 1 }),
        Call::new(
            "/etcdserverpb.Cluster/MemberUpdate",
            &pb::MemberUpdateRequest { id: 1, peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()] },
        ),
        Call::new("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}),
        Call::new("/etcdserverpb.Maintenance/Alarm", &alarm(0, 0)),
        Call::new("/etcdserverpb.Maintenance/Alarm", &alarm(1, 1)),
        Call::new("/etcdserverpb.Maintenance/Alarm", &alarm(2, 1)),
        Call::new("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}),
        Call::new("/etcdserverpb.Maintenance/Hash", &pb::HashRequest {}),
        Call::new("/etcdserverpb.Maintenance/HashKV", &pb::HashKvRequest { revision: 2 }),
        Call::new("/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {}),
        Call::new("/etcdserverpb.Maintenance/MoveLeader", &pb::MoveLeaderRequest { target_id: 1 }),
        Call::new("/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision: 1, physical: false }),
        Call::new("/etcdserverpb.Auth/AuthEnable", &pb::AuthEnableRequest {}),
    ]);
    // Whoever may end a lease does so last.
    calls.extend(
        [12, 14, 13, 11].map(|id| Call::new("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id })),
    );
    calls.push(Call::new("/etcdserverpb.Auth/AuthDisable", &pb::AuthDisableRequest {}));
    calls
}

fn compared(differences: &mut Vec<String>, asker: &str, call: &Call, [ours, etcds]: [String; 2]) {
    if ours != etcds {
        let message = call.message.escape_ascii();
        differences.push(format!("{asker}: {} {message}\n  answered: {ours}\n  etcd:     {etcds}", call.method));
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn everybody_may_do_what_etcd_lets_them_do() {
    let mut pair = Pair::started(&FLAGS).await;
    fill(&pair).await;
    pair.done(&enable(), "nobody").await;
    pair.log_in("late").await;
    let ended = Deadline::after(TOKEN_ENDS);
    let askers = ["nobody", "forger", "roleless", "reader", "writer", "both", "late", "root"];
    compare_all(&askers, async |call, asker, number| {
        if asker == "late" {
            tokio::time::sleep(ended.left()).await;
        }
        // Often enough that the token lasts.
        if number % 64 == 0 && !["nobody", "forger", "late"].contains(&asker) {
            pair.log_in(asker).await;
        }
        pair.told(call, asker).await
    })
    .await;
}

/// Makes every call as every user. `told` takes a call and its number, and returns both servers' responses.
async fn compare_all(askers: &[&str], mut told: impl AsyncFnMut(&Call, &str, usize) -> [String; 2]) {
    let mut differences = Vec::new();
    for asker in askers {
        let mut calls: Vec<Call> = ASKED.into_iter().flat_map(|(key, end)| calls_with_keys(key, end)).collect();
        calls.extend(other_calls());
        let mut allowed = 0;
        let mut refused = 0;
        for (number, call) in calls.iter().enumerate() {
            let answers = told(call, asker, number).await;
            if answers[1].starts_with("ok") {
                allowed += 1
            } else {
                refused += 1
            }
            compared(&mut differences, asker, call, answers);
        }
        eprintln!("{asker}: {allowed} calls allowed, {refused} refused");
    }
    assert!(differences.is_empty(), "{} answers differ:\n{}", differences.len(), differences.join("\n"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn logins_are_refused_as_by_etcd() {
    let pair = Pair::started(&FLAGS).await;
    let login = |name: &str, password: &str| {
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        Call::new("/etcdserverpb.Auth/Authenticate", &request)
    };
    let long = "x".repeat(73);
    let mut calls = vec![enable(), login("root", "x"), add_user("", "x"), add_user("long", &long)];
    calls.extend([
        add_user("root", "secret"),
        add_user("root", "x"),
        enable(),
        add_role(""),
        add_role("a"),
        add_role("a"),
    ]);
    calls.extend([
        grant_role("root", "b"),
        grant_role("c", "a"),
        grant_role("root", "root"),
        add_user("certified", ""),
    ]);
    calls.extend([grant_permission("b", Read, "a", ""), grant_permission("a", Read, "", "a")]);
    calls.extend([enable(), login("root", "secret"), login("root", "x"), login("root", ""), login("x", "x")]);
    calls.extend([login("certified", ""), login("certified", "x"), login("", ""), enable()]);
    let mut differences = Vec::new();
    for call in &calls {
        compared(&mut differences, "nobody", call, pair.told(call, "nobody").await);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Names and ranges of a random history. No two ranges begin with the same key: there etcd forgets that it has the permission.
const NAMES: [&str; 5] = ["root", "a", "b", "c", "d"];
const RANGES: [(&str, &str); 6] = [("a", ""), ("b", "d"), ("c", "\0"), ("d", "f"), ("e", ""), ("\0", "c")];
const KEYS: [&str; 8] = ["a", "a0", "b", "c", "d", "e", "f", "g"];

/// A change of users or roles.
fn random_change(random: &mut Random) -> Call {
    let name = *random.pick(&NAMES);
    let role = random.pick(&NAMES).to_string();
    let (key, range_end) = *random.pick(&RANGES);
    let kind: Type = *random.pick(&[Read, Write, Readwrite]);
    match random.below(14) {
        0 => add_user(name, &password(name)),
        1 => Call::new("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name.to_owned() }),
        2 | 3 => add_role(&role),
        4 => Call::new("/etcdserverpb.Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role }),
        5..=7 => grant_role(name, &role),
        8 => {
            let request = pb::AuthUserRevokeRoleRequest { name: name.to_owned(), role };
            Call::new("/etcdserverpb.Auth/UserRevokeRole", &request)
        }
        9 => {
            let request = pb::AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: range_end.into() };
            Call::new("/etcdserverpb.Auth/RoleRevokePermission", &request)
        }
        _ => grant_permission(&role, kind, key, range_end),
    }
}

fn random_request(random: &mut Random) -> Call {
    let one = *random.pick(&KEYS);
    let other = *random.pick(&KEYS);
    let (key, range_end) = match random.below(4) {
        0 => (one, "\0"),
        1 if one < other => (one, other),
        _ => (one, ""),
    };
    let range = kv::range(key, range_end);
    let delete = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: random.one_in(2) };
    let put = pb::PutRequest {
        key: key.into(),
        value: random.below(9).to_string().into(),
        lease: *random.pick(&[0, 0, 1, 2]),
        prev_kv: random.one_in(3),
        ..pb::PutRequest::default()
    };
    let operation = match random.below(4) {
        0 => Op::RequestRange(range.clone()),
        1 => Op::RequestDeleteRange(delete.clone()),
        _ => Op::RequestPut(put.clone()),
    };
    let compare = pb::Compare { key: other.into(), ..pb::Compare::default() };
    let id = *random.pick(&[1, 2]);
    match random.below(10) {
        0..=2 => Call::new("/etcdserverpb.KV/Range", &range),
        3 | 4 => Call::new("/etcdserverpb.KV/Put", &put),
        5 => Call::new("/etcdserverpb.KV/DeleteRange", &delete),
        6 => Call::new("/etcdserverpb.KV/Txn", &txn(vec![compare], vec![operation])),
        7 => Call::new(
            "/etcdserverpb.KV/Txn",
            &txn(Vec::new(), vec![Op::RequestTxn(txn(vec![compare], vec![operation]))]),
        ),
        8 => Call::new("/etcdserverpb.Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys: true }),
        _ if random.one_in(3) => Call::new("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }),
        _ => Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 5_000, id }),
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn random_histories_of_users_are_authorized_as_by_etcd() {
    let mut random = Random::new(seed("random_histories_of_users_are_authorized_as_by_etcd"));
    let mut pair = Pair::started(&["--bcrypt-cost=4"]).await;
    for call in [add_user("root", &password("root")), grant_role("root", "root"), enable()] {
        pair.done(&call, "nobody").await;
    }
    pair.log_in("root").await;
    for step in 0..kuorum_tests::random::count("KUORUM_USER_REQUESTS", 2_000) {
        let (call, asker) = match random.below(4) {
            0 => (random_change(&mut random), if random.one_in(8) { *random.pick(&NAMES) } else { "root" }),
            _ => (random_request(&mut random), *random.pick(&NAMES)),
        };
        if !pair.tokens[0].contains_key(asker) || random.one_in(20) {
            // A user who is not there, or was deleted and made anew.
            for (channel, tokens) in pair.channels.iter().zip(&mut pair.tokens) {
                let token = log_in(channel, asker, &password(asker)).await.unwrap_or_else(|_| "x.1".to_owned());
                tokens.insert(asker.to_owned(), token);
            }
        }
        let [ours, etcds] = pair.told(&call, asker).await;
        assert_eq!(ours, etcds, "step {step}: {asker} calls {} {}", call.method, call.message.escape_ascii());
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn plugins_are_roots_alone() {
    let mut pair = Pair::started(&FLAGS).await;
    fill(&pair).await;
    pair.done(&enable(), "nobody").await;
    let list = Call::new("/kuorum.v1.Plugins/List", &PluginListRequest { serializable: false });
    let mut answers = Vec::new();
    for asker in ["nobody", "both", "root"] {
        if asker != "nobody" {
            pair.log_in(asker).await;
        }
        let [ours, _] = pair.told(&list, asker).await;
        answers.push(ours.split(':').next().unwrap_or_default().split(' ').next().unwrap_or_default().to_owned());
    }
    assert_eq!(answers, ["InvalidArgument", "PermissionDenied", "ok"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn users_and_roles_outlive_a_restart() {
    let mut pair = Pair::started(&FLAGS).await;
    fill(&pair).await;
    pair.done(&enable(), "nobody").await;
    let queries = ["root", "reader", "both"].map(|role| pb::AuthRoleGetRequest { role: role.to_owned() });
    let queries: Vec<Call> = queries.iter().map(|get| Call::new("/etcdserverpb.Auth/RoleGet", get)).collect();
    let mut told = Vec::new();
    for round in 0..2 {
        pair.log_in("root").await;
        pair.log_in("reader").await;
        let mut answers = Vec::new();
        for call in ASKED
            .into_iter()
            .flat_map(|(key, end)| calls_with_keys(key, end))
            .filter(|call| call.method.ends_with("/Range"))
        {
            answers.push(pair.told(&call, "reader").await);
        }
        for call in &queries {
            answers.push(pair.told(call, "root").await);
        }
        assert!(answers.iter().all(|[ours, etcds]| ours == etcds), "{answers:?}");
        told.push(answers);
        if round == 0 {
            for member in &mut pair.members {
                member.kill();
                member.start();
            }
        }
    }
    assert_eq!(told[0], told[1]);
}

/// etcd looks for the permission of the same range at the first one with its key alone. It then adds another, and the wider one
/// stays in effect.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_permission_can_be_narrowed() {
    let pair = Pair::started(&FLAGS).await;
    let grants = [(Readwrite, ("k", "")), (Readwrite, ("k", "m")), (Read, ("k", "m"))];
    pair.done(&add_role("a"), "nobody").await;
    for (kind, (key, range_end)) in grants {
        pair.done(&grant_permission("a", kind, key, range_end), "nobody").await;
    }
    let get = Call::new("/etcdserverpb.Auth/RoleGet", &pb::AuthRoleGetRequest { role: "a".to_owned() });
    let permissions = pair.told(&get, "nobody").await.map(|answer| answer.matches("\\x12\\x01k").count());
    assert_eq!(permissions, [2, 3], "if etcd has 2 as well, it is mended: compare the answers");
}

/// The methods that sign tokens, and the key in `keys/` that each takes.
const METHODS: [(&str, &str); 13] = [
    ("HS256", "secret"),
    ("HS384", "secret"),
    ("HS512", "secret"),
    ("RS256", "rsa"),
    ("RS384", "rsa"),
    ("RS512", "rsa"),
    ("PS256", "rsa"),
    ("PS384", "rsa"),
    ("PS512", "rsa"),
    ("ES256", "es256"),
    ("ES384", "es384"),
    ("ES512", "es512"),
    ("EdDSA", "ed25519"),
];

/// Both servers take a token of the other that was signed by this method.
async fn exchange(method: &str, key: &str) {
    let path = |end| crate::wire::own_directory("keys").join(format!("{key}.{end}")).display().to_string();
    let keys = match key {
        "secret" => format!("priv-key={}", path("txt")),
        _ => format!("priv-key={},pub-key={}", path("pem"), path("pub")),
    };
    let tokens = format!("--auth-token=jwt,sign-method={method},ttl=1h,{keys}");
    let mut pair = Pair::started(&["--bcrypt-cost=4", &tokens]).await;
    for call in [add_user("root", &password("root")), grant_role("root", "root"), enable()] {
        pair.done(&call, "nobody").await;
    }
    pair.log_in("root").await;
    pair.tokens.swap(0, 1);
    let list = Call::new("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {});
    pair.done(&list, "root").await;
    // A change of users invalidates all tokens.
    pair.done(&add_role("a"), "root").await;
    let [ours, etcds] = pair.told(&Call::new("/etcdserverpb.KV/Range", &kv::get("a")), "root").await;
    assert_eq!(ours, etcds);
    assert!(ours.ends_with("revision of auth store is old"), "{method}: {ours}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn each_takes_the_others_signed_tokens() {
    // Most of the time goes by while servers start.
    for some in METHODS.chunks(4) {
        join_all(some.iter().map(|(method, key)| exchange(method, key))).await;
    }
}
