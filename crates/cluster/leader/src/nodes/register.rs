//! Registers a new or returning node when its agent opens a session.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use gantry_model::event::EventKind;
use gantry_model::limits::{NODE_ID_PREFIX_MIN, NODE_REPLICAS_MAX};
use gantry_model::net::Ipv4Net;
use gantry_model::object::{
    Availability, ClusterConfig, ClusterRecord, IngressNodes, LABEL_INGRESS, Node, NodeCondition, NodeStatus, Replica,
};
use gantry_model::resource::{GenericType, Kind, ResourceKey};
use gantry_model::{ApiError, NodeId, ObjectRef, Timestamp, pools};
use gantry_state::{Claimant, Key, NewEvent, Op, Precondition, State, Transaction};

use super::duplicate::is_unconfirmed_move;
use super::info::{NAME_BYTES_MAX, NodeInfo, is_valid_name};
use super::{csi, declared, static_addresses};
use crate::record_once;
use crate::tasks::machines::pool_labels;
use crate::volume_moves::copy_adoption::compare_report;
use crate::writes::unchanged;

/// A batch of nodes registered in one transaction.
struct Registration<'a> {
    state: &'a State,
    transaction: Transaction,
    /// The cluster record with its subnet counter updated, if this batch has allocated a subnet.
    counted: Option<ClusterRecord>,
    /// The subnets that this batch has allocated.
    joined: BTreeMap<NodeId, Ipv4Net>,
    /// The routed networks of the nodes in `joined`.
    joined_routes: BTreeSet<Ipv4Net>,
    names: BTreeMap<&'a str, NodeId>,
    /// The result of [`withholds_ingress_keys`].
    withholds_keys: OnceCell<bool>,
}

/// Rejects a node address inside the replica or service pool, where it would be unreachable.
fn check_address(config: &ClusterConfig, node_info: &NodeInfo) -> Result<(), ApiError> {
    let Ok(SocketAddr::V4(address)) = node_info.address.parse() else {
        return Ok(());
    };
    if config.floating_pool.contains(address.ip()) {
        let ip = address.ip();
        let reason = format!("its address {ip} is in the cluster's floating pool");
        return Err(
            ApiError::conflict(format!("node {}", node_info.name), reason).hint(format!(
                "give the machine another address, or run `gantry cluster update --remove-floating-pool {ip}`"
            )),
        );
    }
    let Some((pool, kind)) = config.pools().find(|(pool, _)| pool.contains(*address.ip())) else {
        return Ok(());
    };
    let reason = format!("its address {} is in the cluster's {kind} {pool}", address.ip());
    let hint = format!(
        "start the agent with another --advertise address, or replace the pool: `gantry cluster update --add-{} CIDR --remove-pool {pool}`",
        kind.replace(' ', "-")
    );
    Err(ApiError::conflict(format!("node {}", node_info.name), reason).hint(hint))
}

/// Returns the transaction that stores the node as ready, or as down if it reports that it has shut down. A new node is allocated a subnet.
///
/// # Errors
/// Fails if the node was removed, its agent lacks a feature in use, its name is invalid or taken, no subnet is left, or the cluster
/// is not initialised.
pub fn register(state: &State, now: Timestamp, node_info: &NodeInfo) -> Result<Transaction, ApiError> {
    let mut registration = Registration::new(state, now);
    registration.add(node_info)?;
    Ok(registration.finish())
}

/// Like [`register`], for a batch. Returns one transaction and each node's result.
#[must_use]
pub fn register_all(
    state: &State,
    now: Timestamp,
    node_infos: &[NodeInfo],
) -> (Transaction, Vec<Result<(), ApiError>>) {
    let mut registration = Registration::new(state, now);
    let results = node_infos.iter().map(|node_info| registration.add(node_info)).collect();
    (registration.finish(), results)
}

impl<'a> Registration<'a> {
    fn new(state: &'a State, now: Timestamp) -> Self {
        Self {
            state,
            transaction: Transaction::new(now, Vec::new()),
            counted: None,
            joined: BTreeMap::new(),
            joined_routes: BTreeSet::new(),
            names: BTreeMap::new(),
            withholds_keys: OnceCell::new(),
        }
    }

