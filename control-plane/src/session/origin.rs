//! Verifies the machine behind a session: that no other machine uses the node's identity, and that its address and role
//! are genuine.

use std::net::IpAddr;
use std::time::Duration;

use gantry_leader::duplicate::{self, Decision, Observation};
use gantry_leader::{NodeInfo, admission, record_once};
use gantry_model::event::EventKind;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, ObjectRef};
use gantry_rpc::status::Rejection;
use gantry_rpc::timeouts::SESSION_OPEN_WAIT;
use gantry_state::{NewEvent, State, Transaction};
use tonic::Status;

use crate::context::term::TermHandle;
use crate::context::{Context, Timing};

/// How often a waiting request is re-evaluated.
const POLL: Duration = Duration::from_millis(50);

/// Timeout for resolving a server's host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until it is certain that no other machine uses the node's identity.
///
/// # Errors
/// Returns [`Rejection::Duplicate`] if another machine does, and [`Rejection::Contested`] if that is still undecided
/// after [`SESSION_OPEN_WAIT`] or an admin must decide.
pub(super) async fn check_unique(
    context: &Context,
    term: &TermHandle,
    request: &NodeInfo,
    source: IpAddr,
) -> Result<(), Status> {
    let requested_at = context.env.monotonic();
    loop {
        // Read before the state: a session opens only after its registration is stored.
        let (deadline, has_session) = term.leases().last_renewal(request.id);
        let state = context.raft.shared_state();
        let Some(known) = state.node(request.id) else {
            return Ok(());
        };
        let timing = Timing::of(&state);
        let seen = Observation {
            now: context.env.monotonic(),
            requested_at,
            source,
            session_source: term.sources().get(&request.id).copied().filter(|_| has_session),
            renewed_at: deadline.saturating_sub(timing.lease),
            heartbeat: timing.heartbeat,
        };
        let detail = match duplicate::decide(known, request, &seen) {
            Decision::Admit if duplicate::is_unconfirmed_move(known, request) && state.has_pinned_service(known.id) => {
                return Err(require_confirmation(context, known, request).await);
            }
            Decision::Admit => return Ok(()),
            Decision::Wait if seen.now < requested_at + SESSION_OPEN_WAIT => {
                tokio::time::sleep(POLL).await;
                continue;
            }
            Decision::Wait => {
                let reason = format!("waiting for the lease of the machine at {} to expire", known.address);
                let error = ApiError::unavailable(format!("node {}", known.name), reason);
                return Err(Rejection::Contested.status(&error));
            }
            Decision::InUse => String::new(),
            Decision::OtherMachine => format!(
                "; if the node has moved to this machine, start the agent with `--name {}`",
                known.name
            ),
        };
        return Err(reject(context, known, source, &detail).await);
    }
}

/// Records the event for a second machine and returns the rejection.
async fn reject(context: &Context, known: &Node, source: IpAddr, detail: &str) -> Status {
    let object = format!("node {}", known.name);
    let reason = format!(
        "two machines claim this node's identity: it belongs to the one at {}, and the one at {source} is refused as a clone",
        known.address
    );
    record_duplicate(context, known, &reason).await;
    tracing::warn!(node = known.name, "{reason}");
    let hint = format!(
        "to add this machine as a new node, get a new token from `gantry cluster token create agent` and start the agent with \
         `--join HOST:PORT --token-file FILE` and a name of its own{detail}"
    );
    Rejection::Duplicate.status(&ApiError::conflict(object, reason).hint(hint))
}

/// Records the event for a machine that would run pinned replicas on its own copy of their data. The agent retries.
async fn require_confirmation(context: &Context, known: &Node, request: &NodeInfo) -> Status {
    let object = format!("node {}", known.name);
    let reason = format!(
        "its volumes are on the machine at {}, and the one at {} may be a clone with stale data",
        known.address, request.address
    );
    let hint = format!(
        "if the node has moved and the previous machine is off, run `gantry node update {} --label-add {}={}`",
        known.name,
        duplicate::LABEL_MOVED_TO,
        host_of(&request.address)
    );
    record_duplicate(context, known, &format!("{reason}; {hint}")).await;
    Rejection::Contested.status(&ApiError::conflict(object, reason).hint(hint))
}

/// Records a `duplicate` event unless it repeats a recent one.
async fn record_duplicate(context: &Context, node: &Node, message: &str) {
    let decide = |state: &State| {
        let event = record_once(
            state,
            NewEvent::new(ObjectRef::node(&node.name), EventKind::Duplicate, message),
        );
        Ok(admission::Decision::from(Transaction::new(
            context.env.now(),
            event.into_iter().collect(),
        )))
    };
    if let Err(error) = context.commit(decide).await {
        tracing::warn!(%error, "failed to record an event");
    }
}

