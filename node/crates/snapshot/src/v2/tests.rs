//! Writes data directories as etcd 3.4 does, and reads their members and v2 keys.

use std::path::PathBuf;
use std::sync::Arc;

use kuorum_proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use kuorum_proto::raftpb::{ConfChange, ConfChangeType, ConfState, SnapshotMetadata};
use kuorum_wal::{FileDisk, HardState, Log, LogOptions, Metadata, SnapshotMark};
use serde_json::{Value, json};

use super::super::bolt::{BoltWriter, FileLayout, RecordSize};
use super::super::{DATABASE_FILE, EtcdDataDir};
use super::*;

const TERM: Term = Term::new(2);

struct FakeEtcd {
    dir: tempfile::TempDir,
    log: Log,
    /// The last entry in the database.
    applied: Index,
    /// The ids in the buckets `members` and `members_removed`.
    records: [Vec<u64>; 2],
}

impl FakeEtcd {
    /// Makes member 1 of a cluster that was restored from one of 7 and 8. That one had removed a member 2.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FileDisk::open(&dir.path().join("wal")).unwrap());
        let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
        let log = Log::create(disk, Metadata { node_id: 1, cluster_id: 1, data_dir: 0 }, options);
        Self { dir, log: log.unwrap(), applied: Index::new(0), records: [vec![7, 8], vec![2]] }
    }

    fn append(&mut self, kind: EntryKind, data: Vec<u8>) {
        let entry = LogEntry { term: TERM, index: self.log.last_index().next(), kind, data: data.into() };
        let state = HardState { term: TERM, vote: 0, commit: entry.index };
        self.log.append(&[entry], Some(&state), false).unwrap();
    }

    fn change(&mut self, kind: ConfChangeType, id: u64, mut context: Value) {
        context["id"] = id.into();
        let context = Some(context.to_string().into());
        let change = ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context };
        self.append(EntryKind::ConfChange, change.encode_to_vec());
    }

    fn add(&mut self, id: u64, url: &str) {
        self.change(ConfChangeType::ConfChangeAddNode, id, json!({"peerURLs": [url]}));
    }

    fn add_learner(&mut self, id: u64, url: &str) {
        self.change(ConfChangeType::ConfChangeAddLearnerNode, id, json!({"peerURLs": [url], "isLearner": true}));
    }

    fn propose(&mut self, request: &V2Request) {
        self.append(EntryKind::Normal, request.encode_to_vec());
    }

    /// Writes a key of the v3 API. Only this moves the index in the database.
    fn put(&mut self) {
        let put = Some(PutRequest { key: "k".into(), ..PutRequest::default() });
        self.append(EntryKind::Normal, InternalRaftRequest { put, ..InternalRaftRequest::default() }.encode_to_vec());
        self.applied = self.log.last_index();
    }

    /// Saves a v2 store as of the last entry. Each member is an id and a URL.
    fn save(&mut self, [voters, learners]: [&[(u64, &str)]; 2], removed: &[u64], keys: &Value) -> PathBuf {
        let member = |(id, url): &(u64, &str)| {
            let (raft, name) = (json!({"peerURLs": [url]}), json!({"name": format!("m{id}")}));
            let parts = json!({"raftAttributes": raft.to_string(), "attributes": name.to_string()});
            (format!("{id:x}"), parts)
        };
        let members: Value = voters.iter().chain(learners).map(member).collect();
        let removed: Value = removed.iter().map(|id| (format!("{id:x}"), "")).collect();
        let root = node(&json!({"0": {"members": members, "removed_members": removed, "version": "3.4.0"}, "1": keys}));
        let ids = |members: &[(u64, &str)]| members.iter().map(|(id, _)| *id).collect();
        let conf_state = Some(ConfState { voters: ids(voters), learners: ids(learners), ..ConfState::default() });
        let index = self.log.last_index();
        let metadata = Some(SnapshotMetadata { conf_state, index: Some(index.get()), term: Some(TERM.get()) });
        let content =
            raftpb::Snapshot { data: Some(json!({"Root": root}).to_string().into()), metadata }.encode_to_vec();
        let frame = snappb::Snapshot { crc: Some(crc32c::crc32c(&content)), data: Some(content.into()) };
        let path = self.dir.path().join(format!("{:016x}-{:016x}.snap", TERM.get(), index.get()));
        fs::write(&path, frame.encode_to_vec()).unwrap();
        self.log.mark_snapshot(&SnapshotMark { index, term: TERM, ..SnapshotMark::default() }).unwrap();
        self.applied = index;
        path
    }

    fn stopped(&self, bytes_max: u64) -> EtcdDataDir {
        let member = |id: &u64| etcd::member(&Member::unstarted(MemberId(*id), vec![format!("old{id}")], false));
        let removed = |id: &u64| (etcd::member_key(MemberId(*id)), etcd::REMOVED.to_vec());
        let buckets: [(&str, Vec<_>); 5] = [
            (etcd::CLUSTER, vec![(etcd::CLUSTER_VERSION.to_vec(), b"3.4.0".to_vec())]),
            (etcd::KEY, Vec::new()),
            (etcd::MEMBERS, self.records[0].iter().map(member).collect()),
            (etcd::MEMBERS_REMOVED, self.records[1].iter().map(removed).collect()),
            (etcd::META, vec![(etcd::CONSISTENT_INDEX.to_vec(), self.applied.get().to_be_bytes().to_vec())]),
        ];
        let mut plan = FileLayout::default();
        for (name, records) in &buckets {
            plan.bucket(name);
            records.iter().for_each(|(key, value)| plan.record(RecordSize::of(key, value)));
        }
        let mut writer = BoltWriter::new(plan, Vec::new()).unwrap();
        for (name, records) in &buckets {
            writer.bucket(name).unwrap();
            records.iter().for_each(|(key, value)| writer.record(RecordSize::of(key, value), key, value).unwrap());
        }
        fs::write(self.dir.path().join(DATABASE_FILE), writer.finish().unwrap()).unwrap();
        EtcdDataDir::open(self.dir.path(), &self.dir.path().join("wal"), bytes_max).unwrap()
    }

    /// Compares the entry, the members and the removed ones, however many entries memory holds.
    fn check(&self, expected: &str) {
        for bytes_max in [0, 1 << 20] {
            let (applied, members) = self.stopped(bytes_max).applied_and_members().unwrap();
            let shown = |member: &Member| {
                let role = if member.is_learner { " learner" } else { "" };
                format!("{}={}@{}{role}", member.id, member.name, member.peer_urls.concat())
            };
            let listed: Vec<String> = members.list().iter().map(shown).collect();
            let removed: Vec<u64> = members.removed().iter().map(|id| id.0).collect();
            assert_eq!(format!("{}: {}; {removed:?}", applied.index, listed.join(", ")), expected);
        }
    }

    fn keys(&self) -> Vec<String> {
        self.stopped(0).v2.keys().into_iter().collect()
    }
}

