//! Certificates that the cluster obtains for Ingresses and listeners. See `docs/reference/ingress/dns-challenge.md`.

use gantry_kube_objects::Json;
use gantry_model::spec::{ACME_DIRECTORY, Acme, AcmeDns, HostPattern, IngressTls};
use gantry_model::{Name, NameError};
use serde_json::Value;

const CONTACT: &str = "gantry.io/acme";
const DIRECTORY: &str = "gantry.io/acme-directory";
pub(crate) const DNS_SECRET: &str = "gantry.io/acme-dns";

pub(crate) const KEYS: [&str; 3] = [CONTACT, DIRECTORY, DNS_SECRET];

/// Returns whether the annotations of an Ingress, or the TLS options of a listener, ask for certificates.
pub(crate) fn is_requested(options: &Value) -> bool {
    KEYS.iter().any(|key| options.get(key).is_some())
}

/// Why the cluster cannot obtain the certificate that an Ingress or a listener asks for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AcmeError {
    #[error("{CONTACT} must be an email address")]
    Contact,
    #[error("{DIRECTORY} must be an HTTPS URL")]
    Directory,
    #[error("{DNS_SECRET}: {0}")]
    SecretName(NameError),
    #[error("a wildcard needs {DNS_SECRET}")]
    WildcardWithoutDns,
    #[error("a listener needs {DNS_SECRET}")]
    ListenerWithoutDns,
    #[error("only the listeners of a Gateway can use ACME")]
    NotAGateway,
    #[error("{CONTACT} needs a host name")]
    NoHost,
    #[error("{0} is too long for the name of its Secret")]
    DomainTooLong(String),
}

/// Returns the certificate that the options describe for a host, or why they are invalid.
pub(crate) fn certificate(options: &Value, host: &HostPattern) -> Result<IngressTls, AcmeError> {
    let option = |key: &str| options.get(key).map(|value| value.text("").trim());
    let email = option(CONTACT).filter(|email| email.contains('@'));
    let email = email.ok_or(AcmeError::Contact)?;
    let directory = option(DIRECTORY).unwrap_or(ACME_DIRECTORY);
    if !directory.starts_with("https://") {
        return Err(AcmeError::Directory);
    }
    let secret = option(DNS_SECRET).map(Name::new).transpose();
    let secret = secret.map_err(AcmeError::SecretName)?;
    let domain = match host {
        HostPattern::Exact(name) => name.clone(),
        HostPattern::Wildcard(parent) | HostPattern::Suffix(parent) if secret.is_some() => format!("*.{parent}"),
        HostPattern::Wildcard(_) | HostPattern::Suffix(_) => return Err(AcmeError::WildcardWithoutDns),
        HostPattern::Any => return Err(AcmeError::NoHost),
    };
    let acme = Acme {
        directory: directory.to_string(),
        email: Some(email.to_string()),
        dns: secret.map(|secret| AcmeDns {
            secret,
            domain: domain.clone(),
        }),
    };
    IngressTls::issued(&domain, acme).map_err(|_| AcmeError::DomainTooLong(domain))
}
