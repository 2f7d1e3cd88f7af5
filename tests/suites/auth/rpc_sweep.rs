//! Sends boundary values through every RPC of the descriptors: without a login, as a limited user, with the
//! monitoring role, and as root.
//!
//! A secret is planted in keys, values, a user's name, the backup target and a guard's configuration. The guard quotes
//! it when it fails. Only root may ever see it, and no request may end the member. `SWEEP_CALLS` sets the number of odd
//! requests for each RPC and caller.

mod requests;

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use futures::future::join_all;
use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use kuorum_proto::kuorum::v1;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{
    Call, add_role, add_user, as_root, enable, grant_permission, grant_role, log_in, make_all, told,
};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, backup, metrics, run_with};
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv, raw};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use tonic::transport::Channel;

use self::requests::{LEASE, Requests, SECRET_LEASE};
use crate::plugin::load_script;

const SECRET: &str = "CANARY";
const GUARD: &str = r#"/* kuorum
name = "guard"
kind = "admission"
admission.match = [{ ops = ["put", "plain-delete"], prefix = "/g/" }]
kv_read = ["/s/"]
*/
export function check({ ops }, config) {
  if (ops[0].key.startsWith('/g/k')) throw new Error(config.word + kuorum.get('/s/k').value);
}
"#;
const GUARD_LINE: &str = "an error at guard.js:8";
/// These RPCs may never end, so they are read only for a moment.
const ENDLESS: [&str; 6] = ["Watch", "Lock", "Campaign", "Observe", "Tail", "Record"];
const ENDLESS_READ: Duration = Duration::from_millis(200);

fn put(key: &str, value: &str, lease: i64) -> Call {
    Call::new("/etcdserverpb.KV/Put", &pb::PutRequest { lease, ..kv::put(key.to_owned(), value.to_owned()) })
}

fn grant_lease(id: i64) -> Call {
    Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: 7_200 })
}

/// Ann may use `/a/` and `/g/`, and only write `/w/`. Olga has the monitoring role.
async fn plant_secrets(cluster: &Cluster) {
    let member = &cluster.members[0];
    let config = format!(r#"--config-json={{"word": "{SECRET}"}}"#);
    load_script(cluster, 0, GUARD, &["--kv-read=/s/", &config]).json();
    ask(member, &["activate", "guard"]).json();
    assert_eq!(backup(&["now", "--endpoints", &member.endpoint()]).code, 0);
    eventually!(open_pages(member).contains(SECRET), "without authentication, the state names the backup target");
    let setup = [
        grant_lease(SECRET_LEASE),
        put("/s/k", SECRET, SECRET_LEASE),
        put(&format!("/s/{SECRET}"), "", SECRET_LEASE),
        put("/w/k", SECRET, 0),
        add_user(SECRET, "any"),
        add_user("root", "root"),
        grant_role("root", "root"),
        add_user("ann", "ann"),
        add_role("a"),
        grant_permission("a", Type::Readwrite, "/a/", "/a0"),
        grant_permission("a", Type::Readwrite, "/g/", "/g0"),
        grant_permission("a", Type::Write, "/w/", "/w0"),
        grant_role("ann", "a"),
        add_user("olga", "olga"),
        add_role("kuorum-monitor"),
        grant_role("olga", "kuorum-monitor"),
        enable(),
    ];
    make_all(&member.client().channel, &setup, None).await;
}

/// Undoes what a caller may rightly have done, so that the next RPC gets as far.
async fn tidy_up(channel: &Channel) {
    told(channel, &enable(), None).await;
    let alarm = |request: pb::AlarmRequest| Call::new("/etcdserverpb.Maintenance/Alarm", &request);
    let raised = pb::AlarmResponse::decode(as_root(channel, &alarm(pb::AlarmRequest::default())).await).unwrap();
    for pb::AlarmMember { member_id, alarm: kind } in raised.alarms {
        let action = AlarmAction::Deactivate.into();
        as_root(channel, &alarm(pb::AlarmRequest { action, member_id, alarm: kind })).await;
    }
    let root = log_in(channel, "root", "root").await.unwrap();
    let reset = Call::new("/kuorum.v1.Plugins/SetQuota", &v1::QuotaSetRequest::default());
    for call in [reset, grant_lease(LEASE), add_user("bob", "bob"), add_role("bob"), put("/w/k", SECRET, 0)] {
        told(channel, &call, Some(&root)).await;
    }
}

/// All messages of the reply, and its status.
async fn reply(channel: &Channel, method: &MethodDescriptor, request: &DynamicMessage, token: Option<&str>) -> String {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).leak();
    let mut text = String::new();
    let read = async {
        let messages = tokio_stream::once(request.encode_to_vec().into());
        let mut stream = raw::open(channel, path, messages, token.map(|token| ("token", token))).await?;
        while let Some(message) = stream.message().await? {
            text += &String::from_utf8_lossy(&message);
        }
        Ok::<_, tonic::Status>(())
    };
    let status = match ENDLESS.contains(&method.name()) {
        true => tokio::time::timeout(ENDLESS_READ, read).await.unwrap_or(Ok(())),
        false => read.await,
    };
    format!("{text} {status:?}")
}

