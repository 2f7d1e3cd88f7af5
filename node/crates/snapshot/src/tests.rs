//! Turns a store into a snapshot and back.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use kuorum_proto::authpb;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply;
use kuorum_state::auth::{Auth, AuthState};
use kuorum_state::cluster::{self, ClusterId, Member, MemberId, MemberIdentity, Members};
use kuorum_state::lease::{LeaseId, LeaseInfo, Leases};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::query::{Change, PreviousVersion, RangeQuery};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{self, HistoryLimit, LastApplied, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::Storage;
use kuorum_wal::{Index, Term};

use super::{HashingWriter, PreparedSnapshot, RestoreError, RestoreSource, RestoreTarget, SnapshotStatus, fingerprint};
use crate::encryption::DecryptionKeys;

const APPLIED: LastApplied = LastApplied { index: Index::new(3), term: Term::new(2) };

fn members() -> Members {
    Members::new(vec![Member::unstarted(MemberId(7), vec!["http://a:1".into()], false)])
}

fn opened(dir: &Path) -> (Store, StoreWriter) {
    let floor = CompactionFloor::new();
    let storage = Storage::open(&dir.join("store"), floor.filters()).unwrap();
    let (store, writer, _) = mvcc::open(storage, floor, MvccOptions::small(dir.join("index"), 100)).unwrap();
    (store, writer)
}

/// Makes a state with authentication on, and one role.
fn users() -> AuthState {
    let permission = authpb::Permission { key: "k".into(), range_end: "l".into(), ..authpb::Permission::default() };
    let role = authpb::Role { name: "reader".into(), key_permission: vec![permission] };
    let user = authpb::User { name: "root".into(), password: "$2a$".into(), roles: vec!["root".into()], options: None };
    let etcd = kuorum_state::auth::EtcdAuth { is_enabled: true, revision: 9, users: vec![user], roles: vec![role] };
    AuthState::from_etcd(etcd).unwrap()
}

/// Makes a store whose keys are written, rewritten, deleted and created anew. It has a lease and an alarm, and is
/// compacted at revision 70.
fn filled(dir: &Path) -> Store {
    let (store, mut writer) = opened(dir);
    for (name, record) in members().to_records() {
        writer.sys_put(name, record);
    }
    let record = Leases::new(1).grant(LeaseId(5), 600).unwrap().1;
    writer.sys_put(&record.name, record.value.unwrap());
    let alarms = Alarms::default();
    alarms.activate(7, 1);
    writer.sys_put(kuorum_state::alarm::RECORD_KEY, alarms.to_record());
    for (name, record) in users().to_records() {
        writer.sys_put(&name, record);
    }
    for number in 0..150_u8 {
        let mut txn = writer.txn();
        // The keys hold zero bytes, which the record encoding escapes.
        let key = [b'k', 0, number % 20].to_vec();
        match number % 7 {
            3 => drop(txn.delete_range(&key, b"")),
            lease => {
                txn.put(key.into(), vec![number; usize::from(number) * 40].into(), if lease == 0 { 5 } else { 0 });
                txn.put(vec![b'x', number % 3].into(), "".into(), 0);
            }
        }
        txn.finish();
    }
    writer.compact(Revision(70)).unwrap();
    writer.commit(LastApplied { index: Index::new(200), term: Term::new(4) }).unwrap();
    store
}

fn saved(store: &Store, dir: &Path) -> std::path::PathBuf {
    let path = dir.join("saved.db");
    let outgoing = PreparedSnapshot::read(store, dir, &|| true).unwrap();
    let bytes = outgoing.file_bytes();
    let (mut file, hash) = outgoing.write(HashingWriter::new(File::create(&path).unwrap())).unwrap().finish();
    assert_eq!(file.metadata().unwrap().len(), bytes);
    file.write_all(&hash).unwrap();
    path
}

#[test]
fn the_hash_of_a_live_database_is_that_of_its_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled(dir.path());
    let database = super::LiveDatabase(saved(&store, dir.path()));
    let hash = |at, compacted| database.hash(Revision(at), Revision(compacted), &|| true).unwrap();
    for at in [70, 71, 100, store.revision().0] {
        assert_eq!(hash(at, 70), Some(store.hash(at).unwrap().hash), "at {at}");
    }
    assert_eq!(hash(100, 60), None);
}

