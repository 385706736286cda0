//! Listing of repositories, tags and referrers.

use axum::http::{HeaderName, StatusCode, header};
use axum::response::Response;
use gantry_model::Digest;
use gantry_model::object::RegistryAction;
use serde_json::{Value, json};

use crate::backend::{Backend, Referrer, Repository};
use crate::exchange::{RequestContext, json_response, set_header};
use crate::{Code, PAGE_MAX, RegistryError};

const FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

pub(crate) async fn catalog<B: Backend>(backend: &B, request: &RequestContext) -> Result<Response, RegistryError> {
    let all = backend.repositories().await?.into_iter();
    let all = all.filter(|repository| request.access.allows(repository, RegistryAction::Pull));
    let (page, next) = page(request, all)?;
    let mut response = json_response(StatusCode::OK, &json!({ "repositories": page }));
    link(&mut response, "/v2/_catalog", next.as_ref());
    Ok(response)
}

pub(crate) async fn tags<B: Backend>(
    backend: &B,
    request: &RequestContext,
    repository: &Repository,
) -> Result<Response, RegistryError> {
    let all = backend.tags(repository).await?.ok_or_else(|| {
        let message = format!("repository {} not found", repository.familiar);
        RegistryError::new(Code::NameUnknown, message)
    })?;
    let (page, next) = page(request, all.into_iter())?;
    let body = json!({ "name": repository.requested, "tags": page });
    let mut response = json_response(StatusCode::OK, &body);
    let path = format!("/v2/{}/tags/list", repository.requested);
    link(&mut response, &path, next.as_ref());
    Ok(response)
}

pub(crate) async fn referrers<B: Backend>(
    backend: &B,
    request: &RequestContext,
    repository: &Repository,
    subject: Digest,
) -> Result<Response, RegistryError> {
    let wanted = request.parameter("artifactType");
    let all = backend.referrers(repository, subject).await?.into_iter();
    let matches_filter =
        |referrer: &Referrer| wanted.is_none_or(|wanted| referrer.artifact_type.as_deref() == Some(wanted));
    let manifests: Vec<Value> = all
        .filter(matches_filter)
        .map(|referrer| descriptor_of(&referrer))
        .collect();
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests });
    let mut response = json_response(StatusCode::OK, &index);
    set_header(&mut response, header::CONTENT_TYPE, INDEX_TYPE.to_string());
    if wanted.is_some() {
        set_header(&mut response, FILTERS_APPLIED, "artifactType".to_string());
    }
    Ok(response)
}

fn descriptor_of(referrer: &Referrer) -> Value {
    let mut descriptor = json!({
        "mediaType": referrer.media_type,
        "digest": referrer.digest.to_string(),
        "size": referrer.size,
    });
    if let Some(artifact_type) = &referrer.artifact_type {
        descriptor["artifactType"] = json!(artifact_type);
    }
    if !referrer.annotations.is_empty() {
        descriptor["annotations"] = json!(referrer.annotations);
    }
    descriptor
}

/// The query parameters of the next page.
struct NextPage {
    count: usize,
    last: String,
}

/// Returns up to `n` entries after `last`, and the parameters of the next page.
fn page(
    request: &RequestContext,
    all: impl Iterator<Item = String>,
) -> Result<(Vec<String>, Option<NextPage>), RegistryError> {
    let count = match request.parameter("n") {
        None => PAGE_MAX,
        Some(text) => {
            let count = text.parse::<usize>();
            let count = count
                .map_err(|_| RegistryError::new(Code::SizeInvalid, format!("invalid n={text}: expected a number")))?;
            count.min(PAGE_MAX)
        }
    };
    let last = request.parameter("last").unwrap_or_default();
    let mut rest = all.filter(|entry| last.is_empty() || entry.as_str() > last);
    let page: Vec<String> = rest.by_ref().take(count).collect();
    let next = page.last().filter(|_| rest.next().is_some());
    let next = next.map(|last| NextPage {
        count,
        last: last.clone(),
    });
    Ok((page, next))
}

fn link(response: &mut Response, path: &str, next: Option<&NextPage>) {
    if let Some(next) = next {
        let query = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("n", &next.count.to_string())
            .append_pair("last", &next.last)
            .finish();
        set_header(response, header::LINK, format!("<{path}?{query}>; rel=\"next\""));
    }
}
