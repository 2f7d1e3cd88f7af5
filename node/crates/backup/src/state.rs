//! The backup state that a member persists across restarts, in `notes.json`.
//!
//! A setter that returns `io::Result` writes the file before it returns. To fork means to begin a new
//! [branch](crate::history) of backups.

use std::collections::{BTreeMap, VecDeque};
use std::{fmt, io};

use kuorum_base::command::{BackupAction, Command};
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_snapshot::parent::Parent;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;
use serde::{Deserialize, Serialize};

use crate::decision::removal::READ_BACKS_MAX;
use crate::history::record::Renewal;
use crate::local_files::LocalPath;
use crate::selection::TargetLabel;

const FILE_NAME: &str = "notes.json";

/// A backup that this member took.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct BackupRef {
    pub(crate) id: String,
    /// The last Raft index in the backup.
    pub(crate) raft_index: u64,
}

/// Backups that the target has lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LostBackups {
    /// The id of the newest lost backup.
    pub(crate) id: String,
    /// The Unix time at which that backup would have expired, in milliseconds.
    pub(crate) until_ms: u64,
    /// The number of backups that can't be restored.
    #[serde(default)]
    pub(crate) count: u32,
}

impl fmt::Display for LostBackups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.count.max(1);
        let accept_loss = Command::Backup(BackupAction::AcceptLoss);
        write!(
            f,
            "backup {} is missing, or a backup that it builds on ({count} in all can't be restored): mount the disk or \
             put the backups back. If they are gone for good, run `{accept_loss}` for this member",
            self.id
        )
    }
}

/// The end of the backed-up writes that this member does not have, since it was forced or rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LaterWrites {
    pub branch: u64,
    pub revision: i64,
}

/// The state from which `--force-new-cluster` started the new cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForcePoint {
    /// The last index of the Raft log.
    pub index: u64,
    /// The state before a revision bump, without a branch. `None` without a bump: only a bump applies the Raft log at
    /// once, and so knows its revision.
    pub bumped: Option<Parent>,
    /// The ids of all data directories that the cluster has had.
    pub directories: Vec<u64>,
}

/// The place at which a forced member has left its former branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Fork {
    pub(crate) point: ForcePoint,
    pub(crate) parent: u64,
    pub(crate) child: u64,
    /// The parent's revision at the last listing. The dropped members may write on.
    pub(crate) seen_revision: i64,
}

/// A target that this member uses, or has used.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct UsedTarget {
    pub(crate) label: TargetLabel,
    /// The id of its catalog. `None` unless this member has seen backups there.
    pub(crate) catalog: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct StateFile {
    /// The newest backup that this member took.
    tip: Option<BackupRef>,
    /// The backup that is being written. A process that was killed leaves it behind.
    unfinished: Option<BackupRef>,
    /// The full backup that was being written when an interim increment became `unfinished`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unfinished_full: Option<BackupRef>,
    /// The retention clock when the last backup was begun, as Unix time in milliseconds.
    #[serde(default)]
    ageing_ms: u64,
    /// True if an older build has ended the newest chain. The next backup is then a full one.
    #[serde(default)]
    needs_full: bool,
    /// The newest backup in this member's first listing. `None` before that listing.
    #[serde(default)]
    found: Option<String>,
    /// Recent backups that the target lists although their upload failed, the newest first.
    #[serde(default, rename = "wrong")]
    invalid: VecDeque<String>,
    /// The branch that this member's backups belong to.
    #[serde(rename = "history")]
    branch: Option<u64>,
    /// True from `--force-new-cluster` until this member's next backup.
    #[serde(default)]
    is_forced: bool,
    /// True from a rollback or `--force-new-cluster` until this member has started a separate line of backups.
    #[serde(default)]
    must_fork: bool,
    /// The history ID that this member has drawn at its last fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renewal: Option<Renewal>,
    /// True once this member has looked for writes that the restore of its cluster has missed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_compared_parent: bool,
    /// Set from `--force-new-cluster` until the next listing, which turns it into `fork`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    force_point: Option<ForcePoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fork: Option<Fork>,
    /// The branches that this member gave up at its last fork and must not continue, the newest first.
    #[serde(default, rename = "left_histories")]
    left_branches: Vec<u64>,
    /// The writes that this member left behind at a fork, until an operator accepts their loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    later_writes: Option<LaterWrites>,
    /// The revision of the last full backup up to which this member checked for gaps.
    gaps_noticed: Option<i64>,
    /// The target of the last listing.
    place: Option<String>,
    /// The newest backup in that target, whichever member took it.
    newest: Option<String>,
    loss: Option<LostBackups>,
    /// The digest of the target's settings.
    settings: Option<u64>,
    /// The digest of the settings and the id of the catalog for each recent target, the last one first.
    #[serde(default)]
    catalogs: VecDeque<(u64, u64)>,
    /// The digest of this member's recipients, when it last saw a chain for them in this target.
    recipients: Option<u32>,
    /// The backups that this member has written or read back, by id.
    #[serde(default)]
    read_backs: BTreeMap<String, ReadBack>,
    /// The target that gets a marker when another replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used: Option<UsedTarget>,
    /// The former targets that may still need that marker, the last one first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unmarked: Vec<UsedTarget>,
}

