//! Manifest reads, pushes and deletes. A manifest is stored on the node that holds its blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use gantry_leader::{admission, catalog};
use gantry_model::limits::{MANIFEST_BYTES_MAX, MANIFEST_REFERENCES_MAX};
use gantry_model::object::{ImageRecord, Node, NodeStatus, RepositoryManifest, TagRecord};
use gantry_model::{ApiError, Digest, ErrorCode};
use gantry_proto::api::{ImageInfo, RemoveImageRequest};
use gantry_proto::internal::PutManifestRequest;
use gantry_registry_server::{
    Code, Manifest, ManifestTarget, Referrer, RegistryError, Repository, StoredManifest, embedded_media_type,
};
use gantry_state::{Key, Op, RegistryKey, RegistryObject, State, Transaction};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::contents::{Contents, holders};
use super::nodes::{holder, no_ready_node, storage_candidates};
use super::uploads::{put, unchanged, unlink_blob};
use super::{Registry, grants, transfer, unknown_manifest};
use crate::agents::client::{agent, node_error};
use crate::agents::node_images::record_of;
use crate::agents::node_queues::NodeQueues;

/// Size limit of the manifest cache. Manifests are immutable, so entries never become stale.
const CACHE_BYTES_MAX: usize = 32 << 20;

/// What one referrers listing spends on annotations, in the bytes of [`annotation_bytes`].
const REFERRER_BYTES_MAX: usize = 16 << 20;

/// What a parsed annotation takes apart from its text: two strings, their allocations and their place in a map.
const ANNOTATION_OVERHEAD_BYTES: usize = 128;

/// Time for one node to remove the tags of a deleted manifest.
const UNTAG_TIMEOUT: Duration = Duration::from_secs(10);

/// Cache of manifests by digest.
#[derive(Default)]
pub(super) struct ManifestCache(Mutex<BTreeMap<Digest, Bytes>>);

impl ManifestCache {
    fn get(&self, digest: Digest) -> Option<Bytes> {
        self.lock().get(&digest).cloned()
    }