/// Turns objects into directories, and texts into keys.
fn node(tree: &Value) -> Value {
    match tree.as_object() {
        Some(children) => {
            let children: Value = children.iter().map(|(name, child)| (name.clone(), node(child))).collect();
            json!({"Value": "", "Children": children})
        }
        None => json!({"Value": tree, "Children": null}),
    }
}

fn request(method: &str, path: &str) -> V2Request {
    V2Request { method: method.to_owned(), path: path.to_owned().into(), ..V2Request::default() }
}

#[test]
fn members_come_from_the_snap_file_and_later_changes() {
    let mut etcd = FakeEtcd::new();
    [(1, "a"), (2, "b"), (3, "c")].into_iter().for_each(|(id, url)| etcd.add(id, url));
    etcd.save([&[(1, "a"), (2, "b"), (3, "c")], &[]], &[], &json!({}));
    etcd.check("3: 1=m1@a, 2=m2@b, 3=m3@c; []");

    etcd.change(ConfChangeType::ConfChangeRemoveNode, 3, json!({}));
    etcd.change(ConfChangeType::ConfChangeUpdateNode, 2, json!({"peerURLs": ["moved"]}));
    etcd.add_learner(4, "d");
    etcd.propose(&V2Request { value: r#"{"name":"fourth"}"#.into(), ..request("PUT", "/0/members/4/attributes") });
    // etcd refuses these: a second learner, a URL that is taken, and an id that was removed.
    etcd.add_learner(5, "e");
    etcd.add(6, "a");
    etcd.add(3, "c");
    etcd.put();
    etcd.check("11: 1=m1@a, 2=m2@moved, 4=fourth@d learner; [3]");

    etcd.change(ConfChangeType::ConfChangeAddNode, 4, json!({"isPromote": true}));
    etcd.check("12: 1=m1@a, 2=m2@moved, 4=fourth@d; [3]");
}

#[test]
fn changes_after_a_write_that_is_not_in_the_database_are_left_to_the_wal() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    etcd.add(2, "b");
    etcd.check("2: 1=@a, 2=@b; []");
    etcd.put();
    etcd.add(3, "c");
    etcd.applied = Index::new(0);
    etcd.check("2: 1=@a, 2=@b; []");
}

#[test]
fn a_second_learner_counts_if_etcd_has_written_it() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    etcd.add_learner(3, "c");
    etcd.add_learner(4, "d");
    etcd.records[0] = vec![1, 3, 4];
    etcd.check("3: 1=@a, 3=@c learner, 4=@d learner; []");
}

