//! Runs the [exit protocol](exit), and checks that no exit that it allows costs the quorum.

use std::ops::RangeInclusive;

use kuorum_lifecycle::exit::{
    self, Answer, Purpose, StayReason, StopWait, TURN_LEASE, TURN_TTL_SECONDS, Turn, TurnSource, Voter, VoterSurvey,
};
use kuorum_lifecycle::replacement::quorum;
use kuorum_proto::etcdserverpb::LeaseGrantRequest;
use kuorum_proto::kuorum::v1::{MemberBuild, MemberReport};
use kuorum_state::admission::WriteRequest;
use kuorum_state::cluster::{Member, MemberId};

use super::{Asked, Mode, World};
use crate::checker::Violation;
use crate::member::ProcessEnd;

/// The pause between two attempts, as in the server.
const PAUSE_MS: RangeInclusive<u64> = 200..=2_000;

#[derive(Default)]
pub(super) struct Departure {
    /// Set once the member was told to stop.
    pub(super) stop: Option<StopWait>,
    announced: Option<Announcement>,
    next_attempt_ms: u64,
}

struct Announcement {
    purpose: Purpose,
    /// The member that takes the turn: a healthy voter for a rebuild, and otherwise the one that leaves.
    judge: MemberId,
    lease: Option<Asked>,
}

