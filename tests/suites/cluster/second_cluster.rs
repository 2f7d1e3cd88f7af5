//! The first member of a grown cluster, whose `--initial-cluster` names only itself. Without its data it must not serve as a
//! second cluster. With data that the operator has chosen, its former peers must not stop it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::member::Member;
use kuorum_tests::subject::{Subject, oracle};

use crate::cluster::get;
use crate::storage::corrupt_members::rebuild;

const ENDED_WITHIN: Duration = Duration::from_secs(60);
const STRICT_OFF: &str = "--strict-reconfig-check=false";
const LOST: &str = "this member has lost its data";
/// A member logs this when it dials back a former peer, which knows it by another directory.
const TOLD_OFF: &str = "has another data directory";

/// Grows a cluster from one member to three. Its key `k` has the value `real`, and the first member leads.
async fn grown() -> Cluster {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[STRICT_OFF]).await;
    for _ in 0..2 {
        let joins = cluster.joining(&Subject::kuorum(), &[STRICT_OFF]);
        let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[joins].peer_url()], is_learner: false };
        cluster.client(0).cluster.member_add(add).await.unwrap();
        cluster.members[joins].start_ready().await;
    }
    cluster.client(0).put("k", "real").await.unwrap();
    cluster.aligned().await;
    cluster
}

/// Stops a member, and removes its data and its log.
pub(crate) fn wipe(member: &mut Member) {
    member.kill();
    fs::remove_dir_all(member.data_dir()).unwrap();
    fs::remove_file(member.log_path()).unwrap();
}

/// Waits for the member to fail, and returns its line about the lost data.
fn last_words(member: &mut Member) -> String {
    assert!(!member.exited_within(ENDED_WITHIN).expect("it exits").success());
    let log = member.log();
    fs::remove_file(member.log_path()).unwrap();
    log.lines().find(|line| line.contains(LOST)).unwrap_or_else(|| panic!("{log}")).to_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_member_without_its_data_exits_and_is_rebuilt_with_its_usual_flags() {
    let mut cluster = grown().await;
    // In the second round, the others know it under the id that the rebuild gave it.
    for round in ["first", "second"] {
        wipe(&mut cluster.members[0]);
        cluster.members[0].start();
        let said = last_words(&mut cluster.members[0]);
        assert!(said.contains("kuorum member rebuild") && said.contains(&cluster.members[2].peer_url()), "{said}");
        rebuild(&cluster.members[0]);
        let mut client = cluster.members[0].start_ready().await;
        assert_eq!(get(&mut client, "k", false).await.unwrap(), "real");
        client.put(round, "v").await.unwrap();
        cluster.aligned().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn members_whose_flags_name_no_peer_are_rebuilt() {
    let mut cluster = grown().await;
    let [first, joined, _] = &mut cluster.members[..] else { unreachable!() };
    first.kill();
    fs::remove_dir_all(first.data_dir().join("member/wal")).unwrap();
    // As under systemd, without the unit's variables.
    let mut elsewhere = Command::new(&first.subject.binary);
    let refused = elsewhere.args(["member", "rebuild"]).current_dir(first.home()).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("the default data directory is not here"));
    rebuild(first);
    first.start();
    assert_eq!(get(&mut first.ready().await, "k", false).await.unwrap(), "real");

    // `kubeadm upgrade` gives every node the flags of a first one.
    joined.flags.retain(|flag| !flag.starts_with("--initial-cluster"));
    wipe(joined);
    joined.start();
    assert!(last_words(joined).contains(&first.peer_url()));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_late_call_without_a_quorum_ends_a_second_cluster_for_good_and_its_writes_are_kept() {
    let mut cluster = grown().await;
    cluster.kill();
    let [first, other, _] = &mut cluster.members[..] else { unreachable!() };
    wipe(first);
    // Each start raises its term above that of the others.
    for _ in 0..3 {
        first.kill();
        first.start();
        first.ready().await.put("k", "astray").await.unwrap();
    }
    other.start();
    let said = last_words(first);
    assert!(said.contains("IT HAS SERVED CLIENTS") && said.contains("at revision 4"), "{said}");

    other.kill();
    first.flags.push("--rebuild-if-damaged".to_owned());
    first.start();
    assert!(last_words(first).contains("IT HAS SERVED CLIENTS"));

    first.flags.push("--force-new-cluster".to_owned());
    first.start_ready().await;
    first.kill();
    first.flags.pop();
    other.start();
    first.start();
    first.wait_for_log(TOLD_OFF);
    assert_eq!(get(&mut first.ready().await, "k", false).await.unwrap(), "astray");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn former_peers_do_not_stop_a_member_that_starts_anew_on_purpose() {
    let mut cluster = grown().await;
    let snapshot = cluster.members[1].home().join("saved.db");
    let first = &mut cluster.members[0];
    assert!(etcdctl(&first.endpoint(), &["snapshot", "save", snapshot.to_str().unwrap()]).success);
    let serves = async |first: &mut Member, refusal: &str, value: &str| {
        let mut client = first.start_ready().await;
        first.wait_for_log(refusal);
        assert_eq!(get(&mut client, "k", false).await.unwrap(), value);
        // Enough entries to reach the commit index that the former leader announces.
        for _ in 0..30 {
            client.put("other", "v").await.unwrap();
        }
        assert!(first.is_running() && !first.log().contains(LOST));
    };

    // etcdutl gives the restored cluster its old id.
    for (program, refusal) in [(oracle("etcdutl"), TOLD_OFF), (Subject::kuorum().binary, "cluster ID mismatch")] {
        wipe(first);
        let url = first.peer_url();
        let mut restore = Command::new(program);
        restore.args(["snapshot", "restore"]).arg(&snapshot).arg("--data-dir").arg(first.data_dir());
        restore.args(["--name=n1", &format!("--initial-cluster=n1={url}"), "--initial-advertise-peer-urls", &url]);
        assert!(restore.output().unwrap().status.success());
        serves(first, refusal, "real").await;
    }

    wipe(first);
    first.flags.push("--initial-cluster-token=another".to_owned());
    serves(first, "cluster ID mismatch", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_member_with_its_data_survives_a_crash_and_a_forced_new_cluster() {
    let mut cluster = grown().await;
    // Only its WAL has the other members yet.
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].ready().await.put("k", "later").await.unwrap();

    cluster.kill();
    let [first, others @ ..] = &mut cluster.members[..] else { unreachable!() };
    first.flags.push("--force-new-cluster".to_owned());
    first.start_ready().await;
    others.iter_mut().for_each(Member::start);
    first.wait_for_log("has been permanently removed from cluster");
    assert_eq!(get(&mut first.ready().await, "k", false).await.unwrap(), "later");
}
