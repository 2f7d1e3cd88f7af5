//! Chooses the backups behind delete markers that a reader gets to see. A running member sees none.
//!
//! Members hide expired backups too, and those should stay hidden. But they never delete these, so somebody else has:
//!
//! - a backup after the last visible full one. If none is visible, expired ones may return too.
//! - a backup that is still locked
//! - the base of a backup that stays
//! - a piece whose entries no increment has
//!
//! Removed pieces may leave 17,000 delete markers a day. So a large bucket is searched by days, newest first: after the
//! newest visible backup, before the oldest one, and where a base is missing.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_plugin_folders::{folder_of, is_id};
use kuorum_plugin_sdk::{Failure, backup_target::ListedBlob, host::log};

use crate::{
    bucket::Bucket,
    name::{self, Kind},
    versions::{Versions, day_of},
};

/// Locks end in the order of the backups, unless `lock.days` was lowered. So the search ends at this many unlocked chains.
const UNLOCKED_CHAINS_MAX: usize = 3;

/// The names of blobs, by their ids.
type Names<'a> = BTreeMap<&'a str, &'a str>;

/// The content of an ordinary listing.
struct Visible<'a> {
    /// The ids of all blobs and folders.
    ids: BTreeSet<&'a str>,
    backups: Names<'a>,
}

struct Search<'a> {
    visible: &'a Visible<'a>,
    versions: Versions<'a>,
    /// The days that may have deleted backups which were not read.
    unread_days: BTreeSet<String>,
}

/// The deleted blobs to add to a listing. A failed search does not keep a reader from the visible ones.
pub(crate) fn list(bucket: &Bucket, listed: &[ListedBlob]) -> Result<Vec<ListedBlob>, Failure> {
    let visible = &Visible::of(listed);
    let search = Search { visible, versions: Versions::new(bucket), unread_days: BTreeSet::new() };
    match search.run() {
        Ok(blobs) => {
            if !blobs.is_empty() {
                let message = "backups were deleted, and are read from the versions behind their delete markers; \
                               `kuorum backup copy` saves them from the bucket's lifecycle rules";
                log::warn(message, &[("objects", &blobs.len().to_string())]);
            }
            Ok(blobs)
        }
        Err(failure) if failure.is_transient() && !visible.is_whole() => Err(failure),
        // Most keys may not list versions, and nothing points to a deletion.
        Err(Failure::Permanent(_)) if visible.is_whole() && bucket.0.lock.is_none() => Ok(Vec::new()),
        Err(failure) => {
            log::warn("if backups were deleted, they can't be found", &[("reason", &failure.to_string())]);
            Ok(Vec::new())
        }
    }
}

/// The deleted blobs whose names begin with `prefix`.
pub(crate) fn find(bucket: &Bucket, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
    let mut versions = Versions::new(bucket);
    versions.read_blobs(prefix, "")?;
    Ok(versions.found.into_values().collect())
}

impl<'a> Visible<'a> {
    fn of(listed: &'a [ListedBlob]) -> Self {
        let ids = listed.iter().map(|blob| folder_of(&blob.key).unwrap_or_else(|| name::id(&blob.name)));
        Self { ids: ids.collect(), backups: backups(listed) }
    }

    fn last_full(&self) -> Option<&str> {
        self.ids.iter().copied().rfind(|id| name::is_id_of_full(id))
    }

    fn missing_bases(&self) -> impl Iterator<Item = &str> {
        self.backups.values().filter_map(|name| name::base(name)).filter(|base| !self.ids.contains(base))
    }

    fn is_whole(&self) -> bool {
        self.last_full().is_some() && self.missing_bases().next().is_none()
    }
}

