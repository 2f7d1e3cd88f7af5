//! The functions that an expression may call: their types, their cost, and those that the crate does not provide.

use std::{collections::BTreeMap, sync::Arc};

use cel::{
    Context, Env, ExecutionError, FunctionContext,
    common::{
        types::{CelBool, CelBytes, CelList, CelString, DYN_TYPE, STRING_TYPE},
        value::CowVal,
    },
};
use kuorum_plugin_sdk::{KeyRange, Prefix};

use super::{
    calendar, compare,
    meter::{self, Meter},
};
use crate::{
    pattern::Pattern,
    variables::{RANGE_HAS_NO_KEY, Type},
};

/// The function name in errors whose message is complete.
pub(super) const OWN: &str = "@";
/// `key.startsWith(prefix)`, which also has a result for most ranges. No source can spell a name with `@`.
pub(super) const KEYS_START_WITH: &str = "@startsWith";

/// Compiled regular expressions, by their source.
pub(super) type Patterns = BTreeMap<String, Pattern>;
pub(super) type Outcome<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

/// The syntax of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// `f(a, b)`
    Global,
    /// `a.f(b)`
    Member,
    Both,
}

pub(super) struct Function {
    pub(super) name: &'static str,
    pub(super) style: Style,
    /// Each overload's parameters, the receiver first.
    pub(super) overloads: &'static [&'static [Type]],
    pub(super) result: Type,
    /// The payment for its arguments.
    pub(super) meter: Meter,
}

/// The functions whose cost is bounded. Others of the crate, such as `format`, are left out.
pub(super) const FUNCTIONS: &[Function] = {
    use Meter::*;
    use Style::*;
    use Type::*;
    const DATE: &[&[Type]] = &[&[Timestamp], &[Timestamp, String]];
    const CLOCK: &[&[Type]] = &[&[Timestamp], &[Timestamp, String], &[Duration]];
    const fn row(
        name: &'static str,
        style: Style,
        overloads: &'static [&[Type]],
        result: Type,
        meter: Meter,
    ) -> Function {
        Function { name, style, overloads, result, meter }
    }
    &[
        row("size", Both, &[&[String], &[Bytes], &[List], &[Map]], Number, Peek),
        row("contains", Member, &[&[String, String]], Bool, Scalar),
        row("startsWith", Member, &[&[String, String]], Bool, Scalar),
        row("endsWith", Member, &[&[String, String]], Bool, Scalar),
        row("matches", Both, &[&[String, String]], Bool, Peek),
        row("lowerAscii", Member, &[&[String]], String, Copy),
        row("upperAscii", Member, &[&[String]], String, Copy),
        row("trim", Member, &[&[String]], String, Copy),
        row("charAt", Member, &[&[String, Number]], String, Copy),
        row("substring", Member, &[&[String, Number], &[String, Number, Number]], String, Copy),
        row("indexOf", Member, &[&[String, String], &[String, String, Number]], Number, Product),
        row("lastIndexOf", Member, &[&[String, String], &[String, String, Number]], Number, Product),
        row("replace", Member, &[&[String, String, String], &[String, String, String, Number]], String, Product),
        row("join", Member, &[&[List], &[List, String]], String, Product),
        row("split", Member, &[&[String, String], &[String, String, Number]], List, Split),
        row("int", Global, &[&[Number], &[String], &[Timestamp]], Number, Integer),
        row("uint", Global, &[&[Number], &[String]], Number, Integer),
        row("double", Global, &[&[Number], &[String]], Number, Copy),
        row("bool", Global, &[&[Bool], &[String]], Bool, Copy),
        row("string", Global, &[&[Number], &[String], &[Bytes], &[Bool], &[Timestamp], &[Duration]], String, Copy),
        row("bytes", Global, &[&[String], &[Bytes]], Bytes, Copy),
        row("timestamp", Global, &[&[String], &[Number], &[Timestamp]], Timestamp, Scalar),
        row("duration", Global, &[&[String], &[Duration]], Duration, Scalar),
        row("getFullYear", Member, DATE, Number, Scalar),
        row("getMonth", Member, DATE, Number, Scalar),
        row("getDate", Member, DATE, Number, Scalar),
        row("getDayOfMonth", Member, DATE, Number, Scalar),
        row("getDayOfWeek", Member, DATE, Number, Scalar),
        row("getDayOfYear", Member, DATE, Number, Scalar),
        row("getHours", Member, CLOCK, Number, Scalar),
        row("getMinutes", Member, CLOCK, Number, Scalar),
        row("getSeconds", Member, CLOCK, Number, Scalar),
        row("getMilliseconds", Member, CLOCK, Number, Scalar),
        row("type", Global, &[&[Any]], Name, Peek),
        row("dyn", Global, &[&[Any]], Any, Peek),
        row("hasValue", Member, &[&[Optional]], Bool, Peek),
        row("value", Member, &[&[Optional]], Any, Copy),
        row("or", Member, &[&[Optional, Optional]], Optional, Copy),
        row("orValue", Member, &[&[Optional, Any]], Any, Copy),
    ]
};

