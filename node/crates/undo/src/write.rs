//! Carries out a plan, in transactions that compare each key's mod revision.
//!
//! A batch is safe to repeat: once it is applied, its compares fail. A batch that is refused is split, so that one key
//! does not hold back the others.

use std::iter::{self, Peekable};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Result, bail};
use bytes::Bytes;
use kuorum_base::clock::Stopwatch;
use kuorum_base::error_text::{CallFailure, MessageAuthor};
use kuorum_base::progress::Progress;
use kuorum_client::output;
use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::response_op::Response;
use kuorum_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use parking_lot::Mutex;
use serde::Serialize;
use tonic::{Code, Status};

use super::cluster::{self, Cluster, Retry};
use super::deletions::Deletions;
use super::interrupt::Interrupt;
use super::journal::{Entry, JournalWriter};
use super::kubernetes::Order;
use super::plan::{DELETE_STAGE, KeyAction, Plan, Step};
use super::spool::{Spool, SpoolReader, SpoolWriter};

/// The default of `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;
/// Two thirds of the default of `--max-request-bytes`. A larger value gets a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Enough to overlap the members' fsyncs, and few enough to leave capacity for other clients.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// A run stops after this many refused keys. Each costs about two requests.
const REFUSED_KEYS_MAX: u64 = 1_000;
/// A batch that meets a rate limit is sent again after this pause.
const THROTTLE_PAUSE: Duration = Duration::from_millis(100);
/// After this many pauses a batch is split, since it may exceed the limit's burst.
const THROTTLE_PAUSES_MAX: u32 = 5;
/// A single key waits for a rate limit at most this many pauses.
const SINGLE_KEY_PAUSES_MAX: u32 = 10 * THROTTLE_PAUSES_MAX;
/// A longer pause is announced.
const LONG_PAUSE: Duration = Duration::from_secs(5);
/// How often a pause looks for a signal.
const PAUSE_STEP: Duration = Duration::from_millis(100);

/// The number of keys that a run has written.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub(super) struct Written {
    pub(super) created: u64,
    pub(super) overwritten: u64,
    pub(super) deleted: u64,
}

/// A key that was not written.
#[derive(Clone, prost::Message)]
pub(super) struct Problem {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The member's reason for refusing the write. `None` for a conflict.
    #[prost(string, optional, tag = "2")]
    pub(super) refusal: Option<String>,
}

/// The result of carrying out a plan.
pub(super) struct Outcome {
    pub(super) written: Written,
    pub(super) conflicts: u64,
    pub(super) refused: u64,
    pub(super) problems: Spool<Problem>,
    /// The reason why the run has stopped early. `None` if each key is written or has a conflict.
    pub(super) failure: Option<anyhow::Error>,
}

/// The cluster that a run writes to, and the means to stop, guard and record its writes.
pub(super) struct WriterParts<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) interrupt: &'a Interrupt,
    pub(super) deletions: Deletions<'a>,
    pub(super) journal: Option<JournalWriter>,
}

/// A step of the plan, with its value loaded.
struct Write {
    step: Step,
    /// `None` for a delete.
    value: Option<Bytes>,
}

/// Sends the batches of a plan. Several threads share it.
struct Writer<'a> {
    cluster: &'a Cluster,
    interrupt: &'a Interrupt,
    /// Whether later keys depend on earlier ones, so that a refused key ends the run.
    is_ordered: bool,
    /// Whether a policy's `ResourceExhausted` is taken for a rate limit. That ends when waiting has not helped.
    is_throttled: AtomicBool,
    // Locks, because each batch in flight has a thread.
    deletions: Mutex<Option<Deletions<'a>>>,
    journal: Mutex<Option<JournalWriter>>,
    tally: Mutex<Tally>,
}

/// The results of a run so far.
struct Tally {
    written: Written,
    conflicts: u64,
    refused: u64,
    problems: SpoolWriter<Problem>,
    failure: Option<anyhow::Error>,
    progress: Progress,
}

