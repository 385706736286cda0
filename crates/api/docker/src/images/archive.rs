//! Creates images from archives and containers, and saves them as archives.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use gantry_dockerfile::redact_credentials;
use gantry_model::ImageReference;
use gantry_proto::api::import_image_chunk::Chunk;
use gantry_proto::api::import_image_start::Format;
use gantry_proto::api::{
    CommitContainerRequest, ExportImageRequest, ImageInfo, ImportImageChunk, ImportImageStart, TagImageRequest,
};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;

use super::names::{all, details, familiar, is_repository, with_tag};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::{build, response};

/// The settings that a commit may change, apart from those that its instructions do.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CommitBody {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Vec<String>,
    labels: BTreeMap<String, String>,
    exposed_ports: BTreeMap<String, Value>,
    volumes: BTreeMap<String, Value>,
    user: String,
    working_dir: String,
    stop_signal: String,
    on_build: Vec<String>,
}

impl CommitBody {
    /// Returns the settings as Dockerfile instructions.
    fn instructions(&self) -> Vec<String> {
        let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        let mut lines = Vec::new();
        lines.extend(
            self.entrypoint
                .iter()
                .map(|words| format!("ENTRYPOINT {}", json!(words))),
        );
        lines.extend(self.cmd.iter().map(|words| format!("CMD {}", json!(words))));
        lines.extend(self.env.iter().map(|variable| format!("ENV {}", quoted(variable))));
        lines.extend(
            self.labels
                .iter()
                .map(|(key, value)| format!("LABEL {}={}", quoted(key), quoted(value))),
        );
        lines.extend(self.exposed_ports.keys().map(|port| format!("EXPOSE {port}")));
        lines.extend(self.volumes.keys().map(|path| format!("VOLUME {}", json!([path]))));
        lines.extend(self.on_build.iter().map(|trigger| format!("ONBUILD {trigger}")));
        for (word, value) in [
            ("USER", &self.user),
            ("WORKDIR", &self.working_dir),
            ("STOPSIGNAL", &self.stop_signal),
        ] {
            lines.extend((!value.is_empty()).then(|| format!("{word} {value}")));
        }
        lines
    }
}

/// Returns the instructions of the parameter `changes`, each of which may have several lines.
fn changes(request: &Request) -> Vec<String> {
    let lines = request.query.all("changes").flat_map(str::lines);
    lines
        .filter(|line| !line.trim().is_empty())
        .map(str::to_string)
        .collect()
}

/// Returns the name for a new image; empty for none.
fn new_reference(request: &Request) -> Result<String> {
    let named = request
        .query
        .get("repo")
        .map(|name| with_tag(name, request.query.get("tag")));
    Ok(named
        .transpose()?
        .as_ref()
        .map(ImageReference::to_string)
        .unwrap_or_default())
}

/// Passes an archive to the engine, which rejects one that is cut short.
async fn upload(
    request: &Request,
    start: ImportImageStart,
    mut body: BoxStream<'static, Result<Bytes>>,
) -> Result<Vec<ImageInfo>> {
    let (sender, receiver) = tokio::sync::mpsc::channel(2);
    let feeding = async move {
        let mut next = Some(Chunk::Start(start));
        while next.is_some() {
            // If the call has ended, its status has the reason. Some clients read that only after they have sent everything.
            drop(sender.send(ImportImageChunk { chunk: next }).await);
            next = body.try_next().await?.map(Chunk::Data);
        }
        Ok::<(), Error>(())
    };
    let mut engine = request.engine();
    let (fed, reply) = tokio::join!(feeding, engine.import_image(ReceiverStream::new(receiver)));
    fed?;
    Ok(reply?.into_inner().images)
}

