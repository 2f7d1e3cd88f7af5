//! Compaction: how much history may be discarded, and which member defragments?
//!
//! The host calls the plugin periodically. Whatever a plan says, the host never compacts above the
//! applied revision, keeps a minimum of history, and defragments one member at a time, the leader last.
//!
//! ```
#![doc = include_str!("../examples/tiny_compaction.rs")]
//! ```

pub use crate::bindings::compaction::exports::kuorum::policy::compaction::{Input, LastRun, Mark, MemberSpace, Plan};
use crate::{
    Ctx, Failure, Plugin, Revision,
    bindings::compaction::exports::kuorum::policy::compaction::Guest,
    export::{Adapter, Exported},
};

/// A plugin that plans compactions.
pub trait Compaction: Plugin {
    /// Plans what to compact and defragment now, and when the host calls again. The host enforces its own bounds on the plan.
    fn plan_compaction(&mut self, input: &Input) -> Result<Plan, Failure>;
}

impl<T: Exported + Compaction> Guest for Adapter<T> {
    fn plan_compaction(input: Input) -> Result<Plan, Failure> {
        Self::ask(|plugin| plugin.plan_compaction(&input))
    }
}

impl Input {
    /// The newest revision that the timeline has up to a Unix time. `None` if it does not reach back so far.
    pub fn revision_at(&self, at_ms: u64) -> Option<Revision> {
        self.timeline.iter().rfind(|mark| mark.at_ms <= at_ms).map(|mark| mark.revision)
    }

    /// The same for a [duration](crate::ms) before now, such as `7d`. Fails if the duration can't be read.
    pub fn revision_ago(&self, duration: &str) -> Result<Option<Revision>, Failure> {
        Ok(self.ctx.now_ms.checked_sub(crate::ms(duration)?).and_then(|at_ms| self.revision_at(at_ms)))
    }

    /// The bytes of a share of the quota, such as 0.8. `None` if there is no quota.
    ///
    /// # Panics
    /// Unless the fraction is from 0 to 1.
    #[track_caller]
    pub fn quota_share(&self, fraction: f64) -> Option<u64> {
        crate::units::quota_share(self.quota_bytes, fraction)
    }
}

impl Plan {
    /// A plan that changes nothing and schedules the next call.
    pub fn wait(next_call_in_ms: u32, reason: impl Into<String>) -> Self {
        Self { compact_to: None, defragment: Vec::new(), next_call_in_ms, reason: reason.into() }
    }
}

impl Default for Input {
    /// An idle, empty store of one member for tests.
    fn default() -> Self {
        Self {
            ctx: Ctx::default(),
            timeline: Vec::new(),
            live_keys: 0,
            versions: 0,
            db_bytes: 0,
            in_use_bytes: 0,
            quota_bytes: 2 << 30,
            writes_per_s: 0,
            slowest_watcher: None,
            backup_floor: None,
            members: Vec::new(),
            p99_write_us: 0,
            p99_fsync_us: 0,
            last: None,
        }
    }
}