/// This member's knowledge of the content of a backup in the target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReadBack {
    /// The backup is not read back yet. It should have this SHA-256, in hex.
    Written(String),
    Sound,
    Corrupt,
}

/// How many invalid backups are remembered. The target has been asked to remove them.
const INVALID_MAX: usize = 16;
/// How many targets are remembered.
const TARGETS_MAX: usize = 16;
/// How many branches that this member has left are remembered. The spool soon lacks the entries of older ones.
const LEFT_BRANCHES_MAX: usize = 16;

pub(crate) struct BackupState {
    path: LocalPath,
    content: StateFile,
    /// The id of the full backup that another thread is writing.
    running: Option<String>,
}

impl BackupState {
    /// Reads the state. An unreadable file counts as empty: the next backup is then a full one.
    pub(crate) fn read(dir: &LocalPath) -> Self {
        let path = dir.join(FILE_NAME);
        let content = path.read().ok().and_then(|text| serde_json::from_slice(&text).ok());
        let mut content: StateFile = content.unwrap_or_default();
        if content.place.is_none() {
            content.newest = content.tip.as_ref().map(|tip| tip.id.clone());
        }
        Self { path, content, running: None }
    }

    pub(crate) fn branch(&self) -> Option<u64> {
        self.content.branch
    }

    /// Records the branch of this member's backups. A change of branch restarts the check for gaps.
    pub(crate) fn set_branch(&mut self, branch: u64) -> io::Result<()> {
        self.update(|content| {
            let previous = content.branch.replace(branch);
            if previous.is_some_and(|previous| previous != branch) {
                content.gaps_noticed = None;
            }
        })
    }

    /// Returns true from `--force-new-cluster` until this member's next backup.
    pub(crate) fn is_forced(&self) -> bool {
        self.content.is_forced
    }

    /// Records `--force-new-cluster`, which requires a new branch. Other members' backups may have entries that this
    /// member does not have, and no entry records a revision bump.
    pub(crate) fn set_forced(&mut self, point: ForcePoint) -> io::Result<()> {
        self.update(|content| {
            content.is_forced = true;
            content.must_fork = true;
            content.renewal = None;
            // An earlier point stays, because no backup has what followed it.
            content.force_point.get_or_insert(point);
        })
    }

    pub(crate) fn force_point(&self) -> Option<&ForcePoint> {
        self.content.force_point.as_ref()
    }

    /// Returns where `--force-new-cluster` split this member's backups from the old cluster's. `None` unless a forced
    /// start of this member began the present branch.
    pub(crate) fn forced_fork(&self) -> Option<&Fork> {
        self.content.fork.as_ref().filter(|fork| Some(fork.child) == self.content.branch)
    }

    pub(crate) fn set_forced_fork(&mut self, fork: Fork) -> io::Result<()> {
        self.update(|content| content.fork = Some(fork))
    }

    pub(crate) fn must_fork(&self) -> bool {
        self.content.must_fork
    }

    /// Makes the next listing start a separate line of backups (a branch), which builds on no earlier backup.
    pub(crate) fn require_fork(&mut self) -> io::Result<()> {
        self.update(|content| {
            content.must_fork = true;
            content.renewal = None;
        })
    }

    /// Returns the history ID that this member has drawn, unless its backups have moved on to another branch since.
    pub(crate) fn renewal(&self) -> Option<Renewal> {
        self.content.renewal.filter(|renewal| self.content.must_fork || self.content.branch == Some(renewal.id))
    }

    pub(crate) fn set_renewal(&mut self, renewal: Renewal) -> io::Result<()> {
        self.update(|content| content.renewal = Some(renewal))
    }

    pub(crate) fn has_compared_parent(&self) -> bool {
        self.content.has_compared_parent
    }

    pub(crate) fn set_parent_compared(&mut self) -> io::Result<()> {
        self.update(|content| content.has_compared_parent = true)
    }

