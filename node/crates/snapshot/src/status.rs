//! The figures that `snapshot status` prints about a file.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;

use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::revision::Revision;
use prost::Message as _;

use super::bolt::{BoltBucket, BoltRecord};
use super::error::RestoreError;
use super::etcd;
use super::policy::{CarriedPolicy, PolicyReport, PolicyState};

/// The figures of `etcdutl snapshot status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotStatus {
    /// A CRC-32C over all buckets.
    pub hash: u32,
    pub revision: Revision,
    /// The number of live keys.
    pub keys: usize,
    /// The size of the database, without the trailing hash.
    pub file_bytes: u64,
    /// The storage version. Empty before etcd 3.6.
    pub version: String,
    pub policy: PolicyReport,
}

impl SnapshotStatus {
    /// Reads the whole file, and verifies its hash if it has one. Holds all keys in memory, like etcd.
    pub fn read(path: &Path) -> Result<Self, RestoreError> {
        let reader = crate::open_database(path)?;
        reader.check_hash()?;

        let root = reader.root()?;
        let meta = root.bucket(etcd::META.as_bytes())?.ok_or(RestoreError::NotEtcd)?;
        let version = meta.get(etcd::STORAGE_VERSION)?.unwrap_or_default();
        let scan = FileScan::read(&root)?;

        let policy = match CarriedPolicy::read(&reader, |_, _| Ok(()))? {
            Some(policy) => policy.report(policy.state(scan.written)),
            None => PolicyReport::none(PolicyState::Absent),
        };
        Ok(Self {
            hash: scan.hash,
            revision: scan.revision,
            keys: scan.live_keys.len(),
            file_bytes: reader.database_bytes(),
            version: etcd::parse_storage_version(&version),
            policy,
        })
    }
}

/// The result of a pass over all records of a file.
struct FileScan {
    hash: u32,
    revision: Revision,
    /// The revision of the newest write. A bump raises only `revision`.
    written: Revision,
    live_keys: HashSet<Bytes>,
}

impl FileScan {
    /// Hashes all buckets, and follows the changes of the MVCC history.
    fn read(root: &BoltBucket<'_>) -> Result<Self, RestoreError> {
        let mut scan = Self { hash: 0, revision: Revision(0), written: Revision(0), live_keys: HashSet::new() };
        for name in root.buckets() {
            let name = name?;
            scan.hash = crc32c::crc32c_append(scan.hash, &name);

            let Some(bucket) = root.bucket(&name)? else { continue };
            for record in bucket.records() {
                let record = record?;
                scan.hash = record.append_to_crc(scan.hash);
                if name == etcd::KEY.as_bytes() {
                    scan.add_change(&record)?;
                }
            }
        }
        Ok(scan)
    }

    /// Updates the revisions and the live keys by the next record of the MVCC history.
    fn add_change(&mut self, record: &BoltRecord) -> Result<(), RestoreError> {
        let invalid = || RestoreError::invalid_record(etcd::KEY, &record.key);
        let (id, is_deletion) = etcd::parse_change_key(&record.key).ok_or_else(invalid)?;
        self.revision = id.main;
        // An empty record marks a revision bump.
        if !record.value.is_empty() {
            self.written = id.main;
        }

        let key = KeyValue::decode(record.value.clone()).map_err(|_| invalid())?.key;
        if is_deletion {
            self.live_keys.remove(&key);
        } else if !self.live_keys.contains(&key) {
            // Copies the key. A slice would keep a page of the file in memory.
            self.live_keys.insert(Bytes::copy_from_slice(&key));
        }
        Ok(())
    }
}
