//! Creates or updates one service. Every write of a spec ends here.

use std::sync::Arc;

use gantry_env::FreshIds;
use gantry_model::event::EventKind;
use gantry_model::limits::REPLICAS_MAX;
use gantry_model::object::{
    ANNOTATION_SCALED, ConditionKind, ConditionReason, LeftVolumes, PendingImage, PullStatus, Replica, RevisionRecord,
    Rollout, RolloutKind, RolloutState, Service, ServiceStatus,
};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::{OwnerReference, ResourceRange, Setting};
use gantry_model::spec::{Container, Mode, RolloutEngine, ServiceSpec};
use gantry_model::version::ClusterVersion;
use gantry_model::{
    ApiError, BoxedOrDefault, ChangeDetail, ErrorCode, Name, ObjectRef, QualifiedName, ServiceId, plural,
};
use gantry_reconcile::{Retry, completed, deletion_blocker, is_migration, limit_ranges, retain_exposure, retry};
use gantry_scheduler::Stop;
use gantry_state::{Key, Object, Op, Precondition, State};

use super::update_cause::UpdateCause;
use super::{diff, followed, images, validate, workload};
use crate::admission::storage::left_volumes;
use crate::admission::{Action, Change, TransactionBuilder};

/// Creates or updates a service of a manifest.
pub(crate) fn put_service(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: &Name,
    mut spec: ServiceSpec,
) -> Result<(), ApiError> {
    for range in limit_ranges(builder.state, namespace) {
        spec.template
            .all_mut()
            .for_each(|container| fill_defaults(&range, container));
    }
    let original = builder
        .state
        .service_named(namespace, spec.one_off_of().unwrap_or(name));
    followed::keep_version(original, &mut spec)?;
    let Some(existing) = find_writable(builder.state, namespace, name)? else {
        return create_service(builder, namespace, name, spec, None);
    };
    // A manifest does not carry the restart generation. A client requests new replicas by naming the next one.
    let stored = existing.spec.restart_generation;
    let is_next = spec.restart_generation.checked_sub(1) == Some(stored);
    spec.restart_generation = (stored + u64::from(is_next)).min(u32::MAX.into());
    keep_scaled(existing, &mut spec);
    update_service(builder, existing, spec, UpdateCause::Apply)
}

/// Gives a container the defaults of a LimitRange. A default limit rises to the container's own reservation, which it must not be below.
fn fill_defaults(range: &ResourceRange, container: &mut Container) {
    let reserved = Setting::Request.of(container, &range.resource);
    let raised = ResourceRange {
        default_limit: range.default_limit.map(|limit| limit.max(reserved)),
        ..range.clone()
    };
    raised.fill(container);
}

/// Creates or updates the service that `owner` defines. A template that a retained revision has returns to that revision.
pub(crate) fn put_workload(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: &Name,
    mut spec: ServiceSpec,
    owner: &OwnerReference,
) -> Result<(), ApiError> {
    let state = builder.state;
    let Some(stored) = find_writable(state, namespace, name)? else {
        return create_service(builder, namespace, name, spec, Some(owner));
    };
    let mut owned = stored.clone();
    let cause = workload::prepare_update(state, owner, &mut owned, &mut spec);
    if owned.spec.replaces_replicas(&spec) {
        reject_one_off(&owned, &spec, cause)?;
    }
    let update = Update::plan(builder, &owned, spec, cause)?;
    if update.is_empty() && owned == *stored {
        update.skip(builder);
        return Ok(());
    }
    let reused = update
        .rollout
        .then(|| workload::equivalent_revision(state, stored, &update.spec));
    update.store(builder, reused.flatten())
}

