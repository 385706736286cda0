//! The certificate for the hosts that have none of their own, and who may use it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Name;

/// A secret whose newest version the ingress serves for other namespaces. They get no right to read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefaultCertificate {
    /// The namespace of the secret.
    pub namespace: Name,
    /// The secret with the chain and the key in PEM.
    pub secret: Name,
    /// The namespaces whose hosts get the certificate.
    pub allowed_namespaces: BTreeSet<Name>,
    /// Whether all namespaces get it, including future ones.
    pub allows_all: bool,
}

impl DefaultCertificate {
    /// Returns whether the hosts of a namespace get the certificate.
    #[must_use]
    pub fn allows(&self, namespace: &Name) -> bool {
        self.allows_all || self.allowed_namespaces.contains(namespace)
    }
}

/// Shows the setting like `edge/wildcard for blog,shop`.
impl fmt::Display for DefaultCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut allowed: Vec<&str> = self.allowed_namespaces.iter().map(Name::as_str).collect();
        allowed.extend(self.allows_all.then_some("*"));
        write!(
            formatter,
            "{}/{} for {}",
            self.namespace,
            self.secret,
            allowed.join(",")
        )
    }
}
