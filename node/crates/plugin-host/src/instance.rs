//! Plugin instances: instantiation, host state, the limits of a call, and its failures.
//!
//! An instance is a wasmtime store with the configured component in it. Each call gets fresh fuel and a fresh deadline.
//! A trap leaves the plugin's memory in an undefined state, so the store is dropped, and the next call gets a new one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ::metrics::Histogram;
use bytes::Bytes;
use kuorum_base::error_text::RuntimeFailure;
use kuorum_base::metrics;
use kuorum_base::text::one_line;
use kuorum_external::{ExternalAccess, HttpFailure, ReadAhead, RequestPacer};
use kuorum_proto::kuorum::v1::{LeaseTtl, PluginNotice};
use rustix::time::{ClockId, clock_gettime};
use wasmtime::component::{Instance, InstancePre, ResourceTable};
use wasmtime::{Store, Trap, UpdateDeadline};

use super::PolicyKind;
use super::admission::{Ctx, ReadKey};
use super::advice::{self, Limit};
use super::backtrace;
use super::bindings::exports::kuorum::policy::{
    admission, backup_schedule, backup_target, compaction, lifecycle, quota,
};
use super::bindings::kuorum::policy::types;
use super::deadline::CallDeadline;
use super::engine;
use super::error::FileError;
use super::host_calls::backup_rules::ScheduleInput;
use super::host_calls::delete_impact::CountedDeletes;
use super::host_calls::diagnostics::Warnings;
use super::host_calls::target_warnings::TargetWarnings;
use super::host_calls::wasi::WasiState;
use super::host_calls::{LogRateLimit, PluginLogListener, UserMetrics};
use super::kv::{KvReader, ReadNeedsPool};
use super::limits::{CallBudget, NoMemoryLeft, PluginLimits, SETUP, SETUP_INLINE, StoreLimiter, TotalMemory};
use super::rules::Prefixes;
use super::slowness::Slowness;
use super::ticker::{EpochTicker, TICK, TickerHold};
use crate::host_calls::backup_status::BackupStatus;
use crate::{ClusterMember, PluginState};

/// Bytes that one host call may copy from the plugin.
const HOST_CALL_BYTES_MAX: usize = 1 << 20;
/// Files that an instance may write at a time.
const WRITERS_MAX: usize = 4;
/// HTTP bodies that an instance may stream at a time. Each has a connection, and an upload also a thread and 1 MiB.
const STREAMS_MAX: usize = 4;

/// The state that all instances of a revision share.
pub(super) struct RevisionShared {
    pub(super) name: String,
    /// The number of the revision.
    pub(super) number: u64,
    /// Whether the plugin is a script, or imports WASI.
    pub(super) has_runtime: bool,
    pub(super) instructions_per_fuel: u64,
    /// The memory that an instance may have beyond its limit.
    pub(super) memory_overhead_bytes: u64,
    pub(super) is_target: bool,
    pub(super) warnings: Warnings,
    pub(super) target_warnings: TargetWarnings,
    pub(super) grants: Prefixes,
    pub(super) access: ExternalAccess,
    pub(super) limits: PluginLimits,
    /// Shared with all other plugins.
    pub(super) memory: Arc<TotalMemory>,
    /// Memory of an instance that has just been configured. 0 before the first one.
    pub(super) start_bytes: AtomicUsize,
    pub(super) ticker: Arc<EpochTicker>,
    pub(super) reader: Arc<dyn KvReader>,
    pub(super) log_limit: LogRateLimit,
    /// Gets the lines that the plugin logs.
    pub(super) listener: Option<Arc<dyn PluginLogListener>>,
    pub(super) user_metrics: UserMetrics,
    pub(super) counts: metrics::PluginMetrics,
    pub(super) slowness: Slowness,
}

/// The purpose of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum CallKind {
    /// Start functions, `validate-config`, `configure`.
    #[default]
    Setup,
    Admission,
    /// The only calls that may wait for network and disk I/O.
    BackupTarget,
    /// A compaction, quota or backup schedule call. Each gets a new instance.
    Periodic,
}

