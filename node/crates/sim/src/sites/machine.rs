//! A machine with its supervisor. It does what `start` and `MembershipWatch` do with each decision.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_lifecycle::dropped::{self, Dropped, Side};
use kuorum_lifecycle::plan::{
    self, Backups, BumpRequest, Caller, ClusterView, Content, Directory, Flags, ForceAttempt, ForceFacts, ForceFlag,
    ForceIntent, ForcedRole, Forcing, InitialSlot, Markers, MembershipStatus, OpeningFlags, OwnData, Peer, PeerAnswer,
    Plan, Situation, WaitReason, fencing, high_water_of,
};
use kuorum_member::high_water::HighWater;
use kuorum_member::history::History;
use kuorum_state::cluster::{ClusterId, Member, MemberId, MemberIdentity};

use super::{Log, Seat, Sites, voters};
use crate::checker::Violation;

/// The delay of the packaged systemd unit.
pub(super) const RESTART_MS: u64 = 2_000;
/// How often a running member polls its absent peers.
pub(super) const POLL_MS: u64 = 5_000;
/// How many forced starts in a thousand crash after they have dropped the other members.
const CRASH_PERMILLE: u64 = 200;
/// How many of those crashes in a thousand corrupt the record, and are followed by a start without `--notify-clients`.
const CORRUPT_RECORD_PERMILLE: u64 = 250;

#[derive(Default)]
pub(super) struct Machine {
    pub(super) stage: Stage,
    /// When the process has started, or will.
    pub(super) start_ms: u64,
    /// When each machine has last dialled this process.
    pub(super) calls: BTreeMap<usize, u64>,
    /// `--force-new-cluster --notify-clients`.
    pub(super) has_force_flags: bool,
    /// Whether `--notify-clients` is missing from those flags.
    pub(super) lacks_bump_flag: bool,
    pub(super) data: Option<Data>,
    pub(super) markers: Markers,
    /// Only the checks know the rest. This is whether an operator's order to force it is still open.
    pub(super) is_ordered: bool,
    pub(super) known_logs: BTreeSet<usize>,
    /// The revision at which an interrupted forced start would have begun.
    pub(super) interrupted_at_revision: i64,
    /// For how long it has been linked to a side that has replaced its own.
    pub(super) replaced_ms: u64,
    /// For how long a quorum that counts on it has been linked to its waiting process.
    pub(super) beside_quorum_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Stage {
    #[default]
    Down,
    Starting,
    Serving,
}

#[derive(Clone)]
pub(super) struct Data {
    pub(super) id: MemberId,
    pub(super) log: usize,
    pub(super) revision: i64,
    pub(super) seats: Vec<Seat>,
    pub(super) history: History,
    /// The machines of the former voters.
    pub(super) failed_over_from: Vec<usize>,
}

impl Machine {
    fn directory(&self) -> Directory {
        let content = match &self.data {
            Some(data) => Content::Data { own: data.own(), is_removed: false, has_moved: false },
            None => Content::Nothing,
        };
        let is_forced = self.has_force_flags && !self.markers.force_flag.is_ignored(None);
        plan::classify(&self.markers, OpeningFlags { is_forced, restores: false }, content)
    }

    pub(super) fn role(&self) -> ForcedRole {
        let Some(data) = &self.data else { return ForcedRole::Alone };
        let seat = plan::Seat { is_copy: false, is_standby: data.is_standby(), has_others: data.seats.len() > 1 };
        ForcedRole::of(seat, &self.markers)
    }

    /// The other one of two voters.
    fn partner(&self) -> Option<MemberId> {
        let data = self.data.as_ref()?;
        let is_one_of_two = voters(&data.seats) == 2 && !data.is_standby() && self.markers.dropped.is_none();
        let other = data.seats.iter().find(|seat| !seat.is_standby && seat.id != data.id);
        other.filter(|_| is_one_of_two).map(|seat| seat.id)
    }

    pub(super) fn is_excluded(&self) -> bool {
        self.markers.dropped == Some(Dropped::Excluded)
    }

    /// Records what became of the force flags. Only flags that are used have notified the clients.
    pub(super) fn set_force_flag(&mut self, flag: ForceFlag) {
        self.markers.force_flag = flag;
        self.markers.has_notified_in_place = flag == ForceFlag::Used;
    }

