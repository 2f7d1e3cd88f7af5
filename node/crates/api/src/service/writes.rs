//! Admission checks of writes. The member that receives a write calls the admission plugins and proposes it. If the
//! policies change before the write is applied, the member does both again.
//!
//! An admitted write carries the policy epoch, the keys that plugins read, and bounds on what its deletes remove. Apply
//! checks them. A denial is based on local state, so it is returned only after a read barrier shows that state to be
//! current.

mod revocation;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kuorum_base::metrics;
use kuorum_plugin_host::{AdmissionInput, Impact, Op, Space};
use kuorum_policy::loaded_plugins::admission::{
    AdmissionCaller, CallSite, Preconditions, RetainedValues, op_of_delete, op_of_put, ops_of_txn,
    retaining_puts_of_txn, retains,
};
use kuorum_policy::loaded_plugins::recorder::PendingRecord;
use kuorum_policy::loaded_plugins::{self, PluginTable};
use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_state::admission::WriteRequest;
use kuorum_state::apply::ProposalResult;
use kuorum_state::auth::AuthError;
use kuorum_state::cluster::Feature;
use kuorum_state::command::AdmissionStamp;
use kuorum_state::lease::LeaseId;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::prefix_end;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::{ReadBudget, ReadError};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::caller::Caller;
use super::thread_pool::{JobOwner, ThreadPool};
use super::{Node, Result, activity, authorization, full_disk, quota, reads, refusal_of};

/// Admission attempts of one write while policies, or the keys that they read, keep changing.
const ATTEMPTS_MAX: usize = 16;
/// Bytes of existing values that one write may keep (`ignore_value`). They are read for the plugins. Apply has this
/// limit too.
const RETAINED_BYTES_MAX: usize = 32 << 20;
/// Operations of one write that plugins may be called for. A nested transaction may have a hundred thousand.
const CHECKED_OPERATIONS_MAX: usize = 8_192;
/// How often a waiting write polls for a plugin, in case the readiness notification was missed.
const READY_POLL: Duration = Duration::from_millis(500);

/// How many requests may wait for a slow policy. Each is held in memory.
const POOL_QUEUE_MAX: usize = 1_024;

/// The thread pool for admission checks that would block an I/O worker.
pub struct AdmissionPool {
    pool: ThreadPool,
    threads: usize,
    /// Requests that run or are queued in the pool.
    in_flight: Arc<AtomicUsize>,
}

/// Counts a request in the pool until its check ends or is canceled.
struct PoolGuard(Arc<AtomicUsize>);

impl Drop for PoolGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AdmissionPool {
    /// Checks one request per core at a time. Plugins in shadow mode may use as many threads again.
    ///
    /// # Errors
    /// When the OS cannot start a thread.
    pub fn start(cores: u16) -> std::io::Result<Self> {
        let threads = usize::from(cores);
        let pool = ThreadPool::start("admission", 2 * threads, 0)?.with_capacity(POOL_QUEUE_MAX);
        Ok(Self { pool, threads, in_flight: Arc::default() })
    }

    /// Counts a request, and returns whether a thread is free for it.
    fn enter(&self) -> (PoolGuard, bool) {
        let before = self.in_flight.fetch_add(1, Ordering::Relaxed);
        (PoolGuard(Arc::clone(&self.in_flight)), before < self.threads)
    }
}

