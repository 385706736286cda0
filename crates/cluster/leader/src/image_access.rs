//! Which namespaces may use an image, and which nodes may fetch it.
//!
//! A tag under `gantry.local/NAMESPACE/` is private to that namespace, and every other tag is shared. An image is available to the namespaces
//! that have a tag of it or already use it.
//!
//! **Invariant:** knowing a digest grants nothing here. The nodes' stores keep that promise for what a namespace pulls or imports.
//! **Invariant:** no shared tag changes the meaning of a name that a namespace has a private tag for. The exception is a service with
//! the pull policy `build`, whose name means exactly the tag that was built or pushed.
//! Out of scope: the tags that only an administrator may change (`admission::policy::tags`); the permissions of callers, and the grants
//! that nodes present to each other (`control-plane`).
//!
//! # Example
//!
//! An editor of `shop` builds `web:v1`, which is stored as the private tag `gantry.local/shop/web:v1`.
//!
//! - A service of `shop` names `web:v1`. [`resolve`] finds the private tag, even if a shared tag `web:v1` exists.
//! - A service of `blog` names the image by its digest. `blog` sees no tag of it and has never used it, so [`check_use`] denies the write.
//!   If the reference names a registry and the pull policy allows a pull, the write passes instead, and `blog` must pull the image itself.
//! - The tag is removed while the service of `shop` uses the image. It remains [available](is_available) to `shop`, so that the service
//!   can still be updated and rolled back.
//! - A node asks for the image. It [may fetch](may_fetch) it if it runs a replica of that service, but not if it only runs `blog`, unless
//!   it builds images.

use gantry_model::object::{Node, Release, Service, TagRecord};
use gantry_model::resource::{NAMESPACE_IMAGE_PREFIX, image_namespace};
use gantry_model::spec::{ProjectMount, ServiceSpec};
use gantry_model::{ApiError, Digest, ImageReference, Name, NodeId, REGISTRY_DEFAULT};
use gantry_scheduler::Tenant;
use gantry_state::{Object, Op, State, Transaction};

use crate::image_nodes::default_builder;

/// Returns the tag that an image gets when `namespace` pulls it with credentials, such as `gantry.local/shop/host_5000/web:v1`. There is
/// none for a pinned image, or if that name would be invalid.
#[must_use]
pub fn private_tag(namespace: &Name, reference: &ImageReference) -> Option<String> {
    if reference.digest().is_some() {
        return None;
    }
    let tag = reference.tag()?;
    // The registry becomes a path component, which can have neither capitals nor a port.
    let registry = reference.registry().to_ascii_lowercase().replace(':', "_");
    let repository = reference.repository();
    let name = format!("{NAMESPACE_IMAGE_PREFIX}{namespace}/{registry}/{repository}:{tag}");
    name.parse::<ImageReference>().ok().map(|parsed| parsed.to_string())
}

/// Returns the private tags that a reference can mean in `namespace`: the [`private_tag`], and for a name without a registry the one
/// that the namespace's editors build it as.
pub(crate) fn own_names(namespace: &Name, reference: &ImageReference) -> impl Iterator<Item = String> + use<> {
    let is_short_tag = reference.registry() == REGISTRY_DEFAULT && reference.digest().is_none();
    let built = is_short_tag.then(|| format!("{NAMESPACE_IMAGE_PREFIX}{namespace}/{}", reference.familiar()));
    private_tag(namespace, reference).into_iter().chain(built)
}

/// Returns the private tag that a reference means in `namespace`. Of two, it is the one that was set last.
#[must_use]
pub fn own_tag<'a>(state: &'a State, namespace: &Name, reference: &ImageReference) -> Option<&'a TagRecord> {
    let tags = own_names(namespace, reference).filter_map(|name| state.tag(&name));
    tags.max_by_key(|tag| tag.updated_at)
}

/// Returns the tag that a reference means in `namespace`. Its [own](own_tag) comes first, because a pull of any namespace can create
/// the shared one.
#[must_use]
pub fn tag_for<'a>(state: &'a State, namespace: &Name, reference: &ImageReference) -> Option<&'a TagRecord> {
    own_tag(state, namespace, reference).or_else(|| state.tag(&reference.to_string()))
}

/// Returns the digest that a reference means in `namespace`, if the namespace may use that image.
#[must_use]
pub fn resolve(state: &State, namespace: &Name, reference: &ImageReference) -> Option<String> {
    match own_tag(state, namespace, reference) {
        Some(tag) => Some(tag.digest.clone()),
        None => resolve_exactly(state, namespace, reference),
    }
}

