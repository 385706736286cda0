//! ValidatingAdmissionPolicies: which requests one applies to through a binding, and what it decides. The caller finds the parameters.

mod expressions;

use std::fmt::Display;
use std::sync::Arc;

use serde_json::{Value, json};

pub(crate) use expressions::check_expressions;
pub use expressions::type_checking;

use crate::custom::{ExpressionError, Scope};
use crate::kind::KubeKind;
use crate::webhook::{Action, Attributes, selects};
use crate::{Json, ResourceType, Status};

/// The kind of a policy.
pub const POLICY: KubeKind = KubeKind::ValidatingAdmissionPolicy;
/// The kind of the objects that put a policy into effect.
pub const BINDING: KubeKind = KubeKind::ValidatingAdmissionPolicyBinding;

/// The audit annotation that the action `Audit` adds.
const ANNOTATION_FAILURE: &str = "validation.policy.admission.k8s.io/validation_failure";

/// Longest result of a `messageExpression` in bytes, as in kube-apiserver.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;

/// The reasons that a validation can give, with their status codes. The first is the default.
const REASONS: [(&str, u16); 4] = [
    ("Invalid", 422),
    ("Forbidden", 403),
    ("RequestEntityTooLarge", 413),
    ("Unauthorized", 401),
];

/// A valid policy with one of its bindings.
#[derive(Debug, Clone)]
pub struct BoundPolicy {
    /// The policy.
    pub policy: Arc<Value>,
    /// The binding.
    pub binding: Value,
}

/// The objects of a request, in the requested version. A missing one is null.
#[derive(Debug, Clone, Copy)]
pub struct Objects<'a> {
    /// The object before the request.
    pub old: &'a Value,
    /// The object that it asks for.
    pub new: &'a Value,
    /// Its Namespace.
    pub namespace: &'a Value,
}

/// What the policies have decided about a request.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The first denial.
    pub denial: Option<Status>,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Keys and values for the audit record.
    pub annotations: Vec<(String, String)>,
}

/// A validation that is false or cannot be evaluated.
struct Violation<'a> {
    index: usize,
    reason: &'a str,
    message: String,
}

impl BoundPolicy {
    /// Returns the version of the type in which the policy's rules ask for such requests, if they do.
    ///
    /// Policies and bindings never match, so that a wrong policy can always be repaired.
    #[must_use]
    pub fn matching_type(&self, action: &Action<'_>) -> Option<ResourceType> {
        let resource = action.resource;
        if [POLICY, BINDING].contains(&resource.built_in_kind()) || resource.is_review() {
            return None;
        }
        action.matching_type(self.policy.at("spec.matchConstraints"), "resourceRules")
    }

    /// Adds its decision about a request to `verdict`. `parameters` is called only if it applies, and returns the values of `params`.
    pub fn evaluate<E: Display>(
        &self,
        attributes: &Attributes<'_>,
        objects: Objects<'_>,
        parameters: &dyn Fn() -> Result<Vec<Value>, E>,
        verdict: &mut Verdict,
    ) {
        let Some(resource) = self.select(attributes, objects) else {
            return;
        };
        let request = attributes.request(&resource, objects.old, objects.new);
        let parameters = parameters().unwrap_or_else(|why| {
            self.fail(attributes, &request, &why, verdict);
            Vec::new()
        });
        for parameter in parameters {
            let mut scope = Scope::of_request(&request, &attributes.authorizer);
            scope.bind("params", &parameter);
            scope.bind("namespaceObject", objects.namespace);
            scope.bind_variables(self.policy.items("spec.variables"));
            let violations = match scope.all_hold(self.policy.items("spec.matchConditions")) {
                Ok(true) => {
                    let violations = self.validate(&mut scope);
                    if let Err(why) = self.annotate(&mut scope, verdict) {
                        self.fail(attributes, &request, &why, verdict);
                    }
                    violations
                }
                Ok(false) => Vec::new(),
                Err(why) => Vec::from_iter(self.error(0, &why)),
            };
            for violation in &violations {
                self.act(attributes, &request, violation, verdict);
            }
        }
    }

