//! Rejects the requests that this binary would misread: those of a client outside its range of versions, and those with unknown fields.
//!
//! **Invariant:** a handler never receives the last byte of a message that has an unknown field.
//! Out of scope: Raft and sessions, whose sender knows the receiver's versions, and enrollment, which an anonymous caller may use.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use gantry_model::ApiError;
use gantry_model::version::VersionRange;
use gantry_proto::MethodType;
use hyper::body::Frame;
use tonic::service::Routes;

use crate::REQUEST_BYTES_MAX;
use crate::status::from_error;
use crate::version::VERSIONS_HEADER;

/// A gRPC message starts with a compression flag and a four-byte length.
const HEADER_BYTES: usize = 5;

/// Returns the routes of a server or an agent with these versions, behind the checks.
#[must_use]
pub fn check_compatibility(routes: Routes, versions: VersionRange) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn_with_state(versions, intercept)))
}

fn is_checked(path: &str) -> bool {
    let is_public = path.starts_with("/gantry.api.v1.") && !path.starts_with("/gantry.api.v1.Enrollment/");
    is_public || path.starts_with("/gantry.internal.v1.NodeAgent/")
}

async fn intercept(State(versions): State<VersionRange>, request: Request, next: Next) -> Response {
    if let Err(error) = check_client(versions, &request) {
        return from_error(&error).into_http();
    }
    let path = request.uri().path();
    let Some(method) = is_checked(path).then(|| MethodType::of(path)).flatten() else {
        return next.run(request).await;
    };
    let rejection = Arc::new(OnceLock::new());
    let request = request.map(|body| checked_body(body, Messages::new(method, check_fields), rejection.clone()));
    let response = next.run(request).await;
    // A handler that relays the body reports its failure as a broken connection.
    match rejection.get() {
        Some(error) => from_error(error).into_http(),
        None => response,
    }
}

/// A client that does not state its versions is limited only by the fields that it uses.
fn check_client(versions: VersionRange, request: &Request) -> Result<(), ApiError> {
    let Some(value) = request.headers().get(VERSIONS_HEADER) else {
        return Ok(());
    };
    versions.check_peer("this client", value.to_str().unwrap_or_default().parse()?)
}

fn check_fields(method: MethodType, message: &[u8]) -> Result<(), ApiError> {
    method.check(message).map_err(|error| {
        let object = if error.path.is_empty() {
            "request"
        } else {
            error.path.as_str()
        };
        ApiError::invalid(object, error.reason)
            .hint("the request uses a newer API than this server or agent: upgrade it, or leave the field out")
    })
}

/// Returns a body that fails instead of completing a rejected message, and then sets `rejection`.
pub(crate) fn checked_body(body: Body, messages: Messages, rejection: Arc<OnceLock<ApiError>>) -> Body {
    Body::new(CheckedBody {
        body,
        messages,
        rejection,
    })
}

/// Accepts or rejects one encoded message.
pub(crate) type Check = fn(MethodType, &[u8]) -> Result<(), ApiError>;

/// Splits a body into messages and checks them.
pub(crate) struct Messages {
    method: MethodType,
    check: Check,
    /// The start of an incomplete message.
    pending: Vec<u8>,
    /// Set after a compressed or oversized message, at which the decoder fails the call.
    is_abandoned: bool,
}

impl Messages {
    pub(crate) const fn new(method: MethodType, check: Check) -> Self {
        Self {
            method,
            check,
            pending: Vec::new(),
            is_abandoned: false,
        }
    }

    /// Checks the messages that `data` completes.
    fn push(&mut self, data: &[u8]) -> Result<(), ApiError> {
        if self.is_abandoned {
            return Ok(());
        }
        // The limiter passes whole messages, which need no copy.
        let mut joined = std::mem::take(&mut self.pending);
        let data = if joined.is_empty() {
            data
        } else {
            joined.extend_from_slice(data);
            joined.as_slice()
        };
        let mut start = 0;
        while let Some((&[is_compressed, length @ ..], rest)) = data[start..].split_first_chunk::<HEADER_BYTES>() {
            let length = u32::from_be_bytes(length) as usize;
            self.is_abandoned = is_compressed != 0 || length > REQUEST_BYTES_MAX;
            let Some(message) = rest.get(..length).filter(|_| !self.is_abandoned) else {
                break;
            };
            (self.check)(self.method, message)?;
            start += HEADER_BYTES + length;
        }
        self.pending = match start {
            0 if !joined.is_empty() => joined,
            _ => data[start..].to_vec(),
        };
        Ok(())
    }
}

struct CheckedBody {
    body: Body,
    messages: Messages,
    rejection: Arc<OnceLock<ApiError>>,
}

impl hyper::body::Body for CheckedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.rejection.get().is_some() {
            return Poll::Ready(None);
        }
        let frame = ready!(hyper::body::Body::poll_frame(Pin::new(&mut this.body), context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(error) = this.messages.push(data)
        {
            let status = from_error(this.rejection.get_or_init(|| error));
            return Poll::Ready(Some(Err(axum::Error::new(status))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        hyper::body::Body::is_end_stream(&self.body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_field_is_found_in_any_message_however_the_body_is_split() {
        // An empty message, and one with the varint field 2047.
        const SENT: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0xf8, 0x7f, 1];
        for size in 1..=SENT.len() {
            let mut messages = Messages::new(MethodType::of("/gantry.api.v1.Resources/Get").unwrap(), check_fields);
            let mut results: Vec<_> = SENT.chunks(size).map(|chunk| messages.push(chunk)).collect();
            let last = results.pop().unwrap().unwrap_err();
            assert_eq!(last.reason, "unknown field number 2047");
            assert!(results.iter().all(Result::is_ok));
        }
    }
}
