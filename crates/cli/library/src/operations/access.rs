//! Binds roles, and warns of the bindings that give access to the nodes.

use gantry_auth::verb;
use gantry_client::Client;
use gantry_model::resource::{
    ANNOTATION_PRIVILEGED_FOR, BUILT_IN_ROLES, Kind, PodSecurityLevel, Resource, RoleBindingSpec, RoleRef, Spec,
    Subject,
};
use gantry_model::{ApiError, ErrorCode, Name};

use super::resources::{namespace_of, parse_name};
use crate::args::Global;
use crate::output;

/// Returns a binding in the selected namespace to that namespace's role, or else to the cluster role of that name.
pub async fn new_binding(
    global: &Global,
    client: &Client,
    name: Name,
    role: Name,
    subjects: Vec<Subject>,
) -> Result<Resource, ApiError> {
    let namespace = selected_namespace(global)?;
    let is_local = match &namespace {
        Some(namespace) => role_exists(client, namespace.as_str(), &role).await? == Some(true),
        None => false,
    };
    if !is_local && !BUILT_IN_ROLES.contains(&role.as_str()) && role_exists(client, "", &role).await? == Some(false) {
        let error = ApiError::not_found(format!("role {role}"), "does not exist");
        return Err(error.hint("use view, edit, admin or cluster-admin, or list roles with `gantry role ls`"));
    }
    let role = if is_local {
        RoleRef::Role(role)
    } else {
        RoleRef::ClusterRole(role)
    };
    Ok(Resource::new(
        namespace,
        name,
        Spec::RoleBinding(RoleBindingSpec { role, subjects }),
    ))
}

/// Returns `None` if the caller may not read the role, which does not prevent binding it.
async fn role_exists(client: &Client, namespace: &str, role: &Name) -> Result<Option<bool>, ApiError> {
    match client.get_resource(Kind::Role, namespace, role.as_str()).await {
        Ok(found) => Ok(Some(found.is_some_and(|(role, _)| namespace_of(&role) == namespace))),
        Err(error) if error.code == ErrorCode::Denied => Ok(None),
        Err(error) => Err(error),
    }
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
pub async fn warn_of_binding(client: &Client, binding: &Resource) {
    let Spec::RoleBinding(spec) = &binding.spec else { return };
    // Without the permission, the list would be audited as denied.
    let may_list = client.is_allowed(verb::LIST, Kind::Namespace.plural()).await;
    if spec.role.name().as_str() == "view" || !may_list.unwrap_or(false) {
        return;
    }
    // The server refuses an editor of a namespace that became privileged by itself, and records an event for any other.
    for Resource { metadata, spec } in client.list_resources(Kind::Namespace, "").await.unwrap_or_default() {
        if let Spec::Namespace(settings) = spec
            && settings.pod_security == Some(PodSecurityLevel::Privileged)
            && !metadata.annotations.contains_key(ANNOTATION_PRIVILEGED_FOR)
            && binding
                .metadata
                .namespace
                .as_ref()
                .is_none_or(|own| *own == metadata.name)
        {
            warn_of_host_access(&metadata.name);
        }
    }
}

/// Warns that the editors of a namespace are root on every node.
pub fn warn_of_host_access(namespace: &Name) {
    output::note(&format!(
        "warning: namespace {namespace} is privileged: every user who may change or enter its workloads is root on every node"
    ));
}
