//! Manifest downloads and uploads.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use gantry_model::Digest;
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;

use crate::backend::{Backend, ManifestTarget, Repository};
use crate::exchange::{RequestContext, empty, set_header};
use crate::{Code, MANIFEST_BYTES_MAX, RegistryError};

/// The digest of the content sent or stored.
pub(crate) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const OCI_SUBJECT: HeaderName = HeaderName::from_static("oci-subject");

pub(crate) async fn get<B: Backend>(
    backend: &B,
    repository: &Repository,
    target: &ManifestTarget,
) -> Result<Response, RegistryError> {
    let manifest = backend.manifest(repository, target).await?;
    let mut response = Response::new(Body::from(manifest.bytes.clone()));
    set_header(&mut response, header::CONTENT_TYPE, manifest.media_type);
    set_header(&mut response, header::CONTENT_LENGTH, manifest.bytes.len().to_string());
    set_header(&mut response, header::ETAG, format!("\"{}\"", manifest.digest));
    set_header(&mut response, CONTENT_DIGEST, manifest.digest.to_string());
    Ok(response)
}

pub(crate) async fn put<B: Backend>(
    backend: &B,
    (request, body): (RequestContext, Body),
    repository: &Repository,
    target: &ManifestTarget,
) -> Result<Response, RegistryError> {
    let content_type = request.headers.get(header::CONTENT_TYPE).cloned();
    let bytes = read(body).await?;
    check_type(content_type.as_ref(), &bytes)?;
    let stored = backend.put_manifest(repository, target, bytes).await?;
    let mut response = empty(StatusCode::CREATED);
    let location = format!("/v2/{}/manifests/{}", repository.requested, stored.digest);
    set_header(&mut response, header::LOCATION, location);
    set_header(&mut response, CONTENT_DIGEST, stored.digest.to_string());
    if let Some(subject) = stored.subject {
        set_header(&mut response, OCI_SUBJECT, Digest::to_string(&subject));
    }
    Ok(response)
}

async fn read(body: Body) -> Result<Bytes, RegistryError> {
    let limited = Limited::new(body, MANIFEST_BYTES_MAX).collect().await;
    let collected = limited.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            let message = format!("manifest exceeds {MANIFEST_BYTES_MAX} bytes");
            return RegistryError::new(Code::TooLarge, message);
        }
        RegistryError::new(Code::ManifestInvalid, format!("failed to read the manifest: {error}"))
    })?;
    Ok(collected.to_bytes())
}

/// Returns the `mediaType` of a manifest. The other fields are skipped, because their tree can take many times the manifest's size.
///
/// # Errors
/// [`Code::ManifestInvalid`] if the manifest is not JSON, or that field is not a string.
pub fn embedded_media_type(manifest: &[u8]) -> Result<Option<String>, RegistryError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Typed {
        media_type: Option<String>,
    }
    let typed: Typed = serde_json::from_slice(manifest)
        .map_err(|error| RegistryError::new(Code::ManifestInvalid, format!("invalid manifest: {error}")))?;
    Ok(typed.media_type)
}

/// Checks that the manifest's `mediaType` matches the request's `Content-Type`, because clients rely on either.
fn check_type(declared: Option<&HeaderValue>, bytes: &[u8]) -> Result<(), RegistryError> {
    let invalid = |message: String| Err(RegistryError::new(Code::ManifestInvalid, message));
    let embedded = embedded_media_type(bytes)?;
    let declared = declared.and_then(|value| value.to_str().ok());
    let declared = declared.map(|value| value.split(';').next().unwrap_or_default().trim());
    match (embedded.as_deref(), declared) {
        (Some(embedded), Some(declared)) if embedded != declared && declared != "application/json" => invalid(format!(
            "manifest has mediaType {embedded}, but the request has Content-Type {declared}"
        )),
        _ => Ok(()),
    }
}
