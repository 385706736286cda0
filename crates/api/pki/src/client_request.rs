//! A certificate signing request that names a user, in the form of Kubernetes.

use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

use crate::PkiError;

/// A request whose signature has not been verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientRequest {
    /// The request in DER.
    pub der: Vec<u8>,
    /// The common name of its subject.
    pub user: String,
    /// The organizations of its subject.
    pub groups: Vec<String>,
}

impl ClientRequest {
    /// Parses the first request in a PEM text.
    ///
    /// # Errors
    /// Fails if there is none, or it is malformed.
    pub fn from_pem(pem: &[u8]) -> Result<Self, PkiError> {
        let missing = || PkiError::Pem {
            what: "valid certificate request",
        };
        let der = CertificateSigningRequestDer::from_pem_slice(pem).map_err(|_| missing())?;
        let (_, request) = X509CertificationRequest::from_der(der.as_ref()).map_err(|_| missing())?;
        let subject = &request.certification_request_info.subject;
        Ok(Self {
            der: der.as_ref().to_vec(),
            user: subject.iter_common_name().next().map(text).unwrap_or_default(),
            groups: subject.iter_organization().map(text).collect(),
        })
    }
}

fn text(attribute: &AttributeTypeAndValue<'_>) -> String {
    attribute.as_str().unwrap_or_default().to_string()
}
