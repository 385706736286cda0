//! Registry operations: manifests, tags and login checks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use gantry_dialer::Dialer;
use gantry_env::Env;
use gantry_model::{Digest, ImageReference};
use hyper::header::{ACCEPT as ACCEPT_HEADER, CONTENT_TYPE};
use hyper::{Method, StatusCode};
use serde::Deserialize;

use crate::backoff::Backoff;
use crate::endpoint::Endpoint;
use crate::error::{Cause, RequestTarget, Result};
use crate::headers;
use crate::limits::{MANIFEST_BYTES_MAX, PAGES_MAX, TAG_LIST_BYTES_MAX};
use crate::manifest::{ACCEPT, FetchedManifest, ManifestDocument};
use crate::options::{Keychain, Options, registry_key};
use crate::payload::Payload;
use crate::transport::auth::Scope;
use crate::transport::{Call, Transport, lock, not_a_registry};
use crate::verify;

/// The media type of responses from a web server that is not a registry.
pub(crate) const HTML: &str = "text/html";
/// Tags requested per page. Registries may return fewer.
const PAGE_TAGS: u32 = 1000;
/// A registry client. Cheap to clone; clones share connections, tokens and concurrency limits.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) transport: Arc<Transport>,
    pub(crate) in_flight: Arc<Mutex<BlobLocks>>,
}

/// Locks by registry and blob, so that concurrent pulls fetch a layer only once, and a slow registry delays no pull from another.
type BlobLocks = HashMap<(String, Digest), Arc<tokio::sync::Mutex<()>>>;

#[derive(Deserialize)]
struct TagList {
    #[serde(default)]
    tags: Option<Vec<String>>,
}

impl Client {
    /// Creates a client. `dialer` opens every connection when it is needed, also to token services and after redirects.
    #[must_use]
    pub fn new(options: Options, dialer: Dialer, env: Arc<dyn Env>) -> Self {
        Self {
            transport: Arc::new(Transport::new(options, dialer, env)),
            in_flight: Arc::default(),
        }
    }

    /// Returns a client with connections of its own, which still does not fetch a blob at the same time as this one.
    #[must_use]
    pub fn reconfigured(&self, options: Options, dialer: Dialer) -> Self {
        Self {
            in_flight: Arc::clone(&self.in_flight),
            ..Self::new(options, dialer, Arc::clone(&self.transport.env))
        }
    }

    /// Checks that the host is a registry and accepts these credentials.
    ///
    /// # Errors
    /// Fails if the host is unreachable, rejects the credentials, or is not a registry.
    pub async fn check_login(&self, registry: &str, keychain: &Keychain) -> Result<()> {
        let registry = &registry_key(registry);
        let endpoint = Endpoint::origin(registry, &self.transport.options)?;
        let target = RequestTarget::new(registry, "", "login");
        let mut call = self.transport.get(&target, &endpoint, keychain, "");
        call.scope = Scope::NONE;
        let response = self.transport.send(&call, &[StatusCode::OK]).await?;
        let media_type = headers::media_type(response.headers());
        if media_type == "text/html" {
            return Err(not_a_registry(response.status(), media_type, b"").at(&target));
        }
        Ok(())
    }

    /// Fetches the manifest or index of a reference, trying the mirrors first and then the registry.
    ///
    /// # Errors
    /// Fails with the registry's error if no endpoint returns a usable manifest.
    pub async fn fetch_manifest(&self, reference: &ImageReference, keychain: &Keychain) -> Result<FetchedManifest> {
        let endpoints = self.transport.sources(reference.registry())?;
        self.first_success(&endpoints, |endpoint| self.manifest_at(endpoint, reference, keychain))
            .await
    }

    /// Returns the digest of a tag with a `HEAD` request, which Docker Hub does not count as a pull. The manifest is fetched only from a
    /// registry that does not report digests.
    ///
    /// # Errors
    /// Fails with the registry's error if no endpoint has the tag.
    pub async fn tagged_digest(&self, reference: &ImageReference, keychain: &Keychain) -> Result<Digest> {
        let endpoints = self.transport.sources(reference.registry())?;
        let reported = self
            .first_success(&endpoints, |endpoint| self.head_manifest(endpoint, reference, keychain))
            .await?;
        match reported {
            Some(digest) => Ok(digest),
            None => Ok(self.fetch_manifest(reference, keychain).await?.digest),
        }
    }

