//! Resolves user-supplied object references: a name, `namespace/name`, an ID or an ID prefix.
//!
//! **Invariant:** a lookup in a namespace returns nothing from another one, not even by ID. Authorization depends on this.

use std::collections::BTreeSet;

use gantry_kube_translate::workloads::pods::replica_named;
use gantry_model::limits::NODE_ID_PREFIX_MIN;
use gantry_model::object::{Node, Replica, Service};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::api::BindRoleRequest;
use gantry_state::State;

/// Minimum length of a replica's ID prefix.
const ID_PREFIX_MIN: usize = 3;

/// Returns the namespace and name that a reference denotes. `NAMESPACE/NAME` takes precedence over `namespace`.
///
/// The name has no slash, so a second call cannot lead to another namespace than the one that was authorized.
pub fn qualify<'a>(namespace: &'a str, name: &'a str) -> (&'a str, &'a str) {
    name.rsplit_once('/').unwrap_or((namespace, name))
}

/// Returns whether an object's namespace is the requested one, or all namespaces are requested.
#[must_use]
pub fn is_within(own: &Name, namespace: &str) -> bool {
    namespace.is_empty() || own.as_str() == namespace
}

/// Returns the services of a namespace, or all services if `namespace` is empty.
#[must_use]
pub fn services_within<'a>(state: &'a State, namespace: &str) -> Vec<&'a Service> {
    if namespace.is_empty() {
        return state.services().collect();
    }
    let Ok(namespace) = namespace.parse() else {
        return Vec::new();
    };
    state
        .services_in(&namespace)
        .filter_map(|service| state.service(service.id))
        .collect()
}

/// Finds a service by `name`, `namespace/name` or ID. Without a namespace, the name must be unique in the cluster.
///
/// # Errors
/// Fails if no service or more than one service matches.
pub fn service<'a>(state: &'a State, namespace: &str, name: &str) -> Result<&'a Service, ApiError> {
    let (namespace, name) = qualify(namespace, name);
    if let Some(service) = name.parse().ok().and_then(|id| state.service(id))
        && is_within(&service.namespace, namespace)
    {
        return Ok(service);
    }
    let mut matches = services_within(state, namespace);
    matches.retain(|service| service.name.as_str() == name);
    let object = if namespace.is_empty() {
        format!("service {name}")
    } else {
        format!("service {namespace}/{name}")
    };
    match matches.as_slice() {
        [only] => Ok(only),
        [] => Err(ApiError::not_found(object, "not found").hint("run `gantry service ls` to list services")),
        several => Err(ambiguous(object, several, name)),
    }
}

/// Returns the error for a service or replica name that matches services in several namespaces.
fn ambiguous(object: String, services: &[&Service], name: &str) -> ApiError {
    let qualified = |service: &&Service| format!("{}/{name}", service.namespace);
    let mut candidates: Vec<String> = services.iter().map(qualified).collect();
    candidates.sort();
    let reason = format!("exists in several namespaces: {}", candidates.join(", "));
    ApiError::invalid(object, reason).hint("pass -n NAMESPACE, or use NAMESPACE/NAME")
}

/// Finds a node by name, ID or ID prefix.
///
/// # Errors
/// Fails if no node matches or the prefix is ambiguous.
pub fn node<'a>(state: &'a State, name: &str) -> Result<&'a Node, ApiError> {
    if let Some(node) = state.node_named(name) {
        return Ok(node);
    }
    let object = format!("node {name}");
    let mut matches = state
        .nodes()
        .filter(|node| name.len() >= NODE_ID_PREFIX_MIN && node.id.to_string().starts_with(name));
    match (matches.next(), matches.next()) {
        (Some(node), None) => Ok(node),
        (Some(_), Some(_)) => Err(ApiError::invalid(object, "matches the IDs of multiple nodes")),
        // The records of jobs and of replicas that have ended outlast their node.
        (None, _) if name.parse().is_ok_and(|id| state.replicas_on(id).next().is_some()) => Err(ApiError::not_found(
            object,
            "was removed, along with its containers and logs",
        )),
        (None, _) => Err(ApiError::not_found(object, "not found").hint("run `gantry node ls` to list nodes")),
    }
}