/// Creates or updates a service with the spec of a release. Nothing is pulled, and nothing that has completed runs again unless it changes.
/// A service that is created gets the volumes that it has `left`.
pub(crate) fn restore_service(
    builder: &mut TransactionBuilder<'_>,
    (namespace, name): (&Name, &Name),
    spec: ServiceSpec,
    left: Option<&LeftVolumes>,
) -> Result<(), ApiError> {
    let state = builder.state;
    let revived = state
        .service_named(namespace, name)
        .and_then(|service| revive(state, service));
    let existing = match &revived {
        Some(service) => Some(service),
        None => find_writable(state, namespace, name)?,
    };
    let Some(existing) = existing else {
        let has_hooks = spec
            .template
            .init_containers
            .iter()
            .any(|container| container.runs_once);
        let id = left.map_or_else(|| builder.env.service_id(), |left| left.service);
        create_pinned(builder, (namespace, name, id), spec.clone(), Vec::new(), None)?;
        // A rollback skips the init containers that run once.
        if let Some(service) = builder.ops.last_mut().and_then(Op::service_mut).filter(|_| has_hooks) {
            service.rollout = Some(Box::new(Rollout::new(
                0,
                service.revision,
                RolloutKind::Rollback,
                service.updated_at,
            )));
        }
        if let Some(left) = left {
            let user = QualifiedName {
                namespace: namespace.clone(),
                name: name.clone(),
            };
            left_volumes::restore(builder, &user, &spec, left);
        }
        return Ok(());
    };
    workload::reject_edit(existing, UpdateCause::Rollback)?;
    reject_one_off(existing, &spec, UpdateCause::Rollback)?;
    let mut update = Update::plan(builder, existing, spec, UpdateCause::Rollback)?;
    if revived.is_some() {
        update.action = Action::Update;
        update.details.push(ChangeDetail::note("no longer being deleted"));
    }
    if update.is_empty() {
        update.skip(builder);
        return Ok(());
    }
    // Replicas that have outlasted a failed rollout can stay. An earlier completion would count for the job that runs again.
    let has_completed = |revision: u32| {
        let mut replicas = state.replicas_of(existing.id);
        replicas.any(|replica| replica.revision == revision && replica.observed.phase == Phase::Completed)
    };
    let reused = workload::equivalent_revision(state, existing, &update.spec);
    update.store(builder, reused.filter(|revision| !has_completed(*revision)))
}

/// Cancels a deletion that has not stopped any replica yet, as while it waits for the update of a former dependant.
fn revive(state: &State, service: &Service) -> Option<Service> {
    let replicas = || state.replicas_of(service.id);
    let is_intact = replicas().any(Replica::is_active) && replicas().all(|replica| replica.desired != Desired::Remove);
    (service.deleting && is_intact).then(|| {
        let mut revived = service.clone();
        revived.deleting = false;
        revived.metadata.deleted_at = None;
        revived
    })
}

/// Returns the service of this name, if there is one. Fails if it cannot be replaced.
fn find_writable<'a>(state: &'a State, namespace: &Name, name: &Name) -> Result<Option<&'a Service>, ApiError> {
    match state.service_named(namespace, name) {
        Some(existing) if existing.deleting => Err(still_deleting(state, existing)),
        Some(existing) if existing.owner.is_some() => {
            let reason = "is a run of a cron job, created by the cluster";
            let error = ApiError::about(ErrorCode::Conflict, existing.reference(), reason);
            Err(error.hint("give the service another name"))
        }
        found => Ok(found),
    }
}

/// Returns the error for applying a service whose deletion has not finished.
fn still_deleting(state: &State, service: &Service) -> ApiError {
    let error = |code, reason: &str| ApiError::new(code, service.object(), format!("is being deleted: {reason}"));
    match deletion_blocker(state, service) {
        Some((reason, hint)) => error(ErrorCode::Conflict, &reason).hint(hint.text),
        None => error(ErrorCode::Unavailable, "its replicas are still stopping").hint("try again in a few seconds"),
    }
}

fn create_service(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: &Name,
    mut spec: ServiceSpec,
    owner: Option<&OwnerReference>,
) -> Result<(), ApiError> {
    let object = format!("service {namespace}/{name}");
    let now = builder.env.now();
    let pulls = images::pin(builder.state, &mut spec, None, (namespace, object.as_str(), now))?;
    let id = builder.env.service_id();
    create_pinned(builder, (namespace, name, id), spec, pulls, owner)
}

