//! Functions and operators. A call is charged for its arguments, and for its result where that can be much larger.

use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};

use cel::common::ast::{CallExpr, Expr, operators};
use cel::objects::{Key, OptionalValue};
use cel::{Context, Env, IdedExpr, Value, extensions};

use super::error::CelError;
use super::objects::{self, Object, optional};
use super::{Outcome, authorizer, guarded};
use crate::custom::budget::Budget;

/// The functions that are left to the `cel` crate.
const STANDARD: &str = "bool bytes charAt contains double duration dyn endsWith format getDate getDayOfMonth getDayOfWeek \
    getDayOfYear getFullYear getHours getMilliseconds getMinutes getMonth getSeconds indexOf int join lastIndexOf lowerAscii replace \
    size split startsWith string strings.quote substring timestamp trim uint upperAscii";
/// The functions of this file.
const OWN: &str = "find findAll first hasValue isSorted last matches max min optional.none optional.of optional.ofNonZeroValue or \
    orValue sets.contains sets.equivalent sets.intersects sum type value";
/// The cost of a call into the `cel` crate, apart from its arguments.
const STANDARD_COST: usize = 20;
/// Maximum nesting of an argument, which bounds the stack for comparing and converting it.
const VALUE_DEPTH_MAX: usize = 128;

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib();
    let added = environment.add_extension(extensions::strings);
    added.expect("the extension does not conflict with the standard library");
    Arc::new(environment)
});

pub(super) fn is_known(name: &str) -> bool {
    let is_operator = name.starts_with(['_', '@', '!', '-'])
        && name.contains(|character: char| character != '_' && character.is_ascii_punctuation());
    is_operator
        || objects::is_format(name)
        || [STANDARD, OWN, objects::FUNCTIONS, authorizer::FUNCTIONS]
            .iter()
            .any(|names| names.split(' ').any(|known| known == name))
}

/// Calls a function. If it is a member function, its target is the first argument.
pub(super) fn call(name: &str, is_member: bool, arguments: &[Value], budget: &mut Budget) -> Outcome {
    if let Some(result) = constant_time(name, arguments) {
        return Ok(result);
    }
    let weights = arguments
        .iter()
        .map(|argument| weigh(argument, 0, budget))
        .collect::<Outcome<Vec<_>>>()?;
    budget.charge(growth(name, arguments, &weights))?;
    match (name, arguments) {
        (operators::EQUALS, [left, right]) => Ok(Value::Bool(left == right)),
        (operators::NOT_EQUALS, [left, right]) => Ok(Value::Bool(left != right)),
        (operators::IN, [item, Value::List(items)]) => Ok(Value::Bool(items.contains(item))),
        (operators::ADD, [Value::List(left), Value::List(right)]) => Ok([&left[..], &right[..]].concat().into()),
        ("matches" | "find" | "findAll", [Value::String(text), Value::String(pattern), rest @ ..]) => {
            search(name, text, pattern, rest, budget)
        }
        (_, [Value::List(items), rest @ ..]) if let Some(result) = list_function(name, items, rest) => result,
        _ if let Some(result) = objects::call(name, arguments) => result,
        _ => authorizer::call(name, arguments, budget).unwrap_or_else(|| {
            budget.charge(STANDARD_COST)?;
            standard(name, is_member, arguments)
        }),
    }
}

