//! The records of etcd's ten buckets. Only this module encodes and decodes them.
//!
//! ```text
//! key                   revision                              -> KeyValue; of a deletion the key alone
//! meta                  consistent_index, term, confState, storageVersion, scheduledCompactRev, finishedCompactRev
//! lease                 id                                    -> Lease
//! alarm                 AlarmMember                           -> nothing
//! members               id in hex                             -> JSON
//! members_removed       id in hex                             -> "removed"
//! cluster               clusterVersion, downgrade             -> 3.7.0, JSON
//! auth                  authEnabled, authRevision
//! authUsers, authRoles  name                                  -> User, Role
//!
//! revision: main u64, `_`, sub u64, and `t` for a deletion; big-endian, as all numbers in keys
//! ```

use kuorum_state::cluster::{EtcdVersion, Member, MemberId, VersionChange};
use kuorum_store::mvcc::ExportedVersion;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_wal::SnapshotMark;
use prost::encoding::encode_varint;
use serde::{Deserialize, Serialize};

pub(crate) const KEY: &str = "key";
pub(crate) const META: &str = "meta";
pub(crate) const LEASE: &str = "lease";
pub(crate) const ALARM: &str = "alarm";
pub(crate) const MEMBERS: &str = "members";
pub(crate) const MEMBERS_REMOVED: &str = "members_removed";
pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const AUTH: &str = "auth";
pub(crate) const AUTH_USERS: &str = "authUsers";
pub(crate) const AUTH_ROLES: &str = "authRoles";
/// Kuorum's bucket, see [`super::policy`].
pub(crate) const POLICY: &str = "kuorumPolicy";

pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(crate) const TERM: &[u8] = b"term";
pub(crate) const CONF_STATE: &[u8] = b"confState";
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
/// Kuorum's: the feature level that a build must know to restore the file, in decimal. Levels 0 to 2 write none,
/// because older builds ignore what they add to a snapshot.
pub(crate) const FEATURE_LEVEL: &[u8] = b"kuorumFeatureLevel";
/// Kuorum's: the seal of the bucket [`POLICY`].
pub(crate) const POLICY_SEAL: &[u8] = b"kuorumPolicy";
/// The last compaction that a client asked for.
pub(crate) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
/// The last compaction that was completed.
pub(crate) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub(crate) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
pub(crate) const DOWNGRADE: &[u8] = b"downgrade";
pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(crate) const AUTH_REVISION: &[u8] = b"authRevision";
pub(crate) const REMOVED: &[u8] = b"removed";

/// The newest storage version that this release knows. etcd raises it whenever a bucket gets a new kind of record.
pub(crate) const VERSION_MAX: (u32, u32) = (3, 7);

/// The size of a change's key, in bytes.
const REVISION_BYTES: usize = 17;
/// The size of a deletion's key, which has a mark at its end.
const DELETION_BYTES: usize = REVISION_BYTES + 1;
const DELETION_MARK: u8 = b't';

/// The protobuf tags of the fields of a `KeyValue`: the field's number, and its wire type.
const KEY_TAG: u8 = 0x0a;
const CREATE_REVISION_TAG: u8 = 0x10;
const MOD_REVISION_TAG: u8 = 0x18;
const VERSION_TAG: u8 = 0x20;
const VALUE_TAG: u8 = 0x2a;
const LEASE_TAG: u8 = 0x30;

/// Encodes the key of a change in the bucket `key`.
pub(crate) fn change_key(id: ChangeId, is_deletion: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(DELETION_BYTES);
    key.extend_from_slice(&id.main.0.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(id.sub).to_be_bytes());
    if is_deletion {
        key.push(DELETION_MARK);
    }
    key
}

/// Encodes a compacted revision for `meta`.
pub(crate) fn revision(main: Revision) -> Vec<u8> {
    change_key(ChangeId { main, sub: 0 }, false)
}

/// Decodes the key of a change, and returns with it whether the change is a deletion. `None` for an invalid key.
pub(crate) fn parse_change_key(key: &[u8]) -> Option<(ChangeId, bool)> {
    let is_deletion = key.len() == DELETION_BYTES && key[REVISION_BYTES] == DELETION_MARK;
    if key.len() != REVISION_BYTES && !is_deletion {
        return None;
    }

    let (main, rest) = key.split_first_chunk::<8>()?;
    let main = Revision(i64::from_be_bytes(*main));
    if main.0 < 0 {
        return None;
    }

    let sub = rest.strip_prefix(b"_")?.first_chunk::<8>()?;
    let sub = u64::from_be_bytes(*sub).try_into().ok()?;
    Some((ChangeId { main, sub }, is_deletion))
}

