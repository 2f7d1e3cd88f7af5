//! Mixed builds: members are rolled forth and back between level 0 and the highest, while an operator tries to
//! finalize.
//!
//! The steps are those of `service::upgrade`, with pauses in which members fail, roll back, join and leave. The rules
//! of connections are those of `transport`.

use std::ops::RangeInclusive;

use kuorum_raft::transport::handshake::check_level;
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Level, MemberId};
use kuorum_wal::Index;

use super::{SimEvent, World};
use crate::checker::Violation;
use crate::faults::FaultEnd;
use crate::member::{ProcessEnd, ProcessId};
use crate::process::Process;

/// The operator's pause between two steps, and how long a member is down for its upgrade.
const STEP_US: RangeInclusive<u64> = 1_000..=900_000;
/// How many starts in a thousand use the old build, if the member's fence allows it.
const OLD_PERMILLE: u64 = 350;
/// The numbers of level commands begin here, above those of the clients and of the other operator.
const FIRST_NUMBER: u64 = 1 << 61;

/// A run of `kuorum upgrade finalize` that has found all members ready.
pub(crate) struct Finalizing {
    asked: ProcessId,
    members: Vec<MemberId>,
    /// How many of the members have raised their fences.
    confirmed: usize,
}

impl World {
    /// Chooses the build with which a member starts.
    pub(super) fn choose_build(&mut self, id: u64) {
        if self.plan.mixes_builds {
            let is_old = !self.is_calm && self.random.permille(OLD_PERMILLE);
            self.member(id).use_build(if is_old { Level(0) } else { Level::MAX });
        }
    }

    /// Takes the operator's next step.
    pub(super) fn upgrade_turn(&mut self, finalizing: Option<Finalizing>) -> Result<(), Violation> {
        if self.is_calm {
            return Ok(());
        }
        let next = match finalizing {
            Some(finalizing) => self.finalize(finalizing)?,
            None => self.roll_or_begin(),
        };
        let pause_us = self.random.within(STEP_US);
        self.schedule(pause_us, SimEvent::Upgrade(next));
        Ok(())
    }

    /// Restarts an old member. Begins to finalize if all run the new build.
    fn roll_or_begin(&mut self) -> Option<Finalizing> {
        let id = self.any();
        let members: Vec<MemberId> = self.running(id)?.members().list().iter().map(|member| member.id).collect();
        for member in &members {
            self.running(member.0)?;
            if self.member(member.0).fence.level_max() < Level::MAX {
                self.end(member.0, ProcessEnd::Stopped);
                let down_us = self.random.within(STEP_US);
                self.schedule(down_us, SimEvent::Fault(FaultEnd::Start(member.0)));
                return None;
            }
        }
        // A member that has just joined lists nobody, and serves no client.
        let is_due = members.contains(&MemberId(id)) && self.running(id)?.members().level() < Level::MAX;
        is_due.then(|| Finalizing { asked: self.member(id).process_id(), members, confirmed: 0 })
    }

    /// Raises the next fence, or proposes the level. Gives up if the member that it needs is down or rolled back.
    fn finalize(&mut self, finalizing: Finalizing) -> Result<Option<Finalizing>, Violation> {
        let ProcessId { member: id, boot } = finalizing.asked;
        let number = FIRST_NUMBER + self.event_count;
        let Some(process) = self.process(id, boot) else { return Ok(None) };
        let Some(MemberId(next)) = finalizing.members.get(finalizing.confirmed).copied() else {
            // The checker learns the outcome from the Raft log.
            drop(process.propose(Admitter::level(Level::MAX, finalizing.members), number));
            self.note(format_args!("the operator asks m{id} for the highest level"));
            return self.wake_pending(id).map(|()| None);
        };
        let is_fenced = self.running(next).is_some() && self.member(next).fence.raise(Level::MAX).is_ok();
        self.note(format_args!("m{next} raises its fence: {is_fenced}"));
        Ok(is_fenced.then_some(Finalizing { confirmed: finalizing.confirmed + 1, ..finalizing }))
    }

    /// Whether both members know the other's level. If so, the receiver raises its fence to the sender's level.
    pub(super) fn levels_allow(&mut self, from: u64, to: u64) -> bool {
        let [Some(sent), Some(applied)] = [from, to].map(|id| Some(self.running(id)?.members().level())) else {
            // The frame is lost anyway.
            return true;
        };
        let knows = |id: u64, level| check_level(MemberId(id), self.members[&id].fence.level_max(), level).is_ok();
        knows(to, sent) && knows(from, applied) && self.members[&to].fence.raise(sent).is_ok()
    }

    /// Checks that a member has the level of its applied index, and that it was fenced before it got there.
    pub(super) fn check_level(&self, id: u64, index: Index) -> Result<(), Violation> {
        let Some(process) = self.running(id) else { return Ok(()) };
        let level = process.members().level();
        let expected = self.checker.history.level_after(index);
        if level != expected {
            return Err(format!("m{id} is at feature level {level} after entry {index}; expected {expected}"));
        }
        // Nobody asks a removed member, which may yet get a few entries.
        if self.members[&id].fence.marked() < level && !process.members().was_removed(MemberId(id)) {
            return Err(format!("m{id} has applied feature level {level}, and an older build can open its data"));
        }
        Ok(())
    }

    /// Ends the processes of the old build, which a finalized cluster refuses.
    pub(super) fn stop_old_builds(&mut self) {
        for id in self.ids() {
            if self.member(id).fence.level_max() < Level::MAX {
                self.end(id, ProcessEnd::Stopped);
            }
        }
    }

    pub(super) fn running(&self, id: u64) -> Option<&Process> {
        self.members.get(&id)?.process.as_ref()
    }
}
