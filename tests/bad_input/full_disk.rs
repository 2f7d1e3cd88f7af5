//! A full disk. When run as root, the test mounts a small file system. Otherwise the process gets a file size limit, which
//! makes the same writes fail.

use std::ffi::OsString;
use std::time::Duration;

use kuorum_proto::etcdserverpb::{CompactionRequest, PutRequest};
use kuorum_tests::clock::Deadline;
use kuorum_tests::member::Member;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;

use crate::block_on;

/// The size of the disk. It fits one preallocated WAL segment of 64 MiB and some data.
const DISK_MIB: u64 = 150;
/// The file size limit. It is below the size of any WAL segment, so the first write past it fails.
const FILE_BYTES: u64 = 48 << 20;
/// The number of writes after which the disk must be full.
const WRITES: usize = 800;
const ENDED_WITHIN: Duration = Duration::from_secs(60);

/// The files that lie on the small disk.
#[derive(Clone, Copy)]
enum Small {
    DataDirectory,
    LogAlone,
}

#[test]
fn a_full_disk_is_said_and_loses_nothing() {
    block_on(fill_and_restart(Small::DataDirectory));
}

#[test]
fn a_full_disk_under_the_log_alone_is_said_and_loses_nothing() {
    block_on(fill_and_restart(Small::LogAlone));
}

