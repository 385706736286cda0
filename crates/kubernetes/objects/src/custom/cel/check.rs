//! Checks the types in a compiled expression, and estimates its worst-case cost.

use std::sync::LazyLock;

use cel::IdedExpr;
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, ListExpr, LiteralValue, MapExpr, SelectExpr, operators,
};
use serde_json::{Value as JsonValue, json};

use super::cost::{self, Estimate, LIST_COST, MAP_COST, Origin};
use super::error::{CelError, TypeError};
use super::evaluate::bound_variables;
use super::types::Type;
use super::{Outcome, unescape};
use crate::custom::budget::Budget;

/// The schema of the fields that every resource has.
static STRING: LazyLock<JsonValue> = LazyLock::new(|| json!({"type": "string"}));

pub(super) struct Checker<'a, 'b> {
    pub(super) budget: &'b mut Budget,
    /// The schema of `self`, or null. As in kube-apiserver, it also gives a size to the parts of computed values.
    pub(super) root: &'a JsonValue,
    /// The schema of the whole object.
    pub(super) resource: &'a JsonValue,
    /// The type of its metadata.
    pub(super) metadata: Type<'a>,
    /// The innermost is last.
    pub(super) variables: Vec<(String, Estimate<'a>)>,
    /// Whether a list may have items of several types, as the arguments of `format` do.
    pub(super) allows_mixed_lists: bool,
}

impl<'a> Checker<'a, '_> {
    /// Declares a variable that has the size of `self`.
    pub(super) fn declare(&mut self, name: &str, kind: Type<'a>) -> Outcome<()> {
        let estimate = Estimate::at(kind, 1, Origin::Schema(self.root), self.budget)?;
        self.variables.push((name.to_string(), estimate));
        Ok(())
    }

