//! What one listening socket serves: the default rules, the listeners of one port of a gateway, or both.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use gantry_model::assignment::GatewayAssignment;
use gantry_model::resource::{self, Attachment, ListenerProtocol};
use gantry_model::spec::HostPattern;
use tokio_util::sync::CancellationToken;

use crate::certificates::{Certificate, Certificates};
use crate::scope::{GatewayListener, Scope};
use crate::server_tls::ClientPolicy;

/// How the traffic of a port starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Http,
    Tls,
    Tcp,
    Udp,
}

impl Mode {
    const fn of(protocol: ListenerProtocol) -> Self {
        match protocol {
            ListenerProtocol::Http => Self::Http,
            ListenerProtocol::Https | ListenerProtocol::TlsPassthrough | ListenerProtocol::TlsTerminate => Self::Tls,
            ListenerProtocol::Tcp => Self::Tcp,
            ListenerProtocol::Udp => Self::Udp,
        }
    }
}

/// The configuration of a listening socket.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) mode: Mode,
    /// The port to which clients connect.
    pub(crate) number: u16,
    /// The gateway, such as `shop/edge`.
    pub(crate) gateway: Option<String>,
    /// The certificates of the default rules, if those apply.
    pub(crate) defaults: Option<Arc<Certificates>>,
    exact: HashMap<String, Listener>,
    /// The other listeners, the most specific first.
    patterns: Vec<(HostPattern, Listener)>,
}

/// A listener of a gateway.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) id: Arc<GatewayListener>,
    pub(crate) protocol: ListenerProtocol,
    pub(crate) certificates: Vec<Arc<Certificate>>,
    /// Set if clients are asked for a certificate.
    pub(crate) policy: Option<Arc<ClientPolicy>>,
}

/// What answers a TLS handshake.
pub(crate) enum Responder<'a> {
    /// The default rules for these hosts. Without a certificate, they pass TLS through.
    Default(&'a HostPattern, Option<&'a Arc<Certificate>>),
    Gateway(&'a Listener),
}

impl Port {
    /// Returns a port that serves nothing.
    pub(crate) fn new(mode: Mode, number: u16) -> Self {
        Self {
            mode,
            number,
            gateway: None,
            defaults: None,
            exact: HashMap::new(),
            patterns: Vec::new(),
        }
    }

    /// Returns the port of a gateway's listeners, or `None` if there are none. Validation ensures that they have one mode.
    pub(crate) fn of(
        gateway: &GatewayAssignment,
        listeners: &[&resource::Listener],
        certificates: &Certificates,
    ) -> Option<Self> {
        let first = listeners.first()?;
        let mode = Mode::of(first.protocol);
        let mut port = Self::new(mode, first.port);
        port.gateway = Some(format!("{}/{}", gateway.namespace, gateway.name));
        for spec in listeners.iter().filter(|spec| Mode::of(spec.protocol) == mode) {
            let usable = spec.certificates.iter().filter_map(|tls| certificates.of(tls));
            let validation = spec.client_validation.as_ref();
            let listener = Listener {
                id: Arc::new(GatewayListener {
                    attachment: Attachment {
                        namespace: gateway.namespace.clone(),
                        gateway: gateway.name.clone(),
                        listener: spec.name.clone(),
                    },
                    port: spec.port,
                }),
                protocol: spec.protocol,
                certificates: usable.cloned().collect(),
                policy: validation.map(|validation| certificates.policy(validation)),
            };
            if let HostPattern::Exact(host) = &spec.host {
                port.exact.entry(host.clone()).or_insert(listener);
            } else {
                port.patterns.push((spec.host.clone(), listener));
            }
        }
        port.patterns.sort_by_key(|(host, _)| Reverse(host.specificity()));
        Some(port)
    }

    /// Returns the most specific listener for a host or server name, and whether it is for any host.
    fn find(&self, host: &str) -> Option<(&Listener, bool)> {
        let exact = self.exact.get(host).map(|listener| (listener, false));
        exact.or_else(|| {
            let (pattern, listener) = self.patterns.iter().find(|(pattern, _)| pattern.matches(host))?;
            Some((listener, *pattern == HostPattern::Any))
        })
    }

    /// Returns the most specific listener for a host or server name.
    pub(crate) fn listener(&self, host: &str) -> Option<&Listener> {
        self.find(host).map(|(listener, _)| listener)
    }

    /// Returns the scope of one of its listeners, or of the default rules alone.
    pub(crate) fn scope(&self, listener: Option<&Listener>) -> Scope {
        Scope {
            is_default: self.defaults.is_some(),
            listener: listener.map(|listener| Arc::clone(&listener.id)),
            is_misdirected: false,
        }
    }

    /// Returns what answers a handshake for a server name. The default rules come first, but a catch-all follows a named host.
    pub(crate) fn responder(&self, name: &str) -> Option<Responder<'_>> {
        let default = self.defaults.as_ref().and_then(|defaults| defaults.find(name));
        match (default, self.find(name)) {
            (Some((HostPattern::Any, _)), Some((listener, false))) | (None, Some((listener, _))) => {
                Some(Responder::Gateway(listener))
            }
            (Some((pattern, certificate)), _) => Some(Responder::Default(pattern, certificate)),
            (None, None) => {
                let (pattern, certificate) = self.defaults.as_ref()?.fallback(name)?;
                Some(Responder::Default(pattern, Some(certificate)))
            }
        }
    }

    /// Returns whether a handshake for `host` would be answered differently than the one for `server_name`.
    pub(crate) fn is_misdirected(&self, server_name: &str, host: &str) -> bool {
        if server_name == host {
            return false;
        }
        match (self.responder(server_name), self.responder(host)) {
            (Some(Responder::Default(own, _)), Some(Responder::Default(other, _))) => own != other,
            (Some(Responder::Gateway(own)), Some(Responder::Gateway(other))) => own.id != other.id,
            // A gateway has no route for a host without a listener, but a default rule may lack only the certificate.
            (_, None) => self.defaults.is_some(),
            (_, Some(_)) => true,
        }
    }

    /// Returns whether a listener forwards connections instead of requests.
    pub(crate) fn has_streams(&self) -> bool {
        let patterns = self.patterns.iter().map(|(_, listener)| listener);
        let mut listeners = self.exact.values().chain(patterns);
        listeners.any(|listener| listener.protocol.is_stream())
    }
}

/// A worker's view of a listening socket, which the connections from it share.
///
/// **Invariant:** its mode never changes, so a cleartext connection never reaches a listener with TLS. It is closed instead.
pub(crate) struct Entrance {
    pub(crate) port: RefCell<Arc<Port>>,
    /// Cancelled to stop accepting, and to shut HTTP connections down gracefully.
    pub(crate) closing: CancellationToken,
}

impl Entrance {
    /// Returns the current configuration.
    pub(crate) fn port(&self) -> Arc<Port> {
        Arc::clone(&self.port.borrow())
    }
}
