//! Finds the members that the arguments of `member replace` name, and words the steps and refusals of
//! [`kuorum_lifecycle::replacement`] for the operator. It does no I/O.

use std::collections::BTreeSet;

use anyhow::{Error, Result, anyhow, bail, ensure};
use kuorum_base::command::Command;
use kuorum_base::logging::escaped;
use kuorum_client::usage::redact;
use kuorum_lifecycle::replacement::resume::{self, Mistake, Named};
use kuorum_lifecycle::replacement::{self, Address, Presence, ReplaceWaitReason, Replacement, Roster, Seat};
use kuorum_proto::etcdserverpb::Member;
use kuorum_state::cluster::{self, MemberId};

use super::new_member::NewMember;

/// The cluster as one voter sees it.
#[derive(Default)]
pub(super) struct View {
    pub(super) members: Vec<Member>,
    /// The members that respond over their peer URLs.
    pub(super) responding: BTreeSet<u64>,
    pub(super) standbys: BTreeSet<u64>,
    pub(super) leader: u64,
    pub(super) commit_index: u64,
}

impl View {
    pub(super) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(super) fn responds(&self, member: &Member) -> bool {
        self.responding.contains(&member.id)
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(super) fn silent_voters(&self) -> impl Iterator<Item = &Member> {
        self.voters().filter(|voter| !self.responds(voter))
    }

    /// The learners that count against `--max-learners`.
    pub(super) fn learners(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_learner && !self.standbys.contains(&member.id))
    }

    pub(super) fn has_even_voters(&self) -> bool {
        self.voters().count().is_multiple_of(2)
    }

    fn roster(&self) -> Roster {
        let seat = |listed: &Member| {
            let member = cluster::Member::unstarted(MemberId(listed.id), listed.peer_ur_ls.clone(), listed.is_learner);
            let presence = if self.responds(listed) { Presence::Up } else { Presence::Down };
            let has_standby_flag = self.standbys.contains(&listed.id);
            Seat { member: cluster::Member { name: listed.name.clone(), has_standby_flag, ..member }, presence }
        };
        Roster { seats: self.members.iter().map(seat).collect(), ..Roster::default() }
    }

    /// A member that the planner has named.
    fn planned(&self, id: MemberId) -> &Member {
        self.member(id.0).expect("the planner names only members of the roster")
    }
}

