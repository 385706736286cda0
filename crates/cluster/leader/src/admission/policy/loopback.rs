//! Records which published ports may answer on the nodes' loopback addresses, which local programs trust.
//!
//! **Invariant:** only the write that publishes a port decides. An admin who scales or restarts an editor's service grants nothing.

use std::collections::BTreeSet;

use gantry_model::resource::Spec;
use gantry_model::spec::Protocol;
use gantry_state::{Claimant, Frontend, Object, Op, State, Transaction};

/// Sets `loopback_ports` in the services and frontends that a transaction stores.
pub(super) fn record(state: &State, transaction: &mut Transaction, has_host_access: bool) {
    for op in &mut transaction.ops {
        let Op::Put(object) = op else { continue };
        let Some(written) = Claimant::of(object).and_then(Claimant::frontend) else {
            continue;
        };
        let stored = state.frontend(written.id);
        let known = stored.map(published).unwrap_or_default();
        let ports = published(written);
        let added: BTreeSet<u16> = ports.difference(&known).map(|(number, _)| *number).collect();
        let is_granted = |number: &u16| match added.contains(number) {
            true => has_host_access,
            false => stored.is_some_and(|stored| stored.loopback_ports.contains(number)),
        };
        let granted: BTreeSet<u16> = ports.iter().map(|(number, _)| *number).filter(is_granted).collect();
        // Writing allocates a service's metadata.
        if granted == *written.loopback_ports {
            continue;
        }
        if let Object::Service(service) = object.as_mut() {
            service.metadata.loopback_ports = granted;
        } else if let Object::Resource(resource) = object.as_mut()
            && let Spec::Frontend(frontend) = &mut resource.spec
        {
            frontend.status.loopback_ports = granted;
        }
    }
}

fn published(frontend: Frontend<'_>) -> BTreeSet<(u16, Protocol)> {
    let ports = frontend.open_ports();
    ports
        .filter_map(|port| Some((port.published?, port.protocol)))
        .collect()
}
