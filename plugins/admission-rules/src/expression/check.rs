//! Finds the mistakes that the crate would find only at run time, or never: names, types and regular expressions.
//!
//! The contents of `value` have no known type, so they pass every check.

use cel::{
    IdedExpr,
    common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, SelectExpr, operators},
};

use super::{
    calendar,
    functions::{self, FUNCTIONS, Function, KEYS_START_WITH, Patterns, Style},
    meter::Meter,
    shapes,
};
use crate::{
    kubernetes::{OBJECT, Shape},
    pattern::Pattern,
    variables::{KEYS, Operation, Type, Variable},
};

/// The depth of a tree. Evaluation is recursive.
const DEPTH_MAX: usize = 64;
const TYPE_NAMES: [&str; 10] = ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint"];
const MACROS: [&str; 6] = ["has", "all", "exists", "exists_one", "map", "filter"];

pub(super) struct Mistake {
    pub(super) node: u64,
    /// The name of the function, if the node calls one.
    pub(super) function: String,
    pub(super) message: String,
}

/// The variables and patterns of an expression.
#[derive(Default)]
pub(super) struct Found {
    /// One for each use.
    pub(super) variables: Vec<Variable>,
    /// One for each use such as `deleted_keys <= 100`, with the largest number that gives the same result as 0.
    pub(super) thresholds: Vec<(Variable, u64)>,
    pub(super) patterns: Patterns,
    pub(super) names_lease_grants: bool,
}

/// Also replaces each `key.startsWith` with [`KEYS_START_WITH`].
pub(super) fn check(tree: &mut IdedExpr) -> Result<Found, Mistake> {
    let mut checker = Checker::default();
    match checker.node(tree)? {
        Type::Bool | Type::Any => Ok(checker.found),
        other => Err(mistake(tree, format!("the result must be true or false, and this is {other}"))),
    }
}

#[derive(Default)]
struct Checker {
    found: Found,
    /// The variables of the enclosing macros, the innermost last.
    locals: Vec<(String, Type, Option<Shape>)>,
    depth: usize,
}

