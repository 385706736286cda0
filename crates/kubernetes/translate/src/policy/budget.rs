//! PodDisruptionBudgets. Each is a shared budget of the services that it selects. An eviction checks its status, which also counts
//! DaemonSets.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_kube_objects::json::parse_time;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::{Amount, Mode, ServiceSpec, SharedBudget};
use gantry_model::{DurationMs, ServiceId, Timestamp};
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

/// Whether a budget refers to the counts that workloads want. Nothing states that count for a Job, or for pods without a workload.
fn is_relative(budget: &Value) -> bool {
    let has_limit = budget.has("spec.maxUnavailable") || budget.has("spec.minAvailable");
    has_limit && to_native(budget).is_relative()
}

fn is_job(service: &Service) -> bool {
    service.spec.mode.is_job() && service.metadata.single_replica.is_none()
}

pub(super) fn status(state: &State, budget: &Value) -> Value {
    let is_relative = is_relative(budget);
    let mut expected = 0_u32;
    let mut healthy = 0_u32;
    let selector = selector(budget);
    let is_selected = |service: &&Service| {
        !service.deleting
            && service.spec.cron.is_none()
            && (!is_relative || !is_job(service))
            && selects_any(state, &selector, Some(service.id), &service.spec)
    };
    for service in services(state, budget.text("metadata.namespace")).filter(is_selected) {
        let number = |is_counted: &dyn Fn(&Replica) -> bool| {
            let counted = state.replicas_of(service.id).filter(|replica| is_counted(replica));
            let counted = counted.filter(|replica| selector.matches(&state.replica_labels(replica)));
            // A pod and its successor count once, because the old one stops without consulting the budget.
            let slots: BTreeSet<Slot> = counted.map(|replica| replica.slot).collect();
            u32::try_from(slots.len()).unwrap_or(u32::MAX)
        };
        expected = expected.saturating_add(match service.spec.mode {
            _ if is_relative
                && service
                    .metadata
                    .single_replica
                    .as_ref()
                    .is_some_and(|single| single.is_adoptable) =>
            {
                0
            }
            Mode::Replicated { .. } => state.selected_slots(service, &selector),
            Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => number(&Replica::is_active),
        });
        healthy = healthy.saturating_add(number(&|replica| is_healthy(state, replica)));
    }
    let desired = to_native(budget).required(expected);
    let allowed = if expected == 0 {
        0
    } else {
        healthy.saturating_sub(desired)
    };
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
        "observedGeneration": generation, "disruptionsAllowed": allowed, "currentHealthy": healthy, "desiredHealthy": desired,
        "expectedPods": expected, "conditions": conditions,
    });
    status.set_or_omit("disruptedPods", budget.at("status.disruptedPods").clone());
    status
}

/// Returns why a replica cannot be evicted now. Otherwise, makes the write conflict with other evictions under the same budget.
/// `pod_named` finds the replica of a pod in its namespace. Fails with 500, as Kubernetes does, if several budgets select the replica.
pub(crate) fn eviction_blocker(
    write: &mut Write<'_>,
    replica: &Replica,
    pod_named: &dyn Fn(&State, &str) -> Option<Replica>,
) -> Result<Option<String>, Status> {
    let state = write.state().clone();
    let service = state
        .service(replica.service)
        .filter(|service| !service.spec.source.is_empty());
    if service.is_none() {
        return Ok(gantry_reconcile::eviction_blocker(&state, replica));
    }
    if !replica.is_active() || replica.observed.phase != Phase::Running || replica.relocation_reason().is_some() {
        return Ok(None);
    }
    let labels = state.replica_labels(replica);
    let mut budgets = active(&state, KIND, replica.namespace.as_str());
    budgets.retain(|budget| selector(budget).matches(&labels));
    let budget = match budgets.as_slice() {
        [] => return Ok(None),
        [budget] => budget,
        several => {
            let names = Vec::from_iter(several.iter().map(|budget| budget.text("metadata.name"))).join(", ");
            let message = format!(
                "the pod has more than one PodDisruptionBudget ({names}): change their selectors, or delete the pod"
            );
            return Err(Status::new(500, "InternalError", message));
        }
    };
    let status = status(&state, budget);
    let [allowed, current, desired] =
        ["disruptionsAllowed", "currentHealthy", "desiredHealthy"].map(|field| status.integer(field).unwrap_or(0));
    let is_always_allowed = to_native(budget).always_evicts_unready;
    let is_uncounted = is_relative(budget) && service.is_some_and(is_job);
    if !is_healthy(&state, replica) && (is_always_allowed || (current >= desired && desired > 0 && !is_uncounted)) {
        return Ok(None);
    }
    if is_uncounted {
        let name = budget.text("metadata.name");
        return Ok(Some(format!(
            "The disruption budget {name} allows no eviction from a Job unless minAvailable is a number"
        )));
    }
    let is_announced = |(pod, since): &(String, String)| {
        parse_time(since).is_some_and(|since| write.env.now().since(Timestamp(since)) < DISRUPTION_TIMEOUT)
            && pod_named(&state, pod).is_some_and(|other| other.id != replica.id && is_healthy(&state, &other))
    };
    let announced = budget
        .string_map("status.disruptedPods")
        .into_iter()
        .filter(is_announced)
        .count();
    let announced = i64::try_from(announced).unwrap_or(i64::MAX);
    let key = ObjectKey::of(budget);
    if allowed <= announced {
        let name = &key.name;
        return Ok(Some(match status.integer("expectedPods") {
            Some(0) => format!("The disruption budget {name} selects no workload, so minAvailable must be a number"),
            _ => format!(
                "The disruption budget {name} needs {desired} healthy pods and has {} currently",
                current - announced
            ),
        }));
    }
    if let Some(stored) = document::stored(&state, ResourceType::named(KIND), &key) {
        write.depend_on(Key::Resource(stored.key()));
        write.add_ops(vec![Op::put(stored.clone())])?;
    }
    Ok(None)
}

fn is_healthy(state: &State, replica: &Replica) -> bool {
    replica.is_endpoint()
        && replica.relocation_reason().is_none()
        && replica.node.is_some_and(|node| state.is_ready(node))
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
