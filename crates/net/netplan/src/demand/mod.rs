//! The demand for frontends: which new connections wait for a sleeping service, and which are counted.
//!
//! For example, `db` is asleep, so the load balancer's element for its virtual IP leads to a chain that labels the first packet of a
//! connection with [`HELD_LABEL`] instead of translating it. A table of the agent adds [`QUEUED_LABEL`] and passes the packet to a
//! netfilter queue. Once `db` has an endpoint, the agent makes the kernel repeat the translation, and the packet continues as if it had
//! just arrived. Without an agent the packet is dropped, and its client retransmits.
//!
//! A frontend with roles holds connections in the same way while it has no primary.
//!
//! **Invariant:** falling asleep and waking up change only map elements. The endpoints of a sleeping frontend stay targets, so their
//! connections are not touched.
//! **Invariant:** [`DemandPlan::frontend_woken_by`] decides only who may wake a service. Who may connect is up to the packet rules.

mod clients;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::demand::DemandPolicy;
use gantry_model::net::LinkName;
use gantry_model::spec::Protocol;
use gantry_model::{ReplicaId, ServiceId};

use crate::address_counts::claimed_addresses;
use crate::ruleset::differing;
use crate::table::Table;
use crate::{Gateway, Key, NodeNetwork, SetKind, unmapped_ipv4};

/// The conntrack label of a first packet that is to be held.
pub const HELD_LABEL: u32 = 126;
/// The conntrack label of a packet that has been passed to the agent.
pub const QUEUED_LABEL: u32 = 125;

/// The set that counts translated connections, by client and endpoint. The endpoint also stands for all clients outside the node's subnet.
pub const ARRIVALS_SET: &str = "arrivals";
/// How long an element of that set or a rate limit stays after its last packet, in seconds.
pub const METER_TIMEOUT_S: u64 = 30;

/// The chain that counts a new connection.
pub(crate) const COUNT_CHAIN: &str = "count_arrival";
/// The chain that drops a packet which was to be held, but has not reached the agent.
pub(crate) const UNQUEUED_CHAIN: &str = "unqueued";
/// The chain for the virtual IPs of frontends that hold connections, and its set of rate limits by client.
const HOLD_VIP: &str = "hold_vip";
/// The same for their published ports, with rate limits by port, because anyone can spoof an external client.
const HOLD_PORT: &str = "hold_port";
/// The most packets that one local client or one published port passes to the agent. The burst fills a queue of the default size.
const HOLD_RATE: &str = "500/second burst 1024 packets";

/// What a node needs to hold and to count connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DemandPlan {
    /// The input of the plan; `None` if no frontend has a demand policy.
    pub(crate) network: Option<Arc<NodeNetwork>>,
    /// The destinations of the frontends that can sleep, for IPv4 and IPv6.
    pub(crate) entrances: Arc<[Entrances; 2]>,
}

/// Entrances by the key of their load-balancer element.
pub(crate) type Entrances = BTreeMap<Key, Entrance>;

/// A virtual IP or a published port of a frontend that can sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entrance {
    pub(crate) frontend: ServiceId,
    /// The port of the replicas, or `None` for that of the packet.
    pub(crate) target_port: Option<u16>,
    pub(crate) is_published: bool,
}

/// The first packet of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The client.
    pub source: SocketAddr,
    /// The virtual IP or the published port.
    pub destination: SocketAddr,
    /// The link on which it has arrived; `None` for a process of the node.
    pub link: Option<LinkName>,
}

/// What the client of an [`Attempt`] is to the frontend that holds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientKind {
    /// The rules would refuse it.
    Refused,
    /// One of the frontend's own replicas, which waits but is no demand.
    Own,
    /// Another replica or a process of this node.
    Local,
    /// Any other client of a published port. The host firewall applies to it.
    External,
}

