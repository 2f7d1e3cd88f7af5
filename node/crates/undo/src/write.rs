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
/// Enough to overlap the members' fsyncs, and few enough to leave room for other clients.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// A run stops after this many refused keys. Each costs about two requests.
const REFUSED_KEYS_MAX: u64 = 1_000;
/// A batch that meets a rate limit is sent again after this pause.
const THROTTLE_PAUSE: Duration = Duration::from_millis(100);
/// After this many pauses a batch is split, since it may exceed the limit's burst. A single key waits ten times as
/// long.
const THROTTLE_PAUSES_MAX: u32 = 5;
/// A longer pause is announced.
const LONG_PAUSE: Duration = Duration::from_secs(5);
/// How often a pause looks for a signal.
const PAUSE_STEP: Duration = Duration::from_millis(100);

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
    /// The member's words. `None` for a conflict.
    #[prost(string, optional, tag = "2")]
    pub(super) refusal: Option<String>,
}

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

struct Write {
    step: Step,
    /// `None` for a delete.
    value: Option<Bytes>,
}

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

struct Tally {
    written: Written,
    conflicts: u64,
    refused: u64,
    problems: SpoolWriter<Problem>,
    failure: Option<anyhow::Error>,
    progress: Progress,
}

/// Writes the stages of a plan in order. Without `order`, the keys of a stage are written in any order.
/// `dir` is a scratch directory.
pub(super) fn carry_out(plan: &Plan, order: Option<&Order>, parts: WriterParts<'_>, dir: &Path) -> Result<Outcome> {
    let WriterParts { cluster, interrupt, deletions, journal } = parts;
    let problems = SpoolWriter::create(dir.join("problems"))?;
    let progress = Progress::new("writing", plan.counts.bytes);
    let tally = Tally { written: Written::default(), conflicts: 0, refused: 0, problems, failure: None, progress };
    let deletions = Mutex::new(Some(deletions));
    let tally = Mutex::new(tally);
    let is_ordered = order.is_some();
    let journal = Mutex::new(journal);
    let is_throttled = AtomicBool::new(true);
    let writer = Writer { cluster, interrupt, is_ordered, is_throttled, deletions, journal, tally };
    if plan.counts.conflicts > 0 {
        for step in plan.steps.iter() {
            Some(step?).filter(|step| !step.action().is_write()).map_or(Ok(()), |step| writer.skip(step, None))?;
        }
    }
    let failure = match order {
        Some(order) => writer.write_in_order(plan, order).err(),
        None => plan.stages.iter().try_for_each(|stage| writer.write_stage(plan, *stage)).err(),
    };
    let Tally { written, conflicts, refused, problems, .. } = writer.tally.into_inner();
    Ok(Outcome { written, conflicts, refused, problems: problems.finish()?, failure })
}

