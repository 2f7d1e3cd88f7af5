//! Remembers to whom this member has granted the live leases. A lease itself has no owner.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kuorum_proto::kuorum::v1::{CallerName, LeaseHolder};
use kuorum_state::lease::{LeaseId, Leases};
use parking_lot::Mutex;

/// Grants between two censuses, and remembered leases. The owners of further ones stay unknown.
const FRESH_MAX: usize = 1 << 16;
const KNOWN_MAX: usize = 1 << 18;

// Two locks, so that a grant on an I/O worker never waits for a census.
#[derive(Default)]
pub(in crate::service) struct LeaseOwners {
    fresh: Mutex<Vec<(LeaseId, CallerName)>>,
    known: Mutex<HashMap<LeaseId, Arc<CallerName>>>,
}

impl LeaseOwners {
    pub(in crate::service) fn granted(&self, id: LeaseId, caller: CallerName) {
        let mut fresh = self.fresh.lock();
        if fresh.len() < FRESH_MAX {
            fresh.push((id, caller));
        }
    }

    pub(in crate::service) fn has_fresh(&self) -> bool {
        !self.fresh.lock().is_empty()
    }

    /// Forgets the leases that have ended, and counts the others by caller. Takes time for each lease.
    pub(in crate::service) fn census(&self, leases: &Leases) -> Vec<LeaseHolder> {
        let (mut known, mut names) = (self.known.lock(), HashSet::<Arc<CallerName>>::new());
        let fresh = std::mem::take(&mut *self.fresh.lock());
        for (id, caller) in fresh.into_iter().take(KNOWN_MAX - known.len()) {
            let name = names.take(&caller).unwrap_or_else(|| Arc::new(caller));
            names.insert(Arc::clone(&name));
            known.insert(id, name);
        }
        known.retain(|id, _| leases.exists(*id));
        let mut holders = HashMap::<&CallerName, LeaseHolder>::new();
        for (id, caller) in known.iter() {
            let holder = holders.entry(caller).or_default();
            (holder.leases, holder.keys) = (holder.leases + 1, holder.keys + leases.key_count(*id) as u64);
        }
        holders.into_iter().map(|(caller, holder)| LeaseHolder { caller: Some(caller.clone()), ..holder }).collect()
    }
}
