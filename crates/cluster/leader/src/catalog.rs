//! The cluster's image catalog: image locations, tags and removals, as operations on the stored state.
//!
//! **Invariant:** every change of a tag records an event.
//! Out of scope: authorization and calls to nodes (`control-plane`).

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::{ImageRecord, Node, NodeStatus, RepositoryManifest, Service, TagRecord};
use gantry_model::resource::image_namespace;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, Digest, ImageReference, NodeId, ObjectKind, ObjectRef, Timestamp};
use gantry_state::{Key, NewEvent, Object, Op, RegistryKey, RegistryObject, State, Transaction};

use crate::admission::{Decision, unchanged};
use crate::tasks::pulls::Pull;

/// Resolves an image reference or digest to a digest.
pub fn digest_of(state: &State, image: &str) -> Result<String, ApiError> {
    let object = format!("image {image}");
    if let Some(record) = state.image(image) {
        return Ok(record.digest.clone());
    }
    let reference: ImageReference = image
        .parse()
        .map_err(|error| ApiError::invalid(object.clone(), format!("{error}")))?;
    if let Some(tag) = state.tag(&reference.to_string()) {
        return Ok(tag.digest.clone());
    }
    let found: Vec<&ImageRecord> = state
        .images()
        .filter(|record| has_digest_prefix(record, image))
        .collect();
    let first = found.first().ok_or_else(|| not_found(image))?;
    if found.iter().any(|record| record.config_digest != first.config_digest) {
        return Err(ApiError::invalid(object, "matches multiple images").hint("use a longer digest prefix"));
    }
    // The same image can exist with compressed and with uncompressed layers. Prefer the tagged record.
    let is_named = |record: &&&ImageRecord| state.tags().any(|tag| tag.digest == record.digest);
    Ok(found.iter().find(is_named).unwrap_or(first).digest.clone())
}

fn not_found(image: &str) -> ApiError {
    ApiError::not_found(format!("image {image}"), "not found in the cluster")
        .hint("run `gantry image ls` to list images")
}

/// Returns whether `text` is a prefix of the image's digest or of its ID (the config digest).
fn has_digest_prefix(record: &ImageRecord, text: &str) -> bool {
    let prefix = text.strip_prefix("sha256:").unwrap_or(text);
    let is_hex = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_hexdigit());
    let digests = [&record.digest, &record.config_digest];
    let is_match = |digest: &&String| {
        digest
            .strip_prefix("sha256:")
            .is_some_and(|hex| hex.starts_with(prefix))
    };
    is_hex && digests.iter().any(is_match)
}

/// Returns whether `record` is already stored for `node`.
#[must_use]
pub fn is_recorded(state: &State, node: NodeId, record: &ImageRecord) -> bool {
    state.image(&record.digest).is_some_and(|known| {
        known.removing_since.is_none()
            && known.nodes.contains(&node)
            && known.pinned_on.contains(&node) == record.pinned_on.contains(&node)
            && known.manifest == record.manifest
    })
}

/// Records that a node received an image, which cancels any pending removal of the image.
pub fn add_location(state: &State, image: ImageRecord, node: NodeId, transaction: &mut Transaction) {
    set_removal_mark(state, &image.digest, None, transaction);
    transaction.ops.push(Op::AddImageLocation {
        image: Box::new(image),
        node,
    });
}

/// Sets or clears the removal mark if the image has a record and the mark differs.
pub fn set_removal_mark(state: &State, digest: &str, removing_since: Option<Timestamp>, transaction: &mut Transaction) {
    let Some(record) = state
        .image(digest)
        .filter(|record| record.removing_since != removing_since)
    else {
        return;
    };
    transaction
        .require
        .push(unchanged(state, Key::Image(digest.to_string())));
    let marked = ImageRecord {
        removing_since,
        ..record.clone()
    };
    transaction.ops.push(Op::put(marked));
}

/// Returns whether the image is listed. An image marked for removal is hidden once it remains only on nodes that are
/// down.
#[must_use]
pub fn is_listed(state: &State, image: &ImageRecord) -> bool {
    image.removing_since.is_none() || is_on_ready_node(state, image)
}

/// Returns whether a ready node has the image.
#[must_use]
pub fn is_on_ready_node(state: &State, image: &ImageRecord) -> bool {
    let mut nodes = image.nodes.iter().filter_map(|id| state.node(*id));
    nodes.any(|node| node.status == NodeStatus::Ready)
}

