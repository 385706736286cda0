//! Restores the services and configs of a release in one transaction.
//!
//! **Invariant:** unless the request asks for it, no job or migration starts and no secret changes.
//! **Invariant:** no volume is deleted, and each keeps its size limit, backups and standby copy.
//! **Invariant:** a service that is created again starts on the anonymous volumes that it has left, or with a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::{ANNOTATION_UNDONE, DataRecord, Release, Replica, Service, Suspension};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::{DEFAULT_DATA_KEY, ResourceKey};
use gantry_model::spec::{
    Application, ContainerSpec, DataKind, DataSpec, DependencyCondition, Mode, MountKind, RestartCondition, ServiceSpec,
};
use gantry_model::{ApiError, DataId, Name, Timestamp};
use gantry_reconcile::{converged, is_executing, is_migration};
use gantry_state::{Key, Op, State};

use super::{apply, external};
use crate::admission::networking::port_handover;
use crate::admission::operations::suspend;
use crate::admission::removal::deletion::delete_service;
use crate::admission::specs::services::restore_service;
use crate::admission::specs::{images, validate};
use crate::admission::storage::empty_volumes::{self, Visibility};
use crate::admission::versions::data;
use crate::admission::versions::releases::{self, deployed};
use crate::admission::{Action, Change, Decision, TransactionBuilder, application_of};

/// A request to roll a project back.
#[derive(Debug, Clone)]
pub struct ProjectRollback {
    /// The project.
    pub namespace: Name,
    /// The release to restore, instead of [`releases::previous`].
    pub release: Option<u32>,
    /// The release that must still be the current one.
    pub expected_current: Option<u32>,
    /// Whether jobs and migrations are restored too, which runs those again that differ.
    pub reruns_jobs: bool,
    /// Whether secrets get their earlier values.
    pub restores_secrets: bool,
    /// The name of the user.
    pub author: String,
}

/// An admitted rollback.
#[derive(Debug)]
pub struct AdmittedRollback {
    /// The transaction and its changes.
    pub decision: Decision,
    /// The release that it restores.
    pub restored: u32,
    /// The release that it stores, unless it changes nothing.
    pub release: Option<u32>,
}

/// Admits the rollback of a project. `server_ports` are reserved.
///
/// # Errors
/// Fails if the release does not exist, the cluster no longer has one of its images, secrets or external volumes, or for the reasons
/// that an [apply](super::apply()) does.
pub fn admit(
    state: &State,
    env: &dyn Env,
    request: &ProjectRollback,
    server_ports: &[u16],
) -> Result<AdmittedRollback, ApiError> {
    let namespace = &request.namespace;
    let target = releases::with_outcome(state, select(state, request)?);
    let mut builder = TransactionBuilder::new(state, env);
    builder.network.reserve_server_ports(server_ports);
    // The earlier replicas of a revision must not count towards the rollout that returns to it.
    let replicas = state
        .services_in(namespace)
        .flat_map(|service| state.replicas_of(service.id));
    builder.now = replicas
        .map(|replica| Timestamp(replica.created_at.0 + 1))
        .fold(builder.now, Timestamp::max);

    let mut jobs = jobs_of(state, &target);
    if request.reruns_jobs {
        require_idle(state, &target, &jobs)?;
        jobs.clear();
    }
    let mut specs = BTreeMap::new();
    for (name, released) in target.specs().filter(|(name, _)| !jobs.contains(*name)) {
        specs.insert(name.clone(), restored_spec(state, &target, name, released)?);
    }
    restore_data(&mut builder, &target, request.restores_secrets, &mut specs)?;
    leave_jobs(&mut builder, &target, &jobs, &mut specs);
    validate::acyclic(state, namespace, specs.keys(), |name| specs.get(name))?;

    let added = added_since(state, &target);
    let replaced = specs.keys().filter_map(|name| state.service_named(namespace, name));
    builder
        .ingress
        .release(replaced.chain(added.iter().copied()).map(|service| service.id));
    let left_jobs = jobs.iter().filter(|name| deployed(state, namespace, name).is_some());
    let restored: BTreeSet<Name> = specs.keys().chain(left_jobs).cloned().collect();
    let mut removed = added.clone();
    removed.retain(|service| remove(&mut builder, service, target.number));
    port_handover::begin(&mut builder, removed.into_iter(), specs.values())?;
    for (name, spec) in &specs {
        let left = target.left_volumes.get(name).map(Arc::as_ref);
        restore_service(&mut builder, (namespace, name), spec.clone(), left)?;
    }
    port_handover::complete(&mut builder);
    data::rotate(&mut builder, namespace, |name| {
        let is_added = added.iter().any(|service| service.name == *name);
        let runs_once = state
            .service_named(namespace, name)
            .is_some_and(|service| is_job(state, service));
        !target.services.contains_key(name) && !is_added && !runs_once
    })?;
    data::check_mounts(&builder)?;

    let mut decision = apply::finish(builder)?;
    let application = Application {
        services: specs,
        ..application_of(state, namespace, namespace, &ServiceSpec::default())
    };
    empty_volumes::warn(state, &application, Visibility::Namespace, &mut decision);
    if request.reruns_jobs {
        suspend::start_named(state, namespace, jobs_of(state, &target).iter(), &mut decision);
    }
    let transaction = &mut decision.transaction;
    // An orphan whose deletion was deferred returns to the project without a change.
    let current = state.releases(namespace).next_back();
    let adds_orphans = current.is_some_and(|current| restored.iter().any(|name| !current.services.contains_key(name)));
    let release = (adds_orphans || releases::changes_project(state, transaction)).then(|| {
        let mut release = releases::successor(state, namespace, &request.author, transaction, restored);
        release.restores = Some(target.number);
        release.jobs = jobs;
        releases::store(state, transaction, release)
    });
    Ok(AdmittedRollback {
        decision,
        restored: target.number,
        release,
    })
}

