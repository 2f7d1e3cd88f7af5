//! Finds a route that can be read, and opens it for a restore.
//!
//! Only reading an object shows that it is corrupt. So each object of a route is checked before the replay begins. If
//! one fails, the target is listed again, and the [route](crate::decision::reading) is chosen anew without it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_snapshot::encryption::{self, DecryptionKeys};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_snapshot::{RestoreError, RestoreSource};
use kuorum_state::policy::backup::ExistingBackup;

use crate::decision::reading::{NoRoute, Reading, RestorePoint, RestoreRequest, Route, Unreadable};
use crate::directory::DirectoryTarget;
use crate::fetch::{self, CopyForm};
use crate::inventory::Inventory;
use crate::replay::{BackupFiles, HashTiming};
use crate::restore::{self, warn_of_others};
use crate::survey::InitialMembers;
use crate::target::{ListedObject, Target};

/// The most routes that are tried. Each lacks at least one object of those before.
const ROUTES_MAX: usize = 32;

/// The backups that a restore tries.
pub trait RouteSource {
    /// Lists the target anew. The error is a message for the user, like the next.
    fn inventory(&mut self, cluster: Option<u64>) -> Result<Inventory, String>;
    /// Reads the objects of a route, and returns those that are of no use. Fails if a later attempt may succeed.
    fn check(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault>;
}

pub enum BackupPlace<'a> {
    Directory(&'a Path),
    /// Its backups are downloaded into an existing directory.
    Plugin {
        target: &'a mut dyn Target,
        downloads: &'a Path,
    },
}

pub struct BackupReader<'a> {
    place: BackupPlace<'a>,
    /// A plugin's last listing.
    objects: Vec<ListedObject>,
    downloaded: BTreeSet<String>,
    files: BackupFiles,
    /// The increments and pieces that have passed their check.
    sound: BTreeSet<String>,
    /// The last full backup that has, by id.
    full: Option<(String, RestoreSource)>,
}

/// Tries routes until one can be read. If it has to refuse after that, it has read the state that it offers instead.
pub fn find_route(
    source: &mut dyn RouteSource,
    mut request: RestoreRequest,
    unix_ms: u64,
) -> Result<(Route, Inventory), NoRoute> {
    let mut unreadable: Vec<Unreadable> = Vec::new();
    let mut inventory = source.inventory(request.cluster)?;
    if let Some(ancestor) = inventory.ancestor_with(request.point, unix_ms) {
        request.cluster = Some(ancestor);
        inventory = source.inventory(request.cluster)?;
    }
    for _ in 0..ROUTES_MAX {
        let outcome = Reading { inventory: &inventory, request, unreadable: &unreadable, unix_ms }.route();
        let route = match &outcome {
            Ok(route) => &route.chain,
            Err(refusal) if unreadable.is_empty() || refusal.fallback.is_empty() => return Err(refusal.clone()),
            Err(refusal) => &refusal.fallback,
        };
        match source.check(route) {
            Ok(found) if found.is_empty() => return outcome.map(|route| (route, inventory)),
            Ok(found) => {
                unreadable.extend(found);
                inventory = source.inventory(request.cluster)?;
            }
            // The failure may come from an object that was removed while it was read.
            Err(failure) => match source.inventory(request.cluster) {
                Ok(newer) if route.iter().any(|backup| newer.link(&backup.id).is_none()) => inventory = newer,
                Ok(_) | Err(_) => return Err(failure.into()),
            },
        }
    }
    let first = unreadable.first().map(|first| format!(", such as {}: {}", first.backup.id, first.reason));
    let text = format!("too many backups can't be read{}", first.unwrap_or_default());
    let kind = unreadable.first().map_or(FaultKind::CouldNotCheck, |first| first.reason.kind);
    Err(Fault { kind, text }.into())
}

impl<'a> BackupReader<'a> {
    pub fn new(place: BackupPlace<'a>, keys: DecryptionKeys) -> Self {
        let files = BackupFiles::new(DirectoryTarget::new(place.dir()), keys);
        Self { place, objects: Vec::new(), downloaded: BTreeSet::new(), files, sound: BTreeSet::new(), full: None }
    }

    #[must_use]
    pub fn with_hash_timing(mut self, timing: HashTiming) -> Self {
        self.files.hash_timing = timing;
        self
    }

