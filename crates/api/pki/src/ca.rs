//! The cluster CA.

use std::time::Duration;

use gantry_env::Env;
use gantry_model::cluster_network::{API_ADDRESS, API_NAMES};
use gantry_model::object::{CaRotation, ClusterRecord, Role, RootCertificate};
use gantry_model::{DurationMs, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256, SanType,
    SerialNumber,
};
use rustls_pki_types::{CertificateSigningRequestDer, ServerName};

use crate::{
    AGENT_NAME, CaDigest, Identity, KeyRequest, MEMBER_DOMAIN, PkiError, SERVER_NAME, certificate_der, member_name,
};

/// Lifetime of the CA certificate: 20 years, like Swarm's root.
pub const CA_LIFETIME: DurationMs = DurationMs::secs(20 * 365 * 24 * 3600);

/// Certificates are backdated by this much, so that a member whose clock is behind accepts them.
pub const CLOCK_SKEW_MAX: DurationMs = DurationMs::secs(3600);

/// Bytes of a serial number; RFC 5280 (4.1.2.2) allows 20.
const SERIAL_BYTES: usize = 16;

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period.
    pub not_before: Timestamp,
    /// End of the period.
    pub not_after: Timestamp,
}

impl Validity {
    /// Returns the validity of the first certificate in a PEM text, regardless of its issuer.
    ///
    /// # Errors
    /// Fails if the text has no certificate.
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        let (not_before, not_after) = crate::peer::validity(&crate::certificate_der(pem)?)?;
        Ok(Self { not_before, not_after })
    }

    /// Returns a period from shortly before `now` until `lifetime` after it, capped at the CA's lifetime.
    #[must_use]
    pub fn starting(now: Timestamp, lifetime: DurationMs) -> Self {
        Self {
            not_before: Timestamp(now.0.saturating_sub(CLOCK_SKEW_MAX.0)),
            not_after: now.after(lifetime.min(CA_LIFETIME)),
        }
    }
}

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The role that the certificate grants.
    pub role: Role,
    /// The member's id as text, which becomes part of a DNS name.
    pub id: String,
}

/// A CA certificate and its key.
pub struct CertificateAuthority {
    certificate_pem: String,
    digest: CaDigest,
    issuer: Issuer<'static, KeyPair>,
    /// Follows each signed certificate; empty outside a rotation.
    cross_signed_pem: String,
    /// The roots that an issued identity trusts.
    trusted_pem: String,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "CertificateAuthority({})", self.digest)
    }
}

