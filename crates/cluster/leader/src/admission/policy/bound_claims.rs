//! Finds the host paths and file shares that a service has through claims of submitted PersistentVolumes. An administrator has assigned
//! these to the namespace, so as in Kubernetes every Pod Security level allows them.

use gantry_model::Name;
use gantry_model::claim_volumes::claim_key;
use gantry_model::resource::StaticClaim;
use gantry_model::spec::{Mount, Placement};
use gantry_state::State;

/// The claims that a service names.
pub(super) struct BoundClaims<'a> {
    placement: &'a Placement,
    claims: Vec<StaticClaim>,
}

impl<'a> BoundClaims<'a> {
    pub(super) fn of(state: &State, namespace: &Name, placement: &'a Placement) -> Self {
        let names = placement.bound_claims.iter();
        let stored = names.filter_map(|name| state.resource(&claim_key(namespace.as_str(), name)));
        Self {
            placement,
            claims: stored.filter_map(StaticClaim::of).collect(),
        }
    }

    pub(super) fn provide(&self, mount: &Mount) -> bool {
        self.claims.iter().any(|claim| claim.provides(mount, self.placement))
    }

    /// Completes the description of a mount that no claim provides. A service keeps its settings when its claim is deleted, and gets no
    /// replica. With the claims in the description, it cannot keep the mount while it stops waiting for them.
    pub(super) fn describe(&self, mount: String) -> String {
        match self.placement.bound_claims.as_slice() {
            [] => mount,
            names => format!("{mount} that the claims {names:?} do not provide"),
        }
    }
}
