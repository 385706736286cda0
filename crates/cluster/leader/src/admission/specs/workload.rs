//! The rules for services that an owner defines, such as a Deployment.
//!
//! **Invariant:** the containers of such a service change only together with the pod template that describes them.

use gantry_model::object::Service;
use gantry_model::resource::OwnerReference;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::State;

use super::update_cause::UpdateCause;

/// Makes `owner` the owner of `existing`, and gives `spec` the images that its pod template was resolved to before, if it was.
pub(crate) fn prepare_update(
    state: &State,
    owner: &OwnerReference,
    existing: &mut Service,
    spec: &mut ServiceSpec,
) -> UpdateCause {
    existing.set_managing_owner(owner.clone());
    spec.restart_generation = existing.spec.restart_generation;
    let retained = state.revisions_of(existing.id).map(|revision| &*revision.spec);
    // A pull belongs to the current revision, so an earlier one can be used only if neither needs one.
    let retained = retained.filter(|earlier| !earlier.image_pull.pending && existing.pull.images.is_empty());
    let retained = retained.filter(|earlier| has_same_template(earlier, spec)).last();
    let current = Some(&*existing.spec).filter(|earlier| has_same_template(earlier, spec));
    let Some(known) = current.or(retained) else {
        return UpdateCause::Image;
    };
    for ((_, digest), (_, pinned)) in spec.images_mut().zip(known.images()) {
        digest.clone_from(pinned);
    }
    // The secrets may be those of a service account, which can change without the template.
    let secrets = std::mem::take(&mut spec.image_pull.secrets);
    let follow = spec.image_pull.follow.take();
    spec.image_pull = known.image_pull.clone();
    if spec.image_pull.follow != follow {
        spec.image_pull.follow = follow;
    }
    if spec.image_pull.secrets != secrets {
        spec.image_pull.secrets = secrets;
    }
    spec.placement.image_volumes = known.placement.image_volumes;
    UpdateCause::Update
}

fn has_same_template(left: &ServiceSpec, other: &ServiceSpec) -> bool {
    left.source == other.source
        && left
            .images()
            .map(|(image, _)| image)
            .eq(other.images().map(|(image, _)| image))
}

/// Returns the retained revision whose replicas can stay under a new spec, as after `kubectl rollout undo`.
pub(crate) fn equivalent_revision(state: &State, service: &Service, spec: &ServiceSpec) -> Option<u32> {
    let retained = state
        .revisions_of(service.id)
        .filter(|revision| !revision.spec.image_pull.pending);
    let equivalent = retained.filter(|revision| !spec.mode.is_job() && !revision.spec.replaces_replicas(spec));
    equivalent.last().map(|revision| revision.number)
}

/// Rejects a native change that the object would not show.
pub(crate) fn reject_edit(service: &Service, cause: UpdateCause) -> Result<(), ApiError> {
    if !matches!(
        cause,
        UpdateCause::Rotation | UpdateCause::Certificate | UpdateCause::Pull
    ) {
        reject_new_pods(service)?;
    }
    match describe_owner(service) {
        Some(object)
            if matches!(
                cause,
                UpdateCause::Apply | UpdateCause::Update | UpdateCause::Image | UpdateCause::Rollback
            ) =>
        {
            let reason = format!("is managed by the Kubernetes object {object}");
            Err(
                ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint(format!(
                    "change it with `kubectl edit {object}`, or give your service another name"
                )),
            )
        }
        Some(_) | None => Ok(()),
    }
}

/// Rejects a native operation that would start pods which no Kubernetes object accounts for.
pub(crate) fn reject_new_pods(service: &Service) -> Result<(), ApiError> {
    reject_uncontrolled(service)?;
    let spec = &service.spec;
    let has_object = service.managing_owner().is_some() || service.is_cron_run();
    if !has_object || !spec.behavior.job_outcome_is_final() || !spec.mode.is_job() || spec.cron.is_some() {
        return Ok(());
    }
    let error = ApiError::about(
        ErrorCode::Conflict,
        service.reference(),
        "is a Kubernetes Job, which runs only once",
    );
    Err(error.hint("change it with `kubectl edit job`, or create another with `kubectl create job`"))
}

/// Rejects a native operation on a service that stands for one pod, or for the pods that a deleted workload has left.
pub(crate) fn reject_uncontrolled(service: &Service) -> Result<(), ApiError> {
    let (reason, hint) = if service.metadata.single_replica.is_some() {
        (
            "stands for a single Kubernetes pod",
            "change it with `kubectl edit pod`, or delete it with `kubectl delete pod`",
        )
    } else if service.is_orphan() {
        (
            "has only the pods that a deleted Kubernetes workload has left",
            "create that workload again with `kubectl apply`, or remove the pods with `gantry service rm`",
        )
    } else {
        return Ok(());
    };
    Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint(hint))
}

/// Rejects the deletion of a whole project if that would include this service.
pub(crate) fn reject_deletion_of_all(service: &Service) -> Result<(), ApiError> {
    let Some(object) = describe_owner(service).filter(|_| !service.deleting) else {
        return Ok(());
    };
    let namespace = &service.namespace;
    let reason = format!("also has Kubernetes objects, such as {object}");
    Err(
        ApiError::conflict(format!("namespace {namespace}"), reason).hint(format!(
            "name the services or the Compose file to delete; `kubectl delete namespace {namespace}` deletes everything"
        )),
    )
}

fn describe_owner(service: &Service) -> Option<String> {
    let object = service.managing_object()?;
    Some(format!("{}/{}", object.kind, object.name))
}