fn select<'a>(state: &'a State, request: &ProjectRollback) -> Result<&'a Release, ApiError> {
    let namespace = &request.namespace;
    let object = format!("project {namespace}");
    let Some(current) = state.releases(namespace).next_back() else {
        let error = ApiError::not_found(object, "has no releases");
        return Err(error.hint("check its name with `gantry compose ls --all`, or deploy it with `gantry compose up`"));
    };
    let hint = format!("list its releases with `gantry compose -p {namespace} history`");
    let is_repeated = request.release.is_some() && current.restores == request.release;
    if request
        .expected_current
        .is_some_and(|expected| expected != current.number)
        && !is_repeated
    {
        let reason = format!(
            "{} has applied release {} in the meantime",
            current.author, current.number
        );
        return Err(ApiError::conflict(object, reason).hint(hint));
    }
    let (found, reason) = match request.release {
        Some(number) => (state.release(namespace, number), format!("has no release {number}")),
        None => (
            releases::previous(state, namespace),
            "has no earlier release to roll back to".to_string(),
        ),
    };
    found.ok_or_else(|| ApiError::not_found(object, reason).hint(hint))
}

/// Returns the services of a release that run to completion. A new revision of one would run it again.
fn jobs_of(state: &State, release: &Release) -> BTreeSet<Name> {
    let dependencies = release.specs().flat_map(|(_, spec)| spec.depends_on.iter());
    let awaited = dependencies.filter(|(_, how)| how.condition == DependencyCondition::CompletedSuccessfully);
    let awaited: BTreeSet<&Name> = awaited.map(|(name, _)| name).collect();
    let runs_once = |name: &Name, spec: &ServiceSpec| {
        if spec.mode.is_job() {
            return spec.cron.is_none();
        }
        let service = deployed(state, &release.namespace, name);
        let is_awaited = awaited.contains(name) || service.is_some_and(|service| is_migration(state, service));
        spec.restart.condition != RestartCondition::Any && (is_awaited || release.jobs.contains(name))
    };
    let jobs = release.specs().filter(|(name, spec)| runs_once(name, spec));
    jobs.map(|(name, _)| name.clone()).collect()
}

fn is_job(state: &State, service: &Service) -> bool {
    (service.spec.mode.is_job() && service.spec.cron.is_none()) || is_migration(state, service)
}

/// Fails if running these jobs again would interrupt one of them.
fn require_idle(state: &State, target: &Release, jobs: &BTreeSet<Name>) -> Result<(), ApiError> {
    let namespace = &target.namespace;
    for (name, released) in target.specs().filter(|(name, _)| jobs.contains(*name)) {
        let running = deployed(state, namespace, name).filter(|service| is_executing(state, service));
        if let Some(service) = running.filter(|service| !releases::lines(released, &service.spec).is_empty()) {
            let error = ApiError::conflict(service.object(), "is still running, and would be interrupted");
            return Err(error.hint(format!(
                "wait for it with `gantry compose -p {namespace} wait {name}`, or omit --rerun-jobs"
            )));
        }
    }
    Ok(())
}

