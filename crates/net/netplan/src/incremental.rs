//! Incremental planning after endpoints or local replicas change.
//!
//! If only the endpoints of a few services and a few local replicas changed, the affected part is planned in isolation,
//! before and after the change. The difference is applied to a copy of the previous plan, which shares all other data
//! with it. A part has only the replicas that decide its result, so its cost does not grow with the number of local replicas.
//!
//! **Invariant:** the result equals that of [`NodeNetwork::plan`]. Anything that a service's part may share with
//! another service is checked, and triggers a full replan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::object::ServiceNetwork;
use gantry_model::spec::PortMode;
use gantry_model::{ReplicaId, ServiceId};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::address_counts::{AddressRefCounts, claimed_addresses};
use crate::ipv6::of_ipv6;
use crate::network::{all_members, members};
use crate::policy::{PEER_SET, POLICY_CHAIN};
use crate::ruleset::{Difference, differing};
use crate::{DemandPlan, Key, LocalReplica, NodeNetwork, Plan, Ruleset, Zone, demand};

/// Above this many changed services, a full replan is no more expensive.
const SERVICES_MAX: usize = 32;
/// The same limit for replicas.
const REPLICAS_MAX: usize = 64;

/// The old and new version of a service.
type ServiceUpdate<'a> = (&'a Arc<FrontendAssignment>, &'a Arc<FrontendAssignment>);

impl NodeNetwork {
    /// Computes the plan from the previous input and its plan, which is cheap if little has changed.
    #[must_use]
    pub fn plan_after(&self, before: &Self, plan: &Plan) -> Plan {
        self.plan_incremental(before, plan).unwrap_or_else(|| self.plan())
    }

    /// Returns `None` if a full replan is required.
    fn plan_incremental(&self, before: &Self, plan: &Plan) -> Option<Plan> {
        if !plan.warnings.is_empty() || !self.has_same_node_config(before) {
            return None;
        }
        let mut plan = plan.clone();
        // Apply service changes first, then replica changes. Each step yields the plan of the intermediate state.
        for (old, new) in updated_services(&before.services, &self.services)? {
            before.update_service(&mut plan, old, new)?;
        }
        let changes = differing(&before.replicas, &self.replicas);
        if changes.len() > REPLICAS_MAX {
            return None;
        }
        if !changes.is_empty() {
            let (services, replicas) = self.context_of(&changes)?;
            let part = |network: &Self| network.part(&replicas, services.iter().copied()).plan();
            apply_diff(&mut plan, part(before), part(self))?;
            (plan.replicas, plan.replicas_ipv6) = self.addresses();
            for (id, _, replica) in &changes {
                match replica.filter(|replica| !replica.stable_addresses.is_empty()) {
                    Some(replica) => plan.stable_addresses.insert(**id, replica.stable_addresses.clone()),
                    None => plan.stable_addresses.remove(*id),
                };
            }
        }
        if let Some(network) = &mut plan.demand.network {
            *network = Arc::new(self.clone());
        }
        Some(plan)
    }

    /// Applies a change of a service's addresses to the plan.
    fn update_service(
        &self,
        plan: &mut Plan,
        old: &Arc<FrontendAssignment>,
        new: &Arc<FrontendAssignment>,
    ) -> Option<()> {
        plan.address_ref_counts.update(old, new)?;
        update_peer_sets(plan, old, new)?;
        match new.can_cause_resets() {
            true => plan.watched.insert(new.id, Arc::clone(new)),
            false => plan.watched.remove(&new.id),
        };
        // A local replica stays in the sets of its networks by itself, and one replica makes such a set exist.
        let mut addresses = claimed_addresses(old);
        addresses.extend(claimed_addresses(new));
        let mut unrepresented: BTreeSet<&str> = networks(old).chain(networks(new)).collect();
        let mut replicas = BTreeSet::new();
        for (id, replica) in &self.replicas {
            let count = unrepresented.len();
            unrepresented.retain(|network| !replica.networks.contains(*network));
            if unrepresented.len() < count || addresses.contains(&replica.address) {
                replicas.insert(*id);
            }
        }
        let part = |service: &Arc<FrontendAssignment>| self.part(&replicas, [service]).plan();
        apply_diff(plan, part(old), part(new))
    }

