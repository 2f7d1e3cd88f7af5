//! The steps of a rebuild on disk. A rebuild sets a member's data aside, and gives it a new id and an empty WAL.
//!
//! ```text
//! member/rebuilding   {}                     the others may have removed this member
//!                     {"cluster","member"}   they have added it under this id; its data may be partly set aside
//!                     missing                the WAL is new and carries the id
//! ```
//!
//! A start or a rebuild that finds the file resumes from that step.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_member::flags::log_options;
use kuorum_member::history::History;
use kuorum_state::cluster::MemberIdentity;
use kuorum_wal::{FileDisk, HardState, Log};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::{CopyRecord, Marker, MemberDir, known_peers, make_dir, names, new_wal_metadata};
use crate::error::{FileError, at};
use crate::plan::{ForceFlag, Peer};

/// The step that the marker `rebuilding` records.
pub(crate) enum RebuildProgress {
    /// The other members may have removed this member.
    Requested,
    /// The other members have added this member under a new id.
    Added(Box<Addition>),
}

/// The new identity of a member that is being rebuilt.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Addition {
    #[serde(flatten)]
    identity: MemberIdentity,
    /// The id in the WAL that is given up, or 0 if that can't be read. Older builds do not record it.
    former: Option<u64>,
    /// Why the member is rebuilt. Older builds do not record it.
    reason: Option<String>,
    /// The history that the member inherits from the others. Older builds do not record it.
    history: Option<History>,
}

impl MemberDir {
    /// Records durably how far a rebuild has come.
    pub(crate) fn record_rebuild(&self, progress: RebuildProgress) -> Result<(), FileError> {
        let json = match progress {
            RebuildProgress::Requested => b"{}".to_vec(),
            RebuildProgress::Added(addition) => serde_json::to_vec(&addition).expect("ids and a text are always JSON"),
        };
        self.write(Marker::Rebuilding, json)
    }

    /// Records the id that the others have given this member, and the history that `peers` report. From here on,
    /// every start finishes the rebuild.
    pub(crate) fn record_new_id(
        &self,
        identity: MemberIdentity,
        reason: Option<String>,
        peers: &[Peer],
    ) -> Result<(), FileError> {
        self.change_force_flag(ForceFlag::after_rebuild)?;

        let former_id = self.read_wal().map_or(0, |log| log.metadata.node_id);
        let history = known_peers::history_to_inherit(identity.cluster_id, peers);
        let addition = Addition { identity, former: Some(former_id), reason, history };
        self.record_rebuild(RebuildProgress::Added(Box::new(addition)))
    }

    /// Returns the new identity of an unfinished rebuild, or `None` if there is none to finish. Removes the marker if
    /// the member has run under a new id since.
    pub(crate) fn unfinished_rebuild(&self) -> Result<Option<MemberIdentity>, FileError> {
        let Some(Addition { identity, former, .. }) = self.addition()? else { return Ok(None) };
        let Some(log) = self.read_wal() else { return Ok(Some(identity)) };

        let wal_has_new_id = match former {
            Some(former_id) => log.metadata.node_id != former_id,
            None => log.metadata.node_id == identity.member_id.0,
        };
        let has_run = log.hard_state != HardState::default();
        if wal_has_new_id && has_run {
            // Finishing again would make another empty WAL, which would forget the votes of the new id.
            warn!(
                "ignored the record of a rebuild that is finished; the record is removed, and no action is needed",
                path = self.marker_path(Marker::Rebuilding)
            );
            self.remove(Marker::Rebuilding)?;
            return Ok(None);
        }
        Ok(Some(identity))
    }

    /// Reads the new identity from the marker. Returns `None` if the marker is missing, has no id yet, or is corrupt.
    fn addition(&self) -> Result<Option<Addition>, FileError> {
        let Some(json) = self.read(Marker::Rebuilding)? else { return Ok(None) };
        Ok(serde_json::from_str(&json).ok())
    }

    /// Sets all data aside, and makes an empty WAL with the new id. The caller holds the lock.
    pub(crate) fn finish_rebuild(&self, config: &Config, identity: MemberIdentity) -> Result<()> {
        let Some(addition) = self.addition()?.filter(|addition| addition.identity == identity) else {
            bail!(
                "{}: this record of the rebuild was deleted or changed while the rebuild ran: run the same command \
                 again",
                self.marker_path(Marker::Rebuilding).display()
            );
        };
        let corruption = self.read(Marker::Corrupt)?;
        let reason = addition.reason.or(corruption).unwrap_or_else(|| "the member was rebuilt".to_owned());

        // The WAL directory may be that of another member by mistake. Opening fails then, since it holds the lock.
        make_dir(&self.wal_dir)?;
        drop(FileDisk::open(&self.wal_dir).map_err(at(&self.wal_dir))?);

        self.set_aside_all(&CopyRecord::new(reason.trim(), known_peers::last_history(self)))?;
        self.remove_derived()?;
        self.discard_empty_wal()?;
        let markers_of_former_data = [
            Marker::Corrupt,
            Marker::GivenUp,
            Marker::Agreement,
            Marker::Restoring,
            Marker::SecondCluster,
            Marker::ForcedOut,
        ];
        for marker in markers_of_former_data {
            self.remove(marker)?;
        }

        if config.cluster.force_new {
            // The flag was left behind, and its record may have been lost with the data.
            self.set_force_flag(ForceFlag::Void)?;
        }
        if config.predecessor.is_none() {
            self.guard_against_etcd();
        }

        let metadata = new_wal_metadata(identity);
        if let Some(history) = &addition.history {
            known_peers::save_inherited(self, metadata.data_dir, history)?;
        }
        let disk = FileDisk::open(&self.wal_dir).map_err(at(&self.wal_dir))?;
        let created = Log::create(Arc::new(disk), metadata, log_options(config));
        drop(created.with_context(|| self.wal_dir.display().to_string())?);

        self.chown_to_owner(config);
        self.remove(Marker::Rebuilding)?;
        Ok(())
    }

