//! Reads objects of one kind as documents, filtered by namespace and name.

use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::catalog;
use gantry_model::object::{DataRecord, Node};
use gantry_model::resource::Kind;
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, Bytes64, ErrorCode};
use gantry_proto::api::Document;
use gantry_proto::encode;
use gantry_state::{Object, State, Table};
use serde::Serialize;

use super::{find, networks};

/// The readable kinds, in the order shown in help.
pub const KINDS: &[&str] = &[
    "node",
    "service",
    "replica",
    "revision",
    "namespace",
    "network",
    "image",
    "tag",
    "config",
    "secret",
    "project_directory",
    "token",
    "registry_token",
    "identity",
    "event",
    "cluster",
];

/// The filter of a read request.
#[derive(Debug, Clone, Copy)]
pub struct Filter<'a> {
    /// One of [`KINDS`].
    pub kind: &'a str,
    /// Empty means all namespaces.
    pub namespace: &'a str,
    /// Empty means all objects.
    pub name: &'a str,
    /// Omits what nodes and images reveal about other namespaces.
    pub is_shared_only: bool,
}

/// Returns the documents that match the filter.
///
/// # Errors
/// Fails if the kind is unknown or the named object does not exist.
pub fn documents(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    match filter.kind {
        "node" => nodes(state, filter),
        "service" => services(state, filter),
        "replica" => replicas(state, filter),
        "revision" => {
            let service = find::service(state, filter.namespace, filter.name)?;
            all("revision", state.revisions_of(service.id))
        }
        "namespace" => namespaces(state, filter),
        "network" => all("network", networks::find(state, filter.name)?),
        "image" => images(state, filter),
        "tag" => all("tag", state.tags()),
        "config" => data(state, DataKind::Config, filter),
        "secret" => data(state, DataKind::Secret, filter),
        "project_directory" => {
            let namespace = find::name(filter.namespace, "namespace")?;
            all("project_directory", state.project_directories(&namespace))
        }
        "token" => all(
            "token",
            state.tokens().map(|token| {
                let mut token = token.clone();
                token.secret_sha256.clear();
                token
            }),
        ),
        "registry_token" => all(
            "registry_token",
            state.registry_tokens().map(|token| {
                let mut token = token.clone();
                token.secret_sha256.clear();
                token
            }),
        ),
        "identity" => all("identity", state.identities()),
        "event" => all(
            "event",
            state
                .events()
                .filter(|event| is_event_within(&event.object, filter.namespace)),
        ),
        "cluster" => all("cluster", state.cluster().map(|cluster| &cluster.config)),
        unknown => Err(
            ApiError::new(ErrorCode::Invalid, format!("kind {unknown}"), "is unknown")
                .hint(format!("use one of {}", KINDS.join(", "))),
        ),
    }
}

/// Returns the table to watch for a kind.
#[must_use]
pub fn table(kind: &str) -> Option<Table> {
    match kind {
        "node" => Some(Table::Node),
        "service" | "namespace" => Some(Table::Service),
        "replica" => Some(Table::Replica),
        "revision" => Some(Table::Revision),
        "image" => Some(Table::Image),
        "tag" => Some(Table::Tag),
        _ => None,
    }
}

/// Returns whether the object of an event, such as `service shop/web`, is in the namespace. Empty means all namespaces.
#[must_use]
pub fn is_event_within(object: &str, namespace: &str) -> bool {
    let (kind, name) = object.split_once(' ').unwrap_or_default();
    // The names of images and nodes may contain a slash too.
    let is_namespaced = matches!(
        kind,
        "service" | "replica" | "revision" | "config" | "secret" | "volume"
    );
    namespace.is_empty() || (is_namespaced && name.split_once('/').is_some_and(|(own, _)| own == namespace))
}

/// Encodes a changed object as a document. Returns `None` if the object is not watched, or the filter excludes it.
#[must_use]
pub fn document_of(state: &State, object: &Object, filter: &Filter<'_>) -> Option<Document> {
    let within = |own: &gantry_model::Name| find::is_within(own, filter.namespace);
    match object {
        Object::Node(node) => Some(node_document(node, filter)),
        Object::Service(service) if within(&service.namespace) => Some(encode("service", service)),
        Object::Replica(replica) if within(&replica.namespace) => Some(encode("replica", replica)),
        Object::Revision(revision) => {
            let service = state.service(revision.service);
            let is_visible = filter.namespace.is_empty() || service.is_some_and(|service| within(&service.namespace));
            is_visible.then(|| encode("revision", revision))
        }
        Object::Image(image) => {
            let is_visible = !filter.is_shared_only || state.tags().any(|tag| tag.digest == image.digest);
            is_visible.then(|| encode("image", image))
        }
        Object::Tag(tag) => Some(encode("tag", tag)),
        Object::Cluster(_)
        | Object::Data(_)
        | Object::Status(_)
        | Object::Identity(_)
        | Object::Resource(_)
        | Object::Token(_)
        | Object::Registry(_) => None,
        Object::Service(_) | Object::Replica(_) | Object::Volume(_) => None,
    }
}

