//! The identity that a certificate asserts.

use std::net::IpAddr;

use gantry_model::Timestamp;
use gantry_model::object::Role;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::PkiError;

/// The subject of a certificate that was already verified against the CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The role that the certificate grants.
    pub role: Role,
    /// The subject's id as text.
    pub id: String,
    /// Start of the validity period.
    pub not_before: Timestamp,
    /// End of the validity period.
    pub not_after: Timestamp,
}

impl Peer {
    /// Parses the subject of a certificate. Does not check trust, which TLS has already done.
    ///
    /// # Errors
    /// Fails if the input is not a certificate of the form that the CA issues.
    pub fn from_der(der: &[u8]) -> Result<Self, PkiError> {
        let certificate = parse(der)?;
        let subject = certificate.subject();
        let id = subject.iter_common_name().next().and_then(|name| name.as_str().ok());
        let role = subject.iter_organization().next().and_then(|name| name.as_str().ok());
        Ok(Self {
            role: role
                .and_then(|text| text.parse().ok())
                .ok_or(PkiError::Foreign("role"))?,
            id: id.ok_or(PkiError::Foreign("id"))?.to_string(),
            not_before: timestamp(certificate.validity().not_before),
            not_after: timestamp(certificate.validity().not_after),
        })
    }

    /// Returns whether the certificate is valid at this time.
    #[must_use]
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        (self.not_before..self.not_after).contains(&now)
    }

    /// For messages: `agent 0123456789abc`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{} {}", self.role, self.id)
    }
}

/// The raw public key that a certificate certifies.
pub(crate) fn public_key(der: &[u8]) -> Result<Vec<u8>, PkiError> {
    Ok(parse(der)?.public_key().subject_public_key.data.to_vec())
}

/// Returns whether a certificate names the other as its issuer. Does not verify the signature.
pub(crate) fn names_issuer(der: &[u8], issuer_der: &[u8]) -> Result<bool, PkiError> {
    let certificate = parse(der)?;
    let issuer = parse(issuer_der)?;
    Ok(certificate.issuer().as_raw() == issuer.subject().as_raw())
}

/// Returns the validity period of a certificate.
pub(crate) fn validity(der: &[u8]) -> Result<(Timestamp, Timestamp), PkiError> {
    let certificate = parse(der)?;
    let validity = certificate.validity();
    Ok((timestamp(validity.not_before), timestamp(validity.not_after)))
}

/// The names and addresses that a certificate is valid for.
pub(crate) fn names(der: &[u8]) -> Result<Vec<String>, PkiError> {
    let certificate = parse(der)?;
    let extension = certificate
        .subject_alternative_name()
        .map_err(|error| PkiError::Certificate(error.to_string()))?;
    let names = extension.map(|extension| extension.value.general_names.as_slice());
    Ok(names.unwrap_or_default().iter().filter_map(text_of).collect())
}

fn text_of(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_string()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes)
                .ok()
                .map(|bytes| IpAddr::from(bytes).to_string()),
            _ => <[u8; 16]>::try_from(*bytes)
                .ok()
                .map(|bytes| IpAddr::from(bytes).to_string()),
        },
        // Cluster certificates have no other name types.
        _ => None,
    }
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, PkiError> {
    x509_parser::parse_x509_certificate(der)
        .map(|(_, certificate)| certificate)
        .map_err(|error| PkiError::Certificate(error.to_string()))
}

fn timestamp(time: ASN1Time) -> Timestamp {
    Timestamp(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000))
}
