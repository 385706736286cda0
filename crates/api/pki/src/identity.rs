//! A member's key and certificates, and their storage on disk.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use gantry_env::{WriteOptions, read_checksummed, with_checksum, write_atomic};
use gantry_model::object::Role;

use crate::{CaDigest, Peer, PkiError, certificate_der, certificates_der, private_key_der};

/// The identity file: certificate, private key and trusted roots as PEM blocks. It is a single file so that a crash
/// never leaves a mismatched key and certificate.
pub const IDENTITY_FILE: &str = "identity.pem";

const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const KEY_BEGIN: &str = "-----BEGIN PRIVATE KEY-----";

/// The identity of this process.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The trusted roots: the CA certificate, and during a rotation the new one after it.
    pub ca_pem: String,
    /// The member's certificate; during a rotation it may be followed by the cross-signed certificate of its issuer.
    pub cert_pem: String,
    /// The member's private key.
    pub key_pem: String,
    /// The role that the certificate grants.
    pub role: Role,
    /// The member's id as text.
    pub id: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Identity({} {})", self.role, self.id)
    }
}

impl Identity {
    /// Reads `identity.pem` from a directory.
    ///
    /// # Errors
    /// Fails if the file is missing or corrupt.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let path = dir.join(IDENTITY_FILE);
        let identity = match fs::read_to_string(&path) {
            Ok(text) => Self::parse(&text)?,
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => return Err(PkiError::NotText { path }),
            Err(source) => return Err(PkiError::Read { path, source }),
        };
        if !matches!(identity.role, Role::Server | Role::Agent) {
            return Ok(identity);
        }
        let verified = read_checksummed(&path).map_err(|source| PkiError::Read { path, source })?;
        Self::parse(&String::from_utf8_lossy(&verified))
    }

    /// Returns whether the directory contains an identity.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(IDENTITY_FILE).exists()
    }

    /// Atomically writes `identity.pem`, readable only by its owner, and creates the directory if needed.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, dir: &Path) -> Result<(), PkiError> {
        let path = dir.join(IDENTITY_FILE);
        let options = match self.role {
            Role::Server | Role::Agent => WriteOptions::PRIVATE,
            // Several commands may use one context at the same time.
            Role::Admin | Role::User => WriteOptions::PRIVATE.concurrent(),
        };
        // A damaged key or root can still parse, and would only show as failed handshakes of an unattended machine.
        let content = match self.role {
            Role::Server | Role::Agent => with_checksum(self.to_text().as_bytes()),
            Role::Admin | Role::User => self.to_text().into_bytes(),
        };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let written = created.and_then(|()| write_atomic(&path, &content, options));
        written.map_err(|source| PkiError::Write { path, source })
    }

    /// Parses the content of an identity file.
    ///
    /// # Errors
    /// Fails if a part is missing or corrupt.
    pub fn parse(text: &str) -> Result<Self, PkiError> {
        let key = text.find(KEY_BEGIN).ok_or(PkiError::Pem { what: "private key" })?;
        let (own, rest) = text.split_at(key);
        let ca = rest.find(CERTIFICATE_BEGIN);
        let (key, ca) = rest.split_at(ca.ok_or(PkiError::Pem { what: "CA certificate" })?);
        private_key_der(key)?;
        certificates_der(ca)?;
        let peer = Peer::from_der(&certificate_der(own)?)?;
        Ok(Self {
            ca_pem: ca.to_string(),
            cert_pem: own.to_string(),
            key_pem: key.to_string(),
            role: peer.role,
            id: peer.id,
        })
    }

    /// Returns the content of the identity file.
    #[must_use]
    pub fn to_text(&self) -> String {
        [&self.cert_pem, &self.key_pem, &self.ca_pem]
            .map(|pem| format!("{}\n", pem.trim_end()))
            .concat()
    }

    /// Returns the certificate's subject and validity.
    ///
    /// # Errors
    /// Fails if the certificate is corrupt.
    pub fn peer(&self) -> Result<Peer, PkiError> {
        Peer::from_der(&certificate_der(&self.cert_pem)?)
    }

    /// Returns the names and addresses for which the certificate is valid.
    ///
    /// # Errors
    /// Fails if the certificate is corrupt.
    pub fn names(&self) -> Result<Vec<String>, PkiError> {
        crate::peer::names(&certificate_der(&self.cert_pem)?)
    }

    /// Returns the digest of the CA certificate.
    ///
    /// # Errors
    /// Fails if the CA certificate is corrupt.
    pub fn ca_digest(&self) -> Result<CaDigest, PkiError> {
        CaDigest::from_pem(&self.ca_pem)
    }

    /// Returns the digests of the trusted roots. There are two during a CA rotation.
    ///
    /// # Errors
    /// Fails if a certificate is corrupt.
    pub fn roots(&self) -> Result<Vec<CaDigest>, PkiError> {
        let roots = certificates_der(&self.ca_pem)?;
        Ok(roots.iter().map(|root| CaDigest::of(root)).collect())
    }

    /// Returns the digest of the trusted root that issued the certificate.
    ///
    /// # Errors
    /// Fails if there is none, or a certificate is corrupt.
    pub fn issuer(&self) -> Result<CaDigest, PkiError> {
        let own = certificate_der(&self.cert_pem)?;
        for root in certificates_der(&self.ca_pem)? {
            if crate::peer::names_issuer(&own, &root)? {
                return Ok(CaDigest::of(&root));
            }
        }
        Err(PkiError::Foreign("trusted issuer"))
    }

    /// Returns this identity with other trusted roots. A cross-signed certificate is dropped together with the old root.
    ///
    /// # Errors
    /// Fails if the roots do not include the issuer of the certificate.
    pub fn with_roots(&self, ca_pem: &str) -> Result<Self, PkiError> {
        let mut changed = Self {
            ca_pem: ca_pem.to_string(),
            ..self.clone()
        };
        if changed.issuer()? == changed.ca_digest()?
            && let Some((second, _)) = self.cert_pem.match_indices(CERTIFICATE_BEGIN).nth(1)
        {
            changed.cert_pem.truncate(second);
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateAuthority, Subject, Validity};
    use gantry_env::{Env, System};
    use gantry_model::DurationMs;
    use std::os::unix::fs::PermissionsExt;

    fn identity() -> Identity {
        let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
        let subject = Subject {
            role: Role::Agent,
            id: "0123456789abc".to_string(),
        };
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        ca.issue(&subject, validity, &System).expect("an identity")
    }

    #[test]
    fn identity_round_trips_with_private_permissions() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let nested = dir.path().join("deep/inside");
        assert!(!Identity::exists(&nested));
        let first = identity();
        first.save(&nested).expect("saved");
        let second = identity();
        second.save(&nested).expect("replaced");
        let loaded = Identity::load(&nested).expect("loaded");
        assert_eq!((loaded.role, &loaded.id), (second.role, &second.id));
        for (left, right) in [
            (&loaded.cert_pem, &second.cert_pem),
            (&loaded.key_pem, &second.key_pem),
            (&loaded.ca_pem, &second.ca_pem),
        ] {
            assert_eq!(left.replace('\r', "").trim_end(), right.replace('\r', "").trim_end());
        }
        let mode = |path: &Path| fs::metadata(path).expect("file exists").permissions().mode() & 0o777;
        assert_eq!((mode(&nested), mode(&nested.join(IDENTITY_FILE))), (0o700, 0o600));
    }

    #[test]
    fn missing_or_truncated_identity_fails_to_load() {
        let dir = tempfile::tempdir().expect("create temp dir");
        assert!(matches!(Identity::load(dir.path()), Err(PkiError::Read { .. })));
        identity().save(dir.path()).expect("saved");
        let path = dir.path().join(IDENTITY_FILE);
        let text = fs::read_to_string(&path).expect("file exists");
        let key = text.find("-----BEGIN PRIVATE").expect("a key");
        for length in [0, 10, key, key + 40, text.len() - 40] {
            fs::write(&path, &text[..length]).expect("truncate file");
            assert!(Identity::load(dir.path()).is_err(), "truncated at {length}");
        }
    }
}