impl CertificateAuthority {
    /// Generates an ECDSA P-256 CA that is valid for [`CA_LIFETIME`].
    ///
    /// # Errors
    /// Fails if the cryptographic library fails.
    pub fn generate(cluster_name: &str, env: &dyn Env) -> Result<Self, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(PkiError::GenerateKey)?;
        let certificate = ca_params(cluster_name, env).self_signed(&key).map_err(ca_error)?;
        Self::with_key(certificate.pem(), key)
    }

    /// Generates the CA that replaces this one, and cross-signs it.
    ///
    /// # Errors
    /// Fails if the cryptographic library fails.
    pub fn start_rotation(&self, cluster_name: &str, env: &dyn Env) -> Result<CaRotation, PkiError> {
        // Verifiers find the issuer of a certificate by its name, so the two roots must not share one.
        let name = format!("{cluster_name} {:016x}", env.random_u64());
        let next = Self::generate(&name, env)?;
        let mut params = ca_params(&name, env);
        params.use_authority_key_identifier_extension = true;
        let cross_signed = params.signed_by(next.issuer.key(), &self.issuer).map_err(ca_error)?;
        Ok(CaRotation {
            root: next.to_root(),
            cross_signed_pem: cross_signed.pem(),
            started_at: env.now(),
            signs_members: false,
        })
    }

    /// Loads the CA that currently signs the certificates of a role.
    ///
    /// # Errors
    /// Fails if the certificate or key is corrupt.
    pub fn signer(cluster: &ClusterRecord, role: Role) -> Result<Self, PkiError> {
        let rotation = cluster.keys.rotation_for(role);
        Ok(Self {
            cross_signed_pem: rotation.map(|next| next.cross_signed_pem.clone()).unwrap_or_default(),
            trusted_pem: cluster.trusted_pem(),
            ..Self::load(rotation.map_or(&cluster.root, |next| &next.root))?
        })
    }

    /// Loads a stored CA.
    ///
    /// # Errors
    /// Fails if the certificate or key is corrupt.
    pub fn load(root: &RootCertificate) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(&root.key_pem).map_err(PkiError::LoadCa)?;
        Self::with_key(root.certificate_pem.clone(), key)
    }

    // The issuer is always parsed from the certificate, so a loaded CA signs exactly like a new one.
    fn with_key(certificate_pem: String, key: KeyPair) -> Result<Self, PkiError> {
        let der = certificate_der(&certificate_pem)?;
        Ok(Self {
            digest: CaDigest::of(&der),
            issuer: Issuer::from_ca_cert_der(&der, key).map_err(PkiError::LoadCa)?,
            cross_signed_pem: String::new(),
            trusted_pem: certificate_pem.clone(),
            certificate_pem,
        })
    }

    /// Returns the stored form of the CA.
    #[must_use]
    pub fn to_root(&self) -> RootCertificate {
        RootCertificate {
            certificate_pem: self.certificate_pem.clone(),
            key_pem: self.issuer.key().serialize_pem(),
        }
    }

    /// Returns the CA certificate.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the SHA-256 of the CA certificate, which join tokens use to pin it.
    #[must_use]
    pub const fn digest(&self) -> CaDigest {
        self.digest
    }

    /// Signs the public key of a CSR and ignores the rest of the request.
    ///
    /// # Errors
    /// Fails if the CSR is malformed, is not signed by its own key, or its key is not ECDSA P-256. That of a user may also be RSA.
    pub fn sign(
        &self,
        csr_der: &[u8],
        subject: &Subject,
        validity: Validity,
        env: &dyn Env,
    ) -> Result<String, PkiError> {
        self.sign_for_hosts(csr_der, subject, &[], validity, env)
    }

    /// Like [`CertificateAuthority::sign`], with additional names and addresses by which external clients reach the member.
    ///
    /// # Errors
    /// As for [`CertificateAuthority::sign`], and if a host name is invalid or reserved for members.
    pub fn sign_for_hosts(
        &self,
        csr_der: &[u8],
        subject: &Subject,
        hosts: &[String],
        validity: Validity,
        env: &dyn Env,
    ) -> Result<String, PkiError> {
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr_der))
            .map_err(PkiError::Request)?;
        let algorithm = request.public_key.algorithm();
        if algorithm != &PKCS_ECDSA_P256_SHA256 && (subject.role != Role::User || algorithm != &PKCS_RSA_SHA256) {
            return Err(PkiError::RequestKey);
        }
        let sign_error = |source| PkiError::Sign {
            subject: format!("{} {}", subject.role, subject.id),
            source,
        };
        let mut params = member_params(subject, validity, env).map_err(sign_error)?;
        for host in hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        let certificate = params
            .signed_by(&request.public_key, &self.issuer)
            .map_err(sign_error)?;
        Ok(format!("{}{}", certificate.pem(), self.cross_signed_pem))
    }

    /// Generates a key and its certificate, for a member created in the process that holds the CA.
    ///
    /// # Errors
    /// Fails if the cryptographic library fails.
    pub fn issue(&self, subject: &Subject, validity: Validity, env: &dyn Env) -> Result<Identity, PkiError> {
        self.issue_for_hosts(subject, &[], validity, env)
    }

    /// Like [`CertificateAuthority::issue`], with the additional hosts of [`CertificateAuthority::sign_for_hosts`].
    ///
    /// # Errors
    /// As for [`CertificateAuthority::sign_for_hosts`].
    pub fn issue_for_hosts(
        &self,
        subject: &Subject,
        hosts: &[String],
        validity: Validity,
        env: &dyn Env,
    ) -> Result<Identity, PkiError> {
        let request = KeyRequest::generate()?;
        let certificate_pem = self.sign_for_hosts(&request.csr_der, subject, hosts, validity, env)?;
        request.into_identity(&certificate_pem, &self.trusted_pem)
    }
}

/// Returns whether the host may appear in a certificate.
#[must_use]
pub fn is_host_name(host: &str) -> bool {
    host_name(host).is_ok()
}

/// Parses an IP address or DNS name. Names under `.gantry` identify members and cannot be requested.
fn host_name(host: &str) -> Result<SanType, PkiError> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    let name = host.to_ascii_lowercase();
    let invalid = || PkiError::HostName(host.to_string());
    if name == MEMBER_DOMAIN
        || name.ends_with(&format!(".{MEMBER_DOMAIN}"))
        || ServerName::try_from(name.as_str()).is_err()
    {
        return Err(invalid());
    }
    name.try_into().map(SanType::DnsName).map_err(|_| invalid())
}

fn base_params(env: &dyn Env, validity: Validity) -> CertificateParams {
    let mut serial = [0; SERIAL_BYTES];
    env.fill_random(&mut serial);
    // The serial must be positive (RFC 5280) and non-zero.
    serial[0] = serial[0] & 0x7f | 0x40;
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_millis(validity.not_before.0);
    params.not_after = epoch + Duration::from_millis(validity.not_after.0);
    params
}

