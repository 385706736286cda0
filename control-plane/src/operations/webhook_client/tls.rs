//! Verifies the certificate of a webhook against its `caBundle`, or else against the system's CAs.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gantry_dialer::ServerVerifier;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use tokio_rustls::TlsConnector;

/// `bundle` is PEM in base64, or empty.
pub fn connector(bundle: &str) -> Result<TlsConnector, String> {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(verifier(bundle)?)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Returns the verifier of such a bundle.
pub fn verifier(bundle: &str) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let pem = BASE64_STANDARD
        .decode(bundle)
        .map_err(|error| format!("caBundle: {error}"))?;
    let verifier = if pem.is_empty() {
        ServerVerifier::system()
    } else {
        ServerVerifier::of_bundle(&pem).ok_or("caBundle has no valid certificate")?
    };
    Ok(Arc::new(verifier))
}
