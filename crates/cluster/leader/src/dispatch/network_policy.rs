//! Evaluates the network policies for the replicas of a service: its own, and those of its namespace.
//!
//! **Invariant:** a selector is matched against the current labels of each replica, in the state that is being sent. No policy
//! is copied into a spec, so no order of writes and no rollback leaves a pod without its policies.

mod budget;
mod compile;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::assignment::ReplicaPolicy;
use gantry_model::event::EventKind;
use gantry_model::object::{MapDiff, Service};
use gantry_model::resource::{Kind, NetworkPolicy, ResourceKey, Spec};
use gantry_model::{Name, ServiceId};
use gantry_state::{Change, Key, NewEvent, Object, State};

use self::budget::ENTRIES_MAX;
use self::compile::{Compiled, compile, groups, own_ingress};

/// Returns whether the network policies of its namespace apply to the service.
pub(super) fn has_networks(service: &Service) -> bool {
    !service.networks.is_empty()
}

/// Returns the connections that a namespace's policies allow its builds, which count as pods without labels; `None` for all.
#[must_use]
pub fn build_egress(state: &State, namespace: &Name) -> Option<Vec<gantry_model::spec::PolicyRule>> {
    PolicyCache::default().resolve(state, namespace)?.unlabeled_egress()
}

/// The policies of each namespace. They are parsed once per change, and their peers are resolved once per state.
#[derive(Debug, Default)]
pub struct PolicyCache(BTreeMap<Name, Cached>);

#[derive(Debug, Default)]
struct Cached {
    /// The revisions at which the policies were written.
    written: Vec<u64>,
    parsed: Vec<NetworkPolicy>,
    /// The revision of the state in which `resolved` holds.
    revision: Option<u64>,
    resolved: Arc<Compiled>,
}

impl PolicyCache {
    /// Returns the policy of the current template, followed by those of the replicas for which it differs; nothing if no policy
    /// applies. Those of the namespace apply only while a replica is placed.
    pub(super) fn of(&mut self, state: &State, service: &Service) -> Vec<ReplicaPolicy> {
        let namespace = &service.namespace;
        let stored = has_networks(service).then(|| self.resolve(state, namespace));
        let is_placed = || state.replicas_of(service.id).any(|replica| replica.holds_resources());
        let stored = stored.flatten().filter(|_| is_placed());
        let own = service.spec.policy.as_deref().map(own_ingress);
        if stored.is_none() && own.is_none() {
            return Vec::new();
        }
        let stored = stored.unwrap_or_default();
        let mut all: Vec<ReplicaPolicy> = Vec::new();
        for group in groups(state, service, &stored.keys) {
            // Neither the policies of the namespace nor that of the service widen the other.
            let mut ingress = stored.ingress(&group);
            let mut required_ingress = own.clone().unwrap_or_default();
            if ingress.is_empty() {
                std::mem::swap(&mut ingress, &mut required_ingress);
            }
            let egress = stored.egress(&group);
            match all.iter().position(|known| {
                known.ingress == ingress && known.required_ingress == required_ingress && known.egress == egress
            }) {
                Some(0) => {}
                Some(index) => all[index].addresses.extend(group.addresses),
                None => all.push(ReplicaPolicy {
                    addresses: if all.is_empty() { Vec::new() } else { group.addresses },
                    ingress,
                    required_ingress,
                    egress,
                }),
            }
        }
        if all == [ReplicaPolicy::default()] {
            all.clear();
        }
        all
    }

    /// Returns the policies of a namespace; `None` if it has none.
    fn resolve(&mut self, state: &State, namespace: &Name) -> Option<Arc<Compiled>> {
        let revision = Some(state.revision());
        if let Some(cached) = self.0.get(namespace).filter(|cached| cached.revision == revision) {
            return Some(Arc::clone(&cached.resolved));
        }
        let from = state.resources_from(NetworkPolicy::first_key(namespace.as_str()));
        let own =
            from.take_while(|(key, _)| key.namespace.as_str() == namespace.as_str() && NetworkPolicy::has_key(key));
        let (keys, written): (Vec<&ResourceKey>, Vec<u64>) = own.map(|(key, stored)| (key, stored.modified)).unzip();
        if keys.is_empty() {
            self.0.remove(namespace);
            return None;
        }
        let cached = self.0.entry(namespace.clone()).or_default();
        if cached.written != written {
            let policy = |key: &ResourceKey| parse(state, key).unwrap_or_else(NetworkPolicy::deny_all);
            cached.parsed = keys.into_iter().map(policy).collect();
            cached.written = written;
        }
        cached.resolved = compile(state, namespace, &cached.parsed).into();
        cached.revision = revision;
        Some(Arc::clone(&cached.resolved))
    }
}

fn parse(state: &State, key: &ResourceKey) -> Option<NetworkPolicy> {
    match &state.resource(key)?.spec {
        Spec::Generic(generic) => NetworkPolicy::parse(&generic.body.0).ok(),
        _ => None,
    }
}

/// The namespaces that have network policies, and what these resolved to, unless they have not been followed yet.
#[derive(Debug, Default)]
pub(super) struct PolicyNamespaces(BTreeMap<Name, Option<Arc<Compiled>>>);