fn ca_params(name: &str, env: &dyn Env) -> CertificateParams {
    let mut params = base_params(env, Validity::starting(env.now(), CA_LIFETIME));
    params
        .distinguished_name
        .push(DnType::CommonName, format!("gantry cluster {name}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn ca_error(source: rcgen::Error) -> PkiError {
    PkiError::Sign {
        subject: "the cluster CA".to_string(),
        source,
    }
}

fn member_params(subject: &Subject, validity: Validity, env: &dyn Env) -> Result<CertificateParams, rcgen::Error> {
    let mut params = base_params(env, validity);
    params.distinguished_name.push(DnType::CommonName, subject.id.as_str());
    params
        .distinguished_name
        .push(DnType::OrganizationName, subject.role.as_str());
    let mut names = vec![member_name(subject.role, &subject.id)];
    match subject.role {
        Role::Server => {
            names.extend([SERVER_NAME].into_iter().chain(API_NAMES).map(str::to_string));
            params.subject_alt_names.push(SanType::IpAddress(API_ADDRESS.into()));
        }
        Role::Agent => names.push(AGENT_NAME.to_string()),
        Role::Admin | Role::User => {}
    }
    for name in names {
        params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
    }
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peer;
    use gantry_env::System;
    use x509_parser::extensions::GeneralName;

    fn subject(role: Role) -> Subject {
        Subject {
            role,
            id: "0123456789abc".to_string(),
        }
    }

    #[test]
    fn certificate_identifies_its_subject_and_is_signed_by_the_ca() {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        for role in Role::ALL {
            let validity = Validity::starting(System.now(), DurationMs::secs(60));
            let identity = ca.issue(&subject(role), validity, &System).expect("a certificate");
            let der = certificate_der(&identity.cert_pem).expect("a certificate");
            let peer = Peer::from_der(&der).expect("a member");
            assert_eq!((peer.role, peer.id.as_str()), (role, "0123456789abc"));
            assert_eq!(peer.not_after.0 / 1000, validity.not_after.0 / 1000);
            let root = certificate_der(&identity.ca_pem).expect("a certificate");
            let (_, root) = x509_parser::parse_x509_certificate(&root).expect("parse CA certificate");
            let (_, leaf) = x509_parser::parse_x509_certificate(&der).expect("parse member certificate");
            leaf.verify_signature(Some(root.public_key()))
                .expect("signed by the CA");
            assert_eq!(leaf.issuer(), root.subject());
            assert!(!leaf.is_ca());
        }
    }

    #[test]
    fn loaded_ca_signs_with_the_same_key() {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        let loaded = CertificateAuthority::load(&ca.to_root()).expect("load CA");
        assert_eq!(loaded.digest(), ca.digest());
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        let identity = loaded
            .issue(&subject(Role::Agent), validity, &System)
            .expect("a certificate");
        let root = certificate_der(ca.certificate_pem()).expect("a certificate");
        let leaf = certificate_der(&identity.cert_pem).expect("a certificate");
        let (_, root) = x509_parser::parse_x509_certificate(&root).expect("parse CA certificate");
        let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).expect("parse member certificate");
        leaf.verify_signature(Some(root.public_key()))
            .expect("signed by the same key");
    }

    #[test]
    fn extra_hosts_are_included_and_member_names_are_rejected() {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        let issue = |hosts: &[&str]| {
            let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
            ca.issue_for_hosts(&subject(Role::Server), &hosts, validity, &System)
        };
        let identity = issue(&["10.0.0.1", "Alpha.example.org", "fd00::1"]).expect("a certificate");
        let names = identity.names().expect("a certificate");
        for host in ["10.0.0.1", "alpha.example.org", "fd00::1", SERVER_NAME] {
            assert!(names.iter().any(|name| name == host), "{host}: {names:?}");
        }
        for host in ["server.gantry", "x.SERVER.gantry", "gantry", "a b", "", "a/b"] {
            assert!(matches!(issue(&[host]), Err(PkiError::HostName(_))), "{host}");
        }
    }

    #[test]
    fn csr_with_an_invalid_signature_is_rejected() {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        let mut csr = KeyRequest::generate().expect("a request").csr_der;
        let last = csr.len() - 1;
        csr[last] ^= 1;
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        assert!(matches!(
            ca.sign(&csr, &subject(Role::Agent), validity, &System),
            Err(PkiError::Request(_))
        ));
    }

    #[test]
    fn requested_subject_and_names_are_ignored() {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut requested = CertificateParams::new(vec!["server.gantry".to_string()]).expect("a name");
        requested.distinguished_name.push(DnType::OrganizationName, "server");
        let csr = requested.serialize_request(&key).expect("a request");
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        let pem = ca
            .sign(csr.der(), &subject(Role::Agent), validity, &System)
            .expect("a certificate");
        let der = certificate_der(&pem).expect("a certificate");
        assert_eq!(Peer::from_der(&der).expect("a member").role, Role::Agent);
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).expect("a certificate");
        let names = parsed.subject_alternative_name().expect("well-formed").expect("names");
        let expected = ["0123456789abc.agent.gantry", AGENT_NAME].map(GeneralName::DNSName);
        assert_eq!(names.value.general_names, expected);
    }
}
