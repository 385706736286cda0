//! Strategic merge patch: a merge patch in which the schema marks lists that merge by a key, and `$` keys are directives.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{Budget, unprocessable};
use crate::Status;
use crate::normalize::size;
use crate::schema::Schema;

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ORDER: &str = "$setElementOrder/";
const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList/";

/// Maximum number of existing fields and items that a patch may visit. A stored object has fewer, so only a patch that repeats a
/// merge key many times reaches it. An item counts with its size, because its key is encoded on each visit.
const VISITS_MAX: usize = 2_000_000;

type Fields = Map<String, Value>;

/// Applies a strategic merge patch. As in kube-apiserver 1.34.3, it cannot change `apiVersion` and `kind`, and other values are no error:
/// Ansible patches a Scale with the kind of its workload.
///
/// # Errors
/// 400 if the patch is not an object or a directive is malformed, 422 if it exceeds a limit, and, as in kube-apiserver, 500 if an
/// item lacks its merge key or directives contradict the content.
pub fn strategic(schema: Schema<'_>, object: &Value, patch: &Value) -> Result<Value, Status> {
    let not_an_object = || Status::bad_request("a strategic merge patch must be an object");
    let patch = patch.as_object().ok_or_else(not_an_object)?;
    let mut patched = object.as_object().cloned().unwrap_or_default();
    merge_object(Some(schema), &mut patched, patch, &mut Budget(VISITS_MAX))?;
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get(field) {
            patched.insert(field.to_string(), value.clone());
        }
    }
    Ok(Value::Object(patched))
}

fn failure(message: String) -> Status {
    Status::new(500, "", message)
}

fn merge_object(
    schema: Option<Schema<'_>>,
    object: &mut Fields,
    patch: &Fields,
    budget: &mut Budget,
) -> Result<(), Status> {
    budget.spend(object.len())?;
    if let Some(directive) = patch.get(PATCH) {
        *object = match directive.as_str() {
            Some("replace") => patch.clone(),
            Some("delete") => Fields::new(),
            _ => return Err(unknown_directive(directive)),
        };
        object.shift_remove(PATCH);
        return Ok(());
    }
    retain_keys(object, patch)?;
    let field = |name: &str| schema.and_then(|schema| schema.field(name));
    let mut removed = BTreeSet::new();
    for (key, value) in patch {
        if let Some(name) = key.strip_prefix(SET_ORDER) {
            merge_in_order(field(name), object, name, (patch.get(name), value), budget)?;
        } else if key != RETAIN_KEYS
            && !key.starts_with(DELETE_FROM_LIST)
            && !patch.contains_key(&format!("{SET_ORDER}{key}"))
            && !merge_field(field(key), object.entry(key).or_insert(Value::Null), value, budget)?
        {
            removed.insert(key.as_str());
        }
    }
    object.retain(|key, _| !removed.contains(key.as_str()));
    delete_from_lists(object, patch, budget)
}

fn unknown_directive(directive: &Value) -> Status {
    failure(format!("unknown patch type: {:.64}", directive.to_string()))
}

/// Returns whether the field remains.
fn merge_field(
    schema: Option<Schema<'_>>,
    target: &mut Value,
    patch: &Value,
    budget: &mut Budget,
) -> Result<bool, Status> {
    match (target, patch) {
        (_, Value::Null) => return Ok(false),
        (Value::Object(object), Value::Object(patch)) if !schema.is_some_and(Schema::is_replaced) => {
            merge_object(schema, object, patch, budget)?;
        }
        (Value::Array(items), Value::Array(patch)) => {
            let list = List::of(schema);
            let positions = list.merge(items, patch, Order::Implied, budget)?;
            if list.is_merged {
                list.arrange(items, &list.keys(patch)?, &positions)?;
            }
        }
        (target @ Value::Object(_), Value::Object(_)) => *target = patch.clone(),
        (target, _) => match as_new(patch) {
            Some(value) => *target = value,
            None => return Ok(false),
        },
    }
    Ok(true)
}

/// Returns a part of a patch that has nothing to merge with, without its nulls and the objects that have a `$patch` directive.
fn as_new(patch: &Value) -> Option<Value> {
    match patch {
        Value::Object(fields) if fields.contains_key(PATCH) => None,
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            Some(
                fields
                    .filter_map(|(key, value)| Some((key.clone(), as_new(value)?)))
                    .collect(),
            )
        }
        Value::Array(items) => Some(items.iter().filter_map(as_new).collect()),
        scalar => Some(scalar.clone()),
    }
}

