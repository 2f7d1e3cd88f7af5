//! Case 223: a member whose peer port nobody reaches stays a member, over the connections that it opens.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::cluster::get;
use crate::cluster::snapshot_transfer::{SHORT_LOG, fill};

/// From its next start on, the member listens at another port than the one that its peers dial.
pub(crate) fn close_port(member: &mut Member) {
    member.advertised_peer_port = Some(std::mem::replace(&mut member.peer_port, free_ports().0));
}

pub(crate) fn open_port(member: &mut Member) {
    member.peer_port = member.advertised_peer_port.take().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_nobody_can_dial_gets_a_snapshot_counts_for_the_quorum_and_can_lead() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &Secured::by(&Authority::new(home.path(), "ca")));
    cluster.members.iter_mut().for_each(|member| member.flags.extend(SHORT_LOG.map(str::to_owned)));
    cluster.start().await;
    let closed = cluster.follower().await;
    cluster.members[closed].kill();
    let leader = cluster.forget(closed).await;
    fill(&cluster.client(leader), "key", 500, 100).await;

    close_port(&mut cluster.members[closed]);
    let mut client = cluster.members[closed].start_ready().await;
    cluster.members[closed].wait_for_log("applied snapshot");
    cluster.members[closed].wait_for_log("this member reaches a peer that does not reach it");
    cluster.members[3 - leader - closed].kill();
    client.put_for_sure(kv::put("through", "a follower")).await;
    assert_eq!(get(&mut client, "through", false).await.unwrap(), "a follower");

    cluster.make_leader(closed).await;
    cluster.members[3 - leader - closed].start_ready().await.put_for_sure(kv::put("through", "another")).await;
    cluster.aligned().await;
}

#[tokio::test]
async fn a_cluster_is_founded_with_a_member_that_nobody_can_dial() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 2, &[]);
    close_port(&mut cluster.members[1]);
    cluster.start().await;
    for number in 0..2 {
        cluster.client(number).put_for_sure(kv::put("key", "value")).await;
    }
    cluster.aligned().await;
}

#[tokio::test]
async fn a_cluster_of_one_keeps_its_quorum_when_a_member_that_nobody_can_dial_joins() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let new = cluster.joining(&Subject::kuorum(), &[]);
    close_port(&mut cluster.members[new]);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[new].advertised_peer_url()], is_learner: false };
    cluster.client(0).cluster.member_add(add).await.unwrap();
    cluster.members[new].start_ready().await.put_for_sure(kv::put("key", "value")).await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_only_member_that_can_be_dialled_is_not_removed() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    cluster.members[1..].iter_mut().for_each(close_port);
    cluster.members[..2].iter_mut().for_each(Member::start);
    let mut client = cluster.members[0].ready().await;
    // The third can't follow the second.
    cluster.make_leader(0).await;
    cluster.members[2].start_ready().await;
    // A learner is added only once all voters have been connected for a while, which a removal needs too.
    let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true };
    eventually!(client.cluster.member_add(add.clone()).await.is_ok(), "the members never connect");
    let refused = client.cluster.member_remove(pb::MemberRemoveRequest { id: cluster.id(0).await }).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: unhealthy cluster");
    client.put_for_sure(kv::put("key", "value")).await;
}
