//! Deletes the pods whose `nodeName` is that of no Node.

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::event::EventKind;
use gantry_model::object::{Replica, Service};
use gantry_model::{DurationMs, ObjectRef, Timestamp};
use gantry_state::{NewEvent, Op, State};

use crate::appearance::identity;
use crate::workloads::{self, pods};
use crate::{DeleteOptions, ObjectKey, Write, document, verbs};

/// The service account in `kube-system` that deletes such pods in Kubernetes.
pub(super) const COLLECTOR: &str = "pod-garbage-collector";

/// How long a pod waits for its node to appear (`quarantineTime` of the pod garbage collector in Kubernetes 1.34).
const NODE_TIMEOUT: DurationMs = DurationMs::secs(40);

/// Iterates over the replicas of the pods that have waited for [`NODE_TIMEOUT`].
pub(super) fn on_missing_nodes(state: &State, now: Timestamp) -> impl Iterator<Item = &Replica> {
    // Every pod with a node name ignores cordons, so few templates are parsed.
    let may_name_node = |service: &&Service| {
        service.spec.placement.ignores_cordon && !service.deleting && identity(service).0 != KubeKind::DaemonSet
    };
    // After a recovery, the node may have to join again.
    let recovered_at = state.recovery().map(|recovery| recovery.at).unwrap_or_default();
    state
        .services()
        .filter(may_name_node)
        .flat_map(|service| state.replicas_of(service.id))
        .filter(|replica| replica.is_active() && replica.node.is_none())
        .filter(move |replica| now.since(replica.created_at.max(recovered_at)) >= NODE_TIMEOUT)
        .filter(|replica| names_missing_node(state, replica))
}

fn names_missing_node(state: &State, replica: &Replica) -> bool {
    let template = pods::spec_without_changes(state, replica).and_then(workloads::pod_template);
    template.is_some_and(|pod| {
        let node = pod.text("spec.nodeName");
        !node.is_empty()
            && state.node_named(node).is_none()
            && document::read(state, KubeKind::Node, "", node).is_none()
    })
}

/// Deletes the pod of a replica as a client would, and records why.
pub(super) fn delete(write: &mut Write<'_>, replica: &Replica) -> Option<()> {
    let resource = ResourceType::named(KubeKind::Pod);
    let name = pods::name_of(write.state(), replica);
    let pod = verbs::get(
        write.state(),
        resource,
        &ObjectKey::new(replica.namespace.as_str(), &*name),
    )?
    .value;
    if pod.has("metadata.deletionTimestamp") {
        return None;
    }
    let node = pod.text("spec.nodeName");
    let event = NewEvent::new(
        ObjectRef::service(&replica.namespace, &replica.service_name),
        EventKind::Warning,
        format!("pod {name} is deleted, because its node {node} does not exist: join that node, or change nodeName"),
    );
    write.add_ops(vec![Op::Record(event)]).ok()?;
    // For the failure policy of a Job, this is a disruption.
    let options = DeleteOptions {
        is_eviction: true,
        ..DeleteOptions::default()
    };
    verbs::handler_of(resource).delete(write, resource, &pod, &options).ok()
}