/// Writes the stages of a plan in order. Without `order`, the keys of a stage are written in any order. `dir` is a
/// scratch directory.
///
/// A run that stops early still returns an [`Outcome`], with the reason in [`Outcome::failure`].
pub(super) fn carry_out(plan: &Plan, order: Option<&Order>, parts: WriterParts<'_>, dir: &Path) -> Result<Outcome> {
    let problems = SpoolWriter::create(dir.join("problems"))?;
    let progress = Progress::new("writing", plan.counts.bytes);
    let tally = Tally { written: Written::default(), conflicts: 0, refused: 0, problems, failure: None, progress };
    let writer = Writer {
        cluster: parts.cluster,
        interrupt: parts.interrupt,
        is_ordered: order.is_some(),
        is_throttled: AtomicBool::new(true),
        deletions: Mutex::new(Some(parts.deletions)),
        journal: Mutex::new(parts.journal),
        tally: Mutex::new(tally),
    };

    // The conflicts that the plan has found are part of the outcome too.
    if plan.counts.conflicts > 0 {
        for step in plan.steps.iter() {
            let step = step?;
            if !step.action().is_write() {
                writer.record_unwritten(step, None)?;
            }
        }
    }

    let result = match order {
        Some(order) => writer.write_in_order(plan, order),
        None => writer.write_stages(plan),
    };

    let Tally { written, conflicts, refused, problems, .. } = writer.tally.into_inner();
    Ok(Outcome { written, conflicts, refused, problems: problems.finish()?, failure: result.err() })
}

