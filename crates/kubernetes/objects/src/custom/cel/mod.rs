//! The Common Expression Language with the libraries of Kubernetes.
//!
//! The `cel` crate parses expressions and implements the standard functions. It has no limit on cost, so `evaluate` walks the tree
//! and charges each call before it is made. Compiling finds unknown variables and functions. `check` finds wrong types and
//! estimates the cost, when a definition or policy is written.

mod authorizer;
mod check;
mod cost;
mod error;
mod evaluate;
mod library;
mod objects;
mod scope;
mod types;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cel::common::ast::{CallExpr, EntryExpr, Expr};
use cel::parser::PrattParser;
use cel::{IdedExpr, Value};
use serde_json::Value as JsonValue;

pub use self::authorizer::AccessCheck;
use self::check::Checker;
pub(super) use self::cost::occurrences_max;
pub(super) use self::error::CelError;
pub use self::scope::ExpressionError;
pub(crate) use self::scope::Scope;
pub(crate) use self::types::Type;
use super::budget::Budget;
use super::property;
use crate::Json;

/// Maximum nesting of parentheses and calls, which bounds the parser's stack.
const NESTING_MAX: u16 = 32;
/// Maximum depth of the tree, which bounds the evaluator's stack.
const DEPTH_MAX: usize = 100;
/// Maximum number of operators and other punctuation. It bounds the depth of a tree before that has been checked.
const OPERATORS_MAX: usize = 2000;
/// Identifiers that name a type.
const TYPE_NAMES: [&str; 10] = [
    "bool",
    "bytes",
    "double",
    "int",
    "list",
    "map",
    "null_type",
    "string",
    "type",
    "uint",
];

type Outcome<T = Value> = Result<T, CelError>;

/// A compiled expression.
pub(super) struct Program {
    root: IdedExpr,
    /// Whether it is a transition rule.
    pub(super) uses_old_self: bool,
}

/// The values of `self` and `oldSelf`.
pub(super) struct Inputs {
    new: Value,
    old: Option<Value>,
    pub(super) is_old_optional: bool,
}

impl Inputs {
    pub(super) fn new(
        schema: &JsonValue,
        new: &JsonValue,
        old: Option<&JsonValue>,
        budget: &mut Budget,
    ) -> Outcome<Self> {
        Ok(Self {
            new: convert(schema, new, budget)?,
            old: old.map(|old| convert(schema, old, budget)).transpose()?,
            is_old_optional: false,
        })
    }
}

impl Program {
    /// Compiles a rule of a definition, which has `self` and `oldSelf`.
    pub(super) fn compile(source: &str, budget: &mut Budget) -> Outcome<Self> {
        Self::condition(source, &["self", "oldSelf"], budget)
    }

    /// Compiles an expression with these variables.
    fn condition(source: &str, variables: &[&str], budget: &mut Budget) -> Outcome<Self> {
        budget.charge(source.len() * 4)?;
        if source.bytes().filter(u8::is_ascii_punctuation).count() + source.matches("in").count() > OPERATORS_MAX {
            return Err(CelError::TooLong);
        }
        let parser = PrattParser::new()
            .max_recursion_depth(NESTING_MAX)
            .enable_optional_syntax(true);
        let parsed = guarded(|| Ok(parser.enable_ident_escape_syntax(true).parse(source)))?;
        let mut root = parsed.map_err(|failed| {
            let diagnostic = failed.errors.first().map(|first| format!("{:.256}", first.msg));
            CelError::Syntax(diagnostic.unwrap_or_default())
        })?;

        let mut resolver = Resolver {
            variables,
            locals: Vec::new(),
            uses_old_self: false,
        };
        resolver.resolve(&mut root, 0)?;
        Ok(Self {
            root,
            uses_old_self: resolver.uses_old_self,
        })
    }

    /// Checks that a rule has the type with the name `result`, and returns its estimated cost. `schema` is that of `self`, and `resource`
    /// that of the whole object.
    pub(super) fn estimate(
        &self,
        (schema, resource): (&JsonValue, &JsonValue),
        is_old_optional: bool,
        result: &str,
        budget: &mut Budget,
    ) -> Outcome<u64> {
        let mut checker = Checker {
            budget,
            root: schema,
            resource,
            metadata: Type::Metadata,
            variables: Vec::new(),
            allows_mixed_lists: false,
        };
        let kind = Type::of_custom(schema).unwrap_or(Type::DYN);
        checker.declare("self", kind.clone())?;
        checker.declare(
            "oldSelf",
            if is_old_optional {
                Type::Optional(kind.into())
            } else {
                kind
            },
        )?;
        let estimate = checker.check(&self.root)?;
        estimate.kind.check_result(result)?;
        Ok(estimate.cost)
    }