pub(super) enum Step<'a> {
    Add,
    /// Wait until this learner is ready, then ask [`Plan::when_ready`].
    Await(&'a Member),
    Promote(&'a Member),
    /// Remove the old member, after moving leadership away from it.
    Remove(&'a Member),
    Done(&'a Member),
}

pub(super) struct Plan {
    /// `None` if it was gone before this run.
    pub(super) old: Option<Member>,
    pub(super) new: NewMember,
    /// The new member's id, once it is known.
    pub(super) new_id: Option<u64>,
}

impl Plan {
    /// Finds the member whose name or id is `typed`. Refuses arguments that no run of this command explains.
    pub(super) fn new(typed: &str, new: NewMember, view: &View, unix_seconds: u64) -> Result<Self> {
        let old = find_old(typed, &new, view)?;
        let plan = Self { old: old.cloned(), new, new_id: None };
        let new = plan.find_new(view)?;
        // The new member has the old name, and votes.
        if old.is_none() && new.is_some_and(|new| !new.is_learner) && typed == plan.new.name {
            return Ok(plan);
        }
        let named = Named { old: old.map(|old| MemberId(old.id)), new: new.map(|new| MemberId(new.id)) };
        match resume::check(named, &view.roster(), unix_seconds) {
            Ok(()) => Ok(plan),
            Err(Mistake::OldIsLearner(old)) => bail!(
                "{} is a learner, and this command replaces only voters: remove it with `{}`, and add another with \
                 `etcdctl member add --learner`",
                label(view.planned(old)),
                Command::MemberRemove { id: old.0 }
            ),
            Err(Mistake::NewIsVoter { old, new }) => bail!(
                "{} is a voter already: name a new member in --with, or shrink the cluster with `{}`",
                label(view.planned(new)),
                Command::MemberRemove { id: old.0 }
            ),
            Err(Mistake::OldIsUnknown) => bail!(
                "no member has the name or ID '{}'; the members are {}",
                redact(typed),
                labels(view.members.iter())
            ),
        }
    }

    pub(super) fn next<'a>(&mut self, view: &'a View) -> Result<Step<'a>> {
        if let Some(id) = self.new_id.take_if(|id| view.member(*id).is_none()) {
            bail!("the new member {id:x} was removed while this command ran");
        }
        self.new_id = self.find_new(view)?.map(|new| new.id);
        self.worded(self.handover(view).next(&view.roster()), view)
    }

    pub(super) fn when_ready<'a>(&self, learner: &'a Member, view: &'a View) -> Result<Step<'a>> {
        self.worded(self.handover(view).when_ready(MemberId(learner.id), &view.roster()), view)
    }

    fn old_in<'a>(&self, view: &'a View) -> Option<&'a Member> {
        view.member(self.old.as_ref()?.id)
    }

    fn handover(&self, view: &View) -> Replacement {
        let old = self.old_in(view);
        let address = if old.is_some_and(|old| self.new.is_address_of(old)) { Address::Same } else { Address::Other };
        Replacement::handover(old.map(|old| MemberId(old.id)), self.new_id.map(MemberId), address)
    }

    /// Converts the planner's step into one with members of `view`, or its refusal into an error for the operator.
    fn worded<'a>(&self, step: Result<replacement::Step, ReplaceWaitReason>, view: &'a View) -> Result<Step<'a>> {
        Ok(match step.map_err(|wait_reason| self.refusal(wait_reason, view))? {
            replacement::Step::Add(_) => Step::Add,
            replacement::Step::Await(learner) => Step::Await(view.planned(learner)),
            replacement::Step::Promote(learner) => Step::Promote(view.planned(learner)),
            replacement::Step::Remove(old) => Step::Remove(view.planned(old)),
            replacement::Step::Done(new) => Step::Done(view.planned(new)),
        })
    }

    fn refusal(&self, wait_reason: ReplaceWaitReason, view: &View) -> Error {
        let named = |id| label(view.planned(id));
        match wait_reason {
            ReplaceWaitReason::StillRuns(old) => {
                anyhow!("{} still runs at {}: stop it first, or choose another peer URL", named(old), self.new.peer_url)
            }
            ReplaceWaitReason::TooFewVoters => anyhow!(
                "adding a voter would put the quorum at risk: there is no response from {}. Start or replace the \
                 members that are down first",
                labels(view.silent_voters())
            ),
            ReplaceWaitReason::QuorumNeeds(old) => anyhow!(
                "removing {} would cost the quorum: there is no response from {}. Start the members that are down \
                 first",
                named(old),
                labels(view.silent_voters().filter(|voter| voter.id != old.0))
            ),
            ReplaceWaitReason::NewVoterDown(new) => anyhow!(
                "{} was not removed, because the new voter {} does not respond: check that the new member runs",
                labels(self.old_in(view).into_iter()),
                named(new)
            ),
            ReplaceWaitReason::OtherLearners(old) => anyhow!(
                "the cluster has a learner already, {}: promote or remove it. If --max-learners allows another, run \
                 `{}`, then this command",
                labels(view.learners()),
                Command::MemberRemove { id: old.0 }
            ),
            ReplaceWaitReason::NotFound | ReplaceWaitReason::OtherName(_) => {
                unreachable!("{wait_reason:?} refuses only a member's request")
            }
        }
    }

    /// The new member, if it has been added. Refuses a name or a peer URL that belongs to a third member.
    fn find_new<'a>(&self, view: &'a View) -> Result<Option<&'a Member>> {
        let NewMember { name, peer_url, .. } = &self.new;
        let mut found = None;
        for member in view.members.iter().filter(|member| self.old.as_ref().is_none_or(|old| old.id != member.id)) {
            let known = label(member);
            let urls = member.peer_ur_ls.join(",");
            if !self.new.is_address_of(member) {
                ensure!(member.name != *name, "the name {name} is in use by {known} at {urls}: choose another");
                continue;
            }
            let is_named = member.name == *name;
            ensure!(
                self.new.is_url_of(member) && (is_named || member.is_learner),
                "{peer_url} is in use by {known} at {urls}: choose another peer URL"
            );
            ensure!(
                is_named || member.name.is_empty(),
                "the learner at {urls} has started as {known}, not as {name}: restart it with --name, or correct --with"
            );
            found = Some(member);
        }
        Ok(found)
    }
}

/// Finds the member to replace by its name or id. Returns `None` if it is gone, and fails if the name is ambiguous.
fn find_old<'a>(typed: &str, new: &NewMember, view: &'a View) -> Result<Option<&'a Member>> {
    let id = u64::from_str_radix(typed, 16).ok();
    let mut found: Vec<&Member> =
        view.members.iter().filter(|member| member.name == typed || Some(member.id) == id).collect();
    // A namesake at the new peer URL is the new member, unless it is the only one, and has not been replaced yet.
    let is_alone = found.len() == 1;
    found.retain(|member| {
        let is_namesake = member.name == typed && typed == new.name && new.is_url_of(member);
        !is_namesake || (is_alone && resume::is_old_namesake(MemberId(member.id), &view.roster()))
    });
    ensure!(found.len() <= 1, "several members match OLD: give the ID of one of {}", labels(found.into_iter()));
    Ok(found.pop())
}

