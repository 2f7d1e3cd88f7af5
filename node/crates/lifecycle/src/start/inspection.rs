//! Finds the state of the data directory, by its markers and by opening it.

use std::io::{self, Write as _};

use anyhow::Result;
use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_member::flags;
use kuorum_member::member_state::DataSummary;
use kuorum_state::cluster::Member;
use parking_lot::Mutex;

use super::{StartParts, role};
use crate::dir::{LOCK_TIMEOUT, Listing, Marker, MemberDir, current, fence, known_peers, make_dir};
use crate::dropped::Dropped;
use crate::error::{CorruptionError, fault_of};
use crate::fault::Fault;
use crate::open::{self, DataDir};
use crate::plan::{Directory, ForceFlag, ForcedRole, OwnData, WaitReason};
use crate::takeover::{self, DataLocation};
use crate::{discovery, force, hashes, restore, second_cluster};

/// Set while the data directory is being opened. Some corruption makes the engine panic, which then becomes an error
/// message.
// A lock, since the thread that panics may not be the one that starts the node.
static OPENING: Mutex<Option<Config>> = Mutex::new(None);

/// Data that is ready to be served.
pub struct Opened {
    pub location: DataLocation,
    pub data: DataDir,
}

pub(super) struct Inspection {
    pub(super) directory: Directory,
    /// The flags, with the directory that has the files, and with the members that discovery has found.
    pub(super) config: Config,
    /// The data, if it is intact and has not been closed.
    pub(super) opened: Option<Opened>,
    pub(super) summary: Option<DataSummary>,
    /// The other members that are standbys.
    pub(super) standbys: Vec<Member>,
    pub(super) force_flag: ForceFlag,
    pub(super) forced_role: ForcedRole,
    /// Whether the flags have been found to describe a valid cluster.
    pub(super) is_checked: bool,
    pub(super) is_outdated: bool,
    /// `None` while the data is open, since the engine changes files then.
    listing: Option<Listing>,
}

impl Inspection {
    /// # Errors
    /// If the directory can't be used for another reason than its data, such as its lock or its feature level.
    pub(super) fn new(parts: &StartParts<'_>, earlier: Option<&Directory>) -> Result<Self> {
        let mut inspection = Self {
            directory: Directory::Empty { has_agreed: false },
            config: parts.config.clone(),
            opened: None,
            summary: None,
            standbys: Vec::new(),
            force_flag: ForceFlag::New,
            forced_role: ForcedRole::Alone,
            is_checked: matches!(earlier, Some(Directory::Empty { .. })),
            is_outdated: false,
            listing: None,
        };
        inspection.directory = match inspection.look(parts) {
            Ok(directory) => directory,
            Err(error) => {
                let (finding, history) =
                    (format!("{error:#}"), known_peers::last_history(&MemberDir::of(&inspection.config)));
                let attempts = if let Some(Directory::Unreadable { attempts, .. }) = earlier { *attempts } else { 0 };
                match fault_of(&error) {
                    Some(Fault::Corruption) => Directory::Corrupt { finding, history },
                    Some(Fault::ReadError) => {
                        Directory::Unreadable { finding, history, attempts: attempts.saturating_add(1) }
                    }
                    None => return Err(error),
                }
            }
        };
        if inspection.opened.is_none() {
            inspection.close();
        }
        Ok(inspection)
    }

    /// Releases the data and its locks.
    pub(super) fn close(&mut self) {
        if self.opened.take().is_some() || self.listing.is_none() {
            self.listing = Some(MemberDir::of(&self.config).listing());
        }
    }

    /// The peer URLs of the other site, which may have become the cluster: the standbys, or else the former voters.
    pub(super) fn other_site_urls(&self) -> Vec<Url> {
        let Some(Opened { data, .. }) = &self.opened else { return Vec::new() };
        let members = self.standbys.iter().cloned().chain(force::failed_over_from(&data.dir));
        members.flat_map(|member| member.peer_urls).filter_map(|text| Url::parse(&text).ok()).collect()
    }

    pub(super) fn has_same_files(&self) -> bool {
        MemberDir::displaced(&self.config).is_none()
            && self.listing.as_ref().is_none_or(|listing| *listing == MemberDir::of(&self.config).listing())
    }

    pub(super) fn is_current(&self) -> bool {
        !self.is_outdated && self.has_same_files()
    }

