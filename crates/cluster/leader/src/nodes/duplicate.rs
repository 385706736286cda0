//! Detects a second machine that uses a node's identity, such as a cloned VM.
//!
//! **Invariant:** a node identity belongs to the machine that holds the node's lease. Another machine takes over only after the lease
//! has expired, or from the same IP address after the heartbeats have stopped (a reboot).
//! **Invariant:** a node that pins data moves to another machine and address only when an admin has confirmed it ([`is_unconfirmed_move`]).

use std::net::{IpAddr, SocketAddr};

use gantry_model::DurationMs;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::system_ports::host_of;

use super::info::NodeInfo;

/// A heartbeat processed this soon after a new session request may have been sent before it.
const IN_FLIGHT_MAX: DurationMs = DurationMs(500);

/// The node label with which an admin confirms the host, an IP address or a name, that a node with pinned data has moved to.
pub const LABEL_MOVED_TO: &str = "gantry.moved-to";

/// What the leader has observed of a request for a session and of the node's previous session. Times are monotonic.
#[derive(Debug, Clone, Copy)]
pub struct Observation {
    /// The current time.
    pub now: DurationMs,
    /// When the request arrived.
    pub requested_at: DurationMs,
    /// The source address of the request.
    pub source: IpAddr,
    /// The source address of the node's open session, if it has one.
    pub session_source: Option<IpAddr>,
    /// When the node's lease was last renewed.
    pub renewed_at: DurationMs,
    /// The heartbeat interval.
    pub heartbeat: DurationMs,
}

/// Whether the requesting machine may use the node's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// It is the same machine, or the previous one is gone.
    Admit,
    /// The previous machine may still be running.
    Wait,
    /// The previous machine is still sending heartbeats.
    InUse,
    /// Boot, host name and address all differ: it is another machine, whether or not the previous one is running.
    OtherMachine,
}

/// Decides on a request for a session of the registered node `known`.
#[must_use]
pub fn decide(known: &Node, request: &NodeInfo, seen: &Observation) -> Decision {
    let same_instance = known.facts.instance == request.facts.instance;
    // A VM cloned with its memory has the same instance, but sends from another address.
    if same_instance && seen.session_source.is_none_or(|source| source == seen.source) {
        return Decision::Admit;
    }
    if seen.session_source.is_some() && seen.renewed_at > seen.requested_at + IN_FLIGHT_MAX {
        return Decision::InUse;
    }
    if !same_instance && known.name != request.name && known.address != request.address {
        return Decision::OtherMachine;
    }
    let is_silent = seen.now > seen.renewed_at + seen.heartbeat + seen.heartbeat + IN_FLIGHT_MAX;
    let stored_ip = known.address.parse::<SocketAddr>().map(|address| address.ip());
    let rebooted = known.address == request.address && stored_ip == Ok(seen.source);
    if known.status == NodeStatus::Down || (is_silent && (same_instance || rebooted)) {
        return Decision::Admit;
    }
    Decision::Wait
}

/// Returns whether the request comes from another boot and another host than before, without an admin's confirmation. A reboot with
/// a new address looks exactly like a clone, whose copy of the data may be stale and whose original may still be running.
#[must_use]
pub fn is_unconfirmed_move(known: &Node, request: &NodeInfo) -> bool {
    let new_host = host_of(&request.address);
    known.facts.instance != request.facts.instance
        && host_of(&known.address) != new_host
        && known.labels.get(LABEL_MOVED_TO).map(String::as_str) != Some(new_host)
}

#[cfg(test)]
mod tests {
    use super::Decision::{Admit, InUse, OtherMachine, Wait};
    use super::*;
    use gantry_model::object::{Availability, NodeFacts};
    use gantry_model::{NodeId, Timestamp};

    /// The node is `alpha`, instance `a`, at 192.0.2.1. The request arrives at 10 s and is evaluated at 12 s.
    fn check(request: (&str, &str, u8), status: NodeStatus, has_session: bool, renewed_ms: u64) -> Decision {
        let (instance, name, host) = request;
        let facts = |instance: &str| NodeFacts {
            instance: instance.to_string(),
            ..NodeFacts::default()
        };
        let known = Node {
            id: NodeId(1),
            name: "alpha".to_string(),
            address: "192.0.2.1:7601".to_string(),
            subnet: "10.128.0.0/24".parse().expect("a network"),
            labels: Default::default(),
            availability: Availability::Active,
            status,
            status_since: Timestamp(1),
            facts: facts("a"),
            metadata: Default::default(),
            joined_at: Timestamp(1),
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        let request = NodeInfo {
            id: known.id,
            name: name.to_string(),
            address: format!("192.0.2.{host}:7601"),
            facts: facts(instance),
        };
        let seen = Observation {
            now: DurationMs(12_000),
            requested_at: DurationMs(10_000),
            source: IpAddr::from([192, 0, 2, host]),
            session_source: has_session.then_some(IpAddr::from([192, 0, 2, 1])),
            renewed_at: DurationMs(renewed_ms),
            heartbeat: DurationMs(1_000),
        };
        decide(&known, &request, &seen)
    }

    #[test]
    fn only_a_second_machine_is_rejected() {
        use NodeStatus::{Down, Ready};
        for (case, request, status, has_session, renewed_ms, expected) in [
            ("agent restart", ("a", "alpha", 1), Ready, true, 9_900, Admit),
            ("failover", ("a", "alpha", 1), Ready, false, 11_000, Admit),
            ("address change", ("a", "alpha", 2), Ready, true, 9_000, Admit),
            ("reboot within the lease", ("b", "alpha", 1), Ready, true, 9_000, Admit),
            ("reboot to a new address", ("b", "alpha", 2), Down, true, 1_000, Admit),
            ("heartbeat in flight", ("b", "alpha", 1), Ready, true, 10_100, Wait),
            ("clone during a failover", ("b", "alpha", 2), Ready, false, 11_000, Wait),
            (
                "clone while the agent restarts",
                ("b", "alpha", 2),
                Ready,
                false,
                9_000,
                Wait,
            ),
            ("clone", ("b", "alpha", 2), Ready, true, 11_000, InUse),
            (
                "clone with the same address",
                ("b", "alpha", 1),
                Ready,
                true,
                11_000,
                InUse,
            ),
            ("clone with memory", ("a", "alpha", 2), Ready, true, 11_000, InUse),
            (
                "clone of a stopped node",
                ("b", "beta", 2),
                Down,
                false,
                1_000,
                OtherMachine,
            ),
        ] {
            assert_eq!(check(request, status, has_session, renewed_ms), expected, "{case}");
        }
    }
}
