//! Computes the keys and hashes of a node's assignments without building those of its replicas.
//!
//! After a failover every node needs a full set, but almost none needs an assignment: the hashes show that it has them.
//!
//! **Invariant:** each hash equals that of the [`assignment`] with the same key.

use gantry_model::NodeId;
use gantry_model::assignment::AssignmentKey;
use gantry_model::object::IngressRole;
use gantry_state::State;

use super::assignment_cache::SharedAssignments;
use super::assignments::{assigned_state, assignment, stop_timeout};
use super::ingress;
use super::members::Networks;
use super::sent::{credentials_mark, metadata_mark, replica_mark};

/// Returns the hashes of all assignments of `node`, a member of `networks`, in order of key. Peers are not included.
pub fn assignment_hashes(
    state: &State,
    shared: &mut SharedAssignments,
    node: NodeId,
    networks: &Networks,
) -> Vec<(AssignmentKey, u64)> {
    let own = assignment(state, shared, node, networks, &AssignmentKey::Node);
    let mut hashes = Vec::from_iter(own.map(|hashed| (AssignmentKey::Node, hashed.hash)));
    let mut others = Vec::new();
    let role = ingress::role_of(state, node);
    if role != IngressRole::Excluded {
        others = shared.ingress.keys(state);
        others.retain(|key| role == IngressRole::Serving || matches!(key, AssignmentKey::Route(_)));
    }
    for replica in state.replicas_on(node) {
        let Some(revision) = shared.revision_summary(state, replica.service, replica.revision) else {
            continue;
        };
        others.extend(revision.data.iter().copied().map(AssignmentKey::Data));
        let referenced = revision.referenced.iter();
        let current = referenced.filter_map(|(kind, name)| state.data_named(*kind, &replica.namespace, name));
        others.extend(current.map(|record| AssignmentKey::Data(record.id)));
        if replica.node == Some(node) && replica.address.is_some() {
            let mark = replica_mark(assigned_state(replica), stop_timeout(state, replica), revision.settings)
                | u64::from(credentials_mark(state, revision.has_credentials));
            hashes.push((AssignmentKey::Replica(replica.id), mark | metadata_mark(replica)));
        }
    }
    others.sort_unstable();
    others.dedup();
    let mut frontends: Vec<_> = shared.everywhere().collect();
    frontends.extend(networks.keys().flat_map(|network| shared.members.on(*network)));
    frontends.sort_unstable();
    frontends.dedup();
    let keys = frontends.into_iter().map(AssignmentKey::Frontend).chain(others);
    hashes.extend(keys.filter_map(|key| match key {
        AssignmentKey::Frontend(id) if shared.ingress.confidential.contains(&id) => {
            Some((key, assignment(state, shared, node, networks, &key)?.hash))
        }
        AssignmentKey::Route(_) if role == IngressRole::Draining => {
            Some((key, assignment(state, shared, node, networks, &key)?.hash))
        }
        _ => Some((key, shared.hash(state, &key)?)),
    }));
    hashes
}
