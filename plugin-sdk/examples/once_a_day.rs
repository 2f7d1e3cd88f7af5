//! Compacts once in 24 hours, and keeps 1,000 revisions. Its state is the time of the last compaction.

use std::time::{Duration, SystemTime};

use kuorum_plugin_sdk::compaction::{Compaction, Input, Plan};
use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, host::plugin_state};

const DAY: Duration = Duration::from_hours(24);
const PAUSE: Duration = Duration::from_mins(1);

struct OnceADay;

impl Plugin for OnceADay {
    type Config = NoConfig;

    fn new(_: NoConfig) -> Result<Self, Failure> {
        Ok(Self)
    }
}

impl Compaction for OnceADay {
    fn plan_compaction(&mut self, input: &Input) -> Result<Plan, Failure> {
        let compacted: Option<SystemTime> = plugin_state::get()?;
        let is_recent = compacted.is_some_and(|time| input.ctx.now() < time + DAY);
        let to = input.ctx.revision - 1_000;
        if is_recent || to <= input.ctx.compact_revision.max(0) {
            return Ok(Plan::wait_for(PAUSE, "nothing is due"));
        }
        plugin_state::set(&input.ctx.now())?;
        Ok(Plan { compact_to: Some(to), ..Plan::wait_for(PAUSE, "the daily compaction") })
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
