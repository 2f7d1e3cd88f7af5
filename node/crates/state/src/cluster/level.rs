//! The feature level: one replicated number that says which commands, records and frames members may use.
//!
//! A build knows the levels from 0 to [`Level::MAX`]. It writes and sends nothing of a level above the cluster's, so
//! builds run side by side, and each can be rolled back. Raising the level takes two steps. First every member raises
//! its [`Fence`](super::Fence), which keeps older builds off its data. Then a Raft entry sets the level. The level
//! never falls. A restore or a takeover does not wait for the fence of a member that has never run.
//!
//! These additions need no level:
//! - a restore's marks on a plugin that it has switched off, or whose notices it has paused;
//! - a peer RPC that changes nothing, if the peer has said that it knows the RPC;
//! - the fingerprint of the Raft log, on which no entry's outcome depends;
//! - spare values, and the markers and tail segments of backups, which older builds ignore.

use std::fmt;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_proto::kuorum::v1::LevelCommand;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;

use super::{Member, MemberId};

/// The key of the level in the store's `sys` keyspace. The record is missing at level 0.
pub const LEVEL_KEY: &[u8] = b"level";

/// A feature level. Builds from before feature levels know only the default, 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Level(pub u32);

/// A behaviour that builds of a lower level would refuse or misread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// An entry with a command of Kuorum's also has a request of etcd's, so that etcd's tools can read the WAL.
    PlaceholderRequest,
    /// Apply validates the admission stamp of a DeleteRange, and an entry may bound what its deletes remove.
    CheckedDeletes,
    /// Members ask each other whether their backups fail.
    BackupHealth,
    /// A store keeps large values in value files.
    ValueFiles,
    /// Apply validates the admission stamp of a client's lease revocation.
    CheckedRevocations,
    /// The cluster records which backups should exist.
    BackupCatalog,
    /// A plugin's name may differ from that in its manifest.
    PluginNames,
    /// A load can be withdrawn, and is in the plugin's history even if it changes nothing.
    WithdrawnLoads,
    /// Members run scripts, and plugins that import WASI.
    PluginRuntimes,
    /// Members run strict scripts, and have the host calls for time zones, backups and notices.
    PolicyHelpers,
    /// The leader posts notices, and records them in the outbox.
    Notices,
    /// A large store may take no hash of a compaction. An older leader would ask for each one again and again.
    SkippedHashes,
    /// A Raft snapshot has the large values as they are stored, ahead of the records.
    PackedValues,
    /// All members report the progress of their backups, so none needs a fixed time for one.
    BackupProgress,
    /// The history that a compaction plugin has kept is held when the plugin goes.
    HeldHistory,
    /// Guards see the TTL of a put's lease, and apply validates it. Scripts have the helpers that came with that.
    LeaseTtls,
    /// A plugin may have several Alertmanagers.
    SeveralAlertmanagers,
    /// The member list says which learners are standbys.
    Standbys,
    /// The entry of a login has the hash of its token, in place of the token.
    HashedTokens,
    /// A NOSPACE alarm records the quota that raised it.
    QuotaAlarms,
    /// A periodic plugin has a replicated state, and a schedule sees the members.
    PluginState,
    /// The history that a compaction policy would keep is held after another has replaced it.
    ReplacedPolicies,
    /// A member with peers keeps random-looking medium values in value files too. An older build would take them to be
    /// in its tables.
    MediumValues,
    /// The catalog of backups has the cluster's history record.
    HistoryRecord,
    /// Apply accepts a plugin revision and a small component under NOSPACE. An older build would refuse the entry.
    CorrectionsWhenFull,
}

impl Feature {
    pub fn level(self) -> Level {
        self.describe().0
    }

