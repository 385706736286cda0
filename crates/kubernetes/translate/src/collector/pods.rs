//! Finds the submitted pods whose `nodeName` is that of no Node.

use gantry_kube_objects::Json;
use gantry_model::object::Service;
use gantry_model::{DurationMs, Timestamp};
use gantry_state::{Key, State};

use crate::appearance::identity;
use crate::{document, workloads};

/// The service account in `kube-system` that deletes such pods in Kubernetes.
pub(super) const COLLECTOR: &str = "pod-garbage-collector";

/// How long a pod waits for its node to appear (`quarantineTime` of the pod garbage collector in Kubernetes 1.34).
const NODE_TIMEOUT: DurationMs = DurationMs::secs(40);

/// Iterates over the documents of the pods that have waited for [`NODE_TIMEOUT`].
pub(super) fn on_missing_nodes(state: &State, now: Timestamp) -> impl Iterator<Item = Key> {
    let is_waiting = move |service: &&Service| {
        // Every pod with a node name ignores cordons, so few templates are parsed.
        service.metadata.managed_by.is_some()
            && identity(service).0 == "Pod"
            && service.spec.placement.ignores_cordon
            && state
                .replicas_of(service.id)
                .all(|replica| replica.node.and_then(|id| state.node(id)).is_none())
            && now.since(waiting_since(state, service)) >= NODE_TIMEOUT
    };
    state.services().filter(is_waiting).filter_map(|service| {
        let pod = workloads::pod_template(&service.spec)?;
        let node = pod.text("spec.nodeName");
        let exists = state.node_named(node).is_some() || document::read(state, "Node", "", node).is_some();
        let key = service.managing_owner_key().filter(|_| !node.is_empty() && !exists)?;
        Some(Key::Resource(key))
    })
}

/// Returns when a pod was created or has left its node. After a recovery, its node may have to join again.
fn waiting_since(state: &State, service: &Service) -> Timestamp {
    let created = state.replicas_of(service.id).map(|replica| replica.created_at);
    let recovered = state.recovery().map(|recovery| recovery.at);
    created.chain(recovered).fold(service.created_at, Timestamp::max)
}
