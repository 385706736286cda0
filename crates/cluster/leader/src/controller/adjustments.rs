//! Passes the metrics of agents to the tasks that act on them, and collects their decisions.

use std::cell::OnceCell;

use gantry_model::demand::{DemandSample, Flow};
use gantry_model::spec::Usage;
use gantry_model::{DurationMs, NodeId, ServiceId};
use gantry_state::{Op, Precondition};

use super::Controller;
use super::live_acks::{VolatileState, least_applied};
use crate::Clocks;
use crate::dispatch::runs_ingress;
use crate::tasks::autoscale::MetricSample;

impl Controller {
    /// Records a metric sample from an agent. Samples are not stored.
    pub fn record_sample(&mut self, sample: MetricSample, at: DurationMs) {
        match sample {
            MetricSample::Load(node, report) => self.usage.record(&self.state, node, report, at),
            MetricSample::Use(replica, sample) => self.autoscaler.record_usage(&self.state, replica, &sample, at),
            MetricSample::Demand { frontend, node, sample } => self.record_demand((node, frontend), sample, at),
        }
    }

    fn record_demand(&mut self, source: (NodeId, ServiceId), mut sample: DemandSample, at: DurationMs) {
        let (node, frontend) = source;
        let Some(frontend) = self.state.frontend(frontend) else {
            return;
        };
        // Only the ingress counts requests, so those of any other node are forged.
        if !runs_ingress(&self.state, node) {
            sample.requests = Flow::default();
        }
        for service in self.state.services_behind(frontend) {
            self.sleeper.record(service.id, source, &sample, at);
            self.autoscaler.record_demand(service, source, &sample, at);
        }
    }

    /// Returns each autoscaled service with the average usage of its serving replicas; `None` without fresh metrics.
    #[must_use]
    pub fn average_usage(&self, monotonic: DurationMs) -> Vec<(ServiceId, Option<Usage>)> {
        self.autoscaler.average_usage(&self.state, monotonic)
    }

    /// Runs the tasks that change counts, sizes and nodes, until one has decided something. Returns its operations, each with a
    /// precondition on its object. Wake-ups go first, because clients wait for them.
    pub(super) fn adjust(&mut self, clocks: Clocks, volatile: VolatileState<'_>) -> Vec<(Precondition, Vec<Op>)> {
        let least = OnceCell::new();
        let applied = || *least.get_or_init(|| least_applied(&self.state, volatile.applied));
        let transitions = self.sleeper.decide(&self.state, clocks, &applied);
        if !transitions.is_empty() {
            return transitions;
        }
        let resizes = self.resizer.decide(&self.state, &self.cache, clocks.now);
        if !resizes.is_empty() {
            return resizes;
        }
        if let Some(relief) = self.usage.relief.decide(&self.state, &mut self.cache, clocks) {
            return vec![relief];
        }
        if self.autoscaler.is_due(clocks.monotonic) {
            let scalings = self.autoscaler.decide(&self.state, clocks);
            if !scalings.is_empty() {
                return scalings;
            }
        }
        if self.rebalancer.is_due(clocks.monotonic) {
            let relief = &self.usage.relief;
            let admits = |service, node| relief.admits(&self.state, service, node, clocks.monotonic);
            let has_memory = |service, node| relief.admits_memory(&self.state, service, node, clocks.monotonic);
            return self
                .rebalancer
                .decide(&self.state, &mut self.cache, clocks, (&admits, &has_memory));
        }
        Vec::new()
    }
}
