//! Makes a snapshot of the store.
//!
//! The store is read as of one commit, and its history is sorted by revision on disk. Old tables are kept only until
//! then. Large values are not copied. They are read while the file is written, so their files stay until it ends.
//! Without space for the sort, the whole history is read from the store meanwhile. That is slower, and keeps the old
//! tables too.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_base::warn;

use kuorum_proto::leasepb::Lease;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth;
use kuorum_state::cluster::{self, Members};
use kuorum_state::lease::{Leases, StoredLease};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{
    ExportedVersion, HeldFiles, LargeValues, LastApplied, SortedAs, SortedVersions, Store, StoreExport,
};
use kuorum_store::storage::StorageError;
use prost::Message as _;

use super::bolt::{BoltWriteError, BoltWriter, FileLayout, RecordSize};
use super::etcd::{self, EncodedKeyValue};
use super::policy::{self, PolicyRecords};

/// How many versions are read between two checks for cancellation.
const VERSIONS_PER_CHECK: u64 = 1_024;
/// The largest store whose history is sorted on a full disk too, in bytes. It is likely to fit into the sorter's
/// memory.
const SMALL_STORE_BYTES: u64 = 16 << 20;

/// A snapshot that is ready to be written.
pub struct PreparedSnapshot {
    /// The store's revision in this snapshot.
    pub revision: Revision,
    /// The last Raft entry in this snapshot.
    pub applied: LastApplied,
    history: KeyBucketSource,
    /// The bucket of the policy, if there is one.
    policy: Option<PolicyRecords>,
    /// All other buckets.
    buckets: Vec<SmallBucket>,
    layout: FileLayout,
    /// The value files that it reads, for a caller that must bound their time.
    pub held_files: Option<HeldFiles>,
}

/// The source of the bucket `key`: the MVCC history in revision order.
struct KeyBucketSource {
    versions: Versions,
    revision: Revision,
    compacted: Revision,
    /// A put whose value begins with these bytes becomes a deletion.
    placeholder: Option<Bytes>,
}

/// The versions of a store that belong into its snapshot.
enum Versions {
    Sorted(SortedVersions),
    Unsorted(Arc<StoreExport>),
}

/// Receives the key of a record, and the parts of its value.
type RecordSink<'a> = &'a mut dyn FnMut(&[u8], &[&[u8]]) -> Result<(), SnapshotError>;

/// The keys and values of a bucket.
type BucketRecords = Vec<(Vec<u8>, Vec<u8>)>;

/// A bucket that fits into memory: any but the history and the policy.
struct SmallBucket {
    name: &'static str,
    records: BucketRecords,
}

#[derive(Debug)]
pub enum SnapshotError {
    Storage(StorageError),
    /// An I/O error while sorting the history.
    Sorting(io::Error),
    Writing(BoltWriteError),
    /// The caller cancelled the snapshot.
    Cancelled,
}

impl From<StorageError> for SnapshotError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        Self::Sorting(error)
    }
}

impl From<BoltWriteError> for SnapshotError {
    fn from(error: BoltWriteError) -> Self {
        Self::Writing(error)
    }
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(error) if error.is_corruption() || error.is_unreadable() => write!(
                f,
                "{error}; use another member, or stop this one and save its intact data with `kuorum snapshot salvage`"
            ),
            Self::Storage(error) => error.fmt(f),
            Self::Sorting(error) => write!(f, "sorting the key history on disk failed: {error}"),
            Self::Writing(error) => error.fmt(f),
            Self::Cancelled => write!(f, "the snapshot was cancelled"),
        }
    }
}

impl std::error::Error for SnapshotError {}

impl PreparedSnapshot {
    /// Reads the store as of its last commit. Sorts a large history in a file in `dir`, if that fits. Stops early when
    /// `is_wanted` returns false.
    pub fn read(store: &Store, dir: &Path, is_wanted: &dyn Fn() -> bool) -> Result<Self, SnapshotError> {
        Self::prepare(store, SortedAs::Pointers, None, dir, is_wanted)
    }

