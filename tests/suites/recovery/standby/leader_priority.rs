//! `--leader-priority` on real members. The simulation has the waits of minutes.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use super::{POLL, listed, problem, until};

/// Waits until this member leads. A busy machine may begin its probation anew several times.
async fn leads(cluster: &mut Cluster, number: usize) {
    let deadline = kuorum_tests::hang::HangDeadline::after(std::time::Duration::from_mins(10));
    while cluster.leader().await != number {
        assert!(!deadline.has_passed(), "{}", super::status(&cluster.members[number]));
        tokio::time::sleep(POLL).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_preferred_member_leads_again_but_not_against_an_operator() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--leader-priority=n3=9,n2=5"]);
    cluster.members[0].flags.push("--leader-priority=N1=1".to_owned());
    cluster.start().await;
    until(&cluster.members[0], |status| status["problems"].to_string().contains("which is not a member")).await;
    leads(&mut cluster, 2).await;

    let request = pb::MoveLeaderRequest { target_id: cluster.id(0).await };
    cluster.client(2).maintenance.move_leader(request).await.unwrap();
    let is_by_hand = |status: &serde_json::Value| problem(status, "leader-priority").to_string().contains("by hand");
    let status = until(&cluster.members[1], is_by_hand).await;
    assert_eq!(listed(&status, "n3")["leader_priority"], 9);
    assert_eq!(problem(&status, "leader-priority")["member"], "n3");

    // The maintenance for which leadership was moved.
    cluster.members[2].restart().await;
    leads(&mut cluster, 2).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    let is_logged = || cluster.members[0].log().contains("transferred leadership to a member with a higher priority");
    eventually!(is_logged(), "{}", cluster.members[0].log_tail());
}
