//! Findings about single backups: the SHA-256 of each, and which are corrupt.
//!
//! A member records its own findings in the backup state. It also writes them to the target as
//! [markers](crate::marker), so that they outlast the member. A pass marker says that a chain was found intact.

use std::collections::BTreeSet;
use std::io;

use kuorum_base::{error, metrics, warn};
use kuorum_state::policy::backup::{ExistingBackup, chain, chain_from};
use kuorum_store::mvcc::revision::Revision;
use serde_json::{Value, json};

use super::BackupRunner;
use crate::marker::{Marker, MarkerId, MarkerKind};
use crate::state::ReadBack;
use crate::tail_handle::Unusable;
use crate::target::{ListedObject, Target};
use crate::writer::BackupError;

/// The corrupt chains that are counted. The backoff between full backups grows no further.
const CHAINS_MAX: usize = 17;

#[derive(Default)]
pub(super) struct Corruption {
    /// The first corrupt backup of the newest chain. That chain is the newest again if the target loses its successor.
    pub(super) first: Option<String>,
    /// The number of corrupt chains in a row: the newest, and those right before it that were never found intact.
    pub(super) chains: u32,
}

impl BackupRunner {
    /// Returns true if this member or a marker in the target knows the backup to be corrupt.
    pub(super) fn is_corrupt(&self, id: &str) -> bool {
        self.state.read_back(id) == Some(&ReadBack::Corrupt) || self.listing.markers.has(id, MarkerKind::Corrupt)
    }

    /// Returns true if the backup is corrupt, or a backup that it builds on is.
    pub(super) fn is_in_corrupt_chain(&self, id: &str) -> bool {
        let Some(chain) = chain(&self.listing.backups, id) else { return false };
        chain.iter().any(|backup| self.is_corrupt(&backup.id))
    }

    /// Returns true if the next backup must be a full one, because no increment may build on the newest chain.
    pub(super) fn needs_full(&self) -> bool {
        self.state.needs_full() || self.corruption.first.is_some()
    }

    /// Returns the SHA-256 that an object should have, or its leading digits, in hex. `None` if nobody has recorded it.
    pub(super) fn expected_hash(&self, target: &dyn Target, object: &ListedObject) -> Option<String> {
        let id = &object.meta.id;
        if let Some(ReadBack::Written(sha256)) = self.state.read_back(id) {
            return Some(sha256.clone());
        }

        let listed = self.listing.markers.sha256(id).or(crate::format::hash_in(&object.meta.format));
        target.recorded_hash(id).or(listed.map(str::to_owned))
    }

    /// Records that a backup is proven corrupt, and marks it in the target. Only such a proof ends a chain.
    pub(super) fn record_corrupt(&mut self, target: &mut dyn Target, id: &str, reason: &str) -> io::Result<()> {
        metrics::get().backups().failures.increment(1);
        error!("a backup is corrupt in the target: check the target's storage", id = id, reason = reason);

        // The finding takes effect even if the state file can't be written.
        self.state.note_read_back(id, ReadBack::Corrupt);
        let saved = self.state.write();
        self.refresh_backups();
        self.share_findings(target);
        saved
    }

    /// Works out which listed backups are corrupt, and publishes them. Call it when the backups have changed.
    pub(super) fn publish_corrupt(&mut self) {
        let ids = self.listing.backups.iter().map(|backup| &backup.id);
        let corrupt: BTreeSet<String> = ids.filter(|id| self.is_corrupt(id)).cloned().collect();

        self.corruption = if corrupt.is_empty() { Corruption::default() } else { self.count_corrupt_chains(&corrupt) };
        self.deps.handle.tail.set_unusable(Unusable::Corrupt, self.corruption.first.is_some());
        self.deps.handle.update(|status| status.corrupt = corrupt.into_iter().collect());
    }

    /// Counts the chains in a row that have one of the `corrupt` backups, from the newest chain backwards.
    fn count_corrupt_chains(&self, corrupt: &BTreeSet<String>) -> Corruption {
        let backups = &self.listing.backups;
        let mut fulls: Vec<&ExistingBackup> = backups.iter().filter(|backup| backup.base.is_none()).collect();
        fulls.sort_by_key(|full| full.order());

        let mut corruption = Corruption::default();
        for full in fulls.into_iter().rev().take(CHAINS_MAX) {
            let chain = chain_from(backups, full);
            let Some(first_corrupt) = chain.iter().find(|backup| corrupt.contains(&backup.id)) else { break };
            if corruption.first.is_none() {
                corruption.first = Some(first_corrupt.id.clone());
            }

            // A chain that was once intact ends the row. It counts only if it is the newest.
            let was_intact = self.pass_markers(chain).next().is_some();
            if was_intact {
                corruption.chains = corruption.chains.max(1);
                break;
            }
            corruption.chains += 1;
        }
        corruption
    }

