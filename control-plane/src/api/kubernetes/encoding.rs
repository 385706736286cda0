//! Converts responses from JSON for the clients that prefer YAML, or accept only protobuf.

use axum::body::Body;
use axum::response::Response;
use futures::StreamExt;
use gantry_kube_objects::{Status, encode};
use gantry_model::ApiError;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use serde_json::Value;

use super::response::cluster_error;
use crate::context::current_call::Call;
use crate::context::{Context, Cost};

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const PROTOBUF_WATCH: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// The memory of a conversion, as a multiple of its JSON.
const MEMORY_FACTOR: usize = 12;

/// The encoding of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Yaml,
    Protobuf,
}

impl Encoding {
    /// Returns the encoding of a media range without parameters.
    pub fn of_range(range: &str) -> Option<Self> {
        match range {
            "" | "*/*" | "application/*" | JSON => Some(Self::Json),
            YAML => Some(Self::Yaml),
            PROTOBUF => Some(Self::Protobuf),
            _ => None,
        }
    }

    /// Returns the first encoding in the `Accept` header. Protobuf counts as the last, since converting to it only costs time.
    pub fn preferred(headers: &HeaderMap) -> Self {
        let ranges = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
        let ranges = ranges.unwrap_or_default().split(',');
        let accepted = ranges.filter_map(|range| Self::of_range(range.split(';').next()?.trim()));
        let first = accepted.min_by_key(|encoding| *encoding == Self::Protobuf);
        first.unwrap_or(Self::Json)
    }

    /// Converts a response that is one JSON document, or fails with 429 if the caller's share has no room for all of it.
    pub async fn convert(self, context: &Context, response: Response) -> Result<Response, Status> {
        if response
            .headers()
            .get(CONTENT_TYPE)
            .is_none_or(|media_type| media_type != JSON)
        {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let mut chunks = body.into_data_stream();
        let mut memory = Call::current_share().empty_reservation();
        let mut json = Vec::new();
        while let Some(chunk) = chunks.next().await {
            json.extend_from_slice(&chunk.map_err(Status::internal)?);
            memory.grow_to(json.len() * MEMORY_FACTOR).map_err(cluster_error)?;
        }
        let converted = context.isolation.run(Cost::High, || self.encode(&json)).await;
        let (media_type, bytes) = converted.map_err(cluster_error)?.unwrap_or((JSON, json));
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
        Ok(Response::from_parts(head, Body::from(bytes)))
    }

    /// Returns the media type and the body, or `None` if the document stays JSON.
    fn encode(self, json: &[u8]) -> Result<Option<(&'static str, Vec<u8>)>, ApiError> {
        let value: Value = serde_json::from_slice(json).map_err(|error| ApiError::internal("", error.to_string()))?;
        Ok(match self {
            Self::Json => None,
            Self::Yaml => {
                let mut options = serde_saphyr::SerializerOptions::default();
                options.prefer_block_scalars = false;
                let text = serde_saphyr::to_string_with_options(&value, options);
                let text = text.map_err(|error| ApiError::internal("", error.to_string()))?;
                Some((YAML, text.into_bytes()))
            }
            Self::Protobuf => encode::protobuf(&value).map(|bytes| (PROTOBUF, bytes)),
        })
    }

    /// Converts the response of a watch, each part of which consists of whole events.
    pub fn convert_watch(self, response: Response) -> Response {
        if self != Self::Protobuf || !response.status().is_success() {
            return response;
        }
        let (mut head, body) = response.into_parts();
        let frames = body.into_data_stream().map(|chunk| {
            let frames = protobuf_events(&chunk?);
            frames.ok_or_else(|| axum::Error::new("an event has no protobuf encoding"))
        });
        head.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static(PROTOBUF_WATCH));
        Response::from_parts(head, Body::from_stream(frames))
    }
}

fn protobuf_events(json: &[u8]) -> Option<Vec<u8>> {
    let mut frames = Vec::new();
    for event in serde_json::Deserializer::from_slice(json).into_iter::<Value>() {
        frames.append(&mut encode::protobuf_event(&event.ok()?)?);
    }
    Some(frames)
}
