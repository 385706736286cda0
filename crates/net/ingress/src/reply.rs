//! The responses that the ingress generates itself.

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};

use crate::grpc;
use crate::response_body::ServerBody;

/// The text of a response, for its translation to gRPC.
#[derive(Clone)]
struct Message(Bytes);

/// Returns a response with one line of text, or without a body if the message is empty.
pub(crate) fn text(status: StatusCode, message: &str) -> Response<ServerBody> {
    let mut response = Response::new(ServerBody::text(Bytes::new()));
    if !message.is_empty() {
        let line = Bytes::from(format!("{message}\n"));
        response.extensions_mut().insert(Message(line.slice(..message.len())));
        *response.body_mut() = ServerBody::text(line);
        let content_type = HeaderValue::from_static("text/plain");
        response.headers_mut().insert(CONTENT_TYPE, content_type);
    }
    *response.status_mut() = status;
    response
}

/// Turns an error from [`text`] into the status of a gRPC call, so that the client shows the reason. Other responses are unchanged.
pub(crate) fn translate_to_grpc(response: &mut Response<ServerBody>) {
    let message = response.extensions_mut().remove::<Message>();
    let (Some(Message(message)), Some(code)) = (message, grpc::status_code(response.status())) else {
        return;
    };
    *response.status_mut() = StatusCode::OK;
    *response.body_mut() = ServerBody::text(Bytes::new());
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", code.into());
    if let Ok(message) = HeaderValue::from_maybe_shared(message) {
        headers.insert("grpc-message", message);
    }
}
