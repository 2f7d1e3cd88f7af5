//! WAL corruption (case 55; etcd#15069, #16596, #11488, #5230).
//!
//! A power cut leaves a torn tail, and the member starts without the torn WAL record. A bad record followed by valid ones
//! is corruption. The member then refuses to start and reports the position. It never serves without the missing data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{files, kv};

const KEYS: i64 = 100;
/// The size of a sector. Disks tear writes at this size.
const SECTOR: usize = 512;
/// A refusal that takes longer counts as a hang.
const REFUSED_WITHIN: Duration = Duration::from_secs(60);

/// Makes a killed member that has acknowledged a hundred puts. Returns its newest WAL segment too.
async fn killed_member() -> (Member, PathBuf) {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let client = member.ready().await;
    for number in 0..KEYS {
        client.put(&format!("k{number:03}"), &"v".repeat(200)).await.unwrap();
    }
    member.kill();
    let segment = files::segments(&member.data_dir().join("member").join("wal")).pop().unwrap();
    (member, segment)
}

/// The end of the written bytes. Segments are allocated in advance, with zeros at the end.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Zeroes the end of the segment, from `cut` on, and starts the member.
async fn start_torn(member: &mut Member, segment: &Path, cut: impl Fn(usize) -> usize) -> Result<Client, String> {
    let mut bytes = std::fs::read(segment).unwrap();
    let end = used(&bytes);
    bytes[cut(end)..end].fill(0);
    std::fs::write(segment, &bytes).unwrap();
    member.start();
    member.ready_within(Duration::from_secs(60)).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_tail_torn_at_a_sector_is_cut_off() {
    let (mut member, segment) = killed_member().await;
    let client = start_torn(&mut member, &segment, |end| (end - 1) / SECTOR * SECTOR).await;
    let client = client.unwrap_or_else(|problem| panic!("torn tail: {problem}"));
    // A sector holds two of these records and a part of a third.
    let left = client.count(kv::range("k", "l")).await;
    assert!(left >= KEYS - 3, "{left} of {KEYS} keys are left");
    client.put("z", "1").await.unwrap();
}

/// etcd refuses a tail that was not torn at a sector. Kuorum loses the torn record and nothing else.
#[tokio::test]
#[ignore = "slow"]
async fn a_tail_torn_anywhere_is_cut_off() {
    let (mut member, segment) = killed_member().await;
    let client = start_torn(&mut member, &segment, |end| end - 60).await;
    if member.subject.is_etcd {
        assert!(client.is_err(), "etcd has learned to start on a torn tail");
        return;
    }
    let client = client.unwrap_or_else(|problem| panic!("torn tail: {problem}"));
    let left = client.count(kv::range("k", "l")).await;
    assert!(left >= KEYS - 1, "{left} of {KEYS} keys are left");
    client.put("z", "1").await.unwrap();
    // The restarted member must also read the write that came after the cut.
    let client = member.restart().await;
    assert_eq!(client.count(kv::range("k", "l")).await, left);
}

#[tokio::test]
async fn a_flipped_bit_in_the_middle_is_refused() {
    let (mut member, segment) = killed_member().await;
    let mut bytes = std::fs::read(&segment).unwrap();
    let position = bytes.windows(4).position(|window| window == b"k050").expect("the log holds keys as they are");
    bytes[position + 20] ^= 0xff;
    std::fs::write(&segment, &bytes).unwrap();
    member.start();
    match member.ready_within(REFUSED_WITHIN).await {
        // A member may repair its WAL from another copy, but then nothing may be missing.
        Ok(client) => assert_eq!(client.count(kv::range("k", "l")).await, KEYS),
        Err(_) => {
            let status = member.exited_within(REFUSED_WITHIN);
            let status = status.expect("a member with a corrupt log hangs instead of refusing");
            assert!(!status.success(), "a corrupt log ended with {status}");
            if !member.subject.is_etcd {
                let name = segment.file_name().unwrap().to_string_lossy().into_owned();
                assert!(member.log().contains(&name), "the refusal does not name {name}");
            }
        }
    }
}
