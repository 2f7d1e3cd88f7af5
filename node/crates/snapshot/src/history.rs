//! The MVCC history on its way from a file into a new store.
//!
//! ```text
//!            another thread                          the calling thread
//! 1. sort    reads and decodes the file's records -> appends large values to their files; sorts the rest by key
//! 2. write   merges the runs; derives the changes,
//!            the key index and HashKV             -> writes the tables
//! 3. verify  all threads read the tables back, and compare their digest with the file's; then the value files
//! ```

use std::io;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_base::parallel::{Next, Threads, Weighed};
use kuorum_base::progress::Progress;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::external_sort::{ExternalSorter, SortedCursor, SortedRecords};
use kuorum_store::mvcc::hash::{HashPurpose, HistoryHasher};
use kuorum_store::mvcc::record::{self, ChangeRecord, VersionRecord};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{
    ExportedVersion, InitialState, KvHash, Store, StoreImport, StorePart, StoreWriter, VersionIndexer,
};
use kuorum_store::storage::{Keyspace, Record, StorageError, is_large};
use parking_lot::Mutex;
use prost::Message as _;
use prost::encoding::encoded_len_varint;
use xxhash_rust::xxh3::Xxh3Default;

use super::bolt::{BoltReadError, BoltReader, BoltRecord};
use super::buckets::key_bucket;
use super::error::RestoreError;
use super::etcd;

/// The bytes of records between two checks of the free space. A member's verification must leave the reserve alone.
const CHECKED_BYTES: u64 = 1 << 20;
/// Values are copied into buffers of this size, which saves an allocation for each.
const VALUE_BUFFER_BYTES: usize = 64 << 10;
/// The bytes that a thread verifies between two reports of its progress.
const REPORTED_BYTES: u64 = 1 << 20;

/// Sorts the MVCC history of a file by key. Takes the records in any order.
pub(crate) struct HistorySorter {
    versions: ExternalSorter,
    totals: HistoryTotals,
}

pub(crate) struct SortedHistory {
    /// Records of the keyspace `kv`.
    versions: SortedRecords,
    pub(crate) totals: HistoryTotals,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct HistoryTotals {
    pub(crate) newest: Revision,
    /// The revision of the newest write. A bump raises only `newest`.
    pub(crate) written: Revision,
    /// The size of all records of `kv`.
    pub(crate) written_bytes: u64,
    pub(crate) digest: RecordsDigest,
}

/// A record of the keyspace `kv`. Its value is `head`, followed by the user's value.
struct Version {
    key: Vec<u8>,
    head: Vec<u8>,
    value: Bytes,
}

/// The parts of a new store other than its history.
pub(crate) struct StorePlan<'a> {
    /// The directory of the sort files, on the store's disk.
    pub(crate) dir: &'a Path,
    pub(crate) import: StoreImport,
    pub(crate) state: InitialState,
    /// The records of the keyspace `sys`, sorted, and the one that names the member.
    pub(crate) sys_records: Vec<Record>,
    pub(crate) identity_record: (&'static [u8], Vec<u8>),
}

/// A store whose history is known to equal the file's.
pub(crate) struct VerifiedStore {
    pub(crate) store: Store,
    pub(crate) writer: StoreWriter,
    pub(crate) hash: KvHash,
}

impl HistorySorter {
    /// Creates an empty sorter. It limits its disk use, since a server runs beside it.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { versions: ExternalSorter::new(dir), totals: HistoryTotals::default() }
    }

