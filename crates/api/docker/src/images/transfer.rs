//! Pulls, pushes and logins. Clients parse the messages of a transfer, so they are worded as Docker's.

use axum::response::Response;
use gantry_model::ImageReference;
use gantry_proto::api::{CheckLoginRequest, PullImageRequest, PushImageRequest, SearchImagesRequest, TransferProgress};
use hyper::StatusCode;
use serde_json::{Value, json};

use super::names::{details, is_repository, with_tag};
use crate::error::{Error, Result};
use crate::registry_auth::{self, AuthConfig};
use crate::request::Request;
use crate::response;

const AUTH_HEADER: &str = "x-registry-auth";

/// Returns the message for the progress of a layer; `None` for any other step.
fn layer_message(step: &TransferProgress, is_push: bool) -> Option<Value> {
    let id = step.what.strip_prefix("sha256:")?.get(..12)?;
    let status = match (step.phase.as_str(), is_push) {
        ("waiting", _) => "Waiting",
        ("downloading", _) => "Downloading",
        ("verifying", _) => "Verifying Checksum",
        ("extracting", _) => "Extracting",
        ("uploading", _) => "Pushing",
        ("mounted", _) => "Mounted from another repository",
        ("exists", false) => "Already exists",
        ("exists", true) => "Layer already exists",
        ("done", false) => "Pull complete",
        ("done", true) => "Pushed",
        ("retrying", _) => {
            return Some(json!({"status": format!("Retrying: {}", step.message), "progressDetail": {}, "id": id}));
        }
        _ => "Preparing",
    };
    let detail = match matches!(status, "Downloading" | "Pushing") {
        true => json!({"current": step.current, "total": step.total}),
        false => json!({}),
    };
    Some(json!({"status": status, "progressDetail": detail, "id": id}))
}

/// Returns the reference that a request names, and whether it stands for all tags.
fn target(request: &Request, name: &str) -> Result<(ImageReference, bool)> {
    let tag = request.query.get("tag");
    Ok((with_tag(name, tag)?, tag.is_none() && is_repository(name)))
}

/// Words the refusal of a registry as Docker does. Registries do not reveal whether a private repository exists.
fn pull_error(error: Error, reference: &ImageReference) -> Error {
    let reason = match error.status {
        StatusCode::FORBIDDEN => format!(
            "pull access denied for {}, repository does not exist or may require 'docker login'",
            reference.familiar_repository()
        ),
        StatusCode::NOT_FOUND => format!("manifest for {} not found", reference.familiar()),
        _ => return Error::new(StatusCode::INTERNAL_SERVER_ERROR, error.message),
    };
    Error::new(StatusCode::NOT_FOUND, format!("{reason}: {}", error.message))
}

/// Returns the digest that an image has in the repository of `reference`.
fn remote_digest(reference: &ImageReference, details: &Value) -> Option<String> {
    if let Some(digest) = reference.digest() {
        return Some(digest.to_string());
    }
    let prefix = format!("{}@", reference.familiar_repository());
    let mut names = details["RepoDigests"].as_array()?.iter();
    names.find_map(|name| name.as_str()?.strip_prefix(&prefix).map(str::to_string))
}

pub(super) async fn pull(request: Request) -> Result<Response> {
    let (reference, all_tags) = target(&request, request.query.get("fromImage").unwrap_or_default())?;
    let pull = PullImageRequest {
        reference: reference.to_string(),
        platform: request.query.get("platform").unwrap_or_default().to_string(),
        registry_auth: registry_auth::from_header(request.header(AUTH_HEADER), &reference),
        plain_http: false,
        all_tags,
        namespace: String::new(),
    };
    let backend = request.backend.clone();
    let name = if all_tags {
        reference.familiar_repository()
    } else {
        reference.familiar()
    };
    let before = details(&backend, &name).await.unwrap_or_default();
    let mut steps = backend.engine().pull_image(pull).await?.into_inner();
    // A failure before the first layer is the status of the response.
    let mut next = loop {
        match steps.message().await {
            Ok(Some(step)) if step.what == "manifest" => {}
            Ok(step) => break step,
            Err(status) => return Err(pull_error(status.into(), &reference)),
        }
    };
    Ok(response::json_lines(response::produce(move |sender| async move {
        let id = reference.digest().map_or_else(
            || reference.tag().unwrap_or_default().to_string(),
            |digest| digest.to_string(),
        );
        sender
            .send(json!({"status": format!("Pulling from {}", reference.repository()), "id": id}))
            .await;
        while let Some(step) = next {
            if let Some(message) = layer_message(&step, false) {
                sender.send(message).await;
            }
            let Some(result) = step.result else {
                next = steps.message().await?;
                continue;
            };
            for image in &result.images {
                let pulled = details(&backend, &image.digest).await?;
                let digest = remote_digest(&reference, &pulled).unwrap_or_else(|| image.digest.clone());
                sender.send(json!({"status": format!("Digest: {digest}")})).await;
            }
            let is_current = result.images.iter().all(|image| before["Id"] == image.config_digest);
            let outcome = if is_current {
                "Image is up to date"
            } else {
                "Downloaded newer image"
            };
            sender
                .send(json!({"status": format!("Status: {outcome} for {name}")}))
                .await;
            break;
        }
        Ok(())
    })))
}

