//! The matches of the ingress's default listeners. Each belongs to one service or route, or to several that
//! [may overlap](Claimant::may_overlap).

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::IngressRule;
use gantry_model::{ApiError, Name, ServiceId};
use gantry_state::{Claimant, Source, State};

/// Maximum number of services and routes with one match. A change of one of them resends all.
const OVERLAPPING_MAX: usize = 16;

/// Tracks the ingress rules of stored services and of services being admitted.
pub struct RouteAllocator<'a> {
    state: &'a State,
    /// The services being admitted, by what their rules match.
    rules: BTreeMap<String, String>,
    /// The keys of `rules` by service.
    claimed: BTreeMap<ServiceId, Vec<String>>,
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

    /// Claims the matches of a service's rules, replacing its previous ones.
    ///
    /// # Errors
    /// Fails if another service, or a route of another namespace, has the same match.
    pub fn claim(
        &mut self,
        object: &str,
        namespace: &Name,
        id: ServiceId,
        rules: &[IngressRule],
    ) -> Result<(), ApiError> {
        for key in self.claimed.remove(&id).unwrap_or_default() {
            self.rules.remove(&key);
        }
        self.released.insert(id);
        let may_overlap =
            |other: Claimant<'_>| matches!(other.source, Source::Route(_)) && other.namespace == namespace;
        for rule in rules {
            let key = rule.to_string();
            if let Some(owner) = self.rules.get(&key) {
                return Err(taken(object, owner, rule));
            }
            self.check(object, rule, &may_overlap)?;
            self.claimed.entry(id).or_default().push(key.clone());
            self.rules.insert(key, object.to_string());
        }
        Ok(())
    }

    /// Checks the rules of a stored route.
    ///
    /// # Errors
    /// Fails if a service of another namespace has the same match.
    pub fn claim_route(&mut self, route: Claimant<'_>) -> Result<(), ApiError> {
        self.released.insert(route.id);
        let object = route.object();
        for rule in route.default_rules() {
            self.check(&object, rule, &|other| route.may_overlap(other))?;
        }
        Ok(())
    }

    fn check(
        &self,
        object: &str,
        rule: &IngressRule,
        may_overlap: &dyn Fn(Claimant<'_>) -> bool,
    ) -> Result<(), ApiError> {
        let holds = |holder: &Claimant<'_>| !holder.is_deleting() && !self.released.contains(&holder.id);
        for (index, holder) in self.state.claimants_of_route(rule).filter(holds).enumerate() {
            if index + 1 >= OVERLAPPING_MAX || !may_overlap(holder) {
                return Err(taken(object, &holder.object(), rule));
            }
        }
        Ok(())
    }
}

fn taken(object: &str, owner: &str, rule: &IngressRule) -> ApiError {
    let reason = if owner == object {
        format!("has two ingress rules for {rule}")
    } else {
        format!("requests for {rule} are already routed to {owner}")
    };
    ApiError::conflict(object, reason).hint("give it another host or path, or remove the rule of that service")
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
        let shop = Name::new("shop").expect("a name");
        let web = "service shop/web";
        let api = "service shop/api";
        assert_eq!(
            taken.claim(web, &shop, ServiceId(1), &[rule("a", "/"), rule("b", "/")]),
            Ok(())
        );
        assert_eq!(taken.claim(api, &shop, ServiceId(2), &[rule("a", "/api")]), Ok(()));
        let refused = taken
            .claim(api, &shop, ServiceId(2), &[rule("A", "/")])
            .expect_err("web has it");
        assert!(refused.reason.contains(web) && refused.object == api, "{refused}");
        assert_eq!(
            taken.claim(web, &shop, ServiceId(1), &[rule("b", "/")]),
            Ok(()),
            "a service keeps its own route"
        );
        assert_eq!(
            taken.claim(api, &shop, ServiceId(2), &[rule("a", "/")]),
            Ok(()),
            "the route was released"
        );
        let twice = taken.claim(web, &shop, ServiceId(1), &[rule("c", "/"), rule("c", "/")]);
        assert!(twice.is_err_and(|error| error.reason.contains("two")));
    }
}
