//! Decides which member takes the next backup.
//!
//! The members exchange no messages for this. Each lists the target to see when the next backup is due. Then each waits
//! for its turn, and lists the target again before it begins:
//!
//! ```text
//!   at once       the member that took the newest backup
//!   30 seconds    the first follower
//!   60 seconds    the next one ...
//!   last          the leader
//! ```
//!
//! Each turn is longer by the time that the backup takes.
//!
//! So the next member takes over when one is down. It builds on the other's last backup, because all members spool the
//! entries.

use kuorum_state::cluster::MemberId;

/// The time that a member gets before the next one takes over, in addition to the backup's duration.
const TURN_MS: u64 = 30_000;

/// Returns how long this member waits. `None` if it is no voter. `duration_ms` is how long a backup may take.
pub(super) fn delay_ms(
    voters: &[MemberId],
    leader: MemberId,
    local: MemberId,
    owns_newest: bool,
    duration_ms: u64,
) -> Option<u64> {
    let mut order = voters.to_vec();
    order.sort_by_key(|member| (*member == leader, *member));
    let rank = order.iter().position(|member| *member == local)? as u64;
    Some(if owns_newest || order.len() == 1 { 0 } else { (rank + 1) * (TURN_MS + duration_ms) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_come_first_and_one_at_a_time() {
        let delay = |voters: &[u64], local, owns_newest| {
            let voters: Vec<MemberId> = voters.iter().copied().map(MemberId).collect();
            delay_ms(&voters, MemberId(2), MemberId(local), owns_newest, 7)
        };
        let each = [1, 2, 3].map(|local| delay(&[3, 2, 1], local, false));
        assert_eq!(each, [Some(TURN_MS + 7), Some(3 * TURN_MS + 21), Some(2 * TURN_MS + 14)]);
        assert_eq!(delay(&[1, 2, 3], 2, true), Some(0));
        assert_eq!(delay(&[2], 2, false), Some(0));
        assert_eq!(delay(&[1, 2], 4, true), None);
    }
}
