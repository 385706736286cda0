//! Applies an application to its namespace, and deletes services.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_env::{Env, FreshIds};
use gantry_model::limits::REPLICAS_MAX;
use gantry_model::object::{
    ConditionKind, ConditionReason, PendingImage, PullStatus, RevisionRecord, Rollout, RolloutKind, RolloutState,
    Service, ServiceStatus,
};
use gantry_model::phase::Desired;
use gantry_model::resource::{Kind, OwnerReference, Resource};
use gantry_model::spec::{Application, Mode, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, Name, QualifiedName, plural};
use gantry_reconcile::{Retry, completed, deletion_blocker, is_migration, retain_exposure, retry};
use gantry_state::{Key, Object, Op, Precondition, State};

use super::update_cause::UpdateCause;
use super::{
    Action, Change, Decision, TransactionBuilder, data, diff, external, images, resources, unchanged, validate,
    volume_policies, volumes, workload,
};

/// The annotation of a service whose replica count was set by scaling, not by its manifest.
const ANNOTATION_SCALED: &str = "gantry.scaled";

/// Admits `application`. Services of its namespace that its manifest does not define are retained, or deleted with `prune`.
///
/// # Errors
/// An invalid spec, or a [`ApiError`] about the first object that cannot be resolved: an image that cannot be pulled,
/// a missing config, secret, external volume or external network, a published port in use, an exhausted address pool, or a namespace that is
/// being deleted.
pub fn apply(state: &State, env: &dyn Env, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    decide(TransactionBuilder::new(state, env), application, prune)
}

/// Like [`apply`], for an API request: required dependencies must exist, and `server_ports` are reserved.
///
/// # Errors
/// As [`apply`].
pub fn apply_request(
    state: &State,
    env: &dyn Env,
    application: &Application,
    prune: bool,
    server_ports: &[u16],
) -> Result<Decision, ApiError> {
    validate::dependencies_exist(state, application, prune)?;
    let mut builder = TransactionBuilder::new(state, env);
    builder.network.reserve_server_ports(server_ports);
    decide(builder, application, prune)
}

/// Like [`apply`], for the service of the Kubernetes object `owner`. Nothing that has failed or completed is restarted, and images
/// are resolved only for a new pod template.
///
/// # Errors
/// As [`apply`].
pub fn apply_workload(
    state: &State,
    env: &dyn Env,
    application: &Application,
    owner: &OwnerReference,
    server_ports: &[u16],
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    builder.network.reserve_server_ports(server_ports);
    builder.owner = Some(owner);
    decide(builder, application, false)
}

fn decide(mut builder: TransactionBuilder<'_>, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    let state = builder.state;
    let namespace = &application.namespace;
    let valid = application.validate();
    valid.map_err(|violations| violations.into_error(format!("application {namespace}")))?;
    if !prune || !application.unselected.is_empty() {
        let written = |name: &Name| application.services.get(name);
        validate::acyclic(state, namespace, application.services.keys(), written)?;
    }
    external::check(state, application)?;
    volume_policies::check_secrets(application)?;
    // A one-off command gets the new content at once, and running services when they are next applied.
    builder.defers_rotation = application.services.values().any(ServiceSpec::is_one_off);
    let data = data::resolve(&mut builder, application)?;
    let decided: Vec<&Service> = match prune {
        true => state
            .services_in(namespace)
            .filter(|service| !application.unselected.contains(&service.name))
            .collect(),
        false => application
            .services
            .keys()
            .filter_map(|name| state.service_named(namespace, name))
            .collect(),
    };
    builder.ingress.release(decided.iter().map(|service| service.id));
    let external_volumes = external::Volumes::of(application);
    for (name, spec) in &application.services {
        let mut spec = spec.clone();
        data.fill_in(&mut spec);
        external_volumes.fill_in(&mut spec);
        for (key, attachment) in spec.networks.iter_mut() {
            attachment.network = attachment.name_in(namespace, key);
        }
        if application.keep_replicas.contains(name)
            && matches!(spec.mode, Mode::Replicated { .. })
            && spec.autoscale.is_none()
            && let Some(existing) = state.service_named(namespace, name)
            && existing.metadata.annotations.contains_key(ANNOTATION_SCALED)
        {
            spec.mode = existing.spec.mode;
        }
        put_service(&mut builder, &application.namespace, name, spec)?;
    }
    data::rotate(&mut builder, namespace, |name| !application.services.contains_key(name))?;
    data::check_mounts(&builder)?;
    // Runs of a cron job are managed by the cron job.
    let is_unlisted = |service: &&Service| {
        let named = application.services.contains_key(&service.name) || application.unselected.contains(&service.name);
        // A one-off command is never in a manifest. It is pruned once it has finished.
        let is_kept = service.spec.is_one_off() && !(prune && service.job.ended.is_some());
        // Nor is a Kubernetes workload.
        let is_kept = is_kept || service.spec.template.pod.is_some();
        !named && !service.deleting && service.owner.is_none() && !is_kept
    };
    // A Kubernetes object is not a manifest of its namespace, which may have thousands of them.
    let others = builder.owner.is_none().then(|| state.services_in(namespace));
    for service in others.into_iter().flatten().filter(is_unlisted) {
        if prune {
            delete_service(&mut builder, service.clone(), Some("no longer in the manifest"));
        } else {
            builder.changes.push(Change {
                action: Action::Kept,
                kind: "service",
                name: service.name.to_string(),
                details: Vec::new(),
                rollout: false,
            });
        }
    }
    gantry_reconcile::claims::check_conflicts(state, builder.services().map(Into::into))?;
    volumes::check(&mut builder)?;
    Ok(builder.finish())
}

