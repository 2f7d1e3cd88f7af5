//! Makes a snapshot of the store.
//!
//! The store is read once, as of one commit. Its history is sorted by revision on disk. Old tables and memtables are
//! kept only until then. After that a client may take the snapshot as slowly as it likes.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;

use kuorum_base::clock::rest;
use kuorum_base::files::room;
use kuorum_proto::etcdserverpb::AlarmMember;
use kuorum_proto::leasepb::Lease;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth;
use kuorum_state::cluster::{self, Members};
use kuorum_state::lease::{Granted, Leases};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{AppliedMark, Export, Past, Store};
use kuorum_store::sorted::{RUN_BYTES_MAX, Sorted, Sorter};
use kuorum_store::storage::StorageError;
use prost::Message as _;

use super::bolt::{Plan, Room, WriteError, Writer};
use super::etcd::{self, KeyValue};

/// How many versions are read between two checks for cancellation.
const VERSIONS_PER_LOOK: u64 = 1_024;
/// The sort file is larger than the history by one part in this many, for its record headers.
const COPY_MORE_DIVISOR: u64 = 8;

/// A snapshot that is ready to be written.
pub struct Outgoing {
    /// The store's revision in this snapshot.
    pub revision: Revision,
    /// The last Raft entry in this snapshot.
    pub applied: AppliedMark,
    /// The records of the bucket `key`.
    history: Sorted,
    /// All other buckets.
    buckets: Vec<Bucket>,
    plan: Plan,
}

struct Bucket {
    name: &'static str,
    /// Records in key order.
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The reason why a snapshot failed.
#[derive(Debug)]
pub enum Failure {
    Storage(StorageError),
    /// An I/O error while sorting the history.
    Sorting(io::Error),
    Writing(WriteError),
    NoRoom {
        needed_bytes: u64,
        free_bytes: u64,
    },
    /// The caller cancelled the snapshot.
    Unwanted,
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Failure {
        Failure::Storage(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Sorting(error)
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Failure {
        Failure::Writing(error)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Storage(error) => error.fmt(f),
            Failure::Sorting(error) => write!(f, "sorting the history on disk: {error}"),
            Failure::Writing(error) => error.fmt(f),
            Failure::NoRoom { needed_bytes, free_bytes } => write!(
                f,
                "a snapshot needs {} MiB of free disk on this member, which has {}; free some space, or use another member",
                needed_bytes >> 20,
                free_bytes >> 20
            ),
            Failure::Unwanted => write!(f, "the snapshot was cancelled"),
        }
    }
}

impl std::error::Error for Failure {}

impl Outgoing {
    /// The largest store that is sorted in memory alone, in bytes.
    const MEMORY_BYTES: u64 = RUN_BYTES_MAX as u64;

    /// Checks that a copy of the history fits into `dir` and leaves enough free space for writes.
    pub fn check_room(store: &Store, dir: &Path) -> Result<(), Failure> {
        let stored_bytes = store.in_use_bytes();
        let needed_bytes = stored_bytes + stored_bytes / COPY_MORE_DIVISOR;
        let free_bytes = room::left_bytes(dir);
        if needed_bytes <= Outgoing::MEMORY_BYTES || needed_bytes <= free_bytes {
            return Ok(());
        }
        Err(Failure::NoRoom { needed_bytes, free_bytes })
    }

    /// Reads the store as of its last commit. Sorts a large history in a file in `dir`. Stops early when `is_wanted`
    /// returns false.
    pub fn read(store: &Store, dir: &Path, is_wanted: &dyn Fn() -> bool) -> Result<Outgoing, Failure> {
        let export = store.export()?;
        let (revision, applied, buckets) = (export.revision, export.applied, buckets(&export)?);
        let history = history(export, dir, is_wanted)?;
        let mut plan = Plan::default();
        plan.bucket(etcd::KEY);
        let mut rows = history.rows()?;
        while let Some((key, value)) = rows.next()? {
            plan.row(Room::of(key, value));
            rest::if_due();
        }
        for bucket in &buckets {
            plan.bucket(bucket.name);
            bucket.rows.iter().for_each(|(key, value)| plan.row(Room::of(key, value)));
        }
        Ok(Outgoing { revision, applied, history, buckets, plan })
    }

    /// The size of the file, without the trailing hash.
    pub fn file_bytes(&self) -> u64 {
        self.plan.file_bytes()
    }

