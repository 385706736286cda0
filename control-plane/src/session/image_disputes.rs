//! Corrects the metadata of an image when a node's inventory contradicts it.
//!
//! The first report of a digest creates its record, and any node can send that.
//!
//! **Invariant:** a correction comes from content that matches the digest, never from a report.
//!
//! # Example
//!
//! A compromised node reports the digest of `nginx` as an index of its own content. Node beta then pulls `nginx`, and its inventory lists no
//! members. The leader reads the manifest and the configuration from beta, and stores what they say.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_image_spec::{CONFIG_DOCKER, CONFIG_OCI, INDEX_OCI, MANIFEST_OCI, or_default, summary};
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::object::{BlobRef, ImageRecord, ManifestKind, ManifestMetadata, Node};
use gantry_model::{ApiError, ByteSize, Digest, NodeId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::ImageInfo;
use gantry_rpc::task::JoinSetExt;
use gantry_state::{Key, Op, State, Transaction};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::task::JoinSet;

use crate::agents::node_images::read_document;
use crate::context::Context;

/// The pause before each correction, which limits the work that a node can cause with false disputes.
const PAUSE: Duration = Duration::from_secs(1);

/// Time for one correction. The node's next inventory repeats one that has failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The corrections of one session, which end when this is dropped.
#[derive(Default)]
pub(super) struct ImageDisputes {
    digests: Vec<Digest>,
    task: JoinSet<()>,
}

impl ImageDisputes {
    /// Starts to correct the records that differ from the node's latest inventory.
    pub(super) fn update(&mut self, context: &Arc<Context>, node: NodeId, images: &[ImageInfo]) {
        let state = context.raft.shared_state();
        let digests: Vec<Digest> = images.iter().filter_map(|image| disputed(&state, image)).collect();
        let has_ended = self.task.try_join_next().is_some();
        if has_ended || digests != self.digests {
            self.task = JoinSet::new();
            if !digests.is_empty() {
                self.task
                    .spawn_boxed(correct_all(context.clone(), node, digests.clone()));
            }
            self.digests = digests;
        }
    }
}

/// Returns the digest of an image whose record differs from its report.
fn disputed(state: &State, image: &ImageInfo) -> Option<Digest> {
    let known = &state.image(&image.digest)?.manifest;
    let mut reported = ManifestMetadata::from_proto(image.manifest.clone()?).ok()?;
    // A node may describe an index with the configuration for its own platform, which a corrected record lacks.
    if reported != *known && reported.kind == ManifestKind::Index {
        declare(&mut reported, Declarations::default());
    }
    let differs = !known.media_type.is_empty() && reported != *known;
    image.digest.parse().ok().filter(|_| differs)
}

async fn correct_all(context: Arc<Context>, node: NodeId, digests: Vec<Digest>) {
    let node = context.raft.state().node(node).cloned();
    let Some(node) = node else { return };
    for digest in digests {
        tokio::time::sleep(PAUSE).await;
        match tokio::time::timeout(TIMEOUT, correct(&context, &node, digest)).await {
            Ok(Ok(())) => tracing::info!(node = %node.name, %digest, "checked disputed image metadata"),
            Ok(Err(error)) => tracing::warn!(%error, %digest, "failed to check disputed image metadata"),
            Err(_) => tracing::warn!(node = %node.name, %digest, "check of disputed image metadata timed out"),
        }
    }
}

async fn correct(context: &Context, node: &Node, digest: Digest) -> Result<(), ApiError> {
    let bytes = read_document(context, node, digest).await?;
    let mut metadata =
        describe(&bytes).map_err(|error| ApiError::invalid(format!("manifest {digest}"), error.to_string()))?;
    if let Some(config) = config_of(&metadata) {
        let bytes = read_document(context, node, config).await?;
        // An agent also reports no declarations for a malformed configuration.
        let document: Config = serde_json::from_slice(&bytes).unwrap_or_default();
        declare(&mut metadata, document.config);
    }
    let committed =
        context.commit(|state| correction(state, context.env.now(), node.id, digest, &metadata).map(Decision::from));
    committed.await.map(drop)
}

/// Returns the transaction that stores verified metadata, which is empty if the node holds no record that differs.
fn correction(
    state: &State,
    now: Timestamp,
    node: NodeId,
    digest: Digest,
    metadata: &ManifestMetadata,
) -> Result<Transaction, ApiError> {
    let key = digest.to_string();
    let Some(known) = state
        .image(&key)
        .filter(|known| known.nodes.contains(&node) && known.manifest != *metadata)
    else {
        return Ok(Transaction::new(now, Vec::new()));
    };
    let record = ImageRecord {
        config_digest: config_of(metadata).map_or_else(|| known.config_digest.clone(), |config| config.to_string()),
        manifest: metadata.clone(),
        ..known.clone()
    };
    record
        .validate()
        .map_err(|violations| violations.into_error(format!("image {digest}")))?;
    let mut quota = state.image_quota(node);
    quota.release(&key);
    // Under its digest, the record would count with its stored size.
    quota.hold(&ImageRecord {
        digest: String::new(),
        ..record.clone()
    })?;
    Ok(Transaction::new(now, vec![Op::put(record)]).requiring(unchanged(state, Key::Image(key))))
}

/// A manifest or an index, without the annotations, which would take many times their size once they are parsed.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Manifest {
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<Descriptor>,
    #[serde(deserialize_with = "or_default")]
    layers: Vec<Descriptor>,
    manifests: Option<Vec<Descriptor>>,
    subject: Option<Descriptor>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: Digest,
    size: Option<u64>,
}