    /// Returns the services and the replicas that decide the effect of changes to replicas. `self` is the network after the changes.
    fn context_of(
        &self,
        changes: &[Difference<'_, ReplicaId, LocalReplica>],
    ) -> Option<(Vec<&Arc<FrontendAssignment>>, BTreeSet<ReplicaId>)> {
        let changed_ids: BTreeSet<ReplicaId> = changes.iter().map(|(id, ..)| **id).collect();
        let changed: Vec<&LocalReplica> = changes
            .iter()
            .flat_map(|(_, old, new)| [*old, *new])
            .flatten()
            .collect();
        let addresses: BTreeSet<Ipv4Addr> = changed.iter().map(|replica| replica.address).collect();
        let names = changed.iter().flat_map(|replica| &replica.networks);
        let names: BTreeSet<&str> = names.map(String::as_str).collect();
        let unchanged = || self.replicas.iter().filter(|(id, _)| !changed_ids.contains(*id));
        if unchanged().any(|(_, replica)| addresses.contains(&replica.address)) {
            return None;
        }
        let services = self.services.values().filter(|service| is_on(service, &names));
        let twin_of = |replica: &&LocalReplica| unchanged().find(|(_, other)| self.is_twin(replica, other));
        let twins: Option<Vec<ReplicaId>> = changed.iter().map(|replica| Some(*twin_of(replica)?.0)).collect();
        let mut replicas = changed_ids.clone();
        if let Some(twins) = twins {
            // The twins keep every chain and set in existence, so only the elements for the addresses change.
            replicas.extend(twins);
            let mut internal = BTreeSet::new();
            let mut decisive = Vec::new();
            for service in services {
                let count = internal.len();
                let declared = service.networks.iter().filter(|(_, attached)| attached.internal);
                internal.extend(declared.map(|(name, attached)| (name, attached.ipv6)));
                let lists_address = |name: &&str| members(service, name).any(|address| addresses.contains(&address));
                if internal.len() > count || names.iter().any(lists_address) {
                    decisive.push(service);
                }
            }
            return Some((decisive, replicas));
        }
        // A new chain may refer to any service.
        let is_policed =
            |(name, attached): (&String, &ServiceNetwork)| names.contains(name.as_str()) && attached.policy.is_some();
        let services: Vec<&Arc<FrontendAssignment>> = services.collect();
        if services.iter().any(|service| service.networks.iter().any(is_policed)) {
            return None;
        }
        let is_neighbor = |replica: &LocalReplica| replica.networks.iter().any(|name| names.contains(name.as_str()));
        replicas.extend(
            unchanged()
                .filter(|(_, replica)| is_neighbor(replica))
                .map(|(id, _)| *id),
        );
        Some((services, replicas))
    }

    /// Returns whether `other` uses the chains of `replica`, and no further service affects how `replica` resolves names.
    fn is_twin(&self, replica: &LocalReplica, other: &LocalReplica) -> bool {
        (&replica.networks, replica.ipv6) == (&other.networks, other.ipv6)
            && self.transitional.get(&replica.address) == self.transitional.get(&other.address)
            && replica.dns.is_empty()
            && (replica.namespace == other.namespace || !self.isolated.contains_key(&replica.namespace))
    }

    /// Returns whether everything except services and replicas is equal.
    fn has_same_node_config(&self, other: &Self) -> bool {
        let Self {
            node,
            subnet,
            gateway,
            replica_pools,
            service_pools,
            dns_rules,
            encryption,
            key_epoch,
            zone,
            peers,
            silent_peers,
            services: _,
            replicas: _,
            transitional,
            held_ports,
            attached,
            user_defined,
            internal,
            local,
            isolated,
            host,
        } = self;
        (*node, *encryption, *key_epoch) == (other.node, other.encryption, other.key_epoch)
            && (*subnet, *gateway) == (other.subnet, other.gateway)
            && (replica_pools, service_pools) == (&other.replica_pools, &other.service_pools)
            && (zone, attached, user_defined, internal)
                == (&other.zone, &other.attached, &other.user_defined, &other.internal)
            && *dns_rules == other.dns_rules
            && *local == other.local
            && *isolated == other.isolated
            && *transitional == other.transitional
            && *held_ports == other.held_ports
            && *peers == other.peers
            && *silent_peers == other.silent_peers
            && *host == other.host
    }

    /// Returns a network with only these replicas and services, and the peers that affect them.
    fn part<'a>(
        &self,
        replicas: &BTreeSet<ReplicaId>,
        services: impl IntoIterator<Item = &'a Arc<FrontendAssignment>>,
    ) -> Self {
        let services = services.into_iter().map(|service| (service.id, Arc::clone(service)));
        let services: OrdMap<ServiceId, Arc<FrontendAssignment>> = services.collect();
        let by_zone = services.values().any(|service| service.balance.near_zone);
        let peers = self.peers.iter();
        let peers = peers.filter(|(_, peer)| !peer.attached.is_empty() || by_zone && peer.zone == self.zone);
        let replicas = replicas.iter().filter_map(|id| self.replicas.get_key_value(id));
        Self {
            peers: peers.map(|(id, peer)| (*id, peer.clone())).collect(),
            replicas: replicas.map(|(id, replica)| (*id, replica.clone())).collect(),
            services,
            silent_peers: self.silent_peers.clone(),
            transitional: self.transitional.clone(),
            held_ports: self.held_ports.clone(),
            attached: self.attached.clone(),
            user_defined: self.user_defined.clone(),
            internal: self.internal.clone(),
            local: self.local.clone(),
            isolated: Arc::clone(&self.isolated),
            zone: self.zone.clone(),
            host: self.host.clone(),
            replica_pools: self.replica_pools.clone(),
            service_pools: self.service_pools.clone(),
            // No service or replica affects them.
            dns_rules: Vec::new(),
            ..*self
        }
    }
}

