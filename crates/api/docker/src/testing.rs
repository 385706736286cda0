//! A fake gRPC API, against which tests send Docker's requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use gantry_model::ApiError;
use gantry_rpc::status::from_error;
use http_body_util::{BodyExt, Full};
use hyper::HeaderMap;
use prost::Message;
use serde_json::Value;
use tonic::Status;

use crate::backend::{Backend, Scope};
use crate::router::handle;

type Method = Arc<dyn Fn(Bytes) -> Result<Vec<u8>, ApiError> + Send + Sync>;

/// The methods that a test has defined. Any other is unimplemented.
#[derive(Clone, Default)]
pub(crate) struct FakeApi(BTreeMap<&'static str, Method>);

impl FakeApi {
    /// Defines a method, such as `ListContainers`. Once its input has ended, it gets the first message and returns all replies.
    pub(crate) fn on<I: Message + Default, O: Message>(
        mut self,
        name: &'static str,
        handler: impl Fn(I) -> Result<Vec<O>, ApiError> + Send + Sync + 'static,
    ) -> Self {
        let method = move |mut input: Bytes| {
            input.advance(1);
            let length = input.get_u32() as usize;
            let mut output = Vec::new();
            for reply in handler(I::decode(input.split_to(length)).unwrap())? {
                output.put_u8(0);
                output.put_u32(reply.encoded_len().try_into().unwrap());
                output.extend(reply.encode_to_vec());
            }
            Ok(output)
        };
        self.0.insert(name, Arc::new(method));
        self
    }

    pub(crate) fn backend(&self, scope: Scope) -> Backend {
        let methods = self.0.clone();
        Backend::new(scope, move |request| {
            let name = request.uri().path().rsplit('/').next().unwrap().to_string();
            let method = methods.get(name.as_str()).cloned();
            let responding = async move {
                let input = to_bytes(request.into_body(), usize::MAX).await.unwrap();
                match method.map(|method| method(input)) {
                    Some(Ok(output)) => with_trailers(output),
                    Some(Err(error)) => from_error(&error).into_http(),
                    None => Status::unimplemented(name).into_http(),
                }
            };
            responding.boxed()
        })
    }

    /// Sends a request such as `GET /containers/json?all=1` in the scope of a node.
    pub(crate) async fn send(&self, line: &str, body: &str) -> (u16, Value) {
        send(self.backend(Scope::Node), line, body).await
    }
}

fn with_trailers(output: Vec<u8>) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let body = Full::new(Bytes::from(output)).with_trailers(std::future::ready(Some(Ok(trailers))));
    Response::new(Body::new(body))
}

/// Returns the status and the body of the response. A body that is not one JSON value becomes a string.
pub(crate) async fn send(backend: Backend, line: &str, body: &str) -> (u16, Value) {
    let (method, uri) = line.split_once(' ').unwrap();
    let request = hyper::Request::builder().method(method).uri(uri);
    let response = handle(backend, request.body(Body::from(body.to_string())).unwrap()).await;
    let status = response.status().as_u16();
    let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let text = |_| Value::from(String::from_utf8_lossy(&bytes));
    (status, serde_json::from_slice(&bytes).unwrap_or_else(text))
}