    /// Reads the whole history of a file into a sorter. Large values go to the new store at once.
    ///
    /// `threads` are all threads of the restore, and `reading` those that may read the file.
    pub(crate) fn of_file(
        reader: &BoltReader,
        dir: &Path,
        import: &mut StoreImport,
        threads: Threads,
        reading: Threads,
    ) -> Result<Self, RestoreError> {
        let mut versions = new_sorter(dir, threads);
        let mut totals = HistoryTotals::default();
        let mut progress = Progress::new("reading the history", reader.database_bytes());
        let mut records = key_bucket(reader)?.records();

        let read_next = || totals.next_version(&mut records, &mut progress);
        reading.read_ahead("restore-read", read_next, |next| -> Result<(), RestoreError> {
            // The bytes of large values that may be written before the free space is checked again.
            let mut checked_bytes = 0;
            while let Some(version) = next()? {
                let large_bytes = if is_large(&version.value) { version.value.len() as u64 } else { 0 };
                if checked_bytes < large_bytes {
                    checked_bytes = large_bytes + CHECKED_BYTES;
                    disk_reserve::check(dir, checked_bytes).map_err(io_error(dir))?;
                }
                checked_bytes -= large_bytes;

                // A large value goes to a value file, and only a record that points to it is sorted.
                match import.set_apart(&version.head, &version.value)? {
                    Some(record) => versions.push(&version.key, &[&record])?,
                    None => version.push_to(&mut versions)?,
                }
            }
            Ok(())
        })?;
        Ok(Self { versions, totals })
    }

    /// Adds a record of the bucket `key`.
    pub(crate) fn push(&mut self, found: &BoltRecord, progress: &mut Progress) -> Result<(), RestoreError> {
        let Some(version) = self.totals.add(found, progress)? else { return Ok(()) };
        Ok(version.push_to(&mut self.versions)?)
    }

    pub(crate) fn finish(self) -> io::Result<SortedHistory> {
        Ok(SortedHistory { versions: self.versions.finish()?, totals: self.totals })
    }
}

/// Creates an external sorter. A single thread means that a server runs beside this work, so that sorter is paced.
fn new_sorter(dir: &Path, threads: Threads) -> ExternalSorter {
    if threads == Threads::ONE { ExternalSorter::new(dir) } else { ExternalSorter::unpaced(dir) }
}