pub(super) async fn import(mut request: Request) -> Result<Response> {
    let source = match request.query.get("fromSrc") {
        None => return Err(Error::invalid("expected the parameter fromImage or fromSrc")),
        Some(source) if source == "-" || source.contains("://") => source.to_string(),
        Some(source) => format!("http://{source}"),
    };
    let message = format!("Imported from {}", redact_credentials(&source));
    let platform = request.query.get("platform").unwrap_or_default().to_string();
    let reference = new_reference(&request)?;
    let start = ImportImageStart {
        format: Format::Rootfs.into(),
        untagged: true,
        changes: changes(&request),
        message: request.query.get("message").map_or(message, str::to_string),
        ..ImportImageStart::default()
    };
    let body = match source.split_once("://") {
        None => request.upload().boxed(),
        Some(("http" | "https", _)) => build::download(&request.backend, &source)
            .await?
            .map_err(Error::from)
            .boxed(),
        Some((scheme, _)) => {
            return Err(Error::invalid(format!(
                "invalid scheme '{scheme}': expected http or https"
            )));
        }
    };
    let images = upload(&request, start, body).await?;
    let Some(image) = images.first() else {
        return Err(Error::invalid("the archive has no files"));
    };
    if !image.platform.starts_with(&platform) {
        return Err(Error::invalid(format!(
            "an import has the node's platform {}, not {platform}",
            image.platform
        )));
    }
    if !reference.is_empty() {
        let source = image.digest.clone();
        request
            .engine()
            .tag_image(TagImageRequest { source, reference })
            .await?;
    }
    Ok(response::json(&json!({"status": image.config_digest})))
}

pub(super) async fn load(mut request: Request) -> Result<Response> {
    request.refuse_platform()?;
    let start = ImportImageStart {
        format: Format::Archive.into(),
        ..ImportImageStart::default()
    };
    let body = request.upload().boxed();
    let images = match upload(&request, start, body).await {
        // Clients expect the error for an invalid archive in the stream.
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            return Ok(response::json_lines(stream::iter([Err(error)])));
        }
        images => images?,
    };
    let mut lines = Vec::new();
    for image in images {
        if image.references.is_empty() {
            lines.push(format!("Loaded image ID: {}\n", image.config_digest));
        }
        lines.extend(
            image
                .references
                .iter()
                .map(|name| format!("Loaded image: {}\n", familiar(name))),
        );
    }
    Ok(response::json_lines(
        stream::iter(lines).map(|line| Ok(json!({"stream": line}))),
    ))
}

pub(super) async fn save(request: Request) -> Result<Response> {
    request.refuse_platform()?;
    let known = all(&request).await?;
    let tags = known.iter().flat_map(|image| &image.references);
    let tags: Vec<ImageReference> = tags.filter_map(|name| name.parse().ok()).collect();
    let mut names: Vec<&str> = request.query.all("names").collect();
    names.extend(Some(request.name.as_str()).filter(|name| !name.is_empty()));
    let mut images = Vec::new();
    for name in names {
        let repository = name
            .parse::<ImageReference>()
            .ok()
            .filter(|_| is_repository(name))
            .map(|parsed| parsed.name());
        let count = images.len();
        images.extend(
            tags.iter()
                .filter(|tag| Some(tag.name()) == repository)
                .map(ImageReference::to_string),
        );
        if images.len() == count {
            details(&request.backend, name).await?;
            images.push(name.to_string());
        }
    }
    let export = ExportImageRequest {
        images,
        ..ExportImageRequest::default()
    };
    let chunks = request.engine().export_image(export).await?.into_inner();
    Ok(response::stream(
        "application/x-tar",
        chunks.map_ok(|chunk| chunk.data).map_err(Error::from),
    ))
}

pub(super) async fn commit(mut request: Request) -> Result<Response> {
    let body: CommitBody = request.json().await?;
    let text = |name| request.query.get(name).unwrap_or_default().to_string();
    let container = text("container");
    let commit = CommitContainerRequest {
        container: container.clone(),
        reference: new_reference(&request)?,
        message: text("comment"),
        author: text("author"),
        changes: [body.instructions(), changes(&request)].concat(),
        pause: request.query.flag_or("pause", true),
    };
    let reply = request.engine().commit_container(commit).await;
    let images = reply
        .map_err(Error::or_no_such("container", &container))?
        .into_inner()
        .images;
    Ok(response::created(
        &json!({"Id": images.first().map(|image| &image.config_digest)}),
    ))
}
