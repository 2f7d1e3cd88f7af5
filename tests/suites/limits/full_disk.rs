//! A full disk. The tests mount a small file system. One gives the process a file size limit instead, which makes the same
//! writes fail. No value here compresses, unless a test says so.

mod recovery;

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use kuorum_tests::client::Client;
use kuorum_tests::hang::{self, HangDeadline};
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::random::Random;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;

/// The size of the disk.
const DISK_MIB: u64 = 150;
/// The file size limit. It is below the size of any WAL segment, so the first write past it fails.
const FILE_BYTES: u64 = 48 << 20;
/// The number of writes after which the disk must be full.
const WRITES: i64 = 800;
const ENDED_WITHIN: Duration = Duration::from_secs(60);

/// The files that lie on the small disk.
#[derive(Clone, Copy, Debug)]
enum Small {
    DataDirectory,
    LogAlone,
    StoreAlone,
}

impl Small {
    /// Mounts a disk for these files of the member.
    fn mount(self, member: &mut Member, mebibytes: u64) -> SmallDisk {
        let disk = SmallDisk::mount(member.home().join("disk"), mebibytes);
        let (data_dir, wal_dir) = match self {
            Self::DataDirectory => (disk.path(), None),
            Self::LogAlone => (member.home(), Some(disk.path())),
            Self::StoreAlone => (disk.path(), Some(member.home())),
        };
        let data_dir = data_dir.join("data");
        let wal_dir = wal_dir.map(|dir| dir.join("wal"));
        member.flags.extend(wal_dir.map(|dir| format!("--wal-dir={}", dir.display())));
        member.set_data_dir(data_dir);
        disk
    }
}

/// A source of values that do not compress.
struct Noise {
    random: Random,
    /// Far longer than the window of a compressor.
    pool: Bytes,
}