impl Checker {
    fn node(&mut self, node: &mut IdedExpr) -> Result<Type, Mistake> {
        if self.depth == DEPTH_MAX {
            return Err(mistake(node, format!("the expression is nested more than {DEPTH_MAX} deep")));
        }
        self.depth += 1;
        let checked = match &mut node.expr {
            Expr::Literal(literal) => Ok(self.literal(literal)),
            Expr::Ident(name) => self.name(name),
            Expr::Select(select) if self.names_time_type(select) => Ok(Type::Name),
            Expr::Select(select) => match self.node(&mut select.operand)? {
                Type::Any | Type::Map | Type::Optional if select.test => Ok(Type::Bool),
                Type::Any | Type::Map => Ok(Type::Any),
                Type::Optional => Ok(Type::Optional),
                other => Err(format!("{other} has no field `{}`", select.field)),
            },
            Expr::List(list) => {
                list.elements.iter_mut().try_for_each(|element| self.node(element).map(drop))?;
                Ok(Type::List)
            }
            Expr::Map(map) => {
                for entry in &mut map.entries {
                    if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                        self.node(&mut entry.key)?;
                        self.node(&mut entry.value)?;
                    }
                }
                Ok(Type::Map)
            }
            Expr::Comprehension(comprehension) => Ok(self.comprehension(comprehension)?),
            Expr::Call(call) => self.call(call)?,
            Expr::Struct(_) | Expr::Unspecified => Err("there are no message types".into()),
        };
        self.depth -= 1;
        let known = checked.map_err(|message| mistake(node, message))?;
        Ok(self.shape(node)?.filter(|_| known == Type::Any).map_or(known, shapes::type_of))
    }

    fn shape(&self, node: &IdedExpr) -> Result<Option<Shape>, Mistake> {
        let of_name = |name: &str| match self.locals.iter().rfind(|(local, ..)| local == name) {
            Some((.., shape)) => *shape,
            None => matches!(Variable::named(name), Some(Variable::Object | Variable::OldObject)).then_some(OBJECT),
        };
        shapes::shape_of(node, &of_name).map_err(|message| mistake(node, message))
    }

    fn literal(&mut self, literal: &LiteralValue) -> Type {
        match literal {
            LiteralValue::Boolean(_) => Type::Bool,
            LiteralValue::Bytes(_) => Type::Bytes,
            LiteralValue::Double(_) | LiteralValue::Int(_) | LiteralValue::UInt(_) => Type::Number,
            LiteralValue::Null => Type::Null,
            LiteralValue::String(text) => {
                self.found.names_lease_grants |= text.inner() == Operation::LeaseGrant.name();
                Type::String
            }
        }
    }

    fn name(&mut self, name: &str) -> Result<Type, String> {
        if let Some((_, known, _)) = self.locals.iter().rfind(|(local, ..)| local == name) {
            return Ok(*known);
        }
        if let Some(variable) = Variable::named(name) {
            self.found.variables.push(variable);
            return Ok(variable.of_type());
        }
        if TYPE_NAMES.contains(&name) {
            return Ok(Type::Name);
        }
        Err(format!("unknown variable `{name}`: there are {}", Variable::ALL.map(Variable::name).join(", ")))
    }

    /// Whether this is `google.protobuf.Timestamp` or `google.protobuf.Duration`.
    fn names_time_type(&self, select: &SelectExpr) -> bool {
        let Expr::Select(package) = &select.operand.expr else { return false };
        matches!(&package.operand.expr, Expr::Ident(name) if name == "google")
            && !self.is_local("google")
            && package.field == "protobuf"
            && ["Timestamp", "Duration"].contains(&select.field.as_str())
            && !select.test
    }

    fn is_local(&self, name: &str) -> bool {
        self.locals.iter().any(|local| local.0 == name)
    }

    fn is(&self, node: &IdedExpr, variable: Variable) -> bool {
        matches!(&node.expr, Expr::Ident(name) if name == variable.name()) && !self.is_local(variable.name())
    }

    fn comprehension(&mut self, expr: &mut ComprehensionExpr) -> Result<Type, Mistake> {
        let range = self.node(&mut expr.iter_range)?;
        if !range.may_be(Type::List) && !range.may_be(Type::Map) {
            return Err(mistake(&expr.iter_range, format!("a list or a map is needed, and this is {range}")));
        }
        let element = if self.is(&expr.iter_range, Variable::Roles) { Type::String } else { Type::Any };
        let shape = if let Some(Shape::List(shape)) = self.shape(&expr.iter_range)? { Some(*shape) } else { None };
        let accumulator = self.node(&mut expr.accu_init)?;
        self.locals.extend([(expr.accu_var.clone(), accumulator, None), (expr.iter_var.clone(), element, shape)]);
        self.node(&mut expr.loop_step)?;
        let result = self.node(&mut expr.result)?;
        self.locals.truncate(self.locals.len() - 2);
        Ok(result)
    }

    /// The inner error is a mistake of the call itself.
    fn call(&mut self, call: &mut CallExpr) -> Result<Result<Type, String>, Mistake> {
        let function = functions::named(&call.func_name);
        if function.is_none() && !is_operator(&call.func_name) {
            return Ok(Err(unknown_function(&call.func_name)));
        }
        let operands = call.target.as_deref_mut().into_iter().chain(&mut call.args);
        let types = operands.map(|operand| self.node(operand)).collect::<Result<Vec<_>, _>>()?;
        let Some(function) = function else {
            if let Some((operand, other)) =
                conditions(call).iter().zip(&types).find(|(_, found)| !found.may_be(Type::Bool))
            {
                return Err(mistake(operand, format!("a condition must be true or false, and this is {other}")));
            }
            self.operation_names(call)?;
            self.found.thresholds.extend(self.threshold(call));
            return Ok(operator(&call.func_name, &types));
        };
        if let Err(message) = overload(function, call, &types) {
            return Ok(Err(message));
        }
        if let [argument] = &call.args[..]
            && let Some(text) = string_of(argument)
        {
            calendar::check_literal(function.name, text).map_err(|why| mistake(argument, why.into()))?;
        }
        self.constant_arguments(function, call, &types)?;
        if function.name == "startsWith"
            && let Some(key) = call.target.take_if(|target| self.is(target, Variable::Key))
        {
            call.func_name = KEYS_START_WITH.into();
            call.args.insert(0, IdedExpr { id: key.id, expr: Expr::Ident(KEYS.into()) });
        }
        Ok(Ok(function.result))
    }

    fn threshold(&self, call: &CallExpr) -> Option<(Variable, u64)> {
        let [left, IdedExpr { expr: Expr::Literal(LiteralValue::Int(number)), .. }] = &call.args[..] else {
            return None;
        };
        let variable =
            [Variable::DeletedKeys, Variable::DeletedBytes].into_iter().find(|variable| self.is(left, *variable))?;
        let number = u64::try_from(*number.inner()).ok()?;
        match call.func_name.as_str() {
            operators::LESS_EQUALS | operators::GREATER => Some((variable, number)),
            operators::LESS | operators::GREATER_EQUALS => Some((variable, number.checked_sub(1)?)),
            _ => None,
        }
    }

    /// Refuses `operation == 'PUT'`, which would never be true.
    fn operation_names(&self, call: &CallExpr) -> Result<(), Mistake> {
        let compares = [operators::EQUALS, operators::NOT_EQUALS, operators::IN].contains(&call.func_name.as_str());
        if !compares || !call.args.iter().any(|operand| self.is(operand, Variable::Operation)) {
            return Ok(());
        }
        let mut operands = call.args.iter().flat_map(|operand| match &operand.expr {
            Expr::List(list) => &list.elements[..],
            _ => std::slice::from_ref(operand),
        });
        let is_unknown = |name: &str| Operation::ALL.iter().all(|operation| operation.name() != name);
        match operands.find(|operand| string_of(operand).is_some_and(is_unknown)) {
            Some(operand) => Err(mistake(operand, "`operation` is 'put', 'delete' or 'lease-grant'".into())),
            None => Ok(()),
        }
    }

    /// Some functions cost their receiver's length times an argument's. A client must not choose both.
    fn constant_arguments(&mut self, function: &Function, call: &CallExpr, types: &[Type]) -> Result<(), Mistake> {
        if function.meter != Meter::Product && function.name != "matches" {
            return Ok(());
        }
        let parameters =
            function.overloads.iter().find(|overload| overload.len() == types.len()).copied().unwrap_or_default();
        let operands = call.target.as_deref().into_iter().chain(&call.args);
        for (operand, _) in operands.zip(parameters).skip(1).filter(|(_, parameter)| **parameter == Type::String) {
            let message = || format!("this argument of `{}` must be a string in quotes", function.name);
            let text = string_of(operand).ok_or_else(|| mistake(operand, message()))?;
            if function.name == "matches" {
                let compiled = Pattern::compile(text);
                self.found.patterns.insert(text.into(), compiled.map_err(|message| mistake(operand, message))?);
            }
        }
        Ok(())
    }
}

