//! Decides which large requests get memory, and in which order. It has no clock, no lock and no I/O.
//!
//! A claim is granted while each sum that it would add to is below its limit. So a sum exceeds its limit by one message
//! at most, and a long message never waits behind shorter ones that happen to fit.
//!
//! | sum | limit | purpose |
//! |---|---|---|
//! | all granted claims | the budget | bounds the memory |
//! | those whose messages are still arriving | half of that | stalled senders can't block requests that are whole |
//! | both, for [`Priority::Low`] | half of each | strangers and waits for locks can't block the others |
//! | both, for one connection | constants | one client's burst leaves room for all others |
//!
//! Senders on slow links hold their claims for long. So the first arriving message of a connection may exceed the second
//! limit, by an *overdraft* that is taken from the room for the early bytes of waiting messages.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use super::{COUNTED_BYTES_MIN, Priority};

/// One connection's share: about twice the large writes that the member proposes at a time.
const CONNECTION_BYTES_MAX: usize = 16 << 20;
/// The part of it for messages that are still arriving: twice the window of an HTTP/2 connection.
const CONNECTION_ARRIVING_BYTES_MAX: usize = 8 << 20;
/// Their number on a slow link. Clients send a frame of each call in turn, so with more, each would look stalled. Every
/// completed message allows one more, which fills a fast link with a long round trip.
const SLOW_LINK_ARRIVING_MAX: usize = 32;
/// The bytes of waiting messages that a connection may always have. They cover the first window of one call.
const CONNECTION_EARLY_BYTES_MIN: usize = 128 << 10;
/// A connection with more is crowded.
const CROWDED_BYTES: usize = 1 << 20;
/// Every connection with a waiting message is crowded once this share of their limit is used, as a divisor.
const CROWDED_DIVISOR: usize = 4;

/// Claims are numbered in the order of their arrival.
pub(super) type ClaimId = u64;

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) granted_bytes_max: usize,
    /// The limit on the bytes that have arrived of messages that wait.
    pub(super) early_bytes_max: usize,
}

/// A connection. Its claims of low priority count separately, because they may be held for good.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claimant {
    pub(super) connection: u64,
    pub(super) priority: Priority,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The client has yet to send a part of the message.
    Arriving,
    Whole,
}

/// How many bytes of waiting messages there are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Backlog {
    Short,
    /// The connection should send as little as possible of further messages.
    Crowded,
    /// The message can't be kept.
    Full,
}

/// What has become of the granted messages of one connection. Only changes of these counts mean anything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Outcomes {
    pub(crate) completed: u64,
    pub(crate) stalled: u64,
}

pub(super) struct Ledger {
    limits: Limits,
    claims: BTreeMap<ClaimId, Entry>,
    claimants: BTreeMap<Claimant, Account>,
    /// The claimants that have waiting claims.
    queued: BTreeSet<Claimant>,
    all: Usage,
    low: Usage,
    early_bytes: usize,
    waiting: usize,
    /// Numbers the claims and the grants.
    sequence: u64,
    /// Whether the next turn is that of the newest claimant.
    is_newest_next: bool,
    is_closed: bool,
    /// The tasks of the claims that were granted since the last [`Ledger::take_woken`].
    woken: Vec<Waker>,
}

struct Entry {
    claimant: Claimant,
    bytes: usize,
    stage: Stage,
    is_granted: bool,
    early_bytes: usize,
    task: Option<Waker>,
}

#[derive(Default)]
struct Account {
    claims: usize,
    usage: Usage,
    /// The messages that were completed since one was last found to be slow.
    quick_completions: usize,
    early_bytes: usize,
    waiting_arriving: BTreeSet<ClaimId>,
    waiting_whole: BTreeSet<ClaimId>,
    /// The sequence numbers of its first claim and of its last turn.
    opened: u64,
    served: u64,
    outcomes: Outcomes,
}

/// The sums of some granted claims.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct Usage {
    bytes: usize,
    arriving_bytes: usize,
    arriving: usize,
}

