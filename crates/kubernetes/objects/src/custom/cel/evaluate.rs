//! Evaluates a checked expression: variables, selection, the operators that short-circuit, and loops.

use std::collections::HashMap;
use std::sync::Arc;

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, ListExpr, MapExpr, operators};
use cel::objects::Key;
use cel::{IdedExpr, Value};

use super::error::CelError;
use super::library::{self, as_optional, no_overload};
use super::objects::Object;
use super::objects::optional;
use super::{Outcome, authorizer, unescape};
use crate::custom::budget::Budget;

pub(super) struct Evaluator<'a> {
    pub(super) budget: &'a mut Budget,
    /// The innermost is last.
    pub(super) variables: Vec<(&'a str, Value)>,
}

/// Returns the variables that a macro binds, for the macros that the parser leaves as calls.
pub(super) fn bound_variables(call: &CallExpr) -> Vec<&str> {
    let count = match (call.func_name.as_str(), call.args.len()) {
        _ if call.target.is_none() => 0,
        ("optMap" | "optFlatMap", 2) => 1,
        ("all" | "exists" | "existsOne" | "exists_one", 3) | ("transformList" | "transformMap", 3 | 4) => 2,
        _ => 0,
    };
    let names = call.args[..count].iter().map(|argument| match &argument.expr {
        Expr::Ident(name) => Some(name.as_str()),
        _ => None,
    });
    names.collect::<Option<_>>().unwrap_or_default()
}

impl<'a> Evaluator<'a> {
    pub(super) fn evaluate(&mut self, expression: &'a IdedExpr) -> Outcome {
        self.budget.charge(1)?;
        match &expression.expr {
            Expr::Literal(literal) => {
                let value =
                    Value::try_from(&*literal.to_val()).map_err(|error| CelError::Execution(error.to_string()))?;
                library::weigh(&value, 0, self.budget).map(|_| value)
            }
            Expr::Ident(name) => match self.variables.iter().rfind(|(variable, _)| variable == name) {
                Some((_, value)) => Ok(value.clone()),
                None if name == "oldSelf" => Err(CelError::NoOldSelf),
                None => Ok(Object::Type(name.clone()).into()),
            },
            Expr::Select(select) => {
                let operand = self.evaluate(&select.operand)?;
                let key = select.field.as_str().into();
                if select.test {
                    return Ok(Value::Bool(self.find(&operand, &key)?.is_some()));
                }
                self.index(&operand, &key)
            }
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(fold) => self.fold(fold),
            Expr::Struct(_) | Expr::Unspecified => Err(CelError::Unsupported),
        }
    }

    fn call(&mut self, call: &'a CallExpr) -> Outcome {
        let name = call.func_name.as_str();
        match (name, &call.args[..], call.target.as_deref()) {
            (operators::CONDITIONAL, [condition, then, otherwise], _) => {
                let holds = self.condition(condition)?;
                self.evaluate(if holds { then } else { otherwise })
            }
            (operators::LOGICAL_AND | operators::LOGICAL_OR, operands, _) => decide(
                name == operators::LOGICAL_OR,
                operands.iter().map(|operand| self.condition(operand)),
            ),
            (operators::INDEX, [operand, key], _) => {
                let operand = self.evaluate(operand)?;
                let key = self.evaluate(key)?;
                self.index(&operand, &key)
            }
            (operators::OPT_INDEX | operators::OPT_SELECT, [operand, key], _) => {
                let (operand, key) = match (self.evaluate(operand)?, self.evaluate(key)?) {
                    (operand, Value::String(field)) if name == operators::OPT_SELECT => {
                        (operand, unescape(&field).into())
                    }
                    other => other,
                };
                self.find(&operand, &key).map(optional)
            }
            (_, _, Some(target)) if !bound_variables(call).is_empty() => self.binding_macro(call, target),
            (_, arguments, target) => {
                let arguments = target
                    .into_iter()
                    .chain(arguments)
                    .map(|argument| self.evaluate(argument));
                let arguments = arguments.collect::<Outcome<Vec<_>>>()?;
                library::call(name, target.is_some(), &arguments, self.budget)
            }
        }
    }

