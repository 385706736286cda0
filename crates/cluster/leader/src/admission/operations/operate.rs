//! Operations on one service: scale, update, roll back and restart.

use gantry_env::Env;
use gantry_model::container::PullPolicy;
use gantry_model::event::EventKind;
use gantry_model::object::Service;
use gantry_model::spec::{Constraint, EnvValue, Mode, ServiceSpec, UpdateConfig};
use gantry_model::{ApiError, Cause, ErrorCode, Name};
use gantry_state::{Key, Op, State};

use crate::admission::specs::services::update_service;
use crate::admission::specs::update_cause::UpdateCause;
use crate::admission::specs::{followed, validate, workload};
use crate::admission::storage::volumes;
use crate::admission::versions::data;
use crate::admission::{Decision, TransactionBuilder};

/// Changes to a service. Empty fields are left unchanged.
#[derive(Debug, Clone, Default)]
pub struct ServiceEdit {
    /// A new image.
    pub image: Option<String>,
    /// Whether the new image was named with the cluster's own registry, so that no other may be asked for it.
    pub is_cluster_image: bool,
    /// `KEY=VALUE` sets a variable; a bare `KEY` removes it.
    pub environment: Vec<String>,
    /// New rollout settings.
    pub update: Option<UpdateConfig>,
    /// Constraints to add.
    pub constraints_add: Vec<Constraint>,
    /// Constraints to remove.
    pub constraints_remove: Vec<Constraint>,
    /// Replace all replicas even if nothing changed.
    pub restart: bool,
}

/// Admits a change of the replica count.
///
/// # Errors
/// When the service is not replicated, or the count exceeds a limit or conflicts with its node-local volumes.
pub fn scale(state: &State, env: &dyn Env, service: &Service, replicas: u32) -> Result<Decision, ApiError> {
    set_count(state, env, service, replicas, UpdateCause::Scale)
}

/// Like [`scale`], for a count that the next apply replaces even if its manifest names none, as after `docker compose up --scale`.
///
/// # Errors
/// As [`scale`].
pub fn scale_until_apply(state: &State, env: &dyn Env, service: &Service, replicas: u32) -> Result<Decision, ApiError> {
    set_count(state, env, service, replicas, UpdateCause::ScaleUntilApply)
}

fn set_count(
    state: &State,
    env: &dyn Env,
    service: &Service,
    replicas: u32,
    cause: UpdateCause,
) -> Result<Decision, ApiError> {
    if let Some(autoscale) = &service.spec.autoscale {
        let min = autoscale.min;
        let max = autoscale.max;
        let reason = format!("is autoscaled between {min} and {max} replicas");
        return Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason)
            .caused_by(Cause::Autoscaled)
            .hint("change x-gantry.autoscale in the manifest and apply it"));
    }
    let mut spec = ServiceSpec::clone(&service.spec);
    match &mut spec.mode {
        Mode::Replicated { replicas: wanted } => *wanted = replicas,
        Mode::Global | Mode::GlobalJob => {
            return Err(ApiError::about(
                ErrorCode::Invalid,
                service.reference(),
                "is global: it has one replica per eligible node",
            )
            .hint("constrain it to fewer nodes, or apply it as replicated under another name"));
        }
        Mode::ReplicatedJob { .. } => {
            return Err(ApiError::about(
                ErrorCode::Invalid,
                service.reference(),
                "is a job: its completions are part of its spec",
            )
            .hint("change its replicas in the manifest and apply it under another name"));
        }
    }
    let mut builder = TransactionBuilder::new(state, env);
    update_service(&mut builder, service, spec, cause)?;
    // Scaling in can resolve a conflict, so it is always allowed.
    if service.spec.mode.slots().is_some_and(|before| replicas > before) {
        volumes::check_conflicts(&builder)?;
    }
    let mut decision = builder.finish();
    if let Some(warning) = volumes::second_writer_warning(service, replicas) {
        decision.warn(&service.name, warning);
    }
    Ok(decision)
}

/// Admits an edit of a service.
///
/// # Errors
/// Fails if the image cannot be pulled or an environment entry has no name.
pub fn edit_service(state: &State, env: &dyn Env, service: &Service, edit: &ServiceEdit) -> Result<Decision, ApiError> {
    let mut spec = ServiceSpec::clone(&service.spec);
    if let Some(image) = &edit.image {
        set_image(&mut spec, image);
        followed::set_applied_image(&mut spec, None);
        if edit.is_cluster_image {
            spec.image_pull.forbid_pull(image);
        }
    }
    for entry in &edit.environment {
        let (name, value) = match entry.split_once('=') {
            Some((name, value)) => (name, Some(value.to_string())),
            None => (entry.as_str(), None),
        };
        if name.is_empty() {
            let reason = format!("environment entry '{entry}' has no name");
            return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason)
                .hint("use NAME=VALUE, or NAME to remove the variable"));
        }
        set_variable(&mut spec, name, value);
    }
    if let Some(update) = &edit.update {
        spec.update = update.clone().into();
    }
    let constraints = &mut spec.placement.constraints;
    constraints.retain(|constraint| !edit.constraints_remove.contains(constraint));
    for constraint in &edit.constraints_add {
        if !constraints.contains(constraint) {
            constraints.push(constraint.clone());
        }
    }
    if edit.restart {
        spec.restart_generation = spec.restart_generation.saturating_add(1);
    }
    let mut builder = TransactionBuilder::new(state, env);
    let cause = match (edit.restart, &edit.image) {
        (true, _) => UpdateCause::Restart,
        (false, Some(_)) => UpdateCause::Image,
        (false, None) => UpdateCause::Update,
    };
    update_service(&mut builder, service, spec, cause)?;
    if !edit.restart {
        volumes::check(&mut builder)?;
    }
    Ok(builder.finish())
}

