//! Decides which of the rules with the same match gets its requests: that of the oldest route.
//!
//! On the default listeners, a rule whose frontends are all gone yields to a newer one that has a frontend. A route that replaces another
//! thus takes over in the change that deletes the old route or its frontend, and never earlier.
//!
//! **Invariant:** a rule never yields to another namespace, whose editors could otherwise take over its requests.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::ServiceId;
use gantry_model::resource::Attachment;
use gantry_model::spec::{Conditions, HostPattern, IngressRule, PathPattern};
use gantry_state::{Claimant, Source, State};

/// What [`IngressRule::has_same_match`] compares.
pub(super) type Match<'a> = (&'a HostPattern, &'a PathPattern, &'a Conditions, bool);

pub(super) fn match_of(rule: &IngressRule) -> Match<'_> {
    (&rule.host, &rule.path, &*rule.conditions, rule.is_stream)
}

/// Answers that question for many rules of one state.
#[derive(Debug)]
pub struct Overlaps<'a> {
    state: &'a State,
    /// The matches for which a route lacks no frontend, once it was compared with another.
    servable: BTreeMap<ServiceId, BTreeSet<Match<'a>>>,
    /// The oldest route for each match on a gateway's listener, once a route of that listener was examined.
    oldest: BTreeMap<&'a Attachment, BTreeMap<Match<'a>, Claimant<'a>>>,
}

impl<'a> Overlaps<'a> {
    /// Starts without knowing any route.
    #[must_use]
    pub const fn of(state: &'a State) -> Self {
        Self {
            state,
            servable: BTreeMap::new(),
            oldest: BTreeMap::new(),
        }
    }

    /// Returns the state.
    #[must_use]
    pub const fn state(&self) -> &'a State {
        self.state
    }

    /// Returns the route that gets all requests for a rule of `route` instead, if any.
    pub fn winner_over(&mut self, route: Claimant<'a>, rule: &'a IngressRule) -> Option<Claimant<'a>> {
        let winners = route.attachments().iter().map(|attachment| {
            let oldest = self.oldest_on(attachment).get(&match_of(rule)).copied();
            oldest.filter(|oldest| oldest.id != route.id)
        });
        if let Some(winner) = winners.reduce(Option::and) {
            return winner;
        }
        let is_older = |other: &Claimant<'_>| other.rule_source() < route.rule_source();
        let older = twins(self.state, route, rule).into_iter().filter(is_older);
        let serving = older.filter(|other| !self.yields(*other, rule));
        serving.min_by_key(|other| other.rule_source())
    }

    /// Returns whether the rule of a stored route with this match is withdrawn in favor of another route.
    pub fn yields(&mut self, route: Claimant<'a>, rule: &'a IngressRule) -> bool {
        let others = twins(self.state, route, rule).into_iter();
        let remaining = others.filter(|other| other.namespace != route.namespace || self.can_serve(*other, rule));
        let successor = remaining.min_by_key(|other| other.rule_source());
        matches!(route.source, Source::Route(_))
            && successor.is_some_and(|successor| successor.namespace == route.namespace)
            && !self.can_serve(route, rule)
    }

    fn can_serve(&mut self, route: Claimant<'a>, rule: &'a IngressRule) -> bool {
        let state = self.state;
        let servable = self.servable.entry(route.id).or_insert_with(|| {
            let rules = route.rules().filter(|own| !is_orphaned(state, route, own));
            rules.map(match_of).collect()
        });
        servable.contains(&match_of(rule))
    }

    fn oldest_on(&mut self, attachment: &'a Attachment) -> &BTreeMap<Match<'a>, Claimant<'a>> {
        let state = self.state;
        self.oldest.entry(attachment).or_insert_with(|| {
            let attached = state
                .routes_attached_to(&attachment.namespace, &attachment.gateway)
                .into_iter();
            let mut routes: Vec<Claimant<'a>> = attached
                .filter(|route| route.attachments().contains(attachment))
                .collect();
            routes.sort_by_cached_key(|route| route.rule_source());
            let mut oldest = BTreeMap::new();
            for route in routes {
                for rule in route.rules() {
                    oldest.entry(match_of(rule)).or_insert(route);
                }
            }
            oldest
        })
    }
}

/// Returns whether a rule forwards its requests, and names only frontends that do not exist.
fn is_orphaned(state: &State, route: Claimant<'_>, rule: &IngressRule) -> bool {
    let mut targets = rule.backends.iter().filter_map(|backend| backend.target.as_ref());
    rule.filters.fixed_response.is_none()
        && rule.filters.respond.is_none()
        && rule.filters.redirect.is_none()
        && !rule.backends.is_empty()
        && targets.all(|target| {
            let namespace = target.namespace_or(route.namespace);
            let name = target.frontend.as_ref();
            name.is_some_and(|name| state.frontend_named(namespace, name).is_none())
        })
}

/// Returns the other routes with the match of a rule, if `route` is on the default listeners.
pub(super) fn twins<'a>(state: &'a State, route: Claimant<'_>, rule: &IngressRule) -> Vec<Claimant<'a>> {
    if !route.attachments().is_empty() {
        return Vec::new();
    }
    let claimants = state.claimants_of_route(rule);
    claimants
        .filter(|other| other.id != route.id && !other.is_deleting())
        .collect()
}
