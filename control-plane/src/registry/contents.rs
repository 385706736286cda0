//! Pure queries on the state for the contents of a repository and the nodes that hold them.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::OnceLock;

use fnv::FnvHasher;
use gantry_model::object::{ImageRecord, Node, NodeStatus};
use gantry_model::{Digest, ImageReference, NodeId, Timestamp};
use gantry_registry_server::{Referrer, Repository};
use gantry_state::State;

/// A view of one repository in one state.
pub(super) struct Contents<'a> {
    state: &'a State,
    repository: &'a Repository,
    /// All manifests of the repository, once a query has needed more than its tags.
    manifests: OnceLock<BTreeSet<Digest>>,
}

impl<'a> Contents<'a> {
    pub(super) const fn of(state: &'a State, repository: &'a Repository) -> Self {
        Self {
            state,
            repository,
            manifests: OnceLock::new(),
        }
    }

    /// Returns the sorted tags, or `None` if the repository does not exist.
    pub(super) fn tags(&self) -> Option<Vec<String>> {
        let prefix = self.repository.name.len() + 1;
        let tags = self.state.tags_of(&self.repository.name);
        let mut tags: Vec<String> = tags.map(|tag| tag.reference[prefix..].to_string()).collect();
        tags.sort();
        let mut linked = self.state.registry_manifests();
        let exists = !tags.is_empty() || linked.any(|manifest| manifest.repository == self.repository.name);
        exists.then_some(tags)
    }

    /// Returns the manifest that a tag points to.
    pub(super) fn tag(&self, tag: &str) -> Option<&'a ImageRecord> {
        let tag = self.state.tag(&format!("{}:{tag}", self.repository.name))?;
        self.state.image(&tag.digest)
    }

    /// Returns a manifest of the repository by digest.
    pub(super) fn manifest(&self, digest: Digest) -> Option<&'a ImageRecord> {
        let record = self.state.image(&digest.to_string())?;
        self.has(digest).then_some(record)
    }

    /// Returns whether the manifest is tagged in the repository, was pushed to it by digest, or is listed by one of its
    /// indexes.
    fn has(&self, digest: Digest) -> bool {
        if let Some(manifests) = self.manifests.get() {
            return manifests.contains(&digest);
        }
        let text = digest.to_string();
        let mut tags = self.state.tags_of(&self.repository.name);
        tags.any(|tag| tag.digest == text)
            || self.state.registry_manifest(&self.repository.name, digest).is_some()
            || self.manifests.get_or_init(|| self.list_manifests()).contains(&digest)
    }

    fn list_manifests(&self) -> BTreeSet<Digest> {
        let name = &self.repository.name;
        let mut roots: Vec<String> = self.state.tags_of(name).map(|tag| tag.digest.clone()).collect();
        let pushed = self.state.registry_manifests().filter(|link| link.repository == *name);
        roots.extend(pushed.map(|link| link.digest.to_string()));
        let mut manifests = self.state.members_of(&roots);
        manifests.extend(roots.iter().filter_map(|root| root.parse::<Digest>().ok()));
        manifests
    }

    /// Returns the size of a blob that was uploaded to the repository or is referenced by one of its manifests.
    pub(super) fn blob(&self, digest: Digest, now: Timestamp) -> Option<u64> {
        if let Some(blob) = self.state.uploaded_blob(digest)
            && blob
                .repositories
                .get(&self.repository.name)
                .is_some_and(|end| now < *end)
        {
            return Some(blob.size.0);
        }
        let mut images = self.state.images_with_blob(digest);
        let image = images.find(|image| {
            let own = image.digest.parse::<Digest>();
            own.is_ok_and(|own| self.has(own))
        })?;
        let blob = image.manifest.blobs.iter().find(|blob| blob.digest == digest)?;
        Some(blob.size.0)
    }

    /// Returns whether a manifest of the repository references the blob.
    pub(super) fn references_blob(&self, blob: Digest) -> bool {
        self.state.images_with_blob(blob).any(|image| {
            let own = image.digest.parse::<Digest>();
            own.is_ok_and(|own| self.has(own))
        })
    }

    /// Returns the referrers of a manifest, without annotations.
    pub(super) fn referrers(&self, subject: Digest) -> Vec<Referrer> {
        let all = self.state.referrers_of(subject);
        let own = all.filter_map(|image| {
            let digest: Digest = image.digest.parse().ok()?;
            self.has(digest).then(|| Referrer {
                digest,
                size: image.manifest.size.0,
                media_type: image.manifest.media_type.clone(),
                artifact_type: image.manifest.artifact_type.clone(),
                annotations: Default::default(),
            })
        });
        own.collect()
    }
}

