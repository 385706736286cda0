//! Relief moves a replica only off a node that is short, and no optional move goes to a node that lacks the memory for it.
//!
//! A decision is compared with the reports that its leader has received, since the nodes may have changed meanwhile.

use std::collections::BTreeMap;

use gantry_model::NodeId;
use gantry_model::object::{RelocationCause, RelocationRequest, Replica};
use gantry_model::spec::Usage;
use gantry_model::usage_report::{Compute, UsageReport};
use gantry_state::{Op, State, Transaction};

use super::Checker;

/// The least time between two moves for relief.
const RELIEF_INTERVAL_MS: u64 = 1_000;

/// What one leader has received, and has decided because of that.
#[derive(Default)]
pub struct UsageReports {
    /// The latest report of each node.
    pub latest: BTreeMap<NodeId, UsageReport>,
    relieved_at: Option<u64>,
}

impl Checker {
    /// Checks the moves that a controller has decided on `state`.
    pub(crate) fn check_targets(&mut self, now: u64, state: &State, write: &Transaction, reports: &mut UsageReports) {
        for op in &write.ops {
            let Op::Relocate {
                replica,
                request: Some(request),
            } = op
            else {
                continue;
            };
            let Some(replica) = state.replica(*replica) else {
                continue;
            };
            if let Some(fault) = find_fault(state, replica, request, reports) {
                let message = format!("{} is moved for {:?}, but {fault}", replica.object(), request.cause);
                self.violation(now, "relief", message);
            }
            if request.cause == RelocationCause::Relief
                && let Some(previous) = reports.relieved_at.replace(now)
                && now < previous + RELIEF_INTERVAL_MS
            {
                let message = format!("{} is relieved {} ms after another", replica.object(), now - previous);
                self.violation(now, "rate-limit", message);
            }
        }
    }
}

fn find_fault(
    state: &State,
    replica: &Replica,
    request: &RelocationRequest,
    reports: &UsageReports,
) -> Option<&'static str> {
    let target = reports.latest.get(&request.target?)?;
    let spare_memory = Compute::Memory.slack(target.memory);
    let (cpu, memory) = state.service(replica.service)?.spec.reserved();
    if request.cause != RelocationCause::Relief {
        // A replica within its reservation has a right to its memory wherever it is placed.
        let estimate = Usage::from(state.usage_estimate(replica.service)?);
        let is_unreserved = Compute::Memory.exceeds(estimate, Usage { cpu, memory });
        return (is_unreserved && spare_memory < 0).then_some("its target is short of memory");
    }
    let source = reports.latest.get(&replica.node?)?;
    if !Compute::ALL.into_iter().any(|resource| source.is_short(resource)) {
        return Some("its node is short of nothing");
    }
    let usage = source.replicas.get(&replica.id)?;
    if usage.cpu <= cpu && usage.memory <= memory {
        return Some("it is within its reservation");
    }
    (spare_memory < i128::from(usage.memory.0)).then_some("its target would be short of memory")
}