    pub(super) fn spend_force_flag(&mut self) {
        self.set_force_flag(self.markers.force_flag.spent());
    }
}

impl Data {
    fn own(&self) -> OwnData {
        let standbys = self.seats.iter().filter(|seat| seat.is_standby && seat.id != self.id);
        OwnData { member: self.id, history: self.history.clone(), standbys: standbys.map(|seat| seat.id).collect() }
    }

    pub(super) fn is_standby(&self) -> bool {
        self.seats.iter().any(|seat| seat.id == self.id && seat.is_standby)
    }

    pub(super) fn lists(&self, machine: usize) -> bool {
        self.seats.iter().any(|seat| seat.machine == machine)
    }
}

impl Sites {
    pub(super) fn stop(&mut self, number: usize, for_ms: u64) {
        let machine = &mut self.machines[number];
        machine.stage = Stage::Down;
        machine.start_ms = self.now_ms + for_ms;
        machine.calls.clear();
    }

    pub(super) fn step(&mut self, number: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[number];
        match machine.stage {
            Stage::Down if self.now_ms < machine.start_ms => Ok(()),
            Stage::Down => {
                machine.stage = Stage::Starting;
                machine.start_ms = self.now_ms;
                if !machine.has_force_flags {
                    machine.set_force_flag(ForceFlag::New);
                }
                self.start(number)
            }
            Stage::Starting => self.start(number),
            Stage::Serving => {
                if machine.data.as_ref().is_some_and(|data| data.seats.len() > 1) {
                    machine.spend_force_flag();
                }
                self.watch_membership(number)
            }
        }
    }

    fn start(&mut self, number: usize) -> Result<(), Violation> {
        let peers = self.poll(number);
        let plan = self.plan(number, &peers);
        if matches!(plan, Plan::RecordDrop | Plan::Wait(WaitReason::Dropped) | Plan::RefuseForce(_) | Plan::Force) {
            self.remember(number, &peers);
        }
        match plan {
            Plan::Serve => self.machines[number].stage = Stage::Serving,
            Plan::Force => self.force(number)?,
            Plan::RecordDrop => self.exclude(number)?,
            Plan::RefuseForce(wait_reason) => {
                self.note(format_args!("machine {number} is refused: {wait_reason:?}"));
                self.machines[number].set_force_flag(ForceFlag::Refused);
                self.machines[number].is_ordered = false;
                self.stop(number, RESTART_MS);
            }
            Plan::Refuse(_) | Plan::Leave(_) => self.stop(number, RESTART_MS),
            Plan::Rebuild(_) => {
                if let Some(leader) =
                    self.numbers().find(|other| self.has_quorum(*other) && self.can_dial(number, *other))
                {
                    self.check_may_join(number, leader)?;
                    self.join(number, self.data(leader).log);
                }
            }
            // With a leftover --force-new-cluster, an empty member waits for an operator.
            Plan::Wait(_) | Plan::JoinAsAdded => {}
            plan => return Err(format!("machine {number} plans {plan:?} in a cluster that exists")),
        }
        Ok(())
    }

    fn plan(&self, number: usize, peers: &[Peer]) -> Plan {
        let machine = &self.machines[number];
        let force_flag = machine.markers.force_flag;
        let directory = machine.directory();
        let partner = machine.partner();
        let flags = Flags {
            auto_join: true,
            rebuild_if_damaged: false,
            force_new: machine.has_force_flags && !force_flag.is_ignored(partner),
            joins_existing: true,
            restores: false,
            restores_backups: false,
            initial_member: MemberIdentity { cluster_id: ClusterId(0), member_id: MemberId(0) },
            initial_member_count: self.machines.len(),
            has_others: true,
            is_desired: false,
        };
        let caller = |(from, at_ms): (&usize, &u64)| {
            let member = self.machines[*from].data.as_ref()?.id;
            Some(Caller { member, peer_urls: vec![from.to_string()], silent_ms: self.now_ms - at_ms })
        };
        let force = ForceAttempt {
            flag: force_flag,
            role: machine.role(),
            partner,
            listened_ms: self.now_ms - machine.start_ms,
            callers: machine.calls.iter().filter_map(caller).collect(),
            may_lose_bump: machine.markers.forcing.may_lose_bump(!machine.lacks_bump_flag),
        };
        plan::plan(&Situation {
            directory: &directory,
            flags: &flags,
            peers,
            earlier_peers: None,
            caller: None,
            backups: &Backups::None,
            shortage: None,
            force: &force,
        })
    }

