//! Calls the active admission plugins for one request.
//!
//! Enforced plugins are called first, in name order, until one denies. The keys that they read travel with the request
//! as its read set. Then the plugins in shadow mode are called. Their verdicts are counted, compared and logged, and
//! have no effect. A request that matches no plugin's rules costs two comparisons per plugin.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::info;
use kuorum_plugin_host::{
    AdmissionInput, AdmissionResult, Code, Impact, Op, PluginFailure, PolicyKind, PreparedPlugin, Verdict,
    public_failure,
};
use kuorum_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, ReadSetEntry, TxnRequest, request_op};
use kuorum_proto::kuorum::v1::{DeleteBound, LeaseTtl};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::admission::{ReadSet, visit_operations};
use kuorum_state::command::AdmissionStamp;
use kuorum_state::refusal::{Denial, DenialCode, NoVerdict, Refusal};

use super::tail::Broadcaster;
use super::{ActivePlugin, Enforcement, PluginTable, Readiness};

/// How many characters of a plugin's failure root sees in a refusal.
const FAILURE_SHOWN_CHARS_MAX: usize = 256;
/// Why a plugin in shadow mode was skipped.
const SKIPPED: &str = "the plugin may be slow, and other requests would have to wait";

/// The thread on which plugins are called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallSite {
    /// An I/O worker. Its other clients wait meanwhile, so slow plugins are not called here.
    IoWorker,
    /// A busy I/O worker. Slow plugins in shadow mode are skipped instead of being called on another thread.
    BusyIoWorker,
    /// A thread of the pool for slow plugins, with nothing else queued.
    SlowPool,
    /// A thread of the pool for slow plugins, while other requests are queued. Slow plugins in shadow mode are skipped.
    BusySlowPool,
}

impl CallSite {
    pub fn is_slow_pool(self) -> bool {
        matches!(self, Self::SlowPool | Self::BusySlowPool)
    }
}

pub struct AdmissionCaller<'a> {
    /// Publishes the verdicts to `plugin tail`.
    pub broadcaster: &'a Broadcaster,
    /// Whether the request has already waited for plugins that are being prepared. It does not wait again.
    pub has_waited: bool,
    /// How long requests wait for a plugin that is not ready.
    pub timeout: Duration,
    pub site: CallSite,
}

/// The state that the verdicts on a request depend on. Apply validates it.
#[derive(Clone, Default, PartialEq)]
pub struct Preconditions {
    pub read_set: ReadSet,
    pub delete_bounds: Vec<DeleteBound>,
    /// The digest of a revoked lease's keys.
    pub lease_keys: Option<u64>,
    pub lease_ttls: Vec<LeaseTtl>,
}

impl Preconditions {
    pub fn is_empty(&self) -> bool {
        self.read_set.is_empty() && self.delete_bounds.is_empty() && self.lease_ttls.is_empty()
    }

    pub fn add_to(self, stamp: AdmissionStamp) -> AdmissionStamp {
        AdmissionStamp {
            read_set: self.read_set,
            delete_bounds: self.delete_bounds,
            lease_keys: self.lease_keys,
            lease_ttls: self.lease_ttls,
            ..stamp
        }
    }

    fn add(&mut self, result: &mut AdmissionResult) {
        for read in result.read_set.drain(..) {
            if !self.read_set.iter().any(|known| known.key[..] == read.key[..]) {
                self.read_set.push(ReadSetEntry { key: read.key.into(), mod_revision: read.mod_revision });
            }
        }
        for lease in result.read_leases.drain(..) {
            if !self.lease_ttls.contains(&lease) {
                self.lease_ttls.push(lease);
            }
        }
        for bound in result.delete_bounds.drain(..) {
            let Impact { keys: keys_max, bytes: bytes_max } = bound.max;
            self.delete_bounds.push(DeleteBound { deletes: bound.deletes, keys_max, bytes_max });
        }
    }
}

/// The values and leases that a request's puts leave unchanged (`ignore_value`, `ignore_lease`). Plugins see them as if
/// they were written again. Usually empty.
#[derive(Default)]
pub struct RetainedValues(HashMap<Bytes, KeyValue>);