/// Proposes a write that the policies allow. Repeats the check if they change meanwhile. Rare steps are boxed, here and
/// below, since every write allocates and moves this future.
pub(super) async fn propose(node: &Arc<Node>, caller: &Arc<Caller>, write: WriteRequest) -> ProposalResult {
    let _turn = caller.write_turn().await;
    let mut retries = AdmissionRetries::new(node);
    let delay = node.watch.write_delay();
    if !delay.is_zero() && !matches!(write, WriteRequest::LeaseGrant { .. } | WriteRequest::LeaseRevoke(_)) {
        metrics::get().watch_lag().delayed_writes.increment(1);
        Box::pin(tokio::time::sleep(delay)).await;
    }
    let mut may_identify_again = caller.has_credentials();
    let refusal = loop {
        let versions = policy_versions(node);
        match propose_once(node, caller, &write, &retries).await {
            // Authentication was enabled in between, and the write was proposed without its user.
            Err(Refusal::Auth(AuthError::NoName)) if may_identify_again => may_identify_again = false,
            Err(Refusal::OverLimit(mut over)) => {
                metrics::get().policies().over_limits.increment(1);
                if authorization::refuse_read(node, caller, over.prefix(), &prefix_end(over.prefix())).is_some() {
                    over.hide_usage();
                }
                break Refusal::OverLimit(over);
            }
            Err(Refusal::NoVerdict(mut no_verdict)) if no_verdict.failure.is_some() => {
                if authorization::is_root(node, caller) {
                    no_verdict.reveal();
                }
                break Refusal::NoVerdict(no_verdict);
            }
            Err(refusal) => match Box::pin(retries.on_refusal(node, refusal, versions)).await {
                Ok(()) => {}
                Err(refusal) => break refusal,
            },
            result => return result,
        }
    };
    activity::refused(node, caller, &write, &refusal);
    Err(refusal)
}

/// The versions of the state that decides whether this member admits a write.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PolicyVersions {
    epoch: u64,
    auth_revision: u64,
}

fn policy_versions(node: &Node) -> PolicyVersions {
    PolicyVersions { epoch: node.plugins.epoch().get(), auth_revision: node.users.auth.view().revision() }
}

/// Checks space, shape and size, then permission, then prefix limits, then policies. Then proposes.
async fn propose_once(
    node: &Arc<Node>,
    caller: &Arc<Caller>,
    write: &WriteRequest,
    retries: &AdmissionRetries,
) -> ProposalResult {
    let check = || node.admitter.check(write.clone());
    let checked = match check() {
        Err(refusal @ (Refusal::NoSpace | Refusal::DiskFull)) => {
            // An unauthorized write must not raise an alarm.
            authorization::permit_write(node, caller, write).await?;
            Box::pin(full_disk::on_refusal(node, refusal, retries.deadline, check)).await?
        }
        checked => checked?,
    };
    let permit = authorization::permit_write(node, caller, write).await?;
    quota::check_limits(node, write).await?;
    full_disk::check_deletes(node, write)?;
    super::corrupt_reads::check(node, caller, write).await?;
    let named = permit.named(caller);
    let named = named.as_ref().unwrap_or(caller);
    let stamp = match admit_inline(node, named, write, retries, CallSite::IoWorker) {
        Err(Refusal::SlowPolicy) => Box::pin(admit_in_pool(node, named, write, retries)).await?,
        stamp => stamp?,
    };
    let stamp = if let WriteRequest::LeaseRevoke(_) = write { revocation::stamp(node, stamp) } else { stamp };
    if !stamp.delete_bounds.is_empty() || matches!(write, WriteRequest::DeleteRange(_)) && !stamp.read_set.is_empty() {
        // Below this level, apply would not validate the stamp. Such a plugin gets there with a restore, or through an
        // old member.
        node.members.level().require(Feature::CheckedDeletes)?;
    }
    if !stamp.lease_ttls.is_empty() {
        node.members.level().require(Feature::LeaseTtls)?;
    }
    let admitted = match node.admitter.admit(checked, stamp.clone()) {
        Ok(admitted) => admitted,
        Err(refusal) => {
            let admit = || node.admitter.admit(check()?, stamp.clone());
            Box::pin(full_disk::on_refusal(node, refusal, retries.deadline, admit)).await?
        }
    };
    let write_permit = node.large_writes.acquire(admitted.request_bytes(), node.request_timeout).await?;
    // Users may have changed while a large write waited.
    let permit = if write_permit.is_some() { authorization::permit_write(node, caller, write).await? } else { permit };
    let admitted = admitted.with_author(permit.author);
    let _latency = LatencyGuard(Instant::now());
    let Some(write_permit) = write_permit else { return node.consensus.propose(admitted).await };
    // The write continues if its client cancels, and holds its permit to the end.
    let consensus = node.consensus.clone();
    let proposed = tokio::spawn(async move {
        let result = consensus.propose(admitted).await;
        if result.is_ok() {
            write_permit.commit();
        }
        result
    });
    proposed.await.map_err(|_| Refusal::Stopped)?
}

