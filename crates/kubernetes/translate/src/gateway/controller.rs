//! Decides which objects to evaluate, and in what order.
//!
//! An object is first *resolved*: what it refers to is read, and what is derived from it is written. Statuses are *reported* only when
//! nothing is left to resolve, because they depend on other objects: a listener counts its routes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_state::{Change, Claimant, Key, Object, Op, State, Transaction};

use super::batch::Batch;
use super::class;
use super::index::Index;
use super::parent::{self, Attached, ListenerSet, Parent};
use super::policy::{Policies, Policy, Uses};
use super::reader::{Grants, Input, Reader};
use super::route::{self, Claims, Resolved, Route};
use super::subject::{Subject, Type};
use crate::{ObjectKey, Write};

/// Maximum number of objects that one step resolves or reports, which bounds its duration.
const EVALUATIONS_MAX: usize = 1024;

/// The controller of one leader's term.
#[derive(Debug, Default)]
pub struct Controller {
    unresolved: BTreeSet<Subject>,
    unreported: BTreeSet<Subject>,
    /// What each object has read.
    inputs: Index<Input, Subject>,

    grants: Grants,
    sets: BTreeMap<Subject, ListenerSet>,
    parents: BTreeMap<Subject, Parent>,
    /// The former parents whose status has yet to be reset.
    released: BTreeSet<Subject>,
    policies: Policies,
    routes: BTreeMap<Subject, Route>,
    attached: Attached,
    uses: Uses,
    claims: Claims,

    /// The objects of the last step.
    evaluated: Vec<Subject>,
    /// What the last step has written, which needs no evaluation when it comes back as a change.
    written: BTreeMap<ResourceKey, Resource>,
    /// What another writer has changed instead. Its status waits for one step, so that a hot object cannot fail every batch.
    contended: BTreeSet<ResourceKey>,
    evaluations: u64,
}

