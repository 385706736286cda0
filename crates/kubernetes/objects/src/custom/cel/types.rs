//! Finds the fields that a schema lacks, and the operators whose operands cannot match. What has no known type is accepted.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use serde_json::Value as JsonValue;

use super::evaluate::bound_variables;
use super::{Outcome, field_schema};
use crate::Json;
use crate::schema::{Kind, Schema};

/// The type of an expression.
#[derive(Clone, Copy)]
pub(crate) enum Type<'a> {
    Unknown,
    /// By its name in CEL.
    Scalar(&'static str),
    /// An object, map or list of a built-in kind.
    BuiltIn(Schema<'a>),
    /// An object, map or list with an OpenAPI schema.
    Custom(&'a JsonValue),
}

impl<'a> Type<'a> {
    pub(crate) fn of_built_in(schema: Schema<'a>) -> Self {
        match &schema.0.kind {
            Kind::Leaf("string") => Self::Scalar("string"),
            Kind::Leaf("int32" | "int64") => Self::Scalar("int"),
            Kind::Leaf("bool") => Self::Scalar("bool"),
            Kind::List(_) | Kind::Map(_) | Kind::BuiltIn(_) => Self::BuiltIn(schema),
            _ => Self::Unknown,
        }
    }

    pub(crate) fn of_custom(schema: &'a JsonValue) -> Self {
        match schema.text("type") {
            "string" if !schema.has("format") => Self::Scalar("string"),
            "integer" => Self::Scalar("int"),
            "number" => Self::Scalar("double"),
            "boolean" => Self::Scalar("bool"),
            "object" | "array" => Self::Custom(schema),
            _ => Self::Unknown,
        }
    }

    fn field(self, name: &str) -> Outcome<Self> {
        match self {
            Self::BuiltIn(schema) => {
                let found = schema.field(name).map(Self::of_built_in);
                found.ok_or_else(|| format!("undefined field '{name:.64}'"))
            }
            Self::Custom(schema) => field_schema(schema, name).map(Self::of_custom),
            Self::Scalar(scalar) => Err(format!("type '{scalar}' does not support field selection")),
            Self::Unknown => Ok(self),
        }
    }

    /// Returns the type of a list's items.
    fn item(self) -> Self {
        match self {
            Self::BuiltIn(schema) => schema.items().map_or(Self::Unknown, Self::of_built_in),
            Self::Custom(schema) => Self::of_custom(&schema["items"]),
            Self::Scalar(_) | Self::Unknown => Self::Unknown,
        }
    }
}

/// Returns the type of a compiled expression, or its first error. The innermost of `variables` is last.
pub(super) fn infer<'a>(expression: &IdedExpr, variables: &[(&str, Type<'a>)]) -> Outcome<Type<'a>> {
    Ok(match &expression.expr {
        Expr::Literal(LiteralValue::Boolean(_)) => Type::Scalar("bool"),
        Expr::Literal(LiteralValue::Double(_)) => Type::Scalar("double"),
        Expr::Literal(LiteralValue::Int(_)) => Type::Scalar("int"),
        Expr::Literal(LiteralValue::String(_)) => Type::Scalar("string"),
        Expr::Ident(name) => {
            let found = variables.iter().rfind(|(variable, _)| *variable == name.as_str());
            found.map_or(Type::Unknown, |(_, known)| *known)
        }
        Expr::Select(select) => {
            let field = infer(&select.operand, variables)?.field(&select.field)?;
            if select.test { Type::Scalar("bool") } else { field }
        }
        Expr::Call(call) => infer_call(call, variables)?,
        Expr::Comprehension(fold) => {
            let item = infer(&fold.iter_range, variables)?.item();
            let mut inner = variables.to_vec();
            inner.push((fold.iter_var.as_str(), item));
            infer(&fold.loop_step, &inner)?;
            Type::Unknown
        }
        _ => Type::Unknown,
    })
}

fn infer_call<'a>(call: &CallExpr, variables: &[(&str, Type<'a>)]) -> Outcome<Type<'a>> {
    if let Some(target) = &call.target {
        infer(target, variables)?;
    }
    let mut inner = variables.to_vec();
    for name in bound_variables(call) {
        inner.push((name, Type::Unknown));
    }
    let arguments = call.args.iter().map(|argument| infer(argument, &inner));
    let arguments = arguments.collect::<Outcome<Vec<_>>>()?;
    let name = call.func_name.as_str();
    let is_ordering = [
        operators::LESS,
        operators::LESS_EQUALS,
        operators::GREATER,
        operators::GREATER_EQUALS,
    ]
    .contains(&name);
    let is_comparison = is_ordering || [operators::EQUALS, operators::NOT_EQUALS].contains(&name);
    let is_arithmetic = [
        operators::ADD,
        operators::SUBSTRACT,
        operators::MULTIPLY,
        operators::DIVIDE,
        operators::MODULO,
    ]
    .contains(&name);
    match arguments[..] {
        [Type::Scalar(left), Type::Scalar(right)] if is_comparison || is_arithmetic => {
            let are_numbers = [left, right].iter().all(|scalar| matches!(*scalar, "int" | "double"));
            if left == right || (is_ordering && are_numbers) {
                return Ok(Type::Scalar(if is_comparison { "bool" } else { left }));
            }
            Err(format!(
                "found no matching overload for '{name}' applied to '({left}, {right})'"
            ))
        }
        [list, _] if name == operators::INDEX => Ok(list.item()),
        _ if name == "size" => Ok(Type::Scalar("int")),
        _ => Ok(Type::Unknown),
    }
}
