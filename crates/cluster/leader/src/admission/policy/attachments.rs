//! Limits how often the routes of a namespace repeat their rules. Servers and ingress nodes index each rule once for each listener that
//! its route names, whether or not that exists.
//!
//! **Invariant:** a write that adds no copy is always admitted.

use gantry_model::{ApiError, Name};
use gantry_state::{Claimant, State};

/// The listeners of a route that do not count, so that an ordinary write reads no other route.
const FREE_LISTENERS: usize = 4;
/// Maximum copies of rules for further listeners. Each takes up to about 1 KiB of an ingress.
const COPIES_MAX: usize = 65_536;

/// Checks the routes that a transaction writes in a namespace. Returns whether their copies grow.
///
/// # Errors
/// `ErrorCode::Exhausted` if the namespace has no room for them.
pub fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
    let after: usize = written.iter().copied().map(copies).sum();
    let stored = written.iter().filter_map(|claimant| state.claimant(claimant.id));
    if after <= stored.map(copies).sum::<usize>() {
        return Ok(false);
    }
    let others = state
        .all_claimants()
        .filter(|other| other.namespace == namespace && written.iter().all(|own| own.id != other.id));
    let total = after + others.map(copies).sum::<usize>();
    if total <= COPIES_MAX {
        return Ok(true);
    }
    let reason = format!("its routes may have {COPIES_MAX} copies of rules, and this would make {total}");
    let error = ApiError::exhausted(format!("namespace {namespace}"), reason);
    Err(error.hint(format!("attach large routes to at most {FREE_LISTENERS} listeners")))
}

fn copies(route: Claimant<'_>) -> usize {
    route.attachments().len().saturating_sub(FREE_LISTENERS) * route.rules().count()
}
