//! Proves that a certificate request comes from the holder of an earlier certificate, which TLS no longer accepts because of its dates.
//!
//! The proof is a second CSR, signed with the earlier key, whose common name is the SHA-256 of the request.

use data_encoding::HEXLOWER;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use sha2::{Digest, Sha256};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use crate::peer::{parse, public_key};
use crate::{Identity, Peer, PkiError, certificate_der, certificates_der};

fn digest(csr_der: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(csr_der))
}

impl Identity {
    /// Returns the proof that this identity makes the request.
    ///
    /// # Errors
    /// Fails if the key is corrupt.
    pub fn endorse(&self, csr_der: &[u8]) -> Result<Vec<u8>, PkiError> {
        let key = KeyPair::from_pem(&self.key_pem).map_err(PkiError::Request)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, digest(csr_der));
        Ok(params
            .serialize_request(&key)
            .map_err(PkiError::Request)?
            .der()
            .to_vec())
    }
}

/// Returns the subject of a certificate if one of the roots issued it and its key has endorsed the request. Ignores its dates.
#[must_use]
pub fn endorser(roots_pem: &str, certificate_pem: &str, proof_der: &[u8], csr_der: &[u8]) -> Option<Peer> {
    let der = certificate_der(certificate_pem).ok()?;
    let certificate = parse(&der).ok()?;
    let roots = certificates_der(roots_pem).ok()?;
    let is_issued = roots
        .iter()
        .any(|root| parse(root).is_ok_and(|root| certificate.verify_signature(Some(root.public_key())).is_ok()));
    let (_, proof) = X509CertificationRequest::from_der(proof_der).ok()?;
    let content = &proof.certification_request_info;
    let name = content.subject.iter_common_name().next()?.as_str().ok()?;
    let is_endorsed = proof.verify_signature().is_ok()
        && content.subject_pki.subject_public_key.data[..] == public_key(&der).ok()?[..]
        && name == digest(csr_der);
    Peer::from_der(&der).ok().filter(|_| is_issued && is_endorsed)
}

#[cfg(test)]
mod tests {
    use gantry_env::System;
    use gantry_model::object::Role;
    use gantry_model::{DurationMs, Timestamp};

    use super::*;
    use crate::{CertificateAuthority, Subject, Validity};

    #[test]
    fn only_the_holder_of_a_cluster_certificate_endorses_a_request() {
        let [ca, foreign] = ["a", "a"].map(|name| CertificateAuthority::generate(name, &System).unwrap());
        let subject = Subject {
            role: Role::Agent,
            id: "node".to_string(),
        };
        let expired = Validity::starting(Timestamp(10_000_000), DurationMs::secs(60));
        let [own, other, forged] = [&ca, &ca, &foreign].map(|ca| ca.issue(&subject, expired, &System).unwrap());
        let check = |certificate: &Identity, key: &Identity, csr: &[u8]| {
            let proof = key.endorse(b"request").unwrap();
            endorser(ca.certificate_pem(), &certificate.cert_pem, &proof, csr).map(|peer| peer.id)
        };
        assert_eq!(check(&own, &own, b"request").as_deref(), Some("node"));
        assert_eq!(check(&own, &other, b"request"), None, "another key");
        assert_eq!(check(&own, &own, b"another"), None, "another request");
        assert_eq!(check(&forged, &forged, b"request"), None, "another CA");
    }
}