/// The per-call state that host functions use.
#[derive(Default)]
pub(super) struct CallState {
    pub(super) kind: CallKind,
    /// The revision that reads see.
    pub(super) revision: i64,
    pub(super) reads: Vec<ReadKey>,
    /// The single keys that the operations write, sorted. Empty unless the manifest asks to read them.
    pub(super) written: Vec<Vec<u8>>,
    /// Values of the request's puts, by operation index. Empty for other operations.
    pub(super) values: Vec<Bytes>,
    pub(super) deletes: CountedDeletes,
    /// The leases of the request's puts, and those of them that the plugin has asked about.
    pub(super) lease_ttls: Vec<LeaseTtl>,
    pub(super) read_leases: Vec<LeaseTtl>,
    /// `None` in a call that may not ask for it.
    pub(super) backups: Option<BackupStatus>,
    pub(super) schedule_input: Option<ScheduleInput>,
    pub(super) is_schedule: bool,
    pub(super) notices: Vec<PluginNotice>,
    /// The text that the plugin has set as its state. It is not checked yet.
    pub(super) next_state: Option<String>,
    pub(super) host_calls: u32,
    /// The HTTP requests among them.
    pub(super) requests: u32,
    pub(super) copied_bytes: usize,
    pub(super) read_bytes: usize,
    /// Time that the host has spent on network and disk I/O.
    pub(super) io_time: Duration,
    pub(super) backoff: RequestPacer,
    /// Why the last HTTP request got no response.
    pub(super) http_failure: Option<HttpFailure>,
    /// The last error that a preflight check has logged, such as the message of a panic. No log has it.
    pub(super) unlogged_error: Option<String>,
}

impl CallState {
    fn begin(&mut self, kind: CallKind, revision: i64) {
        (self.kind, self.revision) = (kind, revision);
        (self.host_calls, self.copied_bytes, self.read_bytes) = (0, 0, 0);
        self.requests = 0;
        self.io_time = Duration::ZERO;
        (self.backoff, self.http_failure) = (RequestPacer::default(), None);
        self.unlogged_error = None;
        self.schedule_input = None;
        self.is_schedule = false;
        self.next_state = None;
        self.backups = None;
        self.lease_ttls.clear();
        self.read_leases.clear();
        self.notices.clear();
        self.reads.clear();
        self.written.clear();
        self.values.clear();
    }
}

/// The host's data in a wasmtime store.
pub(super) struct HostState {
    pub(super) plugin: Arc<RevisionShared>,
    pub(super) call: CallState,
    /// The files that the plugin is writing.
    pub(super) writers: ResourceTable,
    /// The HTTP bodies that the plugin is streaming.
    pub(super) streams: ResourceTable,
    pub(super) read_ahead: ReadAhead,
    pub(super) limiter: StoreLimiter,
    pub(super) wasi: WasiState,
    /// The state that the next periodic call gets. A successful call updates it.
    pub(super) state: PluginState,
    /// The members that a backup schedule sees.
    pub(super) members: Vec<ClusterMember>,
    /// Whether a call has used `state` or `members`.
    pub(super) has_used_state: bool,
    /// Whether this is a preflight check, whose calls leave no log lines and no metrics.
    pub(super) is_preflight: bool,
    /// `None` between calls.
    running: Option<RunningCall>,
}

struct RunningCall {
    began: Instant,
    deadline: CallDeadline,
    /// Taken at the first tick that the call sees.
    hold: Option<TickerHold>,
}

impl HostState {
    pub(super) fn new(plugin: &Arc<RevisionShared>) -> Self {
        let mut writers = ResourceTable::new();
        writers.set_max_capacity(WRITERS_MAX);
        let mut streams = ResourceTable::new();
        streams.set_max_capacity(STREAMS_MAX);
        Self {
            plugin: Arc::clone(plugin),
            call: CallState::default(),
            writers,
            streams,
            read_ahead: ReadAhead::default(),
            limiter: StoreLimiter::new(&plugin.limits, Arc::clone(&plugin.memory))
                .with_overhead(plugin.memory_overhead_bytes),
            wasi: WasiState::default(),
            state: PluginState::default(),
            members: Vec::new(),
            has_used_state: false,
            is_preflight: false,
            running: None,
        }
    }