impl Writer<'_> {
    /// Writes one stage after the other, and stops at the first stage that fails.
    fn write_stages(&self, plan: &Plan) -> Result<()> {
        for stage in &plan.stages {
            self.write_stage(plan, *stage)?;
        }
        Ok(())
    }

    /// Writes the keys of one stage, with several batches in flight. Fails if a batch failed, or a key was refused.
    fn write_stage(&self, plan: &Plan, stage: u32) -> Result<()> {
        if stage == DELETE_STAGE {
            let refused = self.tally.lock().refused;
            assert!(refused == 0, "deletes must wait for all puts, but {refused} puts were refused");

            // Compares protect these keys, and the watcher would only collect the run's own deletes.
            *self.deletions.lock() = None;
        }

        let steps = plan.steps.iter().filter(|step| match step {
            Ok(step) => step.stage == stage && step.action().is_write(),
            // The thread that gets a read error reports it.
            Err(_) => true,
        });
        let mut values = plan.values.reader();
        let writes = steps.map(|step| Write::load(&mut values, step?));
        let writes = Mutex::new(writes.peekable());

        thread::scope(|scope| {
            for _ in 0..BATCHES_IN_FLIGHT_MAX {
                scope.spawn(|| {
                    if let Err(error) = self.write_batches(&writes) {
                        self.tally.lock().failure.get_or_insert(error);
                    }
                });
            }
        });

        let mut tally = self.tally.lock();
        if let Some(failure) = tally.failure.take() {
            return Err(failure);
        }
        if tally.refused > 0 {
            bail!("the cluster refused to write some keys; the output has the reasons");
        }
        Ok(())
    }

    /// Takes batches from `writes` and writes them, until none is left or another thread has failed.
    fn write_batches(&self, writes: &Mutex<Peekable<impl Iterator<Item = Result<Write>>>>) -> Result<()> {
        while self.tally.lock().failure.is_none() {
            let batch = next_batch(&mut writes.lock())?;
            if batch.is_empty() {
                break;
            }
            self.write_batch(batch)?;
        }
        Ok(())
    }

    /// Writes Kubernetes objects in `order`, one batch at a time. Between two stages, it pauses for the controllers.
    fn write_in_order(&self, plan: &Plan, order: &Order) -> Result<()> {
        let mut steps = plan.steps.iter().collect::<Result<Vec<Step>>>()?;
        steps.retain(|step| step.action().is_write());
        steps.sort_by_cached_key(|step| order.slot(&step.key));

        let mut values = plan.values.reader();
        let mut previous_stage = None;
        for stage_steps in steps.chunk_by(|a, b| a.stage == b.stage) {
            let stage = stage_steps[0].stage;
            if let Some(previous) = previous_stage {
                self.pause_for_controllers(order.pause(previous, stage))?;
            }
            self.write_groups(stage_steps, order, &mut values)?;
            previous_stage = Some(stage);
        }
        Ok(())
    }

    /// Writes the sorted steps of one stage. The objects of a group of `order` are written in one transaction, unless
    /// the group does not fit into a batch.
    fn write_groups(&self, steps: &[Step], order: &Order, values: &mut SpoolReader<'_>) -> Result<()> {
        let group_of = |step: &Step| order.slot(&step.key).map(|slot| slot.group);

        let mut batch: Vec<Write> = Vec::new();
        for group in steps.chunk_by(|a, b| group_of(a) == group_of(b)) {
            let mut writes = group.iter().map(|step| Write::load(values, step.clone())).peekable();
            while writes.peek().is_some() {
                let part = next_batch(&mut writes)?;

                let total_keys = batch.len() + part.len();
                let total_bytes: usize = batch.iter().chain(&part).map(Write::request_bytes).sum();
                if total_keys > BATCH_KEYS_MAX || total_bytes > BATCH_BYTES_MAX {
                    self.write_batch(mem::take(&mut batch))?;
                }
                batch.extend(part);
            }
        }
        self.write_batch(batch)
    }

    /// Sleeps for `duration`, so that Kubernetes' controllers see the new objects. Fails if a signal comes meanwhile.
    fn pause_for_controllers(&self, duration: Duration) -> Result<()> {
        if duration > LONG_PAUSE {
            let seconds = duration.as_secs();
            output::say(&format!("Waiting {seconds} s for Kubernetes' controllers to see the new objects."));
        }

        let stopwatch = Stopwatch::start();
        while stopwatch.elapsed() < duration {
            self.interrupt.check()?;
            thread::sleep(PAUSE_STEP);
        }
        Ok(())
    }

    /// Writes a batch in one transaction, and retries until each key is written, has a conflict or is refused. An error
    /// means that the run must stop.
    fn write_batch(&self, mut batch: Vec<Write>) -> Result<()> {
        // The journal comes first, because the outcome of the transaction may never be known.
        if let Some(journal) = self.journal.lock().as_mut() {
            journal.attempt(batch.iter().map(|write| write.journal_entry(0)));
        }

        let mut retry = Retry::default();
        let mut pauses = 0;
        loop {
            self.interrupt.check()?;
            self.remove_deleted_keys(&mut batch)?;
            if batch.is_empty() {
                return Ok(());
            }

            let link = self.cluster.link();
            let response = match self.cluster.wait(cluster::kv(link.service()).txn(txn(&batch))) {
                Ok(response) => response.into_inner(),
                Err(status) => {
                    if is_rate_limit(&status) && self.wait_for_rate_limit(batch.len(), &mut pauses) {
                        continue;
                    }
                    if is_about_keys(&status) {
                        return self.write_halves(batch, Some(status.message()));
                    }
                    self.cluster.recover(&link, status, &mut retry)?;
                    continue;
                }
            };

            if let Some(header) = response.header
                && let Some(deletions) = self.deletions.lock().as_mut()
            {
                deletions.observe(header.revision);
            }
            if response.succeeded {
                self.record_written(&batch, response.header.unwrap_or_default().revision);
                return Ok(());
            }

            // A compare has failed. The next round sends the batch without the keys that have changed.
            let sent_keys = batch.len();
            batch = self.without_changed_keys(batch)?;
            if batch.len() == sent_keys {
                // No key differs now, so one was created and is deleted again.
                return self.write_halves(batch, None);
            }
        }
    }

    /// Pauses once for a rate limit, counts that in `pauses`, and returns true. Returns false without a pause if a
    /// batch of `batch_keys` keys has waited long enough.
    fn wait_for_rate_limit(&self, batch_keys: usize, pauses: &mut u32) -> bool {
        // If waiting has not helped even a single key, the refusal is not a rate limit. No batch waits any more.
        if batch_keys == 1 && *pauses == SINGLE_KEY_PAUSES_MAX {
            self.is_throttled.store(false, Ordering::Relaxed);
        }

        let should_split = batch_keys > 1 && *pauses >= THROTTLE_PAUSES_MAX;
        if should_split || !self.is_throttled.load(Ordering::Relaxed) {
            return false;
        }

        *pauses += 1;
        thread::sleep(THROTTLE_PAUSE);
        true
    }

    /// Writes the halves of a failed batch separately. A single key is recorded as refused for the reason `refusal`, or
    /// as a conflict if that is `None`.
    fn write_halves(&self, mut batch: Vec<Write>, refusal: Option<&str>) -> Result<()> {
        if batch.len() == 1 {
            return self.record_unwritten(batch.remove(0).step, refusal);
        }

        let second_half = batch.split_off(batch.len() / 2);
        self.write_batch(batch)?;
        self.write_batch(second_half)
    }

    /// Removes from the batch the keys that somebody has deleted since the plan, and records them as conflicts.
    fn remove_deleted_keys(&self, batch: &mut Vec<Write>) -> Result<()> {
        let mut deletions = self.deletions.lock();
        let Some(deletions) = deletions.as_mut() else { return Ok(()) };
        deletions.update()?;

        let deleted: Vec<Write> = batch.extract_if(.., |write| deletions.contains(&write.step.key)).collect();
        for write in deleted {
            self.record_unwritten(write.step, None)?;
        }
        Ok(())
    }

    /// Reads the keys of a batch whose compares have failed, and returns the writes whose keys have not changed since
    /// the plan. The others are recorded as written or as conflicts.
    fn without_changed_keys(&self, batch: Vec<Write>) -> Result<Vec<Write>> {
        let request =
            TxnRequest { success: batch.iter().map(Write::read_operation).collect(), ..TxnRequest::default() };
        let responses = self.cluster.call(async |service| cluster::kv(service).txn(request.clone()).await)?.responses;
        assert_eq!(responses.len(), batch.len(), "a transaction answers each of its requests");

        let mut unchanged = Vec::new();
        for (write, response) in batch.into_iter().zip(responses) {
            let Some(Response::ResponseRange(range)) = response.response else {
                bail!("the member sent an invalid transaction response: the result of a read is missing");
            };

            let mod_revision = range.kvs.first().map_or(0, |kv| kv.mod_revision);
            if mod_revision == write.step.mod_revision {
                unchanged.push(write);
            } else {
                self.record_changed(write)?;
            }
        }
        Ok(unchanged)
    }

    /// Records a write whose key has changed since the plan. If the key is in the planned state, it counts as written,
    /// since an earlier attempt may have been applied. Otherwise it is a conflict.
    fn record_changed(&self, write: Write) -> Result<()> {
        let live = self.cluster.get(&write.step.key)?;
        let revision = live.as_ref().map_or(0, |live| live.mod_revision);
        let has_lease = live.as_ref().is_some_and(|live| live.lease != 0);
        let live_value = live.map(|live| live.value);

        if has_lease || live_value != write.value {
            return self.record_unwritten(write.step, None);
        }
        self.record_written(&[write], revision);
        Ok(())
    }

    /// Records in the journal and in the tally that the cluster has applied these writes at `revision`.
    fn record_written(&self, batch: &[Write], revision: i64) {
        if let Some(journal) = self.journal.lock().as_mut() {
            journal.confirm(batch.iter().map(|write| write.journal_entry(revision)));
        }

        let mut tally = self.tally.lock();
        let mut bytes = 0;
        for write in batch {
            match (&write.value, write.step.mod_revision) {
                (Some(_), 0) => tally.written.created += 1,
                (Some(_), _) => tally.written.overwritten += 1,
                (None, _) => tally.written.deleted += 1,
            }
            bytes += write.step.key.len() + write.value_bytes();
        }
        tally.progress.add(bytes as u64);
    }

    /// Records a key that was not written: as refused for the reason `refusal`, or as a conflict if that is `None`.
    /// Fails if the run must stop because of refusals.
    fn record_unwritten(&self, step: Step, refusal: Option<&str>) -> Result<()> {
        // A conflict of the plan may be a key that an earlier run has written, so its journal entry must stay.
        if step.action().is_write()
            && let Some(journal) = self.journal.lock().as_mut()
        {
            journal.attempt(iter::once(Entry::unwritten(&step.key)));
        }

        let mut tally = self.tally.lock();
        tally.problems.push(&Problem { key: step.key, refusal: refusal.map(str::to_owned) })?;
        if refusal.is_some() {
            tally.refused += 1;
        } else {
            tally.conflicts += 1;
        }

        if self.is_ordered && refusal.is_some() {
            bail!("the cluster refused to write a key. The restore stopped, since later objects may depend on it");
        }
        if tally.refused >= REFUSED_KEYS_MAX {
            bail!("the cluster refused to write {REFUSED_KEYS_MAX} keys, so the rest was not tried");
        }
        Ok(())
    }
}

