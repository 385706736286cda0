//! The images that a simulated agent prepares. Each takes a while, and until the faults heal, some fail at first.

use gantry_model::object::{ImageRequest, PreparationState, PreparedImage};

use super::Node;
use crate::world::World;

/// Maximum duration of a fetch.
const FETCH_MS_MAX: u64 = 3_000;
/// One in this many fetches fails before it succeeds.
const FAILURE_EVERY: u64 = 4;
/// Maximum time until the retry of a failed fetch ends.
const RETRY_MS_MAX: u64 = 8_000;

/// The work on one request. As in production, it is lost with the agent.
pub(super) struct Fetch {
    request: ImageRequest,
    state: PreparationState,
    /// When the current attempt ends.
    ends_at: u64,
}

impl Node {
    /// Returns the reports for the node's facts.
    pub(crate) fn prepared_images(&self) -> Vec<PreparedImage> {
        let fetches = self.agent.iter().flat_map(|agent| &agent.fetches);
        let reports = fetches.map(|fetch| PreparedImage {
            namespace: fetch.request.namespace.clone(),
            digest: fetch.request.digest.clone(),
            state: fetch.state,
            message: format!("image {}: {:?}", fetch.request.image, fetch.state),
        });
        reports.collect()
    }
}

impl World {
    /// Follows the requests of the leader, and ends the attempts that are due.
    pub(super) fn prepare_images(&mut self, node: usize) {
        if !self.script.prepares_images {
            return;
        }
        let machine = &mut self.nodes[node];
        let Some(agent) = &mut machine.agent else { return };
        let Some(assignment) = agent.set.node() else { return };
        let requests = &assignment.images_to_prepare;
        agent.fetches.retain(|fetch| requests.contains(&fetch.request));
        for request in requests {
            if agent.fetches.iter().all(|fetch| fetch.request != *request) {
                agent.fetches.push(Fetch {
                    request: request.clone(),
                    state: PreparationState::Fetching,
                    ends_at: self.now + self.rng.below(FETCH_MS_MAX),
                });
            }
        }
        for fetch in &mut agent.fetches {
            if fetch.state == PreparationState::Ready || fetch.ends_at > self.now {
                continue;
            }
            if !self.healed && self.rng.one_in(FAILURE_EVERY) {
                fetch.state = PreparationState::Failed;
                fetch.ends_at = self.now + self.rng.below(RETRY_MS_MAX);
            } else {
                fetch.state = PreparationState::Ready;
                machine.prepared_count += 1;
            }
        }
    }
}
