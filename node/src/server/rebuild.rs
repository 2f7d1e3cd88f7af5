//! Rebuilds a member: discards its data, so that it receives that of the other members.
//!
//! A member that lost part of its WAL has forgotten its votes and acknowledgements, and Raft relies on both. So the others
//! remove it and add it again under a new id, which has never voted. The removal needs a quorum without this member, and that
//! quorum holds every committed entry. The member then starts with an empty WAL, and the leader sends it a Raft snapshot, as
//! to any lagging member.
//!
//! ```text
//! member/rebuilding   {}                     the others may have removed this member
//!                     {"cluster","member"}   they have added it under this id; its data may be partly deleted
//!                     missing                the WAL is new and carries the id
//! ```
//!
//! A start or a rebuild that finds the file resumes from that step.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_state::cluster::{MemberId, MemberIdentity};
use kuorum_wal::{FileDisk, HardState, Log, LogOptions, Recovered};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::{auto_join, corruption, data_dir, discovery, join, replace_file, restore, second_cluster, takeover};

pub(super) const PROGRESS_FILE: &str = "rebuilding";
const TEMPORARY: &str = "rebuilding.tmp";
/// The corruption marker, which describes the finding (see `corruption`).
pub(super) const CORRUPTION_MARKER: &str = "damaged";
/// The index of the entry that this member has given up, and that file while it is written (see `unreadable`).
pub(super) const GIVEN_UP: &str = "given-up";
pub(super) const GIVEN_UP_TEMPORARY: &str = "given-up.tmp";

/// Whether a directory entry belongs to a rebuild or marks corruption.
pub(super) fn is_known(name: &str) -> bool {
    [PROGRESS_FILE, TEMPORARY, CORRUPTION_MARKER, GIVEN_UP, GIVEN_UP_TEMPORARY].contains(&name)
}

/// Has the other members re-add this one, and empties its data directory. Returns its new id.
///
/// # Errors
/// One sentence that says what prevents it. Nothing is deleted before the others have agreed.
pub(crate) fn rebuild(config: &Config) -> Result<MemberId> {
    rebuild_by(config, |config, marker| {
        let Some(identity) = join::request_replacement(config, marker)? else {
            marker.forget()?;
            bail!(
                "the cluster has no member at the peer URLs that --initial-cluster gives this one; `etcdctl member list` \
                 shows where its members are"
            );
        };
        Ok(identity)
    })
}

/// Like [`rebuild`], with the request that gets the new id.
pub(super) fn rebuild_by(
    config: &Config,
    request: impl FnOnce(&Config, &mut AttemptMarker<'_>) -> Result<MemberIdentity>,
) -> Result<MemberId> {
    data_dir::check_can_bootstrap(config)?;
    if !corruption::has_others(config) {
        bail!(corruption::RESTORE_ADVICE);
    }
    let location = takeover::find(config)?;
    let config = &location.config;
    let member_dir = config.member.data_dir.join("member");
    data_dir::make_dir(&member_dir)?;
    let _lock = data_dir::lock(&member_dir.join("lock"), Duration::ZERO)?;
    let config = &discovery::with_members(config, &member_dir)?;
    let identity = match unfinished(config, &member_dir)? {
        Some(RebuildProgress::Added(Addition { identity, .. })) => identity,
        begun => {
            let mut marker = AttemptMarker { member_dir: &member_dir, is_recorded: begun.is_some() };
            let identity = request(config, &mut marker)?;
            let former = Some(read_wal(config).map_or(0, |log| log.metadata.node_id));
            write_progress(&member_dir, &RebuildProgress::Added(Addition { identity, former }))?;
            identity
        }
    };
    reset_data(config, &member_dir, identity)?;
    Ok(identity.member_id)
}

/// Records whether a rebuild may have removed this member, which a later attempt must know. A member that was removed for
/// another reason must not add itself again.
pub(super) struct AttemptMarker<'a> {
    member_dir: &'a Path,
    is_recorded: bool,
}

