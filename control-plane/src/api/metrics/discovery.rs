//! The targets of a cluster, in the format of Prometheus's HTTP service discovery.
//!
//! A member that is down stays listed, so that its `up` series reports the failure.

use gantry_model::object::Node;
use gantry_raft::{Member, Members};
use gantry_state::State;
use serde_json::{Map, Value, json};

/// Returns one target group per server.
pub fn servers(members: &Members) -> Value {
    let group = |member: &Member| json!({"targets": [member.address], "labels": {"__meta_gantry_server_id": member.id.to_string()}});
    members.servers.iter().map(group).collect()
}

/// Returns one target group per node.
pub fn nodes(state: &State) -> Value {
    state.nodes().map(node).collect()
}

fn node(node: &Node) -> Value {
    let mut labels = Map::new();
    let mut add = |name: &str, value: String| labels.insert(format!("__meta_gantry_node_{name}"), value.into());
    add("id", node.id.to_string());
    add("name", node.name.clone());
    add("status", node.status.to_string());
    add("availability", node.availability.to_string());
    for (key, value) in &node.labels {
        // Prometheus rejects the whole response if one name has another character.
        let key = key.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        add(&format!("label_{key}"), value.clone());
    }
    json!({"targets": [node.address], "labels": labels})
}
