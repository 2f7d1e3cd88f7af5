//! Makes an expression pay the [budget] for its work. The crate has no limit of its own.
//!
//! An operand whose size decides the cost of a step is wrapped in a call that pays, and then returns the operand. `a + b`
//! becomes `@copy(a, 1) + @copy(b, 1)`. A macro pays for all its iterations before the first.

use std::mem;

use cel::{
    DeclarationError, Env, IdedExpr,
    common::{
        ast::{CallExpr, EntryExpr, Expr, LiteralValue, operators},
        functions::Function,
        types::{CelBytes, CelDouble, CelInt, CelList, CelMap, CelOptional, CelString, DYN_TYPE, INT_TYPE},
        value::{CowVal, Val},
    },
};

use super::{
    check::string_of,
    compare,
    functions::{self, KEYS_START_WITH, Outcome, failure},
};
use crate::budget::{self, Exceeded};

/// The cost of a node of the tree, apart from the size of its operands.
const LITERAL_FUEL: u64 = 400;
const STEP_FUEL: u64 = 2_000;
/// The cost of reading or copying a part of a value.
const ELEMENT_FUEL: u64 = 600;
const ELEMENT_BYTES: u64 = 56;
const MAP_BYTES: u64 = 120;
const FUEL_PER_BYTE: u64 = 40;
/// The cost of sorting, for each key of a map.
const SORT_FUEL: u64 = 3_000;

/// The work that a step does on an operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Meter {
    /// Reads a string, but not the elements of a list or a map.
    Peek,
    /// Reads a string, and fails on a list or a map.
    Scalar,
    /// Like `Scalar`, and fails on a fraction.
    Index,
    /// Reads all of it.
    Read,
    /// Reads all of a list, or looks into a map.
    Search,
    Copy,
    /// Like `Copy`, and fails on a number that was rounded.
    Integer,
    /// Copies it once for each byte of the function's other arguments.
    Product,
    /// Makes an element of each byte, at worst.
    Split,
    /// Iterates over it.
    Loop,
}

impl Meter {
    const ALL: [Self; 10] = {
        use Meter::*;
        [Peek, Scalar, Index, Read, Search, Copy, Integer, Product, Split, Loop]
    };

    fn function(self) -> (&'static str, Function) {
        match self {
            Self::Peek => ("@peek", |args| pay(args, |operand, _| peek(operand))),
            Self::Scalar => ("@scalar", |args| pay(args, |operand, _| scalar(operand))),
            Self::Index => ("@index", |args| pay(args, |operand, _| index(operand))),
            Self::Read => ("@read", |args| pay(args, |operand, _| Ok(read(operand).map(drop)?))),
            Self::Search => ("@search", |args| pay(args, |operand, _| search(operand))),
            Self::Copy => ("@copy", |args| pay(args, copy)),
            Self::Integer => ("@integer", |args| pay(args, integer)),
            Self::Product => ("@product", |args| pay(args, copy)),
            Self::Split => ("@split", |args| pay(args, |operand, _| split(operand))),
            Self::Loop => ("@loop", iterate),
        }
    }
}

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    Meter::ALL
        .map(Meter::function)
        .into_iter()
        .try_for_each(|(name, function)| environment.add_overload(name, name, vec![DYN_TYPE, INT_TYPE], function))
}

