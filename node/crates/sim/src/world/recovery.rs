//! Recovery runs: machines lose, regain and corrupt their volumes, and the decisions of the crate `lifecycle` heal the
//! cluster.
//!
//! A machine keeps its peer URL, and restarts its process for ever. The data on its volume says which member it is. The
//! modules here do in memory what the server's executors do with files and requests. Every decision is the server's
//! own.
//!
//! | module | has |
//! |---|---|
//! | `start`, `replace` | the start planner with `--force-new-cluster`, and the replacement planner |
//! | `serving`, `review` | a running member's membership status, and the disposal of what it has set aside |
//! | `membership`, `lone_bootstrap` | removed, surplus and dropped members; a machine whose flags name only itself |
//! | `values`, `departure`, `comparison` | repair and giving up, the exit protocol, and the comparison of members |
//! | `volume`, `faults`, `operator` | what is on a disk, what happens to it, and who follows the advice |
//! | `ledger` | the check that Kuorum never deletes the last copy of an acknowledged write |
//! | `healing` | the checks that members which differ are reported, and that an intact quorum heals unaided |
//!
//! A rollback, a forced member and a second bootstrap break what Raft assumes. After one of them the ordinary
//! invariants are still checked until the first fails, and are then suspended. The checks here never are.

mod comparison;
mod departure;
mod faults;
mod healing;
mod ledger;
mod lone_bootstrap;
mod membership;
mod operator;
mod replace;
mod review;
mod serving;
mod start;
mod values;
mod volume;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crossbeam_channel::Receiver;
use kuorum_lifecycle::plan::{Markers, WaitReason};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_raft::transport::handshake::RefusalReason;
use kuorum_state::admission::Admitted;
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::{Member, MemberId};
use kuorum_state::refusal::Refusal;

use self::ledger::Ledger;
use self::serving::Serving;
use self::start::Start;
use self::volume::{Backup, Data, Volume};
use super::{SimEvent, World};
use crate::checker::Violation;
use crate::member::{ProcessEnd, peer_urls};
use crate::process::Process;

/// The pause between two steps of a machine.
const TURN_US: RangeInclusive<u64> = 50_000..=250_000;
/// How long a machine takes to restart its process.
const RESTART_MS: RangeInclusive<u64> = 0..=2_000;
const REQUEST_TIMEOUT_MS: u64 = 3_000;
/// Command numbers begin here, above those of the clients.
const FIRST_NUMBER: u64 = 1 << 62;
/// In how many runs of a thousand the cluster has a backup target.
const BACKUP_PERMILLE: u64 = 500;
/// In how many runs of a thousand with `--auto-join` the members have `--desired-members`.
const DESIRED_LIST_PERMILLE: u64 = 700;

/// How often each fault, plan and outcome has occurred.
pub(crate) type Tally = BTreeMap<&'static str, u64>;

pub(crate) enum RecoveryEvent {
    Machine(usize),
    Writer,
    /// Volumes are copied, for a later rollback, and a backup is taken.
    Copy,
    Fault,
    Mount(usize),
}

/// Empty in other runs.
#[derive(Default)]
pub(crate) struct Recovery {
    machines: Vec<Machine>,
    mode: Mode,
    /// Whether the members have `--desired-members`.
    has_desired_list: bool,
    backups: BackupTarget,
    /// The source of `--restore-from`, once the operator has set it.
    restore_from: Option<Backup>,
    /// The data that the operator has moved away.
    archive: Vec<Data>,
    ledger: Ledger,
    lineage: Lineage,
    /// Whether the ordinary invariants are no longer checked.
    is_suspended: bool,
    has_corrupt_values: bool,
    /// The last id that a member or a restored cluster got.
    last_id: u64,
    commands: u64,
    pub(crate) tally: Tally,
}

/// The flags that let members heal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    #[default]
    AutoJoin,
    RebuildIfDamaged,
    ByHand,
}

#[derive(Default)]
enum BackupTarget {
    #[default]
    None,
    Empty,
    Filled(Backup),
}

/// The worst that has happened to the assumptions of Raft.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Lineage {
    #[default]
    Single,
    /// A member has forgotten votes and acknowledgements.
    RolledBack,
    /// A member was forced, or a cluster was bootstrapped or restored anew.
    Forked,
}

#[derive(Default)]
struct Machine {
    /// The member that it runs, or ran last.
    member: u64,
    volume: Volume,
    /// The real volume, while an empty directory is in its place.
    unmounted: Option<Volume>,
    /// The state that a rollback returns to. It is no part of the cluster, and so no copy of a write.
    earlier: Option<Volume>,
    is_full: bool,
    read_errors_until_ms: u64,
    /// Whether it has ever taken its id as an initial member.
    has_bootstrapped: bool,
    stage: Stage,
    start: Start,
    serving: Serving,
    order: Option<Order>,
    /// Why the member waits, refuses to start, or is disputed.
    wait_reason: Option<WaitReason>,
    /// Whether a process has ended with an error since the operator last looked.
    has_failed: bool,
    /// Until then `--desired-members` does not list it.
    unlisted_until_ms: u64,
    /// Whether its `--initial-cluster` names only itself, as after `kubeadm upgrade`.
    names_only_itself: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    Down {
        until_ms: u64,
    },
    #[default]
    Starting,
    Serving,
}

