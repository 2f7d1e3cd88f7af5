//! Reads the states that members have reported.

use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus};

/// Returns a member's state. `None` means that it has reported none, or one that only a later build can read.
pub fn state_of(member: &MemberStatus) -> Option<MemberState> {
    serde_json::from_str(&member.state_json).ok()
}

/// Returns the states of all members that have reported one.
pub(crate) fn states_of(status: &ClusterStatusResponse) -> Vec<MemberState> {
    status.members.iter().filter_map(state_of).collect()
}
