//! The functions that `prelude.js` builds the script's globals from. The clock and random numbers come from the call's context.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use kuorum_plugin_sdk::Ctx as CallContext;
use kuorum_plugin_sdk::admission::{Op, Space};
use kuorum_plugin_sdk::backup_schedule::Backup;
use kuorum_plugin_sdk::bindings::host::kuorum::policy::{diagnostics, membership, state};
use kuorum_plugin_sdk::compaction::Mark;
use kuorum_plugin_sdk::host::delete_impact::{self, Impact};
use kuorum_plugin_sdk::host::kv_read::{self, Kv, ReadError, Scan};
use kuorum_plugin_sdk::host::log::{self, Level};
use kuorum_plugin_sdk::host::{backup_status, metrics, request_leases};
use rquickjs::function::Func;
use rquickjs::{Coerced, Ctx, Error, Exception, IntoJs as _, Object, Result, TypedArray, Value};

use crate::answers::Named;
use crate::inputs::{Input as _, define};
use crate::{calendar, kubernetes, request, slips};

/// The most that the host returns at once.
const ROWS_MAX: u32 = 1_000;

thread_local! {
    /// `None` until the first call.
    pub(crate) static NOW_MS: Cell<Option<u64>> = const { Cell::new(None) };
    static EXISTING: RefCell<Vec<Backup>> = const { RefCell::new(Vec::new()) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    static TIMELINE: RefCell<Vec<Mark>> = const { RefCell::new(Vec::new()) };
    pub(crate) static PLANNING: Cell<Option<Planning>> = const { Cell::new(None) };
}

/// A call that is not an admission check, and has the quota in its input.
#[derive(Clone, Copy)]
pub(crate) enum Planning {
    Compaction { quota_bytes: u64 },
    Quota { quota_bytes: u64 },
}

pub(crate) fn begin(ctx: &CallContext) {
    NOW_MS.set(Some(ctx.now_ms));
    RANDOM.set(ctx.seed);
}

pub(crate) fn set_timeline(marks: &[Mark]) {
    TIMELINE.set(marks.to_vec());
}

pub(crate) fn set_existing(backups: &[Backup]) {
    EXISTING.set(backups.to_vec());
}

fn revision_ago<'js>(js: Ctx<'js>, duration: Value<'js>) -> Result<Value<'js>> {
    revision_at(js, i128::from(NOW_MS.get().unwrap_or(0)) - i128::from(calendar::duration_ms(duration)?))
}

fn revision_at_time<'js>(js: Ctx<'js>, time: Value<'js>) -> Result<Value<'js>> {
    let ms: i128 = Named("the time", time).integer()?;
    // Durations, and times in seconds, are this small.
    if (1..i128::from(NOW_MS.get().unwrap_or(0) / 10)).contains(&ms) {
        slips::report(
            js.clone(),
            "revisionAt takes a Unix time in milliseconds: for an age, use revisionAgo".to_owned(),
        )?;
    }
    revision_at(js, ms)
}

fn revision_at(js: Ctx<'_>, ms: i128) -> Result<Value<'_>> {
    TIMELINE
        .with_borrow(|marks| marks.iter().rfind(|mark| i128::from(mark.at_ms) <= ms).map(|mark| mark.revision))
        .to_js(&js)
}

fn last_verified_backup(js: Ctx<'_>) -> Result<Value<'_>> {
    if !matches!(PLANNING.get(), Some(Planning::Compaction { .. })) && !request::is_current() {
        return Err(Exception::throw_type(&js, "only check and planCompaction can ask for the last verified backup"));
    }
    backup_status::last_verified().to_js(&js)
}

fn lease_ttl_s(js: Ctx<'_>, index: usize) -> Result<Value<'_>> {
    request::read(&js, |request| match request.ops.get(index) {
        Some(Op::Put(put)) => request_leases::ttl_s(put.lease).to_js(&js),
        Some(Op::Delete(_) | Op::LeaseGrant(_)) | None => None::<i64>.to_js(&js),
    })
}

fn quota_share<'js>(js: Ctx<'js>, fraction: Value<'js>) -> Result<Value<'js>> {
    let Some(fraction) = fraction.as_number().filter(|fraction| (0.0..=1.0).contains(fraction)) else {
        return Err(Named("a share of the quota", fraction).expected("a fraction from 0 to 1, such as 0.8"));
    };
    let quota_bytes = match PLANNING.get() {
        Some(Planning::Compaction { quota_bytes } | Planning::Quota { quota_bytes }) => quota_bytes,
        None if request::is_current() => request::read(&js, |request| Ok(request.space.quota_bytes))?,
        None => return Err(Exception::throw_type(&js, "only check, planCompaction and evaluate know the quota")),
    };
    Space { db_bytes: 0, in_use_bytes: 0, quota_bytes }.quota_share(fraction).to_js(&js)
}

/// The clock behind `Date`.
#[expect(unsafe_code, reason = "rquickjs's C code calls it by this name")]
#[unsafe(no_mangle)]
extern "C" fn __rquickjs_host_now_us() -> f64 {
    NOW_MS.get().unwrap_or(0) as f64 * 1_000.0
}

/// SplitMix64.
fn random() -> f64 {
    RANDOM.set(RANDOM.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
    let mix = |bits: u64, (shift, factor): (u32, u64)| (bits ^ (bits >> shift)).wrapping_mul(factor);
    let bits = [(30, 0xbf58_476d_1ce4_e5b9), (27, 0x94d0_49bb_1331_11eb), (31, 1)].into_iter().fold(RANDOM.get(), mix);
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}

pub(crate) fn natives<'js>(js: &Ctx<'js>, counts_deletes: bool) -> Result<Object<'js>> {
    let natives = Object::new(js.clone())?;
    natives.set("random", Func::new(random))?;
    natives.set("depth", Func::new(depth))?;
    natives.set("log", Func::new(write))?;
    natives.set("metric", Func::new(metric))?;
    natives.set("details", Func::new(request::details))?;
    natives.set("detail", Func::new(request::detail))?;
    natives.set("timeline", Func::new(|js: Ctx<'js>| TIMELINE.with_borrow(|marks| marks.to_js(&js))))?;
    natives.set("revisionAt", Func::new(revision_at_time))?;
    natives.set("revisionAgo", Func::new(revision_ago))?;
    natives.set("existing", Func::new(|js: Ctx<'js>| EXISTING.with_borrow(|backups| backups.to_js(&js))))?;
    natives.set("members", Func::new(|js: Ctx<'js>| membership::members().to_js(&js)))?;
    natives.set("state", Func::new(state::get))?;
    natives.set("setState", Func::new(|json: String| state::set(&json)))?;
    natives.set("ms", Func::new(|js: Ctx<'js>, text: Value<'js>| calendar::duration_ms(text)?.to_js(&js)))?;
    natives.set("localTime", Func::new(calendar::local_time))?;
    natives.set("within", Func::new(calendar::within))?;
    natives.set("backups", Func::new(calendar::backups))?;
    natives.set("lastVerifiedBackup", Func::new(last_verified_backup))?;
    natives.set("leaseTtlS", Func::new(lease_ttl_s))?;
    natives.set("quotaShare", Func::new(quota_share))?;
    natives.set("touches", Func::new(touches))?;
    natives
        .set("kubernetes", Func::new(|js: Ctx<'js>, index: u32| kubernetes::object(&js, &read_value(&js, index)?)))?;
    natives.set("slip", Func::new(slips::report))?;
    natives.set("warn", Func::new(|text: String| diagnostics::warn(0, &text)))?;
    natives.set("unknown", Func::new(slips::unknown))?;
    natives.set("absent", Func::new(slips::absent))?;
    natives.set(
        "guess",
        Func::new(|name: String, known: Vec<String>| {
            slips::guess(&name, &Vec::from_iter(known.iter().map(String::as_str)))
        }),
    )?;
    natives.set("value", Func::new(value))?;
    natives.set("key", Func::new(key))?;
    natives.set("get", Func::new(get))?;
    natives.set("scan", Func::new(scan))?;
    // Otherwise the host keeps no ranges, and would count nothing.
    if counts_deletes {
        natives.set("impact", Func::new(impact))?;
    }
    Ok(natives)
}

/// The deepest nesting in a JSON text.
fn depth(json: String) -> i32 {
    let (mut bytes, mut is_string, mut depth, mut deepest) = (json.bytes(), false, 0, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_string = !is_string,
            b'[' | b'{' if !is_string => (depth, deepest) = (depth + 1, deepest.max(depth + 1)),
            b']' | b'}' if !is_string => depth -= 1,
            _ => {}
        }
    }
    deepest
}

fn write(level: usize, text: String) {
    log::write([Level::Debug, Level::Info, Level::Warn, Level::Error][level], &text, &[]);
}

fn metric(kind: String, name: String, value: Value<'_>, labels: BTreeMap<String, Coerced<String>>) -> Result<()> {
    let (labels, value) =
        (Vec::from_iter(labels.iter().map(|(name, text)| (name.as_str(), text.as_str()))), Named("the value", value));
    match kind.as_str() {
        "count" => metrics::count(&name, &labels, value.integer()?),
        "gauge" => metrics::gauge(&name, &labels, value.integer()?),
        _ => metrics::observe_us(&name, &labels, value.integer()?),
    }
    Ok(())
}

fn value<'js>(js: Ctx<'js>, index: u32, as_text: bool) -> Result<Value<'js>> {
    let value = read_value(&js, index)?;
    if as_text { value.to_js(&js) } else { bytes(&js, &value) }
}

fn touches<'js>(js: Ctx<'js>, index: usize, prefix: Value<'js>) -> Result<bool> {
    let prefix = Named("the prefix", prefix).key()?;
    request::read(&js, |request| Ok(request.ops.get(index).is_some_and(|op| op.touches(prefix))))
}

fn read_value(js: &Ctx<'_>, index: u32) -> Result<Vec<u8>> {
    request::read(js, |request| {
        request.value(index as usize).map_err(|_| Exception::throw_type(js, "only a put has a value"))
    })
}

fn key<'js>(js: Ctx<'js>, index: usize) -> Result<Value<'js>> {
    request::read(&js, |request| match request.ops.get(index) {
        Some(Op::Put(put)) => bytes(&js, &put.key),
        Some(Op::Delete(delete)) => bytes(&js, &delete.key),
        Some(Op::LeaseGrant(_)) | None => Err(Exception::throw_type(&js, "a lease grant has no key")),
    })
}

/// A copy on QuickJS's heap. A buffer of Rust's would leak when the snapshot is restored.
fn bytes<'js>(js: &Ctx<'js>, bytes: &[u8]) -> Result<Value<'js>> {
    TypedArray::<u8>::new_copy(js.clone(), bytes)?.into_js(js)
}

fn row<'js>(js: &Ctx<'js>, kv: &Kv) -> Result<Object<'js>> {
    let row: Object = kv.to_js(js)?.get()?;
    define(&row, "rawKey", bytes(js, &kv.key)?)?;
    define(&row, "rawValue", bytes(js, &kv.value)?)?;
    Ok(row)
}

fn get<'js>(js: Ctx<'js>, key: Value<'js>) -> Result<Option<Object<'js>>> {
    kv_read::get(Named("the key", key).key()?).map_err(|error| unread(&js, error))?.map(|kv| row(&js, &kv)).transpose()
}

fn scan<'js>(js: Ctx<'js>, prefix: Value<'js>, options: Value<'js>) -> Result<Vec<Object<'js>>> {
    let [after, limit, keys_only] = Named("the second argument", options).fields(["after", "limit", "keysOnly"])?;
    let (prefix, after) = (Named("the prefix", prefix).key()?, after.optional(Named::key)?);
    let (limit, Coerced(keys_only)) = (limit.optional(Named::integer)?.unwrap_or(ROWS_MAX), keys_only.1.get()?);
    let rows = kv_read::scan(Scan { prefix: &prefix, after: after.as_deref(), limit, keys_only });
    rows.map_err(|error| unread(&js, error))?.iter().map(|kv| row(&js, kv)).collect()
}

fn unread(js: &Ctx<'_>, error: ReadError) -> Error {
    let text = match error {
        ReadError::Denied => {
            "denied: the prefix must be in the manifest's kv_read and granted with --kv-read; a guard may not scan"
        }
        ReadError::TooLarge => "too-large: the value is above the limit for a read",
        ReadError::Budget => "budget: this call has read too much",
        ReadError::Compacted => "compacted: the revision of this call is gone",
    };
    Exception::throw_message(js, text)
}

fn impact<'js>(js: Ctx<'js>, limit: Value<'js>, index: Option<u32>) -> Result<Value<'js>> {
    let [keys, bytes] =
        Named("the limit", limit).fields(["keys", "bytes"])?.map(|field| field.optional(Named::integer));
    let limit = Impact { keys: keys?.unwrap_or(u64::MAX), bytes: bytes?.unwrap_or(u64::MAX) };
    request::read(&js, |_| {
        index.map_or_else(|| delete_impact::of_all(limit), |index| delete_impact::of(index, limit)).to_js(&js)
    })
}
