//! The node's DNS server. Resolves service names from the zone and forwards all other queries to the client's own
//! servers or the node's resolvers.
//!
//! **Invariant:** no client input can stop the server or make it exceed the limits below.
//! **Invariant:** each query is resolved from one consistent zone, because the zone is swapped atomically.
//! **Invariant:** only cluster addresses are served, so the node is not an open resolver.

mod broker;
mod cache;
mod datagrams;
mod decode;
mod forward;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod process;
mod responder;
mod slots;

use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_netplan::Zone;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::RcvBufForce;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::NetworkError;
use datagrams::QueryBatch;
use forward::Forwarder;
use responder::{Decision, Query, Responder, Transport};

pub use broker::{Broker, run_dns_broker};
pub use forward::Upstreams;
pub use process::{DnsConfig, ZoneUpdate, run_dns_process};
use slots::{Slot, Slots};

/// Maximum query size. Real queries are below 512 bytes (RFC 1035, 4.2.1) plus EDNS options.
const QUERY_BYTES_MAX: usize = 4096;
/// Receive buffer size. Holds about 5,000 queries, so that a single client cannot fill it (see `flows` in
/// `gantry_netplan`).
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;
/// Idle timeout of TCP connections (RFC 7766, 6.2.3 leaves it to the server).
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed receive or accept, such as when out of file descriptors, to avoid spinning.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time to complete queries and connections at shutdown. Longer than the attempts of a forwarded query take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A bound DNS server.
pub struct DnsServer {
    udp: UdpSocket,
    tcp: TcpListener,
    service: Service,
}

struct Service {
    zone: Arc<ArcSwap<Zone>>,
    responder: Responder,
    forwarder: Forwarder,
    /// Queries to the node's resolvers.
    forwards: Arc<Slots>,
    /// Queries to the clients' own servers. Any user can name a server that never responds, so these are counted apart.
    own_forwards: Arc<Slots>,
    connections: Arc<Slots>,
}

impl DnsServer {
    /// Listens on UDP and TCP. The address must already be assigned to the node.
    ///
    /// # Errors
    /// Fails if the address is unavailable or in use.
    pub async fn bind(
        listen: SocketAddr,
        zone: Arc<ArcSwap<Zone>>,
        upstreams: Upstreams,
    ) -> Result<Self, NetworkError> {
        let failed = |source| NetworkError::Listen {
            address: listen,
            source,
        };
        let udp = UdpSocket::bind(listen).await.map_err(failed)?;
        let address = udp.local_addr().map_err(failed)?;
        let tcp = TcpListener::bind(address).await.map_err(failed)?;
        Ok(Self::serve(udp, tcp, (address, zone, upstreams)))
    }

    /// Like `bind`, but uses the [`sockets`](Self::sockets) of another server if they have this address.
    ///
    /// # Errors
    /// See [`bind`](Self::bind).
    pub async fn adopt(
        sockets: Vec<OwnedFd>,
        listen: SocketAddr,
        zone: Arc<ArcSwap<Zone>>,
        upstreams: Upstreams,
    ) -> Result<Self, NetworkError> {
        let adopted = <[OwnedFd; 2]>::try_from(sockets).ok().and_then(|[udp, tcp]| {
            let udp = UdpSocket::from_std(udp.into()).ok()?;
            let tcp = TcpListener::from_std(tcp.into()).ok()?;
            (udp.local_addr().ok()? == listen).then_some((udp, tcp))
        });
        match adopted {
            Some((udp, tcp)) => Ok(Self::serve(udp, tcp, (listen, zone, upstreams))),
            None => Self::bind(listen, zone, upstreams).await,
        }
    }

    fn serve(
        udp: UdpSocket,
        tcp: TcpListener,
        (address, zone, upstreams): (SocketAddr, Arc<ArcSwap<Zone>>, Upstreams),
    ) -> Self {
        // Fails without the required capability, in which case the default buffer size is used.
        let _ = setsockopt(&udp, RcvBufForce, &RECEIVE_BUFFER_BYTES);
        let service = Service {
            zone,
            responder: Responder::default(),
            forwarder: Forwarder::new(upstreams, address),
            forwards: Arc::default(),
            own_forwards: Arc::default(),
            connections: Arc::default(),
        };
        Self { udp, tcp, service }
    }

    /// Sets the source of sockets in the clients' network namespaces. Without it, queries to a client's own servers fail.
    #[must_use]
    pub fn with_broker(mut self, broker: Arc<Broker>) -> Self {
        self.service.forwarder.broker = Some(broker);
        self
    }

