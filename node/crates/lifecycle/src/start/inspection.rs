//! Finds the state of the data directory, by its markers and by opening it.
//!
//! A *marker* is a small file in which a process records a fact for the next start, such as an unfinished restore.

use std::io::{self, Write as _};

use anyhow::Result;
use kuorum_base::{logging, warn};
use kuorum_config::{Config, Url};
use kuorum_member::flags;
use kuorum_member::member_state::DataSummary;
use kuorum_state::cluster::{Member, MemberId};
use parking_lot::Mutex;

use super::forced::warn_of_ignored_flag;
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

/// The result of one inspection of the data directory.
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
    /// The other one of two voters. It is looked for only if the data is intact, and the flag is spent.
    pub(super) partner: Option<MemberId>,
    /// Whether the flags have been found to describe a valid cluster.
    pub(super) are_flags_checked: bool,
    /// Whether the directory must be inspected again, even if no file has changed.
    pub(super) is_outdated: bool,
    /// The files in the directory, to notice changes. `None` while the data is open, since the engine changes files.
    listing: Option<Listing>,
}

impl Inspection {
    /// Inspects the data directory, and opens its data if that is intact. `earlier` is the result of the previous
    /// inspection in this start. Corrupt or unreadable data is a result, and not an error.
    ///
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
            partner: None,
            are_flags_checked: matches!(earlier, Some(Directory::Empty { .. })),
            is_outdated: false,
            listing: None,
        };

        inspection.directory = match inspection.find_state(parts) {
            Ok(directory) => directory,
            Err(error) => state_after_error(&inspection.config, error, earlier)?,
        };
        if inspection.opened.is_none() {
            inspection.close();
        }
        inspection.reconsider_force_flag();
        Ok(inspection)
    }

    /// Lets a spent `--force-new-cluster` count for this start after all, if the member is one of two voters. Warns if
    /// the flag stays ignored.
    fn reconsider_force_flag(&mut self) {
        if !matches!(self.force_flag, ForceFlag::Spent | ForceFlag::Void) {
            return;
        }
        if let (Directory::Intact(_) | Directory::Moved(_), Some(opened)) = (&self.directory, &self.opened) {
            self.partner = role::partner(&opened.data);
        }

        if self.force_flag.is_ignored(self.partner) {
            warn_of_ignored_flag(&MemberDir::of(&self.config));
        } else {
            self.config.cluster.force_new = true;
        }
    }

    /// Releases the data and its locks, and lists the files, so that a later change of them is noticed.
    pub(super) fn close(&mut self) {
        let was_open = self.opened.is_some();
        self.opened = None;

        if was_open || self.listing.is_none() {
            self.listing = Some(MemberDir::of(&self.config).listing());
        }
    }

    /// Returns the peer URLs of the other site, which may have become the cluster. That site has the standbys, or after
    /// a failover the former voters. There are none unless the data is open.
    pub(super) fn other_site_urls(&self) -> Vec<Url> {
        let Some(Opened { data, .. }) = &self.opened else { return Vec::new() };
        let former_members = force::failed_over_from(&data.dir);

        let mut urls = Vec::new();
        for member in self.standbys.iter().chain(&former_members) {
            urls.extend(member.peer_urls.iter().filter_map(|text| Url::parse(text).ok()));
        }
        urls
    }

    /// Returns whether the path still leads to the inspected directory, and its files have not changed.
    pub(super) fn has_same_files(&self) -> bool {
        if MemberDir::displaced(&self.config).is_some() {
            return false;
        }

        match &self.listing {
            Some(listing) => *listing == MemberDir::of(&self.config).listing(),
            // The data is open and locked, so only this process changes files.
            None => true,
        }
    }

    /// Returns whether this inspection can be used for another plan.
    pub(super) fn is_current(&self) -> bool {
        !self.is_outdated && self.has_same_files()
    }

    /// Locks the data directory, and returns its state. Removes what an interrupted download or restore has left. If
    /// the markers allow it and there is data, opens that data.
    fn find_state(&mut self, parts: &StartParts<'_>) -> Result<Directory> {
        // A member that has no data open takes whichever volume is mounted now.
        MemberDir::unpin(&self.config)?;
        MemberDir::pin_data(&self.config)?;
        let mut location = takeover::settle_data_dir(&self.config)?;
        self.config = location.config.clone();

        MemberDir::of(&self.config).make()?;
        let dir = MemberDir::pin(&self.config)?;
        if dir.wal_dir().exists() {
            // This fails for a file in place of the WAL directory, which is a mistake in the flags and not a lost WAL.
            make_dir(dir.wal_dir())?;
        }
        open::check_is_not_overlaid(&dir)?;

        let lock = dir.lock(LOCK_TIMEOUT)?;
        let fence = fence::open(&self.config)?;
        dir.check_wal_is_not_elsewhere()?;
        dir.discard_download()?;

        let is_forced = self.read_force_flag(&dir)?;
        location.config.cluster.force_new = is_forced;
        if let Some(marked) = marked_state(&dir)? {
            if !is_forced {
                return Ok(marked);
            }
            // With --force-new-cluster no other member has the data, so it is opened in spite of the marker.
            if let Directory::Corrupt { finding, .. } = marked {
                warn!("the data is corrupt, but --force-new-cluster opens it anyway", corruption = finding);
            }
        }

        self.config = discovery::with_members(&self.config)?;
        if let Some(without_data) = self.state_without_data(&dir)? {
            return Ok(without_data);
        }
        dir.warn_of_unknown_files()?;

        *OPENING.lock() = Some(self.config.clone());
        let opened = DataDir::open(&self.config, parts.limits, fence, lock);
        *OPENING.lock() = None;
        let data = opened?;

        let own = self.read_own_data(parts, &data)?;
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

        if dir.has(Marker::Forcing) {
            return Ok(Directory::ForceInterrupted(own));
        }
        if dir.dropped()? == Some(Dropped::Excluded) {
            return Ok(Directory::Dropped(own));
        }
        if let Some(conflict) = conflict {
            return Ok(Directory::InConflict(own, conflict));
        }
        Ok(if has_moved { Directory::Moved(own) } else { Directory::Intact(own) })
    }

    /// Returns the state of a directory that is empty, or has only an interrupted restore. Returns `None` if it has
    /// data to open. If the flags name a source, the files of an interrupted restore are removed first.
    ///
    /// # Errors
    /// A [`CorruptionError`] if the flags ask for a restore, and the directory has a member's WAL but no store.
    fn state_without_data(&self, dir: &MemberDir) -> Result<Option<Directory>> {
        restore::check_marker_is_current(dir)?;
        if dir.has(Marker::Restoring) && self.config.restore.is_none() {
            return Ok(Some(Directory::RestoreInterrupted));
        }
        dir.discard_restored_files()?;

        let has_store = dir.has_store(&current::read(dir)?.store)?;
        if !has_store && !dir.has_wal()? {
            // The marker of a restore stays until the member has data, since this start may be interrupted too.
            return Ok(Some(Directory::Empty { has_agreed: dir.has(Marker::Agreement) }));
        }
        dir.remove(Marker::Restoring)?;

        // A restore must not replace this WAL: the member has voted, and has acknowledged the entries in it.
        if !has_store && self.config.restore.is_some() && dir.has_used_wal()? {
            let data = dir.data_dir().display();
            let wal = dir.wal_dir().display();
            let finding = format!(
                "{data} has no data, and {wal} has a member's WAL, which a restore does not overwrite: for a new \
                 cluster, move the WAL away"
            );
            return Err(CorruptionError(finding).into());
        }
        Ok(None)
    }

    /// Returns what the open data says about this member. Also records the standbys, the member's role in a forced
    /// start, and the summary of the data in this inspection.
    fn read_own_data(&mut self, parts: &StartParts<'_>, data: &DataDir) -> Result<OwnData> {
        let member = data.identity.member_id;
        self.standbys = role::standbys(data);
        self.standbys.retain(|standby| standby.id != member);
        self.forced_role = role::forced_role(&self.config, parts.options, data)?;

        let standbys = self.standbys.iter().map(|standby| standby.id).collect();
        let own = OwnData { member, history: data.history(), standbys };
        self.summary = Some(data.summary());
        Ok(own)
    }

    /// Reads what became of `--force-new-cluster` in earlier starts, and returns whether the flag counts for this one.
    /// A spent one does not count while the data is opened. A start without the flag deletes the record.
    fn read_force_flag(&mut self, dir: &MemberDir) -> Result<bool> {
        if !self.config.cluster.force_new {
            dir.set_force_flag(ForceFlag::New)?;
        }

        self.force_flag = dir.force_flag()?;
        if self.force_flag.is_ignored(None) {
            self.config.cluster.force_new = false;
        }
        Ok(self.config.cluster.force_new)
    }
}

