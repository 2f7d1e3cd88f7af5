//! Finds a route that can be read, and opens it for a restore.
//!
//! A [route](crate::decision::reading) is a full backup, and the increments and tail segments that a restore replays
//! onto it. Only reading an object shows that it is corrupt. So each object of a route is checked before the replay
//! begins. If one fails, the target is listed again, and a new route is chosen without that object.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_snapshot::encryption::{self, DecryptionKeys};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_snapshot::{RestoreError, RestoreSource, SourceBackups, SourceEnd};
use kuorum_state::policy::backup::ExistingBackup;

use crate::decision::reading::{NoRoute, Reading, RestoreRequest, Route, Unreadable};
use crate::directory::DirectoryTarget;
use crate::fetch::{self, CopyForm};
use crate::inventory::Inventory;
use crate::replay::{BackupFiles, HashTiming};
use crate::restore::{self, warn_of_others};
use crate::restore_point::RestorePoint;
use crate::scrub::Hashes;
use crate::survey::InitialMembers;
use crate::target::{ListedObject, Target, TargetError};

/// The most routes that are tried. Each avoids at least one object of the routes before it.
const ROUTES_MAX: usize = 32;

/// The backups that a restore tries.
pub trait RouteSource {
    /// Lists the target again, and returns the backups of this cluster, or of all clusters.
    fn inventory(&mut self, cluster: Option<u64>) -> Result<Inventory, TargetError>;

    /// Reads the objects of a route, and returns those that are unreadable. An error is a failure that says nothing
    /// about an object, so that a later attempt may succeed.
    fn check(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault>;

    /// Checks an object against its recorded SHA-256, which needs no key. Returns its fault if it is proven corrupt.
    fn check_hash(&mut self, id: &str) -> Option<Fault>;
}

/// The location from which a restore reads backups.
pub enum BackupPlace<'a> {
    Directory(&'a Path),
    /// A target behind a plugin. Its backups are downloaded into `downloads`, which must exist.
    Plugin {
        target: &'a mut dyn Target,
        downloads: &'a Path,
    },
}

/// Finds, downloads and checks the backups for one restore.
pub struct BackupReader<'a> {
    place: BackupPlace<'a>,
    /// A plugin's last listing.
    objects: Vec<ListedObject>,
    /// The ids of the objects in the download directory.
    downloaded: BTreeSet<String>,
    files: BackupFiles,
    /// The ids of the increments and tail segments that have passed their check.
    intact: BTreeSet<String>,
    /// The id and the open file of the last full backup that has passed its check.
    full: Option<(String, RestoreSource)>,
}

/// Tries routes to the requested restore point, until all objects of one can be read. Returns that route, and the
/// inventory that it was chosen from.
///
/// A refusal may offer an earlier state instead. If any object was unreadable, that offer is checked too, so that the
/// refusal names a state that can really be restored.
pub fn find_route(
    source: &mut dyn RouteSource,
    mut request: RestoreRequest,
    unix_ms: u64,
) -> Result<(Route, Inventory), NoRoute> {
    let mut inventory = source.inventory(request.cluster).map_err(Fault::could_not_check)?;
    // The restore point may be from before the cluster was restored from an ancestor's backups.
    if let Some(ancestor) = inventory.ancestor_with(request.point, unix_ms) {
        request.cluster = Some(ancestor);
        inventory = source.inventory(request.cluster).map_err(Fault::could_not_check)?;
    }

    let mut unreadable: Vec<Unreadable> = Vec::new();
    for _ in 0..ROUTES_MAX {
        let outcome = Reading { inventory: &inventory, request, unreadable: &unreadable, unix_ms }.route();
        let to_check = match &outcome {
            Ok(route) => &route.chain,
            Err(refusal) if unreadable.is_empty() || refusal.fallback.is_empty() => return Err(refusal.clone()),
            Err(refusal) => &refusal.fallback,
        };

        match source.check(to_check) {
            Ok(found) if found.is_empty() => {
                if !find_corrupt_header(source, &mut unreadable) {
                    return outcome.map(|route| (route, inventory));
                }
            }
            Ok(found) => {
                unreadable.extend(found);
                inventory = source.inventory(request.cluster).map_err(Fault::could_not_check)?;
            }
            Err(failure) => {
                // An object may have been removed while it was read. Only then can another route help.
                let Ok(newer) = source.inventory(request.cluster) else { return Err(failure.into()) };
                let was_removed = to_check.iter().any(|backup| newer.link(&backup.id).is_none());
                if !was_removed {
                    return Err(failure.into());
                }
                inventory = newer;
            }
        }
    }
    Err(too_many_unreadable(&unreadable).into())
}

