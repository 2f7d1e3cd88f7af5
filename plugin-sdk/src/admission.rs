//! Admission: may this write be proposed?
//!
//! The host calls the plugin before a put, a delete, a transaction or a lease grant that the manifest matches. To see every
//! delete, the manifest must name `"plain-delete"`. An admission check is on the write path. Its timeout is milliseconds, and
//! most checks take less than a thousandth of that.
//!
//! ```
#![doc = include_str!("../examples/tiny_admission.rs")]
//! ```

pub use crate::bindings::admission::exports::kuorum::policy::admission::{
    Code, DeleteOp, Denial, LeaseGrantOp, Op, PutOp, Request, Space, Verdict,
};
use crate::{
    Ctx, Failure, KeyRange, Plugin, Prefix,
    bindings::admission::exports::kuorum::policy::admission::Guest,
    export::{Adapter, Exported},
};

/// The maximum number of value bytes that the host includes in a request.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// A plugin that the host calls before it proposes a write.
pub trait Admission: Plugin {
    /// Decides whether the write may be proposed. The request holds only the operations that the manifest matches.
    fn check(&mut self, request: &Request) -> Result<Verdict, Failure>;
}

impl<T: Exported + Admission> Guest for Adapter<T> {
    fn check(request: Request) -> Result<Verdict, Failure> {
        Self::ask(|plugin| plugin.check(&request))
    }
}

impl Verdict {
    /// Refuses the write. The client sees the code and the message.
    pub fn deny(code: Code, message: impl Into<String>) -> Self {
        Self::Deny(Denial { code, message: message.into() })
    }
}

impl Op {
    /// Whether the operation can change a key with this prefix. A range may do so from a key outside of it.
    ///
    /// ```
    /// use kuorum_plugin_sdk::admission::{DeleteOp, Op};
    ///
    /// let delete = |key: &str, end: &str| Op::Delete(DeleteOp { key: key.into(), range_end: Some(end.into()) });
    /// assert!(delete("/prod", "/proe").touches("/prod/") && delete("/a", "\0").touches("/prod/"));
    /// assert!(!delete("/a", "/prod/").touches("/prod/") && !delete("/prod/b", "/prod/a").touches("/prod/"));
    /// ```
    pub fn touches(&self, prefix: impl AsRef<[u8]>) -> bool {
        match self {
            Self::Put(put) => put.key.starts_with(prefix.as_ref()),
            Self::Delete(DeleteOp { key, range_end }) => {
                let range = KeyRange { key, range_end: range_end.as_deref() };
                !range.is_empty() && Prefix(prefix.as_ref().to_vec()).overlaps(range)
            }
            Self::LeaseGrant(_) => false,
        }
    }
}

impl PutOp {
    /// A put for tests, with as much of the value as a member sends with `value = "all"` in `plugin.toml`: 8 KiB. With `"none"` set
    /// `value` to `None`.
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        let mut value = value.into();
        let value_bytes = u32::try_from(value.len()).unwrap_or(u32::MAX);
        value.truncate(VALUE_BYTES_MAX);
        Self { key: key.into(), value_bytes, value: Some(value), lease: 0, prev_kv: false }
    }
}

impl From<PutOp> for Op {
    fn from(put: PutOp) -> Self {
        Self::Put(put)
    }
}

impl Default for Request {
    /// An empty request for tests, on a member that uses one byte of a two-gigabyte quota.
    fn default() -> Self {
        Self {
            ctx: Ctx::default(),
            user: None,
            roles: Vec::new(),
            cert_cn: None,
            peer: "127.0.0.1:2379".into(),
            conditional: false,
            space: Space { db_bytes: 1, in_use_bytes: 1, quota_bytes: 2 << 30 },
            ops: Vec::new(),
        }
    }
}
