//! A routed request.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use gantry_proto::api::engine_client::EngineClient;
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::de::DeserializeOwned;

use crate::backend::{Backend, Channel, Scope};
use crate::error::{Error, Result};
use crate::json;
use crate::query::Query;

/// The largest body that is read as a whole. The kernel limits a container's arguments and environment to about 2 MiB.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The same for a namespace's socket, and its largest head. Any container may call it, and the agent's memory pays.
pub(crate) const UNTRUSTED_BYTES_MAX: usize = 32 << 10;

/// The minor version of the newest API, `1.48`: the first with mounts of images. Later ones drop fields that clients still read.
pub(crate) const VERSION_MAX: u32 = 48;

/// The minor version of the oldest API, as in Docker 26.
pub(crate) const VERSION_MIN: u32 = 24;

/// What a handler receives.
pub(crate) struct Request {
    pub(crate) backend: Backend,
    /// The decoded parameter of the path; empty if the route has none.
    pub(crate) name: String,
    pub(crate) query: Query,
    /// The minor version of the API that the path names, or else [`VERSION_MAX`].
    pub(crate) version: u32,
    pub(crate) head: Parts,
    /// Unlike a `Body`, this is `Sync`, so that a future may hold a reference to the request.
    body: tokio::sync::Mutex<Body>,
}

impl Request {
    pub(crate) fn new(backend: Backend, name: String, version: u32, request: axum::extract::Request) -> Self {
        let (head, body) = request.into_parts();
        Self {
            backend,
            name,
            query: Query::parse(head.uri.query().unwrap_or_default()),
            version,
            head,
            body: body.into(),
        }
    }

    /// Returns a client of the node's engine.
    pub(crate) fn engine(&self) -> EngineClient<Channel> {
        self.backend.engine()
    }

    /// Fails if the request selects one platform of an image, which would otherwise be ignored.
    pub(crate) fn refuse_platform(&self) -> Result<()> {
        match self.query.get("platform") {
            None | Some("") => Ok(()),
            Some(_) => Err(Error::invalid(
                "this command cannot select one platform of an image; omit --platform",
            )),
        }
    }

    /// Returns a header that is present, printable and not empty.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let value = self.head.headers.get(name)?.to_str().ok()?;
        (!value.is_empty()).then_some(value)
    }

    /// Takes the body as a stream of any length.
    pub(crate) fn upload(&mut self) -> impl Stream<Item = Result<Bytes>> + Send + Unpin + use<> {
        let chunks = std::mem::take(self.body.get_mut()).into_data_stream();
        chunks.map_err(|error| Error::invalid(format!("failed to read the request: {error}")))
    }

    /// Takes the whole body. One beyond [`DOCUMENT_BYTES_MAX`] is a 413.
    pub(crate) async fn bytes(&mut self) -> Result<Vec<u8>> {
        let bytes_max = match self.backend.scope {
            Scope::Node => DOCUMENT_BYTES_MAX,
            Scope::Namespace(_) => UNTRUSTED_BYTES_MAX,
        };
        let mut chunks = self.upload();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            if bytes.len() + chunk.len() > bytes_max {
                let message = format!("the request is larger than {bytes_max} bytes");
                return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    /// Takes the body and [decodes](json::decode) it. An empty one is an object without fields.
    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T> {
        let bytes = self.bytes().await?;
        let text: &[u8] = if bytes.trim_ascii().is_empty() { b"{}" } else { &bytes };
        json::decode(serde_json::from_slice(text).map_err(|error| json::invalid(&error))?)
    }
}
