//! `kv-read`: reads keys under the prefixes that a plugin was granted, at the revision of its call. If its manifest
//! asks for it, an admission plugin may also read the keys that it is asked about.

use kuorum_base::bounds::KEY_BYTES_MAX;

use crate::admission::ReadKey;
use crate::bindings::kuorum::policy::kv_read::{Host, Kv, ReadError};
use crate::instance::{CallKind, HostState};
use crate::kv::{KvError, KvPair};

/// The limits of an admission call's read set, in keys and bytes. It is proposed with the write, and validated in
/// apply.
const READ_SET_MAX: usize = 64;
const READ_SET_BYTES_MAX: usize = 128 << 10;
const KV_VALUE_BYTES_MAX: usize = 1 << 20;
/// Bytes of keys and values that one call may read in all.
const READ_BYTES_MAX: usize = 4 << 20;
/// The limits for a call that may read the written keys. The request has them, so they at most double its entry.
const WRITTEN_READS_MAX: usize = 1_024;
const WRITTEN_BYTES_MAX: usize = 32 << 20;
const SCAN_KEYS_MAX: usize = 1_000;
/// Keys that a scan reads between two checks of its budget. With the largest values that is about 24 MiB.
const SCAN_BATCH: usize = 16;

impl HostState {
    fn is_granted(&self, key: &[u8]) -> bool {
        // Only these kinds of call have a revision to read at.
        matches!(self.call.kind, CallKind::Admission | CallKind::Periodic) && self.plugin.grants.cover(key)
    }

    fn may_read(&self) -> bool {
        self.call.read_bytes <= if self.call.written.is_empty() { READ_BYTES_MAX } else { WRITTEN_BYTES_MAX }
    }

    fn is_written(&self, key: &[u8]) -> bool {
        self.call.written.binary_search_by(|written| written[..].cmp(key)).is_ok()
    }

    /// Returns whether the key is in the read set already, or fits into it.
    fn fits_read_set(&self, key: &[u8]) -> bool {
        let reads = &self.call.reads;
        let bytes: usize = reads.iter().map(|read| read.key.len()).sum();
        reads.len() < READ_SET_MAX && bytes + key.len() <= READ_SET_BYTES_MAX
            || reads.len() < WRITTEN_READS_MAX && self.is_written(key)
            || reads.iter().any(|read| read.key[..] == *key)
    }

    /// Charges a KV pair to the call's budget, and converts it for the plugin.
    fn charge(&mut self, pair: KvPair) -> Result<Kv, ReadError> {
        self.call.read_bytes += pair.key.len() + pair.value.len();
        if !self.may_read() {
            return Err(ReadError::Budget);
        }
        Ok(Kv {
            key: pair.key.to_vec(),
            value: pair.value.to_vec(),
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
        })
    }

    fn add_to_read_set(&mut self, key: &[u8], mod_revision: i64) {
        let reads = &mut self.call.reads;
        if !reads.iter().any(|read| read.key[..] == *key) {
            reads.push(ReadKey { key: key.to_vec(), mod_revision });
        }
    }
}

/// Converts a read error. A compacted revision is returned to the plugin. A storage error traps it.
fn read_error(error: KvError) -> wasmtime::Result<ReadError> {
    match error {
        KvError::Compacted => Ok(ReadError::Compacted),
        KvError::Failed(_) if kuorum_base::io_worker::is_current() => Err(crate::kv::ReadNeedsPool.into()),
        KvError::Failed(problem) => Err(wasmtime::Error::msg(format!("the store can't be read: {problem}"))),
    }
}

impl Host for HostState {
    fn get(&mut self, key: Vec<u8>) -> wasmtime::Result<Result<Option<Kv>, ReadError>> {
        self.count_host_call(key.len())?;
        let is_written = self.is_written(&key);
        if !is_written && !self.is_granted(&key) {
            return Ok(Err(ReadError::Denied));
        }
        // A key of this length cannot exist, so it needs no entry in the read set.
        if key.len() > KEY_BYTES_MAX {
            return Ok(Ok(None));
        }
        // Checked first, since a read costs time even if its result is discarded.
        let has_read_set = self.call.kind == CallKind::Admission;
        if !self.may_read() || has_read_set && !self.fits_read_set(&key) {
            return Ok(Err(ReadError::Budget));
        }
        let pair = match self.plugin.reader.get(&key, self.call.revision) {
            Ok(pair) => pair,
            Err(error) => return read_error(error).map(Err),
        };
        if has_read_set {
            self.add_to_read_set(&key, pair.as_ref().map_or(0, |pair| pair.mod_revision));
        }
        if let Some(pair) = pair.as_ref().filter(|pair| !is_written && pair.value.len() > KV_VALUE_BYTES_MAX) {
            self.call.read_bytes += pair.value.len();
            return Ok(Err(ReadError::TooLarge));
        }
        Ok(pair.map(|pair| self.charge(pair)).transpose())
    }

    fn scan(
        &mut self,
        prefix: Vec<u8>,
        mut after: Option<Vec<u8>>,
        limit: u32,
        keys_only: bool,
    ) -> wasmtime::Result<Result<Vec<Kv>, ReadError>> {
        self.count_host_call(prefix.len() + after.as_ref().map_or(0, Vec::len))?;
        // Apply cannot validate the result of a scan, so no verdict may depend on one.
        if self.call.kind == CallKind::Admission || !self.is_granted(&prefix) {
            return Ok(Err(ReadError::Denied));
        }
        let limit = usize::try_from(limit).unwrap_or(SCAN_KEYS_MAX).min(SCAN_KEYS_MAX);
        let mut kvs: Vec<Kv> = Vec::new();
        while kvs.len() < limit {
            let batch = SCAN_BATCH.min(limit - kvs.len());
            let pairs = match self.plugin.reader.scan(&prefix, after.as_deref(), batch, keys_only, self.call.revision) {
                Ok(pairs) => pairs,
                Err(error) => return read_error(error).map(Err),
            };
            let is_last = pairs.len() < batch;
            for pair in pairs {
                match self.charge(pair) {
                    Ok(kv) => kvs.push(kv),
                    Err(error) => return Ok(Err(error)),
                }
            }
            if is_last {
                break;
            }
            after = kvs.last().map(|kv| kv.key.clone());
        }
        Ok(Ok(kvs))
    }
}