impl RetainedValues {
    /// Looks up the keys of these puts.
    ///
    /// # Errors
    /// The errors of `newest`, which reads a key's current version.
    pub fn of_puts<'a, E>(
        puts: impl IntoIterator<Item = &'a PutRequest>,
        mut newest: impl FnMut(&PutRequest) -> Result<Option<KeyValue>, E>,
    ) -> Result<Self, E> {
        let mut retained = HashMap::new();
        for put in puts {
            // A key may be put in both branches, and one of the puts may keep only the lease.
            if put.ignore_value || !retained.contains_key(&put.key) {
                // Such a put needs an existing key. Without one it fails, unless the key is created meanwhile.
                retained.insert(put.key.clone(), newest(put)?.unwrap_or_default());
            }
        }
        Ok(Self(retained))
    }

    /// Returns the keys that were looked up. The verdicts depend on them.
    fn read_set(&self) -> ReadSet {
        let entry = |(key, kv): (&Bytes, &KeyValue)| ReadSetEntry { key: key.clone(), mod_revision: kv.mod_revision };
        self.0.iter().map(entry).collect()
    }
}

/// Returns a put as plugins see it, with the value and the lease that it keeps.
pub fn op_of_put<'a>(request: &'a PutRequest, retained: &'a RetainedValues) -> Op<'a> {
    let (mut value, mut lease) = (&request.value, request.lease);
    if let Some(known) = retained.0.get(&request.key) {
        value = if request.ignore_value { &known.value } else { value };
        lease = if request.ignore_lease { known.lease } else { lease };
    }
    Op::Put { key: &request.key, value, lease, prev_kv: request.prev_kv }
}

/// Returns whether a put leaves its key's value or lease unchanged.
pub fn retains(put: &PutRequest) -> bool {
    put.ignore_value || put.ignore_lease
}

/// Returns the puts of a transaction that keep a value or a lease.
pub fn retaining_puts_of_txn(request: &TxnRequest) -> Vec<&PutRequest> {
    let mut puts = Vec::new();
    visit_operations(request, &mut false, &mut |operation| match operation {
        request_op::Request::RequestPut(put) if retains(put) => puts.push(put),
        _ => {}
    });
    puts
}

/// Returns the operations of a transaction that plugins check: puts and deletes of both branches, at any depth and in
/// order. The flag says whether compares decide between the branches. If the transaction only deletes single keys, its
/// deletes are plain.
pub fn ops_of_txn<'a>(request: &'a TxnRequest, retained: &'a RetainedValues) -> (Vec<Op<'a>>, bool) {
    let (mut ops, mut conditional) = (Vec::new(), false);
    visit_operations(request, &mut conditional, &mut |operation| match operation {
        request_op::Request::RequestPut(put) => ops.push(op_of_put(put, retained)),
        request_op::Request::RequestDeleteRange(delete) => {
            ops.push(Op::Delete { key: &delete.key, range_end: range_end_of(delete) });
        }
        request_op::Request::RequestRange(_) | request_op::Request::RequestTxn(_) => {}
    });
    mark_plain_deletes(&mut ops);
    (ops, conditional)
}

/// Turns the deletes of a transaction that only deletes single keys into plain ones.
pub fn mark_plain_deletes(ops: &mut [Op<'_>]) {
    if !ops.iter().all(|op| matches!(op, Op::Delete { range_end: None, .. })) {
        return;
    }
    for op in ops {
        if let Op::Delete { key, range_end } = *op {
            *op = Op::PlainDelete { key, range_end };
        }
    }
}

/// Returns a DeleteRange call as plugins see it.
pub fn op_of_delete(request: &DeleteRangeRequest) -> Op<'_> {
    Op::PlainDelete { key: &request.key, range_end: range_end_of(request) }
}

fn range_end_of(request: &DeleteRangeRequest) -> Option<&[u8]> {
    (!request.range_end.is_empty()).then_some(&request.range_end[..])
}

