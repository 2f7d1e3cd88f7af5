//! Calls admission plugins for write requests.
//!
//! Instances are pooled and reused. A call on a warm instance takes a microsecond, and a new instance takes about
//! fifty. The pool is an array of slots, each with a lock that calls only try. Each thread starts its search at its own
//! slot, so I/O workers do not contend. Most plugins use far less memory than their limit. So even a small machine
//! keeps one such instance for each I/O worker.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::machine::memory_bytes;
use kuorum_base::metrics;
use kuorum_base::text::one_line;
use kuorum_proto::kuorum::v1::LeaseTtl;
use parking_lot::Mutex;
use wasmtime::Store;

use super::bindings::exports::kuorum::policy::admission::{self as wit, Guest};
pub use super::bindings::exports::kuorum::policy::admission::{Code, Space};
pub use super::bindings::kuorum::policy::types::Ctx;
use super::guard_quarantine::Thread;
use super::host_calls::backup_status::LastBackup;
use super::host_calls::delete_impact::{DeleteBound, DeletedKeys, Impact};
use super::instance::{self, CallCost, CallKind, CallResult, HostState, InstanceTemplate, LiveInstance, PluginFailure};
use super::limits::SETUP;
use super::manifest::InlineValue;
use super::{PolicyKind, PreparedInner, PreparedPlugin, engine, ticker};
use crate::host_calls::backup_status::BackupStatus;

/// Warm instances per plugin. A node has one I/O worker per core, and each makes one call at a time.
const WARM_MAX: usize = 16;
/// The limit on the memory of one plugin's large warm instances, assuming that each uses its whole limit. Its small
/// instances have the same limit again. On small machines the limit is 1/[`WARM_DIVISOR`] of their memory.
const WARM_BYTES_MAX: u64 = 1 << 30;
const WARM_DIVISOR: u64 = 16;

/// The input of an admission call.
pub struct AdmissionInput<'a> {
    /// The host sets its deadline.
    pub ctx: Ctx,
    pub user: Option<&'a str>,
    pub roles: &'a [&'a str],
    pub cert_cn: Option<&'a str>,
    /// Address and port of the client.
    pub peer: &'a str,
    /// Whether the operations come from a transaction with compares.
    pub conditional: bool,
    pub space: Space,
    /// All operations of the request, in order. The plugin sees those that its rules match.
    pub ops: &'a [Op<'a>],
    /// The impact of the request's deletes that earlier calls have checked. A large lease takes several calls.
    pub deleted_before: Impact,
    pub last_verified_backup: Option<LastBackup>,
    /// The leases of the puts.
    pub lease_ttls: &'a [LeaseTtl],
}

/// An operation of a request.
#[derive(Clone, Copy, Debug)]
pub enum Op<'a> {
    Put {
        key: &'a [u8],
        value: &'a Bytes,
        lease: i64,
        prev_kv: bool,
    },
    /// A delete in a transaction that also puts a key or deletes a range.
    Delete {
        key: &'a [u8],
        range_end: Option<&'a [u8]>,
    },
    /// A DeleteRange call, or a delete in a transaction that only deletes single keys.
    PlainDelete {
        key: &'a [u8],
        range_end: Option<&'a [u8]>,
    },
    /// With id 0 the server chooses one.
    LeaseGrant {
        id: i64,
        ttl_s: i64,
    },
}

impl<'a> Op<'a> {
    fn single_key(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Put { key, .. } => Some(key),
            Self::Delete { key, range_end } | Self::PlainDelete { key, range_end } => {
                range_end.is_none().then_some(key)
            }
            Self::LeaseGrant { .. } => None,
        }
    }

    /// Returns the id of a put's lease.
    pub fn lease(&self) -> Option<i64> {
        match *self {
            Self::Put { lease, .. } => Some(lease).filter(|lease| *lease != 0),
            Self::Delete { .. } | Self::PlainDelete { .. } | Self::LeaseGrant { .. } => None,
        }
    }

    /// Returns the keys of a delete of either kind. `None` for other operations.
    pub fn deleted(&self) -> Option<DeletedKeys<'a>> {
        match *self {
            Self::Delete { key, range_end } | Self::PlainDelete { key, range_end } => {
                Some(DeletedKeys { key, range_end: range_end.unwrap_or_default() })
            }
            Self::Put { .. } | Self::LeaseGrant { .. } => None,
        }
    }
}

/// A key that a plugin read for its verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadKey {
    pub key: Vec<u8>,
    /// 0 if the key did not exist.
    pub mod_revision: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    Warn(String),
    Deny { code: Code, message: String },
}