    fn add(&mut self, node_info: &'a NodeInfo) -> Result<(), ApiError> {
        if self.state.is_revoked(&node_info.id.to_string()) {
            let object = format!("node {}", node_info.id);
            return Err(ApiError::denied(object, "was removed from the cluster"));
        }
        match self.state.node(node_info.id) {
            Some(known) => self.rejoin(known, node_info),
            // The agent timed out and retried within this batch.
            None if self.joined.contains_key(&node_info.id) => Ok(()),
            None => {
                self.check_name(&node_info.name)?;
                self.join(node_info)?;
                self.names.insert(&node_info.name, node_info.id);
                Ok(())
            }
        }
    }

    /// Names are unique ignoring case, because constraints compare them that way. Nor is a name an ID prefix of another node, because
    /// clients select a node by either.
    fn check_name(&self, name: &str) -> Result<(), ApiError> {
        // Hints have the name in commands that an admin pastes into a shell.
        let is_plain = name
            .chars()
            .all(|character| character.is_alphanumeric() || "._-".contains(character));
        if !is_valid_name(name) || !is_plain || name.starts_with('-') {
            let reason = format!(
                "expected 1 to {NAME_BYTES_MAX} bytes of letters, digits, '.', '_' and '-', without a leading '-'"
            );
            return Err(ApiError::invalid("node name", reason).hint("start the agent with another --name"));
        }
        let stored = self.state.nodes().map(|node| (node.name.as_str(), node.id));
        let mut taken = stored.chain(self.names.iter().map(|(name, id)| (*name, *id)));
        let may_be_id = name.len() >= NODE_ID_PREFIX_MIN;
        let Some((_, other)) = taken
            .find(|(taken, id)| taken.eq_ignore_ascii_case(name) || (may_be_id && id.to_string().starts_with(name)))
        else {
            return Ok(());
        };
        let reason = format!("the name is already used by node {other}");
        Err(ApiError::conflict(format!("node {name}"), reason)
            .hint("start the agent with another --name, or remove the old node with `gantry node rm`"))
    }

    fn rejoin(&mut self, known: &Node, node_info: &NodeInfo) -> Result<(), ApiError> {
        if let Some(cluster) = self.state.cluster().filter(|_| known.address != node_info.address) {
            check_address(&cluster.config, node_info)?;
        }
        let mut node = rejoined(known, node_info, self.transaction.at);
        let enlarged = self.enlarge_subnet(&mut node, node_info);
        let mut warnings = declared::validate(self.state, &mut node, self.transaction.at);
        if let Err(error) = enlarged {
            warnings.push(format!(
                "--max-replicas is not in effect: {}: {}",
                error.reason, error.hint
            ));
        }
        static_addresses::grant(self.state, &mut node, &mut self.transaction);
        csi::accept(self.state, &mut node, &mut self.transaction);
        self.transaction.ops.extend(compare_report(self.state, &mut node));
        if node_info.name != known.name {
            warnings.push(format!(
                "ignored the agent's new name {:.NAME_BYTES_MAX$}: to rename a node, remove it and join it again",
                node_info.name.escape_debug().to_string()
            ));
        }
        if is_unconfirmed_move(known, node_info) {
            warnings.push(format!(
                "moved from {} to {}: it has rebooted with a new address, or a clone has taken its place",
                known.address, node_info.address
            ));
        }
        let event = |warning| NewEvent::new(ObjectRef::node(&known.name), EventKind::Warning, warning);
        let events = warnings
            .into_iter()
            .filter_map(|warning| record_once(self.state, event(warning)));
        self.transaction.ops.extend(events);
        if node != *known {
            self.transaction.ops.push(Op::put(node));
            let key = Key::Node(node_info.id);
            let modified = self.state.modified(&key);
            self.transaction.require.push(Precondition::Unchanged { key, modified });
        }
        Ok(())
    }