fn retain_keys(object: &mut Fields, patch: &Fields) -> Result<(), Status> {
    let Some(retained) = patch.get(RETAIN_KEYS) else {
        return Ok(());
    };
    let malformed = || Status::bad_request("invalid patch format of retainKeys");
    let retained = retained.as_array().ok_or_else(malformed)?;
    let retained: BTreeSet<&str> = retained.iter().filter_map(Value::as_str).collect();
    let is_directive =
        |key: &str| key == RETAIN_KEYS || key.starts_with(SET_ORDER) || key.starts_with(DELETE_FROM_LIST);
    let is_allowed =
        |(key, value): (&String, &Value)| value.is_null() || is_directive(key) || retained.contains(key.as_str());
    if !patch.iter().all(is_allowed) {
        return Err(malformed());
    }
    object.retain(|key, _| retained.contains(key.as_str()));
    Ok(())
}

fn delete_from_lists(object: &mut Fields, patch: &Fields, budget: &mut Budget) -> Result<(), Status> {
    for (key, deleted) in patch {
        let list = key.strip_prefix(DELETE_FROM_LIST).and_then(|name| object.get_mut(name));
        if let Some(Value::Array(items)) = list {
            let malformed = || Status::bad_request("invalid patch format of primitive list");
            let deleted = deleted.as_array().ok_or_else(malformed)?;
            let deleted: BTreeSet<String> = deleted.iter().map(Value::to_string).collect();
            budget.spend(items.iter().map(size).sum())?;
            items.retain(|item| !deleted.contains(&item.to_string()));
        }
    }
    Ok(())
}

/// Merges the list `name` for which the patch has a `$setElementOrder` directive.
fn merge_in_order(
    schema: Option<Schema<'_>>,
    object: &mut Fields,
    name: &str,
    (patch, order): (Option<&Value>, &Value),
    budget: &mut Budget,
) -> Result<(), Status> {
    let list = List::of(schema);
    let not_a_list = || failure(format!("expected a list in {name:.64} and its $setElementOrder"));
    let order = list.keys(order.as_array().ok_or_else(not_a_list)?)?;
    let patch = patch.map(|patch| patch.as_array().ok_or_else(not_a_list)).transpose()?;
    let mut remaining = order.iter();
    let mut is_ordered = true;
    for item in patch.into_iter().flatten() {
        is_ordered &= match item.get(PATCH) {
            // kube-apiserver does not skip any other directive once it has reached the end of the order.
            Some(directive) => directive == "delete" || remaining.len() > 0,
            None => list.key(item).map(|key| remaining.any(|next| *next == key))?,
        };
    }
    if !order.is_empty() && !is_ordered {
        let message = format!("The order in patch list {name:.64} doesn't match the order in setElementOrder list");
        return Err(failure(message));
    }
    match (object.get_mut(name), patch) {
        (Some(Value::Array(items)), patch) => {
            budget.spend(items.iter().map(size).sum())?;
            let positions = match patch {
                Some(patch) => list.merge(items, patch, Order::Given, budget)?,
                None => positions(list.keys(items)?),
            };
            list.arrange(items, &order, &positions)
        }
        (None | Some(Value::Null), Some(patch)) => {
            object.insert(name.into(), patch.iter().filter_map(as_new).collect());
            Ok(())
        }
        (None | Some(Value::Null), None) => Ok(()),
        (Some(_), _) => Err(not_a_list()),
    }
}

/// Whether a patch has a `$setElementOrder` directive for a list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Given,
    Implied,
}

/// The index of the first item with each key.
type Positions = BTreeMap<String, usize>;

fn positions(keys: impl IntoIterator<Item = String>) -> Positions {
    let mut positions = Positions::new();
    for (index, key) in keys.into_iter().enumerate() {
        positions.entry(key).or_insert(index);
    }
    positions
}

/// The rules for one list.
struct List<'a> {
    is_merged: bool,
    merge_key: Option<&'a str>,
    items: Option<Schema<'a>>,
}

impl<'a> List<'a> {
    fn of(schema: Option<Schema<'a>>) -> Self {
        Self {
            is_merged: schema.is_some_and(Schema::is_merged),
            merge_key: schema.and_then(Schema::merge_key),
            items: schema.and_then(Schema::items),
        }
    }

