//! The cases of `test`, from the author's file or derived from the plugin's manifest.
//!
//! ```json
//! { "keys": [{ "key": "/limits/a", "value": "12" }],
//!   "admission": [{ "name": "a long value", "user": "alice", "expect": "deny invalid-argument",
//!                   "ops": [{ "put": { "key": "/a", "value_bytes": 5000 } },
//!                           { "delete": { "key": "/a", "range_end": "/b" } },
//!                           { "lease_grant": { "ttl_s": 60 } }] }],
//!   "compaction": [{ "ctx": { "revision": 500 }, "timeline": [{ "revision": 1, "at_ms": 0 }], "db_bytes": 4096 }],
//!   "backup_schedule": [{ "writes_since_last": 9, "existing": [{ "id": "a", "taken_ms": 0 }] }],
//!   "quota": [{ "quota_bytes": 1000, "prefixes": [{ "prefix": "/a/", "keys": 3, "bytes": 900 }], "raised": "warn" }] }
//! ```
//!
//! Names are those of the interface, with `_` for `-`. Missing fields have the SDK's defaults for tests: member 1 of an
//! idle, empty store of 2 GiB. Keys are text, or `hex:00ff`. `expect` is a prefix of the answer as it is shown.
//!
//! A periodic case begins with the state that the previous one of its kind has left, unless it has a `state`.
//! `expect_state` is the state after it.

mod quota;
mod recorded;

use bytes::Bytes;
use kuorum_client::output::key_text;
use kuorum_plugin_host::{
    AdmissionInput, AssumedImpacts, ClusterMember, Ctx, Impact, Input, LastBackup, LastRun, Manifest, ManifestKey,
    Mark, MemberSpace, MemoryKv, Op, OpKind, PolicyKind, Space, backups,
};
use kuorum_policy::loaded_plugins::admission::mark_plain_deletes;
use kuorum_proto::kuorum::v1::LeaseTtl;
use kuorum_store::mvcc::key_range::prefix_end;
use serde::Deserialize;
use serde_json::Value;

pub(super) use self::quota::QuotaCase;
pub(super) use self::recorded::RecordedCase;

