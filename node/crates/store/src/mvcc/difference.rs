//! Compares a range at two revisions, in one scan of the keyspace `kv`.
//!
//! A key's versions are adjacent, the newest first. Values are compared only if the key was rewritten and their lengths
//! are equal.

use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::ReadError;
use crate::mvcc::change_log::KeyChange;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::query::BadRevision;
use crate::mvcc::record::{self, BAD_KV_KEY, BAD_VERSION, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::{Store, load_version};
use crate::storage::{Keyspace, StorageError, StorageView};

/// One call ends with the key that brings it to this much, which takes a few milliseconds.
const STEP_RECORDS_MAX: usize = 4_096;
const STEP_BYTES_MAX: usize = 2 << 20;
/// Versions of one key that are skipped before a seek. A seek costs about ten steps.
const SKIPS_MAX: usize = 16;

/// The two revisions to compare. `later` must not be above the current revision.
#[derive(Clone, Copy, Debug)]
pub struct RevisionPair {
    pub earlier: Revision,
    pub later: Revision,
}

/// A key that differs between two revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Difference {
    pub key: Vec<u8>,
    pub change: KeyChange,
    /// Whether it has a lease at either revision.
    pub is_leased: bool,
}

/// The differences in the first part of a range, in key order.
#[derive(Default, Debug)]
pub struct Differences {
    pub keys: Vec<Difference>,
    /// The key at which to continue. `None` at the end of the range.
    pub next: Option<Vec<u8>>,
}

impl Store {
    /// Compares a bounded part of `keys`, which must not be a single key.
    ///
    /// # Errors
    /// `Future` or `Compacted` for the earlier revision.
    pub fn differences(&self, keys: KeyRange<'_>, revisions: RevisionPair) -> Result<Differences, ReadError> {
        if revisions.earlier > revisions.later {
            return Err(ReadError::Refused(BadRevision::Future { current: revisions.later }));
        }
        let view = self.0.storage.view();
        let found = match revisions.earlier < self.compacted() || revisions.earlier == revisions.later {
            true => Ok(Differences::default()),
            false => Comparison { view: &view, revisions, found: Vec::new(), records: 0, bytes: 0 }.scan(keys),
        };
        if revisions.earlier < self.compacted() { Err(self.compacted_error()) } else { Ok(found?) }
    }
}

struct Comparison<'a> {
    view: &'a StorageView,
    revisions: RevisionPair,
    found: Vec<Difference>,
    records: usize,
    bytes: usize,
}

struct Version {
    id: ChangeId,
    record: Bytes,
}

/// The versions of one key that the scan has chosen so far.
#[derive(Default)]
struct ChosenVersions {
    /// The escaped key.
    prefix: Vec<u8>,
    /// The version at the later revision, if it was written after the earlier one.
    later: Option<Version>,
    earlier: Option<Version>,
    skips: usize,
}

impl Comparison<'_> {
    fn scan(mut self, keys: KeyRange<'_>) -> Result<Differences, StorageError> {
        let end = match keys.end() {
            Bound::Excluded(end) => Bound::Excluded(record::kv_bound(end)),
            Bound::Included(_) | Bound::Unbounded => Bound::Unbounded,
        };
        let view = self.view;
        let scan_from = |from: &[u8]| view.scan(Keyspace::Kv, (Bound::Included(from), end.as_ref().map(Vec::as_slice)));
        let (mut records, mut key) = (scan_from(&record::kv_bound(keys.start())), ChosenVersions::default());
        while let Some(found) = records.next() {
            let (record_key, record) = found?;
            let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_KV_KEY)?;
            if key.prefix != prefix {
                self.compare(&mut key)?;
                if self.records >= STEP_RECORDS_MAX || self.bytes >= STEP_BYTES_MAX {
                    return Ok(Differences { keys: self.found, next: Some(record::unescape(prefix)) });
                }
                prefix.clone_into(&mut key.prefix);
            }
            (self.records, self.bytes) = (self.records + 1, self.bytes + record_key.len() + record.len());
            if let Some(target) = key.offer(Version { id, record }, self.revisions) {
                records = scan_from(&target);
            }
        }
        self.compare(&mut key)?;
        Ok(Differences { keys: self.found, next: None })
    }

    /// Compares the chosen versions, and clears them for the next key.
    fn compare(&mut self, chosen: &mut ChosenVersions) -> Result<(), StorageError> {
        chosen.skips = 0;
        let (earlier, Some(later)) = (chosen.earlier.take(), chosen.later.take()) else { return Ok(()) };
        let key = record::unescape(&chosen.prefix);
        let [earlier, later] =
            [earlier, Some(later)].map(|side| side.filter(|version| !record::is_tombstone(&version.record)));
        let change = match (&earlier, &later) {
            (None, None) => return Ok(()),
            (None, Some(_)) => KeyChange::Created,
            (Some(_), None) => KeyChange::Deleted,
            (Some(earlier), Some(later)) if self.have_one_value(&key, earlier, later)? => return Ok(()),
            (Some(_), Some(_)) => KeyChange::Changed,
        };
        let mut is_leased = false;
        for version in earlier.iter().chain(&later) {
            is_leased |= record::stored_version(&version.record).ok_or(BAD_VERSION)?.0.lease != 0;
        }
        self.found.push(Difference { key, change, is_leased });
        Ok(())
    }

    fn have_one_value(&mut self, key: &[u8], earlier: &Version, later: &Version) -> Result<bool, StorageError> {
        let value_bytes = earlier.value_bytes()?;
        if value_bytes != later.value_bytes()? {
            return Ok(false);
        }
        self.bytes += 2 * value_bytes;
        let load = |version: &Version| load_version(self.view, version.id.of(key), version.record.clone());
        Ok(load(earlier)?.1 == load(later)?.1)
    }
}