/// An action of the operator on a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Order {
    /// Start with `--force-new-cluster`.
    Force,
    /// `etcdctl alarm disarm`, after that.
    Disarm,
    /// `kuorum member rebuild`.
    Rebuild,
}

/// A request to a member's Raft thread.
struct Asked {
    answer: Receiver<ProposalResult>,
    deadline_ms: u64,
}

impl Asked {
    fn new(answer: Receiver<ProposalResult>, now_ms: u64) -> Self {
        Self { answer, deadline_ms: now_ms + REQUEST_TIMEOUT_MS }
    }

    fn poll(&self, now_ms: u64) -> Option<ProposalResult> {
        self.answer.try_recv().ok().or_else(|| (now_ms >= self.deadline_ms).then_some(Err(Refusal::Timeout)))
    }
}

impl World {
    /// Switches the machines on, with empty volumes.
    pub(super) fn begin_recovery(&mut self) {
        let modes =
            [Mode::AutoJoin, Mode::AutoJoin, Mode::AutoJoin, Mode::AutoJoin, Mode::RebuildIfDamaged, Mode::ByHand];
        let mode = self.random.pick(&modes);
        self.note(format_args!("{mode:?}"));
        self.recovery = Recovery {
            machines: self.ids().into_iter().map(|member| Machine { member, ..Machine::default() }).collect(),
            mode,
            has_desired_list: mode == Mode::AutoJoin && self.random.permille(DESIRED_LIST_PERMILLE),
            backups: if self.random.permille(BACKUP_PERMILLE) { BackupTarget::Empty } else { BackupTarget::None },
            last_id: self.plan.members,
            ..Recovery::default()
        };
        for number in self.numbers() {
            self.schedule_within(TURN_US, RecoveryEvent::Machine(number));
        }
        self.schedule_within(TURN_US, RecoveryEvent::Writer);
        self.schedule_faults();
    }

    pub(super) fn recovery_turn(&mut self, event: RecoveryEvent) -> Result<(), Violation> {
        match event {
            RecoveryEvent::Machine(number) => self.machine_turn(number),
            RecoveryEvent::Writer => self.writer_turn(),
            RecoveryEvent::Copy => {
                self.copy_volumes();
                Ok(())
            }
            RecoveryEvent::Fault => self.strike(),
            RecoveryEvent::Mount(number) => self.mount_again(number),
        }
    }

