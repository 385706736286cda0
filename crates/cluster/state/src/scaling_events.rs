//! Records the changes of the size of a Deployment's ReplicaSets. They follow from each transaction, and so cost no writes.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Replica, Service};
use gantry_model::spec::{Mode, PodNaming};
use gantry_model::{ServiceId, Timestamp};

use crate::{Change, Key, NewEvent, Object, State};

/// What a transaction has done to one service.
#[derive(Default)]
struct Effect<'a> {
    /// The first change of the service itself.
    change: Option<&'a Change>,
    /// By revision, the change of the number of active replicas.
    growth: BTreeMap<u32, i64>,
}

impl State {
    /// Records an event for each revision of a Deployment whose number of desired replicas has changed.
    pub(crate) fn record_scaling(&mut self, changes: &[Change], at: Timestamp) {
        // A Deployment's replicas have generated names.
        if self.indexes.name_stems.is_empty() {
            return;
        }
        let mut effects: BTreeMap<ServiceId, Effect<'_>> = BTreeMap::new();
        for change in changes {
            if let Key::Service(id) = change.key {
                effects.entry(id).or_default().change.get_or_insert(change);
            }
            let before = active_in(change.before.as_deref());
            let after = active_in(change.after.as_deref());
            for (place, step) in [(before, -1), (after, 1)] {
                if let Some((service, revision)) = place.filter(|_| before != after) {
                    *effects.entry(service).or_default().growth.entry(revision).or_default() += step;
                }
            }
        }
        for (id, effect) in effects {
            let deployment = self.service(id).filter(|service| has_replica_sets(service));
            let events = deployment.map(|service| self.scaling_events(service, &effect));
            for event in events.unwrap_or_default() {
                self.record(event, at);
            }
        }
    }

    fn scaling_events(&self, service: &Service, effect: &Effect<'_>) -> Vec<NewEvent> {
        let before = match effect.change {
            Some(change) => change.before.as_deref().and_then(Object::as_service),
            None if is_rolling(service) => Some(service),
            // A replica that replaces another changes no size.
            None => return Vec::new(),
        };
        let mut revisions = effect.growth.clone();
        for version in before.into_iter().chain([service]) {
            revisions.entry(version.revision).or_default();
        }
        let event = |(revision, growth): (u32, i64)| {
            let spec = &self.revision_of(service.id, revision)?.spec;
            let Some(PodNaming::Generated { prefix }) = &spec.template.identity.naming else {
                return None;
            };
            let is_own = |replica: &&Replica| replica.revision == revision && replica.is_active();
            let active = i64::try_from(self.replicas_of(service.id).filter(is_own).count()).ok()?;
            let from = before.map_or(0, |before| size(before, revision, active - growth));
            let to = size(service, revision, active);
            let direction = if to > from { "up" } else { "down" };
            let message = format!("scaled {direction} replica set {prefix} from {from} to {to}");
            (from != to).then(|| NewEvent::new(service.reference(), EventKind::Scaled, message))
        };
        revisions.into_iter().filter_map(event).collect()
    }
}

/// Returns the service and the revision of an active replica.
fn active_in(object: Option<&Object>) -> Option<(ServiceId, u32)> {
    let replica = object?.as_replica()?;
    replica.is_active().then_some((replica.service, replica.revision))
}

/// Whether the replicas are named after their revision, as in a Deployment, and not after the object that manages the service.
fn has_replica_sets(service: &Service) -> bool {
    let Some(PodNaming::Generated { prefix }) = &service.spec.template.identity.naming else {
        return false;
    };
    let is_scaled = matches!(service.spec.mode, Mode::Replicated { .. }) && service.metadata.single_replica.is_none();
    is_scaled
        && !service.deleting
        && service
            .managing_owner()
            .is_some_and(|owner| owner.name.as_str() != prefix)
}

fn is_rolling(service: &Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.is_open())
}

/// Returns how many replicas a revision with `active` ones is meant to have.
fn size(service: &Service, revision: u32, active: i64) -> i64 {
    match revision == service.revision && !is_rolling(service) {
        true => service.spec.mode.slots().unwrap_or(0).into(),
        false => active,
    }
}
