//! Reads the template that the pods of a service have, and derives their lease from it.

use gantry_kube_objects::Json;
use gantry_model::spec::{Mode, ServiceSpec, StartOrder, Stateful};
use serde_json::Value;

/// The first field of a source whose template mutating webhooks have changed. It holds the changed template.
pub(crate) const MUTATED: &str = "mutated";

/// Returns the template that the pods have, with the changes of mutating webhooks.
pub(crate) fn of_pods(spec: &ServiceSpec) -> Option<Value> {
    let mut template: Value = serde_json::from_str(&spec.source).ok()?;
    template.remove_at(MUTATED).or(Some(template)).filter(Value::is_object)
}

/// Whether the pods of a template tolerate an unreachable node for no time.
pub(crate) fn wants_lease(template: &Value) -> bool {
    let mut tolerations = template.items("spec.tolerations").iter();
    tolerations.any(|toleration| {
        toleration.text("key") == "node.kubernetes.io/unreachable" && toleration.integer("tolerationSeconds") == Some(0)
    })
}

/// Gives interchangeable pods the lease that they ask for while they have an attached volume. Otherwise they are replaced without one.
pub(crate) fn update_lease(spec: &mut ServiceSpec) {
    if spec.behavior.unique_slots || !matches!(spec.mode, Mode::Replicated { .. }) {
        return;
    }
    let is_leased = !spec.placement.attached_volumes.is_empty() && of_pods(spec).is_some_and(|pods| wants_lease(&pods));
    spec.stateful = is_leased.then_some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
}
