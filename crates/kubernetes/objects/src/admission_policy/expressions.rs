//! Checks the expressions of a policy when it is written: that they compile, and that they fit the schemas of its types.

use serde_json::{Value, json};

use crate::custom::{self, Budget, Type};
use crate::schema::{Schemas, version_of};
use crate::{FieldError, Json, ResourceType};

/// The lists of a policy's spec, each with a field that holds an expression.
const EXPRESSIONS: [(&str, &str); 5] = [
    ("matchConditions", "expression"),
    ("variables", "expression"),
    ("validations", "expression"),
    ("validations", "messageExpression"),
    ("auditAnnotations", "valueExpression"),
];

/// The variables of an expression. `params` exists only in a policy with a `paramKind`.
const VARIABLES: [&str; 7] = [
    "params",
    "authorizer",
    "namespaceObject",
    "object",
    "oldObject",
    "request",
    "variables",
];

/// Maximum number of types that a policy is checked against, as in kube-controller-manager.
const TYPES_MAX: usize = 10;

/// Returns an error for each expression that does not compile, or whose result has the wrong type.
pub(crate) fn check_expressions(policy: &Value) -> Vec<FieldError> {
    let variables = &VARIABLES[usize::from(!policy.has("spec.paramKind"))..];
    let mut budget = Budget::default();
    let typed = VARIABLES.map(|name| match name {
        "object" | "oldObject" | "params" => (name, Type::DYN),
        _ => (name, Type::UNBOUND),
    });
    let mut errors = Vec::new();
    for (path, source) in expressions(policy) {
        let checked =
            custom::check_condition(source, variables, &mut budget).and_then(|()| match path.rsplit('.').next() {
                Some("messageExpression") => custom::check_result(source, &typed, "string", &mut budget),
                Some("expression") if !path.starts_with("spec.variables") => {
                    custom::check_result(source, &typed, "bool", &mut budget)
                }
                _ => Ok(()),
            });
        if let Err(error) = checked {
            let detail = format!("compilation failed: {error}");
            errors.push(FieldError::invalid(path, &source.into(), detail));
        }
    }
    errors
}

/// Returns `status.typeChecking` of a valid policy. `types` are those that its rules name.
#[must_use]
pub fn type_checking(policy: &Value, types: &[ResourceType]) -> Value {
    let schemas: Vec<Schemas> = types.iter().take(TYPES_MAX).map(Schemas::of).collect();
    let mut budget = Budget::default();
    let mut warnings = Vec::new();
    let validations = expressions(policy).into_iter();
    for (path, source) in validations.filter(|(path, _)| path.starts_with("spec.validations")) {
        let mut lines = Vec::new();
        for (resource, schemas) in types.iter().zip(&schemas) {
            let object = match &resource.definition {
                Some(definition) => {
                    Type::of_custom(version_of(definition, &resource.version).at("schema.openAPIV3Schema"))
                        .unwrap_or(Type::DYN)
                }
                None => Type::of_built_in(schemas.root()),
            };
            let typed = VARIABLES.map(|name| match name {
                "object" | "oldObject" => (name, object.clone()),
                _ => (name, Type::DYN),
            });
            if let Err(error) = custom::check_types(source, &typed, &mut budget) {
                let kind = &resource.kind;
                lines.push(format!("{}, Kind={kind}: ERROR: {error}", resource.api_version()));
            }
        }
        if !lines.is_empty() {
            warnings.push(json!({"fieldRef": path, "warning": lines.join("\n")}));
        }
    }
    let mut checking = json!({});
    checking.set_or_omit("expressionWarnings", warnings);
    checking
}

/// Returns the path and the text of each expression.
fn expressions(policy: &Value) -> Vec<(String, &str)> {
    let mut found = Vec::new();
    for (list, field) in EXPRESSIONS {
        for (index, item) in policy.at("spec").items(list).iter().enumerate() {
            if !item.text(field).trim().is_empty() {
                found.push((format!("spec.{list}[{index}].{field}"), item.text(field)));
            }
        }
    }
    found
}
