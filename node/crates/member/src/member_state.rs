//! The state that a member reports to its peers and `kuorum status`, also while it can't serve.

use std::fmt;
use std::path::{self, Path};
use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_config::{Config, Options};
use kuorum_state::cluster::{ClusterId, Member, MemberId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::flags::url_texts;
use crate::high_water::HighWater;
use crate::history::History;
use crate::leadership::{Delay, Transfer};
use crate::pod::Pod;

/// The route on the peer URLs that answers with a [`MemberState`] as JSON. Later builds may add fields.
pub const ROUTE: &str = "/kuorum/member-state";
/// Client URLs answer [`ROUTE`] too, in HTTP/1.0. With TLS, the caller must offer this ALPN protocol.
pub const PROTOCOL: &[u8] = b"kuorum-state";

/// The report of one member. Members of different releases exchange it as JSON, so no serialized name may change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemberState {
    pub name: String,
    pub phase: Phase,
    /// `None` without data that opens.
    pub data: Option<DataSummary>,
    /// Why the member waits, or is in conflict with a peer.
    #[serde(rename = "obstacle")]
    pub wait_report: Option<WaitReport>,
    pub set_aside: Vec<SetAsideCopy>,
    /// The absolute path of the data directory, and that of `--wal-dir` if it lies outside.
    #[serde(default)]
    pub paths: Vec<String>,
    /// The advertised peer URLs. They identify a member whose name is not published in the member list yet.
    #[serde(default)]
    pub peer_urls: Vec<String>,
    /// How far its backups reach. `None` if it takes none, does not run, or runs a build that does not report it.
    #[serde(default)]
    pub backups: Option<BackupReach>,
    /// Replaces `backups` on an open route, see [`MemberState::hide_backup_target`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_backups: Option<HiddenBackups>,
    /// Whether it has listed its target, and found no backup of its history. Older builds refuse a new [`BackupReach`].
    #[serde(default)]
    pub has_empty_target: bool,
    /// How long ago it saw new backups of members that it can't reach, or has dropped.
    #[serde(default)]
    pub other_side_backed_up_ms: Option<u64>,
    /// Whether its build knows `--notify-clients`.
    #[serde(default)]
    pub takes_notify_clients: bool,
    /// Whether its flags let it bootstrap a cluster if it loses its data.
    #[serde(default, rename = "may_found")]
    pub may_bootstrap: bool,
    /// `None` without `--standby`.
    #[serde(default)]
    pub standby: Option<Standby>,
    /// The members that it has dropped when it was a standby. Empty once it is a standby again.
    #[serde(default)]
    pub failed_over_from: Vec<Member>,
    /// `None` if its build does not know `--leader-priority`, or it does not take part in Raft.
    #[serde(default)]
    pub leadership: Option<Leadership>,
    #[serde(default)]
    pub high_water: HighWater,
    /// The file that keeps `--force-new-cluster` from acting again, if there is one.
    #[serde(default)]
    pub force_flag_file: Option<String>,
    /// Whether it was started with a `--force-new-cluster` that had acted before.
    #[serde(default)]
    pub has_leftover_force: bool,
    /// Whether this process has got its data by `--restore-from`. A member with data ignores that flag.
    #[serde(default)]
    pub has_restored: bool,
    /// `None` outside a StatefulSet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Pod>,
    /// Set if the member list has other peer URLs for it than its flags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_url_mismatch: Option<PeerUrlMismatch>,
    /// Whether its data directory was made by a restore, in this process or an earlier one.
    #[serde(default)]
    pub was_restored: bool,
    /// Whether it has no data, and puts off its `--restore-from` because a member of another cluster still runs.
    #[serde(default)]
    pub is_restore_blocked: bool,
    /// The state that it has restored, if the other initial members may have to agree on that state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_claim: Option<RestoreClaim>,
    /// The members that its file of `--desired-members` listed when it was last valid. Empty without that flag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub desired_members: Vec<DesiredMember>,
    /// Why that file can't be used now. Only the member's report has this, which needs a login.
    #[serde(skip)]
    pub desired_members_error: Option<String>,
    /// Set in a pod whose last start has failed. Outside pods, such a member exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_failure: Option<StartFailure>,
    /// Whether it neither bootstraps nor restores, because its backups have writes that the new cluster would lack.
    #[serde(default)]
    pub is_behind_backups: bool,
    /// Whether it does not bootstrap, because it can't read its backup target.
    #[serde(default)]
    pub has_unreadable_backups: bool,
}

/// An entry in the file of `--desired-members`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DesiredMember {
    pub name: String,
    pub peer_urls: Vec<String>,
}

impl DesiredMember {
    /// Returns true if this entry lists the member with this name and these peer URLs. Either of them is enough.
    pub fn lists(&self, name: &str, peer_urls: &[String]) -> bool {
        self.name == name || self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }
}

/// Why a member in a pod can't start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartFailure {
    /// The error of the last attempt. It quotes no key.
    pub reason: String,
    /// How many attempts in a row have failed.
    pub attempts: u32,
    /// Whether the flags themselves are refused, so that the member makes no further attempt.
    pub is_final: bool,
}