/// Returns the networks that a service is attached to or has members on.
fn networks(service: &FrontendAssignment) -> impl Iterator<Item = &str> {
    service
        .networks
        .keys()
        .chain(service.members.keys())
        .map(String::as_str)
}

fn is_on(service: &FrontendAssignment, among: &BTreeSet<&str>) -> bool {
    networks(service).any(|network| among.contains(network))
}

/// Applies a change of a service's addresses to the sets of the policies that name it. A part knows neither those policies nor the other
/// members of the sets. Returns `None` if a set may appear or disappear, which changes rules.
fn update_peer_sets(plan: &mut Plan, old: &FrontendAssignment, new: &FrontendAssignment) -> Option<()> {
    let families = [(&mut plan.ruleset, false), (&mut plan.ruleset_ipv6, true)];
    for ((ruleset, is_ipv6), peers) in families.into_iter().zip(plan.policy_peers.iter()) {
        let Some(sets) = peers.get(&new.id) else { continue };
        let addresses = |service: &FrontendAssignment| match is_ipv6 {
            true => of_ipv6(service).map(|part| all_members(&part)).unwrap_or_default(),
            false => all_members(service),
        };
        let before = addresses(old);
        let after = addresses(new);
        if before.is_empty() != after.is_empty() {
            return None;
        }
        let claimed = claimed_addresses(new);
        for address in before.symmetric_difference(&after) {
            if plan.address_ref_counts.get(*address) != u32::from(claimed.contains(address)) {
                return None;
            }
            for name in sets {
                let elements = &mut Arc::make_mut(ruleset.sets.get_mut(name)?).elements;
                match after.contains(address) {
                    true => elements.insert(Key::Address(*address), None),
                    false => elements.remove(&Key::Address(*address)),
                };
            }
        }
    }
    Some(())
}