    fn insert(&self, digest: Digest, bytes: Bytes) {
        let mut cached = self.lock();
        let size: usize = cached.values().map(Bytes::len).sum();
        if size + bytes.len() > CACHE_BYTES_MAX {
            cached.clear();
        }
        cached.insert(digest, bytes);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<Digest, Bytes>> {
        // A panic cannot leave the map inconsistent, so poisoning is ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The distinct digests that a manifest references.
#[derive(Deserialize)]
struct ManifestReferences {
    #[serde(default)]
    config: Option<Descriptor>,
    #[serde(default)]
    layers: BTreeSet<Descriptor>,
    #[serde(default)]
    manifests: BTreeSet<Descriptor>,
    #[serde(default)]
    subject: Option<Descriptor>,
}

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Descriptor {
    digest: Digest,
}

/// The annotations of a manifest.
#[derive(Default, Deserialize)]
struct Annotated {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl ManifestReferences {
    fn parse(bytes: &[u8]) -> Result<Self, RegistryError> {
        let references: Self = serde_json::from_slice(bytes).map_err(|error| {
            let message = format!("invalid manifest: {error}");
            RegistryError::new(Code::ManifestInvalid, message)
        })?;
        let count = references.blobs().count() + references.manifests.len();
        if count > MANIFEST_REFERENCES_MAX {
            let message = format!(
                "the manifest refers to {count} blobs or manifests, above the limit of {MANIFEST_REFERENCES_MAX}"
            );
            return Err(RegistryError::new(Code::ManifestInvalid, message));
        }
        Ok(references)
    }

    fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.config
            .iter()
            .chain(&self.layers)
            .map(|descriptor| descriptor.digest)
    }
}

/// The specification allows only strings as values. A manifest with others has no annotations.
fn annotations(manifest: &[u8]) -> BTreeMap<String, String> {
    let Annotated { annotations } = serde_json::from_slice(manifest).unwrap_or_default();
    annotations
}

/// Returns an upper bound of the memory that the annotations of a manifest take. Each of them has a colon.
fn annotation_bytes(manifest: &[u8]) -> usize {
    let entries = manifest.iter().filter(|byte| **byte == b':').count();
    manifest.len() + entries * ANNOTATION_OVERHEAD_BYTES
}

fn digest_of(bytes: &[u8]) -> Digest {
    Digest::from_bytes(Sha256::digest(bytes).into())
}

impl Registry {
    pub(super) async fn read_manifest(
        &self,
        state: &State,
        repository: &Repository,
        target: &ManifestTarget,
    ) -> Result<Manifest, RegistryError> {
        let contents = Contents::of(state, repository);
        let record = match target {
            ManifestTarget::Tag(tag) => contents.tag(tag),
            ManifestTarget::Digest(digest) => contents.manifest(*digest),
        };
        let record = record.ok_or_else(|| unknown_manifest(repository, target))?;
        let digest: Digest = record
            .digest
            .parse()
            .map_err(|error| RegistryError::new(Code::Internal, format!("{error}")))?;
        let bytes = self.manifest_bytes(record, digest).await?;
        Ok(Manifest {
            digest,
            media_type: media_type(record, &bytes),
            bytes,
        })
    }

    /// Lists the referrers of `subject`. Their annotations are not in the state, and are read from the manifests. A referrer whose
    /// manifest is unavailable, or beyond [`REFERRER_BYTES_MAX`], is listed without them.
    pub(super) async fn list_referrers(
        &self,
        state: &State,
        repository: &Repository,
        subject: Digest,
    ) -> Result<Vec<Referrer>, RegistryError> {
        let mut referrers = Contents::of(state, repository).referrers(subject);
        let mut budget = REFERRER_BYTES_MAX;
        let mut reservations = Vec::new();
        for referrer in &mut referrers {
            let digest = referrer.digest;
            let record = state.image(&digest.to_string());
            let Some(record) = record.filter(|_| referrer.size <= budget as u64) else {
                continue;
            };
            let manifest = match self.manifest_bytes(record, digest).await {
                Ok(manifest) => manifest,
                Err(rejection) if rejection.code == Code::TooManyRequests => return Err(rejection),
                Err(rejection) => {
                    tracing::warn!(%digest, ?rejection, "failed to read the annotations of a referrer");
                    continue;
                }
            };
            let bytes = annotation_bytes(&manifest);
            if bytes > budget {
                budget = budget.saturating_sub(manifest.len());
                continue;
            }
            budget -= bytes;
            reservations.push(self.share.reserve(bytes)?);
            referrer.annotations = annotations(&manifest);
        }
        Ok(referrers)
    }

    async fn manifest_bytes(&self, record: &ImageRecord, digest: Digest) -> Result<Bytes, RegistryError> {
        if let Some(bytes) = self.cache.get(digest) {
            return Ok(bytes);
        }
        // The size is a node's claim, and 0 if no report included it.
        let size = match usize::try_from(record.manifest.size.0) {
            Ok(size @ 1..=MANIFEST_BYTES_MAX) => size,
            Ok(_) | Err(_) => MANIFEST_BYTES_MAX,
        };
        let _memory = self.share.reserve(size)?;
        let stream = transfer::read(&self.context, digest, 0, size as u64).await?;
        let content = stream.try_fold(Vec::with_capacity(size), |mut content, bytes| async move {
            content.extend_from_slice(&bytes);
            Ok(content)
        });
        let unavailable = |error: std::io::Error| RegistryError::new(Code::Unavailable, error.to_string());
        let bytes = Bytes::from(content.await.map_err(unavailable)?);
        if digest_of(&bytes) != digest {
            return Err(RegistryError::new(
                Code::Unavailable,
                format!("manifest {digest} failed digest verification"),
            ));
        }
        self.cache.insert(digest, bytes.clone());
        Ok(bytes)
    }

    pub(super) async fn store_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
        bytes: Bytes,
    ) -> Result<StoredManifest, RegistryError> {
        let digest = digest_of(&bytes);
        if let ManifestTarget::Digest(expected) = target
            && *expected != digest
        {
            let message = format!("manifest digest mismatch: got {digest}, expected {expected}");
            return Err(RegistryError::new(Code::DigestInvalid, message));
        }
        let references = ManifestReferences::parse(&bytes)?;
        let state = self.latest_state().await;
        self.check_complete(&state, repository, &references)?;
        let (node, info) = self.send_manifest(&state, repository, &references, &bytes).await?;
        drop(state);
        // The tag must point at what the user pushed, whatever the node replies.
        if info.digest != digest.to_string() {
            let message = format!("node {} stored a manifest that does not match {digest}", node.name);
            return Err(RegistryError::new(Code::Internal, message));
        }
        self.commit_manifest(repository, target, &references, (&node, &info))
            .await?;
        self.cache.insert(digest, bytes);
        Ok(StoredManifest {
            digest,
            subject: references.subject.map(|subject| subject.digest),
        })
    }

    /// Checks that everything the manifest references has been pushed to the repository.
    fn check_complete(
        &self,
        state: &State,
        repository: &Repository,
        references: &ManifestReferences,
    ) -> Result<(), RegistryError> {
        let contents = Contents::of(state, repository);
        let now = self.context.env.now();
        let missing = |what: &str, digest: Digest| {
            let message = format!(
                "repository {} has no {what} {digest}, which the manifest references",
                repository.familiar
            );
            Err(RegistryError::new(Code::ManifestBlobUnknown, message))
        };
        if let Some(blob) = references.blobs().find(|blob| contents.blob(*blob, now).is_none()) {
            return missing("blob", blob);
        }
        let mut children = references.manifests.iter().map(|child| child.digest);
        match children.find(|child| contents.manifest(*child).is_none()) {
            Some(child) => missing("manifest", child),
            None => Ok(()),
        }
    }

    /// Sends the manifest to the node that already has most of its content.
    async fn send_manifest(
        &self,
        state: &State,
        repository: &Repository,
        references: &ManifestReferences,
        bytes: &Bytes,
    ) -> Result<(Node, ImageInfo), RegistryError> {
        let mut holder_counts: BTreeMap<gantry_model::NodeId, (usize, &Node)> = BTreeMap::new();
        let parts = references
            .blobs()
            .chain(references.manifests.iter().map(|child| child.digest));
        for part in parts {
            for node in holders(state, part) {
                holder_counts.entry(node.id).or_insert((0, node)).0 += 1;
            }
        }
        let mut nodes = storage_candidates(state, &repository.name);
        nodes.sort_by_key(|node| std::cmp::Reverse(holder_counts.get(&node.id).map_or(0, |(count, _)| *count)));
        let holders: Vec<_> = holder_counts.values().map(|(_, node)| holder(node)).collect();
        let mut last_error = no_ready_node(state, &repository.name);
        for node in nodes {
            let request = PutManifestRequest {
                manifest: bytes.clone(),
                holders: holders.clone(),
                grant: grants::issue(&self.context, node.id, references.blobs().collect())?,
            };
            match agent(&self.context, node).put_manifest(request).await {
                Ok(info) => return Ok((node.clone(), info.into_inner())),
                Err(status) => {
                    let error = node_error(&status, node);
                    if error.code == ErrorCode::Invalid {
                        return Err(RegistryError::new(Code::ManifestInvalid, error.reason));
                    }
                    last_error = error.into();
                }
            }
        }
        Err(last_error)
    }

    /// Adds the manifest to the repository. The same transaction deletes the records that become redundant: those of
    /// its uploaded blobs and, for an index, of its manifests.
    async fn commit_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
        references: &ManifestReferences,
        (node, info): (&Node, &ImageInfo),
    ) -> Result<(), RegistryError> {
        let now = self.context.env.now();
        let committed = self.context.commit(|state| {
            let mut transaction = Transaction::new(now, Vec::new());
            let record = record_of(info, node.id)?;
            state.image_quota(node.id).hold(&record)?;
            catalog::add_location(state, record, node.id, &mut transaction);
            match target {
                ManifestTarget::Tag(tag) => {
                    let reference = format!("{}:{tag}", repository.name);
                    catalog::push_tag(state, &reference, &info.digest, &mut transaction);
                }
                ManifestTarget::Digest(digest) => {
                    transaction.ops.push(put(RegistryObject::Manifest(RepositoryManifest {
                        repository: repository.name.clone(),
                        digest: *digest,
                        pushed_at: now,
                    })))
                }
            }
            for blob in references.blobs().filter_map(|blob| state.uploaded_blob(blob)) {
                if blob.repositories.contains_key(&repository.name) {
                    transaction.ops.push(unlink_blob(blob, &repository.name));
                    let key = RegistryKey::Blob(blob.digest);
                    transaction.require.push(unchanged(state, key));
                }
            }
            let listed = references.manifests.iter().map(|child| child.digest);
            let listed = listed.filter(|child| state.registry_manifest(&repository.name, *child).is_some());
            let keys = listed.map(|child| RegistryKey::Manifest(repository.name.clone(), child));
            transaction.ops.extend(keys.map(|key| Op::Delete(Key::Registry(key))));
            Ok(self.decision(transaction))
        });
        committed.await.map(drop).map_err(RegistryError::from)
    }

    pub(super) async fn remove_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
    ) -> Result<(), RegistryError> {
        let state = self.latest_state().await;
        let tags = tags_to_delete(&state, repository, target);
        let link = match target {
            ManifestTarget::Tag(_) => None,
            ManifestTarget::Digest(digest) => state.registry_manifest(&repository.name, *digest),
        };
        if tags.is_empty() && link.is_none() {
            let is_part = match target {
                ManifestTarget::Tag(_) => false,
                ManifestTarget::Digest(digest) => Contents::of(&state, repository).manifest(*digest).is_some(),
            };
            if is_part {
                let message = "manifest is referenced by an index in this repository: delete the index instead";
                return Err(RegistryError::new(Code::Denied, message));
            }
            return Err(unknown_manifest(repository, target));
        }
        let now = self.context.env.now();
        let committed = self.context.commit(|state| {
            let mut transaction = Transaction::new(now, Vec::new());
            for tag in tags_to_delete(state, repository, target) {
                transaction.ops.push(catalog::tag_removed(&tag));
                let key = Key::Tag(tag.reference);
                transaction.require.push(admission::unchanged(state, key.clone()));
                transaction.ops.push(Op::Delete(key));
            }
            if let ManifestTarget::Digest(digest) = target {
                let key = RegistryKey::Manifest(repository.name.clone(), *digest);
                transaction.ops.push(Op::Delete(Key::Registry(key)));
            }
            Ok(self.decision(transaction))
        });
        committed.await?;
        // The tags are already deleted. An unreachable node catches up in its next session.
        self.untag_on_nodes(&state, &tags).await;
        Ok(())
    }