/// Whether all servers can read the fields that the previous release lacks.
fn is_upgraded(state: &State) -> bool {
    state
        .cluster_version()
        .is_none_or(|version| version >= ClusterVersion::TRIALS)
}

/// Removes the settings that servers of the previous release cannot read, until the cluster version is raised. They only turn off
/// behaviour that does not exist before that. Settings that ask for such behaviour are rejected.
fn fit_cluster_version(state: &State, object: &str, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    if is_upgraded(state) {
        return Ok(());
    }
    let asks_for_trial = |engine: &RolloutEngine| match engine {
        RolloutEngine::Batches(config) => !config.trial.is_default(),
        RolloutEngine::Window(limits) => limits.obeys_trial,
    };
    let has_trial = asks_for_trial(&spec.update) || asks_for_trial(&spec.rollback);
    let newer = [
        (has_trial, "the settings of a trial"),
        (spec.takes_turns(), "roles, handovers and disruption groups"),
        (spec.metric_target().is_some(), "targets for a metric"),
        (spec.template.has_restart_rules(), "the restart rules of containers"),
        (spec.template.reads_env_files(), "variables from files"),
    ];
    if let Some((_, settings)) = newer.into_iter().find(|(is_used, _)| *is_used) {
        let reason = format!("{settings} require cluster version {}", ClusterVersion::TRIALS);
        return Err(
            ApiError::invalid(object, reason).hint("finish the upgrade of the cluster, or remove these settings")
        );
    }
    for engine in [&mut spec.update, &mut spec.rollback] {
        if engine
            .batches()
            .is_some_and(|config| config.has_fixed_pace || config.skips_trial)
        {
            let config = engine.batches_mut();
            config.has_fixed_pace = false;
            config.skips_trial = false;
        }
    }
    if spec.volume_policies.iter().any(|policy| policy.needs_no_copy) {
        let reason = format!("`backup: none` requires cluster version {}", ClusterVersion::TRIALS);
        return Err(ApiError::invalid(object, reason).hint("finish the upgrade of the cluster, or remove the setting"));
    }
    Ok(())
}

fn create_pinned(
    builder: &mut TransactionBuilder<'_>,
    (namespace, name, id): (&Name, &Name, ServiceId),
    mut spec: ServiceSpec,
    pulls: Vec<PendingImage>,
    owner: Option<&OwnerReference>,
) -> Result<(), ApiError> {
    let object = format!("service {namespace}/{name}");
    let now = builder.now;
    fit_cluster_version(builder.state, &object, &mut spec)?;
    validate::service(&object, &spec)?;
    validate::grow(builder, &object, None, spec.mode)?;
    let ports = builder.network.ports(&object, id, namespace, &spec.ports)?;
    let networks = builder.network.attach(&object, name, &spec, None)?;
    builder.ingress.claim(&object, namespace, id, &spec)?;
    builder.require.push(Precondition::ServiceNameFree(QualifiedName {
        namespace: namespace.clone(),
        name: name.clone(),
    }));
    builder.require.push(Precondition::Absent(Key::Service(id)));
    builder.record(
        ObjectRef::service(namespace, name),
        EventKind::Created,
        "revision 1".to_string(),
    );
    let mut details = vec![
        ChangeDetail::field("image", &spec.template.first().spec.image),
        ChangeDetail::field("mode", diff::mode(&spec.mode)),
    ];
    details.extend(pulls.iter().map(images::describe).map(ChangeDetail::note));
    let pull = request_pulls(builder, &ObjectRef::service(namespace, name), pulls);
    builder.changes.push(Change {
        details,
        ..Change::new(Action::Create, "service", name)
    });
    let mut service = Service {
        networks,
        ports,
        pull: pull.into(),
        ..Service::new(id, namespace.clone(), name.clone(), Arc::new(spec), now)
    };
    if let Some(owner) = owner {
        service.set_managing_owner(owner.clone());
    }
    if is_upgraded(builder.state) && service.spec.data_paths().next().is_some() {
        service.metadata.follows_host_paths = true;
    }
    let revision = service.revision_record(UpdateCause::Apply.to_string());
    builder.ops.push(Op::put(Object::Revision(revision)));
    builder.ops.push(Op::put(service));
    Ok(())
}

