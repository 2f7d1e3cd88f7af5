//! The world: members, network, clients and faults on one timeline.
//!
//! It is a queue of [`SimEvent`]s, each due at some microsecond, in an order that the seed determines. After each one,
//! every thread with pending work is scheduled shortly afterwards, and the checker verifies what has changed. Nothing
//! blocks or runs concurrently.

mod convergence;
pub(super) mod recovery;
mod upgrade;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use kuorum_raft::consensus::effects::SendSnapshot;
use kuorum_raft::consensus::round::FrameRoute;
use kuorum_raft::consensus::wal_writer::DISK_FULL_RETRY;
use kuorum_raft::transport::FrameKind;
use kuorum_state::cluster::{self, MemberChange, MemberId, bootstrap_entries};
use kuorum_state::command::Command;
use kuorum_wal::{EntryKind, Index, LogEntry, Term};

use crate::checker::{AppliedState, Checker, Violation};
use crate::client::{SimClient, TargetMember};
use crate::environment::RoundEffects;
use crate::faults::FaultEnd;
use crate::member::{MemberFiles, ProcessEnd, ProcessId, SimMember, listed};
use crate::network::Network;
use crate::operator::Operator;
use crate::plan::{CALM_MIN_MS, CALM_MS, ELECTION_TICKS, RunParams, TICK_MS};
use crate::process::Process;
use crate::random::Random;
use crate::snapshots::SimSnapshot;
use crate::watching::WatchClient;

/// The wakeup latency of a thread with work, in microseconds.
const WAKE_US: RangeInclusive<u64> = 10..=400;
/// The latency of a thread that gets no CPU for a while.
const LATE_US: RangeInclusive<u64> = 1_000..=300_000;
const LATE_PERMILLE: u64 = 10;
/// The duration of a normal write, and of a slow one.
const WRITE_US: RangeInclusive<u64> = 100..=4_000;
const SLOW_WRITE_US: RangeInclusive<u64> = 20_000..=400_000;
const SLOW_WRITE_PERMILLE: u64 = 15;
/// The tick interval of the clock thread and the disk thread.
const POLL_US: u64 = 100_000;
/// The delays after which an added member starts, and a removed one exits.
const JOIN_US: RangeInclusive<u64> = 10_000..=1_500_000;
const DEPART_US: u64 = 2 * ELECTION_TICKS * TICK_MS * 1_000;
/// How often a removed member checks whether it still leads.
pub(super) const DEPART_POLL_US: u64 = 10_000;
/// How soon others notice that a process has exited, and how many in a thousand do not notice.
const GONE_US: RangeInclusive<u64> = 200..=20_000;
const GONE_UNNOTICED_PERMILLE: u64 = 100;
/// The delay after healing before one member is told that the leader is gone. Duplicated frames have arrived by then.
const LONELY_AFTER_MS: u64 = 2_000;
const WATCHER_POLL_US: RangeInclusive<u64> = 5_000..=200_000;
/// The duration of a snapshot transfer, and how many transfers in a thousand fail.
const SNAPSHOT_US: RangeInclusive<u64> = 5_000..=1_200_000;
const SNAPSHOT_LOST_PERMILLE: u64 = 100;
/// The prefixes whose usage every member must count correctly.
const USAGE_PREFIXES: [&[u8]; 3] = [b"", b"k1", b"k3"];
/// The members' hashes are compared at every index that is a multiple of this.
const HASH_ENTRIES: u64 = 8;

pub(super) enum SimEvent {
    /// A thread of a process takes a step. Has the member id and the boot number, like the variants below.
    Turn(SimThread, u64, u64),
    /// A write of the WAL thread completes.
    Written(u64, u64),
    /// A frame arrives at a process.
    Frame {
        from: u64,
        to: ProcessId,
        kind: FrameKind,
        payload: Vec<u8>,
    },
    /// A Raft snapshot arrives.
    Snapshot {
        from: ProcessId,
        to: ProcessId,
        term: Term,
        rows: SimSnapshot,
    },
    /// The sender of a snapshot learns the result.
    SnapshotSent {
        from: ProcessId,
        to: u64,
        arrived: bool,
    },
    /// A process finds that this member's address refuses connections.
    Gone {
        id: u64,
        boot: u64,
        member: u64,
    },
    Client(usize),
    Watcher(usize),
    Operator,
    Recovery(recovery::RecoveryEvent),
    Upgrade(Option<upgrade::Finalizing>),
    Fault(FaultEnd),
    NextFault,
}