impl DemandPlan {
    pub(crate) fn new(network: &NodeNetwork, entrances: [Entrances; 2]) -> Self {
        let has_policy = network
            .services
            .values()
            .any(|service| service.queue_policy().is_some());
        Self {
            network: has_policy.then(|| Arc::new(network.clone())),
            entrances: Arc::new(entrances),
        }
    }

    /// Returns whether any frontend holds connections now or when it falls asleep.
    #[must_use]
    pub fn may_hold(&self) -> bool {
        self.entrances.iter().any(|entrances| !entrances.is_empty())
    }

    /// Returns the policy of a frontend if it holds new connections.
    #[must_use]
    pub fn holding(&self, frontend: ServiceId) -> Option<DemandPolicy> {
        let frontend = self.network.as_ref()?.services.get(&frontend)?;
        frontend.queue_policy().filter(|_| holds(frontend))
    }

    /// Returns the frontend that holds a connection, with its policy and the kind of the client.
    #[must_use]
    pub fn frontend_woken_by(&self, attempt: &Attempt) -> Option<(ServiceId, DemandPolicy, ClientKind)> {
        let network = self.network.as_deref()?;
        let entrances = &self.entrances[usize::from(attempt.destination.is_ipv6())];
        let entrance = attempt.keys().find_map(|key| entrances.get(&key))?;
        let policy = self.holding(entrance.frontend)?;
        let frontend = network.services.get(&entrance.frontend)?;
        let kind = clients::classify(network, frontend, entrance, attempt);
        Some((frontend.id, policy, kind))
    }

    /// Returns the addresses of the replicas whose connections are counted, each with one frontend: its service's own, if the node has it.
    #[must_use]
    pub fn counted_replicas(&self) -> BTreeMap<Ipv4Addr, ServiceId> {
        let mut replicas = BTreeMap::new();
        let frontends = self.network.iter().flat_map(|network| network.services.values());
        for frontend in frontends.filter(|frontend| counts(frontend)) {
            for address in claimed_addresses(frontend) {
                if !frontend.has_selector || !replicas.contains_key(&address) {
                    replicas.insert(address, frontend.id);
                }
            }
        }
        replicas
    }

    /// Returns the clients in the node's subnet; `None` if no frontend has a demand policy.
    #[must_use]
    pub fn local_clients(&self) -> Option<LocalClients> {
        let network = self.network.as_deref()?;
        let replicas = network.replicas.iter().map(|(id, replica)| (replica.address, *id));
        Some(LocalClients {
            gateway: Gateway {
                address: network.gateway,
                subnet: network.subnet,
            },
            replicas: replicas.collect(),
        })
    }

    /// Returns whether a frontend has begun to be counted or has fallen asleep, so that an earlier count of open connections is useless.
    #[must_use]
    pub fn needs_count_after(&self, before: &Self) -> bool {
        let (Some(old), Some(new)) = (&before.network, &self.network) else {
            return self.network.is_some();
        };
        let is_asleep = |frontend: &FrontendAssignment| frontend.demand.as_ref().is_some_and(|policy| policy.is_asleep);
        differing(&old.services, &new.services)
            .into_iter()
            .any(|(_, old, new)| match (old, new) {
                (Some(old), Some(new)) => counts(new) && (!counts(old) || (is_asleep(new) && !is_asleep(old))),
                (None, Some(new)) => counts(new),
                (_, None) => false,
            })
    }
}

/// The clients in a node's subnet.
#[derive(Debug, Clone)]
pub struct LocalClients {
    /// The subnet, and the address that the node's processes use.
    pub gateway: Gateway,
    /// The replicas by address.
    pub replicas: BTreeMap<Ipv4Addr, ReplicaId>,
}

impl Attempt {
    /// Returns the keys that the rules look up, in their order.
    fn keys(&self) -> impl Iterator<Item = Key> {
        let port = self.destination.port();
        let address = self.destination.ip();
        let address = as_ipv4(address).map_or(address, IpAddr::V4);
        let whole = match address {
            IpAddr::V4(address) => Key::Address(address),
            IpAddr::V6(address) => Key::Ipv6(address),
        };
        let by_link = self.link.map(|link| Key::LinkPort(link, self.protocol, port));
        [whole, Key::AddressPort(address, self.protocol, port)]
            .into_iter()
            .chain(by_link)
            .chain([Key::Port(self.protocol, port)])
    }
}

