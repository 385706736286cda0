//! Resolves the selectors and port names of a namespace's policies, which is the same work for all of its pods.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::net::Ipv4Net;
use gantry_model::object::Service;
use gantry_model::resource::{
    Kind, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicyRule, PodSelector, PortReference,
    ResourceKey,
};
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol, ServiceSpec};
use gantry_model::{Name, QualifiedName, ServiceId};
use gantry_state::State;

/// The label that every namespace has.
const LABEL_NAMESPACE: &str = "kubernetes.io/metadata.name";

/// A policy with the peers that it has in one state. Empty lists allow everything, so a rule whose lists match nothing is dropped.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolved {
    pub(super) selector: PodSelector,
    /// The names of these ports refer to the selected pod.
    ingress: Option<Vec<(Vec<PolicyPeer>, Vec<NetworkPolicyPort>)>>,
    pub(super) egress: Option<Vec<PolicyRule>>,
}

/// The replicas of a service that have one revision.
pub(super) struct Group<'a> {
    pub(super) spec: &'a ServiceSpec,
    pub(super) addresses: Vec<Ipv4Addr>,
    named_ports: OnceCell<BTreeMap<(&'a str, Protocol), u16>>,
}

/// A service on the pod network.
struct Candidate<'a> {
    service: &'a Service,
    /// The specs of all its revisions, which spare reading the replicas of a service that no selector matches.
    retained: Vec<&'a ServiceSpec>,
    groups: OnceCell<Vec<Group<'a>>>,
}

/// The labels of a namespace, and its services once a peer needs them.
struct Namespace<'a> {
    labels: BTreeMap<String, String>,
    candidates: OnceCell<Vec<Candidate<'a>>>,
}

/// Groups by their service and their position in it.
type Selection<'s, 'a> = BTreeMap<(ServiceId, usize), &'s Candidate<'a>>;

struct Resolver<'a> {
    state: &'a State,
    /// The namespace of the policies.
    namespace: &'a Name,
    own: OnceCell<Vec<Candidate<'a>>>,
    all: OnceCell<BTreeMap<&'a Name, Namespace<'a>>>,
}

/// Resolves the policies of a namespace.
pub(super) fn resolve(state: &State, namespace: &Name, policies: &[NetworkPolicy]) -> Vec<Resolved> {
    let resolver = Resolver {
        state,
        namespace,
        own: OnceCell::new(),
        all: OnceCell::new(),
    };
    let ingress = |rule: &NetworkPolicyRule| {
        let from = resolver.peers(&rule.peers, &resolver.select(&rule.peers))?;
        Some((from, rule.ports.clone()))
    };
    let egress = |rule: &NetworkPolicyRule| resolver.egress(rule);
    let policy = |stored: &NetworkPolicy| Resolved {
        selector: stored.pod_selector.clone(),
        ingress: stored
            .ingress_rules()
            .map(|rules| rules.iter().filter_map(ingress).collect()),
        egress: stored
            .egress_rules()
            .map(|rules| rules.iter().flat_map(egress).collect()),
    };
    policies.iter().map(policy).collect()
}

/// Returns the current revision, followed by the earlier ones that have placed replicas.
pub(super) fn groups<'a>(state: &'a State, service: &'a Service) -> Vec<Group<'a>> {
    let mut addresses: BTreeMap<u32, Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in state
        .replicas_of(service.id)
        .filter(|replica| replica.holds_resources())
    {
        addresses.entry(replica.revision).or_default().extend(replica.address);
    }
    let current = Group::new(&service.spec, addresses.remove(&service.revision).unwrap_or_default());
    let earlier = addresses
        .into_iter()
        .filter_map(|(number, addresses)| Some(Group::new(&state.revision_of(service.id, number)?.spec, addresses)));
    std::iter::once(current).chain(earlier).collect()
}