impl Write {
    /// Reads the value of a step from the plan's file of values. A delete has no value.
    fn load(values: &mut SpoolReader<'_>, step: Step) -> Result<Self> {
        if step.action() == KeyAction::Delete {
            return Ok(Self { step, value: None });
        }

        let kv = values.read_at(step.value_offset)?;
        Ok(Self { step, value: Some(kv.value) })
    }

    /// Returns the journal entry for this write. `revision` is 0 while the outcome is unknown.
    fn journal_entry(&self, revision: i64) -> Entry {
        Entry::new(&self.step.key, self.step.action(), self.value.as_deref().unwrap_or_default(), revision)
    }

    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the bytes that this write adds to a transaction. The key counts twice, since it is in the compare too.
    fn request_bytes(&self) -> usize {
        2 * self.step.key.len() + self.value_bytes()
    }

    /// Returns the compare that holds only while the key has the mod revision that the plan saw.
    fn compare(&self) -> Compare {
        Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.step.key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.step.mod_revision)),
            range_end: Bytes::new(),
        }
    }

    /// Returns the put or the delete of this one key, for a transaction.
    fn write_operation(&self) -> RequestOp {
        let key = self.step.key.clone();
        let request = match self.value.clone() {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
            None => {
                let action = self.step.action();
                let stage = self.step.stage;
                assert!(
                    action == KeyAction::Delete && stage == DELETE_STAGE,
                    "{key:?} would be deleted, but the plan has {action:?} in stage {stage}"
                );
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
            }
        };
        RequestOp { request: Some(request) }
    }

    /// Returns the read of this key without its value, for a transaction.
    fn read_operation(&self) -> RequestOp {
        let range = RangeRequest { key: self.step.key.clone(), keys_only: true, ..RangeRequest::default() };
        RequestOp { request: Some(Request::RequestRange(range)) }
    }
}

