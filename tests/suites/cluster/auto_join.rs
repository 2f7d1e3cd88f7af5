//! Members that find their place by themselves, and that put off a stop which would cost the quorum.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::cluster::get;
use crate::cluster::second_cluster::wipe;

const DONE_WITHIN: Duration = Duration::from_secs(120);

async fn write(cluster: &Cluster) {
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
}

/// Waits until the first `count` members are the voters, and serve the key.
pub(crate) async fn settles(cluster: &Cluster, count: usize) {
    let deadline = HangDeadline::after(DONE_WITHIN);
    for member in &cluster.members[..count] {
        let serves = async || {
            let listed =
                member.client().cluster.member_list(pb::MemberListRequest { linearizable: true }).await.ok()?;
            assert_eq!(get(&mut member.client(), "k", false).await.ok()?, "v");
            (listed.into_inner().members.iter().filter(|member| !member.is_learner).count() == count).then_some(())
        };
        while tokio::time::timeout(Duration::from_secs(10), serves()).await != Ok(Some(())) {
            assert!(!deadline.has_passed(), "{}", member.log_tail());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_and_corrupt_members_join_again_and_a_lost_majority_founds_nothing() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    write(&cluster).await;
    let founders = cluster.ids().await;
    wipe(&mut cluster.members[0]);
    cluster.members[0].start();
    settles(&cluster, 3).await;
    cluster.members[1].kill();
    fs::remove_dir_all(cluster.members[1].data_dir().join("member/wal")).unwrap();
    cluster.members[1].start();
    settles(&cluster, 3).await;
    assert_eq!(Vec::from_iter(cluster.ids().await.iter().map(|id| founders.contains(id))), [false, false, true]);
    assert!(!cluster.members[1].log().contains("not part of the data directory"));

    let [empty @ .., last] = &mut cluster.members[..] else { unreachable!() };
    last.kill();
    empty.iter_mut().for_each(wipe);
    empty.iter_mut().for_each(Member::start);
    empty.iter().for_each(|member| member.wait_for_log("waiting for a running member"));
    last.start();
    empty.iter().for_each(|member| member.wait_for_log("waiting for a leader with a quorum"));
    assert!(empty.iter().all(|member| !member.data_dir().join("member/wal").exists()));
    last.kill();
    last.flags.push("--force-new-cluster".to_owned());
    last.start();
    settles(&cluster, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn no_slip_makes_members_give_up_good_data_or_found_a_second_cluster() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    write(&cluster).await;
    let alarm = pb::AlarmRequest { action: 1, member_id: cluster.ids().await[2], alarm: pb::AlarmType::Corrupt.into() };
    cluster.client(0).maintenance.alarm(alarm).await.unwrap();
    cluster.members[2].exited_within(DONE_WITHIN).expect("it exits for a rebuild");
    cluster.members[2].start();
    settles(&cluster, 3).await;

    cluster.kill();
    let [first, second, _] = &mut cluster.members[..] else { unreachable!() };
    first.flags.push("--force-new-cluster".to_owned());
    first.start_ready().await;
    second.start();
    second.wait_for_log("has been permanently removed");
    second.wait_for_log("by --force-new-cluster");
    assert!(!second.log().contains("set the former data aside"));

    second.kill();
    wipe(first);
    first.start();
    first.wait_for_log("has no data to go on with");

    // Its list names only itself, and it founds another cluster while the others are down.
    first.kill();
    first.flags = vec!["--auto-join".to_owned()];
    first.start_ready().await;
    fs::write(second.data_dir().join("member/damaged"), "rot").unwrap();
    second.start();
    second.wait_for_log("is of another history");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lost_voter_returns_beside_a_standby_also_if_it_was_removed_already() {
    let mut cluster = Cluster::with_only(&Subject::kuorum(), 3, &["--auto-join"], None);
    cluster.start().await;
    write(&cluster).await;
    let add =
        pb::MemberAddRequest { peer_ur_ls: vec![Member::new(&Subject::kuorum(), &[]).peer_url()], is_learner: true };
    eventually!(cluster.client(0).cluster.member_add(add.clone()).await.is_ok(), "the standby is not added");
    wipe(&mut cluster.members[2]);
    cluster.members[2].start();
    settles(&cluster, 3).await;

    // A leader may fail between the two changes.
    let remove = pb::MemberRemoveRequest { id: cluster.id(2).await };
    wipe(&mut cluster.members[2]);
    eventually!(cluster.client(0).cluster.member_remove(remove).await.is_ok(), "it is not removed");
    cluster.members[2].start();
    settles(&cluster, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_shrinks_and_grows_and_no_stop_costs_its_quorum() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("members");
    let mut cluster =
        Cluster::new(&Subject::kuorum(), 3, &["--auto-join", &format!("--desired-members={}", file.display())]);
    let lines =
        Vec::from_iter(cluster.members.iter().map(|member| format!("{}={}\r\n", member.name, member.peer_url())));
    let desire =
        |count: usize| fs::write(&file, format!("\u{feff}# the members\r\n{}", lines[..count].concat())).unwrap();
    desire(3);
    cluster.start().await;
    cluster.members[2].kill();
    cluster.members[1].signal("TERM");
    cluster.members[1].wait_for_log("the stop waits");
    write(&cluster).await;
    assert!(cluster.members[1].is_running());

    desire(1);
    assert!(cluster.members[1].exited_within(DONE_WITHIN).unwrap().success());
    settles(&cluster, 1).await;
    // Both still have their data, and one does not know that it was removed.
    desire(3);
    cluster.members[1..].iter_mut().for_each(Member::start);
    settles(&cluster, 3).await;

    cluster.members.iter().for_each(|member| member.signal("TERM"));
    assert!(cluster.members.iter_mut().all(|member| member.exited_within(DONE_WITHIN).unwrap().success()));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_learner_that_is_newer_than_the_list_is_spared_also_by_the_next_leader() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("members");
    let mut cluster =
        Cluster::new(&Subject::kuorum(), 3, &["--auto-join", &format!("--desired-members={}", file.display())]);
    fs::write(
        &file,
        String::from_iter(cluster.members.iter().map(|member| format!("{}={}\n", member.name, member.peer_url()))),
    )
    .unwrap();
    cluster.start().await;
    let add =
        pb::MemberAddRequest { peer_ur_ls: vec![Member::new(&Subject::kuorum(), &[]).peer_url()], is_learner: true };
    eventually!(cluster.client(0).cluster.member_add(add.clone()).await.is_ok(), "the learner is not added");
    let spares = |member: &&mut Member| member.log().contains("a learner is removed only after 5 minutes");
    eventually!(cluster.members.iter_mut().any(|member| spares(&member)), "the leader does not say why it waits");
    cluster.members.iter_mut().find(spares).unwrap().kill();
    eventually!(cluster.members.iter_mut().filter(spares).count() > 1, "the next leader does not wait");
    assert!(cluster.members.iter().all(|member| !member.log().contains("no longer desired")));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_late_member_joins_a_restored_cluster_that_has_taken_backups() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().display();
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&format!("--backup-dir={dir}")]).await;
    let back_up = async |cluster: &Cluster| {
        write(cluster).await;
        let mut command = Command::new(Subject::kuorum().binary);
        let output = command.args(["backup", "now", "--endpoints", &cluster.members[0].endpoint()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    back_up(&cluster).await;
    for member in &mut cluster.members {
        wipe(member);
        member.flags.push(format!("--restore-from={dir}"));
    }
    cluster.members[..2].iter_mut().for_each(Member::start);
    cluster.members[0].ready().await;
    back_up(&cluster).await;
    cluster.members[2].start();
    settles(&cluster, 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_removed_before_its_first_entry_joins_again_if_it_is_desired() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    write(&cluster).await;
    wipe(&mut cluster.members[0]);
    crate::storage::corrupt_members::rebuild(&cluster.members[0]);
    let mut client = cluster.client(1);
    let listed = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await.unwrap().into_inner();
    let id = listed.members.iter().find(|member| member.name.is_empty()).unwrap().id;
    // Nobody tells it at its start.
    cluster.kill();
    cluster.members[0].start();
    cluster.members[0].wait_for_log("recovered the WAL");
    cluster.members[0].signal("STOP");
    cluster.members[1..].iter_mut().for_each(Member::start);
    let mut client = cluster.members[1].ready().await;
    kuorum_tests::eventually!(client.cluster.member_remove(pb::MemberRemoveRequest { id }).await.is_ok(), "it stays");
    cluster.members[0].signal("CONT");
    cluster.members[0].exited_within(DONE_WITHIN).expect("it learns of its removal");
    let list = cluster.members[0].flags.iter().find_map(|flag| flag.strip_prefix("--initial-cluster=")).unwrap();
    let desired = cluster.members[0].home().join("desired");
    fs::write(&desired, list).unwrap();
    cluster.members[0].flags.push(format!("--desired-members={}", desired.display()));
    cluster.members[0].restart().await;
    settles(&cluster, 3).await;
}

#[test]
#[ignore = "slow"]
fn systemd_is_told_to_wait_while_there_is_no_quorum() {
    let member = &mut Cluster::new(&Subject::kuorum(), 3, &[]).members[0];
    let path = member.home().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    member.wrapper = vec!["env".into(), format!("NOTIFY_SOCKET={}", path.display()).into()];
    member.start();
    member.wait_for_log("recovered the WAL");
    let mut message = [0; 64];
    let deadline = HangDeadline::after(DONE_WITHIN);
    while systemd.recv(&mut message).is_ok() {}
    while systemd.recv(&mut message).is_err() {
        assert!(!deadline.has_passed(), "systemd would end the start");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(message.starts_with(b"EXTEND_TIMEOUT_USEC="));
}
