//! The conversions and getters of timestamps and durations.

use cel::{
    DeclarationError, Env,
    common::{
        functions::Function,
        types::{CelInt, CelString, DURATION_TYPE, INT_TYPE, STRING_TYPE, TIMESTAMP_TYPE, Type},
        value::{CowVal, Val},
    },
};
use chrono::{DateTime, Datelike, NaiveDateTime, Timelike};

use super::functions::{Outcome, failure};
use crate::{
    budget,
    time::{self, SECOND_NS, Time},
};

/// The cost of parsing or printing.
const TEXT_FUEL: u64 = 3_000;
const FUEL_PER_BYTE: u64 = 300;
/// The cost of reading the rules of a named zone.
const ZONE_FUEL: u64 = 150_000;

const CONVERSIONS: [(&str, Type, Function); 8] = [
    ("timestamp", STRING_TYPE, |args| parse(&*args[0], Time::parse_timestamp)),
    ("timestamp", TIMESTAMP_TYPE, |mut args| Ok(args.swap_remove(0))),
    ("timestamp", INT_TYPE, |args| {
        let at = args[0].downcast_ref::<CelInt>().and_then(|seconds| DateTime::from_timestamp(*seconds.inner(), 0));
        Time::timestamp(at).map(CowVal::owned).map_err(failure)
    }),
    ("duration", STRING_TYPE, |args| parse(&*args[0], Time::parse_duration)),
    ("duration", DURATION_TYPE, |mut args| Ok(args.swap_remove(0))),
    ("string", TIMESTAMP_TYPE, |args| print(&*args[0])),
    ("string", DURATION_TYPE, |args| print(&*args[0])),
    ("int", TIMESTAMP_TYPE, |args| part(&args, |at| at.and_utc().timestamp())),
];

const TIMESTAMP_GETTERS: [(&str, Function); 10] = [
    ("getFullYear", |args| part(&args, |at| at.year().into())),
    ("getMonth", |args| part(&args, |at| at.month0().into())),
    ("getDate", |args| part(&args, |at| at.day().into())),
    ("getDayOfMonth", |args| part(&args, |at| at.day0().into())),
    ("getDayOfWeek", |args| part(&args, |at| at.weekday().num_days_from_sunday().into())),
    ("getDayOfYear", |args| part(&args, |at| at.ordinal0().into())),
    ("getHours", |args| part(&args, |at| at.hour().into())),
    ("getMinutes", |args| part(&args, |at| at.minute().into())),
    ("getSeconds", |args| part(&args, |at| at.second().into())),
    ("getMilliseconds", |args| part(&args, |at| at.and_utc().timestamp_subsec_millis().into())),
];

const DURATION_GETTERS: [(&str, Function); 4] = [
    ("getHours", |args| count(&*args[0], 3600 * SECOND_NS)),
    ("getMinutes", |args| count(&*args[0], 60 * SECOND_NS)),
    ("getSeconds", |args| count(&*args[0], SECOND_NS)),
    ("getMilliseconds", |args| count(&*args[0], SECOND_NS / 1000)),
];

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    environment.add_type(TIMESTAMP_TYPE)?;
    environment.add_type(DURATION_TYPE)?;
    for (name, from, function) in CONVERSIONS {
        environment.add_overload(name, &format!("{name} of {}", from.name()), vec![from], function)?;
    }
    for (name, function) in TIMESTAMP_GETTERS {
        environment.add_member_overload(name, name, TIMESTAMP_TYPE, vec![], function)?;
        environment.add_member_overload(
            name,
            &format!("{name} in zone"),
            TIMESTAMP_TYPE,
            vec![STRING_TYPE],
            function,
        )?;
    }
    DURATION_GETTERS.into_iter().try_for_each(|(name, function)| {
        environment.add_member_overload(name, &format!("{name} of duration"), DURATION_TYPE, vec![], function)
    })
}

/// Refuses a literal argument with which a function would always fail.
pub(super) fn check_literal(function: &str, text: &str) -> Result<(), &'static str> {
    match function {
        "timestamp" => Time::parse_timestamp(text).map(drop),
        "duration" => Time::parse_duration(text).map(drop),
        _ if TIMESTAMP_GETTERS.iter().any(|(name, _)| *name == function) => time::offset_at(text, 0).map(drop),
        _ => Ok(()),
    }
}

fn parse<'b, 'v>(text: &dyn Val, parser: fn(&str) -> Result<Time, &'static str>) -> Outcome<'b, 'v> {
    let text = text.downcast_ref::<CelString>().map_or("", CelString::inner);
    budget::spend(TEXT_FUEL + FUEL_PER_BYTE * text.len() as u64).map_err(failure)?;
    parser(text).map(CowVal::owned).map_err(failure)
}

fn print<'b, 'v>(time: &dyn Val) -> Outcome<'b, 'v> {
    budget::spend(TEXT_FUEL).map_err(failure)?;
    let time = time.downcast_ref::<Time>().ok_or_else(|| failure("a timestamp or a duration is needed"))?;
    Ok(CowVal::owned(CelString::from(time.to_string())))
}

fn part<'b, 'v>(arguments: &[CowVal<'b, 'v>], of: fn(NaiveDateTime) -> i64) -> Outcome<'b, 'v> {
    let Some(Time::Timestamp(at)) = arguments[0].downcast_ref() else { return Err(failure("a timestamp is needed")) };
    let zone = arguments.get(1).and_then(|zone| zone.downcast_ref::<CelString>()).map_or("UTC", CelString::inner);
    if zone != "UTC" && zone.starts_with(char::is_alphabetic) {
        budget::spend(ZONE_FUEL).map_err(failure)?;
    }
    let local = at.with_timezone(&time::offset_at(zone, at.timestamp()).map_err(failure)?).naive_local();
    Ok(CowVal::owned(CelInt::from(of(local))))
}

fn count<'b, 'v>(duration: &dyn Val, unit_ns: i64) -> Outcome<'b, 'v> {
    let Some(Time::Duration(nanoseconds)) = duration.downcast_ref() else {
        return Err(failure("a duration is needed"));
    };
    Ok(CowVal::owned(CelInt::from(nanoseconds / unit_ns)))
}
