//! Changes of one replica that do not replace it: new sizes and images, its deadline and placement, and ephemeral containers.
//!
//! Out of scope: Pod Security and the namespace's quota (`policy`), room on the node (`tasks::resize`), and pulls (`tasks::pulls`).

use gantry_model::object::{ChangedImage, EphemeralContainer, PullStatus, Replica, TemplateChanges};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{Container, Placement, Resize, Resources, ServiceSpec, SharedVolume};
use gantry_model::{ApiError, ByteSize, Bytes64, DurationMs, ImageReference, MilliCpu, Name, NodeId, Timestamp};
use gantry_reconcile::limit_ranges;
use gantry_scheduler::Tenant;
use gantry_state::{Key, State, Transaction};

use crate::admission::metadata::replicas;
use crate::admission::specs::images;
use crate::admission::{Decision, unchanged};

/// The changes that a client asks for.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// New sizes. The other containers keep theirs.
    pub sizes: Vec<Resize>,
    /// Ephemeral containers to add, each with whether its image may be pulled.
    pub added: Vec<(Container, bool)>,
    /// The shared volumes that they mount. Those that the replica has are ignored.
    pub volumes: Vec<SharedVolume>,
    /// New images by container, each with whether it may be pulled.
    pub images: Vec<(Name, String, bool)>,
    /// A new deadline.
    pub deadline: Option<DurationMs>,
    /// New [rules for nodes](Placement::set_node_rules).
    pub placement: Option<Box<Placement>>,
    /// Replaces [`TemplateChanges::source`].
    pub source: Bytes64,
}

/// Changes a replica in place.
///
/// # Errors
/// Fails if the result is not a valid spec, is too large or violates a LimitRange, and for new containers, images or sizes on a node that
/// the namespace has lost.
pub fn change(state: &State, now: Timestamp, replica: &Replica, request: Request) -> Result<Decision, ApiError> {
    let revision = state.revision_without_changes(replica);
    let revision = revision.ok_or_else(|| ApiError::not_found(replica.object(), "not found"))?;
    let spec: &ServiceSpec = &revision.spec;
    let needs_node = !(request.added.is_empty() && request.images.is_empty() && request.sizes.is_empty());
    if let Some(node) = replica.node.filter(|_| needs_node).and_then(|id| state.node(id)) {
        Tenant::of(state, &replica.namespace).require(node)?;
    }
    let mut changes = TemplateChanges::clone(&replica.metadata().changes);
    changes.source = request.source;
    if !request.sizes.is_empty() {
        request_sizes(&mut changes, request.sizes, now);
        let resized = spec.changed(changes.desired(), []);
        validate(replica, &resized)?;
        for range in limit_ranges(state, &replica.namespace) {
            let checked = range.check(&resized.template);
            checked.map_err(|error| ApiError::exhausted(replica.object(), error.to_string()))?;
        }
    }
    changes.deadline = request.deadline.or(changes.deadline);
    if let Some(placement) = request.placement {
        let mut placed = spec.clone();
        placed.placement.set_node_rules(&placement);
        validate(replica, &placed)?;
        changes.placement = Some(placement);
    }
    for (container, image, may_pull) in request.images {
        let (digest, pull) = pin(state, replica, &image, may_pull);
        changes.images.retain(|earlier| earlier.container != container);
        changes.images.push(ChangedImage {
            container,
            image,
            digest,
            pull,
        });
        validate(replica, &changes.extended(spec))?;
    }
    for volume in request.volumes {
        let mut known = spec.template.volumes.iter().chain(&changes.ephemeral_volumes);
        if known.all(|other| other.name != volume.name) {
            changes.ephemeral_volumes.push(volume);
        }
    }
    for (container, may_pull) in request.added {
        let ephemeral = ephemeral(state, replica, &replica.effective_spec(spec), container, may_pull);
        let mut extended = changes.extended(spec).into_owned();
        // Unlike a container of the template, it can also join an init container.
        extended.template.containers.push(Container {
            joins: Default::default(),
            ..ephemeral.container.clone()
        });
        validate(replica, &extended)?;
        changes.ephemeral_containers.push(ephemeral);
    }
    replicas::check_changes(state, replica, spec, &changes)?;
    Ok(replicas::replace_changes(now, replica, changes).into())
}

