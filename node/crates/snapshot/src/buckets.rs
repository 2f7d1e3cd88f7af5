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

/// The bucket with the MVCC history. Refuses a database that is not etcd's.
pub(crate) fn key_bucket(reader: &BoltReader) -> Result<BoltBucket<'_>, RestoreError> {
    let root = reader.root()?;
    root.bucket(etcd::META.as_bytes())?.ok_or(RestoreError::NotEtcd)?;
    root.bucket(etcd::KEY.as_bytes())?.ok_or(RestoreError::NotEtcd)
}

/// All records of a small bucket.
pub(crate) fn records(reader: &BoltReader, name: &str) -> Result<Records, RestoreError> {
    let Some(bucket) = reader.root()?.bucket(name.as_bytes())? else { return Ok(Vec::new()) };
    bucket.records().map(|record| Ok(record.map(|record| (record.key, record.value))?)).collect()
}

impl Buckets {
    /// The last Raft index in the snapshot. 0 if it is not recorded.
    pub(crate) fn index(&self) -> Result<Index, RestoreError> {
        Ok(Index::new(self.number(etcd::CONSISTENT_INDEX)?.unwrap_or(0)))
    }

    /// The term of that entry. etcd records it since 3.5.
    pub(crate) fn term(&self) -> Result<Option<Term>, RestoreError> {
        Ok(self.number(etcd::TERM)?.map(Term::new))
    }

    /// The voters and learners. etcd records them in the database since 3.5.
    pub(crate) fn membership(&self) -> Result<Option<Membership>, RestoreError> {
        let Some(record) = self.record(etcd::META, etcd::CONF_STATE)? else { return Ok(None) };
        let unreadable = || RestoreError::invalid_record(etcd::META, etcd::CONF_STATE);
        etcd::parse_conf_state(&record).map(Some).ok_or_else(unreadable)
    }

    fn number(&self, name: &[u8]) -> Result<Option<u64>, RestoreError> {
        let record = self.record(etcd::META, name)?;
        Ok(record.as_deref().and_then(|record| record.try_into().ok()).map(u64::from_be_bytes))
    }

    /// Refuses a file of a newer Kuorum or etcd. Files before etcd 3.6 do not record their version.
    pub(crate) fn check_version(&self) -> Result<(), RestoreError> {
        if let Some(record) = self.record(etcd::META, etcd::FEATURE_LEVEL)? {
            let unreadable = || RestoreError::invalid_record(etcd::META, etcd::FEATURE_LEVEL);
            Level::from_record(&record).ok_or_else(unreadable)?.check_known("the snapshot")?;
        }
        let Some(version) = self.record(etcd::META, etcd::STORAGE_VERSION)? else { return Ok(()) };
        let version = String::from_utf8_lossy(&version).trim_end_matches('\0').to_owned();
        let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) if (major, minor) <= etcd::VERSION_MAX => Ok(()),
            _ => Err(RestoreError::NewerVersion { version }),
        }
    }

    pub(crate) fn compactions(&self) -> Result<Compactions, RestoreError> {
        let revision = |name: &'static [u8]| match self.record(etcd::META, name)? {
            None => Ok(Revision(-1)),
            Some(record) => match etcd::parse_change_key(&record) {
                Some((id, _)) => Ok(id.main),
                None => Err(RestoreError::invalid_record(etcd::META, name)),
            },
        };
        let scheduled = revision(etcd::SCHEDULED_COMPACTION)?;
        Ok(Compactions { scheduled, finished: revision(etcd::FINISHED_COMPACTION)? })
    }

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

    pub(crate) fn alarms(&self) -> Result<Alarms, RestoreError> {
        let alarms = Alarms::default();
        for alarm in self.messages::<AlarmMember>(etcd::ALARM, |key, _| key)? {
            // An alarm raised by a quota plugin is dropped: it was about other members, and the plugin decides anew.
            if (alarm.member_id, alarm.alarm()) != (alarm::NO_MEMBER, AlarmType::Nospace) {
                alarms.activate(alarm.member_id, alarm.alarm);
            }
        }
        Ok(alarms)
    }

    /// Whether there are plugins or a quota, sound or not.
    pub(crate) fn has_policy(&self) -> Result<bool, RestoreError> {
        Ok(self.record(etcd::META, etcd::POLICY_SEAL)?.is_some_and(|seal| !super::policy::is_empty(&seal)))
    }

    /// The size of a file that etcd has written. `written` is the revision of its newest write.
    pub(crate) fn etcd_bytes(&self, written: Revision) -> Result<Option<u64>, RestoreError> {
        let Self::File(reader) = self else { return Ok(None) };
        let seal = self.record(etcd::META, etcd::POLICY_SEAL)?;
        Ok(seal.is_none_or(|seal| !super::policy::is_current(&seal, written)).then(|| reader.database_bytes()))
    }

    pub(crate) fn records(&self, name: &str) -> Result<Records, RestoreError> {
        match self {
            Self::File(reader) => records(reader, name),
            Self::Copied(buckets) => Ok(buckets.get(name).cloned().unwrap_or_default()),
        }
    }

    fn record(&self, bucket: &str, key: &[u8]) -> Result<Option<Bytes>, RestoreError> {
        Ok(self.records(bucket)?.into_iter().find(|(found, _)| found == key).map(|(_, value)| value))
    }

    /// Decodes the protobuf messages in a bucket. `part` picks the key or the value of each record.
    fn messages<M: Message + Default>(
        &self,
        name: &'static str,
        part: fn(Bytes, Bytes) -> Bytes,
    ) -> Result<Vec<M>, RestoreError> {
        let message = |(key, value): (Bytes, Bytes)| {
            M::decode(part(key.clone(), value)).map_err(|_| RestoreError::InvalidRecord { bucket: name, key })
        };
        self.records(name)?.into_iter().map(message).collect()
    }
}