/// A member's name and id, safe for one terminal line.
pub(super) fn label(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("{:x} (not started)", member.id),
        name => format!("{} ({:x})", escaped(name), member.id),
    }
}

pub(super) fn labels<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    members.map(label).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// The first step or the refusal, if any learner is ready. A member is `NAME@HOST`, or one letter for both. Its
    /// marks are `!` for down, `?` for a learner and `*` for just added. Other ids count from 0x101.
    fn check(members: &str, old: &str, with: &str) -> String {
        let mut view = View::default();
        for (id, text) in (0x101..).zip(members.split(' ')) {
            let plain = text.trim_end_matches(['!', '?', '*']);
            let (name, host) = plain.split_once('@').unwrap_or((plain, plain));
            let peer_ur_ls = vec![format!("http://{host}:2380")];
            let id = if text.contains('*') { MemberId::when_added(&peer_ur_ls, NOW - 5).0 } else { id };
            let is_learner = text.contains('?');
            view.members.push(Member { id, name: name.to_owned(), peer_ur_ls, is_learner, ..Member::default() });
            view.responding.extend((!text.contains('!')).then_some(id));
        }
        let new = NewMember::parse(&format!("{}:2380", with.replace('@', "=http://"))).unwrap();
        let step = Plan::new(old, new, &view, NOW).and_then(|mut plan| match plan.next(&view)? {
            Step::Await(learner) => plan.when_ready(learner, &view),
            step => Ok(step),
        });
        match step {
            Ok(Step::Add) => "add".to_owned(),
            Ok(Step::Await(new) | Step::Promote(new)) => format!("promote {:x}", new.id),
            Ok(Step::Remove(old)) => format!("remove {:x}", old.id),
            Ok(Step::Done(_)) => "done".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_run_goes_on_from_any_step() {
        for (members, old, with, step) in [
            ("a b c", "c", "d@d", "add"),
            ("a b c d?", "103", "d@d", "promote 104"),
            ("a b c d*", "c", "d@d", "remove 103"),
            ("a b d", "c", "d@d", "done"),
            // The old member is down.
            ("a b c!", "c", "d@d", "remove 103"),
            ("a b", "c", "d@d", "add"),
            ("a b c! d?", "c", "d@d", "remove 103"),
            ("a b d?", "c", "d@d", "promote 103"),
            ("a b c! e f", "c", "d@d", "add"),
            ("a b c! e! f", "c", "d@d", "remove 103"),
            // The name stays, or the peer URL too.
            ("a b c", "c", "c@d", "add"),
            ("a b c c@d*", "c", "c@d", "remove 103"),
            ("a b c!", "c", "c@c", "remove 103"),
            ("a b c?", "c", "c@c", "promote 103"),
            ("a b c", "c", "c@c", "done"),
            // One voter, and two.
            ("c", "c", "d@d", "add"),
            ("c d*", "c", "d@d", "remove 101"),
        ] {
            assert_eq!(check(members, old, with), step, "{members}: {old} with {with}");
        }
    }

    #[test]
    fn mistakes_and_risks_are_refused() {
        for (members, old, with, part) in [
            ("a b c", "x", "d@d", "the members are a (101), b (102), c (103)"),
            ("a b c d?", "x", "d@d", "no member has"),
            ("a b! c", "c", "d@d", "no response from b (102)"),
            ("a b! c d?", "c", "d@d", "quorum at risk"),
            ("a b c d*!", "c", "d@d", "does not respond"),
            ("a! b! c d e", "c", "d@d", "is a voter already"),
            ("a! b! c d*", "c", "d@d", "would cost the quorum"),
            // The --with of an earlier run, an initial member in --with, and a typo before the removal.
            ("a b d*", "a", "d@d", "is a voter already"),
            ("a b c d", "c", "d@d", "is a voter already"),
            ("a b c d*", "cc", "d@d", "no member has"),
            ("a b c d?", "d", "d@d", "is a learner"),
            ("a b c", "c", "d@b", "in use by b"),
            ("a b c", "c", "b@d", "the name b is in use"),
            ("a b c", "103", "c@c", "stop it first"),
            ("a b c e?", "e", "d@d", "is a learner"),
            ("a b c! e?", "c", "d@d", "has a learner already"),
            ("a b c e@d?", "c", "d@d", "has started as e"),
            ("a c@b c", "c", "d@d", "several members"),
        ] {
            let refusal = check(members, old, with);
            assert!(refusal.contains(part), "{members}: {old} with {with}: {refusal}");
        }
    }
}
