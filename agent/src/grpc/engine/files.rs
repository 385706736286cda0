//! Container file operations: copy in and out, export, and diff against the image.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_model::container::{FileChange, FileChangeKind};
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api::{self, Chunk, CopyFromRequest, CopyToInput, DiffContainerReply, Empty, copy_to_input};
use gantry_rpc::keyed_limiter::KeyedPermit;
use gantry_runtime::{ChangeKind, CopyError, CopyInOptions, Handle, PathStat};
use tonic::Streaming;

use super::super::chunks::{receive_bytes, send_bytes};
use super::super::{NodeService, ResponseStream, Target, first_message, namespace_of, no_start};
use crate::host::{ChunkReader, blocking, blocking_in_turn};
use crate::limits::NAMESPACE_COPIES_MAX;

/// Counts a copy of a replica that is named with its namespace.
fn admit(service: &NodeService, container: &str) -> Result<Option<KeyedPermit>, ApiError> {
    let Some(namespace) = namespace_of(container) else {
        return Ok(None);
    };
    service.copies.try_acquire(namespace).map(Some).ok_or_else(|| {
        let reason = format!("its namespace already has {NAMESPACE_COPIES_MAX} copies in progress on this node");
        ApiError::exhausted(format!("replica {container}"), reason).hint("try again when one has ended")
    })
}

/// Returns the container's handle. If the container has never started, creates its rootfs first: it has the image's
/// files, and anything copied in is present at the first start.
async fn handle(service: &NodeService, target: &Target) -> Result<Arc<Handle>, ApiError> {
    let containers = target.containers.clone();
    let id = target.id;
    let error = match blocking(move || containers.handle(id)).await {
        Err(error) if error.code == ErrorCode::NotFound => error,
        opened => return opened,
    };
    let launch = service.engine.rootfs_spec(target.id).await?.ok_or(error)?;
    let containers = target.containers.clone();
    blocking(move || {
        containers.create_rootfs(&launch)?;
        containers.handle(id)
    })
    .await
}

fn copy_error(name: &str, error: CopyError) -> ApiError {
    error.into_api_error(&format!("container {name}"))
}

/// Resolves a relative path against the root, as in Docker.
fn absolute(path: &str) -> PathBuf {
    Path::new("/").join(path.trim_start_matches('/'))
}

/// Returns the path that a request denotes, and its metadata.
fn find(handle: &Handle, request: &CopyFromRequest) -> Result<(PathBuf, PathStat), CopyError> {
    let mut path = absolute(&request.path);
    let mut stat = handle.stat_path(&path)?;
    if let Some(resolved) = stat.resolved.take_if(|_| request.follow_link) {
        stat = handle.stat_path(&resolved)?;
        path = resolved;
    }
    if path.parent().is_none() && !request.absolute_names {
        path = PathBuf::from("/.");
    }
    Ok((path, stat))
}

pub(super) async fn stat(service: &NodeService, request: CopyFromRequest) -> Result<api::PathStat, ApiError> {
    let _permit = admit(service, &request.container)?;
    let target = service.target(&request.container).await?;
    let handle = handle(service, &target).await?;
    let namespace = namespace_of(&request.container).unwrap_or_default().to_string();
    let found = blocking_in_turn("stat", &namespace, move || find(&handle, &request)).await;
    let (_, stat) = found.map_err(|error| copy_error(&target.name, error))?;
    Ok(api::PathStat {
        size_bytes: stat.size,
        mode: stat.mode,
        modified_at_ns: stat.modified_ns,
        resolved: stat.resolved.unwrap_or_default().display().to_string(),
    })
}

pub(super) async fn copy_from(
    service: &NodeService,
    request: CopyFromRequest,
) -> Result<ResponseStream<Chunk>, ApiError> {
    let permit = admit(service, &request.container)?;
    let target = service.target(&request.container).await?;
    let handle = handle(service, &target).await?;
    let helpers = target.helpers();
    let name = target.name;
    let container = Arc::clone(&handle);
    let namespace = namespace_of(&request.container).unwrap_or_default().to_string();
    // Report a missing path before the stream starts.
    let found = blocking_in_turn("stat", &namespace, move || find(&container, &request)).await;
    let (path, _) = found.map_err(|error| copy_error(&name, error))?;
    service.emit(target.id, "archive-path", &[]);
    Ok(send_bytes(move |sink| {
        let _permit = permit;
        handle
            .copy_out(&helpers, &path, sink)
            .map_err(|error| copy_error(&name, error))
    }))
}

