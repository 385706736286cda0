//! Evaluates the Kubernetes network policies for the pods of a service.
//!
//! **Invariant:** a selector is matched against the labels of each replica's own revision, in the state that is being sent. No policy
//! is copied into a spec, so no order of writes and no rollback leaves a pod without its policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::assignment::PodPolicy;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::net::Ipv4Net;
use gantry_model::object::Service;
use gantry_model::resource::{
    Kind, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicyRule, PortReference, ResourceKey, Spec,
};
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol, ServiceSpec};
use gantry_model::{Name, QualifiedName, ServiceId};
use gantry_state::{Change, Key, Object, State};

use super::targets::named_port;

/// The label that every namespace has.
const LABEL_NAMESPACE: &str = "kubernetes.io/metadata.name";

/// The replicas of a service that have one revision.
struct Group<'a> {
    spec: &'a ServiceSpec,
    addresses: Vec<Ipv4Addr>,
}

/// Returns whether network policies apply to the service.
pub(super) fn is_pod(service: &Service) -> bool {
    service.spec.template.pod.is_some() && service.networks.contains_key(POD_NETWORK)
}

/// Returns the policy of the current revision, followed by those of earlier revisions that differ; nothing if no policy applies.
pub(super) fn of(state: &State, service: &Service) -> Vec<PodPolicy> {
    let policies = if is_pod(service) {
        stored(state, &service.namespace)
    } else {
        Vec::new()
    };
    if policies.is_empty() {
        return Vec::new();
    }
    let mut all: Vec<PodPolicy> = Vec::new();
    for group in groups(state, service) {
        let labels = &group.spec.template.labels;
        let selecting = || policies.iter().filter(|one| one.pod_selector.matches(labels));
        let evaluator = Evaluator {
            state,
            namespace: &service.namespace,
        };
        let ingress = union(selecting().filter_map(NetworkPolicy::ingress_rules), |rule| {
            evaluator.ingress(rule, group.spec)
        });
        let egress = union(selecting().filter_map(NetworkPolicy::egress_rules), |rule| {
            evaluator.egress(rule)
        });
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

/// Returns the rules of all policies; `None` if there is no policy or a rule allows everything.
fn union<'a>(
    policies: impl Iterator<Item = &'a [NetworkPolicyRule]>,
    evaluate: impl Fn(&NetworkPolicyRule) -> Vec<PolicyRule>,
) -> Option<Vec<PolicyRule>> {
    let mut policies = policies.peekable();
    policies.peek()?;
    let rules: Vec<PolicyRule> = policies.flatten().flat_map(evaluate).collect();
    (!rules.contains(&PolicyRule::default())).then_some(rules)
}

fn stored(state: &State, namespace: &Name) -> Vec<NetworkPolicy> {
    let from = state.resources_from(NetworkPolicy::first_key(namespace.as_str()));
    let own = from.take_while(|(key, _)| key.namespace.as_str() == namespace.as_str() && NetworkPolicy::has_key(key));
    let parse = |key: &ResourceKey| match &state.resource(key)?.spec {
        Spec::Generic(generic) => NetworkPolicy::parse(&generic.body.0).ok(),
        _ => None,
    };
    own.map(|(key, _)| parse(key).unwrap_or_else(NetworkPolicy::deny_all))
        .collect()
}

/// Returns the current revision, followed by the earlier ones that have placed replicas.
fn groups<'a>(state: &'a State, service: &'a Service) -> Vec<Group<'a>> {
    let mut addresses: BTreeMap<u32, Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in state.replicas_of(service.id).filter(|one| one.holds_resources()) {
        addresses.entry(replica.revision).or_default().extend(replica.address);
    }
    let current = Group {
        spec: &service.spec,
        addresses: addresses.remove(&service.revision).unwrap_or_default(),
    };
    let earlier = addresses.into_iter().filter_map(|(number, addresses)| {
        let spec = &state.revision_of(service.id, number)?.spec;
        Some(Group { spec, addresses })
    });
    std::iter::once(current).chain(earlier).collect()
}

struct Evaluator<'a> {
    state: &'a State,
    /// The namespace of the policies.
    namespace: &'a Name,
}

