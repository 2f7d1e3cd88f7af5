//! The inputs of a script, as `kuorum.d.ts` declares them. Numbers of 64 bits are BigInts, and keys are strings.

use std::cell::RefCell;

use kuorum_plugin_sdk::admission::Space;
use kuorum_plugin_sdk::bindings::host::kuorum::policy::backup_rules::{Due, Outcome};
use kuorum_plugin_sdk::host::backup_status::VerifiedBackup;
use kuorum_plugin_sdk::host::calendar::LocalTime;
use kuorum_plugin_sdk::host::delete_impact::Impact;
use kuorum_plugin_sdk::host::kv_read::Kv;
use kuorum_plugin_sdk::{Ctx as CallContext, backup_schedule, compaction, quota};
use rquickjs::object::Property;
use rquickjs::{BigInt, Ctx, IntoJs, Object, Persistent, Result, Value};

thread_local! {
    /// The prototype of all records. It reports the read of an unknown field.
    pub(crate) static RECORD: RefCell<Option<Persistent<Object<'static>>>> = const { RefCell::new(None) };
}

pub(crate) fn record<'js>(js: &Ctx<'js>) -> Result<Object<'js>> {
    let prototype = RECORD.with_borrow(Clone::clone).expect("the prelude has run").restore(js)?;
    Object::new_proto(js.clone(), Some(&prototype))
}

/// Adds a field. An assignment would consult the proxy among the prototypes, which is slow.
pub(crate) fn define<'js>(object: &Object<'js>, name: &str, value: impl IntoJs<'js>) -> Result<()> {
    object.prop(name, Property::from(value).writable().enumerable().configurable())
}

pub(crate) trait Input {
    fn to_js<'js>(&self, js: &Ctx<'js>) -> Result<Value<'js>>;
}

/// Implements [`Input`] by an expression for each type.
macro_rules! scalars {
    (|$this:ident, $js:ident| $($type:ty => $value:expr,)+) => {$(
        impl Input for $type {
            fn to_js<'js>(&self, $js: &Ctx<'js>) -> Result<Value<'js>> {
                let $this = self;
                $value.into_js($js)
            }
        }
    )+};
}

/// Copies fields into an object.
macro_rules! fill {
    ($object:ident, $from:expr; $($field:ident $(as $name:ident)?),+) => {{
        $(define(&$object, [$(stringify!($name),)? stringify!($field)][0], $from.$field.to_js($object.ctx())?)?;)+
    }};
}
pub(crate) use fill;

macro_rules! records {
    ($($type:ty { $($fields:tt)+ })+) => {$(
        impl Input for $type {
            fn to_js<'js>(&self, js: &Ctx<'js>) -> Result<Value<'js>> {
                let object = record(js)?;
                fill!(object, self; $($fields)+);
                Ok(object.into_value())
            }
        }
    )+};
}

scalars! { |scalar, js|
    bool => scalar,
    u32 => scalar,
    u64 => BigInt::from_u64(js.clone(), *scalar)?,
    i64 => BigInt::from_i64(js.clone(), *scalar)?,
    String => scalar.as_str(),
    // The strict check takes far less fuel.
    Vec<u8> => &*str::from_utf8(scalar).map_or_else(|_| String::from_utf8_lossy(scalar), Into::into),
    Due => ["full", "incremental", "none"][*scalar as usize],
    quota::Alarm => ["none", "warn", "nospace"][*scalar as usize],
}

records! {
    CallContext { now_ms as nowMs, seed, revision, compact_revision as compactRevision, raft_term as raftTerm,
        raft_index as raftIndex, member, leader, policy_epoch as policyEpoch, deadline_ms as deadlineMs }
    Space { db_bytes as dbBytes, in_use_bytes as inUseBytes, quota_bytes as quotaBytes }
    Impact { keys, bytes }
    VerifiedBackup { revision, taken_ms as takenMs, age_ms as ageMs }
    Outcome { due as action, delete, next_call_in_ms as nextCallInMs, reason }
    Kv { key, value, create_revision as createRevision, mod_revision as modRevision, version, lease }
    compaction::Mark { revision, at_ms as atMs }
    compaction::LastRun { to, at_ms as atMs, took_ms as tookMs, freed_bytes as freedBytes }
    compaction::MemberSpace { member, leader, healthy, db_bytes as dbBytes, in_use_bytes as inUseBytes,
        disk_free_bytes as diskFreeBytes }
    compaction::Input { ctx, live_keys as liveKeys, versions, db_bytes as dbBytes,
        in_use_bytes as inUseBytes, quota_bytes as quotaBytes, writes_per_s as writesPerS,
        slowest_watcher as slowestWatcher, members, p99_write_us as p99WriteUs, p99_fsync_us as p99FsyncUs, last }
    quota::MemberUsage { member, db_bytes as dbBytes, in_use_bytes as inUseBytes, disk_free_bytes as diskFreeBytes }
    quota::PrefixUsage { prefix, keys, bytes }
    quota::Input { ctx, quota_bytes as quotaBytes, members, prefixes, growth_bytes_per_s as growthBytesPerS, raised }
    backup_schedule::Backup { id, base, revision, taken_ms as takenMs, bytes, verified }
    backup_schedule::Member { id as member, name, learner, build }
    backup_schedule::Input { ctx, db_bytes as dbBytes, writes_since_last as writesSinceLast }
}

impl Input for LocalTime {
    fn to_js<'js>(&self, js: &Ctx<'js>) -> Result<Value<'js>> {
        let (Self { year, month, day, hour, minute, second, weekday, offset_s }, object) = (*self, record(js)?);
        define(&object, "year", year)?;
        let parts = [
            ("month", month),
            ("day", day),
            ("hour", hour),
            ("minute", minute),
            ("second", second),
            ("weekday", weekday),
        ];
        parts.into_iter().try_for_each(|(name, number)| define(&object, name, number))?;
        define(&object, "offsetS", offset_s)?;
        Ok(object.into_value())
    }
}

impl<T: Input> Input for Option<T> {
    fn to_js<'js>(&self, js: &Ctx<'js>) -> Result<Value<'js>> {
        self.as_ref().map(|inner| inner.to_js(js)).transpose()?.into_js(js)
    }
}

impl<T: Input> Input for Vec<T> {
    fn to_js<'js>(&self, js: &Ctx<'js>) -> Result<Value<'js>> {
        self.iter().map(|element| element.to_js(js)).collect::<Result<Vec<_>>>()?.into_js(js)
    }
}
