//! Distinguishes an interrupted handover (`member replace`) from a mistake in the operator's arguments.
//!
//! Nothing records a handover, so its traces can look like a typo. The number of voters shows the difference: one step
//! away from the usual odd number, it is even. When in doubt, the handover is refused.

use kuorum_state::cluster::{Member, MemberId};

use super::{Presence, Roster};

/// How long ago an interrupted handover may have added a voter, and how far a member's clock may be ahead.
const ADDED_SECONDS_MAX: u64 = 24 * 60 * 60;
const CLOCK_SKEW_SECONDS_MAX: u64 = 10 * 60;

/// The members that the operator's arguments name. `None` if the cluster has no such member.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    pub old: Option<MemberId>,
    pub new: Option<MemberId>,
}

/// Why no handover explains the arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    OldIsLearner(MemberId),
    NewIsVoter { old: MemberId, new: MemberId },
    OldIsUnknown,
}

/// Checks that a handover can begin with the named members, or that an interrupted handover has left them as they are.
pub fn check(named: Named, roster: &Roster, unix_seconds: u64) -> Result<(), Mistake> {
    let old = named.old.and_then(|id| roster.seat(id)).map(|seat| &seat.member);
    let new = named.new.and_then(|id| roster.seat(id)).map(|seat| &seat.member);

    let Some(old) = old else {
        // After the removal the voters are one short, until the promotion.
        let is_promotion_pending = new.is_none_or(|new| new.is_learner);
        let was_removed_by_handover = has_even_voters(roster) == is_promotion_pending;
        return if was_removed_by_handover { Ok(()) } else { Err(Mistake::OldIsUnknown) };
    };
    if old.is_learner {
        return Err(Mistake::OldIsLearner(old.id));
    }

    if let Some(new) = new
        && !new.is_learner
    {
        // After the promotion there is one voter too many, until the removal.
        let was_promoted_by_handover = has_even_voters(roster) && was_just_added(new, unix_seconds);
        if !was_promoted_by_handover {
            return Err(Mistake::NewIsVoter { old: old.id, new: new.id });
        }
    }
    Ok(())
}

/// Returns whether the member `id` is still the old one, in a handover whose old and new member share the name and the
/// peer URL. The old one is a voter that is down, or a learner beside a full, odd number of voters.
pub fn is_old_namesake(id: MemberId, roster: &Roster) -> bool {
    let Some(seat) = roster.seat(id) else { return false };
    if seat.member.is_learner { !has_even_voters(roster) } else { seat.presence == Presence::Down }
}

fn has_even_voters(roster: &Roster) -> bool {
    roster.voters().count().is_multiple_of(2)
}

/// Returns whether the member was added within the last day. An added member's id derives from its peer URLs and the
/// second in which it was added, so each second is tried.
fn was_just_added(member: &Member, unix_seconds: u64) -> bool {
    let seconds = unix_seconds.saturating_sub(ADDED_SECONDS_MAX)..=unix_seconds + CLOCK_SKEW_SECONDS_MAX;
    seconds.rev().any(|second| MemberId::when_added(&member.peer_urls, second) == member.id)
}