/// Deadline and retry count for one write's admission checks.
struct AdmissionRetries {
    deadline: Instant,
    /// Whether the wait for plugins that are being prepared has timed out.
    has_waited: bool,
    /// Whether a read barrier has confirmed this member's policies and keys.
    is_current: bool,
    attempts: usize,
    /// The refusal to return when the attempts are used up.
    stale: Refusal,
    /// Collects the plugin input for open recordings.
    record: Option<Arc<PendingRecord>>,
}

impl AdmissionRetries {
    fn new(node: &Node) -> Self {
        let deadline = Instant::now() + node.request_timeout;
        let record = node.loaded_plugins.recorders().start_record();
        Self { deadline, has_waited: false, is_current: false, attempts: 0, stale: Refusal::StalePolicy, record }
    }

    fn record(&self) -> Option<Weak<PendingRecord>> {
        self.record.as_ref().map(Arc::downgrade)
    }

    /// Returns `Ok` when a refused write should be checked again. `before` is the result of [`policy_versions`] before
    /// the last check.
    ///
    /// # Errors
    /// The refusal, if it is final or the attempts are used up.
    async fn on_refusal(&mut self, node: &Node, refusal: Refusal, before: PolicyVersions) -> Result<()> {
        match refusal {
            // The denial may be based on stale local state.
            Refusal::Denied(denial) if !self.is_current => {
                node.consensus.read_barrier().await?;
                if !denial.has_read && policy_versions(node) == before {
                    return Err(Refusal::Denied(denial));
                }
                self.is_current = true;
            }
            Refusal::NoVerdict(no_verdict) if no_verdict.failure.is_none() && !self.has_waited => {
                if Instant::now() < self.deadline {
                    wait_for_plugins(node).await?;
                } else {
                    self.has_waited = true;
                    // The plugins that are ready get a fresh deadline.
                    self.deadline = Instant::now() + node.request_timeout;
                }
                return Ok(());
            }
            Refusal::StalePolicy => {
                metrics::get().policies().stale_epochs.increment(1);
                (self.stale, self.is_current) = (Refusal::StalePolicy, false);
            }
            Refusal::StaleReads => {
                metrics::get().policies().stale_reads.increment(1);
                (self.stale, self.is_current) = (Refusal::StaleReads, false);
            }
            refusal => return Err(refusal),
        }
        self.attempts += 1;
        if self.attempts < ATTEMPTS_MAX {
            return Ok(());
        }
        metrics::get().policies().rechecks_exhausted.increment(1);
        Err(self.stale.clone())
    }
}

/// Records a write's commit latency on drop, so canceled writes count too.
struct LatencyGuard(Instant);

impl Drop for LatencyGuard {
    fn drop(&mut self) {
        metrics::get().recent.writes.record(self.0.elapsed());
    }
}

/// Calls the active admission plugins on the I/O worker. Refuses with `SlowPolicy` if they may be slow.
fn admit_inline(
    node: &Node,
    caller: &Caller,
    write: &WriteRequest,
    retries: &AdmissionRetries,
    site: CallSite,
) -> Result<AdmissionStamp> {
    let (has_waited, record) = (retries.has_waited, retries.record());
    let stamp = node.admitter.stamp();
    if !node.loaded_plugins.has_admission() && record.is_none() {
        return Ok(stamp);
    }
    Ok(AdmissionCheck { node, caller, write, site, has_waited, record, on_verdict: &|_| () }.run()?.add_to(stamp))
}

