//! The Jobs of a CronJob. The leader starts them, so they have no document: what clients write is stored with their services.

use std::sync::Arc;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::owners;
use gantry_model::event::EventKind;
use gantry_model::limits::CLUSTER_REPLICAS_MAX;
use gantry_model::object::{JobEndReason, JobOutcome, RevisionRecord, Service, Suspension};
use gantry_model::resource::{ObjectMeta, OwnerReference};
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, Timestamp};
use gantry_state::{Key, NewEvent, Object, Op, State};
use serde_json::Value;

use super::job_spec::{LABEL_JOB, is_managed_elsewhere, is_suspended, run_labels};
use super::spec::Workload;
use super::{job_status, object_of, written_status};
use crate::{Write, document, status_of, uid};

const ANNOTATION_SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

const OWNERS: &str = "metadata.ownerReferences";

/// Adds what a run has from the template of its CronJob, and from later writes, to the view of its service.
pub(super) fn show(job: &mut Value, service: &Service) {
    // A Compose file can have any label, and a malformed spec would break the lists of all clients.
    let stored = service.spec.labels.get(LABEL_JOB).filter(|_| is_writable(service));
    let Some(stored) = stored.and_then(|text| serde_json::from_str::<Value>(text).ok()) else {
        return;
    };
    let mut labels = job.string_map("metadata.labels");
    labels.remove(LABEL_JOB);
    job.set_or_omit("metadata.labels", from_string_map(&labels));
    let mut annotations = job.string_map("metadata.annotations");
    annotations.extend(stored.string_map("annotations"));
    annotations.extend(
        service
            .job
            .scheduled_at
            .map(|at| (ANNOTATION_SCHEDULED.to_string(), format_time(at.0))),
    );
    job.set_or_omit("metadata.annotations", from_string_map(&annotations));
    let mut spec = stored.at("spec").clone();
    for field in ["selector", "template"] {
        spec.set(field, job.at("spec").at(field).clone());
    }
    job.set("spec", spec);
    job.set_or_omit("status", stored.at("status").clone());
    if let Some(deleted_at) = service.metadata.deleted_at {
        job.set("metadata.deletionTimestamp", format_time(deleted_at.0));
    }
    // The garbage collector removes the owners that are gone.
    let is_kept = |owner: &&Value| {
        uid::parse(owner.text("uid")).is_none_or(|uid| service.metadata.owners.iter().any(|tracked| tracked.uid == uid))
    };
    let mut owners = job.items(OWNERS).to_vec();
    owners.extend(stored.items("owners").iter().filter(is_kept).cloned());
    job.set_or_omit(OWNERS, owners);
}

/// Whether a service is the run of a CronJob, and not of a Compose file's cron job.
pub(super) fn is_writable(service: &Service) -> bool {
    service.is_cron_run() && !service.spec.source.is_empty()
}

/// Stores the metadata, template, limits and written status of a run, and suspends or resumes it.
pub(super) fn update(
    write: &mut Write<'_>,
    resource: &ResourceType,
    run: &Service,
    old: &Value,
    new: &Value,
) -> Result<(), Status> {
    let name = run.name.as_str();
    let workload = Workload {
        resource,
        object: new,
        namespace: &run.namespace,
        service_name: &run.name,
        existing: Some(run),
    };
    let mut spec = ServiceSpec::clone(&run.spec);
    if old.at("spec.template") != new.at("spec.template") {
        set_template(write, &workload, &mut spec)?;
    }
    workload.set_job_limits("spec", &mut spec)?;
    let counts = write.state().counts();
    if counts
        .replicas_for(spec.mode)
        .saturating_sub(counts.replicas_for(run.spec.mode))
        > counts.replicas_available()
    {
        let why = format!("the cluster would exceed its limit of {CLUSTER_REPLICAS_MAX} replicas");
        return Err(Status::forbidden(resource, name, why));
    }
    let mut updated = run.clone();
    let mut stored = match is_managed_elsewhere(new) {
        true => new.clone(),
        false => written_status::to_document(new),
    };
    stored.set_or_omit(OWNERS, set_owners(write.state(), &mut updated, new));
    updated.metadata.finalizers = new.strings("metadata.finalizers");
    check_metadata(write.state(), run, &updated).map_err(|error| status_of(resource, name, &error))?;
    spec.labels = run_labels(&stored);
    spec.validate()
        .map_err(|found| status_of(resource, name, &found.into_error(run.object())))?;
    if old.at("spec") == new.at("spec") {
        updated.spec = Arc::new(spec);
    } else {
        updated.set_spec(Arc::new(spec));
    }
    let now = write.env.now();
    let is_idle = is_suspended(new) || is_managed_elsewhere(new);
    if run.suspension.is_some() && !is_idle && run.job.ended.is_none() {
        updated.job.started_at = run.job.started_at.and(Some(now));
        updated.job.resumed_at = Some(now);
    }
    if is_managed_elsewhere(new) && run.job.ended.is_none() {
        updated.job.ended = reported_outcome(new, now).map(Box::new);
    }
    updated.suspension = is_idle.then_some(Suspension::Stopped);
    updated.updated_at = now;
    let revision = write
        .state()
        .revision_of(run.id, run.revision)
        .map(|record| RevisionRecord {
            spec: Arc::clone(&updated.spec),
            ..record.clone()
        });
    let revision = revision.map(|record| Op::put(Object::Revision(record)));
    write.depend_on(Key::Service(run.id));
    write.add_ops(revision.into_iter().chain([Op::put(updated)]).collect())
}