impl Verdict {
    pub fn count(&self, verdicts: &metrics::VerdictCounters) {
        match self {
            Self::Allow => verdicts.allow.increment(1),
            Self::Warn(_) => verdicts.warn.increment(1),
            Self::Deny { .. } => verdicts.deny.increment(1),
        }
    }
}

impl Code {
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::PermissionDenied, Self::InvalidArgument, Self::FailedPrecondition, Self::ResourceExhausted];
        all.into_iter().find(|code| code.as_str() == name)
    }

    /// Returns the name of the code in the plugin interface.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::PermissionDenied => "permission-denied",
            Self::InvalidArgument => "invalid-argument",
            Self::FailedPrecondition => "failed-precondition",
            Self::ResourceExhausted => "resource-exhausted",
        }
    }
}

/// A plugin's verdict on a request, the keys that it depends on, and the cost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionResult {
    pub verdict: Verdict,
    pub read_set: Vec<ReadKey>,
    /// Empty unless the plugin has counted deletes.
    pub delete_bounds: Vec<DeleteBound>,
    /// The leases whose TTL the plugin has asked for.
    pub read_leases: Vec<LeaseTtl>,
    pub spent: CallCost,
}

/// An instance that is ready for the next call.
pub(super) struct WarmInstance {
    store: Store<HostState>,
    guest: Guest,
    is_used: bool,
}

/// The warm instances of one plugin.
pub(super) struct InstancePool {
    slots: [Mutex<Option<WarmInstance>>; WARM_MAX],
    /// How many of the first slots take an instance of any size. The others take only a small one.
    large_slots: usize,
    small_bytes_max: usize,
}

impl InstancePool {
    /// Makes a pool for instances of up to `bytes` each.
    pub(super) fn new(bytes: u64) -> Self {
        Self::within(WARM_BYTES_MAX.min(memory_bytes() / WARM_DIVISOR), bytes)
    }

    /// Makes a pool whose large instances take at most `bytes_max` together, and so do its small ones. It always has a
    /// slot for one instance.
    pub(super) fn within(bytes_max: u64, instance_bytes_max: u64) -> Self {
        let large_slots = usize::try_from(bytes_max / instance_bytes_max.max(1)).unwrap_or(WARM_MAX).clamp(1, WARM_MAX);
        let small_bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX) / WARM_MAX;
        Self { slots: Default::default(), large_slots, small_bytes_max }
    }

    fn clear(&self) {
        for slot in &self.slots {
            let idle = slot.lock().take();
            drop(idle);
        }
    }

    pub(super) fn take(&self) -> Option<WarmInstance> {
        self.first_slots(WARM_MAX).find_map(|slot| slot.try_lock().and_then(|mut slot| slot.take()))
    }

    /// Returns an instance to the pool. Drops it if all slots for its size are taken, or if memory is scarce and the
    /// pool has another.
    fn put(&self, warm: WarmInstance) {
        let is_free = |slot: &Mutex<Option<WarmInstance>>| slot.try_lock().is_some_and(|slot| slot.is_none());
        let limiter = &warm.store.data().limiter;
        if limiter.is_memory_scarce() && !self.slots.iter().all(is_free) {
            return;
        }
        let usable_slots = if limiter.memory_bytes() <= self.small_bytes_max { WARM_MAX } else { self.large_slots };
        for slot in self.first_slots(usable_slots) {
            if let Some(mut slot) = slot.try_lock()
                && slot.is_none()
            {
                *slot = Some(warm);
                return;
            }
        }
    }

    /// Returns the first `count` slots, beginning with that of the calling thread.
    fn first_slots(&self, count: usize) -> impl Iterator<Item = &Mutex<Option<WarmInstance>>> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static THREAD_SLOT: usize = THREADS.fetch_add(1, Ordering::Relaxed);
        }
        let (before, from) = self.slots[..count].split_at(THREAD_SLOT.with(|slot| *slot) % count);
        from.iter().chain(before)
    }

    /// Adds a configured instance.
    pub(super) fn add(&self, template: &InstanceTemplate, live: LiveInstance) -> CallResult<()> {
        self.put(warm(template, live)?);
        Ok(())
    }
}

/// Looks up the admission functions of an instance.
pub(super) fn guest_of(template: &InstanceTemplate, live: &mut LiveInstance) -> CallResult<Guest> {
    let indices = template.admission.as_ref().ok_or(PluginFailure::NotImplemented)?;
    indices.load(&mut live.store, &live.instance).map_err(PluginFailure::of_export)
}

