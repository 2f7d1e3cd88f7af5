//! Members that are added, promoted, moved and removed while the cluster serves.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::subject::Subject;
use tonic::{Code, Status};

use crate::cluster::get;

/// The etcd message that startup scripts wait for.
const REMOVED: &str = "the member has been permanently removed from the cluster";
/// An action that takes longer counts as a hang. All of them normally take a second or two.
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Turns off the check for a healthy cluster. With it a cluster accepts changes only five seconds after its members
/// have met, as in etcd.
const STRICT_OFF: &str = "--strict-reconfig-check=false";

async fn add(cluster: &Cluster, asked: usize, joins: usize, is_learner: bool) -> Result<pb::Member, Status> {
    let peer_ur_ls = vec![cluster.members[joins].peer_url()];
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
    let response = cluster.client(asked).cluster.member_add(request).await?.into_inner();
    Ok(response.member.expect("the answer names the member"))
}

async fn remove(cluster: &Cluster, asked: usize, id: u64) -> Result<Vec<pb::Member>, Status> {
    let request = pb::MemberRemoveRequest { id };
    Ok(cluster.client(asked).cluster.member_remove(request).await?.into_inner().members)
}

/// Promotes a learner. Tries again until the learner has caught up enough.
async fn promote(cluster: &Cluster, asked: usize, id: u64) -> Result<(), Status> {
    let deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        let promoted = cluster.client(asked).cluster.member_promote(pb::MemberPromoteRequest { id }).await;
        match promoted {
            Err(status) if status.message().contains("in sync with leader") && !deadline.has_passed() => {
                tokio::time::sleep(POLL).await;
            }
            other => return other.map(|_| ()),
        }
    }
}

#[tokio::test]
async fn a_cluster_grows_from_one_member_to_three_and_all_have_the_same() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[STRICT_OFF]).await;
    cluster.client(0).put("k", "alone").await.unwrap();
    let second = cluster.joining(&Subject::kuorum(), &[STRICT_OFF]);
    let added = add(&cluster, 0, second, false).await.unwrap();
    assert_eq!((added.name.as_str(), added.is_learner), ("", false));
    cluster.members[second].start_ready().await;
    assert_eq!(cluster.id(second).await, added.id);
    assert_eq!(get(&mut cluster.client(second), "k", false).await.unwrap(), "alone");

    // A learner has all data and no vote. So writes need the other two members, not the learner.
    let third = cluster.joining(&Subject::kuorum(), &[STRICT_OFF]);
    let learner = add(&cluster, second, third, true).await.unwrap();
    cluster.client(0).put("k", "without the learner").await.unwrap();
    let unready = cluster.client(0).cluster.member_promote(pb::MemberPromoteRequest { id: learner.id }).await;
    assert_eq!(unready.unwrap_err().code(), Code::FailedPrecondition);
    cluster.members[third].start_ready().await;
    let mut client = cluster.client(third);
    let refused = get(&mut client, "k", false).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: rpc not supported for learner");
    assert!(client.put("k", "through a learner").await.is_err());
    cluster.aligned_by_status().await;
    assert_eq!(get(&mut client, "k", true).await.unwrap(), "without the learner");

    let follower = 1 - cluster.leader().await;
    promote(&cluster, follower, learner.id).await.unwrap();
    // The client knows of the promotion, whether or not the member does.
    assert_eq!(get(&mut client, "k", false).await.unwrap(), "without the learner");
    let again = promote(&cluster, follower, learner.id).await.unwrap_err();
    assert_eq!(again.message(), "etcdserver: can only promote a learner member");
    client.put("k", "three votes").await.unwrap();
    cluster.aligned().await;
    cluster.members[0].kill();
    client.put("k", "two of three").await.unwrap();
    cluster.members[0].start_ready().await;
    cluster.aligned().await;
}