    /// Checks an ordinary invariant: one of Raft, or linearizability.
    pub(super) fn check_ordinary(
        &mut self,
        check: impl FnOnce(&mut Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        if self.recovery.is_suspended {
            return Ok(());
        }
        match check(self) {
            Err(violation) if self.recovery.lineage != Lineage::Single => {
                self.note(format_args!("{violation}"));
                self.count("the ordinary invariants are suspended");
                self.recovery.is_suspended = true;
                Ok(())
            }
            checked => checked,
        }
    }

    pub(super) fn mark_conflict(&mut self, id: u64, conflict: LogConflict) {
        if let Some(number) = self.machine_of(id) {
            self.markers(number).conflict = Some(conflict);
        }
    }

    /// Handles a member that exits since the leader contradicts its log.
    pub(super) fn contradicted(&mut self, id: u64, why: &str) -> Result<(), Violation> {
        let number = self.machine_of(id).filter(|_| self.recovery.lineage != Lineage::Single);
        self.fail(
            number.ok_or_else(|| format!("m{id} must not go on: {why}"))?,
            "exit: the leader contradicts the log",
        );
        Ok(())
    }

    /// Whether the receiver accepts the sender's connection.
    pub(super) fn is_admitted(&self, from: u64, to: u64) -> bool {
        let machines = self.machine_of(from).zip(self.machine_of(to));
        !self.plan.recovers || machines.is_some_and(|(from, to)| self.refusal(from, to).is_none())
    }

    fn machine_turn(&mut self, number: usize) -> Result<(), Violation> {
        self.schedule_within(TURN_US, RecoveryEvent::Machine(number));
        let now_ms = self.now_ms();
        match self.recovery.machines[number].stage {
            Stage::Down { until_ms } if now_ms < until_ms => Ok(()),
            Stage::Down { .. } => {
                let start = Start::new(self.random.next());
                (self.machine(number).stage, self.machine(number).start) = (Stage::Starting, start);
                Ok(())
            }
            Stage::Starting => self.start_turn(number),
            Stage::Serving if self.process_at(number).is_none() => {
                self.halt(number, ProcessEnd::Killed);
                Ok(())
            }
            Stage::Serving if self.answering(number).is_none() => Ok(()),
            Stage::Serving => self.serving_turn(number),
        }
    }

    /// Ends the machine's process, at any stage. It restarts a little later.
    fn halt(&mut self, number: usize, how: ProcessEnd) {
        let id = self.machine(number).member;
        let until_ms = self.now_ms() + self.random.within(RESTART_MS);
        self.end(id, how);
        let machine = self.machine(number);
        (machine.stage, machine.start, machine.serving) =
            (Stage::Down { until_ms }, Start::default(), Serving::default());
    }

    /// Ends the process with an error, which the operator sees.
    fn fail(&mut self, number: usize, outcome: &'static str) {
        self.count_at(number, outcome);
        self.machine(number).has_failed = true;
        self.halt(number, ProcessEnd::Killed);
    }

    fn count(&mut self, what: &'static str) {
        self.note(format_args!("{what}"));
        *self.recovery.tally.entry(what).or_default() += 1;
    }

    fn count_at(&mut self, number: usize, what: &'static str) {
        let member = self.machine(number).member;
        self.note(format_args!("machine {} (m{member}): {what}", number + 1));
        *self.recovery.tally.entry(what).or_default() += 1;
    }

    fn schedule_within(&mut self, delay_us: RangeInclusive<u64>, event: RecoveryEvent) {
        let in_us = self.random.within(delay_us);
        self.schedule(in_us, SimEvent::Recovery(event));
    }

    /// Proposes a command on a machine whose member runs. The Raft thread gets to it at its next tick at the latest.
    fn propose_at(&mut self, number: usize, command: Admitted) -> Asked {
        self.recovery.commands += 1;
        let answer = self.serving_process(number).propose(command, FIRST_NUMBER + self.recovery.commands);
        Asked::new(answer, self.now_ms())
    }

    // ---- machines, and the links between them

    fn numbers(&self) -> std::ops::Range<usize> {
        0..self.recovery.machines.len()
    }

    fn machine(&mut self, number: usize) -> &mut Machine {
        &mut self.recovery.machines[number]
    }

    fn machine_of(&self, id: u64) -> Option<usize> {
        self.recovery.machines.iter().position(|machine| machine.member == id)
    }

    fn id_at(&self, number: usize) -> MemberId {
        MemberId(self.recovery.machines[number].member)
    }

    fn data_at(&self, number: usize) -> Option<&Data> {
        self.recovery.machines[number].volume.data.as_ref()
    }

    fn process_at(&self, number: usize) -> Option<&Process> {
        self.running(self.id_at(number).0)
    }

    fn serving_process(&self, number: usize) -> &Process {
        self.process_at(number).expect("the caller has seen that the member runs")
    }

    fn serving_data(&mut self, number: usize) -> &mut Data {
        self.machine(number).volume.data.as_mut().expect("a member runs on its data")
    }

    fn markers(&mut self, number: usize) -> &mut Markers {
        &mut self.machine(number).volume.markers
    }

    /// The process, unless it is paused.
    fn answering(&self, number: usize) -> Option<&Process> {
        let is_paused = self.paused_until_us.get(&self.id_at(number).0).is_some_and(|until| *until > self.now_us);
        self.process_at(number).filter(|_| !is_paused)
    }

    fn is_cut(&self, one: usize, other: usize) -> bool {
        let one = self.id_at(one).0;
        let other = self.id_at(other).0;
        self.network.is_cut(one, other) || self.network.is_cut(other, one)
    }

    /// Whether one machine gets answers at the other's peer URL.
    fn can_dial(&self, from: usize, to: usize) -> bool {
        self.network.can_dial(self.id_at(from).0, self.id_at(to).0)
    }

    /// Why the receiver refuses the sender's connection, by the rules of `transport`.
    fn refusal(&self, from: usize, to: usize) -> Option<RefusalReason> {
        let sender = self.data_at(from)?;
        let receiver = self.data_at(to)?;
        let members = self.process_at(to)?.members();
        let id = sender.identity.member_id;
        if sender.identity.cluster_id != receiver.identity.cluster_id {
            return Some(RefusalReason::UnknownMember);
        }
        if members.was_removed(id) {
            let is_forced_out = receiver.history.forced_out.contains(&id);
            return Some(if is_forced_out { RefusalReason::ForcedOut } else { RefusalReason::Removed });
        }
        members.get(id).filter(|known| ![0, sender.id].contains(&known.data_dir)).map(|_| RefusalReason::Wiped)
    }

    /// The machine of a member that answers the requests of this one. That may be the asking member itself.
    fn linked(&self, from: usize, to: MemberId) -> Option<usize> {
        let to = self.machine_of(to.0).filter(|to| self.answering(*to).is_some())?;
        let is_refused = self.refusal(from, to).or(self.refusal(to, from)).is_some();
        (from == to || (self.process_at(from).is_some() && !self.is_cut(from, to) && !is_refused)).then_some(to)
    }

    /// The other members in a running member's list.
    fn others(&self, number: usize) -> Vec<Member> {
        let mut members = self.serving_process(number).members().list();
        members.retain(|member| member.id != self.id_at(number));
        members
    }
}

/// The id that a machine has as an initial member.
fn initial_member(number: usize) -> u64 {
    number as u64 + 1
}

fn urls(number: usize) -> Vec<String> {
    peer_urls(initial_member(number))
}

fn name(number: usize) -> String {
    format!("machine-{}", initial_member(number))
}
