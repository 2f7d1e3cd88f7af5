//! Alarms and limits, and the reasons that the operator reads.

use kuorum_plugin_sdk::{
    quota::{Alarm, Decision, Input, MemberUsage, PrefixLimit, Quota},
    testing,
};
use quota_forecast::Forecast;

/// A cluster whose fullest member uses `in_use_bytes` of a 1000-byte quota.
fn cluster(in_use_bytes: u64, growth_bytes_per_s: i64, raised: Alarm) -> Input {
    let member = |member, in_use_bytes| MemberUsage { member, db_bytes: 1000, in_use_bytes, disk_free_bytes: 0 };
    let members = vec![member(1, 10), member(2, in_use_bytes)];
    Input { members, quota_bytes: 1000, growth_bytes_per_s, raised, ..Input::default() }
}

fn decide(config: &str, input: &Input) -> Decision {
    let mut plugin: Forecast = testing::plugin(config);
    plugin.evaluate(input).expect("decisions have no way to fail")
}

#[track_caller]
fn check(config: &str, input: &Input, alarm: Alarm, reason: &str) {
    let decision = decide(config, input);
    assert_eq!((decision.alarm, decision.reason.as_str()), (alarm, reason));
}

#[test]
fn the_fullest_member_raises_the_alarms() {
    let config = r#"{"warn": {"quota_percent": 70}, "alarm": {"quota_percent": 90, "bytes": 850}}"#;
    check(config, &cluster(699, 5, Alarm::None), Alarm::None, "699 bytes are in use, and there is time");
    let warned = "700 bytes are in use, which is 70 percent of the quota";
    check(config, &cluster(700, 0, Alarm::None), Alarm::Warn, warned);
    check(config, &cluster(850, 0, Alarm::Warn), Alarm::Nospace, "850 bytes are in use");
    let without_quota = Input { quota_bytes: 0, ..cluster(800, 5, Alarm::None) };
    check(config, &without_quota, Alarm::None, "800 bytes are in use, and there is time");
}

#[test]
fn the_pace_raises_them_before() {
    let config = r#"{"warn": {"full_in_minutes": 5}, "alarm": {"full_in_minutes": 1}}"#;
    check(config, &cluster(100, 2, Alarm::None), Alarm::None, "100 bytes are in use, and there is time");
    check(config, &cluster(100, 3, Alarm::None), Alarm::Warn, "the quota is reached in 5 minutes at this pace");
    check(config, &cluster(100, 10, Alarm::Warn), Alarm::Nospace, "the quota is reached in 1 minutes at this pace");
    check(config, &cluster(100, -10, Alarm::None), Alarm::None, "100 bytes are in use, and there is time");
}

#[test]
fn an_alarm_ends_only_at_some_distance() {
    let config = r#"{"warn": {"quota_percent": 70, "full_in_minutes": 5}, "alarm": {"quota_percent": 90}}"#;
    let alarm = |in_use, growth, raised| decide(config, &cluster(in_use, growth, raised)).alarm;
    assert_eq!(alarm(650, 0, Alarm::None), Alarm::None);
    assert_eq!(alarm(600, 0, Alarm::Warn), Alarm::Warn);
    assert_eq!(alarm(599, 0, Alarm::Warn), Alarm::None);
    assert_eq!(alarm(800, 0, Alarm::Nospace), Alarm::Nospace);
    assert_eq!(alarm(799, 0, Alarm::Nospace), Alarm::Warn);
    assert_eq!(alarm(400, 1, Alarm::Warn), Alarm::Warn, "in ten minutes");
    assert_eq!(alarm(300, 1, Alarm::Warn), Alarm::None, "in eleven minutes");
}

#[test]
fn limits_are_fixed_or_a_part_of_the_quota() {
    let config = r#"{"warn": {"quota_percent": 70}, "limits": [
        {"prefix": "/a/", "max_keys": 3, "max_bytes": 500, "quota_percent": 40},
        {"prefix": "hex:00", "quota_percent": 10, "only_when_warned": true}]}"#;
    let a = PrefixLimit { prefix: b"/a/".to_vec(), max_keys: Some(3), max_bytes: Some(400) };
    let zero = PrefixLimit { prefix: vec![0], max_keys: None, max_bytes: Some(100) };
    let limits = |input: &Input| format!("{:?}", decide(config, input).limits);
    assert_eq!(limits(&cluster(100, 0, Alarm::None)), format!("{:?}", [&a]));
    assert_eq!(limits(&cluster(700, 0, Alarm::None)), format!("{:?}", [&a, &zero]));
    let without_quota = Input { quota_bytes: 0, ..cluster(700, 0, Alarm::None) };
    assert_eq!(limits(&without_quota), format!("{:?}", [PrefixLimit { max_bytes: Some(500), ..a }]));
    assert_eq!(decide(config, &without_quota).next_call_in().as_secs(), 10);
}

#[test]
fn a_wrong_configuration_is_told_by_field() {
    let errors = testing::config_errors::<Forecast>;
    assert_eq!(errors("{}"), [".: there is neither a threshold nor a limit"]);
    let many = r#"{"warn": {}, "alarm": {"quota_percent": 101}, "calm_percent": 51, "check_seconds": 0,
        "limits": [{"prefix": "/a/"}, {"prefix": "/b/", "quota_percent": 0}]}"#;
    assert_eq!(
        errors(many),
        [
            "warn: a threshold needs full_in_minutes, quota_percent or bytes",
            "alarm.quota_percent: from 1 to 100 percent",
            "calm_percent: from 0 to 50 percent",
            "limits[0]: a limit needs max_keys, max_bytes or quota_percent",
            "limits[1].quota_percent: from 1 to 100 percent",
            "check_seconds: from 1 to 3600 seconds",
        ]
    );
}
