//! Allocates an address for each slot of a stateful service; see [`gantry_model::stable_address`].
//!
//! **Invariant:** an address is released only when its slot is scaled in and no replica of the slot may run. The search for a free address
//! starts at a hash of the slot's name, so a slot that returns, even in a service that was deleted, usually gets the same one.

use gantry_model::object::{Service, Slot};
use gantry_model::stable_address::{SLOT_ADDRESSES_MAX, SlotAddress};
use gantry_model::version::ClusterVersion;
use gantry_state::{Claim, Precondition};

use crate::builder::PlanBuilder;
use crate::claims::AddressAllocator;

/// Brings the addresses of the service's slots up to date. Returns whether they change; the next plan then creates the replicas.
pub(crate) fn update(builder: &mut PlanBuilder<'_>) -> bool {
    let service = builder.service;
    let stored = &service.metadata.slot_addresses;
    let has_slot_addresses = service.spec.has_slot_addresses();
    if (stored.is_empty() && !has_slot_addresses) || builder.view.state.cluster_version() < Some(ClusterVersion::TRIALS)
    {
        return false;
    }
    let is_needed = |entry: &&SlotAddress| {
        let mut replicas = builder.slot(entry.slot).iter();
        (has_slot_addresses && service.spec.position_of(entry.slot).is_some())
            || replicas.any(|replica| !replica.observed.phase.is_terminal())
    };
    let mut addresses: Vec<SlotAddress> = stored.iter().filter(is_needed).copied().collect();
    if has_slot_addresses {
        addresses.extend(allocate_missing(builder));
    }
    if addresses == *stored {
        return false;
    }
    builder.edit_service().metadata.slot_addresses = addresses;
    true
}

/// Allocates addresses for the slots that have none, as long as the pools have any.
fn allocate_missing(builder: &mut PlanBuilder<'_>) -> Vec<SlotAddress> {
    let service = builder.service;
    let state = builder.view.state;
    let slots = service.spec.numbered_slots().take(SLOT_ADDRESSES_MAX);
    let mut allocator = None;
    let mut allocated = Vec::new();
    for slot in slots.filter(|slot| service.slot_address(*slot).is_none()) {
        let allocator = allocator.get_or_insert_with(|| AddressAllocator::of(state));
        let Ok(address) = allocator.allocate_vip(&slot_object(service, slot)) else {
            break;
        };
        builder.require(Precondition::Unclaimed {
            claim: Claim::Address(address.into()),
            since: state.revision(),
        });
        allocated.push(SlotAddress { slot, address });
    }
    allocated
}

fn slot_object(service: &Service, slot: Slot) -> String {
    format!("slot {}/{}.{slot}", service.namespace, service.name)
}