    pub(super) fn test(&self, inputs: &Inputs, budget: &mut Budget) -> Outcome<bool> {
        match self.run(inputs, budget)? {
            Value::Bool(holds) => Ok(holds),
            _ => Err(CelError::RuleNotBool),
        }
    }

    pub(super) fn text(&self, inputs: &Inputs, budget: &mut Budget) -> Option<String> {
        match self.run(inputs, budget) {
            Ok(Value::String(text)) => Some(text.to_string()),
            _ => None,
        }
    }

    fn run(&self, inputs: &Inputs, budget: &mut Budget) -> Outcome {
        let old = if inputs.is_old_optional {
            Some(objects::optional(inputs.old.clone()))
        } else {
            inputs.old.clone()
        };
        let variables = [("self", inputs.new.clone())]
            .into_iter()
            .chain(old.map(|old| ("oldSelf", old)))
            .collect();
        evaluate::Evaluator { budget, variables }.evaluate(&self.root)
    }
}

/// Checks an expression for a [`Scope`] with these variables.
pub(crate) fn check_condition(source: &str, variables: &[&str], budget: &mut Budget) -> Outcome<()> {
    Program::condition(source, variables, budget).map(drop)
}

/// Like [`check_condition`], and checks the expression against the types of the variables.
pub(crate) fn check_types(source: &str, variables: &[(&str, Type<'_>)], budget: &mut Budget) -> Outcome<()> {
    type_of(source, variables, budget).map(drop)
}

/// Checks that an expression that compiles has the type with the name `result`. Its other types are not checked.
pub(crate) fn check_result(
    source: &str,
    variables: &[(&str, Type<'_>)],
    result: &str,
    budget: &mut Budget,
) -> Outcome<()> {
    type_of(source, variables, budget).map_or(Ok(()), |kind| kind.check_result(result))
}

fn type_of<'a>(source: &str, variables: &[(&str, Type<'a>)], budget: &mut Budget) -> Outcome<Type<'a>> {
    let names: Vec<&str> = variables.iter().map(|(name, _)| *name).collect();
    let program = Program::condition(source, &names, budget)?;
    let resource = variables.iter().find_map(|(_, kind)| match kind {
        Type::Custom(schema) => Some(*schema),
        _ => None,
    });
    let mut checker = Checker {
        budget,
        root: &JsonValue::Null,
        resource: resource.unwrap_or(&JsonValue::Null),
        metadata: Type::DYN,
        variables: Vec::new(),
        allows_mixed_lists: false,
    };
    for (name, kind) in variables {
        checker.declare(name, kind.clone())?;
    }
    checker.check(&program.root).map(|estimate| estimate.kind)
}

/// Calls into the `cel` crate. A panic there must not take the server down, because the input comes from a client.
fn guarded<T>(call: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or(Err(CelError::Panic))
}

/// Converts JSON to the CEL type that its schema specifies. A null field is absent.
fn convert(schema: &JsonValue, value: &JsonValue, budget: &mut Budget) -> Outcome {
    budget.charge(2 + value.text("").len() / 16)?;
    Ok(match value {
        JsonValue::Null => Value::Null,
        JsonValue::Bool(flag) => Value::Bool(*flag),
        JsonValue::Number(number) => match (
            number.as_i64(),
            number.as_f64().unwrap_or_default(),
            schema.text("type"),
        ) {
            (None, float, "integer") => Value::Int(float as i64),
            (None, float, _) | (_, float, "number") => Value::Float(float),
            (Some(integer), ..) => Value::Int(integer),
        },
        JsonValue::String(text) => match schema.text("format") {
            "byte" => BASE64_STANDARD.decode(text)?.into(),
            "date" => library::standard("timestamp", false, &[format!("{text}T00:00:00Z").into()])?,
            "date-time" => library::standard("timestamp", false, &[text.as_str().into()])?,
            "duration" => library::standard("duration", false, &[text.as_str().into()])?,
            _ => text.as_str().into(),
        },
        JsonValue::Array(items) => items
            .iter()
            .map(|item| convert(&schema["items"], item, budget))
            .collect::<Outcome<Vec<_>>>()?
            .into(),
        JsonValue::Object(fields) => {
            let fields = fields
                .iter()
                .filter(|(_, field)| !field.is_null() || !schema.has("properties"));
            let fields =
                fields.map(|(name, field)| Ok((name.clone(), convert(property(schema, name), field, budget)?)));
            fields.collect::<Outcome<HashMap<_, _>>>()?.into()
        }
    })
}