/// Reports the jobs that keep their specs. Those that will not complete are stopped, and the restored services do not wait for them.
fn leave_jobs(
    builder: &mut TransactionBuilder<'_>,
    target: &Release,
    jobs: &BTreeSet<Name>,
    specs: &mut BTreeMap<Name, ServiceSpec>,
) {
    let state = builder.state;
    for (name, released) in target.specs().filter(|(name, _)| jobs.contains(*name)) {
        let service = deployed(state, &target.namespace, name);
        if service.is_some_and(|service| releases::lines(released, &service.spec).is_empty()) {
            continue;
        }
        let stuck = service.filter(|service| is_stuck(state, service));
        if service.is_none() || stuck.is_some() {
            for spec in specs.values_mut() {
                spec.depends_on.retain(|dependency, _| dependency != name);
            }
        }
        if let Some(service) = service {
            mark_undone(builder, service);
        }
        let is_running = service.is_some_and(|service| is_executing(state, service));
        let outcome = match (stuck, is_running) {
            (Some(_), _) => "is a job, so it is stopped instead of restored".to_string(),
            (None, true) => left_running(&target.namespace, name),
            (None, false) => "is a job, so it is not restored".to_string(),
        };
        let warning = format!("{outcome}; --rerun-jobs runs it again as in release {}", target.number);
        report_unchanged(builder, Change::new(Action::Unchanged, "service", name), warning);
    }
}

fn left_running(namespace: &Name, name: &Name) -> String {
    format!(
        "is a job that is still running the undone version, and is left to finish (`gantry compose -p {namespace} wait {name}` waits for that)"
    )
}

/// Keeps a job from running the undone version again. The reconciler stops one that fails later.
fn mark_undone(builder: &mut TransactionBuilder<'_>, service: &Service) {
    let mut undone = service.clone();
    let annotations = &mut undone.metadata.annotations;
    annotations.insert(ANNOTATION_UNDONE.to_string(), "true".to_string());
    if is_stuck(builder.state, service) && service.suspension != Some(Suspension::Stopped) {
        undone.suspension = Some(Suspension::Stopped);
        builder.record(service.reference(), EventKind::Stopped, "by a rollback".to_string());
    }
    if undone != *service {
        builder.require_unchanged(Key::Service(service.id));
        builder.ops.push(Op::put(undone));
    }
}

/// Returns whether a job has failed or has yet to start. It would otherwise run the undone version later, or keep retrying it.
fn is_stuck(state: &State, service: &Service) -> bool {
    let has_completed =
        |replica: &Replica| replica.revision == service.revision && replica.observed.phase == Phase::Completed;
    !converged(state, service.id).done
        && !is_executing(state, service)
        && !state.replicas_of(service.id).any(has_completed)
}

fn report_unchanged(builder: &mut TransactionBuilder<'_>, mut change: Change, warning: String) {
    change.warnings.push(warning.into());
    builder.changes.push(change);
}