impl HistoryTotals {
    /// Reads and counts records of the bucket `key` until one has a version. `None` at the end of the records.
    fn next_version(
        &mut self,
        records: &mut impl Iterator<Item = Result<BoltRecord, BoltReadError>>,
        progress: &mut Progress,
    ) -> Result<Option<Version>, RestoreError> {
        for found in records {
            if let Some(version) = self.add(&found?, progress)? {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }

    /// Checks and counts a record of the bucket `key`, and converts it to the store's encoding. `None` for the empty
    /// record of a revision bump.
    fn add(&mut self, found: &BoltRecord, progress: &mut Progress) -> Result<Option<Version>, RestoreError> {
        throttle::pause_if_due();
        progress.add((found.key.len() + found.value.len()) as u64);

        let invalid = || RestoreError::InvalidRecord { bucket: etcd::KEY, key: found.key.clone() };
        let (id, is_deletion) = etcd::parse_change_key(&found.key).ok_or_else(invalid)?;
        self.newest = self.newest.max(id.main);
        if found.value.is_empty() {
            // A restore bumped the revision to this one without writing a key.
            return Ok(None);
        }
        self.written = self.written.max(id.main);

        let kv = KeyValue::decode(found.value.clone()).map_err(|_| invalid())?;
        if kv.key.len() > KEY_BYTES_MAX {
            return Err(RestoreError::LongKey { key: kv.key });
        }
        let has_wrong_revision = id.main.0 == 0 || (!is_deletion && kv.mod_revision != id.main.0);
        if kv.key.is_empty() || has_wrong_revision {
            return Err(invalid());
        }

        let lease = kv.lease;
        let version = Version::from_etcd(id, is_deletion, kv);
        self.digest.add(&found.key, split_around_value(&found.value, version.value.len(), lease), None);
        self.written_bytes += version.weight_bytes() as u64;
        Ok(Some(version))
    }
}

/// Splits an encoded `KeyValue` into the bytes before the user's value, that value, and the bytes after it.
///
/// Only the lease follows the value. The digest is the same wherever a small value is taken to begin.
fn split_around_value(encoded: &[u8], value_bytes: usize, lease: i64) -> [&[u8]; 3] {
    let tail_bytes = if lease == 0 { 0 } else { 1 + encoded_len_varint(lease.cast_unsigned()) };
    let (rest, tail) = encoded.split_at(encoded.len().saturating_sub(tail_bytes));
    let (head, value) = rest.split_at(rest.len().saturating_sub(value_bytes));
    [head, value, tail]
}

impl Version {
    /// Converts a change of etcd's history into a record of the store, without a copy of its value.
    fn from_etcd(id: ChangeId, is_deletion: bool, kv: KeyValue) -> Self {
        let key = record::kv_key(&kv.key, id);
        if is_deletion {
            return Self { key, head: VersionRecord::Tombstone.encode(), value: Bytes::new() };
        }

        let head = VersionRecord::Value {
            created: Revision(kv.create_revision),
            version: kv.version,
            lease: kv.lease,
            value: Bytes::new(),
        };
        Self { key, head: head.encode(), value: kv.value }
    }

    fn push_to(&self, sorter: &mut ExternalSorter) -> io::Result<()> {
        sorter.push(&self.key, &[&self.head, &self.value])
    }
}

impl Weighed for Version {
    fn weight_bytes(&self) -> usize {
        self.key.len() + self.head.len() + self.value.len()
    }
}

impl SortedHistory {
    /// Writes the store, opens it, and compares its whole history with the file's.
    pub(crate) fn into_store(mut self, plan: StorePlan<'_>, threads: Threads) -> Result<VerifiedStore, RestoreError> {
        let StorePlan { dir, import, state, sys_records, identity_record } = plan;
        let InitialState { revision, compacted, removed, written_bytes, .. } = state;

        // One pass over the sorted versions feeds the tables, the key index and HashKV.
        let mut indexer = VersionIndexer::new(revision);
        let mut hasher = HistoryHasher::new(new_sorter(dir, threads), compacted, revision, HashPurpose::Read);
        let mut sorted_changes = None;
        let mut records = StoreRecords {
            dir,
            versions: self.versions.drain()?,
            indexer: &mut indexer,
            hasher: &mut hasher,
            unsorted: Some(UnsortedChanges {
                changes: ChangeSorter { sorter: new_sorter(dir, threads), removed, newer: None },
                sorted: &mut sorted_changes,
            }),
            changes: None,
            sys_records: sys_records.into_iter(),
            values: BytesMut::new(),
            unchecked_bytes: 0,
            progress: Progress::new("writing the store", written_bytes),
        };
        let merge_next = move || records.next();
        let imported =
            threads.read_ahead("restore-merge", merge_next, |next: &mut Next<'_, StoreRecord, StorageError>| {
                let mut next_pair = || Ok(next()?.map(|StoreRecord { keyspace, record }| (keyspace, record)));
                import.finish(identity_record, &mut next_pair)
            })?;
        // The sort files are no longer needed.
        drop(self.versions);
        drop(sorted_changes);

        let finish_hash = || hasher.finish();
        let (hash, verified) = threads.join("restore-hash", finish_hash, || {
            let (store, writer, _) = imported.open_indexed(indexer)?;
            if digest_of(&store, threads)? != self.totals.digest {
                return Err(RestoreError::Mismatch);
            }
            Ok((store, writer))
        });
        let (store, writer) = verified?;

        let hash = KvHash { hash: hash?, compact_revision: compacted.0, hash_revision: revision.0, revision };
        Ok(VerifiedStore { store, writer, hash })
    }
}

/// Derives the records of the keyspace `rev` from those of `kv`, and sorts them.
struct ChangeSorter {
    sorter: ExternalSorter,
    /// A store has no changes below its last physical compaction, which is at this revision.
    removed: Revision,
    /// The previous record, which is the next newer version if it has the same key. What it replaced is not known yet.
    newer: Option<(ChangeId, ChangeRecord)>,
}

impl ChangeSorter {
    /// Takes the next record of `kv`. That completes the change of the previous record, which is then sorted.
    fn push(&mut self, kv_key: &[u8], value: &[u8]) -> io::Result<()> {
        let (prefix, id) = record::split_kv_key(kv_key).ok_or_else(|| io::Error::other("a sorted key is malformed"))?;
        let record_bytes = u32::try_from(kv_key.len() + record::inline_bytes(value))
            .map_err(|_| io::Error::other("a record is larger than 4 GiB"))?;
        let key = Bytes::from(record::unescape(prefix));
        let tombstone = record::is_tombstone(value);

        // The versions of a key come newest first, so the previous record of the same key has replaced this one.
        let has_newer_version = self.newer.as_ref().is_some_and(|(_, newer)| newer.key == key);
        let superseded_bytes = if has_newer_version && !tombstone { record_bytes } else { 0 };
        self.push_newer(superseded_bytes)?;

        if id.main >= self.removed {
            self.newer = Some((id, ChangeRecord { tombstone, record_bytes, superseded_bytes: 0, put: None, key }));
        }
        Ok(())
    }