#[tokio::test]
async fn a_removed_leader_hands_over_ends_and_stays_out() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF]).await;
    let leader = cluster.leader().await;
    let id = cluster.id(leader).await;
    let other = (leader + 1) % 3;
    cluster.client(leader).put("k", "before").await.unwrap();
    let left = remove(&cluster, leader, id).await.unwrap();
    assert_eq!(left.len(), 2);
    let status = cluster.members[leader].exited_within(DONE_WITHIN).expect("a removed member ends");
    assert!(status.success(), "{status}");
    cluster.client(other).put("k", "after").await.unwrap();
    let missing = remove(&cluster, other, id).await.unwrap_err();
    assert_eq!((missing.code(), missing.message()), (Code::NotFound, "etcdserver: member not found"));

    cluster.members[leader].start();
    let status = cluster.members[leader].exited_within(DONE_WITHIN).expect("a removed member ends again");
    assert!(status.success(), "a supervisor would restart it");
    let log = cluster.members[leader].log();
    assert!(log.lines().last().unwrap().contains(REMOVED), "{log}");
    cluster.client(other).put("k", "still").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_was_removed_while_it_was_down_says_so() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let id = cluster.id(follower).await;
    cluster.members[follower].kill();
    remove(&cluster, leader, id).await.unwrap();
    cluster.members[follower].start();
    assert!(cluster.members[follower].exited_within(DONE_WITHIN).expect("a removed member ends").success());
    assert!(cluster.members[follower].log().contains(REMOVED));
}

#[tokio::test]
#[ignore = "slow"]
async fn with_auto_join_a_member_that_was_removed_while_it_was_paused_returns_only_once_it_is_added() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF, "--auto-join"]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let (id, mut client) = (cluster.id(follower).await, cluster.client(leader));
    client.put("k", "v").await.unwrap();
    cluster.members[follower].signal("STOP");
    remove(&cluster, leader, id).await.unwrap();
    let removed = &mut cluster.members[follower];
    removed.signal("CONT");
    assert!(removed.exited_within(DONE_WITHIN).expect("a removed member ends").success());
    removed.start();
    assert!(removed.exited_within(DONE_WITHIN).expect("it ends again").success());
    let listed = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await.unwrap();
    assert_eq!(listed.into_inner().members.len(), 2);

    let request = pb::MemberAddRequest { peer_ur_ls: vec![removed.peer_url()], is_learner: true };
    client.cluster.member_add(request).await.unwrap();
    removed.start();
    crate::cluster::auto_join::settles(&cluster, 3).await;
}

/// A member that was away while others came and went must find its way back.
#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_was_away_meets_those_who_came_meanwhile() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF]).await;
    cluster.client(0).put("k", "three").await.unwrap();
    cluster.aligned().await;
    cluster.members[2].kill();
    let fourth = cluster.joining(&Subject::kuorum(), &[STRICT_OFF]);
    add(&cluster, 0, fourth, false).await.unwrap();
    cluster.members[fourth].start_ready().await;
    cluster.client(fourth).put("k", "four").await.unwrap();
    // The newcomer must lead when the other member returns.
    cluster.make_leader(fourth).await;
    cluster.members[2].start_ready().await;
    cluster.client(2).put("k", "together").await.unwrap();
    cluster.aligned().await;
}

/// With dynamic addresses, each member may get another member's address when all start at once.
#[tokio::test]
#[ignore = "slow"]
async fn members_whose_addresses_have_changed_hands_go_on() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put("k", "before").await.unwrap();
    cluster.members.iter().for_each(|member| member.signal("TERM"));
    for member in &mut cluster.members {
        member.exited_within(DONE_WITHIN).expect("it stops");
    }
    let mut ports: Vec<u16> = cluster.members.iter().map(|member| member.peer_port).collect();
    ports.rotate_left(1);
    for (member, port) in cluster.members.iter_mut().zip(ports) {
        member.peer_port = port;
    }
    cluster.start().await;
    cluster.client(1).put("k", "after").await.unwrap();
    cluster.aligned().await;
}

#[tokio::test]
async fn a_member_that_lost_its_data_is_refused_until_it_is_added_anew() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    cluster.aligned().await;
    let id = cluster.id(2).await;
    cluster.members[2].kill();
    std::fs::remove_dir_all(cluster.members[2].data_dir()).unwrap();
    cluster.members[2].start();
    let status = cluster.members[2].exited_within(DONE_WITHIN).expect("it is refused");
    assert!(!status.success());
    let log = cluster.members[2].log();
    assert!(log.contains("has already been bootstrapped"), "{log}");
    assert!(!cluster.members[2].data_dir().join("member/wal").read_dir().is_ok_and(|mut dir| dir.next().is_some()));
    // Bitnami's start script replaces a member only if its directory has an entry.
    assert!(cluster.members[2].data_dir().join("member").exists());

    remove(&cluster, 0, id).await.unwrap();
    add(&cluster, 0, 2, false).await.unwrap();
    cluster.members[2].flags.push("--initial-cluster-state=existing".to_owned());
    cluster.members[2].start_ready().await;
    cluster.client(2).put("k", "back").await.unwrap();
    cluster.aligned().await;
}