/// Finds replicas by service name (all its replicas), `service.slot`, `service.node`, the name of a pod, ID or ID prefix.
///
/// # Errors
/// Returns `NotFound` if nothing matches, and `Invalid` if the name is ambiguous.
pub fn replicas<'a>(state: &'a State, namespace: &str, name: &str) -> Result<Vec<&'a Replica>, ApiError> {
    match service(state, namespace, name) {
        Ok(service) => return Ok(state.replicas_of(service.id).collect()),
        Err(error) if error.code != ErrorCode::NotFound => return Err(error),
        Err(_) => {}
    }
    let (namespace, short) = qualify(namespace, name);
    // Service and node names may contain dots, so use the longest matching service name.
    let mut services = services_within(state, namespace);
    services.retain(|service| {
        let slot = short.strip_prefix(service.name.as_str());
        slot.is_some_and(|slot| slot.starts_with('.'))
    });
    let longest = services.iter().map(|service| service.name.as_str().len()).max();
    services.retain(|service| Some(service.name.as_str().len()) == longest);
    if services.len() > 1 {
        return Err(ambiguous(format!("replica {short}"), &services, short));
    }
    let by_name: Vec<&Replica> = services
        .iter()
        .flat_map(|service| state.replicas_of(service.id))
        .filter(|replica| replica.name() == short || gantry_reconcile::replica_name(state, replica) == short)
        .collect();
    if !by_name.is_empty() {
        return Ok(by_name);
    }
    let by_pod = pods_named(state, namespace, short);
    if by_pod.len() > 1 {
        let services = Vec::from_iter(by_pod.iter().filter_map(|replica| state.service(replica.service)));
        return Err(ambiguous(format!("replica {short}"), &services, short));
    }
    if !by_pod.is_empty() {
        return Ok(by_pod);
    }
    let may_be_id = short.len() >= ID_PREFIX_MIN && !short.contains('.');
    let all = may_be_id.then(|| state.replicas()).into_iter().flatten();
    let by_id: Vec<&Replica> = all
        .filter(|replica| is_within(&replica.namespace, namespace) && replica.id.to_string().starts_with(short))
        .collect();
    if by_id.is_empty() {
        let error = ApiError::not_found(format!("replica {name}"), "no such replica or service");
        return Err(
            error.hint("run `gantry ps` to list replicas, or `gantry container ls -a` to list standalone containers")
        );
    }
    if let [first, second, ..] = by_id.as_slice() {
        let reason = format!(
            "matches the IDs of {} replicas, including {} and {}",
            by_id.len(),
            first.id,
            second.id
        );
        return Err(ApiError::invalid(format!("replica {name}"), reason).hint("use a longer ID prefix"));
    }
    Ok(by_id)
}

/// Returns the replicas of the pods with this name, at most one for each namespace.
fn pods_named<'a>(state: &'a State, namespace: &str, name: &str) -> Vec<&'a Replica> {
    let services = services_within(state, namespace).into_iter();
    let namespaces = BTreeSet::from_iter(services.map(|service| service.namespace.as_str()));
    namespaces
        .into_iter()
        .filter_map(|namespace| replica_named(state, namespace, name))
        .collect()
}

/// Selects the replica that a slot or service name refers to: the newest running replica, or else the newest.
#[must_use]
pub fn current<'a>(replicas: &[&'a Replica]) -> Option<&'a Replica> {
    let rank = |replica: &&&Replica| {
        (
            replica.is_endpoint(),
            replica.is_active(),
            replica.created_at,
            replica.id,
        )
    };
    replicas.iter().max_by_key(rank).copied()
}

/// Parses a name from an API request.
///
/// # Errors
/// Fails if the name is invalid.
pub fn name(text: &str, kind: &str) -> Result<Name, ApiError> {
    Name::new(text).map_err(|error| ApiError::invalid(format!("{kind} {text}"), error.to_string()))
}

/// Returns the name of the binding that a request creates.
#[must_use]
pub fn binding_name(request: &BindRoleRequest) -> String {
    let role = &request.role;
    match (request.users.first(), request.groups.first()) {
        _ if !request.name.is_empty() => request.name.clone(),
        (Some(user), _) => format!("user-{}-{role}", as_name(user)),
        (None, Some(group)) => format!("group-{}-{role}", as_name(group)),
        (None, None) => role.clone(),
    }
}

/// Replaces what a name cannot contain, such as the colons of a service account and the `@` of an email address.
fn as_name(subject: &str) -> String {
    subject.replace(
        |letter: char| !letter.is_ascii_alphanumeric() && !"_.".contains(letter),
        "-",
    )
}
