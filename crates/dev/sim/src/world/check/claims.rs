//! A service is reachable as specified, on ports and addresses that no other service has.

use std::collections::BTreeSet;

use gantry_model::object::Service;

use super::Checker;

impl Checker {
    pub(super) fn check_claims(&mut self, now: u64, service: &Service) {
        let wanted = wanted_networks(service);
        // Former networks are retained during rollouts. `find_leftover_network` checks that they are released.
        if !wanted.iter().all(|network| service.networks.contains_key(*network)) {
            let message = format!(
                "{} is not attached to {wanted:?}: {:?}",
                service.object(),
                service.networks
            );
            self.violation(now, "claims", message);
        }
        for contested in self.state.claim_violations(service) {
            self.violation(now, "claims", contested.message);
        }
    }

    /// Describes a network that a service is on although neither its spec nor any rollout needs that.
    pub(super) fn find_leftover_network(&self) -> Option<String> {
        let is_updating = |service: &Service| service.rollout.as_deref().is_some_and(|rollout| rollout.is_open());
        if self.state.services().any(is_updating) {
            return None;
        }
        self.state.services().find_map(|service| {
            let wanted = wanted_networks(service);
            let network = service.networks.keys().find(|network| !wanted.contains(network))?;
            Some(format!("{} is still on network {network}", service.object()))
        })
    }
}

fn wanted_networks(service: &Service) -> BTreeSet<&String> {
    let attachments = service.spec.networks.values();
    attachments.map(|attachment| &attachment.network).collect()
}