/// The simulated threads: those that wake for work, and the periodic ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SimThread {
    Tick,
    Raft,
    Log,
    Apply,
    Watch,
    Clock,
    Disk,
}

pub(super) struct World {
    pub(super) plan: RunParams,
    pub(super) random: Random,
    pub(super) now_us: u64,
    pub(super) queue: BTreeMap<(u64, u64), SimEvent>,
    event_count: u64,
    pub(super) members: BTreeMap<u64, SimMember>,
    /// The thread steps that are queued, so that none is queued twice.
    due: BTreeMap<(u64, SimThread), ()>,
    /// When each paused member, and each stalled disk, resumes.
    pub(super) paused_until_us: BTreeMap<u64, u64>,
    pub(super) disk_stalled_until_us: BTreeMap<u64, u64>,
    pub(super) network: Network,
    clients: Vec<SimClient>,
    watchers: Vec<WatchClient>,
    operator: Operator,
    pub(super) recovery: recovery::Recovery,
    pub(super) checker: Checker,
    /// Whether faults and client requests have ended.
    is_calm: bool,
    /// The event trace, if it was requested.
    trace: Option<String>,
}

impl World {
    /// Call this before the run: see [`RunParams::focus_on_policies`].
    pub(super) fn focus_on_policies(&mut self) {
        self.plan.focus_on_policies();
    }

    /// The policy epoch after all committed entries.
    pub(super) fn policy_epoch(&self) -> u64 {
        self.checker.history.policy_epoch()
    }

    /// The feature level after all committed entries.
    #[cfg(test)]
    pub(super) fn level(&self) -> cluster::Level {
        self.checker.history.level_after(self.checker.history.last_index())
    }

    pub(super) fn new(seed: u64, traces: bool) -> Self {
        let mut random = Random::new(seed);
        let plan = RunParams::draw(seed, &mut random);
        let ids: Vec<u64> = (1..=plan.members).collect();
        Self {
            members: ids.iter().map(|id| (*id, SimMember::new(*id, MemberFiles::new(*id, &ids, &plan)))).collect(),
            recovery: recovery::Recovery::default(),
            operator: Operator::new(plan.members),
            clients: (1..=plan.clients as u64).map(SimClient::new).collect(),
            watchers: (0..plan.watchers).map(|_| WatchClient::new(&plan, &mut random)).collect(),
            plan,
            random,
            now_us: 0,
            queue: BTreeMap::new(),
            event_count: 0,
            due: BTreeMap::new(),
            paused_until_us: BTreeMap::new(),
            disk_stalled_until_us: BTreeMap::new(),
            network: Network::default(),
            checker: Checker::new(),
            is_calm: false,
            trace: traces.then(String::new),
        }
    }

