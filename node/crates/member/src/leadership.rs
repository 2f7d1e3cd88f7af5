//! Decides when the leader transfers leadership because of `--leader-priority`. It does no I/O, and reads no clock.
//!
//! Votes are not affected: any voter may win an election. The leader then transfers leadership to the voter with the
//! highest priority above its own that has been *fit* (healthy, see [`Fitness`]) for a while. That wait is the voter's
//! *probation*. It grows with the recent transfers to the same member, whatever undid them, so a member that flaps is
//! left alone for longer each time. Leaders change, so the members report to each other the transfers that they know.
//! None is stored on disk.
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
const HIGHER_PRIORITY_WAIT_MS_MAX: u64 = 30_000;
/// The most transfers, to all members together, in any window of this length.
pub const TRANSFERS_MAX: usize = 3;
pub const WINDOW_MS: u64 = 10 * 60_000;
/// How long a transfer is remembered.
const MEMORY_MS: u64 = 2 * 3_600_000;
/// A reported age does not include the time in transit. So an almost forgotten transfer is not learned again, or the
/// members would keep it alive between them.
const LEARNED_AGE_MS_MAX: u64 = MEMORY_MS - 60_000;
/// The most transfers that are remembered. The rate limit allows 36 within [`MEMORY_MS`].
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
    /// 0 if the voter has not reported a priority.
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

