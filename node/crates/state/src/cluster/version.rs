//! The cluster version, and downgrades to the previous minor version.
//!
//! An operator enables a downgrade, and the leader then lowers the cluster version, as in etcd. Running members do not
//! change their behaviour. Snapshots then carry the lower version, so that the older etcd accepts them. Cancelling the
//! downgrade raises the version again.

use std::fmt;

use kuorum_proto::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use serde::{Deserialize, Serialize};

use super::MembershipError;

/// A major and minor version, which is all that members agree on. It is displayed with patch 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct EtcdVersion {
    major: u64,
    minor: u64,
}

impl EtcdVersion {
    /// The etcd version that this release implements.
    pub(crate) const CURRENT: Self = Self::new(3, 7);

    pub const fn new(major: u64, minor: u64) -> Self {
        Self { major, minor }
    }

    /// Reads `3.6` or `3.6.1`, as etcd does.
    pub fn parse(text: &str) -> Result<Self, MembershipError> {
        let whole = |text: &str| {
            let (text, build) = text.split_once('+').map_or((text, None), |(text, build)| (text, Some(build)));
            let (text, pre_release) = text.split_once('-').map_or((text, None), |(text, rest)| (text, Some(rest)));
            let is_label = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '.');
            if [build, pre_release].into_iter().flatten().any(|label| !label.chars().all(is_label)) {
                return None;
            }
            let parts: Vec<u64> = text.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
            let [major, minor, _] = parts[..] else { return None };
            Some(Self { major, minor })
        };
        whole(text).or_else(|| whole(&format!("{text}.0"))).ok_or(MembershipError::NoVersion)
    }

    /// Formats the version without the patch, as Downgrade and metrics show it.
    pub fn short(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

/// The key of the record in the store's `sys` keyspace. The record is missing before the first change.
pub const VERSIONS_KEY: &[u8] = b"versions";

/// The versions as of the last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterVersions {
    /// The cluster version, which is also the storage version.
    pub cluster: EtcdVersion,
    /// The target of the downgrade, if one is enabled.
    pub target: Option<EtcdVersion>,
}

impl Default for ClusterVersions {
    fn default() -> Self {
        Self { cluster: EtcdVersion::CURRENT, target: None }
    }
}

/// A version change, as recorded in the Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionChange {
    Cluster(EtcdVersion),
    /// Enables a downgrade, or cancels it.
    Downgrade(Option<EtcdVersion>),
}

impl VersionChange {
    pub(crate) fn from_cluster(request: &ClusterVersionSetRequest) -> Result<Self, MembershipError> {
        EtcdVersion::parse(&request.ver).map(VersionChange::Cluster)
    }

    pub(crate) fn from_downgrade(request: &DowngradeInfoSetRequest) -> Result<Self, MembershipError> {
        let target = request.enabled.then(|| EtcdVersion::parse(&request.ver)).transpose()?;
        Ok(Self::Downgrade(target))
    }
}

impl ClusterVersions {
    pub fn to_record(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("numbers are always JSON")
    }

    /// Whether the cluster can be downgraded to this version.
    pub fn check_downgrade(&self, target: EtcdVersion) -> Result<(), MembershipError> {
        let EtcdVersion { major, minor } = self.cluster;
        if (target.major, Some(target.minor)) != (major, minor.checked_sub(1)) {
            return Err(MembershipError::WrongTarget);
        }
        if self.target.is_some() { Err(MembershipError::DowngradeInProcess) } else { Ok(()) }
    }

    /// The version that the cluster should move to, if it is not there yet.
    pub fn due(&self) -> Option<EtcdVersion> {
        let wanted = self.target.unwrap_or(EtcdVersion::CURRENT);
        (wanted != self.cluster).then_some(wanted)
    }

    pub(super) fn change(&mut self, change: VersionChange) {
        match change {
            VersionChange::Cluster(version) => self.cluster = version,
            VersionChange::Downgrade(target) => self.target = target,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_etcd_reads_them() {
        let read = |text: &str| EtcdVersion::parse(text).map(|version| version.to_string());
        for text in ["3.6", "3.6.0", "3.6.12", "3.6.0-rc.1", "3.6.1+build"] {
            assert_eq!(read(text).as_deref(), Ok("3.6.0"), "{text}");
        }
        for text in ["", "3", "v3.6.0", "3.6.0.1", "3.x", "3.6-rc", "3.6.0-r_c"] {
            assert_eq!(read(text), Err(MembershipError::NoVersion), "{text}");
        }
    }

    #[test]
    fn a_downgrade_is_one_minor_version_and_one_at_a_time() {
        let mut versions = ClusterVersions::default();
        let version = |text: &str| EtcdVersion::parse(text).unwrap();
        assert_eq!(versions.check_downgrade(version("3.5")), Err(MembershipError::WrongTarget));
        assert_eq!(versions.check_downgrade(version("3.7")), Err(MembershipError::WrongTarget));
        assert_eq!(versions.check_downgrade(version("3.6")), Ok(()));
        assert_eq!(versions.due(), None);
        versions.change(VersionChange::Downgrade(Some(version("3.6"))));
        assert_eq!(versions.check_downgrade(version("3.6")), Err(MembershipError::DowngradeInProcess));
        assert_eq!(versions.due(), Some(version("3.6")));
        versions.change(VersionChange::Cluster(version("3.6")));
        assert_eq!(versions.due(), None);
        versions.change(VersionChange::Downgrade(None));
        assert_eq!(versions.due(), Some(EtcdVersion::CURRENT));
    }
}
