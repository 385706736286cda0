//! The rules and selectors with which webhooks and admission policies choose requests.

use serde_json::Value;

use super::{Attributes, Operation};
use crate::kind::KubeKind;
use crate::selector::LabelSelector;
use crate::{Json, ResourceType, custom};

/// What rules are matched against.
#[derive(Debug, Clone, Copy)]
pub struct Action<'a> {
    /// What the request does.
    pub operation: Operation,
    /// The type in its URL.
    pub resource: &'a ResourceType,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// The name of the object; `None` matches any.
    pub name: Option<&'a str>,
}

impl Action<'_> {
    /// Returns the version of the type in which the rules in the field `list` of `holder` ask for it, if they do.
    pub(crate) fn matching_type(&self, holder: &Value, list: &str) -> Option<ResourceType> {
        let resource = self.resource;
        let rules = holder.items(list);
        let matches = |candidate: &ResourceType| rules.iter().any(|rule| self.matches(rule, candidate));
        if matches(resource) {
            Some(resource.clone())
        } else if rules.is_empty() || holder.text("matchPolicy") == "Exact" {
            None
        } else if let Some(definition) = &resource.definition {
            custom::types_of(definition).into_iter().find(matches)
        } else {
            let mut all = ResourceType::built_in().iter();
            all.find(|candidate| candidate.kind == resource.kind && matches(candidate))
                .cloned()
        }
    }

    fn matches(&self, rule: &Value, resource: &ResourceType) -> bool {
        let fits = |pattern: &str, name: &str| pattern == "*" || pattern == name;
        let lists = |field, name| rule.items(field).iter().any(|pattern| fits(pattern.text(""), name));
        let names_resource = |pattern: &Value| {
            let (plural, part) = pattern.text("").split_once('/').unwrap_or((pattern.text(""), ""));
            fits(plural, &resource.plural) && fits(part, self.subresource)
        };
        let names = rule.items("resourceNames");
        let is_named = |name: &str| names.is_empty() || names.iter().any(|listed| listed.text("") == name);
        let other_scope = if resource.is_namespaced {
            "Cluster"
        } else {
            "Namespaced"
        };
        lists("operations", self.operation.as_str())
            && lists("apiGroups", &resource.group)
            && lists("apiVersions", &resource.version)
            && rule.items("resources").iter().any(names_resource)
            && rule.text("scope") != other_scope
            && self.name.is_none_or(is_named)
    }
}

/// Evaluates the two selectors of `holder`. One that cannot be parsed selects everything, which fails closed.
pub(crate) fn selects(holder: &Value, attributes: &Attributes<'_>, old: &Value, new: &Value) -> bool {
    let selector = |field| {
        let given = holder.get(field).filter(|selector| !selector.is_null());
        given.and_then(|selector| LabelSelector::from_json(selector).ok())
    };
    let namespaces = selector("namespaceSelector").unwrap_or_default();
    let objects = selector("objectSelector").unwrap_or_default();
    let is_namespace = attributes.resource.built_in_kind() == KubeKind::Namespace;
    let is_in_namespace = if is_namespace && attributes.subresource.is_empty() && !new.is_null() {
        namespaces.matches_json(new.at("metadata.labels"))
    } else {
        !(is_namespace || attributes.resource.is_namespaced) || namespaces.matches(&attributes.namespace_labels)
    };
    let is_selected = |object: &Value| object.has("metadata") && objects.matches_json(object.at("metadata.labels"));
    is_in_namespace && (objects.is_everything() || is_selected(old) || is_selected(new))
}
