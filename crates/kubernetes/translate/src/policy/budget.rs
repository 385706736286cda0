//! PodDisruptionBudgets. Each is a shared budget of the services that it selects. [`PodBudget`] counts it for its status and
//! for evictions.

use std::sync::Arc;

use gantry_kube_objects::json::parse_time;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{RelocationCause, Replica, Service};
use gantry_model::phase::Phase;
use gantry_model::spec::{Amount, ServiceSpec, SharedBudget};
use gantry_model::{DurationMs, ServiceId, Timestamp};
use gantry_scheduler::{BudgetStatus, Disruption, Disruptions, PodBudget, PodRefusal, Stop, StopRefusal, is_available};
use gantry_state::{Key, Object, Op, State};
use serde_json::{Value, json};

use super::{active, count, services};
use crate::{ObjectKey, Write, appearance, document, status_of};

const KIND: KubeKind = KubeKind::PodDisruptionBudget;

/// The type of the condition that is computed.
const CONDITION_ALLOWED: &str = "DisruptionAllowed";

/// How long an entry of `disruptedPods` counts against a budget, as in the disruption controller (`DeletionTimeout`).
const DISRUPTION_TIMEOUT: DurationMs = DurationMs::secs(120);

/// Sets the shared budgets, which drains and preemption respect: those that select the template, or a replica of `service`.
pub(super) fn configure(state: &State, namespace: &str, service: Option<ServiceId>, spec: &mut ServiceSpec) {
    let mut budgets = active(state, KIND, namespace);
    budgets.retain(|budget| selects_any(state, &selector(budget), service, spec));
    spec.placement.shared_budgets = budgets.iter().map(to_native).collect();
}

/// Updates the shared budgets of a job that has not ended. Unlike an update of its spec, this also works for the run of a cron job, and
/// does not make a cron job skip a run that is due. Fails if too many budgets select the job.
pub(super) fn reconfigure_job(write: &mut Write<'_>, job: &Service) -> Result<(), Status> {
    if job.spec.source.is_empty() || job.job.ended.is_some() {
        return Ok(());
    }
    let mut changed = job.clone();
    let spec = Arc::make_mut(&mut changed.spec);
    configure(write.state(), job.namespace.as_str(), Some(job.id), spec);
    if changed.spec == job.spec {
        return Ok(());
    }
    changed.spec.validate().map_err(|violations| {
        let (kind, name, _) = appearance::identity(job);
        status_of(
            ResourceType::named(kind),
            name.as_str(),
            &violations.into_error(job.object()),
        )
    })?;
    let mut ops = Vec::new();
    if let Some(mut revision) = write.state().revision_of(job.id, job.revision).cloned() {
        revision.spec = Arc::clone(&changed.spec);
        ops.push(Op::put(Object::Revision(revision)));
    }
    ops.push(Op::put(changed));
    write.depend_on(Key::Service(job.id));
    write.add_ops(ops)
}

/// Derives the budget of updates from the shared ones. With autoscaling, it is the one that holds at the minimum.
pub(super) fn limit_updates(spec: &mut ServiceSpec) {
    let replicas = spec
        .autoscale
        .as_ref()
        .map_or_else(|| spec.mode.slots().unwrap_or(0), |autoscale| autoscale.min);
    // A budget for single replicas does not apply to their successors.
    let selects_template = |budget: &&SharedBudget| {
        let selector = LabelSelector::parse(&budget.selector).unwrap_or_default();
        selector.matches(&spec.template.labels)
    };
    let budgets = spec.placement.shared_budgets.iter().filter(selects_template);
    let allowed = budgets.map(|budget| replicas.saturating_sub(budget.required(replicas)));
    spec.placement.max_unavailable = allowed.min().map(Amount::Count);
}

/// Returns what is stored of a written status: the pods whose eviction a client has announced, and conditions of other types.
pub(super) fn stored_status(budget: &Value) -> Value {
    let conditions = budget.items("status.conditions").iter();
    let conditions = conditions.filter(|condition| condition.text("type") != CONDITION_ALLOWED);
    let mut status = json!({});
    status.set_or_omit("disruptedPods", budget.at("status.disruptedPods").clone());
    status.set_or_omit("conditions", conditions.cloned().collect::<Value>());
    status
}

/// Counts the pods of a budget.
fn count_pods(state: &State, budget: &Value) -> PodBudget {
    let selector = selector(budget);
    let selected = services(state, budget.text("metadata.namespace")).filter(|service| {
        !service.deleting
            && service.spec.cron.is_none()
            && selects_any(state, &selector, Some(service.id), &service.spec)
    });
    PodBudget::new(state, to_native(budget), selected)
}

pub(super) fn status(state: &State, budget: &Value) -> Value {
    let counts = count_pods(state, budget).status();
    let allowed = counts.remaining();
    let generation = budget.at("metadata.generation");
    let (holds, reason) = if allowed > 0 {
        ("True", "SufficientPods")
    } else {
        ("False", "InsufficientPods")
    };
    let condition = json!({
        "type": CONDITION_ALLOWED, "status": holds, "observedGeneration": generation,
        "lastTransitionTime": budget.at("metadata.creationTimestamp"), "reason": reason, "message": "",
    });
    let mut conditions = vec![condition];
    conditions.extend_from_slice(budget.items("status.conditions"));
    let mut status = json!({
        "observedGeneration": generation, "disruptionsAllowed": allowed, "currentHealthy": counts.serving,
        "desiredHealthy": counts.required, "expectedPods": counts.wanted, "conditions": conditions,
    });
    status.set_or_omit("disruptedPods", budget.at("status.disruptedPods").clone());
    status
}