    /// Sorts the waiting change, if there is one, with the size of the version that it replaced.
    fn push_newer(&mut self, superseded_bytes: u32) -> io::Result<()> {
        let Some((id, change)) = self.newer.take() else { return Ok(()) };
        self.sorter.push(&record::rev_key(id), &[&ChangeRecord { superseded_bytes, ..change }.encode()])
    }

    fn finish(mut self) -> io::Result<SortedRecords> {
        self.push_newer(0)?;
        self.sorter.finish()
    }
}

/// Changes that are still being collected.
struct UnsortedChanges<'a> {
    changes: ChangeSorter,
    /// Holds the changes once they are sorted.
    sorted: &'a mut Option<SortedRecords>,
}

/// The records of a store, keyspace by keyspace.
struct StoreRecords<'a> {
    /// The directory of the sort files and the store.
    dir: &'a Path,
    versions: SortedCursor<'a>,
    indexer: &'a mut VersionIndexer,
    hasher: &'a mut HistoryHasher,
    /// The changes until the last version has passed.
    unsorted: Option<UnsortedChanges<'a>>,
    changes: Option<SortedCursor<'a>>,
    sys_records: std::vec::IntoIter<Record>,
    values: BytesMut,
    /// The bytes of records since the last check of the free space.
    unchecked_bytes: u64,
    progress: Progress,
}

struct StoreRecord {
    keyspace: Keyspace,
    record: Record,
}

impl StoreRecord {
    /// Copies a record out of a sorter. The value goes into `value_buffer`, which many values share.
    fn copy(keyspace: Keyspace, key: &[u8], value: &[u8], value_buffer: &mut BytesMut) -> Self {
        if value_buffer.capacity() < value.len() {
            *value_buffer = BytesMut::with_capacity(VALUE_BUFFER_BYTES.max(value.len()));
        }
        value_buffer.extend_from_slice(value);

        // A key shares no buffer, since a table's index keeps some keys until the table is complete.
        Self { keyspace, record: (Bytes::copy_from_slice(key), value_buffer.split().freeze()) }
    }
}

impl Weighed for StoreRecord {
    fn weight_bytes(&self) -> usize {
        self.record.0.len() + self.record.1.len()
    }
}

impl StoreRecords<'_> {
    /// Returns the next record of the new store: those of `kv`, then of `rev`, then of `sys`. `None` after the last.
    fn next(&mut self) -> Result<Option<StoreRecord>, StorageError> {
        if self.unchecked_bytes >= CHECKED_BYTES {
            disk_reserve::check(self.dir, std::mem::take(&mut self.unchecked_bytes)).map_err(io_error(self.dir))?;
        }

        let Some(record) = self.next_of_history()? else {
            return Ok(self.sys_records.next().map(|record| StoreRecord { keyspace: Keyspace::Sys, record }));
        };

        throttle::pause_if_due();
        let (key, value) = &record.record;
        let value_bytes = if record.keyspace == Keyspace::Kv { record::inline_bytes(value) } else { value.len() };
        self.progress.add((key.len() + value_bytes) as u64);
        self.unchecked_bytes += record.weight_bytes() as u64;
        Ok(Some(record))
    }

    /// Returns the next version, or the next change once all versions have passed. `None` after the last change.
    fn next_of_history(&mut self) -> Result<Option<StoreRecord>, StorageError> {
        let failed = io_error(self.dir);
        if let Some(UnsortedChanges { changes, .. }) = &mut self.unsorted
            && let Some((key, value)) = self.versions.next().map_err(&failed)?
        {
            changes.push(key, value).map_err(&failed)?;
            self.indexer.push(key, value)?;
            self.hasher.push(key, value)?;
            return Ok(Some(StoreRecord::copy(Keyspace::Kv, key, value, &mut self.values)));
        }

        // The last version has passed, so all changes are known and can be sorted.
        if let Some(UnsortedChanges { changes, sorted }) = self.unsorted.take() {
            let sorted = sorted.insert(changes.finish().map_err(&failed)?);
            self.changes = Some(sorted.drain().map_err(&failed)?);
        }

        let Some(changes) = &mut self.changes else { return Ok(None) };
        let Some((key, value)) = changes.next().map_err(&failed)? else { return Ok(None) };
        Ok(Some(StoreRecord::copy(Keyspace::Rev, key, value, &mut self.values)))
    }
}

