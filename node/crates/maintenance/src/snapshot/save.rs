//! Makes a snapshot of the store.
//!
//! The store is read once, as of one commit. Its history is sorted by revision on disk. Old tables and value files are
//! kept only until then. After that a client may take the snapshot as slowly as it likes.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;

use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_proto::etcdserverpb::AlarmMember;
use kuorum_proto::leasepb::Lease;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth;
use kuorum_state::cluster::{self, Members};
use kuorum_state::lease::{Leases, StoredLease};
use kuorum_store::external_sort::{ExternalSorter, RUN_BYTES_MAX, SortedRecords};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{ExportedVersion, LastApplied, Store, StoreExport};
use kuorum_store::storage::StorageError;
use prost::Message as _;

use super::bolt::{BoltWriteError, BoltWriter, FileLayout, RecordSize};
use super::etcd::{self, EncodedKeyValue};
use super::policy;

/// How many versions are read between two checks for cancellation.
const VERSIONS_PER_CHECK: u64 = 1_024;
/// The sort file is larger than the history by one part in this many, for its record headers.
const OVERHEAD_DIVISOR: u64 = 8;

/// A snapshot that is ready to be written.
pub struct PreparedSnapshot {
    /// The store's revision in this snapshot.
    pub revision: Revision,
    /// The last Raft entry in this snapshot.
    pub(crate) applied: LastApplied,
    /// The buckets that may not fit into memory: the history, and the policy if there is one.
    large_buckets: Vec<(&'static str, SortedRecords)>,
    /// All other buckets.
    buckets: Vec<SmallBucket>,
    layout: FileLayout,
}

struct SmallBucket {
    name: &'static str,
    records: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug)]
pub enum SnapshotError {
    Storage(StorageError),
    /// An I/O error while sorting the history.
    Sorting(io::Error),
    Writing(BoltWriteError),
    NoSpace {
        needed_bytes: u64,
        free_bytes: u64,
    },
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
            Self::Storage(error) => error.fmt(f),
            Self::Sorting(error) => write!(f, "sorting the history on disk: {error}"),
            Self::Writing(error) => error.fmt(f),
            Self::NoSpace { needed_bytes, free_bytes } => write!(
                f,
                "a snapshot needs {} MiB of free disk on this member, which has {}; free some space, or use another member",
                needed_bytes >> 20,
                free_bytes >> 20
            ),
            Self::Cancelled => write!(f, "the snapshot was cancelled"),
        }
    }
}

impl std::error::Error for SnapshotError {}

impl PreparedSnapshot {
    /// The largest store that is sorted in memory alone, in bytes.
    const MEMORY_BYTES: u64 = RUN_BYTES_MAX as u64;

    /// Checks that a copy of the history fits into `dir` and leaves enough free space for writes.
    pub fn check_free_space(store: &Store, dir: &Path) -> Result<(), SnapshotError> {
        let stored_bytes = store.in_use_bytes();
        let needed_bytes = stored_bytes + stored_bytes / OVERHEAD_DIVISOR;
        let free_bytes = disk_reserve::available_bytes(dir);
        if needed_bytes <= Self::MEMORY_BYTES || needed_bytes <= free_bytes {
            return Ok(());
        }
        Err(SnapshotError::NoSpace { needed_bytes, free_bytes })
    }

    /// Reads the store as of its last commit. Sorts a large history in a file in `dir`. Stops early when `is_wanted`
    /// returns false.
    pub fn read(store: &Store, dir: &Path, is_wanted: &dyn Fn() -> bool) -> Result<Self, SnapshotError> {
        let export = store.export()?;
        let (revision, applied, mut buckets) = (export.revision, export.applied, buckets(&export)?);
        let policy = policy::export(&export, dir)?;
        let (history, written) = history(export, dir, is_wanted)?;
        let meta = buckets.iter_mut().find(|bucket| bucket.name == etcd::META).expect("every snapshot has it");
        meta.records.push((etcd::POLICY_SEAL.to_vec(), policy::seal(policy.as_ref(), written)?));
        let mut large_buckets = vec![(etcd::KEY, history)];
        large_buckets.extend(policy.map(|records| (etcd::POLICY, records)));
        let mut layout = FileLayout::default();
        for (name, records) in &large_buckets {
            layout.bucket(name);
            let mut records = records.records()?;
            while let Some((key, value)) = records.next()? {
                layout.record(RecordSize::of(key, value));
                throttle::pause_if_due();
            }
        }
        for bucket in &mut buckets {
            bucket.records.sort_unstable();
            layout.bucket(bucket.name);
            bucket.records.iter().for_each(|(key, value)| layout.record(RecordSize::of(key, value)));
        }
        Ok(Self { revision, applied, large_buckets, buckets, layout })
    }

