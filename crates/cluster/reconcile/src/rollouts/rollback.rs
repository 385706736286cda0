//! Rolls a service back to a retained revision, on request or after a failed rollout.

use std::sync::Arc;

use gantry_model::object::{RevisionRecord, Rollout, RolloutKind, Service};
use gantry_model::spec::{DataKind, IngressRule, Mode, ServiceSpec};
use gantry_model::{ApiError, Timestamp};
use gantry_state::{Claimant, State};

use crate::claims::{AddressAllocator, RouteAllocator, check_conflicts};
use crate::requirements::depends::is_migration;
use crate::rollouts::exposure::retain_exposure;
use crate::storage::volumes::check_volumes;

/// Returns the warning for a rollback of `service` to `revision`, if that runs a migration again.
#[must_use]
pub fn rollback_warning(state: &State, service: &Service, revision: u32) -> Option<String> {
    let name = &service.name;
    is_migration(state, service)
        .then(|| format!("revision {revision} of {name} will run again, even if it has completed before"))
}

/// Returns the rolled-back service, to be stored under the preconditions of [`crate::claims::unclaimed`]. As in Swarm
/// and Kubernetes, a rollback changes neither the replica count nor the slots.
///
/// # Errors
/// Fails if the revision is invalid or introduces a conflict with node-local volumes, or if another service has since
/// taken one of its ports, addresses or routes, or needs one of its ports for the ingress.
pub fn rollback_to(state: &State, service: &Service, to: &RevisionRecord, now: Timestamp) -> Result<Service, ApiError> {
    let mut spec = ServiceSpec {
        mode: keep_scale(to.spec.mode, service.spec.mode),
        ..ServiceSpec::clone(&to.spec)
    };
    if spec.placement.slot_offset != service.spec.placement.slot_offset {
        spec.placement.slot_offset = service.spec.placement.slot_offset;
    }
    keep_certificates(state, service, &mut spec);
    let object = service.object();
    let mut addresses = AddressAllocator::of(state);
    spec.validate()
        .map_err(|violations| violations.into_error(format!("revision {} of {object}", to.number)))?;
    RouteAllocator::of(state).claim(&object, &service.namespace, service.id, &spec)?;
    // Start after all existing replicas were created, so that the revision's earlier replicas do not count towards this
    // rollout.
    let created = state
        .replicas_of(service.id)
        .map(|replica| Timestamp(replica.created_at.0 + 1));
    let begins_at = created.fold(now, Timestamp::max);
    let rollout = Rollout::new(service.revision, to.number, RolloutKind::Rollback, begins_at);
    let mut back = Service {
        ports: addresses.ports(&object, service.id, &service.namespace, &spec.ports)?,
        networks: addresses.attach(&object, &service.name, &spec, Some(service))?,
        revision: to.number,
        rollout: Some(Box::new(rollout)),
        quarantine: Default::default(),
        pull: Default::default(),
        updated_at: now,
        ..service.clone()
    };
    back.set_spec(Arc::new(spec));
    back.note_rollback(&service.spec);
    check_conflicts(state, [Claimant::from(&back)])?;
    // A conflict that exists already must not keep the service on a failed revision.
    if check_volumes(state, service).is_ok() {
        check_volumes(state, &back)?;
    }
    retain_exposure(state, service, &mut back);
    Ok(back)
}

/// Uses the newest certificates and passwords, because those of an earlier revision may have expired or been revoked.
fn keep_certificates(state: &State, service: &Service, spec: &mut ServiceSpec) {
    for secret in spec.ingress.iter_mut().flat_map(IngressRule::secrets_mut) {
        let name = secret
            .id
            .and_then(|id| state.data(id))
            .map_or(&secret.source, |had| &had.name);
        let newest = state.data_named(DataKind::Secret, &service.namespace, name);
        secret.id = newest.map(|record| record.id).or(secret.id);
    }
}

/// Keeps the current replica count, which is not part of a revision.
fn keep_scale(former: Mode, current: Mode) -> Mode {
    match (former, current) {
        (Mode::Replicated { .. }, Mode::Replicated { replicas }) => Mode::Replicated { replicas },
        (Mode::ReplicatedJob { .. }, Mode::ReplicatedJob { .. }) => current,
        (Mode::Replicated { .. } | Mode::ReplicatedJob { .. } | Mode::Global | Mode::GlobalJob, _) => former,
    }
}