impl Writer<'_> {
    fn write_stage(&self, plan: &Plan, stage: u32) -> Result<()> {
        if stage == DELETE_STAGE {
            // Compares protect these keys, and the watcher would only collect the run's own deletes.
            *self.deletions.lock() = None;
        }
        let is_wanted = |step: &Step| step.stage == stage && step.action().is_write();
        let steps = plan.steps.iter().filter(|step| step.as_ref().map_or(true, is_wanted));
        let mut values = plan.values.reader();
        let writes = Mutex::new(steps.map(|step| Write::load(&mut values, step?)).peekable());
        let work = || {
            while self.tally.lock().failure.is_none() {
                let batch = next_batch(&mut writes.lock())?;
                if batch.is_empty() {
                    break;
                }
                self.write(batch)?;
            }
            Ok(())
        };
        thread::scope(|scope| {
            for _ in 0..BATCHES_IN_FLIGHT_MAX {
                scope.spawn(|| {
                    if let Err(error) = work() {
                        self.tally.lock().failure.get_or_insert(error);
                    }
                });
            }
        });
        let mut tally = self.tally.lock();
        tally.failure.take().map_or(Ok(()), Err)?;
        if tally.refused > 0 {
            bail!("the cluster has refused keys");
        }
        Ok(())
    }

    /// Writes one batch at a time. A group is split only if it does not fit into a batch.
    fn write_in_order(&self, plan: &Plan, order: &Order) -> Result<()> {
        let mut steps = plan.steps.iter().collect::<Result<Vec<Step>>>()?;
        steps.retain(|step| step.action().is_write());
        steps.sort_by_cached_key(|step| order.slot(&step.key));
        let group_of = |step: &Step| order.slot(&step.key).map(|slot| slot.group);
        let mut earlier = None;
        let mut values = plan.values.reader();
        for stage in steps.chunk_by(|a, b| a.stage == b.stage) {
            if let Some(earlier) = earlier.replace(stage[0].stage) {
                self.pause(order.pause(earlier, stage[0].stage))?;
            }
            let mut batch: Vec<Write> = Vec::new();
            for group in stage.chunk_by(|a, b| group_of(a) == group_of(b)) {
                let mut writes = group.iter().map(|step| Write::load(&mut values, step.clone())).peekable();
                while writes.peek().is_some() {
                    let part = next_batch(&mut writes)?;
                    let bytes: usize = batch.iter().chain(&part).map(Write::request_bytes).sum();
                    if batch.len() + part.len() > BATCH_KEYS_MAX || bytes > BATCH_BYTES_MAX {
                        self.write(mem::take(&mut batch))?;
                    }
                    batch.extend(part);
                }
            }
            self.write(batch)?;
        }
        Ok(())
    }

    fn pause(&self, time: Duration) -> Result<()> {
        if time > LONG_PAUSE {
            output::say(&format!("Waiting {} s for Kubernetes' controllers to see the new objects.", time.as_secs()));
        }
        let stopwatch = Stopwatch::start();
        while stopwatch.elapsed() < time {
            self.interrupt.check()?;
            thread::sleep(PAUSE_STEP);
        }
        Ok(())
    }

    fn write(&self, mut batch: Vec<Write>) -> Result<()> {
        let mut retry = Retry::default();
        let mut pauses = 0;
        self.journal.lock().iter_mut().for_each(|journal| journal.attempt(batch.iter().map(|write| write.entry(0))));
        loop {
            self.interrupt.check()?;
            self.skip_deleted(&mut batch)?;
            if batch.is_empty() {
                return Ok(());
            }
            let link = self.cluster.link();
            let response = self.cluster.wait(cluster::kv(link.service()).txn(txn(&batch)));
            if let Some(header) = response.as_ref().ok().and_then(|response| response.get_ref().header) {
                self.deletions.lock().iter_mut().for_each(|deletions| deletions.observe(header.revision));
            }
            match response {
                Ok(response) if response.get_ref().succeeded => {
                    self.count(&batch, response.get_ref().header.unwrap_or_default().revision);
                    return Ok(());
                }
                Ok(_) => {
                    let keys = batch.len();
                    batch = self.without_changed(batch)?;
                    if batch.len() == keys {
                        // A key was created, and is deleted again.
                        return self.split(batch, None);
                    }
                }
                Err(status) if is_rate_limit(&status) && self.waits_again(batch.len(), &mut pauses) => {}
                Err(status) if is_about_keys(&status) => return self.split(batch, Some(status.message())),
                Err(status) => self.cluster.recover(&link, status, &mut retry)?,
            }
        }
    }

    /// Pauses for a rate limit. Returns false if the batch has waited long enough.
    fn waits_again(&self, keys: usize, pauses: &mut u32) -> bool {
        if keys == 1 && *pauses == 10 * THROTTLE_PAUSES_MAX {
            self.is_throttled.store(false, Ordering::Relaxed);
        }
        if (keys > 1 && *pauses >= THROTTLE_PAUSES_MAX) || !self.is_throttled.load(Ordering::Relaxed) {
            return false;
        }
        *pauses += 1;
        thread::sleep(THROTTLE_PAUSE);
        true
    }

    /// Writes the halves of a batch that has failed. A single key is given up.
    fn split(&self, mut batch: Vec<Write>, refusal: Option<&str>) -> Result<()> {
        if batch.len() == 1 {
            return self.skip(batch.remove(0).step, refusal);
        }
        let second = batch.split_off(batch.len() / 2);
        self.write(batch).and_then(|()| self.write(second))
    }

    fn skip_deleted(&self, batch: &mut Vec<Write>) -> Result<()> {
        let mut deletions = self.deletions.lock();
        let Some(deletions) = deletions.as_mut() else { return Ok(()) };
        deletions.update()?;
        let deleted: Vec<Write> = batch.extract_if(.., |write| deletions.contains(&write.step.key)).collect();
        deleted.into_iter().try_for_each(|write| self.skip(write.step, None))
    }

    /// Finds the keys whose compares have failed. One that is as planned is done: an earlier attempt may have been
    /// applied.
    fn without_changed(&self, batch: Vec<Write>) -> Result<Vec<Write>> {
        let read = |write: &Write| {
            let range = RangeRequest { key: write.step.key.clone(), keys_only: true, ..RangeRequest::default() };
            RequestOp { request: Some(Request::RequestRange(range)) }
        };
        let request = TxnRequest { success: batch.iter().map(read).collect(), ..TxnRequest::default() };
        let found = self.cluster.call(async |service| cluster::kv(service).txn(request.clone()).await)?.responses;
        assert_eq!(found.len(), batch.len(), "a transaction answers each of its requests");
        let mut unchanged = Vec::new();
        for (write, found) in batch.into_iter().zip(found) {
            let Some(Response::ResponseRange(range)) = found.response else { bail!("a read was not answered") };
            if range.kvs.first().map_or(0, |kv| kv.mod_revision) == write.step.mod_revision {
                unchanged.push(write);
                continue;
            }
            let live = self.cluster.get(&write.step.key)?;
            let revision = live.as_ref().map_or(0, |live| live.mod_revision);
            match live.as_ref().is_none_or(|live| live.lease == 0) && live.map(|live| live.value) == write.value {
                true => self.count(&[write], revision),
                false => self.skip(write.step, None)?,
            }
        }
        Ok(unchanged)
    }

    fn count(&self, batch: &[Write], revision: i64) {
        let entries = || batch.iter().map(|write| write.entry(revision));
        self.journal.lock().iter_mut().for_each(|journal| journal.confirm(entries()));
        let mut tally = self.tally.lock();
        for write in batch {
            match (&write.value, write.step.mod_revision) {
                (Some(_), 0) => tally.written.created += 1,
                (Some(_), _) => tally.written.overwritten += 1,
                (None, _) => tally.written.deleted += 1,
            }
        }
        tally.progress.add(batch.iter().map(|write| write.step.key.len() + write.value_bytes()).sum::<usize>() as u64);
    }

    /// Records a conflict, or a refusal.
    fn skip(&self, step: Step, refusal: Option<&str>) -> Result<()> {
        // A conflict of the plan may be a key that an earlier run has written.
        if step.action().is_write() {
            self.journal.lock().iter_mut().for_each(|journal| journal.attempt(iter::once(Entry::unwritten(&step.key))));
        }
        let mut tally = self.tally.lock();
        tally.problems.push(&Problem { key: step.key, refusal: refusal.map(str::to_owned) })?;
        *if refusal.is_some() { &mut tally.refused } else { &mut tally.conflicts } += 1;
        if self.is_ordered && refusal.is_some() {
            bail!("the cluster has refused a key, and later ones may depend on it");
        }
        if tally.refused >= REFUSED_KEYS_MAX {
            bail!("the cluster has refused {REFUSED_KEYS_MAX} keys, so the rest was not tried");
        }
        Ok(())
    }
}

