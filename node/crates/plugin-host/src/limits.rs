//! A plugin's resource limits: requested, effective, and the `ResourceLimiter` that enforces the memory limit.
//!
//! Fuel measures CPU work, the same on every machine. The deadline stops work that costs time but no fuel. Both are per
//! call. Memory is limited per instance, and for the instances of all plugins together.
//!
//! The defaults depend on a plugin's kind, and not on its language. They are low where a write waits for the call.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kuorum_base::machine::memory_bytes;
use serde::{Deserialize, Serialize};
use wasmtime::ResourceLimiter;

use super::PolicyKind;
use super::advice::Limit;
use crate::error::ManifestError;

/// The defaults of an admission plugin.
pub(super) const ADMISSION: PluginLimits = PluginLimits {
    // About 10 ms of a slow plugin, and 20 ms of a script. A check written in Rust uses a few thousand.
    fuel: 20_000_000,
    memory_bytes: 32 << 20,
    // Far longer than the fuel lasts, so that a plugin does not fail only because its thread was not scheduled.
    deadline_ms: 100,
};
/// The defaults of a compaction, quota or backup schedule plugin. They suffice for 10,000 backups in every language.
const PERIODIC: PluginLimits = PluginLimits { fuel: 2_000_000_000, memory_bytes: 128 << 20, deadline_ms: 5_000 };
/// The defaults of a backup target. One call may read the whole listing of a storage.
const BACKUP_TARGET: PluginLimits = PluginLimits { fuel: FUEL_MAX, deadline_ms: DEADLINE_MS_MAX, ..PERIODIC };

/// Some seconds. Interpreted languages need a hundred times the fuel of compiled ones.
pub(super) const FUEL_MAX: u64 = 5_000_000_000;
/// Components made from Python and JavaScript need 64 to 128 MiB.
pub(super) const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// All plugins together may use the memory of the machine or container, divided by this.
const MEMORY_DIVISOR: u64 = 4;
pub(super) const DEADLINE_MS_MAX: u32 = 10_000;

/// The budget of each setup call: start functions, `validate-config` and `configure`. Only for threads that may block.
pub(super) const SETUP: CallBudget = CallBudget { fuel: FUEL_MAX, deadline_ms: DEADLINE_MS_MAX };
/// The setup budget on an I/O worker, the same as for any call there.
pub(super) const SETUP_INLINE: CallBudget = ADMISSION.budget();

/// Elements of all tables of an instance. CPython has some 10,000.
pub(super) const TABLE_ELEMENTS_MAX: usize = 100_000;
/// Memory of a table element, which is a pointer.
const TABLE_ELEMENT_BYTES: usize = 8;
/// Core instances of one component. One that is composed of many libraries has about thirty.
pub(super) const CORE_INSTANCES_MAX: u32 = 64;
pub(super) const TABLES_MAX: u32 = 32;
pub(super) const MEMORIES_MAX: u32 = 8;

/// Limits that a manifest requests, or that an operator sets when loading a plugin. A missing limit means the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestedLimits {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fuel: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deadline_ms: Option<u32>,
}

impl RequestedLimits {
    /// Returns the limits that an operator sets. 0 means unset.
    pub fn set(fuel: u64, memory_bytes: u64, deadline_ms: u64) -> Self {
        let set = |limit: u64| (limit != 0).then_some(limit);
        Self {
            fuel: set(fuel),
            memory_bytes: set(memory_bytes),
            // A value that overflows is out of range anyway.
            deadline_ms: set(deadline_ms).map(|ms| u32::try_from(ms).unwrap_or(u32::MAX)),
        }
    }

    /// Returns these limits, and those of `other` where they are missing.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            fuel: self.fuel.or(other.fuel),
            memory_bytes: self.memory_bytes.or(other.memory_bytes),
            deadline_ms: self.deadline_ms.or(other.deadline_ms),
        }
    }

    /// The error names the limit that is out of range.
    pub(super) fn check(self) -> Result<(), ManifestError> {
        check_range("fuel", self.fuel, FUEL_MAX)?;
        check_range("memory_bytes", self.memory_bytes, MEMORY_BYTES_MAX)?;
        check_range("deadline_ms", self.deadline_ms.map(u64::from), DEADLINE_MS_MAX.into())
    }
}

/// The effective limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PluginLimits {
    /// Fuel of one call.
    pub fuel: u64,
    /// Memory of one instance.
    pub memory_bytes: u64,
    /// Wall time of one call.
    pub deadline_ms: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CallBudget {
    pub(super) fuel: u64,
    pub(super) deadline_ms: u32,
}

