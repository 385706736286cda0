//! `Access.BindRole`: grants a role by its name.

use gantry_auth::{Attributes, Authorizer, Scope, verb};
use gantry_leader::admission::{Decision, resources};
use gantry_model::resource::{
    ANNOTATION_PRIVILEGED_FOR, BUILT_IN_ROLES, Kind, PodSecurityLevel, Resource, ResourceKey, RoleBindingSpec, RoleRef,
    Spec, Subject,
};
use gantry_model::{ApiError, Name};
use gantry_proto::api::{self, BindRoleRequest, BindRoleResponse};
use gantry_state::State;

use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;

/// Serves `Access.BindRole`.
pub async fn bind(context: &Context, request: &BindRoleRequest) -> Result<BindRoleResponse, ApiError> {
    let call = Call::required()?;
    let long = |kind: &str, text: &str| {
        Name::long(text).map_err(|error| ApiError::invalid(format!("{kind} {text}"), error.to_string()))
    };
    let role = long("role", &request.role)?;
    let name = long("role binding", &lookup::binding_name(request))?;
    let namespace = (!request.namespace.is_empty()).then(|| lookup::name(&request.namespace, "namespace"));
    let namespace = namespace.transpose()?;
    let mut response = BindRoleResponse::default();
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let users = request.users.iter().cloned().map(Subject::User);
        let groups = request.groups.iter().cloned().map(Subject::Group);
        let spec = RoleBindingSpec {
            role: find_role(state, &call, &request.namespace, role.clone())?,
            subjects: users.chain(groups).collect(),
        };
        let requested = Resource::new(namespace.clone(), name.clone(), Spec::RoleBinding(spec));
        let admitted = resources::create(state, context.env.as_ref(), &requested)?;
        Authorizer::new(state.rbac()).check_escalation(&call.principal, &admitted.resource)?;
        response.binding = Some(api::Resource::new(&admitted.resource, 0));
        if request.role != "view" && call.may(state, verb::LIST, Kind::Namespace.plural(), Scope::Cluster) {
            response.privileged_namespaces = privileged_namespaces(state, &request.namespace);
        }
        Ok(Decision::from(admitted.transaction))
    };
    context.commit_unless(request.dry_run, decide).await?;
    Ok(response)
}

/// Selects the role of the namespace, or else the cluster role. A caller who may not read a role can bind it, but does not learn
/// whether it exists.
pub(super) fn find_role(state: &State, call: &Call, namespace: &str, role: Name) -> Result<RoleRef, ApiError> {
    let exists = |namespace: &str| {
        let key = ResourceKey::new(Kind::Role, namespace, role.as_str());
        let read = Attributes::of_key(verb::GET, &key);
        let is_readable = Authorizer::new(state.rbac()).authorize(&call.principal, &read).is_ok();
        is_readable.then(|| state.resource(&key).is_some())
    };
    if !namespace.is_empty() && exists(namespace) == Some(true) {
        return Ok(RoleRef::Role(role));
    }
    if !BUILT_IN_ROLES.contains(&role.as_str()) && exists("") == Some(false) {
        let error = ApiError::not_found(format!("role {role}"), "does not exist");
        return Err(error.hint("use view, edit, admin or cluster-admin, or list roles with `gantry role ls`"));
    }
    Ok(RoleRef::ClusterRole(role))
}

/// Returns the namespaces within `scope` that a user has made privileged. One that became so by itself refuses new editors.
fn privileged_namespaces(state: &State, scope: &str) -> Vec<String> {
    let privileged = state.resources(Kind::Namespace).filter(|Resource { metadata, spec }| {
        matches!(spec, Spec::Namespace(settings) if settings.pod_security == Some(PodSecurityLevel::Privileged))
            && !metadata.annotations.contains_key(ANNOTATION_PRIVILEGED_FOR)
            && lookup::is_within(&metadata.name, scope)
    });
    privileged.map(|resource| resource.metadata.name.to_string()).collect()
}
