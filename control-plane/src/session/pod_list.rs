//! Renders the pods of a node for its agent, which serves them as the kubelet's `/pods`.

use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_kube_translate::workloads::pods::name_of;
use gantry_kube_translate::{ObjectKey, verbs};
use gantry_model::{ApiError, NodeId};
use gantry_proto::internal::ListPodsReply;
use serde_json::{Value, json};

use crate::context::{Context, Cost};

/// Returns the pods from the local state.
pub(super) async fn of_node(context: &Context, node: NodeId) -> Result<ListPodsReply, ApiError> {
    let state = context.raft.state();
    let render = || {
        let name = state.node(node).map_or("", |node| node.name.as_str());
        let replicas = state.replicas_on(node);
        let keys = replicas.map(|replica| ObjectKey::new(replica.namespace.as_str(), name_of(&state, replica)));
        let keys: std::collections::BTreeSet<ObjectKey> = keys.collect();
        let pods = keys.iter();
        let pods =
            pods.filter_map(|key| Some(verbs::get(&state, ResourceType::named(KubeKind::Pod), key)?.versioned()));
        // A name may stand for a successor on another node.
        let items: Value = pods.filter(|pod| pod["spec"]["nodeName"] == name).collect();
        let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
        Ok(ListPodsReply { json: list.to_string() })
    };
    context.isolation.run(Cost::High, render).await
}
