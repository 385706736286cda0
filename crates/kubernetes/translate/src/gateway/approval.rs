//! Records which ports below 1024 of a Gateway or ListenerSet, and which hostnames of a route, an administrator has written.
//!
//! Only an administrator, or a user of a privileged namespace, may take such a port on the nodes, or a reserved hostname. The controller
//! writes with the leader's rights, so the author's are checked when the object is written.

use gantry_kube_objects::Json;
use gantry_model::resource::FIELD_SETTINGS;
use gantry_model::spec::HostPattern;
use serde_json::Value;

use super::subject::{Type, number};

/// The first port that needs no approval.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The routes that have hostnames.
pub(super) const WITH_HOSTNAMES: [Type; 3] = [Type::GrpcRoute, Type::HttpRoute, Type::TlsRoute];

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

pub(super) fn lists(stored: &Value, item: &str) -> bool {
    stored.items(FIELD_SETTINGS).iter().any(|approved| approved == item)
}

/// Returns the port of a listener with its transport, if it needs approval.
pub(super) fn reserved_port(listener: &Value) -> Option<String> {
    let port = number::<u16>(listener, "port").filter(|port| *port < UNPRIVILEGED_PORT_MIN)?;
    let transport = if listener.text("protocol") == "UDP" {
        "udp"
    } else {
        "tcp"
    };
    Some(format!("{port}/{transport}"))
}
