//! Decides whether a caller's cluster has the member that has founded a cluster of one. `second_cluster` acts on it.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberIdentity;

/// The member that a caller asks for, as that caller lists it.
#[derive(Clone, Copy, Debug)]
pub struct Called {
    pub identity: MemberIdentity,
    pub has_started: bool,
    /// Whether it has the name of the lone founder, and its peer URLs.
    pub has_own_name: bool,
    pub has_own_urls: bool,
}

impl Called {
    /// Whether it is the lone founder with these ids, before that lost its data.
    pub fn is(self, initial_member: MemberIdentity) -> bool {
        let is_same_cluster = self.identity.cluster_id == initial_member.cluster_id;
        match self.identity.member_id == initial_member.member_id {
            _ if is_enabled(Failpoint::SecondClusterServes) => false,
            // Another cluster may only be waiting for a member with this URL.
            true => is_same_cluster || self.has_started,
            false => (is_same_cluster || self.has_own_name) && self.has_own_urls,
        }
    }
}
