//! Plans the next membership change that replaces a member. It does no I/O.
//!
//! | procedure | asked by | steps |
//! |---|---|---|
//! | rebuild | `member rebuild`, `--rebuild-if-damaged` | remove the old member, add the new one in the same role |
//! | join | `--auto-join` | remove the old member, if any, and add a learner, which promotes itself |
//! | handover | `member replace` | add a learner, promote it, remove the old member |
//!
//! In a handover, an old member that is down goes first if it has the new peer URL, or if the voters that are up are
//! too few for a larger cluster. Each step follows from the current members alone, so an interrupted replacement goes
//! on from any point.
//!
//! A removal can't be undone. So it is planned only if the addition that follows it will be accepted.

pub mod resume;
#[cfg(test)]
mod tests;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::{Member, MemberChange, MemberId};

/// The learner limit in the entry of a replacement. It fits the `usize` of every platform.
pub(crate) const NO_LEARNER_LIMIT: usize = u32::MAX as usize;

/// The members, as the planning side sees them.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    pub seats: Vec<Seat>,
    /// Whether any member was ever removed.
    pub has_removals: bool,
}

/// One member of a [`Roster`], and whether it is connected.
#[derive(Clone, Debug)]
pub struct Seat {
    pub member: Member,
    pub presence: Presence,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    Down,
    /// It has connected only just now. It must not be removed, and no removal relies on it.
    Connecting,
    Up,
}

/// The request of a member that needs a new id.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Empty if the sender does not report its name.
    pub name: &'a str,
    pub peer_urls: &'a [String],
    pub kind: RequestKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    Rebuild,
    /// An earlier request of this rebuild may have removed the member, or added it too.
    RebuildAgain,
    Join,
}

/// A replacement whose members are identified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replacement {
    procedure: Procedure,
    /// The members to remove. Each peer URL of a request may be that of another one.
    old: Vec<MemberId>,
    new: Option<MemberId>,
    address: Address,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Procedure {
    Rebuild(Role),
    Join(Role),
    Handover,
}

/// Whether the new member takes a peer URL of the old one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Address {
    Same,
    Other,
}

/// How the new member is added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Voter,
    /// A learner that counts against `--max-learners`.
    Learner,
    /// A learner that takes the place of a removed member. No limit applies.
    ReturningLearner,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Remove(MemberId),
    Add(Role),
    /// Wait until this learner has caught up, and then ask [`Replacement::when_ready`].
    Await(MemberId),
    Promote(MemberId),
    /// The new member has this id, and nothing is left to do.
    Done(MemberId),
}

/// Why there is no next step now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplaceWaitReason {
    /// No member has the peer URLs of a first request for a rebuild.
    NotFound,
    /// This member has a peer URL of the request, and another name. Members that have swapped addresses keep their
    /// names.
    OtherName(MemberId),
    /// This member has the new member's address, and still answers.
    StillRuns(MemberId),
    /// The voters that are up are not a quorum, or would not be one after the addition.
    TooFewVoters,
    /// The voters that are up would not be a quorum without this one.
    QuorumNeeds(MemberId),
    /// The new voter is down, so the old one stays.
    NewVoterDown(MemberId),
    /// This member has to go first, and the learner limit may then refuse the new one. The client API does not report
    /// that limit.
    OtherLearners(MemberId),
}

impl Role {
    /// Returns the membership change that adds a member in this role. `learners_max` is the proposing member's flag.
    pub fn change(self, id: MemberId, peer_urls: Vec<String>, learners_max: usize) -> MemberChange {
        let is_exempt = self == Self::ReturningLearner && !is_enabled(Failpoint::ReplacementOverLearnerLimit);
        let learners_max = if is_exempt { NO_LEARNER_LIMIT } else { learners_max };
        MemberChange::Add { id, peer_urls, is_learner: self != Self::Voter, learners_max }
    }
}

impl Replacement {
    /// Finds the members whose place a request takes, by their peer URLs, and chooses the new member's role. Fails if
    /// one of them has another name, or if a first request for a rebuild matches no member.
    pub fn requested(request: &Request<'_>, roster: &Roster) -> Result<Self, ReplaceWaitReason> {
        let mut old = Vec::new();
        for member in roster.members() {
            let is_at_requested_url = member.peer_urls.iter().any(|url| request.peer_urls.contains(url));
            if !is_at_requested_url {
                continue;
            }
            let has_other_name = member.has_started() && !request.name.is_empty() && member.name != request.name;
            if has_other_name {
                return Err(ReplaceWaitReason::OtherName(member.id));
            }
            old.push(member);
        }

        let procedure = match (request.kind, old.first()) {
            (RequestKind::Rebuild, None) => return Err(ReplaceWaitReason::NotFound),
            // Only on a retry: a member that has just started may have voted before it is listed as started.
            (RequestKind::RebuildAgain, Some(added)) if !added.has_started() => {
                let procedure = Procedure::Rebuild(Role::Voter);
                return Ok(Self { procedure, old: Vec::new(), new: Some(added.id), address: Address::Same });
            }
            (RequestKind::Rebuild | RequestKind::RebuildAgain, Some(old)) if old.is_learner => {
                Procedure::Rebuild(Role::ReturningLearner)
            }
            // With an odd number of voters, one that comes back as a voter does not raise the quorum.
            (RequestKind::Rebuild | RequestKind::RebuildAgain, _) => Procedure::Rebuild(Role::Voter),
            (RequestKind::Join, None) if !roster.has_removals => Procedure::Join(Role::Learner),
            // The cluster keeps only the ids of removed members. Any of them may have been the sender.
            (RequestKind::Join, _) => Procedure::Join(Role::ReturningLearner),
        };

        Ok(Self { procedure, old: old.iter().map(|member| member.id).collect(), new: None, address: Address::Same })
    }

