//! Exports the whole store as raw records for a Raft snapshot, and imports them.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;

use crate::mvcc::filter::Floor;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::Store;
use crate::mvcc::writer::{COMPACTED_ROW, STATE_ROW, State, Writer};
use crate::mvcc::{AppliedMark, MvccOptions, startup};
use crate::storage::{Row, Space, Storage, StorageError, View};

type Rows = Box<dyn Iterator<Item = Result<Row, StorageError>> + Send>;

/// All records as of one commit, in the order that [`import`] expects. Later writes and drops are not visible.
/// Drop or consume it soon: its view keeps later writes in memory.
pub struct Export {
    /// The last entry that is applied in this export.
    pub applied: AppliedMark,
    pub revision: Revision,
    /// -1 before the first compaction.
    pub compacted: Revision,
    pub(super) view: View,
    /// One iterator for each keyspace. All are opened at the start, since an open iterator pins its tables.
    spaces: Vec<(Space, Rows)>,
}

impl Store {
    /// Exports the records as of the last commit.
    pub fn export(&self) -> Result<Export, StorageError> {
        let view = self.0.storage.view_between_commits();
        let spaces = Space::ALL.into_iter().map(|space| (space, view.all(space))).collect();
        let state = match view.get(Space::Sys, STATE_ROW)? {
            Some(row) => State::decode(&row).ok_or(StorageError::Damaged { what: "the state record" })?,
            None => State::EMPTY,
        };
        let compacted = match view.get(Space::Sys, COMPACTED_ROW)? {
            Some(row) => row
                .as_ref()
                .try_into()
                .map_err(|_| StorageError::Damaged { what: "the compacted revision's record" })?,
            None => (-1_i64).to_be_bytes(),
        };
        let compacted = Revision(i64::from_be_bytes(compacted));
        Ok(Export { applied: state.applied, revision: state.revision, compacted, view, spaces })
    }
}

impl Export {
    /// Reads a record of the `sys` keyspace.
    pub fn sys_get(&self, name: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.view.get(Space::Sys, name)
    }

    /// The records of the `sys` keyspace whose names have this prefix.
    pub fn sys_scan(&self, prefix: &[u8]) -> Result<Vec<Row>, StorageError> {
        let rows = self.view.scan(Space::Sys, (Bound::Included(prefix), Bound::Unbounded));
        rows.take_while(|row| row.as_ref().map_or(true, |(name, _)| name.starts_with(prefix))).collect()
    }

    /// All records. The caller may read slowly: the iterators keep no later writes in memory.
    pub fn into_rows(self) -> impl Iterator<Item = Result<(Space, Row), StorageError>> {
        let of_space = |(space, rows): (Space, Rows)| rows.map(move |row| row.map(|row| (space, row)));
        self.spaces.into_iter().flat_map(of_space)
    }

    /// Like [`Export::into_rows`], for the keyspace `kv` alone.
    pub(super) fn into_versions(self) -> impl Iterator<Item = Result<Row, StorageError>> {
        self.spaces.into_iter().filter(|(space, _)| *space == Space::Kv).flat_map(|(_, rows)| rows)
    }
}

/// Builds a store from another member's records, adds this member's own `sys` record, and opens it. Durable on return.
///
/// # Errors
/// Errors of the source or the disk, and `Damaged` for invalid records.
pub fn import(
    path: &Path,
    own_row: (&'static [u8], Vec<u8>),
    options: MvccOptions,
    next: &mut dyn FnMut() -> Result<Option<(Space, Row)>, StorageError>,
) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let floor = Floor::new();
    let storage = Storage::fill(path, floor.filters(), options.block_cache_bytes, next)?;
    let mut batch = storage.batch();
    batch.put(Space::Sys, Bytes::from_static(own_row.0), own_row.1);
    batch.commit()?;
    storage.persist()?;
    startup::open(storage, floor, options)
}

#[cfg(test)]
mod tests {
    use kuorum_base::position::{Index, Term};

    use super::*;
    use crate::mvcc::HistoryLimit;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::revision::Revision;

    fn opened(dir: &Path) -> (Store, Writer, AppliedMark) {
        let floor = Floor::new();
        let storage = Storage::open(&dir.join("store"), floor.filters()).unwrap();
        startup::open(storage, floor, MvccOptions::new(dir.join("index"), 3)).unwrap()
    }

    fn put(writer: &mut Writer, key: String, value: String) {
        let mut txn = writer.txn();
        txn.put(key.into(), value.into(), 0);
        txn.finish();
    }

    #[test]
    fn a_store_made_of_anothers_rows_answers_as_that_did() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, mut writer, _) = opened(from.path());
        for round in 0..3 {
            for number in 0..500 {
                put(&mut writer, format!("k{number}"), format!("{round}/{number}"));
            }
            writer.commit(AppliedMark { index: Index::new(round + 5), term: Term::new(2) }).unwrap();
        }
        let mut txn = writer.txn();
        txn.delete_range(b"k7", b"");
        txn.finish();
        writer.sys_put(b"own", b"theirs".to_vec());
        writer.compact(Revision(700)).unwrap();
        writer.commit(AppliedMark { index: Index::new(9), term: Term::new(3) }).unwrap();
        let export = store.export().unwrap();
        // The export sees no later change, not even a compaction.
        put(&mut writer, "later".to_owned(), String::new());
        writer.compact(Revision(1_400)).unwrap();
        writer.commit(AppliedMark { index: Index::new(10), term: Term::new(3) }).unwrap();
        store.compact_physically(Revision(1_400), &mut || {}).unwrap();
        store.defragment().unwrap();

        assert_eq!(export.applied, AppliedMark { index: Index::new(9), term: Term::new(3) });
        assert_eq!(export.sys_get(b"own").unwrap().unwrap(), "theirs");
        let mut rows = export.into_rows();
        let options = MvccOptions::new(to.path().join("index"), 3);
        let own = (&b"own"[..], b"mine".to_vec());
        let (copy, _, applied) =
            import(&to.path().join("store"), own, options, &mut || rows.next().transpose()).unwrap();
        assert_eq!(applied, AppliedMark { index: Index::new(9), term: Term::new(3) });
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
        let limit = HistoryLimit { revisions_max: 10_000, bytes_max: 1 << 30, rows_max: 10_000 };
        let history = copy.history(Revision(701), copy.revision(), limit, &mut |_| true).unwrap();
        assert_eq!(history.changes.len(), 802);
        drop(copy);
        let (again, _, _) = opened(to.path());
        assert_eq!(again.revision(), Revision(1_502));
    }

    #[test]
    fn rows_out_of_order_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let row = |space, key: &'static str| Ok(Some((space, (Bytes::from(key), Bytes::new()))));
        for (number, rows) in [
            [(Space::Kv, "b"), (Space::Kv, "a")],
            [(Space::Kv, "a"), (Space::Kv, "a")],
            [(Space::Sys, "a"), (Space::Kv, "b")],
        ]
        .into_iter()
        .enumerate()
        {
            let mut rows = rows.into_iter();
            let mut next = || rows.next().map_or(Ok(None), |(space, key)| row(space, key));
            let path = dir.path().join(number.to_string());
            let refused = Storage::fill(&path, Floor::new().filters(), 1 << 20, &mut next);
            assert!(matches!(refused.err(), Some(StorageError::Damaged { .. })), "{number}");
        }
    }
}
