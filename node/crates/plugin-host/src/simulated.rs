//! Calls a periodic plugin on a virtual clock, for `plugin simulate`. Limits and failures are those of a member.
//!
//! A month has up to millions of calls, so two shortcuts are taken:
//!
//! - A member starts a new instance for each call, which costs far more than the call. Here an instance is reused. Its
//!   last answer is compared with that of a new instance, and only a new instance can fail. If the answers differ, the
//!   plugin relies on its memory, and the caller must start over without reuse.
//! - While a plugin faults at every call, a growing share of its calls is assumed to fail in the same way.
//!
//! The circuit breaker runs on the virtual clock, and CPU time is derived from fuel. So the outcome is the same on
//! every machine, unless a call misses its deadline.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use kuorum_proto::kuorum::v1::PluginNotice;

use super::breaker::CircuitBreaker;
use super::compaction::{Input, Plan};
use super::instance::{CallCost, CallResult, LiveInstance, PluginFailure};
use super::limits::SETUP;
use super::{PreparedPlugin, backups, engine, quota};
use crate::{ClusterMember, LastBackup, PluginState};

/// The most calls of one instance. The first instances serve fewer, so that state shows early.
const USES_MAX: u32 = 256;
/// The fuel that a plugin is taken to use in a millisecond, as in `limits::ADMISSION`.
const FUEL_PER_MS: u64 = 2_000_000;
/// After N times this many consecutive faults, N calls are skipped between two real ones, up to the bound.
const SKIP_DIVISOR: u32 = 8;
const SKIPPED_MAX: u32 = 360;
/// The cost of the host's work, in fuel that takes as long: a call, an instance, a timeline mark and a listed backup.
const CALL_FUEL: u64 = 4_000;
const INSTANCE_FUEL: u64 = 150_000;
const MARK_FUEL: u64 = 20;
const BACKUP_FUEL: u64 = 400;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InstanceUse {
    Reused,
    NewForEachCall,
}

/// The error when a reused instance answers differently from a new one.
#[derive(Debug)]
pub struct KeepsState;

pub struct SimulatedCall<R> {
    pub outcome: CallResult<R>,
    pub notices: Vec<PluginNotice>,
    /// The state after the call, if it has changed.
    pub new_state: Option<PluginState>,
    /// The CPU time that a member would need.
    pub cpu_ms: u64,
    /// The cost of simulating the call, in fuel.
    pub work: u64,
    /// Whether the plugin was not called, and is taken to fail as it did before.
    pub is_assumed: bool,
    /// `Some(true)` if the call began a quarantine, `Some(false)` if it ended one.
    pub quarantine: Option<bool>,
}

/// An instance that is reused.
struct WarmInstance {
    live: LiveInstance,
    /// The number of calls that it still serves.
    uses_left: u32,
}

/// One kind of a plugin, under simulation.
pub struct SimulatedPlugin<'a> {
    prepared: &'a PreparedPlugin,
    instance_use: InstanceUse,
    breaker: CircuitBreaker,
    /// The virtual time 0.
    origin: Instant,
    warm: Option<WarmInstance>,
    uses: u32,
    /// The fuel that a new instance needs before its call.
    start_fuel: u64,
    streak: Option<FaultStreak>,
    state: PluginState,
}

/// Consecutive calls that faulted.
struct FaultStreak {
    last: PluginFailure,
    faults: u32,
    skips_left: u32,
}

#[derive(Debug)]
struct Answer<R> {
    answer: R,
    state: PluginState,
    notices: Vec<PluginNotice>,
}

type Simulated<R> = Result<SimulatedCall<R>, KeepsState>;

impl<'a> SimulatedPlugin<'a> {
    pub fn new(prepared: &'a PreparedPlugin, instance_use: InstanceUse) -> Self {
        let (breaker, origin) = (CircuitBreaker::default(), engine::now());
        Self {
            prepared,
            instance_use,
            breaker,
            origin,
            warm: None,
            uses: 0,
            start_fuel: 0,
            streak: None,
            state: PluginState::default(),
        }
    }

    pub fn compaction(&mut self, now_ms: u64, input: &Input<'_>, verified: Option<LastBackup>) -> Simulated<Plan> {
        let prepared = self.prepared;
        let call =
            |live: &mut LiveInstance| prepared.plan_in(live, input, verified).map(|result| (result.plan, result.spent));
        self.call(now_ms, input.timeline.len() as u64 * MARK_FUEL, call)
    }

    pub fn quota(&mut self, now_ms: u64, input: &quota::Input<'_>) -> Simulated<quota::Decision> {
        let prepared = self.prepared;
        self.call(now_ms, 0, |live| prepared.decide_in(live, input).map(|result| (result.decision, result.spent)))
    }

