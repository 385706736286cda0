//! The certificate with which servers vouch for the user of a request that they pass to an aggregated API server.
//!
//! **Invariant:** it is its own CA, so no certificate that the cluster CA issues can pass for it.
//! **Invariant:** it is a function of the cluster's root. Ed25519 signatures are deterministic, so every server derives the same bytes,
//! nothing more is stored, and a CA rotation replaces it.

use std::time::Duration;

use gantry_model::object::RootCertificate;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, SerialNumber,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sha2::{Digest, Sha256};

use crate::{PkiError, Validity};

/// What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A self-signed client certificate and its key.
pub struct FrontProxy {
    /// The certificate, for the servers that verify it.
    pub certificate_pem: String,
    /// The same certificate.
    pub certificate: CertificateDer<'static>,
    /// Its private key.
    pub key: PrivatePkcs8KeyDer<'static>,
}

impl FrontProxy {
    /// The common name of the certificate.
    pub const NAME: &'static str = "front-proxy-client";

    /// Derives the certificate, which is valid as long as the root is.
    ///
    /// # Errors
    /// Fails if the root is corrupt.
    pub fn derive(root: &RootCertificate) -> Result<Self, PkiError> {
        let seed = Sha256::digest(format!("gantry front proxy\n{}", root.key_pem));
        let key = PrivatePkcs8KeyDer::from([KEY_PREFIX, &seed[..]].concat());
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519).map_err(PkiError::GenerateKey)?;
        let validity = Validity::from_pem(&root.certificate_pem)?;
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let mut params = CertificateParams::default();
        params.serial_number = Some(SerialNumber::from(validity.not_before.0 | 1));
        params.not_before = epoch + Duration::from_millis(validity.not_before.0);
        params.not_after = epoch + Duration::from_millis(validity.not_after.0);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, Self::NAME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.self_signed(&pair).map_err(|source| PkiError::Sign {
            subject: "the front proxy".to_string(),
            source,
        })?;
        Ok(Self {
            certificate_pem: certificate.pem(),
            certificate: certificate.der().clone(),
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use gantry_env::System;

    use super::*;
    use crate::{CertificateAuthority, Peer};

    #[test]
    fn the_certificate_depends_only_on_the_root_and_identifies_no_member() {
        let roots = ["a", "b"].map(|name| CertificateAuthority::generate(name, &System).unwrap().to_root());
        let derive = |index: usize| FrontProxy::derive(&roots[index]).unwrap();
        assert_eq!(derive(0).certificate_pem, derive(0).certificate_pem);
        assert_ne!(derive(0).key.secret_pkcs8_der(), derive(1).key.secret_pkcs8_der());
        assert!(Peer::from_der(&derive(0).certificate).is_err());
    }
}