/// Updates `existing` to `spec`: not at all if they are equal, in place if the replicas can stay, and otherwise with a
/// new revision.
pub(crate) fn update_service(
    builder: &mut TransactionBuilder<'_>,
    existing: &Service,
    spec: ServiceSpec,
    cause: UpdateCause,
) -> Result<(), ApiError> {
    workload::reject_edit(existing, cause)?;
    if cause != UpdateCause::Pull || existing.spec.replaces_replicas(&spec) {
        reject_one_off(existing, &spec, cause)?;
    }
    let update = Update::plan(builder, existing, spec, cause)?;
    if update.is_empty() {
        update.skip(builder);
        return Ok(());
    }
    update.store(builder, None)
}

fn reject_one_off(existing: &Service, spec: &ServiceSpec, cause: UpdateCause) -> Result<(), ApiError> {
    let (reason, hint) = if spec.is_one_off() && cause == UpdateCause::Apply {
        ("already exists", "give the one-off command another name")
    } else if spec.is_one_off() || existing.spec.is_one_off() {
        let reason = "is a one-off command, which cannot be changed or restarted";
        (reason, "remove it with `gantry service rm`")
    } else {
        return Ok(());
    };
    Err(ApiError::about(ErrorCode::Conflict, existing.reference(), reason).hint(hint))
}

/// A valid new spec of a service, and what it changes.
struct Update<'a> {
    existing: &'a Service,
    spec: ServiceSpec,
    cause: UpdateCause,
    pull: BoxedOrDefault<PullStatus>,
    /// `Unchanged` if only images are pulled.
    action: Action,
    details: Vec<ChangeDetail>,
    rollout: bool,
}

impl<'a> Update<'a> {
    fn plan(
        builder: &mut TransactionBuilder<'_>,
        existing: &'a Service,
        mut spec: ServiceSpec,
        cause: UpdateCause,
    ) -> Result<Self, ApiError> {
        fit_cluster_version(builder.state, &existing.object(), &mut spec)?;
        let pulls = resolve_images(builder, existing, &mut spec, cause)?;
        let kept = match matches!(cause, UpdateCause::Apply | UpdateCause::Image) {
            true => followed::keep_digest(builder.state, existing, &mut spec),
            false => None,
        };
        if builder.defers_rotation {
            keep_versions(&existing.spec, &mut spec);
        }
        reject_mode_change(existing, &spec)?;
        validate::service(&existing.object(), &spec)?;
        validate::grow(builder, &existing.object(), Some(existing.spec.mode), spec.mode)?;
        let mut details = diff::lines(&existing.spec, &spec);
        let mut rollout = existing.spec.replaces_replicas(&spec);
        // A revision that has never started needs nothing but its images.
        if cause == UpdateCause::Apply && !rollout && !existing.pull.failed && !spec.image_pull.pending {
            rollout = restart_failed(builder, existing, &mut details);
            if !rollout {
                restart_completed(builder, existing, &mut details);
            }
        }
        let action = match details.is_empty() {
            true => Action::Unchanged,
            false => Action::Update,
        };
        details.extend(kept);
        details.extend(pulls.iter().flatten().map(images::describe).map(ChangeDetail::note));
        let pull = match pulls {
            Some(pulls) if existing.pull.attempts == 0 && existing.pull.images == pulls => existing.pull.clone(),
            Some(pulls) => request_pulls(builder, &existing.reference(), pulls).into(),
            // A refresh that has failed is of no further interest.
            None if existing.pull.failed && !spec.image_pull.pending => Default::default(),
            None => existing.pull.clone(),
        };
        Ok(Self {
            existing,
            spec,
            cause,
            pull,
            action,
            details,
            rollout,
        })
    }

