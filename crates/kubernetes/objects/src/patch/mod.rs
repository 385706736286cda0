//! JSON patch (RFC 6902), JSON merge patch (RFC 7386) and strategic merge patch. Server-side apply is in `managed`.
//!
//! Each function returns a new value, so a failed patch changes nothing. The result has not been checked against a schema.

mod strategic;

use json_patch::PatchOperation;
use json_patch::jsonptr::Pointer;
use serde::Deserialize;
use serde_json::Value;

pub use strategic::strategic;

use crate::json::{VALUES_MAX, depth};
use crate::normalize::size;
use crate::{Json, Status};

/// Maximum number of operations in a JSON patch, as in kube-apiserver.
const OPERATIONS_MAX: usize = 10_000;

/// Maximum number of bytes that a JSON patch may copy, as in kube-apiserver.
const COPIED_BYTES_MAX: usize = 3 << 20;

/// Maximum nesting of a value that a JSON patch places, counted from the root. `serde_json` reads 128 levels, and managed fields
/// add a few.
const DEPTH_MAX: usize = 100;

/// Maximum number of values that a JSON patch may shift within their lists and objects: 10,000 operations on lists of 2,000.
const SHIFTS_MAX: usize = 20_000_000;

/// What a patch may still spend of some limit.
struct Budget(usize);

impl Budget {
    fn spend(&mut self, amount: usize) -> Result<(), Status> {
        let exhausted = || unprocessable("the patch copies or rearranges too much data");
        self.0 = self.0.checked_sub(amount).ok_or_else(exhausted)?;
        Ok(())
    }
}

/// Returns what a copy counts for. Small values take far more memory than text, so a patch copies about as many as a body may have.
fn copied_bytes(value: &Value) -> usize {
    value
        .to_string()
        .len()
        .max(size(value) * (COPIED_BYTES_MAX / VALUES_MAX))
}

/// Applies a JSON patch.
///
/// # Errors
/// 400 if it is not a list of objects, 413 if it has too many operations, and 422 if one of them fails or exceeds a limit.
pub fn json(object: &Value, patch: &Value) -> Result<Value, Status> {
    let operations = patch.as_array().filter(|list| list.iter().all(Value::is_object));
    let operations = operations.ok_or_else(|| Status::bad_request("a JSON patch must be a list of operations"))?;
    if operations.len() > OPERATIONS_MAX {
        let limit = format!("The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}");
        let message = format!("Request entity too large: {limit}, got {}", operations.len());
        return Err(Status::new(413, "RequestEntityTooLarge", message));
    }
    let mut object = object.clone();
    let mut copies = Budget(COPIED_BYTES_MAX);
    let mut shifts = Budget(SHIFTS_MAX);
    for (index, operation) in operations.iter().enumerate() {
        let refuse = |why: String| unprocessable(&format!("operation {index}: {why:.256}"));
        let operation = resolve_negative_indexes(&object, operation);
        let operation = PatchOperation::deserialize(operation).map_err(|error| refuse(error.to_string()))?;
        let Some(operation) = allow_missing_field(&object, operation) else {
            continue;
        };
        charge(&object, &operation, &mut copies, &mut shifts)?;
        let outcome = json_patch::patch_unsafe(&mut object, std::slice::from_ref(&operation));
        outcome.map_err(|error| refuse(format!("{}: {}", error.path, error.kind)))?;
    }
    Ok(object)
}