    /// Removes the tags from the nodes that hold the image.
    async fn untag_on_nodes(&self, state: &State, tags: &[TagRecord]) {
        let mut queues = NodeQueues::new();
        for tag in tags {
            let nodes = state.image(&tag.digest).into_iter().flat_map(|image| &image.nodes);
            let ready = nodes.filter_map(|id| state.node(*id));
            for node in ready.filter(|node| node.status == NodeStatus::Ready) {
                queues.push(node.id, (), self.untag_on(node, tag).boxed());
            }
        }
        // Most nodes hold the image untagged, so errors are expected.
        queues.run(UNTAG_TIMEOUT).await;
    }

    async fn untag_on(&self, node: &Node, tag: &TagRecord) -> Result<(), ApiError> {
        let request = RemoveImageRequest {
            image: tag.reference.clone(),
            force: false,
        };
        let removed = agent(&self.context, node).remove_image(request).await;
        removed.map(drop).map_err(|status| node_error(&status, node))
    }
}

/// Returns the tags that are deleted with a target.
fn tags_to_delete(state: &State, repository: &Repository, target: &ManifestTarget) -> Vec<TagRecord> {
    match target {
        ManifestTarget::Tag(tag) => {
            let tag = state.tag(&format!("{}:{tag}", repository.name));
            tag.cloned().into_iter().collect()
        }
        ManifestTarget::Digest(digest) => {
            let text = digest.to_string();
            let tags = state.tags_of(&repository.name).filter(|tag| tag.digest == text);
            tags.cloned().collect()
        }
    }
}

/// Returns the media type reported by the node, or else the one declared in the manifest.
fn media_type(record: &ImageRecord, bytes: &[u8]) -> String {
    if !record.manifest.media_type.is_empty() {
        return record.manifest.media_type.clone();
    }
    let embedded = embedded_media_type(bytes).ok().flatten();
    embedded.unwrap_or_else(|| "application/vnd.oci.image.manifest.v1+json".to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn many_small_annotations_count_with_their_parsed_size() {
        let manifest = |count: usize, value: &str| {
            let annotations: BTreeMap<String, &str> = (0..count).map(|key| (key.to_string(), value)).collect();
            json!({ "annotations": annotations }).to_string().into_bytes()
        };
        let large = manifest(1, &"a".repeat(4_000_000));
        assert!(annotation_bytes(&large) < REFERRER_BYTES_MAX);
        assert_eq!(annotations(&large).len(), 1);
        let many = manifest(200_000, "");
        assert!(many.len() < large.len());
        assert!(annotation_bytes(&many) > REFERRER_BYTES_MAX);
    }
}
