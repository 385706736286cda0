//! A node enters the state, or comes back, when its agent opens a session.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gantry_model::net::Ipv4Net;
use gantry_model::object::{Availability, ClusterConfig, ClusterRecord, Node, NodeFacts, NodeStatus};
use gantry_model::{Class, NodeId, Problem, Timestamp};
use gantry_state::{Key, Object, Op, Precondition, State, Transaction};

/// What an agent says of itself when it opens a session.
#[derive(Debug, Clone)]
pub struct Introduction {
    /// From its certificate.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Where it is reached.
    pub address: String,
    /// Its machine.
    pub facts: NodeFacts,
}

/// Nodes that are stored as ready together.
struct Registration<'a> {
    state: &'a State,
    transaction: Transaction,
    /// The cluster's record with the subnets counted that are given here; none as long as none is.
    counted: Option<ClusterRecord>,
    joined: BTreeMap<NodeId, Ipv4Net>,
    names: BTreeMap<&'a str, NodeId>,
}

/// Nobody reaches a machine whose address may be that of a replica or service.
fn check_address(config: &ClusterConfig, introduction: &Introduction) -> Result<(), Problem> {
    let Ok(SocketAddr::V4(address)) = introduction.address.parse() else {
        return Ok(());
    };
    let pools = [
        (config.replica_pool, "replicas", "--replica-pool"),
        (config.service_pool, "services", "--service-pool"),
    ];
    let Some((pool, whose, option)) = pools.iter().find(|(pool, ..)| pool.contains(*address.ip())) else {
        return Ok(());
    };
    let reason = format!(
        "its address {} is among those that {whose} of the cluster get, {pool}",
        address.ip()
    );
    let remedy = format!("let the agent --advertise another address, or make the cluster anew with another {option}");
    Err(Problem::new(Class::Conflict, format!("node {}", introduction.name), reason).remedy(remedy))
}

/// Decides what storing the node as ready writes; a new one gets a subnet of its own.
///
/// # Errors
/// When another node has the name, no subnet is left, or the cluster has no record yet.
pub fn register(state: &State, now: Timestamp, introduction: &Introduction) -> Result<Transaction, Problem> {
    let mut registration = Registration::new(state, now);
    registration.add(introduction)?;
    Ok(registration.finish())
}

/// As [`register`] for many nodes that come at the same time: one transaction, and for each node whether it is in there.
#[must_use]
pub fn register_all(
    state: &State,
    now: Timestamp,
    introductions: &[Introduction],
) -> (Transaction, Vec<Result<(), Problem>>) {
    let mut registration = Registration::new(state, now);
    let results = introductions.iter().map(|one| registration.add(one)).collect();
    (registration.finish(), results)
}

impl<'a> Registration<'a> {
    fn new(state: &'a State, now: Timestamp) -> Self {
        Self {
            state,
            transaction: Transaction::new(now, Vec::new()),
            counted: None,
            joined: BTreeMap::new(),
            names: BTreeMap::new(),
        }
    }

    fn add(&mut self, introduction: &'a Introduction) -> Result<(), Problem> {
        let known = self.state.node_named(&introduction.name).map(|other| other.id);
        let owner = known.or_else(|| self.names.get(introduction.name.as_str()).copied());
        if let Some(other) = owner.filter(|other| *other != introduction.id) {
            let reason = format!("the name belongs to node {other} already");
            return Err(
                Problem::new(Class::Conflict, format!("node {}", introduction.name), reason)
                    .remedy("start the agent with another --name, or remove the old node with `gantry node rm`"),
            );
        }
        match self.state.node(introduction.id) {
            Some(known) => self.take_back(known, introduction),
            // An agent that lost patience introduces itself once more.
            None if self.joined.contains_key(&introduction.id) => {}
            None => self.join(introduction)?,
        }
        self.names.insert(&introduction.name, introduction.id);
        Ok(())
    }

    fn take_back(&mut self, known: &Node, introduction: &Introduction) {
        let node = returned(known, introduction, self.transaction.at);
        if node != *known {
            self.transaction.ops.push(Op::put(node));
            let key = Key::Node(introduction.id);
            let modified = self.state.modified(&key);
            self.transaction.require.push(Precondition::Unchanged { key, modified });
        }
    }

    fn join(&mut self, introduction: &Introduction) -> Result<(), Problem> {
        let cluster = self.counted.as_ref().map_or_else(|| cluster(self.state), Ok)?;
        check_address(&cluster.config, introduction)?;
        let subnet = free_subnet(cluster, self.state, &self.joined).ok_or_else(|| {
            let reason = format!(
                "no /{} is left in {}",
                cluster.config.node_prefix, cluster.config.replica_pool
            );
            Problem::new(Class::Exhausted, format!("node {}", introduction.name), reason)
                .remedy("remove nodes that are gone with `gantry node rm`")
        })?;
        let mut counted = cluster.clone();
        counted.subnets_given += 1;
        self.counted = Some(counted);
        self.joined.insert(introduction.id, subnet);
        let at = self.transaction.at;
        let absent = Precondition::Absent(Key::Node(introduction.id));
        self.transaction.require.push(absent);
        self.transaction.ops.push(Op::put(Node {
            id: introduction.id,
            name: introduction.name.clone(),
            address: introduction.address.clone(),
            subnet,
            labels: Default::default(),
            availability: Availability::Active,
            status: NodeStatus::Ready,
            status_since: at,
            facts: introduction.facts.clone(),
            joined_at: at,
        }));
        Ok(())
    }

