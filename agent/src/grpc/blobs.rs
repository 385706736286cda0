//! Implements this node's part of the cluster registry: uploads, manifests and pins.
//!
//! Out of scope: repository authorization. Servers call these RPCs on behalf of registry clients.

use std::io::Read;
use std::sync::Arc;

use gantry_image_store::{GcNode, Selector, Store, UploadId};
use gantry_model::{ApiError, Digest, ErrorCode};
use gantry_proto::api::ImageInfo;
use gantry_proto::internal::{
    PinImageRequest, PutManifestRequest, RetainBlobRequest, UploadPiece, UploadReply, UploadRequest, UploadStart,
    upload_piece,
};
use tonic::Streaming;

use super::chunks::receive_bytes;
use super::{NodeService, first_message, no_start};
use crate::host::ChunkReader;
use crate::limits::UPLOAD_TTL;

pub(super) fn parse(digest: &str) -> Result<Digest, ApiError> {
    digest
        .parse()
        .map_err(|error| ApiError::invalid("digest", format!("{error}")))
}

fn upload_id(text: &str) -> Result<UploadId, ApiError> {
    text.parse().map_err(ApiError::from)
}

/// Starts an upload.
pub(super) async fn begin(service: &NodeService) -> Result<UploadReply, ApiError> {
    let id = service.images.with_store(move |store| store.begin_upload()).await?;
    Ok(UploadReply {
        upload: id.to_string(),
        size: 0,
    })
}

/// Returns the current size of an upload.
pub(super) async fn status(service: &NodeService, request: &UploadRequest) -> Result<UploadReply, ApiError> {
    let id = upload_id(&request.upload)?;
    let size = service.images.with_store(move |store| store.upload_len(id)).await?;
    Ok(UploadReply {
        upload: id.to_string(),
        size,
    })
}

/// Cancels an upload.
pub(super) async fn cancel(service: &NodeService, request: &UploadRequest) -> Result<(), ApiError> {
    let id = upload_id(&request.upload)?;
    Ok(service.images.with_store(move |store| store.cancel_upload(id)).await?)
}

/// Appends a chunk to an upload. Data received before an interruption is kept.
pub(super) async fn write(service: &NodeService, mut input: Streaming<UploadPiece>) -> Result<UploadReply, ApiError> {
    let Some(upload_piece::Piece::Start(start)) = first_message(&mut input, "upload").await?.piece else {
        return Err(no_start("upload"));
    };
    let store = Arc::clone(service.images.store());
    let data = |message: UploadPiece| match message.piece? {
        upload_piece::Piece::Data(data) => Some(data),
        upload_piece::Piece::Start(_) => None,
    };
    let write = move |source: ChunkReader| append(&store, &start, source);
    let (received, appended) = receive_bytes(input, "upload", data, write).await;
    match appended {
        // Prefer the stream's own error to the reader's less specific one.
        Err(error) if error.code == ErrorCode::Unavailable => Err(received.err().unwrap_or(error)),
        other => other,
    }
}

fn append(store: &Store, start: &UploadStart, source: impl Read) -> Result<UploadReply, ApiError> {
    let id = upload_id(&start.upload)?;
    let finish = match start.finish.as_str() {
        "" => None,
        digest => Some(parse(digest)?),
    };
    let offset = store.upload_len(id)?;
    if start.offset.is_some_and(|wanted| wanted != offset) {
        let reason = format!("has {offset} bytes: the next chunk must start at that offset");
        return Err(ApiError::conflict(format!("upload {id}"), reason));
    }
    let mut size = store.append_upload(id, offset, source)?;
    if let Some(digest) = finish {
        let lease = store.lease(UPLOAD_TTL)?;
        size = store.finish_upload(&lease, id, digest)?;
        // The manifest that references the blob arrives later, possibly after an agent restart.
        lease.detach();
    }
    Ok(UploadReply {
        upload: id.to_string(),
        size,
    })
}

/// Retains an existing blob for as long as an upload.
pub(super) async fn retain_blob(service: &NodeService, request: &RetainBlobRequest) -> Result<UploadReply, ApiError> {
    let digest = parse(&request.digest)?;
    service
        .images
        .with_store(move |store| -> Result<UploadReply, ApiError> {
            let lease = store.lease(UPLOAD_TTL)?;
            lease.retain(GcNode::Blob(digest))?;
            let size = store.blob_size(digest);
            let size = size.ok_or_else(|| ApiError::not_found(format!("blob {digest}"), "not found on this node"))?;
            lease.detach();
            Ok(UploadReply {
                upload: String::new(),
                size,
            })
        })
        .await
}

/// Stores a manifest.
pub(super) async fn put_manifest(service: &NodeService, request: PutManifestRequest) -> Result<ImageInfo, ApiError> {
    let uploads = service.images.uploads();
    let _upload = uploads.begin().await;
    let manifest = request.manifest.to_vec();
    let info = service
        .images
        .put_manifest(manifest, &request.holders, request.grant)
        .await?;
    uploads.record(parse(&info.digest)?, service.shared.clock.now());
    Ok(info)
}

/// Pins a manifest for the cluster.
pub(super) async fn pin_image(service: &NodeService, request: &PinImageRequest) -> Result<ImageInfo, ApiError> {
    service.images.pin(parse(&request.digest)?, request.grant.clone()).await
}

/// Unpins a manifest and deletes it, unless a name, a container or another manifest on this node references it. A
/// recently uploaded manifest stays pinned, so that the leader decides again later.
pub(super) async fn unpin_image(service: &NodeService, request: &PinImageRequest) -> Result<(), ApiError> {
    let digest = parse(&request.digest)?;
    let _removal = service.images.lock_for_removal().await;
    let now = service.shared.clock.now();
    let no_uploads = service.images.uploads().lock_for_unpin(digest, now)?;
    let pinned = service.images.pinned().clone();
    let dropped = service.with_used_images(move |store, mut used| {
        // The deletion continues if the request is cancelled.
        let _no_uploads = no_uploads;
        pinned.set(store, digest, false)?;
        // Other pinned manifests stay, even if they belong to the same index.
        used.extend(pinned.all());
        let below = store.images_below(digest);
        let named = |image: &Digest| store.info(*image).is_ok_and(|info| is_named(store, &info, digest));
        if used.contains(&digest) || below.iter().any(|image| used.contains(image) || named(image)) {
            return Ok(());
        }
        match store.remove(&Selector::Digest(digest), &used).map_err(ApiError::from) {
            // The image is now in use, or was already deleted.
            Err(error) if !matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound) => Err(error),
            Err(_) | Ok(_) => Ok(()),
        }
    });
    dropped.await?;
    service.images.refresh();
    Ok(())
}

/// Returns whether a local name points directly to the manifest.
fn is_named(store: &Store, info: &gantry_image_store::ImageInfo, digest: Digest) -> bool {
    info.references
        .iter()
        .any(|reference| info.digest == digest || store.target(reference) == Some(digest))
}

/// Removes abandoned uploads.
pub(super) async fn expire_uploads(service: &NodeService) -> Result<(), ApiError> {
    let idle = service.shared.clock.stretch(UPLOAD_TTL);
    let freed = service
        .images
        .with_store(move |store| store.expire_uploads(idle))
        .await?;
    if freed.0 > 0 {
        tracing::info!(%freed, "removed abandoned uploads");
    }
    Ok(())
}