#[tokio::test]
async fn a_member_that_was_not_added_can_not_join() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let unlisted = cluster.joining(&Subject::kuorum(), &[]);
    cluster.members[unlisted].start();
    let status = cluster.members[unlisted].exited_within(DONE_WITHIN).expect("it is refused");
    assert!(!status.success());
    let log = cluster.members[unlisted].log();
    assert!(log.contains("member count is unequal") && log.contains("member add"), "{log}");
    // Now there is nobody to ask.
    cluster.members[0].kill();
    cluster.members[unlisted].start();
    cluster.members[unlisted].exited_within(DONE_WITHIN).expect("it is refused");
    let log = cluster.members[unlisted].log();
    assert!(log.contains("no member of --initial-cluster returned the member list"), "{log}");
}

#[tokio::test]
async fn what_would_cost_the_quorum_is_refused() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let own = cluster.id(0).await;
    let last = remove(&cluster, 0, own).await.unwrap_err();
    let words = "etcdserver: re-configuration failed due to not enough started members";
    assert_eq!(last.message(), words);
    let second = cluster.joining(&Subject::kuorum(), &[]);
    let third = cluster.joining(&Subject::kuorum(), &[]);
    add(&cluster, 0, second, false).await.unwrap();
    // One of two members has not started. A third would make it even harder for the started ones to form a
    // quorum.
    let refused = add(&cluster, 0, third, false).await.unwrap_err();
    assert_eq!(refused.message(), words);
    let unhealthy = add(&cluster, 0, third, true).await.unwrap_err();
    assert_eq!(unhealthy.message(), "etcdserver: unhealthy cluster");
}

#[tokio::test]
#[ignore = "slow"]
async fn one_member_goes_on_alone_when_it_is_told_to_and_can_grow_again() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[STRICT_OFF]).await;
    cluster.client(0).put("k", "three").await.unwrap();
    cluster.aligned().await;
    cluster.kill();
    cluster.members.truncate(1);
    cluster.members[0].flags.push("--force-new-cluster".to_owned());
    for _ in 0..2 {
        cluster.members[0].start_ready().await;
        assert_eq!(get(&mut cluster.client(0), "k", false).await.unwrap(), "three");
        cluster.client(0).put("alone", "one").await.unwrap();
        cluster.members[0].kill();
        cluster.members[0].flags.retain(|flag| flag != "--force-new-cluster");
    }
    cluster.members[0].start_ready().await;
    let second = cluster.joining(&Subject::kuorum(), &[STRICT_OFF]);
    add(&cluster, 0, second, false).await.unwrap();
    cluster.members[second].start_ready().await;
    cluster.client(second).put("k", "two").await.unwrap();
    cluster.aligned().await;
    let listed = cluster.client(second).cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
    assert_eq!(listed.unwrap().into_inner().members.len(), 2, "the log of the old cluster names two more");
    // Its store may not know the second member yet, and must not learn of it from the WAL.
    cluster.kill();
    cluster.members.truncate(1);
    cluster.members[0].flags.push("--force-new-cluster".to_owned());
    cluster.members[0].start_ready().await;
    assert_eq!(get(&mut cluster.client(0), "k", false).await.unwrap(), "two");
    let members = cluster.client(0).cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
    assert_eq!(members.unwrap().into_inner().members.len(), 1);
}

/// etcd's robustness suite repeats an addition after a timeout of a second, and never gets past "Peer URLs already exists".
#[tokio::test]
async fn an_addition_whose_client_gave_up_while_there_was_no_leader_is_not_made_later() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[STRICT_OFF]).await;
    let leader = cluster.leader().await;
    let new = cluster.joining(&Subject::kuorum(), &[]);
    let asked = 1 - leader;
    cluster.members[leader].kill();
    kuorum_tests::eventually!(!cluster.client(asked).has_leader().await, "the leader is never missed");
    let given_up = tokio::time::timeout(Duration::from_millis(300), add(&cluster, asked, new, true)).await;
    assert!(!matches!(given_up, Ok(Ok(_))));
    cluster.members[leader].start_ready().await;
    cluster.client(asked).put_for_sure(kuorum_tests::kv::put("key", "value")).await;
    add(&cluster, asked, new, true).await.unwrap();
}