    fn join(&mut self, node_info: &NodeInfo) -> Result<(), ApiError> {
        let cluster = self.counted.as_ref().map_or_else(|| cluster(self.state), Ok)?;
        check_address(&cluster.config, node_info)?;
        let prefix = subnet_prefix(&cluster.config, node_info)?;
        let is_enlarged = node_info.facts.prefers_large_subnet && prefix <= pools::SUBNET_BLOCK_PREFIX;
        let large = is_enlarged.then(|| self.allocate_subnet(node_info, prefix.min(LARGE_SUBNET_PREFIX)));
        let subnet = match large {
            Some(Ok(subnet)) => subnet,
            Some(Err(_)) | None => self.allocate_subnet(node_info, prefix)?,
        };
        let at = self.transaction.at;
        let absent = Precondition::Absent(Key::Node(node_info.id));
        self.transaction.require.push(absent);
        // A revocation between this decision and its commit must win.
        let key = Key::Identity(node_info.id.to_string());
        self.transaction.require.push(unchanged(self.state, key));
        let mut node = Node {
            id: node_info.id,
            name: node_info.name.clone(),
            address: node_info.address.clone(),
            subnet,
            labels: pool_labels(self.state, node_info.id),
            availability: Availability::Active,
            status: NodeStatus::Ready,
            status_since: at,
            facts: node_info.facts.clone(),
            metadata: Default::default(),
            joined_at: at,
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        if is_submitted(self.state, &node.name) {
            node.availability = Availability::Drain;
        }
        let is_undecided = !node.labels.contains_key(LABEL_INGRESS);
        if is_undecided && *self.withholds_keys.get_or_init(|| withholds_ingress_keys(self.state)) {
            self.exclude_from_ingress(&mut node);
        }
        for warning in declared::validate(self.state, &mut node, at) {
            let event = NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, warning);
            self.transaction.ops.push(Op::Record(event));
        }
        static_addresses::grant(self.state, &mut node, &mut self.transaction);
        csi::accept(self.state, &mut node, &mut self.transaction);
        self.transaction.ops.extend(compare_report(self.state, &mut node));
        self.transaction.ops.push(Op::put(node));
        Ok(())
    }

    /// Gives a returning node a larger subnet if its agent asks for more replicas than the subnet holds. Addresses never change, so the node
    /// must be empty.
    fn enlarge_subnet(&mut self, node: &mut Node, node_info: &NodeInfo) -> Result<(), ApiError> {
        let addresses = node.subnet.replica_addresses();
        if node_info
            .facts
            .max_replicas
            .is_none_or(|count| u64::from(count) <= addresses)
        {
            return Ok(());
        }
        let prefix = subnet_prefix(&cluster(self.state)?.config, node_info)?;
        if prefix >= node.subnet.prefix() {
            return Ok(());
        }
        let mut replicas = self.state.replicas_on(node.id);
        if replicas.any(Replica::holds_resources) || !node_info.facts.attached.is_empty() {
            let reason = format!("its subnet {} holds {addresses} replicas, and is in use", node.subnet);
            return Err(ApiError::conflict(format!("node {}", node.name), reason).hint(
                "drain the node or stop its replicas and its containers on cluster networks, then restart its agent",
            ));
        }
        node.subnet = self.allocate_subnet(node_info, prefix)?;
        Ok(())
    }

    fn allocate_subnet(&mut self, node_info: &NodeInfo, prefix: u8) -> Result<Ipv4Net, ApiError> {
        let cluster = self.counted.as_ref().map_or_else(|| cluster(self.state), Ok)?;
        let stored = self.state.routed_networks();
        let routed = stored
            .chain(&self.joined_routes)
            .chain(&node_info.facts.routed_networks);
        let ranges = pools::allocatable(&cluster.config.replica_pools, routed, prefix);
        // The counter is in subnets of the default size.
        let weight = 1_u64 << cluster.config.node_prefix.saturating_sub(prefix);
        let start = cluster.subnets_allocated.div_ceil(weight);
        let subnet = free_subnet(pools::subnets(&ranges, prefix, start), self.state, &self.joined).ok_or_else(|| {
            let reason = format!(
                "no /{prefix} is left in {} outside the networks that nodes route",
                pools::list(&cluster.config.replica_pools)
            );
            ApiError::exhausted(format!("node {}", node_info.name), reason).hint(
                "add a pool with `gantry cluster update --add-replica-pool CIDR`, or remove unused nodes with `gantry node rm`",
            )
        })?;
        let mut counted = cluster.clone();
        counted.subnets_allocated = (start + 1) * weight;
        self.counted = Some(counted);
        self.joined.insert(node_info.id, subnet);
        self.joined_routes.extend(&node_info.facts.routed_networks);
        Ok(subnet)
    }

