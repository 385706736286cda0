//! Resumable blob downloads from mirrors or the registry.

use std::time::Duration;

use bytes::Bytes;
use gantry_dialer::FetchBody;
use gantry_image_spec::Descriptor;
use gantry_model::ImageReference;
use hyper::StatusCode;
use hyper::header::RANGE;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::{Cause, RequestTarget, Result};
use crate::headers;
use crate::options::{Keychain, Timing};
use crate::transport::Transport;

/// Maximum attempts at a mirror before falling back to the next endpoint.
const MIRROR_ATTEMPTS_MAX: u32 = 2;

impl Transport {
    /// Returns the timeouts and retry limits for an endpoint.
    pub(crate) fn timing_for(&self, endpoint: &Endpoint) -> Timing {
        let mut timing = self.options.timing;
        if endpoint.is_mirror {
            timing.attempts_max = timing.attempts_max.min(MIRROR_ATTEMPTS_MAX);
        }
        timing
    }
}

/// Streams a blob from a given offset. It enforces the declared size; the caller must verify the digest.
pub struct BlobReader<'a> {
    client: &'a Client,
    keychain: &'a Keychain,
    target: RequestTarget,
    endpoints: Vec<Endpoint>,
    endpoint_index: usize,
    path: String,
    size: u64,
    position: u64,
    body: Option<FetchBody>,
    /// Bytes to discard from the response body, because the registry does not support range requests.
    skip: u64,
    backoff: Backoff,
    slot: Option<tokio::sync::OwnedSemaphorePermit>,
    retry_reason: Option<String>,
}

impl Client {
    /// Creates a reader for a repository's blob, starting at `offset`. No request is sent until the first read.
    ///
    /// # Errors
    /// Fails if the address of the registry or of a mirror is invalid.
    pub fn blob<'a>(
        &'a self,
        repository: &ImageReference,
        blob: &Descriptor,
        offset: u64,
        keychain: &'a Keychain,
    ) -> Result<BlobReader<'a>> {
        let endpoints = self.transport.sources(repository.registry())?;
        let backoff = Backoff::new(self.transport.timing_for(&endpoints[0]));
        let what = format!("blob {}", blob.digest);
        Ok(BlobReader {
            client: self,
            keychain,
            target: RequestTarget::new(&endpoints[0].name, repository.repository(), what),
            endpoints,
            endpoint_index: 0,
            path: format!("{}/blobs/{}", repository.repository(), blob.digest),
            size: blob.size.unwrap_or(0),
            position: offset,
            body: None,
            skip: 0,
            backoff,
            slot: None,
            retry_reason: None,
        })
    }
}

impl BlobReader<'_> {
    /// Switches to the origin registry, after a mirror has sent corrupt content.
    pub(crate) fn read_from_origin(&mut self) {
        self.switch_endpoint(self.endpoints.len() - 1);
    }

    pub(crate) fn target(&self) -> &RequestTarget {
        &self.target
    }

    /// Returns the reason for the latest retry since the previous call.
    pub(crate) fn take_retry_reason(&mut self) -> Option<String> {
        self.retry_reason.take()
    }

    /// Returns the next chunk, or `None` at the end of the blob.
    ///
    /// # Errors
    /// Fails if all retries against the mirrors and the registry have failed.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        while self.position < self.size {
            let cause = match self.read_chunk().await {
                Ok(chunk) => {
                    self.position += chunk.len() as u64;
                    self.backoff.reset();
                    return Ok(Some(chunk));
                }
                Err(cause) => cause,
            };
            self.body = None;
            self.retry_reason = Some(cause.to_string());
            self.retry_after_failure(cause).await?;
        }
        // Release the slot for the next blob while this one is being verified.
        self.slot = None;
        Ok(None)
    }

    /// Waits for the next attempt, or falls back to the next endpoint.
    async fn retry_after_failure(&mut self, cause: Cause) -> Result<()> {
        let transport = &self.client.transport;
        let Some(wait) = self.backoff.next_delay(&cause, transport.env.as_ref()) else {
            if self.endpoint_index + 1 == self.endpoints.len() {
                return Err(cause.at(&self.target));
            }
            transport.mark_mirror_failed(&self.endpoints[self.endpoint_index], &self.target, &cause);
            self.switch_endpoint(self.endpoint_index + 1);
            return Ok(());
        };
        tracing::info!(asked = %self.target, %cause, position = self.position, "retrying blob download");
        tokio::time::sleep(wait.max(Duration::from_millis(1))).await;
        Ok(())
    }

    fn switch_endpoint(&mut self, at: usize) {
        self.endpoint_index = at;
        self.body = None;
        self.slot = None;
        self.target.registry.clone_from(&self.endpoints[at].name);
        self.backoff = Backoff::new(self.client.transport.timing_for(&self.endpoints[at]));
    }

    async fn read_chunk(&mut self) -> Result<Bytes, Cause> {
        loop {
            let mut body = match self.body.take() {
                Some(body) => body,
                None => self.open().await?,
            };
            let chunk = self.client.transport.next_chunk(&mut body).await?;
            let Some(mut chunk) = chunk else {
                return Err(Cause::SizeMismatch {
                    expected: self.size,
                    found: self.position,
                });
            };
            self.body = Some(body);
            let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX).min(chunk.len());
            self.skip -= skipped as u64;
            let chunk = chunk.split_off(skipped);
            if (chunk.len() as u64) > self.size - self.position {
                return Err(Cause::SizeMismatch {
                    expected: self.size,
                    found: self.position + chunk.len() as u64,
                });
            }
            if !chunk.is_empty() {
                return Ok(chunk);
            }
        }
    }

    /// Waits for a download slot.
    pub(crate) async fn wait_for_slot(&mut self) {
        if self.slot.is_none() {
            let slots = self.client.transport.downloads(&self.endpoints[self.endpoint_index]);
            self.slot = Some(slots.acquire_owned().await.expect("the semaphore is never closed"));
        }
    }

    /// Requests the rest of the blob.
    async fn open(&mut self) -> Result<FetchBody, Cause> {
        self.wait_for_slot().await;
        let endpoint = &self.endpoints[self.endpoint_index];
        let transport = &self.client.transport;
        let mut call = transport.get(&self.target, endpoint, self.keychain, &self.path);
        if self.position > 0 {
            call = call.header(RANGE, &format!("bytes={}-", self.position));
        }
        let response = transport
            .attempt(&call, &[StatusCode::OK, StatusCode::PARTIAL_CONTENT])
            .await?;
        let length = headers::content_length(response.headers());
        let (start, whole) = match response.status() {
            StatusCode::PARTIAL_CONTENT => headers::content_range(response.headers())
                .ok_or_else(|| Cause::malformed("partial response without Content-Range"))?,
            _ => (0, length),
        };
        if start > self.position {
            return Err(Cause::malformed(format!(
                "requested the blob from byte {}, but the response starts at {start}",
                self.position
            )));
        }
        if let Some(found) = whole.filter(|whole| *whole != self.size) {
            let media_type = headers::media_type(response.headers());
            if media_type == "text/html" {
                return Err(crate::transport::not_a_registry(response.status(), media_type, b""));
            }
            return Err(Cause::SizeMismatch {
                expected: self.size,
                found,
            });
        }
        self.skip = self.position - start;
        Ok(response.into_body())
    }
}
