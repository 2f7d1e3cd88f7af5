//! Reading the store, from any thread.
//!
//! A read of the current revision takes its keys from the key index under a short lock, and their values from the value
//! cache or the engine; a very large one is one scan of the engine. For older revisions see [`super::older`]. The answer always
//! is that of one revision: rows of newer ones are passed over, and if a compaction overtook the read meanwhile, it
//! starts over or is refused.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use parking_lot::RwLock;

use crate::mvcc::filter::Floor;
use crate::mvcc::found::{Found, RangeEnd, Sink};
use crate::mvcc::hash;
use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::key_range::{KeyRange, prefix_end};
use crate::mvcc::limits::{self, Counted, Limits, Outline, OverLimit};
use crate::mvcc::loader::Loader;
use crate::mvcc::meter::Meter;
use crate::mvcc::older::Older;
use crate::mvcc::pin::{Pin, Pins};
use crate::mvcc::query::{BadRevision, RangeAnswer, RangeQuery};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::row;
use crate::mvcc::selection::Selection;
use crate::mvcc::startup::Dump;
use crate::mvcc::usage::Usage;
use crate::mvcc::value_cache::ValueCache;
use crate::mvcc::{MvccOptions, ReadError};
use crate::storage::{Space, Storage, StorageError, View};

/// Bytes for the rows of the `sys` space, whatever the history: a few hundred bytes, in one block. Components of plugins are
/// counted by whoever knows them.
const FIXED_ROWS_BYTES: u64 = 4_096;
/// Keys taken from the index in one go, under its lock: about half a millisecond. Larger reads scan the engine instead,
/// without a lock.
pub(super) const INDEX_KEYS_MAX: usize = 16_384;
/// The error for a live key whose row holds no value.
pub(super) const NO_VALUE: StorageError = StorageError::Damaged { what: "a live key's row holds no value" };
/// Versions of one key that a scan passes over before it looks for the next key. That costs as much as some ten rows. A value
/// counts for one more with each [`STEP_BYTES`].
const STEPS_MAX: usize = 16;
const STEP_BYTES: usize = 4 << 10;
/// How often a read starts over because a compaction overtook it.
const READ_ATTEMPTS_MAX: usize = 16;
/// The same for a hash, which reads the whole store.
const HASH_ATTEMPTS_MAX: usize = 4;
/// Hashes of compactions kept (etcd: hashStorageMaxSize).
const COMPACTION_HASHES_MAX: usize = 10;

/// The store, for readers. Cheap to clone.
#[derive(Clone)]
pub struct Store(pub(super) Arc<Inner>);

impl PartialEq for Store {
    /// Whether both are the same store, not whether they hold the same.
    fn eq(&self, other: &Store) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

pub(super) struct Inner {
    pub(super) storage: Storage,
    /// The state that readers see. Written by the apply thread alone, once a batch, after the batch is in the engine.
    // A lock, since every shard reads and the apply thread writes; held for index operations only.
    pub(super) published: RwLock<Published>,
    pub(super) compacted: AtomicI64,
    pub(super) values: ValueCache,
    pub(super) floor: Floor,
    /// A compaction up to here may have been begun by an earlier process.
    pub(super) compacted_at_start: Revision,
    /// Bytes of rows ever written, and of those that compactions made superfluous: the difference is in use.
    pub(super) written_bytes: AtomicU64,
    pub(super) freed_bytes: AtomicU64,
    /// How much a needed byte takes on the disk, in parts of [`WHOLE`]. The least seen since the last defragmentation, because
    /// superfluous rows take some too.
    pub(super) taken: AtomicU64,
    /// Bytes beside the needed rows that a defragmentation does not free. The least seen since the last one, and 0 after a start.
    pub(super) lasting_bytes: AtomicU64,
    /// Whether rows are being removed that still count as needed.
    pub(super) is_compacting: AtomicBool,
    pub(super) options: MvccOptions,
    pub(super) dump: Dump,
    /// Hashes taken when compactions were carried out, by revision.
    pub(super) compaction_hashes: RwLock<Vec<KvHash>>,
    pub(super) pins: Pins,
}

pub(super) struct Published {
    pub(super) index: KeyIndex,
    pub(super) revision: Revision,
    pub(super) limits: Arc<Limits>,
    /// To be made anew whenever the index or the limits change.
    pub(super) counted: Counted,
}

/// The keys as of the last commit.
impl limits::Now for Published {
    fn pair_bytes(&self, key: &[u8]) -> Option<u64> {
        self.index.get(key).map(|state| state.pair_bytes(row::escapes(key)))
    }

