//! The backends of a rule, and how the ingress connects to them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::tls::SecretRef;
use crate::boxed_or_default::{is_default, static_default};
use crate::{BoxedOrDefault, Name, ServiceId};

/// Maximum weight of a backend, as in the Gateway API.
pub const BACKEND_WEIGHT_MAX: u32 = 1_000_000;

/// A destination for a share of a rule's requests or connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeightedBackend {
    /// Where they go. Without a target, or while it does not exist, requests are answered with 500 and connections are closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<BackendRef>,
    /// Its share, relative to the sum over the rule's backends; may be 0. Unused for a mirror and an authentication service.
    #[serde(default = "weight_default", skip_serializing_if = "is_weight_default")]
    pub weight: u32,
    /// The HTTP version.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: UpstreamProtocol,
    /// If set, connections use TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Box<BackendTls>>,
    /// Applied after the rule's changes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub request_headers: BoxedOrDefault<HeaderChanges>,
    /// Applied before the rule's changes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub response_headers: BoxedOrDefault<HeaderChanges>,
}

const fn weight_default() -> u32 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_weight_default(weight: &u32) -> bool {
    *weight == weight_default()
}

impl WeightedBackend {
    /// Returns a backend without a target, which stands for an invalid reference.
    #[must_use]
    pub fn invalid(weight: u32) -> Self {
        Self {
            target: None,
            weight,
            protocol: UpstreamProtocol::Http,
            tls: None,
            request_headers: BoxedOrDefault::default(),
            response_headers: BoxedOrDefault::default(),
        }
    }

    /// Returns the container port if the target is the service that has the rule.
    #[must_use]
    pub fn own_port(&self) -> Option<u16> {
        let own = self.target.as_ref().filter(|target| target.frontend.is_none());
        own.map(|target| target.port)
    }

    /// Returns its frontend and port, such as `web:80`. `owner` is the name of the service or route that has the rule.
    #[must_use]
    pub fn describe(&self, owner: &Name) -> String {
        match (&self.target, self.own_port()) {
            (_, Some(port)) => format!("{owner}:{port}"),
            (Some(target), None) => target.to_string(),
            (None, None) => "invalid reference".to_string(),
        }
    }
}

impl From<BackendRef> for WeightedBackend {
    fn from(target: BackendRef) -> Self {
        Self {
            target: Some(target),
            ..Self::invalid(weight_default())
        }
    }
}

/// A port of a frontend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendRef {
    /// The frontend's namespace, if that is another. Only a [derived](crate::resource::Resource::is_derived) route can set it, and
    /// an administrator for an authentication service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Name>,
    /// The frontend's name; absent for the service that has the rule, and then only in the rule's `backends`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frontend: Option<Name>,
    /// A port of the frontend. That of a service is a container port.
    pub port: u16,
    /// Set only in assignments, if `frontend` is set and exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolved: Option<ResolvedBackend>,
}

impl BackendRef {
    /// Returns a container port of the service that has the rule.
    #[must_use]
    pub const fn own(port: u16) -> Self {
        Self {
            namespace: None,
            frontend: None,
            port,
            resolved: None,
        }
    }

    /// Returns a port of a frontend in the same namespace.
    #[must_use]
    pub const fn named(frontend: Name, port: u16) -> Self {
        Self {
            namespace: None,
            frontend: Some(frontend),
            port,
            resolved: None,
        }
    }

    /// Returns the frontend's namespace, given that of the object with the rule.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a Name) -> &'a Name {
        self.namespace.as_ref().unwrap_or(own)
    }
}

/// Shows `NAMESPACE/FRONTEND:PORT`, without the parts that are not set.
impl fmt::Display for BackendRef {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(namespace) = &self.namespace {
            write!(formatter, "{namespace}/")?;
        }
        let frontend = self.frontend.as_ref().map_or("", Name::as_str);
        write!(formatter, "{frontend}:{}", self.port)
    }
}

/// What a [`BackendRef`] currently stands for, after following an alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResolvedBackend {
    /// The frontend.
    pub frontend: ServiceId,
    /// A port of the frontend, which the node maps to container ports if the frontend has port mappings.
    pub port: u16,
    /// Whether `port` is a container port in any case.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_direct: bool,
    /// If set, only the endpoint with this host name serves the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
}

/// The HTTP version between the ingress and replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamProtocol {
    /// HTTP/1.1
    #[default]
    Http,
    /// HTTP/2, as gRPC requires: with prior knowledge, or by ALPN if the backend has TLS.
    H2c,
}

/// TLS between the ingress and a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackendTls {
    /// The name to send (SNI), which the certificate must have unless `subject_alt_names` are given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    /// The CAs to trust.
    pub trust: BackendTrust,
    /// If not empty, the certificate must have one of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SubjectAltName>,
    /// The certificate and key to present, instead of the gateway's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<SecretRef>,
}

impl BackendTls {
    /// Iterates over the secrets of the CAs and the client certificate.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let authorities = match &self.trust {
            BackendTrust::Secret(secret) => Some(secret),
            BackendTrust::System | BackendTrust::Pem(_) | BackendTrust::Unverified => None,
        };
        authorities.into_iter().chain(&self.client_certificate)
    }

    /// Like [`Self::secrets`], for resolving their ids.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let authorities = match &mut self.trust {
            BackendTrust::Secret(secret) => Some(secret),
            BackendTrust::System | BackendTrust::Pem(_) | BackendTrust::Unverified => None,
        };
        authorities.into_iter().chain(&mut self.client_certificate)
    }
}

/// The CAs that may sign a backend's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendTrust {
    /// Those that the node trusts.
    #[default]
    System,
    /// These certificates in PEM.
    Pem(String),
    /// The certificates in a secret: its key `ca.crt` if it has one, and otherwise all of it.
    Secret(SecretRef),
    /// Any certificate is accepted.
    Unverified,
}

/// A name in a certificate (RFC 5280, 4.2.1.6).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectAltName {
    /// A DNS name.
    Dns(String),
    /// A URI, such as a SPIFFE id.
    Uri(String),
}

/// A backend that gets copies of requests, and whose responses are discarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirror {
    /// The backend.
    pub backend: WeightedBackend,
    /// This many of every `denominator` requests are copied.
    pub numerator: u32,
    /// At least 1, and at least `numerator`.
    pub denominator: u32,
}

impl Mirror {
    /// Returns a mirror of every request.
    #[must_use]
    pub const fn all(backend: WeightedBackend) -> Self {
        Self {
            backend,
            numerator: 1,
            denominator: 1,
        }
    }
}

/// Changes of the headers of a request or response, in the order of the fields. Names are compared without case.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HeaderChanges {
    /// The headers to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
    /// Names and values that replace all existing values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub set: Vec<(String, String)>,
    /// Names and values that follow the existing values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<(String, String)>,
}

static_default!(HeaderChanges);
