//! Static filters on a node's record: constraints, taints, image platform, devices and agent version.
//!
//! As in Swarm, values are compared case-insensitively unless the operator is exact, and a missing label equals no value.

use std::borrow::Cow;
use std::net::IpAddr;
use std::str::FromStr;

use gantry_model::net::Ipv4Net;
use gantry_model::object::Node;
use gantry_model::resource::Isolation;
use gantry_model::spec::{
    Constraint, ConstraintKey, ConstraintOp, ConstraintSet, Placement, ServiceSpec, Taint, TaintEffect, Toleration,
    version_parts,
};
use gantry_model::system_ports::host_of;

use crate::verbs::Verbs;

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

/// A filter failure that does not depend on what runs on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StaticFilterFailure {
    /// The namespace is isolated, and has not been given the node.
    NotGiven,
    /// The constraint at this index in the spec; beyond the last one, the alternatives.
    Constraint(usize),
    /// A taint that the service does not tolerate.
    Taint(Taint),
    /// The image is for another platform.
    Platform,
    /// The node has no device with this CDI name.
    Device(String),
}

/// Returns the first device that the node is known to lack.
pub(crate) fn missing_device<'a>(
    node: &Node,
    mut devices: impl Iterator<Item = &'a str>,
) -> Option<StaticFilterFailure> {
    let missing = devices.find(|name| node.lacks_device(name))?;
    Some(StaticFilterFailure::Device(missing.to_string()))
}

/// Whether the node satisfies one of the sets, or there are none.
#[must_use]
pub fn satisfies_any(node: &Node, sets: &[ConstraintSet]) -> bool {
    let satisfies = |set: &ConstraintSet| set.constraints.iter().all(|constraint| holds(constraint, node));
    sets.is_empty() || sets.iter().any(satisfies)
}

/// Whether a namespace may use the node. `isolation` is that of the namespace, if it is isolated.
#[must_use]
pub fn is_given(node: &Node, isolation: Option<&Isolation>) -> bool {
    isolation.is_none_or(|isolation| isolation.nodes.iter().any(|constraint| holds(constraint, node)))
}

/// Returns the failure for a node that the namespace may not use.
pub(crate) fn not_given(node: &Node, isolation: Option<&Isolation>) -> Option<StaticFilterFailure> {
    (!is_given(node, isolation)).then_some(StaticFilterFailure::NotGiven)
}

/// Returns the index of the first constraint that does not hold, or the number of constraints if no alternative does.
pub(crate) fn broken_constraint(node: &Node, placement: &Placement) -> Option<usize> {
    let has_alternative = satisfies_any(node, &placement.alternatives);
    let broken = placement
        .constraints
        .iter()
        .position(|constraint| !holds(constraint, node));
    broken.or((!has_alternative).then_some(placement.constraints.len()))
}

/// Returns the first failing static filter. `least` is the weakest taint effect that counts.
pub(crate) fn static_failure(
    node: &Node,
    placement: &Placement,
    platform: Option<&str>,
    least: TaintEffect,
) -> Option<StaticFilterFailure> {
    if let Some(broken) = broken_constraint(node, placement) {
        return Some(StaticFilterFailure::Constraint(broken));
    }
    if let Some(taint) = untolerated(node, &placement.tolerations).find(|taint| taint.effect >= least) {
        return Some(StaticFilterFailure::Taint(taint));
    }
    platform
        .filter(|platform| !runs_platform(node, platform))
        .map(|_| StaticFilterFailure::Platform)
}

/// The taints of a node that a service does not tolerate.
pub(crate) fn untolerated(node: &Node, tolerations: &[Toleration]) -> impl Iterator<Item = Taint> {
    let taints = node.taints().into_iter();
    taints.filter(|taint| !tolerations.iter().any(|toleration| toleration.tolerates(taint)))
}

