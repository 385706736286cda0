//! Admission webhooks: which requests one applies to, what it is sent, and what its response means. The caller makes the call.

mod review;

use std::collections::BTreeMap;

use serde_json::Value;

pub use review::{Response, Review};

use crate::selector::LabelSelector;
use crate::{FieldError, Json, ResourceType, custom};

/// The kind of the configurations whose webhooks may change objects.
pub const MUTATING: &str = "MutatingWebhookConfiguration";
/// The kind of the configurations whose webhooks see the final object.
pub const VALIDATING: &str = "ValidatingWebhookConfiguration";

/// Maximum number of match conditions of a webhook, as in kube-apiserver.
const CONDITIONS_MAX: usize = 64;
/// The variables of a match condition.
const VARIABLES: [&str; 3] = ["object", "oldObject", "request"];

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

impl Webhook {
    /// Returns the webhooks of a configuration, in order.
    pub fn all_of(configuration: &Value) -> impl Iterator<Item = Self> {
        let is_mutating = configuration.text("kind") == MUTATING;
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

    /// Returns the version of `resource` in which its rules ask for such requests, if they do.
    ///
    /// Webhook configurations never match, so that a broken webhook can always be repaired.
    #[must_use]
    pub fn matching_type(
        &self,
        operation: Operation,
        resource: &ResourceType,
        subresource: &str,
    ) -> Option<ResourceType> {
        let matches = |candidate: &ResourceType| {
            let mut rules = self.spec.items("rules").iter();
            rules.any(|rule| rule_matches(rule, operation, candidate, subresource))
        };
        if [MUTATING, VALIDATING].contains(&resource.built_in_kind()) {
            None
        } else if matches(resource) {
            Some(resource.clone())
        } else if self.spec.text("matchPolicy") == "Exact" {
            None
        } else if let Some(definition) = &resource.definition {
            custom::types_of(definition).into_iter().find(matches)
        } else {
            let mut all = ResourceType::built_in().iter();
            all.find(|candidate| candidate.kind == resource.kind && matches(candidate))
                .cloned()
        }
    }

    /// A selector that cannot be parsed selects everything, which fails closed.
    fn selects(&self, attributes: &Attributes<'_>, old: &Value, new: &Value) -> bool {
        let selector = |field| LabelSelector::from_json(self.spec.at(field)).unwrap_or_default();
        let namespaces = selector("namespaceSelector");
        let objects = selector("objectSelector");
        let is_namespace = attributes.resource.built_in_kind() == "Namespace";
        let is_in_namespace = if is_namespace && attributes.subresource.is_empty() && !new.is_null() {
            namespaces.matches_json(new.at("metadata.labels"))
        } else {
            !(is_namespace || attributes.resource.is_namespaced) || namespaces.matches(&attributes.namespace_labels)
        };
        let is_selected = |object: &Value| object.has("metadata") && objects.matches_json(object.at("metadata.labels"));
        is_in_namespace && (objects.is_everything() || is_selected(old) || is_selected(new))
    }

    /// Evaluates the match conditions on the `request` of a review.
    fn conditions_hold(&self, request: &Value) -> Result<bool, String> {
        let conditions = self.spec.items("matchConditions");
        if conditions.is_empty() {
            return Ok(true);
        }
        let values = [&request["object"], &request["oldObject"], request];
        let variables: Vec<_> = VARIABLES.into_iter().zip(values).collect();
        custom::all_hold(
            conditions.iter().map(|condition| condition.text("expression")),
            &variables,
        )
    }
}

fn rule_matches(rule: &Value, operation: Operation, resource: &ResourceType, subresource: &str) -> bool {
    let fits = |pattern: &str, name: &str| pattern == "*" || pattern == name;
    let lists = |field, name| rule.items(field).iter().any(|pattern| fits(pattern.text(""), name));
    let names_resource = |pattern: &Value| {
        let (plural, part) = pattern.text("").split_once('/').unwrap_or((pattern.text(""), ""));
        fits(plural, &resource.plural) && fits(part, subresource)
    };
    lists("operations", operation.as_str())
        && lists("apiGroups", &resource.group)
        && lists("apiVersions", &resource.version)
        && rule.items("resources").iter().any(names_resource)
        && rule.text("scope")
            != if resource.is_namespaced {
                "Cluster"
            } else {
                "Namespaced"
            }
}

/// Compiles the match conditions of a configuration. One that uses `authorizer` is invalid.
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
