//! Blob uploads: monolithic, chunked, resumed, mounted from another repository, and cancelled.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::Response;
use futures::StreamExt;
use gantry_model::Digest;
use gantry_model::object::RegistryAction;

use crate::backend::{Backend, ByteStream, Repository, UploadChunk};
use crate::exchange::{RequestContext, empty, set_header};
use crate::manifests::CONTENT_DIGEST;
use crate::path::digest;
use crate::{Code, RegistryError};

const UPLOAD_UUID: HeaderName = HeaderName::from_static("docker-upload-uuid");

pub(crate) async fn begin<B: Backend>(
    backend: &B,
    (request, body): (RequestContext, Body),
    repository: &Repository,
) -> Result<Response, RegistryError> {
    // Fail before the client sends the blob.
    if let Some(algorithm) = request
        .parameter("digest-algorithm")
        .filter(|algorithm| *algorithm != "sha256")
    {
        let message = format!("unsupported digest algorithm '{algorithm}': use sha256");
        return Err(RegistryError::new(Code::DigestInvalid, message));
    }
    if let Some(blob_digest) = request.parameter("mount") {
        let blob_digest = digest(blob_digest)?;
        // Without a readable source repository, fall back to an ordinary upload.
        let from = request.parameter("from").and_then(|from| Repository::parse(from).ok());
        let from = from.filter(|from| request.access.allows(&from.familiar, RegistryAction::Pull));
        if let Some(from) = from
            && backend.mount(repository, blob_digest, &from).await?
        {
            return Ok(created(repository, blob_digest));
        }
    }
    let finish = request.parameter("digest").map(digest).transpose()?;
    let upload = backend.begin_upload(repository).await?;
    let Some(finish) = finish else {
        return Ok(progress(StatusCode::ACCEPTED, repository, &upload, 0));
    };
    let chunk = UploadChunk {
        offset: Some(0),
        bytes: stream(body),
        finish: Some(finish),
    };
    backend.write_upload(repository, &upload, chunk).await?;
    Ok(created(repository, finish))
}

pub(crate) async fn status<B: Backend>(
    backend: &B,
    repository: &Repository,
    upload: &str,
) -> Result<Response, RegistryError> {
    let size = backend.upload_size(repository, upload).await?;
    Ok(progress(StatusCode::NO_CONTENT, repository, upload, size))
}

pub(crate) async fn patch<B: Backend>(
    backend: &B,
    (request, body): (RequestContext, Body),
    repository: &Repository,
    upload: &str,
) -> Result<Response, RegistryError> {
    let chunk = UploadChunk {
        offset: offset(&request.headers)?,
        bytes: stream(body),
        finish: None,
    };
    let size = backend.write_upload(repository, upload, chunk).await?;
    Ok(progress(StatusCode::ACCEPTED, repository, upload, size))
}

pub(crate) async fn finish<B: Backend>(
    backend: &B,
    (request, body): (RequestContext, Body),
    repository: &Repository,
    upload: &str,
) -> Result<Response, RegistryError> {
    let blob_digest = request.parameter("digest").ok_or_else(|| {
        let message = "missing digest: complete the upload with ?digest=sha256:…";
        RegistryError::new(Code::DigestInvalid, message)
    })?;
    let blob_digest = digest(blob_digest)?;
    let chunk = UploadChunk {
        offset: offset(&request.headers)?,
        bytes: stream(body),
        finish: Some(blob_digest),
    };
    backend.write_upload(repository, upload, chunk).await?;
    Ok(created(repository, blob_digest))
}

fn stream(body: Body) -> ByteStream {
    Box::pin(
        body.into_data_stream()
            .map(|chunk| chunk.map_err(std::io::Error::other)),
    )
}

/// Parses a chunk's start offset from `Content-Range: 100-199`, as in the specification, or `bytes 100-199/*`, as some
/// clients send.
pub(crate) fn offset(headers: &HeaderMap) -> Result<Option<u64>, RegistryError> {
    let Some(value) = headers.get(header::CONTENT_RANGE) else {
        return Ok(None);
    };
    let invalid = || RegistryError::new(Code::BlobUploadInvalid, "invalid Content-Range: expected START-END");
    let text = value.to_str().map_err(|_| invalid())?;
    let text = text.trim_start_matches("bytes").trim_start_matches([' ', '=']);
    let (start, end) = text.split_once('-').ok_or_else(invalid)?;
    let end = end.split('/').next().unwrap_or_default();
    let start: u64 = start.trim().parse().map_err(|_| invalid())?;
    let end: u64 = end.trim().parse().map_err(|_| invalid())?;
    let length = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if end < start.saturating_sub(1) || length.is_some_and(|length| start.checked_add(length) != end.checked_add(1)) {
        return Err(RegistryError::new(
            Code::SizeInvalid,
            "Content-Range does not match Content-Length",
        ));
    }
    Ok(Some(start))
}

fn created(repository: &Repository, digest: Digest) -> Response {
    let mut response = empty(StatusCode::CREATED);
    let location = format!("/v2/{}/blobs/{digest}", repository.requested);
    set_header(&mut response, header::LOCATION, location);
    set_header(&mut response, CONTENT_DIGEST, digest.to_string());
    response
}

/// Builds an upload status response. The range is inclusive, so an empty upload can only be reported as `0-0`.
fn progress(status: StatusCode, repository: &Repository, upload: &str, size: u64) -> Response {
    let mut response = empty(status);
    let location = format!("/v2/{}/blobs/uploads/{upload}", repository.requested);
    set_header(&mut response, header::LOCATION, location);
    set_header(&mut response, header::RANGE, format!("0-{}", size.saturating_sub(1)));
    set_header(&mut response, UPLOAD_UUID, upload.to_string());
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(range: &str, length: &str) -> HeaderMap {
        HeaderMap::from_iter([
            (header::CONTENT_RANGE, range.parse().expect("a header")),
            (header::CONTENT_LENGTH, length.parse().expect("a header")),
        ])
    }

    #[test]
    fn parses_chunk_offsets() {
        assert_eq!(offset(&HeaderMap::new()), Ok(None));
        for range in ["100-199", "bytes 100-199/*", "bytes=100-199"] {
            assert_eq!(offset(&headers(range, "100")), Ok(Some(100)), "{range}");
        }
        for (range, length, code) in [
            ("100-199", "99", Code::SizeInvalid),
            ("199-100", "1", Code::SizeInvalid),
            ("x-1", "1", Code::BlobUploadInvalid),
            ("7", "1", Code::BlobUploadInvalid),
        ] {
            assert_eq!(offset(&headers(range, length)).expect_err(range).code, code, "{range}");
        }
    }
}
