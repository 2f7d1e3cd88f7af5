//! Compacts once in 24 hours, and keeps 1,000 revisions. Its state is the time of the last compaction.

use kuorum_plugin_sdk::compaction::{Compaction, Input, Plan};
use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, ms};

struct OnceADay;

impl Plugin for OnceADay {
    type Config = NoConfig;

    fn new(_: NoConfig) -> Result<Self, Failure> {
        Ok(Self)
    }
}

impl Compaction for OnceADay {
    fn plan_compaction(&mut self, input: &Input) -> Result<Plan, Failure> {
        let compacted_ms: u64 = input.state()?.unwrap_or(0);
        let to = input.ctx.revision - 1_000;
        if input.ctx.now_ms < compacted_ms + ms("1d")? || to <= input.ctx.compact_revision.max(0) {
            return Ok(Plan::wait(60_000, "nothing is due"));
        }
        Plan { compact_to: Some(to), ..Plan::wait(60_000, "the daily compaction") }.with_state(&input.ctx.now_ms)
    }
}

kuorum_plugin_sdk::export!(OnceADay: compaction);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_compacts_every_24_hours_once_there_is_enough_history() {
        let mut input = Input::default();
        let mut hours = Vec::new();
        for hour in 0..72 {
            if OnceADay.plan_compaction(&input).unwrap().compact_to.is_some() {
                hours.push(hour);
            }
            input.ctx.now_ms += 3_600_000;
            input.ctx.revision += 600;
        }
        assert_eq!(hours, [2, 26, 50]);
    }
}