    /// Returns duplicates of the UDP and the TCP socket.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn sockets(&self) -> std::io::Result<Vec<OwnedFd>> {
        let sockets = [self.udp.as_fd(), self.tcp.as_fd()];
        sockets.iter().map(|socket| socket.try_clone_to_owned()).collect()
    }

    /// Returns the listen address.
    ///
    /// # Errors
    /// Fails if `getsockname` fails.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// Serves until `shutdown` completes, then completes the queries and connections that it has accepted, for up to 15 s.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let Self { udp, tcp, service } = self;
        let service = Arc::new(service);
        let mut forwards = JoinSet::new();
        let mut connections = JoinSet::new();
        tokio::select! {
            () = serve_udp(Arc::new(udp), &service, &mut forwards) => {}
            () = serve_tcp(tcp, &service, &mut connections) => {}
            () = shutdown => {}
        }
        let drained = async {
            while forwards.join_next().await.is_some() {}
            while connections.join_next().await.is_some() {}
        };
        // The remaining tasks are aborted when their sets are dropped.
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, service: &Arc<Service>, forwards: &mut JoinSet<()>) {
    let mut batch = QueryBatch::new();
    let mut responses = Vec::new();
    loop {
        while forwards.try_join_next().is_some() {}
        let Ok(received) = batch.receive(&socket).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        for (packet, from) in received {
            match service.decide(packet, from.ip(), Transport::Udp) {
                Decision::Drop => {}
                Decision::Reply(reply) => responses.push((reply, from)),
                Decision::Forward(query) => {
                    let Some(slot) = service.try_forward(&query, from.ip()) else {
                        responses.push((query.client_reply(query.servfail()), from));
                        continue;
                    };
                    let socket = Arc::clone(&socket);
                    let service = Arc::clone(service);
                    forwards.spawn(async move {
                        let reply = query.client_reply(service.forwarder.resolve(&query).await);
                        drop((socket.send_to(&reply, from).await, slot));
                    });
                }
            }
        }
        datagrams::send(&socket, &responses);
        responses.clear();
    }
}

async fn serve_tcp(listener: TcpListener, service: &Arc<Service>, connections: &mut JoinSet<()>) {
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((stream, from)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let Some(slot) = service.connections.try_acquire(service.holder(from.ip())) else {
            continue;
        };
        let service = Arc::clone(service);
        connections.spawn(async move {
            // Returns on EOF, idle timeout or the first malformed query.
            let _ = service.serve_connection(stream, from.ip()).await;
            drop(slot);
        });
    }
}

impl Service {
    /// Returns whose slots a client uses.
    fn holder(&self, client: IpAddr) -> slots::Holder {
        let IpAddr::V4(address) = client else {
            return (None, client);
        };
        let namespace = self
            .zone
            .load()
            .clients
            .get(&address)
            .map(|known| known.namespace.clone());
        (namespace, client)
    }

    fn try_forward(&self, query: &Query, client: IpAddr) -> Option<Slot> {
        match query.owner() {
            Some(_) => self.own_forwards.try_acquire(self.holder(client)),
            None => self.forwards.try_acquire(self.holder(client)),
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, from: IpAddr) -> std::io::Result<()> {
        loop {
            let query = timeout(IDLE_TIMEOUT, read_framed(&mut stream, QUERY_BYTES_MAX)).await??;
            let reply = match self.decide(&query, from, Transport::Tcp) {
                Decision::Drop => return Ok(()),
                Decision::Reply(reply) => reply,
                Decision::Forward(query) => query.client_reply(match self.try_forward(&query, from) {
                    Some(_slot) => self.forwarder.resolve(&query).await,
                    None => query.servfail(),
                }),
            };
            timeout(IDLE_TIMEOUT, write_framed(&mut stream, &reply)).await??;
        }
    }

    fn decide(&self, packet: &[u8], from: IpAddr, transport: Transport) -> Decision {
        let Some(query) = Query::decode(packet, transport) else {
            return Decision::Drop;
        };
        let source = match from {
            IpAddr::V4(source) => source,
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        match self.responder.respond(&self.zone.load(), source, query) {
            Decision::Forward(query) => match self.forwarder.cached(&query) {
                Some(reply) => Decision::Reply(query.client_reply(reply)),
                None => Decision::Forward(query),
            },
            decision => decision,
        }
    }
}

/// Reads one length-prefixed message (RFC 1035, 4.2.2).
async fn read_framed(stream: &mut TcpStream, bytes_max: usize) -> std::io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > bytes_max {
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "message too long"));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_framed(stream: &mut TcpStream, message: &[u8]) -> std::io::Result<()> {
    let too_long = |_| std::io::Error::new(std::io::ErrorKind::InvalidData, "message too long");
    let length = u16::try_from(message.len()).map_err(too_long)?;
    let mut framed = Vec::with_capacity(message.len() + 2);
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(message);
    stream.write_all(&framed).await
}
