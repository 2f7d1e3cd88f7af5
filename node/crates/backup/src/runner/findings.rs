//! The knowledge about single backups: their SHA-256, and which are corrupt.
//!
//! A member records its own in the backup state, and shares it by [markers](crate::marker). So it outlasts that
//! member.

use std::collections::BTreeSet;
use std::io;

use kuorum_base::{error, metrics, warn};
use kuorum_state::policy::backup::{ExistingBackup, chain, chain_from};
use kuorum_store::mvcc::revision::Revision;
use serde_json::{Value, json};

use super::BackupRunner;
use crate::encrypted;
use crate::marker::{Marker, MarkerId, MarkerKind};
use crate::state::ReadBack;
use crate::target::{ListedObject, Target};
use crate::writer::BackupError;

/// The corrupt chains that are counted. The backoff between full backups grows no further.
const CHAINS_MAX: usize = 17;

#[derive(Default)]
pub(super) struct Corruption {
    /// The first corrupt backup of the newest chain. That chain is the newest again if the target loses its successor.
    pub(super) first: Option<String>,
    /// Counts that chain, and the corrupt ones right before it that were never found intact.
    pub(super) chains: u32,
}

impl BackupRunner {
    pub(super) fn is_corrupt(&self, id: &str) -> bool {
        self.state.read_back(id) == Some(&ReadBack::Corrupt) || self.listing.markers.has(id, MarkerKind::Corrupt)
    }

    /// Whether a backup is corrupt, or one of its bases.
    pub(super) fn is_in_corrupt_chain(&self, id: &str) -> bool {
        chain(&self.listing.backups, id).into_iter().flatten().any(|backup| self.is_corrupt(&backup.id))
    }

    /// Whether no increment may build on the newest chain.
    pub(super) fn needs_full(&self) -> bool {
        self.state.needs_full() || self.corruption.first.is_some()
    }

    /// The SHA-256 that an object should have, or its leading digits.
    pub(super) fn expected_hash(&self, target: &dyn Target, object: &ListedObject) -> Option<String> {
        let id = &object.meta.id;
        if let Some(ReadBack::Written(sha256)) = self.state.read_back(id) {
            return Some(sha256.clone());
        }
        let listed = self.listing.markers.sha256(id).or(encrypted::hash_in(&object.meta.format));
        target.recorded_hash(id).or(listed.map(str::to_owned))
    }

    /// Records a proof that a backup is corrupt. That ends its chain, and nothing else does.
    pub(super) fn record_corrupt(&mut self, target: &mut dyn Target, id: &str, reason: &str) -> io::Result<()> {
        metrics::get().backups().failures.increment(1);
        error!("the target has corrupted a backup", id = id, reason = reason);
        self.state.note_read_back(id, ReadBack::Corrupt);
        let saved = self.state.write();
        self.refresh_backups();
        self.share_findings(target);
        saved
    }

    /// Call it when the backups have changed.
    pub(super) fn publish_corrupt(&mut self) {
        let ids = self.listing.backups.iter().map(|backup| &backup.id);
        let corrupt = BTreeSet::from_iter(ids.filter(|id| self.is_corrupt(id)).cloned());
        self.corruption = if corrupt.is_empty() { Corruption::default() } else { self.count_chains(&corrupt) };
        self.deps.handle.update(|status| status.corrupt = Vec::from_iter(corrupt));
    }

    fn count_chains(&self, corrupt: &BTreeSet<String>) -> Corruption {
        let backups = &self.listing.backups;
        let mut fulls = Vec::from_iter(backups.iter().filter(|backup| backup.base.is_none()));
        fulls.sort_by_key(|full| full.order());

        let mut corruption = Corruption::default();
        for full in fulls.into_iter().rev().take(CHAINS_MAX) {
            let chain = chain_from(backups, full);
            let Some(first) = chain.iter().find(|backup| corrupt.contains(&backup.id)) else { break };
            corruption.first.get_or_insert_with(|| first.id.clone());
            let was_intact = self.passes_of(chain).next().is_some();
            if was_intact {
                corruption.chains = corruption.chains.max(1);
                break;
            }
            corruption.chains += 1;
        }
        corruption
    }

    /// The markers that say that a chain was intact.
    pub(super) fn passes_of<'a>(
        &'a self,
        chain: impl IntoIterator<Item = &'a ExistingBackup>,
    ) -> impl Iterator<Item = &'a Marker> {
        let markers = chain.into_iter().flat_map(|backup| self.listing.markers.of_backup(&backup.id));
        markers.filter(|marker| marker.id.kind.is_pass())
    }

    /// Writes the markers that the target lacks. After a failure, the next listing tries again.
    pub(super) fn share_findings(&mut self, target: &mut dyn Target) {
        let mut missing = Vec::new();
        for (id, read_back) in self.state.read_backs() {
            let Some(object) = self.listing.object(id) else { continue };
            match read_back {
                ReadBack::Corrupt if !self.listing.markers.has(id, MarkerKind::Corrupt) => {
                    missing.push(self.new_marker(MarkerKind::Corrupt, id, object.meta.revision));
                }
                // A plain backup ends with its hash.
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
                warn!("the marker of a backup can't be written", id = id, error = failure.to_string());
                return;
            }
        }
    }

    fn has_hash(&self, target: &dyn Target, id: &str, sha256: &str) -> bool {
        let mut marked = self.listing.markers.of_backup(id).iter().filter_map(|marker| marker.sha256.as_ref());
        marked.any(|digits| sha256.starts_with(digits)) || target.recorded_hash(id).is_some()
    }

    /// Records that a chain is intact, and removes the markers that this one supersedes.
    pub(super) fn mark_chain(
        &mut self,
        target: &mut dyn Target,
        chain: &[ExistingBackup],
        kind: MarkerKind,
        content: Value,
    ) -> Result<(), BackupError> {
        assert!(kind.is_pass(), "{kind:?} is about one backup");
        let last = chain.last().expect("a chain has a full backup");
        let is_superseded = |old: &&Marker| kind == MarkerKind::Verified || old.id.kind == MarkerKind::Read;
        let superseded = Vec::from_iter(self.passes_of(chain).filter(is_superseded).map(|old| old.id.to_string()));
        self.write_marker(target, self.new_marker(kind, &last.id, last.revision), content)?;
        // A leftover marker is harmless.
        self.remove(target, &superseded);
        Ok(())
    }

    fn new_marker(&self, kind: MarkerKind, base: &str, revision: i64) -> Marker {
        let id = MarkerId { at_ms: self.deps.unix_ms(), revision: Revision(revision), kind };
        Marker { id, base: base.to_owned(), sha256: None, successor: None }
    }

    /// `content` is a JSON object, for people.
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
        self.write(target, "", |writer| writer.marker(&marker, &content.to_string()))
    }
}
