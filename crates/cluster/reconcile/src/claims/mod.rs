//! Allocates what only one service, frontend or route can own: names, virtual IPs, published ports, and ingress hosts and paths.
//! Used by API writes and by automatic rollbacks.

mod addresses;
mod floating;
mod ingress;
mod port_numbers;
mod reserved;
mod routes;
mod withheld;

use gantry_model::{ApiError, Cause, ErrorCode};
use gantry_state::{Claim, Claimant, Precondition, State};

pub use addresses::AddressAllocator;
pub use floating::floating_address;
pub use routes::RouteAllocator;

/// Checks the conflicts that the allocators do not: names, and published ports that would take the ingress's traffic.
///
/// # Errors
/// Fails if storing the `decided` claimants would create such a conflict.
pub fn check_conflicts<'a>(state: &'a State, decided: impl IntoIterator<Item = Claimant<'a>>) -> Result<(), ApiError> {
    let decided: Vec<Claimant<'_>> = decided.into_iter().collect();
    for claimant in decided.iter().filter(|claimant| !claimant.is_deleting()) {
        for claim in Claim::of(*claimant).filter(|claim| matches!(claim, Claim::Name(..))) {
            if let Some(holder) = state.claimants(&claim).iter().find(|other| other.id != claimant.id) {
                let reason = format!("{claim} belongs to {}", holder.object());
                return Err(ApiError::about(ErrorCode::Conflict, claimant.reference(), reason)
                    .caused_by(Cause::Taken)
                    .hint("choose another name, or give the service `endpoint_mode: none` and no ingress rules"));
            }
        }
    }
    ingress::check_ingress(state, decided)
}

/// Returns the preconditions for storing the claimant: its claims must still be free, since a concurrent writer may have
/// chosen the same ones.
pub fn unclaimed<'a>(state: &State, claimant: Claimant<'a>) -> impl Iterator<Item = Precondition> + use<'a> {
    let is_new = !state
        .claimant(claimant.id)
        .is_some_and(|stored| has_same_claims(stored, claimant));
    let since = state.revision();
    let claims = Claim::of(claimant).filter(move |_| is_new);
    claims.map(move |claim| Precondition::Unclaimed { claim, since })
}

/// Whether two versions of a claimant have the same published ports and the same claims.
fn has_same_claims(stored: Claimant<'_>, claimant: Claimant<'_>) -> bool {
    stored.frontend().map(|frontend| frontend.published) == claimant.frontend().map(|frontend| frontend.published)
        && Claim::of(stored).eq(Claim::of(claimant))
}
