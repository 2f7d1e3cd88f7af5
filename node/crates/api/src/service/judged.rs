//! Admission checks of writes. The member that receives a write calls the admission plugins and proposes it. If the policies
//! change before the write is applied, the member does both again.
//!
//! An admitted write carries the policy epoch and the keys that plugins read, and apply checks that neither has changed. A
//! denial is based on local state, so it is returned only after a read barrier shows that state to be current.

use std::cell::Cell;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kuorum_base::metrics;
use kuorum_maintenance::roster::judge::{Asker, Kept, Place, keeping_puts_of_txn, keeps, op_of_put, ops_of_txn};
use kuorum_maintenance::roster::recorder::Note;
use kuorum_maintenance::roster::{self, Table};
use kuorum_plugin_host::{Op, Question, Space};
use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_state::admission::{ReadSet, Write};
use kuorum_state::apply::Answer;
use kuorum_state::command::Judgement;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::prefix_end;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::{Meter, ReadError};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::caller::Caller;
use super::lanes::Lane;
use super::{Node, full_disk, quota, reads, refusal_of, users};

/// Admission attempts of one write while policies, or the keys that they read, keep changing.
const JUDGEMENTS_MAX: usize = 16;
/// The length of an IPv6 address with scope and port.
const PEER_BYTES_MAX: usize = 64;
/// Bytes of existing values that one write may keep (`ignore_value`). They are read for the plugins. Apply has this limit too.
const KEPT_BYTES_MAX: usize = 32 << 20;
/// Operations of one write that plugins may be called for. A nested transaction may have a hundred thousand.
const ASKED_OPERATIONS_MAX: usize = 8_192;
/// How often a waiting write polls for a plugin, in case the readiness notification was missed.
const READY_LOOK: Duration = Duration::from_millis(500);

/// How many requests may wait for a slow policy. Each is held in memory.
const SLOW_WAITING_MAX: usize = 1_024;

/// The thread pool for admission checks that would block an I/O worker.
pub struct SlowLane {
    lane: Lane,
    threads: usize,
    /// Requests that run or are queued in the pool.
    judged: Arc<AtomicUsize>,
}

/// Counts a request in the pool until its check ends or is canceled.
struct InLane(Arc<AtomicUsize>);

impl Drop for InLane {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SlowLane {
    /// `threads` is the number of concurrent checks. Plugins in shadow mode may use as many threads again.
    pub fn start(threads: usize) -> std::io::Result<SlowLane> {
        let lane = Lane::start("admission", 2 * threads, 0)?.of_at_most(SLOW_WAITING_MAX);
        Ok(SlowLane { lane, threads, judged: Arc::default() })
    }

