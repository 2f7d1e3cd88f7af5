//! Decides when the leader transfers leadership because of `--leader-priority`. It does no I/O, and reads no clock.
//!
//! Votes are not affected: any voter may win an election. The leader then hands over to the highest priority above its
//! own that has been fit for a while. That wait grows with the recent transfers to the same member, whatever undid
//! them, so one that flaps is left alone for longer each time. Leaders change, so the members tell each other of the
//! transfers that they know. None is stored on disk.
//!
//! An operator's `move-leader` comes first. It holds until the next election or the next change of the voters, against
//! each member until that one restarts.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kuorum_state::cluster::MemberId;
use serde::{Deserialize, Serialize};

/// How long a member must have been fit, by the number of remembered transfers to it.
const WAITS_MS: [u64; 5] = [15_000, 30_000, 2 * 60_000, 8 * 60_000, 32 * 60_000];
/// The longest wait for a higher priority while a lower one is ready. It saves a second transfer.
const PATIENCE_MS: u64 = 30_000;
/// The most transfers, to all members together, in any window of this length.
pub const TRANSFERS_MAX: usize = 3;
pub const WINDOW_MS: u64 = 10 * 60_000;
/// How long a transfer is remembered. An age grows no faster when it is told, so an almost forgotten one is not learned
/// again.
const MEMORY_MS: u64 = 2 * 3_600_000;
const LEARNED_AGE_MS_MAX: u64 = MEMORY_MS - 60_000;
/// The limit allows 36 transfers in that time.
const REMEMBERED_MAX: usize = 64;

/// The voters, as one member has just seen them.
#[derive(Clone, Debug)]
pub struct View {
    /// The monotonic time before they were asked.
    pub now_ms: u64,
    /// The term in which this member leads. `None` if it does not.
    pub leads_in: Option<u64>,
    pub leader: Option<MemberId>,
    pub own: MemberId,
    pub voters: Vec<Voter>,
}

#[derive(Clone, Debug)]
pub struct Voter {
    pub id: MemberId,
    pub name: String,
    /// 0 if it has not told any.
    pub priority: u32,
    pub fitness: Fitness,
    pub uptime_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fitness {
    /// It does not answer or serve, or has trouble with its disk, its data, its plugins or its peers.
    Unfit,
    /// It is fit, but writes would wait until it has caught up.
    Behind,
    CaughtUp,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// This member does not lead, or no voter has a higher priority.
    Stay,
    Wait(Delay),
    Transfer(MemberId),
}

/// The reason why the voter with the highest priority does not lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delay {
    pub preferred: MemberId,
    pub cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Cause {
    MovedByHand,
    Unfit,
    Behind,
    /// It has not been fit for long enough, after so many recent transfers to it.
    Probation {
        left_ms: u64,
        transfers: usize,
    },
    /// The cluster has had [`TRANSFERS_MAX`] transfers in the window.
    Limit {
        left_ms: u64,
    },
    /// A cause of a later build.
    #[serde(other)]
    Unknown,
}

/// An attempt to transfer leadership, as the members tell it. One that fails stalls writes, and so counts too.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    pub id: TransferId,
    /// A name, since a rebuilt member has a new id.
    pub to: String,
    pub age_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransferId {
    term: u64,
    /// The time on the clock of that term's leader.
    leader_ms: u64,
}

/// The memory of one process between two decisions.
#[derive(Default)]
pub struct Preference {
    transfers: BTreeMap<TransferId, Remembered>,
    /// Followers keep this too, so that an election begins no wait anew.
    fit_since_ms: BTreeMap<MemberId, u64>,
    choice: Option<Choice>,
}

struct Remembered {
    to: String,
    until_ms: u64,
}

/// An operator's `move-leader` to this member.
pub struct Choice {
    /// The term of the leader that got the request.
    pub term: u64,
    pub at_ms: u64,
    pub voters: Vec<MemberId>,
}

impl Preference {
    pub fn choose(&mut self, choice: Choice) {
        self.choice = Some(choice);
    }

    /// The transfers to tell to other members.
    pub fn transfers(&self, now_ms: u64) -> Vec<Transfer> {
        let remembered = self.transfers.iter().filter(|(_, known)| known.until_ms > now_ms);
        let told = |(id, known): (&TransferId, &Remembered)| Transfer {
            id: *id,
            to: known.to.clone(),
            age_ms: (now_ms + MEMORY_MS).saturating_sub(known.until_ms),
        };
        remembered.map(told).collect()
    }

    /// Adds the transfers that another member has told.
    pub fn learn(&mut self, told: &[Transfer], now_ms: u64) {
        self.transfers.retain(|_, known| known.until_ms > now_ms);
        for Transfer { id, to, age_ms } in told.iter().filter(|told| told.age_ms <= LEARNED_AGE_MS_MAX) {
            let until_ms = now_ms + MEMORY_MS - age_ms;
            self.transfers.entry(*id).or_insert_with(|| Remembered { to: to.clone(), until_ms });
        }
        while self.transfers.len() > REMEMBERED_MAX {
            self.transfers.pop_first();
        }
    }

