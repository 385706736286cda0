//! Gives a service that a rollback creates again the anonymous volumes that it had.
//!
//! Their names contain the ID of the service, so it gets its former ID, and the volumes get their records back.
//! **Invariant:** the nodes are those that the cluster has recorded. A node's report can only withdraw a volume.

use std::collections::BTreeSet;

use gantry_model::object::{LeftVolumes, Node};
use gantry_model::spec::{LocalKind, ServiceSpec, VolumeRule, is_anonymous_volume};
use gantry_model::{ChangeDetail, QualifiedName, Warning};
use gantry_state::{Key, Object, Op, VolumeClaim};

use crate::admission::TransactionBuilder;

/// Binds the volumes that still exist to their nodes, and reports that in the latest change, which has created the service.
pub(crate) fn restore(
    builder: &mut TransactionBuilder<'_>,
    user: &QualifiedName,
    spec: &ServiceSpec,
    left: &LeftVolumes,
) {
    let state = builder.state;
    let mut found = BTreeSet::new();
    let mut missing = BTreeSet::new();
    for (key, id) in &left.nodes {
        let claim = claim_of(key, spec);
        let prefix = if claim.name.is_empty() { key } else { &claim.name };
        // The node may have yet to carry out a deletion.
        let is_deleted = state.volume(key).is_some_and(|record| record.deleted_at.is_some());
        match state.node(*id) {
            Some(node) if !is_deleted && has_volume(node, prefix) => {
                found.insert(node.name.clone());
                builder.require_unchanged(Key::Volume(key.clone()));
                let record = claim.into_record(*id, user.clone());
                builder.ops.push(Op::put(Object::Volume(Box::new(record))));
            }
            Some(node) => missing.extend([format!("they were deleted from node {}", node.name)]),
            None => missing.extend(["their node was removed".to_string()]),
        }
    }
    let Some(change) = builder.changes.last_mut() else {
        return;
    };
    if !found.is_empty() {
        let nodes = Vec::from_iter(found).join(", ");
        change.details.push(ChangeDetail::field(
            "anonymous volumes",
            format!("as it has left them on {nodes}"),
        ));
    }
    let describe =
        |reason: String| Warning::from(format!("starts without the data of its anonymous volumes: {reason}"));
    change.warnings.extend(missing.into_iter().map(describe));
}

/// The key is the prefix of a slot's volumes, or the name of a modified file's volume with a suffix.
fn claim_of(key: &str, spec: &ServiceSpec) -> VolumeClaim {
    let file = key.split(['@', '#']).next().filter(|name| is_anonymous_volume(name));
    VolumeClaim {
        key: key.to_string(),
        kind: file.map_or(LocalKind::Anonymous, |_| LocalKind::Named),
        name: file.unwrap_or_default().to_string(),
        pinned: file.is_none() && spec.placement.volumes == VolumeRule::Stay,
    }
}

fn has_volume(node: &Node, prefix: &str) -> bool {
    let facts = &node.facts;
    let copy = facts.copies.range(prefix.to_string()..).next();
    copy.is_some_and(|(name, _)| name.starts_with(prefix)) || facts.volumes.contains_key(prefix)
}
