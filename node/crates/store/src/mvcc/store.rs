//! Reads of the store, from any thread.
//!
//! A read at the current revision takes its keys from the key index under a short lock, and their values from the value
//! cache or the engine. A very large read is one scan of the engine. For older revisions see
//! [`super::historical_read`]. A result always belongs to one revision: newer records are skipped, and a read that a
//! compaction overtakes starts over or is refused.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use bytes::Bytes;
use kuorum_base::position::Index;
use kuorum_proto::mvccpb::KeyValue;
use parking_lot::RwLock;

use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::hash;
use crate::mvcc::historical_read::HistoricalRead;
use crate::mvcc::kept_deletes::KeptDeletes;
use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::key_range::{KeyRange, prefix_end};
use crate::mvcc::large_values::ConversionCursor;
use crate::mvcc::ledger::ValueLedger;
use crate::mvcc::limits::{self, OverLimit, PrefixLimits, UsageCache, WriteSet};
use crate::mvcc::loader::ValueLoader;
use crate::mvcc::page_counts::PageCounts;
use crate::mvcc::pin::RevisionPins;
use crate::mvcc::query::{BadRevision, RangeQuery, RangeResult};
use crate::mvcc::read_budget::ReadBudget;
use crate::mvcc::record::{self, BAD_KV_KEY, BAD_VERSION, PutMetadata, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::selection::Selection;
use crate::mvcc::sink::{KeyValueRef, RangeSink, RangeSummary};
use crate::mvcc::startup::IndexCheckpoint;
use crate::mvcc::usage::Usage;
use crate::mvcc::value_cache::ValueCache;
use crate::mvcc::writer::{STATE_RECORD, StoreState};
use crate::mvcc::{LastApplied, MvccLimits, MvccOptions, ReadError};
use crate::storage::values::{self, VersionName};
use crate::storage::{Keyspace, Record, RecordScan, ScanStep, Storage, StorageError, StorageView};

/// The most keys copied from the index under its lock, in about half a millisecond. Larger reads scan the engine,
/// without a lock.
pub(super) const INDEX_KEYS_MAX: usize = 16_384;
pub(super) const NO_VALUE: StorageError = StorageError::CorruptRecord { what: "a live key's record holds no value" };
/// Versions of one key that a scan skips before it seeks to the next key. A seek costs about ten steps. Each
/// [`STEP_BYTES`] of a value count as one more step.
const STEPS_MAX: usize = 16;
const STEP_BYTES: usize = 4 << 10;
/// The most attempts at a read that compactions overtake.
pub(super) const READ_ATTEMPTS_MAX: usize = 16;
/// The most attempts at a hash, which reads the whole store.
const HASH_ATTEMPTS_MAX: usize = 4;
/// The number of compaction hashes that are kept (etcd: hashStorageMaxSize).
const COMPACTION_HASHES_MAX: usize = 10;

/// The store, for readers. Cheap to clone.
#[derive(Clone)]
pub struct Store(pub(super) Arc<StoreInner>);

impl PartialEq for Store {
    /// Compares identity, not content.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

pub(super) struct StoreInner {
    pub(super) storage: Storage,
    /// The state that readers see. Only the apply thread writes it, once a batch, after the batch is in the engine.
    // A lock, since every I/O worker reads and the apply thread writes. It is held for index operations only.
    pub(super) published: RwLock<PublishedState>,
    pub(super) compacted: AtomicI64,
    pub(super) values: ValueCache,
    pub(super) ledger: ValueLedger,
    pub(super) page_counts: PageCounts,
    pub(super) floor: CompactionFloor,
    // A lock, since the disk thread replaces all its fields at once, and any thread reads them.
    pub(super) kept_deletes: parking_lot::Mutex<KeptDeletes>,
    /// A physical compaction up to this revision may have begun, in this process or an earlier one.
    pub(super) compaction_begun: AtomicI64,
    /// Total bytes of records written, and total bytes that compactions made obsolete. The difference is in use.
    pub(super) written_bytes: AtomicU64,
    pub(super) freed_bytes: AtomicU64,
    /// Held by whatever removes or moves old records, and by an index checkpoint. Locks, since a takeover from etcd
    /// passes this work to other threads and can't wait for it to end.
    pub(super) rewriting: parking_lot::Mutex<ConversionCursor>,
    pub(super) checkpointing: parking_lot::Mutex<()>,
    pub(super) options: MvccOptions,
    pub(super) checkpoint: IndexCheckpoint,
    /// The hashes taken at physical compactions, by revision.
    pub(super) compaction_hashes: RwLock<Vec<KvHash>>,
    pub(super) pins: RevisionPins,
}

pub(super) struct PublishedState {
    pub(super) index: KeyIndex,
    pub(super) revision: Revision,
    pub(super) limits: Arc<PrefixLimits>,
    /// Must be reset whenever the index or the limits change.
    pub(super) usage_cache: UsageCache,
}

/// The usage as of the last commit.
impl limits::UsageSource for PublishedState {
    fn pair_bytes(&self, key: &[u8]) -> Option<u64> {
        self.index.get(key).map(|state| state.pair_bytes(record::escapes(key)))
    }

    fn prefix_usage(&self, slot: usize, range: KeyRange<'_>) -> Usage {
        self.usage_cache.prefix_usage(slot, || self.index.usage(range))
    }

    fn usage_in(&self, range: KeyRange<'_>) -> Usage {
        self.index.usage(range)
    }
}

/// The result of HashKV.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KvHash {
    pub hash: u32,
    /// The compacted revision when the hash was taken. -1 before the first compaction.
    pub compact_revision: i64,
    /// The last revision that the hash covers.
    pub hash_revision: i64,
    /// The store's revision at the time of the response.
    pub revision: Revision,
}

impl Store {
    pub fn revision(&self) -> Revision {
        self.0.published.read().revision
    }

    /// -1 before the first compaction.
    pub fn compacted(&self) -> Revision {
        Revision(self.0.compacted.load(Ordering::Acquire))
    }

    /// Whether this is the only handle to the store.
    pub fn is_last_handle(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// The limits that the store was opened with. A store that replaces it gets the same.
    pub fn mvcc_limits(&self) -> MvccLimits {
        self.0.options.limits
    }

    pub fn key_count(&self) -> u64 {
        self.0.published.read().index.len() as u64
    }

    /// The space that the keys below a prefix take.
    pub fn usage_below(&self, prefix: &[u8]) -> Usage {
        self.0.published.read().index.usage(KeyRange::from_wire(prefix, &prefix_end(prefix)))
    }

    /// The space that the keys in any of these ranges take. Each range is counted at the revision that is current then.
    pub fn usage_of(&self, ranges: &[KeyRange<'_>]) -> Usage {
        Usage::of_union(ranges, |range| self.0.published.read().index.usage(range))
    }

    /// Refuses a put that would exceed a prefix limit, by this member's committed state.
    pub fn check_limits(&self, key: &[u8], value_bytes: usize) -> Result<(), Box<OverLimit>> {
        let published = self.0.published.read();
        let write_set = WriteSet { puts: vec![(key, value_bytes)], ..WriteSet::default() };
        published.limits.check(&write_set, &*published)
    }

    pub fn running_commit(&self) -> Option<u64> {
        self.0.storage.running_commit()
    }

    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        self.range_within(query, &mut ReadBudget::UNBOUNDED.clone())
    }

    /// Like [`Store::range`], within a budget.
    ///
    /// # Errors
    /// `OverBudget` when the read may have to scan more than the budget allows, `ResultTooLarge` when its result
    /// exceeds the budget.
    pub fn range_within(&self, query: &RangeQuery, budget: &mut ReadBudget) -> Result<RangeResult, ReadError> {
        let mut selection = Selection::new(query, budget);
        let params = ReadParams { at: None, limit: query.fetch_limit(), is_pinned: false, is_counted: true };
        let read = self.read(query, params, budget, &mut selection)?;
        selection.finish(read.count, read.current, budget)
    }

    /// Passes the keys that [`Store::range_within`] would return to `sink`, without a copy.
    /// The query must be plain ([`RangeQuery::is_plain`]).
    pub fn visit_within(
        &self,
        query: &RangeQuery,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<RangeSummary, ReadError> {
        let params = ReadParams { at: None, limit: plain_limit(query), is_pinned: false, is_counted: true };
        let read = self.read(query, params, budget, sink)?;
        Ok(plain_summary(query, &read, read.current))
    }

    /// Like [`Store::visit_within`], but does not count the keys past the limit. `sink` may get one key more than the
    /// limit.
    pub fn visit_uncounted(
        &self,
        query: &RangeQuery,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<RangeSummary, ReadError> {
        let limit = plain_limit(query).map(|limit| limit.saturating_add(1));
        let params = ReadParams { at: None, limit, is_pinned: false, is_counted: false };
        let read = self.read(query, params, budget, sink)?;
        Ok(plain_summary(query, &read, read.current))
    }

    /// Passes a range as of one change to `sink`, whatever revision the query names. Returns the count, ignoring the
    /// limit.
    pub(super) fn visit_as_of(
        &self,
        query: &RangeQuery,
        at: ChangeId,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<usize, ReadError> {
        let params = ReadParams { at: Some(at), limit: query.fetch_limit(), is_pinned: false, is_counted: true };
        Ok(self.read(query, params, budget, sink)?.count)
    }

    pub(super) fn read(
        &self,
        query: &RangeQuery,
        params: ReadParams,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<ReadOutcome, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let floor = self.0.floor.get();
            match self.try_read(query, params, budget, sink) {
                Ok(Some(read)) => return Ok(read),
                Ok(None) => sink.restart(),
                Err(ReadError::Storage(StorageError::CorruptValue(_))) if self.0.floor.get() != floor => sink.restart(),
                Err(error) => return Err(error),
            }
        }
        Err(self.compacted_error())
    }

    /// Returns `None` when a compaction overtook a read at the current revision. The caller retries at the newer one.
    fn try_read(
        &self,
        query: &RangeQuery,
        params: ReadParams,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<Option<ReadOutcome>, ReadError> {
        let keys = KeyRange::from_wire(&query.key, &query.range_end);
        let published = self.0.published.read();
        let current = published.revision;
        let requested = if query.revision > 0 { Some(ChangeId::end_of(Revision(query.revision))) } else { None };
        let requested = params.at.or(requested);
        let at = requested.unwrap_or(ChangeId::end_of(current));
        if at.main > current {
            return Err(ReadError::Refused(BadRevision::Future { current }));
        }
        if self.is_compacted(at) && !params.is_pinned {
            return Err(self.compacted_error());
        }
        let values = query.wants_values();
        let count = if at == ChangeId::end_of(current) {
            // One search of the index both counts and finds a single key.
            let single = matches!(keys, KeyRange::One(_)).then(|| KeyStates::collect(&published.index, keys, 1));
            let count = single.as_ref().map_or_else(|| published.index.count(keys), |single| single.states.len());
            let wanted = if query.count_only { 0 } else { params.limit.unwrap_or(count).min(count) };
            if wanted > budget.keys {
                return Err(ReadError::OverBudget);
            }
            if wanted <= INDEX_KEYS_MAX {
                let states =
                    single.filter(|_| wanted > 0).unwrap_or_else(|| KeyStates::collect(&published.index, keys, wanted));
                drop(published);
                if !self.load(&states, values, budget, sink)? {
                    return Ok(None);
                }
            } else {
                drop(published);
                scan(&self.0.storage.view(), keys, at, ScanExtent::First(wanted), values, budget, sink)?;
            }
            count
        } else {
            if !budget.allows_scans && !matches!(keys, KeyRange::One(_)) {
                return Err(ReadError::OverBudget);
            }
            let limit = if query.count_only { Some(0) } else { params.limit };
            let removals = self.0.storage.view().removal_count() + self.kept_deletes().count;
            let removals = usize::try_from(removals).unwrap_or(usize::MAX);
            let historical = HistoricalRead { keys, at, limit, values, is_counted: params.is_counted, removals };
            let now = historical.capture(&published);
            drop(published);
            historical.read(&self.0, &now, budget, sink)?
        };
        // Checked again after the read, since a compaction may have removed records meanwhile.
        if self.is_compacted(at) && !params.is_pinned {
            return if requested.is_some() { Err(self.compacted_error()) } else { Ok(None) };
        }
        Ok(Some(ReadOutcome { count, current }))
    }

    pub(super) fn compacted_error(&self) -> ReadError {
        ReadError::Refused(BadRevision::Compacted { compacted: self.compacted() })
    }

    /// Whether a compaction may remove versions that are current at this change. That includes a change of the
    /// compacted revision itself, if the same request made later changes.
    fn is_compacted(&self, at: ChangeId) -> bool {
        at < ChangeId::end_of(self.compacted())
    }

    /// Passes index keys to `sink`. Returns false when a record is gone, which only a compaction past a newer write
    /// causes.
    fn load(
        &self,
        states: &KeyStates,
        values: bool,
        budget: &mut ReadBudget,
        sink: &mut dyn RangeSink,
    ) -> Result<bool, ReadError> {
        let mut loader = ValueLoader::new(&self.0);
        for (key, state) in states.iter() {
            let (mut flow, mut bytes) = (ControlFlow::Continue(()), key.len());
            if sink.wants(KeyValueRef::new(key, state, &[])) {
                let mut emit = |value: &[u8]| {
                    bytes += value.len();
                    flow = sink.push(KeyValueRef::new(key, state, value));
                };
                if !values {
                    flow = sink.push(KeyValueRef::key_only(key, state));
                } else if !loader.load(key, state, &mut emit)? {
                    return Ok(false);
                }
            }
            budget.charge(bytes)?;
            if flow.is_break() {
                break;
            }
        }
        Ok(true)
    }

    /// The version of a key at a revision. `None` when the key did not exist then.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, ReadError> {
        let compacted = self.compacted();
        if at < compacted {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted }));
        }
        let found = version_at(&self.0.storage.view(), key, at, None);
        if at < self.compacted() { Err(self.compacted_error()) } else { Ok(found?) }
    }

    /// HashKV at a revision; 0 means the current one.
    pub fn hash(&self, at: i64) -> Result<KvHash, ReadError> {
        for _ in 0..HASH_ATTEMPTS_MAX {
            if let Some(hash) = self.hash_once(at)? {
                return Ok(hash);
            }
        }
        Err(self.compacted_error())
    }

    /// One attempt at [`Store::hash`]. `None` if a compaction ran meanwhile.
    pub fn hash_once(&self, at: i64) -> Result<Option<KvHash>, ReadError> {
        if at > 0 {
            // etcd searches the stored hashes for revision 0 too, and so can return a stale hash for "current".
            let stored = self.0.compaction_hashes.read().iter().find(|stored| stored.hash_revision == at).copied();
            if let Some(stored) = stored {
                return Ok(Some(KvHash { revision: self.revision(), ..stored }));
            }
        }
        let current = self.revision();
        let compacted = self.compacted();
        if at > 0 && at < compacted.0 {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted }));
        }
        if at > current.0 {
            return Err(ReadError::Refused(BadRevision::Future { current }));
        }
        // For a negative revision, etcd hashes an empty history.
        let at = if at == 0 { current } else { Revision(at) };
        let hash = hash::hash(&self.0, compacted, at, hash::HashPurpose::Read)?;
        let hash = KvHash { hash, compact_revision: compacted.0, hash_revision: at.0, revision: current };
        Ok((self.compacted() == compacted).then_some(hash))
    }

    /// A hash over everything but the named `sys` records, which differ between members.
    pub fn hash_all(&self, local_records: &[&[u8]]) -> Result<u32, StorageError> {
        hash::hash_all(&self.0, self.compacted(), self.revision(), local_records)
    }

    /// The hashes taken at physical compactions, by revision.
    pub fn compaction_hashes(&self) -> Vec<KvHash> {
        self.0.compaction_hashes.read().clone()
    }

    pub(super) fn store_compaction_hash(&self, hash: KvHash) {
        let mut hashes = self.0.compaction_hashes.write();
        hashes.push(hash);
        hashes.sort_by_key(|hash| hash.hash_revision);
        if hashes.len() > COMPACTION_HASHES_MAX {
            hashes.remove(0);
        }
    }

    /// Calls `visit` with every leased key and its lease.
    pub fn leased_keys(&self, visit: &mut dyn FnMut(i64, &[u8])) {
        self.0.published.read().index.visit_leased(visit);
    }

    pub fn sys_get(&self, name: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.0.storage.get(Keyspace::Sys, name)
    }

    /// The records of the `sys` keyspace whose names have this prefix.
    pub fn sys_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let records = self.0.storage.view().scan(Keyspace::Sys, (Bound::Included(prefix), Bound::Unbounded));
        records.take_while(|record| record.as_ref().map_or(true, |(name, _)| name.starts_with(prefix))).collect()
    }

    /// The free space of the disk, including the reserve for writes.
    pub fn disk_free_bytes(&self) -> u64 {
        self.0.storage.free_bytes()
    }

    /// Fails if the disk has less free space than this.
    pub fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        self.0.storage.check_free_space(needed_bytes)
    }

    pub fn persist(&self) -> Result<(), StorageError> {
        self.0.storage.persist()
    }

    pub fn applied(&self) -> Result<LastApplied, StorageError> {
        Ok(StoreState::or_empty(self.sys_get(STATE_RECORD)?).applied)
    }

    /// The last applied entry and the revision after it, from one batch.
    pub fn applied_revision(&self) -> Result<(Index, Revision), StorageError> {
        let state = StoreState::or_empty(self.sys_get(STATE_RECORD)?);
        Ok((state.applied.index, state.revision))
    }

    /// The last entry that a crash would not take from the store.
    pub fn durable_index(&self) -> Result<Index, StorageError> {
        Ok(StoreState::or_empty(self.0.storage.get_durable(STATE_RECORD)?).applied.index)
    }

    /// About the memory that a [`Store::persist`] would free.
    pub fn buffer_bytes(&self) -> u64 {
        self.0.storage.buffer_bytes()
    }

    /// Whether a [`Store::persist`] that can wait should do so.
    pub fn is_merging_behind(&self) -> bool {
        self.0.storage.is_merging_behind()
    }
}