    /// The URL of a machine is its number.
    fn poll(&self, number: usize) -> Vec<Peer> {
        let others = self.numbers().filter(|other| *other != number);
        others.map(|other| Peer { url: other.to_string(), answer: self.answer(number, other) }).collect()
    }

    fn answer(&self, asker: usize, number: usize) -> PeerAnswer {
        let machine = &self.machines[number];
        match machine.data.as_ref().filter(|_| self.can_dial(asker, number)) {
            Some(data) if machine.stage == Stage::Serving => PeerAnswer::Member(ClusterView {
                member: Some(data.id),
                history: data.history.clone(),
                initial_member: InitialSlot::Absent,
                has_served: true,
                has_quorum: self.has_quorum(number),
                lists_asked_url: true,
                lists_own_url: data.lists(asker),
                has_failed_over_from_own_url: data.failed_over_from.contains(&asker),
                revision: Some(data.revision),
                peer_urls: Vec::new(),
            }),
            Some(data) if machine.stage == Stage::Starting && machine.is_excluded() && data.lists(asker) => {
                PeerAnswer::Holding(data.history.cluster, machine.markers.high_water)
            }
            Some(_) | None => PeerAnswer::Silent(String::new()),
        }
    }

    fn remember(&mut self, number: usize, peers: &[Peer]) {
        let reached = self.numbers().filter(|other| self.can_dial(number, *other));
        let logs = Vec::from_iter(reached.filter_map(|other| Some(self.serving(other)?.log)));
        let machine = &mut self.machines[number];
        machine.markers.high_water = machine.markers.high_water.merge(high_water_of(peers));
        machine
            .known_logs
            .extend(logs.into_iter().filter(|log| machine.data.as_ref().is_none_or(|data| data.log != *log)));
    }

    fn force(&mut self, number: usize) -> Result<(), Violation> {
        self.check_no_quorum_was_missed(number)?;
        let Some(intent) = self.decide_force(number) else {
            self.machines[number].stage = Stage::Serving;
            return Ok(());
        };
        if self.machines[number].markers.force_flag == ForceFlag::Spent {
            self.check_may_repeat(number)?;
        }
        let revision = intent.revision + intent.bump.cast_signed();
        self.check_retry_is_not_lower(number, revision)?;

        let replaces = self.replaced_by(number);
        self.drop_others(number, &intent);
        if self.random.permille(CRASH_PERMILLE) {
            self.note(format_args!("machine {number} crashes while it is forced"));
            let machine = &mut self.machines[number];
            machine.interrupted_at_revision = revision;
            if self.random.permille(CORRUPT_RECORD_PERMILLE) {
                machine.markers.set_forcing(Forcing::Corrupt);
                machine.lacks_bump_flag = true;
            }
            self.stop(number, RESTART_MS);
            return Ok(());
        }

        let machine = &self.machines[number];
        let data = self.data(number);
        let mut log = Log::new(data.seats.clone(), data.history.clone(), revision);
        log.is_ordered = machine.is_ordered || intent.role == ForcedRole::Alone;
        log.replaces = replaces;
        if intent.is_flag_spent {
            // It continues the forced start before it.
            log.is_ordered = self.logs[data.log].is_ordered;
            log.replaces = self.logs[data.log].replaces.clone();
        }
        log.known_logs = &machine.known_logs | &self.backed_up_logs();
        log.known_logs.insert(data.log);
        let log_number = self.logs.len();
        self.logs.push(log);
        self.note(format_args!(
            "machine {number} is forced as {:?}: log {log_number}, revision {revision}",
            intent.role
        ));

        let machine = &mut self.machines[number];
        let data = machine.data.as_mut().expect("a forced member has data");
        data.log = log_number;
        data.revision = revision;
        let high_water =
            machine.markers.high_water.merge(HighWater { revision, generation: data.history.generation() });
        machine.markers = Markers { high_water, ..Markers::default() };
        machine.set_force_flag(ForceFlag::Used);
        machine.is_ordered = false;
        machine.stage = Stage::Serving;
        Ok(())
    }

