//! A plugin as it was written for the release 1f2b27b0, with every form that the docs have hidden since.
//!
//! It must compile without a warning, with and without the feature `any-error`. Never change it to make a test pass.

#![deny(warnings)]

use kuorum_plugin_sdk::host::*;
use kuorum_plugin_sdk::*;

/// A macro of the plugin's own takes precedence over that of `std`.
macro_rules! println {
    ($text:expr) => {
        log::debug($text, &[("macro", "own")])
    };
}

struct Earlier;

impl Plugin for Earlier {
    type Config = NoConfig;

    fn new(_: NoConfig) -> Result<Self, Failure> {
        Ok(Self)
    }
}

impl compaction::Compaction for Earlier {
    fn plan_compaction(&mut self, input: &compaction::Input) -> Result<compaction::Plan, Failure> {
        println!("planning");
        metrics::observe_us("fsync", &[], input.p99_fsync_us.into());
        let now_ms = input.ctx.now_ms;
        if host::calendar::within("Sat,Sun", now_ms)? || host::calendar::local("UTC", now_ms)?.hour == 0 {
            return Ok(compaction::Plan::wait(ms("1h")?.try_into().unwrap_or(0), "not now"));
        }
        let compact_to = input.backup_floor.or(input.revision_ago("7d")?).or(input.revision_at(now_ms));
        let calls: u64 = input.state()?.unwrap_or(0);
        compaction::Plan { compact_to, defragment: Vec::new(), next_call_in_ms: 60_000, reason: "a week".into() }
            .with_state(&(calls + 1))
    }
}

impl quota::Quota for Earlier {
    fn evaluate(&mut self, input: &quota::Input) -> Result<quota::Decision, Failure> {
        let quota::Decision { alarm, limits, next_call_in_ms, reason } = quota::Decision::alarm(input.raised, 500, "");
        quota::Decision { alarm, limits, next_call_in_ms: 2 * next_call_in_ms, reason }
            .with_state(&input.state::<u8>()?)
    }
}

impl backup_schedule::BackupSchedule for Earlier {
    fn plan_backup(&mut self, input: &backup_schedule::Input) -> Result<backup_schedule::Plan, Failure> {
        use backup_schedule::{Action::*, *};

        let Plan { action, delete, next_call_in_ms, reason } = Plan::wait(1_000, "none");
        let action = match action {
            None => Incremental("base".into()),
            Incremental(base) => return Err(Failure::Internal(base)),
            Full => Full,
        };
        Plan { action, delete, next_call_in_ms, reason }.with_state(&input.state::<u8>()?)
    }
}

impl admission::Admission for Earlier {
    fn check(&mut self, _: &admission::Request) -> Result<admission::Verdict, Failure> {
        let failure = Failure::Transient(("busy".into(), request_leases::ttl_s(1).map_or(5, |_| 10)));
        match failure {
            Failure::Transient((text, delay_ms)) => Ok(admission::Verdict::Warn(format!("{text} for {delay_ms} ms"))),
            Failure::Permanent(_) | Failure::Internal(_) => Err(failure),
        }
    }
}

export!(Earlier: admission, backup_schedule, compaction, quota);

#[cfg(test)]
mod tests {
    use kuorum_plugin_sdk::testing::*;
    use kuorum_plugin_sdk::{admission::*, backup_schedule::BackupSchedule, compaction::*, quota::Quota};

    use super::*;

    #[test]
    fn it_decides_as_before() {
        let mut earlier: Earlier = plugin("{}");
        let input = Input { timeline: vec![Mark { revision: 9, at_ms: 0 }], backup_floor: None, ..Input::default() };
        assert_eq!(earlier.plan_compaction(&input), Ok(Plan { compact_to: Some(9), ..Plan::wait(60_000, "a week") }));
        assert_eq!(state::get().as_deref(), Some("1"));
        assert_eq!(testing::log::lines()[0].to_string(), "debug: planning macro=own");
        assert_eq!(earlier.evaluate(&Default::default()).unwrap().next_call_in_ms, 1_000);
        let action = earlier.plan_backup(&Default::default()).unwrap().action;
        assert_eq!(action, backup_schedule::Action::Incremental("base".into()));
        assert_eq!(earlier.check(&Request::default()), Ok(Verdict::Warn("busy for 5 ms".into())));
        assert_eq!(Failure::from(host::files::FsError::Io), Failure::Transient(("the disk fails".into(), 60_000)));
    }

    #[derive(Debug)]
    struct OwnError;

    impl std::fmt::Display for OwnError {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("own")
        }
    }

    impl std::error::Error for OwnError {}

    #[cfg(not(feature = "any-error"))]
    impl From<OwnError> for Failure {
        fn from(error: OwnError) -> Self {
            Self::Permanent(error.to_string())
        }
    }

    #[test]
    fn an_error_of_the_plugin_becomes_a_failure() {
        let failure = Failure::from(OwnError);
        assert_eq!(failure, Failure::Permanent("own".into()));
        #[cfg(not(feature = "any-error"))]
        assert!(Box::<dyn std::error::Error>::from(failure).is::<Failure>());
    }
}