pub(super) fn string_of(node: &IdedExpr) -> Option<&str> {
    if let Expr::Literal(LiteralValue::String(text)) = &node.expr { Some(text.inner()) } else { None }
}

fn mistake(node: &IdedExpr, message: String) -> Mistake {
    let function = if let Expr::Call(call) = &node.expr { call.func_name.clone() } else { String::new() };
    Mistake { node: node.id, function, message }
}

/// The parser names an operator like a function, but with a sign: `_+_`, `!_`, `@in`. A leading dot is part of a name.
fn is_operator(name: &str) -> bool {
    !name.trim_start_matches('.').chars().all(|letter| letter.is_alphanumeric() || letter == '_')
}

fn unknown_function(name: &str) -> String {
    if MACROS.contains(&name) {
        return format!("`{name}` has the wrong arguments: write as in has(value.a) or list.all(x, x > 0)");
    }
    let mut names = MACROS.into_iter().chain(FUNCTIONS.iter().map(|function| function.name));
    match names.find(|known| known.replace('_', "").eq_ignore_ascii_case(&name.replace('_', ""))) {
        Some(known) => format!("unknown function `{name}`: write `{known}`"),
        None => format!("unknown function `{name}`: the plugin's README lists the functions"),
    }
}

fn overload(function: &Function, call: &CallExpr, types: &[Type]) -> Result<(), String> {
    let name = function.name;
    match (function.style, &call.target) {
        (Style::Member, None) => return Err(format!("write x.{name}(...), not {name}(x, ...)")),
        (Style::Global, Some(_)) => return Err(format!("write {name}(x), not x.{name}()")),
        _ => {}
    }
    let fits = |wanted: &&[Type]| wanted.len() == types.len() && wanted.iter().zip(types).all(|(a, b)| a.may_be(*b));
    if function.overloads.iter().any(fits) {
        return Ok(());
    }
    let wanted: Vec<String> = function.overloads.iter().map(|parameters| list(parameters)).collect();
    Err(format!("`{name}` takes {}, not {}", wanted.join(", or "), list(types)))
}