impl Search<'_> {
    fn run(mut self) -> Result<Vec<ListedBlob>, Failure> {
        if !self.versions.read_if_few()? {
            self.versions.read_days()?;
            self.unread_days.clone_from(&self.versions.days);
            self.read_backups()?;
            self.read_last_pieces()?;
        }

        let mut wanted = self.wanted_chain_ends();
        wanted.extend(self.visible.missing_bases().map(str::to_owned));
        let mut blobs = self.with_bases(wanted)?;
        let markers = self.wanted_markers(&blobs);
        blobs.extend(self.wanted_pieces(&blobs));
        blobs.extend(markers);
        Ok(blobs)
    }

    /// An object that was overwritten has a noncurrent version too.
    fn hidden(&self) -> impl Iterator<Item = &ListedBlob> {
        self.versions.found.values().filter(|blob| !self.visible.ids.contains(name::id(&blob.name)))
    }

    /// Reads the days after the visible backups, and those before them until the locks end.
    fn read_backups(&mut self) -> Result<(), Failure> {
        let oldest = self.visible.backups.keys().next().copied();
        let newest = self.visible.backups.keys().next_back().copied().unwrap_or_default();
        for day in self.unread_days.clone().iter().rev().map(String::as_str) {
            if oldest.is_some_and(|oldest| day > oldest) {
                if day >= day_of(newest) {
                    self.versions.read_backups(day, newest)?;
                }
                continue;
            }
            if self.versions.is_half_spent() {
                let message = "the bucket has so many versions that older deleted backups are left out";
                log::warn(message, &[("through", day.trim_end_matches('T'))]);
                break;
            }

            self.read_day(day)?;
            let first = backups(self.hidden()).into_keys().next().filter(|id| id.starts_with(day));
            if first.is_some_and(|id| !self.is_locked(id)) {
                break;
            }
        }
        Ok(())
    }

    fn read_day(&mut self, day: &str) -> Result<(), Failure> {
        if self.unread_days.remove(day) {
            self.versions.read_backups(day, "")?;
        }
        Ok(())
    }

    /// Begins one backup before the last, since the clocks of members differ.
    fn read_last_pieces(&mut self) -> Result<(), Failure> {
        let mut known = backups(self.hidden());
        known.extend(&self.visible.backups);
        let Some(after) = known.into_keys().rev().take(2).min().map(str::to_owned) else { return Ok(()) };

        for day in self.versions.days.clone().range(day_of(&after).to_owned()..) {
            self.versions.read_blobs(day, &after)?;
        }
        Ok(())
    }

    fn is_locked(&self, id: &str) -> bool {
        self.versions.is_locked(&self.versions.found[id]).unwrap_or_else(|failure| {
            log::warn("a deleted backup may still be locked", &[("id", id), ("reason", &failure.to_string())]);
            false
        })
    }

    /// The ids of the hidden backups that have not expired, and that no other hidden one builds on.
    fn wanted_chain_ends(&self) -> Vec<String> {
        let hidden = backups(self.hidden());
        let bases: BTreeSet<&str> = hidden.values().filter_map(|name| name::base(name)).collect();
        let last_full = self.visible.last_full().unwrap_or_default();

        let mut wanted = Vec::new();
        let mut unlocked = 0;
        for id in hidden.into_keys().rev().filter(|id| !bases.contains(id)) {
            if id > last_full || self.is_locked(id) {
                wanted.push(id.to_owned());
                continue;
            }
            unlocked += 1;
            if unlocked == UNLOCKED_CHAINS_MAX {
                break;
            }
        }
        wanted
    }

    /// Takes the versions of some backups, and of their hidden bases.
    fn with_bases(&mut self, mut ids: Vec<String>) -> Result<Vec<ListedBlob>, Failure> {
        let mut blobs = Vec::new();
        while let Some(id) = ids.pop() {
            if !self.versions.found.contains_key(&id) {
                self.read_day(day_of(&id))?;
            }
            let Some(blob) = self.versions.found.remove(&id) else { continue };
            ids.extend(name::base(&blob.name).filter(|base| !self.visible.ids.contains(base)).map(str::to_owned));
            blobs.push(blob);
        }
        Ok(blobs)
    }

    /// The hidden markers of the `recovered` backups. One may say that its backup is corrupt.
    fn wanted_markers(&self, recovered: &[ListedBlob]) -> Vec<ListedBlob> {
        let bases = backups(recovered);
        let markers = self.hidden().filter(|blob| name::kind(&blob.name) == Kind::Marker);
        markers.filter(|blob| name::base(&blob.name).is_some_and(|base| bases.contains_key(base))).cloned().collect()
    }

    /// The hidden pieces after the last backup of a branch, and those between a `recovered` backup and the next chain.
    fn wanted_pieces(&self, recovered: &[ListedBlob]) -> Vec<ListedBlob> {
        let names = recovered.iter().map(|blob| blob.name.as_str()).chain(self.visible.backups.values().copied());
        let ends: BTreeMap<_, _> = names.map(|name| ((name::branch(name), name::raft_index(name)), name)).collect();

        let mut pieces = Vec::new();
        for piece in self.hidden().filter(|blob| name::kind(&blob.name) == Kind::Piece) {
            let branch = name::branch(&piece.name);
            let end = (branch, name::raft_index(&piece.name));
            let Some((_, before)) = ends.range((branch, None)..end).next_back() else { continue };
            let is_wanted = match ends.range(end..=(branch, Some(u64::MAX))).next() {
                Some((_, next)) => name::kind(next) == Kind::Full && !self.visible.ids.contains(name::id(before)),
                None => true,
            };
            if is_wanted {
                pieces.push(piece.clone());
            }
        }
        pieces
    }
}

/// The full backups and increments among some blobs.
fn backups<'a>(blobs: impl IntoIterator<Item = &'a ListedBlob>) -> Names<'a> {
    let named = blobs.into_iter().map(|blob| (name::id(&blob.name), blob.name.as_str()));
    named.filter(|(id, name)| is_id(id) && matches!(name::kind(name), Kind::Full | Kind::Increment)).collect()
}