#[derive(Default, Deserialize)]
struct Config {
    config: Declarations,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Declarations {
    #[serde(deserialize_with = "or_default")]
    volumes: BTreeMap<String, IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
}

/// Returns the metadata that the manifest itself has.
fn describe(bytes: &[u8]) -> Result<ManifestMetadata, serde_json::Error> {
    let mut manifest: Manifest = serde_json::from_slice(bytes)?;
    // For an agent, a document with members is an index. No node has had to present its blobs, so they may be those of a private image.
    if manifest.manifests.is_some() || manifest.config.is_none() {
        manifest.config = None;
        manifest.layers.clear();
    }
    let config_type = manifest.config.as_ref().map(|config| config.media_type.clone());
    let (kind, default_type) = match config_type.as_deref() {
        None => (ManifestKind::Index, INDEX_OCI),
        Some(CONFIG_OCI | CONFIG_DOCKER | "") => (ManifestKind::Image, MANIFEST_OCI),
        Some(_) => (ManifestKind::Artifact, MANIFEST_OCI),
    };
    let mut seen = BTreeSet::new();
    let mut blobs = Vec::new();
    for blob in manifest.config.iter().chain(&manifest.layers) {
        if seen.insert(blob.digest) {
            blobs.push(BlobRef {
                digest: blob.digest,
                size: ByteSize(blob.size.unwrap_or(0)),
            });
        }
    }
    let members: BTreeSet<Digest> = manifest
        .manifests
        .iter()
        .flatten()
        .map(|member| member.digest)
        .collect();
    let media_type = manifest.media_type.filter(|given| !given.is_empty());
    Ok(ManifestMetadata {
        media_type: media_type.unwrap_or_else(|| default_type.to_string()),
        size: ByteSize(bytes.len() as u64),
        kind,
        blobs,
        manifests: members.into_iter().collect(),
        subject: manifest.subject.map(|subject| subject.digest),
        artifact_type: manifest.artifact_type.or(config_type),
        ..ManifestMetadata::default()
    })
}

/// Returns the digest of the configuration, unless the manifest is an index or an artifact.
fn config_of(metadata: &ManifestMetadata) -> Option<Digest> {
    let config = metadata.blobs.first()?;
    (metadata.kind == ManifestKind::Image).then_some(config.digest)
}

fn declare(metadata: &mut ManifestMetadata, declarations: Declarations) {
    metadata.volumes = summary::volumes(declarations.volumes.into_keys().collect());
    metadata.exposed_ports = summary::lowest_ports(declarations.exposed_ports.into_keys().map(with_protocol).collect());
    metadata.labels = summary::shortest_labels(declarations.labels);
}

/// A port without a protocol is a TCP port (OCI image specification, "ExposedPorts").
fn with_protocol(port: String) -> String {
    if port.contains('/') {
        port
    } else {
        format!("{port}/tcp")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::node_images::record_of;
    use gantry_image_spec::digest_of;

    fn report(digest: Digest, metadata: &ManifestMetadata) -> ImageInfo {
        ImageInfo {
            digest: digest.to_string(),
            manifest: Some(metadata.to_proto()),
            ..ImageInfo::default()
        }
    }

    #[test]
    fn the_content_of_an_image_replaces_a_false_first_report() {
        let config = br#"{"config": {"Volumes": {"/data": {}}, "Labels": null}}"#;
        let manifest = serde_json::json!({"config": {"digest": digest_of(config)}}).to_string();
        let digest = digest_of(manifest.as_bytes());
        let mut real = describe(manifest.as_bytes()).unwrap();
        let mut forged = real.clone();
        forged.manifests.push(digest_of(b"other content"));
        declare(&mut real, serde_json::from_slice::<Config>(config).unwrap().config);
        assert_eq!(real.volumes, ["/data"]);

        let mut state = State::default();
        for (node, metadata) in [(NodeId(1), &forged), (NodeId(2), &real)] {
            let image = Box::new(record_of(&report(digest, metadata), node).unwrap());
            let ops = vec![Op::AddImageLocation { image, node }];
            state.apply(node.0, 1, &Transaction::new(Timestamp(1), ops));
        }
        assert_eq!(disputed(&state, &report(digest, &real)), Some(digest));
        let transaction = correction(&state, Timestamp(2), NodeId(2), digest, &real).unwrap();
        state.apply(3, 1, &transaction);
        assert_eq!(state.image(&digest.to_string()).unwrap().manifest, real);
        assert_eq!(disputed(&state, &report(digest, &real)), None);
    }

    #[test]
    fn a_correction_gives_an_index_no_blobs() {
        let blob = serde_json::json!({"digest": digest_of(b"private")});
        for index in [
            serde_json::json!({"manifests": [], "layers": [blob]}),
            serde_json::json!({"manifests": [], "config": blob}),
        ] {
            let metadata = describe(index.to_string().as_bytes()).unwrap();
            assert_eq!(metadata.kind, ManifestKind::Index);
            assert!(metadata.blobs.is_empty(), "{index}");
        }
    }

    #[test]
    fn an_index_is_disputed_by_its_members_and_corrected_only_by_a_holder() {
        let index = serde_json::json!({"manifests": [{"digest": digest_of(b"member")}]}).to_string();
        let digest = digest_of(index.as_bytes());
        let mut metadata = describe(index.as_bytes()).unwrap();
        assert_eq!(metadata.manifests, [digest_of(b"member")]);
        let mut state = State::default();
        assert_eq!(disputed(&state, &report(digest, &metadata)), None);

        let node = NodeId(1);
        let image = Box::new(record_of(&report(digest, &metadata), node).unwrap());
        state.apply(
            1,
            1,
            &Transaction::new(Timestamp(1), vec![Op::AddImageLocation { image, node }]),
        );
        metadata.volumes.push("/data".to_string());
        assert_eq!(disputed(&state, &report(digest, &metadata)), None);
        metadata.manifests.clear();
        assert_eq!(disputed(&state, &report(digest, &metadata)), Some(digest));
        for (sender, writes) in [(node, 1), (NodeId(2), 0)] {
            let transaction = correction(&state, Timestamp(2), sender, digest, &metadata).unwrap();
            assert_eq!(transaction.ops.len(), writes);
        }
    }
}
