//! Follows the paths into `object` and `old_object`. Under `has` or `?`, a misspelt field would let every write pass.

use cel::{
    IdedExpr,
    common::ast::{Expr, operators},
};

use super::check::string_of;
use crate::{kubernetes::Shape, variables::Type};

/// The part of an object that a node gives, perhaps in an optional. The error names a field that no object has.
pub(super) fn shape_of(node: &IdedExpr, of_name: &dyn Fn(&str) -> Option<Shape>) -> Result<Option<Shape>, String> {
    use operators::{CONDITIONAL, IN, INDEX, OPT_INDEX, OPT_SELECT};
    let part_of = |whole, name| shape_of(whole, of_name)?.map_or(Ok(None), |shape| part(shape, name));
    Ok(match &node.expr {
        Expr::Ident(name) => of_name(name),
        Expr::Select(select) => part_of(&select.operand, Some(&select.field))?.filter(|_| !select.test),
        Expr::Call(call) => match (call.func_name.as_str(), &call.target, &call.args[..]) {
            (INDEX | OPT_INDEX | OPT_SELECT, _, [whole, name]) => part_of(whole, string_of(name))?,
            (IN, _, [name, whole]) => part_of(whole, string_of(name))?.and(None),
            (CONDITIONAL, _, [_, a, b]) => {
                shape_of(a, of_name)?.zip(shape_of(b, of_name)?).filter(|(a, b)| a == b).map(|(shape, _)| shape)
            }
            // The default of a scalar may have another type, such as null.
            ("value" | "or" | "orValue", Some(optional), _) => {
                shape_of(optional, of_name)?.filter(|shape| type_of(*shape) == Type::Any)
            }
            _ => None,
        },
        _ => None,
    })
}

pub(super) fn type_of(shape: Shape) -> Type {
    match shape {
        Shape::Record(_) | Shape::List(_) | Shape::Strings => Type::Any,
        Shape::String => Type::String,
        Shape::Counter | Shape::Integer => Type::Number,
        Shape::Bool => Type::Bool,
        Shape::Timestamp => Type::Timestamp,
    }
}

fn part(whole: Shape, name: Option<&str>) -> Result<Option<Shape>, String> {
    match (whole, name) {
        (Shape::Record(fields), Some(name)) => {
            fields.iter().find(|(field, ..)| *field == name).map(|(.., shape)| Some(*shape)).ok_or_else(|| {
                let names: Vec<&str> = fields.iter().map(|field| field.0).collect();
                format!("rules see no field `{name}` here, only {}", names.join(", "))
            })
        }
        (Shape::List(element), _) => Ok(Some(*element)),
        (Shape::Strings, _) => Ok(Some(Shape::String)),
        _ => Ok(None),
    }
}