fn all<T: Serialize>(kind: &str, values: impl IntoIterator<Item = T>) -> Result<Vec<Document>, ApiError> {
    Ok(values.into_iter().map(|value| encode(kind, &value)).collect())
}

fn nodes(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    if filter.name.is_empty() {
        return Ok(state.nodes().map(|node| node_document(node, filter)).collect());
    }
    Ok(vec![node_document(find::node(state, filter.name)?, filter)])
}

fn node_document(node: &Node, filter: &Filter<'_>) -> Document {
    if !filter.is_shared_only {
        return encode("node", node);
    }
    let mut redacted = node.clone();
    redacted.facts.volumes.clear();
    redacted.facts.attached.clear();
    redacted.facts.refused_networks.clear();
    redacted.facts.instance.clear();
    encode("node", &redacted)
}

/// An image without a tag may hold another namespace's project files, which only its digest protects.
fn images(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    let tagged = || state.tags().map(|tag| tag.digest.as_str()).collect::<BTreeSet<&str>>();
    let visible = filter.is_shared_only.then(tagged);
    let listed = state.images().filter(|image| catalog::is_listed(state, image));
    all(
        "image",
        listed.filter(|image| {
            visible
                .as_ref()
                .is_none_or(|visible| visible.contains(image.digest.as_str()))
        }),
    )
}

fn services(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    if filter.name.is_empty() {
        return all("service", find::services_within(state, filter.namespace));
    }
    all("service", [find::service(state, filter.namespace, filter.name)?])
}

fn replicas(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    if filter.name.is_empty() {
        let services = find::services_within(state, filter.namespace);
        return all("replica", services.iter().flat_map(|one| state.replicas_of(one.id)));
    }
    all("replica", find::replicas(state, filter.namespace, filter.name)?)
}

#[derive(Default, Serialize)]
struct NamespaceSummary {
    name: String,
    services: usize,
    replicas: usize,
    ready: usize,
}

/// Returns the namespaces that have services, settings, roles or bindings.
fn namespaces(state: &State, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    let mut summaries: BTreeMap<String, NamespaceSummary> = BTreeMap::new();
    let empty = |name: String| NamespaceSummary {
        name,
        ..NamespaceSummary::default()
    };
    let configured = state.resources(Kind::Namespace).map(|resource| &resource.metadata.name);
    let with_rbac = state.rbac().filter_map(|resource| resource.metadata.namespace.as_ref());
    for name in configured
        .chain(with_rbac)
        .filter(|name| find::is_within(name, filter.namespace))
    {
        summaries.insert(name.to_string(), empty(name.to_string()));
    }
    for service in state
        .services()
        .filter(|service| find::is_within(&service.namespace, filter.namespace))
    {
        let name = service.namespace.to_string();
        let summary = summaries.entry(name.clone()).or_insert_with(|| empty(name));
        summary.services += 1;
        for replica in state.replicas_of(service.id) {
            summary.replicas += usize::from(replica.is_active());
            summary.ready +=
                usize::from(replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node)));
        }
    }
    all("namespace", summaries.values())
}

/// Returns configs, or secrets with their content redacted.
fn data(state: &State, kind: DataKind, filter: &Filter<'_>) -> Result<Vec<Document>, ApiError> {
    let word = match kind {
        DataKind::Config => "config",
        DataKind::Secret => "secret",
    };
    let wanted = |record: &&DataRecord| {
        record.kind == kind
            && (filter.namespace.is_empty() || record.namespace.as_str() == filter.namespace)
            && (filter.name.is_empty() || record.name.as_str() == filter.name)
    };
    let shown = state.all_data().filter(wanted).map(|record| match kind {
        DataKind::Config => record.clone(),
        DataKind::Secret => DataRecord {
            content: Bytes64::default(),
            ..record.clone()
        },
    });
    all(word, shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_matched_by_the_namespace_of_their_object() {
        assert!(is_event_within("replica shop/web.1", "shop") && is_event_within("node alpha", ""));
        for object in [
            "service shop2/web",
            "image shop/web",
            "node shop/1",
            "service other/a shop/b",
            "shop",
        ] {
            assert!(!is_event_within(object, "shop"), "{object}");
        }
    }
}
