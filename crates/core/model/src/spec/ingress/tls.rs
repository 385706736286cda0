//! The certificates that the ingress serves, and references to secrets.

use serde::{Deserialize, Serialize};

use crate::{DataId, Name, NameError};

/// The default ACME directory: Let's Encrypt.
pub const ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The source of a TLS certificate and key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressTls {
    /// Certificate chain in PEM, with the key unless that has a secret of its own.
    pub secret: SecretRef,
    /// The key in PEM. Only the rule of a service can set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<SecretRef>,
    /// If set, the cluster obtains the certificate via ACME, stores it in the secret and renews it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Acme>,
}

impl IngressTls {
    /// Returns the certificate and key in one secret.
    #[must_use]
    pub const fn from_secret(secret: SecretRef) -> Self {
        Self {
            secret,
            key: None,
            acme: None,
        }
    }

    /// Returns a certificate that the cluster obtains for a host, or for `*.` and a domain.
    ///
    /// # Errors
    /// Fails if the domain is too long for the name of a secret.
    pub fn issued(domain: &str, acme: Acme) -> Result<Self, NameError> {
        let secret = match domain.strip_prefix("*.") {
            Some(parent) => format!("wildcard-tls-{parent}"),
            None => format!("tls-{domain}"),
        };
        Ok(Self {
            acme: Some(acme),
            ..Self::from_secret(SecretRef::new(Name::new(secret)?))
        })
    }

    /// Returns whether the certificate of a rule is the cluster's default. Only the dispatcher can give that secret a namespace.
    #[must_use]
    pub const fn is_cluster_default(&self) -> bool {
        self.secret.namespace.is_some()
    }

    /// Returns the secret of the DNS provider, which the ingress does not get.
    #[must_use]
    pub fn dns_secret(&self) -> Option<&Name> {
        Some(&self.acme.as_ref()?.dns.as_ref()?.secret)
    }

    /// Iterates over the secrets of the chain and the key.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        std::iter::once(&self.secret).chain(&self.key)
    }

    /// Like [`Self::secrets`], for resolving their ids.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        std::iter::once(&mut self.secret).chain(&mut self.key)
    }
}

/// An ACME CA (RFC 8555).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acme {
    /// The ACME directory URL.
    pub directory: String,
    /// Contact address for certificate problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// If set, the DNS-01 challenge is used instead of HTTP-01.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<AcmeDns>,
}

/// The settings of the DNS-01 challenge (RFC 8555, 8.4).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcmeDns {
    /// The secret of the namespace with the DNS provider's address and credentials. Only servers read it.
    pub secret: Name,
    /// The certificate's name: a host, or `*.` and a domain.
    pub domain: String,
}

/// A secret that the ingress needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretRef {
    /// Its name; for a service, the key in the application's `secrets`.
    pub source: Name,
    /// Its namespace, if that is another. Only a [derived](crate::resource::Resource::is_derived) gateway can set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Name>,
    /// The version of its content. Admission fills it in for a service, and the dispatcher for a route or gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<DataId>,
}

impl SecretRef {
    /// Returns an unresolved reference to a secret of the same namespace.
    #[must_use]
    pub const fn new(source: Name) -> Self {
        Self {
            source,
            namespace: None,
            id: None,
        }
    }

    /// Returns the secret's namespace, given that of the object with the reference.
    #[must_use]
    pub fn namespace_or<'a>(&'a self, own: &'a Name) -> &'a Name {
        self.namespace.as_ref().unwrap_or(own)
    }
}