/// Returns the services whose endpoints changed, or that fell asleep or woke up. Returns `None` if there are too many, or a service was added, removed
/// or otherwise changed.
fn updated_services<'a>(
    old: &'a OrdMap<ServiceId, Arc<FrontendAssignment>>,
    new: &'a OrdMap<ServiceId, Arc<FrontendAssignment>>,
) -> Option<Vec<ServiceUpdate<'a>>> {
    let differing = old.diff(new).take(SERVICES_MAX + 1).map(|item| {
        let (old, new) = match item {
            DiffItem::Update {
                old: (_, old),
                new: (_, new),
            } => (old, new),
            DiffItem::Add(..) | DiffItem::Remove(..) => return None,
        };
        let expected = FrontendAssignment {
            endpoints: new.endpoints.clone(),
            members: new.members.clone(),
            hosts: new.hosts.clone(),
            demand: new.demand.clone(),
            stable_replicas: new.stable_replicas.clone(),
            roles: new.roles.clone(),
            lost: new.lost.clone(),
            ..FrontendAssignment::clone(old)
        };
        // A host-mode port belongs to whichever service has a local replica.
        let is_for_all = new.ports.iter().all(|port| port.mode == PortMode::Ingress);
        // A port of an outgoing revision belongs to it only if no other service has it.
        let retains = [old, new].iter().any(|side| !side.retained_ports().is_empty());
        // Several frontends may share the element for an address outside the cluster.
        let has_external = old
            .endpoints
            .iter()
            .chain(&new.endpoints)
            .any(|endpoint| endpoint.is_external());
        let is_equal = expected == **new && demand::needs_same_chains(old, new);
        (is_for_all && !retains && !has_external && is_equal).then_some((old, new))
    });
    let updated_services: Vec<ServiceUpdate<'_>> = differing.collect::<Option<_>>()?;
    (updated_services.len() <= SERVICES_MAX).then_some(updated_services)
}

/// Applies the difference between two partial plans to `plan`. Returns `None` if `plan` does not match the old part.
fn apply_diff(plan: &mut Plan, old: Plan, new: Plan) -> Option<()> {
    if old.has_ipv6() != new.has_ipv6() {
        return None;
    }
    apply_ruleset_diff(&mut plan.ruleset, &old.ruleset, &new.ruleset)?;
    apply_ruleset_diff(&mut plan.ruleset_ipv6, &old.ruleset_ipv6, &new.ruleset_ipv6)?;
    apply_zone_diff(&mut plan.zone, &old.zone, &new.zone)?;
    let rest = |part: Plan| Plan {
        ruleset: Ruleset::default(),
        ruleset_ipv6: Ruleset::default(),
        zone: Zone::default(),
        address_ref_counts: AddressRefCounts::default(),
        replicas: BTreeMap::new(),
        replicas_ipv6: BTreeSet::new(),
        stable_addresses: OrdMap::new(),
        watched: OrdMap::new(),
        demand: DemandPlan {
            network: None,
            ..part.demand
        },
        ..part
    };
    (rest(old) == rest(new)).then_some(())
}

fn apply_ruleset_diff(whole: &mut Ruleset, old: &Ruleset, new: &Ruleset) -> Option<()> {
    whole.lb_table.change(&old.lb_table, &new.lb_table)?;
    for (name, before, after) in differing(&old.chains, &new.chains) {
        // A part does not know who else uses the chains of a policy, or all of its peers.
        if whole.chains.get(name) != before || name.starts_with(POLICY_CHAIN) {
            return None;
        }
        match after {
            Some(chain) => whole.chains.insert(name.clone(), Arc::clone(chain)),
            None => whole.chains.remove(name),
        };
    }
    for (name, before, after) in differing(&old.sets, &new.sets) {
        if name.starts_with(PEER_SET) && before.is_some() && after.is_some() {
            // `update_peer_sets` has applied this.
            continue;
        }
        let (before, after) = match (before, after) {
            (Some(before), Some(after)) => (&before.elements, &after.elements),
            (before, after) => {
                if whole.sets.get(name) != before {
                    return None;
                }
                match after {
                    Some(set) => whole.sets.insert(name.clone(), Arc::clone(set)),
                    None => whole.sets.remove(name),
                };
                continue;
            }
        };
        let elements = &mut Arc::make_mut(whole.sets.get_mut(name)?).elements;
        for (key, old, new) in differing(before, after) {
            let replaced = match new {
                Some(chain) => elements.insert(*key, chain.clone()),
                None => elements.remove(key),
            };
            if replaced.as_ref() != old {
                return None;
            }
        }
    }
    Some(())
}

