//! The matches of the ingress's default listeners. Each belongs to one service or route, or to several that
//! [may overlap](Claimant::may_overlap).

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{IngressRule, ServiceSpec};
use gantry_model::{ApiError, Name, ServiceId};
use gantry_state::{Claimant, State};

/// Maximum number of services and routes with one match. A change of one of them resends all.
const OVERLAPPING_MAX: usize = 16;

/// A rule whose match is being claimed.
struct ClaimedRule<'a> {
    rule: &'a IngressRule,
    /// The rule as an error shows it, because the error of an automatic rollback becomes an event.
    shown: &'a IngressRule,
}

/// Tracks the ingress rules of stored services and of services being admitted.
pub struct RouteAllocator<'a> {
    state: &'a State,
    /// The services being admitted, which are of one namespace, by what their rules match.
    admitted: BTreeMap<String, BTreeSet<ServiceId>>,
    /// Services whose stored rules no longer count.
    released: BTreeSet<ServiceId>,
}

impl<'a> RouteAllocator<'a> {
    /// Creates an allocator on top of the stored services. The routes of a service being deleted are free.
    pub const fn of(state: &'a State) -> Self {
        Self {
            state,
            admitted: BTreeMap::new(),
            released: BTreeSet::new(),
        }
    }

    /// Releases the routes of services that are about to be updated or deleted, so that routes can move between
    /// services.
    pub fn release(&mut self, services: impl Iterator<Item = ServiceId>) {
        self.released.extend(services);
    }

    /// Claims the matches of a service's rules instead of its stored ones.
    ///
    /// # Errors
    /// Fails if another namespace has the same match, or too many of its own services and routes.
    pub fn claim(&mut self, object: &str, namespace: &Name, id: ServiceId, spec: &ServiceSpec) -> Result<(), ApiError> {
        self.released.insert(id);
        for rule in &spec.ingress {
            let admitted = self.admitted.entry(rule.to_string()).or_default();
            admitted.insert(id);
            let count = admitted.len();
            let shown = spec.public_rule(rule);
            let claimed = ClaimedRule { rule, shown: &shown };
            self.check(object, claimed, count, &|other| other.namespace == namespace)?;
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
            let claimed = ClaimedRule { rule, shown: rule };
            self.check(&object, claimed, 1, &|other| route.may_overlap(other))?;
        }
        Ok(())
    }

    /// `admitted` is the number of those being admitted that have the rule's match.
    fn check(
        &self,
        object: &str,
        ClaimedRule { rule, shown }: ClaimedRule<'_>,
        admitted: usize,
        may_overlap: &dyn Fn(Claimant<'_>) -> bool,
    ) -> Result<(), ApiError> {
        let holders = self.holders(rule);
        let reason = match holders.iter().find(|holder| !may_overlap(**holder)) {
            Some(holder) => format!("requests for {shown} are already routed to {}", holder.object()),
            None if holders.len() + admitted > OVERLAPPING_MAX => {
                format!("more than {OVERLAPPING_MAX} services and routes have a rule for {shown}")
            }
            None => return Ok(()),
        };
        Err(ApiError::conflict(object, reason).hint("give it another host or path, or remove the other rule"))
    }

    /// Returns the stored services and routes that have the rule's match, and are neither being deleted nor released.
    fn holders(&self, rule: &IngressRule) -> Vec<Claimant<'a>> {
        self.state
            .claimants_of_route(rule)
            .filter(|holder| !holder.is_deleting() && !self.released.contains(&holder.id))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::{HIDDEN, ValueMatch};

    use super::*;

    #[test]
    fn a_limited_number_of_services_can_have_one_match() {
        let state = State::default();
        let mut allocator = RouteAllocator::of(&state);
        let shop = Name::new("shop").unwrap();
        let mut rule = IngressRule::new("a".parse().unwrap(), "/".parse().unwrap(), Some(80));
        rule.conditions.headers.push(ValueMatch {
            name: "x-key".to_string(),
            value: "s3cret".to_string(),
            is_regex: false,
        });
        let mut spec = ServiceSpec::default();
        spec.ingress.push(rule);
        spec.mark_confidential(&["s3cret".to_string()].into());
        let mut claim = |id| allocator.claim("service shop/web", &shop, ServiceId(id), &spec);
        for id in (1..=16).chain([1]) {
            assert_eq!(claim(id), Ok(()));
        }
        let reason = claim(17).expect_err("too many").reason;
        assert!(reason.contains(HIDDEN) && !reason.contains("s3cret"), "{reason}");
    }
}