/// Returns the state, corrupt or unreadable, of a directory whose inspection has failed with `error`. `earlier` is the
/// result of the previous inspection, by which read errors in a row are counted.
///
/// # Errors
/// `error` itself, if it shows no fault of the data.
fn state_after_error(config: &Config, error: anyhow::Error, earlier: Option<&Directory>) -> Result<Directory> {
    let finding = format!("{error:#}");
    let history = known_peers::last_history(&MemberDir::of(config));

    match fault_of(&error) {
        Some(Fault::Corruption) => Ok(Directory::Corrupt { finding, history }),
        Some(Fault::ReadError) => {
            let attempts = match earlier {
                Some(Directory::Unreadable { attempts, .. }) => attempts.saturating_add(1),
                _ => 1,
            };
            Ok(Directory::Unreadable { finding, history, attempts })
        }
        None => Err(error),
    }
}

/// Returns the state that an earlier process has recorded in a marker: an unfinished rebuild, corruption, or a second
/// cluster. Returns `None` if there is no such marker.
fn marked_state(dir: &MemberDir) -> Result<Option<Directory>> {
    if let Some(identity) = dir.unfinished_rebuild()? {
        return Ok(Some(Directory::Replaced(identity)));
    }
    if let Some(text) = dir.read(Marker::Corrupt)? {
        let finding = format!("{}: {}", dir.marker_path(Marker::Corrupt).display(), text.trim());
        return Ok(Some(Directory::Corrupt { finding, history: known_peers::last_history(dir) }));
    }
    if let Some(finding) = second_cluster::finding(dir)? {
        return Ok(Some(Directory::SecondCluster { finding }));
    }
    Ok(None)
}

