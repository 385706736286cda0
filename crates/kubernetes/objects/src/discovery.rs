//! The discovery documents: one per group and version, which every client reads, and the aggregated ones that contain them all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::kind::KubeKind;
use crate::types::{Access, split_api_version};
use crate::{Json, ResourceType, convert};

/// Returns the document at `/api`, `/api/v1`, `/apis`, `/apis/GROUP` or `/apis/GROUP/VERSION`, if there is one. `services` are the
/// APIServices of other servers, which serve the last of these themselves.
#[must_use]
pub fn document(types: &[ResourceType], services: &[Value], path: &str) -> Option<Value> {
    match *path.trim_matches('/').split('/').collect::<Vec<_>>() {
        ["api"] => Some(json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})),
        ["api", version] => resources(types, "", version),
        ["apis"] => {
            let groups: Value = groups(types, services).iter().map(Group::to_json).collect();
            Some(json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
        }
        ["apis", name] => {
            let mut group = groups(types, services)
                .iter()
                .find(|group| group.name == name)?
                .to_json();
            group.set("kind", "APIGroup");
            group.set("apiVersion", "v1");
            Some(group)
        }
        ["apis", group, version] if !group.is_empty() => resources(types, group, version),
        _ => None,
    }
}

/// Returns the aggregated document at `/api` or `/apis`. `fetched` has the resource lists of other servers, by the names of their
/// APIServices. A version without one is marked as stale.
#[must_use]
pub fn aggregated(types: &[ResourceType], services: &[Value], fetched: &BTreeMap<String, Value>, path: &str) -> Value {
    let groups = match path.trim_matches('/') {
        "api" => vec![Group {
            name: String::new(),
            versions: vec!["v1".into()],
        }],
        _ => groups(types, services),
    };
    let item = |group: &Group| {
        let version = |version: &String| {
            let local = resources(types, &group.name, version);
            match local
                .as_ref()
                .or_else(|| fetched.get(&format!("{version}.{}", group.name)))
            {
                Some(list) => json!({"version": version, "resources": nest(list), "freshness": "Current"}),
                None => json!({"version": version, "freshness": "Stale"}),
            }
        };
        let mut item = json!({"metadata": {}, "versions": group.versions.iter().map(version).collect::<Value>()});
        item.set_or_omit("metadata.name", group.name.as_str());
        item
    };
    let mut list = json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}});
    list.set("items", groups.iter().map(item).collect::<Value>());
    list
}

/// Returns the `spec` of the APIService of a type that this server serves. kube-apiserver has such priorities.
#[must_use]
pub fn local_service(resource: &ResourceType) -> Value {
    let (of_group, of_version) = if resource.definition.is_some() {
        (1000, 100)
    } else {
        (18_000, 15)
    };
    let mut spec =
        json!({"version": resource.version, "groupPriorityMinimum": of_group, "versionPriority": of_version});
    spec.set_or_omit("group", resource.group.as_str());
    spec
}

/// An API group with its versions, the preferred one first.
struct Group {
    name: String,
    versions: Vec<String>,
}

impl Group {
    fn to_json(&self) -> Value {
        let entry = |version: &String| json!({"groupVersion": format!("{}/{version}", self.name), "version": version});
        let versions: Vec<Value> = self.versions.iter().map(entry).collect();
        json!({"name": self.name, "versions": versions, "preferredVersion": versions.first()})
    }
}

/// Returns the groups other than the core group, in order of their priority.
fn groups(types: &[ResourceType], services: &[Value]) -> Vec<Group> {
    let mut seen = BTreeSet::new();
    let local = types
        .iter()
        .filter(|resource| !resource.group.is_empty() && seen.insert(resource.api_version()));
    let mut specs: Vec<Value> = local.map(local_service).collect();
    specs.extend(services.iter().map(|service| service["spec"].clone()));
    specs.sort_by_key(|spec| Reverse(spec.integer("groupPriorityMinimum")));
    let mut seen = BTreeSet::new();
    let names = specs
        .iter()
        .map(|spec| spec.text("group"))
        .filter(|name| seen.insert(*name));
    let group = |name: &str| {
        let members = specs.iter().filter(|spec| spec.text("group") == name);
        let mut versions: Vec<_> = members
            .map(|spec| (spec.integer("versionPriority"), spec.text("version")))
            .collect();
        versions.sort_by_key(|&(declared, version)| (Reverse((declared, priority(version))), version));
        Group {
            name: name.to_string(),
            versions: versions.into_iter().map(|(_, version)| version.to_string()).collect(),
        }
    };
    names.map(group).collect()
}

/// Converts an `APIResourceList` to resources that contain their subresources. One that only has subresources gets no kind.
fn nest(list: &Value) -> Vec<Value> {
    let mut resources = BTreeMap::<&str, Value>::new();
    for entry in list.items("resources") {
        let name = entry.text("name");
        let (plural, subresource) = name.split_once('/').unwrap_or((name, ""));
        let kind = json!({"group": entry.text("group"), "version": entry.text("version"), "kind": entry.text("kind")});
        let scope = if entry.is_true("namespaced") {
            "Namespaced"
        } else {
            "Cluster"
        };
        let resource = resources.entry(plural).or_insert_with(
            || json!({"resource": plural, "responseKind": {}, "scope": scope, "singularResource": "", "verbs": []}),
        );
        if subresource.is_empty() {
            resource.set("responseKind", kind);
            resource.set("singularResource", entry.text("singularName"));
            for key in ["verbs", "shortNames", "categories"] {
                resource.set_or_omit(key, entry.strings(key));
            }
        } else {
            resource.set_default("subresources", json!([]));
            if let Value::Array(nested) = resource.at_mut("subresources") {
                nested.push(json!({"subresource": subresource, "responseKind": kind, "verbs": entry.strings("verbs")}));
            }
        }
    }
    resources.into_values().collect()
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
    if resource.access == Access::ReadWrite {
        main.set("storageVersionHash", storage_version_hash(resource));
    }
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

/// Returns the value from which a migration tool learns that the storage version has changed. kube-apiserver computes the same.
fn storage_version_hash(resource: &ResourceType) -> String {
    let stored = convert::to_storage(resource, json!({"apiVersion": resource.api_version()}));
    let (group, version) = split_api_version(stored.text("apiVersion"));
    BASE64_STANDARD.encode(&Sha256::digest(format!("{group}/{version}/{}", resource.kind))[..8])
}

/// Returns the verbs that a resource supports.
#[must_use]
pub fn verbs(resource: &ResourceType) -> &'static [&'static str] {
    match (resource.access, resource.built_in_kind()) {
        (Access::Read, _) => &["get", "list"],
        (Access::Review, _) => &["create"],
        (Access::ReadWrite, KubeKind::Namespace) => &["create", "delete", "get", "list", "patch", "update", "watch"],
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
        "binding" => (None, Some(KubeKind::Binding.as_str()), &["create"]),
        "eviction" => (Some("policy/v1"), Some("Eviction"), &["create"]),
        "token" => (Some("authentication.k8s.io/v1"), Some("TokenRequest"), &["create"]),
        "scale" => (Some("autoscaling/v1"), Some("Scale"), &["get", "patch", "update"]),
        _ => (None, None, &["get", "patch", "update"]),
    }
}
