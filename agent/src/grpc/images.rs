//! Streaming image import and export, and image removal.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use gantry_image_store::{Format, ImageInfo, ImportOptions, Selector, Store};
use gantry_lifecycle::State;
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference};
use gantry_proto::api::import_image_start::Format as ImportFormat;
use gantry_proto::api::{
    Chunk, ExportImageRequest, ImportImageChunk, ImportImageReply, ImportImageStart, RemoveImageReply,
    RemoveImageRequest, import_image_chunk,
};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::engine::{emit_image_events, emit_removal_events, import_options};
use super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::drivers::blocking;
use crate::drivers::images::{ChunkReader, wire_info};
use crate::limits::CHUNK_BYTES;
use crate::node::context::Shared;

pub(super) fn read_error(error: &io::Error) -> ApiError {
    ApiError::new(ErrorCode::Internal, "blob", format!("failed to read: {error}"))
}

/// Exports images as an archive.
pub(super) fn export(service: &NodeService, request: ExportImageRequest) -> Result<ResponseStream<Chunk>, ApiError> {
    let store = Arc::clone(service.images.store());
    let found = request
        .images
        .iter()
        .map(|image| store.find(image).map_err(ApiError::from));
    let images: Vec<_> = found.collect::<Result<_, _>>()?;
    if request.files {
        return export_files(store, &images);
    }
    let format = if request.oci {
        Format::Oci
    } else {
        Format::DockerArchive
    };
    Ok(send_bytes(move |sink| {
        store.save(&images, sink, format).map_err(ApiError::from)
    }))
}

/// Exports the file system of one image, as `docker export` does for a container.
fn export_files(store: Arc<Store>, images: &[Selector]) -> Result<ResponseStream<Chunk>, ApiError> {
    let digest = match images {
        [Selector::Digest(digest)] => *digest,
        [Selector::Reference(reference)] => store.resolve(reference).ok_or_else(|| {
            ApiError::new(
                ErrorCode::NotFound,
                format!("image {}", reference.familiar()),
                "not found on this node",
            )
        })?,
        _ => {
            return Err(ApiError::new(
                ErrorCode::Invalid,
                "image export",
                "expected exactly one image",
            ));
        }
    };
    Ok(send_bytes(move |sink| {
        store.export(digest, sink).map_err(ApiError::from)
    }))
}

/// Streams the bytes that a blocking writer produces.
pub(super) fn send_bytes(
    write: impl FnOnce(&mut ChunkWriter) -> Result<(), ApiError> + Send + 'static,
) -> ResponseStream<Chunk> {
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    task::spawn_blocking(move || {
        let mut sink = ChunkWriter {
            sender,
            buffer: Vec::with_capacity(CHUNK_BYTES),
        };
        let written = write(&mut sink).and_then(|()| sink.flush().map_err(|error| read_error(&error)));
        if let Err(error) = written {
            // The client may have disconnected.
            drop(sink.sender.blocking_send(Err(from_error(&error))));
        }
    });
    ReceiverStream::new(responses)
}

pub(super) struct ChunkWriter {
    sender: mpsc::Sender<Result<Chunk, Status>>,
    buffer: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let chunk = Chunk { data: full.into() };
        let sent = self.sender.blocking_send(Ok(chunk));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver disconnected"))
    }
}

/// Imports images from a stream.
pub(super) async fn import(
    service: &NodeService,
    mut input: Streaming<ImportImageChunk>,
) -> Result<ImportImageReply, ApiError> {
    let failed = |status: Status| to_error(&status, "image import");
    let first = input.message().await.map_err(failed)?;
    let Some(import_image_chunk::Chunk::Start(start)) = first.and_then(|first| first.chunk) else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "image import",
            "expected a start message first",
        ));
    };
    let uploads = service.images.uploads();
    let _upload = uploads.begin().await;
    let (chunks, source) = mpsc::channel(STREAM_BUFFER);
    let store = Arc::clone(service.images.store());
    let imported = blocking(move || import_from(&store, &start, ChunkReader::new(source)));
    let (received, imported) = tokio::join!(receive(input, chunks), imported);
    // Prefer the stream's own error to the reader's less specific one.
    received?;
    let imported = imported?;
    for image in imported.iter().filter(|image| image.references.is_empty()) {
        uploads.record(image.digest, service.shared.clock.now());
    }
    let images: Vec<_> = imported.iter().map(wire_info).collect();
    service.images.refresh();
    emit_image_events(service, "load", &images);
    Ok(ImportImageReply {
        images,
        node: service.node.clone(),
    })
}