/// The services of a namespace to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeleteScope {
    /// All services, along with the namespace's frontends, routes, configs and secrets.
    All,
    /// These services, which must exist.
    Named(Vec<Name>),
    /// A manifest's services, if they exist. The configs and secrets of manifests are deleted with the last service.
    OfManifest(Vec<Name>),
}

impl DeleteScope {
    /// Returns a predicate for the selected services. A manifest never has a Kubernetes workload, even one of the same name.
    pub(super) fn selector(&self) -> impl Fn(&Service) -> bool + '_ {
        let names = self.names();
        move |service| {
            let is_foreign = matches!(self, Self::OfManifest(_)) && service.spec.template.pod.is_some();
            !is_foreign && names.as_ref().is_none_or(|names| names.contains(&service.name))
        }
    }

    /// Returns the selected names; `None` selects all.
    fn names(&self) -> Option<BTreeSet<&Name>> {
        match self {
            Self::All => None,
            Self::Named(names) | Self::OfManifest(names) => Some(names.iter().collect()),
        }
    }
}

/// Admits the deletion of services in a namespace.
///
/// # Errors
/// Fails if a named service or the namespace does not exist.
pub fn delete(state: &State, env: &dyn Env, namespace: &Name, scope: &DeleteScope) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    delete_scope(&mut builder, namespace, scope)?;
    Ok(builder.finish())
}

/// Like [`delete`], and lets the next apply choose again where the writable project directories of these services are
/// stored. That includes services that were deleted earlier.
///
/// # Errors
/// See [`delete`].
pub fn delete_and_forget_directories(
    state: &State,
    env: &dyn Env,
    namespace: &Name,
    scope: &DeleteScope,
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    delete_scope(&mut builder, namespace, scope)?;
    let names = scope.names();
    let selected = state
        .project_directories(namespace)
        .filter(|record| names.as_ref().is_none_or(|names| names.contains(&record.user.name)));
    for record in selected {
        let key = Key::Volume(record.key.clone());
        builder.require.push(Precondition::Unchanged {
            modified: state.modified(&key),
            key: key.clone(),
        });
        builder.ops.push(Op::Delete(key));
    }
    Ok(builder.finish())
}

fn delete_scope(builder: &mut TransactionBuilder<'_>, namespace: &Name, scope: &DeleteScope) -> Result<(), ApiError> {
    let state = builder.state;
    let mut services: Vec<Service> = state.services_in(namespace).cloned().collect();
    let exists = |name: &Name| state.service_named(namespace, name).is_some();
    if let DeleteScope::Named(names) = scope
        && let Some(unknown) = names.iter().find(|name| !exists(name))
    {
        return Err(ApiError::new(
            ErrorCode::NotFound,
            format!("service {namespace}/{unknown}"),
            "does not exist",
        ));
    }
    if *scope == DeleteScope::All {
        services.iter().try_for_each(workload::reject_deletion_of_all)?;
    }
    let is_selected = scope.selector();
    // Runs are deleted with their cron job.
    let is_emptied = services
        .iter()
        .all(|service| is_selected(service) || service.deleting || service.owner.is_some());
    services.retain(is_selected);
    if services.iter().any(|service| !service.spec.volume_policies.is_empty()) {
        volume_policies::keep_backups(builder, namespace);
    }
    for service in services.into_iter().filter(|service| !service.deleting) {
        delete_service(builder, service, None);
    }
    let is_needed = |resource: &Resource| volume_policies::opens_backups(state, namespace, resource);
    match scope {
        DeleteScope::All => {
            delete_frontends(builder, namespace);
            data::delete_all(builder, namespace, |resource| !is_needed(resource));
        }
        DeleteScope::OfManifest(_) if is_emptied => data::delete_all(builder, namespace, |resource| {
            let is_served =
                |(kind, _)| !data::routes_serving(state, kind, namespace, &resource.metadata.name).is_empty();
            data::is_applied(resource) && !resource.data().is_some_and(is_served) && !is_needed(resource)
        }),
        DeleteScope::OfManifest(_) | DeleteScope::Named(_) => {}
    }
    Ok(())
}

