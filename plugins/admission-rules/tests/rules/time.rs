//! Timestamps and durations.

use super::*;

#[test]
fn expressions_calculate_with_time() {
    for expression in [
        "now == timestamp('2009-02-14T00:31:30.12+01:00') && string(now) == '2009-02-13T23:31:30.12Z'",
        "int(now) == 1234567890 && now - timestamp(1234567890) == duration('120ms') && timestamp(now) in [now]",
        "timestamp(value.at) > now && timestamp(value.at) <= now + duration(value.ttl)",
        "duration('1h') + now - duration('60m') == now && dyn(now) - dyn(now) == duration('0')",
        "[now.getFullYear(), now.getMonth(), now.getDate(), now.getDayOfMonth()] == [2009, 1, 13, 12]",
        "[now.getDayOfWeek(), now.getDayOfYear(), now.getSeconds(), now.getMilliseconds()] == [5, 43, 30, 120]",
        "timestamp('2026-07-01T10:00:00Z').getHours('Europe/Berlin') == 12",
        "timestamp('2026-01-01T10:00:00Z').getHours('Europe/Berlin') == 11",
        "now.getHours('UTC') == 23 && now.getDate('+01:00') == 14 && now.getMinutes('-00:30') == 1",
        "duration('1.5h').getMinutes() == 90 && duration('1h1s') - duration('.5s') > duration('1h')",
        "string(duration('-1µs')) == '-0.000001s' && string(duration('1m') + duration('40s')) == '100s'",
        "type(now) == google.protobuf.Timestamp && type(now - now) == google.protobuf.Duration",
    ] {
        let mut rules = rule(expression);
        let ops = vec![put("k", r#"{"at": "2009-02-14T00:00:00Z", "ttl": "1h"}"#)];
        let mut request = Request { ops, ..Request::default() };
        request.ctx.now_ms = 1_234_567_890_120;
        let verdict = rules.check(&request);
        assert!(matches!(verdict, Ok(Verdict::Allow)), "{expression}: {verdict:?}");
    }
}

#[test]
fn a_bad_time_has_no_result() {
    for text in ["", "-", "1", "h", ".s", "1d", "1h ", "1h-1m", "1.2.3s", "1e3s", "9999999h", "é"] {
        check(&mut rule("duration(value_text) != duration('7s')"), put("k", text), "a duration is written");
    }
    for text in ["2023-02-29T00:00:00Z", "2016-12-31T23:59:60Z", "2020-01-01", "9999-12-31T23:59:59Z"] {
        check(&mut rule("timestamp(value_text) + duration('1s') != now"), put("k", text), "(a timestamp is");
    }
    for expression in
        ["value < now", "value + now > now", "now - value < now", "value.getHours() == 0", "dyn(now) * 2 > 0"]
    {
        check(&mut rule(expression), put("k", "1"), "must be true (");
    }
}

#[test]
fn a_mistake_about_time_is_found_at_load() {
    for (expression, expected) in [
        ("now.getHours('Europe/Pariss') < 17", "column 14: a time zone is a name such as"),
        ("now + duration('7d') > now", "a duration is written"),
        ("now < timestamp('2030-01-01')", "a timestamp is written"),
        ("now + now > now", "`+` does not apply to a timestamp and a timestamp"),
        ("now - now > 5", "`>` does not apply to a duration and a number"),
    ] {
        check_mistake(json!({"rules": [{"expression": expression}]}), expected);
    }
}
