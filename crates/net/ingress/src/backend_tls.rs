//! TLS between the ingress and a backend.
//!
//! **Invariant:** two values are equal only if all their settings and secrets are. Connection pools are keyed by them, so a request
//! never uses a connection that was verified or authenticated differently.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use gantry_dialer::{AltNames, ServerVerifier};
use gantry_model::spec::{self, BackendTrust, SecretRef, SubjectAltName};
use gantry_model::{DataId, Name};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::certificates::{Certificate, LoadError, MissingSecret, secret};
use crate::snapshot::IngressSnapshot;

/// The size of a session cache with room for the tickets of one server name.
const SESSIONS: usize = 8;

/// Why the TLS settings of a backend are unusable. A [`Name`] is that of a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendTlsError {
    #[error("invalid TLS server name '{0}' of a backend")]
    ServerName(String),
    #[error(transparent)]
    ProtocolVersions(#[from] rustls::Error),
    #[error("client certificate {0}: {1}")]
    ClientCertificate(Name, LoadError),
    #[error("the CA bundle of a backend has no valid certificate")]
    EmptyBundle,
    #[error("CA secret {0}: {1}")]
    MissingCaSecret(Name, MissingSecret),
    #[error("CA secret {0}: no valid certificate")]
    EmptyCaSecret(Name),
}

/// The TLS settings of a backend.
pub(crate) struct BackendTls {
    /// The settings, and the version of the client certificate.
    key: (spec::BackendTls, Option<DataId>),
    server_name: Option<ServerName<'static>>,
    connector: TlsConnector,
}

impl BackendTls {
    /// Loads the settings. The backend's own client certificate replaces the gateway's.
    ///
    /// # Errors
    /// Fails if a name, a CA or the client certificate is unusable.
    pub(crate) fn new(
        spec: &spec::BackendTls,
        snapshot: &IngressSnapshot,
        gateway_certificate: Option<&SecretRef>,
    ) -> Result<Arc<Self>, BackendTlsError> {
        let server_name = spec
            .server_name
            .as_ref()
            .map(|name| ServerName::try_from(name.clone()).map_err(|_| BackendTlsError::ServerName(name.clone())));
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier(spec, snapshot)?));
        let identity = spec.client_certificate.as_ref().or(gateway_certificate);
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let certificate = Certificate::load(snapshot, identity, None)
                    .map_err(|cause| BackendTlsError::ClientCertificate(identity.source.clone(), cause))?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certificate.key)))
            }
        };
        config.resumption = Resumption::in_memory_sessions(SESSIONS);
        Ok(Arc::new(Self {
            key: (spec.clone(), identity.and_then(|identity| identity.id)),
            server_name: server_name.transpose()?,
            connector: TlsConnector::from(Arc::new(config)),
        }))
    }

    /// Performs the handshake, offering `alpn` if it is set. Without a server name, the certificate must have the replica's address.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        address: IpAddr,
        alpn: Option<&[u8]>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = self.server_name.clone().unwrap_or_else(|| address.into());
        let protocols = alpn.into_iter().map(<[u8]>::to_vec).collect();
        self.connector.with_alpn(protocols).connect(name, stream).await
    }
}

fn verifier(spec: &spec::BackendTls, snapshot: &IngressSnapshot) -> Result<ServerVerifier, BackendTlsError> {
    let verifier = match &spec.trust {
        BackendTrust::System => ServerVerifier::system(),
        BackendTrust::Unverified => ServerVerifier::insecure(),
        BackendTrust::Pem(pem) => ServerVerifier::of_bundle(pem.as_bytes()).ok_or(BackendTlsError::EmptyBundle)?,
        BackendTrust::Secret(reference) => {
            let record = secret(snapshot, reference)
                .map_err(|cause| BackendTlsError::MissingCaSecret(reference.source.clone(), cause))?;
            let authority = record.data.get("ca.crt");
            let pem = authority.map_or_else(|| record.bundle(), |pem| pem.0.clone());
            ServerVerifier::of_bundle(&pem).ok_or_else(|| BackendTlsError::EmptyCaSecret(reference.source.clone()))?
        }
    };
    let mut names = AltNames::default();
    for name in &spec.subject_alt_names {
        match name {
            SubjectAltName::Dns(host) => names.hosts.push(host.to_ascii_lowercase()),
            SubjectAltName::Uri(uri) => names.uris.push(uri.clone()),
        }
    }
    Ok(verifier.with_names(names))
}

impl PartialEq for BackendTls {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for BackendTls {}

impl Hash for BackendTls {
    /// Omits the CAs, which may be large.
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key.0.server_name.hash(state);
    }
}

impl fmt::Debug for BackendTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "BackendTls({:?})", self.server_name)
    }
}
