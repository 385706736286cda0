//! Compiles network policies to rules. Resolving their selectors and port names is the same work for all replicas of a namespace.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::cluster_network::{DNS_NAMESPACE, DNS_PORT, DNS_SERVICE};
use gantry_model::net::Ipv4Net;
use gantry_model::object::Service;
use gantry_model::resource::{
    Kind, LABEL_NAMESPACE_NAME, LabelSelector, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicyRule,
    ResourceKey,
};
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol, ServiceSpec};
use gantry_model::{Name, QualifiedName, ReplicaId, ServiceId};
use gantry_state::State;

use super::budget::{Budget, ENTRIES_MAX, SERVICE_PARTS};
use super::has_networks;

/// Some policies with the peers that they have in one state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Compiled {
    policies: Vec<CompiledPolicy>,
    /// The keys of the labels on which the result depends.
    pub(super) keys: BTreeSet<String>,
    /// Whether it depends on other namespaces.
    pub(super) is_cluster_wide: bool,
    /// What is denied because the policies exceed their budget.
    pub(super) denied: Option<String>,
}

/// Empty lists allow everything, so a rule whose lists match nothing is dropped.
#[derive(Debug, PartialEq, Eq)]
struct CompiledPolicy {
    selector: LabelSelector,
    /// The names of these ports refer to the selected replica.
    ingress: Option<Vec<(Vec<PolicyPeer>, Vec<NetworkPolicyPort>)>>,
    egress: Option<Vec<PolicyRule>>,
}

/// Replicas of a service that the policies cannot distinguish.
pub(super) struct Group<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    labels: Cow<'a, BTreeMap<String, String>>,
    pub(super) addresses: Vec<Ipv4Addr>,
    named_ports: OnceCell<BTreeMap<(&'a str, Protocol), u16>>,
}

/// Groups by their service and their position in it.
type Selection = BTreeSet<(ServiceId, usize)>;

struct Compiler<'a> {
    state: &'a State,
    /// The namespace of the policies.
    namespace: &'a Name,
    keys: BTreeSet<String>,
    /// The groups of each service that a selector has matched.
    groups: BTreeMap<ServiceId, Vec<Group<'a>>>,
    /// The labels of the namespaces that have services, once a peer needs them.
    namespaces: Option<BTreeMap<&'a Name, BTreeMap<String, String>>>,
    /// The number of services with networks, in each namespace that a peer has selected.
    sizes: BTreeMap<&'a Name, usize>,
    budget: Budget<'a>,
    /// How often each entry of the current policy counts.
    copies: usize,
    /// The selectors of namespaces and replicas of the rules so far. Rules with the same ones share a set of addresses on a node.
    sets: BTreeSet<Vec<(Option<LabelSelector>, LabelSelector)>>,
}

/// Compiles the policies of a namespace. If they exceed their budget, the result allows less than they do.
pub(super) fn compile(state: &State, namespace: &Name, policies: &[NetworkPolicy]) -> Compiled {
    let selectors = policies.iter().flat_map(NetworkPolicy::selectors);
    let mut compiler = Compiler {
        state,
        namespace,
        keys: selectors.flat_map(LabelSelector::keys).map(String::from).collect(),
        groups: BTreeMap::new(),
        namespaces: None,
        sizes: BTreeMap::new(),
        budget: Budget::default(),
        copies: 0,
        sets: BTreeSet::new(),
    };
    let fitting = compiler.within_budget(policies);
    let excluded = &compiler.budget.excluded;
    let denied = match (&fitting, excluded.first()) {
        (None, _) => Some("they allow no connection".to_string()),
        (Some(_), Some(first)) => Some(match excluded.len() - 1 {
            0 => format!("their peers match no pod of namespace {first}"),
            others => format!("their peers match no pod of namespace {first} and {others} more"),
        }),
        (Some(_), None) => None,
    };
    Compiled {
        policies: fitting.unwrap_or_else(|| vec![compiler.policy(&NetworkPolicy::deny_all())]),
        is_cluster_wide: compiler.namespaces.is_some(),
        keys: compiler.keys,
        denied,
    }
}

