//! Records the images on a node, and compares the node's image names with the cluster's tags.
//!
//! Out of scope: changing tags (`operations::tags`), which agents are not allowed to do.

use gantry_image_spec::digest_of;
use gantry_leader::admission::Decision;
use gantry_leader::catalog::{add_location, is_recorded};
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, MANIFEST_BYTES_MAX, NODE_IMAGES_MAX, truncate};
use gantry_model::object::{ImageRecord, ManifestMetadata, Node};
use gantry_model::{ApiError, ByteSize, Digest, NodeId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{ImageInfo, NamedImage};
use gantry_proto::internal::{GetBlobRequest, SyncImageNamesReply, SyncImageNamesRequest};
use gantry_state::{State, Transaction};

use crate::agents::client::{agent, node_error};
use crate::context::Context;

/// Converts an agent's description of an image that it holds.
///
/// # Errors
/// Fails if the description exceeds a limit.
pub(crate) fn record_of(image: &ImageInfo, node: NodeId) -> Result<ImageRecord, ApiError> {
    let facts = image.manifest.clone().map(ManifestMetadata::from_proto);
    let manifest = match facts.transpose() {
        Ok(manifest) => manifest.unwrap_or_default(),
        Err(error) => {
            tracing::warn!(%error, image = image.digest, "failed to decode manifest metadata");
            ManifestMetadata::default()
        }
    };
    let record = ImageRecord {
        digest: image.digest.clone(),
        config_digest: image.config_digest.clone(),
        size: ByteSize(image.size_bytes),
        platform: image.platform.clone(),
        created_at: (image.created_at_ms > 0).then_some(Timestamp(image.created_at_ms)),
        nodes: [node].into(),
        pinned_on: image.pinned.then_some(node).into_iter().collect(),
        removing_since: None,
        manifest,
        verification: None,
    };
    let object = || format!("image {}", truncate(&image.digest, IDENTIFIER_BYTES_MAX));
    record
        .validate()
        .map_err(|violations| violations.into_error(object()))?;
    Ok(record)
}

/// Records that `node` holds these images.
///
/// # Errors
/// Fails if a description or the node's quota exceeds a limit, or the write fails.
pub(crate) async fn images(context: &Context, node: NodeId, images: &[ImageInfo]) -> Result<(), ApiError> {
    check_count(images)?;
    let records: Vec<ImageRecord> = images
        .iter()
        .map(|image| record_of(image, node))
        .collect::<Result<_, _>>()?;
    let committed = context.commit(|state| {
        let mut transaction = Transaction::new(context.env.now(), Vec::new());
        let mut quota = state.image_quota(node);
        for record in records.iter().filter(|record| !is_recorded(state, node, record)) {
            quota.hold(record)?;
            add_location(state, record.clone(), node, &mut transaction);
        }
        Ok(Decision::from(transaction))
    });
    committed.await.map(drop)
}

/// Reads a manifest, a configuration or a signature from a node, and verifies its digest.
pub(crate) async fn read_document(context: &Context, node: &Node, digest: Digest) -> Result<Vec<u8>, ApiError> {
    let request = GetBlobRequest {
        digest: digest.to_string(),
        ..GetBlobRequest::default()
    };
    let response = agent(context, node).get_blob(request).await;
    let mut chunks = response.map_err(|status| node_error(&status, node))?.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(|status| node_error(&status, node))? {
        if chunk.data.is_empty() || bytes.len() + chunk.data.len() > MANIFEST_BYTES_MAX {
            break;
        }
        bytes.extend_from_slice(&chunk.data);
    }
    if digest_of(&bytes) != digest {
        let reason = format!("sent content that is too large or does not match {digest}");
        return Err(
            ApiError::invalid(format!("node {}", node.name), reason).hint("check whether the node is compromised")
        );
    }
    Ok(bytes)
}

/// Checks the number of images in one report.
///
/// # Errors
/// Fails if the count exceeds the limit.
pub(crate) fn check_count(images: &[ImageInfo]) -> Result<(), ApiError> {
    if images.len() <= NODE_IMAGES_MAX {
        return Ok(());
    }
    let reason = format!("{} images exceed the limit of {NODE_IMAGES_MAX}", images.len());
    Err(ApiError::invalid("image report", reason).hint("run `gantry image prune` on the node"))
}

/// Returns the node's names for these images.
pub(crate) fn names(images: &[ImageInfo]) -> Vec<NamedImage> {
    let mut names = Vec::new();
    for image in images {
        names.extend(image.references.iter().map(|reference| NamedImage {
            reference: reference.clone(),
            digest: image.digest.clone(),
        }));
    }
    names
}

/// Compares a node's image names with the cluster's tags. A previously acknowledged name that the cluster no longer has
/// is removed from the node too. A name created on the node stays local until a user sets the same tag, and is then
/// acknowledged.
pub(crate) fn sync_names(state: &State, request: &SyncImageNamesRequest) -> SyncImageNamesReply {
    let is_removed = |reference: &&String| state.tag(reference).is_none();
    let is_tagged = |named: &&NamedImage| {
        state
            .tag(&named.reference)
            .is_some_and(|tag| tag.digest == named.digest)
    };
    let tagged = request.created.iter().filter(is_tagged);
    SyncImageNamesReply {
        removed: request.known.iter().filter(is_removed).cloned().collect(),
        recorded: tagged.map(|named| named.reference.clone()).collect(),
        recovered_at_ms: state.recovery().map_or(0, |recovery| recovery.at.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_report_a_manifest_above_the_limit() {
        let report = |bytes: usize| {
            let manifest = ManifestMetadata {
                size: ByteSize(bytes as u64),
                ..ManifestMetadata::default()
            };
            let image = ImageInfo {
                digest: format!("sha256:{}", "1".repeat(64)),
                manifest: Some(manifest.to_proto()),
                ..ImageInfo::default()
            };
            record_of(&image, NodeId(1))
        };
        report(MANIFEST_BYTES_MAX).unwrap();
        let error = report(MANIFEST_BYTES_MAX + 1).unwrap_err();
        assert!(error.to_string().contains("manifest.size"), "{error}");
    }
}
