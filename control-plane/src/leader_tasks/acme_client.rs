//! The HTTP client for ACME servers. A user chooses the server, and the server chooses all further URLs.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gantry_dialer::{ConnectError, Connector, Dialer, HttpClient, with_sources};
use http_body_util::Limited;
use hyper::Request;
use hyper_util::client::legacy;
use instant_acme::{BodyWrapper, BytesResponse, Error};
use rustls::{ClientConfig, RootCertStore};

/// Timeout for name resolution, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response. The largest is a certificate chain, of a few KiB.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Returns a connector that trusts the system's CAs.
pub(super) fn connector(dialer: Dialer) -> Result<Connector, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Connector {
        dialer,
        tls: Arc::new(tls),
        timeout: CONNECT_TIMEOUT,
    })
}

/// Describes why a request has no response.
pub(super) fn request_error(error: &legacy::Error) -> String {
    ConnectError::of(error).map_or_else(|| with_sources(error), ToString::to_string)
}

pub(super) struct AcmeClient(HttpClient<BodyWrapper<Bytes>>);

impl AcmeClient {
    pub(super) fn new(dialer: Dialer) -> Result<Self, Error> {
        let connector = connector(dialer).map_err(|error| Error::Other(error.into()))?;
        Ok(Self(connector.into_client()))
    }
}

impl instant_acme::HttpClient for AcmeClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.0.clone();
        Box::pin(async move {
            // RFC 8555, section 6.1.
            if request.uri().scheme_str() != Some("https") {
                return Err(Error::Other(format!("{} is not an HTTPS URL", request.uri()).into()));
            }
            let response = client.request(request).await;
            let response = response.map_err(|error| Error::Other(request_error(&error).into()))?;
            let limited = response.map(|body| Limited::new(body, RESPONSE_BYTES_MAX));
            Ok(BytesResponse::from(limited))
        })
    }
}
