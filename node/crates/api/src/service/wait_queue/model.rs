//! Runs [`Candidate`] and [`Removal`] for random clients of one lock, against a model of the store.
//!
//! Clients give up and try again with the same lease. A member that pauses is a call that is not scheduled, for any
//! time and at any step. A leader change fails a txn that may still take effect later. Members crash, and leases end.
//!
//! It checks that a holder's key stays the oldest, that every waiter gets its
//! turn, and that a key which nobody waits for stays only where the manual says so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use kuorum_base::seed;
use kuorum_proto::etcdserverpb::compare::TargetUnion;
use kuorum_proto::etcdserverpb::range_request::SortOrder;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::response_op::Response;
use kuorum_proto::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use kuorum_proto::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::candidate::{Candidate, KeyEnd, Step};
use super::keys::{QueueKey, WaitQueue};
use super::removal::{Progress, Removal, Removed};

const STEPS: usize = 2_000;
const CLIENTS: usize = 3;
/// The steps in which all calls end, once there are no more faults.
const DRAIN_STEPS_MAX: usize = 100_000;

struct Store {
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
    ended_leases: BTreeSet<i64>,
    history: Vec<Event>,
}

struct Event {
    key: Bytes,
    revision: i64,
    is_delete: bool,
}

struct LeaseNotFound;

impl Store {
    fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, LeaseNotFound> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let mut responses = Vec::new();
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let mut response = None;
            match operation.request.as_ref().unwrap() {
                Request::RequestRange(range) => response = Some(Response::ResponseRange(self.range(range))),
                Request::RequestPut(put) if self.ended_leases.contains(&put.lease) => return Err(LeaseNotFound),
                Request::RequestPut(put) => {
                    self.revision += 1;
                    let created = KeyValue {
                        key: put.key.clone(),
                        create_revision: self.revision,
                        lease: put.lease,
                        ..KeyValue::default()
                    };
                    self.keys.entry(put.key.clone()).or_insert(created).mod_revision = self.revision;
                    self.history.push(Event { key: put.key.clone(), revision: self.revision, is_delete: false });
                }
                Request::RequestDeleteRange(delete) => self.delete(&delete.key),
                Request::RequestTxn(_) => unreachable!("the queue nests no txn"),
            }
            responses.push(ResponseOp { response });
        }
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        Ok(TxnResponse { header, succeeded, responses })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let found = self.keys.get(&compare.key).cloned().unwrap_or_default();
        match compare.target_union {
            Some(TargetUnion::CreateRevision(revision)) => found.create_revision == revision,
            Some(TargetUnion::ModRevision(revision)) => found.mod_revision == revision,
            _ => unreachable!("the queue compares only revisions"),
        }
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let matching = self.keys.values().filter(|found| {
            (!range.range_end.is_empty() || found.key == range.key)
                && (range.max_create_revision == 0 || found.create_revision <= range.max_create_revision)
        });
        let sign = if range.sort_order() == SortOrder::Descend { -1 } else { 1 };
        let first = matching.min_by_key(|found| sign * found.create_revision);
        RangeResponse { kvs: first.cloned().into_iter().collect(), ..RangeResponse::default() }
    }

    fn delete(&mut self, key: &Bytes) {
        if self.keys.remove(key).is_some() {
            self.revision += 1;
            self.history.push(Event { key: key.clone(), revision: self.revision, is_delete: true });
        }
    }

    /// The first deletion that a watch from this revision sees.
    fn watch(&self, key: &Bytes, revision: i64) -> Option<KeyEnd> {
        let start = self.history.partition_point(|event| event.revision < revision);
        let mut events = self.history[start..].iter().filter(|event| event.key == key).enumerate();
        let (puts, deletion) = events.find(|(_, event)| event.is_delete)?;
        Some(KeyEnd { revision: deletion.revision, was_written: puts > 0 })
    }

    fn oldest(&self) -> Option<&KeyValue> {
        self.keys.values().min_by_key(|found| found.create_revision)
    }
}

struct Client {
    lease: i64,
    /// The key that it was told it has won, until it begins to release it.
    held: Option<QueueKey>,
}

/// A call at some member, or a withdrawal that a call has left.
struct Task {
    work: Work,
    lease: i64,
    /// The client, while it waits for the answer.
    client: Option<usize>,
    /// The outcome of its last txn, which it has not seen yet.
    outcome: Option<Result<TxnResponse, LeaseNotFound>>,
    /// The step until which its member stands still.
    paused_until: usize,
    /// The longest pause after each of its steps. Some members are far slower than the rest.
    lag_steps_max: usize,
}

enum Work {
    Win(Candidate),
    /// `has_request` once its next txn is on its way, and no longer stopped by a cancellation.
    Release {
        removal: Removal,
        has_request: bool,
    },
    Withdraw(Removal),
    /// The txn of a call that has failed.
    Orphan(TxnRequest),
}

