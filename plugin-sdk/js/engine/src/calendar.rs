//! The functions for time: durations, local time, windows and backup rules.

use kuorum_plugin_sdk::bindings::host::kuorum::policy::{backup_rules, calendar};
use rquickjs::function::Opt;
use rquickjs::{Ctx, Error, Exception, Result, Value};

use crate::answers::Named;
use crate::host::NOW_MS;
use crate::inputs::Input as _;

/// Reads a duration such as `7d`.
pub(crate) fn duration_ms(duration: Value<'_>) -> Result<u64> {
    let text = duration.as_string().and_then(|text| text.to_string().ok()).unwrap_or_default();
    let expected = |_| Named("a duration", duration).expected("a text such as '90s', '30m', '12h', '7d' or '4w'");
    kuorum_plugin_sdk::ms(&text).map_err(expected)
}

pub(crate) fn local_time<'js>(js: Ctx<'js>, zone: Value<'js>, at: Opt<Value<'js>>) -> Result<Value<'js>> {
    calendar::local(&Named("the zone", zone).text()?, time_ms(&js, at)?).map_err(|why| refused(&js, &why))?.to_js(&js)
}

pub(crate) fn within<'js>(js: Ctx<'js>, window: Value<'js>, at: Opt<Value<'js>>) -> Result<bool> {
    calendar::within(&Named("the window", window).text()?, time_ms(&js, at)?).map_err(|why| refused(&js, &why))
}

pub(crate) fn backups<'js>(js: Ctx<'js>, rules: Value<'js>) -> Result<Value<'js>> {
    let [full, incremental, keep] = Named("the argument of backups", rules).fields(["full", "incremental", "keep"])?;
    let incremental = incremental.optional(Named::text)?.unwrap_or_default();
    backup_rules::plan(&full.text()?, &incremental, &keep.text()?).map_err(|why| refused(&js, &why))?.to_js(&js)
}

fn time_ms<'js>(js: &Ctx<'js>, Opt(at): Opt<Value<'js>>) -> Result<u64> {
    match at {
        Some(at) => Named("the time", at).integer(),
        None => NOW_MS.get().ok_or_else(|| refused(js, "there is no time outside a call: move this into the function")),
    }
}

fn refused(js: &Ctx<'_>, why: &str) -> Error {
    Exception::throw_message(js, why)
}
