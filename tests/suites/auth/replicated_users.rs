//! Every member has the same users and authorizes alike: right after a change, after a pause, and after a snapshot transfer.

use std::time::Duration;

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use kuorum_proto::kuorum::v1;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{
    Call, add_role, add_user, as_root, delete_user, enable, grant_permission, grant_role, log_in, log_in_when_ready,
    make_all, revoke_role, told,
};
use kuorum_tests::network::Condition;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use tonic::transport::Channel;

/// The Raft log is compacted every hundred entries and keeps ten.
const FLAGS: [&str; 3] = ["--bcrypt-cost=4", "--snapshot-count=100", "--snapshot-catchup-entries=10"];

fn put(key: &str) -> Call {
    Call::new("/etcdserverpb.KV/Put", &kv::put(key.to_owned(), ""))
}

fn get(key: &str) -> Call {
    Call::new("/etcdserverpb.KV/Range", &kv::get(key.to_owned()))
}

/// Root, and Ann who may do what she likes with `a`.
async fn fill(channel: &Channel) {
    let setup = [
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("ann", "hers"),
        add_role("a"),
        grant_permission("a", Type::Readwrite, "a", ""),
        grant_role("ann", "a"),
        put("a"),
        put("b"),
        enable(),
    ];
    make_all(channel, &setup, None).await;
}

#[tokio::test]
async fn a_token_is_known_to_every_member_at_once() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &FLAGS).await;
    let channels = [0, 1, 2].map(|number| cluster.client(number).channel);
    fill(&channels[0]).await;
    for round in 0..30 {
        let token = log_in(&channels[round % 3], "ann", "hers").await.unwrap();
        for channel in &channels {
            make_all(channel, &[put("a")], Some(&token)).await;
            make_all(channel, &[get("a")], Some(&token)).await;
            let answer = told(channel, &get("b"), Some(&token)).await;
            assert_eq!(answer, "PermissionDenied: etcdserver: permission denied");
        }
    }
    // What is permitted now is permitted everywhere.
    let root = log_in(&channels[0], "root", "secret").await.unwrap();
    let ann = log_in(&channels[0], "ann", "hers").await.unwrap();
    for round in 0..10 {
        let key = format!("k{round}");
        make_all(&channels[round % 3], &[grant_permission("a", Type::Readwrite, &key, "")], Some(&root)).await;
        for channel in &channels {
            make_all(channel, &[get(&key)], Some(&ann)).await;
        }
    }
}

#[tokio::test]
async fn a_write_keeps_its_user_on_a_member_that_has_not_applied_auth_enable() {
    call_before_auth_enable_is_applied(put("a"), "ann", "hers").await;
}

#[tokio::test]
async fn root_adds_a_role_on_a_member_that_has_not_applied_auth_enable() {
    call_before_auth_enable_is_applied(add_role("b"), "root", "secret").await;
}

/// Asserts that the call succeeds for the user, and fails without a login.
async fn call_before_auth_enable_is_applied(call: Call, user: &str, password: &str) {
    let flags = ["--bcrypt-cost=4", "--election-timeout=10000"];
    let (mut cluster, mut network) = Cluster::in_network(&Subject::kuorum(), 3, &flags);
    cluster.start().await;
    network.introduce(cluster.ids().await);
    let leader = cluster.leader().await;
    let behind = cluster.follower().await;
    let [at_leader, at_behind] = [leader, behind].map(|number| cluster.client(number).channel);
    make_all(&at_behind, &[put("early")], None).await;
    network.set(leader, behind, Condition::Held);
    fill(&at_leader).await;
    let token = log_in(&at_leader, user, password).await.unwrap();
    let index = || metric_sum(&cluster.members[leader], "etcd_server_proposals_committed_total");
    let before = index();
    let write = [call];
    let heal = async {
        eventually!(index() > before, "the member does not propose the write");
        network.heal();
    };
    tokio::join!(make_all(&at_behind, &write, Some(&token)), heal);
    assert_eq!(told(&at_behind, &write[0], None).await, "InvalidArgument: etcdserver: user name is empty");
}

/// A call that arrives while its member commits `AuthEnable` still finds the users of before. The calls do not wait for
/// each other, so that some arrive at that moment.
#[tokio::test]
#[ignore = "slow"]
async fn a_call_with_a_token_is_not_taken_for_anonymous_while_auth_enable_commits() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &["--bcrypt-cost=4"]).await;
    let channel = cluster.client(0).channel;
    make_all(&channel, &[add_user("root", "root"), grant_role("root", "root")], None).await;
    let disable = Call::new("/etcdserverpb.Auth/AuthDisable", &pb::AuthDisableRequest {});
    let spawn = |call: Call, token: Option<&'static str>| {
        let channel = channel.clone();
        tokio::spawn(async move { told(&channel, &call, token).await })
    };
    for _ in 0..600 {
        let enabling = spawn(enable(), None);
        let mut answers = Vec::new();
        while !enabling.is_finished() && answers.len() < 200 {
            answers.push(spawn(put("a"), Some("unknown.1")));
            answers.push(spawn(grant_role("root", "root"), Some("unknown.1")));
            tokio::task::yield_now().await;
        }
        assert!(enabling.await.unwrap().starts_with("ok"));
        for answer in answers {
            let answer = answer.await.unwrap();
            assert!(answer.starts_with("ok") || answer.ends_with("invalid auth token"), "{answer}");
        }
        as_root(&channel, &disable).await;
    }
}