fn restored(file: &Path, dir: &Path, bump: u64) -> super::RestoreSummary {
    restore(file, dir, bump).unwrap()
}

fn restore(file: &Path, dir: &Path, bump: u64) -> Result<super::RestoreSummary, RestoreError> {
    let members = members();
    let identity = MemberIdentity { cluster_id: ClusterId(1), member_id: MemberId(7) };
    let owner =
        RestoreTarget { identity, is_new_cluster: true, members: &members, applied: APPLIED, ttl_seconds_min: 1 };
    let options = MvccOptions::small(dir.join("index"), 100);
    RestoreSource::open(file, false, &DecryptionKeys::default())?.restore(
        &owner,
        bump,
        dir,
        &dir.join("store"),
        options,
    )
}

/// Reads everything that clients can read from a store.
fn observable_state(store: &Store) -> impl PartialEq + std::fmt::Debug {
    let read = |revision| {
        let query = RangeQuery { key: "\0".into(), range_end: "\0".into(), revision, ..RangeQuery::default() };
        store.range(&query).map(|answer| answer.kvs).map_err(|error| error.to_string())
    };
    let reads: Vec<_> = (69..=store.revision().0).map(read).collect();
    let limit = HistoryLimit { revisions_max: 1_000, bytes_max: 1 << 30, records_max: 1_000 };
    let history = store.history(Revision(71), store.revision(), limit, &mut |_| true).unwrap();
    let is_new = |previous| matches!(previous, PreviousVersion::Absent);
    let change = |change: Change| (change.id, change.kind, change.kv, is_new(change.previous));
    let changes: Vec<_> = history.changes.into_iter().map(change).collect();
    (reads, changes, store.hash(0).unwrap().hash, store.hash(75).unwrap().hash)
}

#[test]
fn a_store_round_trips_through_its_snapshot() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = filled(from.path());
    let file = saved(&store, from.path());
    let contents = SnapshotStatus::read(&file).unwrap();
    let figures = (contents.revision, contents.keys as u64, contents.version.as_str());
    assert_eq!(figures, (store.revision(), store.key_count(), "3.7.0"));

    let restored = restored(&file, to.path(), 0);
    let (copy, writer) = opened(to.path());
    assert_eq!((restored.revision, restored.compacted), (store.revision(), Revision(70)));
    assert_eq!((restored.keys, restored.hash), (store.key_count(), store.hash(0).unwrap().hash));
    assert_eq!(observable_state(&copy), observable_state(&store));
    let (leases, alarms) = (Leases::new(1), Alarms::default());
    apply::recover(&copy, &leases, &alarms, &PluginRegistry::default()).unwrap();
    let (info, keys) = (leases.time_to_live(LeaseId(5), 0, Term::new(1)), leases.keys(LeaseId(5)).unwrap());
    assert_eq!(info.unwrap(), LeaseInfo { granted_ttl_seconds: 600, remaining_ttl_seconds: 599 });
    assert!(!keys.is_empty() && alarms.no_space());
    let auth = Auth::default();
    apply::auth::recover(&copy, &auth).unwrap();
    assert_eq!(*auth.view(), users());
    assert!(copy.sys_get(cluster::IDENTITY_KEY).unwrap().is_some());
    // The copy and the original must behave alike afterwards.
    for (store, mut writer) in [(copy, writer), opened_again(store, from.path())] {
        writer.compact(Revision(100)).unwrap();
        writer.commit(APPLIED).unwrap();
        store.compact_physically(Revision(100), &mut || {}).unwrap();
        store.defragment().unwrap();
        let freed = store.freed_bytes();
        assert!(freed > 0 && store.in_use_bytes() < 1 << 20, "{freed}");
    }
}