pub(super) async fn push(request: Request) -> Result<Response> {
    request.refuse_platform()?;
    let (reference, all_tags) = target(&request, &request.name)?;
    let push = PushImageRequest {
        reference: reference.to_string(),
        registry_auth: registry_auth::from_header(request.header(AUTH_HEADER), &reference),
        all_tags,
        ..PushImageRequest::default()
    };
    let mut steps = request.engine().push_image(push).await?.into_inner();
    Ok(response::json_lines(response::produce(move |sender| async move {
        sender
            .send(json!({"status": format!("The push refers to repository [{}]", reference.name())}))
            .await;
        while let Some(step) = steps.message().await? {
            if let Some(message) = layer_message(&step, true) {
                sender.send(message).await;
            }
            for image in step.result.into_iter().flat_map(|result| result.images) {
                let name = image
                    .references
                    .first()
                    .and_then(|name| name.parse::<ImageReference>().ok());
                let tag = name.as_ref().and_then(ImageReference::tag).unwrap_or_default();
                let size = image.manifest.map_or(0, |manifest| manifest.size_bytes);
                sender
                    .send(json!({"status": format!("{tag}: digest: {} size: {size}", image.digest)}))
                    .await;
                sender
                    .send(json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": image.digest, "Size": size}}))
                    .await;
            }
        }
        Ok(())
    })))
}

pub(super) async fn login(mut request: Request) -> Result<Response> {
    let config: AuthConfig = request.json().await?;
    let login = CheckLoginRequest {
        registry: if config.serveraddress.is_empty() {
            "docker.io".to_string()
        } else {
            config.serveraddress.clone()
        },
        auth: config.credentials(),
    };
    match request.engine().check_login(login).await.map_err(Error::from) {
        Ok(_) => Ok(response::json(
            &json!({"IdentityToken": "", "Status": "Login Succeeded"}),
        )),
        Err(error) if error.status == StatusCode::FORBIDDEN => Err(Error::new(StatusCode::UNAUTHORIZED, error.message)),
        Err(error) => Err(error),
    }
}

pub(super) async fn inspect_remote(request: Request) -> Result<Response> {
    let reference = with_tag(&request.name, None)?;
    let lookup = PullImageRequest {
        reference: reference.to_string(),
        registry_auth: registry_auth::from_header(request.header(AUTH_HEADER), &reference),
        ..PullImageRequest::default()
    };
    let image = request.engine().inspect_remote_image(lookup).await?.into_inner();
    let platforms = image.platforms.iter().map(|platform| {
        let fields = ["os", "architecture", "variant"].into_iter().zip(platform.split('/'));
        fields.collect::<Value>()
    });
    Ok(response::json(&json!({
        "Descriptor": {"mediaType": image.media_type, "digest": image.digest, "size": image.size_bytes},
        "Platforms": platforms.collect::<Value>(),
    })))
}

pub(super) async fn search(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["is-automated", "is-official", "stars"])?;
    let is_official = filters.flag("is-official")?;
    // Registries no longer report automated builds.
    let needs_automated = filters.flag("is-automated")? == Some(true);
    let mut stars_min = 0;
    for text in filters.get("stars") {
        let invalid = |_| Error::invalid(format!("invalid filter 'stars={text}': expected a number"));
        stars_min = text.parse::<u64>().map_err(invalid)?.max(stars_min);
    }
    let limit = request
        .query
        .number::<u32>("limit")?
        .filter(|limit| *limit > 0)
        .unwrap_or(25);
    if limit > 100 {
        return Err(Error::invalid(format!(
            "limit {limit} is outside the range of [1, 100]"
        )));
    }
    let text = request.query.get("term").unwrap_or_default();
    let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
    let with_host = text.split_once('/').filter(|(first, _)| is_host(first));
    let (registry, term) = with_host.unwrap_or(("docker.io", text.trim_start_matches("library/")));
    let search = SearchImagesRequest {
        registry: registry.to_string(),
        term: term.to_string(),
        limit,
        auth: registry_auth::credentials(request.header(AUTH_HEADER)),
    };
    let mut found = request.engine().search_images(search).await?.into_inner().items;
    found.retain(|item| {
        !needs_automated && item.stars >= stars_min && is_official.is_none_or(|wanted| wanted == item.is_official)
    });
    let items = found.iter().map(|item| {
        json!({
            "name": item.name, "description": item.description, "star_count": item.stars, "is_official": item.is_official,
            "is_automated": false,
        })
    });
    Ok(response::json(&items.collect::<Value>()))
}
