//! Under random faults, `status` is never healthy while writes fail, and never reports a lost quorum while they commit.

use std::time::Duration;

use futures::future::join_all;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::network::{Condition, Network};
use kuorum_tests::random::{self, Random};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;

use super::site::Site;
use super::{commits, isolate};

/// How long writes may fail before the status must say so.
const NOTICED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    Cut,
    Hold,
    Hang,
    Fill,
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn status_agrees_with_the_writes() {
    let mut random = Random::new(random::seed("status_agrees_with_the_writes"));
    let home = tempfile::tempdir().unwrap();
    let disks = ["a", "b", "c"].map(|name| SmallDisk::mount(home.path().join(name), 400));
    let faults = [Fault::Kill, Fault::Pause, Fault::Cut, Fault::Hold, Fault::Hang, Fault::Fill];
    let (mut cluster, mut network) = Cluster::in_network(&Subject::kuorum(), 3, &[]);
    cluster.members.iter_mut().zip(&disks).for_each(|(member, disk)| member.set_data_dir(disk.path().join("data")));
    let mut site = Site::of(cluster).start().await;
    network.introduce(site.cluster.ids().await);
    for _ in 0..random::count("KUORUM_STATUS_ROUNDS", 1) {
        let members = *random.pick::<&[usize]>(&[&[0], &[1], &[0, 1], &[0, 2], &[1, 2]]);
        let chosen = Vec::from_iter(members.iter().map(|member| (*member, *random.pick(&faults))));
        chosen.iter().for_each(|(member, fault)| set(&mut site, &network, &disks, *member, *fault, true));
        check(&site, &chosen).await;
        chosen.iter().for_each(|(member, fault)| set(&mut site, &network, &disks, *member, *fault, false));
        site.recovers().await;
    }
}

fn set(site: &mut Site, network: &Network, disks: &[SmallDisk], number: usize, fault: Fault, is_on: bool) {
    let member = &mut site.cluster.members[number];
    match (fault, is_on) {
        (Fault::Kill, true) => member.kill(),
        (Fault::Kill, false) => member.start(),
        (Fault::Pause, _) => member.signal(if is_on { "STOP" } else { "CONT" }),
        (Fault::Cut, true) => isolate(network, number, Condition::Cut),
        (Fault::Hold, true) => isolate(network, number, Condition::Held),
        (Fault::Cut | Fault::Hold, false) => network.heal(),
        (Fault::Hang, _) => site.set(number, "hang", is_on),
        (Fault::Fill, true) => disks[number].fill(0),
        (Fault::Fill, false) => disks[number].clear(),
    }
}

async fn check(site: &Site, faults: &[(usize, Fault)]) {
    let any_commits = async || join_all((0..3).map(|member| commits(site, member))).await.contains(&true);
    let noticed = Deadline::after(NOTICED_WITHIN);
    let mut before = true;
    while !noticed.has_passed() {
        before = any_commits().await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let asked = noticed.elapsed();
    let status = site.status();
    let took = noticed.elapsed() - asked;
    let after = any_commits().await;
    let health = &status["health"];
    let worst = &status["problems"][0]["code"];
    eprintln!("{faults:?}: writes commit: {before}, {after}; status in {took:.1?}: {health}, {worst}");
    assert!(!status.is_null() && health != "ok", "{status}");
    // Two faults stop the writes for sure. With one, a busy machine may just be slow.
    assert!(before || after || faults.len() == 1 || health == "critical", "{status}");
    assert!(!(before && after && worst == "no-quorum"), "{status}");
}