/// Returns the spec of a release with what a rollback leaves as it is: a count that was set by scaling, and the policies of volumes.
fn restored_spec(
    state: &State,
    target: &Release,
    name: &Name,
    released: &ServiceSpec,
) -> Result<ServiceSpec, ApiError> {
    let namespace = &target.namespace;
    let service = deployed(state, namespace, name);
    check_images(state, target, name, service)?;
    external::check_volumes_and_networks(state, &application_of(state, namespace, name, released))?;
    let mut spec = released.clone();
    if let Some(service) = service {
        spec.restart_generation =
            service.spec.restart_generation + u64::from(has_crashed_since_release(state, service));
        let is_scaled = match (&spec.autoscale, &service.spec.autoscale) {
            (None, None) => service.is_scaled(),
            (own, current) => own.is_some() && current.is_some(),
        };
        if is_scaled && matches!(spec.mode, Mode::Replicated { .. }) {
            spec.mode = service.spec.mode;
        }
    }
    let mut policies = released.volume_policies.to_vec();
    for volume in volume_keys(released) {
        let declares = |user: &&Service| {
            let is_current = !user.deleting && user.owner.is_none() && releases::is_in_project(&user.spec);
            is_current && volume_keys(&user.spec).contains(volume)
        };
        let Some(user) = service.into_iter().chain(state.services_in(namespace)).find(declares) else {
            continue;
        };
        let current = user.spec.volume_policies.iter().find(|policy| policy.volume == *volume);
        // With another class, the key denotes another volume.
        let former = policies.iter().find(|policy| policy.volume == *volume);
        if former.and_then(|policy| policy.class.as_ref()) != current.and_then(|policy| policy.class.as_ref()) {
            continue;
        }
        match (policies.iter().position(|policy| policy.volume == *volume), current) {
            (Some(position), Some(current)) => policies[position] = current.clone(),
            (Some(position), None) => drop(policies.remove(position)),
            (None, current) => policies.extend(current.cloned()),
        }
    }
    spec.volume_policies = policies.into();
    Ok(spec)
}

/// Returns whether a replica that the current release has not replaced has since failed for good, as when it loses its database.
fn has_crashed_since_release(state: &State, service: &Service) -> bool {
    let Some(current) = state.releases(&service.namespace).next_back() else {
        return false;
    };
    state.replicas_of(service.id).any(|replica| {
        let has_failed = replica.desired == Desired::Run && replica.observed.phase == Phase::Failed;
        let was_running = replica.created_at < current.created_at && replica.observed.at >= current.created_at;
        replica.revision == service.revision && has_failed && was_running
    })
}

fn volume_keys(spec: &ServiceSpec) -> BTreeSet<&Name> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let keys = mounts.filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, .. } => name.as_ref(),
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    });
    keys.collect()
}

/// Checks that the cluster has the exact images and project files of a service of the release. Their tags may have moved.
fn check_images(state: &State, target: &Release, name: &Name, service: Option<&Service>) -> Result<(), ApiError> {
    let containers = target.spec(name).into_iter().flat_map(|spec| spec.containers());
    let running = service.iter().flat_map(|service| service.spec.containers());
    let used: BTreeSet<&String> = running.flat_map(ContainerSpec::image_digests).collect();
    let exists = |digest: &String| {
        let is_removed = state.image(digest).is_some_and(|image| image.removing_since.is_some());
        used.contains(digest) || (images::is_held(state, digest) && !is_removed)
    };
    for container in containers {
        let files = container.project_mounts.iter();
        let files = files.filter_map(|mount| Some((&mount.source, Some(mount.image()?))));
        for (what, digest) in container
            .images()
            .map(|(image, digest)| (image, digest.as_ref()))
            .chain(files)
        {
            let reason = match digest {
                Some(digest) if exists(digest) => continue,
                Some(digest) => format!("service {name} needs {what} as {digest}, which is no longer in the cluster"),
                None => format!("service {name} needs {what}, which was never pulled"),
            };
            let error = ApiError::not_found(target.object(), reason);
            return Err(error.hint("choose another release, or apply that version of the manifest again"));
        }
    }
    Ok(())
}

/// Restores the configs that `specs` refer to, and points them at the resulting versions of their configs and secrets.
fn restore_data(
    builder: &mut TransactionBuilder<'_>,
    target: &Release,
    restores_secrets: bool,
    specs: &mut BTreeMap<Name, ServiceSpec>,
) -> Result<(), ApiError> {
    let state = builder.state;
    let namespace = &target.namespace;
    let used: BTreeSet<DataId> = specs.values().flat_map(ServiceSpec::data_versions).collect();
    let records = target.data.iter().filter(|record| used.contains(&record.id));
    let names: BTreeMap<DataId, &Name> = records.map(|record| (record.id, &record.name)).collect();

    let mut resolved = BTreeMap::new();
    for ((kind, name), record) in releases::versions(target) {
        let is_used = target
            .data
            .iter()
            .any(|other| other.kind == kind && other.name == *name && used.contains(&other.id));
        if is_used {
            resolved.insert(
                (kind, name),
                restore_version(builder, target, record, restores_secrets)?,
            );
        }
    }
    for spec in specs.values_mut() {
        if let Some(name) = spec
            .credentials()
            .find(|name| state.data_named(DataKind::Secret, namespace, name).is_none())
        {
            return Err(missing_data(target, DataKind::Secret, name));
        }
        data::for_each_version(spec, |kind, source, version| {
            let name = version.and_then(|id| names.get(&id).copied()).unwrap_or(source);
            // The cluster renews its own certificates, so those of the release may have expired.
            let newest = || state.data_named(kind, namespace, name).map(|record| record.id);
            *version = resolved.get(&(kind, name)).copied().unwrap_or_else(newest);
        });
    }
    Ok(())
}

