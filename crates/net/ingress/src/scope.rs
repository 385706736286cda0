//! Which routes may get a request or connection, given the port on which it arrived and its host.

use std::sync::Arc;

use gantry_model::resource::Attachment;

/// The routes to search.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// Whether the rules of the default listeners apply. They come first.
    pub(crate) is_default: bool,
    /// The most specific listener of the port for the host.
    pub(crate) listener: Option<Arc<GatewayListener>>,
    /// Whether the host needs another TLS connection than this one (RFC 9110, 15.5.20).
    pub(crate) is_misdirected: bool,
}

/// Identifies a listener of a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GatewayListener {
    pub(crate) attachment: Attachment,
    /// The port to which clients connect.
    pub(crate) port: u16,
}