/// Returns the lists of ingress rules for the policy that a service declares, which has no selectors or port names.
pub(super) fn own_ingress(rules: &[PolicyRule]) -> Vec<Vec<PolicyRule>> {
    let mut rules = rules.to_vec();
    for rule in &mut rules {
        rule.from.sort_unstable();
        rule.from.dedup();
    }
    distinct(vec![rules])
}

/// Returns the group of the current template, followed by those of the placed replicas that differ from it in their ports or in one of
/// `keys`. A replica is a group of its own if it overrides one of `keys`.
pub(super) fn groups<'a>(state: &'a State, service: &'a Service, keys: &BTreeSet<String>) -> Vec<Group<'a>> {
    let mut placed: BTreeMap<(u32, Option<ReplicaId>), Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in state
        .replicas_of(service.id)
        .filter(|replica| replica.holds_resources())
    {
        let own = &replica.metadata().labels;
        let is_apart = own.set.keys().chain(&own.removed).any(|key| keys.contains(key));
        let addresses = placed.entry((replica.revision, is_apart.then_some(replica.id)));
        addresses.or_default().extend(replica.address);
    }
    let group = |spec: &'a ServiceSpec, replica: Option<ReplicaId>, addresses| Group {
        service,
        spec,
        labels: match replica.and_then(|id| state.replica(id)) {
            Some(replica) => state.replica_labels(replica),
            None => Cow::Borrowed(&spec.template.labels),
        },
        addresses,
        named_ports: OnceCell::new(),
    };
    let current = placed.remove(&(service.revision, None)).unwrap_or_default();
    let mut groups = vec![group(&service.spec, None, current)];
    for ((number, replica), addresses) in placed {
        let revision = state.revision_of(service.id, number);
        match revision.map(|revision| group(&revision.spec, replica, addresses)) {
            Some(other) if other.is_like(&groups[0], keys) => groups[0].addresses.extend(other.addresses),
            other => groups.extend(other),
        }
    }
    groups
}

impl Compiled {
    /// Returns the lists of ingress rules for a group. The rules of a policy with named ports form a second list, so that all selected
    /// replicas share the first.
    pub(super) fn ingress(&self, group: &Group<'_>) -> Vec<Vec<PolicyRule>> {
        let mut lists = Vec::new();
        for rules in self.selecting(group).filter_map(|policy| policy.ingress.as_ref()) {
            let mut numbered = Vec::new();
            let mut named = Vec::new();
            for (from, ports) in rules {
                let has_name = ports.iter().any(NetworkPolicyPort::is_named);
                let list = if has_name { &mut named } else { &mut numbered };
                list.extend(rule_of(from, ports, Some(group)));
            }
            if numbered.is_empty() || named.is_empty() {
                numbered.append(&mut named);
            } else {
                lists.push(named);
            }
            lists.push(numbered);
        }
        distinct(lists)
    }

    /// Returns the lists of egress rules for a group.
    pub(super) fn egress(&self, group: &Group<'_>) -> Vec<Vec<PolicyRule>> {
        distinct(
            self.selecting(group)
                .filter_map(|policy| policy.egress.clone())
                .collect(),
        )
    }

    /// Returns the egress rules for a pod without labels; `None` if it may connect everywhere.
    pub(super) fn unlabeled_egress(&self) -> Option<Vec<PolicyRule>> {
        let selecting = self
            .policies
            .iter()
            .filter(|policy| policy.selector.matches(&BTreeMap::new()));
        let lists = distinct(selecting.filter_map(|policy| policy.egress.clone()).collect());
        (!lists.is_empty()).then(|| lists.concat())
    }

    fn selecting(&self, group: &Group<'_>) -> impl Iterator<Item = &CompiledPolicy> {
        self.policies
            .iter()
            .filter(move |policy| group.matches(&policy.selector))
    }
}

/// Returns the distinct lists of rules; none if a rule allows everything.
fn distinct(mut lists: Vec<Vec<PolicyRule>>) -> Vec<Vec<PolicyRule>> {
    if lists.iter().any(|rules| rules.contains(&PolicyRule::default())) {
        return Vec::new();
    }
    lists.sort_unstable();
    lists.dedup();
    lists
}

