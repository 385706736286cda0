//! Converts responses to YAML for the clients that prefer it.

use axum::body::Body;
use axum::response::Response;
use futures::StreamExt;
use gantry_kube_objects::Status;
use gantry_model::ApiError;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use serde_json::Value;

use super::response::cluster_error;
use crate::context::{Context, Cost};
use crate::current_call::Call;

pub const MEDIA_TYPE: &str = "application/yaml";

/// The media ranges that include JSON.
pub const JSON_RANGES: [&str; 4] = ["", "*/*", "application/*", "application/json"];

/// The memory of a conversion, as a multiple of its JSON.
const MEMORY_FACTOR: usize = 12;

/// Returns whether YAML precedes JSON in the `Accept` header.
pub fn is_preferred(headers: &HeaderMap) -> bool {
    let ranges = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let mut media_types = ranges
        .unwrap_or_default()
        .split(',')
        .filter_map(|range| Some(range.split(';').next()?.trim()));
    media_types.find(|media_type| *media_type == MEDIA_TYPE || JSON_RANGES.contains(media_type)) == Some(MEDIA_TYPE)
}

/// Converts a response that is one JSON document, or fails with 429 if the caller's share has no room for all of it.
pub async fn convert(context: &Context, response: Response) -> Result<Response, Status> {
    if response
        .headers()
        .get(CONTENT_TYPE)
        .is_none_or(|media_type| media_type != "application/json")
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
    let encode = || {
        let value: Value = serde_json::from_slice(&json).map_err(|error| ApiError::internal("", error.to_string()))?;
        let mut options = serde_saphyr::SerializerOptions::default();
        options.prefer_block_scalars = false;
        serde_saphyr::to_string_with_options(&value, options).map_err(|error| ApiError::internal("", error.to_string()))
    };
    let text = context.isolation.run(Cost::High, encode).await.map_err(cluster_error)?;
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    Ok(Response::from_parts(head, Body::from(text)))
}
