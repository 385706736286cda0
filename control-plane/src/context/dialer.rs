//! The dialer for the addresses that users make a server connect to.

use gantry_dialer::{AddressPolicy, Dialer};
use gantry_model::Name;
use gantry_model::system_ports::host_of;

use super::Context;

impl Context {
    /// Returns a dialer that follows the replicated state.
    pub(crate) fn dialer(&self) -> Dialer {
        let raft = self.raft.clone();
        Dialer::restricted(move || {
            let state = raft.state();
            let config = &state.cluster()?.config;
            let nodes = state.nodes().filter_map(|node| host_of(&node.address).parse().ok());
            let servers = raft.members().servers.into_iter().map(|server| server.address);
            Some(AddressPolicy {
                pools: config.pools().map(|(pool, _)| pool).collect(),
                virtual_ips: config.floating_pool.iter().copied().map(Into::into).collect(),
                nodes: nodes.collect(),
                servers: servers.collect(),
                allowed: config.allowed_addresses.clone(),
            })
        })
    }

    /// Returns the dialer for an address that an object of `namespace` names. It is stricter if that is isolated now.
    pub(crate) fn dialer_for(&self, namespace: &Name) -> Dialer {
        match self.raft.state().isolation(namespace) {
            Some(isolation) => self.dialer().isolated(namespace, isolation),
            None => self.dialer(),
        }
    }
}
