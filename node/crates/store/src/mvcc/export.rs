//! Exports the whole store as raw records for a Raft snapshot. [`StoreImport`](super::StoreImport) reads them.

use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::compaction::{COMPACTION_RECORD, CompactionState};
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::Store;
use crate::mvcc::{LastApplied, record, startup};
use crate::storage::values::{Pointer, ValueReader};
use crate::storage::{Keyspace, Record, StorageError, StorageView};

/// All records as of one commit, in the order that an import expects. Later writes and drops are not visible.
/// Drop or consume it soon: its view keeps all tables that are replaced meanwhile.
pub struct StoreExport {
    /// The last entry that is applied in this export.
    pub applied: LastApplied,
    pub revision: Revision,
    /// -1 before the first compaction.
    pub compacted: Revision,
    pub(super) view: StorageView,
    /// The revision of the last physical compaction. Versions that are superseded there may have lost their values.
    removed: Revision,
}

impl Store {
    /// Exports the records as of the last commit.
    pub fn export(&self) -> Result<StoreExport, StorageError> {
        let view = self.0.storage.view();
        let (state, compacted) = startup::read_state(&view)?;
        let removed = CompactionState::from_record(view.get(Keyspace::Sys, COMPACTION_RECORD)?)?.revision;
        Ok(StoreExport { applied: state.applied, revision: state.revision, compacted, view, removed })
    }
}

impl StoreExport {
    pub fn sys_get(&self, name: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.view.get(Keyspace::Sys, name)
    }

    /// The records of the `sys` keyspace whose names have this prefix.
    pub fn sys_scan(&self, prefix: &[u8]) -> Result<Vec<Record>, StorageError> {
        let records = self.view.scan(Keyspace::Sys, (Bound::Included(prefix), Bound::Unbounded));
        records.take_while(|record| record.as_ref().map_or(true, |(name, _)| name.starts_with(prefix))).collect()
    }

    /// All records but obsolete versions, with their values inline. The caller may read slowly: only the files of this
    /// export stay alive for it.
    pub fn into_records(self) -> impl Iterator<Item = Result<(Keyspace, Record), StorageError>> {
        self.records(Inlined::All)
    }

    /// Prepares to send the large values ahead of the records. Scans the store, and calls `check` for each version.
    pub fn values_first<E: From<StorageError>>(
        self,
        check: &mut dyn FnMut() -> Result<(), E>,
    ) -> Result<ValuesFirst, E> {
        let (values, mut pointers) = (self.view.values(), Vec::new());
        for found in self.versions().take_while(|_| values.has_files()) {
            check()?;
            let (key, record) = found?;
            let Some(pointer) = Pointer::of(&record) else { continue };
            if values.is_known_corrupt(pointer) {
                // Without a good copy, the transfer would fail only after all other values.
                with_value(&values, &key, record)?;
            }
            pointers.push(pointer);
        }
        pointers.sort_unstable();
        pointers.dedup();
        Ok(ValuesFirst { export: self, values, pointers: pointers.into_iter(), corrupt: Vec::new() })
    }

    fn versions(&self) -> impl Iterator<Item = Result<Record, StorageError>> + use<> {
        let floor = CompactionFloor::new();
        floor.raise(self.removed.0);
        let mut obsolete = floor.filters()();
        self.view.all(Keyspace::Kv).filter(move |found| !matches!(found, Ok((key, _)) if obsolete.should_drop(key)))
    }

    fn records(self, inlined: Inlined) -> impl Iterator<Item = Result<(Keyspace, Record), StorageError>> {
        let [rev, sys] = [Keyspace::Rev, Keyspace::Sys]
            .map(|keyspace| self.view.all(keyspace).map(move |record| Ok((keyspace, record?))));
        let values = self.view.values();
        let inline = move |(key, mut record): Record| {
            if Pointer::of(&record).is_some_and(|pointer| inlined.has(pointer)) {
                record = with_value(&values, &key, record)?;
            }
            Ok((Keyspace::Kv, (key, record)))
        };
        self.versions().map(move |found| found.and_then(&inline)).chain(rev).chain(sys)
    }
}

fn with_value(values: &ValueReader, key: &[u8], record: Bytes) -> Result<Bytes, StorageError> {
    let (prefix, id) = record::split_kv_key(key).ok_or(record::BAD_KV_KEY)?;
    values.inline(id.of(&record::unescape(prefix)), record)
}

/// The large values that travel in their records.
enum Inlined {
    All,
    /// Sorted.
    Only(Vec<Pointer>),
}

impl Inlined {
    fn has(&self, pointer: Pointer) -> bool {
        match self {
            Self::All => true,
            Self::Only(pointers) => pointers.binary_search(&pointer).is_ok(),
        }
    }
}

/// An export that gives its large values in the order of their files, and then records that point to them.
pub struct ValuesFirst {
    export: StoreExport,
    values: ValueReader,
    pointers: std::vec::IntoIter<Pointer>,
    corrupt: Vec<Pointer>,
}

