//! Replaces the crate's comparisons, which round an integer to compare it with a double.

use std::cmp::Ordering;

use cel::{
    DeclarationError, Env,
    common::{
        ast::{CallExpr, Expr, operators},
        functions::Function,
        traits::Indexer,
        types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelOptional, CelUInt, DYN_TYPE},
        value::{CowVal, Val},
    },
};

use super::functions::{Outcome, failure};
use crate::number::{Number, all_equal, any_equal};

/// Each operator, with the name and the code of its replacement.
const COMPARISONS: [(&str, &str, Function); 7] = [
    (operators::EQUALS, "@eq", |args| answer(equal(&*args[0], &*args[1]))),
    (operators::NOT_EQUALS, "@ne", |args| answer(equal(&*args[0], &*args[1]).map(|is_equal| !is_equal))),
    (operators::LESS, "@lt", |args| answer(order(&*args[0], &*args[1]).map(Ordering::is_lt))),
    (operators::LESS_EQUALS, "@le", |args| answer(order(&*args[0], &*args[1]).map(Ordering::is_le))),
    (operators::GREATER, "@gt", |args| answer(order(&*args[0], &*args[1]).map(Ordering::is_gt))),
    (operators::GREATER_EQUALS, "@ge", |args| answer(order(&*args[0], &*args[1]).map(Ordering::is_ge))),
    (operators::IN, "@within", |args| answer(is_within(&*args[0], &*args[1]))),
];

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    COMPARISONS
        .into_iter()
        .try_for_each(|(_, name, function)| environment.add_overload(name, name, vec![DYN_TYPE, DYN_TYPE], function))
}

/// Leaves a comparison with a literal to the crate, which is faster, unless that is a large number.
pub(super) fn replace(call: &mut CallExpr) {
    let is_exact = call.args.iter().any(|operand| match &operand.expr {
        Expr::Literal(literal) => !number_of(&*literal.to_val()).is_some_and(Number::is_large),
        _ => false,
    });
    if !is_exact && let Some((_, name, _)) = COMPARISONS.iter().find(|(operator, ..)| *operator == call.func_name) {
        call.func_name = (*name).into();
    }
}

pub(super) fn number_of(value: &dyn Val) -> Option<Number> {
    let int = value.downcast_ref::<CelInt>().map(|int| Number::Integer((*int.inner()).into()));
    int.or_else(|| Some(Number::Integer((*value.downcast_ref::<CelUInt>()?.inner()).into())))
        .or_else(|| Some(Number::Double(*value.downcast_ref::<CelDouble>()?.inner())))
}

fn answer<'b, 'v>(result: Result<bool, impl ToString>) -> Outcome<'b, 'v> {
    Ok(CowVal::owned(CelBool::from(result.map_err(failure)?)))
}

fn order(a: &dyn Val, b: &dyn Val) -> Result<Ordering, String> {
    let order = match number_of(a).zip(number_of(b)) {
        Some((a, b)) => a.compare(b)?,
        None => a.as_comparer().and_then(|a| a.compare(b).ok()),
    };
    order.ok_or_else(|| format!("cannot compare {} and {}", a.get_type().name(), b.get_type().name()))
}

fn equal(a: &dyn Val, b: &dyn Val) -> Result<bool, &'static str> {
    if let Some(a) = number_of(a)
        && let Some(b) = number_of(b)
    {
        return Ok(a.compare(b)? == Some(Ordering::Equal));
    }
    if let Some(a) = a.downcast_ref::<CelList>()
        && let Some(b) = b.downcast_ref::<CelList>()
    {
        return Ok(a.len() == b.len() && all_equal(a.iter().zip(b.iter()).map(|(a, b)| equal(a.as_ref(), b.as_ref())))?);
    }
    if let Some(a) = a.downcast_ref::<CelMap>()
        && let Some(b) = b.downcast_ref::<CelMap>()
    {
        let pairs =
            a.inner().iter().map(|(key, a)| Indexer::get(b, key.inner()).map_or(Ok(false), |b| equal(a.as_ref(), &*b)));
        return Ok(a.len() == b.len() && all_equal(pairs)?);
    }
    if let Some(a) = a.downcast_ref::<CelOptional>().and_then(|optional| optional.option())
        && let Some(b) = b.downcast_ref::<CelOptional>().and_then(|optional| optional.option())
    {
        return equal(a, b);
    }
    Ok(a.equals(b))
}

fn is_within(element: &dyn Val, container: &dyn Val) -> Result<bool, String> {
    if let Some(list) = container.downcast_ref::<CelList>() {
        return Ok(any_equal(list.iter().map(|member| equal(member.as_ref(), element)))?);
    }
    number_of(element).map(Number::exact).transpose()?;
    let found = container.as_container().and_then(|container| container.contains(element).ok());
    found.ok_or_else(|| format!("cannot look for {} in {}", element.get_type().name(), container.get_type().name()))
}
