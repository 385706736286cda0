//! Decides on which networks the cluster's setting `dual_stack` gives IPv6 to a frontend.
//!
//! **Invariant:** the setting changes only assignments of frontends, never a spec, so switching it replaces no replica.

use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::object::Service;
use gantry_state::{Change, Claimant, Frontend, Object, State};

use super::targets::Target;

/// Turns on IPv6 in the assignment of a frontend whose endpoints, `served`, can all be reached over it. Internal networks are left as they
/// are: they gain nothing, and their programs may listen only on IPv4.
pub(super) fn complete(
    state: &State,
    frontend: Frontend<'_>,
    served: &[Target<'_>],
    assignment: &mut FrontendAssignment,
) {
    // The listeners of gateways have only IPv4.
    if !state.is_dual_stack() || frontend.is_gateway {
        return;
    }
    let has_ipv6 = match frontend.owner() {
        Some(service) => accepts_ipv6(service),
        None => served.iter().all(|target| has_ipv6(state, target)),
    };
    for network in assignment.networks.values_mut() {
        network.ipv6 |= has_ipv6 && !network.internal;
    }
}

/// Returns whether a target is the own address of a dual-stack replica, rather than that of a node or of another machine.
fn has_ipv6(state: &State, target: &Target<'_>) -> bool {
    let replica = target.replica.filter(|replica| replica.address == Some(target.address));
    let service = replica.and_then(|replica| state.service(replica.service));
    service.is_some_and(|service| accepts_ipv6(service) && service.networks.values().any(|network| !network.internal))
}

/// Returns whether none of a service's containers turns IPv6 off in its network namespace.
fn accepts_ipv6(service: &Service) -> bool {
    let containers = service.spec.template.containers.iter();
    let mut sysctls = containers.flat_map(|container| container.spec.sysctls.iter());
    !sysctls.any(|(name, value)| name == "net.ipv6.conf.all.disable_ipv6" && value == "1")
}

/// Returns all frontends if the change switches the setting.
pub(super) fn affected(state: &State, change: &Change) -> Vec<ServiceId> {
    let [was_on, is_on] = [&change.before, &change.after]
        .map(|object| matches!(object.as_deref(), Some(Object::Cluster(cluster)) if cluster.config.dual_stack));
    if was_on == is_on {
        return Vec::new();
    }
    let frontends = state.all_claimants().filter_map(Claimant::frontend);
    frontends.map(|frontend| frontend.id).collect()
}
