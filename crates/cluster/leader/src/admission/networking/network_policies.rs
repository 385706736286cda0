//! The budget of a namespace's network policies, which bounds the leader's work for each change of a pod, and a node's packet rules.
//!
//! **Invariant:** a write that makes no amount grow is always admitted, so a namespace above a limit can be repaired.

use gantry_model::ApiError;
use gantry_model::resource::{Kind, NetworkPolicy, Resource, ResourceKey, Spec};
use gantry_state::{Key, Op};
use serde_json::Value;

use crate::admission::TransactionBuilder;

/// What is limited, with the maximum for one policy and for a namespace. A combination takes at most one packet rule on a node, and a
/// named port one for each number that it has in a running pod.
const LIMITS: [(&str, usize, usize); 5] = [
    ("network policies", 1, 256),
    ("bytes of network policies", BYTES_MAX, 512 << 10),
    ("selector terms and exceptions", 1024, 2048),
    ("combinations of a peer and a port", 1024, 2048),
    ("named ports", 64, 256),
];

/// Maximum size of one policy's `spec` as JSON.
const BYTES_MAX: usize = 64 << 10;

/// A policy that takes at most one such part of each limit of its namespace can be written concurrently with others.
const CONCURRENT_PARTS: usize = 64;

/// The amounts in the order of [`LIMITS`].
type Size = [usize; LIMITS.len()];

/// Checks a resource against the limits, if it is a network policy.
///
/// # Errors
/// `ErrorCode::Invalid` if the policy is too large, and `ErrorCode::Exhausted` if its namespace has no room for it.
pub(crate) fn check_budget(builder: &mut TransactionBuilder<'_>, written: &Resource) -> Result<(), ApiError> {
    let key = written.key();
    if !NetworkPolicy::has_key(&key) {
        return Ok(());
    }
    let state = builder.state;
    let new = size(written);
    let old = state.resource(&key).map(size).unwrap_or_default();
    let others: Vec<Size> = state
        .resources_from(NetworkPolicy::first_key(key.namespace.as_str()))
        .take_while(|(other, _)| other.namespace == key.namespace && NetworkPolicy::has_key(other))
        .filter(|(other, _)| **other != key)
        .filter_map(|(other, _)| state.resource(other).map(size))
        .collect();
    let mut is_large = false;
    for (index, (what, policy_max, namespace_max)) in LIMITS.into_iter().enumerate() {
        let amount = new[index];
        if amount <= old[index] {
            continue;
        }
        if amount > policy_max {
            let reason = format!("has {amount} {what}, and the limit is {policy_max}");
            return Err(ApiError::invalid(key.to_string(), reason).hint("split the policy"));
        }
        let total = amount + others.iter().map(|other| other[index]).sum::<usize>();
        if total > namespace_max {
            let reason = format!("a namespace has at most {namespace_max} {what}, and this would make {total}");
            let error = ApiError::exhausted(key.to_string(), reason);
            return Err(error.hint("delete or simplify other network policies"));
        }
        is_large |= amount > namespace_max / CONCURRENT_PARTS;
    }
    // Rewriting the namespace makes concurrent writes check again.
    let namespace = ResourceKey::new(Kind::Namespace, "", key.namespace.as_str());
    if is_large && let Some(stored) = state.resource(&namespace) {
        builder.ops.push(Op::put(stored.clone()));
        builder.require_unchanged(Key::Resource(namespace));
    }
    Ok(())
}

/// Measures a policy. A malformed one has no rules, because it is enforced as one that allows nothing.
fn size(resource: &Resource) -> Size {
    let Spec::Generic(generic) = &resource.spec else {
        return Size::default();
    };
    let document: Value = serde_json::from_slice(&generic.body.0).unwrap_or_default();
    let bytes = document["spec"].to_string().len();
    if bytes > BYTES_MAX {
        return [1, bytes, 0, 0, 0];
    }
    let policy = NetworkPolicy::parse(&generic.body.0).unwrap_or_default();
    let ports = policy.rules().flat_map(|rule| &rule.ports);
    let named_ports = ports.filter(|port| port.is_named()).count();
    [1, bytes, policy.terms(), policy.combinations(), named_ports]
}