    /// Returns the type and cost of an expression, or its first error.
    pub(super) fn check(&mut self, expression: &IdedExpr) -> Outcome<Estimate<'a>> {
        self.budget.charge(1)?;
        match &expression.expr {
            Expr::Literal(literal) => Ok(of_literal(literal)),
            Expr::Ident(name) => match self.variables.iter().rfind(|(variable, _)| variable == name) {
                Some((_, known)) => Ok(known.clone()),
                None => Estimate::at(Type::DYN, 1, Origin::Schema(self.root), self.budget),
            },
            Expr::Select(select) => self.select(select),
            Expr::Call(call) if !bound_variables(call).is_empty() => self.binding_macro(call),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(fold) => self.fold(fold),
            Expr::Struct(_) | Expr::Unspecified => Err(CelError::Unsupported),
        }
    }

    fn select(&mut self, select: &SelectExpr) -> Outcome<Estimate<'a>> {
        let operand = self.check(&select.operand)?;
        let name = select.field.as_str();
        let kind = operand.kind.field(name, self.resource, &self.metadata)?;
        if select.test {
            return Ok(Estimate::new(Type::BOOL, operand.cost));
        }
        let origin = self.below(operand.origin, &|schema| {
            schema["properties"].get(name).or(match name {
                "apiVersion" | "kind" | "name" | "generateName" => Some(&*STRING),
                "metadata" => Some(&JsonValue::Null),
                _ => None,
            })
        });
        let own = u64::from(matches!(operand.kind.name(), "map" | "object"));
        Estimate::at(kind, operand.cost.saturating_add(own), origin, self.budget)
    }

    /// Returns the origin of a part of a value.
    fn below(&self, origin: Origin<'a>, part: &dyn Fn(&'a JsonValue) -> Option<&'a JsonValue>) -> Origin<'a> {
        match origin {
            Origin::Computed => Origin::Schema(self.root),
            Origin::Schema(schema) => part(schema).map_or(Origin::Unknown, Origin::Schema),
            Origin::Unknown => Origin::Unknown,
        }
    }

    /// Returns an item of a list, or a value of a map.
    fn item(&mut self, collection: &Estimate<'a>, cost: u64) -> Outcome<Estimate<'a>> {
        let origin = self.below(collection.origin, &|schema| {
            schema.get("items").or(schema.get("additionalProperties"))
        });
        Estimate::at(collection.kind.item(), cost, origin, self.budget)
    }

    fn call(&mut self, call: &CallExpr) -> Outcome<Estimate<'a>> {
        let name = call.func_name.as_str();
        let allowed = self.allows_mixed_lists;
        self.allows_mixed_lists |= name == "format";
        let operands = call.target.as_deref().into_iter().chain(&call.args);
        let arguments = operands
            .map(|operand| self.check(operand))
            .collect::<Outcome<Vec<_>>>()?;
        self.allows_mixed_lists = allowed;
        let kinds: Vec<&Type<'a>> = arguments.iter().map(|argument| &argument.kind).collect();
        let kind = match (name, &call.args[..]) {
            (operators::OPT_SELECT, [_, field]) if let Expr::Literal(LiteralValue::String(field)) = &field.expr => {
                let selected = content(kinds[0]).field(&unescape(field), self.resource, &self.metadata)?;
                Some(Type::Optional(selected.into()))
            }
            _ => result_of(name, &kinds),
        };
        let kind = kind.ok_or_else(|| TypeError::NoOverload {
            function: name.to_string(),
            arguments: kinds.iter().map(ToString::to_string).collect(),
        })?;
        let spent = arguments
            .iter()
            .map(|argument| argument.cost)
            .fold(0, u64::saturating_add);
        let item_size = arguments.iter().filter_map(|argument| argument.item_size).max();
        Ok(match (name, &arguments[..]) {
            (operators::LOGICAL_AND | operators::LOGICAL_OR, _) => Estimate::new(kind, spent),
            (operators::CONDITIONAL, [condition, then, otherwise]) => Estimate {
                size: then.size.max(otherwise.size),
                item_size,
                ..Estimate::new(kind, condition.cost.saturating_add(then.cost.max(otherwise.cost)))
            },
            (operators::INDEX, [collection, _]) if matches!(collection.kind.name(), "list" | "map") => {
                let mut item = self.item(collection, spent.saturating_add(1))?;
                item.size = collection.item_size.unwrap_or(item.size);
                item
            }
            _ => {
                let (own, size) = cost::of_call(name, call.target.is_some(), &arguments, self.budget)?;
                let mut result = Estimate::new(kind, spent.saturating_add(own));
                result.size = size.unwrap_or(result.size);
                result.item_size = item_size.filter(|_| name == operators::ADD);
                result
            }
        })
    }

    fn list(&mut self, list: &ListExpr) -> Outcome<Estimate<'a>> {
        let elements = list.elements.iter().enumerate();
        let items =
            self.elements(elements.map(|(index, element)| (element, list.optional_indices.contains(&index))))?;
        Ok(Estimate {
            size: list.elements.len() as u64,
            item_size: Some(items.size),
            ..Estimate::new(Type::List(items.kind.into()), items.cost.saturating_add(LIST_COST))
        })
    }

    fn map(&mut self, map: &MapExpr) -> Outcome<Estimate<'a>> {
        let entries = map.entries.iter().filter_map(|entry| match &entry.expr {
            EntryExpr::MapEntry(entry) => Some(entry),
            EntryExpr::StructField(_) => None,
        });
        let keys = self.elements(entries.clone().map(|entry| (&entry.key, false)))?;
        let values = self.elements(entries.map(|entry| (&entry.value, entry.optional)))?;
        let cost = keys.cost.saturating_add(values.cost).saturating_add(MAP_COST);
        Ok(Estimate {
            size: map.entries.len() as u64,
            item_size: Some(values.size),
            ..Estimate::new(Type::Map(keys.kind.name(), values.kind.into()), cost)
        })
    }

    /// Returns the common type, total cost and largest size of the elements of a literal. Each comes with whether it is optional.
    fn elements<'e>(&mut self, elements: impl Iterator<Item = (&'e IdedExpr, bool)>) -> Outcome<Estimate<'a>> {
        let mut all = Estimate::new(Type::UNBOUND, 0);
        all.size = 0;
        for (element, is_optional) in elements {
            let element = self.check(element)?;
            let kind = if is_optional { element.kind.item() } else { element.kind };
            let unified = all.kind.unify(&kind).or(self.allows_mixed_lists.then_some(Type::DYN));
            all.kind = unified.ok_or_else(|| mismatch(&all.kind, &kind))?;
            all.cost = all.cost.saturating_add(element.cost);
            all.size = all.size.max(element.size);
        }
        Ok(all)
    }

    /// Returns a range, with its indexes or keys and its items or values as variables.
    fn range(&mut self, range: &IdedExpr) -> Outcome<[Estimate<'a>; 3]> {
        let range = self.check(range)?;
        let key = match &range.kind {
            Type::List(_) => Estimate::new(Type::Named("int"), 1),
            Type::Map(key, _) => {
                let origin = self.below(range.origin, &|_| Some(&JsonValue::Null));
                Estimate::at(Type::Named(key), 1, origin, self.budget)?
            }
            other if other.name() == "dyn" => Estimate::new(other.clone(), 1),
            other => return Err(TypeError::NotIterable(other.to_string()).into()),
        };
        let item = self.item(&range, 1)?;
        Ok([range, key, item])
    }

    /// Checks `all`, `exists`, `exists_one`, `map` or `filter`, as the parser expands them.
    fn fold(&mut self, fold: &ComprehensionExpr) -> Outcome<Estimate<'a>> {
        let [range, key, item] = self.range(&fold.iter_range)?;
        let initial = self.check(&fold.accu_init)?;
        let outer = self.variables.len();
        let accumulator = |kind: &Type<'a>| (fold.accu_var.clone(), Estimate::new(kind.clone(), 1));
        self.variables.push(accumulator(&initial.kind));
        self.variables.push((
            fold.iter_var.clone(),
            if range.kind.name() == "map" { key } else { item },
        ));
        let condition = self.check(&fold.loop_cond)?;
        let step = self.check(&fold.loop_step)?;
        self.variables.push(accumulator(&step.kind));
        let mut result = self.check(&fold.result)?;
        self.variables.truncate(outer);
        let steps = range.size.saturating_mul(condition.cost.saturating_add(step.cost));
        result.cost = [range.cost, initial.cost, steps]
            .into_iter()
            .fold(result.cost, u64::saturating_add);
        if result.kind.name() == "list" {
            result.size = range.size;
            result.item_size = step.item_size;
        }
        Ok(result)
    }

    /// Checks `optMap`, `optFlatMap`, or a loop with two variables. The costs are those of their expansions.
    fn binding_macro(&mut self, call: &CallExpr) -> Outcome<Estimate<'a>> {
        let name = call.func_name.as_str();
        let names = bound_variables(call);
        let target = call.target.as_deref().ok_or(CelError::MacroWithoutTarget)?;
        let body = &call.args[call.args.len() - 1];
        let outer = self.variables.len();
        if let [variable] = names[..] {
            let target = self.check(target)?;
            self.declare(variable, target.kind.item())?;
            let body = self.check(body)?;
            self.variables.truncate(outer);
            let cost = target
                .cost
                .saturating_mul(2)
                .saturating_add(body.cost)
                .saturating_add(LIST_COST + 2);
            return Ok(match name {
                "optMap" => Estimate::new(Type::Optional(body.kind.into()), cost.saturating_add(1)),
                _ => Estimate::new(body.kind, cost),
            });
        }
        let [range, key, item] = self.range(target)?;
        let key_type = key.kind.name();
        self.variables
            .extend(names.iter().map(ToString::to_string).zip([key, item]));
        let filter = call.args.get(2).filter(|_| call.args.len() == 4);
        let filter = filter.map(|filter| self.check(filter)).transpose()?;
        let body = self.check(body)?;
        self.variables.truncate(outer);
        let is_transform = name.starts_with("transform");
        let condition = if is_transform { filter.as_ref() } else { Some(&body) };
        if let Some(condition) = condition.filter(|condition| !condition.kind.may_be("bool")) {
            return Err(mismatch(&Type::BOOL, &condition.kind).into());
        }
        let (kind, fixed, each) = match name {
            "all" => (Type::BOOL, 1, 3),
            "exists" => (Type::BOOL, 1, 4),
            "transformList" => (Type::List(body.kind.into()), LIST_COST + 1, LIST_COST + 2),
            "transformMap" => (Type::Map(key_type, body.kind.into()), MAP_COST + 1, 3),
            _ => (Type::BOOL, 2, 2),
        };
        let step = body
            .cost
            .saturating_add(each)
            .saturating_add(filter.map_or(0, |filter| filter.cost));
        let mut result = Estimate::new(
            kind,
            range
                .size
                .saturating_mul(step)
                .saturating_add(range.cost)
                .saturating_add(fixed),
        );
        if is_transform {
            result.size = range.size;
            result.item_size = Some(body.size);
        }
        Ok(result)
    }
}