const QUOTA_BYTES: u64 = 2 << 30;
const MINUTE_MS: u64 = 60_000;
/// The length of a value that exceeds what a request hands to a plugin.
const LONG_VALUE_BYTES: usize = 64 << 10;
/// The impact of a suggested delete of a whole prefix.
const LARGE_IMPACT: Impact = Impact { keys: 100_000, bytes: 100 << 20 };
/// The default of etcd's clients.
const LEASE_TTL_S: i64 = 60;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct TestCases {
    /// The keys in the store, for plugins that read it.
    keys: Vec<StoredKey>,
    pub(super) admission: Vec<AdmissionCase>,
    pub(super) compaction: Vec<CompactionCase>,
    pub(super) quota: Vec<QuotaCase>,
    pub(super) backup_schedule: Vec<BackupCase>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredKey {
    key: ManifestKey,
    #[serde(default)]
    value: String,
    #[serde(default = "one")]
    mod_revision: i64,
}

fn one() -> i64 {
    1
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AdmissionCase {
    #[serde(default)]
    name: String,
    /// The expected prefix of the answer.
    #[serde(default)]
    pub(super) expect: Option<String>,
    #[serde(default)]
    ctx: CtxCase,
    #[serde(default)]
    user: Option<String>,
    #[serde(default)]
    last_verified_backup: Option<LastBackup>,
    #[serde(default)]
    roles: Vec<String>,
    #[serde(default)]
    cert_cn: Option<String>,
    #[serde(default = "loopback")]
    peer: String,
    #[serde(default)]
    conditional: bool,
    #[serde(default)]
    space: SpaceCase,
    ops: Vec<OpCase>,
}

fn loopback() -> String {
    "127.0.0.1:2379".to_owned()
}

/// An operation, which its only field names.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum OpCase {
    Put(PutCase),
    /// A delete in a transaction.
    Delete(DeleteCase),
    /// A DeleteRange call. Next to other operations it can only be a delete in a transaction.
    #[serde(alias = "plain-delete")]
    PlainDelete(DeleteCase),
    LeaseGrant(LeaseGrantCase),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutCase {
    key: ManifestKey,
    #[serde(default)]
    value: String,
    /// The length of a generated value. Replaces `value`.
    #[serde(default)]
    value_bytes: Option<usize>,
    #[serde(default)]
    lease: i64,
    /// The TTL of its lease. With it, each TTL gets a lease of its own by default.
    #[serde(default)]
    lease_ttl_s: Option<i64>,
    #[serde(default)]
    prev_kv: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteCase {
    key: ManifestKey,
    #[serde(default)]
    range_end: Option<ManifestKey>,
    /// The keys and bytes that the delete would remove. Without it, the stored keys are counted.
    #[serde(default)]
    impact: Option<Impact>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaseGrantCase {
    #[serde(default)]
    id: i64,
    ttl_s: i64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct SpaceCase {
    db_bytes: u64,
    in_use_bytes: u64,
    quota_bytes: u64,
}

impl Default for SpaceCase {
    fn default() -> Self {
        Self { db_bytes: 1, in_use_bytes: 1, quota_bytes: QUOTA_BYTES }
    }
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct CtxCase {
    now_ms: u64,
    seed: u64,
    revision: i64,
    compact_revision: i64,
    raft_term: u64,
    raft_index: u64,
    member: u64,
    leader: bool,
    policy_epoch: u64,
    /// Present in recorded inputs. The host overwrites it.
    deadline_ms: u32,
}

impl Default for CtxCase {
    fn default() -> Self {
        Self {
            now_ms: 1_700_000_000_000,
            seed: 0,
            revision: 1,
            compact_revision: -1,
            raft_term: 1,
            raft_index: 1,
            member: 1,
            leader: true,
            policy_epoch: 1,
            deadline_ms: 0,
        }
    }
}

impl CtxCase {
    fn ctx(self) -> Ctx {
        Ctx {
            now_ms: self.now_ms,
            seed: self.seed,
            revision: self.revision,
            compact_revision: self.compact_revision,
            raft_term: self.raft_term,
            raft_index: self.raft_index,
            member: self.member,
            leader: self.leader,
            policy_epoch: self.policy_epoch,
            deadline_ms: self.deadline_ms,
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct CompactionCase {
    name: String,
    pub(super) expect: Option<String>,
    pub(super) state: GivenState,
    pub(super) expect_state: GivenState,
    ctx: CtxCase,
    timeline: Vec<MarkCase>,
    live_keys: u64,
    versions: u64,
    db_bytes: u64,
    in_use_bytes: u64,
    quota_bytes: u64,
    writes_per_s: u32,
    slowest_watcher: Option<i64>,
    backup_floor: Option<i64>,
    members: Vec<MemberCase>,
    p99_write_us: u32,
    p99_fsync_us: u32,
    last: Option<LastCase>,
    last_verified_backup: Option<LastBackup>,
}

impl Default for CompactionCase {
    fn default() -> Self {
        Self {
            name: String::new(),
            expect: None,
            state: GivenState::default(),
            expect_state: GivenState::default(),
            ctx: CtxCase::default(),
            timeline: Vec::new(),
            live_keys: 0,
            versions: 0,
            db_bytes: 0,
            in_use_bytes: 0,
            quota_bytes: QUOTA_BYTES,
            writes_per_s: 0,
            slowest_watcher: None,
            backup_floor: None,
            members: Vec::new(),
            p99_write_us: 0,
            p99_fsync_us: 0,
            last: None,
            last_verified_backup: None,
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MarkCase {
    revision: i64,
    at_ms: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberCase {
    member: u64,
    #[serde(default)]
    leader: bool,
    #[serde(default = "yes")]
    healthy: bool,
    db_bytes: u64,
    in_use_bytes: u64,
    disk_free_bytes: u64,
}

fn yes() -> bool {
    true
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LastCase {
    to: i64,
    at_ms: u64,
    took_ms: u32,
    freed_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct BackupCase {
    name: String,
    pub(super) expect: Option<String>,
    pub(super) state: GivenState,
    pub(super) expect_state: GivenState,
    ctx: CtxCase,
    db_bytes: u64,
    writes_since_last: u64,
    existing: Vec<ExistingCase>,
    members: Vec<ClusterMemberCase>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterMemberCase {
    /// Scripts, and the cases of other kinds, call it `member`.
    #[serde(alias = "member")]
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(default)]
    learner: bool,
    #[serde(default)]
    build: String,
}

/// A plugin's state in a case. `None` if the field is missing, while `null` says that there is no state.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Value")]
pub(super) struct GivenState(pub(super) Option<Value>);

impl From<Value> for GivenState {
    fn from(value: Value) -> Self {
        Self(Some(value))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExistingCase {
    id: String,
    #[serde(default)]
    base: Option<String>,
    #[serde(default = "one")]
    revision: i64,
    taken_ms: u64,
    #[serde(default)]
    bytes: u64,
    #[serde(default)]
    verified: bool,
}

impl AdmissionCase {
    fn of(ops: Vec<OpCase>) -> Self {
        Self {
            name: String::new(),
            expect: None,
            ctx: CtxCase::default(),
            user: None,
            last_verified_backup: None,
            roles: Vec::new(),
            cert_cn: None,
            peer: loopback(),
            conditional: false,
            space: SpaceCase::default(),
            ops,
        }
    }

    pub(super) fn title(&self) -> String {
        if self.name.is_empty() {
            return self.ops.iter().map(OpCase::text).collect::<Vec<_>>().join("; ");
        }
        self.name.clone()
    }

    pub(super) fn impacts(&self) -> AssumedImpacts {
        let deletes = self.ops.iter().filter_map(OpCase::delete).map(|delete| delete.impact);
        AssumedImpacts { deletes: deletes.collect(), all: None }
    }

    /// Calls `call` with the input that a member would build of this request. It borrows from the case.
    pub(super) fn with<R>(&self, call: impl FnOnce(&AdmissionInput<'_>) -> R) -> R {
        let values: Vec<Bytes> = self.ops.iter().map(OpCase::value).collect();
        let mut ops: Vec<Op<'_>> = self.ops.iter().zip(&values).map(|(op, value)| op.op(value)).collect();
        match (&self.ops[..], &ops[..]) {
            ([OpCase::PlainDelete(_)], &[Op::Delete { key, range_end }]) => ops[0] = Op::PlainDelete { key, range_end },
            _ => mark_plain_deletes(&mut ops),
        }
        let roles: Vec<&str> = self.roles.iter().map(String::as_str).collect();
        let lease_ttls = Vec::from_iter(self.ops.iter().filter_map(|op| match op {
            OpCase::Put(put) => Some(put.lease()),
            OpCase::Delete(_) | OpCase::PlainDelete(_) | OpCase::LeaseGrant(_) => None,
        }));
        let SpaceCase { db_bytes, in_use_bytes, quota_bytes } = self.space;
        call(&AdmissionInput {
            ctx: self.ctx.ctx(),
            user: self.user.as_deref(),
            roles: &roles,
            cert_cn: self.cert_cn.as_deref(),
            peer: &self.peer,
            conditional: self.conditional,
            space: Space { db_bytes, in_use_bytes, quota_bytes },
            ops: &ops,
            last_verified_backup: self.last_verified_backup,
            deleted_before: Default::default(),
            lease_ttls: &lease_ttls,
        })
    }
}

impl PutCase {
    fn lease(&self) -> LeaseTtl {
        let ttl_s = self.lease_ttl_s.unwrap_or(0);
        LeaseTtl { id: if self.lease == 0 { ttl_s } else { self.lease }, ttl_s }
    }
}

impl OpCase {
    fn text(&self) -> String {
        let text = op_text(&self.op(&self.value()));
        match self.delete().and_then(|delete| delete.impact) {
            Some(impact) => format!("{text}, {} keys", impact.keys),
            None => text,
        }
    }

    fn delete(&self) -> Option<&DeleteCase> {
        match self {
            Self::Delete(delete) | Self::PlainDelete(delete) => Some(delete),
            Self::Put(_) | Self::LeaseGrant(_) => None,
        }
    }

    fn value(&self) -> Bytes {
        match self {
            Self::Put(PutCase { value_bytes: Some(bytes), .. }) => vec![b'x'; *bytes].into(),
            Self::Put(put) => Bytes::copy_from_slice(put.value.as_bytes()),
            Self::Delete(_) | Self::PlainDelete(_) | Self::LeaseGrant(_) => Bytes::new(),
        }
    }

    fn op<'a>(&'a self, value: &'a Bytes) -> Op<'a> {
        match self {
            Self::Put(put) => Op::Put { key: &put.key.0, value, lease: put.lease().id, prev_kv: put.prev_kv },
            Self::Delete(delete) | Self::PlainDelete(delete) => {
                let range_end = delete.range_end.as_ref().map(|end| &end.0[..]).filter(|end| !end.is_empty());
                Op::Delete { key: &delete.key.0, range_end }
            }
            Self::LeaseGrant(grant) => Op::LeaseGrant { id: grant.id, ttl_s: grant.ttl_s },
        }
    }
}

pub(super) fn op_text(op: &Op<'_>) -> String {
    match *op {
        Op::Put { key, value, .. } => format!("put {}, {} bytes", key_text(key), value.len()),
        Op::Delete { key: [0], range_end: Some([0]) } => "delete all keys".to_owned(),
        Op::Delete { key, range_end: None } => format!("delete {}", key_text(key)),
        Op::Delete { key, range_end: Some(end) } => format!("delete {} up to {}", key_text(key), key_text(end)),
        Op::PlainDelete { key, range_end } => op_text(&Op::Delete { key, range_end }),
        Op::LeaseGrant { ttl_s, .. } => format!("grant a lease of {ttl_s} s"),
    }
}

impl CompactionCase {
    pub(super) fn title(&self) -> String {
        if self.name.is_empty() {
            return format!("revision {}, {} of {} bytes", self.ctx.revision, self.db_bytes, self.quota_bytes);
        }
        self.name.clone()
    }

    /// Calls `call` with the plugin's input, which borrows from the case.
    pub(super) fn with<R>(&self, call: impl FnOnce(&Input<'_>, Option<LastBackup>) -> R) -> R {
        let timeline = self.timeline.iter().map(|&MarkCase { revision, at_ms }| Mark { revision, at_ms });
        let timeline: Vec<Mark> = timeline.collect();
        let members = self.members.iter().map(|case| MemberSpace {
            member: case.member,
            leader: case.leader,
            healthy: case.healthy,
            db_bytes: case.db_bytes,
            in_use_bytes: case.in_use_bytes,
            disk_free_bytes: case.disk_free_bytes,
        });
        let members: Vec<MemberSpace> = members.collect();
        let last = self.last.as_ref();
        let input = Input {
            ctx: self.ctx.ctx(),
            timeline: &timeline,
            live_keys: self.live_keys,
            versions: self.versions,
            db_bytes: self.db_bytes,
            in_use_bytes: self.in_use_bytes,
            quota_bytes: self.quota_bytes,
            writes_per_s: self.writes_per_s,
            slowest_watcher: self.slowest_watcher,
            backup_floor: self.backup_floor,
            members: &members,
            p99_write_us: self.p99_write_us,
            p99_fsync_us: self.p99_fsync_us,
            last: last.map(|&LastCase { to, at_ms, took_ms, freed_bytes }| LastRun { to, at_ms, took_ms, freed_bytes }),
        };
        call(&input, self.last_verified_backup)
    }
}

impl BackupCase {
    pub(super) fn title(&self) -> String {
        if self.name.is_empty() {
            return format!("{} backups, {} writes since", self.existing.len(), self.writes_since_last);
        }
        self.name.clone()
    }

    /// Calls `call` with the plugin's input, which borrows from the case.
    pub(super) fn with<R>(&self, call: impl FnOnce(&backups::Input<'_>) -> R) -> R {
        let existing = self.existing.iter().map(|case| backups::Backup {
            id: &case.id,
            base: case.base.as_deref(),
            revision: case.revision,
            taken_ms: case.taken_ms,
            bytes: case.bytes,
            verified: case.verified,
        });
        let existing: Vec<backups::Backup<'_>> = existing.collect();
        call(&backups::Input {
            ctx: self.ctx.ctx(),
            db_bytes: self.db_bytes,
            writes_since_last: self.writes_since_last,
            existing: &existing,
        })
    }

    /// Returns the members, sorted by id as on a real member.
    pub(super) fn members(&self) -> Vec<ClusterMember> {
        let mut members = Vec::new();
        for ClusterMemberCase { id, name, learner, build } in &self.members {
            members.push(ClusterMember { id: *id, name: name.clone(), learner: *learner, build: build.clone() });
        }
        members.sort_by_key(|member| member.id);
        members
    }

    /// Returns cases for a store without a backup, with a recent one, and with one of last week.
    fn suggested() -> [Self; 3] {
        let now_ms = CtxCase::default().now_ms;
        let member = |id| ClusterMemberCase {
            id,
            name: format!("member-{id}"),
            learner: false,
            build: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let case = |name: &str, age_ms: Option<u64>| {
            let existing = age_ms.map(|age_ms| ExistingCase {
                id: "backup".to_owned(),
                base: None,
                revision: 1_000,
                taken_ms: now_ms - age_ms,
                bytes: QUOTA_BYTES / 10,
                verified: true,
            });
            Self {
                name: name.to_owned(),
                ctx: CtxCase { revision: 2_000, ..CtxCase::default() },
                db_bytes: QUOTA_BYTES / 10,
                writes_since_last: 1_000,
                existing: existing.into_iter().collect(),
                members: (1..=3).map(member).collect(),
                ..Self::default()
            }
        };
        [
            case("no backup yet", None),
            case("a backup a minute ago", Some(MINUTE_MS)),
            case("a backup a week ago", Some(7 * 24 * 60 * MINUTE_MS)),
        ]
    }
}

impl TestCases {
    /// Returns the store that plugins read.
    pub(super) fn stored(&self) -> MemoryKv {
        MemoryKv::of(self.keys.iter().map(|kv| (&kv.key.0[..], kv.value.as_bytes(), kv.mod_revision)))
    }

    /// Generates a few cases for each kind that the plugin implements.
    pub(super) fn suggested(manifest: &Manifest, kinds: &[PolicyKind]) -> Self {
        let rules = manifest.admission.iter().flat_map(|admission| &admission.rules);
        let admission = rules.flat_map(|rule| rule.ops.iter().flat_map(|op| suggested_ops(*op, rule.prefix.as_ref())));
        let has = |kind| kinds.contains(&kind);
        let compaction = if has(PolicyKind::Compaction) { CompactionCase::suggested().into() } else { Vec::new() };
        let quota = if has(PolicyKind::Quota) { QuotaCase::suggested(manifest).into() } else { Vec::new() };
        let backup_schedule = if has(PolicyKind::BackupSchedule) { BackupCase::suggested().into() } else { Vec::new() };
        let admission = admission.map(|op| AdmissionCase::of(vec![op])).collect();
        Self { keys: Vec::new(), admission, compaction, quota, backup_schedule }
    }
}

/// Generates operations of a kind on a key under the prefix.
fn suggested_ops(kind: OpKind, prefix: Option<&ManifestKey>) -> Vec<OpCase> {
    let prefix = prefix.map_or(&[][..], |prefix| &prefix.0);
    let key = || ManifestKey([prefix, b"example"].concat());
    let put = |bytes| {
        let value_bytes = Some(bytes);
        OpCase::Put(PutCase {
            key: key(),
            value: String::new(),
            value_bytes,
            lease: 0,
            lease_ttl_s: None,
            prev_kv: false,
        })
    };
    let range = |impact| {
        // Keys are never empty. The smallest is a zero byte.
        let key = ManifestKey(if prefix.is_empty() { vec![0] } else { prefix.to_vec() });
        DeleteCase { key, range_end: Some(ManifestKey(prefix_end(prefix))), impact }
    };
    match kind {
        OpKind::Put => vec![put(16), put(LONG_VALUE_BYTES)],
        // The delete of a single key would be plain.
        OpKind::Delete => vec![OpCase::Delete(range(None))],
        OpKind::PlainDelete => {
            let single = DeleteCase { key: key(), range_end: None, impact: None };
            vec![OpCase::PlainDelete(single), OpCase::PlainDelete(range(Some(LARGE_IMPACT)))]
        }
        OpKind::LeaseGrant => vec![OpCase::LeaseGrant(LeaseGrantCase { id: 0, ttl_s: LEASE_TTL_S })],
    }
}

impl CompactionCase {
    /// Returns cases for a store with a hundred thousand revisions in two hours: idle, busy, and nearly full.
    fn suggested() -> [Self; 3] {
        let now_ms = CtxCase::default().now_ms;
        let revision = 100_000;
        let case = |name: &str, db_bytes: u64, in_use_bytes: u64, writes_per_s: u32| {
            let mark = |minute: u32| MarkCase {
                revision: 1 + i64::from(minute) * (revision / 120),
                at_ms: now_ms - u64::from(120 - minute) * MINUTE_MS,
            };
            let member = |member: u64| MemberCase {
                member,
                leader: member == 1,
                healthy: true,
                db_bytes,
                in_use_bytes,
                disk_free_bytes: 4 * QUOTA_BYTES,
            };
            Self {
                name: name.to_owned(),
                ctx: CtxCase { revision, ..CtxCase::default() },
                timeline: (0..120).map(mark).collect(),
                live_keys: 20_000,
                versions: 100_000,
                db_bytes,
                in_use_bytes,
                writes_per_s,
                members: (1..=3).map(member).collect(),
                p99_write_us: 5_000,
                p99_fsync_us: 2_000,
                ..Self::default()
            }
        };
        [
            case("an idle store", QUOTA_BYTES / 10, QUOTA_BYTES / 20, 0),
            case("a busy store", QUOTA_BYTES / 10, QUOTA_BYTES / 20, 20_000),
            case("a store near its quota", QUOTA_BYTES / 100 * 95, QUOTA_BYTES / 100 * 95, 2_000),
        ]
    }
}

#[cfg(test)]
mod tests {
    use kuorum_plugin_host::KvReader as _;
    use kuorum_plugin_host::quota::{Alarm, Input};

    use super::*;

    #[test]
    fn a_file_of_cases_is_read() {
        let text = r#"{ "keys": [{ "key": "/limits/a", "value": "12" }],
            "admission": [{ "user": "alice", "expect": "deny",
                "ops": [{ "put": { "key": "/a", "value_bytes": 5000 } }, { "delete": { "key": "/a", "range_end": "/b" } },
                        { "lease_grant": { "ttl_s": 60 } }] }],
            "compaction": [{ "ctx": { "revision": 500 }, "timeline": [{ "revision": 1, "at_ms": 0 }] }],
            "quota": [{ "prefixes": [{ "prefix": "/a/", "keys": 3, "bytes": 900 }], "raised": "warn" }] }"#;
        let cases: TestCases = serde_json::from_str(text).unwrap();
        let title = "put /a, 5000 bytes; delete /a up to /b; grant a lease of 60 s";
        assert_eq!(cases.admission[0].title(), title);
        cases.admission[0].with(|input| {
            assert_eq!((input.user, input.ops.len(), input.ctx.member), (Some("alice"), 3, 1));
        });
        cases.compaction[0].with(|input, _| assert_eq!((input.ctx.revision, input.timeline.len()), (500, 1)));
        cases.quota[0].with(|input| assert_eq!((input.prefixes[0].bytes, input.members.len()), (900, 0)));
        let keys = cases.stored();
        assert_eq!(keys.get(b"/limits/a", 7).unwrap().unwrap().value, "12");
        assert_eq!(keys.scan(b"/limits/", Some(b"/limits/a"), 9, false, 7).unwrap(), []);
        assert!(serde_json::from_str::<TestCases>(r#"{"admision":[]}"#).is_err());
    }

    #[test]
    fn a_delete_is_plain_where_a_member_says_so() {
        let is_plain = |ops: &[&str]| {
            let case: AdmissionCase = serde_json::from_str(&format!(r#"{{"ops":[{}]}}"#, ops.join(","))).unwrap();
            case.with(|input| input.ops.iter().any(|op| matches!(op, Op::PlainDelete { .. })))
        };
        let single = r#"{"delete":{"key":"a","range_end":""}}"#;
        let put = r#"{"put":{"key":"b"}}"#;
        let range = r#"{"delete":{"key":"a","range_end":"b"}}"#;
        let call = r#"{"plain_delete":{"key":"a","range_end":"b"}}"#;
        assert!(is_plain(&[single]) && is_plain(&[single, single]) && is_plain(&[call]));
        assert!(!is_plain(&[single, put]) && !is_plain(&[range]) && !is_plain(&[call, put]));
    }

    #[test]
    fn a_recorded_input_round_trips() {
        let mut case = CompactionCase::suggested().into_iter().next().unwrap();
        case.last = Some(LastCase { to: 1, at_ms: 2, took_ms: 3, freed_bytes: 4 });
        let recorded = case.with(|input, _| serde_json::to_string(input).unwrap());
        let read: CompactionCase = serde_json::from_str(&recorded).unwrap();
        assert_eq!(read.with(|input, _| serde_json::to_string(input).unwrap()), recorded);
        assert!(recorded.contains("\"last\":{\"to\":1"), "{recorded}");

        let toml = "name = \"a\"\nversion = \"1\"\n[quota]\nprefixes = [\"/a/\", \"hex:00ff\"]\n";
        let (manifest, _) = Manifest::parse_toml(toml).unwrap();
        for case in QuotaCase::suggested(&manifest) {
            let recorded =
                case.with(|input| serde_json::to_string(&Input { raised: Alarm::Warn, ..input.clone() }).unwrap());
            let read: QuotaCase = serde_json::from_str(&recorded).unwrap();
            assert_eq!(read.with(|input| serde_json::to_string(input).unwrap()), recorded);
        }
        for case in BackupCase::suggested() {
            let recorded = case.with(|input| serde_json::to_string(input).unwrap());
            let read: BackupCase = serde_json::from_str(&recorded).unwrap();
            assert_eq!(read.with(|input| serde_json::to_string(input).unwrap()), recorded);
        }
    }

    #[test]
    fn rules_suggest_cases_that_they_match() {
        let toml = "name = \"a\"\nversion = \"1\"\n[admission]\n\
            match = [{ ops = [\"put\", \"delete\"], prefix = \"/a/\" }, { ops = [\"lease-grant\"] }]\n";
        let (manifest, _) = kuorum_plugin_host::Manifest::parse_toml(toml).unwrap();
        let cases = TestCases::suggested(&manifest, &[PolicyKind::Admission]);
        let titles: Vec<String> = cases.admission.iter().map(AdmissionCase::title).collect();
        let expected = [
            "put /a/example, 16 bytes",
            "put /a/example, 65536 bytes",
            "delete /a/ up to /a0",
            "grant a lease of 60 s",
        ];
        assert_eq!(titles, expected);
        assert!(cases.compaction.is_empty());
    }
}
