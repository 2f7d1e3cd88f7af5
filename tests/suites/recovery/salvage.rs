//! `kuorum snapshot salvage` saves what is intact in a corrupt data directory, and names the rest.

mod matrix;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::etcdctl::etcdutl;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, kuorum, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::subject::{Subject, workspace};
use kuorum_tests::{files, kv};

use crate::limits::store_copies::put_all;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Flips a bit of these bytes, in the file below `dir` that has them.
fn flip(dir: &Path, bytes: &[u8]) {
    let find = |(path, content): (PathBuf, Vec<u8>)| {
        Some((content.windows(bytes.len()).position(|found| found == bytes)?, path, content))
    };
    let (at, path, mut content) = files::contents(dir).into_iter().find_map(find).expect("the bytes are on disk");
    content[at] ^= 1;
    fs::write(dir.join(path), content).unwrap();
}

/// Stops the member, which flushes its store, and starts it again.
async fn restart(member: &mut Member) {
    member.stop();
    member.start_ready().await;
}

fn salvage(member: &Member) -> Printed {
    let file = member.home().join("salvaged.db");
    run_with(&[], &["snapshot", "salvage", "--data-dir", member.data_dir().to_str().unwrap(), file.to_str().unwrap()])
}

async fn pairs(member: &mut Member) -> Pairs {
    let kvs = member.ready().await.kv.range(kv::range("\0", "\0")).await.unwrap().into_inner().kvs;
    kvs.into_iter().map(|kv| (kv.key.into(), kv.value.into())).collect()
}

/// A new member that will start from the salvaged snapshot.
fn restored_from(source: &Member, flags: &[&str]) -> Member {
    let file = source.home().join("salvaged.db").display().to_string();
    Member::new(&Subject::kuorum(), &[flags, &["--restore-from", &file]].concat())
}

/// The keys of the salvaged snapshot, on which Kuorum and etcd must agree.
async fn restored(source: &Member) -> Pairs {
    let file = source.home().join("salvaged.db").display().to_string();
    let mut kuorum = restored_from(source, &[]);
    kuorum.start();
    let mut etcd = Member::new(&Subject::etcd(), &[]);
    let printed = etcdutl(etcd.home(), &["snapshot", "restore", &file, "--data-dir=data"]);
    assert!(printed.success, "{printed:?}");
    etcd.start();
    let found = pairs(&mut kuorum).await;
    assert!(found == pairs(&mut etcd).await);
    found
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_corrupt_value_becomes_a_deletion_and_the_wal_is_replayed() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let mut random = Random::new(1);
    let [old, lost, outdated, kept] = [(); 4].map(|()| random.bytes(5_000));
    for (key, value) in [("lost", &old), ("lost", &lost), ("overwritten", &outdated), ("kept", &kept)] {
        put_all(&member.client(), [(key.into(), value.clone())]).await;
    }
    member.stop();
    let store = member.data_dir().join("member/store");
    let unflushed = member.home().join("unflushed");
    files::copy(&store, &unflushed);
    member.start_ready().await;
    flip(&store, &outdated[100..132]);
    let file = member.home().join("saved.db");
    let refused = run_with(&[], &["snapshot", "save", file.to_str().unwrap(), "--endpoints", &member.endpoint()]);
    assert!(refused.refusal().contains("kuorum snapshot salvage"), "{refused:?}");

    put_all(&member.client(), [("overwritten".into(), "new".into())]).await;
    let compare = pb::Compare {
        key: "lost".into(),
        target: pb::compare::CompareTarget::Value.into(),
        target_union: Some(pb::compare::TargetUnion::Value("other".into())),
        ..pb::Compare::default()
    };
    let failure = vec![kv::op(pb::request_op::Request::RequestPut(kv::put("else", "")))];
    member.client().kv.txn(pb::TxnRequest { compare: vec![compare], success: Vec::new(), failure }).await.unwrap();

    member.kill();
    // The store of a crash before any later flush.
    fs::remove_dir_all(&store).and_then(|()| fs::rename(unflushed, &store)).unwrap();
    flip(&store, &outdated[100..132]);
    flip(&store, &lost[100..132]);
    for value in [&outdated, &lost] {
        flip(&member.data_dir().join("member/wal"), &value[100..132]);
    }
    fs::write(member.data_dir().join("member/damaged"), "found earlier").unwrap();
    let before = files::contents(member.data_dir());
    let printed = salvage(&member);
    assert!(before == files::contents(member.data_dir()));
    for line in [
        "key lost at revision 3. The key is deleted.",
        "key overwritten at revision 4. It is an older version.",
        "Check the keys that it writes: else",
        "Snapshot of revision 7",
    ] {
        assert!(printed.out.contains(line), "{printed:?}");
    }
    let expected = [("else", Vec::new()), ("kept", kept), ("overwritten", "new".into())];
    assert!(restored(&member).await == expected.map(|(key, value)| (key.into(), value)).into());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_corrupt_block_costs_only_its_own_versions() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let mut random = Random::new(2);
    let mut expected = Pairs::new();
    // The table of the last round has the newest versions, and an intact table has older ones.
    for _ in 0..2 {
        expected = (0..1_000).map(|key| (format!("k{key:04}").into(), random.bytes(200))).collect();
        put_all(&member.client(), expected.clone()).await;
        restart(&mut member).await;
    }
    put_all(&member.client(), [("in the WAL".into(), "yes".into())]).await;
    put_all(&member.client(), [("past the damage".into(), "unreadable entry".into())]).await;
    put_all(&member.client(), [("last".into(), "yes".into())]).await;
    member.kill();
    for key in ["k0000", "k0300", "k0700"] {
        for dir in ["member/store", "member/wal"] {
            flip(&member.data_dir().join(dir), &expected[key.as_bytes()][100..116]);
        }
    }
    flip(&member.data_dir().join("member/wal"), b"unreadable entry");
    let printed = salvage(&member);
    assert!(
        printed.out.contains("All lost versions are listed") && printed.out.contains("WAL is incomplete"),
        "{printed:?}"
    );
    expected.retain(|key, _| !printed.out.contains(&format!("key {} at", String::from_utf8_lossy(key))));
    assert!((900..=997).contains(&expected.len()), "{printed:?}");
    assert!(printed.out.contains("Versions left out: at least"), "{printed:?}");
    expected.extend(["in the WAL", "last"].map(|key| (key.into(), "yes".into())));
    assert!(restored(&member).await == expected);
}