    pub(super) fn condition(&mut self, expression: &'a IdedExpr) -> Outcome<bool> {
        match self.evaluate(expression)? {
            Value::Bool(holds) => Ok(holds),
            _ => Err(no_overload("a condition")),
        }
    }

    /// Selecting from an optional gives an optional.
    fn index(&mut self, operand: &Value, key: &Value) -> Outcome {
        match (self.find(operand, key)?, key) {
            (found, _) if as_optional(operand).is_some() => Ok(optional(found)),
            (Some(value), _) => match Object::of(&value) {
                Some(Object::Failure(error)) => Err(error.clone()),
                _ => Ok(value),
            },
            (None, Value::String(name)) => Err(CelError::NoSuchKey(format!("{name:.256}"))),
            (None, _) => Err(CelError::IndexOutOfBounds),
        }
    }

    fn find(&mut self, operand: &Value, key: &Value) -> Outcome<Option<Value>> {
        library::weigh(key, 0, self.budget)?;
        match (as_optional(operand).unwrap_or(Some(operand)), key) {
            (None, _) => Ok(None),
            (Some(Value::Map(map)), _) => Ok(map.map.get(&library::key(key)?).cloned()),
            (Some(Value::List(items)), Value::Int(index)) => {
                Ok(usize::try_from(*index).ok().and_then(|index| items.get(index)).cloned())
            }
            (Some(other), Value::String(name)) if let Some(found) = authorizer::field(other, name) => Ok(Some(found)),
            _ => Err(no_overload("selection")),
        }
    }

    fn list(&mut self, list: &'a ListExpr) -> Outcome {
        let mut items = Vec::new();
        for (index, element) in list.elements.iter().enumerate() {
            items.extend(self.element(element, list.optional_indices.contains(&index))?);
        }
        Ok(items.into())
    }

    fn map(&mut self, map: &'a MapExpr) -> Outcome {
        let mut entries = HashMap::new();
        for entry in &map.entries {
            if let EntryExpr::MapEntry(entry) = &entry.expr {
                let key = self.evaluate(&entry.key)?;
                library::weigh(&key, 0, self.budget)?;
                let key = library::key(&key)?;
                entries.extend(self.element(&entry.value, entry.optional)?.map(|value| (key, value)));
            }
        }
        Ok(entries.into())
    }

    fn element(&mut self, expression: &'a IdedExpr, is_optional: bool) -> Outcome<Option<Value>> {
        let value = self.evaluate(expression)?;
        if is_optional {
            return Ok(as_optional(&value).ok_or_else(|| no_overload("?"))?.cloned());
        }
        Ok(Some(value))
    }

    /// Returns the indexes and items of a list, or the keys and values of a map in the order of the keys.
    fn range(&mut self, range: &'a IdedExpr) -> Outcome<(bool, Vec<[Value; 2]>)> {
        let (is_map, pairs): (_, Vec<_>) = match self.evaluate(range)? {
            Value::List(items) => (
                false,
                items
                    .iter()
                    .zip(0..)
                    .map(|(item, index)| [Value::Int(index), item.clone()])
                    .collect(),
            ),
            Value::Map(map) => {
                let mut entries: Vec<(&Key, &Value)> = map.map.iter().collect();
                entries.sort_by_key(|(key, _)| *key);
                (
                    true,
                    entries
                        .into_iter()
                        .map(|(key, value)| [key.into(), value.clone()])
                        .collect(),
                )
            }
            _ => return Err(no_overload("a loop")),
        };
        self.budget.charge(pairs.len() * if is_map { 4 } else { 1 })?;
        Ok((is_map, pairs))
    }