/// Deletes the stored routes and frontends of a namespace.
fn delete_frontends(builder: &mut TransactionBuilder<'_>, namespace: &Name) {
    let state = builder.state;
    for (kind, kind_name) in [(Kind::Route, "route"), (Kind::Frontend, "frontend")] {
        for resource in state.resources_in(kind, namespace.as_str()) {
            let Some(op) = resources::deletion(&mut resource.clone(), builder.env.now()) else {
                continue;
            };
            builder.changes.push(Change {
                action: Action::Delete,
                kind: kind_name,
                name: resource.metadata.name.to_string(),
                details: Vec::new(),
                rollout: false,
            });
            builder.require.push(unchanged(state, Key::Resource(resource.key())));
            builder.ops.push(op);
        }
    }
}

pub(super) fn delete_service(builder: &mut TransactionBuilder<'_>, mut service: Service, why: Option<&str>) {
    let key = Key::Service(service.id);
    builder.require.push(Precondition::Unchanged {
        modified: builder.state.modified(&key),
        key,
    });
    builder.record(service.object(), "deleting", why.unwrap_or_default().to_string());
    builder.changes.push(Change {
        action: Action::Delete,
        kind: "service",
        name: service.name.to_string(),
        details: vec![why.unwrap_or("deleted").to_string()],
        rollout: false,
    });
    service.deleting = true;
    service.metadata.stop_timeout = None;
    service.metadata.deleted_at = Some(builder.env.now());
    service.quarantine = Default::default();
    builder.ops.push(Op::put(service));
}

fn put_service(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: &Name,
    mut spec: ServiceSpec,
) -> Result<(), ApiError> {
    match builder.state.service_named(namespace, name) {
        Some(existing) if existing.deleting => Err(still_deleting(builder.state, existing)),
        Some(existing) if existing.owner.is_some() => {
            let reason = "is a run of a cron job, created by the cluster";
            Err(ApiError::new(ErrorCode::Conflict, existing.object(), reason).hint("give the service another name"))
        }
        Some(existing) => {
            let mut existing = existing.clone();
            let cause = match builder.owner {
                Some(owner) => workload::prepare_update(builder.state, owner, &mut existing, &mut spec),
                None => UpdateCause::Apply,
            };
            update_service(builder, &existing, spec, cause)
        }
        None => create_service(builder, namespace, name, spec),
    }
}

/// Returns the error for applying a service whose deletion has not finished.
fn still_deleting(state: &State, service: &Service) -> ApiError {
    let error = |code, reason: &str| ApiError::new(code, service.object(), format!("is being deleted: {reason}"));
    match deletion_blocker(state, service) {
        Some((reason, hint)) => error(ErrorCode::Conflict, &reason).hint(hint),
        None => error(ErrorCode::Unavailable, "its replicas are still stopping").hint("try again in a few seconds"),
    }
}

