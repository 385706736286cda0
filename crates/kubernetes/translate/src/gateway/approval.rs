//! Records which ports below 1024 of a Gateway or ListenerSet, and which hostnames of a route, an administrator has written.
//!
//! Only an administrator, or a user of a privileged namespace, may take such a port on the nodes, or a reserved hostname. The controller
//! writes with the leader's rights, so the author's are checked when the object is written.

use std::collections::BTreeSet;

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_leader::admission::policy::is_privileged;
use gantry_model::resource::{FIELD_SETTINGS, GATEWAY_API_GROUP, Kind, ResourceKey};
use gantry_model::spec::HostPattern;
use gantry_state::State;
use serde_json::Value;

use super::hosts::{ANNOTATION, Assignments};
use super::listener::host_pattern;
use super::subject::{Type, number};
use crate::{Entry, Handler, Object, ObjectKey, Put, Write, document};

/// The first port that needs no approval.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The routes that have hostnames.
pub(super) const WITH_HOSTNAMES: [Type; 3] = [Type::GrpcRoute, Type::HttpRoute, Type::TlsRoute];

/// The handler of the types for which [`needs_approval`] holds.
pub(crate) struct WithApproval;

pub(crate) fn needs_approval(resource: &ResourceType) -> bool {
    is_among(resource, &[Type::Gateway, Type::ListenerSet]) || is_among(resource, &WITH_HOSTNAMES)
}

fn is_among(resource: &ResourceType, kinds: &[Type]) -> bool {
    resource.group == GATEWAY_API_GROUP && kinds.iter().any(|kind| kind.plural() == resource.plural.as_str())
}

impl Handler for WithApproval {
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        Some(object)
    }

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
        let stored = stored.map_or(Value::Null, |stored| document::value_of(put.resource, stored));
        let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
        let namespace = write
            .state()
            .resource(&ResourceKey::new(Kind::Namespace, "", &key.namespace));
        let may_approve = namespace.is_some_and(is_privileged)
            || Authorizer::new(write.state().rbac()).allows(write.principal, &host_access);
        let reserved = if is_among(put.resource, &WITH_HOSTNAMES) {
            hostnames
        } else {
            ports
        };
        let earlier = reserved(&stored);
        let mut approved = reserved(put.new);
        approved.retain(|item| lists(&stored, item) || (may_approve && !earlier.contains(item)));
        let mut object = put.new.clone();
        object.set_or_omit(FIELD_SETTINGS, Vec::from_iter(approved));
        document::put(write, put.resource, &object)
    }
}

/// Returns whether a listener of a stored object may have its port on the nodes.
pub(super) fn is_approved(stored: &Value, listener: &Value) -> bool {
    reserved_port(listener).is_none_or(|port| lists(stored, &port))
}

/// Returns whether an administrator has given a stored route this host.
pub(super) fn is_host_approved(stored: &Value, host: &HostPattern) -> bool {
    lists(stored, &host.to_string())
}

/// Returns whether an administrator has given a stored object a port below 1024.
pub(super) fn has_approval(stored: &Value) -> bool {
    stored.has(FIELD_SETTINGS)
}

fn lists(stored: &Value, item: &str) -> bool {
    stored.items(FIELD_SETTINGS).iter().any(|approved| approved == item)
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

fn ports(object: &Value) -> BTreeSet<String> {
    object
        .items("spec.listeners")
        .iter()
        .filter_map(reserved_port)
        .collect()
}

fn reserved_port(listener: &Value) -> Option<String> {
    let port = number::<u16>(listener, "port").filter(|port| *port < UNPRIVILEGED_PORT_MIN)?;
    let transport = if listener.text("protocol") == "UDP" {
        "udp"
    } else {
        "tcp"
    };
    Some(format!("{port}/{transport}"))
}
