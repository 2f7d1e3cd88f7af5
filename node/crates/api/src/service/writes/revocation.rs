//! Checks a client's revocation of a lease as plain deletes of its keys.

use kuorum_plugin_host::{Impact, Op};
use kuorum_policy::loaded_plugins::admission::{Preconditions, RetainedValues};
use kuorum_policy::loaded_plugins::reader::impact_in;
use kuorum_state::cluster::Feature;
use kuorum_state::command::AdmissionStamp;
use kuorum_state::lease::{LeaseId, keys_digest};
use kuorum_state::refusal::Refusal;

use super::{AdmissionCheck, CHECKED_OPERATIONS_MAX};
use crate::service::{Node, Result};

/// The keys in one call of a plugin. A lease may have millions, and a call has limits.
const CALL_KEYS_MAX: usize = 1_024;
/// A larger lease is checked in the thread pool.
const INLINE_KEYS_MAX: usize = 128;

/// Marks a revocation as a client's. Below the feature level, apply can't validate it.
pub(super) fn stamp(node: &Node, stamp: AdmissionStamp) -> AdmissionStamp {
    match node.members.level().require(Feature::CheckedRevocations) {
        Ok(()) => AdmissionStamp { lease_keys: stamp.lease_keys.or(Some(0)), ..stamp },
        Err(_) => AdmissionStamp::default(),
    }
}

impl AdmissionCheck<'_> {
    pub(super) fn check_revocation(&self, lease: LeaseId) -> Result<Preconditions> {
        if !self.site.is_slow_pool() && self.node.leases.key_count(lease) > INLINE_KEYS_MAX {
            return Err(Refusal::SlowPolicy);
        }
        let (keys, table) = (self.node.leases.keys(lease).unwrap_or_default(), self.node.loaded_plugins.table());
        let mut ops: Vec<Op<'_>> = keys.iter().map(|key| Op::PlainDelete { key, range_end: None }).collect();
        if ops.len() > CALL_KEYS_MAX {
            ops.retain(|op| table.matches_any(&[*op]));
        }
        // The digest fixes the number of keys, so the deletes need no bounds.
        let mut preconditions = Preconditions {
            lease_keys: table.checks_deletes().then(|| keys_digest(&keys)),
            ..Preconditions::default()
        };
        // Only all calls together give the verdict.
        let check = AdmissionCheck { record: self.record.clone(), on_verdict: &|_| (), ..*self };
        let mut before = Impact::default();
        // The last call has the count of all keys. It is a full one, since a plugin may not count a few.
        for part in ops.rchunks(CALL_KEYS_MAX).rev() {
            let checked = check.call_with_part(part, before, &RetainedValues::default(), false);
            preconditions.read_set.extend(checked?.read_set);
            if preconditions.read_set.len() > CHECKED_OPERATIONS_MAX {
                return Err(Refusal::Invalid(format!(
                    "the policies read more than {CHECKED_OPERATIONS_MAX} keys for this lease: delete its keys first, \
                     or let it expire"
                )));
            }
            let deleted = impact_in(&self.node.store.get(), &part.iter().filter_map(Op::deleted).collect::<Vec<_>>());
            before = Impact { keys: before.keys + deleted.keys, bytes: before.bytes + deleted.bytes };
        }
        Ok(preconditions)
    }
}
