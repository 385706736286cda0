//! Stores Gateways, ListenerSets and routes with their [approvals](super::approval).

use std::collections::BTreeSet;

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_leader::admission::hosts::{ANNOTATION, Assignments, host_pattern};
use gantry_leader::admission::policy::{check_gateway_count, is_privileged};
use gantry_model::Name;
use gantry_model::resource::{GATEWAY_API_GROUP, Kind, ResourceKey};
use gantry_state::State;
use serde_json::{Value, json};

use super::approval::{WITH_HOSTNAMES, approvals, reserved_port};
use super::subject::Type;
use crate::{Handler, ObjectKey, Put, Write, document};

/// The handler of the types for which [`needs_approval`] holds.
pub(crate) struct WithApproval;

pub(crate) fn needs_approval(resource: &ResourceType) -> bool {
    is_among(resource, &[Type::Gateway, Type::ListenerSet]) || is_among(resource, &WITH_HOSTNAMES)
}

fn is_among(resource: &ResourceType, kinds: &[Type]) -> bool {
    resource.group == GATEWAY_API_GROUP && kinds.iter().any(|kind| kind.plural() == resource.plural.as_str())
}

impl Handler for WithApproval {
    /// A write approves only what it adds, so that an administrator's label does not approve what another user has written.
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let key = ObjectKey::of(put.new);
        let assignments = &put.new.at("metadata.annotations")[ANNOTATION];
        if is_among(put.resource, &[Type::Gateway])
            && let Err(reason) = Assignments::parse(assignments.as_str().unwrap_or_default())
        {
            let error = FieldError::invalid(format!("metadata.annotations[{ANNOTATION}]"), assignments, reason);
            return Err(Status::invalid(put.resource, &key.name, &[error]));
        }
        let stored = document::stored(write.state(), put.resource, &key);
        let kept = stored.map(approvals).unwrap_or_default();
        let stored = stored.map_or(Value::Null, |stored| document::value_of(put.resource, stored));
        let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
        let namespace = write
            .state()
            .resource(&ResourceKey::new(Kind::Namespace, "", &key.namespace));
        let may_approve = namespace.is_some_and(is_privileged)
            || Authorizer::new(write.state().rbac()).allows(write.principal, &host_access);
        if stored.is_null() && !may_approve && is_among(put.resource, &[Type::Gateway]) {
            check_share(write.state(), put.resource, &key)?;
        }
        let reserved: fn(&Value) -> BTreeSet<String> = if is_among(put.resource, &WITH_HOSTNAMES) {
            hostnames
        } else if is_among(put.resource, &[Type::ListenerSet]) {
            ports_and_hostnames
        } else {
            ports
        };
        let earlier = reserved(&stored);
        let mut approved = reserved(put.new);
        approved.retain(|item| kept.contains(item) || (may_approve && !earlier.contains(item)));
        document::put_with_record(write, put.resource, put.new, &json!(approved))
    }
}

/// Checks that the namespace has room for the floating address of a new Gateway.
fn check_share(state: &State, resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    let Ok(namespace) = Name::new(&key.namespace) else {
        return Ok(());
    };
    let count = document::list(state, resource, Some(namespace.as_str())).len() + 1;
    check_gateway_count(state, &namespace, count).map_err(|error| Status::forbidden(resource, &key.name, error))
}

/// Returns the host patterns of a route, if it exists.
fn hostnames(route: &Value) -> BTreeSet<String> {
    let mut written = route.strings("spec.hostnames");
    if written.is_empty() && !route.is_null() {
        written.push(String::new());
    }
    let hosts = written.iter().filter_map(|name| host_pattern(name).ok());
    hosts.map(|host| host.to_string()).collect()
}

/// Returns the reserved ports and the host patterns of a ListenerSet.
fn ports_and_hostnames(set: &Value) -> BTreeSet<String> {
    let listeners = set.items("spec.listeners").iter();
    let hosts = listeners.filter_map(|listener| host_pattern(listener.text("hostname")).ok());
    hosts.map(|host| host.to_string()).chain(ports(set)).collect()
}

fn ports(object: &Value) -> BTreeSet<String> {
    object
        .items("spec.listeners")
        .iter()
        .filter_map(reserved_port)
        .collect()
}