    /// Counts a request, and returns whether a thread is free for it.
    fn enter(&self) -> (InLane, bool) {
        let before = self.judged.fetch_add(1, Ordering::Relaxed);
        (InLane(Arc::clone(&self.judged)), before < self.threads)
    }
}

/// Proposes a write that the policies allow. Repeats the check if they change meanwhile.
pub(super) async fn propose(node: &Arc<Node>, caller: &Arc<Caller>, write: Write) -> Answer {
    let mut patience = Patience::new(node);
    loop {
        let epoch = known(node);
        match propose_once(node, caller, &write, &patience).await {
            Err(Refusal::OverLimit(mut over)) => {
                metrics::get().policies().over_limits.increment(1);
                if users::refuse_read(node, caller, over.prefix(), &prefix_end(over.prefix())).is_some() {
                    over.hide_usage();
                }
                return Err(Refusal::OverLimit(over));
            }
            Err(refusal) => patience.after(node, refusal, epoch).await?,
            answer => return answer,
        }
    }
}

/// This member's policy epoch and auth revision.
fn known(node: &Node) -> (u64, u64) {
    (node.plugins.epoch().get(), node.users.auth.see().revision())
}

/// Checks space, shape and size, then permission, then prefix limits, then policies. Then proposes.
async fn propose_once(node: &Arc<Node>, caller: &Arc<Caller>, write: &Write, patience: &Patience) -> Answer {
    let checked = node.gate.check(write.clone());
    if let Err(Refusal::NoSpace | Refusal::DiskFull) = checked {
        // An unauthorized write must not raise an alarm.
        users::permit_write(node, caller, write).await?;
    }
    let checked = full_disk::unless_full(node, checked).await?;
    let permit = users::permit_write(node, caller, write).await?;
    quota::check_limits(node, write).await?;
    let named = permit.named(caller);
    let judgement = judge(node, named.as_ref().unwrap_or(caller), write, patience).await?;
    let admitted = full_disk::unless_full(node, node.gate.admit(checked, judgement)).await?;
    let room = node.large_writes.room(caller, admitted.request_bytes(), patience.give_up).await?;
    // Users may have changed while a large write waited.
    let permit = if room.is_some() { users::permit_write(node, caller, write).await? } else { permit };
    let admitted = admitted.by(permit.author);
    let _timed = Timed(Instant::now());
    let Some(room) = room else { return node.consensus.propose(admitted).await };
    // The write continues if its client cancels, and holds its permit to the end.
    let consensus = node.consensus.clone();
    let proposed = tokio::spawn(async move {
        let answer = consensus.propose(admitted).await;
        drop(room);
        answer
    });
    proposed.await.map_err(|_| Refusal::Stopped)?
}

/// Deadline and retry count for one write's admission checks.
struct Patience {
    give_up: Instant,
    /// Whether the wait for plugins that are being prepared has timed out.
    has_waited: bool,
    /// Whether a read barrier has confirmed this member's policies and keys.
    is_newest: bool,
    judgements: usize,
    /// The refusal to return when the attempts are used up.
    stale: Refusal,
    /// Collects the plugin input for open recordings.
    note: Option<Arc<Note>>,
}

impl Patience {
    fn new(node: &Node) -> Patience {
        let give_up = Instant::now() + node.patience;
        let note = node.roster.recorders().note();
        Patience { give_up, has_waited: false, is_newest: false, judgements: 0, stale: Refusal::StalePolicy, note }
    }

    fn note(&self) -> Option<Weak<Note>> {
        self.note.as_ref().map(Arc::downgrade)
    }