    fn with<T>(&mut self, bound: impl IntoIterator<Item = (&'a str, Value)>, body: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.variables.len();
        self.variables.extend(bound);
        let result = body(self);
        self.variables.truncate(outer);
        result
    }

    /// Evaluates `all`, `exists`, `exists_one`, `map` or `filter`, as the parser expands them.
    fn fold(&mut self, fold: &'a ComprehensionExpr) -> Outcome {
        let (is_map, pairs) = self.range(&fold.iter_range)?;
        let initial = self.evaluate(&fold.accu_init)?;
        let bind = |accumulator: &Value, item| {
            [
                (fold.accu_var.as_str(), accumulator.clone()),
                (fold.iter_var.as_str(), item),
            ]
        };
        let mut items = pairs.into_iter().map(|[key, value]| if is_map { key } else { value });
        let mut step =
            |accumulator: &Value, item| self.with(bind(accumulator, item), |this| this.evaluate(&fold.loop_step));
        let accumulated = match &initial {
            // The steps of `all` and `exists` are independent of each other, which lets a later item absorb an error.
            Value::Bool(neutral) => decide(
                !neutral,
                items.map(|item| step(&initial, item).map(|value| value == Value::Bool(true))),
            )?,
            // Each step appends to an empty list, so that the list is not copied for every item.
            Value::List(_) => {
                let mut all = Vec::new();
                for item in items {
                    if let Value::List(added) = step(&initial, item)? {
                        all.extend(Arc::unwrap_or_clone(added));
                    }
                }
                all.into()
            }
            _ => items.try_fold(initial.clone(), |accumulator, item| step(&accumulator, item))?,
        };
        self.with([(fold.accu_var.as_str(), accumulated)], |this| {
            this.evaluate(&fold.result)
        })
    }

    /// Evaluates `optMap`, `optFlatMap`, or a loop with two variables.
    fn binding_macro(&mut self, call: &'a CallExpr, target: &'a IdedExpr) -> Outcome {
        let name = call.func_name.as_str();
        let names = bound_variables(call);
        let body = &call.args[call.args.len() - 1];
        let filter = call.args.get(2).filter(|_| call.args.len() == 4);
        if let [variable] = names[..] {
            let Some(value) = self.element(target, true)? else {
                return Ok(optional(None));
            };
            return self
                .with([(variable, value)], |this| this.element(body, name == "optFlatMap"))
                .map(optional);
        }
        let pairs = self.range(target)?.1.into_iter();
        let bind = |pair: [Value; 2]| names.iter().copied().zip(pair);
        if !name.starts_with("transform") {
            let results = pairs.map(|pair| self.with(bind(pair), |this| this.condition(body)));
            return match name {
                "all" | "exists" => decide(name == "exists", results),
                _ => Ok(Value::Bool(
                    results.map(|holds| holds.map(usize::from)).sum::<Outcome<usize>>()? == 1,
                )),
            };
        }
        let mut results = Vec::new();
        for pair in pairs {
            let key = library::key(&pair[0])?;
            if filter.map_or(Ok(true), |filter| {
                self.with(bind(pair.clone()), |this| this.condition(filter))
            })? {
                results.push((key, self.with(bind(pair), |this| this.evaluate(body))?));
            }
        }
        Ok(match name {
            "transformMap" => HashMap::<Key, Value>::from_iter(results).into(),
            _ => Vec::from_iter(results.into_iter().map(|(_, value)| value)).into(),
        })
    }
}

/// Returns `decisive` if any operand has that value, even if another one fails.
pub(super) fn decide<E>(decisive: bool, operands: impl Iterator<Item = Result<bool, E>>) -> Result<Value, E> {
    let mut result = Ok(Value::Bool(!decisive));
    for operand in operands {
        match operand {
            Ok(value) if value == decisive => return Ok(Value::Bool(decisive)),
            Ok(_) => {}
            Err(error) => result = result.and(Err(error)),
        }
    }
    result
}