    /// Names what a runtime was doing. A flood of output or a leak often reaches another limit before its own.
    fn with_symptom(&self, failure: PluginFailure, memory_bytes_before: usize) -> PluginFailure {
        let symptom = match (self.wasi.flood(), self.limiter.memory_bytes().saturating_sub(memory_bytes_before) >> 20) {
            _ if RuntimeFailure::classify(&self.wasi.errors()) == RuntimeFailure::StackOverflow => {
                "its stack overflowed".to_owned()
            }
            (Some(lines), _) => format!("it printed {lines} lines"),
            (None, mib @ 1..) if self.plugin.has_runtime => format!("its memory grew by {mib} MiB"),
            (None, _) => return failure,
        };
        let (cause, backtrace) = match failure {
            PluginFailure::OutOfFuel { .. } | PluginFailure::OutOfTime { .. } => {
                (failure.to_string(), one_line(&self.wasi.errors()))
            }
            PluginFailure::Trapped { cause, backtrace } => (cause, backtrace),
            other => return other,
        };
        PluginFailure::Trapped { cause: format!("{cause}; {symptom} in this call"), backtrace }
    }

    /// Handles an epoch deadline. Interrupts the call, or says after how many ticks to check again.
    fn on_epoch_deadline(&mut self) -> UpdateDeadline {
        let Some(RunningCall { began, deadline, hold }) = &mut self.running else { return UpdateDeadline::Interrupt };
        hold.get_or_insert_with(|| self.plugin.ticker.hold());
        let running = engine::now().saturating_duration_since(*began).saturating_sub(self.call.io_time);
        match deadline.time_left(running, thread_cpu_time) {
            Some(left) => {
                let ticks = left.as_nanos().div_ceil(TICK.as_nanos());
                UpdateDeadline::Continue(u64::try_from(ticks).expect("a deadline has seconds"))
            }
            None => UpdateDeadline::Interrupt,
        }
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Runs `work`, and also returns the CPU time that it took on this thread, in milliseconds.
pub fn with_cpu_ms<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let began = thread_cpu_time();
    let done = work();
    let took = thread_cpu_time().saturating_sub(began);
    (done, u64::try_from(took.as_millis()).unwrap_or(u64::MAX))
}

pub(crate) type CallResult<T> = Result<T, PluginFailure>;

/// Why a plugin call has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PluginFailure {
    /// The circuit breaker is open.
    Quarantined,
    /// The call has to move to a thread pool. An I/O worker can wait neither for a new instance nor for a corrupt
    /// value.
    StartsSlowly,
    OutOfFuel {
        fuel: u64,
    },
    OutOfTime {
        deadline_ms: u32,
    },
    /// The memory limit for all plugins together is reached. This may be transient.
    OutOfMemory {
        bytes_max: usize,
    },
    /// The plugin trapped, or could not be started.
    Trapped {
        cause: String,
        /// The Wasm backtrace, for the plugin's author. Empty if unknown.
        backtrace: String,
    },
    /// The plugin reports an internal error.
    Internal(String),
    /// The plugin reports a transient failure.
    Transient {
        text: String,
        retry_ms: u32,
    },
    /// The plugin reports a permanent failure.
    Permanent(String),
    /// The plugin does not export this interface.
    NotImplemented,
}

impl std::fmt::Display for PluginFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Quarantined => f.write_str("it failed too often and is quarantined for a while"),
            Self::StartsSlowly => f.write_str("it takes long to start"),
            Self::OutOfFuel { fuel } => write!(f, "it used up its fuel of {fuel} ({})", Limit::Fuel.advice(*fuel)),
            Self::OutOfTime { deadline_ms } => {
                write!(f, "it took longer than {deadline_ms} ms ({})", Limit::Deadline.advice((*deadline_ms).into()))
            }
            Self::OutOfMemory { bytes_max } => {
                let mib = bytes_max >> 20;
                write!(f, "the member has no memory left for it, since all plugins together may take {mib} MiB")
            }
            Self::Trapped { backtrace, .. } if backtrace.is_empty() => f.write_str(&self.brief()),
            Self::Trapped { backtrace, .. } => write!(f, "{} ({backtrace})", self.brief()),
            Self::Internal(text) => write!(f, "it reports an internal error: {text}"),
            Self::Transient { text, .. } => write!(f, "it reports a temporary error: {text}"),
            Self::Permanent(text) => write!(f, "it reports an error: {text}"),
            Self::NotImplemented => f.write_str("it does not implement this kind of policy"),
        }
    }
}

