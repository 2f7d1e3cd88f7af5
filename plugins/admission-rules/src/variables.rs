//! The variables of an expression, and their values for one operation.

use std::fmt;

use cel::{
    common::{
        types::{CelBool, CelBytes, CelInt, CelList, CelString},
        value::{CowVal, Val},
    },
    context::VariableResolver,
};
use chrono::DateTime;
use kuorum_plugin_sdk::{
    KeyRange,
    admission::{Op, Request},
    host::delete_impact::Impact,
};
use serde::Deserialize;

use crate::{document::Document, time::Time};

/// The first key and the end of an operation's keys, as a list of bytes. No source can spell this name.
pub(crate) const KEYS: &str = "@keys";
pub(crate) const RANGE_HAS_NO_KEY: &str =
    "the rule's result depends on the key, and this is a range: delete single keys";

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Operation {
    Put,
    Delete,
    LeaseGrant,
}

impl Operation {
    pub(crate) const ALL: [Self; 3] = [Self::Put, Self::Delete, Self::LeaseGrant];

    pub(crate) fn of(op: &Op) -> Self {
        match op {
            Op::Put(_) => Self::Put,
            Op::Delete(_) => Self::Delete,
            Op::LeaseGrant(_) => Self::LeaseGrant,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::LeaseGrant => "lease-grant",
        }
    }
}

/// The keys of an operation. A lease grant has none.
pub(crate) fn keys_of(op: &Op) -> Option<KeyRange<'_>> {
    match op {
        Op::Put(put) => Some(KeyRange { key: &put.key, range_end: None }),
        Op::Delete(delete) => {
            let range_end = delete.range_end.as_deref().filter(|end| !end.is_empty());
            Some(KeyRange { key: &delete.key, range_end })
        }
        Op::LeaseGrant(_) => None,
    }
}

/// A type, as far as it is known before an expression runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Any,
    Bool,
    Bytes,
    List,
    Map,
    Null,
    Number,
    Optional,
    String,
    Timestamp,
    Duration,
    /// The name of a type, such as `int`.
    Name,
}

