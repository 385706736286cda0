//! A container's files: archives in both directions, the export and the changes.

use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::TryStreamExt;
use gantry_proto::api::{
    Chunk, ContainerRequest, CopyFromRequest, CopyToInput, CopyToStart, FileChangeKind, copy_to_input,
};
use hyper::StatusCode;
use serde_json::{Value, json};
use tonic::Streaming;

use super::logs::timestamp;
use super::session;
use super::target::Target;
use crate::error::{Error, Result};
use crate::request::Request;
use crate::response;

const STAT_HEADER: &str = "x-docker-container-path-stat";

/// Returns the container and the path of a request.
async fn source(request: &Request) -> Result<CopyFromRequest> {
    let path = request.query.get("path");
    let path = path.ok_or_else(|| Error::invalid("bad parameter: path cannot be empty"))?;
    Ok(CopyFromRequest {
        container: Target::find(request).await?.reference,
        path: path.to_string(),
        follow_link: false,
        absolute_names: true,
    })
}

/// Words a 404 as Docker does, because clients distinguish a missing path from a missing container by the message.
fn missing_path(request: &Request, error: impl Into<Error>) -> Error {
    let mut error = error.into();
    if error.status == StatusCode::NOT_FOUND {
        let path = request.query.get("path").unwrap_or_default();
        error.message = format!("Could not find the file {path} in container {}", request.name);
    }
    error
}

/// Returns the value of [`STAT_HEADER`].
async fn stat(request: &Request, source: &CopyFromRequest) -> Result<String> {
    let stat = request.engine().stat_path(source.clone()).await;
    let stat = stat.map_err(Error::internal_instead_of(&[StatusCode::BAD_REQUEST]));
    let stat = stat.map_err(|error| missing_path(request, error))?.into_inner();
    let stat = json!({
        "name": source.path.rsplit('/').find(|name| !name.is_empty()).unwrap_or("/"),
        "size": stat.size_bytes,
        "mode": go_mode(stat.mode),
        "mtime": timestamp(stat.modified_at_ns).to_string(),
        "linkTarget": stat.resolved,
    });
    Ok(BASE64_STANDARD.encode(stat.to_string()))
}

/// Converts the mode of stat(2) to Go's `fs.FileMode`.
pub(super) fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o020_000 => (1 << 26) | (1 << 21),
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        _ => 0,
    };
    let set_ids = (mode & 0o6000) << 12;
    let sticky = (mode & 0o1000) << 11;
    kind | set_ids | sticky | (mode & 0o777)
}

pub(super) async fn head(request: Request) -> Result<Response> {
    let stat = stat(&request, &source(&request).await?).await?;
    Ok([(STAT_HEADER, stat)].into_response())
}

pub(super) async fn get(request: Request) -> Result<Response> {
    let source = source(&request).await?;
    let stat = stat(&request, &source).await?;
    let chunks = request.engine().copy_from(source).await;
    let chunks = chunks.map_err(|status| missing_path(&request, status))?.into_inner();
    Ok(([(STAT_HEADER, stat)], tar(chunks)).into_response())
}

fn tar(chunks: Streaming<Chunk>) -> Response {
    response::stream(
        "application/x-tar",
        chunks.map_ok(|chunk| chunk.data).map_err(Error::from),
    )
}

pub(super) async fn put(mut request: Request) -> Result<Response> {
    let CopyFromRequest { container, path, .. } = source(&request).await?;
    let input = Some(copy_to_input::Input::Start(CopyToStart {
        container,
        path,
        archive: true,
        owned_by_user: request.query.flag("copyUIDGID"),
        allows_type_change: !request.query.flag("noOverwriteDirNonDir"),
        detects_compression: true,
    }));
    let (inputs, messages) = session::open(CopyToInput { input });
    let mut upload = request.upload();
    // Reads the whole body even if the call has ended, because most clients read no response before they have sent it.
    let feeding = async move {
        while let Some(data) = upload.try_next().await? {
            let input = Some(copy_to_input::Input::Data(data));
            drop(inputs.send(CopyToInput { input }).await);
        }
        Ok::<(), Error>(())
    };
    let mut engine = request.engine();
    let (fed, copied) = futures::future::join(feeding, engine.copy_to(messages)).await;
    fed?;
    copied.map_err(|status| missing_path(&request, status))?;
    Ok(response::empty(StatusCode::OK))
}

pub(super) async fn export(request: Request) -> Result<Response> {
    let container = Target::find(&request).await?.reference;
    let chunks = request
        .engine()
        .export_container(ContainerRequest { container })
        .await?;
    Ok(tar(chunks.into_inner()))
}

pub(super) async fn changes(request: Request) -> Result<Response> {
    let container = Target::find(&request).await?.reference;
    let reply = request.engine().diff_container(ContainerRequest { container }).await?;
    let mut changes: Option<Vec<Value>> = None;
    for change in reply.into_inner().items {
        let kind = match change.kind() {
            FileChangeKind::Unspecified | FileChangeKind::Changed => 0,
            FileChangeKind::Added => 1,
            FileChangeKind::Deleted => 2,
        };
        changes
            .get_or_insert_default()
            .push(json!({"Path": change.path, "Kind": kind}));
    }
    Ok(response::json(&changes))
}