impl PluginTable {
    /// Returns whether any plugin must check one of these operations.
    #[inline]
    pub fn matches_any(&self, ops: &[Op<'_>]) -> bool {
        self.of(PolicyKind::Admission).iter().any(|plugin| ops.iter().any(|op| plugin.matches(op)))
    }

    /// Returns whether an enforced plugin checks the plain deletes of any key.
    pub fn checks_deletes(&self) -> bool {
        let all = Op::PlainDelete { key: &[0], range_end: Some(&[0]) };
        self.in_mode(PolicyKind::Admission, Enforcement::Enforced).any(|plugin| plugin.matches(&all))
    }

    /// Returns whether an enforced plugin would have to check more than `ops_max` operations.
    pub fn has_too_many_ops(&self, ops: &[Op<'_>], ops_max: usize) -> bool {
        let matched_ops = |plugin: &Arc<ActivePlugin>| ops.iter().filter(|op| plugin.matches(op)).count();
        let mut enforced = self.in_mode(PolicyKind::Admission, Enforcement::Enforced);
        ops.len() > ops_max && enforced.any(|plugin| matched_ops(plugin) > ops_max)
    }

    /// Returns whether a plugin that must check these operations may be too slow for this thread.
    #[inline]
    pub fn is_too_slow(&self, ops: &[Op<'_>], site: CallSite) -> bool {
        let is_slow = |plugin: &Arc<ActivePlugin>| {
            let is_called = !(site == CallSite::BusyIoWorker && plugin.enforcement == Enforcement::Shadow);
            is_called && plugin.may_be_slow() && ops.iter().any(|op| plugin.matches(op))
        };
        !site.is_slow_pool() && self.of(PolicyKind::Admission).iter().any(is_slow)
    }

    fn matching(&self, mode: Enforcement, input: &AdmissionInput<'_>) -> impl Iterator<Item = &Arc<ActivePlugin>> {
        self.in_mode(PolicyKind::Admission, mode).filter(move |plugin| input.ops.iter().any(|op| plugin.matches(op)))
    }

    /// Calls the enforced plugins that match a request. Returns what the verdicts depend on: the keys that plugins read
    /// or counted, and those whose value or lease the request keeps.
    ///
    /// # Errors
    /// `Denied` if a plugin denies the request. `NoVerdict` if an enforced plugin gave no verdict. `SlowPolicy` if one
    /// must be called on another thread.
    pub fn check(
        &self,
        caller: &AdmissionCaller<'_>,
        input: &AdmissionInput<'_>,
        retained: &RetainedValues,
    ) -> Result<Preconditions, Refusal> {
        let mut preconditions = Preconditions { read_set: retained.read_set(), ..Preconditions::default() };
        for plugin in self.matching(Enforcement::Enforced, input) {
            self.enforce(plugin, input, caller, &mut preconditions)?;
        }
        Ok(preconditions)
    }

    fn enforce(
        &self,
        plugin: &ActivePlugin,
        input: &AdmissionInput<'_>,
        caller: &AdmissionCaller<'_>,
        preconditions: &mut Preconditions,
    ) -> Result<(), Refusal> {
        let broadcaster = caller.broadcaster;
        let prepared = match plugin.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(failure) => {
                broadcaster.send_failure(plugin, input, plugin.fails_open(), failure);
                return if plugin.fails_open() { Ok(()) } else { Err(failed(plugin, failure, failure.to_owned())) };
            }
            Readiness::Preparing | Readiness::Retrying(_)
                if plugin.fails_open() && (caller.has_waited || plugin.unready_for() > caller.timeout) =>
            {
                broadcaster.send_failure(plugin, input, true, "the plugin is not ready on this member yet");
                return Ok(());
            }
            Readiness::Preparing | Readiness::Retrying(_) => return Err(not_ready(plugin)),
        };
        let outcome = self.call_enforced(plugin, prepared, input, caller.site);
        if outcome == Err(PluginFailure::StartsSlowly) {
            return Err(Refusal::SlowPolicy);
        }
        match &outcome {
            Ok(result) => broadcaster.send_verdict(plugin, input, result),
            Err(failure) => broadcaster.send_failure(plugin, input, plugin.fails_open(), &failure_text(failure, input)),
        }
        match outcome {
            Ok(mut result) => {
                result.verdict.count(&prepared.counts().enforced);
                preconditions.add(&mut result);
                match result.verdict {
                    Verdict::Allow => Ok(()),
                    Verdict::Warn(message) => {
                        log_limited(prepared, plugin, "a plugin warns of a request that it lets pass", &message);
                        Ok(())
                    }
                    Verdict::Deny { code, message } => {
                        let (plugin, code) = (plugin.name.clone(), denial_code(code));
                        let has_read = !preconditions.is_empty();
                        Err(Refusal::Denied(Box::new(Denial { plugin, code, message, has_read })))
                    }
                }
            }
            Err(failure) if plugin.fails_open() => {
                prepared.counts().passed_unchecked.increment(1);
                log_limited(
                    prepared,
                    plugin,
                    "a request passes that a plugin could not check",
                    &failure_text(&failure, input),
                );
                Ok(())
            }
            Err(failure) => {
                prepared.counts().refused_unchecked.increment(1);
                let text = failure.brief();
                let shown: String = text.chars().take(FAILURE_SHOWN_CHARS_MAX).collect();
                Err(failed(plugin, &text, shown + &failure.value_remark(input.ops)))
            }
        }
    }

    /// Calls an enforced plugin. If memory is short, frees the spare instances of plugins in shadow mode and retries.
    fn call_enforced(
        &self,
        plugin: &ActivePlugin,
        prepared: &PreparedPlugin,
        input: &AdmissionInput<'_>,
        site: CallSite,
    ) -> Result<AdmissionResult, PluginFailure> {
        let outcome = call(prepared, input, site);
        if !matches!(outcome, Err(PluginFailure::OutOfMemory { .. })) {
            return outcome;
        }
        log_limited(
            prepared,
            plugin,
            "a plugin is short of memory",
            "freeing the spare instances of plugins in shadow mode",
        );
        for plugin in self.in_mode(PolicyKind::Admission, Enforcement::Shadow) {
            if let Readiness::Ready(prepared) = plugin.readiness() {
                prepared.free_instances();
            }
        }
        call(prepared, input, site)
    }

    /// Calls the plugins in shadow mode that match a request. `passes` says whether the enforced ones allowed it.
    pub fn call_shadows(&self, caller: &AdmissionCaller<'_>, input: &AdmissionInput<'_>, passes: bool) {
        for plugin in self.matching(Enforcement::Shadow, input) {
            call_in_shadow(plugin, input, caller, passes);
        }
    }
}

fn call(plugin: &PreparedPlugin, input: &AdmissionInput<'_>, site: CallSite) -> Result<AdmissionResult, PluginFailure> {
    if site.is_slow_pool() { plugin.admission(input) } else { plugin.admission_inline(input) }
}

/// Calls a plugin in shadow mode, and records whether its verdict would have changed the outcome.
fn call_in_shadow(plugin: &ActivePlugin, input: &AdmissionInput<'_>, caller: &AdmissionCaller<'_>, passes: bool) {
    let broadcaster = caller.broadcaster;
    let Readiness::Ready(prepared) = plugin.readiness() else { return };
    let outcome = match caller.site {
        CallSite::BusyIoWorker | CallSite::BusySlowPool if prepared.may_take_long() => Err(PluginFailure::StartsSlowly),
        // Starting a new instance must not occupy the thread for long either.
        CallSite::BusySlowPool => call(prepared, input, CallSite::BusyIoWorker),
        site => call(prepared, input, site),
    };
    match outcome {
        Err(PluginFailure::StartsSlowly) => {
            prepared.counts().shadow_skipped.increment(1);
            broadcaster.send_failure(plugin, input, true, SKIPPED);
        }
        Ok(result) => {
            broadcaster.send_verdict(plugin, input, &result);
            let verdict = result.verdict;
            verdict.count(&prepared.counts().shadow);
            if let Verdict::Deny { message, .. } = &verdict {
                broadcaster.add_shadow_denial(plugin, input, message.clone());
            }
            let would_pass = !matches!(verdict, Verdict::Deny { .. });
            if would_pass != passes {
                prepared.counts().shadow_differs.increment(1);
                let text = match &verdict {
                    Verdict::Deny { message, .. } => message.as_str(),
                    Verdict::Allow | Verdict::Warn(_) => "the plugin would let the request pass",
                };
                log_limited(prepared, plugin, "a plugin in shadow would have decided otherwise", text);
            }
        }
        Err(failure) => {
            let failure = failure_text(&failure, input);
            broadcaster.send_failure(plugin, input, true, &failure);
            if !plugin.fails_open() {
                broadcaster.add_shadow_denial(plugin, input, format!("the plugin did not answer: {failure}"));
            }
            log_limited(prepared, plugin, "a plugin in shadow did not answer", &failure);
        }
    }
}

fn failure_text(failure: &PluginFailure, input: &AdmissionInput<'_>) -> String {
    format!("{failure}{}", failure.value_remark(input.ops))
}

/// Writes a log line, which counts against the plugin's log rate limit.
fn log_limited(prepared: &PreparedPlugin, plugin: &ActivePlugin, message: &str, text: &str) {
    if prepared.may_log() {
        info!(message, plugin = plugin.name.as_str(), revision = plugin.revision, text = text);
    }
}

fn denial_code(code: Code) -> DenialCode {
    match code {
        Code::PermissionDenied => DenialCode::PermissionDenied,
        Code::InvalidArgument => DenialCode::InvalidArgument,
        Code::FailedPrecondition => DenialCode::FailedPrecondition,
        Code::ResourceExhausted => DenialCode::ResourceExhausted,
    }
}

fn not_ready(plugin: &ActivePlugin) -> Refusal {
    Refusal::NoVerdict(Box::new(NoVerdict { plugin: plugin.name.clone(), failure: None, details: None }))
}

fn failed(plugin: &ActivePlugin, text: &str, details: String) -> Refusal {
    let failure = Some(public_failure(&plugin.name, text));
    Refusal::NoVerdict(Box::new(NoVerdict { plugin: plugin.name.clone(), failure, details: Some(details) }))
}
