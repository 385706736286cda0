//! Gives floating addresses and ports of the nodes that have become free to the frontends and gateways that wait for them.

use gantry_model::Timestamp;
use gantry_model::event::EventKind;
use gantry_model::resource::{Kind, Resource};
use gantry_reconcile::claims::unclaimed;
use gantry_state::{Change, Claimant, Frontend, Key, NewEvent, Op, Source, State, Transaction};

use crate::admission::frontends::allocate;
use crate::writes::unchanged;

/// Returns whether a change may have freed an address or a port.
#[must_use]
pub fn frees_addresses(change: &Change) -> bool {
    let [before, after] = [&change.before, &change.after].map(|object| {
        let frontend = Claimant::of(object.as_deref()?)?.frontend()?;
        Some((frontend.published, frontend.floating_address))
    });
    change.key == Key::Cluster || before.is_some_and(|before| before != (&[][..], None) && Some(before) != after)
}

/// Returns the transaction for the first frontend or gateway that can get more than it has; an empty one if there is none. Those that
/// request a particular address come first, and then the oldest.
#[must_use]
pub fn next_step(state: &State, now: Timestamp) -> Transaction {
    let has_pool = state
        .cluster()
        .is_some_and(|cluster| !cluster.config.floating_pool.is_empty());
    let frontends = has_pool.then(|| state.resources(Kind::Frontend)).into_iter().flatten();
    let mut waiting = Vec::new();
    for resource in frontends.chain(state.resources(Kind::Gateway)) {
        if let Some(claimant) = Claimant::of_resource(resource)
            && let Some(frontend) = claimant.frontend()
            && ((has_pool && lacks_floating_address(frontend)) || lacks_node_ports(claimant, frontend))
        {
            let takes_any = frontend.traffic.requested_floating_address.is_none();
            waiting.push(((takes_any, resource.metadata.created_at), resource));
        }
    }
    waiting.sort_by_key(|(order, _)| *order);
    let step = waiting
        .into_iter()
        .find_map(|(_, resource)| grant(state, now, resource));
    step.unwrap_or_else(|| Transaction::new(now, Vec::new()))
}

fn lacks_floating_address(frontend: Frontend<'_>) -> bool {
    let requested = frontend.traffic.requested_floating_address;
    frontend.traffic.wants_floating_address
        && frontend
            .floating_address
            .is_none_or(|address| requested.is_some_and(|requested| requested != address))
}

fn lacks_node_ports(claimant: Claimant<'_>, frontend: Frontend<'_>) -> bool {
    matches!(claimant.source, Source::Gateway(spec) if spec.allows_node_ports)
        && frontend.requested.len() < frontend.vip_ports.len()
}

fn grant(state: &State, now: Timestamp, stored: &Resource) -> Option<Transaction> {
    let resource = allocate(state, stored.clone()).ok()?;
    let claimant = Claimant::of_resource(&resource)?;
    let before = Claimant::of_resource(stored)?.frontend()?;
    let after = claimant.frontend()?;
    let message = match after
        .floating_address
        .filter(|address| before.floating_address != Some(*address))
    {
        Some(address) => format!("got the floating address {address}"),
        None if after.requested.len() > before.requested.len() => "got its ports on the nodes".to_string(),
        None => return None,
    };
    let event = NewEvent::new(claimant.reference(), EventKind::Updated, message);
    let mut transaction = Transaction::new(now, vec![Op::put(resource.clone()), Op::Record(event)]);
    transaction.require.extend(unclaimed(state, claimant));
    Some(transaction.requiring(unchanged(state, Key::Resource(resource.key()))))
}
