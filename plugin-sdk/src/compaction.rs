//! Compaction: how much history may be discarded, and which member defragments?
//!
//! The host calls the plugin periodically. Whatever a plan says, the host never compacts above the
//! applied revision, keeps a minimum of history, and defragments one member at a time, the leader last.
//!
//! ```
#![doc = include_str!("../examples/tiny_compaction.rs")]
//! ```

use std::time::{Duration, SystemTime};

pub use crate::bindings::compaction::exports::kuorum::policy::compaction::{Input, LastRun, Mark, MemberSpace, Plan};
use crate::{
    Ctx, Failure, Plugin, Revision,
    bindings::compaction::exports::kuorum::policy::compaction::Guest,
    duration,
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
    /// The newest revision that the timeline has up to a time. `None` if it does not reach back so far.
    pub fn revision_at_time(&self, time: SystemTime) -> Option<Revision> {
        self.revision_at(duration::to_unix_ms(time)?)
    }

    /// The newest revision in the timeline that has at least this age. A compaction to it keeps that much history.
    pub fn revision_older_than(&self, age: Duration) -> Option<Revision> {
        self.revision_at_time(self.ctx.now().checked_sub(age)?)
    }

    /// The 99th percentile of the slowest member's write latency in the last minute. Zero without writes.
    pub fn p99_write(&self) -> Duration {
        Duration::from_micros(self.p99_write_us.into())
    }

    /// The 99th percentile of the leader's fsync latency in the last minute. Zero without fsyncs.
    pub fn p99_fsync(&self) -> Duration {
        Duration::from_micros(self.p99_fsync_us.into())
    }

    /// The earlier form of [`Input::revision_at_time`].
    #[doc(hidden)]
    pub fn revision_at(&self, at_ms: u64) -> Option<Revision> {
        self.timeline.iter().rfind(|mark| mark.at_ms <= at_ms).map(|mark| mark.revision)
    }

    /// The earlier form of [`Input::revision_older_than`].
    #[doc(hidden)]
    pub fn revision_ago(&self, duration: &str) -> Result<Option<Revision>, Failure> {
        Ok(self.revision_older_than(duration::parse(duration)?))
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

impl Mark {
    /// The time at which the store had the revision.
    pub fn at(&self) -> SystemTime {
        duration::from_unix_ms(self.at_ms)
    }
}

impl LastRun {
    /// The time at which the compaction was proposed.
    pub fn at(&self) -> SystemTime {
        duration::from_unix_ms(self.at_ms)
    }

    /// How long the compaction took on the leader. Zero while it runs.
    pub fn took(&self) -> Duration {
        Duration::from_millis(self.took_ms.into())
    }
}

impl Plan {
    /// A plan that changes nothing and schedules the next call.
    pub fn wait_for(next_call_in: Duration, reason: impl Into<String>) -> Self {
        Self::wait(duration::to_delay_ms(next_call_in), reason)
    }

    /// The earlier form of [`Plan::wait_for`].
    #[doc(hidden)]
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
