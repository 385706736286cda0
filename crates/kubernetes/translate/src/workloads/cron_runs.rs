//! The Jobs of a CronJob. The leader starts them, so they have no document: what clients write is stored with their services.

use std::sync::Arc;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::object::{RevisionRecord, Service, Suspension};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Key, Object, Op};
use serde_json::Value;

use super::job_spec::{LABEL_JOB, is_suspended, run_labels};
use super::job_status;
use super::spec::Workload;
use crate::{Write, status_of};

const ANNOTATION_SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The fields that a run gets from its CronJob for good.
const FIXED: [&str; 6] = [
    "metadata.ownerReferences",
    "metadata.finalizers",
    "spec.completions",
    "spec.template",
    "spec.selector",
    "spec.managedBy",
];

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
}

/// Whether a service is the run of a CronJob, and not of a Compose file's cron job.
pub(super) fn is_writable(service: &Service) -> bool {
    service.is_cron_run() && !service.spec.source.is_empty()
}

/// Stores the labels, annotations and limits of a run, and suspends or resumes it.
pub(super) fn update(
    write: &mut Write<'_>,
    resource: &ResourceType,
    run: &Service,
    old: &Value,
    new: &Value,
) -> Result<(), Status> {
    let name = run.name.as_str();
    if let Some(field) = FIXED.into_iter().find(|field| old.at(field) != new.at(field)) {
        let why =
            format!("{field} cannot be changed in the Job of a CronJob: change the CronJob, or create a Job from it");
        return Err(Status::forbidden(resource, name, why));
    }
    let workload = Workload {
        resource,
        object: new,
        namespace: &run.namespace,
        service_name: &run.name,
        existing: Some(run),
    };
    let mut spec = ServiceSpec::clone(&run.spec);
    workload.set_job_limits("spec", &mut spec)?;
    if spec.mode.slots() > run.spec.mode.slots() {
        let why = "without completions, the parallelism of the Job of a CronJob cannot be raised: change the CronJob";
        return Err(Status::forbidden(resource, name, why));
    }
    spec.labels = run_labels(new);
    spec.validate()
        .map_err(|found| status_of(resource, name, &found.into_error(run.object())))?;
    let mut updated = run.clone();
    updated.set_spec(Arc::new(spec));
    let now = write.env.now();
    if run.suspension.is_some() && !is_suspended(new) && run.job.ended.is_none() {
        updated.job.started_at = run.job.started_at.and(Some(now));
        updated.job.resumed_at = Some(now);
    }
    updated.suspension = is_suspended(new).then_some(Suspension::Stopped);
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

/// Lets the runs of a CronJob outlive it.
pub(super) fn orphan(write: &mut Write<'_>, cron_job: &Service) -> Result<(), Status> {
    let runs: Vec<Service> = job_status::runs(write.state(), cron_job).cloned().collect();
    for mut run in runs {
        run.owner = None;
        write.depend_on(Key::Service(run.id));
        write.add_ops(vec![Op::put(run)])?;
    }
    Ok(())
}