/// Adds the payments to a tree. Returns the cost of one evaluation without them.
pub(super) fn instrument(node: &mut IdedExpr) -> u64 {
    match &mut node.expr {
        Expr::Literal(LiteralValue::String(text)) => LITERAL_FUEL + FUEL_PER_BYTE * text.len() as u64,
        Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => LITERAL_FUEL,
        Expr::Ident(_) => STEP_FUEL,
        Expr::Select(select) => STEP_FUEL + instrument(&mut select.operand),
        // The macro `map` collects lists of one element. Even a literal adds up there.
        Expr::List(list) if list.elements.len() == 1 => {
            STEP_FUEL + instrument(&mut list.elements[0]) + wrap(&mut list.elements[0], Meter::Copy, 1)
        }
        Expr::List(list) => {
            STEP_FUEL + list.elements.iter_mut().map(|element| operand(element, Meter::Copy, 1)).sum::<u64>()
        }
        Expr::Map(map) => {
            let entries = map.entries.iter_mut().map(|entry| match &mut entry.expr {
                EntryExpr::MapEntry(pair) => {
                    operand(&mut pair.key, Meter::Copy, 1) + operand(&mut pair.value, Meter::Copy, 1)
                }
                EntryExpr::StructField(_) => 0,
            });
            entries.map(|fuel| STEP_FUEL + fuel).sum::<u64>() + STEP_FUEL
        }
        Expr::Comprehension(comprehension) => {
            // The crate recognizes a macro by the shape of its condition and step. Neither has a payment at its top.
            let iteration = STEP_FUEL + instrument(&mut comprehension.loop_step);
            3 * STEP_FUEL
                + instrument(&mut comprehension.iter_range)
                + wrap(&mut comprehension.iter_range, Meter::Loop, iteration)
        }
        Expr::Call(call) => {
            let copies_result = [operators::OPT_INDEX, operators::OPT_SELECT].contains(&call.func_name.as_str());
            let fuel = STEP_FUEL + instrument_call(call);
            compare::replace(call);
            fuel + if copies_result { wrap(node, Meter::Copy, 1) } else { 0 }
        }
    }
}

fn instrument_call(call: &mut CallExpr) -> u64 {
    use operators::*;
    let has_literal = call.args.iter().any(|argument| matches!(argument.expr, Expr::Literal(_)));
    let appends = matches!(&call.args[..], [IdedExpr { expr: Expr::Ident(name), .. }, _] if name.starts_with('@'));
    // The meters of the first operand, and of the others.
    let meters = match call.func_name.as_str() {
        LOGICAL_AND | LOGICAL_OR | LOGICAL_NOT | CONDITIONAL => None,
        EQUALS | NOT_EQUALS => (!has_literal).then_some((Meter::Read, Meter::Read)),
        ADD => (!appends).then_some((Meter::Copy, Meter::Copy)),
        IN => Some((Meter::Read, Meter::Search)),
        INDEX | OPT_INDEX | OPT_SELECT => Some((Meter::Peek, Meter::Index)),
        KEYS_START_WITH => Some((Meter::Read, Meter::Scalar)),
        name => Some(match functions::named(name).map(|function| function.meter) {
            Some(first @ (Meter::Product | Meter::Split)) => (first, Meter::Scalar),
            Some(meter) => (meter, meter),
            None => (Meter::Scalar, Meter::Scalar),
        }),
    };
    let literal_bytes = call.args.iter().filter_map(string_of).map(str::len).sum::<usize>() as u64;
    let operands = call.target.as_deref_mut().into_iter().chain(&mut call.args).enumerate();
    let costs = operands.map(|(at, node)| match meters {
        None => instrument(node),
        // `indexOf` needs four bytes for each character.
        Some((Meter::Product, _)) if at == 0 => operand(node, Meter::Product, 4 + literal_bytes),
        Some((first, others)) => operand(node, if at == 0 { first } else { others }, 1),
    });
    costs.sum()
}

fn operand(node: &mut IdedExpr, meter: Meter, factor: u64) -> u64 {
    let is_literal = matches!(node.expr, Expr::Literal(_));
    instrument(node) + if is_literal { 0 } else { wrap(node, meter, factor) }
}

fn wrap(node: &mut IdedExpr, meter: Meter, factor: u64) -> u64 {
    let factor = Expr::Literal(LiteralValue::Int(factor.cast_signed().into()));
    let args = vec![mem::take(node), IdedExpr { id: 0, expr: factor }];
    node.expr = Expr::Call(CallExpr { func_name: meter.function().0.into(), target: None, args });
    STEP_FUEL
}

fn pay<'b, 'v>(mut arguments: Vec<CowVal<'b, 'v>>, cost: fn(&dyn Val, u64) -> Result<(), String>) -> Outcome<'b, 'v> {
    let factor = arguments[1].downcast_ref::<CelInt>().map_or(1, |factor| factor.inner().cast_unsigned());
    cost(arguments[0].as_ref(), factor).map_err(failure)?;
    Ok(arguments.swap_remove(0))
}