    /// Returns the JSON text of what identifies an item.
    fn key(&self, item: &Value) -> Result<String, Status> {
        match (self.merge_key, item) {
            (_, Value::Array(_)) => Err(unprocessable("lists of lists are not supported")),
            (None, _) => Ok(item.to_string()),
            (Some(name), _) => item.get(name).map(Value::to_string).ok_or_else(|| {
                failure(format!(
                    "map: {:.256} does not contain declared merge key: {name}",
                    item.to_string()
                ))
            }),
        }
    }

    /// Returns the keys of the items that are not directives.
    fn keys(&self, items: &[Value]) -> Result<Vec<String>, Status> {
        let plain = items.iter().filter(|item| item.get(PATCH).is_none());
        plain.map(|item| self.key(item)).collect()
    }

    /// Merges the content and appends new items. Returns the positions for [`Self::arrange`].
    fn merge(
        &self,
        items: &mut Vec<Value>,
        patch: &[Value],
        order: Order,
        budget: &mut Budget,
    ) -> Result<Positions, Status> {
        if !self.is_merged {
            *items = patch.to_vec();
            return Ok(Positions::new());
        }
        let length = items.len();
        budget.spend(items.iter().map(size).sum())?;
        let plain = patch.iter().filter(|item| item.get(PATCH).is_none());
        if self.run_directives(items, patch)? {
            *items = plain.cloned().collect();
            return Ok(Positions::new());
        }
        // With `$setElementOrder`, kube-apiserver counts new items as existing ones as far as they fill the room of deleted ones.
        let length = if order == Order::Given { length } else { items.len() };
        let mut known = positions(items.iter().map(|item| self.key(item)).collect::<Result<Vec<_>, _>>()?);
        for item in plain {
            let index = *known.entry(self.key(item)?).or_insert(items.len());
            match (items.get_mut(index), item) {
                (Some(Value::Object(object)), Value::Object(patch)) => merge_object(self.items, object, patch, budget)?,
                (Some(_), _) => {}
                (None, _) => items.push(item.clone()),
            }
        }
        if self.merge_key.is_none() {
            let mut seen = BTreeSet::new();
            items.retain(|item| seen.insert(item.to_string()));
        }

        known.retain(|_, index| *index < length);
        Ok(known)
    }

    /// Removes the items that the patch deletes. Returns whether it replaces the list.
    fn run_directives(&self, items: &mut Vec<Value>, patch: &[Value]) -> Result<bool, Status> {
        let mut deleted = BTreeSet::new();
        let mut is_replaced = false;
        for item in patch {
            match item.get(PATCH) {
                None => {}
                Some(directive) if directive == "replace" => is_replaced = true,
                Some(directive) if directive == "delete" => deleted.extend([self.key(item)?]),
                Some(directive) => return Err(unknown_directive(directive)),
            }
        }
        items.retain(|item| !self.key(item).is_ok_and(|key| deleted.contains(&key)));
        Ok(is_replaced)
    }

    /// Sorts the items in `order`. Any other item stays in front of the first of them that it preceded in `before`.
    fn arrange(&self, items: &mut Vec<Value>, order: &[String], before: &Positions) -> Result<(), Status> {
        let order = positions(order.iter().cloned());
        let keyed = items.drain(..).map(|item| Ok((self.key(&item)?, item)));
        let keyed: Vec<(String, Value)> = keyed.collect::<Result<_, Status>>()?;
        let (mut ordered, mut others): (Vec<_>, Vec<_>) =
            keyed.into_iter().partition(|(key, _)| order.contains_key(key));
        ordered.sort_by_cached_key(|(key, _)| order.get(key));
        others.sort_by_cached_key(|(key, _)| before.get(key).unwrap_or(&usize::MAX));
        let mut others = others.into_iter().peekable();
        for (key, item) in ordered {
            let precedes = |other: &String| {
                before
                    .get(other)
                    .zip(before.get(&key))
                    .is_some_and(|(left, right)| left < right)
            };
            while let Some((_, other)) = others.next_if(|(other, _)| precedes(other)) {
                items.push(other);
            }
            items.push(item);
        }
        items.extend(others.map(|(_, item)| item));
        Ok(())
    }
}