    /// Opens the backups for a restore. The error says which backup is unusable, or which restore points exist.
    /// `initial_members` are those of the cluster that is to be restored.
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
            warn!("this is not the newest state that was backed up", reason = moved.to_string());
        }

        let mut source = self.open(route, request.point)?;
        source.branch = Some(branch);
        source.highest_revision = inventory.highest_revision;
        Ok(source)
    }

    /// Finds a route that can be read, for [`Self::open`].
    pub fn find(&mut self, request: RestoreRequest) -> Result<Route, NoRoute> {
        find_route(self, request, unix_ms()).map(|(route, _)| route)
    }

    /// Like [`Self::find`], for one full backup alone.
    pub fn find_full(&mut self, full: &ExistingBackup) -> Result<Route, String> {
        let route = Route::whole([full]);
        self.inventory(None)?;
        match self.check(&route.chain).map_err(|fault| fault.to_string())?.pop() {
            Some(Unreadable { reason, .. }) => Err(format!("backup {}: {reason}", full.id)),
            None => Ok(route),
        }
    }

    /// Opens the route that was found last.
    pub fn open(self, route: Route, point: RestorePoint) -> Result<RestoreSource, RestoreError> {
        let full = self.full.filter(|(id, _)| *id == route.chain[0].id);
        self.files.replay(full.expect("the check has opened the route's full backup").1, route, point)
    }

    /// Returns the objects that can't be downloaded.
    fn download(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault> {
        let BackupPlace::Plugin { target, downloads } = &mut self.place else { return Ok(Vec::new()) };
        let wanted = Vec::from_iter(route.iter().filter(|backup| !self.downloaded.contains(&backup.id)).cloned());
        let form = CopyForm::Compressed(&self.files.keys);
        let copied = fetch::copy_readable(&mut **target, &self.objects, &wanted, downloads, form);
        // Also after a failure, some have arrived.
        let arrived = DirectoryTarget::for_reading(downloads).and_then(|mut copies| copies.list());
        self.downloaded.extend(arrived.map_err(Fault::could_not_check)?.into_iter().map(|copy| copy.meta.id));
        copied
    }

    /// The reason why an object of the route is of no use.
    fn fault_of(&mut self, backup: &ExistingBackup) -> Result<Option<Fault>, Fault> {
        let of_io = |error: io::Error| match encryption::needs_keys(&error) {
            true => Err(Fault::of_read(&error).in_backup(&backup.id)),
            false => Ok(Some(Fault::of_read(&error))),
        };
        if backup.base.is_some() {
            if !self.sound.contains(&backup.id)
                && let Err(error) = self.files.check_increment(&backup.id)
            {
                return of_io(error);
            }
            self.sound.insert(backup.id.clone());
        } else if self.full.as_ref().is_none_or(|(id, _)| *id != backup.id) {
            match self.files.open_full(&backup.id) {
                Ok(source) => self.full = Some((backup.id.clone(), source)),
                Err(RestoreError::Open(error)) => return of_io(error),
                Err(RestoreError::NoHash) => return Ok(Some(Fault::corrupt("it is cut short"))),
                Err(error @ RestoreError::File(_)) => {
                    return Ok(Some(Fault { kind: error.fault_kind(), text: error.to_string() }));
                }
                Err(error) if error.is_corruption() => return Ok(Some(Fault::corrupt(error))),
                Err(error) => return Err(Fault::could_not_check(error).in_backup(&backup.id)),
            }
        }
        Ok(None)
    }
}

impl BackupPlace<'_> {
    /// The directory that the files are read from.
    fn dir(&self) -> &Path {
        match self {
            Self::Directory(dir) | Self::Plugin { downloads: dir, .. } => dir,
        }
    }
}

impl RouteSource for BackupReader<'_> {
    fn inventory(&mut self, cluster: Option<u64>) -> Result<Inventory, String> {
        let listed = match &mut self.place {
            BackupPlace::Directory(dir) => restore::inventory(dir, cluster),
            BackupPlace::Plugin { target, .. } => target.list().map(|objects| {
                self.objects = objects;
                restore::inventory_in(&mut **target, &self.objects, cluster)
            }),
        };
        listed.map_err(|error| error.to_string())
    }

    fn check(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault> {
        let mut unreadable = self.download(route)?;
        let failed: BTreeSet<String> = unreadable.iter().map(|failed| failed.backup.id.clone()).collect();
        self.files.directory = DirectoryTarget::for_reading(self.place.dir()).map_err(Fault::could_not_check)?;
        if matches!(self.place, BackupPlace::Directory(_)) {
            self.files.hold(route);
        }
        for backup in route.iter().filter(|backup| !failed.contains(&backup.id)) {
            unreadable.extend(self.fault_of(backup)?.map(|reason| Unreadable { backup: backup.clone(), reason }));
        }
        Ok(unreadable)
    }
}
