//! PodDisruptionBudgets. A native budget belongs to one service, whereas these can span several, so an eviction checks their status.

use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::object::{Replica, Service};
use gantry_model::spec::{Amount, ServiceSpec};
use gantry_state::{Key, Op, State};
use serde_json::{Value, json};

use super::{active, count, services};
use crate::{ObjectKey, Write, document};

const KIND: &str = "PodDisruptionBudget";

/// Sets the native budget, which drains and preemption respect. With autoscaling, it is the one that holds at the minimum.
pub(super) fn configure(state: &State, namespace: &str, spec: &mut ServiceSpec) {
    let replicas = spec
        .autoscale
        .as_ref()
        .map_or_else(|| spec.mode.slots().unwrap_or(0), |one| one.min);
    let budgets = active(state, KIND, namespace);
    let own = budgets.iter().filter(|budget| selects(budget, spec));
    let allowed = own
        .map(|budget| replicas.saturating_sub(desired(budget, replicas)))
        .min();
    spec.placement.max_unavailable = allowed.map(Amount::Count);
}

pub(super) fn status(state: &State, budget: &Value) -> Value {
    let (mut expected, mut healthy) = (0_u32, 0_u32);
    let is_selected = |one: &&Service| !one.deleting && one.spec.cron.is_none() && selects(budget, &one.spec);
    for service in services(state, budget.text("metadata.namespace")).filter(is_selected) {
        let number = |is_counted: &dyn Fn(&Replica) -> bool| {
            let counted = state.replicas_of(service.id).filter(|one| is_counted(one));
            u32::try_from(counted.count()).unwrap_or(u32::MAX)
        };
        let slots = service.spec.mode.slots().filter(|_| !service.spec.mode.is_job());
        expected = expected.saturating_add(slots.unwrap_or_else(|| number(&Replica::is_active)));
        healthy = healthy.saturating_add(number(&|one| is_healthy(state, one)));
    }
    let desired = desired(budget, expected);
    let (allowed, generation) = (healthy.saturating_sub(desired), budget.at("metadata.generation"));
    let (holds, reason) = if allowed > 0 {
        ("True", "SufficientPods")
    } else {
        ("False", "InsufficientPods")
    };
    let condition = json!({
        "type": "DisruptionAllowed", "status": holds, "observedGeneration": generation,
        "lastTransitionTime": budget.at("metadata.creationTimestamp"), "reason": reason, "message": "",
    });
    json!({
        "observedGeneration": generation, "disruptionsAllowed": allowed, "currentHealthy": healthy, "desiredHealthy": desired,
        "expectedPods": expected, "conditions": [condition],
    })
}

/// Returns why a replica cannot be evicted now. Otherwise, makes the write conflict with other evictions under the same budgets.
pub(crate) fn eviction_blocker(write: &mut Write<'_>, replica: &Replica) -> Result<Option<String>, Status> {
    let state = write.state().clone();
    let service = state
        .service(replica.service)
        .filter(|one| one.spec.template.pod.is_some());
    let Some(service) = service else {
        return Ok(gantry_reconcile::eviction_blocker(&state, replica));
    };
    let budgets = active(&state, KIND, replica.namespace.as_str());
    for budget in budgets
        .iter()
        .filter(|one| is_healthy(&state, replica) && selects(one, &service.spec))
    {
        let (key, status) = (ObjectKey::of(budget), status(&state, budget));
        if status.integer("disruptionsAllowed") == Some(0) {
            let (name, desired, current) = (&key.name, status.at("desiredHealthy"), status.at("currentHealthy"));
            return Ok(Some(format!(
                "The disruption budget {name} needs {desired} healthy pods and has {current} currently"
            )));
        }
        if let Some(stored) = document::stored(&state, ResourceType::named(KIND), &key) {
            write.depend_on(Key::Resource(stored.key()));
            write.add_ops(vec![Op::put(stored.clone())])?;
        }
    }
    Ok(None)
}

fn is_healthy(state: &State, replica: &Replica) -> bool {
    replica.is_endpoint()
        && replica.relocation_reason().is_none()
        && replica.node.is_some_and(|node| state.is_ready(node))
}

fn selects(budget: &Value, spec: &ServiceSpec) -> bool {
    let selector = LabelSelector::from_json(budget.at("spec.selector"));
    spec.template.pod.is_some() && selector.is_ok_and(|selector| selector.matches(&spec.template.labels))
}

/// Returns how many of `expected` pods must be healthy. Percentages are rounded up.
fn desired(budget: &Value, expected: u32) -> u32 {
    let resolve = |path: &str| match budget.at(path).as_str() {
        Some(text) => Some(
            expected
                .saturating_mul(text.strip_suffix('%')?.parse().ok()?)
                .div_ceil(100),
        ),
        None => count(budget.at(path)),
    };
    match resolve("spec.maxUnavailable") {
        Some(unavailable) => expected.saturating_sub(unavailable),
        None => resolve("spec.minAvailable").unwrap_or(expected),
    }
}
