//! Decides which services are exclusive. `fence` enforces it.

use gantry_model::spec::ServiceSpec;

/// Returns whether a slot must never have two running replicas. With unique slots alone, a replica has no lease: it keeps running, and
/// its slot waits until the node returns or is removed. So it is with the members of a database, which know each other by their slots.
#[must_use]
pub fn is_exclusive(spec: &ServiceSpec) -> bool {
    spec.is_exclusive() || spec.behavior.unique_slots || spec.takes_turns()
}
