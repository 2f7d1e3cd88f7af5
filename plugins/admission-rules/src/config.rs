//! The rules as an operator writes them, and compiled.

use std::{fmt, marker::PhantomData, sync::Arc};

use cel::Env;
use kuorum_plugin_sdk::{
    FieldError, Prefix,
    admission::{Code, Op},
};
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_json::value::RawValue;

use crate::{
    expression::{self, Expression},
    schema::Schema,
    text::brief,
    variables::{Operation, Variable, keys_of},
};

/// The maximum number of rules, and of schemas. Every operation is compared with all their prefixes.
const RULES_MAX: usize = 256;
/// These leave room for the key and the reason in a message of 1 KiB.
const NAME_BYTES_MAX: usize = 64;
const MESSAGE_BYTES_MAX: usize = 256;

/// A configuration. It is compiled as it is read, because the SDK both validates and constructs for each instance.
#[derive(Deserialize)]
#[serde(from = "Object<WrittenConfig>")]
pub struct Config {
    pub(crate) rules: Vec<Rule<Expression>>,
    pub(crate) schemas: Vec<Rule<Schema>>,
    pub(crate) errors: Vec<FieldError>,
}

/// An expression or a schema, with when it applies and what a violation does.
pub(crate) struct Rule<Check> {
    pub(crate) name: String,
    prefix: Prefix,
    operations: Vec<Operation>,
    pub(crate) check: Check,
    pub(crate) message: Option<String>,
    pub(crate) action: Action,
    pub(crate) code: Code,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    #[default]
    Deny,
    Warn,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenConfig {
    #[serde(default)]
    rules: Vec<Object<WrittenRule>>,
    #[serde(default)]
    schemas: Vec<Object<WrittenSchema>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRule {
    name: Option<String>,
    #[serde(default)]
    prefix: Prefix,
    operations: Option<Vec<Operation>>,
    expression: String,
    message: Option<String>,
    #[serde(default)]
    action: Action,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenSchema {
    name: Option<String>,
    prefix: Prefix,
    schema: Box<RawValue>,
    message: Option<String>,
    #[serde(default)]
    action: Action,
}

/// A struct that must be written as an object. serde would also read its fields from an array, and `[]` as the defaults.
struct Object<T>(T);

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        reader.deserialize_map(ObjectVisitor(PhantomData)).map(Self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(members))
    }
}

/// A field of a rule, and what is wrong with it.
type Mistake = (&'static str, String);

impl<Check> Rule<Check> {
    /// A range matches if it overlaps the prefix.
    pub(crate) fn matches(&self, op: &Op) -> bool {
        self.operations.contains(&Operation::of(op)) && keys_of(op).is_none_or(|keys| self.prefix.overlaps(keys))
    }
}

impl From<Object<WrittenConfig>> for Config {
    fn from(Object(written): Object<WrittenConfig>) -> Self {
        let environment = expression::environment();
        let mut compiler = Compiler::default();
        let rules = written.rules.into_iter().map(|Object(mut rule)| (rule.name.take(), rule)).collect();
        let rules = compiler.list("rules", rules, |name, rule| rule.compile(name, &environment));
        let schemas = written.schemas.into_iter().map(|Object(mut schema)| (schema.name.take(), schema)).collect();
        let schemas = compiler.list("schemas", schemas, |name, schema| schema.compile(name));
        Self { rules, schemas, errors: compiler.errors }
    }
}

#[derive(Default)]
struct Compiler {
    names: Vec<String>,
    errors: Vec<FieldError>,
}

impl Compiler {
    /// Compiles rules, which come with their names. One without a name gets its place, such as `rules[0]`.
    fn list<Written, Check>(
        &mut self,
        field: &str,
        list: Vec<(Option<String>, Written)>,
        compile: impl Fn(String, Written) -> Result<Rule<Check>, Mistake>,
    ) -> Vec<Rule<Check>> {
        if list.len() > RULES_MAX {
            self.errors.push(FieldError::new(field, format!("{} are more than {RULES_MAX}", list.len())));
            return Vec::new();
        }
        let mut rules = Vec::new();
        for (at, (name, written)) in list.into_iter().enumerate() {
            let place = format!("{field}[{at}]");
            let intro = name.as_ref().map_or(String::new(), |name| format!("rule {:?}: ", brief(name)));
            let name = name.unwrap_or_else(|| place.clone());
            match self.add_name(&name).and_then(|()| compile(name, written)) {
                Ok(rule) => rules.push(rule),
                Err((field, why)) => self.errors.push(FieldError::new(format!("{place}.{field}"), intro + &why)),
            }
        }
        rules
    }

    fn add_name(&mut self, name: &str) -> Result<(), Mistake> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(("name", format!("a name has 1 to {NAME_BYTES_MAX} bytes")));
        }
        if self.names.iter().any(|taken| taken == name) {
            return Err(("name", "another rule has this name".into()));
        }
        self.names.push(name.into());
        Ok(())
    }
}

