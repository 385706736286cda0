//! Compares the workloads of a repaired cluster with their pods.

use gantry_kube_objects::Json;
use gantry_model::object::{Node, NodeStatus};
use gantry_state::State;
use serde_json::Value;

use super::{Workload, ZONE, api};

/// Describes a workload whose pods, as a client lists them, are not those that its spec asks for.
#[must_use]
pub fn unfulfilled_workload(state: &State) -> Option<String> {
    let pods = api::list_pods(state);
    for workload in Workload::ALL {
        let wanted = match (workload, api::get(state, &workload.object())) {
            (_, None) => 0,
            (Workload::Job | Workload::Pod, Some(_)) => continue,
            (Workload::DaemonSet, Some(_)) => state.nodes().filter(|node| is_in_zone(node)).count(),
            (Workload::Deployment | Workload::StatefulSet, Some(object)) => {
                object["spec"]["replicas"].as_u64().unwrap_or_default() as usize
            }
        };
        let own = Vec::from_iter(
            pods.iter()
                .filter(|pod| pod["metadata"]["labels"]["workload"] == workload.name()),
        );
        let ready = own.iter().filter(|pod| is_ready(pod)).count();
        if (own.len(), ready) != (wanted, wanted) {
            return Some(format!(
                "{} wants {wanted} pods, and has {} of which {ready} are ready",
                workload.object(),
                own.len()
            ));
        }
    }
    None
}

fn is_in_zone(node: &Node) -> bool {
    node.status == NodeStatus::Ready && node.labels.get("zone").is_some_and(|zone| zone == ZONE)
}

fn is_ready(pod: &Value) -> bool {
    let is_ready_condition =
        |condition: &Value| condition.text("type") == "Ready" && condition.text("status") == "True";
    pod.items("status.conditions").iter().any(is_ready_condition)
}
