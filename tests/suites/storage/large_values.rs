//! Values of the size of pods: kills during their conversion and garbage collection, and flipped bytes in the store.
//!
//! `KUORUM_KILL_ROUNDS` and `KUORUM_FLIPS` say how many there are.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::{SMALL_LIMITS, Subject};
use kuorum_tests::{eventually, files, kv};

use crate::restore::snapshots::{done, kuorum};

const VALUE_BYTES: usize = 15_000;
const WRITERS: usize = 4;
const PAGE_KEYS: usize = 100;
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);

/// The last acknowledged version of each key. The next one may have been written too.
struct Versions(Vec<AtomicU64>);

fn key(number: usize) -> Bytes {
    format!("pods/{number:05}").into()
}

/// Every third value compresses well.
fn value(number: usize, version: u64) -> Bytes {
    let mut random = Random::new(version << 32 | number as u64);
    let noise_bytes = if version.is_multiple_of(3) { VALUE_BYTES / 4 } else { VALUE_BYTES };
    [random.bytes(noise_bytes), vec![0; VALUE_BYTES - noise_bytes]].concat().into()
}

impl Versions {
    async fn filled(member: &Member, keys: usize) -> Self {
        let versions = Self((0..keys).map(|_| AtomicU64::new(0)).collect());
        let fill = async |writer| {
            let mut client = member.client();
            for number in (writer..keys).step_by(WRITERS) {
                versions.put(&mut client, number).await.unwrap();
            }
        };
        futures::future::join_all((0..WRITERS).map(fill)).await;
        versions
    }

    async fn put(&self, client: &mut Client, number: usize) -> Result<i64, tonic::Status> {
        let version = self.0[number].load(Ordering::Relaxed) + 1;
        let put = kv::put(key(number), value(number, version));
        let revision = client.kv.put(put).await?.into_inner().header.unwrap().revision;
        self.0[number].store(version, Ordering::Relaxed);
        Ok(revision)
    }

    /// Overwrites one writer's keys until the member dies. The first writer also compacts, and the second defragments.
    async fn churn(&self, mut client: Client, writer: usize, mut random: Random) -> Result<(), tonic::Status> {
        loop {
            let number = usize::try_from(random.below((self.0.len() / WRITERS) as u64)).unwrap() * WRITERS + writer;
            let revision = self.put(&mut client, number).await?;
            if writer == 0 && random.one_in(30) {
                client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
            } else if writer == 1 && random.one_in(100) {
                client.maintenance.defragment(pb::DefragmentRequest {}).await?;
            }
        }
    }

    /// Reads all keys. Returns an error of the member, and panics on a wrong answer.
    async fn check(&self, client: &mut Client) -> Result<(), tonic::Status> {
        for (first, page) in (0..).step_by(PAGE_KEYS).zip(self.0.chunks(PAGE_KEYS)) {
            let kvs = client.kv.range(kv::range(key(first), key(first + PAGE_KEYS))).await?.into_inner().kvs;
            assert_eq!(kvs.len(), page.len(), "keys from {first} on");
            for (number, (kv, acknowledged)) in (first..).zip(kvs.iter().zip(page)) {
                let version = kv.version.cast_unsigned();
                let before = acknowledged.swap(version, Ordering::Relaxed);
                assert!((before..=before + 1).contains(&version), "key {number} has version {version}, not {before}");
                assert!(kv.key == key(number) && kv.value == value(number, version), "key {number} has a wrong value");
            }
        }
        Ok(())
    }
}

fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let below = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => files(&entry.path()),
        metadata => metadata.map(|metadata| (entry.path(), metadata.len())).into_iter().collect(),
    };
    let mut found: Vec<_> = std::fs::read_dir(dir).unwrap().flatten().flat_map(below).collect();
    found.sort();
    found
}

#[tokio::test]
#[ignore = "slow"]
async fn an_older_store_is_converted_after_finalizing_and_kills_lose_nothing() {
    const KEYS: usize = 600;
    let mut random = Random::new(seed("an_older_store_is_converted_after_finalizing_and_kills_lose_nothing"));
    let mut member = Member::started(&Subject::kuorum(), &["--max-feature-level=2"]).await;
    let versions = Versions::filled(&member, KEYS).await;
    let store = member.data_dir().join("member/store");
    member.kill();
    // In small steps, the conversion lasts until the kills.
    member.flags = vec![SMALL_LIMITS.to_owned()];
    member.start_ready().await;
    assert!(!store.join("values").exists(), "the last release must still be able to open the store");
    done(kuorum(&["upgrade", "finalize", "--endpoints", &member.endpoint()]));
    eventually!(every = POLL, member.log().contains("moving large values"), "timeout until the conversion begins");
    for _ in 0..count("KUORUM_KILL_ROUNDS", 6) {
        let churn = |writer| versions.churn(member.client(), writer, Random::new(random.number()));
        let churn = futures::future::join_all((0..WRITERS).map(churn));
        let kill = async {
            tokio::time::sleep(Duration::from_millis(random.below(600))).await;
            member.kill();
        };
        tokio::join!(churn, kill);
        member.start();
        versions.check(&mut member.ready().await).await.unwrap();
    }
    eventually!(every = POLL, store.join("values/converted").exists(), "timeout until the conversion ends");
    let mut client = member.client();
    let revision = versions.put(&mut client, 0).await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    versions.check(&mut client).await.unwrap();
    let bytes = |dir: &str| files(&store.join(dir)).iter().map(|(_, bytes)| bytes).sum::<u64>();
    let live_bytes = (KEYS * VALUE_BYTES) as u64;
    assert!(bytes("keyspaces/1") < live_bytes / 20 && (live_bytes / 2..live_bytes).contains(&bytes("values")));
    assert!(!member.log().contains("\"level\":\"error\""), "{}", member.log());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_flipped_byte_in_the_store_is_reported_and_never_served() {
    let mut random = Random::new(seed("a_flipped_byte_in_the_store_is_reported_and_never_served"));
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let data = member.data_dir().to_owned();
    let intact = member.home().join("intact");
    eventually!(
        every = POLL,
        data.join("member/store/values/converted").exists(),
        "timeout until values are stored apart"
    );
    let versions = Versions::filled(&member, PAGE_KEYS).await;
    member.stop();
    std::fs::rename(&data, &intact).unwrap();
    for round in 0..count("KUORUM_FLIPS", 4) {
        files::copy(&intact, &data);
        let is_value = round % 2 == 0;
        let store = data.join("member/store");
        let mut files = files(&if is_value { store.join("values") } else { store });
        files.retain(|(_, bytes)| *bytes > 0);
        let (path, bytes) = random.pick(&files);
        let mut content = std::fs::read(path).unwrap();
        content[usize::try_from(random.below(*bytes)).unwrap()] ^= 0xff;
        std::fs::write(path, content).unwrap();
        std::fs::remove_file(member.log_path()).unwrap();
        member.start();
        let is_whole = match member.ready_within(DONE_WITHIN).await {
            Ok(mut client) => versions.check(&mut client).await.is_ok(),
            Err(_) => false,
        };
        let name = if is_value { path.to_str().unwrap() } else { "member/store" };
        eventually!(
            every = POLL,
            is_whole || member.log().contains(name),
            "timeout until the log tells of {}",
            path.display()
        );
        if is_value && !is_whole && member.is_running() {
            let status = run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]);
            assert!(status.code == 1 && status.out.contains("has corrupt data"), "{status:?}");
        }
        member.kill();
        std::fs::remove_dir_all(&data).unwrap();
    }
}