    /// Starts a separate line of backups, `branch`, since this member's Raft log may no longer match the earlier
    /// backups. Records that it must not continue its present branch, or those of `backups`, which must be sorted by
    /// id.
    pub(crate) fn fork(&mut self, branch: u64, backups: &[ExistingBackup]) -> io::Result<()> {
        self.update(|content| {
            let mut left_branches = Vec::new();
            if let Some(previous) = content.branch {
                left_branches.push(previous);
            }
            for backup in backups.iter().rev() {
                if left_branches.len() < LEFT_BRANCHES_MAX && !left_branches.contains(&backup.branch) {
                    left_branches.push(backup.branch);
                }
            }

            // Another member may have begun the new branch already.
            left_branches.retain(|left| *left != branch);

            content.branch = Some(branch);
            content.left_branches = left_branches;
            content.must_fork = false;
            content.gaps_noticed = None;
            content.force_point = None;
        })
    }

    pub(crate) fn later_writes(&self) -> Option<LaterWrites> {
        self.content.later_writes
    }

    pub(crate) fn set_later_writes(&mut self, later_writes: Option<LaterWrites>) -> io::Result<()> {
        self.update(|content| content.later_writes = later_writes)
    }

    /// Returns true if this member gave up this line of backups at its last fork, and so must not add to it.
    pub(crate) fn has_left(&self, branch: u64) -> bool {
        self.content.left_branches.contains(&branch)
    }

    /// Returns true if this member has taken or begun a backup with entries after this index.
    pub(crate) fn has_backup_after(&self, index: Index) -> bool {
        let StateFile { tip, unfinished, unfinished_full, .. } = &self.content;
        [tip, unfinished, unfinished_full].into_iter().flatten().any(|backup| backup.raft_index > index.get())
    }

    /// Forgets that this member has taken backups with entries after this index.
    pub(crate) fn forget_backups_after(&mut self, index: Index) -> io::Result<()> {
        self.update(|content| {
            for backup in [&mut content.tip, &mut content.unfinished, &mut content.unfinished_full] {
                backup.take_if(|backup| backup.raft_index > index.get());
            }
        })
    }

    /// Returns the revision of the last full backup up to which this member has checked for gaps.
    pub(crate) fn gaps_checked(&self) -> Option<i64> {
        self.content.gaps_noticed
    }

    pub(crate) fn set_gaps_checked(&mut self, revision: i64) -> io::Result<()> {
        self.update(|content| content.gaps_noticed = Some(revision))
    }

    /// Records the target's name, and the digest of its settings. For a new target, forgets what was known about the
    /// backups in the previous one. A plugin's new revision with the same settings is the same target.
    pub(crate) fn set_target(&mut self, target: &str, settings: u64) -> io::Result<()> {
        self.update(|content| {
            let previous_name = content.place.replace(target.to_owned());
            let previous_settings = content.settings.replace(settings);
            let is_new_target = match previous_settings {
                Some(previous_settings) => previous_settings != settings,
                None => previous_name.is_some_and(|name| name != target),
            };

            if is_new_target {
                content.newest = None;
                content.loss = None;
                content.recipients = None;
                content.read_backs.clear();
            }
        })
    }

    pub(crate) fn target(&self) -> Option<&str> {
        self.content.place.as_deref()
    }

    /// Records the present target. Returns true if it replaces another target, which then needs a marker. If no
    /// previous target is recorded, `assumed` counts as the previous one.
    pub(crate) fn use_target(&mut self, present: UsedTarget, assumed: Option<UsedTarget>) -> io::Result<bool> {
        let previous = self.content.used.clone().or(assumed);
        let replaced = previous.filter(|previous| !previous.label.is_same_target(&present.label));
        let has_changed = replaced.is_some();

        self.update(|content| {
            content.unmarked.retain(|former| !former.label.is_same_target(&present.label));
            if let Some(replaced) = replaced {
                content.unmarked.insert(0, replaced);
            }
            content.unmarked.truncate(TARGETS_MAX);
            content.used = Some(present);
        })?;
        Ok(has_changed)
    }

    /// Returns the former targets that may still need a marker which names their successor.
    pub(crate) fn unmarked(&self) -> &[UsedTarget] {
        &self.content.unmarked
    }

    pub(crate) fn forget_unmarked(&mut self, former: &UsedTarget) -> io::Result<()> {
        self.update(|content| content.unmarked.retain(|other| other != former))
    }

    /// Returns the id of the present target's catalog. `None` if none is recorded.
    pub(crate) fn catalog(&self) -> Option<u64> {
        let present = self.content.settings?;
        let (_, id) = self.content.catalogs.iter().find(|(settings, _)| *settings == present)?;
        Some(*id)
    }