    fn look(&mut self, parts: &StartParts<'_>) -> Result<Directory> {
        // A member that has no data open takes whichever volume is mounted now.
        MemberDir::unpin(&self.config)?;
        MemberDir::pin_data(&self.config)?;
        let mut location = takeover::settle_data_dir(&self.config)?;
        self.config = location.config.clone();
        MemberDir::of(&self.config).make()?;
        let dir = MemberDir::pin(&self.config)?;
        if dir.wal_dir().exists() {
            // A file in its place is a mistake in the flags, and no lost WAL.
            make_dir(dir.wal_dir())?;
        }
        open::check_is_not_overlaid(&dir)?;
        let lock = dir.lock(LOCK_TIMEOUT)?;
        let fence = fence::open(&self.config)?;
        dir.check_wal_is_not_elsewhere()?;
        dir.discard_download()?;
        let is_forced = self.read_force_flag(&dir)?;
        location.config.cluster.force_new = is_forced;
        // With --force-new-cluster no other member has the data.
        if let Some(directory) = marked_state(&dir)? {
            match directory {
                Directory::Corrupt { finding, .. } if is_forced => warn!("the data is corrupt", corruption = finding),
                _ if is_forced => {}
                directory => return Ok(directory),
            }
        }
        self.config = discovery::with_members(&self.config)?;
        restore::check_marker_is_current(&dir)?;
        if dir.has(Marker::Restoring) && self.config.restore.is_none() {
            return Ok(Directory::RestoreInterrupted);
        }
        dir.discard_restored_files()?;
        let has_store = dir.has_store(&current::read(&dir)?.store)?;
        if !has_store && !dir.has_wal()? {
            // The marker of a restore stays until the member has data, since this start may be cut short too.
            return Ok(Directory::Empty { has_agreed: dir.has(Marker::Agreement) });
        }
        dir.remove(Marker::Restoring)?;
        if !has_store && self.config.restore.is_some() && dir.has_used_wal()? {
            // This member has voted, and has acknowledged the entries in its WAL.
            let (wal, data) = (dir.wal_dir().display(), dir.data_dir().display());
            let found =
                format!("{data} has no data, and {wal} has a member's WAL: for a new cluster, move the WAL away");
            return Err(CorruptionError(found).into());
        }
        dir.warn_of_unknown_files()?;
        *OPENING.lock() = Some(self.config.clone());
        let opened = DataDir::open(&self.config, parts.limits, fence, lock);
        *OPENING.lock() = None;
        let data = opened?;
        self.standbys = role::standbys(&data);
        self.standbys.retain(|standby| standby.id != data.identity.member_id);
        self.forced_role = role::of(&self.config, parts.options, &data)?;
        let standbys = self.standbys.iter().map(|standby| standby.id).collect();
        let own = OwnData { member: data.identity.member_id, history: data.history(), standbys };
        self.summary = Some(data.summary());
        if data.members.was_removed(own.member) {
            return Ok(Directory::Removed(own));
        }
        if !is_forced {
            hashes::check_at_start(&self.config, &data, flags::request_timeout(&self.config))?;
        }
        let conflict = dir.conflict()?;
        if conflict.is_some() {
            // A salvage would take a received Raft snapshot for the newer store.
            dir.retire_other_stores(&data.store_name)?;
        }
        let has_moved = data.has_moved(&self.config);
        self.opened = Some(Opened { location, data });
        Ok(match conflict {
            _ if dir.has(Marker::Forcing) => Directory::ForceInterrupted(own),
            _ if dir.dropped()? == Some(Dropped::Excluded) => Directory::Dropped(own),
            Some(conflict) => Directory::InConflict(own, conflict),
            None if has_moved => Directory::Moved(own),
            None => Directory::Intact(own),
        })
    }

    /// Returns whether `--force-new-cluster` counts for this start. A start without it ends its record.
    fn read_force_flag(&mut self, dir: &MemberDir) -> Result<bool> {
        if !self.config.cluster.force_new {
            dir.set_force_flag(ForceFlag::New)?;
        }
        self.force_flag = dir.force_flag()?;
        if self.force_flag == ForceFlag::Spent {
            warn!(
                "--force-new-cluster is ignored, since it has acted before: remove the flag; to force this member \
                 again, stop it, and delete this file",
                file = dir.force_flag_file()
            );
            self.config.cluster.force_new = false;
        }
        Ok(self.config.cluster.force_new)
    }
}

/// The state that an earlier process has recorded.
fn marked_state(dir: &MemberDir) -> Result<Option<Directory>> {
    if let Some(identity) = dir.unfinished_rebuild()? {
        return Ok(Some(Directory::Replaced(identity)));
    }
    if let Some(text) = dir.read(Marker::Corrupt)? {
        let finding = format!("{}: {}", dir.marker_path(Marker::Corrupt).display(), text.trim());
        return Ok(Some(Directory::Corrupt { finding, history: known_peers::last_history(dir) }));
    }
    Ok(second_cluster::finding(dir)?.map(|finding| Directory::SecondCluster { finding }))
}

/// Records corruption that was found after the start, so that the next one detects it.
pub fn mark_if_corrupt(config: &Config, error: anyhow::Error) -> anyhow::Error {
    if fault_of(&error) == Some(Fault::Corruption) && known_peers::has_others(config) {
        MemberDir::of(config).mark_corrupt(&format!("{error:#}"));
    }
    error
}

/// Exits with advice if the engine panics while it opens the store.
pub fn exit_if_opening(panic: &str) {
    let Some(config) = OPENING.try_lock().and_then(|opening| opening.clone()) else { return };
    let dir = MemberDir::of(&config);
    let found = format!("the engine fails while it opens the store: {panic}");
    let finding = format!("{}: {found}", dir.data_dir().display());
    let wait_reason = if known_peers::has_others(&config) {
        dir.mark_corrupt(&found);
        WaitReason::Corrupt { finding }
    } else {
        WaitReason::CorruptAlone { finding }
    };
    kuorum_base::logging::flush();
    let line = format!("kuorum: {}", wait_reason.text(&dir.names()));
    writeln!(io::stderr(), "{}", kuorum_base::logging::escaped(&line)).ok();
    std::process::exit(1);
}
