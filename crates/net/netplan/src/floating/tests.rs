//! Elections among three nodes on a simulated link, and their frames.

use super::*;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
const MAC: Mac = [2, 0, 0, 0, 0, 1];

fn source(node: u64) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, node as u8)
}

fn station(node: u64) -> Station {
    Station {
        node: NodeId(node),
        source: source(node),
        mac: [2, 0, 0, 0, 0, node as u8],
    }
}

#[derive(Default)]
struct Network {
    now: Duration,
    agents: BTreeMap<u64, Election>,
    /// The machines whose frames reach no other.
    isolated: BTreeSet<u64>,
    without_session: BTreeSet<u64>,
    /// The sender of the last gratuitous ARP request.
    announced: Option<u64>,
}

impl Network {
    /// Returns three nodes, of which the first holds the address.
    fn settled() -> Self {
        let mut network = Self::default();
        (1..=3).for_each(|node| network.start(node));
        network.run(2000);
        assert_eq!((network.holders(), network.announced), (vec![1], Some(1)));
        network
    }

    fn start(&mut self, node: u64) {
        self.agents.insert(node, Election::new(station(node), Duration::ZERO));
        self.assign(&[node], &[1, 2, 3]);
    }

    fn assign(&mut self, nodes: &[u64], candidates: &[u64]) {
        let floating = FloatingAddress {
            address: ADDRESS,
            candidates: candidates.iter().copied().map(NodeId).collect(),
            key: String::new(),
        };
        for node in nodes {
            self.agents.get_mut(node).unwrap().assign([&floating], self.now);
        }
    }

    fn run(&mut self, duration_ms: u64) {
        let end = self.now + Duration::from_millis(duration_ms);
        while self.now < end {
            self.now += TICK_INTERVAL;
            let mut heartbeats = Vec::new();
            for (node, agent) in &mut self.agents {
                let messages = agent.tick(self.now, !self.without_session.contains(node));
                if self.isolated.contains(node) {
                    continue;
                }
                heartbeats.extend(messages.heartbeat);
                self.announced = messages.announced.first().map(|_| *node).or(self.announced);
                for probed in messages.probed {
                    if !self.isolated.contains(&u64::from(probed.octets()[3])) {
                        agent.see(probed, self.now);
                    }
                }
            }
            for (_, agent) in self
                .agents
                .iter_mut()
                .filter(|(node, _)| !self.isolated.contains(*node))
            {
                heartbeats
                    .iter()
                    .for_each(|heartbeat| agent.receive(heartbeat, self.now));
            }
        }
    }

    fn holders(&self) -> Vec<u64> {
        let holders = self.agents.iter().filter(|(_, agent)| agent.holds(ADDRESS));
        holders.map(|(node, _)| *node).collect()
    }

    fn predecessor(&self, node: u64) -> Option<Ipv4Addr> {
        self.agents[&node].predecessors().next().map(|(_, source)| source)
    }
}

#[test]
fn a_dead_holder_is_replaced_within_two_seconds_without_a_leader() {
    for (dead, successor, within_ms) in [(&[1][..], 2, 1000), (&[1, 2], 3, 1400)] {
        let mut network = Network::settled();
        network.without_session = [1, 2, 3].into();
        network.agents.retain(|node, _| !dead.contains(node));
        network.isolated.extend(dead);
        network.run(within_ms);
        assert_eq!(
            (network.holders(), network.announced),
            (vec![successor], Some(successor))
        );
        network.run(1000);
        assert_eq!(network.predecessor(successor), None, "its connections are reset");
    }
}

#[test]
fn an_address_stays_while_the_agent_of_its_holder_restarts() {
    let mut network = Network::settled();
    assert_eq!(network.agents[&2].answer(ADDRESS), None);
    network.agents.remove(&1);
    network.run(7000);
    assert!(network.holders().is_empty());
    assert_eq!(network.agents[&2].answer(ADDRESS), Some(station(1).mac));
    network.start(1);
    network.run(20_000);
    assert_eq!((network.holders(), network.agents[&2].answer(ADDRESS)), (vec![1], None));

    network.agents.remove(&1);
    network.run(3000);
    network.isolated.insert(1);
    network.run(1000);
    assert_eq!(network.holders(), [2], "its machine has died meanwhile");
}