    /// Records the id of the present target's catalog.
    pub(crate) fn set_catalog(&mut self, id: u64) -> io::Result<()> {
        self.update(|content| {
            let settings = content.settings.unwrap_or_default();
            content.catalogs.retain(|(other, _)| *other != settings);
            content.catalogs.push_front((settings, id));
            content.catalogs.truncate(TARGETS_MAX);
        })
    }

    /// Returns the id of the newest backup that this member has seen in the present target.
    pub(crate) fn newest(&self) -> Option<&str> {
        self.content.newest.as_deref()
    }

    pub(crate) fn set_newest(&mut self, id: Option<&str>) -> io::Result<()> {
        self.update(|content| content.newest = id.map(str::to_owned))
    }

    pub(crate) fn loss(&self) -> Option<&LostBackups> {
        self.content.loss.as_ref()
    }

    pub(crate) fn set_loss(&mut self, loss: Option<LostBackups>) -> io::Result<()> {
        self.update(|content| content.loss = loss)
    }

    /// Returns the digest of this member's recipients, as of the last time that the newest chain matched them.
    pub(crate) fn recipients(&self) -> Option<u32> {
        self.content.recipients
    }

    pub(crate) fn set_recipients(&mut self, digest: Option<u32>) -> io::Result<()> {
        self.update(|content| content.recipients = digest)
    }

    pub(crate) fn read_back(&self, id: &str) -> Option<&ReadBack> {
        self.content.read_backs.get(id)
    }

    pub(crate) fn read_backs(&self) -> impl Iterator<Item = (&String, &ReadBack)> {
        self.content.read_backs.iter()
    }

    /// Remembers what is known about a backup's content. The next write of the state persists it.
    pub(crate) fn note_read_back(&mut self, id: &str, read_back: ReadBack) {
        let read_backs = &self.content.read_backs;
        if read_backs.len() >= READ_BACKS_MAX && !read_backs.contains_key(id) {
            self.evict_read_back();
        }
        self.content.read_backs.insert(id.to_owned(), read_back);
    }

    /// Forgets one of the older read-backs. A sound backup goes before others, and an increment before a full backup.
    fn evict_read_back(&mut self) {
        let older_half = self.content.read_backs.iter().take(READ_BACKS_MAX / 2);
        let least_needed = older_half.min_by_key(|(id, read_back)| {
            let is_sound = **read_back == ReadBack::Sound;
            let is_full = BackupId::parse(id).is_some_and(|id| id.kind == BackupKind::Full);
            (!is_sound, is_full)
        });

        let (id, _) = least_needed.expect("the map is full");
        let id = id.clone();
        self.content.read_backs.remove(&id);
    }

    /// Returns the newest backup that this member took.
    pub(crate) fn last_taken(&self) -> Option<&BackupRef> {
        self.content.tip.as_ref()
    }

    /// Returns the backups that were begun, and that no thread is writing. A full backup comes last, since it begins
    /// the newer chain.
    pub(crate) fn interrupted(&self) -> Vec<BackupRef> {
        let begun = [&self.content.unfinished, &self.content.unfinished_full].into_iter().flatten();
        begun.filter(|backup| !self.is_running(&backup.id)).cloned().collect()
    }

    /// Returns true if another thread is writing this backup now.
    pub(crate) fn is_running(&self, id: &str) -> bool {
        self.running.as_deref() == Some(id)
    }

    /// Records which full backup another thread is writing. This is not persisted.
    pub(crate) fn set_running(&mut self, id: Option<&str>) {
        self.running = id.map(str::to_owned);
    }

    pub(crate) fn ageing_ms(&self) -> u64 {
        self.content.ageing_ms
    }

    pub(crate) fn needs_full(&self) -> bool {
        self.content.needs_full
    }

    /// Returns true if the target refused this backup's upload. The target may list the backup all the same.
    pub(crate) fn is_invalid(&self, backup: &str) -> bool {
        self.content.invalid.iter().any(|invalid| invalid == backup)
    }

    /// Records that a backup is invalid, whatever the target lists.
    pub(crate) fn mark_invalid(&mut self, backup: &str) -> io::Result<()> {
        self.content.invalid.truncate(INVALID_MAX - 1);
        self.content.invalid.push_front(backup.to_owned());
        self.write()
    }