/// Calls slow plugins in the thread pool. The request continues as soon as the enforced plugins have answered. Plugins
/// in shadow mode are called afterwards, or skipped if all threads are busy.
async fn admit_in_pool(
    node: &Arc<Node>,
    caller: &Arc<Caller>,
    write: &WriteRequest,
    retries: &AdmissionRetries,
) -> Result<AdmissionStamp> {
    let (guard, is_free) = node.admission_pool.enter();
    if !is_free {
        match admit_inline(node, caller, write, retries, CallSite::BusyIoWorker) {
            Err(Refusal::SlowPolicy) => {}
            stamp => return stamp,
        }
    }
    let site = if is_free { CallSite::SlowPool } else { CallSite::BusySlowPool };
    let stamp = node.admitter.stamp();
    let (verdict, receiver) = oneshot::channel();
    let work = node.admission_pool.pool.run(JobOwner::of(node, caller), {
        let (node, caller, write) = (Arc::clone(node), Arc::clone(caller), write.clone());
        let (has_waited, record) = (retries.has_waited, retries.record());
        move || {
            // Held to the end, even after the request has continued.
            let _guard = guard;
            let verdict = Cell::new(Some(verdict));
            let on_verdict = |outcome: &Result<Preconditions>| {
                if let Some(verdict) = verdict.take() {
                    // The client may have given up.
                    verdict.send(outcome.clone()).ok();
                }
            };
            let (node, caller, write) = (&*node, &*caller, &write);
            AdmissionCheck { node, caller, write, site, has_waited, record, on_verdict: &on_verdict }.run()
        }
    });
    let outcome = async {
        tokio::select! {
            biased;
            Ok(outcome) = receiver => outcome,
            outcome = work => outcome.flatten(),
        }
    };
    let outcome = tokio::time::timeout_at(retries.deadline, outcome).await;
    Ok(outcome.unwrap_or(Err(Refusal::Timeout))?.add_to(stamp))
}

struct AdmissionCheck<'a> {
    node: &'a Node,
    caller: &'a Caller,
    write: &'a WriteRequest,
    site: CallSite,
    has_waited: bool,
    /// Weak, because recorders get the record when the request drops it. They must not wait for plugins in shadow mode.
    record: Option<Weak<PendingRecord>>,
    /// Receives the verdict before the plugins in shadow mode are called, which may be slow.
    on_verdict: &'a dyn Fn(&Result<Preconditions>),
}

