//! Userspace proxy for IPv6 clients of published ports. Standalone containers have only IPv4 addresses, so IPv6 traffic
//! is accepted here and forwarded, as in Docker. The container sees the node's address instead of the client's.
//!
//! **Invariant:** a container has relays only while its ports are published. Open connections close when the agent
//! exits.
//! **Invariant:** all UDP datagrams of one client come from one socket address on the node, so the container can
//! distinguish clients.

mod datagrams;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_model::spec::{PortSpec, Protocol};
use gantry_rpc::task;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn6, bind, listen, setsockopt, socket, sockopt,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Delay after a failed accept, which may be caused by a lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The active relays, by container.
#[derive(Debug, Default)]
pub(crate) struct Relays(Mutex<BTreeMap<ReplicaId, DropGuard>>);

impl Relays {
    /// Relays the ports of the container at `to`, replacing its previous relays. Ports that cannot be bound are
    /// skipped, since the node may not have IPv6.
    pub(super) fn open(&self, container: ReplicaId, to: Ipv4Addr, ports: &[PortSpec]) {
        let cancel = CancellationToken::new();
        for port in ports {
            let (Some(published), Some(address)) = (port.published, address(port)) else {
                continue;
            };
            let at = SocketAddrV6::new(address, published, 0, 0);
            let to = (to, port.target);
            let served = match port.protocol {
                Protocol::Tcp => listener(at).map(|listener| drop(task::spawn(serve(listener, to, cancel.clone())))),
                Protocol::Udp => datagrams::listener(at)
                    .map(|socket| drop(task::spawn(datagrams::serve(socket, to, cancel.clone())))),
            };
            if let Err(error) = served {
                tracing::info!(%error, %container, port = published, "failed to serve port over IPv6");
            }
        }
        self.table().insert(container, cancel.drop_guard());
    }

    /// Stops accepting connections for the container.
    pub(super) fn close(&self, container: ReplicaId) {
        self.table().remove(&container);
    }

    fn table(&self) -> std::sync::MutexGuard<'_, BTreeMap<ReplicaId, DropGuard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the IPv6 address to listen on, or `None` if the port is published on an IPv4 address.
fn address(port: &PortSpec) -> Option<Ipv6Addr> {
    match port.host_ip {
        None => Some(Ipv6Addr::UNSPECIFIED),
        Some(IpAddr::V6(address)) => Some(address),
        Some(IpAddr::V4(_)) => None,
    }
}

/// Binds an IPv6-only socket. The kernel forwards IPv4 packets to the container directly.
fn bind_ipv6(address: SocketAddrV6, kind: SockType) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet6, kind, flags, None)?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    if kind == SockType::Stream {
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    }
    bind(socket.as_raw_fd(), &SockaddrIn6::from(address))?;
    Ok(socket)
}

fn listener(address: SocketAddrV6) -> io::Result<TcpListener> {
    let socket = bind_ipv6(address, SockType::Stream)?;
    listen(&socket, Backlog::MAXCONN)?;
    TcpListener::from_std(socket.into())
}

async fn serve(listener: TcpListener, to: (Ipv4Addr, u16), cancel: CancellationToken) {
    while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((client, _)) => drop(task::spawn(forward(client, to))),
            Err(error) => {
                tracing::warn!(%error, "failed to accept an IPv6 connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Copies data in both directions until both sides finish or one disconnects.
async fn forward(mut client: TcpStream, to: (Ipv4Addr, u16)) {
    if let Ok(mut container) = TcpStream::connect(to).await {
        let _result = copy_bidirectional(&mut client, &mut container).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::PortMode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UdpSocket;

    fn port(target: u16, published: u16, protocol: Protocol) -> PortSpec {
        PortSpec {
            target,
            published: Some(published),
            published_last: None,
            protocol,
            mode: PortMode::Host,
            host_ip: Some(Ipv6Addr::LOCALHOST.into()),
            interface: None,
            name: None,
        }
    }

    #[tokio::test]
    async fn datagrams_of_a_client_share_a_source_address_and_get_replies() {
        let server = UdpSocket::bind("127.0.0.1:0").await.expect("free");
        let target = server.local_addr().expect("bound").port();
        let free = UdpSocket::bind("[::1]:0").await.expect("the host has IPv6");
        let published = free.local_addr().expect("bound").port();
        drop(free);
        let relays = Relays::default();
        relays.open(
            ReplicaId(1),
            Ipv4Addr::LOCALHOST,
            &[port(target, published, Protocol::Udp)],
        );
        let clients = [
            UdpSocket::bind("[::1]:0").await.expect("free"),
            UdpSocket::bind("[::1]:0").await.expect("free"),
        ];
        let mut seen = Vec::new();
        for client in [&clients[0], &clients[1], &clients[0]] {
            let text = format!("ping {}", seen.len());
            let at = (Ipv6Addr::LOCALHOST, published);
            client.send_to(text.as_bytes(), at).await.expect("sent");
            let mut buffer = [0; 64];
            let (length, from) = server.recv_from(&mut buffer).await.expect("received");
            assert_eq!(&buffer[..length], text.as_bytes());
            server.send_to(&buffer[..length], from).await.expect("sent");
            let (length, responder) = client.recv_from(&mut buffer).await.expect("reply received");
            assert_eq!((&buffer[..length], responder), (text.as_bytes(), at.into()));
            seen.push(from);
        }
        assert!(seen[0] == seen[2] && seen[0] != seen[1], "{seen:?}");
    }

    #[tokio::test]
    async fn a_port_is_served_until_it_is_withdrawn() {
        let server = TcpListener::bind("127.0.0.1:0").await.expect("free");
        let target = server.local_addr().expect("bound").port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let mut request = [0; 4];
                stream.read_exact(&mut request).await.expect("read");
                stream.write_all(&request).await.expect("written");
            }
        });
        let free = TcpListener::bind("[::1]:0").await.expect("the host has IPv6 loopback");
        let published = free.local_addr().expect("bound").port();
        drop(free);
        let port = port(target, published, Protocol::Tcp);
        let relays = Relays::default();
        relays.open(ReplicaId(1), Ipv4Addr::LOCALHOST, &[port]);
        let at = (Ipv6Addr::LOCALHOST, published);
        let mut client = TcpStream::connect(at).await.expect("served");
        client.write_all(b"ping").await.expect("written");
        let mut response = [0; 4];
        client.read_exact(&mut response).await.expect("reply received");
        assert_eq!(&response, b"ping");
        relays.close(ReplicaId(1));
        while TcpStream::connect(at).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }
}