    fn is_empty(&self) -> bool {
        *self.existing.spec == self.spec && self.action == Action::Unchanged && self.existing.pull == self.pull
    }

    /// Reports an empty update.
    fn skip(self, builder: &mut TransactionBuilder<'_>) {
        builder.changes.push(Change {
            details: self.details,
            ..Change::new(Action::Unchanged, "service", &self.existing.name)
        });
        reassess_failure(builder, self.existing);
    }

    /// Writes the service and its revision. A rollout leads to the revision `reused`, or else to a new one.
    fn store(self, builder: &mut TransactionBuilder<'_>, reused: Option<u32>) -> Result<(), ApiError> {
        let existing = self.existing;
        let object = existing.object();
        builder.require_unchanged(Key::Service(existing.id));
        let mut service = existing.clone();
        service.pull = self.pull;
        service.ports = builder
            .network
            .ports(&object, existing.id, &existing.namespace, &self.spec.ports)?;
        service.networks = builder
            .network
            .attach(&object, &existing.name, &self.spec, Some(existing))?;
        builder
            .ingress
            .claim(&object, &existing.namespace, existing.id, &self.spec)?;
        if self.spec.mode != existing.spec.mode {
            mark_scaled(&mut service, self.cause);
        }
        // `docker compose restart` keeps the containers.
        let is_restart = matches!(self.cause, UpdateCause::Restart | UpdateCause::RestartWithFiles);
        if self.rollout && !is_restart {
            service.pass_on_anonymous_volumes();
        }
        service.set_spec(Arc::new(self.spec));
        followed::update_status(existing, &mut service, self.cause);
        service.quarantine = Default::default();
        service.updated_at = builder.now;
        if self.rollout {
            begin_rollout(builder, existing, &mut service, self.cause, reused);
        }
        let mut init_containers = service.spec.template.init_containers.iter();
        if is_restart && init_containers.any(|container| container.runs_once) {
            service.metadata.restart_revision = Some(service.revision);
        }
        // `docker compose up` starts the containers of an unchanged service again.
        let is_retry = || {
            !existing.spec.replaces_replicas(&service.spec)
                && !builder.state.replicas_of(existing.id).any(Replica::is_active)
        };
        if self.rollout && (self.cause == UpdateCause::RestartWithFiles || is_retry()) {
            service.metadata.continuing_revision = Some(service.revision);
        }
        retain_exposure(builder.state, existing, &mut service);
        let public = diff::concealed(&existing.spec, &service.spec, &self.details);
        let undone = images::undone_warning(builder.state, existing, &service.spec, self.cause);
        if self.action == Action::Update {
            let lines: Vec<String> = public.iter().map(ToString::to_string).collect();
            builder.record(service.reference(), EventKind::Updated, lines.join(", "));
        }
        builder.changes.push(Change {
            // The caller has not sent these values, and the output of a rollback often ends up in a CI log.
            details: if self.cause == UpdateCause::Rollback {
                public
            } else {
                self.details
            },
            rollout: self.rollout,
            warnings: undone.into_iter().map(Into::into).collect(),
            ..Change::new(self.action, "service", &existing.name)
        });
        // A change in place, such as scaling, does not create the revision.
        let earlier = builder.state.revision_of(service.id, service.revision);
        builder.ops.push(Op::put(Object::Revision(RevisionRecord {
            service: service.id,
            number: service.revision,
            spec: service.spec.clone(),
            created_at: earlier.map_or(service.updated_at, |revision| revision.created_at),
            cause: earlier.map_or_else(|| self.cause.to_string(), |revision| revision.cause.clone()),
        })));
        builder.ops.push(Op::put(service));
        Ok(())
    }
}

