//! The figures that `snapshot status` prints about a file.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::files;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::revision::Revision;
use prost::Message as _;

use super::bolt::BoltReader;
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
    /// Reads the whole file. Holds all keys in memory, like etcd.
    pub fn read(path: &Path) -> Result<Self, RestoreError> {
        let reader = BoltReader::open(files::named::open(path).map_err(RestoreError::Open)?)?;
        reader.check_hash()?;
        let root = reader.root()?;
        let version = match root.bucket(etcd::META.as_bytes())? {
            Some(meta) => meta.get(etcd::STORAGE_VERSION)?.unwrap_or_default(),
            None => return Err(RestoreError::NotEtcd),
        };
        let (mut hash, mut revision, mut keys) = (0, Revision(0), HashSet::<Bytes>::new());
        let mut written = Revision(0);
        for name in root.buckets() {
            let name = name?;
            hash = crc32c::crc32c_append(hash, &name);
            let Some(bucket) = root.bucket(&name)? else { continue };
            for record in bucket.records() {
                let record = record?;
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &record.key), &record.value);
                if name != etcd::KEY.as_bytes() {
                    continue;
                }
                let unreadable = || RestoreError::InvalidRecord { bucket: etcd::KEY, key: record.key.clone() };
                let (id, is_deletion) = etcd::parse_change_key(&record.key).ok_or_else(unreadable)?;
                revision = id.main;
                if !record.value.is_empty() {
                    written = id.main;
                }
                let key = KeyValue::decode(record.value.clone()).map_err(|_| unreadable())?.key;
                if is_deletion {
                    keys.remove(&key);
                } else if !keys.contains(&key) {
                    // Copies the key. A slice would keep a page of the file in memory.
                    keys.insert(Bytes::copy_from_slice(&key));
                }
            }
        }
        let version = String::from_utf8_lossy(&version).trim_end_matches('\0').to_owned();
        let policy = match CarriedPolicy::read(&reader, |_, _| Ok(()))? {
            Some(policy) => policy.report(policy.state(written)),
            None => PolicyReport::none(PolicyState::Absent),
        };
        Ok(Self { hash, revision, keys: keys.len(), file_bytes: reader.database_bytes(), version, policy })
    }
}
