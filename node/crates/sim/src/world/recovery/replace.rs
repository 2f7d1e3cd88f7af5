//! A machine asks a running member for a new id, and that member proposes the steps of [`Replacement`].

use kuorum_lifecycle::plan::{RebuildRequest, Rebuilding, WaitReason};
use kuorum_lifecycle::replacement::{
    Presence, ReplaceWaitReason, Replacement, Request, RequestKind, Roster, Seat, Step,
};
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Member, MemberChange, MemberId, MemberIdentity};
use kuorum_state::refusal::Refusal;

use super::{Asked, World, initial_member, name, urls};
use crate::checker::Violation;

/// The default of `--max-learners`.
const LEARNERS_MAX: usize = 1;
/// How long a connection must have lasted before a removal relies on it.
const CONNECTED_MS_MIN: u64 = 1_000;

/// A request that a member works on.
pub(super) struct Asking {
    /// The member's machine, and its boot number.
    server: usize,
    boot: (MemberId, u64),
    kind: RequestKind,
    replacement: Option<Replacement>,
    awaited: Awaited,
    asked: Asked,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Barrier,
    Removal,
    Addition { id: MemberId, follows_removal: bool },
}

impl World {
    /// `kuorum member rebuild`, after `member add` if the cluster does not list the machine.
    pub(super) fn rebuild_on_command(&mut self, number: usize) {
        if let Some(shortage) = self.shortage(number) {
            return self.block(number, WaitReason::NoDiskSpace { finding: String::new(), shortage });
        }
        let peers = self.poll(number);
        if peers.iter().filter_map(|peer| peer.member()).any(|cluster| !cluster.lists_own_url) {
            self.markers(number).rebuilding = Rebuilding::Requested;
        }
        self.machine(number).start.earlier_peers = Some(peers);
        self.request_place(number, &RebuildRequest::InPlace);
    }

    pub(super) fn request_place(&mut self, number: usize, request: &RebuildRequest) {
        let accepts = |server: &usize| {
            let Some(process) = self.answering(*server).filter(|_| self.can_dial(number, *server)) else {
                return false;
            };
            match request {
                RebuildRequest::InPlace => true,
                RebuildRequest::AsLearner { cluster, urls: asked } => {
                    asked.contains(&urls(*server)[0])
                        && self.data_at(*server).is_some_and(|data| data.identity.cluster_id == *cluster)
                        && process.leader_term().is_some()
                        && process.members().is_bootstrapped()
                }
            }
        };
        let servers = Vec::from_iter(self.numbers().filter(accepts));
        if servers.is_empty() {
            return self.block(number, WaitReason::NoLeader { answers: String::new() });
        }
        let server = self.random.pick(&servers);
        let kind = match (request, self.markers(number).rebuilding) {
            (RebuildRequest::AsLearner { .. }, _) => RequestKind::Join,
            (RebuildRequest::InPlace, Rebuilding::No) => RequestKind::Rebuild,
            (RebuildRequest::InPlace, Rebuilding::Requested | Rebuilding::Added(_)) => RequestKind::RebuildAgain,
        };
        let boot = self.boot_at(server);
        let asked = Asked::new(self.serving_process(server).read(), self.now_ms());
        self.machine(number).start.asking =
            Some(Asking { server, boot, kind, replacement: None, awaited: Awaited::Barrier, asked });
    }

    /// Takes the next step of a request. One that fails is dropped, and the machine plans anew.
    pub(super) fn continue_request(&mut self, number: usize, asking: Asking) -> Result<(), Violation> {
        let server = asking.server;
        if self.process_at(server).is_none() || self.boot_at(server) != asking.boot || !self.can_dial(number, server) {
            return Ok(());
        }
        match (asking.asked.poll(self.now_ms()), asking.awaited) {
            (None, _) => self.machine(number).start.asking = Some(asking),
            (Some(Err(Refusal::TooManyLearners)), Awaited::Addition { follows_removal: true, .. }) => {
                return Err(format!(
                    "the member of machine {} was removed, and can't be added again",
                    initial_member(number)
                ));
            }
            (Some(Err(refusal)), _) => self.block(number, WaitReason::NoLeader { answers: refusal.to_string() }),
            (Some(Ok(_)), _) if self.may_crash(number) => {}
            (Some(Ok(_)), Awaited::Barrier | Awaited::Removal) => self.propose_step(number, asking),
            (Some(Ok(_)), Awaited::Addition { id, .. }) => self.record_new_id(number, server, id),
        }
        self.wake_pending(self.id_at(server).0)
    }

    fn propose_step(&mut self, number: usize, mut asking: Asking) {
        let server = asking.server;
        let name = name(number);
        let peer_urls = urls(number);
        let roster = self.roster(server);
        let request = Request { name: &name, peer_urls: &peer_urls, kind: asking.kind };
        let replacement = asking.replacement.take().map_or_else(|| Replacement::requested(&request, &roster), Ok);
        let (awaited, change) = match replacement.and_then(|found| asking.replacement.insert(found).next(&roster)) {
            Ok(Step::Remove(old)) => {
                self.count_at(number, "replacement: remove");
                (Awaited::Removal, MemberChange::Remove(old))
            }
            Ok(Step::Add(role)) => {
                self.count_at(number, "replacement: add");
                self.clear_alarms_of_removed(server);
                self.recovery.last_id += 1;
                let id = MemberId(self.recovery.last_id);
                let follows_removal = asking.awaited == Awaited::Removal;
                (Awaited::Addition { id, follows_removal }, role.change(id, peer_urls.clone(), LEARNERS_MAX))
            }
            Ok(Step::Done(id)) => return self.record_new_id(number, server, id),
            Ok(step @ (Step::Await(_) | Step::Promote(_))) => unreachable!("{step:?} is a step of a handover"),
            Err(ReplaceWaitReason::NotFound) => return self.fail(number, "exit: no member is at its peer URL"),
            Err(wait_reason) => {
                return self.block(number, WaitReason::NoLeader { answers: format!("{wait_reason:?}") });
            }
        };
        if asking.kind != RequestKind::Join {
            self.markers(number).rebuilding = Rebuilding::Requested;
        }
        let asked = self.propose_at(server, Admitter::membership(change));
        self.machine(number).start.asking = Some(Asking { awaited, asked, ..asking });
    }

    fn record_new_id(&mut self, number: usize, server: usize, member_id: MemberId) {
        let cluster_id = self.serving_data(server).identity.cluster_id;
        self.markers(number).rebuilding = Rebuilding::Added(MemberIdentity { cluster_id, member_id });
        self.may_crash(number);
    }

    fn clear_alarms_of_removed(&mut self, server: usize) {
        for alarm in self.serving_process(server).alarms.list(AlarmType::Corrupt.into()) {
            if self.serving_process(server).members().was_removed(MemberId(alarm.member_id)) {
                self.propose_alarm(server, AlarmAction::Deactivate, MemberId(alarm.member_id));
            }
        }
    }

    pub(super) fn roster(&self, server: usize) -> Roster {
        let seat = |member: Member| {
            let presence = match self.connected_ms(server, member.id) {
                _ if member.id == self.id_at(server) => Presence::Up,
                Some(connected_ms) if connected_ms >= CONNECTED_MS_MIN => Presence::Up,
                Some(_) => Presence::Connecting,
                None => Presence::Down,
            };
            Seat { member, presence }
        };
        let members = self.serving_process(server).members();
        Roster { seats: members.list().into_iter().map(seat).collect(), has_removals: !members.removed().is_empty() }
    }
}