impl ValuesFirst {
    /// Packs values into `out` until they have `bytes_max` before compression. Returns those bytes, and 0 at the end.
    pub fn pack(&mut self, out: &mut Vec<u8>, bytes_max: u64) -> Result<u64, StorageError> {
        let (mut bytes, mut plain) = (0, Vec::new());
        while bytes < bytes_max
            && let Some(pointer) = self.pointers.next()
        {
            match self.values.pack(pointer, out, &mut plain) {
                Ok(()) => bytes += u64::from(pointer.value_bytes),
                Err(error) if error.is_corruption() => self.corrupt.push(pointer),
                Err(error) => return Err(error),
            }
        }
        Ok(bytes)
    }

    /// The records. A corrupt value was not packed. Its record has a good copy from a peer, or is an error.
    pub fn into_records(self) -> impl Iterator<Item = Result<(Keyspace, Record), StorageError>> {
        assert_eq!(self.pointers.len(), 0, "some values are not packed");
        self.export.records(Inlined::Only(self.corrupt))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use kuorum_base::position::{Index, Term};

    use super::*;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::revision::Revision;
    use crate::mvcc::{HistoryLimit, MvccOptions, StoreImport, StoreWriter};
    use crate::storage::{Storage, StorageLimits};

    fn opened(dir: &Path) -> (Store, StoreWriter, LastApplied) {
        let floor = CompactionFloor::new();
        let storage = Storage::open_small(&dir.join("store"), floor.filters()).unwrap();
        startup::open(storage, floor, MvccOptions::small(dir.join("index"), 3)).unwrap()
    }

    fn put(writer: &mut StoreWriter, key: String, value: String) {
        let mut txn = writer.txn();
        txn.put(key.into(), value.into(), 0);
        txn.finish();
    }

    #[test]
    fn an_imported_store_reads_like_its_source() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, mut writer, _) = opened(from.path());
        for round in 0..3 {
            for number in 0..500 {
                put(&mut writer, format!("k{number}"), format!("{round}/{number}"));
            }
            writer.commit(LastApplied { index: Index::new(round + 5), term: Term::new(2) }).unwrap();
        }
        let mut txn = writer.txn();
        txn.delete_range(b"k7", b"");
        txn.finish();
        writer.sys_put(b"own", b"theirs".to_vec());
        writer.compact(Revision(700)).unwrap();
        writer.commit(LastApplied { index: Index::new(9), term: Term::new(3) }).unwrap();
        let export = store.export().unwrap();
        // The export sees no later change, not even a compaction.
        put(&mut writer, "later".to_owned(), String::new());
        writer.compact(Revision(1_400)).unwrap();
        writer.commit(LastApplied { index: Index::new(10), term: Term::new(3) }).unwrap();
        store.compact_physically(Revision(1_400), &mut || {}).unwrap();
        store.defragment().unwrap();

        assert_eq!(export.applied, LastApplied { index: Index::new(9), term: Term::new(3) });
        assert_eq!(export.sys_get(b"own").unwrap().unwrap(), "theirs");
        let mut records = export.into_records();
        let options =
            MvccOptions { storage_limits: StorageLimits::SMALL, ..MvccOptions::small(to.path().join("index"), 3) };
        let own = (&b"own"[..], b"mine".to_vec());
        let (copy, _, applied) = StoreImport::begin(&to.path().join("store"), options)
            .unwrap()
            .finish(own, &mut || records.next().transpose())
            .unwrap()
            .open()
            .unwrap();
        assert_eq!(applied, LastApplied { index: Index::new(9), term: Term::new(3) });
        assert_eq!((copy.revision(), copy.compacted(), copy.key_count()), (Revision(1_502), Revision(700), 499));
        assert_eq!(copy.sys_get(b"own").unwrap().unwrap(), "mine");
        let read = |revision| {
            let query = RangeQuery { key: "k7".into(), revision, ..RangeQuery::default() };
            copy.range(&query).unwrap().kvs.pop().map(|kv| kv.value)
        };
        assert_eq!(
            [read(0), read(1_501), read(800)].map(|value| value.map(|value| value.to_vec())),
            [None, Some(b"2/7".to_vec()), Some(b"1/7".to_vec())]
        );
        let limit = HistoryLimit { revisions_max: 10_000, bytes_max: 1 << 30, records_max: 10_000 };
        let history = copy.history(Revision(701), copy.revision(), limit, &mut |_| true).unwrap();
        assert_eq!(history.changes.len(), 802);
        drop(copy);
        let (again, _, _) = opened(to.path());
        assert_eq!(again.revision(), Revision(1_502));
    }

    #[test]
    fn unsorted_records_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let record = |keyspace, key: &'static str| Ok(Some((keyspace, (Bytes::from(key), Bytes::new()))));
        for (number, records) in [
            [(Keyspace::Kv, "b"), (Keyspace::Kv, "a")],
            [(Keyspace::Kv, "a"), (Keyspace::Kv, "a")],
            [(Keyspace::Sys, "a"), (Keyspace::Kv, "b")],
        ]
        .into_iter()
        .enumerate()
        {
            let mut records = records.into_iter();
            let mut next = || records.next().map_or(Ok(None), |(keyspace, key)| record(keyspace, key));
            let path = dir.path().join(number.to_string());
            let options = MvccOptions::small(dir.path().join("index"), 3);
            let refused = StoreImport::begin(&path, options)
                .and_then(|import| import.finish((b"own", Vec::new()), &mut next)?.open());
            assert!(matches!(refused.err(), Some(StorageError::CorruptRecord { .. })), "{number}");
        }
    }
}