struct World {
    seed: u64,
    random: StdRng,
    step: usize,
    queue: WaitQueue,
    store: Store,
    clients: Vec<Client>,
    tasks: Vec<Task>,
    /// The leases whose key may stay until they end: their client may not know that it has won, or their call was lost.
    excused: BTreeSet<i64>,
    victories: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            step: 0,
            queue: WaitQueue::of(b"lock"),
            store: Store { revision: 1, keys: BTreeMap::new(), ended_leases: BTreeSet::new(), history: Vec::new() },
            clients: (1..).take(CLIENTS).map(|lease| Client { lease, held: None }).collect(),
            tasks: Vec::new(),
            excused: BTreeSet::new(),
            victories: 0,
        }
    }

    fn take_random_step(&mut self) {
        self.step += 1;
        let is_in_use = |lease: i64| {
            self.store.keys.contains_key(&self.queue.key(lease)) || self.tasks.iter().any(|task| task.lease == lease)
        };
        self.excused.retain(|lease| is_in_use(*lease));
        let client = self.random.random_range(0..CLIENTS);
        let action = self.random.random_range(0..200);
        match action {
            0 => self.end_lease(self.clients[client].lease),
            1..40 => self.call(client),
            40..60 => self.give_up(client),
            _ => {}
        }
        let Some(mut task) = self.take_random_task() else { return };
        match action {
            // Its member crashes.
            60 => drop(self.excused.insert(task.lease)),
            61..64 => self.change_leader(task),
            64..80 if task.client.is_none() => self.cancel(task),
            80..90 => {
                task.paused_until = self.step + self.random.random_range(1..100);
                self.tasks.push(task);
            }
            _ => self.run(task),
        }
    }

    fn take_random_task(&mut self) -> Option<Task> {
        let running =
            Vec::from_iter((0..self.tasks.len()).filter(|index| self.tasks[*index].paused_until <= self.step));
        running.choose(&mut self.random).map(|index| self.tasks.swap_remove(*index))
    }

    fn spawn(&mut self, work: Work, lease: i64, client: Option<usize>) {
        let lag_steps_max = if self.random.random_ratio(1, 3) { 60 } else { 0 };
        let paused_until = self.step + self.random.random_range(0..=lag_steps_max);
        self.tasks.push(Task { work, lease, client, outcome: None, paused_until, lag_steps_max });
    }

    /// Unlocks, or tries to lock. A holder may also lock again.
    fn call(&mut self, client: usize) {
        if self.tasks.iter().any(|task| task.client == Some(client)) {
            return;
        }
        let lease = self.clients[client].lease;
        let work = match self.clients[client].held.take_if(|_| self.random.random_ratio(3, 4)) {
            Some(held) => {
                let create_revision = self.random.random_bool(0.5).then_some(held.create_revision);
                Work::Release { removal: Removal::release(held.key, create_revision), has_request: true }
            }
            None => Work::Win(Candidate::new(self.queue.clone(), lease, None)),
        };
        self.spawn(work, lease, Some(client));
    }

    fn give_up(&mut self, client: usize) {
        self.tasks.iter_mut().filter(|task| task.client == Some(client)).for_each(|task| task.client = None);
    }

    fn end_lease(&mut self, lease: i64) {
        self.store.ended_leases.insert(lease);
        self.store.delete(&self.queue.key(lease));
        if let Some(client) = self.clients.iter().position(|client| client.lease == lease) {
            self.clients[client] = Client { lease: lease + i64::try_from(CLIENTS).unwrap(), held: None };
        }
    }

    /// The member learns that the client has gone. It still sees the outcome of a write.
    fn cancel(&mut self, task: Task) {
        let Work::Win(mut candidate) = task.work else { return self.tasks.push(task) };
        if let Some(Ok(response)) = &task.outcome {
            candidate.advance(response);
        }
        self.withdraw(&candidate, task.lease);
    }

    fn withdraw(&mut self, candidate: &Candidate, lease: i64) {
        if let Some(removal) = candidate.withdrawal() {
            self.spawn(Work::Withdraw(removal), lease, None);
        }
    }

    /// Fails the task's txn. It may have taken effect, or do so later, or never.
    fn change_leader(&mut self, mut task: Task) {
        let is_late = task.outcome.take().is_none() && self.random.random_bool(0.5);
        let request = match &mut task.work {
            Work::Win(candidate) => {
                let Step::Write(txn) = candidate.step() else { return self.run(task) };
                candidate.doubt();
                self.withdraw(candidate, task.lease);
                self.excused.extend(is_late.then_some(task.lease));
                txn
            }
            Work::Release { removal, has_request: true } => {
                self.excused.insert(task.lease);
                removal.request()
            }
            Work::Release { .. } | Work::Withdraw(_) | Work::Orphan(_) => return self.tasks.push(task),
        };
        if is_late {
            self.spawn(Work::Orphan(request), task.lease, None);
        }
    }

    /// Lets the store execute the task's txn, or lets the task see the outcome.
    fn run(&mut self, mut task: Task) {
        let is_over = match (&mut task.work, task.outcome.take()) {
            (Work::Orphan(txn), _) => {
                self.execute(txn, task.lease).ok();
                true
            }
            (Work::Win(_), Some(Err(LeaseNotFound))) => {
                assert!(self.store.ended_leases.contains(&task.lease));
                true
            }
            (Work::Win(candidate), Some(Ok(response))) => {
                candidate.advance(&response);
                false
            }
            (Work::Win(candidate), None) => match candidate.step() {
                Step::Write(txn) | Step::Read(txn) => {
                    task.outcome = Some(self.execute(&txn, task.lease));
                    false
                }
                Step::Watch { key, revision } => {
                    if let Some(end) = self.store.watch(&key, revision) {
                        // The history may be compacted.
                        candidate.wake(self.random.random_ratio(9, 10).then_some(end));
                    }
                    false
                }
                Step::Lost => true,
                Step::Won(victory) => {
                    self.answer(task.client, task.lease, victory.key);
                    true
                }
                Step::TooManyJoins => panic!("seed {}: a live lease never gets its key", self.seed),
            },
            (Work::Release { has_request: false, .. }, _) if task.client.is_none() => {
                self.excused.insert(task.lease);
                true
            }
            (Work::Release { has_request: has_request @ false, .. }, None) => {
                *has_request = true;
                false
            }
            (Work::Release { removal, has_request }, Some(outcome)) => {
                *has_request = false;
                removal.advance(&outcome.ok().unwrap()) != Progress::Continues
            }
            (Work::Withdraw(removal), Some(outcome)) => {
                let progress = removal.advance(&outcome.ok().unwrap());
                self.excused.extend((progress == Progress::Ended(Removed::MayBeHeld)).then_some(task.lease));
                progress != Progress::Continues
            }
            (Work::Release { removal, .. } | Work::Withdraw(removal), None) => {
                task.outcome = Some(self.store.txn(&removal.request()));
                false
            }
        };
        task.paused_until = self.step + self.random.random_range(0..=task.lag_steps_max);
        self.tasks.extend((!is_over).then_some(task));
    }

    fn execute(&mut self, txn: &TxnRequest, lease: i64) -> Result<TxnResponse, LeaseNotFound> {
        let oldest = self.store.oldest().cloned();
        let response = self.store.txn(txn);
        // Only a call that is winning writes the oldest key.
        let is_claimed =
            oldest.is_some_and(|oldest| self.store.keys.get(&oldest.key).is_some_and(|now| *now != oldest));
        self.excused.extend(is_claimed.then_some(lease));
        response
    }

    fn answer(&mut self, client: Option<usize>, lease: i64, key: QueueKey) {
        match client.filter(|client| self.clients[*client].lease == lease) {
            Some(client) => {
                self.clients[client].held = Some(key);
                self.victories += 1;
            }
            None => drop(self.excused.insert(lease)),
        }
    }

    fn check_holders(&self) {
        let oldest = self.store.oldest().map(QueueKey::of);
        for held in self.clients.iter().filter_map(|client| client.held.clone()) {
            assert_eq!(Some(held), oldest, "seed {}: a holder has lost its lock", self.seed);
        }
    }

    /// Ends the faults. Holders release, and waiters get their turns.
    fn drain(&mut self) {
        for _ in 0..DRAIN_STEPS_MAX {
            self.step += 1;
            for client in 0..CLIENTS {
                if self.clients[client].held.is_some() {
                    self.call(client);
                }
            }
            match self.take_random_task() {
                Some(task) if task.client.is_none() && matches!(task.work, Work::Win(_)) => self.cancel(task),
                Some(task) => self.run(task),
                None => {}
            }
            self.check_holders();
            let Some(lease) = self.store.oldest().map(|oldest| oldest.lease) else {
                if self.tasks.is_empty() {
                    return;
                }
                continue;
            };
            let is_held = self.clients.iter().any(|client| client.held.is_some());
            if !is_held && self.tasks.iter().all(|task| task.lease != lease) {
                assert!(
                    self.excused.contains(&lease),
                    "seed {}: lease {lease} gave up, and blocks the queue",
                    self.seed
                );
                self.end_lease(lease);
            }
        }
        panic!("seed {}: a waiter never gets its turn", self.seed);
    }
}

fn check(seeds: Range<u64>) {
    let mut victories = 0;
    for seed in seed::range(seeds.clone()) {
        let mut world = World::new(seed);
        // Short runs end with few excuses, so their last check is strict.
        for _ in 0..world.random.random_range(1..STEPS) {
            world.take_random_step();
            world.check_holders();
        }
        world.drain();
        victories += world.victories;
    }
    assert!(victories > 3 * seeds.count(), "only {victories} locks were won");
}

#[test]
fn a_lock_that_was_won_stays_won() {
    check(0..200);
}

#[test]
#[ignore = "slow"]
fn a_lock_stays_won_in_many_more_histories() {
    check(200..4_000);
}
