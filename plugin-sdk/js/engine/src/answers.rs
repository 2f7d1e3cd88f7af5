//! Reads what a script returns. A misspelled field or an inexact number is an error, and never a default.
//!
//! `prelude.js` has passed on the state of a result already.

use kuorum_plugin_sdk::admission::{Code, Verdict};
use kuorum_plugin_sdk::backup_schedule::{self, Action};
use kuorum_plugin_sdk::compaction;
use kuorum_plugin_sdk::host::notices::{self, Severity};
use kuorum_plugin_sdk::quota::{Alarm, Decision, PrefixLimit};
use rquickjs::{Coerced, Error, Exception, Function, Object, Result, Type, TypedArray, Value};

const NEXT_CALL_MS_DEFAULT: u32 = 60_000;
/// `Number.MAX_SAFE_INTEGER`.
const EXACT_MAX: f64 = 9_007_199_254_740_991.0;

/// A value from the script, and its name for errors.
pub(crate) struct Named<'js>(pub(crate) &'static str, pub(crate) Value<'js>);

impl<'js> Named<'js> {
    pub(crate) fn expected(&self, what: &str) -> Error {
        let Self(name, value) = self;
        let found = match value.type_of() {
            Type::Promise => "a promise: a script can't wait, so leave out async".to_owned(),
            Type::Array => "an array".to_owned(),
            _ => value.get::<Coerced<String>>().map_or_else(|_| value.type_name().to_owned(), |text| text.0),
        };
        Exception::throw_type(value.ctx(), &format!("{name} must be {what}, and is {found:.80}"))
    }

    pub(crate) fn integer<T: std::str::FromStr>(self) -> Result<T> {
        let is_exact = self.1.is_big_int() || self.1.as_number().is_some_and(|number| number.abs() <= EXACT_MAX);
        let digits = is_exact.then(|| self.1.get::<Coerced<String>>()).transpose()?;
        digits
            .and_then(|digits| digits.0.parse().ok())
            .ok_or_else(|| self.expected("a BigInt or a safe integer within its range"))
    }

    pub(crate) fn text(self) -> Result<String> {
        self.1.as_string().and_then(|text| text.to_string().ok()).ok_or_else(|| self.expected("a well-formed string"))
    }

    /// Reads text for people. It may quote a client's value, so a lone surrogate must not fail the call.
    fn message(self) -> Result<String> {
        let text = self.1.as_string().ok_or_else(|| self.expected("a string"))?;
        text.to_string()
            .or_else(|_| text.ctx().eval::<Function, _>("text => text.toWellFormed()")?.call((text.clone(),)))
    }

    pub(crate) fn key(self) -> Result<Vec<u8>> {
        match TypedArray::<u8>::from_value(self.1.clone()) {
            Ok(array) => (0..u32::try_from(array.len()).unwrap_or(0)).map(|at| array.as_object().get(at)).collect(),
            Err(_) => self.text().map(String::into_bytes),
        }
    }

    fn choice<T: Clone>(self, choices: &[(&str, T)]) -> Result<T> {
        let text = self.1.as_string().and_then(|text| text.to_string().ok());
        let chosen = choices.iter().find(|(name, _)| Some(*name) == text.as_deref()).map(|(_, value)| value.clone());
        chosen.ok_or_else(|| {
            self.expected(&Vec::from_iter(choices.iter().map(|(name, _)| format!("{name:?}"))).join(" or "))
        })
    }

    fn list<T>(self, read: impl Fn(Self) -> Result<T>) -> Result<Vec<T>> {
        let array = self.1.as_array().ok_or_else(|| self.expected("an array"))?;
        array.iter().map(|item| read(Self(self.0, item?))).collect()
    }

    pub(crate) fn optional<T>(self, read: impl FnOnce(Self) -> Result<T>) -> Result<Option<T>> {
        (!self.1.is_undefined() && !self.1.is_null()).then(|| read(self)).transpose()
    }