impl World {
    pub(super) fn departure_turn(&mut self, number: usize) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        let is_short = self.shortage(number).is_some();
        let wants_rebuild = self.wants_rebuild(number) && !is_short && !self.others(number).is_empty();
        let departure = &mut self.machine(number).serving.departure;
        let is_due = now_ms >= departure.next_attempt_ms;
        let purpose =
            if departure.stop.is_some() { Some(Purpose::Stop) } else { wants_rebuild.then_some(Purpose::Rebuild) };
        if let Some(announced) = departure.announced.take() {
            return self.conclude(number, announced);
        }
        if let Some(purpose) = purpose.filter(|_| is_due) {
            match self.announce(number, purpose) {
                Ok(announced) => self.machine(number).serving.departure.announced = Some(announced),
                Err(stay_reason) => self.stay(number, &stay_reason),
            }
        }
        Ok(())
    }

    /// Whether a running member has a fault that only a rebuild cures.
    pub(super) fn wants_rebuild(&self, number: usize) -> bool {
        self.data_at(number).is_some_and(|data| data.is_corrupt)
            || self.recovery.machines[number].serving.values.wants_rebuild
            || (self.recovery.mode == Mode::AutoJoin && self.alarmed(number) == [self.id_at(number)])
    }

    fn announce(&mut self, number: usize, purpose: Purpose) -> Result<Announcement, StayReason> {
        let own = self.id_at(number);
        let process = self.serving_process(number);
        let survey = self.survey(number, own);
        if let Some(successor) = survey.successor().filter(|_| process.leader_term().is_some()) {
            process.transfer_leadership(Some(successor));
        }
        let (judge, lease) = match exit::begin(purpose, &survey)? {
            TurnSource::Unneeded => (own, None),
            TurnSource::Own => (own, self.take_turn(number)),
            TurnSource::Voter(voter) => {
                let judge = self.linked(number, voter).ok_or(StayReason::Unanswered)?;
                exit::grant(&self.survey(judge, own), Turn::Held)?;
                (voter, self.take_turn(judge))
            }
        };
        Ok(Announcement { purpose, judge, lease })
    }

    fn take_turn(&mut self, number: usize) -> Option<Asked> {
        let grant = LeaseGrantRequest { id: TURN_LEASE, ttl: TURN_TTL_SECONDS };
        let request = WriteRequest::LeaseGrant { grant, requested_id: TURN_LEASE };
        let command = self.serving_process(number).admitter.admit_without_plugins(request).ok()?;
        Some(self.propose_at(number, command))
    }

    fn conclude(&mut self, number: usize, announced: Announcement) -> Result<(), Violation> {
        let turn = match announced.lease.as_ref().map(|lease| lease.poll(self.now_ms())) {
            Some(None) => {
                self.machine(number).serving.departure.announced = Some(announced);
                return Ok(());
            }
            Some(Some(Ok(_))) => Turn::Held,
            Some(Some(Err(_))) | None => Turn::NotHeld,
        };
        let own = self.id_at(number);
        let purpose = announced.purpose;
        let decided = self.linked(number, announced.judge).ok_or(StayReason::Unanswered).and_then(|judge| {
            let turn = match purpose {
                Purpose::Stop => turn,
                Purpose::Rebuild => exit::grant(&self.survey(judge, own), turn).map(|()| Turn::Held)?,
            };
            exit::conclude(purpose, &self.survey(number, own), turn).map(|()| judge)
        });
        match decided {
            Ok(judge) => self.check_is_spare(judge, own)?,
            Err(stay_reason) => {
                self.stay(number, &stay_reason);
                return Ok(());
            }
        }
        if purpose == Purpose::Stop {
            self.count_at(number, "exit: a stop that the quorum can spare");
            self.halt(number, ProcessEnd::Stopped);
        } else {
            self.serving_data(number).is_corrupt = true;
            self.fail(number, "exit: for a rebuild");
        }
        Ok(())
    }

    fn check_is_spare(&self, judge: usize, leaving: MemberId) -> Result<(), Violation> {
        let mut voters = self.serving_process(judge).members().list();
        voters.retain(|member| !member.is_learner);
        let staying = voters.iter().filter(|voter| voter.id != leaving && self.running(voter.id.0).is_some()).count();
        if staying < quorum(voters.len()) && voters.iter().any(|voter| voter.id == leaving) {
            return Err(format!("m{} may leave, and then {staying} of {} voters run", leaving.0, voters.len()));
        }
        Ok(())
    }

    fn stay(&mut self, number: usize, stay_reason: &StayReason) {
        self.count_at(
            number,
            if *stay_reason == StayReason::TurnTaken { "stay: the turn is taken" } else { "stay: it is needed" },
        );
        let now_ms = self.now_ms();
        let pause_ms = self.random.within(PAUSE_MS);
        let departure = &mut self.machine(number).serving.departure;
        departure.next_attempt_ms = now_ms + pause_ms;
        if departure.stop.as_mut().is_some_and(|wait| wait.gives_way(stay_reason, now_ms)) {
            self.count_at(number, "exit: a stop of a cluster that is down");
            self.halt(number, ProcessEnd::Stopped);
        }
    }

    fn survey(&self, asking: usize, leaving: MemberId) -> VoterSurvey {
        let process = self.serving_process(asking);
        let mut voters = process.members().list();
        voters.retain(|member| !member.is_learner);
        let voter = |member: &Member| {
            let report = self.linked(asking, member.id).map(|other| self.report(other));
            let answer = Answer {
                is_reachable: report.is_some(),
                build: Some(MemberBuild { has_reports: true, has_repair: true, ..MemberBuild::default() }),
                report,
                is_alarmed: process.alarms.is_member_corrupt(member.id.0),
            };
            let health = answer.health(process.raft_state().committed);
            Voter { id: member.id, name: member.name.clone(), health, is_stopping: answer.is_stopping() }
        };
        let others = voters.iter().filter(|member| member.id != leaving).map(voter).collect();
        VoterSurvey { is_voter: voters.iter().any(|member| member.id == leaving), others }
    }

    fn report(&self, number: usize) -> MemberReport {
        let process = self.serving_process(number);
        let serving = &self.recovery.machines[number].serving;
        let is_blocked = serving.values.blocked.is_some();
        let is_corrupt = is_blocked || self.wants_rebuild(number) || self.corrupt_version(number).is_some();
        MemberReport {
            corruption: if is_corrupt { "corrupt".to_owned() } else { String::new() },
            is_leaving: serving.departure.announced.is_some(),
            is_stopping: serving.departure.stop.is_some(),
            is_wal_blocked: process.wal_is_blocked(),
            serves_reads: serving.is_published && self.has_leader(number) && !is_blocked,
            committed: process.raft_state().committed.get(),
            ..MemberReport::default()
        }
    }
}
