//! What the ingress of a simulated node reports about the services that are on trial.

use gantry_leader::MetricSample;
use gantry_model::trial::{Evidence, Outcomes, SHARE_ALL, TrialReport};
use gantry_model::{NodeId, ServiceId};

use crate::specs::fails_requests;
use crate::world::World;

/// The requests for a service that a node gets between two reports.
const REQUESTS: u32 = 100;

impl World {
    /// Returns the node's reports, each with a forged one that claims the opposite, from a node that does not run the ingress.
    pub(super) fn measure_trials(&self, node: usize) -> Vec<MetricSample> {
        let machine = &self.nodes[node];
        let mut samples = Vec::new();
        for frontend in machine.agent.iter().flat_map(|agent| agent.set.services().values()) {
            let Some(split) = frontend.split() else { continue };
            let Some(step) = split.trial else { continue };
            let to_new = match split.held.is_empty() {
                true => 0,
                false => (REQUESTS * step.share_ppm).div_ceil(SHARE_ALL),
            };
            let service = self.check.state.service(frontend.id);
            let from = service.and_then(|service| Some(service.rollout.as_deref()?.from));
            let old_fails = from.is_some_and(|from| self.fails_requests(frontend.id, from));
            let new_fails = self.fails_requests(frontend.id, step.revision);
            for (node, new_fails) in [(machine.id, new_fails), (NodeId(!machine.id.0), !new_fails)] {
                let evidence = Evidence {
                    step,
                    old: outcomes(REQUESTS - to_new, old_fails),
                    new: outcomes(to_new, new_fails),
                    failing_paths: Vec::new(),
                };
                samples.push(MetricSample::Trial {
                    service: frontend.id,
                    node,
                    report: TrialReport {
                        recent_requests: REQUESTS,
                        evidence: vec![evidence],
                    },
                });
            }
        }
        samples
    }

    fn fails_requests(&self, service: ServiceId, revision: u32) -> bool {
        let record = self.check.state.revision_of(service, revision);
        record.is_some_and(|record| fails_requests(&record.spec))
    }
}

fn outcomes(requests: u32, are_failing: bool) -> Outcomes {
    let succeeded = if are_failing { 0 } else { requests };
    Outcomes {
        started: requests,
        succeeded,
        failed: requests - succeeded,
        overdue: 0,
        latencies: vec![succeeded],
    }
}
