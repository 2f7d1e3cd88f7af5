//! Decides whether a member that has bootstrapped a cluster of one really belongs to another cluster.
//!
//! A member that loses its data may bootstrap again, alone. Its former peers still dial it, and ask for the member that
//! they list at its address: the *called* member. `second_cluster` acts on the decision.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberIdentity;

/// The member that a caller asks for, as that caller lists it.
#[derive(Clone, Copy, Debug)]
pub struct Called {
    pub identity: MemberIdentity,
    pub has_started: bool,
    /// Whether it has the name of the local member.
    pub has_own_name: bool,
    /// Whether it has the peer URLs of the local member.
    pub has_own_urls: bool,
}

impl Called {
    /// Returns whether the called member is the local member as it was before it lost its data. `initial_member` has
    /// the ids with which the local member has bootstrapped its cluster of one.
    pub fn is(self, initial_member: MemberIdentity) -> bool {
        if is_enabled(Failpoint::SecondClusterServes) {
            return false;
        }

        let is_same_cluster = self.identity.cluster_id == initial_member.cluster_id;
        if self.identity.member_id == initial_member.member_id {
            // If the member has never started there, another cluster may only be waiting for a member with this URL.
            return is_same_cluster || self.has_started;
        }
        self.has_own_urls && (is_same_cluster || self.has_own_name)
    }
}