fn create_service(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: &Name,
    mut spec: ServiceSpec,
) -> Result<(), ApiError> {
    let object = format!("service {namespace}/{name}");
    let pulls = images::pin(
        builder.state,
        &mut spec,
        None,
        (namespace, object.as_str(), builder.env.now()),
    )?;
    validate::service(&object, &spec)?;
    validate::grow(builder, &object, None, spec.mode)?;
    let id = builder.env.service_id();
    let now = builder.env.now();
    let ports = builder.network.ports(&object, id, &spec.ports)?;
    let networks = builder.network.attach(&object, name, &spec, None)?;
    builder.ingress.claim(&object, id, &spec.ingress)?;
    builder.require.push(Precondition::ServiceNameFree(QualifiedName {
        namespace: namespace.clone(),
        name: name.clone(),
    }));
    builder.require.push(Precondition::Absent(Key::Service(id)));
    builder.record(object.clone(), "created", "revision 1".to_string());
    let mut details = vec![
        format!("image: {}", spec.template.first().spec.image),
        format!("mode: {}", diff::mode(&spec.mode)),
    ];
    details.extend(pulls.iter().map(images::describe));
    let pull = request_pulls(builder, &object, pulls);
    builder.changes.push(Change {
        action: Action::Create,
        kind: "service",
        name: name.to_string(),
        details,
        rollout: false,
    });
    let spec = Arc::new(spec);
    let revision = RevisionRecord {
        service: id,
        number: 1,
        spec: spec.clone(),
        created_at: now,
        cause: UpdateCause::Apply.to_string(),
    };
    let mut service = Service {
        id,
        namespace: namespace.clone(),
        name: name.clone(),
        spec,
        revision: 1,
        networks,
        ports,
        rollout: None,
        deleting: false,
        owner: None,
        job: Default::default(),
        suspension: None,
        certificates: Default::default(),
        pull: pull.into(),
        quarantine: Default::default(),
        metadata: Default::default(),
        created_at: now,
        updated_at: now,
    };
    if let Some(owner) = builder.owner {
        service.metadata.owners.push(owner.clone());
    }
    builder.ops.push(Op::Put(Box::new(Object::Revision(revision))));
    builder.ops.push(Op::put(service));
    Ok(())
}

