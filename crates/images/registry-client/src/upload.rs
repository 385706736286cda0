//! Blob uploads: cross-repository mounts, monolithic uploads and resumable chunked uploads.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gantry_dialer::FetchBody;
use gantry_model::{Digest, ImageReference};
use hyper::header::{CONTENT_RANGE, CONTENT_TYPE, LOCATION};
use hyper::{Method, Response, StatusCode};
use url::Url;

use crate::backoff::Backoff;
use crate::client::{Client, HTML};
use crate::endpoint::Endpoint;
use crate::error::{Cause, RequestTarget, Result};
use crate::headers;
use crate::limits::MONOLITHIC_BYTES_MAX;
use crate::options::Keychain;
use crate::payload::Payload;
use crate::progress::{Phase, Tracker};
use crate::transport::auth::Scope;
use crate::transport::{Call, not_a_registry};

const OCTET_STREAM: &str = "application/octet-stream";
/// How often upload progress is sampled.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A blob to upload.
pub(crate) struct BlobUpload<'a> {
    pub(crate) repository: &'a ImageReference,
    pub(crate) keychain: &'a Keychain,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) file: Arc<File>,
    /// Another repository of the registry that has the blob.
    pub(crate) mount_from: Option<&'a str>,
}

/// An upload session at the registry.
struct Session {
    location: Url,
    offset: u64,
}

/// The outcome of starting an upload.
enum Started {
    Mounted,
    Session(Session),
}

impl Client {
    /// Ensures that the registry has a blob. Returns whether it already existed, was mounted or was uploaded.
    pub(crate) async fn push_blob(
        &self,
        endpoint: &Endpoint,
        blob: &BlobUpload<'_>,
        tracker: &Tracker<'_>,
    ) -> Result<Phase> {
        let target = RequestTarget::new(
            blob.repository.registry(),
            blob.repository.repository(),
            format!("blob {}", blob.digest),
        );
        tracker.update(Phase::Waiting, 0);
        let slot = self.transport.uploads(endpoint).acquire_owned().await;
        let _slot = slot.expect("the semaphore is never closed");
        let upload = Upload {
            client: self,
            endpoint,
            target: &target,
            blob,
            tracker,
        };
        upload.run().await
    }
}

struct Upload<'a> {
    client: &'a Client,
    endpoint: &'a Endpoint,
    target: &'a RequestTarget,
    blob: &'a BlobUpload<'a>,
    tracker: &'a Tracker<'a>,
}

impl<'a> Upload<'a> {
    async fn run(&self) -> Result<Phase> {
        let transport = &self.client.transport;
        let mut backoff = Backoff::new(transport.options.timing);
        let mut session: Option<Session> = None;
        loop {
            let before = session.as_ref().map(|session| session.offset);
            let cause = match self.advance(&mut session).await {
                Ok(Some(phase)) => return Ok(phase),
                Ok(None) => {
                    backoff.reset();
                    continue;
                }
                Err(cause) => cause,
            };
            self.tracker.retrying(before.unwrap_or(0), &cause);
            // Restart an upload that the registry has lost, or whose offset it disagrees about.
            let is_lost = matches!(
                &cause,
                Cause::NotFound { .. }
                    | Cause::Status {
                        status: StatusCode::RANGE_NOT_SATISFIABLE,
                        ..
                    }
            );
            let cause = if is_lost && session.is_some() {
                Cause::ConnectionLost(cause.to_string())
            } else {
                cause
            };
            transport.wait_or_fail(&mut backoff, self.target, cause).await?;
            session = match session.take() {
                Some(old) => self.resume(old).await,
                None => None,
            };
            if session.as_ref().map(|session| session.offset) > before {
                backoff.reset();
            }
        }
    }

    /// Performs one step: check for the blob, start, send a chunk or finish. Returns the final phase once the registry
    /// has the blob.
    async fn advance(&self, session: &mut Option<Session>) -> Result<Option<Phase>, Cause> {
        let Some(open) = session else {
            if self.exists().await? {
                return Ok(Some(Phase::Exists));
            }
            return match self.start().await? {
                Started::Mounted => Ok(Some(Phase::Mounted)),
                Started::Session(fresh) => {
                    *session = Some(fresh);
                    Ok(None)
                }
            };
        };
        let remaining = self.blob.size - open.offset;
        if remaining == 0 || (open.offset == 0 && remaining <= MONOLITHIC_BYTES_MAX) {
            self.finish(open).await?;
            return Ok(Some(Phase::Done));
        }
        self.send_chunk(open).await?;
        Ok(None)
    }

    async fn exists(&self) -> Result<bool, Cause> {
        let path = format!("{}/blobs/{}", self.blob.repository.repository(), self.blob.digest);
        let call = self.call(self.endpoint.url(&path), Method::HEAD);
        match self.client.transport.attempt(&call, &[StatusCode::OK]).await {
            Ok(response) => match headers::media_type(response.headers()) {
                content_type if content_type == HTML => Err(not_a_registry(response.status(), content_type, b"")),
                _ => Ok(true),
            },
            Err(Cause::NotFound { .. }) => Ok(false),
            Err(cause) => Err(cause),
        }
    }