impl StoreInner {
    /// Loads the value of one version from the engine, and offers it to the cache.
    pub(super) fn load_value(&self, key: &[u8], id: ChangeId) -> Result<Option<Bytes>, StorageError> {
        let view = self.storage.view();
        let Some(record) = view.get(Keyspace::Kv, &record::kv_key(key, id))? else { return Ok(None) };
        let (_, value) = load_version(&view, id.of(key), record)?;
        self.values.offer(key, id, &value, self.record_bytes());
        Ok(Some(value))
    }
}

/// The parameters of a read that do not come from its query.
#[derive(Clone, Copy)]
pub(super) struct ReadParams {
    /// The change to read at. Overrides the query's revision.
    pub(super) at: Option<ChangeId>,
    /// The number of keys wanted. `None` for all.
    pub(super) limit: Option<usize>,
    /// Whether a pin keeps the change readable even if it is compacted.
    pub(super) is_pinned: bool,
    /// Whether to count the keys past the limit.
    pub(super) is_counted: bool,
}

/// How many keys a plain query wants; `None` for all.
pub(super) fn plain_limit(query: &RangeQuery) -> Option<usize> {
    debug_assert!(query.is_plain(), "{query:?} needs sorting or filtering");
    query.keys_max()
}

pub(super) fn plain_summary(query: &RangeQuery, read: &ReadOutcome, revision: Revision) -> RangeSummary {
    let more = !query.count_only && plain_limit(query).is_some_and(|limit| read.count > limit);
    let count = i64::try_from(read.count).expect("fewer keys than bytes of memory");
    RangeSummary { more, count, revision }
}

