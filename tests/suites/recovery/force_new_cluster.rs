//! `--force-new-cluster` is given a second time: by the fencing agent of two nodes, or because it was left behind.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::cluster::get;
use crate::recovery::only_copy::status;
use crate::storage::corrupt_members::rebuild;

const FORCE: &str = "--force-new-cluster";

async fn member_count(member: &Member) -> usize {
    let listed = member.client().cluster.member_list(pb::MemberListRequest { linearizable: false }).await;
    listed.unwrap().into_inner().members.len()
}

/// Starts a cluster whose first member was forced, and still has the flag. The others are rebuilt.
async fn recovered(count: usize) -> Cluster {
    let mut cluster = Cluster::started(&Subject::kuorum(), count, &[]).await;
    cluster.kill();
    cluster.members[0].flags.push(FORCE.to_owned());
    cluster.members[0].start_ready().await;
    for member in &mut cluster.members[1..] {
        rebuild(member);
        member.start_ready().await;
    }
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn one_of_two_voters_is_forced_again_only_if_the_other_is_gone() {
    let mut cluster = recovered(2).await;
    let [survivor, partner] = &mut cluster.members[..] else { unreachable!() };
    survivor.restart().await;
    assert_eq!(member_count(survivor).await, 2, "a leftover flag has dropped a voter that runs");

    partner.client().put_for_sure(kv::put("k", "acknowledged")).await;
    partner.kill();
    assert_eq!(get(&mut survivor.restart().await, "k", false).await.unwrap(), "acknowledged");
    assert_eq!(member_count(survivor).await, 1);
    assert!(!status(survivor).contains("ignored --force-new-cluster"), "{}", status(survivor));

    // Both have the flag now. Only that of the survivor may apply again, or each could drop the other.
    partner.flags.push(FORCE.to_owned());
    rebuild(partner);
    partner.start_ready().await;
    survivor.kill();
    partner.kill();
    partner.start();
    partner.wait_for_log("has no quorum, and has ignored --force-new-cluster");
}

#[tokio::test]
#[ignore = "slow"]
async fn one_of_three_voters_ignores_the_flag_and_says_how_to_force_it() {
    let mut cluster = recovered(3).await;
    cluster.kill();
    let survivor = &mut cluster.members[0];
    survivor.start();

    let remove = format!("`rm -f {}`", survivor.data_dir().join("member/force-flag").display());
    survivor.wait_for_log(&format!("stop this member, run {remove}"));
    let advice = format!("is to continue alone, stop it, run {remove}");
    eventually!(status(survivor).contains(&advice), "{}", status(survivor));
}
