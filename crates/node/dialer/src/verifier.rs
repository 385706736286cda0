//! Verifies the certificate of a server that a user has named, such as a webhook or the backend of a route.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::extensions::GeneralName;

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> =
    LazyLock::new(|| roots(rustls_native_certs::load_native_certs().certs));

/// The subject alternative names of a certificate (RFC 5280, 4.2.1.6).
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AltNames {
    /// Host names in lower case, which may start with `*.`.
    pub hosts: Vec<String>,
    /// URIs, such as SPIFFE IDs.
    pub uris: Vec<String>,
}

impl AltNames {
    /// Reads the names of a DER certificate. An invalid certificate has none.
    #[must_use]
    pub fn of(certificate: &[u8]) -> Self {
        let mut names = Self::default();
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
            return names;
        };
        let extension = parsed.subject_alternative_name().ok().flatten();
        for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::DNSName(host) => names.hosts.push(host.to_ascii_lowercase()),
                GeneralName::URI(uri) => names.uris.push((*uri).to_string()),
                _ => {}
            }
        }
        names
    }

    /// Returns whether a name is `host`, or a wildcard for its first label.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let is_match = |name: &String| name == host || (parent.is_some() && name.strip_prefix("*.") == parent);
        self.hosts.iter().any(is_match)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.hosts.iter().any(|host| other.covers(host))
            || other.hosts.iter().any(|host| self.covers(host))
            || self.uris.iter().any(|uri| other.uris.contains(uri))
    }
}

/// Like Go, and unlike `webpki`, this accepts a server that presents a certificate of the bundle itself, even if that is marked as a
/// CA. `openssl req -x509` makes such certificates. Only their validity period and name are checked.
#[derive(Debug)]
pub struct ServerVerifier {
    /// `None` accepts every server.
    roots: Option<Arc<RootCertStore>>,
    bundle: Vec<CertificateDer<'static>>,
    names: AltNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    /// Trusts the system's CAs, which are read from disk once per process.
    #[must_use]
    pub fn system() -> Self {
        Self {
            roots: Some(Arc::clone(&SYSTEM_ROOTS)),
            ..Self::insecure()
        }
    }

    /// Trusts the certificates of a PEM bundle. Returns `None` if it has no valid one.
    #[must_use]
    pub fn of_bundle(pem: &[u8]) -> Option<Self> {
        let bundle: Vec<_> = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let roots = roots(bundle.clone());
        (!roots.is_empty()).then(|| Self {
            roots: Some(roots),
            bundle,
            ..Self::insecure()
        })
    }

    /// Accepts every server, also one with an X.509 version 1 certificate, which `webpki` cannot read.
    #[must_use]
    pub fn insecure() -> Self {
        Self {
            roots: None,
            bundle: Vec::new(),
            names: AltNames::default(),
            algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
        }
    }

    /// Requires one of these names instead of the server name, unless there are none.
    #[must_use]
    pub fn with_names(self, names: AltNames) -> Self {
        Self { names, ..self }
    }
}

fn roots(certificates: Vec<CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Arc::new(roots)
}

fn verify_period(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let period = parsed.validity();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < period.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > period.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(leaf)?;
        if self.bundle.iter().any(|certificate| certificate[..] == leaf[..]) {
            verify_period(leaf, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)?;
        }
        if self.names == AltNames::default() {
            verify_server_name(&parsed, name)?;
        } else if !self.names.overlaps(&AltNames::of(leaf)) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_one_label() {
        let names = AltNames {
            hosts: vec!["a.test".into(), "*.b.test".into()],
            uris: Vec::new(),
        };
        for (host, expected) in [
            ("a.test", true),
            ("x.a.test", false),
            ("x.b.test", true),
            ("b.test", false),
            ("y.x.b.test", false),
            ("test", false),
        ] {
            assert_eq!(names.covers(host), expected, "{host}");
        }
    }
}