impl Evaluator<'_> {
    /// Evaluates a rule for the pods with this spec. Empty lists allow everything, so a rule whose lists match nothing is dropped.
    fn ingress(&self, rule: &NetworkPolicyRule, spec: &ServiceSpec) -> Vec<PolicyRule> {
        let from = self.peers(&rule.peers, &|_| true);
        let ports: Vec<PolicyPorts> = rule.ports.iter().filter_map(|port| ports_of(port, spec)).collect();
        let is_kept = from.is_empty() == rule.peers.is_empty() && ports.is_empty() == rule.ports.is_empty();
        is_kept.then_some(PolicyRule { from, ports }).into_iter().collect()
    }

    /// A port name stands for the port of each destination, so it yields one rule per number.
    fn egress(&self, rule: &NetworkPolicyRule) -> Vec<PolicyRule> {
        let mut rules = self.ingress(rule, &ServiceSpec::default());
        let all_pods = [NetworkPolicyPeer {
            namespace_selector: Some(Default::default()),
            ..NetworkPolicyPeer::default()
        }];
        let mut pods: Vec<NetworkPolicyPeer> = if rule.peers.is_empty() {
            all_pods.into()
        } else {
            rule.peers.clone()
        };
        pods.retain(|peer| peer.ip_block.is_none());
        for port in rule
            .ports
            .iter()
            .filter(|one| matches!(one.port, Some(PortReference::Name(_))))
        {
            let all = self
                .state
                .network_users(POD_NETWORK)
                .flat_map(|one| groups(self.state, one));
            let numbers: BTreeSet<PolicyPorts> = all.filter_map(|group| ports_of(port, group.spec)).collect();
            for number in numbers {
                let from = self.peers(&pods, &|spec| ports_of(port, spec) == Some(number));
                let ports = vec![number];
                rules.extend((!from.is_empty()).then_some(PolicyRule { from, ports }));
            }
        }
        rules
    }

    fn peers(&self, peers: &[NetworkPolicyPeer], is_candidate: &dyn Fn(&ServiceSpec) -> bool) -> Vec<PolicyPeer> {
        let mut found = BTreeSet::new();
        for peer in peers {
            if let Some(block) = &peer.ip_block {
                found.extend(block.nets().into_iter().flatten().map(PolicyPeer::Net));
                continue;
            }
            let is_selected = |spec: &ServiceSpec| {
                is_candidate(spec)
                    && peer
                        .pod_selector
                        .as_ref()
                        .is_none_or(|one| one.matches(&spec.template.labels))
            };
            for service in self.candidates(peer) {
                found.extend(self.replicas(service, is_selected));
            }
        }
        found.into_iter().collect()
    }

    /// Returns the services in the peer's namespaces.
    fn candidates(&self, peer: &NetworkPolicyPeer) -> Vec<&Service> {
        let Some(selector) = &peer.namespace_selector else {
            let own = self.state.services_in(self.namespace);
            return own
                .filter(|one| peer.pod_selector.is_some() && one.networks.contains_key(POD_NETWORK))
                .collect();
        };
        let mut known: BTreeMap<Name, bool> = BTreeMap::new();
        let is_selected = |service: &&Service| {
            let entry = known.entry(service.namespace.clone());
            *entry.or_insert_with(|| selector.matches(&namespace_labels(self.state, &service.namespace)))
        };
        self.state.network_users(POD_NETWORK).filter(is_selected).collect()
    }

    /// Returns the whole service if all its revisions are selected, and otherwise the addresses of the selected replicas.
    fn replicas(&self, service: &Service, is_selected: impl Fn(&ServiceSpec) -> bool) -> Vec<PolicyPeer> {
        let mut retained = self.state.revisions_of(service.id);
        if !retained.any(|one| is_selected(&one.spec)) {
            return Vec::new();
        }
        let groups = groups(self.state, service);
        if groups.iter().all(|group| is_selected(group.spec)) {
            let (namespace, name) = (service.namespace.clone(), service.name.clone());
            return vec![PolicyPeer::Service(QualifiedName { namespace, name })];
        }
        let selected = groups.into_iter().filter(|group| is_selected(group.spec));
        let addresses = selected.flat_map(|group| group.addresses);
        addresses
            .map(|address| PolicyPeer::Net(Ipv4Net::new(address, 32)))
            .collect()
    }
}

