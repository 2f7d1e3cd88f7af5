//! Tells an interrupted handover from a mistake in the operator's arguments.
//!
//! Nothing records a handover, so its traces can look like a typo. The number of voters tells them apart: one step away
//! from the usual odd number, it is even. When in doubt, the handover is refused.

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

/// Checks that a handover can begin with these members, or has left them so.
pub fn check(named: Named, roster: &Roster, unix_seconds: u64) -> Result<(), Mistake> {
    let member = |id: Option<MemberId>| Some(&roster.seat(id?)?.member);
    match (member(named.old), member(named.new)) {
        (Some(old), _) if old.is_learner => Err(Mistake::OldIsLearner(old.id)),
        (Some(old), Some(new)) if !new.is_learner => {
            let is_promoted = has_even_voters(roster) && was_just_added(new, unix_seconds);
            is_promoted.then_some(()).ok_or(Mistake::NewIsVoter { old: old.id, new: new.id })
        }
        (Some(_), _) => Ok(()),
        // After the removal the voters are one short, until the promotion.
        (None, new) if has_even_voters(roster) == new.is_none_or(|new| new.is_learner) => Ok(()),
        (None, _) => Err(Mistake::OldIsUnknown),
    }
}

/// Whether the one member with the name and the peer URL of both sides is still the old one: a voter that is down, or a
/// learner beside all the voters.
pub fn is_old_namesake(id: MemberId, roster: &Roster) -> bool {
    roster.seat(id).is_some_and(|seat| match seat.member.is_learner {
        true => !has_even_voters(roster),
        false => seat.presence == Presence::Down,
    })
}

fn has_even_voters(roster: &Roster) -> bool {
    roster.voters().count().is_multiple_of(2)
}

/// An added member's id derives from its peer URLs and the second in which it was added.
fn was_just_added(member: &Member, unix_seconds: u64) -> bool {
    let seconds = unix_seconds.saturating_sub(ADDED_SECONDS_MAX)..=unix_seconds + CLOCK_SKEW_SECONDS_MAX;
    seconds.rev().any(|second| MemberId::when_added(&member.peer_urls, second) == member.id)
}