    /// Reads the store as of its last commit, and turns each put whose value begins with `placeholder` into a deletion.
    /// Sorts a large history in a file in `dir`, if that fits. Stops early when `is_wanted` returns false.
    pub fn read_without(
        store: &Store,
        placeholder: Option<Bytes>,
        dir: &Path,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Self, SnapshotError> {
        Self::prepare(store, SortedAs::Values, placeholder, dir, is_wanted)
    }

    /// Reads the store, sorts its history, and plans the layout of the file.
    fn prepare(
        store: &Store,
        sorted_as: SortedAs,
        placeholder: Option<Bytes>,
        dir: &Path,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Self, SnapshotError> {
        let export = Arc::new(store.export()?);
        let StoreExport { revision, applied, compacted, .. } = *export;
        let mut buckets = small_buckets(&export)?;
        let policy = PolicyRecords::read(&export, dir)?;
        let held_files = store.held_files(&export);

        let versions = Versions::of(export, store, sorted_as, dir, is_wanted)?;
        assert!(
            placeholder.is_none() || sorted_as == SortedAs::Values,
            "zeros would hide a placeholder from the layout"
        );
        let history = KeyBucketSource { versions, revision, compacted, placeholder };

        // The layout must have the buckets in the order in which `write` writes them.
        let mut layout = FileLayout::default();
        let written = history.plan(&mut layout, is_wanted)?;
        if let Some(policy) = &policy {
            layout.bucket(etcd::POLICY);
            policy.visit(&mut |key, value| {
                layout.record(RecordSize::of(key, value));
                Ok(())
            })?;
        }

        let meta = buckets.iter_mut().find(|bucket| bucket.name == etcd::META).expect("every snapshot has it");
        meta.records.push((etcd::POLICY_SEAL.to_vec(), policy::seal(policy.as_ref(), written)?));
        for bucket in &mut buckets {
            bucket.records.sort_unstable();
            layout.bucket(bucket.name);
            for (key, value) in &bucket.records {
                layout.record(RecordSize::of(key, value));
            }
        }

        Ok(Self { revision, applied, history, policy, buckets, layout, held_files })
    }

    /// Returns the size of the file, without the trailing hash.
    pub fn file_bytes(&self) -> u64 {
        self.layout.file_bytes()
    }

    /// Writes the file. The caller appends the SHA-256.
    pub fn write<W: Write>(self, out: W) -> Result<W, SnapshotError> {
        let mut writer = BoltWriter::new(self.layout, out)?;

        writer.bucket(etcd::KEY)?;
        let mut value = Vec::new();
        self.history.visit(LargeValues::Read, &|| true, &mut |key, parts| {
            value.clear();
            for part in parts {
                value.extend_from_slice(part);
            }
            Ok(writer.record(RecordSize::of(key, &value), key, &value)?)
        })?;

        if let Some(policy) = &self.policy {
            writer.bucket(etcd::POLICY)?;
            policy.visit(&mut |key, value| Ok(writer.record(RecordSize::of(key, value), key, value)?))?;
        }

        for bucket in &self.buckets {
            writer.bucket(bucket.name)?;
            for (key, value) in &bucket.records {
                writer.record(RecordSize::of(key, value), key, value)?;
            }
        }
        Ok(writer.finish()?)
    }
}

impl Versions {
    /// Sorts the versions of an export of `store`, if `dir` has the space for that. Otherwise leaves them unsorted.
    fn of(
        export: Arc<StoreExport>,
        store: &Store,
        sorted_as: SortedAs,
        dir: &Path,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Self, SnapshotError> {
        let is_small = store.in_use_bytes() <= SMALL_STORE_BYTES;
        let has_space = is_small || store.sort_disk_bytes(sorted_as) <= disk_reserve::available_bytes(dir);
        let sorted = if has_space {
            export.sort_by_revision(dir, sorted_as, &mut cancellation_check(is_wanted))
        } else {
            Err(SnapshotError::Sorting(io::ErrorKind::StorageFull.into()))
        };

        match sorted {
            Ok(sorted) => Ok(Self::Sorted(sorted)),
            Err(SnapshotError::Sorting(error)) => {
                warn!("a snapshot takes longer, since its history can't be sorted on disk", error = error.to_string());
                Ok(Self::Unsorted(export))
            }
            Err(error) => Err(error),
        }
    }

    /// Visits the versions in revision order.
    fn visit(
        &self,
        large_values: LargeValues,
        visit: &mut dyn FnMut(ExportedVersion<'_>) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        match self {
            Self::Sorted(versions) => versions.visit(large_values, visit),
            Self::Unsorted(export) => export.visit_by_revision(visit),
        }
    }
}

/// Returns a function to call for each version. It fails soon after `is_wanted` has turned false.
fn cancellation_check(is_wanted: &dyn Fn() -> bool) -> impl FnMut() -> Result<(), SnapshotError> {
    let mut count = 0_u64;
    move || {
        count += 1;
        if count.is_multiple_of(VERSIONS_PER_CHECK) && !is_wanted() { Err(SnapshotError::Cancelled) } else { Ok(()) }
    }
}

impl KeyBucketSource {
    /// Adds the bucket `key` to the layout, without reading large values. Returns the revision of the newest write.
    fn plan(&self, layout: &mut FileLayout, is_wanted: &dyn Fn() -> bool) -> Result<Revision, SnapshotError> {
        let mut written = Revision(0);
        layout.bucket(etcd::KEY);
        self.visit(LargeValues::Zeroed, is_wanted, &mut |key, parts| {
            let value_bytes = parts.iter().map(|part| part.len()).sum();
            // An empty record marks a revision bump, which is not a write.
            if value_bytes > 0
                && let Some((id, _)) = etcd::parse_change_key(key)
            {
                written = id.main;
            }
            layout.record(RecordSize { key: key.len(), value: value_bytes });
            throttle::pause_if_due();
            Ok(())
        })?;
        Ok(written)
    }

    /// Passes the records of the bucket `key` to `sink`, in revision order.
    fn visit(
        &self,
        large_values: LargeValues,
        is_wanted: &dyn Fn() -> bool,
        sink: RecordSink<'_>,
    ) -> Result<(), SnapshotError> {
        let Self { revision, compacted, .. } = *self;
        let mut encoded = EncodedKeyValue::default();
        let mut newest = Revision(0);
        let mut check_wanted = cancellation_check(is_wanted);

        self.versions.visit(large_values, &mut |mut version| {
            check_wanted()?;
            if let Some(placeholder) = &self.placeholder
                && version.value.is_some_and(|record| record.value.starts_with(placeholder))
            {
                // The put becomes a deletion, and compacted history has no deletions.
                if version.id.main < compacted {
                    return Ok(());
                }
                version.value = None;
            }

            newest = newest.max(version.id.main);
            encoded.set(&version);
            let value = version.value.map_or(&[][..], |record| record.value);
            sink(&etcd::change_key(version.id, version.value.is_none()), &[&encoded.head, value, &encoded.tail])
        })?;

        if newest < revision && revision > Revision::INITIAL {
            // A restore bumped the revision above the last change. etcd then writes a record without a value, which
            // shows the revision to its tools.
            sink(&etcd::change_key(ChangeId { main: revision, sub: 0 }, false), &[])?;
        }
        Ok(())
    }
}

/// Makes etcd's buckets except `key`, from the store's records of members, alarms, leases and users.
fn small_buckets(export: &StoreExport) -> Result<Vec<SmallBucket>, StorageError> {
    let members = read_members(export)?;
    let alarms = alarm_records(export)?;
    let leases = lease_records(export)?;

    let versions = export.sys_get(cluster::VERSIONS_KEY)?;
    members.recover_versions(versions.as_deref()).map_err(|_| corrupt("the versions' record"))?;
    let cluster_version = members.versions().cluster.to_string();

    let auth_state = auth::AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?)
        .ok_or_else(|| corrupt("a record of a user or a role"))?;
    let auth_records = vec![
        record_of(etcd::AUTH_ENABLED, &[u8::from(auth_state.is_enabled())]),
        record_of(etcd::AUTH_REVISION, &auth_state.revision().to_be_bytes()),
    ];
    let [users, roles] = auth_state.to_etcd();

    let removed = members.removed().into_iter().map(|id| (etcd::member_key(id), etcd::REMOVED.to_vec()));
    let buckets = [
        (etcd::META, meta_records(export, &members)),
        (etcd::LEASE, leases),
        (etcd::ALARM, alarms),
        (etcd::MEMBERS, members.list().iter().map(etcd::member).collect()),
        (etcd::MEMBERS_REMOVED, removed.collect()),
        (etcd::CLUSTER, vec![record_of(etcd::CLUSTER_VERSION, cluster_version.as_bytes())]),
        (etcd::AUTH, auth_records),
        (etcd::AUTH_USERS, users),
        (etcd::AUTH_ROLES, roles),
    ];
    Ok(buckets.into_iter().map(|(name, records)| SmallBucket { name, records }).collect())
}

/// Reads the current and the removed members from the store.
fn read_members(export: &StoreExport) -> Result<Members, StorageError> {
    let current = export.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
    let removed = export.sys_get(cluster::REMOVED_KEY)?;
    Members::from_records(&current, removed.as_deref()).map_err(|_| corrupt("the list of members"))
}

/// Makes the records of the bucket `alarm`. etcd stores each alarm in the key, with an empty value.
fn alarm_records(export: &StoreExport) -> Result<BucketRecords, StorageError> {
    let alarms = Alarms::default();
    if !alarms.recover(&export.sys_get(alarm::RECORD_KEY)?.unwrap_or_default()) {
        return Err(corrupt("the alarms' record"));
    }
    Ok(alarms.list(0).iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect())
}

/// Makes the records of the bucket `lease`.
fn lease_records(export: &StoreExport) -> Result<BucketRecords, StorageError> {
    let mut records = Vec::new();
    for (name, value) in &export.sys_scan(Leases::record_prefix())? {
        let stored = StoredLease::from_record(name, value).ok_or_else(|| corrupt("a lease's record"))?;
        let lease = Lease { id: stored.id.0, ttl: stored.ttl_seconds, remaining_ttl: stored.remaining_ttl_seconds };
        records.push((lease.id.to_be_bytes().to_vec(), lease.encode_to_vec()));
    }
    Ok(records)
}

fn corrupt(what: &'static str) -> StorageError {
    StorageError::CorruptRecord { what }
}

/// Makes the records of the bucket `meta`, except the policy's seal.
fn meta_records(export: &StoreExport, members: &Members) -> BucketRecords {
    let LastApplied { index, term } = export.applied;
    let mut records = vec![
        record_of(etcd::CONSISTENT_INDEX, &index.get().to_be_bytes()),
        record_of(etcd::TERM, &term.get().to_be_bytes()),
        record_of(etcd::CONF_STATE, &etcd::conf_state(&members.snapshot_mark(index, term))),
        record_of(etcd::STORAGE_VERSION, members.versions().cluster.to_string().as_bytes()),
    ];

    if export.compacted.0 > 0 {
        let compacted = etcd::revision(export.compacted);
        records.push(record_of(etcd::SCHEDULED_COMPACTION, &compacted));
        records.push(record_of(etcd::FINISHED_COMPACTION, &compacted));
    }
    records
}

fn record_of(key: &[u8], value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.to_vec())
}