pub(super) async fn export(service: &NodeService, container: &str) -> Result<ResponseStream<Chunk>, ApiError> {
    let permit = admit(service, container)?;
    let target = service.target(container).await?;
    let handle = handle(service, &target).await?;
    let helpers = target.helpers();
    let name = target.name;
    service.emit(target.id, "export", &[]);
    Ok(send_bytes(move |sink| {
        let _permit = permit;
        handle.export(&helpers, sink).map_err(|error| copy_error(&name, error))
    }))
}

pub(super) async fn copy_to(service: &NodeService, mut input: Streaming<CopyToInput>) -> Result<Empty, ApiError> {
    let Some(copy_to_input::Input::Start(start)) = first_message(&mut input, "copy").await?.input else {
        return Err(no_start("copy"));
    };
    let permit = admit(service, &start.container)?;
    let target = service.target(&start.container).await?;
    let handle = handle(service, &target).await?;
    let data = |message: CopyToInput| match message.input? {
        copy_to_input::Input::Data(data) => Some(data),
        copy_to_input::Input::Start(_) => None,
    };
    let id = target.id;
    let extract = move |source: ChunkReader| {
        let _permit = permit;
        let options = CopyInOptions {
            owner: (!start.archive).then_some((0, 0)),
            owned_by_user: start.owned_by_user,
            allow_type_change: start.allows_type_change,
            detects_compression: start.detects_compression,
        };
        let copied = handle.copy_in(&target.helpers(), &absolute(&start.path), source, options);
        copied.map_err(|error| copy_error(&target.name, error))
    };
    let (received, written) = receive_bytes(input, "copy", data, extract).await;
    // If the writer aborted, its error is more specific than the stream's.
    written?;
    received?;
    service.emit(id, "extract-to-dir", &[]);
    Ok(Empty {})
}

pub(super) async fn diff(service: &NodeService, container: &str) -> Result<DiffContainerReply, ApiError> {
    let _permit = admit(service, container)?;
    let target = service.target(container).await?;
    let handle = handle(service, &target).await?;
    let helpers = target.helpers();
    let namespace = namespace_of(container).unwrap_or_default();
    let changes = blocking_in_turn("diff", namespace, move || handle.changes(&helpers))
        .await
        .map_err(|error| copy_error(&target.name, error))?;
    let change = |change: gantry_runtime::FileChange| FileChange {
        path: change.path,
        kind: match change.kind {
            ChangeKind::Added => FileChangeKind::Added,
            ChangeKind::Changed => FileChangeKind::Changed,
            ChangeKind::Deleted => FileChangeKind::Deleted,
        },
    };
    let items = changes.into_iter().map(change);
    Ok(DiffContainerReply {
        items: items.map(|change| change.to_proto()).collect(),
    })
}

/// Returns the bytes of each replica's writable layer, logs and anonymous volumes.
pub(super) async fn replica_bytes(service: &NodeService) -> Result<Vec<u64>, ApiError> {
    let shared = Arc::clone(&service.shared);
    blocking(move || {
        let replicas = shared.disk.replicas()?.into_iter();
        Ok(replicas
            .map(|id| gantry_sys::tree::size_bytes(&shared.disk.replica(id)))
            .collect())
    })
    .await
}

/// Returns the bytes that each container has written to its rootfs and logs.
pub(super) async fn written_bytes(service: &NodeService) -> BTreeMap<ReplicaId, u64> {
    let store = service.engine.context().store.clone();
    let ids = service.engine.ids();
    blocking(move || {
        ids.into_iter()
            .map(|id| (id, gantry_sys::tree::size_bytes(&store.container(id))))
            .collect()
    })
    .await
}
