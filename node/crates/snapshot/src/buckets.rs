//! Reads etcd's small buckets, which hold everything but the MVCC history.

use std::collections::BTreeMap;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{AlarmMember, AlarmType};
use kuorum_proto::leasepb::Lease;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth;
use kuorum_state::cluster::Level;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{Index, Term};
use prost::Message;

use super::bolt::{BoltBucket, BoltReader};
use super::error::RestoreError;
use super::etcd::{self, Membership};

pub(crate) type Records = Vec<(Bytes, Bytes)>;
pub(crate) type CopiedBuckets = BTreeMap<&'static str, Records>;

pub(crate) enum Buckets {
    /// A file that nobody writes.
    File(BoltReader),
    /// Copies from one transaction of a running etcd. A bucket that was not copied reads as empty.
    Copied(CopiedBuckets),
}

/// The compactions that the bucket `meta` names. -1 stands for none.
pub(crate) struct Compactions {
    pub(crate) scheduled: Revision,
    pub(crate) finished: Revision,
}

impl Compactions {
    /// Returns the compacted revision as clients see it, whether or not that compaction has finished.
    pub(crate) fn newest(&self) -> Revision {
        self.scheduled.max(self.finished)
    }
}

/// Opens the bucket with the MVCC history. Refuses a database that is not etcd's.
pub(crate) fn key_bucket(reader: &BoltReader) -> Result<BoltBucket<'_>, RestoreError> {
    let root = reader.root()?;
    root.bucket(etcd::META.as_bytes())?.ok_or(RestoreError::NotEtcd)?;
    root.bucket(etcd::KEY.as_bytes())?.ok_or(RestoreError::NotEtcd)
}

/// Reads all records of a small bucket. A missing bucket reads as empty.
pub(crate) fn records(reader: &BoltReader, name: &str) -> Result<Records, RestoreError> {
    let Some(bucket) = reader.root()?.bucket(name.as_bytes())? else { return Ok(Vec::new()) };

    let mut records = Vec::new();
    for record in bucket.records() {
        let record = record?;
        records.push((record.key, record.value));
    }
    Ok(records)
}

impl Buckets {
    /// Returns the index of the last Raft entry in the snapshot. 0 if it is not recorded.
    pub(crate) fn index(&self) -> Result<Index, RestoreError> {
        Ok(Index::new(self.number(etcd::CONSISTENT_INDEX)?.unwrap_or(0)))
    }

    /// Returns the term of the last Raft entry in the snapshot. `None` before etcd 3.5.
    pub(crate) fn term(&self) -> Result<Option<Term>, RestoreError> {
        Ok(self.number(etcd::TERM)?.map(Term::new))
    }

    /// Returns the voters and learners. `None` before etcd 3.5, which does not record them in the database.
    pub(crate) fn membership(&self) -> Result<Option<Membership>, RestoreError> {
        let Some(record) = self.record(etcd::META, etcd::CONF_STATE)? else { return Ok(None) };
        let unreadable = || RestoreError::invalid_record(etcd::META, etcd::CONF_STATE);
        etcd::parse_conf_state(&record).map(Some).ok_or_else(unreadable)
    }

    /// Reads a number from the bucket `meta`. `None` if the record is missing, or does not have eight bytes.
    fn number(&self, name: &[u8]) -> Result<Option<u64>, RestoreError> {
        let Some(record) = self.record(etcd::META, name)? else { return Ok(None) };
        Ok(record[..].try_into().ok().map(u64::from_be_bytes))
    }