fn text_bytes(operand: &dyn Val) -> u64 {
    let string = operand.downcast_ref::<CelString>().map(|text| text.len());
    string.or_else(|| Some(operand.downcast_ref::<CelBytes>()?.inner().len())).unwrap_or(0) as u64
}

fn peek(operand: &dyn Val) -> Result<(), String> {
    Ok(budget::spend(FUEL_PER_BYTE * text_bytes(operand))?)
}

/// The crate would copy a list or a map into its error.
fn scalar(operand: &dyn Val) -> Result<(), String> {
    if operand.as_iterable().is_some() || operand.downcast_ref::<CelOptional>().is_some() {
        return Err(format!("a number or a string is needed, not a {}", operand.get_type().name()));
    }
    peek(operand)
}

/// The crate would copy the indexed list into its error.
fn index(operand: &dyn Val) -> Result<(), String> {
    match operand.downcast_ref::<CelDouble>().map(|number| *number.inner()) {
        Some(number) if number.fract() != 0.0 || number.abs() > u32::MAX.into() => {
            Err(format!("{number:?} is no index"))
        }
        _ => scalar(operand),
    }
}

fn search(operand: &dyn Val) -> Result<(), String> {
    if operand.downcast_ref::<CelMap>().is_some() { peek(operand) } else { Ok(read(operand).map(drop)?) }
}

fn copy(operand: &dyn Val, times: u64) -> Result<(), String> {
    let bytes = read(operand)?;
    budget::spend(FUEL_PER_BYTE * bytes * (times - 1))?;
    Ok(budget::hold(bytes * times)?)
}

fn integer(operand: &dyn Val, times: u64) -> Result<(), String> {
    compare::number_of(operand).map(|number| number.exact()).transpose()?;
    copy(operand, times)
}

fn split(operand: &dyn Val) -> Result<(), String> {
    let parts = text_bytes(operand) + 1;
    budget::spend(ELEMENT_FUEL * parts)?;
    Ok(budget::hold(ELEMENT_BYTES * parts)?)
}

/// Pays for reading all of a value. Returns the memory of a copy.
fn read(operand: &dyn Val) -> Result<u64, Exceeded> {
    let text_bytes = text_bytes(operand);
    budget::spend(ELEMENT_FUEL + FUEL_PER_BYTE * text_bytes)?;
    let parts = if let Some(list) = operand.downcast_ref::<CelList>() {
        list.iter().map(|element| read(element.as_ref())).sum::<Result<u64, _>>()?
    } else if let Some(map) = operand.downcast_ref::<CelMap>() {
        let entries = map.inner().iter().map(|(key, member)| Ok(read(key.inner())? + read(member.as_ref())?));
        MAP_BYTES + entries.sum::<Result<u64, _>>()?
    } else {
        operand.downcast_ref::<CelOptional>().and_then(|optional| optional.option()).map_or(Ok(0), read)?
    };
    Ok(ELEMENT_BYTES + text_bytes + parts)
}

/// Also sorts the keys of a map. The order of its hash table would differ between calls.
fn iterate<'b, 'v>(mut arguments: Vec<CowVal<'b, 'v>>) -> Outcome<'b, 'v> {
    if let Some(map) = arguments[0].downcast_ref::<CelMap>() {
        let count = map.len() as u64;
        budget::spend(SORT_FUEL * count).and_then(|()| budget::hold(ELEMENT_BYTES * count)).map_err(failure)?;
        let mut keys: Vec<_> = map.keys().collect();
        keys.iter().try_for_each(|key| read(key.inner()).map(drop)).map_err(failure)?;
        keys.sort_unstable();
        let keys: Vec<Box<dyn Val + 'v>> = keys.into_iter().map(|key| key.inner().clone_as_boxed()).collect();
        arguments[0] = CowVal::owned(CelList::from(keys));
    }
    pay(arguments, |range, iteration_fuel| {
        let list = range.downcast_ref::<CelList>();
        let list = list.ok_or_else(|| format!("a list or a map is needed, not a {}", range.get_type().name()))?;
        budget::spend(iteration_fuel * list.len() as u64)?;
        // The crate copies one element at a time.
        let largest =
            list.iter().try_fold(0, |largest, element| read(element.as_ref()).map(|fuel| fuel.max(largest)))?;
        Ok(budget::hold(largest)?)
    })
}