/// Marks the data directory as corrupt if `error` shows corruption, and if other members exist to rebuild it from. The
/// next start then finds the marker. Returns `error` unchanged.
pub fn mark_if_corrupt(config: &Config, error: anyhow::Error) -> anyhow::Error {
    if fault_of(&error) == Some(Fault::Corruption) && known_peers::has_others(config) {
        MemberDir::of(config).mark_corrupt(&format!("{error:#}"));
    }
    error
}

/// Treats a panic as corruption if it happens while the store is being opened: prints advice, and exits the process.
/// Returns at once for a panic at any other time. The panic hook calls this with the panic's message.
pub fn exit_if_opening(panic: &str) {
    let Some(config) = OPENING.try_lock().and_then(|opening| opening.clone()) else { return };
    let dir = MemberDir::of(&config);
    let cause = format!("the storage engine failed to open the store: {panic}");
    let finding = format!("{}: {cause}", dir.data_dir().display());

    let wait_reason = if known_peers::has_others(&config) {
        dir.mark_corrupt(&cause);
        WaitReason::Corrupt { finding }
    } else {
        WaitReason::CorruptAlone { finding }
    };

    logging::flush();
    let line = format!("kuorum: {}", wait_reason.text(&dir.names()));
    writeln!(io::stderr(), "{}", logging::escaped(&line)).ok();
    std::process::exit(1);
}
