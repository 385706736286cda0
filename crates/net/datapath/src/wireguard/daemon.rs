//! The tunnel daemon, which forwards packets between one TUN link and its UDP port. Its stdin is a listening socket on
//! which agents send one [`Request`] per connection.
//!
//! **Invariant:** packets never wait for an agent, because requests are handled concurrently.
//! **Invariant:** the daemon exits when its link is removed, or its socket, without which it could not be controlled.
//! **Invariant:** the daemon is confined before it reads a packet.
//! Out of scope: packet processing (`sessions`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use gantry_model::TunnelKey;
use nix::fcntl::OFlag;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn6, bind, setsockopt, socket, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::Peer;
use super::sessions::{PACKET_BYTES_MAX, PacketSink, Sessions};

/// The shortest WireGuard timer is five seconds.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The agent sends the first request right after starting the daemon, unless the agent has exited.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum packets to process in one direction before switching to the other.
const BURST_MAX: usize = 64;
/// Socket buffer size for traffic that arrives while the process waits for a CPU: 30 ms at 1 Gbit/s.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// A request from an agent. Agents also talk to daemons of the previous release, so variants and fields may only be
/// added.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Must be the first request, and is only valid once.
    Init { link: String, port: u16, secret: [u8; 32] },
    /// Replaces the peer list.
    SetPeers(BTreeSet<Peer>),
    /// Only returns the response.
    Status,
    /// Stops the daemon. The response is sent once the link and port are released.
    Stop,
    /// Like [`Request::Status`]. A daemon of release 0.1.0, which runs as root, closes the connection instead.
    StatusIfConfined,
}

/// The peers that have completed a handshake. Only [`Request::Init`] can fail.
pub(super) type Response = Result<BTreeSet<TunnelKey>, OpenError>;

/// The error of a daemon that cannot open its transport, or give up its privileges.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("failed to serve the TUN device and UDP port {port}: {cause}")]
pub(super) struct OpenError {
    port: u16,
    /// The text of the I/O error, which cannot be serialized itself.
    cause: String,
}

/// Runs the tunnel daemon of a userspace WireGuard link. Call this in a process started with
/// [`Config::tunnel_daemon_args`](crate::Config::tunnel_daemon_args). `confine` may take away every privilege and file.
///
/// # Errors
/// Fails if the process was not started by a datapath, or if its link is removed.
pub async fn run_tunnel_daemon(confine: fn() -> io::Result<()>) -> io::Result<()> {
    let listener = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let address = listener.local_addr()?;
    let path = address.as_pathname().ok_or(ErrorKind::InvalidInput)?;
    // The confined process may not search the directory.
    let socket_file = File::options()
        .read(true)
        .custom_flags(OFlag::O_PATH.bits())
        .open(path)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let (Request::Init { link, port, secret }, agent) = timeout(INIT_TIMEOUT, request(&listener)).await?? else {
        return Err(ErrorKind::InvalidInput.into());
    };
    let transport = Transport::open(&link, port).and_then(|transport| confine().map(|()| transport));
    let opened = transport.as_ref().map(|_| BTreeSet::new());
    let response = opened.map_err(|error| OpenError {
        port,
        cause: error.to_string(),
    });
    reply(agent, response).await;
    let agent = serve(transport?, Sessions::new(secret), &listener, &socket_file).await?;
    reply(agent, Ok(BTreeSet::new())).await;
    Ok(())
}

/// Serves until an agent requests shutdown, and returns that agent's connection.
async fn serve(
    transport: Transport,
    mut sessions: Sessions,
    listener: &UnixListener,
    socket_file: &File,
) -> io::Result<UnixStream> {
    let mut requests = pin!(stream::repeat(listener).then(request));
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut packet = vec![0; PACKET_BYTES_MAX];
    loop {
        tokio::select! {
            ready = transport.link.ready(Interest::READABLE | Interest::ERROR) => {
                let mut ready = ready?;
                for _ in 0..BURST_MAX {
                    let Ok(length) = ready.try_io(|link| link.get_ref().read(&mut packet)) else { break };
                    sessions.send(&packet[..length?], &transport);
                }
            }
            ready = transport.port.readable() => {
                let mut ready = ready?;
                for _ in 0..BURST_MAX {
                    let Ok(Ok((length, from))) = ready.try_io(|port| port.get_ref().recv_from(&mut packet)) else { break };
                    sessions.receive(&packet[..length], from, &transport);
                }
            }
            _ = ticks.tick() => {
                if socket_file.metadata()?.nlink() == 0 {
                    return Err(ErrorKind::NotFound.into());
                }
                sessions.tick(&transport);
            }
            Some(received) = requests.next() => {
                let Ok((request, agent)) = received else { continue };
                match request {
                    Request::Stop => return Ok(agent),
                    Request::SetPeers(peers) => sessions.set_peers(&peers, &transport),
                    Request::Init { .. } | Request::Status | Request::StatusIfConfined => {}
                }
                tokio::spawn(reply(agent, Ok(sessions.handshaken_peers())));
            }
        }
        // The runtime polls the other direction and the timers only while no task is running.
        tokio::task::yield_now().await;
    }
}

async fn request(listener: &UnixListener) -> io::Result<(Request, UnixStream)> {
    let (mut agent, _) = listener.accept().await?;
    let mut bytes = Vec::new();
    agent.read_to_end(&mut bytes).await?;
    Ok((serde_json::from_slice(&bytes)?, agent))
}

async fn reply(mut agent: UnixStream, reply: Response) {
    // The agent may have exited, so errors are ignored.
    let _ = agent.write_all(&serde_json::to_vec(&reply).unwrap_or_default()).await;
}

/// The TUN device and the UDP socket.
struct Transport {
    link: AsyncFd<File>,
    port: AsyncFd<UdpSocket>,
}

impl Transport {
    #[expect(
        deprecated,
        reason = "the replacement is unsafe because some types can change their descriptor; these types own theirs"
    )]
    fn open(link: &str, port: u16) -> io::Result<Self> {
        // Bind the port first. Opening the link notifies the agent, which would retry immediately and endlessly if
        // binding then failed.
        let port = bind_dual_stack(port).or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))?;
        port.set_nonblocking(true)?;
        // Fails in a user namespace, where the default buffer sizes have to suffice.
        let _ = setsockopt(&port, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES);
        let _ = setsockopt(&port, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES);
        Ok(Self {
            link: AsyncFd::with_interest(gantry_sys::tun::open(link)?.into(), Interest::READABLE)?,
            port: AsyncFd::with_interest(port, Interest::READABLE)?,
        })
    }
}

fn bind_dual_stack(port: u16) -> io::Result<UdpSocket> {
    let socket = socket(AddressFamily::Inet6, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    let unspecified = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0);
    bind(socket.as_raw_fd(), &SockaddrIn6::from(unspecified))?;
    Ok(socket.into())
}

/// Packets that the kernel rejects are dropped, as on any link.
impl PacketSink for Transport {
    fn transmit(&self, datagram: &[u8], to: SocketAddr) {
        let _ = self.port.get_ref().send_to(datagram, to);
    }

    fn deliver(&self, packet: &[u8]) {
        let _ = self.link.get_ref().write(packet);
    }
}