impl Ledger {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            claims: BTreeMap::new(),
            claimants: BTreeMap::new(),
            queued: BTreeSet::new(),
            all: Usage::default(),
            low: Usage::default(),
            early_bytes: 0,
            waiting: 0,
            sequence: 0,
            is_newest_next: false,
            is_closed: false,
            woken: Vec::new(),
        }
    }

    /// Adds a claim. It is granted at once if it fits.
    pub(super) fn claim(&mut self, claimant: Claimant, bytes: usize, stage: Stage) -> ClaimId {
        self.sequence += 1;
        let id = self.sequence;
        let new = || Account { opened: id, served: id, ..Account::default() };
        self.claimants.entry(claimant).or_insert_with(new).claims += 1;
        self.enter(id, Entry { claimant, bytes, stage, is_granted: false, early_bytes: 0, task: None });
        // No older claim can be waiting for the room that this one finds.
        if self.has_room(claimant, stage) {
            self.grant(id);
        }
        id
    }

    /// Notes that a message is whole, and corrects its size.
    pub(super) fn complete(&mut self, id: ClaimId, bytes: usize) {
        let entry = self.leave(id);
        if entry.is_granted && entry.stage == Stage::Arriving {
            let account = self.account(entry.claimant);
            account.outcomes.completed += 1;
            account.quick_completions += 1;
        }
        self.enter(id, Entry { bytes, stage: Stage::Whole, ..entry });
        self.grant_waiting();
    }

    /// Notes how much of a waiting message has arrived.
    pub(super) fn set_early_bytes(&mut self, id: ClaimId, bytes: usize) -> Backlog {
        if self.claims[&id].is_granted {
            return Backlog::Short;
        }
        let entry = self.leave(id);
        let claimant = entry.claimant;
        self.enter(id, Entry { early_bytes: if bytes < COUNTED_BYTES_MIN { 0 } else { bytes }, ..entry });

        let own_bytes = self.claimants[&claimant].early_bytes;
        let used_bytes = self.early_bytes + self.all.bytes.saturating_sub(self.limits.granted_bytes_max);
        let is_full = used_bytes > self.limits.early_bytes_max && own_bytes > CONNECTION_EARLY_BYTES_MIN;
        if is_full && bytes >= COUNTED_BYTES_MIN {
            Backlog::Full
        } else if own_bytes > CROWDED_BYTES || used_bytes > self.limits.early_bytes_max / CROWDED_DIVISOR {
            Backlog::Crowded
        } else {
            Backlog::Short
        }
    }

    pub(super) fn count_slow(&mut self, id: ClaimId) {
        self.account(self.claims[&id].claimant).quick_completions = 0;
    }

    pub(super) fn count_stall(&mut self, id: ClaimId) {
        self.account(self.claims[&id].claimant).outcomes.stalled += 1;
    }

    pub(super) fn release(&mut self, id: ClaimId) {
        let Entry { claimant, is_granted, .. } = self.leave(id);
        let account = self.account(claimant);
        account.claims -= 1;
        if account.claims == 0 {
            self.claimants.remove(&claimant);
        }
        if is_granted {
            self.grant_waiting();
        }
    }

    pub(super) fn is_granted(&self, id: ClaimId) -> bool {
        self.claims[&id].is_granted
    }

    /// Names the task to wake when a claim is granted.
    pub(super) fn set_task(&mut self, id: ClaimId, task: &Waker) {
        self.claims.get_mut(&id).expect("a claim is in the ledger until it is released").task = Some(task.clone());
    }

    /// Wakes the tasks of all waiting claims, which then find the ledger closed.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.woken.extend(self.claims.values_mut().filter_map(|entry| entry.task.take()));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn take_woken(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.woken)
    }

    pub(super) fn outcomes(&self, id: ClaimId) -> Outcomes {
        self.claimants[&self.claims[&id].claimant].outcomes
    }

    /// Whether another connection waits for the room that this arriving message takes.
    pub(super) fn is_in_the_way(&self, id: ClaimId) -> bool {
        let own = self.claims[&id].claimant;
        let is_short_for_low =
            own.priority == Priority::Low && self.low.arriving_bytes >= self.limits.granted_bytes_max / 4;
        self.queued.iter().any(|other| {
            let account = &self.claimants[other];
            let is_ready = !account.waiting_arriving.is_empty() && account.has_share_for(Stage::Arriving);
            let is_short_for_all = self.all.arriving_bytes >= self.arriving_bytes_max(account);
            let is_short = is_short_for_all || is_short_for_low && other.priority == Priority::Low;
            other.connection != own.connection && is_ready && is_short
        })
    }

    pub(super) fn granted_bytes(&self) -> usize {
        self.all.bytes
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    // ---- turns

    fn grant_waiting(&mut self) {
        while let Some(id) = self.next_turn() {
            self.grant(id);
            self.is_newest_next = !self.is_newest_next;
        }
    }

    /// Connections take turns. Every second turn goes to the newest, so that a client with one request does not wait
    /// behind a long line of stalled senders, each of which needs its timeout.
    fn next_turn(&self) -> Option<ClaimId> {
        let ready =
            self.queued.iter().filter_map(|claimant| Some((&self.claimants[claimant], self.first_fit(*claimant)?)));
        let chosen = if self.is_newest_next {
            ready.max_by_key(|(account, _)| account.opened)
        } else {
            ready.min_by_key(|(account, _)| account.served)
        };
        chosen.map(|(_, id)| id)
    }

    /// The claimant's oldest waiting claim for which there is room.
    fn first_fit(&self, claimant: Claimant) -> Option<ClaimId> {
        let account = &self.claimants[&claimant];
        let arriving = account.waiting_arriving.first().filter(|_| self.has_room(claimant, Stage::Arriving));
        let whole = account.waiting_whole.first().filter(|_| self.has_room(claimant, Stage::Whole));
        arriving.into_iter().chain(whole).min().copied()
    }

    fn has_room(&self, claimant: Claimant, stage: Stage) -> bool {
        let (account, bytes_max) = (&self.claimants[&claimant], self.limits.granted_bytes_max);
        let overdraft_bytes = self.all.arriving_bytes.saturating_sub(bytes_max / 2);
        self.all.is_within(bytes_max + overdraft_bytes, self.arriving_bytes_max(account), stage)
            && (claimant.priority == Priority::Normal || self.low.is_within(bytes_max / 2, bytes_max / 4, stage))
            && account.has_share_for(stage)
    }

    /// The limit on the arriving messages of all connections, for another one of this connection.
    fn arriving_bytes_max(&self, account: &Account) -> usize {
        let overdraft_bytes = if account.usage.arriving == 0 { self.limits.early_bytes_max / 2 } else { 0 };
        self.limits.granted_bytes_max / 2 + overdraft_bytes
    }

    fn grant(&mut self, id: ClaimId) {
        let mut entry = self.leave(id);
        self.woken.extend(entry.task.take());
        self.sequence += 1;
        let turn = self.sequence;
        let account = self.account(entry.claimant);
        account.served = turn;
        if entry.stage == Stage::Whole {
            account.outcomes.completed += 1;
        }
        self.enter(id, Entry { is_granted: true, early_bytes: 0, ..entry });
    }

    // ---- sums

    fn account(&mut self, claimant: Claimant) -> &mut Account {
        self.claimants.get_mut(&claimant).expect("a claimant has an account while it has claims")
    }

    /// Adds an entry to the sums and the queues.
    fn enter(&mut self, id: ClaimId, entry: Entry) {
        if entry.is_granted {
            self.change_usage(&entry, Usage::add);
        } else {
            let account = self.account(entry.claimant);
            account.queue(entry.stage).insert(id);
            account.early_bytes += entry.early_bytes;
            self.early_bytes += entry.early_bytes;
            self.waiting += 1;
            self.queued.insert(entry.claimant);
        }
        self.claims.insert(id, entry);
    }

    /// Undoes [`Ledger::enter`].
    fn leave(&mut self, id: ClaimId) -> Entry {
        let entry = self.claims.remove(&id).expect("a claim is in the ledger until it is released");
        if entry.is_granted {
            self.change_usage(&entry, Usage::subtract);
            return entry;
        }
        let account = self.account(entry.claimant);
        account.queue(entry.stage).remove(&id);
        account.early_bytes -= entry.early_bytes;
        if account.waiting_arriving.is_empty() && account.waiting_whole.is_empty() {
            self.queued.remove(&entry.claimant);
        }
        self.early_bytes -= entry.early_bytes;
        self.waiting -= 1;
        entry
    }

    fn change_usage(&mut self, entry: &Entry, change: fn(&mut Usage, &Entry)) {
        change(&mut self.account(entry.claimant).usage, entry);
        change(&mut self.all, entry);
        if entry.claimant.priority == Priority::Low {
            change(&mut self.low, entry);
        }
    }
}