/// Decodes the record `storageVersion`, without the zero bytes at its end.
pub(crate) fn parse_storage_version(record: &[u8]) -> String {
    String::from_utf8_lossy(record).trim_end_matches('\0').to_owned()
}

/// An encoded `KeyValue` in two parts: the bytes before the user's value, and the bytes after it.
#[derive(Default)]
pub(crate) struct EncodedKeyValue {
    pub(crate) head: Vec<u8>,
    pub(crate) tail: Vec<u8>,
}

impl EncodedKeyValue {
    /// Replaces the content by this version. Leaves out fields that are 0 or empty, as etcd always does.
    pub(crate) fn set(&mut self, version: &ExportedVersion<'_>) {
        let Self { head, tail } = self;
        head.clear();
        tail.clear();

        put_field(head, KEY_TAG, version.key.len() as u64);
        head.extend_from_slice(version.key);

        // A deletion has only its key.
        let Some(record) = version.value else { return };
        put_field(head, CREATE_REVISION_TAG, record.created.0.cast_unsigned());
        put_field(head, MOD_REVISION_TAG, version.id.main.0.cast_unsigned());
        put_field(head, VERSION_TAG, record.version.cast_unsigned());
        if !record.value.is_empty() {
            put_field(head, VALUE_TAG, record.value.len() as u64);
        }
        if record.lease != 0 {
            put_field(tail, LEASE_TAG, record.lease.cast_unsigned());
        }
    }
}

/// Appends a protobuf tag and a varint, which is the field's value or its length.
#[inline]
fn put_field(out: &mut Vec<u8>, tag: u8, number: u64) {
    out.push(tag);
    encode_varint(number, out);
}

/// A member in etcd's JSON.
#[derive(Serialize)]
struct MemberJson<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
}

/// Encodes the key and the value of a member's record in the bucket `members`.
pub(crate) fn member(member: &Member) -> (Vec<u8>, Vec<u8>) {
    let Member { id, peer_urls, is_learner, name, client_urls, .. } = member;
    let record = MemberJson { id: id.0, peer_urls, is_learner: *is_learner, name, client_urls };
    (member_key(*id), json(&record))
}

pub(crate) fn member_key(id: MemberId) -> Vec<u8> {
    id.to_string().into_bytes()
}

/// Decodes a value of the bucket `members`. `None` if it is not a member in etcd's JSON.
pub(crate) fn parse_member(record: &[u8]) -> Option<Member> {
    #[derive(Deserialize)]
    struct StoredMember {
        id: u64,
        #[serde(rename = "peerURLs", default)]
        peer_urls: Option<Vec<String>>,
        #[serde(rename = "isLearner", default)]
        is_learner: bool,
        #[serde(default)]
        name: String,
        #[serde(rename = "clientURLs", default)]
        client_urls: Option<Vec<String>>,
    }
    let StoredMember { id, peer_urls, is_learner, name, client_urls } = serde_json::from_slice(record).ok()?;
    let unstarted = Member::unstarted(MemberId(id), peer_urls.unwrap_or_default(), is_learner);
    Some(Member { name, client_urls: client_urls.unwrap_or_default(), ..unstarted })
}

/// Decodes a member id, which etcd writes in hex. `None` for any other text.
pub(crate) fn parse_member_key(key: &[u8]) -> Option<MemberId> {
    u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok().map(MemberId)
}

/// Decodes a record of the bucket `cluster`. Returns `None` for an invalid record, and `Some(None)` for a record that
/// Kuorum ignores.
pub(crate) fn parse_version(key: &[u8], value: &[u8]) -> Option<Option<VersionChange>> {
    #[derive(Deserialize)]
    struct Downgrade {
        #[serde(rename = "target-version", default)]
        target: String,
        #[serde(default)]
        enabled: bool,
    }

    if key == CLUSTER_VERSION {
        let text = std::str::from_utf8(value).ok()?;
        let version = EtcdVersion::parse(text).ok()?;
        return Some(Some(VersionChange::Cluster(version)));
    }
    if key != DOWNGRADE {
        return Some(None);
    }

    let Downgrade { target, enabled } = serde_json::from_slice(value).ok()?;
    let target = if enabled { Some(EtcdVersion::parse(&target).ok()?) } else { None };
    Some(Some(VersionChange::Downgrade(target)))
}