pub(super) struct ReadOutcome {
    /// Live keys in the range, including those past the limit.
    pub(super) count: usize,
    /// The store's revision when it was read.
    pub(super) current: Revision,
}

/// Keys and their states, copied from the index. One buffer holds all the keys.
pub(super) struct KeyStates {
    keys: Vec<u8>,
    /// Where each key ends in the buffer.
    states: Vec<(usize, KeyState)>,
}

impl KeyStates {
    pub(super) fn collect(index: &KeyIndex, keys: KeyRange<'_>, limit: usize) -> Self {
        let mut found = Self { keys: Vec::new(), states: Vec::with_capacity(limit) };
        if limit > 0 {
            index.visit(keys, |key, state| {
                found.keys.extend_from_slice(key);
                found.states.push((found.keys.len(), *state));
                if found.states.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        }
        found
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &KeyState)> {
        let mut start = 0;
        self.states.iter().map(move |(end, state)| {
            let key = &self.keys[start..*end];
            start = *end;
            (key, state)
        })
    }
}

pub(super) fn key_value(key: Bytes, state: &KeyState, value: Bytes) -> KeyValue {
    let KeyState { created, modified, version, lease, .. } = *state;
    KeyValue { key, create_revision: created.0, mod_revision: modified.main.0, version, value, lease }
}

/// How far a scan goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanExtent {
    All,
    /// Stops after this many keys.
    First(usize),
    /// Returns this many keys, and scans to the end to count the others.
    FirstAndCount(usize),
}

/// Scans the engine and passes the keys that are live at a change to `sink`, in order. Ends early when the sink breaks.
/// Returns the number of live keys in the scanned part of the range.
pub(super) fn scan(
    view: &StorageView,
    keys: KeyRange<'_>,
    at: ChangeId,
    extent: ScanExtent,
    values: bool,
    budget: &mut ReadBudget,
    sink: &mut dyn RangeSink,
) -> Result<usize, ReadError> {
    if extent == ScanExtent::First(0) {
        return Ok(0);
    }
    if let KeyRange::One(key) = keys {
        let Some((id, record)) = record_within(view, key, at, budget)? else { return Ok(0) };
        budget.charge(if values { record::inline_bytes(&record) } else { record.len() })?;
        if extent != ScanExtent::FirstAndCount(0) {
            // This is the only key, so a break changes nothing.
            let (ControlFlow::Continue(()) | ControlFlow::Break(())) =
                visit_version(view, key, id, record, values, |found| emit(found, sink))?;
        }
        return Ok(1);
    }
    let limit = match extent {
        ScanExtent::All => usize::MAX,
        ScanExtent::First(limit) | ScanExtent::FirstAndCount(limit) => limit,
    };
    let from = record::kv_bound(keys.start());
    let to = match keys.end() {
        Bound::Excluded(end) => Bound::Excluded(record::kv_bound(end)),
        Bound::Included(_) | Bound::Unbounded => Bound::Unbounded,
    };
    let to = to.as_ref().map(Vec::as_slice);
    let mut count = 0;
    // The last escaped key whose version is chosen. Its older versions are skipped.
    let mut decided: Vec<u8> = Vec::new();
    let mut key = Vec::new();
    let mut steps = 0;
    let mut records = view.scan(Keyspace::Kv, (Bound::Included(&from), to));
    while let Some(step) = records.step() {
        let (record_key, value) = match step? {
            ScanStep::Record(record) => record,
            ScanStep::Removed(record_key) => {
                budget.charge(record_key.len())?;
                continue;
            }
        };
        budget.charge(record_key.len() + value.len())?;
        let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?;
        if id > at || decided == prefix {
            steps += 1 + value.len() / STEP_BYTES;
            if steps >= STEPS_MAX {
                let prefix = prefix.to_vec();
                let next =
                    if decided == prefix { record::after_versions(prefix) } else { record::version_key(prefix, at) };
                records = view.scan(Keyspace::Kv, (Bound::Included(&next), to));
                steps = 0;
            }
            continue;
        }
        steps = 0;
        prefix.clone_into(&mut decided);
        if record::is_tombstone(&value) {
            continue;
        }
        count += 1;
        if count <= limit {
            record::unescape_into(prefix, &mut key);
            if values && values::has_pointer(&value) {
                budget.charge_bytes(record::inline_bytes(&value))?;
            }
            if visit_version(view, &key, id, value, values, |found| emit(found, sink))?.is_break() {
                break;
            }
        }
        if extent == ScanExtent::First(count) {
            break;
        }
    }
    Ok(count)
}

pub(super) fn emit(found: KeyValueRef<'_>, sink: &mut dyn RangeSink) -> ControlFlow<()> {
    if sink.wants(found) { sink.push(found) } else { ControlFlow::Continue(()) }
}

pub(super) fn version_at(
    view: &StorageView,
    key: &[u8],
    at: Revision,
    id: Option<ChangeId>,
) -> Result<Option<KeyValue>, StorageError> {
    let found = match id {
        Some(id) => view.get(Keyspace::Kv, &record::kv_key(key, id))?.map(|record| (id, record)),
        None => record_at(view, key, ChangeId::end_of(at))?,
    };
    let Some((id, record)) = found else { return Ok(None) };
    let (PutMetadata { created, version, lease }, value) = load_version(view, id.of(key), record)?;
    let key = Bytes::copy_from_slice(key);
    Ok(Some(KeyValue { key, create_revision: created.0, mod_revision: id.main.0, version, value, lease }))
}

/// Decodes a version's record, and loads its value into an allocation of its own.
pub(super) fn load_version(
    view: &StorageView,
    name: VersionName<'_>,
    record: Bytes,
) -> Result<(PutMetadata, Bytes), StorageError> {
    match record::stored_version(&record).ok_or(NO_VALUE)? {
        // A copy, since the record is a slice of a block that would stay in memory with it.
        (metadata, StoredValue::Inline(value)) => Ok((metadata, Bytes::copy_from_slice(value))),
        (metadata, StoredValue::Apart(pointer)) => Ok((metadata, view.values().value(name, pointer)?)),
    }
}

/// The record of one key as of a change. `None` if the key did not exist then.
fn record_at(view: &StorageView, key: &[u8], at: ChangeId) -> Result<Option<(ChangeId, Bytes)>, StorageError> {
    versions_from(view, key, at).next().transpose().map(|newest| newest.and_then(unless_tombstone))
}

/// Like [`record_at`]. A key that was often deleted may have many removed records, so each one is charged.
pub(super) fn record_within(
    view: &StorageView,
    key: &[u8],
    at: ChangeId,
    budget: &mut ReadBudget,
) -> Result<Option<(ChangeId, Bytes)>, ReadError> {
    let mut versions = versions_from(view, key, at);
    while let Some(step) = versions.step() {
        match step? {
            ScanStep::Record(newest) => return Ok(unless_tombstone(newest)),
            ScanStep::Removed(record_key) => budget.charge(record_key.len())?,
        }
    }
    Ok(None)
}

/// The versions of one key, from a change back to the oldest.
fn versions_from(view: &StorageView, key: &[u8], at: ChangeId) -> RecordScan {
    let (from, to) = (record::kv_key(key, at), record::after_versions(record::kv_prefix(key)));
    view.scan(Keyspace::Kv, (Bound::Included(&from), Bound::Excluded(&to)))
}

fn unless_tombstone((record_key, record): Record) -> Option<(ChangeId, Bytes)> {
    let (_, id) = record::split_kv_key(&record_key)?;
    (!record::is_tombstone(&record)).then_some((id, record))
}

/// Calls `visit` with a version. Without `values` its value is left empty.
pub(super) fn visit_version<T>(
    view: &StorageView,
    key: &[u8],
    id: ChangeId,
    record: Bytes,
    values: bool,
    visit: impl FnOnce(KeyValueRef<'_>) -> T,
) -> Result<T, StorageError> {
    let (PutMetadata { created, version, lease }, value) = record::stored_version(&record).ok_or(BAD_VERSION)?;
    let found = KeyValueRef { key, created, modified: id.main, version, lease, value: &[] };
    Ok(match value {
        _ if !values => visit(found),
        StoredValue::Inline(value) => visit(KeyValueRef { value, ..found }),
        StoredValue::Apart(pointer) => {
            visit(KeyValueRef { value: &view.values().value(id.of(key), pointer)?, ..found })
        }
    })
}

#[cfg(test)]
pub(super) mod tests;