/// Adds the operations that point a normalized reference at `digest`, unless it already points there.
pub fn point_tag(state: &State, reference: &str, digest: &str, actor: &str, transaction: &mut Transaction) {
    set_tag(state, reference, digest, actor, false, transaction);
}

/// Like [`point_tag`], for a push to the cluster's registry.
pub fn push_tag(state: &State, reference: &str, digest: &str, transaction: &mut Transaction) {
    set_tag(state, reference, digest, "a registry push", true, transaction);
}

fn set_tag(state: &State, reference: &str, digest: &str, actor: &str, pushed: bool, transaction: &mut Transaction) {
    let message = match state.tag(reference) {
        Some(tag) if tag.digest == digest && (tag.pushed || !pushed) => return,
        Some(tag) if tag.digest != digest => format!("moved from {} to {digest} by {actor}", tag.digest),
        Some(_) | None => format!("set to {digest} by {actor}"),
    };
    let tag = TagRecord {
        reference: reference.to_string(),
        digest: digest.to_string(),
        updated_at: transaction.at,
        pushed,
    };
    transaction
        .require
        .push(unchanged(state, Key::Tag(tag.reference.clone())));
    transaction.ops.push(Op::put(Object::Tag(tag)));
    transaction.ops.push(event(reference, EventKind::Tagged, message));
}

/// Stores a successful pull for a service. It creates the image's tag, and moves an existing one only for a refresh.
///
/// # Errors
/// Fails if no node has reported the image, or the service is not admissible with it.
pub fn record_pull(state: &State, env: &dyn Env, pull: &Pull, pulled: &str) -> Result<Decision, ApiError> {
    let known = pull.known_digest(state);
    let digest = known.clone().unwrap_or_else(|| pulled.to_string());
    let mut decision = pull.succeeded(state, env, &digest)?;
    let transaction = &mut decision.transaction;
    if let Some(service) = state.service(pull.service).filter(|_| !transaction.ops.is_empty()) {
        set_removal_mark(state, &digest, None, transaction);
        // A known image may be private, and must not get a shared tag.
        if let Some(tag) = pull.tag(state).filter(|_| known.is_none()) {
            point_tag(state, &tag, &digest, &service.object(), transaction);
        }
    }
    Ok(decision)
}

/// Returns the event for a deleted tag.
#[must_use]
pub fn tag_removed(tag: &TagRecord) -> Op {
    event(
        &tag.reference,
        EventKind::Untagged,
        format!("pointed at {}", tag.digest),
    )
}

/// Returns the event for an object restored after a failed removal, if it is a tag.
fn tag_restored(object: &Object) -> Option<Op> {
    let Object::Tag(tag) = object else { return None };
    let message = format!("restored to {} after a failed removal", tag.digest);
    Some(event(&tag.reference, EventKind::Tagged, message))
}

fn event(reference: &str, kind: EventKind, message: String) -> Op {
    Op::Record(NewEvent::new(
        ObjectRef::new(ObjectKind::Image, reference),
        kind,
        message,
    ))
}

/// The image or tags to remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// The digest of the image.
    pub digest: String,
    /// Whether the image itself is removed, rather than only a tag.
    pub removes_image: bool,
    /// The tags to delete.
    pub tags: Vec<TagRecord>,
    links: Vec<RepositoryManifest>,
}

impl Removal {
    /// Resolves a removal request. If the image has several tags, only the requested tag is removed.
    ///
    /// # Errors
    /// Fails if the image is not in the cluster or is in use.
    pub fn decide(state: &State, requested: &str, force: bool) -> Result<Self, ApiError> {
        let digest = digest_of(state, requested)?;
        let named: Vec<TagRecord> = state.tags().filter(|tag| tag.digest == digest).cloned().collect();
        let reference = requested
            .parse::<ImageReference>()
            .ok()
            .map(|requested| requested.to_string());
        let is_requested = |tag: &&TagRecord| Some(&tag.reference) == reference.as_ref();
        if let Some(tag) = named.iter().find(is_requested)
            && named.len() > 1
        {
            return Ok(Self::of_tags(&digest, vec![tag.clone()]));
        }
        // The other tags may belong to other users.
        if named.len() > 1 && !force {
            let names: Vec<&str> = named.iter().map(|tag| tag.reference.as_str()).collect();
            let reason = format!("has {} tags: {}", names.len(), names.join(", "));
            return Err(ApiError::conflict(format!("image {requested}"), reason)
                .hint("remove a single tag, or use --force to remove all of them"));
        }
        check_unused(state, state.services(), requested, &digest)?;
        let own: Option<Digest> = digest.parse().ok();
        let links = state.registry_manifests().filter(|link| Some(link.digest) == own);
        Ok(Self {
            removes_image: true,
            tags: named,
            links: links.cloned().collect(),
            digest,
        })
    }