/// Checks whether the oldest object that no key opens is corrupt, since a damaged age header looks like another key's.
/// If so, corrects its reason and returns true. Only one object is read, so that a missing key does not cost a download
/// of all backups.
fn find_corrupt_header(source: &mut dyn RouteSource, unreadable: &mut [Unreadable]) -> bool {
    let without_key = unreadable.iter_mut().filter(|failed| failed.reason.kind == FaultKind::KeyMissing);
    let Some(oldest) = without_key.min_by(|one, other| one.backup.order().cmp(&other.backup.order())) else {
        return false;
    };
    let Some(corruption) = source.check_hash(&oldest.backup.id) else { return false };

    oldest.reason = corruption;
    true
}

/// Returns the error of a restore that has tried [`ROUTES_MAX`] routes. It names the first unreadable object.
fn too_many_unreadable(unreadable: &[Unreadable]) -> Fault {
    let Some(Unreadable { backup, reason }) = unreadable.first() else {
        return Fault::could_not_check("too many backups were removed from the target while they were read: try again");
    };
    Fault { kind: reason.kind, text: format!("too many backups can't be read, such as {}: {reason}", backup.id) }
}

impl<'a> BackupReader<'a> {
    /// Makes a reader for the backups in `place`, which decrypts them with `keys`.
    pub fn new(place: BackupPlace<'a>, keys: DecryptionKeys) -> Self {
        let files = BackupFiles::new(DirectoryTarget::new(place.dir()), keys);
        Self { place, objects: Vec::new(), downloaded: BTreeSet::new(), files, intact: BTreeSet::new(), full: None }
    }

    /// Sets when the SHA-256 of a full backup is verified. The default is [`HashTiming::First`].
    #[must_use]
    pub fn with_hash_timing(mut self, timing: HashTiming) -> Self {
        self.files.hash_timing = timing;
        self
    }

    /// Finds a readable route to the requested restore point, and opens it. The error says which backup is unusable, or
    /// which restore points exist.
    ///
    /// `initial_members` are those of the cluster that is to be restored. With them, backups that may belong to another
    /// cluster are refused.
    pub fn restore(
        mut self,
        request: RestoreRequest,
        initial_members: Option<&InitialMembers>,
    ) -> Result<RestoreSource, RestoreError> {
        let found = find_route(&mut self, request, unix_ms());
        let (route, inventory) = found.map_err(|refusal| RestoreError::Backups(refusal.text))?;
        let branch = route.chain[0].branch;

        if let Some(initial_members) = initial_members {
            let reading = Reading { inventory: &inventory, request, unreadable: &[], unix_ms: unix_ms() };
            reading
                .check_is_own(branch, |other| initial_members.are_named_by(other))
                .map_err(|refusal| RestoreError::Backups(refusal.text))?;
        }

        warn_of_others(&inventory, &route, request.flag_style);
        if let Some(moved) = inventory.move_of(branch) {
            warn!("the restored state is not the newest state that was backed up", reason = moved.to_string());
        }

        let mut source = self.open(route, request.point)?;
        let all = &inventory.all_branches;
        let latest_ms = all.iter().map(|listed| listed.newest.taken_ms).max().unwrap_or(0);
        let restored = all.get(branch).expect("a route leads through listed backups");
        let end = SourceEnd { index: restored.newest.index, last_change: restored.last_change };
        source.backups = Some(SourceBackups { branch, directories: all.directories_of_line(branch), latest_ms, end });
        source.highest_revision = inventory.highest_revision;
        Ok(source)
    }

    /// Finds a route that can be read, for [`Self::open`].
    pub fn find(&mut self, request: RestoreRequest) -> Result<Route, NoRoute> {
        find_route(self, request, unix_ms()).map(|(route, _)| route)
    }

    /// Checks one full backup, and returns the route that has only this backup, for [`Self::open`]. Fails if the backup
    /// can't be read.
    pub fn find_full(&mut self, full: &ExistingBackup) -> Result<Route, Fault> {
        // A download needs the plugin's listing.
        self.inventory(None).map_err(Fault::could_not_check)?;

        let route = Route::whole([full]);
        match self.check(&route.chain)?.pop() {
            Some(Unreadable { reason, .. }) => Err(reason.in_backup(&full.id)),
            None => Ok(route),
        }
    }

    /// Opens a route for a restore up to `point`.
    ///
    /// # Panics
    /// Unless the route is the one that [`Self::find`] or [`Self::find_full`] returned last.
    pub fn open(self, route: Route, point: RestorePoint) -> Result<RestoreSource, RestoreError> {
        let (full_id, full) = self.full.expect("the check has opened the route's full backup");
        assert_eq!(full_id, route.chain[0].id, "the route does not begin with the full backup that was checked last");
        self.files.replay(full, route, point)
    }