    fn exclude_from_ingress(&mut self, node: &mut Node) {
        node.labels.insert(LABEL_INGRESS.to_string(), false.to_string());
        let name = &node.name;
        let message = format!(
            "does not run the ingress, which would give it the cluster's TLS keys: \
             to include it, run `gantry node update {name} --label-add {LABEL_INGRESS}=true`"
        );
        let event = NewEvent::new(ObjectRef::node(name), EventKind::Warning, message);
        self.transaction.ops.push(Op::Record(event));
    }

    fn finish(mut self) -> Transaction {
        if let Some(counted) = self.counted {
            self.transaction.require.push(unchanged(self.state, Key::Cluster));
            self.transaction.ops.push(Op::put(counted));
        }
        self.transaction
    }
}

/// Returns whether a client of Kubernetes has created a Node of this name. The node takes no replica until it has got the taints of that.
fn is_submitted(state: &State, name: &str) -> bool {
    let generic = GenericType {
        group: "".into(),
        kind: "nodes".into(),
    };
    let key = ResourceKey::new(Kind::Generic, "", name).with_type(Some(generic));
    state.resource(&key).is_some()
}

/// Returns whether a new node needs an admin's consent to run the ingress. The first node does not, or nothing would serve the rules.
fn withholds_ingress_keys(state: &State) -> bool {
    let is_auto = state
        .cluster()
        .is_some_and(|cluster| cluster.config.ingress_nodes == IngressNodes::Auto);
    let mut secrets = state.all_claimants().flat_map(Claimant::secrets);
    let has_default = state
        .cluster()
        .is_some_and(|cluster| cluster.config.default_certificate.is_some());
    is_auto && state.nodes().next().is_some() && (has_default || secrets.next().is_some())
}

fn cluster(state: &State) -> Result<&ClusterRecord, ApiError> {
    state
        .cluster()
        .ok_or_else(|| ApiError::unavailable("cluster", "is being initialised").hint("try again in a moment"))
}

fn rejoined(known: &Node, node_info: &NodeInfo, now: Timestamp) -> Node {
    let status = match node_info.facts.conditions.contains(&NodeCondition::ShutDown) {
        true => NodeStatus::Down,
        false => NodeStatus::Ready,
    };
    Node {
        address: node_info.address.clone(),
        facts: node_info.facts.clone(),
        status,
        status_since: if known.status == status {
            known.status_since
        } else {
            now
        },
        ..known.clone()
    }
}

/// The prefix length for a node that prefers a large subnet, which has addresses for 255 standalone containers.
const LARGE_SUBNET_PREFIX: u8 = 20;

/// Returns the prefix length of the smallest subnet that holds the node's replicas, and is no smaller than the default.
fn subnet_prefix(config: &ClusterConfig, node_info: &NodeInfo) -> Result<u8, ApiError> {
    let count = node_info.facts.max_replicas.unwrap_or(0).min(NODE_REPLICAS_MAX);
    let holds_all = |prefix: &u8| Ipv4Net::new(Ipv4Addr::UNSPECIFIED, *prefix).replica_addresses() >= u64::from(count);
    let prefix = (1..=config.node_prefix)
        .rev()
        .find(holds_all)
        .unwrap_or(config.node_prefix);
    if prefix < config.node_prefix && config.node_prefix > pools::SUBNET_BLOCK_PREFIX {
        let reason = format!(
            "{count} replicas do not fit into a /{}, and a cluster with subnets smaller than a /{} has no others",
            config.node_prefix,
            pools::SUBNET_BLOCK_PREFIX
        );
        let error = ApiError::invalid(format!("node {}", node_info.name), reason);
        return Err(error.hint("start the agent with a lower --max-replicas"));
    }
    Ok(prefix)
}

