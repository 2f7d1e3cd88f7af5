//! The policy in a snapshot: the plugins and the quota, in places that etcd and older builds ignore.
//!
//! ```text
//! meta           kuorumPolicy -> the seal, in JSON    absent in the files of etcd and of older builds
//! kuorumPolicy   the records of `SavedPolicy`, and the chunks of its components; absent if there are none
//! ```
//!
//! The *seal* is a record with a SHA-256 of the bucket, and the revision of the newest write. etcd keeps both as they
//! are, however long it runs on the data. So a newer write shows that etcd has run, and that the policy is *stale*.
//! A *component* is the WebAssembly code of a plugin. It is stored in chunks.

mod report;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{PluginCommand, QuotaCommand};
use kuorum_state::cluster::ClusterId;
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_store::external_sort::{ExternalSorter, SortedRecords};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{LastApplied, Store, StoreExport, StoreWriter};
use kuorum_store::storage::StorageError;
pub use report::{PolicyReport, PolicyState, RevisionReport};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::bolt::{BoltReadError, BoltReader};
use super::error::RestoreError;
use super::etcd;
use super::save::SnapshotError;

/// The version of the seal and the records.
const FORMAT: u32 = 1;
/// Chunks that a restore writes in one batch: 4 MiB.
const CHUNKS_PER_COMMIT: usize = 16;

#[derive(Serialize, Deserialize)]
struct Seal {
    format: u32,
    /// The revision of the newest write in the file. 0 for none.
    revision: i64,
    sha256: String,
}

/// A SHA-256 of records, in their order.
#[derive(Default)]
struct RecordsHash(Sha256);

impl RecordsHash {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            self.0.update((part.len() as u64).to_be_bytes());
            self.0.update(part);
        }
    }

    fn hex(self) -> String {
        kuorum_base::hex(&self.0.finalize())
    }
}

// ---- saving

/// The records of the policy's bucket. Components may not fit into memory.
pub(crate) enum PolicyRecords {
    Sorted(SortedRecords),
    /// The disk has no space for a copy. A record without a value is a chunk, which is read from the store.
    Stored(BTreeMap<Vec<u8>, Option<Vec<u8>>>, Arc<StoreExport>),
}

/// Receives the key and the value of a record.
type RecordVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), SnapshotError>;

impl PolicyRecords {
    /// Reads a store's policy. Large components wait in a file in `dir`, if that fits. `None` for an empty policy.
    pub(crate) fn read(export: &Arc<StoreExport>, dir: &Path) -> Result<Option<Self>, SnapshotError> {
        let policy = SavedPolicy::of_export(export)?;
        let mut records: BTreeMap<_, _> =
            policy.to_records().into_iter().map(|(key, value)| (key, Some(value))).collect();
        if records.is_empty() {
            return Ok(None);
        }
        records.extend(policy.chunk_keys().map(|key| (key, None)));

        let stored = Self::Stored(records, Arc::clone(export));
        match stored.copy_to_disk(dir) {
            Ok(sorted) => Ok(Some(Self::Sorted(sorted))),
            Err(SnapshotError::Sorting(_)) => Ok(Some(stored)),
            Err(error) => Err(error),
        }
    }

    /// Copies the records into a sorter in `dir`, so that they no longer depend on the store.
    fn copy_to_disk(&self, dir: &Path) -> Result<SortedRecords, SnapshotError> {
        let mut sorter = ExternalSorter::new(dir);
        self.visit(&mut |key, value| Ok(sorter.push(key, &[value])?))?;
        Ok(sorter.finish()?)
    }

    /// Visits the records in key order.
    pub(crate) fn visit(&self, visit: RecordVisitor<'_>) -> Result<(), SnapshotError> {
        const NO_CHUNK: StorageError = StorageError::CorruptRecord { what: "a plugin's component" };
        match self {
            Self::Sorted(records) => {
                let mut records = records.records()?;
                while let Some((key, value)) = records.next()? {
                    visit(key, value)?;
                }
            }
            Self::Stored(records, export) => {
                for (key, value) in records {
                    match value {
                        Some(value) => visit(key, value)?,
                        None => visit(key, &export.sys_get(key)?.ok_or(NO_CHUNK)?)?,
                    }
                }
            }
        }
        Ok(())
    }
}

