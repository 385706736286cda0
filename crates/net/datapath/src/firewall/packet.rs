//! Describes a connection attempt, and the rule of the host firewall that blocks it.

use std::fmt;
use std::net::IpAddr;

use gantry_model::spec::Protocol;

/// The first packet of a connection, as this node's firewall sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// The way through the node, which selects the chains.
    pub path: PacketPath,
    /// The source address.
    pub source: IpAddr,
    /// The destination address. On [`PacketPath::Forward`] it is the translated one: a replica's, never a virtual IP.
    pub destination: IpAddr,
    /// The protocol and the destination port, or `None` for an ICMP echo request.
    pub port: Option<(Protocol, u16)>,
    /// The link on which the packet arrives. If it is unknown, no rule that names an input link matches.
    pub input_link: Option<String>,
    /// The link on which the packet leaves. If it is unknown, no rule that names an output link matches.
    pub output_link: Option<String>,
}

/// The way of a packet through a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketPath {
    /// To a socket of the node: DNS, the ingress, a tunnel or a control port.
    Input,
    /// To a published port, before translation. The explicit denies of the input chains apply, but their default does
    /// not. Such a packet then continues on [`Forward`](Self::Forward).
    Published,
    /// From or to a replica, through the node.
    Forward,
    /// From a process of the node.
    Output,
}

/// A rule or a policy of the host firewall that blocks a packet. It is displayed as `RULE: REMEDY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockingRule {
    /// The rule as its tool prints it, with the chain. For a default deny, also the port that no rule accepts.
    pub rule: String,
    /// What the administrator can do.
    pub remedy: String,
    /// Whether this is a default deny for a port that the administrator has opened to certain clients.
    pub is_selective: bool,
}

impl fmt::Display for BlockingRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.rule, self.remedy)
    }
}
