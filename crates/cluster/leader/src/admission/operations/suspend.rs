//! Stops, starts and restarts services, or single slots. Their specs, replica counts, addresses and volumes stay as they are.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::limits::DURATION_MAX;
use gantry_model::object::{ANNOTATION_UNDONE, ConditionKind, Replica, ReplicaMetadata, Service, Slot, Suspension};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, ChangeDetail, DurationMs, Name, ServiceId, Timestamp};
use gantry_reconcile::{ANNOTATION_REMOVED, is_migration};
use gantry_scheduler::Stop;
use gantry_state::{Key, NewEvent, Op, Precondition, State, Transaction};

use crate::admission::specs::services::update_service;
use crate::admission::specs::update_cause::UpdateCause;
use crate::admission::specs::workload;
use crate::admission::versions::releases;
use crate::admission::{Action, Change, Decision, TransactionBuilder, service_positions, unchanged};

/// Admits the stop of services, and of the unfinished runs of those that are cron jobs.
///
/// # Errors
/// Fails if a service does not exist or is being deleted.
pub fn stop(state: &State, env: &dyn Env, namespace: &Name, names: &[Name]) -> Result<Decision, ApiError> {
    let mut services = named(state, namespace, names)?;
    services.retain(|service| service.suspension != Some(Suspension::Stopped));
    let mut decision = empty(env);
    write(state, &mut decision, services, EventKind::Stopped, |service, _| {
        service.suspension = Some(Suspension::Stopped);
    });
    releases::keep_failures(state, namespace, &mut decision.transaction);
    Ok(decision)
}

/// Admits the start of services that are stopped or asleep, or whose replicas have exited. Jobs and migrations that have completed do not run again.
///
/// # Errors
/// Fails if a service does not exist or is being deleted.
pub fn start(state: &State, env: &dyn Env, namespace: &Name, names: &[Name]) -> Result<Decision, ApiError> {
    Ok(start_in(state, empty(env), named(state, namespace, names)?))
}

/// Admits the replacement of all replicas of services by ones that take over their files, and the start of those that are stopped.
///
/// # Errors
/// Fails if a service does not exist, is being deleted or runs only once.
pub fn restart(state: &State, env: &dyn Env, namespace: &Name, names: &[Name]) -> Result<Decision, ApiError> {
    let services = named(state, namespace, names)?;
    let mut builder = TransactionBuilder::new(state, env);
    for service in services.iter().filter(|service| names.contains(&service.name)) {
        let mut spec = ServiceSpec::clone(&service.spec);
        spec.restart_generation = spec.restart_generation.saturating_add(1);
        update_service(&mut builder, service, spec, UpdateCause::RestartWithFiles)?;
    }
    Ok(start_in(state, builder.finish(), services))
}

/// Returns the services that stop, start and restart with their namespace. What runs only once is left alone.
#[must_use]
pub fn all(state: &State, namespace: &Name) -> Vec<Name> {
    let declared = state
        .services_in(namespace)
        .filter(|service| !service.deleting && service.owner.is_none() && !service.spec.is_one_off());
    let runs = |service: &Service| state.replicas_of(service.id).any(Replica::holds_resources);
    let repeatable = declared
        .filter(|service| workload::reject_new_pods(service).is_ok() && (!service.is_undone() || runs(service)));
    repeatable.map(|service| service.name.clone()).collect()
}

/// Adds the services that `names` depend on, directly or not.
pub fn add_dependencies(state: &State, namespace: &Name, names: &mut Vec<Name>) {
    let find = |name: &Name| state.service_named(namespace, name).filter(|service| !service.deleting);
    let mut seen: BTreeSet<Name> = names.iter().cloned().collect();
    let mut pending: Vec<&Service> = names.iter().filter_map(find).collect();
    while let Some(service) = pending.pop() {
        for dependency in service.spec.depends_on.keys().filter_map(find) {
            if !dependency.is_undone() && seen.insert(dependency.name.clone()) {
                names.push(dependency.name.clone());
                pending.push(dependency);
            }
        }
    }
}

fn start_in(state: &State, mut decision: Decision, mut services: Vec<&Service>) -> Decision {
    services.retain(|service| {
        let exited = exited(state, service);
        decision.transaction.ops.extend(exited.iter().copied().map(start_again));
        // A new generation makes clients disregard a failure that this start may resolve, such as that of a dependency.
        let status = state.status_of(service.id);
        let has_failed = status.is_some_and(|status| status.condition(ConditionKind::Failed).is_some());
        has_stopped_slot(service) || service.is_asleep() || has_failed || !exited.is_empty()
    });
    write(state, &mut decision, services, EventKind::Started, resume);
    decision
}