fn namespace_labels(state: &State, namespace: &Name) -> BTreeMap<String, String> {
    let stored = state.resource(&ResourceKey::new(Kind::Namespace, "", namespace.as_str()));
    let mut labels = stored.map(|one| one.metadata.labels.clone()).unwrap_or_default();
    labels.insert(LABEL_NAMESPACE.to_string(), namespace.to_string());
    labels
}

/// Returns the numbers of a port; `None` for SCTP, and for a name that the spec does not have.
fn ports_of(port: &NetworkPolicyPort, spec: &ServiceSpec) -> Option<PolicyPorts> {
    let protocol = match port.protocol.as_deref() {
        None | Some("TCP") => Protocol::Tcp,
        Some("UDP") => Protocol::Udp,
        Some(_) => return None,
    };
    let (first, last) = match &port.port {
        None => (1, u16::MAX),
        Some(PortReference::Number(number)) => (*number, port.end_port.unwrap_or(*number)),
        Some(PortReference::Name(name)) => named_port(spec, name, protocol).map(|number| (number, number))?,
    };
    (1..=last)
        .contains(&first)
        .then_some(PolicyPorts { first, last, protocol })
}

/// The namespaces that have network policies.
#[derive(Debug, Default)]
pub(super) struct PolicyNamespaces(BTreeSet<Name>);

impl PolicyNamespaces {
    pub(super) fn of(state: &State) -> Self {
        let keys = state.resources_from(ResourceKey::new(Kind::Generic, "", ""));
        let policies = keys.filter(|(key, _)| NetworkPolicy::has_key(key));
        Self(policies.filter_map(|(key, _)| Name::new(&key.namespace).ok()).collect())
    }

    /// Follows a batch of changes, and returns the services whose policies may have changed. `changed` are the services that it
    /// touches in any way.
    pub(super) fn follow(
        &mut self,
        states: [&State; 2],
        changes: &[Change],
        changed: &BTreeSet<ServiceId>,
    ) -> Vec<ServiceId> {
        let [_, state] = states;
        let mut affected: BTreeSet<Name> = BTreeSet::new();
        for change in changes {
            if let Key::Resource(key) = &change.key
                && NetworkPolicy::has_key(key)
                && let Ok(namespace) = Name::new(&key.namespace)
            {
                if stored(state, &namespace).is_empty() {
                    self.0.remove(&namespace);
                } else {
                    self.0.insert(namespace.clone());
                }
                affected.insert(namespace);
            }
        }
        let is_mixed = |id: &ServiceId| states.iter().any(|state| has_differing_pods(state, *id));
        if !self.0.is_empty() && (changes.iter().any(changes_peers) || changed.iter().any(is_mixed)) {
            affected.extend(self.0.iter().cloned());
        }
        let services = affected.iter().flat_map(|namespace| state.services_in(namespace));
        services.filter(|one| is_pod(one)).map(|one| one.id).collect()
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
    let service = state.service(id).filter(|one| one.networks.contains_key(POD_NETWORK));
    service.is_some_and(|service| {
        let current = &service.spec.template;
        groups(state, service).iter().any(|group| {
            let template = &group.spec.template;
            template.labels != current.labels
                || template.pod.as_ref().map(|pod| &pod.ports) != current.pod.as_ref().map(|pod| &pod.ports)
        })
    })
}