    /// Returns `Ok` when a refused write should be checked again. `before` is the result of [`known`] before the last check.
    ///
    /// # Errors
    /// The refusal, if it is final or the attempts are used up.
    async fn after(&mut self, node: &Node, refusal: Refusal, before: (u64, u64)) -> Result<(), Refusal> {
        match refusal {
            // The denial may be based on stale local state.
            Refusal::Denied(denial) if !self.is_newest => {
                node.consensus.read_barrier().await?;
                if !denial.has_read && known(node) == before {
                    return Err(Refusal::Denied(denial));
                }
                self.is_newest = true;
            }
            Refusal::Unjudged(unjudged) if unjudged.failure.is_none() && !self.has_waited => {
                if Instant::now() < self.give_up {
                    ready(node).await?;
                } else {
                    self.has_waited = true;
                    // The plugins that are ready get a fresh deadline.
                    self.give_up = Instant::now() + node.patience;
                }
                return Ok(());
            }
            Refusal::StalePolicy => {
                metrics::get().policies().stale_epochs.increment(1);
                (self.stale, self.is_newest) = (Refusal::StalePolicy, false);
            }
            Refusal::StaleReads => {
                metrics::get().policies().stale_reads.increment(1);
                (self.stale, self.is_newest) = (Refusal::StaleReads, false);
            }
            refusal => return Err(refusal),
        }
        self.judgements += 1;
        if self.judgements < JUDGEMENTS_MAX {
            return Ok(());
        }
        metrics::get().policies().judged_in_vain.increment(1);
        Err(self.stale.clone())
    }
}

/// Records a write's commit latency on drop, so canceled writes count too.
struct Timed(Instant);

impl Drop for Timed {
    fn drop(&mut self) {
        metrics::get().recent.writes.record(self.0.elapsed());
    }
}

/// Calls the active admission plugins: on the I/O worker, or in the pool if they may be slow.
async fn judge(
    node: &Arc<Node>,
    caller: &Arc<Caller>,
    write: &Write,
    patience: &Patience,
) -> Result<Judgement, Refusal> {
    match judge_here(node, caller, write, patience, Place::Shard) {
        Err(Refusal::SlowPolicy) => judge_slowly(node, caller, write, patience).await,
        judgement => judgement,
    }
}

/// Calls the active admission plugins on the I/O worker.
fn judge_here(
    node: &Node,
    caller: &Caller,
    write: &Write,
    patience: &Patience,
    place: Place,
) -> Result<Judgement, Refusal> {
    let (has_waited, note) = (patience.has_waited, patience.note());
    Judge { node, caller, write, has_waited, note, tell: &|_| () }.ask(place)
}

/// Calls slow plugins in the thread pool. The request continues as soon as the enforced plugins have answered. Plugins in
/// shadow mode are called afterwards, or skipped if all threads are busy.
async fn judge_slowly(
    node: &Arc<Node>,
    caller: &Arc<Caller>,
    write: &Write,
    patience: &Patience,
) -> Result<Judgement, Refusal> {
    let (in_lane, is_free) = node.slow_lane.enter();
    if !is_free {
        match judge_here(node, caller, write, patience, Place::BusyShard) {
            Err(Refusal::SlowPolicy) => {}
            judgement => return judgement,
        }
    }
    let place = if is_free { Place::SlowLane } else { Place::BusyLane };
    let judgement = node.gate.judgement();
    let (verdict, told) = oneshot::channel();
    let work = node.slow_lane.lane.run(caller.peer, {
        let (node, caller, write) = (Arc::clone(node), Arc::clone(caller), write.clone());
        let (has_waited, note) = (patience.has_waited, patience.note());
        move || {
            // Held to the end, even after the request has continued.
            let _in_lane = in_lane;
            let verdict = Cell::new(Some(verdict));
            let tell = |judged: &Result<ReadSet, Refusal>| {
                if let Some(verdict) = verdict.take() {
                    // The client may have given up.
                    verdict.send(judged.clone()).ok();
                }
            };
            Judge { node: &node, caller: &caller, write: &write, has_waited, note, tell: &tell }.read_set(place)
        }
    });
    let judged = async {
        tokio::select! {
            biased;
            Ok(judged) = told => judged,
            judged = work => judged.flatten(),
        }
    };
    let judged = tokio::time::timeout_at(patience.give_up, judged).await;
    let read_set = judged.unwrap_or(Err(Refusal::Timeout))?;
    Ok(Judgement { read_set, ..judgement })
}

/// One admission check of a write.
struct Judge<'a> {
    node: &'a Node,
    caller: &'a Caller,
    write: &'a Write,
    has_waited: bool,
    /// Weak, because recorders get the note when the request drops it. They must not wait for plugins in shadow mode.
    note: Option<Weak<Note>>,
    /// Receives the verdict before the plugins in shadow mode are called, which may be slow.
    tell: &'a dyn Fn(&Result<ReadSet, Refusal>),
}