async fn receive(
    mut input: Streaming<ImportImageChunk>,
    chunks: mpsc::Sender<Result<Bytes, io::Error>>,
) -> Result<(), ApiError> {
    loop {
        match input.message().await {
            Ok(Some(message)) => {
                let Some(import_image_chunk::Chunk::Data(data)) = message.chunk else {
                    continue;
                };
                // If the reader stops early, it reports its own error.
                if chunks.send(Ok(data)).await.is_err() {
                    return Ok(());
                }
            }
            Ok(None) => return Ok(()),
            Err(status) => {
                let error = to_error(&status, "image import");
                let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
                return Err(error);
            }
        }
    }
}

fn import_from(store: &Store, start: &ImportImageStart, source: impl Read) -> Result<Vec<ImageInfo>, ApiError> {
    match start.format() {
        ImportFormat::Rootfs if start.untagged => Err(ApiError::new(
            ErrorCode::Invalid,
            "image import",
            "only an archive can be imported untagged",
        )),
        ImportFormat::Rootfs => {
            let reference: ImageReference = start
                .reference
                .parse()
                .map_err(|error| ApiError::new(ErrorCode::Invalid, "image reference", format!("{error}")))?;
            let options = ImportOptions {
                comment: Some(start.message.clone()).filter(|message| !message.is_empty()),
                ..import_options(&start.changes)?
            };
            let image = store.import_rootfs(source, &reference, &options)?;
            Ok(vec![image])
        }
        ImportFormat::Archive if start.untagged => Ok(store.load_untagged(source)?),
        ImportFormat::Archive => Ok(store.load(source)?),
        ImportFormat::Unspecified => Err(ApiError::new(ErrorCode::Invalid, "image import", "missing format")),
    }
}

/// Removes an image, but never one that a replica of this node may still need.
pub(super) async fn remove(service: &NodeService, request: RemoveImageRequest) -> Result<RemoveImageReply, ApiError> {
    let _guard = service.images.lock_for_removal().await;
    let shared = Arc::clone(&service.shared);
    let store = Arc::clone(service.images.store());
    let containers = service.engine.images();
    let pinned = service.images.pinned().clone();
    let removed = blocking(move || -> Result<_, ApiError> {
        let selector = store.find(&request.image)?;
        let mut used: BTreeSet<Digest> = in_use(&shared, &store)?.into_iter().chain(containers).collect();
        match &selector {
            // Removing by digest deletes the whole image, so unpin it.
            Selector::Digest(digest) => pinned.set(&store, *digest, false)?,
            // Removing by reference only drops the name; pinned images stay.
            Selector::Reference(_) => used.extend(pinned.all()),
        }
        Ok(store.remove(&selector, &used)?)
    });
    let removed = removed.await?;
    service.images.refresh();
    let [untagged, deleted] = [
        removed.untagged.iter().map(ToString::to_string).collect::<Vec<_>>(),
        removed.deleted.iter().map(ToString::to_string).collect(),
    ];
    emit_removal_events(service, &untagged, &deleted);
    Ok(RemoveImageReply { untagged, deleted })
}

/// Returns the images that this node's replicas may still need.
pub(super) fn in_use(shared: &Shared, store: &Store) -> Result<BTreeSet<Digest>, ApiError> {
    let records = shared.disk.records()?;
    let active = records.iter().filter(|record| {
        let state = record.machine.state();
        !matches!(state, State::Ended | State::Removing { .. } | State::Gone)
    });
    let containers = active.flat_map(|record| record.item.spec.containers());
    let containers: Vec<_> = containers.collect();
    let project_mounts = containers.iter().flat_map(|container| container.project_mounts.iter());
    let project_files = project_mounts.filter_map(|mount| mount.image()?.parse().ok());
    let images = containers.iter().flat_map(|container| container.images());
    let digests = images.filter_map(|(image, digest)| match digest {
        Some(digest) => digest.parse().ok(),
        None => store.resolve(&image.parse().ok()?),
    });
    // A pinned reference may name an index, against which the image is checked at every start.
    let references = containers.iter().flat_map(|container| container.images());
    let pinned = references.filter_map(|(image, _)| image.parse::<ImageReference>().ok()?.digest());
    Ok(digests.chain(project_files).chain(pinned).collect())
}