/// One call for each kind of administrative change, and reads that only root may make.
fn administrative_calls(member_id: u64) -> Vec<Call> {
    let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
    let alarm =
        pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    let add = pb::MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: true };
    let off =
        v1::PluginSetModeRequest { name: "guard".to_owned(), mode: v1::PluginMode::Off.into(), ..Default::default() };
    vec![
        Call::new("/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision: 2, physical: false }),
        Call::new("/etcdserverpb.Maintenance/Alarm", &alarm),
        Call::new(
            "/etcdserverpb.Maintenance/Downgrade",
            &pb::DowngradeRequest { action: 1, version: "3.6".to_owned() },
        ),
        Call::new("/etcdserverpb.Cluster/MemberAdd", &add),
        Call::new("/etcdserverpb.Cluster/MemberUpdate", &pb::MemberUpdateRequest { id: member_id, peer_ur_ls }),
        Call::new("/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id: member_id }),
        Call::new("/etcdserverpb.Cluster/MemberPromote", &pb::MemberPromoteRequest { id: member_id }),
        Call::new("/kuorum.v1.Plugins/SetQuota", &v1::QuotaSetRequest { quota_bytes: Some(1 << 30) }),
        Call::new("/kuorum.v1.Plugins/SetMode", &off),
        Call::new(
            "/kuorum.v1.Plugins/Rollback",
            &v1::PluginRollbackRequest { name: "guard".to_owned(), ..Default::default() },
        ),
        Call::new("/kuorum.v1.Plugins/Remove", &v1::PluginRemoveRequest { name: "guard".to_owned(), withdraw: None }),
        Call::new("/kuorum.v1.Plugins/List", &v1::PluginListRequest::default()),
        Call::new("/kuorum.v1.Backups/Take", &v1::BackupTakeRequest::default()),
    ]
}

#[tokio::test]
async fn a_member_that_is_behind_obeys_no_former_administrator() {
    let flags = ["--bcrypt-cost=4", "--election-timeout=10000", "--strict-reconfig-check=false"];
    let (mut cluster, mut network) = Cluster::in_network(&Subject::kuorum(), 3, &flags);
    cluster.start().await;
    network.introduce(cluster.ids().await);
    let leader = cluster.leader().await;
    let behind = cluster.follower().await;
    let calls = administrative_calls(cluster.id(behind).await);
    let [at_leader, at_behind] = [leader, behind].map(|number| cluster.client(number).channel);
    let admins = ["root", "eve"].into_iter().flat_map(|name| [add_user(name, name), grant_role(name, "root")]);
    make_all(&at_behind, &Vec::from_iter(admins.chain([put("a"), put("a")])), None).await;
    // At first anybody is an administrator, and then Eve is.
    let mut token = None;
    for (change, refusal) in [
        (enable(), "InvalidArgument: etcdserver: user name is empty"),
        (revoke_role("eve", "root"), "PermissionDenied: etcdserver: permission denied"),
        (delete_user("eve"), "Unauthenticated: etcdserver: invalid auth token"),
    ] {
        network.set(leader, behind, Condition::Held);
        make_all(&at_leader, &[change], token.as_deref()).await;
        let answers = futures::future::join_all(calls.iter().map(|call| told(&at_behind, call, token.as_deref())));
        let heal = async {
            // If the calls arrive later than this, the test shows less.
            tokio::time::sleep(Duration::from_millis(500)).await;
            network.heal();
        };
        for (call, answer) in calls.iter().zip(tokio::join!(answers, heal).0) {
            assert_eq!(answer, refusal, "{}", call.method);
        }
        if !refusal.starts_with("Unauthenticated") {
            as_root(&at_behind, &grant_role("eve", "root")).await;
            token = Some(log_in(&at_behind, "eve", "eve").await.unwrap());
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_slept_past_the_log_knows_the_users() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &FLAGS).await;
    let leader = cluster.leader().await;
    let sleeper = cluster.follower().await;
    let channel = cluster.client(leader).channel;
    make_all(&channel, &[put("early")], None).await;
    cluster.members[sleeper].kill();
    let channel = cluster.client(cluster.forget(sleeper).await).channel;
    fill(&channel).await;
    let root = log_in(&channel, "root", "secret").await.unwrap();
    for _ in 0..400 {
        make_all(&channel, &[put("b")], Some(&root)).await;
    }
    for _ in 0..2 {
        cluster.members[sleeper].start();
        let channel = cluster.client(sleeper).channel;
        eventually!(
            told(&channel, &get("a"), None).await == "InvalidArgument: etcdserver: user name is empty",
            "the member never asks for a name"
        );
        let ann = log_in_when_ready(&channel, "ann", "hers").await;
        make_all(&channel, &[put("a")], Some(&ann)).await;
        let answer = told(&channel, &put("b"), Some(&ann)).await;
        assert_eq!(answer, "PermissionDenied: etcdserver: permission denied");
        // Again, with what it has on its disk.
        cluster.members[sleeper].kill();
    }
}