/// An initial member's offer to begin the cluster with the state that it has restored from the newest backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreClaim {
    /// A digest of the restore's flags and of the history ID of its backups.
    pub source: u32,
    pub cluster: ClusterId,
    /// The restored revision, before any bump.
    pub revision: i64,
    /// The Unix time at which the restore began.
    pub began_ms: u64,
    /// Whether the member has made that state its data. Until then it may still give way to another member.
    pub is_final: bool,
}

/// A member's entry in the member list, which differs from the peer URLs that its flags advertise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerUrlMismatch {
    /// The peer URLs in the member list at the time of the comparison.
    pub listed: Vec<String>,
    /// Whether one of them still leads to the member.
    pub is_reachable: bool,
}

/// How current the data of a standby is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Standby {
    /// It has every write that was acknowledged before this Unix time on its clock. `None` if it has never caught up.
    pub current_at_ms: Option<u64>,
    /// The age of that time when the state was reported.
    pub lag_ms: Option<u64>,
}

/// A member's `--leader-priority`, and the leadership transfers that it knows of.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Leadership {
    pub priority: u32,
    /// The names in its `--leader-priority`, if that is a list.
    pub named: Vec<String>,
    pub transfers: Vec<Transfer>,
    /// Set if it leads although a voter has a higher priority.
    pub delay: Option<Delay>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupReach {
    /// It has not listed its target yet, or can't.
    Unknown,
    Until(BackupEnd),
}

/// The newest state that can be restored from a member's backup target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupEnd {
    pub revision: i64,
    /// The last Raft index in it.
    pub index: u64,
    /// The value of `--restore-cluster` that selects it.
    pub history: u64,
    pub source: BackupSource,
    pub is_encrypted: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupSource {
    /// A path, or the URL of `--backup-to`.
    Directory(String),
    Plugin(String),
    /// The member has reported neither the place, nor whether the backups are encrypted. Never sent.
    Hidden,
}

/// A [`BackupEnd`] without its target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HiddenBackups {
    revision: i64,
    index: u64,
    history: u64,
}

impl MemberState {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and texts are always JSON")
    }

    /// Returns true if this is the state of `member`, by id, name or peer URL. A member without data knows no id.
    pub fn is_of(&self, member: &Member) -> bool {
        self.data.as_ref().is_some_and(|data| data.member == member.id)
            || self.name == member.name
            || self.has_url_of(&member.peer_urls)
    }

    /// Returns true if the member takes part in Raft, and reports a conflict with its peers.
    pub fn is_in_conflict(&self) -> bool {
        matches!(self.phase, Phase::NoLeader | Phase::Running) && self.wait_report.is_some()
    }

    /// Returns true if the member only reports a failed start. It may have data, and is no more use than one that is
    /// down.
    pub fn only_reports_failure(&self) -> bool {
        self.start_failure.is_some() && self.phase == Phase::Starting && self.data.is_none()
    }

    /// Returns true if the member advertises any of these peer URLs.
    pub fn has_url_of(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }

    /// Returns true if both states come from one member. The name is not enough: a former member may still run under
    /// it.
    pub fn is_same_member(&self, other: &Self) -> bool {
        let own_data = self.data.as_ref().map(|data| (data.member, &data.history));
        let other_data = other.data.as_ref().map(|data| (data.member, &data.history));
        self.name == other.name && own_data == other_data
    }

    /// Removes the backup target from the state, and keeps only how far the backups reach. Older builds then read the
    /// reach as unknown.
    pub fn hide_backup_target(&mut self) {
        if let Some(BackupReach::Until(BackupEnd { revision, index, history, .. })) = self.backups {
            self.hidden_backups = Some(HiddenBackups { revision, index, history });
            self.backups = Some(BackupReach::Unknown);
        }
    }

    /// Returns how far the member's backups reach, whether or not their target is hidden. `None` if it reports no
    /// backups.
    pub fn backup_reach(&self) -> Option<BackupReach> {
        let Some(HiddenBackups { revision, index, history }) = self.hidden_backups else { return self.backups.clone() };
        let source = BackupSource::Hidden;
        Some(BackupReach::Until(BackupEnd { revision, index, history, source, is_encrypted: false }))
    }

    /// Returns the state for a caller who has not logged in. It replaces the texts about corrupt data, which may quote
    /// keys.
    #[must_use]
    pub fn without_findings(mut self) -> Self {
        const HIDDEN: &str = "the member's log has the details";
        if self.phase == Phase::Corrupt
            && let Some(wait_report) = &mut self.wait_report
        {
            HIDDEN.clone_into(&mut wait_report.reason);
        }

        for copy in &mut self.set_aside {
            HIDDEN.clone_into(&mut copy.reason);
            if let Coverage::Unproved(reason) = &mut copy.coverage {
                HIDDEN.clone_into(reason);
            }
        }
        self
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// It opens or restores its data, or catches up before it serves.
    #[default]
    Starting,
    /// It waits without data.
    NoData,
    /// It waits with data that is corrupt or unreadable.
    Corrupt,
    /// It waits with intact data that its peers do not accept.
    Excluded,
    /// It takes part in Raft, and knows no leader.
    NoLeader,
    /// A leader has just confirmed its quorum.
    Running,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataSummary {
    pub member: MemberId,
    pub history: History,
    pub members: Vec<Member>,
    /// The term and the index of the last entry in the Raft log. The best survivor has the highest pair.
    pub last_term: u64,
    pub last_index: u64,
    /// The store's revision. The Raft log may have later writes.
    pub revision: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WaitReport {
    /// It may quote keys only in the phase [`Phase::Corrupt`].
    pub reason: String,
    pub remedy: String,
    /// Whether it has found peers that have committed other entries.
    pub is_split_brain: bool,
    /// Whether `--force-new-cluster` on another member has put it out of Raft.
    #[serde(default)]
    pub is_dropped: bool,
}

/// Former data of this member, which a rebuild has kept.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAsideCopy {
    /// A data directory for `kuorum snapshot salvage`.
    pub path: String,
    /// Why the member was rebuilt.
    pub reason: String,
    /// `None` until the copy has been read.
    pub revision: Option<CopyRevision>,
    pub coverage: Coverage,
}

/// The revision that a salvage of a copy arrives at.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyRevision {
    Exact(i64),
    /// The end of its WAL is lost.
    AtLeast(i64),
    /// Earlier entries are lost, and each was counted as one revision.
    Estimated(i64),
}