    /// Reads an object that has no other fields than these.
    pub(crate) fn fields<const N: usize>(self, names: [&'static str; N]) -> Result<[Self; N]> {
        let shape = || format!("{{ {} }}", names.join(", "));
        let object: &Object =
            self.1.as_object().filter(|_| self.1.type_of() == Type::Object).ok_or_else(|| self.expected(&shape()))?;
        if let Some(unknown) = object.keys::<String>().flatten().find(|key| !names.contains(&key.as_str())) {
            return Err(Exception::throw_type(
                object.ctx(),
                &format!(
                    "{} has the field {unknown:.60}, which is none of {}{}",
                    self.0,
                    shape(),
                    crate::slips::guess(&unknown, &names)
                ),
            ));
        }
        // Reading a field that the configuration lacks would be a slip.
        let value = |name: &&str| {
            if object.contains_key(*name)? { object.get(*name) } else { Ok(Value::new_undefined(object.ctx().clone())) }
        };
        let values = names.iter().map(value).collect::<Result<Vec<Value>>>()?;
        Ok(std::array::from_fn(|at| Self(names[at], values[at].clone())))
    }
}

pub(crate) fn verdict(answer: Value<'_>) -> Result<Verdict> {
    if answer.is_undefined() {
        return Ok(Verdict::Allow);
    }
    let [deny, code, warn] = Named("the result of check", answer).fields(["deny", "code", "warn"])?;
    if deny.1.is_undefined() && code.1.is_undefined() && !warn.1.is_undefined() {
        return warn.message().map(Verdict::Warn);
    }
    let codes = [
        ("permission-denied", Code::PermissionDenied),
        ("invalid-argument", Code::InvalidArgument),
        ("failed-precondition", Code::FailedPrecondition),
        ("resource-exhausted", Code::ResourceExhausted),
    ];
    Ok(Verdict::deny(code.optional(|field| field.choice(&codes))?.unwrap_or(Code::InvalidArgument), deny.message()?))
}

pub(crate) fn compaction(answer: Value<'_>, plugin: &str) -> Result<compaction::Plan> {
    let [to, members, next, reason, notice, _state] = Named("the result of planCompaction", answer).fields([
        "compactTo",
        "defragment",
        "nextCallInMs",
        "reason",
        "notice",
        "state",
    ])?;
    raise_all(notice, plugin)?;
    Ok(compaction::Plan {
        compact_to: to.optional(Named::integer)?,
        defragment: members.optional(|field| field.list(Named::integer))?.unwrap_or_default(),
        next_call_in_ms: next.optional(Named::integer)?.unwrap_or(NEXT_CALL_MS_DEFAULT),
        reason: reason.optional(Named::message)?.unwrap_or_default(),
    })
}

pub(crate) fn quota(answer: Value<'_>, plugin: &str) -> Result<Decision> {
    let [alarm, limits, next, reason, notice, _state] = Named("the result of evaluate", answer).fields([
        "alarm",
        "limits",
        "nextCallInMs",
        "reason",
        "notice",
        "state",
    ])?;
    raise_all(notice, plugin)?;
    let limit = |limit: Named<'_>| {
        let [prefix, keys, bytes] = limit.fields(["prefix", "maxKeys", "maxBytes"])?;
        Ok(PrefixLimit {
            prefix: prefix.key()?,
            max_keys: keys.optional(Named::integer)?,
            max_bytes: bytes.optional(Named::integer)?,
        })
    };
    Ok(Decision {
        alarm: alarm.choice(&[("none", Alarm::None), ("warn", Alarm::Warn), ("nospace", Alarm::Nospace)])?,
        limits: limits.optional(|field| field.list(limit))?.unwrap_or_default(),
        next_call_in_ms: next.optional(Named::integer)?.unwrap_or(NEXT_CALL_MS_DEFAULT),
        reason: reason.optional(Named::message)?.unwrap_or_default(),
    })
}

pub(crate) fn backups(answer: Value<'_>, plugin: &str) -> Result<backup_schedule::Plan> {
    let [action, base, delete, next, reason, notice, _state] = Named("the result of planBackup", answer).fields([
        "action",
        "base",
        "delete",
        "nextCallInMs",
        "reason",
        "notice",
        "state",
    ])?;
    raise_all(notice, plugin)?;
    let action = action.choice(&[("none", Some(Action::None)), ("full", Some(Action::Full)), ("incremental", None)])?;
    Ok(backup_schedule::Plan {
        action: action
            .map_or_else(|| base.optional(Named::text).map(|base| Action::Incremental(base.unwrap_or_default())), Ok)?,
        delete: delete.optional(|field| field.list(Named::text))?.unwrap_or_default(),
        next_call_in_ms: next.optional(Named::integer)?.unwrap_or(NEXT_CALL_MS_DEFAULT),
        reason: reason.optional(Named::message)?.unwrap_or_default(),
    })
}

/// Passes on a notice, or an array of them. One without a name has that of the plugin.
fn raise_all(notice: Named<'_>, plugin: &str) -> Result<()> {
    if notice.1.is_array() { notice.list(|notice| raise(notice, plugin)).map(drop) } else { raise(notice, plugin) }
}

fn raise(notice: Named<'_>, plugin: &str) -> Result<()> {
    // `isLate && 'text'` gives false.
    if notice.1.is_undefined() || notice.1.is_null() || notice.1.as_bool() == Some(false) {
        return Ok(());
    }
    if notice.1.is_string() {
        return notice.message().map(|text| notices::raise(plugin, Severity::Warning, &text));
    }
    let [name, severity, text] = notice.fields(["name", "severity", "text"])?;
    let severities = [("info", Severity::Info), ("warning", Severity::Warning), ("critical", Severity::Critical)];
    let severity = severity.optional(|field| field.choice(&severities))?.unwrap_or(Severity::Warning);
    notices::raise(name.optional(Named::text)?.as_deref().unwrap_or(plugin), severity, &text.message()?);
    Ok(())
}