/// Admits the stop of one replica, whose slot then stays empty. Stopping the last slot stops the service. `seconds` replaces the
/// grace period.
///
/// # Errors
/// Fails if the service is being deleted, or is a job with several slots.
pub fn stop_replica(
    state: &State,
    env: &dyn Env,
    replica: &Replica,
    seconds: Option<u32>,
) -> Result<Decision, ApiError> {
    let service = service_of(state, replica)?;
    if exited(state, service).iter().any(|other| other.id == replica.id) {
        return Ok(empty(env));
    }
    let mut decision = stop_slot(state, env, service, replica.slot);
    let stop_timeout = seconds.map(|seconds| DurationMs::secs(seconds.into()).min(DURATION_MAX));
    if stop_timeout.is_some() && replica.holds_resources() {
        edit_metadata(&mut decision, replica, |metadata| metadata.stop_timeout = stop_timeout);
    }
    Ok(decision)
}

/// Admits the start of the slot of a replica. The other slots of a stopped service stay empty.
///
/// # Errors
/// See [`stop_replica`].
pub fn start_replica(state: &State, env: &dyn Env, replica: &Replica) -> Result<Decision, ApiError> {
    let service = service_of(state, replica)?;
    let mut stopped = service.metadata.stopped_slots.clone();
    if is_stopped(service) {
        stopped = match service.spec.mode.slots() {
            Some(_) => service.spec.numbered_slots().collect(),
            None => state.replicas_of(service.id).map(|other| other.slot).collect(),
        };
    }
    let mut decision = empty(env);
    let exited = exited(state, service)
        .into_iter()
        .find(|other| other.slot == replica.slot);
    decision.transaction.ops.extend(exited.map(start_again));
    if stopped.remove(&replica.slot) || exited.is_some() || service.is_asleep() {
        write(
            state,
            &mut decision,
            vec![service],
            EventKind::Started,
            |service, now| {
                resume(service, now);
                service.metadata.stopped_slots.clone_from(&stopped);
            },
        );
    }
    Ok(decision)
}

/// Admits the removal of the replicas of a slot, which then stays empty. The one that locates the slot's data is kept.
///
/// # Errors
/// Fails as [`stop_replica`] does, and if one of them has not ended.
pub fn remove_replica(state: &State, env: &dyn Env, replica: &Replica) -> Result<Decision, ApiError> {
    let service = service_of(state, replica)?;
    let of_slot = || state.replicas_of(service.id).filter(|other| other.slot == replica.slot);
    if of_slot().any(|other| !other.observed.phase.is_terminal()) {
        let error = ApiError::conflict(replica.object(), "is running");
        return Err(error.hint("stop it first, or use --force"));
    }
    let has_data = |other: &&Replica| {
        let revision = state.revision_without_changes(other);
        other.observed.started_at.is_some()
            && revision.is_some_and(|record| record.spec.has_local_data() || record.spec.has_writable_copies())
    };
    let kept = of_slot().filter(has_data).max_by_key(|other| other.created_at);
    let mut decision = stop_slot(state, env, service, replica.slot);
    for other in of_slot() {
        let desired = match kept.is_some_and(|kept| kept.id == other.id) {
            true => Desired::Stop,
            false => other.allowed(Desired::Remove),
        };
        decision
            .transaction
            .ops
            .push(Stop::forced(other.id).into_op(desired, "removed by a user"));
    }
    if let Some(kept) = kept {
        edit_metadata(&mut decision, kept, |metadata| {
            let annotations = &mut metadata.annotations.set;
            annotations.insert(ANNOTATION_REMOVED.to_string(), "true".to_string());
        });
    }
    Ok(decision)
}

fn edit_metadata(decision: &mut Decision, replica: &Replica, edit: impl FnOnce(&mut ReplicaMetadata)) {
    let mut metadata = Box::new(replica.metadata().clone());
    let replica = replica.id;
    let version = metadata.version;
    edit(&mut metadata);
    let transaction = &mut decision.transaction;
    transaction
        .require
        .push(Precondition::MetadataUnchanged { replica, version });
    transaction.ops.push(Op::SetMetadata { replica, metadata });
}

fn service_of<'a>(state: &'a State, replica: &Replica) -> Result<&'a Service, ApiError> {
    let service = named(state, &replica.namespace, std::slice::from_ref(&replica.service_name))?[0];
    // A job that lacks a slot would complete without it.
    if service.spec.mode.is_job() && service.spec.mode.slots() != Some(1) {
        let error = ApiError::conflict(replica.object(), "is one of several replicas of a job");
        let hint = format!(
            "stop the job with `gantry compose -p {} stop {}`",
            service.namespace, service.name
        );
        return Err(error.hint(hint));
    }
    Ok(service)
}

