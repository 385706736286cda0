//! Reads objects of one kind as documents, filtered by namespace and name.

use gantry_model::object::{DataRecord, Node};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::Document;
use gantry_proto::encode;
use gantry_state::{Object, State, Table};
use serde::Serialize;

use super::find;

/// The readable kinds, in the order shown in help.
pub const KINDS: &[&str] = &[
    "node",
    "service",
    "replica",
    "revision",
    "config",
    "secret",
    "project_directory",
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
        "config" => data(state, DataKind::Config, filter),
        "secret" => data(state, DataKind::Secret, filter),
        "project_directory" => {
            let namespace = find::name(filter.namespace, "namespace")?;
            all("project_directory", state.project_directories(&namespace))
        }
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
        "service" => Some(Table::Service),
        "replica" => Some(Table::Replica),
        "revision" => Some(Table::Revision),
        _ => None,
    }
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
        _ => None,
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
            data: Default::default(),
            ..record.clone()
        },
    });
    all(word, shown)
}