fn apply_zone_diff(whole: &mut Zone, old: &Zone, new: &Zone) -> Option<()> {
    for (address, before, after) in differing(&old.clients, &new.clients) {
        if whole.clients.get(address) != before {
            return None;
        }
        match after {
            Some(client) => whole.clients.insert(*address, client.clone()),
            None => whole.clients.remove(address),
        };
    }
    for item in old.names.diff(&new.names) {
        // Names are added or removed only together with services.
        let DiffItem::Update {
            old: (key, before),
            new: (_, after),
        } = item
        else {
            return None;
        };
        if before.len() != after.len() {
            return None;
        }
        let entries = whole.names.get_mut(key)?;
        for (before, after) in before.iter().zip(after) {
            let index = entries.iter().position(|entry| entry == before)?;
            entries[index] = after.clone();
        }
    }
    // A key belongs to one service, so no other part has it.
    for item in old.hostnames.diff(&new.hostnames) {
        match item {
            DiffItem::Add(key, entry) | DiffItem::Update { new: (key, entry), .. } => {
                whole.hostnames.insert(key.clone(), entry.clone());
            }
            DiffItem::Remove(key, _) => {
                whole.hostnames.remove(key);
            }
        }
    }
    let addresses: BTreeSet<Ipv4Addr> = old.owners.addresses().chain(new.owners.addresses()).collect();
    for address in addresses {
        let before = old.owners.get(address);
        let after = new.owners.get(address);
        if before == after {
            continue;
        }
        if whole.owners.get(address) != before {
            return None;
        }
        whole.owners.remove(address);
        if let Some(owner) = after {
            whole.owners.entry(address).or_insert_with(|| owner.clone());
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::NodeId;
    use gantry_model::assignment::{Endpoint, NodeAssignment};
    use gantry_model::object::{ServiceNetwork, Slot};
    use gantry_model::spec::{EndpointMode, PortSpec, Protocol};

    fn service(id: u64, hosts: &[u8]) -> FrontendAssignment {
        let address = |host: &u8| Ipv4Addr::new(10, 128, 2, *host);
        let endpoint = |host: &u8| Endpoint {
            earlier_ports: Default::default(),
            replica: gantry_model::ReplicaId(u64::from(*host)),
            node: NodeId(2),
            address: address(host),
            slot: Slot::Index(u32::from(*host)),
        };
        let attached = ServiceNetwork {
            vip: Some(Ipv4Addr::new(10, 192, 0, id as u8)),
            names: vec!["all".to_string()],
            ipv6: id == 1,
            ..ServiceNetwork::default()
        };
        FrontendAssignment {
            id: ServiceId(id),
            namespace: "shop".parse().expect("a name"),
            name: format!("s{id}").parse().expect("a name"),
            endpoint_mode: EndpointMode::Vip,
            balance: Default::default(),
            traffic: Default::default(),
            networks: [("shop_default".to_string(), attached)].into(),
            ports: Vec::new(),
            endpoints: hosts.iter().map(endpoint).collect(),
            members: BTreeMap::from([("shop_default".to_string(), hosts.iter().map(address).collect())]),
            ingress: None,
            vip_ports: Vec::new(),
            has_selector: false,
            target_overrides: Vec::new(),
            external_name: None,
            policies: Vec::new(),
            node_access: Default::default(),
            one_off_of: None,
            floating: None,
            trial_split: None,
            only_slot_address: None,
            roles: None,
            lost: Vec::new(),
            stable_replicas: Vec::new(),
            demand: None,
            hosts: Vec::new(),
        }
    }

    fn network(services: &[FrontendAssignment]) -> NodeNetwork {
        let mut network = NodeNetwork::new(&NodeAssignment {
            id: NodeId(1),
            name: "one".to_string(),
            subnet: "10.128.1.0/24".parse().expect("a network"),
            replica_pools: vec!["10.128.0.0/10".parse().expect("a network")],
            service_pools: vec!["10.192.0.0/16".parse().expect("a network")],
            allowed_addresses: Vec::new(),
            dns_rules: Vec::new(),
            signature_rules: Vec::new(),
            isolated: Default::default(),
            encryption: Default::default(),
            key_epoch: Default::default(),
            labels: BTreeMap::new(),
            attached: Default::default(),
            user_defined: Default::default(),
            static_addresses: Default::default(),
            refused_addresses: Default::default(),
            volume_moves: Vec::new(),
            recovery: None,
            unverified_volumes: Vec::new(),
            sleeping_volumes: Default::default(),
            is_ingress_draining: false,
            csi: None,
            images_to_prepare: Vec::new(),
            internal: Default::default(),
        });
        for service in services {
            network.add_service(service.clone());
        }
        network
    }

    #[test]
    fn replica_of_earlier_revision_uses_its_own_target_port() {
        let port = PortSpec {
            target: 80,
            published: Some(8080),
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Ingress,
            host_ip: None,
            interface: None,
            name: None,
        };
        let key = crate::Key::Port(Protocol::Tcp, 8080);
        let mut web = service(1, &[2, 3]);
        web.ports = vec![port.clone()];
        let before = network(std::slice::from_ref(&web));
        let of = |published, target| PortSpec {
            published: Some(published),
            target,
            ..port.clone()
        };
        web.endpoints[0].earlier_ports = Some(Box::new([of(9090, 1), of(8080, 8000)]));
        let after = network(&[web]);
        let plan = after.plan_after(&before, &before.plan());
        assert_eq!(plan, after.plan());
        let balance = plan.ruleset.lb_table.get(key).expect("port is published");
        let expected = BTreeMap::from([(Ipv4Addr::new(10, 128, 2, 2), 8000)]);
        assert_eq!((balance.port, &balance.port_overrides), (Some(80), &expected));
        let retained = plan.ruleset.lb_table.get(crate::Key::Port(Protocol::Tcp, 9090));
        assert_eq!(
            retained.expect("retained port is published").targets,
            [Ipv4Addr::new(10, 128, 2, 2)]
        );
        let rules = crate::render_nft(&plan, "t");
        assert!(
            rules.contains("10.128.2.2 . 8000") && rules.contains("10.128.2.3 . 80"),
            "{rules}"
        );
    }

    #[test]
    fn endpoint_changes_are_incremental_and_others_replan() {
        let before = network(&[service(1, &[2, 3]), service(2, &[4])]);
        let plan = before.plan();
        let mut closed = service(2, &[4]);
        closed.policies = vec![gantry_model::assignment::ReplicaPolicy {
            ingress: vec![Vec::new()],
            ..Default::default()
        }];
        let mut starting = service(2, &[4, 5]);
        let unready = starting.endpoints.remove(1);
        starting.hosts.push(gantry_model::assignment::ReplicaHost {
            replica: unready.replica,
            address: unready.address,
            slot: unready.slot,
            hostname: Some("five".to_string()),
        });
        for (case, services, is_incremental) in [
            ("host added", vec![service(1, &[2, 3]), starting], true),
            ("no change", vec![service(1, &[2, 3]), service(2, &[4])], true),
            ("endpoint added", vec![service(1, &[2, 3, 5]), service(2, &[4])], true),
            (
                "all endpoints removed",
                vec![service(1, &[2, 3]), service(2, &[])],
                true,
            ),
            ("both services", vec![service(1, &[6]), service(2, &[7, 8])], true),
            (
                "address moved to another service",
                vec![service(1, &[2]), service(2, &[3, 4])],
                true,
            ),
            (
                "address briefly claimed by both services",
                vec![service(1, &[2, 3, 4]), service(2, &[])],
                false,
            ),
            ("service removed", vec![service(1, &[2, 3])], false),
            ("policy added", vec![service(1, &[2, 3]), closed], false),
        ] {
            let after = network(&services);
            let incremental = after.plan_incremental(&before, &plan);
            assert_eq!(incremental.is_some(), is_incremental, "{case}");
            assert!(
                incremental.is_none_or(|incremental| incremental == after.plan()),
                "{case}"
            );
        }
        let mut changed_node = network(&[service(1, &[2]), service(2, &[4])]);
        changed_node.gateway = Ipv4Addr::new(10, 128, 1, 9);
        assert_eq!(changed_node.plan_incremental(&before, &plan), None, "the node changed");
        assert_eq!(changed_node.plan_after(&before, &plan), changed_node.plan());
    }

    #[test]
    fn one_more_replica_changes_only_elements_also_under_policies() {
        let peer = gantry_model::spec::PolicyPeer::parse("s1", &"shop".parse().expect("a name"));
        let rules = vec![gantry_model::spec::PolicyRule {
            from: vec![peer.expect("a peer")],
            ports: Vec::new(),
        }];
        let with_replicas = |hosts: &[u8]| {
            let mut web = service(1, hosts);
            let attached = web.networks.get_mut("shop_default").expect("service is attached");
            attached.policy = Some(rules.clone());
            web.policies = vec![gantry_model::assignment::ReplicaPolicy {
                ingress: vec![rules.clone()],
                ..Default::default()
            }];
            let mut network = network(&[web, service(2, &[9])]);
            network.subnet = "10.128.2.0/24".parse().expect("a network");
            for host in hosts {
                let replica = LocalReplica {
                    stable_addresses: Vec::new(),
                    dns: Vec::new(),
                    links: Default::default(),
                    address: Ipv4Addr::new(10, 128, 2, *host),
                    namespace: "shop".parse().expect("a name"),
                    networks: ["shop_default".to_string()].into(),
                    ipv6: true,
                };
                network.replicas.insert(ReplicaId(u64::from(*host)), replica);
            }
            network
        };
        let [two, three] = [with_replicas(&[2, 3]), with_replicas(&[2, 3, 4])];
        for (before, after) in [(&two, &three), (&three, &two)] {
            let plan = before.plan();
            assert_eq!(after.plan_incremental(before, &plan), Some(after.plan()));
            let commands = crate::diff(&plan, &after.plan()).commands;
            let text = crate::render_commands(&commands, "t");
            assert!(text.lines().all(|line| line.contains(" element ")), "{text}");
            assert!(text.contains(PEER_SET), "{text}");
        }
    }

    #[test]
    fn replica_changes_are_incremental_without_a_network_policy() {
        let replica = |host: u8| LocalReplica {
            stable_addresses: Vec::new(),
            dns: Vec::new(),
            links: Default::default(),
            address: Ipv4Addr::new(10, 128, 1, host),
            namespace: "shop".parse().expect("a name"),
            networks: ["shop_default".to_string()].into(),
            ipv6: true,
        };
        for (is_policed, is_incremental) in [(false, true), (true, false)] {
            let mut web = service(1, &[2, 3]);
            let attached = web.networks.get_mut("shop_default").expect("service is attached");
            attached.policy = is_policed.then(Vec::new);
            let none = network(&[web.clone(), service(2, &[4])]);
            let mut first = none.clone();
            first.replicas.insert(ReplicaId(1), replica(2));
            let mut other = network(&[web, service(2, &[4, 5])]);
            other.replicas.insert(ReplicaId(2), replica(3));
            for (before, after) in [(&none, &first), (&first, &other), (&other, &none)] {
                let incremental = after.plan_incremental(before, &before.plan());
                assert_eq!(incremental.is_some(), is_incremental, "policed: {is_policed}");
                assert!(incremental.is_none_or(|incremental| incremental == after.plan()));
            }
        }
    }
}