fn stop_slot(state: &State, env: &dyn Env, service: &Service, slot: Slot) -> Decision {
    let mut decision = empty(env);
    let mut stopped = service.metadata.stopped_slots.clone();
    let spec = &service.spec;
    let is_wanted = slot.index().is_none() || spec.position_of(slot).is_some();
    if is_stopped(service) || !is_wanted || !stopped.insert(slot) {
        return decision;
    }
    let is_last = spec.mode.slots().is_some() && spec.numbered_slots().all(|own| stopped.contains(&own));
    let event = if is_last {
        EventKind::Stopped
    } else {
        EventKind::Updated
    };
    write(state, &mut decision, vec![service], event, |service, _| {
        if is_last {
            service.suspension = Some(Suspension::Stopped);
        } else {
            service.metadata.stopped_slots.clone_from(&stopped);
        }
    });
    releases::keep_failures(state, &service.namespace, &mut decision.transaction);
    decision
}

fn start_again(replica: &Replica) -> Op {
    Stop::forced(replica.id).into_op(Desired::Stop, "exited, and started again")
}

/// Makes the apply of `application` start those of its services that are stopped.
pub fn start_applied(state: &State, application: &Application, decision: &mut Decision) {
    start_named(state, &application.namespace, application.services.keys(), decision);
}

/// Makes a decision start those of the named services that are stopped.
pub(crate) fn start_named<'a>(
    state: &State,
    namespace: &Name,
    names: impl Iterator<Item = &'a Name>,
    decision: &mut Decision,
) {
    let stored = names.filter_map(|name| state.service_named(namespace, name));
    let stopped = with_runs(
        state,
        stored
            .filter(|service| has_stopped_slot(service) || service.is_undone())
            .collect(),
    );
    write(state, decision, stopped, EventKind::Started, resume);
}

/// Makes an apply start nothing: it creates its new services as stopped, and stops those that have exited.
pub fn stop_created(state: &State, decision: &mut Decision) {
    let is_down = |id: ServiceId| {
        let mut replicas = state.replicas_of(id);
        let has_exited = |replica: &Replica| {
            replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Completed | Phase::Failed)
        };
        state.service(id).is_none() || (replicas.any(has_exited) && !state.replicas_of(id).any(Replica::is_active))
    };
    for service in written(&mut decision.transaction).filter(|service| is_down(service.id) && !service.deleting) {
        service.suspension = Some(Suspension::Stopped);
    }
}

/// Sets the grace period of the replicas that a decision ends, and of the services among `names` that are already stopped or being
/// deleted. It shortens a drain in progress, but only zero affects a replica that has been signalled.
pub fn set_stop_timeout(
    state: &State,
    decision: &mut Decision,
    namespace: &Name,
    names: &[Name],
    seconds: Option<u32>,
) {
    let Some(seconds) = seconds else { return };
    let timeout = Some(DurationMs::secs(u64::from(seconds)));
    let transaction = &mut decision.transaction;
    let mut done = BTreeSet::new();
    for service in written(transaction).filter(|service| state.service(service.id).is_some()) {
        service.metadata.stop_timeout = timeout;
        done.insert(service.id);
    }
    for stored in names.iter().filter_map(|name| state.service_named(namespace, name)) {
        let is_ending = stored.deleting || is_stopped(stored);
        if is_ending && stored.metadata.stop_timeout != timeout && done.insert(stored.id) {
            transaction.require.push(unchanged(state, Key::Service(stored.id)));
            let mut service = stored.clone();
            service.metadata.stop_timeout = timeout;
            transaction.ops.push(Op::put(service));
        }
    }
}

fn is_stopped(service: &Service) -> bool {
    service.suspension == Some(Suspension::Stopped)
}

fn has_stopped_slot(service: &Service) -> bool {
    is_stopped(service) || !service.metadata.stopped_slots.is_empty()
}