impl Type {
    pub(crate) fn may_be(self, other: Self) -> bool {
        self == other || self == Self::Any || other == Self::Any
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Any => "any value",
            Self::Bool => "a bool",
            Self::Bytes => "bytes",
            Self::List => "a list",
            Self::Map => "a map",
            Self::Null => "null",
            Self::Number => "a number",
            Self::Optional => "an optional",
            Self::String => "a string",
            Self::Timestamp => "a timestamp",
            Self::Duration => "a duration",
            Self::Name => "a type",
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variable {
    Operation,
    User,
    Roles,
    CertCn,
    Now,
    Key,
    Value,
    ValueText,
    ValueBytes,
    Object,
    Exists,
    OldValue,
    OldValueText,
    OldValueBytes,
    OldObject,
    Lease,
    IsRange,
    DeletedKeys,
    DeletedBytes,
    Ttl,
}

impl Variable {
    pub(crate) const ALL: [Self; 20] = {
        use Variable::*;
        [
            Operation,
            User,
            Roles,
            CertCn,
            Now,
            Key,
            Value,
            ValueText,
            ValueBytes,
            Object,
            Exists,
            OldValue,
            OldValueText,
            OldValueBytes,
            OldObject,
            Lease,
            IsRange,
            DeletedKeys,
            DeletedBytes,
            Ttl,
        ]
    };

    /// Its name, its type, and the operations that have it.
    fn declaration(self) -> (&'static str, Type, &'static [Operation]) {
        use Operation::*;
        match self {
            Self::Operation => ("operation", Type::String, &Operation::ALL),
            Self::User => ("user", Type::String, &Operation::ALL),
            Self::Roles => ("roles", Type::List, &Operation::ALL),
            Self::CertCn => ("cert_cn", Type::String, &Operation::ALL),
            Self::Now => ("now", Type::Timestamp, &Operation::ALL),
            Self::Key => ("key", Type::String, &[Put, Delete]),
            Self::Value => ("value", Type::Any, &[Put]),
            Self::ValueText => ("value_text", Type::String, &[Put]),
            Self::ValueBytes => ("value_bytes", Type::Number, &[Put]),
            Self::Object => ("object", Type::Any, &[Put]),
            Self::Exists => ("exists", Type::Bool, &[Put, Delete]),
            Self::OldValue => ("old_value", Type::Any, &[Put, Delete]),
            Self::OldValueText => ("old_value_text", Type::String, &[Put, Delete]),
            Self::OldValueBytes => ("old_value_bytes", Type::Number, &[Put, Delete]),
            Self::OldObject => ("old_object", Type::Any, &[Put, Delete]),
            Self::Lease => ("lease", Type::Number, &[Put]),
            Self::IsRange => ("is_range", Type::Bool, &[Delete]),
            Self::DeletedKeys => ("deleted_keys", Type::Number, &[Delete]),
            Self::DeletedBytes => ("deleted_bytes", Type::Number, &[Delete]),
            Self::Ttl => ("ttl", Type::Number, &[LeaseGrant]),
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|variable| variable.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        self.declaration().0
    }

    pub(crate) fn of_type(self) -> Type {
        self.declaration().1
    }

    pub(crate) fn exists_in(self, operation: Operation) -> bool {
        self.declaration().2.contains(&operation)
    }
}

/// The values of the variables for one operation.
pub(crate) struct Variables<'a, 'd> {
    pub(crate) request: &'a Request,
    pub(crate) op: &'a Op,
    /// A single key as text.
    pub(crate) key: Option<&'a str>,
    pub(crate) new: &'a Document<'d>,
    pub(crate) old: &'a Document<'d>,
    /// `None` if the expression does not count.
    pub(crate) deleted: Option<Result<Impact, String>>,
}

impl Variables<'_, '_> {
    /// The reason why an expression could not resolve `name`.
    pub(crate) fn why_missing(&self, name: &str) -> String {
        let name = if name == KEYS { Variable::Key.name() } else { name };
        Variable::named(name).and_then(|variable| self.get(variable).err()).unwrap_or_else(|| self.lacks(name))
    }

    fn lacks(&self, name: &str) -> String {
        format!("a {} has no `{name}`", Operation::of(self.op).name())
    }

    fn get<'b>(&'b self, variable: Variable) -> Result<CowVal<'b, 'b>, String> {
        let string = |text: &'b str| CowVal::owned(CelString::from(text));
        let int = |number: i64| CowVal::owned(CelInt::from(number));
        let count = |number: u64| int(number.try_into().unwrap_or(i64::MAX));
        let missing = || self.lacks(variable.name());
        let deleted = || self.deleted.clone().ok_or_else(missing)?;
        if !variable.exists_in(Operation::of(self.op)) {
            return Err(missing());
        }
        Ok(match (variable, self.op) {
            (Variable::Operation, op) => string(Operation::of(op).name()),
            (Variable::User, _) => string(self.request.user.as_deref().unwrap_or_default()),
            (Variable::Roles, _) => list(self.request.roles.iter().map(|role| string(role).into_owned()).collect()),
            (Variable::CertCn, _) => string(self.request.cert_cn.as_deref().unwrap_or_default()),
            (Variable::Now, _) => {
                CowVal::owned(Time::timestamp(DateTime::from_timestamp_millis(self.request.ctx.now_ms.cast_signed()))?)
            }
            (Variable::Key, _) => string(self.key.ok_or(RANGE_HAS_NO_KEY)?),
            (Variable::Value, _) => CowVal::Borrowed(self.new.json()?),
            (Variable::ValueText, _) => string(self.new.text()?),
            (Variable::ValueBytes, Op::Put(put)) => int(put.value_bytes.into()),
            (Variable::Object, _) => CowVal::Borrowed(self.new.object()?),
            (Variable::Exists, _) => CowVal::owned(CelBool::from(self.old.source.length()?.is_some())),
            (Variable::OldValue, _) => CowVal::Borrowed(self.old.json()?),
            (Variable::OldValueText, _) => string(self.old.text()?),
            (Variable::OldValueBytes, _) => count(self.old.source.length()?.unwrap_or(0)),
            (Variable::OldObject, _) => CowVal::Borrowed(self.old.object()?),
            (Variable::Lease, Op::Put(put)) => int(put.lease),
            (Variable::IsRange, _) => CowVal::owned(CelBool::from(self.key.is_none())),
            (Variable::DeletedKeys, _) => count(deleted()?.keys),
            (Variable::DeletedBytes, _) => count(deleted()?.bytes),
            (Variable::Ttl, Op::LeaseGrant(grant)) => int(grant.ttl_s),
            (Variable::ValueBytes | Variable::Lease | Variable::Ttl, _) => return Err(missing()),
        })
    }
}

impl VariableResolver for Variables<'_, '_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        if name == KEYS {
            let keys = keys_of(self.op)?;
            let bounds = [keys.key].into_iter().chain(keys.range_end);
            return Some(list(bounds.map(|bound| Box::new(CelBytes::from(bound)) as _).collect()));
        }
        self.get(Variable::named(name)?).ok()
    }
}

fn list<'b>(elements: Vec<Box<dyn Val + 'b>>) -> CowVal<'b, 'b> {
    CowVal::owned(CelList::from(elements))
}