impl AttemptMarker<'_> {
    /// Call this before each request to the others. Returns whether a request was sent before.
    pub(super) fn record(&mut self) -> Result<bool> {
        if self.is_recorded {
            return Ok(true);
        }
        write_progress(self.member_dir, &RebuildProgress::Requested)?;
        self.is_recorded = true;
        Ok(false)
    }

    /// Clears the record, since the others have changed nothing.
    pub(super) fn forget(&mut self) -> Result<()> {
        self.is_recorded = false;
        fs::remove_file(self.member_dir.join(PROGRESS_FILE)).with_context(|| self.member_dir.display().to_string())
    }
}

/// Abandons an unfinished rebuild.
pub(super) fn forget(config: &Config) {
    fs::remove_file(config.member.data_dir.join("member").join(PROGRESS_FILE)).ok();
}

/// Completes an interrupted rebuild, if the others have agreed to it.
pub(super) fn finish(config: &Config) -> Result<()> {
    let member_dir = config.member.data_dir.join("member");
    match unfinished(config, &member_dir)? {
        Some(RebuildProgress::Added(Addition { identity, .. })) => {
            let _lock = data_dir::lock(&member_dir.join("lock"), Duration::ZERO)?;
            reset_data(config, &member_dir, identity)
        }
        // The data is unchanged. If the others have removed this member, they will tell it.
        Some(RebuildProgress::Requested) | None => Ok(()),
    }
}

