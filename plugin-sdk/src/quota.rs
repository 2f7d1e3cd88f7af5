//! Quota: is the cluster running out of space, and how much may each prefix hold?
//!
//! The host calls the plugin periodically, not for single writes. Prefix limits become replicated state that every member
//! enforces exactly.
//!
//! ```
#![doc = include_str!("../examples/tiny_quota.rs")]
//! ```

use std::time::Duration;

pub use crate::bindings::quota::exports::kuorum::policy::quota::{
    Alarm, Decision, Input, MemberUsage, PrefixLimit, PrefixUsage,
};
use crate::{
    Ctx, Failure, Plugin,
    bindings::quota::exports::kuorum::policy::quota::Guest,
    duration,
    export::{Adapter, Exported},
};

/// A plugin that monitors the cluster's space usage.
pub trait Quota: Plugin {
    /// Decides which alarm and which limits apply from now on, and when the host calls again.
    fn evaluate(&mut self, input: &Input) -> Result<Decision, Failure>;
}

impl<T: Exported + Quota> Guest for Adapter<T> {
    fn evaluate(input: Input) -> Result<Decision, Failure> {
        Self::ask(|plugin| plugin.evaluate(&input))
    }
}

impl Input {
    /// The bytes of a share of the quota, such as 0.8. `None` if there is no quota.
    ///
    /// # Panics
    /// Unless the fraction is from 0 to 1.
    #[track_caller]
    pub fn quota_share(&self, fraction: f64) -> Option<u64> {
        crate::units::quota_share(self.quota_bytes, fraction)
    }
}

impl Decision {
    /// A decision with an alarm, or [`Alarm::None`], and no prefix limits.
    pub fn new(alarm: Alarm, next_call_in: Duration, reason: impl Into<String>) -> Self {
        Self::alarm(alarm, duration::to_delay_ms(next_call_in), reason)
    }

    /// The earlier form of [`Decision::new`].
    #[doc(hidden)]
    pub fn alarm(alarm: Alarm, next_call_in_ms: u32, reason: impl Into<String>) -> Self {
        Self { alarm, limits: Vec::new(), next_call_in_ms, reason: reason.into() }
    }
}

impl Default for Input {
    /// A cluster for tests that has no members, a quota of two gigabytes, and no alarm.
    fn default() -> Self {
        Self {
            ctx: Ctx::default(),
            quota_bytes: 2 << 30,
            members: Vec::new(),
            prefixes: Vec::new(),
            growth_bytes_per_s: 0,
            raised: Alarm::None,
        }
    }
}