/// Starts a new generation of an unchanged service whose failure may have been fixed elsewhere, such as in another service of the same
/// write. Clients then ignore the stored status, and a crash loop or a missed deadline has to recur.
fn reassess_failure(builder: &mut TransactionBuilder<'_>, existing: &Service) {
    let status = builder.state.status_of(existing.id);
    let reason = status
        .and_then(|status| status.condition(ConditionKind::Failed))
        .map(|condition| condition.reason);
    let is_timed = matches!(
        reason,
        Some(ConditionReason::CrashLoop | ConditionReason::ProgressDeadlineExceeded)
    );
    if !is_timed && reason != Some(ConditionReason::DependencyFailed) {
        return;
    }
    let mut service = existing.clone();
    service.set_spec(Arc::clone(&existing.spec));
    if is_timed {
        service.updated_at = builder.env.now();
    }
    builder.require_unchanged(Key::Service(existing.id));
    builder.ops.push(Op::put(service));
}

/// Pins the images of an applied spec, or of an edit that changes one. Returns the pulls to request instead of any earlier ones.
fn resolve_images(
    builder: &TransactionBuilder<'_>,
    existing: &Service,
    spec: &mut ServiceSpec,
    cause: UpdateCause,
) -> Result<Option<Vec<PendingImage>>, ApiError> {
    if !matches!(cause, UpdateCause::Apply | UpdateCause::Image) {
        return Ok((cause == UpdateCause::Rollback).then(Vec::new));
    }
    if cause == UpdateCause::Image {
        // The edit starts from the stored spec, and asks for the image that the tag has now.
        spec.images_mut().for_each(|(_, digest)| *digest = None);
    }
    // A client names credentials only when it expects a pull.
    let secrets = &existing.spec.image_pull.secrets;
    if spec.image_pull.secrets.is_empty() && !secrets.is_empty() {
        spec.image_pull.secrets.clone_from(secrets);
    }
    let object = existing.object();
    let context = (&existing.namespace, object.as_str(), builder.env.now());
    images::pin(builder.state, spec, Some(&*existing.spec), context).map(Some)
}

fn request_pulls(builder: &mut TransactionBuilder<'_>, object: &ObjectRef, images: Vec<PendingImage>) -> PullStatus {
    for pull in &images {
        builder.record(object.clone(), EventKind::Pulling, format!("image {}", pull.image));
    }
    PullStatus {
        images,
        ..PullStatus::default()
    }
}

/// Restarts permanently failed replicas and adds that to `details`. Returns whether a new revision is needed.
fn restart_failed(builder: &mut TransactionBuilder<'_>, existing: &Service, details: &mut Vec<ChangeDetail>) -> bool {
    match retry(builder.state, existing) {
        Some(Retry::Revision(failure)) => {
            details.push(ChangeDetail::note(format!("retrying after: {failure}")));
            true
        }
        Some(Retry::Replicas(failed)) => {
            details.push(ChangeDetail::note(format!(
                "restarting {}",
                plural(failed.len(), "failed replica")
            )));
            for replica in failed {
                builder
                    .ops
                    .push(Stop::forced(replica).into_op(Desired::Stop, "failed, and restarted by apply"));
            }
            false
        }
        None => false,
    }
}

/// Runs completed replicas again and adds that to `details`. A migration runs only once per revision.
fn restart_completed(builder: &mut TransactionBuilder<'_>, existing: &Service, details: &mut Vec<ChangeDetail>) {
    let replicas = completed(builder.state, existing);
    if replicas.is_empty() || is_migration(builder.state, existing) {
        return;
    }
    details.push(ChangeDetail::note(format!(
        "restarting {}",
        plural(replicas.len(), "completed replica")
    )));
    for replica in replicas {
        builder
            .ops
            .push(Stop::forced(replica).into_op(Desired::Stop, "completed, and restarted by apply"));
    }
}

/// Records whether a changed replica count was set by scaling.
fn mark_scaled(service: &mut Service, cause: UpdateCause) {
    let annotations = &mut service.metadata.annotations;
    if cause == UpdateCause::Scale {
        annotations.insert(ANNOTATION_SCALED.to_string(), "true".to_string());
    } else {
        annotations.remove(ANNOTATION_SCALED);
    }
}

