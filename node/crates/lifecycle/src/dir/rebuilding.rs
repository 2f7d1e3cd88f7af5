//! The steps of a rebuild on disk.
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
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_member::flags::log_options;
use kuorum_state::cluster::MemberIdentity;
use kuorum_wal::{FileDisk, HardState, Log};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::{CopyRecord, Marker, MemberDir, known_peers, make_dir, names, new_wal_metadata};
use crate::error::{FileError, at};
use crate::plan::ForceFlag;

pub(crate) enum RebuildProgress {
    Requested,
    Added(Addition),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Addition {
    #[serde(flatten)]
    identity: MemberIdentity,
    /// The id in the WAL that is given up, or 0 if that can't be read. Older builds do not record it.
    former: Option<u64>,
    /// Why the member is rebuilt. Older builds do not record it.
    reason: Option<String>,
}

impl MemberDir {
    pub(crate) fn record_rebuild(&self, progress: RebuildProgress) -> Result<(), FileError> {
        let json = match progress {
            RebuildProgress::Requested => b"{}".to_vec(),
            RebuildProgress::Added(addition) => serde_json::to_vec(&addition).expect("ids and a text are always JSON"),
        };
        self.write(Marker::Rebuilding, json)
    }

    /// Records the id that the others have given this member. From here on, every start finishes the rebuild.
    pub(crate) fn record_new_id(&self, identity: MemberIdentity, reason: Option<String>) -> Result<(), FileError> {
        self.spend_force_flag()?;
        let former = Some(self.read_wal().map_or(0, |log| log.metadata.node_id));
        self.record_rebuild(RebuildProgress::Added(Addition { identity, former, reason }))
    }

    /// The new id of an unfinished rebuild. If the member has run under a new id since, the marker is stale, and is
    /// removed. Another empty WAL would forget the votes of that id.
    pub(crate) fn unfinished_rebuild(&self) -> Result<Option<MemberIdentity>, FileError> {
        let Some(Addition { identity, former, .. }) = self.addition()? else { return Ok(None) };
        if let Some(log) = self.read_wal()
            && former.map_or(log.metadata.node_id == identity.member_id.0, |former| log.metadata.node_id != former)
            && log.hard_state != HardState::default()
        {
            warn!("ignored the record of a rebuild that is finished", path = self.marker_path(Marker::Rebuilding));
            return self.remove(Marker::Rebuilding).map(|()| None);
        }
        Ok(Some(identity))
    }

    /// An unparsable marker is incomplete, or as corrupt as the other data.
    fn addition(&self) -> Result<Option<Addition>, FileError> {
        Ok(self.read(Marker::Rebuilding)?.and_then(|json| serde_json::from_str(&json).ok()))
    }

    /// Sets all data aside, and makes an empty WAL with the new id. The caller holds the lock.
    pub(crate) fn finish_rebuild(&self, config: &Config, identity: MemberIdentity) -> Result<()> {
        let addition = self.addition()?.filter(|addition| addition.identity == identity);
        let reason = addition.context("the record of the rebuild is gone: start again")?.reason;
        let reason = reason.or(self.read(Marker::Corrupt)?).unwrap_or_else(|| "the member was rebuilt".to_owned());
        make_dir(&self.wal_dir)?;
        // The WAL directory may be that of another member by mistake, which holds its lock.
        let lock_wal = || FileDisk::open(&self.wal_dir).map_err(at(&self.wal_dir));
        drop(lock_wal()?);
        self.set_aside_all(&CopyRecord::new(reason.trim(), known_peers::last_history(self)))?;
        self.remove_derived()?;
        self.discard_empty_wal()?;
        let former = [
            Marker::Corrupt,
            Marker::GivenUp,
            Marker::Agreement,
            Marker::Restoring,
            Marker::SecondCluster,
            Marker::ForcedOut,
        ];
        former.into_iter().try_for_each(|marker| self.remove(marker))?;
        if config.cluster.force_new {
            // The flag was left behind, and its record may have been lost with the data.
            self.set_force_flag(ForceFlag::Spent)?;
        }
        if config.predecessor.is_none() {
            self.guard_against_etcd();
        }
        let created = Log::create(Arc::new(lock_wal()?), new_wal_metadata(identity), log_options(config));
        drop(created.with_context(|| self.wal_dir.display().to_string())?);
        self.chown_to_owner(config);
        Ok(self.remove(Marker::Rebuilding)?)
    }

    /// Hands files that root created to the data directory's owner, whose service could not start otherwise. If root
    /// created that directory in a takeover, the owner of etcd's data gets them. Symlinks are skipped, since they may
    /// point to foreign files.
    pub(crate) fn chown_to_owner(&self, config: &Config) {
        let owned = [Some(&self.data_dir), config.predecessor.as_ref().map(|etcd| &etcd.snap_dir)];
        let owner = owned.into_iter().flatten().filter_map(|dir| fs::metadata(dir).ok()).find(|owner| owner.uid() != 0);
        let Some(owner) = owner.filter(|_| geteuid().is_root()) else { return };
        let entries = |dir: &Path| Vec::from_iter(names(dir).unwrap_or_default().iter().map(|name| dir.join(name)));
        let mut paths: Vec<PathBuf> = vec![self.data_dir.clone(), self.path.clone(), self.wal_dir.clone()];
        let is_ours = |path: &PathBuf| {
            path.file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| super::is_known(name) || super::removal::is_wal_file(name))
        };
        paths.extend([&self.path, &self.wal_dir].into_iter().flat_map(|dir| entries(dir)).filter(is_ours));
        for copy in self.set_aside().unwrap_or_default() {
            paths.extend(entries(&copy.path));
            paths.push(Self::within(&copy.path).wal_dir);
        }
        for path in paths {
            let is_roots = fs::symlink_metadata(&path).is_ok_and(|found| !found.is_symlink() && found.uid() == 0);
            if is_roots && let Err(error) = lchown(&path, Some(owner.uid()), Some(owner.gid())) {
                warn!(
                    "a file stays owned by root; change its owner to that of the data directory",
                    path = path,
                    error = error.to_string()
                );
            }
        }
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
                dir.record_new_id(IDENTITY, None).unwrap();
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
        let added = |identity, former| RebuildProgress::Added(Addition { identity, former, reason: None });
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