fn mismatch(expected: &Type<'_>, found: &Type<'_>) -> TypeError {
    TypeError::Mismatch {
        expected: expected.to_string(),
        found: found.to_string(),
    }
}

fn of_literal<'a>(literal: &LiteralValue) -> Estimate<'a> {
    let (name, length) = match literal {
        LiteralValue::Boolean(_) => ("bool", None),
        LiteralValue::Bytes(bytes) => ("bytes", Some(bytes.len() as u64)),
        LiteralValue::Double(_) => ("double", None),
        LiteralValue::Int(_) => ("int", None),
        LiteralValue::Null => ("null", None),
        LiteralValue::String(text) => ("string", Some(text.chars().count() as u64)),
        LiteralValue::UInt(_) => ("uint", None),
    };
    Estimate {
        size: length.unwrap_or(1),
        literal: match literal {
            LiteralValue::Int(number) => u64::try_from(**number).ok(),
            _ => length,
        },
        ..Estimate::new(Type::Named(name), 0)
    }
}

/// Returns the type of an optional's content, and any other type as it is.
fn content<'a>(kind: &Type<'a>) -> Type<'a> {
    if kind.name() == "optional" {
        kind.item()
    } else {
        kind.clone()
    }
}

/// Returns the type of a call; `None` if no overload matches.
fn result_of<'a>(name: &str, arguments: &[&Type<'a>]) -> Option<Type<'a>> {
    let optional = |inner: Type<'a>| Type::Optional(inner.into());
    match (name, arguments) {
        (operators::LOGICAL_AND | operators::LOGICAL_OR, _) => {
            arguments.iter().all(|kind| kind.may_be("bool")).then_some(Type::BOOL)
        }
        (operators::CONDITIONAL, [condition, then, otherwise]) => {
            then.unify(otherwise).filter(|_| condition.may_be("bool"))
        }
        (operators::EQUALS | operators::NOT_EQUALS, [left, right]) => left.unify(right).map(|_| Type::BOOL),
        (operators::ADD, [left @ Type::List(_), right]) => left.unify(right),
        (operators::IN, [key, Type::Map(keys, _)]) => key.unify(&Type::Named(keys)).map(|_| Type::BOOL),
        (operators::IN, [item, list]) => item
            .unify(&list.item())
            .filter(|_| list.may_be("list"))
            .map(|_| Type::BOOL),
        (operators::INDEX | operators::OPT_INDEX, [operand, key]) => {
            let collection = content(operand);
            let is_valid = match &collection {
                Type::List(_) => key.may_be("int"),
                Type::Map(keys, _) => key.may_be(keys),
                other => other.name() == "dyn",
            };
            let is_optional = name == operators::OPT_INDEX || operand.name() == "optional";
            is_valid.then(|| {
                if is_optional {
                    optional(collection.item())
                } else {
                    collection.item()
                }
            })
        }
        ("optional.none", []) => Some(optional(Type::UNBOUND)),
        ("optional.of" | "optional.ofNonZeroValue", [inner]) => Some(optional(Type::clone(inner))),
        ("first" | "last", [list]) => list.may_be("list").then(|| optional(list.item())),
        ("value", [operand]) => operand.may_be("optional").then(|| operand.item()),
        ("orValue", [operand, other]) => operand.item().unify(other).filter(|_| operand.may_be("optional")),
        ("or", [operand, other]) => operand.unify(other).filter(|_| operand.may_be("optional")),
        _ => Type::of_call(name, arguments),
    }
}