    /// Returns true if the chain of this full backup, which names no origin, comes from this member's Raft log. A
    /// cluster that lost all its data and was bootstrapped again has the same id, and counts its entries from 1 again.
    /// So only chains begun after this member's first listing count.
    pub(crate) fn shares_log_with(&self, full: &str) -> bool {
        self.content.found.as_deref().is_some_and(|found| full > found)
    }

    /// Returns the id of the newest backup in this member's first listing.
    pub(crate) fn first_found(&self) -> Option<&str> {
        self.content.found.as_deref()
    }

    /// Records the newest backup of this member's first listing. Later calls do nothing.
    pub(crate) fn record_first_listing(&mut self, newest: Option<&str>) -> io::Result<()> {
        if self.content.found.is_some() {
            return Ok(());
        }
        self.content.found = Some(newest.unwrap_or_default().to_owned());
        self.write()
    }

    /// Records that a backup is about to be written, so that a restart can clean up after it.
    pub(crate) fn begin(&mut self, backup: &BackupRef, ageing_ms: u64) -> io::Result<()> {
        let previous = self.content.unfinished.replace(backup.clone());
        if let Some(previous) = previous
            && self.is_running(&previous.id)
        {
            // This is an interim increment. The running full backup must stay on record too.
            self.content.unfinished_full = Some(previous);
        }

        self.content.ageing_ms = ageing_ms;
        self.write()
    }

    /// Records that a backup is complete, and is now the newest that this member took.
    pub(crate) fn finish(&mut self, backup: BackupRef, is_full: bool) -> io::Result<()> {
        self.clear_unfinished(&backup.id);
        self.content.tip = Some(backup);
        if is_full {
            self.content.needs_full = false;
        }
        self.content.is_forced = false;
        self.write()
    }

    /// Forgets an unfinished backup, which was removed.
    pub(crate) fn forget_unfinished(&mut self, id: &str) -> io::Result<()> {
        self.clear_unfinished(id);
        self.write()
    }

    fn clear_unfinished(&mut self, id: &str) {
        for begun in [&mut self.content.unfinished, &mut self.content.unfinished_full] {
            begun.take_if(|backup| backup.id == id);
        }
    }

    /// Changes the state, and writes it if it differs.
    fn update(&mut self, change: impl FnOnce(&mut StateFile)) -> io::Result<()> {
        let before = self.content.clone();
        change(&mut self.content);
        if self.content == before { Ok(()) } else { self.write() }
    }

    /// Replaces the state file with the present state.
    pub(crate) fn write(&self) -> io::Result<()> {
        self.path.replace(&serde_json::to_vec(&self.content).expect("numbers and strings always serialize"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_during_an_interim_increment_leaves_both_backups_to_settle() {
        let dir = tempfile::tempdir().unwrap();
        let read = || BackupState::read(&LocalPath::on_disk(dir.path()));
        let [full, increment] = ["full", "increment"].map(|id| BackupRef { id: id.to_owned(), raft_index: 7 });
        let mut state = read();
        state.begin(&full, 0).unwrap();
        state.set_running(Some("full"));
        state.begin(&increment, 0).unwrap();
        assert_eq!(state.interrupted(), std::slice::from_ref(&increment));
        assert_eq!(read().interrupted(), [increment.clone(), full.clone()]);
        state.finish(increment, false).unwrap();
        assert_eq!(read().interrupted(), std::slice::from_ref(&full));
        state.finish(full, true).unwrap();
        assert_eq!(read().interrupted(), []);
    }

    #[test]
    fn the_state_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let tip = |id: &str| BackupRef { id: id.to_owned(), raft_index: 7 };
        let mut state = BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path()));
        assert!(!state.shares_log_with("b"));
        state.record_first_listing(Some("a")).unwrap();
        state.record_first_listing(Some("c")).unwrap();
        state.finish(tip("a"), false).unwrap();
        state.content.needs_full = true;
        state.begin(&tip("b"), 9).unwrap();
        let mut state = BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path()));
        assert_eq!(
            (state.last_taken(), state.interrupted(), state.needs_full()),
            (Some(&tip("a")), vec![tip("b")], true)
        );
        state.finish(tip("b"), true).unwrap();
        assert!(!state.needs_full() && state.shares_log_with("b") && !state.shares_log_with("a"));
        std::fs::write(dir.path().join("notes.json.part"), "{").unwrap();
        let state = BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path()));
        assert_eq!((state.last_taken(), state.interrupted(), state.ageing_ms()), (Some(&tip("b")), Vec::new(), 9));
        std::fs::write(dir.path().join(FILE_NAME), "{").unwrap();
        assert_eq!(BackupState::read(&crate::local_files::LocalPath::on_disk(dir.path())).last_taken(), None);
    }
}
