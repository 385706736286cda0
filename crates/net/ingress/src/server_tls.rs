//! TLS with clients: their first message, and the validation of their certificates.

use std::io;
use std::sync::Arc;

use gantry_model::resource::ClientValidation;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Accepted, Acceptor, NoClientAuth, ResolvesServerCertUsingSni, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::peek::Peeked;

/// A record with the fatal alert `unrecognized_name` (RFC 6066, 3).
pub(crate) const UNRECOGNIZED_NAME: &[u8] = &[21, 3, 3, 0, 2, 2, 112];

/// Reads the `ClientHello` ahead. Returns it and the number of buffered bytes that it has taken. The caller must apply a timeout.
pub(crate) async fn read_hello<T>(stream: &mut Peeked<T>) -> io::Result<(Accepted, usize)>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut acceptor = Acceptor::default();
    let mut taken = 0;
    loop {
        if taken == stream.buffered().len() {
            stream.fill().await?;
        }
        taken += acceptor.read_tls(&mut &stream.buffered()[taken..])?;
        match acceptor.accept() {
            Ok(Some(hello)) => return Ok((hello, taken)),
            Ok(None) => {}
            Err((error, mut alert)) => {
                let mut record = Vec::new();
                alert.write_all(&mut record)?;
                stream.write_all(&record).await?;
                return Err(io::Error::other(error));
            }
        }
    }
}

/// Which clients may complete a handshake.
///
/// **Invariant:** each policy has its own session cache, so a client cannot resume a session that another policy has admitted.
pub(crate) struct ClientPolicy {
    /// TLS 1.2 and 1.3, without a certificate and without ALPN.
    pub(crate) config: ServerConfig,
    verifier: Arc<dyn ClientCertVerifier>,
    /// Whether it admits no client, because it has no valid CA.
    pub(crate) is_unusable: bool,
}

impl ClientPolicy {
    /// Without a validation, clients are not asked for a certificate.
    pub(crate) fn new(validation: Option<&ClientValidation>) -> Self {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let unconditional = |is_accepted| -> Arc<dyn ClientCertVerifier> {
            let algorithms = provider.signature_verification_algorithms;
            Arc::new(Unconditional {
                is_accepted,
                algorithms,
            })
        };
        let verifier: Option<Arc<dyn ClientCertVerifier>> = match validation {
            None => Some(Arc::new(NoClientAuth)),
            Some(validation) if validation.allows_insecure_fallback => Some(unconditional(true)),
            Some(validation) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(validation.ca.as_bytes()).flatten());
                let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
                builder.build().ok()
            }
        };
        let is_unusable = verifier.is_none();
        let verifier = verifier.unwrap_or_else(|| unconditional(false));
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        Self {
            config,
            verifier,
            is_unusable,
        }
    }

    /// Returns whether it admits a client that has proven to hold this chain, which may be empty.
    pub(crate) fn admits(&self, chain: &[CertificateDer<'_>]) -> bool {
        let verifier = &self.verifier;
        !verifier.client_auth_mandatory()
            || chain
                .split_first()
                .is_some_and(|(leaf, rest)| verifier.verify_client_cert(leaf, rest, UnixTime::now()).is_ok())
    }
}

/// Asks for a certificate, and then accepts all clients or none.
#[derive(Debug)]
struct Unconditional {
    is_accepted: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for Unconditional {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_accepted
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.is_accepted.then(ClientCertVerified::assertion);
        verified.ok_or_else(|| CertificateError::UnknownIssuer.into())
    }

    // The signatures are verified, because a later policy may admit the connection by its chain.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