    /// Resolves the request of a user who may remove only the tags of a namespace. The image may also serve others, so it is left
    /// to the garbage collection.
    ///
    /// # Errors
    /// Fails if there is no such tag under `gantry.local/`, or it is the last tag of an image that the namespace uses.
    pub fn of_private_tag(state: &State, requested: &str) -> Result<Self, ApiError> {
        let reference = requested.parse::<ImageReference>().ok();
        let tag = reference.and_then(|reference| state.tag(&reference.to_string()));
        let Some((tag, namespace)) = tag.and_then(|tag| Some((tag, image_namespace(&tag.reference)?))) else {
            return Err(not_found(requested));
        };
        if state.tags().filter(|other| other.digest == tag.digest).count() == 1 {
            let services = state
                .services()
                .filter(|service| service.namespace.as_str() == namespace);
            check_unused(state, services, requested, &tag.digest)?;
        }
        Ok(Self::of_tags(&tag.digest, vec![tag.clone()]))
    }

    /// Creates a removal of tags only. All tags must refer to the same image.
    #[must_use]
    pub fn of_tags(digest: &str, tags: Vec<TagRecord>) -> Self {
        Self {
            digest: digest.to_string(),
            removes_image: false,
            tags,
            links: Vec::new(),
        }
    }

    /// Returns the transaction that deletes the tags and, if the image itself is removed, marks it.
    #[must_use]
    pub fn begin(&self, state: &State, now: Timestamp) -> Transaction {
        let mut transaction = Transaction::new(now, Vec::new());
        let tags = self.tags.iter().map(|tag| Key::Tag(tag.reference.clone()));
        for key in tags.chain(self.links.iter().map(link_key)) {
            transaction.require.push(unchanged(state, key.clone()));
            transaction.ops.push(Op::Delete(key));
        }
        transaction.ops.extend(self.tags.iter().map(tag_removed));
        if self.removes_image {
            set_removal_mark(state, &self.digest, Some(now), &mut transaction);
        }
        transaction
    }

    /// Returns the transaction that restores everything that has not been recreated in the meantime.
    #[must_use]
    pub fn undo(&self, state: &State, now: Timestamp) -> Transaction {
        let mut transaction = Transaction::new(now, Vec::new());
        let tags = self.tags.iter().cloned().map(Object::Tag);
        let links = self.links.iter().cloned();
        let links = links.map(|link| Object::Registry(RegistryObject::Manifest(link)));
        for object in tags.chain(links) {
            let key = object.key();
            if state.get(&key).is_none() {
                transaction.require.push(unchanged(state, key));
                transaction.ops.extend(tag_restored(&object));
                transaction.ops.push(Op::Put(Box::new(object)));
            }
        }
        set_removal_mark(state, &self.digest, None, &mut transaction);
        transaction
    }

    /// Returns the ready nodes that have the image.
    #[must_use]
    pub fn holders(&self, state: &State) -> Vec<Node> {
        let record = state.image(&self.digest);
        let ids = record.into_iter().flat_map(|record| &record.nodes);
        let nodes = ids.filter_map(|id| state.node(*id));
        nodes.filter(|node| node.status == NodeStatus::Ready).cloned().collect()
    }
}

fn check_unused<'a>(
    state: &State,
    services: impl Iterator<Item = &'a Service>,
    requested: &str,
    digest: &str,
) -> Result<(), ApiError> {
    for service in services {
        let active = state.replicas_of(service.id).filter(|replica| replica.is_active());
        let mut running = active.filter_map(|replica| state.extended_spec(replica));
        let hint = if uses_image(&service.spec, digest) {
            "delete the service first"
        } else if running.any(|spec| uses_image(&spec, digest)) {
            // A node that has the image from a delta is no holder, and so has no chance to refuse.
            "wait until the replicas with that image have been replaced"
        } else {
            continue;
        };
        let reason = format!("is used by {}", service.object());
        return Err(ApiError::conflict(format!("image {requested}"), reason).hint(hint));
    }
    Ok(())
}

fn uses_image(spec: &ServiceSpec, digest: &str) -> bool {
    spec.containers()
        .flat_map(|container| container.image_digests())
        .any(|used| *used == digest)
}

fn link_key(link: &RepositoryManifest) -> Key {
    Key::Registry(RegistryKey::Manifest(link.repository.clone(), link.digest))
}
