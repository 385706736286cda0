//! `--wait` for Kubernetes objects: polls their statuses, since not every object has a service.

use std::collections::VecDeque;
use std::time::Duration;

use gantry_apply::kubernetes::{Object, WORKLOADS};
use gantry_client::{Client, KubernetesRequest};
use gantry_kube_objects::Json as _;
use gantry_kube_objects::KubeKind;
use gantry_model::{ApiError, ErrorCode};
use serde_json::Value;

use crate::failure::Outcome;
use crate::workflows::report::{Failed, Incident};
use crate::workflows::wait::WaitArgs;
use crate::workflows::wait::engine::{self, End, Subject, Verdict};

/// The time between two reads of a status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The workloads are rolled out, and the jobs are complete.
    Ready,
    /// The objects no longer exist.
    Deleted,
}

enum Progress {
    Done,
    Pending(String),
    Failed(String),
}

/// Waits, if the arguments request it, until the objects reach the goal.
///
/// # Errors
/// Fails if a workload fails, a status cannot be read, or the timeout expires.
pub async fn until(client: &Client, args: &WaitArgs, objects: &[Object], goal: Goal) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    let awaited = objects
        .iter()
        .filter(|object| goal == Goal::Deleted || WORKLOADS.contains(&object.built_in_kind()));
    let mut wait = Wait {
        client,
        goal,
        remaining: awaited.collect(),
        reason: None,
    };
    let end = engine::run(&mut wait, Some(args.timeout)).await?;
    let reason = wait.reason.unwrap_or_else(|| "no status yet".to_string());
    let (object, code, reason) = match (end, wait.remaining.pop_front()) {
        (End::Reached, _) | (_, None) => return Ok(()),
        (End::Failed, Some(object)) => (object, ErrorCode::Conflict, reason),
        (End::TimedOut, Some(object)) => (object, ErrorCode::Timeout, format!("{reason} after {}", args.timeout)),
    };
    if goal == Goal::Ready
        && let Some(incident) = incident(client, object, &reason).await
    {
        return Err(incident.report(client).await);
    }
    let hint = format!("see `gantry events -n {}`", object.namespace);
    Err(ApiError::new(code, object.title(), reason).hint(hint).into())
}

/// A wait for one object after the other.
struct Wait<'a> {
    client: &'a Client,
    goal: Goal,
    remaining: VecDeque<&'a Object>,
    /// Why the first remaining object is not at the goal, once it has been read.
    reason: Option<String>,
}

impl Subject for Wait<'_> {
    async fn check(&mut self) -> Result<Verdict, ApiError> {
        while let Some(object) = self.remaining.front() {
            match poll(self.client, object, self.goal).await? {
                Progress::Done => {
                    self.remaining.pop_front();
                    self.reason = None;
                }
                Progress::Pending(reason) => {
                    self.reason = Some(reason);
                    return Ok(Verdict::Pending);
                }
                Progress::Failed(reason) => {
                    self.reason = Some(reason);
                    return Ok(Verdict::Failed);
                }
            }
        }
        Ok(Verdict::Reached)
    }

    async fn changed(&mut self) -> Result<(), ApiError> {
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn probe(&self) -> Result<(), ApiError> {
        self.client.who_am_i().await.map(drop)
    }
}

/// Returns the failure of the service that runs a workload, if it has one.
async fn incident(client: &Client, object: &Object, reason: &str) -> Option<Incident> {
    let services = client.services(&object.namespace).await.ok()?;
    let service = services.into_iter().find(|service| {
        // A service gets another name if its workload's is taken.
        let mut owners = service.metadata.owners.iter();
        let has_name =
            service.name.as_str() == object.name() || owners.any(|owner| owner.name.as_str() == object.name());
        has_name
            && (object.built_in_kind() == KubeKind::Pod
                || service.spec.mode.is_job() == (object.built_in_kind() == KubeKind::Job))
    })?;
    let failed = Failed {
        revision: service.revision,
        reason: reason.to_string(),
    };
    Some(Incident {
        namespace: object.namespace.clone(),
        failed: [(service.name, failed)].into(),
        ..Incident::default()
    })
}

async fn poll(client: &Client, object: &Object, goal: Goal) -> Result<Progress, ApiError> {
    let response = client.kubernetes(KubernetesRequest::Get(&object.path())).await?;
    Ok(match (goal, response.code) {
        (Goal::Deleted, 404) => Progress::Done,
        (Goal::Deleted, 200) => Progress::Pending("still exists".to_string()),
        (Goal::Ready, 200) => progress(&response.body),
        _ => Progress::Failed(response.body.text("message").to_string()),
    })
}

fn progress(live: &Value) -> Progress {
    let condition = |kind: &str, status: &str| {
        let mut all = live.items("status.conditions").iter();
        all.find(|condition| condition.text("type") == kind && condition.text("status") == status)
    };
    let failure = condition("Failed", "True").or_else(|| condition("Progressing", "False"));
    let count = |path: &str| live.integer(path).unwrap_or_default();
    let is_observed = count("status.observedGeneration") >= count("metadata.generation");
    match (live.kind(), live.text("status.phase"), failure) {
        (kind, _, Some(failure)) if is_observed || kind == KubeKind::Job => {
            Progress::Failed(failure.text("message").to_string())
        }
        (KubeKind::Job, ..) if condition("Complete", "True").is_some() => Progress::Done,
        (KubeKind::Job, ..) => Progress::Pending("not complete".to_string()),
        (KubeKind::Pod, "Failed", _) => Progress::Failed("the pod failed".to_string()),
        (KubeKind::Pod, phase, _) if phase == "Succeeded" || condition("Ready", "True").is_some() => Progress::Done,
        (KubeKind::Pod, ..) => Progress::Pending("not ready".to_string()),
        _ if !is_observed => Progress::Pending("the rollout has not started".to_string()),
        _ => rollout(live),
    }
}

fn rollout(live: &Value) -> Progress {
    let count = |path: &str| live.integer(path).unwrap_or_default();
    let (desired, current, available, updated) = match live.kind() {
        KubeKind::DaemonSet => (
            count("status.desiredNumberScheduled"),
            count("status.currentNumberScheduled"),
            count("status.numberAvailable"),
            count("status.updatedNumberScheduled"),
        ),
        _ => (
            count("spec.replicas"),
            count("status.replicas"),
            count("status.availableReplicas"),
            count("status.updatedReplicas"),
        ),
    };
    let replaces_pods = live.has("spec.strategy") || live.text("spec.updateStrategy.type") == "RollingUpdate";
    let outdated = desired - count("spec.updateStrategy.rollingUpdate.partition") - updated;
    if replaces_pods && outdated > 0 {
        Progress::Pending(format!("{updated} of {desired} pods updated"))
    } else if available < desired {
        Progress::Pending(format!("{available} of {desired} pods available"))
    } else if current > desired {
        Progress::Pending(format!("{current} pods instead of {desired}"))
    } else {
        Progress::Done
    }
}
