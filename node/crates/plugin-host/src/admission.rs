//! Calls admission plugins for write requests.
//!
//! Instances are pooled and reused. A call on a warm instance takes a microsecond, and a new instance takes ten to fifty. The
//! pool is an array of slots, each with a lock that calls only try. Each thread starts its search at its own slot, so I/O
//! workers do not contend.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::files::memory::memory_bytes;
use kuorum_base::metrics;
use parking_lot::Mutex;
use wasmtime::Store;

use super::bindings::exports::kuorum::policy::admission::{self as wit, Guest};
use super::compile::one_line;
use super::engine;
use super::instance::{self, CallKind, Failure, Spent, Started, State, Template};
use super::limits::SETUP;
use super::manifest::ValueShown;
use super::{Inner, Kind, Prepared};

pub use super::bindings::exports::kuorum::policy::admission::{Code, Space};
pub use super::bindings::kuorum::policy::types::Ctx;

/// Warm instances per plugin. A node has one I/O worker per core, and each makes one call at a time.
const WARM_MAX: usize = 16;
/// The limit on the memory of one plugin's warm instances, assuming that each uses its whole limit. On small machines the limit
/// is 1/[`WARM_PART`] of their memory.
const WARM_BYTES_MAX: u64 = 1 << 30;
const WARM_PART: u64 = 16;

/// A request with more operations, or more bytes of keys and values, counts as large.
const LARGE_OPERATIONS: usize = 128;
const LARGE_BYTES: usize = 64 << 10;

/// The input of an admission call.
pub struct Question<'a> {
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
    /// A delete in a transaction.
    Delete {
        key: &'a [u8],
        range_end: Option<&'a [u8]>,
    },
    /// With id 0 the server chooses one.
    LeaseGrant {
        id: i64,
        ttl_s: i64,
    },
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
    pub fn count(&self, verdicts: &metrics::Verdicts) {
        match self {
            Verdict::Allow => verdicts.allow.increment(1),
            Verdict::Warn(_) => verdicts.warn.increment(1),
            Verdict::Deny { .. } => verdicts.deny.increment(1),
        }
    }
}

impl Code {
    /// The code with this name.
    pub fn named(name: &str) -> Option<Code> {
        let all = [Code::PermissionDenied, Code::InvalidArgument, Code::FailedPrecondition, Code::ResourceExhausted];
        all.into_iter().find(|code| code.as_str() == name)
    }

    /// The name of the code in the plugin interface.
    pub fn as_str(self) -> &'static str {
        match self {
            Code::PermissionDenied => "permission-denied",
            Code::InvalidArgument => "invalid-argument",
            Code::FailedPrecondition => "failed-precondition",
            Code::ResourceExhausted => "resource-exhausted",
        }
    }
}

/// A plugin's verdict on a request, the keys that it depends on, and the cost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judged {
    pub verdict: Verdict,
    pub read_set: Vec<ReadKey>,
    pub spent: Spent,
}

/// An instance that is ready for the next call.
pub(super) struct Warm {
    store: Store<State>,
    guest: Guest,
    has_answered: bool,
}

/// The warm instances of one plugin.
pub(super) struct Pool(Box<[Mutex<Option<Warm>>]>);

impl Pool {
    /// Makes a pool for instances of up to `bytes` each.
    pub(super) fn new(bytes: u64) -> Pool {
        let bytes_max = WARM_BYTES_MAX.min(memory_bytes() / WARM_PART);
        let places = usize::try_from(bytes_max / bytes.max(1)).unwrap_or(WARM_MAX).clamp(1, WARM_MAX);
        Pool((0..places).map(|_| Mutex::default()).collect())
    }

    /// Drops all instances.
    fn clear(&self) {
        for place in &self.0 {
            let resting = place.lock().take();
            drop(resting);
        }
    }

    pub(super) fn take(&self) -> Option<Warm> {
        self.places().find_map(|place| place.try_lock().and_then(|mut place| place.take()))
    }

    /// Returns an instance to the pool. Drops it if all slots are taken, or if memory is scarce and the pool has another.
    fn give_back(&self, warm: Warm) {
        let is_free = |place: &Mutex<Option<Warm>>| place.try_lock().is_some_and(|place| place.is_none());
        if warm.store.data().ceiling.is_memory_scarce() && !self.0.iter().all(is_free) {
            return;
        }
        for place in self.places() {
            if let Some(mut place) = place.try_lock()
                && place.is_none()
            {
                *place = Some(warm);
                return;
            }
        }
    }