    /// Describes a `member replace` of `old` by `new`. `old` is `None` once it is removed, and `new` until it is added.
    pub fn handover(old: Option<MemberId>, new: Option<MemberId>, address: Address) -> Self {
        Self { procedure: Procedure::Handover, old: Vec::from_iter(old), new, address }
    }

    /// Returns the next step for the current members, or the reason why no step is safe now.
    pub fn next(&self, roster: &Roster) -> Result<Step, ReplaceWaitReason> {
        // The new member has yet to be added.
        let Some(new) = self.new.and_then(|id| roster.seat(id)) else {
            let role = match self.procedure {
                Procedure::Rebuild(role) | Procedure::Join(role) => role,
                Procedure::Handover => Role::Learner,
            };
            return Ok(self.removal_needed_first(roster)?.unwrap_or(Step::Add(role)));
        };

        if new.member.is_learner && self.procedure == Procedure::Handover {
            return Ok(Step::Await(new.member.id));
        }

        // Only the removal of the old member can be left.
        let Some(old) = self.old_seats(roster).next() else { return Ok(Step::Done(new.member.id)) };
        if new.presence != Presence::Up {
            return Err(ReplaceWaitReason::NewVoterDown(new.member.id));
        }
        roster.removal(old.member.id)
    }

    /// Returns the step for a learner that has caught up: its promotion, or the removal of an old member if that has to
    /// come first.
    pub fn when_ready(&self, learner: MemberId, roster: &Roster) -> Result<Step, ReplaceWaitReason> {
        Ok(self.removal_needed_first(roster)?.unwrap_or(Step::Promote(learner)))
    }

    /// Returns the members to remove that are still in the cluster.
    fn old_seats<'a>(&'a self, roster: &'a Roster) -> impl Iterator<Item = &'a Seat> {
        self.old.iter().filter_map(|id| roster.seat(*id))
    }

    /// Returns the removal of an old member if the cluster can take the new member only after it. `None` means that the
    /// cluster can take the new member now. An error means that it can't, and that no removal is safe.
    fn removal_needed_first(&self, roster: &Roster) -> Result<Option<Step>, ReplaceWaitReason> {
        let old = self.old_seats(roster).next();
        let is_address_taken = old.is_some() && self.address == Address::Same;
        if !is_address_taken && self.has_quorum_for_addition(roster) {
            return Ok(None);
        }

        // An old member has to go first. That is allowed only if it is down.
        if let Some(running) = self.old_seats(roster).find(|old| old.presence != Presence::Down) {
            if is_address_taken {
                return Err(ReplaceWaitReason::StillRuns(running.member.id));
            }
            return Err(ReplaceWaitReason::TooFewVoters);
        }
        let Some(old) = old else { return Err(ReplaceWaitReason::TooFewVoters) };
        let old_id = old.member.id;

        // A removal can't be undone, so the addition that follows it must be sure to succeed.
        let will_add_learner = self.procedure == Procedure::Handover && self.new.is_none();
        if will_add_learner && roster.members().any(|member| member.is_learner && !member.is_standby()) {
            return Err(ReplaceWaitReason::OtherLearners(old_id));
        }
        // These voters are also a quorum of the cluster that has the new member in the old one's place.
        if roster.voters_up() < quorum(roster.voters().count()) {
            return Err(ReplaceWaitReason::QuorumNeeds(old_id));
        }

        roster.removal(old_id).map(Some)
    }

    /// Returns whether enough voters are up to add the new member without removing an old one first.
    fn has_quorum_for_addition(&self, roster: &Roster) -> bool {
        let voters = roster.voters().count();
        match self.procedure {
            // The new voter counts as down. A sole voter has no other way to grow.
            Procedure::Handover | Procedure::Rebuild(Role::Voter) => {
                voters == 1 || roster.voters_up() >= quorum(voters + 1)
            }
            Procedure::Rebuild(Role::Learner | Role::ReturningLearner) | Procedure::Join(_) => {
                roster.voters().filter(|voter| voter.presence != Presence::Down).count() >= quorum(voters)
            }
        }
    }
}

impl Roster {
    /// Returns the step that removes a member. Fails unless the voters that stay and are up are a quorum.
    pub fn removal(&self, id: MemberId) -> Result<Step, ReplaceWaitReason> {
        let staying = self.voters().filter(|voter| voter.member.id != id).count();
        let staying_up = self.voters().filter(|voter| voter.member.id != id && voter.presence == Presence::Up).count();
        if staying_up < quorum(staying) {
            return Err(ReplaceWaitReason::QuorumNeeds(id));
        }
        Ok(Step::Remove(id))
    }

    pub fn seat(&self, id: MemberId) -> Option<&Seat> {
        self.seats.iter().find(|seat| seat.member.id == id)
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.seats.iter().map(|seat| &seat.member)
    }

    fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|seat| !seat.member.is_learner)
    }

    fn voters_up(&self) -> usize {
        self.voters().filter(|voter| voter.presence == Presence::Up).count()
    }
}

/// Returns the size of a majority of `voters`.
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}
