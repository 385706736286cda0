//! Hosts and paths of the HTTP ingress: each belongs to one service or route of the cluster, or to several routes that allow an overlap.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{HostPattern, IngressRule, PathPattern};
use gantry_model::{ApiError, ServiceId};
use gantry_state::{Claimant, State};

/// Maximum number of routes with one host and path. A change of one of them resends the frontends of all.
const OVERLAPPING_MAX: usize = 16;

/// Tracks the ingress routes of stored services and of services being admitted.
pub struct RouteAllocator<'a> {
    state: &'a State,
    /// Routes of the services being admitted.
    rules: BTreeMap<(HostPattern, PathPattern), String>,
    /// The keys of `rules` by service.
    claimed: BTreeMap<ServiceId, Vec<(HostPattern, PathPattern)>>,
    /// Services whose stored rules no longer count.
    released: BTreeSet<ServiceId>,
}

impl<'a> RouteAllocator<'a> {
    /// Creates an allocator on top of the stored services. The routes of a service being deleted are free.
    pub const fn of(state: &'a State) -> Self {
        Self {
            state,
            rules: BTreeMap::new(),
            claimed: BTreeMap::new(),
            released: BTreeSet::new(),
        }
    }

    /// Releases the routes of services that are about to be updated or deleted, so that routes can move between
    /// services.
    pub fn release(&mut self, services: impl Iterator<Item = ServiceId>) {
        self.released.extend(services);
    }

    /// Claims the routes of a service's rules, replacing its previous routes.
    ///
    /// # Errors
    /// Fails if another service has the same host and path.
    pub fn claim<'b>(
        &mut self,
        object: &str,
        id: ServiceId,
        rules: impl IntoIterator<Item = &'b IngressRule>,
    ) -> Result<(), ApiError> {
        for key in self.claimed.remove(&id).unwrap_or_default() {
            self.rules.remove(&key);
        }
        self.released.insert(id);
        for rule in rules {
            if let Some(owner) = self.owner(rule) {
                let reason = if owner == object {
                    format!("has two ingress rules for {rule}")
                } else {
                    format!("requests for {rule} are already routed to {owner}")
                };
                let hint = "give it another host or path, or remove the rule of that service";
                return Err(ApiError::conflict(object, reason).hint(hint));
            }
            let key = (rule.host.clone(), rule.path.clone());
            self.claimed.entry(id).or_default().push(key.clone());
            self.rules.insert(key, object.to_string());
        }
        Ok(())
    }

    /// Checks the rules of a stored route.
    ///
    /// # Errors
    /// Fails if a host and path has another claimant, unless both allow an overlap.
    pub fn claim_route(&mut self, route: Claimant<'_>) -> Result<(), ApiError> {
        let state = self.state;
        let is_shared = |rule: &IngressRule| {
            let claimants = state.claimants_of_route(&rule.host, &rule.path);
            let others: Vec<Claimant<'_>> = claimants.filter(|other| other.id != route.id).collect();
            others.len() < OVERLAPPING_MAX && others.iter().all(|other| other.allows_overlap() || other.is_deleting())
        };
        let exclusive = route
            .rules()
            .filter(|rule| !(route.allows_overlap() && is_shared(rule)));
        self.claim(&route.object(), route.id, exclusive)
    }

    fn owner(&self, rule: &IngressRule) -> Option<String> {
        let pending = self.rules.get(&(rule.host.clone(), rule.path.clone()));
        let holds = |holder: &Claimant<'_>| !holder.is_deleting() && !self.released.contains(&holder.id);
        pending.cloned().or_else(|| {
            let mut stored = self.state.claimants_of_route(&rule.host, &rule.path);
            stored.find(holds).map(Claimant::object)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(host: &str, path: &str) -> IngressRule {
        let host = host.parse().expect("a host");
        let path = path.parse().expect("a path");
        IngressRule::new(host, path, Some(80))
    }

    #[test]
    fn a_host_and_path_belong_to_one_service() {
        let state = State::default();
        let mut taken = RouteAllocator::of(&state);
        let web = "service shop/web";
        let api = "service shop/api";
        assert_eq!(
            taken.claim(web, ServiceId(1), &[rule("a", "/"), rule("b", "/")]),
            Ok(())
        );
        assert_eq!(taken.claim(api, ServiceId(2), &[rule("a", "/api")]), Ok(()));
        let refused = taken
            .claim(api, ServiceId(2), &[rule("A", "/")])
            .expect_err("web has it");
        assert!(refused.reason.contains(web) && refused.object == api, "{refused}");
        assert_eq!(
            taken.claim(web, ServiceId(1), &[rule("b", "/")]),
            Ok(()),
            "a service keeps its own route"
        );
        assert_eq!(
            taken.claim(api, ServiceId(2), &[rule("a", "/")]),
            Ok(()),
            "the route was released"
        );
        let twice = taken.claim(web, ServiceId(1), &[rule("c", "/"), rule("c", "/")]);
        assert!(twice.is_err_and(|error| error.reason.contains("two")));
    }
}