    /// The level that brought the feature, and its name in messages.
    fn describe(self) -> (Level, &'static str) {
        match self {
            Self::PlaceholderRequest => (Level(1), "a WAL for etcd's tools"),
            Self::CheckedDeletes => (Level(2), "a plugin that checks plain deletes or counts deleted keys"),
            Self::BackupHealth => (Level(2), "the health of other members' backups"),
            Self::ValueFiles => (Level(3), "a store with value files"),
            Self::CheckedRevocations => (Level(4), "a validated lease revocation"),
            Self::BackupCatalog => (Level(4), "a replicated catalog of backups"),
            Self::WithdrawnLoads => (Level(4), "the withdrawal of a load"),
            Self::PluginRuntimes => (Level(4), "a script, or a plugin that uses WASI"),
            Self::PluginNames => (Level(4), "a plugin with another name than its manifest has"),
            Self::PolicyHelpers => {
                (Level(5), "a strict script, or a plugin that uses the calls for time, backups or notices")
            }
            Self::Notices => (Level(5), "a webhook for notices"),
            Self::SkippedHashes => (Level(5), "a compaction without a hash"),
            Self::PackedValues => (Level(6), "a Raft snapshot with values in file order"),
            Self::BackupProgress => (Level(6), "the progress of other members' backups"),
            Self::HeldHistory => (Level(7), "holding the history of a compaction plugin"),
            Self::LeaseTtls => (
                Level(7),
                "a plugin that uses a lease's TTL, quotaShare, a window over several days, or backups for compaction",
            ),
            Self::SeveralAlertmanagers => (Level(7), "more than one Alertmanager"),
            Self::Standbys => (Level(8), "recording a standby"),
            Self::HashedTokens => (Level(9), "a login without its token in the Raft log"),
            Self::QuotaAlarms => (Level(9), "an alarm that a higher quota ends"),
            Self::PluginState => (Level(10), "a plugin that keeps a state or reads the members"),
            Self::ReplacedPolicies => (Level(10), "holding the history after a change of the compaction policy"),
            Self::MediumValues => (Level(11), "a store with medium values in value files"),
            Self::HistoryRecord => (Level(12), "a replicated history ID"),
            Self::CorrectionsWhenFull => (Level(13), "a new plugin revision under NOSPACE"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LevelError {
    /// The cluster's level is too low for a feature.
    TooLow { feature: Feature, level: Level },
    /// A member was added after the others had raised their fences.
    Unconfirmed(MemberId),
    /// Some members can't take the level. The sentence names them, and says what to do.
    NotReady(String),
}

impl Level {
    /// The highest level that this build knows.
    pub const MAX: Self = Self(13);

    /// The gate of every feature. Call it on the cluster's level before anything of the feature is written or sent.
    ///
    /// # Errors
    /// The refusal for the client, which says what to run.
    pub fn require(self, feature: Feature) -> Result<(), LevelError> {
        if self >= feature.describe().0 { Ok(()) } else { Err(LevelError::TooLow { feature, level: self }) }
    }

    /// Refuses a level above [`Level::MAX`]. `place` names what has the level.
    pub fn check_known(self, place: impl fmt::Display) -> Result<Self, StorageError> {
        if self > Self::MAX {
            return Err(StorageError::TooNew { what: format!("{place} needs feature level {self}") });
        }
        Ok(self)
    }

    /// Reads a store's level. Call it before reading other records, whose format may depend on it.
    pub fn of_store(store: &Store) -> Result<Self, StorageError> {
        let Some(record) = store.sys_get(LEVEL_KEY)? else { return Ok(Self::default()) };
        let level = Self::from_record(&record).ok_or(StorageError::CorruptRecord { what: "the feature level" })?;
        level.check_known("the store")
    }

    pub fn from_record(record: &[u8]) -> Option<Self> {
        str::from_utf8(record).ok()?.parse().ok().map(Self)
    }

    pub fn to_record(self) -> Vec<u8> {
        self.to_string().into_bytes()
    }
}

/// Refuses a command that not all of these members have confirmed.
pub(crate) fn check_confirmed(command: &LevelCommand, members: &[Member]) -> Result<(), LevelError> {
    match members.iter().find(|member| !command.confirmed.contains(&member.id.0)) {
        Some(member) if !is_enabled(Failpoint::UnconfirmedLevel) => Err(LevelError::Unconfirmed(member.id)),
        Some(_) | None => Ok(()),
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LevelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLow { feature, level } => {
                let (needed, name) = feature.describe();
                write!(
                    f,
                    "{name} needs feature level {needed}, and the cluster is at level {level}: upgrade all members, \
                     then run `kuorum upgrade finalize`"
                )
            }
            Self::Unconfirmed(member) => {
                write!(f, "member {member} was added meanwhile: start it, then run `kuorum upgrade finalize` again")
            }
            Self::NotReady(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_of_a_higher_level_says_what_to_run() {
        assert_eq!(Level::MAX.require(Feature::PlaceholderRequest), Ok(()));
        assert_eq!(
            Level(0).require(Feature::PlaceholderRequest).unwrap_err().to_string(),
            "a WAL for etcd's tools needs feature level 1, and the cluster is at level 0: upgrade all members, then \
             run `kuorum upgrade finalize`"
        );
    }
}
