//! Finds the state of the data directory: reads its markers, opens its data, and has [`classify`] judge both.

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
use crate::error::{CorruptionError, fault_of};
use crate::fault::Fault;
use crate::open::{self, DataDir};
use crate::plan::{
    Content, Directory, ForceFlag, ForcedRole, Forcing, Markers, OpeningFlags, OwnData, WaitReason, classify,
};
use crate::takeover::{self, DataLocation};
use crate::{discovery, hashes, restore};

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
    pub(super) markers: Markers,
    /// The flags, with the directory that has the files, and with the members that discovery has found.
    pub(super) config: Config,
    /// The data, if it is intact and has not been closed.
    pub(super) opened: Option<Opened>,
    pub(super) summary: Option<DataSummary>,
    /// The other members that are standbys.
    pub(super) standbys: Vec<Member>,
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
            markers: Markers::default(),
            config: parts.config.clone(),
            opened: None,
            summary: None,
            standbys: Vec::new(),
            forced_role: ForcedRole::Alone,
            partner: None,
            are_flags_checked: matches!(earlier, Some(Directory::Empty { .. })),
            is_outdated: false,
            listing: None,
        };

        let content = match inspection.read_directory(parts) {
            Ok(content) => content,
            Err(error) => {
                let content = content_after_error(error, earlier)?;
                // The error may have come before the markers were read.
                let force_flag = inspection.markers.force_flag;
                inspection.markers =
                    Markers { force_flag, ..MemberDir::of(&inspection.config).markers_despite_errors() };
                content
            }
        };
        inspection.directory = classify(&inspection.markers, inspection.opening_flags(), content);

        if inspection.opened.is_none() {
            inspection.close();
        }
        inspection.reconsider_force_flag();
        Ok(inspection)
    }

    fn opening_flags(&self) -> OpeningFlags {
        OpeningFlags { is_forced: self.config.cluster.force_new, restores: self.config.restore.is_some() }
    }

    /// Lets a spent `--force-new-cluster` count for this start after all, if the member is one of two voters. Warns if
    /// the flag stays ignored.
    fn reconsider_force_flag(&mut self) {
        if !matches!(self.markers.force_flag, ForceFlag::Spent | ForceFlag::Void) {
            return;
        }
        if let (Directory::Intact(_) | Directory::Moved(_), Some(opened)) = (&self.directory, &self.opened) {
            self.partner = role::partner(&opened.data, &self.markers);
        }

        if self.markers.force_flag.is_ignored(self.partner) {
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
        if self.opened.is_none() {
            return Vec::new();
        }

        let mut urls = Vec::new();
        for member in self.standbys.iter().chain(&self.markers.failed_over_from) {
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

    /// Locks the data directory, and reads its markers. If they allow it and there is data, opens that data. Removes
    /// what an interrupted download or restore has left.
    fn read_directory(&mut self, parts: &StartParts<'_>) -> Result<Content> {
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

        self.read_markers(&dir)?;
        let flags = self.opening_flags();
        location.config.cluster.force_new = flags.is_forced;
        if self.markers.forbid_opening(flags) {
            return Ok(Content::Unopened);
        }
        if let Some(finding) = &self.markers.corruption {
            warn!("the data is corrupt, but --force-new-cluster opens it anyway", corruption = finding);
        }

        self.config = discovery::with_members(&self.config)?;
        if !self.has_data_to_open(&dir)? {
            return Ok(Content::Nothing);
        }
        dir.warn_of_unknown_files()?;

        *OPENING.lock() = Some(self.config.clone());
        let opened = DataDir::open(&self.config, parts.limits, fence, lock);
        *OPENING.lock() = None;
        let data = opened?;

        let own = self.read_own_data(parts, &data);
        let has_moved = data.has_moved(&self.config);
        if data.members.was_removed(own.member) {
            return Ok(Content::Data { own, is_removed: true, has_moved });
        }
        if !flags.is_forced {
            hashes::check_at_start(&self.config, &data, flags::request_timeout(&self.config))?;
        }

        if self.markers.conflict.is_some() {
            // A salvage would take a received Raft snapshot for the newer store.
            dir.retire_other_stores(&data.store_name)?;
        }
        self.opened = Some(Opened { location, data });
        Ok(Content::Data { own, is_removed: false, has_moved })
    }

    /// Reads the markers, and clears `--force-new-cluster` in the configuration if they show that it is spent. A start
    /// without the flag first deletes the flag's record.
    fn read_markers(&mut self, dir: &MemberDir) -> Result<()> {
        if !self.config.cluster.force_new {
            dir.set_force_flag(ForceFlag::New)?;
        }

        self.markers = dir.markers()?;
        if self.markers.force_flag.is_ignored(None) {
            self.config.cluster.force_new = false;
        }
        Ok(())
    }

    /// Returns whether the directory has a store or a WAL that is not left from an interrupted restore. If the flags
    /// name a source, the files of such a restore are removed.
    ///
    /// # Errors
    /// A [`CorruptionError`] if the flags ask for a restore, and the directory has a member's WAL but no store.
    fn has_data_to_open(&mut self, dir: &MemberDir) -> Result<bool> {
        if self.markers.is_restoring {
            restore::check_marker_is_current(dir)?;
            if self.config.restore.is_none() {
                return Ok(false);
            }
            dir.discard_restored_files()?;
        }

        let has_store = dir.has_store(&current::read(dir)?.store)?;
        if !has_store && !dir.has_wal()? {
            // The marker of a restore stays until the member has data, since this start may be interrupted too.
            return Ok(false);
        }
        if self.markers.is_restoring {
            // The WAL is that of a member which has started here since. The markers of the restored store are gone.
            dir.remove(Marker::Restoring)?;
            self.markers = dir.markers()?;
        }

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
        Ok(true)
    }

    /// Returns what the open data says about this member. Also records the standbys, the member's role in a forced
    /// start, and the summary of the data in this inspection.
    fn read_own_data(&mut self, parts: &StartParts<'_>, data: &DataDir) -> OwnData {
        let member = data.identity.member_id;
        if self.markers.forcing.intent().is_some_and(|intent| !intent.can_have_reached(data.revision_max().0)) {
            self.markers.set_forcing(Forcing::Undecided);
        }

        // An interrupted forced start may have removed the standbys from the member list.
        self.standbys = match self.markers.forcing.intent() {
            Some(intent) => intent.standbys.clone(),
            None => role::standbys(data),
        };
        self.standbys.retain(|standby| standby.id != member);
        self.forced_role = role::forced_role(&self.config, parts.options, data, &self.markers);

        let standbys = self.standbys.iter().map(|standby| standby.id).collect();
        let own = OwnData { member, history: data.history(), standbys };
        self.summary = Some(data.summary());
        own
    }
}

/// Returns the content, corrupt or unreadable, of a directory whose inspection has failed with `error`. `earlier` is the
/// result of the previous inspection, by which read errors in a row are counted.
///
/// # Errors
/// `error` itself, if it shows no fault of the data.
fn content_after_error(error: anyhow::Error, earlier: Option<&Directory>) -> Result<Content> {
    let finding = format!("{error:#}");
    match fault_of(&error) {
        Some(Fault::Corruption) => Ok(Content::Corrupt { finding }),
        Some(Fault::ReadError) => {
            let attempts = match earlier {
                Some(Directory::Unreadable { attempts, .. }) => attempts.saturating_add(1),
                _ => 1,
            };
            Ok(Content::Unreadable { finding, attempts })
        }
        None => Err(error),
    }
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