impl Version {
    fn value_bytes(&self) -> Result<usize, StorageError> {
        Ok(match record::stored_version(&self.record).ok_or(BAD_VERSION)?.1 {
            StoredValue::Inline(value) => value.len(),
            StoredValue::Apart(pointer) => pointer.value_bytes as usize,
        })
    }
}

impl ChosenVersions {
    /// Takes the key's next version. Returns the record key to seek to, if too many were skipped.
    fn offer(&mut self, version: Version, RevisionPair { earlier, later }: RevisionPair) -> Option<Vec<u8>> {
        let wanted = self.earlier.is_none().then_some(if self.later.is_some() { earlier } else { later });
        if wanted.is_some_and(|wanted| version.id.main <= wanted) {
            let slot = if version.id.main <= earlier { &mut self.earlier } else { &mut self.later };
            *slot = Some(version);
            return None;
        }
        self.skips += 1;
        self.skips.is_multiple_of(SKIPS_MAX).then(|| match wanted {
            Some(wanted) => record::version_key(self.prefix.clone(), ChangeId::end_of(wanted)),
            None => record::after_versions(self.prefix.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use rand::prelude::*;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::query::RangeQuery;
    use crate::mvcc::store::tests::filled;

    fn all_differences(store: &Store, end: &[u8], revisions: RevisionPair) -> Result<Vec<Difference>, ReadError> {
        let (mut found, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(from) = next {
            let step = store.differences(KeyRange::Span(&from, end), revisions)?;
            found.extend(step.keys);
            next = step.next;
        }
        Ok(found)
    }

    /// The same from two range reads.
    fn expected(store: &Store, end: &'static [u8], revisions: RevisionPair) -> Vec<Difference> {
        let [then, now] = [revisions.earlier, revisions.later].map(|Revision(revision)| {
            let query = RangeQuery { key: "\0".into(), range_end: end.into(), revision, ..RangeQuery::default() };
            BTreeMap::from_iter(store.range(&query).unwrap().kvs.into_iter().map(|kv| (kv.key.to_vec(), kv)))
        });
        let differing = |key: &Vec<u8>| {
            let change = match (then.get(key), now.get(key)) {
                (Some(then), Some(now)) => (then.value != now.value).then_some(KeyChange::Changed)?,
                (Some(_), None) => KeyChange::Deleted,
                (None, _) => KeyChange::Created,
            };
            let is_leased = then.get(key).into_iter().chain(now.get(key)).any(|kv| kv.lease != 0);
            Some(Difference { key: key.clone(), change, is_leased })
        };
        BTreeSet::from_iter(then.keys().chain(now.keys())).into_iter().filter_map(differing).collect()
    }

    #[test]
    fn the_differences_are_those_of_two_range_reads() {
        let (_dir, store, mut writer) = filled(0);
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        for _ in 0..600 {
            let mut txn = writer.txn();
            for _ in 0..random.random_range(1..4) {
                let key = Vec::from_iter((0..random.random_range(1..3)).map(|_| random.random_range(0..4_u8)));
                let value = vec![random.random_range(0..2); *[1, 2, 5_000].choose(&mut random).unwrap()];
                match random.random_range(0..5) {
                    0 => drop(txn.delete_range(&key, b"")),
                    choice => drop(txn.put(key.into(), value.into(), i64::from(choice == 1))),
                }
            }
            txn.finish();
        }
        writer.commit(LastApplied::default()).unwrap();
        store.persist().unwrap();
        let current = store.revision();
        for _ in 0..60 {
            let earlier = Revision(random.random_range(1..=current.0));
            let revisions = RevisionPair { earlier, later: Revision(random.random_range(earlier.0..=current.0)) };
            assert_eq!(all_differences(&store, &[3], revisions).unwrap(), expected(&store, &[3], revisions));
        }
        writer.compact(Revision(100)).unwrap();
        writer.commit(LastApplied::default()).unwrap();
        store.compact_physically(Revision(100), &mut || {}).unwrap();
        let since = |earlier| RevisionPair { earlier: Revision(earlier), later: current };
        assert_eq!(all_differences(&store, &[9], since(100)).unwrap(), expected(&store, &[9], since(100)));
        let refusal = |earlier| all_differences(&store, &[9], since(earlier)).unwrap_err();
        assert!(matches!(refusal(99), ReadError::Refused(BadRevision::Compacted { .. })));
        assert!(matches!(refusal(current.0 + 1), ReadError::Refused(BadRevision::Future { .. })));
    }

    #[test]
    fn a_large_range_is_compared_in_steps() {
        let (_dir, store, _writer) = filled(STEP_RECORDS_MAX);
        let revisions = RevisionPair { earlier: Revision(1_000), later: store.revision() };
        assert_eq!(store.differences(KeyRange::ALL, revisions).unwrap().keys.len(), STEP_RECORDS_MAX / 2);
        assert_eq!(all_differences(&store, b"a", revisions).unwrap(), expected(&store, b"a", revisions));
    }
}