/// The calls whose cost does not depend on the size of their arguments.
fn constant_time(name: &str, arguments: &[Value]) -> Option<Value> {
    let inner = arguments.first().and_then(as_optional);
    Some(match (name, arguments) {
        (operators::LOGICAL_NOT, [Value::Bool(flag)]) => Value::Bool(!flag),
        (operators::IN, [Value::String(key), Value::Map(map)]) if key.len() < 256 => {
            Value::Bool(map.map.contains_key(&Key::from(Arc::clone(key))))
        }
        ("size", [Value::List(items)]) => Value::Int(items.len() as i64),
        ("size", [Value::Map(map)]) => Value::Int(map.map.len() as i64),
        ("first", [Value::List(items)]) => optional(items.first().cloned()),
        ("last", [Value::List(items)]) => optional(items.last().cloned()),
        ("dyn", [value]) => value.clone(),
        ("type", [value]) => Object::Type(type_name(value).into()).into(),
        ("optional.none", []) => optional(None),
        ("optional.of", [value]) => optional(Some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => optional((!value.is_zero()).then(|| value.clone())),
        ("hasValue", [_]) => Value::Bool(inner?.is_some()),
        ("value", [_]) => inner??.clone(),
        ("orValue", [_, other]) => inner?.unwrap_or(other).clone(),
        ("or", [first, other]) => inner?.map_or(other, |_| first).clone(),
        _ => return None,
    })
}

/// Charges for a value and returns the amount. Shared parts count each time, so this stops when the budget is exhausted.
pub(super) fn weigh(value: &Value, depth: usize, budget: &mut Budget) -> Outcome<usize> {
    if depth > VALUE_DEPTH_MAX {
        return Err(CelError::ValueTooDeep);
    }
    let own = 1 + match value {
        Value::String(text) => text.len() / 16,
        Value::Bytes(bytes) => bytes.len() / 16,
        _ => Object::of(value).map_or(0, Object::bytes) / 16,
    };
    budget.charge(own)?;
    let mut inner = |value: &Value| weigh(value, depth + 1, budget);
    let parts: Outcome<usize> = match value {
        Value::List(items) => items.iter().map(inner).sum(),
        Value::Map(map) => map
            .map
            .iter()
            .map(|(key, value)| Ok(inner(&key.into())? + inner(value)?))
            .sum(),
        _ => as_optional(value).flatten().map_or(Ok(0), inner),
    };
    Ok(own + parts?)
}

/// Returns the additional cost of a function that takes more than linear time or memory.
fn growth(name: &str, arguments: &[Value], weights: &[usize]) -> usize {
    let weight = |index: usize| weights.get(index).copied().unwrap_or(1);
    match (name, arguments) {
        ("replace", _) => (weight(0) * 16).saturating_mul(weight(2)),
        ("split" | "format" | "getQuery", _) => (weight(0) + weight(1)) * 64,
        ("indexOf" | "lastIndexOf", [Value::String(_), ..]) => (weight(0) * 16).saturating_mul(weight(1)),
        ("join" | "sets.contains" | "sets.equivalent" | "sets.intersects", _) => weight(0).saturating_mul(weight(1)),
        _ => 0,
    }
}

fn search(name: &str, text: &str, pattern: &str, rest: &[Value], budget: &mut Budget) -> Outcome {
    let compiled = budget.pattern(pattern, text)?;
    let limit = match (name, rest) {
        ("matches", []) => return Ok(Value::Bool(compiled.is_match(text))),
        ("find", []) => return Ok(compiled.find(text).map_or("", |found| found.as_str()).into()),
        ("findAll", []) => usize::MAX,
        ("findAll", [Value::Int(limit)]) => usize::try_from(*limit).unwrap_or(usize::MAX),
        _ => return Err(no_overload(name)),
    };
    // Each search may read the rest of the text.
    let found = compiled.find_iter(text).take(limit);
    let found = found.map(|found| budget.charge(4 + text.len() / 16).map(|()| Value::from(found.as_str())));
    Ok(found.collect::<Result<Vec<_>, _>>()?.into())
}

fn list_function(name: &str, items: &[Value], rest: &[Value]) -> Option<Outcome> {
    let position = |found: Option<usize>| Value::Int(found.map_or(-1, |index| index as i64));
    let includes = |all: &[Value], some: &[Value]| some.iter().all(|item| all.contains(item));
    let extreme = |wanted| {
        items.iter().reduce(|best, item| {
            if item.partial_cmp(best) == Some(wanted) {
                item
            } else {
                best
            }
        })
    };
    Some(Ok(match (name, rest) {
        ("indexOf", [wanted]) => position(items.iter().position(|item| item == wanted)),
        ("lastIndexOf", [wanted]) => position(items.iter().rposition(|item| item == wanted)),
        ("isSorted", []) => Value::Bool(items.is_sorted()),
        ("min" | "max", []) => {
            let found = extreme(if name == "min" {
                Ordering::Less
            } else {
                Ordering::Greater
            });
            return Some(found.cloned().ok_or_else(|| CelError::EmptyList(name.to_string())));
        }
        ("sum", []) => {
            let (first, rest) = items.split_first().unwrap_or((&Value::Int(0), &[]));
            let add = |sum: Value, item: &Value| match sum {
                Value::String(_) | Value::Bytes(_) | Value::List(_) => Err(no_overload(name)),
                _ => guarded(|| (sum + item.clone()).map_err(|error| CelError::Execution(error.to_string()))),
            };
            return Some(rest.iter().try_fold(first.clone(), add));
        }
        ("sets.contains", [Value::List(other)]) => Value::Bool(includes(items, other)),
        ("sets.equivalent", [Value::List(other)]) => Value::Bool(includes(items, other) && includes(other, items)),
        ("sets.intersects", [Value::List(other)]) => Value::Bool(other.iter().any(|item| items.contains(item))),
        _ => return None,
    }))
}

/// Calls a function of the `cel` crate.
pub(super) fn standard(name: &str, is_member: bool, arguments: &[Value]) -> Outcome {
    let mut context = Context::with_env(Arc::clone(&ENVIRONMENT));
    let node = |expr| IdedExpr { id: 0, expr };
    guarded(|| {
        let mut args = Vec::new();
        for (argument, variable) in arguments.iter().zip('a'..) {
            context.add_variable_from_value(variable, argument.clone());
            args.push(node(Expr::Ident(variable.into())));
        }
        let target = is_member.then(|| Box::new(args.remove(0)));
        let call = node(Expr::Call(CallExpr {
            func_name: name.into(),
            target,
            args,
        }));
        context
            .resolve(&call)
            .map_err(|error| CelError::Execution(format!("{:.256}", error.to_string())))
    })
}

fn type_name(value: &Value) -> &str {
    match value {
        Value::List(_) => "list",
        Value::Map(_) | Value::Struct(_) | Value::Function(..) => "map",
        Value::Int(_) => "int",
        Value::UInt(_) => "uint",
        Value::Float(_) => "double",
        Value::String(_) => "string",
        Value::Bytes(_) => "bytes",
        Value::Bool(_) => "bool",
        Value::Duration(_) => "google.protobuf.Duration",
        Value::Timestamp(_) => "google.protobuf.Timestamp",
        Value::Opaque(opaque) => opaque.runtime_type_name(),
        Value::Null => "null_type",
    }
}

/// Returns the content of an optional, or `None` if the value is not one.
pub(super) fn as_optional(value: &Value) -> Option<Option<&Value>> {
    match value {
        Value::Opaque(opaque) => opaque.downcast_ref::<OptionalValue>().map(OptionalValue::value),
        _ => None,
    }
}

pub(super) fn key(value: &Value) -> Outcome<Key> {
    value.clone().try_into().map_err(|_| CelError::KeyType)
}

pub(super) fn no_overload(name: &str) -> CelError {
    CelError::NoOverload(name.to_string())
}
