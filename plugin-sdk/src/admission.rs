//! Admission: may this write be proposed?
//!
//! The host calls the plugin before a put, a delete, a transaction or a lease grant that the manifest matches. To see every
//! delete, the manifest must name `"plain-delete"`. An admission check is on the write path. Its timeout is milliseconds, and
//! most checks take less than a thousandth of that.
//!
//! ```
#![doc = include_str!("../examples/tiny_admission.rs")]
//! ```

mod object;

use std::time::Duration;

pub use self::object::{KubernetesObject, OwnerReference};
pub use crate::bindings::admission::exports::kuorum::policy::admission::{
    Code, DeleteOp, Denial, LeaseGrantOp, Op, PutOp, Request, Space, Verdict,
};
use serde::de::DeserializeOwned;

use crate::host::request_values;
use crate::{
    Ctx, Failure, KeyRange, Plugin, Prefix,
    bindings::admission::exports::kuorum::policy::admission::Guest,
    export::{Adapter, Exported},
};

/// The most that the host returns of a value at once.
const READ_BYTES_MAX: u32 = 64 << 10;
/// The maximum number of value bytes that the host includes in a request.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// A plugin that the host calls before it proposes a write.
pub trait Admission: Plugin {
    /// Decides whether the write may be proposed. The request holds only the operations that the manifest matches.
    ///
    /// An `Err` is no denial. It says that the plugin could not decide, so the client gets `Unavailable`, or the write passes
    /// with `on_failure = "open"`. Do not use `?` on what a client can get wrong; [`Request::json`] shows the alternative.
    fn check(&mut self, request: &Request) -> Result<Verdict, Failure>;
}

impl<T: Exported + Admission> Guest for Adapter<T> {
    fn check(request: Request) -> Result<Verdict, Failure> {
        Self::ask(|plugin| plugin.check(&request))
    }
}

impl Space {
    /// The bytes of a share of the quota, such as 0.8. `None` if there is no quota.
    ///
    /// # Panics
    /// Unless the fraction is from 0 to 1.
    #[track_caller]
    pub fn quota_share(&self, fraction: f64) -> Option<u64> {
        crate::units::quota_share(self.quota_bytes, fraction)
    }
}

impl Request {
    /// The whole value of the put at this index in `ops`, whatever the manifest asks for. Fails if that is no put.
    pub fn value(&self, op: usize) -> Result<Vec<u8>, Failure> {
        let (Some(Op::Put(put)), Ok(op)) = (self.ops.get(op), u32::try_from(op)) else {
            return Err(Failure::Permanent("only a put has a value".into()));
        };
        let mut value = put.value.clone().unwrap_or_default();
        let inline_bytes = u32::try_from(value.len()).unwrap_or(u32::MAX);
        for offset in (inline_bytes..put.value_bytes).step_by(READ_BYTES_MAX as usize) {
            value.extend(request_values::read(op, offset, READ_BYTES_MAX));
        }
        Ok(value)
    }

    /// Reads that [value](Self::value) as JSON.
    ///
    /// A malformed value is the client's mistake, so deny it. With `?`, the check would fail instead.
    ///
    /// ```
    /// use kuorum_plugin_sdk::admission::{Code, PutOp, Request, Verdict};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Route {
    ///     upstream: String,
    /// }
    ///
    /// fn check_put(request: &Request, op: usize) -> Verdict {
    ///     match request.json::<Route>(op) {
    ///         Ok(route) if !route.upstream.is_empty() => Verdict::Allow,
    ///         Ok(_) | Err(_) => Verdict::deny(Code::InvalidArgument, "a route needs an upstream"),
    ///     }
    /// }
    ///
    /// let request = Request { ops: vec![PutOp::new("/routes/a", "{").into()], ..Request::default() };
    /// assert_ne!(check_put(&request, 0), Verdict::Allow);
    /// ```
    pub fn json<T: DeserializeOwned>(&self, op: usize) -> Result<T, Failure> {
        let parsed = serde_json::from_slice(&self.value(op)?);
        parsed.map_err(|error| Failure::Permanent(format!("the value is not the expected JSON: {error}")))
    }

    /// Reads that [value](Self::value) as a Kubernetes object, in protobuf or JSON. Fails if it is none, or is encrypted.
    ///
    /// ```
    /// use kuorum_plugin_sdk::admission::{PutOp, Request};
    ///
    /// let pod = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"team": "shop"}, "uid": null}}"#;
    /// let request = Request { ops: vec![PutOp::new("/a", pod).into(), PutOp::new("/b", "{}").into()], ..Request::default() };
    /// assert_eq!(request.kubernetes(0).unwrap().labels["team"], "shop");
    /// assert!(request.kubernetes(1).is_err());
    /// ```
    pub fn kubernetes(&self, op: usize) -> Result<KubernetesObject, Failure> {
        KubernetesObject::decode(&self.value(op)?)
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

impl LeaseGrantOp {
    /// The TTL that the client asks for. Zero if that is negative.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_s.try_into().unwrap_or(0))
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