    async fn manifest_at(
        &self,
        endpoint: &Endpoint,
        reference: &ImageReference,
        keychain: &Keychain,
    ) -> Result<FetchedManifest> {
        let target = manifest_target(endpoint, reference);
        let path = manifest_path(reference);
        let call = self
            .transport
            .get(&target, endpoint, keychain, &path)
            .header(ACCEPT_HEADER, ACCEPT);
        let mut backoff = Backoff::new(self.transport.timing_for(endpoint));
        loop {
            let cause = match self.try_manifest(&call, reference.digest()).await {
                Ok(manifest) => return Ok(manifest),
                Err(cause) => cause,
            };
            self.transport.wait_or_fail(&mut backoff, &target, cause).await?;
        }
    }

    async fn try_manifest(&self, call: &Call<'_>, pinned: Option<Digest>) -> Result<FetchedManifest, Cause> {
        let response = self.transport.attempt(call, &[StatusCode::OK]).await?;
        let status = response.status();
        let content_type = headers::media_type(response.headers());
        let content_length = headers::content_length(response.headers());
        let expected = pinned.or_else(|| headers::content_digest(response.headers()));
        let bytes = self.transport.read(response, MANIFEST_BYTES_MAX).await?;
        if let Some(expected) = content_length.filter(|content_length| *content_length != bytes.len() as u64) {
            let found = bytes.len() as u64;
            return Err(Cause::SizeMismatch { expected, found });
        }
        if bytes.trim_ascii_start().first() != Some(&b'{') {
            return Err(not_a_registry(status, content_type, &bytes));
        }
        if let Some(expected) = expected {
            verify::check(&bytes, expected)?;
        }
        let parts = ManifestDocument::parse(&bytes)?;
        Ok(FetchedManifest {
            digest: verify::digest_of(&bytes),
            media_type: parts.media_type(&content_type),
            kind: parts.kind()?,
            bytes,
        })
    }

    /// Checks that the endpoint has the manifest. Returns its digest if the registry reports it.
    pub(crate) async fn head_manifest(
        &self,
        endpoint: &Endpoint,
        reference: &ImageReference,
        keychain: &Keychain,
    ) -> Result<Option<Digest>> {
        let target = manifest_target(endpoint, reference);
        let mut call = self
            .transport
            .get(&target, endpoint, keychain, &manifest_path(reference));
        call.method = Method::HEAD;
        let call = call.header(ACCEPT_HEADER, ACCEPT);
        let response = self.transport.send(&call, &[StatusCode::OK]).await?;
        Ok(headers::content_digest(response.headers()))
    }

    /// Returns whether a mirror or the registry confirms that the caller may read a blob of the repository. Tries each only once.
    pub(crate) async fn offers_blob(&self, repository: &ImageReference, blob: Digest, keychain: &Keychain) -> bool {
        let path = format!("{}/blobs/{blob}", repository.repository());
        for endpoint in self.transport.sources(repository.registry()).unwrap_or_default() {
            let target = RequestTarget::new(&endpoint.name, repository.repository(), format!("blob {blob}"));
            let mut call = self.transport.get(&target, &endpoint, keychain, &path);
            call.method = Method::HEAD;
            let response = self.transport.attempt(&call, &[StatusCode::OK]).await;
            // A web server in front of the registry may answer every request with a page.
            if response.is_ok_and(|response| headers::media_type(response.headers()) != HTML) {
                return true;
            }
        }
        false
    }

