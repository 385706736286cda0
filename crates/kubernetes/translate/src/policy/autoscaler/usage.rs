//! The current usage in the status of a HorizontalPodAutoscaler.
//!
//! Only the leader has metrics, so it stores them in the document for the other servers and for watches. Scaling does not read them.

use std::collections::{BTreeMap, BTreeSet};

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, ResourceType};
use gantry_model::spec::{ServiceSpec, Usage};
use gantry_model::{ByteSize, ServiceId};
use gantry_state::{State, Transaction};
use serde_json::{Value, json};

use super::{KIND, is_measured, is_polled, requested, service_of, source};
use crate::policy::active;
use crate::{ObjectKey, Write, document};

/// Maximum number of autoscalers that one transaction changes.
const BATCH_MAX: usize = 64;

/// A usage is stored again once it has changed by more than one part in this many. Each write is a log entry.
const CHANGE_PARTS: u64 = 20;

/// The smallest change of each resource that is stored, in thousandths of a CPU and in bytes. An idle pod varies by less.
const CHANGES_MIN: [(&str, u64); 2] = [("cpu", 5), ("memory", ByteSize::mib(2).0)];

/// Returns a transaction that stores the average usage of the pods of autoscaled services; without operations once all are current.
#[must_use]
pub fn record_usage(state: &State, env: &dyn Env, measured: &[(ServiceId, Option<Usage>)]) -> Transaction {
    let principal = Principal::task("autoscaler");
    let mut write = Write::new(state, env, &principal, &[]);
    let measured: BTreeMap<ServiceId, Option<Usage>> = measured.iter().copied().collect();
    let namespaces: BTreeSet<&str> = measured
        .keys()
        .filter_map(|id| Some(state.service(*id)?.namespace.as_str()))
        .collect();
    let autoscalers = namespaces
        .into_iter()
        .flat_map(|namespace| active(state, KIND, namespace))
        .filter(|autoscaler| !is_polled(autoscaler));
    let changed = autoscalers.filter_map(|mut autoscaler| {
        let usage = measured.get(&service_of(state, &autoscaler)?.id)?;
        let mib = ByteSize::mib(1).0;
        let status = json!(usage.map(|used| json!({"cpu": used.cpu.0, "memory": used.memory.0 / mib * mib})));
        has_changed(autoscaler.at("status"), &status).then_some(())?;
        autoscaler.set_or_omit("status", status);
        document::put(&mut write, ResourceType::named(KIND), &autoscaler).ok()
    });
    changed.take(BATCH_MAX).for_each(drop);
    write.finish().0
}

fn has_changed(stored: &Value, measured: &Value) -> bool {
    let differs = |(resource, change_min): (&str, u64)| match stored[resource].as_u64().zip(measured[resource].as_u64())
    {
        Some((before, after)) => before.abs_diff(after) >= change_min.max(before / CHANGE_PARTS),
        None => stored[resource] != measured[resource],
    };
    CHANGES_MIN.into_iter().any(differs)
}

/// Returns the usage that is stored for an autoscaler.
pub(crate) fn stored(state: &State, key: &ObjectKey) -> Value {
    let autoscaler = document::read(state, KIND, &key.namespace, &key.name);
    autoscaler
        .and_then(|mut object| object.remove_at("status"))
        .unwrap_or_default()
}

/// Returns `status.currentMetrics` for a stored autoscaler. Clients match it with `spec.metrics` by position.
pub(super) fn current_metrics(autoscaler: &Value, spec: &ServiceSpec) -> Value {
    let current = |metric: &Value| {
        let source = is_measured(autoscaler, metric).then(|| source(metric))?;
        let name = source.text("name");
        let used = autoscaler.at("status")[name].as_u64()?;
        let quantity = if name == "cpu" {
            Quantity::from_milli(used)
        } else {
            Quantity::from_bytes(used)
        };
        let mut current = json!({"averageValue": quantity.to_string()});
        let percent = used.saturating_mul(100).checked_div(requested(spec, source));
        if let Some(percent) = percent.filter(|_| source.has("target.averageUtilization")) {
            current.set("averageUtilization", i32::try_from(percent).unwrap_or(i32::MAX));
        }
        Some(match source.text("container") {
            "" => json!({"type": "Resource", "resource": {"name": name, "current": current}}),
            container => {
                json!({"type": "ContainerResource", "containerResource": {"name": name, "container": container, "current": current}})
            }
        })
    };
    if spec.autoscale.is_none() || !autoscaler.has("status") {
        return Value::Null;
    }
    let metrics = autoscaler.items("spec.metrics").iter();
    metrics
        .map(|metric| current(metric).unwrap_or_else(|| json!({"type": ""})))
        .collect()
}