/// Takes as many writes as fit into one transaction, and at least one. Returns an empty batch if none is left.
fn next_batch(writes: &mut Peekable<impl Iterator<Item = Result<Write>>>) -> Result<Vec<Write>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_KEYS_MAX {
        if let Some(Ok(next)) = writes.peek()
            && !batch.is_empty()
            && bytes + next.request_bytes() > BATCH_BYTES_MAX
        {
            break;
        }

        let Some(write) = writes.next().transpose()? else { break };
        bytes += write.request_bytes();
        batch.push(write);
    }
    Ok(batch)
}

/// Returns the transaction that makes all writes of a batch, but only if none of its keys has changed since the plan.
fn txn(batch: &[Write]) -> TxnRequest {
    let compare = batch.iter().map(Write::compare).collect();
    let success = batch.iter().map(Write::write_operation).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

/// Returns true if the cluster may accept a batch with other or fewer keys. Permissions, policies and limits refuse
/// with these codes.
fn is_about_keys(status: &Status) -> bool {
    let codes = [Code::PermissionDenied, Code::InvalidArgument, Code::FailedPrecondition, Code::ResourceExhausted];
    codes.contains(&status.code()) && !cluster::is_transient(status) && !is_quota_full(status)
}

/// Returns true if a policy refused the batch as over a limit, and so may accept it later. The member's own limits do
/// not count, since waiting does not help with them.
fn is_rate_limit(status: &Status) -> bool {
    let is_member_limit = MessageAuthor::classify(status.message()) == MessageAuthor::Member;
    status.code() == Code::ResourceExhausted && !is_member_limit
}

/// Returns true if a write was refused because the storage quota is full (NOSPACE).
pub(super) fn is_quota_full(status: &Status) -> bool {
    CallFailure::classify(status.message()) == CallFailure::QuotaFull
}