impl Group<'_> {
    fn matches(&self, selector: &LabelSelector) -> bool {
        selector.selects(&self.service.name, &self.labels)
    }

    fn is_like(&self, other: &Self, keys: &BTreeSet<String>) -> bool {
        let mut present = self.labels.keys().chain(other.labels.keys());
        present.all(|key| !keys.contains(key) || self.labels.get(key) == other.labels.get(key))
            && self.spec.template.ports().eq(other.spec.template.ports())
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

impl<'a> Compiler<'a> {
    /// Compiles the policies without the namespaces that do not fit; `None` if they are too large whatever their peers match.
    fn within_budget(&mut self, policies: &[NetworkPolicy]) -> Option<Vec<CompiledPolicy>> {
        let mut remaining = ENTRIES_MAX;
        let mut all_copies = Vec::new();
        for policy in policies {
            let entries: usize = policy
                .rules()
                .map(|rule| rule.peers.len().max(1) + rule.ports.len())
                .sum();
            let copies = if entries == 0 { 0 } else { self.count_copies(policy) };
            remaining = remaining.checked_sub(entries * copies)?;
            all_copies.push(copies);
        }
        // Each further group also repeats the policy that its service declares.
        for groups in self.groups.values() {
            let own = groups[0].spec.policy.as_deref().unwrap_or_default();
            let entries: usize = own.iter().map(|rule| rule.from.len().max(1) + rule.ports.len()).sum();
            remaining = remaining.checked_sub(entries * (groups.len() - 1) * SERVICE_PARTS)?;
        }
        // The first pass finds all exclusions, so there are at most two.
        loop {
            self.budget.start(remaining);
            self.sets.clear();
            let mut finished = Vec::new();
            for (policy, copies) in policies.iter().zip(&all_copies) {
                self.copies = *copies;
                finished.push(self.policy(policy));
            }
            if !self.budget.is_exceeded {
                return Some(finished);
            }
        }
    }

    /// Returns how often the entries of a policy count. Services without replicas are included, so that placing one changes no policy.
    fn count_copies(&mut self, policy: &NetworkPolicy) -> usize {
        let selection = self.matching(&[self.namespace], &policy.selector);
        let counts = groups_per_service(&selection);
        selection
            .len()
            .max(SERVICE_PARTS * counts.into_values().max().unwrap_or(1))
    }

    /// Once the budget is exceeded, further rules are counted but not kept.
    fn policy(&mut self, policy: &NetworkPolicy) -> CompiledPolicy {
        let mut ingress = Vec::new();
        for rule in policy.ingress.iter().flatten() {
            let peers = self.peers(&rule.peers);
            if !self.budget.is_exceeded {
                ingress.extend(peers.map(|from| (from, rule.ports.clone())));
            }
        }
        let mut egress = Vec::new();
        for rule in policy.egress.iter().flatten() {
            let rules = self.egress(rule);
            if !self.budget.is_exceeded {
                egress.extend(rules);
            }
        }
        CompiledPolicy {
            selector: policy.selector.clone(),
            ingress: policy.ingress.is_some().then_some(ingress),
            egress: policy.egress.is_some().then_some(egress),
        }
    }

    /// A port name stands for the port of each destination, so it yields one rule per number.
    fn egress(&mut self, rule: &NetworkPolicyRule) -> Vec<PolicyRule> {
        let peers = self.peers(&rule.peers);
        let mut rules = Vec::from_iter(peers.and_then(|from| rule_of(&from, &rule.ports, None)));
        rules.extend(self.dns_rule(rule));
        if !rule.ports.iter().any(NetworkPolicyPort::is_named) {
            return rules;
        }
        let mut selection = Selection::new();
        if rule.peers.is_empty() {
            selection = self.select(Some(&LabelSelector::default()), &LabelSelector::default());
        }
        for peer in &rule.peers {
            if let NetworkPolicyPeer::Selected { namespaces, replicas } = peer {
                selection.extend(self.select(namespaces.as_ref(), replicas));
            }
        }
        for port in rule.ports.iter().filter(|port| port.is_named()) {
            let mut by_number: BTreeMap<PolicyPorts, Selection> = BTreeMap::new();
            for &(id, position) in &selection {
                if let Some(number) = numbers_of(port, self.groups[&id].get(position)) {
                    by_number.entry(number).or_default().insert((id, position));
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

    /// Returns the rule for the node's DNS server if an egress rule selects the DNS pods of a usual Kubernetes cluster.
    fn dns_rule(&self, rule: &NetworkPolicyRule) -> Option<PolicyRule> {
        let namespace = Name::new(DNS_NAMESPACE).ok()?;
        let name = Name::new(DNS_SERVICE).ok()?;
        let labels = BTreeMap::from([("k8s-app".to_string(), DNS_SERVICE.to_string())]);
        let selects_server = |peer: &NetworkPolicyPeer| match peer {
            NetworkPolicyPeer::Fixed(_) => false,
            NetworkPolicyPeer::Selected { namespaces, replicas } => {
                let is_in_namespace = match namespaces {
                    Some(selector) => selector.matches(&namespace_labels(self.state, &namespace)),
                    None => *self.namespace == namespace,
                };
                is_in_namespace && replicas.matches(&labels)
            }
        };
        if !rule.peers.iter().any(selects_server) {
            return None;
        }
        let mut ports = Vec::new();
        for (protocol, port_name) in [(Protocol::Tcp, "dns-tcp"), (Protocol::Udp, "dns")] {
            let covers = |port: &NetworkPolicyPort| match port {
                NetworkPolicyPort::Range(range) => {
                    range.protocol == protocol && (range.first..=range.last).contains(&DNS_PORT)
                }
                NetworkPolicyPort::Named(own_name, own_protocol) => own_name == port_name && *own_protocol == protocol,
            };
            if rule.ports.is_empty() || rule.ports.iter().any(covers) {
                ports.push(PolicyPorts {
                    first: DNS_PORT,
                    last: DNS_PORT,
                    protocol,
                });
            }
        }
        let from = vec![PolicyPeer::Service(QualifiedName { namespace, name })];
        (!ports.is_empty()).then_some(PolicyRule { from, ports })
    }

    /// Returns the fixed peers and the selected replicas; `None` if there are peers and they match nothing.
    fn peers(&mut self, peers: &[NetworkPolicyPeer]) -> Option<Vec<PolicyPeer>> {
        let mut found = BTreeSet::new();
        let mut whole: BTreeSet<&'a Name> = BTreeSet::new();
        let mut selection = Selection::new();
        let mut selectors = Vec::new();
        for peer in peers {
            match peer {
                NetworkPolicyPeer::Fixed(fixed) => {
                    found.insert(fixed.clone());
                }
                NetworkPolicyPeer::Selected { namespaces, replicas } => {
                    selectors.push((namespaces.clone(), replicas.clone()));
                    if replicas.is_everything() {
                        whole.extend(self.namespaces_matching(namespaces.as_ref()));
                    } else {
                        selection.extend(self.select(namespaces.as_ref(), replicas));
                    }
                }
            }
        }
        let is_new_set = self.sets.insert(selectors);
        for namespace in whole {
            if is_new_set {
                self.charge_services(namespace);
            }
            self.budget.charge(namespace, self.copies);
            found.insert(PolicyPeer::Namespace(namespace.clone()));
        }
        found.extend(self.replicas(&selection));
        (found.is_empty() == peers.is_empty()).then(|| found.into_iter().collect())
    }

    /// Returns a whole service if all its groups are selected, and otherwise the addresses of the selected replicas.
    fn replicas(&mut self, selection: &Selection) -> BTreeSet<PolicyPeer> {
        let counts = groups_per_service(selection);
        let mut found = BTreeSet::new();
        for &(id, position) in selection {
            let groups = &self.groups[&id];
            let service: &'a Service = groups[position].service;
            let before = found.len();
            if counts[&id] == groups.len() {
                let namespace = service.namespace.clone();
                let name = service.name.clone();
                found.insert(PolicyPeer::Service(QualifiedName { namespace, name }));
            } else {
                let addresses = groups[position].addresses.iter();
                found.extend(addresses.map(|address| PolicyPeer::Net(Ipv4Net::new(*address, 32))));
            }
            self.budget
                .charge(&service.namespace, (found.len() - before) * self.copies);
        }
        found
    }

    /// Returns the groups that a peer selects, and counts the search.
    fn select(&mut self, namespaces: Option<&LabelSelector>, replicas: &LabelSelector) -> Selection {
        let namespaces = self.namespaces_matching(namespaces);
        // Only a required label is looked up in an index.
        if replicas.required_labels().next().is_none() {
            for &namespace in &namespaces {
                self.charge_services(namespace);
            }
        }
        let selection = self.matching(&namespaces, replicas);
        for (id, count) in groups_per_service(&selection) {
            let service: &'a Service = self.groups[&id][0].service;
            self.budget.charge(&service.namespace, count);
        }
        selection
    }

    /// Returns the groups that a selector matches in the sorted namespaces.
    fn matching(&mut self, namespaces: &[&Name], selector: &LabelSelector) -> Selection {
        let state = self.state;
        let mut selection = Selection::new();
        let services = state.services_matching(namespaces, selector).into_iter();
        for service in services.filter(|service| has_networks(service)) {
            let known = self
                .groups
                .entry(service.id)
                .or_insert_with(|| groups(state, service, &self.keys));
            let selected = known.iter().enumerate().filter(|(_, group)| group.matches(selector));
            selection.extend(selected.map(|(position, _)| (service.id, position)));
        }
        selection
    }

    /// Counts one entry for each service of a namespace.
    fn charge_services(&mut self, namespace: &'a Name) {
        let state = self.state;
        let services = state.services_in(namespace).filter(|service| has_networks(service));
        let size = *self.sizes.entry(namespace).or_insert_with(|| services.count());
        self.budget.charge(namespace, size);
    }

    /// Returns the selected namespaces in order, without those that the budget excludes.
    fn namespaces_matching(&mut self, selector: Option<&LabelSelector>) -> Vec<&'a Name> {
        let state = self.state;
        let excluded = &self.budget.excluded;
        let Some(selector) = selector else {
            return Vec::from_iter((!excluded.contains(self.namespace)).then_some(self.namespace));
        };
        let all = self.namespaces.get_or_insert_with(|| {
            let services = state.services().filter(|service| has_networks(service));
            let names: BTreeSet<&Name> = services.map(|service| &service.namespace).collect();
            names
                .into_iter()
                .map(|name| (name, namespace_labels(state, name)))
                .collect()
        });
        let selected = all.iter().filter(|(_, labels)| selector.matches(labels));
        selected
            .map(|(name, _)| *name)
            .filter(|name| !excluded.contains(*name))
            .collect()
    }
}

fn groups_per_service(selection: &Selection) -> BTreeMap<ServiceId, usize> {
    let mut counts: BTreeMap<ServiceId, usize> = BTreeMap::new();
    for (id, _) in selection {
        *counts.entry(*id).or_default() += 1;
    }
    counts
}

fn namespace_labels(state: &State, namespace: &Name) -> BTreeMap<String, String> {
    let stored = state.resource(&ResourceKey::new(Kind::Namespace, "", namespace.as_str()));
    let mut labels = stored
        .map(|resource| resource.metadata.labels.clone())
        .unwrap_or_default();
    labels.insert(LABEL_NAMESPACE_NAME.to_string(), namespace.to_string());
    labels
}

/// Returns a rule with the port numbers of a group; `None` if there are ports and none has a number.
fn rule_of(from: &[PolicyPeer], ports: &[NetworkPolicyPort], group: Option<&Group<'_>>) -> Option<PolicyRule> {
    let numbers: Vec<PolicyPorts> = ports.iter().filter_map(|port| numbers_of(port, group)).collect();
    (numbers.is_empty() == ports.is_empty()).then(|| PolicyRule {
        from: from.to_vec(),
        ports: numbers,
    })
}

/// Returns the numbers of a port; `None` for a name that the group does not have.
fn numbers_of(port: &NetworkPolicyPort, group: Option<&Group<'_>>) -> Option<PolicyPorts> {
    match port {
        NetworkPolicyPort::Range(range) => Some(*range),
        NetworkPolicyPort::Named(name, protocol) => group?.named_port(name, *protocol).map(|number| PolicyPorts {
            first: number,
            last: number,
            protocol: *protocol,
        }),
    }
}
