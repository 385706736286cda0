//! The tasks that keep the node's network in line with its assignments and watch its health.

mod api_relay;
pub(crate) mod applier;
pub(crate) mod builder;
pub(crate) mod dialer;
pub(crate) mod floating;
mod health_checks;
pub(crate) mod host_ports;
pub(crate) mod probes;