/// Formats the failure as a human-readable reason.
pub(crate) fn describe(
    verbs: Verbs,
    static_failure: &StaticFilterFailure,
    node: &Node,
    placement: &Placement,
    platform: Option<&str>,
) -> String {
    let Verbs { has, does, .. } = verbs;
    match static_failure {
        StaticFilterFailure::Constraint(index) => match placement.constraints.get(*index) {
            Some(constraint) => format!("{does} not satisfy {constraint}"),
            None => format!("{does} not satisfy any of the alternative constraints"),
        },
        StaticFilterFailure::NotGiven => format!("{has} not been given to the isolated namespace"),
        StaticFilterFailure::Taint(taint) => format!("{has} the taint {taint}"),
        StaticFilterFailure::Device(name) => format!("{has} no device {name}"),
        StaticFilterFailure::Platform => format!(
            "image is for {}, node is {}/{}",
            platform.unwrap_or_default(),
            node.facts.os,
            node.facts.arch
        ),
    }
}

/// Why a node cannot run a service. It borrows what its message needs, because most callers test many nodes and show no message.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe(Verbs::SINGULAR, failure, node, &spec.placement, *platform))]
pub struct Ineligible<'a> {
    failure: StaticFilterFailure,
    node: &'a Node,
    spec: &'a ServiceSpec,
    platform: Option<&'a str>,
}

/// Checks whether the node is eligible for new replicas of `spec`: constraints, taints, devices, agent version and image platform.
/// `isolation` is that of its namespace, and `platform` the image's platform, such as `linux/amd64`, if known.
///
/// # Errors
/// Returns the first filter that fails.
pub fn eligible<'a>(
    node: &'a Node,
    spec: &'a ServiceSpec,
    isolation: Option<&Isolation>,
    platform: Option<&'a str>,
) -> Result<(), Ineligible<'a>> {
    let failure = not_given(node, isolation)
        .or_else(|| static_failure(node, &spec.placement, platform, TaintEffect::NoSchedule))
        .or_else(|| missing_device(node, spec.named_devices()));
    failure.map_or(Ok(()), |failure| {
        Err(Ineligible {
            failure,
            node,
            spec,
            platform,
        })
    })
}

/// Checks whether a running replica of `spec` may stay on the node: its namespace's nodes, constraints and `NoExecute` taints. Platform and
/// devices are ignored because the replica is already running.
///
/// # Errors
/// Returns the first filter that fails.
pub fn may_stay<'a>(
    node: &'a Node,
    spec: &'a ServiceSpec,
    isolation: Option<&Isolation>,
) -> Result<(), Ineligible<'a>> {
    let failure = if !is_given(node, isolation) {
        Some(StaticFilterFailure::NotGiven)
    } else if spec.behavior.constraints_only_at_placement {
        let mut taints = untolerated(node, &spec.placement.tolerations);
        taints
            .find(|taint| taint.effect == TaintEffect::NoExecute)
            .map(StaticFilterFailure::Taint)
    } else {
        static_failure(node, &spec.placement, None, TaintEffect::NoExecute)
    };
    failure.map_or(Ok(()), |failure| {
        Err(Ineligible {
            failure,
            node,
            spec,
            platform: None,
        })
    })
}

/// Whether the node satisfies the placement constraints of `spec` and of its namespace, regardless of taints and availability.
///
/// # Errors
/// Describes the first unsatisfied constraint.
pub fn meets_constraints<'a>(
    node: &'a Node,
    spec: &'a ServiceSpec,
    isolation: Option<&Isolation>,
) -> Result<(), Ineligible<'a>> {
    let failure = not_given(node, isolation)
        .or_else(|| broken_constraint(node, &spec.placement).map(StaticFilterFailure::Constraint));
    failure.map_or(Ok(()), |failure| {
        Err(Ineligible {
            failure,
            node,
            spec,
            platform: None,
        })
    })
}

/// A platform is `os/arch` or `os/arch/variant`. An empty component on either side matches anything.
pub(crate) fn runs_platform(node: &Node, platform: &str) -> bool {
    let mut parts = platform.split('/');
    let same = |wanted: Option<&str>, has: &str| {
        wanted.is_none_or(|wanted| wanted.is_empty() || has.is_empty() || wanted.eq_ignore_ascii_case(has))
    };
    same(parts.next(), &node.facts.os) && same(parts.next(), &node.facts.arch)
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
