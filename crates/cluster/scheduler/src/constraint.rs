//! Static filters on a node's record: its tenants, constraints, taints, image platform, devices and agent version.

use gantry_model::object::Node;
use gantry_model::spec::{ConstraintSet, Placement, ServiceSpec, Taint, TaintEffect, Toleration};

use crate::matching::holds;
use crate::tenant::{Exclusion, Tenant};
use crate::verbs::Verbs;

/// A filter failure that does not depend on what runs on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StaticFilterFailure {
    /// The namespace may not use the node.
    Excluded(Exclusion),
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

/// Returns the failure for a node that the namespace may not use.
pub(crate) fn excluded(node: &Node, tenant: Tenant<'_>) -> Option<StaticFilterFailure> {
    tenant.exclusion(node).map(StaticFilterFailure::Excluded)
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
        StaticFilterFailure::Excluded(exclusion) => exclusion.describe(verbs),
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
/// `tenant` is its namespace, and `platform` the image's platform, such as `linux/amd64`, if known.
///
/// # Errors
/// Returns the first filter that fails.
pub fn eligible<'a>(
    node: &'a Node,
    spec: &'a ServiceSpec,
    tenant: Tenant<'_>,
    platform: Option<&'a str>,
) -> Result<(), Ineligible<'a>> {
    let failure = excluded(node, tenant)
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
pub fn may_stay<'a>(node: &'a Node, spec: &'a ServiceSpec, tenant: Tenant<'_>) -> Result<(), Ineligible<'a>> {
    let failure = if let Some(exclusion) = tenant.exclusion(node) {
        Some(StaticFilterFailure::Excluded(exclusion))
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
pub fn meets_constraints<'a>(node: &'a Node, spec: &'a ServiceSpec, tenant: Tenant<'_>) -> Result<(), Ineligible<'a>> {
    let failure = excluded(node, tenant)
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
