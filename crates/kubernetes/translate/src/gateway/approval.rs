//! Records which ports below 1024 of a Gateway or ListenerSet, and which hostnames of a route or ListenerSet, an administrator has written.
//!
//! Only an administrator, or a user of a privileged namespace, may take such a port on the nodes, or a reserved hostname. The controller
//! writes with the leader's rights, so the author's are checked when the object is written.
//!
//! **Invariant:** the approvals are the [record](document::record) of the object, so nothing in its body can be taken for one.

use gantry_kube_objects::Json;
use gantry_model::resource::Resource;
use gantry_model::spec::HostPattern;
use serde_json::Value;

use super::subject::{Type, number};
use crate::document;

/// The first port that needs no approval.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The routes that have hostnames.
pub(super) const WITH_HOSTNAMES: [Type; 3] = [Type::GrpcRoute, Type::HttpRoute, Type::TlsRoute];

/// Returns whether a listener of a stored object may have its port on the nodes.
pub(super) fn is_approved(stored: &Resource, listener: &Value) -> bool {
    reserved_port(listener).is_none_or(|port| approvals(stored).contains(&port))
}

/// Returns whether an administrator has given a stored route or ListenerSet this host.
pub(super) fn is_host_approved(stored: &Resource, host: &HostPattern) -> bool {
    approvals(stored).contains(&host.to_string())
}

/// Returns whether an administrator has given a stored Gateway a port below 1024.
pub(super) fn has_approval(stored: &Resource) -> bool {
    !approvals(stored).is_empty()
}

/// Returns the approved ports, such as `80/tcp`, or host patterns.
pub(super) fn approvals(stored: &Resource) -> Vec<String> {
    document::record(stored).strings("")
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