/// An attempt to transfer leadership, as the members report it. One that fails stalls writes, and so counts too.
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
    /// Records an operator's `move-leader` to this member, which overrules the priorities.
    pub fn choose(&mut self, choice: Choice) {
        self.choice = Some(choice);
    }

    /// Returns the remembered transfers with their present ages, to be reported to other members.
    pub fn transfers(&self, now_ms: u64) -> Vec<Transfer> {
        let mut transfers = Vec::new();
        for (id, known) in &self.transfers {
            if known.until_ms > now_ms {
                let age_ms = (now_ms + MEMORY_MS).saturating_sub(known.until_ms);
                transfers.push(Transfer { id: *id, to: known.to.clone(), age_ms });
            }
        }
        transfers
    }

    /// Remembers the transfers that another member has reported, and forgets those that have expired.
    pub fn learn(&mut self, reported: &[Transfer], now_ms: u64) {
        self.transfers.retain(|_, known| known.until_ms > now_ms);

        for Transfer { id, to, age_ms } in reported {
            if *age_ms <= LEARNED_AGE_MS_MAX {
                let until_ms = now_ms + MEMORY_MS - age_ms;
                self.transfers.entry(*id).or_insert_with(|| Remembered { to: to.clone(), until_ms });
            }
        }

        // The ids sort by term and time, so the oldest go first.
        while self.transfers.len() > REMEMBERED_MAX {
            self.transfers.pop_first();
        }
    }

    /// Decides whether this member transfers leadership now. A transfer counts as attempted once it is decided.
    pub fn decide(&mut self, view: &View) -> Decision {
        self.update_fit_since(view);
        let Some(term) = view.leads_in else { return Decision::Stay };
        let Some(own) = view.voters.iter().find(|voter| voter.id == view.own) else { return Decision::Stay };

        // The highest priority comes first. Among equal ones, a voter that is ready comes first.
        let mut candidates: Vec<&Voter> = view.voters.iter().filter(|voter| voter.priority > own.priority).collect();
        candidates.sort_by_key(|voter| (Reverse(voter.priority), self.wait_cause(voter, view).is_some(), voter.id));

        let mut first_delay = None;
        for voter in candidates {
            let Some(cause) = self.wait_cause(voter, view) else {
                let id = TransferId { term, leader_ms: view.now_ms };
                self.learn(&[Transfer { id, to: voter.name.clone(), age_ms: 0 }], view.now_ms);
                return Decision::Transfer(voter.id);
            };
            first_delay.get_or_insert(Delay { preferred: voter.id, cause });

            // Waiting for this voter saves a second transfer, if it does not flap.
            let is_ready_soon =
                matches!(cause, Cause::Probation { left_ms: ..=HIGHER_PRIORITY_WAIT_MS_MAX, transfers: 0 | 1 });
            if is_ready_soon {
                break;
            }
        }
        first_delay.map_or(Decision::Stay, Decision::Wait)
    }

    /// Chooses the next leader for a leader that has to step down: the caught-up voter with the highest priority.
    /// Returns `None` if no such voter has a higher priority than the lowest of the other voters.
    pub fn successor(&self, view: &View) -> Option<MemberId> {
        let others: Vec<&Voter> = view.voters.iter().filter(|voter| voter.id != view.own).collect();
        let lowest_priority = others.iter().map(|voter| voter.priority).min()?;

        let mut candidates = Vec::new();
        for voter in others {
            let is_flapping = self.transfers_to(voter, view.now_ms) > 1 && self.probation(voter, view).is_some();
            if voter.priority > lowest_priority && voter.fitness == Fitness::CaughtUp && !is_flapping {
                candidates.push(voter);
            }
        }
        candidates.into_iter().max_by_key(|voter| voter.priority).map(|voter| voter.id)
    }

    /// Records since when each voter has been fit. An unfit voter and the leader have no such time, and so begin anew.
    fn update_fit_since(&mut self, view: &View) {
        let mut fit_since_ms = BTreeMap::new();
        for voter in &view.voters {
            if voter.fitness == Fitness::Unfit || view.leader == Some(voter.id) {
                continue;
            }

            let since_ms = match self.fit_since_ms.get(&voter.id) {
                None => view.now_ms,
                Some(known_ms) => {
                    // A restart or a transfer begins the time anew: the trouble may have been too short to be seen.
                    let started_ms = view.now_ms.saturating_sub(voter.uptime_ms);
                    started_ms.max(self.last_transfer_ms(voter)).max(*known_ms)
                }
            };
            fit_since_ms.insert(voter.id, since_ms);
        }
        self.fit_since_ms = fit_since_ms;
    }

    /// Returns the time of the last remembered transfer to `voter`, or 0 if there is none.
    fn last_transfer_ms(&self, voter: &Voter) -> u64 {
        let transfers = self.transfers.values().filter(|known| known.to == voter.name);
        transfers.map(|known| known.until_ms.saturating_sub(MEMORY_MS)).max().unwrap_or(0)
    }

    /// Returns why leadership can't be transferred to `voter` now, or `None` if it can.
    fn wait_cause(&self, voter: &Voter, view: &View) -> Option<Cause> {
        if self.is_overruled(voter, view) {
            return Some(Cause::MovedByHand);
        }
        if voter.fitness == Fitness::Unfit {
            return Some(Cause::Unfit);
        }
        if let Some(probation) = self.probation(voter, view) {
            return Some(probation);
        }
        if let Some(limit) = self.rate_limit(view.now_ms) {
            return Some(limit);
        }
        if voter.fitness == Fitness::Behind {
            return Some(Cause::Behind);
        }
        None
    }

    /// Returns true if an operator's `move-leader` to this member still holds against `voter`. It ends with an
    /// election, a change of the voters, or a restart of `voter`.
    fn is_overruled(&self, voter: &Voter, view: &View) -> bool {
        let Some(choice) = &self.choice else { return false };
        let Some(term) = view.leads_in else { return false };

        // The move itself raises the term by one.
        let is_same_leadership = term == choice.term || term == choice.term + 1;
        let has_same_voters = choice.voters.len() == view.voters.len()
            && view.voters.iter().all(|current| choice.voters.contains(&current.id));
        let has_restarted = view.now_ms.saturating_sub(voter.uptime_ms) > choice.at_ms;
        is_same_leadership && has_same_voters && !has_restarted
    }

    /// Returns the rest of `voter`'s probation, or `None` if it has been fit for long enough. Each recent transfer to
    /// it makes the probation longer.
    fn probation(&self, voter: &Voter, view: &View) -> Option<Cause> {
        let transfers = self.transfers_to(voter, view.now_ms);
        let wait_ms = WAITS_MS[transfers.min(WAITS_MS.len() - 1)];
        let fit_since_ms = self.fit_since_ms.get(&voter.id).copied().unwrap_or(view.now_ms);

        let left_ms = (fit_since_ms + wait_ms).saturating_sub(view.now_ms);
        (left_ms > 0).then_some(Cause::Probation { left_ms, transfers })
    }

    /// Returns the wait until the next transfer is allowed, or `None` if the last [`WINDOW_MS`] had fewer than
    /// [`TRANSFERS_MAX`] transfers.
    fn rate_limit(&self, now_ms: u64) -> Option<Cause> {
        let mut ages_ms: Vec<u64> = self.transfers(now_ms).iter().map(|transfer| transfer.age_ms).collect();
        ages_ms.sort_unstable();

        let oldest_counted_ms = *ages_ms.get(TRANSFERS_MAX - 1)?;
        if oldest_counted_ms > WINDOW_MS {
            return None;
        }
        Some(Cause::Limit { left_ms: WINDOW_MS - oldest_counted_ms })
    }

    /// Counts the remembered transfers to `voter`.
    fn transfers_to(&self, voter: &Voter, now_ms: u64) -> usize {
        self.transfers.values().filter(|known| known.to == voter.name && known.until_ms > now_ms).count()
    }
}
