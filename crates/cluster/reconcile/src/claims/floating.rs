//! Allocates floating addresses to frontends and gateways.

use std::net::Ipv4Addr;

use gantry_model::floating_pool::describe;
use gantry_model::resource::TrafficPolicy;
use gantry_model::{ApiError, Cause};
use gantry_state::{Claimant, State};

/// Returns the floating address for a frontend with this policy: the requested one, the one that it has, or the first free one. Returns
/// `None` if it wants none, or if it requests no particular one and the cluster has no pool.
///
/// # Errors
/// Fails if the requested address is not in the pool or is taken, or if the pool is exhausted.
pub fn floating_address(
    state: &State,
    claimant: Claimant<'_>,
    traffic: &TrafficPolicy,
) -> Result<Option<Ipv4Addr>, ApiError> {
    let Some(cluster) = state.cluster().filter(|_| traffic.wants_floating_address) else {
        return Ok(None);
    };
    let pool = &cluster.config.floating_pool;
    let hint = "add addresses with `gantry cluster update --add-floating-pool RANGE`";
    if let Some(address) = traffic.requested_floating_address {
        if !pool.contains(&address) {
            let reason = format!("address {address} is not in the floating pool ({})", describe(pool));
            return Err(ApiError::invalid(claimant.object(), reason).hint(hint));
        }
        return match other_owner(state, claimant, address) {
            None => Ok(Some(address)),
            Some(owner) => {
                let reason = format!("floating address {address} belongs to {}", owner.object());
                Err(ApiError::conflict(claimant.object(), reason)
                    .caused_by(Cause::Taken)
                    .hint("request another address, or none"))
            }
        };
    }
    let kept = state.frontend(claimant.id).and_then(|stored| stored.floating_address);
    let found = kept.or_else(|| {
        pool.iter()
            .copied()
            .find(|address| other_owner(state, claimant, *address).is_none())
    });
    if found.is_some() || pool.is_empty() {
        return Ok(found);
    }
    let reason = format!("the floating pool ({}) is exhausted", describe(pool));
    Err(ApiError::exhausted(claimant.object(), reason)
        .caused_by(Cause::NoAddress)
        .hint(hint))
}

/// Returns the owner of an address, unless that is the claimant itself.
fn other_owner<'a>(state: &'a State, claimant: Claimant<'_>, address: Ipv4Addr) -> Option<Claimant<'a>> {
    let mut owners = state.claimants_of_vip(address.into());
    owners.find(|owner| owner.id != claimant.id)
}
