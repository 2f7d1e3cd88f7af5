//! Requests that no client is waiting for: generated ones for a preflight check, and copies.

use bytes::Bytes;
use kuorum_proto::kuorum::v1::LeaseTtl;

use super::admission::{AdmissionInput, Ctx, Op, Space};
use super::{Impact, LastBackup, OpKind, PreparedPlugin};
use crate::KvPair;

/// The keys from a plugin's source and configuration that are tried under each rule.
const MENTIONED_KEYS_MAX: usize = 8;
/// JSON, and a Kubernetes object too.
const VALUE: &str = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"trial"},"spec":{}}"#;
const LEASE: LeaseTtl = LeaseTtl { id: 1, ttl_s: 60 };

#[derive(Default)]
pub struct SampleRequest {
    user: Option<String>,
    roles: Vec<String>,
    cert_cn: Option<String>,
    ops: Vec<SampleOp>,
    lease_ttls: Vec<LeaseTtl>,
}

enum SampleOp {
    Put { key: Vec<u8>, value: Bytes, lease: i64 },
    Delete { key: Vec<u8>, range_end: Option<Vec<u8>> },
    LeaseGrant { ttl_s: i64 },
}

/// The part of a request's input that comes from the member.
#[derive(Clone, Copy)]
pub struct Surroundings {
    pub ctx: Ctx,
    pub space: Space,
    pub last_verified_backup: Option<LastBackup>,
}

impl SampleRequest {
    pub(super) fn copy_of(input: &AdmissionInput<'_>, plugin: &PreparedPlugin) -> Self {
        let ops = input.ops.iter().filter(|op| plugin.matches(op)).map(|op| match *op {
            Op::Put { key, value, lease, .. } => {
                SampleOp::Put { key: key.to_vec(), value: Bytes::copy_from_slice(value), lease }
            }
            Op::Delete { key, range_end } | Op::PlainDelete { key, range_end } => {
                SampleOp::Delete { key: key.to_vec(), range_end: range_end.map(<[u8]>::to_vec) }
            }
            Op::LeaseGrant { ttl_s, .. } => SampleOp::LeaseGrant { ttl_s },
        });
        let roles = input.roles.iter().map(|role| (*role).to_owned()).collect();
        Self {
            user: input.user.map(str::to_owned),
            roles,
            cert_cn: input.cert_cn.map(str::to_owned),
            ops: ops.collect(),
            lease_ttls: input.lease_ttls.to_vec(),
        }
    }

    pub fn has_put(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, SampleOp::Put { .. }))
    }

    /// Returns a put of an existing key, with its value and its lease.
    pub fn rewrite_of(pair: &KvPair, lease: LeaseTtl) -> Self {
        let put = SampleOp::Put { key: pair.key.to_vec(), value: pair.value.clone(), lease: pair.lease };
        Self { ops: vec![put], lease_ttls: vec![lease], ..Self::default() }
    }

    /// Names the first operation.
    pub fn title(&self) -> String {
        match self.ops.first() {
            Some(SampleOp::Put { key, .. }) => format!("put of {}", key.escape_ascii()),
            Some(SampleOp::Delete { key, .. }) => format!("delete of {}", key.escape_ascii()),
            Some(SampleOp::LeaseGrant { .. }) | None => "lease grant".to_owned(),
        }
    }

    pub fn with<R>(&self, surroundings: Surroundings, call: impl FnOnce(&AdmissionInput<'_>) -> R) -> R {
        let ops = self.ops.iter().map(|op| match op {
            SampleOp::Put { key, value, lease } => Op::Put { key, value, lease: *lease, prev_kv: false },
            SampleOp::Delete { key, range_end } => Op::Delete { key, range_end: range_end.as_deref() },
            SampleOp::LeaseGrant { ttl_s } => Op::LeaseGrant { id: 0, ttl_s: *ttl_s },
        });
        call(&AdmissionInput {
            ctx: surroundings.ctx,
            user: self.user.as_deref(),
            roles: &Vec::from_iter(self.roles.iter().map(String::as_str)),
            cert_cn: self.cert_cn.as_deref(),
            peer: "127.0.0.1:1",
            conditional: false,
            space: surroundings.space,
            ops: &Vec::from_iter(ops),
            deleted_before: Impact::default(),
            lease_ttls: &self.lease_ttls,
            last_verified_backup: surroundings.last_verified_backup,
        })
    }
}

impl PreparedPlugin {
    /// Returns the prefixes under which the plugin checks puts, in order. None begins with another.
    pub fn put_prefixes(&self) -> Vec<&[u8]> {
        let rules = self.manifest().rules().iter().filter(|rule| rule.selects(OpKind::Put));
        let mut prefixes = Vec::from_iter(rules.map(|rule| rule.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0)));
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        prefixes
    }

    /// Returns small requests for each rule of the manifest. The keys that the plugin mentions lead into more of its
    /// branches.
    pub fn generated_requests(&self) -> impl Iterator<Item = SampleRequest> {
        let ops = self.manifest().rules().iter().flat_map(|rule| {
            let prefix = rule.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0);
            // For a script, this text has its source too.
            let quoted = self
                .0
                .template
                .config
                .split(['"', '\'', '`', '\\'])
                .filter(|text| !text.contains(' '))
                .map(str::as_bytes);
            let mentioned =
                quoted.filter(|text| text.contains(&b'/') && text.len() > prefix.len() && text.starts_with(prefix));
            let mut ops =
                Vec::from_iter(rule.selects(OpKind::LeaseGrant).then_some(SampleOp::LeaseGrant { ttl_s: 60 }));
            for start in std::iter::once(prefix).chain(mentioned.take(MENTIONED_KEYS_MAX)) {
                let key = [start, b"trial"].concat();
                if rule.selects(OpKind::Put) {
                    ops.extend([0, LEASE.id].map(|lease| SampleOp::Put {
                        key: key.clone(),
                        value: VALUE.into(),
                        lease,
                    }));
                }
                if rule.selects(OpKind::Delete) {
                    ops.push(SampleOp::Delete { key, range_end: None });
                    ops.push(SampleOp::Delete {
                        key: [start, b"!"].concat(),
                        range_end: Some([start, b"\xff"].concat()),
                    });
                }
            }
            ops
        });
        ops.map(|op| SampleRequest { ops: vec![op], lease_ttls: vec![LEASE], ..SampleRequest::default() })
    }
}