    /// All slots, beginning with that of the calling thread.
    fn places(&self) -> impl Iterator<Item = &Mutex<Option<Warm>>> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static OWN_PLACE: usize = THREADS.fetch_add(1, Ordering::Relaxed);
        }
        let (before, from) = self.0.split_at(OWN_PLACE.with(|place| *place) % self.0.len());
        from.iter().chain(before)
    }

    /// Adds a configured instance.
    pub(super) fn add(&self, template: &Template, started: Started) -> Result<(), Failure> {
        self.give_back(warm(template, started)?);
        Ok(())
    }
}

/// Looks up the admission functions of an instance.
pub(super) fn guest_of(template: &Template, Started { store, instance, .. }: &mut Started) -> Result<Guest, Failure> {
    let indices = template.admission.as_ref().ok_or(Failure::NotAsked)?;
    indices
        .load(store, instance)
        .map_err(|error| Failure::Trapped { cause: one_line(&format!("{error:#}")), place: String::new() })
}

fn warm(template: &Template, mut started: Started) -> Result<Warm, Failure> {
    let guest = guest_of(template, &mut started)?;
    Ok(Warm { store: started.store, guest, has_answered: false })
}

impl Prepared {
    /// Whether the plugin must be called for a request with this operation. Costs two comparisons.
    #[inline]
    pub fn matches(&self, op: &Op<'_>) -> bool {
        self.0.rules.match_op(op)
    }

    /// Whether a call may take more than about ten milliseconds, too long for an I/O worker. That includes starting a new
    /// instance after a trap. Based on the plugin's limits and its recent call times.
    #[inline]
    pub fn may_take_long(&self) -> bool {
        self.0.may_take_long || self.0.template.plugin.pace.is_slow()
    }

    /// Whether the plugin can see more of a value than its first `bytes` bytes.
    pub fn sees_more_of_values_than(&self, bytes: usize) -> bool {
        let shown = self.0.value_shown.bytes_max().unwrap_or(0);
        self.0.reads_values || shown as usize > bytes
    }

    /// Frees the warm instances of an inactive plugin, which may hold much memory.
    pub fn free_spares(&self) {
        self.0.pool.clear();
    }

    /// Calls the plugin on a thread that may block. At least one operation should match.
    pub fn admission(&self, question: &Question<'_>) -> Result<Judged, Failure> {
        self.admission_after(question, |template| template.start(SETUP))
    }

    /// Calls the plugin on an I/O worker.
    ///
    /// # Errors
    /// `StartsSlowly` if the call has to move to a thread pool.
    pub fn admission_on_shard(&self, question: &Question<'_>) -> Result<Judged, Failure> {
        self.admission_after(question, Template::start_on_shard)
    }

    /// Calls the plugin through its circuit breaker. `start` makes a new instance if none is warm.
    fn admission_after(
        &self,
        question: &Question<'_>,
        start: impl FnOnce(&Template) -> Result<Started, Failure>,
    ) -> Result<Judged, Failure> {
        let inner = &*self.0;
        if inner.template.admission.is_none() {
            return Err(Failure::NotAsked);
        }
        let breaker = self.breaker(Kind::Admission);
        if !breaker.permits(engine::now) {
            return Err(Failure::Quarantined);
        }
        let outcome = self.judge(question, start);
        if outcome == Err(Failure::StartsSlowly) {
            breaker.put_off();
            return outcome;
        }
        let lacks_memory = matches!(outcome, Err(Failure::OutOfMemory { .. }));
        // Written only on change, since all I/O workers read it.
        if inner.lacks_memory.load(Ordering::Relaxed) != lacks_memory {
            inner.lacks_memory.store(lacks_memory, Ordering::Relaxed);
        }
        match &outcome {
            // Any client can send a request that is too large for a plugin. That must not open the circuit breaker.
            Err(failure @ (Failure::OutOfFuel { .. } | Failure::OutOfTime { .. } | Failure::Trapped { .. }))
                if is_large(question.ops) =>
            {
                breaker.put_off();
                failure.count(&inner.template.plugin.counts);
            }
            outcome => self.settle(Kind::Admission, outcome.as_ref().err()),
        }
        inner.template.plugin.counts.admissions.increment(1);
        outcome
    }

    fn judge(
        &self,
        question: &Question<'_>,
        start: impl FnOnce(&Template) -> Result<Started, Failure>,
    ) -> Result<Judged, Failure> {
        let Inner { template, lacks_memory, .. } = &*self.0;
        if let Some(judged) = self.judge_warm(question) {
            return judged;
        }
        let mut started = start(template);
        // If other plugins keep the memory, waiting calls would occupy every thread of the pool. So only the first waits.
        let waits = !lacks_memory.load(Ordering::Relaxed);
        let patience_ms = if waits { template.plugin.limits.deadline_ms } else { 0 };
        let (began, patience) = (engine::now(), Duration::from_millis(patience_ms.into()));
        // Other calls may release memory soon. This polls, since a notification would slow down every call. An I/O worker never
        // waits here, because `start_on_shard` does not return `OutOfMemory`.
        while matches!(started, Err(Failure::OutOfMemory { .. })) && began.elapsed() < patience {
            std::thread::sleep(engine::TICK);
            if let Some(judged) = self.judge_warm(question) {
                return judged;
            }
            started = template.start(SETUP);
        }
        self.judge_with(warm(template, started?)?, question)
    }

