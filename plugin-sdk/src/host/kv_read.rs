//! Reads keys at the call's revision, within the prefixes that the operator grants.
//!
//! In an admission check, each key that is read joins the request's read set. The write is applied only if these keys are
//! still unchanged; otherwise the admission check runs again. A policy over several keys thus holds under concurrent writes.

use std::time::Duration;

use crate::Failure;
#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::kv_read as raw;
pub use crate::bindings::host::kuorum::policy::kv_read::{Kv, ReadError};
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::kv_read as raw;

/// Reads a key. Returns `None` if it does not exist.
pub fn get(key: impl AsRef<[u8]>) -> Result<Option<Kv>, ReadError> {
    raw::get(key.as_ref())
}

/// The arguments of [`scan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scan<'a> {
    /// The prefix of the keys.
    pub prefix: &'a [u8],
    /// Returns only keys after this one. For the next page, pass the last key of the previous page.
    pub after: Option<&'a [u8]>,
    /// The maximum number of KV pairs.
    pub limit: u32,
    /// Leaves the values empty.
    pub keys_only: bool,
}

/// The maximum number of KV pairs that the host returns in one call.
pub(crate) const ROWS_MAX: u32 = 1_000;

/// Reads KV pairs in key order. Denied in an admission check, which may read only single keys.
pub fn scan(scan: Scan) -> Result<Vec<Kv>, ReadError> {
    let (mut kvs, mut left): (Vec<Kv>, _) = (Vec::new(), scan.limit);
    loop {
        let last = kvs.last().map(|kv| kv.key.clone());
        let rows = raw::scan(scan.prefix, last.as_deref().or(scan.after), left, scan.keys_only)?;
        let is_cut = rows.len() == ROWS_MAX as usize && left > ROWS_MAX;
        kvs.extend(rows);
        if !is_cut {
            return Ok(kvs);
        }
        left -= ROWS_MAX;
    }
}

impl ReadError {
    /// Only a revision that was compacted meanwhile becomes a transient failure.
    pub(crate) fn to_failure(self) -> Failure {
        match self {
            Self::Denied => {
                Failure::Permanent("a key was read that is not granted, or in a call that may read none".into())
            }
            Self::TooLarge => Failure::Permanent("a read is larger than the host hands over".into()),
            Self::Budget => Failure::Permanent("a call read more than its budget".into()),
            Self::Compacted => Failure::transient("the revision of the call is compacted", Duration::ZERO),
        }
    }
}
