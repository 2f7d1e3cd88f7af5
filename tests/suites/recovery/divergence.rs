//! Two machines are rolled back and go on, and the third returns with other data at the same Raft indexes.

use std::fs;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files};

use crate::recovery::only_copy::{copy_of, salvaged, status};
use crate::storage::corrupt_members::corrupt_members;

const DONE_WITHIN: Duration = Duration::from_secs(60);
/// Longer than any start, so that no timer starts an election.
const NO_TIMED_ELECTION: &str = "--election-timeout=30000";

/// The entries of one history: first puts, and then lease grants, which add no revision.
#[derive(Clone, Copy)]
struct Entries {
    puts: usize,
    grants: usize,
}

/// Writes the entries through the second member. Returns the first term and the last.
async fn write(cluster: &Cluster, value: &str, entries: Entries) -> [u64; 2] {
    let mut client = cluster.client(1);
    let first = client.status().await.raft_term;
    for number in 0..entries.puts {
        client.put(&format!("k{number}"), value).await.unwrap();
    }
    for _ in 0..entries.grants {
        client.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await.unwrap();
    }
    [first, client.status().await.raft_term]
}

/// A cluster whose first member is down, and has `lost` in the place of the start of `kept`. Also returns that member's id.
async fn rolled_back(flags: &[&str], lost: Entries, kept: Entries) -> (Cluster, u64) {
    let mut cluster = Cluster::with_only(&Subject::kuorum(), 3, &[flags, &[NO_TIMED_ELECTION]].concat(), None);
    // Both histories need the same terms at the same indexes, or Raft finds the difference by itself. So only the
    // second member campaigns: no vote is split, and both histories continue the log of the same leader.
    for number in [0, 2] {
        cluster.members[number].flags.push("--initial-election-tick-advance=false".to_owned());
    }
    cluster.start().await;
    write(&cluster, "common", Entries { puts: 3, grants: 0 }).await;
    cluster.aligned().await;
    let id = cluster.id(0).await;
    cluster.kill();
    cluster.members[1..].iter().for_each(|member| files::copy(member.data_dir(), &member.home().join("earlier")));
    cluster.start().await;
    let terms = write(&cluster, "lost", lost).await;
    cluster.aligned().await;
    cluster.kill();
    for member in &mut cluster.members[1..] {
        fs::remove_dir_all(member.data_dir()).unwrap();
        fs::rename(member.home().join("earlier"), member.data_dir()).unwrap();
        member.start();
    }
    for member in &mut cluster.members[1..] {
        member.ready().await;
    }
    assert_eq!(terms[0], terms[1], "the lost history has one term");
    assert_eq!(write(&cluster, "kept", kept).await, terms, "both histories have the same term");
    (cluster, id)
}

async fn is_named(cluster: &Cluster, id: u64) {
    eventually!(corrupt_members(&mut cluster.client(1)).await == [id], "no alarm:\n{}", cluster.members[1].log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_compaction_shows_a_member_with_a_lower_revision() {
    let lost = Entries { puts: 5, grants: 20 };
    let kept = Entries { puts: 60, grants: 0 };
    let (mut cluster, id) = rolled_back(&["--compact-hash-check-time=1s"], lost, kept).await;
    cluster.client(1).kv.compact(pb::CompactionRequest { revision: 8, physical: true }).await.unwrap();
    cluster.members[0].start();
    is_named(&cluster, id).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_member_with_other_values_or_without_the_last_ones_is_found_by_default() {
    // With the same revision only the hashes differ. Without the puts only the revisions do.
    let check = async |puts| {
        let (mut cluster, id) = rolled_back(&[], Entries { puts, grants: 10 }, Entries { puts: 5, grants: 30 }).await;
        cluster.members[0].start();
        is_named(&cluster, id).await;
    };
    tokio::join!(check(5), check(0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_differs_only_in_leases_is_found() {
    let (mut cluster, id) = rolled_back(&[], Entries { puts: 0, grants: 5 }, Entries { puts: 0, grants: 30 }).await;
    cluster.members[0].start();
    is_named(&cluster, id).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_of_a_fork_that_has_compacted_all_its_differences_deletes_no_store() {
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
    let overwrite = Entries { puts: 3, grants: 10 };
    let (mut cluster, _) = rolled_back(&flags, Entries { puts: 5, grants: 0 }, overwrite).await;
    for _ in 0..5 {
        write(&cluster, "kept", overwrite).await;
    }
    let revision = cluster.client(1).status().await.header.unwrap().revision;
    cluster.client(1).kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    cluster.members[0].start();
    assert!(!cluster.members[0].exited_within(DONE_WITHIN).expect("it takes the snapshot").success());
    assert!(cluster.members[0].log().contains("Raft snapshot lacks writes"), "{}", cluster.members[0].log_tail());

    cluster.members[0].start();
    eventually!(status(&cluster.members[1]).contains("other committed Raft entries"), "the fork is not reported");
    assert!(status(&cluster.members[1]).contains("critical") && cluster.members[0].is_running());

    cluster.members[0].kill();
    cluster.members[0].flags.push("--rebuild-if-damaged".to_owned());
    cluster.members[0].start();
    cluster.members[0].wait_for_log("the former data is kept");
    eventually!(
        status(&cluster.members[1]).contains("copy has writes that the cluster does not have"),
        "it is only a doubt"
    );
    assert_eq!(salvaged(&copy_of(&cluster.members[0]), "k4").await, "lost");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_initial_check_stops_a_member_with_a_higher_revision() {
    let (lost, kept) = (Entries { puts: 10, grants: 0 }, Entries { puts: 0, grants: 30 });
    let (mut cluster, _) = rolled_back(&[], lost, kept).await;
    let member = &mut cluster.members[0];
    member.flags.push("--feature-gates=InitialCorruptCheck=true".to_owned());
    member.start();
    assert!(member.ready_within(DONE_WITHIN).await.is_err(), "it serves");
    assert!(member.log().contains("found data inconsistency with peers"), "{}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_that_was_rolled_back_under_the_same_leader_heals_with_auto_join() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    let number = cluster.follower().await;
    let id = cluster.id(number).await;
    let earlier = cluster.members[number].home().join("earlier");
    cluster.members[number].kill();
    files::copy(cluster.members[number].data_dir(), &earlier);
    cluster.members[number].start_ready().await.put("forgotten", "1").await.unwrap();
    cluster.aligned().await;
    let member = &mut cluster.members[number];
    member.kill();
    fs::remove_dir_all(member.data_dir()).unwrap();
    fs::rename(earlier, member.data_dir()).unwrap();
    member.start();
    // A new leader knows of no acknowledgement, and the member then catches up without an exit.
    if member.ready_within(DONE_WITHIN).await.is_err() {
        member.restart().await;
        assert_ne!(cluster.id(number).await, id);
    }
    // A learner refuses this read, and the hashes below.
    kuorum_tests::eventually!(
        crate::cluster::get(&mut cluster.client(number), "k", false).await.is_ok(),
        "it is never promoted"
    );
    cluster.aligned().await;
}
