//! CEL expressions.
//!
//! ```text
//! source --parse--> syntax tree --check: names, types--> --meter: payments before costly steps--> Expression
//! ```

mod calendar;
mod check;
mod compare;
mod functions;
mod meter;
mod parse;
mod shapes;

use std::sync::Arc;

use cel::{Context, Env, ExecutionError, IdedExpr, Value, common::types::CelBool};

use crate::{
    budget,
    text::brief,
    variables::{Variable, Variables},
};
pub(crate) use functions::{environment, failure};

/// An expression that is known to be valid.
pub(crate) struct Expression {
    tree: IdedExpr,
    /// Has the compiled regular expressions.
    context: Context<'static, 'static>,
    /// The cost of the steps that do not depend on a value.
    fuel: u64,
    variables: Vec<Variable>,
    thresholds: Vec<(Variable, u64)>,
    /// Whether it has the string `'lease-grant'`.
    pub(crate) names_lease_grants: bool,
}

impl Expression {
    /// The error begins with the line and the column.
    pub(crate) fn compile(source: &str, environment: &Arc<Env>) -> Result<Self, String> {
        let mut tree = parse::parse(source)?;
        let found = check::check(&mut tree).map_err(|mistake| parse::locate(source, &mistake))?;
        let check::Found { variables, thresholds, patterns, names_lease_grants } = found;
        let fuel = meter::instrument(&mut tree);
        let context = functions::context(environment, patterns);
        Ok(Self { tree, context, fuel, variables, thresholds, names_lease_grants })
    }

    pub(crate) fn variables(&self) -> &[Variable] {
        &self.variables
    }

    pub(crate) fn uses(&self, variable: Variable) -> bool {
        self.variables.contains(&variable)
    }

    /// The result is the same for all values of a count up to this one.
    pub(crate) fn constant_up_to(&self, count: Variable) -> u64 {
        let thresholds =
            || self.thresholds.iter().filter(|(variable, _)| *variable == count).map(|(_, threshold)| *threshold);
        let has_other_uses =
            self.variables.iter().filter(|variable| **variable == count).count() > thresholds().count();
        if has_other_uses { 0 } else { thresholds().min().unwrap_or(u64::MAX) }
    }

    /// The error says why the expression has no result.
    pub(crate) fn evaluate(&self, variables: &Variables) -> Result<bool, String> {
        budget::spend(self.fuel)?;
        let mut context = self.context.new_inner_scope();
        context.set_variable_resolver(variables);
        let result = Value::resolve_val(&self.tree, &context).map_err(|error| explain(&error, variables))?;
        let boolean = result.downcast_ref::<CelBool>().map(|boolean| *boolean.inner());
        boolean.ok_or_else(|| format!("the result has the type {}, not bool", result.get_type().name()))
    }
}

fn explain(error: &ExecutionError, variables: &Variables) -> String {
    match error {
        ExecutionError::UndeclaredReference(name) => variables.why_missing(name),
        ExecutionError::NoSuchKey(name) => brief(format_args!("no such field: {name}")),
        ExecutionError::FunctionError { function, message } if function == functions::OWN => message.clone(),
        // The crate's text would have both operands in full.
        ExecutionError::UnsupportedBinaryOperator(operator, left, right) => {
            format!("cannot {operator} {} and {}", left.type_of(), right.type_of())
        }
        error => brief(error),
    }
}