impl PluginFailure {
    pub(super) fn of_plugin(failure: types::Failure) -> Self {
        match failure {
            types::Failure::Transient((text, retry_ms)) => Self::Transient { text: one_line(&text), retry_ms },
            types::Failure::Permanent(text) => Self::Permanent(one_line(&text)),
            types::Failure::Internal(text) => Self::Internal(one_line(&text)),
        }
    }

    /// Converts an error in the lookup of an instance's exported functions.
    pub(super) fn of_export(error: wasmtime::Error) -> Self {
        Self::Trapped { cause: one_line(&format!("{error:#}")), backtrace: String::new() }
    }

    /// Returns the message for a sentence that already says that the plugin has failed.
    pub fn reason(&self) -> String {
        match self {
            Self::Internal(text) | Self::Permanent(text) if !text.is_empty() => text.clone(),
            other => other.to_string(),
        }
    }

    /// Returns the message without the backtrace.
    pub fn brief(&self) -> String {
        match self {
            Self::Trapped { cause, .. } => format!("it trapped: {cause}"),
            other => other.to_string(),
        }
    }

    /// Returns whether the call faulted. Then its store is dropped, and the circuit breaker counts it.
    pub(super) fn is_fault(&self) -> bool {
        match self {
            Self::OutOfFuel { .. }
            | Self::OutOfTime { .. }
            | Self::OutOfMemory { .. }
            | Self::Trapped { .. }
            | Self::Internal(_) => true,
            Self::Quarantined
            | Self::StartsSlowly
            | Self::Transient { .. }
            | Self::Permanent(_)
            | Self::NotImplemented => false,
        }
    }

    /// Adds the failure to the plugin's counters.
    pub(super) fn count(&self, counts: &metrics::PluginMetrics) {
        match self {
            Self::OutOfFuel { .. } => counts.out_of_fuel.increment(1),
            Self::OutOfTime { .. } => counts.out_of_time.increment(1),
            Self::Internal(_) | Self::Transient { .. } | Self::Permanent(_) => counts.failures.increment(1),
            Self::OutOfMemory { .. }
            | Self::Trapped { .. }
            | Self::Quarantined
            | Self::StartsSlowly
            | Self::NotImplemented => {}
        }
        if self.is_fault() {
            counts.traps.increment(1);
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallCost {
    pub elapsed: Duration,
    pub fuel: u64,
}

impl std::ops::Add for CallCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { elapsed: self.elapsed + other.elapsed, fuel: self.fuel + other.fuel }
    }
}

/// A configuration field that the plugin rejects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldProblem {
    pub path: String,
    pub message: String,
}

/// Field problems that are reported per configuration.
const FIELD_PROBLEMS_MAX: usize = 16;

/// The template from which the instances of a revision are made.
pub(super) struct InstanceTemplate {
    pub(super) plugin: Arc<RevisionShared>,
    pub(super) instance_pre: InstancePre<HostState>,
    pub(super) lifecycle: lifecycle::GuestIndices,
    pub(super) admission: Option<admission::GuestIndices>,
    pub(super) compaction: Option<compaction::GuestIndices>,
    pub(super) backup_target: Option<backup_target::GuestIndices>,
    pub(super) backup_schedule: Option<backup_schedule::GuestIndices>,
    pub(super) quota: Option<quota::GuestIndices>,
    pub(super) config: String,
}

/// An instance in its own store.
pub(super) struct LiveInstance {
    pub(super) store: Store<HostState>,
    pub(super) instance: Instance,
    /// The cost of its start functions and of `configure`.
    pub(super) spent: CallCost,
}

impl LiveInstance {
    /// Makes a periodic call that gets `state`, and updates that if the call succeeds.
    pub(super) fn with_state<R>(
        &mut self,
        state: &mut PluginState,
        call: impl FnOnce(&mut Self) -> CallResult<R>,
    ) -> CallResult<R> {
        self.store.data_mut().state.clone_from(state);
        let answer = call(self)?;
        state.clone_from(&self.store.data().state);
        Ok(answer)
    }

    /// Returns the notices that the last call has raised.
    pub(super) fn notices(&self) -> &[PluginNotice] {
        &self.store.data().call.notices
    }
}