/// Resolves names. It turns `sets.contains(a, b)` into a call without a target, and `__dash__` in a field name into `-`.
struct Resolver<'a> {
    variables: &'a [&'a str],
    locals: Vec<String>,
    uses_old_self: bool,
}

impl Resolver<'_> {
    fn resolve(&mut self, expression: &mut IdedExpr, depth: usize) -> Outcome<()> {
        let depth = Some(depth + 1)
            .filter(|depth| *depth <= DEPTH_MAX)
            .ok_or(CelError::TooDeep)?;
        match &mut expression.expr {
            Expr::Literal(_) => {}
            Expr::Ident(name) if self.locals.contains(name) || TYPE_NAMES.contains(&name.as_str()) => {}
            Expr::Ident(name) if self.variables.contains(&name.as_str()) => self.uses_old_self |= name == "oldSelf",
            Expr::Ident(name) => return Err(CelError::Undeclared(name.clone())),
            Expr::Select(select) => {
                select.field = unescape(&select.field);
                self.resolve(&mut select.operand, depth)?;
            }
            Expr::Call(call) => self.call(call, depth)?,
            Expr::List(list) => list
                .elements
                .iter_mut()
                .try_for_each(|element| self.resolve(element, depth))?,
            Expr::Map(map) => {
                for entry in &mut map.entries {
                    if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                        self.resolve(&mut entry.key, depth)
                            .and(self.resolve(&mut entry.value, depth))?;
                    }
                }
            }
            Expr::Comprehension(fold) => {
                self.resolve(&mut fold.iter_range, depth)
                    .and(self.resolve(&mut fold.accu_init, depth))?;
                let names = vec![fold.accu_var.clone(), fold.iter_var.clone()];
                self.scoped(
                    names,
                    [&mut fold.loop_cond, &mut fold.loop_step, &mut fold.result],
                    depth,
                )?;
            }
            Expr::Struct(_) | Expr::Unspecified => return Err(CelError::MessageLiteral),
        }
        Ok(())
    }

    fn call(&mut self, call: &mut CallExpr, depth: usize) -> Outcome<()> {
        if let Some(Expr::Ident(namespace)) = call.target.as_ref().map(|target| &target.expr)
            && !self.locals.contains(namespace)
            && library::is_known(&format!("{namespace}.{}", call.func_name))
        {
            call.func_name = format!("{namespace}.{}", call.func_name);
            call.target = None;
        }
        if let Some(target) = &mut call.target {
            self.resolve(target, depth)?;
        }
        let bound = evaluate::bound_variables(call);
        if bound.is_empty() && !library::is_known(&call.func_name) {
            return Err(CelError::Undeclared(call.func_name.clone()));
        }
        self.scoped(bound.into_iter().map(String::from).collect(), &mut call.args, depth)
    }

    fn scoped<'e>(
        &mut self,
        names: Vec<String>,
        body: impl IntoIterator<Item = &'e mut IdedExpr>,
        depth: usize,
    ) -> Outcome<()> {
        let outer = self.locals.len();
        self.locals.extend(names);
        body.into_iter()
            .try_for_each(|expression| self.resolve(expression, depth))?;
        self.locals.truncate(outer);
        Ok(())
    }
}

/// Returns the name of the field that an identifier stands for: `__namespace__` for a reserved word, `__dash__` for `-` and so on.
fn unescape(identifier: &str) -> String {
    let word = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    let symbols = [
        ("__dot__", "."),
        ("__dash__", "-"),
        ("__slash__", "/"),
        ("__underscores__", "__"),
    ];
    let replaced = symbols.iter().fold(identifier.to_string(), |name, (escape, symbol)| {
        name.replace(escape, symbol)
    });
    word.filter(|_| replaced == identifier).map_or(replaced, String::from)
}