    /// Runs the fault phase and the recovery phase.
    ///
    /// # Errors
    /// The first violation.
    pub(super) fn run(&mut self) -> Result<(), Violation> {
        let plan = self.plan.clone();
        self.note(format_args!("{plan:?}"));
        let initial_members: Vec<_> = self.ids().into_iter().map(listed).collect();
        for entry in bootstrap_entries(&initial_members) {
            self.checker.committed(0, &entry, 0)?;
        }
        if self.plan.closes_ports {
            self.toggle_port(1);
        }
        for id in self.ids() {
            self.start(id)?;
        }
        for client in 0..self.clients.len() {
            self.schedule(1_000_000, SimEvent::Client(client));
        }
        for watcher in 0..self.watchers.len() {
            self.schedule(1_000_000, SimEvent::Watcher(watcher));
        }
        self.schedule(2_000_000, SimEvent::NextFault);
        if self.plan.recovers {
            self.begin_recovery();
        } else {
            self.schedule(3_000_000, SimEvent::Operator);
        }
        if self.plan.mixes_builds {
            self.schedule(3_000_000, SimEvent::Upgrade(None));
        }
        self.run_until(self.plan.storm_ms)?;
        self.calm()?;
        if self.plan.recovers {
            return self.heal();
        }
        // Run until the cluster has converged, and for at least `CALM_MIN_MS`.
        let end_ms = self.plan.storm_ms + CALM_MS;
        let mut until_ms = self.plan.storm_ms + CALM_MIN_MS;
        loop {
            self.run_until(until_ms)?;
            match self.check_calm() {
                Err(_) if until_ms < end_ms => until_ms += CALM_MIN_MS,
                Err(violation) => return Err(violation),
                Ok(()) => return self.check_lonely(until_ms + LONELY_AFTER_MS),
            }
        }
    }

    fn run_until(&mut self, end_ms: u64) -> Result<(), Violation> {
        while let Some(first) = self.queue.first_entry() {
            if first.key().0 > end_ms * 1_000 {
                break;
            }
            let ((at_us, _), event) = first.remove_entry();
            self.now_us = at_us;
            self.handle_event(event)?;
        }
        self.now_us = end_ms * 1_000;
        Ok(())
    }

    fn handle_event(&mut self, event: SimEvent) -> Result<(), Violation> {
        match event {
            SimEvent::Turn(thread, id, boot) => self.turn(thread, id, boot),
            SimEvent::Written(id, boot) => {
                let Some(process) = self.process(id, boot) else { return Ok(()) };
                if !process.end_write() {
                    self.note(format_args!("the disk of m{id} is full"));
                    let in_us = u64::try_from(DISK_FULL_RETRY.as_micros()).expect("a short time");
                    self.schedule(in_us, SimEvent::Written(id, boot));
                }
                self.wake_pending(id)
            }
            SimEvent::Frame { from, to, kind, payload } => self.arrive(from, to, kind, &payload),
            SimEvent::Snapshot { from, to, term, rows } => self.snapshot_arrives(from, to, term, rows),
            SimEvent::SnapshotSent { from, to, arrived } => {
                if let Some(process) = self.process(from.member, from.boot) {
                    process.snapshot_sent(to, arrived);
                    self.wake_pending(from.member)?;
                }
                Ok(())
            }
            // A member that has restarted accepts connections again.
            SimEvent::Gone { id, boot, member } if self.member(member).process.is_none() => {
                if let Some(process) = self.process(id, boot) {
                    process.gone(member);
                }
                self.wake_pending(id)
            }
            SimEvent::Gone { .. } => Ok(()),
            SimEvent::Client(number) => self.check_ordinary(|world| world.client_turn(number)),
            SimEvent::Watcher(number) => self.check_ordinary(|world| world.watcher_turn(number)),
            SimEvent::Recovery(event) => self.recovery_turn(event),
            SimEvent::Operator => self.operator_turn(),
            SimEvent::Upgrade(finalizing) => self.upgrade_turn(finalizing),
            SimEvent::Fault(fault) => self.end_fault(fault),
            SimEvent::NextFault => self.begin_fault(),
        }
    }

    // ---- time

    pub(super) fn now_ms(&self) -> u64 {
        self.now_us / 1_000
    }

    pub(super) fn schedule(&mut self, in_us: u64, event: SimEvent) {
        self.event_count += 1;
        self.queue.insert((self.now_us + in_us, self.event_count), event);
    }

    fn schedule_step(&mut self, thread: SimThread, id: u64, delay_us: RangeInclusive<u64>) {
        let boot = self.member(id).boots;
        if self.due.insert((id, thread), ()).is_none() {
            let in_us = self.random.within(delay_us);
            self.schedule(in_us, SimEvent::Turn(thread, id, boot));
        }
    }