    /// A transfer counts as attempted once it is decided.
    pub fn decide(&mut self, view: &View) -> Decision {
        self.observe(view);
        let Some(term) = view.leads_in else { return Decision::Stay };
        let own = view.voters.iter().find(|voter| voter.id == view.own).map_or(u32::MAX, |own| own.priority);
        let mut candidates = Vec::from_iter(view.voters.iter().filter(|voter| voter.priority > own));
        candidates.sort_by_key(|voter| (Reverse(voter.priority), self.wait_cause(voter, view).is_some(), voter.id));
        let mut first_delay = None;
        for voter in candidates {
            let Some(cause) = self.wait_cause(voter, view) else {
                let id = TransferId { term, leader_ms: view.now_ms };
                self.learn(&[Transfer { id, to: voter.name.clone(), age_ms: 0 }], view.now_ms);

                return Decision::Transfer(voter.id);
            };
            first_delay.get_or_insert(Delay { preferred: voter.id, cause });
            if matches!(cause, Cause::Probation { left_ms: ..=PATIENCE_MS, transfers: 0 | 1 }) {
                break;
            }
        }
        first_delay.map_or(Decision::Stay, Decision::Wait)
    }

    /// The voter for a leader that has to step down. `None` if the priorities make no difference.
    pub fn successor(&self, view: &View) -> Option<MemberId> {
        let others = || view.voters.iter().filter(|voter| voter.id != view.own);
        let lowest = others().map(|voter| voter.priority).min()?;
        let is_trusted =
            |voter: &Voter| self.transfers_to(voter, view.now_ms) <= 1 || self.probation(voter, view).is_none();
        let able = others().filter(|voter| voter.fitness == Fitness::CaughtUp && is_trusted(voter));
        able.filter(|voter| voter.priority > lowest).max_by_key(|voter| voter.priority).map(|voter| voter.id)
    }

    /// The time counts from the member's start, from its last leadership, and from the last transfer to it. Its trouble
    /// may have been too short to be seen.
    fn observe(&mut self, view: &View) {
        let since_ms = |voter: &Voter| {
            let started_ms = view.now_ms.saturating_sub(voter.uptime_ms);
            let transfers = self.transfers.values().filter(|known| known.to == voter.name);
            let tried_ms = transfers.map(|known| known.until_ms.saturating_sub(MEMORY_MS)).max().unwrap_or(0);
            self.fit_since_ms.get(&voter.id).map_or(view.now_ms, |since_ms| started_ms.max(tried_ms).max(*since_ms))
        };
        let fit = view.voters.iter().filter(|voter| voter.fitness != Fitness::Unfit && view.leader != Some(voter.id));
        self.fit_since_ms = fit.map(|voter| (voter.id, since_ms(voter))).collect();
    }

    fn wait_cause(&self, voter: &Voter, view: &View) -> Option<Cause> {
        if self.is_overruled(voter, view) {
            return Some(Cause::MovedByHand);
        }
        if voter.fitness == Fitness::Unfit {
            return Some(Cause::Unfit);
        }
        let behind = (voter.fitness == Fitness::Behind).then_some(Cause::Behind);
        self.probation(voter, view).or_else(|| self.limit(view.now_ms)).or(behind)
    }

    fn is_overruled(&self, voter: &Voter, view: &View) -> bool {
        self.choice.as_ref().is_some_and(|Choice { term, at_ms, voters }| {
            let has_restarted = view.now_ms.saturating_sub(voter.uptime_ms) > *at_ms;
            let are_same = voters.len() == view.voters.len() && view.voters.iter().all(|now| voters.contains(&now.id));
            view.leads_in.is_some_and(|now| now == *term || now == term + 1) && are_same && !has_restarted
        })
    }

    fn probation(&self, voter: &Voter, view: &View) -> Option<Cause> {
        let transfers = self.transfers_to(voter, view.now_ms);
        let since_ms = self.fit_since_ms.get(&voter.id).copied().unwrap_or(view.now_ms);
        let left_ms = (since_ms + WAITS_MS[transfers.min(WAITS_MS.len() - 1)]).saturating_sub(view.now_ms);
        (left_ms > 0).then_some(Cause::Probation { left_ms, transfers })
    }

    fn limit(&self, now_ms: u64) -> Option<Cause> {
        let mut ages_ms = Vec::from_iter(self.transfers(now_ms).iter().map(|transfer| transfer.age_ms));
        ages_ms.sort_unstable();
        let age_ms = ages_ms.get(TRANSFERS_MAX - 1).filter(|age_ms| **age_ms <= WINDOW_MS)?;
        Some(Cause::Limit { left_ms: WINDOW_MS - age_ms })
    }

    fn transfers_to(&self, voter: &Voter, now_ms: u64) -> usize {
        self.transfers.values().filter(|known| known.to == voter.name && known.until_ms > now_ms).count()
    }
}