    /// Gives the files that root created to the data directory's owner, whose service could not start otherwise. Does
    /// nothing unless this process runs as root.
    fn chown_to_owner(&self, config: &Config) {
        let Some(owner) = self.non_root_owner(config) else { return };
        if !geteuid().is_root() {
            return;
        }

        for path in self.paths_to_chown() {
            // Symlinks are skipped, since they may point to foreign files.
            let is_owned_by_root = fs::symlink_metadata(&path).is_ok_and(|file| !file.is_symlink() && file.uid() == 0);
            if is_owned_by_root && let Err(error) = lchown(&path, Some(owner.uid()), Some(owner.gid())) {
                warn!(
                    "a file stays owned by root; change its owner to that of the data directory",
                    path = path,
                    error = error.to_string()
                );
            }
        }
    }

    /// Returns the metadata of the directory whose owner runs this member, or `None` if root owns the data.
    fn non_root_owner(&self, config: &Config) -> Option<fs::Metadata> {
        if let Ok(data_dir) = fs::metadata(&self.data_dir)
            && data_dir.uid() != 0
        {
            return Some(data_dir);
        }

        // Root may have created the data directory in a takeover. The owner of etcd's data counts then.
        let etcd = config.predecessor.as_ref()?;
        fs::metadata(&etcd.snap_dir).ok().filter(|snap_dir| snap_dir.uid() != 0)
    }

    /// Returns the directories and files that a rebuild may have created. Foreign files are left out.
    fn paths_to_chown(&self) -> Vec<PathBuf> {
        let mut paths = vec![self.data_dir.clone(), self.path.clone(), self.wal_dir.clone()];
        for dir in [&self.path, &self.wal_dir] {
            for name in names(dir).unwrap_or_default() {
                if super::is_known(&name) || super::removal::is_wal_file(&name) {
                    paths.push(dir.join(name));
                }
            }
        }

        for copy in self.set_aside().unwrap_or_default() {
            for name in names(&copy.path).unwrap_or_default() {
                paths.push(copy.path.join(name));
            }
            paths.push(Self::within(&copy.path).wal_dir);
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::testing::config;
    use kuorum_state::cluster::{ClusterId, MemberId};
    use kuorum_wal::{LogOptions, Term};

    use super::*;

    const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: ClusterId(7), member_id: MemberId(8) };
    const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

    fn resume(config: &Config) {
        let dir = MemberDir::of(config);
        if let Some(identity) = dir.unfinished_rebuild().unwrap() {
            dir.finish_rebuild(config, identity).unwrap();
        }
    }

    fn lay_out(dir: &MemberDir, files: &[&str]) {
        for name in files {
            let path = dir.path.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "data").unwrap();
        }
    }

    #[test]
    fn an_interrupted_rebuild_resumes_from_any_point_and_keeps_all_data() {
        let (wal, moved_wal) = (format!("wal/{SEGMENT}"), format!("set-aside.new/member/wal/{SEGMENT}"));
        let (wal, moved_wal) = (wal.as_str(), moved_wal.as_str());
        let kept_wal = format!("set-aside-1/member/wal/{SEGMENT}");
        for left in [
            &["store/table", "index", "damaged", "restoring", wal][..],
            &["store/table", "set-aside.new/record.json", wal],
            &["set-aside.new/member/store/table", wal],
            &["set-aside.new/member/store/table", moved_wal],
            &["set-aside-1/member/store/table", &kept_wal, "damaged"],
        ] {
            let home = tempfile::tempdir().unwrap();
            let config = config(&["--data-dir", home.path().to_str().unwrap()]);
            let dir = MemberDir::of(&config);
            lay_out(&dir, left);
            // The second round is a crash after the new WAL was made.
            for _ in 0..2 {
                dir.record_new_id(IDENTITY, None, &[]).unwrap();
                resume(&config);
                assert_eq!(dir.read_wal().unwrap().metadata.node_id, 8);
                assert_eq!(names(&dir.path).unwrap(), ["set-aside-1", "snap", "wal"], "{left:?}");
                for kept in ["set-aside-1/member/store/table", &kept_wal] {
                    assert_eq!(fs::read_to_string(dir.path.join(kept)).unwrap(), "data", "{left:?}");
                }
            }
        }
    }

    #[test]
    fn a_stale_or_unanswered_request_changes_no_data() {
        let home = tempfile::tempdir().unwrap();
        let config = config(&["--data-dir", home.path().to_str().unwrap()]);
        let dir = MemberDir::of(&config);
        lay_out(&dir, &["store/table"]);
        let disk = Arc::new(FileDisk::open(&dir.wal_dir).unwrap());
        let mut log = Log::create(disk, new_wal_metadata(IDENTITY), LogOptions::default()).unwrap();
        log.append(&[], Some(&HardState { term: Term::new(3), vote: 8, ..HardState::default() }), true).unwrap();
        drop(log);
        let added = |identity, former| {
            RebuildProgress::Added(Box::new(Addition { identity, former, reason: None, history: None }))
        };
        let earlier = MemberIdentity { member_id: MemberId(6), ..IDENTITY };
        for (progress, stays) in
            [(added(IDENTITY, None), false), (added(earlier, Some(5)), false), (RebuildProgress::Requested, true)]
        {
            dir.record_rebuild(progress).unwrap();
            resume(&config);
            assert!(dir.path.join("store/table").exists() && dir.has(Marker::Rebuilding) == stays);
        }
    }
}
