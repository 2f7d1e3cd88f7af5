//! Hours of a cluster with `--leader-priority`, whose members crash, flap, lag and have disk trouble.
//!
//! The decisions are the server's own. Raft is reduced to its outcome: a running majority soon has some leader, and a
//! transfer may fail. The other seeds check that transfers lose nothing.

use std::fmt::Write as _;
use std::ops::Range;

use kuorum_member::leadership::{
    Choice, Decision, Fitness, Preference, TRANSFERS_MAX, Transfer, View, Voter, WINDOW_MS,
};
use kuorum_state::cluster::MemberId;

use crate::random::Random;

pub(super) const SEEDS: Range<u64> = 4_000_000..5_000_000;
/// Each member assesses the cluster at every fifth step.
const STEP_MS: u64 = 1_000;
const ASSESS_STEPS: u64 = 5;
const STORM_MS: u64 = 3_600_000;
/// The longest wait, and the window of the limit.
const CALM_MS: u64 = 32 * 60_000 + WINDOW_MS + 60_000;
/// No member gets leadership that was in trouble in this time. The shortest wait is one assessment longer.
const SOUND_MS_MIN: u64 = 10_000;
/// The first return of the preferred member takes at most this, if nothing else happens.
const RETURN_MS_MAX: u64 = 60_000;
const FAILED_TRANSFER_PERMILLE: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trouble {
    Down,
    Disk,
    Lag,
}

#[derive(Default)]
struct Member {
    priority: u32,
    preference: Preference,
    started_ms: u64,
    trouble: Option<Trouble>,
    trouble_ends_ms: u64,
    /// When it was last down, or its disk in trouble.
    unfit_ms: u64,
}

struct Cluster {
    random: Random,
    now_ms: u64,
    members: Vec<Member>,
    leader: Option<usize>,
    term: u64,
    /// When an operator moved leadership to the present leader.
    moved_ms: Option<u64>,
    /// The times of the transfers that some running member remembers.
    transfers: Vec<(u64, Transfer)>,
    trace: String,
}

/// Returns the trace, and the violation if there is one.
pub(super) fn run(seed: u64) -> (String, Result<(), String>) {
    let mut random = Random::new(seed);
    let count = random.pick(&[3, 3, 5]);
    let member = |_| Member { priority: random.pick(&[0, 0, 0, 5, 5, 9]), ..Member::default() };
    let mut members = Vec::from_iter((0..count).map(member));
    members[0].priority = 10;
    let mut cluster = Cluster {
        random,
        now_ms: 0,
        members,
        leader: None,
        term: 1,
        moved_ms: None,
        transfers: Vec::new(),
        trace: String::new(),
    };
    let outcome = cluster.run();
    (cluster.trace, outcome)
}

impl Cluster {
    fn run(&mut self) -> Result<(), String> {
        self.settle(RETURN_MS_MAX)?;
        self.strike(0, Trouble::Down, 5_000);
        self.settle(5_000 + RETURN_MS_MAX)?;

        let fault_permille = self.random.pick(&[1, 5, 20]);
        // How long the preferred member stays up once it leads, if it flaps.
        let flap_ms = self.random.pick(&[None, Some(0), Some(3_000), Some(40_000)]);
        let (end_ms, mut led_ms) = (self.now_ms + STORM_MS, 0);
        while self.now_ms < end_ms {
            led_ms = if self.leader == Some(0) { led_ms + STEP_MS } else { 0 };
            let trouble = self.random.pick(&[Trouble::Down, Trouble::Down, Trouble::Disk, Trouble::Lag]);
            let (number, lasts_ms) = (self.random.index(self.members.len()), self.random.between(6_000, 60_000));
            if flap_ms.is_some_and(|flap_ms| led_ms > flap_ms) {
                self.strike(0, trouble, lasts_ms);
            } else if self.random.permille(fault_permille) {
                self.strike(number, trouble, lasts_ms);
            } else if self.random.permille(1) {
                self.move_by_hand(number);
            }
            self.step()?;
        }
        // A restart of the preferred member ends a move by hand.
        self.strike(0, Trouble::Down, STEP_MS);
        self.settle(60_000 + CALM_MS)
    }

