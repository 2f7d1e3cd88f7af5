//! Up to four recoveries in a row, of one, two, three or five voters and a standby.
//!
//! An operator fails over, goes back, forces a voter, restores and rebuilds, and often leaves the flags behind. A
//! supervisor starts whatever has exited, and a forced start may crash halfway. The link between the sites fails in one
//! direction, or in both.
//!
//! The plan of each start, each exclusion and each bump are the server's own decisions. Raft is reduced to its outcome:
//! a connected quorum writes, and connected members catch up. The other seeds check Raft itself.

mod checks;
mod machine;
mod operator;

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::ops::Range;

use kuorum_lifecycle::replacement::quorum;
use kuorum_member::history::History;
use kuorum_state::cluster::MemberId;

use self::machine::{Data, Machine, Stage};
use crate::checker::Violation;
use crate::random::Random;

pub(super) const SEEDS: Range<u64> = 5_000_000..6_000_000;
/// A member dials its peers once in each step.
const STEP_MS: u64 = 500;
const RUN_MS: u64 = 400_000;

pub(super) struct Sites {
    random: Random,
    now_ms: u64,
    /// The last one is the second site.
    machines: Vec<Machine>,
    /// The oldest first.
    logs: Vec<Log>,
    /// Whether each site can dial the other.
    dials: [bool; 2],
    has_backups: bool,
    recoveries: u32,
    last_id: u64,
    /// The log and the revision that each client's watch has reached.
    watchers: Vec<(usize, i64)>,
    pub(super) trace: String,
}

/// A Raft log, from a bootstrap, a restore or a forced start on.
struct Log {
    seats: Vec<Seat>,
    history: History,
    compacted: i64,
    revision: i64,
    /// 0 before its first backup.
    backed_up: i64,
    /// The machines that are connected to its leader now.
    connected: Vec<usize>,
    /// Only the checks know the rest: whether an operator has asked for it, and the logs that it must stop.
    is_ordered: bool,
    replaces: Vec<usize>,
    /// The logs that its first member or the backup target knew of.
    known_logs: BTreeSet<usize>,
}

#[derive(Clone, Copy)]
struct Seat {
    id: MemberId,
    machine: usize,
    is_standby: bool,
}

impl Log {
    fn new(seats: Vec<Seat>, history: History, revision: i64) -> Self {
        Self {
            seats,
            history,
            compacted: revision,
            revision,
            backed_up: 0,
            connected: Vec::new(),
            is_ordered: true,
            replaces: Vec::new(),
            known_logs: BTreeSet::new(),
        }
    }
}

impl Sites {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let voters = random.pick(&[1, 2, 3, 5]);
        let mut sites = Self {
            has_backups: random.permille(500),
            random,
            now_ms: 0,
            machines: (0..=voters).map(|_| Machine::default()).collect(),
            logs: Vec::new(),
            dials: [true; 2],
            recoveries: 0,
            last_id: 0,
            watchers: vec![(0, 1); 3],
            trace: String::new(),
        };
        sites.found(1);
        sites
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        while self.now_ms < RUN_MS {
            self.now_ms += STEP_MS;
            self.inject_fault();
            self.operate()?;
            for log in 0..self.logs.len() {
                self.replicate(log);
            }
            self.check_acknowledgements()?;
            self.resume_watchers()?;
            for number in self.numbers() {
                self.step(number)?;
            }
        }
        self.check_all_were_ordered()
    }

    fn inject_fault(&mut self) {
        let number = self.random.index(self.machines.len());
        match self.random.index(1_000) {
            0..25 => {
                let dials =
                    self.random.pick(&[[true; 2], [true; 2], [false; 2], [false; 2], [true, false], [false, true]]);
                self.dials = dials;
                self.note(format_args!("the sites can dial: {dials:?}"));
            }
            25..45 => self.stop(number, 2_000),
            45..50 => self.numbers().for_each(|other| {
                if self.site(other) == self.site(number) {
                    self.stop(other, 30_000)
                }
            }),
            50 => {
                self.note(format_args!("machine {number} loses its disk"));
                self.machines[number] =
                    Machine { has_force_flags: self.machines[number].has_force_flags, ..Machine::default() };
            }
            _ => {}
        }
    }

    /// Lets a quorum write and back up, and its members catch up.
    fn replicate(&mut self, log: usize) {
        let seats = self.logs[log].seats.clone();
        let runs = |seat: &&Seat| self.serving(seat.machine).is_some_and(|data| data.log == log && data.id == seat.id);
        let linked_to = |leader: &Seat| {
            Vec::from_iter(
                seats.iter().filter(runs).filter(|seat| self.are_linked(leader.machine, seat.machine)).copied(),
            )
        };
        let mut sides = seats.iter().filter(runs).filter(|seat| !seat.is_standby).map(linked_to);
        let side = sides.find(|side| voters(side) >= quorum(voters(&seats))).unwrap_or_default();

        let log = &mut self.logs[log];
        log.connected = side.iter().map(|seat| seat.machine).collect();
        if side.is_empty() {
            return;
        }
        log.revision += self.random.between(1, 100_000).cast_signed();
        if self.has_backups && self.random.permille(200) {
            log.backed_up = log.revision;
        }
        for seat in side {
            let data = self.machines[seat.machine].data.as_mut().expect("it serves");
            data.revision = log.revision;
            data.seats.clone_from(&log.seats);
            data.history.clone_from(&log.history);
        }
    }

    fn numbers(&self) -> Range<usize> {
        0..self.machines.len()
    }

    fn site(&self, number: usize) -> usize {
        usize::from(number + 1 == self.machines.len())
    }

    fn can_dial(&self, from: usize, to: usize) -> bool {
        self.site(from) == self.site(to) || self.dials[self.site(from)]
    }

    /// Raft needs only one direction.
    fn are_linked(&self, one: usize, other: usize) -> bool {
        self.can_dial(one, other) || self.can_dial(other, one)
    }

    /// The data of a machine that takes part in Raft.
    fn serving(&self, number: usize) -> Option<&Data> {
        let machine = &self.machines[number];
        machine.data.as_ref().filter(|_| machine.stage == Stage::Serving)
    }

    fn has_quorum(&self, number: usize) -> bool {
        self.serving(number).is_some_and(|data| self.logs[data.log].connected.contains(&number))
    }

    fn highest_backed_up(&self) -> i64 {
        self.logs.iter().map(|log| log.backed_up).max().unwrap_or(0)
    }

    fn backed_up_logs(&self) -> BTreeSet<usize> {
        (0..self.logs.len()).filter(|log| self.logs[*log].backed_up > 0).collect()
    }

    fn note(&mut self, text: fmt::Arguments<'_>) {
        writeln!(self.trace, "{} ms: {text}", self.now_ms).expect("a string takes any text");
    }
}

fn voters(seats: &[Seat]) -> usize {
    seats.iter().filter(|seat| !seat.is_standby).count()
}
