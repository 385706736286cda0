//! The budget of a namespace's regular expressions, which bounds the memory that its ingress rules take on every ingress node.
//!
//! **Invariant:** a write that does not make the number grow is always admitted, so a namespace above the limit can be repaired.

use gantry_model::spec::IngressRule;
use gantry_model::{ApiError, Name};
use gantry_state::{Claimant, State};

/// An expression may compile to 64 KiB, and was measured at 96 KiB in the ingress, so a namespace takes up to 96 MiB.
const EXPRESSIONS_MAX: usize = 1024;

/// Checks the services and routes that a transaction writes in a namespace. Returns whether they add expressions.
///
/// # Errors
/// `ErrorCode::Exhausted` if the namespace has no room for them.
pub fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
    let after: usize = written.iter().copied().map(count).sum();
    let stored = written.iter().filter_map(|claimant| state.claimant(claimant.id));
    let before: usize = stored.map(count).sum();
    if after <= before {
        return Ok(false);
    }
    let is_other =
        |claimant: &Claimant<'_>| claimant.namespace == namespace && !written.iter().any(|own| own.id == claimant.id);
    // The ingress also has the rules that a rollout retains. Those of the written services do not count, or they could not roll out.
    let others = state.all_claimants().filter(is_other).flat_map(Claimant::live_rules);
    let total = others.map(IngressRule::expressions).sum::<usize>() + after;
    if total <= EXPRESSIONS_MAX {
        return Ok(true);
    }
    let reason =
        format!("may have {EXPRESSIONS_MAX} regular expressions in its ingress rules, and this would make {total}");
    let error = ApiError::exhausted(format!("namespace {namespace}"), reason);
    Err(error.hint("use prefixes or exact values instead, or delete unused rules"))
}

fn count(claimant: Claimant<'_>) -> usize {
    claimant.rules().map(IngressRule::expressions).sum()
}
