//! Gives plugins read access to the current store.

use bytes::Bytes;
use kuorum_plugin_host::{DeletedKeys, Impact, KvError, KvPair, KvReader};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};
use kuorum_store::mvcc::query::{self, RangeQuery};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, ReadError, Store};

pub struct StoreKvReader(pub CurrentStore);

impl KvReader for StoreKvReader {
    fn get(&self, key: &[u8], revision: i64) -> Result<Option<KvPair>, KvError> {
        Ok(self.0.get().get_at(key, Revision(revision)).map_err(kv_error)?.map(kv_pair))
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        keys_only: bool,
        revision: i64,
    ) -> Result<Vec<KvPair>, KvError> {
        // The next key after `after` is `after` plus a zero byte.
        let successor = after.filter(|after| *after >= prefix).map(|after| [after, b"\0"].concat());
        let from = successor.unwrap_or_else(|| prefix.to_vec());
        let end = prefix_end(prefix);
        if limit == 0 || (end != [0] && from >= end) {
            return Ok(Vec::new());
        }
        let query = RangeQuery {
            // The query treats an empty key as missing.
            key: if from.is_empty() { Bytes::from_static(&[0]) } else { from.into() },
            range_end: end.into(),
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            revision,
            keys_only,
            ..RangeQuery::default()
        };
        Ok(self.0.get().range(&query).map_err(kv_error)?.kvs.into_iter().map(kv_pair).collect())
    }

    fn impact(&self, deletes: &[DeletedKeys<'_>]) -> Result<Impact, KvError> {
        Ok(impact_in(&self.0.get(), deletes))
    }
}

/// Counts what these deletes would remove from a store together. Takes a few lookups in the key index for each.
pub fn impact_in(store: &Store, deletes: &[DeletedKeys<'_>]) -> Impact {
    let ranges: Vec<_> = deletes.iter().map(|deleted| KeyRange::from_wire(deleted.key, deleted.range_end)).collect();
    let usage = store.usage_of(&ranges);
    Impact { keys: usage.keys, bytes: usage.bytes }
}

fn kv_pair(found: KeyValue) -> KvPair {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = found;
    KvPair { key, value, create_revision, mod_revision, version, lease }
}

fn kv_error(error: ReadError) -> KvError {
    match error {
        ReadError::Refused(query::BadRevision::Compacted { .. }) => KvError::Compacted,
        other => KvError::Failed(other.to_string()),
    }
}
