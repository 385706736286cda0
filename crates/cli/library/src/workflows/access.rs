//! Binds roles, and warns of the bindings that give access to the nodes.

use std::fmt::Display;

use gantry_model::{ApiError, Name};
use gantry_proto::api::{BindRoleRequest, BindRoleResponse};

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