impl Write {
    fn load(values: &mut SpoolReader<'_>, step: Step) -> Result<Self> {
        let has_value = step.action() != KeyAction::Delete;
        let value = has_value.then(|| values.read_at(step.value_offset)).transpose()?.map(|kv| kv.value);
        Ok(Self { step, value })
    }

    fn entry(&self, revision: i64) -> Entry {
        Entry::new(&self.step.key, self.step.action(), self.value.as_deref().unwrap_or_default(), revision)
    }

    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// The key is in the compare too.
    fn request_bytes(&self) -> usize {
        2 * self.step.key.len() + self.value_bytes()
    }
}

fn next_batch(writes: &mut Peekable<impl Iterator<Item = Result<Write>>>) -> Result<Vec<Write>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_KEYS_MAX {
        let fits = |write: &Write| batch.is_empty() || bytes + write.request_bytes() <= BATCH_BYTES_MAX;
        let Some(write) = writes.next_if(|write| write.as_ref().map_or(true, fits)).transpose()? else { break };
        bytes += write.request_bytes();
        batch.push(write);
    }
    Ok(batch)
}

fn txn(batch: &[Write]) -> TxnRequest {
    let compare = |Write { step, .. }: &Write| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: step.key.clone(),
        target_union: Some(TargetUnion::ModRevision(step.mod_revision)),
        range_end: Bytes::new(),
    };
    let operation = |Write { step, value }: &Write| {
        let key = step.key.clone();
        let request = match value.clone() {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
        };
        RequestOp { request: Some(request) }
    };
    let compare = batch.iter().map(compare).collect();
    let success = batch.iter().map(operation).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

/// Whether a batch with other or fewer keys may be accepted. Permissions, policies and limits refuse with these codes.
fn is_about_keys(status: &Status) -> bool {
    let codes = [Code::PermissionDenied, Code::InvalidArgument, Code::FailedPrecondition, Code::ResourceExhausted];
    codes.contains(&status.code()) && !cluster::is_transient(status) && !is_quota_full(status)
}

/// Whether a policy may accept the batch later. The member's own limits have a prefix, and do not pass.
fn is_rate_limit(status: &Status) -> bool {
    let is_members = ["kuorum: ", "etcdserver: "].iter().any(|prefix| status.message().starts_with(prefix));
    status.code() == Code::ResourceExhausted && !is_members
}

pub(super) fn is_quota_full(status: &Status) -> bool {
    status.message() == "etcdserver: mvcc: database space exceeded"
}