impl PluginLimits {
    /// Returns the effective limits of a plugin with these kinds.
    pub(super) fn resolve(requested: RequestedLimits, kinds: &[PolicyKind]) -> Self {
        let default = Self::default_of(kinds);
        Self {
            fuel: requested.fuel.unwrap_or(default.fuel),
            memory_bytes: requested.memory_bytes.unwrap_or(default.memory_bytes),
            deadline_ms: requested.deadline_ms.unwrap_or(default.deadline_ms),
        }
    }

    /// All kinds of a plugin share its limits. Admission decides, so that a second kind can't let it hold up writes.
    fn default_of(kinds: &[PolicyKind]) -> Self {
        if kinds.contains(&PolicyKind::Admission) {
            return ADMISSION;
        }
        if kinds.contains(&PolicyKind::BackupTarget) { BACKUP_TARGET } else { PERIODIC }
    }

    pub(super) const fn budget(&self) -> CallBudget {
        CallBudget { fuel: self.fuel, deadline_ms: self.deadline_ms }
    }
}

fn check_range(name: &str, requested: Option<u64>, max: u64) -> Result<(), ManifestError> {
    let Some(requested) = requested.filter(|requested| !(1..=max).contains(requested)) else { return Ok(()) };
    Err(ManifestError::Invalid(format!("limits.{name} is {requested}, and must be from 1 to {max}")))
}

/// The memory of all instances of a host, and its limit.
pub(super) struct TotalMemory {
    bytes_max: usize,
    bytes: AtomicUsize,
}

/// The error when the memory limit for all instances together is reached.
#[derive(Debug)]
pub(super) struct NoMemoryLeft {
    pub(super) bytes_max: usize,
}

impl fmt::Display for NoMemoryLeft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all plugins together may take {} MiB of memory", self.bytes_max >> 20)
    }
}

impl std::error::Error for NoMemoryLeft {}

impl TotalMemory {
    /// Allows a fraction of the memory that this process may use.
    pub(super) fn of_machine() -> Self {
        Self::new(usize::try_from(memory_bytes() / MEMORY_DIVISOR).unwrap_or(usize::MAX))
    }

    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: AtomicUsize::new(0) }
    }

    /// Checks that this many bytes are free, without reserving them.
    pub(super) fn check(&self, bytes: usize) -> Result<(), NoMemoryLeft> {
        let sum = self.sum(self.bytes.load(Ordering::Relaxed), bytes);
        sum.map(drop).ok_or(NoMemoryLeft { bytes_max: self.bytes_max })
    }

    /// Adds `bytes` to `taken`. `None` if the sum exceeds the limit.
    fn sum(&self, taken: usize, bytes: usize) -> Option<usize> {
        taken.checked_add(bytes).filter(|sum| *sum <= self.bytes_max)
    }

    fn take(&self, bytes: usize) -> Result<(), NoMemoryLeft> {
        let updated = self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, |taken| self.sum(taken, bytes));
        updated.map(drop).map_err(|_| NoMemoryLeft { bytes_max: self.bytes_max })
    }

    fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Counts the memory and table elements of one store, and refuses growth beyond the limits. Releases the memory from
/// the total when it is dropped with the store.
pub(super) struct StoreLimiter {
    total: Arc<TotalMemory>,
    memory_bytes_max: usize,
    /// The memory beyond that for the script engine's own tables.
    overhead_bytes: usize,
    memory_bytes: usize,
    table_elements: usize,
    /// The last refusal, for the text of the trap that usually follows.
    refused: Option<String>,
}

impl StoreLimiter {
    pub(super) fn new(limits: &PluginLimits, total: Arc<TotalMemory>) -> Self {
        let memory_bytes_max = usize::try_from(limits.memory_bytes).unwrap_or(usize::MAX);
        Self { total, memory_bytes_max, overhead_bytes: 0, memory_bytes: 0, table_elements: 0, refused: None }
    }

    pub(super) fn with_overhead(mut self, bytes: u64) -> Self {
        self.overhead_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns whether all plugins together use more than half of their memory limit.
    pub(super) fn is_memory_scarce(&self) -> bool {
        self.total.bytes.load(Ordering::Relaxed) > self.total.bytes_max / 2
    }

    pub(super) fn take_refusal(&mut self) -> Option<String> {
        self.refused.take()
    }
}

impl Drop for StoreLimiter {
    fn drop(&mut self) {
        self.total.release(self.memory_bytes + self.table_elements * TABLE_ELEMENT_BYTES);
    }
}

/// Returns whether the module's declared maximum allows this size. wasmtime checks that only after the limiter has
/// counted the growth.
fn is_allowed(desired: usize, max: Option<usize>) -> bool {
    max.is_none_or(|max| desired <= max)
}

impl ResourceLimiter for StoreLimiter {
    /// At the total limit this traps instead of failing the growth, so a plugin does not run on after a transient
    /// shortage.
    fn memory_growing(&mut self, current: usize, desired: usize, max: Option<usize>) -> wasmtime::Result<bool> {
        let bytes = self.memory_bytes.saturating_sub(current).saturating_add(desired);
        if bytes.saturating_sub(self.overhead_bytes) > self.memory_bytes_max {
            let (limit, advice) = (self.memory_bytes_max, Limit::Memory.advice(self.memory_bytes_max as u64));
            self.refused = Some(format!("it asked for {bytes} bytes of memory, and its limit is {limit} ({advice})"));
            return Ok(false);
        }
        if !is_allowed(desired, max) {
            return Ok(false);
        }
        self.total.take(bytes.saturating_sub(self.memory_bytes))?;
        self.memory_bytes = bytes;
        Ok(true)
    }

