//! Keeps one client's requests from quarantining an admission plugin for the others.
//!
//! Before the circuit breaker opens, the plugin gets two control requests: one that it has answered before, and a
//! generated one. If it answers either, the failures were the requests'. While the breaker is open, each connection
//! still gets a probe of its own. An error that the plugin returns, such as a script's exception, costs no more than a
//! verdict. So it uses up no probe, and clients that share a connection do not fail with each other.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::admission::{AdmissionInput, AdmissionResult, Op};
use super::instance::{CallResult, PluginFailure};
use super::sample_request::{SampleRequest, Surroundings};
use super::{PolicyKind, PreparedPlugin, engine};

/// The connections that get a probe in one cooldown.
const PROBES_MAX: usize = 256;
/// A request with more operations, or more bytes of keys and values, counts as large.
const LARGE_OPERATIONS: usize = 128;
const LARGE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct GuardQuarantine {
    answered: OnceLock<SampleRequest>,
    /// The connections that have had their probe. A lock, since all I/O workers ask. They do only while the breaker is
    /// open.
    probed: Mutex<BTreeSet<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Thread {
    IoWorker,
    MayBlock,
}

impl PreparedPlugin {
    /// Makes a call unless the plugin is quarantined, and records its outcome.
    #[inline]
    pub(super) fn unless_quarantined(
        &self,
        input: &AdmissionInput<'_>,
        thread: Thread,
        call: impl FnOnce() -> CallResult<AdmissionResult>,
    ) -> CallResult<AdmissionResult> {
        let (breaker, state) = (self.breaker(PolicyKind::Admission), &self.0.quarantine);
        if breaker.is_open() {
            return self.probe(input, call);
        }
        let outcome = call();
        match &outcome {
            Ok(_) => {
                if state.answered.get().is_none() && !is_large(input.ops) {
                    state.answered.get_or_init(|| SampleRequest::copy_of(input, self));
                }
                self.record_outcome(PolicyKind::Admission, None);
            }
            Err(PluginFailure::StartsSlowly) => {}
            Err(failure) => self.judge(input, thread, failure),
        }
        outcome
    }

    /// Records a failure while the breaker is closed. The control requests wait for a thread that may block.
    #[cold]
    fn judge(&self, input: &AdmissionInput<'_>, thread: Thread, failure: &PluginFailure) {
        let (kind, breaker) = (PolicyKind::Admission, self.breaker(PolicyKind::Admission));
        if !failure.is_fault() || matches!(failure, PluginFailure::OutOfMemory { .. }) {
            return self.record_outcome(kind, Some(failure));
        }
        if is_large(input.ops)
            || breaker.record_failure_unless_last()
            || thread == Thread::IoWorker
            || breaker.is_open()
        {
            return self.count_failure(kind, failure);
        }
        if self.answers_control(input) {
            breaker.record_success();
            return self.count_failure(kind, failure);
        }
        *self.0.quarantine.probed.lock() = BTreeSet::from_iter(uses_probe(failure).then(|| input.peer.to_owned()));
        self.record_outcome(kind, Some(failure));
    }

    fn answers_control(&self, input: &AdmissionInput<'_>) -> bool {
        let surroundings =
            Surroundings { ctx: input.ctx, space: input.space, last_verified_backup: input.last_verified_backup };
        let answers = |request: &SampleRequest| {
            request.with(surroundings, |input| self.preflight_instance()?.admission(input)).is_ok()
        };
        self.0.quarantine.answered.get().is_some_and(answers)
            || self.generated_requests().next().as_ref().is_some_and(answers)
    }

    #[cold]
    fn probe(
        &self,
        input: &AdmissionInput<'_>,
        call: impl FnOnce() -> CallResult<AdmissionResult>,
    ) -> CallResult<AdmissionResult> {
        let (kind, breaker) = (PolicyKind::Admission, self.breaker(PolicyKind::Admission));
        let is_cooldown_over = breaker.permits(engine::now);
        let mut probed = self.0.quarantine.probed.lock();
        if is_cooldown_over {
            probed.clear();
        }
        if probed.len() >= PROBES_MAX || probed.contains(input.peer) {
            return Err(PluginFailure::Quarantined);
        }
        drop(probed);
        let outcome = call();
        if outcome.as_ref().err().is_some_and(uses_probe) {
            self.0.quarantine.probed.lock().insert(input.peer.to_owned());
        }
        match outcome.as_ref().err() {
            Some(PluginFailure::StartsSlowly) => {
                if is_cooldown_over {
                    breaker.withdraw();
                }
            }
            // New connections must not prolong the cooldown of the others.
            Some(failure) if !is_cooldown_over => self.count_failure(kind, failure),
            failure => self.record_outcome(kind, failure),
        }
        outcome
    }
}

fn uses_probe(failure: &PluginFailure) -> bool {
    !matches!(failure, PluginFailure::Internal(_) | PluginFailure::StartsSlowly)
}

fn is_large(ops: &[Op<'_>]) -> bool {
    let bytes = |op: &Op<'_>| match op {
        Op::Put { key, value, .. } => key.len() + value.len(),
        Op::Delete { key, range_end } | Op::PlainDelete { key, range_end } => {
            key.len() + range_end.map_or(0, <[u8]>::len)
        }
        Op::LeaseGrant { .. } => 0,
    };
    ops.len() > LARGE_OPERATIONS || ops.iter().map(bytes).sum::<usize>() > LARGE_BYTES
}
