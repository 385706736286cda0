//! Evaluates the Kubernetes network policies for the pods of a service.
//!
//! **Invariant:** a selector is matched against the labels of each replica's own revision, in the state that is being sent. No policy
//! is copied into a spec, so no order of writes and no rollback leaves a pod without its policies.

mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::assignment::PodPolicy;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::Service;
use gantry_model::resource::{Kind, NetworkPolicy, ResourceKey, Spec};
use gantry_model::spec::PolicyRule;
use gantry_model::{Name, ServiceId};
use gantry_state::{Change, Key, Object, State};

use self::peers::{Resolved, groups};

/// Returns whether network policies apply to the service.
pub(super) fn is_pod(service: &Service) -> bool {
    service.spec.behavior.pod_network_member && service.networks.contains_key(POD_NETWORK)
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
    resolved: Arc<[Resolved]>,
}

impl PolicyCache {
    /// Returns the policy of the current revision, followed by those of earlier revisions that differ; nothing if no policy applies
    /// or no pod has an address.
    pub(super) fn of(&mut self, state: &State, service: &Service) -> Vec<PodPolicy> {
        let policies = is_pod(service).then(|| self.resolve(state, &service.namespace));
        let has_pods = || state.replicas_of(service.id).any(|replica| replica.holds_resources());
        let Some(policies) = policies.flatten().filter(|_| has_pods()) else {
            return Vec::new();
        };
        let mut all: Vec<PodPolicy> = Vec::new();
        for group in groups(state, service) {
            let labels = &group.spec.template.labels;
            let selecting: Vec<&Resolved> = policies
                .iter()
                .filter(|policy| policy.selector.matches(labels))
                .collect();
            let ingress = union(selecting.iter().flat_map(|policy| policy.ingress_of(&group)));
            let egress = union(selecting.iter().filter_map(|policy| policy.egress.clone()));
            let addresses = match all.first() {
                None => Vec::new(),
                Some(current) if (&current.ingress, &current.egress) == (&ingress, &egress) => continue,
                Some(_) => group.addresses,
            };
            all.push(PodPolicy {
                addresses,
                ingress,
                egress,
            });
        }
        if all == [PodPolicy::default()] {
            all.clear();
        }
        all
    }

    /// Returns the policies of a namespace; `None` if it has none.
    fn resolve(&mut self, state: &State, namespace: &Name) -> Option<Arc<[Resolved]>> {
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
        cached.resolved = peers::resolve(state, namespace, &cached.parsed).into();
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

/// Returns the distinct lists of rules; none if a rule allows everything.
fn union(lists: impl Iterator<Item = Vec<PolicyRule>>) -> Vec<Vec<PolicyRule>> {
    let lists: BTreeSet<Vec<PolicyRule>> = lists.collect();
    if lists.iter().any(|rules| rules.contains(&PolicyRule::default())) {
        return Vec::new();
    }
    lists.into_iter().collect()
}

/// The namespaces that have network policies, and what these resolved to, unless they have not been followed yet.
#[derive(Debug, Default)]
pub(super) struct PolicyNamespaces(BTreeMap<Name, Option<Arc<[Resolved]>>>);

impl PolicyNamespaces {
    pub(super) fn of(state: &State) -> Self {
        let keys = state.resources_from(ResourceKey::new(Kind::Generic, "", ""));
        let policies = keys.filter(|(key, _)| NetworkPolicy::has_key(key));
        let namespaces = policies.filter_map(|(key, _)| Name::new(&key.namespace).ok());
        Self(namespaces.map(|namespace| (namespace, None)).collect())
    }

    /// Follows a batch of changes, and returns the services of the namespaces whose policies now resolve differently. `changed` are
    /// the services that it touches in any way.
    pub(super) fn follow(
        &mut self,
        cache: &mut PolicyCache,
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
        let is_mixed = |id: &ServiceId| states.iter().any(|state| has_differing_pods(state, *id));
        if !self.0.is_empty() && (changes.iter().any(changes_peers) || changed.iter().any(is_mixed)) {
            affected.extend(self.0.keys().cloned());
        }
        affected.retain(|namespace| {
            let known = self.0.remove(namespace).flatten();
            let old = known.or_else(|| cache.resolve(before, namespace));
            let new = cache.resolve(state, namespace);
            let differs = old != new;
            if new.is_some() {
                self.0.insert(namespace.clone(), new);
            }
            differs
        });
        let services = affected.iter().flat_map(|namespace| state.services_in(namespace));
        services
            .filter(|service| is_pod(service))
            .map(|service| service.id)
            .collect()
    }
}

/// Returns whether a change can alter which services a selector matches.
fn changes_peers(change: &Change) -> bool {
    let revision = |object: Option<&Object>| match object {
        Some(Object::Service(service)) if service.networks.contains_key(POD_NETWORK) => Some(service.revision),
        _ => None,
    };
    matches!(&change.key, Key::Resource(key) if key.kind == Kind::Namespace)
        || revision(change.before.as_deref()) != revision(change.after.as_deref())
}

/// Returns whether a policy may match only some replicas of a service, and so lists their addresses.
fn has_differing_pods(state: &State, id: ServiceId) -> bool {
    let service = state
        .service(id)
        .filter(|service| service.networks.contains_key(POD_NETWORK));
    service.is_some_and(|service| {
        let current = &service.spec.template;
        groups(state, service).iter().any(|group| {
            let template = &group.spec.template;
            template.labels != current.labels || template.ports().ne(current.ports())
        })
    })
}
