//! Gives a new replica its [stable addresses](gantry_model::stable_address).

use gantry_model::event::EventKind;
use gantry_model::object::Slot;
use gantry_model::stable_address::{SLOT_ADDRESSES_MAX, StableAddress};
use gantry_model::version::ClusterVersion;

use super::PlanBuilder;

/// Returns the stable addresses of a replica that is about to be created. A slot that should have one and has none is reported.
pub(super) fn for_replica(builder: &mut PlanBuilder<'_>, slot: Slot, revision: u32) -> Vec<StableAddress> {
    if builder.view.state.cluster_version() < Some(ClusterVersion::TRIALS) {
        return Vec::new();
    }
    let service = builder.service;
    let position = service
        .spec
        .position_of(slot)
        .and_then(|position| usize::try_from(position).ok());
    if service.spec.has_slot_addresses()
        && service.slot_address(slot).is_none()
        && position.is_some_and(|position| position < SLOT_ADDRESSES_MAX)
    {
        let message = format!(
            "slot {slot} has no stable address, because the service pools are full; add one with `gantry cluster update --add-service-pool CIDR`"
        );
        builder.record(EventKind::Warning, message);
    }
    service.stable_addresses(slot, builder.spec_of(revision))
}