    fn below(&self, place: usize, range: KeyRange<'_>) -> Usage {
        self.counted.below(place, || self.index.usage(range))
    }

    fn in_settled(&self, range: KeyRange<'_>) -> Usage {
        self.index.usage(range)
    }
}

/// Stands for rows that are not compressed.
pub(super) const WHOLE: u64 = 1024;
/// In a smaller store, what the engine takes for itself would count for too much, as would rows on their way to a table.
const COMPRESSED_BYTES_MIN: u64 = 1 << 30;

/// Sizes in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Allocated for rows, needed or not.
    pub allocated_bytes: u64,
    /// The part that the rows take which are still needed, about. [`Sizes::and`] adds those of plugins.
    pub in_use_bytes: u64,
}

impl Sizes {
    /// With rows that are no keys and that their owner counts.
    pub fn and(self, in_use_bytes: u64) -> Sizes {
        Sizes { in_use_bytes: self.in_use_bytes + in_use_bytes, ..self }
    }

    /// The part of the allocated bytes that is in use. Clients expect it to be no more than those.
    pub fn allocated_in_use_bytes(&self) -> u64 {
        self.in_use_bytes.min(self.allocated_bytes)
    }
}

/// The answer of HashKV.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KvHash {
    pub hash: u32,
    /// The compacted revision when it was taken; -1 before the first compaction.
    pub compact_revision: i64,
    /// The revision it covers.
    pub hash_revision: i64,
    /// The store's revision when it was answered.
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

    /// Whether nobody else holds this store.
    pub fn is_last(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    pub fn key_count(&self) -> u64 {
        self.0.published.read().index.len() as u64
    }

    /// The space that the keys below a prefix take.
    pub fn usage_below(&self, prefix: &[u8]) -> Usage {
        self.0.published.read().index.usage(KeyRange::from_wire(prefix, &prefix_end(prefix)))
    }

    /// Refuses a put that would go beyond a limit, as far as this member knows.
    pub fn check_limits(&self, key: &[u8], value_bytes: usize) -> Result<(), Box<OverLimit>> {
        let published = self.0.published.read();
        let outline = Outline { puts: vec![(key, value_bytes)], ..Outline::default() };
        published.limits.check(&outline, &*published)
    }

    pub fn sizes(&self) -> Sizes {
        let (allocated_bytes, bytes) = (self.0.storage.allocated_bytes(), self.in_use_bytes());
        if bytes >= COMPRESSED_BYTES_MIN && !self.0.is_compacting.load(Ordering::Acquire) {
            self.0.taken.fetch_min(allocated_bytes.saturating_mul(WHOLE) / bytes, Ordering::AcqRel);
        }
        Sizes { allocated_bytes, in_use_bytes: self.taken_bytes() }
    }

    /// The number in [`Sizes`] of the rows that are still needed, without a look at the engine.
    pub fn taken_bytes(&self) -> u64 {
        let (bytes, taken) = (self.in_use_bytes(), self.0.taken.load(Ordering::Acquire));
        bytes / WHOLE * taken + bytes % WHOLE * taken / WHOLE
    }

    /// The bytes of the rows that are still needed, before compression.
    pub fn in_use_bytes(&self) -> u64 {
        let freed = self.0.freed_bytes.load(Ordering::Acquire);
        self.0.written_bytes.load(Ordering::Acquire).saturating_sub(freed) + FIXED_ROWS_BYTES
    }

    /// Bytes of rows that compactions made superfluous so far.
    pub fn freed_bytes(&self) -> u64 {
        self.0.freed_bytes.load(Ordering::Acquire)
    }

    /// Frees memory that the engine is done with. Takes up to tens of milliseconds.
    pub fn free_memtables(&self) {
        self.0.storage.free_memtables();
    }

    pub fn commit_under_way(&self) -> Option<u64> {
        self.0.storage.commit_under_way()
    }

    pub fn range(&self, query: &RangeQuery) -> Result<RangeAnswer, ReadError> {
        self.range_within(query, &mut Meter::UNBOUNDED.clone())
    }

    /// Does the same as [`Store::range`], within the limits of the meter.
    ///
    /// # Errors
    /// `Large` when it may have to look at more, `TooLarge` when it finds more than may be kept.
    pub fn range_within(&self, query: &RangeQuery, meter: &mut Meter) -> Result<RangeAnswer, ReadError> {
        let mut selection = Selection::new(query, meter);
        let reach = Reach { at: None, limit: query.fetch_limit(), is_pinned: false, is_counted: true };
        let read = self.read(query, reach, meter, &mut selection)?;
        selection.finish(read.count, read.current, meter)
    }

    /// Shows the keys of a range to `sink`: those that [`Store::range_within`] would answer with, without a copy of them.
    /// The query must be plain ([`RangeQuery::is_plain`]).
    pub fn visit_within(
        &self,
        query: &RangeQuery,
        meter: &mut Meter,
        sink: &mut dyn Sink,
    ) -> Result<RangeEnd, ReadError> {
        let limit = plain_limit(query);
        let read = self.read(query, Reach { at: None, limit, is_pinned: false, is_counted: true }, meter, sink)?;
        Ok(plain_end(query, &read, read.current))
    }

    /// Does the same for who does not ask how many keys there are past the limit. `sink` may be shown one more than that.
    pub fn visit_on(&self, query: &RangeQuery, meter: &mut Meter, sink: &mut dyn Sink) -> Result<RangeEnd, ReadError> {
        let limit = plain_limit(query).map(|limit| limit.saturating_add(1));
        let reach = Reach { at: None, limit, is_pinned: false, is_counted: false };
        let read = self.read(query, reach, meter, sink)?;
        Ok(plain_end(query, &read, read.current))
    }

    /// Does the same as [`Store::visit_within`], without limits. The pin keeps the keys readable until it is dropped.
    pub fn visit_and_pin(&self, query: &RangeQuery, sink: &mut dyn Sink) -> Result<(Pin, RangeEnd), ReadError> {
        let (pin, current) = self.pin(query.revision)?;
        let reach = Reach {
            at: Some(ChangeId::end_of(pin.at())),
            limit: plain_limit(query),
            is_pinned: true,
            is_counted: true,
        };
        let read = self.read(query, reach, &mut Meter::UNBOUNDED.clone(), sink)?;
        pin.check()?;
        Ok((pin, plain_end(query, &read, current)))
    }

    /// Shows the keys of a range as of one change, whatever revision the query names. Returns how many there are, past the
    /// limit too.
    pub(super) fn visit_as_of(
        &self,
        query: &RangeQuery,
        at: ChangeId,
        meter: &mut Meter,
        sink: &mut dyn Sink,
    ) -> Result<usize, ReadError> {
        let reach = Reach { at: Some(at), limit: query.fetch_limit(), is_pinned: false, is_counted: true };
        Ok(self.read(query, reach, meter, sink)?.count)
    }

    fn read(
        &self,
        query: &RangeQuery,
        reach: Reach,
        meter: &mut Meter,
        sink: &mut dyn Sink,
    ) -> Result<Read, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            match self.try_read(query, reach, meter, sink)? {
                Some(read) => return Ok(read),
                None => sink.restart(),
            }
        }
        let compacted = self.compacted();
        Err(ReadError::Refused(BadRevision::Compacted { compacted }))
    }

    /// `None` when a compaction overtook a read of the current revision: there is a newer one to read.
    fn try_read(
        &self,
        query: &RangeQuery,
        reach: Reach,
        meter: &mut Meter,
        sink: &mut dyn Sink,
    ) -> Result<Option<Read>, ReadError> {
        let keys = KeyRange::from_wire(&query.key, &query.range_end);
        let published = self.0.published.read();
        let current = published.revision;
        let named = if query.revision > 0 { Some(ChangeId::end_of(Revision(query.revision))) } else { None };
        let named = reach.at.or(named);
        let at = named.unwrap_or(ChangeId::end_of(current));
        if at.main > current {
            return Err(ReadError::Refused(BadRevision::Future { current }));
        }
        if self.is_compacted(at) && !reach.is_pinned {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted: self.compacted() }));
        }
        let values = query.wants_values();
        let count = if at == ChangeId::end_of(current) {
            let count = published.index.count(keys);
            let wanted = if query.count_only { 0 } else { reach.limit.unwrap_or(count).min(count) };
            if wanted > meter.keys {
                return Err(ReadError::Large);
            }
            if wanted <= INDEX_KEYS_MAX {
                let states = States::collect(&published.index, keys, wanted);
                drop(published);
                if !self.load(&states, values, meter, sink)? {
                    return Ok(None);
                }
            } else {
                drop(published);
                scan(&self.0.storage.view(), keys, at, Extent::First(wanted), values, meter, sink)?;
            }
            count
        } else {
            if !meter.scans && !matches!(keys, KeyRange::One(_)) {
                return Err(ReadError::Large);
            }
            let limit = if query.count_only { Some(0) } else { reach.limit };
            let older = Older { keys, at, limit, values, is_counted: reach.is_counted };
            let now = older.look_at(&published);
            drop(published);
            older.read(&self.0, &now, meter, sink)?
        };
        // Looked at after the rows were read: below the compacted revision rows may have been missing already.
        if self.is_compacted(at) && !reach.is_pinned {
            if named.is_some() {
                return Err(ReadError::Refused(BadRevision::Compacted { compacted: self.compacted() }));
            }
            return Ok(None);
        }
        Ok(Some(Read { count, current }))
    }

    /// Whether a compaction may take versions away that are in force as of this change: of its revision too, when others of
    /// the same request follow it.
    fn is_compacted(&self, at: ChangeId) -> bool {
        at < ChangeId::end_of(self.compacted())
    }

    /// Shows keys found in the index; false when a row is gone, which only a compaction past a newer write does.
    fn load(&self, states: &States, values: bool, meter: &mut Meter, sink: &mut dyn Sink) -> Result<bool, ReadError> {
        let mut loader = Loader::new(&self.0);
        for (key, state) in states.iter() {
            let (mut flow, mut bytes) = (ControlFlow::Continue(()), key.len());
            if sink.wants(Found::new(key, state, &[])) {
                let mut show = |value: &[u8]| {
                    bytes += value.len();
                    flow = sink.push(Found::new(key, state, value));
                };
                if !values {
                    flow = sink.push(Found::key_only(key, state));
                } else if !loader.load(key, state, &mut show)? {
                    return Ok(false);
                }
            }
            meter.look(bytes)?;
            if flow.is_break() {
                break;
            }
        }
        Ok(true)
    }

    /// The version of a key in force at a revision; `None` when it did not exist then.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, ReadError> {
        let compacted = self.compacted();
        if at < compacted {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted }));
        }
        let found = version_at(&self.0.storage.view(), key, at)?;
        if at < self.compacted() {
            return Err(ReadError::Refused(BadRevision::Compacted { compacted: self.compacted() }));
        }
        Ok(found)
    }

    /// HashKV at a revision; 0 means the current one.
    pub fn hash(&self, at: i64) -> Result<KvHash, ReadError> {
        for _ in 0..HASH_ATTEMPTS_MAX {
            if let Some(hash) = self.hash_once(at)? {
                return Ok(hash);
            }
        }
        Err(ReadError::Refused(BadRevision::Compacted { compacted: self.compacted() }))
    }

    /// The same, or `None` if a compaction came meanwhile.
    pub fn hash_once(&self, at: i64) -> Result<Option<KvHash>, ReadError> {
        if at > 0 {
            // etcd looks among the stored hashes for revision 0 too, and so once answers a stale hash for "current".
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
        // Nothing was written at a negative revision, and etcd hashes that nothing.
        let at = if at == 0 { current } else { Revision(at) };
        let hash = hash::hash(&self.0, compacted, at, hash::Purpose::Read)?;
        let hash = KvHash { hash, compact_revision: compacted.0, hash_revision: at.0, revision: current };
        Ok((self.compacted() == compacted).then_some(hash))
    }

    /// A hash over everything but the `sys` rows named, which differ between members.
    pub fn hash_all(&self, own_rows: &[&[u8]]) -> Result<u32, StorageError> {
        hash::hash_all(&self.0, self.compacted(), self.revision(), own_rows)
    }

    /// The hashes taken when compactions were carried out, by revision.
    pub fn compaction_hashes(&self) -> Vec<KvHash> {
        self.0.compaction_hashes.read().clone()
    }

    /// Reads all tables, see [`Storage::check_tables`].
    pub fn check_tables(&self, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
        self.0.storage.check_tables(pause)
    }

    /// Tells whether a read met damage, see [`Storage::take_suspicion`].
    pub fn take_suspicion(&self) -> bool {
        self.0.storage.take_suspicion()
    }

    /// Notes the hash taken when a compaction was carried out.
    pub(super) fn keep_compaction_hash(&self, hash: KvHash) {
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
        self.0.storage.get(Space::Sys, name)
    }

    /// The rows of the `sys` space whose names begin so.
    pub fn sys_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let rows = self.0.storage.view().scan(Space::Sys, (Bound::Included(prefix), Bound::Unbounded));
        rows.take_while(|row| row.as_ref().map_or(true, |(name, _)| name.starts_with(prefix))).collect()
    }

    /// Refuses work for which the disk has no room.
    pub fn check_room(&self, needed_bytes: u64) -> Result<(), StorageError> {
        self.0.storage.check_room(needed_bytes)
    }

    pub fn persist(&self) -> Result<(), StorageError> {
        self.0.storage.persist()
    }
}