impl InstanceTemplate {
    /// Makes a configured instance. The budget applies to its start functions, and again to `configure`. Fails at once
    /// if less memory is free than the last instance needed.
    pub(super) fn start(&self, budget: CallBudget) -> CallResult<LiveInstance> {
        let free = self.plugin.memory.check(self.plugin.start_bytes.load(Ordering::Relaxed));
        free.map_err(|NoMemoryLeft { bytes_max }| PluginFailure::OutOfMemory { bytes_max })?;
        let mut live = self.instantiate(budget)?;
        self.configure(&mut live, budget)?;
        Ok(live)
    }

    /// Makes a configured instance within the budget for an I/O worker.
    ///
    /// # Errors
    /// `StartsSlowly` if that budget is not enough, or if it would have to wait for memory.
    pub(super) fn start_inline(&self) -> CallResult<LiveInstance> {
        self.start(SETUP_INLINE).map_err(|failure| match failure {
            PluginFailure::OutOfFuel { .. } | PluginFailure::OutOfTime { .. } => {
                self.plugin.slowness.record_slow_start();
                PluginFailure::StartsSlowly
            }
            PluginFailure::OutOfMemory { .. } => PluginFailure::StartsSlowly,
            other => other,
        })
    }

    /// Makes the store and runs the component's start functions.
    pub(super) fn instantiate(&self, budget: CallBudget) -> CallResult<LiveInstance> {
        let mut store = Store::new(self.instance_pre.engine(), HostState::new(&self.plugin));
        store.epoch_deadline_callback(|mut store| Ok(store.data_mut().on_epoch_deadline()));
        store.limiter(|state| &mut state.limiter);
        store.set_hostcall_fuel(HOST_CALL_BYTES_MAX);
        let (instance, spent) = self.run(&mut store, budget, |store| self.instance_pre.instantiate(store));
        Ok(LiveInstance { store, instance: instance?, spent })
    }

    /// Calls `validate-config`. The outer error means that the call itself failed.
    pub(super) fn validate_config(&self, live: &mut LiveInstance) -> CallResult<Result<(), Vec<FieldProblem>>> {
        let (outcome, _) = self.run(&mut live.store, SETUP, |store| {
            let guest = self.lifecycle.load(&mut *store, &live.instance)?;
            guest.call_validate_config(store, &self.config)
        });
        let Err(problems) = outcome? else { return Ok(Ok(())) };
        let problems = problems.into_iter().take(FIELD_PROBLEMS_MAX);
        let problems =
            problems.map(|problem| FieldProblem { path: one_line(&problem.path), message: one_line(&problem.message) });
        Ok(Err(problems.collect()))
    }