    /// Refuses a file of a newer Kuorum or etcd. Files before etcd 3.6 do not record their version.
    pub(crate) fn check_version(&self) -> Result<(), RestoreError> {
        if let Some(record) = self.record(etcd::META, etcd::FEATURE_LEVEL)? {
            let unreadable = || RestoreError::invalid_record(etcd::META, etcd::FEATURE_LEVEL);
            Level::from_record(&record).ok_or_else(unreadable)?.check_known("the snapshot")?;
        }

        let Some(record) = self.record(etcd::META, etcd::STORAGE_VERSION)? else { return Ok(()) };
        let version = etcd::parse_storage_version(&record);
        let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) if (major, minor) <= etcd::VERSION_MAX => Ok(()),
            _ => Err(RestoreError::NewerVersion { version }),
        }
    }

    /// Returns the revisions of the last scheduled and the last finished compaction.
    pub(crate) fn compactions(&self) -> Result<Compactions, RestoreError> {
        let scheduled = self.compaction(etcd::SCHEDULED_COMPACTION)?;
        let finished = self.compaction(etcd::FINISHED_COMPACTION)?;
        Ok(Compactions { scheduled, finished })
    }

    /// Reads the revision of a compaction from the bucket `meta`. -1 if the record is missing.
    fn compaction(&self, name: &[u8]) -> Result<Revision, RestoreError> {
        let Some(record) = self.record(etcd::META, name)? else { return Ok(Revision(-1)) };
        match etcd::parse_change_key(&record) {
            Some((id, _)) => Ok(id.main),
            None => Err(RestoreError::invalid_record(etcd::META, name)),
        }
    }

    /// Reads the users, the roles, and whether authentication is on.
    pub(crate) fn users(&self) -> Result<auth::AuthState, RestoreError> {
        let is_enabled = self.record(etcd::AUTH, etcd::AUTH_ENABLED)?.is_some_and(|enabled| enabled != [0][..]);
        let unreadable = |_| RestoreError::invalid_record(etcd::AUTH, etcd::AUTH_REVISION);
        let revision = match self.record(etcd::AUTH, etcd::AUTH_REVISION)? {
            None => 0,
            Some(record) => u64::from_be_bytes(record[..].try_into().map_err(unreadable)?),
        };

        let users = self.messages(etcd::AUTH_USERS, |_, value| value)?;
        let roles = self.messages(etcd::AUTH_ROLES, |_, value| value)?;
        auth::AuthState::from_etcd(auth::EtcdAuth { is_enabled, revision, users, roles })
            .ok_or(RestoreError::InvalidUsers)
    }

    pub(crate) fn leases(&self) -> Result<Vec<Lease>, RestoreError> {
        self.messages(etcd::LEASE, |_, value| value)
    }

    /// Reads the alarms that the restored cluster keeps. etcd stores each alarm in the key of its record.
    pub(crate) fn alarms(&self) -> Result<Alarms, RestoreError> {
        let alarms = Alarms::default();
        for alarm in self.messages::<AlarmMember>(etcd::ALARM, |key, _| key)? {
            // An alarm raised by a quota plugin is dropped: it was about other members, and the plugin decides anew.
            let is_from_plugin = alarm.member_id == alarm::NO_MEMBER && alarm.alarm() == AlarmType::Nospace;
            if !is_from_plugin {
                alarms.activate(alarm.member_id, alarm.alarm);
            }
        }
        Ok(alarms)
    }

    /// Returns true if the file has plugins or a quota, even corrupt ones.
    pub(crate) fn has_policy(&self) -> Result<bool, RestoreError> {
        Ok(self.record(etcd::META, etcd::POLICY_SEAL)?.is_some_and(|seal| !super::policy::is_empty(&seal)))
    }

    /// Returns the size of the database if etcd made its newest write, which has the revision `written`. `None` if
    /// Kuorum made that write, and for the copy of a running etcd.
    pub(crate) fn etcd_bytes(&self, written: Revision) -> Result<Option<u64>, RestoreError> {
        let Self::File(reader) = self else { return Ok(None) };
        if let Some(seal) = self.record(etcd::META, etcd::POLICY_SEAL)?
            && super::policy::is_current(&seal, written)
        {
            return Ok(None);
        }
        Ok(Some(reader.database_bytes()))
    }

    /// Returns all records of a small bucket. A missing bucket reads as empty.
    pub(crate) fn records(&self, name: &str) -> Result<Records, RestoreError> {
        match self {
            Self::File(reader) => records(reader, name),
            Self::Copied(buckets) => Ok(buckets.get(name).cloned().unwrap_or_default()),
        }
    }

    /// Returns the value of a key in a small bucket. `None` if the key or the bucket is missing.
    fn record(&self, bucket: &str, key: &[u8]) -> Result<Option<Bytes>, RestoreError> {
        Ok(self.records(bucket)?.into_iter().find(|(found, _)| found == key).map(|(_, value)| value))
    }

    /// Decodes the protobuf messages in a bucket. `part` picks the key or the value of each record.
    fn messages<M: Message + Default>(
        &self,
        name: &'static str,
        part: fn(Bytes, Bytes) -> Bytes,
    ) -> Result<Vec<M>, RestoreError> {
        let mut messages = Vec::new();
        for (key, value) in self.records(name)? {
            let encoded = part(key.clone(), value);
            let message = M::decode(encoded).map_err(|_| RestoreError::InvalidRecord { bucket: name, key })?;
            messages.push(message);
        }
        Ok(messages)
    }
}
