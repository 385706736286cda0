//! Each host port belongs to at most one replica.

use gantry_model::NodeId;
use gantry_model::object::Replica;
use gantry_model::spec::{PortMode, PortSpec};

use super::Findings;
use crate::State;

pub(super) fn check(state: &State, id: NodeId, findings: &mut Findings) {
    let mut taken: Vec<(&PortSpec, &Replica)> = Vec::new();
    for replica in state.replicas_on(id).filter(|replica| replica.holds_resources()) {
        let Some(record) = state.revision_without_changes(replica) else {
            continue;
        };
        let own = record.spec.ports.iter();
        for port in own.filter(|port| port.mode == PortMode::Host && port.published.is_some()) {
            let other = taken
                .iter()
                .find(|(other, holder)| holder.id != replica.id && conflicts(port, other));
            if let Some((_, holder)) = other {
                findings.add(format!(
                    "{} ({}) and {} ({}) both use host port {port}",
                    replica.object(),
                    replica.id,
                    holder.object(),
                    holder.id
                ));
            }
            taken.push((port, replica));
        }
    }
}

fn conflicts(first: &PortSpec, two: &PortSpec) -> bool {
    let is_wildcard = |port: &PortSpec| port.host_ip.is_none_or(|address| address.is_unspecified());
    let overlap = is_wildcard(first) || is_wildcard(two) || first.host_ip == two.host_ip;
    first.published == two.published && first.protocol == two.protocol && overlap
}