    /// Uploads a manifest by digest, or by tag if the reference has no digest.
    pub(crate) async fn put_manifest(
        &self,
        reference: &ImageReference,
        keychain: &Keychain,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<()> {
        let endpoint = Endpoint::origin(reference.registry(), &self.transport.options)?;
        let target = manifest_target(&endpoint, reference);
        let mut call = self
            .transport
            .get(&target, &endpoint, keychain, &manifest_path(reference));
        call.method = Method::PUT;
        call.scope = Scope::push(reference.repository());
        call.timeout = self.transport.options.timing.commit;
        let expected = verify::digest_of(&bytes);
        call.payload = Payload::Bytes(bytes);
        let call = call.header(CONTENT_TYPE, media_type);
        let response = self
            .transport
            .send(&call, &[StatusCode::CREATED, StatusCode::OK])
            .await?;
        let content_type = headers::media_type(response.headers());
        if content_type == HTML {
            return Err(not_a_registry(response.status(), content_type, b"").at(&target));
        }
        match headers::content_digest(response.headers()) {
            Some(found) if found != expected => Err(Cause::DigestMismatch { expected, found }.at(&target)),
            _ => Ok(()),
        }
    }

    /// Lists all tags of a repository, in the registry's order.
    ///
    /// # Errors
    /// Fails if the registry returns an error or the pagination does not terminate.
    pub async fn tags(&self, repository: &ImageReference, keychain: &Keychain) -> Result<Vec<String>> {
        let endpoint = Endpoint::origin(repository.registry(), &self.transport.options)?;
        let target = RequestTarget::new(repository.registry(), repository.repository(), "tags");
        let path = format!("{}/tags/list", repository.repository());
        let mut call = self.transport.get(&target, &endpoint, keychain, &path);
        call.url.query_pairs_mut().append_pair("n", &PAGE_TAGS.to_string());
        let mut tags = Vec::new();
        let mut bytes = 0;
        for _ in 0..PAGES_MAX {
            let response = self.transport.send(&call, &[StatusCode::OK]).await?;
            let next = headers::next_page(response.headers());
            let list = self.transport.json::<TagList>(response).await;
            let page = list.map_err(|cause| cause.at(&target))?.tags.unwrap_or_default();
            let is_empty = page.is_empty();
            bytes += page.iter().map(|tag| tag.len() + size_of::<String>()).sum::<usize>();
            if bytes > TAG_LIST_BYTES_MAX {
                return Err(Cause::malformed(format!("more than {TAG_LIST_BYTES_MAX} bytes of tags")).at(&target));
            }
            tags.extend(page);
            let Some(next) = next.filter(|_| !is_empty) else {
                return Ok(tags);
            };
            let joined = self.transport.safe_join(&call.url, &next, &endpoint);
            let url = joined.map_err(|cause| cause.at(&target))?;
            if url == call.url {
                return Err(Cause::malformed("a page of tags links to itself as the next page").at(&target));
            }
            call.url = url;
        }
        Err(Cause::malformed(format!("more than {PAGES_MAX} pages of tags")).at(&target))
    }

    /// Tries each endpoint in turn. If all fail, returns the error of the last one, which is the origin registry.
    async fn first_success<'a, T, F>(
        &self,
        endpoints: &'a [Endpoint],
        mut request: impl FnMut(&'a Endpoint) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (origin, mirrors) = endpoints.split_last().expect("the endpoints always include the origin");
        for mirror in mirrors {
            match request(mirror).await {
                Ok(found) => return Ok(found),
                Err(error) => self.transport.mark_mirror_failed(mirror, &error.target, &error.cause),
            }
        }
        request(origin).await
    }

    /// Returns the lock that prevents concurrent transfers of the same blob from a registry.
    pub(crate) fn in_flight(&self, registry: &str, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut in_flight = lock(&self.in_flight);
        in_flight.retain(|_, lock| Arc::strong_count(lock) > 1);
        in_flight.entry((registry.to_string(), digest)).or_default().clone()
    }
}

pub(crate) fn manifest_target(endpoint: &Endpoint, reference: &ImageReference) -> RequestTarget {
    let what = match (reference.digest(), reference.tag()) {
        (Some(digest), _) => format!("manifest {digest}"),
        (None, tag) => format!("manifest {}", tag.unwrap_or_default()),
    };
    RequestTarget::new(&endpoint.name, reference.repository(), what)
}

fn manifest_path(reference: &ImageReference) -> String {
    let repository = reference.repository();
    match (reference.digest(), reference.tag()) {
        (Some(digest), _) => format!("{repository}/manifests/{digest}"),
        (None, tag) => format!("{repository}/manifests/{}", tag.unwrap_or("latest")),
    }
}
