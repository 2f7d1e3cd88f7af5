//! Takes a full backup each day, and keeps the last seven days.

use kuorum_plugin_sdk::{
    Failure, Plugin,
    backup_schedule::{BackupSchedule, Input, Plan, Rules},
};

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Nightly {
    full: String,
    keep: String,
}

impl Plugin for Nightly {
    type Config = Self;

    fn new(config: Self) -> Result<Self, Failure> {
        Ok(config)
    }
}

impl BackupSchedule for Nightly {
    fn plan_backup(&mut self, input: &Input) -> Result<Plan, Failure> {
        Rules::new(&self.full, &self.keep).plan(input)
    }
}

kuorum_plugin_sdk::export!(Nightly: backup_schedule);

#[cfg(test)]
mod tests {
    use super::*;
    use kuorum_plugin_sdk::{
        Ctx,
        backup_schedule::{Action, Backup},
        testing,
    };

    fn two_o_clock(day: u64) -> u64 {
        (day * 24 + 2) * 3_600_000
    }

    fn backup(day: u64) -> Backup {
        Backup {
            id: format!("day-{day}"),
            base: None,
            revision: 1,
            taken_ms: two_o_clock(day),
            bytes: 1,
            verified: true,
        }
    }

    #[test]
    fn a_backup_is_due_at_two_and_seven_days_stay() {
        let mut nightly: Nightly = testing::plugin(r#"{"full": "daily at 02:00 in UTC", "keep": "7 daily"}"#);
        let mut plan = |now_ms| {
            let (ctx, existing) = (Ctx { now_ms, ..Ctx::default() }, (1..=8).map(backup).collect());
            nightly.plan_backup(&Input { ctx, existing, ..Input::default() }).map(|plan| (plan.action, plan.delete))
        };
        assert_eq!(plan(two_o_clock(9) - 1), Ok((Action::None, vec!["day-1".into()])));
        assert_eq!(plan(two_o_clock(9)), Ok((Action::Full, vec!["day-1".into()])));
    }
}