/// Returns the first free candidate. They start with the never-used subnets, because routes to a removed node linger for a while.
fn free_subnet(
    mut candidates: impl Iterator<Item = Ipv4Net>,
    state: &State,
    joined: &BTreeMap<NodeId, Ipv4Net>,
) -> Option<Ipv4Net> {
    let taken = || state.nodes().map(|node| node.subnet).chain(joined.values().copied());
    // The next subnet is usually free, and scanning the nodes is cheaper than collecting their subnets.
    let next = candidates
        .next()
        .filter(|next| taken().all(|subnet| !subnet.overlaps(*next)));
    next.or_else(|| {
        let taken: BTreeSet<Ipv4Net> = taken().collect();
        // Subnets are disjoint, so only the neighbors of a candidate can overlap it.
        candidates.find(|candidate| {
            let neighbors = [taken.range(..*candidate).next_back(), taken.range(*candidate..).next()];
            !neighbors
                .into_iter()
                .flatten()
                .any(|subnet| subnet.overlaps(*candidate))
        })
    })
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use gantry_state::Object;

    use gantry_model::object::NodeFacts;

    use super::*;
    use gantry_model::container::AttachedContainer;
    use gantry_model::object::{IdentityRecord, Role, RootCertificate};
    use gantry_model::resource::{Resource, Spec};

    fn node_info(id: u64, name: &str) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            name: name.to_string(),
            address: format!("192.0.2.{id}:7601"),
            facts: NodeFacts::default(),
        }
    }

    /// A cluster with subnets for four nodes.
    fn state() -> State {
        let record = ClusterRecord {
            name: "small".to_string(),
            created_at: Timestamp(1),
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig {
                replica_pools: vec!["10.128.0.0/22".parse().expect("a network")],
                node_prefix: 24,
                ..ClusterConfig::default()
            },
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        };
        let mut state = State::default();
        write(
            &mut state,
            &Transaction::new(Timestamp(1), vec![Op::put(Object::from(record))]),
        );
        state
    }

    fn write(state: &mut State, transaction: &Transaction) {
        let (outcome, _) = state.apply(state.revision() + 1, 1, transaction);
        assert!(
            matches!(outcome, gantry_state::Outcome::Committed { .. }),
            "{outcome:?}"
        );
    }

    #[test]
    fn batch_registration_matches_sequential_registration() {
        let batch = [node_info(1, "a"), node_info(2, "b"), node_info(3, "c")];
        let mut together = state();
        let mut one_by_one = state();
        let (transaction, results) = register_all(&together, Timestamp(2), &batch);
        assert_eq!(results, [Ok(()), Ok(()), Ok(())]);
        write(&mut together, &transaction);
        for node in &batch {
            let transaction = register(&one_by_one, Timestamp(2), node).expect("a subnet is free");
            write(&mut one_by_one, &transaction);
        }
        assert!(together.nodes().eq(one_by_one.nodes()));
        assert_eq!(together.cluster(), one_by_one.cluster());
    }

    #[test]
    fn provider_id_is_set_once_and_not_taken_from_another_node() {
        let mut state = state();
        for (id, declared, expected) in [
            (1, Some("\n"), None),
            (1, Some("first"), Some("first")),
            (1, None, Some("first")),
            (1, Some("second"), Some("first")),
            (2, Some("first"), None),
        ] {
            let mut info = node_info(id, &format!("n{id}"));
            info.facts.provider_id = declared.map(str::to_string);
            assert_eq!(registered(&mut state, &info).facts.provider_id.as_deref(), expected);
        }
    }

    /// Registers the node at 10 s and returns its stored record.
    fn registered(state: &mut State, node_info: &NodeInfo) -> Node {
        let transaction = register(state, Timestamp(10_000), node_info).expect("the node is accepted");
        write(state, &transaction);
        state.node(node_info.id).expect("the node is stored").clone()
    }

    #[test]
    fn a_revoked_node_cannot_register() {
        let mut state = state();
        let node = node_info(1, "a");
        let before = register(&state, Timestamp(2), &node).expect("not revoked yet");
        let tombstone = IdentityRecord {
            revoked_at: Some(Timestamp(2)),
            ..IdentityRecord::new(Role::Agent, &node.id.to_string(), "a", Timestamp(1), Timestamp(9))
        };
        write(&mut state, &Transaction::new(Timestamp(2), vec![Op::put(tombstone)]));
        let refused = register(&state, Timestamp(3), &node).expect_err("revoked");
        assert_eq!(refused.code, ErrorCode::Denied);
        state.apply(state.revision() + 1, 1, &before);
        assert_eq!(state.node(node.id), None, "an earlier transaction is rejected too");
    }

    #[test]
    fn a_name_is_neither_the_id_of_another_node_nor_shell_syntax() {
        let mut state = state();
        registered(&mut state, &node_info(1, "a"));
        let id = NodeId(1).to_string();
        assert!(register(&state, Timestamp(2), &node_info(2, &id[..3])).is_ok());
        for name in [id.as_str(), &id[..NODE_ID_PREFIX_MIN], "a;b", "$a", "--force"] {
            assert!(register(&state, Timestamp(2), &node_info(2, name)).is_err(), "{name}");
        }
        registered(&mut state, &node_info(2, "Web_1.eu-west"));
    }

    #[test]
    fn a_node_keeps_its_name_and_changes_its_labels_only_while_paused() {
        let mut state = state();
        registered(&mut state, &node_info(1, "a"));
        assert!(register(&state, Timestamp(2), &node_info(2, "A")).is_err());
        let mut changed = node_info(1, "db");
        changed.facts.labels.insert("tier".to_string(), "secure".to_string());
        registered(&mut state, &changed);
        let mut node = registered(&mut state, &changed);
        assert_eq!((node.name.as_str(), node.facts.labels.len()), ("a", 0));
        assert_eq!(
            state.events().filter(|event| event.kind == EventKind::Warning).count(),
            2
        );
        node.availability = Availability::Pause;
        write(&mut state, &Transaction::new(Timestamp(3), vec![Op::put(node)]));
        assert_eq!(registered(&mut state, &changed).facts.labels, changed.facts.labels);
    }

    #[test]
    fn a_node_cannot_outrank_the_holder_of_a_volume() {
        let mut state = state();
        let mut declare = |id, used_at| {
            let mut node = node_info(id, &format!("n{id}"));
            node.facts.volumes.insert("shop_data".to_string(), Timestamp(used_at));
            registered(&mut state, &node).facts.volumes["shop_data"].0
        };
        assert_eq!(declare(1, u64::MAX), 10_000, "a future time is clamped");
        assert_eq!(declare(1, 5_000), 5_000);
        assert_eq!((declare(2, 9_000), declare(2, 9_500)), (0, 0));
    }

    #[test]
    fn static_address_is_granted_once_and_only_in_the_subnet() {
        let mut state = state();
        let network = gantry_model::resource::ClusterNetwork {
            subnet: Some("172.28.0.0/24".parse().expect("a network")),
            ..Default::default()
        };
        let open = Resource::new(None, "open".parse().expect("a name"), Spec::Network(network));
        write(&mut state, &Transaction::new(Timestamp(2), vec![Op::put(open)]));
        for (id, name, requested, refusal) in [
            (1, "a", [172, 28, 0, 10], None),
            (1, "a", [172, 28, 0, 10], None),
            (
                2,
                "b",
                [172, 28, 0, 10],
                Some("already used by container box on node a"),
            ),
            (
                2,
                "b",
                [172, 28, 0, 255],
                Some("it is not a host address of subnet 172.28.0.0/24"),
            ),
            (2, "b", [172, 28, 0, 11], None),
        ] {
            let requested = std::net::Ipv4Addr::from(requested);
            let mut node = node_info(id, name);
            node.facts.attached = vec![AttachedContainer {
                name: "box".parse().expect("a name"),
                aliases: Vec::new(),
                network: "open".to_string(),
                address: [10, 128, u8::from(id == 2), 250].into(),
                static_address: Some(requested),
            }];
            let facts = registered(&mut state, &node).facts;
            assert_eq!(facts.refused_addresses.get(&requested).map(String::as_str), refusal);
            assert_eq!(facts.attached[0].static_address.is_some(), refusal.is_none());
        }
    }

    #[test]
    fn a_node_attaches_only_its_own_addresses_to_open_networks() {
        let mut state = state();
        let open = Resource::new(None, "open".parse().expect("a name"), Spec::Network(Default::default()));
        write(&mut state, &Transaction::new(Timestamp(2), vec![Op::put(open)]));
        let attached = |network: &str, address: &str| AttachedContainer {
            static_address: None,
            name: "box".parse().expect("a name"),
            aliases: Vec::new(),
            network: network.to_string(),
            address: address.parse().expect("an address"),
        };
        let valid = attached("open", "10.128.0.250");
        let mut node = node_info(1, "a");
        node.facts.attached = vec![
            valid.clone(),
            attached("open", "10.128.1.250"),
            attached("closed", "10.128.0.250"),
        ];
        assert_eq!(registered(&mut state, &node).facts.attached, [valid]);
    }

    #[test]
    fn address_in_replica_pool_is_rejected() {
        let mut inside = node_info(1, "a");
        inside.address = "10.128.1.7:7601".to_string();
        let refused = register(&state(), Timestamp(2), &inside).expect_err("it would be unreachable");
        assert!(
            refused.reason.contains("10.128.1.7") && refused.hint.contains("--add-replica-pool"),
            "{refused}"
        );
    }

    #[test]
    fn subnets_avoid_routed_networks_and_continue_in_an_added_pool() {
        let mut state = state();
        let mut first = node_info(1, "a");
        first.facts.routed_networks = ["10.128.0.0/24", "10.128.2.128/25"]
            .map(|route| route.parse().expect("a network"))
            .to_vec();
        assert_eq!(registered(&mut state, &first).subnet.to_string(), "10.128.1.0/24");
        let second = registered(&mut state, &node_info(2, "b"));
        assert_eq!(second.subnet.to_string(), "10.128.3.0/24");
        let refused = register(&state, Timestamp(2), &node_info(3, "c")).expect_err("the rest is routed");
        assert!(refused.hint.contains("--add-replica-pool"), "{refused}");

        let mut record = state.cluster().expect("it is initialised").clone();
        let added: Ipv4Net = "172.20.0.0/24".parse().expect("a network");
        record.config.replica_pools.push(added);
        write(
            &mut state,
            &Transaction::new(Timestamp(2), vec![Op::put(Object::from(record))]),
        );
        assert_eq!(registered(&mut state, &node_info(3, "c")).subnet, added);
    }

    #[test]
    fn a_large_subnet_is_only_a_preference() {
        let mut state = state();
        let mut preferring = node_info(1, "a");
        preferring.facts.prefers_large_subnet = true;
        assert_eq!(
            registered(&mut state, &preferring).subnet.prefix(),
            24,
            "the pool is too small"
        );

        let mut record = state.cluster().expect("it is initialised").clone();
        record
            .config
            .replica_pools
            .push("172.20.0.0/16".parse().expect("a network"));
        write(
            &mut state,
            &Transaction::new(Timestamp(2), vec![Op::put(Object::from(record))]),
        );
        assert_eq!(
            registered(&mut state, &preferring).subnet.prefix(),
            24,
            "addresses never change"
        );
        let mut other = node_info(2, "b");
        other.facts.prefers_large_subnet = true;
        assert_eq!(registered(&mut state, &other).subnet.prefix(), LARGE_SUBNET_PREFIX);
    }

    #[test]
    fn subnets_are_sized_for_the_maximum_of_replicas() {
        let mut state = state();
        let with_maximum = |id, name, count| {
            let mut node_info = node_info(id, name);
            node_info.facts.max_replicas = Some(count);
            node_info
        };
        let small = registered(&mut state, &with_maximum(1, "a", 50));
        assert_eq!(
            (small.subnet.to_string().as_str(), small.replica_capacity()),
            ("10.128.0.0/24", 50)
        );
        let refused = register(&state, Timestamp(2), &with_maximum(2, "b", 1000)).expect_err("the pool is too small");
        assert!(refused.reason.starts_with("no /21 is left"), "{refused}");

        let mut busy = with_maximum(1, "a", 239);
        let container = serde_json::json!({ "name": "box", "network": "other", "address": "10.128.0.250" });
        busy.facts.attached = vec![serde_json::from_value(container).expect("a container")];
        assert_eq!(registered(&mut state, &busy).replica_capacity(), 238);
        let large = registered(&mut state, &with_maximum(1, "a", 239));
        assert_eq!(
            (large.subnet.to_string().as_str(), large.replica_capacity()),
            ("10.128.2.0/23", 239)
        );
        assert_eq!(registered(&mut state, &node_info(1, "a")).subnet, large.subnet);

        let others = [node_info(2, "b"), node_info(3, "c")].map(|other| registered(&mut state, &other).subnet);
        assert_eq!(pools::list(&others), "10.128.0.0/24, 10.128.1.0/24");
        assert!(register(&state, Timestamp(2), &node_info(4, "d")).is_err());
    }

    #[test]
    fn batch_rejects_individually_and_deduplicates() {
        let mut state = state();
        let batch = [
            node_info(1, "a"),
            node_info(2, "a"),
            node_info(1, "a"),
            node_info(3, "c"),
            node_info(4, "d"),
            node_info(5, "e"),
            node_info(6, "f"),
        ];
        let (transaction, results) = register_all(&state, Timestamp(2), &batch);
        let classes: Vec<Option<ErrorCode>> = results
            .iter()
            .map(|result| result.as_ref().err().map(|why| why.code))
            .collect();
        let accepted = None;
        let named = Some(ErrorCode::Conflict);
        let full = Some(ErrorCode::Exhausted);
        assert_eq!(classes, [accepted, named, accepted, accepted, accepted, accepted, full]);
        write(&mut state, &transaction);
        let subnets: BTreeSet<Ipv4Net> = state.nodes().map(|node| node.subnet).collect();
        assert_eq!((state.nodes().count(), subnets.len()), (4, 4));
    }

    #[test]
    fn many_static_addresses_rewrite_their_network_once() {
        let mut state = state();
        let network = gantry_model::resource::ClusterNetwork {
            subnet: Some("172.28.0.0/24".parse().expect("a network")),
            ..Default::default()
        };
        let open = Resource::new(None, "open".parse().expect("a name"), Spec::Network(network));
        write(&mut state, &Transaction::new(Timestamp(2), vec![Op::put(open)]));
        let mut node = registered(&mut state, &node_info(1, "a"));
        for host in 1..100_u8 {
            node.facts.attached.push(AttachedContainer {
                name: "box".parse().expect("a name"),
                aliases: Vec::new(),
                network: "open".to_string(),
                address: [10, 128, 0, 250].into(),
                static_address: Some([172, 28, 0, host].into()),
            });
        }
        let mut transaction = Transaction::new(Timestamp(3), Vec::new());
        crate::nodes::static_addresses::grant(&state, &mut node, &mut transaction);
        assert_eq!(transaction.ops.len(), 1);
    }

    #[test]
    fn a_node_cannot_take_the_tunnel_key_of_another() {
        let mut state = state();
        let [taken, own] = [1, 2].map(|byte| Some(gantry_model::TunnelKey([byte; 32])));
        let mut owner = node_info(1, "a");
        owner.facts.tunnel_key = taken;
        registered(&mut state, &owner);
        let mut other = node_info(2, "b");
        for (declared, expected) in [(taken, None), (own, own), (taken, own)] {
            other.facts.tunnel_key = declared;
            assert_eq!(registered(&mut state, &other).facts.tunnel_key, expected);
        }
        assert_eq!(registered(&mut state, &owner).facts.tunnel_key, taken);

        owner.id = NodeId(3);
        owner.name = "reinstalled".to_string();
        assert_eq!(registered(&mut state, &owner).facts.tunnel_key, taken);
    }

    #[test]
    fn the_conditions_of_a_node_are_limited() {
        use gantry_model::object::{NODE_CONDITIONS_MAX, NodeCondition};

        let mut state = state();
        let mut node = registered(&mut state, &node_info(1, "a"));
        node.facts.conditions = (0..=NODE_CONDITIONS_MAX)
            .map(|number| NodeCondition::DiskUnwritable(number.to_string()))
            .collect();
        crate::nodes::declared::validate(&state, &mut node, Timestamp(3));
        assert_eq!(node.facts.conditions.len(), NODE_CONDITIONS_MAX);
    }
}