/// Like [`resolve`], for a name under which an image was just built, or pushed to the cluster's registry. No other tag stands in for it.
#[must_use]
pub fn resolve_exactly(state: &State, namespace: &Name, reference: &ImageReference) -> Option<String> {
    match reference.digest() {
        Some(digest) => Some(digest.to_string()).filter(|digest| is_available(state, namespace, digest)),
        None => state
            .tag(&reference.to_string())
            .filter(|tag| is_visible(&tag.reference, Some(namespace)))
            .map(|tag| tag.digest.clone()),
    }
}

/// Returns whether `namespace` may use the image.
#[must_use]
pub fn is_available(state: &State, namespace: &Name, digest: &str) -> bool {
    if state.image(digest).is_none() {
        return false;
    }
    is_named(state, Some(namespace), digest)
        || state
            .services_in(namespace)
            .any(|service| has_used(state, service, digest))
        || is_in_release(state, namespace, digest)
}

/// Returns whether a service uses the image, or can be rolled back to a revision that does.
fn has_used(state: &State, service: &Service, digest: &str) -> bool {
    uses(&service.spec, digest)
        || state
            .revisions_of(service.id)
            .any(|revision| uses(&revision.spec, digest))
}

/// Returns whether the namespace's project can be rolled back to a release with the image. A release outlives its services.
fn is_in_release(state: &State, namespace: &Name, digest: &str) -> bool {
    state
        .releases(namespace)
        .flat_map(Release::specs)
        .any(|(_, spec)| uses(spec, digest))
}

/// Returns whether an image of the spec has been resolved to the digest.
pub(crate) fn uses(spec: &ServiceSpec, digest: &str) -> bool {
    spec.images().any(|(_, used)| used.as_deref() == Some(digest))
}

/// Returns whether a tag or repository is shared, or private to `namespace`. With `None`, only shared ones are visible.
fn is_visible(name: &str, namespace: Option<&Name>) -> bool {
    match image_namespace(name) {
        Some(owner) => namespace.map(Name::as_str) == Some(owner),
        None => true,
    }
}

/// Returns whether the image, or an index that lists it, is in a shared repository or in one of `namespace`.
fn is_named(state: &State, namespace: Option<&Name>, digest: &str) -> bool {
    let tags = state.tags().filter(|tag| is_visible(&tag.reference, namespace));
    // A manifest that was pushed by its digest is in a repository without having a tag.
    let links = state
        .registry_manifests()
        .filter(|link| is_visible(&link.repository, namespace));
    includes(state, tags.map(|tag| &tag.digest), digest)
        || includes(state, links.map(|link| link.digest.to_string()), digest)
}

/// Returns whether the digest is one of `roots`, or an index among them lists it directly or indirectly.
fn includes<T: AsRef<str>>(state: &State, roots: impl IntoIterator<Item = T>, digest: &str) -> bool {
    let roots: Vec<T> = roots.into_iter().collect();
    if roots.iter().any(|root| root.as_ref() == digest) {
        return true;
    }
    let Ok(member) = digest.parse::<Digest>() else {
        return false;
    };
    state.indexes_with(member).next().is_some() && state.members_of(roots).contains(&member)
}

/// Checks that the services of a transaction use only images that are available to their namespaces.
///
/// # Errors
/// `ErrorCode::Denied` for any other image.
pub fn check_use(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    for service in transaction.ops.iter().filter_map(Op::service) {
        let namespace = &service.namespace;
        let stored = state.service(service.id);
        for (image, digest) in service.spec.images() {
            // Without a digest, the spec names no stored image yet.
            let Some(digest) = digest else { continue };
            // The first two conditions are the common cases, and spare the scan of all tags in the third.
            let is_allowed = stored.is_some_and(|stored| uses(&stored.spec, digest))
                || resolves_to(state, namespace, image, digest)
                || is_available(state, namespace, digest)
                || records_pull(transaction, namespace, image, digest);
            if !is_allowed {
                let reason = format!("image '{image}' is not shared with namespace {namespace}");
                return Err(ApiError::denied(service.object(), reason).hint(format!(
                    "ask an administrator to tag it outside {NAMESPACE_IMAGE_PREFIX} or under {NAMESPACE_IMAGE_PREFIX}{namespace}/"
                )));
            }
        }
    }
    Ok(())
}

/// Returns whether the transaction gives the image its [`private_tag`], as the update of a followed tag does after its pull.
fn records_pull(transaction: &Transaction, namespace: &Name, image: &str, digest: &str) -> bool {
    let reference = image.parse::<ImageReference>().ok();
    let Some(name) = reference.and_then(|reference| private_tag(namespace, &reference)) else {
        return false;
    };
    transaction
        .ops
        .iter()
        .any(|op| matches!(op.object(), Some(Object::Tag(tag)) if tag.reference == name && tag.digest == digest))
}

