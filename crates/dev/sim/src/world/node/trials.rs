//! What a simulated node reports about the services that are on trial.

use gantry_leader::MetricSample;
use gantry_model::assignment::{FrontendAssignment, TrafficSplit};
use gantry_model::trial::{Evidence, Outcomes, SHARE_ALL, TrafficCount, TrialReport, TrialStep};
use gantry_model::{NodeId, ServiceId};

use crate::specs::fails_requests;
use crate::world::World;

/// The requests or connections for a service that a node gets between two reports.
const REQUESTS: u32 = 100;

impl World {
    /// Returns the node's reports, each with a forged one that claims the opposite, from a node that has no route to the service.
    pub(super) fn measure_trials(&self, node: usize) -> Vec<MetricSample> {
        let machine = &self.nodes[node];
        let mut samples = Vec::new();
        for frontend in machine.agent.iter().flat_map(|agent| agent.set.services().values()) {
            let Some(split) = frontend.split() else { continue };
            let Some(step) = split.trial else { continue };
            let new_fails = self.fails_requests(step.service, step.revision);
            for (node, new_fails) in [(machine.id, new_fails), (NodeId(!machine.id.0), !new_fails)] {
                samples.push(MetricSample::Trial {
                    service: step.service,
                    node,
                    report: self.report(frontend, split, step, new_fails),
                });
            }
        }
        samples
    }

    /// Services with an ingress rule get requests, those that only expose a port get connections, and the others have no clients.
    fn report(
        &self,
        frontend: &FrontendAssignment,
        split: &TrafficSplit,
        step: TrialStep,
        new_fails: bool,
    ) -> TrialReport {
        let Some(service) = self.check.state.service(step.service) else {
            return TrialReport::default();
        };
        let is_of_connections = service.spec.ingress.is_empty();
        if is_of_connections && service.spec.expose.is_empty() {
            return TrialReport::default();
        }
        let endpoints = frontend.endpoints.len() as u32;
        let to_new = match step.is_in_place {
            true => REQUESTS * split.replicas.len() as u32 / endpoints.max(1),
            false if split.held.is_empty() => 0,
            false => (REQUESTS * step.share_ppm).div_ceil(SHARE_ALL),
        };
        let to_old = if endpoints == 0 {
            0
        } else {
            REQUESTS.saturating_sub(to_new)
        };
        let from = service.rollout.as_deref().map(|rollout| rollout.from);
        let old_fails = from.is_some_and(|from| self.fails_requests(service.id, from));
        let recent = TrafficCount {
            total: REQUESTS,
            failed: if old_fails { REQUESTS } else { 0 },
        };
        let mut report = TrialReport::default();
        match is_of_connections {
            true => report.recent_connections = recent,
            false => report.recent_requests = recent,
        }
        report.evidence.push(Evidence {
            step,
            is_of_connections,
            old: outcomes(to_old, old_fails),
            new: outcomes(to_new, new_fails),
            failing_paths: Vec::new(),
        });
        report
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
        latencies: vec![succeeded],
        ..Outcomes::default()
    }
}