    /// Calls a warm instance. `None` if there is none, or if it was worn out ([`is_worn_out`]).
    fn judge_warm(&self, question: &Question<'_>) -> Option<Result<Judged, Failure>> {
        let warm = self.0.pool.take()?;
        let has_answered = warm.has_answered;
        let judged = self.judge_with(warm, question);
        (!is_worn_out(has_answered, &judged)).then_some(judged)
    }

    /// Calls this instance, and returns it to the pool unless the call faulted.
    fn judge_with(&self, mut warm: Warm, question: &Question<'_>) -> Result<Judged, Failure> {
        let judged = self.judge_in(&mut warm.store, &warm.guest, question);
        if judged.as_ref().err().is_none_or(|failure| !failure.is_breakage()) {
            warm.store.data_mut().call.values.clear();
            warm.has_answered = true;
            self.0.pool.give_back(warm);
        }
        judged
    }

    /// Calls the instance in `store`.
    pub(super) fn judge_in(
        &self,
        store: &mut Store<State>,
        guest: &Guest,
        question: &Question<'_>,
    ) -> Result<Judged, Failure> {
        let inner = &*self.0;
        let template = &inner.template;
        let call = instance::begin(store, CallKind::Admission, question.ctx.revision);
        let mut ops = Vec::with_capacity(question.ops.len());
        for op in question.ops.iter().filter(|op| inner.rules.match_op(op)) {
            call.values.push(match op {
                Op::Put { value, .. } if inner.reads_values => Bytes::clone(value),
                _ => Bytes::new(),
            });
            ops.push(shown(op, inner.value_shown));
        }
        let mut ctx = question.ctx;
        ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let request = wit::Request {
            ctx,
            user: question.user,
            roles: question.roles,
            cert_cn: question.cert_cn,
            peer: question.peer,
            conditional: question.conditional,
            space: question.space,
            ops: &ops,
        };
        let seconds = &template.plugin.counts.admission_seconds;
        let outcome = template.ask(store, seconds, |store| guest.call_check(store, request));
        outcome.map(|(verdict, spent)| {
            let read_set = std::mem::take(&mut store.data_mut().call.reads);
            Judged { verdict: Verdict::of_plugin(verdict), read_set, spent }
        })
    }
}

impl Verdict {
    fn of_plugin(verdict: wit::Verdict) -> Verdict {
        // Clients print the text verbatim, so control characters are removed.
        match verdict {
            wit::Verdict::Allow => Verdict::Allow,
            wit::Verdict::Warn(text) => Verdict::Warn(one_line(&text)),
            wit::Verdict::Deny(denial) => Verdict::Deny { code: denial.code, message: one_line(&denial.message) },
        }
    }
}

/// Whether to retry a failed call on a new instance. Some languages never free memory, so earlier calls can exhaust an instance
/// through no fault of this request.
pub(super) fn is_worn_out(has_answered: bool, judged: &Result<Judged, Failure>) -> bool {
    has_answered && matches!(judged, Err(Failure::Trapped { .. } | Failure::OutOfMemory { .. }))
}

fn is_large(ops: &[Op<'_>]) -> bool {
    let bytes = |op: &Op<'_>| match op {
        Op::Put { key, value, .. } => key.len() + value.len(),
        Op::Delete { key, range_end } => key.len() + range_end.map_or(0, <[u8]>::len),
        Op::LeaseGrant { .. } => 0,
    };
    ops.len() > LARGE_OPERATIONS || ops.iter().map(bytes).sum::<usize>() > LARGE_BYTES
}

/// The operation as the plugin sees it.
fn shown<'a>(op: &Op<'a>, value_shown: ValueShown) -> wit::Op<'a> {
    match *op {
        Op::Put { key, value, lease, prev_kv } => {
            wit::Op::Put(wit::PutOp {
                key,
                // A request is far smaller than 4 GiB.
                value_bytes: u32::try_from(value.len()).unwrap_or(u32::MAX),
                value: value_shown.bytes_max().map(|bytes| &value[..value.len().min(bytes as usize)]),
                lease,
                prev_kv,
            })
        }
        Op::Delete { key, range_end } => wit::Op::Delete(wit::DeleteOp { key, range_end }),
        Op::LeaseGrant { id, ttl_s } => wit::Op::LeaseGrant(wit::LeaseGrantOp { id, ttl_s }),
    }
}