fn warm(template: &InstanceTemplate, mut live: LiveInstance) -> CallResult<WarmInstance> {
    let guest = guest_of(template, &mut live)?;
    Ok(WarmInstance { store: live.store, guest, is_used: false })
}

impl PreparedPlugin {
    /// Returns whether the plugin must be called for a request with this operation. Costs two comparisons.
    #[inline]
    pub fn matches(&self, op: &Op<'_>) -> bool {
        self.0.rules.match_op(op)
    }

    /// Returns whether a call may take more than about ten milliseconds, too long for an I/O worker. That includes
    /// starting a new instance after a trap, and the control requests before a quarantine. Based on the plugin's limits
    /// and its recent call times.
    #[inline]
    pub fn may_take_long(&self) -> bool {
        self.0.may_take_long
            || self.0.template.plugin.slowness.is_slow()
            || self.breaker(PolicyKind::Admission).is_about_to_open()
    }

    /// Returns whether the plugin can see more of a value than its first `bytes` bytes.
    pub fn sees_more_of_values_than(&self, bytes: usize) -> bool {
        let inline_bytes = self.0.inline_value.bytes_max().unwrap_or(0);
        self.0.reads_values || inline_bytes as usize > bytes
    }

    /// Returns whether the plugin can ask what deletes would remove.
    pub fn counts_deletes(&self) -> bool {
        self.0.counts_deletes
    }

    /// Frees the warm instances of an inactive plugin, which may hold much memory.
    pub fn free_instances(&self) {
        self.0.pool.clear();
    }

    /// Calls the plugin on a thread that may block. At least one operation should match.
    pub fn admission(&self, input: &AdmissionInput<'_>) -> CallResult<AdmissionResult> {
        self.unless_quarantined(input, Thread::MayBlock, || {
            self.admission_with(input, |template| template.start(SETUP))
        })
    }

    /// Calls the plugin on an I/O worker.
    ///
    /// # Errors
    /// `StartsSlowly` if the call has to move to a thread pool.
    pub fn admission_inline(&self, input: &AdmissionInput<'_>) -> CallResult<AdmissionResult> {
        self.unless_quarantined(input, Thread::IoWorker, || self.admission_with(input, InstanceTemplate::start_inline))
    }

    /// Calls the plugin, and counts the call. `start` makes a new instance if none is warm.
    fn admission_with(
        &self,
        input: &AdmissionInput<'_>,
        start: impl FnOnce(&InstanceTemplate) -> CallResult<LiveInstance>,
    ) -> CallResult<AdmissionResult> {
        let inner = &*self.0;
        if inner.template.admission.is_none() {
            return Err(PluginFailure::NotImplemented);
        }
        let outcome = self.check(input, start);
        if outcome == Err(PluginFailure::StartsSlowly) {
            return outcome;
        }
        let is_out_of_memory = matches!(outcome, Err(PluginFailure::OutOfMemory { .. }));
        // Written only on change, since all I/O workers read it.
        if inner.is_out_of_memory.load(Ordering::Relaxed) != is_out_of_memory {
            inner.is_out_of_memory.store(is_out_of_memory, Ordering::Relaxed);
        }
        inner.template.plugin.counts.admissions.increment(1);
        outcome
    }

    fn check(
        &self,
        input: &AdmissionInput<'_>,
        start: impl FnOnce(&InstanceTemplate) -> CallResult<LiveInstance>,
    ) -> CallResult<AdmissionResult> {
        let PreparedInner { template, is_out_of_memory, .. } = &*self.0;
        if let Some(outcome) = self.check_warm(input) {
            return outcome;
        }
        let mut live = start(template);
        // If other plugins keep the memory, waiting calls would occupy every thread of the pool. So only the first
        // waits.
        let waits = !is_out_of_memory.load(Ordering::Relaxed);
        let timeout_ms = if waits { template.plugin.limits.deadline_ms } else { 0 };
        let (began, timeout) = (engine::now(), Duration::from_millis(timeout_ms.into()));
        // Other calls may release memory soon. This polls, since a notification would slow down every call. An I/O
        // worker never waits here, because `start_inline` does not return `OutOfMemory`.
        while matches!(live, Err(PluginFailure::OutOfMemory { .. })) && began.elapsed() < timeout {
            std::thread::sleep(ticker::TICK);
            if let Some(outcome) = self.check_warm(input) {
                return outcome;
            }
            live = template.start(SETUP);
        }
        self.check_with(warm(template, live?)?, input)
    }