    /// The size of the file, without the trailing hash.
    pub fn file_bytes(&self) -> u64 {
        self.layout.file_bytes()
    }

    /// Writes the file. The caller appends the SHA-256.
    pub fn write<W: Write>(self, out: W) -> Result<W, SnapshotError> {
        let mut writer = BoltWriter::new(self.layout, out)?;
        for (name, records) in &self.large_buckets {
            writer.bucket(name)?;
            let mut records = records.records()?;
            while let Some((key, value)) = records.next()? {
                writer.record(RecordSize::of(key, value), key, value)?;
            }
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

/// Makes the records of the bucket `key`: the MVCC history in revision order. Also returns the revision of the newest write.
fn history(
    export: StoreExport,
    dir: &Path,
    is_wanted: &dyn Fn() -> bool,
) -> Result<(SortedRecords, Revision), SnapshotError> {
    let mut sorter = ExternalSorter::new(dir);
    let (mut encoded, mut count, mut newest) = (EncodedKeyValue::default(), 0_u64, Revision(0));
    let (revision, compacted) = (export.revision, export.compacted);
    export.visit_versions::<SnapshotError>(compacted, &mut |version: ExportedVersion<'_>| {
        count += 1;
        if count.is_multiple_of(VERSIONS_PER_CHECK) && !is_wanted() {
            return Err(SnapshotError::Cancelled);
        }
        newest = newest.max(version.id.main);
        encoded.set(&version);
        let value = version.value.map_or(&[][..], |record| record.value);
        sorter.push(&etcd::change_key(version.id, version.value.is_none()), &[&encoded.head, value, &encoded.tail])?;
        Ok(())
    })?;
    if newest < revision && revision > Revision::INITIAL {
        // A restore bumped the revision above the last change. etcd then writes a record without a value, which tells
        // its tools the revision.
        sorter.push(&etcd::change_key(ChangeId { main: revision, sub: 0 }, false), &[])?;
    }
    Ok((sorter.finish()?, newest))
}

/// Makes etcd's buckets except `key`.
fn buckets(export: &StoreExport) -> Result<Vec<SmallBucket>, StorageError> {
    let corrupt = |what| StorageError::CorruptRecord { what };
    let current = export.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
    let removed = export.sys_get(cluster::REMOVED_KEY)?;
    let members = Members::from_records(&current, removed.as_deref()).map_err(|_| corrupt("the list of members"))?;
    let alarms = Alarms::default();
    if !alarms.recover(&export.sys_get(alarm::RECORD_KEY)?.unwrap_or_default()) {
        return Err(corrupt("the alarms' record"));
    }
    let lease = |(name, value): &(bytes::Bytes, bytes::Bytes)| {
        let granted = StoredLease::from_record(name, value).ok_or_else(|| corrupt("a lease's record"))?;
        let StoredLease { id, ttl_seconds, remaining_ttl_seconds } = granted;
        let lease = Lease { id: id.0, ttl: ttl_seconds, remaining_ttl: remaining_ttl_seconds };
        Ok((id.0.to_be_bytes().to_vec(), lease.encode_to_vec()))
    };
    let leases: Result<_, StorageError> = export.sys_scan(Leases::record_prefix())?.iter().map(lease).collect();
    let alarm = |alarm: AlarmMember| (alarm.encode_to_vec(), Vec::new());
    let versions = export.sys_get(cluster::VERSIONS_KEY)?;
    members.recover_versions(versions.as_deref()).map_err(|_| corrupt("the versions' record"))?;
    let version = members.versions().cluster.to_string();
    let users = auth::AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?)
        .ok_or_else(|| corrupt("a record of a user or a role"))?;
    let auth_records = vec![
        record_of(etcd::AUTH_ENABLED, &[u8::from(users.is_enabled())]),
        record_of(etcd::AUTH_REVISION, &users.revision().to_be_bytes()),
    ];
    let [users, roles] = users.to_etcd();
    let removed = members.removed().into_iter().map(|id| (etcd::member_key(id), etcd::REMOVED.to_vec()));
    let buckets = [
        (etcd::META, meta(export, &members)),
        (etcd::LEASE, leases?),
        (etcd::ALARM, alarms.list(0).into_iter().map(alarm).collect()),
        (etcd::MEMBERS, members.list().iter().map(etcd::member).collect()),
        (etcd::MEMBERS_REMOVED, removed.collect()),
        (etcd::CLUSTER, vec![record_of(etcd::CLUSTER_VERSION, version.as_bytes())]),
        (etcd::AUTH, auth_records),
        (etcd::AUTH_USERS, users),
        (etcd::AUTH_ROLES, roles),
    ];
    Ok(buckets.into_iter().map(|(name, records)| SmallBucket { name, records }).collect())
}

fn meta(export: &StoreExport, members: &Members) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (index, term) = (export.applied.index, export.applied.term);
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
