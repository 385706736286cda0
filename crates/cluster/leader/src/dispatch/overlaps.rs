//! Decides which of the routes that share a host and path gets its requests: the oldest one whose frontend exists.
//!
//! A route that replaces another thus takes over in the change that deletes the old route or its frontend, and never earlier.
//!
//! **Invariant:** a route of another namespace wins even without its frontend. Otherwise its editors could take over requests that are
//! being served, by creating that frontend.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{Kind, ResourceKey};
use gantry_model::spec::{HostPattern, IngressRule, PathPattern};
use gantry_model::{ServiceId, Timestamp};
use gantry_state::{Claimant, State};

/// Answers that question for many rules of one state.
#[derive(Debug)]
pub struct Overlaps<'a> {
    state: &'a State,
    /// The hosts and paths for which a route has a frontend, once it was compared with another.
    servable: BTreeMap<ServiceId, BTreeSet<(&'a HostPattern, &'a PathPattern)>>,
}

impl<'a> Overlaps<'a> {
    /// Starts without knowing any route.
    #[must_use]
    pub const fn of(state: &'a State) -> Self {
        Self {
            state,
            servable: BTreeMap::new(),
        }
    }

    /// Returns the route that gets the requests for a rule of `route` instead, if any.
    pub fn winner_over(&mut self, route: Claimant<'a>, rule: &'a IngressRule) -> Option<Claimant<'a>> {
        let state = self.state;
        let others = sharing(state, route, rule);
        let older = others.filter(|other| rank(state, *other) < rank(state, route));
        let serving = older.filter(|other| other.namespace != route.namespace || self.can_serve(*other, rule));
        serving.min_by_key(|other| rank(state, *other))
    }

    fn can_serve(&mut self, route: Claimant<'a>, rule: &'a IngressRule) -> bool {
        let state = self.state;
        let servable = self.servable.entry(route.id).or_insert_with(|| {
            let routed = route.routed();
            let with_frontend = routed.filter(|(name, _)| state.frontend_named(route.namespace, name).is_some());
            with_frontend.map(|(_, own)| (&own.host, &own.path)).collect()
        });
        servable.contains(&(&rule.host, &rule.path))
    }
}

/// Returns the frontends of the routes in `state` that share a host and path with `route`.
pub(super) fn rival_frontends(state: &State, route: Claimant<'_>) -> BTreeSet<ServiceId> {
    let rivals = route.rules().flat_map(|rule| sharing(state, route, rule));
    let rivals: BTreeMap<ServiceId, Claimant<'_>> = rivals.map(|rival| (rival.id, rival)).collect();
    let mut frontends = BTreeSet::new();
    for rival in rivals.into_values() {
        let found = rival
            .routed()
            .filter_map(|(name, _)| state.frontend_named(rival.namespace, name));
        frontends.extend(found.map(|frontend| frontend.id));
    }
    frontends
}

/// Iterates over the other routes with the host and path of a rule.
fn sharing<'a>(
    state: &'a State,
    route: Claimant<'_>,
    rule: &IngressRule,
) -> impl Iterator<Item = Claimant<'a>> + use<'a> {
    let id = route.id;
    let claimants = state.claimants_of_route(&rule.host, &rule.path);
    claimants.filter(move |other| other.id != id && other.allows_overlap())
}

/// A lower rank wins.
fn rank(state: &State, route: Claimant<'_>) -> (Option<Timestamp>, ServiceId) {
    let key = ResourceKey::new(Kind::Route, route.namespace.as_str(), route.name.as_str());
    (state.resource(&key).map(|stored| stored.metadata.created_at), route.id)
}