/// The voters and learners in the record `confState`.
#[derive(Deserialize, PartialEq, Eq, Debug)]
pub(crate) struct Membership {
    #[serde(default)]
    pub(crate) voters: Vec<u64>,
    #[serde(default)]
    pub(crate) learners: Vec<u64>,
}

impl Membership {
    /// Returns true if the member is a voter or a learner.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }
}

/// Decodes the record `confState`. `None` if it is not valid JSON of that form.
pub(crate) fn parse_conf_state(record: &[u8]) -> Option<Membership> {
    serde_json::from_slice(record).ok()
}

/// Encodes the record `confState`, which has the voters and learners.
pub(crate) fn conf_state(mark: &SnapshotMark) -> Vec<u8> {
    #[derive(Serialize)]
    struct ConfState<'a> {
        voters: &'a [u64],
        #[serde(skip_serializing_if = "<[u64]>::is_empty")]
        learners: &'a [u64],
        auto_leave: bool,
    }
    json(&ConfState { voters: &mark.voters, learners: &mark.learners, auto_leave: false })
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and strings always serialize")
}

#[cfg(test)]
mod tests {
    use kuorum_proto::mvccpb;
    use kuorum_wal::{Index, Term};
    use prost::Message as _;

    use super::*;

    #[test]
    fn versions_are_encoded_as_by_protobuf() {
        use kuorum_store::mvcc::record::ValueRecord;
        let id = ChangeId { main: Revision(300), sub: 0 };
        let mut encoded = EncodedKeyValue::default();
        for (lease, value) in [(0, ""), (-5, "value"), (7, "")] {
            let record = ValueRecord { created: Revision(200), version: 3, lease, value: value.as_bytes() };
            encoded.set(&ExportedVersion { key: b"key", id, value: Some(record) });
            let kv = mvccpb::KeyValue {
                key: "key".into(),
                create_revision: 200,
                mod_revision: 300,
                version: 3,
                value: value.into(),
                lease,
            };
            assert_eq!([&encoded.head, value.as_bytes(), &encoded.tail].concat(), kv.encode_to_vec());
        }
        encoded.set(&ExportedVersion { key: b"key", id, value: None });
        let deletion = mvccpb::KeyValue { key: "key".into(), ..mvccpb::KeyValue::default() };
        assert_eq!((encoded.head, encoded.tail.len()), (deletion.encode_to_vec(), 0));
    }

    #[test]
    fn records_match_etcds() {
        let id = ChangeId { main: Revision(7), sub: 3 };
        assert_eq!(change_key(id, false), b"\0\0\0\0\0\0\0\x07_\0\0\0\0\0\0\0\x03");
        assert_eq!(parse_change_key(&change_key(id, false)), Some((id, false)));
        assert_eq!(parse_change_key(&change_key(id, true)), Some((id, true)));
        assert_eq!(parse_change_key(b"\0\0\0\0\0\0\0\x07_\0\0\0\0\0\0\0\x03x"), None);
        assert_eq!(parse_change_key(b"\0\0\0\0\0\0\0\x07-\0\0\0\0\0\0\0\x03"), None);
        let mut known = Member::unstarted(MemberId(0x6677_8899), vec!["http://a:1".into()], false);
        (known.name, known.client_urls) = ("default".into(), vec!["http://a:2".into()]);
        let expected = r#"{"id":1719109785,"peerURLs":["http://a:1"],"name":"default","clientURLs":["http://a:2"]}"#;
        assert_eq!(member(&known), (b"66778899".to_vec(), expected.into()));
        assert_eq!(parse_member(expected.as_bytes()), Some(known));
        assert_eq!(parse_member_key(b"66778899"), Some(MemberId(0x6677_8899)));
        let version = EtcdVersion::parse("3.6").unwrap();
        let target = br#"{"target-version":"3.6.0","enabled":true}"#;
        assert_eq!(parse_version(DOWNGRADE, target), Some(Some(VersionChange::Downgrade(Some(version)))));
        assert_eq!(parse_version(CLUSTER_VERSION, b"3.6.0"), Some(Some(VersionChange::Cluster(version))));
        let mark = SnapshotMark { index: Index::new(5), term: Term::new(2), voters: vec![7], learners: Vec::new() };
        assert_eq!(conf_state(&mark), br#"{"voters":[7],"auto_leave":false}"#);
        let membership = Membership { voters: vec![7], learners: Vec::new() };
        assert_eq!(parse_conf_state(&conf_state(&mark)), Some(membership));
    }
}