enum RebuildProgress {
    Requested,
    Added(Addition),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Addition {
    #[serde(flatten)]
    identity: MemberIdentity,
    /// The id in the WAL that is given up, or 0 if that can't be read. Older builds do not record it.
    former: Option<u64>,
}

fn read_wal(config: &Config) -> Option<Recovered> {
    Log::read(&FileDisk::open(&config.member.wal_dir()).ok()?).ok()
}

/// The progress of a rebuild, unless the member has run under a new id since. The file is stale then, and is removed. Emptying
/// the WAL again would forget the votes of that id.
fn unfinished(config: &Config, member_dir: &Path) -> Result<Option<RebuildProgress>> {
    let progress = read_progress(member_dir)?;
    if let Some(RebuildProgress::Added(Addition { identity, former })) = progress
        && let Some(log) = read_wal(config)
        && former.map_or(log.metadata.node_id == identity.member_id.0, |former| log.metadata.node_id != former)
        && log.hard_state != HardState::default()
    {
        warn!("ignored the record of a rebuild that is finished", path = member_dir.join(PROGRESS_FILE));
        forget(config);
        return Ok(None);
    }
    Ok(progress)
}

fn read_progress(member_dir: &Path) -> Result<Option<RebuildProgress>> {
    let path = member_dir.join(PROGRESS_FILE);
    match fs::read(&path) {
        // An unparsable file is incomplete, or as corrupt as the other data.
        Ok(bytes) => {
            Ok(Some(serde_json::from_slice(&bytes).map_or(RebuildProgress::Requested, RebuildProgress::Added)))
        }
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => Ok(None),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

fn write_progress(member_dir: &Path, progress: &RebuildProgress) -> Result<()> {
    let text = match progress {
        RebuildProgress::Requested => b"{}".to_vec(),
        RebuildProgress::Added(addition) => serde_json::to_vec(addition)?,
    };
    replace_file(member_dir, PROGRESS_FILE, TEMPORARY, &text).with_context(|| member_dir.display().to_string())
}

/// Replaces all data with an empty WAL that has the new id.
fn reset_data(config: &Config, member_dir: &Path, identity: MemberIdentity) -> Result<()> {
    let wal_dir = config.member.wal_dir();
    data_dir::make_dir(&wal_dir)?;
    let context = || wal_dir.display().to_string();
    // This takes the WAL's lock. The directory may be another member's by mistake.
    let disk = Arc::new(FileDisk::open(&wal_dir).with_context(context)?);
    let empty = || {
        restore::remove_stores(
            member_dir,
            &[CORRUPTION_MARKER, GIVEN_UP, auto_join::AGREEMENT, restore::MARKER, second_cluster::MARKER],
        )?;
        data_dir::remove_wal(&wal_dir)
    };
    empty().with_context(|| member_dir.display().to_string())?;
    let options = LogOptions { unsafe_no_fsync: !config.member.fsync, ..LogOptions::default() };
    drop(Log::create(disk, data_dir::new_wal_metadata(identity), options).with_context(context)?);
    chown_to_owner(config, member_dir);
    let done = || {
        fs::remove_file(member_dir.join(PROGRESS_FILE))?;
        File::open(member_dir)?.sync_all()
    };
    done().with_context(|| member_dir.display().to_string())
}

/// Hands files that root created to the data directory's owner, whose service could not start otherwise. If root created that
/// directory in a takeover, the owner of etcd's data gets them. Symlinks are skipped, since they may point to foreign files.
fn chown_to_owner(config: &Config, member_dir: &Path) {
    let data_dir = &config.member.data_dir;
    let owned = [Some(data_dir), config.predecessor.as_ref().map(|etcd| &etcd.snap_dir)];
    let owner = owned.into_iter().flatten().filter_map(|dir| fs::metadata(dir).ok()).find(|owner| owner.uid() != 0);
    let Some(owner) = owner.filter(|_| geteuid().is_root()) else { return };
    let wal_dir = config.member.wal_dir();
    let segments = fs::read_dir(&wal_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let segments = segments.filter(|path| path.extension().is_some_and(|ending| ending == "wal"));
    let dirs = [data_dir.clone(), member_dir.to_owned(), member_dir.join("lock"), wal_dir.clone()];
    for path in dirs.into_iter().chain(segments) {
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

#[cfg(test)]
mod tests {
    use crate::server::tests;
    use kuorum_state::cluster::ClusterId;

    use super::*;

    fn config(dir: &Path) -> Config {
        tests::config(&["--data-dir", dir.to_str().unwrap()])
    }

    #[test]
    fn an_interrupted_rebuild_resumes_from_any_point() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let member_dir = dir.path().join("member");
        let identity = MemberIdentity { cluster_id: ClusterId(7), member_id: MemberId(8) };
        let wal_dir = config.member.wal_dir();
        let node_id = || Log::read(&FileDisk::open(&wal_dir).unwrap()).unwrap().metadata.node_id;
        for (left, log) in [
            (&["store", "index", "current", CORRUPTION_MARKER, restore::MARKER][..], true),
            (&["store"][..], true),
            (&[][..], false),
        ] {
            fs::create_dir_all(&wal_dir).unwrap();
            for name in left {
                fs::write(member_dir.join(name), "").unwrap();
            }
            if log {
                fs::write(wal_dir.join("0000000000000000-0000000000000000.wal"), "damaged").unwrap();
            }
            write_progress(&member_dir, &RebuildProgress::Added(Addition { identity, former: None })).unwrap();
            finish(&config).unwrap();
            assert_eq!(node_id(), 8);
            assert!(left.iter().all(|name| !member_dir.join(name).exists()));
            assert!(read_progress(&member_dir).unwrap().is_none());
        }
        // A stale record does not empty a member that has voted under the new id.
        let (mut log, _) = Log::open(Arc::new(FileDisk::open(&wal_dir).unwrap()), LogOptions::default()).unwrap();
        log.append(&[], Some(&HardState { term: kuorum_wal::Term::new(3), vote: 8, ..HardState::default() }), true)
            .unwrap();
        drop(log);
        fs::write(member_dir.join("store"), "").unwrap();
        write_progress(&member_dir, &RebuildProgress::Added(Addition { identity, former: None })).unwrap();
        finish(&config).unwrap();
        assert!(member_dir.join("store").exists() && read_progress(&member_dir).unwrap().is_none());
        // Nor does that of an earlier rebuild.
        let earlier = Addition { identity: MemberIdentity { member_id: MemberId(6), ..identity }, former: Some(5) };
        write_progress(&member_dir, &RebuildProgress::Added(earlier)).unwrap();
        finish(&config).unwrap();
        assert!(member_dir.join("store").exists() && read_progress(&member_dir).unwrap().is_none());
        // While the others have not agreed, the data stays.
        write_progress(&member_dir, &RebuildProgress::Requested).unwrap();
        fs::write(member_dir.join(CORRUPTION_MARKER), "").unwrap();
        finish(&config).unwrap();
        assert!(member_dir.join(CORRUPTION_MARKER).exists() && node_id() == 8);
    }
}