    /// Returns the markers which say that the chain was found intact.
    pub(super) fn pass_markers<'a>(
        &'a self,
        chain: impl IntoIterator<Item = &'a ExistingBackup>,
    ) -> impl Iterator<Item = &'a Marker> {
        let markers = chain.into_iter().flat_map(|backup| self.listing.markers.of_backup(&backup.id));
        markers.filter(|marker| marker.id.kind.is_pass())
    }

    /// Writes a marker for each finding of this member that the target does not have yet. After a failure, the next
    /// listing tries again.
    pub(super) fn share_findings(&mut self, target: &mut dyn Target) {
        let mut missing = Vec::new();
        for (id, read_back) in self.state.read_backs() {
            let Some(object) = self.listing.object(id) else { continue };
            match read_back {
                ReadBack::Corrupt if !self.listing.markers.has(id, MarkerKind::Corrupt) => {
                    missing.push(self.new_marker(MarkerKind::Corrupt, id, object.meta.revision));
                }
                // An unencrypted backup ends with its own hash, so it needs no marker.
                ReadBack::Written(sha256) if object.is_encrypted() && !self.has_hash(target, id, sha256) => {
                    let marker = self.new_marker(MarkerKind::Sha256, id, object.meta.revision);
                    missing.push(Marker { sha256: Some(sha256.clone()), ..marker });
                }
                ReadBack::Corrupt | ReadBack::Written(_) | ReadBack::Sound => {}
            }
        }

        for marker in missing {
            let id = marker.base.clone();
            if let Err(failure) = self.write_marker(target, marker, json!({})) {
                warn!(
                    "the result of a backup's check can't be written to the target",
                    id = id,
                    error = failure.to_string()
                );
                return;
            }
        }
    }

    /// Returns true if the target already has a record of the backup's SHA-256, in a marker or of its own.
    fn has_hash(&self, target: &dyn Target, id: &str, sha256: &str) -> bool {
        let mut marked = self.listing.markers.of_backup(id).iter().filter_map(|marker| marker.sha256.as_ref());
        marked.any(|digits| sha256.starts_with(digits)) || target.recorded_hash(id).is_some()
    }

    /// Records in the target that a full backup and its increments were found intact, and deletes the markers that this
    /// pass marker supersedes.
    pub(super) fn mark_chain(
        &mut self,
        target: &mut dyn Target,
        chain: &[ExistingBackup],
        kind: MarkerKind,
        content: Value,
    ) -> Result<(), BackupError> {
        assert!(kind.is_pass(), "a {kind:?} marker is about one backup, and not about a chain");
        let last = chain.last().expect("a chain has a full backup");

        let mut superseded = Vec::new();
        for old in self.pass_markers(chain) {
            // Markers of corruption and of hashes must stay as long as their backup.
            assert!(old.id.kind.is_pass(), "marker {} is not a pass marker, and must not be deleted", old.id);
            // A verification proves more than a read, so a read supersedes only reads.
            if kind == MarkerKind::Verified || old.id.kind == MarkerKind::Read {
                superseded.push(old.id.to_string());
            }
        }

        let marker = self.new_marker(kind, &last.id, last.revision);
        self.write_marker(target, marker, content)?;
        // A refusal is ignored, because a leftover marker is harmless.
        self.delete_objects(target, &superseded);
        Ok(())
    }

    /// Returns the markers that keep backups verified once the `expired` ones are deleted. A chain has its marker on
    /// its last verified backup, so the marker must move if only the end of the chain goes.
    pub(super) fn inherited_markers(&self, expired: &[String]) -> Vec<Marker> {
        let expired: BTreeSet<&String> = expired.iter().collect();
        let mut inherited = Vec::new();
        for id in &expired {
            let markers = self.listing.markers.of_backup(id);
            let Some(old) = markers.iter().find(|marker| marker.id.kind == MarkerKind::Verified) else { continue };
            let chain = chain(&self.listing.backups, id).unwrap_or_default();
            let Some(heir) = chain.into_iter().rfind(|backup| !expired.contains(&backup.id)) else { continue };

            if heir.is_verified && !self.listing.markers.has(&heir.id, MarkerKind::Verified) {
                // The marker keeps its date, since nothing was read anew.
                let id = MarkerId { revision: Revision(heir.revision), ..old.id };
                inherited.push(Marker { id, base: heir.id.clone(), sha256: None, successor: None });
            }
        }
        inherited
    }

    /// Writes markers. Returns those that the target has refused, and logs them.
    pub(super) fn write_inherited(&mut self, target: &mut dyn Target, markers: Vec<Marker>) -> Vec<Marker> {
        let mut refused = Vec::new();
        for marker in markers {
            if let Err(failure) = self.write_marker(target, marker.clone(), json!({})) {
                warn!(
                    "the result of a backup's check can't be written to the target",
                    id = marker.base.as_str(),
                    error = failure.to_string()
                );
                refused.push(marker);
            }
        }
        refused
    }

    fn new_marker(&self, kind: MarkerKind, base: &str, revision: i64) -> Marker {
        let id = MarkerId { at_ms: self.deps.unix_ms(), revision: Revision(revision), kind };
        Marker { id, base: base.to_owned(), sha256: None, successor: None }
    }

    /// Writes a marker under an id that is not in use. `content` is a JSON object for people, and gets this member's
    /// id.
    fn write_marker(
        &mut self,
        target: &mut dyn Target,
        mut marker: Marker,
        mut content: Value,
    ) -> Result<(), BackupError> {
        // A full backup and the increment before it have the same revision.
        while self.listing.object(&marker.id.to_string()).is_some() {
            marker.id.at_ms += 1;
        }

        content["member"] = self.deps.settings.member_id.to_string().into();
        self.upload(target, "", |writer| writer.marker(&marker, &content.to_string()))
    }
}