impl Noise {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let pool = random.bytes(4 << 20).into();
        Self { random, pool }
    }

    fn bytes(&mut self, length: u64) -> Bytes {
        let start = self.random.below(self.pool.len() as u64 - length);
        self.pool.slice(usize::try_from(start).unwrap()..usize::try_from(start + length).unwrap())
    }

    fn put(&mut self, key: impl Into<Bytes>, length: u64) -> PutRequest {
        kv::put(key, self.bytes(length))
    }
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_full_disk_is_said_and_loses_nothing() {
    fill_and_restart(Some(Small::DataDirectory)).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_full_disk_under_the_log_alone_is_said_and_loses_nothing() {
    fill_and_restart(Some(Small::LogAlone)).await;
}

#[tokio::test]
async fn a_file_size_limit_is_said_and_loses_nothing() {
    fill_and_restart(None).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_member_that_starts_on_a_full_disk_refuses_writes_from_the_first_moment() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let mut noise = Noise::new(1);
    let disk = Small::DataDirectory.mount(&mut member, 4 * DISK_MIB);
    let mut client = member.start_ready().await;
    // Just enough for one table.
    for number in 0..148 {
        client.kv.put(noise.put(format!("f{number}"), 100_000)).await.unwrap();
    }
    member.stop();
    disk.fill(0);
    let mut client = member.start_ready().await;
    for _ in 0..20 {
        let code = client.kv.put(noise.put("f0", 100_000)).await.map(drop).map_err(|status| status.code());
        assert_eq!(code, Err(tonic::Code::ResourceExhausted), "{}", member.log_tail());
    }
}

/// An operator who compacts history to free space must not lose the member by that, even if the ballast is used up.
#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_compaction_on_a_full_disk_waits_for_space() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let mut noise = Noise::new(1);
    let disk = Small::StoreAlone.mount(&mut member, DISK_MIB);
    let mut client = member.start_ready().await;
    for _ in 0..50 {
        client.kv.put(noise.put("f", 400_000)).await.unwrap();
    }
    // A flush or a deletion of files would free space after the disk is filled. A defragmentation and a restart leave
    // none of them pending.
    client.maintenance.defragment(kuorum_proto::etcdserverpb::DefragmentRequest {}).await.unwrap();
    member.stop();
    let mut client = member.start_ready().await;
    disk.fill(0);
    std::fs::rename(member.data_dir().join("member/ballast"), disk.path().join("taken")).unwrap();

    client.kv.compact(CompactionRequest { revision: 50, physical: false }).await.unwrap();
    said(&mut member, "waits for free disk space").await;
    assert_eq!(client.count(range("f")).await, 1);
    disk.clear();
    until(&mut member, "the history is freed", async |_| db_bytes(&client).await < 5 << 20).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn an_audit_log_has_whole_lines_after_its_disk_was_full() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let disk = SmallDisk::mount(member.home().join("disk"), 1);
    let file = disk.path().join("audit");
    member.flags.push(format!("--audit-log={}", file.display()));
    let mut client = member.start_ready().await;
    let put = kv::put(vec![b'k'; 1_000], "");
    client.kv.put(put.clone()).await.unwrap();
    disk.fill(0);
    // The last page of the file has space for a part of these lines.
    for _ in 0..5 {
        client.kv.put(put.clone()).await.unwrap();
    }
    said(&mut member, "the audit log can't be written").await;
    disk.clear();
    client.kv.put(put).await.unwrap();
    let deadline = HangDeadline::after(ENDED_WITHIN);
    let lines = loop {
        let lines = std::fs::read_to_string(&file).unwrap();
        if lines.contains("\"lost\"") && lines.ends_with('\n') {
            break lines;
        }
        assert!(!deadline.has_passed(), "nobody says what is lost: {lines}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    for line in lines.lines() {
        serde_json::from_str::<serde_json::Value>(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    }
    member.kill();
    drop(member);
    drop(disk);
}

/// The disk fits etcd's data, but at first not a converted copy as well.
#[tokio::test]
#[ignore = "needs etcd and the right to mount"]
async fn an_etcd_is_replaced_only_where_there_is_space() {
    let mut member = Member::new(&Subject::etcd(), &[]);
    let disk = SmallDisk::mount(member.home().join("disk"), 2 * DISK_MIB);
    member.set_data_dir(disk.path().join("data"));
    member.start();
    member.ready().await.kv.put(kv::put("a", "1")).await.unwrap();
    member.kill();
    member.subject = Subject::kuorum();
    let refusal = |member: &mut Member| {
        member.start();
        let status = member.exited_within(ENDED_WITHIN).expect("it does not start");
        assert!(!status.success() && !member.data_dir().join("member/takeover").exists(), "{}", member.log_tail());
        let said: Vec<String> =
            member.log().lines().filter(|line| line.starts_with("kuorum: ")).map(str::to_owned).collect();
        said.last().expect("it says why").clone()
    };
    disk.fill(4 << 20);
    let said = refusal(&mut member);
    assert!(said.to_lowercase().contains("no space"), "{said}");
    disk.clear();
    disk.make_read_only();
    let said = refusal(&mut member);
    assert!(said.to_lowercase().contains("read-only"), "{said}");

    // Such a source is good enough for a new cluster elsewhere.
    let from = format!("--restore-from={}", member.data_dir().display());
    let mut heir = Member::new(&Subject::kuorum(), &[&from]);
    heir.start();
    assert_eq!(heir.ready().await.kv.range(kv::get("a")).await.unwrap().into_inner().kvs[0].value, "1");
    drop(heir);
    drop(member);
    drop(disk);
}

/// Waits until a condition holds. The member must not exit.
async fn until(member: &mut Member, what: &str, mut holds: impl AsyncFnMut(&Member) -> bool) {
    let deadline = HangDeadline::after(ENDED_WITHIN);
    while !holds(member).await {
        assert!(member.is_running(), "the member has exited before this: {what}");
        assert!(!deadline.has_passed(), "this never happens: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the member has logged `words`.
async fn said(member: &mut Member, words: &str) {
    until(member, words, async |member| member.log().contains(words)).await;
}

/// The end of the range of keys with this prefix.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    end.into()
}

fn range(prefix: &'static str) -> RangeRequest {
    kv::range(prefix, prefix_end(prefix))
}

async fn db_bytes(client: &Client) -> u64 {
    client.status().await.db_size.cast_unsigned()
}

/// Without a small disk, the member gets a file size limit.
async fn fill_and_restart(small: Option<Small>) {
    let subject = Subject::kuorum();
    let mut member = Member::new(&subject, &["--quota-backend-bytes=8000000000"]);
    let disk = small.map(|small| small.mount(&mut member, DISK_MIB));
    if disk.is_none() {
        member.wrapper = vec![OsString::from("prlimit"), format!("--fsize={FILE_BYTES}").into()];
    }
    member.start();
    let acknowledged = fill(&mut member).await;
    eprintln!("{acknowledged} writes were acknowledged");
    // A file size limit may end the member. A full disk must not.
    if disk.is_some() && !subject.is_etcd {
        assert_eq!(member.client().count(range("f")).await, acknowledged);
        assert!(member.stop().success());
    }
    if !subject.is_etcd {
        // The line may be written after the client has its error.
        let deadline = HangDeadline::after(ENDED_WITHIN);
        let is_said =
            |log: String| ["no space", "full", "file too large", "file size"].iter().any(|words| log.contains(words));
        while !is_said(member.log().to_lowercase()) {
            assert!(!deadline.has_passed(), "nobody says that the disk is full");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    member.kill();
    match &disk {
        Some(disk) => disk.resize(8 * DISK_MIB),
        None => member.wrapper.clear(),
    }
    member.start();
    let left = member.ready().await.count(range("f")).await;
    assert!(left >= acknowledged, "{left} of {acknowledged} writes are left");
}

/// Writes until a write fails. Returns the number of acknowledged writes. A member that does not even start has
/// reported the disk.
async fn fill(member: &mut Member) -> i64 {
    let Ok(mut client) = member.ready_within(ENDED_WITHIN).await else {
        return 0;
    };
    let mut noise = Noise::new(1);
    for number in 0..WRITES {
        match hang::timeout(ENDED_WITHIN, client.kv.put(noise.put(format!("f{number}"), 400_000))).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return number,
            Err(_) => panic!("a write to a full disk hangs\n{}", member.log_tail()),
        }
    }
    panic!("{WRITES} writes did not fill the disk");
}
