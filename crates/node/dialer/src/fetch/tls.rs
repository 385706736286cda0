//! The TLS settings of a [`Fetcher`](super::Fetcher), as data, because a worker can read no file.

use std::error::Error;
use std::sync::{Arc, LazyLock};

use gantry_worker::frame;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// HTTP/1.1: several connections carry several layers faster than the streams of one.
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// On a host without any, only private CAs are trusted.
static SYSTEM_AUTHORITIES: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::debug!(%error, "failed to load a system CA certificate");
    }
    if found.certs.is_empty() {
        tracing::warn!(
            "no system CA certificates found, so connections to public servers will fail; install ca-certificates"
        );
    }
    found.certs
});

/// How to authenticate a server, and to it. The default trusts the system's CAs, which are read once per process.
#[derive(Debug, Default)]
pub struct TlsSettings {
    /// Whether every certificate is accepted.
    pub is_insecure: bool,
    /// The CAs that are trusted besides those of the system.
    pub authorities: Vec<CertificateDer<'static>>,
    /// A client certificate with its chain, and its key.
    pub identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl TlsSettings {
    pub(super) fn encode(&self, host: &str) -> Vec<u8> {
        let authorities = match self.is_insecure {
            true => Vec::new(),
            false => frame::join(SYSTEM_AUTHORITIES.iter().chain(&self.authorities)),
        };
        let (chain, key) = match &self.identity {
            Some((chain, key)) => (frame::join(chain), key.secret_der()),
            None => (Vec::new(), &[][..]),
        };
        let is_insecure = [u8::from(self.is_insecure)];
        frame::join([host.as_bytes(), &is_insecure[..], &authorities[..], &chain[..], key])
    }
}

/// Returns the server's name and the configuration that [`TlsSettings::encode`] describes.
pub(super) fn decode(payload: &[u8]) -> Result<(ServerName<'static>, Arc<ClientConfig>), Box<dyn Error + Send + Sync>> {
    let fields = frame::split(payload)?;
    let &[host, is_insecure, authorities, chain, key] = &fields[..] else {
        return Err(frame::invalid().into());
    };
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let builder = if matches!(is_insecure, [1]) {
        let verifier = Arc::new(InsecureVerifier(provider));
        builder.dangerous().with_custom_certificate_verifier(verifier)
    } else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(authorities)?);
        builder.with_root_certificates(roots)
    };
    let mut config = match key.is_empty() {
        true => builder.with_no_client_auth(),
        false => builder.with_client_auth_cert(certificates(chain)?, PrivateKeyDer::try_from(key)?.clone_key())?,
    };
    config.alpn_protocols = vec![ALPN_HTTP1.to_vec()];
    let name = ServerName::try_from(std::str::from_utf8(host)?.to_string())?;
    Ok((name, Arc::new(config)))
}

fn certificates(joined: &[u8]) -> std::io::Result<Vec<CertificateDer<'static>>> {
    let fields = frame::split(joined)?.into_iter();
    Ok(fields.map(|der| CertificateDer::from(der.to_vec())).collect())
}

/// Accepts any certificate, for servers configured as insecure. Handshake signatures are still verified, so the peer
/// must hold the certificate's key.
#[derive(Debug)]
pub struct InsecureVerifier(pub Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