/// Deadlines and the schedule of a cron job count from `now`.
fn resume(service: &mut Service, now: Timestamp) {
    if is_stopped(service) || service.is_asleep() {
        service.suspension = (!service.spec.depends_on.is_empty()).then_some(Suspension::Starting);
    }
    if service.is_undone() {
        service.metadata.annotations.remove(ANNOTATION_UNDONE);
    }
    if !service.metadata.stopped_slots.is_empty() {
        service.metadata.stopped_slots.clear();
    }
    service.updated_at = now;
    if service.spec.behavior.resume_restarts_deadline() && service.spec.mode.is_job() && service.job.ended.is_none() {
        service.job.started_at = service.job.started_at.and(Some(now));
        service.job.resumed_at = Some(now);
    }
    if let Some(rollout) = service.rollout.as_deref_mut().filter(|rollout| rollout.is_running()) {
        rollout.resumed_at = Some(now);
        // Time without replicas does not count towards the hold of a canary or blue-green stage.
        rollout.stage_reached_at = rollout.stage_reached_at.and(Some(now));
    }
}

fn empty(env: &dyn Env) -> Decision {
    Decision::from(Transaction::new(env.now(), Vec::new()))
}

fn named<'a>(state: &'a State, namespace: &Name, names: &[Name]) -> Result<Vec<&'a Service>, ApiError> {
    let find = |name: &Name| {
        let object = format!("service {namespace}/{name}");
        match state.service_named(namespace, name) {
            Some(service) if service.deleting => Err(ApiError::conflict(object, "is being deleted")),
            Some(service) => workload::reject_uncontrolled(service).map(|()| service),
            None => Err(ApiError::not_found(object, "does not exist")),
        }
    };
    let distinct: BTreeSet<&Name> = names.iter().collect();
    let services = distinct.into_iter().map(find).collect::<Result<_, _>>()?;
    Ok(with_runs(state, services))
}

/// Adds the unfinished runs of the cron jobs among `services`, which are in one namespace.
fn with_runs<'a>(state: &'a State, mut services: Vec<&'a Service>) -> Vec<&'a Service> {
    let Some(cron_job) = services.iter().copied().find(|service| service.spec.cron.is_some()) else {
        return services;
    };
    let ids: BTreeSet<ServiceId> = services.iter().map(|service| service.id).collect();
    let runs = state
        .services_in(&cron_job.namespace)
        .filter(|service| service.owner.is_some_and(|owner| ids.contains(&owner)) && !ids.contains(&service.id));
    services.extend(runs.filter(|run| !run.deleting && run.job.ended.is_none()));
    services
}

/// Returns the replicas that have exited and keep their slots from being filled again.
fn exited<'a>(state: &'a State, service: &'a Service) -> Vec<&'a Replica> {
    if service.spec.mode.is_job() {
        return Vec::new();
    }
    let mut replicas: Vec<&Replica> = state.replicas_of(service.id).collect();
    replicas.sort_by_key(|replica| (replica.created_at, replica.id));
    let latest: BTreeMap<Slot, &Replica> = replicas.into_iter().map(|replica| (replica.slot, replica)).collect();
    let repeats = !is_migration(state, service);
    let has_exited = |replica: &&Replica| {
        let phase = replica.observed.phase;
        replica.desired == Desired::Run && (phase == Phase::Failed || (phase == Phase::Completed && repeats))
    };
    latest.into_values().filter(has_exited).collect()
}

fn written(transaction: &mut Transaction) -> impl Iterator<Item = &mut Service> {
    transaction.ops.iter_mut().filter_map(Op::service_mut)
}

/// Edits stored services as part of a decision, which may already write them.
fn write(
    state: &State,
    decision: &mut Decision,
    services: Vec<&Service>,
    event: EventKind,
    edit: impl Fn(&mut Service, Timestamp),
) {
    if services.is_empty() {
        return;
    }
    let Decision { transaction, changes } = decision;
    let already: BTreeSet<ServiceId> = written(transaction).map(|service| service.id).collect();
    let positions = service_positions(changes);
    for &stored in &services {
        if !already.contains(&stored.id) {
            let mut service = stored.clone();
            service.set_spec(stored.spec.clone());
            transaction.require.push(unchanged(state, Key::Service(stored.id)));
            transaction.ops.push(Op::put(service));
        }
        let record = NewEvent::new(stored.reference(), event.clone(), "");
        transaction.ops.push(Op::Record(record));
        match positions.get(stored.name.as_str()) {
            Some(&position) => {
                changes[position].action = Action::Update;
                changes[position].details.push(ChangeDetail::note(event.to_string()));
            }
            None => changes.push(Change {
                details: vec![ChangeDetail::note(event.to_string())],
                ..Change::new(Action::Update, "service", &stored.name)
            }),
        }
    }
    let ids: BTreeSet<ServiceId> = services.iter().map(|service| service.id).collect();
    let now = transaction.at;
    for service in written(transaction).filter(|service| ids.contains(&service.id)) {
        edit(service, now);
    }
}
