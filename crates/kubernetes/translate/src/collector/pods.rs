//! Deletes the pods whose `nodeName` is that of no Node.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::event::EventKind;
use gantry_model::object::{Replica, Service};
use gantry_model::{DurationMs, ObjectRef};
use gantry_state::{Change, Key, NewEvent, Op, State};

use super::batch::Batch;
use super::changes;
use super::controller::{Definition, Reconciler};
use crate::appearance::identity;
use crate::workloads::{self, pods};
use crate::{DeleteOptions, ObjectKey, Write, document, verbs};

/// The service account in `kube-system` that deletes such pods in Kubernetes.
const COLLECTOR: &str = "pod-garbage-collector";

/// How long a pod waits for its node to appear (`quarantineTime` of the pod garbage collector in Kubernetes 1.34).
const NODE_TIMEOUT: DurationMs = DurationMs::secs(40);

pub(super) const ORPHANED_PODS: Definition = Definition::new::<OrphanedPods>("pods-without-nodes", |change| {
    changes::unplaced_replica(change).is_some() || changes::is_of_service(change, may_name_node)
});

#[derive(Default)]
struct OrphanedPods;

/// Every pod with a node name ignores cordons, so few templates are parsed.
fn may_name_node(service: &Service) -> bool {
    service.spec.placement.ignores_cordon && !service.deleting && identity(service).0 != KubeKind::DaemonSet
}

impl Reconciler for OrphanedPods {
    fn list(&mut self, state: &State) -> Vec<Key> {
        changes::services_where(state, may_name_node)
    }

    fn affected(&mut self, _state: &State, changes: &[Change]) -> Vec<Key> {
        changes.iter().map(changes::service_key).collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let state = batch.state;
        let Some(service) = changes::service(state, key).filter(|service| may_name_node(service)) else {
            return;
        };
        // After a recovery, the node may have to join again.
        let recovered_at = state.recovery().map(|recovery| recovery.at).unwrap_or_default();
        for replica in state
            .replicas_of(service.id)
            .filter(|replica| changes::is_unplaced(replica))
        {
            batch.wait();
            let waited = batch.write.env.now().since(replica.created_at.max(recovered_at));
            if waited >= NODE_TIMEOUT && names_missing_node(state, replica) {
                batch.add_deletion(&Key::Replica(replica.id), COLLECTOR, |write| delete(write, replica));
            }
        }
    }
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
fn delete(write: &mut Write<'_>, replica: &Replica) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Pod);
    let name = pods::name_of(write.state(), replica);
    let key = ObjectKey::new(replica.namespace.as_str(), &*name);
    let found = verbs::get(write.state(), resource, &key).map(|object| object.value);
    let Some(pod) = found.filter(|pod| !pod.has("metadata.deletionTimestamp")) else {
        return Ok(());
    };
    let node = pod.text("spec.nodeName");
    let event = NewEvent::new(
        ObjectRef::service(&replica.namespace, &replica.service_name),
        EventKind::Warning,
        format!("pod {name} is deleted, because its node {node} does not exist: join that node, or change nodeName"),
    );
    write.add_ops(vec![Op::Record(event)])?;
    // For the failure policy of a Job, this is a disruption.
    let options = DeleteOptions {
        is_eviction: true,
        ..DeleteOptions::default()
    };
    verbs::handler_of(resource).delete(write, resource, &pod, &options)
}