/// Returns a function that turns an I/O error into a storage error that names `dir`.
fn io_error(dir: &Path) -> impl Fn(io::Error) -> StorageError {
    move |source| StorageError::Io { path: dir.to_owned(), source }
}

/// Computes the digest of all versions in a store, in etcd's encoding. Also checks the value files.
fn digest_of(store: &Store, threads: Threads) -> Result<RecordsDigest, StorageError> {
    // A lock, since all threads report to one bar.
    let progress = Mutex::new(Progress::new("verifying the store", store.in_use_bytes()));
    let export = store.export()?;

    let parts = threads.map("restore-verify", &export.parts(), |part: &StorePart| -> Result<_, StorageError> {
        let mut digester = PartDigester::default();
        let unread_values =
            export.visit_part(part, &mut |version: ExportedVersion<'_>, crc| digester.add(&version, crc, &progress))?;
        Ok((digester.digest, unread_values))
    })?;

    let mut digest = RecordsDigest::default();
    let mut unread_values = Vec::new();
    for (part_digest, part_values) in parts {
        digest = digest.joined(part_digest);
        unread_values.push(part_values);
    }

    // The digest has only the CRCs of large values, so the values themselves are checked against those.
    export.check_values(unread_values, threads, &|bytes| progress.lock().add(bytes))?;
    Ok(digest)
}

/// Computes the digest of the part of a store that one thread reads.
#[derive(Default)]
struct PartDigester {
    digest: RecordsDigest,
    encoded: etcd::EncodedKeyValue,
    unreported_bytes: u64,
}

impl PartDigester {
    /// Adds a version in etcd's encoding. `crc` stands for a large value that was not read.
    fn add(&mut self, version: &ExportedVersion<'_>, crc: Option<u32>, progress: &Mutex<Progress>) {
        self.encoded.set(version);
        let value = version.value.map_or(&[][..], |record| record.value);
        let key = etcd::change_key(version.id, version.value.is_none());
        self.digest.add(&key, [&self.encoded.head, value, &self.encoded.tail], crc);

        let read_value_bytes = if crc.is_some() { 0 } else { value.len() };
        self.unreported_bytes += (self.encoded.head.len() + read_value_bytes) as u64;
        if self.unreported_bytes >= REPORTED_BYTES {
            progress.lock().add(std::mem::take(&mut self.unreported_bytes));
        }
    }
}

/// An order-independent digest of records: the sum of their 128-bit hashes. It finds faults of this code and of the
/// disk. The author of a file chooses its content anyway, so the hash need not be cryptographic.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct RecordsDigest {
    pub(crate) count: u64,
    sum: u128,
}

impl RecordsDigest {
    /// Adds a record, in the parts before, of and after the user's value. A large value counts by its CRC-32C, so that
    /// the store need not read it in key order.
    fn add(&mut self, key: &[u8], [head, value, tail]: [&[u8]; 3], known_crc: Option<u32>) {
        let mut hash = Xxh3Default::new();
        hash.update(&(key.len() as u64).to_be_bytes());
        hash.update(key);
        hash.update(head);
        match known_crc {
            Some(crc) => hash.update(&crc.to_be_bytes()),
            None if is_large(value) => hash.update(&crc32c::crc32c(value).to_be_bytes()),
            None => hash.update(value),
        }
        hash.update(tail);

        *self = self.joined(Self { count: 1, sum: hash.digest128() });
    }

    /// Returns the digest of the records of both digests.
    fn joined(self, other: Self) -> Self {
        Self { count: self.count + other.count, sum: self.sum.wrapping_add(other.sum) }
    }
}