/// Returns whether the name of an image means this digest in `namespace`.
fn resolves_to(state: &State, namespace: &Name, image: &str, digest: &str) -> bool {
    let Ok(reference) = image.parse::<ImageReference>() else {
        return false;
    };
    resolve(state, namespace, &reference).as_deref() == Some(digest)
}

/// Checks that the project files which a transaction adds to services are images that a node has accepted. An agent would take any
/// stored blob for their manifest, and fetch what that names. It holds only after the upload, so a plan cannot check it.
///
/// # Errors
/// `ErrorCode::NotFound` for any other digest.
pub fn check_project_files(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    for service in transaction.ops.iter().filter_map(Op::service) {
        let stored = state.service(service.id);
        for digest in project_files(&service.spec) {
            let is_unchanged = stored.is_some_and(|stored| project_files(&stored.spec).any(|used| used == digest));
            let is_image = state
                .image(digest)
                .is_some_and(|image| image.manifest.manifests.is_empty());
            if !is_unchanged && !is_image {
                let reason = format!("the cluster has no project files with the digest {digest}");
                return Err(ApiError::not_found(service.object(), reason).hint("apply the project again"));
            }
        }
    }
    Ok(())
}

fn project_files(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    let mounts = spec.containers().flat_map(|container| container.project_mounts.iter());
    mounts.filter_map(ProjectMount::image)
}

/// Returns whether a node has a reason to fetch an image from other nodes: its replicas need the image, the image is shared, or the node
/// builds for a namespace that may use it.
#[must_use]
pub fn may_fetch(state: &State, node: NodeId, digest: &str) -> bool {
    let requested = RequestedImage { digest };
    requested.is_needed_by_replica(state, node)
        || is_named(state, None, digest)
        || requested.is_needed_for_move(state, node)
        || requested.is_to_be_prepared(state, node)
        || may_build_with(state, node, digest)
}

/// An image that a node asks for. A spec can name an index, of which the node fetches the image for its platform.
struct RequestedImage<'a> {
    digest: &'a str,
}

impl RequestedImage<'_> {
    /// Returns whether a replica on the node needs the image, also through a change of its own such as an ephemeral container.
    fn is_needed_by_replica(&self, state: &State, node: NodeId) -> bool {
        for replica in state.replicas_on(node) {
            if state
                .extended_spec(replica)
                .is_some_and(|spec| self.is_needed_by(state, &spec))
            {
                return true;
            }
        }
        false
    }

    fn is_needed_by(&self, state: &State, spec: &ServiceSpec) -> bool {
        let used = spec.containers().flat_map(|container| container.image_digests());
        includes(state, used, self.digest) || spec.images().any(|(image, _)| self.is_pinned_by(image))
    }

    /// Returns whether the move of a volume has instructed the node to fetch the image ahead of the replica that will need it.
    fn is_needed_for_move(&self, state: &State, node: NodeId) -> bool {
        state
            .move_assignments(node)
            .into_iter()
            .flat_map(|assignment| assignment.images)
            .any(|(used, image)| includes(state, [used], self.digest) || self.is_pinned_by(&image))
    }

    /// Returns whether the node has been asked to prepare the image for a replica that is expected there.
    fn is_to_be_prepared(&self, state: &State, node: NodeId) -> bool {
        state
            .images_to_prepare(node)
            .iter()
            .any(|request| includes(state, [&request.digest], self.digest) || self.is_pinned_by(&request.image))
    }

    /// Returns whether a reference ends in the digest. The agent checks the image of such a reference against the index that it names.
    fn is_pinned_by(&self, reference: &str) -> bool {
        reference
            .split_once('@')
            .is_some_and(|(_, pinned)| pinned == self.digest)
    }
}

/// Returns whether a build on the node can have the image as its base. A trusted node builds for every namespace, and so does the
/// default builder unless it is reserved.
fn may_build_with(state: &State, id: NodeId, digest: &str) -> bool {
    let Some(node) = state.node(id) else {
        return false;
    };
    node.is_trusted_for_images()
        || (!node.is_reserved() && default_builder(state, Tenant::SHARED).is_some_and(|builder| builder.id == id))
        || builds_with(state, node, digest)
}

/// Returns whether the image is available to a namespace that builds on the node because it is isolated there, or has reserved it.
fn builds_with(state: &State, node: &Node, digest: &str) -> bool {
    let isolated = state.isolated_namespaces().map(|(namespace, _)| namespace.clone());
    let reserving = node.reserved_for().filter_map(|namespace| Name::new(namespace).ok());
    isolated
        .chain(reserving)
        .any(|namespace| Tenant::of(state, &namespace).may_use(node) && is_available(state, &namespace, digest))
}