    async fn start(&self) -> Result<Started, Cause> {
        if let Some(from) = self.blob.mount_from {
            let mut call = self.start_call();
            call.scope = call.scope.and_pull(from);
            call.url
                .query_pairs_mut()
                .append_pair("mount", &self.blob.digest.to_string())
                .append_pair("from", from);
            let statuses = [StatusCode::CREATED, StatusCode::ACCEPTED];
            match self.client.transport.attempt(&call, &statuses).await {
                Ok(response) if response.status() == StatusCode::CREATED => return Ok(Started::Mounted),
                Ok(response) => return self.session(&call.url, &response, 0).map(Started::Session),
                Err(cause) if cause.is_retryable() => return Err(cause),
                // The mount failed, but the blob can still be uploaded.
                Err(cause) => tracing::debug!(asked = %self.target, %cause, from, "failed to mount blob"),
            }
        }
        let call = self.start_call();
        let response = self.client.transport.attempt(&call, &[StatusCode::ACCEPTED]).await?;
        self.session(&call.url, &response, 0).map(Started::Session)
    }

    fn start_call(&self) -> Call<'_> {
        let path = format!("{}/blobs/uploads/", self.blob.repository.repository());
        self.call(self.endpoint.url(&path), Method::POST)
    }

    async fn send_chunk(&self, session: &mut Session) -> Result<(), Cause> {
        let remaining = self.blob.size - session.offset;
        let len = remaining.min(self.client.transport.options.chunk_bytes.max(1));
        let mut call = self
            .call(session.location.clone(), Method::PATCH)
            .header(CONTENT_TYPE, OCTET_STREAM);
        if session.offset > 0 || len < remaining {
            let last = session.offset + len - 1;
            call = call.header(CONTENT_RANGE, &format!("{}-{last}", session.offset));
        }
        call.payload = Payload::File {
            file: self.blob.file.clone(),
            offset: session.offset,
            len,
        };
        let statuses = [StatusCode::ACCEPTED, StatusCode::NO_CONTENT, StatusCode::CREATED];
        let response = self.send_with_progress(&call, session.offset, &statuses).await?;
        let next = self.session(&call.url, &response, session.offset + len)?;
        // The registry may have accepted less than was sent; the rest is resent. Any other offset cannot belong to this
        // upload.
        if next.offset > self.blob.size || next.offset < session.offset {
            let offset = next.offset;
            let size = self.blob.size;
            return Err(Cause::malformed(format!(
                "registry reports {offset} bytes for an upload of {size}"
            )));
        }
        *session = next;
        Ok(())
    }

    /// Completes the upload, sending the whole blob if none of it has been sent yet.
    async fn finish(&self, session: &Session) -> Result<(), Cause> {
        let mut url = session.location.clone();
        url.query_pairs_mut()
            .append_pair("digest", &self.blob.digest.to_string());
        let mut call = self.call(url, Method::PUT).header(CONTENT_TYPE, OCTET_STREAM);
        call.timeout = self.client.transport.options.timing.commit;
        if session.offset < self.blob.size {
            call.payload = Payload::File {
                file: self.blob.file.clone(),
                offset: session.offset,
                len: self.blob.size - session.offset,
            };
        }
        let statuses = [StatusCode::CREATED, StatusCode::OK, StatusCode::NO_CONTENT];
        match self.send_with_progress(&call, session.offset, &statuses).await {
            Ok(_) => Ok(()),
            // The upload may have succeeded even though the response was lost.
            Err(cause) if cause.is_retryable() || matches!(cause, Cause::NotFound { .. }) => {
                if self.exists().await.unwrap_or(false) {
                    return Ok(());
                }
                Err(cause)
            }
            Err(cause) => Err(cause),
        }
    }

    /// Queries the registry for an upload's offset. Returns `None` if the upload no longer exists.
    async fn resume(&self, old: Session) -> Option<Session> {
        let call = self.call(old.location.clone(), Method::GET);
        let statuses = [StatusCode::NO_CONTENT, StatusCode::ACCEPTED, StatusCode::OK];
        let response = self.client.transport.attempt(&call, &statuses).await.ok()?;
        let offset = headers::uploaded(response.headers())?;
        let next = self.session(&old.location, &response, offset).unwrap_or(Session {
            location: old.location,
            offset,
        });
        (next.offset <= self.blob.size).then_some(next)
    }

    /// Sends a request and reports its progress.
    async fn send_with_progress(
        &self,
        call: &Call<'_>,
        base: u64,
        statuses: &[StatusCode],
    ) -> Result<Response<FetchBody>, Cause> {
        let sending = self.client.transport.attempt(call, statuses);
        tokio::pin!(sending);
        loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut sending).await {
                Ok(outcome) => return outcome,
                Err(_) => self
                    .tracker
                    .update(Phase::Uploading, base + call.bytes_sent.load(Ordering::Relaxed)),
            }
        }
    }

    fn call(&self, url: Url, method: Method) -> Call<'_> {
        let mut call = self
            .client
            .transport
            .get(self.target, self.endpoint, self.blob.keychain, "");
        call.scope = Scope::push(self.blob.repository.repository());
        call.method = method;
        call.url = url;

        call
    }

    fn session(&self, from: &Url, response: &Response<FetchBody>, expected: u64) -> Result<Session, Cause> {
        let location = response
            .headers()
            .get(LOCATION)
            .and_then(|location| location.to_str().ok());
        let location = location.ok_or_else(|| Cause::malformed("upload response without Location"))?;
        Ok(Session {
            location: self.client.transport.safe_join(from, location, self.endpoint)?,
            offset: match expected {
                0 => 0,
                expected => headers::uploaded(response.headers()).unwrap_or(expected),
            },
        })
    }
}
