//! Reads backups and tail segments back from the target, and checks their SHA-256. That needs no key and no disk space,
//! so any member can do it.

use std::collections::BTreeSet;

use kuorum_base::copy::pace::Steps;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::content_check::find_corruption;
use crate::decision::reading::{FlagStyle, Reading, RestoreRequest};
use crate::restore::inventory_of;
use crate::restore_point::RestorePoint;
use crate::tail::continuity;
use crate::target::{ListedObject, Target};

/// An object that was not found intact.
pub(super) struct Finding {
    pub(super) id: String,
    pub(super) fault: Fault,
}

impl BackupRunner {
    /// Returns the ids that a restore of the newest state reads besides `chain`: the tail segments, and perhaps the
    /// last increments of the previous chain.
    pub(super) fn rest_of_route(&self, chain: &[ExistingBackup]) -> Vec<String> {
        if self.tailing.is_empty() && continuity::base(&self.listing.backups) == self.listing.newest.as_ref() {
            return Vec::new();
        }

        let cluster = Some(self.listing.branch);
        let inventory = &inventory_of(&self.listing.objects, cluster);
        let request = RestoreRequest { point: RestorePoint::Newest, cluster, flag_style: FlagStyle::Restore };
        let reading = Reading { inventory, request, unreadable: &[], unix_ms: self.deps.unix_ms() };
        let route = match reading.route() {
            Ok(route) => route.chain,
            Err(refusal) => refusal.fallback,
        };

        let in_chain: BTreeSet<&String> = chain.iter().map(|backup| &backup.id).collect();
        let own = route.into_iter().filter(|backup| backup.branch == self.listing.branch);
        own.map(|backup| backup.id).filter(|id| !in_chain.contains(id)).collect()
    }

    /// Reads those of the objects that are still listed, and returns a finding for each that is not proven intact.
    /// Stops at the first download that fails.
    pub(super) fn reread(&mut self, target: &mut dyn Target, ids: &[String]) -> Vec<Finding> {
        let mut objects = Vec::new();
        for id in ids {
            if let Some(object) = self.listing.object(id) {
                objects.push((object.clone(), self.expected_hash(target, object)));
            }
        }
        if objects.is_empty() {
            return Vec::new();
        }

        self.beside_increments(&Steps::default(), || {
            let mut findings = Vec::new();
            for (object, sha256) in objects {
                let Err(fault) = check_object(target, &object, sha256.as_deref()) else { continue };
                let has_download_failed = fault.kind == FaultKind::CouldNotCheck;
                findings.push(Finding { id: object.meta.id, fault });
                if has_download_failed {
                    break;
                }
            }
            findings
        })
    }
}

/// Downloads an object, and checks its SHA-256. An encrypted object can be checked only against a known `sha256`.
fn check_object(target: &mut dyn Target, object: &ListedObject, sha256: Option<&str>) -> Result<(), Fault> {
    if let Some(reason) = find_corruption(target, object, sha256).map_err(Fault::could_not_check)? {
        return Err(Fault::corrupt(reason));
    }

    if sha256.is_none() && object.is_encrypted() {
        let text = "the file is encrypted, and no member has its key or its SHA-256 to check it".to_owned();
        return Err(Fault { kind: FaultKind::KeyMissing, text });
    }
    Ok(())
}
