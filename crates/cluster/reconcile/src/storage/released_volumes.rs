//! The volumes of deleted Kubernetes claims. Each occupies its name on its node until it is removed or renamed.

use gantry_model::NodeId;
use gantry_model::claim_volumes::{claim_of, released_key};
use gantry_model::object::VolumeRecord;
use gantry_state::{State, VolumeClaim};

/// Whether the volume is that of a claim that has no data yet.
pub(crate) fn is_new(state: &State, volume: &VolumeClaim) -> bool {
    state.volume(&volume.key).is_none() && claim_of(&volume.name).is_some()
}

/// Returns the nodes that have, or are about to get, the volume of an earlier claim under this name.
pub(crate) fn occupied_nodes(state: &State, volume: &str) -> Vec<NodeId> {
    records(state, volume)
        .iter()
        .flat_map(|record| nodes_of(state, record))
        .collect()
}

/// Returns the source and target of the volume's running move, or else its node twice.
fn nodes_of(state: &State, record: &VolumeRecord) -> [NodeId; 2] {
    let moving = state
        .move_of(&record.key)
        .filter(|volume_move| volume_move.phase.is_running());
    let nodes = moving.map(|volume_move| [volume_move.transfer.source, volume_move.transfer.target]);
    nodes.unwrap_or([record.node; 2])
}

/// Returns the released volumes whose data exists, and has or is about to get this name.
pub(crate) fn records(state: &State, volume: &str) -> Vec<VolumeRecord> {
    if claim_of(volume).is_none() {
        return Vec::new();
    }
    let prefix = released_key(volume, "");
    let records = state
        .volumes(&prefix)
        .filter(|record| record.lost.is_none() && (record.name == volume || record.name_on_node() == volume));
    // It has been bound to a claim of another name.
    let leaving = state.renamable_volumes().filter(|record| {
        record.renamed_from.as_deref() == Some(volume) && record.lost.is_none() && !record.key.starts_with(&prefix)
    });
    records.chain(leaving).cloned().collect()
}

/// Removes the nodes on which the name of one of the volumes is taken. `None` stands for all nodes.
pub(crate) fn without_occupied(
    state: &State,
    claims: &[VolumeClaim],
    nodes: Option<Vec<NodeId>>,
) -> Option<Vec<NodeId>> {
    let occupied = claims.iter().flat_map(|claim| occupied_nodes(state, &claim.name));
    let occupied: Vec<NodeId> = occupied.collect();
    if occupied.is_empty() {
        return nodes;
    }
    let mut nodes = nodes.unwrap_or_else(|| state.nodes().map(|node| node.id).collect());
    nodes.retain(|node| !occupied.contains(node));
    Some(nodes)
}
