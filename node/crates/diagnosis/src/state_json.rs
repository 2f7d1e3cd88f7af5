//! Reads the state that a member has told.

use kuorum_member::member_state::MemberState;
use kuorum_proto::kuorum::v1::MemberStatus;

/// `None` if the member has told no state, or one that only a later build can read.
pub fn state_of(member: &MemberStatus) -> Option<MemberState> {
    serde_json::from_str(&member.state_json).ok()
}
