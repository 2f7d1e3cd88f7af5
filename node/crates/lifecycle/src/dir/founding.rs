//! The markers that say how an initial member was made.
//!
//! ```text
//! member/index-00        LEVEL, or "LEVEL etcd" after a takeover
//! member/restored-from   [CLUSTER, {"branch", "revision", "bump", "was_newest_wanted", "claim"}]
//! ```
//!
//! LEVEL is the highest feature level of the build that made the member. Older builds read the second form as level 0,
//! at which their own takeovers begin, and ignore the last two fields of the second marker.

use kuorum_backup::{Founding, RestoreOrigin};
use kuorum_config::Config;
use kuorum_member::flags::{identity_from_flags, level_max};
use kuorum_member::member_state::RestoreClaim;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::{ClusterId, Feature, Level};
use serde::{Deserialize, Serialize};

use super::{Marker, MemberDir};
use crate::error::FileError;

const AFTER_TAKEOVER: &str = " etcd";

/// The content of [`Marker::InitialMember`].
#[derive(Clone, Copy)]
struct InitialMember {
    level: Level,
    has_taken_over: bool,
}

/// The content of [`Marker::RestoredFrom`], after the cluster id.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RestoreRecord {
    #[serde(flatten)]
    pub(crate) parent: Parent,
    #[serde(default)]
    pub(crate) was_newest_wanted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claim: Option<RestoreClaim>,
}

impl MemberDir {
    /// Records that this member bootstraps or restores a cluster, and at which feature level. Call it before the
    /// cluster's first entries are written.
    pub(crate) fn record_initial_member(&self, config: &Config) -> Result<(), FileError> {
        self.write_initial_member(InitialMember { level: level_max(config), has_taken_over: false })
    }

    /// Records that this member takes over etcd's data, and at which feature level. Call it before the member serves.
    pub fn record_takeover(&self, config: &Config) -> Result<(), FileError> {
        self.write_initial_member(InitialMember { level: level_max(config), has_taken_over: true })
    }

    /// Returns the feature level at which this member meant to begin its cluster, or 0 if it is not an initial member.
    /// Lowers the recorded level if it is above `--max-feature-level`.
    pub fn founder_level(&self, config: &Config) -> Result<Level, FileError> {
        // Without a readable level, the operator must finalize the upgrade.
        let Some(recorded) = self.initial_member()? else { return Ok(Level(0)) };

        let allowed = level_max(config);
        if recorded.level > allowed {
            // Otherwise a later start without --max-feature-level would finalize unasked.
            self.write_initial_member(InitialMember { level: allowed, ..recorded })?;
        }
        Ok(recorded.level.min(allowed))
    }

    /// Returns whether this member has taken over etcd's data. False if an older build did that.
    pub(crate) fn has_taken_over(&self) -> bool {
        matches!(self.initial_member(), Ok(Some(InitialMember { has_taken_over: true, .. })))
    }

    /// Returns how this member of `cluster` was made. `None` if it is not an initial member, or if it was made for a
    /// feature level without history records.
    pub fn founding(&self, config: &Config, cluster: ClusterId) -> Option<Founding> {
        let recorded = self.initial_member().ok()??;
        recorded.level.require(Feature::HistoryRecord).ok()?;

        if let Some(RestoreRecord { parent, was_newest_wanted, .. }) = self.restore_record(cluster) {
            return Some(Founding::Restore(Some(RestoreOrigin { parent, was_newest_wanted })));
        }
        if recorded.has_taken_over {
            return Some(Founding::Takeover);
        }
        // Only a restore gives an initial member another cluster id than that of its flags.
        let is_bootstrap = cluster == identity_from_flags(config).cluster_id;
        Some(if is_bootstrap { Founding::Bootstrap } else { Founding::Restore(None) })
    }

    /// Records what the cluster `cluster` was restored from.
    pub(crate) fn record_restored_state(&self, cluster: ClusterId, record: RestoreRecord) -> Result<(), FileError> {
        self.write(Marker::RestoredFrom, serde_json::to_vec(&(cluster, record)).expect("numbers are always JSON"))
    }

    /// Returns the state that this member has restored `cluster` from, if it has.
    pub fn restored_from(&self, cluster: ClusterId) -> Option<Parent> {
        Some(self.restore_record(cluster)?.parent)
    }

    /// Returns the claim with which this member has restored `cluster`, if it has made one.
    pub fn restore_claim(&self, cluster: ClusterId) -> Option<RestoreClaim> {
        self.restore_record(cluster)?.claim
    }

    /// Returns the record of the restore of `cluster`, or `None` if this member has not restored it.
    ///
    /// Also returns `None` if the marker can't be read, or an older build has left it from other data. The backups of
    /// the other members name the parent too.
    fn restore_record(&self, cluster: ClusterId) -> Option<RestoreRecord> {
        let (restored_cluster, record): (ClusterId, RestoreRecord) = self.read_json(Marker::RestoredFrom).ok()??;
        if restored_cluster == cluster { Some(record) } else { None }
    }

    fn write_initial_member(&self, InitialMember { level, has_taken_over }: InitialMember) -> Result<(), FileError> {
        let suffix = if has_taken_over { AFTER_TAKEOVER } else { "" };
        self.write(Marker::InitialMember, format!("{level}{suffix}"))
    }

    /// Returns `None` if the marker is missing or corrupt.
    fn initial_member(&self) -> Result<Option<InitialMember>, FileError> {
        let Some(text) = self.read(Marker::InitialMember)? else { return Ok(None) };
        let (level, has_taken_over) = match text.strip_suffix(AFTER_TAKEOVER) {
            Some(level) => (level, true),
            None => (text.as_str(), false),
        };
        Ok(Level::from_record(level.as_bytes()).map(|level| InitialMember { level, has_taken_over }))
    }
}