/// Checks a new or changed address and replaces the declared role by the derived one.
///
/// # Errors
/// Fails if a node takes the IP address of another node or of a server without connecting from it, which would satisfy
/// `node.ip` constraints and route the node's subnet to that machine.
pub(super) async fn verify(context: &Context, declared: &NodeInfo, source: IpAddr) -> Result<NodeInfo, ApiError> {
    let state = context.raft.shared_state();
    let ip = ip_of(&declared.address);
    if let Some(owner) = ip.and_then(|ip| conflicting_node(state.nodes(), state.node(declared.id), ip, source)) {
        let reason = format!(
            "its address {} belongs to node {}, and it connects from {source}",
            declared.address, owner.name
        );
        return Err(ApiError::conflict(format!("node {}", declared.id), reason)
            .hint("correct the agent's --advertise, or remove the other node with `gantry node rm`"));
    }
    if let Some(ip) = ip.filter(|ip| is_unproven_claim(state.node(declared.id), *ip, source))
        && is_server_address(context, ip, HostNames::Resolve).await
    {
        let reason = format!(
            "its address {} belongs to a server, and it connects from {source}",
            declared.address
        );
        return Err(ApiError::conflict(format!("node {}", declared.id), reason)
            .hint("correct the agent's --advertise; on a server behind NAT, join through 127.0.0.1"));
    }
    // Host names are resolved only for nodes that declare a server, so that a failover does not cause a DNS query per node.
    let host_names = if declared.facts.runs_server {
        HostNames::Resolve
    } else {
        HostNames::Skip
    };
    let mut verified = declared.clone();
    verified.facts.runs_server = match ip.filter(|ip| is_local(*ip, source)) {
        Some(ip) => is_server_address(context, ip, host_names).await,
        None => false,
    };
    Ok(verified)
}

/// Returns the node that prevents an agent at `source` from advertising `ip`. `known` is the agent's stored node.
///
/// Only a ready node prevents a join, so that a machine behind NAT can be reinstalled at its address.
fn conflicting_node<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    known: Option<&Node>,
    ip: IpAddr,
    source: IpAddr,
) -> Option<&'a Node> {
    let is_source = ip == source || (ip.is_loopback() && source.is_loopback());
    if is_source || has_address(known, ip) {
        return None;
    }
    // Avoid parsing every address on every join. Only IPv6 addresses have several spellings.
    let text = ip.to_string();
    nodes
        .filter(|node| node.address.starts_with(&text) || node.address.starts_with('['))
        .filter(|node| known.is_some() || node.status == NodeStatus::Ready)
        .find(|node| ip_of(&node.address) == Some(ip))
}

/// Returns whether an agent connects from `ip` or from a server's own machine.
fn is_local(ip: IpAddr, source: IpAddr) -> bool {
    ip == source || source.is_loopback()
}

/// Returns whether an agent newly advertises an address that it does not connect from.
fn is_unproven_claim(known: Option<&Node>, ip: IpAddr, source: IpAddr) -> bool {
    !is_local(ip, source) && !has_address(known, ip)
}

fn has_address(node: Option<&Node>, ip: IpAddr) -> bool {
    node.is_some_and(|node| ip_of(&node.address) == Some(ip))
}

/// How to treat servers that advertise a host name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostNames {
    Resolve,
    Skip,
}

async fn is_server_address(context: &Context, ip: IpAddr, host_names: HostNames) -> bool {
    for member in context.raft.members().servers {
        let is_match = match ip_of(&member.address) {
            Some(server) => server == ip,
            None if host_names == HostNames::Resolve => {
                let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(member.address)).await;
                resolved.is_ok_and(|found| found.is_ok_and(|mut found| found.any(|server| server.ip() == ip)))
            }
            None => false,
        };
        if is_match {
            return true;
        }
    }
    false
}

/// Parses the host that `node.ip` constraints see.
fn ip_of(address: &str) -> Option<IpAddr> {
    host_of(address).parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::object::{Availability, NodeFacts};
    use gantry_model::{NodeId, Timestamp};

    fn node(address: &str, status: NodeStatus) -> Node {
        Node {
            id: NodeId(1),
            name: "alpha".to_string(),
            address: address.to_string(),
            subnet: "10.128.1.0/24".parse().expect("a network"),
            labels: Default::default(),
            availability: Availability::Active,
            status,
            status_since: Timestamp(1),
            facts: NodeFacts::default(),
            metadata: Default::default(),
            joined_at: Timestamp(1),
            keeps_volumes: false,
            ingress_draining_since: None,
        }
    }

    #[test]
    fn a_server_address_is_proven_by_the_source_or_an_earlier_session() {
        let ip = |host: u8| IpAddr::from([192, 0, 2, host]);
        let known = node("192.0.2.10:7601", NodeStatus::Ready);
        assert!(is_unproven_claim(None, ip(1), ip(99)));
        assert!(is_unproven_claim(Some(&known), ip(1), ip(10)));
        assert!(!is_unproven_claim(Some(&known), ip(10), ip(99)));
        assert!(!is_unproven_claim(None, ip(1), ip(1)));
        assert!(!is_unproven_claim(None, ip(1), IpAddr::from([127, 0, 0, 1])));
    }

    #[test]
    fn an_agent_must_connect_from_an_address_that_another_node_has() {
        let nodes = [
            node("192.0.2.10:7601", NodeStatus::Ready),
            node("192.0.2.20:7601", NodeStatus::Down),
            node("[::ffff:192.0.2.30]:7601", NodeStatus::Ready),
        ];
        for (case, known, host, source, is_refused) in [
            ("join at a ready node's address", None, 10, 99, true),
            ("join at an IPv4-mapped address", None, 30, 99, true),
            ("join at an unused address", None, 1, 99, false),
            ("reinstall", None, 10, 10, false),
            ("reinstall behind NAT", None, 20, 99, false),
            ("reconnect behind NAT", Some(&nodes[0]), 10, 99, false),
            ("move to a down node's address", Some(&nodes[0]), 20, 99, true),
        ] {
            let ip = |host: u8| IpAddr::from([192, 0, 2, host]);
            let owner = conflicting_node(nodes.iter(), known, ip(host), ip(source));
            assert_eq!(owner.is_some(), is_refused, "{case}");
        }
    }
}