#[test]
fn a_member_that_starts_on_a_full_disk_refuses_writes_from_the_first_moment() {
    block_on(async {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        let Some(disk) = SmallDisk::mount(member.home().join("disk"), 4 * DISK_MIB) else {
            return eprintln!("mounting is refused: nothing was tested");
        };
        member.set_data_dir(disk.path().join("data"));
        member.start();
        let mut client = member.ready().await;
        let put = |number| PutRequest {
            key: format!("f{number}").into(),
            value: vec![b'z'; 100_000].into(),
            ..PutRequest::default()
        };
        // Just enough for one table.
        for number in 0..148 {
            client.kv.put(put(number)).await.unwrap();
        }
        member.signal("TERM");
        member.exited_within(ENDED_WITHIN).unwrap();
        disk.fill(0);
        member.start();
        let mut client = member.ready().await;
        for _ in 0..20 {
            let code = client.kv.put(put(0)).await.map(drop).map_err(|status| status.code());
            assert_eq!(code, Err(tonic::Code::ResourceExhausted), "{}", member.log_tail());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        member.kill();
        // The file system must be idle before it can be unmounted.
        drop(member);
        drop(disk);
    });
}

/// An operator who compacts history to free space must not lose the member by that.
#[test]
fn a_compaction_on_a_full_disk_waits_for_room() {
    block_on(async {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        let Some(disk) = SmallDisk::mount(member.home().join("disk"), 2 * DISK_MIB) else {
            return eprintln!("mounting is refused: nothing was tested");
        };
        member.set_data_dir(disk.path().join("data"));
        member.start();
        let mut client = member.ready().await;
        for _ in 0..50 {
            let put = PutRequest { key: "f".into(), value: vec![b'z'; 400_000].into(), ..PutRequest::default() };
            client.kv.put(put).await.unwrap();
        }
        disk.fill(0);
        client.kv.compact(CompactionRequest { revision: 50, physical: false }).await.unwrap();
        said(&mut member, "a compaction waits for free disk space").await;
        disk.clear();
        said(&mut member, "finished scheduled compaction").await;
        member.kill();
        // The file system must be idle before it can be unmounted.
        drop(member);
        drop(disk);
    });
}

#[test]
fn an_audit_log_has_whole_lines_after_its_disk_was_full() {
    block_on(async {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        let Some(disk) = SmallDisk::mount(member.home().join("disk"), 1) else {
            return eprintln!("mounting is refused: nothing was tested");
        };
        let file = disk.path().join("audit");
        member.flags.push(format!("--audit-log={}", file.display()));
        member.start();
        let mut client = member.ready().await;
        let put = PutRequest { key: vec![b'k'; 1_000].into(), ..PutRequest::default() };
        client.kv.put(put.clone()).await.unwrap();
        disk.fill(0);
        // The last page of the file has room for a part of these lines.
        for _ in 0..5 {
            client.kv.put(put.clone()).await.unwrap();
        }
        said(&mut member, "the audit log can't be written").await;
        disk.clear();
        client.kv.put(put).await.unwrap();
        let deadline = Deadline::after(ENDED_WITHIN);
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
    });
}

/// The disk fits etcd's data, but at first not a converted copy as well.
#[test]
fn an_etcd_is_replaced_only_where_there_is_room() {
    block_on(async {
        let mut member = Member::new(&Subject::etcd(), &[]);
        let Some(disk) = SmallDisk::mount(member.home().join("disk"), 2 * DISK_MIB) else {
            return eprintln!("mounting is refused: nothing was tested");
        };
        member.set_data_dir(disk.path().join("data"));
        member.start();
        let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
        member.ready().await.kv.put(put).await.unwrap();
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
        let range = kuorum_proto::etcdserverpb::RangeRequest { key: "a".into(), ..Default::default() };
        assert_eq!(heir.ready().await.kv.range(range).await.unwrap().into_inner().kvs[0].value, "1");
        drop(heir);
        drop(member);
        drop(disk);
    });
}

/// Waits until the member, which must not exit, has logged `words`.
async fn said(member: &mut Member, words: &str) {
    let deadline = Deadline::after(ENDED_WITHIN);
    while !member.log().contains(words) {
        assert!(member.is_running() && !deadline.has_passed(), "never said: {words}\n{}", member.log_tail());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn fill_and_restart(small: Small) {
    let subject = Subject::kuorum();
    let mut member = Member::new(&subject, &["--quota-backend-bytes=8000000000"]);
    let disk = SmallDisk::mount(member.home().join("disk"), DISK_MIB);
    match (&disk, small) {
        (Some(disk), Small::DataDirectory) => member.set_data_dir(disk.path().join("data")),
        (Some(disk), Small::LogAlone) => {
            member.flags.push(format!("--wal-dir={}", disk.path().join("wal").display()));
        }
        (None, Small::DataDirectory | Small::LogAlone) => {
            eprintln!("mounting is refused: files are bounded to {FILE_BYTES} bytes instead");
            member.wrapper = vec![OsString::from("prlimit"), format!("--fsize={FILE_BYTES}").into()];
        }
    }
    member.start();
    let acknowledged = fill(&mut member).await;
    eprintln!("{acknowledged} writes were acknowledged");
    // Refusing and stopping are both right, as long as the member says so and keeps its promises.
    if member.exited_within(Duration::ZERO).is_none() {
        member.signal("TERM");
        if member.exited_within(ENDED_WITHIN).is_none() {
            panic!("a member on a full disk hangs after SIGTERM\n{}", member.log_tail());
        }
    }
    let log = member.log().to_lowercase();
    let is_said = ["no space", "full", "file too large", "file size"].iter().any(|words| log.contains(words));
    assert!(is_said || subject.is_etcd, "nobody says that the disk is full\n{}", member.log_tail());
    match &disk {
        Some(disk) => disk.resize(8 * DISK_MIB),
        None => member.wrapper.clear(),
    }
    member.start();
    let mut client = member.ready().await;
    let range = kuorum_proto::etcdserverpb::RangeRequest {
        key: bytes::Bytes::from_static(b"f"),
        range_end: bytes::Bytes::from_static(b"g"),
        count_only: true,
        ..Default::default()
    };
    let count = client.kv.range(range).await.unwrap().into_inner().count;
    assert!(count >= i64::try_from(acknowledged).unwrap(), "{count} of {acknowledged} writes are left");
    member.kill();
    // The file system must be idle before it can be unmounted.
    drop(member);
    drop(disk);
}

/// Writes until a write fails. Returns the number of acknowledged writes. A member that does not even start has
/// reported the disk.
async fn fill(member: &mut Member) -> usize {
    let Ok(client) = member.ready_within(ENDED_WITHIN).await else {
        return 0;
    };
    let mut kv = client.kv.clone();
    for number in 0..WRITES {
        let put = kuorum_proto::etcdserverpb::PutRequest {
            key: format!("f{number}").into(),
            value: vec![b'z'; 400_000].into(),
            ..Default::default()
        };
        match tokio::time::timeout(ENDED_WITHIN, kv.put(put)).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return number,
            Err(_) => panic!("a write to a full disk hangs\n{}", member.log_tail()),
        }
    }
    panic!("{WRITES} writes did not fill the disk");
}