/// Gives a config or secret the content that it had, if the manifest owns it. Returns its version afterwards.
fn restore_version(
    builder: &mut TransactionBuilder<'_>,
    target: &Release,
    record: &DataRecord,
    restores_secrets: bool,
) -> Result<Option<DataId>, ApiError> {
    let state = builder.state;
    let DataRecord {
        kind, name, namespace, ..
    } = record;
    let stored = state.resource(&ResourceKey::new((*kind).into(), namespace.as_str(), name.as_str()));
    let earlier = match kind {
        DataKind::Config => Some(&record.data),
        DataKind::Secret => state.data(record.id).map(|version| &version.data),
    };
    let is_owned = stored.is_none_or(data::is_applied);
    let restorable =
        earlier.filter(|entries| is_owned && entries.len() == 1 && (*kind == DataKind::Config || restores_secrets));
    let content = restorable.and_then(|entries| entries.get(DEFAULT_DATA_KEY)).cloned();
    if content.is_none() && stored.is_none() {
        return Err(missing_data(target, *kind, name));
    }
    let current = state.data_named(*kind, namespace, name);
    let differs = current.is_some_and(|current| earlier.map_or(restores_secrets, |entries| *entries != current.data));
    let warning = (content.is_none() && differs).then(|| match earlier {
        None => "keeps its value, because the earlier one was deleted with the project".to_string(),
        Some(_) if is_owned => format!(
            "keeps its new value; --secrets restores that of release {}",
            target.number
        ),
        Some(_) => "keeps its new content, because it is not defined by the manifest".to_string(),
    });
    // A label marks content as confidential.
    let labels = stored
        .filter(|_| !differs)
        .map_or(&record.labels, |stored| &stored.metadata.labels);
    let declaration = DataSpec {
        content,
        shared_name: None,
        labels: labels.clone(),
    };
    let version = data::resolve_one(builder, *kind, namespace, name, &declaration)?;
    if let Some(warning) = warning {
        report_unchanged(builder, data::change(Action::Unchanged, *kind, name), warning);
    }
    Ok(version)
}

fn missing_data(target: &Release, kind: DataKind, name: &Name) -> ApiError {
    let kind = data::kind_name(kind);
    let error = ApiError::not_found(target.object(), format!("needs {kind} {name}, which was deleted"));
    error.hint(format!(
        "create it with `gantry {kind} create {name} FILE -n {}`",
        target.namespace
    ))
}

/// Returns the services that later releases have added. Those that no manifest has created are in no release.
fn added_since<'a>(state: &'a State, target: &Release) -> Vec<&'a Service> {
    let current = state.releases(&target.namespace).next_back();
    let names = current.into_iter().flat_map(|release| release.services.keys());
    let added = names.filter(|name| !target.services.contains_key(*name));
    added
        .filter_map(|name| deployed(state, &target.namespace, name))
        .collect()
}

/// Deletes a service, unless that would interrupt a job. Returns whether it has.
fn remove(builder: &mut TransactionBuilder<'_>, service: &Service, release: u32) -> bool {
    let state = builder.state;
    let is_running_job =
        |service: &Service| (is_job(state, service) || service.is_undone()) && is_executing(state, service);
    let mut dependants = state.dependents_of(&service.namespace, &service.name);
    let warning = if is_running_job(service) {
        mark_undone(builder, service);
        left_running(&service.namespace, &service.name)
    } else if let Some(job) = dependants.find(|other| is_running_job(other)) {
        format!("is kept, because the running job {} uses it", job.name)
    } else {
        delete_service(builder, service.clone(), Some(&format!("not in release {release}")));
        return true;
    };
    let warning = format!("{warning}; a later rollback to release {release} removes it");
    let change = Change::new(Action::Unchanged, "service", &service.name);
    report_unchanged(builder, change, warning);
    false
}