impl Inner {
    /// The value of one version from the engine, kept in the cache from now on.
    pub(super) fn load_row(&self, key: &[u8], id: ChangeId) -> Result<Option<Bytes>, StorageError> {
        let Some(row) = self.storage.get(Space::Kv, &row::kv_key(key, id))? else { return Ok(None) };
        // A copy: the row is a slice of a block that would stay in memory with it.
        let value = Bytes::copy_from_slice(row::value_row(&row).ok_or(NO_VALUE)?.value);
        self.values.insert(Bytes::copy_from_slice(key), id, value.clone());
        Ok(Some(value))
    }
}

/// How far a read goes.
#[derive(Clone, Copy)]
struct Reach {
    /// The change to read as of, if it is not the query that names the revision.
    at: Option<ChangeId>,
    /// Keys wanted; `None` for all.
    limit: Option<usize>,
    /// Whether the change stays readable though it is compacted.
    is_pinned: bool,
    /// Whether the keys past the limit count.
    is_counted: bool,
}

/// How many keys a plain query wants; `None` for all.
fn plain_limit(query: &RangeQuery) -> Option<usize> {
    debug_assert!(query.is_plain(), "{query:?} needs what comes after the read");
    usize::try_from(query.limit).ok().filter(|limit| *limit > 0)
}