/// Encodes the seal of these records, for a file whose newest write has the revision `written`.
pub(crate) fn seal(records: Option<&PolicyRecords>, written: Revision) -> Result<Vec<u8>, SnapshotError> {
    let mut hash = RecordsHash::default();
    if let Some(records) = records {
        records.visit(&mut |key, value| {
            hash.add(key, value);
            Ok(())
        })?;
    }
    let seal = Seal { format: FORMAT, revision: written.0, sha256: hash.hex() };
    Ok(serde_json::to_vec(&seal).expect("numbers and strings always serialize"))
}

// ---- restoring

/// Returns true if a seal is that of an empty policy.
pub(crate) fn is_empty(seal: &[u8]) -> bool {
    serde_json::from_slice::<Seal>(seal).is_ok_and(|seal| seal.sha256 == RecordsHash::default().hex())
}

/// Returns true if Kuorum made the newest write of a file with this seal. That write has the revision `written`.
pub(crate) fn is_current(seal: &[u8], written: Revision) -> bool {
    serde_json::from_slice::<Seal>(seal).is_ok_and(|seal| seal.revision == written.0)
}

/// The policy of a file. Its chunks are in the file, or in the new store once they are copied.
pub(crate) struct CarriedPolicy {
    saved: SavedPolicy,
    /// The revision of the newest write when the policy was saved.
    written: Revision,
    /// The first change of an incremental backup that could not be repeated.
    fault: Option<String>,
}

fn corrupt(reason: impl std::fmt::Display) -> RestoreError {
    RestoreError::Policy(format!("the saved plugins and quota are corrupt ({reason}): use another snapshot or backup"))
}

/// Converts an error from reading the policy's bucket. Corruption there leaves the rest of the file usable.
fn unreadable(error: BoltReadError) -> RestoreError {
    match error {
        BoltReadError::File { .. } | BoltReadError::Page { .. } => corrupt(error),
        error => error.into(),
    }
}