impl WrittenRule {
    fn compile(self, name: String, environment: &Arc<Env>) -> Result<Rule<Expression>, Mistake> {
        let check = Expression::compile(&self.expression, environment).map_err(|why| ("expression", why))?;
        let operations = match self.operations {
            Some(listed) => check_operations(&check, &listed).map(|()| listed).map_err(|why| ("operations", why))?,
            None => default_operations(&check).map_err(|why| ("expression", why))?,
        };
        if operations.contains(&Operation::LeaseGrant) && !self.prefix.0.is_empty() {
            return Err(("prefix", "a lease grant has no key: give it a rule without a prefix".into()));
        }
        let checks_value = [Variable::Value, Variable::ValueText, Variable::ValueBytes, Variable::Object]
            .iter()
            .any(|variable| check.uses(*variable));
        let code = if checks_value { Code::InvalidArgument } else { Code::PermissionDenied };
        let one_line = || brief(self.expression.split_whitespace().collect::<Vec<_>>().join(" "));
        let message = bounded(self.message)?.or_else(|| Some(format!("{} must be true", one_line())));
        Ok(Rule { name, prefix: self.prefix, operations, check, message, action: self.action, code })
    }
}

impl WrittenSchema {
    fn compile(self, name: String) -> Result<Rule<Schema>, Mistake> {
        let check = Schema::compile(self.schema.get()).map_err(|why| ("schema", why))?;
        let (operations, message) = (vec![Operation::Put], bounded(self.message)?);
        Ok(Rule {
            name,
            prefix: self.prefix,
            operations,
            check,
            message,
            action: self.action,
            code: Code::InvalidArgument,
        })
    }
}

fn bounded(message: Option<String>) -> Result<Option<String>, Mistake> {
    match message {
        Some(text) if text.len() > MESSAGE_BYTES_MAX => {
            Err(("message", format!("it has more than {MESSAGE_BYTES_MAX} bytes")))
        }
        message => Ok(message),
    }
}

/// Puts and deletes, as far as they have the expression's variables. Lease grants only if the expression is about them.
fn default_operations(expression: &Expression) -> Result<Vec<Operation>, String> {
    let tells_apart = expression.uses(Variable::Operation);
    let has_leases = expression.uses(Variable::Ttl) || (tells_apart && expression.names_lease_grants);
    let candidates = Operation::ALL.into_iter().filter(|operation| has_leases || *operation != Operation::LeaseGrant);
    let has_variables = |operation| expression.variables().iter().all(|variable| variable.exists_in(operation));
    let operations: Vec<_> = candidates.filter(|operation| tells_apart || has_variables(*operation)).collect();
    if operations.is_empty() {
        return Err("no operation has all its variables: split the rule, or test `operation` first".into());
    }
    Ok(operations)
}

fn check_operations(expression: &Expression, listed: &[Operation]) -> Result<(), String> {
    if listed.is_empty() {
        return Err("name put, delete or lease-grant, or leave the field out".into());
    }
    for variable in expression.variables() {
        let is_guarded =
            expression.uses(Variable::Operation) && listed.iter().any(|operation| variable.exists_in(*operation));
        if let Some(operation) = listed.iter().find(|operation| !is_guarded && !variable.exists_in(**operation)) {
            return Err(format!("a {} has no `{}`", operation.name(), variable.name()));
        }
    }
    Ok(())
}
