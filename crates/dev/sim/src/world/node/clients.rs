//! The clients of services that can sleep. Each node has at most one connection per frontend, which is held, open or absent.

use std::collections::BTreeMap;

use gantry_leader::MetricSample;
use gantry_model::demand::{DemandPolicy, DemandSample};
use gantry_model::{DurationMs, ServiceId};

use super::HEARTBEAT_MS;
use crate::bugs::InjectedBug;
use crate::rng::Rng;
use crate::world::World;

/// A node opens a connection to a frontend in one of this many ticks. The pauses of all nodes together are as long as `sleep_after`.
const TICKS_PER_CONNECTION: u64 = 300;

/// The longest connection. It outlasts `sleep_after`.
const CONNECTION_MS_MAX: u64 = 4_000;

/// The policies of the frontends that can sleep.
pub type Policies = BTreeMap<ServiceId, DemandPolicy>;

/// A client's connection to a frontend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// It waits for a wake-up.
    Held,
    /// A replica serves it until this time.
    Open(u64),
    /// It has ended, which has not been reported to the leader.
    Closed,
}

impl World {
    /// Opens, releases and closes the connections of a node.
    pub(super) fn advance_clients(&mut self, node: usize) {
        let now = self.now;
        let is_repaired = self.check.repaired_at.is_some();
        let machine = &mut self.nodes[node];
        machine
            .clients
            .retain(|frontend, _| machine.policies.contains_key(frontend));
        for (frontend, policy) in &machine.policies {
            // Uses a separate RNG, so that the seed's other random streams are unaffected.
            let mut rng = Rng::new(self.script.seed ^ frontend.0 ^ (now << 8) ^ node as u64);
            let has_endpoints = machine
                .routes
                .get(frontend)
                .is_some_and(|endpoints| !endpoints.is_empty());
            let next = match machine.clients.get(frontend) {
                Some(Client::Open(until)) if *until <= now => Client::Closed,
                Some(Client::Open(_) | Client::Closed) => continue,
                None if is_repaired || !rng.one_in(TICKS_PER_CONNECTION) => continue,
                Some(Client::Held) | None if policy.holds(has_endpoints) => Client::Held,
                Some(Client::Held) | None => Client::Open(now + rng.below(CONNECTION_MS_MAX)),
            };
            machine.clients.insert(*frontend, next);
        }
    }

    /// Returns the demand that a node reports.
    pub(super) fn measure_demand(&mut self, node: usize) -> Vec<MetricSample> {
        let hides_open = self.bug == Some(InjectedBug::HiddenConnections);
        let machine = &mut self.nodes[node];
        let mut samples = Vec::new();
        for (frontend, client) in &machine.clients {
            let mut sample = DemandSample {
                period: DurationMs(HEARTBEAT_MS),
                ..DemandSample::default()
            };
            sample.connections.waiting = u32::from(*client == Client::Held);
            sample.connections.active = u32::from(matches!(client, Client::Open(_)) && !hides_open);
            samples.push(MetricSample::Demand {
                frontend: *frontend,
                node: machine.id,
                sample,
            });
        }
        machine.clients.retain(|_, client| *client != Client::Closed);
        samples
    }
}
