//! Tests the data path with real packets, from and to network namespaces that are attached like replicas. The packets pass the same
//! rules of Gantry and of the host firewall as those of replicas.
//!
//! Where a destination may be silent for good reasons, the node itself sends a *control probe*, and the probe fails only if that passes.
//!
//! **Invariant:** once the namespaces exist, probing changes no link, route or rule.
//! **Invariant:** probes go only to nodes, and to this node's default gateways and resolvers.
//! Out of scope: when to probe, and what follows from a failure (the agent and `gantry-doctor`).

mod endpoints;
mod exchange;
mod rules;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_netplan::{Plan, ProbeAddresses, mapped_ipv6};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};

use crate::links::Links;
use crate::node::Names;
use crate::{BlockingRule, NetworkError, Upstreams, local_addresses, namespace};
use endpoints::{Endpoints, SERVER_PORT};
use exchange::{Origin, Reply, Request};
pub use rules::InboundTraffic;

/// The DNS port (RFC 1035, 4.2).
const DNS_PORT: u16 = 53;
/// The port of outbound probes to gateways and nodes, that of HTTPS. A reset is as good a reply as a listener's.
const OUTBOUND_PORT: u16 = 443;

/// A path that traffic takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbePath {
    /// From a replica to the node's DNS server.
    Dns,
    /// From a replica through a virtual IP.
    VirtualIp,
    /// Between two replicas of the node.
    LocalReplica,
    /// From a replica to one on the node with this subnet.
    RemoteReplica(Ipv4Net),
    /// From a replica to an address outside the cluster network.
    Outbound,
    /// From this node to a published port or the ingress of another node.
    EntryPoint,
}

/// What a probe has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The path works.
    Passed,
    /// The path does not deliver the packet or its reply.
    Failed,
    /// The path may work, because the control probe has failed too.
    Inconclusive,
}

/// A probe that was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The path that it tests.
    pub path: ProbePath,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its destination, before any translation.
    pub destination: SocketAddr,
    /// The result.
    pub outcome: ProbeOutcome,
    /// The rule of this node's firewall that blocks a failed probe, if one was found.
    pub rule: Option<BlockingRule>,
}

/// The probes to send in addition to those for DNS over UDP, virtual IPs and local replicas.
#[derive(Debug, Clone, Default)]
pub struct ProbeScope {
    /// The subnets of other nodes.
    pub peers: Vec<Ipv4Net>,
    /// TCP ports of other nodes, each with the port of that node's agent for the control probe.
    pub entry_points: Vec<(SocketAddr, u16)>,
    /// Also tests DNS over TCP, IPv6 and outbound traffic, and looks for the rules that block traffic to other nodes.
    pub is_thorough: bool,
}

/// Probes the data path of one node. All methods may be called concurrently.
pub struct Prober {
    /// The host ends of the client's and the server's link.
    link_names: [String; 2],
    /// The network's nftables table.
    table: String,
    /// The plan that was last applied.
    plan: watch::Sender<Option<Arc<Plan>>>,
    endpoints: Mutex<Option<Arc<Endpoints>>>,
    /// Whether the paths within the node worked the last time, so that the links need no check.
    has_passed: AtomicBool,
}

/// A probe to send.
struct Planned {
    path: ProbePath,
    request: Request,
    control: Option<Request>,
}

impl ProbePath {
    /// Returns whether the path stays within the node, so that no other machine can be at fault.
    #[must_use]
    pub const fn is_local(self) -> bool {
        matches!(self, Self::Dns | Self::VirtualIp | Self::LocalReplica)
    }
}