impl Resolved {
    /// Returns the ingress rules for the pods of a group; no list if the policy does not restrict incoming connections. Rules with
    /// named ports form a second list, so that all selected pods share the first.
    pub(super) fn ingress_of(&self, group: &Group<'_>) -> Vec<Vec<PolicyRule>> {
        let Some(rules) = &self.ingress else {
            return Vec::new();
        };
        let mut numbered = Vec::new();
        let mut named = Vec::new();
        for (from, ports) in rules {
            let has_name = ports
                .iter()
                .any(|port| matches!(port.port, Some(PortReference::Name(_))));
            let list = if has_name { &mut named } else { &mut numbered };
            list.extend(rule_of(from, ports, Some(group)));
        }
        if numbered.is_empty() || named.is_empty() {
            numbered.append(&mut named);
            return vec![numbered];
        }
        vec![numbered, named]
    }
}

impl<'a> Group<'a> {
    const fn new(spec: &'a ServiceSpec, addresses: Vec<Ipv4Addr>) -> Self {
        Self {
            spec,
            addresses,
            named_ports: OnceCell::new(),
        }
    }

    /// The first port of a name counts.
    fn named_port(&self, name: &str, protocol: Protocol) -> Option<u16> {
        let index = self.named_ports.get_or_init(|| {
            let mut index = BTreeMap::new();
            for port in self.spec.template.ports() {
                index.entry((port.name.as_str(), port.protocol)).or_insert(port.port);
            }
            index
        });
        index.get(&(name, protocol)).copied()
    }
}

impl<'a> Resolver<'a> {
    /// A port name stands for the port of each destination, so it yields one rule per number.
    fn egress(&self, rule: &NetworkPolicyRule) -> Vec<PolicyRule> {
        let mut selection = self.select(&rule.peers);
        let peers = self.peers(&rule.peers, &selection);
        let mut rules = Vec::from_iter(peers.and_then(|from| rule_of(&from, &rule.ports, None)));
        let is_named = |port: &&NetworkPolicyPort| matches!(port.port, Some(PortReference::Name(_)));
        if rule.peers.is_empty() && rule.ports.iter().any(|port| is_named(&port)) {
            selection = self.select(&[NetworkPolicyPeer {
                namespace_selector: Some(PodSelector::default()),
                ..NetworkPolicyPeer::default()
            }]);
        }
        for port in rule.ports.iter().filter(is_named) {
            let mut by_number: BTreeMap<PolicyPorts, Selection<'_, 'a>> = BTreeMap::new();
            for (key, candidate) in &selection {
                if let Some(number) = ports_of(port, self.groups_of(candidate).get(key.1)) {
                    by_number.entry(number).or_default().insert(*key, *candidate);
                }
            }
            for (number, selected) in by_number {
                let from = Vec::from_iter(self.replicas(&selected));
                let ports = vec![number];
                rules.extend((!from.is_empty()).then_some(PolicyRule { from, ports }));
            }
        }
        rules
    }

    /// Returns the address ranges of the peers and the pods that they select; `None` if there are peers and they match nothing.
    fn peers(&self, peers: &[NetworkPolicyPeer], selection: &Selection<'_, 'a>) -> Option<Vec<PolicyPeer>> {
        let mut found = self.replicas(selection);
        for block in peers.iter().filter_map(|peer| peer.ip_block.as_ref()) {
            found.extend(block.nets().into_iter().flatten().map(PolicyPeer::Net));
        }
        (found.is_empty() == peers.is_empty()).then(|| found.into_iter().collect())
    }

    /// Returns a whole service if all its groups are selected, and otherwise the addresses of the selected replicas.
    fn replicas(&self, selection: &Selection<'_, 'a>) -> BTreeSet<PolicyPeer> {
        let mut found = BTreeSet::new();
        for (&(id, position), candidate) in selection {
            let service = candidate.service;
            let groups = self.groups_of(candidate);
            if selection.range((id, 0)..(id, groups.len())).count() == groups.len() {
                let namespace = service.namespace.clone();
                let name = service.name.clone();
                found.insert(PolicyPeer::Service(QualifiedName { namespace, name }));
            } else {
                let addresses = groups[position].addresses.iter();
                found.extend(addresses.map(|address| PolicyPeer::Net(Ipv4Net::new(*address, 32))));
            }
        }
        found
    }