/// Updates `existing` to `spec`: not at all if they are equal, in place if the replicas can stay, and otherwise with a
/// new revision.
pub(super) fn update_service(
    builder: &mut TransactionBuilder<'_>,
    existing: &Service,
    mut spec: ServiceSpec,
    cause: UpdateCause,
) -> Result<(), ApiError> {
    if builder.owner.is_none() {
        workload::reject_edit(existing, cause)?;
    }
    let keeps_pod = builder.owner.is_some() && !existing.spec.replaces_replicas(&spec);
    if (existing.spec.is_one_off() || spec.is_one_off()) && !keeps_pod {
        let (reason, hint) = match spec.is_one_off() && cause == UpdateCause::Apply {
            true => ("already exists", "give the one-off command another name"),
            false => (
                "is a one-off command, which cannot be changed or restarted",
                "remove it with `gantry service rm`",
            ),
        };
        return Err(ApiError::new(ErrorCode::Conflict, existing.object(), reason).hint(hint));
    }
    if cause == UpdateCause::Apply {
        // A manifest does not carry the restart generation. A client requests new replicas by naming the next one.
        let stored = existing.spec.restart_generation;
        let is_next = spec.restart_generation.checked_sub(1) == Some(stored);
        spec.restart_generation = (stored + u64::from(is_next)).min(u32::MAX.into());
        keep_scaled(existing, &mut spec);
    }
    let pulls = resolve_images(builder, existing, &mut spec, cause)?;
    if builder.defers_rotation {
        data::keep_versions(&existing.spec, &mut spec);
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
    let is_unchanged = details.is_empty();
    details.extend(pulls.iter().flatten().map(images::describe));
    let pull = match pulls {
        Some(pulls) if existing.pull.attempts == 0 && existing.pull.images == pulls => existing.pull.clone(),
        Some(pulls) => request_pulls(builder, &existing.object(), pulls).into(),
        // A refresh that has failed is of no further interest.
        None if existing.pull.failed && !spec.image_pull.pending => Default::default(),
        None => existing.pull.clone(),
    };
    let change = |action, details, rollout| Change {
        action,
        kind: "service",
        name: existing.name.to_string(),
        details,
        rollout,
    };
    let is_adopted = builder.owner.is_some() && builder.state.service(existing.id) != Some(existing);
    if *existing.spec == spec && is_unchanged && existing.pull == pull && !is_adopted {
        builder.changes.push(change(Action::Unchanged, details, false));
        reassess_failure(builder, existing);
        return Ok(());
    }
    let key = Key::Service(existing.id);
    builder.require.push(Precondition::Unchanged {
        modified: builder.state.modified(&key),
        key,
    });
    let mut service = existing.clone();
    service.pull = pull;
    service.ports = builder.network.ports(&existing.object(), existing.id, &spec.ports)?;
    service.networks = builder
        .network
        .attach(&existing.object(), &existing.name, &spec, Some(existing))?;
    builder.ingress.claim(&existing.object(), existing.id, &spec.ingress)?;
    if spec.mode != existing.spec.mode {
        mark_scaled(&mut service, cause);
    }
    // `docker compose restart` keeps the containers.
    if rollout && cause != UpdateCause::Restart {
        service.pass_on_anonymous_volumes();
    }
    service.set_spec(Arc::new(spec));
    service.quarantine = Default::default();
    service.updated_at = builder.now;
    if rollout {
        begin_rollout(builder, existing, &mut service, cause);
    }
    retain_exposure(builder.state, existing, &mut service);
    if is_unchanged {
        builder.changes.push(change(Action::Unchanged, details, rollout));
    } else {
        builder.record(service.object(), "updated", details.join(", "));
        builder.changes.push(change(Action::Update, details, rollout));
    }
    // A change in place, such as scaling, does not create the revision.
    let earlier = builder
        .state
        .revisions_of(service.id)
        .find(|revision| revision.number == service.revision);
    let revision = RevisionRecord {
        service: service.id,
        number: service.revision,
        spec: service.spec.clone(),
        created_at: earlier.map_or(service.updated_at, |revision| revision.created_at),
        cause: earlier.map_or_else(|| cause.to_string(), |revision| revision.cause.clone()),
    };
    builder.ops.push(Op::Put(Box::new(Object::Revision(revision))));
    builder.ops.push(Op::put(service));
    Ok(())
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
    builder
        .require
        .push(unchanged(builder.state, Key::Service(existing.id)));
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
        return Ok(None);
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

fn request_pulls(builder: &mut TransactionBuilder<'_>, object: &str, images: Vec<PendingImage>) -> PullStatus {
    for pull in &images {
        builder.record(object.to_string(), "pulling", format!("image {}", pull.image));
    }
    PullStatus {
        images,
        ..PullStatus::default()
    }
}

/// Restarts permanently failed replicas and adds that to `details`. Returns whether a new revision is needed.
fn restart_failed(builder: &mut TransactionBuilder<'_>, existing: &Service, details: &mut Vec<String>) -> bool {
    match retry(builder.state, existing) {
        Some(Retry::Revision(failure)) => {
            details.push(format!("retrying after: {failure}"));
            true
        }
        Some(Retry::Replicas(failed)) => {
            details.push(format!("restarting {}", plural(failed.len(), "failed replica")));
            builder
                .ops
                .extend(failed.into_iter().map(|replica| Op::SetDesiredState {
                    replica,
                    desired: Desired::Stop,
                    reason: "failed, and restarted by apply".into(),
                }));
            false
        }
        None => false,
    }
}

/// Runs completed replicas again and adds that to `details`. A migration runs only once per revision.
fn restart_completed(builder: &mut TransactionBuilder<'_>, existing: &Service, details: &mut Vec<String>) {
    let replicas = completed(builder.state, existing);
    if replicas.is_empty() || is_migration(builder.state, existing) {
        return;
    }
    details.push(format!("restarting {}", plural(replicas.len(), "completed replica")));
    let stop = |replica| Op::SetDesiredState {
        replica,
        desired: Desired::Stop,
        reason: "completed, and restarted by apply".into(),
    };
    builder.ops.extend(replicas.into_iter().map(stop));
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

/// Preserves the autoscaled replica count, which a manifest does not carry.
fn keep_scaled(existing: &Service, spec: &mut ServiceSpec) {
    let is_valid = existing.spec.mode.slots().is_some_and(|slots| slots <= REPLICAS_MAX);
    if existing.spec.autoscale.is_some() && spec.autoscale.is_some() && is_valid {
        spec.mode = existing.spec.mode;
    }
}

/// Starts a rollout to a new revision, superseding any rollout in progress.
fn begin_rollout(builder: &mut TransactionBuilder<'_>, existing: &Service, service: &mut Service, cause: UpdateCause) {
    let newest = builder
        .state
        .revisions_of(existing.id)
        .map(|revision| revision.number)
        .max();
    let reused = builder
        .owner
        .and_then(|_| workload::equivalent_revision(builder.state, service));
    service.revision = reused.unwrap_or(newest.unwrap_or(existing.revision).max(existing.revision) + 1);
    let from = rollback_target(builder.state, existing);
    service.rollout = Some(Box::new(Rollout::new(
        from,
        service.revision,
        RolloutKind::Update,
        service.updated_at,
    )));
    let message = format!("revision {} to {} ({cause})", existing.revision, service.revision);
    builder.record(service.object(), "rollout_started", message);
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
    Err(ApiError::new(ErrorCode::Invalid, existing.object(), reason)
        .hint("delete the service first, or give it another name"))
}