impl CarriedPolicy {
    /// Reads and checks a file's policy, and passes each chunk to `on_chunk`. `None` if the file has no policy.
    pub(crate) fn read(
        reader: &BoltReader,
        mut on_chunk: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<Option<Self>, RestoreError> {
        let root = reader.root()?;
        let meta = root.bucket(etcd::META.as_bytes())?.ok_or(RestoreError::NotEtcd)?;
        let bucket = root.bucket(etcd::POLICY.as_bytes()).map_err(unreadable)?;

        let seal: Seal = match (meta.get(etcd::POLICY_SEAL)?, &bucket) {
            (Some(seal), _) => serde_json::from_slice(&seal).map_err(|_| corrupt("their checksum can't be read"))?,
            (None, Some(_)) => return Err(corrupt("they have no checksum")),
            (None, None) => return Ok(None),
        };
        if seal.format != FORMAT {
            let text =
                format!("the saved plugins and quota have the unknown format {}: use a newer Kuorum", seal.format);
            return Err(RestoreError::Policy(text));
        }

        let mut hash = RecordsHash::default();
        let mut records = Vec::new();
        let mut chunk_keys = Vec::new();
        // An empty policy has a seal, but no bucket.
        for record in bucket.iter().flat_map(|bucket| bucket.records()) {
            let record = record.map_err(unreadable)?;
            hash.add(&record.key, &record.value);
            if SavedPolicy::is_chunk(&record.key) {
                on_chunk(&record.key, &record.value)?;
                chunk_keys.push(record.key.to_vec());
            } else {
                // Copies the record. A slice would keep a page of the file in memory.
                records.push((Bytes::copy_from_slice(&record.key), Bytes::copy_from_slice(&record.value)));
            }
        }
        if hash.hex() != seal.sha256 {
            return Err(corrupt("they do not match their checksum"));
        }

        let saved = SavedPolicy::from_records(records).ok_or_else(|| corrupt("a record can't be read"))?;
        let mut expected: Vec<Vec<u8>> = saved.chunk_keys().collect();
        expected.sort_unstable();
        if expected != chunk_keys {
            return Err(corrupt("a plugin's component is incomplete"));
        }
        Ok(Some(Self { saved, written: Revision(seal.revision), fault: None }))
    }

    /// Reads and checks a file's policy, and copies its chunks into a new store. `None` if the file has no policy.
    pub(crate) fn copy(
        reader: &BoltReader,
        writer: &mut StoreWriter,
        applied: LastApplied,
    ) -> Result<Option<Self>, RestoreError> {
        let mut count = 0_usize;
        Self::read(reader, |key, chunk| {
            writer.sys_put(key, chunk.to_vec());
            count += 1;
            if count.is_multiple_of(CHUNKS_PER_COMMIT) {
                writer.commit(applied)?;
            }
            Ok(())
        })
    }

    /// Returns whether the policy is current or stale, in a file whose newest write has the revision `written`.
    pub(crate) fn state(&self, written: Revision) -> PolicyState {
        if written == self.written { PolicyState::Current } else { self.stale() }
    }

    pub(crate) fn stale(&self) -> PolicyState {
        PolicyState::Stale { saved_at: self.written }
    }

    /// Describes the policy as it was saved.
    pub(crate) fn report(&self, state: PolicyState) -> PolicyReport {
        PolicyReport::of(&self.saved, state)
    }

    /// Repeats a change of the plugins. Returns the chunks to write and to remove. A change that can't be repeated
    /// makes [`Self::install`] fail.
    pub(crate) fn replay_plugin(&mut self, command: PluginCommand) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        match self.saved.replay_plugin(command) {
            Ok(chunks) => chunks,
            Err(error) => {
                if self.fault.is_none() {
                    self.fault = Some(format!("a plugin change in an incremental backup can't be applied: {error}"));
                }
                Vec::new()
            }
        }
    }

    pub(crate) fn replay_quota(&mut self, command: QuotaCommand) {
        self.saved.replay_quota(command);
    }

    /// Switches off what must not run unasked, and adds the policy to the open batch. The chunks must be committed.
    ///
    /// Returns the cluster id with the policy mixed in. So members that would differ in their policies refuse each
    /// other, and so does one that an older build restored.
    pub(crate) fn install(
        mut self,
        state: PolicyState,
        store: &Store,
        writer: &mut StoreWriter,
        cluster_id: ClusterId,
    ) -> Result<(PolicyReport, ClusterId), RestoreError> {
        if let Some(fault) = self.fault {
            return Err(corrupt(fault));
        }

        let mut report = self.report(state);
        for revision in &mut report.revisions {
            revision.decide_mode(store, state)?;
            if let Some(reason) = revision.off_reason {
                self.saved.switch_off(&revision.name, revision.number, reason);
            }
            if revision.are_notices_paused {
                self.saved.pause_notices(&revision.name);
            }
        }

        self.saved.drop_pending_backups();
        if state != PolicyState::Current {
            self.saved.reset_quota();
        }
        for key in &self.saved.drop_uploads() {
            writer.sys_remove(key);
        }

        let records = self.saved.to_store_records();
        if records.is_empty() {
            return Ok((report, cluster_id));
        }

        let mut hash = RecordsHash::default();
        for (key, record) in records {
            hash.add(&key, &record);
            writer.sys_put(&key, record);
        }
        let digest = u64::from_be_bytes(hash.0.finalize()[..8].try_into().expect("a quarter of 32 bytes"));
        Ok((report, cluster_id.restored([digest, 0, 0])))
    }
}