    /// Downloads the objects of a route that are not downloaded yet. Returns those that can't be read. Does nothing for
    /// backups in a directory.
    fn download(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault> {
        let BackupPlace::Plugin { target, downloads } = &mut self.place else { return Ok(Vec::new()) };

        let wanted: Vec<_> = route.iter().filter(|backup| !self.downloaded.contains(&backup.id)).cloned().collect();
        let form = CopyForm::Compressed(&self.files.keys);
        let copied = fetch::copy_readable(&mut **target, &self.objects, &wanted, downloads, form);

        // Some downloads may be complete even after a failure.
        let mut directory = DirectoryTarget::for_reading(downloads).map_err(Fault::could_not_check)?;
        for copy in directory.list().map_err(Fault::could_not_check)? {
            self.downloaded.insert(copy.meta.id);
        }
        copied
    }

    /// Checks an increment or a tail segment, unless it has passed before. Returns the reason why it is unreadable, or
    /// `None` if it is intact. An error ends the search for a route.
    fn check_increment(&mut self, id: &str) -> Result<Option<Fault>, Fault> {
        if self.intact.contains(id) {
            return Ok(None);
        }
        if let Err(error) = self.files.check_increment(id) {
            return classify_read_error(id, &error).map(Some);
        }

        self.intact.insert(id.to_owned());
        Ok(None)
    }

    /// Opens a full backup, and keeps it open for the restore. Returns the reason why it is unreadable, or `None` if it
    /// was opened. An error ends the search for a route.
    fn check_full(&mut self, id: &str) -> Result<Option<Fault>, Fault> {
        if self.full.as_ref().is_some_and(|(open_id, _)| open_id == id) {
            return Ok(None);
        }

        let fault = match self.files.open_full(id) {
            Ok(source) => {
                self.full = Some((id.to_owned(), source));
                return Ok(None);
            }
            Err(RestoreError::Open(error)) => classify_read_error(id, &error)?,
            Err(RestoreError::NoHash) => Fault::corrupt("the file is truncated"),
            Err(error @ RestoreError::File(_)) => Fault { kind: error.fault_kind(), text: error.to_string() },
            Err(error) if error.is_corruption() => Fault::corrupt(error),
            Err(error) => return Err(Fault::could_not_check(error).in_backup(id)),
        };
        Ok(Some(fault))
    }
}

/// Returns the fault of a backup whose read failed, so that a route can avoid it. Fails instead if the backup is
/// encrypted and no key was given at all.
fn classify_read_error(id: &str, error: &io::Error) -> Result<Fault, Fault> {
    let fault = Fault::of_read(error);
    if encryption::needs_keys(error) { Err(fault.in_backup(id)) } else { Ok(fault) }
}

impl BackupPlace<'_> {
    /// Returns the directory that the files are read from.
    fn dir(&self) -> &Path {
        match self {
            Self::Directory(dir) | Self::Plugin { downloads: dir, .. } => dir,
        }
    }
}

impl RouteSource for BackupReader<'_> {
    fn inventory(&mut self, cluster: Option<u64>) -> Result<Inventory, TargetError> {
        match &mut self.place {
            BackupPlace::Directory(dir) => restore::inventory(dir, cluster),
            BackupPlace::Plugin { target, .. } => {
                self.objects = target.list()?;
                Ok(restore::inventory_in(&mut **target, &self.objects, cluster))
            }
        }
    }

    /// Downloads the objects of a route if necessary, and reads each. Returns those that are unreadable.
    fn check(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault> {
        let mut unreadable = self.download(route)?;
        let not_downloaded: BTreeSet<String> = unreadable.iter().map(|failed| failed.backup.id.clone()).collect();

        self.files.directory = DirectoryTarget::for_reading(self.place.dir()).map_err(Fault::could_not_check)?;
        // A running member may remove files from a backup directory, but not from the downloads.
        if matches!(self.place, BackupPlace::Directory(_)) {
            self.files.hold_open(route);
        }

        for backup in route {
            if not_downloaded.contains(&backup.id) {
                continue;
            }
            let is_full = backup.base.is_none();
            let fault = if is_full { self.check_full(&backup.id)? } else { self.check_increment(&backup.id)? };
            if let Some(reason) = fault {
                unreadable.push(Unreadable { backup: backup.clone(), reason });
            }
        }
        Ok(unreadable)
    }

    fn check_hash(&mut self, id: &str) -> Option<Fault> {
        let corruption = match &mut self.place {
            BackupPlace::Directory(dir) => {
                let mut directory = DirectoryTarget::for_reading(dir).ok()?;
                let objects = directory.list().ok()?;
                Hashes::of(&objects).corruption(&mut directory, id)
            }
            BackupPlace::Plugin { target, .. } => Hashes::of(&self.objects).corruption(&mut **target, id),
        };
        corruption.map(Fault::corrupt)
    }
}
