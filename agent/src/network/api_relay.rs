//! Relays the pods' connections to the Kubernetes API to a server that has only an IPv6 address.
//!
//! The API address is the same IPv4 address in every cluster, and the kernel does not translate between the families. The rules therefore
//! lead it to a port of the gateway address. TLS ends at the server, so the relay sees neither tokens nor objects.
//!
//! **Invariant:** only this node and its replicas are served, and none of them can use up the agent's file descriptors.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use gantry_model::net::Ipv4Net;
use gantry_rpc::task::{self, JoinSetExt};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// Maximum number of connections of the node, each of which takes two file descriptors.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of connections of one pod. A client needs one for all its requests with HTTP/2, and one per watch without.
const CONNECTIONS_PER_POD_MAX: usize = 256;
/// The default of `net.core.somaxconn`.
const BACKLOG: u32 = 4096;
/// A server that takes longer counts as down. The client's next attempt goes to the server of the next session.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, which may be caused by a lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A running relay. Dropping it closes its connections.
pub(super) struct ApiRelay {
    address: SocketAddrV4,
    server: watch::Sender<SocketAddr>,
    task: JoinHandle<()>,
}

impl ApiRelay {
    /// Starts a relay to `server` for the clients in `subnet`, on a free port of `gateway`.
    pub(super) fn start(gateway: Ipv4Addr, subnet: Ipv4Net, server: SocketAddr) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // The node's network may not have created the address yet.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        socket.bind((gateway, 0).into())?;
        let listener = socket.listen(BACKLOG)?;
        let address = SocketAddrV4::new(gateway, listener.local_addr()?.port());
        let (server, servers) = watch::channel(server);
        let task = task::spawn(serve(listener, subnet, servers));
        Ok(Self { address, server, task })
    }

    /// Returns the address that it listens on.
    pub(super) const fn address(&self) -> SocketAddrV4 {
        self.address
    }

    /// Sends new connections to another server.
    pub(super) fn set_server(&self, server: SocketAddr) {
        self.server.send_replace(server);
    }
}

impl Drop for ApiRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, subnet: Ipv4Net, servers: watch::Receiver<SocketAddr>) {
    let mut connections = JoinSet::new();
    let mut shares: BTreeMap<Ipv4Addr, Arc<Semaphore>> = BTreeMap::new();
    loop {
        let Ok((client, source)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let IpAddr::V4(source) = source.ip() else { continue };
        if !subnet.contains(source) || connections.len() >= CONNECTIONS_MAX {
            continue;
        }
        let share = shares
            .entry(source)
            .or_insert_with(|| Arc::new(Semaphore::new(CONNECTIONS_PER_POD_MAX)));
        let Ok(permit) = Arc::clone(share).try_acquire_owned() else {
            continue;
        };
        let server = *servers.borrow();
        connections.spawn_boxed(async move {
            if let Err(error) = forward(client, server).await {
                tracing::debug!(%error, %source, %server, "a pod's connection to the Kubernetes API failed");
            }
            drop(permit);
        });
    }
}

/// Copies data in both directions until both sides finish or one disconnects.
async fn forward(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    let mut server = timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await??;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
        // A pod's namespace may vanish without closing its connections.
        setsockopt(stream, sockopt::KeepAlive, &true)?;
    }
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_clients_of_the_subnet_reach_the_server() {
        let server = TcpListener::bind("[::1]:0").await.expect("the host has IPv6");
        let address = server.local_addr().expect("it is bound");
        task::spawn(async move {
            while let Ok((mut connection, _)) = server.accept().await {
                connection.write_all(b"api").await.expect("the relay reads");
            }
        });
        for (subnet, expected) in [("127.0.0.0/24", "api"), ("10.128.0.0/24", "")] {
            let subnet = subnet.parse().expect("a network");
            let relay = ApiRelay::start(Ipv4Addr::LOCALHOST, subnet, address).expect("a port is free");
            let mut client = TcpStream::connect(relay.address()).await.expect("it listens");
            let mut reply = String::new();
            client.read_to_string(&mut reply).await.expect("it closes");
            assert_eq!(reply, expected);
        }
    }
}
