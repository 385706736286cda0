//! The ports that Gantry itself uses in this cluster, which no service may publish.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use gantry_model::ApiError;
use gantry_model::spec::{PortSpec, Protocol};
use gantry_model::system_ports::{self, AGENT_USE, SERVER_USE};
use gantry_state::State;

/// The fixed ports, and those that servers and agents advertise or listen on.
pub(super) struct ReservedPorts<'a> {
    state: &'a State,
    /// The ports of the servers, which are members of Raft and not in the state.
    pub(super) servers: Vec<u16>,
    /// Collected on first use: most services publish no port, and there may be thousands of nodes.
    configured: OnceCell<BTreeMap<u16, &'static str>>,
}

impl<'a> ReservedPorts<'a> {
    pub(super) const fn of(state: &'a State) -> Self {
        Self {
            state,
            servers: Vec::new(),
            configured: OnceCell::new(),
        }
    }

    /// Servers and agents use their port for both protocols.
    fn all(&self, protocol: Protocol) -> impl Iterator<Item = (u16, &'static str)> {
        let configured = self.configured.get_or_init(|| {
            let agents = self
                .state
                .nodes()
                .flat_map(|node| [system_ports::port_of(&node.address), node.facts.listen_port])
                .flatten();
            let servers = self.servers.iter().map(|port| (*port, SERVER_USE));
            agents.map(|port| (port, AGENT_USE)).chain(servers).collect()
        });
        let configured = configured.iter().map(|(port, user)| (*port, *user));
        system_ports::fixed(protocol).iter().copied().chain(configured)
    }

    pub(super) fn contains(&self, protocol: Protocol, number: u16) -> bool {
        self.all(protocol).any(|(port, _)| port == number)
    }

    /// Rejects a port or range that includes a reserved port.
    pub(super) fn check(&self, object: &str, port: &PortSpec) -> Result<(), ApiError> {
        let Some((number, user)) = self.all(port.protocol).find(|(number, _)| port.may_publish(*number)) else {
            return Ok(());
        };
        let reason = system_ports::reason(number, port.protocol, user);
        Err(ApiError::invalid(object, reason).hint("publish another port"))
    }
}