    /// What the peers report is in the machine's high water already.
    fn decide_force(&self, number: usize) -> Option<ForceIntent> {
        let machine = &self.machines[number];
        let data = self.data(number);
        let standbys = data.own().standbys.into_iter().map(|id| Member::unstarted(id, Vec::new(), true));
        let automatic = BumpRequest::Automatic { highest_backed_up: self.highest_backed_up() };
        let facts = ForceFacts {
            directory: &machine.directory(),
            role: machine.role(),
            standbys: &Vec::from_iter(standbys),
            revision: data.revision,
            has_moved: false,
            reported_revision: 0,
            notifies_clients: !machine.lacks_bump_flag,
            bump: if machine.lacks_bump_flag { BumpRequest::By(0) } else { automatic },
        };
        ForceIntent::decide(&machine.markers, &facts)
    }

    /// Records the intent, and leaves the machine alone in its member list.
    fn drop_others(&mut self, number: usize, intent: &ForceIntent) {
        let Machine { data, markers, .. } = &mut self.machines[number];
        let data = data.as_mut().expect("a forced member has data");
        markers.set_forcing(Forcing::Decided(intent.clone()));

        for seat in data.seats.iter().filter(|seat| seat.id != data.id) {
            data.history.forced_out.push(seat.id);
            data.history.removed.push(seat.id);
            data.failed_over_from.extend((intent.role == ForcedRole::Standby).then_some(seat.machine));
        }
        data.history.last_force = intent.forced_start(data.id, &data.history, markers.high_water, self.now_ms);
        data.seats = vec![Seat { id: data.id, machine: number, is_standby: false }];
    }

    fn watch_membership(&mut self, number: usize) -> Result<(), Violation> {
        let data = self.data(number).clone();
        for other in self.numbers() {
            let is_dialled = data.lists(other) || data.failed_over_from.contains(&other);
            let listens = self.machines[other].stage == Stage::Starting && self.can_dial(number, other);
            if is_dialled && listens && !data.is_standby() {
                self.machines[other].calls.insert(number, self.now_ms);
            }
        }
        if !(self.now_ms - self.machines[number].start_ms).is_multiple_of(POLL_MS) {
            return Ok(());
        }

        let peers = self.poll(number);
        let membership = plan::membership(&data.own(), &peers);
        if matches!(membership, MembershipStatus::Fenced | MembershipStatus::Disputed(WaitReason::ForcedOut { .. })) {
            self.remember(number, &peers);
            self.note_drop(number, &membership)?;
        }
        if self.serving(number).is_none() {
            return Ok(());
        }
        for url in fencing::to_fence(&data.history, &peers) {
            let other: usize = url.parse().expect("a URL is a number");
            if fencing::is_fenced(&self.data(other).own(), Some(data.id), &data.history) {
                self.note(format_args!("machine {other} gets a notice"));
                let told = HighWater { revision: data.revision, generation: data.history.generation() };
                self.machines[other].markers.high_water = self.machines[other].markers.high_water.merge(told);
                self.machines[other].known_logs.insert(data.log);
                self.note_drop(other, &MembershipStatus::Fenced)?;
            }
        }
        Ok(())
    }

    fn note_drop(&mut self, number: usize, membership: &MembershipStatus) -> Result<(), Violation> {
        let data = self.data(number);
        let has_quorum = self.has_quorum(number);
        let side = Side {
            voters: voters(&data.seats),
            connected_voters: if has_quorum { voters(&data.seats) } else { 1 },
            leaderless_ms: has_quorum.then_some(0),
            is_fenced: *membership == MembershipStatus::Fenced,
            has_served_on: self.machines[number].markers.dropped.is_some(),
        };
        match dropped::decide(side) {
            Dropped::Serving => self.record_drop(number, Dropped::Serving),
            Dropped::Excluded => self.exclude(number)?,
        }
        Ok(())
    }

    fn exclude(&mut self, number: usize) -> Result<(), Violation> {
        self.check_may_stop(number)?;
        self.note(format_args!("machine {number} is excluded"));
        self.record_drop(number, Dropped::Excluded);
        self.stop(number, 0);
        Ok(())
    }

    fn record_drop(&mut self, number: usize, dropped: Dropped) {
        let machine = &mut self.machines[number];
        machine.spend_force_flag();
        machine.markers.dropped = Some(dropped);
    }

    pub(super) fn data(&self, number: usize) -> &Data {
        self.machines[number].data.as_ref().expect("the caller has seen its data")
    }
}