/// Unlike the RFC, kube-apiserver counts a negative index from the end of its list.
fn resolve_negative_indexes(object: &Value, operation: &Value) -> Value {
    let mut operation = operation.clone();
    let is_insertion = matches!(operation.text("op"), "add" | "copy" | "move");
    for field in ["path", "from"] {
        let Some(Value::String(path)) = operation.get_mut(field) else {
            continue;
        };
        let mut tokens: Vec<String> = path.splitn(DEPTH_MAX + 2, '/').map(String::from).collect();
        let mut current = Some(object);
        let last = tokens.len() - 1;
        for (position, token) in tokens.iter_mut().enumerate().skip(1) {
            if let (Some(Value::Array(items)), Ok(offset @ ..0)) = (current, token.parse::<isize>()) {
                let end = items.len() + usize::from(is_insertion && field == "path" && position == last);
                *token = end
                    .checked_add_signed(offset)
                    .map_or_else(|| token.clone(), |index| index.to_string());
            }
            current = current.and_then(|value| value.pointer(&format!("/{token}")));
        }
        *path = tokens.join("/");
    }
    operation
}

/// Unlike the RFC, kube-apiserver treats a missing field as null in `replace` and `test`, and scripts rely on it.
fn allow_missing_field(object: &Value, operation: PatchOperation) -> Option<PatchOperation> {
    let path = operation.path();
    let is_missing = parent(object, path).is_some_and(Value::is_object) && object.pointer(path.as_str()).is_none();
    match operation {
        PatchOperation::Replace(json_patch::ReplaceOperation { path, value }) if is_missing => {
            Some(PatchOperation::Add(json_patch::AddOperation { path, value }))
        }
        PatchOperation::Test(test) if is_missing && test.value.is_null() => None,
        other => Some(other),
    }
}

fn parent<'a>(object: &'a Value, path: &Pointer) -> Option<&'a Value> {
    object.pointer(path.parent()?.as_str())
}

/// Checks an operation against the limits before it runs.
fn charge(object: &Value, operation: &PatchOperation, copies: &mut Budget, shifts: &mut Budget) -> Result<(), Status> {
    let siblings = |path: &Pointer| match parent(object, path) {
        Some(Value::Array(items)) => items.len(),
        Some(Value::Object(fields)) => fields.len(),
        _ => 0,
    };
    let mut copy = |from: &Pointer| {
        let source = object.pointer(from.as_str());
        copies.spend(source.map_or(0, copied_bytes))?;
        Ok::<_, Status>(source)
    };
    let placed = match operation {
        PatchOperation::Add(add) => Some(&add.value),
        PatchOperation::Replace(replace) => Some(&replace.value),
        PatchOperation::Copy(operation) => copy(&operation.from)?,
        PatchOperation::Move(operation) => {
            shifts.spend(siblings(&operation.from))?;
            copy(&operation.from)?
        }
        PatchOperation::Remove(_) => None,
        PatchOperation::Test(_) => return Ok(()),
    };
    if placed.is_some_and(|value| operation.path().count() + depth(value) > DEPTH_MAX) {
        return Err(unprocessable(&format!("the result has more than {DEPTH_MAX} levels")));
    }
    shifts.spend(siblings(operation.path()))
}

/// Applies a JSON merge patch.
///
/// # Errors
/// 400 if the patch is not an object.
pub fn merge(object: &Value, patch: &Value) -> Result<Value, Status> {
    if !patch.is_object() {
        return Err(Status::bad_request("a merge patch must be an object"));
    }
    let mut object = object.clone();
    let mut patch = patch.clone();
    remove_nulls_in_lists(&mut patch, false);
    json_patch::merge(&mut object, &patch);
    Ok(object)
}

/// Unlike the RFC, kube-apiserver does not store the null fields of list items.
fn remove_nulls_in_lists(value: &mut Value, is_in_list: bool) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_nulls_in_lists(item, true)),
        Value::Object(fields) => fields.retain(|_, field| {
            remove_nulls_in_lists(field, is_in_list);
            !(is_in_list && field.is_null())
        }),
        _ => {}
    }
}

/// The message is that of kube-apiserver, followed by the reason, which kube-apiserver omits.
fn unprocessable(why: &str) -> Status {
    let message = format!("the server rejected our request due to an error in our request: {why}");
    Status {
        details: Box::new(serde_json::json!({})),
        ..Status::new(422, "Invalid", message)
    }
}
