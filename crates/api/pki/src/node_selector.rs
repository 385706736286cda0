//! Names a node in the certificate chain of a Docker client.
//!
//! That chain is the only setting of a Docker context that reaches the server on every connection: hijacked requests omit the base path,
//! and headers cannot be set per context.
//!
//! **Invariant:** a selector grants nothing. It is self-signed by a discarded key, and TLS ignores it when it verifies the chain.

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

use crate::PkiError;
use crate::peer::parse;

/// The organizational unit of a selector, whose common name is the node.
const UNIT: &str = "gantry-docker-node";

/// Returns a certificate in PEM that selects a node if it follows a client's own certificates.
///
/// # Errors
/// Fails if the cryptographic library fails.
pub fn node_selector(node: &str) -> Result<String, PkiError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(PkiError::GenerateKey)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationalUnitName, UNIT);
    params.distinguished_name.push(DnType::CommonName, node);
    let certificate = params.self_signed(&key).map_err(|source| PkiError::Sign {
        subject: format!("node {node}"),
        source,
    })?;
    Ok(certificate.pem())
}

/// Returns the node that a certificate selects; `None` if it is no selector.
#[must_use]
pub fn selected_node(der: &[u8]) -> Option<String> {
    let certificate = parse(der).ok()?;
    let subject = certificate.subject();
    let unit = subject.iter_organizational_unit().next()?.as_str().ok()?;
    let node = subject.iter_common_name().next()?.as_str().ok()?;
    (unit == UNIT).then(|| node.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Peer, certificate_der};

    #[test]
    fn a_selector_names_a_node_and_is_no_identity() {
        let der = certificate_der(&node_selector("alpha").unwrap()).unwrap();
        assert_eq!(selected_node(&der).as_deref(), Some("alpha"));
        assert!(Peer::from_der(&der).is_err());
    }
}