impl Prober {
    pub(crate) fn new(names: &Names) -> Self {
        Self {
            link_names: names.probe_links(),
            table: names.table.clone(),
            plan: watch::Sender::default(),
            endpoints: Mutex::default(),
            has_passed: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_plan(&self, plan: Arc<Plan>) {
        self.plan.send_replace(Some(plan));
    }

    /// Waits until a plan has been applied.
    pub async fn wait_for_plan(&self) {
        let mut plan = self.plan.subscribe();
        drop(plan.wait_for(Option::is_some).await);
    }

    /// Returns for how long the probe server has been responding.
    pub async fn uptime(&self) -> DurationMs {
        let attached_at = self
            .endpoints
            .lock()
            .await
            .as_ref()
            .map(|endpoints| endpoints.attached_at);
        attached_at.map_or(DurationMs(0), |attached_at| System.monotonic() - attached_at)
    }

    /// Sends the probes, which takes 2.4 s if one gets no reply. The first call creates the namespaces.
    ///
    /// # Errors
    /// Fails before the first plan is applied, or if the namespaces cannot be created.
    pub async fn probe(&self, scope: &ProbeScope) -> Result<Vec<Probe>, NetworkError> {
        let plan = self.plan()?;
        let links = Links::open(&Handle::current())?;
        let endpoints = self.ensure_endpoints(&links, &plan, scope).await?;
        let mut planned = plan_probes(&plan, scope);
        if scope.is_thorough {
            planned.extend(plan_outbound(&links, &plan, scope).await?);
        }
        let mut requests: Vec<Request> = planned.iter().map(|planned| planned.request).collect();
        requests.extend(planned.iter().filter_map(|planned| planned.control));
        let replies = namespace::on_own_thread(move || exchange::run(&requests, &endpoints.client)).await?;
        let mut control_replies = replies.iter().skip(planned.len()).copied();
        let mut probes = Vec::new();
        for (planned, reply) in planned.iter().zip(&replies) {
            let control = planned.control.and_then(|_| control_replies.next());
            probes.push(Probe {
                path: planned.path,
                protocol: planned.request.protocol,
                destination: planned.request.destination,
                outcome: judge(planned.path, *reply, control),
                rule: None,
            });
        }
        let mut local = probes.iter().filter(|probe| probe.path.is_local());
        self.has_passed.store(
            local.all(|probe| probe.outcome == ProbeOutcome::Passed),
            Ordering::Relaxed,
        );
        self.add_rules(&links, &plan, scope, &mut probes).await;
        Ok(probes)
    }

    fn plan(&self) -> Result<Arc<Plan>, NetworkError> {
        self.plan.borrow().clone().ok_or(NetworkError::NotApplied)
    }

    async fn ensure_endpoints(
        &self,
        links: &Links,
        plan: &Plan,
        scope: &ProbeScope,
    ) -> Result<Arc<Endpoints>, NetworkError> {
        let needs_ipv6 = scope.is_thorough && plan.has_ipv6();
        let is_trusted = !scope.is_thorough && self.has_passed.load(Ordering::Relaxed);
        let mut current = self.endpoints.lock().await;
        if let Some(endpoints) = current.as_ref()
            && endpoints.gateway == plan.gateway
            && (endpoints.has_ipv6 || !needs_ipv6)
            && (is_trusted || endpoints.is_intact(links, &self.link_names).await?)
        {
            return Ok(Arc::clone(endpoints));
        }
        *current = None;
        let endpoints = Endpoints::attach(links, &self.link_names, plan, plan.has_ipv6()).await?;
        Ok(Arc::clone(current.insert(Arc::new(endpoints))))
    }

    /// Removes the namespaces and their links.
    pub(crate) async fn teardown(&self, links: &Links) -> Result<(), NetworkError> {
        self.plan.send_replace(None);
        *self.endpoints.lock().await = None;
        for name in &self.link_names {
            links.delete(name).await?;
        }
        Ok(())
    }
}

impl Planned {
    fn of_client(path: ProbePath, protocol: Protocol, destination: impl Into<SocketAddr>) -> Self {
        let request = Request {
            origin: Origin::ProbeClient,
            protocol,
            destination: destination.into(),
        };
        let control = Request {
            origin: Origin::Node,
            ..request
        };
        Self {
            path,
            request,
            control: matches!(path, ProbePath::Dns | ProbePath::Outbound).then_some(control),
        }
    }
}

fn plan_probes(plan: &Plan, scope: &ProbeScope) -> Vec<Planned> {
    let to_server = |path: ProbePath, address: IpAddr| Planned::of_client(path, Protocol::Tcp, (address, SERVER_PORT));
    let to_dns = |protocol: Protocol| Planned::of_client(ProbePath::Dns, protocol, (plan.gateway.address, DNS_PORT));
    let local = [
        (ProbePath::VirtualIp, ProbeAddresses::virtual_ip(&plan.service_pools)),
        (ProbePath::LocalReplica, ProbeAddresses::of(plan.gateway.subnet).server),
    ];
    let mut planned = vec![to_dns(Protocol::Udp)];
    planned.extend(local.map(|(path, address)| to_server(path, address.into())));
    if scope.is_thorough {
        planned.push(to_dns(Protocol::Tcp));
    }
    if scope.is_thorough && plan.has_ipv6() {
        planned.extend(local.map(|(path, address)| to_server(path, mapped_ipv6(address).into())));
    }
    for subnet in scope.peers.iter().filter(|subnet| plan.routes.contains_key(*subnet)) {
        let path = ProbePath::RemoteReplica(*subnet);
        let server = ProbeAddresses::of(*subnet).server;
        planned.push(to_server(path, server.into()));
        if scope.is_thorough && plan.has_ipv6() {
            planned.push(to_server(path, mapped_ipv6(server).into()));
        }
    }
    let from_node = |destination: SocketAddr| Request {
        origin: Origin::Node,
        protocol: Protocol::Tcp,
        destination,
    };
    planned.extend(scope.entry_points.iter().map(|(destination, agent_port)| Planned {
        path: ProbePath::EntryPoint,
        request: from_node(*destination),
        control: Some(from_node(SocketAddr::new(destination.ip(), *agent_port))),
    }));
    planned
}

/// Plans probes to the machines outside the cluster network that this node has a route to: its gateways and resolvers, and one node.
async fn plan_outbound(links: &Links, plan: &Plan, scope: &ProbeScope) -> Result<Vec<Planned>, NetworkError> {
    let peer = scope.peers.first().and_then(|subnet| plan.routes.get(subnet).copied());
    let machines = links.default_gateways().await?.into_iter().chain(peer);
    let machines = machines.map(|address| SocketAddr::new(address, OUTBOUND_PORT));
    let destinations: Vec<SocketAddr> = machines.chain(Upstreams::default().resolvers()).collect();
    let own_addresses = local_addresses();
    let mut planned = Vec::new();
    for destination in destinations {
        let address = destination.ip();
        let is_other_machine = !address.is_loopback() && !own_addresses.contains(&address);
        let is_routable = match address {
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => plan.has_ipv6() && !address.is_unicast_link_local(),
        };
        if is_other_machine && is_routable && matches!(links.link_towards(address).await, Ok(Some(_))) {
            planned.push(Planned::of_client(ProbePath::Outbound, Protocol::Tcp, destination));
        }
    }
    Ok(planned)
}

fn judge(path: ProbePath, reply: Reply, control: Option<Reply>) -> ProbeOutcome {
    match (path, reply, control) {
        (_, Reply::Accepted, _) | (ProbePath::Outbound, Reply::Reset, Some(Reply::Reset)) => ProbeOutcome::Passed,
        // The replica may not listen on the port.
        (_, Reply::Unsent, _) | (ProbePath::EntryPoint, Reply::Reset, _) => ProbeOutcome::Inconclusive,
        (_, _, None | Some(Reply::Accepted)) | (ProbePath::Outbound, _, Some(Reply::Reset)) => ProbeOutcome::Failed,
        (_, _, Some(Reply::Reset | Reply::Missing | Reply::Unsent)) => ProbeOutcome::Inconclusive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_fails_only_if_its_control_probe_passes() {
        use ProbeOutcome::{Failed, Inconclusive, Passed};
        use ProbePath::{Dns, EntryPoint, LocalReplica, Outbound};
        use Reply::{Accepted, Missing, Reset, Unsent};
        for (path, reply, control, expected) in [
            (LocalReplica, Accepted, None, Passed),
            (LocalReplica, Reset, None, Failed),
            (LocalReplica, Missing, None, Failed),
            (LocalReplica, Unsent, None, Inconclusive),
            (Dns, Missing, Some(Accepted), Failed),
            (Dns, Missing, Some(Missing), Inconclusive),
            (Dns, Reset, Some(Reset), Inconclusive),
            (Outbound, Reset, Some(Reset), Passed),
            (Outbound, Reset, Some(Accepted), Failed),
            (Outbound, Missing, Some(Reset), Failed),
            (Outbound, Missing, Some(Missing), Inconclusive),
            (EntryPoint, Missing, Some(Accepted), Failed),
            (EntryPoint, Missing, Some(Reset), Inconclusive),
            (EntryPoint, Missing, Some(Missing), Inconclusive),
            (EntryPoint, Reset, Some(Accepted), Inconclusive),
        ] {
            assert_eq!(judge(path, reply, control), expected, "{path:?} {reply:?} {control:?}");
        }
    }
}