fn operator(name: &str, types: &[Type]) -> Result<Type, String> {
    use Type::*;
    use operators::*;
    let all = |wanted: Type| types.iter().all(|operand| operand.may_be(wanted));
    let is_container = |operand: Type| operand.may_be(List) || operand.may_be(Map);
    let result = match (name, types) {
        (LOGICAL_AND | LOGICAL_OR | LOGICAL_NOT, _) => Some(Bool),
        (CONDITIONAL, &[_, a, b]) => a.may_be(b).then_some(if a == b { a } else { Any }),
        (EQUALS | NOT_EQUALS, &[a, b]) => a.may_be(b).then_some(Bool),
        (LESS | LESS_EQUALS | GREATER | GREATER_EQUALS, _) => {
            [Number, String, Bytes, Bool, Timestamp, Duration].into_iter().any(all).then_some(Bool)
        }
        (ADD | SUBSTRACT, [Any, Any | Duration]) | (ADD, [Duration, Any]) | (SUBSTRACT, [Timestamp, Any]) => Some(Any),
        (ADD | SUBSTRACT, [Timestamp, Duration | Any]) | (ADD, [Duration | Any, Timestamp]) => Some(Timestamp),
        (ADD | SUBSTRACT, [Duration, Duration | Any]) | (SUBSTRACT, [Timestamp | Any, Timestamp]) => Some(Duration),
        (ADD, _) => [Number, String, Bytes, List].into_iter().find(|operands| all(*operands)),
        (SUBSTRACT | MULTIPLY | DIVIDE | MODULO | NEGATE, _) => all(Number).then_some(Number),
        (IN, &[_, container]) => is_container(container).then_some(Bool),
        (INDEX | OPT_INDEX | OPT_SELECT, [Optional, _]) => Some(Optional),
        (INDEX, &[container, _]) => is_container(container).then_some(Any),
        (OPT_INDEX | OPT_SELECT, &[container, _]) => is_container(container).then_some(Optional),
        _ => None,
    };
    result.ok_or_else(|| format!("`{}` does not apply to {}", name.replace(['_', '@'], ""), list(types)))
}

/// The operands that must be true or false. Macros expand to these operators, so a mistake is shown at the operand.
fn conditions(call: &CallExpr) -> &[IdedExpr] {
    match call.func_name.as_str() {
        operators::LOGICAL_AND | operators::LOGICAL_OR | operators::LOGICAL_NOT => &call.args,
        operators::CONDITIONAL => &call.args[..1],
        _ => &[],
    }
}

fn list(types: &[Type]) -> String {
    if types.is_empty() {
        "nothing".into()
    } else {
        types.iter().map(Type::to_string).collect::<Vec<_>>().join(" and ")
    }
}
