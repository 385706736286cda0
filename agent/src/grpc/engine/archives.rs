//! Streaming image import and export.

use std::io::Read;
use std::sync::Arc;

use gantry_image_store::{Format, ImageInfo, ImportOptions, Selector, Store};
use gantry_model::ApiError;
use gantry_model::resource::image_namespace;
use gantry_proto::api::import_image_start::Format as ImportFormat;
use gantry_proto::api::{
    Chunk, ExportImageRequest, ImportImageChunk, ImportImageReply, ImportImageStart, import_image_chunk,
};
use tonic::Streaming;

use super::super::chunks::{receive_bytes, send_bytes};
use super::super::{NodeService, ResponseStream, first_message, no_start, parse_reference};
use super::changes::import_options;
use super::events::emit_image_events;
use crate::drivers::images::wire_info;
use crate::host::ChunkReader;

/// Exports images as an archive.
pub(in crate::grpc) async fn export(
    service: &NodeService,
    request: ExportImageRequest,
) -> Result<ResponseStream<Chunk>, ApiError> {
    let store = Arc::clone(service.images.store());
    let found = request
        .images
        .iter()
        .map(|image| store.find(image).map_err(ApiError::from));
    let images: Vec<_> = found.collect::<Result<_, _>>()?;
    if request.files {
        return export_files(store, &images);
    }
    for image in &images {
        service.images.complete(image.clone()).await?;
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
        [Selector::Reference(reference)] => store
            .resolve(reference)
            .ok_or_else(|| ApiError::not_found(format!("image {}", reference.familiar()), "not found on this node"))?,
        _ => {
            return Err(ApiError::invalid("image export", "expected exactly one image"));
        }
    };
    Ok(send_bytes(move |sink| {
        store.export(digest, sink).map_err(ApiError::from)
    }))
}

/// Imports images from a stream.
pub(in crate::grpc) async fn import(
    service: &NodeService,
    mut input: Streaming<ImportImageChunk>,
) -> Result<ImportImageReply, ApiError> {
    let Some(import_image_chunk::Chunk::Start(start)) = first_message(&mut input, "image import").await?.chunk else {
        return Err(no_start("image import"));
    };
    let action = if start.format() == ImportFormat::Rootfs {
        "import"
    } else {
        "load"
    };
    let uploads = service.images.uploads();
    let _upload = uploads.begin().await;
    let namespace = image_namespace(&start.reference).unwrap_or_default();
    let store = Arc::clone(service.images.for_namespace(namespace).store());
    let data = |message: ImportImageChunk| match message.chunk? {
        import_image_chunk::Chunk::Data(data) => Some(data),
        import_image_chunk::Chunk::Start(_) => None,
    };
    let import = move |source: ChunkReader| import_from(&store, &start, source);
    let (received, imported) = receive_bytes(input, "image import", data, import).await;
    // Prefer the stream's own error to the reader's less specific one.
    received?;
    let imported = imported?;
    for image in imported.iter().filter(|image| image.references.is_empty()) {
        uploads.record(image.digest, service.shared.clock.now());
    }
    let images: Vec<_> = imported.iter().map(wire_info).collect();
    service.images.refresh();
    emit_image_events(service, action, &images);
    Ok(ImportImageReply {
        images,
        node: service.node.clone(),
    })
}

fn import_from(store: &Store, start: &ImportImageStart, source: impl Read) -> Result<Vec<ImageInfo>, ApiError> {
    match start.format() {
        ImportFormat::Rootfs => {
            let reference = (!start.untagged)
                .then(|| parse_reference(&start.reference))
                .transpose()?;
            let options = ImportOptions {
                comment: Some(start.message.clone()).filter(|message| !message.is_empty()),
                ..import_options(&start.changes)?
            };
            let image = store.import_rootfs(source, reference.as_ref(), &options)?;
            Ok(vec![image])
        }
        ImportFormat::Archive if start.untagged => Ok(store.load_untagged(source)?),
        ImportFormat::Archive => Ok(store.load(source)?),
        ImportFormat::Unspecified => Err(ApiError::invalid("image import", "missing format")),
    }
}