    /// Lets this time pass without faults. The preferred member must lead at its end.
    fn settle(&mut self, time_ms: u64) -> Result<(), String> {
        let end_ms = self.now_ms + time_ms;
        while self.now_ms < end_ms {
            self.step_with(0)?;
        }
        if self.leader != Some(0) {
            return Err(format!("after {} s without a fault, {:?} leads", time_ms / 1_000, self.leader));
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.step_with(FAILED_TRANSFER_PERMILLE)
    }

    fn step_with(&mut self, failed_permille: u64) -> Result<(), String> {
        self.now_ms += STEP_MS;
        for member in &mut self.members {
            if matches!(member.trouble, Some(Trouble::Down | Trouble::Disk)) {
                member.unfit_ms = self.now_ms;
            }
            if member.trouble.take_if(|_| self.now_ms >= member.trouble_ends_ms) == Some(Trouble::Down) {
                member.started_ms = self.now_ms;
            }
        }
        let running = self.running();
        if 2 * running.len() <= self.members.len() {
            self.leader = None;
        } else if self.leader.is_none() {
            let elected = self.random.pick(&running);
            self.lead(elected);
        }
        for number in running {
            if (self.now_ms / STEP_MS + number as u64).is_multiple_of(ASSESS_STEPS) {
                self.assess(number, failed_permille)?;
            }
        }
        Ok(())
    }

    fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|number| self.members[*number].trouble != Some(Trouble::Down)).collect()
    }

    fn uptime_ms(&self, number: usize) -> u64 {
        self.now_ms - self.members[number].started_ms
    }

    fn note(&mut self, what: &str) {
        writeln!(self.trace, "{:>6} {what}", self.now_ms / 1_000).expect("a string takes any text");
    }

    fn lead(&mut self, number: usize) {
        (self.leader, self.term, self.moved_ms) = (Some(number), self.term + 1, None);
        self.note(&format!("m{number} leads"));
    }

    /// A leader with disk trouble transfers leadership by itself.
    fn strike(&mut self, number: usize, trouble: Trouble, lasts_ms: u64) {
        if self.members[number].trouble.is_some() && trouble != Trouble::Down {
            return;
        }
        self.note(&format!("m{number}: {trouble:?} for {} s", lasts_ms / 1_000));
        let member = &mut self.members[number];
        (member.trouble, member.trouble_ends_ms) = (Some(trouble), self.now_ms + lasts_ms);
        if trouble == Trouble::Down {
            member.preference = Preference::default();
            let known = self.told();
            self.transfers.retain(|(_, transfer)| known.iter().any(|told| told.id == transfer.id));
        }
        self.leader.take_if(|leader| *leader == number && trouble != Trouble::Lag);
    }

    fn move_by_hand(&mut self, number: usize) {
        if self.leader.is_some() && self.members[number].trouble.is_none() {
            let voters = (0..self.members.len()).map(id).collect();
            let choice = Choice { term: self.term, at_ms: self.uptime_ms(number), voters };
            self.members[number].preference.choose(choice);
            self.lead(number);
            self.moved_ms = Some(self.now_ms);
        }
    }

    fn told(&self) -> Vec<Transfer> {
        let told = |number: usize| self.members[number].preference.transfers(self.uptime_ms(number));
        self.running().into_iter().flat_map(told).collect()
    }

    fn assess(&mut self, number: usize, failed_permille: u64) -> Result<(), String> {
        let voter = |(other, member): (usize, &Member)| Voter {
            id: id(other),
            name: format!("m{other}"),
            priority: if member.trouble == Some(Trouble::Down) { 0 } else { member.priority },
            fitness: match member.trouble {
                Some(Trouble::Down | Trouble::Disk) => Fitness::Unfit,
                Some(Trouble::Lag) => Fitness::Behind,
                None => Fitness::CaughtUp,
            },
            uptime_ms: self.uptime_ms(other),
        };
        let view = View {
            now_ms: self.uptime_ms(number),
            leads_in: (self.leader == Some(number)).then_some(self.term),
            leader: self.leader.map(id),
            own: id(number),
            voters: self.members.iter().enumerate().map(voter).collect(),
        };
        let told = self.told();
        let preference = &mut self.members[number].preference;
        preference.learn(&told, view.now_ms);
        let Decision::Transfer(to) = preference.decide(&view) else { return Ok(()) };
        let made = preference.transfers(view.now_ms).into_iter().find(|transfer| transfer.age_ms == 0);
        self.transfers.push((self.now_ms, made.ok_or("a transfer is not remembered")?));
        let to = (0..self.members.len()).find(|other| id(*other) == to).ok_or("the transferee is no voter")?;
        self.note(&format!("m{number} transfers to m{to}"));
        self.check_transfer(number, to)?;
        if !self.random.permille(failed_permille) {
            self.lead(to);
        }
        Ok(())
    }

    fn check_transfer(&self, from: usize, to: usize) -> Result<(), String> {
        let target = &self.members[to];
        let recent = self.transfers.iter().filter(|(at_ms, _)| self.now_ms - at_ms <= WINDOW_MS).count();
        let violation = if self.leader != Some(from) || target.priority <= self.members[from].priority {
            "is not from the leader to a higher priority"
        } else if target.trouble.is_some() || self.now_ms - target.unfit_ms < SOUND_MS_MIN {
            "goes to a member that is in trouble, or just was"
        } else if self.moved_ms.is_some_and(|moved_ms| target.started_ms <= moved_ms) {
            "undoes a move by hand"
        } else if recent > TRANSFERS_MAX {
            "is the fourth in ten minutes"
        } else {
            return Ok(());
        };
        Err(format!("the transfer from m{from} to m{to} at {} s {violation}", self.now_ms / 1_000))
    }
}

fn id(number: usize) -> MemberId {
    MemberId(number as u64 + 1)
}