/// Finds the replica of a pod in the namespace of an eviction.
type PodLookup<'a> = &'a dyn Fn(&State, &str) -> Option<Replica>;

/// Why an eviction is not granted.
pub(crate) enum EvictionError {
    /// A budget forbids it for now, for this reason.
    Refused(String),
    /// Retrying does not help.
    Failed(Status),
}

/// Grants the eviction of a replica, and makes the write conflict with other evictions under the same budget.
pub(crate) fn request_eviction(
    write: &mut Write<'_>,
    replica: &Replica,
    pod_named: PodLookup<'_>,
) -> Result<Stop, EvictionError> {
    let state = write.state().clone();
    let Some(budget) = protecting_budget(&state, replica).map_err(EvictionError::Failed)? else {
        // A Compose service may have a budget of its own.
        return match Disruptions::default().request_stop(&state, replica, Disruption::Eviction) {
            // Its budget allows the eviction, which is only a request to hand over.
            Err(StopRefusal::Turn(_)) if replica.is_member() => Ok(Stop::forced(replica.id)),
            granted => granted.map_err(|refusal| EvictionError::Refused(refusal.to_string())),
        };
    };
    let key = ObjectKey::of(&budget);
    let pods = count_pods(&state, &budget);
    let announced = announced_evictions(write, &budget, replica, pod_named);
    let stop = pods
        .evict(&state, replica, announced)
        .map_err(|refusal| EvictionError::Refused(describe_refusal(refusal, &key.name, pods.status(), announced)))?;
    if let Some(stored) = document::stored(&state, ResourceType::named(KIND), &key)
        && is_available(&state, replica)
    {
        write.depend_on(Key::Resource(stored.key()));
        write
            .add_ops(vec![Op::put(stored.clone())])
            .map_err(EvictionError::Failed)?;
    }
    Ok(stop)
}

/// Returns the budget that selects a running pod, unless its eviction was granted before. Fails with 500, as Kubernetes does, if
/// there are several.
fn protecting_budget(state: &State, replica: &Replica) -> Result<Option<Value>, Status> {
    let is_pod = state
        .service(replica.service)
        .is_some_and(|service| !service.spec.source.is_empty());
    let is_running = replica.is_active() && replica.observed.phase == Phase::Running;
    let cause = replica.relocation().map(|relocation| relocation.request.cause);
    if !is_pod || !is_running || cause == Some(RelocationCause::Eviction) {
        return Ok(None);
    }
    let labels = state.replica_labels(replica);
    let mut budgets = active(state, KIND, replica.namespace.as_str());
    budgets.retain(|budget| selector(budget).matches(&labels));
    if budgets.len() <= 1 {
        return Ok(budgets.pop());
    }
    let names = Vec::from_iter(budgets.iter().map(|budget| budget.text("metadata.name"))).join(", ");
    let message =
        format!("the pod has more than one PodDisruptionBudget ({names}): change their selectors, or delete the pod");
    Err(Status::new(500, "InternalError", message))
}

/// Counts the other available pods that a client has recently added to `disruptedPods`.
fn announced_evictions(write: &Write<'_>, budget: &Value, replica: &Replica, pod_named: PodLookup<'_>) -> u32 {
    let state = write.state();
    let mut announced = 0;
    for (pod, since) in budget.string_map("status.disruptedPods") {
        let is_recent =
            parse_time(&since).is_some_and(|since| write.env.now().since(Timestamp(since)) < DISRUPTION_TIMEOUT);
        if is_recent
            && pod_named(state, &pod).is_some_and(|other| other.id != replica.id && is_available(state, &other))
        {
            announced += 1;
        }
    }
    announced
}

fn describe_refusal(refusal: PodRefusal, name: &str, counts: BudgetStatus, announced: u32) -> String {
    match refusal {
        PodRefusal::RelativeToJob => {
            format!("The disruption budget {name} allows no eviction from a Job unless minAvailable is a number")
        }
        PodRefusal::Exhausted if counts.wanted == 0 => {
            format!("The disruption budget {name} selects no workload, so minAvailable must be a number")
        }
        PodRefusal::Exhausted => format!(
            "The disruption budget {name} needs {} healthy pods and has {} currently",
            counts.required,
            counts.serving.saturating_sub(announced)
        ),
    }
}

fn selector(budget: &Value) -> LabelSelector {
    LabelSelector::from_json(budget.at("spec.selector")).unwrap_or(LabelSelector::NOTHING)
}

/// Whether a selector matches the pod template of `spec`, or an active replica of `service` whose labels differ from its template.
fn selects_any(state: &State, selector: &LabelSelector, service: Option<ServiceId>, spec: &ServiceSpec) -> bool {
    let mut relabeled = service.into_iter().flat_map(|id| state.individual_replicas_of(id));
    let is_selected = |replica: &Replica| replica.is_active() && selector.matches(&state.replica_labels(replica));
    !spec.source.is_empty() && (selector.matches(&spec.template.labels) || relabeled.any(is_selected))
}

fn to_native(budget: &Value) -> SharedBudget {
    let amount = |path: &str| match budget.at(path).as_str() {
        Some(text) => text.strip_suffix('%')?.parse().ok().map(Amount::Percent),
        None => count(budget.at(path)).map(Amount::Count),
    };
    SharedBudget {
        name: budget.text("metadata.name").to_string(),
        selector: selector(budget).to_string(),
        min_available: amount("spec.minAvailable"),
        max_unavailable: amount("spec.maxUnavailable"),
        always_evicts_unready: budget.text("spec.unhealthyPodEvictionPolicy") == "AlwaysAllow",
    }
}
