//! Matches a constraint against the attributes of a node.
//!
//! As in Swarm, values are compared case-insensitively unless the operator is exact, and a missing label equals no value.

use std::borrow::Cow;
use std::net::IpAddr;
use std::str::FromStr;

use gantry_model::net::Ipv4Net;
use gantry_model::object::Node;
use gantry_model::spec::{Constraint, ConstraintKey, ConstraintOp, version_parts};
use gantry_model::system_ports::host_of;

/// Returns the value of a node attribute, if the node has it.
#[must_use]
pub fn attribute<'a>(node: &'a Node, key: &ConstraintKey) -> Option<Cow<'a, str>> {
    match key {
        ConstraintKey::NodeId => Some(Cow::Owned(node.id.to_string())),
        ConstraintKey::Hostname => Some(Cow::Borrowed(&node.name)),
        ConstraintKey::Ip => Some(Cow::Borrowed(host_of(&node.address))),
        ConstraintKey::Role => Some(Cow::Borrowed(if node.facts.runs_server { "manager" } else { "worker" })),
        ConstraintKey::Os => Some(Cow::Borrowed(&node.facts.os)),
        ConstraintKey::Arch => Some(Cow::Borrowed(&node.facts.arch)),
        ConstraintKey::Kernel => Some(Cow::Borrowed(&node.facts.kernel)),
        ConstraintKey::NodeLabel(label) => node.labels.get(label).map(|value| Cow::Borrowed(value.as_str())),
        ConstraintKey::EngineLabel(label) => node.facts.labels.get(label).map(|value| Cow::Borrowed(value.as_str())),
    }
}

/// Whether the constraint holds for the node.
pub(crate) fn holds(constraint: &Constraint, node: &Node) -> bool {
    let value = attribute(node, &constraint.key);
    let is = |wanted: &str| match (&constraint.key, &value) {
        (ConstraintKey::Ip, Some(address)) => ip_matches(address, wanted),
        (_, Some(value)) => value.eq_ignore_ascii_case(wanted),
        (_, None) => false,
    };
    match constraint.op {
        ConstraintOp::Equal => is(&constraint.value),
        ConstraintOp::NotEqual => !is(&constraint.value),
        ConstraintOp::In => constraint.values().any(is),
        ConstraintOp::NotIn => !constraint.values().any(is),
        ConstraintOp::InExactly => constraint.values().any(|wanted| value.as_deref() == Some(wanted)),
        ConstraintOp::NotInExactly => constraint.values().all(|wanted| value.as_deref() != Some(wanted)),
        ConstraintOp::Exists => value.is_some(),
        ConstraintOp::Missing => value.is_none(),
        ConstraintOp::Number(bound) => {
            let number = |text: &str| text.trim().parse::<f64>().ok();
            let order = value
                .and_then(|value| number(&value))
                .zip(number(&constraint.value))
                .and_then(|(has, wanted)| has.partial_cmp(&wanted));
            order.is_some_and(|order| bound.is_satisfied_by(order))
        }
        ConstraintOp::Version(bound) => {
            let has = value.and_then(|value| version_parts(&value));
            let order = has
                .zip(version_parts(&constraint.value))
                .map(|(has, wanted)| has.cmp(&wanted));
            order.is_some_and(|order| bound.is_satisfied_by(order))
        }
    }
}

fn ip_matches(address: &str, wanted: &str) -> bool {
    let Ok(address) = IpAddr::from_str(address) else {
        return false;
    };
    if let Ok(wanted) = IpAddr::from_str(wanted) {
        return address == wanted;
    }
    let Some((base, prefix)) = wanted.split_once('/') else {
        return false;
    };
    match (address, IpAddr::from_str(base), prefix.parse::<u8>()) {
        (IpAddr::V4(address), Ok(IpAddr::V4(base)), Ok(prefix)) if prefix <= 32 => {
            Ipv4Net::new(base, prefix).contains(address)
        }
        (IpAddr::V6(address), Ok(IpAddr::V6(base)), Ok(prefix)) if prefix <= 128 => {
            let shift = 128 - u32::from(prefix);
            let network = |ip| u128::from(ip).checked_shr(shift).unwrap_or(0);
            network(address) == network(base)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_matches_addresses_and_cidrs() {
        for (address, wanted, matches) in [
            ("10.0.0.7", "10.0.0.7", true),
            ("10.0.0.7", "10.0.0.0/24", true),
            ("10.0.0.7", "10.0.0.9/24", true),
            ("10.0.1.7", "10.0.0.0/24", false),
            ("10.0.0.7", "0.0.0.0/0", true),
            ("fd00::1", "fd00::/8", true),
            ("fd00::1", "fe00::/8", false),
            ("fd00::1", "::/0", true),
            ("10.0.0.7", "fd00::/8", false),
            ("alpha", "10.0.0.0/8", false),
            ("10.0.0.7", "10.0.0.0/33", false),
            ("10.0.0.7", "nonsense", false),
        ] {
            assert_eq!(ip_matches(address, wanted), matches, "{address} {wanted}");
        }
    }

    #[test]
    fn host_strips_port() {
        for (address, expected) in [
            ("10.0.0.1:7420", "10.0.0.1"),
            ("[fd00::1]:7420", "fd00::1"),
            ("alpha:1", "alpha"),
        ] {
            assert_eq!(host_of(address), expected);
        }
    }
}
