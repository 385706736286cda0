//! Binds roles, warns of the bindings that give access to the nodes, and finds what the caller may read.

use std::fmt::Display;

use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, Name};
use gantry_proto::api::{BindRoleRequest, BindRoleResponse, ReviewAccessRequest};

use super::resources::parse_name;
use crate::args::Global;
use crate::output;

/// Returns a request that binds a role in the selected namespace, or else in the whole cluster.
pub fn binding(global: &Global, role: &Name, users: Vec<String>) -> Result<BindRoleRequest, ApiError> {
    let namespace = selected_namespace(global)?;
    Ok(BindRoleRequest {
        namespace: namespace.map(|name| name.to_string()).unwrap_or_default(),
        role: role.to_string(),
        users,
        ..BindRoleRequest::default()
    })
}

/// An empty `-n`, as from an unset variable, is an error rather than a cluster-wide grant.
pub fn selected_namespace(global: &Global) -> Result<Option<Name>, ApiError> {
    global
        .namespace
        .as_deref()
        .map(|text| parse_name("namespace", text))
        .transpose()
}

/// Warns of the privileged namespaces in which a new binding may let its subjects change workloads.
pub fn warn_of_binding(bound: &BindRoleResponse) {
    bound.privileged_namespaces.iter().for_each(warn_of_host_access);
}

/// Warns that the editors of a namespace are root on every node.
pub fn warn_of_host_access(namespace: &impl Display) {
    output::note(&format!(
        "warning: namespace {namespace} is privileged: every user who may change or enter its workloads is root on every node"
    ));
}

/// Returns the namespaces in which a command reads `resource`: the selected one, or else an empty name for all, or else those in which
/// the caller may. If there is none, the request for all fails with the reason.
pub async fn readable_namespaces(global: &Global, client: &Client, resource: &str) -> Result<Vec<String>, ApiError> {
    if global.namespace.is_some() || client.is_allowed(verb::GET, resource).await? {
        return Ok(vec![global.namespace()]);
    }
    let mut readable = Vec::new();
    for namespace in client.who_am_i().await?.namespaces {
        let request = ReviewAccessRequest {
            verb: verb::GET.to_string(),
            resource: resource.to_string(),
            namespace,
            ..ReviewAccessRequest::default()
        };
        if client.access().review_access(&request).await?.allowed {
            readable.push(request.namespace);
        }
    }
    Ok(if readable.is_empty() {
        vec![String::new()]
    } else {
        readable
    })
}

/// Returns the nodes that a command about nodes covers, and warns of those that are down. It is `None` if the command addresses one
/// agent: if the cluster has one node or does not respond, or the caller has no access to nodes.
pub async fn all_nodes(global: &Global) -> Option<(Client, Vec<Node>)> {
    let client = Client::open(global).await.ok()?;
    client
        .is_allowed(verb::CREATE, resource::NODES_PROXY)
        .await
        .ok()?
        .then_some(())?;
    let mut nodes = client.nodes().await.ok().filter(|nodes| nodes.len() > 1)?;
    nodes.sort_by(|first, second| first.name.cmp(&second.name));
    for down in nodes.extract_if(.., |node| node.status != NodeStatus::Ready) {
        warn_of_missing_node(&down.name, "it is down");
    }
    Some((client, nodes))
}

/// Warns that the output lacks the part of a node.
pub fn warn_of_missing_node(node: &str, reason: &str) {
    output::note(&format!("warning: node {node} is missing: {reason}"));
}
