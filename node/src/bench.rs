//! The internals that the benches in `benches/` use, compiled only with the feature `bench`. They are not public API.
//!
//! Each item is a thin wrapper around code that the server runs, so the benches measure what serves clients. Any
//! failure panics.

use std::path::Path;

use bytes::Bytes;
use kuorum_api::service::range_encoding::{EncodedKvs, RangeEncoder};
use kuorum_proto::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader, TxnRequest};
use kuorum_state::admission::validation;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{Applier, EntryOrigin};
use kuorum_state::cluster::Members;
use kuorum_state::command::Command;
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::PluginRegistry;
pub use kuorum_state::watch::bench::{BenchResponses, BenchWatchers, encode_event, encode_response};
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::key_index::{self, KeyIndexBuilder, KeyState};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{self, CommittedBatch, LastApplied, MvccOptions, ReadBudget, Store};
use kuorum_store::storage::Storage;
use kuorum_wal::{EntryKind, LogEntry, Term};

/// Nothing is compacted here, so any value works.
const COMPACTION_RECORDS_MAX: usize = 1_000;

/// The payload of the Raft entry for this request.
pub fn put_payload(request: PutRequest) -> Bytes {
    Command::Put(request).encode(0, kuorum_state::command::AdmissionStamp::default())
}

/// The payload of the Raft entry for this request.
pub fn txn_payload(request: TxnRequest) -> Bytes {
    Command::Txn(request).encode(0, kuorum_state::command::AdmissionStamp::default())
}

/// The part of a member that handles committed entries: apply, mvcc and storage, without their threads.
pub struct Member {
    pub store: Store,
    applier: Applier,
    applied: LastApplied,
}

impl Member {
    /// Creates a store below the directory. `value_cache_bytes` overrides the default cache size.
    pub fn new(dir: &Path, value_cache_bytes: Option<u64>) -> Self {
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.join("store"), floor.filters()).expect("the directory takes a store");
        let mut options = MvccOptions::new(dir.join("index"), COMPACTION_RECORDS_MAX);
        options.value_cache_bytes = value_cache_bytes.unwrap_or(options.value_cache_bytes);
        let (store, writer, applied) = mvcc::open(storage, floor, options).expect("a new store is intact");
        let applier = Applier::new(
            writer,
            Leases::new(1),
            Alarms::default(),
            Members::new(Vec::new()),
            PluginRegistry::default(),
        );
        Self { store, applier, applied }
    }

    /// Applies committed entries as one batch.
    pub fn apply(&mut self, payloads: impl IntoIterator<Item = Bytes>) -> CommittedBatch {
        for data in payloads {
            self.applied = LastApplied { index: self.applied.index.next(), term: Term::new(1) };
            let entry = LogEntry { term: Term::new(1), index: self.applied.index, kind: EntryKind::Normal, data };
            let answer = self.applier.apply(entry, EntryOrigin::Local).expect("the disk works");
            answer.expect("the benches send nothing that is refused");
        }
        self.applier.commit(self.applied).expect("the disk works")
    }

    /// Moves all records from the write buffer to tables.
    pub fn settle(&self) {
        self.store.defragment().expect("the disk works");
    }

    /// Encodes a range response for the wire. Returns its size in bytes.
    pub fn range(&self, request: RangeRequest) -> usize {
        let query = validation::range_query(request).expect("the benches send nothing that is refused");
        let mut kvs = EncodedKvs::default();
        let end = self
            .store
            .visit_within(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut kvs)
            .expect("the benches read what is there");
        let (_, _, bytes) = RangeEncoder::new(ResponseHeader::default(), kvs, end).chunks();
        bytes
    }
}

/// The index of the live keys, without a store.
pub struct KeyIndex(key_index::KeyIndex);

impl Default for KeyIndex {
    fn default() -> Self {
        Self(KeyIndexBuilder::new().finish())
    }
}

impl KeyIndex {
    /// Inserts the key with the state that an update leaves. Returns whether the key existed.
    pub fn insert(&mut self, key: &[u8], created: i64, modified: i64) -> bool {
        let modified = ChangeId { main: Revision(modified), sub: 0 };
        let state = KeyState { modified, created: Revision(created), version: 2, lease: 0, record_bytes: 300 };
        self.0.insert(key, state).is_some()
    }

    /// Removes a key. Returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.0.remove(key).is_some()
    }

    /// The revision of the key's current version.
    pub fn modified(&self, key: &[u8]) -> Option<i64> {
        self.0.get(key).map(|state| state.modified.main.0)
    }

    pub fn count(&self, key: &[u8], range_end: &[u8]) -> usize {
        self.0.count(KeyRange::from_wire(key, range_end))
    }
}