    /// Returns the version that the policy asks for, if both it and the binding select the request.
    fn select(&self, attributes: &Attributes<'_>, objects: Objects<'_>) -> Option<ResourceType> {
        let Objects { old, new, .. } = objects;
        let action = Action {
            name: Some(attributes.name_of(old, new)),
            ..attributes.action()
        };
        let is_selected = |holder: &Value| {
            selects(holder, attributes, old, new)
                && action.matching_type(holder, "excludeResourceRules").is_none()
                && (holder.items("resourceRules").is_empty() || action.matching_type(holder, "resourceRules").is_some())
        };
        let is_both =
            is_selected(self.policy.at("spec.matchConstraints")) && is_selected(self.binding.at("spec.matchResources"));
        self.matching_type(&action).filter(|_| is_both)
    }

    fn validate(&self, scope: &mut Scope) -> Vec<Violation<'_>> {
        let mut violations = Vec::new();
        for (index, validation) in self.policy.items("spec.validations").iter().enumerate() {
            match scope.test(validation.text("expression")) {
                Ok(true) => {}
                Ok(false) => violations.push(Violation {
                    index,
                    reason: validation.text("reason"),
                    message: message_of(validation, scope),
                }),
                Err(why) => violations.extend(self.error(index, &why)),
            }
        }
        violations
    }

    fn annotate(&self, scope: &mut Scope, verdict: &mut Verdict) -> Result<(), ExpressionError> {
        for annotation in self.policy.items("spec.auditAnnotations") {
            let value = scope.text(annotation.text("valueExpression"))?;
            if !value.is_empty() {
                let key = format!("{}/{}", self.policy.text("metadata.name"), annotation.text("key"));
                verdict.annotations.push((key, value));
            }
        }
        Ok(())
    }

    /// Returns the violation for an expression that cannot be evaluated, unless the failure policy ignores that.
    fn error(&self, index: usize, why: &dyn Display) -> Option<Violation<'_>> {
        (self.policy.text("spec.failurePolicy") != "Ignore").then(|| Violation {
            index,
            reason: "",
            message: why.to_string(),
        })
    }

    /// Applies the failure policy to an error in the configuration. The binding's actions do not apply to that.
    fn fail(&self, attributes: &Attributes<'_>, request: &Value, why: &dyn Display, verdict: &mut Verdict) {
        if let Some(violation) = self.error(0, why) {
            self.deny(attributes, request, &violation, verdict);
        }
    }

    /// Carries out the actions of the binding.
    fn act(&self, attributes: &Attributes<'_>, request: &Value, violation: &Violation<'_>, verdict: &mut Verdict) {
        let actions = self.binding.at("spec.validationActions");
        let message = &violation.message;
        for action in actions.items("") {
            match action.text("") {
                "Warn" => verdict
                    .warnings
                    .push(format!("Validation failed for {}: {message}", self.title())),
                "Audit" => {
                    let failures = json!([{
                        "message": message,
                        "policy": self.policy.text("metadata.name"),
                        "binding": self.binding.text("metadata.name"),
                        "expressionIndex": violation.index,
                        "validationActions": actions,
                    }]);
                    verdict
                        .annotations
                        .push((ANNOTATION_FAILURE.to_string(), failures.to_string()));
                }
                _ => self.deny(attributes, request, violation, verdict),
            }
        }
    }

    fn deny(&self, attributes: &Attributes<'_>, request: &Value, violation: &Violation<'_>, verdict: &mut Verdict) {
        let why = format!("{} denied request: {}", self.title(), violation.message);
        let mut status = Status::forbidden(attributes.resource, request.text("name"), &why);
        let known = REASONS.into_iter().find(|(reason, _)| *reason == violation.reason);
        (status.reason, status.code) = known.unwrap_or(REASONS[0]);
        status.details.set("causes", json!([{"message": why}]));
        verdict.denial.get_or_insert(status);
    }

    fn title(&self) -> String {
        let policy = self.policy.text("metadata.name");
        let binding = self.binding.text("metadata.name");
        format!("{POLICY} '{policy}' with binding '{binding}'")
    }
}

/// Returns the computed message if it is usable, and otherwise the fixed one or the expression.
fn message_of(validation: &Value, scope: &mut Scope) -> String {
    let source = Some(validation.text("messageExpression")).filter(|source| !source.is_empty());
    let computed = source.and_then(|source| scope.text(source).ok());
    let computed = computed.filter(|text| !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n'));
    computed.unwrap_or_else(|| match validation.text("message").trim() {
        "" => format!("failed expression: {}", validation.text("expression").trim()),
        message => message.to_string(),
    })
}