/// Sets a variable of the first container, and of its `pre_start` containers that do not override it. A confidential variable
/// stays confidential.
fn set_variable(spec: &mut ServiceSpec, name: &str, value: Option<String>) {
    let first = spec.template.first().name.clone();
    let earlier = spec.template.first().spec.environment.get(name).cloned();
    let text = earlier.as_ref().and_then(EnvValue::text);
    let is_confidential = spec.confidential.iter().any(|known| text == Some(known.as_str()));
    let confidential = value.iter().filter(|_| is_confidential).cloned().collect();
    for hook in &mut spec.template.init_containers {
        if hook.has_volumes_of(&first) && hook.spec.environment.get(name) == earlier.as_ref() {
            hook.spec.environment.insert(name.to_string(), value.clone());
        }
    }
    spec.template
        .first_mut()
        .spec
        .environment
        .insert(name.to_string(), value);
    spec.mark_confidential(&confidential);
}

/// Sets the image of the first container, and of its `pre_start` containers that have the same one. It is pulled if it is missing, for
/// the same platform as the earlier one.
fn set_image(spec: &mut ServiceSpec, image: &str) {
    let earlier = std::mem::replace(&mut spec.template.first_mut().spec.image, image.to_string());
    let first = spec.template.first().name.clone();
    for hook in &mut spec.template.init_containers {
        if hook.spec.image == earlier && hook.has_volumes_of(&first) {
            hook.spec.image = image.to_string();
        }
    }
    let mut settings = std::mem::take(&mut spec.image_pull).into_inner();
    if let Some(mut options) = settings.images.get(&earlier).cloned() {
        if options.policy != PullPolicy::Never {
            options.policy = PullPolicy::Missing;
        }
        settings.images.insert(image.to_string(), options);
    }
    settings.images.retain(|image, _| spec.uses_image(image));
    spec.image_pull = settings.into();
}

/// Admits a rollback to revision `to`, where 0 means the previous revision.
///
/// # Errors
/// Fails if the revision does not exist, is the current one, or conflicts with node-local volumes. A migration needs the number.
pub fn rollback(state: &State, env: &dyn Env, service: &Service, to: u32) -> Result<Decision, ApiError> {
    workload::reject_new_pods(service)?;
    let kept: Vec<u32> = state.revisions_of(service.id).map(|revision| revision.number).collect();
    let target = if to == 0 {
        previous_revision(service, &kept)
    } else {
        Some(to)
    };
    let record = target
        .and_then(|number| state.revision_of(service.id, number))
        .ok_or_else(|| {
            let list: Vec<String> = kept.iter().map(u32::to_string).collect();
            let reason = match to {
                0 => "has no earlier revision to roll back to".to_string(),
                number => format!("has no revision {number}"),
            };
            ApiError::about(ErrorCode::NotFound, service.reference(), reason)
                .hint(format!("available revisions: {}", list.join(", ")))
        })?;
    if record.number == service.revision {
        let reason = format!("is already at revision {}", record.number);
        return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason));
    }
    if to == 0 {
        reject_migration(state, service, record.number)?;
    }
    let mut builder = TransactionBuilder::new(state, env);
    builder.require_unchanged(Key::Service(service.id));
    let rolled = gantry_reconcile::rollback_to(state, service, record, env.now())?;
    let written = |name: &Name| (*name == service.name).then_some(&*rolled.spec);
    validate::acyclic(state, &service.namespace, [&service.name].into_iter(), written)?;
    let message = format!("revision {} back to {}", service.revision, record.number);
    builder.record(service.reference(), EventKind::RollbackStarted, message);
    builder.ops.push(Op::put(rolled));
    data::check_mounts(&builder)?;
    volumes::check_conflicts(&builder)?;
    let mut decision = builder.finish();
    if let Some(warning) = gantry_reconcile::rollback_warning(state, service, record.number) {
        decision.warn(&service.name, warning);
    }
    Ok(decision)
}

/// Refuses to return a migration to a revision that the user has not named. That revision would run again, on data that a later one may
/// have changed.
pub(super) fn reject_migration(state: &State, service: &Service, revision: u32) -> Result<(), ApiError> {
    if !gantry_reconcile::is_migration(state, service) {
        return Ok(());
    }
    let Service { namespace, name, .. } = service;
    let reason = format!("is a migration, so a rollback would run its revision {revision} again");
    Err(
        ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint(format!(
            "fix the cause and apply again, or run `gantry compose -p {namespace} rollback`, which runs no migration; \
         to run that revision, use `gantry service rollback {namespace}/{name} --to {revision}`"
        )),
    )
}

/// Returns the latest rollout's source revision, or else the newest revision below the current one.
fn previous_revision(service: &Service, kept: &[u32]) -> Option<u32> {
    let source = service.rollout.as_deref().map(|rollout| rollout.from);
    source
        .filter(|number| *number != service.revision && kept.contains(number))
        .or_else(|| kept.iter().copied().filter(|number| *number < service.revision).max())
}