    fn finish(mut self) -> Transaction {
        if let Some(counted) = self.counted {
            let modified = self.state.modified(&Key::Cluster);
            self.transaction.require.push(Precondition::Unchanged {
                key: Key::Cluster,
                modified,
            });
            self.transaction.ops.push(Op::Put(Box::new(Object::from(counted))));
        }
        self.transaction
    }
}

fn cluster(state: &State) -> Result<&ClusterRecord, Problem> {
    state.cluster().ok_or_else(|| {
        Problem::new(Class::Unavailable, "cluster", "is being initialised").remedy("try again in a moment")
    })
}

fn returned(known: &Node, introduction: &Introduction, now: Timestamp) -> Node {
    Node {
        name: introduction.name.clone(),
        address: introduction.address.clone(),
        facts: introduction.facts.clone(),
        status: NodeStatus::Ready,
        status_since: if known.status == NodeStatus::Ready {
            known.status_since
        } else {
            now
        },
        ..known.clone()
    }
}

/// The next subnet that was never given out, then any that is free again: routes to a node that left linger for a while.
fn free_subnet(cluster: &ClusterRecord, state: &State, joined: &BTreeMap<NodeId, Ipv4Net>) -> Option<Ipv4Net> {
    let config = &cluster.config;
    let count = 1u64 << config.node_prefix.saturating_sub(config.replica_pool.prefix());
    let nth = |offset| {
        let number = (cluster.subnets_given + offset) % count;
        config.replica_pool.subnet(config.node_prefix, number)
    };
    let taken = || state.nodes().map(|node| node.subnet).chain(joined.values().copied());
    // Mostly the next one is free, and looking through the nodes is cheaper than gathering what they have.
    let next = nth(0).filter(|next| taken().all(|subnet| subnet != *next));
    next.or_else(|| {
        let taken: BTreeSet<Ipv4Net> = taken().collect();
        (1..count).filter_map(nth).find(|subnet| !taken.contains(subnet))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::object::RootCertificate;

    fn introduction(id: u64, name: &str) -> Introduction {
        Introduction {
            id: NodeId(id),
            name: name.to_string(),
            address: format!("192.0.2.{id}:7601"),
            facts: NodeFacts::default(),
        }
    }

    /// A cluster with room for four nodes.
    fn state() -> State {
        let record = ClusterRecord {
            name: "small".to_string(),
            created_at: Timestamp(1),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig {
                replica_pool: "10.128.0.0/22".parse().expect("a network"),
                node_prefix: 24,
                ..ClusterConfig::default()
            },
            subnets_given: 0,
            networks: Default::default(),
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
    fn nodes_that_come_together_get_what_they_would_get_one_by_one() {
        let crowd = [introduction(1, "a"), introduction(2, "b"), introduction(3, "c")];
        let (mut together, mut one_by_one) = (state(), state());
        let (transaction, results) = register_all(&together, Timestamp(2), &crowd);
        assert_eq!(results, [Ok(()), Ok(()), Ok(())]);
        write(&mut together, &transaction);
        for newcomer in &crowd {
            let transaction = register(&one_by_one, Timestamp(2), newcomer).expect("there is room");
            write(&mut one_by_one, &transaction);
        }
        assert!(together.nodes().eq(one_by_one.nodes()));
        assert_eq!(together.cluster(), one_by_one.cluster());
    }

    #[test]
    fn a_machine_whose_address_may_be_a_replicas_is_refused() {
        let mut inside = introduction(1, "a");
        inside.address = "10.128.1.7:7601".to_string();
        let refused = register(&state(), Timestamp(2), &inside).expect_err("nobody would reach it");
        assert!(
            refused.reason.contains("10.128.1.7") && refused.remedy.contains("--replica-pool"),
            "{refused}"
        );
    }

    #[test]
    fn each_is_refused_for_itself_and_one_that_asks_twice_joins_once() {
        let mut state = state();
        let crowd = [
            introduction(1, "a"),
            introduction(2, "a"),
            introduction(1, "a"),
            introduction(3, "c"),
            introduction(4, "d"),
            introduction(5, "e"),
            introduction(6, "f"),
        ];
        let (transaction, results) = register_all(&state, Timestamp(2), &crowd);
        let classes: Vec<Option<Class>> = results
            .iter()
            .map(|one| one.as_ref().err().map(|why| why.class))
            .collect();
        let (fine, named, full) = (None, Some(Class::Conflict), Some(Class::Exhausted));
        assert_eq!(classes, [fine, named, fine, fine, fine, fine, full]);
        write(&mut state, &transaction);
        let subnets: BTreeSet<Ipv4Net> = state.nodes().map(|node| node.subnet).collect();
        assert_eq!((state.nodes().count(), subnets.len()), (4, 4));
    }
}