impl AdmissionCheck<'_> {
    /// Runs the check, and returns what the verdict depends on.
    fn run(&self) -> Result<Preconditions> {
        match self.write {
            WriteRequest::Put(put) => {
                let retained = self.retained(Some(put).filter(|put| retains(put)))?;
                self.call_plugins(&[op_of_put(put, &retained)], &retained, false)
            }
            WriteRequest::DeleteRange(delete) => {
                self.call_plugins(&[op_of_delete(delete)], &RetainedValues::default(), false)
            }
            WriteRequest::Txn(txn) => {
                let retained = self.retained(retaining_puts_of_txn(txn))?;
                let (ops, conditional) = ops_of_txn(txn, &retained);
                self.call_plugins(&ops, &retained, conditional)
            }
            WriteRequest::LeaseRevoke(revoke) => self.check_revocation(LeaseId(revoke.id)),
            WriteRequest::LeaseGrant { grant, requested_id } => {
                let op = Op::LeaseGrant { id: *requested_id, ttl_s: grant.ttl };
                self.call_plugins(&[op], &RetainedValues::default(), false)
            }
        }
    }

    fn retained<'b>(&self, puts: impl IntoIterator<Item = &'b PutRequest>) -> Result<RetainedValues> {
        let mut puts = puts.into_iter().peekable();
        if puts.peek().is_none() {
            return Ok(RetainedValues::default());
        }
        let is_in_pool = self.site.is_slow_pool();
        let mut meter = if is_in_pool {
            ReadBudget { bytes: RETAINED_BYTES_MAX, ..ReadBudget::UNBOUNDED }
        } else {
            reads::INLINE_LIMITS
        };
        let table = self.node.loaded_plugins.admission();
        let is_needed = |put: &&PutRequest| {
            let is_matched = |table: &PluginTable| table.matches_any(&[op_of_put(put, &RetainedValues::default())]);
            self.record.is_some() || table.as_deref().is_some_and(is_matched)
        };
        let newest = |put: &PutRequest| {
            let query = RangeQuery { key: put.key.clone(), ..RangeQuery::default() };
            // Without `ignore_value`, only the lease stays in memory.
            let mut unbounded = ReadBudget::UNBOUNDED;
            let meter = if put.ignore_value || !is_in_pool { &mut meter } else { &mut unbounded };
            let found = self.node.store.get().range_within(&query, meter).map_err(|error| match error {
                ReadError::OverBudget | ReadError::Storage(_) if !is_in_pool => Refusal::SlowPolicy,
                ReadError::OverBudget => Refusal::Invalid(format!(
                    "the txn keeps values of more than {RETAINED_BYTES_MAX} bytes; do it in parts"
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
        RetainedValues::of_puts(puts.filter(is_needed), newest)
    }

    fn call_plugins(&self, ops: &[Op<'_>], retained: &RetainedValues, conditional: bool) -> Result<Preconditions> {
        self.call_with_part(ops, Impact::default(), retained, conditional)
    }

    /// Calls the plugins with some of a request's operations, and the impact of those before them.
    fn call_with_part(
        &self,
        ops: &[Op<'_>],
        deleted_before: Impact,
        retained: &RetainedValues,
        conditional: bool,
    ) -> Result<Preconditions> {
        let Self { node, caller, site, .. } = *self;
        let table = node.loaded_plugins.admission().filter(|table| table.matches_any(ops));
        if table.is_none() && (self.record.is_none() || ops.is_empty()) {
            return Ok(Preconditions::default());
        }
        if table.as_ref().is_some_and(|table| table.has_too_many_ops(ops, CHECKED_OPERATIONS_MAX)) {
            return Err(Refusal::TooManyOperations);
        }
        if table.as_ref().is_some_and(|table| table.is_too_slow(ops, site)) {
            return Err(Refusal::SlowPolicy);
        }
        let roles: Vec<&str> = caller.roles.iter().map(String::as_str).collect();
        let (store, raft) = (node.store.get(), node.consensus.status());
        let (db_bytes, quota_bytes) = node.admitter.space();
        let member = node.header_fields.member_id;
        let ctx = loaded_plugins::call_context(&store, &raft, member, &node.plugins, rand::random());
        let in_use_bytes = node.loaded_plugins.in_use_bytes(ctx.now_ms, || store.in_use_disk_bytes()).min(db_bytes);
        let leases = BTreeSet::from_iter(ops.iter().filter_map(Op::lease));
        let lease_ttls = Vec::from_iter(leases.into_iter().map(|id| node.leases.ttl_of(LeaseId(id))));
        let input = AdmissionInput {
            ctx,
            peer: caller.peer_text(),
            user: caller.user.as_deref(),
            roles: &roles,
            cert_cn: caller.certificate.as_deref().filter(|name| !name.is_empty()),
            conditional,
            space: Space { db_bytes, in_use_bytes, quota_bytes },
            ops,
            deleted_before,
            last_verified_backup: node.loaded_plugins.last_verified_backup(),
            lease_ttls: &lease_ttls,
        };
        let (broadcaster, timeout) = (node.loaded_plugins.broadcaster(), node.request_timeout);
        let invoker = AdmissionCaller { broadcaster, has_waited: self.has_waited, timeout, site };
        let outcome = table
            .as_ref()
            .map_or_else(|| Ok(Preconditions::default()), |table| table.check(&invoker, &input, retained));
        if outcome == Err(Refusal::SlowPolicy) {
            return outcome;
        }
        if let Some(record) = self.record.as_ref().and_then(Weak::upgrade) {
            record.set(&input, outcome.as_ref().err());
            record.count_deletes(&store);
        }
        (self.on_verdict)(&outcome);
        if let Some(table) = table {
            table.call_shadows(&invoker, &input, outcome.is_ok());
        }
        outcome
    }
}

/// Waits until the plugins change, at most for [`READY_POLL`].
pub(super) async fn wait_for_plugins(node: &Node) -> Result<()> {
    let mut changes = node.plugins_changed.clone();
    changes.mark_unchanged();
    match tokio::time::timeout(READY_POLL, changes.changed()).await {
        Ok(Err(_)) => Err(Refusal::Stopped),
        Ok(Ok(())) | Err(_) => Ok(()),
    }
}