fn plain_end(query: &RangeQuery, read: &Read, revision: Revision) -> RangeEnd {
    let more = !query.count_only && plain_limit(query).is_some_and(|limit| read.count > limit);
    let count = i64::try_from(read.count).expect("fewer keys than bytes of memory");
    RangeEnd { more, count, revision }
}

/// The outcome of a read of the index and the rows.
struct Read {
    /// Keys alive in the range, past the limit too.
    count: usize,
    /// The store's revision when it was read.
    current: Revision,
}

/// Keys of a range with their states, as the index had them. One buffer holds all the keys.
pub(super) struct States {
    keys: Vec<u8>,
    /// Where each key ends in the buffer.
    states: Vec<(usize, KeyState)>,
}

impl States {
    pub(super) fn collect(index: &KeyIndex, keys: KeyRange<'_>, limit: usize) -> States {
        let mut found = States { keys: Vec::new(), states: Vec::with_capacity(limit) };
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

pub(super) fn key_only(key: Bytes, state: &KeyState) -> KeyValue {
    KeyValue {
        key,
        create_revision: state.created.0,
        mod_revision: state.modified.main.0,
        version: state.version,
        ..KeyValue::default()
    }
}

pub(super) fn key_value(key: Bytes, state: &KeyState, value: Bytes) -> KeyValue {
    KeyValue { value, lease: state.lease, ..key_only(key, state) }
}

/// How far a scan goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    All,
    /// Up to so many keys.
    First(usize),
    /// To the end, to count the keys, though only so many are wanted.
    FirstAndCount(usize),
}

/// One scan of the engine: shows the keys alive as of a change, in order, and says how many are alive in the part of the
/// range that was scanned. Ends early when the sink wants no more.
pub(super) fn scan(
    view: &View,
    keys: KeyRange<'_>,
    at: ChangeId,
    extent: Extent,
    values: bool,
    meter: &mut Meter,
    sink: &mut dyn Sink,
) -> Result<usize, ReadError> {
    if extent == Extent::First(0) {
        return Ok(0);
    }
    if let KeyRange::One(key) = keys {
        let Some((id, row)) = row_at(view, key, at)? else { return Ok(0) };
        meter.look(row.len())?;
        if extent != Extent::FirstAndCount(0) {
            // There is no more, whether the sink wants it or not.
            let (ControlFlow::Continue(()) | ControlFlow::Break(())) = show(found(key, id, &row, values)?, sink);
        }
        return Ok(1);
    }
    let limit = match extent {
        Extent::All => usize::MAX,
        Extent::First(limit) | Extent::FirstAndCount(limit) => limit,
    };
    let from = row::kv_bound(keys.start());
    let to = match keys.end() {
        Bound::Excluded(end) => Bound::Excluded(row::kv_bound(end)),
        Bound::Included(_) | Bound::Unbounded => Bound::Unbounded,
    };
    let to = to.as_ref().map(Vec::as_slice);
    let mut count = 0;
    // Escaped key of the last key decided, so that its older versions are passed over.
    let mut decided: Vec<u8> = Vec::new();
    let mut key = Vec::new();
    let mut steps = 0;
    let mut rows = view.scan(Space::Kv, (Bound::Included(&from), to));
    while let Some(row) = rows.next() {
        let (row_key, value) = row?;
        meter.look(row_key.len() + value.len())?;
        let (prefix, id) =
            row::split_kv_key(&row_key).ok_or(StorageError::Damaged { what: "a version's row key can't be read" })?;
        if id > at || decided == prefix {
            steps += 1 + value.len() / STEP_BYTES;
            if steps >= STEPS_MAX {
                let prefix = prefix.to_vec();
                let next = if decided == prefix { row::behind_versions(prefix) } else { row::version_of(prefix, at) };
                rows = view.scan(Space::Kv, (Bound::Included(&next), to));
                steps = 0;
            }
            continue;
        }
        steps = 0;
        decided.clear();
        decided.extend_from_slice(prefix);
        if row::is_tombstone(&value) {
            continue;
        }
        count += 1;
        if count <= limit {
            row::unescape_into(prefix, &mut key);
            if show(found(&key, id, &value, values)?, sink).is_break() {
                break;
            }
        }
        if extent == Extent::First(count) {
            break;
        }
    }
    Ok(count)
}

pub(super) fn show(found: Found<'_>, sink: &mut dyn Sink) -> ControlFlow<()> {
    if sink.wants(found) { sink.push(found) } else { ControlFlow::Continue(()) }
}

/// The version of one key in force at a revision.
fn version_at(view: &View, key: &[u8], at: Revision) -> Result<Option<KeyValue>, StorageError> {
    let Some((id, row)) = row_at(view, key, ChangeId::end_of(at))? else { return Ok(None) };
    found(key, id, &row, true).map(|found| Some(found.to_owned()))
}

/// The row of one key in force as of a change, unless the key did not exist then.
pub(super) fn row_at(view: &View, key: &[u8], at: ChangeId) -> Result<Option<(ChangeId, Bytes)>, StorageError> {
    let from = row::kv_key(key, at);
    let prefix = row::kv_prefix(key);
    let Some(found) = view.scan(Space::Kv, (Bound::Included(&from), Bound::Unbounded)).next() else { return Ok(None) };
    let (row_key, value) = found?;
    Ok(match row::split_kv_key(&row_key) {
        Some((found, id)) if found == prefix && !row::is_tombstone(&value) => Some((id, value)),
        _ => None,
    })
}

pub(super) fn found<'a>(key: &'a [u8], id: ChangeId, row: &'a [u8], values: bool) -> Result<Found<'a>, StorageError> {
    let row = row::value_row(row).ok_or(StorageError::Damaged { what: "a version's row can't be read" })?;
    let (value, lease) = if values { (row.value, row.lease) } else { (&[][..], 0) };
    Ok(Found { key, created: row.created, modified: id.main, version: row.version, lease, value })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::mvcc::query::{SortOrder, SortTarget};
    use crate::mvcc::{AppliedMark, Writer};
    use crate::storage::tests::Noise;

    const KEYS: usize = 30;

    /// A store with so many keys, each written twice.
    pub(in crate::mvcc) fn filled(keys: usize) -> (tempfile::TempDir, Store, Writer) {
        let dir = tempfile::tempdir().unwrap();
        let floor = Floor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, mut writer, _) =
            crate::mvcc::open(storage, floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap();
        for round in 0..2 {
            for key in 0..keys {
                let mut txn = writer.txn();
                txn.put(format!("{key:05}").into(), round.to_string().into(), 0);
                txn.finish();
            }
        }
        writer.commit(AppliedMark::default()).unwrap();
        (dir, store, writer)
    }

    fn all() -> RangeQuery {
        RangeQuery { key: Bytes::from_static(b"\0"), range_end: Bytes::from_static(b"\0"), ..RangeQuery::default() }
    }

    #[test]
    fn a_read_that_may_look_at_more_than_allowed_is_told_from_a_small_one() {
        let (_dir, store, writer) = filled(KEYS);
        let now = writer.revision().0;
        let small = Meter { keys: KEYS / 2, scans: false, ..Meter::UNBOUNDED };
        let large = |query: &RangeQuery| match store.range_within(query, &mut small.clone()) {
            Err(ReadError::Large) => true,
            answer => {
                assert_eq!(answer.unwrap().kvs, store.range(query).unwrap().kvs);
                false
            }
        };
        let one = RangeQuery { key: Bytes::from_static(b"00001"), ..RangeQuery::default() };
        let sorted = RangeQuery { order: SortOrder::Descend, target: SortTarget::Mod, limit: 1, ..all() };
        let old = RangeQuery { revision: now - 1, ..all() };
        assert!(!large(&one));
        assert!(!large(&RangeQuery { revision: now - 1, ..one.clone() }));
        assert!(!large(&RangeQuery { limit: 5, ..all() }));
        assert!(!large(&RangeQuery { limit: 5, revision: now, ..all() }));
        assert!(!large(&RangeQuery { count_only: true, ..all() }));
        assert!(!large(&RangeQuery { range_end: Bytes::from_static(b"00005"), ..sorted.clone() }));
        assert!(large(&all()));
        assert!(large(&sorted));
        assert!(large(&RangeQuery { limit: 1, min_mod_revision: 3, ..all() }));
        assert!(large(&RangeQuery { limit: 1, ..old.clone() }));
        assert!(large(&RangeQuery { count_only: true, ..old }));
    }

    #[test]
    fn a_limited_range_is_not_scanned_to_its_end() {
        let keys = 2 * INDEX_KEYS_MAX;
        let (_dir, store, mut writer) = filled(keys);
        let filled_at = writer.revision();
        // Four keys are created, four deleted and one of those created again.
        for round in 0..9_usize {
            let mut txn = writer.txn();
            match round {
                0..4 => drop(txn.put(format!("{:05}", keys + round).into(), Bytes::new(), 0)),
                4..8 => assert_eq!(txn.delete_range(format!("{round:05}").as_bytes(), b""), 1),
                _ => drop(txn.put("00004".into(), Bytes::new(), 0)),
            }
            txn.finish();
        }
        writer.commit(AppliedMark::default()).unwrap();
        // Whoever comes to the last row stumbles over it.
        let mut batch = store.0.storage.batch();
        batch.put(Space::Kv, "~", "");
        batch.commit().unwrap();

        let limit = i64::try_from(INDEX_KEYS_MAX).unwrap() + 2;
        let page = store.range(&RangeQuery { limit, ..all() }).unwrap();
        assert_eq!((page.kvs.len(), page.more), (INDEX_KEYS_MAX + 2, true));
        assert_eq!(page.count, i64::try_from(keys + 1).unwrap());
        let old = |revision: Revision, limit| store.range(&RangeQuery { revision: revision.0, limit, ..all() });
        for (back, count) in [(9, keys), (5, keys + 4), (1, keys)] {
            let page = old(Revision(filled_at.0 + 9 - back), 3).unwrap();
            assert_eq!((page.kvs.len(), page.count), (3, i64::try_from(count).unwrap()), "{back} back");
        }
        // More was changed since than there are keys.
        assert!(old(Revision(filled_at.0 - i64::try_from(keys).unwrap()), 3).is_err());
    }

    #[test]
    fn compaction_and_defragmentation_free_what_was_written_over() {
        const VALUE_BYTES: usize = 1 << 20;
        const VALUES: usize = 16;
        let (dir, store, mut writer) = filled(1);
        let empty = store.sizes().allocated_bytes;
        let mut noise = Noise(1);
        for _ in 0..VALUES {
            let mut txn = writer.txn();
            txn.put("k".into(), noise.bytes(VALUE_BYTES), 0);
            txn.finish();
            writer.commit(AppliedMark::default()).unwrap();
        }
        // At once, or a quota would hold nothing until the rows are flushed.
        assert!(store.sizes().allocated_bytes >= empty + (VALUES * VALUE_BYTES) as u64);
        let current = writer.revision();
        writer.compact(current).unwrap();
        writer.commit(AppliedMark::default()).unwrap();
        store.compact_physically(current, &mut || {}).unwrap();
        store.defragment().unwrap();
        let allocated = store.sizes().allocated_bytes;
        assert!(allocated < empty + 3 * VALUE_BYTES as u64, "{allocated} bytes for one value of {VALUE_BYTES}");
        let tables = std::fs::read_dir(dir.path().join("store/keyspaces/1/tables")).unwrap();
        let on_disk: u64 = tables.map(|table| table.unwrap().metadata().unwrap().len()).sum();
        assert!(on_disk < 3 * VALUE_BYTES as u64, "{on_disk} bytes on disk for one value of {VALUE_BYTES}");
    }

    #[test]
    fn bytes_that_a_defragmentation_left_and_that_went_later_hide_nothing() {
        const VALUE_BYTES: usize = 1 << 20;
        let (_dir, store, mut writer) = filled(1);
        store.0.lasting_bytes.store(100 << 20, Ordering::Release);
        assert_eq!(store.superfluous_bytes(), 0);
        let mut txn = writer.txn();
        txn.put("k".into(), Noise(1).bytes(VALUE_BYTES), 0);
        txn.finish();
        writer.commit(AppliedMark::default()).unwrap();
        // As a compaction does.
        store.0.freed_bytes.fetch_add(VALUE_BYTES as u64, Ordering::AcqRel);
        assert!(store.superfluous_bytes() > VALUE_BYTES as u64 / 2);
    }
}
