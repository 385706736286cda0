//! Small documents of a repository that may well be absent, such as signatures.

use bytes::Bytes;
use gantry_model::ImageReference;
use hyper::StatusCode;
use hyper::header::ACCEPT as ACCEPT_HEADER;

use crate::client::Client;
use crate::error::{RequestTarget, Result};
use crate::manifest::ACCEPT;
use crate::options::Keychain;

/// Largest document. It holds an index of about a thousand entries.
const DOCUMENT_BYTES_MAX: u64 = 256 << 10;

impl Client {
    /// Fetches a path below a repository, such as `referrers/DIGEST`, from a mirror or else from the registry. The result is empty if
    /// it does not exist. Nothing is retried or verified.
    ///
    /// # Errors
    /// Fails with the registry's error if no mirror has the document either.
    pub async fn fetch_document(&self, repository: &ImageReference, path: &str, keychain: &Keychain) -> Result<Bytes> {
        let mut failure = None;
        let full_path = format!("{}/{path}", repository.repository());
        let endpoints = self.transport.sources(repository.registry())?;
        for endpoint in &endpoints {
            failure = None;
            let target = RequestTarget::new(&endpoint.name, repository.repository(), path);
            let call = self
                .transport
                .get(&target, endpoint, keychain, &full_path)
                .header(ACCEPT_HEADER, ACCEPT);
            let fetched = match self
                .transport
                .attempt(&call, &[StatusCode::OK, StatusCode::NOT_FOUND])
                .await
            {
                Ok(response) if response.status() == StatusCode::NOT_FOUND => continue,
                Ok(response) => self.transport.read(response, DOCUMENT_BYTES_MAX).await,
                Err(cause) => Err(cause),
            };
            match fetched {
                Ok(bytes) => return Ok(bytes),
                Err(cause) => failure = Some(cause.at(&target)),
            }
        }
        failure.map_or_else(|| Ok(Bytes::new()), Err)
    }
}
