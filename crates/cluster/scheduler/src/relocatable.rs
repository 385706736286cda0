//! The rule for which replicas the cluster may move of its own accord, whatever the move is for.
//!
//! A move starts a successor beside the replica, and then discards the replica. A web server without volumes may therefore move,
//! but a database, a job that is half done, or a pod that has filled an `emptyDir` may not.
//!
//! Out of scope: drains, evictions and preemption, which are not optional.

use gantry_model::object::{Replica, Rollout, Service};
use gantry_model::phase::Desired;
use gantry_model::spec::{ContainerSpec, Mode, PortMode, Rebalance, ServiceSpec, VolumeRule};
use gantry_state::State;

/// The shared volume behind `/dev/shm`, which every pod has without asking for it. Like the memory of its processes, it prevents no move.
pub const POD_SHM_VOLUME: &str = "dev.shm";

/// Why a replica may not move. The message follows the replica's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum NotRelocatable {
    /// It has a slot of its node.
    #[error("belongs to a global service")]
    Global,
    /// It would lose its progress.
    #[error("belongs to a job")]
    Job,
    /// Nothing may replace it.
    #[error("is a pod without a workload")]
    BarePod,
    /// The other members may not survive its replacement.
    #[error("belongs to a gang")]
    Gang,
    /// It is exclusive, or has an identity.
    #[error("is stateful")]
    Stateful,
    /// It has a volume, a bind mount or a modified file.
    #[error("has data on its node")]
    LocalData,
    /// It has a volume that is deleted with it.
    #[error("has an emptyDir or another temporary volume")]
    SharedVolume,
    /// Clients reach it at the address of its node, where its successor would not listen.
    #[error("uses a port or the network of its node")]
    NodeAddress,
    /// The service or an annotation forbids moves.
    #[error("has rebalancing turned off")]
    Disabled,
    /// A successor would lack its sizes, images or ephemeral containers.
    #[error("was changed in place")]
    Changed,
    /// Its last move was cancelled, and the backoff has not passed. It applies only if nothing else keeps the replica in place.
    #[error("has recently failed to move")]
    RelocationFailed,
    /// Only a plan finds this: the affinity of another replica on its node requires it.
    #[error("is required by the affinity of another replica")]
    Required,
    /// Only a plan finds this: it outranks the replica that needs the room.
    #[error("has a higher priority")]
    HigherPriority,
    /// It does not serve, or its service is not [stable](is_stable).
    #[error("belongs to a service that is changing or not ready")]
    Unstable,
}

/// Returns the policy for rebalancing the service. The cluster's default has no effect on other moves.
#[must_use]
pub fn rebalance_policy(state: &State, service: &Service) -> Rebalance {
    let default = state
        .cluster()
        .map_or(Rebalance::Off, |cluster| cluster.config.rebalance);
    service.spec.placement.rebalance.unwrap_or(default)
}

/// Checks whether the replica may move. Except for relief, a move starts only while its service also [is stable](is_stable).
///
/// # Errors
/// Returns why the replica stays.
pub fn check_relocatable(state: &State, replica: &Replica) -> Result<(), NotRelocatable> {
    check_service_relocatable(state, state.service(replica.service).ok_or(NotRelocatable::Unstable)?)?;
    // While a rollout is paused, its own revision may differ from the service's.
    check_spec(
        state,
        &state
            .revision_without_changes(replica)
            .ok_or(NotRelocatable::Unstable)?
            .spec,
    )?;
    let changes = &replica.metadata().changes;
    if state.is_pinned_by_file(replica) || !replica.extra.submitted_volumes.is_empty() {
        Err(NotRelocatable::LocalData)
    } else if has_opted_out(replica) {
        Err(NotRelocatable::Disabled)
    } else if !changes.desired().is_empty() || !changes.images.is_empty() || !changes.ephemeral_containers.is_empty() {
        Err(NotRelocatable::Changed)
    } else if !replica.is_endpoint() || replica.relocation().is_some() {
        Err(NotRelocatable::Unstable)
    } else if replica.extra.relocation.is_some() {
        Err(NotRelocatable::RelocationFailed)
    } else {
        Ok(())
    }
}

