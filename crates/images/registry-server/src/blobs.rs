//! Blob downloads, including range requests.

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use gantry_model::Digest;

use crate::backend::{Backend, Repository};
use crate::exchange::{RequestContext, set_header};
use crate::manifests::CONTENT_DIGEST;
use crate::{Code, RegistryError};

pub(crate) async fn get<B: Backend>(
    backend: &B,
    request: &RequestContext,
    repository: &Repository,
    digest: Digest,
) -> Result<Response, RegistryError> {
    let size = backend.blob_size(repository, digest).await?;
    let range = match range(&request.headers, size) {
        RangeRequest::Full => None,
        RangeRequest::Partial(start, end) => Some((start, end)),
        RangeRequest::Unsatisfiable => return Ok(range_not_satisfiable(size)),
    };
    let (start, end) = range.unwrap_or((0, size));
    let body = if request.method == "HEAD" {
        Body::empty()
    } else {
        Body::from_stream(backend.read_blob(digest, start, end).await?)
    };
    let mut response = Response::new(body);
    if range.is_some() {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        let content_range = format!("bytes {start}-{}/{size}", end - 1);
        set_header(&mut response, header::CONTENT_RANGE, content_range);
    }
    set_header(&mut response, header::CONTENT_LENGTH, (end - start).to_string());
    set_header(
        &mut response,
        header::CONTENT_TYPE,
        "application/octet-stream".to_string(),
    );
    set_header(&mut response, header::ACCEPT_RANGES, "bytes".to_string());
    set_header(&mut response, header::ETAG, format!("\"{digest}\""));
    set_header(&mut response, CONTENT_DIGEST, digest.to_string());
    Ok(response)
}

fn range_not_satisfiable(size: u64) -> Response {
    let errors = serde_json::json!({ "errors": [{
        "code": Code::RangeInvalid.as_str(),
        "message": format!("range not satisfiable: the blob has {size} bytes"),
    }] });
    let mut response = crate::exchange::json_response(StatusCode::RANGE_NOT_SATISFIABLE, &errors);
    set_header(&mut response, header::CONTENT_RANGE, format!("bytes */{size}"));
    response
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RangeRequest {
    Full,
    /// A half-open byte range.
    Partial(u64, u64),
    Unsatisfiable,
}

/// Parses a single range (RFC 9110, 14.1.2). Multiple or malformed ranges select the whole blob.
pub(crate) fn range(headers: &HeaderMap, size: u64) -> RangeRequest {
    let value = headers.get(header::RANGE).and_then(|value| value.to_str().ok());
    let Some(spec) = value.and_then(|value| value.strip_prefix("bytes=")) else {
        return RangeRequest::Full;
    };
    let Some((first, last)) = spec.split_once('-').filter(|_| !spec.contains(',')) else {
        return RangeRequest::Full;
    };
    let number = |text: &str| text.trim().parse::<u64>().ok();
    match (first.trim(), last.trim()) {
        ("", last) => match number(last) {
            Some(0) => RangeRequest::Unsatisfiable,
            Some(count) if size > 0 => RangeRequest::Partial(size.saturating_sub(count), size),
            Some(_) => RangeRequest::Unsatisfiable,
            None => RangeRequest::Full,
        },
        (first, last) => {
            let end = if last.is_empty() { Some(u64::MAX) } else { number(last) };
            match (number(first), end) {
                (Some(start), _) if start >= size => RangeRequest::Unsatisfiable,
                (Some(start), Some(end)) if start <= end => {
                    RangeRequest::Partial(start, end.saturating_add(1).min(size))
                }
                _ => RangeRequest::Full,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ranges() {
        for (text, expected) in [
            ("bytes=0-9", RangeRequest::Partial(0, 10)),
            ("bytes=5-", RangeRequest::Partial(5, 100)),
            ("bytes=99-200", RangeRequest::Partial(99, 100)),
            ("bytes=-10", RangeRequest::Partial(90, 100)),
            ("bytes=-200", RangeRequest::Partial(0, 100)),
            ("bytes=-0", RangeRequest::Unsatisfiable),
            ("bytes=100-", RangeRequest::Unsatisfiable),
            ("bytes=9-5", RangeRequest::Full),
            ("bytes=0-1,5-6", RangeRequest::Full),
            ("bytes=a-b", RangeRequest::Full),
            ("lines=1-2", RangeRequest::Full),
        ] {
            let headers = HeaderMap::from_iter([(header::RANGE, text.parse().expect("a header"))]);
            assert_eq!(range(&headers, 100), expected, "{text}");
        }
        assert_eq!(range(&HeaderMap::new(), 100), RangeRequest::Full);
    }
}