    fn select(&self, peers: &[NetworkPolicyPeer]) -> Selection<'_, 'a> {
        let mut selection = Selection::new();
        for peer in peers.iter().filter(|peer| peer.ip_block.is_none()) {
            let selector = peer.pod_selector.as_ref();
            let matches = |spec: &ServiceSpec| selector.is_none_or(|selector| selector.matches(&spec.template.labels));
            for candidate in self.candidates(peer).into_iter().flatten() {
                if candidate.retained.iter().copied().any(matches) {
                    let groups = self.groups_of(candidate).iter().enumerate();
                    let selected = groups.filter(|(_, group)| matches(group.spec));
                    selection.extend(selected.map(|(position, _)| ((candidate.service.id, position), candidate)));
                }
            }
        }
        selection
    }

    /// Returns the services of each of the peer's namespaces.
    fn candidates(&self, peer: &NetworkPolicyPeer) -> Vec<&Vec<Candidate<'a>>> {
        let state = self.state;
        let Some(selector) = &peer.namespace_selector else {
            let own = || self.own.get_or_init(|| candidates_in(state, self.namespace));
            return Vec::from_iter(peer.pod_selector.is_some().then(own));
        };
        let all = self.all.get_or_init(|| {
            let names: BTreeSet<&Name> = state
                .network_users(POD_NETWORK)
                .map(|service| &service.namespace)
                .collect();
            let namespace = |name: &Name| Namespace {
                labels: namespace_labels(state, name),
                candidates: OnceCell::new(),
            };
            names.into_iter().map(|name| (name, namespace(name))).collect()
        });
        let selected = all.iter().filter(|(_, namespace)| selector.matches(&namespace.labels));
        selected
            .map(|(&name, namespace)| namespace.candidates.get_or_init(|| candidates_in(state, name)))
            .collect()
    }

    fn groups_of<'s>(&self, candidate: &'s Candidate<'a>) -> &'s [Group<'a>] {
        candidate.groups.get_or_init(|| groups(self.state, candidate.service))
    }
}

fn candidates_in<'a>(state: &'a State, namespace: &'a Name) -> Vec<Candidate<'a>> {
    let services = state.services_in(namespace);
    let attached = services.filter(|service| service.networks.contains_key(POD_NETWORK));
    let candidate = |service: &'a Service| Candidate {
        service,
        retained: state.revisions_of(service.id).map(|revision| &*revision.spec).collect(),
        groups: OnceCell::new(),
    };
    attached.map(candidate).collect()
}

fn namespace_labels(state: &State, namespace: &Name) -> BTreeMap<String, String> {
    let stored = state.resource(&ResourceKey::new(Kind::Namespace, "", namespace.as_str()));
    let mut labels = stored
        .map(|resource| resource.metadata.labels.clone())
        .unwrap_or_default();
    labels.insert(LABEL_NAMESPACE.to_string(), namespace.to_string());
    labels
}

/// Returns a rule with the port numbers of a group; `None` if there are ports and none has a number.
fn rule_of(from: &[PolicyPeer], ports: &[NetworkPolicyPort], group: Option<&Group<'_>>) -> Option<PolicyRule> {
    let numbers: Vec<PolicyPorts> = ports.iter().filter_map(|port| ports_of(port, group)).collect();
    (numbers.is_empty() == ports.is_empty()).then(|| PolicyRule {
        from: from.to_vec(),
        ports: numbers,
    })
}

/// Returns the numbers of a port; `None` for SCTP, and for a name that the group does not have.
fn ports_of(port: &NetworkPolicyPort, group: Option<&Group<'_>>) -> Option<PolicyPorts> {
    let protocol = match port.protocol.as_deref() {
        None | Some("TCP") => Protocol::Tcp,
        Some("UDP") => Protocol::Udp,
        Some(_) => return None,
    };
    let (first, last) = match &port.port {
        None => (1, u16::MAX),
        Some(PortReference::Number(number)) => (*number, port.end_port.unwrap_or(*number)),
        Some(PortReference::Name(name)) => group?.named_port(name, protocol).map(|number| (number, number))?,
    };
    (1..=last)
        .contains(&first)
        .then_some(PolicyPorts { first, last, protocol })
}