/// Preserves the replica count of a service that is autoscaled, or is from now on. A manifest does not carry that.
fn keep_scaled(existing: &Service, spec: &mut ServiceSpec) {
    let (Mode::Replicated { replicas }, Some(autoscale)) = (existing.spec.mode, &spec.autoscale) else {
        return;
    };
    if replicas <= REPLICAS_MAX && existing.spec.autoscale.is_some() {
        spec.mode = existing.spec.mode;
    } else if let Mode::Replicated { replicas: declared } = spec.mode {
        let replicas = replicas.min(autoscale.max).max(declared);
        spec.mode = Mode::Replicated { replicas };
    }
}

/// Starts a rollout to a new revision, superseding any rollout in progress.
fn begin_rollout(
    builder: &mut TransactionBuilder<'_>,
    existing: &Service,
    service: &mut Service,
    cause: UpdateCause,
    reused: Option<u32>,
) {
    let newest = builder
        .state
        .revisions_of(existing.id)
        .map(|revision| revision.number)
        .max();

    service.revision = reused.unwrap_or(newest.unwrap_or(existing.revision).max(existing.revision) + 1);
    let (from, kind, event) = match cause == UpdateCause::Rollback {
        true => (existing.revision, RolloutKind::Rollback, EventKind::RollbackStarted),
        false => (
            rollback_target(builder.state, existing),
            RolloutKind::Update,
            EventKind::RolloutStarted,
        ),
    };
    service.rollout = Some(Box::new(Rollout::new(from, service.revision, kind, service.updated_at)));
    let message = format!("revision {} to {} ({cause})", existing.revision, service.revision);
    builder.record(service.reference(), event, message);
}

/// Returns the rollback target of a new rollout: the last fully rolled out revision if it supersedes an unfinished
/// update, and 0 if no revision has ever had its images.
fn rollback_target(state: &State, existing: &Service) -> u32 {
    // Probes prove an update before its monitor period ends.
    let is_proven = |status: &ServiceStatus| {
        let reason = status
            .condition(ConditionKind::Converged)
            .map(|condition| condition.reason);
        status.observed_revision == existing.revision && reason == Some(ConditionReason::ReplicasReady)
    };
    if state.status_of(existing.id).is_some_and(is_proven) {
        return existing.revision;
    }
    let open = |rollout: &&Rollout| {
        let open = matches!(rollout.state, RolloutState::Running | RolloutState::Paused);
        open && rollout.kind == RolloutKind::Update && rollout.from != 0
    };
    let superseded = existing.rollout.as_deref().filter(open).map(|rollout| rollout.from);
    superseded
        .filter(|from| state.revision_of(existing.id, *from).is_some())
        .or((!existing.spec.image_pull.pending).then_some(existing.revision))
        .unwrap_or(0)
}

fn reject_mode_change(existing: &Service, spec: &ServiceSpec) -> Result<(), ApiError> {
    let kind = |mode: &Mode| match mode {
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "replicated-job",
        Mode::GlobalJob => "global-job",
    };
    let from = kind(&existing.spec.mode);
    let to = kind(&spec.mode);
    if from == to {
        return Ok(());
    }
    let reason = format!("cannot change mode from {from} to {to} in place");
    Err(ApiError::about(ErrorCode::Invalid, existing.reference(), reason)
        .hint("delete the service first, or give it another name"))
}

/// Points a spec at the versions that `stored` mounts, unless its replicas would be replaced anyway.
fn keep_versions(stored: &ServiceSpec, spec: &mut ServiceSpec) {
    let mut kept = spec.clone();
    for (container, before) in kept.containers_mut().zip(stored.containers()) {
        let mounts = container.configs.iter_mut().chain(&mut container.secrets);
        for (mount, earlier) in mounts.zip(before.configs.iter().chain(&before.secrets)) {
            mount.id = earlier.id;
        }
    }
    if !stored.replaces_replicas(&kept) {
        *spec = kept;
    }
}