impl Controller {
    /// Starts with every object of a state to evaluate.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let keys = state.resources_from(ResourceKey::new(Kind::Generic, "", ""));
        let stored = keys.filter_map(|(key, _)| Subject::stored_at(key));
        let derived = state.resources(Kind::Gateway).chain(state.resources(Kind::Route));
        let sources = derived.filter_map(Subject::source_of);
        Self {
            unresolved: stored.chain(sources).chain([class::built_in()]).collect(),
            ..Self::default()
        }
    }

    /// Takes note of a change of a resource, a service, a node or the cluster's record.
    pub fn observe(&mut self, change: &Change) {
        let [before, after] = [change.before.as_deref(), change.after.as_deref()];
        let ports = [before, after].map(|object| {
            let frontend = object.and_then(Claimant::of).and_then(Claimant::frontend)?;
            Some((frontend.namespace, frontend.name, frontend.vip_ports))
        });
        for (namespace, name, _) in ports.iter().flatten().filter(|_| ports[0] != ports[1]) {
            self.touch(&Input::Frontend(ObjectKey::new(namespace.as_str(), name.as_str())));
            self.touch(&Input::Addresses);
        }
        if let Some(holder) = before.and_then(Claimant::of) {
            self.touch(&Input::Holder(holder.id));
        }
        if let Some(owner) = after
            .and_then(Claimant::of)
            .filter(|owner| owner.default_rules().next().is_some())
        {
            self.touch(&Input::DefaultRules(owner.namespace.as_str().into()));
        }
        let nodes = [before, after].map(|object| match object {
            Some(Object::Node(node)) => Some((&node.address, node.status, &node.labels, &node.facts.ingress)),
            _ => None,
        });
        if nodes[0] != nodes[1] || change.key == Key::Cluster {
            self.touch(&Input::Addresses);
            let gateways = self.parents.keys().filter(|parent| parent.kind == Type::Gateway);
            self.unreported.extend(gateways.cloned());
        }
        let Key::Resource(key) = &change.key else { return };
        if matches!(key.kind, Kind::Gateway | Kind::Frontend) {
            self.touch(&Input::Addresses);
        }
        if let Some(written) = self.written.remove(key) {
            if after.and_then(Object::as_resource) == Some(&written) {
                return;
            }
            self.contended.insert(key.clone());
        }
        self.unresolved.extend(Subject::stored_at(key));
        self.touch(&Input::Resource(key.clone()));
    }

    /// Returns whether a step has anything to evaluate.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.unresolved.is_empty() || !self.unreported.is_empty()
    }

    /// Returns how often an object has been resolved or reported.
    #[must_use]
    pub const fn evaluations(&self) -> u64 {
        self.evaluations
    }

    /// Evaluates some objects, and returns their writes. Exactly the changes that lead to `state` must have been observed. Unless the
    /// transaction is known to have been committed, call [`Self::retry`].
    #[must_use]
    pub fn step(&mut self, state: &State, env: &dyn Env, server_ports: &[u16]) -> Transaction {
        let principal = Principal::task("gateway-controller");
        let mut batch = Batch::new(Write::new(state, env, &principal, server_ports));
        let contended = take(&mut self.contended);
        let mut deferred = Vec::new();
        self.written.clear();
        self.forget_evaluated();
        while self.evaluated.len() < EVALUATIONS_MAX && !batch.is_full() {
            let subject = if let Some(subject) = self.unresolved.pop_first() {
                self.resolve(&mut batch, &subject);
                subject
            } else if let Some(subject) = self.unreported.pop_first() {
                if contended.contains(&subject.key()) {
                    deferred.push(subject);
                    continue;
                }
                self.report(&mut batch, &subject);
                subject
            } else {
                break;
            };
            // Only now, so that an object whose evaluation panics is not tried again before it changes.
            self.evaluated.push(subject);
            self.evaluations += 1;
        }
        self.unreported.extend(deferred);
        let (transaction, _) = batch.write.finish();
        for op in &transaction.ops {
            if let Op::Put(object) = op {
                let resource = object.as_resource();
                self.written
                    .extend(resource.map(|resource| (resource.key(), resource.clone())));
            }
        }
        transaction
    }

    /// Makes the next steps evaluate the objects of the last one again.
    pub fn retry(&mut self) {
        self.unresolved.extend(take(&mut self.evaluated));
    }

    fn forget_evaluated(&mut self) {
        for subject in take(&mut self.evaluated) {
            if !self.unreported.contains(&subject) {
                self.released.remove(&subject);
            }
        }
    }

    fn touch(&mut self, input: &Input) {
        self.unresolved.extend(self.inputs.holders(input).cloned());
    }

    fn resolve(&mut self, batch: &mut Batch<'_>, subject: &Subject) {
        let state = batch.write.state().clone();
        let document = subject.load(&state);
        let mut reader = Reader {
            state: &state,
            subject,
            grants: &self.grants,
            inputs: BTreeSet::new(),
        };
        let outcome = match subject.kind {
            Type::ReferenceGrant => Outcome::Grant(document.map(|grant| grant.spec().clone())),
            Type::GatewayClass => Outcome::Class {
                is_created: *subject == class::built_in() && class::create_built_in(&mut reader, batch),
            },
            Type::ListenerSet => Outcome::Set(document.and_then(|set| ListenerSet::resolve(&mut reader, &set))),
            Type::Gateway => {
                let parents = document.map(|gateway| parent::resolve(&mut reader, batch, &gateway, &self.sets));
                Outcome::Gateway(parents.unwrap_or_default())
            }
            Type::BackendTlsPolicy => Outcome::Policy(document.map(|policy| Policy::resolve(&mut reader, &policy))),
            Type::GrpcRoute | Type::HttpRoute | Type::TcpRoute | Type::TlsRoute | Type::UdpRoute => Outcome::Route(
                document.and_then(|route| route::resolve(&mut reader, batch, &route, &self.parents, &self.policies)),
            ),
        };
        let inputs = reader.inputs;
        self.inputs.set(subject, inputs);
        self.unreported.insert(subject.clone());
        self.record(batch, subject, outcome);
    }

    /// Remembers what an object has resolved to, and schedules the objects that this affects.
    fn record(&mut self, batch: &mut Batch<'_>, subject: &Subject, outcome: Outcome) {
        match outcome {
            Outcome::Grant(spec) => {
                if replace(&mut self.grants, subject, spec).as_ref() != self.grants.get(subject) {
                    self.touch(&Input::Grants(subject.namespace.clone()));
                }
            }
            Outcome::Class { is_created: true } => self.touch(&Input::Resource(subject.key())),
            Outcome::Class { is_created: false } => {}
            Outcome::Set(set) => {
                if self.sets.get(subject) != set.as_ref() {
                    let new = set.as_ref().map(|set| set.gateway.clone());
                    let old = replace(&mut self.sets, subject, set).map(|set| set.gateway);
                    for gateway in old.into_iter().chain(new) {
                        self.touch(&Input::Sets(gateway));
                    }
                }
            }
            Outcome::Gateway(parents) => {
                if parents.is_empty() {
                    let derived = batch.write.state().resource(&subject.derived_key());
                    if derived.is_some_and(Resource::is_derived) {
                        self.released.insert(subject.clone());
                    }
                    batch.delete(subject);
                }
                self.set_parents(subject, parents);
            }
            Outcome::Policy(policy) => {
                for service in self.policies.set(subject, policy) {
                    self.unreported.extend(self.policies.of_service(&service).cloned());
                    self.touch(&Input::Policies(service));
                }
            }
            Outcome::Route(resolved) => {
                if resolved.is_none() {
                    batch.delete(subject);
                }
                self.set_route(subject, resolved);
            }
        }
    }

    /// Replaces a Gateway and its ListenerSets.
    fn set_parents(&mut self, gateway: &Subject, parents: BTreeMap<Subject, Parent>) {
        let sets = self
            .parents
            .iter()
            .take_while(|(name, _)| name.kind == Type::ListenerSet);
        let own = sets.chain(self.parents.get_key_value(gateway));
        let gone = own.filter(|(name, parent)| parent.gateway == *gateway && !parents.contains_key(*name));
        for name in Vec::from_iter(gone.map(|(name, _)| name.clone())) {
            self.parents.remove(&name);
            self.released.insert(name.clone());
            self.unreported.insert(name.clone());
            self.touch(&Input::Parent(name));
        }
        for (name, parent) in parents {
            let old = self.parents.remove(&name);
            if old.as_ref() != Some(&parent) {
                self.unreported.insert(name.clone());
            }
            if !old.is_some_and(|old| old.has_same_sections(&parent)) {
                self.touch(&Input::Parent(name.clone()));
            }
            self.parents.insert(name, parent);
        }
    }

    fn set_route(&mut self, subject: &Subject, resolved: Option<Resolved>) {
        let (route, listeners, uses) = match resolved {
            Some(resolved) => (Some(resolved.route), resolved.listeners, resolved.uses),
            None => (None, BTreeSet::new(), BTreeSet::new()),
        };
        let counted = self.attached.set(subject, listeners);
        self.unreported.extend(counted.into_iter().map(|(parent, _)| parent));
        for (service, _) in self.uses.set(subject, uses) {
            self.unreported.extend(self.policies.of_service(&service).cloned());
        }
        let old = self.routes.remove(subject);
        let claims = old.iter().chain(&route).flat_map(|route| route.claims.keys());
        let winners = Vec::from_iter(claims.map(|claim| (*claim, self.claims.holders(claim).next().cloned())));
        if let Some(old) = old {
            self.claims.set(&old.rank, BTreeSet::new());
        }
        if let Some(route) = route {
            self.claims.set(&route.rank, route.claims.keys().copied().collect());
            self.routes.insert(subject.clone(), route);
        }
        for (claim, winner) in winners {
            if self.claims.holders(&claim).next() != winner.as_ref() {
                let holders = self.claims.holders(&claim);
                self.unreported.extend(holders.map(|(_, _, route)| route.clone()));
            }
        }
    }

    fn report(&self, batch: &mut Batch<'_>, subject: &Subject) {
        let state = batch.write.state().clone();
        let Some(document) = subject.load(&state) else { return };
        match subject.kind {
            Type::ReferenceGrant => {}
            Type::GatewayClass => class::report(batch, document),
            Type::ListenerSet | Type::Gateway => match self.parents.get(subject) {
                Some(parent) => parent::report(batch, subject, document, parent, &self.attached),
                None if self.released.contains(subject) => parent::reset_status(batch, document),
                None => {}
            },
            Type::BackendTlsPolicy => self.policies.report(batch, subject, document, &self.uses),
            Type::GrpcRoute | Type::HttpRoute | Type::TcpRoute | Type::TlsRoute | Type::UdpRoute => {
                route::report(batch, document, self.routes.get(subject), &self.claims);
            }
        }
    }
}

/// What an object has resolved to. Nothing means that it is gone, or not of this controller.
enum Outcome {
    Grant(Option<serde_json::Value>),
    Class { is_created: bool },
    Set(Option<ListenerSet>),
    Gateway(BTreeMap<Subject, Parent>),
    Policy(Option<Policy>),
    Route(Option<Resolved>),
}

/// Sets or removes an entry, and returns the previous one.
fn replace<V>(map: &mut BTreeMap<Subject, V>, key: &Subject, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}
