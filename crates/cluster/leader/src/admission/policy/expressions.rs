//! The budget of a namespace's regular expressions, which bounds the memory that its ingress rules take on every ingress node.
//!
//! **Invariant:** a write that does not make their size grow is always admitted, so a namespace above the limit can be repaired.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_model::spec::{IngressRule, RegexScope, compile_regex};
use gantry_model::{ApiError, ByteSize, Name};
use gantry_state::{Claimant, State};

/// Room for about 1,500 short expressions. It is what the ingress of the smallest node gives to one namespace.
const SIZE_MAX: ByteSize = ByteSize::mib(64);
/// Maximum number of entries in [`KNOWN_BYTES`], each with up to 4 KiB of text.
const KNOWN_MAX: usize = 8192;

/// The sizes of recent expressions. No result depends on this global, but without it each write would compile a whole namespace.
static KNOWN_BYTES: Mutex<BTreeMap<(String, RegexScope), u64>> = Mutex::new(BTreeMap::new());

/// Checks the services and routes that a transaction writes in a namespace. Returns whether their expressions grow.
///
/// # Errors
/// `ErrorCode::Exhausted` if the namespace has no room for them.
pub fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
    let after = total_bytes(written.iter().copied().flat_map(Claimant::rules));
    let stored = written.iter().filter_map(|claimant| state.claimant(claimant.id));
    if after <= total_bytes(stored.flat_map(Claimant::rules)) {
        return Ok(false);
    }
    let is_other =
        |claimant: &Claimant<'_>| claimant.namespace == namespace && !written.iter().any(|own| own.id == claimant.id);
    // The ingress also has the rules that a rollout retains. Those of the written services do not count, or they could not roll out.
    let others = state.all_claimants().filter(is_other).flat_map(Claimant::live_rules);
    let total = total_bytes(others) + after;
    if total <= SIZE_MAX.0 {
        return Ok(true);
    }
    let reason = format!(
        "the regular expressions of its ingress rules may compile to {} MiB, and this would make {} MiB",
        SIZE_MAX.0 >> 20,
        total.div_ceil(1 << 20)
    );
    let error = ApiError::exhausted(format!("namespace {namespace}"), reason);
    Err(error.hint("use prefixes or exact values instead, write + for counts such as {1,500}, or delete unused rules"))
}

fn total_bytes<'a>(rules: impl Iterator<Item = &'a IngressRule>) -> u64 {
    let expressions = rules.flat_map(IngressRule::expressions);
    expressions.map(|(text, scope)| compiled_bytes(text, scope)).sum()
}

/// Returns zero for an invalid expression, which no ingress keeps.
fn compiled_bytes(text: &str, scope: RegexScope) -> u64 {
    remembered_bytes((text.to_string(), scope), || {
        compile_regex(text, scope).map_or(0, |expression| expression.size().0)
    })
}

/// Returns the known size, or else that from `compile`, which runs without the lock so that it delays no other request.
fn remembered_bytes(key: (String, RegexScope), compile: impl FnOnce() -> u64) -> u64 {
    if let Some(bytes) = known_bytes().get(&key) {
        return *bytes;
    }
    let bytes = compile();
    let mut known = known_bytes();
    if known.len() >= KNOWN_MAX {
        known.clear();
    }
    known.insert(key, bytes);
    bytes
}

fn known_bytes() -> MutexGuard<'static, BTreeMap<(String, RegexScope), u64>> {
    KNOWN_BYTES.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_compiled_once_and_without_the_lock() {
        let key = ("/compiled-once".to_string(), RegexScope::Whole);
        let bytes = remembered_bytes(key.clone(), || {
            assert!(KNOWN_BYTES.try_lock().is_ok());
            7
        });
        assert_eq!(remembered_bytes(key, || panic!("compiled again")), bytes);
    }
}
