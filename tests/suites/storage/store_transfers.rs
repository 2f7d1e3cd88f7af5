//! Large values on their way to a new member, or to a client in a snapshot.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use serde_json::Value;

use crate::cluster::snapshot_transfer::{SHORT_LOG, fill};
use crate::restore::snapshots::{restore_flags, words};
use crate::storage::value_repair;

const KEYS: usize = 300;
const VALUE_BYTES: usize = 4_096;

pub(crate) fn status(member: &Member, format: &str) -> String {
    run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output", format]).out
}

/// Adds a learner, and starts it.
async fn join(cluster: &mut Cluster, flags: &[&str]) -> usize {
    let joins = cluster.joining(&Subject::kuorum(), flags);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[joins].peer_url()], is_learner: true };
    eventually!(cluster.client(0).cluster.member_add(request.clone()).await.is_ok(), "no learner is added");
    cluster.members[joins].start();
    joins
}

async fn values(cluster: &Cluster, number: usize) -> Vec<bytes::Bytes> {
    let all = pb::RangeRequest { serializable: true, ..kv::range("k", "l") };
    let found = cluster.client(number).kv.range(all).await.map(|found| found.into_inner().kvs).unwrap_or_default();
    found.into_iter().map(|kv| kv.value).collect()
}

#[tokio::test]
async fn a_new_member_gets_compressed_values_as_they_are_stored_from_level_6_on() {
    for (level, is_packed) in [("--max-feature-level=5", false), ("--max-feature-level=6", true)] {
        let flags = [&SHORT_LOG[..], &[level]].concat();
        let mut cluster = Cluster::new(&Subject::kuorum(), 1, &flags);
        value_repair::fill(&mut cluster, 1, VALUE_BYTES).await;
        cluster.start().await;
        fill(&cluster.client(0), "k", KEYS, VALUE_BYTES).await;
        // A restart leaves the Raft log as short as it gets.
        cluster.members[0].stop();
        cluster.start().await;
        let joins = join(&mut cluster, &flags).await;
        let expected = values(&cluster, 0).await;
        eventually!(values(&cluster, joins).await == expected, "{}", cluster.members[joins].log_tail());
        cluster.members[0].wait_for_log("sent database snapshot");
        let log = cluster.members[0].log();
        let sent = log.lines().find(|line| line.contains("sent database snapshot")).unwrap();
        let sent_bytes = serde_json::from_str::<Value>(sent).unwrap()["bytes"].as_u64().unwrap();
        assert_eq!(sent_bytes < (KEYS * VALUE_BYTES / 10) as u64, is_packed, "{sent}");
    }
}

#[tokio::test]
async fn a_flipped_byte_at_the_sender_never_reaches_a_new_member() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &SHORT_LOG);
    value_repair::fill(&mut cluster, KEYS, VALUE_BYTES).await;
    let place = value_repair::place(&cluster.members[0], 7);
    value_repair::flip(&place);
    cluster.start().await;
    let joins = join(&mut cluster, &SHORT_LOG).await;
    cluster.members[0].wait_for_log("failed to send database snapshot");
    assert!(cluster.members[0].log().contains(r#"key \"k007\""#), "{}", cluster.members[0].log_tail());
    assert!(!cluster.members[joins].log().contains("received and saved"));
    value_repair::flip(&place);
    eventually!(values(&cluster, joins).await.len() == KEYS, "{}", cluster.members[joins].log_tail());
    assert!(values(&cluster, joins).await == values(&cluster, 0).await);
}

#[tokio::test]
async fn a_stalled_snapshot_keeps_its_values_and_shows_its_progress() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    value_repair::fill(&mut cluster, 1, VALUE_BYTES).await;
    cluster.start().await;
    let (member, mut client, mut random) = (&cluster.members[0], cluster.client(0), Random::new(1));
    for number in 0..40 {
        client.put_for_sure(kv::put(format!("k{number}"), random.bytes(1 << 20))).await;
    }
    let mut parts = client.maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut file = parts.message().await.unwrap().unwrap().blob.to_vec();
    let shown = status(member, "table");
    assert!(shown.contains("n1 sends a snapshot to a client: ") && shown.contains(" of 40"), "{shown}");
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut other = member.client();
    other.kv.delete_range(delete).await.unwrap();
    let revision = other.put("last", "1").await.unwrap();
    other.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    other.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    while let Some(part) = parts.message().await.unwrap() {
        file.extend_from_slice(&part.blob);
    }
    let value_files = || files::below(&member.data_dir().join("member/store/values"));
    let bytes = || value_files().iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum::<u64>();
    eventually!(bytes() < 1 << 20, "the files stay: {:?}", value_files());
    let (path, mut restored) = (member.home().join("snapshot"), Member::new(&Subject::kuorum(), &[]));
    std::fs::write(&path, file).unwrap();
    let printed = run_with(&[], &words(&restore_flags(&restored, &path)));
    assert!(printed.code == 0 && !printed.err.contains('{'), "{printed:?}");
    let has = |name: &str| restored.data_dir().join("member").join(name).exists();
    assert!(has("store/values/converted") && has("lock/level-3"), "the values are moved once, behind a fence");
    assert_eq!(restored.start_ready().await.count(kv::range("k", "l")).await, 41);

    let mut older = Member::new(&Subject::kuorum(), &["--max-feature-level=2"]);
    let printed = run_with(&[("ETCD_MAX_FEATURE_LEVEL", "2")], &words(&restore_flags(&older, &path)));
    assert!(printed.code == 0 && !older.data_dir().join("member/store/values").exists(), "{printed:?}");
    assert_eq!(older.start_ready().await.count(kv::range("k", "l")).await, 41);
}
