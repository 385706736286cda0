//! The discovery documents, in the unaggregated form that every client reads.

use std::cmp::Reverse;

use serde_json::{Value, json};

use crate::types::{Access, split_api_version};
use crate::{Json, ResourceType};

/// Returns the document at `/api`, `/api/v1`, `/apis`, `/apis/GROUP` or `/apis/GROUP/VERSION`, if there is one.
#[must_use]
pub fn document(types: &[ResourceType], path: &str) -> Option<Value> {
    match *path.trim_matches('/').split('/').collect::<Vec<_>>() {
        ["api"] => Some(json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})),
        ["api", version] => resources(types, "", version),
        ["apis"] => {
            let names = distinct(types.iter().map(|resource| resource.group.as_str()));
            let groups: Value = names.into_iter().filter_map(|name| group(types, name)).collect();
            Some(json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
        }
        ["apis", name] => {
            let mut group = group(types, name)?;
            group.set("kind", "APIGroup");
            group.set("apiVersion", "v1");
            Some(group)
        }
        ["apis", group, version] if !group.is_empty() => resources(types, group, version),
        _ => None,
    }
}

fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = std::collections::BTreeSet::new();
    names.filter(|name| seen.insert(*name)).collect()
}

fn group(types: &[ResourceType], name: &str) -> Option<Value> {
    let members = types
        .iter()
        .filter(|resource| resource.group == name && !name.is_empty());
    let mut versions = distinct(members.map(|resource| resource.version.as_str()));
    versions.sort_by_key(|version| (Reverse(priority(version)), *version));
    let entry = |version| json!({"groupVersion": format!("{name}/{version}"), "version": version});
    let versions: Vec<Value> = versions.into_iter().map(entry).collect();
    Some(json!({"name": name, "versions": versions, "preferredVersion": versions.first()?}))
}

/// Orders versions as Kubernetes does: stable above beta above alpha above any other name, then by their numbers.
fn priority(version: &str) -> Option<(u8, u32, u32)> {
    let numbers = version.strip_prefix('v')?;
    let (stability, (major, minor)) = match (numbers.split_once("alpha"), numbers.split_once("beta")) {
        (Some(numbers), _) => (0, numbers),
        (_, Some(numbers)) => (1, numbers),
        _ => (2, (numbers, "0")),
    };
    Some((stability, major.parse().ok()?, minor.parse().ok()?))
}

fn resources(types: &[ResourceType], group: &str, version: &str) -> Option<Value> {
    let members: Vec<_> = types
        .iter()
        .filter(|resource| resource.group == group && resource.version == version)
        .collect();
    let api_version = members.first()?.api_version();
    let entries: Value = members.into_iter().flat_map(entries).collect();
    Some(json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version, "resources": entries}))
}

/// Returns the entries of a resource and its subresources.
fn entries(resource: &ResourceType) -> Vec<Value> {
    let declared = resource
        .definition
        .as_ref()
        .map(|definition| definition.text("spec.names.singular").to_string());
    let mut main = json!({
        "name": resource.plural,
        "singularName": declared.unwrap_or_else(|| resource.kind.to_lowercase()),
        "namespaced": resource.is_namespaced,
        "kind": resource.kind,
        "verbs": verbs(resource),
    });
    main.set_or_omit("shortNames", resource.short_names.clone());
    main.set_or_omit("categories", resource.categories.clone());
    let subresources = resource.subresources.iter().map(|name| {
        let (api_version, kind, verbs) = subresource(name);
        let suffix = if name == "proxy" { "ProxyOptions" } else { "" };
        let kind = format!("{}{suffix}", kind.unwrap_or(&resource.kind));
        let name = format!("{}/{name}", resource.plural);
        let mut entry = json!({"name": name, "singularName": "", "namespaced": resource.is_namespaced, "kind": kind, "verbs": verbs});
        let (group, version) = split_api_version(api_version.unwrap_or_default());
        entry.set_or_omit("group", group);
        entry.set_or_omit("version", version);
        entry
    });
    [main].into_iter().chain(subresources).collect()
}

/// Returns the verbs that a resource supports.
#[must_use]
pub fn verbs(resource: &ResourceType) -> &'static [&'static str] {
    match (resource.access, resource.built_in_kind()) {
        (Access::Read, _) => &["get", "list"],
        (Access::Review, _) => &["create"],
        (Access::ReadWrite, "Namespace") => &["create", "delete", "get", "list", "patch", "update", "watch"],
        (Access::ReadWrite, _) => &[
            "create",
            "delete",
            "deletecollection",
            "get",
            "list",
            "patch",
            "update",
            "watch",
        ],
    }
}

/// Returns the API version and kind of a subresource where they differ from those of its resource, and its verbs.
pub(crate) fn subresource(name: &str) -> (Option<&'static str>, Option<&'static str>, &'static [&'static str]) {
    match name {
        "attach" => (None, Some("PodAttachOptions"), &["create", "get"]),
        "exec" => (None, Some("PodExecOptions"), &["create", "get"]),
        "portforward" => (None, Some("PodPortForwardOptions"), &["create", "get"]),
        "proxy" => (None, None, &["create", "delete", "get", "patch", "update"]),
        "log" => (None, None, &["get"]),
        "finalize" => (None, None, &["update"]),
        "eviction" => (Some("policy/v1"), Some("Eviction"), &["create"]),
        "token" => (Some("authentication.k8s.io/v1"), Some("TokenRequest"), &["create"]),
        "scale" => (Some("autoscaling/v1"), Some("Scale"), &["get", "patch", "update"]),
        _ => (None, None, &["get", "patch", "update"]),
    }
}
