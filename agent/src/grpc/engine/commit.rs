//! Creates an image from a container's changes.
//!
//! The writable layer is copied first, with the container paused unless the request disables that. The image is thus a
//! consistent snapshot, and the container keeps its files.

use std::path::PathBuf;

use gantry_archive::{CopyMode, copy_tree};
use gantry_image_store::{ConfigDocument, HistoryEntry, ImageDraft, ImageInfo, Store, UpperLayer};
use gantry_model::container::{Container, ContainerStatus};
use gantry_model::{ApiError, Digest, DurationMs, ImageReference, Timestamp};
use gantry_proto::api::{CommitContainerRequest, ImportImageReply};

use super::super::{NodeService, parse_reference};
use super::changes;
use crate::drivers::Runtime;
use crate::drivers::images::wire_info;

/// Time allowed for writing the image, during which its content is protected from garbage collection.
const LEASE_TTL: DurationMs = DurationMs::secs(3600);

/// The field of an image's configuration in which Docker records the ID of its parent.
pub(super) const PARENT_FIELD: &str = "Image";

/// The inputs of a commit.
struct Commit {
    container: Container,
    upper: PathBuf,
    reference: Option<ImageReference>,
    request: CommitContainerRequest,
    now: Timestamp,
}

pub(super) async fn commit(
    service: &NodeService,
    request: CommitContainerRequest,
) -> Result<ImportImageReply, ApiError> {
    let mut container = service.inspect(&request.container)?;
    let id = container.id;
    container.anonymous_volumes = service.shared.drivers.volumes.anonymous(id);
    let containers = service.target(&request.container).await?.containers;
    let reference = match request.reference.as_str() {
        "" => None,
        text => Some(parse_reference(text)?),
    };
    if let Ok(base) = container.image_digest.parse::<Digest>() {
        service.images.complete(base).await?;
    }
    let should_pause = request.pause && container.state.status == ContainerStatus::Running;
    if should_pause {
        containers.freeze(id, true).await?;
    }
    let name = reference.as_ref().map(ImageReference::familiar).unwrap_or_default();
    let mut attributes = vec![("comment", request.message.clone()), ("imageRef", name)];
    let commit = Commit {
        upper: containers.bundle(id).join("upper"),
        container,
        reference,
        request,
        now: service.shared.clock.now(),
    };
    let written = service.images.with_store(move |store| commit.write(store)).await;
    if should_pause {
        containers.freeze(id, false).await?;
    }
    let info = written?;
    attributes.push(("imageID", info.config_digest.to_string()));
    service.emit(id, "commit", &attributes);
    if !info.references.is_empty() {
        super::events::emit_image_events(service, "tag", &[wire_info(&info)]);
    }
    service.images.refresh();
    service.images.record(vec![wire_info(&info)]).await;
    Ok(ImportImageReply {
        images: vec![wire_info(&info)],
        node: service.node.clone(),
    })
}

impl Commit {
    fn write(&self, store: &Store) -> Result<ImageInfo, ApiError> {
        let object = format!("container {}", self.container.name);
        let base: Digest = self
            .container
            .image_digest
            .parse()
            .map_err(|error| ApiError::internal(object.as_str(), format!("invalid image digest: {error}")))?;
        let mut config = store.config_document(base)?;
        let parent = store.info(base)?.config_digest.to_string();
        config.config.extra.insert(PARENT_FIELD.to_string(), parent.into());
        let lease = store.lease(LEASE_TTL)?;
        let workspace = store.workspace();
        let upper = workspace.create_subdir("upper")?;
        if self.upper.is_dir() {
            copy_tree(&self.upper, &upper, CopyMode::Copy)
                .map_err(|error| ApiError::internal(object.as_str(), format!("failed to copy its files: {error}")))?;
        }
        // The base image's layers must be unpacked before a layer can be added on top.
        store.unpack(base)?;
        let layer = UpperLayer {
            upper: &upper,
            parent: store.top_layer(base)?,
            epoch: None,
        };
        let layer = store.commit_layer(&lease, &layer)?;
        let is_empty = layer.entries == 0;
        self.configure(&mut config, is_empty)?;
        let draft = ImageDraft {
            config,
            top: if is_empty { layer.parent } else { Some(layer.chain) },
            references: self.reference.iter().cloned().collect(),
            ..ImageDraft::default()
        };
        Ok(store.write_image(&lease, &draft)?)
    }

    fn configure(&self, config: &mut ConfigDocument, empty_layer: bool) -> Result<(), ApiError> {
        config.normalize_history();
        let created = jiff::Timestamp::from_millisecond(i64::try_from(self.now.0).unwrap_or(0)).unwrap_or_default();
        config.created = Some(created.to_string());
        if !self.request.author.is_empty() {
            config.author = Some(self.request.author.clone());
        }
        config.history.push(HistoryEntry {
            created: Some(created.to_string()),
            created_by: self.container.command.join(" "),
            author: self.request.author.clone(),
            comment: self.request.message.clone(),
            empty_layer,
        });
        changes::container(&mut config.config, &self.container.spec.container);
        let spec = &self.container.spec;
        let set = |key: &String| (key.clone(), serde_json::json!({}));
        config.config.exposed_ports.extend(spec.exposed_ports.iter().map(set));
        if spec.docker_config.is_some() {
            let volumes = self.container.anonymous_volumes.iter();
            config.config.volumes.extend(volumes.map(|volume| set(&volume.target)));
        }
        changes::apply_all(&mut config.config, &self.request.changes)
    }
}
