//! Every member has the same users and authorizes alike: right after a change, after a pause, and after a snapshot transfer.

use std::time::Duration;

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::login::{
    Call, add_role, add_user, enable, grant_permission, grant_role, log_in, log_in_when_ready, told,
};
use kuorum_tests::subject::Subject;
use tonic::transport::Channel;

use crate::block_on;

/// The Raft log is compacted every hundred entries and keeps ten.
const FLAGS: [&str; 3] = ["--bcrypt-cost=4", "--snapshot-count=100", "--snapshot-catchup-entries=10"];
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(60);

async fn done(channel: &Channel, call: Call, token: Option<&str>) {
    let answer = told(channel, &call, token).await;
    assert!(answer.starts_with("ok"), "{call:?}: {answer}");
}

fn put(key: &str) -> Call {
    Call::new("/etcdserverpb.KV/Put", &pb::PutRequest { key: key.to_owned().into(), ..pb::PutRequest::default() })
}

fn get(key: &str) -> Call {
    Call::new("/etcdserverpb.KV/Range", &pb::RangeRequest { key: key.to_owned().into(), ..pb::RangeRequest::default() })
}

/// Root, and Ann who may do what she likes with `a`.
async fn fill(channel: &Channel) {
    let setup = [
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("ann", "hers"),
        add_role("a"),
        grant_permission("a", Type::Readwrite, ("a", "")),
        grant_role("ann", "a"),
        put("a"),
        put("b"),
        enable(),
    ];
    for call in setup {
        done(channel, call, None).await;
    }
}

#[test]
fn a_token_is_known_to_every_member_at_once() {
    block_on(async {
        let cluster = Cluster::started(&Subject::kuorum(), 3, &FLAGS).await;
        let channels = [0, 1, 2].map(|number| cluster.client(number).channel);
        fill(&channels[0]).await;
        for round in 0..30 {
            let token = log_in(&channels[round % 3], "ann", "hers").await.unwrap();
            for channel in &channels {
                done(channel, put("a"), Some(&token)).await;
                done(channel, get("a"), Some(&token)).await;
                let answer = told(channel, &get("b"), Some(&token)).await;
                assert_eq!(answer, "PermissionDenied: etcdserver: permission denied");
            }
        }
        // What is permitted now is permitted everywhere.
        let root = log_in(&channels[0], "root", "secret").await.unwrap();
        let ann = log_in(&channels[0], "ann", "hers").await.unwrap();
        for round in 0..10 {
            let key = format!("k{round}");
            done(&channels[round % 3], grant_permission("a", Type::Readwrite, (&key, "")), Some(&root)).await;
            for channel in &channels {
                done(channel, get(&key), Some(&ann)).await;
            }
        }
    });
}

#[test]
fn a_member_that_slept_past_the_log_knows_the_users() {
    block_on(async {
        let mut cluster = Cluster::started(&Subject::kuorum(), 3, &FLAGS).await;
        let (leader, sleeper) = (cluster.leader().await, cluster.follower().await);
        let channel = cluster.client(leader).channel;
        done(&channel, put("early"), None).await;
        cluster.members[sleeper].kill();
        let channel = cluster.client(cluster.forget(sleeper).await).channel;
        fill(&channel).await;
        let root = log_in(&channel, "root", "secret").await.unwrap();
        for _ in 0..400 {
            done(&channel, put("b"), Some(&root)).await;
        }
        for _ in 0..2 {
            cluster.members[sleeper].start();
            let channel = cluster.client(sleeper).channel;
            let deadline = Deadline::after(CATCHES_UP_WITHIN);
            while told(&channel, &get("a"), None).await != "InvalidArgument: etcdserver: user name is empty" {
                assert!(!deadline.has_passed(), "the member never asks for a name");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let ann = log_in_when_ready(&channel, "ann", "hers").await;
            done(&channel, put("a"), Some(&ann)).await;
            let answer = told(&channel, &put("b"), Some(&ann)).await;
            assert_eq!(answer, "PermissionDenied: etcdserver: permission denied");
            // Again, with what it has on its disk.
            cluster.members[sleeper].kill();
        }
    });
}
