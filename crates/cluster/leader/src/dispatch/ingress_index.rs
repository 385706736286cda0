//! Indexes what only ingress nodes receive: stored routes, gateways, and the secrets of all rules and listeners.

use std::collections::BTreeSet;

use gantry_model::assignment::AssignmentKey;
use gantry_model::object::DataRecord;
use gantry_model::spec::{DataKind, IngressRule};
use gantry_model::{DataId, Name, ServiceId};
use gantry_state::{Change, Claimant, Source, State};

use super::default_certificate;

/// The routes and gateways, and who uses which secret.
#[derive(Debug, Default)]
pub struct IngressIndex {
    /// The keys of the routes and gateways.
    keys: BTreeSet<AssignmentKey>,
    /// Those keys by the namespace and name of each secret that they use.
    by_secret: BTreeSet<(Name, Name, AssignmentKey)>,
    /// The versions of the secrets that the rules of services use.
    pinned: BTreeSet<(DataId, ServiceId)>,
    /// The services that retain rules for outgoing revisions.
    retaining: BTreeSet<ServiceId>,
    /// The services whose rules may contain credentials. Other nodes get their frontends without the rules.
    pub confidential: BTreeSet<ServiceId>,
}

impl IngressIndex {
    /// Builds the index from a state.
    pub fn of(state: &State) -> Self {
        let mut index = Self::default();
        state.all_claimants().for_each(|claimant| index.set(claimant, true));
        index
    }

    /// Processes a change.
    pub fn changed(&mut self, change: &Change) {
        for (object, is_present) in [(&change.before, false), (&change.after, true)] {
            if let Some(claimant) = object.as_deref().and_then(Claimant::of) {
                self.set(claimant, is_present);
            }
        }
    }

    fn set(&mut self, claimant: Claimant<'_>, is_present: bool) {
        if let Some(key) = key_of(claimant) {
            set(&mut self.keys, key, is_present);
            for secret in claimant.secrets() {
                let namespace = secret.namespace_or(claimant.namespace).clone();
                set(&mut self.by_secret, (namespace, secret.source.clone(), key), is_present);
            }
        } else if let Source::Service(service) = claimant.source {
            for id in claimant.secrets().filter_map(|secret| secret.id) {
                set(&mut self.pinned, (id, service.id), is_present);
            }
            if claimant.live_rules().any(may_have_credentials) {
                set(&mut self.confidential, service.id, is_present);
            }
            if service.retained().iter().any(|revision| !revision.ingress.is_empty()) {
                set(&mut self.retaining, service.id, is_present);
            }
        }
    }

    /// Returns the keys of everything that an ingress node receives for its ingress, in order.
    pub fn keys(&self, state: &State) -> Vec<AssignmentKey> {
        let named = self.by_secret.iter();
        let newest = named.filter_map(|(namespace, name, _)| state.data_named(DataKind::Secret, namespace, name));
        let versions = newest
            .map(|record| record.id)
            .chain(self.pinned.iter().map(|(id, _)| *id));
        let versions: BTreeSet<DataId> = versions.chain(default_certificate::version(state)).collect();
        let secrets = versions.into_iter().map(AssignmentKey::Data);
        secrets.chain(self.keys.iter().copied()).collect()
    }

    /// Iterates over the routes and gateways that use the newest version of the secret with the name of `data`.
    pub fn users<'a>(&'a self, data: &'a DataRecord) -> impl Iterator<Item = AssignmentKey> + 'a {
        let first = (data.namespace.clone(), data.name.clone(), AssignmentKey::Node);
        let named = self.by_secret.range(first..).take_while(|(namespace, name, _)| {
            data.kind == DataKind::Secret && *namespace == data.namespace && *name == data.name
        });
        named.map(|(_, _, key)| *key)
    }

    /// Returns whether the ingress needs this version of a secret.
    pub fn needs(&self, state: &State, data: &DataRecord) -> bool {
        let services = (data.id, ServiceId(0))..=(data.id, ServiceId(u64::MAX));
        let newest = || state.data_named(data.kind, &data.namespace, &data.name);
        self.pinned.range(services).next().is_some()
            || default_certificate::version(state) == Some(data.id)
            || (self.users(data).next().is_some() && newest().is_some_and(|newest| newest.id == data.id))
    }

    /// Iterates over the services that retain rules for outgoing revisions.
    pub fn retaining(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.retaining.iter().copied()
    }
}

/// Returns the key of the assignment of a stored route or gateway.
pub fn key_of(claimant: Claimant<'_>) -> Option<AssignmentKey> {
    match claimant.source {
        Source::Route(_) => Some(AssignmentKey::Route(claimant.id)),
        Source::Gateway(_) => Some(AssignmentKey::Gateway(claimant.id)),
        Source::Service(_) | Source::Frontend(_) => None,
    }
}

/// Returns whether a rule has password hashes, or values that the headers or the query of a request get or must have.
fn may_have_credentials(rule: &IngressRule) -> bool {
    let of_backends = rule.backends.iter().map(|backend| &*backend.request_headers);
    let mut changes = of_backends.chain([&rule.filters.request_headers]);
    rule.protections.basic.iter().any(|basic| !basic.users.is_empty())
        || !rule.conditions.headers.is_empty()
        || !rule.conditions.query.is_empty()
        || !rule.filters.computed_headers.is_empty()
        || rule.filters.respond.is_some()
        || changes.any(|changes| !changes.set.is_empty() || !changes.add.is_empty())
}

fn set<T: Ord>(index: &mut BTreeSet<T>, entry: T, is_present: bool) {
    if is_present {
        index.insert(entry);
    } else {
        index.remove(&entry);
    }
}