impl Entrance {
    /// Returns the chain that holds its connections.
    pub(crate) const fn chain(self) -> &'static str {
        if self.is_published { HOLD_PORT } else { HOLD_VIP }
    }
}

/// Returns an IPv4 address, or the one that an IPv6 address of the cluster is mapped from.
#[must_use]
pub fn as_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => unmapped_ipv4(address),
    }
}

/// Returns whether new connections to a frontend wait.
pub(crate) fn holds(frontend: &FrontendAssignment) -> bool {
    let policy = frontend.queue_policy();
    policy.is_some_and(|policy| policy.holds(!frontend.endpoints.is_empty()))
}

/// Returns whether they would if it had no endpoint.
pub(crate) fn may_hold(frontend: &FrontendAssignment) -> bool {
    frontend.queue_policy().is_some_and(|policy| policy.holds(false))
}

fn counts(frontend: &FrontendAssignment) -> bool {
    frontend.demand.as_ref().is_some_and(|policy| policy.counts_connections)
}

/// Returns whether two versions of a frontend need the same chains and sets of this module.
pub(crate) fn needs_same_chains(old: &FrontendAssignment, new: &FrontendAssignment) -> bool {
    old.queue_policy().is_some() == new.queue_policy().is_some()
        && may_hold(old) == may_hold(new)
        && counts(old) == counts(new)
}

/// Adds the chains and sets of this module. A node whose frontends have no use for them gets only empty chains.
pub(crate) fn add_chains(network: &NodeNetwork, table: &mut impl Table) {
    let mut count = Vec::new();
    if network.services.values().any(|frontend| counts(frontend)) {
        table.set(ARRIVALS_SET, SetKind::Meters("ipv4_addr . ipv4_addr"));
        count = vec![
            "ct status & dnat == 0 return".to_string(),
            // The agent has counted it while it was held.
            format!("ct label {QUEUED_LABEL} return"),
            "ip saddr . ip daddr @hairpin return".to_string(),
            format!(
                "ip saddr {} update @{ARRIVALS_SET} {{ ip saddr . ip daddr counter }} return",
                network.subnet
            ),
            format!("update @{ARRIVALS_SET} {{ ip daddr . ip daddr counter }}"),
        ];
    }
    table.chain(COUNT_CHAIN.to_string(), count);
    let unqueued = vec![format!("ct label {QUEUED_LABEL} return"), "drop".to_string()];
    table.chain(UNQUEUED_CHAIN.to_string(), unqueued);
    if network.services.values().any(|frontend| may_hold(frontend)) {
        table.set(HOLD_VIP, SetKind::Meters("ipv4_addr"));
        table.set(HOLD_PORT, SetKind::Meters("inet_proto . inet_service"));
        let only_local = "iifname != \"gv*\" fib saddr type != local accept".to_string();
        let for_vips = [vec![only_local], hold_rules(HOLD_VIP, "ip saddr")].concat();
        table.chain(HOLD_VIP.to_string(), for_vips);
        table.chain(HOLD_PORT.to_string(), hold_rules(HOLD_PORT, "meta l4proto . th dport"));
    }
}

/// Returns the rules that label a packet, with a rate limit for each `key` in `set`. What they accept without a label is refused later.
fn hold_rules(set: &str, key: &str) -> Vec<String> {
    vec![
        "meta l4proto != { tcp, udp } accept".to_string(),
        "tcp flags & (syn | ack | rst | fin) != syn accept".to_string(),
        // The agent has released it by an older plan than these rules.
        format!("ct label {QUEUED_LABEL} drop"),
        format!("update @{set} {{ {key} limit rate over {HOLD_RATE} }} drop"),
        format!("ct label set {HELD_LABEL} accept"),
    ]
}
