//! The storage and authorization interface that the protocol layer depends on.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;

use axum::http::Extensions;
use bytes::Bytes;
use futures::Stream;
use gantry_model::{Digest, ImageReference};

use crate::{Access, Code, Login, RegistryError};

/// A stream of blob content.
pub type ByteStream = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// A repository: an image name without a tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    /// The normalized name: `docker.io/library/web`.
    pub name: String,
    /// The familiar (short) name: `web`.
    pub familiar: String,
    /// The name as it appears in the request path.
    pub requested: String,
}

impl Repository {
    /// Parses the repository name of a request path. It must not contain a tag.
    ///
    /// # Errors
    /// [`Code::NameInvalid`].
    pub fn parse(requested: &str) -> Result<Self, RegistryError> {
        let invalid = |reason: String| RegistryError::new(Code::NameInvalid, reason);
        if requested.contains([':', '@']) {
            return Err(invalid(format!("invalid repository name '{requested}'")));
        }
        let reference: ImageReference = requested.parse().map_err(|error| invalid(format!("{error}")))?;
        Ok(Self {
            name: reference.name(),
            familiar: reference.familiar_repository(),
            requested: requested.to_string(),
        })
    }
}

/// Identifies a manifest within its repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManifestTarget {
    /// By tag.
    Tag(String),
    /// By digest.
    Digest(Digest),
}

/// A manifest of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The digest of `bytes`.
    pub digest: Digest,
    /// The media type.
    pub media_type: String,
    /// The content.
    pub bytes: Bytes,
}

/// The result of pushing a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredManifest {
    /// The manifest's digest.
    pub digest: Digest,
    /// The manifest that it refers to.
    pub subject: Option<Digest>,
}

/// A manifest that refers to another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Referrer {
    /// The digest.
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
    /// The media type.
    pub media_type: String,
    /// The artifact type.
    pub artifact_type: Option<String>,
    /// Arbitrary metadata.
    pub annotations: BTreeMap<String, String>,
}

/// A chunk of an upload.
pub struct UploadChunk {
    /// The start offset; defaults to the current end of the upload.
    pub offset: Option<u64>,
    /// The content.
    pub bytes: ByteStream,
    /// The digest of the whole blob, set on the last chunk.
    pub finish: Option<Digest>,
}

/// A short-lived bearer token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedToken {
    /// The token.
    pub token: String,
    /// The lifetime in seconds.
    pub expires_in_s: u64,
}

/// The registry's storage and authorization. All methods may be called concurrently from any number of tasks.
pub trait Backend: Clone + Send + Sync + 'static {
    /// Returns the backend that serves one request, for example in order to count its memory against the caller.
    #[must_use]
    fn for_request(self, _extensions: &Extensions) -> Self {
        self
    }

    /// Returns the permissions of the connection's client certificate, if it presented one.
    fn certificate_access(&self, extensions: &Extensions) -> Option<Access>;

    /// Returns the permissions of a login, or `None` if it is unknown.
    fn login(&self, login: Login) -> impl Future<Output = Result<Option<Access>, RegistryError>> + Send;

    /// Issues a token with the permissions of `access`.
    fn issue_token(&self, access: Access) -> impl Future<Output = Result<IssuedToken, RegistryError>> + Send;

    /// Lists the familiar names of all repositories, sorted.
    fn repositories(&self) -> impl Future<Output = Result<Vec<String>, RegistryError>> + Send;

    /// Lists the tags of a repository, sorted. Returns `None` if the repository does not exist.
    fn tags(&self, repository: &Repository) -> impl Future<Output = Result<Option<Vec<String>>, RegistryError>> + Send;

    /// Returns a manifest of a repository.
    fn manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
    ) -> impl Future<Output = Result<Manifest, RegistryError>> + Send;

    /// Stores a manifest whose blobs have already been pushed, and points the tag at it. If the target is a digest, the
    /// bytes must match it.
    fn put_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
        bytes: Bytes,
    ) -> impl Future<Output = Result<StoredManifest, RegistryError>> + Send;

    /// Deletes a tag, or a manifest with all its tags, from a repository.
    fn delete_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
    ) -> impl Future<Output = Result<(), RegistryError>> + Send;

    /// Lists the referrers of a manifest in a repository.
    fn referrers(
        &self,
        repository: &Repository,
        subject: Digest,
    ) -> impl Future<Output = Result<Vec<Referrer>, RegistryError>> + Send;

    /// Returns the size of a blob in a repository.
    fn blob_size(
        &self,
        repository: &Repository,
        digest: Digest,
    ) -> impl Future<Output = Result<u64, RegistryError>> + Send;

    /// Streams a blob's bytes from `start` up to `end`, which must be within the blob.
    fn read_blob(
        &self,
        digest: Digest,
        start: u64,
        end: u64,
    ) -> impl Future<Output = Result<ByteStream, RegistryError>> + Send;

    /// Deletes a blob from a repository.
    fn delete_blob(
        &self,
        repository: &Repository,
        digest: Digest,
    ) -> impl Future<Output = Result<(), RegistryError>> + Send;

    /// Mounts a blob from another repository. Returns false if `from` does not have it.
    fn mount(
        &self,
        repository: &Repository,
        digest: Digest,
        from: &Repository,
    ) -> impl Future<Output = Result<bool, RegistryError>> + Send;

    /// Starts an upload and returns its ID.
    fn begin_upload(&self, repository: &Repository) -> impl Future<Output = Result<String, RegistryError>> + Send;

    /// Returns the number of bytes received for an upload.
    fn upload_size(
        &self,
        repository: &Repository,
        upload: &str,
    ) -> impl Future<Output = Result<u64, RegistryError>> + Send;

    /// Appends a chunk to an upload and returns the total bytes received. The data of an interrupted chunk is kept.
    fn write_upload(
        &self,
        repository: &Repository,
        upload: &str,
        chunk: UploadChunk,
    ) -> impl Future<Output = Result<u64, RegistryError>> + Send;

    /// Cancels an upload.
    fn cancel_upload(
        &self,
        repository: &Repository,
        upload: &str,
    ) -> impl Future<Output = Result<(), RegistryError>> + Send;
}
