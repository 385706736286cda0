//! Opens and closes the listening sockets as the table requires.
//!
//! A gateway has one socket per port on a local address, to which the data path translates the gateway's addresses. It therefore
//! never competes with a host program for its port.
//!
//! **Invariant:** a socket that is still needed stays open, whatever else changes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use gantry_model::ServiceId;
use gantry_model::resource::Listener;
use gantry_model::spec::Protocol;
use socket2::Socket;

use crate::certificates::Certificates;
use crate::listener;
use crate::port::{Mode, Port};
use crate::table::Table;

/// Identifies a listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SocketId {
    Http,
    Https,
    Gateway(ServiceId, Protocol, u16),
}

/// An open socket and what it serves.
#[derive(Clone)]
pub(crate) struct Binding {
    /// The address that was requested.
    address: SocketAddr,
    pub(crate) socket: Arc<Socket>,
    pub(crate) port: Arc<Port>,
}

/// The sockets that a table needs.
pub(crate) type Wanted = BTreeMap<SocketId, (SocketAddr, Port)>;

/// The listening sockets of an ingress.
#[derive(Default)]
pub(crate) struct Sockets {
    pub(crate) open: Arc<BTreeMap<SocketId, Binding>>,
    /// Sockets inherited from a predecessor that are not in use yet.
    spare: Vec<Arc<Socket>>,
}

impl Sockets {
    pub(crate) fn adopt(&mut self, sockets: Vec<OwnedFd>) {
        self.spare = sockets.into_iter().map(|socket| Arc::new(socket.into())).collect();
    }

    /// Returns duplicates of the sockets for a successor.
    pub(crate) fn duplicates(&self) -> Vec<OwnedFd> {
        let open = self.open.values().map(|binding| &binding.socket);
        let duplicates = open.chain(&self.spare).filter_map(|socket| socket.try_clone().ok());
        duplicates.map(OwnedFd::from).collect()
    }

    pub(crate) fn local_address(&self, id: SocketId) -> Option<SocketAddr> {
        self.open.get(&id)?.socket.local_addr().ok()?.as_socket()
    }

    /// Closes all other sockets, and returns the errors of those that cannot be opened.
    pub(crate) fn update(&mut self, wanted: Wanted, is_avoided: impl Fn(u16) -> bool) -> Vec<String> {
        let mut spare = std::mem::take(&mut self.spare);
        let mut kept = BTreeMap::new();
        for (id, binding) in self.open.iter() {
            if wanted.get(id).is_some_and(|(address, _)| *address == binding.address) {
                kept.insert(*id, Arc::clone(&binding.socket));
            } else {
                // Its address may have passed to another gateway.
                spare.push(Arc::clone(&binding.socket));
            }
        }
        let mut open = BTreeMap::new();
        let mut problems = Vec::new();
        for (id, (address, port)) in wanted {
            let bind = || match id {
                SocketId::Gateway(_, protocol, _) => listener::bind_gateway(protocol, address),
                SocketId::Http | SocketId::Https if is_avoided(address.port()) => {
                    Err(io::Error::new(io::ErrorKind::AddrInUse, "in use by a host program"))
                }
                SocketId::Http | SocketId::Https => listener::bind(address),
            };
            let is_datagram = port.mode == Mode::Udp;
            let existing = kept.remove(&id);
            let existing = existing.or_else(|| listener::adopt(&mut spare, address, is_datagram));
            match existing.map_or_else(|| bind().map(Arc::new), Ok) {
                Ok(socket) => {
                    let port = Arc::new(port);
                    open.insert(id, Binding { address, socket, port });
                }
                Err(error) => {
                    tracing::warn!(%error, %address, "failed to bind ingress listener");
                    let owner = port.gateway.as_ref();
                    let owner = owner.map(|gateway| format!(" for port {} of gateway {gateway}", port.number));
                    let owner = owner.unwrap_or_default();
                    problems.push(format!("failed to listen on {address}{owner}: {error}"));
                }
            }
        }
        self.open = Arc::new(open);
        problems
    }
}

/// Returns the sockets for a table, given the addresses of the default HTTP and HTTPS listeners, and reports conflicts.
pub(crate) fn wanted(
    table: &Table,
    certificates: &Arc<Certificates>,
    [http, https]: [Option<SocketAddr>; 2],
    problems: &mut Vec<String>,
) -> Wanted {
    let snapshot = table.snapshot();
    let mut wanted = Wanted::new();
    let mut on_nodes = BTreeMap::new();
    for gateway in snapshot.gateways.values() {
        let mut by_port: BTreeMap<(Protocol, u16), Vec<&Listener>> = BTreeMap::new();
        for listener in &gateway.listeners {
            let key = (listener.protocol.transport(), listener.port);
            by_port.entry(key).or_default().push(listener);
        }
        for mapping in &gateway.ports {
            let listeners = by_port.get(&(mapping.protocol, mapping.port));
            let Some(port) = listeners.and_then(|listeners| Port::of(gateway, listeners, certificates)) else {
                continue;
            };
            let id = SocketId::Gateway(gateway.id, mapping.protocol, mapping.port);
            if mapping.protocol == Protocol::Tcp && gateway.node_ports.contains(&mapping.port) {
                on_nodes.insert(mapping.port, id);
            }
            if let Some(address) = snapshot.gateway_address {
                wanted.insert(id, (SocketAddr::new(address, mapping.target), port));
            }
        }
    }
    for (id, mode, address, is_needed) in [
        (SocketId::Http, Mode::Http, http, table.has_default_rules()),
        (SocketId::Https, Mode::Tls, https, table.has_tls()),
    ] {
        let Some(address) = address else { continue };
        let shared = on_nodes.get(&address.port()).and_then(|id| wanted.get(id));
        let mut port = match shared.map(|(_, port)| port) {
            Some(port) if port.mode == mode || !is_needed => port.clone(),
            None if !is_needed => continue,
            other => {
                problems.extend(other.and_then(|port| port.gateway.as_ref()).map(|gateway| {
                    format!(
                        "gateway {gateway} is not served on {address}, which other rules use with another protocol: use the gateway's own address, or another port"
                    )
                }));
                Port::new(mode, address.port())
            }
        };
        port.defaults = (port.mode == mode && table.has_default_rules()).then(|| Arc::clone(certificates));
        wanted.insert(id, (address, port));
    }
    wanted
}