#[tokio::test]
async fn a_running_member_a_missing_wal_and_an_existing_file_are_refused() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    member.flags.push(format!("--wal-dir={}", member.home().join("wal").display()));
    member.start_ready().await;
    assert!(salvage(&member).refusal().contains("stop it first"));
    member.kill();
    assert!(salvage(&member).refusal().contains("--wal-dir"));
    std::fs::write(member.home().join("salvaged.db"), "a good snapshot").unwrap();
    assert!(salvage(&member).refusal().contains("name a new file"));
}

#[tokio::test]
async fn data_that_was_set_aside_is_not_salvaged_with_another_wal() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    member.client().put("k", "v").await.unwrap();
    member.kill();
    let [copy, file] = ["set-aside-1", "salvaged.db"].map(|name| member.home().join(name).display().to_string());
    fs::rename(member.data_dir(), &copy).unwrap();
    let with =
        |wal_dir: &str| run_with(&[], &["snapshot", "salvage", &file, "--data-dir", &copy, "--wal-dir", wal_dir]);
    assert!(with(tempfile::tempdir().unwrap().path().to_str().unwrap()).refusal().contains("leave out --wal-dir"));
    assert!(with(&format!("{copy}/member/wal")).out.contains("revision 2 saved"));
}

#[tokio::test]
async fn a_wal_that_is_cut_between_two_records_is_reported_and_a_set_aside_copy_needs_none() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    put_all(&member.client(), [("flushed".into(), "yes".into())]).await;
    restart(&mut member).await;
    put_all(&member.client(), [("first".into(), "yes".into())]).await;
    let copy = member.data_dir().join("member/set-aside-1");
    member.kill();
    let segment = files::segments(&member.data_dir().join("member/wal")).remove(0);
    let mut bytes = fs::read(&segment).unwrap();
    bytes.truncate(bytes[..1 << 20].iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(8));
    fs::write(&segment, bytes).unwrap();
    let printed = salvage(&member);
    assert!(printed.out.contains("WAL is incomplete") && printed.out.contains("out: at least 0."), "{printed:?}");

    fs::create_dir_all(copy.join("member")).unwrap();
    files::copy(&member.data_dir().join("member/store"), &copy.join("member/store"));
    let file = member.home().join("copy.db");
    let printed = kuorum(&["snapshot", "salvage", "--data-dir", copy.to_str().unwrap(), file.to_str().unwrap()]);
    assert!(
        printed.out.contains("it has no segment") && printed.out.contains("Snapshot of revision 2 "),
        "{printed:?}"
    );
}

#[test]
#[ignore = "slow"]
fn the_store_and_the_wal_of_every_release_give_the_same_snapshot() {
    let archives = files::below(&workspace().join("tests/data/golden/releases"));
    let names = ["stopped.tar.gz", "killed.tar.gz", "raft-snapshot.tar.gz", "value-files.tar.gz"];
    for archive in archives.iter().filter(|path| names.iter().any(|name| path.ends_with(name))) {
        let dir = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xf").arg(archive).current_dir(&dir).status().unwrap().success());
        let data_dir = dir.path().join("data");
        let file = dir.path().join("salvaged.db");
        let saved = |flags: &[&str], ending: &str| {
            let words = ["snapshot", "salvage", "--data-dir", data_dir.to_str().unwrap(), file.to_str().unwrap()];
            let printed = kuorum(&[&words, flags].concat());
            assert!(printed.out.ends_with(ending), "{}: {printed:?}", archive.display());
            let status = kuorum(&["snapshot", "status", "-w", "json", file.to_str().unwrap()]).json();
            fs::remove_file(&file).unwrap();
            ["revision", "totalKey"].map(|field| status[field].as_u64().unwrap())
        };
        let whole = saved(&[], "left out: 0.\n");
        if archive.ends_with("stopped.tar.gz") {
            let empty = tempfile::tempdir().unwrap();
            assert_eq!(saved(&["--wal-dir", empty.path().to_str().unwrap()], "at least 0.\n"), whole);
        }
        let is_copy = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("copy-");
        for copy in files::below(&data_dir).into_iter().filter(is_copy) {
            // The values are found without the index at the end of their file, and without the WAL.
            let bytes = fs::read(&copy).unwrap();
            let empty = tempfile::tempdir().unwrap();
            fs::write(copy, &bytes[..bytes.len() - 10]).unwrap();
            saved(&["--wal-dir", empty.path().to_str().unwrap()], "at least 0.\n");
        }
        if archive.ends_with("killed.tar.gz") {
            fs::remove_dir_all(data_dir.join("member/store")).unwrap();
            assert_eq!(saved(&[], "left out: 0.\n"), whole, "{}", archive.display());
        }
    }
}
