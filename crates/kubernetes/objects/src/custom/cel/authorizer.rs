//! The variable `authorizer` of admission: its functions build the spec of a `SubjectAccessReview`, and `check` has it decided.

use std::fmt;
use std::sync::Arc;

use cel::Value;
use cel::objects::Opaque;
use serde_json::{Value as JsonValue, json};

use super::Outcome;
use crate::Json;
use crate::custom::budget::Budget;

/// The functions of this file.
pub(super) const FUNCTIONS: &str = "allowed check error errored fieldSelector group labelSelector name namespace path reason resource serviceAccount subresource";

/// The cost of one decision, as in kube-apiserver.
const CHECK_COST: usize = 350_000;

/// Decides whether the spec of a `SubjectAccessReview` is allowed.
#[derive(Clone)]
pub struct AccessCheck(pub Arc<dyn Fn(&JsonValue) -> bool + Send + Sync>);

impl fmt::Debug for AccessCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AccessCheck")
    }
}

/// The authorizer, a check that is being built, or a decision.
#[derive(Debug, Clone)]
struct Access {
    check: AccessCheck,
    /// The attributes of the request that is being admitted, for `authorizer.requestResource`.
    requested: Arc<JsonValue>,
    spec: JsonValue,
    is_allowed: Option<bool>,
}

impl PartialEq for Access {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec && self.is_allowed == other.is_allowed
    }
}

impl Eq for Access {}

impl Opaque for Access {
    fn runtime_type_name(&self) -> &str {
        "kubernetes.authorization.Authorizer"
    }
}

impl Access {
    fn of(value: &Value) -> Option<&Self> {
        match value {
            Value::Opaque(opaque) => opaque.downcast_ref(),
            _ => None,
        }
    }

    fn into_value(self) -> Value {
        Value::Opaque(Arc::new(self))
    }
}

/// Returns the authorizer for the user of an `AdmissionRequest`.
pub(super) fn of_request(check: &AccessCheck, request: &JsonValue) -> Value {
    let requested = json!({
        "group": request.text("requestResource.group"),
        "resource": request.text("requestResource.resource"),
        "subresource": request.text("subResource"),
        "namespace": request.text("namespace"),
        "name": request.text("name"),
    });
    let access = Access {
        check: check.clone(),
        requested: Arc::new(requested),
        spec: json!({"user": request.at("userInfo.username"), "groups": request.at("userInfo.groups")}),
        is_allowed: None,
    };
    access.into_value()
}

/// Returns `authorizer.requestResource`; `None` for any other selection.
pub(super) fn field(operand: &Value, name: &str) -> Option<Value> {
    let mut access = Access::of(operand).filter(|_| name == "requestResource")?.clone();
    let requested = JsonValue::clone(&access.requested);
    access.spec.set("resourceAttributes", requested);
    Some(access.into_value())
}

/// Calls a function; `None` if there is none for these arguments.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Option<Outcome> {
    let (target, rest) = arguments.split_first()?;
    let mut access = Access::of(target)?.clone();
    let mut texts = Vec::new();
    for argument in rest {
        let Value::String(text) = argument else { return None };
        texts.push(format!("{text:.1024}"));
    }
    match (name, texts.as_slice(), access.is_allowed) {
        ("allowed", [], Some(is_allowed)) => return Some(Ok(Value::Bool(is_allowed))),
        ("errored", [], Some(_)) => return Some(Ok(Value::Bool(false))),
        ("error" | "reason", [], Some(_)) => return Some(Ok("".into())),
        ("group" | "resource" | "subresource" | "namespace" | "name", [text], None) => {
            access.spec.at_mut("resourceAttributes").set(name, text.as_str());
        }
        // Roles do not depend on selectors.
        ("fieldSelector" | "labelSelector", [_], None) => {}
        ("path", [path], None) => access.spec.set("nonResourceAttributes.path", path.as_str()),
        ("serviceAccount", [namespace, account], None) => {
            let groups = [
                "system:serviceaccounts".to_string(),
                format!("system:serviceaccounts:{namespace}"),
                "system:authenticated".to_string(),
            ];
            access.spec = json!({"user": format!("system:serviceaccount:{namespace}:{account}"), "groups": groups});
        }
        ("check", [verb], None) => {
            if let Err(error) = budget.charge(CHECK_COST) {
                return Some(Err(error.into()));
            }
            let mut kinds = ["nonResourceAttributes", "resourceAttributes"].into_iter();
            let kind = kinds.find(|kind| access.spec.has(kind))?;
            access.spec.at_mut(kind).set("verb", verb.as_str());
            access.is_allowed = Some((access.check.0)(&access.spec));
        }
        _ => return None,
    }
    Some(Ok(access.into_value()))
}