impl fmt::Display for CopyRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(revision) => write!(f, "revision {revision}"),
            Self::AtLeast(revision) => write!(f, "revision {revision} without the end of its WAL"),
            Self::Estimated(revision) => write!(f, "about revision {revision}"),
        }
    }
}

/// Whether the cluster has all that a copy holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// The copy is compared once the member has caught up.
    Pending,
    /// The cluster has all that can be read of the copy.
    Complete,
    /// The copy has writes that are missing in the cluster. The text names no key.
    Lacking(String),
    /// The text says why the comparison proves nothing, such as a compaction.
    Unproved(String),
}

/// The published state. Cheap to clone.
// A lock, since the threads that start and supervise the member write, and every listener reads. It is held only for a
// copy.
#[derive(Clone, Default)]
pub struct SharedMemberState(Arc<Mutex<MemberState>>);

impl SharedMemberState {
    /// Creates the state of a starting member, with the fields that follow from its flags.
    pub fn new(config: &Config, options: &Options) -> Self {
        let data_dir = &config.member.data_dir;
        let wal_dir = config.member.wal_dir();
        let mut paths = vec![absolute_text(data_dir)];
        if !wal_dir.starts_with(data_dir) {
            paths.push(absolute_text(&wal_dir));
        }

        let state = MemberState {
            name: config.member.name.clone(),
            paths,
            peer_urls: url_texts(&config.cluster.advertise_peer_urls),
            takes_notify_clients: true,
            may_bootstrap: !config.cluster.joins_existing,
            standby: options.is_standby.then(Standby::default),
            pod: Pod::of(config, options),
            ..MemberState::default()
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns a copy of the state, with the lag of a standby as of now.
    pub fn get(&self) -> MemberState {
        let mut state = self.0.lock().clone();
        if let Some(standby) = &mut state.standby {
            standby.lag_ms = standby.current_at_ms.map(|at_ms| unix_ms().saturating_sub(at_ms));
        }
        state
    }

    /// Changes the state under its lock.
    pub fn update(&self, change: impl FnOnce(&mut MemberState)) {
        change(&mut self.0.lock());
    }
}

/// Returns the absolute form of a path as text, or the path as given if that fails.
fn absolute_text(dir: &Path) -> String {
    let absolute = path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    absolute.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_backups_still_report_how_far_they_reach() {
        let source = BackupSource::Directory("/secret".into());
        let end = BackupEnd { revision: 5, index: 9, history: 1, source, is_encrypted: false };
        let mut state = MemberState { backups: Some(BackupReach::Until(end.clone())), ..MemberState::default() };
        state.hide_backup_target();
        let json = state.to_json();
        assert!(!json.contains("secret") && !json.contains("encrypted"), "{json}");
        let read: MemberState = serde_json::from_str(&json).unwrap();
        assert_eq!(read.backup_reach(), Some(BackupReach::Until(BackupEnd { source: BackupSource::Hidden, ..end })));
    }

    #[test]
    fn no_finding_reaches_a_caller_without_a_login() {
        let finding = || "the value of key secret is corrupt".to_owned();
        let coverage = Coverage::Unproved(finding());
        let state = MemberState {
            phase: Phase::Corrupt,
            wait_report: Some(WaitReport {
                reason: finding(),
                remedy: "salvage it".into(),
                is_split_brain: false,
                is_dropped: false,
            }),
            set_aside: vec![SetAsideCopy {
                path: "/copy".into(),
                reason: finding(),
                revision: Some(CopyRevision::Exact(7)),
                coverage,
            }],
            ..MemberState::default()
        };
        let json = state.without_findings().to_json();
        assert!(!json.contains("secret") && json.contains("salvage it") && json.contains("/copy"), "{json}");
    }
}
