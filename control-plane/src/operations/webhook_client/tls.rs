//! Verifies the certificate of a webhook against its `caBundle`, or else against the system's CAs.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gantry_dialer::ServerVerifier;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use tokio_rustls::TlsConnector;

use crate::context::TrustError;

/// `bundle` is PEM in base64, or empty.
pub fn connector(bundle: &str) -> Result<TlsConnector, TrustError> {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier(bundle)?)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Returns the verifier of such a bundle.
pub fn verifier(bundle: &str) -> Result<Arc<dyn ServerCertVerifier>, TrustError> {
    let pem = BASE64_STANDARD.decode(bundle)?;
    let verifier = if pem.is_empty() {
        ServerVerifier::system()
    } else {
        ServerVerifier::of_bundle(&pem).ok_or(TrustError::NoCertificate)?
    };
    Ok(Arc::new(verifier))
}