    pub(super) fn configure(&self, live: &mut LiveInstance, budget: CallBudget) -> CallResult<()> {
        let (outcome, spent) = self.run(&mut live.store, budget, |store| {
            let guest = self.lifecycle.load(&mut *store, &live.instance)?;
            guest.call_configure(store, &self.config)
        });
        live.spent = live.spent + spent;
        outcome?.map_err(PluginFailure::of_plugin)?;
        self.plugin.start_bytes.store(live.store.data().limiter.memory_bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Type-checks the exported functions of each kind.
    pub(super) fn check_exports(&self, kinds: &[PolicyKind], live: &mut LiveInstance) -> Result<(), FileError> {
        let LiveInstance { store, instance, .. } = live;
        let instance_pre = &self.instance_pre;
        for kind in kinds {
            macro_rules! load {
                ($of:ident) => {
                    $of::GuestIndices::new(instance_pre).and_then(|calls| calls.load(&mut *store, instance).map(drop))
                };
            }
            let checked = match kind {
                PolicyKind::Admission => load!(admission),
                PolicyKind::Compaction => load!(compaction),
                PolicyKind::Quota => load!(quota),
                PolicyKind::BackupSchedule => load!(backup_schedule),
                PolicyKind::BackupTarget => load!(backup_target),
            };
            checked.map_err(|error| FileError::Invalid(one_line(&format!("{}: {error:#}", kind.as_str()))))?;
        }
        Ok(())
    }

    /// Makes one call within its budget. Returns the result and the cost. The plugin's own result may still be a
    /// failure.
    pub(super) fn run<R>(
        &self,
        store: &mut Store<HostState>,
        budget: CallBudget,
        call: impl FnOnce(&mut Store<HostState>) -> wasmtime::Result<R>,
    ) -> (CallResult<R>, CallCost) {
        let instructions = budget.fuel * self.plugin.instructions_per_fuel;
        if let Err(error) = store.set_fuel(instructions) {
            return (Err(trapped(store, &error)), CallCost::default());
        }
        store.set_epoch_deadline(1);
        self.plugin.ticker.request_tick(budget.deadline_ms);
        let began = engine::now();
        let deadline = CallDeadline::new(budget.deadline_ms);
        store.data_mut().running = Some(RunningCall { began, deadline, hold: None });
        let outcome = call(store);
        store.data_mut().running = None;
        let elapsed = engine::now().saturating_duration_since(began);
        let fuel = instructions.saturating_sub(store.get_fuel().unwrap_or(0)) / self.plugin.instructions_per_fuel;
        let outcome = outcome.map_err(|error| match error.downcast_ref::<Trap>() {
            Some(Trap::OutOfFuel) => PluginFailure::OutOfFuel { fuel: budget.fuel },
            Some(Trap::Interrupt) => PluginFailure::OutOfTime { deadline_ms: budget.deadline_ms },
            _ => trapped(store, &error),
        });
        store.data_mut().flush_output();
        (outcome, CallCost { elapsed, fuel })
    }

    /// Makes a policy call in a store that [`begin`] has reset. The duration is recorded even if the call fails.
    pub(super) fn invoke<R>(
        &self,
        store: &mut Store<HostState>,
        seconds: &Histogram,
        call: impl FnOnce(&mut Store<HostState>) -> wasmtime::Result<Result<R, types::Failure>>,
    ) -> CallResult<(R, CallCost)> {
        let memory_bytes = store.data().limiter.memory_bytes();
        let (outcome, spent) = self.run(store, self.plugin.limits.budget(), call);
        let outcome = outcome.map_err(|failure| store.data().with_symptom(failure, memory_bytes));
        if !store.data().is_preflight {
            seconds.record(spent.elapsed.as_secs_f64());
            if store.data().call.kind == CallKind::Admission {
                self.plugin.slowness.record(spent.elapsed);
            }
        }
        outcome?.map(|result| (result, spent)).map_err(PluginFailure::of_plugin)
    }
}

/// Resets the per-call state for a call with this context.
pub(super) fn begin<'a>(store: &'a mut Store<HostState>, kind: CallKind, ctx: Option<&Ctx>) -> &'a mut CallState {
    let HostState { call, wasi, .. } = store.data_mut();
    wasi.begin(ctx);
    call.begin(kind, ctx.map_or(0, |ctx| ctx.revision));
    call
}

/// Returns whether the OS caused an error, for example because it is out of memory. Such an error may be transient.
pub(super) fn is_os_error(error: &wasmtime::Error) -> bool {
    error.is::<std::io::Error>() || error.is::<rustix::io::Errno>()
}

fn trapped(store: &mut Store<HostState>, error: &wasmtime::Error) -> PluginFailure {
    if let Some(NoMemoryLeft { bytes_max }) = error.downcast_ref::<NoMemoryLeft>() {
        return PluginFailure::OutOfMemory { bytes_max: *bytes_max };
    }
    if error.downcast_ref::<ReadNeedsPool>().is_some() {
        return PluginFailure::StartsSlowly;
    }
    if is_os_error(error) {
        let text = one_line(&format!("the OS refused a resource: {error:#}"));
        return PluginFailure::Transient { text, retry_ms: 0 };
    }
    // The cause is last in the error chain, after the Wasm backtrace.
    let cause = error.root_cause().to_string();
    let whole = format!("{error:#}");
    let backtrace = whole.strip_suffix(&cause).unwrap_or_default().trim_end().trim_end_matches(':');
    let advice = match store.data_mut().call.unlogged_error.take() {
        Some(message) => Some(format!("its last error was: {message}")),
        None => error.downcast_ref().and_then(advice::for_trap).map(str::to_owned),
    };
    let cause = match (store.data_mut().limiter.take_refusal(), advice) {
        (Some(refusal), _) => format!("{refusal}: {cause}"),
        (None, Some(advice)) => format!("{cause}; {advice}"),
        (None, None) => cause,
    };
    // The functions of a runtime mean nothing to the author. It describes a crash in the plugin's own language.
    let backtrace = match store.data().plugin.has_runtime {
        true => store.data().wasi.errors(),
        false => backtrace::demangle(backtrace, error),
    };
    PluginFailure::Trapped { cause: one_line(&cause), backtrace: one_line(&backtrace) }
}