    pub(super) fn note(&mut self, what: fmt::Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            let line = format!("{:>9}.{:03} {what}\n", self.now_us / 1_000, self.now_us % 1_000);
            trace.push_str(&line);
        }
    }

    pub(super) fn take_trace(&mut self) -> String {
        self.trace.take().unwrap_or_default()
    }

    // ---- members

    pub(super) fn member(&mut self, id: u64) -> &mut SimMember {
        self.members.get_mut(&id).expect("whoever names a member has seen it")
    }

    /// The ids of all members that are not permanently gone.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_gone).map(|member| member.id).collect()
    }

    /// A random member.
    pub(super) fn any(&mut self) -> u64 {
        let ids = self.ids();
        self.random.pick(&ids)
    }

    /// The member's process, if it has not restarted since `boot`.
    fn process(&mut self, id: u64, boot: u64) -> Option<&mut Process> {
        let member = self.member(id);
        if member.boots == boot { member.process.as_mut() } else { None }
    }

    /// In a recovery run only the member's machine starts it.
    pub(super) fn start(&mut self, id: u64) -> Result<(), Violation> {
        if self.plan.recovers { Ok(()) } else { self.launch(id) }
    }

    fn launch(&mut self, id: u64) -> Result<(), Violation> {
        self.choose_build(id);
        let now_ms = self.now_ms();
        let member = self.members.get_mut(&id).expect("whoever starts a member has seen it");
        member.start(&self.plan, now_ms, &mut self.random)?;
        if member.process.is_none() {
            self.note(format_args!("m{id} was removed"));
            return Ok(());
        }
        self.note(format_args!("m{id} starts"));
        self.due.retain(|(member, _), ()| *member != id);
        self.paused_until_us.remove(&id);
        self.schedule_step(SimThread::Tick, id, 1..=TICK_MS * 1_000);
        self.schedule_step(SimThread::Clock, id, 1..=POLL_US);
        self.schedule_step(SimThread::Disk, id, 1..=POLL_US);
        self.schedule_step(SimThread::Raft, id, WAKE_US);
        self.connect(id)
    }

    pub(super) fn end(&mut self, id: u64, how: ProcessEnd) {
        let member = self.members.get_mut(&id).expect("whoever ends a member has seen it");
        if member.process.is_some() {
            member.end(how, &mut self.random);
            self.note(format_args!("m{id} {how:?}"));
            self.network.firewall.disconnect(id);
            if how != ProcessEnd::PowerLost && !self.network.firewall.is_closed(id) {
                self.notify_of_exit(id);
            }
        }
    }

    /// The OS closes the connections of a process that has exited.
    fn notify_of_exit(&mut self, member: u64) {
        for id in self.ids().into_iter().filter(|id| *id != member) {
            if !self.network.is_cut(member, id) && !self.random.permille(GONE_UNNOTICED_PERMILLE) {
                let in_us = self.random.within(GONE_US);
                let boot = self.member(id).boots;
                self.schedule(in_us, SimEvent::Gone { id, boot, member });
            }
        }
    }

    fn turn(&mut self, thread: SimThread, id: u64, boot: u64) -> Result<(), Violation> {
        let now_us = self.now_us;
        if self.member(id).boots != boot {
            return Ok(());
        }
        if let Some(until) = self.paused_until_us.get(&id).filter(|until| **until > now_us) {
            let wait = until - now_us;
            self.schedule(wait, SimEvent::Turn(thread, id, boot));
            return Ok(());
        }
        self.due.remove(&(id, thread));
        let now_ms = self.now_ms();
        let Some(process) = self.process(id, boot) else { return Ok(()) };
        match thread {
            SimThread::Tick | SimThread::Raft => {
                let applied = process.applied();
                let done = process.raft_round(now_ms);
                let applies_itself = process.applied() > applied;
                self.handle_effects(id, done)?;
                if applies_itself {
                    self.check_applied(id)?;
                }
            }
            SimThread::Log => {
                if let Some(bytes) = process.begin_write() {
                    let took = self.write_us(id, bytes);
                    self.schedule(took, SimEvent::Written(id, boot));
                }
            }
            SimThread::Apply => {
                process.apply_turn();
                if process.is_removed() {
                    let until_us = now_us + DEPART_US;
                    self.schedule(DEPART_POLL_US, SimEvent::Fault(FaultEnd::Depart { id, boot, until_us }));
                }
                self.retire_stores(id)?;
                self.check_applied(id)?;
            }
            SimThread::Watch => process.watch_turn(now_ms),
            SimThread::Clock => {
                process.clock_tick(now_ms);
                process.watch_turn(now_ms);
                self.offer_connections(id)?;
            }
            SimThread::Disk => self.disk_tick(id),
        }
        match thread {
            SimThread::Tick => self.schedule_step(SimThread::Tick, id, TICK_MS * 1_000..=TICK_MS * 1_000),
            SimThread::Clock | SimThread::Disk => self.schedule_step(thread, id, POLL_US..=POLL_US),
            SimThread::Raft | SimThread::Log | SimThread::Apply | SimThread::Watch => {}
        }
        self.wake_pending(id)
    }

    /// How long a write takes.
    fn write_us(&mut self, id: u64, bytes: usize) -> u64 {
        let slow = self.random.permille(SLOW_WRITE_PERMILLE);
        let duration_us = if slow { SLOW_WRITE_US } else { WRITE_US };
        let stalled = self.disk_stalled_until_us.get(&id).map_or(0, |until| until.saturating_sub(self.now_us));
        stalled + self.random.within(duration_us) + bytes as u64 / 100
    }

    fn disk_tick(&mut self, id: u64) {
        if self.disk_stalled_until_us.get(&id).is_some_and(|until| *until > self.now_us) {
            return;
        }
        let now_ms = self.now_ms();
        let member = self.members.get_mut(&id).expect("the member whose turn it is");
        if let Some(process) = &mut member.process {
            process.disk_tick(now_ms, &self.plan);
        }
    }

    /// Handles the effects of a Raft round.
    fn handle_effects(&mut self, id: u64, done: RoundEffects) -> Result<(), Violation> {
        if let Some(conflict) = done.conflict {
            self.mark_conflict(id, conflict);
        }
        if let Some(why) = done.dead {
            return self.contradicted(id, &why);
        }
        for promise in done.promises {
            self.member(id).promise(promise);
        }
        self.check_ordinary(|world| world.check_round(id, &done.committed))?;
        for (frame, payload) in done.frames {
            self.send(id, frame, &payload);
        }
        for (order, rows) in done.rows {
            self.send_snapshot(id, order, rows);
        }
        Ok(())
    }

    fn check_round(&mut self, id: u64, committed: &[LogEntry]) -> Result<(), Violation> {
        for entry in committed {
            let is_new = entry.index > self.checker.history.last_index();
            self.checker.committed(id, entry, self.now_us)?;
            if is_new && !self.plan.recovers {
                self.start_joining(entry);
            }
            if self.trace.is_some() {
                let what = Command::decode(entry.kind, entry.data.clone()).map(|(_, command)| format!("{command:?}"));
                let what = what.unwrap_or_default();
                self.note(format_args!("m{id} commits {} of term {} {what:.160}", entry.index, entry.term));
            }
        }
        let raft_state = self.member(id).process.as_ref().map(Process::raft_state).unwrap_or_default();
        if raft_state.is_leader {
            self.checker.leads(id, raft_state.term)?;
        }
        if let Some(process) = &self.member(id).process {
            process.check_membership().map_err(|what| format!("m{id}: {what}"))?;
        }
        Ok(())
    }

    fn send(&mut self, from: u64, frame: FrameRoute, payload: &[u8]) {
        let FrameRoute { to: MemberId(to), kind, is_urgent, .. } = frame;
        if !self.members.contains_key(&to) || !self.is_admitted(from, to) || !self.levels_allow(from, to) {
            return;
        }
        let arrivals = self.network.send(from, to, kind, self.now_us, &self.plan, &mut self.random);
        self.note(format_args!("m{from} -> m{to} {kind:?} of {} bytes, arrives {arrivals:?}", payload.len()));
        let receiver = self.member(to).process_id();
        let is_lost = arrivals.is_empty();
        for at_us in arrivals {
            let payload = payload.to_vec();
            self.schedule(at_us - self.now_us, SimEvent::Frame { from, to: receiver, kind, payload });
        }
        // The sender learns of some losses.
        if is_lost && self.random.permille(500) {
            let process = self.member(from).process.as_ref();
            match process {
                Some(process) if kind == FrameKind::Forward => process.unsent(to, kind, payload),
                Some(process) if kind == FrameKind::Message && !is_urgent => process.lost(to),
                _ => {}
            }
        }
    }

    /// Sends a Raft snapshot on its own connection, which sometimes fails.
    fn send_snapshot(&mut self, from: u64, order: SendSnapshot, rows: SimSnapshot) {
        let to = order.to.0;
        let term = order.term;
        self.note(format_args!("m{from} sends m{to} a snapshot as of {}", rows.mark.index));
        let sender = self.member(from).process_id();
        let breaks = self.network.is_cut(from, to)
            || self.random.permille(SNAPSHOT_LOST_PERMILLE)
            || !self.is_admitted(from, to)
            || !self.levels_allow(from, to);
        let in_us = self.random.within(SNAPSHOT_US);
        match self.members.get(&to).map(SimMember::process_id).filter(|_| !breaks) {
            Some(receiver) => self.schedule(in_us, SimEvent::Snapshot { from: sender, to: receiver, term, rows }),
            None => self.schedule(in_us, SimEvent::SnapshotSent { from: sender, to, arrived: false }),
        }
    }

    fn snapshot_arrives(
        &mut self,
        sender: ProcessId,
        receiver: ProcessId,
        term: Term,
        rows: SimSnapshot,
    ) -> Result<(), Violation> {
        let from = sender.member;
        let to = receiver.member;
        let arrival = self.process(to, receiver.boot).map(|process| process.snapshot_arrived(from, term, rows));
        if let Some(Err(conflict)) = arrival {
            self.mark_conflict(to, conflict);
            self.contradicted(to, "a Raft snapshot contradicts its store")?;
        }
        let is_taken = arrival == Some(Ok(true));
        self.note(format_args!("the snapshot of m{from} arrives at m{to}, accepted: {is_taken}"));
        let arrived = is_taken && !self.random.permille(SNAPSHOT_LOST_PERMILLE);
        let in_us = self.random.between(*WAKE_US.start(), *SNAPSHOT_US.start());
        self.schedule(in_us, SimEvent::SnapshotSent { from: sender, to, arrived });
        self.wake_pending(to)
    }

    fn arrive(&mut self, from: u64, receiver: ProcessId, kind: FrameKind, payload: &[u8]) -> Result<(), Violation> {
        let ProcessId { member: to, boot } = receiver;
        let Some(process) = self.process(to, boot) else { return Ok(()) };
        if !process.admits(from) {
            let refused = self.member(from).process.as_ref();
            if refused.is_some_and(|process| process.is_told_of_removal(to)) {
                self.depart(from);
            }
            return Ok(());
        }
        let Some(process) = self.process(to, boot) else { return Ok(()) };
        process.frame(from, kind, payload).map_err(|what| format!("m{to} can't read a frame of m{from}: {what}"))?;
        self.wake_pending(to)
    }

    /// Schedules the member's threads that have work, and polls its clients.
    pub(super) fn wake_pending(&mut self, id: u64) -> Result<(), Violation> {
        let Some(process) = &self.member(id).process else { return Ok(()) };
        let due = [
            (SimThread::Raft, process.raft_is_due()),
            (SimThread::Log, process.write_is_due()),
            (SimThread::Apply, process.apply_is_due()),
            (SimThread::Watch, process.watch_is_due()),
        ];
        for (thread, is_due) in due {
            if is_due {
                let is_late = self.random.permille(LATE_PERMILLE);
                self.schedule_step(thread, id, if is_late { LATE_US } else { WAKE_US });
            }
        }
        for number in 0..self.clients.len() {
            if self.clients[number].waits_for(id) {
                self.check_ordinary(|world| world.poll_client(number, id))?;
            }
        }
        if self.operator.waits_for() == Some(id) {
            self.poll_operator(id)?;
        }
        Ok(())
    }

    /// Schedules the start of a member that this entry adds.
    fn start_joining(&mut self, entry: &LogEntry) {
        if entry.kind == EntryKind::ConfChange
            && let Ok(MemberChange::Add { id, .. }) = MemberChange::decode(&entry.data)
            && !self.members.contains_key(&id.0)
        {
            self.members.insert(id.0, SimMember::new(id.0, MemberFiles::new(id.0, &[], &self.plan)));
            let in_us = self.random.within(JOIN_US);
            self.schedule(in_us, SimEvent::Fault(FaultEnd::Start(id.0)));
        }
    }

    /// A member that has learned of its removal stops for good. In a recovery run its machine goes on.
    pub(super) fn depart(&mut self, id: u64) {
        self.end(id, ProcessEnd::Stopped);
        self.member(id).is_gone = !self.plan.recovers;
    }

    pub(super) fn check_applied(&mut self, id: u64) -> Result<(), Violation> {
        self.check_ordinary(|world| world.check_state(id))
    }

    fn check_state(&mut self, id: u64) -> Result<(), Violation> {
        let member = self.member(id);
        let boot = member.boots;
        let Some(process) = &member.process else { return Ok(()) };
        let index = process.applied();
        let store = process.store();
        let revision = store.revision().0;
        let compacted = store.compacted().0;
        self.note(format_args!("m{id} has applied {index}, revision {revision}"));
        let applied = AppliedState { member: id, boot, index, revision, compacted };
        self.checker.applied(applied)?;
        self.check_level(id, index)?;
        for prefix in USAGE_PREFIXES {
            self.checker.usage(&applied, prefix, store.usage_below(prefix))?;
        }
        if index.get().is_multiple_of(HASH_ENTRIES) {
            self.check_hash(id, index)?;
        }
        Ok(())
    }

    fn check_hash(&mut self, id: u64, index: Index) -> Result<(), Violation> {
        let Some(process) = &self.member(id).process else { return Ok(()) };
        let hash = process.store().hash_all(&kuorum_state::LOCAL_RECORDS);
        let hash = hash.map_err(|error| format!("m{id} can't be hashed: {error}"))?;
        self.checker.hash(id, index, hash)
    }

    // ---- clients

    /// Calls `act` with the member as a client sees it, if it runs.
    fn with_peer<T>(&mut self, id: u64, act: impl FnOnce(Option<&TargetMember<'_>>, ClientContext<'_>) -> T) -> T {
        let now_us = self.now_us;
        let now_ms = self.now_ms();
        let member = &self.members[&id];
        let peer =
            member.process.as_ref().map(|process| TargetMember { member: id, boot: member.boots, process, now_ms });
        let side = ClientContext {
            clients: &mut self.clients,
            watchers: &mut self.watchers,
            operator: &mut self.operator,
            checker: &mut self.checker,
            plan: &self.plan,
            random: &mut self.random,
            now_us,
        };
        act(peer.as_ref(), side)
    }

    fn client_turn(&mut self, number: usize) -> Result<(), Violation> {
        if self.clients[number].is_waiting() {
            let asked = self.members.keys().copied().find(|id| self.clients[number].waits_for(*id));
            return asked.map_or(Ok(()), |id| self.poll_client(number, id));
        }
        if self.is_calm {
            return Ok(());
        }
        let id = self.any();
        let asked = self.with_peer(id, |peer, side| match peer {
            Some(peer) => side.clients[number].send_request(peer, side.checker, side.plan, side.random).map(Some),
            None => Ok(None),
        })?;
        if let Some(asked) = asked {
            self.note(format_args!("client {} asks m{id}: {asked}", number + 1));
        }
        if self.clients[number].is_waiting() {
            let timeout = self.clients[number].deadline_us() - self.now_us;
            self.schedule(timeout, SimEvent::Client(number));
            return self.wake_pending(id);
        }
        self.think(number);
        Ok(())
    }

    fn think(&mut self, number: usize) {
        let pause_us = self.random.between(1_000, self.plan.think_ms * 1_000);
        self.schedule(pause_us, SimEvent::Client(number));
    }

    fn poll_client(&mut self, number: usize, id: u64) -> Result<(), Violation> {
        let came = self.with_peer(id, |peer, side| side.clients[number].poll(peer, side.checker, side.now_us))?;
        if let Some(came) = came {
            self.note(format_args!("client {} of m{id}: {came}", number + 1));
            self.think(number);
        }
        Ok(())
    }

    fn watcher_turn(&mut self, number: usize) -> Result<(), Violation> {
        let on = self.watchers[number].on();
        let is_there = on.is_some_and(|on| self.process(on.member, on.boot).is_some());
        if !is_there || self.random.permille(10) {
            self.watchers[number].leave();
            let id = self.any();
            self.with_peer(id, |peer, side| {
                if let Some(peer) = peer {
                    side.watchers[number].open(peer, &side.checker.history, side.random);
                }
            });
            self.wake_pending(id)?;
        } else {
            let most = if self.random.permille(200) { 0 } else { self.random.index(6) + 1 };
            self.watchers[number].poll(most, &self.checker.history)?;
            if self.random.permille(150) {
                self.watchers[number].ask_progress();
            }
            if let Some(on) = on {
                self.wake_pending(on.member)?;
            }
        }
        let pause_us = self.random.within(WATCHER_POLL_US);
        self.schedule(pause_us, SimEvent::Watcher(number));
        Ok(())
    }

    fn operator_turn(&mut self) -> Result<(), Violation> {
        if self.is_calm {
            return Ok(());
        }
        let id = self.any();
        if let Some(waits) = self.operator.waits_for() {
            self.poll_operator(waits)?;
        } else {
            let members = if self.plan.changes_members { self.current_members() } else { Vec::new() };
            let epoch = self.checker.history.policy_epoch();
            let plugins_permille = self.plan.plugins_permille;
            let asked = self.with_peer(id, |peer, side| {
                peer.and_then(|peer| side.operator.ask(peer, &members, epoch, plugins_permille, side.random))
            });
            if let Some(asked) = asked {
                self.note(format_args!("the operator asks m{id}: {asked}"));
                self.wake_pending(id)?;
            }
        }
        let pause_us = self.random.between(self.plan.operator_us.0, self.plan.operator_us.1);
        self.schedule(pause_us, SimEvent::Operator);
        Ok(())
    }

    fn poll_operator(&mut self, id: u64) -> Result<(), Violation> {
        let came = self.with_peer(id, |peer, side| side.operator.poll(peer, side.checker, side.now_us / 1_000))?;
        if let Some(came) = came {
            self.note(format_args!("the operator of m{id}: {came}"));
        }
        Ok(())
    }

    /// The member list of the member with the highest applied index.
    fn current_members(&self) -> Vec<cluster::Member> {
        let processes = self.members.values().filter_map(|member| member.process.as_ref());
        let furthest = processes.max_by_key(|process| process.applied());
        furthest.map(|process| process.members().list()).unwrap_or_default()
    }
}

/// The parts of the world that a client's step may use, apart from the member.
struct ClientContext<'a> {
    clients: &'a mut Vec<SimClient>,
    watchers: &'a mut Vec<WatchClient>,
    operator: &'a mut Operator,
    checker: &'a mut Checker,
    plan: &'a RunParams,
    random: &'a mut Random,
    now_us: u64,
}