#[test]
fn recorded_heartbeats_do_not_stand_in_for_a_dead_holder() {
    let mut network = Network::settled();
    let now = network.now;
    let recorded = network.agents.remove(&1).unwrap().tick(now, true).heartbeat.unwrap();
    network.isolated.insert(1);
    for _ in 0..5 {
        let now = network.now;
        network.agents.get_mut(&2).unwrap().receive(&recorded, now);
        network.run(200);
    }
    assert_eq!(network.holders(), [2]);
}

#[test]
fn an_agent_that_returns_late_takes_nothing_back_and_keeps_its_connections() {
    let mut network = Network::settled();
    network.agents.remove(&1);
    network.run(11_000);
    network.start(1);
    network.run(5000);
    assert_eq!((network.holders(), network.predecessor(2)), (vec![2], Some(source(1))));
}

#[test]
fn a_restarted_agent_does_not_act_on_its_saved_candidates() {
    let mut network = Network::settled();
    network.start(2);
    network.assign(&[2], &[2, 3]);
    network.run(1000);
    assert_eq!(network.holders(), [1]);
}

#[test]
fn one_holder_remains_after_a_partition() {
    for isolated in 1..=3 {
        let mut network = Network::settled();
        network.isolated.insert(isolated);
        network.run(3000);
        assert_eq!(network.holders().len(), 2);
        network.isolated.clear();
        network.run(400);
        assert_eq!(network.holders(), Vec::from_iter(network.announced), "node {isolated}");
    }
}

#[test]
fn a_drained_holder_keeps_the_address_until_its_successor_has_it() {
    let mut network = Network::settled();
    network.assign(&[1], &[2, 3]);
    network.run(3000);
    assert_eq!(network.holders(), [1]);
    network.assign(&[2, 3], &[2, 3]);
    network.run(200);
    assert_eq!((network.holders(), network.predecessor(2)), (vec![2], Some(source(1))));

    network.assign(&[1, 2, 3], &[1, 3]);
    network.run(1000);
    assert_eq!((network.holders(), network.predecessor(1)), (vec![1], Some(source(2))));
    assert_eq!(network.predecessor(2), None, "packets must not loop");
}

#[test]
fn a_node_with_outdated_candidates_does_not_take_the_address_back() {
    let mut network = Network::settled();
    network.assign(&[1], &[1]);
    network.without_session.insert(1);
    network.assign(&[2, 3], &[2, 3]);
    for _ in 0..20 {
        network.run(200);
        assert_eq!(network.holders(), [2]);
    }
}

#[test]
fn an_address_that_is_no_longer_assigned_is_released() {
    let mut network = Network::settled();
    let holder = network.agents.get_mut(&1).unwrap();
    holder.assign([], network.now);
    assert!(holder.is_idle());
}

#[test]
fn only_an_unchanged_heartbeat_with_the_key_is_accepted() {
    let heartbeat = Heartbeat {
        sender: station(7),
        sequence: 1,
        held: (0..=255).map(|last| (source(last), 3)).collect(),
    };
    let frames = heartbeat.frames("key");
    let parsed = frames.iter().map(|frame| Heartbeat::parse(frame, "key").unwrap());
    assert!(parsed.flat_map(|part| part.held).eq(heartbeat.held.iter().copied()));
    assert_eq!(Heartbeat::parse(&frames[0], "other"), None);
    for index in 14..80 {
        let mut changed = frames[0].clone();
        changed[index] ^= 1;
        assert_eq!(Heartbeat::parse(&changed, "key"), None);
        assert_eq!(Heartbeat::parse(&frames[0][..index], "key"), None);
    }
}

#[test]
fn an_arp_request_is_answered_to_its_sender() {
    let own = [2, 0, 0, 0, 0, 2];
    let request = Arp::parse(&Arp::request(MAC, source(9), ADDRESS)).unwrap();
    assert!(request.is_request);
    let reply = request.reply(station(3).mac, own);
    let expected = Arp {
        is_request: false,
        sender_mac: own,
        sender: ADDRESS,
        target: source(9),
    };
    assert_eq!((Arp::parse(&reply), &reply[..6]), (Some(expected), &MAC[..]));
}