/// All that the client port and the peer port tell without a login.
fn open_pages(member: &Member) -> String {
    let mut pages = String::new();
    for address in [member.endpoint(), member.peer_url().replace("http://", "")] {
        for path in ["/kuorum/member-state", "/metrics", "/health", "/readyz?verbose", "/debug/vars", "/members"] {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
            stream.read_to_string(&mut pages).unwrap();
        }
    }
    pages
}

/// Returns the replies that have the secret, and the number of those with the guard's line.
async fn sweep(member: &mut Member, user: Option<&str>, url: &str, random: &mut Random) -> (Vec<String>, usize) {
    let channel = member.client().channel;
    let makers = ["/a/k", "/g/k", "/s/k", "/w/k"].map(|key| Requests { key, url });
    let mut secrets = Vec::new();
    let mut guard_failures = 0;
    for service in DescriptorPool::decode(kuorum_proto::DESCRIPTORS).unwrap().services() {
        for method in service.methods() {
            tidy_up(&channel).await;
            let token = match user {
                Some(user) => Some(log_in(&channel, user, user).await.unwrap()),
                None => None,
            };
            let mut requests = Vec::from_iter(makers.iter().map(|maker| maker.ordinary(&method.input())));
            let mut odd = Vec::from_iter(makers.iter().flat_map(|maker| maker.odd(&method.input(), 0)));
            for _ in 0..odd.len().min(random::count("SWEEP_CALLS", 24)) {
                requests.push(odd.swap_remove(usize::try_from(random.below(odd.len() as u64)).unwrap()));
            }
            let replies = requests.iter().map(|request| reply(&channel, &method, request, token.as_deref()));
            for reply in join_all(replies).await {
                guard_failures += usize::from(reply.contains(GUARD_LINE));
                if reply.contains(SECRET) {
                    secrets.push(format!("{}: {reply:.400}", method.name()));
                }
            }
            assert!(member.is_running(), "{} as {user:?} ended the member: {}", method.name(), member.log_tail());
        }
    }
    (secrets, guard_failures)
}

#[tokio::test]
#[ignore = "slow"]
async fn no_boundary_value_ends_a_member_or_shows_a_secret() {
    let mut random = Random::new(random::seed("no_boundary_value_ends_a_member_or_shows_a_secret"));
    let backups = tempfile::Builder::new().prefix(SECRET).tempdir().unwrap();
    let target = format!("--backup-to={}", backups.path().display());
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &["--bcrypt-cost=4", "--unsafe-no-fsync", &target]).await;
    plant_secrets(&cluster).await;
    let member = &mut cluster.members[0];
    let channel = member.client().channel;
    let root = log_in(&channel, "root", "root").await.unwrap();
    let refusal = told(&channel, &put("/g/k", "", 0), Some(&root)).await;
    assert!(refusal.contains(&SECRET.repeat(2)), "root sees the text of a failure: {refusal}");
    eventually!(
        told(&channel, &put("/g/k", "", 0), Some(&root)).await.contains("guard")
            && metrics(member).contains(GUARD_LINE),
        "the metrics lack the guard's line"
    );
    let pages = open_pages(member);
    assert!(!pages.contains(SECRET), "{:?}", pages.lines().find(|line| line.contains(SECRET)));

    let status_of = |user: &str| {
        let login = format!("--user={user}:{user}");
        let printed = run_with(&[], &["status", "--output=json", &login, "--endpoints", &member.endpoint()]);
        printed.out + &printed.err
    };
    assert!(status_of("root").contains(&SECRET.repeat(2)), "root's status quotes the guard's failure");
    let status = status_of("olga");
    assert!(status.contains(GUARD_LINE) && !status.contains(SECRET), "{status}");

    let own_port = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", own_port.local_addr().unwrap());
    assert_eq!(sweep(member, None, &url, &mut random).await, (Vec::new(), 0));
    let (secrets, guard_failures) = sweep(member, Some("ann"), &url, &mut random).await;
    assert!(secrets.is_empty() && guard_failures > 0, "{guard_failures} failures of the guard, and {secrets:#?}");
    let (secrets, _) = sweep(member, Some("olga"), &url, &mut random).await;
    assert!(secrets.is_empty(), "{secrets:#?}");
    let (secrets, _) = sweep(member, Some("root"), &url, &mut random).await;
    assert!(!secrets.is_empty(), "the sweep finds no secret even as root");
    tidy_up(&channel).await;
}
