//! Admission webhooks: which requests one applies to, what it is sent, and what its response means. The caller makes the call.

mod matching;
mod review;

use std::collections::BTreeMap;

use serde_json::Value;

pub use matching::Action;
pub(crate) use matching::selects;
pub use review::{Response, ResponseError, Review};

use crate::custom::{AccessCheck, ExpressionError, Scope};
use crate::kind::KubeKind;
use crate::{FieldError, Json, ResourceType, custom};

/// The kind of the configurations whose webhooks may change objects.
pub const MUTATING: KubeKind = KubeKind::MutatingWebhookConfiguration;
/// The kind of the configurations whose webhooks see the final object.
pub const VALIDATING: KubeKind = KubeKind::ValidatingWebhookConfiguration;

/// The API group of webhook configurations and admission policies.
pub const GROUP: &str = "admissionregistration.k8s.io";

/// Maximum number of match conditions of a webhook, as in kube-apiserver.
const CONDITIONS_MAX: usize = 64;
/// The variables of a match condition.
const VARIABLES: [&str; 4] = ["authorizer", "object", "oldObject", "request"];

/// What a request does. A patch is a creation or an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Creates an object or a subresource, such as an eviction.
    Create,
    /// Changes an object.
    Update,
    /// Deletes an object.
    Delete,
    /// Opens a stream to a pod.
    Connect,
}

/// A request, apart from its objects.
#[derive(Debug, Clone)]
pub struct Attributes<'a> {
    /// What it does.
    pub operation: Operation,
    /// The type in its URL.
    pub resource: &'a ResourceType,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// The namespace in its URL; may be empty.
    pub namespace: &'a str,
    /// The name in its URL; may be empty.
    pub name: &'a str,
    /// The stored labels of the object's namespace, or of the object if that is a namespace.
    pub namespace_labels: BTreeMap<String, String>,
    /// The caller, as a `UserInfo` object.
    pub user: Value,
    /// Answers the questions of `authorizer` in expressions.
    pub authorizer: AccessCheck,
    /// The fields of its options, such as `fieldManager`; may be null.
    pub options: Value,
    /// Whether nothing will be stored.
    pub is_dry_run: bool,
}

/// An item of `webhooks` in a valid configuration with its defaults.
#[derive(Debug, Clone)]
pub struct Webhook {
    /// The item.
    pub spec: Value,
    /// Whether it may return a patch.
    pub is_mutating: bool,
}

impl Operation {
    /// Returns the name in rules and reviews.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

impl<'a> Attributes<'a> {
    /// Returns what rules are matched against, without the name.
    #[must_use]
    pub const fn action(&self) -> Action<'a> {
        Action {
            operation: self.operation,
            resource: self.resource,
            subresource: self.subresource,
            name: None,
        }
    }

    /// Returns the name in the URL, or else that of the object.
    pub(crate) fn name_of<'o>(&'o self, old: &'o Value, new: &'o Value) -> &'o str {
        let names = [self.name, new.text("metadata.name"), old.text("metadata.name")];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
    }

    /// Returns an `AdmissionRequest` without its uid. `resource` is the version that is asked for.
    pub(crate) fn request(&self, resource: &ResourceType, old: &Value, new: &Value) -> Value {
        review::describe(self, resource, old, new)
    }
}

impl Webhook {
    /// Returns the webhooks of a configuration, in order.
    pub fn all_of(configuration: &Value) -> impl Iterator<Item = Self> {
        let is_mutating = configuration.kind() == MUTATING;
        configuration.items("webhooks").iter().map(move |spec| Self {
            spec: spec.clone(),
            is_mutating,
        })
    }

    /// Returns its name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.text("name")
    }

    /// Returns whether a request proceeds if this webhook gives no valid response.
    #[must_use]
    pub fn ignores_failures(&self) -> bool {
        self.spec.text("failurePolicy") == "Ignore"
    }

    /// Returns the version of the type in which its rules ask for such requests, if they do.
    ///
    /// Webhook configurations and admission policies never match, so that a broken webhook can always be repaired.
    #[must_use]
    pub fn matching_type(&self, action: &Action<'_>) -> Option<ResourceType> {
        if action.resource.group == GROUP && action.resource.definition.is_none() {
            return None;
        }
        action.matching_type(&self.spec, "rules")
    }

    /// Evaluates the match conditions on the `request` of a review.
    fn conditions_hold(&self, request: &Value, authorizer: &AccessCheck) -> Result<bool, ExpressionError> {
        match self.spec.items("matchConditions") {
            [] => Ok(true),
            conditions => Scope::of_request(request, authorizer).all_hold(conditions),
        }
    }
}

/// Compiles the match conditions of a configuration.
pub(crate) fn check_conditions(configuration: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut budget = custom::Budget::default();
    for (index, webhook) in configuration.items("webhooks").iter().enumerate() {
        let path = format!("webhooks[{index}].matchConditions");
        let conditions = webhook.items("matchConditions");
        if conditions.len() > CONDITIONS_MAX {
            let detail = format_args!("must have at most {CONDITIONS_MAX} items");
            errors.push(FieldError::new(path, "FieldValueTooMany", "Too many", detail));
            continue;
        }
        for (index, condition) in conditions.iter().enumerate() {
            let source = condition.text("expression");
            if !source.is_empty()
                && let Err(error) = custom::check_condition(source, &VARIABLES, &mut budget)
            {
                let field = format!("{path}[{index}].expression");
                let detail = format!("compilation failed: {error}");
                errors.push(FieldError::invalid(field, &source.into(), detail));
            }
        }
    }
    errors
}