    /// Calls a warm instance. `None` if there is none, or if it was worn out ([`is_exhausted`]).
    fn check_warm(&self, input: &AdmissionInput<'_>) -> Option<CallResult<AdmissionResult>> {
        let warm = self.0.pool.take()?;
        let is_used = warm.is_used;
        let outcome = self.check_with(warm, input);
        (!is_exhausted(is_used, &outcome)).then_some(outcome)
    }

    /// Calls this instance, and returns it to the pool unless the call faulted.
    fn check_with(&self, mut warm: WarmInstance, input: &AdmissionInput<'_>) -> CallResult<AdmissionResult> {
        let outcome = self.check_in(&mut warm.store, &warm.guest, input);
        // A call that moves to a thread pool was ended by a trap too.
        if outcome.as_ref().err().is_none_or(|failure| !failure.is_fault() && *failure != PluginFailure::StartsSlowly) {
            warm.store.data_mut().call.values.clear();
            warm.is_used = true;
            self.0.pool.put(warm);
        }
        outcome
    }

    /// Calls the instance in `store`.
    pub(super) fn check_in(
        &self,
        store: &mut Store<HostState>,
        guest: &Guest,
        input: &AdmissionInput<'_>,
    ) -> CallResult<AdmissionResult> {
        let inner = &*self.0;
        let template = &inner.template;
        let call = instance::begin(store, CallKind::Admission, Some(&input.ctx));
        call.backups = Some(BackupStatus::at(input.last_verified_backup, input.ctx.now_ms));
        call.lease_ttls.extend_from_slice(input.lease_ttls);
        let mut ops = Vec::with_capacity(input.ops.len());
        for op in input.ops.iter().filter(|op| inner.rules.match_op(op)) {
            call.values.push(match op {
                Op::Put { value, .. } if inner.reads_values => Bytes::clone(value),
                _ => Bytes::new(),
            });
            ops.push(to_wit(op, inner.inline_value));
            if inner.manifest.reads_written_keys {
                call.written.extend(op.single_key().map(<[u8]>::to_vec));
            }
        }
        call.written.sort_unstable();
        if inner.counts_deletes {
            call.deletes.begin(input.ops, &inner.rules);
            call.deletes.before = input.deleted_before;
        }
        let mut ctx = input.ctx;
        ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let request = wit::Request {
            ctx,
            user: input.user,
            roles: input.roles,
            cert_cn: input.cert_cn,
            peer: input.peer,
            conditional: input.conditional,
            space: input.space,
            ops: &ops,
        };
        let seconds = &template.plugin.counts.admission_seconds;
        let outcome = template.invoke(store, seconds, |store| guest.call_check(store, request));
        outcome.map(|(verdict, spent)| {
            let read_set = std::mem::take(&mut store.data_mut().call.reads);
            let delete_bounds = store.data_mut().call.deletes.take_bounds();
            let read_leases = std::mem::take(&mut store.data_mut().call.read_leases);
            AdmissionResult { verdict: Verdict::of_plugin(verdict), read_set, delete_bounds, read_leases, spent }
        })
    }
}

impl Verdict {
    fn of_plugin(verdict: wit::Verdict) -> Self {
        // Clients print the text verbatim, so control characters are removed.
        match verdict {
            wit::Verdict::Allow => Self::Allow,
            wit::Verdict::Warn(text) => Self::Warn(one_line(&text)),
            wit::Verdict::Deny(denial) => Self::Deny { code: denial.code, message: one_line(&denial.message) },
        }
    }
}

/// Returns whether to retry a failed call on a new instance. Some languages never free memory, so earlier calls can
/// exhaust an instance through no fault of this request.
pub(super) fn is_exhausted(is_used: bool, outcome: &CallResult<AdmissionResult>) -> bool {
    is_used && matches!(outcome, Err(PluginFailure::Trapped { .. } | PluginFailure::OutOfMemory { .. }))
}

/// Returns the operation as the plugin sees it.
fn to_wit<'a>(op: &Op<'a>, inline_value: InlineValue) -> wit::Op<'a> {
    match *op {
        Op::Put { key, value, lease, prev_kv } => {
            wit::Op::Put(wit::PutOp {
                key,
                // A request is far smaller than 4 GiB.
                value_bytes: u32::try_from(value.len()).unwrap_or(u32::MAX),
                value: inline_value.bytes_max().map(|bytes| &value[..value.len().min(bytes as usize)]),
                lease,
                prev_kv,
            })
        }
        Op::Delete { key, range_end } | Op::PlainDelete { key, range_end } => {
            wit::Op::Delete(wit::DeleteOp { key, range_end })
        }
        Op::LeaseGrant { id, ttl_s } => wit::Op::LeaseGrant(wit::LeaseGrantOp { id, ttl_s }),
    }
}