/// Returns the familiar names of all repositories, sorted.
pub(super) fn repositories(state: &State) -> Vec<String> {
    let tagged = state
        .tags()
        .filter_map(|tag| Some(tag.reference.parse::<ImageReference>().ok()?.familiar_repository()));
    let linked = state.registry_manifests().filter_map(|manifest| {
        let reference: ImageReference = manifest.repository.parse().ok()?;
        Some(reference.familiar_repository())
    });
    // A name with a port cannot appear in a URL path.
    let addressable = tagged.chain(linked).filter(|name| !name.contains(':'));
    addressable.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the ready nodes that have a manifest or blob.
pub(crate) fn holders(state: &State, digest: Digest) -> Vec<&Node> {
    let manifest = state.image(&digest.to_string());
    let images = state.images_with_blob(digest).chain(manifest);
    let mut ids: BTreeSet<NodeId> = images.flat_map(|image| image.nodes.iter().copied()).collect();
    ids.extend(state.uploaded_blob(digest).into_iter().flat_map(|blob| &blob.nodes));
    let nodes = ids.into_iter().filter_map(|id| state.node(id));
    nodes.filter(|node| node.status == NodeStatus::Ready).collect()
}

/// Returns whether the cluster has the content and is not removing it.
pub(crate) fn is_known(state: &State, digest: &str) -> bool {
    let Ok(parsed) = digest.parse::<Digest>() else {
        return false;
    };
    let is_retained = |image: &ImageRecord| image.removing_since.is_none();
    state.image(digest).is_some_and(is_retained)
        || state.images_with_blob(parsed).any(is_retained)
        || state.uploaded_blob(parsed).is_some()
}

/// Orders nodes by rendezvous (highest random weight) hashing of `key`. The order is stable when nodes join or leave,
/// and different keys spread across all nodes.
pub(crate) fn rendezvous_order<'a>(nodes: impl Iterator<Item = &'a Node>, key: &str) -> Vec<&'a Node> {
    let mut weighted: Vec<(u64, &Node)> = nodes.map(|node| (weight(key, node.id), node)).collect();
    weighted.sort_by_key(|(weight, node)| (std::cmp::Reverse(*weight), node.id));
    weighted.into_iter().map(|(_, node)| node).collect()
}

/// FNV-1a over the key and node ID, with a final mix so that adjacent IDs get unrelated weights.
fn weight(key: &str, node: NodeId) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(key.as_bytes());
    hasher.write(&node.0.to_le_bytes());
    let hash = hasher.finish();
    let mixed = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    mixed ^ mixed >> 33
}

#[cfg(test)]
mod tests {
    use gantry_model::ByteSize;
    use gantry_model::object::{ManifestMetadata, TagRecord};
    use gantry_state::{Object, Op, Transaction};

    use super::*;

    fn digest(number: u8) -> Digest {
        Digest::from_bytes([number; 32])
    }

    fn index(number: u8, members: impl IntoIterator<Item = u8>) -> Op {
        Op::put(Object::from(ImageRecord {
            digest: digest(number).to_string(),
            config_digest: String::new(),
            size: ByteSize(1),
            platform: String::new(),
            created_at: None,
            nodes: [NodeId(1)].into(),
            pinned_on: BTreeSet::new(),
            removing_since: None,
            manifest: ManifestMetadata {
                manifests: members.into_iter().map(digest).collect(),
                subject: Some(digest(203)),
                ..ManifestMetadata::default()
            },
            verification: None,
        }))
    }

    /// A search upwards from each referrer would take 100⁵ steps.
    #[test]
    fn indexes_that_list_each_other_do_not_stall_a_query() {
        let repository = Repository {
            name: "docker.io/library/web".to_string(),
            familiar: "web".to_string(),
            requested: "web".to_string(),
        };
        let tag = TagRecord {
            reference: format!("{}:1", repository.name),
            digest: digest(201).to_string(),
            updated_at: Timestamp(1),
            pushed: false,
        };
        let mut ops = vec![index(201, [202]), index(202, [201]), Op::put(Object::Tag(tag))];
        ops.extend((0..100).map(|number| index(number, 0..100)));
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        let referrers = Contents::of(&state, &repository).referrers(digest(203));
        let found: Vec<Digest> = referrers.iter().map(|referrer| referrer.digest).collect();
        assert_eq!(found, [digest(201), digest(202)]);
    }
}
