//! Records which ports below 1024 of a Gateway or ListenerSet an administrator has written.
//!
//! Only an administrator, or a user of a privileged namespace, may take such a port on the nodes. The controller writes with the
//! leader's rights, so the author's are checked when the object is written.

use std::collections::BTreeSet;

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::policy::is_privileged;
use gantry_model::resource::{FIELD_SETTINGS, GATEWAY_API_GROUP, Kind, ResourceKey};
use gantry_state::State;
use serde_json::Value;

use super::subject::{Type, number};
use crate::{Entry, Handler, Object, ObjectKey, Put, Write, document};

/// The first port that needs no approval.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The handler of the types for which [`has_listeners`] holds.
pub(crate) struct WithListeners;

pub(crate) fn has_listeners(resource: &ResourceType) -> bool {
    resource.group == GATEWAY_API_GROUP
        && [Type::Gateway.plural(), Type::ListenerSet.plural()].contains(&resource.plural.as_str())
}

impl Handler for WithListeners {
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        Some(object)
    }

    /// A write approves only the ports that it adds, so that an administrator's label does not approve those of another user.
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let key = ObjectKey::of(put.new);
        let stored = document::stored(write.state(), put.resource, &key);
        let stored = stored.map_or(Value::Null, |stored| document::value_of(put.resource, stored));
        let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
        let namespace = write
            .state()
            .resource(&ResourceKey::new(Kind::Namespace, "", &key.namespace));
        let may_approve = namespace.is_some_and(is_privileged)
            || Authorizer::new(write.state().rbac()).allows(write.principal, &host_access);
        let earlier = reserved(&stored);
        let mut approved = reserved(put.new);
        approved.retain(|port| lists(&stored, port) || (may_approve && !earlier.contains(port)));
        let mut object = put.new.clone();
        object.set_or_omit(FIELD_SETTINGS, Vec::from_iter(approved));
        document::put(write, put.resource, &object)
    }
}

/// Returns whether a listener of a stored object may have its port on the nodes.
pub(super) fn is_approved(stored: &Value, listener: &Value) -> bool {
    reserved_port(listener).is_none_or(|port| lists(stored, &port))
}

/// Returns whether an administrator has given a stored object a port below 1024.
pub(super) fn has_approval(stored: &Value) -> bool {
    stored.has(FIELD_SETTINGS)
}

fn lists(stored: &Value, port: &str) -> bool {
    stored.items(FIELD_SETTINGS).iter().any(|approved| approved == port)
}

fn reserved(object: &Value) -> BTreeSet<String> {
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