    fn table_growing(&mut self, current: usize, desired: usize, max: Option<usize>) -> wasmtime::Result<bool> {
        let elements = self.table_elements.saturating_sub(current).saturating_add(desired);
        if elements > TABLE_ELEMENTS_MAX {
            self.refused =
                Some(format!("it asked for {elements} table elements, and the limit is {TABLE_ELEMENTS_MAX}"));
            return Ok(false);
        }
        if !is_allowed(desired, max) {
            return Ok(false);
        }
        self.total.take(elements.saturating_sub(self.table_elements) * TABLE_ELEMENT_BYTES)?;
        self.table_elements = elements;
        Ok(true)
    }

    fn instances(&self) -> usize {
        CORE_INSTANCES_MAX as usize
    }

    fn tables(&self) -> usize {
        TABLES_MAX as usize
    }

    fn memories(&self) -> usize {
        MEMORIES_MAX as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operator_overrides_the_manifest_and_both_the_default() {
        let manifest = RequestedLimits { fuel: Some(5), memory_bytes: Some(1 << 20), deadline_ms: None };
        let operator = RequestedLimits { fuel: Some(7), ..RequestedLimits::default() };
        for (kind, deadline_ms) in [(PolicyKind::Admission, 100), (PolicyKind::BackupSchedule, 5_000)] {
            let limits = PluginLimits::resolve(operator.or(manifest), &[kind]);
            assert_eq!(limits, PluginLimits { fuel: 7, memory_bytes: 1 << 20, deadline_ms });
        }
    }

    #[test]
    fn a_second_kind_does_not_raise_the_limits_of_an_admission_plugin() {
        for kind in PolicyKind::ALL {
            assert_eq!(PluginLimits::resolve(RequestedLimits::default(), &[kind, PolicyKind::Admission]), ADMISSION);
        }
    }

    fn limiter(total: &Arc<TotalMemory>) -> StoreLimiter {
        StoreLimiter::new(&ADMISSION, Arc::clone(total))
    }

    #[test]
    fn all_instances_together_have_a_limit_and_give_back_their_memory() {
        let total = Arc::new(TotalMemory::new(3 << 20));
        let (mut one, mut other) = (limiter(&total), limiter(&total));
        assert!(one.memory_growing(0, 2 << 20, None).unwrap() && other.memory_growing(0, 1 << 20, None).unwrap());
        let refused = other.memory_growing(1 << 20, 2 << 20, None).unwrap_err();
        assert!(refused.is::<NoMemoryLeft>(), "{refused}");
        assert!(other.table_growing(0, 1, None).unwrap_err().is::<NoMemoryLeft>(), "tables take memory too");
        drop(one);
        assert!(other.memory_growing(1 << 20, 2 << 20, None).unwrap() && other.table_growing(0, 1, None).unwrap());
        drop(other);
        assert_eq!(total.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn growth_that_a_module_forbids_itself_does_not_count() {
        let mut limiter = limiter(&Arc::new(TotalMemory::new(2 << 20)));
        assert!(limiter.memory_growing(0, 1 << 20, Some(2 << 20)).unwrap());
        assert!(!limiter.memory_growing(1 << 20, 3 << 20, Some(2 << 20)).unwrap());
        assert!(limiter.table_growing(0, 10, Some(20)).unwrap() && !limiter.table_growing(10, 30, Some(20)).unwrap());
        assert_eq!((limiter.memory_bytes(), limiter.table_elements), (1 << 20, 10));
    }

    #[test]
    fn a_limit_beyond_the_greatest_is_named() {
        let requested = RequestedLimits { deadline_ms: Some(60_000), ..RequestedLimits::default() };
        let error = requested.check().unwrap_err().to_string();
        assert_eq!(error, "limits.deadline_ms is 60000, and must be from 1 to 10000");
        let none = RequestedLimits { fuel: Some(0), ..RequestedLimits::default() };
        assert!(none.check().unwrap_err().to_string().starts_with("limits.fuel is 0"));
    }
}
