//! Applies the history limits of a CronJob that controls submitted Jobs, as from `kubectl create job --from`.
//!
//! The reconciler counts only scheduled runs. Each run that it deletes is also beyond the limits here, so the two never disagree.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::Uid;
use gantry_model::object::Service;
use gantry_state::{Change, Key, State};

use super::batch::Batch;
use super::changes::{self, JOBS};
use super::controller::{Definition, Reconciler};
use crate::appearance::{identity, service_of};
use crate::{DeleteOptions, ObjectKey, Propagation, Write, document, uid, verbs};

/// The service account in `kube-system` that deletes such Jobs in Kubernetes.
const CONTROLLER: &str = "cronjob-controller";

pub(super) const JOB_HISTORIES: Definition = Definition::new::<JobHistories>("job-histories", |change| {
    JOBS.contains(&change.key) || changes::is_of_service(change, |service| service.spec.mode.is_job())
})
.polled_slowly();

#[derive(Default)]
struct JobHistories;

fn is_cron_job(service: &Service) -> bool {
    service.spec.cron.is_some()
}

impl Reconciler for JobHistories {
    fn list(&mut self, state: &State) -> Vec<Key> {
        changes::services_where(state, is_cron_job)
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        changes::services_near(state, changes, JOBS, is_cron_job)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let state = batch.state;
        let Some(cron_job) = changes::service(state, key).filter(|service| is_cron_job(service)) else {
            return;
        };
        let (_, _, owner) = identity(cron_job);
        let submitted = Vec::from_iter(
            state
                .owned_by(owner)
                .filter_map(|key| controlled_job(state, key, owner)),
        );
        if submitted.is_empty() {
            return;
        }
        // The end of any of its jobs can make another one surplus.
        batch.wait();
        for job in surplus(state, cron_job, submitted) {
            batch.add_deletion(&Key::Service(job.id), CONTROLLER, |write| delete(write, job));
        }
    }
}

/// Returns the services of the oldest finished Jobs beyond the limits, among the submitted `jobs` and the scheduled runs.
fn surplus<'a>(state: &'a State, cron_job: &'a Service, mut jobs: Vec<&'a Service>) -> Vec<&'a Service> {
    let Some(cron) = &cron_job.spec.cron else {
        return Vec::new();
    };
    jobs.extend(
        state
            .services_in(&cron_job.namespace)
            .filter(|run| run.owner == Some(cron_job.id)),
    );
    jobs.retain(|job| !job.deleting && job.metadata.deleted_at.is_none());
    jobs.sort_by_key(|job| (job.created_at, job.id));
    let mut surplus = Vec::new();
    for (has_failed, kept) in [(false, cron.history_succeeded), (true, cron.history_failed)] {
        let is_alike = |run: &&Service| {
            run.job
                .ended
                .as_ref()
                .is_some_and(|end| end.failure.is_some() == has_failed)
        };
        surplus.extend(jobs.iter().copied().rev().filter(is_alike).skip(kept as usize));
    }
    surplus
}

/// Returns the service of a stored Job that has `owner` as its controller, and is not being deleted.
fn controlled_job<'a>(state: &'a State, key: &Key, owner: Uid) -> Option<&'a Service> {
    let resource = ResourceType::named(KubeKind::Job);
    let name = document::entry_of(resource, key)?.key;
    let stored = document::stored(state, resource, &name).filter(|stored| stored.metadata.deleted_at.is_none())?;
    let job = document::value_of(resource, stored);
    let controller = job
        .items("metadata.ownerReferences")
        .iter()
        .find(|reference| reference.is_true("controller"))?;
    service_of(state, resource, &name).filter(|_| uid::parse(controller.text("uid")) == Some(owner))
}

/// Deletes the Job of a service with its pods, as a client would.
fn delete(write: &mut Write<'_>, service: &Service) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Job);
    let (_, name, _) = identity(service);
    let key = ObjectKey::new(service.namespace.as_str(), name.as_str());
    let Some(job) = verbs::get(write.state(), resource, &key) else {
        return Ok(());
    };
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        ..DeleteOptions::default()
    };
    verbs::handler_of(resource).delete(write, resource, &job.value, &options)
}
