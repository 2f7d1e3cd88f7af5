//! Members lose their data, and find their place again by the rules of `--auto-join`.

use crossbeam_channel::Receiver;
use kuorum_lifecycle::replacement::{Presence, Replacement, Request, RequestKind, Roster, Seat, Step};
use kuorum_state::admission::Admitter;
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::auto_join::{Bootstrap, BootstrapStep, PeerState};
use kuorum_state::cluster::{Member, MemberChange, MemberId};

use super::{SimEvent, World};
use crate::sim::checker::Violation;
use crate::sim::member::{ProcessEnd, peer_urls};

const STEP_US: (u64, u64) = (1_000, 100_000);
/// How many steps in a thousand lose the data, and how many give up on a request that may still succeed.
const LOSS_PERMILLE: u64 = 25;
const TIMEOUT_PERMILLE: u64 = 150;
/// Every seed that is a multiple of this loses data at any time, and so may lose the quorum for good.
const RECKLESS_EVERY: u64 = 4;
/// Command numbers begin here, above those of the clients and the operators.
const FIRST_NUMBER: u64 = 1 << 62;

/// The founders' machines. Each keeps the peer URL of its founder.
pub(in crate::sim) struct Machines {
    all: Vec<Machine>,
    is_reckless: bool,
    next_id: u64,
    /// How often a member has joined.
    pub(in crate::sim) joins: u64,
}

struct Machine {
    founder: u64,
    /// The member whose data it has, or had last.
    member: u64,
    /// `None` while it has data.
    bootstrap: Option<Bootstrap>,
    request: Option<(MemberChange, Receiver<ProposalResult>)>,
}

impl Machines {
    pub(super) fn new(founders: &[u64], seed: u64) -> Self {
        let all = founders.iter().map(|id| Machine { founder: *id, member: *id, bootstrap: None, request: None });
        Self {
            all: all.collect(),
            is_reckless: seed.is_multiple_of(RECKLESS_EVERY),
            next_id: founders.len() as u64,
            joins: 0,
        }
    }

    pub(super) fn all_have_data(&self) -> bool {
        self.all.iter().all(|machine| machine.bootstrap.is_none())
    }
}

impl World {
    pub(super) fn auto_join_turn(&mut self) -> Result<(), Violation> {
        let (number, pause_us) =
            (self.random.index(self.machines.all.len()), self.random.between(STEP_US.0, STEP_US.1));
        self.schedule(pause_us, SimEvent::AutoJoin);
        let machine = &mut self.machines.all[number];
        match (machine.bootstrap.is_some(), machine.request.take()) {
            (false, _) if self.is_calm => Ok(()),
            (false, _) => self.lose_or_promote(number),
            (true, None) => self.poll_peers(number),
            (true, Some((change, answer))) => match (&change, answer.try_recv()) {
                _ if !self.is_calm && self.random.permille(TIMEOUT_PERMILLE) => Ok(()),
                (MemberChange::Add { id, .. }, Ok(Ok(_))) => {
                    (machine.member, machine.bootstrap) = (id.0, None);
                    self.machines.joins += 1;
                    self.member(id.0).is_gone = false;
                    self.start(id.0)
                }
                (_, answered) => {
                    machine.request = answered.is_err_and(|error| error.is_empty()).then_some((change, answer));
                    Ok(())
                }
            },
        }
    }

    /// Whether too much data is lost for an election. Nothing may be served then.
    pub(super) fn is_quorum_lost_for_good(&self) -> bool {
        self.plan.loses_data && self.machines.is_reckless && self.leader().is_none()
    }

    fn lose_or_promote(&mut self, number: usize) -> Result<(), Violation> {
        let (id, count) = (self.machines.all[number].member, self.machines.all.len());
        let knows_all_voters = |machine: &Machine| {
            let voters = self.running(machine.member).map(|process| process.members().list()).unwrap_or_default();
            voters.iter().filter(|it| !it.is_learner && self.running(it.id.0).is_some()).count() == count
        };
        let may_lose = if self.machines.is_reckless {
            self.ids().len() > 1
        } else {
            self.machines.all.iter().all(knows_all_voters)
        };
        if may_lose && self.random.permille(LOSS_PERMILLE) {
            self.note(format_args!("m{id} loses its data"));
            self.end(id, ProcessEnd::Killed);
            self.member(id).is_gone = true;
            self.machines.all[number].bootstrap = Some(Bootstrap::new(false));
        } else if let Some(process) = self.running(id).filter(|process| process.members().is_learner(MemberId(id))) {
            drop(
                process.propose(
                    Admitter::membership(MemberChange::Promote(MemberId(id))),
                    FIRST_NUMBER + self.event_count,
                ),
            );
        }
        self.wake_pending(id)
    }

    fn poll_peers(&mut self, number: usize) -> Result<(), Violation> {
        let Machine { founder, member: former, .. } = self.machines.all[number];
        let state = |other: &Machine| match self.running(other.member) {
            _ if self.network.is_cut(former, other.member) => PeerState::Unknown,
            Some(process) => PeerState::Running { awaits_founder: process.members().get(MemberId(founder)).is_some() },
            None if other.bootstrap.is_some() => PeerState::Waiting { nonce: other.member, has_agreed: false },
            None => PeerState::Unknown,
        };
        let peers = Vec::from_iter(self.machines.all.iter().filter(|other| other.founder != founder).map(state));
        match self.machines.all[number].bootstrap.as_mut().expect("it has no data").step(&peers) {
            BootstrapStep::Wait => Ok(()),
            // One member always keeps its data.
            BootstrapStep::Agree | BootstrapStep::Found => {
                Err(format!("the machine of m{former} founds a second cluster"))
            }
            BootstrapStep::Join => self.ask_to_join(number),
        }
    }

    /// Asks any member that believes to lead. Its member list may be stale.
    fn ask_to_join(&mut self, number: usize) -> Result<(), Violation> {
        let mut leaders = self.ids();
        leaders.retain(|id| self.running(*id).is_some_and(|process| process.leader_term().is_some()));
        if leaders.is_empty() {
            return Ok(());
        }
        let (leader, urls) = (self.random.pick(&leaders), peer_urls(self.machines.all[number].founder));
        self.machines.next_id += 1;
        let process = self.running(leader).expect("it leads");
        let seat = |member: Member| {
            let is_connected = self.running(member.id.0).is_some() && !self.network.is_cut(leader, member.id.0);
            Seat { member, presence: if is_connected { Presence::Up } else { Presence::Down } }
        };
        let (members, id) = (process.members(), MemberId(self.machines.next_id));
        let roster = Roster {
            seats: members.list().into_iter().map(seat).collect(),
            has_removals: !members.removed().is_empty(),
        };
        let request = Request { name: "", peer_urls: &urls, kind: RequestKind::Join };
        let change = match Replacement::requested(&request, &roster).and_then(|replacement| replacement.next(&roster)) {
            Ok(Step::Remove(former)) => Some(MemberChange::Remove(former)),
            Ok(Step::Add(role)) => Some(role.change(id, urls, 1)),
            Ok(Step::Await(_) | Step::Promote(_) | Step::Done(_)) | Err(_) => None,
        };
        if let Some(change) = change {
            let answer = process.propose(Admitter::membership(change.clone()), FIRST_NUMBER + self.event_count);
            self.note(format_args!("auto-join asks m{leader}: {change:?}"));
            self.machines.all[number].request = Some((change, answer));
        }
        self.wake_pending(leader)
    }
}