impl PolicyNamespaces {
    pub(super) fn of(state: &State) -> Self {
        let keys = state.resources_from(ResourceKey::new(Kind::Generic, "", ""));
        let policies = keys.filter(|(key, _)| NetworkPolicy::has_key(key));
        let namespaces = policies.filter_map(|(key, _)| Name::new(&key.namespace).ok());
        Self(namespaces.map(|namespace| (namespace, None)).collect())
    }

    /// Follows a batch of changes, and returns the services of the namespaces whose policies now resolve differently. `changed` are
    /// the services that it touches in any way. Policies that have outgrown their budget add to `warnings`.
    pub(super) fn follow(
        &mut self,
        (cache, warnings): (&mut PolicyCache, &mut Vec<NewEvent>),
        states: [&State; 2],
        changes: &[Change],
        changed: &BTreeSet<ServiceId>,
    ) -> Vec<ServiceId> {
        let [before, state] = states;
        let written = changes.iter().filter_map(|change| match &change.key {
            Key::Resource(key) if NetworkPolicy::has_key(key) => Name::new(&key.namespace).ok(),
            _ => None,
        });
        let mut affected: BTreeSet<Name> = written.collect();
        if !self.0.is_empty() {
            let mut causes: Vec<Cause<'_>> = changes.iter().filter_map(Cause::of_change).collect();
            for snapshot in states {
                causes.extend(changed.iter().filter_map(|id| Cause::of_replicas(snapshot, *id)));
            }
            for (namespace, known) in &self.0 {
                if causes
                    .iter()
                    .any(|cause| known.as_ref().is_none_or(|known| cause.affects(namespace, known)))
                {
                    affected.insert(namespace.clone());
                }
            }
        }
        affected.retain(|namespace| {
            let known = self.0.remove(namespace).flatten();
            let old = known.or_else(|| cache.resolve(before, namespace));
            let new = cache.resolve(state, namespace);
            let [was_denied, denied] = [&old, &new].map(|policies| policies.as_ref()?.denied.clone());
            if denied != was_denied {
                warnings.extend(denied.and_then(|denied| budget_warning(state, namespace, &denied)));
            }
            let differs = old != new;
            if new.is_some() {
                self.0.insert(namespace.clone(), new);
            }
            differs
        });
        let services = affected.iter().flat_map(|namespace| state.services_in(namespace));
        services
            .filter(|service| has_networks(service))
            .map(|service| service.id)
            .collect()
    }
}

/// Returns the event that reports what the policies of a namespace deny beyond their budget. It is recorded for the first service.
fn budget_warning(state: &State, namespace: &Name, denied: &str) -> Option<NewEvent> {
    let service = state.services_in(namespace).find(|service| has_networks(service))?;
    let message = format!(
        "the network policies of namespace {namespace} need more than {ENTRIES_MAX} entries, so {denied}: \
         merge rules, apply them to fewer pods, or select whole namespaces as peers"
    );
    Some(NewEvent::new(service.reference(), EventKind::Warning, message))
}

/// A change that may alter the peers of policies.
struct Cause<'a> {
    /// The namespace of the replicas; `None` if a namespace itself has changed.
    namespace: Option<&'a Name>,
    /// The labels that a policy must refer to; `None` if any policy may be affected.
    keys: Option<BTreeSet<String>>,
}

impl<'a> Cause<'a> {
    /// Returns the cause if a change can alter which services a selector matches.
    fn of_change(change: &'a Change) -> Option<Self> {
        let [before, after] = [&change.before, &change.after].map(|object| match object.as_deref() {
            Some(Object::Service(service)) if has_networks(service) => Some((&service.namespace, service.revision)),
            _ => None,
        });
        let is_namespace = matches!(&change.key, Key::Resource(key) if key.kind == Kind::Namespace);
        (is_namespace || before != after).then(|| Self {
            namespace: before.or(after).map(|(namespace, _)| namespace),
            keys: None,
        })
    }

    /// Returns the cause if a policy may match only some replicas of a changed service, and so lists their addresses.
    fn of_replicas(state: &'a State, id: ServiceId) -> Option<Self> {
        let service = state.service(id).filter(|service| has_networks(service))?;
        let current = &service.spec.template;
        let mut keys = BTreeSet::new();
        let mut add = |diff: &MapDiff| keys.extend(diff.set.keys().chain(&diff.removed).cloned());
        let mut numbers = BTreeSet::new();
        for replica in state.replicas_of(id).filter(|replica| replica.holds_resources()) {
            add(&replica.metadata().labels);
            numbers.insert(replica.revision);
        }
        let mut has_other_ports = false;
        for revision in numbers.into_iter().filter_map(|number| state.revision_of(id, number)) {
            add(&MapDiff::between(&current.labels, &revision.spec.template.labels));
            has_other_ports |= revision.spec.template.ports().ne(current.ports());
        }
        (has_other_ports || !keys.is_empty()).then(|| Self {
            namespace: Some(&service.namespace),
            keys: (!has_other_ports).then_some(keys),
        })
    }

    fn affects(&self, namespace: &Name, policies: &Compiled) -> bool {
        (policies.is_cluster_wide || self.namespace == Some(namespace))
            && self.keys.as_ref().is_none_or(|keys| !keys.is_disjoint(&policies.keys))
    }
}
