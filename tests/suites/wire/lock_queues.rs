//! Callers that wait for a lock or in an election, and go away without their turn, leave no key in the queue.

use std::time::Duration;

use kuorum_proto::authpb::permission::Type::Readwrite;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::v3electionpb::CampaignRequest;
use kuorum_proto::v3lockpb::LockRequest;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::login::{
    Call, add_role, add_user, as_root, delete_user, enable, grant_permission, grant_role, log_in, make_all,
    revoke_role, told,
};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metrics;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use prost::Message as _;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::transport::Channel;

const WITHIN: Duration = Duration::from_secs(60);
const HOLDER: i64 = 1;

fn grant(id: i64) -> Call {
    Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 600, id })
}

/// A call for the lock `q/lock`, and one for the election `q/election`.
fn calls(lease: i64) -> [Call; 2] {
    let campaign = CampaignRequest { name: "q/election".into(), lease, value: "v".into() };
    [
        Call::new("/v3lockpb.Lock/Lock", &LockRequest { name: "q/lock".into(), lease }),
        Call::new("/v3electionpb.Election/Campaign", &campaign),
    ]
}

fn wait(channel: &Channel, lease: i64, token: Option<&str>) -> [JoinHandle<String>; 2] {
    calls(lease).map(|call| {
        let channel = channel.clone();
        let token = token.map(str::to_owned);
        tokio::spawn(async move { told(&channel, &call, token.as_deref()).await })
    })
}

/// Adds root and the holder of both turns, with leases up to `leases`.
async fn prepare(channel: &Channel, leases: i64) {
    make_all(channel, &[add_user("root", "root"), grant_role("root", "root")], None).await;
    make_all(channel, &(HOLDER..=leases).map(grant).chain(calls(HOLDER)).collect::<Vec<_>>(), None).await;
}

fn queues() -> pb::RangeRequest {
    kv::range("q/", "q0")
}

/// Waits until both queues together have so many keys, at this revision or a later one.
async fn until_queued(channel: &Channel, keys: i64, revision: i64) {
    let deadline = HangDeadline::after(WITHIN);
    loop {
        let found = as_root(channel, &Call::new("/etcdserverpb.KV/Range", &queues())).await;
        let found = pb::RangeResponse::decode(found).unwrap();
        if found.count == keys && found.header.unwrap().revision >= revision {
            return;
        }
        assert!(!deadline.has_passed(), "the queues never have {keys} keys: {found:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiter_that_has_lost_its_rights_leaves_no_key() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let channel = member.client().channel;
    prepare(&channel, 6).await;
    make_all(&channel, &[add_role("queue"), grant_permission("queue", Readwrite, "q/", "q0")], None).await;
    let names = ["deleted", "revoked", "impatient", "patient"];
    for name in names {
        make_all(&channel, &[add_user(name, name), grant_role(name, "queue")], None).await;
    }
    let mut waiters = vec![wait(&channel, 2, None)];
    // A caller reads the queue after it has written its key. Once it watches, authentication no longer ends its wait.
    eventually!(
        metrics(&member).contains("\netcd_debugging_mvcc_watcher_total 2\n"),
        "the caller without a user never waits"
    );
    make_all(&channel, &[enable()], None).await;
    for (lease, name) in (3..).zip(names) {
        waiters.push(wait(&channel, lease, Some(&log_in(&channel, name, name).await.unwrap())));
        until_queued(&channel, 2 * lease, 0).await;
    }
    as_root(&channel, &delete_user("deleted")).await;
    as_root(&channel, &revoke_role("revoked", "queue")).await;
    // That ends their tokens.
    for name in ["impatient", "patient"] {
        let change =
            pb::AuthUserChangePasswordRequest { name: name.into(), password: "new".into(), ..Default::default() };
        as_root(&channel, &Call::new("/etcdserverpb.Auth/UserChangePassword", &change)).await;
    }
    waiters.remove(3).iter().for_each(JoinHandle::abort);
    // That wakes the one behind it, which fails and goes as well.
    until_queued(&channel, 8, 0).await;
    as_root(&channel, &Call::new("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: HOLDER })).await;
    until_queued(&channel, 0, 0).await;
    for waiter in waiters.into_iter().flatten() {
        let answer = waiter.await.unwrap();
        assert!(!answer.starts_with("ok"), "{answer}");
    }
}

#[tokio::test]
async fn a_waiter_that_goes_while_its_key_is_written_leaves_none() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &["--bcrypt-cost=4", "--election-timeout=3000"]).await;
    let leader = cluster.leader().await;
    let channel = cluster.client(leader).channel;
    prepare(&channel, 2).await;
    make_all(&channel, &[enable()], None).await;
    let root = log_in(&channel, "root", "root").await.unwrap();
    // Nothing is committed while the follower stands still.
    cluster.members[1 - leader].signal("STOP");
    let waiters = wait(&channel, 2, Some(&root));
    eventually!(
        metrics(&cluster.members[leader]).contains("\netcd_server_proposals_pending 2\n"),
        "the keys are never proposed"
    );
    waiters.iter().for_each(JoinHandle::abort);
    sleep(Duration::from_millis(200)).await;
    cluster.members[1 - leader].signal("CONT");
    // Two keys of the holder, two of the waiter, and two deletions.
    until_queued(&channel, 2, 7).await;
}