    /// Writes the file. The caller appends the SHA-256.
    pub fn write<W: Write>(self, out: W) -> Result<W, Failure> {
        let mut writer = Writer::new(self.plan, out)?;
        writer.bucket(etcd::KEY)?;
        let mut rows = self.history.rows()?;
        while let Some((key, value)) = rows.next()? {
            writer.row(Room::of(key, value), key, value)?;
        }
        for bucket in &self.buckets {
            writer.bucket(bucket.name)?;
            for (key, value) in &bucket.rows {
                writer.row(Room::of(key, value), key, value)?;
            }
        }
        Ok(writer.finish()?)
    }
}

/// Makes the records of the bucket `key`: the MVCC history in revision order.
fn history(export: Export, dir: &Path, is_wanted: &dyn Fn() -> bool) -> Result<Sorted, Failure> {
    let mut sorter = Sorter::new(dir);
    let (mut encoded, mut count, mut newest) = (KeyValue::default(), 0_u64, Revision(0));
    let (revision, compacted) = (export.revision, export.compacted);
    export.visit_versions::<Failure>(compacted, &mut |past: Past<'_>| {
        count += 1;
        if count.is_multiple_of(VERSIONS_PER_LOOK) && !is_wanted() {
            return Err(Failure::Unwanted);
        }
        newest = newest.max(past.id.main);
        encoded.set(&past);
        let value = past.value.map_or(&[][..], |row| row.value);
        sorter.push(&etcd::change_key(past.id, past.value.is_none()), &[&encoded.head, value, &encoded.tail])?;
        Ok(())
    })?;
    if newest < revision && revision > Revision::INITIAL {
        // A restore bumped the revision above the last change. etcd then writes a record without a value, which tells
        // its tools the revision.
        sorter.push(&etcd::change_key(ChangeId { main: revision, sub: 0 }, false), &[])?;
    }
    Ok(sorter.finish()?)
}

/// Makes all buckets except `key`.
fn buckets(export: &Export) -> Result<Vec<Bucket>, StorageError> {
    let damaged = |what| StorageError::Damaged { what };
    let row = export.sys_get(cluster::MEMBERS_ROW)?.unwrap_or_default();
    let removed = export.sys_get(cluster::REMOVED_ROW)?;
    let members = Members::from_rows(&row, removed.as_deref()).map_err(|_| damaged("the list of members"))?;
    let alarms = Alarms::default();
    if !alarms.recover(&export.sys_get(alarm::ROW)?.unwrap_or_default()) {
        return Err(damaged("the alarms' record"));
    }
    let lease = |(name, value): &(bytes::Bytes, bytes::Bytes)| {
        let granted = Granted::from_row(name, value).ok_or_else(|| damaged("a lease's record"))?;
        let Granted { id, ttl_seconds, remaining_ttl_seconds } = granted;
        let lease = Lease { id: id.0, ttl: ttl_seconds, remaining_ttl: remaining_ttl_seconds };
        Ok((id.0.to_be_bytes().to_vec(), lease.encode_to_vec()))
    };
    let leases: Result<_, StorageError> = export.sys_scan(Leases::row_prefix())?.iter().map(lease).collect();
    let alarm = |alarm: AlarmMember| (alarm.encode_to_vec(), Vec::new());
    let versions = export.sys_get(cluster::VERSIONS_ROW)?;
    members.recover_versions(versions.as_deref()).map_err(|_| damaged("the versions' record"))?;
    let version = members.versions().cluster.to_string();
    let users =
        auth::State::from_rows(export.sys_scan(auth::ROWS)?).ok_or_else(|| damaged("a record of a user or a role"))?;
    let switch = vec![
        row_of(etcd::AUTH_ENABLED, &[u8::from(users.is_enabled())]),
        row_of(etcd::AUTH_REVISION, &users.revision().to_be_bytes()),
    ];
    let [users, roles] = users.to_etcd();
    let removed = members.removed().into_iter().map(|id| (etcd::member_key(id), etcd::REMOVED.to_vec()));
    let buckets = [
        (etcd::META, meta(export, &members)),
        (etcd::LEASE, leases?),
        (etcd::ALARM, alarms.list(0).into_iter().map(alarm).collect()),
        (etcd::MEMBERS, members.list().iter().map(etcd::member).collect()),
        (etcd::MEMBERS_REMOVED, removed.collect()),
        (etcd::CLUSTER, vec![row_of(etcd::CLUSTER_VERSION, version.as_bytes())]),
        (etcd::AUTH, switch),
        (etcd::AUTH_USERS, users),
        (etcd::AUTH_ROLES, roles),
    ];
    let sorted = |(name, mut rows): (_, Vec<_>)| {
        rows.sort_unstable();
        Bucket { name, rows }
    };
    Ok(buckets.into_iter().map(sorted).collect())
}

fn meta(export: &Export, members: &Members) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (index, term) = (export.applied.index, export.applied.term);
    let mut rows = vec![
        row_of(etcd::CONSISTENT_INDEX, &index.get().to_be_bytes()),
        row_of(etcd::TERM, &term.get().to_be_bytes()),
        row_of(etcd::CONF_STATE, &etcd::conf_state(&members.mark(index, term))),
        row_of(etcd::STORAGE_VERSION, members.versions().cluster.to_string().as_bytes()),
    ];
    if export.compacted.0 > 0 {
        let compacted = etcd::revision(export.compacted);
        rows.push(row_of(etcd::SCHEDULED_COMPACTION, &compacted));
        rows.push(row_of(etcd::FINISHED_COMPACTION, &compacted));
    }
    rows
}

fn row_of(key: &[u8], value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.to_vec())
}