impl Judge<'_> {
    fn ask(&self, place: Place) -> Result<Judgement, Refusal> {
        let mut judgement = self.node.gate.judgement();
        if self.node.roster.has_admission() || self.note.is_some() {
            judgement.read_set = self.read_set(place)?;
        }
        Ok(judgement)
    }

    /// Runs the check, and returns the keys that the verdict depends on.
    fn read_set(&self, place: Place) -> Result<ReadSet, Refusal> {
        match self.write {
            Write::Put(put) => {
                let kept = self.kept(Some(put).filter(|put| keeps(put)), place)?;
                self.ask_about(&[op_of_put(put, &kept)], &kept, false, place)
            }
            Write::Txn(txn) => {
                let kept = self.kept(keeping_puts_of_txn(txn), place)?;
                let (ops, conditional) = ops_of_txn(txn, &kept);
                self.ask_about(&ops, &kept, conditional, place)
            }
            Write::LeaseGrant { grant, asked_id } => {
                let op = Op::LeaseGrant { id: *asked_id, ttl_s: grant.ttl };
                self.ask_about(&[op], &Kept::default(), false, place)
            }
        }
    }

    fn kept<'b>(&self, puts: impl IntoIterator<Item = &'b PutRequest>, place: Place) -> Result<Kept, Refusal> {
        let is_beside = place.is_lane();
        let mut meter = if is_beside { Meter { bytes: KEPT_BYTES_MAX, ..Meter::UNBOUNDED } } else { reads::ON_SHARD };
        let table = self.node.roster.admission();
        let is_shown = |put: &&PutRequest| {
            let is_asked = |table: &Table| table.concern(&[op_of_put(put, &Kept::default())]);
            self.note.is_some() || table.as_deref().is_some_and(is_asked)
        };
        let newest = |put: &PutRequest| {
            let query = RangeQuery { key: put.key.clone(), ..RangeQuery::default() };
            // Without `ignore_value`, only the lease stays in memory.
            let mut unbounded = Meter::UNBOUNDED;
            let meter = if put.ignore_value || !is_beside { &mut meter } else { &mut unbounded };
            let found = self.node.store.get().range_within(&query, meter).map_err(|error| match error {
                ReadError::Large if !is_beside => Refusal::SlowPolicy,
                ReadError::Large => Refusal::Invalid(format!(
                    "the txn keeps values of more than {KEPT_BYTES_MAX} bytes; do it in parts"
                )),
                error => refusal_of(error),
            })?;
            Ok(found.kvs.into_iter().next().map(|mut kv| {
                if !put.ignore_value {
                    kv.value.clear();
                }
                kv
            }))
        };
        Kept::of_puts(puts.into_iter().filter(is_shown), newest)
    }

    fn ask_about(&self, ops: &[Op<'_>], kept: &Kept, conditional: bool, place: Place) -> Result<ReadSet, Refusal> {
        let (node, caller) = (self.node, self.caller);
        let table = node.roster.admission().filter(|table| table.concern(ops));
        if table.is_none() && (self.note.is_none() || ops.is_empty()) {
            return Ok(ReadSet::new());
        }
        if table.as_ref().is_some_and(|table| table.is_too_much(ops, ASKED_OPERATIONS_MAX)) {
            return Err(Refusal::TooManyOperations);
        }
        if table.as_ref().is_some_and(|table| table.takes_too_long(ops, place)) {
            return Err(Refusal::SlowPolicy);
        }
        // Preallocated for the longest address.
        let mut peer = String::with_capacity(PEER_BYTES_MAX);
        write!(peer, "{}", caller.peer).expect("a string takes what is written to it");
        let roles: Vec<&str> = caller.roles.iter().map(String::as_str).collect();
        let (store, raft) = (node.store.get(), node.consensus.status());
        let (db_bytes, quota_bytes) = node.gate.space();
        let in_use_bytes = (store.taken_bytes() + node.plugins.pieces_bytes()).min(db_bytes);
        let question = Question {
            ctx: roster::context(&store, &raft, node.facts.member_id, &node.plugins, rand::random()),
            peer: &peer,
            user: caller.user.as_deref(),
            roles: &roles,
            cert_cn: caller.certificate.as_deref().filter(|name| !name.is_empty()),
            conditional,
            space: Space { db_bytes, in_use_bytes, quota_bytes },
            ops,
        };
        let (broadcaster, patience) = (node.roster.broadcaster(), node.patience);
        let asker = Asker { broadcaster, has_waited: self.has_waited, patience, place };
        let judged = table.as_ref().map_or_else(|| Ok(ReadSet::new()), |table| table.judge(&asker, &question, kept));
        if judged == Err(Refusal::SlowPolicy) {
            return judged;
        }
        if let Some(note) = self.note.as_ref().and_then(Weak::upgrade) {
            note.set(&question, judged.as_ref().err());
        }
        (self.tell)(&judged);
        if let Some(table) = table {
            table.ask_shadows(&asker, &question, judged.is_ok());
        }
        judged
    }
}

/// Waits until the plugins change, at most for [`READY_LOOK`].
async fn ready(node: &Node) -> Result<(), Refusal> {
    let mut changes = node.plugins_changed.clone();
    changes.mark_unchanged();
    match tokio::time::timeout(READY_LOOK, changes.changed()).await {
        Ok(Err(_)) => Err(Refusal::Stopped),
        Ok(Ok(())) | Err(_) => Ok(()),
    }
}
