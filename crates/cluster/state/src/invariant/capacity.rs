//! No node's allocations exceed its capacity.

use std::collections::BTreeMap;

use gantry_model::{ByteSize, MilliCpu, NodeId};

use super::Findings;
use crate::State;

pub(super) fn check(state: &State, id: NodeId, findings: &mut Findings) {
    let Some(node) = state.node(id) else { return };
    let mut cpu = MilliCpu::ZERO;
    let mut memory = ByteSize::ZERO;
    let mut generic: BTreeMap<String, u64> = BTreeMap::new();
    let holding = state.replicas_on(id).filter(|replica| replica.holds_resources());
    for spec in holding.filter_map(|replica| state.effective_spec(replica)) {
        let reserved = spec.reserved();
        cpu += reserved.0;
        memory += reserved.1;
        for (kind, value) in spec.reserved_generic() {
            *generic.entry(kind.to_string()).or_default() += value;
        }
    }
    // Accounts for system reservations and overcommit, as the scheduler does.
    let cores = node.allocatable_cpu();
    let bytes = node.allocatable_memory();
    if cpu > cores {
        findings.add(format!(
            "node {} has {cores} allocatable cores but {cpu} allocated",
            node.name
        ));
    }
    if memory > bytes {
        findings.add(format!(
            "node {} has {bytes} allocatable but {memory} allocated",
            node.name
        ));
    }
    for (kind, allocated) in generic {
        let allocatable = node.allocatable_generic(&kind);
        if allocated > allocatable {
            findings.add(format!(
                "node {} has {allocatable} allocatable {kind} but {allocated} allocated",
                node.name
            ));
        }
    }
}