    pub fn backup_schedule(
        &mut self,
        now_ms: u64,
        input: &backups::Input<'_>,
        members: &[ClusterMember],
    ) -> Simulated<backups::Plan> {
        let prepared = self.prepared;
        self.call(now_ms, input.existing.len() as u64 * BACKUP_FUEL, |live| {
            members.clone_into(&mut live.store.data_mut().members);
            prepared.plan_backup_in(live, input)
        })
    }

    fn call<R: Debug>(
        &mut self,
        now_ms: u64,
        input_fuel: u64,
        call: impl Fn(&mut LiveInstance) -> CallResult<(R, CallCost)>,
    ) -> Simulated<R> {
        let now = self.origin + Duration::from_millis(now_ms);
        if !self.breaker.permits(|| now) {
            let outcome = Err(PluginFailure::Quarantined);
            return Ok(SimulatedCall {
                outcome,
                notices: Vec::new(),
                new_state: None,
                cpu_ms: 0,
                work: 0,
                is_assumed: false,
                quarantine: None,
            });
        }
        let (mut work, fuel_max) = (0, self.prepared.limits().fuel);
        let assumed = self.streak.as_mut().and_then(FaultStreak::skip);
        let is_assumed = assumed.is_some();
        let before = self.state.clone();
        let outcome = match assumed {
            Some(failure) => Err(failure),
            None => self.answer(&mut work, |live, work| {
                let mut state = before.clone();
                let outcome = live.with_state(&mut state, &call);
                let outcome =
                    outcome.map(|(answer, spent)| (Answer { answer, state, notices: live.notices().to_vec() }, spent));
                let fuel = match &outcome {
                    Ok((_, spent)) => spent.fuel,
                    Err(PluginFailure::OutOfTime { deadline_ms }) => u64::from(*deadline_ms) * FUEL_PER_MS,
                    Err(PluginFailure::OutOfFuel { .. }) => fuel_max,
                    // The fuel of other failures is not known.
                    Err(_) => fuel_max.min(INSTANCE_FUEL),
                };
                *work += CALL_FUEL + input_fuel + fuel;
                outcome
            })?,
        };
        let fault = outcome.as_ref().err().filter(|failure| failure.is_fault());
        if !is_assumed {
            let faults = self.streak.as_ref().map_or(0, |streak| streak.faults).saturating_add(1);
            let skips_left = (faults / SKIP_DIVISOR).min(SKIPPED_MAX);
            self.streak = fault.map(|last| FaultStreak { last: last.clone(), faults, skips_left });
        }
        let quarantine = match fault {
            Some(_) => self.breaker.record_failure(now).then_some(true),
            None => self.breaker.record_success().then_some(false),
        };
        let fuel_per_ms = FUEL_PER_MS / self.prepared.0.template.plugin.instructions_per_fuel;
        let cpu_ms = outcome.as_ref().map_or(0, |(_, spent)| (self.start_fuel + spent.fuel) / fuel_per_ms);
        let (outcome, notices) = match outcome {
            Ok((Answer { answer, state, notices }, _)) => {
                self.state = state;
                (Ok(answer), notices)
            }
            Err(failure) => (Err(failure), Vec::new()),
        };
        let new_state = (self.state != before).then(|| self.state.clone());
        Ok(SimulatedCall { outcome, notices, new_state, cpu_ms, work, is_assumed, quarantine })
    }

    /// Returns the answer that a new instance gives. Adds the cost of finding it to `work`.
    fn answer<R: Debug>(
        &mut self,
        work: &mut u64,
        call: impl Fn(&mut LiveInstance, &mut u64) -> CallResult<(R, CallCost)>,
    ) -> Result<CallResult<(R, CallCost)>, KeepsState> {
        let mut reused = None;
        if let Some(WarmInstance { live, uses_left }) = &mut self.warm {
            *uses_left -= 1;
            match call(live, work) {
                Ok(answer) if *uses_left > 0 => return Ok(Ok(answer)),
                outcome => reused = outcome.ok(),
            }
        }
        self.warm = None;
        *work += INSTANCE_FUEL + self.start_fuel;
        let outcome = self.prepared.0.template.start(SETUP).and_then(|mut live| {
            self.start_fuel = live.spent.fuel;
            let answer = call(&mut live, work)?;
            if self.instance_use == InstanceUse::Reused {
                self.uses = (self.uses + 1).min(USES_MAX);
                self.warm = Some(WarmInstance { live, uses_left: self.uses });
            }
            Ok(answer)
        });
        // The generated types can't be compared, but their text can.
        let is_same = |old: &R| outcome.as_ref().is_ok_and(|(new, _)| format!("{old:?}") == format!("{new:?}"));
        if reused.is_some_and(|(old, _)| !is_same(&old)) { Err(KeepsState) } else { Ok(outcome) }
    }
}

impl FaultStreak {
    /// Returns the failure to assume, if this call is skipped.
    fn skip(&mut self) -> Option<PluginFailure> {
        self.skips_left = self.skips_left.checked_sub(1)?;
        self.faults = self.faults.saturating_add(1);
        Some(self.last.clone())
    }
}