/// Binds a replica that is not placed yet to a node.
#[must_use]
pub fn bind(state: &State, now: Timestamp, replica: &Replica, node: NodeId) -> Transaction {
    let mut changes = TemplateChanges::clone(&replica.metadata().changes);
    changes.node = Some(node);
    replicas::replace_changes(now, replica, changes).requiring(unchanged(state, Key::Replica(replica.id)))
}

/// Overrides the CPU and memory of a replica's first container with those that `changes` sets.
///
/// # Errors
/// Fails as [`change`] does, if the replica has ended, and for any other resource.
pub fn resize(state: &State, now: Timestamp, replica: &Replica, changes: Resources) -> Result<Decision, ApiError> {
    let revision = state.revision_without_changes(replica);
    let Some(revision) = revision.filter(|_| replica.is_active()) else {
        return Err(ApiError::conflict(replica.object(), "is not running"));
    };
    let stored = &replica.metadata().changes;
    let spec = revision.spec.changed(stored.desired(), []);
    let first = spec.template.first();
    let resources = first.resources.clone().merge(changes);
    if first.resources.resized(&resources) != resources {
        let error = ApiError::invalid(replica.object(), "can change only its CPU and memory while it runs");
        return Err(error.hint("change the manifest, and apply it"));
    }
    let size = Resize {
        container: first.name.clone(),
        resources,
        restarts_for_cpu: false,
        restarts_for_memory: false,
    };
    let request = Request {
        sizes: vec![size],
        source: stored.source.clone(),
        ..Request::default()
    };
    change(state, now, replica, request)
}

fn request_sizes(changes: &mut TemplateChanges, sizes: Vec<Resize>, now: Timestamp) {
    let mut requested = changes.desired().to_vec();
    requested.retain(|kept| sizes.iter().all(|size| size.container != kept.container));
    requested.extend(sizes);
    changes.requested = requested;
    changes.lacks_room = false;
    changes.resized_at = Some(now);
}

fn validate(replica: &Replica, spec: &ServiceSpec) -> Result<(), ApiError> {
    spec.validate()
        .map_err(|violations| violations.into_error(replica.object().as_str()))
}

/// Completes a container to add. It gets the replica's total limits unless it shares them, and pins its image if the cluster has it.
fn ephemeral(
    state: &State,
    replica: &Replica,
    spec: &ServiceSpec,
    mut container: Container,
    may_pull: bool,
) -> EphemeralContainer {
    let total = |limit: fn(&Resources) -> Option<u64>| {
        let is_limited = spec.template.all().all(|own| limit(&own.resources).is_some());
        (is_limited && !spec.behavior.containers_share_limits)
            .then(|| spec.template.peak(|resources| limit(resources).unwrap_or(0)))
    };
    container.resources = Resources {
        cpu_limit: total(|resources| Some(resources.cpu_limit?.0)).map(MilliCpu),
        memory_limit: total(|resources| Some(resources.memory_limit?.0)).map(ByteSize),
        cpu_shares: container.resources.cpu_shares,
        ..Resources::default()
    };
    // It stops together with the main containers, and fencing allows only for their grace period.
    let grace = container.spec.stop_grace().min(spec.template.first().spec.stop_grace());
    container.spec.stop_grace_period = Some(grace);
    let (digest, pull) = pin(state, replica, &container.spec.image, may_pull);
    container.spec.image_digest = digest;
    EphemeralContainer { container, pull }
}

/// Returns the digest of an image if the cluster has it, and a status that has failed if it can get it from nowhere.
fn pin(state: &State, replica: &Replica, image: &str, may_pull: bool) -> (Option<String>, PullStatus) {
    let reference = image.parse::<ImageReference>().ok();
    let resolve = |reference: &ImageReference| images::resolve(state, &replica.namespace, reference);
    let digest = reference.as_ref().and_then(resolve);
    let may_pull = may_pull && reference.is_some_and(|reference| image_namespace(&reference.to_string()).is_none());
    let mut pull = PullStatus::default();
    if digest.is_none() && !may_pull {
        pull.failed = true;
        pull.error = format!("image '{image}' is not in the cluster").into();
    }
    (digest, pull)
}
