//! Reads backups and pieces, and checks their SHA-256. That needs no key and no disk space, so any member can do it.

use std::collections::BTreeSet;

use kuorum_base::copy::pace::Steps;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use crate::content_check::find_corruption;
use crate::decision::reading::{FlagStyle, Reading, RestorePoint, RestoreRequest};
use crate::restore::inventory_of;
use crate::tail::continuity;
use crate::target::{ListedObject, Target};

/// An object that was not found intact.
pub(super) struct Finding {
    pub(super) id: String,
    pub(super) fault: Fault,
}

impl BackupRunner {
    /// The ids that a restore of the newest state reads besides this chain: the tail, and perhaps the last increments
    /// of the previous chain.
    pub(super) fn rest_of_route(&self, chain: &[ExistingBackup]) -> Vec<String> {
        if self.tailing.is_empty() && continuity::base(&self.listing.backups) == self.listing.newest.as_ref() {
            return Vec::new();
        }
        let cluster = Some(self.listing.branch);
        let inventory = &inventory_of(&self.listing.objects, cluster);
        let request = RestoreRequest { point: RestorePoint::Newest, cluster, flag_style: FlagStyle::Restore };
        let route = match (Reading { inventory, request, unreadable: &[], unix_ms: self.deps.unix_ms() }).route() {
            Ok(route) => route.chain,
            Err(refusal) => refusal.fallback,
        };

        let in_chain = BTreeSet::from_iter(chain.iter().map(|backup| &backup.id));
        let own = route.into_iter().filter(|backup| backup.branch == self.listing.branch);
        own.map(|backup| backup.id).filter(|id| !in_chain.contains(id)).collect()
    }

    /// Reads those of these objects that are still listed. Stops at the first that the target does not hand out.
    pub(super) fn reread(&mut self, target: &mut dyn Target, ids: &[String]) -> Vec<Finding> {
        let listed = ids.iter().filter_map(|id| self.listing.object(id));
        let objects = Vec::from_iter(listed.map(|object| (object.clone(), self.expected_hash(target, object))));
        if objects.is_empty() {
            return Vec::new();
        }
        self.beside_increments(&Steps::default(), || {
            let mut findings = Vec::new();
            for (object, sha256) in objects {
                let Err(fault) = check(target, &object, sha256.as_deref()) else { continue };
                let is_unread = fault.kind == FaultKind::CouldNotCheck;
                findings.push(Finding { id: object.meta.id, fault });
                if is_unread {
                    break;
                }
            }
            findings
        })
    }
}

fn check(target: &mut dyn Target, object: &ListedObject, sha256: Option<&str>) -> Result<(), Fault> {
    if let Some(reason) = find_corruption(target, object, sha256).map_err(Fault::could_not_check)? {
        return Err(Fault::corrupt(reason));
    }
    if sha256.is_none() && object.is_encrypted() {
        let text = "it is encrypted, and no member knows its key or its SHA-256".to_owned();
        return Err(Fault { kind: FaultKind::KeyMissing, text });
    }
    Ok(())
}
