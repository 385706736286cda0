//! A new replica gets only addresses that its service holds, and a slot's address changes only after its replicas have ended.

use super::Step;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    for replica in step.created() {
        for stable in &replica.extra.stable_addresses {
            let mut holders = step.after.claimants_of_vip(stable.address.into());
            if !holders.any(|holder| holder.id == replica.service) {
                return Some(format!(
                    "{} gets {}, which its service does not hold",
                    replica.object(),
                    stable.address
                ));
            }
        }
    }
    let before = step.before.service(step.service.id)?;
    let mut running = step
        .after
        .replicas_of(before.id)
        .filter(|replica| replica.holds_resources());
    let moved = running.find(|replica| {
        let address = before.slot_address(replica.slot);
        address.is_some() && address != step.service.slot_address(replica.slot)
    })?;
    Some(format!("the slot of {} loses its address", moved.object()))
}