#[test]
fn a_corrupt_snap_file_is_skipped() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    let older = etcd.save([&[(1, "a")], &[]], &[], &json!({}));
    etcd.add_learner(3, "c");
    let newer = etcd.save([&[(1, "a")], &[(3, "c")]], &[9], &json!({}));
    etcd.put();
    etcd.check("3: 1=m1@a, 3=m3@c learner; [9]");

    let mut bytes = fs::read(&newer).unwrap();
    let at = bytes.windows(2).position(|pair| pair == b"m3").unwrap();
    bytes[at] = b'n';
    fs::write(&newer, bytes).unwrap();
    etcd.check("3: 1=m1@a, 3=@c learner; []");
    fs::remove_file(older).unwrap();
    etcd.check("3: 1=@a, 3=@c learner; []");
}

#[test]
fn members_are_not_guessed_across_a_gap_in_the_log() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    etcd.save([&[(1, "a")], &[]], &[], &json!({}));
    // The leader sends its store.
    etcd.log.restart_at(&SnapshotMark { index: Index::new(50), term: TERM, ..SnapshotMark::default() }, None).unwrap();
    let received = etcd.save([&[(1, "a"), (3, "c")], &[]], &[], &json!({}));
    etcd.put();
    etcd.check("51: 1=m1@a, 3=m3@c; []");
    fs::remove_file(received).unwrap();
    let refused = etcd.stopped(0).applied_and_members().err().expect("a refusal").to_string();
    assert!(refused.contains("no intact .snap file says who the members are"), "{refused}");
}

#[test]
fn keys_of_the_v2_api_are_found_in_the_snap_file_and_the_log() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    etcd.propose(&request("PUT", "/0/version"));
    etcd.propose(&request("QGET", "/1/read"));
    etcd.put();
    assert_eq!(etcd.keys(), [""; 0]);

    etcd.save(
        [&[(1, "a")], &[]],
        &[],
        &json!({"net": {"config": "1", "subnets": {}}, "gone": {"a": "1"}, "gone2": "1"}),
    );
    assert_eq!(etcd.keys(), ["/gone/a", "/gone2", "/net/config", "/net/subnets"]);
    etcd.propose(&V2Request { is_recursive: true, ..request("DELETE", "/1/gone") });
    etcd.propose(&V2Request { previous_index: 1, ..request("DELETE", "/1/net/config") });
    etcd.propose(&V2Request { must_exist: true, ..request("PUT", "/1/missing") });
    etcd.propose(&request("POST", "/1/queue"));
    etcd.append(EntryKind::Normal, WrappedRequest { request: Some(request("PUT", "/1/wrapped")) }.encode_to_vec());
    etcd.put();
    assert_eq!(etcd.keys(), ["/gone2", "/net/config", "/net/subnets", "/queue", "/wrapped"]);
}

#[test]
fn deep_directories_do_not_hide_the_members() {
    let mut etcd = FakeEtcd::new();
    etcd.add(1, "a");
    etcd.save([&[(1, "a")], &[]], &[], &(0..80).fold(json!("1"), |below, _| json!({"d": below})));
    etcd.check("1: 1=m1@a; []");
    assert_eq!(etcd.keys(), ["(directories nested too deep to list)"]);
}
