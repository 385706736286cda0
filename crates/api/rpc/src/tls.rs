//! TLS configuration: TLS 1.3 only, aws-lc-rs, no resumption. Uses HTTP/2, and servers also offer HTTP/1.1 for registry
//! clients.
//!
//! Without resumption, every connection presents and verifies certificates, so a replaced certificate takes effect
//! immediately.

use std::sync::Arc;

use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_pki::{CaDigest, Identity, PkiError, certificates_der, private_key_der};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    SupportedProtocolVersion,
};

const VERSIONS: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
const ALPN_HTTP1: &[u8] = b"http/1.1";
/// Offered by agents and by followers that relay their sessions, and never negotiated. It lets a server recognise them before the
/// handshake.
pub(crate) const ALPN_AGENT: &[u8] = b"gantry-agent";
/// Offered instead on the connection of a reverse tunnel, and never negotiated. Its bytes must not queue with those of sessions.
pub(crate) const ALPN_TUNNEL: &[u8] = b"gantry-tunnel";

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn roots(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

/// Presents the identity with its roots, so that a new member can pin one, and verifies the client certificate
/// if there is one.
pub(crate) fn server_config(identity: &Identity) -> Result<ServerConfig, CredentialsError> {
    let ca = certificates_der(&identity.ca_pem)?;
    let chain = [certificates_der(&identity.cert_pem)?, ca.clone()].concat();
    let roots = roots(ca).map_err(|error| CredentialsError::Ca(error.to_string()))?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| CredentialsError::Ca(error.to_string()))?;
    let unusable = |source| CredentialsError::Tls {
        identity: format!("{} {}", identity.role, identity.id),
        source,
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&VERSIONS)
        .map_err(unusable)?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, private_key_der(&identity.key_pem)?)
        .map_err(unusable)?;
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec(), ALPN_HTTP1.to_vec()];
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Presents the identity, and accepts servers of the same CA.
pub(crate) fn client_config(identity: &Identity) -> Result<ClientConfig, CredentialsError> {
    let ca = certificates_der(&identity.ca_pem)?;
    let chain = certificates_der(&identity.cert_pem)?;
    let roots = roots(ca).map_err(|error| CredentialsError::Ca(error.to_string()))?;
    let unusable = |source| CredentialsError::Tls {
        identity: format!("{} {}", identity.role, identity.id),
        source,
    };
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&VERSIONS)
        .map_err(unusable)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, private_key_der(&identity.key_pem)?)
        .map_err(unusable)?;
    let mut config = without_resumption(config);
    if identity.role == Role::Agent {
        config.alpn_protocols.push(ALPN_AGENT.to_vec());
    }
    Ok(config)
}

/// Presents no certificate, and accepts servers whose CA has one of the given digests.
pub(crate) fn pinned_config(pins: &[CaDigest]) -> Result<ClientConfig, rustls::Error> {
    let verifier = Arc::new(PinnedCaVerifier {
        pins: pins.to_vec(),
        provider: provider(),
    });
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    Ok(without_resumption(config))
}

/// Returns a configuration that accepts the same servers, but presents no certificate.
pub(crate) fn without_certificate(config: &ClientConfig) -> ClientConfig {
    let mut config = config.clone();
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    without_resumption(config)
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

fn without_resumption(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// Accepts a server whose chain includes a CA with a pinned digest and is valid under that CA.
#[derive(Debug)]
struct PinnedCaVerifier {
    pins: Vec<CaDigest>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned: Vec<CertificateDer<'static>> = intermediates
            .iter()
            .filter(|certificate| self.pins.contains(&CaDigest::of(certificate)))
            .map(|certificate| certificate.clone().into_owned())
            .collect();
        if pinned.is_empty() {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let roots = roots(pinned)?;
        WebPkiServerVerifier::builder_with_provider(roots, self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// An identity that cannot be used for TLS.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A PEM block is corrupt.
    #[error(transparent)]
    Identity(#[from] PkiError),
    /// The key does not match the certificate, or its algorithm is not supported by TLS.
    #[error("failed to use the certificate of {identity} for TLS: {source}")]
    Tls {
        /// The identity.
        identity: String,
        /// The cause.
        source: rustls::Error,
    },
    /// The CA certificate is invalid.
    #[error("invalid CA certificate: {0}")]
    Ca(String),
}

impl From<CredentialsError> for ApiError {
    fn from(error: CredentialsError) -> Self {
        ApiError::internal("identity", error.to_string())
    }
}