/// Checks the part of [`check_relocatable`] that all replicas of a service have in common.
///
/// # Errors
/// Returns why they all stay.
pub fn check_service_relocatable(state: &State, service: &Service) -> Result<(), NotRelocatable> {
    if service.metadata.single_replica.is_some() || service.is_orphan() {
        return Err(NotRelocatable::BarePod);
    }
    check_spec(state, &service.spec)?;
    if follows_host_path(state, service) {
        Err(NotRelocatable::LocalData)
    } else if service.spec.placement.rebalance == Some(Rebalance::Off) {
        Err(NotRelocatable::Disabled)
    } else if service.deleting || !service.quarantine.is_empty() {
        Err(NotRelocatable::Unstable)
    } else {
        Ok(())
    }
}

/// Whether the service is kept with another one that mounts its host path, so that a successor would be placed on the same node.
fn follows_host_path(state: &State, service: &Service) -> bool {
    let mut mounts = service.spec.data_paths();
    service.metadata.follows_host_paths && mounts.any(|mount| state.path_partners(service, mount).next().is_some())
}

fn check_spec(state: &State, spec: &ServiceSpec) -> Result<(), NotRelocatable> {
    let placement = &spec.placement;
    // A service that sets a policy of its own has asked for moves.
    let has_opted_in = placement.safe_to_move || placement.rebalance.is_some();
    if spec.mode.slots().is_none() {
        Err(NotRelocatable::Global)
    } else if spec.mode.is_job() {
        Err(NotRelocatable::Job)
    } else if placement.gang.is_some() {
        Err(NotRelocatable::Gang)
    } else if spec.stateful.is_some() || spec.behavior.unique_slots {
        Err(NotRelocatable::Stateful)
    } else if (spec.has_local_data() && placement.volumes != VolumeRule::Ignore)
        || !placement.attached_volumes.is_empty()
    {
        Err(NotRelocatable::LocalData)
    } else if !has_opted_in && has_temporary_volume(state, spec) {
        Err(NotRelocatable::SharedVolume)
    } else if !has_opted_in && (spec.host_network || spec.ports.iter().any(|port| port.mode == PortMode::Host)) {
        Err(NotRelocatable::NodeAddress)
    } else if !placement.scheduling_gates.is_empty() {
        // Its successor would wait for a client.
        Err(NotRelocatable::Disabled)
    } else {
        Ok(())
    }
}

/// Whether a replica has a volume that pins nothing, because it is deleted with the replica.
fn has_temporary_volume(state: &State, spec: &ServiceSpec) -> bool {
    spec.template
        .volumes
        .iter()
        .any(|volume| volume.projection.is_none() && volume.name.as_str() != POD_SHM_VOLUME)
        || spec.has_ephemeral_volumes()
        || (spec.behavior.temporary_anonymous_volumes()
            && spec.containers().any(|container| has_image_volume(state, container)))
}

/// Whether the container's image, or an image that its index lists, declares a `VOLUME` that no mount covers.
#[must_use]
pub fn has_image_volume(state: &State, container: &ContainerSpec) -> bool {
    let image = container.image_digest.as_deref().and_then(|digest| state.image(digest));
    let listed = image.iter().flat_map(|image| &image.manifest.manifests);
    let images = listed
        .filter_map(|digest| state.image(&digest.to_string()))
        .chain(image);
    let mut targets = images.flat_map(|image| &image.manifest.volumes);
    targets.any(|target| !container.mounts_at(target))
}

/// Whether a client has annotated the running replica to keep it in place.
fn has_opted_out(replica: &Replica) -> bool {
    let annotations = &replica.metadata().annotations.set;
    Rebalance::ANNOTATIONS_OFF
        .into_iter()
        .any(|(key, value)| annotations.get(key).is_some_and(|set| set == value))
}

/// Whether every slot has one serving replica and no change is in progress. Linear in the service's replicas.
#[must_use]
pub fn is_stable(state: &State, service: &Service) -> bool {
    if service.rollout.as_deref().is_some_and(Rollout::is_running) {
        return false;
    }
    let mut serving = 0;
    for replica in state.replicas_of(service.id) {
        serving += u32::from(replica.is_endpoint());
        let leaves = replica.desired > Desired::Run && replica.holds_resources();
        if leaves || (replica.is_active() && (!replica.is_endpoint() || replica.relocation().is_some())) {
            return false;
        }
    }
    service.spec.mode == Mode::Replicated { replicas: serving }
}