pub(super) fn named(name: &str) -> Option<&'static Function> {
    FUNCTIONS.iter().find(|function| function.name == name)
}

/// The functions, which all expressions of an instance share.
pub(crate) fn environment() -> Arc<Env> {
    let mut environment = Env::stdlib();
    let declared = environment.add_extension(cel::extensions::strings).and_then(|()| {
        environment.add_overload(KEYS_START_WITH, KEYS_START_WITH, vec![DYN_TYPE, STRING_TYPE], keys_start_with)?;
        calendar::declare(&mut environment)?;
        compare::declare(&mut environment)?;
        meter::declare(&mut environment)
    });
    declared.expect("each function is declared once");
    Arc::new(environment)
}

/// The context of one expression. The crate's own `matches` would compile its pattern for each call.
pub(super) fn context(environment: &Arc<Env>, patterns: Patterns) -> Context<'static, 'static> {
    type Closure = Box<dyn for<'b, 'v> Fn(&mut FunctionContext<'b, 'v>) -> Outcome<'b, 'v> + Send + Sync>;
    let matches: Closure = Box::new(move |call| {
        let mut texts = call.this.iter().chain(&call.args).map(|operand| operand.downcast_ref::<CelString>());
        let subject = texts.next().flatten().ok_or_else(|| failure("matches needs a string"))?;
        let pattern = texts.next().flatten().and_then(|source| patterns.get(source.inner()));
        let Pattern { regex, cost } = pattern.expect("the check compiled each pattern");
        cost.pay(subject).map_err(failure)?;
        Ok(CowVal::owned(CelBool::from(regex.is_match(subject))))
    });
    let mut context = Context::with_env(Arc::clone(environment));
    context.add_function("matches", matches).expect("the crate is built without its own");
    context
}

pub(crate) fn failure(message: impl ToString) -> ExecutionError {
    ExecutionError::function_error(OWN, message)
}

/// True if all keys of the operation start with the prefix, and false if none does.
fn keys_start_with<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Outcome<'b, 'v> {
    let bounds = arguments[0].downcast_ref::<CelList>().map_or(&[][..], CelList::inner);
    let bound = |at: usize| Some(bounds.get(at)?.downcast_ref::<CelBytes>()?.inner());
    let keys = KeyRange { key: bound(0).unwrap_or_default(), range_end: bound(1) };
    let prefix = Prefix(arguments[1].downcast_ref::<CelString>().map_or("", CelString::inner).into());
    match (prefix.covers(keys), prefix.overlaps(keys)) {
        (false, true) => Err(failure(RANGE_HAS_NO_KEY)),
        (covers, _) => Ok(CowVal::owned(CelBool::from(covers))),
    }
}