impl Account {
    fn has_share_for(&self, stage: Stage) -> bool {
        self.usage.is_within(CONNECTION_BYTES_MAX, CONNECTION_ARRIVING_BYTES_MAX, stage)
            && (stage == Stage::Whole || self.usage.arriving < SLOW_LINK_ARRIVING_MAX + self.quick_completions)
    }

    fn queue(&mut self, stage: Stage) -> &mut BTreeSet<ClaimId> {
        match stage {
            Stage::Arriving => &mut self.waiting_arriving,
            Stage::Whole => &mut self.waiting_whole,
        }
    }
}

impl Usage {
    fn is_within(&self, bytes_max: usize, arriving_bytes_max: usize, stage: Stage) -> bool {
        self.bytes < bytes_max && (stage == Stage::Whole || self.arriving_bytes < arriving_bytes_max)
    }

    fn add(&mut self, entry: &Entry) {
        self.bytes += entry.bytes;
        if entry.stage == Stage::Arriving {
            self.arriving_bytes += entry.bytes;
            self.arriving += 1;
        }
    }

    fn subtract(&mut self, entry: &Entry) {
        self.bytes -= entry.bytes;
        if entry.stage == Stage::Arriving {
            self.arriving_bytes -= entry.bytes;
            self.arriving -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;
    const BUDGET: usize = 64 * MIB;
    const OVERDRAFT: usize = BUDGET / 2;

    fn ledger() -> Ledger {
        Ledger::new(Limits { granted_bytes_max: BUDGET, early_bytes_max: BUDGET })
    }

    fn normal(connection: u64) -> Claimant {
        Claimant { connection, priority: Priority::Normal }
    }

    /// Adds this many claims of a mebibyte. Returns those that are granted, and those that wait.
    fn burst(ledger: &mut Ledger, claimant: Claimant, count: usize, stage: Stage) -> (Vec<ClaimId>, Vec<ClaimId>) {
        let ids: Vec<ClaimId> = (0..count).map(|_| ledger.claim(claimant, MIB, stage)).collect();
        ids.into_iter().partition(|id| ledger.is_granted(*id))
    }

    #[test]
    fn a_burst_takes_only_its_share_and_keeps_its_order() {
        let mut ledger = ledger();
        let (granted, waiting) = burst(&mut ledger, normal(1), 1_000, Stage::Arriving);
        assert_eq!(granted.len(), 8);
        assert!(burst(&mut ledger, normal(2), 1, Stage::Arriving).1.is_empty());
        assert!(!ledger.is_in_the_way(granted[0]));
        ledger.complete(granted[0], MIB);
        assert_eq!([ledger.is_granted(waiting[0]), ledger.is_granted(waiting[1])], [true, false]);
    }

    #[test]
    fn stalled_senders_block_no_whole_request_and_delay_a_newcomer_by_one_round() {
        let mut ledger = ledger();
        let stalled: Vec<ClaimId> = (0..500).map(|number| ledger.claim(normal(number), MIB, Stage::Arriving)).collect();
        assert_eq!(ledger.granted_bytes(), BUDGET / 2 + OVERDRAFT);
        assert!(burst(&mut ledger, normal(500), 1, Stage::Whole).1.is_empty());
        let newcomer = ledger.claim(normal(501), MIB, Stage::Arriving);
        assert!(!ledger.is_granted(newcomer) && ledger.is_in_the_way(stalled[0]));
        ledger.release(stalled[0]);
        ledger.release(stalled[1]);
        assert!(ledger.is_granted(newcomer) && ledger.is_granted(stalled[64]));
    }

    #[test]
    fn bursts_on_slow_links_leave_room_for_the_first_message_of_others() {
        let mut ledger = ledger();
        for connection in 0..20 {
            burst(&mut ledger, normal(connection), 100, Stage::Arriving);
        }
        assert_eq!(burst(&mut ledger, normal(20), 2, Stage::Arriving).0.len(), 1);
    }

    #[test]
    fn more_messages_arrive_at_once_until_one_is_slow() {
        let mut ledger = ledger();
        let ids: Vec<ClaimId> = (0..500).map(|_| ledger.claim(normal(1), 20_000, Stage::Arriving)).collect();
        let finish = |ledger: &mut Ledger, ids: &[ClaimId]| {
            for id in ids {
                ledger.complete(*id, 20_000);
                ledger.release(*id);
            }
            ledger.all.arriving
        };
        assert_eq!([finish(&mut ledger, &ids[..32]), finish(&mut ledger, &ids[32..96])], [64, 128]);
        ledger.count_slow(ids[96]);
        assert_eq!(finish(&mut ledger, &ids[96..136]), 88);
    }

    #[test]
    fn claims_of_low_priority_leave_half_to_the_others() {
        let mut ledger = ledger();
        for connection in 0..10 {
            burst(&mut ledger, Claimant { connection, priority: Priority::Low }, 20, Stage::Whole);
        }
        assert_eq!(ledger.granted_bytes(), BUDGET / 2);
        assert!(burst(&mut ledger, normal(0), 16, Stage::Whole).1.is_empty());
    }

    #[test]
    fn waiting_bytes_are_bounded_but_each_connection_may_have_some() {
        let mut ledger = ledger();
        let (_, waiting) = burst(&mut ledger, normal(1), 2_000, Stage::Arriving);
        let backlogs: Vec<Backlog> = waiting.iter().map(|id| ledger.set_early_bytes(*id, 64 << 10)).collect();
        let count = |wanted| backlogs.iter().filter(|backlog| **backlog == wanted).count();
        assert_eq!([count(Backlog::Short), count(Backlog::Crowded)], [16, 1_024 - 16]);
        let (_, other) = burst(&mut ledger, normal(2), 9, Stage::Arriving);
        assert_eq!(ledger.set_early_bytes(other[0], 64 << 10), Backlog::Crowded);
        assert_eq!(ledger.set_early_bytes(other[0], MIB), Backlog::Full);
    }

    /// Clients claim, send, cancel and are answered in any order. The budget holds, no claim waits while there is room
    /// for it, and all are served in the end.
    #[test]
    fn random_clients_stay_within_the_budget_and_never_deadlock() {
        for seed in kuorum_base::seed::range(0..50) {
            let (mut random, mut ledger) = (StdRng::seed_from_u64(seed), ledger());
            let connections = random.random_range(1..100);
            let mut open: Vec<ClaimId> = Vec::new();
            for step in 0.. {
                if step < 1_000 && random.random_bool(0.7) {
                    let priority = if random.random_bool(0.2) { Priority::Low } else { Priority::Normal };
                    let claimant = Claimant { connection: random.random_range(0..connections), priority };
                    let stage = if random.random() { Stage::Arriving } else { Stage::Whole };
                    open.push(ledger.claim(claimant, random.random_range(COUNTED_BYTES_MIN..=2 * MIB), stage));
                } else if open.is_empty() && step >= 1_000 {
                    break;
                } else if !open.is_empty() {
                    assert!(open.iter().any(|id| ledger.is_granted(*id)), "seed {seed}: all claims wait");
                    let position = random.random_range(0..open.len());
                    let (id, entry) = (open[position], &ledger.claims[&open[position]]);
                    match (entry.is_granted, entry.stage, random.random_range(0..10)) {
                        (true, Stage::Whole, _) | (_, _, 0) => ledger.release(open.swap_remove(position)),
                        (true, Stage::Arriving, _) | (false, _, 1) => ledger.complete(id, entry.bytes),
                        (false, _, _) => _ = ledger.set_early_bytes(id, random.random_range(0..=64 << 10)),
                    }
                }
                assert!(ledger.granted_bytes() < BUDGET + OVERDRAFT + 4 * MIB, "seed {seed}");
                assert_eq!(ledger.next_turn(), None, "seed {seed}: a claim waits for room that is there");
            }
            assert_eq!((ledger.all, ledger.low), (Usage::default(), Usage::default()));
            assert_eq!((ledger.early_bytes, ledger.waiting, ledger.claimants.len(), ledger.queued.len()), (0, 0, 0, 0));
        }
    }
}
