//! Warns before the cluster is full, raises the alarm in time, and limits usage per prefix. README.md has the configuration.

mod config;

use std::time::Duration;

use kuorum_plugin_sdk::{
    Failure, FieldError, Plugin,
    quota::{Alarm, Decision, Input, PrefixLimit, Quota},
};

use config::{Config, Limit, Threshold};

/// The plugin. It holds only its rules. The host passes the current alarm with each call.
pub struct Forecast(Config);

impl Plugin for Forecast {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self(config))
    }
}

impl Quota for Forecast {
    fn evaluate(&mut self, input: &Input) -> Result<Decision, Failure> {
        let (warns, is_full) = match input.raised {
            Alarm::None => (false, false),
            Alarm::Warn => (true, false),
            Alarm::Nospace => (true, true),
        };
        let fullest = input.members.iter().map(|member| member.in_use_bytes).max().unwrap_or(0);
        let space = Space { quota: input.quota_bytes, in_use: fullest, growth: input.growth_bytes_per_s };
        let reason = |threshold: Option<Threshold>, is_raised| {
            let calm_percent = if is_raised { self.0.calm_percent } else { 0 };
            threshold.and_then(|threshold| space.reason(threshold, is_raised, calm_percent))
        };
        let (alarm, reason) = match (reason(self.0.alarm, is_full), reason(self.0.warn, warns)) {
            (Some(reason), _) => (Alarm::Nospace, reason),
            (None, Some(reason)) => (Alarm::Warn, reason),
            (None, None) => (Alarm::None, format!("{fullest} bytes are in use, and there is time")),
        };
        let limits = self.0.limits.iter().filter(|limit| alarm != Alarm::None || !limit.only_when_warned);
        let limits = limits.filter_map(|limit| limit_of(limit, input.quota_bytes)).collect();
        Ok(Decision { limits, ..Decision::new(alarm, Duration::from_secs(self.0.check_seconds.into()), reason) })
    }
}

/// The space of the fullest member, in bytes.
struct Space {
    /// 0 if there is no quota.
    quota: u64,
    in_use: u64,
    /// Bytes per second.
    growth: i64,
}

impl Space {
    /// Why the threshold is reached. `None` if it is not. A raised alarm clears with hysteresis: a margin of
    /// `calm_percent` of the quota, and twice the time.
    fn reason(&self, threshold: Threshold, is_raised: bool, calm_percent: u8) -> Option<String> {
        let in_use = self.in_use;
        // The margin must stay below the threshold, or an alarm would never clear.
        let is_beyond = |most: u64| in_use >= most - part(self.quota, calm_percent).min(most / 2);
        let most = threshold.quota_percent.filter(|_| self.quota > 0).map(|percent| part(self.quota, percent));
        if most.is_some_and(is_beyond) {
            let percent = u128::from(in_use) * 100 / u128::from(self.quota);
            return Some(format!("{in_use} bytes are in use, which is {percent} percent of the quota"));
        }
        if threshold.bytes.is_some_and(is_beyond) {
            return Some(format!("{in_use} bytes are in use"));
        }
        let minutes = self.minutes_left()?;
        let least = u64::from(threshold.full_in_minutes?) * if is_raised { 2 } else { 1 };
        (minutes <= least).then(|| format!("the quota is reached in {minutes} minutes at this pace"))
    }

    /// The time until the quota is reached. `None` if it is never reached at this growth rate.
    fn minutes_left(&self) -> Option<u64> {
        let growth = u64::try_from(self.growth).ok().filter(|growth| *growth > 0 && self.quota > 0)?;
        Some(self.quota.saturating_sub(self.in_use) / growth / 60)
    }
}

/// Converts a limit for the host. `None` if the limit is a fraction of the quota and the quota is disabled.
fn limit_of(limit: &Limit, quota: u64) -> Option<PrefixLimit> {
    let share = limit.quota_percent.filter(|_| quota > 0).map(|percent| part(quota, percent));
    let max_bytes = limit.max_bytes.into_iter().chain(share).min();
    let is_any = max_bytes.is_some() || limit.max_keys.is_some();
    is_any.then(|| PrefixLimit { prefix: limit.prefix.0.clone(), max_keys: limit.max_keys, max_bytes })
}

fn part(whole: u64, percent: u8) -> u64 {
    let part = u128::from(whole) * u128::from(percent) / 100;
    u64::try_from(part).unwrap_or(u64::MAX)
}

kuorum_plugin_sdk::export!(Forecast: quota);