fn opened_again(store: Store, dir: &Path) -> (Store, StoreWriter) {
    drop(store);
    opened(dir)
}

#[test]
fn a_bump_compacts_all_and_shows_in_the_next_snapshot() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = filled(from.path());
    let newest = store.revision();
    let raised = Revision(newest.0 + 1_000);
    let first = restored(&saved(&store, from.path()), to.path(), 1_000);
    assert_eq!((first.revision, first.compacted, first.keys), (raised, raised, store.key_count()));
    let (copy, _writer) = opened(to.path());
    let again = tempfile::tempdir().unwrap();
    let file = saved(&copy, to.path());
    assert_eq!(SnapshotStatus::read(&file).unwrap().revision, raised);
    let second = restored(&file, again.path(), 0);
    assert_eq!((second.revision, second.compacted, second.keys), (raised, raised, store.key_count()));
    assert_eq!(second.hash, first.hash);
}

#[test]
fn revisions_that_are_nearly_used_up_are_refused() {
    let [from, to, again] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let store = filled(from.path());
    let file = saved(&store, from.path());
    let left = u64::try_from(Revision::RESTORED_MAX.0 - store.revision().0).unwrap();
    assert!(matches!(restore(&file, to.path(), left + 1), Err(RestoreError::BumpTooLarge)));
    assert_eq!(restored(&file, to.path(), left).revision, Revision::RESTORED_MAX);
    let (copy, mut writer) = opened(to.path());
    let mut txn = writer.txn();
    txn.put("a".into(), "".into(), 0);
    txn.finish();
    writer.commit(APPLIED).unwrap();
    let refused = restore(&saved(&copy, to.path()), again.path(), 0).unwrap_err();
    assert!(
        matches!(refused, RestoreError::RevisionsExhausted { revision } if revision == Revision::RESTORED_MAX.next()),
        "{refused}"
    );
}

#[test]
fn a_cancelled_snapshot_stops() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = opened(dir.path());
    members().to_records().into_iter().for_each(|(name, record)| writer.sys_put(name, record));
    for number in 0..2_000 {
        let mut txn = writer.txn();
        txn.put(number.to_string().into(), "".into(), 0);
        txn.finish();
    }
    writer.commit(APPLIED).unwrap();
    assert!(matches!(PreparedSnapshot::read(&store, dir.path(), &|| false), Err(super::SnapshotError::Cancelled)));
}

#[test]
fn fingerprints_differ_for_the_same_transaction_id() {
    let [one, other] = ["1", "2"].map(|value| {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut writer) = opened(dir.path());
        members().to_records().into_iter().for_each(|(name, record)| writer.sys_put(name, record));
        let mut txn = writer.txn();
        txn.put("a".into(), value.into(), 0);
        txn.finish();
        writer.commit(APPLIED).unwrap();
        fingerprint(&saved(&store, dir.path())).unwrap()
    });
    assert!(one.starts_with("2 ") && other.starts_with("2 ") && one != other, "{one}, {other}");
}

#[test]
fn what_is_no_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = saved(&filled(dir.path()), dir.path());
    let whole = std::fs::read(&file).unwrap();
    let opened = |bytes: &[u8], skip| {
        std::fs::write(&file, bytes).unwrap();
        RestoreSource::open(&file, skip, &DecryptionKeys::default()).err()
    };
    assert!(matches!(opened(&whole[..whole.len() - 32], false), Some(RestoreError::NoHash)));
    assert!(opened(&whole[..whole.len() - 32], true).is_none());
    assert!(matches!(opened(&whole[..5_000], true), Some(RestoreError::File(_))));
    assert!(matches!(opened(b"", false), Some(RestoreError::File(_))));
    assert!(matches!(
        RestoreSource::open(&dir.path().join("none"), false, &DecryptionKeys::default()).err(),
        Some(RestoreError::Open(_))
    ));
}