/// Translates the metadata and placement of a template again, which can change until a suspended Job first starts. Its images stay pinned.
fn set_template(write: &mut Write<'_>, job: &Workload<'_>, spec: &mut ServiceSpec) -> Result<(), Status> {
    let refused = |why: &str| Status::forbidden(job.resource, job.name(), why);
    let has_pods = job
        .existing
        .is_some_and(|run| write.state().replicas_of(run.id).next().is_some());
    let naming = spec.template.identity.naming.clone().filter(|_| !has_pods);
    let naming = naming.ok_or_else(|| refused("its template cannot change, because it has pods"))?;
    let mut changed = job.pods(write, job.object.at("spec.template"), "spec.template.spec", naming)?;
    for (image, digest) in changed.images_mut() {
        let pinned = spec.images().find(|(known, _)| **known == *image);
        let (_, pinned) = pinned.ok_or_else(|| refused("a webhook has given it an image that its CronJob lacks"))?;
        digest.clone_from(pinned);
    }
    changed.placement.file_shares.clone_from(&spec.placement.file_shares);
    changed
        .placement
        .attached_volumes
        .clone_from(&spec.placement.attached_volumes);
    spec.template = changed.template;
    spec.placement = changed.placement;
    spec.source = changed.source;
    Ok(())
}

/// Gives a run the owners of its Job, and returns the references to those other than its CronJob.
fn set_owners(state: &State, run: &mut Service, job: &Value) -> Vec<Value> {
    let cron_job = run.owner.and_then(|id| state.service(id));
    let own_uid = cron_job.map(|cron_job| object_of(state, cron_job).2);
    let mut others = job.items(OWNERS).to_vec();
    others.retain(|owner| own_uid.as_deref() != Some(owner.text("uid")));
    let cron_job = cron_job.filter(|_| others.len() < job.items(OWNERS).len());
    let track = |owner| document::track_owner(state, Some(&run.namespace), owner);
    let mut tracked: Vec<OwnerReference> = others.iter().filter_map(track).collect();
    // The garbage collector would otherwise delete the run with the last of the others.
    if !tracked.is_empty() {
        tracked.extend(cron_job.map(Service::owner_reference));
    }
    run.owner = cron_job.map(|cron_job| cron_job.id);
    run.metadata.owners = tracked;
    others
}

/// Checks the owners and finalizers of a run. Its labels are checked with its spec.
fn check_metadata(state: &State, run: &Service, updated: &Service) -> Result<(), ApiError> {
    let [before, after] = [run, updated].map(|version| ObjectMeta {
        labels: Default::default(),
        ..version.object_meta()
    });
    after.validate().map_err(|found| found.into_error(run.object()))?;
    owners::check(state, &run.object(), Some(&before), &after)
}

/// Returns the outcome that another controller has written to the status of a Job.
fn reported_outcome(job: &Value, now: Timestamp) -> Option<JobOutcome> {
    let mut conditions = job.items("status.conditions").iter();
    let end = conditions.find(|condition| {
        matches!(condition.text("type"), "Complete" | "Failed") && condition.text("status") == "True"
    })?;
    Some(JobOutcome {
        at: now,
        reason: JobEndReason::default(),
        failure: (end.text("type") == "Failed").then(|| "its controller has reported a failure".to_string()),
        stopped_at: Some(now),
    })
}

/// Records for its CronJob that a run is deleted, unless it has finished.
pub(super) fn report_deletion(write: &mut Write<'_>, run: &Service) -> Result<(), Status> {
    let cron_job = run.owner.and_then(|id| write.state().service(id));
    let Some(cron_job) = cron_job.filter(|_| run.job.ended.is_none() && !run.deleting) else {
        return Ok(());
    };
    let message = format!("{} was deleted before it finished", run.name);
    let event = NewEvent::new(cron_job.reference(), EventKind::RunDeleted, message);
    write.add_ops(vec![Op::Record(event)])
}

/// Marks a run that has finalizers as deleted. It continues until the reconciler finds that they are gone.
pub(super) fn mark_deleted(write: &mut Write<'_>, run: &Service) -> Result<(), Status> {
    let mut run = run.clone();
    run.metadata.deleted_at.get_or_insert(write.env.now());
    write.depend_on(Key::Service(run.id));
    write.add_ops(vec![Op::put(run)])
}

/// Lets the runs of a CronJob outlive it.
pub(super) fn orphan(write: &mut Write<'_>, cron_job: &Service) -> Result<(), Status> {
    let runs: Vec<Service> = job_status::runs(write.state(), cron_job).cloned().collect();
    for mut run in runs {
        run.owner = None;
        run.metadata.owners.retain(|owner| owner.uid.0 != cron_job.id.0);
        write.depend_on(Key::Service(run.id));
        write.add_ops(vec![Op::put(run)])?;
    }
    Ok(())
}
