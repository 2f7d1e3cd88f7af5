//! Members whose flags advertise another peer URL than the member list has. `recovery::procedures` moves a whole cluster.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::cluster::get;
use crate::recovery::only_copy::status;

/// Stops a member, and gives it another peer URL in all its flags. Returns the former URL.
pub(crate) fn move_peer_url(member: &mut Member) -> String {
    member.kill();
    let former = member.peer_url();
    member.peer_port = free_ports().0;

    let current = member.peer_url();
    for flag in &mut member.flags {
        *flag = flag.replace(&former, &current);
    }
    former
}

/// Adds the member with this number as a voter, through the first one.
async fn add(cluster: &Cluster, number: usize) -> Result<(), tonic::Status> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[number].peer_url()], is_learner: false };
    cluster.client(0).cluster.member_add(request).await.map(drop)
}

#[tokio::test]
async fn a_lone_member_that_has_moved_takes_a_second_voter_only_after_the_update() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let id = cluster.id(0).await;
    let former = move_peer_url(&mut cluster.members[0]);
    cluster.members[0].start_ready().await;
    let current = cluster.members[0].peer_url();
    let update = format!("`etcdctl member update {id:x} --peer-urls={current}");

    let second = cluster.joining(&Subject::kuorum(), &[]);
    let refusal = add(&cluster, second).await.unwrap_err();
    assert!(refusal.message().contains(&former) && refusal.message().contains(&update), "{refusal}");
    let printed = status(&cluster.members[0]);
    assert!(printed.contains(&format!("the member list has {former}")) && printed.contains(&update), "{printed}");
    cluster.members[0].wait_for_log(&update);

    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![current] };
    cluster.client(0).cluster.member_update(request).await.unwrap();
    assert!(!status(&cluster.members[0]).contains("the member list has"));
    add(&cluster, second).await.unwrap();
    cluster.members[second].start_ready().await.put_for_sure(kv::put("k", "v")).await;
}

#[tokio::test]
async fn another_spelling_of_the_same_address_is_not_reported() {
    let mut member = Member::started(&Subject::kuorum(), &[LONG_REQUEST_TIMEOUT]).await;
    // The resolver reads this host as 127.0.0.1.
    member.flags.push(format!("--initial-advertise-peer-urls=http://127.1:{}", member.peer_port));
    member.restart().await;
    eventually!(status(&member).contains("leader"), "{}", status(&member));
    assert!(!status(&member).contains("the member list has"), "{}", status(&member));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_forced_at_a_new_address_can_be_joined() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[]).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    cluster.kill();
    cluster.members.truncate(1);
    cluster.members[0].flags.extend(["--force-new-cluster", "--notify-clients"].map(str::to_owned));

    // The second time, the flags were only left behind.
    for _ in 0..2 {
        move_peer_url(&mut cluster.members[0]);
        cluster.members[0].start_ready().await;
    }
    let second = cluster.joining(&Subject::kuorum(), &[]);
    add(&cluster, second).await.unwrap();
    assert_eq!(get(&mut cluster.members[second].start_ready().await, "k", false).await.unwrap(), "v");
}
