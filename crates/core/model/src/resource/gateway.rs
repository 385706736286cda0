//! Gateways: listeners of the ingress on an address of their own, to which routes attach.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{CertificateStatus, FrontendSpec};
use crate::spec::{HostPattern, IngressTls, Protocol, SecretRef};

/// Listeners with their own addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewaySpec {
    /// The listeners; may be empty.
    pub listeners: Vec<Listener>,
    /// The certificate and key that it presents to backends with TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_client_certificate: Option<SecretRef>,
    /// An address of the service pool, one of the floating pool, or both, instead of those that the server chooses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Ipv4Addr>,
    /// Whether the listeners may also take their ports on the nodes' own addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_node_ports: bool,
    /// Set by the server.
    #[serde(default)]
    pub status: GatewayStatus,
    /// The status of ACME orders for the listeners. Set by the server.
    #[serde(default)]
    pub certificates: CertificateStatus,
}

/// What is allocated to a gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayStatus {
    /// The frontend that leads from its addresses to the ingress nodes.
    pub frontend: FrontendSpec,
}

/// A port of a gateway, for some or all hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    /// Unique in the gateway.
    pub name: String,
    /// The port. Listeners for different hosts can share it if all are HTTP, or all use TLS.
    pub port: u16,
    /// The protocol.
    pub protocol: ListenerProtocol,
    /// The hosts or TLS server names. Only the routes of the most specific listener get a request or connection.
    pub host: HostPattern,
    /// The certificates, if it terminates TLS. Without a usable one, handshakes fail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<IngressTls>,
    /// If set, clients are asked for a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_validation: Option<ClientValidation>,
}

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListenerProtocol {
    /// HTTP/1.1, and HTTP/2 with prior knowledge.
    Http,
    /// HTTP over TLS.
    Https,
    /// TLS that is forwarded unchanged.
    TlsPassthrough,
    /// TLS whose content is forwarded.
    TlsTerminate,
    /// TCP
    Tcp,
    /// UDP
    Udp,
}

/// The verification of clients' certificates.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientValidation {
    /// The certificates of the CAs in PEM.
    pub ca: String,
    /// Whether clients without a valid certificate are accepted too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_insecure_fallback: bool,
}

impl GatewaySpec {
    /// Iterates over the secrets that the ingress needs for the gateway.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let served = self.listeners.iter().flat_map(Listener::secrets);
        served.chain(&self.backend_client_certificate)
    }

    /// Like [`Self::secrets`], for resolving their ids.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let certificates = self
            .listeners
            .iter_mut()
            .flat_map(|listener| &mut listener.certificates);
        let served = certificates.flat_map(IngressTls::secrets_mut);
        served.chain(&mut self.backend_client_certificate)
    }
}

impl Listener {
    /// Returns a listener for all hosts, without certificates.
    pub fn new(name: impl Into<String>, port: u16, protocol: ListenerProtocol) -> Self {
        Self {
            name: name.into(),
            port,
            protocol,
            host: HostPattern::Any,
            certificates: Vec::new(),
            client_validation: None,
        }
    }

    /// Returns the most specific listener of a TCP port for a host or server name, which is empty if the client sends none.
    #[must_use]
    pub fn select<'a>(listeners: &'a [Self], port: u16, host: &str) -> Option<&'a Self> {
        let is_match = |listener: &&Self| {
            listener.port == port && listener.protocol != ListenerProtocol::Udp && listener.host.matches(host)
        };
        let matching = listeners.iter().filter(is_match);
        matching.max_by_key(|listener| listener.host.specificity())
    }

    /// Iterates over the secrets of its certificates.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        self.certificates.iter().flat_map(IngressTls::secrets)
    }
}

impl ListenerProtocol {
    /// Returns the transport protocol.
    #[must_use]
    pub const fn transport(self) -> Protocol {
        match self {
            Self::Udp => Protocol::Udp,
            Self::Http | Self::Https | Self::TlsPassthrough | Self::TlsTerminate | Self::Tcp => Protocol::Tcp,
        }
    }

    /// Returns whether the listener serves [stream rules](crate::spec::IngressRule::is_stream) rather than HTTP rules.
    #[must_use]
    pub const fn is_stream(self) -> bool {
        !matches!(self, Self::Http | Self::Https)
    }

    /// Returns whether a connection starts with a TLS handshake.
    #[must_use]
    pub const fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::TlsPassthrough | Self::TlsTerminate)
    }

    /// Returns whether the listener needs a certificate.
    #[must_use]
    pub const fn terminates_tls(self) -> bool {
        matches!(self, Self::Https | Self::TlsTerminate)
    }
}

impl fmt::Display for ListenerProtocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::TlsPassthrough => "tls-passthrough",
            Self::TlsTerminate => "tls-terminate",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}
